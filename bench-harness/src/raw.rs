//! The raw limit of a workload: the CPU cost of the baselines for the same batches in a closed
//! loop.
//!
//! `sink-co` receives and writes the batches, and `source` sends as many bytes for each consumer
//! group. A broker that is sometimes idle pays for each wake-up and stays well above this limit.

use anyhow::Result;
use millrace_load::generator::{
    self, BatchShape, Consume, FetchPlan, FetchShape, Outcome, Pace, ProducePlan, ProduceShape,
    RunOptions, build_batch,
};
use millrace_load::meter;

use crate::baseline::{Files, Kind, Loop};
use crate::canary;
use crate::run::result::RunResult;
use crate::server::{Placement, Server, Spec};

/// A measurement transfers this many bytes, in at most [`REQUESTS_MAX`] requests.
const TRANSFER_BYTES: usize = 64 << 20;
const REQUESTS_MAX: usize = 50_000;
/// An upper bound on the size of a batch with one empty record.
const BATCH_BYTES_MIN: usize = 80;
const FETCH_BYTES: u32 = 1 << 20;

/// Returns the baselines' CPU-seconds per GB of a run's keys and values, or `None` if it produced
/// nothing.
pub fn cpu_s_per_gb(result: &RunResult, placement: &Placement) -> Result<Option<f64>> {
    let counts = &result.totals;
    if counts.batches == 0 || counts.acknowledged_bytes == 0 {
        return Ok(None);
    }

    let batch_bytes = usize::try_from(counts.batch_bytes / counts.batches)?.max(BATCH_BYTES_MIN);
    let reads = if result.plan.consumers > 0 { result.plan.groups } else { 0 };
    let cost_per_gb = write_cost(batch_bytes, placement)? + reads as f64 * read_cost(placement)?;
    // The baselines' cost is per GB of batches, which is converted to one of keys and values.
    Ok(Some(cost_per_gb * counts.batch_bytes as f64 / counts.acknowledged_bytes as f64))
}

/// Returns the CPU-seconds per GB for receiving and writing batches of this size.
fn write_cost(batch_bytes: usize, placement: &Placement) -> Result<f64> {
    let batch = one_record(batch_bytes);
    let shape = ProduceShape { topic: "raw".to_owned(), partitions: 1, batch, acks: 1 };
    let mut plan = ProducePlan::new(&shape)?;
    let run = closed((TRANSFER_BYTES / batch_bytes).min(REQUESTS_MAX));
    canary::warm_up(&placement.dir, TRANSFER_BYTES)?;
    cost(Kind::SinkCo, Files::Fresh, placement, |server| {
        generator::run(server.addr(), &mut plan, run)
    })
}

/// Returns the CPU-seconds per GB for sending cached batches to a consumer.
fn read_cost(placement: &Placement) -> Result<f64> {
    let shape = BatchShape {
        batch_bytes: FETCH_BYTES as usize,
        record_bytes: 1000,
        records_max: usize::MAX,
    };
    let (batch, batch_records) = build_batch(shape, 1);
    let mut plan = FetchPlan::new(FetchShape {
        topic: "raw".to_owned(),
        partitions: 1,
        fetch_bytes: FETCH_BYTES,
        batch_bytes: u32::try_from(batch.len())?,
        batch_records,
        batches: 64,
        consume: Consume::Copy,
        leaders: vec![0],
    })?;

    let run = closed(TRANSFER_BYTES / FETCH_BYTES as usize);
    cost(Kind::Source, Files::Nowhere, placement, |server| {
        generator::run(server.addr(), &mut plan, run)
    })
}

/// Returns the shape of a batch of at most `batch_bytes`.
const fn one_record(batch_bytes: usize) -> BatchShape {
    BatchShape { batch_bytes: 0, record_bytes: batch_bytes - BATCH_BYTES_MIN + 1, records_max: 1 }
}

/// Returns a closed loop with one request more than `requests`, so that it is never empty.
const fn closed(requests: usize) -> RunOptions {
    RunOptions { connections: 4, depth: 5, requests: requests as u64 + 1, pace: Pace::Closed }
}

/// Returns a baseline's CPU-seconds per GB of batches.
fn cost(
    kind: Kind,
    files: Files,
    placement: &Placement,
    run: impl FnOnce(&Server) -> Result<Outcome>,
) -> Result<f64> {
    let spec = Spec::Baseline { kind, serve: Loop::Epoll, files, fetch_bytes: FETCH_BYTES };
    let server = Server::start(&spec, placement)?;
    let before = meter::read(server.pid())?;
    let outcome = run(&server)?;
    Ok(meter::read(server.pid())?.since(before).cpu_ns as f64 / outcome.record_bytes.max(1) as f64)
}
