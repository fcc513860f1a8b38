//! Measures the cost of a workload on a temporary broker.
//!
//! The CPUs of a virtual machine change speed by up to half, independently and several times per
//! second, which exceeds the effect of most settings. A broker with the settings is therefore
//! measured against a twin without them. The two get the same CPUs and the same work in alternating
//! slices of a few milliseconds.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Result, anyhow};
use millrace_load::client::Client;
use millrace_load::generator::{
    BatchShape, Connected, Consume, FetchPlan, FetchShape, Leader, Pace, ProducePlan, ProduceShape,
    RunOptions, build_batch,
};
use millrace_load::meter;
use millrace_load::process::{ServerDir, ServerProcess, free_port, loopback, millrace_command};
use millrace_uring::sys;

use crate::verify::Cost;
use crate::workload::Workload;

const TOPIC: &str = "tune";
/// A measurement writes at most this many batches per requested MiB.
const BATCHES_MAX: u32 = 470;
/// The approximate size of a record without its value.
const RECORD_HEAD_BYTES: u32 = 10;
/// A comparison has at most this many measured rounds.
const ROUNDS_MAX: u32 = 12;
/// All rounds together may write this much, even if less was requested.
const ROUNDS_MIB: u32 = 256;
/// The benchmark's launcher passes this setting to the broker separately.
const SHARDS: &str = "millrace.shards=";
/// The shard count that lets the broker choose.
const AUTOMATIC_SHARDS: u16 = 0;

/// Starts a broker and returns the cost of one MiB of the workload. The broker is new, so its
/// sockets and files inherit the host's current settings.
///
/// - `program` is the `millrace` executable.
/// - `directory` is the parent of the broker's temporary log directory.
/// - `settings` are `name=value` overrides of the defaults.
pub fn broker_cost(
    program: &Path,
    directory: &Path,
    settings: &[String],
    workload: Workload,
) -> Result<Cost> {
    let broker = Broker::start(program, settings, AUTOMATIC_SHARDS, directory)?;
    let rounds = 1;
    Trial::start(broker, workload, rounds)?.round()
}

/// Returns the [`Cost::combined`] with the settings, relative to that without them. The arguments
/// are those of [`broker_cost`].
///
/// `default_shards` is the default shard count on this machine. It is passed in because a broker
/// that is kept off one CPU would compute a lower one.
pub fn cost_over_defaults(
    program: &Path,
    directory: &Path,
    settings: &[String],
    workload: Workload,
    default_shards: u16,
) -> Result<f64> {
    let cpus = sys::allowed_cpus();
    let rounds = rounds_for(workload);
    let start = |settings: &[String]| {
        let shards = shards_of(settings).unwrap_or(default_shards);
        // The broker inherits this thread's CPUs. If possible, the first is left to the load.
        if usize::from(shards) < cpus.len() {
            sys::confine_thread(&cpus[1..])?;
        }
        Trial::start(Broker::start(program, settings, shards, directory)?, workload, rounds)
    };

    let compare = |mut tuned: Trial, mut baseline: Trial| {
        // The load runs on the first CPU, and the brokers take turns at going first.
        sys::confine_thread(&cpus[..cpus.len().min(1)])?;
        let mut ratios = Vec::new();
        for round in 0..=rounds {
            let ratio = if round % 2 == 0 {
                let tuned_cost = tuned.round()?.combined();
                tuned_cost / baseline.round()?.combined()
            } else {
                let baseline_cost = baseline.round()?.combined();
                tuned.round()?.combined() / baseline_cost
            };
            ratios.push(ratio);
        }
        // The first round creates files and touches memory, so it is discarded.
        Ok(interquartile_mean(&mut ratios[1..]))
    };

    // Each step runs on its own thread, so that the caller keeps its CPU affinity.
    std::thread::scope(|scope| {
        let panicked = |_| anyhow!("a measurement thread panicked");
        let tuned = scope.spawn(move || start(settings));
        let baseline = scope.spawn(move || start(&[]));
        let tuned = tuned.join().map_err(panicked)??;
        let baseline = baseline.join().map_err(panicked)??;
        scope.spawn(move || compare(tuned, baseline)).join().map_err(panicked)?
    })
}

/// Returns the number of measured rounds. Each writes at least one batch to every partition, so
/// there are fewer with many partitions or large batches.
fn rounds_for(workload: Workload) -> u32 {
    let round_bytes = u64::from(workload.partitions) * u64::from(workload.batch_bytes);
    let rounds = (u64::from(workload.written_mib.max(ROUNDS_MIB)) << 20) / round_bytes.max(1);
    // The number is even, so that each broker goes first equally often.
    u32::try_from(rounds).map_or(ROUNDS_MAX, |rounds| (rounds / 2 * 2).clamp(2, ROUNDS_MAX))
}

/// Returns the mean without the lowest and the highest quarter, which ignores stalls of the machine.
fn interquartile_mean(ratios: &mut [f64]) -> f64 {
    ratios.sort_by(f64::total_cmp);
    let middle = &ratios[ratios.len() / 4..ratios.len() - ratios.len() / 4];
    middle.iter().sum::<f64>() / middle.len() as f64
}

fn shards_of(settings: &[String]) -> Option<u16> {
    settings.iter().find_map(|setting| setting.strip_prefix(SHARDS)?.parse().ok())
}

/// A temporary broker. The process is dropped before its directory.
struct Broker {
    process: ServerProcess,
    addr: SocketAddr,
    _dir: ServerDir,
}

impl Broker {
    /// Starts a broker under `directory`, and waits until it responds. `shards` applies unless the
    /// settings have a count; 0 lets the broker choose.
    fn start(program: &Path, settings: &[String], shards: u16, directory: &Path) -> Result<Self> {
        let dir = ServerDir::create(directory)?;
        let addr = loopback(free_port()?);
        let admin = loopback(free_port()?);

        let shards = shards_of(settings).unwrap_or(shards);
        let mut command = millrace_command(program, addr, admin, &dir);
        command.args(["--io-backend", "auto", "--shards", &shards.to_string()]);
        for setting in settings.iter().filter(|setting| !setting.starts_with(SHARDS)) {
            command.args(["--set", setting]);
        }

        let mut process = dir.spawn(&mut command, &[])?;
        process.await_response(addr, &dir)?;
        Ok(Self { process, addr, _dir: dir })
    }
}

/// A broker with its producer and its consumers.
struct Trial {
    produce: ProducePlan,
    producing: Connected<ProducePlan>,
    fetch: FetchPlan,
    fetching: Connected<FetchPlan>,
    broker: Broker,
    consumers: usize,
    /// The numbers of batches that one round writes and reads.
    written: u64,
    read: u64,
}

impl Trial {
    /// Creates the topic and connects the clients. The workload is divided into `rounds` parts.
    fn start(broker: Broker, workload: Workload, rounds: u32) -> Result<Self> {
        let Workload { partitions, batch_bytes, record_bytes, reads, written_mib, .. } = workload;
        let topic = TOPIC.to_owned();
        let partition_count = i32::try_from(partitions)?;
        // A batch of many small records is slightly larger than requested.
        let limit = [("max.message.bytes".to_owned(), (2 * batch_bytes).max(1 << 20).to_string())];
        Client::connect(broker.addr)?.create_topic(TOPIC, partition_count, &limit)?;

        // A batch cannot have every exact size, so it gets as many records as fit.
        let records_max = usize::try_from(batch_bytes / (record_bytes + RECORD_HEAD_BYTES))?.max(1);
        let record_bytes = usize::try_from(record_bytes)?;
        let batch = BatchShape { batch_bytes: 0, record_bytes, records_max };
        let (built, batch_records) = build_batch(batch, 1);
        let batch_bytes = u32::try_from(built.len())?;
        let acks = if workload.acks_all { -1 } else { 1 };
        let shape = ProduceShape { topic: topic.clone(), partitions: partition_count, batch, acks };

        // Small batches write less than `written_mib`, because their number per MiB is capped.
        let total_batches = ((written_mib << 20) / batch_bytes).min(BATCHES_MAX * written_mib);
        // Each round writes this many batches to each partition.
        let batches = total_batches.div_ceil(partitions * rounds).max(1);
        let produce = ProducePlan::new(&shape)?;
        let fetch = FetchPlan::new(FetchShape {
            topic,
            partitions: partition_count,
            fetch_bytes: batch_bytes,
            batch_bytes,
            batch_records,
            batches,
            consume: Consume::Copy,
            leaders: vec![0; usize::try_from(partitions)?],
        })?;

        let leaders = Leader::of_all(broker.addr, 1);
        let consumers = usize::try_from(workload.consumers)?;
        // A single connection rotates over the partitions, so each gets the same number of batches.
        let producing = Connected::open(&leaders, &produce, 1)?;
        let fetching = Connected::open(&leaders, &fetch, consumers)?;

        let written = u64::from(batches) * u64::from(partitions);
        let read = written * u64::from(reads);
        Ok(Self { produce, producing, fetch, fetching, broker, consumers, written, read })
    }

    /// Produces and fetches one part of the workload. Returns the cost per MiB written.
    fn round(&mut self) -> Result<Cost> {
        let run = |connections, requests| RunOptions {
            connections,
            depth: 4,
            requests,
            pace: Pace::Closed,
        };

        let before = meter::read(self.broker.process.pid())?;
        let written = self.producing.run(&mut self.produce, run(1, self.written))?;
        let read = self.fetching.run(&mut self.fetch, run(self.consumers, self.read))?;
        let used = meter::read(self.broker.process.pid())?.since(before);

        let mib = written.record_bytes as f64 / f64::from(1 << 20);
        let ms = |ns: u64| ns as f64 / 1e6 / mib;
        Ok(Cost { cpu: ms(used.cpu_ns), wall: ms(written.wall_ns + read.wall_ns) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_rounds_reduce_the_round_count() {
        let usual = Workload::parse("").expect("a workload");
        let rounds = |partitions, written_mib| {
            rounds_for(Workload { partitions, batch_bytes: 1 << 20, written_mib, ..usual })
        };
        // Rounds of 6, 50 and 1,000 MiB share at least 256 MiB. The count is even and from 2 to 12.
        assert_eq!([6, 50, 1_000].map(|partitions| rounds(partitions, 8)), [12, 4, 2]);
        assert_eq!(rounds(50, 2_048), 12);
    }
}
