//! JoinGroup: adds a member to a classic group, or lets it rejoin.
//!
//! Source: KIP-62 (timeouts), KIP-345 (static members), KIP-389 (group size), KIP-394 (the
//! member-id-required step), KIP-814 (a static leader that skips assignment).

use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupResponse};

use super::config::NEW_MEMBER_JOIN_TIMEOUT_MS;
use super::context::Context;
use super::continuation::Continuation;
use super::event::Cause;
use super::group::{Group, GroupState};
use super::member::{Member, MemberNumber};
use super::request::{GroupResponse, Requester, refuse_join};

/// The first JoinGroup version in which a dynamic member must get its id before it joins.
pub(super) const MEMBER_ID_REQUIRED_FROM: i16 = 4;
/// The first JoinGroup version in which a static leader can be asked to skip the assignment.
const SKIP_ASSIGNMENT_FROM: i16 = 9;

impl Group {
    /// Handles a JoinGroup request. The response is sent now, or when the join phase ends.
    pub(super) fn join(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        request: &JoinGroupRequest,
        requester: &Requester,
    ) {
        let refuse = |cx: &mut Context, member_id: &str, error| {
            cx.reply(ticket, GroupResponse::Joined(refuse_join(member_id, error)));
        };

        if !self.has_room_for(cx, &request.member_id) {
            // An existing member loses its place if the group has filled up before it rejoined.
            if let Some(number) = self.number_of(&request.member_id) {
                let trigger = self.evict(cx, number, Cause::GroupFull);
                self.on_members_removed(cx, trigger);
            }
            refuse(cx, "", ErrorCode::GroupMaxSizeReached);
        } else if !self.supports(&request.protocol_type, &request.protocols) {
            refuse(cx, &request.member_id, ErrorCode::InconsistentGroupProtocol);
        } else if request.member_id.is_empty() {
            self.join_newcomer(cx, ticket, request, requester);
        } else if self.forget_pending(cx, &request.member_id) {
            // The member returns with the id that it got with MEMBER_ID_REQUIRED.
            let id = Arc::from(request.member_id.as_str());
            self.admit(cx, ticket, Member::new(id, request, requester), request);
        } else {
            let instance = request.group_instance_id.as_deref();
            match self.check_member(&request.member_id, instance) {
                Ok(number) => self.rejoin(cx, ticket, number, request),
                Err(error) => refuse(cx, &request.member_id, error),
            }
        }
    }

    /// Whether `group.max.size` admits the member. In the join phase, only rejoined members count.
    fn has_room_for(&self, cx: &Context, member_id: &str) -> bool {
        let member = self.number_of(member_id).and_then(|number| self.members.get(&number));
        match self.state() {
            GroupState::Empty => true,
            GroupState::PreparingRebalance => {
                member.is_some_and(|member| member.awaiting_join.is_some())
                    || self.awaiting_join() < cx.config.size_max
            }
            GroupState::CompletingRebalance | GroupState::Stable => {
                member.is_some() || self.members.len() < cx.config.size_max
            }
        }
    }

    /// Handles a JoinGroup request without a member id, and generates one.
    fn join_newcomer(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        request: &JoinGroupRequest,
        requester: &Requester,
    ) {
        let instance = request.group_instance_id.as_deref();
        let id = cx.member_id(instance.unwrap_or(&requester.client_id));

        if let Some(number) = instance.and_then(|instance| self.number_of_instance(instance)) {
            self.replace(cx, ticket, number, &id, request, requester);
        } else if instance.is_none() && requester.version >= MEMBER_ID_REQUIRED_FROM {
            self.expect_member(cx, &id, request.session_timeout_ms);
            let response = refuse_join(&id, ErrorCode::MemberIdRequired);
            cx.reply(ticket, GroupResponse::Joined(response));
        } else {
            self.admit(cx, ticket, Member::new(id, request, requester), request);
        }
    }

    /// Adds a new member and starts a rebalance.
    fn admit(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        member: Member,
        request: &JoinGroupRequest,
    ) {
        if self.members.is_empty() {
            self.protocol_type = Some(request.protocol_type.clone());
        }
        if let Some(delay) = &mut self.initial_delay {
            delay.joined = true;
        }

        let number = self.insert(member);
        self.begin_session(cx, number, NEW_MEMBER_JOIN_TIMEOUT_MS);
        self.await_join(cx, number, ticket);
        self.maybe_prepare_rebalance(
            cx,
            self.trigger(Cause::Joined, number, request.reason.as_deref()),
        );
    }

    /// Handles a known member that rejoins because of a rebalance, changed protocols or a lost
    /// response.
    fn rejoin(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        number: MemberNumber,
        request: &JoinGroupRequest,
    ) {
        let is_unchanged = self.members.get(&number).is_some_and(|member| member.matches(request));
        let keeps_generation = match self.state() {
            GroupState::Empty | GroupState::PreparingRebalance => false,
            GroupState::CompletingRebalance => is_unchanged,
            // A rejoining leader triggers a rebalance, because its assignment inputs may have
            // changed.
            GroupState::Stable => is_unchanged && self.leader != Some(number),
        };
        if keeps_generation {
            let response = self.join_response(number);
            cx.reply(ticket, GroupResponse::Joined(response));
            return;
        }

        let cause = if is_unchanged { Cause::LeaderRejoined } else { Cause::MemberChanged };
        self.update(number, |member| member.set_protocols_of(request));
        self.await_join(cx, number, ticket);
        self.maybe_prepare_rebalance(cx, self.trigger(cause, number, request.reason.as_deref()));
    }

    /// Handles a static member that returns under a new member id, and fences the old id.
    fn replace(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        number: MemberNumber,
        id: &Arc<str>,
        request: &JoinGroupRequest,
        requester: &Requester,
    ) {
        let leader_before = self
            .leader
            .and_then(|leader| self.members.get(&leader))
            .map(|leader| leader.id.to_string());

        self.rename(cx, number, id);
        self.update(number, |member| {
            member.set_protocols_of(request);
            member.client_id.clone_from(&requester.client_id);
            member.client_host.clone_from(&requester.client_host);
        });
        self.renew_session(cx, number);

        let keeps_protocol = self.select_protocol() == self.protocol_name;
        if self.state() != GroupState::Stable || !keeps_protocol {
            self.await_join(cx, number, ticket);
            self.maybe_prepare_rebalance(
                cx,
                self.trigger(Cause::Replaced, number, request.reason.as_deref()),
            );
            return;
        }

        // No rebalance is needed. The response is sent once the new member id is committed.
        let is_leader = self.leader == Some(number);
        let response = if requester.version >= SKIP_ASSIGNMENT_FROM {
            JoinGroupResponse { skip_assignment: is_leader, ..self.join_response(number) }
        } else {
            // An old client would reassign if it were the leader, so name its previous id as the
            // leader.
            JoinGroupResponse {
                leader: leader_before.unwrap_or_default(),
                members: Vec::new(),
                ..self.join_response(number)
            }
        };

        let record = self.record(None);
        cx.append(vec![record], Continuation::StaticJoin { ticket, response });
    }
}
