//! Chooses the segments that retention by disk frees.
//!
//! Local copies of tiered data go first. Within each kind, the heaviest topic gives up its oldest
//! segment until enough is free. A topic's weight is its size on the disk, multiplied by up to
//! [`FLOOD_FACTOR`] for its share of the latest writes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use millrace_engine::{Eviction, Offset, SegmentUsage};
use millrace_wire::{PartitionId, Uuid};

/// A topic that does all the writing pays alone until another one is this many times as large.
const FLOOD_FACTOR: u128 = 4;
/// The latest writes are one of this many parts of the stored bytes.
const RECENT_PARTS: u64 = 8;

/// The segments of each log on a disk, oldest first.
pub(super) type Logs = Vec<(PartitionId, Vec<SegmentUsage>)>;

/// Returns the offsets up to which logs must be evicted to free `bytes`, or as much as is allowed.
pub(super) fn plan(logs: &Logs, mut bytes: u64) -> BTreeMap<PartitionId, Offset> {
    let factors = flood_factors(logs);
    let mut ends = BTreeMap::new();

    for eviction in [Eviction::Offload, Eviction::Delete] {
        let mut topics = candidates(logs, eviction);
        let weigh = |id: Uuid, topic: &Topic| (u128::from(topic.bytes) * factors[&id], id);
        let mut heaviest: BinaryHeap<_> =
            topics.iter().map(|(id, topic)| weigh(*id, topic)).collect();

        while bytes > 0
            && let Some((_, id)) = heaviest.pop()
        {
            let topic = topics.get_mut(&id).expect("the heap is built from the topics");
            let Some(Reverse(oldest)) = topic.candidates.pop() else { continue };

            ends.insert(oldest.partition, oldest.end);
            bytes = bytes.saturating_sub(oldest.bytes);
            topic.bytes -= oldest.bytes;
            heaviest.push(weigh(id, topic));
        }
    }
    ends
}

#[derive(Default)]
struct Topic {
    bytes: u64,
    candidates: BinaryHeap<Reverse<Candidate>>,
}

/// A segment that may be freed. The fields are in the order of comparison.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    written_ms: i64,
    end: Offset,
    partition: PartitionId,
    bytes: u64,
}

fn candidates(logs: &Logs, eviction: Eviction) -> BTreeMap<Uuid, Topic> {
    let mut topics: BTreeMap<Uuid, Topic> = BTreeMap::new();
    for (partition, segments) in logs {
        let topic = topics.entry(partition.topic).or_default();
        topic.bytes += segments.iter().map(|segment| segment.bytes).sum::<u64>();

        let mut written_ms = i64::MIN;
        for segment in segments.iter().take_while(|segment| segment.eviction == Some(eviction)) {
            // A log is deleted from its start, even if the clock has gone backwards.
            written_ms = written_ms.max(segment.written_ms);
            let SegmentUsage { end, bytes, .. } = *segment;
            topic.candidates.push(Reverse(Candidate {
                written_ms,
                end,
                partition: *partition,
                bytes,
            }));
        }
    }
    topics
}

/// Returns the factor of each topic's weight, in percent.
fn flood_factors(logs: &Logs) -> BTreeMap<Uuid, u128> {
    // A single record would make all of a log's last segment look recent, so that one is omitted.
    let mut sealed: Vec<_> = logs
        .iter()
        .flat_map(|(id, segments)| segments.iter().rev().skip(1).map(|segment| (id.topic, segment)))
        .collect();
    sealed.sort_by_key(|(_, segment)| Reverse(segment.written_ms));
    let recent_bytes = sealed.iter().map(|(_, segment)| segment.bytes).sum::<u64>() / RECENT_PARTS;

    let mut shares: BTreeMap<Uuid, u64> = logs.iter().map(|(id, _)| (id.topic, 0)).collect();
    let mut remaining = recent_bytes;
    for (topic, segment) in sealed {
        let bytes = segment.bytes.min(remaining);
        *shares.entry(topic).or_default() += bytes;
        remaining -= bytes;
    }

    let percent = |bytes: u64| u128::from(bytes) * 100 / u128::from(recent_bytes.max(1));
    shares.into_iter().map(|(id, bytes)| (id, 100 + (FLOOD_FACTOR - 1) * percent(bytes))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELETE: Option<Eviction> = Some(Eviction::Delete);

    /// Returns a log with a segment of 100 bytes and one record for each time.
    fn log(
        topic: u128,
        index: i32,
        times: impl IntoIterator<Item = i64>,
        eviction: Option<Eviction>,
    ) -> (PartitionId, Vec<SegmentUsage>) {
        let segment =
            |(written_ms, end)| SegmentUsage { end: Offset(end), bytes: 100, written_ms, eviction };
        (
            PartitionId { topic: Uuid(topic), index },
            times.into_iter().zip(1..).map(segment).collect(),
        )
    }

    /// Returns how many segments each log loses.
    fn losses(logs: &Logs, bytes: u64) -> Vec<i64> {
        let ends = plan(logs, bytes);
        logs.iter().map(|(id, _)| ends.get(id).map_or(0, |end| end.0)).collect()
    }

    #[test]
    fn tiered_copies_go_before_any_record() {
        let logs = vec![log(1, 0, 0..20, DELETE), log(2, 0, 5..8, Some(Eviction::Offload))];
        assert_eq!(losses(&logs, 0), [0, 0]);
        assert_eq!(losses(&logs, 300), [0, 3]);
        assert_eq!(losses(&logs, 301), [1, 3]);
    }

    #[test]
    fn a_flooding_topic_pays_until_it_is_a_quarter_of_a_quiet_one() {
        let logs = vec![log(1, 0, 0..40, DELETE), log(2, 0, 100..120, DELETE)];
        assert_eq!(losses(&logs, 1_000), [0, 10]);
        assert_eq!(losses(&logs, 2_000), [8, 12]);
    }

    #[test]
    fn a_topic_loses_its_oldest_segments_across_partitions() {
        let logs = vec![log(1, 0, [1, 2, 8], DELETE), log(1, 1, [3, 9, 0], DELETE)];
        assert_eq!(losses(&logs, 400), [3, 1]);
    }

    #[test]
    fn a_protected_segment_keeps_the_rest_of_its_log() {
        let mut logs = vec![log(1, 0, 0..9, None), log(2, 0, 0..5, DELETE)];
        logs[1].1[2].eviction = None;
        assert_eq!(losses(&logs, u64::MAX), [0, 2]);
    }
}
