//! Builds the report of this node that the admin page of any node shows (decision 24).
//!
//! It reads only what the shards have published, and never runs on a shard's thread.

use std::collections::BTreeMap;

use millrace_net::messages::api_versions::{CommitReport, GroupLagReport, NodeReport, TopicReport};

use crate::metrics::counters::{Counter, Counters};
use crate::metrics::group_lag::GroupLag;
use crate::metrics::topics::TopicShare;
use crate::setup::Setup;

type Gauge = fn(&Counters) -> &Counter;

/// The gauges that are zero on a healthy node.
const FAULTS: &[(Gauge, &str)] = &[
    (|shard| &shard.log_dirs_offline, "offline log directories"),
    (|shard| &shard.log_dirs_stalled, "stalled disks"),
    (|shard| &shard.shards_stalled, "stalled shards"),
    (|shard| &shard.broker_unreachable, "listeners that other brokers cannot reach"),
    (|shard| &shard.disk_full, "partitions without disk space"),
    (|shard| &shard.logs_failed, "failed logs"),
    (|shard| &shard.segments_corrupt, "corrupt segments"),
    (|shard| &shard.partitions_under_min_isr, "partitions that reject acks=all"),
    (|shard| &shard.tier_replaced, "shards whose cluster was replaced by a restore"),
    (|shard| &shard.tier_failing, "failing work on the object store"),
    (|shard| &shard.mirror_partitions_failed, "mirrored partitions that have failed"),
    (|shard| &shard.mirror_partitions_stalled, "mirrored partitions that are stalled"),
];

/// Returns this node's report. Topics are sorted by id, and their replicas by index.
pub fn node_report(setup: &Setup) -> NodeReport {
    let shards: Vec<&Counters> =
        setup.shared.shard_counters.iter().filter_map(|shard| Some(&**shard.get()?)).collect();
    let sum = |gauge: Gauge| shards.iter().map(|shard| gauge(shard).get()).sum::<u64>();
    let faults =
        FAULTS.iter().map(|(gauge, fault)| (sum(*gauge), fault)).filter(|(count, _)| *count > 0);
    let lags: Vec<_> = shards.iter().map(|shard| shard.group_lags.read()).collect();

    NodeReport {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        is_serving: sum(|shard| &shard.serving) == u64::from(setup.shards),
        certificate_expiry_ms: setup
            .certificate_expiries()
            .values()
            .map(|expiry| expiry.0)
            .min()
            .unwrap_or(-1),
        faults: faults.map(|(count, fault)| format!("{fault} ({count})")).collect(),
        log_dirs: shards
            .first()
            .map(|shard| shard.cluster.read().log_dirs.clone())
            .unwrap_or_default(),
        topics: topics(&shards),
        groups: lags.iter().flat_map(|lags| &lags.groups).map(group).collect(),
        has_more_groups: lags.iter().any(|lags| lags.omitted > 0),
    }
}

fn topics(shards: &[&Counters]) -> Vec<TopicReport> {
    let tallies: Vec<_> = shards.iter().map(|shard| shard.topics.read()).collect();
    let mut by_id: BTreeMap<_, TopicShare> = BTreeMap::new();
    for (id, share) in tallies.iter().flat_map(|tally| &tally.topics) {
        let TopicShare { replicas, sent, .. } = by_id.entry(*id).or_default();
        replicas.extend_from_slice(&share.replicas);
        sent.extend_from_slice(&share.sent);
    }

    let reports = by_id.into_iter().map(|(topic_id, TopicShare { mut replicas, sent, .. })| {
        replicas.sort_by_key(|replica| replica.index);
        for (index, rate) in sent {
            if let Ok(position) = replicas.binary_search_by_key(&index, |replica| replica.index) {
                replicas[position].bytes_out_rate += rate;
            }
        }
        TopicReport { topic_id, replicas }
    });
    reports.collect()
}

fn group(group: &GroupLag) -> GroupLagReport {
    let GroupLag { report, lags } = group;
    let commits =
        report.offsets.iter().zip(lags).map(|((topic, index, offset), lag)| CommitReport {
            topic: topic.to_string(),
            index: *index,
            offset: *offset,
            lag: lag.unwrap_or(-1),
        });

    GroupLagReport {
        name: report.name.to_string(),
        state: report.state.to_owned(),
        members: report.members as i64,
        commits: commits.collect(),
    }
}
