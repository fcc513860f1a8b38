//! Tracks the free space of one file system between two measurements, for all shards.
//!
//! Producers must leave the *headroom* free, in which elections, offset commits and deletions keep
//! working. They can fill it long before the next measurement, so every append is counted:
//!
//! ```text
//! spare = measured free space - headroom - (admitted since, or unwritten at, the measurement)
//! ```
//!
//! A shard counts in a cache line of its own, and adds up the counts of all shards only when it
//! reaches its allowance. That also requests a measurement, so these follow the rate of writes.

mod reservation;

pub use reservation::{Shortfall, SpaceReservation, SpaceUse};

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millrace_io::ShardId;

use self::reservation::Reserved;

/// How much space a disk has left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// There is enough space, or its amount is unknown.
    #[default]
    Ample,
    /// The disk is nearly full, so logs release the space that holds no records.
    Low,
    /// Only the headroom is left, and producers are refused.
    Full,
}

/// A disk is low on space below this many times its headroom.
const LOW_HEADROOMS: u64 = 3;
/// The most replicas on one disk that are copied again at a time.
const REBUILDS_MAX: usize = 4;

/// The latest measurement of a disk, with the thresholds that follow from it.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    /// The size of the file system, or 0 if it is unknown.
    pub total_bytes: u64,
    /// The space that the broker may still use.
    pub free_bytes: u64,
    /// The level of that space.
    pub level: SpaceLevel,
    /// The percentage below which retention keeps the disk, if it does.
    pub percent_max: Option<u64>,
    /// The number of measurements so far.
    pub measurements: u64,
}

impl DiskUsage {
    /// Returns the space that producers must leave free.
    pub fn headroom_bytes(&self) -> u64 {
        (self.total_bytes / 200).clamp(4 << 20, 256 << 20).min(self.total_bytes / 16)
    }

    /// Returns whether followers may still append. They get half of the headroom, in which they
    /// copy what their leaders had accepted, so that those records become readable.
    pub fn admits_followers(&self) -> bool {
        self.free_bytes > self.headroom_bytes() / 2
    }

    /// Returns how far the disk is above the limit of retention by disk, if other files count too.
    pub(crate) fn excess_bytes(&self) -> u64 {
        self.reserve_bytes(self.total_bytes).saturating_sub(self.free_bytes)
    }

    /// Returns how much of `capacity_bytes` retention by disk keeps free. It starts a margin below
    /// its percentage, because producers continue while it deletes.
    pub fn reserve_bytes(&self, capacity_bytes: u64) -> u64 {
        let Some(percent) = self.percent_max else { return 0 };

        let margin = (capacity_bytes / 20).min(2 << 30);
        let required = capacity_bytes / 100 * 100_u64.saturating_sub(percent);
        required.max(LOW_HEADROOMS * self.headroom_bytes()) + margin
    }

    /// Returns whether the logs on the disk should free space without delay.
    pub fn is_scarce(&self) -> bool {
        self.level != SpaceLevel::Ample || self.excess_bytes() > 0
    }

    /// Returns whether an active segment should roll before `segment.bytes`. Only whole segments
    /// can be deleted, so they must be small where space may have to be freed soon.
    fn limits_segment(&self, logs: LogTotals, bytes: u64, log_bytes: impl FnOnce() -> u64) -> bool {
        if self.total_bytes == 0 {
            return false;
        }

        let mut bytes_min = (self.total_bytes / 512).clamp(1 << 20, 16 << 20);
        let mut bytes_max = self.free_bytes / 8;
        if self.percent_max.is_some() {
            // Each log keeps its newest segment, and replicas differ by up to one segment.
            let part_bytes = (logs.bytes + self.free_bytes) / 32;
            bytes_min = bytes_min.min(part_bytes / logs.count.max(1)).max(128 << 10);
            bytes_max = bytes_max.min(part_bytes).min(log_bytes() / 16);
        }
        bytes >= bytes_max.max(bytes_min)
    }

    fn next_level(&self) -> SpaceLevel {
        let headroom = self.headroom_bytes();
        // Without the quarter, each temporary file would make replicas leave and join the ISR.
        let full_at = headroom + if self.level == SpaceLevel::Full { headroom / 4 } else { 0 };

        if self.free_bytes >= LOW_HEADROOMS * headroom {
            SpaceLevel::Ample
        } else if self.free_bytes > full_at {
            SpaceLevel::Low
        } else {
            SpaceLevel::Full
        }
    }
}

/// What the logs on a disk occupy.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogTotals {
    /// The number of logs that have records.
    pub count: u64,
    /// The size of their segments.
    pub bytes: u64,
    /// The part of that size that can move to the tier.
    pub tiered_bytes: u64,
}

/// The running totals of one shard, in bytes. Only that shard writes the first two.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Account {
    admitted: AtomicU64,
    /// The admitted bytes that have been written or have failed.
    settled: AtomicU64,
    /// The shard needs no lock while `admitted` does not exceed this.
    allowance: AtomicU64,
}

/// Adds to a counter that has a single writer, which needs no locked instruction.
#[inline]
fn add(counter: &AtomicU64, bytes: u64) {
    counter.store(counter.load(Relaxed) + bytes, Relaxed);
}

#[derive(Debug, Default)]
struct State {
    usage: DiskUsage,
    /// The settled bytes of all shards when the measurement began.
    measured_bytes: u64,
    /// Whether the latest measurement was discarded. The next one is then accepted in any case.
    is_repeating: bool,
    logs: LogTotals,
    /// The settled bytes of all shards when the logs were counted.
    counted_bytes: u64,
    reserved: Reserved,
    /// The number of [`RebuildPermit`]s.
    rebuilds: usize,
}

/// Allows one replica to be copied again, until it is dropped.
#[derive(Debug)]
pub struct RebuildPermit {
    budget: Arc<DiskBudget>,
    bytes: u64,
}

impl Drop for RebuildPermit {
    fn drop(&mut self) {
        let mut state = self.budget.lock();
        state.rebuilds -= 1;
        state.reserved.growth -= self.bytes;
    }
}

/// Why a replica cannot be copied again now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RebuildRefusal {
    /// Other rebuilds must end first.
    Busy,
    /// The copy does not fit, although no other rebuild is running.
    NoSpace,
}

/// The space of one file system, shared by all logs on it.
#[derive(Debug)]
pub struct DiskBudget {
    accounts: Box<[Account]>,
    /// The lock is never held during a system call.
    state: Mutex<State>,
    measurement_requests: SyncSender<()>,
}

impl DiskBudget {
    /// Creates a budget that refuses nothing until it is measured. The receiver of
    /// `measurement_requests` should call [`Self::measure`].
    pub fn new(shards: u16, measurement_requests: SyncSender<()>) -> Self {
        let accounts = (0..shards).map(|_| Account::default()).collect();
        Self { accounts, state: Mutex::default(), measurement_requests }
    }

    /// Returns the latest measurement.
    pub fn usage(&self) -> DiskUsage {
        self.lock().usage
    }

    /// Sets the percentage of retention by disk.
    pub fn set_percent_max(&self, percent: Option<u64>) {
        self.lock().usage.percent_max = percent;
    }

    /// Records what the logs occupy now.
    pub fn set_logs(&self, logs: LogTotals) {
        let mut state = self.lock();
        state.logs = logs;
        state.counted_bytes = self.settled_bytes();
    }

    /// Returns what the logs occupied at the latest measurement, ignoring deletions since [`Self::set_logs`].
    pub fn logs(&self) -> LogTotals {
        let state = self.lock();
        let growth = state.measured_bytes.saturating_sub(state.counted_bytes);
        LogTotals { bytes: state.logs.bytes + growth, ..state.logs }
    }

    /// Returns how much this process had written to the logs at the latest measurement.
    pub fn written_bytes(&self) -> u64 {
        self.lock().measured_bytes
    }

    fn admitted_bytes(&self) -> u64 {
        self.accounts.iter().map(|account| account.admitted.load(Relaxed)).sum()
    }

    fn settled_bytes(&self) -> u64 {
        self.accounts.iter().map(|account| account.settled.load(Relaxed)).sum()
    }

    /// Requests a measurement ahead of the periodic one.
    pub fn request_measurement(&self) {
        // A full channel already holds a request.
        let _ = self.measurement_requests.try_send(());
    }

    /// Records the total and the free bytes that `measure` returns. Without them there is no limit.
    pub fn measure(&self, measure: impl FnOnce() -> Option<(u64, u64)>) {
        let settled = self.settled_bytes();
        let (total_bytes, free_bytes) = measure().unwrap_or_default();

        let mut state = self.lock();
        if !state.is_repeating && self.is_inconclusive(&state, free_bytes, settled) {
            state.is_repeating = true;
            return self.request_measurement();
        }

        state.is_repeating = false;
        state.measured_bytes = settled;
        state.usage.total_bytes = total_bytes;
        state.usage.free_bytes = free_bytes;
        let free_bytes = free_bytes.saturating_add(state.borrowed_bytes());
        state.usage.level = DiskUsage { free_bytes, ..state.usage }.next_level();
        state.usage.measurements += 1;
        self.renew_allowances(&state);
    }

    /// Returns whether a measurement would stop producers only because of the writes that overlapped it.
    /// It may have seen those already, and the estimate then counts them twice.
    fn is_inconclusive(&self, state: &State, free_bytes: u64, settled_bytes: u64) -> bool {
        let headroom = state.usage.headroom_bytes();
        let overlapping_bytes = self.admitted_bytes().saturating_sub(settled_bytes);

        self.estimate_free(state) > headroom
            && free_bytes > headroom
            && free_bytes - headroom <= overlapping_bytes
    }

    /// Counts bytes that were written without admission, as by a compaction.
    pub fn record_written(&self, shard: ShardId, bytes: u64) {
        let account = &self.accounts[usize::from(shard.0)];
        add(&account.admitted, bytes);
        add(&account.settled, bytes);

        if account.admitted.load(Relaxed) > account.allowance.load(Relaxed) {
            self.request_measurement();
        }
    }

    /// Returns whether `bytes` more would leave at least a quarter of the headroom.
    pub fn has_room_for(&self, bytes: u64) -> bool {
        let state = self.lock();
        self.estimate_free(&state).saturating_sub(state.usage.headroom_bytes() / 4) >= bytes
    }

    /// Admits a rebuild that needs `bytes` more, as [`SpaceUse::Growth`].
    pub fn begin_rebuild(self: &Arc<Self>, bytes: u64) -> Result<RebuildPermit, RebuildRefusal> {
        let mut state = self.lock();
        let fits = bytes <= self.available_bytes(&state, SpaceUse::Growth);

        if !fits && state.rebuilds == 0 {
            return Err(RebuildRefusal::NoSpace);
        }
        if !fits || state.rebuilds >= REBUILDS_MAX {
            return Err(RebuildRefusal::Busy);
        }

        state.rebuilds += 1;
        state.reserved.growth += bytes;
        drop(state);
        Ok(RebuildPermit { budget: Arc::clone(self), bytes })
    }

    /// Decides on an append that exceeds its shard's allowance. The last batch may reach into the
    /// headroom, so that a disk that refuses ordinary batches also measures as full.
    #[cold]
    fn admits(&self, bytes: u64) -> bool {
        let state = self.lock();
        let spare = self.renew_allowances(&state);
        let usage = state.usage;
        let overshoot = (usage.headroom_bytes() - state.borrowed_bytes()) / 2;
        drop(state);

        if usage.level != SpaceLevel::Full {
            self.request_measurement();
        }
        spare > 0 && bytes.saturating_sub(overshoot) <= spare
    }

    /// Divides a part of the spare space among the shards, and returns all of the spare space.
    fn renew_allowances(&self, state: &State) -> u64 {
        let usage = &state.usage;
        let spare = if usage.level == SpaceLevel::Full {
            0
        } else {
            self.estimate_free(state)
                .saturating_sub(usage.headroom_bytes() - state.borrowed_bytes())
        };

        let mut part = spare / 8;
        if usage.percent_max.is_some() && usage.total_bytes > 0 {
            // Retention needs a measurement before producers have used up its margin.
            part = part.min(usage.headroom_bytes());
        }
        for account in &self.accounts {
            let share = part / self.accounts.len() as u64;
            account.allowance.store(account.admitted.load(Relaxed) + share, Relaxed);
        }
        spare
    }

    /// Returns the space that is left at least, once all admitted bytes are written.
    fn estimate_free(&self, state: &State) -> u64 {
        if state.usage.total_bytes == 0 {
            return u64::MAX;
        }

        let unmeasured_bytes = self.admitted_bytes().saturating_sub(state.measured_bytes);
        state.usage.free_bytes.saturating_sub(unmeasured_bytes)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One log's use of a [`DiskBudget`]. The default has no budget and allows everything.
#[derive(Debug, Default)]
pub(crate) struct DiskClaim {
    budget: Option<Arc<DiskBudget>>,
    /// The admitted bytes of batches and preallocations that are still in flight.
    unsettled_bytes: u64,
    shard: u16,
    may_use_headroom: bool,
}

impl DiskClaim {
    pub(crate) const fn new(
        budget: Arc<DiskBudget>,
        shard: ShardId,
        may_use_headroom: bool,
    ) -> Self {
        Self { budget: Some(budget), unsettled_bytes: 0, shard: shard.0, may_use_headroom }
    }

    pub(crate) const fn may_use_headroom(&self) -> bool {
        self.may_use_headroom
    }

    pub(crate) fn usage(&self) -> DiskUsage {
        self.budget.as_ref().map_or_else(DiskUsage::default, |budget| budget.usage())
    }

    /// Returns whether an active segment of this size should roll because of the disk's space.
    pub(crate) fn limits_segment(&self, bytes: u64, log_bytes: impl FnOnce() -> u64) -> bool {
        self.budget
            .as_ref()
            .is_some_and(|budget| budget.usage().limits_segment(budget.logs(), bytes, log_bytes))
    }

    /// Returns whether there is space for an append.
    #[inline]
    pub(crate) fn admits(&self, bytes: u64) -> bool {
        let Some(budget) = &self.budget else { return true };
        let account = &budget.accounts[usize::from(self.shard)];
        account.admitted.load(Relaxed) + bytes <= account.allowance.load(Relaxed)
            || self.may_use_headroom
            || budget.admits(bytes)
    }

    /// Returns whether the headroom has space for a follower's append.
    pub(crate) fn admits_follower(&self, bytes: u64) -> bool {
        self.budget.as_ref().is_none_or(|budget| {
            budget.request_measurement();
            budget.expected_usage().admits_followers() && budget.has_room_for(bytes)
        })
    }

    /// Counts a preallocation, unless it would bring the disk near [`SpaceLevel::Low`].
    pub(crate) fn try_preallocate(&mut self, bytes: u64) -> bool {
        let fits = self.budget.as_ref().is_none_or(|budget| {
            budget.has_room_for(2 * bytes + LOW_HEADROOMS * budget.usage().headroom_bytes())
        });
        if fits {
            self.charge(bytes);
        }
        fits
    }

    #[inline]
    pub(crate) fn charge(&mut self, bytes: u64) {
        if let Some(budget) = &self.budget {
            self.unsettled_bytes += bytes;
            add(&budget.accounts[usize::from(self.shard)].admitted, bytes);
        }
    }

    /// Records that charged bytes have reached the file system, where a measurement sees them.
    #[inline]
    pub(crate) fn settle(&mut self, bytes: u64) {
        if let Some(budget) = &self.budget {
            // A failure or a move to another disk may have settled these bytes already.
            let bytes = bytes.min(self.unsettled_bytes);
            self.unsettled_bytes -= bytes;
            add(&budget.accounts[usize::from(self.shard)].settled, bytes);
        }
    }

    pub(crate) fn settle_all(&mut self) {
        self.settle(self.unsettled_bytes);
    }
}

impl Drop for DiskClaim {
    fn drop(&mut self) {
        self.settle_all();
    }
}
