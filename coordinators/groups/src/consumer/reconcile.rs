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

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_net::messages::consumer_group_heartbeat::TopicPartitions;
use millrace_wire::Uuid;

use super::member::{ConsumerMember, HeldPartitions, MemberState, Target};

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
        let can_advance = match member.state {
            MemberState::Stable => member.epoch != self.target_epoch,
            MemberState::Unrevoked => !self.owns_any(&member.pending),
            // An unknown state from a newer broker is reconciled from the member's current
            // assignment.
            MemberState::Unreleased | MemberState::Unknown => true,
        };

        if can_advance {
            self.advance(member, is_taken)
        } else if self.is_resubscribed {
            self.revoke_unsubscribed(member)
        } else {
            member.clone()
        }
    }

    /// Whether the member may still own any of `held`. A member that reported nothing may own all
    /// of it.
    fn owns_any(&self, held: &HeldPartitions) -> bool {
        let Some(owned) = self.owned else { return true };
        owned.iter().any(|topic| {
            let held = held.get(&topic.topic_id);
            held.is_some_and(|held| {
                topic.partitions.iter().any(|partition| held.contains_key(partition))
            })
        })
    }

    /// Revokes only the partitions of topics that the member no longer subscribes to.
    fn revoke_unsubscribed(&self, member: &ConsumerMember) -> ConsumerMember {
        let (kept, revoked): (HeldPartitions, HeldPartitions) = member
            .assigned
            .iter()
            .map(|(topic, partitions)| (*topic, partitions.clone()))
            .partition(|(topic, _)| self.subscribed.contains(topic));
        if revoked.is_empty() {
            return member.clone();
        }

        let mut pending = member.pending.clone();
        for (topic, partitions) in revoked {
            pending.entry(topic).or_default().extend(partitions);
        }

        let mut next = member.clone();
        // The epoch stays the same, and the previous one is no longer accepted.
        next.enter_epoch(member.epoch);
        next.assigned = kept;
        if self.owns_any(&pending) {
            next.state = MemberState::Unrevoked;
            next.pending = pending;
        }
        next
    }

    /// Revokes the partitions outside the target. If the member owns none of those, it enters the
    /// target epoch and gets the target partitions that are free.
    fn advance(
        &self,
        member: &ConsumerMember,
        is_taken: impl Fn(Uuid, i32) -> bool,
    ) -> ConsumerMember {
        let none = BTreeSet::new();
        let mut kept = HeldPartitions::new();
        let mut revoked = HeldPartitions::new();
        let mut added = Target::new();
        let mut has_unreleased = false;

        let topics: BTreeSet<Uuid> =
            self.target.keys().chain(member.assigned.keys()).copied().collect_tree();
        for topic in topics {
            let target = match self.target.get(&topic) {
                Some(target) if self.subscribed.contains(&topic) => target,
                Some(_) | None => &none,
            };
            let held = member.assigned.get(&topic);
            for (partition, epoch) in held.into_iter().flatten() {
                let destination = if target.contains(partition) { &mut kept } else { &mut revoked };
                destination.entry(topic).or_default().insert(*partition, *epoch);
            }

            let is_held = |partition: &i32| held.is_some_and(|held| held.contains_key(partition));
            for partition in target.iter().filter(|partition| !is_held(partition)) {
                let is_being_revoked = member
                    .pending
                    .get(&topic)
                    .is_some_and(|pending| pending.contains_key(partition));
                if is_being_revoked || !is_taken(topic, *partition) {
                    added.entry(topic).or_default().insert(*partition);
                } else {
                    has_unreleased = true;
                }
            }
        }

        let mut next = member.clone();
        if !revoked.is_empty() && self.owns_any(&revoked) {
            next.state = MemberState::Unrevoked;
            // The epoch stays the same until the member has revoked the partitions.
            next.enter_epoch(member.epoch);
            next.assigned = kept;
            next.pending = revoked;
            return next;
        }

        for (topic, partitions) in added {
            let epochs = partitions.into_iter().map(|partition| (partition, self.target_epoch));
            kept.entry(topic).or_default().extend(epochs);
        }
        next.state = if has_unreleased { MemberState::Unreleased } else { MemberState::Stable };
        next.enter_epoch(self.target_epoch);
        next.assigned = kept;
        next.pending = HeldPartitions::new();
        next
    }
}
