//! The parameters of a run.

pub mod content;
pub mod fault;
pub mod headers;
pub mod keys;
pub mod schedule;
pub mod stamp;
pub mod trace;

use std::path::PathBuf;

use millrace_engine::Codec;
use serde::{Deserialize, Serialize};

use self::content::{Content, Sizes};
use self::fault::Fault;
use self::headers::Headers;
use self::keys::Keys;
use self::schedule::{Arrivals, Step};
use self::stamp::STAMP_BYTES;

/// The send buffer limit of one thread in an open loop, like Kafka's `buffer.memory`.
const WAITING_BYTES_MAX: usize = 64 << 20;
/// The most stock producers and consumers of a run, each of which is a process.
const STOCK_CLIENTS_MAX: usize = 16;

/// The parameters of the run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Plan {
    /// The topic to use. Without one, a temporary topic is created and deleted.
    pub topic: Option<String>,
    /// The number of partitions of a new topic.
    pub partitions: i32,
    /// The replication factor of a new topic, or -1 for the broker's default.
    pub replicas: i16,
    /// The settings of a new topic.
    pub topic_configs: Vec<(String, String)>,
    /// The number of producers. Each connects to every partition leader.
    pub producers: usize,
    /// The number of consumers per group.
    pub consumers: usize,
    /// The number of consumer groups. Each reads every record.
    pub groups: usize,
    /// The timing of the records.
    pub pace: Pace,
    /// The arrival pattern of records.
    pub arrivals: Arrivals,
    /// The warm-up time before the measurement.
    pub warmup_s: f64,
    /// The measured time, excluding the warm-up.
    pub duration_s: f64,
    /// The maximum number of records, including the warm-up.
    pub records_max: Option<u64>,
    /// The kind of record content.
    pub content: Content,
    /// The distribution of value sizes.
    pub sizes: Sizes,
    /// The distribution of keys.
    pub keys: Keys,
    /// The headers of each record.
    pub headers: Headers,
    /// How long a batch waits for more records.
    pub linger_ms: f64,
    /// The maximum batch size.
    pub batch_bytes: usize,
    /// The maximum number of requests in flight per connection.
    pub in_flight: usize,
    /// The name of the compression codec.
    pub codec: String,
    /// The acks setting: 0, 1 or -1 (all).
    pub acks: i16,
    /// The number of producer threads, and of consumer threads.
    pub threads: usize,
    /// Whether those threads request real-time priority, so that a local broker cannot delay them.
    pub is_realtime: bool,
    /// The number of unread records at which producers for RabbitMQ and Pulsar wait. Their consumers
    /// have a fixed window, so unlike a Kafka consumer they do not read more at once when they lag.
    pub unread_max: Option<u64>,
    /// The fraction of the run after which the last group starts reading from the run's first
    /// record. With 0, it starts immediately.
    pub late: f64,
    /// Whether a run without producers starts reading at the log end.
    pub reads_from_end: bool,
    /// How long a run without producers waits for more records at the log end.
    #[serde(rename = "patience_s")]
    pub idle_timeout_s: f64,
    /// The maximum number of records per transaction. If this and [`Self::transaction_ms`] are 0,
    /// transactions are not used.
    pub transaction_records: u64,
    /// The maximum duration of a transaction.
    pub transaction_ms: f64,
    /// The maximum bytes per partition in a fetch response, like Kafka's
    /// `max.partition.fetch.bytes`.
    pub partition_fetch_bytes: i32,
    /// The number of initial records that the steady-state latency excludes.
    pub warmup_records: u64,
    /// The maximum time spent waiting for a steady state before the run. 0 skips this.
    pub until_stable_s: f64,
    /// A fault that is injected after a third of the measured time.
    pub fault: Option<Fault>,
    /// Whether to count the target's system calls, which slows it slightly.
    pub counts_calls: bool,
    /// The client library that generates the load.
    pub client: Client,
    /// How the built-in consumers get their partitions.
    pub assignment: AssignmentMode,
    /// The ID of the only group. Without one, temporary groups are used.
    pub group_id: Option<String>,
    /// The number of cores that the target is limited to during the load.
    pub cpu_quota: Option<f64>,
    /// Whether each producer writes its records without keys to one partition only.
    pub pins_producers: bool,
    /// The maximum time for a JVM's warm-up. 0 skips it.
    pub jvm_warmup_s: f64,
    /// Makes the built-in producers act as log shippers with this partitioner. Every generated line
    /// is then new, and each burst comes from one producer.
    pub shippers: Option<Partitioner>,
    /// The number of temporary topics. They share the partitions, the producers and each group's
    /// consumers, and each client uses one of them.
    pub topics: usize,
    /// The unread bytes per partition at which the built-in producers of a closed loop wait. On a
    /// saturated link, they would otherwise starve the consumers.
    pub backlog_bytes_max: Option<u64>,
}

/// How a log shipper chooses the partition of a record without a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Partitioner {
    /// The partition changes after each batch.
    Sticky,
    /// Each record goes to a random partition.
    Random,
}

/// The client library that generates the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Client {
    /// This program's own producers and consumers.
    BuiltIn,
    /// kafka-producer-perf-test and kafka-consumer-perf-test.
    Java,
    /// librdkafka, through its Python binding.
    Librdkafka,
}

impl Client {
    /// Returns the name used on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::BuiltIn => "built-in",
            Self::Java => "java",
            Self::Librdkafka => "librdkafka",
        }
    }
}

/// How consumers get their partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignmentMode {
    /// The partitions are divided in advance, and no offsets are committed.
    Manual,
    /// The consumers join a consumer group and commit their offsets.
    Group,
    /// The consumers join a share group, compete for records and acknowledge each.
    Share,
}

/// The timing of the records.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Pace {
    /// An open loop that runs the steps in order, and the last one until the end.
    Open(Vec<Step>),
    /// The playback of a recorded trace.
    Trace {
        /// The trace file.
        path: PathBuf,
        /// The playback speed factor.
        speed: f64,
    },
    /// A closed loop, which sends as fast as the broker responds and schedules nothing during a
    /// stall.
    Closed,
}

impl Pace {
    /// Returns an open loop at `rate` records per second.
    pub fn constant(rate: f64) -> Self {
        Self::Open(vec![Step { rate, seconds: f64::INFINITY }])
    }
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
            pace: Pace::constant(10_000.0),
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
            is_realtime: false,
            unread_max: None,
            late: 0.0,
            reads_from_end: false,
            idle_timeout_s: 0.0,
            transaction_records: 0,
            transaction_ms: 0.0,
            partition_fetch_bytes: 1 << 20,
            warmup_records: 0,
            until_stable_s: 0.0,
            fault: None,
            counts_calls: false,
            client: Client::BuiltIn,
            assignment: AssignmentMode::Manual,
            group_id: None,
            cpu_quota: None,
            pins_producers: false,
            jvm_warmup_s: 300.0,
            shippers: None,
            topics: 1,
            backlog_bytes_max: None,
        }
    }
}

impl Plan {
    /// Returns whether the consumers use the group protocol.
    pub fn joins_groups(&self) -> bool {
        self.assignment == AssignmentMode::Group
            || self.has_stock_clients()
            || self.fault == Some(Fault::Rebalance)
    }

    /// Returns whether the consumers compete for the records of a partition.
    pub fn is_queue(&self) -> bool {
        self.assignment == AssignmentMode::Share && self.consumers > 0
    }

    /// Returns the group of each consumer and its number in that group.
    pub fn members(&self) -> impl Iterator<Item = (usize, usize)> {
        (0..self.groups).flat_map(|group| (0..self.consumers).map(move |index| (group, index)))
    }

    /// Returns the number of consecutive records that one producer of a thread creates.
    pub fn records_per_flush(&self) -> u64 {
        match (self.shippers, self.arrivals) {
            (Some(_), Arrivals::Bursts(count)) => count.max(1).into(),
            _ => 1,
        }
    }

    /// Returns the rate of an open loop with one step.
    pub fn constant_rate(&self) -> Option<f64> {
        let Pace::Open(steps) = &self.pace else { return None };
        match steps[..] {
            [Step { rate, .. }] if rate > 0.0 => Some(rate),
            _ => None,
        }
    }

    /// Returns whether the load comes from stock clients, which are Kafka's Java tools and
    /// librdkafka.
    pub fn has_stock_clients(&self) -> bool {
        self.client != Client::BuiltIn
    }

    /// Returns a feature of the plan that its client does not support, if any.
    pub fn client_lacks(&self) -> Option<&'static str> {
        if !self.has_stock_clients() {
            return None;
        }

        let is_steady = self.constant_rate().is_some() && self.arrivals == Arrivals::Constant;
        let processes = self.producers + self.groups * self.consumers;
        let supports_content = if self.sizes == Sizes::Lines {
            !matches!(self.content, Content::Random | Content::Whole(_))
        } else {
            matches!(self.content, Content::Json | Content::Random)
        };

        let lacking = [
            (processes > STOCK_CLIENTS_MAX, "more than 16 stock producers and consumers"),
            (self.is_queue(), "stock clients in a share group"),
            (self.topic.is_some(), "stock clients with --topic"),
            (!is_steady && self.pace != Pace::Closed, "stock clients at a varying rate"),
            (
                self.sizes.bounds().is_some_and(|(min, max)| min != max),
                "stock clients with varying sizes",
            ),
            (
                !supports_content,
                "stock clients with this combination of --content and --record-size",
            ),
            (self.pins_producers, "stock clients with --pin-producers"),
            (self.keys.count > 0 || self.headers.count > 0, "stock clients with keys or headers"),
            (self.has_transactions(), "stock clients with transactions"),
            (self.records_max.is_some(), "stock clients with --records"),
            (self.late > 0.0, "stock clients with a late group"),
            (self.fault.is_some(), "stock clients with a fault"),
        ];
        lacking.into_iter().find_map(|(is_requested, feature)| is_requested.then_some(feature))
    }

    /// Returns the size of the stamp that precedes each record's content, which is 0 without
    /// consumers, with stock clients and if the batches are stamped instead.
    pub fn stamp_bytes(&self) -> usize {
        if self.is_verified() && !self.stamps_batches() { STAMP_BYTES } else { 0 }
    }

    /// Returns whether only the first record of each batch has a stamp, so that the lines of a log
    /// stay as they are. A share consumer may get a part of a batch, which it could not verify.
    pub fn stamps_batches(&self) -> bool {
        let sends_log = matches!(self.content, Content::File(_)) && self.sizes == Sizes::Lines;
        self.is_verified() && sends_log && !self.is_queue()
    }

    fn is_verified(&self) -> bool {
        self.consumers > 0 && !self.has_stock_clients()
    }

    /// Returns whether the plan's clients can divide their work among several [`Self::topics`].
    pub fn supports_several_topics(&self) -> bool {
        self.topic.is_none() && !self.has_stock_clients() && !self.is_queue()
    }

    /// Returns the number of producer threads. Each has a share of the schedule, so it needs at
    /// least one producer.
    pub fn producing_threads(&self) -> usize {
        self.threads.min(self.producers)
    }

    /// Returns whether the run uses transactions.
    pub fn has_transactions(&self) -> bool {
        self.transaction_records > 0 || self.transaction_ms > 0.0
    }

    /// Returns the maximum number of records per transaction.
    pub const fn transaction_records_max(&self) -> u64 {
        if self.transaction_records > 0 { self.transaction_records } else { u64::MAX }
    }

    /// Returns the send buffer limit of a thread with `producers` producers.
    pub fn waiting_bytes_max(&self, producers: usize) -> usize {
        match self.pace {
            Pace::Open(_) | Pace::Trace { .. } => WAITING_BYTES_MAX,
            Pace::Closed => {
                let batch_bytes = producers * self.batch_bytes.max(1024);
                // Without room for all open batches, the producers would only wait for the linger.
                let open_bytes = self.open_batches().saturating_mul(batch_bytes);
                self.in_flight * batch_bytes + open_bytes.min(WAITING_BYTES_MAX).max(batch_bytes)
            }
        }
    }

    /// Returns how many batches a producer fills at a time: one for each partition that its keys reach.
    fn open_batches(&self) -> usize {
        let partitions = self.partitions.unsigned_abs() as usize / self.topics.max(1);
        let keys = usize::try_from(self.keys.count).unwrap_or(usize::MAX);
        keys.min(partitions).max(1)
    }

    /// Returns the duration of the load, including the warm-up.
    pub fn load_s(&self) -> f64 {
        self.warmup_s + self.duration_s
    }

    /// Returns whether a group starts late, which makes its latency meaningless.
    pub fn is_late(&self, group: usize) -> bool {
        self.late > 0.0 && group + 1 == self.groups
    }
}

/// Returns the codec with this name.
pub fn codec_named(name: &str) -> Option<Codec> {
    [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd]
        .into_iter()
        .find(|codec| codec.name() == name)
}
