//! Builds the metadata of a restored cluster from the backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::WallMs;
use millrace_replication::controller::tier::{DISCARDED_COMMITS, REHEARSAL, SUPERSEDED};
use millrace_replication::placement::DRAINED_NODES;
use millrace_replication::record::{ConfigRecord, ProducerIdsRecord};
use millrace_replication::{BrokerId, Image, Record, ResourceType, loss};
use millrace_share::SHARE_STATE_TOPIC;
use millrace_wire::PartitionId;

use super::{Mode, Plan, Restored};

/// Producer ids skip this many values, which the old cluster may have assigned after its backup.
const PRODUCER_ID_MARGIN: i64 = 1_000_000;
/// These cluster-wide settings describe the old cluster's nodes and history.
const DROPPED: [&str; 3] = [DRAINED_NODES, SUPERSEDED, DISCARDED_COMMITS];

/// Returns the metadata. Its partitions are still on the old brokers.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other records are kept unchanged")]
pub(super) fn image(plan: &Plan, partitions: &[Restored], now: WallMs) -> Arc<Image> {
    let image = &plan.catalog.image;
    let epochs: BTreeMap<_, _> = partitions
        .iter()
        .map(|restored| (restored.manifest.prefix.partition, restored.leader_epoch))
        .collect_tree();
    let has_topic = |name: &str| {
        image.topic(name).is_some_and(|topic| epochs.contains_key(&PartitionId::new(topic.id, 0)))
    };

    let mut records = image.snapshot().expect("a backup has no open transaction");
    records.retain_mut(|record| match record {
        Record::RegisterBroker(_) | Record::RegisterController(_) | Record::ProducerIds(_) => false,
        Record::Topic(topic) => has_topic(&topic.name),
        Record::Config(setting) if setting.resource_type == ResourceType::Topic.id() => {
            has_topic(&setting.resource_name)
        }
        Record::Config(setting) if setting.resource_type == ResourceType::Broker.id() => {
            setting.resource_name.is_empty() && !DROPPED.contains(&setting.name.as_str())
        }
        Record::Partition(partition) => {
            let Some(epoch) =
                epochs.get(&PartitionId::new(partition.topic_id, partition.partition_id))
            else {
                return false;
            };
            partition.leader_epoch = epoch.0;
            true
        }
        _ => true,
    });
    records.extend(added_settings(plan, now));

    // A share coordinator must know that its states may differ from those that the groups list.
    for restored in partitions.iter().filter(|restored| *restored.topic == *SHARE_STATE_TOPIC) {
        records.push(loss::suspect(
            image,
            SHARE_STATE_TOPIC,
            restored.manifest.prefix.partition.index,
        ));
    }

    let used = partitions
        .iter()
        .map(|restored| restored.producer_id_max)
        .fold(image.next_producer_id(), i64::max);
    // Clients can invent producer ids, and must not be able to exhaust them.
    let next_producer_id = used.min(i64::MAX / 2) + PRODUCER_ID_MARGIN;
    records.push(Record::ProducerIds(ProducerIdsRecord {
        broker_id: BrokerId::NONE,
        broker_epoch: -1,
        next_producer_id,
    }));

    let build = |records: &[Record]| {
        Image::restore(0, records).expect("whole topics were removed from a valid image")
    };
    records.extend(loss::suspect_share_state(&build(&records)));
    build(&records)
}

/// Returns the records for the plan's settings, the mark of a rehearsal, and the periods whose
/// commits are discarded.
fn added_settings(plan: &Plan, now: WallMs) -> Vec<Record> {
    let mut cluster = plan.settings.cluster.clone();
    if plan.options.mode == Mode::Rehearsal {
        cluster.insert(REHEARSAL.to_owned(), "true".to_owned());
    }
    let discarded = plan.discarded.with(plan.cutoff.unwrap_or(now).0..now.0).to_string();
    if !discarded.is_empty() {
        cluster.insert(DISCARDED_COMMITS.to_owned(), discarded);
    }

    let topics = plan
        .settings
        .topics
        .iter()
        .map(|(name, overrides)| (ResourceType::Topic, &**name, overrides));
    let mut records = Vec::new();
    for (kind, resource, settings) in topics.chain([(ResourceType::Broker, "", &cluster)]) {
        records.extend(settings.iter().map(|(name, value)| {
            Record::Config(ConfigRecord {
                resource_type: kind.id(),
                resource_name: resource.to_owned(),
                name: name.clone(),
                value: Some(value.clone()),
            })
        }));
    }
    records
}
