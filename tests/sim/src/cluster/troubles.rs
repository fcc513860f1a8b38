//! The faults that are injected into a cluster. Clients speed up before each fault, so that it hits
//! requests in flight.

use millrace_quorum::{Quorum, RoleName};
use millrace_world::Faults;

use super::controller::partitions_of;
use super::node::{PLAYED, PORT, id_of};
use super::terms::{Control, Scenario};
use super::{Cluster, MS, SECOND};

impl Cluster {
    /// Plays the run's scenario to its end.
    pub(super) fn suffer(&mut self) -> Result<(), String> {
        let end = self.now + self.terms.troubled;
        let (leader, epoch) = (self.quorum_leader(), self.quorum_epoch());
        let victim =
            (leader.unwrap_or(0) + 1 + self.rng.index(self.terms.nodes - 1)) % self.terms.nodes;
        if self.terms.scenario == Scenario::Amnesia || self.rng.chance(300) {
            self.controller.isr_delay = self.rng.below(2 * SECOND);
        }
        while self.now < end {
            let haste = self.rng.below(6 * MS);
            if self.rng.chance(800) {
                self.client.hurry(self.now + haste);
            }
            self.run(haste)?;
            let until = end.min(self.now + self.rng.below(self.terms.troubled * 2 / 3));
            let mut pause = self.rng.below(self.terms.troubled / 3);
            match self.terms.scenario {
                Scenario::Mixed if self.rng.chance(300) => self.operational_trouble(until)?,
                Scenario::Mixed if self.rng.chance(150) => self.stall_any_node(until),
                Scenario::Sickness => return self.play_sickness(),
                Scenario::Restore => return self.restore_after_crash(),
                Scenario::Mixed
                | Scenario::TroubledStart
                | Scenario::Tiered
                | Scenario::Disaster
                | Scenario::Boundaries
                | Scenario::Mirrored => {
                    self.any_trouble(until);
                }
                Scenario::Failovers => {
                    self.depose(until)?;
                    pause /= 1 << self.rng.below(10);
                }
                Scenario::AllDown => {
                    self.take_all_down()?;
                    pause += SECOND;
                }
                Scenario::Amnesia => {
                    self.forget(victim, until);
                    pause += SECOND / 2;
                }
                Scenario::Measured => {}
                Scenario::Flapping => self.isolate(victim, until),
            }
            self.run(pause.min(end.saturating_sub(self.now)))?;
        }
        if self.terms.scenario == Scenario::Flapping && self.quorum_epoch() != epoch {
            return Err(format!("the links of node {} alone ended epoch {epoch:?}", id_of(victim)));
        }
        Ok(())
    }

    pub(super) fn any_trouble(&mut self, until: u64) {
        let any = self.rng.index(self.terms.nodes);
        let index = self.quorum_leader().filter(|_| self.rng.chance(300)).unwrap_or(any);
        let other = self.rng.index(self.terms.nodes + 1);
        let other = if other == self.terms.nodes { PLAYED } else { other };
        let node = &mut self.nodes[index];
        match self.rng.below(16) {
            0..=3 => node.kill(until),
            4 => node.stop(),
            5 | 6 => node.pause(until),
            7 | 8 => self.isolate(index, until),
            9 => self.network.cut((index, other), until),
            10 => self.network.cut((other, index), until),
            // One alone is heard by it.
            11 => (0..=PLAYED)
                .filter(|it| *it != other)
                .for_each(|it| self.network.cut((it, index), until)),
            12 => {
                for link in self.network.links_of(index) {
                    if self.rng.chance(500) {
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
            // Transactions time out by it, and their clients count on when.
            _ if self.terms.has_transactions => {}
            _ => {
                self.has_clock_jump = true;
                node.world.jump_wall(if self.rng.chance(500) { HOUR_MS } else { -HOUR_MS });
            }
        }
    }

    /// What operators and their infrastructure do to a cluster that has formed.
    fn operational_trouble(&mut self, until: u64) -> Result<(), String> {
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
            // A proxy reloads.
            _ => {
                for link in self.network.links_of(index) {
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

    fn isolate(&mut self, index: usize, until: u64) {
        for other in 0..=PLAYED {
            self.network.cut((index, other), until);
            self.network.cut((other, index), until);
        }
    }

    /// Takes the first partition's leader away, with records that others lack, and waits for the next one.
    fn depose(&mut self, until: u64) -> Result<(), String> {
        let leader = |it: &Self| partitions_of(it.image()).next().map(|it| it.leader);
        let before = leader(self);
        let Some(index) = (0..self.terms.nodes).find(|it| Some(id_of(*it)) == before) else {
            return self.run(100 * MS);
        };
        self.network.cut((index, self.rng.index(self.terms.nodes)), until);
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

    fn take_all_down(&mut self) -> Result<(), String> {
        let (first, gap) = (self.rng.index(self.terms.nodes), self.rng.below(2) * 700 * MS);
        let last = self.now + gap * self.terms.nodes as u64;
        for place in 0..self.terms.nodes {
            let node = &mut self.nodes[(first + place) % self.terms.nodes];
            if gap > 0 && self.rng.chance(500) {
                node.stop();
            } else {
                node.kill(last + self.rng.below(SECOND));
            }
            self.run(gap)?;
        }
        Ok(())
    }

    /// A leader is only killed: it may be the last one in sync, and its contract says nothing of power.
    fn forget(&mut self, index: usize, until: u64) {
        if partitions_of(self.image()).any(|it| it.leader == id_of(index)) {
            return self.nodes[index].kill(self.now);
        }
        self.rules.excuse(index);
        self.nodes[index].lose_power(self.now + 20 * MS);
        self.network.cut((index, self.rng.index(self.terms.nodes)), until);
    }

    pub(super) fn quorum_leader(&self) -> Option<usize> {
        self.nodes
            .iter()
            .position(|node| node.quorum().is_some_and(|it| it.role() == RoleName::Leader))
    }

    pub(super) fn quorum_epoch(&self) -> Option<i32> {
        self.nodes.iter().filter_map(|node| node.quorum().map(Quorum::epoch)).max()
    }
}

const HOUR_MS: i64 = 3_600_000;
