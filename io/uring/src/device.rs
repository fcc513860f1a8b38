//! Tracks the congestion of one disk, and delays its writes before the kernel has to.
//!
//! A buffered write returns before the disk has the data. Once too much is dirty, the kernel puts
//! every writer to sleep, including a shard and the thread of the metadata log. A [`Device`]
//! therefore counts its *backlog*, the bytes that were admitted and have not reached the disk:
//!
//! | Backlog | Effect |
//! | --- | --- |
//! | Above half of the limit | The device's threads write the files with the most dirty data back. |
//! | Above three quarters | A shard makes no direct writes. |
//! | At the limit | Writes wait in a fair queue, and only the directory's own threads do its I/O. |
//!
//! The backlog misses what other programs do, so slow operations count as congestion too.
//! Decision 32 has the reasons.

pub(crate) mod dirty;
mod fair_queue;
mod kernel_limit;
mod rate;
mod writeback;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};

use millrace_io::Mono;

use self::fair_queue::FairQueue;
pub(crate) use self::kernel_limit::KernelLimit;
use self::rate::RateMeter;
use self::writeback::WritebackRequest;
use crate::clock;
use crate::file_pool::{FilePool, Job};
use crate::files::FileHandle;

/// The backlog may take the disk this long to write.
const BACKLOG_SECONDS: u64 = 5;
/// The limit allows for at least this much in each dirty file. Smaller writes would exhaust a
/// volume's IOPS before its bandwidth.
const BACKLOG_BYTES_PER_FILE: u64 = 256 << 10;
const BACKLOG_BYTES_MIN: u64 = 8 << 20;
/// The limit until the disk's rate is known. Writeback starts early meanwhile, to measure it.
const UNMEASURED_BACKLOG_BYTES: u64 = 64 << 20;

/// An operation that takes longer shows that the disk has a long queue.
const CONGESTED_LATENCY_NS: u64 = 250_000_000;
/// How long one sign of congestion counts. This outlasts the interval of the watchdog's probes.
const CONGESTED_MS: u64 = 3_000;

/// The state that all files of one filesystem share. A write that need not wait takes no lock.
#[derive(Debug)]
pub(crate) struct Device {
    backlog_bytes: AtomicU64,
    limit_bytes: AtomicU64,
    /// The backlog above which the device's threads start writeback by themselves.
    writeback_from_bytes: AtomicU64,
    /// The bytes of the writes in [`State::waiting`].
    waiting_bytes: AtomicU64,
    /// No shard writes directly before this monotonic time, in nanoseconds.
    indirect_until: AtomicU64,
    /// The disk counts as congested until this monotonic time, in nanoseconds.
    congested_until: AtomicU64,
    kernel_limit: KernelLimit,
    /// Dropping a file takes this lock, so no file may be dropped while it is held.
    state: Mutex<State>,
    writeback_due: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The files that are open for writing, by their ID.
    files: BTreeMap<u64, Weak<FileHandle>>,
    /// The writeback that shards have requested.
    requested: VecDeque<WritebackRequest>,
    /// The writeback that is done while the backlog is large.
    planned: VecDeque<WritebackRequest>,
    is_planning: bool,
    /// The number of threads that write batches.
    threads: u64,
    /// The number of files that had dirty data when the last plan was made.
    dirty_files: u64,
    /// The bytes of writeback that the threads have in flight, or are about to start.
    writing_bytes: u64,
    rate: RateMeter,
    /// The last result of [`KernelLimit::read`].
    kernel_limit_bytes: u64,
    /// The writes that wait for room. The broker's memory budgets bound their bytes.
    waiting: FairQueue<(Arc<FilePool>, Job)>,
    /// The bytes that waiting writes may add to a backlog that is above its limit.
    credit_bytes: u64,
    is_closed: bool,
}

impl Device {
    /// Creates a device, for which at least two threads must call [`Self::run_writeback`].
    pub(crate) fn new(kernel_limit: KernelLimit) -> Self {
        let device = Self {
            backlog_bytes: AtomicU64::new(0),
            limit_bytes: AtomicU64::new(0),
            writeback_from_bytes: AtomicU64::new(0),
            waiting_bytes: AtomicU64::new(0),
            indirect_until: AtomicU64::new(0),
            congested_until: AtomicU64::new(0),
            kernel_limit,
            state: Mutex::default(),
            writeback_due: Condvar::new(),
        };
        device.refresh_kernel_limit();
        device
    }

    pub(crate) fn add_file(&self, id: u64, file: Weak<FileHandle>) {
        self.lock().files.insert(id, file);
    }

    /// Forgets a closed file. The kernel writes or discards the rest of its data.
    pub(crate) fn remove_file(&self, id: u64, dirty_bytes: u64) {
        let mut state = self.lock();
        state.files.remove(&id);
        self.shrink_backlog(&mut state, dirty_bytes);
    }

    /// Returns whether a shard can expect to write `bytes` without sleeping.
    #[inline]
    pub(crate) fn has_room(&self, bytes: u64, now: Mono) -> bool {
        now.0 >= self.indirect_until.load(Relaxed) && !self.is_nearly_full(bytes)
    }

    /// Returns whether the backlog would be close to its limit with `bytes` more.
    #[inline]
    pub(crate) fn is_nearly_full(&self, bytes: u64) -> bool {
        self.backlog_bytes.load(Relaxed) + bytes > self.limit_bytes.load(Relaxed) / 4 * 3
    }

    #[inline]
    pub(crate) fn is_congested(&self, now: Mono) -> bool {
        now.0 < self.congested_until.load(Relaxed)
    }

    /// Returns whether a write must be passed to [`Self::delay`].
    pub(crate) fn must_delay(&self, bytes: u64) -> bool {
        self.waiting_bytes.load(Relaxed) > 0 || !self.fits(bytes)
    }

    /// Returns whether the limit allows a write. One of any size is allowed once writeback would
    /// stop, because no more room is made after that.
    fn fits(&self, bytes: u64) -> bool {
        let backlog = self.backlog_bytes.load(Relaxed);
        backlog + bytes <= self.limit_bytes.load(Relaxed)
            || backlog <= self.writeback_from_bytes.load(Relaxed)
    }

    /// Adds a write that starts now to the backlog.
    #[inline]
    pub(crate) fn admit(&self, bytes: u64) {
        let before = self.backlog_bytes.fetch_add(bytes, Relaxed);
        let threshold = self.writeback_from_bytes.load(Relaxed);
        if before <= threshold && before + bytes > threshold {
            // The lock keeps a thread from missing this between its check and its wait.
            drop(self.lock());
            self.writeback_due.notify_one();
        }
    }

    /// Passes a write to `pool` once there is room. Returns the disk's rate in bytes per second, or
    /// 0 if that is not known yet.
    pub(crate) fn delay(&self, pool: Arc<FilePool>, job: Job, bytes: u64) -> u64 {
        self.mark_congested();

        let mut state = self.lock();
        self.waiting_bytes.fetch_add(bytes, Relaxed);
        state.waiting.push(bytes, (pool, job));
        self.start_waiting_writes(&mut state);
        state.rate.bytes_per_second().unwrap_or(0)
    }

    /// Records that `bytes` of the backlog have reached the disk.
    pub(crate) fn on_stored(&self, bytes: u64) {
        let mut state = self.lock();
        // The rate is known only for the times in which the threads keep the disk busy.
        if state.writing_bytes > 0 {
            state.rate.record(bytes, clock::mono());
            self.update_limit(&state);
        }
        self.shrink_backlog(&mut state, bytes);
    }

    pub(crate) fn pause_direct_writes(&self, until: Mono) {
        self.indirect_until.fetch_max(until.0, Relaxed);
    }

    /// Records the duration of a write, a writeback or an fsync.
    #[inline]
    pub(crate) fn record_latency(&self, duration_ns: u64) {
        if duration_ns > CONGESTED_LATENCY_NS {
            self.mark_congested();
        }
    }

    /// Follows the kernel's limit, which changes with its settings and with the free memory.
    pub(crate) fn refresh_kernel_limit(&self) {
        let bytes = self.kernel_limit.read();

        let mut state = self.lock();
        state.kernel_limit_bytes = bytes;
        self.update_limit(&state);
        self.start_waiting_writes(&mut state);
    }

    /// Starts all waiting writes, and makes the threads exit.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        self.start_waiting_writes(&mut state);
        self.writeback_due.notify_all();
    }

    fn mark_congested(&self) {
        let until = clock::mono().plus_ms(CONGESTED_MS);
        self.congested_until.store(until.0, Relaxed);
        self.pause_direct_writes(until);
    }

    fn update_limit(&self, state: &State) {
        let rate = state.rate.bytes_per_second();
        let limit = rate
            .map_or(UNMEASURED_BACKLOG_BYTES, |rate| rate.saturating_mul(BACKLOG_SECONDS))
            .max(state.dirty_files * BACKLOG_BYTES_PER_FILE)
            .min(state.kernel_limit_bytes)
            .max(BACKLOG_BYTES_MIN);
        let writeback_from = if rate.is_some() { limit / 2 } else { BACKLOG_BYTES_MIN / 2 };

        self.limit_bytes.store(limit, Relaxed);
        self.writeback_from_bytes.store(writeback_from, Relaxed);
    }

    fn shrink_backlog(&self, state: &mut State, bytes: u64) {
        let before = self.backlog_bytes.fetch_sub(bytes, Relaxed);
        debug_assert!(before >= bytes, "more was stored than was admitted");

        // A disk that has become slower is far above its new limit. Producers get half of its
        // rate until it has caught up, instead of nothing.
        state.credit_bytes += bytes / 2;
        self.start_waiting_writes(state);
    }

    fn start_waiting_writes(&self, state: &mut State) {
        while let Some((bytes, (pool, job))) = state
            .waiting
            .pop_if(|bytes| state.is_closed || bytes <= state.credit_bytes || self.fits(bytes))
        {
            state.credit_bytes = state.credit_bytes.saturating_sub(bytes);
            self.waiting_bytes.fetch_sub(bytes, Relaxed);
            self.backlog_bytes.fetch_add(bytes, Relaxed);
            pool.submit(std::iter::once(job));
        }

        if state.waiting.is_empty() {
            state.credit_bytes = 0;
        } else {
            self.mark_congested();
        }
        if self.can_start_batch(state) {
            self.writeback_due.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
