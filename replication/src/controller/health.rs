//! Takes the work away from a sick broker: one that sends heartbeats, but has a stalled disk or shard
//! or cannot be reached.
//!
//! A sick broker is fenced, unless a partition has no healthy replica that could lead. It then stays
//! unfenced for that partition, and leaves every ISR that has a healthy member.
//!
//! A *slow* broker is one that several leaders keep out of their ISRs. It stays unfenced, and loses
//! the leaderships of the partitions that can spare it.

use std::collections::BTreeMap;

use millrace_wire::PartitionId;

use super::cluster_state::ClusterState;
use super::leaderships::{plan_broker_partitions, plan_partitions};
use super::partition_plan::BrokerTransition;
use crate::image::{Image, Partition};
use crate::isr::slow::can_spare;
use crate::placement::FullDirs;
use crate::record::Record;
use crate::types::BrokerId;

/// The most brokers that check whether one broker can be reached.
const WITNESSES_MAX: usize = 3;
/// This many brokers must have trouble with another one. With fewer, a link may be at fault.
const REPORTERS_MIN: usize = 2;

/// What a broker repeats in each heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthReport {
    /// Whether the broker asks to be relieved of its work.
    pub is_sick: bool,
    /// The brokers that do not respond to this one, among those for which it is a witness.
    pub unreachable: Vec<BrokerId>,
    /// The broker's log directories that are nearly full.
    pub full_dirs: FullDirs,
}

/// The latest report of each broker, with the broker epoch of its sender.
pub(super) type HealthReports = BTreeMap<BrokerId, (i64, HealthReport)>;

/// The followers that each broker finds slow, with the broker epoch of the sender. No list is empty.
pub(super) type SlowReports = BTreeMap<BrokerId, (i64, Vec<BrokerId>)>;

/// Returns the brokers that check whether `target` can be reached: the next live ones by id.
pub fn witnesses(image: &Image, target: BrokerId) -> impl Iterator<Item = BrokerId> {
    let live = || image.live_brokers().map(|broker| broker.id);
    let higher = live().filter(move |id| *id > target);
    higher.chain(live().filter(move |id| *id < target)).take(WITNESSES_MAX)
}

/// Whether fencing `broker` could leave the partition without a leader. `can_lead` selects the other
/// ISR members that may take over.
pub fn depends_on(
    partition: &Partition,
    broker: BrokerId,
    can_lead: impl Fn(BrokerId) -> bool,
) -> bool {
    if partition.leader == BrokerId::NONE {
        return partition.replicas.contains(&broker);
    }
    partition.isr.contains(&broker)
        && !partition.isr.iter().any(|id| *id != broker && can_lead(*id))
}

impl ClusterState {
    /// Replaces a broker's report, unless it comes from a process other than the registered one.
    pub fn set_health(&mut self, broker: BrokerId, epoch: i64, report: HealthReport) {
        if self.image().broker(broker).is_some_and(|registered| registered.epoch == epoch) {
            self.health.insert(broker, (epoch, report));
        }
    }

    /// Returns a broker's last report, unless an earlier process of the broker sent it.
    fn health_of(&self, broker: BrokerId) -> Option<&HealthReport> {
        let (epoch, report) = self.health.get(&broker)?;
        (self.image().broker(broker)?.epoch == *epoch).then_some(report)
    }

    /// Returns the log directories that are nearly full. Apache Kafka and earlier versions report none.
    pub fn full_dirs(&self) -> FullDirs {
        let reports = self.health.keys().filter_map(|broker| self.health_of(*broker));
        reports.flat_map(|report| &report.full_dirs).copied().collect()
    }

    /// Whether the broker's last report declares it sick.
    pub fn is_sick(&self, broker: BrokerId) -> bool {
        self.health_of(broker).is_some_and(|report| report.is_sick)
    }

    /// Whether the broker has witnesses, and none of them reaches it. Apache Kafka and earlier versions
    /// report nothing in their heartbeats, and so count as reaching it.
    ///
    /// A new controller has no heartbeats yet. That must not make a sick broker look reachable again.
    pub fn is_unreachable(&self, broker: BrokerId) -> bool {
        let is_sick = self.is_sick(broker);
        let fails_to_reach = |witness| {
            self.health_of(witness).map_or(is_sick, |report| report.unreachable.contains(&broker))
        };

        let mut witnesses = witnesses(self.image(), broker).peekable();
        witnesses.peek().is_some() && witnesses.all(fails_to_reach)
    }

    /// Replaces the followers that a broker finds slow, unless another process is registered.
    pub fn set_slow_followers(&mut self, broker: BrokerId, epoch: i64, followers: Vec<BrokerId>) {
        if self.image().broker(broker).is_none_or(|registered| registered.epoch != epoch) {
            return;
        }

        if followers.is_empty() {
            self.slow.remove(&broker);
        } else {
            self.slow.insert(broker, (epoch, followers));
        }
    }

    /// Whether several live brokers find this one slow.
    pub fn is_slow(&self, broker: BrokerId) -> bool {
        let reporters = self.slow.iter().filter(|(reporter, (epoch, followers))| {
            let registered = self.image().broker(**reporter);
            followers.contains(&broker)
                && registered.is_some_and(|reporter| reporter.is_live() && reporter.epoch == *epoch)
        });
        reporters.count() >= REPORTERS_MIN
    }

    /// Whether several brokers confirm that a broker without heartbeats does not respond.
    pub fn is_confirmed_silent(&self, broker: BrokerId) -> bool {
        self.is_slow(broker)
            || self.is_unreachable(broker)
                && witnesses(self.image(), broker).count() >= REPORTERS_MIN
    }

    /// Whether each replicated partition keeps two replicas in its ISR, and `min.insync.replicas`,
    /// if the broker is fenced.
    pub fn can_fence_early(&self, broker: BrokerId) -> bool {
        let mut partitions =
            self.replicas.replicas_of(broker).filter_map(|key| self.partition(key));
        partitions.all(|(topic, partition)| {
            partition.replicas.len() == 1
                || !partition.isr.contains(&broker)
                || partition.isr.len() > self.topic_rules(&topic.name).min_isr.of(partition).max(2)
        })
    }

    fn has_no_substitute(&self, partition: &Partition, broker: BrokerId) -> bool {
        depends_on(partition, broker, |id| self.can_lead(partition, id) && !self.is_sick(id))
    }

    /// Whether a sick broker must be unfenced for the sake of some partition.
    pub(super) fn is_indispensable(&self, broker: BrokerId) -> bool {
        let mut partitions =
            self.replicas.replicas_of(broker).filter_map(|key| self.partition(key));
        partitions.any(|(_, partition)| self.has_no_substitute(partition, broker))
    }
}

/// Returns the records that remove a sick broker from each ISR that has a healthy member.
pub fn plan_handover(state: &ClusterState, broker: BrokerId) -> Vec<Record> {
    if !state.is_sick(broker) {
        return Vec::new();
    }
    plan_broker_partitions(state, broker, BrokerTransition::Stopped(broker), |partition| {
        partition.isr.contains(&broker) && !state.has_no_substitute(partition, broker)
    })
}

/// Returns the records that move the leaderships of a slow or silent broker, and remove it from those
/// ISRs. It keeps the partitions that cannot spare it, or that have another slow replica.
pub fn plan_slow_handover(state: &ClusterState, broker: BrokerId) -> Vec<Record> {
    let is_movable = |key: &PartitionId| {
        let Some((topic, partition)) = state.partition(*key) else { return false };
        let replicas = partition.replicas.iter().copied();
        let is_fit = |id| state.can_lead(partition, id) && !state.is_slow(id) && !state.is_sick(id);

        partition.leader == broker
            && replicas.clone().all(|id| id == broker || is_fit(id))
            && can_spare(
                replicas,
                &partition.isr,
                broker,
                state.topic_rules(&topic.name).min_isr.of(partition),
            )
    };

    if !state.replicas.leads(broker) {
        return Vec::new();
    }
    let partitions = state.replicas.replicas_of(broker).filter(is_movable);
    plan_partitions(state, BrokerTransition::Stopped(broker), None, partitions).collect()
}
