//! Chooses the nodes of new replicas.
//!
//! New partitions are placed in rounds, with one partition for each node that can lead. A round
//! chooses all its leaders and then their followers. Ties are broken in another random order in each
//! round, so that the leaderships of a failed node spread over many nodes.

use std::collections::BTreeMap;

use millrace_collections::SharedSort as _;

use super::{Availability, Node, assumed_racks};
use crate::random::Random;
use crate::types::BrokerId;

/// Places replicas on nodes, one topic at a time. A choice costs O(nodes).
#[derive(Clone, Debug)]
pub struct Placer {
    /// The nodes, sorted by id. Private functions identify a node by its index here.
    candidates: Vec<Candidate>,
    /// The indexes of the nodes that are not closed, in the order in which they win ties.
    order: Vec<usize>,
    /// The number of the current topic's preferred leaders in each rack.
    rack_leaders: Vec<usize>,
}

#[derive(Clone, Debug)]
struct Candidate {
    node: Node,
    /// The index in [`Placer::rack_leaders`].
    rack: usize,
    topic_replicas: usize,
    topic_leaders: usize,
}

/// How well a node suits another replica of a partition. The lowest rank is the best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    shares_rack: bool,
    availability: Availability,
    replicas_in_rack: usize,
    topic_replicas: usize,
}

/// Whether the counts of all topics break ties.
#[derive(Clone, Copy, Debug)]
enum Totals {
    Used,
    /// A complete round adds the same to every node. Totals would only make all rounds alike.
    Ignored,
}

impl Totals {
    const fn weigh(self, count: usize) -> usize {
        match self {
            Self::Used => count,
            Self::Ignored => 0,
        }
    }
}

impl Placer {
    /// Creates a placer for nodes with distinct ids.
    pub fn new(mut nodes: Vec<Node>) -> Self {
        nodes.sort_shared_by_key(|node| node.id);
        let order = (0..nodes.len())
            .filter(|index| nodes[*index].availability != Availability::Closed)
            .collect();

        let names = assumed_racks(nodes.iter().map(|node| (node.id, node.rack.as_deref())));
        let mut racks = BTreeMap::new();
        let mut candidates = Vec::with_capacity(nodes.len());
        for node in nodes.iter().cloned() {
            let next_rack = racks.len();
            let rack = *racks.entry(names.get(&node.id)).or_insert(next_rack);
            candidates.push(Candidate { node, rack, topic_replicas: 0, topic_leaders: 0 });
        }
        Self { candidates, order, rack_leaders: vec![0; racks.len()] }
    }

    /// Returns the number of nodes whose availability is `worst` or better.
    pub fn count(&self, worst: Availability) -> usize {
        self.candidates.iter().filter(|candidate| candidate.node.availability <= worst).count()
    }

    /// Begins a topic, whose existing partitions have these replicas.
    pub fn begin_topic<'a>(&mut self, partitions: impl IntoIterator<Item = &'a [BrokerId]>) {
        self.rack_leaders.fill(0);
        for candidate in &mut self.candidates {
            candidate.topic_replicas = 0;
            candidate.topic_leaders = 0;
        }

        for (position, id) in partitions.into_iter().flat_map(|ids| ids.iter().enumerate()) {
            // A replica's broker may have been unregistered.
            let Some(index) = self.index_of(*id) else { continue };
            let candidate = &mut self.candidates[index];
            candidate.topic_replicas += 1;
            if position == 0 {
                candidate.topic_leaders += 1;
                self.rack_leaders[candidate.rack] += 1;
            }
        }
    }

    /// Chooses and counts another replica of an existing partition, on a running node.
    pub fn add_replica(&mut self, replicas: &[BrokerId]) -> Option<BrokerId> {
        let replicas = self.indexes_of(replicas);
        let index = self.best_follower(&replicas, Availability::NearlyFull, Totals::Used)?;
        self.count_replica(index);
        Some(self.candidates[index].node.id)
    }

    /// Stops counting one of the current topic's replicas on a node.
    pub fn remove_replica(&mut self, id: BrokerId) {
        if let Some(index) = self.index_of(id) {
            self.uncount_replica(index);
        }
    }

    /// Returns a key that is highest for the replica that a partition can best do without. A
    /// replica on an unknown node ranks highest.
    pub fn removal_rank(&self, replicas: &[BrokerId], id: BrokerId) -> impl Ord + use<> {
        let mut others = self.indexes_of(replicas);
        let rank = self.index_of(id).map(|index| {
            others.retain(|other| *other != index);
            (self.rank(&others, index), self.candidates[index].node.replicas)
        });
        (rank.is_none(), rank)
    }

    /// Chooses and counts the preferred leader among a partition's replicas, and moves it to the front.
    pub fn choose_leader(&mut self, replicas: &mut [BrokerId]) {
        let Some(leader) = self.best_leader(&self.indexes_of(replicas), Totals::Used) else {
            return;
        };
        self.count_leader(leader);

        let position = replicas.iter().position(|id| *id == self.candidates[leader].node.id);
        replicas.rotate_left(position.expect("the leader is one of the replicas"));
    }

    /// Returns the replicas of `count` new partitions, each with its preferred leader first. One
    /// node must be running, and `factor` nodes must not be closed.
    pub(crate) fn add_partitions(
        &mut self,
        count: usize,
        factor: usize,
        random: &mut Random,
    ) -> Vec<Vec<BrokerId>> {
        // Partitions are placed in rounds. A full round has one for each node that is to lead.
        let full_round_size = match self.count(Availability::Open) {
            0 => self.count(Availability::NearlyFull),
            open => open,
        };
        assert!(full_round_size > 0 && factor <= self.order.len(), "the caller counts the nodes");

        let mut partitions = Vec::with_capacity(count);
        while partitions.len() < count {
            shuffle(&mut self.order, random);
            let size = full_round_size.min(count - partitions.len());
            // The counts of all topics break ties only in a partial round. Otherwise they would
            // make all rounds alike.
            let totals = if size == full_round_size { Totals::Ignored } else { Totals::Used };
            for replicas in self.place_round(size, factor, totals) {
                let ids = replicas.iter().map(|index| self.candidates[*index].node.id);
                partitions.push(ids.collect());
            }
        }
        partitions
    }

    /// Places `size` partitions, and returns the nodes of each with the leader first.
    fn place_round(&mut self, size: usize, factor: usize, totals: Totals) -> Vec<Vec<usize>> {
        let mut round = Vec::with_capacity(size);
        for _ in 0..size {
            let leader = self.best_leader(&self.order, totals).expect("a node is running");
            self.count_leader(leader);
            self.count_replica(leader);
            round.push(vec![leader]);
        }

        for replicas in &mut round {
            while replicas.len() < factor {
                let follower = self.best_follower(replicas, Availability::Down, totals);
                let follower = follower.expect("there are enough nodes");
                self.count_replica(follower);
                replicas.push(follower);
            }
        }

        // The emptiest node cannot follow a partition that it leads, so it may have been left out.
        while self.improve_followers(&mut round, totals) {}
        round
    }

    /// Replaces each follower for which a node of a better rank exists. Returns true if any did.
    fn improve_followers(&mut self, round: &mut [Vec<usize>], totals: Totals) -> bool {
        let counts = self.order.iter().map(|index| self.candidates[*index].topic_replicas);
        let even_count = counts.min().unwrap_or(0) + 1;

        let mut has_changed = false;
        for replicas in round {
            for position in 1..replicas.len() {
                // A follower stays if its node has at most one replica of the topic more than the
                // emptiest node.
                if self.candidates[replicas[position]].topic_replicas <= even_count {
                    continue;
                }

                let mut follower = replicas.remove(position);
                self.uncount_replica(follower);
                if let Some(best) = self.best_follower(replicas, Availability::Down, totals)
                    && self.rank(replicas, best) < self.rank(replicas, follower)
                {
                    follower = best;
                    has_changed = true;
                }
                self.count_replica(follower);
                replicas.insert(position, follower);
            }
        }
        has_changed
    }

    fn best_leader(&self, among: &[usize], totals: Totals) -> Option<usize> {
        among.iter().copied().min_by_key(|index| {
            let Candidate { node, rack, topic_leaders, .. } = &self.candidates[*index];
            let of_topic = (*topic_leaders, self.rack_leaders[*rack]);
            (node.availability, of_topic, totals.weigh(node.leaders), totals.weigh(node.replicas))
        })
    }

    /// Returns the best node to add to `replicas`, among those with availability `worst` or better.
    fn best_follower(
        &self,
        replicas: &[usize],
        worst: Availability,
        totals: Totals,
    ) -> Option<usize> {
        let node = |index: usize| &self.candidates[index].node;
        self.order
            .iter()
            .copied()
            .filter(|index| node(*index).availability <= worst && !replicas.contains(index))
            .min_by_key(|index| (self.rank(replicas, *index), totals.weigh(node(*index).replicas)))
    }

    fn rank(&self, replicas: &[usize], index: usize) -> Rank {
        let candidate = &self.candidates[index];
        let replicas_in_rack =
            replicas.iter().filter(|other| self.candidates[**other].rack == candidate.rack).count();
        Rank {
            shares_rack: replicas_in_rack > 0,
            availability: candidate.node.availability,
            replicas_in_rack,
            topic_replicas: candidate.topic_replicas,
        }
    }

    fn count_leader(&mut self, index: usize) {
        let candidate = &mut self.candidates[index];
        candidate.node.leaders += 1;
        candidate.topic_leaders += 1;
        self.rack_leaders[candidate.rack] += 1;
    }

    fn count_replica(&mut self, index: usize) {
        let candidate = &mut self.candidates[index];
        candidate.node.replicas += 1;
        candidate.topic_replicas += 1;
    }

    /// The counts saturate, because the totals omit the replicas of internal topics.
    fn uncount_replica(&mut self, index: usize) {
        let candidate = &mut self.candidates[index];
        candidate.node.replicas = candidate.node.replicas.saturating_sub(1);
        candidate.topic_replicas = candidate.topic_replicas.saturating_sub(1);
    }

    fn index_of(&self, id: BrokerId) -> Option<usize> {
        self.candidates.binary_search_by_key(&id, |candidate| candidate.node.id).ok()
    }

    fn indexes_of(&self, ids: &[BrokerId]) -> Vec<usize> {
        ids.iter().filter_map(|id| self.index_of(*id)).collect()
    }
}

/// Shuffles a list with the Fisher-Yates algorithm.
fn shuffle<T>(list: &mut [T], random: &mut Random) {
    for last in (1..list.len()).rev() {
        #[expect(clippy::cast_possible_truncation, reason = "the remainder is an index")]
        let other = (random.u64() % (last as u64 + 1)) as usize;
        list.swap(last, other);
    }
}
