//! Runs groups whose state changes only by replaying records. Each group has at most one write in
//! flight; later requests and timers are queued.
//!
//! ```text
//!  request, timer ─▶ queue ─▶ plan ─▶ records ─▶ log ─▶ replay ─▶ response ─▶ next in queue
//!                               └─▶ no records: respond at once
//! ```
//!
//! Every plan is based on committed state, so a failed append needs no rollback. Classic groups use
//! the queue too, while they change protocol or are deleted. Offset fetches and commits bypass it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_io::Now;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::leave_group::LeaveGroupRequest;

use super::heartbeat::{Planner, Refusal, Settings, check, refusal};
use super::leave::Leaving;
use super::pattern::{Resolved, Resolving};
use super::record::ConsumerRecord;
use super::{ConsumerGroup, MemberState, MemberTimer, convert};
use crate::context::{Output, Timer};
use crate::group::{Group, GroupState};
use crate::record::GroupRecord;
use crate::request::{GroupRequest, GroupResponse, Requester, refuse_consumer_heartbeat};
use crate::then::Then;
use crate::{GroupCoordinator, describe};

/// The delay before a timer fires again after its records could not be appended, in ms.
const RETRY_MS: u64 = 500;

/// A change to one of a member's timers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimerChange {
    /// Sets the timer to fire after this many ms.
    Set(u64),
    /// Like `Set`, but leaves a running timer unchanged.
    SetOnce(u64),
    /// Cancels the timer.
    Cancel,
}

/// An item in a group's queue.
#[derive(Debug)]
pub(crate) enum Work {
    /// A client request.
    Request(Ticket, GroupRequest),
    /// A timer that fired.
    Timer(Timer),
    /// A follow-up step of an earlier change.
    After(After),
}

/// A follow-up step to run after a change's records are replayed.
#[derive(Debug)]
pub(crate) enum After {
    /// Resolve the group's regular expressions.
    Resolve,
    /// Retry the request, because the group's type has changed.
    Again(Ticket, GroupRequest),
    /// Start the classic timers and a rebalance after a downgrade.
    BecameClassic,
    /// Check for a downgrade, because a classic member may have replaced the last member with the
    /// consumer protocol.
    MaybeDowngrade,
}

/// The queue of pending work for one group.
#[derive(Debug, Default)]
pub(crate) struct Line {
    /// Whether an append or a regular expression resolution is in flight for the group.
    pub is_busy: bool,
    pub waiting: VecDeque<Work>,
}

impl Line {
    /// Whether the group has no work in flight or queued.
    pub(crate) fn is_idle(&self) -> bool {
        !self.is_busy && self.waiting.is_empty()
    }
}

/// A planned change: its records, and what to do once they are committed.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub records: Vec<GroupRecord>,
    pub reply: Option<(Ticket, GroupResponse)>,
    pub timers: super::classic::Timers,
    /// The offset of an image whose topics are known not to require a new group epoch.
    pub image_checked: Option<i64>,
    pub after: Option<After>,
    /// The timer that caused the change. It fires again if the append fails.
    pub of_timer: Option<(Arc<str>, MemberTimer)>,
}

impl GroupCoordinator {
    /// Runs a request, or queues it if its group is busy.
    pub(crate) fn in_line(&mut self, ticket: Ticket, request: GroupRequest) {
        let group = request.group_id().and_then(|name| self.groups.get_mut(name));
        match group {
            Some(group) if !group.line.is_idle() => {
                group.line.waiting.push_back(Work::Request(ticket, request));
            }
            Some(_) | None => self.run_request(ticket, request),
        }
    }

    /// Runs a group's expired timer, or queues it if the group is busy.
    pub(crate) fn timer_in_line(&mut self, name: &Arc<str>, timer: Timer) {
        let Some(group) = self.groups.get_mut(name) else { return };
        if group.line.is_idle() {
            self.run_timer(name, &timer);
            self.advance(name);
        } else {
            group.line.waiting.push_back(Work::Timer(timer));
        }
    }

    /// Runs queued work until the queue is empty or the group is busy again.
    pub(crate) fn advance(&mut self, name: &Arc<str>) {
        while let Some(group) = self.groups.get_mut(name)
            && !group.line.is_busy
            && let Some(work) = group.line.waiting.pop_front()
        {
            match work {
                Work::Request(ticket, request) | Work::After(After::Again(ticket, request)) => {
                    self.run_request(ticket, request);
                }
                Work::Timer(timer) => self.run_timer(name, &timer),
                Work::After(After::Resolve) => self.resolve_regexes(name),
                Work::After(After::BecameClassic) => self.become_classic(name),
                Work::After(After::MaybeDowngrade) => {
                    let outcome = self.plan(name, |it| it.downgrade(&BTreeSet::new()));
                    if let Some(records) = outcome.flatten() {
                        let after = Some(After::BecameClassic);
                        self.finish(name, Outcome { records, after, ..Outcome::default() });
                    }
                }
            }
        }
        self.drop_if_vacant(name);
    }

    /// Calls `make` with a planner for the group. Returns `None` unless it is a consumer group.
    fn plan<R>(&self, name: &Arc<str>, make: impl FnOnce(&Planner<'_>) -> R) -> Option<R> {
        let group = self.groups.get(name)?.consumer.as_deref()?;
        Some(make(&self.planner(name, group, false)))
    }

    fn planner<'a>(
        &'a self,
        name: &'a Arc<str>,
        group: &'a ConsumerGroup,
        is_new: bool,
    ) -> Planner<'a> {
        Planner {
            config: &self.cx.config,
            image: &self.cx.image,
            now: self.cx.now,
            name,
            group,
            is_new,
            settings: Settings::of(&self.cx.config, &self.cx.image, name),
        }
    }

    /// Appends an outcome's records. The rest of the outcome is applied when they are committed.
    pub(crate) fn finish(&mut self, name: &Arc<str>, mut outcome: Outcome) {
        let records = std::mem::take(&mut outcome.records);
        if records.is_empty() {
            self.conclude(name, outcome);
            return;
        }
        if let Some(group) = self.groups.get_mut(name) {
            group.line.is_busy = true;
        }
        let then = Then::Consumer { group: Arc::clone(name), outcome: Box::new(outcome) };
        self.cx.append(records, then);
    }

    /// Applies an outcome's timers, follow-up step and response after its records were replayed.
    pub(crate) fn conclude(&mut self, name: &Arc<str>, outcome: Outcome) {
        let Self { groups, cx, .. } = self;
        if let Some(group) = groups.get_mut(name) {
            if let Some(consumer) = group.consumer.as_deref_mut() {
                for (id, timer, change) in outcome.timers {
                    let is_set = consumer.timer(&id, timer).is_some();
                    let at = match change {
                        TimerChange::SetOnce(_) if is_set => continue,
                        TimerChange::Set(ms) | TimerChange::SetOnce(ms) => {
                            Some(cx.now.mono.plus_ms(ms))
                        }
                        TimerChange::Cancel => None,
                    };
                    if consumer.members.contains_key(&id) {
                        consumer.set_timer(cx, name, (&id, timer), at);
                    }
                }
                consumer.image_checked = outcome.image_checked.or(consumer.image_checked);
            }
            if let Some(after) = outcome.after {
                group.line.waiting.push_front(Work::After(after));
            }
        }
        if let Some((ticket, response)) = outcome.reply {
            cx.reply(ticket, response);
        }
    }

    /// Replays an outcome's committed records and continues with the group's queue.
    pub(crate) fn on_consumer_committed(
        &mut self,
        name: &Arc<str>,
        records: &[GroupRecord],
        outcome: Outcome,
    ) {
        for record in records {
            match record {
                GroupRecord::Offset(..) => {}
                GroupRecord::Group(..) | GroupRecord::Consumer(..) => self.apply(record),
            }
        }
        if let Some(group) = self.groups.get_mut(name) {
            group.line.is_busy = false;
        }
        self.conclude(name, outcome);
        self.advance(name);
    }

    /// Handles a failed append. The group's state is unchanged, and the request gets an error.
    pub(crate) fn on_consumer_failed(
        &mut self,
        name: &Arc<str>,
        outcome: Outcome,
        error: ErrorCode,
    ) {
        if let Some((ticket, response)) = outcome.reply {
            self.cx.reply(ticket, response.failed(error));
        }
        match outcome.after {
            Some(After::Again(ticket, request)) => {
                let response = request.refuse(error);
                self.cx.reply(ticket, response);
            }
            Some(After::Resolve | After::BecameClassic | After::MaybeDowngrade) | None => {}
        }
        let Self { groups, cx, .. } = self;
        if let Some(group) = groups.get_mut(name) {
            group.line.is_busy = false;
            if let Some(consumer) = group.consumer.as_deref_mut() {
                consumer.regexes_resolved = None;
                if let Some((id, timer)) = outcome.of_timer {
                    let at = cx.now.mono.plus_ms(RETRY_MS);
                    consumer.set_timer(cx, name, (&id, timer), Some(at));
                }
            }
        }
        self.advance(name);
    }

    // Requests.

    /// Handles a ConsumerGroupHeartbeat request.
    pub(crate) fn consumer_heartbeat(
        &mut self,
        ticket: Ticket,
        request: &ConsumerGroupHeartbeatRequest,
        requester: &Requester,
    ) {
        let name: Arc<str> = Arc::from(request.group_id.as_str());
        let new_id = self.cx.uuid();
        let planned = check(request, requester.version, &self.cx.config).and_then(|()| {
            if request.member_epoch < 0 {
                self.plan_leave(&name, ticket, request)
            } else {
                self.plan_heartbeat(&name, ticket, (request, requester), &new_id)
            }
        });
        match planned {
            Ok(outcome) => {
                let name = self.ensure(&name);
                self.finish(&name, outcome);
                self.advance(&name);
            }
            Err(Refusal { error, words }) => {
                let response = refuse_consumer_heartbeat(error, Some(words));
                self.cx.reply(ticket, GroupResponse::ConsumerHeartbeat(response));
            }
        }
    }

    fn plan_heartbeat(
        &mut self,
        name: &Arc<str>,
        ticket: Ticket,
        (request, requester): (&ConsumerGroupHeartbeatRequest, &Requester),
        new_id: &str,
    ) -> Result<Outcome, Refusal> {
        let mut records = Vec::new();
        let mut timers = Vec::new();
        let known = self.groups.get(name);
        let fresh;
        let mut is_new = false;
        let mut is_upgrade = false;
        let group = match known {
            Some(Group { consumer: Some(consumer), .. }) => consumer,
            Some(_) | None if request.member_epoch != 0 => {
                let words = format!("Group {name} is not a consumer group, or does not exist.");
                return Err(refusal(ErrorCode::GroupIdNotFound, words));
            }
            Some(classic) if classic.state() != GroupState::Empty => {
                let Some(upgraded) = convert::upgraded(classic, &self.cx.config, &self.cx.image)
                else {
                    let words = format!("Group {name} is not a consumer group.");
                    return Err(refusal(ErrorCode::GroupIdNotFound, words));
                };
                is_upgrade = true;
                records.push(GroupRecord::Group(name.to_string(), None));
                records.extend(upgraded.records().into_iter().map(|it| named(name, it)));
                timers.extend(upgraded.members.values().map(|member| {
                    let ms = member.classic.as_ref().map_or(0, |it| it.session_timeout_ms);
                    let ms = u64::try_from(ms).unwrap_or(0);
                    (Arc::clone(&member.id), MemberTimer::Session, TimerChange::Set(ms))
                }));
                fresh = upgraded;
                &fresh
            }
            Some(_) | None => {
                let has_record =
                    known.is_some_and(|it| it.generation > 0 || !it.pending.is_empty());
                if has_record {
                    records.push(GroupRecord::Group(name.to_string(), None));
                }
                is_new = true;
                fresh = ConsumerGroup::default();
                &fresh
            }
        };
        let planner = self.planner(name, group, is_new);
        let (change, response) = planner.heartbeat(request, requester, new_id)?;
        records.extend(change.records.into_iter().map(|it| named(name, it)));
        timers.extend(change.timers);
        if is_upgrade && let Some(group) = self.groups.get_mut(name) {
            // Pending JoinGroup and SyncGroup requests cannot complete after the upgrade.
            group.refuse_all_waiting(&mut self.cx, ErrorCode::RebalanceInProgress);
        }
        Ok(Outcome {
            records,
            reply: Some((ticket, GroupResponse::ConsumerHeartbeat(response))),
            timers,
            image_checked: Some(self.cx.image.offset()),
            after: change.resolves.then_some(After::Resolve),
            of_timer: None,
        })
    }

    fn plan_leave(
        &self,
        name: &Arc<str>,
        ticket: Ticket,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<Outcome, Refusal> {
        let planned = self.plan(name, |planner| {
            let (leaving, response) = planner.leave(request)?;
            let reply = (ticket, GroupResponse::ConsumerHeartbeat(response));
            Ok(match leaving {
                Leaving::Away(record) => {
                    let id = Arc::from(request.member_id.as_str());
                    Outcome {
                        records: vec![named(name, *record)],
                        reply: Some(reply),
                        timers: vec![(id, MemberTimer::Rebalance, TimerChange::Cancel)],
                        ..Outcome::default()
                    }
                }
                Leaving::Gone(gone) => Outcome { reply: Some(reply), ..removal(planner, &gone) },
            })
        });
        planned.unwrap_or_else(|| {
            let words = format!("Group {name} is not a consumer group, or does not exist.");
            Err(refusal(ErrorCode::GroupIdNotFound, words))
        })
    }

    /// Handles a JoinGroup request for a consumer group.
    pub(crate) fn join_consumer(
        &mut self,
        ticket: Ticket,
        request: Box<JoinGroupRequest>,
        requester: Requester,
    ) {
        let name: Arc<str> = Arc::from(request.group_id.as_str());
        let Some(group) = self.groups.get(&name).and_then(|it| it.consumer.as_deref()) else {
            return;
        };
        if group.members.is_empty() {
            // Delete the empty consumer group, then retry the join to create a classic group.
            let records = group.tombstones().into_iter().map(|it| named(&name, it)).collect();
            let after = Some(After::Again(ticket, GroupRequest::Join(request, requester)));
            self.finish(&name, Outcome { records, after, ..Outcome::default() });
            return;
        }
        let new_id = self.cx.uuid();
        let planned = self.plan(&name, |planner| planner.join(&request, &requester, &new_id));
        let outcome = match planned {
            Some(Ok((change, response))) => Outcome {
                records: change.records.into_iter().map(|it| named(&name, it)).collect(),
                reply: Some((ticket, GroupResponse::Joined(response))),
                timers: change.timers,
                image_checked: Some(self.cx.image.offset()),
                after: Some(After::MaybeDowngrade),
                of_timer: None,
            },
            Some(Err(response)) => {
                let reply = Some((ticket, GroupResponse::Joined(*response)));
                Outcome { reply, ..Outcome::default() }
            }
            None => return,
        };
        self.finish(&name, outcome);
        self.advance(&name);
    }

    /// Handles a SyncGroup, Heartbeat or LeaveGroup request for a consumer group.
    pub(crate) fn request_consumer(
        &mut self,
        name: &Arc<str>,
        ticket: Ticket,
        query: &GroupRequest,
    ) {
        let outcome = self.plan(name, |planner| match query {
            GroupRequest::Sync(request) => {
                let (response, timers) = planner.sync(request);
                let reply = Some((ticket, GroupResponse::Synced(response)));
                Outcome { reply, timers, ..Outcome::default() }
            }
            GroupRequest::Heartbeat(request) => {
                let (response, timers) = planner.beat(request);
                let reply = Some((ticket, GroupResponse::Heartbeat(response)));
                Outcome { reply, timers, ..Outcome::default() }
            }
            GroupRequest::Leave(request) => leave_of_classic(planner, ticket, request),
            GroupRequest::Join(..)
            | GroupRequest::Describe { .. }
            | GroupRequest::List { .. }
            | GroupRequest::Delete { .. }
            | GroupRequest::Commit(..)
            | GroupRequest::CommitInTransaction { .. }
            | GroupRequest::Fetch(_)
            | GroupRequest::FetchStable(_)
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::ConsumerHeartbeat(..)
            | GroupRequest::ConsumerDescribe { .. } => Outcome::default(),
        });
        if let Some(outcome) = outcome {
            self.finish(name, outcome);
            self.advance(name);
        }
    }

    /// Handles ConsumerGroupDescribe for one group.
    pub(crate) fn describe_consumer(&self, group_id: &str) -> GroupResponse {
        let group = self.groups.get(group_id);
        let described = match group {
            Some(Group { name, consumer: Some(consumer), .. }) => {
                consumer.describe(name, &self.cx.config, &self.cx.image)
            }
            Some(_) | None => describe::describe_no_consumer(group_id),
        };
        GroupResponse::ConsumerDescribed(described)
    }

    /// Deletes a consumer group if it is empty, for DeleteGroups or on expiry.
    pub(crate) fn delete_consumer(&mut self, name: &Arc<str>, ticket: Option<Ticket>) {
        let Some(group) = self.groups.get(name) else { return };
        let Some(consumer) = &group.consumer else { return };
        let reply = |error| ticket.map(|ticket| (ticket, GroupResponse::Deleted(error)));
        let outcome = if consumer.members.is_empty() {
            let records = group.offset_tombstones().into_iter();
            let own = consumer.tombstones().into_iter().map(|it| named(name, it));
            let records = records.chain(own).collect();
            Outcome { records, reply: reply(ErrorCode::None), ..Outcome::default() }
        } else {
            Outcome { reply: reply(ErrorCode::NonEmptyGroup), ..Outcome::default() }
        };
        self.finish(name, outcome);
    }

    // Timers and follow-up steps.

    fn run_timer(&mut self, name: &Arc<str>, timer: &Timer) {
        let Some(group) = self.groups.get_mut(name) else { return };
        let now = self.cx.now.mono;
        // The timer may have been reset while it was queued.
        let is_due = |at: Option<millrace_io::Mono>| at.is_some_and(|at| at <= now);
        match timer {
            Timer::Join(_) if is_due(group.join_deadline) => group.on_join_due(&mut self.cx),
            Timer::Sync(_) if is_due(group.sync_deadline) => group.on_sync_due(&mut self.cx),
            Timer::Session(_, number) => {
                if is_due(group.members.get(number).and_then(|member| member.deadline)) {
                    group.on_session_due(&mut self.cx, *number);
                }
            }
            Timer::Pending(_, id) => {
                if is_due(group.pending.get(id).and_then(|pending| pending.deadline)) {
                    group.on_pending_due(&mut self.cx, id);
                }
            }
            Timer::Member(_, kind, id) => {
                let Some(consumer) = group.consumer.as_deref_mut() else { return };
                if !is_due(consumer.timer(id, *kind)) {
                    return;
                }
                consumer.forget_timer(id, *kind);
                let gone = BTreeSet::from([Arc::clone(id)]);
                if let Some(outcome) = self.plan(name, |planner| removal(planner, &gone)) {
                    let of_timer = Some((Arc::clone(id), *kind));
                    self.finish(name, Outcome { of_timer, ..outcome });
                }
            }
            Timer::Join(_) | Timer::Sync(_) | Timer::Expiry => {}
        }
    }

    fn resolve_regexes(&mut self, name: &Arc<str>) {
        #[expect(
            clippy::redundant_closure_for_method_calls,
            reason = "the method itself is of one lifetime, the plan is made in any"
        )]
        let Some(expressions) = self.plan(name, |planner| planner.expressions()) else { return };
        if expressions.is_empty() {
            // The topic hash may still include topics that a removed expression matched.
            self.take_resolved(name, &Resolved::default());
            return;
        }
        if let Some(group) = self.groups.get_mut(name) {
            group.line.is_busy = true;
        }
        let requested = Resolving { expressions, image: Arc::clone(&self.cx.image) };
        self.cx.outputs.push(Output::Resolve { group: Arc::clone(name), requested });
    }

    /// Applies the result of [`Output::Resolve`]. `resolved` is `None` if the computation failed.
    pub fn on_resolved(&mut self, now: Now, name: &Arc<str>, resolved: Option<&Resolved>) {
        self.cx.now = now;
        let Some(group) = self.groups.get_mut(name) else { return };
        group.line.is_busy = false;
        if let Some(resolved) = resolved {
            self.take_resolved(name, resolved);
        }
        self.advance(name);
    }

    fn take_resolved(&mut self, name: &Arc<str>, resolved: &Resolved) {
        let Some(records) = self.plan(name, |planner| planner.resolve(resolved)) else { return };
        let at = (self.cx.now.mono, resolved.image_offset);
        if let Some(group) = self.groups.get_mut(name).and_then(|it| it.consumer.as_deref_mut()) {
            group.regexes_resolved = Some(at);
        }
        let records = records.into_iter().map(|it| named(name, it)).collect();
        self.finish(name, Outcome { records, ..Outcome::default() });
    }

    /// Starts the members' sessions and a rebalance after a downgrade to a classic group.
    fn become_classic(&mut self, name: &Arc<str>) {
        let Some(group) = self.groups.get_mut(name) else { return };
        let numbers: Vec<_> = group.members.keys().copied().collect();
        for number in numbers {
            group.renew_session(&mut self.cx, number);
        }
        if group.state() != GroupState::Empty {
            group.maybe_prepare_rebalance(&mut self.cx);
        }
    }

    /// Starts the members' timers after loading, which gives each a full session timeout to
    /// reconnect.
    pub(crate) fn begin_sessions(&mut self, name: &Arc<str>) {
        let timers = self.plan(name, |planner| {
            let mut timers = super::classic::Timers::new();
            for member in planner.group.members.values() {
                let classic = member.classic.as_ref();
                let session = classic.map_or(planner.settings.session_timeout_ms, |it| {
                    u64::try_from(it.session_timeout_ms).unwrap_or(0)
                });
                let id = || Arc::clone(&member.id);
                timers.push((id(), MemberTimer::Session, TimerChange::Set(session)));
                if member.state == MemberState::Unrevoked && classic.is_none() {
                    let ms = u64::try_from(member.rebalance_timeout_ms).unwrap_or(0);
                    timers.push((id(), MemberTimer::Rebalance, TimerChange::Set(ms)));
                }
            }
            timers
        });
        if let Some(timers) = timers {
            self.conclude(name, Outcome { timers, ..Outcome::default() });
        }
    }
}

pub(crate) fn named(group: &Arc<str>, record: ConsumerRecord) -> GroupRecord {
    GroupRecord::Consumer(group.to_string(), record)
}

/// Plans the removal of members: either a new epoch for the remaining members, or a downgrade.
fn removal(planner: &Planner<'_>, gone: &BTreeSet<Arc<str>>) -> Outcome {
    if gone.is_empty() {
        return Outcome::default();
    }
    match planner.downgrade(gone) {
        Some(records) => {
            Outcome { records, after: Some(After::BecameClassic), ..Outcome::default() }
        }
        None => {
            let records = planner.fence(gone).into_iter();
            let records = records.map(|it| named(planner.name, it)).collect();
            Outcome { records, ..Outcome::default() }
        }
    }
}

fn leave_of_classic(planner: &Planner<'_>, ticket: Ticket, request: &LeaveGroupRequest) -> Outcome {
    let (response, gone) = planner.leave_classic(request);
    let reply = Some((ticket, GroupResponse::Left(response)));
    Outcome { reply, ..removal(planner, &gone) }
}
