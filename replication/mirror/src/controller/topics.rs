//! Builds the records that make mirrored topics and their partitions follow the source.
//!
//! A mirrored batch keeps the source's leader epoch. The partition's own epoch is kept above all of
//! those, because consumers ignore metadata that is older than a record which they have read, and
//! because the epochs in a log must keep increasing after a promotion.

use std::collections::BTreeMap;

use millrace_replication::controller::mirror::{NAME, add_partitions};
use millrace_replication::controller::{Context, Mode, NewTopic, create_topics, tier};
use millrace_replication::image::Partition;
use millrace_replication::placement::drained_nodes;
use millrace_replication::random::Random;
use millrace_replication::record::PartitionRecord;
use millrace_replication::{Image, Record};
use millrace_wire::Uuid;

use crate::protocol::{Discovery, Progress, Stage};
use crate::topic::{FAILED, SOURCE_ID, TIER_SETTINGS, topic_setting};
use crate::{Mirror, MirroredTopic, SourceTopic};

/// How many elections the source can have before the partition's epoch must be raised again.
const EPOCH_MARGIN: i32 = 10;
/// No epoch is raised above this, which leaves room for this cluster's own elections.
const EPOCH_MAX: i32 = i32::MAX - (1 << 24);
/// The stored reason for a partition's failure is cut to this length.
const REASON_CHARS_MAX: usize = 1_000;

fn epoch_above(source_epoch: i32) -> i32 {
    source_epoch.saturating_add(EPOCH_MARGIN).clamp(0, EPOCH_MAX)
}

/// Creates and changes topics. The reasons for those that fail are added to `discovery`.
pub(super) fn follow(
    context: &Context<'_>,
    mirror: &Mirror,
    Discovery { topics, errors, .. }: &mut Discovery,
    random: &mut Random,
) -> Vec<Record> {
    let image = context.image;
    let (existing, new): (Vec<_>, Vec<_>) =
        topics.iter().partition(|source| image.topic(&source.name).is_some());
    let requests: Vec<_> =
        new.iter().map(|source| new_topic(image, mirror, source, random)).collect();
    // No mutation quota applies to a mirror, so the meter allows everything.
    let decision = create_topics(context, &requests, Mode::Apply, &mut |_| true);

    let mut records = decision.records;
    let mut epochs = BTreeMap::new();
    for (source, created) in new.iter().zip(decision.responses) {
        let name = &source.name;
        match created {
            Ok(created) => {
                epochs.insert(created.id, source.leader_epoch);
                records.push(topic_setting(name, NAME, Some(mirror.name.clone())));
                records.push(topic_setting(name, SOURCE_ID, Some(Uuid(source.id).to_string())));
            }
            Err(refusal) => errors.push(format!("topic {name} cannot be created: {refusal}")),
        }
    }

    for source in existing {
        let mirrored = MirroredTopic::named(image, &mirror.name, &source.name);
        // A local topic of that name, or a copy of an earlier source topic, is left unchanged.
        let Some(mirrored) = mirrored.filter(|copy| copy.is_copy_of(Uuid(source.id))) else {
            continue;
        };
        epochs.insert(mirrored.topic.id, source.leader_epoch);
        records.extend(mirrored.setting_changes(source));
        if mirrored.lacks_partitions(source)
            && let Err(refusal) =
                add_partitions(context, &source.name, source.partitions, &mut records)
        {
            errors.push(format!("topic {} cannot get its new partitions: {refusal}", source.name));
        }
    }

    // New partitions start above the source's leader epoch, with a margin for its next elections.
    for record in &mut records {
        if let Record::Partition(partition) = record {
            partition.leader_epoch = epoch_above(epochs[&partition.topic_id]);
        }
    }
    records
}

/// Builds the request that creates the copy of a source topic, adapted to this cluster.
fn new_topic(
    image: &Image,
    mirror: &Mirror,
    source: &SourceTopic,
    random: &mut Random,
) -> NewTopic {
    // A broker that is only restarting counts, so that it does not lower the factor for good.
    let drained = drained_nodes(image);
    let brokers = image.brokers().filter(|broker| {
        !broker.endpoints.is_empty() && !broker.is_cordoned() && !drained.contains(&broker.id)
    });
    // No cluster has enough brokers to overflow the factor.
    let factor = i16::try_from(source.replicas.min(brokers.count()).max(1)).unwrap_or(1);
    let has_store = image.brokers().all(|broker| broker.features.contains(&tier::feature()));
    let settings = source
        .settings
        .iter()
        .filter(|(name, _)| has_store || !TIER_SETTINGS.contains(&name.as_str()));

    NewTopic {
        name: source.name.clone(),
        id: random.uuid(),
        partitions: source.partitions,
        replication_factor: mirror.settings.replication_factor.unwrap_or(factor),
        assignments: Vec::new(),
        configs: settings.map(|(name, value)| (name.clone(), Some(value.clone()))).collect(),
    }
}

/// Stores the failures that leaders report, and raises the epochs that they wait for.
pub(super) fn partition_changes(
    image: &Image,
    mirror: &Mirror,
    partitions: &[(u128, i32, Progress)],
) -> Vec<Record> {
    if !mirror.state.is_following() {
        return Vec::new();
    }

    partitions
        .iter()
        .filter(|(.., progress)| {
            progress.stage == Stage::Failed || progress.awaited_epoch.is_some()
        })
        .filter_map(|(topic_id, index, progress)| {
            partition_change(image, mirror, Uuid(*topic_id), *index, progress)
        })
        .collect()
}

/// Returns the record that one partition's report calls for. A stale report has none.
fn partition_change(
    image: &Image,
    mirror: &Mirror,
    topic_id: Uuid,
    index: i32,
    progress: &Progress,
) -> Option<Record> {
    let topic = image.topic_by_id(topic_id)?;
    let mirrored = MirroredTopic::named(image, &mirror.name, &topic.name)?;
    let partition = topic.partition(index)?;
    if partition.leader_epoch != progress.leader_epoch {
        return None;
    }

    if progress.stage == Stage::Failed && mirrored.failure(index).is_none() {
        let reason = progress.error.as_ref()?.chars().take(REASON_CHARS_MAX).collect();
        return Some(topic_setting(&topic.name, &format!("{FAILED}{index}"), Some(reason)));
    }

    let epoch = epoch_above(progress.awaited_epoch?);
    (epoch > partition.leader_epoch).then(|| with_epoch(topic.id, partition.clone(), epoch))
}

/// Replaces the partition's whole record, because a change record raises the epoch only by one.
fn with_epoch(topic_id: Uuid, partition: Partition, leader_epoch: i32) -> Record {
    Record::Partition(PartitionRecord {
        partition_id: partition.index,
        topic_id,
        replicas: partition.replicas,
        directories: partition.directories,
        isr: partition.isr,
        removing_replicas: partition.removing_replicas,
        adding_replicas: partition.adding_replicas,
        leader: partition.leader,
        leader_epoch,
        partition_epoch: partition.partition_epoch.wrapping_add(1),
        leader_recovery_state: partition.leader_recovery_state,
        eligible_leader_replicas: Some(partition.eligible_leader_replicas)
            .filter(|ids| !ids.is_empty()),
        last_known_elr: Some(partition.last_known_elr).filter(|ids| !ids.is_empty()),
    })
}
