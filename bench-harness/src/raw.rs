//! The raw limit of a workload: the CPU cost of the baselines for the same batches in a closed
//! loop.
//!
//! `sink-co` receives and writes the batches, and `source` sends as many bytes for each consumer
//! group. A broker that is sometimes idle pays for each wake-up and stays well above this limit.

use anyhow::Result;

use crate::baseline::{Files, Kind, Loop};
use crate::load::{
    self, BatchShape, Consume, FetchPlan, FetchShape, Outcome, Pace, ProducePlan, ProduceShape,
    RunOptions, build_batch,
};
use crate::run::found::Found;
use crate::server::{Place, Server, Spec};
use crate::{canary, meter};

/// What is moved for it, bytes, in so many requests at most.
const MOVED_BYTES: usize = 64 << 20;
const REQUESTS_MAX: usize = 50_000;
/// Of a batch with one empty record, and a little more.
const BATCH_BYTES_MIN: usize = 80;
const FETCH_BYTES: u32 = 1 << 20;

/// Returns the baselines' CPU-seconds per GB of a run's keys and values, or `None` if it produced
/// nothing.
pub fn cpu_s_per_gb(found: &Found, place: &Place) -> Result<Option<f64>> {
    let counts = &found.totals;
    if counts.batches == 0 || counts.acknowledged_bytes == 0 {
        return Ok(None);
    }
    let batch_bytes = usize::try_from(counts.batch_bytes / counts.batches)?.max(BATCH_BYTES_MIN);
    let reads = if found.plan.consumers > 0 { found.plan.groups } else { 0 };
    let moved = written(batch_bytes, place)? + reads as f64 * read(place)?;
    Ok(Some(moved * counts.batch_bytes as f64 / counts.acknowledged_bytes as f64))
}

fn written(batch_bytes: usize, place: &Place) -> Result<f64> {
    let batch = one_record(batch_bytes);
    let shape = ProduceShape { topic: "raw".to_owned(), partitions: 1, batch, acks: 1 };
    let mut plan = ProducePlan::new(&shape)?;
    let run = closed((MOVED_BYTES / batch_bytes).min(REQUESTS_MAX));
    canary::warm_up(&place.dir, MOVED_BYTES)?;
    cost(Kind::SinkCo, Files::Fresh, place, |server| load::run(server.addr(), &mut plan, run))
}

fn read(place: &Place) -> Result<f64> {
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
    let run = closed(MOVED_BYTES / FETCH_BYTES as usize);
    cost(Kind::Source, Files::Nowhere, place, |server| load::run(server.addr(), &mut plan, run))
}

/// A batch of about so many bytes, and no more.
const fn one_record(batch_bytes: usize) -> BatchShape {
    BatchShape { batch_bytes: 0, record_bytes: batch_bytes - BATCH_BYTES_MIN + 1, records_max: 1 }
}

const fn closed(requests: usize) -> RunOptions {
    RunOptions { connections: 4, depth: 5, requests: requests as u64 + 1, pace: Pace::Closed }
}

/// CPU-seconds for a GB of batches.
fn cost(
    kind: Kind,
    files: Files,
    place: &Place,
    run: impl FnOnce(&Server) -> Result<Outcome>,
) -> Result<f64> {
    let spec = Spec::Baseline { kind, serve: Loop::Epoll, files, fetch_bytes: FETCH_BYTES };
    let server = Server::start(&spec, place)?;
    let before = meter::read(server.pid())?;
    let outcome = run(&server)?;
    Ok(meter::read(server.pid())?.since(before).cpu_ns as f64 / outcome.record_bytes.max(1) as f64)
}
