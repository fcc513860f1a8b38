//! The server-side assignors of consumer groups. They are pure functions of the members'
//! subscriptions and previous targets.
//!
//! - `uniform` gives all members about the same number of partitions, and moves as few as possible.
//! - `range` gives each member a contiguous range of each topic, in member order. Topics with the
//!   same members and partition count are split identically.
//!
//! Every partition of a subscribed topic is assigned to exactly one member. Source: KIP-848.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_wire::{PartitionId, Uuid};

use super::member::{Target, target_partitions};

/// One of the assignors that Kafka has built in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Assignor {
    /// Balances the partition counts and moves few partitions.
    Uniform,
    /// Assigns each member a contiguous range of each topic.
    Range,
}

impl Assignor {
    /// Returns the assignor with this name, if there is one.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "uniform" => Some(Self::Uniform),
            "range" => Some(Self::Range),
            _ => None,
        }
    }

    /// Returns the name that Kafka uses for the assignor.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }
}

/// The assignor's input for one member.
#[derive(Clone, Debug)]
pub(crate) struct Subscriber<'a> {
    /// The instance id of a static member.
    pub instance: Option<&'a str>,
    /// The subscribed topics that exist.
    pub topics: BTreeSet<Uuid>,
    /// The member's previous target assignment.
    pub target: Option<&'a Target>,
}

/// Members by their ids.
pub(crate) type Subscribers<'a> = BTreeMap<Arc<str>, Subscriber<'a>>;

/// Partition counts of topics.
pub(crate) type Counts = BTreeMap<Uuid, i32>;

/// Computes each member's target assignment. `counts` must include every subscribed topic.
pub(crate) fn assign(
    assignor: Assignor,
    members: &Subscribers<'_>,
    counts: &Counts,
) -> BTreeMap<Arc<str>, Target> {
    let mut targets: BTreeMap<Arc<str>, Target> =
        members.keys().map(|id| (Arc::clone(id), Target::new())).collect();

    match assignor {
        Assignor::Range => range(members, counts, &mut targets),
        Assignor::Uniform => {
            let mut subscriptions = members.values().map(|member| &member.topics);
            let first = subscriptions.next();
            if subscriptions.all(|topics| Some(topics) == first) {
                uniform_homogeneous(members, counts, &mut targets);
            } else {
                uniform_heterogeneous(members, counts, &mut targets);
            }
        }
    }
    targets
}

type Targets = BTreeMap<Arc<str>, Target>;

/// Splits each topic into contiguous ranges. The first members get one more if it is uneven.
fn range(members: &Subscribers<'_>, counts: &Counts, targets: &mut Targets) {
    // Sort static members first, by instance id, so that they keep their ranges when their member
    // ids change.
    let mut order: Vec<(&Arc<str>, &Subscriber<'_>)> = members.iter().collect();
    order.sort_by_key(|(id, member)| (member.instance.is_none(), member.instance, Arc::clone(id)));

    for (topic, count) in counts {
        let subscribers: Vec<&Arc<str>> = order
            .iter()
            .filter(|(_, member)| member.topics.contains(topic))
            .map(|(id, _)| *id)
            .collect();
        let Ok(subscriber_count) = i32::try_from(subscribers.len()) else { continue };
        if subscriber_count == 0 {
            continue;
        }

        let quota = count / subscriber_count;
        let extra = count % subscriber_count;
        let mut next = 0;
        for (id, position) in subscribers.into_iter().zip(0..) {
            let end = next + quota + i32::from(position < extra);
            if end > next
                && let Some(target) = targets.get_mut(id)
            {
                target.insert(*topic, (next..end).collect());
            }
            next = end;
        }
    }
}

/// Runs the uniform assignor when all members subscribe to the same topics.
fn uniform_homogeneous(members: &Subscribers<'_>, counts: &Counts, targets: &mut Targets) {
    // An empty group has nothing to assign.
    let Some(subscribed) = members.values().next().map(|member| &member.topics) else { return };
    let counts: Counts = counts
        .iter()
        .filter(|(topic, _)| subscribed.contains(topic))
        .map(|(topic, count)| (*topic, *count))
        .collect();

    let total: usize = counts.values().map(|count| usize::try_from(*count).unwrap_or(0)).sum();
    let quota = total / members.len();
    // This many members get one partition more than the quota.
    let mut extra = total % members.len();
    let mut free = all_partitions(&counts);
    let mut loads: BTreeMap<&Arc<str>, usize> = BTreeMap::new();

    // Each member first keeps its partitions up to the even share, plus one while a remainder is
    // left.
    for (id, member) in members {
        let mut load = 0;
        for partition in member.target.into_iter().flat_map(target_partitions) {
            if load > quota || (load == quota && extra == 0) {
                break;
            }
            if free.remove(&partition) {
                if load == quota {
                    extra -= 1;
                }
                load += 1;
                give(targets, id, partition.topic, partition.index);
            }
        }
        loads.insert(id, load);
    }

    // The remaining partitions fill each member up to its share.
    let mut free = free.into_iter();
    for (id, load) in loads {
        let share = if load > quota {
            load
        } else if extra > 0 {
            extra -= 1;
            quota + 1
        } else {
            quota
        };
        for partition in free.by_ref().take(share - load) {
            give(targets, id, partition.topic, partition.index);
        }
    }
}

/// Runs the uniform assignor when members subscribe to different topics.
fn uniform_heterogeneous(members: &Subscribers<'_>, counts: &Counts, targets: &mut Targets) {
    let mut subscribers: BTreeMap<Uuid, Vec<&Arc<str>>> = BTreeMap::new();
    for (id, member) in members {
        for topic in &member.topics {
            subscribers.entry(*topic).or_default().push(id);
        }
    }

    // Each member first keeps the partitions of topics that it still subscribes to.
    let mut free = all_partitions(counts);
    let mut loads: BTreeMap<&Arc<str>, usize> = members.keys().map(|id| (id, 0)).collect();
    for (id, member) in members {
        for (topic, partitions) in member.target.into_iter().flatten() {
            for partition in partitions {
                if member.topics.contains(topic)
                    && free.remove(&PartitionId::new(*topic, *partition))
                {
                    give(targets, id, *topic, *partition);
                    *loads.entry(id).or_default() += 1;
                }
            }
        }
    }

    // Assign topics with few subscribers first, because they have the fewest options.
    let mut free: Vec<PartitionId> = free.into_iter().collect();
    free.sort_by_key(|partition| {
        (subscribers.get(&partition.topic).map_or(0, Vec::len), *partition)
    });
    for partition in free {
        let least_loaded = subscribers
            .get(&partition.topic)
            .into_iter()
            .flatten()
            .min_by_key(|id| loads.get(**id));
        let Some(id) = least_loaded else { continue };
        give(targets, id, partition.topic, partition.index);
        *loads.entry(*id).or_default() += 1;
    }

    balance(&subscribers, &mut loads, targets);
}

/// Moves partitions between members whose loads differ by two or more, until no move is possible.
/// It terminates because every move reduces the sum of the squared loads.
fn balance<'a>(
    subscribers: &BTreeMap<Uuid, Vec<&'a Arc<str>>>,
    loads: &mut BTreeMap<&'a Arc<str>, usize>,
    targets: &mut Targets,
) {
    let mut moved = true;
    while moved {
        moved = false;
        for (topic, ids) in subscribers {
            loop {
                let has_topic = |id: &&Arc<str>| {
                    targets.get(*id).is_some_and(|target| target.contains_key(topic))
                };
                let load = |id: &Arc<str>| loads.get(id).copied().unwrap_or(0);
                let from = ids.iter().copied().filter(has_topic).max_by_key(|id| load(id));
                let to = ids.iter().copied().min_by_key(|id| load(id));
                let (Some(from), Some(to)) = (from, to) else { break };

                if load(from) < load(to) + 2 {
                    break;
                }

                let Some(partition) = take(targets, from, *topic) else { break };
                give(targets, to, *topic, partition);
                *loads.entry(from).or_default() -= 1;
                *loads.entry(to).or_default() += 1;
                moved = true;
            }
        }
    }
}

fn all_partitions(counts: &Counts) -> BTreeSet<PartitionId> {
    counts
        .iter()
        .flat_map(|(topic, count)| (0..*count).map(move |index| PartitionId::new(*topic, index)))
        .collect()
}

fn give(targets: &mut Targets, id: &Arc<str>, topic: Uuid, partition: i32) {
    if let Some(target) = targets.get_mut(id) {
        target.entry(topic).or_default().insert(partition);
    }
}

/// Removes a member's last partition of a topic and returns it.
fn take(targets: &mut Targets, id: &Arc<str>, topic: Uuid) -> Option<i32> {
    let target = targets.get_mut(id)?;
    let partitions = target.get_mut(&topic)?;
    let last = partitions.pop_last();
    if partitions.is_empty() {
        target.remove(&topic);
    }
    last
}

#[cfg(test)]
mod tests {
    use super::*;

    use millrace_replication::random::Random;

    /// Checks that every subscribed partition has exactly one owner, and returns the members'
    /// loads.
    fn check_coverage(members: &Subscribers<'_>, counts: &Counts, targets: &Targets) -> Vec<usize> {
        let mut seen = BTreeSet::new();
        for (id, target) in targets {
            for (topic, partitions) in target {
                assert!(members[id].topics.contains(topic), "{id} does not subscribe to {topic}");
                for partition in partitions {
                    assert!(
                        seen.insert(PartitionId::new(*topic, *partition)),
                        "two hold {topic}-{partition}"
                    );
                }
            }
        }

        let expected: BTreeSet<PartitionId> = all_partitions(counts)
            .into_iter()
            .filter(|PartitionId { topic, .. }| {
                members.values().any(|member| member.topics.contains(topic))
            })
            .collect();
        assert_eq!(seen, expected);

        targets.values().map(|target| target.values().map(BTreeSet::len).sum()).collect()
    }

    fn subscriber<'a>(topics: &[u128], target: Option<&'a Target>) -> Subscriber<'a> {
        Subscriber { instance: None, topics: topics.iter().map(|id| Uuid(*id)).collect(), target }
    }

    #[test]
    fn uniform_shares_evenly_and_a_newcomer_moves_only_its_share() {
        let counts: Counts = [(Uuid(1), 5), (Uuid(2), 3)].into();
        let ids: Vec<Arc<str>> = ["a", "b", "c"].map(Arc::from).to_vec();
        let mut members = Subscribers::new();
        members.insert(Arc::clone(&ids[0]), subscriber(&[1, 2], None));
        let alone = assign(Assignor::Uniform, &members, &counts);
        assert_eq!(check_coverage(&members, &counts, &alone), [8]);

        members.insert(Arc::clone(&ids[0]), subscriber(&[1, 2], alone.get("a")));
        members.insert(Arc::clone(&ids[1]), subscriber(&[1, 2], None));
        let two = assign(Assignor::Uniform, &members, &counts);
        assert_eq!(check_coverage(&members, &counts, &two), [4, 4]);

        members.insert(Arc::clone(&ids[0]), subscriber(&[1, 2], two.get("a")));
        members.insert(Arc::clone(&ids[1]), subscriber(&[1, 2], two.get("b")));
        members.insert(Arc::clone(&ids[2]), subscriber(&[1, 2], None));
        let three = assign(Assignor::Uniform, &members, &counts);
        let loads = check_coverage(&members, &counts, &three);
        assert_eq!(loads, [3, 3, 2]);
        for id in &ids[..2] {
            for (topic, partitions) in &three[id] {
                assert!(partitions.is_subset(&two[id][topic]), "{id} got more than it kept");
            }
        }
    }

    #[test]
    fn more_members_than_partitions_leave_some_without() {
        let counts: Counts = [(Uuid(1), 2)].into();
        let members: Subscribers<'_> =
            ["a", "b", "c"].map(|id| (Arc::from(id), subscriber(&[1], None))).into();
        for assignor in [Assignor::Uniform, Assignor::Range] {
            let targets = assign(assignor, &members, &counts);
            assert_eq!(check_coverage(&members, &counts, &targets), [1, 1, 0], "{assignor:?}");
        }
    }

    #[test]
    fn range_splits_topics_with_the_same_members_identically() {
        let counts: Counts = [(Uuid(1), 5), (Uuid(2), 5)].into();
        let mut members: Subscribers<'_> =
            ["b", "c"].map(|id| (Arc::from(id), subscriber(&[1, 2], None))).into();
        members.insert(
            Arc::from("z"),
            Subscriber { instance: Some("i"), ..subscriber(&[1, 2], None) },
        );

        let targets = assign(Assignor::Range, &members, &counts);
        check_coverage(&members, &counts, &targets);
        assert_eq!(targets["z"][&Uuid(1)], BTreeSet::from([0, 1]), "static members come first");
        for target in targets.values() {
            assert_eq!(target.get(&Uuid(1)), target.get(&Uuid(2)));
        }
    }

    #[test]
    fn random_subscriptions_are_covered_and_balanced() {
        let mut random = Random::new(3);
        for round in 0..300 {
            let topics = 1 + random.u32() % 6;
            let counts: Counts = (0..topics)
                .map(|topic| (Uuid(u128::from(topic)), i32::try_from(random.u32() % 9).expect("9")))
                .collect();

            let mut targets = Targets::new();
            for _ in 0..4 {
                let before = std::mem::take(&mut targets);
                let members: Subscribers<'_> = (0..=random.u32() % 7)
                    .map(|id| {
                        let id: Arc<str> = Arc::from(format!("m{id}"));
                        let subscribed = (0..topics).filter(|_| random.u32().is_multiple_of(2));
                        let subscribed: Vec<u128> = subscribed.map(u128::from).collect();
                        let member = subscriber(&subscribed, before.get(&id));
                        (id, member)
                    })
                    .collect();

                check_coverage(&members, &counts, &assign(Assignor::Range, &members, &counts));
                targets = assign(Assignor::Uniform, &members, &counts);
                check_coverage(&members, &counts, &targets);

                // No member may hold a partition that a subscriber with two fewer could take.
                let load = |id: &Arc<str>| targets[id].values().map(BTreeSet::len).sum::<usize>();
                for (from, target) in &targets {
                    for topic in target.keys() {
                        let subscribers =
                            members.iter().filter(|(_, member)| member.topics.contains(topic));
                        let least = subscribers.map(|(id, _)| load(id)).min().unwrap_or(0);
                        assert!(load(from) <= least + 1, "round {round}: {from} could give");
                    }
                }
            }
        }
    }
}
