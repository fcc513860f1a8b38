//! Directed scenarios in which clients must continue as soon as a fault has ended.

use millrace_engine::{BatchBuilder, BatchSpec, ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::list_groups::ListGroupsRequest;
use millrace_requests as requests;
use millrace_world::DiskStall;

use super::node::{id_of, leader_index};
use super::script::Script as _;
use super::terms::{Control, Scenario};
use super::{Cluster, MS, Parameters, REPLICAS, SECOND};
use crate::setup::LOG_DIR;

const TOPIC: &str = "resumed";

/// Three voters with the default timeouts, and one partition with `min.insync.replicas=2`.
pub struct Run(Cluster);

impl Run {
    /// Starts the cluster and creates the topic.
    pub fn start(seed: u64) -> Result<Self, String> {
        let terms = Parameters {
            control: Control::Joined,
            has_moves: false,
            ..Parameters::scripted(seed, REPLICAS, Scenario::Sickness)
        };
        let mut cluster = Cluster::new(terms, false);
        cluster.nodes.iter_mut().for_each(|node| node.has_default_timeouts = true);
        cluster.await_health()?;

        let topic = requests::topic(TOPIC, 1, 3, &[("min.insync.replicas", "2")]);
        cluster.call_node(0, &requests::create_topic(topic), 5)?;
        cluster.run(5 * SECOND)?;
        Ok(Self(cluster))
    }

    fn leader(&self) -> usize {
        leader_index(self.0.image(), TOPIC, 0).unwrap_or(0)
    }

    /// Sends one producer's record with this sequence number until it is acknowledged, for at most
    /// `ms`. Returns its offset.
    pub fn write_within(&mut self, base_sequence: i32, ms: u64) -> Result<i64, String> {
        let producer = ProducerStamp { id: ProducerId(7), epoch: 0, base_sequence };
        let mut batch = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
        batch.append(self.0.nodes[0].world.now().wall.0, None, Some(b"value"), &[]);
        let request =
            requests::produce(TOPIC, 0, batch.build().expect("it is not compressed"), 500);

        let deadline = self.0.now + ms * MS;
        loop {
            let response = self.0.call_node(self.leader(), &request, 9)?;
            let result = response
                .and_then(|mut response| response.responses.pop()?.partition_responses.pop());
            if self.0.now > deadline {
                return Err(format!("record {base_sequence} takes more than {ms} ms: {result:?}"));
            }
            if let Some(result) = result.filter(|result| result.error_code == 0) {
                return Ok(result.base_offset);
            }
            self.0.pause(50)?;
        }
    }

    /// Stalls the disks of the first `count` nodes for 12 s, and returns when they work again.
    pub fn freeze_disks(&mut self, count: usize) -> Result<(), String> {
        let until = self.0.now + 12 * SECOND;
        (0..count).for_each(|node| self.stall_disk(node, until));
        self.0.run(12 * SECOND)
    }

    fn stall_disk(&mut self, node: usize, until: u64) {
        let node = &mut self.0.nodes[node];
        node.stalled_until = until;
        node.world.stall_disk(DiskStall { dir: LOG_DIR.into(), until, blocks_shards: false });
    }

    /// Waits until all replicas are in sync, and returns how many seconds that took.
    pub fn await_isr(&mut self) -> Result<u64, String> {
        for seconds in 1..90 {
            self.0.run(SECOND)?;
            let partition = self.0.image().partition(TOPIC, 0).expect("it was created");
            if (0..REPLICAS).all(|node| partition.isr.contains(&id_of(node))) {
                return Ok(seconds);
            }
        }
        Err("a replica stays out of sync".to_owned())
    }

    /// Suspends the leader until another has replaced it.
    pub fn change_leader(&mut self) -> Result<(), String> {
        let leader = self.leader();
        self.0.nodes[leader].pause_until(self.0.now + 15 * SECOND);
        self.0.run(15 * SECOND)?;
        assert_ne!(self.leader(), leader);
        self.await_isr().map(drop)
    }

    /// Restarts a node that is not the controller before its session ends. Returns the milliseconds
    /// until it serves again.
    pub fn restart_at_once(&mut self) -> Result<u64, String> {
        let node = usize::from(self.0.quorum_leader() == Some(0));
        let killed_at = self.0.now;
        self.0.nodes[node].kill(killed_at + 10 * MS);

        while !self.0.nodes[node].is_serving() && self.0.now < killed_at + 30 * SECOND {
            self.0.pause(10)?;
        }
        Ok((self.0.now - killed_at) / MS)
    }

    /// Stalls one node's disk, so that its coordinators stop while its metadata still names it as
    /// their leader. Returns the errors of ListGroups until they have moved.
    pub fn list_groups_during_stall(&mut self, node: usize) -> Result<Vec<ErrorCode>, String> {
        self.create_offsets_topic()?;
        let until = self.0.now + 12 * SECOND;
        self.stall_disk(node, until);
        self.list_groups_until(until)
    }

    /// Restarts all nodes, and returns the errors of ListGroups in the following seconds.
    pub fn list_groups_after_start(&mut self) -> Result<Vec<ErrorCode>, String> {
        self.create_offsets_topic()?;
        let now = self.0.now;
        self.0.nodes.iter_mut().for_each(|node| node.kill(now + SECOND));
        self.list_groups_until(now + 8 * SECOND)
    }

    fn create_offsets_topic(&mut self) -> Result<(), String> {
        let request = requests::find_coordinator(requests::GROUP_KEY, "group");
        self.0.call_node(0, &request, 2)?;
        self.0.run(2 * SECOND)
    }

    fn list_groups_until(&mut self, end: u64) -> Result<Vec<ErrorCode>, String> {
        let mut errors = Vec::new();
        while self.0.now < end {
            for node in 0..REPLICAS {
                let response = self.0.call_node(node, &ListGroupsRequest::default(), 4)?;
                errors.extend(
                    response.and_then(|response| ErrorCode::from_code(response.error_code)),
                );
            }
            self.0.pause(1)?;
        }
        Ok(errors)
    }
}
