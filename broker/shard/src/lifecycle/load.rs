//! The task of startup that loads the shards' checkpoints and the files beside the metadata log.

use std::path::PathBuf;
use std::sync::Arc;

use millrace_engine::ShardCheckpoint;
use millrace_io::task::Io;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::election::{FILE_NAME, StoredElection};
use millrace_replication::{Image, Record};

use crate::context::{StartupState, checkpointed_shard};
use crate::lifecycle::dirs::DirScan;
use crate::lifecycle::errors::{StartError, optional};
use crate::lifecycle::membership::check_static_voters;
use crate::metadata::snapshot;
use crate::setup::Setup;
use crate::shared::clock::STEP_FILE;

/// The size limit of a text file. It allows for the offsets of several hundred thousand partitions.
pub(super) const TEXT_BYTES_MAX: u32 = 64 << 20;
/// The size limit of a shard checkpoint or a metadata snapshot.
pub(super) const ARCHIVE_BYTES_MAX: u32 = 1 << 30;

/// The files to read from the directory of the metadata log. The default is none.
#[derive(Default)]
pub(super) struct MetadataFiles {
    dir: usize,
    bootstrap: Vec<PathBuf>,
    election: Option<PathBuf>,
    /// The end offset and file name of the snapshot.
    snapshot: Option<(i64, String)>,
}

impl MetadataFiles {
    /// Selects the files of a node that keeps its own metadata log in `dir`.
    pub(super) fn select(setup: &Setup, dir: usize, scan: &DirScan) -> Self {
        let directory = setup.dir(dir).path.join(METADATA_DIRECTORY);
        let is_controller = !setup.controller_endpoints.is_empty();

        // A controller may become the cluster's first leader.
        let mut bootstrap = Vec::new();
        if is_controller {
            bootstrap.push(directory.join(snapshot::name(0, 0)));
            bootstrap.push(directory.with_file_name(snapshot::BOOTSTRAP_FILE));
        }

        // A controller may have voted before it received its first record.
        let election = (is_controller || scan.has_metadata_log).then(|| directory.join(FILE_NAME));
        Self { dir, bootstrap, election, snapshot: scan.snapshot.clone() }
    }
}

/// The contents of the files that exist.
pub(super) struct Loaded {
    pub(super) on_disk: StartupState,
    pub(super) bootstrap: Option<Vec<Record>>,
    pub(super) election: Option<StoredElection>,
    /// The end offset and image of the snapshot.
    pub(super) snapshot: Option<(i64, Arc<Image>)>,
}

/// Reads `files` and the checkpoints in the `usable` directories, all concurrently.
pub(super) async fn load_files(
    io: Io,
    setup: Arc<Setup>,
    on_disk: StartupState,
    usable: Vec<usize>,
    files: MetadataFiles,
) -> Result<Box<Loaded>, StartError> {
    let mut checkpoint_reads = Vec::new();
    let mut step_reads = Vec::new();
    for dir in usable {
        // A separate metadata directory has no checkpoints.
        let Some(names) = on_disk.names.get(dir) else { continue };
        for name in names {
            if let Some(shard) = checkpointed_shard(name) {
                let path = setup.dir(dir).path.join(name);
                checkpoint_reads.push((dir, shard, io.read_whole(path, ARCHIVE_BYTES_MAX)));
            } else if name == STEP_FILE {
                step_reads.push(io.read_whole(setup.dir(dir).path.join(name), TEXT_BYTES_MAX));
            }
        }
    }

    let metadata_dir = setup.dir(files.dir);
    let read_text = |path| io.read_whole(path, TEXT_BYTES_MAX);
    let bootstrap_reads: Vec<_> = files.bootstrap.into_iter().map(read_text).collect();
    let election_read = files.election.map(read_text);
    let snapshot_read = files.snapshot.map(|(end, name)| {
        let path = metadata_dir.path.join(METADATA_DIRECTORY).join(&name);
        (end, name, io.read_whole(path, ARCHIVE_BYTES_MAX))
    });

    for read in step_reads {
        setup.shared.limits.clocks.restore_step(&read.await.unwrap_or_default());
    }

    let mut loaded = Box::new(Loaded { on_disk, bootstrap: None, election: None, snapshot: None });
    for (dir, shard, read) in checkpoint_reads {
        // A corrupt checkpoint is ignored, and its partitions are recovered by scanning.
        if let Some(bytes) = optional(read.await, setup.dir(dir), &format!("Checkpoint({shard})"))?
            && let Ok(checkpoint) = ShardCheckpoint::decode(&bytes)
        {
            let active =
                checkpoint.partitions.iter().filter_map(|(.., state)| state.segments.last());
            if let Some(written_ms) = active.map(|segment| segment.touched_ms).max() {
                setup.shared.limits.clocks.record_write(millrace_io::WallMs(written_ms));
            }

            let cache_id = setup.dir(dir).cache_id;
            loaded.on_disk.add_owner(dir, shard, &checkpoint);
            loaded.on_disk.add_checkpoint(dir, cache_id, checkpoint);
        }
    }

    let path = metadata_dir.path.display().to_string();
    for read in bootstrap_reads {
        if let Some(bytes) = optional(read.await, metadata_dir, "Bootstrap")? {
            let records = snapshot::read_bootstrap(&bytes)
                .map_err(|error| StartError::Bootstrap { path: path.clone(), error })?;
            if loaded.bootstrap.is_none() {
                loaded.bootstrap = records;
            }
        }
    }

    // A corrupt file is reported later, by the code that needs it.
    if let Some(read) = election_read
        && let Some(bytes) = optional(read.await, metadata_dir, "Election")?
        && let Some(election) = StoredElection::from_json(&String::from_utf8_lossy(&bytes))
    {
        check_static_voters(&setup, &election).map_err(StartError::Membership)?;
        loaded.election = Some(election);
    }

    if let Some((end, name, read)) = snapshot_read
        && let Some(bytes) = optional(read.await, metadata_dir, "Snapshot")?
    {
        let image = snapshot::read(end, &bytes).map_err(|error| StartError::Snapshot {
            path,
            name,
            error,
        })?;
        loaded.snapshot = Some((end, image));
    }
    Ok(loaded)
}
