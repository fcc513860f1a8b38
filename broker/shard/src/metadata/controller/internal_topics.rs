//! Raises the internal topics to their configured replication factor as brokers join.
//!
//! The topics of the coordinators are created with at most one replica per broker. Without this
//! step, a cluster that grew from one node would stop all commits when that node fails.

use millrace_config::{View, setting};
use millrace_replication::controller::{
    ClusterState, FactorChange, Reassignment, alter_reassignments,
};
use millrace_replication::image::Partition;
use millrace_replication::placement::{self, Availability, Placer};
use millrace_replication::record::ConfigRecord;
use millrace_replication::{BrokerId, Image, Record, ResourceType};
use millrace_share::SHARE_STATE_TOPIC;
use millrace_transactions::TRANSACTION_TOPIC;

use crate::context::OFFSETS_TOPIC;

const MIN_ISR: &str = "min.insync.replicas";

/// Returns the records that start missing reassignments. `view` has the cluster-wide settings.
pub(super) fn plan(state: &ClusterState, view: &View<'_>) -> Vec<Record> {
    let image = state.image();
    let mut placer = Placer::new(placement::nodes(image, &state.full_dirs()));

    let mut requests = Vec::new();
    let mut records = Vec::new();
    for (name, factor_setting, min_isr_setting) in [
        (OFFSETS_TOPIC, setting!("offsets.topic.replication.factor"), None),
        (
            TRANSACTION_TOPIC,
            setting!("transaction.state.log.replication.factor"),
            Some(setting!("transaction.state.log.min.isr")),
        ),
        (
            SHARE_STATE_TOPIC,
            setting!("share.coordinator.state.topic.replication.factor"),
            Some(setting!("share.coordinator.state.topic.min.isr")),
        ),
    ] {
        let Some(topic) = image.topic(name) else { continue };
        placer.begin_topic(topic.partitions().map(|partition| partition.replicas.as_slice()));

        let factor = usize::try_from(view.int(factor_setting)).unwrap_or(1);
        let earlier_requests = requests.len();
        for partition in topic.partitions() {
            let replicas = with_more_replicas(&mut placer, partition, factor);
            if replicas.len() > partition.replicas.len() {
                requests.push(Reassignment {
                    topic: name.to_owned(),
                    partition: partition.index,
                    replicas: Some(replicas),
                });
            }
        }

        if let Some(min_isr_setting) = min_isr_setting
            && requests.len() > earlier_requests
        {
            let usable_brokers = placer.count(Availability::NearlyFull);
            let replicas = factor.min(usable_brokers);
            records.extend(raise_min_isr(image, name, view.int(min_isr_setting), replicas));
        }
    }

    records.extend(alter_reassignments(state, &requests, FactorChange::Allowed).records);
    records
}

/// Returns the partition's replicas, with new ones up to `factor`.
fn with_more_replicas(placer: &mut Placer, partition: &Partition, factor: usize) -> Vec<BrokerId> {
    let mut replicas = partition.replicas.clone();
    if partition.is_reassigning() || partition.leader == BrokerId::NONE {
        return replicas;
    }

    while replicas.len() < factor {
        let Some(id) = placer.add_replica(&replicas) else { break };
        replicas.push(id);
    }
    replicas
}

/// Raises an internal topic's `min.insync.replicas`, which was capped at its replica count when
/// the topic was created.
///
/// The value rises only with a third replica, because two replicas that must both be in sync
/// tolerate no failure.
fn raise_min_isr(image: &Image, topic: &str, configured: i32, replicas: usize) -> Option<Record> {
    let configured = usize::try_from(configured).ok()?;
    let wanted = configured.min(replicas.saturating_sub(1));
    let current: usize = image.topic_config(topic)?.get(MIN_ISR)?.parse().ok()?;
    if current >= wanted {
        return None;
    }

    Some(Record::Config(ConfigRecord {
        resource_type: ResourceType::Topic.id(),
        resource_name: topic.to_owned(),
        name: MIN_ISR.to_owned(),
        value: Some(wanted.to_string()),
    }))
}
