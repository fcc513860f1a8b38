//! Four to nine nodes in three racks join one by one, and then a whole rack fails for longer than
//! the balancer's timeout. In addition to `rules.rs`, the run checks these rules:
//!
//! - The voters come to survive any rack, although faults interrupt their changes.
//! - A vote that an operator has removed stays removed.
//! - Without the rack, every partition takes writes, and neither a replica nor a vote moves.
//! - A node that is then lost is replaced within its rack, and deletes its strays when it returns.
//! - The replicas of a failed disk are repaired, on the node's other disk if its rack has no other node.

use millrace_net::messages::remove_raft_voter::RemoveRaftVoterRequest;
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;

use super::{BUSY_PARTITIONS, Checked, Run};
use crate::cluster::controller::{self, TOPIC};
use crate::cluster::node::{Node, id_of};
use crate::cluster::script::Script as _;
use crate::cluster::terms::{Control, Scenario};
use crate::cluster::{MS, Parameters, REPLICAS};
use crate::moves;
use crate::outcome::Outcome;

/// The rack of each node, in the order in which the nodes join.
const LAYOUTS: [&str; 7] = ["aabc", "aaabbcc", "aaabc", "aaabbbccc", "abcaa", "abcabc", "aaaaabc"];
const RACKS: [u8; 3] = *b"abc";
/// This exceeds the balancer's timeout and the delay of a change of the voters.
const OUTAGE_MS: u64 = 11_000;

struct Zones {
    run: Run,
    racks: &'static [u8],
}

/// Runs one seed. If `report` is given, it receives each machine's event log at the end.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let racks = LAYOUTS[usize::try_from(seed % LAYOUTS.len() as u64).expect("few")].as_bytes();
    let terms = Parameters {
        control: Control::Joined,
        has_moves: seed.is_multiple_of(2),
        ..Parameters::scripted(seed, racks.len(), Scenario::Balance)
    };
    let mut zones = Zones { run: Run::new(terms, report.is_some()), racks };

    let violation = zones.play().err();
    zones.run.cluster.finish(violation, report)
}

/// Returns the voters in the newest metadata log. A change of them alone makes no newer image.
fn voters(run: &Run) -> Vec<Voter> {
    let quorums = run.cluster.nodes.iter().filter_map(Node::quorum);
    let newest = quorums.max_by_key(|quorum| (quorum.log().end().epoch, quorum.log().end().offset));
    newest.map_or_default(|quorum| quorum.voters().all.clone())
}

fn votes(run: &Run, node: usize) -> bool {
    voters(run).iter().any(|voter| voter.id == id_of(node))
}

/// Returns the sorted replicas of each partition, followed by the voters.
fn layout(run: &Run) -> Vec<Vec<BrokerId>> {
    let mut lists: Vec<_> = run.partitions().map(|state| state.replicas.clone()).collect();
    lists.push(voters(run).iter().map(|voter| voter.id).collect());
    for ids in &mut lists {
        ids.sort_unstable();
    }
    lists
}

impl Zones {
    fn play(&mut self) -> Checked {
        self.grow()?;
        self.disturb_placement()?;
        self.await_placement(None)?;
        self.run.pause(1_000)?;

        self.run.create_topic(TOPIC, BUSY_PARTITIONS)?;
        self.run.set_rate("500000")?;
        self.run.cluster.client.begin_writing();
        self.lose_rack()?;
        self.run.cluster.client.stop_writing();

        if self.run.cluster.terms.has_moves {
            self.lose_disk()?;
        } else {
            self.lose_node()?;
        }
        self.remove_vote()?;
        self.run.check_records()
    }

    fn nodes_in(&self, rack: u8) -> Vec<usize> {
        (0..self.racks.len()).filter(|node| self.racks[*node] == rack).collect()
    }

    /// Chooses a voter whose rack has another node.
    fn replaceable_voter(&mut self) -> usize {
        let mut nodes: Vec<_> = (0..self.racks.len()).collect();
        nodes.retain(|node| votes(&self.run, *node) && self.nodes_in(self.racks[*node]).len() > 1);
        nodes[self.run.cluster.rng.index(nodes.len())]
    }

    fn grow(&mut self) -> Checked {
        for (node, rack) in self.run.cluster.nodes.iter_mut().zip(self.racks) {
            node.world.coarsen();
            node.disk_percent = Some(10);
            node.rack = Some(char::from(*rack).into());
            node.overrides = vec![("log.segment.delete.delay.ms", "1500".to_owned())];
            node.pause_until(u64::MAX);
        }

        for node in 0..self.racks.len() {
            self.run.cluster.nodes[node].resume();
            self.run.wait("a new node serves", |run| run.cluster.nodes[node].is_serving())?;
            let pause_ms = self.run.cluster.rng.between(100, 2_000);
            self.run.pause(pause_ms)?;
        }
        Ok(())
    }

    /// Injects up to two faults, if possible between the two steps of a vote's move.
    fn disturb_placement(&mut self) -> Checked {
        for _ in 0..self.run.cluster.rng.below(3) {
            let latest = self.run.cluster.now + 4_000 * MS;
            self.run.wait("a vote moves", |run| {
                voters(run).len().is_multiple_of(2) || run.cluster.now > latest
            })?;

            let cluster = &mut self.run.cluster;
            let duration_ms = cluster.rng.between(100, 1_500);
            let until = cluster.now + duration_ms * MS;
            match cluster.quorum_leader() {
                Some(leader) if cluster.rng.chance_per_mille(500) => {
                    cluster.nodes[leader].kill(until);
                }
                Some(_) | None => cluster.inject_random_fault(until),
            }

            self.run.pause(duration_ms)?;
            self.run.cluster.nodes.iter_mut().for_each(Node::heal);
            self.run.pause(1_000)?;
            self.run.wait("the nodes are back", Run::are_all_up)?;
        }
        Ok(())
    }

    /// Waits for as many voters as the racks allow without `excluded`, with a minority in each rack.
    fn await_placement(&mut self, excluded: Option<usize>) -> Checked {
        let mut racks = RACKS.map(|rack| self.nodes_in(rack));
        for nodes in &mut racks {
            nodes.retain(|node| Some(*node) != excluded);
        }
        let seats: usize = racks.iter().map(|nodes| nodes.len().min(2)).sum();
        let count = if seats >= 5 { 5 } else { 3 };

        self.run.wait("the voters survive any rack", |run| {
            let mut by_rack =
                racks.iter().map(|nodes| nodes.iter().filter(|node| votes(run, **node)).count());
            voters(run).len() == count
                && by_rack.clone().sum::<usize>() == count
                && by_rack.all(|in_rack| 2 * in_rack < count)
        })
    }

    /// Kills the nodes of a rack, freezes them, or partitions them from the other racks.
    fn lose_rack(&mut self) -> Checked {
        self.run.pause(1_000)?;
        self.run.wait("the balancer is idle", Run::is_idle)?;
        let before = layout(&self.run);

        let rack = self.racks[self.run.cluster.rng.index(self.racks.len())];
        let lost = self.nodes_in(rack);
        let cluster = &mut self.run.cluster;
        let until = cluster.now + OUTAGE_MS * MS;
        let fault = cluster.rng.below(3);
        for &node in &lost {
            match fault {
                0 => cluster.nodes[node].kill(until),
                1 => cluster.nodes[node].pause_until(until),
                _ => {
                    for other in (0..self.racks.len()).filter(|other| !lost.contains(other)) {
                        cluster.network.partition(node, other, until);
                        cluster.network.partition(other, node, until);
                    }
                }
            }
        }

        self.run.pause(1_000)?;
        let earlier_ends = self.run.cluster.client.ends();
        self.run.pause(OUTAGE_MS - 1_000)?;
        let ends = self.run.cluster.client.ends();
        if ends.iter().zip(&earlier_ends).any(|(end, earlier)| end == earlier) {
            return Err(format!("without a rack, the writes go from {earlier_ends:?} to {ends:?}"));
        }
        if layout(&self.run) != before {
            return Err("a replica or a vote moves while a rack is down".to_owned());
        }

        let shards = self.run.cluster.nodes.iter().flat_map(Node::counters);
        if shards.map(|shard| shard.balancer_paused_seconds.get()).sum::<u64>() == 0 {
            return Err("no metric shows the balancer's pause".to_owned());
        }
        self.run.wait("the rack is back in sync", Run::is_idle)?;
        self.await_placement(None)
    }

    fn lose_node(&mut self) -> Checked {
        let node = self.replaceable_voter();
        self.run.cluster.nodes[node].kill(u64::MAX);
        self.run.wait("the lost node is replaced", |run| {
            run.partitions().all(|state| !state.replicas.contains(&id_of(node)))
        })?;
        self.await_placement(Some(node))?;

        // The second process must recognize the strays of the first.
        self.restart(node)?;
        self.restart(node)?;
        self.run.wait("the strays are deleted", |run| {
            moves::entries(run.cluster.nodes[node].world.disk(), |name| name.ends_with("-stray"))
                .is_empty()
        })?;
        self.await_placement(None)
    }

    fn lose_disk(&mut self) -> Checked {
        let node = self.run.cluster.rng.index(self.racks.len());
        self.run.cluster.nodes[node].lose_dir(1);
        self.run.cluster.rules.set_rebuilding(Some(node));
        self.run.wait("the disk is offline", |run| {
            run.partitions().any(|state| state.isr.len() < REPLICAS)
        })?;
        self.run.wait("the disk's replicas are repaired", |run| {
            controller::is_fully_replicated(run.cluster.image())
        })?;
        self.run.cluster.rules.set_rebuilding(None);
        self.restart(node)
    }

    fn restart(&mut self, node: usize) -> Checked {
        let now = self.run.cluster.now;
        self.run.cluster.nodes[node].kill(now);
        self.run.wait("the node is back", Run::are_all_up)
    }

    /// Removes a vote as `kafka-metadata-quorum.sh` does.
    fn remove_vote(&mut self) -> Checked {
        self.run.wait("the balancer is idle", Run::is_idle)?;
        self.run.pause(1_000)?;
        let node = self.replaceable_voter();
        let voter = voters(&self.run).into_iter().find(|voter| voter.id == id_of(node));
        let request = RemoveRaftVoterRequest {
            cluster_id: None,
            voter_id: id_of(node).0,
            voter_directory_id: voter.expect("the node votes").directory_id,
        };
        self.run.call_node(0, &request, 0)?;

        self.await_placement(Some(node))?;
        self.run.pause(5_000)?;
        if votes(&self.run, node) {
            return Err("a vote that the operator has removed is given back".to_owned());
        }
        Ok(())
    }
}
