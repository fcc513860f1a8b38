//! Measures produce latency while a consumer reads three times the broker's memory from disk.
//!
//! A memory cgroup limits the broker, including its page cache. Each round has three phases: no
//! consumer, a consumer of the whole backlog, and a consumer that repeats a few cached megabytes at
//! the same rate. The last one separates the cost of sending from the cost of the disk.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use indicatif::ProgressBar;
use millrace_host::Process;
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Connected, Consume, FetchPlan, FetchShape, Leader, Outcome, Pace,
    ProducePlan, ProduceShape, RunOptions, build_batch,
};
use millrace_load::stats::{median_by, paired_ratio};
use millrace_uring::sys;

use super::latency::{LatencyResult, latency_result, micros};
use crate::cgroup::Cgroup;
use crate::figures::Figures;
use crate::server::{Placement, Server, Spec};

/// The parameters of the backfill benchmark.
#[derive(Clone, Copy, Debug)]
pub struct BackfillOptions {
    /// The broker's memory limit in MB.
    pub memory_mb: u32,
    /// The consumer's maximum rate in MB/s.
    pub read_mb: u32,
    /// The produce requests per second.
    pub rate: u32,
    /// The number of measured rounds.
    pub rounds: usize,
}

/// One phase of one round.
pub(super) struct Sample {
    produced: Outcome,
    read_bytes: u64,
    disk_bytes: u64,
}

const PHASES: [&str; 3] = ["no consumer", "consumer from disk", "consumer from cache"];
pub(super) const COLUMNS: [&str; 7] =
    ["phase", "read MB/s", "from disk %", "p50 us", "p99 us", "sent late p99 us", "p99 ratio"];
const BACKLOG: BatchShape = BatchShape { batch_bytes: 0, record_bytes: 1000, records_max: 16 };
/// A fetch has about 1 MB, the default limit of Kafka's consumers for one partition.
const FETCH_BATCHES: u32 = 64;
pub(super) const CACHED_FETCHES: u32 = 4;
/// A run is invalid unless this share of the backlog came from disk.
const DISK_SHARE_MIN: f64 = 0.66;

/// Measures each broker in turn. Returns a table and the latency curves.
pub fn backfill(
    specs: &[Spec],
    options: BackfillOptions,
    placement: &Placement,
) -> Result<(Figures, Vec<LatencyResult>)> {
    let BackfillOptions { memory_mb, read_mb, rate, rounds } = options;
    ensure!((64..=1300).contains(&memory_mb), "--memory-mb must be between 64 and 1300");
    ensure!(read_mb > 0 && rate > 0 && rounds > 0, "--read-mb, --rate and --pairs must be above 0");

    let progress = ProgressBar::new((specs.len() * rounds) as u64);
    let mut rows = Vec::new();
    let mut curves = Vec::new();
    for spec in specs {
        let cgroup = Cgroup::memory(u64::from(memory_mb) * 1_000_000)?;
        let server = Server::start(spec, placement)?;
        cgroup.add(server.pid())?;

        // A fetch has about 1 MB, so the backlog is three times the memory limit.
        let fetches = 3 * memory_mb;
        let backlog = fill(&server, "backlog", fetches)?;
        let cached = fill(&server, "cached", CACHED_FETCHES)?;
        Client::connect(server.addr())?.create_topic("tail", 1, &[])?;
        // The writeback of the backlog must not overlap with the measurement.
        sys::sync_filesystem(File::open(&placement.dir)?.as_fd())?;

        // At 1 MB/s, each byte takes one µs.
        let pause = Duration::from_micros(backlog.fetch_bytes.into()) / read_mb;
        let mut alone = Vec::new();
        let mut from_disk = Vec::new();
        let mut from_cache = Vec::new();
        for _ in 0..rounds {
            let cold = measure(&server, rate, || consume(&server, &backlog, fetches, pause))?;
            ensure!(
                cold.disk_share() >= DISK_SHARE_MIN,
                "only {:.0}% of the backlog came from disk; --dir must be on a block device",
                cold.disk_share() * 100.0
            );
            let elapsed = Duration::from_nanos(cold.produced.wall_ns);

            // The other two phases last as long as the read from disk did.
            let repeat = || consume(&server, &cached, fetches, elapsed / fetches);
            alone.push(measure_alone(&server, rate, elapsed)?);
            from_disk.push(cold);
            from_cache.push(measure(&server, rate, repeat)?);
            progress.inc(1);
        }
        summarize(spec, rate, &PHASES, &[alone, from_disk, from_cache], &mut rows, &mut curves)?;
    }

    progress.finish_and_clear();
    let title = format!(
        "{rate} produce requests/s of 1,000 B while a consumer reads three times the memory limit \
         of {memory_mb} MB, medians of {rounds} rounds"
    );
    Ok((Figures { title, columns: COLUMNS.map(str::to_owned).to_vec(), rows }, curves))
}

impl Sample {
    fn disk_share(&self) -> f64 {
        if self.read_bytes == 0 { 0.0 } else { self.disk_bytes as f64 / self.read_bytes as f64 }
    }
}

/// Creates a topic with data for this many fetches, and returns how to read it.
pub(super) fn fill(server: &Server, topic: &str, fetches: u32) -> Result<FetchShape> {
    Client::connect(server.addr())?.create_topic(topic, 1, &[])?;
    append(server, topic, fetches)
}

/// Like [`fill`], for a topic that exists.
pub(super) fn append(server: &Server, topic: &str, fetches: u32) -> Result<FetchShape> {
    let shape = ProduceShape { topic: topic.to_owned(), partitions: 1, batch: BACKLOG, acks: 1 };
    let batches = fetches * FETCH_BATCHES;
    let run =
        RunOptions { connections: 1, depth: 16, requests: batches.into(), pace: Pace::Closed };
    generator::run(server.addr(), &mut ProducePlan::new(&shape)?, run)?;

    let (bytes, batch_records) = build_batch(BACKLOG, 1);
    let batch_bytes = u32::try_from(bytes.len())?;
    Ok(FetchShape {
        topic: shape.topic,
        partitions: 1,
        fetch_bytes: batch_bytes * FETCH_BATCHES,
        batch_bytes,
        batch_records,
        batches,
        consume: Consume::Discard,
        leaders: Vec::new(),
    })
}

/// Fetches from the start of a topic, on average once per `pause`. Returns the bytes read.
pub(super) fn consume(
    server: &Server,
    shape: &FetchShape,
    fetches: u32,
    pause: Duration,
) -> Result<u64> {
    let mut plan = FetchPlan::new(shape.clone())?;
    let mut connected = Connected::open(&Leader::of_all(server.addr(), 1), &plan, 1)?;
    let single_request = RunOptions { connections: 1, depth: 1, requests: 1, pace: Pace::Closed };

    let started = Instant::now();
    let mut bytes = 0;
    // A response ends where its segment does, so bytes are counted instead of requests.
    while bytes < u64::from(fetches) * u64::from(shape.fetch_bytes) {
        let due = pause.mul_f64(bytes as f64 / f64::from(shape.fetch_bytes));
        // An open loop would spin, on the CPU that the producer needs.
        thread::sleep(due.saturating_sub(started.elapsed()));
        bytes += connected.run(&mut plan, single_request)?.record_bytes;
    }
    Ok(bytes)
}

/// Produces at a fixed rate until `consumer` returns the number of bytes that it has read.
pub(super) fn measure(
    server: &Server,
    rate: u32,
    consumer: impl FnOnce() -> Result<u64> + Send,
) -> Result<Sample> {
    let batch = BatchShape { records_max: 1, ..BACKLOG };
    let shape = ProduceShape { topic: "tail".to_owned(), partitions: 1, batch, acks: 1 };
    let mut plan = ProducePlan::new(&shape)?;
    // Each run lasts 100 ms, after which the consumer is checked.
    let requests = rate.div_ceil(10).into();
    let pace = Pace::Open(rate.into());
    let run = RunOptions { connections: 4, depth: 64, requests, pace };
    let mut connected = Connected::open(&Leader::of_all(server.addr(), 1), &plan, run.connections)?;

    let disk_bytes = || {
        Process::of(server.pid())
            .io()
            .map(|io| io.read_bytes)
            .context("cannot count the server's disk reads")
    };
    let before = disk_bytes()?;

    thread::scope(|scope| {
        let consumer = scope.spawn(consumer);
        let mut produced = connected.run(&mut plan, run)?;
        while !consumer.is_finished() {
            produced.extend(&connected.run(&mut plan, run)?)?;
        }

        let read_bytes = consumer.join().map_err(|_| anyhow!("the consumer has panicked"))??;
        Ok(Sample { produced, read_bytes, disk_bytes: disk_bytes()? - before })
    })
}

/// Produces for `time` without a consumer.
pub(super) fn measure_alone(server: &Server, rate: u32, time: Duration) -> Result<Sample> {
    measure(server, rate, || {
        thread::sleep(time);
        Ok(0)
    })
}

/// Adds a row of [`COLUMNS`] and a curve for each phase. The ratios are to the first phase.
pub(super) fn summarize(
    spec: &Spec,
    rate: u32,
    names: &[&str],
    phases: &[Vec<Sample>],
    rows: &mut Vec<Vec<String>>,
    curves: &mut Vec<LatencyResult>,
) -> Result<()> {
    for (phase, samples) in names.iter().zip(phases) {
        let name = format!("{}, {phase}", spec.name());
        let runs: Vec<Outcome> = samples.iter().map(|sample| sample.produced.clone()).collect();
        curves.push(latency_result(name.clone(), f64::from(rate), &runs)?);
        rows.push(row(name, samples, &phases[0]));
    }
    Ok(())
}

/// Formats one phase as [`COLUMNS`]. `alone` has the same rounds without a consumer.
fn row(name: String, samples: &[Sample], alone: &[Sample]) -> Vec<String> {
    let median_cell = |figure: fn(&Sample) -> f64| format!("{:.0}", median_by(samples, figure));
    let p99: fn(&Sample) -> f64 = |sample| micros(&sample.produced.latency, 0.99);
    let ratio = paired_ratio(samples, alone, p99);

    vec![
        name,
        median_cell(|sample| sample.read_bytes as f64 * 1000.0 / sample.produced.wall_ns as f64),
        median_cell(|sample| sample.disk_share() * 100.0),
        median_cell(|sample| micros(&sample.produced.latency, 0.5)),
        median_cell(p99),
        median_cell(|sample| micros(&sample.produced.lateness, 0.99)),
        ratio.to_string(),
    ]
}
