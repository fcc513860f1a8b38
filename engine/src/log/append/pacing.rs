//! Decides when the growth of the active segment starts early writeback or an index flush.

use millrace_io::{Mono, Op};

use crate::segment::Segment;

/// The size in bytes of unflushed index entries that triggers a flush.
const INDEX_FLUSH_BYTES: usize = 4096;
/// If the contract requires fsync, indexes are also flushed once the segment has grown by this many
/// bytes and this many milliseconds have passed. Crash recovery scans from the last stored entry.
const INDEX_LAG_MAX: IndexLag = IndexLag { bytes: 512 << 10, ms: 5_000 };
/// The same limits under the page-cache contract, where a flush is a larger part of the cost.
const CACHED_INDEX_LAG_MAX: IndexLag = IndexLag { bytes: 2 << 20, ms: 1_000 };

/// How far the stored indexes may lag behind the active segment.
struct IndexLag {
    bytes: u64,
    ms: u64,
}

/// How far writeback and index flushes have followed the active segment.
#[derive(Debug, Default)]
pub(crate) struct FlushPacing {
    /// The position in the active segment up to which early writeback has been started.
    writeback_from: u64,
    /// The active segment's length when a write last triggered an index flush.
    index_flushed_bytes: u64,
    index_flushed_at: Mono,
}

impl FlushPacing {
    /// Resets the positions for a new active segment.
    pub(crate) const fn on_switched(&mut self) {
        self.writeback_from = 0;
        self.index_flushed_bytes = 0;
    }

    /// Returns whether an index flush is due, which the caller must then start. `is_cached` is true
    /// if the appends need no sync.
    #[inline]
    pub(crate) fn take_index_flush(
        &mut self,
        now: Mono,
        active: &Segment,
        is_cached: bool,
    ) -> bool {
        let lag_max = if is_cached { CACHED_INDEX_LAG_MAX } else { INDEX_LAG_MAX };
        let lags = active.bytes >= self.index_flushed_bytes + lag_max.bytes
            && now >= self.index_flushed_at.plus_ms(lag_max.ms);
        let unflushed =
            active.offset_index.unflushed_bytes().max(active.time_index.unflushed_bytes());
        if !lags && unflushed < INDEX_FLUSH_BYTES {
            return false;
        }

        self.index_flushed_bytes = active.bytes;
        self.index_flushed_at = now;
        true
    }

    /// Starts writeback of the data before the current window, so that the kernel never accumulates
    /// enough dirty pages to throttle the writer. `window` is in bytes, and 0 disables this.
    #[inline]
    pub(crate) fn maybe_write_back<M>(
        &mut self,
        active: &Segment,
        window: u64,
        ops: &mut Vec<Op<M>>,
    ) {
        let from = self.writeback_from;
        if window == 0 || active.bytes < from + 2 * window {
            return;
        }
        let Some(file) = active.file.get().cloned() else {
            return;
        };

        // The range has all complete windows except the newest one.
        let length = (active.bytes - from) / window * window - window;
        ops.push(Op::Writeback { file, position: from, length });
        self.writeback_from = from + length;
    }

    /// Skips a range whose writeback the caller has started, unless that would leave a gap.
    pub(crate) const fn on_written_back(&mut self, position: u64, length: u64) {
        if self.writeback_from >= position {
            self.writeback_from = position + length;
        }
    }
}
