//! Measures acks=all with three replicas on this machine, counting the CPU time of all three nodes.

use anyhow::Result;
use indicatif::ProgressBar;
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Leader, Outcome, Pace, ProducePlan, ProduceShape, RunOptions,
};
use millrace_load::stats::{median, median_by, paired_ratio};

use super::latency::{LatencyResult, latency_result, micros};
use super::trio::Trio;
use crate::canary;
use crate::figures::Figures;
use crate::rounds::Rounds;
use crate::server::{Placement, Spec};

const TOPIC: &str = "bench-replicas";
const PARTITIONS: i32 = 6;
const BATCH_BYTES: usize = 256 << 10;
const RATE: f64 = 1_000.0;

/// The parameters of the replication benchmark.
#[derive(Clone, Copy, Debug)]
pub struct ReplicasOptions {
    /// The number of 256 KiB batches in the closed loop. Ten times as many single records follow in
    /// an open loop.
    pub batches: u64,
    /// The number of warm-up rounds and measured rounds.
    pub rounds: Rounds,
}

/// Measures all `specs` in rounds of alternating order, against the first. Returns a table and latency curves.
pub fn replicas(
    specs: &[Spec],
    options: ReplicasOptions,
    placement: &Placement,
) -> Result<(Figures, Vec<LatencyResult>)> {
    let mut arms =
        specs.iter().map(|spec| Arm::start(spec, placement)).collect::<Result<Vec<_>>>()?;
    let rounds = Rounds { measured: options.rounds.measured.max(1), ..options.rounds };
    let progress = ProgressBar::new((rounds.total() * arms.len()) as u64);

    for slot in rounds.slots(arms.len()) {
        let arm = &mut arms[slot.arm];
        let replicated_bytes = 3 * BATCH_BYTES * usize::try_from(options.batches)?;
        canary::warm_up(&placement.dir, replicated_bytes)?;
        let (cpu_ns, bulk) = arm.produce(options.batches, Pace::Closed)?;
        let paced_requests = options.batches * 10;
        let (_, paced) = arm.produce(paced_requests, Pace::Open(RATE))?;
        if slot.is_measured {
            arm.costs.push(cpu_ns as f64 / bulk.record_bytes as f64);
            arm.rates.push(bulk.record_bytes as f64 * 1000.0 / bulk.wall_ns as f64);
            arm.paced.push(paced);
        }
        progress.inc(1);
    }

    progress.finish_and_clear();
    let title = format!(
        "three replicas, acks=all, {PARTITIONS} partitions: batches of 256 KiB in a closed \
         loop; latency at {RATE} records of 1,000 B per second"
    );
    let columns = ["servers", "CPU-s/GB", "CPU of the first / this", "MB/s", "p50 ms", "p99 ms"];
    let rows = arms.iter().map(|arm| arm.row(&arms[0])).collect();
    let curves = arms.iter().map(|arm| latency_result(arm.name.clone(), RATE, &arm.paced));
    Ok((
        Figures { title, columns: columns.map(str::to_owned).to_vec(), rows },
        curves.collect::<Result<_>>()?,
    ))
}

struct Arm {
    name: String,
    trio: Trio,
    leaders: Vec<Leader>,
    /// The CPU-seconds per GB of each round's closed loop.
    costs: Vec<f64>,
    /// The MB/s of each round's closed loop.
    rates: Vec<f64>,
    /// Each round's open loop.
    paced: Vec<Outcome>,
}

impl Arm {
    fn start(spec: &Spec, placement: &Placement) -> Result<Self> {
        let trio = Trio::start(spec, placement)?;
        let mut leaders = Leader::of_all(trio.nodes[0].addr(), PARTITIONS);
        if !spec.is_baseline() {
            // Each partition starts its list at the next node, which spreads the leaders.
            let replicas = |first| (first..first + 3).map(|index| index % 3 + 1).collect();
            trio.create(&[TOPIC.to_owned()], &(0..PARTITIONS).map(replicas).collect::<Vec<_>>())?;
            trio.await_written(&[TOPIC.to_owned()])?;
            leaders = Client::connect(trio.nodes[0].addr())?.leaders(TOPIC)?;
        }

        Ok(Self {
            name: spec.name(),
            trio,
            leaders,
            costs: Vec::new(),
            rates: Vec::new(),
            paced: Vec::new(),
        })
    }

    /// Runs a load, and also returns the CPU time of all three nodes in ns.
    fn produce(&self, requests: u64, pace: Pace) -> Result<(u64, Outcome)> {
        // The closed loop sends full batches, and the open loop single records.
        let (batch_bytes, records_max) =
            if pace == Pace::Closed { (BATCH_BYTES, usize::MAX) } else { (0, 1) };
        let batch = BatchShape { batch_bytes, record_bytes: 1000, records_max };
        let shape =
            ProduceShape { topic: TOPIC.to_owned(), partitions: PARTITIONS, batch, acks: -1 };
        let led: Vec<&[i32]> = self.leaders.iter().map(|leader| &leader.partitions[..]).collect();
        let mut plan = ProducePlan::over(&shape, &led)?;

        let before = self.trio.cpu_ns()?;
        let run = RunOptions { connections: 6, depth: 5, requests, pace };
        let outcome = generator::run_at(&self.leaders, &mut plan, run)?;
        Ok((self.trio.cpu_ns()? - before, outcome))
    }

    /// Formats this arm's medians, and the CPU cost of `first` relative to its own.
    fn row(&self, first: &Self) -> Vec<String> {
        let ratio = paired_ratio(&first.costs, &self.costs, |cost| *cost);
        let ms = |quantile| {
            format!("{:.2}", median_by(&self.paced, |run| micros(&run.latency, quantile) / 1000.0))
        };

        vec![
            self.name.clone(),
            format!("{:.2}", median(&self.costs)),
            ratio.to_string(),
            format!("{:.0}", median(&self.rates)),
            ms(0.5),
            ms(0.99),
        ]
    }
}
