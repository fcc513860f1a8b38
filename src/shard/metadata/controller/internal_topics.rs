//! Raises the internal topics to their configured replication factor as brokers join.
//!
//! The topics of the coordinators are created with at most one replica per broker. Without this
//! step, a cluster that grew from one node would stop all commits when that node fails.

use std::collections::BTreeSet;

use millrace_replication::controller::{
    ClusterState, FactorChange, Reassignment, alter_reassignments,
};
use millrace_replication::image::{BrokerRegistration, Partition};
use millrace_replication::record::ConfigRecord;
use millrace_replication::{BrokerId, Image, Record, ResourceType};
use millrace_share::SHARE_STATE_TOPIC;
use millrace_transactions::TRANSACTION_TOPIC;

use crate::config::{View, setting};
use crate::shard::context::OFFSETS_TOPIC;

const MIN_ISR: &str = "min.insync.replicas";

/// Returns the records that start missing reassignments. `view` has the cluster-wide settings.
pub(super) fn plan(state: &ClusterState, view: &View<'_>) -> Vec<Record> {
    let image = state.image();
    let drained = view.list(setting!("millrace.drained.nodes"));
    let is_usable = |broker: &&BrokerRegistration| {
        !broker.in_controlled_shutdown
            && !broker.is_cordoned()
            && !drained.contains(&broker.id.to_string())
    };
    let brokers: Vec<_> = image.live_brokers().filter(is_usable).collect();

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
        let factor = usize::try_from(view.int(factor_setting)).unwrap_or(1);
        let earlier_requests = requests.len();
        for partition in image.topic(name).iter().flat_map(|topic| topic.partitions()) {
            let replicas = with_more_replicas(image, partition, &brokers, factor);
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
            records.extend(raise_min_isr(
                image,
                name,
                view.int(min_isr_setting),
                factor.min(brokers.len()),
            ));
        }
    }

    records.extend(alter_reassignments(state, &requests, FactorChange::Allowed).records);
    records
}

/// Adds `brokers` to the partition's replicas, up to `factor`. Unused racks come first.
fn with_more_replicas(
    image: &Image,
    partition: &Partition,
    brokers: &[&BrokerRegistration],
    factor: usize,
) -> Vec<BrokerId> {
    let mut replicas = partition.replicas.clone();
    let is_moving =
        !partition.adding_replicas.is_empty() || !partition.removing_replicas.is_empty();
    if is_moving || partition.leader == BrokerId::NONE {
        return replicas;
    }

    while replicas.len() < factor {
        let racks: BTreeSet<_> =
            replicas.iter().filter_map(|id| image.broker(*id)?.rack.as_ref()).collect();
        // Each partition starts at another broker, which spreads the new replicas evenly.
        let first = usize::try_from(partition.index).unwrap_or(0) % brokers.len().max(1);
        let rotated = brokers[first..].iter().chain(&brokers[..first]);
        let free = rotated.filter(|broker| !replicas.contains(&broker.id));
        let best =
            free.min_by_key(|broker| broker.rack.as_ref().is_some_and(|rack| racks.contains(rack)));
        let Some(best) = best else { break };
        replicas.push(best.id);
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
