//! Detects readers that may have been sent corrupt batches.

use std::collections::BTreeMap;

use millrace_engine::Offset;
use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::context::PartitionId;

/// A reader that is sent the same batches this many times in a row cannot use them.
const STUCK_READS: u32 = 4;
/// Readers that keep up with a partition ask for the same offset for less than this, ms.
const STUCK_MS: u64 = 2_000;
/// Repeated reads have a partition verified at most this often, ms.
const SUSPICION_INTERVAL_MS: u64 = 600_000;

/// Detects a reader that repeats the same offset. The broker never sees the bytes that it sends
/// from a file, so this is its only sign of a CRC mismatch or of a file that was shortened.
#[derive(Debug, Default)]
pub(super) struct RepeatedRead {
    offset: Offset,
    count: u32,
    /// Repetitions before this time are not suspicious.
    quiet_until: Mono,
}

impl RepeatedRead {
    /// Records a read that returned batches. Returns true if their segment should be verified.
    #[inline]
    pub(super) fn is_stuck_at(&mut self, now: Mono, offset: Offset) -> bool {
        if self.offset != offset {
            self.offset = offset;
            self.count = 0;
            return false;
        }

        // A reader is stuck once it has repeated the offset both often enough and long enough.
        if self.count == 0 {
            self.quiet_until = self.quiet_until.max(now.plus_ms(STUCK_MS));
        }
        self.count = self.count.saturating_add(1);
        let is_stuck = self.count >= STUCK_READS && now >= self.quiet_until;
        if is_stuck {
            self.quiet_until = now.plus_ms(SUSPICION_INTERVAL_MS);
        }
        is_stuck
    }
}

/// The last offset of a sealed segment that each follower was sent batches for, and how many times.
#[derive(Debug, Default)]
pub(super) struct FollowerReads(BTreeMap<(PartitionId, BrokerId), (Offset, u32)>);

impl FollowerReads {
    /// Records a read that returned batches. Returns true if their segment should be verified.
    pub(super) fn is_stuck_at(
        &mut self,
        id: PartitionId,
        follower: BrokerId,
        offset: Offset,
    ) -> bool {
        let (last_offset, count) = self.0.entry((id, follower)).or_default();
        *count = if *last_offset == offset { count.saturating_add(1) } else { 1 };
        *last_offset = offset;
        *count == STUCK_READS
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
