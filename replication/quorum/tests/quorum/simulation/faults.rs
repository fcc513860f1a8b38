//! The faults and the operator actions that the simulation injects.

use millrace_quorum::{Ack, Request, VoterKey};
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use crate::simulation::disk::Disk;
use crate::simulation::node::voter;
use crate::simulation::rules::Broken;
use crate::simulation::world::{Event, MS, World};

/// How a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Death {
    /// What it has written is still there.
    Kill,
    /// What it has not synced may be gone.
    Power,
}

impl World {
    /// Something happens to a node, a link or the voters.
    pub(crate) fn trouble(&mut self) -> Result<(), Broken> {
        let next = self.below(1500) * MS;
        self.schedule(next, Event::Trouble);
        let count = self.nodes.len();
        let node = self.pick(count);
        let other = self.pick(count);
        let long = self.below(6000) * MS;
        match self.below(22) {
            0..=2 => self.kill(node, Death::Kill, long),
            3 | 4 => self.kill(node, Death::Power, long),
            5 if self.below(4) == 0 => {
                for node in 0..count {
                    let long = self.below(1000) * MS;
                    self.kill(node, Death::Power, long);
                }
            }
            6 | 7 => self.partition_link(node, other, long),
            8 => {
                self.partition_link(node, other, long);
                self.partition_link(other, node, long);
            }
            9 | 10 => {
                for other in 0..count {
                    self.partition_link(node, other, long);
                    self.partition_link(other, node, long);
                }
            }
            11 => self.nodes[node].paused_until = self.now + long,
            12 => return self.stop(node),
            13..=15 => self.make_snapshot(node),
            16 | 17 => return self.change_voters(),
            18 => self.lose_disk(node),
            19 => return self.raise_version(),
            _ => {}
        }
        Ok(())
    }

    fn partition_link(&mut self, from: usize, to: usize, long: u64) {
        let until = self.now + long;
        let cut = self.links.entry((from, to)).or_default();
        *cut = until.max(*cut);
    }

    /// Ends a process; another one starts a while later.
    pub(crate) fn kill(&mut self, node: usize, death: Death, long: u64) {
        if self.nodes[node].quorum.take().is_none() {
            return;
        }
        self.report(|| format!("{node} dies ({death:?}) for {} ms", long / MS));
        if death == Death::Power {
            self.outcome.power += 1;
            let disk = &self.nodes[node].disk;
            let (synced, all) = (disk.synced, disk.entries.len());
            let kept = synced + self.pick(all - synced + 1);
            self.nodes[node].disk.entries.truncate(kept);
        }
        self.nodes[node].incarnation += 1;
        if death == Death::Kill {
            // The kernel closes its connections.
            let all: Vec<_> = self.calls.iter().filter(|(_, to)| **to == node).collect();
            let broken: Vec<_> = all.into_iter().map(|(call, _)| *call).collect();
            for (from, incarnation, call) in broken {
                self.lose(node, (from, incarnation, call));
            }
        }
        self.schedule(long, Event::Start { node });
    }

    fn stop(&mut self, node: usize) -> Result<(), Broken> {
        let now = self.nodes[node].local(self.now);
        if let Some(quorum) = &mut self.nodes[node].quorum {
            quorum.stop(now);
            self.nodes[node].is_stopping = true;
            self.report(|| format!("{node} stops"));
            let incarnation = self.nodes[node].incarnation;
            self.schedule(2000 * MS, Event::Stopped { node, incarnation });
        }
        self.carry_out(node)
    }

    /// Writes state down up to the high watermark, or to a batch before that.
    fn make_snapshot(&mut self, node: usize) {
        let trims = self.below(2) == 0;
        let back = self.pick(3);
        let node = &mut self.nodes[node];
        let Some(quorum) = &mut node.quorum else { return };
        let committed = quorum.high_watermark().unwrap_or(0).min(node.disk.synced_end());
        let ends = node.disk.entries.iter().rev().map(|entry| entry.batch.next_offset);
        let Some(end) = ends.filter(|end| *end <= committed).nth(back) else { return };
        let is_newer = node.disk.snapshot.as_ref().is_none_or(|it| it.id.offset < end);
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

    /// Who leads, as far as a client can tell.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |node: &usize| self.nodes[*node].leads;
        (0..self.nodes.len()).filter(|node| leads(node).is_some()).max_by_key(leads)
    }

    /// Voters whose disks are lost: they will never answer.
    fn dead_voters(&self, leader: usize) -> Vec<VoterKey> {
        let quorum = self.nodes[leader].quorum.as_ref();
        let voters = quorum.map(|quorum| quorum.voters().all.clone()).unwrap_or_default();
        voters
            .iter()
            .map(key_of)
            .filter(|key| {
                key.directory_id != Uuid::ZERO && self.nodes.iter().all(|node| node.key != *key)
            })
            .collect()
    }

    /// Somebody adds a voter, or removes one. Those whose disks are lost go first.
    fn change_voters(&mut self) -> Result<(), Broken> {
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

    fn request_as_client(&mut self, node: usize, request: Request) -> Result<(), Broken> {
        let now = self.nodes[node].local(self.now);
        self.last_ticket += 1;
        if let Some(quorum) = &mut self.nodes[node].quorum {
            quorum.on_request(now, self.last_ticket, request);
        }
        self.carry_out(node)
    }

    /// A node comes back with an empty disk: only while the others can do without it.
    fn lose_disk(&mut self, node: usize) {
        let Some(leader) = self.leader().filter(|leader| *leader != node) else { return };
        let Some(quorum) = &self.nodes[leader].quorum else { return };
        let voters = quorum.voters();
        let is_affordable = voters.kraft_version > 0 && voters.all.len() > 2;
        if !is_affordable || self.has_lost_disk() {
            return;
        }
        let long = self.below(3000) * MS;
        self.kill(node, Death::Kill, long);
        self.outcome.disks_lost += 1;
        self.report(|| format!("{node} loses its disk"));
        let directories = self.outcome.disks_lost;
        let node = &mut self.nodes[node];
        let incarnation = node.disk.incarnation + 1;
        node.disk = Disk { incarnation, ..Disk::default() };
        if self.plant != crate::simulation::plant::Plant::SameDirectory {
            node.key.directory_id = Uuid(1000 + u128::from(directories));
        }
    }

    /// Whether a voter by any node's log has lost its disk.
    fn has_lost_disk(&self) -> bool {
        let is_lost = |key: &VoterKey| {
            key.directory_id != Uuid::ZERO && self.nodes.iter().all(|node| node.key != *key)
        };
        self.nodes.iter().any(|node| {
            let state = node.disk.state_at(node.disk.end()).unwrap_or_default();
            state.voters.all.iter().map(key_of).any(|key| is_lost(&key))
        })
    }

    /// Somebody moves the voters into the log.
    fn raise_version(&mut self) -> Result<(), Broken> {
        let Some(leader) = self.leader() else { return Ok(()) };
        let now = self.nodes[leader].local(self.now);
        if let Some(quorum) = &mut self.nodes[leader].quorum
            && quorum.raise_kraft_version(now).is_ok()
        {
            self.outcome.raised += 1;
            self.report(|| format!("{leader} raises kraft.version"));
        }
        self.carry_out(leader)
    }
}

fn key_of(voter: &Voter) -> VoterKey {
    VoterKey { id: voter.id, directory_id: voter.directory_id }
}
