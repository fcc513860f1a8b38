//! With default settings, one node at a time loses its power or its disk, while writes are in flight.
//!
//! A record that is acknowledged with `acks=all` must be on a second node or on the disk, so the
//! clients and the invariants permit no loss of one.

use millrace_replication::image::Partition;
use millrace_world::Faults;

use super::controller::{self, TOPIC};
use super::node::{id_of, leader_index};
use super::tier::Checked;
use super::{Cluster, HEALING_NS, MS, REPLICAS, SECOND};

/// The longest wait for an ISR to shrink, which a partition cannot do without its controller.
const SHRINK_NS: u64 = 2 * SECOND;

impl Cluster {
    /// Plays a few losses. All replicas are in sync before each.
    pub(super) fn play_losses(&mut self) -> Checked {
        for _ in 0..self.rng.between(2, 3) {
            self.write_briefly()?;
            match self.rng.below(6) {
                0 => self.lose_any_node(),
                1 => self.lose_followers_power_and_then_leaders()?,
                _ => self.lose_last_isr_member()?,
            }
            self.await_replicas()?;
        }
        Ok(())
    }

    fn first_partition(&self) -> &Partition {
        self.image().partition(TOPIC, 0).expect("the topic exists before the faults")
    }

    fn first_leader(&self) -> Option<usize> {
        leader_index(self.image(), TOPIC, 0)
    }

    fn first_followers(&self) -> Vec<usize> {
        let partition = self.first_partition();
        let follows = |node: &usize| {
            partition.replicas.contains(&id_of(*node)) && partition.leader != id_of(*node)
        };
        (0..self.terms.nodes).filter(follows).collect()
    }

    /// Returns amid a burst of writes.
    fn write_briefly(&mut self) -> Checked {
        let burst_ns = self.rng.below(6 * MS);
        self.client.hurry(self.now + burst_ns);
        self.run(burst_ns)
    }

    /// Runs until the goal is reached, for at most `span` ns. Returns whether it was.
    fn run_until(&mut self, span: u64, is_reached: impl Fn(&Self) -> bool) -> Checked<bool> {
        let end = self.now + span;
        while !is_reached(self) && self.now < end {
            self.run(MS)?;
        }
        Ok(is_reached(self))
    }

    fn lose_power_of(&mut self, index: usize) {
        let until = self.now + self.rng.below(SECOND);
        self.rules.excuse(index);
        self.nodes[index].heal();
        self.nodes[index].lose_power(until);

        // As the only member of an ISR, the node has served lines with `acks=1` from its page cache.
        let has_lines = self.terms.merge_ms().is_some();
        for (stream, partition) in (0..).zip(0..controller::PARTITIONS) {
            let state = self.image().partition(TOPIC, partition);
            if has_lines && state.is_some_and(|state| state.isr == [id_of(index)]) {
                let end = self.client.permit_loss(stream);
                self.rules.permit_loss(partition, end);
            }
        }
    }

    fn lose_disk_of(&mut self, index: usize) {
        self.lose_power_of(index);
        if self.can_lose_disk(index) {
            self.nodes[index].restore_disk(&[]);
        }
    }

    fn lose_any_node(&mut self) {
        let index = self.rng.index(self.terms.nodes);
        if self.rng.chance_per_mille(500) {
            self.lose_disk_of(index);
        } else {
            self.lose_power_of(index);
        }
    }

    /// The records were in two page caches, so the leader must sync them once it is alone.
    fn lose_followers_power_and_then_leaders(&mut self) -> Checked {
        let [follower] = self.first_followers()[..] else {
            self.lose_any_node();
            return Ok(());
        };

        self.lose_power_of(follower);
        self.nodes[follower].pause_until(u64::MAX);
        let is_out = |cluster: &Self| {
            let mut partitions = cluster.image().topics().flat_map(|topic| topic.partitions());
            partitions.all(|partition| !partition.isr.contains(&id_of(follower)))
        };
        // The leader needs a moment to learn of the new ISR, and to sync.
        if self.run_until(SHRINK_NS, is_out)? {
            self.run(100 * MS)?;
            if let Some(leader) = self.first_leader() {
                self.lose_power_of(leader);
            }
        }
        self.nodes[follower].resume();
        Ok(())
    }

    /// Partitions a leader from its followers, and ends it shortly after the ISR has shrunk.
    fn lose_last_isr_member(&mut self) -> Checked {
        let Some(leader) = self.first_leader() else { return Ok(()) };
        let until = self.now + SHRINK_NS + SECOND / 2;
        for follower in self.first_followers() {
            self.network.partition(leader, follower, until);
            self.network.partition(follower, leader, until);
        }

        // This write is in flight while the ISR shrinks.
        self.write_briefly()?;
        let is_alone = |cluster: &Self| cluster.first_partition().isr.len() == 1;
        if self.run_until(SHRINK_NS, is_alone)?
            && let Some(leader) = self.first_leader()
        {
            // On a slow disk, an acknowledgement that does not wait for its fsync is far ahead of it.
            let spike = [0, 500][self.rng.index(2)];
            self.nodes[leader].world.set_faults(Faults {
                spike,
                spike_ms_max: 30,
                ..Faults::none()
            });
            let written = self.client.ends()[0];
            self.run_until(SECOND / 2, |cluster| cluster.client.ends()[0] > written)?;
            if self.rng.chance_per_mille(500) {
                self.write_briefly()?;
            }

            // Only a partition that needs two in sync has never had a record on one disk alone.
            let needs_two =
                self.terms.replicas() == REPLICAS && self.terms.has_eligible_leader_replicas();
            if needs_two && self.rng.chance_per_mille(700) {
                self.lose_disk_of(leader);
            } else {
                self.lose_power_of(leader);
            }
        }

        self.run(until.saturating_sub(self.now))
    }

    /// Waits until the failed node has registered again, and all replicas are in sync.
    fn await_replicas(&mut self) -> Checked {
        let is_whole = |cluster: &Self| {
            controller::is_fully_replicated(cluster.image())
                && cluster.nodes.iter().all(|node| {
                    node.is_serving()
                        && (node.index >= cluster.terms.brokers()
                            || !cluster.rules.is_excused(node))
                })
        };
        if self.run_until(HEALING_NS, is_whole)? {
            Ok(())
        } else {
            Err(format!("not whole after a loss: {}", controller::describe(self.image())))
        }
    }
}
