//! A closed loop of `acks=all` producers on three nodes, and the work that it causes for each MB.

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_io::ListenerId;
use millrace_net::ApiKey;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_world::Rng;

use super::MeasuredCluster;
use crate::cluster::node::Node;
use crate::cluster::{MS, REPLICAS};
use crate::link::{Link, Socket};

const TOPIC: &str = "load";
const VERSION: i16 = 9;
const VALUE_BYTES: usize = 330;
/// The delay of each direction between two nodes. The simulator has no CPU time, so this stands for
/// the queues of a saturated cluster.
const DELAY_NS: u64 = 3 * MS;
/// How often the producers read their responses.
const STEP_NS: u64 = MS / 4;
/// The producers start at random times within this period, and so do not begin in step.
const START_MS: u64 = 20;
const WARM_UP_MS: u64 = 150;
const MEASURED_MS: u64 = 150;

/// The producers of a load. Each connection writes to the partitions that one node leads.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    /// The number of partitions, which is a multiple of three.
    pub partitions: usize,
    /// The number of connections to all nodes together.
    pub connections: usize,
    /// The number of requests that each connection has in flight.
    pub in_flight: usize,
    /// The number of partitions in each request.
    pub batches: usize,
    /// The number of records of 330 bytes in each batch.
    pub records: usize,
}

/// The work of all nodes for each MB of acknowledged values.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Message batches between shards.
    pub messages: u64,
    /// Writes to files.
    pub writes: u64,
    /// Fetch requests.
    pub fetches: u64,
    /// The mean time from a request to its response, in µs.
    pub latency_us: u64,
}

struct Producer {
    node: usize,
    link: Link,
    starts_at: u64,
    in_flight: usize,
}

/// A running load.
struct Load {
    shape: Shape,
    batch: Bytes,
    producers: Vec<Producer>,
    rng: Rng,
}

impl Load {
    /// Reads each producer's responses and replaces them with requests. Returns their number.
    fn step(&mut self, now: u64, nodes: &mut [Node]) -> u64 {
        let Shape { partitions, in_flight, batches, .. } = self.shape;
        let mut responses = 0;
        for producer in self.producers.iter_mut().filter(|producer| producer.starts_at <= now) {
            let world = &mut nodes[producer.node].world;
            while let Some(frame) = producer.link.receive(world) {
                let response = producer.link.take::<ProduceRequest>(&frame).expect("it is valid");
                let results = &response.responses[0].partition_responses;
                assert!(results.iter().all(|result| result.error_code == 0), "{results:?}");
                producer.in_flight -= 1;
                responses += 1;
            }

            while producer.in_flight < in_flight {
                let first = self.rng.index(partitions);
                let data = |number: usize| {
                    let index = number % (partitions / REPLICAS) * REPLICAS + producer.node;
                    let index = i32::try_from(index).expect("there are few partitions");
                    PartitionProduceData { index, records: Some(self.batch.clone()) }
                };
                let request = request_with((first..first + batches).map(data).collect());
                producer.link.send(world, &request, VERSION);
                producer.in_flight += 1;
            }
        }
        responses
    }
}

fn request_with(partition_data: Vec<PartitionProduceData>) -> ProduceRequest {
    let topic = TopicProduceData { name: TOPIC.to_owned(), partition_data, ..Default::default() };
    ProduceRequest { acks: -1, timeout_ms: 10_000, topic_data: vec![topic], ..Default::default() }
}

impl MeasuredCluster {
    /// Runs a load on a new topic of a cluster with three nodes, which may count as short of CPU time.
    pub fn measure_load(&mut self, shape: Shape, is_saturated: bool) -> Cost {
        let replicas_of = |index| (index..index + REPLICAS).map(|node| node % REPLICAS).collect();
        self.create_assigned_topic(TOPIC, (0..shape.partitions).map(replicas_of));

        let now = self.0.now;
        for from in 0..REPLICAS {
            self.0.nodes[from].is_cpu_saturated = is_saturated;
            for to in 0..REPLICAS {
                self.0.network.set_delay(now, from, to, DELAY_NS);
            }
        }

        let mut load = self.connect_producers(shape);
        self.run_load(&mut load, WARM_UP_MS);
        let before = self.work();
        let responses = self.run_load(&mut load, MEASURED_MS);
        let after = self.work();

        let bytes = responses * (shape.batches * shape.records * VALUE_BYTES) as u64;
        let [messages, writes, fetches] =
            std::array::from_fn(|kind| (after[kind] - before[kind]) * 1_000_000 / bytes);
        // This is Little's law.
        let requests_in_flight = (shape.connections * shape.in_flight) as u64;
        let latency_us = requests_in_flight * MEASURED_MS * 1_000 / responses;
        Cost { messages, writes, fetches, latency_us }
    }

    fn connect_producers(&mut self, shape: Shape) -> Load {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        for _ in 0..shape.records {
            builder.append(0, None, Some(&[7; VALUE_BYTES]), &[]);
        }

        let mut rng = Rng::new(0);
        let mut producers = Vec::new();
        for node in (0..REPLICAS).cycle().take(shape.connections) {
            let link = Link::to(&mut self.0.nodes[node].world, ListenerId(0));
            self.0.load_sockets.insert(Socket { node, client: link.client() });
            let starts_at = self.0.now + rng.below(START_MS * MS);
            producers.push(Producer { node, link, starts_at, in_flight: 0 });
        }
        Load { shape, batch: builder.build().expect("no codec"), producers, rng }
    }

    /// Returns the number of responses.
    fn run_load(&mut self, load: &mut Load, ms: u64) -> u64 {
        let mut responses = 0;
        for _ in 0..ms * MS / STEP_NS {
            responses += load.step(self.0.now, &mut self.0.nodes);
            self.0.run(STEP_NS).expect("the nodes run");
        }
        responses
    }

    /// Returns the numbers of message batches, writes and fetches so far.
    fn work(&self) -> [u64; 3] {
        let total = |count: fn(&Node) -> u64| self.0.nodes.iter().map(count).sum();
        [total(|node| node.message_batches), total(|node| node.writes), self.fetches()]
    }

    /// Returns the number of Fetch requests that all nodes have completed.
    pub fn fetches(&self) -> u64 {
        self.total(|counters| counters.api(ApiKey::Fetch).counts_by_power_of_two().iter().sum())
    }
}
