//! The io_uring system calls that the `io-uring` crate does not offer in the required form.

use std::io;
use std::os::fd::RawFd;

use crate::sys::{check_long, timespec};

/// The wait condition of one `io_uring_enter` call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    /// The timeout, or `None` to wait indefinitely.
    pub(crate) timeout_ns: Option<u64>,
    /// The number of completions to wait for. With 0, the call does not wait.
    pub(crate) min_complete: u32,
    /// After this time, one completion ends the wait. With 0, only `min_complete` completions do.
    pub(crate) min_wait_us: u32,
    /// Whether the wait counts as idle time (Linux 6.15). Otherwise an idle shard shows up as I/O
    /// wait and I/O pressure, because it always has operations in flight.
    pub(crate) no_iowait: bool,
}

/// The kernel's `io_uring_getevents_arg`.
#[repr(C)]
struct GetEvents {
    sigmask: u64,
    sigmask_bytes: u32,
    min_wait_us: u32,
    timespec: u64,
}

/// The kernel's `io_uring_rsrc_update`.
#[repr(C)]
struct ResourceUpdate {
    offset: u32,
    reserved: u32,
    data: u64,
}

const ENTER_GETEVENTS: u32 = 1;
const ENTER_EXT_ARG: u32 = 1 << 3;
const ENTER_REGISTERED_RING: u32 = 1 << 4;
const ENTER_NO_IOWAIT: u32 = 1 << 7;
const REGISTER_RING_FDS: libc::c_long = 20;

/// Submits `entries` and waits. Deferred task work always runs. `registered` is the index from
/// [`register_ring`], if there is one.
pub(crate) fn enter(
    fd: RawFd,
    registered: Option<u32>,
    entries: u32,
    wait: &Wait,
) -> io::Result<usize> {
    let mut flags = ENTER_GETEVENTS;
    let mut ring = i64::from(fd);
    if let Some(index) = registered {
        flags |= ENTER_REGISTERED_RING;
        ring = i64::from(index);
    }

    if wait.min_complete == 0 {
        let none = std::ptr::null::<GetEvents>();
        // SAFETY: without an argument the call touches only the ring's own memory.
        let result =
            unsafe { libc::syscall(libc::SYS_io_uring_enter, ring, entries, 0, flags, none, 0) };
        return check_long(result);
    }

    if wait.no_iowait {
        flags |= ENTER_NO_IOWAIT;
    }
    let timespec = timespec(wait.timeout_ns.unwrap_or(0));
    let address = (&raw const timespec).expose_provenance() as u64;
    let argument = GetEvents {
        sigmask: 0,
        sigmask_bytes: 0,
        min_wait_us: wait.min_wait_us,
        timespec: if wait.timeout_ns.is_some() { address } else { 0 },
    };

    // SAFETY: the argument and the timespec it points to have the kernel's layout and outlive the
    // call; nothing else is passed by address.
    let result = unsafe {
        libc::syscall(
            libc::SYS_io_uring_enter,
            ring,
            entries,
            wait.min_complete,
            flags | ENTER_EXT_ARG,
            &raw const argument,
            size_of::<GetEvents>(),
        )
    };
    check_long(result)
}

/// Registers a ring descriptor with the calling thread until that thread exits. Returns `None` if
/// the kernel cannot. Otherwise it returns the ring's index.
pub(crate) fn register_ring(fd: RawFd) -> Option<u32> {
    // With the largest offset, the kernel chooses a free index.
    let mut update =
        ResourceUpdate { offset: u32::MAX, reserved: 0, data: u64::try_from(fd).ok()? };
    // SAFETY: `update` has the kernel's layout, is one element as the count says, and outlives the
    // call, which writes the index to it.
    let result = unsafe {
        libc::syscall(
            libc::SYS_io_uring_register,
            i64::from(fd),
            REGISTER_RING_FDS,
            &raw mut update,
            1,
        )
    };
    (result == 1).then_some(update.offset)
}

/// Undoes [`register_ring`].
pub(crate) fn unregister_ring(fd: RawFd, index: u32) {
    let update = ResourceUpdate { offset: index, reserved: 0, data: 0 };
    // SAFETY: as in `register_ring`; the call only reads.
    let result = unsafe {
        libc::syscall(
            libc::SYS_io_uring_register,
            i64::from(fd),
            UNREGISTER_RING_FDS,
            &raw const update,
            1,
        )
    };
    debug_assert_eq!(result, 1, "what was registered can be unregistered");
}

const UNREGISTER_RING_FDS: libc::c_long = 21;
