//! Reconciliation: moves a member one step towards its target. It revokes partitions before it gets
//! new ones.
//!
//! - A member with partitions to revoke becomes `Unrevoked` and stays in its epoch.
//! - Once it has revoked them, it advances to the target epoch.
//! - It is then `Unreleased` while other members still own some of its target partitions, and
//!   `Stable` once it has them all.
//!
//! Offsets that a member commits while revoking carry its old epoch. A partition is assigned only
//! when it has no owner. Source: KIP-848, KIP-1251 (per-partition assignment epochs).

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::messages::consumer_group_heartbeat::TopicPartitions;
use millrace_wire::Uuid;

use super::member::{ConsumerMember, Held, MemberState, Target};

/// The inputs of a reconciliation step other than the member.
pub(crate) struct Reconcile<'a> {
    /// Epoch of the target assignment.
    pub target_epoch: i32,
    /// The member's target assignment.
    pub target: &'a Target,
    /// Topics that the member subscribes to.
    pub subscribed: BTreeSet<Uuid>,
    /// Whether the member changed its subscription. Unsubscribed topics are revoked immediately.
    pub is_resubscribed: bool,
    /// The partitions that the member reports owning, or `None` if it reported nothing.
    pub owned: Option<&'a [TopicPartitions]>,
}

impl Reconcile<'_> {
    /// Returns the member after one step, or unchanged if it cannot make progress.
    ///
    /// `is_taken` returns whether another member owns a partition.
    pub(crate) fn step(
        &self,
        member: &ConsumerMember,
        is_taken: impl Fn(Uuid, i32) -> bool,
    ) -> ConsumerMember {
        match member.state {
            MemberState::Stable if member.epoch == self.target_epoch => {
                if self.is_resubscribed {
                    self.shrunk(member)
                } else {
                    member.clone()
                }
            }
            MemberState::Unrevoked if self.owns_any(&member.pending) => {
                if self.is_resubscribed {
                    self.shrunk(member)
                } else {
                    member.clone()
                }
            }
            // An unknown state from a newer broker is reconciled from the member's current
            // assignment.
            MemberState::Stable
            | MemberState::Unrevoked
            | MemberState::Unreleased
            | MemberState::Unknown => self.next(member, is_taken),
        }
    }

    /// Whether the member may still own any of `held`. A member that reported nothing may own all
    /// of it.
    fn owns_any(&self, held: &Held) -> bool {
        let Some(owned) = self.owned else { return true };
        owned.iter().any(|topic| {
            let held = held.get(&topic.topic_id);
            held.is_some_and(|held| topic.partitions.iter().any(|it| held.contains_key(it)))
        })
    }

    /// Revokes only the partitions of topics that the member no longer subscribes to.
    fn shrunk(&self, member: &ConsumerMember) -> ConsumerMember {
        let (kept, gone): (Held, Held) = member
            .assigned
            .iter()
            .map(|(topic, partitions)| (*topic, partitions.clone()))
            .partition(|(topic, _)| self.subscribed.contains(topic));
        if gone.is_empty() {
            return member.clone();
        }
        let mut pending = member.pending.clone();
        for (topic, partitions) in gone {
            pending.entry(topic).or_default().extend(partitions);
        }
        let mut next = member.clone();
        next.enter_epoch(member.epoch);
        next.assigned = kept;
        if self.owns_any(&pending) {
            next.state = MemberState::Unrevoked;
            next.pending = pending;
        }
        next
    }

    fn next(
        &self,
        member: &ConsumerMember,
        is_taken: impl Fn(Uuid, i32) -> bool,
    ) -> ConsumerMember {
        let none = BTreeSet::new();
        let mut kept = Held::new();
        let mut gone = Held::new();
        let mut new = Target::new();
        let mut misses_some = false;
        let topics: BTreeSet<Uuid> =
            self.target.keys().chain(member.assigned.keys()).copied().collect();
        for topic in topics {
            let is_subscribed = self.subscribed.contains(&topic);
            let target = self.target.get(&topic).filter(|_| is_subscribed).unwrap_or(&none);
            let held = member.assigned.get(&topic);
            for (partition, epoch) in held.into_iter().flatten() {
                let place = if target.contains(partition) { &mut kept } else { &mut gone };
                place.entry(topic).or_default().insert(*partition, *epoch);
            }
            let is_held = |partition: &i32| held.is_some_and(|held| held.contains_key(partition));
            for partition in target.iter().filter(|partition| !is_held(partition)) {
                let is_own =
                    member.pending.get(&topic).is_some_and(|it| it.contains_key(partition));
                if is_own || !is_taken(topic, *partition) {
                    new.entry(topic).or_default().insert(*partition);
                } else {
                    misses_some = true;
                }
            }
        }
        let mut next = member.clone();
        if !gone.is_empty() && self.owns_any(&gone) {
            next.state = MemberState::Unrevoked;
            next.enter_epoch(member.epoch);
            next.assigned = kept;
            next.pending = gone;
            return next;
        }
        for (topic, partitions) in new {
            let epochs = partitions.into_iter().map(|it| (it, self.target_epoch));
            let place: &mut BTreeMap<i32, i32> = kept.entry(topic).or_default();
            place.extend(epochs);
        }
        next.state = if misses_some { MemberState::Unreleased } else { MemberState::Stable };
        next.enter_epoch(self.target_epoch);
        next.assigned = kept;
        next.pending = Held::new();
        next
    }
}
