//! Events that lose records on purpose, and the limits of what each may lose.

use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_replication::controller::tier::Deletion;
use millrace_requests as requests;
use millrace_tier::restore::{self, Options};

use super::client::TRANSACTIONAL;
use super::model::latest_values;
use super::{COMPACTED, Checked, PerTopic, Run, TIERED};
use crate::cluster::SECOND;
use crate::cluster::rules::Rules;
use crate::cluster::script::{Script as _, Target};
use crate::consumer::LATEST;
use crate::setup::LOG_DIR;

impl Run {
    /// Kills a node, and restarts it only after `meanwhile`.
    pub fn without<T>(&mut self, node: usize, meanwhile: impl FnOnce(&mut Self) -> T) -> T {
        self.cluster.nodes[node].kill(u64::MAX);
        let result = meanwhile(self);
        self.cluster.nodes[node].resume();
        result
    }

    /// Kills a node, which returns after a second.
    pub fn kill(&mut self, node: usize) -> Checked {
        self.cluster.nodes[node].kill(self.cluster.now + SECOND);
        self.pass(1_100)
    }

    /// Kills all nodes, which return after a second.
    pub fn kill_all(&mut self) -> Checked {
        let until = self.cluster.now + SECOND;
        self.cluster.nodes.iter_mut().for_each(|node| node.kill(until));
        self.pass(1_100)
    }

    /// Kills a node and removes its checkpoints, which a power failure can make unreadable.
    pub fn kill_and_lose_checkpoints(&mut self, node: usize) {
        self.without(node, |run| {
            run.cluster.nodes[node].erase_disk(|path| {
                !path.contains("millrace-shard-") && !path.ends_with("-offset-checkpoint")
            });
        });
    }

    /// Replaces a node's disk by an empty one or an older copy, if the other replicas are complete.
    pub fn wipe(&mut self, node: usize) -> Checked {
        self.cluster.replace_disk(node)
    }

    /// A single node loses power. It may lose acknowledged records, but none that are uploaded.
    pub(super) fn lose_unsynced(&mut self) -> Checked {
        // The log could restart inside a batch, which the model cannot express.
        if self.model.deletable > 0 {
            return Ok(());
        }

        self.cluster.nodes[0].lose_power(self.cluster.now);
        self.continue_from_leaders(self.uploaded())
    }

    /// Returns the first offset of each topic that is not uploaded.
    pub(super) fn uploaded(&self) -> PerTopic<i64> {
        PerTopic {
            tiered: self.tier_end(),
            compacted: self.backup().map_or(0, |manifest| manifest.end.0),
        }
    }

    /// Shortens the model to what the leaders have, which must reach `least` in both topics.
    pub fn continue_from_leaders(&mut self, least: PerTopic<i64>) -> Checked {
        let tiered = self.list_offset(TIERED, LATEST)?;
        let compacted = self.list_offset(COMPACTED, LATEST)?;
        if tiered < least.tiered || compacted < least.compacted {
            return Err(format!(
                "the logs end at [{tiered}, {compacted}], but [{}, {}] were uploaded",
                least.tiered, least.compacted
            ));
        }

        // A leader that continues at the tier's end first writes a marker for each open transaction.
        let may_have_new_markers = tiered - least.tiered <= TRANSACTIONAL.len() as i64;
        self.model.truncate(if may_have_new_markers { least.tiered } else { tiered });
        self.model.keyed.retain(|(offset, _, _)| *offset < compacted);
        self.catch_up()
    }

    /// Elects the one of two replicas that lacks records. It must continue at the end of the tier,
    /// however long the store is down.
    pub fn elect_uncleanly(&mut self, is_store_down: bool) -> Checked {
        self.heal();
        self.produce(2)?;
        self.produce_keyed(1)?;
        // If machine 2 left the ISR, the compacted topic would rightly wait for machine 1.
        self.wait_for_stable_replicas()?;
        // This is enabled only now, so that no earlier fault causes an unexpected election.
        self.configure(&[("unclean.leader.election.enable", "true")])?;

        // The replicas are on machines 1 and 2. Machine 1 misses the following records.
        self.cluster.nodes[1].kill(u64::MAX);
        self.produce(10)?;
        self.produce_keyed(4)?;
        self.end_transactions()?;
        let pause_ms = self.rng().below(1_000);
        self.pass(pause_ms)?;

        self.cluster.nodes[2].kill(u64::MAX);
        self.cluster.nodes[1].resume();
        let least = self.uploaded();
        self.store.lock().faults.unavailable = if is_store_down { 1_000 } else { 0 };

        self.until("the lagging replica is elected", |run| {
            run.call_node(0, &requests::elect_uncleanly(), 2)?;
            Ok((run.leader(TIERED) == 1 && run.leader(COMPACTED) == 1).then_some(()))
        })?;

        self.heals_at = self.cluster.now + 10 * SECOND;
        self.continue_from_leaders(least)?;
        self.produce(3)?;
        self.cluster.nodes[2].resume();
        self.settle()
    }

    /// Runs `millrace tier restore`, and leaves the old cluster as it is.
    pub fn take_over(&mut self) -> Checked {
        let options = Options { nodes: Some(self.cluster.terms.nodes), ..Options::new(LOG_DIR) };
        self.command(|io| async move { restore::run(&io, &options).await })?;
        self.check_store()
    }

    /// Loses all disks, and restores the cluster. Each log must be exactly what was uploaded.
    pub fn restore(&mut self) -> Checked {
        self.produce(1)?;
        self.produce_keyed(1)?;
        // The model cannot express a log that restarts inside a batch.
        let is_trimmed = self.model.deletable > 0;
        if is_trimmed {
            self.end_transactions()?;
        }
        self.wait("both topics have a manifest", |run| {
            (!is_trimmed || run.tier_end() > run.model.deletable)
                && run.manifest().is_some_and(|manifest| manifest.version.is_some())
                && run.backup().is_some_and(|manifest| manifest.version.is_some())
        })?;

        self.cluster.nodes.iter_mut().for_each(|node| node.lose_power(u64::MAX));
        self.take_over()?;
        let uploaded = self.uploaded();
        self.heal();
        self.pass(2_500)?;

        for node in &mut self.cluster.nodes {
            node.erase_disk(|_| false);
            // The first node takes all files, and the others start empty.
            for (path, content) in std::mem::take(&mut self.checks.files) {
                node.world.disk_mut().put(path, content.to_vec());
            }
            node.resume();
        }
        // The restored cluster has new metadata, so the invariants start without history.
        self.cluster.rules = Rules::default();

        self.model.truncate(uploaded.tiered);
        self.continue_from_leaders(uploaded)?;
        let records = self.read_keyed(uploaded.compacted)?;
        if latest_values(&records) != latest_values(&self.model.keyed) {
            return Err(format!("the compacted topic has {records:?} of {:?}", self.model.keyed));
        }
        self.wait_for_replicas()
    }

    /// Deletes the tier and starts a new one, whose uploads race the deletion.
    pub fn disable_and_enable(&mut self) -> Checked {
        self.allow_deletion(self.end());
        self.configure(&[
            ("remote.storage.enable", "false"),
            ("remote.log.delete.on.disable", "true"),
        ])?;
        self.checks.manifests.tiered = None;

        self.configure(&[("remote.storage.enable", "true")])?;
        self.produce(12)?;
        self.settle()?;
        self.read_all()
    }

    /// Deletes both topics during an upload, and restarts a node. Nothing of them may remain.
    pub fn delete_topics(&mut self) -> Checked {
        self.produce(6)?;
        self.allow_deletion(self.end());

        let request = DeleteTopicsRequest {
            topic_names: vec![TIERED.to_owned(), COMPACTED.to_owned()],
            timeout_ms: 1_000,
            ..Default::default()
        };
        self.retry(Target::Leader(TIERED, 0), &request, 5, |_| 0)?;
        self.kill(0)?;

        self.wait("the store has nothing of the deleted topics", |run| {
            let bucket = run.store.lock();
            let is_empty = bucket.uploads.is_empty()
                && !bucket.objects.keys().any(|key| key.starts_with("topics/"));
            is_empty && Deletion::all(run.cluster.image()).next().is_none()
        })
    }
}
