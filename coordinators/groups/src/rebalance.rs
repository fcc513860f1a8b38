//! The rebalance of a classic group: all members rejoin, and the leader's assignments are
//! distributed.
//!
//! The join phase lasts at most the members' longest rebalance timeout. The first rebalance of an
//! empty group waits for `group.initial.rebalance.delay.ms`, and repeats that delay while new
//! members arrive, up to the rebalance timeout. The members of a new generation then have the same
//! timeout to send SyncGroup.

use std::sync::Arc;

use millrace_net::ErrorCode;
use millrace_net::messages::join_group::{JoinGroupResponse, JoinGroupResponseMember};

use super::context::{AppendId, Context, non_negative_ms};
use super::continuation::Continuation;
use super::event::{Cause, EventKind, Trigger};
use super::group::{Group, GroupState, InitialDelay};
use super::member::{Member, MemberNumber};
use super::request::{GroupResponse, refuse_sync};

impl Group {
    /// Starts a rebalance, or completes the current join phase if all members have joined.
    pub(super) fn maybe_prepare_rebalance(&mut self, cx: &mut Context, trigger: Trigger) {
        match self.state() {
            GroupState::Empty | GroupState::CompletingRebalance | GroupState::Stable => {
                self.emit(cx, EventKind::Rebalance(trigger));
                self.prepare_rebalance(cx);
            }
            GroupState::PreparingRebalance => self.maybe_complete_join(cx),
        }
    }

    /// Starts the join phase, and abandons the sync phase of the current generation.
    fn prepare_rebalance(&mut self, cx: &mut Context) {
        if self.state() == GroupState::CompletingRebalance {
            self.refuse_syncs(cx, ErrorCode::RebalanceInProgress);
        }
        self.pending_sync.clear();
        self.set_sync_deadline(cx, None);

        let is_initial = self.state() == GroupState::Empty;
        self.enter(GroupState::PreparingRebalance, cx.now.wall);

        let timeout_ms = non_negative_ms(self.rebalance_timeout_ms());
        if is_initial {
            let delay_ms = cx.config.initial_rebalance_delay_ms;
            let left_ms = timeout_ms.saturating_sub(delay_ms);
            self.initial_delay = Some(InitialDelay { joined: false, left_ms });
            let at = cx.now.mono.plus_ms(delay_ms);
            self.set_join_deadline(cx, Some(at));
        } else {
            let at = cx.now.mono.plus_ms(timeout_ms);
            self.set_join_deadline(cx, Some(at));
            self.maybe_complete_join(cx);
        }
    }

    /// Ends the join phase if all members have joined. An initial delay always runs to its end.
    pub(super) fn maybe_complete_join(&mut self, cx: &mut Context) {
        let all_joined = self.awaiting_join() == self.members.len() && self.pending.is_empty();
        if self.state() == GroupState::PreparingRebalance
            && self.initial_delay.is_none()
            && all_joined
        {
            self.complete_join(cx);
        }
    }

    /// Handles the timeout of the join phase.
    pub(super) fn on_join_due(&mut self, cx: &mut Context) {
        self.join_deadline = None;
        if self.state() != GroupState::PreparingRebalance {
            return;
        }

        // The initial delay is repeated if a member joined during it and time is left.
        if let Some(delay) = &mut self.initial_delay
            && delay.joined
            && delay.left_ms > 0
        {
            let next_ms = cx.config.initial_rebalance_delay_ms.min(delay.left_ms);
            delay.joined = false;
            delay.left_ms -= next_ms;
            let at = cx.now.mono.plus_ms(next_ms);
            self.set_join_deadline(cx, Some(at));
            return;
        }

        self.complete_join(cx);
    }

    /// Ends the join phase and begins the next generation, if there can be one.
    fn complete_join(&mut self, cx: &mut Context) {
        self.set_join_deadline(cx, None);
        self.initial_delay = None;

        // Dynamic members that have not rejoined are removed. Static members stay.
        let missing: Vec<MemberNumber> = self
            .members
            .iter()
            .filter(|(_, member)| member.awaiting_join.is_none() && member.instance.is_none())
            .map(|(number, _)| *number)
            .collect();
        for number in missing {
            self.evict(cx, number, Cause::JoinTimeout);
        }

        if !self.members.is_empty() && !self.elect_leader() {
            // Only static members remain and none has rejoined. Wait until one does or their
            // sessions expire.
            let at = cx.in_ms(self.rebalance_timeout_ms());
            self.set_join_deadline(cx, Some(at));
            return;
        }

        self.begin_generation(cx);
    }

    /// Ensures that the leader is a member that has rejoined. Returns `false` if no member has.
    fn elect_leader(&mut self) -> bool {
        let has_joined = |number: &MemberNumber| {
            self.members.get(number).is_some_and(|member| member.awaiting_join.is_some())
        };
        if self.leader.as_ref().is_some_and(has_joined) {
            return true;
        }

        let Some(leader) = self.members.keys().find(|number| has_joined(number)).copied() else {
            return false;
        };
        self.leader = Some(leader);
        true
    }

    /// Starts the next generation and responds to the pending JoinGroup requests.
    fn begin_generation(&mut self, cx: &mut Context) {
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.first_append = AppendId(cx.appends_begun());
        self.pending_sync.clear();

        if self.members.is_empty() {
            self.protocol_name = None;
            self.subscribed = None;
            self.enter(GroupState::Empty, cx.now.wall);
            // Persist the empty group. No request waits for this append.
            cx.append(vec![self.record(None)], Continuation::Nothing);
            return;
        }

        self.protocol_name = self.select_protocol();
        self.update_subscriptions();
        self.enter(GroupState::CompletingRebalance, cx.now.wall);

        let numbers: Vec<MemberNumber> = self.members.keys().copied().collect();
        for number in numbers {
            if let Some(ticket) = self.take_join(number) {
                let response = self.join_response(number);
                cx.reply(ticket, GroupResponse::Joined(response));
            }
            if let Some(member) = self.members.get_mut(&number) {
                member.is_new = false;
            }
            self.renew_session(cx, number);
            self.pending_sync.insert(number);
        }

        let at = cx.in_ms(self.rebalance_timeout_ms());
        self.set_sync_deadline(cx, Some(at));
    }

    /// Builds the JoinGroup response for the current generation. Only the leader gets the member
    /// list.
    pub(super) fn join_response(&self, number: MemberNumber) -> JoinGroupResponse {
        let member = self.members.get(&number);
        let leader = self.leader.and_then(|leader| self.members.get(&leader));
        JoinGroupResponse {
            generation_id: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol_name: self.protocol_name.clone(),
            leader: leader.map_or_default(|leader| leader.id.to_string()),
            member_id: member.map_or_default(|member| member.id.to_string()),
            members: if self.leader == Some(number) { self.member_list() } else { Vec::new() },
            ..JoinGroupResponse::default()
        }
    }

    /// Returns the member list for the leader, with each member's metadata for the selected
    /// protocol.
    ///
    /// The protocol does not define an order, and Kafka uses that of a hash map. Static members are
    /// listed first here, because the range assignor of kafka-python 3.0 skips members when static
    /// and dynamic ones alternate.
    pub(super) fn member_list(&self) -> Vec<JoinGroupResponseMember> {
        let protocol = self.protocol_name.as_deref().unwrap_or_default();
        let is_static = |member: &&Member| member.instance.is_some();
        let statics = self.members.values().filter(is_static);
        let dynamics = self.members.values().filter(|member| !is_static(member));
        statics
            .chain(dynamics)
            .map(|member| JoinGroupResponseMember {
                member_id: member.id.to_string(),
                group_instance_id: member.instance.as_deref().map(str::to_owned),
                metadata: member.metadata(protocol),
            })
            .collect()
    }

    /// Discards the generation's assignments and fails the pending SyncGroup requests with `error`.
    pub(super) fn refuse_syncs(&mut self, cx: &mut Context, error: ErrorCode) {
        let mut waiting = Vec::new();
        for (number, member) in &mut self.members {
            member.assignment.clear();
            if let Some(ticket) = member.awaiting_sync.take() {
                waiting.push((*number, ticket));
            }
        }

        for (number, ticket) in waiting {
            cx.reply(ticket, GroupResponse::Synced(refuse_sync(error)));
            self.renew_session(cx, number);
        }
    }

    /// Handles the sync timeout by removing the members that have not sent SyncGroup.
    pub(super) fn on_sync_due(&mut self, cx: &mut Context) {
        self.sync_deadline = None;
        let missing: Vec<MemberNumber> = self.pending_sync.iter().copied().collect();
        match self.state() {
            GroupState::Empty | GroupState::PreparingRebalance => {}
            GroupState::CompletingRebalance | GroupState::Stable => {
                let mut trigger = None;
                for number in missing {
                    trigger = Some(self.evict(cx, number, Cause::SyncTimeout));
                }
                if let Some(trigger) = trigger {
                    self.maybe_prepare_rebalance(cx, trigger);
                }
            }
        }
    }

    /// Handles the expiry of a member's session.
    pub(super) fn on_session_due(&mut self, cx: &mut Context, number: MemberNumber) {
        let Some(member) = self.members.get_mut(&number) else {
            return self.missing_member(number);
        };
        member.deadline = None;

        // A waiting member's session restarts when it gets its response. A new member has a longer
        // timeout instead, and does expire.
        if member.is_waiting() && !member.is_new {
            return;
        }

        let trigger = self.evict(cx, number, Cause::SessionTimeout);
        self.on_members_removed(cx, trigger);
    }

    /// Expires a member id that was issued but never used to join.
    pub(super) fn on_pending_due(&mut self, cx: &mut Context, id: &Arc<str>) {
        if self.pending.remove(id).is_some() {
            self.maybe_complete_join(cx);
        }
    }

    /// Removes a member that has not asked to leave, and reports it.
    pub(super) fn evict(
        &mut self,
        cx: &mut Context,
        number: MemberNumber,
        cause: Cause,
    ) -> Trigger {
        let trigger = self.trigger(cause, number, None);
        self.remove(cx, number);
        self.emit(cx, EventKind::MemberRemoved(trigger.clone()));
        trigger
    }

    /// Starts or advances a rebalance after members were removed.
    pub(super) fn on_members_removed(&mut self, cx: &mut Context, trigger: Trigger) {
        match self.state() {
            GroupState::Empty => {}
            GroupState::PreparingRebalance => self.maybe_complete_join(cx),
            GroupState::CompletingRebalance | GroupState::Stable => {
                self.maybe_prepare_rebalance(cx, trigger);
            }
        }
    }
}
