//! Handles the requests and follow-up steps of consumer groups, in the order of the group's queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_io::Now;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::leave_group::LeaveGroupRequest;

use super::classic::session_timer;
use super::heartbeat::{Planner, check};
use super::leave::Leaving;
use super::pattern::{RegexJob, RegexMatches};
use super::record::ConsumerRecord;
use super::{ConsumerGroup, MemberState, convert};
use crate::GroupCoordinator;
use crate::context::{Output, non_negative_ms};
use crate::event::Cause;
use crate::group::{Group, GroupState};
use crate::membership::{MemberTimer, Refusal, Timers, refusal};
use crate::queue::{FollowUp, Outcome};
use crate::record::GroupRecord;
use crate::request::{
    GroupRequest, GroupResponse, Requester, refuse_consumer_describe, refuse_consumer_heartbeat,
};

/// A consumer group that its first heartbeat creates.
struct CreatedGroup {
    group: ConsumerGroup,
    /// The records that replace a classic group with the same id.
    records: Vec<GroupRecord>,
    /// Whether the group takes over the members of that classic group.
    is_upgrade: bool,
}

impl GroupCoordinator {
    /// Calls `make` with a planner for the group. Returns `None` unless it is a consumer group.
    fn plan<R>(&self, name: &Arc<str>, make: impl FnOnce(&Planner<'_>) -> R) -> Option<R> {
        let group = self.groups.get(name)?.consumer.as_deref()?;
        let is_new = false;
        Some(make(&self.planner(name, group, is_new)))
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
            settings: self.cx.config.consumer_settings(&self.cx.image, name),
        }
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
                self.plan_heartbeat(&name, ticket, request, requester, &new_id)
            }
        });

        match planned {
            Ok(outcome) => self.submit(&name, outcome),
            Err(Refusal { error, message }) => {
                let response = refuse_consumer_heartbeat(error, Some(message));
                self.cx.reply(ticket, GroupResponse::ConsumerHeartbeat(response));
            }
        }
    }

    /// Plans a heartbeat that is not a leave, including the creation or upgrade of its group.
    fn plan_heartbeat(
        &mut self,
        name: &Arc<str>,
        ticket: Ticket,
        request: &ConsumerGroupHeartbeatRequest,
        requester: &Requester,
        new_id: &str,
    ) -> Result<Outcome, Refusal> {
        if let Some(group) = self.groups.get(name).and_then(|group| group.consumer.as_deref()) {
            let is_new = false;
            let planner = self.planner(name, group, is_new);
            return heartbeat_outcome(&planner, ticket, request, requester, new_id);
        }

        let created = self.plan_creation(name, request.member_epoch)?;
        let planner = self.planner(name, &created.group, !created.is_upgrade);
        let mut outcome = heartbeat_outcome(&planner, ticket, request, requester, new_id)?;

        // The creation takes effect before the heartbeat's own changes.
        outcome.records.splice(0..0, created.records);
        outcome.timers.splice(0..0, created.group.members.values().map(session_timer));

        if created.is_upgrade
            && let Some(group) = self.groups.get_mut(name)
        {
            // Pending JoinGroup and SyncGroup requests cannot complete after the upgrade.
            group.refuse_all_waiting(&mut self.cx, ErrorCode::RebalanceInProgress);
        }
        Ok(outcome)
    }

    /// Plans the creation of a consumer group for a heartbeat with `member_epoch`.
    fn plan_creation(&self, name: &Arc<str>, member_epoch: i32) -> Result<CreatedGroup, Refusal> {
        let existing = self.groups.get(name);
        if existing.is_some_and(|group| !group.is_classic()) {
            return Err(self.not_found(name, super::TYPE));
        }
        // Only a joining member, which has epoch 0, may create a group.
        if member_epoch != 0 {
            return Err(no_consumer_group(name));
        }

        let classic_tombstone = GroupRecord::Group(name.to_string(), None);
        if let Some(classic) = existing
            && classic.state() != GroupState::Empty
        {
            let Some(group) = convert::upgraded(classic, &self.cx.config, &self.cx.image) else {
                let message = format!("Group {name} is not a consumer group.");
                return Err(refusal(ErrorCode::GroupIdNotFound, message));
            };
            let mut records = vec![classic_tombstone];
            records.extend(with_group_id(name, group.records()));
            return Ok(CreatedGroup { group, records, is_upgrade: true });
        }

        let mut records = Vec::new();
        // A classic group that has only held offsets has no state to remove.
        if existing.is_some_and(|classic| classic.generation > 0 || !classic.pending.is_empty()) {
            records.push(classic_tombstone);
        }
        Ok(CreatedGroup { group: ConsumerGroup::default(), records, is_upgrade: false })
    }

    /// Plans a heartbeat that leaves the group, either for good or temporarily (`Away`).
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
                        records: with_group_id(name, vec![*record]),
                        reply: Some(reply),
                        timers: vec![MemberTimer::Rebalance.cancel(&id)],
                        ..Outcome::default()
                    }
                }
                Leaving::Gone(removed) => {
                    Outcome { reply: Some(reply), ..removal(planner, &removed) }
                }
            })
        });

        planned.unwrap_or_else(|| Err(no_consumer_group(name)))
    }

    /// Handles a JoinGroup request for a consumer group.
    pub(crate) fn join_consumer(
        &mut self,
        ticket: Ticket,
        request: &JoinGroupRequest,
        requester: &Requester,
    ) {
        let name: Arc<str> = Arc::from(request.group_id.as_str());
        let new_id = self.cx.uuid();
        let planned = self.plan(&name, |planner| planner.join(request, requester, &new_id));

        let outcome = match planned {
            Some(Ok((change, response))) => Outcome {
                records: with_group_id(&name, change.records),
                reply: Some((ticket, GroupResponse::Joined(response))),
                timers: change.timers,
                image_checked: Some(self.cx.image.offset()),
                follow_up: Some(FollowUp::MaybeDowngrade),
                source_timer: None,
            },
            Some(Err(response)) => Outcome::reply(ticket, GroupResponse::Joined(*response)),
            None => {
                debug_assert!(false, "{name} is not a consumer group");
                return;
            }
        };
        self.submit(&name, outcome);
    }

    /// Handles a SyncGroup, Heartbeat or LeaveGroup request for a consumer group.
    pub(crate) fn serve_member_of_consumer_group(
        &mut self,
        name: &Arc<str>,
        ticket: Ticket,
        request: &GroupRequest,
    ) {
        let outcome = self.plan(name, |planner| match request {
            GroupRequest::Sync(request) => {
                let (response, timers) = planner.sync(request);
                let reply = Some((ticket, GroupResponse::Synced(response)));
                Outcome { reply, timers, ..Outcome::default() }
            }
            GroupRequest::Heartbeat(request) => {
                let (response, timers) = planner.classic_heartbeat(request);
                let reply = Some((ticket, GroupResponse::Heartbeat(response)));
                Outcome { reply, timers, ..Outcome::default() }
            }
            GroupRequest::Leave(request) => plan_classic_leave(planner, ticket, request),
            GroupRequest::Join(..)
            | GroupRequest::Describe { .. }
            | GroupRequest::List { .. }
            | GroupRequest::Delete { .. }
            | GroupRequest::Commit(..)
            | GroupRequest::CommitInTransaction { .. }
            | GroupRequest::Fetch(_)
            | GroupRequest::FetchStable(_)
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::Share(_)
            | GroupRequest::Streams(_)
            | GroupRequest::ConsumerHeartbeat(..)
            | GroupRequest::ConsumerDescribe { .. } => {
                debug_assert!(false, "not a request of a classic member");
                Outcome::default()
            }
        });

        if let Some(outcome) = outcome {
            self.submit(name, outcome);
        }
    }

    /// Handles ConsumerGroupDescribe for one group.
    pub(crate) fn describe_consumer(&self, group_id: &str) -> GroupResponse {
        let group = self.groups.get(group_id);
        let described = match group {
            Some(Group { name, consumer: Some(consumer), .. }) => {
                consumer.describe(name, &self.cx.config, &self.cx.image)
            }
            Some(_) | None => {
                let Refusal { error, message } = self.not_found(group_id, super::TYPE);
                refuse_consumer_describe(group_id, error, Some(message))
            }
        };
        GroupResponse::ConsumerDescribed(described)
    }

    // Timers and follow-up steps.

    /// Plans the removal of a member whose timer has expired.
    /// The outcome is empty unless the group is a consumer group.
    pub(crate) fn consumer_removal(&self, name: &Arc<str>, id: &Arc<str>) -> Outcome {
        let removed = BTreeSet::from([Arc::clone(id)]);
        self.plan(name, |planner| removal(planner, &removed)).unwrap_or_default()
    }

    /// Converts the group to a classic group if only classic members remain.
    pub(crate) fn maybe_downgrade(&mut self, name: &Arc<str>) {
        let downgrade = self.plan(name, |planner| planner.downgrade(&BTreeSet::new()));
        if let Some(records) = downgrade.flatten() {
            let follow_up = Some(FollowUp::BecameClassic);
            self.submit(name, Outcome { records, follow_up, ..Outcome::default() });
        }
    }

    /// Requests the resolution of the group's regular expressions, and blocks its queue meanwhile.
    pub(crate) fn resolve_regexes(&mut self, name: &Arc<str>) {
        #[expect(
            clippy::redundant_closure_for_method_calls,
            reason = "the method path is not general enough over the planner's lifetime"
        )]
        let Some(expressions) = self.plan(name, |planner| planner.expressions()) else { return };
        if expressions.is_empty() {
            // The topic hash may still include topics that a removed expression matched.
            self.store_resolved(name, &RegexMatches::default());
            return;
        }

        if let Some(group) = self.groups.get_mut(name) {
            group.queue.is_busy = true;
        }
        let job = RegexJob { expressions, image: Arc::clone(&self.cx.image) };
        self.cx.outputs.push(Output::Resolve { group: Arc::clone(name), job });
    }

    /// Applies the result of [`Output::Resolve`]. `resolved` is `None` if the computation failed.
    pub fn on_resolved(&mut self, now: Now, name: &Arc<str>, resolved: Option<&RegexMatches>) {
        self.cx.now = now;
        let Some(group) = self.groups.get_mut(name) else { return };
        group.queue.is_busy = false;

        if let Some(resolved) = resolved {
            self.store_resolved(name, resolved);
        }
        self.advance(name);
    }

    /// Stores resolved regular expressions, unless the group is no longer a consumer group.
    fn store_resolved(&mut self, name: &Arc<str>, resolved: &RegexMatches) {
        let Some(records) = self.plan(name, |planner| planner.resolve(resolved)) else { return };

        let resolved_at = (self.cx.now.mono, resolved.image_offset);
        if let Some(group) =
            self.groups.get_mut(name).and_then(|group| group.consumer.as_deref_mut())
        {
            group.regexes_resolved = Some(resolved_at);
        }

        let records = with_group_id(name, records);
        self.submit(name, Outcome { records, ..Outcome::default() });
    }

    /// Starts the members' sessions and a rebalance after a downgrade to a classic group.
    pub(crate) fn become_classic(&mut self, name: &Arc<str>) {
        let Some(group) = self.groups.get_mut(name) else { return };
        group.renew_all_sessions(&mut self.cx);
        if group.state() != GroupState::Empty {
            group.maybe_prepare_rebalance(&mut self.cx, Cause::BecameClassic.into());
        }
    }

    /// Returns the timers that the members get when the group has been loaded.
    pub(crate) fn consumer_sessions(&self, name: &Arc<str>) -> Option<Timers> {
        self.plan(name, |planner| {
            let mut timers = Timers::new();
            for member in planner.group.members.values() {
                if member.classic.is_some() {
                    timers.push(session_timer(member));
                    continue;
                }

                timers.push(
                    MemberTimer::Session.set(&member.id, planner.settings.session_timeout_ms),
                );
                if member.state == MemberState::Unrevoked {
                    let timeout_ms = non_negative_ms(member.rebalance_timeout_ms);
                    timers.push(MemberTimer::Rebalance.set(&member.id, timeout_ms));
                }
            }
            timers
        })
    }
}

fn with_group_id(group: &str, records: Vec<ConsumerRecord>) -> Vec<GroupRecord> {
    records.into_iter().map(|record| GroupRecord::Consumer(group.to_owned(), record)).collect()
}

fn no_consumer_group(name: &str) -> Refusal {
    let message = format!("Group {name} is not a consumer group, or does not exist.");
    refusal(ErrorCode::GroupIdNotFound, message)
}

fn heartbeat_outcome(
    planner: &Planner<'_>,
    ticket: Ticket,
    request: &ConsumerGroupHeartbeatRequest,
    requester: &Requester,
    new_id: &str,
) -> Result<Outcome, Refusal> {
    let (change, response) = planner.heartbeat(request, requester, new_id)?;
    Ok(Outcome {
        records: with_group_id(planner.name, change.records),
        reply: Some((ticket, GroupResponse::ConsumerHeartbeat(response))),
        timers: change.timers,
        image_checked: Some(planner.image.offset()),
        follow_up: if change.needs_resolving { Some(FollowUp::Resolve) } else { None },
        source_timer: None,
    })
}

/// Plans the removal of members: either a new epoch for the remaining members, or a downgrade.
fn removal(planner: &Planner<'_>, removed: &BTreeSet<Arc<str>>) -> Outcome {
    if removed.is_empty() {
        return Outcome::default();
    }

    match planner.downgrade(removed) {
        Some(records) => {
            Outcome { records, follow_up: Some(FollowUp::BecameClassic), ..Outcome::default() }
        }
        None => {
            let records = with_group_id(planner.name, planner.fence(removed));
            Outcome { records, ..Outcome::default() }
        }
    }
}

fn plan_classic_leave(
    planner: &Planner<'_>,
    ticket: Ticket,
    request: &LeaveGroupRequest,
) -> Outcome {
    let (response, removed) = planner.leave_classic(request);
    let reply = Some((ticket, GroupResponse::Left(response)));
    Outcome { reply, ..removal(planner, &removed) }
}
