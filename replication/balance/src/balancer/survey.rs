//! Joins the metadata, the reports and the history into the planner's input, and decides which
//! partitions must wait.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_replication::controller::automatic_move;
use millrace_replication::image::{Partition, Topic};
use millrace_replication::placement::{self, Availability};
use millrace_replication::{BrokerId, Image};
use millrace_wire::{PartitionId, Uuid};

use super::history::{History, SETTLING_ROUNDS, STUCK_ROUNDS};
use super::{Action, Cancellation, Change, Mode, Pause, Round};
use crate::cluster::{self, Cluster, Disk, Node, Role};
use crate::load::LoadReport;
use crate::planner::{FailedReplicas, Goal, Plan, Scope, plan_with_margin};

/// One of the balancer's moves in flight.
pub(super) struct OwnMove<'a> {
    topic: &'a Topic,
    pub(super) partition: &'a Partition,
    /// The bytes that its new replicas still lack.
    pub(super) remaining: u64,
    is_stuck: bool,
}

/// What the partitions place on one node.
#[derive(Default)]
struct Holdings {
    by_directory: BTreeMap<Uuid, Vec<usize>>,
    arriving: u64,
    /// The numbers of its replicas in and outside the ISR, in the partitions that have a leader.
    /// The second omits the replicas that are being added or are on a failed disk.
    in_sync: usize,
    lagging: usize,
}

/// A node that is down and has replicas of partitions with a leader.
#[derive(Clone, Copy)]
struct DownNode {
    /// The index into the cluster's nodes.
    index: usize,
    since_ms: u64,
}

/// Whether a partition has a leader, and all its replicas are in sync or being added.
pub(super) fn is_healthy(partition: &Partition) -> bool {
    let is_current =
        |node| partition.isr.contains(node) || partition.adding_replicas.contains(node);
    partition.leader != BrokerId::NONE && partition.replicas.iter().all(is_current)
}

pub(super) struct Survey<'a> {
    pub(super) image: &'a Image,
    /// The nodes are sorted by id.
    pub(super) cluster: Cluster,
    /// The metadata of each partition of `cluster`.
    pub(super) partitions: Vec<(&'a Topic, &'a Partition)>,
    pub(super) own_moves: Vec<OwnMove<'a>>,
    pub(super) pause: Option<Pause>,
    /// The indexes of the partitions that are offline or under-replicated.
    pub(super) unhealthy: Vec<usize>,
    /// The replicas whose disk has been offline for the timeout.
    pub(super) failed: FailedReplicas,
    down: Vec<DownNode>,
    /// The indexes of the running nodes that have most of their replicas out of sync.
    lagging: Vec<usize>,
    reports: BTreeMap<BrokerId, LoadReport>,
    holdings: BTreeMap<BrokerId, Holdings>,
    /// The nodes that have stopped so recently that the moves to them may wait.
    restarting: BTreeSet<BrokerId>,
}

impl<'a> Survey<'a> {
    /// Describes the cluster from a round's image and load reports, and updates `history`.
    pub(super) fn take(round: &'a Round, history: &mut History) -> Self {
        let image = &*round.image;
        let reports = image.live_brokers().filter_map(|broker| {
            Some((broker.id, LoadReport::decode(round.reports.get(&broker.id)?)?))
        });
        let mut survey = Self {
            image,
            cluster: Cluster::default(),
            partitions: Vec::with_capacity(image.partition_count()),
            own_moves: Vec::new(),
            pause: None,
            unhealthy: Vec::new(),
            failed: FailedReplicas::new(),
            down: Vec::new(),
            lagging: Vec::new(),
            reports: reports.collect_tree(),
            holdings: BTreeMap::new(),
            restarting: BTreeSet::new(),
        };

        history.begin_round();
        for (number, topic) in image.topics().enumerate() {
            for partition in topic.partitions() {
                survey.check_replicas(partition, round, history);
                survey.add_partition(number, topic, partition, history);
            }
        }
        if !survey.unhealthy.is_empty() && survey.unhealthy.len() == survey.partitions.len() {
            survey.pause = Some(Pause::UnderReplicated);
        }
        survey.add_nodes(round, history);
        survey
    }

    /// Records the state of the replicas of the partition that is added next.
    fn check_replicas(&mut self, partition: &Partition, round: &Round, history: &mut History) {
        let index = self.partitions.len();
        if !is_healthy(partition) {
            self.unhealthy.push(index);
        }
        if partition.leader == BrokerId::NONE {
            return;
        }

        for &node in &partition.replicas {
            let holdings = self.holdings.entry(node).or_default();
            let directory = partition.directory(node);
            if partition.isr.contains(&node) {
                holdings.in_sync += 1;
            } else if self.image.broker(node).is_some_and(|broker| !broker.is_online(directory)) {
                let offline_ms = history.observe_failed_disk(node, directory, round.now_ms);
                if offline_ms >= round.settings.down_timeout_ms {
                    self.failed.insert((index, node));
                }
            } else if !partition.adding_replicas.contains(&node) {
                holdings.lagging += 1;
            }
        }
    }

    /// Adds a partition with the replicas that it has once its move has ended. This also updates
    /// the nodes' holdings, the balancer's moves in flight and the reason to pause.
    fn add_partition(
        &mut self,
        topic_number: usize,
        topic: &'a Topic,
        partition: &'a Partition,
        history: &mut History,
    ) {
        let id = PartitionId::new(topic.id, partition.index);
        // A replica that a report does not list was created after it.
        let load_on = |node: &BrokerId| {
            Some(self.reports.get(node)?.replicas.get(&id).copied().unwrap_or_default())
        };
        let bytes = partition.isr.iter().filter_map(load_on).map(|load| load.bytes).max();
        let sample = load_on(&partition.leader).map(|load| load.traffic);
        let traffic = history.observe_traffic(id, partition.leader, sample);
        history.observe_size(id, bytes);
        let size = bytes.unwrap_or(0);

        let mut replicas = Vec::with_capacity(partition.replicas.len());
        let mut remaining: u64 = 0;
        for node in &partition.replicas {
            let directory = partition.directory(*node);
            let holdings = self.holdings.entry(*node).or_default();
            if partition.removing_replicas.contains(node) {
                history.observe_departure(directory, id, size);
                continue;
            }

            replicas.push(*node);
            holdings.by_directory.entry(directory).or_default().push(self.partitions.len());
            if partition.adding_replicas.contains(node) {
                let missing = size.saturating_sub(load_on(node).unwrap_or_default().bytes);
                holdings.arriving = holdings.arriving.saturating_add(missing);
                remaining = remaining.saturating_add(missing);
            }
        }

        if automatic_move::is_in_flight(self.image, &topic.name, partition) {
            // The progress on a node that sends no reports is unknown.
            let mut adding = partition.adding_replicas.iter();
            let copied = adding.try_fold(0, |sum, node| load_on(node)?.bytes.checked_add(sum));
            let is_stuck =
                copied.is_some_and(|copied| history.observe_move(id, Some(copied)) >= STUCK_ROUNDS);
            self.own_moves.push(OwnMove { topic, partition, remaining, is_stuck });
        } else if partition.is_reassigning() && history.observe_move(id, None) < SETTLING_ROUNDS {
            self.pause.get_or_insert(Pause::OtherMoves);
        }

        let is_pinned = partition.leader == BrokerId::NONE || partition.is_reassigning();
        let described =
            cluster::Partition { topic: topic_number, replicas, bytes, traffic, is_pinned };
        self.cluster.partitions.push(described);
        self.partitions.push((topic, partition));
    }

    /// Adds the nodes, and pauses the balancer if their states require it. All partitions must have
    /// been added, because this consumes the holdings.
    fn add_nodes(&mut self, round: &Round, history: &mut History) {
        let drained = placement::drained_nodes(self.image);
        let epochs: BTreeMap<_, _> =
            self.image.live_brokers().map(|broker| (broker.id, broker.epoch)).collect_tree();

        // A replica may be assigned to a node that is not registered, as after a restore.
        let absent = |&id| (id, Node::unregistered(id));
        let mut nodes: BTreeMap<_, _> = self.holdings.keys().map(absent).collect_tree();
        for node in placement::nodes(self.image, &round.full_dirs) {
            let placement::Node { id, rack, availability, .. } = node;
            nodes.insert(id, Node { rack, availability, ..Node::new(id) });
        }

        for (id, mut node) in nodes {
            let presence = history.observe_node(id, epochs.get(&id).copied(), round.now_ms);
            let holdings = self.holdings.remove(&id).unwrap_or_default();
            let index = self.cluster.nodes.len();
            if drained.contains(&id) {
                node.role = Role::Drained;
            }
            if presence.rounds < SETTLING_ROUNDS {
                self.pause.get_or_insert(Pause::Settling);
            }

            if epochs.contains_key(&id) {
                if holdings.lagging > holdings.in_sync {
                    self.lagging.push(index);
                }
                self.add_disks(&mut node, holdings, history);
            } else {
                node.availability = Availability::Down;
                if round.now_ms - presence.since_ms >= round.settings.down_timeout_ms {
                    node.role = Role::Leaving;
                } else if presence.rounds < SETTLING_ROUNDS {
                    self.restarting.insert(id);
                }
                // A node with nothing to replace may stay registered for ever.
                if holdings.in_sync + holdings.lagging > 0 {
                    self.down.push(DownNode { index, since_ms: presence.since_ms });
                }
            }
            self.cluster.nodes.push(node);
        }
    }

    fn plan(&self, scope: Scope, margin_bytes: u64) -> Plan {
        let goal = Goal { scope, replicas_min: 1, is_manual: false };
        plan_with_margin(&self.cluster, &self.failed, goal, margin_bytes)
    }

    /// Replaces the partitions' current sizes with their peaks, and plans the optional moves.
    pub(super) fn plan_balance(&mut self, history: &History) -> Plan {
        let mut uncertainty: u64 = 0;
        for (described, (topic, partition)) in
            self.cluster.partitions.iter_mut().zip(&self.partitions)
        {
            if let Some(peak) = history.peak_size(PartitionId::new(topic.id, partition.index)) {
                described.bytes = Some(peak.bytes());
                uncertainty += peak.uncertainty() * described.replicas.len() as u64;
            }
        }

        // The mean may be too low by this much, so a node whose peaks are known looks too full.
        let margin_bytes = uncertainty / self.cluster.nodes.len().max(1) as u64;
        self.plan(Scope::Balance, margin_bytes)
    }

    /// Plans the repairs, and pauses balancing while a node that is down may return.
    ///
    /// Nodes that fail within `timeout_ms` of each other may only be cut off, so they keep their
    /// replicas. A lost node from which nothing can move does not count, or it would block all later
    /// repairs.
    pub(super) fn plan_repairs(&mut self, timeout_ms: u64) -> Plan {
        let plan = self.plan(Scope::Repair, 0);
        let Cluster { nodes, partitions } = &mut self.cluster;
        let mut vacated = BTreeSet::<BrokerId>::new();
        for planned in &plan.moves {
            let replicas = partitions[planned.partition].replicas.iter();
            vacated.extend(replicas.filter(|id| !planned.to.contains(id)));
        }

        let is_lost = |down: &DownNode| nodes[down.index].role == Role::Leaving;
        self.down.retain(|down| !is_lost(down) || vacated.contains(&nodes[down.index].id));
        let is_in_outage = |down: &DownNode| {
            let mut others = self.down.iter().filter(|other| other.index != down.index);
            others.any(|other| other.since_ms.abs_diff(down.since_ms) < timeout_ms)
        };
        let mut awaited = self.down.clone();
        awaited.retain(|down| !is_lost(down) || is_in_outage(down));
        match awaited[..] {
            [] => {}
            [only] => self.pause = Some(Pause::Restarting(nodes[only.index].id)),
            _ => self.pause = Some(Pause::Outage(awaited.len())),
        }

        awaited.retain(is_lost);
        if awaited.is_empty() {
            return plan;
        }
        for down in awaited {
            nodes[down.index].role = Role::Member;
        }
        self.plan(Scope::Repair, 0)
    }

    /// Keeps optional moves away from unhealthy partitions, and from nodes that cannot keep up.
    pub(super) fn exclude_unhealthy(&mut self) {
        for &index in &self.unhealthy {
            self.cluster.partitions[index].is_pinned = true;
        }
        for &index in &self.lagging {
            self.cluster.nodes[index].availability = Availability::Down;
        }
    }

    /// Returns the balancer's moves that can be expected to end. Nothing may wait for the others.
    pub(super) fn advancing_moves(&self) -> impl Iterator<Item = &OwnMove<'a>> {
        self.own_moves.iter().filter(|own| own.partition.leader != BrokerId::NONE && !own.is_stuck)
    }

    /// Gives a running node its reported disks. If it has no report, the balancer pauses.
    fn add_disks(&mut self, node: &mut Node, mut holdings: Holdings, history: &History) {
        node.arriving = holdings.arriving;
        let Some(report) = self.reports.get(&node.id) else {
            self.pause.get_or_insert(Pause::NoReport(node.id));
            return;
        };

        let broker = self.image.broker(node.id);
        let cordoned = broker.and_then(|broker| broker.cordoned_log_dirs.as_deref());
        node.disks.extend(report.disks.iter().map(|disk| Disk {
            total: disk.total,
            free: disk.free,
            leaving: history.departing_bytes(disk.id),
            is_cordoned: cordoned.is_some_and(|ids| ids.contains(&disk.id)),
            partitions: holdings.by_directory.remove(&disk.id).unwrap_or_default(),
        }));
    }

    /// Returns the index of a node in the cluster, if it may receive replicas.
    pub(super) fn receiver(&self, id: BrokerId) -> Option<usize> {
        let index = self.cluster.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        (self.cluster.nodes[index].availability == Availability::Open).then_some(index)
    }

    /// Returns the current size of a partition's replica on its leader, if that is known.
    pub(super) fn size(&self, topic: &Topic, partition: &Partition) -> Option<u64> {
        let report = self.reports.get(&partition.leader)?;
        Some(report.replicas.get(&PartitionId::new(topic.id, partition.index))?.bytes)
    }

    /// Returns the actions that end the moves which should not or cannot finish.
    pub(super) fn cancellations(&self, mode: Mode) -> Vec<Action> {
        let is_unfit =
            |id: &&BrokerId| self.receiver(**id).is_none() && !self.restarting.contains(id);

        let actions = self.own_moves.iter().filter_map(|own| {
            let Partition { adding_replicas, isr, .. } = own.partition;
            // Cancelling must not discard a complete replica if at most one other is in sync.
            let is_relied_on = adding_replicas.iter().any(|id| isr.contains(id))
                && isr.iter().filter(|id| !adding_replicas.contains(id)).count() < 2;
            let cause = if is_relied_on || own.partition.leader == BrokerId::NONE {
                return None;
            } else if mode != Mode::On {
                Cancellation::Disabled
            } else if let Some(id) = adding_replicas.iter().find(is_unfit) {
                Cancellation::Destination(*id)
            } else if own.is_stuck {
                Cancellation::Stuck
            } else {
                return None;
            };
            Some(Action::new(own.topic, own.partition, Change::Cancel(cause)))
        });
        actions.collect()
    }
}
