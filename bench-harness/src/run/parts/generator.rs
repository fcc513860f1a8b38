//! The process that runs one part, and its messages, each of which is a line of JSON.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use hdrhistogram::Histogram;
use millrace_load::plan::Plan;
use serde::{Deserialize, Serialize};

use crate::machine::hardware::{Devices, Hardware};
use crate::run::recorder::{Bucket, Counts, histogram};
use crate::run::result::RunResult;
use crate::run::{Target, run};

/// Whether this process runs a part. It then runs nothing else.
static IS_PART: AtomicBool = AtomicBool::new(false);
/// Whether the part must end, because its input has.
static STOP: AtomicBool = AtomicBool::new(false);

/// The first line of the input. Any second line starts the load.
#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Describes the machine, and its link to this address.
    Describe(Ipv4Addr),
    Run {
        bootstrap: String,
        plan: Box<Plan>,
    },
}

/// A line of the output.
#[derive(Serialize, Deserialize)]
pub(super) enum Report {
    Hardware(Hardware),
    /// The clients are connected, and wait for the start.
    Ready,
    Second(Box<EncodedBucket>),
    Done(Result<Box<RunResult>, String>),
}

/// A [`Bucket`] whose histograms are pairs of value and count.
#[derive(Serialize, Deserialize)]
pub(super) struct EncodedBucket {
    second: u64,
    histograms: [Vec<(u64, u64)>; 4],
    last_ns: u64,
    counts: Counts,
    errors: BTreeMap<String, u64>,
}

impl EncodedBucket {
    fn of(bucket: &Bucket) -> Self {
        let pairs = |histogram: &Histogram<u64>| {
            let values = histogram.iter_recorded();
            values.map(|value| (value.value_iterated_to(), value.count_at_value())).collect()
        };
        let Bucket { publish, service, end_to_end, lateness, .. } = bucket;
        Self {
            second: bucket.second,
            histograms: [publish, service, end_to_end, lateness].map(pairs),
            last_ns: bucket.last_ns,
            counts: bucket.counts,
            errors: bucket.errors.clone(),
        }
    }

    pub(super) fn into_bucket(self) -> Bucket {
        let Self { second, histograms, last_ns, counts, errors } = self;
        let [publish, service, end_to_end, lateness] = histograms.map(|pairs| {
            let mut histogram = histogram();
            for (value, count) in pairs {
                // A histogram that grows takes every value that another one has held.
                let _recorded = histogram.record_n(value, count);
            }
            histogram
        });
        Bucket {
            publish,
            service,
            end_to_end,
            lateness,
            last_ns,
            counts,
            errors,
            ..Bucket::new(0, second)
        }
    }
}

/// Handles the request on standard input.
pub fn serve() -> Result<()> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;

    let last = match serde_json::from_str(&line)? {
        Request::Describe(broker) => Report::Hardware(Devices::find(None, broker, None).hardware()),
        Request::Run { bootstrap, plan } => {
            IS_PART.store(true, Ordering::Relaxed);
            let target = Target { bootstrap, ..Target::default() };
            let outcome = run(&target, &plan, &STOP, |progress| {
                send(&Report::Second(Box::new(EncodedBucket::of(progress.bucket))));
            });
            Report::Done(outcome.map(Box::new).map_err(|error| format!("{error:#}")))
        }
    };
    send(&last);
    Ok(())
}

/// Waits until all parts are ready, if this process runs one.
pub(in crate::run) fn await_start() {
    if !IS_PART.load(Ordering::Relaxed) {
        return;
    }

    send(&Report::Ready);
    let _started = std::io::stdin().read_line(&mut String::new());
    // The input ends if the run is interrupted or the connection is lost.
    std::thread::spawn(|| {
        let _ended = std::io::stdin().read_line(&mut String::new());
        STOP.store(true, Ordering::Relaxed);
    });
}

fn send(report: &Report) {
    // The first line break ends any text that the login shell has printed.
    let is_sent = serde_json::to_string(report)
        .is_ok_and(|line| writeln!(std::io::stdout(), "\n{line}").is_ok());
    if !is_sent {
        STOP.store(true, Ordering::Relaxed);
    }
}
