//! Lets another process stop and advance this one's time, so that `millrace-bench budgets` counts
//! the same work on a machine of any speed.
//!
//! The file that `MILLRACE_CLOCK_FILE` names has the monotonic and the wall-clock time, as two
//! native 64-bit numbers of nanoseconds. While they are zero, the kernel's clocks apply.

use std::fs::File;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::mm::{MapFlags, ProtFlags, mmap};

const VARIABLE: &str = "MILLRACE_CLOCK_FILE";

type Times = [AtomicU64; 2];

static TIMES: OnceLock<&Times> = OnceLock::new();

/// Maps the file for the rest of the process. Returns whether the environment names one.
pub(crate) fn attach() -> io::Result<bool> {
    let Some(path) = std::env::var_os(VARIABLE) else { return Ok(false) };
    let file = File::options().read(true).write(true).open(path);
    let file = file.map_err(|error| io::Error::other(format!("{VARIABLE}: {error}")))?;
    let bytes = size_of::<Times>();
    if file.metadata()?.len() != bytes as u64 {
        return Err(io::Error::other(format!("{VARIABLE}: the file must have {bytes} bytes")));
    }

    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses an address that is not in use.
    let mapping = unsafe { mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, file, 0) }?;
    // SAFETY: the mapping is aligned to a page and never removed, and any bits are a valid value.
    TIMES.get_or_init(|| unsafe { &*mapping.cast::<Times>() });
    Ok(true)
}

/// Returns the time of a clock in nanoseconds, if the other process has set it.
#[inline]
pub(super) fn read(id: libc::clockid_t) -> Option<u64> {
    let [mono, wall] = TIMES.get()?;
    let time_ns = match id {
        libc::CLOCK_MONOTONIC => mono.load(Ordering::Relaxed),
        libc::CLOCK_REALTIME => wall.load(Ordering::Relaxed),
        _ => return None,
    };
    (time_ns != 0).then_some(time_ns)
}
