//! Damage to the only copy of some records: the store's objects, or the log of a single replica.
//!
//! Unreadable records must raise the alert, and no read may pass them. After a repair, exactly the
//! records that it has not listed are readable.

use std::ops::Range;

use millrace_engine::{BatchIter, Offset};
use millrace_tier::format::Manifest;
use millrace_tier::inspect::{self, Catalog};
use millrace_tier::{manifest, repair};

use super::model::latest_values;
use super::{COMPACTED, Checked, PerTopic, READ_COMMITTED, Run, TIERED};
use crate::cluster::script::Script as _;
use crate::consumer::{EARLIEST, LATEST};

impl Run {
    /// Returns the manifest of the compacted topic.
    pub const fn backup(&self) -> Option<&Manifest> {
        self.checks.manifests.compacted.as_ref()
    }

    /// Stops the checks of the store, which the caller is about to damage.
    pub const fn allow_damage(&mut self) {
        self.checks.is_damaged = true;
    }

    /// Returns the files of both topics on a single node.
    pub fn copy_logs(&self) -> Vec<(String, Vec<u8>)> {
        let mut files = self.cluster.nodes[0].copy_disk();
        files.retain(|(path, _)| is_of_topics(path));
        files
    }

    /// Restarts a single node with these files instead of those of both topics. Without its
    /// checkpoints, it cannot tell that anything is missing.
    pub fn replace_logs(&mut self, files: Vec<(String, Vec<u8>)>, keeps_checkpoints: bool) {
        let node = &mut self.cluster.nodes[0];
        if keeps_checkpoints {
            node.kill(self.cluster.now);
        } else {
            node.lose_power(self.cluster.now);
        }

        node.erase_disk(|name| {
            !is_of_topics(name) && (keeps_checkpoints || !name.contains("millrace-shard-"))
        });
        for (path, content) in files {
            node.world.disk_mut().put(path, content);
        }
    }

    /// A single node loses both logs, or gets an old copy of them, and may crash while it brings
    /// them back. It must then have everything that was uploaded.
    pub fn lose_only_replica(&mut self) -> Checked {
        // The log could restart inside a batch, which the model cannot express.
        if self.model.deletable > 0
            || self.model.retention_bytes.is_some()
            || self.cluster.terms.has_moves
        {
            return Ok(());
        }

        self.heal();
        let files = if self.rng().chance_per_mille(500) { self.copy_logs() } else { Vec::new() };
        self.produce(6)?;
        self.produce_keyed(12)?;
        let pause_ms = self.rng().below(4_000);
        self.pass(pause_ms)?;

        // With its checkpoints, the node skips the offsets that were not uploaded.
        let ends = PerTopic { tiered: self.end(), compacted: self.list_offset(COMPACTED, LATEST)? };
        let keeps_checkpoints = self.uploaded() == ends && self.rng().chance_per_mille(700);
        self.replace_logs(files, keeps_checkpoints);
        if self.rng().chance_per_mille(500) {
            let pause_ms = self.rng().below(60);
            self.pass(pause_ms)?;
            self.cluster.nodes[0].lose_power(self.cluster.now);
        }

        self.continue_from_leaders(self.uploaded())?;
        self.check_keyed()
    }

    /// Checks that the compacted topic has the latest value of every key.
    pub fn check_keyed(&mut self) -> Checked {
        let end = self.list_offset(COMPACTED, LATEST)?;
        let records = self.read_keyed(end)?;
        if latest_values(&records) != latest_values(&self.model.keyed) {
            return Err(format!("the refilled topic has {records:?} of {:?}", self.model.keyed));
        }
        Ok(())
    }

    /// Deletes or alters any one object of the tiered topic, and repairs the store.
    pub fn damage_and_repair(&mut self) -> Checked {
        let has_several_entries = |manifest: &Manifest| {
            let (entries, _) = manifest.size();
            entries > 1
        };
        let Some(before) = self.manifest().cloned().filter(has_several_entries) else {
            return Ok(());
        };

        self.allow_damage();
        let mut keys: Vec<String> = super::store::keys_of(&before).collect();
        keys.push(before.prefix.manifest());
        let key = keys.swap_remove(self.rng().index(keys.len()));

        let (content, version) = self.store.lock().objects.remove(&key).expect("it is named");
        if self.rng().chance_per_mille(500) {
            let mut content = content.to_vec();
            let position = self.rng().index(content.len());
            content[position] ^= 1;
            self.store.lock().objects.insert(key.clone(), (content.into(), version));
        }
        if self.rng().chance_per_mille(500) {
            self.kill(self.leader(TIERED))?;
        }

        let losses = self.repair(None)?;
        // The repair may lose only offsets of the entry that the damaged object belongs to.
        let entry = before.entries().find(|entry| entry.keys(before.prefix).any(|own| own == key));
        let is_within = |lost: &Range<Offset>| {
            entry.is_some_and(|entry| entry.id.base <= lost.start && lost.end <= entry.end)
        };
        if !losses.iter().all(is_within) {
            return Err(format!("the repair of {key} loses {losses:?}"));
        }
        self.check_repaired(&losses)
    }

    /// Runs `millrace tier repair --execute` for the tiered topic, and returns the listed losses.
    pub fn repair(&mut self, skip_to: Option<Offset>) -> Checked<Vec<Range<Offset>>> {
        let prefix = self.manifest().ok_or("nothing is uploaded")?.prefix;
        self.command(|io| async move {
            let plan = repair::plan(&io, &Catalog::read(&io).await?, prefix, skip_to).await?;
            repair::execute(&io, &plan).await.map(|()| plan.losses)
        })
    }

    /// Returns the stored version of a manifest, and what `millrace tier verify` finds in it.
    pub fn verify(&mut self, previous: &Manifest) -> Checked<(Manifest, Vec<String>)> {
        let prefix = previous.prefix;
        self.command(|io| async move {
            let manifest = manifest::load(&io, prefix, &[]).await?;
            let findings = inspect::verify(&io, &manifest).await?;
            Ok((manifest, findings.damage))
        })
    }

    /// Checks that a consumer skips only `losses`, that uploads continue, and that the alert ends.
    pub fn check_repaired(&mut self, losses: &[Range<Offset>]) -> Checked {
        self.produce(2)?;
        self.end_transactions()?;

        let mut offset = self.list_offset(TIERED, EARLIEST)?;
        if offset > self.model.deletable {
            return Err(format!("the log starts at {offset} after a repair"));
        }

        offset = self.model.deletable;
        while offset < self.end() {
            let data = self.until("the repaired log is readable", |run| {
                let data = run
                    .fetch(run.leader(TIERED), &[(TIERED, offset)], 1 << 20, READ_COMMITTED)?
                    .pop();
                Ok(data.filter(|data| {
                    data.records.as_ref().is_some_and(|records| !records.is_empty())
                }))
            })?;

            let records = data.records.as_deref().unwrap_or_default();
            let first =
                BatchIter::new(records).next().map_or(offset, |batch| batch.header.base_offset.0);
            if losses.iter().any(|lost| lost.start.0 <= offset && first <= lost.end.0) {
                offset = offset.max(first);
            }
            self.model.check_aborted(&data)?;
            offset = self.model.check_records(offset, records)?;
        }

        let previous = self.manifest().ok_or("nothing is uploaded")?.clone();
        self.until("the repaired tier is intact and complete", |run| {
            let (manifest, damage) = run.verify(&previous)?;
            Ok((damage.is_empty() && manifest.end.0 >= run.end() && !run.is_failing())
                .then_some(()))
        })
    }
}

fn is_of_topics(path: &str) -> bool {
    path.contains(TIERED) || path.contains(COMPACTED)
}
