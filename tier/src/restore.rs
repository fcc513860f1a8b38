//! Builds local logs from the store: a whole node after a disaster, or the offloaded segments.
//!
//! A restore can be repeated into an empty directory if it is interrupted. It has four steps:
//!
//! 1. [`Plan::read`] decides what comes back, and lists what is lost.
//! 2. The store gets a new cluster id and generation.
//! 3. Each partition's old leader is fenced, and its directory is written.
//! 4. The metadata is written. Until then no broker starts from the directory.
//!
//! A rehearsal leaves out the second step and the fencing.

mod cutoff;
mod groups;
mod layout;
mod metadata;
mod plan;
mod settings;
mod survey;

pub use groups::MovedOffset;
pub use layout::{Contents, LAYOUT_FILE, Layout};
pub use plan::{Mode, Options, Plan};
pub use survey::Survey;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use millrace_engine::checkpoint_file::{
    LEADER_EPOCH_FILE, LOG_START_FILE, write_epochs, write_offsets,
};
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, PARTITION_METADATA_FILE, write_meta_properties, write_partition_metadata,
};
use millrace_engine::segment::{SNAPSHOT_SUFFIX, TXN_INDEX_SUFFIX, file_name, log_name};
use millrace_engine::{
    AbortedTxn, BatchIter, EndTxn, LeaderEpoch, MetaProperties, Offset, OffsetEntry, ProducerStamp,
    ProducerState, TxnOutcome, end_txn_batch, producer_snapshot,
};
use millrace_io::{StoreErrorKind, WallMs};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_replication::controller::mirror::mirror_of;
use millrace_wire::PartitionId;

use self::groups::Groups;
use crate::cluster::Identity;
use crate::format::{Entry, Index, Manifest};
use crate::partition::empty_batch;
use crate::progress::NEVER;
use crate::task::{Io, Request, concurrently};
use crate::{Error, Result, backup, has_group_state, manifest, read};

/// Leader epochs skip this many values, which the lost part of the cluster's history may have used.
const EPOCH_MARGIN: i32 = 1_000;
/// The most partitions in progress. Each may hold one remote segment in memory.
const PARTITIONS_MAX: usize = 4;
/// How often a partition is read again because a running cluster has replaced its objects.
const REREADS_MAX: usize = 20;

/// A completed restore.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The plan that was executed. Its catalog has the new cluster's id.
    pub plan: Plan,
    /// The partitions, in order.
    pub partitions: Vec<Restored>,
    /// The positions of groups that were moved back.
    pub moved: Vec<MovedOffset>,
    /// How the cluster is placed on its nodes.
    pub layout: Layout,
}

/// One restored partition.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The topic's name.
    pub topic: Arc<str>,
    /// What the store has of the partition. Later records are lost.
    pub manifest: Manifest,
    /// The log end offset, after the markers that end open transactions.
    pub log_end: Offset,
    directory: PathBuf,
    leader_epoch: LeaderEpoch,
    producer_id_max: i64,
    groups: Groups,
    /// The batches after the tier's end.
    tail: Vec<u8>,
}

impl Restored {
    /// Appends a batch of one record, with a new base offset (bytes 0 to 7) and leader epoch (bytes
    /// 12 to 15). Its checksum covers neither.
    fn append(&mut self, batch: &[u8]) {
        self.tail.extend(self.log_end.0.to_be_bytes());
        self.tail.extend(&batch[8..12]);
        self.tail.extend(self.leader_epoch.0.to_be_bytes());
        self.tail.extend(&batch[16..]);
        self.log_end = self.log_end.next();
    }

    async fn write_tail(&self, io: &Io) -> Result<()> {
        io.write_file(self.directory.join(log_name(self.manifest.end)), self.tail.clone()).await
    }

    /// Appends a marker for each open transaction. Only stable records are uploaded, so one that is
    /// not aborted was committed.
    fn end_transactions(&mut self, producers: &ProducerState, aborted: &[AbortedTxn], now: WallMs) {
        let end = self.manifest.end;
        let uploaded_ms =
            self.manifest.entries().next_back().map_or(now.0, |entry| entry.uploaded_ms);

        for (id, producer) in
            producers.iter().filter(|(_, producer)| producer.txn_first_offset.is_some())
        {
            let is_aborted =
                aborted.iter().any(|txn| txn.producer_id == id && txn.last_offset >= end);
            let outcome = if is_aborted { TxnOutcome::Aborted } else { TxnOutcome::Committed };
            let coordinator_epoch = producer.coordinator_epoch.max(0);
            let marker = EndTxn { outcome, coordinator_epoch, timestamp: now.0 };
            let stamp = ProducerStamp { id, epoch: producer.epoch, base_sequence: -1 };
            self.append(&end_txn_batch(stamp, marker));
            self.groups.end_transaction(id, uploaded_ms);
        }
    }
}

/// Plans and executes a restore.
pub async fn run(io: &Io, options: &Options) -> Result<Outcome> {
    execute(io, Plan::read(io, options).await?).await
}

/// Executes a plan. What a running old cluster has added since is restored too.
pub async fn execute(io: &Io, mut plan: Plan) -> Result<Outcome> {
    match plan.options.mode {
        Mode::TakeOver => plan = take_over(io, plan).await?,
        Mode::Rehearsal => plan.catalog.identity.cluster_id = io.uuid().to_string(),
    }

    let surveys = plan.partitions.clone();
    let mut partitions =
        concurrently(PARTITIONS_MAX, surveys, |survey| partition(io, &plan, survey)).await?;
    let now = io.now().wall;
    let moved = move_groups_back(io, &plan, &mut partitions, now).await?;

    let start = |restored: &Restored| OffsetEntry {
        topic: restored.topic.to_string(),
        partition: restored.manifest.prefix.partition.index,
        offset: restored.manifest.start,
    };
    let starts: Vec<OffsetEntry> = partitions.iter().map(start).collect();
    io.write_file(plan.options.root.join(LOG_START_FILE), write_offsets(starts.iter())).await?;

    let layout = Layout::new(&plan, metadata::image(&plan, &partitions, now));
    format(io, &plan, &layout, &plan.options.root).await?;
    if let Some(root) = &plan.options.controller_root {
        let mut layout = layout.clone();
        layout.contents = Contents::Metadata;
        format(io, &plan, &layout, root).await?;
    }
    Ok(Outcome { plan, partitions, moved, layout })
}

/// Makes the store that of a new cluster. The old one can no longer change anything in it.
async fn take_over(io: &Io, mut plan: Plan) -> Result<Plan> {
    plan.partitions.iter().try_for_each(|survey| plan.check_gap(survey))?;
    crate::probe::run(io).await?;

    let old = &plan.catalog.identity;
    let identity =
        Identity { cluster_id: io.uuid().to_string(), generation: old.generation + 1, ..*old };
    identity.write(io, Some(plan.catalog.version.clone())).await?;

    // The old cluster may have written another backup since the plan was read.
    let is_outdated = backup::list(io).await?.last() != Some(&plan.catalog.backup);
    if is_outdated && plan.options.backup.is_none() {
        plan = Plan::read(io, &plan.options).await?;
    }
    plan.catalog.identity = identity;

    let surveys = std::mem::take(&mut plan.partitions);
    plan.partitions =
        concurrently(PARTITIONS_MAX, surveys, |survey| fence(io, &plan, survey)).await?;
    plan.add_findings();
    Ok(plan)
}

/// Commits the new generation, even against an old leader that is still uploading.
async fn fence(io: &Io, plan: &Plan, mut survey: Survey) -> Result<Survey> {
    let generation = plan.catalog.identity.generation;
    let prefix = survey.manifest.prefix;
    let is_without_backup =
        |survey: &Survey| prefix.tier.is_none() && survey.manifest.sequence == 0;
    // The old leader may have begun a backup since the plan. Otherwise there is nothing to fence.
    if is_without_backup(&survey) {
        survey = Survey::read(io, &plan.catalog, survey.topic, prefix).await?;
    }

    while !is_without_backup(&survey) {
        plan.check_gap(&survey)?;
        if survey.manifest.generation > generation {
            return Err(Error::conflict("a later restore has taken over the store"));
        }

        let draft = Manifest { generation, writer: io.random(), ..survey.manifest.clone() };
        let page_entries = usize::MAX;
        match manifest::commit(io, &survey.manifest, draft, page_entries).await {
            Err(error) if error.is(StoreErrorKind::ConditionFailed) => {
                // Another writer has committed first. Retry after a random pause of up to 100 ms.
                io.sleep(io.random() % 100).await;
                survey = Survey::read(io, &plan.catalog, survey.topic, prefix).await?;
            }
            result => return Ok(Survey { manifest: result?, ..survey }),
        }
    }
    Ok(survey)
}

/// The segments that a partition's directory has so far, and the groups in them.
struct Download {
    entries: Vec<Entry>,
    groups: Groups,
}

impl Download {
    fn new(plan: &Plan) -> Self {
        let from_cutoff = plan.cutoff.unwrap_or(NEVER).0..NEVER.0;
        Self { entries: Vec::new(), groups: Groups::new(plan.discarded.with(from_cutoff)) }
    }

    /// Makes `directory` hold the local segments of `survey`, and returns the last entry's index.
    async fn complete(
        &mut self,
        io: &Io,
        plan: &Plan,
        survey: &Survey,
        directory: &Path,
    ) -> Result<Index> {
        let Survey { topic, manifest, unnamed_from, .. } = survey;
        let local_start = match (manifest.prefix.tier, plan.options.mode) {
            (None, _) => manifest.start,
            // The node will read the stored manifest, which a rehearsal does not correct.
            (Some(_), Mode::Rehearsal) => unnamed_from.unwrap_or(manifest.end),
            (Some(_), Mode::TakeOver) => manifest.end,
        };
        let entries: Vec<Entry> = manifest.entries_from(local_start).copied().collect();

        // A rewritten backup may lack the tombstones for the records that were downloaded.
        if !entries.starts_with(&self.entries) {
            io.file(directory, Request::Remove(directory.to_owned())).await?;
            *self = Self::new(plan);
        }
        io.file(directory, Request::MakeDir(directory.to_owned())).await?;

        for entry in entries.into_iter().skip(self.entries.len()) {
            let (aborted, batches) =
                write_segment(io, manifest, entry, entry.end, directory).await?;
            if has_group_state(topic) {
                self.groups.replay(topic, &batches, &aborted);
            }
            self.entries.push(entry);
        }
        read::last_index(io, manifest).await
    }
}

/// Downloads a partition's local segments. A rehearsal fences no leader, so compaction and uploads
/// replace objects meanwhile. It then continues with the newer manifest, which it leaves in `survey`.
async fn download_current(
    io: &Io,
    plan: &Plan,
    survey: &mut Survey,
    directory: &Path,
) -> Result<(Groups, Index)> {
    let mut download = Download::new(plan);
    for _ in 0..REREADS_MAX {
        let error = match download.complete(io, plan, survey, directory).await {
            Err(error) if error.is_damage() && plan.options.mode == Mode::Rehearsal => error,
            result => return Ok((download.groups, result?)),
        };

        let topic = Arc::clone(&survey.topic);
        let current = Survey::read(io, &plan.catalog, topic, survey.manifest.prefix).await?;
        // The plan has not reported a loss that appears only now.
        if current.manifest.version == survey.manifest.version || current.is_shortened {
            return Err(error);
        }
        *survey = current;
    }
    Err(Error::conflict(format!(
        "the cluster replaces the objects of {} faster than they are downloaded; rehearse from a \
         copy of the store, or leave the topic out with --exclude",
        survey.name()
    )))
}

/// Writes one partition's directory. A tiered log starts empty at the tier's end, a compacted one
/// is downloaded, and any other is empty.
async fn partition(io: &Io, plan: &Plan, mut survey: Survey) -> Result<Restored> {
    let directory = plan.options.root.join(survey.name());
    let (groups, last) = download_current(io, plan, &mut survey, &directory).await?;

    let Survey { topic, manifest, .. } = survey;
    let PartitionId { topic: topic_id, index } = manifest.prefix.partition;
    io.write_file(directory.join(PARTITION_METADATA_FILE), write_partition_metadata(topic_id))
        .await?;
    io.write_file(directory.join(LEADER_EPOCH_FILE), write_epochs(&manifest.epochs)).await?;

    let producers = producer_snapshot::decode(&last.producers)
        .map_err(|error| Error::corrupt(&manifest.prefix.to_string(), error))?;
    io.write_file(directory.join(file_name(manifest.end, SNAPSHOT_SUFFIX)), last.producers).await?;

    let backup_epoch =
        plan.catalog.image.partition(&topic, index).map_or(0, |partition| partition.leader_epoch);
    let mut restored = Restored {
        log_end: manifest.end,
        leader_epoch: LeaderEpoch(
            backup_epoch.max(manifest.leader_epoch.0).saturating_add(EPOCH_MARGIN),
        ),
        producer_id_max: producers.iter().last().map_or(-1, |(id, _)| id.0),
        tail: Vec::new(),
        topic,
        manifest,
        directory,
        groups,
    };
    // A mirrored log gets its markers from the source, at the source's offsets.
    if mirror_of(&plan.catalog.image, &restored.topic).is_none() {
        restored.end_transactions(&producers, &last.aborted, io.now().wall);
    }
    restored.write_tail(io).await?;
    Ok(restored)
}

/// Appends the records that move groups back to the restored data, and returns the moves.
async fn move_groups_back(
    io: &Io,
    plan: &Plan,
    partitions: &mut [Restored],
    now: WallMs,
) -> Result<Vec<MovedOffset>> {
    let logs = partitions
        .iter()
        .map(|Restored { manifest, .. }| {
            (manifest.prefix.partition, manifest.start.0..manifest.end.0)
        })
        .collect();

    let mut moved = Vec::new();
    for partition in partitions {
        let moves =
            std::mem::take(&mut partition.groups).move_back(&plan.catalog.image, &logs, now);
        if moves.is_empty() {
            continue;
        }
        for (offset, batch) in moves {
            partition.append(&batch);
            moved.push(offset);
        }
        partition.write_tail(io).await?;
    }
    Ok(moved)
}

/// Completes a directory for a node without `node.id`. Any other node adapts it when it starts.
async fn format(io: &Io, plan: &Plan, layout: &Layout, root: &Path) -> Result<()> {
    let brokers = layout.brokers(None);
    let properties = MetaProperties {
        cluster_id: plan.catalog.identity.cluster_id.clone(),
        node_id: brokers[0].0,
        directory_id: None,
    };
    io.write_file(root.join(META_PROPERTIES_FILE), write_meta_properties(&properties)).await?;

    if layout.contents != Contents::Partitions {
        let directory = root.join(METADATA_DIRECTORY);
        io.file(&directory, Request::MakeDir(directory.clone())).await?;
        let log = layout.log(&brokers, io.now().wall);
        io.write_file(directory.join(log_name(Offset(0))), log).await?;
    }
    io.write_file(root.join(LAYOUT_FILE), layout.encode(io.now().wall)).await
}

/// Writes the offsets below `local_start` into a stopped replica's directory. The newest come
/// first, so that an interruption leaves a log without a gap.
pub async fn download(
    io: &Io,
    manifest: &Manifest,
    local_start: Offset,
    directory: &Path,
) -> Result<()> {
    if local_start <= manifest.start {
        return Ok(());
    }

    let epochs = io.read_file(&directory.join(LEADER_EPOCH_FILE)).await?;
    let epochs = millrace_engine::checkpoint_file::read_epochs(&epochs).unwrap_or_default();
    if manifest.common_end(&epochs, local_start) < local_start {
        return Err(Error::conflict(format!(
            "{} does not continue the tier; start the node, let it rejoin the ISR, and try again",
            directory.display()
        )));
    }

    let entries: Vec<Entry> =
        manifest.entries().rev().filter(|entry| entry.id.base < local_start).copied().collect();
    for entry in entries {
        write_segment(io, manifest, entry, entry.end.min(local_start), directory).await?;
    }
    Ok(())
}

/// Writes an entry's offsets below `end` as a segment. A broker rebuilds its indexes. Returns the
/// aborted transactions and the batches.
async fn write_segment(
    io: &Io,
    manifest: &Manifest,
    entry: Entry,
    end: Offset,
    directory: &Path,
) -> Result<(Vec<AbortedTxn>, bytes::Bytes)> {
    let (index, mut batches) = read::entry(io, manifest.prefix, entry).await?;

    let mut base = entry.id.base;
    let mut reached = entry.id.base;
    let mut length = 0;
    for batch in BatchIter::new(&batches).take_while(|batch| batch.header.next_offset() <= end) {
        base = base.min(batch.header.base_offset);
        reached = batch.header.next_offset();
        length += batch.bytes.len();
    }
    batches.truncate(length);

    if reached < end {
        // Recovery would take a gap at the end of a segment for a lost tail.
        batches.extend(empty_batch(manifest, end.plus(-1)));
    }

    let txn_index: Vec<u8> = index
        .aborted
        .iter()
        .filter(|txn| txn.last_offset < end)
        .flat_map(AbortedTxn::encode)
        .collect();
    if !txn_index.is_empty() {
        io.write_file(directory.join(file_name(base, TXN_INDEX_SUFFIX)), txn_index).await?;
    }

    let batches = bytes::Bytes::from(batches);
    io.write_file(directory.join(log_name(base)), batches.clone()).await?;
    Ok((index.aborted, batches))
}
