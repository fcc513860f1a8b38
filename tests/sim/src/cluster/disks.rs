//! Disks that are wiped or restored from an older copy.
//!
//! A voter keeps its metadata log, as if that were on a disk of its own: the quorum's safety depends on it.

use millrace_replication::image::Partition;

use super::node::id_of;
use super::terms::Control;
use super::{Cluster, MS, SECOND};

/// Long enough for followers to learn the high watermark and for every node to checkpoint it, ns.
const CHECKPOINTED_NS: u64 = 3 * SECOND;

impl Cluster {
    /// Kills a broker and, once the controller no longer relies on its replicas, wipes or restores its disk.
    pub(super) fn replace_disk(&mut self, index: usize) -> Result<(), String> {
        let is_wiped = self.rng.chance(500);
        let copy = if is_wiped { Vec::new() } else { self.nodes[index].copy_disk() };
        self.client.hurry(self.now + 20 * MS);
        self.run(100 * MS)?;
        let until = self.now + SECOND;
        self.nodes[index].kill(until);
        self.run(SECOND - MS)?;
        let id = id_of(index);
        let is_needed = |it: &Partition| {
            let is_complete = it.isr.contains(&id) || it.eligible_leader_replicas.contains(&id);
            is_complete || it.replicas.contains(&id) && it.isr.len() < 2
        };
        let is_spare = !self.image().topics().flat_map(|it| it.partitions()).any(is_needed);
        if is_spare && !self.nodes[index].is_up() && self.can_lose_disk(index) {
            // An ISR expansion from before the kill may not be committed yet.
            self.rules.excuse(index);
            self.nodes[index].restore_disk(&copy);
        }
        Ok(())
    }

    /// All nodes crash, and one comes back without the records that were acknowledged last.
    pub(super) fn restore_after_crash(&mut self) -> Result<(), String> {
        let index = self.rng.index(self.terms.brokers());
        let copy = if self.rng.chance(300) { Vec::new() } else { self.nodes[index].copy_disk() };
        self.client.hurry(self.now + 50 * MS);
        self.run(SECOND / 2)?;
        self.client.stop_writing();
        self.become_whole()?;
        self.run(CHECKPOINTED_NS)?;
        self.become_whole()?;
        for node in &mut self.nodes {
            node.kill(self.now + self.rng.below(SECOND));
        }
        if self.can_lose_disk(index) {
            self.nodes[index].restore_disk(&copy);
        }
        self.rules.set_stale(Some(index));
        self.client.begin_writing();
        self.run(3 * SECOND)?;
        self.client.stop_writing();
        self.become_whole()?;
        self.rules.set_stale(None);
        Ok(())
    }

    /// The node that controls a cluster alone has the only metadata log.
    fn can_lose_disk(&self, index: usize) -> bool {
        index < self.terms.brokers() && (index > 0 || self.terms.control != Control::First)
    }
}
