//! The segments of a shard that have corrupt or missing records, and what can be done about each.
//!
//! The scrub records its findings here, and `rebuild.rs` acts on those that it cannot repair.

use std::collections::BTreeMap;

use millrace_engine::Offset;
use millrace_engine::scrub::Scrub;
use millrace_io::Mono;

use crate::context::PartitionId;

/// The pause after the first failed repair, ms, and how often it doubles.
const RETRY_MS: u64 = 1_000;
const RETRY_DOUBLINGS_MAX: u32 = 4;
/// The longest pause between two attempts, ms.
pub(in crate::upkeep) const RETRY_MS_MAX: u64 = RETRY_MS << RETRY_DOUBLINGS_MAX;
/// A replica whose repair in place takes longer leaves the ISR meanwhile, ms.
const BRIEF_REPAIR_MS: u64 = 5_000;
/// A replica is rebuilt after fetched batches fail to fit its segment this many times in a row.
/// A single failure may be transient.
const MISFITS_MAX: u32 = 2;

/// A segment, by partition and base offset.
pub(in crate::upkeep) type SegmentKey = (PartitionId, Offset);

/// How damage can be repaired. The greatest value among a replica's segments applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::upkeep) enum Remedy {
    /// A repair in place has just begun.
    Pending,
    /// Another replica has the records, and a repair in place is taking long.
    InPlace,
    /// Another replica has the records, but its batches do not fit into the segment.
    Rebuild,
    /// No in-sync replica has the records.
    Unavailable,
}

/// The result of asking the other replicas for damaged records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::upkeep) enum Attempt {
    Fit,
    Misfit,
    NoSource,
}

#[derive(Debug)]
struct DamagedSegment {
    /// The scrub's state at the damage.
    scrub: Scrub,
    found_at: Mono,
    retry_at: Mono,
    last_attempt: Option<Attempt>,
    /// How many attempts in a row had that result.
    repeats: u32,
}

#[derive(Debug, Default)]
pub(in crate::upkeep) struct DamagedSegments(BTreeMap<SegmentKey, DamagedSegment>);

impl DamagedSegments {
    pub(in crate::upkeep) fn count(&self) -> u64 {
        self.0.len() as u64
    }

    pub(in crate::upkeep) fn contains(&self, key: SegmentKey) -> bool {
        self.0.contains_key(&key)
    }

    /// Records damage at the scrub's position.
    pub(in crate::upkeep) fn insert(&mut self, now: Mono, key: SegmentKey, scrub: Scrub) {
        let retry_at = now.plus_ms(RETRY_MS);
        let new = DamagedSegment { scrub, found_at: now, retry_at, last_attempt: None, repeats: 0 };
        self.0.entry(key).or_insert(new).scrub = scrub;
    }

    /// Returns true if the segment was damaged.
    pub(in crate::upkeep) fn remove(&mut self, key: SegmentKey) -> bool {
        self.0.remove(&key).is_some()
    }

    pub(in crate::upkeep) fn remove_partition(&mut self, id: PartitionId) {
        self.0.retain(|(partition, _), _| *partition != id);
    }

    /// Records the result of a repair attempt. The backoff grows while the result stays the same.
    pub(in crate::upkeep) fn on_attempt(&mut self, now: Mono, key: SegmentKey, attempt: Attempt) {
        // The partition may have been removed during the attempt.
        let Some(segment) = self.0.get_mut(&key) else { return };
        if segment.last_attempt.replace(attempt) != Some(attempt) {
            segment.repeats = 0;
        }
        segment.retry_at = now.plus_ms(RETRY_MS << segment.repeats.min(RETRY_DOUBLINGS_MAX));
        segment.repeats = segment.repeats.saturating_add(1);
    }

    /// Ends the backoff of a replica's segments that had no source. Returns true if there are any.
    pub(in crate::upkeep) fn retry_unavailable(&mut self, now: Mono, id: PartitionId) -> bool {
        let mut has_any = false;
        for (_, segment) in self.0.range_mut((id, Offset(0))..=(id, Offset(i64::MAX))) {
            if segment.last_attempt == Some(Attempt::NoSource) {
                segment.retry_at = now;
                segment.repeats = 0;
                has_any = true;
            }
        }
        has_any
    }

    pub(in crate::upkeep) fn next_retry(&self) -> Option<Mono> {
        self.0.values().map(|segment| segment.retry_at).min()
    }

    /// Returns a segment whose retry is due, and postpones the next one.
    pub(in crate::upkeep) fn take_due(&mut self, now: Mono) -> Option<(PartitionId, Scrub)> {
        let due = self.0.iter_mut().filter(|(_, segment)| segment.retry_at <= now);
        let ((id, _), segment) = due.min_by_key(|(_, segment)| segment.retry_at)?;
        segment.retry_at = now.plus_ms(RETRY_MS);
        Some((*id, segment.scrub))
    }

    /// Returns the partition of each segment.
    pub(in crate::upkeep) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.0.keys().map(|(id, _)| *id)
    }

    /// Returns `None` if the replica has no known damage.
    pub(in crate::upkeep) fn remedy(&self, now: Mono, id: PartitionId) -> Option<Remedy> {
        let segments = self.0.range((id, Offset(0))..=(id, Offset(i64::MAX)));
        let remedies = segments.map(|(_, segment)| match segment.last_attempt {
            Some(Attempt::NoSource) => Remedy::Unavailable,
            Some(Attempt::Misfit) if segment.repeats >= MISFITS_MAX => Remedy::Rebuild,
            Some(_) if now >= segment.found_at.plus_ms(BRIEF_REPAIR_MS) => Remedy::InPlace,
            Some(_) | None => Remedy::Pending,
        });
        remedies.max()
    }
}
