//! Safe wrappers around system calls. Calls that are not on the data path are in `sys/process.rs`.
//!
//! Every function returns the kernel's result, and retries only a blocking call after EINTR. No
//! function keeps a pointer after it returns.
//!
//! The calls go through `rustix`. `libc` serves those that it lacks, such as `preadv2` into
//! uninitialized memory, and the clocks, which tests shift with libfaketime.

mod connections;
pub(crate) mod external_clock;
mod page_cache;
mod poll;
mod process;
mod socket;
mod tls;

pub use connections::{TcpConnection, tcp_connections};
pub use page_cache::cached_pages;
pub(crate) use page_cache::{loaded_pages, page_counts, write_back_whole_file};
pub use poll::{Poller, Ready};
pub(crate) use process::{
    ThreadClock, become_preemptible, set_niceness, thread_blocks_read, thread_cpu_ns, thread_sleeps,
};
pub use process::{
    Usage, allowed_cpus, become_idle, become_realtime, block_stop_signals, confine_thread,
    ignore_broken_pipes, is_hangup_ignored, page_bytes, pin_thread, process_cpu_ns, resume,
    suspend, unblock_stop_signals, usage, wait_stop_signal,
};
pub(crate) use socket::receive_append;
pub use socket::{
    More, accept, can_enlarge_receive_buffers, listen, no_delay_everywhere, receive_discard,
    send_vectored, sendfile,
};
pub(crate) use socket::{
    addresses, flush_corked, limit_socket, pace_if_distant, receive_fill, set_cork, set_low_mark,
};
pub use tls::probe_kernel_tls;
pub(crate) use tls::{send_tls_record, set_tls_key};

use std::ffi::c_int;
use std::io::{self, IoSlice};
use std::num::NonZeroU64;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::path::Path;
use std::time::Duration;

use millrace_io::{IoError, IoErrorKind, Mono, Now, WallMs};
use rustix::buffer::spare_capacity;
use rustix::event::{EventfdFlags, epoll};
use rustix::fs::{FallocateFlags, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mm::{MapFlags, ProtFlags};
use rustix::process::{Resource, getrlimit, setrlimit};
use rustix::time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

/// Converts the return value of a system call to a result.
pub(crate) fn check(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// Like [`check`], for calls that return an `int`.
pub(crate) fn check_int(result: c_int) -> io::Result<usize> {
    check(result as isize)
}

/// Like [`check`], for `libc::syscall`.
#[expect(clippy::cast_possible_truncation, reason = "a `long` is as wide as a pointer on Linux")]
pub(crate) fn check_long(result: libc::c_long) -> io::Result<usize> {
    check(result as isize)
}

/// Converts a file position to `off_t`. Positions beyond 2^63 cannot exist.
pub(crate) fn offset(position: u64) -> i64 {
    i64::try_from(position).unwrap_or(i64::MAX)
}

/// Reads the kernel's monotonic and wall clocks. `CLOCK_MONOTONIC` is the same in all processes.
pub fn now() -> Now {
    let mono = clock(libc::CLOCK_MONOTONIC);
    let wall = clock(libc::CLOCK_REALTIME);
    Now { mono: Mono(mono), wall: WallMs(i64::try_from(wall / 1_000_000).unwrap_or(i64::MAX)) }
}

/// Reads `CLOCK_MONOTONIC`.
pub fn mono() -> Mono {
    Mono(clock(libc::CLOCK_MONOTONIC))
}

/// Returns the total time for which the host has been suspended. `CLOCK_MONOTONIC` omits that time and
/// `CLOCK_BOOTTIME` does not. Source: clock_gettime(2).
pub fn suspended_ms() -> u64 {
    if external_clock::read(libc::CLOCK_MONOTONIC).is_some() {
        return 0;
    }
    clock(libc::CLOCK_BOOTTIME).saturating_sub(clock(libc::CLOCK_MONOTONIC)) / 1_000_000
}

/// Returns the number of writes that a block device has completed, or `None` if `device` is not one.
pub fn device_writes(device: u64) -> Option<u64> {
    let path =
        format!("/sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    Some(millrace_host::DiskActivity::read(&millrace_host::Host::here(), &path)?.writes)
}

/// Makes mimalloc return this thread's free memory to the kernel. It otherwise does so only while
/// it allocates.
pub fn release_free_memory() {
    let is_forced = true;
    mimalloc::collect(is_forced);
}

/// Reads a clock, in nanoseconds.
pub(crate) fn clock(id: libc::clockid_t) -> u64 {
    if let Some(time_ns) = external_clock::read(id) {
        return time_ns;
    }

    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec for the length of the call.
    let result = unsafe { libc::clock_gettime(id, &raw mut time) };
    assert_eq!(result, 0, "clock {id} cannot be read");
    nanoseconds(time)
}

/// Converts a clock's reading. A negative one, as libfaketime can produce, becomes less than a second.
fn nanoseconds(time: libc::timespec) -> u64 {
    time.tv_sec.max(0) as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Converts an operating system error to the error type of the pure crates.
pub fn io_error(error: &io::Error) -> IoError {
    // A timeout raised by a library has no errno.
    let unnumbered = if error.kind() == io::ErrorKind::TimedOut { libc::ETIMEDOUT } else { 0 };
    let errno = error.raw_os_error().unwrap_or(unnumbered);

    let kind = match errno {
        libc::ENOSPC | libc::EDQUOT => IoErrorKind::NoSpace,
        libc::ENOENT => IoErrorKind::NotFound,
        libc::EEXIST | libc::ENOTEMPTY => IoErrorKind::Exists,
        libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::ENOBUFS | libc::EAGAIN => {
            IoErrorKind::Exhausted
        }
        libc::EIO | libc::ENXIO | libc::ENODEV | libc::EROFS | libc::EREMOTEIO => {
            IoErrorKind::Device
        }
        libc::EPIPE
        | libc::ECONNREFUSED
        | libc::ECONNRESET
        | libc::ECONNABORTED
        | libc::ENOTCONN
        | libc::ETIMEDOUT
        | libc::EHOSTUNREACH
        | libc::ENETUNREACH => IoErrorKind::Disconnected,
        _ => IoErrorKind::Other,
    };
    IoError { kind, errno }
}

/// Returns the error for an errno value.
pub(crate) fn errno(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

/// Reads up to `length` bytes at `position` into the spare capacity of `buffer`, with one system
/// call. The read may be short, and 0 means the end of the file.
pub(crate) fn read_append(
    fd: BorrowedFd<'_>,
    buffer: &mut Vec<u8>,
    length: usize,
    position: u64,
) -> io::Result<usize> {
    let spare = buffer.spare_capacity_mut();
    let length = length.min(spare.len());
    let (filled, _) = rustix::io::pread(fd, &mut spare[..length], position)?;
    let count = filled.len();
    // SAFETY: the kernel has written `count` bytes to the spare capacity.
    unsafe { grow(buffer, count) };
    Ok(count)
}

/// Like [`read_append`], but reads only from the page cache. It fails with EAGAIN if the first page
/// is not cached, and with EOPNOTSUPP on filesystems such as tmpfs. On Linux 5.9 and 5.10, a result
/// of 0 does not prove the end of the file.
pub(crate) fn read_append_cached(
    fd: BorrowedFd<'_>,
    buffer: &mut Vec<u8>,
    length: usize,
    position: u64,
) -> io::Result<usize> {
    let spare = buffer.spare_capacity_mut();
    let vector =
        libc::iovec { iov_base: spare.as_mut_ptr().cast(), iov_len: length.min(spare.len()) };
    // SAFETY: the one vector points to writable memory borrowed for the length of the call.
    let result = unsafe {
        libc::preadv2(fd.as_raw_fd(), &raw const vector, 1, offset(position), libc::RWF_NOWAIT)
    };
    let count = check(result)?;
    // SAFETY: the kernel has written `count` bytes to the spare capacity.
    unsafe { grow(buffer, count) };
    Ok(count)
}

/// Extends `buffer` by `count` bytes that the kernel has written to its spare capacity.
///
/// # Safety
///
/// The first `count` bytes of the spare capacity must be initialized.
pub(crate) unsafe fn grow(buffer: &mut Vec<u8>, count: usize) {
    assert!(
        count <= buffer.capacity() - buffer.len(),
        "the kernel wrote {count} bytes past a buffer"
    );
    // SAFETY: the caller guarantees that the bytes are initialized, and they fit, as checked above.
    unsafe { buffer.set_len(buffer.len() + count) };
}

/// Writes at most [`IOV_MAX`] `parts` at `position`, with one system call. The write may be short.
pub fn write_vectored_at(
    fd: BorrowedFd<'_>,
    parts: &[IoSlice<'_>],
    position: u64,
) -> io::Result<usize> {
    Ok(rustix::io::pwritev(fd, parts, position)?)
}

/// The maximum number of vectors per system call.
pub(crate) const IOV_MAX: usize = 1024;

/// Calls `fdatasync`.
pub fn sync_data(fd: BorrowedFd<'_>) -> io::Result<()> {
    Ok(rustix::fs::fdatasync(fd)?)
}

/// Calls `fsync` on a file or a directory.
pub fn sync_all(fd: BorrowedFd<'_>) -> io::Result<()> {
    Ok(rustix::fs::fsync(fd)?)
}

/// Calls `syncfs`, which flushes the whole filesystem that holds the file.
pub fn sync_filesystem(fd: BorrowedFd<'_>) -> io::Result<()> {
    Ok(rustix::fs::syncfs(fd)?)
}

/// Preallocates blocks without changing the file's length. It fails with EOPNOTSUPP if the
/// filesystem cannot.
pub fn allocate(fd: BorrowedFd<'_>, position: u64, length: u64) -> io::Result<()> {
    Ok(rustix::fs::fallocate(fd, FallocateFlags::KEEP_SIZE, position, length)?)
}

/// Sets the file's length.
pub fn truncate(fd: BorrowedFd<'_>, length: u64) -> io::Result<()> {
    Ok(rustix::fs::ftruncate(fd, length)?)
}

/// Starts writeback of the dirty pages in a range, without waiting for it.
pub(crate) fn start_writeback(fd: BorrowedFd<'_>, position: u64, length: u64) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE;
    let position = offset(position);
    let length = offset(length);
    // SAFETY: no memory is passed; the descriptor is borrowed for the length of the call.
    check_int(unsafe { libc::sync_file_range(fd.as_raw_fd(), position, length, flags) }).map(drop)
}

/// Raises the soft limit on open files to the hard limit and returns it. The default soft limit is
/// meant for programs that use `select` (see getrlimit(2)).
pub fn raise_open_files() -> io::Result<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        limit.current = limit.maximum;
        setrlimit(Resource::Nofile, limit)?;
    }
    Ok(limit.current.unwrap_or(u64::MAX))
}

/// Returns the limit on open files that is in effect, if it is known.
pub fn open_files_max() -> Option<usize> {
    usize::try_from(getrlimit(Resource::Nofile).current?).ok()
}

/// Grows the descriptor table to `count` entries, which must be within the open file limit. Call
/// this while the process has one thread. Later, growing the table at the 64th descriptor, the
/// 128th and so on waits until every CPU has passed through the scheduler, which takes tens of
/// milliseconds.
pub fn reserve_descriptors(count: u16) -> io::Result<()> {
    let any = event()?;
    // Duplicating any descriptor to the last number makes the kernel grow the table.
    drop(rustix::io::fcntl_dupfd_cloexec(&any, c_int::from(count) - 1)?);
    Ok(())
}

/// Takes a write lock on a whole file until it is closed, and returns false if it is already
/// locked. The lock excludes other processes and other opens of the file. It conflicts with Java's
/// `FileChannel.lock`, so Apache Kafka and this process see each other's locks. See "Open file
/// description locks" in fcntl(2).
pub fn try_lock(file: BorrowedFd<'_>) -> io::Result<bool> {
    // SAFETY: an all-zero `flock` is valid and covers the whole file.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    lock.l_type = libc::c_short::try_from(libc::F_WRLCK).unwrap_or_default();
    // SAFETY: the pointer is to a live `flock`, which this command only reads.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) };
    match check_int(result) {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// A hint to the page cache about a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// The range is no longer needed.
    Drop,
    /// The range is needed soon, so the kernel starts reading it.
    WillNeed,
    /// The file is accessed randomly, so the kernel disables readahead.
    Random,
}

/// Calls `posix_fadvise`. A `length` of 0 extends to the end of the file.
pub fn advise(fd: BorrowedFd<'_>, position: u64, length: u64, advice: Advice) -> io::Result<()> {
    let advice = match advice {
        Advice::Drop => rustix::fs::Advice::DontNeed,
        Advice::WillNeed => rustix::fs::Advice::WillNeed,
        Advice::Random => rustix::fs::Advice::Random,
    };
    Ok(rustix::fs::fadvise(fd, position, NonZeroU64::new(length), advice)?)
}

/// The filesystem types that the append policy distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FsKind {
    /// ext2, ext3 or ext4.
    Ext4,
    /// XFS.
    Xfs,
    /// btrfs.
    Btrfs,
    /// tmpfs.
    Tmpfs,
    /// Any other filesystem, with its `statfs` magic number.
    Other(u64),
}

/// The type and usage of a filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FsInfo {
    /// The filesystem type.
    pub kind: FsKind,
    /// The total size.
    pub bytes_total: u64,
    /// The space available to an unprivileged user.
    pub bytes_free: u64,
    /// The number of free inodes, or `None` if the filesystem has no fixed limit.
    pub files_free: Option<u64>,
    /// The filesystem was mounted read-only, or the kernel made it read-only after an error.
    pub is_read_only: bool,
}

/// Describes the filesystem that holds an open file or directory.
pub(crate) fn fs_info(fd: BorrowedFd<'_>) -> io::Result<FsInfo> {
    let info = rustix::fs::fstatfs(fd)?;

    // These are the magic numbers of statfs(2).
    let kind = match info.f_type as u64 & 0xffff_ffff {
        0xef53 => FsKind::Ext4,
        0x5846_5342 => FsKind::Xfs,
        0x9123_683e => FsKind::Btrfs,
        0x0102_1994 => FsKind::Tmpfs,
        other => FsKind::Other(other),
    };
    let block = block_bytes(&info);
    Ok(FsInfo {
        kind,
        bytes_total: info.f_blocks.saturating_mul(block),
        bytes_free: info.f_bavail.saturating_mul(block),
        files_free: (info.f_files > 0).then_some(info.f_ffree),
        is_read_only: rustix::fs::fstatvfs(fd)?.f_flag.contains(StatVfsMountFlags::RDONLY),
    })
}

/// Returns the unit of a file system's block counts. `f_bsize` is only the preferred transfer size,
/// which is 1 MiB on virtiofs.
const fn block_bytes(info: &rustix::fs::StatFs) -> u64 {
    if info.f_frsize > 0 { info.f_frsize as u64 } else { info.f_bsize as u64 }
}

/// Like [`fs_info`], for a path.
pub fn fs_info_at(path: &Path) -> io::Result<FsInfo> {
    let file = std::fs::File::open(path)?;
    fs_info(std::os::fd::AsFd::as_fd(&file))
}

/// Creates an empty file in memory.
pub(crate) fn memory_file() -> io::Result<OwnedFd> {
    Ok(rustix::fs::memfd_create("millrace", rustix::fs::MemfdFlags::CLOEXEC)?)
}

/// Creates a non-blocking eventfd.
pub fn event() -> io::Result<OwnedFd> {
    Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)
}

/// Signals an eventfd.
pub(crate) fn signal_event(fd: BorrowedFd<'_>) {
    let result = rustix::io::write(fd, &1_u64.to_ne_bytes());
    // EAGAIN means that the counter is at its maximum, so the reader is being woken anyway.
    debug_assert!(matches!(result, Ok(8) | Err(Errno::AGAIN)));
}

/// Creates a timerfd on the monotonic clock.
pub(crate) fn timer() -> io::Result<OwnedFd> {
    Ok(rustix::time::timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?)
}

/// Makes a timerfd expire once, after `ns`, which must not be 0.
pub(crate) fn set_timer(fd: BorrowedFd<'_>, ns: u64) -> io::Result<()> {
    let time = Itimerspec { it_interval: timespec(0), it_value: timespec(ns) };
    rustix::time::timerfd_settime(fd, TimerfdTimerFlags::empty(), &time)?;
    Ok(())
}

/// Converts a duration for the kernel.
pub(crate) const fn timespec(ns: u64) -> Timespec {
    Timespec { tv_sec: (ns / 1_000_000_000) as i64, tv_nsec: (ns % 1_000_000_000) as i64 }
}

/// Takes ownership of a descriptor that the kernel has just created.
///
/// # Safety
///
/// The descriptor must be open and have no other owner.
pub(crate) unsafe fn owned(fd: usize) -> OwnedFd {
    let fd = c_int::try_from(fd).expect("descriptors are ints");
    // SAFETY: the caller upholds the requirement.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// The events of one wait. The capacity limits their number.
#[derive(Default)]
pub(crate) struct Events(pub(crate) Vec<epoll::Event>);

// SAFETY: the data of an event could be a pointer, but `epoll_add` registers only integers.
unsafe impl Send for Events {}

impl std::fmt::Debug for Events {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} events", self.0.len())
    }
}

/// Creates an epoll instance.
pub(crate) fn epoll_create() -> io::Result<OwnedFd> {
    Ok(epoll::create(epoll::CreateFlags::CLOEXEC)?)
}

/// Registers `fd` for the events in `flags`, which will carry `data`.
pub(crate) fn epoll_add(
    epoll: BorrowedFd<'_>,
    fd: BorrowedFd<'_>,
    flags: epoll::EventFlags,
    data: u64,
) -> io::Result<()> {
    Ok(epoll::add(epoll, fd, epoll::EventData::new_u64(data), flags)?)
}

/// Unregisters `fd`.
pub(crate) fn epoll_remove(epoll: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
    Ok(epoll::delete(epoll, fd)?)
}

/// Retries `attempt` for up to `timeout` while another process holds the resource, and returns the
/// last result. The kernel cleans up a killed process asynchronously, and until then that process
/// keeps its ports and locks.
pub(crate) fn retry_while_held<R>(
    timeout: Duration,
    mut attempt: impl FnMut() -> R,
    is_held: impl Fn(&R) -> bool,
) -> R {
    const PAUSE: Duration = Duration::from_millis(10);
    let mut waited = Duration::ZERO;
    loop {
        let result = attempt();
        if waited >= timeout || !is_held(&result) {
            return result;
        }
        std::thread::sleep(PAUSE);
        waited += PAUSE;
    }
}

/// Waits for events, indefinitely if `timeout_ns` is `None`. The timeout is rounded up to
/// milliseconds. EINTR returns no events.
// `millrace-bench budgets` ends a profile at this symbol.
#[inline(never)]
pub(crate) fn epoll_wait(
    epoll: BorrowedFd<'_>,
    events: &mut Events,
    timeout_ns: Option<u64>,
) -> io::Result<()> {
    /// For a longer timeout, `rustix` would use `epoll_pwait2`, which needs Linux 5.11.
    const TIMEOUT_NS_MAX: u64 = c_int::MAX as u64 * 1_000_000;

    events.0.clear();
    let timeout = match timeout_ns {
        // No deadline arrives while the time stands still.
        Some(1..) if external_clock::read(libc::CLOCK_MONOTONIC).is_some() => None,
        _ => timeout_ns.map(|ns| timespec(ns.min(TIMEOUT_NS_MAX))),
    };
    match epoll::wait(epoll, spare_capacity(&mut events.0), timeout.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns whether a call failed for lack of file descriptors or memory, so that a retry may
/// succeed.
pub(crate) fn is_exhausted(error: &io::Error) -> bool {
    io_error(error).kind == IoErrorKind::Exhausted
}

/// Maps zeroed memory, without using the allocator.
pub(crate) fn map_anonymous(bytes: usize) -> Result<*mut libc::c_void, Errno> {
    let protection = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses the address, so the mapping replaces nothing.
    unsafe {
        rustix::mm::mmap_anonymous(std::ptr::null_mut(), bytes, protection, MapFlags::PRIVATE)
    }
}

/// A zeroed anonymous memory mapping, which is unmapped on drop.
#[derive(Debug)]
pub(crate) struct Pages {
    address: *mut libc::c_void,
    bytes: usize,
}

// SAFETY: the memory is not tied to a thread, and its users provide the synchronization.
unsafe impl Send for Pages {}
// SAFETY: as above. A shared `Pages` only exposes its address.
unsafe impl Sync for Pages {}

impl Pages {
    pub(crate) fn new(bytes: usize) -> io::Result<Self> {
        Ok(Self { address: map_anonymous(bytes)?, bytes })
    }

    pub(crate) const fn address(&self) -> *mut libc::c_void {
        self.address
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and every holder of a pointer into it also holds the
        // `Pages`.
        let result = unsafe { rustix::mm::munmap(self.address, self.bytes) };
        debug_assert_eq!(result, Ok(()), "a mapping of ours can be unmapped");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_counted_in_fragments() {
        let mut info = rustix::fs::statfs("/").expect("the root exists");
        info.f_bsize = 1 << 20;
        info.f_frsize = 4_096;
        assert_eq!(block_bytes(&info), 4_096);
    }
}
