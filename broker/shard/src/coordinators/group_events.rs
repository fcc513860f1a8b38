//! Logs and counts the events of groups.

use millrace_groups::{EventKind, GroupEvent};
use millrace_logging::target;
use tracing::info;

use crate::context::Context;

/// Logs an event of a group, and counts it if it is a rebalance.
#[cold]
pub(super) fn record(cx: &Context, event: &GroupEvent) {
    let mut offsets = None;
    let (name, text, trigger) = match &event.kind {
        EventKind::Rebalance(trigger) => {
            cx.counters.rebalances[event.group_type as usize].add(1);
            ("rebalance", "the group rebalances because ", Some(trigger))
        }
        EventKind::MemberRemoved(trigger) => {
            ("member_removed", "the group lost a member because ", Some(trigger))
        }
        EventKind::Stable => ("group_stable", "the group is stable", None),
        EventKind::OffsetsExpired(count) => {
            offsets = Some(*count);
            ("offsets_expired", "deleting offsets because their retention time has passed", None)
        }
    };

    let member = trigger.and_then(|trigger| trigger.member.as_ref());
    info!(
        target: target::COORDINATOR,
        event = name,
        group = &*event.group,
        group_type = event.group_type.name(),
        epoch = event.epoch,
        member = member.map(|member| &member.id),
        client_id = member.map(|member| &member.client_id),
        address = member.map(|member| &member.address),
        client_reason = trigger.and_then(|trigger| trigger.client_reason.as_ref()),
        offsets,
        "{text}{}",
        trigger.map_or("", |trigger| trigger.cause.text())
    );
}
