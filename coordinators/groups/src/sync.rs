//! SyncGroup, Heartbeat and LeaveGroup of a classic group.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use millrace_net::messages::leave_group::{
    LeaveGroupRequest, LeaveGroupResponse, MemberIdentity, MemberResponse,
};
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};

use super::context::{AppendId, Context};
use super::continuation::Continuation;
use super::event::{Cause, EventKind, Trigger};
use super::group::{Group, GroupState};
use super::member::MemberNumber;
use super::request::{GroupResponse, refuse_sync};

impl Group {
    /// Handles SyncGroup. It responds with the member's assignment, now or when the leader's
    /// assignments are committed.
    pub(super) fn sync(&mut self, cx: &mut Context, ticket: Ticket, request: &SyncGroupRequest) {
        let number = match self.check_sync(request) {
            Ok(number) => number,
            Err(error) => {
                cx.reply(ticket, GroupResponse::Synced(refuse_sync(error)));
                return;
            }
        };

        self.pending_sync.remove(&number);
        if self.pending_sync.is_empty() {
            self.set_sync_deadline(cx, None);
        }

        if self.state() == GroupState::Stable {
            self.renew_session(cx, number);
            let response = self.sync_response(number);
            cx.reply(ticket, GroupResponse::Synced(response));
            return;
        }

        // The client has abandoned any earlier SyncGroup that is still pending.
        self.refuse_waiting(cx, number, ErrorCode::RebalanceInProgress);
        if let Some(member) = self.members.get_mut(&number) {
            member.awaiting_sync = Some(ticket);
        }
        if self.leader == Some(number) {
            self.assign(cx, request);
        }
    }

    fn check_sync(&self, request: &SyncGroupRequest) -> Result<MemberNumber, ErrorCode> {
        let instance = request.group_instance_id.as_deref();
        let number = self.check_member(&request.member_id, instance)?;
        let differs =
            |sent: &Option<String>, expected: &Option<String>| sent.is_some() && sent != expected;

        if request.generation_id != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol_name, &self.protocol_name)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        match self.state() {
            GroupState::Empty => Err(ErrorCode::UnknownMemberId),
            GroupState::PreparingRebalance => Err(ErrorCode::RebalanceInProgress),
            GroupState::CompletingRebalance | GroupState::Stable => Ok(number),
        }
    }

    /// Appends the leader's assignments. A member that is not listed gets an empty assignment.
    fn assign(&mut self, cx: &mut Context, request: &SyncGroupRequest) {
        let assignments: BTreeMap<MemberNumber, Bytes> = request
            .assignments
            .iter()
            .filter_map(|entry| Some((self.number_of(&entry.member_id)?, entry.assignment.clone())))
            .collect_tree();

        let record = self.record(Some(&assignments));
        let continuation = Continuation::Sync {
            group: Arc::clone(&self.name),
            assignments: assignments.into_iter().collect(),
        };
        cx.append(vec![record], continuation);
    }

    /// Makes the generation stable once its assignments are committed.
    pub(super) fn on_assigned(
        &mut self,
        cx: &mut Context,
        append: AppendId,
        assignments: Vec<(MemberNumber, Bytes)>,
    ) {
        if !self.awaits(append) {
            // A newer rebalance has started and has already failed the pending requests.
            return;
        }

        let mut assignments: BTreeMap<MemberNumber, Bytes> = assignments.into_iter().collect_tree();
        for (number, member) in &mut self.members {
            // A member that is not listed loses its previous assignment.
            member.assignment = assignments.remove(number).unwrap_or_default();
        }
        self.enter(GroupState::Stable, cx.now.wall);
        self.emit(cx, EventKind::Stable);

        let numbers: Vec<MemberNumber> = self.members.keys().copied().collect();
        for number in numbers {
            let waiting =
                self.members.get_mut(&number).and_then(|member| member.awaiting_sync.take());
            if let Some(ticket) = waiting {
                let response = self.sync_response(number);
                cx.reply(ticket, GroupResponse::Synced(response));
                self.renew_session(cx, number);
            }
        }
    }

    /// Whether an append holds the assignments that the current generation is waiting for.
    fn awaits(&self, append: AppendId) -> bool {
        self.state() == GroupState::CompletingRebalance && append >= self.first_append
    }

    /// Starts a new rebalance because the assignments could not be committed.
    pub(super) fn on_assign_failed(
        &mut self,
        cx: &mut Context,
        append: AppendId,
        error: ErrorCode,
    ) {
        if self.awaits(append) {
            self.refuse_syncs(cx, error);
            self.maybe_prepare_rebalance(cx, Cause::AssignmentLost.into());
        }
    }

    fn sync_response(&self, number: MemberNumber) -> SyncGroupResponse {
        let assignment = self.members.get(&number).map(|member| member.assignment.clone());
        SyncGroupResponse {
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone(),
            assignment: assignment.unwrap_or_default(),
            ..SyncGroupResponse::default()
        }
    }

    /// Handles Heartbeat: renews the member's session and reports whether it must rejoin.
    pub(super) fn heartbeat(
        &mut self,
        cx: &mut Context,
        request: &HeartbeatRequest,
    ) -> HeartbeatResponse {
        let instance = request.group_instance_id.as_deref();
        let error = match self.check_member(&request.member_id, instance) {
            Err(error) => error,
            Ok(_) if request.generation_id != self.generation => ErrorCode::IllegalGeneration,
            Ok(number) => match self.state() {
                GroupState::Empty => ErrorCode::UnknownMemberId,
                GroupState::PreparingRebalance => {
                    self.renew_session(cx, number);
                    ErrorCode::RebalanceInProgress
                }
                // A client may heartbeat between its join and its sync.
                GroupState::CompletingRebalance | GroupState::Stable => {
                    self.renew_session(cx, number);
                    ErrorCode::None
                }
            },
        };
        HeartbeatResponse { error_code: error.code(), throttle_time_ms: 0 }
    }

    /// Handles LeaveGroup. Each member gets its own result.
    pub(super) fn leave(
        &mut self,
        cx: &mut Context,
        request: &LeaveGroupRequest,
    ) -> LeaveGroupResponse {
        let mut trigger = None;
        let mut members = Vec::new();
        for member in &request.members {
            let result = self.leave_one(cx, member);
            members.push(MemberResponse {
                member_id: member.member_id.clone(),
                group_instance_id: member.group_instance_id.clone(),
                error_code: result.as_ref().err().map_or(0, |error| error.code()),
            });
            trigger = trigger.or(result.ok());
        }

        // A leave request for an unknown member must not trigger a rebalance.
        if let Some(trigger) = trigger {
            self.on_members_removed(cx, trigger);
        }
        LeaveGroupResponse { members, ..LeaveGroupResponse::default() }
    }

    /// Removes one member or pending member id. The caller starts the rebalance.
    fn leave_one(
        &mut self,
        cx: &mut Context,
        member: &MemberIdentity,
    ) -> Result<Trigger, ErrorCode> {
        let instance = member.group_instance_id.as_deref();
        if self.forget_pending(cx, &member.member_id) {
            return Ok(Cause::Left.into());
        }

        // An administrator may remove a static member by its instance id alone.
        let number = match instance {
            Some(instance) if member.member_id.is_empty() => {
                self.number_of_instance(instance).ok_or(ErrorCode::UnknownMemberId)
            }
            _ => self.check_member(&member.member_id, instance),
        }?;

        let trigger = self.trigger(Cause::Left, number, member.reason.as_deref());
        self.remove(cx, number);
        Ok(trigger)
    }
}
