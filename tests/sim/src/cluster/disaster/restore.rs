//! Restores a cluster from the bucket: for good after the loss of all disks, and as a rehearsal
//! after every step.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_tier::inspect::Catalog;
use millrace_tier::restore::{self, Mode, Options};

use super::disks::{replace_disk, wipe_disk};
use super::groups::Group;
use super::ledger::{Ledger, Policy};
use super::reader::Offsets;
use super::site::{Side, Site};
use super::{COMPACTED, Checked, MIRRORED, Run, TIERED};
use crate::cluster::Plant;
use crate::cluster::node::PORT;
use crate::cluster::rules::Rules;
use crate::cluster::script::Script as _;
use crate::setup::LOG_DIR;

/// The result of `millrace tier restore`.
struct Restoration {
    /// The first node's directory.
    files: Vec<(PathBuf, Bytes)>,
    /// The offset from which the command reports each topic's records as lost.
    ends: Offsets,
}

impl Restoration {
    /// Permits the reported losses. The bucket must still have everything that was `backed_up`.
    fn account(&self, backed_up: &Offsets, ledger: &mut Ledger, groups: &mut [Group]) -> Checked {
        for (&topic, &end) in &self.ends {
            let first_lost = ledger.required(topic).find(|record| record.offset >= end);
            if let Some(record) = first_lost {
                if backed_up.get(topic).is_some_and(|earlier| record.offset < *earlier) {
                    return Err(format!("the bucket no longer has {record:?} of {topic}"));
                }
                // The records of these topics count as the groups' output.
                if [TIERED, COMPACTED].contains(&topic) {
                    for group in &mut *groups {
                        group.lose_output(record.id);
                    }
                }
            }
            ledger.report_loss(topic, end);
        }
        Ok(())
    }
}

impl Site {
    /// Runs the restore command. Returns the files that it writes and each topic's reported end.
    fn run_restore(&mut self, ledger: &Ledger, mode: Mode) -> Checked<Restoration> {
        let options = Options { mode, nodes: Some(self.node_count()), ..Options::new(LOG_DIR) };
        let mut files = Vec::new();
        let outcome = self.cluster.command(&self.store, &mut files, |io| async move {
            restore::run(&io, &options).await
        })?;
        self.trace(format_args!(
            "the restore moves {:?}: {:?}",
            outcome.moved, outcome.plan.warnings
        ));

        // The planted bug reports one more record than was restored.
        let excess = i64::from(self.has_plant(Plant::UnderstatedLoss));
        let mut ends = Offsets::new();
        for topic in ledger.topics() {
            let restored = outcome.partitions.iter().find(|partition| *partition.topic == *topic);
            let restored = restored.ok_or_else(|| format!("the restore lacks {topic}"))?;
            ends.insert(topic, restored.manifest.end.0 + excess);
        }
        self.trace(format_args!("the restore reports the ends {ends:?}"));
        Ok(Restoration { files, ends })
    }

    /// Turns all nodes off and empties their disks.
    fn destroy(&mut self) {
        for node in self.nodes_mut() {
            wipe_disk(node);
            node.joins_all = false;
            node.preset_cluster_id = None;
        }
        self.cluster.rules = Rules::default();
    }

    /// Wipes all nodes, gives the first one the restored files, and waits for a healthy cluster.
    fn start_from(&mut self, restoration: &Restoration) -> Checked {
        self.destroy();
        replace_disk(&mut self.cluster.nodes[0], &restoration.files);
        for node in self.nodes_mut() {
            node.resume();
        }
        self.await_health()
    }

    pub(super) fn catalog(&self) -> Checked<Catalog> {
        self.cluster.command(
            &self.store,
            &mut Vec::new(),
            |io| async move { Catalog::read(&io).await },
        )
    }
}

impl Run {
    /// Loses the whole cluster, restores it from the bucket, and permits the reported losses.
    pub(super) fn restore(&mut self) -> Checked {
        let cluster_id = self.site.cluster.nodes[0].cluster_id();
        self.site.maybe_inject_fault();
        self.work()?;

        match self.rng().below(6) {
            0 => self.start_empty_cluster(cluster_id)?,
            1 if self.site.node_count() == 1 => self.start_old_cluster()?,
            // The old cluster is only out of the operator's reach, and keeps running for a while.
            2 => {}
            _ => self.site.destroy(),
        }
        let restoration = self.site.run_restore(&self.ledger, Mode::TakeOver)?;
        self.site.pause(500)?;

        restoration.account(&self.backed_up, &mut self.ledger, &mut self.groups)?;
        self.backed_up.clone_from(&restoration.ends);
        self.old_disk = None;

        self.site.start_from(&restoration)?;
        self.repair_mirror()?;
        self.restart_clients()
    }

    /// The operator first starts empty nodes with the old cluster's id, and creates a topic again.
    fn start_empty_cluster(&mut self, cluster_id: String) -> Checked {
        self.site.trace(format_args!("an empty cluster starts"));
        self.site.destroy();
        self.site.cluster.nodes[0].preset_cluster_id = Some(cluster_id);
        for node in self.site.nodes_mut() {
            node.resume();
        }

        self.site.await_health()?;
        self.site.create_topic(Side::Main, COMPACTED, Policy::Compacted)?;
        self.site.pause(500)
    }

    /// The operator first starts the only node on an old copy of its disk.
    fn start_old_cluster(&mut self) -> Checked {
        self.site.trace(format_args!("an old cluster starts"));
        let copy = self.old_disk.take().expect("a disk is copied before each step");
        self.site.destroy();

        let node = &mut self.site.cluster.nodes[0];
        replace_disk(node, &copy.files);
        node.resume();
        self.site.pause(2_500)
    }

    /// Restores a copy of the bucket on a machine of its own, and checks what that node serves.
    pub(super) fn rehearse_restore(&mut self) -> Checked {
        let mut copy =
            Site::new(self.rng().word(), 1, self.site.cluster.terms.plant, self.site.is_traced());
        copy.cluster.set_time(self.site.cluster.now);
        *copy.store.lock() = self.site.store.lock().snapshot();
        // The rehearsal has one machine, so other nodes and the mirror's source are unreachable.
        for node in &self.site.cluster.nodes[1..] {
            copy.cluster.nodes[0].world.set_reachable(&node.host, PORT, false);
        }

        // The planted bug deletes the compacted topic's backup from the original bucket.
        if self.site.has_plant(Plant::SweptBackup) {
            let topic = self.site.cluster.image().topic(COMPACTED).expect("it was created");
            let id = topic.id.to_string();
            self.site.store.lock().objects.retain(|key, _| !key.contains(&id));
        }

        let result = self.check_restored(&mut copy);
        let node = &mut copy.cluster.nodes[0];
        for line in node.world.trace_mut().take_log() {
            self.site.trace(format_args!("rehearsal: {line}"));
        }
        self.site.cluster.nodes[0].turns += node.turns;
        result.map_err(|violation| format!("in a rehearsal, {violation}"))
    }

    /// Restores and audits `copy`, and records its ends as the least that later restores must have.
    fn check_restored(&mut self, copy: &mut Site) -> Checked {
        let mut ledger = self.ledger.clone();
        let mut groups = self.groups.clone();
        let mode = if self.rng().chance_per_mille(700) { Mode::Rehearsal } else { Mode::TakeOver };
        let restoration = copy.run_restore(&ledger, mode)?;
        restoration.account(&self.backed_up, &mut ledger, &mut groups)?;

        copy.start_from(&restoration)?;
        let ends = copy.latest_offsets(&ledger)?;
        let mut readable = ends.clone();
        if copy.is_mirroring() {
            // Only the source, which this node cannot reach, ends a mirror's last transaction.
            let (_, log) = copy.cluster.nodes[0].logs_of(MIRRORED).next().expect("it has an end");
            ledger.report_loss(MIRRORED, log.last_stable_offset().0);
            readable.insert(MIRRORED, log.last_stable_offset().0);
        }

        copy.audit(&mut ledger, &readable)?;
        for group in &mut groups {
            group.restart(copy)?;
            group.check(copy, &ledger, &ends)?;
        }

        if mode == Mode::Rehearsal
            && let Some(key) = copy.store.lock().changed.first()
        {
            return Err(format!("{key} is written"));
        }
        self.backed_up = restoration.ends;
        self.coverage.rehearsed_records += ledger.readable_count();
        Ok(())
    }

    /// Waits until the bucket has the topics with their settings.
    pub(super) fn await_metadata_backup(&mut self) -> Checked {
        let topics = self.ledger.topics();
        self.site.wait("the metadata is backed up", |site| {
            let Ok(catalog) = site.catalog() else { return false };
            let image = site.cluster.image();
            topics
                .iter()
                .all(|topic| catalog.image.topic_config(topic) == image.topic_config(topic))
        })
    }

    /// Uploads must continue after all steps, until a restore would lose nothing.
    pub(super) fn await_complete_backup(&mut self) -> Checked {
        for topic in self.ledger.topics() {
            if self.ledger.policy(topic) == Policy::Local {
                continue;
            }

            let end = self.site.latest_offset(Side::Main, topic)?;
            self.site.until(&format!("{topic} is uploaded up to {end}"), |site| {
                let catalog = site.catalog()?;
                let partition = catalog.partitions().into_iter().find(|(name, _)| **name == *topic);
                let (_, prefix) = partition.ok_or_else(|| format!("the backup lacks {topic}"))?;

                let manifest =
                    site.cluster.command(&site.store, &mut Vec::new(), |io| async move {
                        catalog.manifest(&io, prefix).await
                    })?;
                Ok((manifest.end.0 >= end).then_some(()))
            })?;
        }
        Ok(())
    }
}
