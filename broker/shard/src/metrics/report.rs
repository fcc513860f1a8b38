//! Builds the reports of this node for `doctor` and for the admin page of any node (decision 24).
//!
//! It reads only what the shards and the kernel have published, and never runs on a shard's thread.

use std::collections::BTreeMap;

use millrace_net::messages::api_versions::{
    ApiVersionsRequest, CommitReport, GroupLagReport, NodeReport, TopicReport,
};

use crate::metrics::counters::Counters;
use crate::metrics::group_lag::GroupLag;
use crate::metrics::topics::TopicShare;
use crate::metrics::{details, disks, findings, host, outlook, savings, usage};
use crate::setup::Setup;

/// Selects the contents of a report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReportKind {
    /// The node's problems, what its compressed segments save, and how full its disks are.
    Health,
    /// Its problems, and the figures of its disks, replicas and groups.
    #[default]
    Figures,
    /// Its settings, group members, mirrors and recent events, which only some views need.
    Details,
    /// The results of the tuner's checks of its host.
    Host,
    /// The counters from which `tune bottleneck` computes the use of its resources.
    Usage,
}

impl ReportKind {
    /// Returns the report that a request asks for.
    pub const fn requested_by(request: &ApiVersionsRequest) -> Option<Self> {
        if request.wants_report {
            Some(Self::Figures)
        } else if request.wants_health {
            Some(Self::Health)
        } else if request.wants_details {
            Some(Self::Details)
        } else if request.wants_host {
            Some(Self::Host)
        } else if request.wants_usage {
            Some(Self::Usage)
        } else {
            None
        }
    }

    /// Returns this node's report. Topics are sorted by id, and their replicas by index.
    pub fn build(self, setup: &Setup) -> NodeReport {
        let shards: Vec<&Counters> =
            setup.shared.shard_counters.iter().filter_map(|shard| Some(&**shard.get()?)).collect();
        let contents = match self {
            Self::Health => health(setup, &shards),
            Self::Figures => figures(setup, &shards),
            Self::Details => details::report(setup, &shards),
            Self::Host | Self::Usage if !host::is_real() => NodeReport::default(),
            Self::Host => NodeReport { host: host::report(setup), ..NodeReport::default() },
            Self::Usage => {
                NodeReport { usage: usage::report(setup, &shards), ..NodeReport::default() }
            }
        };
        NodeReport {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            node_id: setup.node_id,
            ..contents
        }
    }
}

fn health(setup: &Setup, shards: &[&Counters]) -> NodeReport {
    let serving: u64 = shards.iter().map(|shard| shard.serving.get()).sum();
    let expiry_ms = setup.certificate_expiries().values().map(|expiry| expiry.0).min();

    let mut figures =
        [savings::figures(shards), disks::figures(setup, shards), outlook::figures(setup, shards)]
            .concat();
    figures.sort_by(|a, b| a.name.cmp(&b.name));
    let findings = [
        findings::of_node(shards),
        super::slow_followers::findings(shards),
        disks::findings(setup, shards),
        findings::risks(setup, shards),
    ];

    NodeReport {
        is_serving: serving == u64::from(setup.shards),
        certificate_expiry_ms: expiry_ms.unwrap_or(-1),
        faults: findings::faults(shards).map(|(_, summary)| summary).collect(),
        findings: findings.concat(),
        balancer: figures,
        ..NodeReport::default()
    }
}

fn figures(setup: &Setup, shards: &[&Counters]) -> NodeReport {
    let lags: Vec<_> = shards.iter().map(|shard| shard.group_lags.read()).collect();
    NodeReport {
        log_dirs: shards.first().map_or_default(|shard| shard.cluster.read().log_dirs.clone()),
        topics: topics(shards),
        groups: lags.iter().flat_map(|lags| &lags.groups).map(group).collect(),
        has_more_groups: lags.iter().any(|lags| lags.omitted > 0),
        dir_moves: shards.iter().flat_map(|shard| shard.dir_moves.read().to_vec()).collect(),
        ..health(setup, shards)
    }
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
