//! Chooses the segments that retention by disk frees.
//!
//! Local copies of tiered data go first. Within each kind, the heaviest topic gives up its oldest
//! segment until enough is free. A topic's weight is its size on the disk, multiplied by up to
//! [`FLOOD_FACTOR`] for its share of the latest writes.
//!
//! Some records stay whatever the disk lacks:
//!
//! - The newest segment of each log, and a small share of the disk for each topic.
//! - The topics that are smaller than the tiered records that cannot be uploaded.
//! - While topics that can free nothing do most of the writing, all topics that are smaller than
//!   those together. Their records would only postpone a full disk.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use millrace_collections::SharedSort as _;
use millrace_engine::{Eviction, Offset, SegmentUsage};
use millrace_wire::{PartitionId, Uuid};

/// A topic that does all the writing pays alone until another one is this many times as large.
const FLOOD_FACTOR: u128 = 4;
/// The latest writes are one of this many parts of the stored bytes.
const RECENT_PARTS: u64 = 8;
/// The topics' guaranteed shares add up to at most one of this many parts of the capacity.
const GUARANTEED_PARTS: u64 = 16;
/// One topic's guaranteed share is at most one of this many parts.
const TOPIC_GUARANTEED_PARTS: u64 = 100;

/// The segments of each log on a disk, oldest first.
pub(super) type Logs = Vec<(PartitionId, Vec<SegmentUsage>)>;

/// A segment that should be freed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Choice {
    pub(super) partition: PartitionId,
    pub(super) end: Offset,
    pub(super) bytes: u64,
    pub(super) eviction: Eviction,
}

/// Returns the segments that free `bytes`, or as much as is allowed, in the order of preference.
pub(super) fn plan(
    logs: &Logs,
    mut bytes: u64,
    capacity: u64,
    mut tiered_bytes: u64,
) -> Vec<Choice> {
    let mut topics = topics(logs);
    let guaranteed_bytes =
        capacity / (GUARANTEED_PARTS * topics.len() as u64).max(TOPIC_GUARANTEED_PARTS);
    let mut choices = Vec::new();

    for eviction in [Eviction::Offload, Eviction::Delete] {
        add_candidates(&mut topics, logs, eviction);
        // This sums up the topics that can free nothing more.
        let mut stuck = Topic::default();
        let mut heaviest = BinaryHeap::new();
        for (id, topic) in &topics {
            if topic.candidates.is_empty() {
                stuck.add(topic);
            } else {
                heaviest.push((topic.weight(), *id));
            }
        }

        while bytes > 0
            && let Some((_, id)) = heaviest.pop()
        {
            let topic = topics.get_mut(&id).expect("the heap is built from the topics");
            let Some(Reverse(oldest)) = topic.candidates.pop() else {
                stuck.add(topic);
                continue;
            };
            let is_spared = topic.bytes - oldest.bytes < guaranteed_bytes
                || topic.bytes < tiered_bytes
                || stuck.recent_ppm > MILLION / 2 && topic.bytes < stuck.bytes;
            if eviction == Eviction::Delete && is_spared {
                continue;
            }

            let Candidate { partition, end, .. } = oldest;
            choices.push(Choice { partition, end, bytes: oldest.bytes, eviction });
            bytes = bytes.saturating_sub(oldest.bytes);
            topic.bytes -= oldest.bytes;
            if eviction == Eviction::Offload {
                tiered_bytes = tiered_bytes.saturating_sub(oldest.bytes);
            }
            heaviest.push((topic.weight(), id));
        }
    }
    choices
}

const MILLION: u128 = 1_000_000;

#[derive(Default)]
struct Topic {
    bytes: u64,
    /// The topic's share of the latest writes, in parts per million.
    recent_ppm: u128,
    candidates: BinaryHeap<Reverse<Candidate>>,
}

impl Topic {
    fn weight(&self) -> u128 {
        u128::from(self.bytes) * (MILLION + (FLOOD_FACTOR - 1) * self.recent_ppm)
    }

    const fn add(&mut self, other: &Self) {
        self.bytes += other.bytes;
        self.recent_ppm += other.recent_ppm;
    }
}

/// A segment that may be freed. The fields are in the order of comparison.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    written_ms: i64,
    end: Offset,
    partition: PartitionId,
    bytes: u64,
}

fn add_candidates(topics: &mut BTreeMap<Uuid, Topic>, logs: &Logs, eviction: Eviction) {
    for (partition, segments) in logs {
        let topic = topics.entry(partition.topic).or_default();
        let kept = usize::from(eviction == Eviction::Delete);
        let segments = &segments[..segments.len().saturating_sub(kept)];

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
}

/// Returns each topic's size and share of the latest writes.
fn topics(logs: &Logs) -> BTreeMap<Uuid, Topic> {
    let mut topics: BTreeMap<Uuid, Topic> = BTreeMap::new();
    for (id, segments) in logs {
        topics.entry(id.topic).or_default().bytes +=
            segments.iter().map(|segment| segment.bytes).sum::<u64>();
    }

    // A single record would make all of a log's last segment look recent, so that one is omitted.
    let mut sealed: Vec<_> = logs
        .iter()
        .flat_map(|(id, segments)| segments.iter().rev().skip(1).map(|segment| (id.topic, segment)))
        .collect();
    sealed.sort_shared_by_key(|(_, segment)| Reverse(segment.written_ms));
    let recent_bytes = sealed.iter().map(|(_, segment)| segment.bytes).sum::<u64>() / RECENT_PARTS;

    let mut remaining = recent_bytes;
    for (topic, segment) in sealed {
        let bytes = segment.bytes.min(remaining);
        topics.entry(topic).or_default().recent_ppm +=
            u128::from(bytes) * MILLION / u128::from(recent_bytes.max(1));
        remaining -= bytes;
    }
    topics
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
        let choices = plan(logs, bytes, 10_000, 0);
        let ends: BTreeMap<_, _> =
            choices.iter().map(|choice| (choice.partition, choice.end)).collect();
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
        let logs = vec![log(1, 0, [1, 2, 8, 10], DELETE), log(1, 1, [3, 9, 0, 10], DELETE)];
        assert_eq!(losses(&logs, 400), [3, 1]);
    }

    #[test]
    fn the_newest_segment_and_a_share_of_the_disk_stay() {
        let logs = vec![log(1, 0, 0..9, DELETE), log(1, 1, [0], DELETE)];
        assert_eq!(losses(&logs, u64::MAX), [8, 0]);
        assert_eq!(plan(&logs, u64::MAX, 70_000, 0).len(), 3);
    }

    #[test]
    fn a_small_topic_pays_for_its_own_flood_but_not_for_a_store_outage() {
        let with_times = |times| vec![log(1, 0, 100..160, None), log(2, 0, times, DELETE)];
        assert_eq!(losses(&with_times(0..10), 300), [0, 0]);
        assert_eq!(losses(&with_times(200..210), 300), [0, 3]);
        assert!(
            plan(&with_times(200..210), 300, 10_000, 6_000).is_empty(),
            "the large topic is tiered"
        );
    }

    #[test]
    fn a_protected_segment_keeps_the_rest_of_its_log() {
        let mut logs = vec![log(1, 0, 0..9, None), log(2, 0, 10..15, DELETE)];
        logs[1].1[2].eviction = None;
        assert_eq!(losses(&logs, u64::MAX), [0, 2]);
    }
}
