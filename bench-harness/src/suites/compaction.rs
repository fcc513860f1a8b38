//! Measures the cost of compaction and its effect on producers.
//!
//! A topic is filled with keyed records before compaction is enabled, so all of it is dirty. There
//! are two modes:
//!
//! - *Under load*: an open-loop producer writes to another topic while
//!   `log.cleaner.io.max.bytes.per.second` alternately enables and pauses compaction. Each pair of
//!   phases gives a ratio of percentiles. The run fails unless the broker's counters show progress
//!   in one phase and almost none in the other.
//! - *Quiet*: one compaction runs without other load, until `cleaner-offset-checkpoint` shows that
//!   it has finished.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use hdrhistogram::Histogram;
use millrace_load::client::{Client, ConfigOf};
use millrace_load::generator::{
    self, BatchShape, Outcome, Pace, ProducePlan, ProduceShape, RunOptions, build_keyed_batch,
};
use millrace_load::meter;
use millrace_load::retry::retry;
use millrace_load::rng::Rng;
use millrace_load::stats::{Estimate, estimate, estimate_by, median_by};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use serde::{Deserialize, Serialize};

use super::latency::{LatencyResult, latency_result, micros};
use crate::figures::Figures;
use crate::server::{Placement, Server, Spec};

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

/// The benchmark fails after this many pairs in which compaction did not follow its rate limit.
const STARVED_MAX: u32 = 20;
const TAIL: &str = "bench-tail";
const DIRTY: &str = "bench-compacted";
/// The limit on requests in flight per connection, which no schedule reaches.
const DEPTH: usize = 64;
/// The number of requests in flight while a topic is filled.
const FILL_DEPTH: usize = 32;
/// The last version that names topics.
const PRODUCE_VERSION: i16 = 12;
/// KAFKA_STORAGE_ERROR.
const STORAGE_ERROR: i16 = 56;
/// The smallest segment size that Kafka accepts.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 256 << 20;
/// The timeout for steps that normally take a moment.
const TIMEOUT: Duration = Duration::from_mins(1);
/// How long a compaction may take.
const COMPACTION_TIMEOUT: Duration = Duration::from_hours(1);
/// The most that a paused compaction may read, relative to a running one.
const PAUSED_SHARE_MAX: f64 = 0.02;
/// The maximum number of topics that are filled to get the pairs of one row.
const FILLS_MAX: usize = 8;
const RATE: &str = "log.cleaner.io.max.bytes.per.second";
/// The rate limit that effectively pauses compaction.
const PAUSED: &str = "1";
const RUNNING: &str = "millrace_compaction_running";
const READ: &str = "millrace_compaction_bytes_read_total";
const WRITTEN: &str = "millrace_compaction_bytes_written_total";
/// The default of `log.cleaner.io.max.bytes.per.second`.
pub const UNBOUNDED: &str = "1.7976931348623157E308";

/// The producer's settings in one row.
#[derive(Clone, Copy)]
struct ProducerLoad {
    rate_mb: f64,
    acks: i16,
}

/// The phases of one row.
#[derive(Default)]
struct Measured {
    /// Each pair of phases, without and with compaction.
    pairs: Vec<(Phase, Phase)>,
    /// The producer's run in each phase without compaction.
    alone: Vec<Outcome>,
    /// The producer's run in each phase with compaction.
    during: Vec<Outcome>,
    /// The number of discarded pairs in which compaction did not follow its rate limit.
    starved: u32,
}

/// Measures producers during compaction. `specs` must be brokers that expose metrics.
///
/// Returns the rows, and for charts the combined latencies of the phases with and without
/// compaction.
pub fn compaction_under_load(
    specs: &[Spec],
    options: &CompactionOptions,
    placement: &Placement,
) -> Result<(Vec<CompactionResult>, Vec<LatencyResult>)> {
    let mut results = Vec::new();
    let mut curves = Vec::new();
    for spec in specs {
        let server = Server::start(spec, placement)?;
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

/// Measures one rate and acks setting. Also returns the latency curves without and with compaction.
fn row(
    server: &Server,
    options: &CompactionOptions,
    rate_mb: f64,
    acks: i16,
) -> Result<(CompactionResult, [LatencyResult; 2])> {
    let mut client = Client::connect(server.addr())?;
    create_tail(&mut client, options)?;
    let load = ProducerLoad { rate_mb, acks };
    // This run is the warm-up.
    produce(server, options, load)?;

    let mut measured = Measured::default();
    // One compaction may end before there are enough pairs, so the topic is filled again.
    for _ in 0..FILLS_MAX {
        if measured.pairs.len() >= options.pairs {
            break;
        }

        fill(&mut client, options)?;
        set_cleaner_rate(server, &mut client, PAUSED)?;
        enable_compaction(&mut client)?;
        await_metric(server, RUNNING, |value| value > 0.0)?;
        measure_pairs(server, &mut client, options, load, &mut measured)?;

        set_cleaner_rate(server, &mut client, UNBOUNDED)?;
        client.delete_topic(DIRTY)?;
    }

    client.delete_topic(TAIL)?;
    let Measured { pairs, alone, during, .. } = measured;
    ensure!(
        !pairs.is_empty(),
        "compaction finished before the last phase; use shorter phases or more data"
    );

    let name = format!("{} acks={acks}", server.spec().name());
    let requests_per_s = rate_mb * 1e6 / (options.record_bytes * options.records) as f64;
    let curves = [
        curve(format!("{name} alone"), requests_per_s, &alone, options)?,
        curve(format!("{name} during compaction"), requests_per_s, &during, options)?,
    ];

    let ratio = |figure: fn(&Phase) -> f64| {
        let ratios: Vec<f64> =
            pairs.iter().map(|(without, with)| figure(with) / figure(without).max(1.0)).collect();
        estimate(&ratios)
    };
    let result = CompactionResult {
        server: server.spec().name(),
        rate_mb,
        acks,
        p50_ratio: ratio(|phase| phase.p50_us),
        p99_ratio: ratio(|phase| phase.p99_us),
        p999_ratio: ratio(|phase| phase.p999_us),
        p99_together: ratio_together(&alone, &during, 0.99)?,
        pairs,
    };
    Ok((result, curves))
}

/// Adds pairs of phases until there are enough or the running compaction has finished.
fn measure_pairs(
    server: &Server,
    client: &mut Client,
    options: &CompactionOptions,
    load: ProducerLoad,
    measured: &mut Measured,
) -> Result<()> {
    let mut phase_at = |rate: &str| {
        set_cleaner_rate(server, client, rate)?;
        phase(server, options, load)
    };

    while measured.pairs.len() < options.pairs {
        // The order of the phases alternates.
        let paused;
        let running;
        if measured.pairs.len().is_multiple_of(2) {
            paused = phase_at(PAUSED)?;
            running = phase_at(&options.cleaner_rate)?;
        } else {
            running = phase_at(&options.cleaner_rate)?;
            paused = phase_at(PAUSED)?;
        }
        if server.metric(RUNNING) < 1.0 {
            // The compaction finished during this pair, which is therefore discarded.
            break;
        }

        let (without, alone) = paused;
        let (with, during) = running;
        let are_phases_alike = without.bytes_read >= with.bytes_read * PAUSED_SHARE_MAX;
        if are_phases_alike {
            // On a busy machine, a read may miss the running phase or complete during the pause.
            measured.starved += 1;
            if measured.starved < STARVED_MAX {
                continue;
            }
            ensure!(
                with.bytes_read > 0.0,
                "compaction made no progress while it was enabled; the machine may be busy"
            );
            bail!("compaction ran while it was paused");
        }

        measured.pairs.push((without, with));
        measured.alone.push(alone);
        measured.during.push(during);
    }
    Ok(())
}

/// Estimates the ratio of a quantile over all runs `during` compaction to that over all runs `alone`.
fn ratio_together(alone: &[Outcome], during: &[Outcome], quantile: f64) -> Result<Estimate> {
    // The bootstrap merges these thousands of times, so they have only two significant digits.
    let empty = || Histogram::<u64>::new(2).expect("two digits");
    let coarse = |run: &Outcome| -> Result<Histogram<u64>> {
        let mut histogram = empty();
        histogram.add(&run.latency)?;
        Ok(histogram)
    };
    let pairs =
        alone.iter().zip(during).map(|(without, with)| Ok((coarse(without)?, coarse(with)?)));
    let pairs = pairs.collect::<Result<Vec<_>>>()?;

    Ok(estimate_by(&pairs, |drawn| {
        let mut all_without = empty();
        let mut all_with = empty();
        for (without, with) in drawn {
            all_without.add(without).expect("it grows");
            all_with.add(with).expect("it grows");
        }
        micros(&all_with, quantile) / micros(&all_without, quantile).max(1.0)
    }))
}

/// Combines the latencies of several phases at `rate` requests per second.
fn curve(
    server: String,
    rate: f64,
    runs: &[Outcome],
    options: &CompactionOptions,
) -> Result<LatencyResult> {
    let first = runs.first().context("no phase was measured")?;
    let achieved_per_s = rate.min(first.requests as f64 / options.seconds);
    Ok(LatencyResult { achieved_per_s, ..latency_result(server, rate, runs)? })
}

/// Creates the producer's topic, whose short retention bounds its use of the disk.
fn create_tail(client: &mut Client, options: &CompactionOptions) -> Result<()> {
    let configs = [
        ("segment.bytes", (128_u64 << 20).to_string()),
        ("retention.bytes", (128_u64 << 20).to_string()),
        ("file.delete.delay.ms", "1000".to_owned()),
    ];
    client.create_topic(
        TAIL,
        options.partitions,
        &configs.map(|(key, value)| (key.to_owned(), value)),
    )
}

/// Creates a topic of keyed records that has never been compacted.
fn fill(client: &mut Client, options: &CompactionOptions) -> Result<()> {
    let segment_bytes = (options.dirty_bytes / 16).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
    let configs = [
        ("cleanup.policy", "delete".to_owned()),
        ("retention.ms", "-1".to_owned()),
        ("segment.bytes", segment_bytes.to_string()),
        ("min.cleanable.dirty.ratio", "0.01".to_owned()),
        ("flush.ms", "500".to_owned()),
        ("file.delete.delay.ms", "1000".to_owned()),
    ];
    client.create_topic(DIRTY, 1, &configs.map(|(key, value)| (key.to_owned(), value)))?;

    let mut rng = Rng::new(options.keys);
    let mut bytes = 0;
    let mut sent = Vec::new();
    let began = Instant::now();
    // The last segment is never compacted.
    while bytes < options.dirty_bytes + segment_bytes {
        for _ in 0..FILL_DEPTH {
            let keys: Vec<u64> = (0..options.records).map(|_| rng.below(options.keys)).collect();
            let seed = bytes + 1;
            let batch = build_keyed_batch(&keys, options.record_bytes, seed);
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

        let mut must_retry = false;
        for (sent, length) in sent.drain(..) {
            let response = client.receive::<ProduceRequest>(sent)?;
            let parts = response.responses.iter().flat_map(|topic| &topic.partition_responses);
            match parts.map(|part| part.error_code).find(|code| *code != 0) {
                None => {}
                // The directory of the previous topic with this name is still being deleted.
                Some(STORAGE_ERROR) if began.elapsed() < TIMEOUT => {
                    bytes -= length;
                    must_retry = true;
                }
                Some(code) => bail!("cannot fill topic {DIRTY}: error {code}"),
            }
        }
        if must_retry {
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    // Only flushed data is compacted.
    std::thread::sleep(Duration::from_secs(2));
    Ok(())
}

fn enable_compaction(client: &mut Client) -> Result<()> {
    client.set_configs(ConfigOf::Broker(""), &[("log.cleaner.backoff.ms", "100")])?;
    client.set_configs(ConfigOf::Topic(DIRTY), &[("cleanup.policy", "compact")])
}

fn await_metric(server: &Server, name: &str, holds: impl Fn(f64) -> bool) -> Result<()> {
    retry(Duration::from_millis(20), TIMEOUT, || {
        let value = server.metric(name);
        ensure!(holds(value), "{name} is still {value}");
        Ok(())
    })
}

/// Sets the cleaner's rate limit, and waits until it takes effect or the compaction has finished.
fn set_cleaner_rate(server: &Server, client: &mut Client, rate: &str) -> Result<()> {
    client.set_configs(ConfigOf::Broker(""), &[(RATE, rate)])?;

    let started = Instant::now();
    let mut polls_without_reads = 0;
    loop {
        let before = server.metric(READ);
        std::thread::sleep(Duration::from_millis(200));
        let is_reading = server.metric(READ) > before;
        polls_without_reads = if is_reading { 0 } else { polls_without_reads + 1 };

        let is_over = server.metric(RUNNING) < 1.0;
        let has_taken_effect = if rate == PAUSED { polls_without_reads >= 3 } else { is_reading };
        if has_taken_effect || is_over {
            return Ok(());
        }
        ensure!(started.elapsed() < TIMEOUT, "compaction does not follow its rate limit");
    }
}

/// Runs the producer once, and measures its latency and the compaction's progress meanwhile.
fn phase(
    server: &Server,
    options: &CompactionOptions,
    load: ProducerLoad,
) -> Result<(Phase, Outcome)> {
    let cpu_before = meter::read(server.pid())?;
    let before = server.metrics();
    let started = Instant::now();
    let outcome = produce(server, options, load)?;
    let seconds = started.elapsed().as_secs_f64();
    let after = server.metrics();
    let used = meter::read(server.pid())?.since(cpu_before);

    let increase = |name: &str| {
        let value = |metrics: &BTreeMap<String, f64>| metrics.get(name).copied().unwrap_or(0.0);
        value(&after) - value(&before)
    };

    let phase = Phase {
        p50_us: micros(&outcome.latency, 0.5),
        p99_us: micros(&outcome.latency, 0.99),
        p999_us: micros(&outcome.latency, 0.999),
        late_us: micros(&outcome.lateness, 0.99),
        seconds,
        bytes_read: increase(READ),
        bytes_written: increase(WRITTEN),
        cpu_s: used.cpu_ns as f64 / 1e9,
    };
    Ok((phase, outcome))
}

/// Produces to [`TAIL`] at a fixed rate for the length of one phase.
#[allow(clippy::cast_possible_truncation, reason = "a phase has far fewer than 2^52 requests")]
#[allow(clippy::cast_sign_loss, reason = "rates and times are positive")]
fn produce(
    server: &Server,
    options: &CompactionOptions,
    ProducerLoad { rate_mb, acks }: ProducerLoad,
) -> Result<Outcome> {
    let partitions = options.partitions;
    let record_bytes = options.record_bytes;
    let batch = BatchShape { batch_bytes: 0, record_bytes, records_max: options.records };
    let shape = ProduceShape { topic: TAIL.to_owned(), partitions, batch, acks };
    let rate = rate_mb * 1e6 / (record_bytes * options.records) as f64;
    let run = RunOptions {
        connections: options.connections,
        depth: DEPTH,
        requests: ((rate * options.seconds) as u64).max(1),
        pace: Pace::Open(rate),
    };
    generator::run(server.addr(), &mut ProducePlan::new(&shape)?, run)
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

    let row = |result: &CompactionResult| {
        let (without, with): (Vec<Phase>, Vec<Phase>) = result.pairs.iter().copied().unzip();
        let latencies = |phases: &[Phase]| {
            let p50 = median_by(phases, |phase| phase.p50_us);
            let p99 = median_by(phases, |phase| phase.p99_us);
            let p999 = median_by(phases, |phase| phase.p999_us);
            format!("{p50:.0}/{p99:.0}/{p999:.0}")
        };

        let seconds: f64 = with.iter().map(|phase| phase.seconds).sum();
        let read: f64 = with.iter().map(|phase| phase.bytes_read).sum();
        let written: f64 = with.iter().map(|phase| phase.bytes_written).sum();

        let compaction_cpu_s: f64 =
            result.pairs.iter().map(|(without, with)| with.cpu_s - without.cpu_s).sum();
        let ratio =
            |ratio: Estimate| format!("{:.2} ({:.2}-{:.2})", ratio.median, ratio.low, ratio.high);

        vec![
            result.server.clone(),
            format!("{}", result.rate_mb),
            result.acks.to_string(),
            result.pairs.len().to_string(),
            latencies(&without),
            latencies(&with),
            ratio(result.p99_ratio),
            ratio(result.p99_together),
            format!("{:.2}", result.p50_ratio.median),
            format!("{:.2}", result.p999_ratio.median),
            format!("{:.0}", read / seconds / 1e6),
            format!("{:.0}", written / seconds / 1e6),
            format!("{:.3}", compaction_cpu_s / (read + written) * 1e9),
            format!("{:.0}", with.iter().map(|phase| phase.late_us).fold(0.0, f64::max)),
        ]
    };

    let columns = columns.map(str::to_owned).to_vec();
    Figures { title, columns, rows: results.iter().map(row).collect() }
}

/// Measures one compaction on each broker without other load. This also supports Kafka.
pub fn compaction_quiet(
    specs: &[Spec],
    options: &CompactionOptions,
    placement: &Placement,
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
        let server = Server::start(spec, placement)?;
        let mut client = Client::connect(server.addr())?;
        create_tail(&mut client, options)?;
        let rate_mb = options.rates_mb.first().copied().unwrap_or(20.0);
        // These records show whether the compaction evicts another topic from the page cache.
        produce(&server, options, ProducerLoad { rate_mb, acks: 1 })?;
        fill(&mut client, options)?;

        let topic_bytes = |name: &str| directory_bytes(&server.log_dir(), name);
        let dirty = topic_bytes(DIRTY);
        let cached_before = cached_bytes(&server.log_dir(), TAIL);

        let before = meter::read(server.pid())?;
        let started = Instant::now();
        enable_compaction(&mut client)?;
        server.await_compacted(DIRTY, COMPACTION_TIMEOUT)?;
        let seconds = started.elapsed().as_secs_f64();
        let cpu = meter::read(server.pid())?.since(before).cpu_ns as f64 / 1e9;
        let cached_after = cached_bytes(&server.log_dir(), TAIL);

        // The replaced segments are deleted after a delay.
        std::thread::sleep(Duration::from_secs(3));
        let cached = |bytes: Option<u64>| {
            bytes.map_or("-".into(), |bytes| format!("{:.0}", bytes as f64 / 1e6))
        };
        rows.push(vec![
            spec.name(),
            format!("{:.2}", dirty as f64 / 1e9),
            format!("{seconds:.1}"),
            format!("{:.0}", dirty as f64 / 1e6 / seconds),
            format!("{cpu:.2}"),
            format!("{:.2}", cpu / (dirty as f64 / 1e9)),
            format!("{:.0}", topic_bytes(DIRTY) as f64 / 1e6),
            cached(cached_before),
            cached(cached_after),
        ]);
    }

    let title = "one compaction without other load".to_owned();
    Ok(Figures { title, columns: columns.map(str::to_owned).to_vec(), rows })
}

/// Returns the segment files of all partitions of a topic.
fn log_files(log_dir: &Path, topic: &str) -> Vec<std::path::PathBuf> {
    let directories = std::fs::read_dir(log_dir).into_iter().flatten().flatten();
    let is_of_topic = |name: &str| name.rsplit_once('-').is_some_and(|(prefix, _)| prefix == topic);
    let mut files = Vec::new();
    for directory in
        directories.filter(|directory| directory.file_name().to_str().is_some_and(is_of_topic))
    {
        let entries = std::fs::read_dir(directory.path()).into_iter().flatten().flatten();
        let logs = entries.map(|entry| entry.path());
        files.extend(
            logs.filter(|path| path.extension().is_some_and(|extension| extension == "log")),
        );
    }
    files
}

fn directory_bytes(log_dir: &Path, topic: &str) -> u64 {
    let files = log_files(log_dir, topic);
    files.iter().filter_map(|file| std::fs::metadata(file).ok()).map(|file| file.len()).sum()
}

/// Returns how many bytes of a topic's segments are in the page cache, according to `fincore`.
fn cached_bytes(log_dir: &Path, topic: &str) -> Option<u64> {
    let mut command = Command::new("fincore");
    command.args(["--bytes", "--noheadings", "--output", "RES"]).args(log_files(log_dir, topic));
    let output = command.output().ok().filter(|output| output.status.success())?;
    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.lines().filter_map(|line| line.trim().parse::<u64>().ok()).sum())
}
