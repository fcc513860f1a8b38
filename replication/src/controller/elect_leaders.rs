//! ElectLeaders: leader elections that an administrator requests. Source: KIP-183, KIP-460.

use super::cluster_state::ClusterState;
use super::partition_plan::{Election, PartitionPlan, Passing};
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
    pub responses: Vec<((String, i32), Result<(), Refusal>)>,
}

/// Handles ElectLeaders.
///
/// If `partitions` is `None`, all partitions are considered, and those that need no election are
/// omitted from the results.
pub fn elect_leaders(
    state: &ClusterState,
    kind: ElectionType,
    partitions: Option<&[(String, i32)]>,
) -> ElectionDecision {
    let mut decision = ElectionDecision::default();
    if let Some(partitions) = partitions {
        for (name, index) in partitions {
            let topic = state.image().topic(name);
            let found = topic.and_then(|topic| Some((&**topic, topic.partition(*index)?)));
            let response = match found {
                Some(found) => elect(state, kind, found, &mut decision.records),
                None => Err(Refusal::new(
                    RefusalKind::UnknownTopicOrPartition,
                    format!("No such partition as {name}-{index}"),
                )),
            };
            decision.responses.push(((name.clone(), *index), response));
        }
        return decision;
    }
    for topic in state.image().topics() {
        for partition in topic.partitions() {
            let response = elect(state, kind, (topic, partition), &mut decision.records);
            if response.as_ref().is_err_and(|it| it.kind == RefusalKind::ElectionNotNeeded) {
                continue;
            }
            decision.responses.push(((topic.name.to_string(), partition.index), response));
        }
    }
    decision
}

fn elect(
    state: &ClusterState,
    kind: ElectionType,
    (topic, partition): (&Topic, &Partition),
    records: &mut Vec<Record>,
) -> Result<(), Refusal> {
    let (is_needed, election, refusal, why) = match kind {
        ElectionType::Preferred => (
            partition.replicas.first() != Some(&partition.leader),
            Election::Preferred,
            RefusalKind::PreferredLeaderNotAvailable,
            "The preferred leader was not available.",
        ),
        ElectionType::Unclean => (
            partition.leader == BrokerId::NONE,
            Election::Unclean,
            RefusalKind::EligibleLeadersNotAvailable,
            "Eligible topic partition leaders are not available.",
        ),
    };
    if !is_needed {
        let why = "Leader election not needed for topic partition.";
        return Err(Refusal::new(RefusalKind::ElectionNotNeeded, why));
    }
    if records.len() >= RECORDS_PER_REQUEST_MAX {
        let why = "Excessively large number of elections per request.";
        return Err(Refusal::new(RefusalKind::PolicyViolation, why));
    }
    let rules = state.topic_rules(&topic.name);
    let mut plan = PartitionPlan::new(state, rules, (topic, partition), Passing::Nobody);
    plan.election = election;
    let record = plan.record().ok_or_else(|| Refusal::new(refusal, why))?;
    records.push(Record::PartitionChange(record));
    Ok(())
}
