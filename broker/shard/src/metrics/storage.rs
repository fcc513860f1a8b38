//! Reports what the compressed segments of each topic save, and what limits its retention.

use std::collections::BTreeMap;

use millrace_status::report::{
    DiskLimitReport, ReplicaSaving, RetentionReport, StageReport, StorageReport, TopicStorageReport,
};
use millrace_status::storage::Stage;
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::counters::Counters;
use crate::metrics::outlook;
use crate::setup::Setup;

/// The saved bytes of those replicas of a shard that have any.
pub(crate) type Savings = BTreeMap<PartitionId, u64>;

/// The original bytes of the partitions that a shard leads, by topic and stage of compression.
pub(crate) type StageBytes = BTreeMap<(Uuid, Stage), u64>;

/// Reports the named topics, or all. The work follows the number of reported topics.
pub(super) fn report(
    setup: &Setup,
    shards: &[&Counters],
    names: Option<&[String]>,
) -> StorageReport {
    let view = shards.first().map_or_default(|shard| shard.cluster.read());
    let mut selected = BTreeMap::new();
    match names {
        Some(names) => selected.extend(
            names
                .iter()
                .filter_map(|name| view.image.topic(name))
                .map(|topic| (&*topic.name, topic.id)),
        ),
        None => selected.extend(view.image.topics().map(|topic| (&*topic.name, topic.id))),
    }

    // Topics share their disks, so the outlook needs all of them. Each view computes it only once.
    let outlook = view.outlook.get_or_init(|| outlook::of_topics(setup, &view, shards));
    let tallies: Vec<_> = shards
        .iter()
        .map(|shard| (shard.savings.read(), shard.compression_stages.read()))
        .collect();

    let mut topics = Vec::new();
    for (name, id) in selected {
        let mut topic = TopicStorageReport {
            retention: outlook.get(&id).map(|&(seconds, limit)| RetentionReport {
                limit: limit as i8,
                seconds: i64::try_from(seconds).unwrap_or(i64::MAX),
            }),
            disk_limit: fullest_disk(setup, id),
            ..TopicStorageReport::default()
        };
        for (savings, stages) in &tallies {
            add_shard(&mut topic, id, savings, stages);
        }

        if topic != TopicStorageReport::default() {
            topic.savings.sort_unstable_by_key(|saving| saving.index);
            topics.push(TopicStorageReport { name: name.to_owned(), ..topic });
        }
    }
    StorageReport { topics }
}

fn add_shard(topic: &mut TopicStorageReport, id: Uuid, savings: &Savings, stages: &StageBytes) {
    for (partition, bytes) in
        savings.range(PartitionId::new(id, 0)..=PartitionId::new(id, i32::MAX))
    {
        topic.savings.push(ReplicaSaving { index: partition.index, bytes: *bytes as i64 });
    }

    let from_topic = stages.range((id, Stage::Compressed)..);
    for ((_, stage), bytes) in from_topic.take_while(|((other, _), _)| *other == id) {
        topic.stages.push(StageReport { stage: *stage as i8, bytes: *bytes as i64 });
    }
}

/// Returns the fullest of the disks that may move a topic's start.
fn fullest_disk(setup: &Setup, topic: Uuid) -> Option<DiskLimitReport> {
    let mut fullest: Option<DiskLimitReport> = None;
    for (index, dir) in setup.log_dirs.iter().enumerate() {
        let used =
            setup.shared.limits.disks.with(index, |disk| {
                disk.topics.contains(&topic).then_some(disk.used_permille as i64)
            });
        if let Some(used_permille) = used
            && fullest.as_ref().is_none_or(|other| other.used_permille < used_permille)
        {
            fullest = Some(DiskLimitReport { dir: dir.name.clone(), used_permille });
        }
    }
    fullest
}
