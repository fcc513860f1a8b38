//! Explains the rebalances of consumer, share and streams groups.
//!
//! Such a group rebalances when its epoch rises. The other records of that change show why.

use crate::context::Context;
use crate::event::{Cause, EventKind, GroupType, MemberInfo, Trigger};
use crate::group::Group;
use crate::membership::MemberTimer;
use crate::queue::Outcome;
use crate::stored::{Schema, StoredRecord};
use crate::{ConsumerRecord, GroupRecord};

/// What the records of one change do to a group's membership.
#[derive(Default)]
struct MembershipChange<'a> {
    epoch: Option<(GroupType, i32)>,
    /// The last member whose metadata is written. A conversion writes the existing ones first.
    written: Option<MemberInfo>,
    removed: Option<&'a str>,
}

impl<'a> MembershipChange<'a> {
    /// Collects the group epoch, written member or removed member that a record contains.
    fn add(&mut self, record: &'a GroupRecord) {
        match record {
            GroupRecord::Consumer(_, ConsumerRecord::Epoch(Some(value))) => {
                self.epoch = Some((GroupType::Consumer, value.epoch));
            }
            GroupRecord::Consumer(_, ConsumerRecord::Member(id, Some(member))) => {
                self.written = Some(MemberInfo::new(id, &member.client_id, &member.client_host));
            }
            GroupRecord::Consumer(_, ConsumerRecord::Member(id, None)) => self.removed = Some(id),
            GroupRecord::Share(_, record) => {
                self.add_stored(GroupType::Share, record, |id, member| {
                    MemberInfo::new(id, &member.client_id, &member.client_host)
                });
            }
            GroupRecord::Streams(_, record) => {
                self.add_stored(GroupType::Streams, record, |id, member| {
                    MemberInfo::new(id, &member.client_id, &member.client_host)
                });
            }
            GroupRecord::Consumer(..) | GroupRecord::Group(..) | GroupRecord::Offset(..) => {}
        }
    }

    /// Like `add`, for a record of a share group or a streams group.
    fn add_stored<S: Schema>(
        &mut self,
        group_type: GroupType,
        record: &'a StoredRecord<S>,
        describe: fn(&str, &S::Member) -> MemberInfo,
    ) {
        if let StoredRecord::Metadata(Some(metadata)) = record {
            self.epoch = Some((group_type, S::epoch(metadata)));
        } else if let StoredRecord::Member(id, member) = record {
            match member {
                Some(member) => self.written = Some(describe(id, member)),
                None => self.removed = Some(id),
            }
        }
    }
}

impl Group {
    /// Emits the events of committed records, before they are replayed.
    pub(crate) fn explain_change(
        &self,
        cx: &mut Context,
        records: &[GroupRecord],
        outcome: &Outcome,
    ) {
        let trigger = |cause, member| Trigger { cause, member, client_reason: None };

        let eviction = outcome.source_timer.as_ref().map(|(id, timer)| {
            let cause = match timer {
                MemberTimer::Session => Cause::SessionTimeout,
                MemberTimer::Rebalance => Cause::RevocationTimeout,
                MemberTimer::Join => Cause::JoinTimeout,
                MemberTimer::Sync => Cause::SyncTimeout,
            };
            trigger(cause, self.member_info(id))
        });
        if let Some(eviction) = &eviction {
            self.emit(cx, EventKind::MemberRemoved(eviction.clone()));
        }

        let mut change = MembershipChange::default();
        for record in records {
            change.add(record);
        }
        // Only a change of the group's epoch or type is a rebalance.
        let Some((group_type, _)) = change.epoch.filter(|new| *new != self.type_and_epoch()) else {
            return;
        };

        let trigger = match (eviction, change.written, change.removed) {
            (Some(eviction), ..) => eviction,
            (None, Some(member), Some(_)) => trigger(Cause::Replaced, Some(member)),
            (None, Some(member), None) if self.has_member(&member.id) => {
                trigger(Cause::MemberChanged, Some(member))
            }
            (None, Some(member), None) => trigger(Cause::Joined, Some(member)),
            (None, None, Some(id)) => trigger(Cause::Left, self.member_info(id)),
            // Resetting the offsets of an empty share group raises its epoch too.
            (None, None, None) if self.has_no_members() => return,
            (None, None, None) => Cause::TopicsChanged.into(),
        };
        self.emit_as(cx, group_type, EventKind::Rebalance(trigger));
    }

    fn member_info(&self, id: &str) -> Option<MemberInfo> {
        if let Some(share) = &self.share {
            let member = share.stored.members.get(id)?;
            Some(MemberInfo::new(id, &member.client_id, &member.client_host))
        } else if let Some(streams) = &self.streams {
            let member = streams.stored.members.get(id)?;
            Some(MemberInfo::new(id, &member.client_id, &member.client_host))
        } else {
            let member = self.consumer.as_ref()?.members.get(id)?;
            Some(MemberInfo::new(id, &member.client_id, &member.client_host))
        }
    }
}
