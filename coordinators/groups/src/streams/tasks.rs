//! Sets of tasks, and the step that moves a member's tasks towards its target.
//!
//! As in a consumer group, a member revokes tasks before it enters the target epoch and gets new
//! ones. It gets an active task only when no other member has it active, and any task only when no
//! other member of its process has it, because they share a state directory. A standby that is to
//! become active is not revoked: it stays up to date until it can be promoted in place.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_net::messages::{streams_group_describe, streams_group_heartbeat};

use super::{Current, Target};
use crate::records::streams_group_current_member_assignment_value::TaskIds as HeldIds;
use crate::records::streams_group_target_assignment_member_value::TaskIds as TargetIds;

/// The member states in the current assignment record.
const STABLE: i8 = 1;
const UNREVOKED: i8 = 2;
const UNRELEASED: i8 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Active,
    Standby,
    Warmup,
}

const ROLES: [Role; 3] = [Role::Active, Role::Standby, Role::Warmup];

/// One value for each [`Role`].
#[derive(Clone, Debug, Default)]
pub(crate) struct ByRole<T> {
    pub active: T,
    pub standby: T,
    pub warmup: T,
}

/// A subtopology id and a partition index.
pub(crate) type Task<'a> = (&'a str, i32);
/// Tasks with their roles. In a current assignment, each has the epoch in which it was assigned.
pub(crate) type Tasks<'a> = BTreeMap<(Role, Task<'a>), i32>;
type Entry<'a> = ((Role, Task<'a>), i32);

/// The tasks of one subtopology in a message or a record.
pub(crate) trait TaskIds {
    fn new(subtopology_id: String, partitions: Vec<i32>, epochs: Option<Vec<i32>>) -> Self;
    /// Returns the subtopology id, the partitions and their assignment epochs, if the format has
    /// any.
    fn parts(&self) -> (&str, &[i32], &[i32]);
}

macro_rules! task_ids {
    ($($ids:ty),*) => {$(
        impl TaskIds for $ids {
            fn new(subtopology_id: String, partitions: Vec<i32>, _: Option<Vec<i32>>) -> Self {
                Self { subtopology_id, partitions }
            }

            fn parts(&self) -> (&str, &[i32], &[i32]) {
                (&self.subtopology_id, &self.partitions, &[])
            }
        }
    )*};
}

task_ids!(TargetIds, streams_group_heartbeat::TaskIds, streams_group_describe::TaskIds);

impl TaskIds for HeldIds {
    fn new(subtopology_id: String, partitions: Vec<i32>, epochs: Option<Vec<i32>>) -> Self {
        Self { subtopology_id, partitions, assignment_epochs: epochs }
    }

    fn parts(&self) -> (&str, &[i32], &[i32]) {
        (&self.subtopology_id, &self.partitions, self.assignment_epochs.as_deref().unwrap_or(&[]))
    }
}

/// Reads one list for each role. A task without an epoch of its own gets `epoch`.
pub(crate) fn read<T: TaskIds>(
    lists: ByRole<&Vec<T>>,
    epoch: i32,
) -> impl Iterator<Item = Entry<'_>> {
    let lists = [
        (Role::Active, lists.active),
        (Role::Standby, lists.standby),
        (Role::Warmup, lists.warmup),
    ];

    lists.into_iter().flat_map(move |(role, list)| {
        list.iter().map(T::parts).flat_map(move |(id, partitions, epochs)| {
            let epochs = epochs.iter().copied().chain(std::iter::repeat(epoch));
            partitions.iter().map(move |index| (role, (id, *index))).zip(epochs)
        })
    })
}

/// Writes one list for each role.
pub(super) fn write<T: TaskIds>(tasks: &Tasks<'_>) -> ByRole<Vec<T>> {
    ByRole {
        active: write_role(tasks, Role::Active),
        standby: write_role(tasks, Role::Standby),
        warmup: write_role(tasks, Role::Warmup),
    }
}

/// Lists the tasks of one role by subtopology. Only active tasks keep their assignment epochs.
fn write_role<T: TaskIds>(tasks: &Tasks<'_>, role: Role) -> Vec<T> {
    let mut by_subtopology: BTreeMap<&str, (Vec<i32>, Vec<i32>)> = BTreeMap::new();
    for (&(task_role, (id, index)), &epoch) in tasks {
        if task_role == role {
            let (partitions, epochs) = by_subtopology.entry(id).or_default();
            partitions.push(index);
            epochs.push(epoch);
        }
    }

    let lists = by_subtopology.into_iter().map(|(id, (partitions, epochs))| {
        let epochs = if role == Role::Active { Some(epochs) } else { None };
        T::new(id.to_owned(), partitions, epochs)
    });
    lists.collect()
}

impl Target {
    pub(super) fn of(tasks: &Tasks<'_>) -> Self {
        let ByRole { active, standby, warmup } = write(tasks);
        Self { active_tasks: active, standby_tasks: standby, warmup_tasks: warmup }
    }

    pub(super) fn tasks(&self) -> Tasks<'_> {
        let lists = ByRole {
            active: &self.active_tasks,
            standby: &self.standby_tasks,
            warmup: &self.warmup_tasks,
        };
        read(lists, 0).collect_tree()
    }
}

impl Current {
    fn assigned_entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let lists = ByRole {
            active: &self.active_tasks,
            standby: &self.standby_tasks,
            warmup: &self.warmup_tasks,
        };
        read(lists, self.member_epoch)
    }

    pub(super) fn assigned(&self) -> Tasks<'_> {
        self.assigned_entries().collect_tree()
    }

    fn pending(&self) -> impl Iterator<Item = Entry<'_>> {
        let lists = ByRole {
            active: &self.active_tasks_pending_revocation,
            standby: &self.standby_tasks_pending_revocation,
            warmup: &self.warmup_tasks_pending_revocation,
        };
        read(lists, self.member_epoch)
    }

    /// Returns the assigned tasks and those that the member must still revoke.
    pub(super) fn held(&self) -> impl Iterator<Item = Entry<'_>> {
        self.assigned_entries().chain(self.pending())
    }

    pub(super) const fn is_revoking(&self) -> bool {
        self.state == UNREVOKED
    }

    pub(super) const fn is_reconciled_to(&self, epoch: i32) -> bool {
        self.state == STABLE && self.member_epoch == epoch
    }

    /// Builds the assignment that succeeds this one.
    fn next(
        &self,
        member_epoch: i32,
        state: i8,
        assigned: &Tasks<'_>,
        pending: &Tasks<'_>,
    ) -> Self {
        let assigned = write(assigned);
        let pending = write(pending);
        Self {
            member_epoch,
            previous_member_epoch: self.member_epoch,
            state,
            active_tasks: assigned.active,
            standby_tasks: assigned.standby,
            warmup_tasks: assigned.warmup,
            active_tasks_pending_revocation: pending.active,
            standby_tasks_pending_revocation: pending.standby,
            warmup_tasks_pending_revocation: pending.warmup,
        }
    }

    /// Returns the state of a static member that has stopped. It has nothing left to revoke.
    pub(super) fn stopped(&self, epoch: i32) -> Self {
        self.next(epoch, STABLE, &self.assigned(), &Tasks::new())
    }

    /// Returns the member's state after one step towards `target`.
    ///
    /// `owned` has the tasks that the member reports, if it reports any. `others` returns the roles
    /// in which other members hold a task, each with whether that member is in the same process.
    pub(super) fn step<'a, I: Iterator<Item = (Role, bool)>>(
        &'a self,
        target_epoch: i32,
        target: Option<&'a Target>,
        owned: Option<&Tasks<'a>>,
        others: impl Fn(Task<'a>) -> I,
    ) -> Self {
        if self.is_reconciled_to(target_epoch) {
            return self.clone();
        }

        let assigned = self.assigned();
        // A member that has missed a promotion still reports the task in its old role.
        let owns = |&(role, task): &(Role, Task<'a>)| {
            let Some(owned) = owned else { return true };
            ROLES
                .into_iter()
                .filter(|&reported| reported == role || !assigned.contains_key(&(reported, task)))
                .any(|reported| owned.contains_key(&(reported, task)))
        };
        // The member cannot advance while it still owns a task that it must revoke.
        if self.pending().any(|(task, _)| owns(&task)) {
            return self.clone();
        }

        let mut missing = target.map_or_default(Target::tasks);
        let mut kept = Tasks::new();
        let mut revoked = Tasks::new();
        for ((role, task), epoch) in self.assigned_entries() {
            let is_in_target = missing.remove(&(role, task)).is_some();
            let awaits_promotion = missing.contains_key(&(Role::Active, task));
            if is_in_target || awaits_promotion {
                kept.insert((role, task), epoch);
            } else {
                revoked.insert((role, task), epoch);
            }
        }
        if revoked.keys().any(owns) {
            return self.next(self.member_epoch, UNREVOKED, &kept, &revoked);
        }

        // A task must wait while it is held in the same process, or would be active twice.
        let missing_count = missing.len();
        let mut added = missing;
        added.retain(|&(role, task), _| {
            !others(task).any(|(held_as, is_same_process)| {
                is_same_process || (role, held_as) == (Role::Active, Role::Active)
            })
        });
        let state = if added.len() < missing_count { UNRELEASED } else { STABLE };

        // A promoted task gives up its old role.
        kept.retain(|(_, task), _| !added.contains_key(&(Role::Active, *task)));
        kept.extend(added.into_keys().map(|task| (task, target_epoch)));
        self.next(target_epoch, state, &kept, &Tasks::new())
    }
}
