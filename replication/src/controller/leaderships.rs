//! Leader and ISR changes when a broker is fenced or unfenced, and periodic leader elections.

use millrace_wire::PartitionId;

use super::cluster_state::{ClusterState, TopicRules};
use super::partition_plan::{BrokerTransition, Election, PartitionPlan};
use crate::image::Partition;
use crate::record::{BrokerRegistrationChangeRecord, Record};
use crate::types::BrokerId;

/// The maximum number of elections in one round of leader balancing. Kafka has the same limit.
pub(crate) const ELECTIONS_PER_BALANCE_MAX: usize = 1000;

/// Returns the change records for `partitions` after a broker state change or an election.
///
/// `partitions` should be grouped by topic, so that each topic's settings are looked up once.
pub(super) fn plan_partitions(
    state: &ClusterState,
    transition: BrokerTransition,
    election: Option<Election>,
    partitions: impl Iterator<Item = PartitionId>,
) -> impl Iterator<Item = Record> {
    let mut cached: Option<(millrace_wire::Uuid, TopicRules)> = None;
    let changes = partitions.filter_map(move |key| {
        let (topic, partition) = state.partition(key)?;
        let rules = match cached {
            Some((id, rules)) if id == topic.id => rules,
            Some(_) | None => state.topic_rules(&topic.name),
        };
        cached = Some((topic.id, rules));

        let mut plan = PartitionPlan::with_rules(state, rules, topic, partition, transition);
        plan.election = election.unwrap_or(plan.election);
        plan.record()
    });
    changes.flat_map(|change| super::tier::with_suspected_loss(state.image(), change))
}

/// Returns the records for a broker that stops serving. It leaves every ISR that has other members,
/// and those take over its leaderships.
pub(super) fn plan_leave(state: &ClusterState, broker: BrokerId) -> Vec<Record> {
    let is_in_isr = |partition: &Partition| partition.isr.contains(&broker);
    plan_broker_partitions(state, broker, BrokerTransition::Stopped(broker), is_in_isr)
}

/// Like `plan_leave`, but for a broker that may have lost data. It also leaves the ELR.
pub(super) fn plan_loss(state: &ClusterState, broker: BrokerId) -> Vec<Record> {
    plan_broker_partitions(state, broker, BrokerTransition::LostData(broker), |partition| {
        partition.isr.contains(&broker) || partition.eligible_leader_replicas.contains(&broker)
    })
}

/// Returns the change records for those of a broker's partitions that `is_selected` accepts.
pub(super) fn plan_broker_partitions(
    state: &ClusterState,
    broker: BrokerId,
    transition: BrokerTransition,
    is_selected: impl Fn(&Partition) -> bool,
) -> Vec<Record> {
    plan_partitions(state, transition, None, state.partitions_of(broker, is_selected)).collect()
}

/// Returns the records that fence a broker whose session has expired. Other replicas take over its
/// leaderships, and it is no longer advertised to clients.
pub fn fence_broker(state: &ClusterState, broker: BrokerId) -> Vec<Record> {
    let Some(registration) =
        state.image().broker(broker).filter(|registration| !registration.fenced)
    else {
        return Vec::new();
    };

    let mut records = plan_leave(state, broker);
    let epoch = registration.epoch;
    let fenced = BrokerRegistrationChangeRecord::FENCE;
    records.push(BrokerRegistrationChangeRecord { fenced, ..unchanged(broker, epoch) }.into());
    records
}

/// Returns the records that unfence a broker and elect it in the leaderless partitions it may lead.
pub(super) fn unfence_broker(state: &ClusterState, broker: BrokerId, epoch: i64) -> Vec<Record> {
    let fenced = BrokerRegistrationChangeRecord::UNFENCE;
    let change = BrokerRegistrationChangeRecord { fenced, ..unchanged(broker, epoch) };
    let waiting = state.replicas.leaderless();
    let own = waiting.filter(|key| {
        state.partition(*key).is_some_and(|(_, partition)| partition.replicas.contains(&broker))
    });
    let elected = plan_partitions(state, BrokerTransition::Unfenced(broker), None, own);
    std::iter::once(change.into()).chain(elected).collect()
}

/// Returns a registration change record with no changes, for the caller to fill in.
pub(super) const fn unchanged(broker: BrokerId, epoch: i64) -> BrokerRegistrationChangeRecord {
    BrokerRegistrationChangeRecord {
        broker_id: broker,
        broker_epoch: epoch,
        fenced: 0,
        in_controlled_shutdown: 0,
        log_dirs: Vec::new(),
        cordoned_log_dirs: None,
    }
}

/// Moves leadership back to preferred replicas, for `auto.leader.rebalance.enable`.
///
/// It returns at most [`ELECTIONS_PER_BALANCE_MAX`] records. If the limit is reached, more
/// elections may be pending.
pub fn plan_leader_balance(state: &ClusterState) -> Vec<Record> {
    let topics = state.image().topics();
    let displaced = topics.flat_map(|topic| {
        let is_displaced = |partition: &&Partition| {
            partition.leader != BrokerId::NONE
                && partition.replicas.first() != Some(&partition.leader)
        };
        topic
            .partitions()
            .filter(is_displaced)
            .map(|partition| PartitionId::new(topic.id, partition.index))
    });
    let elected =
        plan_partitions(state, BrokerTransition::None, Some(Election::Preferred), displaced);
    elected.take(ELECTIONS_PER_BALANCE_MAX).collect()
}

/// Elects leaders for leaderless partitions, uncleanly if the topic allows it. It runs every
/// `unclean.leader.election.interval.ms`, because that setting may have been enabled after the
/// leader was lost.
pub fn plan_unclean_elections(state: &ClusterState) -> Vec<Record> {
    let waiting = state.replicas.leaderless();
    plan_partitions(state, BrokerTransition::None, None, waiting)
        .take(ELECTIONS_PER_BALANCE_MAX)
        .collect()
}
