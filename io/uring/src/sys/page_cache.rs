//! System calls that examine and flush a file's pages in the page cache.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use rustix::mm::{MapFlags, ProtFlags};

use super::{check_int, check_long, page_bytes};

/// The number of `cachestat`, which is the same on all architectures.
const SYS_CACHESTAT: libc::c_long = 451;

/// The pages of a range, by their state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageCounts {
    /// This includes dirty pages, and pages that are still being read.
    pub(crate) cached: u64,
    pub(crate) in_writeback: u64,
}

/// Calls `cachestat`, which fails with ENOSYS before Linux 6.5.
pub(crate) fn page_counts(
    fd: BorrowedFd<'_>,
    position: u64,
    length: u64,
) -> io::Result<PageCounts> {
    let range = [position, length];
    let mut counts = [0_u64; 5];
    // SAFETY: both arrays have the layout the call documents (all fields u64) and outlive it.
    let result = unsafe {
        libc::syscall(SYS_CACHESTAT, fd.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
    };
    check_long(result)?;

    let [cached, _dirty, in_writeback, _evicted, _recently_evicted] = counts;
    Ok(PageCounts { cached, in_writeback })
}

/// Returns the number of cached pages in a range, including dirty ones. It fails with ENOSYS before
/// Linux 6.5.
pub fn cached_pages(fd: BorrowedFd<'_>, position: u64, length: u64) -> io::Result<u64> {
    Ok(page_counts(fd, position, length)?.cached)
}

/// Returns the number of pages in a non-empty range that can be read without the disk. Unlike
/// [`cached_pages`], this works on every kernel, but it takes three system calls.
pub(crate) fn loaded_pages(fd: BorrowedFd<'_>, position: u64, length: u64) -> io::Result<u64> {
    let start = position - position % page_bytes() as u64;
    let bytes = usize::try_from(position + length - start).map_err(io::Error::other)?;
    let mut states = vec![0_u8; bytes.div_ceil(page_bytes())];

    // SAFETY: the kernel chooses the address, so the mapping replaces nothing. It is never accessed.
    let address = unsafe {
        rustix::mm::mmap(std::ptr::null_mut(), bytes, ProtFlags::READ, MapFlags::PRIVATE, fd, start)
    }?;
    // SAFETY: the range is mapped, and `states` has one byte for each of its pages.
    let result = check_int(unsafe { libc::mincore(address, bytes, states.as_mut_ptr()) });
    // SAFETY: this function has created the mapping, and nothing refers to it.
    unsafe { rustix::mm::munmap(address, bytes) }?;

    result?;
    Ok(states.iter().map(|state| u64::from(state & 1)).sum())
}

/// Writes all dirty pages of a file and waits for them. Unlike an fsync, this commits no journal
/// and leaves a write error for the next fsync to report.
///
/// Source: `FIEMAP_FLAG_SYNC` in the kernel's Documentation/filesystems/fiemap.rst.
pub(crate) fn write_back_whole_file(fd: BorrowedFd<'_>) -> io::Result<()> {
    const FIEMAP_FLAG_SYNC: u32 = 1;
    const FS_IOC_FIEMAP: libc::Ioctl = libc::_IOWR::<Fiemap>(b'f' as u32, 11);

    #[derive(Default)]
    #[repr(C)]
    struct Fiemap {
        start: u64,
        length: u64,
        flags: u32,
        mapped_extents: u32,
        extent_count: u32,
        reserved: u32,
    }

    let mut request = Fiemap { length: 1, flags: FIEMAP_FLAG_SYNC, ..Fiemap::default() };
    // SAFETY: the structure has the kernel's layout. With a count of 0, no extent is written after it.
    check_int(unsafe { libc::ioctl(fd.as_raw_fd(), FS_IOC_FIEMAP, &raw mut request) }).map(drop)
}
