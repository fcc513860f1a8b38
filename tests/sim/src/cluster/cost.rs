//! A cluster without faults, on which a test measures the work that requests cause in the shards.

mod load;

use std::sync::Arc;

use millrace_io::ShardId;
use millrace_net::Request;
use millrace_replication::{Image, Principal};
use millrace_requests as requests;
use millrace_shard::Shard;
use millrace_shard::metrics::counters::Counters;
use millrace_shard::setup::{OffsetFileIntervals, Setup};
use millrace_shard::shared::memory::Memory;
use millrace_world::DiskStall;

pub use self::load::{Cost, Shape};
use super::node::Node;
use super::script::Script as _;
use super::terms::{Control, Scenario};
use super::topics::assigned_topic;
use super::{Cluster, HEALING_NS, MS, Parameters};
use crate::plan::many_shards;

/// A function that runs one turn of a shard and measures it.
pub type Measure = fn(&mut dyn FnMut());

/// Measures the turns of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Meter {
    measure: Measure,
    has_planted_walk: bool,
}

impl Meter {
    /// Measures one turn. The planted bug adds a visit of all topics if the metadata has changed.
    pub(super) fn run(self, shard: &mut Shard, mut turn: impl FnMut(&mut Shard)) {
        (self.measure)(&mut || {
            let offset = shard.committed_image().map(Image::offset);
            turn(shard);

            let new_image = shard.committed_image().filter(|image| Some(image.offset()) != offset);
            if self.has_planted_walk
                && let Some(image) = new_image
            {
                image.topics().for_each(drop);
            }
        });
    }
}

/// Turns on the authorizer, and postpones the periodic work that writes out all metadata.
pub(super) fn adjust(setup: &mut Setup) {
    const HOUR_MS: u64 = 3_600_000;
    let authorizer = setup.security.authorizer.insert(<_>::default());
    authorizer.super_users.insert(Principal::anonymous().as_str().to_owned());

    setup.storage.metadata_snapshot_bytes = u64::MAX;
    setup.storage.checkpoint_ms = HOUR_MS;
    setup.storage.offset_files = OffsetFileIntervals {
        recovery_points_ms: HOUR_MS,
        log_starts_ms: HOUR_MS,
        high_watermarks_ms: HOUR_MS,
    };
    setup.replicas.lag_ms_max = HOUR_MS;
}

/// A single node or a quorum. Each node has two log directories.
pub struct MeasuredCluster(Cluster);

impl MeasuredCluster {
    /// Starts the nodes and waits until they serve clients.
    pub fn start(nodes: usize, measure: Measure) -> Self {
        Self::of_seed(0, nodes, None, measure)
    }

    /// Starts nodes with 64 shards each, whose turns are not measured.
    pub fn start_large(nodes: usize) -> Self {
        let seed = (0..u64::MAX).find(|seed| many_shards(*seed) == Some(64));
        Self::of_seed(seed.expect("some seeds have 64 shards"), nodes, None, |turn| turn())
    }

    /// Starts nodes with this many shards and the memory of a server, whose turns are not measured.
    pub fn start_with_shards(nodes: usize, shards: u16) -> Self {
        Self::of_seed(0, nodes, Some(shards), |turn| turn())
    }

    fn of_seed(seed: u64, nodes: usize, shards: Option<u16>, measure: Measure) -> Self {
        let control = if nodes == 1 { Control::First } else { Control::Configured };
        let terms = Parameters {
            control,
            ..Parameters::scripted(seed, nodes, Scenario::Measured).with_moves()
        };
        let is_traced = false;
        let mut cluster = Self(Cluster::new(terms, is_traced));
        for node in &mut cluster.0.nodes {
            if shards.is_some() {
                *node = Node::with_shards(node.index, terms, node.index as u64, is_traced, shards);
                node.adjust_setup = |setup| {
                    setup.shared.memory = Arc::new(Memory::new(4 << 30, None, setup.shards));
                };
            }
            node.meter = Some(Meter { measure, has_planted_walk: false });
        }

        while !cluster.0.nodes.iter().all(Node::is_serving) {
            assert!(cluster.0.now < HEALING_NS, "the nodes do not start");
            cluster.pause(50);
        }
        cluster
    }

    /// Plants a bug: each node visits all topics whenever its metadata changes.
    pub fn plant_walk_per_image(&mut self) {
        for meter in self.0.nodes.iter_mut().filter_map(|node| node.meter.as_mut()) {
            meter.has_planted_walk = true;
        }
    }

    /// Sends a request to the first node and returns the response.
    pub fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        self.call_node(0, request, version)
    }

    /// Sends a request to the node with this index and returns the response.
    pub fn call_node<R: Request>(&mut self, node: usize, request: &R, version: i16) -> R::Response {
        self.0.call_node(node, request, version).expect("the nodes run").expect("a response")
    }

    /// Creates a topic from the nodes of each partition, and waits until its replicas have started.
    pub fn create_assigned_topic(&mut self, name: &str, nodes: impl Iterator<Item = Vec<usize>>) {
        let request = requests::create_topic(assigned_topic(name, nodes));
        assert_eq!(self.call(&request, 4).topics[0].error_code, 0);
        self.pause(2_000);
    }

    /// Returns the sum of a count over all shards of all nodes.
    pub fn total(&self, count: impl Fn(&Counters) -> u64) -> u64 {
        self.0.nodes.iter().flat_map(Node::counters).map(|counters| count(&counters)).sum()
    }

    /// Returns the number of partitions that the shards of the first node own.
    pub fn partitions(&self) -> u64 {
        self.0.nodes[0].counters().map(|counters| counters.partitions.get()).sum()
    }

    /// Keeps a log directory of a node from completing writes for a time.
    pub fn freeze_disk(&mut self, node: usize, dir: &str, ms: u64) {
        let until = self.0.now + ms * MS;
        let stall = DiskStall { dir: dir.into(), until, blocks_shards: false };
        self.0.nodes[node].world.stall_disk(stall);
    }

    /// Keeps a shard of a node from running for a time.
    pub fn block_shard(&mut self, node: usize, shard: u16, ms: u64) {
        let until = self.0.now + ms * MS;
        self.0.nodes[node].world.stall_shard(ShardId(shard), until);
    }

    /// Sets the delay of each direction between a node and all others.
    pub fn set_distance(&mut self, node: usize, ms: u64) {
        for other in (0..self.0.nodes.len()).filter(|other| *other != node) {
            self.0.network.set_delay(self.0.now, node, other, ms * MS);
            self.0.network.set_delay(self.0.now, other, node, ms * MS);
        }
    }

    /// Makes a node count as short of CPU time.
    pub fn saturate(&mut self, node: usize) {
        self.0.nodes[node].is_cpu_saturated = true;
    }

    /// Returns the simulated time.
    pub const fn now_ms(&self) -> u64 {
        self.0.now / MS
    }

    /// Lets time pass.
    pub fn pause(&mut self, ms: u64) {
        self.0.pause(ms).expect("the nodes run");
    }
}
