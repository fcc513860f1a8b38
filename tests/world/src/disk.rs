//! The simulated file system.
//!
//! [`Disk`] describes the model. It has no notion of time, because the world schedules each step.

mod file;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use millrace_io::{DirEntry, FileRef, IoError, IoErrorKind, OpenMode, WallMs};

use crate::Rng;
pub(crate) use tree::Handle;
use tree::{Ino, Node, Tree};

/// One machine's file system, modelled on ext4 in ordered mode, but as strict as POSIX where ext4
/// guarantees more.
///
/// - **Page cache.** Reads see every write immediately. Killing the process loses nothing.
/// - **Power loss, data.** Each page written since the file's last `Sync` holds its state from some
///   moment since then, or is torn between two moments at a 512-byte sector. A page may be lost
///   while later ones survive, and then reads as zeros.
/// - **Power loss, length.** The length is from some moment since the last sync, independently of
///   the pages. Data that was durably truncated never returns.
/// - **Power loss, names.** Creations, renames and removals form one journal, of which a prefix
///   survives. `SyncDir` commits it up to the last change in that directory. A file's `Sync` does
///   *not* make its name durable, although ext4 usually would. Removing a directory takes one entry
///   per file. A name may survive without any of the file's data. Each `/disk*` directory is a
///   filesystem with a journal of its own.
/// - **Failed sync.** Some dirty pages reach the disk and all are marked clean, so a later
///   successful sync proves nothing. Only a truncation stays pending, because it is in the journal.
/// - **Full disk.** A write stores what fits and fails with `NoSpace`. A rename to a longer name
///   fails too. Space is freed when a file has neither a name nor an open descriptor.
///
/// `WriteWhole` is one atomic step here, and is durable once it completes.
#[derive(Debug)]
pub struct Disk {
    tree: Tree,
    /// Bytes in use by files that have a name or a descriptor.
    used_bytes: u64,
    capacity_bytes: u64,
    wall: WallMs,
    next_file_id: u64,
}

impl Disk {
    pub(crate) fn new(capacity_bytes: u64) -> Self {
        Self {
            tree: Tree::default(),
            used_bytes: 0,
            capacity_bytes,
            wall: WallMs::default(),
            next_file_id: 1,
        }
    }

    /// Returns a file's content as the page cache has it, if the file exists.
    pub fn content(&self, path: impl AsRef<Path>) -> Option<&[u8]> {
        Some(self.tree.file(self.tree.resolve(path.as_ref())?)?.content())
    }

    /// Returns the content that is certain to survive a power loss. The file's name may not be
    /// durable.
    pub fn durable_content(&self, path: impl AsRef<Path>) -> Option<&[u8]> {
        let file = self.tree.file(self.tree.resolve(path.as_ref())?)?;
        Some(file.durable_content())
    }

    /// Creates a file and its parent directories durably. Tests use it to set up or corrupt data
    /// between two runs of a process. It ignores the capacity.
    pub fn put(&mut self, path: impl AsRef<Path>, content: Vec<u8>) {
        let capacity_bytes = std::mem::replace(&mut self.capacity_bytes, u64::MAX);

        let path = path.as_ref();
        if let Some(parent) = path.parent() {
            let must_be_new = false;
            self.make_dir(parent, must_be_new).expect("a file's ancestors are directories");
        }
        self.write_whole(path, content).expect("the path names a file");
        self.tree.commit_all();

        self.capacity_bytes = capacity_bytes;
    }

    /// Corrupts one byte of a file durably, also for the processes that have it open.
    pub fn flip_bit(&mut self, path: impl AsRef<Path>, position: usize) {
        let ino = self.tree.resolve(path.as_ref()).expect("it exists");
        let file = self.tree.file_mut(ino);
        file.write(position, &[file.content()[position] ^ 1]);
        file.sync();
    }

    /// Removes a file or a directory tree durably, between two runs of a process.
    pub fn erase(&mut self, path: impl AsRef<Path>) {
        self.remove(path.as_ref(), usize::MAX).expect("it exists");
        self.tree.commit_all();
    }

    /// Returns a directory's entries sorted by name, if it exists.
    pub fn list(&self, path: impl AsRef<Path>) -> Option<Vec<DirEntry>> {
        self.tree.list(self.tree.resolve(path.as_ref())?)
    }

    /// Returns all files and their lengths, sorted by path, for inspection and traces.
    pub fn files(&self) -> Vec<(String, u64)> {
        self.tree.files()
    }

    /// Returns the disk space in use, in bytes.
    pub const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Returns the disk's capacity in bytes.
    pub const fn capacity_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    pub(crate) const fn set_capacity(&mut self, bytes: u64) {
        self.capacity_bytes = bytes;
    }

    pub(crate) const fn set_wall(&mut self, wall: WallMs) {
        self.wall = wall;
    }

    /// Opens a file for the process `incarnation`, and returns it with its length.
    pub(crate) fn open(
        &mut self,
        path: &Path,
        mode: OpenMode,
        incarnation: u64,
    ) -> Result<(FileRef, u64), IoError> {
        let ino = match (self.tree.resolve(path), mode) {
            // Files in memory are not simulated, so their users fall back to the disk.
            (_, OpenMode::Memory) | (None, OpenMode::Read | OpenMode::ReadWrite) => {
                return Err(NOT_FOUND);
            }
            (Some(ino), _) => ino,
            (None, OpenMode::Create) => self.tree.create(path, Node::empty_file(), self.wall)?,
        };
        let length = self.tree.file(ino).ok_or(IS_DIR)?.content().len() as u64;

        let writable = mode != OpenMode::Read;
        let handle = Arc::new(Handle { ino, writable, incarnation });
        self.tree.add_handle(ino, &handle);
        let id = self.next_file_id;
        self.next_file_id += 1;
        Ok((FileRef::new(id, handle), length))
    }

    /// A path of an open file, if it still has one.
    pub(crate) fn path_of(&self, handle: &Handle) -> Option<PathBuf> {
        self.tree.path_of(handle.ino)
    }

    /// The bytes at `position`, fewer than `length` only at the end of the file.
    pub(crate) fn read(&self, handle: &Handle, position: u64, length: u64) -> &[u8] {
        let content = self.tree.open_file(handle).content();
        let start = size(position).min(content.len());
        let end = start.saturating_add(size(length)).min(content.len());
        &content[start..end]
    }

    /// Writes as much as fits. After an error, a prefix has been written.
    pub(crate) fn write(
        &mut self,
        handle: &Handle,
        position: u64,
        data: &[u8],
    ) -> Result<(), IoError> {
        if !handle.writable {
            return Err(BAD_FILE);
        }

        let allocated = self.tree.open_file(handle).disk_bytes();
        let end = position + data.len() as u64;
        let growth = end.saturating_sub(allocated);
        let end_max = allocated.saturating_add(self.free_bytes(growth));
        let fits = end_max.saturating_sub(position).min(data.len() as u64);

        self.resize(handle.ino, |file| {
            file.write(size(position), &data[..size(fits)]);
        });
        self.tree.touch(handle.ino, self.wall);
        if fits < data.len() as u64 {
            return Err(NO_SPACE);
        }
        Ok(())
    }

    pub(crate) fn sync(&mut self, handle: &Handle) {
        self.tree.open_file_mut(handle).sync();
    }

    /// Simulates a failed sync. `torn_page` is the share of dirty pages that are torn, per mille.
    pub(crate) fn fail_sync(&mut self, handle: &Handle, rng: &mut Rng, torn_page: u32) {
        self.resize(handle.ino, |file| file.fail_sync(rng, torn_page));
    }

    pub(crate) fn evict(&mut self, handle: &Handle) {
        self.resize(handle.ino, file::FileData::evict);
    }

    pub(crate) fn allocate(&mut self, handle: &Handle, end: u64) -> Result<(), IoError> {
        let grow = end.saturating_sub(self.tree.open_file(handle).disk_bytes());
        if self.free_bytes(grow) < grow {
            return Err(NO_SPACE);
        }
        self.resize(handle.ino, |file| file.allocate(end));
        Ok(())
    }

    pub(crate) fn truncate(&mut self, handle: &Handle, length: u64) -> Result<(), IoError> {
        if !handle.writable {
            return Err(BAD_FILE);
        }

        self.resize(handle.ino, |file| file.truncate(size(length)));
        self.tree.touch(handle.ino, self.wall);
        Ok(())
    }

    pub(crate) fn read_whole(&self, path: &Path, length_max: u32) -> Result<&[u8], IoError> {
        let ino = self.tree.resolve(path).ok_or(NOT_FOUND)?;
        let content = self.tree.file(ino).ok_or(IS_DIR)?.content();
        if content.len() as u64 > u64::from(length_max) {
            return Err(TOO_BIG);
        }
        Ok(content)
    }

    /// Replaces the file in one durable step.
    pub(crate) fn write_whole(&mut self, path: &Path, content: Vec<u8>) -> Result<(), IoError> {
        let parent = self.tree.parent_of(path)?;
        if self.tree.resolve(path).is_some_and(|ino| self.tree.file(ino).is_none()) {
            return Err(IS_DIR);
        }
        let bytes = content.len() as u64;
        if self.free_bytes(bytes) < bytes {
            return Err(NO_SPACE);
        }

        self.tree.create(path, Node::durable_file(content), self.wall)?;
        self.tree.commit_dir(parent);
        self.collect_garbage();
        Ok(())
    }

    /// Renames a file. A longer name may need a new directory block, so it fails on a full disk.
    pub(crate) fn rename(&mut self, from: &Path, to: &Path) -> Result<(), IoError> {
        let is_new = self.tree.resolve(from).is_some() && self.tree.resolve(to).is_none();
        let is_longer = to.as_os_str().len() > from.as_os_str().len();
        if is_new && is_longer && self.free_bytes(1) == 0 {
            return Err(NO_SPACE);
        }

        self.tree.rename(from, to)?;
        self.collect_garbage();
        Ok(())
    }

    /// Removes the first `entries_max` of what is at and below `path`, innermost first.
    pub(crate) fn remove(&mut self, path: &Path, entries_max: usize) -> Result<(), IoError> {
        self.tree.remove(path, entries_max)?;
        self.collect_garbage();
        Ok(())
    }

    /// How many entries are at and below `path`.
    pub(crate) fn entry_count(&self, path: &Path) -> usize {
        self.tree.entry_count(path)
    }

    pub(crate) fn make_dir(&mut self, path: &Path, must_be_new: bool) -> Result<(), IoError> {
        if must_be_new && self.tree.resolve(path).is_some() {
            return Err(EXISTS);
        }
        self.tree.make_dir(path, self.wall)
    }

    pub(crate) fn sync_dir(&mut self, path: &Path) -> Result<(), IoError> {
        let ino = self.tree.resolve(path).ok_or(NOT_FOUND)?;
        if self.tree.file(ino).is_some() {
            return Err(NOT_DIR);
        }
        self.tree.commit_dir(ino);
        Ok(())
    }

    /// Returns the number of descriptors of open files.
    pub fn open_files(&self) -> usize {
        self.tree.open_files()
    }

    /// Simulates a power loss, which also closes all descriptors.
    pub(crate) fn lose_power(&mut self, rng: &mut Rng, torn_page: u32) {
        self.tree.lose_power(rng, torn_page);
        self.collect_garbage();
    }

    /// Frees unreachable inodes and recomputes the used space.
    pub fn collect_garbage(&mut self) {
        self.used_bytes = self.tree.collect_garbage();
    }

    /// Returns the free space. It collects garbage only if less than `needed` is free.
    fn free_bytes(&mut self, needed: u64) -> u64 {
        if self.capacity_bytes.saturating_sub(self.used_bytes) < needed {
            self.collect_garbage();
        }
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }

    /// Changes a file and keeps the count of used bytes.
    fn resize(&mut self, ino: Ino, change: impl FnOnce(&mut file::FileData)) {
        let file = self.tree.file_mut(ino);
        let before = file.disk_bytes();
        change(file);
        let after = file.disk_bytes();
        self.used_bytes = (self.used_bytes + after).saturating_sub(before);
    }
}

/// Converts a file position or length to an index into the in-memory content.
fn size(bytes: u64) -> usize {
    usize::try_from(bytes).expect("simulated files fit into memory")
}

const fn error(kind: IoErrorKind, errno: i32) -> IoError {
    IoError { kind, errno }
}

// The error numbers are those of Linux.
pub(crate) const NOT_FOUND: IoError = error(IoErrorKind::NotFound, 2);
pub(crate) const EIO: IoError = error(IoErrorKind::Device, 5);
pub(crate) const BAD_FILE: IoError = error(IoErrorKind::Other, 9);
pub(crate) const EXISTS: IoError = error(IoErrorKind::Exists, 17);
pub(crate) const NOT_DIR: IoError = error(IoErrorKind::Other, 20);
pub(crate) const IS_DIR: IoError = error(IoErrorKind::Other, 21);
pub(crate) const TOO_MANY_OPEN: IoError = error(IoErrorKind::Exhausted, 24);
pub(crate) const TOO_BIG: IoError = error(IoErrorKind::Other, 27);
pub(crate) const NO_SPACE: IoError = error(IoErrorKind::NoSpace, 28);
pub(crate) const NOT_EMPTY: IoError = error(IoErrorKind::Exists, 39);

#[cfg(test)]
mod tests {
    use super::*;

    fn handle(file: &FileRef) -> &Handle {
        file.handle().expect("a handle of this disk")
    }

    #[test]
    fn full_disk_writes_a_prefix_and_frees_space_on_last_close() {
        let mut disk = Disk::new(1000);
        let (old, _) = disk.open(Path::new("old"), OpenMode::Create, 0).unwrap();
        disk.write(handle(&old), 0, &[1; 800]).unwrap();

        let (new, _) = disk.open(Path::new("new"), OpenMode::Create, 0).unwrap();
        assert_eq!(disk.write(handle(&new), 0, &[2; 300]), Err(NO_SPACE));
        assert_eq!(disk.content("new").map(<[u8]>::len), Some(200));

        disk.remove(Path::new("old"), usize::MAX).unwrap();
        assert_eq!(disk.write(handle(&new), 200, &[2; 100]), Err(NO_SPACE), "still open");
        drop(old);
        assert_eq!(disk.write(handle(&new), 200, &[2; 800]), Ok(()));
        assert_eq!(disk.used_bytes(), 1000);
    }

    #[test]
    fn reserved_blocks_take_space_without_length_and_a_truncation_frees_them() {
        let mut disk = Disk::new(1000);
        let (file, _) = disk.open(Path::new("f"), OpenMode::Create, 0).unwrap();
        disk.allocate(handle(&file), 900).unwrap();
        assert_eq!(disk.allocate(handle(&file), 1001), Err(NO_SPACE));
        assert_eq!((disk.content("f").map(<[u8]>::len), disk.used_bytes()), (Some(0), 900));

        disk.write(handle(&file), 0, &[1; 100]).unwrap();
        assert_eq!(disk.used_bytes(), 900);
        disk.truncate(handle(&file), 100).unwrap();
        assert_eq!(disk.used_bytes(), 100);
    }

    #[test]
    fn a_name_is_durable_after_sync_dir_and_uncertain_before() {
        let mut lost = 0;
        for seed in 0..100 {
            let mut disk = Disk::new(u64::MAX);
            let must_be_new = false;
            disk.make_dir(Path::new("d"), must_be_new).unwrap();
            disk.sync_dir(Path::new("")).unwrap();
            let (a, _) = disk.open(Path::new("d/a"), OpenMode::Create, 0).unwrap();
            disk.write(handle(&a), 0, b"abc").unwrap();
            disk.sync(handle(&a));
            disk.sync_dir(Path::new("d")).unwrap();
            disk.open(Path::new("d/b"), OpenMode::Create, 0).unwrap();

            disk.lose_power(&mut Rng::new(seed), 0);
            assert_eq!(disk.content("d/a"), Some(&b"abc"[..]));
            lost += u32::from(disk.content("d/b").is_none());
        }
        assert!((20..80).contains(&lost), "{lost}");
    }

    #[test]
    fn a_whole_write_is_durable_and_a_rename_moves_everything_below() {
        let mut disk = Disk::new(u64::MAX);
        disk.put("a/x", b"1".to_vec());
        disk.write_whole(Path::new("a/x"), b"22".to_vec()).unwrap();
        disk.rename(Path::new("a"), Path::new("b")).unwrap();
        assert_eq!(disk.content("b/x"), Some(&b"22"[..]));
        assert_eq!(disk.content("a/x"), None);

        disk.sync_dir(Path::new("/")).unwrap();
        disk.lose_power(&mut Rng::new(3), 0);
        assert_eq!(disk.content("b/x"), Some(&b"22"[..]));
        assert_eq!(disk.rename(Path::new("c"), Path::new("d")), Err(NOT_FOUND));
    }

    #[test]
    fn directory_removal_may_be_partial_until_it_is_synced() {
        let mut partly = 0;
        for seed in 0..100 {
            let mut disk = Disk::new(u64::MAX);
            for name in ["d/a", "d/b", "d/c"] {
                disk.put(name, b"x".to_vec());
            }

            disk.remove(Path::new("d"), usize::MAX).unwrap();
            assert_eq!(disk.list("d"), None);
            if seed % 2 == 0 {
                disk.sync_dir(Path::new("/")).unwrap();
            }

            disk.lose_power(&mut Rng::new(seed), 0);
            let left = disk.list("d").map_or(0, |entries| entries.len());
            assert!(seed % 2 == 1 || disk.list("d").is_none());
            partly += u32::from(left == 1 || left == 2);
        }
        assert!(partly > 5, "{partly}");
    }
}
