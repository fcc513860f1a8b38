//! The checks that a node makes on itself: faults, hot shards, costly or rejected clients, open listeners, disks and memory.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::SharedSort as _;
use millrace_config::security::unauthenticated_listeners;
use millrace_mirror::protocol::Stage;
use millrace_replication::controller::is_internal_topic;
use millrace_status::Check;
use millrace_status::report::{AffectedPartition, FindingReport};
use millrace_status::rules::{self, HotShard};
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::counters::{Counter, Counters};
use crate::metrics::rejected::{self, RejectionKind};
use crate::metrics::traffic::{BUSIEST_MAX, sent_rates, traffic};
use crate::metrics::{filling, host, producer_ids, small_batches};
use crate::settings::topic_config;
use crate::setup::Setup;

type Gauge = fn(&Counters) -> &Counter;

/// The gauges that are zero on a healthy node.
const FAULTS: &[(Check, Gauge, &str)] = &[
    (Check::LogDirOffline, |shard| &shard.log_dirs_offline, "offline log directories"),
    (Check::DiskStalled, |shard| &shard.log_dirs_stalled, "stalled disks"),
    (Check::ShardStalled, |shard| &shard.shards_stalled, "stalled shards"),
    (
        Check::BrokerUnreachable,
        |shard| &shard.broker_unreachable,
        "listeners that other brokers cannot reach",
    ),
    (Check::DiskFull, |shard| &shard.disk_full, "partitions without disk space"),
    (
        Check::RetentionBlocked,
        |shard| &shard.retention_disk_blocked,
        "disks that retention cannot free",
    ),
    (
        Check::MoveAwaitsRoom,
        |shard| &shard.replicas_awaiting_room,
        "moves that wait for disk space",
    ),
    (Check::StrayDirectories, |shard| &shard.stray_directories, "stray directories"),
    (Check::LogFailed, |shard| &shard.logs_failed, "failed logs"),
    (Check::SegmentCorrupt, |shard| &shard.segments_corrupt, "corrupt segments"),
    (
        Check::CompactionFailed,
        |shard| &shard.compaction_uncleanable_partitions,
        "failed compactions",
    ),
    (
        Check::ClusterReplaced,
        |shard| &shard.tier_replaced,
        "shards whose cluster was replaced by a restore",
    ),
    (Check::ObjectStoreFailing, |shard| &shard.tier_failing, "failing work on the object store"),
    (
        Check::TieredRecordsUnreadable,
        |shard| &shard.tier_unreadable_partitions,
        "partitions with unreadable tiered records",
    ),
    (
        Check::MirrorFailed,
        |shard| &shard.mirror_partitions_failed,
        "mirrored partitions that have failed",
    ),
    (
        Check::MirrorStalled,
        |shard| &shard.mirror_partitions_stalled,
        "mirrored partitions that are stalled",
    ),
    (
        Check::MirrorIncomplete,
        |shard| &shard.mirror_sync_errors,
        "errors in mirroring topics or group offsets",
    ),
];

/// A replica that fails a check.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaFault {
    /// The check that it fails.
    pub check: Check,
    /// The id of its topic.
    pub topic: Uuid,
    /// The index of its partition.
    pub index: i32,
}

/// Returns this node's problems.
pub fn of_node(shards: &[&Counters]) -> Vec<FindingReport> {
    let view = shards.first().map_or_default(|shard| shard.cluster.read());
    let named = |PartitionId { topic, index }| {
        Some(AffectedPartition { topic: view.image.topic_by_id(topic)?.name.to_string(), index })
    };

    let mut findings = Vec::new();
    let mut affected = faulty_partitions(shards);
    for (check, gauge, text) in FAULTS {
        let count: u64 = shards.iter().map(|shard| gauge(shard).get()).sum();
        if count == 0 {
            continue;
        }

        let mut partitions: Vec<_> =
            affected.remove(check).into_iter().flatten().filter_map(named).collect();
        partitions.sort_shared_by_key(|partition| is_internal_topic(&partition.topic));
        let finding = FindingReport::new(*check, format!("{text} ({count})"));
        findings.push(FindingReport { partitions, ..finding });
    }

    let loads: Vec<_> = shards.iter().map(|shard| shard.cpu_permille.get()).collect();
    for HotShard { shard, permille, others_permille } in rules::hot_shards(&loads) {
        findings.push(FindingReport {
            check: Check::HotShard.name().to_owned(),
            summary: format!(
                "a hot shard: shard {shard} uses {}% of a core, and the others {}% on average",
                permille / 10,
                others_permille / 10
            ),
            partitions: busiest_partitions(shards, shard).into_iter().filter_map(named).collect(),
        });
    }

    for (kind, check) in [
        (RejectionKind::Batch, Check::RecordsRejected),
        (RejectionKind::Topic, Check::TopicRefused),
        (RejectionKind::Login, Check::LoginsFailing),
        (RejectionKind::Handshake, Check::LoginsFailing),
    ] {
        for summary in rejected::summaries(shards, kind) {
            findings.push(FindingReport::new(check, summary));
        }
    }

    for summary in producer_ids::summaries(shards) {
        findings.push(FindingReport::new(Check::ProducerChurn, summary));
    }
    findings
}

/// Returns the risks that depend on this node's settings: open listeners, filling disks, memory
/// and small batches.
pub(super) fn risks(setup: &Setup, shards: &[&Counters]) -> Vec<FindingReport> {
    let view = shards.first().map_or_default(|shard| shard.cluster.read());
    let listeners =
        setup.listeners.iter().map(|listener| (listener.name.as_str(), listener.security.protocol));
    let open = unauthenticated_listeners(&topic_config::view(setup, &view.image), listeners);
    let disks = filling::disks(setup, &view, shards);

    let finding = FindingReport::new;
    let open = open.map(|summary| finding(Check::UnauthenticatedListener, summary));
    let clock = setup.shared.limits.clocks.time().problem();
    let clock = clock.map(|summary| finding(Check::ClockSkewed, summary));
    let memory = high_memory(setup).map(|summary| finding(Check::MemoryHigh, summary));
    let disks = disks.into_iter().map(|summary| finding(Check::DiskFilling, summary));
    let batches = small_batches::topics(setup, &view.image, shards);
    let batches = batches.into_iter().map(|summary| finding(Check::SmallBatches, summary));
    batches.chain(disks).chain(open).chain(clock).chain(memory).collect()
}

fn high_memory(setup: &Setup) -> Option<String> {
    let limit = setup.shared.memory.limit_bytes as u64;
    let used = host::own_memory_bytes().filter(|used| rules::is_memory_high(*used, limit))?;
    Some(format!("{} MiB of memory in use, with a limit of {} MiB", used >> 20, limit >> 20))
}

fn faulty_partitions(shards: &[&Counters]) -> BTreeMap<Check, BTreeSet<PartitionId>> {
    let mut by_check: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for shard in shards {
        for fault in shard.replica_faults.read().iter() {
            by_check
                .entry(fault.check)
                .or_default()
                .insert(PartitionId::new(fault.topic, fault.index));
        }

        let mirrors = shard.mirrors.read();
        for (topic, index, progress) in mirrors.iter().flat_map(|mirror| &mirror.partitions) {
            if progress.error.is_some() {
                let has_failed = progress.stage == Stage::Failed;
                let check = if has_failed { Check::MirrorFailed } else { Check::MirrorStalled };
                by_check.entry(check).or_default().insert(PartitionId::new(Uuid(*topic), *index));
            }
        }
    }
    by_check
}

/// Returns the partitions of shard `owner` that have the most traffic, in descending order.
fn busiest_partitions(shards: &[&Counters], owner: usize) -> Vec<PartitionId> {
    let ranked = traffic(&shards[owner].topics.read(), &sent_rates(shards));
    ranked
        .iter()
        .take(BUSIEST_MAX)
        .map(|partition| PartitionId::new(partition.topic, partition.index))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_status::report::ReplicaReport;

    use super::*;
    use crate::metrics::topics::{TopicShare, TopicTally};

    fn shard(cpu_permille: u64, received: &[(i32, i64)], sent: &[(i32, i64)]) -> Counters {
        let replicas = received.iter().map(|&(index, bytes_in_rate)| ReplicaReport {
            index,
            bytes_in_rate,
            ..Default::default()
        });
        let share =
            TopicShare { replicas: replicas.collect(), sent: sent.to_vec(), ..Default::default() };

        let counters = Counters::default();
        counters.cpu_permille.set(cpu_permille);
        counters
            .topics
            .publish(Arc::new(TopicTally { topics: [(Uuid(1), share)].into(), has_traffic: true }));
        counters
    }

    #[test]
    fn a_hot_shard_is_named_with_its_own_active_partitions() {
        let quiet = shard(100, &[(0, 900)], &[(3, 500)]);
        let hot = shard(950, &[(1, 0), (2, 100), (3, 10)], &[]);
        let shards = [&quiet, &hot];

        let [finding] = &of_node(&shards)[..] else { panic!("expected one finding") };
        assert!(finding.summary.contains("shard 1 uses 95% of a core, and the others 10%"));
        assert_eq!(
            busiest_partitions(&shards, 1),
            [PartitionId::new(Uuid(1), 3), PartitionId::new(Uuid(1), 2)]
        );
    }
}
