//! What is asked of a run, and what its threads share.

use std::path::PathBuf;

use millrace_engine::Codec;
use serde::{Deserialize, Serialize};

use super::content::{Content, Sizes};
use super::fault::Fault;
use super::headers::Headers;
use super::keys::Keys;
use super::schedule::{Arrivals, Step};
use super::stamp::STAMP_BYTES;

/// Bytes that may wait for the broker in one thread, by schedule. Kafka: `buffer.memory`, which is a producer's.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// What is asked of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// An existing topic; without one, a new one is made and deleted in the end.
    pub topic: Option<String>,
    /// Partitions of a new topic.
    pub partitions: i32,
    /// Replicas of a new topic; -1 is the broker's default.
    pub replicas: i16,
    /// Settings of a new topic.
    pub topic_configs: Vec<(String, String)>,
    /// Producers, each with a connection to every broker that leads a partition.
    pub producers: usize,
    /// Consumers in each group.
    pub consumers: usize,
    /// How often all records are read.
    pub groups: usize,
    /// When records are due.
    pub pace: Pace,
    /// How they arrive.
    pub arrivals: Arrivals,
    /// Seconds that do not count, before those that do.
    pub warmup_s: f64,
    /// Seconds that count.
    pub duration_s: f64,
    /// The most records in all, warm-up included.
    pub records_max: Option<u64>,
    /// What records hold.
    pub content: Content,
    /// How long they are.
    pub sizes: Sizes,
    /// Their keys.
    pub keys: Keys,
    /// Their headers.
    pub headers: Headers,
    /// How long a batch waits for more records, ms.
    pub linger_ms: f64,
    /// Bytes of a batch, at most.
    pub batch_bytes: usize,
    /// Requests that a connection has in flight, at most.
    pub in_flight: usize,
    /// The codec's name.
    pub codec: String,
    /// 0, 1 or -1.
    pub acks: i16,
    /// Threads that produce, and as many that consume.
    pub threads: usize,
    /// The share of the load after which the last group begins to read, from where the run began; 0 for at once.
    pub late: f64,
    /// Where nothing is written: whether reading begins at the end, and for how many seconds it waits there for more.
    pub reads_from_end: bool,
    /// See [`Self::reads_from_end`].
    pub patience_s: f64,
    /// Records of a producer's transaction, and how long it lasts at most, ms; with neither there are none.
    pub transaction_records: u64,
    /// See [`Self::transaction_records`].
    pub transaction_ms: f64,
    /// Bytes of a partition in one answer to a consumer, at most. Kafka: `max.partition.fetch.bytes`.
    pub partition_fetch_bytes: i32,
    /// Records that are left out of [`super::found::Found::settled`].
    pub warmup_records: u64,
    /// Seconds for which the load may be tried beforehand, until the target takes it evenly; 0 for not at all.
    pub until_stable_s: f64,
    /// What is done to the target after a third of the seconds that count.
    pub fault: Option<Fault>,
    /// Whether the target's system calls are counted, which costs it a little.
    pub counts_calls: bool,
}

/// When records are due.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Pace {
    /// By a schedule that nothing moves: the steps one after the other, the last one until the end.
    Open(Vec<Step>),
    /// As a recorded load came.
    Trace {
        /// The recording.
        path: PathBuf,
        /// How many times as fast.
        speed: f64,
    },
    /// As soon as the broker has taken others: nothing is due while it stands still.
    Closed,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            topic: None,
            partitions: 6,
            replicas: -1,
            topic_configs: Vec::new(),
            producers: 4,
            consumers: 1,
            groups: 1,
            pace: Pace::Open(vec![Step { rate: 10_000.0, seconds: f64::INFINITY }]),
            arrivals: Arrivals::Constant,
            warmup_s: 5.0,
            duration_s: 30.0,
            records_max: None,
            content: Content::Json,
            sizes: Sizes::Mix(vec![(1000, 1.0)]),
            keys: Keys { count: 0, skew: 0.0 },
            headers: Headers::default(),
            linger_ms: 5.0,
            batch_bytes: 16_384,
            in_flight: 5,
            codec: "none".to_owned(),
            acks: -1,
            threads: 1,
            late: 0.0,
            reads_from_end: false,
            patience_s: 0.0,
            transaction_records: 0,
            transaction_ms: 0.0,
            partition_fetch_bytes: 1 << 20,
            warmup_records: 0,
            until_stable_s: 0.0,
            fault: None,
            counts_calls: false,
        }
    }
}

impl Plan {
    /// Bytes in front of each record's content by which readers know it; without readers there are none.
    pub const fn stamp_bytes(&self) -> usize {
        if self.consumers > 0 { STAMP_BYTES } else { 0 }
    }

    /// Threads that produce: each has its share of the schedule, so it needs a producer.
    pub fn producing_threads(&self) -> usize {
        self.threads.min(self.producers)
    }

    /// Whether records are written in transactions.
    pub fn has_transactions(&self) -> bool {
        self.transaction_records > 0 || self.transaction_ms > 0.0
    }

    /// Records of a transaction, at most.
    pub const fn transaction_records_max(&self) -> u64 {
        if self.transaction_records > 0 { self.transaction_records } else { u64::MAX }
    }

    /// Bytes that may wait for the broker in a thread with so many producers.
    pub fn waiting_bytes_max(&self, producers: usize) -> usize {
        match self.pace {
            Pace::Open(_) | Pace::Trace { .. } => WAITING_BYTES_MAX,
            // One batch is filled while others are on their way.
            Pace::Closed => producers * (self.in_flight + 1) * self.batch_bytes.max(1024),
        }
    }

    /// Seconds of load, warm-up included.
    pub fn load_s(&self) -> f64 {
        self.warmup_s + self.duration_s
    }

    /// Whether a group begins to read long after the others, so that its latency says nothing.
    pub fn is_late(&self, group: usize) -> bool {
        self.late > 0.0 && group + 1 == self.groups
    }
}

/// The codec of this name.
pub fn codec_named(name: &str) -> Option<Codec> {
    [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd]
        .into_iter()
        .find(|codec| codec.name() == name)
}
