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
use millrace_tier::{has_group_state, inspect, manifest};

use super::{CACHE_BYTES, COMPACTED, Checked, Run, TIERED};

/// What the checks remember.
#[derive(Default)]
pub(super) struct Seen {
    /// The latest manifests of the tiered and of the compacted topic.
    pub manifests: [Option<Manifest>; 2],
    /// Whether an unclean election is in progress, which may truncate the tier.
    pub may_truncate: bool,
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
        self.cluster.command(&self.store, &mut self.seen.files, task)
    }

    /// Returns the manifest of the tiered topic.
    pub const fn manifest(&self) -> Option<&Manifest> {
        self.seen.manifests[0].as_ref()
    }

    /// Returns the first offset of the tiered topic that is not uploaded.
    pub fn tier_end(&self) -> i64 {
        self.manifest().map_or(0, |it| it.end.0)
    }

    pub(super) fn check_store(&mut self) -> Checked {
        let changed = std::mem::take(&mut self.store.lock().changed);
        if self.seen.is_damaged {
            return Ok(());
        }
        for (slot, name) in
            [TIERED, COMPACTED].into_iter().enumerate().filter(|_| !changed.is_empty())
        {
            let image = self.cluster.image();
            let Some(topic) = image.topic(name) else { continue };
            let prefix = Prefix { partition: (topic.id, 0), tier: tier_id(image, name) };
            let text = prefix.to_string();
            if changed.iter().any(|key| key.starts_with(&text)) {
                let new =
                    self.command(|io| async move { manifest::load(&io, prefix, &[]).await })?;
                self.check_manifest(
                    self.seen.manifests[slot].as_ref().filter(|it| it.prefix == prefix),
                    &new,
                )?;
                self.seen.manifests[slot] = Some(new);
            }
        }
        let safe = self.tier_end().max(self.model.deletable);
        if !self.seen.may_truncate && self.logs().any(|log| log.local_start_offset().0 > safe) {
            return Err(format!("a replica has deleted offset {safe}, which is not in the tier"));
        }
        // The size of an index is known only after its download, so it may exceed the limit.
        let mut counters = self.cluster.nodes.iter().flat_map(super::Node::counters);
        counters
            .all(|it| it.tier_cache_bytes.get() <= 2 * CACHE_BYTES)
            .then_some(())
            .ok_or_else(|| "the cache is too large".to_owned())
    }

    fn check_manifest(&self, old: Option<&Manifest>, new: &Manifest) -> Checked {
        let order = |it: &Manifest| (it.generation, it.leader_epoch, it.sequence);
        let shrinks = |old: &Manifest| {
            (new.start < old.start || new.end < old.end) && !self.seen.may_truncate
        };
        if old.is_some_and(|old| {
            old != new && (order(new) <= order(old) || new.sequence <= old.sequence || shrinks(old))
        }) {
            return Err(format!("a manifest goes back from {old:?} to {new:?}"));
        }
        let start = new.entries().next().map_or(new.start, |it| it.id.base.min(new.start));
        if new.entries().try_fold(start, |end, it| (it.id.base == end).then_some(it.end))
            != Some(new.end)
        {
            return Err(format!("the entries are not contiguous in {new:?}"));
        }
        let is_dense =
            self.cluster.image().topic(TIERED).is_some_and(|it| it.id == new.prefix.partition.0);
        let is_skipped = |entry: &Entry| entry.bytes == 0 && !self.seen.may_truncate;
        if is_dense && new.entries().any(is_skipped) {
            return Err(format!("a gap is committed in {new:?}"));
        }
        let bucket = self.store.lock();
        let missing = keys_of(new).find(|key| !bucket.objects.contains_key(key));
        missing.map_or(Ok(()), |key| Err(format!("the manifest names {key}, which does not exist")))
    }

    pub(super) fn check_content(&mut self) -> Checked {
        let mut named = Vec::new();
        let surveys = self.plan_restore()?.partitions.into_iter();
        let groups = surveys.filter(|it| has_group_state(&it.topic)).map(|survey| survey.manifest);
        for manifest in self.seen.manifests.clone().into_iter().flatten().chain(groups) {
            named.extend(keys_of(&manifest).chain([manifest.prefix.manifest()]));
            let damage =
                self.command(|io| async move { inspect::verify(&io, &manifest).await })?.damage;
            damage.into_iter().next().map_or(Ok(()), Err)?;
        }
        let bucket = self.store.lock();
        let orphans =
            bucket.objects.keys().filter(|key| key.starts_with("topics/") && !named.contains(key));
        if let Some(key) = orphans.chain(bucket.uploads.keys().map(|it| &it.0)).next() {
            return Err(format!("{key} is an orphan"));
        }
        let Some(manifest) = self.manifest() else { return Ok(()) };
        if manifest.start.0 > self.model.deletable
            || self.logs().any(|it| it.log_start_offset() < manifest.start)
        {
            return Err(format!("the tier starts at {}, after its log", manifest.start));
        }
        let mut objects = manifest.entries().map(|entry| {
            &bucket.objects[&entry.batches_key(manifest.prefix)].0[..entry.bytes as usize]
        });
        let end =
            objects.try_fold(0, |offset, records| self.model.check_records(offset, records))?;
        (end.max(self.model.deletable) >= self.end())
            .then_some(())
            .ok_or(format!("the tier's records end at {end}"))
    }
}

pub(super) fn keys_of(manifest: &Manifest) -> impl Iterator<Item = String> {
    let pages = manifest.pages.iter().map(|page| manifest.prefix.object(page.id, PAGE));
    manifest.entries().flat_map(|entry| entry.keys(manifest.prefix)).chain(pages)
}
