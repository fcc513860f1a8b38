//! Computes consumer lag on the broker. Every few seconds a shard collects its groups' committed
//! offsets, asks the shards that own those partitions for their watermarks, and publishes the
//! difference.
//!
//! `millrace.group.metrics.max` limits the number of series, and 0 disables them. A shard without
//! coordinators does nothing.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use millrace_groups::{GroupReport, MemberList};
use millrace_io::{Mono, ShardId};
use millrace_status::rules;

use crate::context::{Context, PartitionId};
use crate::coordinators::{CoordinatorMessage, CoordinatorsMut, Timer};
use crate::metrics::group_lag::{self, GroupLag, GroupLags};

/// The memory for the members that a shard publishes, which is enough for a few thousand.
const MEMBER_BYTES_MAX: usize = 1 << 20;

/// A lag computation that waits for watermarks from other shards.
#[derive(Debug)]
struct Round {
    number: u64,
    reports: Vec<GroupReport>,
    omitted: usize,
    watermarks: BTreeMap<PartitionId, Range<i64>>,
    pending_shards: usize,
}

/// The state of a shard's periodic lag computation.
#[derive(Debug, Default)]
pub(crate) struct LagRounds {
    number: u64,
    round: Option<Round>,
    deadline: Option<Mono>,
}

impl CoordinatorsMut<'_> {
    /// Starts the periodic computation when the first coordinator has loaded.
    pub(super) fn begin_lag_reports(&mut self) {
        if self.state.lag.deadline.is_none() {
            self.set_lag_deadline(self.cx.now.mono);
        }
    }

    fn set_lag_deadline(&mut self, at: Mono) {
        self.state.lag.deadline = Some(at);
        self.state.deadlines.add(at, Timer::GroupLag);
    }

    /// Starts a lag computation, replacing an unfinished one, and schedules the next.
    pub(super) fn on_group_lag_due(&mut self) {
        let interval_ms = self.cx.settings.group_metrics_interval_ms;
        let series_max = self.cx.settings.group_metrics_max.div_ceil(self.cx.setup.shards.into());
        let series_max = usize::try_from(series_max).unwrap_or(0);

        if self.cx.is_stopping() {
            return;
        }
        self.set_lag_deadline(self.cx.now.mono.plus_ms(interval_ms));

        let mut series_left = series_max;
        let mut reports = Vec::new();
        let mut omitted = 0;
        let mut members = MemberList::new(MEMBER_BYTES_MAX);
        if series_max > 0 {
            for coordinator in self.state.groups.all() {
                coordinator.list_members(&mut members);
                omitted +=
                    coordinator.report(&mut series_left, &mut reports, |group, topic, index| {
                        self.state.shares.progress.look_up(group, topic, index)
                    });
            }
        }
        self.cx.counters.group_members.publish(Arc::new(members.into_reports()));
        self.refresh_share_progress();
        self.poll_remote_starts(&reports);

        let requests = lag_requests(self.cx, &reports);
        self.state.lag.number += 1;
        let number = self.state.lag.number;
        let pending_shards = requests.len();
        self.state.lag.round =
            Some(Round { number, reports, omitted, watermarks: BTreeMap::new(), pending_shards });

        if pending_shards == 0 {
            self.publish_lag();
        }
        for (owner, partitions) in requests {
            self.cx.send(owner, CoordinatorMessage::RequestWatermarks { number, partitions });
        }
    }

    /// Records one shard's watermarks, and publishes the lag after the last shard has responded.
    pub(super) fn on_watermarks(
        &mut self,
        number: u64,
        watermarks: Vec<(PartitionId, Range<i64>)>,
    ) {
        let Some(round) = self.state.lag.round.as_mut().filter(|round| round.number == number)
        else {
            return;
        };

        round.watermarks.extend(watermarks);
        round.pending_shards -= 1;
        if round.pending_shards == 0 {
            self.publish_lag();
        }
    }

    /// Sends another shard the log start offsets and high watermarks that it requested.
    pub(super) fn report_watermarks(&mut self, to: ShardId, number: u64, ids: &[PartitionId]) {
        let watermark = |id: &PartitionId| {
            let log =
                &self.replicas.partitions().get(*id).filter(|partition| partition.is_ready())?.log;
            Some((*id, log.log_start_offset().0..log.high_watermark().0))
        };
        let watermarks = ids.iter().filter_map(watermark).collect();
        self.cx.send(to, CoordinatorMessage::Watermarks { number, watermarks });
    }

    fn publish_lag(&mut self) {
        let Some(round) = self.state.lag.round.take() else { return };

        let lag = |report: GroupReport| {
            let figures = report.offsets.iter().map(|(topic, index, offset)| {
                let id = self.cx.partition_id(topic, *index).ok();
                let readable = id.and_then(|id| round.watermarks.get(&id));
                (
                    readable.map(|readable| group_lag::lag(readable, *offset)),
                    readable.map(|readable| rules::deleted_unread(*offset, readable.start)),
                )
            });
            let (lags, deleted_unread) = figures.unzip();
            GroupLag { report, lags, deleted_unread }
        };

        let groups = round.reports.into_iter().map(lag).collect();
        let lags = GroupLags { groups, omitted: round.omitted };
        // If a reader holds the lock right now, the next round publishes the lag.
        let _ = self.cx.counters.group_lags.publish(Arc::new(lags));
    }
}

/// Returns the distinct partitions with committed offsets, grouped by owning shard.
fn lag_requests(cx: &Context, reports: &[GroupReport]) -> BTreeMap<ShardId, Vec<PartitionId>> {
    let mut requests: BTreeMap<ShardId, Vec<PartitionId>> = BTreeMap::new();
    for (topic, index, _) in reports.iter().flat_map(|report| &report.offsets) {
        if let Ok(id) = cx.partition_id(topic, *index) {
            requests.entry(cx.owner_of(id)).or_default().push(id);
        }
    }

    for partitions in requests.values_mut() {
        partitions.sort_unstable();
        partitions.dedup();
    }
    requests
}
