//! AlterPartition: validates and applies an ISR change that a partition leader requests.
//!
//! The leader epoch and partition epoch identify the state that the request is based on. If the
//! partition has changed since, the request is rejected and the leader retries with newer metadata.
//! Source: KIP-497, KIP-704, KIP-841, KIP-903.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_wire::{PartitionId, Uuid};

use super::cluster_state::ClusterState;
use super::heartbeats::check_epoch;
use super::partition_plan::{BrokerTransition, PartitionPlan, RECOVERING, deposes};
use super::{Decision, Refusal, RefusalKind};
use crate::image::{Image, Partition};
use crate::record::Record;
use crate::types::{BrokerId, NO_BROKER_EPOCH};

/// An ISR change that a partition leader requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IsrChange {
    /// The topic id.
    pub topic: Uuid,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch of the requesting leader.
    pub leader_epoch: i32,
    /// The partition epoch that the request is based on.
    pub partition_epoch: i32,
    /// The new ISR, with each member's broker epoch. An epoch of -1 matches any registration.
    pub isr: Vec<(BrokerId, i64)>,
    /// The leader recovery state: 0 recovered, 1 recovering from an unclean election.
    pub leader_recovery_state: i8,
}

/// Handles AlterPartition. Each result is the new state of the partition.
///
/// A change that completes a reassignment may elect another leader. Such a change is applied but
/// returns an error, so the former leader learns the new state from the metadata log.
pub fn alter_partitions(
    state: &ClusterState,
    broker: BrokerId,
    broker_epoch: i64,
    changes: &[IsrChange],
) -> Result<Decision<Partition>, Refusal> {
    check_epoch(state.image(), broker, broker_epoch)?;

    let mut decision = Decision::with_capacity(changes.len());
    let mut changed = BTreeSet::new();
    for change in changes {
        let response = if changed.insert(PartitionId::new(change.topic, change.partition)) {
            alter_partition(state, broker, change, &mut decision.records)
        } else {
            refuse(RefusalKind::InvalidRequest, "the request lists the partition more than once")
        };
        decision.responses.push(response);
    }
    Ok(decision)
}

/// Takes back the changes of a decision that replace the leader `broker`, which proposes them again.
pub fn withhold_elections(
    broker: BrokerId,
    records: &mut Vec<Record>,
    responses: &mut [Result<Partition, Refusal>],
) {
    records.retain(
        |record| !matches!(record, Record::PartitionChange(change) if deposes(change, broker)),
    );
    for response in responses {
        if response.as_ref().is_err_and(|refusal| refusal.kind == RefusalKind::NewLeaderElected) {
            let message = "the next leader may lack records that were written with acks=1";
            *response = refuse(RefusalKind::OperationNotAttempted, message);
        }
    }
}

fn alter_partition(
    state: &ClusterState,
    broker: BrokerId,
    change: &IsrChange,
    records: &mut Vec<Record>,
) -> Result<Partition, Refusal> {
    let Some(topic) = state.image().topic_by_id(change.topic) else {
        return refuse(RefusalKind::UnknownTopicId, "no topic has this id");
    };
    let Some(partition) = topic.partition(change.partition) else {
        return refuse(RefusalKind::UnknownTopicOrPartition, "the topic has no such partition");
    };
    check_state(partition, broker, change)?;
    check_isr(state.image(), partition, change)?;

    let mut plan = PartitionPlan::new(state, topic, partition, BrokerTransition::None);
    plan.isr = change.isr.iter().map(|(id, _)| *id).collect();
    plan.leader_recovery_state = change.leader_recovery_state;

    let mut next = partition.clone();
    if let Some(record) = plan.record() {
        next.apply(&record);
        let is_deposed = deposes(&record, broker);
        records.push(Record::PartitionChange(record));
        if is_deposed {
            let message =
                "the change completed a reassignment, and another replica was elected leader";
            return refuse(RefusalKind::NewLeaderElected, message);
        }
    }
    Ok(next)
}

/// Checks that the request comes from the leader and is based on the current partition state.
fn check_state(partition: &Partition, broker: BrokerId, change: &IsrChange) -> Result<(), Refusal> {
    // A broker with a newer epoch must have received it from a newer controller.
    if change.leader_epoch > partition.leader_epoch
        || change.partition_epoch > partition.partition_epoch
    {
        return refuse(
            RefusalKind::NotController,
            "the request has a newer leader epoch or partition epoch than this controller",
        );
    }
    if change.leader_epoch < partition.leader_epoch {
        return refuse(RefusalKind::FencedLeaderEpoch, "the leader epoch is stale");
    }
    if partition.leader != broker {
        return refuse(RefusalKind::InvalidRequest, "only the leader may change the ISR");
    }
    if change.partition_epoch < partition.partition_epoch {
        return refuse(RefusalKind::InvalidUpdateVersion, "the partition epoch is stale");
    }
    Ok(())
}

/// Checks that the requested ISR is valid and that all its members are eligible.
fn check_isr(image: &Image, partition: &Partition, change: &IsrChange) -> Result<(), Refusal> {
    let invalid = |message: &str| refuse(RefusalKind::InvalidRequest, message);
    let members: BTreeSet<BrokerId> = change.isr.iter().map(|(id, _)| *id).collect_tree();
    if members.len() < change.isr.len() || !members.iter().all(|id| partition.replicas.contains(id))
    {
        return invalid("the ISR contains a duplicate or a broker that is not a replica");
    }
    if !members.contains(&partition.leader) {
        return invalid("the ISR does not contain the leader");
    }

    let is_recovering = change.leader_recovery_state == RECOVERING;
    if is_recovering && members.len() > 1 {
        return invalid(
            "the ISR cannot grow while the leader is recovering from an unclean election",
        );
    }
    if is_recovering && partition.leader_recovery_state != RECOVERING {
        return invalid("the leader recovery state cannot change from recovered to recovering");
    }

    for (id, epoch) in &change.isr {
        let is_eligible = image.broker(*id).is_some_and(|broker| {
            let has_epoch = *epoch == NO_BROKER_EPOCH || *epoch == broker.epoch;
            broker.is_live() && has_epoch
        });
        if !is_eligible {
            let message =
                format!("broker {id} is fenced, is shutting down, or has a new broker epoch");
            return Err(Refusal::new(RefusalKind::IneligibleReplica, message));
        }
    }
    Ok(())
}

fn refuse<T>(kind: RefusalKind, message: &str) -> Result<T, Refusal> {
    Err(Refusal::new(kind, message))
}
