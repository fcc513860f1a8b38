//! Creates, locks and identifies the node's log directories at startup.
//!
//! As in Kafka, an unavailable directory does not prevent the others from being served. The shards
//! check the contents of the directories and their consistency.

use std::fs::{Metadata, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use millrace_config::{Loaded, LogDir, View, drill};
use millrace_engine::partition_metadata::META_PROPERTIES_FILE;
use millrace_host_checks::{PROBE_FILE, Probe};
use millrace_logging::target;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::snapshot::BOOTSTRAP_FILE;
use millrace_shard::failure_text;
use millrace_uring::{
    DirectoryLock, LOCK_FILE, keeps_reservations, lock_directory, probe_append, set_append_method,
    sys,
};
use tracing::{info, warn};

use super::Machine;

/// How long startup waits for a killed process to release its locks on the log directories.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// The name and the size of the file that shows whether two directories share their free space.
const SPACE_PROBE_FILE: &str = ".millrace-space-probe";
const SPACE_PROBE_BYTES: usize = 256 << 10;
/// How often the free space of two directories is compared, because other programs may change it.
const SPACE_COMPARISONS: usize = 100;

/// The reason why a directory prevents startup. `name` is its path as `setting` has it.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    #[error("log.dirs: {name} and {other} are the same directory; list it once")]
    Duplicate { name: String, other: String },
    #[error(
        "{setting}: {name}: another broker has it locked ({LOCK_FILE}); stop that \
         one, or give this one its own directory with --data-dir"
    )]
    Locked { setting: &'static str, name: String },
    #[error("{setting}: {name}: {}", failure_text(error))]
    Unavailable { setting: &'static str, name: String, error: std::io::Error },
}

/// Refuses a path that is listed twice. Only [`Directories::lock`] also sees through links.
pub(super) fn check_distinct(names: &[String]) -> Result<(), DirectoryError> {
    let absolute = |name: &String| std::path::absolute(name).unwrap_or_else(|_| name.into());
    for (index, name) in names.iter().enumerate() {
        if let Some(other) = names[..index].iter().find(|other| absolute(other) == absolute(name)) {
            return Err(DirectoryError::Duplicate { name: name.clone(), other: other.clone() });
        }
    }
    Ok(())
}

/// The log directories and the metadata log directory.
#[derive(Clone, Debug)]
pub(super) struct Directories {
    /// These fields are documented in [`millrace_shard::setup::Setup`].
    pub log_dirs: Vec<LogDir>,
    pub metadata_dir: Option<LogDir>,
    pub metadata_dir_index: Option<usize>,
}

impl Directories {
    /// Creates missing directories and locks each one, as Kafka does.
    pub(super) fn lock(
        loaded: &Loaded,
        machine: &Machine,
    ) -> Result<(Self, Vec<Arc<DirectoryLock>>), DirectoryError> {
        let config = &loaded.config;
        let mut directories =
            Self { log_dirs: Vec::new(), metadata_dir: None, metadata_dir_index: None };
        let mut locks = Vec::new();

        // Directories are compared by device and inode, because two paths may lead to the same one.
        let mut seen: Vec<((u64, u64), String)> = Vec::new();

        let mut configured: Vec<_> =
            config.log_dirs.iter().map(|name| ("log.dirs", name)).collect();
        if loaded.statics.get("metadata.log.dir").is_some() {
            configured.push(("metadata.log.dir", &config.metadata_log_dir));
        }

        for (setting, name) in configured {
            let is_metadata = setting == "metadata.log.dir";
            let mut dir = log_dir(name);
            let identity = std::fs::create_dir_all(&dir.path).and_then(|()| identity(&dir.path));

            let duplicate =
                seen.iter().position(|(other, _)| identity.as_ref().ok() == Some(other));
            if let Some(duplicate) = duplicate {
                // The metadata log may share a log directory, which the loop has already handled.
                if is_metadata {
                    directories.metadata_dir_index = Some(duplicate);
                    break;
                }
                let (_, other) = seen.swap_remove(duplicate);
                return Err(DirectoryError::Duplicate { name: name.clone(), other });
            }

            dir.identity = identity.as_ref().ok().copied();
            seen.push((dir.identity.unwrap_or_default(), name.clone()));
            let locked = identity.and_then(|_| lock_directory(&dir.path, LOCK_TIMEOUT));
            match locked {
                Ok(Some(lock)) => {
                    dir.keeps_reservations = keeps_reservations(&dir.path);
                    sync_if_copied(&dir.path, &lock, machine);
                    dir.cache_id = cache_id(name, &lock, machine);
                    protect_credentials(&dir.path);
                    locks.push(Arc::new(lock));
                }
                Ok(None) => return Err(DirectoryError::Locked { setting, name: name.clone() }),
                // After a transient error the broker exits, so that the next start finds every
                // directory. It also cannot run without its only log directory.
                Err(error) if is_transient(error.kind()) || config.log_dirs.len() == 1 => {
                    return Err(DirectoryError::Unavailable { setting, name: name.clone(), error });
                }
                Err(error) => dir.failure = Some(failure_text(&error)),
            }

            if is_metadata {
                directories.metadata_dir_index = Some(directories.log_dirs.len());
                directories.metadata_dir = Some(dir);
            } else {
                directories.log_dirs.push(dir);
            }
        }

        Ok((directories, locks))
    }

    /// Returns the directories in the order of [`millrace_shard::setup::Setup::dirs`].
    pub(super) fn all(&self) -> impl Iterator<Item = &LogDir> {
        self.log_dirs.iter().chain(&self.metadata_dir)
    }

    /// Marks the directories if the node takes part in a restore drill. They are locked by now, so
    /// a mistaken path cannot mark those of a running original.
    pub(super) fn record_drill(&self, view: &View<'_>) -> Result<(), DirectoryError> {
        if !drill::is_enabled(view) {
            return Ok(());
        }

        for dir in self.all().filter(|dir| dir.failure.is_none()) {
            write_drill_marker(&dir.path).map_err(|error| DirectoryError::Unavailable {
                setting: drill::NODES.name(),
                name: dir.name.clone(),
                error,
            })?;
        }

        info!(
            target: target::CLUSTER,
            "this node is in a restore drill: it connects to no nodes but {}, and writes to no \
             object store",
            view.list(drill::NODES).join(", ")
        );
        Ok(())
    }

    /// Chooses the append method of each log directory, from the results of `millrace tune probe`
    /// if they exist and otherwise by a short measurement. A directory that cannot be probed, for
    /// example because it is full, keeps the default for its file system.
    pub(super) fn probe(&self) {
        for dir in self.log_dirs.iter().filter(|dir| dir.failure.is_none()) {
            let probe = Probe::read(&dir.path).unwrap_or_else(|error| {
                warn!(target: target::STORAGE, "{}: {PROBE_FILE} cannot be used: {error}", dir.name);
                None
            });
            if let Some(method) = probe.and_then(|probe| probe.append_method())
                && set_append_method(&dir.path, method).is_ok()
            {
                let method = method.name();
                info!(target: target::STORAGE, "{}: using append method `{method}` from {PROBE_FILE}", dir.name);
                continue;
            }

            match probe_append(&dir.path) {
                Ok(report) => info!(target: target::STORAGE, "{}: {report}", dir.name),
                Err(error) => {
                    warn!(target: target::STORAGE, "{}: cannot probe append methods: {error}", dir.name);
                }
            }
        }
    }
}

/// Whether a log directory's path leads to another inode than at startup, which means that its disk
/// was unmounted.
pub(super) fn is_unmounted(dir: &LogDir) -> bool {
    dir.identity.is_some() && identity(&dir.path).ok() != dir.identity
}

/// Returns the number of `*-stray` directories in a log directory.
pub(super) fn count_strays(dir: &LogDir) -> u64 {
    let entries = std::fs::read_dir(&dir.path).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b"-stray")).count() as u64
}

/// Whether a write to one directory takes free space from the other. Project quotas give the
/// directories of one device their own space, even if it is of the same size.
pub(super) fn share_space(first: &LogDir, second: &LogDir) -> bool {
    let device = |dir: &LogDir| dir.identity.map(|(device, _)| device);
    if device(first) != device(second) || first.failure.is_some() || second.failure.is_some() {
        return false;
    }

    change_together(&first.path, &second.path, |path| {
        sys::fs_info_at(path).ok().map(|info| (info.bytes_total, info.bytes_free))
    })
}

/// Whether two directories have the same `space`, both before and after a write to the second.
fn change_together<T: PartialEq>(first: &Path, second: &Path, space: impl Fn(&Path) -> T) -> bool {
    let look_equal = || (0..SPACE_COMPARISONS).any(|_| space(first) == space(second));
    if !look_equal() {
        return false;
    }

    // If the file cannot be written, the directories still look equal and count as one disk.
    let path = second.join(SPACE_PROBE_FILE);
    let _ = std::fs::write(&path, vec![1; SPACE_PROBE_BYTES]);
    let is_shared = look_equal();
    let _ = std::fs::remove_file(path);
    is_shared
}

/// Leaves the metadata files readable by their owner only. New files are created that way, but
/// Apache Kafka, an earlier version or a copy may have left others.
#[expect(clippy::disallowed_types, reason = "no shard runs yet, and seccomp allows only fchmod")]
fn protect_credentials(log_dir: &Path) {
    let entries = std::fs::read_dir(log_dir.join(METADATA_DIRECTORY)).into_iter().flatten();
    let paths = entries.flatten().map(|entry| entry.path()).chain([log_dir.join(BOOTSTRAP_FILE)]);
    let is_exposed = |info: Metadata| info.is_file() && info.mode() & 0o077 != 0;

    for path in paths.filter(|path| path.metadata().is_ok_and(is_exposed)) {
        let private = Permissions::from_mode(0o600);
        if let Err(error) =
            std::fs::File::open(&path).and_then(|file| file.set_permissions(private))
        {
            warn!(
                target: target::STORAGE,
                "{}: other users can read this file, which may hold credentials: {error}",
                path.display()
            );
        }
    }
}

#[expect(clippy::disallowed_types, reason = "no shard runs yet")]
fn write_drill_marker(dir: &Path) -> std::io::Result<()> {
    std::fs::File::create(dir.join(drill::MARKER_FILE))?.sync_all()?;
    std::fs::File::open(dir)?.sync_all()
}

fn identity(path: &Path) -> std::io::Result<(u64, u64)> {
    std::fs::metadata(path).map(|info| (info.dev(), info.ino()))
}

fn is_transient(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded | ErrorKind::OutOfMemory)
}

/// Returns the directory's cache id, or one that no other process has if its mount is unknown.
fn cache_id(name: &str, lock: &DirectoryLock, machine: &Machine) -> u128 {
    lock.mounted_cache_id(machine.boot_id).unwrap_or_else(|| {
        info!(
            target: target::STORAGE,
            "{name}: the kernel does not identify this mount, so recovery after a crash verifies \
             all data since the last fsync"
        );
        machine.seed.into()
    })
}

/// Syncs a directory in full if it was copied or restored.
fn sync_if_copied(path: &Path, lock: &DirectoryLock, machine: &Machine) {
    let id = lock.cache_id(machine.boot_id).unwrap_or(machine.boot_id);
    // A directory without this file is new, so it is only marked.
    if !path.join(META_PROPERTIES_FILE).exists() {
        // If the disk is full this fails, and the next start does an unnecessary sync.
        let _ = lock.mark_synced(id);
    } else if let Err(error) = lock.sync_if_copied(id) {
        warn!(
            target: target::STORAGE,
            "{}: cannot sync the file system ({error}); if the directory was copied here, run \
             sync(1) so that it survives a power loss",
            path.display()
        );
    }
}

fn log_dir(name: &str) -> LogDir {
    let path = Path::new(name);
    let path: PathBuf = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    let device = |path: &Path| std::fs::metadata(path).map(|info: Metadata| info.dev()).ok();
    let parent = path.parent().and_then(device);
    let is_mount = device(&path).zip(parent).is_some_and(|(own, parent)| own != parent);

    // The real id is set once the directory is locked.
    let cache_id = 0;
    LogDir { is_mount, ..LogDir::at(path, cache_id) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_with_equal_quotas_do_not_share_their_space() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory can be created"));
        let [first, second] = dirs.each_ref().map(tempfile::TempDir::path);
        let files = |path: &Path| std::fs::read_dir(path).expect("it exists").count();

        assert!(!change_together(first, second, files));
        assert!(change_together(first, second, |_| files(first) + files(second)));
        assert_eq!(files(second), 0);
    }
}
