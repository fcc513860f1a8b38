//! ElectLeaders: leader elections that an administrator requests. Source: KIP-183, KIP-460.

use millrace_wire::TopicPartition;

use super::cluster_state::ClusterState;
use super::partition_plan::{BrokerTransition, Election, PartitionPlan};
use super::{RECORDS_PER_REQUEST_MAX, Refusal, RefusalKind};
use crate::image::{Partition, Topic};
use crate::record::Record;
use crate::types::BrokerId;

/// The type of election that ElectLeaders requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElectionType {
    /// Elects the first replica if it has all committed records.
    Preferred,
    /// Elects any live replica of a leaderless partition. Committed records may be lost.
    Unclean,
}

impl ElectionType {
    /// Returns the election type with this protocol id, if there is one.
    pub const fn from_id(id: i8) -> Option<Self> {
        match id {
            0 => Some(Self::Preferred),
            1 => Some(Self::Unclean),
            _ => None,
        }
    }
}

/// The result of an ElectLeaders request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ElectionDecision {
    /// The records to append in one atomic batch.
    pub records: Vec<Record>,
    /// The result for each topic and partition.
    pub responses: Vec<(TopicPartition, Result<(), Refusal>)>,
}

/// Handles ElectLeaders.
///
/// If `partitions` is `None`, all partitions are considered, and those that need no election are
/// omitted from the results.
pub fn elect_leaders(
    state: &ClusterState,
    kind: ElectionType,
    partitions: Option<&[TopicPartition]>,
) -> ElectionDecision {
    let mut decision = ElectionDecision::default();
    if let Some(partitions) = partitions {
        for TopicPartition { topic: name, index } in partitions {
            let topic = state.image().topic(name);
            let partition = topic.and_then(|topic| topic.partition(*index));
            let response = match topic.zip(partition) {
                Some((topic, partition)) => {
                    elect(state, kind, topic, partition, &mut decision.records)
                }
                None => Err(Refusal::new(
                    RefusalKind::UnknownTopicOrPartition,
                    format!("No such partition as {name}-{index}"),
                )),
            };
            decision.responses.push((TopicPartition::new(name.clone(), *index), response));
        }
        return decision;
    }

    for topic in state.image().topics() {
        for partition in topic.partitions() {
            let response = elect(state, kind, topic, partition, &mut decision.records);
            if response
                .as_ref()
                .is_err_and(|refusal| refusal.kind == RefusalKind::ElectionNotNeeded)
            {
                continue;
            }
            decision
                .responses
                .push((TopicPartition::new(topic.name.to_string(), partition.index), response));
        }
    }
    decision
}

fn elect(
    state: &ClusterState,
    kind: ElectionType,
    topic: &Topic,
    partition: &Partition,
    records: &mut Vec<Record>,
) -> Result<(), Refusal> {
    let is_needed = match kind {
        ElectionType::Preferred => partition.replicas.first() != Some(&partition.leader),
        ElectionType::Unclean => partition.leader == BrokerId::NONE,
    };

    if !is_needed {
        let message = "Leader election not needed for topic partition.";
        return Err(Refusal::new(RefusalKind::ElectionNotNeeded, message));
    }
    if records.len() >= RECORDS_PER_REQUEST_MAX {
        let message = "Excessively large number of elections per request.";
        return Err(Refusal::new(RefusalKind::PolicyViolation, message));
    }

    let mut plan = PartitionPlan::new(state, topic, partition, BrokerTransition::None);
    plan.election = match kind {
        ElectionType::Preferred => Election::Preferred,
        ElectionType::Unclean => Election::Unclean,
    };
    let record = plan.record().ok_or_else(|| match kind {
        ElectionType::Preferred => Refusal::new(
            RefusalKind::PreferredLeaderNotAvailable,
            "The preferred leader was not available.",
        ),
        ElectionType::Unclean => Refusal::new(
            RefusalKind::EligibleLeadersNotAvailable,
            "Eligible topic partition leaders are not available.",
        ),
    })?;
    records.extend(super::tier::with_suspected_loss(state.image(), record));
    Ok(())
}
