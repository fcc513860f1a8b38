//! Reports which disks limit the retention of each topic, and which are too small for their replicas.

use std::collections::BTreeMap;

use millrace_checks::disks::DiskLimit;
use millrace_checks::node::NodeCheck;
use millrace_net::messages::api_versions::{AffectedPartition, BalancerFigure, FindingReport};
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::counters::Counters;
use crate::setup::Setup;

/// The advice keeps this part of what the waiting replicas hold, because a copy stops above the limit.
const KEPT_PERCENT: u128 = 85;

/// A replica that has not been in sync on its disk, and waits for room there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitingCopy {
    pub id: PartitionId,
    /// The first log directory on the disk.
    pub disk: usize,
    /// The number of records in the whole partition.
    pub records: u64,
    pub stored_bytes: u64,
    pub missing_bytes: u64,
}

/// Returns a figure for each topic and each disk that may move its start.
pub(super) fn figures(setup: &Setup, shards: &[&Counters]) -> Vec<BalancerFigure> {
    let view = shards.first().map(|shard| shard.cluster.read()).unwrap_or_default();

    let mut figures = Vec::new();
    for (index, dir) in setup.log_dirs.iter().enumerate() {
        let (topics, used_permille) =
            setup.shared.limits.disks.with(index, |disk| (disk.topics.clone(), disk.used_permille));
        for topic in topics.into_iter().filter_map(|id| view.image.topic_by_id(id)) {
            let name = DiskLimit::figure_name(&topic.name, &dir.name);
            figures.push(BalancerFigure { name, value: used_permille as i64 });
        }
    }
    figures
}

/// Returns a finding for each topic and disk with waiting copies.
pub(super) fn findings(setup: &Setup, shards: &[&Counters]) -> Vec<FindingReport> {
    let view = shards.first().map(|shard| shard.cluster.read()).unwrap_or_default();
    let all: Vec<_> =
        shards.iter().flat_map(|shard| shard.waiting_copies.read().to_vec()).collect();

    let mut by_topic: BTreeMap<(usize, Uuid), Vec<WaitingCopy>> = BTreeMap::new();
    for copy in &all {
        by_topic.entry((copy.disk, copy.id.topic)).or_default().push(*copy);
    }

    let findings = by_topic.into_iter().filter_map(|((disk, topic), copies)| {
        let topic = &view.image.topic_by_id(topic)?.name;
        let missing_bytes: u128 = copies.iter().map(|copy| u128::from(copy.missing_bytes)).sum();
        let advice = match records_that_fit(&all, &copies) {
            0 => String::new(),
            count => format!(", but would after `millrace topic trim {topic} --before -{count}`"),
        };

        let affected = |copy: &WaitingCopy| AffectedPartition {
            topic: topic.to_string(),
            index: copy.id.index,
        };
        Some(FindingReport {
            check: NodeCheck::CopyAwaitsRoom.name().to_owned(),
            summary: format!(
                "no room in {} for about {} MB of topic {topic}{advice}",
                setup.log_dirs[disk].name,
                missing_bytes.div_ceil(1_000_000)
            ),
            partitions: copies.iter().map(affected).collect(),
        })
    });
    findings.collect()
}

/// Returns how many records each of a topic's `copies` may keep, if `all` on their disk shrink alike.
fn records_that_fit(all: &[WaitingCopy], copies: &[WaitingCopy]) -> u128 {
    let on_disk = || all.iter().filter(|copy| copy.disk == copies[0].disk);
    let stored: u128 = on_disk().map(|copy| u128::from(copy.stored_bytes)).sum();
    let missing: u128 = on_disk().map(|copy| u128::from(copy.missing_bytes)).sum();
    let records: u128 = copies.iter().map(|copy| u128::from(copy.records)).sum();

    let mean_records = records / copies.len() as u128;
    mean_records * (stored * KEPT_PERCENT / 100) / (stored + missing).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copies_on_a_disk_share_what_they_already_hold() {
        let copy = |disk, records, stored_bytes, missing_bytes| WaitingCopy {
            id: PartitionId::new(Uuid(1), 0),
            disk,
            records,
            stored_bytes,
            missing_bytes,
        };
        let all = [copy(0, 3_000, 100, 200), copy(0, 1_000, 100, 0), copy(1, 1_000, 0, 900)];

        assert_eq!(records_that_fit(&all, &all[..2]), 850);
        assert_eq!(records_that_fit(&all, &all[2..]), 0);
    }
}
