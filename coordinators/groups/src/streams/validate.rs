//! The checks of a StreamsGroupHeartbeat request that do not depend on the group's state.

use std::collections::BTreeSet;

use millrace_net::messages::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, Topology};

use super::topology::invalid_topology;
use crate::consumer::EPOCH_AWAY;
use crate::membership::{Refusal, check_not_blank, invalid};

pub(super) fn check(request: &StreamsGroupHeartbeatRequest) -> Result<(), Refusal> {
    check_not_blank(&[
        ("MemberId", Some(&request.member_id)),
        ("GroupId", Some(&request.group_id)),
        ("InstanceId", request.instance_id.as_deref()),
        ("RackId", request.rack_id.as_deref()),
    ])?;

    if request.member_epoch == 0 { check_join(request) } else { check_established(request) }
}

fn check_join(request: &StreamsGroupHeartbeatRequest) -> Result<(), Refusal> {
    if request.rebalance_timeout_ms == -1 {
        return Err(invalid("RebalanceTimeoutMs must be provided in first request."));
    }

    let lists = [
        ("ActiveTasks", &request.active_tasks),
        ("StandbyTasks", &request.standby_tasks),
        ("WarmupTasks", &request.warmup_tasks),
    ];
    for (name, tasks) in lists {
        if tasks.as_ref().is_none_or(|tasks| !tasks.is_empty()) {
            return Err(invalid(format!("{name} must be empty when (re-)joining.")));
        }
    }

    match &request.topology {
        Some(topology) => check_topology(topology),
        None => Err(invalid("Topology must be non-null when (re-)joining.")),
    }
}

/// Checks the heartbeat of a member that has joined before.
fn check_established(request: &StreamsGroupHeartbeatRequest) -> Result<(), Refusal> {
    let epoch = request.member_epoch;
    if epoch == EPOCH_AWAY && request.instance_id.is_none() {
        return Err(invalid("InstanceId can't be null."));
    }
    if epoch < EPOCH_AWAY {
        return Err(invalid(format!(
            "MemberEpoch is {epoch}, but must be greater than or equal to -2."
        )));
    }

    let has_tasks = request.active_tasks.is_some();
    if request.standby_tasks.is_some() != has_tasks || request.warmup_tasks.is_some() != has_tasks {
        return Err(invalid("If one task-type is non-null, all must be non-null."));
    }
    if request.topology.is_some() {
        return Err(invalid("Topology can only be provided when (re-)joining."));
    }
    Ok(())
}

fn check_topology(topology: &Topology) -> Result<(), Refusal> {
    if topology.epoch < 0 {
        return Err(invalid_topology("Topology epoch must be non-negative."));
    }

    let mut ids = BTreeSet::new();
    for subtopology in &topology.subtopologies {
        if let Some(topic) =
            subtopology.state_changelog_topics.iter().find(|topic| topic.partitions != 0)
        {
            return Err(invalid_topology(format!(
                "Changelog topic {} must have an undefined partition count, but it is set to {}.",
                topic.name, topic.partitions
            )));
        }
        if !subtopology.source_topic_regex.is_empty() {
            return Err(invalid("Regular expressions for source topics are not supported yet."));
        }

        let within = |indexes: &[i16], count: usize| {
            indexes.iter().all(|index| usize::try_from(*index).is_ok_and(|index| index < count))
        };
        let has_valid_groups = subtopology.copartition_groups.iter().all(|group| {
            within(&group.source_topics, subtopology.source_topics.len())
                && within(
                    &group.repartition_source_topics,
                    subtopology.repartition_source_topics.len(),
                )
        });

        let fault = if !ids.insert(&subtopology.subtopology_id) {
            "is defined twice"
        } else if subtopology.source_topics.is_empty()
            && subtopology.repartition_source_topics.is_empty()
        {
            "has no source topics"
        } else if subtopology.repartition_source_topics.iter().any(|topic| topic.partitions < 0) {
            "has a repartition topic with a negative partition count"
        } else if !has_valid_groups {
            "has a copartition group with an index that is out of range"
        } else {
            continue;
        };
        return Err(invalid_topology(format!(
            "Subtopology {} {fault}.",
            subtopology.subtopology_id
        )));
    }
    Ok(())
}
