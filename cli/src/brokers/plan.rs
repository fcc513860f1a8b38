//! Plans replica reassignments.
//!
//! A plan uses few moves, evens out the replicas and preferred leaders per broker, and never
//! reduces the number of racks of a partition. It does no I/O, and the same input always gives the
//! same plan.

use std::collections::{BTreeMap, BTreeSet};

use crate::selector::TopicPartition;

/// A broker that may hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The broker's id.
    pub id: i32,
    /// The broker's rack.
    pub rack: Option<String>,
    /// A broker that is down gets no new replicas, but keeps its own because it may only be
    /// restarting.
    pub is_up: bool,
}

/// A partition and its replicas, with the preferred leader first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The ids of the brokers.
    pub replicas: Vec<i32>,
}

/// A change to the set or the order of a partition's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The partition with its current replicas.
    pub from: Assignment,
    /// The new replicas.
    pub to: Vec<i32>,
}

impl Move {
    pub(crate) fn key(&self) -> TopicPartition {
        (self.from.topic.clone(), self.from.partition)
    }

    /// Returns the brokers that get a new replica.
    pub(crate) fn added(&self) -> impl Iterator<Item = i32> {
        self.to.iter().copied().filter(|id| !self.from.replicas.contains(id))
    }
}

/// Evens out replicas and leaders. Each partition gets at least `replicas_min` replicas if there
/// are enough hosts.
pub fn balance(hosts: &[Host], assignments: &[Assignment], replicas_min: usize) -> Vec<Move> {
    let mut plan = Plan::new(hosts, assignments, replicas_min);
    plan.even_replicas();
    plan.even_leaders();
    plan.moves(assignments)
}

/// Moves the replicas of `broker` to `hosts`, which must not include it.
pub fn drain(hosts: &[Host], assignments: &[Assignment], broker: i32) -> Vec<Move> {
    let mut moves = Plan::new(hosts, assignments, 1).moves(assignments);
    moves.retain(|planned| planned.from.replicas.contains(&broker));
    moves
}

/// The move of one replica to another host.
struct Shift {
    /// The index in `Plan::targets`.
    partition: usize,
    /// The position in the partition's replica list.
    position: usize,
    to: i32,
}

struct Plan<'a> {
    racks: BTreeMap<i32, Option<&'a str>>,
    /// The number of replicas on each host that is up.
    counts: BTreeMap<i32, usize>,
    /// The planned replicas of each partition, in the order of the assignments.
    targets: Vec<Vec<i32>>,
}

impl<'a> Plan<'a> {
    /// Keeps existing replicas where possible, and places missing ones on the least loaded hosts.
    fn new(hosts: &'a [Host], assignments: &[Assignment], replicas_min: usize) -> Self {
        let racks: BTreeMap<i32, Option<&str>> =
            hosts.iter().map(|host| (host.id, host.rack.as_deref())).collect();
        let counts = hosts.iter().filter(|host| host.is_up).map(|host| (host.id, 0)).collect();
        let mut plan = Self { racks, counts, targets: Vec::new() };

        for assignment in assignments {
            let staying =
                assignment.replicas.iter().copied().filter(|id| plan.racks.contains_key(id));
            let staying: Vec<i32> = staying.collect();
            for id in &staying {
                plan.add(*id);
            }
            plan.targets.push(staying);
        }

        for (index, assignment) in assignments.iter().enumerate() {
            let wanted = assignment.replicas.len().max(replicas_min);
            while plan.targets[index].len() < wanted
                && let Some(id) = plan.emptiest(&plan.targets[index])
            {
                plan.add(id);
                plan.targets[index].push(id);
            }
        }
        plan
    }

    /// Counts one more replica on a host. Hosts that are down have no count.
    fn add(&mut self, id: i32) {
        self.counts.entry(id).and_modify(|count| *count += 1);
    }

    /// Chooses the host for another replica. It prefers a rack without a replica, then the least
    /// loaded host.
    fn emptiest(&self, replicas: &[i32]) -> Option<i32> {
        let used_racks: BTreeSet<_> =
            replicas.iter().filter_map(|id| *self.racks.get(id)?).collect();
        let candidates = self.counts.iter().filter(|(id, _)| !replicas.contains(id));
        let rank = |(id, count): &(&i32, &usize)| {
            let is_used =
                self.racks.get(id).copied().flatten().is_some_and(|rack| used_racks.contains(rack));
            (is_used, **count, **id)
        };
        candidates.min_by_key(rank).map(|(id, _)| *id)
    }

    fn rack_count(&self, replicas: &[i32]) -> usize {
        let racks = replicas.iter().map(|id| self.racks.get(id).copied().flatten());
        racks.collect::<BTreeSet<_>>().len()
    }

    /// Moves one replica at a time to the least loaded host, until the counts differ by at most
    /// one.
    fn even_replicas(&mut self) {
        while let Some(Shift { partition, position, to }) = self.next_shift() {
            let from = std::mem::replace(&mut self.targets[partition][position], to);
            *self.counts.entry(from).or_default() -= 1;
            self.add(to);
        }
    }

    /// Finds a replica for the least loaded host, and tries the most loaded hosts first.
    fn next_shift(&self) -> Option<Shift> {
        let (least, to) = self.counts.iter().map(|(id, count)| (*count, *id)).min()?;
        let fuller = self.counts.iter().filter(|(_, count)| **count > least + 1);
        let mut fuller: Vec<(usize, i32)> = fuller.map(|(id, count)| (*count, *id)).collect();
        fuller.sort_unstable();

        for (_, from) in fuller.into_iter().rev() {
            for (partition, target) in self.targets.iter().enumerate() {
                let Some(position) = target.iter().position(|id| *id == from) else { continue };
                let mut shifted = target.clone();
                shifted[position] = to;
                let keeps_racks = self.rack_count(&shifted) >= self.rack_count(target);
                if keeps_racks && !target.contains(&to) {
                    return Some(Shift { partition, position, to });
                }
            }
        }
        None
    }

    /// Reorders replica lists so that the hosts are the preferred leader about equally often.
    fn even_leaders(&mut self) {
        let mut leads: BTreeMap<i32, usize> = self.counts.keys().map(|id| (*id, 0)).collect();
        for first in self.targets.iter().filter_map(|target| target.first()) {
            leads.entry(*first).and_modify(|count| *count += 1);
        }

        let mut has_changed = true;
        while has_changed {
            has_changed = false;
            for target in &mut self.targets {
                let leads_at = |position: usize| leads.get(&target[position]).copied().unwrap_or(0);
                let best = (0..target.len())
                    .filter(|position| leads.contains_key(&target[*position]))
                    .min_by_key(|position| (leads_at(*position), *position));
                // There is no candidate if all of the partition's hosts are down.
                let Some(best) = best else { continue };
                if leads_at(0) <= leads_at(best) + 1 {
                    continue;
                }

                *leads.entry(target[0]).or_default() -= 1;
                *leads.entry(target[best]).or_default() += 1;
                target.swap(0, best);
                has_changed = true;
            }
        }
    }

    /// Asserts that the count of each host matches the planned replicas.
    fn check_invariants(&self) {
        for (host, count) in &self.counts {
            debug_assert_eq!(
                *count,
                self.targets.iter().flatten().filter(|id| *id == host).count()
            );
        }
    }

    /// Returns a move for each changed partition, except those that would have no replica left.
    fn moves(self, assignments: &[Assignment]) -> Vec<Move> {
        self.check_invariants();

        let pairs = assignments.iter().zip(self.targets);
        let changed = pairs.filter(|(from, to)| from.replicas != *to && !to.is_empty());
        changed.map(|(from, to)| Move { from: from.clone(), to }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(racks: &[(i32, Option<&str>)]) -> Vec<Host> {
        let host = |(id, rack): &(i32, Option<&str>)| Host {
            id: *id,
            rack: rack.map(str::to_owned),
            is_up: true,
        };
        racks.iter().map(host).collect()
    }

    fn assignments(replicas: &[&[i32]]) -> Vec<Assignment> {
        let assignment = |(partition, replicas): (i32, &&[i32])| Assignment {
            topic: "t".to_owned(),
            partition,
            replicas: replicas.to_vec(),
        };
        (0..).zip(replicas).map(assignment).collect()
    }

    /// Counts the replicas and preferred leaderships of each broker after the moves.
    fn after(assignments: &[Assignment], moves: &[Move]) -> BTreeMap<i32, (usize, usize)> {
        let mut counts: BTreeMap<i32, (usize, usize)> = BTreeMap::new();
        for assignment in assignments {
            let planned = moves.iter().find(|planned| planned.from == *assignment);
            let replicas = planned.map_or(&assignment.replicas, |planned| &planned.to);
            for (position, id) in replicas.iter().enumerate() {
                let (replica_count, leader_count) = counts.entry(*id).or_default();
                *replica_count += 1;
                *leader_count += usize::from(position == 0);
            }
        }
        counts
    }

    #[test]
    fn balance_fills_new_brokers_and_is_idempotent() {
        let hosts = hosts(&[(1, None), (2, None), (3, None)]);
        let before = assignments(&[&[1][..]; 9]);
        let moves = balance(&hosts, &before, 1);
        assert_eq!(moves.len(), 6, "{moves:?}");
        // Each pair has a broker's number of replicas and of preferred leaderships.
        assert!(after(&before, &moves).values().all(|count| *count == (3, 3)));

        let moves = balance(&hosts, &before, 3);
        assert!(after(&before, &moves).values().all(|count| *count == (9, 3)), "{moves:?}");

        let mut balanced = before;
        for planned in moves {
            let assignment = balanced.iter_mut().find(|assignment| **assignment == planned.from);
            assignment.unwrap().replicas = planned.to;
        }
        assert_eq!(balance(&hosts, &balanced, 3), []);
    }

    #[test]
    fn replicas_stay_in_as_many_racks() {
        let hosts = hosts(&[(1, Some("a")), (2, Some("a")), (3, Some("b"))]);
        let before = assignments(&[&[1][..]; 6]);
        let moves = balance(&hosts, &before, 2);
        assert!(moves.iter().all(|planned| planned.to.contains(&3)), "{moves:?}");
        // The two brokers of one rack share that rack's replicas.
        let after: Vec<usize> = after(&before, &moves).values().map(|count| count.0).collect();
        assert_eq!(after, [3, 3, 6]);
    }

    #[test]
    fn drain_moves_only_the_drained_brokers_replicas() {
        let hosts = hosts(&[(1, None), (3, None)]);
        let before = assignments(&[&[1, 2], &[2, 3], &[3, 1], &[2]]);
        let moves = drain(&hosts, &before, 2);
        assert_eq!(moves.len(), 3);
        assert!(!after(&before, &moves).contains_key(&2), "{moves:?}");
    }

    /// Removing the replicas of such a broker would lower the replication factor.
    #[test]
    fn a_broker_that_is_down_keeps_its_replicas_and_gets_none() {
        let mut hosts = hosts(&[(1, None), (2, None), (3, None)]);
        hosts[2].is_up = false;
        let before = assignments(&[&[1, 3, 2], &[1, 3, 2], &[3, 1, 2], &[1], &[1]]);
        let after = after(&before, &balance(&hosts, &before, 1));
        // Each broker id has its number of replicas and of preferred leaderships.
        assert_eq!(after, [(1, (4, 2)), (2, (4, 2)), (3, (3, 1))].into());

        let moves = drain(&hosts[1..], &assignments(&[&[1, 3]]), 1);
        assert_eq!(moves.iter().map(|planned| &planned.to[..]).collect::<Vec<_>>(), [[3, 2]]);
    }
}
