//! The `__consumer_offsets` topic, which stores the offsets and state of groups.
//!
//! It is created with Kafka's settings when a client first looks for a coordinator. Kafka makes
//! consumers wait until there are `offsets.topic.replication.factor` brokers. Millrace instead caps
//! the factor at the number of live brokers.

use bytes::Bytes;
use millrace_config::key::NumberKey;
use millrace_config::tables::SEGMENT_BYTES_MIN;
use millrace_config::{View, setting};
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchIter, BatchSpec, OpenBatch, ProducerId, ProducerRules,
    ProducerStamp, TxnOutcome, ValidatedBatch, end_txn_of,
};
use millrace_groups::{GroupRecord, partition_of};
use millrace_io::Now;
use millrace_replication::Image;
use millrace_replication::controller::NewTopic;
use millrace_replication::defaults::{self, MinIsr};
use millrace_replication::placement::running_nodes;
use millrace_wire::{TooLong, Uuid, WireError};

use crate::context::{OFFSETS_TOPIC, PartitionId};

/// The limit on a batch's decompressed size. Millrace writes these batches uncompressed.
const BATCH_BYTES_MAX: usize = 100 << 20;

/// Returns the specification with which the topic is created.
pub(crate) fn new_topic(view: &View<'_>, image: &Image) -> NewTopic {
    let size = SizeSettings {
        partitions: setting!("offsets.topic.num.partitions"),
        replication_factor: setting!("offsets.topic.replication.factor"),
        segment_bytes: setting!("offsets.topic.segment.bytes"),
    };
    let mut topic = internal_topic(view, image, OFFSETS_TOPIC, size);
    topic.configs.push(("compression.type".to_owned(), Some("producer".to_owned())));
    topic
}

/// The names of the settings that determine the size of an internal topic.
#[derive(Clone, Copy)]
pub(crate) struct SizeSettings {
    pub partitions: NumberKey,
    pub replication_factor: NumberKey,
    pub segment_bytes: NumberKey,
}

/// Returns the `min.insync.replicas` of a new internal topic that has the setting `key` for it.
pub(crate) fn min_isr_of(view: &View<'_>, topic: &NewTopic, key: NumberKey) -> String {
    let replicas = usize::from(topic.replication_factor.unsigned_abs());
    let configured = usize::try_from(view.int(key)).unwrap_or(1);
    let rule = if view.is_set(key) { MinIsr::Fixed(configured) } else { MinIsr::ByReplicas };
    rule.with_replicas(replicas).min(replicas).to_string()
}

/// Returns the specification of a compacted internal topic.
pub(crate) fn internal_topic(
    view: &View<'_>,
    image: &Image,
    name: &str,
    size: SizeSettings,
) -> NewTopic {
    // In a cluster of three, a broker that is down gets its replica too.
    let brokers = running_nodes(image).max(defaults::replication_factor(image));
    let brokers = i16::try_from(brokers).unwrap_or(i16::MAX);
    let wanted = i16::try_from(view.int(size.replication_factor)).unwrap_or(i16::MAX);
    // With less, the controller would refuse to create the topic.
    let segment_bytes = view.int(size.segment_bytes).max(SEGMENT_BYTES_MIN);

    let config = |name: &str, value: String| (name.to_owned(), Some(value));
    NewTopic {
        name: name.to_owned(),
        id: Uuid::ZERO,
        partitions: view.int(size.partitions),
        replication_factor: wanted.min(brokers).max(1),
        assignments: Vec::new(),
        configs: vec![
            config("cleanup.policy", "compact".to_owned()),
            config("segment.bytes", segment_bytes.to_string()),
        ],
    }
}

/// Encodes records as one batch. `producer` is the producer id and epoch of their transaction.
pub(crate) fn encode(
    now: Now,
    records: &[GroupRecord],
    producer: Option<(i64, i16)>,
) -> Result<ValidatedBatch, TooLong> {
    let stamp = producer.map(|(id, epoch)| {
        // Kafka's coordinators also use base sequence 0.
        ProducerStamp { id: ProducerId(id), epoch, base_sequence: 0 }
    });
    let mut builder = BatchBuilder::new(BatchSpec {
        flags: BatchFlags { transactional: stamp.is_some(), ..BatchFlags::default() },
        producer: stamp.unwrap_or_default(),
        ..BatchSpec::default()
    });

    for record in records {
        let (key, value) = record.encode()?;
        builder.append(now.wall.0, Some(&key), value.as_deref(), &[]);
    }

    let bytes = builder.build().expect("an uncompressed batch always builds");
    Ok(ValidatedBatch::trusted(bytes, ProducerRules::EpochOnly))
}

/// Returns the partition of an internal topic that coordinates the group or transactional id
/// `name`, or `None` if the topic does not exist yet.
pub(crate) fn coordinator_partition_of(
    image: &Image,
    topic: &str,
    name: &str,
) -> Option<PartitionId> {
    let topic = image.topic(topic)?;
    let count = i32::try_from(topic.partition_count()).unwrap_or(i32::MAX);
    Some(PartitionId { topic: topic.id, index: partition_of(name, count) })
}

/// Returns all partitions of an internal topic.
pub(crate) fn partitions_of(image: &Image, topic: &str) -> Vec<PartitionId> {
    let Some(topic) = image.topic(topic) else { return Vec::new() };
    let id = |index| PartitionId { topic: topic.id, index };
    topic.partitions().map(|partition| id(partition.index)).collect()
}

/// An entry in the log of an internal topic.
#[derive(Debug)]
pub(crate) enum Entry<'a> {
    Record {
        /// The producer of a transactional record, which takes effect only on commit.
        producer_id: Option<i64>,
        key: &'a [u8],
        /// The value, or `None` for a tombstone.
        value: Option<&'a [u8]>,
    },
    /// The marker that ends a producer's transaction.
    End { producer_id: i64, is_committed: bool },
}

/// The result of [`decode`].
pub(crate) struct Decoded {
    /// The offset after the last batch.
    pub next_offset: i64,
    /// The number of records and batches that could not be read.
    pub unreadable: u64,
}

/// Passes the entries of complete batches to `replay`, starting at offset `from`.
///
/// Returns the offset after the last complete batch and the number of unreadable records, which are
/// skipped as in Kafka.
pub(crate) fn decode(
    bytes: &Bytes,
    from: i64,
    mut replay: impl FnMut(Entry<'_>) -> Result<(), WireError>,
) -> Decoded {
    let mut next_offset = from;
    let mut unreadable = 0;
    for batch in BatchIter::new(bytes) {
        next_offset = batch.header.next_offset().0;
        let producer_id = batch.header.producer_id.0;
        if batch.header.is_control() {
            if batch.header.base_offset.0 >= from
                && let Ok(Some(marker)) = end_txn_of(&batch)
            {
                let is_committed = marker.outcome == TxnOutcome::Committed;
                let result = replay(Entry::End { producer_id, is_committed });
                unreadable += u64::from(result.is_err());
            }
            continue;
        }

        let Ok(open) = OpenBatch::open(&batch, BATCH_BYTES_MAX) else {
            unreadable += 1;
            continue;
        };
        let producer_id = batch.header.is_transactional().then_some(producer_id);
        for record in open.records() {
            let Ok(record) = record else {
                unreadable += 1;
                break;
            };
            if record.offset.0 < from {
                continue;
            }

            let key = record.record.key.unwrap_or_default();
            let value = record.record.value;
            if replay(Entry::Record { producer_id, key, value }).is_err() {
                unreadable += 1;
            }
        }
    }
    Decoded { next_offset, unreadable }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_engine::{EndTxn, end_txn_batch};
    use millrace_groups::OffsetKey;

    #[test]
    fn decode_skips_records_below_the_start_offset() {
        let tombstone = |partition| {
            let key = OffsetKey { group: "g".to_owned(), topic: "t".to_owned(), partition };
            GroupRecord::Offset(key, None)
        };
        let records: Vec<GroupRecord> = (0..4).map(tombstone).collect();
        let batch = encode(Now::default(), &records, None).unwrap();

        let mut read = Vec::new();
        let Decoded { next_offset, unreadable } = decode(&batch.bytes, 1, |entry| {
            let Entry::Record { producer_id: None, key, value } = entry else {
                panic!("{entry:?}")
            };
            read.extend(GroupRecord::decode(key, value)?);
            Ok(())
        });

        assert_eq!((next_offset, unreadable), (4, 0));
        assert_eq!(read, records[1..]);
    }

    #[test]
    fn decode_reports_transactional_records_and_their_marker() {
        let key = OffsetKey { group: "g".to_owned(), topic: "t".to_owned(), partition: 0 };
        let batch =
            encode(Now::default(), &[GroupRecord::Offset(key, None)], Some((7, 2))).unwrap();
        assert!(batch.header.is_transactional());
        let stamp = ProducerStamp { id: ProducerId(7), epoch: 2, base_sequence: -1 };
        let outcome = TxnOutcome::Committed;
        let marker = end_txn_batch(stamp, EndTxn { outcome, coordinator_epoch: 0, timestamp: 0 });

        let decoded = |bytes: &Bytes, from| {
            let mut decoded = Vec::new();
            decode(bytes, from, |entry| {
                decoded.push(match entry {
                    Entry::Record { producer_id, .. } => (producer_id, None),
                    Entry::End { producer_id, is_committed } => {
                        (Some(producer_id), Some(is_committed))
                    }
                });
                Ok(())
            });
            decoded
        };

        assert_eq!(decoded(&batch.bytes, 0), [(Some(7), None)]);
        assert_eq!(decoded(&marker, 0), [(Some(7), Some(true))]);
        assert_eq!(decoded(&marker, 1), [], "it lies below");
    }
}
