//! The named benchmark suites and their goals.

mod backfill;
mod budgets;
mod compaction;
mod failover;
mod groups;
mod idle;
mod latency;
mod mirror;
mod overload;
mod partitions;
mod replicas;
mod returning;
mod round_trips;
mod sessions;
mod shards;
mod start;
mod stutter;
mod synced;
mod tier;
mod transactions;
mod trio;

pub use backfill::{BackfillOptions, backfill};
pub use budgets::{Case, Cost, Costs, cost_figures, costs, over_budget};
pub use compaction::{
    CompactionOptions, CompactionResult, UNBOUNDED, compaction_figures, compaction_quiet,
    compaction_under_load,
};
pub use failover::failover;
pub use groups::{GROUP_LOAD_SETTINGS, GroupLoadOptions, group_load};
pub use idle::{IdleOptions, idle};
pub use latency::{LatencyOptions, LatencyResult, latency, latency_figures};
pub use mirror::{MirrorOptions, mirror};
pub use overload::{OverloadOptions, OverloadResult, OverloadRun, OverloadStep, overload};
pub use partitions::{PartitionsOptions, partitions};
pub use replicas::{ReplicasOptions, replicas};
pub use returning::{ReturningOptions, returning};
pub use round_trips::{RoundTripsOptions, round_trips};
pub use sessions::{SessionsOptions, sessions};
pub use shards::{ShardsOptions, shards};
pub use start::{StartOptions, start};
pub use stutter::{draw_stutter, stutter, stutter_figures};
pub use synced::{SyncedOptions, synced};
pub use tier::{TierOptions, tier};
pub use transactions::{TransactionsOptions, transactions};
pub use trio::Trio;

use anyhow::Result;
use clap::ValueEnum;
use millrace_load::generator::{BatchShape, Chatter, Consume, Pace, RunOptions};

use crate::baseline::{Files, Kind, Loop};
use crate::compare::{SuiteResult, Workload, compare};
use crate::rounds::Rounds;
use crate::server::{Placement, Spec, value_name};

/// A named comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Suite {
    /// Produce, 1 MiB batches, against `crcsink`.
    #[value(name = "produce-1m")]
    Produce1m,
    /// Produce, 64 KiB batches, against `crcsink`.
    #[value(name = "produce-64k")]
    Produce64k,
    /// Produce, one 200-byte record per request, 64 connections, against `sink`.
    Small,
    /// Fetch, 64 KiB, discarding consumer, against `source`.
    #[value(name = "fetch-64k")]
    Fetch64k,
    /// Fetch, 1 MiB, discarding consumer, against `source`.
    #[value(name = "fetch-1m")]
    Fetch1m,
    /// Fetch, 1 MiB, copying consumer, against `source`.
    #[value(name = "fetch-1m-copy")]
    Fetch1mCopy,
    /// Heartbeats of 64 groups.
    Heartbeats,
    /// Metadata of a topic with 16 partitions, 64 connections.
    Metadata,
    /// Empty fetches that wait 2 ms, 512 connections.
    LongPolls,
    /// Produce, 1,000 B records in 256 KiB batches, 6 partitions, against Kafka.
    #[value(name = "kafka-produce-1000")]
    KafkaProduce1000,
    /// Produce, 100 B records in 128 KiB batches, 6 partitions, against Kafka.
    #[value(name = "kafka-produce-100")]
    KafkaProduce100,
    /// Produce, one 200 B record per request, against Kafka.
    #[value(name = "kafka-small")]
    KafkaSmall,
    /// Fetch, 1,000 B records, 1 MiB, 6 partitions, against Kafka.
    #[value(name = "kafka-fetch-1000")]
    KafkaFetch1000,
    /// Fetch, 100 B records, 1 MiB, 6 partitions, against Kafka.
    #[value(name = "kafka-fetch-100")]
    KafkaFetch100,
}

/// The suites that do not need Kafka.
pub const BASELINE_SUITES: [Suite; 6] = [
    Suite::Produce1m,
    Suite::Produce64k,
    Suite::Small,
    Suite::Fetch64k,
    Suite::Fetch1m,
    Suite::Fetch1mCopy,
];

/// The suites that compare with Kafka.
pub const KAFKA_SUITES: [Suite; 5] = [
    Suite::KafkaProduce1000,
    Suite::KafkaProduce100,
    Suite::KafkaSmall,
    Suite::KafkaFetch1000,
    Suite::KafkaFetch100,
];

/// The parameters for running a suite.
#[derive(Clone, Debug)]
pub struct SuiteOptions {
    /// The brokers to compare.
    pub brokers: Vec<Spec>,
    /// The number of measured rounds.
    pub rounds: usize,
    /// The number of discarded warm-up rounds, at least one.
    pub warmup: usize,
    /// A factor for the amount of work. With 1.0, a run appends about 130 MB, so it ends before the
    /// hypervisor reclaims the pages that were warmed for it.
    pub scale: f64,
    /// The directory and CPU for the servers.
    pub placement: Placement,
}

const KIB: usize = 1024;
const MIB: usize = 1024 * 1024;

/// Returns the shape of a batch of exactly `batch_bytes`, filled with values of `record_bytes`.
fn records(batch_bytes: usize, record_bytes: usize) -> BatchShape {
    BatchShape { batch_bytes, record_bytes, records_max: usize::MAX }
}

fn baseline(kind: Kind, serve: Loop, files: Files, fetch_bytes: u32) -> Spec {
    Spec::Baseline { kind, serve, files, fetch_bytes }
}

/// Returns the number of requests in a run at this scale.
#[allow(clippy::cast_possible_truncation, reason = "counts of requests are far below 2^52")]
fn scaled(requests: u64, scale: f64) -> u64 {
    ((requests as f64 * scale) as u64).max(16)
}

struct Recipe {
    workload: Workload,
    baselines: Vec<Spec>,
    description: &'static str,
    goal: &'static str,
}

/// The number of produce requests in flight per connection, as in Kafka's producer.
const PRODUCE_DEPTH: usize = 5;

fn produce(batch: BatchShape, partitions: i32, connections: usize, requests: u64) -> Workload {
    let run = RunOptions { connections, depth: PRODUCE_DEPTH, requests, pace: Pace::Closed };
    Workload::Produce { batch, partitions, acks: 1, run }
}

/// Returns a closed loop of fetches, with one in flight per connection.
fn fetch(
    batch: BatchShape,
    partitions: i32,
    fetch_bytes: u32,
    consume: Consume,
    connections: usize,
    requests: u64,
) -> Workload {
    // The partitions hold 256 MiB in total, which stays in the page cache.
    let batches = (256 * MIB / batch.batch_bytes) / usize::try_from(partitions).unwrap_or(1);
    let batches = u32::try_from(batches).unwrap_or(1);
    let run = RunOptions { connections, depth: 1, requests, pace: Pace::Closed };
    Workload::Fetch { batch, partitions, batches, fetch_bytes, consume, run }
}

fn chatter(kind: Chatter, connections: usize, scale: f64, description: &'static str) -> Recipe {
    let run =
        RunOptions { connections, depth: 1, requests: scaled(40_000, scale), pace: Pace::Closed };
    let workload = Workload::Chatter { kind, run };
    Recipe {
        workload,
        baselines: Vec::new(),
        description,
        goal: "the same cost with any number of shards",
    }
}

/// The baselines of a bulk produce suite.
fn crcsinks() -> Vec<Spec> {
    vec![
        Spec::epoll_baseline(Kind::Crcsink, Files::Recycled),
        Spec::epoll_baseline(Kind::Crcsink, Files::Fresh),
        Spec::epoll_baseline(Kind::Crcsink, Files::Renamed),
        baseline(Kind::Crcsink, Loop::Threads, Files::Fresh, 0),
    ]
}

/// Returns the workload, the baselines and the goal of a suite. `scale` multiplies its requests.
fn recipe(suite: Suite, scale: f64) -> Recipe {
    let source = |bytes| {
        vec![
            baseline(Kind::Source, Loop::Epoll, Files::Nowhere, bytes),
            baseline(Kind::Source, Loop::Threads, Files::Nowhere, bytes),
        ]
    };
    let small_fetch = 64 << 10;
    let large_fetch = 1 << 20;
    let small_record = 100;
    let large_record = 1000;
    let requests = |count| scaled(count, scale);

    let bulk_produce = |batch, requests| {
        let partitions = 1;
        let connections = 1;
        produce(batch, partitions, connections, requests)
    };
    let bulk_fetch = |fetch_bytes, consume, requests| {
        let batch = records(64 * KIB, large_record);
        let partitions = 4;
        let connections = 16;
        fetch(batch, partitions, fetch_bytes, consume, connections, requests)
    };
    let kafka_partitions = 6;
    let kafka_produce = |batch, requests| {
        let connections = 1;
        produce(batch, kafka_partitions, connections, requests)
    };
    let kafka_fetch = |batch| {
        let connections = 6;
        fetch(batch, kafka_partitions, large_fetch, Consume::Discard, connections, requests(4_000))
    };

    match suite {
        Suite::Produce1m => Recipe {
            workload: bulk_produce(records(MIB, large_record), requests(128)),
            baselines: crcsinks(),
            description: "produce, 1 MiB batches, 1 connection, 5 in flight, 1 partition, acks=1",
            goal: "crcsink / millrace >= 0.90",
        },
        Suite::Produce64k => Recipe {
            workload: bulk_produce(records(64 * KIB, large_record), requests(2_048)),
            baselines: crcsinks(),
            description: "produce, 64 KiB batches, 1 connection, 5 in flight, 1 partition, acks=1",
            goal: "crcsink / millrace >= 0.80",
        },
        Suite::Small | Suite::KafkaSmall => Recipe {
            workload: {
                let batch = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 1 };
                let partitions = 16;
                let connections = 64;
                produce(batch, partitions, connections, requests(150_000))
            },
            baselines: vec![
                Spec::epoll_baseline(Kind::Sink, Files::Recycled),
                Spec::epoll_baseline(Kind::Sink, Files::Fresh),
                Spec::epoll_baseline(Kind::SinkCo, Files::Recycled),
            ],
            description: "produce, one 200 B record per request, 64 connections, 5 in flight, 16 partitions",
            goal: "sink / millrace >= 1.2, at most 0.15 system calls per request",
        },
        Suite::Fetch64k => Recipe {
            workload: bulk_fetch(small_fetch, Consume::Discard, requests(40_000)),
            baselines: source(small_fetch),
            description: "fetch, 64 KiB, 16 connections, discarding consumer",
            goal: "source / millrace >= 0.95",
        },
        Suite::Fetch1m => Recipe {
            workload: bulk_fetch(large_fetch, Consume::Discard, requests(4_000)),
            baselines: source(large_fetch),
            description: "fetch, 1 MiB, 16 connections, discarding consumer",
            goal: "source / millrace >= 0.95",
        },
        Suite::Fetch1mCopy => Recipe {
            workload: bulk_fetch(large_fetch, Consume::Copy, requests(4_000)),
            baselines: source(large_fetch),
            description: "fetch, 1 MiB, 16 connections, copying consumer",
            goal: "source / millrace >= 0.95",
        },
        Suite::Heartbeats => chatter(Chatter::Heartbeats, 64, scale, "heartbeats of 64 groups"),
        Suite::Metadata => chatter(Chatter::Metadata, 64, scale, "metadata, 64 connections"),
        Suite::LongPolls => chatter(Chatter::LongPolls, 512, scale, "long polls, 512 connections"),
        Suite::KafkaProduce1000 => Recipe {
            workload: kafka_produce(records(256 * KIB, large_record), requests(512)),
            baselines: vec![Spec::epoll_baseline(Kind::Crcsink, Files::Fresh)],
            description: "produce, 1,000 B records, 256 KiB batches, 6 partitions, 1 connection, acks=1",
            goal: "CPU-s per GB at most a fifth of Kafka's",
        },
        Suite::KafkaProduce100 => Recipe {
            workload: kafka_produce(records(128 * KIB, small_record), requests(1_024)),
            baselines: vec![Spec::epoll_baseline(Kind::Crcsink, Files::Fresh)],
            description: "produce, 100 B records, 128 KiB batches, 6 partitions, 1 connection, acks=1",
            goal: "CPU-s per GB at most a fifth of Kafka's",
        },
        Suite::KafkaFetch1000 => Recipe {
            workload: kafka_fetch(records(256 * KIB, large_record)),
            baselines: source(large_fetch),
            description: "fetch, 1,000 B records, 1 MiB, 6 partitions, 6 connections",
            goal: "comparison with Kafka",
        },
        Suite::KafkaFetch100 => Recipe {
            workload: kafka_fetch(records(128 * KIB, small_record)),
            baselines: source(large_fetch),
            description: "fetch, 100 B records, 1 MiB, 6 partitions, 6 connections",
            goal: "comparison with Kafka",
        },
    }
}

/// Runs one suite.
pub fn run(suite: Suite, options: &SuiteOptions) -> Result<SuiteResult> {
    let recipe = recipe(suite, options.scale);
    let mut specs = recipe.baselines;
    specs.extend(options.brokers.iter().cloned());

    let name = value_name(&suite);
    let rounds = Rounds { warmup: options.warmup, measured: options.rounds };
    let arms = compare(&specs, &recipe.workload, rounds, &options.placement, &name)?;
    Ok(SuiteResult {
        name,
        workload: recipe.description.to_owned(),
        goal: recipe.goal.to_owned(),
        arms,
    })
}
