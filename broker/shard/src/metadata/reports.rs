//! Shard 0 collects the replica reports of all shards. It repeats them in every heartbeat, or
//! passes them to the controller in its own process.

use std::collections::BTreeMap;

use millrace_io::ShardId;
use millrace_net::messages::broker_heartbeat::{EpochStart, ReplicaState};
use millrace_replication::BrokerId;
use millrace_replication::report::ReplicaReport;

use crate::context::BrokerRequest;
use crate::metadata::MetadataMut;

/// The most reports in one heartbeat. The others follow when these are settled.
const REPORTS_MAX: usize = 10_000;

#[derive(Debug, Default)]
pub(super) struct CollectedReports {
    /// The latest reports of every shard.
    by_shard: BTreeMap<ShardId, Vec<ReplicaReport>>,
    /// Whether the reports have changed since the last heartbeat.
    is_unsent: bool,
}

impl CollectedReports {
    fn all(&self) -> impl Iterator<Item = &ReplicaReport> {
        // Lasting reports must not displace the others.
        let reports = || self.by_shard.values().flatten();
        let urgent = reports().filter(|report| !report.condition.is_lasting());
        let lasting = reports().filter(|report| report.condition.is_lasting());
        urgent.chain(lasting).take(REPORTS_MAX)
    }

    /// Whether the next heartbeat has news and must not wait for its interval.
    pub(super) const fn is_unsent(&self) -> bool {
        self.is_unsent
    }

    /// The reports for the heartbeat that is being sent.
    pub(super) fn for_heartbeat(&mut self) -> Vec<ReplicaState> {
        self.is_unsent = false;

        let epoch = |&(epoch, start_offset): &(i32, i64)| EpochStart { epoch, start_offset };
        let state = |report: &ReplicaReport| ReplicaState {
            topic_id: report.topic,
            partition_index: report.partition,
            leader_epoch: report.leader_epoch,
            condition: report.condition as i8,
            log_end_offset: report.log.end,
            high_watermark: report.log.high_watermark,
            epochs: report.log.epochs.iter().map(epoch).collect(),
        };
        self.all().map(state).collect()
    }
}

impl MetadataMut<'_> {
    /// Stores a shard's latest reports and passes them to the controller.
    pub(crate) fn on_reports(&mut self, from: ShardId, reports: Vec<ReplicaReport>) {
        let is_new = self.state.collected.by_shard.get(&from) != Some(&reports);
        self.state.collected.by_shard.insert(from, reports);
        if self.cx.is_stopping() {
            return;
        }

        if self.state.member.is_none() {
            let broker = BrokerId(self.cx.setup.node_id);
            let epoch = self.cx.broker_epoch();
            let reports = self.state.collected.all().cloned().collect();
            let request = BrokerRequest::Report { broker, epoch, reports };
            self.request_from_local_controller(request, None);
        } else if is_new {
            self.state.collected.is_unsent = true;
            self.schedule_heartbeat(0);
        }
    }
}
