//! Measures acknowledgements that wait for an fsync, with few partitions and with many.
//!
//! Servers run one at a time, in rounds of alternating order and each time on a new directory.
//! Otherwise one server's background fsyncs would affect another's results.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::time::Instant;

use anyhow::{Result, ensure};
use indicatif::ProgressBar;
use millrace_host::Process;
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Outcome, Pace, ProducePlan, ProduceShape, RunOptions,
};
use millrace_load::stats::{median_by, paired_ratio};
use millrace_uring::sys;

use super::latency::{LatencyResult, latency_result, micros};
use crate::canary;
use crate::figures::Figures;
use crate::rounds::{Rounds, Slot};
use crate::server::{Placement, Server, Spec};

/// The parameters of the fsync benchmark.
#[derive(Clone, Copy, Debug)]
pub struct SyncedOptions {
    /// The number of partitions in the many-partition cases.
    pub partitions: i32,
    /// The requests per second in the open-loop cases.
    pub rate: u32,
    /// The duration of an open-loop run in seconds. Closed loops take half as long.
    pub seconds: u32,
    /// The number of measured rounds.
    pub rounds: usize,
    /// Whether to measure only a new topic and 16 kB requests.
    pub brief: bool,
}

/// One load.
#[derive(Clone, Copy, Debug)]
struct Case {
    partitions: i32,
    /// The number of records in each request.
    records: usize,
    /// The number of requests. A closed loop repeats pieces of this many, each with newly warmed pages.
    requests: u64,
    pace: Pace,
    age: Age,
}

/// The age of the topic that a case writes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Age {
    /// The topic is created immediately before the case.
    New,
    /// The case lasts until every log has made its first fsync, which also creates its epoch file.
    Young,
    /// Earlier cases have written to the topic.
    Established,
}

/// One load on one server, once.
#[derive(Clone, Debug)]
struct Sample {
    outcome: Outcome,
    /// The number of fsyncs, if the server reports it.
    syncs: Option<f64>,
    created_ms: f64,
}

const CONNECTIONS: usize = 16;
const RECORD_BYTES: usize = 1000;
/// The limit on the bytes of a closed loop, which is four halves of the largest write-ahead log.
const CLOSED_BYTES_MAX: u64 = 1 << 30;
/// Logs count as young for this many bytes, which is two halves of the largest write-ahead log.
const YOUNG_BYTES: u64 = 512 << 20;
/// The index of the case that other latencies are compared with.
const ONE_PARTITION: usize = 1;

/// Measures all `specs`, with throughput relative to the first. Returns a table and the latency
/// curves of the many-partition cases.
pub fn synced(
    specs: &[Spec],
    options: SyncedOptions,
    placement: &Placement,
) -> Result<(Figures, Vec<LatencyResult>)> {
    ensure!(
        options.rounds > 0 && options.rate > 0 && options.seconds > 0,
        "nothing to measure: check the servers and the number of rounds"
    );
    // Topics are named by their partition count, and one case has its own topic with 16.
    ensure!(options.partitions > 16, "--partitions must be above 16");

    let cases = cases(options);
    // The samples are indexed by server, then by case, and then by round.
    let mut samples = vec![vec![Vec::new(); cases.len()]; specs.len()];
    let progress = ProgressBar::new((options.rounds * specs.len() * cases.len()) as u64);
    let rounds = Rounds { warmup: 0, measured: options.rounds };
    for Slot { arm, .. } in rounds.slots(specs.len()) {
        let server = Server::start(&specs[arm], placement)?;
        for (case, samples) in cases.iter().zip(&mut samples[arm]) {
            samples.push(measure(&server, *case, options.seconds)?);
            progress.inc(1);
        }
    }
    progress.finish_and_clear();

    let mut rows = Vec::new();
    let mut curves = Vec::new();
    // The case before `ONE_PARTITION` is the warm-up.
    for (index, case) in cases.iter().enumerate().skip(ONE_PARTITION) {
        for (spec, by_case) in specs.iter().zip(&samples) {
            let is_closed = case.pace == Pace::Closed;
            let against = if is_closed { &samples[0][index] } else { &by_case[ONE_PARTITION] };
            rows.push(row(*case, spec.name(), &by_case[index], against, &samples[0][index]));

            // In a brief run, the only open loop over many partitions is on a new topic.
            let has_curve = !is_closed
                && (case.age != Age::New || options.brief)
                && case.partitions == options.partitions;
            if has_curve {
                let runs: Vec<Outcome> =
                    by_case[index].iter().map(|sample| sample.outcome.clone()).collect();
                curves.push(latency_result(spec.name(), f64::from(options.rate), &runs)?);
            }
        }
    }

    let title = format!(
        "flush.messages=1, records of 1,000 B, {CONNECTIONS} connections, medians of {} \
         rounds; ratio: in an open loop, p99 relative to one partition, otherwise MB/s \
         relative to the first server",
        options.rounds
    );
    let columns = [
        "load",
        "server",
        "p50 ms",
        "p99 ms",
        "MB/s",
        "syncs/s",
        "ratio",
        "created in ms",
        "syncs relative to first",
    ];
    Ok((Figures { title, columns: columns.map(str::to_owned).to_vec(), rows }, curves))
}

/// Returns the cases in the order in which they run. Those with the same number of partitions
/// share a topic, which the first of them creates.
fn cases(options: SyncedOptions) -> Vec<Case> {
    let many = options.partitions;
    let requests = u64::from(options.rate) * u64::from(options.seconds);
    let pace = Pace::Open(f64::from(options.rate));
    let paced = Case { partitions: 1, records: 1, requests, pace, age: Age::Established };
    // A closed loop runs in repeated pieces, which have fewer requests if those are larger.
    let piece_requests = requests * 2;
    let closed = Case { partitions: many, pace: Pace::Closed, requests: piece_requests, ..paced };
    let first_records = Case { partitions: many, age: Age::New, requests: many as u64, ..paced };
    let closed_16_kb = Case { records: 16, requests: piece_requests.div_ceil(8), ..closed };

    if options.brief {
        let paced = Case { requests: first_records.requests, ..paced };
        return vec![
            Case { age: Age::New, ..paced },
            paced,
            first_records,
            Case { age: Age::Young, ..closed_16_kb },
            closed_16_kb,
        ];
    }
    vec![
        // This case is the warm-up, and is not reported.
        Case { age: Age::New, requests: requests.div_ceil(4), ..paced },
        paced,
        first_records,
        Case { age: Age::Young, ..closed },
        closed,
        // This follows the closed loop, so that the logs are busy and may owe fsyncs for half of the
        // write-ahead log.
        Case { partitions: many, ..paced },
        closed_16_kb,
        Case {
            partitions: 16,
            age: Age::New,
            records: 256,
            requests: piece_requests.div_ceil(128),
            ..closed
        },
        Case { partitions: 1, ..closed },
    ]
}

/// Runs one case. A closed loop is repeated until it reaches its share of `seconds` or its byte
/// limit.
fn measure(server: &Server, case: Case, seconds: u32) -> Result<Sample> {
    let Case { partitions, requests, pace, .. } = case;
    let topic = format!("bench-synced-{partitions}");
    let batch =
        BatchShape { batch_bytes: 0, record_bytes: RECORD_BYTES, records_max: case.records };
    let mut plan =
        ProducePlan::new(&ProduceShape { topic: topic.clone(), partitions, batch, acks: -1 })?;
    plan.spread(usize::try_from(partitions)?.div_ceil(CONNECTIONS));

    // This case must not pay for the dirty pages of the previous one.
    sys::sync_filesystem(File::open(&server.placement().dir)?.as_fd())?;
    let started = Instant::now();
    if case.age == Age::New && !server.spec().is_baseline() {
        let configs = [("flush.messages".to_owned(), "1".to_owned())];
        Client::connect(server.addr())?.create_topic(&topic, partitions, &configs)?;
    }
    let created_ms = started.elapsed().as_secs_f64() * 1000.0;

    let depth = if pace == Pace::Closed { 5 } else { 64 };
    let run = RunOptions { connections: CONNECTIONS, depth, requests, pace };
    let syncs_before = syncs(server);
    let bytes = usize::try_from(requests)? * case.records * RECORD_BYTES;
    let mut run_piece = || {
        // Otherwise one server would get recently freed pages, and the next costlier untouched ones.
        canary::warm_up(&server.placement().dir, bytes)?;
        generator::run(server.addr(), &mut plan, run)
    };
    let mut outcome = run_piece()?;

    let whole_ns = u64::from(seconds) * 1_000_000_000;
    let (ns_max, bytes_max) = if case.age == Age::Young {
        (whole_ns, YOUNG_BYTES)
    } else {
        (whole_ns / 2, CLOSED_BYTES_MAX)
    };
    while pace == Pace::Closed && outcome.wall_ns < ns_max && outcome.record_bytes < bytes_max {
        outcome.extend(&run_piece()?)?;
    }

    let syncs = syncs(server).zip(syncs_before).map(|(after, before)| after - before);
    Ok(Sample { outcome, syncs, created_ms })
}

/// Returns the number of fsyncs of record files so far. The baseline makes one for each write.
fn syncs(server: &Server) -> Option<f64> {
    if !server.spec().is_baseline() {
        return server.metrics().get("millrace_driver_syncs_total").copied();
    }
    Process::of(server.pid()).io().map(|io| io.syscw as f64)
}

/// Formats one case on one server. Its latency or throughput is compared with `against`, and its
/// fsyncs with `first`, which is the same case on the first server.
fn row(
    case: Case,
    server: String,
    samples: &[Sample],
    against: &[Sample],
    first: &[Sample],
) -> Vec<String> {
    type Figure = fn(&Sample) -> f64;
    let median_of = |figure: Figure| median_by(samples, figure);
    let p99: Figure = |sample| micros(&sample.outcome.latency, 0.99) / 1000.0;
    let mb: Figure =
        |sample| sample.outcome.record_bytes as f64 * 1000.0 / sample.outcome.wall_ns as f64;
    let syncs: Figure = |sample| sample.syncs.unwrap_or(0.0) * 1e9 / sample.outcome.wall_ns as f64;

    let (load, main_figure) = match case.pace {
        Pace::Open(_) if case.age == Age::New => ("first records".to_owned(), p99),
        Pace::Open(rate) => (format!("{rate}/s"), p99),
        Pace::Closed | Pace::Shared if case.age == Age::Young => {
            (format!("closed loop, {} kB, new logs", case.records), mb)
        }
        Pace::Closed | Pace::Shared => (format!("closed loop, {} kB", case.records), mb),
    };

    let ratio =
        |figure: Figure, others: &[Sample]| paired_ratio(samples, others, figure).to_string();
    let are_counted =
        samples.iter().chain(first).all(|sample| sample.syncs.is_some_and(|count| count > 0.0));
    let whole = |value: f64| if value < 1.0 { "-".to_owned() } else { format!("{value:.0}") };

    vec![
        format!("{load}, {} partition(s)", case.partitions),
        server,
        format!("{:.2}", median_of(|sample| micros(&sample.outcome.latency, 0.5) / 1000.0)),
        format!("{:.2}", median_of(p99)),
        format!("{:.1}", median_of(mb)),
        whole(median_of(syncs)),
        ratio(main_figure, against),
        whole(median_of(|sample| sample.created_ms)),
        if are_counted { ratio(syncs, first) } else { "-".to_owned() },
    ]
}
