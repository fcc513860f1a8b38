//! What a run found, as it is written to a file and drawn.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use super::fault::{Event, Happened};
use super::host::Host;
use super::setup::Plan;
use super::tape::{Counts, Sheet};
use super::watch::Use;

/// Everything about one run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Found {
    /// What the target is called in reports.
    pub target: String,
    /// Where it listens.
    pub bootstrap: String,
    /// The command line.
    pub command: Vec<String>,
    /// Seconds since 1970 when the load started.
    pub started_s: u64,
    /// The machine.
    pub host: Host,
    /// What was asked for.
    pub plan: Plan,
    /// Whether somebody ended the run before its time.
    pub is_interrupted: bool,
    /// Seconds that count.
    pub steady_s: f64,
    /// Each second, those of the warm-up and those after the load included.
    pub seconds: Vec<Second>,
    /// Sums over the seconds that count, and what was still on its way then.
    pub totals: Counts,
    /// From when a record was due to its acknowledgement.
    pub publish: Latency,
    /// The same without the first records, where some were to be left out.
    #[serde(default)]
    pub settled: Latency,
    /// When those began, s from the start.
    #[serde(default)]
    pub settled_after_s: f64,
    /// From when a request was sent to its answer.
    pub service: Latency,
    /// From when a record was due to its arrival at a consumer.
    pub end_to_end: Latency,
    /// How late the generator was by its own fault.
    pub lateness: Latency,
    /// Records refused, by reason.
    pub errors: BTreeMap<String, u64>,
    /// The target's processes, if they were found.
    pub process: Option<Process>,
    /// What came back of what was written.
    pub integrity: Integrity,
    /// Share of its time that the busiest thread of the generator ran, percent.
    pub generator_busy: f64,
    /// The largest share of its time that a thread of the generator waited for a CPU, percent.
    pub generator_waited: f64,
    /// What to think of the figures.
    pub verdicts: Vec<Verdict>,
    /// What was done to the target, and what came of it.
    #[serde(default)]
    pub events: Vec<Event>,
}

/// How a question was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum State {
    /// Something is wrong.
    Failed,
    /// It could not be looked at.
    Unchecked,
    /// All is well.
    Passed,
}

impl State {
    /// How it stands in front of a line; all are equally long.
    pub const fn mark(self) -> &'static str {
        match self {
            Self::Failed => "FAILED   ",
            Self::Unchecked => "unchecked",
            Self::Passed => "passed   ",
        }
    }
}

/// One question about a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// What was looked at.
    pub about: String,
    /// How it went.
    pub state: State,
    /// What was found, in a sentence.
    pub says: String,
}

/// What a run tells while it goes on.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// The last whole second.
    pub second: &'a Second,
    /// Its histograms.
    pub sheet: &'a Sheet,
    /// When the load began, since 1970.
    pub began: Duration,
    /// Seconds of load there will be.
    pub seconds: f64,
    /// Whether it counts.
    pub is_warmup: bool,
}

/// One second of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// From the start of the load.
    pub second: u64,
    /// What was counted.
    pub counts: Counts,
    /// p50, p99, p99.9 and the longest, µs; `None` if there was nothing.
    pub publish: Option<[f64; 4]>,
    /// The mean of it, µs.
    #[serde(default)]
    pub publish_mean: f64,
    /// The same end to end.
    pub end_to_end: Option<[f64; 4]>,
    /// The generator's lateness, 99th percentile, µs.
    pub late_us: f64,
    /// Processors that the target kept busy.
    pub target_cpus: Option<f64>,
    /// The target's memory.
    pub target_memory: Option<Use>,
    /// Share of the machine's time that its hypervisor gave to others, percent.
    pub steal: f64,
    /// Share of the machine's time that was not idle, percent.
    pub busy: f64,
}

/// A distribution of times, µs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// How many.
    pub count: u64,
    /// The mean.
    pub mean: f64,
    /// The shortest.
    pub min: f64,
    /// The median.
    pub p50: f64,
    /// 95th percentile.
    pub p95: f64,
    /// 99th percentile.
    pub p99: f64,
    /// 99.9th percentile.
    pub p999: f64,
    /// 99.99th percentile.
    pub p9999: f64,
    /// The longest.
    pub max: f64,
    /// Percentile and time, for plots: so many points for each nine.
    pub curve: Vec<(f64, f64)>,
}

/// The target's processes over the seconds that count.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Process {
    /// The one that listens.
    pub pid: u32,
    /// Its name.
    pub name: String,
    /// CPU time, s.
    pub cpu_s: f64,
    /// The most memory that no file backs, bytes.
    pub anonymous_max: u64,
    /// System calls for each acknowledged record, warm-up included, if they were counted.
    #[serde(default)]
    pub calls_per_record: Option<f64>,
}

/// What came back of what was written.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Integrity {
    /// Acknowledged records that were looked for, by each group; 0 if nobody read.
    pub checked: u64,
    /// Acknowledged and not there.
    pub lost: u64,
    /// There more than once.
    pub doubled: u64,
    /// Behind one that was written later.
    pub reordered: u64,
    /// Not as they were written.
    pub changed: u64,
    /// Of others.
    pub foreign: u64,
    /// Acknowledged and not read within the time for it.
    pub unread: u64,
    /// The first ones.
    pub examples: Vec<String>,
}

impl Found {
    /// How long the last group needed to come up with what had been written before it began to read, s, to a second;
    /// `None` where it began with the others, or never came up.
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

    /// From the end of what was done to the target, a kill or a full disk, until records were acknowledged again, s.
    pub fn recovered_s(&self) -> Option<f64> {
        let at = |what: &[Happened]| {
            self.events.iter().find(|it| what.contains(&it.what)).map(|it| it.at_s)
        };
        Some(at(&[Happened::Acknowledges])? - at(&[Happened::Killed, Happened::Freed])?)
    }

    /// How a question about the run was answered, by its name.
    pub fn state_of(&self, about: &str) -> Option<State> {
        self.verdicts.iter().find(|verdict| verdict.about == about).map(|verdict| verdict.state)
    }
}

impl Integrity {
    /// Whether all is there, once, in order and unchanged.
    pub const fn is_whole(&self) -> bool {
        self.lost == 0 && self.doubled == 0 && self.reordered == 0 && self.changed == 0
    }
}

fn us(ns: u64) -> f64 {
    ns as f64 / 1000.0
}

impl Latency {
    /// Of a histogram in ns.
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
    /// Of all threads' sheets together.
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
