//! The planned replicas of each partition, and the rules that every change of them obeys.
//!
//! Nodes, racks, topics and partitions are indexes here.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_collections::CollectTree as _;
use millrace_replication::placement::{Availability, assumed_racks};

use super::{FailedReplicas, Goal, Move, Reason, Scope};
use crate::cluster::{Cluster, Disk, Node, ROOMY_PERCENT, Role};

/// Replicas leave a disk that is at least this full.
pub(super) const FILLING_PERCENT: u64 = 80;
/// A disk that is fuller than another by less than this many points counts as equally full.
const SIMILAR_PERCENT: u64 = 2;

/// The disk space of a node during the plan.
struct Space<'a> {
    /// The file systems that may get a new replica.
    disks: Vec<&'a Disk>,
    arriving: u64,
    /// Moves run concurrently, so these bytes make no room for others.
    departing: u64,
}

impl<'a> Space<'a> {
    fn of(node: &'a Node) -> Self {
        let mut disks: Vec<_> = node.receiving_disks().collect();
        // Directories with equal figures may share a file system.
        disks.sort_by_key(|disk| (disk.total, disk.free));
        disks.dedup_by_key(|disk| (disk.total, disk.free));
        Self { disks, arriving: node.arriving, departing: 0 }
    }

    fn per_disk(&self, bytes: u64) -> u64 {
        bytes / self.disks.len().max(1) as u64
    }
}

pub(super) struct Layout<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) goal: Goal,
    failed: &'a FailedReplicas,
    /// The cluster's nodes, followed by the unregistered ones that have replicas.
    pub(super) nodes: Vec<Node>,
    /// The rack of each node.
    pub(super) racks: Vec<usize>,
    pub(super) topics: Vec<Range<usize>>,
    pub(super) sizes: Vec<u64>,
    spaces: Vec<Space<'a>>,
    replicas: Vec<Vec<usize>>,
    reasons: Vec<Option<Reason>>,
    /// A compact copy, because cache misses dominate the search.
    pinned: Vec<bool>,
}

impl<'a> Layout<'a> {
    /// Builds the planner's working copy of the cluster, in which nodes and racks are indexes.
    pub(super) fn new(cluster: &'a Cluster, failed: &'a FailedReplicas, goal: Goal) -> Self {
        let mut nodes = cluster.nodes.clone();
        let mut spaces: Vec<_> = cluster.nodes.iter().map(Space::of).collect();
        let mut indexes: BTreeMap<_, _> = nodes.iter().map(|node| node.id).zip(0..).collect_tree();

        // An unregistered node loses its replicas, unless the plan only drains other nodes.
        let role = if goal.scope == Scope::Drain { Role::Drained } else { Role::Leaving };
        let mut index_of = |id| {
            *indexes.entry(id).or_insert_with(|| {
                nodes.push(Node { role, ..Node::unregistered(id) });
                spaces.push(Space { disks: Vec::new(), arriving: 0, departing: 0 });
                nodes.len() - 1
            })
        };
        let lists = cluster.partitions.iter().map(|partition| &partition.replicas);
        let replicas = lists.map(|ids| ids.iter().copied().map(&mut index_of).collect()).collect();

        let registered = cluster.nodes.iter().filter(|node| node.is_registered);
        let names = assumed_racks(registered.map(|node| (node.id, node.rack.as_deref())));
        // A rack has the index of its first node.
        let mut by_name = BTreeMap::new();
        let racks = nodes.iter().zip(0..);
        let racks = racks
            .map(|(node, index)| *by_name.entry(names.get(&node.id)).or_insert(index))
            .collect();

        Self {
            cluster,
            goal,
            failed,
            nodes,
            racks,
            topics: cluster.topics(),
            sizes: cluster.estimate(|partition| partition.bytes),
            spaces,
            pinned: cluster.partitions.iter().map(|partition| partition.is_pinned).collect(),
            replicas,
            reasons: vec![None; cluster.partitions.len()],
        }
    }

    pub(super) fn replicas(&self, partition: usize) -> &[usize] {
        &self.replicas[partition]
    }

    pub(super) fn is_pinned(&self, partition: usize) -> bool {
        self.pinned[partition]
    }

    /// Whether the node's replica was on a failed disk. Assigning it there again would change nothing.
    pub(super) fn has_failed(&self, partition: usize, node: usize) -> bool {
        self.failed.contains(&(partition, self.nodes[node].id))
    }

    /// Returns why a replica must leave its node, if it must.
    pub(super) fn reason_to_leave(&self, partition: usize, node: usize) -> Option<Reason> {
        let id = self.nodes[node].id;
        if self.nodes[node].role == Role::Leaving {
            Some(Reason::Leaving(id))
        } else if self.goal.scope != Scope::Drain && self.has_failed(partition, node) {
            Some(Reason::FailedDisk(id))
        } else {
            None
        }
    }

    pub(super) fn is_changed(&self, partition: usize) -> bool {
        self.reasons[partition].is_some()
    }

    /// Whether the node had a replica before the plan. Any other can be redirected at no cost.
    pub(super) fn had_replica(&self, partition: usize, node: usize) -> bool {
        self.cluster.partitions[partition].replicas.contains(&self.nodes[node].id)
    }

    /// Returns the number of the partition's replicas in the rack of `node`.
    pub(super) fn replicas_in_rack(&self, partition: usize, node: usize) -> usize {
        let replicas = self.replicas[partition].iter();
        replicas.filter(|other| self.racks[**other] == self.racks[node]).count()
    }

    /// Whether a replica can move without concentrating the partition in a rack.
    pub(super) fn keeps_racks(&self, partition: usize, from: usize, to: usize) -> bool {
        self.racks[from] == self.racks[to]
            || self.replicas_in_rack(partition, to) < self.replicas_in_rack(partition, from)
    }

    /// Whether a move leaves the partition in fewer racks.
    pub(super) fn loses_rack(&self, partition: usize, from: usize, to: usize) -> bool {
        if self.replicas_in_rack(partition, from) > 1 || self.keeps_racks(partition, from, to) {
            return false;
        }

        // An unregistered node may have been in any rack of a member.
        let is_in_unused_rack = |node: usize| {
            self.nodes[node].role == Role::Member && self.replicas_in_rack(partition, node) == 0
        };
        self.nodes[from].is_registered || (0..self.nodes.len()).any(is_in_unused_rack)
    }

    /// Whether each disk that may get a replica stays below `percent` with `bytes` more.
    pub(super) fn stays_below(&self, node: usize, bytes: u64, percent: u64) -> bool {
        let space = &self.spaces[node];
        let added = space.per_disk(space.arriving).saturating_add(bytes);
        space.disks.iter().all(|disk| {
            disk.used().saturating_add(added) < (disk.total / 100).saturating_mul(percent)
        })
    }

    /// Whether the node is known to stay roomy with `bytes` more, so that it can relieve another.
    pub(super) fn is_roomy(&self, node: usize, bytes: u64) -> bool {
        !self.spaces[node].disks.is_empty() && self.stays_below(node, bytes, ROOMY_PERCENT)
    }

    /// Whether the placement rule gives the node `bytes` more, other than as a last resort.
    pub(super) fn is_open(&self, node: usize, bytes: u64) -> bool {
        let space = &self.spaces[node];
        let added = space.per_disk(space.arriving).saturating_add(bytes);
        self.nodes[node].availability == Availability::Open
            && space.disks.iter().all(|disk| disk.has_room(added))
    }

    /// Whether `to` has room for an optional move: it stays roomy, or about as full as `from`.
    pub(super) fn has_room(&self, from: usize, to: usize, bytes: u64) -> bool {
        let source = &self.spaces[from];
        let departing = source.per_disk(source.departing).saturating_add(bytes);
        let percent = |disk: &&Disk| disk.percent(disk.used().saturating_sub(departing));
        let source_percent = || source.disks.iter().map(percent).max().unwrap_or(0);

        // A manual plan may also use a node that is not open, if its disks stay below 100%.
        let may_receive =
            self.is_open(to, bytes) || (self.goal.is_manual && self.stays_below(to, bytes, 100));
        may_receive
            && (self.stays_below(to, bytes, ROOMY_PERCENT)
                || self.stays_below(to, bytes, source_percent() + SIMILAR_PERCENT))
    }

    /// Whether an optional move may take a replica from one node to another. A repair or a drain
    /// only redirects the replicas that it has added. A replica that relieves a filling disk needs
    /// a roomy node that did not have one before.
    pub(super) fn can_move(&self, partition: usize, from: usize, to: usize) -> bool {
        let size = self.sizes[partition];
        let is_relief = matches!(self.reasons[partition], Some(Reason::FillingDisk(_)));

        !self.replicas[partition].contains(&to)
            && self.keeps_racks(partition, from, to)
            && !self.has_failed(partition, to)
            && (self.goal.scope == Scope::Balance || !self.had_replica(partition, from))
            && (!is_relief || (self.is_roomy(to, size) && !self.had_replica(partition, to)))
            && self.has_room(from, to, size)
    }

    /// Whether a node may become the preferred leader. A repair changes only those that it removes.
    pub(super) fn can_lead(&self, partition: usize, node: usize) -> bool {
        self.replicas[partition].contains(&node)
            && (self.goal.scope == Scope::Balance || self.former_leader(partition).is_none())
    }

    /// Returns the position of the replica that was the preferred leader, if it remains.
    fn former_leader(&self, partition: usize) -> Option<usize> {
        let id = self.cluster.partitions[partition].replicas.first()?;
        self.replicas[partition].iter().position(|node| self.nodes[*node].id == *id)
    }

    /// Adds a replica at a position in the partition's list.
    pub(super) fn add(&mut self, partition: usize, position: usize, node: usize, reason: Reason) {
        debug_assert!(!self.replicas[partition].contains(&node));
        self.replicas[partition].insert(position, node);
        self.record(partition, reason);

        let size = self.sizes[partition];
        // A replica that returns to its original node only cancels its planned departure.
        if self.had_replica(partition, node) {
            self.spaces[node].departing -= size;
        } else {
            self.spaces[node].arriving = self.spaces[node].arriving.saturating_add(size);
        }
    }

    /// Removes a replica, and returns the position that it had.
    pub(super) fn remove(&mut self, partition: usize, node: usize, reason: Reason) -> usize {
        let position = self.position(partition, node);
        self.replicas[partition].remove(position);
        self.record(partition, reason);

        let size = self.sizes[partition];
        // Removing a replica that this plan has added only cancels its arrival.
        if self.had_replica(partition, node) {
            self.spaces[node].departing += size;
        } else {
            self.spaces[node].arriving -= size;
        }
        position
    }

    pub(super) fn set_leader(&mut self, partition: usize, node: usize, reason: Reason) {
        let position = self.position(partition, node);
        self.replicas[partition].swap(0, position);
        self.record(partition, reason);
    }

    fn position(&self, partition: usize, node: usize) -> usize {
        let position = self.replicas[partition].iter().position(|other| *other == node);
        position.expect("the node has a replica")
    }

    /// Marks a partition as changed, and keeps the most urgent of its reasons.
    fn record(&mut self, partition: usize, reason: Reason) {
        debug_assert!(!self.is_pinned(partition));
        let recorded = self.reasons[partition].get_or_insert(reason);
        *recorded = reason.min(*recorded);
    }

    /// Undoes the changes of leaders that were only a side effect of moving replicas back and forth.
    pub(super) fn restore_leaders(&mut self) {
        for partition in 0..self.replicas.len() {
            if let Some(position) = self.former_leader(partition) {
                self.replicas[partition].swap(0, position);
            }
            if self.has_same_replicas(partition) {
                self.reasons[partition] = None;
            }
        }
    }

    fn added_count(&self, partition: usize) -> usize {
        self.replicas[partition].iter().filter(|node| !self.had_replica(partition, **node)).count()
    }

    fn has_same_replicas(&self, partition: usize) -> bool {
        self.added_count(partition) == 0
            && self.replicas[partition].len() == self.cluster.partitions[partition].replicas.len()
    }

    /// Returns a move for each partition whose replicas or preferred leader have changed.
    pub(super) fn moves(&self) -> Vec<Move> {
        let moves = self.reasons.iter().enumerate().filter_map(|(partition, reason)| {
            let reason = (*reason)?;
            let keeps_leader = || self.former_leader(partition) == Some(0);
            if self.has_same_replicas(partition) && keeps_leader() {
                return None;
            }

            let to = self.replicas[partition].iter().map(|node| self.nodes[*node].id).collect();
            let bytes = self.sizes[partition] * self.added_count(partition) as u64;
            Some(Move { partition, to, bytes, reason })
        });
        moves.collect()
    }
}
