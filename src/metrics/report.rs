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
    (|it| &it.log_dirs_offline, "offline log directories"),
    (|it| &it.log_dirs_stalled, "stalled disks"),
    (|it| &it.shards_stalled, "stalled shards"),
    (|it| &it.broker_unreachable, "listeners that other brokers cannot reach"),
    (|it| &it.disk_full, "partitions without disk space"),
    (|it| &it.logs_failed, "failed logs"),
    (|it| &it.segments_corrupt, "corrupt segments"),
    (|it| &it.partitions_under_min_isr, "partitions that reject acks=all"),
    (|it| &it.tier_replaced, "shards whose cluster was replaced by a restore"),
    (|it| &it.tier_failing, "failing work on the object store"),
    (|it| &it.mirror_partitions_failed, "mirrored partitions that have failed"),
    (|it| &it.mirror_partitions_stalled, "mirrored partitions that are stalled"),
];

/// Returns this node's report. Topics are sorted by id, and their replicas by index.
pub fn node_report(setup: &Setup) -> NodeReport {
    let shards: Vec<&Counters> =
        setup.shard_counters.iter().filter_map(|it| Some(&**it.get()?)).collect();
    let sum = |gauge: Gauge| shards.iter().map(|it| gauge(it).get()).sum::<u64>();
    let faults = FAULTS.iter().map(|(gauge, what)| (sum(*gauge), what)).filter(|it| it.0 > 0);
    let lags: Vec<_> = shards.iter().map(|it| it.group_lags.read()).collect();
    NodeReport {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        is_serving: sum(|it| &it.serving) == u64::from(setup.shards),
        certificate_expiry_ms: setup
            .certificate_expiries()
            .values()
            .map(|it| it.0)
            .min()
            .unwrap_or(-1),
        faults: faults.map(|(count, what)| format!("{what} ({count})")).collect(),
        log_dirs: shards.first().map(|it| it.cluster.read().log_dirs.clone()).unwrap_or_default(),
        topics: topics(&shards),
        groups: lags.iter().flat_map(|it| &it.groups).map(group).collect(),
        has_more_groups: lags.iter().any(|it| it.left_out > 0),
    }
}

fn topics(shards: &[&Counters]) -> Vec<TopicReport> {
    let tallies: Vec<_> = shards.iter().map(|it| it.topics.read()).collect();
    let mut all: BTreeMap<_, TopicShare> = BTreeMap::new();
    for (id, share) in tallies.iter().flat_map(|it| &it.topics) {
        let TopicShare { replicas, sent, .. } = all.entry(*id).or_default();
        replicas.extend_from_slice(&share.replicas);
        sent.extend_from_slice(&share.sent);
    }
    let reports = all.into_iter().map(|(topic_id, TopicShare { mut replicas, sent, .. })| {
        replicas.sort_by_key(|it| it.index);
        for (index, rate) in sent {
            if let Ok(at) = replicas.binary_search_by_key(&index, |it| it.index) {
                replicas[at].bytes_out_rate += rate;
            }
        }
        TopicReport { topic_id, replicas }
    });
    reports.collect()
}

fn group(GroupLag { report, lags }: &GroupLag) -> GroupLagReport {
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
