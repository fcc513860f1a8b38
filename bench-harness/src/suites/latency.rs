//! Measures open-loop produce latency at fixed rates, from each request's scheduled time.
//!
//! Every server gets the same schedule several times, in alternating order. Each quantile is the
//! median over those runs, so that one machine stall does not become one server's tail latency. The
//! worst run is reported too.

use anyhow::{Result, ensure};
use hdrhistogram::Histogram;
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Outcome, Pace, ProducePlan, ProduceShape, RunOptions,
};
use millrace_load::stats::median;
use serde::{Deserialize, Serialize};

use crate::figures::Figures;
use crate::rounds::Rounds;
use crate::server::{Placement, Server, Spec};

/// The parameters of the latency benchmark.
#[derive(Clone, Debug, PartialEq)]
pub struct LatencyOptions {
    /// The rates in requests per second. Each gives one row.
    pub rates: Vec<f64>,
    /// The duration of a run in seconds.
    pub seconds: f64,
    /// The number of runs per server and rate.
    pub repeats: usize,
    /// The warm-up time at the first rate, in which a JVM compiles.
    pub warmup_seconds: f64,
    /// The shape of each batch.
    pub batch: BatchShape,
    /// The number of partitions of the topic.
    pub partitions: i32,
    /// The number of connections.
    pub connections: usize,
}

/// The result of one server at one rate.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LatencyResult {
    /// The name of the server.
    pub server: String,
    /// The scheduled requests per second.
    pub rate: f64,
    /// The achieved requests per second, which is lower if the server could not keep up.
    #[serde(rename = "answered_per_s")]
    pub achieved_per_s: f64,
    /// The median of the runs' p50.
    pub p50_us: f64,
    /// The median of the runs' p99.
    pub p99_us: f64,
    /// The p99 of the worst run.
    pub p99_worst_us: f64,
    /// The median of the runs' p99.9.
    pub p999_us: f64,
    /// The maximum latency over all runs.
    pub max_us: f64,
    /// The p99 of the generator's delay in the worst run.
    pub late_us: f64,
    /// Pairs of percentile and latency in µs over all runs, for charts.
    pub curve: Vec<(f64, f64)>,
}

/// The limit on requests in flight per connection. No schedule reaches it while the server keeps up.
const DEPTH: usize = 64;
/// The percentiles of a curve.
const CURVE: [f64; 12] = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 98.0, 99.0, 99.5, 99.8, 99.9, 99.95];

/// Measures all `specs` in alternating order.
pub fn latency(
    specs: &[Spec],
    options: &LatencyOptions,
    placement: &Placement,
) -> Result<Vec<LatencyResult>> {
    ensure!(
        options.repeats > 0 && !options.rates.is_empty(),
        "nothing to measure: check the servers and the number of rounds"
    );

    let mut servers = Vec::new();
    for spec in specs {
        let server = Server::start(spec, placement)?;
        if !spec.is_baseline() {
            Client::connect(server.addr())?.create_topic(TOPIC, options.partitions, &[])?;
        }
        run(&server, options, options.rates[0], options.warmup_seconds)?;
        servers.push(server);
    }

    let mut results = Vec::new();
    for rate in &options.rates {
        let mut runs: Vec<Vec<Outcome>> = vec![Vec::new(); servers.len()];
        let rounds = Rounds { warmup: 0, measured: options.repeats };
        for slot in rounds.slots(servers.len()) {
            runs[slot.arm].push(run(&servers[slot.arm], options, *rate, options.seconds)?);
        }

        for (server, runs) in servers.iter().zip(&runs) {
            results.push(latency_result(server.spec().name(), *rate, runs)?);
        }
    }
    Ok(results)
}

const TOPIC: &str = "bench-latency";

/// Produces `rate` requests per second in an open loop for `seconds`.
#[allow(clippy::cast_possible_truncation, reason = "a run has far fewer than 2^52 requests")]
#[allow(clippy::cast_sign_loss, reason = "rates and times are positive")]
fn run(server: &Server, options: &LatencyOptions, rate: f64, seconds: f64) -> Result<Outcome> {
    let partitions = options.partitions;
    let batch = options.batch;
    let shape = ProduceShape { topic: TOPIC.to_owned(), partitions, batch, acks: 1 };
    let run = RunOptions {
        connections: options.connections,
        depth: DEPTH,
        requests: ((rate * seconds) as u64).max(1),
        pace: Pace::Open(rate),
    };
    generator::run(server.addr(), &mut ProducePlan::new(&shape)?, run)
}

/// Summarizes the runs of one server at one rate. There must be at least one.
pub(super) fn latency_result(server: String, rate: f64, runs: &[Outcome]) -> Result<LatencyResult> {
    let quantiles = |quantile: f64| -> Vec<f64> {
        runs.iter().map(|run| micros(&run.latency, quantile)).collect()
    };
    let worst = |values: Vec<f64>| values.into_iter().fold(0.0, f64::max);

    let mut merged = runs[0].latency.clone();
    for run in &runs[1..] {
        merged.add(&run.latency)?;
    }
    let achieved_rates: Vec<f64> =
        runs.iter().map(|run| run.requests as f64 / (run.wall_ns as f64 / 1e9)).collect();
    let lateness = runs.iter().map(|run| micros(&run.lateness, 0.99)).collect();

    Ok(LatencyResult {
        server,
        rate,
        achieved_per_s: median(&achieved_rates),
        p50_us: median(&quantiles(0.5)),
        p99_us: median(&quantiles(0.99)),
        p99_worst_us: worst(quantiles(0.99)),
        p999_us: median(&quantiles(0.999)),
        max_us: worst(quantiles(1.0)),
        late_us: worst(lateness),
        curve: curve_of(&merged),
    })
}

/// Converts a histogram in ns to pairs of percentile and µs.
fn curve_of(histogram: &Histogram<u64>) -> Vec<(f64, f64)> {
    CURVE.iter().map(|percentile| (*percentile, micros(histogram, percentile / 100.0))).collect()
}

/// Returns a quantile of a histogram of nanoseconds, in µs.
pub(super) fn micros(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1000.0
}

/// Formats the results as a table.
pub fn latency_figures(title: String, results: &[LatencyResult]) -> Figures {
    let columns = [
        "server",
        "requests/s",
        "answered/s",
        "p50 us",
        "p99 us",
        "p99 worst run",
        "p99.9 us",
        "max us",
        "send delay p99 us",
    ];
    let row = |result: &LatencyResult| {
        let whole = |value: f64| format!("{value:.0}");
        let figures = [
            result.rate,
            result.achieved_per_s,
            result.p50_us,
            result.p99_us,
            result.p99_worst_us,
            result.p999_us,
            result.max_us,
            result.late_us,
        ];
        std::iter::once(result.server.clone()).chain(figures.map(whole)).collect()
    };

    let columns = columns.map(str::to_owned).to_vec();
    Figures { title, columns, rows: results.iter().map(row).collect() }
}
