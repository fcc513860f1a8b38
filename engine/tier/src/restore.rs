//! Builds local logs from the store: a whole node after a disaster, or the offloaded segments.
//!
//! A restore has three steps, and can be repeated into an empty directory if it is interrupted:
//!
//! 1. [`take_over`] gives the store a new cluster id and generation.
//! 2. [`partition`] fences the old leader of one partition, and writes its directory.
//! 3. [`finish`] writes the metadata log. Until then no broker starts from the directory.

mod groups;
mod metadata;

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
    AbortedTxn, BatchBuilder, BatchIter, BatchSpec, EndTxn, LeaderEpoch, MetaProperties, Offset,
    OffsetEntry, ProducerStamp, TxnOutcome, end_txn_batch, producer_snapshot,
};
use millrace_io::StoreErrorKind;
use millrace_quorum::METADATA_DIRECTORY;

use self::groups::Commits;
use crate::cluster::Identity;
use crate::format::{Entry, Manifest, Prefix};
use crate::inspect::Catalog;
use crate::task::{Io, Request};
use crate::{Error, Result, manifest, read};

/// The id of the restored node.
pub const NODE_ID: i32 = 1;
/// Leader epochs skip this many values, which the lost part of the cluster's history may have used.
const EPOCH_MARGIN: i32 = 1_000;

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
    commits: Commits,
    /// The batches after the tier's end.
    tail: Vec<u8>,
}

impl Restored {
    /// Appends a batch. Its checksum covers neither the offset nor the epoch.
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
}

/// Makes the store that of a new cluster. The old one can no longer back up or purge anything.
pub async fn take_over(io: &Io, old: &Catalog) -> Result<Catalog> {
    crate::probe::run(io).await?;
    let identity = Identity {
        cluster_id: io.uuid().to_string(),
        generation: old.identity.generation + 1,
        ..old.identity
    };
    identity.write(io, Some(old.version.clone())).await?;
    Ok(Catalog { identity, ..Catalog::read(io).await? })
}

/// Restores one partition into the log directory `root`. A tiered log starts empty at the tier's
/// end, a compacted one is downloaded, and any other is empty.
pub async fn partition(
    io: &Io,
    catalog: &Catalog,
    (topic, prefix): (Arc<str>, Prefix),
    root: &Path,
) -> Result<Restored> {
    let (topic_id, index) = prefix.partition;
    let manifest = fence(io, catalog, prefix).await?;
    let directory = root.join(format!("{topic}-{index}"));
    io.file(&directory, Request::MakeDir(directory.clone())).await?;
    io.write_file(directory.join(PARTITION_METADATA_FILE), write_partition_metadata(topic_id))
        .await?;
    io.write_file(directory.join(LEADER_EPOCH_FILE), write_epochs(&manifest.epochs)).await?;
    let mut commits = Commits::default();
    let entries: Vec<Entry> =
        manifest.entries().filter(|_| prefix.tier.is_none()).copied().collect();
    for entry in entries {
        let (aborted, batches) = write_segment(io, &manifest, entry, entry.end, &directory).await?;
        commits.replay(&topic, &batches, &aborted);
    }
    let last = read::last_index(io, &manifest).await?;
    let producers = producer_snapshot::decode(&last.producers)
        .map_err(|why| Error::corrupt(&prefix.to_string(), why))?;
    io.write_file(directory.join(file_name(manifest.end, SNAPSHOT_SUFFIX)), last.producers).await?;
    let known = catalog.image.partition(&topic, index).map_or(0, |it| it.leader_epoch);
    let mut restored = Restored {
        log_end: manifest.end,
        leader_epoch: LeaderEpoch(known.max(manifest.leader_epoch.0).saturating_add(EPOCH_MARGIN)),
        producer_id_max: producers.iter().last().map_or(-1, |(id, _)| id.0),
        tail: Vec::new(),
        topic,
        manifest,
        directory,
        commits,
    };
    // Only stable records are uploaded, so an open transaction that is not aborted was committed.
    for (id, producer) in producers.iter().filter(|(_, it)| it.txn_first_offset.is_some()) {
        let is_aborted = last
            .aborted
            .iter()
            .any(|txn| txn.producer_id == id && txn.last_offset >= restored.manifest.end);
        let outcome = if is_aborted { TxnOutcome::Aborted } else { TxnOutcome::Committed };
        let marker = EndTxn {
            outcome,
            coordinator_epoch: producer.coordinator_epoch.max(0),
            timestamp: io.now().wall.0,
        };
        restored.append(&end_txn_batch(
            ProducerStamp { id, epoch: producer.epoch, base_sequence: -1 },
            marker,
        ));
    }
    restored.write_tail(io).await.map(|()| restored)
}

/// Commits the new generation, even against an old leader that is still uploading.
async fn fence(io: &Io, catalog: &Catalog, prefix: Prefix) -> Result<Manifest> {
    let generation = catalog.identity.generation;
    loop {
        let current = catalog.manifest(io, prefix).await?;
        if current.generation > generation {
            return Err(Error::conflict("a later restore has taken over the store"));
        }
        if current.version.is_none() && prefix.tier.is_none() {
            return Ok(current);
        }
        let draft = Manifest { generation, writer: io.random(), ..current.clone() };
        match manifest::commit(io, &current, draft, usize::MAX).await {
            Err(error) if error.is(StoreErrorKind::ConditionFailed) => {
                io.sleep(io.random() % 100).await;
            }
            result => return result,
        }
    }
}

/// Completes a restore for a cluster of `nodes` nodes. Topics without partitions in `partitions`
/// are left out. Returns the number of group offsets that were moved back to the end of their log.
pub async fn finish(
    io: &Io,
    catalog: &Catalog,
    partitions: &mut [Restored],
    nodes: usize,
    root: &Path,
) -> Result<usize> {
    let ends = partitions
        .iter()
        .map(|it| ((it.topic.to_string(), it.manifest.prefix.partition.1), it.manifest.end))
        .collect();
    let mut moved = 0;
    for partition in &mut *partitions {
        let batches = std::mem::take(&mut partition.commits).clamp(&ends, io.now().wall);
        for batch in &batches {
            partition.append(batch);
        }
        if !batches.is_empty() {
            partition.write_tail(io).await?;
        }
        moved += batches.len();
    }
    let start = |it: &Restored| OffsetEntry {
        topic: it.topic.to_string(),
        partition: it.manifest.prefix.partition.1,
        offset: it.manifest.start,
    };
    let starts: Vec<OffsetEntry> = partitions.iter().map(start).collect();
    io.write_file(root.join(LOG_START_FILE), write_offsets(starts.iter())).await?;
    let directory = root.join(METADATA_DIRECTORY);
    io.file(&directory, Request::MakeDir(directory.clone())).await?;
    let properties = MetaProperties {
        cluster_id: catalog.identity.cluster_id.clone(),
        node_id: NODE_ID,
        directory_id: None,
    };
    io.write_file(root.join(META_PROPERTIES_FILE), write_meta_properties(&properties)).await?;
    let log = metadata::log(catalog, partitions, nodes, io.now().wall);
    io.write_file(directory.join(log_name(Offset(0))), log).await.map(|()| moved)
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
        manifest.entries().rev().filter(|it| it.id.base < local_start).copied().collect();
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
    let (mut base, mut reached, mut length) = (entry.id.base, entry.id.base, 0);
    for batch in BatchIter::new(&batches).take_while(|it| it.header.next_offset() <= end) {
        (base, reached) = (base.min(batch.header.base_offset), batch.header.next_offset());
        length += batch.bytes.len();
    }
    batches.truncate(length);
    if reached < end {
        // Recovery would take a gap at the end of a segment for a lost tail.
        let base_offset = end.plus(-1);
        let leader_epoch = manifest.epochs.epoch_of(base_offset).unwrap_or(LeaderEpoch::NONE);
        let mut empty =
            BatchBuilder::new(BatchSpec { base_offset, leader_epoch, ..BatchSpec::default() });
        empty.keep_last_offset_delta(0);
        batches.extend(empty.build().expect("an uncompressed batch always builds"));
    }
    let ended: Vec<u8> = index
        .aborted
        .iter()
        .filter(|txn| txn.last_offset < end)
        .flat_map(AbortedTxn::encode)
        .collect();
    if !ended.is_empty() {
        io.write_file(directory.join(file_name(base, TXN_INDEX_SUFFIX)), ended).await?;
    }
    let batches = bytes::Bytes::from(batches);
    io.write_file(directory.join(log_name(base)), batches.clone()).await?;
    Ok((index.aborted, batches))
}
