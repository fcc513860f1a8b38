//! Disks that are wiped or restored from an older copy.
//!
//! A voter keeps its metadata log, as if that were on a disk of its own: the quorum's safety depends on it.

use millrace_replication::BrokerId;
use millrace_replication::image::Partition;
use millrace_requests as requests;

use super::node::id_of;
use super::script::Script as _;
use super::terms::Control;
use super::{Cluster, MS, SECOND};

/// The time in which followers learn the high watermark and every node checkpoints it.
const CHECKPOINTED_NS: u64 = 3 * SECOND;

impl Cluster {
    /// Kills a broker and, once the controller no longer relies on its replicas, wipes or restores its disk.
    pub(super) fn replace_disk(&mut self, index: usize) -> Result<(), String> {
        let is_wiped = self.rng.chance_per_mille(500);
        let copy = if is_wiped { Vec::new() } else { self.nodes[index].copy_disk() };
        // A burst of writes makes the copy outdated.
        self.client.hurry(self.now + 20 * MS);
        self.run(100 * MS)?;

        let until = self.now + SECOND;
        self.nodes[index].kill(until);
        self.run(SECOND - MS)?;

        let id = id_of(index);
        let is_needed = |partition: &Partition| {
            let is_complete =
                partition.isr.contains(&id) || partition.eligible_leader_replicas.contains(&id);
            is_complete || partition.replicas.contains(&id) && partition.isr.len() < 2
        };
        let is_spare = !self.image().topics().flat_map(|topic| topic.partitions()).any(is_needed);
        if is_spare && !self.nodes[index].is_up() && self.can_lose_disk(index) {
            // An ISR expansion from before the kill may not be committed yet.
            self.rules.excuse(index);
            self.nodes[index].restore_disk(&copy);
        }
        Ok(())
    }

    /// Crashes all nodes. One comes back with an old or empty disk, which lacks the records that
    /// were acknowledged last.
    pub(super) fn restore_after_crash(&mut self) -> Result<(), String> {
        let index = self.rng.index(self.terms.brokers());
        let copy =
            if self.rng.chance_per_mille(300) { Vec::new() } else { self.nodes[index].copy_disk() };

        // These writes are missing from the copy. All nodes checkpoint them before the crash.
        self.client.hurry(self.now + 50 * MS);
        self.run(SECOND / 2)?;
        self.client.stop_writing();
        self.await_health()?;
        self.run(CHECKPOINTED_NS)?;
        self.await_health()?;

        for node in &mut self.nodes {
            node.kill(self.now + self.rng.below(SECOND));
        }
        if self.can_lose_disk(index) {
            self.nodes[index].restore_disk(&copy);
        }
        // The node is exempt from the ISR check until the cluster is healthy again.
        self.rules.set_stale(Some(index));

        self.client.begin_writing();
        self.run(3 * SECOND)?;
        if copy.is_empty() {
            self.replace_last_isr_member(index)?;
        }

        self.client.stop_writing();
        self.await_health()?;
        self.rules.set_stale(None);
        Ok(())
    }

    /// Without eligible leader replicas, a partition whose last ISR member is wiped stays offline.
    /// The operator elects another replica and restarts the node.
    fn replace_last_isr_member(&mut self, index: usize) -> Result<(), String> {
        let is_offline = |partition: &Partition| {
            partition.leader == BrokerId::NONE && partition.isr == [id_of(index)]
        };
        if self.image().topics().flat_map(|topic| topic.partitions()).any(is_offline) {
            self.call_node(0, &requests::elect_uncleanly(), 2)?;
            self.nodes[index].stop();
        }
        Ok(())
    }

    /// The node that controls a cluster alone has the only metadata log.
    pub(super) fn can_lose_disk(&self, index: usize) -> bool {
        index < self.terms.brokers() && (index > 0 || self.terms.control != Control::First)
    }
}
