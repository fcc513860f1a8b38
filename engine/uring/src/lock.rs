//! A folder that belongs to one process: two that write into it destroy each other's files.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::sys;

/// The file whose lock says that a log dir is in use. Source: Kafka's `LogManager`.
pub const LOCK_FILE: &str = ".lock";

/// A folder is locked while this lives, and no longer than the process.
#[derive(Debug)]
pub struct DirectoryLock {
    file: File,
}

impl DirectoryLock {
    /// Identifies this very folder on this boot of the machine. A copy has another id wherever it lies,
    /// and so has a filesystem that was restored from a snapshot; a folder that was moved or is reached
    /// by another path has the same.
    ///
    /// - `boot_id`: the machine's boot.
    pub fn cache_id(&self, boot_id: u128) -> io::Result<u128> {
        let info = self.file.metadata()?;
        let made = info.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let made = made.map_or(0, |since| since.as_nanos());
        let parts = [info.dev().into(), info.ino().into(), made];
        let mix = |id: u128, part: u128| (id ^ part).wrapping_mul(MIX).rotate_left(61);
        Ok(parts.into_iter().fold(boot_id, mix))
    }

    /// Makes what lies in the folder durable, unless that was done since it is the folder it is.
    ///
    /// Who copied it here need not have synced it, and what its files say of themselves is that they are
    /// on the device: nobody else would sync them.
    ///
    /// - `cache_id`: of this folder.
    pub fn settle(&self, cache_id: u128) -> io::Result<()> {
        let settled = text(cache_id);
        let mut said = String::new();
        let mut start = (&self.file).take(settled.len() as u64);
        if start.read_to_string(&mut said).is_ok() && said == settled {
            return Ok(());
        }
        sys::sync_filesystem(self.file.as_fd())?;
        self.begin(cache_id)
    }

    /// Notes that nothing was copied into the folder: it is new. What comes is synced by whoever writes it.
    ///
    /// - `cache_id`: of this folder.
    pub fn begin(&self, cache_id: u128) -> io::Result<()> {
        self.file.write_all_at(text(cache_id).as_bytes(), 0)
    }
}

fn text(cache_id: u128) -> String {
    format!("{cache_id:032x}")
}

/// An odd number without a pattern.
const MIX: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Locks `directory`, which is made where it is missing. None where another process has it, be it
/// Apache Kafka: both take the same kind of lock on the same file.
///
/// Waits up to `timeout` for the other one: a killed process holds its locks until the kernel has
/// taken it down.
///
/// Errors: the folder or the file cannot be made.
pub fn lock_directory(directory: &Path, timeout: Duration) -> io::Result<Option<DirectoryLock>> {
    std::fs::create_dir_all(directory)?;
    let path = directory.join(LOCK_FILE);
    let file = File::options().create(true).truncate(false).read(true).write(true).open(path)?;
    let is_taken = |locked: &io::Result<bool>| matches!(locked, Ok(false));
    let is_ours = sys::while_held(timeout, || sys::try_lock(file.as_fd()), is_taken)?;
    Ok(is_ours.then_some(DirectoryLock { file }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_locked_folder_is_not_locked_twice_and_dropping_frees_it() {
        let dir = tempfile::tempdir().unwrap();
        let directory = dir.path().join("made/here");
        let now = Duration::ZERO;
        let lock = lock_directory(&directory, now).unwrap();
        assert!(lock.is_some());
        assert!(lock_directory(&directory, now).unwrap().is_none());
        drop(lock);
        assert!(lock_directory(&directory, now).unwrap().is_some());
    }

    #[test]
    fn a_moved_folder_is_the_same_and_a_copied_one_or_another_boot_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let id = |directory: &Path, boot_id| {
            let lock = lock_directory(directory, Duration::ZERO).unwrap().unwrap();
            let id = lock.cache_id(boot_id).unwrap();
            // Twice: the second finds what the first wrote.
            lock.settle(id).unwrap();
            lock.settle(id).unwrap();
            id
        };
        let [first, moved, copied] = ["first", "moved", "copied"].map(|name| dir.path().join(name));
        let known = id(&first, 1);
        assert_ne!(id(&first, 2), known);
        std::fs::rename(&first, &moved).unwrap();
        assert_eq!(id(&moved, 1), known);
        std::fs::create_dir(&copied).unwrap();
        std::fs::copy(moved.join(LOCK_FILE), copied.join(LOCK_FILE)).unwrap();
        assert_ne!(id(&copied, 1), known);
    }

    #[test]
    fn a_lock_that_is_about_to_go_is_waited_for() {
        let dir = tempfile::tempdir().unwrap();
        let lock = lock_directory(dir.path(), Duration::ZERO).unwrap().unwrap();
        std::thread::scope(|scope| {
            let second = scope.spawn(|| lock_directory(dir.path(), Duration::from_mins(10)));
            drop(lock);
            assert!(second.join().unwrap().unwrap().is_some());
        });
    }
}
