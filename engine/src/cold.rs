//! Cold reads: data that may not be in the page cache is prefetched before it is served.
//!
//! `sendfile` blocks the shard on a page that is not resident. Only the end of the active segment
//! is assumed to be resident, and any other read first runs [`millrace_io::Op::Prefetch`], which is
//! cheap for a cached range. Offsets below the *hot mark* are expected to be on disk only, so the
//! size of their reads is limited too.

use millrace_io::{FileRef, IoError, Op};

use crate::Offset;
use crate::log::Log;
use crate::wires::Pending;

/// The maximum size of a read below the hot mark, unless its first batch is larger.
pub const COLD_READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of prefetch bytes in flight per partition.
pub const COLD_IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

/// A batch that is followed by more than this many bytes may have been evicted.
const RESIDENT_BYTES: u64 = 1 << 20;

impl Log {
    /// Returns whether a read that starts with this batch of segment `index` needs no prefetch.
    pub(crate) fn is_resident(
        &self,
        index: usize,
        (position, base_offset, bytes): (u64, Offset, u64),
    ) -> bool {
        base_offset >= self.reader.hot_from
            && index + 1 == self.segments.len()
            && self.segments[index].bytes <= position + bytes + RESIDENT_BYTES
    }

    /// Sets the offset at and above which data is likely to be in the page cache.
    ///
    /// By default that covers everything written since the log was opened. Raise the mark when
    /// memory is short, or lower it when another reader has loaded the range.
    pub fn set_hot_mark(&mut self, offset: Offset) {
        self.reader.hot_from = offset;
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
        file: FileRef,
        position: u64,
        length: u32,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let bytes = u64::from(length);
        let in_flight = self.reader.prefetching_bytes;
        if in_flight > 0 && in_flight + bytes > COLD_IN_FLIGHT_BYTES_MAX {
            return false;
        }
        self.reader.prefetching_bytes += bytes;
        let token = self.wires.token(Pending::JobPrefetched { job, bytes });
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
        self.on_job_warm(job, result);
        self.drive_jobs(ops);
    }
}
