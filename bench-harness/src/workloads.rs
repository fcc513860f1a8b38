//! Loads by name, each with the reason why one would want to know.
//!
//! Rates are for each processor of the machine, so that a laptop and a server are both busy and neither is drowned;
//! where a published run is meant, its rate is divided by the processors that its brokers had.

use crate::run::content::{Content, Sizes};
use crate::run::fault::Fault;
use crate::run::keys::Keys;
use crate::run::schedule::{Arrivals, Step};
use crate::run::setup::{Pace, Plan};
use crate::versus::Load;

/// A load by name.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Its name.
    pub name: &'static str,
    /// What it shows, and where it comes from.
    pub why: &'static str,
    plan: fn(f64) -> Plan,
}

impl Workload {
    /// The load for a machine with so many processors.
    pub fn load(&self, cpus: usize) -> Load {
        let plan = (self.plan)(cpus.max(1) as f64);
        Load { name: self.name.to_owned(), why: self.why.to_owned(), plan }
    }
}

/// The workload of this name.
pub fn named(name: &str) -> Option<Workload> {
    ALL.into_iter().chain(FAULTS).find(|one| one.name == name)
}

fn rate(records_per_s: f64) -> Pace {
    Pace::Open(vec![Step { rate: records_per_s, seconds: f64::INFINITY }])
}

fn bytes(size: usize) -> Sizes {
    Sizes::Mix(vec![(size, 1.0)])
}

fn configs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

/// One producer, one consumer, one partition, 200-byte messages, as fast as it goes.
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

/// Few records a second, and a disk that has to have them after so many.
fn synced(cpus: f64, messages: &str) -> Plan {
    Plan {
        pace: rate(500.0 * cpus),
        arrivals: Arrivals::Poisson,
        linger_ms: 0.0,
        topic_configs: configs(&[("flush.messages", messages)]),
        ..Plan::default()
    }
}

/// The workloads that any target can be given, in the order in which they are told.
pub const ALL: [Workload; 16] = [
    Workload {
        name: "paper-1",
        why: "The Kafka paper's producer (NetDB 2011): 200-byte messages, each in a request of its own. What a request \
              costs.",
        plan: |_| paper(0),
    },
    Workload {
        name: "paper-50",
        why: "The same with 50 messages in a batch. What batching gives.",
        // Room for 50 records of 200 bytes, and not for one more.
        plan: |_| paper(10_650),
    },
    Workload {
        name: "throughput",
        why: "Large batches into 100 partitions as fast as they are taken, read at once: the run that published \
              comparisons quote in MB/s.",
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
        why: "A steady part of that throughput: published comparisons quote the p99 at 200 MB/s on 24 processors.",
        plan: |cpus| Plan {
            partitions: 100,
            consumers: 4,
            pace: rate(200e6 / 24.0 / 1000.0 * cpus),
            batch_bytes: 128 << 10,
            linger_ms: 1.0,
            ..Plan::default()
        },
    },
    Workload {
        name: "many-producers",
        why: "200 producers whose records have keys: batches stay small however large they may be, as behind many \
              instances of a service.",
        plan: |cpus| Plan {
            partitions: 50,
            producers: 200,
            pace: rate(2_500.0 * cpus),
            arrivals: Arrivals::Poisson,
            keys: Keys { count: 100_000, skew: 1.0 },
            ..Plan::default()
        },
    },
    Workload {
        name: "retention",
        why: "Old segments are deleted while new ones are written: what a broker does for the rest of its life. One \
              that runs already needs a log.retention.check.interval.ms of seconds for it.",
        plan: |cpus| Plan {
            pace: rate(15_000.0 * cpus),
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
        why: "Consumers are away for the first half. How fast a backlog goes, and what producers notice of it.",
        plan: |cpus| Plan {
            pace: rate(10_000.0 * cpus),
            batch_bytes: 128 << 10,
            late: 0.5,
            ..Plan::default()
        },
    },
    Workload {
        name: "logs",
        why: "Log ingestion: 100 shippers with small lz4 batches of syslog lines, two readers at the tail.",
        plan: |cpus| Plan {
            partitions: 12,
            producers: 100,
            groups: 2,
            pace: rate(20_000.0 * cpus),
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
        why: "A storm of requests with one small record each from 64 clients: clients that do not batch.",
        plan: |cpus| Plan {
            partitions: 16,
            producers: 64,
            pace: rate(5_000.0 * cpus),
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
        why: "Everything is read ten times: many services that follow the same events.",
        plan: |cpus| Plan { groups: 10, pace: rate(2_000.0 * cpus), ..Plan::default() },
    },
    Workload {
        name: "backfill",
        why: "A second reader begins at the first record while others follow the tail. Do those notice?",
        plan: |cpus| Plan {
            groups: 2,
            pace: rate(10_000.0 * cpus),
            batch_bytes: 128 << 10,
            late: 0.5,
            ..Plan::default()
        },
    },
    Workload {
        name: "many-partitions",
        why: "10,000 partitions with little in each: what a partition costs.",
        plan: |cpus| Plan { partitions: 10_000, pace: rate(2_500.0 * cpus), ..Plan::default() },
    },
    Workload {
        name: "fsync-never",
        why: "The lowest rung of three: records are acknowledged from the page cache, as by default.",
        plan: |cpus| Plan { topic_configs: Vec::new(), ..synced(cpus, "") },
    },
    Workload {
        name: "fsync-100",
        why: "The same, and each partition is synced after 100 records (flush.messages).",
        plan: |cpus| synced(cpus, "100"),
    },
    Workload {
        name: "fsync-1",
        why: "The same, and each partition is synced after every record: what a disk costs.",
        plan: |cpus| synced(cpus, "1"),
    },
    Workload {
        name: "bursts",
        why: "The same mean rate, but 1,000 records at a time: what stands in a queue shows in the p99.",
        plan: |cpus| Plan {
            pace: rate(5_000.0 * cpus),
            arrivals: Arrivals::Bursts(1_000),
            ..Plan::default()
        },
    },
];

/// Those in which something is done to the target.
pub const FAULTS: [Workload; 4] = [
    Workload {
        name: "halt",
        why: "The broker stands still for 100 ms. How long its clients feel that, and whether this program sees it.",
        plan: |cpus| Plan { linger_ms: 0.0, ..beside(Fault::Halt { ms: 100 }, cpus) },
    },
    Workload {
        name: "crash",
        why: "kill -9, and a start on the same folder. How long nothing is acknowledged, and whether all is still there.",
        plan: |cpus| beside(Fault::Kill, cpus),
    },
    Workload {
        name: "cold-backfill",
        why: "A second reader begins at the first record when the logs have left the page cache. Do those at the tail \
              notice the disk?",
        plan: |cpus| Plan {
            groups: 2,
            pace: rate(10_000.0 * cpus),
            batch_bytes: 128 << 10,
            late: 0.6,
            ..beside(Fault::Cold, cpus)
        },
    },
    Workload {
        name: "full-disk",
        why: "The disk has 16 MB left, runs full, and gets its room back. Who goes on by itself? --dir has to be a \
              filesystem that holds nothing else.",
        plan: |cpus| Plan {
            pace: rate(5_000.0 * cpus),
            // A broker may have set room aside for the rest of a segment.
            topic_configs: configs(&[("segment.bytes", "1048576")]),
            ..beside(Fault::Full { left_mb: 16 }, cpus)
        },
    },
];

fn beside(fault: Fault, cpus: f64) -> Plan {
    Plan { pace: rate(1_000.0 * cpus), fault: Some(fault), ..Plan::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_has_a_name_and_a_reason_of_its_own() {
        let all = [&ALL[..], &FAULTS[..]].concat();
        for (index, one) in all.iter().enumerate() {
            assert!(!one.why.is_empty() && named(one.name).is_some());
            assert!(all[..index].iter().all(|other| other.name != one.name), "{}", one.name);
            let (small, large) = (one.load(1).plan, one.load(16).plan);
            if let (Pace::Open(small), Pace::Open(large)) = (&small.pace, &large.pace) {
                assert!(large[0].rate > small[0].rate, "{} grows with the machine", one.name);
            }
        }
        assert!(named("nonsense").is_none());
    }
}
