//! Which shard owns each of this node's partitions (decision 30).
//!
//! Startup gives all shards the same table. Each then updates its copy from the same sequence of
//! images, so the copies agree without messages. An owner never changes while the process runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use millrace_collections::SharedSort as _;
use millrace_io::ShardId;
use millrace_replication::controller::is_internal_topic;
use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Image, ImageDelta};
use millrace_wire::Uuid;

use crate::context::PartitionId;

/// The owners of the partitions. A node with one shard needs no table, and uses the default.
#[derive(Clone, Debug, Default)]
pub(crate) struct Owners {
    /// The entries of each topic that has had a replica on this node, by partition index.
    topics: BTreeMap<Uuid, Vec<Option<Entry>>>,
    /// The counts of each shard over all topics.
    totals: Vec<Counts>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    shard: u16,
    role: Role,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// This node is the preferred leader. The actual one changes with every restart.
    Leader,
    Follower,
    /// This node has no replica. One that returns gets its former owner, which may still be
    /// deleting the old directory, and whose checkpoint and write-ahead log may describe it.
    Absent,
}

impl Role {
    fn of(partition: &Partition, node: BrokerId) -> Self {
        match partition.replicas.iter().position(|id| *id == node) {
            Some(0) => Self::Leader,
            Some(_) => Self::Follower,
            None => Self::Absent,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    replicas: isize,
    leaders: isize,
}

impl Entry {
    /// Adds `amount` to the counts of the entry's shard that apply to its role.
    fn add_to(self, shards: &mut [Counts], amount: isize) {
        let counts = &mut shards[usize::from(self.shard)];
        counts.replicas += amount * isize::from(self.role != Role::Absent);
        counts.leaders += amount * isize::from(self.role == Role::Leader);
    }
}

impl Owners {
    /// Chooses the owners at startup. The `previous` ones, which must be below `shards`, stay unless
    /// new ones are more even.
    pub(crate) fn at_startup(
        image: &Image,
        node: BrokerId,
        shards: u16,
        previous: impl Iterator<Item = (PartitionId, ShardId)>,
    ) -> Self {
        if shards < 2 {
            return Self::default();
        }

        // Two tables are compared: `fresh` starts empty, and `kept` with the previous owners.
        let totals = vec![Counts::default(); shards.into()];
        let mut fresh = Self { topics: BTreeMap::new(), totals };
        let mut kept = fresh.clone();
        for (id, ShardId(shard)) in previous {
            let partition = image.topic_by_id(id.topic).and_then(|topic| topic.partition(id.index));
            if let Some(partition) =
                partition.filter(|partition| partition.replicas.contains(&node))
            {
                kept.set(id, Entry { shard, role: Role::of(partition, node) });
            }
        }

        // The busier kinds of topics come first, so that each kind is even by itself.
        let mut topics: Vec<_> = image.topics().collect();
        topics.sort_by_cached_key(|topic| {
            let has = |role| topic.partitions().any(|partition| Role::of(partition, node) == role);
            (is_internal_topic(&topic.name), !has(Role::Leader), has(Role::Follower))
        });
        for topic in topics {
            fresh.update(topic, topic.partitions(), node);
            kept.update(topic, topic.partitions(), node);
        }

        let is_even = |counts: &[Counts], leader_spread_max| {
            let spread = spread(counts);
            spread.replicas <= 1 && spread.leaders <= leader_spread_max
        };
        let can_keep = is_even(&kept.totals, spread(&fresh.totals).leaders.max(1))
            && kept.topics.keys().all(|topic| is_even(&kept.topic_counts(*topic), 1));
        if can_keep { kept } else { fresh }
    }

    /// Returns a partition's owner, or `None` if it has had no replica on this node.
    #[inline]
    pub(crate) fn get(&self, id: PartitionId) -> Option<ShardId> {
        // A node with one shard has no table.
        if self.totals.is_empty() {
            return Some(ShardId(0));
        }
        self.entry(id).map(|entry| ShardId(entry.shard))
    }

    /// Gives the new replicas of an image their owners.
    pub(crate) fn apply(&mut self, delta: &ImageDelta, node: BrokerId) {
        // A node with one shard has no table.
        if self.totals.is_empty() {
            return;
        }

        for topic in &delta.deleted_topics {
            for entry in self.topics.remove(&topic.id).into_iter().flatten().flatten() {
                entry.add_to(&mut self.totals, -1);
            }
        }

        for list in [&delta.changed_partitions, &delta.created_partitions] {
            for changes in list.chunk_by(|(first, _), (second, _)| first.id == second.id) {
                let partitions =
                    changes.iter().filter_map(|(topic, index)| topic.partition(*index));
                let (topic, _) = &changes[0];
                self.update(topic, partitions, node);
            }
        }

        // The delta is in the order of the random topic ids, which must not affect the result.
        let mut created: Vec<_> = delta.created_topics.iter().collect();
        created.sort_shared_by_key(|topic| &topic.name);
        for topic in created {
            self.update(topic, topic.partitions(), node);
        }
    }

    /// Records the roles of some partitions of a topic, and chooses the owners that are missing.
    fn update<'a>(
        &mut self,
        topic: &Topic,
        partitions: impl Iterator<Item = &'a Partition>,
        node: BrokerId,
    ) {
        let mut leaders = Vec::new();
        let mut followers = Vec::new();
        for partition in partitions {
            let id = PartitionId { topic: topic.id, index: partition.index };
            // Only a damaged metadata log has other indexes, and they must not size the table.
            if !usize::try_from(id.index).is_ok_and(|index| index < topic.partition_count()) {
                continue;
            }

            match (self.entry(id), Role::of(partition, node)) {
                (Some(entry), role) => self.set(id, Entry { role, ..entry }),
                (None, Role::Leader) => leaders.push(id),
                (None, Role::Follower) => followers.push(id),
                (None, Role::Absent) => {}
            }
        }

        if !leaders.is_empty() || !followers.is_empty() {
            stagger(&mut leaders, self.totals.len());
            stagger(&mut followers, self.totals.len());
            self.assign(topic.id, &leaders, &followers);
        }
    }

    /// Chooses the owners of a topic's new replicas.
    fn assign(&mut self, topic: Uuid, leaders: &[PartitionId], followers: &[PartitionId]) {
        let mut of_topic = self.topic_counts(topic);
        let mut quotas = self.quotas(&of_topic, leaders.len(), followers.len());

        for (ids, role) in [(leaders, Role::Leader), (followers, Role::Follower)] {
            for id in ids {
                // Among the shards with quota left, a leader goes to the one with the fewest
                // leaders. Otherwise the largest remaining quota decides.
                let shard = self.best_shard(|shard| {
                    let leaders = (of_topic[shard].leaders, self.totals[shard].leaders);
                    (
                        quotas[shard] == 0,
                        (role == Role::Leader).then_some(leaders),
                        Reverse(quotas[shard]),
                    )
                });
                quotas[shard] -= 1;

                let entry =
                    Entry { shard: u16::try_from(shard).expect("shard ids have 16 bits"), role };
                entry.add_to(&mut of_topic, 1);
                self.set(*id, entry);
            }
        }
    }

    /// Returns how many of a topic's new replicas each shard gets. It evens out the replicas of the
    /// topic first, then those of all topics, and then the leaders.
    fn quotas(&self, of_topic: &[Counts], leaders: usize, followers: usize) -> Vec<isize> {
        let shards = self.totals.len();
        let mut quotas = vec![0; shards];
        for position in 0..leaders + followers {
            // Followers prefer the shards with many leaders, and so leave the others to leaders.
            let is_for_leader = position % shards < leaders % shards;
            let sign = if is_for_leader { 1 } else { -1 };
            let shard = self.best_shard(|shard| {
                let total = self.totals[shard];
                let quota = quotas[shard];
                (of_topic[shard].replicas + quota, total.replicas + quota, sign * total.leaders)
            });
            quotas[shard] += 1;
        }
        quotas
    }

    /// Returns the shard with the lowest rank. Shard 0 loses ties, because it also has the metadata.
    fn best_shard<R: Ord>(&self, rank: impl Fn(usize) -> R) -> usize {
        (0..self.totals.len()).rev().min_by_key(|shard| rank(*shard)).expect("there are shards")
    }

    fn topic_counts(&self, topic: Uuid) -> Vec<Counts> {
        let mut counts = vec![Counts::default(); self.totals.len()];
        for entry in self.topics.get(&topic).into_iter().flatten().flatten() {
            entry.add_to(&mut counts, 1);
        }
        counts
    }

    fn entry(&self, id: PartitionId) -> Option<Entry> {
        *self.topics.get(&id.topic)?.get(id.index as usize)?
    }

    fn set(&mut self, id: PartitionId, entry: Entry) {
        let entries = self.topics.entry(id.topic).or_default();
        let index = id.index as usize;
        entries.resize(entries.len().max(index + 1), None);

        if let Some(replaced) = entries[index].replace(entry) {
            replaced.add_to(&mut self.totals, -1);
        }
        entry.add_to(&mut self.totals, 1);
    }
}

/// Rotates each round of the assignment by one more position. Plain round robin would give one of
/// two shards all even partitions, which a skewed partitioner may use alone.
fn stagger(ids: &mut [PartitionId], shards: usize) {
    for (round, ids) in ids.chunks_mut(shards).enumerate() {
        ids.rotate_left(round % ids.len());
    }
}

/// Returns the differences between the highest and the lowest counts.
fn spread(shards: &[Counts]) -> Counts {
    let of = |count: fn(&Counts) -> isize| {
        shards.iter().map(count).max().unwrap_or(0) - shards.iter().map(count).min().unwrap_or(0)
    };
    Counts { replicas: of(|counts| counts.replicas), leaders: of(|counts| counts.leaders) }
}

#[cfg(test)]
mod tests;
