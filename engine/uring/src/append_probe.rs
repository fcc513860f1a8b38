//! How a filesystem takes appends: measured once per data folder, at start-up.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;

use bytes::Bytes;
use io_uring::{IoUring, opcode, types};

use crate::append_way::{AppendWay, set_append_way};
use crate::files::{Cursor, write_all};
use crate::sys::{self, FsKind};

/// What a data folder's filesystem does with appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AppendReport {
    /// The filesystem.
    pub fs: FsKind,
    /// Whether a write by the ring completes within the call that submits it. `None`: no ring here.
    pub ring_is_inline: Option<bool>,
    /// Small appends.
    pub small: Times,
    /// Large ones, where a worker writes them; all threads' CPU time. Zero elsewhere.
    pub large: Times,
}

/// Medians of a write by a plain call and by the ring, ns; 0 where there was none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// By a plain call.
    pub call_ns: u64,
    /// By the ring, from submission to completion.
    pub ring_ns: u64,
}

impl Times {
    /// A worker that costs a little more is worth it: the shard goes on meanwhile. The pages of a log are new ones
    /// and dearer than those measured, so half as much again is little there.
    const fn is_ring_dear(self) -> bool {
        self.ring_ns > self.call_ns / 2 * 3
    }
}

impl AppendReport {
    /// What follows from it.
    pub const fn way(&self) -> Option<AppendWay> {
        match self.ring_is_inline {
            None => None,
            Some(true) => Some(AppendWay::Ring),
            Some(false) if self.large.is_ring_dear() => Some(AppendWay::Call),
            Some(false) => Some(AppendWay::SmallByCall),
        }
    }
}

impl std::fmt::Display for AppendReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let way = match self.way() {
            Some(AppendWay::Ring) => "the ring completes them inline, so appends go by ring",
            Some(AppendWay::SmallByCall) => {
                "the ring hands them to a worker, so small appends go by plain calls"
            }
            Some(AppendWay::Call) => {
                "the ring hands them to a worker, which is dear here, so appends go by plain calls"
            }
            None => "no ring, so appends go by plain calls",
        };
        let us = |ns| ns / 1000;
        let Times { call_ns, ring_ns } = self.small;
        write!(
            f,
            "{:?}: {way} (16 KiB: call {} µs, ring {} µs",
            self.fs,
            us(call_ns),
            us(ring_ns)
        )?;
        if self.large != Times::default() {
            let Times { call_ns, ring_ns } = self.large;
            write!(f, "; 1 MiB: call {} µs of CPU time, ring {} µs", us(call_ns), us(ring_ns))?;
        }
        f.write_str(")")
    }
}

/// Appends to a file in `dir` (made and removed again) both ways, and lets the drivers of this
/// process go by what was found for all files on the same device opened from now on.
pub fn probe_append(dir: &Path) -> io::Result<AppendReport> {
    let path = dir.join(".millrace-append-probe");
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(&path)?;
    let report = measure(&file);
    std::fs::remove_file(&path)?;
    let report = report?;
    if let Some(way) = report.way() {
        set_append_way(dir, way)?;
    }
    Ok(report)
}

const SMALL_WRITES: usize = 5;
const SMALL_BYTES: usize = 16 * 1024;
/// Over the same pages again and again: what a new page costs is the same both ways.
const LARGE_WRITES: usize = 9;
/// A start does not wait for more, once so many more pairs speak for one way than for the other.
const LARGE_LEAD: usize = 2;
const LARGE_BYTES: usize = 1024 * 1024;

fn measure(file: &File) -> io::Result<AppendReport> {
    let fs = sys::fs_info(file.as_fd())?.kind;
    let chunk = [Bytes::from(vec![0; SMALL_BYTES])];
    let mut position = 0;
    let mut call_ns = Vec::new();
    for _ in 0..SMALL_WRITES {
        let start = sys::mono();
        write_all(file.as_fd(), &chunk, Cursor::default(), position).1?;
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

/// Whether most writes completed inline, and how long they took.
fn measure_ring(
    ring: &mut IoUring,
    file: &File,
    chunk: &Bytes,
    mut position: u64,
) -> Option<(bool, u64)> {
    let mut inline = 0;
    let mut ring_ns = Vec::new();
    for _ in 0..SMALL_WRITES {
        let start = sys::mono();
        inline += usize::from(write_by_ring(ring, file, chunk, position)?);
        ring_ns.push(sys::mono().since(start));
        position += chunk.len() as u64;
    }
    Some((inline * 2 > SMALL_WRITES, median(ring_ns)))
}

/// What large writes cost the process both ways, in turns. The worker reads what this thread has in its
/// cache, and has to be woken: how dear that is differs from machine to machine.
fn measure_large(mut ring: IoUring, file: &File) -> Option<Times> {
    let (mut call_ns, mut ring_ns) = (Vec::new(), Vec::new());
    let mut bytes = vec![0; LARGE_BYTES];
    for turn in 0..LARGE_WRITES {
        for by_ring in [false, true] {
            // As a receive leaves them: written by this thread just now.
            bytes.fill(u8::try_from(turn).unwrap_or(0));
            let chunk = Bytes::from(bytes);
            let start = sys::process_cpu_ns(std::process::id()).ok()?;
            if by_ring {
                write_by_ring(&mut ring, file, &chunk, 0)?;
            } else {
                let chunk = std::slice::from_ref(&chunk);
                write_all(file.as_fd(), chunk, Cursor::default(), 0).1.ok()?;
            }
            let used = sys::process_cpu_ns(std::process::id()).ok()?.saturating_sub(start);
            // The first pair touches the pages.
            if turn > 0 {
                if by_ring { &mut ring_ns } else { &mut call_ns }.push(used);
            }
            bytes = chunk.into();
        }
        let pairs = call_ns.iter().zip(&ring_ns);
        let pairs = pairs.map(|(&call_ns, &ring_ns)| Times { call_ns, ring_ns });
        let dear = pairs.filter(|pair| pair.is_ring_dear()).count();
        if dear.abs_diff(turn - dear) >= LARGE_LEAD {
            break;
        }
    }
    Some(Times { call_ns: median(call_ns), ring_ns: median(ring_ns) })
}

/// Writes and waits. Tells whether the write was done within the call that submitted it; `None` if it
/// failed, or nothing came back.
fn write_by_ring(ring: &mut IoUring, file: &File, chunk: &Bytes, position: u64) -> Option<bool> {
    let length = u32::try_from(chunk.len()).ok()?;
    let write = opcode::Write::new(types::Fd(file.as_raw_fd()), chunk.as_ptr(), length)
        .offset(position)
        .build();
    // SAFETY: the chunk and the file outlive the operation: its completion is awaited below.
    unsafe { ring.submission().push(&write) }.ok()?;
    let submitted = ring.submit();
    let completed = submitted.ok().and_then(|_| ring.completion().next());
    let is_inline = completed.is_some();
    let completed = completed.or_else(|| {
        ring.submit_and_wait(1).ok()?;
        ring.completion().next()
    });
    let Some(completed) = completed else {
        // It may still be running: its memory must outlive it.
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
    use crate::append_way::append_way;

    #[test]
    fn a_probe_leaves_nothing_behind_and_is_remembered() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let report = probe_append(dir.path()).expect("a writable folder");
        assert_eq!(std::fs::read_dir(dir.path()).expect("a folder").count(), 0);
        assert!(report.small.call_ns > 0);
        assert_eq!(report.large != Times::default(), report.ring_is_inline == Some(false));
        let device = std::fs::metadata(dir.path()).expect("a folder").dev();
        if let Some(way) = report.way() {
            assert_eq!(append_way(device, FsKind::Other(0)), way);
        }
    }

    #[test]
    fn large_appends_leave_the_ring_where_its_worker_is_dear() {
        let way = |ring_is_inline, call_ns, ring_ns| {
            let large = Times { call_ns, ring_ns };
            AppendReport { fs: FsKind::Ext4, ring_is_inline, small: Times::default(), large }.way()
        };
        assert_eq!(way(Some(false), 100_000, 110_000), Some(AppendWay::SmallByCall));
        assert_eq!(way(Some(false), 100_000, 200_000), Some(AppendWay::Call));
        assert_eq!(way(Some(true), 0, 0), Some(AppendWay::Ring));
        assert_eq!(way(None, 0, 0), None);
    }
}
