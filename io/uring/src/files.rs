//! File operations as direct system calls, which run inline on a shard or on a helper thread.

use std::cell::Cell;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSlice, Write as _};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock};
use std::thread;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use millrace_io::{BufferPool, Details, DirEntry, FileRef, Mono, OpenMode};

use crate::append_method::{AppendMethod, append_method};
use crate::clock;
use crate::counters::Counters;
use crate::device::Device;
use crate::device::dirty::DirtyRange;
use crate::file_pool::FilePool;
use crate::residency::Residency;
use crate::sys::{self, FsKind};

/// The open file behind a [`FileRef`].
#[derive(Debug)]
pub struct FileHandle {
    id: u64,
    /// This is `None` only during `drop`.
    fd: Option<OwnedFd>,
    fs: FsKind,
    append_method: AppendMethod,
    /// The written data that counts towards the device's backlog.
    dirty: Mutex<DirtyRange>,
    residency: Residency,
    bytes_at_open: u64,
    /// The bytes that must be prefetched without the disk before the file is no longer cold.
    cold_bytes: AtomicU64,
    /// Whether most of the file was cached before its first background read. See
    /// [`FileHandle::begin_background_reads`].
    cached: OnceLock<bool>,
    /// The position up to which readahead was requested. See [`FileHandle::read_ahead`].
    ahead: AtomicU64,
    /// The pool also closes the file. That can be slow, because it frees a deleted file's blocks.
    pool: Arc<FilePool>,
}

/// The state of a file when its fsync began.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncStart {
    dirty_end: u64,
    at: Mono,
}

impl FileHandle {
    /// Returns the helper threads of the file's directory.
    pub(crate) const fn pool(&self) -> &Arc<FilePool> {
        &self.pool
    }

    /// Returns the type of the file's filesystem.
    pub const fn fs(&self) -> FsKind {
        self.fs
    }

    /// Returns the disk whose backlog includes this file. See [`FilePool::device`].
    #[inline]
    pub(crate) fn device(&self) -> Option<&Device> {
        self.pool.device()
    }

    #[inline]
    pub(crate) fn dirty(&self) -> MutexGuard<'_, DirtyRange> {
        self.dirty.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a write to the disk's backlog. [`Self::end_write`] must follow, even if the write fails.
    #[inline]
    pub(crate) fn begin_write(&self, bytes: u64) {
        if let Some(device) = self.device() {
            device.admit(bytes);
        }
    }

    #[inline]
    pub(crate) fn end_write(&self, position: u64, bytes: u64, now: Mono) {
        self.residency.on_written(position, bytes, now);
        self.dirty().add(position, bytes);
    }

    /// Ends a write that io_uring or a helper thread has performed.
    pub(crate) fn end_offloaded_write(&self, position: u64, bytes: u64, started_at: Mono) {
        let now = clock::mono();
        self.end_write(position, bytes, now);
        if let Some(device) = self.device() {
            device.record_latency(now.since(started_at));
        }
    }

    /// Records a write of compaction, a move or the tier. If the disk is short of room, the calling
    /// thread waits for its own data, so that it cannot take the backlog from producers.
    pub(crate) fn pace_background_write(&self, position: u64, bytes: u64) {
        let Some(device) = self.device() else { return };
        device.admit(bytes);
        self.dirty().add(position, bytes);

        if device.is_nearly_full(0) {
            device.drain(self);
        }
    }

    pub(crate) fn begin_sync(&self) -> SyncStart {
        SyncStart { dirty_end: self.dirty().end, at: clock::mono() }
    }

    /// Removes what an fsync has covered from the disk's backlog, even if it has failed.
    pub(crate) fn end_sync(&self, start: SyncStart) {
        self.pool.count_sync();
        let synced = self.dirty().take_until(start.dirty_end);
        if let Some(device) = self.device() {
            device.record_latency(clock::mono().since(start.at));
            device.on_stored(synced.bytes);
        }
    }

    /// Returns whether a shard can read a range without waiting for the disk.
    #[inline]
    pub(crate) fn is_cached(&self, position: u64, length: u64, counters: &Counters) -> bool {
        self.fs == FsKind::Tmpfs
            || length == 0
            || self.residency.contains(self.as_fd(), position, length, counters)
    }

    /// Prepares the file for its first background read. If most of the file is cached, it has other
    /// readers and must not be evicted later. This also disables the kernel's readahead in favour
    /// of [`FileHandle::read_ahead`].
    pub(crate) fn begin_background_reads(&self) {
        let _first = self.cached.get_or_init(|| {
            drop(sys::advise(self.as_fd(), 0, 0, sys::Advice::Random));
            let parts = slices(0, self.bytes_at_open, CACHESTAT_BYTES);
            let pages = parts.map(|(position, length)| {
                yield_unless_saturated();
                sys::cached_pages(self.as_fd(), position, length)
                    .or_else(|_| sys::loaded_pages(self.as_fd(), position, length))
                    .unwrap_or(0)
            });
            pages.sum::<u64>() > self.bytes_at_open / sys::page_bytes() as u64 / 2
        });
    }

    /// Requests readahead in small steps before `range` is read. The kernel's own readahead uses
    /// the device's `read_ahead_kb`. An 8 MiB readahead was measured at 1 ms in a single call, and
    /// a shard that wakes on the same CPU must wait for it.
    pub(crate) fn read_ahead(&self, range: Range<u64>) {
        let whole_steps = (range.end + AHEAD_BYTES) / AHEAD_STEP_BYTES * AHEAD_STEP_BYTES;
        let end = self.bytes_at_open.min(whole_steps);
        let from = self.ahead.fetch_max(end, Ordering::Relaxed).max(range.start);
        for (position, length) in slices(from, end, AHEAD_STEP_BYTES) {
            yield_unless_saturated();
            drop(sys::advise(self.as_fd(), position, length, sys::Advice::WillNeed));
        }
    }

    /// Returns whether most of the file was cached before its first background read, or false if
    /// there was no such read.
    pub(crate) fn was_cached(&self) -> bool {
        self.cached.get().copied().unwrap_or(false)
    }

    /// Returns the append path of this file.
    pub(crate) const fn append_method(&self) -> AppendMethod {
        self.append_method
    }

    /// Returns whether a recent prefetch of the file needed the disk.
    pub(crate) fn is_cold(&self) -> bool {
        self.cold_bytes.load(Ordering::Relaxed) > 0
    }
}

/// A system call that takes longer than this counts as having blocked the shard.
pub(crate) const SLOW_NS: u64 = 1_000_000;

/// The readahead distance of background reads.
const AHEAD_BYTES: u64 = 1 << 20;
/// The size of one readahead request.
const AHEAD_STEP_BYTES: u64 = 128 << 10;
/// The range that one `cachestat` call examines. The call takes about 50 µs if the range is cached.
const CACHESTAT_BYTES: u64 = 16 << 20;

/// Yields between two background system calls, so that a runnable shard gets the CPU. If the shard
/// has recently exceeded its share, the scheduler may otherwise let even an idle thread run until
/// the next tick.
pub(crate) fn yield_to_shards() {
    thread::yield_now();
}

/// Like [`yield_to_shards`], but does nothing for a while after a slow yield. On a saturated CPU,
/// each yield forfeits a time slice, so the thread would make only one system call per slice.
pub(crate) fn yield_unless_saturated() {
    /// A yield that takes longer has waited for more than a turn of a shard.
    const SLOW_NS: u64 = 2_000_000;
    const PAUSE_FACTOR: u64 = 10;
    const PAUSE_NS_MAX: u64 = 2_000_000_000;
    thread_local! {
        static PAUSED_UNTIL: Cell<Mono> = const { Cell::new(Mono(0)) };
    }

    let before = sys::mono();
    if before < PAUSED_UNTIL.get() {
        return;
    }

    yield_to_shards();
    let waited_ns = sys::mono().since(before);
    if waited_ns > SLOW_NS {
        let pause_ns = (waited_ns * PAUSE_FACTOR).min(PAUSE_NS_MAX);
        PAUSED_UNTIL.set(Mono(sys::mono().0 + pause_ns));
    }
}

/// Splits a range at every multiple of `bytes` and returns the positions and lengths.
pub(crate) fn slices(from: u64, until: u64, bytes: u64) -> impl Iterator<Item = (u64, u64)> {
    let mut position = from;
    std::iter::from_fn(move || {
        if position >= until {
            return None;
        }
        let start = position;
        position = until.min((start / bytes + 1) * bytes);
        Some((start, position - start))
    })
}

impl AsFd for FileHandle {
    #[inline]
    fn as_fd(&self) -> BorrowedFd<'_> {
        let fd = self.fd.as_ref();
        fd.expect("the descriptor is taken out only in drop").as_fd()
    }
}

impl AsRawFd for FileHandle {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl Drop for FileHandle {
    fn drop(&mut self) {
        let dirty_bytes = self.dirty().bytes;
        if let Some(device) = self.device() {
            device.remove_file(self.id, dirty_bytes);
        }
        if let Some(fd) = self.fd.take() {
            self.pool.close_file(fd);
        }
    }
}

/// Returns the handle of a file. Panics if the file was not opened by a driver of this crate.
#[inline]
pub fn handle(file: &FileRef) -> &FileHandle {
    file.handle().expect("files are opened by the drivers of this crate")
}

/// The directory whose files hold credentials: the metadata log and its snapshots.
const PRIVATE_DIRECTORY: &str = "__cluster_metadata-0";

/// Returns the options that create `path` for writing, with the permissions that its content needs.
fn create_options(path: &Path) -> OpenOptions {
    let is_private = path.parent().is_some_and(|parent| parent.ends_with(PRIVATE_DIRECTORY));
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(if is_private { 0o600 } else { 0o666 });
    options
}

/// Opens a file and returns it with its length.
pub(crate) fn open(path: &Path, mode: OpenMode, pool: Arc<FilePool>) -> io::Result<(FileRef, u64)> {
    let mut options =
        if mode == OpenMode::Create { create_options(path) } else { OpenOptions::new() };
    options.read(true).write(mode != OpenMode::Read);
    let file = without_spare(|| {
        if mode == OpenMode::Memory {
            sys::memory_file().map(File::from)
        } else {
            options.open(path)
        }
    })?;
    // A read would otherwise update the access time, for which it can wait for the journal. Only
    // the file's owner may turn that off.
    let _ = rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::NOATIME);

    let metadata = file.metadata()?;
    let length = metadata.len();
    let fs = sys::fs_info(file.as_fd())?.kind;
    let id = FILES.fetch_add(1, Ordering::Relaxed);
    let handle = Arc::new(FileHandle {
        id,
        fd: Some(file.into()),
        fs,
        append_method: append_method(metadata.dev(), fs),
        dirty: Mutex::default(),
        residency: Residency::default(),
        bytes_at_open: length,
        cold_bytes: AtomicU64::new(0),
        cached: OnceLock::new(),
        ahead: AtomicU64::new(0),
        pool,
    });

    if mode != OpenMode::Read
        && let Some(device) = handle.device()
    {
        device.add_file(id, Arc::downgrade(&handle));
    }
    Ok((FileRef::new(id, handle), length))
}

/// The next file ID of this process.
static FILES: AtomicU64 = AtomicU64::new(1);

/// Reads a range, blocking. The result is short only at the end of the file.
pub(crate) fn read(
    fd: BorrowedFd<'_>,
    position: u64,
    length: u32,
    pool: &BufferPool,
) -> io::Result<Bytes> {
    let mut buffer = pool.take(length as usize);
    read_rest(fd, position, length as usize, buffer.as_mut_vec())?;
    Ok(buffer.freeze())
}

/// Continues a blocking read of the range at `position` until `buffer` holds `length` bytes or the
/// file ends.
pub(crate) fn read_rest(
    fd: BorrowedFd<'_>,
    position: u64,
    length: usize,
    buffer: &mut Vec<u8>,
) -> io::Result<()> {
    while buffer.len() < length {
        let rest = length - buffer.len();
        match sys::read_append(fd, buffer, rest, position + buffer.len() as u64) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// A position in a list of chunks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub(crate) chunk: usize,
    pub(crate) offset: usize,
}

impl Cursor {
    /// Advances by `count` bytes and skips empty chunks. Panics if that passes the end of `chunks`.
    pub(crate) fn advance(&mut self, chunks: &[Bytes], mut count: usize) {
        while self.chunk < chunks.len() {
            let rest = chunks[self.chunk].len() - self.offset;
            if count < rest {
                self.offset += count;
                return;
            }
            count -= rest;
            self.chunk += 1;
            self.offset = 0;
        }
        assert_eq!(count, 0, "more was written than there is");
    }

    /// Fills `parts` with slices from this position onward, and returns how many it filled.
    fn gather<'a>(self, chunks: &'a [Bytes], parts: &mut [IoSlice<'a>]) -> usize {
        let mut count = 0;
        let mut offset = self.offset;
        for chunk in &chunks[self.chunk..] {
            if count == parts.len() {
                break;
            }
            parts[count] = IoSlice::new(&chunk[offset..]);
            offset = 0;
            count += 1;
        }
        count
    }
}

/// Writes all chunks at `position`, blocking.
pub(crate) fn write_all(fd: BorrowedFd<'_>, chunks: &[Bytes], position: u64) -> io::Result<()> {
    write_all_counting(fd, chunks, position, &mut 0)
}

/// Like [`write_all`], and adds the number of system calls to `calls`.
pub(crate) fn write_all_counting(
    fd: BorrowedFd<'_>,
    chunks: &[Bytes],
    mut position: u64,
    calls: &mut u64,
) -> io::Result<()> {
    // Most writes have one batch, and filling the larger array would cost more than gathering it.
    let mut pair = [IoSlice::new(&[]); 2];
    let mut small;
    let mut large = Vec::new();

    let mut cursor = Cursor::default();
    // This skips leading empty chunks.
    cursor.advance(chunks, 0);
    while cursor.chunk < chunks.len() {
        let rest = (chunks.len() - cursor.chunk).min(sys::IOV_MAX);
        let parts = if rest <= pair.len() {
            &mut pair[..]
        } else if rest <= PARTS_SMALL {
            small = [IoSlice::new(&[]); PARTS_SMALL];
            &mut small[..]
        } else {
            large.resize(rest, IoSlice::new(&[]));
            &mut large[..]
        };

        let count = cursor.gather(chunks, parts);
        *calls += 1;
        match sys::write_vectored_at(fd, &parts[..count], position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                position += written as u64;
                cursor.advance(chunks, written);
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The maximum number of slices that are gathered on the stack.
const PARTS_SMALL: usize = 64;

#[inline]
pub(crate) fn bytes_of(chunks: &[Bytes]) -> u64 {
    chunks.iter().map(Bytes::len).sum::<usize>() as u64
}

/// Calls `fdatasync`, blocking.
pub(crate) fn sync(handle: &FileHandle) -> io::Result<()> {
    // An fsync queues all dirty data at once, and the metadata log's next fsync would wait for it.
    if let Some(device) = handle.device()
        && device.is_nearly_full(0)
    {
        device.drain(handle);
    }

    let start = handle.begin_sync();
    let result = sys::sync_data(handle.as_fd());
    handle.end_sync(start);
    result
}

/// Loads a range into the page cache, blocking. Any part beyond the end of the file is ignored.
pub(crate) fn prefetch(handle: &FileHandle, position: u64, length: u64) -> io::Result<()> {
    let blocks_before = sys::thread_blocks_read();
    let length = length + PREFETCH_MARGIN_BYTES;
    let mut scratch = Vec::with_capacity(PREFETCH_STEP_BYTES);
    let mut done = 0;

    while done < length {
        scratch.clear();
        let step = usize::try_from(length - done).unwrap_or(usize::MAX);
        let step = step.min(PREFETCH_STEP_BYTES);
        match sys::read_append(handle.as_fd(), &mut scratch, step, position + done) {
            Ok(0) => break,
            Ok(count) => done += count as u64,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }

    handle.residency.on_loaded(position, done);

    // The file counts as cold until enough bytes have been prefetched without the disk.
    let used_disk = sys::thread_blocks_read() > blocks_before;
    handle.cold_bytes.update(Ordering::Relaxed, Ordering::Relaxed, |left| {
        if used_disk { COLD_BYTES } else { left.saturating_sub(length) }
    });
    Ok(())
}

/// A file stays cold for this many bytes after a read from disk, which spans several readaheads.
const COLD_BYTES: u64 = 64 << 20;
/// The size of one prefetch read. A shard that wakes on the same CPU may have to wait for the call.
/// The thread does not yield between reads, because on a busy CPU each yield loses a time slice.
const PREFETCH_STEP_BYTES: usize = 64 << 10;
/// A prefetch also loads the batch headers at which the shard starts the consumer's next read.
const PREFETCH_MARGIN_BYTES: u64 = 16 << 10;

/// A reserved file descriptor for operations that open a file only briefly. It lets logs be flushed
/// and closed when descriptors are exhausted. Every other open holds the read lock, so it cannot
/// take the slot while the spare is in use.
static SPARE: RwLock<Option<File>> = RwLock::new(None);

/// Runs `open` without letting it take the spare descriptor.
fn without_spare<T>(open: impl FnOnce() -> T) -> T {
    let _guard = SPARE.read().unwrap_or_else(PoisonError::into_inner);
    open()
}

/// Runs an operation that opens a file briefly, and retries it with the spare descriptor if
/// descriptors are exhausted.
pub(crate) fn with_spare<T>(mut open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let first = without_spare(&mut open);
    if !first.as_ref().is_err_and(sys::is_exhausted) {
        return first;
    }

    let mut spare = SPARE.write().unwrap_or_else(PoisonError::into_inner);
    // Closing the spare frees one descriptor for the second attempt.
    *spare = None;
    let second = open();
    *spare = File::open("/dev/null").ok();
    second
}

/// Reserves the spare descriptor again if possible, because a connection may have taken its slot.
pub(crate) fn keep_spare() {
    if SPARE.read().unwrap_or_else(PoisonError::into_inner).is_some() {
        return;
    }

    let mut spare = SPARE.write().unwrap_or_else(PoisonError::into_inner);
    if spare.is_none() {
        *spare = File::open("/dev/null").ok();
    }
}

/// Reads a whole file of at most `length_max` bytes.
pub(crate) fn read_whole(path: &Path, length_max: u32) -> io::Result<Bytes> {
    use io::Read as _;
    if !fs::metadata(path)?.is_file() {
        // Opening a FIFO would block until it has a writer.
        return Err(sys::errno(libc::EINVAL));
    }

    let file = File::open(path)?;
    let mut content = Vec::new();
    // Reading one byte more shows whether the file is too long.
    let limit = u64::from(length_max) + 1;
    file.take(limit).read_to_end(&mut content)?;
    if content.len() as u64 == limit {
        return Err(sys::errno(libc::EFBIG));
    }
    Ok(content.into())
}

/// Replaces a file atomically: writes a temporary file, fsyncs it, renames it and fsyncs the
/// directory.
pub(crate) fn write_whole(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".tmp");
    let temporary = PathBuf::from(temporary);

    let mut file = create_options(path).truncate(true).open(&temporary)?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    drop(file);

    if let Err(error) = written.and_then(|()| fs::rename(&temporary, path)) {
        // The old file is intact. The partial new file must not occupy scarce disk space.
        let _ = fs::remove_file(&temporary);
        return Err(error);
    }

    sync_dir(path.parent().unwrap_or(Path::new("/")))
}

/// Fsyncs a directory. A resource exhaustion error means that the directory could not be opened. A
/// failed fsync is never reported that way.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let directory = File::open(path)?;
    sys::sync_all(directory.as_fd())
        .map_err(|error| if sys::is_exhausted(&error) { sys::errno(libc::EIO) } else { error })
}

/// Creates an empty file unless the file exists.
pub(crate) fn touch(path: &Path) -> io::Result<()> {
    create_options(path).open(path).map(drop)
}

/// Creates a directory and its parents. With `is_new`, it fails if the directory exists.
pub(crate) fn make_dir(path: &Path, is_new: bool) -> io::Result<()> {
    if !is_new {
        return fs::create_dir_all(path);
    }
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            fs::create_dir(path)
        }
        other => other,
    }
}

/// Removes a file, or a directory with its contents. A missing path is not an error.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let removed = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Returns a directory's entries, sorted by name. A symbolic link is described by its target, and a
/// broken link counts as a file.
pub(crate) fn list(path: &Path, details: Details) -> io::Result<Vec<DirEntry>> {
    let mut entries = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        crate::allocator::on_file_listed(entries.len());

        // The broker creates no names that are not UTF-8.
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };

        if !details.covers(&name) {
            // On most filesystems the directory entry holds the type, so this needs no `stat`.
            let is_dir = match entry.file_type() {
                Ok(kind) => kind.is_dir() || kind.is_symlink() && entry.path().is_dir(),
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            entries.push(DirEntry { name, length: 0, modified_ms: 0, is_dir });
            continue;
        }

        let metadata = match entry.metadata() {
            Ok(link) if link.is_symlink() => fs::metadata(entry.path()).unwrap_or(link),
            Ok(metadata) => metadata,
            // The entry was removed during the listing.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH);
        entries.push(DirEntry {
            name,
            length: if metadata.is_dir() { 0 } else { metadata.len() },
            modified_ms: modified
                .map_or(0, |age| i64::try_from(age.as_millis()).unwrap_or(i64::MAX)),
            is_dir: metadata.is_dir(),
        });
    }

    entries.sort_unstable_by(|left, right| left.name.cmp(&right.name));
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_split_at_multiples_and_cover_the_range() {
        let split = |from, until| slices(from, until, 100).collect::<Vec<_>>();
        assert_eq!(split(0, 250), [(0, 100), (100, 100), (200, 50)]);
        assert_eq!(split(30, 200), [(30, 70), (100, 100)]);
        assert_eq!(split(130, 140), [(130, 10)]);
        for (from, until) in [(0, 0), (100, 100), (7, 7), (9, 8), (900, 100)] {
            assert!(split(from, until).is_empty(), "{from} to {until}");
        }
    }
}
