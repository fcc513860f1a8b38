//! Broker registration on a single node, election of missing leaders, and producer id allocation.

use millrace_wire::Uuid;

use super::{Refusal, RefusalKind, supported_features};
use crate::image::{Endpoint, Image, Partition};
use crate::record::{
    BrokerRegistrationChangeRecord, PartitionChangeRecord, ProducerIdsRecord, Record,
    RegisterBrokerRecord,
};
use crate::types::BrokerId;

/// The number of producer ids in a block. It equals Kafka's, so that Kafka and Millrace brokers can
/// share a cluster.
pub(crate) const PRODUCER_ID_BLOCK_LEN: i64 = 1000;

/// The identity that a broker registers at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerRegistrationRequest {
    /// The broker's `node.id`.
    pub id: BrokerId,
    /// A random id that is generated each time the process starts.
    pub incarnation_id: Uuid,
    /// The broker's advertised listeners.
    pub endpoints: Vec<Endpoint>,
    /// The broker's `broker.rack`.
    pub rack: Option<String>,
    /// The ids of the broker's log directories.
    pub log_dirs: Vec<Uuid>,
}

/// Returns the startup records of a broker that is its own controller. They register the broker,
/// unfence it immediately, and elect it in the leaderless partitions that it may lead.
///
/// `next_offset` is the offset of the first record. It becomes the broker epoch.
pub fn register_broker(
    image: &Image,
    request: &BrokerRegistrationRequest,
    next_offset: i64,
) -> Vec<Record> {
    let mut records = vec![
        Record::RegisterBroker(RegisterBrokerRecord {
            broker_id: request.id,
            is_migrating_zk_broker: false,
            incarnation_id: request.incarnation_id,
            broker_epoch: next_offset,
            end_points: request.endpoints.clone(),
            features: supported_features(),
            rack: request.rack.clone(),
            fenced: true,
            in_controlled_shutdown: false,
            log_dirs: request.log_dirs.clone(),
            cordoned_log_dirs: None,
        }),
        Record::BrokerRegistrationChange(BrokerRegistrationChangeRecord {
            broker_id: request.id,
            broker_epoch: next_offset,
            fenced: BrokerRegistrationChangeRecord::UNFENCE,
            in_controlled_shutdown: 0,
            log_dirs: Vec::new(),
            cordoned_log_dirs: None,
        }),
    ];

    records.extend(elect_missing_leaders(image, request.id));
    records
}

/// Elects `broker` in every leaderless partition that it can lead without data loss.
///
/// The metadata log of a stopped Kafka broker has such partitions. When its broker stops, the last
/// in-sync replica stays in the ISR or becomes an eligible leader replica (KIP-966).
pub fn elect_missing_leaders(image: &Image, broker: BrokerId) -> Vec<Record> {
    let mut records = Vec::new();
    for topic in image.topics() {
        for partition in topic.partitions() {
            if partition.leader != BrokerId::NONE || !may_lead(partition, broker) {
                continue;
            }

            let mut change = PartitionChangeRecord::none(topic.id, partition.index);
            change.leader = broker;
            if !partition.isr.contains(&broker) {
                let others =
                    |ids: &[BrokerId]| ids.iter().copied().filter(|id| *id != broker).collect();
                change.isr = Some(vec![broker]);
                change.eligible_leader_replicas = Some(others(&partition.eligible_leader_replicas));
                change.last_known_elr = Some(Vec::new());
            }
            records.push(Record::PartitionChange(change));
        }
    }
    records
}

/// Whether the broker is in the ISR or the ELR or, if both are empty, is the only last known ELR
/// member.
fn may_lead(partition: &Partition, broker: BrokerId) -> bool {
    partition.isr.contains(&broker)
        || partition.eligible_leader_replicas.contains(&broker)
        || (partition.isr.is_empty()
            && partition.eligible_leader_replicas.is_empty()
            && partition.last_known_elr == [broker])
}

/// A range of consecutive producer ids that one broker may assign to producers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerIdBlock {
    /// The first id.
    pub first: i64,
    /// The number of ids.
    pub len: i64,
}

/// Allocates the next block of producer ids to a broker.
pub fn allocate_producer_ids(
    image: &Image,
    broker: BrokerId,
    broker_epoch: i64,
) -> Result<(ProducerIdBlock, Vec<Record>), Refusal> {
    let registration = image.broker(broker).ok_or_else(|| {
        Refusal::new(
            RefusalKind::BrokerIdNotRegistered,
            format!("no broker {broker} is registered"),
        )
    })?;
    if registration.epoch != broker_epoch {
        return Err(Refusal::new(
            RefusalKind::StaleBrokerEpoch,
            format!(
                "broker {broker} is registered with epoch {}, not {broker_epoch}",
                registration.epoch
            ),
        ));
    }

    let first = image.next_producer_id();
    let next_producer_id = first.checked_add(PRODUCER_ID_BLOCK_LEN).ok_or_else(|| {
        Refusal::new(RefusalKind::PolicyViolation, "all producer ids have been allocated")
    })?;

    let block = ProducerIdBlock { first, len: PRODUCER_ID_BLOCK_LEN };
    let record = Record::ProducerIds(ProducerIdsRecord {
        broker_id: broker,
        broker_epoch,
        next_producer_id,
    });
    Ok((block, vec![record]))
}
