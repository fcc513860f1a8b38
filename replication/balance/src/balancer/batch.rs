//! Chooses the moves of a plan that start in this round.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_replication::{BrokerId, Image};
use millrace_wire::PartitionId;

use super::history::History;
use super::survey::{Survey, is_healthy};
use super::{Action, Change, Settings};
use crate::planner::{Move, Obstacle, Plan, Reason};

/// The most leaders that change in one round.
pub(super) const LEADER_CHANGES_MAX: usize = 250;
/// The most moves in flight in the cluster, which bounds the records of a round.
const MOVES_MAX: usize = 1_000;
/// The most moves in flight to or from one node.
const NODE_MOVES_MAX: usize = 100;
/// A node may have this many moves in flight, however large they are.
const LARGE_MOVES_MAX: usize = 2;

/// A planned move that has not started.
#[derive(Debug)]
pub(super) struct QueuedMove {
    id: PartitionId,
    from: Vec<BrokerId>,
    to: Vec<BrokerId>,
    pub(super) bytes: u64,
    pub(super) reason: Reason,
}

impl QueuedMove {
    fn added(&self) -> impl Iterator<Item = BrokerId> {
        self.to.iter().copied().filter(|id| !self.from.contains(id))
    }

    /// Whether the partition still exists and is healthy.
    pub(super) fn is_healthy(&self, image: &Image) -> bool {
        let topic = image.topic_by_id(self.id.topic);
        topic.and_then(|topic| topic.partition(self.id.index)).is_some_and(is_healthy)
    }

    pub(super) fn copies(&self) -> bool {
        self.added().next().is_some()
    }
}

/// Returns the moves of a plan, the most urgent first.
pub(super) fn queue(survey: &Survey<'_>, mut moves: Vec<Move>) -> Vec<QueuedMove> {
    moves.sort_shared_by_key(|planned| planned.reason);
    let queued = moves.into_iter().map(|Move { partition, to, bytes, reason }| {
        let (topic, partition) = survey.partitions[partition];
        let from = partition.replicas.clone();
        QueuedMove { id: PartitionId::new(topic.id, partition.index), from, to, bytes, reason }
    });
    queued.collect()
}

/// The moves in flight in one direction of a node.
#[derive(Default)]
struct Transfers {
    count: usize,
    bytes: u64,
}

/// The moves in flight. A node gets as many as it can copy in two rounds, so that it is never idle.
struct InFlight {
    count: usize,
    bytes_max: u64,
    sending: BTreeMap<BrokerId, Transfers>,
    receiving: BTreeMap<BrokerId, Transfers>,
}

impl InFlight {
    /// Counts the balancer's moves in flight. A node's limit is what it can copy in two rounds.
    fn of(survey: &Survey<'_>, settings: &Settings) -> Self {
        let mut in_flight = Self {
            count: 0,
            bytes_max: settings.bytes_per_second.saturating_mul(2 * settings.interval_ms) / 1_000,
            sending: BTreeMap::new(),
            receiving: BTreeMap::new(),
        };
        for own in survey.advancing_moves() {
            let added = &own.partition.adding_replicas;
            in_flight.add(own.partition.leader, added, own.remaining / added.len() as u64);
        }
        in_flight
    }

    /// Whether a move may start that copies `size` bytes from `leader` to each of `added`. The byte
    /// limit does not apply to the first [`LARGE_MOVES_MAX`] moves of a node.
    fn admits(&self, leader: BrokerId, added: &[BrokerId], size: u64) -> bool {
        let has_capacity = |transfers: &Transfers| {
            transfers.count < LARGE_MOVES_MAX
                || (transfers.count < NODE_MOVES_MAX
                    && transfers.bytes.saturating_add(size) <= self.bytes_max)
        };
        self.count < MOVES_MAX
            && self.sending.get(&leader).is_none_or(has_capacity)
            && added.iter().all(|id| self.receiving.get(id).is_none_or(has_capacity))
    }

    /// Counts a move that copies `size` bytes from `leader` to each of `added`.
    fn add(&mut self, leader: BrokerId, added: &[BrokerId], size: u64) {
        self.count += 1;
        for id in added {
            for entry in [self.sending.entry(leader), self.receiving.entry(*id)] {
                let transfers = entry.or_default();
                transfers.count += 1;
                transfers.bytes = transfers.bytes.saturating_add(size);
            }
        }
    }
}

/// Takes the moves that can start now out of `queue`, and drops those that are outdated.
pub(super) fn start(
    queue: &mut Vec<QueuedMove>,
    survey: &mut Survey<'_>,
    history: &mut History,
    settings: &Settings,
) -> Vec<Action> {
    let image = survey.image;
    let mut in_flight = InFlight::of(survey, settings);
    let mut leader_changes = 0;
    let mut actions = Vec::new();

    for queued in std::mem::take(queue) {
        let PartitionId { topic: topic_id, index } = queued.id;
        let Some(topic) = image.topic_by_id(topic_id) else { continue };
        let Some(partition) = topic.partition(index) else { continue };
        let added: Vec<_> = queued.added().collect();
        let receivers: Vec<_> = added.iter().filter_map(|id| survey.receiver(*id)).collect();
        if partition.replicas != queued.from || receivers.len() < added.len() {
            continue;
        }

        // The partition and the disks may have grown since the plan was made.
        let size =
            survey.size(topic, partition).unwrap_or(queued.bytes / added.len().max(1) as u64);
        let nodes = &mut survey.cluster.nodes;
        if let Some(&full) = receivers.iter().find(|node| !nodes[**node].has_room(size)) {
            // The replicas that are arriving may end up on different disks.
            if in_flight.receiving.contains_key(&nodes[full].id) {
                queue.push(queued);
            }
            continue;
        }

        // A move that adds no replica copies nothing. Any move over its limit stays queued.
        if added.is_empty() && leader_changes < LEADER_CHANGES_MAX {
            leader_changes += 1;
        } else if !added.is_empty() && in_flight.admits(partition.leader, &added, size) {
            in_flight.add(partition.leader, &added, size);
        } else {
            queue.push(queued);
            continue;
        }

        for node in receivers {
            nodes[node].arriving = nodes[node].arriving.saturating_add(size);
        }
        for id in queued.from.iter().filter(|id| !queued.to.contains(id)) {
            history.observe_departure(partition.directory(*id), queued.id, size);
        }
        let bytes = size.saturating_mul(added.len() as u64);
        let change = Change::Move { to: queued.to, bytes, reason: queued.reason };
        actions.push(Action::new(topic, partition, change));
    }
    actions
}

/// Has nodes rebuild on their other disks the failed replicas that `plan` cannot move. This removes
/// the obstacles of each node that has room for one.
pub(super) fn rebuild(
    plan: &mut Plan,
    survey: &mut Survey<'_>,
    settings: &Settings,
) -> Vec<Action> {
    let mut actions = Vec::new();
    if survey.failed.is_empty() {
        return actions;
    }

    let mut in_flight = InFlight::of(survey, settings);
    count_lagging(&mut in_flight, survey);
    let moved: BTreeSet<_> = plan.moves.iter().map(|planned| planned.partition).collect_tree();
    for &(index, id) in &survey.failed {
        let (topic, partition) = survey.partitions[index];
        // An eligible leader replica could be elected while it is still empty.
        if partition.eligible_leader_replicas.contains(&id)
            || partition.is_reassigning()
            || moved.contains(&index)
            || actions.last().is_some_and(|last: &Action| last.is_for(topic, partition))
        {
            continue;
        }
        let Some((node, size)) = survey.receiver(id).zip(survey.size(topic, partition)) else {
            continue;
        };

        let node = &mut survey.cluster.nodes[node];
        let needed = node.arriving.saturating_add(size);
        if node.disks.is_empty() || !node.receiving_disks().all(|disk| disk.is_roomy(needed)) {
            continue;
        }

        plan.obstacles
            .retain(|obstacle| !matches!(obstacle, Obstacle::Replicas { node, .. } if *node == id));
        if in_flight.admits(partition.leader, &[id], size) {
            in_flight.add(partition.leader, &[id], size);
            node.arriving = needed;
            actions.push(Action::new(topic, partition, Change::Rebuild(id)));
        }
    }
    actions
}

/// Counts each lagging replica on a working disk as a full copy, because it may be an earlier rebuild.
fn count_lagging(in_flight: &mut InFlight, survey: &mut Survey<'_>) {
    for &index in &survey.unhealthy {
        let (topic, partition) = survey.partitions[index];
        let Some(size) = survey.size(topic, partition) else { continue };
        let offline = survey.image.offline_replicas(partition);

        for id in &partition.replicas {
            let is_exempt = [&partition.isr, &partition.adding_replicas, &offline]
                .iter()
                .any(|ids| ids.contains(id));
            if !is_exempt && let Some(node) = survey.receiver(*id) {
                in_flight.add(partition.leader, &[*id], size);
                let node = &mut survey.cluster.nodes[node];
                node.arriving = node.arriving.saturating_add(size);
            }
        }
    }
}
