//! The results of a run, as written to JSON and shown in reports.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::fault::{Event, Happened};
use super::host::Host;
use super::setup::Plan;
use super::tape::{Counts, Sheet};
use super::watch::Use;

/// The results of one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Found {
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
    /// Whether the run was stopped early.
    pub is_interrupted: bool,
    /// The measured time, excluding the warm-up.
    pub steady_s: f64,
    /// The results of each second, including the warm-up and the time after the load ended.
    pub seconds: Vec<Second>,
    /// The totals over the measured time, including records that were in flight at its end.
    pub totals: Counts,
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
    pub about: String,
    /// The outcome of a check.
    pub state: State,
    /// A one-line explanation.
    pub says: String,
}

/// The progress of a running benchmark.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// The last complete second.
    pub second: &'a Second,
    /// The histograms of that second.
    pub sheet: &'a Sheet,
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
    /// The p50, p99, p99.9 and maximum publish latency in µs, or `None` without samples.
    pub publish: Option<[f64; 4]>,
    /// The mean publish latency in µs.
    #[serde(default)]
    pub publish_mean: f64,
    /// The same percentiles of the end-to-end latency.
    pub end_to_end: Option<[f64; 4]>,
    /// The p99 of the generator's delay.
    pub late_us: f64,
    /// The number of CPUs that the target used.
    pub target_cpus: Option<f64>,
    /// The target's memory use.
    pub target_memory: Option<Use>,
    /// The machine's CPU steal, in percent.
    pub steal: f64,
    /// The machine's CPU utilization, in percent.
    pub busy: f64,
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
    pub doubled: u64,
    /// The number of records that arrived after a later one.
    pub reordered: u64,
    /// The number of corrupted records.
    pub changed: u64,
    /// The number of records from other runs or clients.
    pub foreign: u64,
    /// The number of acknowledged records that were not read in time.
    pub unread: u64,
    /// Descriptions of the first problems of each kind.
    pub examples: Vec<String>,
}

impl Found {
    /// Returns how many seconds the late group took to catch up, to the nearest second. Returns
    /// `None` if no group started late or it never caught up.
    pub fn caught_up_s(&self) -> Option<f64> {
        let plan = &self.plan;
        let began_s = plan.late * plan.load_s();
        let (mut written, mut read) = (0, 0);
        for one in self.seconds.iter().filter(|_| plan.late > 0.0) {
            let groups = plan.groups as u64;
            written += one.counts.acknowledged * groups;
            read += one.counts.received;
            // Who follows the tail is behind by what is on its way.
            let is_up = read + one.counts.acknowledged * groups / 10 >= written;
            if one.second as f64 >= began_s && is_up && read > 0 {
                return Some((one.second + 1) as f64 - began_s);
            }
        }
        None
    }

    /// Returns the seconds from a kill, or from freeing a full disk, until records were
    /// acknowledged again.
    pub fn recovered_s(&self) -> Option<f64> {
        let at = |what: &[Happened]| {
            self.events.iter().find(|it| what.contains(&it.what)).map(|it| it.at_s)
        };
        Some(at(&[Happened::Acknowledges])? - at(&[Happened::Killed, Happened::Freed])?)
    }

    /// Returns the mean time that a consumer waited for an assignment, if a group rebalanced.
    pub fn rebalance_us(&self) -> Option<f64> {
        self.totals.rebalance_ns.checked_div(self.totals.assignments).map(us)
    }

    /// Adds the check of a warm-up, if there was one. Failures stay first.
    pub fn add_warmup(&mut self, verdict: Option<Verdict>) {
        self.verdicts.extend(verdict);
        self.verdicts.sort_by_key(|verdict| verdict.state);
    }

    /// Returns the outcome of the check with this name.
    pub fn state_of(&self, about: &str) -> Option<State> {
        self.verdicts.iter().find(|verdict| verdict.about == about).map(|verdict| verdict.state)
    }
}

impl Integrity {
    /// Returns whether every record arrived once, in order and unchanged.
    pub const fn is_whole(&self) -> bool {
        self.lost == 0 && self.doubled == 0 && self.reordered == 0 && self.changed == 0
    }
}

fn us(ns: u64) -> f64 {
    ns as f64 / 1000.0
}

impl Latency {
    /// Summarizes a histogram of nanoseconds.
    pub fn of(all: &Histogram<u64>) -> Self {
        if all.is_empty() {
            return Self::default();
        }
        let at = |quantile: f64| us(all.value_at_quantile(quantile));
        let mut curve = Vec::new();
        let mut left = 1.0_f64;
        // As many points as there are samples to tell them apart.
        while left * all.len() as f64 >= 1.0 && curve.len() < 80 {
            curve.push(((1.0 - left) * 100.0, at(1.0 - left)));
            left /= 10.0_f64.powf(0.1);
        }
        curve.push((100.0 - 100.0 * left, us(all.max())));
        Self {
            count: all.len(),
            mean: all.mean() / 1000.0,
            min: us(all.min()),
            p50: at(0.5),
            p95: at(0.95),
            p99: at(0.99),
            p999: at(0.999),
            p9999: at(0.9999),
            max: us(all.max()),
            curve,
        }
    }
}

/// p50, p99, p99.9 and the longest of a second.
fn brief(all: &Histogram<u64>) -> Option<[f64; 4]> {
    let at = |quantile: f64| us(all.value_at_quantile(quantile));
    (!all.is_empty()).then(|| [at(0.5), at(0.99), at(0.999), us(all.max())])
}

impl Second {
    /// Summarizes the merged sheets of all threads.
    pub fn of(sheet: &Sheet) -> Self {
        Self {
            second: sheet.second,
            counts: sheet.counts,
            publish: brief(&sheet.publish),
            publish_mean: sheet.publish.mean() / 1000.0,
            end_to_end: brief(&sheet.end_to_end),
            late_us: brief(&sheet.lateness).map_or(0.0, |four| four[1]),
            ..Self::default()
        }
    }
}
