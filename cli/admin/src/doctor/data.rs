//! Checks partitions, reassignments, transactions and groups.

use std::collections::BTreeSet;

use millrace_cli_base::config::min_isr;
use millrace_replication::controller::is_internal_topic;
use millrace_status::Check;
use millrace_status::disks::DiskLimit;
use millrace_status::rules::{self, PartitionState};
use millrace_text::format_timestamp;
use millrace_wire::TopicPartition;

use super::report::Report;
use super::snapshot::ClusterState;
use crate::group::overtaken::{self, LogStarts};
use crate::node_report::named_figures;
use crate::placement::throttle::REPLICAS;
use crate::transaction::producers::OpenTransaction;

/// Reports each partition's worst problem with its leader or ISR, and any lack of redundancy.
pub(super) fn partitions(report: &mut Report, cluster: &ClusterState) {
    let dependent =
        [Check::UnderMinIsr, Check::NoSpareReplica, Check::RackLoss, Check::ThrottleLeft];
    let settings = report.require("topic settings", &dependent, &cluster.settings);
    let rack = |id: &i32| cluster.brokers.get(id)?.rack.as_deref();
    let has_racks = cluster.brokers.keys().filter_map(rack).collect::<BTreeSet<_>>().len() > 1;
    let has_several_nodes = cluster.has_several_nodes();
    let has_controller = cluster.missing_controller().is_none();
    let mut reported_topics = BTreeSet::new();

    // The text shows only the first subjects, so the users' topics come first.
    let mut partitions: Vec<_> = cluster.partitions.iter().collect();
    partitions.sort_by_key(|(key, _)| is_internal_topic(&key.topic));

    for (key @ TopicPartition { topic, index }, partition) in partitions {
        // The replicas that a move adds are expected to lag.
        let moving = cluster.moves.as_ref().ok().and_then(|moves| moves.get(key));
        let replicas = moving.map_or(&partition.replica_nodes, |moving| &moving.from.replicas);
        let isr = &partition.isr_nodes;
        let subject = format_args!(
            "{topic}:{index} has leader {}, replicas {replicas:?}, in sync {isr:?}",
            partition.leader_id
        );

        let leader = cluster.brokers.get(&partition.leader_id);
        let min_isr = settings.and_then(|settings| min_isr(settings.get(topic)?));
        if min_isr.is_none() {
            report.evidence.mark_incomplete();
        }

        let state = PartitionState {
            // Without a controller, the metadata keeps naming a dead leader.
            has_leader: leader.is_some_and(|broker| has_controller || cluster.reaches(broker)),
            is_leader_preferred: moving.is_some() || replicas.first() == Some(&partition.leader_id),
            replicas: replicas.len(),
            in_sync: isr.len(),
            min_isr: min_isr.unwrap_or(1),
        };

        report.racks.add_partition(state, &isr.iter().copied());
        report.evidence.add_partition(state);
        if let Some(check) = state.availability() {
            report.add(check, subject);
        }
        if let Some(check) = state.redundancy(has_several_nodes)
            && reported_topics.insert(topic)
        {
            report.add(check, topic);
        }
        if has_racks && rules::is_single_rack(replicas.iter().map(rack)) {
            report.add(Check::SingleRack, subject);
        }
    }
}

/// Reports moves to brokers that are down, and throttles that remain although nothing is moving.
pub(super) fn moves(report: &mut Report, cluster: &ClusterState) {
    let dependent = [Check::MoveBlocked, Check::ThrottleLeft];
    let Some(moves) = report.require("moves", &dependent, &cluster.moves) else { return };
    for (TopicPartition { topic, index }, reassignment) in moves {
        for id in reassignment.added().filter(|id| !cluster.brokers.contains_key(id)) {
            report.add(Check::MoveBlocked, format_args!("{topic}:{index} waits for broker {id}"));
        }
    }

    // A throttle is expected while there are moves.
    if !moves.is_empty() {
        return;
    }
    for (topic, entries) in cluster.settings.iter().flatten() {
        let lists = entries.iter().filter(|entry| REPLICAS.contains(&entry.name.as_str()));
        if lists.filter_map(|entry| entry.value.as_ref()).any(|list| !list.is_empty()) {
            report.add(Check::ThrottleLeft, topic);
        }
    }
}

/// Reports the transactions that were already open at `before_ms`.
pub(super) fn transactions(report: &mut Report, cluster: &ClusterState, before_ms: i64) {
    let dependent = [Check::HangingTransaction, Check::LongTransaction];
    let open = report.require("transactions", &dependent, &cluster.transactions);
    for transaction in open.into_iter().flatten() {
        let OpenTransaction { partition: TopicPartition { topic, index }, producer, tracked } =
            transaction;
        // A transaction is hanging if no coordinator tracks it.
        let (check, owner, since) = match tracked {
            Some((id, since)) => (Check::LongTransaction, format!("transactional id {id}"), *since),
            None => (
                Check::HangingTransaction,
                format!("producer {}", producer.producer_id),
                producer.last_timestamp,
            ),
        };
        if since <= before_ms {
            let offset = producer.current_txn_start_offset;
            let since = format_timestamp(since);
            report.add(
                check,
                format_args!("{topic}:{index} from offset {offset}, {owner}, since {since}"),
            );
        }
    }
}

/// Reports the groups that are rebalancing.
pub(super) fn groups(report: &mut Report, cluster: &ClusterState) {
    for (id, broker) in cluster.brokers.iter().filter(|(_, broker)| cluster.reaches(broker)) {
        let groups = report.require(
            format!("groups of broker {id}"),
            &[Check::GroupRebalancing],
            &broker.groups,
        );
        for group in groups.into_iter().flatten() {
            if rules::is_rebalancing(&group.group_state) {
                report.add(Check::GroupRebalancing, &group.group_id);
            }
        }
    }
}

/// Reports the groups whose committed offsets are below the start of a partition.
pub(super) fn overtaken_groups(report: &mut Report, cluster: &ClusterState) {
    const DEPENDENT: &[Check] = &[Check::GroupOvertaken];

    let mut commits = Vec::new();
    let mut starts = LogStarts::new();
    for (id, broker) in cluster.brokers.iter().filter(|(_, broker)| cluster.reaches(broker)) {
        let query = format!("group offsets of broker {id}");
        commits.extend(report.require(query, DEPENDENT, &broker.commits).into_iter().flatten());

        let query = format!("log start offsets of broker {id}");
        starts.extend(
            report.require(query, DEPENDENT, &broker.log_starts).cloned().unwrap_or_default(),
        );
    }

    for ((group, topic), count) in overtaken::losses(commits.into_iter(), &starts) {
        let subject = format_args!("group {group} has lost {count} records of topic {topic}");
        report.add(Check::GroupOvertaken, subject);
    }
}

/// Names the disk that decides how long each topic is kept under retention by disk.
pub(super) fn disk_limits(report: &mut Report, cluster: &ClusterState) {
    let reports =
        cluster.brokers.values().filter_map(|broker| broker.health.as_ref().ok()?.as_ref());
    for (topic, limit) in DiskLimit::by_topic(reports.flat_map(named_figures)) {
        report.disk_limits.entry(limit).or_default().push(topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a cluster with one partition, which broker 2 leads although broker 1 is preferred.
    fn cluster_with_isr(isr: &[i32]) -> ClusterState {
        let mut cluster = ClusterState::with_brokers(3);
        let key = TopicPartition { topic: "t".into(), index: 0 };
        let partition = cluster.partitions.entry(key).or_default();
        partition.leader_id = 2;
        partition.replica_nodes = vec![1, 2, 3];
        partition.isr_nodes = isr.to_vec();
        cluster
    }

    #[test]
    fn a_timeout_shows_a_missing_controller_only_on_a_fast_link() {
        for (has_fast_link, survives) in [(true, Some(false)), (false, None)] {
            let mut timeout = millrace_cli_base::error::CliError::unreachable("no response");
            timeout.is_inconclusive = !has_fast_link;

            let mut cluster = cluster_with_isr(&[1, 2, 3]);
            cluster.has_fast_link = has_fast_link;
            cluster.quorum = Err(timeout.clone());
            cluster.moves = Err(timeout.clone());
            for (id, broker) in &mut cluster.brokers {
                broker.address = format!("node{id}:9092");
                broker.identity = Err(timeout.clone());
            }

            let mut report = Report::default();
            crate::doctor::nodes::brokers(&mut report, &cluster, 0);
            crate::doctor::nodes::quorum(&mut report, &cluster);
            partitions(&mut report, &cluster);
            assert_eq!(report.evidence.verdict().known(), survives);
            assert_eq!(report.failed(false).is_empty(), !has_fast_link);
        }
    }

    #[test]
    fn a_partition_at_its_minimum_does_not_survive_another_loss() {
        let mut report = Report::default();
        partitions(&mut report, &cluster_with_isr(&[2]));
        assert_eq!(report.json()["survives_node_loss"], false);
    }
}
