//! Checks transactions, and names the queries about topics and groups that have failed.

use std::collections::BTreeSet;

use millrace_status::Check;
use millrace_status::storage::TopicStorage;
use millrace_text::format_timestamp;
use millrace_wire::TopicPartition;

use super::report::Report;
use super::snapshot::ClusterState;
use crate::transaction::producers::OpenTransaction;

/// Reports the queries about topics and groups that have failed.
pub(super) fn require_queries(report: &mut Report, cluster: &ClusterState) {
    let dependent =
        [Check::UnderMinIsr, Check::NoSpareReplica, Check::RackLoss, Check::ThrottleLeft];
    report.require("topic settings", &dependent, &cluster.settings);
    report.require("moves", &[Check::MoveBlocked, Check::ThrottleLeft], &cluster.moves);

    for (id, broker) in cluster.reached() {
        report.require(
            &format!("groups of broker {id}"),
            &[Check::GroupRebalancing],
            &broker.groups,
        );

        let dependent = [Check::GroupOvertaken];
        report.require(&format!("group offsets of broker {id}"), &dependent, &broker.commits);
        report.require(
            &format!("log start offsets of broker {id}"),
            &dependent,
            &broker.log_starts,
        );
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

/// Names the disk that decides how long each topic is kept under retention by disk.
pub(super) fn disk_limits(report: &mut Report, cluster: &ClusterState) {
    let reports: Vec<_> =
        cluster.reached().flat_map(|(_, broker)| broker.health.iter().flatten()).collect();

    let mut names = BTreeSet::new();
    for storage in reports.iter().filter_map(|report| report.storage.as_ref()) {
        names.extend(storage.topics.iter().map(|topic| topic.name.as_str()));
    }
    for topic in names {
        if let Some(limit) = TopicStorage::of(topic, &reports).disk_limit {
            report.disk_limits.entry(limit).or_default().push(topic.to_owned());
        }
    }
}
