//! Measures acknowledged throughput while the offered load grows to ten times a broker's capacity.
//!
//! A producer has a bounded number of requests in flight, so a higher rate alone would only
//! lengthen a queue in the generator. The number of producers therefore grows with the load.

mod light_client;
mod results;

pub use results::{OverloadResult, OverloadRun, OverloadStep};

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use millrace_load::client::Client;
use millrace_load::generator::{
    BatchShape, Connected, Leader, Pace, ProducePlan, ProduceShape, RunOptions,
};
use millrace_load::meter;
use millrace_uring::sys;

use crate::server::{Placement, Server, Spec};
use light_client::LightClient;

/// The offered loads, in percent of the capacity.
const LOADS_PERCENT: [usize; 6] = [50, 100, 200, 300, 500, LOAD_PERCENT_MAX];
const LOAD_PERCENT_MAX: usize = 1000;
const PARTITIONS: i32 = 16;
/// The requests that a producer has in flight, as in Kafka's Java client.
const DEPTH: usize = 5;
const BATCH: BatchShape =
    BatchShape { batch_bytes: 64 << 10, record_bytes: 200, records_max: usize::MAX };

/// The size of the measurement.
#[derive(Clone, Copy, Debug)]
pub struct OverloadOptions {
    /// The number of producers at capacity.
    pub producers: usize,
    /// The measured time of each run.
    pub duration: Duration,
    /// The number of discarded runs.
    pub warmup: usize,
    /// The number of runs at each load.
    pub rounds: usize,
}

/// Measures a broker's capacity, and then its throughput at each multiple of it.
pub fn overload(
    spec: &Spec,
    options: OverloadOptions,
    placement: &Placement,
) -> Result<OverloadResult> {
    sys::raise_open_files()?;
    let server = Server::start_pinned(spec, placement)?;
    measure(&server, options)
        .with_context(|| format!("{} failed under load:\n{}", spec.name(), server.log_tail()))
}

/// Measures the capacity in a closed loop, and then offers each of [`LOADS_PERCENT`] of it.
fn measure(server: &Server, options: OverloadOptions) -> Result<OverloadResult> {
    let mut clients = Clients::connect(server, options)?;
    let step_at = |percent: usize| OverloadStep {
        load: percent as f64 / 100.0,
        producers: (options.producers * percent).div_ceil(100),
        runs: Vec::new(),
    };

    for _ in 0..options.warmup {
        clients.run(options.producers, Pace::Closed)?;
    }
    let mut capacity = step_at(100);
    for _ in 0..options.rounds {
        capacity.runs.push(clients.run(options.producers, Pace::Closed)?);
    }
    let requests_per_s = capacity.mb_per_s() * 1e6 / BATCH.batch_bytes as f64;
    ensure!(requests_per_s > 0.0, "no request was acknowledged");

    // Each round visits every load, so that a slow period of the machine affects all of them.
    let mut steps = LOADS_PERCENT.map(step_at);
    for _ in 0..options.rounds {
        for step in &mut steps {
            step.runs.push(clients.run(step.producers, Pace::Open(step.load * requests_per_s))?);
        }
    }
    Ok(OverloadResult { server: server.spec().name(), capacity, steps: steps.into() })
}

/// Each run has its own topic, because a broker refuses writes while it is still deleting a topic of
/// the same name. All names have one length, so that the connections keep their frame positions.
fn shape_of(run: usize) -> ProduceShape {
    let topic = format!("overload-{run:08}");
    ProduceShape { topic, partitions: PARTITIONS, batch: BATCH, acks: -1 }
}

/// The connections to the broker, which all runs share.
struct Clients {
    admin: Client,
    light: LightClient,
    /// The number of runs so far.
    runs: usize,
    producers: Connected<ProducePlan>,
    duration: Duration,
}

impl Clients {
    /// Connects the clients, with enough producers for the highest load.
    fn connect(server: &Server, options: OverloadOptions) -> Result<Self> {
        let plan = ProducePlan::new(&shape_of(0))?;
        let leaders = Leader::of_all(server.addr(), PARTITIONS);
        Ok(Self {
            admin: Client::connect(server.addr())?,
            light: LightClient::connect(server)?,
            producers: Connected::open(
                &leaders,
                &plan,
                options.producers * LOAD_PERCENT_MAX / 100,
            )?,
            runs: 0,
            duration: options.duration,
        })
    }

    /// Loads a new topic while the light client runs, and deletes the topic.
    fn run(&mut self, connections: usize, pace: Pace) -> Result<OverloadRun> {
        let Self { admin, light, runs, producers, duration } = self;
        *runs += 1;
        let shape = shape_of(*runs);
        let plan = &mut ProducePlan::new(&shape)?;

        let options = RunOptions { connections, depth: DEPTH, requests: u64::MAX, pace };
        let configs = [("file.delete.delay.ms".to_owned(), "0".to_owned())];
        admin.create_topic(&shape.topic, PARTITIONS, &configs)?;

        let mut load = || -> Result<OverloadRun> {
            // The queues fill before the measurement starts.
            producers.run_for(plan, options, *duration / 4)?;

            let runnable_before = meter::own_runnable_ns()?;
            let outcome = producers.run_for(plan, options, *duration)?;
            let runnable_ns = meter::own_runnable_ns()? - runnable_before;

            let in_flight = producers.drain(plan)?;
            Ok(OverloadRun {
                mb_per_s: outcome.record_bytes as f64 * 1e3 / outcome.wall_ns as f64,
                in_flight_mb: (in_flight * BATCH.batch_bytes) as f64 / 1e6,
                generator_busy: runnable_ns as f64 / outcome.wall_ns as f64,
                ..OverloadRun::default()
            })
        };

        let stop = AtomicBool::new(false);
        let run = std::thread::scope(|scope| -> Result<OverloadRun> {
            let light = scope.spawn(|| light.longest_wait(&stop));
            let run = load();
            stop.store(true, Ordering::Relaxed);

            let wait = light.join().expect("the light client does not panic")?;
            Ok(OverloadRun {
                wait_ms: wait.wall.as_secs_f64() * 1e3,
                wait_shard_cpu_ms: wait.shard_cpu_ns.map(|ns| ns as f64 / 1e6),
                ..run?
            })
        })?;

        admin.delete_topic(&shape.topic)?;
        Ok(run)
    }
}
