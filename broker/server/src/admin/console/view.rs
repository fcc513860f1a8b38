//! Describes the cluster for the diagnosis, from this node's metadata and the reports of all nodes.

use millrace_replication::BrokerId;
use millrace_replication::image::{self, Overrides};
use millrace_shard::settings::topic_config;
use millrace_status::cluster::{
    Cluster, Contact, Disk, Node, Partition, Registration, Topic, Voter,
};
use millrace_uring::sys;

use super::snapshot::Snapshot;
use crate::admin::peers::{Missing, Outcome, replica};

pub(super) fn of(snapshot: &Snapshot) -> Cluster<'_> {
    let view = &snapshot.view;
    let has_minority = view.voters_reachable.is_some_and(|count| count <= view.voters.len() / 2);

    Cluster {
        now_ms: sys::now().wall.0,
        nodes: snapshot.reports.iter().map(|(id, outcome)| node(snapshot, *id, outcome)).collect(),
        lacks_controller: view.controller.is_none() || has_minority,
        voters: voters(snapshot),
        topics: topics(snapshot),
        has_moves: Some(snapshot.partitions().any(|(_, partition)| partition.is_reassigning())),
        groups: snapshot.groups().map(|(_, group)| group).collect(),
    }
}

fn node<'a>(snapshot: &'a Snapshot, id: BrokerId, outcome: &'a Outcome) -> Node<'a> {
    let broker = snapshot.view.image.broker(id);
    let registration = match broker {
        Some(broker) if broker.fenced => Registration::Fenced,
        Some(_) => Registration::Live,
        None => Registration::None,
    };
    let contact = match outcome {
        Ok(report) if !report.is_serving => Contact::NotServing,
        Err(Missing::Unreachable(reason)) => Contact::Unreachable(reason),
        Ok(_) | Err(Missing::Unreported(_)) => Contact::Unsuspected,
    };

    let report = outcome.as_deref().ok();
    let disks = report.into_iter().flat_map(|report| &report.log_dirs).map(|dir| Disk {
        path: &dir.path,
        is_offline: false,
        free_bytes: dir.free,
        total_bytes: dir.size,
    });
    Node {
        id: id.0,
        process: id.0,
        registration,
        contact,
        rack: broker.and_then(|broker| broker.rack.as_deref()),
        certificates: Vec::new(),
        disks: disks.collect(),
        report,
        failover: snapshot.failover.as_ref().and_then(|round| round.reports.get(&id)),
    }
}

fn voters(snapshot: &Snapshot) -> Option<Vec<Voter>> {
    let view = &snapshot.view;
    // The list is empty under a controller without a quorum, and on a broker of a static quorum.
    if view.voters.is_empty() {
        if !snapshot.setup.manages_own_quorum() {
            return None;
        }
        let only = view.controller?;
        return Some(vec![Voter { id: only.0, is_running: Some(true) }]);
    }

    let voters = view.voters.iter().map(|voter| Voter {
        id: voter.id.0,
        is_running: view.voters_reachable.map(|_| !view.unreachable_voters.contains(&voter.id)),
    });
    Some(voters.collect())
}

fn topics(snapshot: &Snapshot) -> Vec<Topic<'_>> {
    let image = &snapshot.view.image;
    let settings = topic_config::view(&snapshot.setup, image);
    let default_min_isr = settings.min_isr(None);

    let topics = snapshot.topics.iter().map(|(topic, _)| {
        let overrides = image.topic_config(&topic.name);
        let min_isr =
            if overrides.is_some() { settings.min_isr(overrides) } else { default_min_isr };

        let partitions = topic.partitions().map(|partition| Partition {
            index: partition.index,
            leader: partition.leader.0,
            replicas: established(partition).map(|id| id.0).collect(),
            adding: partition.adding_replicas.iter().map(|id| id.0).collect(),
            is_moving: partition.is_reassigning(),
            isr: partition.isr.iter().map(|id| id.0).collect(),
            min_isr: Some(min_isr.of(partition)),
            log_start: replica(&snapshot.reports, partition.leader, topic.id, partition.index)
                .map(|report| report.log_start),
        });
        Topic {
            name: &topic.name,
            is_throttled: overrides.is_some_and(is_throttled),
            partitions: partitions.collect(),
        }
    });
    topics.collect()
}

/// Returns the replicas without those that a move adds.
pub(super) fn established(partition: &image::Partition) -> impl Iterator<Item = &BrokerId> {
    partition.replicas.iter().filter(|id| !partition.adding_replicas.contains(id))
}

fn is_throttled(overrides: &Overrides) -> bool {
    overrides.iter().any(|(name, list)| name.ends_with(".throttled.replicas") && !list.is_empty())
}
