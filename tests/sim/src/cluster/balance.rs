//! With the balancer on, three nodes grow to five and then lose one for good. Faults hit the moves.
//!
//! The usual clients use a topic of equally busy partitions, and idle topics of unequal sizes hold
//! most of the bytes. In addition to `rules.rs`, the run checks these rules:
//!
//! - No partition ever has fewer than three replicas, and a throttled move does not end early.
//! - After each change, all nodes come within 10% of the mean in bytes and in busy leaderships.
//! - At most 1.2 times the necessary bytes move.
//! - Then nothing moves, no mark or throttle remains, and all records are on all their replicas.

pub mod zones;

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_replication::image::Partition;
use millrace_replication::{BrokerId, ResourceType};
use millrace_requests as requests;
use millrace_shard::setup::Setup;

use super::controller::{self, TOPIC};
use super::node::{Node, id_of, leader_index};
use super::script::Script;
use super::terms::{Control, Scenario};
use super::tier::EARLY_MS;
use super::{Cluster, MS, Parameters, REPLICAS, SECOND, rules};
use crate::outcome::Outcome;

/// The partitions of the clients' topic, which four and five nodes can share equally.
pub(super) const BUSY_PARTITIONS: i32 = 20;
pub(super) const SETTINGS: [(&str, &str); 4] = [
    ("millrace.balancer.mode", "on"),
    ("millrace.balancer.interval.ms", "300"),
    ("millrace.balancer.down.timeout.ms", "6000"),
    (RATE, "1"),
];
const RATE: &str = "millrace.balancer.bytes.per.second";
const NODES: usize = 5;
/// The idle topics and their partitions.
const IDLE_TOPICS: [(&str, i32); 7] =
    [("a", 13), ("b", 7), ("c", 6), ("d", 3), ("e", 2), ("f", 1), ("g", 1)];
/// An empty topic that is deleted during the moves.
const TOPIC_TO_DELETE: &str = "doomed";
const BATCH_BYTES: usize = 16_000;

type Checked = Result<(), String>;
type PartitionName = (&'static str, i32);

pub(super) fn adjust_setup(setup: &mut Setup) {
    setup.shared.shard_counters = (0..setup.shards).map(|_| Arc::default()).collect();
    setup.storage.checkpoint_ms = 300;
    // A move takes several fetches.
    setup.replicas.response_bytes_max = 20_000;
}

struct Run {
    cluster: Cluster,
    /// The log of each idle partition.
    logs: BTreeMap<PartitionName, Vec<u8>>,
    /// The complete replicas of each idle partition when they were last checked.
    holders: BTreeMap<PartitionName, Vec<BrokerId>>,
    moved_bytes: usize,
    lost_node: Option<usize>,
    /// Whether a disk was reported as nearly full, which makes more moves necessary.
    had_full_disk: bool,
}

/// Runs one seed. If `report` is given, it receives each machine's event log at the end.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let control = match seed % 4 {
        0 => Control::Configured,
        1 => Control::First,
        _ => Control::Joined,
    };
    let terms = Parameters { control, ..Parameters::scripted(seed, NODES, Scenario::Balance) };
    let mut run = Run::new(terms, report.is_some());

    let violation = run.play().err();
    run.cluster.finish(violation, report)
}

impl Script for Run {
    fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    /// Runs the cluster for `ms`, checks the replication factors, and counts the bytes of the moves
    /// that have finished.
    fn pause(&mut self, ms: u64) -> Checked {
        self.cluster.run(ms * MS)?;
        if let Some(short) = self.partitions().find(|state| state.replication_factor() != REPLICAS)
        {
            return Err(format!("the replication factor has changed: {short:?}"));
        }

        for (&(topic, index), log) in &self.logs {
            let state = self.cluster.image().partition(topic, index).expect("it is never deleted");
            let mut complete = state.replicas.clone();
            complete.retain(|id| !state.adding_replicas.contains(id));
            if let Some(before) = self.holders.insert((topic, index), complete.clone()) {
                let added = complete.iter().filter(|id| !before.contains(id)).count();
                self.moved_bytes += added * log.len();
            }
        }
        Ok(())
    }

    fn retry_pause_ms(_: u64) -> u64 {
        50
    }
}

impl Run {
    fn new(terms: Parameters, is_traced: bool) -> Self {
        Self {
            cluster: Cluster::new(terms, is_traced),
            logs: BTreeMap::new(),
            holders: BTreeMap::new(),
            moved_bytes: 0,
            lost_node: None,
            had_full_disk: false,
        }
    }

    fn play(&mut self) -> Checked {
        self.begin()?;
        let necessary_bytes = self.grow()? + self.lose_node()?;
        // At most 1.2 times the necessary bytes may move, unless a full disk forced more moves.
        if !self.had_full_disk && self.moved_bytes * 10 > necessary_bytes * 12 {
            return Err(format!(
                "{} bytes moved, where {necessary_bytes} had to",
                self.moved_bytes
            ));
        }

        self.check_stability()?;
        self.check_records()
    }

    /// Starts the first three nodes, creates the topics and fills the idle ones.
    fn begin(&mut self) -> Checked {
        for node in &mut self.cluster.nodes {
            node.world.coarsen();
            node.disk_percent = Some(10);
            if node.index >= REPLICAS {
                node.pause_until(u64::MAX);
            }
        }
        self.wait("three nodes serve", |run| {
            run.cluster.image().live_brokers().count() == REPLICAS
                && run.cluster.nodes[..REPLICAS].iter().all(Node::is_serving)
        })?;
        // The first node of a joined cluster hands its log to the quorum meanwhile.
        self.pause(2_000)?;

        for (topic, partitions) in IDLE_TOPICS {
            self.create_topic(topic, partitions)?;
            let batches = 3 + self.cluster.rng.index(6);
            for index in 0..partitions {
                let extra = self.cluster.rng.index(3);
                self.fill(topic, index, batches + extra)?;
            }
        }
        self.create_topic(TOPIC_TO_DELETE, 5)?;
        self.create_topic(TOPIC, BUSY_PARTITIONS)?;
        self.cluster.client.begin_writing();
        Ok(())
    }

    /// Adds two nodes, and returns the bytes that they must get.
    fn grow(&mut self) -> Result<usize, String> {
        self.cluster.nodes.iter_mut().for_each(Node::resume);
        self.wait("a move starts", Self::is_moving)?;
        self.pause(1_000)?;
        // The initial throttle is one byte per second, so no records can have moved yet.
        if self.moved_bytes > 0 {
            return Err("a move ignores the throttle".to_owned());
        }

        self.set_rate("500000")?;
        self.call_node(0, &requests::delete_topic(TOPIC_TO_DELETE, 0), 5)?;
        self.inject_faults()?;
        self.await_balance()?;

        let total: usize = self.logs.values().map(|log| log.len() * REPLICAS).sum();
        Ok(total * (NODES - REPLICAS) / NODES)
    }

    /// Kills a node for good, and returns the bytes that it had.
    fn lose_node(&mut self) -> Result<usize, String> {
        // The first node is spared if it is the only controller.
        let first = usize::from(self.cluster.terms.control == Control::First);
        let node = first + self.cluster.rng.index(NODES - first);
        let bytes = self.bytes_on(id_of(node));
        self.cluster.nodes[node].kill(u64::MAX);
        self.lost_node = Some(node);

        // The balancer must wait for its down timeout of 6 s before it replaces the replicas.
        self.pause(4_000)?;
        if self.is_moving() {
            return Err("replicas move while a node may be restarting".to_owned());
        }
        self.wait("the repair starts", Self::is_moving)?;
        self.inject_faults()?;
        self.await_balance()?;
        Ok(bytes)
    }

    /// Injects up to three faults, with a bias for the controller and a move's receiver.
    fn inject_faults(&mut self) -> Checked {
        for _ in 0..self.cluster.rng.below(4) {
            let duration_ms = self.cluster.rng.between(100, 1_500);
            let until = self.cluster.now + duration_ms * MS;
            let receiver =
                self.partitions().find_map(|state| state.adding_replicas.first().copied());
            let receiver = (0..NODES).find(|node| Some(id_of(*node)) == receiver).unwrap_or(0);
            let controller = self.cluster.quorum_leader().unwrap_or(0);

            match self.cluster.rng.below(10) {
                0 | 1 => self.cluster.nodes[controller].kill(until),
                2 | 3 => self.cluster.nodes[receiver].kill(until),
                4 => {
                    self.cluster.nodes[receiver].fill_disk();
                    self.cluster.nodes[receiver].disk_percent = Some(100);
                    self.had_full_disk = true;
                }
                _ => self.cluster.inject_random_fault(until),
            }
            // The fault must not bring the lost node back.
            if let Some(node) = self.lost_node {
                self.cluster.nodes[node].pause_until(u64::MAX);
            }

            self.pause(duration_ms)?;
            for node in &mut self.cluster.nodes {
                node.heal();
                node.disk_percent = Some(10);
            }
            // Consecutive faults must not keep a node down for the whole timeout.
            self.wait("the nodes are back", Self::are_all_up)?;
            self.pause(700)?;
            self.wait("the moves continue", |run| run.is_moving() || run.is_idle())?;
        }
        Ok(())
    }

    /// Waits until the balancer stays idle. Each node must then be within 10% of the mean load.
    fn await_balance(&mut self) -> Checked {
        // The gauges are those of the last round, which may not have seen the last change.
        let mut idle_checks = 0;
        self.wait("the balancer is idle", |run| {
            idle_checks = if run.is_idle() { idle_checks + 1 } else { 0 };
            idle_checks > 25
        })?;

        let ids = || self.remaining_nodes().map(|node| id_of(node.index));
        let busy = || controller::partitions_of(self.cluster.image());
        let bytes: Vec<_> = ids().map(|id| self.bytes_on(id)).collect();
        let leaders = ids().map(|id| busy().filter(|state| state.leader == id).count()).collect();

        for (name, loads) in [("bytes", bytes), ("busy leaderships", leaders)] {
            let total: usize = loads.iter().sum();
            if loads.iter().any(|load| (load * loads.len()).abs_diff(total) * 10 > total) {
                return Err(format!("the nodes have unequal {name}: {loads:?}"));
            }
        }
        Ok(())
    }

    /// Checks that nothing moves for 4 s, and that no move marker or throttle remains.
    fn check_stability(&mut self) -> Checked {
        let layout = |run: &Self| -> Vec<_> {
            run.partitions().map(|state| state.replicas.clone()).collect()
        };
        let before = layout(self);
        for _ in 0..40 {
            self.pause(100)?;
            if layout(self) != before {
                return Err("a steady load causes a move".to_owned());
            }
        }

        let mut names = self.cluster.image().configs().flat_map(|(_, overrides)| overrides.keys());
        let leftover =
            names.find(|name| name.contains("balancer.move") || name.contains("throttled"));
        leftover.map_or(Ok(()), |name| Err(format!("{name} is left behind")))
    }

    fn check_records(&mut self) -> Checked {
        self.cluster.client.stop_writing();
        self.wait("all records are read and replicated", |Self { cluster, .. }| {
            cluster.client.has_read_all()
                && rules::are_replicas_equal(cluster.image(), &cluster.nodes)
        })?;

        for (&(topic, index), log) in &self.logs {
            let holders = &self.holders[&(topic, index)];
            let intact = self.remaining_nodes().filter(|node| {
                holders.contains(&id_of(node.index)) && node.log_of(topic, index) == *log
            });
            if intact.count() != REPLICAS {
                return Err(format!("a replica of {topic}-{index} on {holders:?} is incomplete"));
            }
        }
        Ok(())
    }

    fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.cluster.image().topics().flat_map(|topic| topic.partitions())
    }

    fn remaining_nodes(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().filter(|node| Some(node.index) != self.lost_node)
    }

    fn bytes_on(&self, id: BrokerId) -> usize {
        let held = self.logs.iter().filter(|(name, _)| self.holders[*name].contains(&id));
        held.map(|(_, log)| log.len()).sum()
    }

    fn is_moving(&self) -> bool {
        self.partitions().any(Partition::is_reassigning)
    }

    fn are_all_up(&self) -> bool {
        self.remaining_nodes().all(Node::is_serving)
            && self.cluster.image().live_brokers().count() == self.remaining_nodes().count()
    }

    /// Whether the cluster is healthy with its preferred leaders, and the balancer is neither
    /// paused nor has moves planned.
    fn is_idle(&self) -> bool {
        let mut shards = self.remaining_nodes().flat_map(Node::counters);
        self.are_all_up()
            && controller::is_fully_replicated(self.cluster.image())
            && self.partitions().all(|state| state.leader == state.replicas[0])
            && shards
                .all(|shard| shard.balancer_paused.get() + shard.balancer_moves_planned.get() == 0)
    }

    fn create_topic(&mut self, name: &str, num_partitions: i32) -> Checked {
        let topic = requests::topic(name, num_partitions, 3, &[("min.insync.replicas", "2")]);
        self.call_node(0, &requests::create_topic(topic), 5)?;
        self.wait("the topic exists", |run| run.cluster.image().topic(name).is_some())
    }

    /// Writes batches to an idle partition, and remembers its log.
    fn fill(&mut self, topic: &'static str, index: i32, mut batches: usize) -> Checked {
        let batch = requests::single_record(EARLY_MS, None, Some(&[7; BATCH_BYTES]));
        let request = requests::produce(topic, index, batch, 5_000);

        let deadline = self.cluster.now + 20 * SECOND;
        let mut leader = 0;
        while batches > 0 {
            leader = leader_index(self.cluster.image(), topic, index).unwrap_or(0);
            let response = self.call_node(leader, &request, 9)?;
            let error = response.map(|body| body.responses[0].partition_responses[0].error_code);
            if error == Some(0) {
                batches -= 1;
            } else if error.is_none() || self.cluster.now > deadline {
                return Err(format!("a write to {topic}-{index} fails with {error:?}"));
            }
        }

        self.logs.insert((topic, index), self.cluster.nodes[leader].log_of(topic, index));
        Ok(())
    }

    fn set_rate(&mut self, rate: &str) -> Checked {
        let request = requests::alter_configs(ResourceType::Broker, "", &[(RATE, rate)]);
        self.call_node(0, &request, 1).map(drop)
    }
}
