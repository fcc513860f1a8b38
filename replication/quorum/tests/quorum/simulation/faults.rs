//! The faults and the operator actions that the simulation injects.

use millrace_quorum::{Ack, Request, VoterKey};
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use crate::simulation::disk::Disk;
use crate::simulation::node::voter;
use crate::simulation::rules::Violation;
use crate::simulation::world::{Event, MS, World};

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Crash {
    /// Everything that the process has written remains.
    Kill,
    /// Unsynced writes may be lost.
    Power,
}

impl World {
    /// Injects a random fault or operator action, and schedules the next one.
    pub(crate) fn inject_fault(&mut self) -> Result<(), Violation> {
        let next = self.below(1500) * MS;
        self.schedule(next, Event::InjectFault);

        let count = self.nodes.len();
        let node = self.pick(count);
        let other = self.pick(count);
        let duration = self.below(6000) * MS;
        match self.below(22) {
            0..=2 => self.kill(node, Crash::Kill, duration),
            3 | 4 => self.kill(node, Crash::Power, duration),
            5 if self.below(4) == 0 => {
                for node in 0..count {
                    let duration = self.below(1000) * MS;
                    self.kill(node, Crash::Power, duration);
                }
            }
            6 | 7 => self.partition_link(node, other, duration),
            8 => {
                self.partition_link(node, other, duration);
                self.partition_link(other, node, duration);
            }
            9 | 10 => {
                for other in 0..count {
                    self.partition_link(node, other, duration);
                    self.partition_link(other, node, duration);
                }
            }
            11 => self.nodes[node].paused_until = self.now + duration,
            12 => return self.stop(node),
            13..=15 => self.make_snapshot(node),
            16 | 17 => return self.change_voters(),
            18 => self.lose_disk(node),
            19 => return self.raise_version(),
            _ => {}
        }
        Ok(())
    }

    fn partition_link(&mut self, from: usize, to: usize, duration: u64) {
        let until = self.now + duration;
        let partitioned_until = self.links.entry((from, to)).or_default();
        *partitioned_until = until.max(*partitioned_until);
    }

    /// Ends a node's process, and starts another after `downtime`.
    pub(crate) fn kill(&mut self, node: usize, death: Crash, downtime: u64) {
        if self.nodes[node].quorum.take().is_none() {
            return;
        }
        self.report(|| format!("{node} dies ({death:?}) for {} ms", downtime / MS));

        if death == Crash::Power {
            self.outcome.power += 1;
            let disk = &self.nodes[node].disk;
            let synced = disk.synced;
            let written = disk.entries.len();
            // A power loss keeps the synced batches and a random prefix of the others.
            let kept = synced + self.pick(written - synced + 1);
            self.nodes[node].disk.entries.truncate(kept);
        }

        self.nodes[node].incarnation += 1;
        if death == Crash::Kill {
            // The kernel closes its connections.
            let calls = self.calls.iter().filter(|(_, to)| **to == node);
            let broken: Vec<_> = calls.map(|(call, _)| *call).collect();
            for call in broken {
                self.close_connection(node, call);
            }
        }

        self.schedule(downtime, Event::Start { node });
    }

    fn stop(&mut self, node: usize) -> Result<(), Violation> {
        let now = self.nodes[node].local_time(self.now);
        if let Some(quorum) = &mut self.nodes[node].quorum {
            quorum.stop(now);
            self.nodes[node].is_stopping = true;
            self.report(|| format!("{node} stops"));
            let incarnation = self.nodes[node].incarnation;
            self.schedule(2000 * MS, Event::Stopped { node, incarnation });
        }
        self.execute_actions(node)
    }

    /// Writes a snapshot at the high watermark, or at an earlier batch.
    fn make_snapshot(&mut self, node: usize) {
        let trims = self.below(2) == 0;
        let skipped = self.pick(3);
        let node = &mut self.nodes[node];
        let Some(quorum) = &mut node.quorum else { return };

        let committed = quorum.high_watermark().unwrap_or(0).min(node.disk.synced_end());
        let ends = node.disk.entries.iter().rev().map(|entry| entry.batch.next_offset);
        let Some(end) = ends.filter(|end| *end <= committed).nth(skipped) else { return };
        let is_newer = node.disk.snapshot.as_ref().is_none_or(|snapshot| snapshot.id.offset < end);
        // The quorum's log is shorter than the disk's while a truncation is pending.
        if !is_newer || quorum.log().end().offset < node.disk.end() {
            return;
        }

        let Some(snapshot) = node.disk.state_at(end) else { return };
        quorum.on_snapshot_made(snapshot.id);
        self.snapshots.insert(snapshot.id, snapshot.clone());
        node.disk.snapshot = Some(snapshot);
        if trims && let Some(start) = node.disk.trim() {
            quorum.on_log_start(start);
        }
    }

    /// Returns the node that claims to lead the highest epoch.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |node: &usize| self.nodes[*node].leads;
        (0..self.nodes.len()).filter(|node| leads(node).is_some()).max_by_key(leads)
    }

    /// Returns the voters whose disks are lost, and which therefore never respond.
    fn dead_voters(&self, leader: usize) -> Vec<VoterKey> {
        let quorum = self.nodes[leader].quorum.as_ref();
        let voters = quorum.map_or_default(|quorum| quorum.voters().all.clone());
        voters.iter().map(key_of).filter(|key| self.is_disk_lost(*key)).collect()
    }

    fn is_disk_lost(&self, key: VoterKey) -> bool {
        key.directory_id != Uuid::ZERO && self.nodes.iter().all(|node| node.key != key)
    }

    /// Adds or removes a voter, as an operator would. Voters with lost disks are removed first.
    fn change_voters(&mut self) -> Result<(), Violation> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let Some(quorum) = &self.nodes[leader].quorum else { return Ok(()) };
        let voters = quorum.voters().clone();

        let node = self.pick(self.nodes.len());
        let key = self.nodes[node].key;
        let request = if let Some(dead) = self.dead_voters(leader).first() {
            Request::RemoveVoter(*dead)
        } else if voters.find(key).is_none() {
            let ack = if self.below(2) == 0 { Ack::Committed } else { Ack::Appended };
            Request::AddVoter { voter: voter(key.id.0, key.directory_id), ack }
        } else if voters.all.len() > 2 {
            Request::RemoveVoter(key)
        } else {
            return Ok(());
        };

        self.report(|| format!("asks {leader}: {request:?}"));
        self.request_as_client(leader, request)
    }

    fn request_as_client(&mut self, node: usize, request: Request) -> Result<(), Violation> {
        let now = self.nodes[node].local_time(self.now);
        self.last_ticket += 1;
        if let Some(quorum) = &mut self.nodes[node].quorum {
            quorum.on_request(now, self.last_ticket, request);
        }
        self.execute_actions(node)
    }

    /// Restarts a node with an empty disk, provided that the other voters still form a majority.
    fn lose_disk(&mut self, node: usize) {
        let Some(leader) = self.leader().filter(|leader| *leader != node) else { return };
        let Some(quorum) = &self.nodes[leader].quorum else { return };
        let voters = quorum.voters();
        let is_affordable = voters.kraft_version > 0 && voters.all.len() > 2;
        if !is_affordable || self.has_lost_disk() {
            return;
        }

        let downtime = self.below(3000) * MS;
        self.kill(node, Crash::Kill, downtime);
        self.outcome.disks_lost += 1;
        self.report(|| format!("{node} loses its disk"));

        let disks_lost = self.outcome.disks_lost;
        let node = &mut self.nodes[node];
        let incarnation = node.disk.incarnation + 1;
        node.disk = Disk { incarnation, ..Disk::default() };
        if self.plant != crate::simulation::plant::Plant::SameDirectory {
            node.key.directory_id = Uuid(1000 + u128::from(disks_lost));
        }
    }

    /// Whether the latest voter set in any node's log has a voter that has lost its disk.
    fn has_lost_disk(&self) -> bool {
        self.nodes.iter().any(|node| {
            let state = node.disk.state_at(node.disk.end()).unwrap_or_default();
            state.voters.all.iter().any(|voter| self.is_disk_lost(key_of(voter)))
        })
    }

    /// Upgrades `kraft.version`, which moves the voters into the log.
    fn raise_version(&mut self) -> Result<(), Violation> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let now = self.nodes[leader].local_time(self.now);
        if let Some(quorum) = &mut self.nodes[leader].quorum
            && quorum.raise_kraft_version(now).is_ok()
        {
            self.outcome.raised += 1;
            self.report(|| format!("{leader} raises kraft.version"));
        }
        self.execute_actions(leader)
    }
}

fn key_of(voter: &Voter) -> VoterKey {
    VoterKey { id: voter.id, directory_id: voter.directory_id }
}
