//! The operations that depend on a group's type. Classic, consumer, share and streams groups have
//! one namespace.

use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::list_groups::ListedGroup;

use crate::group::{Group, GroupState};
use crate::membership::{Refusal, refusal};
use crate::queue::{FollowUp, Outcome};
use crate::stored::StoredRecord::{Metadata, Topics};
use crate::stored::with_group_id;
use crate::{GroupCoordinator, GroupRecord, GroupRequest, consumer, share, streams};

/// What ListGroups and the metrics report about a group, with Kafka's names.
pub(crate) struct Summary<'a> {
    pub kind: &'static str,
    pub protocol_type: &'a str,
    pub state: &'static str,
    pub members: usize,
}

impl Summary<'_> {
    /// Returns the group's ListGroups entry if it matches the filters.
    pub(crate) fn list_entry(
        &self,
        name: &str,
        states: &[String],
        types: &[String],
    ) -> Option<ListedGroup> {
        let passes = |filter: &[String], value: &str| {
            filter.is_empty() || filter.iter().any(|allowed| allowed.eq_ignore_ascii_case(value))
        };
        if !passes(states, self.state) || !passes(types, self.kind) {
            return None;
        }

        Some(ListedGroup {
            group_id: name.to_owned(),
            protocol_type: self.protocol_type.to_owned(),
            group_state: self.state.to_owned(),
            group_type: self.kind.to_owned(),
        })
    }
}

impl Group {
    pub(crate) const fn is_classic(&self) -> bool {
        self.consumer.is_none() && self.share.is_none() && self.streams.is_none()
    }

    pub(crate) fn summary(&self) -> Summary<'_> {
        let summary = |kind, state, members| Summary { kind, protocol_type: kind, state, members };
        if let Some(consumer) = &self.consumer {
            summary(consumer::TYPE, consumer.state().name(), consumer.members.len())
        } else if let Some(share) = &self.share {
            summary(share::TYPE, share.state(), share.stored.members.len())
        } else if let Some(streams) = &self.streams {
            summary(streams::TYPE, streams.state(), streams.stored.members.len())
        } else {
            let protocol_type = self.protocol_type.as_deref().unwrap_or_default();
            Summary { protocol_type, ..summary("classic", self.state().name(), self.members.len()) }
        }
    }

    pub(crate) fn has_no_members(&self) -> bool {
        self.state() == GroupState::Empty && self.summary().members == 0
    }

    /// Whether a consumer, share or streams group has this member.
    pub(crate) fn has_member(&self, id: &str) -> bool {
        self.consumer.as_ref().is_some_and(|consumer| consumer.members.contains_key(id))
            || self.share.as_ref().is_some_and(|share| share.stored.members.contains_key(id))
            || self.streams.as_ref().is_some_and(|streams| streams.stored.members.contains_key(id))
    }

    /// Returns the records of a consumer, share or streams group, without its offsets.
    pub(crate) fn membership_records(&self) -> impl Iterator<Item = GroupRecord> {
        let name = &self.name;
        let consumer = self.consumer.iter().flat_map(|consumer| consumer.snapshot_records());
        let consumer = consumer.map(|record| GroupRecord::Consumer(name.to_string(), record));
        let share = self
            .share
            .iter()
            .flat_map(|share| with_group_id(name, share.stored.records().collect()));
        let streams = self
            .streams
            .iter()
            .flat_map(|streams| with_group_id(name, streams.stored.records().collect()));

        consumer.chain(share).chain(streams)
    }

    /// Returns the tombstones of an empty consumer, share or streams group, without those of its
    /// offsets, in Kafka's order.
    pub(crate) fn membership_tombstones(&self) -> Vec<GroupRecord> {
        if let Some(share) = &self.share {
            with_group_id(&self.name, share.stored.tombstones([Topics(None), Metadata(None)]))
        } else if let Some(streams) = &self.streams {
            with_group_id(&self.name, streams.stored.tombstones([Metadata(None), Topics(None)]))
        } else {
            let records = self.consumer.iter().flat_map(|consumer| consumer.tombstones());
            records.map(|record| GroupRecord::Consumer(self.name.to_string(), record)).collect()
        }
    }
}

impl GroupCoordinator {
    /// Returns the error for a group that is missing or is not of the type `kind`.
    pub(crate) fn not_found(&self, name: &str, kind: &str) -> Refusal {
        let message = if self.groups.get(name).is_none_or(Group::has_no_state) {
            format!("Group {name} not found.")
        } else {
            format!("Group {name} is not a {kind} group.")
        };
        refusal(ErrorCode::GroupIdNotFound, message)
    }

    /// Rejects the heartbeat of an established member whose group is missing, with Kafka's message.
    /// `epoch` is the member epoch, and `kind` names the group type in the message.
    pub(crate) fn check_exists(&self, name: &str, kind: &str, epoch: i32) -> Result<(), Refusal> {
        if epoch > 0 && self.groups.get(name).is_none_or(Group::has_no_state) {
            return Err(refusal(
                ErrorCode::GroupIdNotFound,
                format!("{kind} group {name} not found."),
            ));
        }
        Ok(())
    }

    /// Handles JoinGroup for a group that is not classic. An empty consumer or streams group is
    /// replaced by a classic group, which keeps its offsets.
    pub(crate) fn join_other_type(
        &mut self,
        name: &Arc<str>,
        ticket: Ticket,
        request: GroupRequest,
    ) {
        let Some(group) = self.groups.get(name) else {
            debug_assert!(false, "{name} does not exist");
            return;
        };

        if group.share.is_none() && group.has_no_members() {
            let records = group.membership_tombstones();
            let follow_up = Some(FollowUp::Retry(ticket, request));
            self.submit(name, Outcome { records, follow_up, ..Outcome::default() });
        } else if group.consumer.is_some()
            && let GroupRequest::Join(request, requester) = &request
        {
            self.join_consumer(ticket, request, requester);
        } else {
            self.cx.reply(ticket, request.refuse(ErrorCode::InconsistentGroupProtocol));
        }
    }
}
