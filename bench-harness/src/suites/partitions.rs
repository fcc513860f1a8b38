//! Measures the cost of many partitions: the CPU time for the same batches sent to one partition
//! and to all, and the memory per partition.

use std::time::Duration;

use anyhow::Result;
use millrace_load::client::Client;
use millrace_load::generator::{self, BatchShape, Pace, ProducePlan, ProduceShape, RunOptions};
use millrace_load::meter;
use millrace_load::stats::{median_by, paired_ratio};

use crate::canary;
use crate::figures::Figures;
use crate::server::{Placement, Server, Spec};

/// The idle time before memory is measured again, in which the broker completes its checkpoints.
const REST: Duration = Duration::from_secs(20);

/// The parameters of the partitions benchmark.
#[derive(Clone, Copy, Debug)]
pub struct PartitionsOptions {
    /// The number of partitions that the batches are spread over.
    pub partitions: i32,
    /// The batch size in bytes.
    pub batch_bytes: usize,
    /// The number of connections, each with five requests in flight.
    pub connections: usize,
    /// The number of batches per partition and run. The single partition gets the same total.
    pub batches: u64,
    /// The number of measured pairs of runs, after one warm-up pair.
    pub pairs: usize,
}

/// The cost and throughput of one run.
#[derive(Clone, Copy, Debug)]
struct Cost {
    cpu_s_per_gb: f64,
    mb_per_s: f64,
}

/// A topic and the requests that write to it.
struct Target {
    name: String,
    plan: ProducePlan,
}

/// Compares the cost of producing to one partition and to many, and measures their memory.
pub fn partitions(
    spec: &Spec,
    options: PartitionsOptions,
    placement: &Placement,
) -> Result<Figures> {
    let server = Server::start(spec, placement)?;
    let mut single = target(&server, "bench-one-", 1, options)?;
    let run = run_options(options)?;
    // This run is the warm-up, so that the broker's fixed buffers are part of `memory_empty`.
    produce(&server, &mut single, run)?;
    let memory_empty = meter::memory(server.pid())?.anonymous;

    let mut many = target(&server, "bench-many", options.partitions, options)?;
    let memory_created = meter::memory(server.pid())?.anonymous;
    let first = produce(&server, &mut many, run)?;
    let memory_written = meter::memory(server.pid())?.anonymous;
    std::thread::sleep(REST);
    let memory_rested = meter::memory(server.pid())?.anonymous;

    let mut alone = Vec::new();
    let mut spread = Vec::new();
    // The order within a pair alternates.
    for pair in 0..options.pairs {
        if pair % 2 == 0 {
            alone.push(produce(&server, &mut single, run)?);
        }
        spread.push(produce(&server, &mut many, run)?);
        if pair % 2 == 1 {
            alone.push(produce(&server, &mut single, run)?);
        }
    }

    let count = options.partitions;
    let kib_each = |after: u64, before: u64| {
        let bytes = after.saturating_sub(before) as f64 / f64::from(count);
        format!("{:.1}", bytes / 1024.0)
    };
    let none = || "-".to_owned();
    let ratio = paired_ratio(&alone, &spread, |cost| cost.cpu_s_per_gb);
    let row = |label: String, costs: &[Cost], ratio: String, memory: String| {
        let cpu = median_by(costs, |cost| cost.cpu_s_per_gb);
        let rate = median_by(costs, |cost| cost.mb_per_s);
        vec![label, format!("{cpu:.3}"), format!("{rate:.0}"), ratio, memory]
    };

    let rows = vec![
        vec![
            format!("{count} created"),
            none(),
            none(),
            none(),
            kib_each(memory_created, memory_empty),
        ],
        row("into one partition".to_owned(), &alone, none(), none()),
        row(
            format!("over {count}, first time"),
            &[first],
            none(),
            kib_each(memory_written, memory_created),
        ),
        vec![
            "both, after idling".to_owned(),
            none(),
            none(),
            none(),
            kib_each(memory_rested, memory_empty),
        ],
        row(format!("over {count}"), &spread, ratio.to_string(), none()),
    ];

    let title = format!(
        "{}: batches of {} B, {} connections, 5 in flight, acks=1",
        spec.name(),
        options.batch_bytes,
        options.connections
    );
    let columns = ["batches", "CPU-s/GB", "MB/s", "CPU of one / of many", "extra KiB/partition"];
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Creates a topic, and builds the requests that write to it.
fn target(
    server: &Server,
    name: &str,
    partitions: i32,
    options: PartitionsOptions,
) -> Result<Target> {
    Client::connect(server.addr())?.create_topic(name, partitions, &[])?;
    let batch = BatchShape {
        batch_bytes: options.batch_bytes,
        record_bytes: 1000,
        records_max: usize::MAX,
    };
    let shape = ProduceShape { topic: name.to_owned(), partitions, batch, acks: 1 };
    let mut plan = ProducePlan::new(&shape)?;
    // Every run starts at the same frames, so adjacent connections would never reach most partitions.
    plan.spread(usize::try_from(partitions)?.div_ceil(options.connections.max(1)));
    Ok(Target { name: name.to_owned(), plan })
}

fn run_options(options: PartitionsOptions) -> Result<RunOptions> {
    let requests = u64::try_from(options.partitions)? * options.batches;
    Ok(RunOptions { connections: options.connections, depth: 5, requests, pace: Pace::Closed })
}

fn produce(server: &Server, target: &mut Target, run: RunOptions) -> Result<Cost> {
    // Each run gets pages that were just freed, which the hypervisor has already backed.
    let bytes = usize::try_from(run.requests)? * target.plan.batch_bytes();
    canary::warm_up(&server.placement().dir, bytes)?;

    let before = meter::read(server.pid())?;
    let outcome = generator::run(server.addr(), &mut target.plan, run)?;
    let used = meter::read(server.pid())?.since(before);

    let bytes = outcome.record_bytes as f64;
    let cpu = used.cpu_ns as f64;
    let wall = outcome.wall_ns as f64;
    anyhow::ensure!(bytes > 0.0, "nothing was written to {}", target.name);
    Ok(Cost { cpu_s_per_gb: cpu / bytes, mb_per_s: bytes * 1000.0 / wall })
}
