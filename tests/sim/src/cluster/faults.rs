//! The faults that are injected into a cluster. Clients speed up before each fault, so that it hits
//! requests in flight.

use millrace_quorum::{Quorum, RoleName};
use millrace_world::Faults;

use super::controller::partitions_of;
use super::node::{MODEL_CONTROLLER, PORT, id_of};
use super::terms::{Control, Scenario};
use super::{Cluster, MS, SECOND};

const HOUR_MS: i64 = 3_600_000;

impl Cluster {
    /// Plays the run's scenario to its end.
    pub(super) fn inject_faults(&mut self) -> Result<(), String> {
        let end = self.now + self.terms.troubled;
        let leader = self.quorum_leader();
        let epoch = self.quorum_epoch();
        // The victim is any node but the quorum's leader.
        let victim =
            (leader.unwrap_or(0) + 1 + self.rng.index(self.terms.nodes - 1)) % self.terms.nodes;
        if self.terms.scenario == Scenario::Amnesia || self.rng.chance_per_mille(300) {
            self.controller.isr_delay = self.rng.below(2 * SECOND);
        }

        while self.now < end {
            // A short burst of writes usually precedes the fault, so that records are in flight.
            let burst_ns = self.rng.below(6 * MS);
            if self.rng.chance_per_mille(800) {
                self.client.hurry(self.now + burst_ns);
            }
            self.run(burst_ns)?;

            let until = end.min(self.now + self.rng.below(self.terms.troubled * 2 / 3));
            let mut pause = self.rng.below(self.terms.troubled / 3);
            match self.terms.scenario {
                Scenario::Mixed if self.rng.chance_per_mille(300) => {
                    self.inject_operational_fault(until)?;
                }
                Scenario::Mixed if self.rng.chance_per_mille(150) => self.stall_any_node(until),
                Scenario::Sickness => return self.play_sickness(),
                Scenario::Losses => return self.play_losses(),
                Scenario::Restore => return self.restore_after_crash(),
                Scenario::Mixed
                | Scenario::TroubledStart
                | Scenario::Tiered
                | Scenario::Disaster
                | Scenario::Boundaries
                | Scenario::Mirrored => {
                    self.inject_random_fault(until);
                }
                Scenario::Failovers => {
                    self.depose_leader(until)?;
                    pause /= 1 << self.rng.below(10);
                }
                Scenario::AllDown => {
                    self.take_all_down()?;
                    pause += SECOND;
                }
                Scenario::Amnesia => {
                    self.lose_unsynced_records(victim, until);
                    pause += SECOND / 2;
                }
                Scenario::Measured | Scenario::Balance | Scenario::Service => {}
                Scenario::Flapping => self.isolate(victim, until),
            }
            self.run(pause.min(end.saturating_sub(self.now)))?;
        }

        if self.terms.scenario == Scenario::Flapping && self.quorum_epoch() != epoch {
            return Err(format!("the links of node {} alone ended epoch {epoch:?}", id_of(victim)));
        }
        Ok(())
    }

    /// Injects one fault, with a bias for the quorum's leader. Kills, pauses and network partitions
    /// end at `until`, and slow or full disks last until the node is healed.
    pub(super) fn inject_random_fault(&mut self, until: u64) {
        let any = self.rng.index(self.terms.nodes);
        let index = match self.quorum_leader() {
            Some(leader) if self.rng.chance_per_mille(300) => leader,
            _ => any,
        };
        // The other end of a network fault is any node or the model controller.
        let other = self.rng.index(self.terms.nodes + 1);
        let other = if other == self.terms.nodes { MODEL_CONTROLLER } else { other };

        let node = &mut self.nodes[index];
        match self.rng.below(16) {
            0..=3 => node.kill(until),
            4 => node.stop(),
            5 | 6 => node.pause_until(until),
            7 | 8 => self.isolate(index, until),
            9 => self.network.partition(index, other, until),
            10 => self.network.partition(other, index, until),
            // The node receives packets from only one machine.
            11 => {
                for sender in (0..=MODEL_CONTROLLER).filter(|sender| *sender != other) {
                    self.network.partition(sender, index, until);
                }
            }
            12 => {
                for link in self.network.connections_of(index) {
                    if self.rng.chance_per_mille(500) {
                        node.world.break_connection(link);
                    }
                }
            }
            13 => node.world.set_faults(Faults {
                stall: 100,
                stall_ms_max: 50,
                spike: 200,
                spike_ms_max: 200,
                ..node.world.faults().clone()
            }),
            14 => node.fill_disk(),
            // Transactions time out by the wall clock, and their clients rely on when that happens.
            _ if self.terms.has_transactions => {}
            _ => {
                self.has_clock_jump = true;
                node.world.jump_wall(if self.rng.chance_per_mille(500) {
                    HOUR_MS
                } else {
                    -HOUR_MS
                });
            }
        }
    }

    /// Injects a fault that operators or their infrastructure cause in a cluster that has formed.
    fn inject_operational_fault(&mut self, until: u64) -> Result<(), String> {
        let index = self.rng.index(self.terms.nodes);
        match self.rng.below(5) {
            0 | 1 => return self.replace_disk(index),
            2 => self.network.corrupt_batches(index, until),
            3 if self.can_move(index) => {
                self.nodes[index].move_to_new_host(until);
                let host = self.nodes[index].host.clone();
                for node in &mut self.nodes {
                    node.world.set_reachable(&host, PORT, true);
                }
            }
            // All of the node's connections break, as when a proxy reloads.
            _ => {
                for link in self.network.connections_of(index) {
                    self.nodes[index].world.break_connection(link);
                }
            }
        }
        Ok(())
    }

    /// Whether the node's address is only a broker's, and no node looks for the controller there.
    fn can_move(&self, index: usize) -> bool {
        match self.terms.control {
            Control::Played | Control::Configured => true,
            Control::First => index > 0,
            Control::Joined => false,
        }
    }

    pub(super) fn isolate(&mut self, index: usize, until: u64) {
        for other in 0..=MODEL_CONTROLLER {
            self.network.partition(index, other, until);
            self.network.partition(other, index, until);
        }
    }

    /// Takes the first partition's leader away, with records that others lack, and waits for the next one.
    fn depose_leader(&mut self, until: u64) -> Result<(), String> {
        let leader = |cluster: &Self| {
            partitions_of(cluster.image()).next().map(|partition| partition.leader)
        };
        let before = leader(self);
        let Some(index) = (0..self.terms.nodes).find(|node| Some(id_of(*node)) == before) else {
            return self.run(100 * MS);
        };

        self.network.partition(index, self.rng.index(self.terms.nodes), until);
        self.run(3 * MS)?;
        match self.rng.below(4) {
            0 => self.nodes[index].stop(),
            1 => self.isolate(index, until),
            _ => self.nodes[index].kill(self.now + self.rng.below(SECOND / 2)),
        }

        while leader(self) == before && self.now < until {
            self.run(2 * MS)?;
        }
        Ok(())
    }

    /// Takes all nodes down, at once or 700 ms apart. Killed nodes return only after the last one.
    fn take_all_down(&mut self) -> Result<(), String> {
        let first = self.rng.index(self.terms.nodes);
        let gap = self.rng.below(2) * 700 * MS;
        let last = self.now + gap * self.terms.nodes as u64;

        for position in 0..self.terms.nodes {
            let node = &mut self.nodes[(first + position) % self.terms.nodes];
            if gap > 0 && self.rng.chance_per_mille(500) {
                node.stop();
            } else {
                node.kill(last + self.rng.below(SECOND));
            }
            self.run(gap)?;
        }
        Ok(())
    }

    /// Cuts a follower's power. A leader is only killed, because it may be the last replica in sync and
    /// its contract does not cover a power loss.
    fn lose_unsynced_records(&mut self, index: usize, until: u64) {
        if partitions_of(self.image()).any(|partition| partition.leader == id_of(index)) {
            return self.nodes[index].kill(self.now);
        }

        self.rules.excuse(index);
        self.nodes[index].lose_power(self.now + 20 * MS);
        self.network.partition(index, self.rng.index(self.terms.nodes), until);
    }

    pub(super) fn quorum_leader(&self) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.quorum().is_some_and(|quorum| quorum.role() == RoleName::Leader))
    }

    pub(super) fn quorum_epoch(&self) -> Option<i32> {
        self.nodes.iter().filter_map(|node| node.quorum().map(Quorum::epoch)).max()
    }
}
