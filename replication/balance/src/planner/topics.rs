//! Spreads each topic, so that its units differ by at most one between nodes and reach every rack.
//!
//! This needs no measurements, and it holds when a topic that is idle now becomes busy.

use std::cmp::Reverse;
use std::collections::VecDeque;

use super::Reason;
use super::layer::{Failures, Layer, Unit};

/// The most partitions that one pass visits in search of chains.
const CHAIN_VISITS_MAX: usize = 1_000_000;

/// One node's part of the current topic.
#[derive(Clone, Debug, Default)]
struct Share {
    /// A search rotates this list, so that the next one continues with other partitions.
    partitions: VecDeque<usize>,
    load: u64,
    failures: Failures,
    /// Whether the node can give nothing more in this pass.
    is_exhausted: bool,
}

struct Spread<'s, 'a, 'c> {
    layer: &'s mut Layer<'a, 'c>,
    shares: Vec<Share>,
    /// The nodes, from the smallest share to the largest. It is empty until the topic needs it.
    order: Vec<usize>,
    /// Whether the topic has any load.
    has_weight: bool,
    chain_visits: usize,
}

/// Spreads all topics, beginning with those whose partitions are heaviest.
pub(super) fn spread(layer: &mut Layer<'_, '_>) {
    let ranges = &layer.layout().topics;
    let mut topics: Vec<_> = (0..ranges.len()).filter(|topic| ranges[*topic].len() > 1).collect();
    topics.sort_by_cached_key(|topic| Reverse(layer.weights[ranges[*topic].clone()].iter().max()));

    let shares = vec![Share::default(); layer.layout().nodes.len()];
    let mut spread =
        Spread { order: Vec::new(), has_weight: false, layer, shares, chain_visits: 0 };
    for topic in topics {
        spread.begin(topic);
        while spread.even_out_pair() {}
        if spread.layer.needs_all_racks(topic) {
            spread.reach_all_racks(topic);
        }
    }
}

impl Spread<'_, '_, '_> {
    /// Replaces the shares with those of `topic`.
    fn begin(&mut self, topic: usize) {
        for share in self.shares.iter_mut().filter(|share| !share.partitions.is_empty()) {
            share.partitions.clear();
            share.load = 0;
            share.failures = Failures::default();
            share.is_exhausted = false;
        }

        self.order.clear();
        self.has_weight = false;
        for partition in self.layer.layout().topics[topic].clone() {
            self.has_weight |= self.layer.weights[partition] > 0;
            for &node in self.layer.holders(partition) {
                self.shares[node].partitions.push_back(partition);
                self.shares[node].load += self.layer.weights[partition];
            }
        }
    }

    fn count(&self, node: usize) -> usize {
        self.shares[node].partitions.len()
    }

    /// Returns the key by which `order` is sorted. The node's totals break ties between shares.
    fn rank(&self, node: usize) -> impl Ord + use<> {
        let load = if self.has_weight { self.layer.load(node) } else { 0 };
        (self.count(node), load, self.layer.count(node), node)
    }

    /// Tries to take one unit from the node with the most. Returns false if the topic is done.
    fn even_out_pair(&mut self) -> bool {
        let least = self.layer.nodes.iter().map(|node| self.count(*node)).min().unwrap_or(0);
        let is_source = |share: &Share| !share.is_exhausted && share.partitions.len() > least + 1;
        if !self.layer.nodes.iter().any(|node| is_source(&self.shares[*node])) {
            return false;
        }

        // The nodes are sorted, from the smallest share to the largest, only when first needed.
        if self.order.is_empty() {
            let mut order = self.layer.nodes.clone();
            order.sort_by_cached_key(|node| self.rank(*node));
            self.order = order;
        }
        let from = self.order.iter().copied().rfind(|node| is_source(&self.shares[*node]));
        let from = from.expect("sorting has kept the source");
        let id = self.layer.layout().nodes[from].id;
        let reason = match self.layer.unit {
            Unit::Replica => Reason::TopicReplicas(id),
            Unit::Leader => Reason::TopicLeaders(id),
        };

        for position in 0..self.order.len() {
            let to = self.order[position];
            if self.count(to) + 1 >= self.count(from) {
                break;
            }
            if self.shares[from].failures.rule_out(self.layer, to)
                || !self.layer.can_receive(from, to)
            {
                continue;
            }

            if self.shift_best(from, to, reason) {
                return true;
            }
            self.shares[from].failures.add(self.layer, to);
        }

        // No direct shift is possible. A leadership may still pass through other nodes.
        if self.layer.unit == Unit::Replica || !self.shift_along_chain(from, reason) {
            self.shares[from].is_exhausted = true;
        }
        true
    }

    /// Shifts the unit that best evens out the two nodes' loads of the topic, if any may go.
    /// Returns whether one did. `from` must have more units of the topic than `to`.
    fn shift_best(&mut self, from: usize, to: usize, reason: Reason) -> bool {
        let surplus = self.shares[from].load.saturating_sub(self.shares[to].load);
        let ideal = surplus / (self.count(from) - self.count(to)) as u64;
        let layer = &*self.layer;
        // Among similar units, an unchanged partition is preferred. Otherwise all new nodes would
        // get the same partitions, and none could replace another.
        let rank = |partition: usize| {
            let distance = layer.weights[partition].abs_diff(ideal) / (ideal / 4).max(1);
            (layer.has_cost(partition, from), distance, layer.layout().is_changed(partition))
        };

        let partitions = &mut self.shares[from].partitions;
        let best = (0..partitions.len())
            .filter(|position| layer.can_shift(partitions[*position], from, to))
            .take(layer.effort)
            .min_by_key(|position| rank(partitions[*position]));
        let Some(position) = best else { return false };

        self.shift(from, position, to, reason);
        true
    }

    /// Moves a replica or a leadership from node `from` to node `to`. `position` is the index of
    /// its partition in the share of `from`.
    fn shift(&mut self, from: usize, position: usize, to: usize, reason: Reason) {
        // The rotation makes the next search start after this partition.
        self.shares[from].partitions.rotate_left(position);
        let partition = self.shares[from].partitions.pop_front().expect("the position exists");
        self.shares[to].partitions.push_back(partition);

        self.shares[from].load -= self.layer.weights[partition];
        self.shares[to].load += self.layer.weights[partition];
        self.layer.shift(partition, from, to, reason);

        // The ranks of both nodes have changed. If the order has been built, it must stay sorted.
        if !self.order.is_empty() {
            self.order.retain(|node| *node != from && *node != to);
            for node in [from, to] {
                let place = self.order.partition_point(|other| self.rank(*other) < self.rank(node));
                self.order.insert(place, node);
            }
        }
    }

    /// A leadership can go only to another replica, so relieving `start` may need a chain of nodes,
    /// each of which passes one on. This is a breadth-first search for the shortest chain. Returns
    /// whether it found and applied one.
    fn shift_along_chain(&mut self, start: usize, reason: Reason) -> bool {
        // Each node that was reached has its predecessor, and the position of the unit there.
        let mut links = vec![None; self.shares.len()];
        let mut queue = VecDeque::from([start]);
        let mut end = None;

        'search: while self.chain_visits < CHAIN_VISITS_MAX
            && let Some(from) = queue.pop_front()
        {
            for (position, &partition) in self.shares[from].partitions.iter().enumerate() {
                self.chain_visits += 1;
                for &to in self.layer.layout().replicas(partition) {
                    if to == start
                        || links[to].is_some()
                        || !self.layer.can_shift(partition, from, to)
                        || self.layer.nodes.binary_search(&to).is_err()
                    {
                        continue;
                    }

                    links[to] = Some((from, position));
                    if self.count(to) + 1 < self.count(start) {
                        end = Some(to);
                        break 'search;
                    }
                    queue.push_back(to);
                }
            }
        }

        let Some(mut to) = end else { return false };
        while let Some((from, position)) = links[to] {
            self.shift(from, position, to, reason);
            to = from;
        }
        true
    }

    /// Gives each rack without a unit of the topic one from a rack that has several.
    fn reach_all_racks(&mut self, topic: usize) {
        for rack in self.layer.racks.clone() {
            if self.layer.topic_count_in_rack(topic, rack) > 0 {
                continue;
            }

            let has_spare = |node: &usize| {
                self.count(*node) > 0 && self.layer.topic_count_in_rack(topic, *node) > 1
            };
            let mut sources: Vec<_> = self.layer.nodes.iter().copied().filter(has_spare).collect();
            if sources.is_empty() {
                return;
            }
            sources.sort_by_key(|node| Reverse((self.layer.load(*node), self.layer.count(*node))));

            let racks = &self.layer.layout().racks;
            let mut targets = self.layer.nodes.clone();
            targets.retain(|node| racks[*node] == racks[rack]);
            targets.sort_by_key(|node| (self.layer.load(*node), self.layer.count(*node)));

            for to in targets {
                if sources.iter().any(|from| self.shift_best(*from, to, Reason::Racks)) {
                    break;
                }
            }
        }
    }
}
