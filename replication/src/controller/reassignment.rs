//! AlterPartitionReassignments and ListPartitionReassignments: moves partitions between brokers.
//!
//! ```text
//! replicas 1 2 3, target 3 4:    replicas 3 4 1 2, adding 4, removing 1 2
//! once 3 and 4 are in sync:      replicas 3 4
//! if cancelled before that:      replicas 3 1 2
//! ```
//!
//! The replicas being removed stay until the new replicas are in sync. Source: KIP-455, KIP-860.

use std::collections::BTreeSet;

use super::cluster_state::ClusterState;
use super::partition_plan::{BrokerTransition, Election, PartitionPlan};
use super::partitions::check_replicas;
use super::{Decision, RECORDS_PER_REQUEST_MAX, Refusal, RefusalKind};
use crate::image::{Partition, Topic};
use crate::record::{PartitionChangeRecord, Record};
use crate::types::BrokerId;

/// A request to reassign one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reassignment {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The target replicas. `None` cancels the reassignment in progress.
    pub replicas: Option<Vec<BrokerId>>,
}

/// Whether a reassignment may change the replication factor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FactorChange {
    /// The target may have any number of replicas.
    Allowed,
    /// A target with a different number of replicas is rejected.
    Refused,
}

/// Handles AlterPartitionReassignments.
pub fn alter_reassignments(
    state: &ClusterState,
    requests: &[Reassignment],
    factor_change: FactorChange,
) -> Decision<()> {
    let mut decision = Decision::with_capacity(requests.len());
    let mut named = BTreeSet::new();
    for request in requests {
        let response = if !named.insert((&request.topic, request.partition)) {
            Err(Refusal::new(
                RefusalKind::InvalidRequest,
                "the request lists the partition more than once",
            ))
        } else if decision.records.len() >= RECORDS_PER_REQUEST_MAX {
            let message = "Excessively large number of reassignments per request.";
            Err(Refusal::new(RefusalKind::PolicyViolation, message))
        } else {
            alter(state, request, factor_change)
        };
        decision.responses.push(response.map(|record| {
            decision.records.extend(record.map(Record::PartitionChange));
        }));
    }
    decision
}

/// Starts or cancels one reassignment. There is no record if the partition does not change.
fn alter(
    state: &ClusterState,
    request: &Reassignment,
    factor_change: FactorChange,
) -> Result<Option<PartitionChangeRecord>, Refusal> {
    let Reassignment { topic: name, partition: index, replicas } = request;
    let unknown = |message: String| Refusal::new(RefusalKind::UnknownTopicOrPartition, message);
    let topic = state.image().topic(name);
    let topic = topic.ok_or_else(|| unknown(format!("Unable to find a topic named {name}.")))?;
    let partition = topic.partition(*index);
    let partition =
        partition.ok_or_else(|| unknown(format!("Unable to find partition {name}:{index}.")))?;

    match replicas {
        None => cancel(state, topic, partition),
        Some(target) => {
            check_replicas(state.image(), target, &partition.replicas)?;
            if factor_change == FactorChange::Refused {
                check_factor(partition, target.len())?;
            }
            Ok(begin(state, topic, partition, target))
        }
    }
}

fn check_factor(partition: &Partition, target: usize) -> Result<(), Refusal> {
    let factor = partition.replication_factor();
    if factor == target {
        return Ok(());
    }
    let message = format!("The replication factor is changed from {factor} to {target}");
    Err(Refusal::new(RefusalKind::InvalidReplicationFactor, message))
}

/// Returns the change that starts a reassignment to `target`, or `None` if nothing changes.
fn begin(
    state: &ClusterState,
    topic: &Topic,
    partition: &Partition,
    target: &[BrokerId],
) -> Option<PartitionChangeRecord> {
    let mut plan = PartitionPlan::new(state, topic, partition, BrokerTransition::None);

    // A replica that an earlier reassignment is still adding remains an adding replica.
    let is_settled =
        |id: &BrokerId| partition.replicas.contains(id) && !partition.adding_replicas.contains(id);
    plan.adding = target.iter().copied().filter(|id| !is_settled(id)).collect();
    plan.removing = partition.replicas.iter().copied().filter(|id| !target.contains(id)).collect();
    plan.replicas = target.iter().chain(&plan.removing).copied().collect();
    plan.election = Election::Clean;
    plan.record()
}

/// Returns the change that reverts a reassignment by removing the replicas that it was adding.
fn cancel(
    state: &ClusterState,
    topic: &Topic,
    partition: &Partition,
) -> Result<Option<PartitionChangeRecord>, Refusal> {
    if !partition.is_reassigning() {
        let message = "No partition reassignment is in progress.";
        return Err(Refusal::new(RefusalKind::NoReassignmentInProgress, message));
    }

    let mut plan = PartitionPlan::new(state, topic, partition, BrokerTransition::None);
    let stays = |id: &BrokerId| !partition.adding_replicas.contains(id);
    plan.isr.retain(stays);
    plan.replicas.retain(stays);
    plan.adding.clear();
    plan.removing.clear();

    let has_only_added_in_sync = plan.isr.is_empty() && !partition.isr.is_empty();
    let record = plan.record();
    let has_leader = record.as_ref().is_some_and(|record| record.leader != BrokerId::NONE);
    // Reverting would leave only out-of-sync replicas, and the topic forbids unclean elections.
    if has_only_added_in_sync && !has_leader {
        let message = format!(
            "Unable to revert partition assignment for {}:{} because it would require an unclean leader \
             election.",
            topic.name, partition.index
        );
        return Err(Refusal::new(RefusalKind::InvalidReplicaAssignment, message));
    }
    Ok(record)
}
