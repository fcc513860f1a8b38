//! The `sticky` assignor of streams groups. Source: KIP-1071.
//!
//! The members' counts of active tasks differ by at most one. Within that limit, a task stays with
//! its owner, or else goes to a member that has its state. Stateful tasks get standbys in other
//! processes, preferably in ones whose tags differ from those of the other copies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::tasks::{Role, Task, Tasks};

pub(super) const NAME: &str = "sticky";

/// The assignor's input for one member.
#[derive(Debug, Default)]
pub(crate) struct Candidate<'a> {
    pub process: &'a str,
    /// The member's value for each of the group's rack-aware tags.
    pub tags: Vec<Option<&'a str>>,
    /// The member's previous target.
    pub before: Tasks<'a>,
    /// The tasks whose state the member has on disk, with their changelog positions.
    pub on_disk: Vec<(Task<'a>, i64)>,
}

/// Computes each member's target. `tasks` says for each task whether it is stateful.
pub(crate) fn assign<'a>(
    members: &[Candidate<'a>],
    tasks: &BTreeMap<Task<'a>, bool>,
    standbys: usize,
) -> Vec<Tasks<'a>> {
    if members.is_empty() {
        return Vec::new();
    }

    let claims = claims(members, tasks);
    let mut plan = Plan::new(members);
    plan.assign_active(tasks, &claims);
    plan.assign_standbys(tasks, &claims, standbys);
    plan.targets
}

/// A member's claim to a task whose state it has. Claims sort from the strongest to the weakest.
///
/// A claim is stronger the more recent the state is. Sorting by partition before subtopology leaves
/// an overloaded member with a part of every subtopology.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim<'a> {
    role: Role,
    partition: i32,
    subtopology: &'a str,
    offset: Reverse<i64>,
    member: usize,
}

impl<'a> Claim<'a> {
    const fn task(&self) -> Task<'a> {
        (self.subtopology, self.partition)
    }
}

/// Returns the members' claims to the tasks that still exist, with the strongest first.
fn claims<'a>(members: &[Candidate<'a>], tasks: &BTreeMap<Task<'a>, bool>) -> Vec<Claim<'a>> {
    let mut claims = Vec::new();
    for (member, candidate) in members.iter().enumerate() {
        let claim = |role, task: Task<'a>, offset| {
            let (subtopology, partition) = task;
            Claim { role, partition, subtopology, offset: Reverse(offset), member }
        };
        // An assigned task counts as fully caught up, and state on disk as the weakest role.
        let held = candidate.before.keys().map(|&(role, task)| claim(role, task, i64::MAX));
        let on_disk =
            candidate.on_disk.iter().map(|&(task, offset)| claim(Role::Warmup, task, offset));
        claims.extend(held.chain(on_disk).filter(|claim| tasks.contains_key(&claim.task())));
    }

    claims.sort_unstable();
    claims
}

fn stateful<'a>(tasks: &BTreeMap<Task<'a>, bool>) -> impl Iterator<Item = Task<'a>> {
    tasks.iter().filter(|(_, is_stateful)| **is_stateful).map(|(task, _)| *task)
}

fn stateless<'a>(tasks: &BTreeMap<Task<'a>, bool>) -> impl Iterator<Item = Task<'a>> {
    tasks.iter().filter(|(_, is_stateful)| !**is_stateful).map(|(task, _)| *task)
}

/// A member's load. The member with the smallest one gets the next task.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    tasks: usize,
    rank: usize,
    member: usize,
}

/// A member that could take a copy of a task. Smaller is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Placement {
    /// The number of tag values that the member shares with the task's holders.
    overlap: usize,
    load: Load,
}

/// An assignment in progress. Members are identified by their positions.
struct Plan<'m, 'a> {
    members: &'m [Candidate<'a>],
    process_count: usize,
    targets: Vec<Tasks<'a>>,
    /// Each member's position within its process. It breaks ties, so that the processes alternate.
    ranks: Vec<usize>,
    by_load: BTreeSet<Load>,
    /// The members with equal tags, which have the same overlap with any task.
    by_tags: BTreeMap<&'m [Option<&'a str>], BTreeSet<Load>>,
    /// The members that hold each task, in any role.
    copies: BTreeMap<Task<'a>, Vec<usize>>,
}

impl<'m, 'a> Plan<'m, 'a> {
    /// Creates a plan without tasks. A member's rank is its position within its process.
    fn new(members: &'m [Candidate<'a>]) -> Self {
        let mut process_sizes: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ranks = Vec::with_capacity(members.len());
        let mut by_load = BTreeSet::new();
        let mut by_tags: BTreeMap<_, BTreeSet<Load>> = BTreeMap::new();

        for (member, candidate) in members.iter().enumerate() {
            let process_size = process_sizes.entry(candidate.process).or_default();
            let load = Load { tasks: 0, rank: *process_size, member };
            *process_size += 1;

            ranks.push(load.rank);
            by_load.insert(load);
            by_tags.entry(candidate.tags.as_slice()).or_default().insert(load);
        }

        Self {
            members,
            process_count: process_sizes.len(),
            targets: vec![Tasks::new(); members.len()],
            ranks,
            by_load,
            by_tags,
            copies: BTreeMap::new(),
        }
    }

    /// Makes each task active on one member. Claims are honored as far as the even share allows.
    fn assign_active(&mut self, tasks: &BTreeMap<Task<'a>, bool>, claims: &[Claim<'a>]) {
        let quota = tasks.len() / self.members.len();
        let mut extra = tasks.len() % self.members.len();

        for claim in claims {
            let load = self.targets[claim.member].len();
            let fits = load < quota || (load == quota && extra > 0);
            if fits && self.holders(claim.task()).is_empty() {
                if load == quota {
                    extra -= 1;
                }
                self.give(claim.member, Role::Active, claim.task());
            }
        }

        // Each task that is still unassigned gets its one active copy.
        for task in stateful(tasks).chain(stateless(tasks)) {
            self.fill(Role::Active, task, 1);
        }
    }

    /// Gives each stateful task its standbys. A claim is honored if no member has less overlap.
    fn assign_standbys(
        &mut self,
        tasks: &BTreeMap<Task<'a>, bool>,
        claims: &[Claim<'a>],
        standbys: usize,
    ) {
        // Each copy of a task needs a process of its own.
        let standbys = standbys.min(self.process_count - 1);
        let quota = (tasks.len() + standbys * stateful(tasks).count()).div_ceil(self.members.len());

        for claim in claims {
            let task = claim.task();
            let is_stateful = tasks[&task];
            if is_stateful
                && self.holders(task).len() <= standbys
                && self.targets[claim.member].len() < quota
                && self.overlap(claim.member, task) == self.best(task).map(|best| best.overlap)
            {
                self.give(claim.member, Role::Standby, task);
            }
        }

        for task in stateful(tasks) {
            self.fill(Role::Standby, task, 1 + standbys);
        }
    }

    fn holders(&self, task: Task<'a>) -> &[usize] {
        self.copies.get(&task).map_or(&[], Vec::as_slice)
    }

    /// Adds a task to a member's target, and updates the indexes of loads and holders.
    fn give(&mut self, member: usize, role: Role, task: Task<'a>) {
        let old = Load { tasks: self.targets[member].len(), rank: self.ranks[member], member };
        let same_tags = self.by_tags.entry(&self.members[member].tags).or_default();
        for loads in [&mut self.by_load, same_tags] {
            loads.remove(&old);
            loads.insert(Load { tasks: old.tasks + 1, ..old });
        }

        // The value is an assignment epoch, which a target does not use.
        self.targets[member].insert((role, task), 0);
        self.copies.entry(task).or_default().push(member);
    }

    /// Counts the tag values that a member shares with the holders of a task. Returns `None` if its
    /// process holds the task already.
    fn overlap(&self, member: usize, task: Task<'a>) -> Option<usize> {
        let member = &self.members[member];
        let mut overlap = 0;
        for &holder in self.holders(task) {
            let holder = &self.members[holder];
            if holder.process == member.process {
                return None;
            }
            overlap +=
                holder.tags.iter().zip(&member.tags).filter(|(one, other)| one == other).count();
        }
        Some(overlap)
    }

    /// Returns the least loaded of the members with the least overlap for another copy of a task.
    fn best(&self, task: Task<'a>) -> Option<Placement> {
        let placement =
            |&load: &Load| Some(Placement { overlap: self.overlap(load.member, task)?, load });

        // If most members differ in their tags, one of the first few has no overlap.
        let mut least_loaded = self.by_load.iter().take(self.by_tags.len()).filter_map(placement);
        if let Some(best) = least_loaded.find(|placement| placement.overlap == 0) {
            return Some(best);
        }

        self.by_tags.values().filter_map(|loads| loads.iter().find_map(placement)).min()
    }

    /// Adds copies of a task until it has `count` of them.
    fn fill(&mut self, role: Role, task: Task<'a>, count: usize) {
        while self.holders(task).len() < count
            && let Some(best) = self.best(task)
        {
            self.give(best.load.member, role, task);
        }
    }
}
