//! Describes the cluster for the diagnosis, from the responses that a client has got.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use millrace_cli_base::cluster::node_of;
use millrace_cli_base::config::min_isr;
use millrace_replication::controller::is_internal_topic;
use millrace_status::cluster::{
    Certificate, Cluster, Contact, Disk, Node, Partition, Registration, Topic, Voter,
};
use millrace_status::report::{CommitReport, GroupLagReport};

use super::snapshot::{Broker, ClusterState};
use crate::brokers::status::silence_ms;
use crate::placement::throttle::REPLICAS;

/// A voter that has not fetched for this long counts as down.
const VOTER_SILENCE_MS: i64 = 10_000;

pub(super) fn of<'a>(
    state: &'a ClusterState,
    groups: &'a [GroupLagReport],
    now_ms: i64,
) -> Cluster<'a> {
    let voters = state.quorum.as_ref().ok().map(|quorum| {
        let voters = quorum.current_voters.iter().map(|voter| Voter {
            id: voter.replica_id,
            is_running: Some(silence_ms(quorum, voter).is_some_and(|ms| ms <= VOTER_SILENCE_MS)),
        });
        voters.collect()
    });

    Cluster {
        now_ms,
        nodes: nodes(state),
        lacks_controller: state.missing_controller().is_some(),
        voters,
        topics: topics(state),
        has_moves: state.moves.as_ref().ok().map(|moves| !moves.is_empty()),
        groups: groups.iter().collect(),
    }
}

/// Joins the states of the groups with their committed offsets.
pub(super) fn groups(state: &ClusterState) -> Vec<GroupLagReport> {
    let mut by_name: BTreeMap<&str, GroupLagReport> = BTreeMap::new();
    for (_, broker) in state.reached() {
        for group in broker.groups.iter().flatten() {
            by_name.entry(&group.group_id).or_default().state.clone_from(&group.group_state);
        }
        for commit in broker.commits.iter().flatten() {
            by_name.entry(&commit.group).or_default().commits.push(CommitReport {
                topic: commit.partition.topic.clone(),
                index: commit.partition.index,
                offset: commit.offset,
                ..CommitReport::default()
            });
        }
    }
    by_name
        .into_iter()
        .map(|(name, group)| GroupLagReport { name: name.to_owned(), ..group })
        .collect()
}

fn nodes(state: &ClusterState) -> Vec<Node<'_>> {
    // Before Kafka 4.0, a fenced broker appears only in the lists of replicas.
    let mut ids: Vec<_> = state.brokers.keys().copied().collect();
    ids.extend(state.partitions.values().flat_map(|partition| &partition.replica_nodes));
    ids.extend(state.registered.iter().flatten().map(|broker| broker.broker_id));
    ids.sort_unstable();
    ids.dedup();

    let nodes = ids.into_iter().map(|id| {
        let mut node = Node {
            id,
            process: node_of(id),
            registration: Registration::Fenced,
            ..Node::default()
        };
        if let Some(broker) = state.brokers.get(&id) {
            node.registration = Registration::Live;
            node.rack = broker.rack.as_deref();
            node.contact = contact(state, broker);
            if state.reaches(broker) {
                add_responses(&mut node, broker);
            }
        }
        node
    });
    nodes.collect()
}

fn contact<'a>(state: &ClusterState, broker: &'a Broker) -> Contact<'a> {
    match &broker.identity {
        Ok(_) if state.reaches(broker) => Contact::Unsuspected,
        Ok(_) => Contact::WrongAddress(None),
        Err(error) if state.is_inconclusive(error) => Contact::Unsuspected,
        Err(error) => {
            // One of the brokers has just responded at the bootstrap address. If none responds at
            // its advertised address, those addresses are wrong.
            let mut brokers = state.brokers.values();
            let reaches_any =
                brokers.any(|other| state.reaches(other) || other.address == state.address);
            if !reaches_any || is_local(&broker.address) && !is_local(&state.address) {
                Contact::WrongAddress(Some(error.message()))
            } else {
                Contact::Unreachable(error.message())
            }
        }
    }
}

fn is_local(address: &str) -> bool {
    address.starts_with("localhost:")
        || address
            .parse::<SocketAddr>()
            .is_ok_and(|socket| socket.ip().is_loopback() || socket.ip().is_unspecified())
}

fn add_responses<'a>(node: &mut Node<'a>, broker: &'a Broker) {
    let certificates = broker.identity.iter().flat_map(|identity| &identity.certificates);
    node.certificates.extend(certificates.map(|certificate| Certificate {
        expiry_ms: certificate.not_after.0,
        subject: Some(&certificate.subject),
    }));
    node.disks.extend(broker.log_dirs.iter().flatten().map(|dir| Disk {
        path: &dir.log_dir,
        is_offline: dir.error_code != 0,
        free_bytes: dir.usable_bytes,
        total_bytes: dir.total_bytes,
    }));
    node.report = broker.health.iter().flatten().next();
    node.failover = broker.failover.iter().flatten().next();
}

fn topics(state: &ClusterState) -> Vec<Topic<'_>> {
    let mut topics: Vec<Topic<'_>> = Vec::new();
    for (key, metadata) in &state.partitions {
        let settings = state.settings.as_ref().ok().and_then(|settings| settings.get(&key.topic));
        let moving = state.moves.as_ref().ok().and_then(|moves| moves.get(key));
        let leader = state.brokers.get(&metadata.leader_id).filter(|broker| state.reaches(broker));
        let partition = Partition {
            index: key.index,
            leader: metadata.leader_id,
            replicas: moving
                .map_or(&metadata.replica_nodes, |moving| &moving.from.replicas)
                .clone(),
            adding: moving.map_or_default(|moving| moving.added().collect()),
            is_moving: moving.is_some(),
            isr: metadata.isr_nodes.clone(),
            min_isr: settings.and_then(|entries| min_isr(entries)),
            log_start: leader.and_then(|broker| broker.log_starts.as_ref().ok()?.get(key).copied()),
        };

        match topics.last_mut() {
            Some(topic) if topic.name == key.topic => topic.partitions.push(partition),
            Some(_) | None => {
                let is_throttled = settings.into_iter().flatten().any(|entry| {
                    REPLICAS.contains(&entry.name.as_str())
                        && entry.value.as_ref().is_some_and(|list| !list.is_empty())
                });
                topics.push(Topic { name: &key.topic, is_throttled, partitions: vec![partition] });
            }
        }
    }

    // The text shows only the first subjects, so the users' topics come first.
    let internal: Vec<_> = topics.extract_if(.., |topic| is_internal_topic(topic.name)).collect();
    topics.extend(internal);
    topics
}
