//! A classic group: its members, its state and their invariants.
//!
//! ```text
//! From                  To                    Event
//! Empty                 PreparingRebalance    the first member joins
//! PreparingRebalance    CompletingRebalance   all members joined, or the join phase timed out
//! PreparingRebalance    Empty                 no member joined
//! CompletingRebalance   Stable                the leader's assignments are committed
//! CompletingRebalance   PreparingRebalance    a member joins, leaves or expires
//! Stable                PreparingRebalance    a member joins, leaves or expires
//! ```
//!
//! A deleted group (Kafka's `Dead` state) is removed from the coordinator's map. `rebalance.rs`
//! implements rebalancing, and `join.rs` and `sync.rs` handle the requests.
//!
//! Invariants (see `check_invariants`): an `Empty` group has no members; a JoinGroup waits only in
//! `PreparingRebalance` and a SyncGroup only in `CompletingRebalance`; the leader is a member;
//! generations never decrease.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, WallMs};
use millrace_net::messages::join_group::JoinGroupRequestProtocol;
use millrace_net::{ErrorCode, subscription};

use super::consumer::ConsumerGroup;
use super::context::{AppendId, Context, Timer};
use super::member::{Member, MemberNumber};
use super::membership::MemberTimers;
use super::offsets::Offsets;
use super::queue::WorkQueue;
use super::record::{GroupRecord, GroupValue};
use super::request::{GroupResponse, refuse_join, refuse_sync};
use super::share::ShareGroup;
use super::streams::StreamsGroup;

/// The state of a classic group, with Kafka's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupState {
    /// The group has no members but may have committed offsets.
    Empty,
    /// The group is waiting for its members to rejoin.
    PreparingRebalance,
    /// A new generation has begun and is waiting for the leader's assignments.
    CompletingRebalance,
    /// All members have their assignments.
    Stable,
}

impl GroupState {
    /// Returns the state's name in the Kafka protocol.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::PreparingRebalance => "PreparingRebalance",
            Self::CompletingRebalance => "CompletingRebalance",
            Self::Stable => "Stable",
        }
    }
}

/// A member id that has been issued but not yet used to join.
#[derive(Debug, Default)]
pub(super) struct PendingMember {
    pub deadline: Option<Mono>,
}

/// The delay of an empty group's first rebalance, which lets more members join.
#[derive(Clone, Copy, Debug)]
pub(super) struct InitialDelay {
    /// Whether a member has joined since the delay was last started.
    pub joined: bool,
    /// The time by which the delay can still be extended, in ms.
    pub left_ms: u64,
}

/// One group: the membership of its type, and its committed offsets.
#[derive(Debug)]
pub(super) struct Group {
    pub name: Arc<str>,
    state: GroupState,
    pub state_since: WallMs,
    pub protocol_type: Option<String>,
    pub protocol_name: Option<String>,
    pub generation: i32,
    /// The first append that can belong to the current generation. The generation number alone is
    /// ambiguous: a recreated group reuses numbers while appends of the deleted group may be in
    /// flight.
    pub first_append: AppendId,
    pub leader: Option<MemberNumber>,
    /// Whether the group was loaded from a downgrade record, before any leader assigned partitions.
    pub is_loaded_unassigned: bool,
    pub members: BTreeMap<MemberNumber, Member>,
    by_id: BTreeMap<Arc<str>, MemberNumber>,
    by_instance: BTreeMap<Arc<str>, MemberNumber>,
    pub pending: BTreeMap<Arc<str>, PendingMember>,
    /// The members of the current generation that have not sent SyncGroup.
    pub pending_sync: BTreeSet<MemberNumber>,
    /// The number of members that support each protocol.
    protocol_counts: BTreeMap<String, usize>,
    next_number: MemberNumber,
    awaiting_join: usize,
    pub initial_delay: Option<InitialDelay>,
    pub join_deadline: Option<Mono>,
    pub sync_deadline: Option<Mono>,
    /// The topics that the members subscribe to, or `None` if that cannot be determined.
    pub subscribed: Option<BTreeSet<String>>,
    pub offsets: Offsets,
    /// The consumer group state, if the group uses that protocol. The classic fields are then
    /// empty.
    pub consumer: Option<Box<ConsumerGroup>>,
    /// The state of a share group.
    pub share: Option<Box<ShareGroup>>,
    /// The state of a streams group.
    pub streams: Option<Box<StreamsGroup>>,
    /// The timers of the members of a consumer, share or streams group.
    pub member_timers: MemberTimers,
    /// The group's queue of pending work.
    pub queue: WorkQueue,
    /// The value of the group's last committed classic group record.
    pub logged: Option<Box<[u8]>>,
}

impl Group {
    pub(super) fn new(name: Arc<str>, now: WallMs) -> Self {
        Self {
            name,
            state: GroupState::Empty,
            state_since: now,
            protocol_type: None,
            protocol_name: None,
            generation: 0,
            first_append: AppendId(0),
            leader: None,
            is_loaded_unassigned: false,
            members: BTreeMap::new(),
            by_id: BTreeMap::new(),
            by_instance: BTreeMap::new(),
            pending: BTreeMap::new(),
            pending_sync: BTreeSet::new(),
            protocol_counts: BTreeMap::new(),
            next_number: 0,
            awaiting_join: 0,
            initial_delay: None,
            join_deadline: None,
            sync_deadline: None,
            subscribed: None,
            offsets: Offsets::default(),
            consumer: None,
            share: None,
            streams: None,
            member_timers: MemberTimers::default(),
            queue: WorkQueue::default(),
            logged: None,
        }
    }

    /// Resets all classic group state. The caller must cancel the timers.
    pub(super) fn reset_classic(&mut self, since: WallMs) {
        let blank = Self::new(Arc::clone(&self.name), since);
        let before = std::mem::replace(self, blank);

        // Everything that is not classic membership state is carried over.
        self.offsets = before.offsets;
        self.consumer = before.consumer;
        self.share = before.share;
        self.streams = before.streams;
        self.member_timers = before.member_timers;
        self.queue = before.queue;
        self.logged = before.logged;
    }

    /// Replaces the classic group state with that of a record, and keeps the offsets.
    pub(super) fn load(&mut self, value: &GroupValue) {
        self.reset_classic(WallMs(value.current_state_timestamp));
        self.generation = value.generation;
        if !value.protocol_type.is_empty() {
            self.protocol_type = Some(value.protocol_type.clone());
        }

        // The record of an empty group has no protocol.
        let Some(protocol) = &value.protocol else { return };
        for member in &value.members {
            self.insert(Member::from_record(member, protocol));
        }
        if self.members.is_empty() {
            return;
        }

        self.protocol_name = Some(protocol.clone());
        self.state = GroupState::Stable;
        self.is_loaded_unassigned = value.leader.is_none();
        self.leader = value.leader.as_deref().and_then(|id| self.number_of(id)).or(self.leader);
        self.update_subscriptions();
    }

    pub(super) const fn state(&self) -> GroupState {
        self.state
    }

    pub(super) const fn enter(&mut self, state: GroupState, now: WallMs) {
        self.state = state;
        self.state_since = now;
    }

    /// Whether the group has no state at all and can be dropped.
    pub(super) fn is_vacant(&self) -> bool {
        self.has_no_state() && self.queue.is_idle()
    }

    /// Whether the group does not exist for clients. Its entry may still hold a queue.
    pub(super) fn has_no_state(&self) -> bool {
        self.is_blank() && self.offsets.is_empty() && self.logged.is_none()
    }

    /// Whether the group has never had members of any protocol.
    pub(super) fn is_blank(&self) -> bool {
        self.state == GroupState::Empty
            && self.generation == 0
            && self.pending.is_empty()
            && self.is_classic()
    }

    // Members.

    pub(super) fn number_of(&self, member_id: &str) -> Option<MemberNumber> {
        self.by_id.get(member_id).copied()
    }

    pub(super) fn number_of_instance(&self, instance: &str) -> Option<MemberNumber> {
        self.by_instance.get(instance).copied()
    }

    /// Validates a request's member id and instance id, and returns the member.
    pub(super) fn check_member(
        &self,
        member_id: &str,
        instance: Option<&str>,
    ) -> Result<MemberNumber, ErrorCode> {
        if let Some(instance) = instance {
            let number = self.number_of_instance(instance).ok_or(ErrorCode::UnknownMemberId)?;
            if self.number_of(member_id) != Some(number) {
                return Err(ErrorCode::FencedInstanceId);
            }
        }
        self.number_of(member_id).ok_or(ErrorCode::UnknownMemberId)
    }

    /// Asserts in debug builds. A member number always comes from the group's own maps.
    #[track_caller]
    pub(super) fn missing_member(&self, number: MemberNumber) {
        debug_assert!(false, "{}: member {number} does not exist", self.name);
    }

    /// Adds a member. The first member becomes the leader.
    pub(super) fn insert(&mut self, member: Member) -> MemberNumber {
        let number = self.next_number;
        self.next_number += 1;
        self.by_id.insert(Arc::clone(&member.id), number);
        if let Some(instance) = &member.instance {
            self.by_instance.insert(Arc::clone(instance), number);
        }

        self.count_protocols(&member);
        self.leader.get_or_insert(number);
        self.members.insert(number, member);
        number
    }

    /// Removes a member and fails its pending requests. If it was the leader, another member takes
    /// over.
    pub(super) fn remove(&mut self, cx: &mut Context, number: MemberNumber) {
        self.refuse_waiting(cx, number, ErrorCode::UnknownMemberId);
        self.set_session(cx, number, None);

        let Some(member) = self.members.remove(&number) else { return self.missing_member(number) };
        self.by_id.remove(&member.id);
        if let Some(instance) = &member.instance {
            self.by_instance.remove(instance);
        }
        self.uncount_protocols(&member);
        self.pending_sync.remove(&number);
        if self.leader == Some(number) {
            self.leader = self.members.keys().next().copied();
        }
    }

    /// Gives a returning static member a new member id. It keeps its number, position and
    /// assignment.
    pub(super) fn rename(&mut self, cx: &mut Context, number: MemberNumber, new_id: &Arc<str>) {
        self.refuse_waiting(cx, number, ErrorCode::FencedInstanceId);

        let Some(member) = self.members.get_mut(&number) else {
            return self.missing_member(number);
        };
        let old = std::mem::replace(&mut member.id, Arc::clone(new_id));
        self.by_id.remove(&old);
        self.by_id.insert(Arc::clone(new_id), number);
    }

    /// Changes a member's protocols and timeouts.
    pub(super) fn update(&mut self, number: MemberNumber, change: impl FnOnce(&mut Member)) {
        let Some(mut member) = self.members.remove(&number) else {
            return self.missing_member(number);
        };

        self.uncount_protocols(&member);
        change(&mut member);
        self.count_protocols(&member);
        self.members.insert(number, member);
    }

    /// Records a newly issued member id, which must be used to join within the timeout.
    pub(super) fn expect_member(&mut self, cx: &mut Context, id: &Arc<str>, timeout_ms: i32) {
        let pending = self.pending.entry(Arc::clone(id)).or_default();
        let timer = Timer::Pending(Arc::clone(&self.name), Arc::clone(id));
        let at = cx.in_ms(timeout_ms);
        cx.set_timer(&mut pending.deadline, Some(at), timer);
    }

    /// Removes a pending member id. Returns whether the id was pending.
    pub(super) fn forget_pending(&mut self, cx: &mut Context, id: &str) -> bool {
        let Some((id, mut pending)) = self.pending.remove_entry(id) else { return false };
        let timer = Timer::Pending(Arc::clone(&self.name), id);
        cx.set_timer(&mut pending.deadline, None, timer);
        true
    }

    // Timers.

    /// Sets or cancels the expiry of a member's session.
    fn set_session(&mut self, cx: &mut Context, number: MemberNumber, at: Option<Mono>) {
        let Some(member) = self.members.get_mut(&number) else {
            return self.missing_member(number);
        };
        let timer = Timer::Session(Arc::clone(&self.name), number);
        cx.set_timer(&mut member.deadline, at, timer);
    }

    /// Restarts a member's session timeout.
    pub(super) fn renew_session(&mut self, cx: &mut Context, number: MemberNumber) {
        let Some(member) = self.members.get(&number) else { return self.missing_member(number) };
        let at = cx.in_ms(member.session_timeout_ms);
        self.set_session(cx, number, Some(at));
    }

    pub(super) fn renew_all_sessions(&mut self, cx: &mut Context) {
        let numbers: Vec<MemberNumber> = self.members.keys().copied().collect();
        for number in numbers {
            self.renew_session(cx, number);
        }
    }

    /// Starts a session of `ms` for a new member, which cannot heartbeat while its first join is
    /// pending.
    pub(super) fn begin_session(&mut self, cx: &mut Context, number: MemberNumber, ms: u64) {
        let at = cx.now.mono.plus_ms(ms);
        self.set_session(cx, number, Some(at));
    }

    pub(super) fn set_join_deadline(&mut self, cx: &mut Context, at: Option<Mono>) {
        let timer = Timer::Join(Arc::clone(&self.name));
        cx.set_timer(&mut self.join_deadline, at, timer);
    }

    pub(super) fn set_sync_deadline(&mut self, cx: &mut Context, at: Option<Mono>) {
        let timer = Timer::Sync(Arc::clone(&self.name));
        cx.set_timer(&mut self.sync_deadline, at, timer);
    }

    /// Cancels all classic group timers.
    pub(super) fn cancel_timers(&mut self, cx: &mut Context) {
        self.set_join_deadline(cx, None);
        self.set_sync_deadline(cx, None);

        let numbers: Vec<MemberNumber> = self.members.keys().copied().collect();
        for number in numbers {
            self.set_session(cx, number, None);
        }

        let pending: Vec<Arc<str>> = self.pending.keys().cloned().collect();
        for id in pending {
            self.forget_pending(cx, &id);
        }
    }

    /// Returns the longest rebalance timeout of the members, in ms.
    pub(super) fn rebalance_timeout_ms(&self) -> i32 {
        self.members.values().map(|member| member.rebalance_timeout_ms).max().unwrap_or(0)
    }

    // Pending requests.

    /// Parks a member's JoinGroup until the join phase ends. Any earlier pending request of the
    /// member fails.
    pub(super) fn await_join(&mut self, cx: &mut Context, number: MemberNumber, ticket: Ticket) {
        self.refuse_waiting(cx, number, ErrorCode::RebalanceInProgress);
        if let Some(member) = self.members.get_mut(&number) {
            member.awaiting_join = Some(ticket);
            self.awaiting_join += 1;
        }
    }

    /// Removes a member's pending JoinGroup and returns its ticket.
    pub(super) fn take_join(&mut self, number: MemberNumber) -> Option<Ticket> {
        let ticket = self.members.get_mut(&number)?.awaiting_join.take()?;
        self.awaiting_join -= 1;
        Some(ticket)
    }

    /// Returns the number of members with a pending JoinGroup.
    pub(super) const fn awaiting_join(&self) -> usize {
        self.awaiting_join
    }

    /// Fails a member's pending JoinGroup or SyncGroup with `error`.
    pub(super) fn refuse_waiting(
        &mut self,
        cx: &mut Context,
        number: MemberNumber,
        error: ErrorCode,
    ) {
        if let Some(ticket) = self.take_join(number) {
            let id = self.members.get(&number).map(|member| Arc::clone(&member.id));
            let response = refuse_join(id.as_deref().unwrap_or_default(), error);
            cx.reply(ticket, GroupResponse::Joined(response));
        }

        let ticket = self.members.get_mut(&number).and_then(|member| member.awaiting_sync.take());
        if let Some(ticket) = ticket {
            cx.reply(ticket, GroupResponse::Synced(refuse_sync(error)));
        }
    }

    /// Fails the pending requests of all members with `error`.
    pub(super) fn refuse_all_waiting(&mut self, cx: &mut Context, error: ErrorCode) {
        let numbers: Vec<MemberNumber> = self.members.keys().copied().collect();
        for number in numbers {
            self.refuse_waiting(cx, number, error);
        }
    }

    // Protocols.

    fn count_protocols(&mut self, member: &Member) {
        for (name, _) in distinct(&member.protocols) {
            *self.protocol_counts.entry(name.clone()).or_default() += 1;
        }
    }

    fn uncount_protocols(&mut self, member: &Member) {
        for (name, _) in distinct(&member.protocols) {
            if let Some(count) = self.protocol_counts.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    self.protocol_counts.remove(name);
                }
            }
        }
    }

    fn is_supported_by_all(&self, protocol: &str) -> bool {
        self.protocol_counts.get(protocol).is_some_and(|count| *count == self.members.len())
    }

    /// Whether a member with these protocols is compatible with the group.
    pub(super) fn supports(
        &self,
        protocol_type: &str,
        protocols: &[JoinGroupRequestProtocol],
    ) -> bool {
        if self.members.is_empty() {
            return !protocol_type.is_empty() && !protocols.is_empty();
        }
        self.protocol_type.as_deref() == Some(protocol_type)
            && protocols.iter().any(|protocol| self.is_supported_by_all(&protocol.name))
    }

    /// Selects the protocol with the most votes. Each member votes for its most preferred protocol
    /// that all members support. Ties go to the first name, so that the result is deterministic.
    pub(super) fn select_protocol(&self) -> Option<String> {
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in self.members.values() {
            let vote = member.protocols.iter().find(|(name, _)| self.is_supported_by_all(name));
            if let Some((name, _)) = vote {
                *votes.entry(name).or_default() += 1;
            }
        }

        let most = votes.values().copied().max()?;
        votes.into_iter().find(|(_, count)| *count == most).map(|(name, _)| name.to_owned())
    }

    /// Computes the members' subscribed topics, which stay fixed for the generation.
    pub(super) fn update_subscriptions(&mut self) {
        self.subscribed = self.subscriptions();
    }

    /// Returns the members' topics, or `None` unless all have a readable consumer subscription.
    fn subscriptions(&self) -> Option<BTreeSet<String>> {
        if self.protocol_type.as_deref() != Some(subscription::CONSUMER) {
            return None;
        }
        let protocol = self.protocol_name.as_deref()?;

        let mut topics = BTreeSet::new();
        for member in self.members.values() {
            topics.extend(subscription::topics(&member.metadata(protocol))?);
        }
        Some(topics)
    }

    // Records.

    /// Builds the group's record. If `assignments` is given, it replaces the members' assignments.
    pub(super) fn record(
        &self,
        assignments: Option<&BTreeMap<MemberNumber, Bytes>>,
    ) -> GroupRecord {
        let protocol = self.protocol_name.as_deref();
        let leader = self.leader.and_then(|leader| self.members.get(&leader));
        let members = self.members.iter().map(|(number, member)| {
            let assignment = match assignments {
                Some(new) => new.get(number).cloned().unwrap_or_default(),
                None => member.assignment.clone(),
            };
            member.to_record(protocol.unwrap_or_default(), assignment)
        });

        let value = GroupValue {
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            generation: self.generation,
            protocol: protocol.map(str::to_owned),
            leader: leader.map(|leader| leader.id.to_string()),
            current_state_timestamp: self.state_since.0,
            members: members.collect(),
        };
        GroupRecord::Group(self.name.to_string(), Some(value))
    }

    /// Checks the group's invariants. A violation is a bug and panics.
    pub(super) fn check_invariants(&self) {
        let name = &self.name;
        if let Some(consumer) = &self.consumer {
            assert!(self.members.is_empty(), "{name}: classic members in a consumer group");
            consumer.check_invariants(name);
        }
        if let Some(streams) = &self.streams {
            streams.check_invariants(name);
        }

        for id in self.member_timers.members() {
            assert!(self.has_member(id), "{name}: {id} has a timer but is not a member");
        }

        let waiting = self.members.values().filter(|member| member.awaiting_join.is_some()).count();
        assert_eq!(waiting, self.awaiting_join, "{name}: joins counted wrongly");
        assert_eq!(self.by_id.len(), self.members.len(), "{name}: member ids");
        match self.state {
            GroupState::Empty => assert!(self.members.is_empty(), "{name}: empty with members"),
            GroupState::PreparingRebalance => {}
            GroupState::CompletingRebalance | GroupState::Stable => {
                assert!(!self.members.is_empty(), "{name}: {:?} without members", self.state);
                assert!(self.protocol_name.is_some(), "{name}: no protocol");
                assert_eq!(waiting, 0, "{name}: a join waits in {:?}", self.state);
            }
        }

        if self.state != GroupState::CompletingRebalance {
            let syncs =
                self.members.values().filter(|member| member.awaiting_sync.is_some()).count();
            assert_eq!(syncs, 0, "{name}: a sync waits in {:?}", self.state);
        }

        let is_member = self.leader.is_none_or(|leader| self.members.contains_key(&leader));
        assert!(is_member, "{name}: the leader is no member");
        assert_eq!(self.leader.is_none(), self.members.is_empty(), "{name}: leader");

        let are_members = self.pending_sync.iter().all(|number| self.members.contains_key(number));
        assert!(are_members, "{name}: a removed member is expected to sync");
        for (instance, number) in &self.by_instance {
            let member_instance =
                self.members.get(number).and_then(|member| member.instance.as_ref());
            assert_eq!(member_instance, Some(instance), "{name}: instance map");
        }
    }
}

/// Removes duplicate protocol names, so that a member counts once for each protocol.
fn distinct(protocols: &[(String, Bytes)]) -> impl Iterator<Item = &(String, Bytes)> {
    protocols
        .iter()
        .enumerate()
        .filter(|(index, (name, _))| protocols[..*index].iter().all(|(earlier, _)| earlier != name))
        .map(|(_, protocol)| protocol)
}
