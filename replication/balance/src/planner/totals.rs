//! Evens out the total loads of the nodes, and then their counts. Every topic stays spread.
//!
//! Measurements fluctuate, so a load is corrected only if it is off by twice the tolerance, and each
//! exchange must narrow the gap between two nodes by a margin.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Reason;
use super::layer::{Failures, Layer, Unit};

/// A corrected load ends within this percentage of the mean.
const TOLERANCE_PERCENT: u64 = 4;
/// The least tolerance, in bytes.
const NEGLIGIBLE_BYTES: u64 = 64 << 10;
/// The least tolerance, in bytes per second.
const NEGLIGIBLE_TRAFFIC: u64 = 16 << 10;
/// An exchange must carry at least the average weight divided by this.
const USEFUL_RATIO: u64 = 16;
/// The margin of an exchange is at least the gap between its two nodes divided by this.
const MARGIN_RATIO: u64 = 5;
/// Nodes are nearly idle if their mean load is at most this many times the least tolerance.
const IDLE_FACTOR: u64 = 8;

/// How much one exchange may carry.
#[derive(Clone, Copy, Debug)]
enum Reach {
    /// Neither node crosses the mean, so nothing has to move again.
    Mean,
    /// The two nodes end about equal.
    Halfway,
    /// The gap only has to shrink.
    Closer,
}

#[derive(Clone, Copy, Debug)]
enum Exchange {
    Give(Reach),
    /// A lighter unit comes back.
    Swap(Reach),
}

/// The exchanges, from the cheapest to the most expensive.
const EXCHANGES: [Exchange; 6] = [
    Exchange::Give(Reach::Mean),
    Exchange::Give(Reach::Halfway),
    Exchange::Swap(Reach::Mean),
    Exchange::Swap(Reach::Halfway),
    Exchange::Give(Reach::Closer),
    Exchange::Swap(Reach::Closer),
];

/// Two nodes that exchange units.
#[derive(Clone, Copy)]
struct Pair {
    from: usize,
    to: usize,
}

struct Totals<'t, 'a, 'c> {
    layer: &'t mut Layer<'a, 'c>,
    /// The partitions of which each node has held a unit during this pass. Leaderships have a list
    /// for each pair of nodes, because few can go to a given one.
    held: Vec<Vec<usize>>,
    /// Whether a node has any replica that may go to a rack, as far as that has been examined.
    reachable_racks: BTreeMap<(usize, usize), bool>,
    mean: u64,
    tolerance: u64,
    negligible: u64,
    useful_weight: u64,
    reason: Reason,
}

/// Makes one pass over the loads of a layer, and then over its counts. A node's load may be wrong
/// by `load_error`.
pub(super) fn even_out(layer: &mut Layer<'_, '_>, load_error: u64) {
    let mut nodes = layer.nodes.clone();
    if nodes.len() < 2 {
        return;
    }
    let mut totals = Totals::new(layer);

    // Measurements fluctuate, so a load is corrected only if it is off by twice the tolerance.
    // No error excuses a node that is nearly empty.
    let deviation_max = 2 * totals.tolerance + load_error.min(totals.mean / 2);
    let mut outliers = nodes.clone();
    outliers.retain(|node| totals.deviation(*node) > deviation_max);
    outliers.sort_by_key(|node| Reverse(totals.deviation(*node)));
    for exchange in EXCHANGES {
        for &node in &outliers {
            totals.correct_load(node, exchange);
        }
    }

    let units: usize = nodes.iter().map(|node| totals.layer.count(*node)).sum();
    // No count crosses the mean at first. The second round evens out what remains.
    for mean_count in [Some(units / nodes.len()), None] {
        nodes.sort_by_key(|node| Reverse(totals.layer.count(*node)));
        for &node in &nodes {
            totals.correct_count(node, mean_count);
        }
    }
}

impl<'t, 'a, 'c> Totals<'t, 'a, 'c> {
    /// Computes the mean load and its tolerance, and lists the units that each node holds.
    fn new(layer: &'t mut Layer<'a, 'c>) -> Self {
        let nodes = layer.layout().nodes.len();
        // Replicas have a list for each node, and leaderships have one for each pair of nodes.
        let held =
            vec![Vec::new(); if layer.unit == Unit::Replica { nodes } else { nodes * nodes }];

        let total: u64 = layer.nodes.iter().map(|node| layer.load(*node)).sum();
        let mean = total / layer.nodes.len() as u64;
        let is_replica = layer.unit == Unit::Replica;
        let negligible = if is_replica { NEGLIGIBLE_BYTES } else { NEGLIGIBLE_TRAFFIC };
        let mut totals = Self {
            held,
            reachable_racks: BTreeMap::new(),
            mean,
            tolerance: (mean / 100 * TOLERANCE_PERCENT).max(negligible),
            negligible,
            useful_weight: (layer.average_weight / USEFUL_RATIO).max(1),
            reason: if is_replica { Reason::Bytes } else { Reason::Traffic },
            layer,
        };
        for partition in 0..totals.layer.weights.len() {
            for position in 0..totals.layer.holders(partition).len() {
                totals.add_held(partition, totals.layer.holders(partition)[position]);
            }
        }
        totals
    }

    /// Returns the index in `held` of the units that may pass between a pair.
    fn list_of(&self, pair: Pair) -> usize {
        match self.layer.unit {
            Unit::Replica => pair.from,
            Unit::Leader => pair.from * self.layer.layout().nodes.len() + pair.to,
        }
    }

    /// Lists a unit as held by `from`. A leadership is listed once for each follower.
    fn add_held(&mut self, partition: usize, from: usize) {
        if self.layer.unit == Unit::Replica {
            return self.held[from].push(partition);
        }
        for &to in &self.layer.layout().replicas(partition)[1..] {
            let list = self.list_of(Pair { from, to });
            self.held[list].push(partition);
        }
    }

    fn deviation(&self, node: usize) -> u64 {
        self.layer.load(node).abs_diff(self.mean)
    }

    /// Whether anything can pass between a pair. With a replica in every rack, none changes racks.
    fn is_connected(&mut self, pair: Pair) -> bool {
        let Pair { from, to } = pair;
        let held = &self.held[self.list_of(pair)];
        if self.layer.unit == Unit::Leader {
            return held.iter().any(|unit| self.layer.can_shift(*unit, from, to));
        }

        let layout = self.layer.layout();
        let reaches_rack = || held.iter().any(|unit| layout.keeps_racks(*unit, from, to));
        self.layer.can_receive(from, to)
            && *self.reachable_racks.entry((from, layout.racks[to])).or_insert_with(reaches_rack)
    }

    /// Exchanges units with the nodes at the other extreme, until the load of `node` is tolerable.
    fn correct_load(&mut self, node: usize, exchange: Exchange) {
        let is_high = self.layer.load(node) > self.mean;
        let mut partners = self.layer.nodes.clone();
        partners.sort_by_key(|partner| self.layer.load(*partner));
        if !is_high {
            partners.reverse();
        }

        let (Exchange::Give(reach) | Exchange::Swap(reach)) = exchange;
        let mut failures = Failures::default();
        for partner in partners {
            let pair = if is_high {
                Pair { from: node, to: partner }
            } else {
                Pair { from: partner, to: node }
            };
            if self.limit(node, pair, reach) < self.useful_weight
                || failures.rule_out(self.layer, partner)
                || !self.is_connected(pair)
            {
                continue;
            }

            let steps = self.layer.steps();
            match exchange {
                Exchange::Give(_) => self.give(node, pair, reach),
                Exchange::Swap(_) => self.swap(node, pair, reach),
            }
            if self.layer.steps() == steps {
                failures.add(self.layer, partner);
            }
        }
    }

    /// Returns the most weight that the next exchange may carry. It is 0 once `outlier` is tolerable.
    fn limit(&self, outlier: usize, pair: Pair, reach: Reach) -> u64 {
        let high = self.layer.load(pair.from);
        let low = self.layer.load(pair.to);
        let surplus = high.saturating_sub(self.mean);
        let deficit = self.mean.saturating_sub(low);
        let deviation = if outlier == pair.from { surplus } else { deficit };
        if deviation <= self.tolerance {
            return 0;
        }

        let gap = high.saturating_sub(low);
        let wanted = match reach {
            Reach::Mean if surplus.min(deficit) == 0 => 0,
            Reach::Mean => surplus.min(deficit) + self.tolerance,
            Reach::Halfway => deviation.min(gap / 2) + self.tolerance,
            Reach::Closer => gap,
        };
        // Carrying the whole gap would only swap the two loads, so a margin must remain.
        let margin = self.tolerance.max(gap / MARGIN_RATIO);
        wanted.min(gap.saturating_sub(margin))
    }

    /// Returns the selected units that may be shifted: those without cost first, then the heaviest.
    fn candidates(&self, pair: Pair, is_selected: impl Fn(usize) -> bool) -> Vec<usize> {
        let layer = &*self.layer;
        let selected =
            self.held[self.list_of(pair)].iter().copied().filter(|unit| is_selected(*unit));
        let mut units: Vec<_> =
            selected.filter(|unit| layer.can_shift(*unit, pair.from, pair.to)).collect();
        units.sort_by_cached_key(|unit| {
            (layer.has_cost(*unit, pair.from), Reverse(layer.weights[*unit]))
        });
        units
    }

    fn can_give(&self, partition: usize, pair: Pair) -> bool {
        self.layer.can_shift(partition, pair.from, pair.to)
            && self.layer.keeps_spread(partition, pair.from, pair.to)
    }

    /// Shifts units in one direction, as far as the limit for the node `outlier` allows.
    fn give(&mut self, outlier: usize, pair: Pair, reach: Reach) {
        let useful = self.useful_weight..=self.limit(outlier, pair, reach);
        let is_useful = |unit: usize| {
            useful.contains(&self.layer.weights[unit])
                && self.layer.keeps_spread(unit, pair.from, pair.to)
        };
        for partition in self.candidates(pair, is_useful) {
            if self.layer.weights[partition] <= self.limit(outlier, pair, reach)
                && self.can_give(partition, pair)
            {
                self.shift(partition, pair, self.reason);
            }
        }
    }

    /// Exchanges heavy units of `pair.from` for lighter ones of `pair.to`, as far as the limit for
    /// the node `outlier` allows.
    fn swap(&mut self, outlier: usize, pair: Pair, reach: Reach) {
        let heavy = self.candidates(pair, |unit| self.layer.weights[unit] >= self.useful_weight);
        if heavy.is_empty() {
            return;
        }

        // Any unit can be swapped within its topic. Those under `None` can also go on their own.
        let back = Pair { from: pair.to, to: pair.from };
        let mut offers = Vec::new();
        for partition in self.candidates(back, |_| true) {
            let weight = self.layer.weights[partition];
            offers.push((Some(self.layer.topic_of[partition]), weight, partition));
            if self.can_give(partition, back) {
                offers.push((None, weight, partition));
            }
        }

        let mut offers = BTreeSet::from_iter(offers);
        for partition in heavy {
            let weight = self.layer.weights[partition];
            let lightest = weight.saturating_sub(self.limit(outlier, pair, reach));
            // Swapping similar units would move much and gain little.
            let gain_min = weight / if self.layer.unit == Unit::Replica { 4 } else { 8 };
            let heaviest = weight - self.useful_weight.max(gain_min);
            if lightest > heaviest || !self.layer.can_shift(partition, pair.from, pair.to) {
                continue;
            }

            let fitting =
                |group| offers.range((group, lightest, 0)..=(group, heaviest, usize::MAX));
            let mut offer = fitting(Some(self.layer.topic_of[partition]))
                .find(|(_, _, other)| self.layer.can_shift(*other, back.from, back.to));
            if offer.is_none() && self.can_give(partition, pair) {
                offer = fitting(None).find(|(_, _, other)| self.can_give(*other, back));
            }

            if let Some(&(group, other_weight, other)) = offer {
                offers.remove(&(group, other_weight, other));
                self.shift(partition, pair, self.reason);
                self.shift(other, back, self.reason);
            }
        }
    }

    /// Gives units of negligible weight to nodes that have fewer. No count crosses `boundary`.
    fn correct_count(&mut self, from: usize, boundary: Option<usize>) {
        let id = self.layer.layout().nodes[from].id;
        let reason = match self.layer.unit {
            Unit::Replica => Reason::Replicas(id),
            Unit::Leader => Reason::Leaders(id),
        };
        let is_uneven = |layer: &Layer<'_, '_>, to| {
            let between = layer.count(to) + 1..layer.count(from);
            !between.is_empty() && boundary.is_none_or(|count| between.contains(&count))
        };

        let mut partners = self.layer.nodes.clone();
        partners.sort_by_key(|partner| self.layer.count(*partner));
        let mut failures = Failures::default();
        for to in partners {
            if !is_uneven(self.layer, to)
                || failures.rule_out(self.layer, to)
                || !self.is_connected(Pair { from, to })
            {
                continue;
            }

            let pair = Pair { from, to };
            let steps = self.layer.steps();
            for partition in self.candidates(pair, |unit| self.is_negligible(unit, pair)) {
                if is_uneven(self.layer, to)
                    && self.is_negligible(partition, pair)
                    && self.can_give(partition, pair)
                {
                    self.shift(partition, pair, reason);
                }
            }
            if self.layer.steps() == steps {
                failures.add(self.layer, to);
            }
        }
    }

    /// Whether a unit is cheap to shift, and takes neither node's load beyond the tolerance.
    fn is_negligible(&self, partition: usize, pair: Pair) -> bool {
        let weight = self.layer.weights[partition];
        let is_nearly_idle = self.mean <= IDLE_FACTOR * self.negligible;
        weight == 0
            || (weight <= self.negligible
                && (is_nearly_idle || weight <= self.tolerance / USEFUL_RATIO)
                && self.layer.load(pair.to) + weight <= self.mean + self.tolerance
                && self.layer.load(pair.from) + self.tolerance >= self.mean + weight)
    }

    fn shift(&mut self, partition: usize, pair: Pair, reason: Reason) {
        self.layer.shift(partition, pair.from, pair.to, reason);
        self.add_held(partition, pair.to);
    }
}
