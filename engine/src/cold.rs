//! Cold reads: data that may not be in the page cache is prefetched before it is served.
//!
//! The driver pauses a send at a range that is not resident, and loads one range after the other.
//! A read therefore first runs [`millrace_io::Op::Prefetch`], unless it is at the end of the active
//! segment. That loads a fetch's partitions concurrently, is cheap for a cached range and also
//! covers the next small reads. Offsets below the *hot mark* are expected to be on disk only, so
//! a large read of them waits only for its first part, and the driver loads the rest as it sends.

use std::collections::VecDeque;

use millrace_io::{Mono, Op};

use crate::Offset;
use crate::in_flight::{InFlightOps, Pending};
use crate::log::read::jobs::BatchLocation;
use crate::log::read::request::ReadPlan;
use crate::segment::list::SegmentList;

/// The most bytes that a read below the hot mark loads from the disk before it is served.
pub(crate) const COLD_READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of prefetch bytes in flight per partition.
pub(crate) const COLD_IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

/// A batch that is followed by more than this many bytes may have been evicted.
const RESIDENT_BYTES: u64 = 1 << 20;
/// A prefetch covers at least this many bytes.
const WINDOW_BYTES: u32 = 1 << 20;
/// A log assumes that this many prefetched ranges stay cached, for this long each.
const WINDOWS_MAX: usize = 32;
const WINDOW_MS: u64 = 200;

/// A prefetched range that is assumed to be in the page cache.
#[derive(Debug)]
struct PrefetchWindow {
    file_id: u64,
    start: u64,
    expires_at: Mono,
}

/// What a log assumes to be in the page cache, and its prefetches in flight.
#[derive(Debug, Default)]
pub(crate) struct Prefetcher {
    /// The offset from which data is assumed to be cached.
    hot_from: Offset,
    prefetching_bytes: u64,
    /// The recent prefetches, newest first.
    windows: VecDeque<PrefetchWindow>,
}

impl Prefetcher {
    pub(crate) const fn hot_mark(&self) -> Offset {
        self.hot_from
    }

    /// Moves the hot mark, and stops relying on earlier prefetches.
    pub(crate) fn set_hot_mark(&mut self, offset: Offset) {
        self.hot_from = offset;
        self.windows.clear();
    }

    /// Sets the hot mark of a log that has just been opened.
    pub(crate) const fn restore_hot_mark(&mut self, log_end: Offset) {
        self.hot_from = log_end;
    }

    pub(crate) fn shrink(&mut self) {
        self.windows = VecDeque::new();
    }

    /// Returns whether a recent prefetch has covered the range of a read.
    pub(crate) fn is_prefetched(&self, now: Mono, plan: &ReadPlan) -> bool {
        let end = plan.position + u64::from(plan.length);
        self.windows.iter().any(|window| {
            window.file_id == plan.file.id()
                && now < window.expires_at
                && window.start <= plan.position
                && end <= window.start + u64::from(WINDOW_BYTES)
        })
    }

    /// Records that the prefetch for a read has succeeded.
    pub(crate) fn record_prefetch(&mut self, now: Mono, plan: &ReadPlan) {
        self.windows.truncate(WINDOWS_MAX - 1);
        self.windows.push_front(PrefetchWindow {
            file_id: plan.file.id(),
            start: plan.position,
            expires_at: now.plus_ms(WINDOW_MS),
        });
    }

    /// Returns whether a read that starts with this batch of segment `index` needs no prefetch.
    pub(crate) fn is_resident(
        &self,
        segments: &SegmentList,
        index: usize,
        first: BatchLocation,
    ) -> bool {
        first.base_offset >= self.hot_from
            && segments.is_active(index)
            && segments[index].bytes <= first.position + first.bytes + RESIDENT_BYTES
    }

    /// Returns whether another window must wait for a prefetch in flight.
    pub(crate) fn is_saturated(&self) -> bool {
        self.prefetching_bytes + u64::from(WINDOW_BYTES) > COLD_IN_FLIGHT_BYTES_MAX
    }

    /// Starts a prefetch for a read job. Returns false if too much is in flight and the job must
    /// wait.
    pub(crate) fn maybe_prefetch<M>(
        &mut self,
        job: u32,
        segment_bytes: u64,
        plan: &ReadPlan,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let file = plan.file.clone();
        let position = plan.position;
        let rest = segment_bytes.saturating_sub(position);
        let is_cold = plan.base_offset < self.hot_from;
        let needed = if is_cold { plan.length.min(COLD_READ_BYTES_MAX) } else { plan.length };
        let bytes = rest.min(WINDOW_BYTES.into()).max(needed.into());
        let in_flight = self.prefetching_bytes;
        // A prefetch that exceeds the limit by itself must still be able to run.
        if in_flight > 0 && in_flight + bytes > COLD_IN_FLIGHT_BYTES_MAX {
            return false;
        }

        self.prefetching_bytes += bytes;
        let token = in_flight_ops.register(Pending::JobPrefetched { job, bytes });
        ops.push(Op::Prefetch { token, file, position, length: bytes });
        true
    }

    /// Records that a prefetch of `bytes` has succeeded or failed.
    pub(crate) fn on_completed(&mut self, bytes: u64) {
        debug_assert!(bytes <= self.prefetching_bytes, "the prefetch was not in flight");
        self.prefetching_bytes -= bytes;
    }
}
