//! The results of a run, as written to JSON and shown in reports.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use millrace_load::plan::Plan;
use millrace_load::plan::fault::{Event, EventKind};
use serde::{Deserialize, Serialize};

use super::bottleneck::Bottleneck;
use super::contract::Contract;
use super::host::Host;
use super::recorder::{Bucket, Counts};
use super::watch::ResourceUse;

/// The results of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunResult {
    /// The name of the target in reports.
    pub target: String,
    /// The server's address.
    pub bootstrap: String,
    /// The command line.
    pub command: Vec<String>,
    /// The start time, in seconds since the Unix epoch.
    pub started_s: u64,
    /// A description of the machine.
    pub host: Host,
    /// The parameters of the run.
    pub plan: Plan,
    /// What an acknowledgement has promised, if the broker describes that.
    #[serde(default)]
    pub contract: Option<Contract>,
    /// Whether the run was stopped early.
    pub is_interrupted: bool,
    /// The measured time, excluding the warm-up.
    pub steady_s: f64,
    /// The results of each second, including the warm-up and the time after the load ended.
    pub seconds: Vec<Second>,
    /// The totals over the measured time, including records that were in flight at its end. A rate
    /// must come from [`Self::per_second`] instead.
    pub totals: Counts,
    /// The rates during the measured time. Older reports lack them.
    #[serde(default)]
    pub rates: Option<Rates>,
    /// The time from a record's scheduled send to its acknowledgement.
    pub publish: Latency,
    /// The publish latency without the warm-up records, if any were configured.
    #[serde(default)]
    pub settled: Latency,
    /// When the warm-up records ended, since the start.
    #[serde(default)]
    pub settled_after_s: f64,
    /// The time from sending a request to its response.
    pub service: Latency,
    /// The time from a record's scheduled send to its arrival at a consumer.
    pub end_to_end: Latency,
    /// The delay that the generator itself caused.
    pub lateness: Latency,
    /// The number of rejected records by reason.
    pub errors: BTreeMap<String, u64>,
    /// The resource use of the target's processes, if they were found.
    pub process: Option<Process>,
    /// The result of comparing consumed records with produced ones.
    pub integrity: Integrity,
    /// The CPU utilization of the busiest generator thread, in percent.
    pub generator_busy: f64,
    /// The highest percentage of time that a generator thread waited for a CPU.
    pub generator_waited: f64,
    /// The validity checks of the results.
    pub verdicts: Vec<Verdict>,
    /// The injected fault and its consequences.
    #[serde(default)]
    pub events: Vec<Event>,
    /// What kept the run from being faster, unless it has kept up with its schedule.
    #[serde(default)]
    pub limit: Option<Bottleneck>,
}

/// What was completed in each second of the measured time, on average.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    /// The acknowledged records.
    pub acknowledged: f64,
    /// Their key and value bytes.
    pub acknowledged_bytes: f64,
    /// The records that consumers received.
    pub received: f64,
    /// Their key and value bytes.
    pub received_bytes: f64,
    /// The completed transactions.
    pub transactions: f64,
    /// The CPU seconds of the generator.
    pub generator_cpus: f64,
    /// The CPU seconds of the target, if its processes were found.
    pub target_cpus: Option<f64>,
}

impl Rates {
    pub(super) fn of(counts: &Counts, target_cpu_s: Option<f64>, seconds: f64) -> Self {
        let seconds = seconds.max(1e-9);
        Self {
            acknowledged: counts.acknowledged as f64 / seconds,
            acknowledged_bytes: counts.acknowledged_bytes as f64 / seconds,
            received: counts.received as f64 / seconds,
            received_bytes: counts.received_bytes as f64 / seconds,
            transactions: counts.transactions as f64 / seconds,
            generator_cpus: counts.cpu_ns as f64 / 1e9 / seconds,
            target_cpus: target_cpu_s.map(|cpu_s| cpu_s / seconds),
        }
    }
}

/// The outcome of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    /// The check failed.
    Failed,
    /// The check could not be performed.
    Unchecked,
    /// The check passed.
    Passed,
}

impl State {
    /// Returns the prefix of a report line. All prefixes have the same width.
    pub const fn mark(self) -> &'static str {
        match self {
            Self::Failed => "FAILED   ",
            Self::Unchecked => "unchecked",
            Self::Passed => "passed   ",
        }
    }
}

/// One validity check of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The name of the check.
    #[serde(rename = "about")]
    pub check: String,
    /// The outcome of a check.
    pub state: State,
    /// A one-line explanation.
    #[serde(rename = "says")]
    pub explanation: String,
}

/// The progress of a running benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// The last complete second.
    pub second: &'a Second,
    /// The histograms of that second.
    pub bucket: &'a Bucket,
    /// The start of the load, since the Unix epoch.
    pub began: Duration,
    /// The planned duration of the load in seconds.
    pub seconds: f64,
    /// Whether the second belongs to the warm-up.
    pub is_warmup: bool,
}

/// The results of one second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// The number of the second, from the start of the load.
    pub second: u64,
    /// The counters of this second.
    pub counts: Counts,
    /// The publish latency, or `None` without samples.
    pub publish: Option<Percentiles>,
    /// The mean publish latency in µs.
    #[serde(default)]
    pub publish_mean: f64,
    /// The end-to-end latency, or `None` without samples.
    pub end_to_end: Option<Percentiles>,
    /// The p99 of the generator's delay.
    pub late_us: f64,
    /// The number of CPUs that the target used.
    pub target_cpus: Option<f64>,
    /// The target's memory use.
    pub target_memory: Option<ResourceUse>,
    /// The machine's CPU steal, in percent.
    pub steal: f64,
    /// The machine's CPU utilization, in percent.
    pub busy: f64,
}

/// The latencies of one second, in µs. In JSON, they are an array in this order.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "[f64; 4]", into = "[f64; 4]")]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The maximum.
    pub max: f64,
}

/// A latency distribution, in µs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// The number of samples.
    pub count: u64,
    /// The mean.
    pub mean: f64,
    /// The minimum.
    pub min: f64,
    /// The median.
    pub p50: f64,
    /// The 95th percentile.
    pub p95: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The 99.99th percentile.
    pub p9999: f64,
    /// The maximum.
    pub max: f64,
    /// Pairs of percentile and latency for charts, with the same number of points for each nine.
    pub curve: Vec<(f64, f64)>,
}

/// The resource use of the target's processes over the measured time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Process {
    /// The ID of the listening process.
    pub pid: u32,
    /// The name of the process.
    pub name: String,
    /// The CPU time.
    pub cpu_s: f64,
    /// The peak anonymous memory in bytes.
    pub anonymous_max: u64,
    /// The system calls per acknowledged record, including the warm-up, if they were counted.
    #[serde(default)]
    pub calls_per_record: Option<f64>,
}

/// The result of comparing consumed records with produced ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Integrity {
    /// The number of acknowledged records that each group checked, or 0 without consumers.
    pub checked: u64,
    /// The number of acknowledged records that are missing.
    pub lost: u64,
    /// The number of duplicated records.
    #[serde(rename = "doubled")]
    pub duplicated: u64,
    /// The number of records that arrived after a later one.
    pub reordered: u64,
    /// The number of corrupted records.
    #[serde(rename = "changed")]
    pub corrupted: u64,
    /// The number of records from other runs or clients.
    pub foreign: u64,
    /// The number of acknowledged records that were not read in time.
    pub unread: u64,
    /// Descriptions of the first problems of each kind.
    pub examples: Vec<String>,
}

impl RunResult {
    /// Returns the rates during the measured time.
    pub fn per_second(&self) -> Rates {
        let cpu_s = self.process.as_ref().map(|process| process.cpu_s);
        self.rates.unwrap_or_else(|| Rates::of(&self.totals, cpu_s, self.steady_s))
    }

    /// Returns the records and the bytes per second. A run without producers reports what it has
    /// consumed.
    pub(crate) fn throughput(&self) -> (f64, f64) {
        let rates = self.per_second();
        if self.plan.producers > 0 {
            (rates.acknowledged, rates.acknowledged_bytes)
        } else {
            (rates.received, rates.received_bytes)
        }
    }

    /// Returns the names of the checks that failed.
    pub(crate) fn failed_checks(&self) -> impl Iterator<Item = &str> {
        let failed = self.verdicts.iter().filter(|verdict| verdict.state == State::Failed);
        failed.map(|verdict| verdict.check.as_str())
    }

    /// Returns whether the run was interrupted before its measured time began.
    pub(crate) fn ended_in_warmup(&self) -> bool {
        self.is_interrupted && self.steady_s <= 0.0
    }

    /// Returns how many seconds the late group took to catch up, to the nearest second. Returns
    /// `None` if no group started late or it never caught up.
    pub(crate) fn caught_up_s(&self) -> Option<f64> {
        let plan = &self.plan;
        if plan.late <= 0.0 {
            return None;
        }

        let began_s = plan.late * plan.load_s();
        let mut written = 0;
        let mut read = 0;
        for second in &self.seconds {
            let groups = plan.groups as u64;
            written += second.counts.acknowledged * groups;
            read += second.counts.received;

            // Even a consumer at the end of the log lags by the records in flight.
            let records_in_100_ms = second.counts.acknowledged * groups / 10;
            let has_caught_up = read + records_in_100_ms >= written;
            if second.second as f64 >= began_s && has_caught_up && read > 0 {
                return Some((second.second + 1) as f64 - began_s);
            }
        }
        None
    }

    /// Returns the seconds from a kill, or from freeing a full disk, until records were
    /// acknowledged again.
    pub(crate) fn recovered_s(&self) -> Option<f64> {
        let time_of = |kinds: &[EventKind]| {
            self.events.iter().find(|event| kinds.contains(&event.kind)).map(|event| event.at_s)
        };
        Some(
            time_of(&[EventKind::Acknowledges])? - time_of(&[EventKind::Killed, EventKind::Freed])?,
        )
    }

    /// Returns the mean time that a consumer waited for an assignment, if a group rebalanced.
    pub(crate) fn rebalance_us(&self) -> Option<f64> {
        self.totals.rebalance_ns.checked_div(self.totals.assignments).map(us)
    }

    /// Adds the check of a warm-up, if there was one. Failures stay first.
    pub fn add_warmup(&mut self, verdict: Option<Verdict>) {
        self.verdicts.extend(verdict);
        self.verdicts.sort_by_key(|verdict| verdict.state);
    }

    /// Returns the outcome of the check with this name.
    pub(crate) fn state_of(&self, check: &str) -> Option<State> {
        self.verdicts.iter().find(|verdict| verdict.check == check).map(|verdict| verdict.state)
    }
}

impl Integrity {
    /// Returns whether every record arrived once, in order and unchanged.
    pub const fn is_intact(&self) -> bool {
        self.lost == 0 && self.duplicated == 0 && self.reordered == 0 && self.corrupted == 0
    }
}

fn us(ns: u64) -> f64 {
    ns as f64 / 1000.0
}

impl Latency {
    /// Summarizes a histogram of nanoseconds.
    pub fn of(histogram: &Histogram<u64>) -> Self {
        if histogram.is_empty() {
            return Self::default();
        }

        let quantile_us = |quantile: f64| us(histogram.value_at_quantile(quantile));
        let mut curve = Vec::new();
        let mut tail = 1.0_f64;
        // `tail` is the share of slower samples. The curve has ten points for each of up to eight
        // nines, and ends where the tail has less than one sample.
        while tail * histogram.len() as f64 >= 1.0 && curve.len() < 80 {
            curve.push(((1.0 - tail) * 100.0, quantile_us(1.0 - tail)));
            tail /= 10.0_f64.powf(0.1);
        }
        curve.push((100.0 - 100.0 * tail, us(histogram.max())));

        Self {
            count: histogram.len(),
            mean: histogram.mean() / 1000.0,
            min: us(histogram.min()),
            p50: quantile_us(0.5),
            p95: quantile_us(0.95),
            p99: quantile_us(0.99),
            p999: quantile_us(0.999),
            p9999: quantile_us(0.9999),
            max: us(histogram.max()),
            curve,
        }
    }
}

impl Percentiles {
    /// Summarizes a histogram of nanoseconds, unless it is empty.
    fn of(histogram: &Histogram<u64>) -> Option<Self> {
        if histogram.is_empty() {
            return None;
        }

        let quantile_us = |quantile| us(histogram.value_at_quantile(quantile));
        Some(Self {
            p50: quantile_us(0.5),
            p99: quantile_us(0.99),
            p999: quantile_us(0.999),
            max: us(histogram.max()),
        })
    }
}

impl From<[f64; 4]> for Percentiles {
    fn from([p50, p99, p999, max]: [f64; 4]) -> Self {
        Self { p50, p99, p999, max }
    }
}

impl From<Percentiles> for [f64; 4] {
    fn from(latency: Percentiles) -> Self {
        [latency.p50, latency.p99, latency.p999, latency.max]
    }
}

impl Second {
    /// Summarizes the merged buckets of all threads.
    pub fn of(bucket: &Bucket) -> Self {
        Self {
            second: bucket.second,
            counts: bucket.counts,
            publish: Percentiles::of(&bucket.publish),
            publish_mean: bucket.publish.mean() / 1000.0,
            end_to_end: Percentiles::of(&bucket.end_to_end),
            late_us: Percentiles::of(&bucket.lateness).map_or(0.0, |lateness| lateness.p99),
            ..Self::default()
        }
    }

    /// Adds what other threads have measured in the same second. The histograms are gone, so each
    /// percentile becomes the higher of the two, which is an upper bound.
    pub(super) fn add(&mut self, other: &Self) {
        let higher = |first: Option<Percentiles>, second: Option<Percentiles>| {
            first.into_iter().chain(second).reduce(|first, second| Percentiles {
                p50: first.p50.max(second.p50),
                p99: first.p99.max(second.p99),
                p999: first.p999.max(second.p999),
                max: first.max.max(second.max),
            })
        };
        self.publish = higher(self.publish, other.publish);
        self.end_to_end = higher(self.end_to_end, other.end_to_end);
        self.late_us = self.late_us.max(other.late_us);

        self.counts.add(&other.counts);
        let other_share = other.counts.acknowledged as f64 / self.counts.acknowledged.max(1) as f64;
        self.publish_mean += (other.publish_mean - self.publish_mean) * other_share;
    }
}
