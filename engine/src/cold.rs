//! Cold reads: data that may not be in the page cache is prefetched before it is served.
//!
//! `sendfile` blocks the shard on a page that is not resident. Offsets at or above the *hot mark*
//! are assumed to be resident. A read below it first runs [`millrace_io::Op::Prefetch`]. The size
//! of each prefetch and the total in flight are limited, so a consumer of old records neither
//! delays reads of the tail nor evicts the tail from the cache.

use millrace_io::{FileRef, IoError, Op};

use crate::Offset;
use crate::log::Log;
use crate::wires::Pending;

/// The maximum size of a prefetch. A cold read returns more only if its first batch is larger.
pub const COLD_READ_BYTES_MAX: u32 = 1 << 20;
/// The maximum number of prefetch bytes in flight per partition.
pub const COLD_IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

impl Log {
    /// Sets the offset at and above which data is assumed to be in the page cache.
    ///
    /// By default that covers everything written since the log was opened. Raise the mark when
    /// memory is short, or lower it when another reader has loaded the range.
    pub fn set_hot_mark(&mut self, offset: Offset) {
        self.reader.hot_from = offset;
    }

    /// Returns the offset at and above which data is assumed to be in the page cache.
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
