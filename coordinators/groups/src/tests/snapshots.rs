//! Tests that loading a snapshot and the log after it gives the same state as replaying the whole
//! log.
//!
//! Every [`Bench`] takes snapshots continuously, a record or two at a time, so all other tests in
//! this directory also exercise them.

use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic,
};
use millrace_replication::random::Random;

use super::*;

/// Only every so many snapshots are compared, because a comparison is slow.
const COMPARED_EVERY: u64 = 7;

/// An encoded key and value.
type EncodedRecord = (Vec<u8>, Vec<u8>);

struct Snapshot {
    /// The position in the log from which replay continues.
    from: usize,
    records: Vec<EncodedRecord>,
}

/// Takes one snapshot after another while a test runs.
#[derive(Default)]
pub(super) struct Snapshotter {
    pumps: u64,
    partial: Option<PartialSnapshot>,
    latest: Option<Snapshot>,
    pub count: u64,
}

struct PartialSnapshot {
    from: usize,
    walk: SnapshotWalk,
    records: Vec<EncodedRecord>,
    /// The number of appends that had failed when the walk began.
    failed: u64,
    /// The number of appends that had begun when the walk ended.
    begun: Option<u64>,
}

fn replayed(bench: &Bench, snapshot: &[EncodedRecord], log: &[GroupRecord]) -> GroupCoordinator {
    let mut loaded = GroupCoordinator::new(bench.config.clone(), 5);
    for (key, value) in snapshot {
        loaded.replay_bytes(key, Some(value)).expect("our own record");
    }

    for record in log {
        let key = record.encode_key();
        let value = record.encode_value();
        loaded.replay_bytes(&key, value.as_deref()).expect("our own record");
    }
    loaded
}

/// Compacts a log to the last record of each key, including tombstones.
fn compacted(log: &[GroupRecord]) -> Vec<GroupRecord> {
    let mut last = BTreeMap::new();
    for (index, record) in log.iter().enumerate() {
        last.insert(record.encode_key(), index);
    }

    let is_last = |index: usize, record: &GroupRecord| last[&record.encode_key()] == index;
    let kept = log.iter().enumerate().filter(|(index, record)| is_last(*index, record));
    kept.map(|(_, record)| record.clone()).collect()
}

fn state_text(coordinator: &GroupCoordinator) -> String {
    format!("{:#?}", coordinator.groups)
}

impl Bench {
    /// Begins a snapshot, takes its next piece, or finishes it.
    pub(super) fn advance_snapshot(&mut self) {
        self.snapshotter.pumps += 1;
        let records_max = usize::try_from(self.snapshotter.pumps % 3 + 1).expect("few");

        let Some(partial) = &mut self.snapshotter.partial else {
            self.snapshotter.partial = Some(PartialSnapshot {
                from: self.log.len(),
                walk: SnapshotWalk::default(),
                records: Vec::new(),
                failed: self.coordinator.appends_failed(),
                begun: None,
            });
            return;
        };

        // `begun` is set when the walk ends, to the number of appends that have begun by then.
        let Some(begun) = partial.begun else {
            let records = &mut partial.records;
            let take = |key: &[u8], value: &[u8]| records.push((key.to_vec(), value.to_vec()));
            if !self.coordinator.snapshot_piece(&mut partial.walk, records_max, take) {
                partial.begun = Some(self.coordinator.appends_begun());
            }
            return;
        };

        // The snapshot is valid only once those appends have finished and none has failed.
        if self.coordinator.appends_failed() != partial.failed {
            self.snapshotter.partial = None;
        } else if self.coordinator.has_finished_appends(begun)
            && let Some(partial) = self.snapshotter.partial.take()
        {
            self.snapshotter.latest =
                Some(Snapshot { from: partial.from, records: partial.records });
            self.snapshotter.count += 1;
            if self.snapshotter.count.is_multiple_of(COMPARED_EVERY) {
                self.compare_snapshot();
            }
        }
    }

    /// Discards the unfinished snapshot, as a crash does.
    pub(super) fn drop_snapshot(&mut self) {
        self.snapshotter.partial = None;
    }

    /// Compares the whole log with the last snapshot plus the log after it, compacted or not.
    pub(super) fn compare_snapshot(&self) {
        let Some(Snapshot { from, records }) = &self.snapshotter.latest else { return };
        let expected = state_text(&replayed(self, &self.loaded, &self.log));

        let tail = &self.log[*from..];
        assert_eq!(state_text(&replayed(self, records, tail)), expected, "from {from}");

        let tail = compacted(tail);
        assert_eq!(state_text(&replayed(self, records, &tail)), expected, "compacted from {from}");
    }
}

fn commit(bench: &mut Bench, group: &str, topic: &str, partition: i32, offset: i64) {
    // Without a member id and a generation, the commit comes from outside the group.
    let mut request = commit_request("", -1, offset);
    group.clone_into(&mut request.group_id);
    topic.clone_into(&mut request.topics[0].name);
    request.topics[0].partitions[0].partition_index = partition;
    bench.request(GroupRequest::Commit(request, requester(9)));
}

fn delete_offset(bench: &mut Bench, group: &str, topic: &str, partition_index: i32) {
    bench.request(GroupRequest::DeleteOffsets(OffsetDeleteRequest {
        group_id: group.to_owned(),
        topics: vec![OffsetDeleteRequestTopic {
            name: topic.to_owned(),
            partitions: vec![OffsetDeleteRequestPartition { partition_index }],
        }],
    }));
}

/// Creates, commits to, expires and deletes groups at random. Returns the number of snapshots.
fn run(seed: u64) -> u64 {
    let mut random = Random::new(seed);
    let mut below = |limit: u64| random.u64() % limit;
    let mut bench = Bench::new(GroupConfig {
        initial_rebalance_delay_ms: 0,
        offsets_retention_ms: 60_000,
        offsets_retention_check_ms: 20_000,
        ..GroupConfig::default()
    });
    bench.set_topic("t", 4);

    for step in 0..600 {
        let group = ["a", "b", "c", "d", "e"][usize::try_from(below(5)).expect("few")];
        let topic = ["t", "u"][usize::try_from(below(2)).expect("few")];
        let partition = i32::try_from(below(3)).expect("few");

        match below(20) {
            0..=9 => commit(&mut bench, group, topic, partition, step),
            10 | 11 => delete_offset(&mut bench, group, topic, partition),
            12 => {
                bench.request(GroupRequest::Delete { group_id: group.to_owned() });
            }
            13 => {
                let mut request = join_request("", None);
                group.clone_into(&mut request.group_id);
                let ticket = bench.request(GroupRequest::Join(Box::new(request), requester(9)));
                // The client joins again with the member id from the first response.
                if !bench.is_pending(ticket) {
                    let mut request = join_request(&bench.joined(ticket).member_id.clone(), None);
                    group.clone_into(&mut request.group_id);
                    bench.request(GroupRequest::Join(Box::new(request), requester(9)));
                }
            }
            14 => {
                let mut request = consumers::joining(&format!("m{step}"), &["t"]);
                group.clone_into(&mut request.group_id);
                bench.request(GroupRequest::ConsumerHeartbeat(Box::new(request), requester(1)));
            }
            15 => {
                let now = bench.now();
                bench.coordinator.on_topics_deleted(now, &[(topic, Uuid::ZERO)]);
                bench.pump();
            }
            16 | 17 => {
                bench.holds_appends = !bench.holds_appends;
                if below(4) == 0 {
                    bench.fail_held(ErrorCode::NotEnoughReplicas);
                }
                bench.commit_held();
                bench.pump();
            }
            18 if below(10) == 0 => bench.restart(),
            _ => {
                let ms = below(15_000);
                bench.advance_ms(ms);
            }
        }
    }

    bench.compare_snapshot();
    bench.snapshotter.count
}

#[test]
fn snapshot_and_log_tail_equal_the_whole_log() {
    let mut count = 0;
    for seed in 0..80 {
        let result = std::panic::catch_unwind(|| run(seed));
        match result {
            Ok(taken) => count += taken,
            Err(panic) => {
                eprintln!("seed {seed}");
                std::panic::resume_unwind(panic);
            }
        }
    }

    assert!(count > 1_000, "{count} snapshots were finished");
}

#[test]
fn walk_in_pieces_writes_each_record_once() {
    let mut bench = Bench::without_delay();
    for (group, topic, partition) in
        [("a", "t", 0), ("a", "t", i32::MAX), ("a", "u", 7), ("b", "t", 3), ("c", "s", 1)]
    {
        commit(&mut bench, group, topic, partition, 5);
    }
    bench.stable(2);

    let mut whole = Vec::new();
    let all = |key: &[u8], _: &[u8]| whole.push(key.to_vec());
    assert!(!bench.coordinator.snapshot_piece(&mut SnapshotWalk::default(), 1_000, all));
    assert_eq!(whole.len(), 6, "five offsets and a group");

    let mut walk = SnapshotWalk::default();
    let mut pieces = Vec::new();
    let mut add = |key: &[u8], _: &[u8]| pieces.push(key.to_vec());
    while bench.coordinator.snapshot_piece(&mut walk, 1, &mut add) {}
    assert_eq!(pieces, whole);
}

#[test]
fn rebalancing_group_is_written_as_last_committed() {
    let mut bench = Bench::without_delay();
    bench.stable(2);
    let committed = bench.log.clone();
    bench.join("");
    bench.join_new_member();
    assert_eq!(bench.state(), "PreparingRebalance");

    let mut records = Vec::new();
    let take = |key: &[u8], value: &[u8]| records.push((key.to_vec(), value.to_vec()));
    bench.coordinator.snapshot_piece(&mut SnapshotWalk::default(), 10, take);

    let from_log = replayed(&bench, &[], &committed);
    assert_eq!(state_text(&replayed(&bench, &records, &[])), state_text(&from_log));
}
