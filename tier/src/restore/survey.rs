//! Finds out what the store really has of a partition.
//!
//! A copy of a live bucket is not of one instant: a manifest may name objects that were not copied,
//! or be older than its objects. The survey takes every complete entry that continues the log,
//! whether or not the manifest names it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_engine::{BatchIter, EpochEntry, Offset};

use crate::format::{Entry, INDEX, Manifest, ObjectId, PAGE, PROVISIONAL, Page, Prefix};
use crate::inspect::Catalog;
use crate::task::Io;
use crate::{Error, Result, manifest, read};

/// What a restore brings back of one partition.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The restored entries, with the version of the stored manifest. Later records are lost.
    pub manifest: Manifest,
    /// How that differs from the stored manifest.
    pub(super) findings: Vec<String>,
    /// The first offset of the entries that the stored manifest does not name.
    pub(super) unnamed_from: Option<Offset>,
    /// Whether the log ends before records that had been uploaded.
    pub(super) is_shortened: bool,
    /// Whether complete entries lie beyond a gap, and would be deleted.
    pub(super) discards_entries: bool,
}

impl Survey {
    /// Reads a partition's manifest, and rebuilds it in memory if it disagrees with the objects.
    pub(super) async fn read(
        io: &Io,
        catalog: &Catalog,
        topic: Arc<str>,
        prefix: Prefix,
    ) -> Result<Self> {
        let mut survey = Self {
            topic,
            manifest: Manifest::absent(prefix),
            findings: Vec::new(),
            unnamed_from: None,
            is_shortened: false,
            discards_entries: false,
        };
        if !catalog.has_records(prefix) {
            return Ok(survey);
        }

        // A leader that is still running may commit between the two reads.
        let mut keys = BTreeSet::new();
        for attempt in 0..super::REREADS_MAX {
            let previous = survey.manifest.version.take();
            survey.manifest = load_existing(io, prefix).await?;
            keys = io.list(&prefix.to_string()).await?.into_iter().collect_tree();
            remove_damaged_end(io, &survey.manifest, &mut keys).await?;
            if is_consistent(&survey.manifest, &keys) {
                return Ok(survey);
            }
            // Only a manifest that stays the same proves that the store is damaged.
            if attempt > 0 && survey.manifest.version == previous {
                break;
            }
        }

        survey.rebuild(io, &keys).await?;
        Ok(survey)
    }

    pub(super) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.manifest.prefix.partition.index)
    }

    /// Replaces the manifest's entries by the longest run that the listed `keys` allow.
    async fn rebuild(&mut self, io: &Io, keys: &BTreeSet<String>) -> Result<()> {
        const ORDINARY_ENTRY: bool = false;
        const PROVISIONAL_ENTRY: bool = true;

        let stored = self.manifest.clone();
        let prefix = stored.prefix;
        let mut ids: BTreeSet<_> = keys.iter().filter_map(|key| ObjectId::of_key(key)).collect();
        // These objects were removed from the end of the log, and are waiting for their deletion.
        ids.retain(|id| id.base < stored.end || id.sequence > stored.sequence);
        let (provisional, ordinary): (BTreeSet<_>, BTreeSet<_>) =
            ids.iter().partition(|id| keys.contains(&prefix.object(**id, PROVISIONAL)));
        let named: BTreeMap<Offset, Entry> =
            stored.entries().map(|entry| (entry.id.base.max(stored.start), *entry)).collect();

        let first_object = if stored.version.is_none() { ids.first() } else { None };
        self.manifest.reset(first_object.map_or(stored.start, |id| id.base));
        self.manifest.sequence = ids.iter().map(|id| id.sequence).fold(stored.sequence, i64::max);
        if let Some(id) = first_object.filter(|id| id.base > Offset(0)) {
            self.report(&format!("it is unknown whether it had records below offset {}", id.base));
        }

        // Each round extends the log by the stored manifest's next entry, or else by an object that
        // the manifest does not name, or else across a gap.
        loop {
            let end = self.manifest.end;
            let mut later = named.range(end..).map(|(base, entry)| (*base, *entry));
            let complete = later.find(|(_, entry)| exists(prefix, entry, keys));
            if let Some((_, entry)) = complete.filter(|(base, _)| *base == end) {
                self.push(entry);
                continue;
            }

            // An ordinary entry replaces the provisional ones, and never follows them.
            let is_tail = named.range(end.next()..).all(|(_, entry)| entry.is_provisional);
            if self.push_unnamed(io, &ordinary, ORDINARY_ENTRY).await?
                || is_tail && self.push_unnamed(io, &provisional, PROVISIONAL_ENTRY).await?
            {
                continue;
            }

            let Some(resumed) = self.next_complete(&ids, keys) else { break };
            let missing = if complete.is_some() { named.get(&end) } else { None };
            if !self.bridge_gap(missing, resumed) {
                self.discards_entries = true;
                break;
            }
        }

        // A log continues from the index of its last entry.
        while let Some(last) = self.manifest.recent.pop_if(|last| !exists(prefix, last, keys)) {
            self.manifest.end = last.id.base;
        }

        let end = self.manifest.end;
        self.manifest.epochs.truncate_from_end(end);
        self.is_shortened = end < stored.end || ids.last().is_some_and(|id| id.base > end);
        if self.is_shortened {
            self.report(&format!(
                "uploaded offsets from {end} on are lost: objects are missing or corrupt"
            ));
        }
        if let Some(from) = self.unnamed_from {
            self.report(&format!(
                "its manifest is rebuilt from the objects, from offset {from} on"
            ));
        }
        Ok(())
    }

    /// Returns the first offset after a gap at which an entry has all its objects.
    fn next_complete(&self, ids: &BTreeSet<ObjectId>, keys: &BTreeSet<String>) -> Option<Offset> {
        let Manifest { prefix, end, .. } = self.manifest;
        let sealed_end = self.manifest.sealed_end();

        let mut later = ids.range(ObjectId { base: end, sequence: 0, nonce: 0 }..);
        let complete = later.find(|id| {
            let has = |suffix| keys.contains(&prefix.object(**id, suffix));
            id.base > end && has(PROVISIONAL)
                || id.base > sealed_end && has(id.batches_suffix()) && has(INDEX)
        });
        complete.map(|id| id.base)
    }

    /// Compares the log's end with the one that its leader has reported. Nothing else reveals that a
    /// partition's manifest and objects are all missing, or were all copied earlier than the rest.
    pub(super) fn check_end(&mut self, reported: Offset) {
        let end = self.manifest.end;
        if end < reported && !self.is_shortened {
            self.is_shortened = true;
            self.report(&format!(
                "the uploaded offsets {end} to {} are lost: this copy of the store lacks them",
                reported.plus(-1)
            ));
        }
    }

    fn push(&mut self, entry: Entry) {
        self.manifest.recent.push(entry);
        self.manifest.end = entry.end;
    }

    /// Continues with the newest intact object that has the next offset. Returns false if there is
    /// none.
    async fn push_unnamed(
        &mut self,
        io: &Io,
        ids: &BTreeSet<ObjectId>,
        is_provisional: bool,
    ) -> Result<bool> {
        let end = self.manifest.end;
        let base = if is_provisional { end } else { self.manifest.sealed_end() };
        let at_or_before =
            ids.range(..=ObjectId { base, sequence: i64::MAX, nonce: u64::MAX }).rev();
        // Only the first entry may begin below the log start.
        let is_first = base == self.manifest.start;
        let candidates: Vec<ObjectId> =
            at_or_before.take_while(|id| id.base == base || is_first).copied().collect();

        for id in candidates {
            let mut entry = Entry {
                id,
                end: base,
                bytes: 0,
                max_timestamp: 0,
                uploaded_ms: io.now().wall.0,
                is_provisional,
            };
            if is_provisional
                && let Some((object, _)) = io.find(&entry.batches_key(self.manifest.prefix)).await?
            {
                // The index begins where the batches end.
                let bytes: usize = BatchIter::new(&object).map(|batch| batch.bytes.len()).sum();
                entry.bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
            }

            let (index, batches) = match read::entry(io, self.manifest.prefix, entry).await {
                Err(error) if error.is_damage() => continue,
                result => result?,
            };
            let Some(last) = index.chunks.last().filter(|chunk| chunk.end > end) else { continue };

            entry.end = last.end;
            entry.bytes = u32::try_from(batches.len()).unwrap_or(u32::MAX);
            entry.max_timestamp =
                index.chunks.iter().map(|chunk| chunk.max_timestamp).fold(-1, i64::max);
            self.record_epochs(&batches);
            self.unnamed_from = Some(self.unnamed_from.map_or(base, |from| from.min(base)));
            self.manifest.truncate(base);
            self.push(entry);
            return Ok(true);
        }
        Ok(false)
    }

    /// Adds the leader epochs that begin in `batches` to the manifest.
    fn record_epochs(&mut self, batches: &[u8]) {
        let Manifest { epochs, leader_epoch, .. } = &mut self.manifest;
        for batch in BatchIter::new(batches) {
            let epoch = batch.header.leader_epoch;
            if epoch.0 >= 0 && epochs.latest().is_none_or(|latest| latest.epoch < epoch) {
                epochs.assign(EpochEntry { epoch, start_offset: batch.header.base_offset });
                *leader_epoch = epoch.max(*leader_epoch);
            }
        }
    }

    /// Continues a tiered log across missing objects, and returns whether it could. `missing` is
    /// the stored entry at the gap, and `resumed` is the next complete entry's offset. A downloaded
    /// log cannot have a gap.
    fn bridge_gap(&mut self, missing: Option<&Entry>, resumed: Offset) -> bool {
        let first = self.manifest.end;
        if self.manifest.prefix.tier.is_none() {
            return false;
        }

        if self.manifest.recent.is_empty() {
            // Retention deletes the oldest objects while a bucket is copied.
            self.manifest.reset(resumed);
            let last = resumed.0 - 1;
            self.report(&format!("the offsets {first} to {last} are lost: objects are missing"));
        } else if let Some(entry) = missing {
            self.push(*entry);
            let last = entry.end.0 - 1;
            self.report(&format!(
                "reads of the offsets {first} to {last} fail until their objects are put back"
            ));
        }
        self.manifest.end > first
    }

    fn report(&mut self, finding: &str) {
        self.findings.push(format!("{}: {finding}", self.name()));
    }
}

/// Treats the last entry as missing if its index is corrupt, because a log continues from that index.
async fn remove_damaged_end(
    io: &Io,
    manifest: &Manifest,
    keys: &mut BTreeSet<String>,
) -> Result<()> {
    match read::last_index(io, manifest).await {
        Err(error) if error.is_damage() => {
            let last = manifest.entries().next_back().map(|entry| entry.id);
            keys.retain(|key| ObjectId::of_key(key) != last);
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Reads a manifest without the pages that are missing.
async fn load_existing(io: &Io, prefix: Prefix) -> Result<Manifest> {
    let error = match manifest::load(io, prefix, &[]).await {
        Err(error) if error.is_damage() => error,
        result => return result,
    };

    let (bytes, version) = io.find(&prefix.manifest()).await?.ok_or(error)?;
    let mut manifest = Manifest::decode(prefix, &bytes, version)?;
    for Page { id, .. } in std::mem::take(&mut manifest.pages) {
        let key = prefix.object(id, PAGE);
        let object = io.find(&key).await?;
        manifest.pages.extend(object.and_then(|(bytes, _)| Page::decode(id, &key, &bytes).ok()));
    }

    if !manifest.is_ordered() {
        return Err(Error::corrupt(&prefix.manifest(), "its offsets are out of order"));
    }
    Ok(manifest)
}

fn exists(prefix: Prefix, entry: &Entry, keys: &BTreeSet<String>) -> bool {
    entry.keys(prefix).all(|key| keys.contains(&key))
}

/// Returns whether every offset of a manifest has its objects, and no object proves it outdated.
fn is_consistent(manifest: &Manifest, keys: &BTreeSet<String>) -> bool {
    let end = manifest.entries().try_fold(manifest.start, |end, entry| {
        (entry.id.base <= end && exists(manifest.prefix, entry, keys)).then_some(entry.end)
    });
    let mut ids = keys.iter().filter_map(|key| ObjectId::of_key(key));
    end == Some(manifest.end) && ids.all(|id| id.sequence <= manifest.sequence + 1)
}
