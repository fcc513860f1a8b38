//! Measures the cost of compaction and its effect on producers.
//!
//! A topic is filled with keyed records before compaction is enabled, so all of it is dirty. There
//! are two modes:
//!
//! - *Beside*: an open-loop producer writes to another topic while
//!   `log.cleaner.io.max.bytes.per.second` alternately enables and pauses compaction. Each pair of
//!   phases gives a ratio of percentiles. The run fails unless the broker's counters show progress
//!   in one phase and almost none in the other.
//! - *Quiet*: one compaction runs without other load, until `cleaner-offset-checkpoint` shows that
//!   it has finished.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use serde::{Deserialize, Serialize};

use super::latency::{LatencyResult, curve_of, micros};
use crate::client::{Client, ConfigOf};
use crate::figures::Figures;
use crate::load::{
    self, BatchShape, Noise, Outcome, Pace, ProducePlan, ProduceShape, RunOptions,
    build_keyed_batch,
};
use crate::meter;
use crate::server::{Place, Server, Spec};
use crate::stats::{Estimate, estimate, estimate_by, median};

/// The data to compact and the concurrent producer load.
#[derive(Clone, Debug, PartialEq)]
pub struct CompactionOptions {
    /// The amount of data to compact.
    pub dirty_bytes: u64,
    /// The number of distinct keys in that data.
    pub keys: u64,
    /// The producer rates in MB/s of values. Each gives one row.
    pub rates_mb: Vec<f64>,
    /// The producer's acks settings, 1 or -1. Each gives one row.
    pub acks: Vec<i16>,
    /// The size of a record's value in bytes.
    pub record_bytes: usize,
    /// The number of records per batch, for both topics.
    pub records: usize,
    /// The number of partitions of the producer's topic.
    pub partitions: i32,
    /// The number of producer connections.
    pub connections: usize,
    /// The duration of a phase in seconds.
    pub seconds: f64,
    /// The number of phase pairs per row.
    pub pairs: usize,
    /// The `log.cleaner.io.max.bytes.per.second` of the phases with compaction.
    pub cleaner_rate: String,
}

/// The result of one phase.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Phase {
    /// The median latency.
    pub p50_us: f64,
    /// The p99 latency.
    pub p99_us: f64,
    /// The p99.9 latency.
    pub p999_us: f64,
    /// The p99 of the generator's delay.
    pub late_us: f64,
    /// The duration of the phase.
    pub seconds: f64,
    /// The bytes that compaction read during the phase.
    pub bytes_read: f64,
    /// The bytes that compaction wrote during the phase.
    pub bytes_written: f64,
    /// The CPU time of the server.
    pub cpu_s: f64,
}

/// The result of one server at one rate and acks setting.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CompactionResult {
    /// The name of the server.
    pub server: String,
    /// The scheduled rate in MB/s of values.
    pub rate_mb: f64,
    /// The acks setting.
    pub acks: i16,
    /// Each pair of phases, without and with compaction.
    pub pairs: Vec<(Phase, Phase)>,
    /// The p50 with compaction relative to that without, per pair.
    pub p50_ratio: Estimate,
    /// The same ratio for the p99.
    pub p99_ratio: Estimate,
    /// The same ratio for the p99.9.
    pub p999_ratio: Estimate,
    /// The p99 over all phases with compaction, relative to that over all phases without. A single
    /// phase's p99 is unstable, because virtual machine stalls affect about 1 % of requests.
    #[serde(default)]
    pub p99_together: Estimate,
}

/// Pairs without a compaction, after which nothing is measured.
const STARVED_MAX: u32 = 20;
const TAIL: &str = "bench-tail";
const DIRTY: &str = "bench-compacted";
/// Requests in flight on a connection: more than a schedule needs.
const DEPTH: usize = 64;
/// Requests on their way while a topic is filled.
const FILL_DEPTH: usize = 32;
/// The last version that names topics.
const PRODUCE_VERSION: i16 = 12;
/// KAFKA_STORAGE_ERROR.
const STORAGE_ERROR: i16 = 56;
/// The largest segments, and the smallest that Kafka takes, bytes.
const SEGMENT_BYTES: (u64, u64) = (1 << 20, 256 << 20);
/// How long something may take that takes a moment.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long a compaction may take.
const COMPACTION_TIMEOUT: Duration = Duration::from_hours(1);
/// The most that is compacted while compaction is held back, of what is compacted otherwise.
const HELD_BACK_SHARE: f64 = 0.02;
/// Topics that are filled for one row before it must have its pairs.
const FILLS_MAX: usize = 8;
const RATE: &str = "log.cleaner.io.max.bytes.per.second";
/// The default of `log.cleaner.io.max.bytes.per.second`.
pub const UNBOUNDED: &str = "1.7976931348623157E308";

/// Measures producers during compaction. `specs` must be brokers that expose metrics.
///
/// Returns the rows, and for charts the combined latencies of the phases with and without
/// compaction.
pub fn compaction_beside(
    specs: &[Spec],
    options: &CompactionOptions,
    place: &Place,
) -> Result<(Vec<CompactionResult>, Vec<LatencyResult>)> {
    let (mut results, mut curves) = (Vec::new(), Vec::new());
    for spec in specs {
        let server = Server::start(spec, place)?;
        for rate_mb in &options.rates_mb {
            for acks in &options.acks {
                let (result, pair) = row(&server, options, *rate_mb, *acks)?;
                results.push(result);
                curves.extend(pair);
            }
        }
    }
    Ok((results, curves))
}

fn row(
    server: &Server,
    options: &CompactionOptions,
    rate_mb: f64,
    acks: i16,
) -> Result<(CompactionResult, [LatencyResult; 2])> {
    let mut client = Client::connect(server.addr())?;
    create_tail(&mut client, options)?;
    produce(server, options, (rate_mb, acks), options.seconds)?;
    let mut pairs = Vec::new();
    let mut sums: [Vec<Outcome>; 2] = Default::default();
    let mut starved = 0;
    for _ in 0..FILLS_MAX {
        if pairs.len() >= options.pairs {
            break;
        }
        fill(&mut client, options)?;
        let_go(server, &mut client, "1")?;
        become_compacted(&mut client)?;
        await_metric(server, "millrace_compaction_running", |value| value > 0.0)?;
        while pairs.len() < options.pairs {
            let order = [pairs.len() % 2, 1 - pairs.len() % 2];
            let mut pair = [Phase::default(); 2];
            let mut outcomes = Vec::new();
            for which in order {
                let rate = if which == 1 { &options.cleaner_rate } else { "1" };
                let_go(server, &mut client, rate)?;
                let (phase, outcome) = phase(server, options, (rate_mb, acks))?;
                pair[which] = phase;
                outcomes.push((which, outcome));
            }
            if metric(server, "millrace_compaction_running") < 1.0 {
                // It ended within the phase.
                break;
            }
            let [without, with] = pair;
            if with.bytes_read == 0.0 {
                // The broker compacts when nobody else wants the processor.
                starved += 1;
                ensure!(
                    starved < STARVED_MAX,
                    "compaction made no progress while it was enabled; the machine may be busy"
                );
                continue;
            }
            // A piece that was under way may have ended in it.
            let share = without.bytes_read / with.bytes_read;
            ensure!(share < HELD_BACK_SHARE, "compaction ran while it was paused");
            pairs.push((without, with));
            for (which, outcome) in outcomes {
                sums[which].push(outcome);
            }
        }
        let_go(server, &mut client, UNBOUNDED)?;
        client.delete_topic(DIRTY)?;
    }
    client.delete_topic(TAIL)?;
    ensure!(
        !pairs.is_empty(),
        "compaction finished before the last phase; use shorter phases or more data"
    );
    let name = format!("{} acks={acks}", server.spec().name());
    let requests = rate_mb * 1e6 / (options.record_bytes * options.records) as f64;
    let curves = [
        curve(format!("{name} alone"), requests, &sums[0], options)?,
        curve(format!("{name} during compaction"), requests, &sums[1], options)?,
    ];
    let ratio = |of: fn(&Phase) -> f64| {
        let ratios: Vec<f64> =
            pairs.iter().map(|(without, with)| of(with) / of(without).max(1.0)).collect();
        estimate(&ratios)
    };
    let result = CompactionResult {
        server: server.spec().name(),
        rate_mb,
        acks,
        p50_ratio: ratio(|phase| phase.p50_us),
        p99_ratio: ratio(|phase| phase.p99_us),
        p999_ratio: ratio(|phase| phase.p999_us),
        p99_together: ratio_together(&sums, 0.99)?,
        pairs,
    };
    Ok((result, curves))
}

/// A percentile of all runs of the second kind over that of the first; the runs come in pairs.
fn ratio_together(sums: &[Vec<Outcome>; 2], quantile: f64) -> Result<Estimate> {
    let coarse = |run: &Outcome| -> Result<Histogram<u64>> {
        let mut all = Histogram::new(2)?;
        all.add(&run.latency)?;
        Ok(all)
    };
    let pairs = sums[0].iter().zip(&sums[1]).map(|(without, with)| {
        let pair: Result<_> = Ok((coarse(without)?, coarse(with)?));
        pair
    });
    let pairs = pairs.collect::<Result<Vec<_>>>()?;
    Ok(estimate_by(&pairs, |drawn| {
        let mut together = [Histogram::new(2), Histogram::new(2)].map(|it| it.expect("two digits"));
        for (without, with) in drawn {
            together[0].add(without).expect("it grows");
            together[1].add(with).expect("it grows");
        }
        let [without, with] = together.map(|all| micros(&all, quantile));
        with / without.max(1.0)
    }))
}

fn curve(
    server: String,
    rate: f64,
    runs: &[Outcome],
    options: &CompactionOptions,
) -> Result<LatencyResult> {
    let mut all: Histogram<u64> = runs.first().context("no phase was measured")?.latency.clone();
    for run in &runs[1..] {
        all.add(&run.latency)?;
    }
    let medians = |quantile: f64| {
        let each: Vec<f64> = runs.iter().map(|run| micros(&run.latency, quantile)).collect();
        median(&each)
    };
    let worst = |values: Vec<f64>| values.into_iter().fold(0.0, f64::max);
    Ok(LatencyResult {
        server,
        rate,
        answered_per_s: rate.min(runs[0].requests as f64 / options.seconds),
        p50_us: medians(0.5),
        p99_us: medians(0.99),
        p99_worst_us: worst(runs.iter().map(|run| micros(&run.latency, 0.99)).collect()),
        p999_us: medians(0.999),
        max_us: micros(&all, 1.0),
        late_us: worst(runs.iter().map(|run| micros(&run.lateness, 0.99)).collect()),
        curve: curve_of(&all),
    })
}

fn create_tail(client: &mut Client, options: &CompactionOptions) -> Result<()> {
    let configs = [
        ("segment.bytes", (128_u64 << 20).to_string()),
        ("retention.bytes", (128_u64 << 20).to_string()),
        ("file.delete.delay.ms", "1000".to_owned()),
    ];
    client.create_topic(TAIL, options.partitions, &configs.map(|(k, v)| (k.to_owned(), v)))
}

/// Makes a topic of keyed records, no key of which is superseded on disk yet.
fn fill(client: &mut Client, options: &CompactionOptions) -> Result<()> {
    let segment_bytes = (options.dirty_bytes / 16).clamp(SEGMENT_BYTES.0, SEGMENT_BYTES.1);
    let configs = [
        ("cleanup.policy", "delete".to_owned()),
        ("retention.ms", "-1".to_owned()),
        ("segment.bytes", segment_bytes.to_string()),
        ("min.cleanable.dirty.ratio", "0.01".to_owned()),
        ("flush.ms", "500".to_owned()),
        ("file.delete.delay.ms", "1000".to_owned()),
    ];
    client.create_topic(DIRTY, 1, &configs.map(|(k, v)| (k.to_owned(), v)))?;
    let mut noise = Noise::new(options.keys);
    let (mut bytes, mut sent) = (0, Vec::new());
    let began = Instant::now();
    // The last segment is never compacted.
    while bytes < options.dirty_bytes + segment_bytes {
        for _ in 0..FILL_DEPTH {
            let keys: Vec<u64> = (0..options.records).map(|_| noise.below(options.keys)).collect();
            let batch = build_keyed_batch(&keys, options.record_bytes, bytes + 1);
            let length = batch.len() as u64;
            bytes += length;
            let request = ProduceRequest {
                transactional_id: None,
                acks: 1,
                timeout_ms: 30_000,
                topic_data: vec![TopicProduceData {
                    name: DIRTY.to_owned(),
                    partition_data: vec![PartitionProduceData {
                        index: 0,
                        records: Some(Bytes::from(batch)),
                    }],
                    ..TopicProduceData::default()
                }],
            };
            sent.push((client.send(&request, PRODUCE_VERSION)?, length));
        }
        let mut is_early = false;
        for (sent, length) in sent.drain(..) {
            let response = client.receive::<ProduceRequest>(sent)?;
            let parts = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            match parts.map(|part| part.error_code).find(|code| *code != 0) {
                None => {}
                // The folder of the last topic of that name is still on its way out.
                Some(STORAGE_ERROR) if began.elapsed() < TIMEOUT => {
                    bytes -= length;
                    is_early = true;
                }
                Some(code) => bail!("cannot fill topic {DIRTY}: error {code}"),
            }
        }
        if is_early {
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    // Only what is on the device is compacted.
    std::thread::sleep(Duration::from_secs(2));
    Ok(())
}

fn become_compacted(client: &mut Client) -> Result<()> {
    client.set_configs(ConfigOf::Broker(""), &[("log.cleaner.backoff.ms", "100")])?;
    client.set_configs(ConfigOf::Topic(DIRTY), &[("cleanup.policy", "compact")])
}

fn metric(server: &Server, name: &str) -> f64 {
    server.metrics().get(name).copied().unwrap_or(0.0)
}

fn await_metric(server: &Server, name: &str, holds: impl Fn(f64) -> bool) -> Result<()> {
    let begun = Instant::now();
    while !holds(metric(server, name)) {
        ensure!(begun.elapsed() < TIMEOUT, "{name} is still {}", metric(server, name));
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

const READ: &str = "millrace_compaction_bytes_read_total";
const WRITTEN: &str = "millrace_compaction_bytes_written_total";

/// Lets compaction go at a rate, and waits until it does, or has stopped.
fn let_go(server: &Server, client: &mut Client, rate: &str) -> Result<()> {
    client.set_configs(ConfigOf::Broker(""), &[(RATE, rate)])?;
    let begun = Instant::now();
    let mut quiet = 0;
    loop {
        let before = metric(server, READ);
        std::thread::sleep(Duration::from_millis(200));
        let moves = metric(server, READ) > before;
        quiet = if moves { 0 } else { quiet + 1 };
        let is_over = metric(server, "millrace_compaction_running") < 1.0;
        let is_heeded = if rate == "1" { quiet >= 3 } else { moves };
        if is_heeded || is_over {
            return Ok(());
        }
        ensure!(begun.elapsed() < TIMEOUT, "compaction does not follow its rate limit");
    }
}

fn phase(
    server: &Server,
    options: &CompactionOptions,
    load: (f64, i16),
) -> Result<(Phase, Outcome)> {
    let (cpu, bytes) = (meter::read(server.pid())?, server.metrics());
    let begun = Instant::now();
    let outcome = produce(server, options, load, options.seconds)?;
    let seconds = begun.elapsed().as_secs_f64();
    let after = server.metrics();
    let used = meter::read(server.pid())?.since(cpu);
    let moved = |name: &str| {
        let of = |metrics: &std::collections::BTreeMap<String, f64>| {
            metrics.get(name).copied().unwrap_or(0.0)
        };
        of(&after) - of(&bytes)
    };
    let phase = Phase {
        p50_us: micros(&outcome.latency, 0.5),
        p99_us: micros(&outcome.latency, 0.99),
        p999_us: micros(&outcome.latency, 0.999),
        late_us: micros(&outcome.lateness, 0.99),
        seconds,
        bytes_read: moved(READ),
        bytes_written: moved(WRITTEN),
        cpu_s: used.cpu_ns as f64 / 1e9,
    };
    Ok((phase, outcome))
}

#[allow(clippy::cast_possible_truncation, reason = "a phase has far fewer than 2^52 requests")]
#[allow(clippy::cast_sign_loss, reason = "rates and times are positive")]
fn produce(
    server: &Server,
    options: &CompactionOptions,
    (rate_mb, acks): (f64, i16),
    seconds: f64,
) -> Result<Outcome> {
    let (partitions, record_bytes) = (options.partitions, options.record_bytes);
    let batch = BatchShape { batch_bytes: 0, record_bytes, records_max: options.records };
    let shape = ProduceShape { topic: TAIL.to_owned(), partitions, batch, acks };
    let rate = rate_mb * 1e6 / (record_bytes * options.records) as f64;
    let run = RunOptions {
        connections: options.connections,
        depth: DEPTH,
        requests: ((rate * seconds) as u64).max(1),
        pace: Pace::Open(rate),
    };
    load::run(server.addr(), &mut ProducePlan::new(&shape)?, run)
}

/// Formats the results as a table.
pub fn compaction_figures(title: String, results: &[CompactionResult]) -> Figures {
    let columns = [
        "server",
        "produce MB/s",
        "acks",
        "pairs",
        "alone p50/p99/p99.9 us",
        "during p50/p99/p99.9 us",
        "p99 ratio (95 %)",
        "p99 ratio over all phases (95 %)",
        "p50 ratio",
        "p99.9 ratio",
        "compaction read MB/s",
        "written MB/s",
        "CPU-s/GB moved",
        "send delay p99 us",
    ];
    let row = |one: &CompactionResult| {
        let with = || one.pairs.iter().map(|(_, with)| with);
        let without = || one.pairs.iter().map(|(without, _)| without);
        let middle = |of: &dyn Fn(&Phase) -> f64, which: bool| {
            let phases: Vec<f64> =
                if which { with().map(of).collect() } else { without().map(of).collect() };
            median(&phases)
        };
        let three = |which| {
            let p50 = middle(&|phase| phase.p50_us, which);
            let p99 = middle(&|phase| phase.p99_us, which);
            let p999 = middle(&|phase| phase.p999_us, which);
            format!("{p50:.0}/{p99:.0}/{p999:.0}")
        };
        let seconds: f64 = with().map(|phase| phase.seconds).sum();
        let read: f64 = with().map(|phase| phase.bytes_read).sum();
        let written: f64 = with().map(|phase| phase.bytes_written).sum();
        let cpu: f64 = one.pairs.iter().map(|(without, with)| with.cpu_s - without.cpu_s).sum();
        let ratio = |it: Estimate| format!("{:.2} ({:.2}-{:.2})", it.median, it.low, it.high);
        vec![
            one.server.clone(),
            format!("{}", one.rate_mb),
            one.acks.to_string(),
            one.pairs.len().to_string(),
            three(false),
            three(true),
            ratio(one.p99_ratio),
            ratio(one.p99_together),
            format!("{:.2}", one.p50_ratio.median),
            format!("{:.2}", one.p999_ratio.median),
            format!("{:.0}", read / seconds / 1e6),
            format!("{:.0}", written / seconds / 1e6),
            format!("{:.3}", cpu / (read + written) * 1e9),
            format!("{:.0}", with().map(|phase| phase.late_us).fold(0.0, f64::max)),
        ]
    };
    let columns = columns.map(str::to_owned).to_vec();
    Figures { title, columns, rows: results.iter().map(row).collect() }
}

/// Measures one compaction on each broker without other load. This also supports Kafka.
pub fn compaction_quiet(
    specs: &[Spec],
    options: &CompactionOptions,
    place: &Place,
) -> Result<Figures> {
    let columns = [
        "server",
        "dirty GB",
        "s",
        "dirty MB/s",
        "CPU-s",
        "CPU-s/GB dirty",
        "MB left",
        "tail cached before, MB",
        "after, MB",
    ];
    let mut rows = Vec::new();
    for spec in specs {
        let server = Server::start(spec, place)?;
        let mut client = Client::connect(server.addr())?;
        create_tail(&mut client, options)?;
        let rate = options.rates_mb.first().copied().unwrap_or(20.0);
        produce(&server, options, (rate, 1), options.seconds)?;
        fill(&mut client, options)?;
        let topic = |name: &str| directory_bytes(&server.log_dir(), name);
        let dirty = topic(DIRTY);
        let cached_before = cached_bytes(&server.log_dir(), TAIL);
        let before = meter::read(server.pid())?;
        let begun = Instant::now();
        become_compacted(&mut client)?;
        await_cleaned(&server)?;
        let seconds = begun.elapsed().as_secs_f64();
        let cpu = meter::read(server.pid())?.since(before).cpu_ns as f64 / 1e9;
        let cached_after = cached_bytes(&server.log_dir(), TAIL);
        // What was replaced goes after a while.
        std::thread::sleep(Duration::from_secs(3));
        let cached =
            |it: Option<u64>| it.map_or("-".into(), |it| format!("{:.0}", it as f64 / 1e6));
        rows.push(vec![
            spec.name(),
            format!("{:.2}", dirty as f64 / 1e9),
            format!("{seconds:.1}"),
            format!("{:.0}", dirty as f64 / 1e6 / seconds),
            format!("{cpu:.2}"),
            format!("{:.2}", cpu / (dirty as f64 / 1e9)),
            format!("{:.0}", topic(DIRTY) as f64 / 1e6),
            cached(cached_before),
            cached(cached_after),
        ]);
    }
    let title = "one compaction without other load".to_owned();
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

fn await_cleaned(server: &Server) -> Result<()> {
    let begun = Instant::now();
    let path = server.log_dir().join("cleaner-offset-checkpoint");
    loop {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        if text.lines().any(|line| line.starts_with(&format!("{DIRTY} 0 "))) {
            return Ok(());
        }
        if begun.elapsed() > COMPACTION_TIMEOUT {
            bail!("{} does not report {DIRTY} as compacted", path.display());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn log_files(log_dir: &Path, topic: &str) -> Vec<std::path::PathBuf> {
    let directories = std::fs::read_dir(log_dir).into_iter().flatten().flatten();
    let is_topics = |name: &str| name.rsplit_once('-').is_some_and(|(front, _)| front == topic);
    let mut files = Vec::new();
    for directory in
        directories.filter(|directory| directory.file_name().to_str().is_some_and(is_topics))
    {
        let entries = std::fs::read_dir(directory.path()).into_iter().flatten().flatten();
        let logs = entries.map(|entry| entry.path());
        files.extend(logs.filter(|path| path.extension().is_some_and(|it| it == "log")));
    }
    files
}

fn directory_bytes(log_dir: &Path, topic: &str) -> u64 {
    let files = log_files(log_dir, topic);
    files.iter().filter_map(|file| std::fs::metadata(file).ok()).map(|file| file.len()).sum()
}

/// Bytes of a topic's segments that are in the page cache, by `fincore`.
fn cached_bytes(log_dir: &Path, topic: &str) -> Option<u64> {
    let mut command = Command::new("fincore");
    command.args(["--bytes", "--noheadings", "--output", "RES"]).args(log_files(log_dir, topic));
    let reported = command.output().ok().filter(|reported| reported.status.success())?;
    let text = String::from_utf8(reported.stdout).ok()?;
    Some(text.lines().filter_map(|line| line.trim().parse::<u64>().ok()).sum())
}
