//! Locks a log directory, because two processes that write to it would corrupt each other's files.

mod mount;

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::sys;

/// The lock file of a log directory. The name is the one that Kafka's `LogManager` uses.
pub const LOCK_FILE: &str = ".lock";

/// Holds the lock on a directory until it is dropped or the process exits.
#[derive(Debug)]
pub struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Returns an ID for this directory during the boot `boot_id`. A copy or a restored filesystem
    /// snapshot has a different ID. A directory that was moved or is reached by another path has
    /// the same ID, and so has one that was mounted again: see [`Self::mounted_cache_id`].
    pub fn cache_id(&self, boot_id: u128) -> io::Result<u128> {
        let metadata = self.file.metadata()?;
        let created = metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let created = created.map_or(0, |since| since.as_nanos());

        let parts = [metadata.dev().into(), metadata.ino().into(), created];
        Ok(parts.into_iter().fold(boot_id, mix))
    }

    /// Returns an ID that is unchanged only while the page cache has every write to this directory.
    /// Unlike [`Self::cache_id`], it changes when the filesystem is mounted again.
    ///
    /// It is `None` if the mount cannot be identified, or if `boot_id` is 0 for an unknown boot.
    pub fn mounted_cache_id(&self, boot_id: u128) -> Option<u128> {
        if boot_id == 0 {
            return None;
        }
        Some(mix(self.cache_id(boot_id).ok()?, mount::identity(&self.file)?))
    }

    /// Makes the directory's contents durable, unless that was already done for `cache_id`.
    ///
    /// A copied directory may never have been fsynced. Its files nevertheless claim to be durable,
    /// so nothing else would fsync them.
    pub fn sync_if_copied(&self, cache_id: u128) -> io::Result<()> {
        let expected = format_cache_id(cache_id);
        let mut stored = String::new();
        let mut start = (&self.file).take(expected.len() as u64);
        if start.read_to_string(&mut stored).is_ok() && stored == expected {
            return Ok(());
        }

        sys::sync_filesystem(self.file.as_fd())?;
        self.mark_synced(cache_id)
    }

    /// Writes one byte after the cache id and waits until it is durable, to test the disk.
    pub fn probe_disk(&self) -> io::Result<()> {
        self.file.write_all_at(b"\n", format_cache_id(0).len() as u64)?;
        self.file.sync_data()
    }

    /// Records that the directory with `cache_id` is new, so it holds no copied files. Later
    /// writers fsync their own files.
    pub fn mark_synced(&self, cache_id: u128) -> io::Result<()> {
        self.file.write_all_at(format_cache_id(cache_id).as_bytes(), 0)
    }
}

fn format_cache_id(cache_id: u128) -> String {
    format!("{cache_id:032x}")
}

const fn mix(id: u128, part: u128) -> u128 {
    (id ^ part).wrapping_mul(MIX).rotate_left(61)
}

/// An arbitrary odd multiplier for hashing.
const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Locks `directory`, creating it if necessary. Returns `None` if another process holds the lock.
/// That includes Apache Kafka, which takes the same kind of lock on the same file.
///
/// The call waits up to `timeout`, because a killed process holds its locks until the kernel has
/// cleaned it up. It fails if the directory or the lock file cannot be created.
pub fn lock_directory(directory: &Path, timeout: Duration) -> io::Result<Option<DirectoryLock>> {
    std::fs::create_dir_all(directory)?;
    let path = directory.join(LOCK_FILE);
    let file = File::options().create(true).truncate(false).read(true).write(true).open(path)?;

    let is_taken = |locked: &io::Result<bool>| matches!(locked, Ok(false));
    let is_ours = sys::retry_while_held(timeout, || sys::try_lock(file.as_fd()), is_taken)?;
    Ok(is_ours.then_some(DirectoryLock { file }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_lock_is_exclusive_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("made/here");
        let no_wait = Duration::ZERO;
        let lock = lock_directory(&directory, no_wait).unwrap();
        assert!(lock.is_some());
        assert!(lock_directory(&directory, no_wait).unwrap().is_none());

        drop(lock);
        assert!(lock_directory(&directory, no_wait).unwrap().is_some());
    }

    #[test]
    fn cache_id_survives_move_but_not_copy_or_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let id = |directory: &Path, boot_id| {
            let lock = lock_directory(directory, Duration::ZERO).unwrap().unwrap();
            let id = lock.cache_id(boot_id).unwrap();
            // The second call finds the ID that the first one wrote.
            lock.sync_if_copied(id).unwrap();
            lock.sync_if_copied(id).unwrap();
            id
        };
        let [first, moved, copied] = ["first", "moved", "copied"].map(|name| dir.path().join(name));

        let original = id(&first, 1);
        assert_ne!(id(&first, 2), original);

        std::fs::rename(&first, &moved).unwrap();
        assert_eq!(id(&moved, 1), original);

        std::fs::create_dir(&copied).unwrap();
        std::fs::copy(moved.join(LOCK_FILE), copied.join(LOCK_FILE)).unwrap();
        assert_ne!(id(&copied, 1), original);
    }

    #[test]
    fn locking_waits_for_previous_holder() {
        let dir = tempfile::tempdir().unwrap();
        let lock = lock_directory(dir.path(), Duration::ZERO).unwrap().unwrap();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| lock_directory(dir.path(), Duration::from_mins(10)));
            drop(lock);
            assert!(second.join().unwrap().unwrap().is_some());
        });
    }
}
