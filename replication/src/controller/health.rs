//! Gives each broker a verdict from the reports in all heartbeats.
//!
//! | Trouble | Evidence | It is fenced if | Otherwise it |
//! | --- | --- | --- | --- |
//! | Sick | It reports that it is stalled or unreachable. | Each of its partitions has another healthy leader. | Leaves those ISRs that have one. |
//! | Silent | Its heartbeat is overdue, and two brokers find it late or unreachable. | Each of its ISRs can spare it. | Loses the leaderships that can spare it. |
//! | Slow | Two leaders have found it late again and again. | Never, because it could not show that it has recovered. | Likewise. |
//!
//! A silent or slow broker keeps its leaderships while it holds a lease (`leases.rs`).

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_wire::PartitionId;

use super::cluster_state::ClusterState;
use super::leaderships::{fence_broker, plan_broker_partitions, plan_partitions};
use super::partition_plan::BrokerTransition;
use crate::image::{Image, Partition};
use crate::isr::slow::{LASTING_DELAYS, SlowFollower, can_spare};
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
    /// The followers that the broker keeps out of its ISRs.
    pub slow_followers: Vec<SlowFollower>,
    /// The broker's log directories that are nearly full.
    pub full_dirs: FullDirs,
}

/// The latest report of each broker, with the broker epoch of its sender.
pub(super) type HealthReports = BTreeMap<BrokerId, (i64, HealthReport)>;

/// Why a broker cannot do its work. The module's documentation has the evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// It sends heartbeats, but has a stalled disk or shard or cannot be reached.
    Sick,
    /// It responds to no node.
    Silent,
    /// It keeps delaying the writes of other leaders.
    Slow,
}

/// What the controller does with a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It keeps its work.
    Keep,
    /// It stays unfenced, and other replicas lead as far as they can.
    MoveLeaderships(Trouble),
    /// It loses all of its work.
    Fence,
}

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
        reports.flat_map(|report| &report.full_dirs).copied().collect_tree()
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

    /// Whether several live brokers find this one late, and have seen at least `delays` of its delays end.
    pub(super) fn is_late(&self, broker: BrokerId, delays: i8) -> bool {
        let names_broker = |slow: &SlowFollower| slow.id == broker && slow.delays >= delays;
        let reporters = self.health.iter().filter(|(reporter, (_, report))| {
            report.slow_followers.iter().any(names_broker)
                && self.is_live(**reporter)
                && self.health_of(**reporter).is_some()
        });
        reporters.count() >= REPORTERS_MIN
    }

    /// Returns a broker's trouble. `is_overdue` refers to its heartbeat. O(brokers).
    pub fn trouble(&self, broker: BrokerId, is_overdue: bool) -> Option<Trouble> {
        let is_unreachable = || {
            self.is_unreachable(broker) && witnesses(self.image(), broker).count() >= REPORTERS_MIN
        };

        if self.is_sick(broker) {
            Some(Trouble::Sick)
        } else if is_overdue && (self.is_late(broker, 0) || is_unreachable()) {
            Some(Trouble::Silent)
        } else {
            self.is_late(broker, LASTING_DELAYS).then_some(Trouble::Slow)
        }
    }

    /// Returns the verdict on a broker. O(its replicas), if it has trouble.
    pub fn verdict(&self, broker: BrokerId, trouble: Option<Trouble>) -> Verdict {
        match trouble {
            None => Verdict::Keep,
            Some(Trouble::Sick) if !self.is_indispensable(broker) => Verdict::Fence,
            Some(Trouble::Silent) if self.can_fence_early(broker) => Verdict::Fence,
            Some(trouble) => Verdict::MoveLeaderships(trouble),
        }
    }

    /// Whether each replicated partition keeps two replicas in its ISR, and `min.insync.replicas`,
    /// if the broker is fenced.
    fn can_fence_early(&self, broker: BrokerId) -> bool {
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
    fn is_indispensable(&self, broker: BrokerId) -> bool {
        let mut partitions =
            self.replicas.replicas_of(broker).filter_map(|key| self.partition(key));
        partitions.any(|(_, partition)| self.has_no_substitute(partition, broker))
    }
}

/// Returns the records that carry out a verdict.
pub fn plan_verdict(state: &ClusterState, broker: BrokerId, verdict: Verdict) -> Vec<Record> {
    match verdict {
        Verdict::Keep => Vec::new(),
        Verdict::Fence => fence_broker(state, broker),
        Verdict::MoveLeaderships(Trouble::Silent | Trouble::Slow) => plan_handover(state, broker),
        // A sick broker fetches nothing, so it also leaves the ISRs in which it follows.
        Verdict::MoveLeaderships(Trouble::Sick) => {
            plan_broker_partitions(state, broker, BrokerTransition::Stopped(broker), |partition| {
                partition.isr.contains(&broker) && !state.has_no_substitute(partition, broker)
            })
        }
    }
}

/// Returns the records that move a broker's leaderships, and remove it from those ISRs. It keeps the
/// partitions that cannot spare it, or that have another replica with trouble.
fn plan_handover(state: &ClusterState, broker: BrokerId) -> Vec<Record> {
    let is_movable = |key: &PartitionId| {
        let Some((topic, partition)) = state.partition(*key) else { return false };
        let replicas = partition.replicas.iter().copied();
        let is_fit =
            |id| state.can_lead(partition, id) && !state.is_late(id, 0) && !state.is_sick(id);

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
