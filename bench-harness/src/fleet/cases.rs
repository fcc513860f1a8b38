//! The loads and the topic settings that are compared.

use std::path::PathBuf;

use millrace_load::plan::content::{Content, Sizes};
use millrace_load::plan::{Pace, Plan};
use millrace_load::workloads::FLEET;
use serde::{Deserialize, Serialize};

use super::NODES;
use crate::comparison::cluster::cluster_plan;
use crate::targets::node::Product;

/// A load. Cases run in this order.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// The workload fleet-lines.
    Lines,
    /// More lines than the links between the nodes carry. It implies `lines`.
    Links,
    /// More lines than the disks write. It implies `lines`.
    Disks,
    /// The workload fleet-flush.
    Flush,
    /// The workload fleet-gzip.
    Gzip,
    /// The workload fleet-lines with TLS.
    LinesTls,
    /// The workload fleet-flush with TLS.
    FlushTls,
    /// The workload fleet-gzip with TLS.
    GzipTls,
    /// One sender that waits for the response to each line, on Millrace only.
    Lone,
    /// One unthrottled producer with batches of 250 kB, on Millrace only.
    Bulk,
}

impl Case {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Lines => "Line by line",
            Self::Links => "Limited links",
            Self::Disks => "Limited disks",
            Self::Flush => "Flush every second",
            Self::Gzip => "gzip, random partitions",
            Self::LinesTls => "Line by line, TLS",
            Self::FlushTls => "Flush every second, TLS",
            Self::GzipTls => "gzip, random partitions, TLS",
            Self::Lone => "Lone waiting sender",
            Self::Bulk => "Bulk producer",
        }
    }

    pub(super) const fn has_tls(self) -> bool {
        matches!(self, Self::LinesTls | Self::FlushTls | Self::GzipTls)
    }

    /// Returns whether the case has a limit. Its rate follows from the result of [`Self::Lines`].
    pub const fn is_limited(self) -> bool {
        matches!(self, Self::Links | Self::Disks)
    }

    pub(super) const fn has_one_producer(self) -> bool {
        matches!(self, Self::Lone | Self::Bulk)
    }
}

/// A broker with its topic settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Arm {
    Merged,
    Unmerged,
    Kafka,
    KafkaZstd,
}

impl Arm {
    pub(super) const ALL: [Self; 4] = [Self::Merged, Self::Unmerged, Self::Kafka, Self::KafkaZstd];

    pub(super) fn of(product: Product) -> [Self; 2] {
        if product == Product::Millrace {
            [Self::Unmerged, Self::Merged]
        } else {
            [Self::Kafka, Self::KafkaZstd]
        }
    }

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Merged => "Millrace, merged",
            Self::Unmerged => "Millrace, unmerged",
            Self::Kafka => "Kafka, defaults",
            Self::KafkaZstd => "Kafka, zstd",
        }
    }
}

/// The conditions that all runs share.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Method {
    /// The number of shippers, which is also that of their connections to each node.
    pub shippers: u32,
    /// The factor on the lines per second of each workload.
    pub rate_factor: f64,
    /// The value of `millrace.merge.ms`.
    pub window_ms: u32,
    /// The measured time of each run.
    pub duration_s: u32,
    /// The write rate of each node's limited disk.
    pub disk_bytes_per_s: u32,
    /// The rate of each node's limited link.
    pub link_bytes_per_s: u32,
    /// The log file that replaces the generated lines.
    pub payload_file: Option<PathBuf>,
    /// Millrace's settings, as `key=value`.
    pub set: Vec<String>,
    /// A description of the machine.
    pub machine: String,
}

impl Method {
    pub(super) fn plan(&self, case: Case, arm: Arm) -> Plan {
        let [lines, flush, gzip] = FLEET.map(|workload| {
            let plan = workload.load(1).plan;
            let pace = Pace::constant(plan.constant_rate().unwrap_or(0.0) * self.rate_factor);
            // After three seconds, a sticky shipper has used each of its connections.
            Plan { producers: self.shippers as usize, pace, warmup_s: 3.0, ..plan }
        });
        let single = Plan {
            producers: 1,
            partitions: 1,
            pace: Pace::Closed,
            content: Content::JsonAccess,
            sizes: Sizes::Lines,
            warmup_s: 2.0,
            ..Plan::default()
        };
        let mut plan = match case {
            Case::Lines | Case::LinesTls | Case::Links | Case::Disks => lines,
            Case::Flush | Case::FlushTls => flush,
            Case::Gzip | Case::GzipTls => gzip,
            Case::Lone => Plan { batch_bytes: 0, linger_ms: 0.0, in_flight: 1, ..single },
            Case::Bulk => Plan { batch_bytes: 250_000, linger_ms: 100.0, ..single },
        };

        plan.duration_s = self.duration_s.into();
        if let Some(path) = &self.payload_file {
            plan.content = Content::File(path.clone());
        }
        // With one producer, both topics have zstd, so that they differ only in merging.
        if matches!(arm, Arm::Merged | Arm::KafkaZstd) || case.has_one_producer() {
            plan.topic_configs.push(("compression.type".to_owned(), "zstd".to_owned()));
        }
        if arm == Arm::Merged && self.window_ms > 0 {
            plan.topic_configs.push(("millrace.merge.ms".to_owned(), self.window_ms.to_string()));
        }
        cluster_plan(plan, Product::Kafka, NODES)
    }
}
