//! The invariants of the object store. After every change:
//!
//! - Every object that a manifest names exists, and its entries have no gap and no overlap.
//! - A manifest's generation, epoch and sequence never decrease, and neither do its offsets.
//! - Every offset within retention is on each replica's disk or in the tier.
//!
//! Once the faults end, the tier has exactly the log's bytes, and there is no other object.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_replication::controller::tier::tier_id;
use millrace_tier::format::{Entry, Manifest, PAGE, Prefix};
use millrace_tier::task::Io;
use millrace_tier::{has_group_state, inspect, manifest, read};
use millrace_wire::PartitionId;

use super::{CACHE_BYTES, COMPACTED, Checked, PerTopic, Run, TIERED};

/// What the checks remember.
#[derive(Default)]
pub(super) struct StoreChecks {
    /// The latest manifests of the tiered and of the compacted topic.
    pub manifests: PerTopic<Option<Manifest>>,
    /// Whether the store was damaged on purpose, which ends its invariants.
    pub is_damaged: bool,
    /// The files that commands have written.
    pub files: Vec<(PathBuf, Bytes)>,
}

impl Run {
    /// Runs a task as a command would, but at once and without faults.
    pub(super) fn command<T, F: Future<Output = millrace_tier::Result<T>> + Send + 'static>(
        &mut self,
        task: impl FnOnce(Io) -> F,
    ) -> Checked<T> {
        self.cluster.command(&self.store, &mut self.checks.files, task)
    }

    /// Returns the manifest of the tiered topic.
    pub const fn manifest(&self) -> Option<&Manifest> {
        self.checks.manifests.tiered.as_ref()
    }

    /// Returns the first offset of the tiered topic that is not uploaded.
    pub fn tier_end(&self) -> i64 {
        self.manifest().map_or(0, |manifest| manifest.end.0)
    }

    /// Checks and records the changed manifests, and checks local retention and the cache.
    pub(super) fn check_store(&mut self) -> Checked {
        let changed = std::mem::take(&mut self.store.lock().changed);
        // These invariants do not hold once the run has damaged the store on purpose.
        if self.checks.is_damaged {
            return Ok(());
        }

        if let Some(new) = self.load_changed_manifest(TIERED, &changed)? {
            self.check_manifest(self.manifest(), &new)?;
            self.checks.manifests.tiered = Some(new);
        }
        if let Some(new) = self.load_changed_manifest(COMPACTED, &changed)? {
            self.check_manifest(self.backup(), &new)?;
            self.checks.manifests.compacted = Some(new);
        }

        let safe = self.tier_end().max(self.model.deletable);
        if self.logs().any(|log| log.local_start_offset().0 > safe) {
            return Err(format!("a replica has deleted offset {safe}, which is not in the tier"));
        }

        // The size of an index is known only after its download, so it may exceed the limit.
        let mut counters = self.cluster.nodes.iter().flat_map(super::Node::counters);
        if counters.any(|shard| shard.tier_cache_bytes.get() > 2 * CACHE_BYTES) {
            return Err("the cache is too large".to_owned());
        }
        Ok(())
    }

    /// Loads a topic's manifest if one of the `changed` keys belongs to the topic.
    fn load_changed_manifest(
        &mut self,
        name: &str,
        changed: &[String],
    ) -> Checked<Option<Manifest>> {
        if changed.is_empty() {
            return Ok(None);
        }

        let image = self.cluster.image();
        let Some(topic) = image.topic(name) else { return Ok(None) };
        let prefix =
            Prefix { partition: PartitionId::new(topic.id, 0), tier: tier_id(image, name) };
        let directory = prefix.to_string();
        if !changed.iter().any(|key| key.starts_with(&directory)) {
            return Ok(None);
        }

        self.command(|io| async move { manifest::load(&io, prefix, &[]).await }).map(Some)
    }

    /// Checks that `new` does not go back from `old`, that its entries are contiguous, and that its
    /// objects exist.
    fn check_manifest(&self, old: Option<&Manifest>, new: &Manifest) -> Checked {
        let order =
            |manifest: &Manifest| (manifest.generation, manifest.leader_epoch, manifest.sequence);
        let shrinks = |old: &Manifest| new.start < old.start || new.end < old.end;
        let goes_back = |old: &Manifest| {
            order(new) <= order(old) || new.sequence <= old.sequence || shrinks(old)
        };
        if old.is_some_and(|old| old.prefix == new.prefix && old != new && goes_back(old)) {
            return Err(format!("a manifest goes back from {old:?} to {new:?}"));
        }

        let start = new.entries().next().map_or(new.start, |entry| entry.id.base.min(new.start));
        let contiguous_end =
            new.entries().try_fold(start, |end, entry| (entry.id.base == end).then_some(entry.end));
        if contiguous_end != Some(new.end) {
            return Err(format!("the entries are not contiguous in {new:?}"));
        }

        // Only the compacted topic may have entries without records.
        let is_dense = self
            .cluster
            .image()
            .topic(TIERED)
            .is_some_and(|topic| topic.id == new.prefix.partition.topic);
        let is_skipped = |entry: &Entry| entry.bytes == 0;
        if is_dense && new.entries().any(is_skipped) {
            return Err(format!("a gap is committed in {new:?}"));
        }

        let bucket = self.store.lock();
        let missing = keys_of(new).find(|key| !bucket.objects.contains_key(key));
        missing.map_or(Ok(()), |key| Err(format!("the manifest names {key}, which does not exist")))
    }

    /// Returns an entry's batches. Unless it is compressed, its object must begin with them.
    fn stored_batches(&mut self, prefix: Prefix, entry: Entry) -> Checked<Bytes> {
        if entry.is_compressed() {
            let (_, batches) =
                self.command(|io| async move { read::entry(&io, prefix, entry).await })?;
            return Ok(batches.into());
        }

        let bucket = self.store.lock();
        let (content, _) = &bucket.objects[&entry.batches_key(prefix)];
        Ok(content.slice(..entry.bytes as usize))
    }

    /// Checks that all objects are intact and referenced, and that the tier matches the model.
    pub(super) fn check_content(&mut self) -> Checked {
        let mut named = Vec::new();
        let surveys = self.plan_restore()?.partitions.into_iter();
        let groups =
            surveys.filter(|survey| has_group_state(&survey.topic)).map(|survey| survey.manifest);
        let PerTopic { tiered, compacted } = self.checks.manifests.clone();
        for manifest in tiered.into_iter().chain(compacted).chain(groups) {
            named.extend(keys_of(&manifest).chain([manifest.prefix.manifest()]));
            let damage =
                self.command(|io| async move { inspect::verify(&io, &manifest).await })?.damage;
            if let Some(finding) = damage.into_iter().next() {
                return Err(finding);
            }
        }

        let bucket = self.store.lock();
        let orphans =
            bucket.objects.keys().filter(|key| key.starts_with("topics/") && !named.contains(key));
        if let Some(key) = orphans.chain(bucket.uploads.keys().map(|(key, _)| key)).next() {
            return Err(format!("{key} is an orphan"));
        }
        drop(bucket);

        let Some(manifest) = self.manifest().cloned() else { return Ok(()) };
        if manifest.start.0 > self.model.deletable
            || self.logs().any(|log| log.log_start_offset() < manifest.start)
        {
            return Err(format!("the tier starts at {}, after its log", manifest.start));
        }

        let mut end = 0;
        for entry in manifest.entries() {
            let records = self.stored_batches(manifest.prefix, *entry)?;
            end = self.model.check_records(end, &records)?;
        }
        if end.max(self.model.deletable) < self.end() {
            return Err(format!("the tier's records end at {end}"));
        }
        Ok(())
    }
}

/// Returns the keys of the objects that a manifest names, without its own.
pub(super) fn keys_of(manifest: &Manifest) -> impl Iterator<Item = String> {
    let pages = manifest.pages.iter().map(|page| manifest.prefix.object(page.id, PAGE));
    manifest.entries().flat_map(|entry| entry.keys(manifest.prefix)).chain(pages)
}
