//! The membership rules that consumer, share and streams groups have in common: member epochs,
//! static members, the size limit and the members' timers. Source: KIP-848.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_net::ErrorCode;

use crate::context::{Context, Timer};

/// The error code and message for a rejected request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub error: ErrorCode,
    pub message: String,
}

pub(crate) fn refusal(error: ErrorCode, message: impl Into<String>) -> Refusal {
    Refusal { error, message: message.into() }
}

pub(crate) fn invalid(message: impl Into<String>) -> Refusal {
    refusal(ErrorCode::InvalidRequest, message)
}

pub(crate) fn unknown_member(id: &str, group: &str) -> Refusal {
    refusal(ErrorCode::UnknownMemberId, format!("Member {id} is not a member of group {group}."))
}

/// Rejects the first of the named fields that is present but blank.
pub(crate) fn check_not_blank(fields: &[(&str, Option<&str>)]) -> Result<(), Refusal> {
    let blank = fields.iter().find(|(_, value)| value.is_some_and(|value| value.trim().is_empty()));
    blank.map_or(Ok(()), |(name, _)| Err(invalid(format!("{name} can't be empty."))))
}

/// Rejects a new member if the group is full. Existing members always pass.
pub(crate) fn check_room<M>(
    kind: &str,
    members: &BTreeMap<Arc<str>, M>,
    id: &str,
    max: usize,
) -> Result<(), Refusal> {
    if members.len() >= max && !members.contains_key(id) {
        let message =
            format!("The {kind} group has reached its maximum capacity of {max} members.");
        return Err(refusal(ErrorCode::GroupMaxSizeReached, message));
    }
    Ok(())
}

/// Validates the epoch that a member `sent`. Epoch 0 rejoins. An older epoch is accepted if the
/// response that raised it may have been lost.
pub(crate) fn check_epoch(
    kind: &str,
    sent: i32,
    current: i32,
    is_lost_response: bool,
) -> Result<(), Refusal> {
    if sent == 0 || sent == current || (sent < current && is_lost_response) {
        return Ok(());
    }

    let than = if sent > current { "greater" } else { "smaller" };
    let message = format!(
        "The {kind} group member has a {than} member epoch ({sent}) than the one known by the \
         group coordinator ({current}). The member must abandon all its partitions and rejoin."
    );
    Err(refusal(ErrorCode::FencedMemberEpoch, message))
}

/// The member that has an instance id.
#[derive(Clone, Copy)]
pub(crate) struct InstanceOwner<'a> {
    pub id: &'a str,
    /// Whether a joining member may take its place.
    pub is_replaceable: bool,
}

/// Validates the instance id of member `id`, and returns whether that member replaces `owner`.
pub(crate) fn check_instance(
    id: &str,
    instance: &str,
    joins: bool,
    owner: Option<InstanceOwner<'_>>,
) -> Result<bool, Refusal> {
    let (error, reason) = match owner {
        None if joins => return Ok(false),
        None => {
            let message = format!("Instance id {instance} is unknown.");
            return Err(refusal(ErrorCode::UnknownMemberId, message));
        }
        Some(owner) if owner.id == id => return Ok(false),
        Some(owner) if !joins => {
            (ErrorCode::FencedInstanceId, format!("was fenced by member {}", owner.id))
        }
        Some(owner) if owner.is_replaceable => return Ok(true),
        Some(InstanceOwner { id, .. }) => (
            ErrorCode::UnreleasedInstanceId,
            format!("cannot join the group because the instance id is owned by {id} member"),
        ),
    };

    Err(refusal(error, format!("Static member {id} with instance id {instance} {reason}.")))
}

/// The timeouts that remove a member from the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MemberTimer {
    /// The member has stopped sending heartbeats.
    Session,
    /// The member has not revoked its partitions or tasks in time.
    Rebalance,
    /// A classic member has not rejoined in time.
    Join,
    /// A classic member has not sent SyncGroup in time.
    Sync,
}

impl MemberTimer {
    /// Sets a member's timer to fire after `ms`.
    pub(crate) fn set(self, member: &Arc<str>, ms: u64) -> TimerUpdate {
        TimerUpdate { member: Arc::clone(member), timer: self, change: TimerChange::Set(ms) }
    }

    /// Like `set`, but leaves a running timer unchanged.
    pub(crate) fn set_once(self, member: &Arc<str>, ms: u64) -> TimerUpdate {
        TimerUpdate { member: Arc::clone(member), timer: self, change: TimerChange::SetOnce(ms) }
    }

    pub(crate) fn cancel(self, member: &Arc<str>) -> TimerUpdate {
        TimerUpdate { member: Arc::clone(member), timer: self, change: TimerChange::Cancel }
    }
}

/// A planned change to one of a member's timers.
#[derive(Clone, Debug)]
pub(crate) struct TimerUpdate {
    pub member: Arc<str>,
    timer: MemberTimer,
    change: TimerChange,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimerChange {
    Set(u64),
    SetOnce(u64),
    Cancel,
}

pub(crate) type Timers = Vec<TimerUpdate>;

/// The deadlines of one group's members.
#[derive(Debug, Default)]
pub(crate) struct MemberTimers(BTreeMap<(Arc<str>, MemberTimer), Mono>);

impl MemberTimers {
    /// Sets or cancels a member's deadline, both here and in the coordinator's timer queue.
    pub(crate) fn apply(&mut self, cx: &mut Context, group: &Arc<str>, update: TimerUpdate) {
        let timer = Timer::Member(Arc::clone(group), update.timer, Arc::clone(&update.member));
        let key = (update.member, update.timer);
        let deadline = match update.change {
            TimerChange::SetOnce(_) if self.0.contains_key(&key) => return,
            TimerChange::Set(ms) | TimerChange::SetOnce(ms) => Some(cx.now.mono.plus_ms(ms)),
            TimerChange::Cancel => None,
        };

        let mut old_deadline = self.0.remove(&key);
        cx.set_timer(&mut old_deadline, deadline, timer);
        if let Some(deadline) = deadline {
            self.0.insert(key, deadline);
        }
    }

    /// Forgets a timer that has fired. Returns `false` if it was reset while it was queued.
    pub(crate) fn take_due(&mut self, id: &Arc<str>, timer: MemberTimer, now: Mono) -> bool {
        let key = (Arc::clone(id), timer);
        let is_due = self.0.get(&key).is_some_and(|deadline| *deadline <= now);
        if is_due {
            self.0.remove(&key);
        }
        is_due
    }

    /// Cancels all timers of a member.
    pub(crate) fn cancel(&mut self, cx: &mut Context, group: &Arc<str>, id: &Arc<str>) {
        use MemberTimer::{Join, Rebalance, Session, Sync};
        for timer in [Session, Rebalance, Join, Sync] {
            self.apply(cx, group, timer.cancel(id));
        }
    }

    /// Returns the member id of each running timer.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.keys().map(|(id, _)| id)
    }
}
