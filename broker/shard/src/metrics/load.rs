//! Averages the shards' tallies into this node's report for the balancer. It never runs on a shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_balance::load::{DiskReport, LoadReport, ReplicaLoad};
use millrace_wire::PartitionId;

use crate::metrics::topics::TopicTally;
use crate::setup::Setup;

/// The traffic since the last report. Every tally is added, so that a burst counts exactly once.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    rate_sums: BTreeMap<PartitionId, u64>,
    samples: u64,
}

impl LoadMeter {
    /// Adds the rates of the latest tallies.
    pub(crate) fn sample(&mut self, setup: &Setup) {
        self.samples += 1;
        for tally in tallies(setup).filter(|tally| tally.has_traffic) {
            for (topic, share) in &tally.topics {
                let written =
                    share.replicas.iter().map(|replica| (replica.index, replica.bytes_in_rate));
                let rates = written.chain(share.sent.iter().copied());
                for (index, rate) in rates.filter(|(_, rate)| *rate > 0) {
                    let sum = self.rate_sums.entry(PartitionId::new(*topic, index)).or_default();
                    *sum = sum.saturating_add(rate as u64);
                }
            }
        }
    }

    /// Returns the report, and starts the next period.
    pub(crate) fn take_report(&mut self, setup: &Setup, disks: Vec<DiskReport>) -> LoadReport {
        let Self { rate_sums, samples } = std::mem::take(self);
        let mut replicas = BTreeMap::new();
        for tally in tallies(setup) {
            for (topic, share) in &tally.topics {
                for replica in &share.replicas {
                    let id = PartitionId::new(*topic, replica.index);
                    let traffic = rate_sums.get(&id).map_or(0, |sum| sum / samples);
                    replicas.insert(id, ReplicaLoad { bytes: replica.size as u64, traffic });
                }
            }
        }
        LoadReport { disks, replicas }
    }
}

fn tallies(setup: &Setup) -> impl Iterator<Item = Arc<TopicTally>> {
    setup.shared.shard_counters.iter().filter_map(|shard| Some(shard.get()?.topics.read()))
}
