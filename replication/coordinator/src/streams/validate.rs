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
    let lists = [
        ("ActiveTasks", &request.active_tasks),
        ("StandbyTasks", &request.standby_tasks),
        ("WarmupTasks", &request.warmup_tasks),
    ];
    let owned = lists.iter().find(|(_, it)| it.as_ref().is_none_or(|it| !it.is_empty()));
    match (request.member_epoch, owned, &request.topology) {
        (0, ..) if request.rebalance_timeout_ms == -1 => {
            Err(invalid("RebalanceTimeoutMs must be provided in first request."))
        }
        (0, Some((name, _)), _) => Err(invalid(format!("{name} must be empty when (re-)joining."))),
        (0, _, None) => Err(invalid("Topology must be non-null when (re-)joining.")),
        (0, _, Some(topology)) => check_topology(topology),
        (EPOCH_AWAY, ..) if request.instance_id.is_none() => {
            Err(invalid("InstanceId can't be null."))
        }
        (epoch @ ..EPOCH_AWAY, ..) => Err(invalid(format!(
            "MemberEpoch is {epoch}, but must be greater than or equal to -2."
        ))),
        _ if lists.iter().any(|(_, it)| it.is_some() != request.active_tasks.is_some()) => {
            Err(invalid("If one task-type is non-null, all must be non-null."))
        }
        (.., Some(_)) => Err(invalid("Topology can only be provided when (re-)joining.")),
        _ => Ok(()),
    }
}

fn check_topology(topology: &Topology) -> Result<(), Refusal> {
    if topology.epoch < 0 {
        return Err(invalid_topology("Topology epoch must be non-negative."));
    }
    let mut ids = BTreeSet::new();
    for it in &topology.subtopologies {
        if let Some(topic) = it.state_changelog_topics.iter().find(|it| it.partitions != 0) {
            return Err(invalid_topology(format!(
                "Changelog topic {} must have an undefined partition count, but it is set to {}.",
                topic.name, topic.partitions
            )));
        }
        if !it.source_topic_regex.is_empty() {
            return Err(invalid("Regular expressions for source topics are not supported yet."));
        }
        let within = |indexes: &[i16], count: usize| {
            indexes.iter().all(|at| usize::try_from(*at).is_ok_and(|at| at < count))
        };
        let has_valid_groups = it.copartition_groups.iter().all(|group| {
            within(&group.source_topics, it.source_topics.len())
                && within(&group.repartition_source_topics, it.repartition_source_topics.len())
        });
        let fault = if !ids.insert(&it.subtopology_id) {
            "is defined twice"
        } else if it.source_topics.is_empty() && it.repartition_source_topics.is_empty() {
            "has no source topics"
        } else if it.repartition_source_topics.iter().any(|it| it.partitions < 0) {
            "has a repartition topic with a negative partition count"
        } else if !has_valid_groups {
            "has a copartition group with an index that is out of range"
        } else {
            continue;
        };
        return Err(invalid_topology(format!("Subtopology {} {fault}.", it.subtopology_id)));
    }
    Ok(())
}
