//! A client that produces one small record at a time, and measures how long the broker makes it wait.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use millrace_host::Process;
use millrace_load::client::Client;
use millrace_load::generator::{BatchShape, build_batch};
use millrace_load::meter;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use crate::server::Server;

const TOPIC: &str = "light";
const PAUSE: Duration = Duration::from_millis(5);
const PRODUCE_VERSION: i16 = 12;

/// The time between a request and its response.
#[derive(Default)]
pub(super) struct Wait {
    pub wall: Duration,
    /// The CPU time that the busiest shard used meanwhile. `None` for a broker without shards.
    pub shard_cpu_ns: Option<u64>,
}

pub(super) struct LightClient {
    client: Client,
    request: ProduceRequest,
    shard_threads: Vec<(u32, Process)>,
}

impl LightClient {
    pub(super) fn connect(server: &Server) -> Result<Self> {
        let mut client = Client::connect(server.addr())?;
        client.create_topic(TOPIC, 1, &[])?;

        let shape = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 1 };
        let (batch, _) = build_batch(shape, 1);
        let topic = TopicProduceData {
            name: TOPIC.to_owned(),
            partition_data: vec![PartitionProduceData { index: 0, records: Some(batch.into()) }],
            ..TopicProduceData::default()
        };
        let request = ProduceRequest {
            transactional_id: None,
            acks: -1,
            timeout_ms: 30_000,
            topic_data: vec![topic],
        };

        let shard_threads = meter::threads_named(server.pid(), "millrace-shard").collect();
        Ok(Self { client, request, shard_threads })
    }

    /// Sends requests until `stop` is set, and returns the longest wait by each clock.
    pub(super) fn longest_wait(&mut self, stop: &AtomicBool) -> Result<Wait> {
        let mut longest = Wait::default();
        loop {
            let wait = self.produce()?;
            longest.wall = longest.wall.max(wait.wall);
            longest.shard_cpu_ns = longest.shard_cpu_ns.max(wait.shard_cpu_ns);
            if stop.load(Ordering::Relaxed) {
                return Ok(longest);
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Sends one record. Returns its latency, and the CPU time of the busiest shard meanwhile.
    fn produce(&mut self) -> Result<Wait> {
        let cpu_before = self.shard_cpu_ns()?;
        let sent = Instant::now();
        let response = self.client.call(&self.request, PRODUCE_VERSION)?;
        let wall = sent.elapsed();
        let cpu_after = self.shard_cpu_ns()?;

        for partition in response.responses.iter().flat_map(|topic| &topic.partition_responses) {
            let code = partition.error_code;
            ensure!(code == 0, "the light client received error code {code}");
        }

        let used = cpu_after.iter().zip(cpu_before).map(|(after, before)| after - before);
        Ok(Wait { wall, shard_cpu_ns: used.max() })
    }

    fn shard_cpu_ns(&self) -> Result<Vec<u64>> {
        let times = self.shard_threads.iter().map(|(_, thread)| thread.times());
        times.map(|times| Ok(times.context("a shard has ended")?.running_ns)).collect()
    }
}
