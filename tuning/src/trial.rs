//! Measures the cost of a workload on a temporary broker.
//!
//! The CPUs of a virtual machine change speed by up to half, independently and several times per
//! second, which exceeds the effect of most settings. A broker with the settings is therefore
//! measured against a twin without them. The two get the same CPUs and the same work in alternating
//! slices of a few milliseconds.

use std::path::Path;

use anyhow::{Result, anyhow};
use millrace_bench::client::Client;
use millrace_bench::load::{
    BatchShape, Connected, Consume, FetchPlan, FetchShape, Leader, Pace, ProducePlan, ProduceShape,
    RunOptions, build_batch,
};
use millrace_bench::meter;
use millrace_bench::server::{Place, Server, Spec};
use millrace_uring::sys;

use crate::verify::Cost;
use crate::workload::Workload;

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
    Trial::start(&spec(program, settings, 0), directory, workload, 1)?.turn()
}

/// Returns the [`Cost::of_both`] with the settings, relative to that without them. The arguments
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
    let (cpus, turns) = (sys::allowed_cpus(), turns_for(workload));
    let start = |settings: &[String]| {
        let shards = shards_of(settings).unwrap_or(default_shards);
        if usize::from(shards) < cpus.len() {
            sys::confine_thread(&cpus[1..])?;
        }
        Trial::start(&spec(program, settings, shards), directory, workload, turns)
    };
    let compare = |mut trials: [Trial; 2]| {
        sys::confine_thread(&cpus[..cpus.len().min(1)])?;
        let mut ratios = Vec::new();
        for turn in 0..=turns {
            let mut costs = [0.0; 2];
            for side in if turn % 2 == 0 { [0, 1] } else { [1, 0] } {
                costs[side] = trials[side].turn()?.of_both();
            }
            ratios.push(costs[0] / costs[1]);
        }
        // The first turn makes files and touches memory.
        Ok(middle_mean(&mut ratios[1..]))
    };
    // Threads, since their processors are not to be the caller's afterwards.
    std::thread::scope(|scope| {
        let ended = |_| anyhow!("a measurement thread panicked");
        let [with, without] = [settings, &[]].map(|settings| scope.spawn(move || start(settings)));
        let trials = [with.join().map_err(ended)??, without.join().map_err(ended)??];
        scope.spawn(move || compare(trials)).join().map_err(ended)?
    })
}

/// Turns that count. Each writes a batch to every partition at least, so with many and large ones there are fewer.
fn turns_for(workload: Workload) -> u32 {
    let turn_bytes = u64::from(workload.partitions) * u64::from(workload.batch_bytes);
    let turns = (u64::from(workload.written_mib.max(TURNS_MIB)) << 20) / turn_bytes.max(1);
    // Each of the two goes first as often as the other.
    u32::try_from(turns).map_or(TURNS_MAX, |turns| (turns / 2 * 2).clamp(2, TURNS_MAX))
}

/// The mean without the lowest and the highest quarter: a turn in which the machine stood still does not count.
fn middle_mean(ratios: &mut [f64]) -> f64 {
    ratios.sort_by(f64::total_cmp);
    let middle = &ratios[ratios.len() / 4..ratios.len() - ratios.len() / 4];
    middle.iter().sum::<f64>() / middle.len() as f64
}

fn shards_of(settings: &[String]) -> Option<u16> {
    settings.iter().find_map(|it| it.strip_prefix(SHARDS)?.parse().ok())
}

/// - `shards`: where the settings do not say; 0 leaves it to the broker.
fn spec(program: &Path, settings: &[String], shards: u16) -> Spec {
    Spec::Millrace {
        program: program.to_owned(),
        backend: "auto".to_owned(),
        shards: shards_of(settings).unwrap_or(shards),
        set: settings.iter().filter(|it| !it.starts_with(SHARDS)).cloned().collect(),
    }
}

/// A broker with its producer and its consumers.
struct Trial {
    produce: (ProducePlan, Connected<ProducePlan>),
    fetch: (FetchPlan, Connected<FetchPlan>),
    server: Server,
    consumers: usize,
    /// Batches that a turn writes, and reads.
    written: u64,
    read: u64,
}

impl Trial {
    /// - `turns`: so many do the workload's work between them.
    fn start(spec: &Spec, directory: &Path, workload: Workload, turns: u32) -> Result<Self> {
        let Workload { partitions, batch_bytes, record_bytes, reads, written_mib, .. } = workload;
        let server = Server::start(spec, &Place { dir: directory.to_owned(), server_cpu: None })?;
        let (topic, count) = (TOPIC.to_owned(), i32::try_from(partitions)?);
        // A batch of many small records comes out a little longer than was asked for.
        let limit = [("max.message.bytes".to_owned(), (2 * batch_bytes).max(1 << 20).to_string())];
        Client::connect(server.addr())?.create_topic(TOPIC, count, &limit)?;
        // As many records as there is room for: not each length can be had to the byte.
        let records_max = usize::try_from(batch_bytes / (record_bytes + RECORD_HEAD_BYTES))?.max(1);
        let record_bytes = usize::try_from(record_bytes)?;
        let batch = BatchShape { batch_bytes: 0, record_bytes, records_max };
        let (built, batch_records) = build_batch(batch, 1);
        let batch_bytes = u32::try_from(built.len())?;
        let acks = if workload.acks_all { -1 } else { 1 };
        let shape = ProduceShape { topic: topic.clone(), partitions: count, batch, acks };
        let batches = ((written_mib << 20) / batch_bytes).min(BATCHES_MAX * written_mib);
        let batches = batches.div_ceil(partitions * turns).max(1);
        let produce = ProducePlan::new(&shape)?;
        let fetch = FetchPlan::new(FetchShape {
            topic,
            partitions: count,
            fetch_bytes: batch_bytes,
            batch_bytes,
            batch_records,
            batches,
            consume: Consume::Copy,
            leaders: vec![0; usize::try_from(partitions)?],
        })?;
        let leaders = Leader::of_all(server.addr(), 1);
        let consumers = usize::try_from(workload.consumers)?;
        // One connection goes round all partitions in turn, so each gets the same.
        let producing = Connected::open(&leaders, &produce, 1)?;
        let fetching = Connected::open(&leaders, &fetch, consumers)?;
        let written = u64::from(batches) * u64::from(partitions);
        let (produce, fetch) = ((produce, producing), (fetch, fetching));
        Ok(Self { produce, fetch, server, consumers, written, read: written * u64::from(reads) })
    }

    /// Writes, and reads. Tells the cost for each MiB that was written.
    fn turn(&mut self) -> Result<Cost> {
        let run = |connections, requests| RunOptions {
            connections,
            depth: 4,
            requests,
            pace: Pace::Closed,
        };
        let before = meter::read(self.server.pid())?;
        let written = self.produce.1.run(&mut self.produce.0, run(1, self.written))?;
        let read = self.fetch.1.run(&mut self.fetch.0, run(self.consumers, self.read))?;
        let used = meter::read(self.server.pid())?.since(before);
        let mib = written.record_bytes as f64 / f64::from(1 << 20);
        let ms = |ns: u64| ns as f64 / 1e6 / mib;
        Ok(Cost { cpu: ms(used.cpu_ns), wall: ms(written.wall_ns + read.wall_ns) })
    }
}

const TOPIC: &str = "tune";
/// The most batches for each MiB that a measurement writes.
const BATCHES_MAX: u32 = 470;
/// What stands beside a record's value, about.
const RECORD_HEAD_BYTES: u32 = 10;
/// The most turns of a broker and its twin that count.
const TURNS_MAX: u32 = 12;
/// What they may write together though less was asked for, MiB.
const TURNS_MIB: u32 = 256;
/// The bench gives it to the broker by itself.
const SHARDS: &str = "millrace.shards=";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_are_fewer_where_each_has_to_write_much() {
        let usual = Workload::parse("").expect("a workload");
        let turns = |partitions, written_mib| {
            turns_for(Workload { partitions, batch_bytes: 1 << 20, written_mib, ..usual })
        };
        assert_eq!([6, 50, 1_000].map(|partitions| turns(partitions, 8)), [12, 4, 2]);
        assert_eq!(turns(50, 2_048), 12);
    }
}
