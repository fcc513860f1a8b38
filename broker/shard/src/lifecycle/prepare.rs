//! The task of startup that changes the log directories, once all checks have passed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_engine::partition_metadata::CLEAN_SHUTDOWN_FILE;
use millrace_io::IoErrorKind;
use millrace_io::task::Io;
use millrace_logging::target;
use tracing::{info, warn};

use crate::context::move_id::DELETE;
use crate::lifecycle::errors::{StartError, optional};
use crate::lifecycle::postponed::Job;
use crate::setup::Setup;

/// The changes to make, in order.
pub(super) struct DirChanges {
    pub(super) properties: Vec<PropertiesFile>,
    pub(super) strays: Vec<Rename>,
    /// The log directories with renames that may not be durable.
    pub(super) unsynced: BTreeSet<usize>,
    /// The log directories that have a clean shutdown marker.
    pub(super) clean: Vec<usize>,
}

/// A `meta.properties` to write.
pub(super) struct PropertiesFile {
    pub(super) dir: usize,
    pub(super) path: PathBuf,
    pub(super) content: Bytes,
    /// Whether startup may continue without the file if the disk is full.
    pub(super) may_postpone: bool,
}

/// A subdirectory to rename within log directory `dir`.
pub(super) struct Rename {
    pub(super) dir: usize,
    pub(super) from: String,
    pub(super) to: String,
}

/// Makes the changes, and returns those that a full disk has postponed.
pub(super) async fn change_dirs(
    io: &Io,
    setup: &Setup,
    changes: DirChanges,
) -> Result<Vec<Job>, StartError> {
    let mut postponed = write_properties(io, setup, changes.properties).await?;
    postponed.extend(rename_strays(io, setup, changes.strays).await?);
    sync_dirs(io, setup, changes.unsynced).await?;
    remove_markers(io, setup, changes.clean).await?;
    Ok(postponed)
}

/// Writes the files, and returns the postponed writes.
async fn write_properties(
    io: &Io,
    setup: &Setup,
    files: Vec<PropertiesFile>,
) -> Result<Vec<Job>, StartError> {
    let mut writes = Vec::new();
    for file in files {
        let write = io.write_whole(file.path.clone(), file.content.clone());
        writes.push((file, write));
    }

    let mut postponed = Vec::new();
    for (file, write) in writes {
        match write.await {
            Ok(()) => {}
            Err(error) if error.kind == IoErrorKind::NoSpace && file.may_postpone => {
                warn!(
                    target: target::STORAGE,
                    "{}: the disk is full; the file will be written when there is space",
                    file.path.display()
                );
                postponed.push(Job::Properties { path: file.path, content: file.content });
            }
            Err(error) => return Err(StartError::directory(setup.dir(file.dir), error)),
        }
    }
    Ok(postponed)
}

/// Renames the stray directories, and returns the postponed renames.
async fn rename_strays(
    io: &Io,
    setup: &Setup,
    strays: Vec<Rename>,
) -> Result<Vec<Job>, StartError> {
    let mut renames = Vec::new();
    for Rename { dir, from, to } in &strays {
        let parent = &setup.dir(*dir).path;
        renames.push(io.rename(parent.join(from), parent.join(to)));
        if to.ends_with(DELETE) {
            info!(
                target: target::STORAGE,
                partition = from, event = "replica_deleted",
                "deleting the replica because its topic was deleted while this node was down"
            );
            continue;
        }

        warn!(
            target: target::STORAGE,
            "{}: {from} is not a replica of this node, as after a move or a deletion; it is \
             renamed to {to}, which you can delete if its records are not needed. The copy of a \
             moved replica is deleted automatically once its partition is healthy",
            parent.display()
        );
    }

    let mut postponed = Vec::new();
    for (Rename { dir, from, to }, rename) in strays.into_iter().zip(renames) {
        match rename.await {
            // Startup does not wait for the removal. If it fails, the next startup repeats it.
            Ok(()) if to.ends_with(DELETE) => drop(io.remove(setup.dir(dir).path.join(to))),
            Ok(()) => {}
            Err(error) if error.kind == IoErrorKind::NoSpace => {
                warn!(
                    target: target::STORAGE,
                    "{}: {from} is not a replica of this node and cannot be renamed because the \
                     disk is full; a new partition of that name stays offline until there is space",
                    setup.dir(dir).path.display()
                );
                postponed.push(Job::Stray { dir, directory: from, name: to });
            }
            Err(error) => return Err(StartError::directory(setup.dir(dir), error)),
        }
    }
    Ok(postponed)
}

/// Makes the renames in these log directories durable.
pub(super) async fn sync_dirs(
    io: &Io,
    setup: &Setup,
    dirs: BTreeSet<usize>,
) -> Result<(), StartError> {
    let mut syncs = Vec::new();
    for dir in dirs {
        syncs.push((dir, io.sync_dir(setup.dir(dir).path.clone())));
    }

    for (dir, sync) in syncs {
        sync.await.map_err(|error| StartError::directory(setup.dir(dir), error))?;
    }
    Ok(())
}

/// Removes the clean shutdown markers, so that a crash from here on counts as unclean.
async fn remove_markers(io: &Io, setup: &Setup, dirs: Vec<usize>) -> Result<(), StartError> {
    let mut removals = Vec::new();
    for &dir in &dirs {
        removals.push((dir, io.remove(setup.dir(dir).path.join(CLEAN_SHUTDOWN_FILE))));
    }

    for (dir, removal) in removals {
        optional(removal.await, setup.dir(dir), "Removed")?;
    }

    // A marker that returned after a power failure would vouch for records that were not synced.
    sync_dirs(io, setup, dirs.into_iter().collect_tree()).await
}
