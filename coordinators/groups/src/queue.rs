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

use std::collections::VecDeque;
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;

use crate::context::Timer;
use crate::continuation::Continuation;
use crate::membership::{MemberTimer, Timers};
use crate::share::state::StateTask;
use crate::stored::with_group_id;
use crate::streams::VolatileChange;
use crate::{GroupCoordinator, GroupRecord, GroupRequest, GroupResponse};

/// The delay before a timer fires again after its records could not be appended, in ms.
const RETRY_MS: u64 = 500;

/// An item in a group's queue.
#[derive(Debug)]
pub(crate) enum Work {
    /// A client request.
    Request(Ticket, GroupRequest),
    /// A timer that fired.
    Timer(Timer),
    /// A follow-up step of an earlier change.
    FollowUp(FollowUp),
}

/// A follow-up step to run after a change's records are replayed.
#[derive(Debug)]
pub(crate) enum FollowUp {
    /// Resolve the group's regular expressions.
    Resolve,
    /// Retry the request, because the group's type has changed.
    Retry(Ticket, GroupRequest),
    /// Start the classic timers and a rebalance after a downgrade.
    BecameClassic,
    /// Check for a downgrade, because a classic member may have replaced the last member with the
    /// consumer protocol.
    MaybeDowngrade,
    /// Send a share group's requests to the share coordinators.
    BeginStateTask(Box<StateTask>),
    /// Record the results of those requests.
    EndStateTask(Box<StateTask>),
    /// Update the part of a streams group that is only in memory.
    Streams(Box<VolatileChange>),
}

impl FollowUp {
    /// Abandons the step. Returns the error response to the request that waits for it, if any.
    pub(crate) fn abandon(self, error: ErrorCode) -> Option<(Ticket, GroupResponse)> {
        match self {
            Self::Retry(ticket, request) => Some((ticket, request.refuse(error))),
            Self::BeginStateTask(task) | Self::EndStateTask(task) => {
                task.reply.map(|(ticket, response)| (ticket, response.failed(error, None)))
            }
            Self::Resolve | Self::BecameClassic | Self::MaybeDowngrade | Self::Streams(_) => None,
        }
    }
}

/// The queue of pending work for one group.
#[derive(Debug, Default)]
pub(crate) struct WorkQueue {
    /// Whether the group waits for an append, for regular expressions or for share coordinators.
    pub is_busy: bool,
    pub waiting: VecDeque<Work>,
}

impl WorkQueue {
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
    pub timers: Timers,
    /// The offset of an image whose topics are known not to require a new group epoch.
    pub image_checked: Option<i64>,
    pub follow_up: Option<FollowUp>,
    /// The timer that caused the change. It fires again if the append fails.
    pub source_timer: Option<(Arc<str>, MemberTimer)>,
}

impl Outcome {
    /// Returns an outcome that only responds.
    pub(crate) fn reply(ticket: Ticket, response: GroupResponse) -> Self {
        Self { reply: Some((ticket, response)), ..Self::default() }
    }
}

impl GroupCoordinator {
    /// Runs a request, or queues it if its group is busy.
    pub(crate) fn run_or_queue_request(&mut self, ticket: Ticket, request: GroupRequest) {
        let group = request.group_id().and_then(|name| self.groups.get_mut(name));
        match group {
            Some(group) if !group.queue.is_idle() => {
                group.queue.waiting.push_back(Work::Request(ticket, request));
            }
            Some(group) if !group.is_classic() => {
                let name = Arc::clone(&group.name);
                self.run_request(ticket, request);
                self.advance(&name);
            }
            // Only an append gives such a group follow-up steps, and its completion runs them.
            Some(_) | None => self.run_request(ticket, request),
        }
    }

    /// Runs a group's expired timer, or queues it if the group is busy.
    pub(crate) fn run_or_queue_timer(&mut self, name: &Arc<str>, timer: Timer) {
        // The timer of a pending member id can outlive a deleted group.
        let Some(group) = self.groups.get_mut(name) else { return };
        if group.queue.is_idle() {
            self.run_timer(name, &timer);
            self.advance(name);
        } else {
            group.queue.waiting.push_back(Work::Timer(timer));
        }
    }

    /// Runs queued work until the queue is empty or the group is busy again.
    pub(crate) fn advance(&mut self, name: &Arc<str>) {
        while let Some(group) = self.groups.get_mut(name)
            && !group.queue.is_busy
            && let Some(work) = group.queue.waiting.pop_front()
        {
            match work {
                Work::Request(ticket, request)
                | Work::FollowUp(FollowUp::Retry(ticket, request)) => {
                    self.run_request(ticket, request);
                }
                Work::Timer(timer) => self.run_timer(name, &timer),
                Work::FollowUp(FollowUp::Resolve) => self.resolve_regexes(name),
                Work::FollowUp(FollowUp::BecameClassic) => self.become_classic(name),
                Work::FollowUp(FollowUp::MaybeDowngrade) => self.maybe_downgrade(name),
                Work::FollowUp(FollowUp::BeginStateTask(task)) => self.begin_state_task(name, task),
                Work::FollowUp(FollowUp::EndStateTask(task)) => self.end_state_task(name, *task),
                Work::FollowUp(FollowUp::Streams(change)) => self.apply_volatile(name, *change),
            }
        }

        self.drop_if_vacant(name);
    }

    /// Appends an outcome's records. The rest of the outcome is applied when they are committed.
    pub(crate) fn submit(&mut self, name: &Arc<str>, mut outcome: Outcome) {
        let records = std::mem::take(&mut outcome.records);
        if records.is_empty() {
            self.apply_outcome(name, outcome);
            return;
        }

        self.group_mut(name).queue.is_busy = true;
        let continuation =
            Continuation::Change { group: Arc::clone(name), outcome: Box::new(outcome) };
        self.cx.append(records, continuation);
    }

    /// Applies an outcome's timers, follow-up step and response after its records were replayed.
    pub(crate) fn apply_outcome(&mut self, name: &Arc<str>, outcome: Outcome) {
        let Self { groups, cx, .. } = self;
        if let Some(group) = groups.get_mut(name) {
            for update in outcome.timers {
                if group.has_member(&update.member) {
                    group.member_timers.apply(cx, name, update);
                }
            }

            if let Some(consumer) = &mut group.consumer {
                consumer.image_checked = outcome.image_checked.or(consumer.image_checked);
            } else if let Some(share) = &mut group.share {
                share.image_checked = outcome.image_checked.or(share.image_checked);
            }

            if let Some(follow_up) = outcome.follow_up {
                group.queue.waiting.push_front(Work::FollowUp(follow_up));
            }
        }

        if let Some((ticket, response)) = outcome.reply {
            cx.reply(ticket, response);
        }
    }

    /// Replays an outcome's committed records and continues with the group's queue.
    pub(crate) fn on_change_committed(
        &mut self,
        name: &Arc<str>,
        records: &[GroupRecord],
        outcome: Outcome,
    ) {
        if let Some(group) = self.groups.get(name) {
            group.explain_change(&mut self.cx, records, &outcome);
        }

        // `apply_committed` has already applied the offset records.
        for record in records.iter().filter(|record| !matches!(record, GroupRecord::Offset(..))) {
            self.apply(record);
        }
        if let Some(group) = self.groups.get_mut(name) {
            group.queue.is_busy = false;
        }

        self.apply_outcome(name, outcome);
        self.advance(name);
    }

    /// Handles a failed append. The group's state is unchanged, and the request gets an error.
    pub(crate) fn on_change_failed(&mut self, name: &Arc<str>, outcome: Outcome, error: ErrorCode) {
        if let Some((ticket, response)) = outcome.reply {
            self.cx.reply(ticket, response.failed(error, None));
        }
        if let Some((ticket, response)) = outcome.follow_up.and_then(|step| step.abandon(error)) {
            self.cx.reply(ticket, response);
        }

        let Self { groups, cx, .. } = self;
        if let Some(group) = groups.get_mut(name) {
            group.queue.is_busy = false;
            // The append may have held resolved expressions, so the next heartbeat resolves again.
            if let Some(consumer) = group.consumer.as_deref_mut() {
                consumer.regexes_resolved = None;
            }
            if let Some((id, timer)) = outcome.source_timer {
                group.member_timers.apply(cx, name, timer.set(&id, RETRY_MS));
            }
        }

        self.advance(name);
    }

    /// Handles a group's expired timer. A `Timer::Member` of any kind removes its member.
    fn run_timer(&mut self, name: &Arc<str>, timer: &Timer) {
        let Some(group) = self.groups.get_mut(name) else {
            debug_assert!(false, "{name} does not exist");
            return;
        };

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
                if !group.member_timers.take_due(id, *kind, now) {
                    return;
                }

                let mut outcome = Outcome::default();
                if let Some(share) = &group.share {
                    outcome.records = with_group_id(name, share.removal(id, &self.cx));
                } else if let Some(streams) = &group.streams {
                    outcome.records = with_group_id(name, streams.removal(id, self.cx.now));
                } else {
                    outcome = self.consumer_removal(name, id);
                }
                self.submit(
                    name,
                    Outcome { source_timer: Some((Arc::clone(id), *kind)), ..outcome },
                );
            }
            Timer::InitialDelay(_) => self.end_initial_delay(name),
            Timer::Join(_) | Timer::Sync(_) | Timer::Expiry => {}
        }
    }

    /// Starts the members' timers after loading, which gives each a full session timeout to
    /// reconnect.
    pub(crate) fn begin_sessions(&mut self, name: &Arc<str>) {
        let Some(group) = self.groups.get(name) else {
            debug_assert!(false, "{name} does not exist");
            return;
        };

        let config = &self.cx.config;
        let image = &self.cx.image;
        let timers = if let Some(share) = &group.share {
            let timeout_ms = config.share_settings(image, name).session_timeout_ms;
            share.stored.members.keys().map(|id| MemberTimer::Session.set(id, timeout_ms)).collect()
        } else if let Some(streams) = &group.streams {
            streams.sessions(config.streams_settings(image, name).timing.session_timeout_ms)
        } else {
            self.consumer_sessions(name).unwrap_or_default()
        };

        self.apply_outcome(name, Outcome { timers, ..Outcome::default() });
    }

    pub(crate) fn cancel_member_timers(&mut self, name: &str, id: &Arc<str>) {
        if let Some(group) = self.groups.get_mut(name) {
            group.member_timers.cancel(&mut self.cx, &group.name, id);
        }
    }

    /// Deletes a consumer group or a streams group if it is empty, for DeleteGroups or on expiry.
    pub(crate) fn delete_non_classic(&mut self, name: &Arc<str>, ticket: Option<Ticket>) {
        let Some(group) = self.groups.get(name) else {
            debug_assert!(false, "{name} does not exist");
            return;
        };

        let mut records = Vec::new();
        let error = if group.has_no_members() {
            records.extend(group.offset_tombstones());
            records.extend(group.membership_tombstones());
            ErrorCode::None
        } else {
            ErrorCode::NonEmptyGroup
        };

        let reply = ticket.map(|ticket| (ticket, GroupResponse::Deleted(error)));
        self.submit(name, Outcome { records, reply, ..Outcome::default() });
    }
}
