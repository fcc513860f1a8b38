//! The behaviour that model members of both protocols share.
//!
//! A member consumes its assigned partitions from the committed offsets, processes the records and
//! commits. It also crashes, stalls, leaves and returns.

use std::collections::{BTreeSet, VecDeque};

use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::leave_group::LeaveGroupRequest;
use millrace_net::messages::sync_group::SyncGroupRequest;
use millrace_net::messages::{
    consumer_group_heartbeat::ConsumerGroupHeartbeatRequest, offset_commit::OffsetCommitRequest,
    offset_fetch::OffsetFetchRequest,
};
use millrace_world::{ClientId, Rng, World};

use super::classic::Classic;
use super::ledger::{Mark, ProtocolKind, TopicPartition};
use super::modern::Modern;
use super::plan::MemberPlan;
use super::writer::{Topic, is_transient};
use super::{SharedState, wire};
use crate::link::{Link, error_of};
use crate::plan::MS;

/// The version of Fetch, and the one with topic ids for runs in which names are ambiguous.
const FETCH_VERSION: i16 = 12;
const FETCH_VERSION_OF_IDS: i16 = 13;
/// How long a request may wait for its response on an open connection.
const RESPONSE_NS_MAX: u64 = 60_000 * MS;

/// What a member subscribes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Subscription {
    /// Topics by their indexes; they need not exist.
    Topics(BTreeSet<usize>),
    /// An expression that all of the groups' topics match.
    Everything,
}

/// A fault of a member.
#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// The member crashes, and restarts after this many ms.
    Crash(u64),
    /// Like `Crash`, but its connections stay open.
    Vanish(u64),
    /// The member does nothing for this many ms, and then continues.
    Stall(u64),
    /// The member leaves, and returns after this many ms.
    Leave(u64),
    /// The member changes its subscription.
    Resubscribe(Subscription),
    /// Its connections break.
    Reset,
    /// The member crashes or leaves, and returns after this many ms with the other protocol.
    Convert(u64),
}

/// How a member behaves.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    /// The group's name.
    pub(super) group_id: String,
    /// Set for a static member.
    pub(super) instance: Option<String>,
    /// What it subscribes to at first.
    pub(super) subscription: Subscription,
    /// When it starts, ns.
    pub(super) starts: u64,
    /// Its faults with their times, in order.
    pub(super) faults: VecDeque<(u64, Fault)>,
    /// The session timeout of the classic protocol.
    pub(super) session_ms: u64,
    /// How long it may take to rejoin, or to give up partitions, ms.
    pub(super) rebalance_ms: u64,
    /// The interval between heartbeats.
    pub(super) heartbeat_ms: u64,
    /// The longest interval between commits.
    pub(super) commit_ms: u64,
    /// The most bytes to fetch per partition.
    pub(super) fetch_bytes: i32,
    /// Whether it keeps its partitions while it rejoins.
    pub(super) is_cooperative: bool,
    pub(super) offset_versions: OffsetVersions,
}

/// The versions of OffsetCommit and OffsetFetch.
#[derive(Clone, Copy, Debug)]
pub(super) struct OffsetVersions {
    pub(super) commit: i16,
    pub(super) fetch: i16,
}

/// A member's progress in a partition that it owns.
#[derive(Clone, Debug)]
pub(super) struct Cursor {
    pub(super) tp: TopicPartition,
    /// The next offset to process, or `None` until the committed offset is fetched.
    pub(super) position: Option<i64>,
    /// The last committed offset, or -1.
    pub(super) committed: i64,
    /// The position of the fetch in flight.
    requested: Option<i64>,
}

impl Cursor {
    /// Creates the cursor of a newly assigned partition.
    pub(super) const fn new(tp: TopicPartition) -> Self {
        Self { tp, position: None, committed: -1, requested: None }
    }
}

/// A request in flight.
#[derive(Debug)]
pub(super) struct Sent {
    pub(super) request: Call,
    /// When it was sent.
    pub(super) mark: Mark,
}

/// The kind of a request to the coordinator.
#[derive(Debug)]
pub(super) enum Call {
    /// FindCoordinator.
    Find,
    /// JoinGroup, and whether it lacks a member id and so claims the instance id.
    Join(bool),
    /// SyncGroup.
    Sync,
    /// Heartbeat.
    Beat,
    /// ConsumerGroupHeartbeat, and whether it joins the group.
    ModernBeat(bool),
    /// LeaveGroup.
    Leave,
    /// OffsetCommit: numbers of the commits.
    Commit(Vec<usize>),
    /// OffsetFetch.
    Offsets,
}

/// The state of a member's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// It starts at this time.
    Down(u64),
    /// It runs.
    Up,
    /// Another process has taken its instance id, and it does not return.
    Fenced,
}

/// How it takes part in the group.
#[derive(Debug)]
pub(super) enum Protocol {
    /// JoinGroup, SyncGroup, Heartbeat.
    Classic(Classic),
    /// ConsumerGroupHeartbeat.
    Modern(Modern),
}

/// A model consumer in a group.
#[derive(Debug)]
pub(super) struct Member {
    /// Index of its group.
    pub(super) group: usize,
    pub(super) profile: Profile,
    pub(super) rng: Rng,
    pub(super) state: State,
    pub(super) subscription: Subscription,
    pub(super) link: Option<Link>,
    /// The requests in flight on `link`.
    pub(super) sent: VecDeque<Sent>,
    fetch_link: Option<Link>,
    is_fetching: bool,
    pub(super) cursors: Vec<Cursor>,
    pub(super) protocol: Protocol,
    /// The protocol that a member of a mixed group may convert to.
    pub(super) other: Option<Protocol>,
    /// When it next acts, in ns.
    wake: u64,
    stalled_until: u64,
    /// It has stalled, and has not committed since.
    has_stalled: bool,
    pub(super) next_heartbeat: u64,
    next_commit: u64,
    /// When the last successful heartbeat or SyncGroup request was sent.
    pub(super) renewed_at: u64,
}

impl Member {
    /// Creates a member that has not started.
    pub(super) fn new(plan: MemberPlan, rng: Rng) -> Self {
        let MemberPlan { group, profile, protocol, other } = plan;
        Self {
            group,
            rng,
            state: State::Down(profile.starts),
            subscription: profile.subscription.clone(),
            link: None,
            sent: VecDeque::new(),
            fetch_link: None,
            is_fetching: false,
            cursors: Vec::new(),
            protocol,
            other,
            wake: profile.starts,
            stalled_until: 0,
            has_stalled: false,
            next_heartbeat: 0,
            next_commit: 0,
            renewed_at: 0,
            profile,
        }
    }

    /// Returns when the client is next due to act.
    pub(super) fn wake(&self) -> u64 {
        match self.state {
            State::Fenced => u64::MAX,
            State::Down(until) => until,
            State::Up => self.wake.max(self.stalled_until),
        }
    }

    /// Whether a connection is one of its own.
    pub(super) fn has(&self, client: ClientId) -> bool {
        [&self.link, &self.fetch_link].into_iter().flatten().any(|link| link.client() == client)
    }

    /// Whether its process runs.
    pub(super) fn is_up(&self) -> bool {
        self.state == State::Up
    }

    /// Whether it was fenced for good.
    pub(super) fn is_fenced(&self) -> bool {
        self.state == State::Fenced
    }

    /// Whether it has a partition.
    pub(super) fn owns(&self, tp: TopicPartition) -> bool {
        self.cursors.iter().any(|cursor| cursor.tp == tp)
    }

    /// Whether its assignment was made for a predecessor, whose subscription may differ.
    pub(super) const fn has_inherited_assignment(&self) -> bool {
        match &self.protocol {
            Protocol::Classic(classic) => classic.has_inherited_assignment(),
            Protocol::Modern(_) => false,
        }
    }

    /// Returns the instance id of a member that would wait for another holder of that id to leave.
    pub(super) fn exclusive_instance_id(&self) -> Option<String> {
        let is_modern = matches!(self.protocol, Protocol::Modern(_));
        if is_modern && !self.is_fenced() { self.profile.instance.clone() } else { None }
    }

    /// Restarts the member, even if it was fenced.
    pub(super) fn revive(&mut self, time: u64) {
        self.state = State::Down(time);
    }

    /// Ends the member's faults. If it is stalled or down, it continues soon.
    pub(super) fn drain(&mut self, time: u64) {
        self.profile.faults.clear();
        // A member whose heartbeat interval exceeds the rebalance timeout misses each rebalance. Such
        // members evict each other forever, also with Kafka.
        self.profile.heartbeat_ms = self.profile.heartbeat_ms.min(self.profile.rebalance_ms / 2);
        self.stalled_until = self.stalled_until.min(time + 100 * MS);
        if let State::Down(until) = self.state {
            self.state = State::Down(until.min(time + 500 * MS));
        }
    }

    /// Whether it has its assignment, has processed and committed all records, and has renewed its
    /// session after the time `since`.
    pub(super) fn is_settled(&self, shared: &SharedState, since: u64) -> bool {
        let is_stable = match &self.protocol {
            Protocol::Classic(classic) => classic.is_stable(),
            Protocol::Modern(modern) => modern.is_stable(),
        };
        let is_finished = |cursor: &Cursor| {
            let end = shared.topics[cursor.tp.topic].ends.get(cursor.tp.partition).copied();
            cursor.position == end && (cursor.committed == end.unwrap_or(0) || end == Some(0))
        };
        is_stable && self.renewed_at > since && self.cursors.iter().all(is_finished)
    }

    /// Describes the state, for diagnostics.
    pub(super) fn describe(&self) -> String {
        let cursors = self.cursors.iter();
        let cursors: Vec<_> =
            cursors.map(|cursor| (cursor.tp, cursor.position, cursor.committed)).collect();
        let requests: Vec<_> = self.sent.iter().map(|sent| &sent.request).collect();
        let protocol = match &self.protocol {
            Protocol::Classic(classic) => classic.describe(),
            Protocol::Modern(modern) => modern.describe(),
        };
        format!("{:?} {protocol} lanes {cursors:?} waits for {requests:?}", self.state)
    }

    /// Whether it subscribes to a topic's name.
    pub(super) fn subscribes_to(&self, shared: &SharedState, topic: usize) -> bool {
        match &self.subscription {
            Subscription::Topics(topics) => {
                let name = &shared.topics[topic].name;
                topics.iter().any(|subscribed| shared.topics[*subscribed].name == *name)
            }
            Subscription::Everything => topic < shared.topics.len(),
        }
    }

    /// Returns the topics that its subscription lists by name. With `expands_regex`, a regular
    /// expression is sent as the names that match it.
    pub(super) fn named_topics(
        &self,
        shared: &SharedState,
        expands_regex: bool,
    ) -> BTreeSet<usize> {
        if self.subscription == Subscription::Everything && !expands_regex {
            return BTreeSet::new();
        }
        (0..shared.topics.len()).filter(|&topic| self.subscribes_to(shared, topic)).collect()
    }

    /// Resets the connections after a power loss of the broker's machine.
    pub(super) fn on_power_loss<M>(&mut self, world: &mut World<M>) {
        for link in [&self.link, &self.fetch_link].into_iter().flatten() {
            world.client_reset(link.client());
        }
        self.on_disconnected(world);
        self.fetch_link = None;
        self.is_fetching = false;
    }

    /// Runs the client when its wake-up time is reached.
    pub(super) fn on_wake<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        let time = world.time();
        if let State::Down(until) = self.state {
            if until > time {
                return Ok(());
            }
            self.state = State::Up;
            self.next_heartbeat = time;
            self.start_process(time);
        }

        // After a stall, the member sometimes acts before it reads what has arrived.
        if !self.has_stalled || self.rng.chance_per_mille(500) {
            self.on_readable(world, shared)?;
        }
        self.wake = time + 1 + self.rng.below(20 * MS);
        if !self.is_up() || self.apply_due_fault(world, shared) {
            return Ok(());
        }

        self.check_responses(time)?;
        if self.link.is_none() {
            self.link = Some(Link::connect(world));
            if self.rng.chance_per_mille(400) {
                self.send_find(world, shared);
            }
        }

        if std::mem::take(&mut self.has_stalled) {
            // It does not know yet what it has lost.
            self.commit_all(world, shared);
        }
        self.commit(world, shared);

        match self.protocol {
            Protocol::Classic(_) => self.step_classic(world, shared)?,
            Protocol::Modern(_) => self.step_modern(world, shared)?,
        }
        self.fetch_missing_offsets(world, shared);
        self.fetch(world, shared);
        Ok(())
    }

    /// Checks that no request has waited too long for its response.
    fn check_responses(&self, time: u64) -> Result<(), String> {
        let links = [&self.link, &self.fetch_link].into_iter().flatten();
        let oldest = links.filter_map(Link::waits_since).min();
        match oldest {
            Some(sent) if time > sent + RESPONSE_NS_MAX => {
                Err(format!("no response for a minute: {}", self.describe()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Resets the state for a new process of this member.
    fn start_process(&mut self, time: u64) {
        self.cursors.clear();
        self.next_commit = time + self.rng.below(self.profile.commit_ms * MS);
        match &mut self.protocol {
            Protocol::Classic(classic) => classic.start_process(),
            Protocol::Modern(modern) => modern.start_process(&mut self.rng),
        }
    }

    /// Applies the next fault if it is due. Returns whether the member stops for now.
    fn apply_due_fault<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) -> bool {
        let time = world.time();
        if self.profile.faults.front().is_none_or(|(at, _)| *at > time) {
            return false;
        }

        let Some((_, fault)) = self.profile.faults.pop_front() else { return false };
        let line = format_args!("{time} member of {}: {fault:?}", self.profile.group_id);
        world.trace_mut().line(line);

        match fault {
            Fault::Crash(ms) => {
                self.crash(world, shared, time + ms * MS);
                true
            }
            Fault::Vanish(ms) => {
                self.go_down(shared, time + ms * MS);
                true
            }
            Fault::Stall(ms) => {
                self.stalled_until = time + ms * MS;
                self.has_stalled = true;
                true
            }
            Fault::Leave(ms) => {
                self.leave(world, shared, time + ms * MS);
                true
            }
            Fault::Convert(ms) => {
                let until = time + ms * MS;
                if self.rng.chance_per_mille(700) {
                    self.leave(world, shared, until);
                } else {
                    self.crash(world, shared, until);
                }
                if let Some(other) = self.other.take() {
                    self.other = Some(std::mem::replace(&mut self.protocol, other));
                }
                true
            }
            Fault::Resubscribe(subscription) => {
                self.subscription = subscription;
                match &mut self.protocol {
                    Protocol::Classic(classic) => classic.rejoin(),
                    Protocol::Modern(modern) => modern.resend_all_fields(),
                }
                false
            }
            Fault::Reset => {
                for link in [&self.link, &self.fetch_link].into_iter().flatten() {
                    world.break_connection(link.client());
                }
                false
            }
        }
    }

    fn crash<M>(&mut self, world: &mut World<M>, shared: &mut SharedState, until: u64) {
        for link in [self.link.take(), self.fetch_link.take()].into_iter().flatten() {
            world.client_close(link.client());
        }
        self.go_down(shared, until);
    }

    fn leave<M>(&mut self, world: &mut World<M>, shared: &mut SharedState, until: u64) {
        self.commit(world, shared);
        match self.protocol {
            Protocol::Classic(_) => self.leave_classic(world, shared),
            Protocol::Modern(_) => self.leave_modern(world, shared),
        }
        // What was sent still arrives.
        self.crash(world, shared, until);
    }

    /// Ends the member's process, which restarts at the time `until`.
    pub(super) fn go_down(&mut self, shared: &mut SharedState, until: u64) {
        self.link = None;
        self.fetch_link = None;
        self.sent.clear();
        self.is_fetching = false;
        self.cursors.clear();
        self.state = State::Down(until);

        let id = match &self.protocol {
            Protocol::Classic(classic) => classic.id(),
            Protocol::Modern(modern) => modern.id(),
        };
        shared.ledgers[self.group].on_gone(id);
    }

    /// Stops the member for good, because another process has its instance id.
    pub(super) fn become_fenced(&mut self, shared: &mut SharedState) {
        self.go_down(shared, u64::MAX);
        self.state = State::Fenced;
    }

    fn on_disconnected<M>(&mut self, world: &World<M>) {
        self.link = None;
        self.sent.clear();
        self.wake = world.time() + self.rng.between(1, 60) * MS;
        match &mut self.protocol {
            Protocol::Classic(classic) => classic.on_disconnected(),
            Protocol::Modern(modern) => modern.resend_all_fields(),
        }
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_readable<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        if world.time() < self.stalled_until {
            return Ok(());
        }

        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            self.on_response(world, shared, &frame)?;
        }
        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.on_disconnected(world);
        }

        while let Some(link) = &mut self.fetch_link
            && let Some(frame) = link.receive(world)
        {
            self.is_fetching = false;
            self.on_fetched(shared, &frame)?;
        }
        if self.fetch_link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.fetch_link = None;
            self.is_fetching = false;
        }
        Ok(())
    }

    fn on_response<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        frame: &[u8],
    ) -> Result<(), String> {
        let Some(link) = &mut self.link else { return Ok(()) };
        let Some(Sent { request, mark }) = self.sent.pop_front() else {
            return Err("a response that nobody asked for".to_owned());
        };

        match request {
            Call::Find => {
                let response = link.take::<FindCoordinatorRequest>(frame)?;
                let error = match response.coordinators.first() {
                    Some(coordinator) => coordinator.error_code,
                    None => response.error_code,
                };
                match error_of(error)? {
                    error if error.is_none() || is_transient(error) => Ok(()),
                    error => Err(format!("FindCoordinator: {}", error.name())),
                }
            }
            Call::Join(claims_instance) => {
                let response = link.take::<JoinGroupRequest>(frame)?;
                if claims_instance {
                    self.end_claim(shared, ProtocolKind::Classic);
                }
                self.on_joined(world, shared, mark, &response)
            }
            Call::Sync => {
                let response = link.take::<SyncGroupRequest>(frame)?;
                self.on_synced(world, shared, mark, &response)
            }
            Call::Beat => {
                let response = link.take::<HeartbeatRequest>(frame)?;
                self.on_heartbeat(world, shared, mark, error_of(response.error_code)?)
            }
            Call::ModernBeat(is_join) => {
                let response = link.take::<ConsumerGroupHeartbeatRequest>(frame)?;
                if is_join {
                    self.end_claim(shared, ProtocolKind::Modern);
                }
                self.on_modern_heartbeat(world, shared, mark, is_join, &response)
            }
            // The member has already left, so the result does not matter.
            Call::Leave => link.take::<LeaveGroupRequest>(frame).map(|_| ()),
            Call::Commit(numbers) => {
                let response = link.take::<OffsetCommitRequest>(frame)?;
                self.on_committed(world.time(), shared, &numbers, &response)
            }
            Call::Offsets => {
                let response = link.take::<OffsetFetchRequest>(frame)?;
                self.on_offsets(world.time(), shared, mark, &response)
            }
        }
    }

    /// Records the response to a request that claimed the member's instance id.
    fn end_claim(&self, shared: &mut SharedState, protocol: ProtocolKind) {
        if let Some(instance) = &self.profile.instance {
            shared.ledgers[self.group].on_claim_response(instance, protocol);
        }
    }

    // Requests.

    /// Sends a request over the coordinator's connection.
    pub(super) fn send<M, R: millrace_net::Request>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        call: Call,
        request: &R,
        version: i16,
    ) {
        let Some(link) = &mut self.link else { return };
        let claims = match call {
            Call::Join(true) => Some(ProtocolKind::Classic),
            Call::ModernBeat(true) => Some(ProtocolKind::Modern),
            Call::Join(false)
            | Call::ModernBeat(false)
            | Call::Find
            | Call::Sync
            | Call::Beat
            | Call::Leave
            | Call::Commit(_)
            | Call::Offsets => None,
        };
        if let (Some(protocol), Some(instance)) = (claims, &self.profile.instance) {
            shared.ledgers[self.group].on_claim_sent(instance, protocol);
        }

        let mark = shared.ledgers[self.group].mark(world.time());
        link.send(world, request, version);
        self.sent.push_back(Sent { request: call, mark });
    }

    pub(super) fn waits_for(&self, predicate: impl Fn(&Call) -> bool) -> bool {
        self.sent.iter().any(|sent| predicate(&sent.request))
    }

    fn send_find<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let version = i16::try_from(self.rng.between(0, 6)).expect("small");
        let key = self.profile.group_id.clone();
        let keys = if version < 4 { Vec::new() } else { vec![key.clone()] };
        let request = FindCoordinatorRequest {
            key: if version < 4 { key } else { String::new() },
            key_type: 0,
            coordinator_keys: keys,
        };
        self.send(world, shared, Call::Find, &request, version);
    }

    /// Commits what has been processed since the last commit, if it is time.
    fn commit<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let time = world.time();
        if self.link.is_none()
            || time < self.next_commit
            || self.waits_for(|request| matches!(request, Call::Commit(_)))
        {
            return;
        }

        let topic_partitions: Vec<TopicPartition> =
            self.cursors.iter().map(|cursor| cursor.tp).collect();
        if self.commit_for(world, shared, &topic_partitions) {
            self.next_commit = time + 1 + self.rng.below(self.profile.commit_ms * MS);
        }
    }

    /// Commits all positions, even unchanged ones, as a member does when it loses its partitions.
    pub(super) fn commit_all<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let position = |cursor: &Cursor| Some((cursor.tp, cursor.position?));
        let due: Vec<(TopicPartition, i64)> = self.cursors.iter().filter_map(position).collect();
        if !due.is_empty() && self.is_member() && self.link.is_some() {
            self.send_commit(world, shared, &due);
        }
    }

    fn is_member(&self) -> bool {
        match &self.protocol {
            Protocol::Classic(classic) => classic.has_generation(),
            Protocol::Modern(modern) => modern.is_member(),
        }
    }

    /// Commits the positions that have advanced in these partitions. Returns whether it sent a request.
    pub(super) fn commit_for<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        topic_partitions: &[TopicPartition],
    ) -> bool {
        let due: Vec<(TopicPartition, i64)> = self
            .cursors
            .iter()
            .filter(|cursor| {
                topic_partitions.contains(&cursor.tp) && cursor.position > Some(cursor.committed)
            })
            .filter_map(|cursor| Some((cursor.tp, cursor.position?)))
            .collect();
        if due.is_empty() || !self.is_member() || self.link.is_none() {
            return false;
        }

        self.send_commit(world, shared, &due);
        true
    }

    fn fetch_missing_offsets<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let unknown = |cursor: &&Cursor| cursor.position.is_none();
        let topic_partitions: Vec<TopicPartition> =
            self.cursors.iter().filter(unknown).map(|cursor| cursor.tp).collect();
        let is_busy = self.waits_for(|request| matches!(request, Call::Offsets));
        if !topic_partitions.is_empty() && !is_busy && self.link.is_some() {
            self.send_offset_fetch(world, shared, &topic_partitions);
        }
    }

    /// Starts a partition without a position at its fetched offset.
    pub(super) fn on_offset(&mut self, tp: TopicPartition, offset: i64) {
        let cursor = self.cursors.iter_mut().find(|cursor| cursor.tp == tp);
        if let Some(cursor) = cursor.filter(|cursor| cursor.position.is_none()) {
            cursor.position = Some(offset.max(0));
            cursor.committed = offset;
        }
    }

    /// Records an acknowledged commit.
    pub(super) fn on_commit_done(&mut self, tp: TopicPartition, offset: i64) {
        if let Some(cursor) = self.cursors.iter_mut().find(|cursor| cursor.tp == tp) {
            cursor.committed = cursor.committed.max(offset);
        }
    }

    fn fetch<M>(&mut self, world: &mut World<M>, shared: &SharedState) {
        if self.is_fetching {
            return;
        }

        let mut topics: Vec<FetchTopic> = Vec::new();
        for cursor in &mut self.cursors {
            cursor.requested = cursor.position;
            let Some(fetch_offset) = cursor.position else { continue };

            let Topic { name, id, .. } = &shared.topics[cursor.tp.topic];
            let part = FetchPartition {
                partition: i32::try_from(cursor.tp.partition).expect("few partitions"),
                fetch_offset,
                partition_max_bytes: self.profile.fetch_bytes,
                ..FetchPartition::default()
            };
            let is_same = |topic: &&mut FetchTopic| topic.topic == *name && topic.topic_id == *id;
            match topics.iter_mut().find(is_same) {
                Some(topic) => topic.partitions.push(part),
                None => topics.push(FetchTopic {
                    topic: name.clone(),
                    topic_id: *id,
                    partitions: vec![part],
                }),
            }
        }
        if topics.is_empty() {
            return;
        }

        let request = FetchRequest {
            max_wait_ms: 50,
            min_bytes: 1,
            max_bytes: 1 << 20,
            session_epoch: -1,
            topics,
            ..FetchRequest::default()
        };

        let link = self.fetch_link.get_or_insert_with(|| Link::connect(world));
        let version = if shared.reuses_topic_name() { FETCH_VERSION_OF_IDS } else { FETCH_VERSION };
        link.send(world, &request, version);
        self.is_fetching = true;
    }

    fn on_fetched(&mut self, shared: &mut SharedState, frame: &[u8]) -> Result<(), String> {
        let Some(link) = &mut self.fetch_link else { return Ok(()) };
        let response = link.take::<FetchRequest>(frame)?;

        for data in &response.responses {
            let topic = shared.topic(&data.topic, data.topic_id);
            let is_deleted = |topic: &Topic| topic.is_gone && topic.name == data.topic;
            if topic.is_none() && shared.topics.iter().any(is_deleted) {
                // The topic was deleted while the request was in flight.
                continue;
            }
            let topic = topic.ok_or_else(|| format!("unasked: {}", data.topic))?;

            for part in &data.partitions {
                let partition = usize::try_from(part.partition_index)
                    .map_err(|_| "a negative partition".to_owned())?;
                let tp = TopicPartition { topic, partition };
                let cursor = self.cursors.iter_mut().find(|cursor| cursor.tp == tp);
                // The partition may have been revoked, or revoked and assigned again, meanwhile.
                let Some(cursor) = cursor else { continue };
                let Some(from) = cursor.requested.take() else { continue };
                if cursor.position != Some(from) {
                    continue;
                }

                let error = error_of(part.error_code)?;
                if !error.is_none() {
                    if is_transient(error) {
                        continue;
                    }
                    return Err(format!("{tp:?} from {from}: {}", error.name()));
                }

                let bytes = part.records.as_deref().unwrap_or_default();
                let to =
                    wire::read(bytes, from).map_err(|violation| format!("{tp:?}: {violation}"))?;
                if to > from {
                    shared.ledgers[self.group].on_processed(tp, from, to);
                    cursor.position = Some(to);
                }
            }
        }
        Ok(())
    }
}
