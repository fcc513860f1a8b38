//! Chooses who performs a read, a write or an fsync: the shard, io_uring or a helper thread.
//!
//! The shard makes the call itself only if it does not expect to wait for the disk.

use std::cell::Cell;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{Completion, FileRef, IoError, Mono, Token};

use super::{ActiveBackend, Driver, Shared};
use crate::config::AppendPolicy;
use crate::file_pool::{Job, Task};
use crate::files::{self, FileHandle, SLOW_NS, bytes_of, handle};
use crate::{clock, sys};

/// A direct write that takes longer has slept or was preempted.
const SUSPECT_NS: u64 = 2_000_000;
/// This many of the following direct writes are then examined.
const EXAMINED_WRITES: u32 = 32;
/// A direct write that takes longer counts as having slept, even if it was not examined.
const BLOCKED_NS: u64 = 100_000_000;
/// A shard may sleep in direct writes for one of this many parts of the time.
const SLEEP_PARTS: u64 = 125;
/// It may use the share of this period at once, because even a fast disk has rare short waits.
const SLEEP_PERIOD_NS: u64 = 6_000_000_000;
const PAUSE_NS_MAX: u64 = 30_000_000_000;

/// Distinguishes a write that slept from one that was only preempted, which says nothing about the
/// disk. That takes a system call before each write, so it is done only after a slow one.
#[derive(Debug, Default)]
pub(super) struct SleepDetector {
    writes_to_examine: Cell<u32>,
    /// The sleeps so far have used up the shard's share until this time.
    used_until: Cell<Mono>,
}

impl SleepDetector {
    /// Returns the number of the thread's sleeps so far, if the next write is to be examined.
    #[inline]
    fn begin(&self) -> Option<libc::c_long> {
        self.writes_to_examine.set(self.writes_to_examine.get().checked_sub(1)?);
        Some(sys::thread_sleeps())
    }

    fn has_slept(&self, sleeps_before: Option<libc::c_long>, duration_ns: u64) -> bool {
        if duration_ns <= SUSPECT_NS {
            return false;
        }

        self.writes_to_examine.set(EXAMINED_WRITES);
        sleeps_before.map_or(duration_ns > BLOCKED_NS, |before| sys::thread_sleeps() != before)
    }

    /// Counts a sleep, and returns the time from which direct writes are allowed again.
    fn charge(&self, duration_ns: u64, now: Mono) -> Mono {
        let from = self.used_until.get().0.max(now.0.saturating_sub(SLEEP_PERIOD_NS));
        let until = Mono((from + duration_ns * SLEEP_PARTS).min(now.0 + PAUSE_NS_MAX));
        self.used_until.set(until);
        until
    }
}

impl<M: Send> Driver<M> {
    /// Returns a disk's rate in bytes per second if a write had to wait for that disk since the
    /// last call. The rate is 0 if it is not known yet.
    #[inline]
    pub const fn take_saturated_disk_rate(&mut self) -> Option<u64> {
        self.saturated_disk_rate.take()
    }

    /// Reads cached data immediately, and uncached data asynchronously.
    pub(super) fn read(
        &mut self,
        token: Token,
        file: FileRef,
        position: u64,
        length: u32,
        completions: &mut Vec<Completion<M>>,
    ) {
        let shared = &mut self.shared;
        if let Some(data) = shared.read_cached(&file, position, length) {
            completions.push(Completion::Read { token, result: Ok(data) });
            return;
        }

        match self.backend.ring_for(&file) {
            Some(uring) if uring.can_read() => uring.read(token, file, position, length),
            Some(_) | None => shared.queue_job(token, Task::Read { file, position, length }),
        }
    }

    pub(super) fn write(
        &mut self,
        token: Token,
        file: FileRef,
        position: u64,
        chunks: Vec<Bytes>,
        completions: &mut Vec<Completion<M>>,
    ) {
        let shared = &mut self.shared;
        if let Some(result) = shared.try_write_inline(&self.backend, &file, position, &chunks) {
            completions.push(Completion::Wrote { token, chunks, result });
            return;
        }

        let bytes = bytes_of(&chunks);
        shared.counters.write_bytes.add(bytes);
        let handle = handle(&file);
        if let Some(device) = handle.device()
            && device.must_delay(bytes)
        {
            shared.counters.write_helper.bump();
            let task = Task::Write { file: file.clone(), position, chunks };
            let job = Job { inbox: Arc::clone(&shared.inbox), token, task };
            self.saturated_disk_rate = Some(device.delay(Arc::clone(handle.pool()), job, bytes));
            return;
        }

        handle.begin_write(bytes);
        match self.backend.ring_for(&file) {
            None => {
                shared.counters.write_helper.bump();
                shared.queue_job(token, Task::Write { file, position, chunks });
            }
            Some(uring) => uring.write(token, file, position, chunks),
        }
    }

    pub(super) fn sync(&mut self, token: Token, file: FileRef) {
        self.shared.counters.syncs.bump();
        match self.backend.ring_for(&file) {
            None => self.shared.queue_job(token, Task::Sync(file)),
            Some(uring) => uring.sync(token, file),
        }
    }

    pub(super) fn prefetch(
        &mut self,
        token: Token,
        file: FileRef,
        position: u64,
        length: u64,
        completions: &mut Vec<Completion<M>>,
    ) {
        if self.shared.needs_prefetch(&file, position, length) {
            self.shared.queue_job(token, Task::Prefetch { file, position, length });
        } else {
            completions.push(Completion::Done { token, result: Ok(()) });
        }
    }
}

impl Shared {
    /// Reads a range if all of it is in the page cache.
    pub(super) fn read_cached(&self, file: &FileRef, position: u64, length: u32) -> Option<Bytes> {
        let handle = handle(file);
        if !handle.is_cached(position, length.into(), &self.counters) {
            return None;
        }

        let length = length as usize;
        let mut buffer = self.pool.take(length);
        let vec = buffer.as_mut_vec();
        self.counters.read_calls.bump();
        let read = match sys::read_append_cached(handle.as_fd(), vec, length, position) {
            // Some filesystems, such as tmpfs, do not support RWF_NOWAIT.
            Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                sys::read_append(handle.as_fd(), vec, length, position)
            }
            other => other,
        };

        // Only a blocking read may report an error or the end of the file. On Linux 5.9 and 5.10,
        // RWF_NOWAIT can return 0 before the end (see BUGS in readv(2)).
        if read.ok()? < length {
            return None;
        }
        self.counters.read_bytes.add(length as u64);
        Some(buffer.freeze())
    }

    /// Returns whether a helper thread must load a range. While prefetches need the disk, it also
    /// reads cached ranges, because the first reader of those pages starts the next readahead.
    pub(super) fn needs_prefetch(&self, file: &FileRef, position: u64, length: u64) -> bool {
        let handle = handle(file);
        handle.is_cold() || !handle.is_cached(position, length, &self.counters)
    }

    /// Writes with a direct system call if the append policy allows it. Returns `None` if it does not.
    pub(super) fn try_write_inline(
        &self,
        backend: &ActiveBackend,
        file: &FileRef,
        position: u64,
        chunks: &[Bytes],
    ) -> Option<Result<(), IoError>> {
        let bytes = bytes_of(chunks);
        let handle = handle(file);
        let start = clock::mono();
        let is_inline = match self.config.append_policy {
            AppendPolicy::Auto => {
                backend.prefers_inline(handle, bytes, &self.config)
                    && handle.device().is_none_or(|device| device.has_room(bytes, start))
            }
            AppendPolicy::Inline => true,
            AppendPolicy::Ring => false,
        };
        // The shard must never block on a file of an isolated pool.
        if !is_inline || handle.pool().is_isolated() {
            return None;
        }

        let sleeps_before = self.sleep_detector.begin();
        let mut calls = 0;
        let result = files::write_all_counting(handle.as_fd(), chunks, position, &mut calls);
        let end = clock::mono();
        handle.begin_write(bytes);
        handle.end_write(position, bytes, end);

        self.counters.write_calls.add(calls);
        self.counters.write_bytes.add(bytes);
        self.counters.other_calls.add(u64::from(sleeps_before.is_some()));
        if end.since(start) > SLOW_NS {
            self.on_slow_write(handle, sleeps_before, end.since(start));
        }
        Some(result.map_err(|error| sys::io_error(&error)))
    }

    #[cold]
    fn on_slow_write(
        &self,
        file: &FileHandle,
        sleeps_before: Option<libc::c_long>,
        duration_ns: u64,
    ) {
        self.counters.write_slow.bump();
        let now = clock::mono();
        // Another policy would not react to a sleep, so it examines no writes.
        if matches!(self.config.append_policy, AppendPolicy::Auto)
            && let Some(device) = file.device()
            && self.sleep_detector.has_slept(sleeps_before, duration_ns)
        {
            device.pause_direct_writes(self.sleep_detector.charge(duration_ns, now));
            device.record_latency(duration_ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sleeps_beyond_the_share_pause_direct_writes() {
        let detector = SleepDetector::default();
        let now = Mono(0).plus_ms(100_000);

        assert!(detector.charge(40_000_000, now) < now);
        assert_eq!(detector.charge(40_000_000, now), now.plus_ms(4_000));
        assert_eq!(detector.charge(9_000_000_000, now), now.plus_ms(30_000));
    }
}
