//! Builds the metadata log of a restored cluster from the backup.
//!
//! The restored node leads every partition. The other replicas are assigned to the ids that joining
//! nodes will get, so replication resumes by itself.

use std::collections::BTreeMap;

use millrace_engine::{BatchBuilder, BatchSpec, LeaderEpoch, Offset};
use millrace_io::WallMs;
use millrace_replication::controller::METADATA_VERSION;
use millrace_replication::image::SNAPSHOT_BATCH_RECORDS_MAX;
use millrace_replication::record::{PartitionRecord, ProducerIdsRecord};
use millrace_replication::{BrokerId, Record, ResourceType, directory};

use super::{NODE_ID, Restored};
use crate::inspect::Catalog;

/// Producer ids skip this many values, which the old cluster may have assigned after its backup.
const PRODUCER_ID_MARGIN: i64 = 1_000_000;

/// Returns the first segment of the log.
pub(super) fn log(
    catalog: &Catalog,
    partitions: &[Restored],
    nodes: usize,
    now: WallMs,
) -> Vec<u8> {
    let version = catalog.image.feature_level(METADATA_VERSION);
    let (mut log, mut base_offset) = (Vec::new(), Offset(0));
    for group in records(catalog, partitions, nodes).chunks(SNAPSHOT_BATCH_RECORDS_MAX) {
        let mut builder = BatchBuilder::new(BatchSpec {
            base_offset,
            leader_epoch: LeaderEpoch(1),
            ..BatchSpec::default()
        });
        for record in group {
            builder.append(now.0, None, Some(&record.encode(version)), &[]);
            base_offset = base_offset.next();
        }
        log.extend(builder.build().expect("an uncompressed batch always builds"));
    }
    log
}

#[expect(clippy::wildcard_enum_match_arm, reason = "all other records are kept unchanged")]
fn records(catalog: &Catalog, partitions: &[Restored], nodes: usize) -> Vec<Record> {
    let image = &catalog.image;
    let restored: BTreeMap<_, _> =
        partitions.iter().enumerate().map(|it| (it.1.manifest.prefix.partition, it)).collect();
    let has_topic =
        |name: &str| image.topic(name).is_some_and(|it| restored.contains_key(&(it.id, 0)));
    let mut records = image.snapshot().expect("a backup has no open transaction");
    records.retain_mut(|record| match record {
        Record::RegisterBroker(_) | Record::RegisterController(_) | Record::ProducerIds(_) => false,
        Record::Topic(it) => has_topic(&it.name),
        Record::Config(it) if it.resource_type == ResourceType::Topic.id() => {
            has_topic(&it.resource_name)
        }
        Record::Config(it) if it.resource_type == ResourceType::Broker.id() => {
            it.resource_name.is_empty()
        }
        Record::Partition(it) => {
            let found = restored.get(&(it.topic_id, it.partition_id));
            found.inspect(|(number, found)| place(it, found.leader_epoch, *number, nodes)).is_some()
        }
        _ => true,
    });
    let used =
        partitions.iter().map(|it| it.producer_id_max).fold(image.next_producer_id(), i64::max);
    // Clients can invent producer ids, and must not be able to exhaust them.
    let next_producer_id = used.min(i64::MAX / 2) + PRODUCER_ID_MARGIN;
    records.push(Record::ProducerIds(ProducerIdsRecord {
        broker_id: BrokerId::NONE,
        broker_epoch: -1,
        next_producer_id,
    }));
    records
}

/// Assigns the replicas of the `number`th partition, and spreads the preferred leaders evenly.
fn place(record: &mut PartitionRecord, epoch: LeaderEpoch, number: usize, nodes: usize) {
    let factor = (record.replicas.len() - record.removing_replicas.len()).min(nodes).max(1);
    let others =
        (NODE_ID + 1..).take(nodes.saturating_sub(1)).cycle().skip(number / factor % nodes.max(1));
    let mut replicas: Vec<BrokerId> =
        [NODE_ID].into_iter().chain(others).take(factor).map(BrokerId).collect();
    replicas.rotate_left(number % factor);
    *record = PartitionRecord {
        partition_id: record.partition_id,
        topic_id: record.topic_id,
        directories: vec![directory::UNASSIGNED; factor],
        replicas,
        isr: vec![BrokerId(NODE_ID)],
        removing_replicas: Vec::new(),
        adding_replicas: Vec::new(),
        leader: BrokerId(NODE_ID),
        leader_epoch: epoch.0,
        partition_epoch: 0,
        leader_recovery_state: 0,
        eligible_leader_replicas: None,
        last_known_elr: None,
    };
}
