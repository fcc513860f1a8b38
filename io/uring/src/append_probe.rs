//! Measures at startup how the filesystem of a log directory handles appends.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use io_uring::{IoUring, opcode, types};

use crate::append_method::{AppendMethod, set_append_method};
use crate::files::write_all;
use crate::sys::{self, FsKind};

/// The append performance of a log directory's filesystem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendReport {
    /// The filesystem type.
    pub fs: FsKind,
    /// Whether an io_uring write completes within the call that submits it, or `None` if io_uring
    /// is unavailable.
    pub ring_is_inline: Option<bool>,
    /// The latency of small appends.
    pub small: Times,
    /// The CPU time of large appends, over all threads. It is zero unless a kernel worker performs
    /// them.
    pub large: Times,
}

/// The median times of a write, in nanoseconds. A time that was not measured is zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// The time of a direct system call.
    pub call_ns: u64,
    /// The time of an io_uring write, from submission to completion.
    pub ring_ns: u64,
}

impl Times {
    /// Returns whether the kernel worker costs over 50 % more than a direct call. A smaller
    /// overhead is acceptable: the shard keeps running meanwhile, and a log's new pages cost more
    /// than the pages measured here.
    const fn is_ring_expensive(self) -> bool {
        self.ring_ns > self.call_ns / 2 * 3
    }
}

impl AppendReport {
    /// Returns the append path that the measurements favour, or `None` if io_uring is unavailable.
    pub const fn method(&self) -> Option<AppendMethod> {
        match self.ring_is_inline {
            None => None,
            Some(true) => Some(AppendMethod::Ring),
            Some(false) if self.large.is_ring_expensive() => Some(AppendMethod::Call),
            Some(false) => Some(AppendMethod::SmallByCall),
        }
    }
}

impl std::fmt::Display for AppendReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let summary = match self.method() {
            Some(AppendMethod::Ring) => "appends use io_uring, which completes them inline",
            Some(AppendMethod::SmallByCall) => {
                "small appends use direct system calls, because io_uring passes writes to a worker thread"
            }
            Some(AppendMethod::Call) => {
                "appends use direct system calls, because io_uring worker threads are \
                 expensive on this host"
            }
            None => "appends use direct system calls, because io_uring is unavailable",
        };

        let us = |ns| ns / 1000;
        let Times { call_ns, ring_ns } = self.small;
        write!(
            f,
            "{:?}: {summary} (16 KiB: direct {} µs, io_uring {} µs",
            self.fs,
            us(call_ns),
            us(ring_ns)
        )?;
        if self.large != Times::default() {
            let Times { call_ns, ring_ns } = self.large;
            write!(
                f,
                "; 1 MiB: direct {} µs of CPU time, io_uring {} µs",
                us(call_ns),
                us(ring_ns)
            )?;
        }
        f.write_str(")")
    }
}

/// Measures both append paths on a temporary file in `dir`. The result applies to every file on the
/// same device that this process opens afterwards.
pub fn probe_append(dir: &Path) -> io::Result<AppendReport> {
    let path = dir.join(".millrace-append-probe");
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(&path)?;
    let report = measure(&file);
    std::fs::remove_file(&path)?;

    let report = report?;
    if let Some(method) = report.method() {
        set_append_method(dir, method)?;
    }
    Ok(report)
}

const SMALL_WRITES: usize = 5;
const SMALL_BYTES: usize = 16 * 1024;
/// The maximum number of large writes per path. They reuse the same pages, because a new page costs
/// the same on both paths.
const LARGE_WRITES: u8 = 9;
/// The measurement ends early once one path has won this many more pairs than the other.
const LARGE_LEAD: u8 = 2;
const LARGE_BYTES: usize = 1024 * 1024;

/// Times small appends on both paths, and also large ones if the ring passes writes to a worker.
fn measure(file: &File) -> io::Result<AppendReport> {
    let fs = sys::fs_info(file.as_fd())?.kind;
    let chunk = [Bytes::from(vec![0; SMALL_BYTES])];
    let mut position = 0;
    let mut call_ns = Vec::new();
    for _ in 0..SMALL_WRITES {
        let start = sys::mono();
        write_all(file.as_fd(), &chunk, position)?;
        call_ns.push(sys::mono().since(start));
        position += SMALL_BYTES as u64;
    }

    let mut small = Times { call_ns: median(call_ns), ring_ns: 0 };
    let mut large = Times::default();
    let mut ring_is_inline = None;
    if let Ok((mut ring, _)) = crate::uring::build()
        && let Some((is_inline, ns)) = measure_ring(&mut ring, file, &chunk[0], position)
    {
        ring_is_inline = Some(is_inline);
        small.ring_ns = ns;
        if !is_inline {
            large = measure_large(ring, file).unwrap_or_default();
        }
    }
    Ok(AppendReport { fs, ring_is_inline, small, large })
}

/// Returns whether most writes completed inline, and their median latency.
fn measure_ring(
    ring: &mut IoUring,
    file: &File,
    chunk: &Bytes,
    mut position: u64,
) -> Option<(bool, u64)> {
    let mut inline = 0;
    let mut ring_ns = Vec::new();
    for _ in 0..SMALL_WRITES {
        // Most appends of a broker change their file's timestamp, for which XFS needs a worker
        // unless it is mounted with `lazytime`. Writes within one clock tick would hide that.
        if inline > 0 {
            await_timestamp_tick();
        }

        let start = sys::mono();
        inline += usize::from(write_by_ring(ring, file, chunk, position)?);
        ring_ns.push(sys::mono().since(start));
        position += chunk.len() as u64;
    }
    Some((inline * 2 > SMALL_WRITES, median(ring_ns)))
}

/// Sleeps until the clock of file timestamps has advanced, which it does once per timer tick.
fn await_timestamp_tick() {
    let tick = rustix::time::clock_getres(rustix::time::ClockId::RealtimeCoarse);
    std::thread::sleep(Duration::try_from(tick).unwrap_or_default() + Duration::from_millis(1));
}

/// Measures the CPU time of large writes, alternating between the two paths. The kernel worker must
/// be woken and must read data from this thread's CPU cache, and that cost varies between machines.
fn measure_large(mut ring: IoUring, file: &File) -> Option<Times> {
    let mut call_ns = Vec::new();
    let mut ring_ns = Vec::new();
    let mut expensive_pairs = 0;
    let mut bytes = vec![0; LARGE_BYTES];

    for round in 0..LARGE_WRITES {
        let pair = Times {
            call_ns: cpu_ns_of_write(&mut bytes, round, |chunk| {
                write_all(file.as_fd(), std::slice::from_ref(chunk), 0).ok()
            })?,
            ring_ns: cpu_ns_of_write(&mut bytes, round, |chunk| {
                write_by_ring(&mut ring, file, chunk, 0).map(drop)
            })?,
        };
        // The first pair only faults the pages in.
        if round == 0 {
            continue;
        }

        call_ns.push(pair.call_ns);
        ring_ns.push(pair.ring_ns);
        expensive_pairs += u8::from(pair.is_ring_expensive());
        let cheap_pairs = round - expensive_pairs;
        if expensive_pairs.abs_diff(cheap_pairs) >= LARGE_LEAD {
            break;
        }
    }
    Some(Times { call_ns: median(call_ns), ring_ns: median(ring_ns) })
}

/// Returns the CPU time that all threads spend on writing `bytes`. They are filled first, because
/// after a receive they would be in this thread's CPU cache too.
fn cpu_ns_of_write(
    bytes: &mut Vec<u8>,
    fill: u8,
    write: impl FnOnce(&Bytes) -> Option<()>,
) -> Option<u64> {
    bytes.fill(fill);
    let chunk = Bytes::from(std::mem::take(bytes));

    let start_ns = sys::process_cpu_ns(std::process::id()).ok()?;
    write(&chunk)?;
    let end_ns = sys::process_cpu_ns(std::process::id()).ok()?;

    *bytes = chunk.into();
    Some(end_ns.saturating_sub(start_ns))
}

/// Writes through io_uring and waits. Returns whether the write completed within the call that
/// submitted it, or `None` if it failed or did not complete.
fn write_by_ring(ring: &mut IoUring, file: &File, chunk: &Bytes, position: u64) -> Option<bool> {
    let length = u32::try_from(chunk.len()).ok()?;
    let write = opcode::Write::new(types::Fd(file.as_raw_fd()), chunk.as_ptr(), length)
        .offset(position)
        .build();
    // SAFETY: the chunk and the file outlive the operation, because its completion is awaited
    // below.
    unsafe { ring.submission().push(&write) }.ok()?;

    let submitted = ring.submit();
    let completed = submitted.ok().and_then(|_| ring.completion().next());
    let is_inline = completed.is_some();
    let completed = completed.or_else(|| {
        ring.submit_and_wait(1).ok()?;
        ring.completion().next()
    });
    let Some(completed) = completed else {
        // The write may still be running, so its buffer must never be freed.
        std::mem::forget(chunk.clone());
        return None;
    };
    (completed.result() >= 0).then_some(is_inline)
}

fn median(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;
    use crate::append_method::append_method;

    #[test]
    fn probe_removes_its_file_and_records_its_result() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let report = probe_append(dir.path()).expect("a writable directory");

        assert_eq!(std::fs::read_dir(dir.path()).expect("a directory").count(), 0);
        assert!(report.small.call_ns > 0);
        assert_eq!(report.large != Times::default(), report.ring_is_inline == Some(false));
        let device = std::fs::metadata(dir.path()).expect("a directory").dev();
        if let Some(method) = report.method() {
            assert_eq!(append_method(device, FsKind::Other(0)), method);
        }
    }

    #[test]
    fn large_appends_avoid_ring_if_its_worker_is_expensive() {
        let method = |ring_is_inline, call_ns, ring_ns| {
            let large = Times { call_ns, ring_ns };
            AppendReport { fs: FsKind::Ext4, ring_is_inline, small: Times::default(), large }
                .method()
        };
        assert_eq!(method(Some(false), 100_000, 110_000), Some(AppendMethod::SmallByCall));
        assert_eq!(method(Some(false), 100_000, 200_000), Some(AppendMethod::Call));
        assert_eq!(method(Some(true), 0, 0), Some(AppendMethod::Ring));
        assert_eq!(method(None, 0, 0), None);
    }
}
