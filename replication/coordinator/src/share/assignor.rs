//! The `simple` assignor of share groups.
//!
//! Each partition gets `ceil(members / partitions)` members, so no member is idle. The members'
//! partition counts differ by at most one, and members keep their partitions where that allows.
//! If the subscriptions differ, each topic is assigned separately. Source: KIP-932.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_wire::Uuid;

use crate::consumer::Target;
use crate::consumer::assignor::{Subscriber, Subscribers};

pub(super) const NAME: &str = "simple";

type Partition = (Uuid, i32);

/// Computes each member's target from the `assignable` partitions.
pub(crate) fn assign(members: &Subscribers<'_>, assignable: &Target) -> BTreeMap<Arc<str>, Target> {
    let all: Vec<&Subscriber<'_>> = members.values().collect();
    let mut pools: Vec<(Vec<Uuid>, Vec<usize>)> = Vec::new();
    if let Some(first) = all.first().filter(|first| all.iter().all(|it| it.topics == first.topics))
    {
        pools.push((first.topics.iter().copied().collect(), (0..all.len()).collect()));
    } else {
        let mut by_topic: BTreeMap<Uuid, Vec<usize>> = BTreeMap::new();
        for (at, member) in all.iter().enumerate() {
            for topic in &member.topics {
                by_topic.entry(*topic).or_default().push(at);
            }
        }
        pools.extend(by_topic.into_iter().map(|(topic, members)| (vec![topic], members)));
    }
    let mut targets = vec![Target::new(); all.len()];
    for (topics, members) in pools {
        let within = |target: &Target| -> Vec<Partition> {
            let topics = topics.iter().filter_map(|id| target.get_key_value(id));
            topics.flat_map(|(id, it)| it.iter().map(|index| (*id, *index))).collect()
        };
        let before = members.iter().map(|at| all[*at].target.map(within).unwrap_or_default());
        for (at, partitions) in members.iter().zip(spread(&within(assignable), before.collect())) {
            for (topic, index) in partitions {
                targets[*at].entry(topic).or_default().insert(index);
            }
        }
    }
    members.keys().cloned().zip(targets).collect()
}

/// Spreads partitions over members that all subscribe to them. `held` has each member's previous
/// partitions.
fn spread(partitions: &[Partition], mut held: Vec<Vec<Partition>>) -> Vec<Vec<Partition>> {
    let sharing = held.len().div_ceil(partitions.len().max(1));
    let places = sharing * partitions.len();
    let (quota, mut extra) = (places / held.len(), places % held.len());
    let mut free: BTreeMap<Partition, usize> = partitions.iter().map(|it| (*it, sharing)).collect();
    for member in &mut held {
        let mut load = 0;
        member.retain(|partition| {
            let fits = load < quota || load == quota && extra > 0;
            let Some(left) = free.get_mut(partition).filter(|left| fits && **left > 0) else {
                return false;
            };
            *left -= 1;
            extra -= usize::from(load == quota);
            load += 1;
            true
        });
    }
    let mut by_load: BTreeSet<(usize, usize)> = held.iter().map(Vec::len).zip(0..).collect();
    for (partition, left) in free {
        let lacks = |(_, at): &(usize, usize)| sharing == 1 || !held[*at].contains(&partition);
        let chosen: Vec<_> = by_load.iter().copied().filter(lacks).take(left).collect();
        for (load, at) in chosen {
            // A shared partition has one member less rather than an overloaded one.
            if load <= quota {
                by_load.remove(&(load, at));
                by_load.insert((load + 1, at));
                held[at].push(partition);
            }
        }
    }
    held
}
