//! Presents either the replicas or the leaderships as weighted units that nodes hold, so that one
//! search balances both.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_replication::placement::Availability;

use super::Reason;
use super::layout::Layout;
use crate::cluster::Role;

/// The units of a topic with at most this many partitions are counted on demand, to save memory.
const SMALL_TOPIC: usize = 8;
/// A unit weighs nothing if the average one is this many times heavier.
const WEIGHTLESS_RATIO: u64 = 64;
/// The number of alternatives that a choice considers is this, divided by the partitions.
const EFFORT: usize = 200_000;
const EFFORT_MIN: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unit {
    /// A replica, which weighs its size.
    Replica,
    /// A preferred leadership, which weighs its traffic.
    Leader,
}

pub(super) struct Layer<'a, 'c> {
    layout: &'a mut Layout<'c>,
    pub(super) unit: Unit,
    /// The nodes that are to have equal shares.
    pub(super) nodes: Vec<usize>,
    /// The racks of those nodes, each as the index of its first node.
    pub(super) racks: BTreeSet<usize>,
    pub(super) weights: Vec<u64>,
    pub(super) average_weight: u64,
    pub(super) topic_of: Vec<usize>,
    /// How many alternatives a choice considers. The search of a small cluster is exhaustive.
    pub(super) effort: usize,
    loads: Vec<u64>,
    counts: Vec<usize>,
    /// The number of each topic's units on each node. The row of a small topic is empty.
    topic_counts: Vec<Vec<usize>>,
    steps: usize,
}

impl<'a, 'c> Layer<'a, 'c> {
    /// Weighs and counts the replicas or the leaderships of each node, as `unit` selects.
    pub(super) fn new(layout: &'a mut Layout<'c>, unit: Unit) -> Self {
        let mut weights = match unit {
            Unit::Replica => layout.sizes.clone(),
            Unit::Leader => layout.cluster.estimate(|partition| partition.traffic),
        };
        let partitions = weights.len();
        let average_weight = weights.iter().sum::<u64>() / partitions.max(1) as u64;
        for weight in &mut weights {
            if *weight < average_weight / WEIGHTLESS_RATIO {
                *weight = 0;
            }
        }

        let node_count = layout.nodes.len();
        let has_share = |node: &usize| {
            let is_usable = match layout.nodes[*node].availability {
                Availability::Open | Availability::NearlyFull => true,
                // A node that takes no new replicas can still lead those that it has.
                Availability::Closed => unit == Unit::Leader,
                Availability::Down => false,
            };
            is_usable && layout.nodes[*node].role == Role::Member
        };
        let mut topic_of = Vec::with_capacity(partitions);
        let mut topic_counts = Vec::with_capacity(layout.topics.len());
        for (topic, range) in layout.topics.iter().enumerate() {
            topic_of.resize(range.end, topic);
            // A small topic gets an empty row, because its units are counted on demand.
            topic_counts.push(vec![0; if range.len() > SMALL_TOPIC { node_count } else { 0 }]);
        }

        let nodes: Vec<_> = (0..node_count).filter(has_share).collect();
        let mut layer = Self {
            racks: nodes.iter().map(|node| layout.racks[*node]).collect_tree(),
            nodes,
            layout,
            unit,
            weights,
            average_weight,
            topic_of,
            effort: (EFFORT / partitions.max(1)).max(EFFORT_MIN),
            loads: vec![0; node_count],
            counts: vec![0; node_count],
            topic_counts,
            steps: 0,
        };
        for partition in 0..partitions {
            for position in 0..layer.holders(partition).len() {
                layer.count_arrival(partition, layer.holders(partition)[position]);
            }
        }
        layer
    }

    pub(super) const fn layout(&self) -> &Layout<'c> {
        self.layout
    }

    /// Returns the number of changes so far.
    pub(super) const fn steps(&self) -> usize {
        self.steps
    }

    pub(super) fn load(&self, node: usize) -> u64 {
        self.loads[node]
    }

    pub(super) fn count(&self, node: usize) -> usize {
        self.counts[node]
    }

    /// Returns the nodes that hold a unit of the partition.
    pub(super) fn holders(&self, partition: usize) -> &[usize] {
        let replicas = self.layout.replicas(partition);
        match self.unit {
            Unit::Replica => replicas,
            Unit::Leader => &replicas[..replicas.len().min(1)],
        }
    }

    /// Returns the number of a topic's units on a node.
    pub(super) fn topic_count(&self, topic: usize, node: usize) -> usize {
        let counted = self.topic_counts[topic].get(node).copied();
        counted.unwrap_or_else(|| self.topic_count_on(topic, |holder| holder == node))
    }

    /// Returns the number of a topic's units in the rack of `node`.
    pub(super) fn topic_count_in_rack(&self, topic: usize, node: usize) -> usize {
        let racks = &self.layout.racks;
        self.topic_count_on(topic, |holder| racks[holder] == racks[node])
    }

    fn topic_count_on(&self, topic: usize, is_selected: impl Fn(usize) -> bool) -> usize {
        let row = &self.topic_counts[topic];
        if !row.is_empty() {
            return (0..row.len()).filter(|node| is_selected(*node)).map(|node| row[node]).sum();
        }

        let partitions = self.layout.topics[topic].clone();
        let holders = partitions.flat_map(|partition| self.holders(partition));
        holders.filter(|node| is_selected(**node)).count()
    }

    /// Whether every rack is to have a unit of the topic. That would tie down most leaders of small
    /// topics, which are the ones that can even out the traffic.
    pub(super) fn needs_all_racks(&self, topic: usize) -> bool {
        self.layout.topics[topic].len() >= 2 * self.racks.len()
    }

    /// Whether a shift leaves the topic spread as evenly over the nodes, and over as many racks.
    pub(super) fn keeps_spread(&self, partition: usize, from: usize, to: usize) -> bool {
        let topic = self.topic_of[partition];
        if self.layout.topics[topic].len() == 1 {
            return true;
        }

        let at_source = self.topic_count(topic, from);
        let keeps_rack_count = || {
            at_source > 1
                || !self.needs_all_racks(topic)
                || self.layout.racks[from] == self.layout.racks[to]
                || self.topic_count_in_rack(topic, from) > 1
                || self.topic_count_in_rack(topic, to) == 0
        };
        at_source > self.topic_count(topic, to) && keeps_rack_count()
    }

    /// Whether `to` has room for anything that `from` holds.
    pub(super) fn can_receive(&self, from: usize, to: usize) -> bool {
        self.unit == Unit::Leader || self.layout.has_room(from, to, 0)
    }

    /// Whether `from` holds a unit of the partition that may go to `to`.
    pub(super) fn can_shift(&self, partition: usize, from: usize, to: usize) -> bool {
        if !self.holders(partition).contains(&from) || self.layout.is_pinned(partition) {
            return false;
        }
        match self.unit {
            Unit::Replica => self.layout.can_move(partition, from, to),
            Unit::Leader => self.layout.can_lead(partition, to),
        }
    }

    /// Whether shifting the unit adds to the plan, instead of changing a move that it already has.
    pub(super) fn has_cost(&self, partition: usize, from: usize) -> bool {
        match self.unit {
            _ if !self.layout.is_changed(partition) => true,
            Unit::Replica => self.layout.had_replica(partition, from),
            Unit::Leader => {
                self.layout.cluster.partitions[partition].replicas.first()
                    == Some(&self.layout.nodes[from].id)
            }
        }
    }

    /// Moves a replica or a leadership from node `from` to node `to`, and updates their counts.
    pub(super) fn shift(&mut self, partition: usize, from: usize, to: usize, reason: Reason) {
        match self.unit {
            Unit::Replica => {
                let position = self.layout.remove(partition, from, reason);
                self.layout.add(partition, position, to, reason);
            }
            Unit::Leader => self.layout.set_leader(partition, to, reason),
        }
        self.count_departure(partition, from);
        self.count_arrival(partition, to);
        self.steps += 1;
    }

    pub(super) fn add_replica(&mut self, partition: usize, node: usize, reason: Reason) {
        debug_assert_eq!(self.unit, Unit::Replica);
        let last = self.holders(partition).len();
        self.layout.add(partition, last, node, reason);
        self.count_arrival(partition, node);
        self.steps += 1;
    }

    pub(super) fn remove_replica(&mut self, partition: usize, node: usize, reason: Reason) {
        debug_assert_eq!(self.unit, Unit::Replica);
        self.layout.remove(partition, node, reason);
        self.count_departure(partition, node);
        self.steps += 1;
    }

    fn count_arrival(&mut self, partition: usize, node: usize) {
        self.loads[node] += self.weights[partition];
        self.counts[node] += 1;
        if let Some(count) = self.topic_counts[self.topic_of[partition]].get_mut(node) {
            *count += 1;
        }
    }

    fn count_departure(&mut self, partition: usize, node: usize) {
        self.loads[node] -= self.weights[partition];
        self.counts[node] -= 1;
        if let Some(count) = self.topic_counts[self.topic_of[partition]].get_mut(node) {
            *count -= 1;
        }
    }
}

/// The partners with which one node could exchange nothing. Racks often rule out all their nodes,
/// and trying each pair of a large cluster would take too long.
#[derive(Clone, Debug, Default)]
pub(super) struct Failures {
    by_rack: BTreeMap<usize, Vec<usize>>,
}

impl Failures {
    /// Whether `partner` need not be tried, because it or enough nodes of its rack have failed.
    pub(super) fn rule_out(&self, layer: &Layer<'_, '_>, partner: usize) -> bool {
        let failed = self.by_rack.get(&layer.layout.racks[partner]);
        failed.is_some_and(|nodes| nodes.len() >= layer.effort || nodes.contains(&partner))
    }

    pub(super) fn add(&mut self, layer: &Layer<'_, '_>, partner: usize) {
        self.by_rack.entry(layer.layout.racks[partner]).or_default().push(partner);
    }
}
