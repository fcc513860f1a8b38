//! Reads a store without a broker and without changing it.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_engine::{BatchIter, Offset};
use millrace_properties::split_list;
use millrace_replication::controller::tier;
use millrace_replication::{BrokerId, Image};
use millrace_wire::PartitionId;

use crate::backup::{self, Backup, BackupId};
use crate::cluster::Identity;
use crate::format::{Entry, Manifest, ObjectId, Prefix};
use crate::task::Io;
use crate::{Error, Result, manifest, read};

/// The cluster that a store describes.
#[derive(Clone, Debug)]
pub struct Catalog {
    /// The store's identity.
    pub identity: Identity,
    pub(crate) version: String,
    /// The backup of the metadata that was read.
    pub backup: BackupId,
    /// Its content.
    pub image: Arc<Image>,
}

impl Catalog {
    /// Reads the identity and the newest metadata.
    pub async fn read(io: &Io) -> Result<Self> {
        Self::read_backup(io, None).await
    }

    /// Reads the identity and the `chosen` backup of the metadata, or else the newest.
    pub async fn read_backup(io: &Io, chosen: Option<BackupId>) -> Result<Self> {
        let (identity, version) = Identity::read(io).await?;
        let id = chosen.or(backup::list(io).await?.pop());
        let id =
            id.ok_or_else(|| Error::conflict("the store has no backup of the metadata yet"))?;

        let Backup { image, .. } = Backup::read(io, id).await.map_err(|mut error| {
            if error.is_damage() {
                error.message += "; `millrace tier backups` lists those that can be restored";
            }
            error
        })?;
        Ok(Self { identity, version, backup: id, image })
    }

    /// Returns the ids of the brokers that are registered or have replicas, in order.
    pub(crate) fn broker_ids(&self) -> Vec<BrokerId> {
        let partitions = self.image.topics().flat_map(|topic| topic.partitions());
        let mut ids: BTreeSet<_> =
            partitions.flat_map(|partition| partition.replicas.iter().copied()).collect_tree();
        ids.extend(self.image.brokers().map(|broker| broker.id));
        ids.into_iter().collect()
    }

    /// Returns the number of nodes that the cluster had, or was still waiting for after a restore.
    pub(crate) fn nodes(&self) -> usize {
        let factors = self
            .image
            .topics()
            .flat_map(|topic| topic.partitions())
            .map(millrace_replication::image::Partition::replication_factor);
        factors.fold(self.image.brokers().count().max(1), usize::max)
    }

    /// Returns the topic's name and the prefix of every partition, in order.
    pub fn partitions(&self) -> Vec<(Arc<str>, Prefix)> {
        let all = self.image.topics().flat_map(|topic| {
            let tier = tier::tier_id(&self.image, &topic.name);
            topic.partitions().map(move |partition| {
                (
                    Arc::clone(&topic.name),
                    Prefix { partition: PartitionId::new(topic.id, partition.index), tier },
                )
            })
        });
        all.collect()
    }

    /// Returns whether the store may have a partition's records. The backup of a topic that is no
    /// longer compacted is outdated, and counts as absent.
    pub(crate) fn has_records(&self, prefix: Prefix) -> bool {
        let topic = self.image.topic_by_id(prefix.partition.topic);
        let policy =
            topic.and_then(|topic| self.image.topic_config(&topic.name)?.get("cleanup.policy"));
        let is_compacted = policy.is_none_or(|policy| split_list(policy).contains(&"compact"));
        prefix.tier.is_some()
            || topic.is_none_or(|topic| crate::is_backed_up(&topic.name, is_compacted))
    }

    /// Reads a partition's manifest.
    pub async fn manifest(&self, io: &Io, prefix: Prefix) -> Result<Manifest> {
        if !self.has_records(prefix) {
            return Ok(Manifest::absent(prefix));
        }
        let manifest = manifest::load(io, prefix, &[]).await?;
        // The listing fails if the partition's objects prove that its manifest was lost.
        if manifest.version.is_none() {
            manifest::list_current(io, &manifest).await?;
        }
        Ok(manifest)
    }
}

/// The findings about one partition.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// What is corrupt or missing.
    pub damage: Vec<String>,
    /// The objects and unfinished uploads that the manifest does not name. They are harmless, and
    /// include uploads in progress.
    pub orphans: Vec<String>,
}

/// Downloads and checks everything that a manifest names. The cluster may be running.
pub async fn verify(io: &Io, manifest: &Manifest) -> Result<Findings> {
    let prefix = manifest.prefix;
    let entries: Vec<Entry> = manifest.entries().copied().collect();
    let mut damaged = Vec::new();
    for entry in entries {
        match verify_entry(io, prefix, entry).await {
            Err(error) if error.is_damage() => damaged.push((entry.id, error.message)),
            result => result?,
        }
    }

    let keys = io.list(&prefix.to_string()).await?;
    // Retention may have deleted entries meanwhile, and uploads have added others.
    let latest = manifest::load(io, prefix, &manifest.pages).await?;
    damaged.retain(|(id, _)| latest.names(*id));
    let mut damage: Vec<String> = damaged.into_iter().map(|(_, message)| message).collect();
    if let Err(error) = manifest::check_current(&latest, &keys) {
        damage.push(error.message);
    }

    let mut orphans = keys;
    orphans.retain(|key| ObjectId::of_key(key).is_some_and(|id| !latest.names(id)));
    let uploads = io.uploads(&prefix.to_string()).await?;
    orphans.extend(uploads.into_iter().map(|(key, _)| key));
    Ok(Findings { damage, orphans })
}

/// Downloads an entry, and checks the order, the checksums and the total size of its batches.
pub(crate) async fn verify_entry(io: &Io, prefix: Prefix, entry: Entry) -> Result<()> {
    let (_, bytes) = read::entry(io, prefix, entry).await?;

    let mut batches = BatchIter::new(&bytes);
    let end = batches.try_fold(Offset(0), |end, batch| {
        let is_next = batch.header.base_offset >= end && batch.header.next_offset() > entry.id.base;
        (is_next && batch.has_valid_crc()).then(|| batch.header.next_offset())
    });

    if end.is_none_or(|end| end > entry.end) || batches.position() != entry.bytes as usize {
        return Err(Error::corrupt(
            &entry.batches_key(prefix),
            "its batches do not match the manifest",
        ));
    }
    Ok(())
}
