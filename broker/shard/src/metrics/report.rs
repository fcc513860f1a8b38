//! Builds the reports of this node for `doctor` and for the admin page of any node (decisions 24 and 43).
//!
//! It reads only what the shards and the kernel have published, and never runs on a shard's thread.

use std::collections::BTreeMap;

use millrace_collections::SharedSort as _;
use millrace_status::protocol::ReportKind;
use millrace_status::report::{CommitReport, GroupLagReport, NodeReport, TopicReport};

use crate::metrics::counters::Counters;
use crate::metrics::group_lag::GroupLag;
use crate::metrics::topics::TopicShare;
use crate::metrics::{details, disks, findings, host, storage, usage};
use crate::setup::Setup;

/// Returns a report that only identifies this node.
pub fn empty(setup: &Setup) -> NodeReport {
    NodeReport {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        node_id: setup.node_id,
        ..NodeReport::default()
    }
}

/// Returns this node's report. Topics are sorted by id, and their replicas by index. Only a report
/// of storage reads `topics`.
pub fn build(setup: &Setup, kind: ReportKind, topics: &[String]) -> NodeReport {
    let shards: Vec<&Counters> =
        setup.shared.shard_counters.iter().filter_map(|shard| Some(&**shard.get()?)).collect();

    let mut report = empty(setup);
    match kind {
        ReportKind::Health => add_health(&mut report, setup, &shards),
        ReportKind::Figures => {
            add_health(&mut report, setup, &shards);
            add_figures(&mut report, &shards);
        }
        ReportKind::Storage => report.storage = Some(storage::report(setup, &shards, Some(topics))),
        ReportKind::Details => details::add(&mut report, setup, &shards),
        ReportKind::Host | ReportKind::Usage if !host::is_real() => {}
        ReportKind::Host => report.host = host::report(setup),
        ReportKind::Usage => report.usage = usage::report(setup, &shards),
        ReportKind::Failover | ReportKind::Peer | ReportKind::Logins => {
            debug_assert!(false, "{kind:?} is not built from published values");
        }
    }
    report
}

fn add_health(report: &mut NodeReport, setup: &Setup, shards: &[&Counters]) {
    let serving: u64 = shards.iter().map(|shard| shard.serving.get()).sum();
    let expiry_ms = setup.certificate_expiries().values().map(|expiry| expiry.0).min();

    report.is_serving = serving == u64::from(setup.shards);
    report.certificate_expiry_ms = expiry_ms.unwrap_or(-1);
    report.storage = Some(storage::report(setup, shards, None));
    report.findings = findings::of_node(shards);
    report.findings.extend(super::slow_followers::findings(shards));
    report.findings.extend(disks::findings(setup, shards));
    report.findings.extend(findings::risks(setup, shards));
}

fn add_figures(report: &mut NodeReport, shards: &[&Counters]) {
    let lags: Vec<_> = shards.iter().map(|shard| shard.group_lags.read()).collect();

    report.log_dirs = shards.first().map_or_default(|shard| shard.cluster.read().log_dirs.clone());
    report.topics = topics(shards);
    report.groups = lags.iter().flat_map(|lags| &lags.groups).map(group).collect();
    report.has_more_groups = lags.iter().any(|lags| lags.omitted > 0);
    report.dir_moves = shards.iter().flat_map(|shard| shard.dir_moves.read().to_vec()).collect();
}

/// Merges the shards' tallies. A replica's outgoing rate is summed over all shards.
fn topics(shards: &[&Counters]) -> Vec<TopicReport> {
    let tallies: Vec<_> = shards.iter().map(|shard| shard.topics.read()).collect();
    let mut by_id: BTreeMap<_, TopicShare> = BTreeMap::new();
    for (id, share) in tallies.iter().flat_map(|tally| &tally.topics) {
        let TopicShare { replicas, sent, .. } = by_id.entry(*id).or_default();
        replicas.extend_from_slice(&share.replicas);
        sent.extend_from_slice(&share.sent);
    }

    let reports = by_id.into_iter().map(|(topic_id, TopicShare { mut replicas, sent, .. })| {
        replicas.sort_shared_by_key(|replica| replica.index);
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
    let GroupLag { report, lags, .. } = group;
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
