//! The named workloads.
//!
//! Except in [`FIXED`], [`FLEET`] and `CAPACITY`, rates scale with the number of CPUs, so that a laptop and a
//! server are both busy without being overloaded.
//! The rate of a published benchmark is divided by the number of CPUs of its brokers.

use serde::{Deserialize, Serialize};

use crate::plan::content::{Content, Sizes};
use crate::plan::fault::Fault;
use crate::plan::keys::Keys;
use crate::plan::schedule::Arrivals;
use crate::plan::{AssignmentMode, Client, Pace, Partitioner, Plan};

/// A plan with its name and description.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Load {
    /// The name of the workload.
    pub name: String,
    /// A short description of what the workload measures.
    #[serde(rename = "why")]
    pub description: String,
    /// The parameters of each run.
    pub plan: Plan,
}

/// A named workload.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The name of the workload.
    pub name: &'static str,
    /// A description of what the workload measures and where it comes from.
    pub description: &'static str,
    /// Builds the plan for this number of CPUs.
    plan: fn(f64) -> Plan,
}

impl Workload {
    /// Returns the workload for a machine with `cpus` CPUs.
    pub fn load(&self, cpus: usize) -> Load {
        let plan = (self.plan)(cpus.max(1) as f64);
        Load { name: self.name.to_owned(), description: self.description.to_owned(), plan }
    }
}

/// Returns the workload with this name.
pub fn named(name: &str) -> Option<Workload> {
    listed().find(|workload| workload.name == name)
}

/// Returns every named workload.
pub fn listed() -> impl Iterator<Item = Workload> {
    FIXED.into_iter().chain(FLEET).chain(CAPACITY).chain(ALL).chain(FAULTS)
}

fn bytes(size: usize) -> Sizes {
    Sizes::Mix(vec![(size, 1.0)])
}

fn configs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// Returns the unthrottled load of the Kafka paper (NetDB 2011): 200-byte messages with one
/// producer, consumer and partition.
fn paper(batch_bytes: usize) -> Plan {
    Plan {
        partitions: 1,
        producers: 1,
        pace: Pace::Closed,
        sizes: bytes(200),
        batch_bytes,
        linger_ms: if batch_bytes == 0 { 0.0 } else { 5.0 },
        acks: 1,
        ..Plan::default()
    }
}

/// Returns a light load with an fsync after every `messages` records.
fn synced(cpus: f64, messages: &str) -> Plan {
    Plan {
        pace: Pace::constant(500.0 * cpus),
        arrivals: Arrivals::Poisson,
        linger_ms: 0.0,
        topic_configs: configs(&[("flush.messages", messages)]),
        ..Plan::default()
    }
}

/// Returns a load whose consumers compete for the records of one partition.
fn queue(cpus: f64) -> Plan {
    Plan {
        partitions: 1,
        consumers: 16,
        assignment: AssignmentMode::Share,
        pace: Pace::constant(1_500.0 * cpus),
        arrivals: Arrivals::Poisson,
        ..Plan::default()
    }
}

/// The workloads that run on any target, in the order in which they are listed.
pub const ALL: [Workload; 19] = [
    Workload {
        name: "paper-1",
        description: "Measures the cost per request, with the producer of the Kafka paper (NetDB 2011): \
            one 200-byte message per request.",
        plan: |_| paper(0),
    },
    Workload {
        name: "paper-50",
        description: "Measures the gain from batching, with the same producer and 50 messages per batch.",
        // This is room for 50 records of 200 bytes, and not for 51.
        plan: |_| paper(10_650),
    },
    Workload {
        name: "throughput",
        description: "Measures peak MB/s as published comparisons do: large unthrottled batches to 100 \
            partitions, with consumers at the tail.",
        plan: |_| Plan {
            partitions: 100,
            consumers: 4,
            pace: Pace::Closed,
            batch_bytes: 1 << 20,
            linger_ms: 10.0,
            ..Plan::default()
        },
    },
    Workload {
        name: "latency",
        description: "Measures latency at a fixed part of that throughput. Published comparisons quote \
            the p99 at 200 MB/s on 24 CPUs.",
        plan: |cpus| Plan {
            partitions: 100,
            consumers: 4,
            pace: Pace::constant(200e6 / 24.0 / 1000.0 * cpus),
            batch_bytes: 128 << 10,
            linger_ms: 1.0,
            ..Plan::default()
        },
    },
    Workload {
        name: "many-producers",
        description: "Simulates many service instances: 200 producers with keyed records, whose batches \
            stay small whatever the batch size limit.",
        plan: |cpus| Plan {
            partitions: 50,
            producers: 200,
            pace: Pace::constant(2_500.0 * cpus),
            arrivals: Arrivals::Poisson,
            keys: Keys { count: 100_000, skew: 1.0 },
            ..Plan::default()
        },
    },
    Workload {
        name: "retention",
        description: "Measures the steady state in which old segments are deleted while new ones are \
            written. A running broker needs a log.retention.check.interval.ms of a few seconds.",
        plan: |cpus| Plan {
            pace: Pace::constant(15_000.0 * cpus),
            batch_bytes: 128 << 10,
            topic_configs: configs(&[
                ("retention.bytes", "16777216"),
                ("segment.bytes", "4194304"),
            ]),
            ..Plan::default()
        },
    },
    Workload {
        name: "drain",
        description: "Starts the consumers halfway through. Measures how fast they catch up and the \
            effect on producers.",
        plan: |cpus| Plan {
            pace: Pace::constant(10_000.0 * cpus),
            batch_bytes: 128 << 10,
            late: 0.5,
            ..Plan::default()
        },
    },
    Workload {
        name: "logs",
        description: "Simulates log ingestion: 100 shippers send small lz4 batches of syslog lines, and \
            two groups read at the tail.",
        plan: |cpus| Plan {
            partitions: 12,
            producers: 100,
            groups: 2,
            pace: Pace::constant(20_000.0 * cpus),
            arrivals: Arrivals::Poisson,
            content: Content::Syslog,
            sizes: Sizes::Lines,
            linger_ms: 50.0,
            codec: "lz4".to_owned(),
            acks: 1,
            ..Plan::default()
        },
    },
    Workload {
        name: "small-requests",
        description: "Simulates clients that do not batch: 64 producers send one small record per request.",
        plan: |cpus| Plan {
            partitions: 16,
            producers: 64,
            pace: Pace::constant(5_000.0 * cpus),
            arrivals: Arrivals::Poisson,
            sizes: bytes(200),
            batch_bytes: 0,
            linger_ms: 0.0,
            acks: 1,
            ..Plan::default()
        },
    },
    Workload {
        name: "fan-out",
        description: "Simulates many services that follow the same events: every record is read ten times.",
        plan: |cpus| Plan { groups: 10, pace: Pace::constant(2_000.0 * cpus), ..Plan::default() },
    },
    Workload {
        name: "backfill",
        description: "Starts a second group at the first record. Measures the effect on consumers at the tail.",
        plan: |cpus| Plan {
            groups: 2,
            pace: Pace::constant(10_000.0 * cpus),
            batch_bytes: 128 << 10,
            late: 0.5,
            ..Plan::default()
        },
    },
    Workload {
        name: "many-partitions",
        description: "Measures the cost per partition, with little traffic on each of 10,000 partitions.",
        plan: |cpus| Plan {
            partitions: 10_000,
            pace: Pace::constant(2_500.0 * cpus),
            ..Plan::default()
        },
    },
    Workload {
        name: "fsync-never",
        description: "The first of three durability levels: records are acknowledged from the page cache, \
            which is the default.",
        plan: |cpus| Plan { topic_configs: Vec::new(), ..synced(cpus, "") },
    },
    Workload {
        name: "fsync-100",
        description: "The same load, with an fsync of each partition after 100 records (flush.messages).",
        plan: |cpus| synced(cpus, "100"),
    },
    Workload {
        name: "fsync-1",
        description: "The same load, with an fsync after every record. Measures the cost of the disk.",
        plan: |cpus| synced(cpus, "1"),
    },
    Workload {
        name: "bursts",
        description: "Sends the same mean rate in bursts of 1,000 records, so that queueing shows in the p99.",
        plan: |cpus| Plan {
            pace: Pace::constant(5_000.0 * cpus),
            arrivals: Arrivals::Bursts(1_000),
            ..Plan::default()
        },
    },
    Workload {
        name: "queue",
        description: "Simulates a work queue: 16 workers share one partition and acknowledge every record.",
        plan: queue,
    },
    Workload {
        name: "queue-fsync",
        description: "The same queue, with the durability of a RabbitMQ quorum queue (flush.messages=1).",
        plan: |cpus| Plan { topic_configs: configs(&[("flush.messages", "1")]), ..queue(cpus) },
    },
    Workload {
        name: "queue-1000",
        description: "The queue with 1,000 workers. A running broker needs group.share.max.size=1000.",
        plan: |cpus| Plan { consumers: 1000, ..queue(cpus) },
    },
];

/// Returns librdkafka's load of about 30 MB/s of JSON log lines.
fn json_logs(codec: &str) -> Plan {
    Plan {
        client: Client::Librdkafka,
        producers: 1,
        pace: Pace::constant(90_000.0),
        content: Content::JsonAccess,
        sizes: Sizes::Lines,
        codec: codec.to_owned(),
        ..Plan::default()
    }
}

/// The workloads of published tables, which are the same on every machine.
pub const FIXED: [Workload; 7] = [
    Workload {
        name: "java-defaults",
        description: "Measures the CPU cost of Kafka's Java clients with their defaults, at 30 MB/s.",
        plan: |_| Plan {
            client: Client::Java,
            producers: 1,
            pace: Pace::constant(30_000.0),
            ..Plan::default()
        },
    },
    Workload {
        name: "json-lz4",
        description: "Measures the CPU cost of librdkafka with JSON log lines of about 330 B and lz4, at \
            30 MB/s before compression.",
        plan: |_| json_logs("lz4"),
    },
    Workload {
        name: "json-zstd",
        description: "The same load with zstd.",
        plan: |_| json_logs("zstd"),
    },
    Workload {
        name: "json-plain",
        description: "The same load without compression.",
        plan: |_| json_logs("none"),
    },
    Workload {
        name: "no-linger",
        description: "Measures latency at a fixed rate, without time for a batch to fill.",
        plan: |_| Plan {
            producers: 1,
            pace: Pace::constant(1_500.0),
            linger_ms: 0.0,
            ..Plan::default()
        },
    },
    Workload {
        name: "peak",
        description: "Measures peak throughput with the Java client's batch size and a consumer at the tail.",
        plan: |_| Plan { producers: 8, pace: Pace::Closed, ..Plan::default() },
    },
    Workload {
        name: "iggy",
        description: "Runs Apache Iggy's published workload: 20 producers with a partition each send \
            batches of 250 records of 1,000 B, one at a time.",
        plan: |_| Plan {
            partitions: 20,
            producers: 20,
            pins_producers: true,
            consumers: 0,
            pace: Pace::Closed,
            // This is room for 250 records and not for 251, and the linger lets every batch fill.
            batch_bytes: 253_100,
            linger_ms: 60_000.0,
            in_flight: 1,
            ..Plan::default()
        },
    },
];

/// Returns the load of 3,000 log shippers, each of which connects to every leader.
fn fleet(lines_per_s: f64, arrivals: Arrivals) -> Plan {
    Plan {
        shippers: Some(Partitioner::Sticky),
        producers: 3000,
        partitions: 3,
        groups: 2,
        assignment: AssignmentMode::Group,
        pace: Pace::constant(lines_per_s),
        arrivals,
        content: Content::JsonAccess,
        sizes: Sizes::Lines,
        // librdkafka has practically no limit.
        in_flight: 1000,
        ..Plan::default()
    }
}

/// The sending patterns of common log shippers with their defaults.
pub const FLEET: [Workload; 3] = [
    Workload {
        name: "fleet-lines",
        description: "Simulates rsyslog or Vector on 3,000 hosts: each sends one uncompressed JSON line \
            per second, and two groups read at the tail.",
        plan: |_| Plan { batch_bytes: 0, linger_ms: 0.0, ..fleet(3000.0, Arrivals::Poisson) },
    },
    Workload {
        name: "fleet-flush",
        description: "Simulates Fluent Bit on 3,000 hosts: each flushes six lines once a second.",
        plan: |_| fleet(18_000.0, Arrivals::Bursts(6)),
    },
    Workload {
        name: "fleet-gzip",
        description: "Simulates Filebeat on 3,000 hosts: every 10 s, each spreads 20 lines over random \
            partitions, with gzip.",
        plan: |_| Plan {
            shippers: Some(Partitioner::Random),
            partitions: 12,
            codec: "gzip".to_owned(),
            acks: 1,
            in_flight: 5,
            ..fleet(6000.0, Arrivals::Bursts(20))
        },
    },
];

/// Returns an unthrottled load whose batches have so many records of 330 B.
fn saturating(partitions: i32, producers: usize, in_flight: usize, records: usize) -> Plan {
    const RECORD_BYTES: usize = 330;
    Plan {
        partitions,
        producers,
        in_flight,
        pace: Pace::Closed,
        sizes: bytes(RECORD_BYTES),
        // A batch has a header of 61 B, and a record one of about 10 B.
        batch_bytes: 120 + records * (RECORD_BYTES + 10),
        linger_ms: 1_000.0,
        ..Plan::default()
    }
}

/// The workloads that find the capacity of a node.
const CAPACITY: [Workload; 5] = [
    Workload {
        name: "lines",
        description: "The load for `max`: four producers send uncompressed JSON log lines of about 330 B, \
            with a linger of 1 ms, and a consumer reads at the tail.",
        plan: |_| Plan {
            pace: Pace::constant(25_000.0),
            content: Content::JsonAccess,
            sizes: Sizes::Lines,
            batch_bytes: 256 << 10,
            linger_ms: 1.0,
            is_realtime: true,
            ..Plan::default()
        },
    },
    Workload {
        name: "bulk",
        description: "Saturates the disk: six producers send batches of 760 records of 330 B.",
        plan: |_| saturating(6, 6, 2, 760),
    },
    Workload {
        name: "medium",
        description: "Saturates a node with the Java client's batch size: 12 producers, 48 records each.",
        plan: |_| saturating(12, 12, 5, 48),
    },
    Workload {
        name: "fleet",
        description: "Saturates a node with small requests: 999 producers, six records each.",
        plan: |_| saturating(48, 999, 1, 6),
    },
    Workload {
        name: "keyed",
        description: "Saturates a node with many small batches in each request: 99 producers spread \
            keys over 192 partitions, three records to a batch.",
        plan: |_| Plan { keys: Keys { count: 100_000, skew: 0.0 }, ..saturating(192, 99, 1, 3) },
    },
];

/// The workloads that inject a fault.
pub(crate) const FAULTS: [Workload; 4] = [
    Workload {
        name: "halt",
        description: "Pauses the broker for 100 ms. Shows how long clients are affected, and that the \
            benchmark detects the pause.",
        plan: |cpus| Plan { linger_ms: 0.0, ..with_fault(Fault::Halt { ms: 100 }, cpus) },
    },
    Workload {
        name: "crash",
        description: "Kills the broker with SIGKILL and restarts it on the same directory. Measures the \
            outage and checks that no record is lost.",
        plan: |cpus| with_fault(Fault::Kill, cpus),
    },
    Workload {
        name: "cold-backfill",
        description: "Starts a second group at the first record after the logs have left the page cache. \
            Measures the effect of disk reads on consumers at the tail.",
        plan: |cpus| Plan {
            groups: 2,
            pace: Pace::constant(10_000.0 * cpus),
            batch_bytes: 128 << 10,
            late: 0.6,
            ..with_fault(Fault::Cold, cpus)
        },
    },
    Workload {
        name: "full-disk",
        description: "Leaves 16 MB of disk space, lets it fill up and then frees it. Shows whether the \
            broker recovers by itself. --dir must be a dedicated, otherwise empty filesystem.",
        plan: |cpus| Plan {
            pace: Pace::constant(5_000.0 * cpus),
            // A broker may have preallocated the rest of a segment.
            topic_configs: configs(&[("segment.bytes", "1048576")]),
            ..with_fault(Fault::Full { left_mb: 16 }, cpus)
        },
    },
];

fn with_fault(fault: Fault, cpus: f64) -> Plan {
    Plan { pace: Pace::constant(1_000.0 * cpus), fault: Some(fault), ..Plan::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_have_unique_names_and_only_fixed_ones_do_not_scale() {
        let workloads: Vec<Workload> = listed().collect();
        for (index, workload) in workloads.iter().enumerate() {
            assert!(!workload.description.is_empty() && named(workload.name).is_some());
            assert!(
                workloads[..index].iter().all(|other| other.name != workload.name),
                "{}",
                workload.name
            );
            let small = workload.load(1).plan;
            let large = workload.load(16).plan;
            if let (Pace::Open(small), Pace::Open(large)) = (&small.pace, &large.pace) {
                let should_scale = index >= FIXED.len() + FLEET.len() + CAPACITY.len();
                assert_eq!(large[0].rate > small[0].rate, should_scale, "{}", workload.name);
            }
        }
        assert!(named("nonsense").is_none());
    }
}
