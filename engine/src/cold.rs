//! Cold reads: data that may not be in the page cache is prefetched before it is served.
//!
//! `sendfile` blocks the shard on a page that is not resident. Only the end of the active segment
//! is assumed to be resident, and any other read first runs [`millrace_io::Op::Prefetch`], which is
//! cheap for a cached range and also covers the next small reads.
//! Offsets below the *hot mark* are expected to be on disk only, so the
//! size of their reads is limited too.

use millrace_io::{IoError, Mono, Op};

use crate::Offset;
use crate::in_flight::Pending;
use crate::log::Log;
use crate::read::jobs::{BatchLocation, PrefetchWindow};
use crate::read::request::ReadPlan;

/// The maximum size of a read below the hot mark, unless its first batch is larger.
pub const COLD_READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of prefetch bytes in flight per partition.
pub const COLD_IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

/// A batch that is followed by more than this many bytes may have been evicted.
const RESIDENT_BYTES: u64 = 1 << 20;
/// A prefetch covers at least this many bytes.
const WINDOW_BYTES: u32 = 1 << 20;
/// A log assumes that this many prefetched ranges stay cached, for this long each.
const WINDOWS_MAX: usize = 32;
const WINDOW_MS: u64 = 200;

impl Log {
    /// Returns whether a recent prefetch has covered the range of a read.
    pub(crate) fn is_prefetched(&self, now: Mono, plan: &ReadPlan) -> bool {
        let end = plan.position + u64::from(plan.length);
        self.reader.windows.iter().any(|window| {
            window.file_id == plan.file.id()
                && now < window.expires_at
                && window.start <= plan.position
                && end <= window.start + u64::from(WINDOW_BYTES)
        })
    }

    /// Records that the prefetch for a read has succeeded.
    pub(crate) fn record_prefetch(&mut self, plan: &ReadPlan) {
        self.reader.windows.truncate(WINDOWS_MAX - 1);
        self.reader.windows.push_front(PrefetchWindow {
            file_id: plan.file.id(),
            start: plan.position,
            expires_at: self.last_activity.plus_ms(WINDOW_MS),
        });
    }

    /// Returns whether a read that starts with this batch of segment `index` needs no prefetch.
    pub(crate) fn is_resident(&self, index: usize, first: BatchLocation) -> bool {
        first.base_offset >= self.reader.hot_from
            && self.segments.is_active(index)
            && self.segments[index].bytes <= first.position + first.bytes + RESIDENT_BYTES
    }

    /// Sets the offset at and above which data is likely to be in the page cache.
    ///
    /// By default that covers everything written since the log was opened. Raise the mark when
    /// memory is short, or lower it when another reader has loaded the range.
    pub fn set_hot_mark(&mut self, offset: Offset) {
        self.reader.hot_from = offset;
        self.reader.windows.clear();
    }

    /// Returns the offset at and above which data is likely to be in the page cache.
    pub const fn hot_mark(&self) -> Offset {
        self.reader.hot_from
    }

    /// Starts a prefetch for a read job. Returns false if too much is in flight and the job must
    /// wait.
    pub(crate) fn maybe_prefetch<M>(
        &mut self,
        job: u32,
        index: usize,
        plan: &ReadPlan,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let file = plan.file.clone();
        let position = plan.position;
        let rest = self.segments[index].bytes.saturating_sub(position);
        let bytes = rest.min(WINDOW_BYTES.into()).max(plan.length.into());
        let in_flight = self.reader.prefetching_bytes;
        if in_flight > 0 && in_flight + bytes > COLD_IN_FLIGHT_BYTES_MAX {
            return false;
        }

        self.reader.prefetching_bytes += bytes;
        let token = self.in_flight_ops.register(Pending::JobPrefetched { job, bytes });
        ops.push(Op::Prefetch { token, file, position, length: bytes });
        true
    }

    /// Handles a finished prefetch and passes its result to the read job.
    pub(crate) fn on_job_prefetched<M>(
        &mut self,
        job: u32,
        bytes: u64,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        self.reader.prefetching_bytes -= bytes;
        self.finish_prefetched_job(job, result);
        self.drive_jobs(ops);
    }
}
