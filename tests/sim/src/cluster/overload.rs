//! Overloads one node of a cluster whose memory budgets are tiny.
//!
//! The load first runs without faults. Every well-behaved client must then make progress, and no
//! leader, ISR or quorum epoch may change. It continues through the run's faults. The buffers of
//! each node are checked after every turn, and all reservations must be released at the end.

mod clients;

use millrace_shard::metrics::backpressure::Resource;
use millrace_shard::shared::memory::Memory;
use millrace_world::Rng;

use self::clients::{Behavior, LoadClient};
use super::node::{Node, id_of};
use super::script::Script as _;
use super::{Cluster, HEALING_NS, MS, Parameters, Plant, REPLICAS, SECOND};
use crate::link::Socket;
use crate::setup;
use millrace_requests as requests;

const TOPIC: &str = "overload";
/// The interval at which the clients send and read.
const STEP_NS: u64 = 20 * MS;
/// The most buffer memory of a node: the requests, one oversized request, and the responses to its
/// followers.
const BUFFER_BYTES_MAX: usize = setup::TINY_REQUEST_BYTES + (128 << 10) + (512 << 10);

pub(super) struct Overload {
    /// The node that led the topic when the load began.
    target: usize,
    clients: Vec<LoadClient>,
    next_step: u64,
    /// Whether faults are injected, so that requests may fail.
    has_faults: bool,
    rng: Rng,
}

impl Overload {
    pub(super) const fn wake(&self) -> u64 {
        self.next_step
    }

    pub(super) fn has(&self, socket: Socket) -> bool {
        socket.node == self.target
            && self.clients.iter().any(|client| client.id() == Some(socket.client))
    }
}

/// Returns the budgets of a node in a run with overload.
pub(super) fn memory(terms: Parameters, shards: u16) -> Memory {
    let mut memory = setup::tiny_memory(shards);
    if terms.plant == Plant::UncountedFrames {
        memory.requests = Memory::new(usize::MAX, None, shards).requests;
    }
    memory
}

pub(super) fn check_buffers(node: &Node) -> Result<(), String> {
    let bytes = node.buffer_bytes();
    if bytes > BUFFER_BYTES_MAX {
        return Err(format!(
            "node {} exceeds its memory bound with {bytes} bytes",
            id_of(node.index)
        ));
    }
    Ok(())
}

impl Cluster {
    /// Starts the load, and runs it without faults until every client has made progress.
    pub(super) fn begin_overload(&mut self) -> Result<(), String> {
        let target = self.create_overloaded_topic()?;
        let mut rng = self.rng.fork();
        let clients = clients::choose(&mut rng);
        self.overload = Some(Overload { target, clients, next_step: 0, has_faults: false, rng });

        let epochs = self.epochs();
        let deadline = self.now + HEALING_NS;
        while let Some(behavior) = self.starved_client() {
            self.run(SECOND / 2)?;
            if self.epochs() != epochs {
                return Err(format!("load alone changed epochs {epochs:?} to {:?}", self.epochs()));
            }
            if self.now > deadline {
                return Err(format!("a {behavior:?} client makes no progress under overload"));
            }
        }

        self.overload.as_mut().expect("it was just set").has_faults = true;
        Ok(())
    }

    /// Disconnects the clients, and waits until their memory is released.
    pub(super) fn end_overload(&mut self) -> Result<(), String> {
        let Some(overload) = self.overload.take() else { return Ok(()) };
        for id in overload.clients.iter().filter_map(LoadClient::id) {
            self.nodes[overload.target].world.client_reset(id);
        }

        let deadline = self.now + HEALING_NS;
        while self.nodes[overload.target].reserved_bytes() > 0 {
            self.run(100 * MS)?;
            if self.now > deadline {
                return Err("memory stays reserved after its clients have gone".to_owned());
            }
        }
        Ok(())
    }

    /// Lets the clients act if their step is due.
    pub(super) fn step_overload(&mut self) -> Result<(), String> {
        let Some(overload) = self.overload.as_mut().filter(|load| load.next_step <= self.now)
        else {
            return Ok(());
        };

        overload.next_step = self.now + STEP_NS;
        let node = &mut self.nodes[overload.target];
        if !node.is_serving() {
            return Ok(());
        }

        for client in &mut overload.clients {
            client.step(&mut node.world, &mut overload.rng, overload.has_faults)?;
        }

        let is_pushing_back = || {
            node.counters()
                .any(|shard| shard.backpressure[Resource::InFlightRequests as usize].get() > 0)
        };
        // The planted bug stops reading from other nodes during backpressure, as a partition would.
        if self.terms.plant == Plant::PausedPeers && is_pushing_back() {
            for other in 0..self.terms.nodes {
                self.network.partition(other, overload.target, self.now + 2 * SECOND);
            }
        }
        Ok(())
    }

    /// Creates the topic, and returns its leader once all replicas are open.
    fn create_overloaded_topic(&mut self) -> Result<usize, String> {
        let replicas = i16::try_from(REPLICAS).expect("there are few replicas");
        let request = requests::create_topic(requests::topic(TOPIC, 1, replicas, &[]));

        for _ in 0..10 {
            self.call_node(0, &request, 5)?;
            self.run(SECOND)?;
            if let Some(partition) = self.image().topic(TOPIC).and_then(|topic| topic.partition(0))
                && partition.isr.len() == REPLICAS
                && let Some(leader) =
                    (0..self.terms.nodes).find(|node| id_of(*node) == partition.leader)
            {
                return Ok(leader);
            }
        }
        Err("the topic for the overload cannot be created".to_owned())
    }

    /// Returns the epochs of the quorum and of all partitions. Any election or ISR change raises one.
    fn epochs(&self) -> Vec<i32> {
        let partitions = self.image().topics().flat_map(|topic| topic.partitions());
        partitions.map(|partition| partition.partition_epoch).chain(self.quorum_epoch()).collect()
    }

    fn starved_client(&self) -> Option<Behavior> {
        let mut clients = self.overload.iter().flat_map(|overload| &overload.clients);
        clients.find(|client| client.is_starved()).map(LoadClient::behavior)
    }
}
