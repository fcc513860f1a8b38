//! Moves groups back to the restored data, so that they repeat records and skip none.
//!
//! A group returns to its last commit before the cutoff, or to the start of the log if it has none.
//! It never stays beyond the end, because the lost offsets are assigned again.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use millrace_engine::{AbortedTxn, BatchBuilder, BatchIter, BatchSpec, OpenBatch, ProducerId};
use millrace_groups::{COPIED_EPOCH, GroupRecord, OffsetKey, OffsetValue};
use millrace_io::WallMs;
use millrace_replication::Image;
use millrace_replication::loss::Losses;
use millrace_share::{Rewind, SHARE_STATE_TOPIC};
use millrace_wire::PartitionId;

use super::cutoff::Discarded;

/// The largest decompressed batch that is read.
const BATCH_BYTES_MAX: usize = 256 << 20;

/// A group's position that a restore has moved back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MovedOffset {
    /// The group's id.
    pub group: String,
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The last offset that the store has for the group.
    pub from: i64,
    /// The offset at which the group continues.
    pub to: i64,
}

#[derive(Clone, Debug)]
struct Commit {
    latest: OffsetValue,
    /// The last commit that is not discarded.
    kept: Option<OffsetValue>,
}

/// The groups in one partition of `__consumer_offsets` or `__share_group_state`.
#[derive(Clone, Debug, Default)]
pub(super) struct Groups {
    discarded: Discarded,
    /// The commits by group, topic and partition.
    commits: BTreeMap<(String, String, i32), Commit>,
    /// The commits of open transactions. A transaction may write records until its marker.
    pending: BTreeMap<ProducerId, Vec<(OffsetKey, OffsetValue)>>,
    shares: Rewind,
}

impl Groups {
    pub(super) fn new(discarded: Discarded) -> Self {
        Self { discarded, ..Self::default() }
    }

    /// Applies the next batches of the log.
    pub(super) fn replay(&mut self, topic: &str, batches: &[u8], aborted: &[AbortedTxn]) {
        for batch in BatchIter::new(batches) {
            let header = batch.header;
            let is_kept = !self.discarded.contains(header.max_timestamp);
            let is_aborted = aborted.iter().any(|txn| {
                txn.producer_id == header.producer_id
                    && (txn.first_offset..txn.last_offset).contains(&header.base_offset)
            });
            if header.is_control() {
                self.end_transaction(header.producer_id, header.max_timestamp);
            }
            if header.is_control() || is_aborted {
                continue;
            }

            // The coordinator reports what cannot be decoded.
            let Ok(open) = OpenBatch::open(&batch, BATCH_BYTES_MAX) else { continue };
            for record in open.records().map_while(Result::ok).map(|view| view.record) {
                let key = record.key.unwrap_or_default();
                if topic == SHARE_STATE_TOPIC {
                    self.shares.replay(key, record.value, is_kept);
                } else if let Ok(Some(GroupRecord::Offset(key, value))) =
                    GroupRecord::decode(key, record.value)
                {
                    // A transactional commit can be kept only once its marker is replayed.
                    if header.is_transactional()
                        && let Some(value) = &value
                    {
                        let pending = self.pending.entry(header.producer_id).or_default();
                        pending.push((key.clone(), value.clone()));
                    }
                    self.commit(key, value, is_kept && !header.is_transactional());
                }
            }
        }
    }

    /// Applies a commit, or a tombstone if there is no value. `is_kept` says whether the restored
    /// group may continue from this commit. Otherwise it falls back to the last one that was kept.
    fn commit(&mut self, key: OffsetKey, value: Option<OffsetValue>, is_kept: bool) {
        let key = (key.group, key.topic, key.partition);
        let previous = self.commits.remove(&key).and_then(|commit| commit.kept);
        let Some(latest) = value else { return };

        // Compaction may have removed the tombstone between two topics of the same name.
        let of_same_topic = previous.filter(|kept| {
            kept.topic_id == latest.topic_id || kept.topic_id.is_zero() || latest.topic_id.is_zero()
        });
        // A reset to an earlier offset skips nothing, so it is never discarded.
        let fallback = of_same_topic
            .map(|kept| OffsetValue { offset: kept.offset.min(latest.offset), ..kept });
        let kept = if is_kept { Some(latest.clone()) } else { fallback };
        self.commits.insert(key, Commit { latest, kept });
    }

    /// Keeps the commits of a producer's transaction, unless it ended at a discarded time.
    pub(super) fn end_transaction(&mut self, producer: ProducerId, time_ms: i64) {
        for (key, value) in self.pending.remove(&producer).unwrap_or_default() {
            if let Some(commit) = self.commits.get_mut(&(key.group, key.topic, key.partition))
                && !self.discarded.contains(time_ms)
                && commit.kept.as_ref().is_none_or(|kept| kept.offset <= value.offset)
            {
                commit.kept = Some(value);
            }
        }
    }

    /// Returns the batches that move groups back. `logs` has the offsets of the restored logs.
    pub(super) fn move_back(
        self,
        image: &Image,
        logs: &BTreeMap<PartitionId, Range<i64>>,
        now: WallMs,
    ) -> Vec<(MovedOffset, Bytes)> {
        let commits = self.commits.into_iter().filter_map(|((group, topic, partition), commit)| {
            let mut id = commit.latest.topic_id;
            if id.is_zero() {
                id = image.topic(&topic).map_or(id, |topic| topic.id);
            } else if !logs.contains_key(&PartitionId::new(id, 0)) {
                // Coordinators never apply this commit to another topic of the same name.
                return None;
            }
            // A partition that is left out may be created again.
            let log = logs.get(&PartitionId { topic: id, index: partition }).unwrap_or(&(0..0));

            let from = commit.latest.offset;
            let value = commit.moved_into(log, &Losses::of(image, &topic, partition))?;
            let key = OffsetKey { group: group.clone(), topic: topic.clone(), partition };
            let moved = MovedOffset { group, topic, partition, from, to: value.offset };
            let record = GroupRecord::Offset(key, Some(value));
            Some((moved, batch(&record.encode_key(), record.encode_value().as_deref(), now)))
        });

        let shares = self.shares.finish(
            |share| logs.get(&PartitionId::new(share.topic, share.partition)).cloned(),
            now,
        );
        let shares = shares.into_iter().map(|rewound| {
            let topic = image.topic_by_id(rewound.share.topic).expect("its log is restored");
            let moved = MovedOffset {
                group: rewound.share.group.to_string(),
                topic: topic.name.to_string(),
                partition: rewound.share.partition,
                from: rewound.from,
                to: rewound.to,
            };
            (moved, batch(&rewound.key, rewound.value.as_deref(), now))
        });
        commits.chain(shares).collect()
    }
}

impl Commit {
    /// Returns the commit that replaces the latest one, if that is too new.
    fn moved_into(self, log: &Range<i64>, losses: &Losses) -> Option<OffsetValue> {
        let Self { latest, kept } = self;
        let offset = kept.as_ref().map_or(log.start, |kept| {
            kept.offset.min(losses.limit(kept.commit_timestamp).unwrap_or(i64::MAX))
        });
        // An offset below the start would make a consumer apply `auto.offset.reset`.
        let offset = offset.clamp(log.start, log.end);
        if offset >= latest.offset {
            return None;
        }

        // A mirror updates only the offsets that it has copied.
        let leader_epoch = if latest.leader_epoch == COPIED_EPOCH { COPIED_EPOCH } else { -1 };
        let commit_timestamp = latest.commit_timestamp;

        Some(OffsetValue { offset, leader_epoch, commit_timestamp, ..kept.unwrap_or(latest) })
    }
}

fn batch(key: &[u8], value: Option<&[u8]>, now: WallMs) -> Bytes {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(now.0, Some(key), value, &[]);
    builder.build().expect("an uncompressed batch always builds")
}
