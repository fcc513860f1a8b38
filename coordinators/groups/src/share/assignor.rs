//! The `simple` assignor of share groups.
//!
//! Each partition gets `ceil(members / partitions)` members, so no member is idle. The members'
//! partition counts differ by at most one, and members keep their partitions where that allows.
//! If the subscriptions differ, each topic is assigned separately. Source: KIP-932.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_wire::{PartitionId, Uuid};

use crate::consumer::Target;
use crate::consumer::assignor::{Subscriber, Subscribers};

pub(super) const NAME: &str = "simple";

/// Topics whose partitions are assigned together.
struct Pool {
    topics: Vec<Uuid>,
    /// The positions of the members that subscribe to the topics.
    members: Vec<usize>,
}

impl Pool {
    /// Returns the partitions of `target` that belong to the pool's topics.
    fn partitions_in(&self, target: &Target) -> Vec<PartitionId> {
        let topics = self.topics.iter().filter_map(|id| target.get_key_value(id));
        topics
            .flat_map(|(id, indexes)| indexes.iter().map(|index| PartitionId::new(*id, *index)))
            .collect()
    }
}

/// Computes each member's target from the `assignable` partitions.
pub(crate) fn assign(members: &Subscribers<'_>, assignable: &Target) -> BTreeMap<Arc<str>, Target> {
    let subscribers: Vec<&Subscriber<'_>> = members.values().collect();
    let mut targets = vec![Target::new(); subscribers.len()];

    for pool in pools(&subscribers) {
        let previous = pool.members.iter().map(|&member| {
            subscribers[member].target.map_or_default(|target| pool.partitions_in(target))
        });
        let assigned = spread(&pool.partitions_in(assignable), previous.collect());

        for (&member, partitions) in pool.members.iter().zip(assigned) {
            for PartitionId { topic, index } in partitions {
                targets[member].entry(topic).or_default().insert(index);
            }
        }
    }

    members.keys().cloned().zip(targets).collect()
}

/// Returns a single pool if all members have the same subscription, and otherwise one per topic.
fn pools(members: &[&Subscriber<'_>]) -> Vec<Pool> {
    if let Some(first) = members.first()
        && members.iter().all(|member| member.topics == first.topics)
    {
        let topics = first.topics.iter().copied().collect();
        return vec![Pool { topics, members: (0..members.len()).collect() }];
    }

    let mut by_topic: BTreeMap<Uuid, Vec<usize>> = BTreeMap::new();
    for (position, member) in members.iter().enumerate() {
        for topic in &member.topics {
            by_topic.entry(*topic).or_default().push(position);
        }
    }
    by_topic.into_iter().map(|(topic, members)| Pool { topics: vec![topic], members }).collect()
}

/// Spreads partitions over members that all subscribe to them. `held` has each member's previous
/// partitions. It must have at least one member. The result has the new partitions in the same
/// order.
fn spread(partitions: &[PartitionId], mut held: Vec<Vec<PartitionId>>) -> Vec<Vec<PartitionId>> {
    let members_per_partition = held.len().div_ceil(partitions.len().max(1));
    let slots = members_per_partition * partitions.len();
    let quota = slots / held.len();
    let mut extra = slots % held.len();
    let mut free_slots: BTreeMap<PartitionId, usize> =
        partitions.iter().map(|partition| (*partition, members_per_partition)).collect();

    // Each member first keeps its partitions up to the quota, plus one while a remainder is left.
    for member in &mut held {
        let mut load = 0;
        member.retain(|partition| {
            let Some(slots_left) = free_slots.get_mut(partition) else { return false };
            let fits = load < quota || (load == quota && extra > 0);
            if !fits || *slots_left == 0 {
                return false;
            }

            *slots_left -= 1;
            if load == quota {
                extra -= 1;
            }
            load += 1;
            true
        });
    }

    // The remaining slots go to the least loaded members.
    let mut by_load: BTreeSet<(usize, usize)> = held.iter().map(Vec::len).zip(0..).collect();
    for (partition, slots_left) in free_slots {
        // If the only slot of a partition is free, no member can have it, which saves the search.
        let lacks = |(_, member): &(usize, usize)| {
            members_per_partition == 1 || !held[*member].contains(&partition)
        };
        let chosen: Vec<_> = by_load.iter().copied().filter(lacks).take(slots_left).collect();
        for (load, member) in chosen {
            // A shared partition has one member less rather than an overloaded one.
            if load <= quota {
                by_load.remove(&(load, member));
                by_load.insert((load + 1, member));
                held[member].push(partition);
            }
        }
    }
    held
}
