//! Completes the lag of consumer groups. A coordinator knows the high watermark only of partitions
//! for which its node is in sync, so the others need the report of their leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_replication::{BrokerId, Image};
use millrace_shard::metrics::group_lag::{GroupLags, lag};
use millrace_status::rules;
use millrace_wire::Uuid;

use super::MetricSources;
use super::peers::{Reports, replica};

/// A partition whose offsets only other nodes know.
pub(super) struct Remote {
    leader: BrokerId,
    topic: Uuid,
    index: i32,
}

impl Remote {
    /// Returns the partition if it has a leader and `coordinator` is not in its ISR.
    pub(super) fn find(
        image: &Image,
        coordinator: BrokerId,
        topic: &str,
        index: i32,
    ) -> Option<Self> {
        let topic = image.topic(topic)?;
        let partition = topic.partition(index)?;
        let is_remote = partition.leader != BrokerId::NONE && !partition.isr.contains(&coordinator);
        is_remote.then_some(Self { leader: partition.leader, topic: topic.id, index })
    }

    pub(super) fn lag(&self, reports: &Reports, committed: i64) -> Option<i64> {
        let report = replica(reports, self.leader, self.topic, self.index)?;
        Some(lag(&(report.log_start..report.high_watermark), committed))
    }

    fn deleted_unread(&self, reports: &Reports, committed: i64) -> Option<i64> {
        let report = replica(reports, self.leader, self.topic, self.index)?;
        Some(rules::deleted_unread(committed, report.log_start))
    }
}

/// Returns the lag of the groups that this node coordinates.
pub(super) fn of_own_groups(sources: &MetricSources) -> Vec<Arc<GroupLags>> {
    let mut shard_lags: Vec<_> =
        sources.counters().iter().map(|shard| shard.group_lags.read()).collect();
    // Only unit tests have no setup.
    let Some(setup) = &sources.setup else { return shard_lags };

    // For a partition that another node leads, the lag is computed from that node's report.
    let view = sources.view();
    let remote =
        |topic: &str, index| Remote::find(&view.image, BrokerId(setup.node_id), topic, index);
    let offsets =
        shard_lags.iter().flat_map(|lags| &lags.groups).flat_map(|group| &group.report.offsets);
    let leaders: BTreeSet<_> =
        offsets.filter_map(|(topic, index, _)| Some(remote(topic, *index)?.leader)).collect_tree();
    if leaders.is_empty() {
        return shard_lags;
    }

    let reports = sources.peers.reports(setup, &view, &leaders);
    for group in shard_lags.iter_mut().flat_map(|lags| &mut Arc::make_mut(lags).groups) {
        for (position, (topic, index, offset)) in group.report.offsets.iter().enumerate() {
            if let Some(partition) = remote(topic, *index) {
                group.lags[position] = partition.lag(&reports, *offset);
                group.deleted_unread[position] = partition.deleted_unread(&reports, *offset);
            }
        }
    }
    shard_lags
}
