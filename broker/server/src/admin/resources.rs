//! The metrics of the quorum, brokers, log directories, certificates, shards and topics.

use std::cmp::Reverse;
use std::sync::Arc;

use millrace_collections::SharedSort as _;
use millrace_config::setting;
use millrace_shard::metrics::cluster::ClusterView;
use millrace_shard::metrics::counters::Counters;
use millrace_shard::metrics::topics::{TopicTotals, totals};
use millrace_shard::settings::topic_config;
use millrace_shard::setup::Setup;
use millrace_uring::sys;

use super::MetricSources;
use super::exposition::Exposition;
use super::metrics::{COUNTER, Family, GAUGE, seconds};

/// What one scrape has read.
struct Scrape<'a> {
    sources: &'a MetricSources,
    setup: &'a Setup,
    view: &'a ClusterView,
    dirs: Vec<DirSpace<'a>>,
    topics: Vec<(Arc<str>, TopicTotals)>,
    topics_left_out: usize,
}

/// The file system of an online directory.
struct DirSpace<'a> {
    name: &'a str,
    bytes_total: u64,
    bytes_free: u64,
}

/// The value of the label, which is ignored if the metric has none, and the value of each sample.
type Samples = Vec<(String, String)>;

struct Metric {
    name: &'static str,
    label: &'static str,
    help: &'static str,
    samples: fn(&Scrape<'_>) -> Samples,
}

const METRICS: &[Metric] = &[
    Metric {
        name: "node_id",
        label: "cluster_id",
        help: "The id of this node.",
        samples: |scrape| labeled([(&scrape.view.id, scrape.setup.node_id)]),
    },
    Metric {
        name: "broker_fenced",
        label: "broker",
        help: "For each registered broker, 1 if the controller has fenced it. Every node reports the whole cluster.",
        samples: |scrape| {
            labeled(scrape.view.image.brokers().map(|broker| (broker.id, u8::from(broker.fenced))))
        },
    },
    Metric {
        name: "quorum_has_leader",
        label: "",
        help: "1 if this node is the active controller or is in contact with it.",
        samples: |scrape| unlabeled(Some(u8::from(scrape.view.controller.is_some()))),
    },
    Metric {
        name: "quorum_leader_id",
        label: "",
        help: "The node id of that controller, or -1.",
        samples: |scrape| unlabeled(Some(scrape.view.controller.map_or(-1, |id| id.0))),
    },
    Metric {
        name: "quorum_epoch",
        label: "",
        help: "The leader epoch of the metadata log. It rises with each election.",
        samples: |scrape| unlabeled(Some(scrape.view.epoch)),
    },
    Metric {
        name: "quorum_voters",
        label: "",
        help: "Number of voters. It is absent without a quorum, and with `process.roles=broker`.",
        samples: |scrape| unlabeled(scrape.view.voters_reachable.map(|_| scrape.view.voters.len())),
    },
    Metric {
        name: "quorum_voters_reachable",
        label: "",
        help: "Voters that respond to this node, including itself. It is absent in the same cases.",
        samples: |scrape| unlabeled(scrape.view.voters_reachable),
    },
    Metric {
        name: "quorum_lag_records_max",
        label: "",
        help: "Committed metadata records that the slowest voter has not confirmed. Only the quorum's leader reports it.",
        samples: |scrape| unlabeled(scrape.view.voter_lag),
    },
    Metric {
        name: "metadata_offset",
        label: "",
        help: "The offset of the last metadata record that this node has applied.",
        samples: |scrape| unlabeled(Some(scrape.view.image.offset())),
    },
    Metric {
        name: "log_dir_capacity_bytes",
        label: "path",
        help: "Size of the file system of each online log directory, and of `metadata.log.dir`.",
        samples: |scrape| labeled(scrape.dirs.iter().map(|dir| (dir.name, dir.bytes_total))),
    },
    Metric {
        name: "log_dir_free_bytes",
        label: "path",
        help: "Space on that file system that the broker may still use.",
        samples: |scrape| labeled(scrape.dirs.iter().map(|dir| (dir.name, dir.bytes_free))),
    },
    Metric {
        name: "certificate_expiry_timestamp_seconds",
        label: "listener",
        help: "Earliest expiry of the certificate in use, its chain, and its CA in the truststore, in seconds since the Unix epoch.",
        samples: |scrape| {
            labeled(
                scrape
                    .setup
                    .certificate_expiries()
                    .iter()
                    .map(|(name, expiry)| (name, expiry.0 / 1000)),
            )
        },
    },
    Metric {
        name: "shard_cpu_seconds_total",
        label: "shard",
        help: "CPU time of the shard's thread, user and system.",
        samples: |scrape| by_shard(scrape, |shard| seconds(shard.cpu_ns.get() / 1000)),
    },
    Metric {
        name: "shard_bytes_in_total",
        label: "shard",
        help: "The shard's part of `millrace_bytes_in_total`, which follows its connections.",
        samples: |scrape| by_shard(scrape, |shard| shard.bytes_in.get()),
    },
    Metric {
        name: "shard_bytes_out_total",
        label: "shard",
        help: "The shard's part of `millrace_bytes_out_total`, which follows its connections.",
        samples: |scrape| by_shard(scrape, |shard| shard.bytes_out.get()),
    },
    Metric {
        name: "shard_partitions",
        label: "shard",
        help: "Replicas that the shard owns.",
        samples: |scrape| by_shard(scrape, |shard| shard.partitions.get()),
    },
    Metric {
        name: "shard_log_bytes",
        label: "shard",
        help: "Size of the local segments of those replicas.",
        samples: |scrape| by_shard(scrape, |shard| shard.topics.read().log_bytes()),
    },
    Metric {
        name: "topic_bytes_in_total",
        label: "topic",
        help: "Bytes of batches that this node appended as the leader, including mirrored ones. Rejected and duplicate batches do not count.",
        samples: |scrape| by_topic(scrape, |totals| totals.bytes_in),
    },
    Metric {
        name: "topic_batches_in_total",
        label: "topic",
        help: "Batches that this node appended as the leader. A merged batch counts once.",
        samples: |scrape| by_topic(scrape, |totals| totals.batches_in),
    },
    Metric {
        name: "topic_batches_received_total",
        label: "topic",
        help: "Valid batches that producers sent to this node, including retries.",
        samples: |scrape| by_topic(scrape, |totals| totals.received.batches),
    },
    Metric {
        name: "topic_records_received_total",
        label: "topic",
        help: "Records in the received batches.",
        samples: |scrape| by_topic(scrape, |totals| totals.received.records),
    },
    Metric {
        name: "topic_bytes_received_total",
        label: "topic",
        help: "Bytes of the received batches, before the broker merges or compresses them.",
        samples: |scrape| by_topic(scrape, |totals| totals.received.bytes),
    },
    Metric {
        name: "topic_bytes_out_total",
        label: "topic",
        help: "Bytes of batches that this node sent to consumers and share consumers. Replication does not count.",
        samples: |scrape| by_topic(scrape, |totals| totals.bytes_out),
    },
    Metric {
        name: "topic_size_bytes",
        label: "topic",
        help: "Size of the local segments of the topic's replicas on this node.",
        samples: |scrape| by_topic(scrape, |totals| totals.bytes),
    },
    Metric {
        name: "topics_left_out",
        label: "",
        help: "Topics that are omitted because `millrace.topic.metrics.max` was reached.",
        samples: |scrape| unlabeled(Some(scrape.topics_left_out)),
    },
];

fn labeled(samples: impl IntoIterator<Item = (impl ToString, impl ToString)>) -> Samples {
    samples.into_iter().map(|(label, value)| (label.to_string(), value.to_string())).collect()
}

fn by_shard<T: ToString>(scrape: &Scrape<'_>, value: fn(&Counters) -> T) -> Samples {
    labeled(scrape.sources.numbered_counters().map(|(number, shard)| (number, value(shard))))
}

fn by_topic(scrape: &Scrape<'_>, value: fn(&TopicTotals) -> u64) -> Samples {
    labeled(scrape.topics.iter().map(|(name, totals)| (name, value(totals))))
}

fn unlabeled(value: Option<impl ToString>) -> Samples {
    labeled(value.map(|value| ("", value)))
}

/// Returns the metrics with their label names.
pub(super) fn resource_families() -> Vec<(Family, &'static str)> {
    let family = |metric: &Metric| {
        let kind = if metric.name.ends_with("_total") { COUNTER } else { GAUGE };
        (Family::new(&format!("millrace_{}", metric.name), kind, metric.help), metric.label)
    };
    METRICS.iter().map(family).collect()
}

/// Measures the online directories. During a stall it uses the last published figures, because a
/// scrape must report the stall and not hang with the file system.
fn measure_dirs<'a>(setup: &'a Setup, view: &ClusterView, has_stall: bool) -> Vec<DirSpace<'a>> {
    let spaces = setup.dirs().enumerate().filter_map(|(index, dir)| {
        let published = view.log_dirs.get(index);
        // The path of an unmounted directory leads to another file system.
        let is_offline = published.is_some_and(|report| report.size < 0);
        if is_offline {
            return None;
        }

        let name = dir.name.as_str();
        if has_stall {
            let report = published?;
            Some(DirSpace { name, bytes_total: report.size as u64, bytes_free: report.free as u64 })
        } else {
            let info = sys::fs_info_at(&dir.path).ok()?;
            Some(DirSpace { name, bytes_total: info.bytes_total, bytes_free: info.bytes_free })
        }
    });
    spaces.collect()
}

/// Appends the metrics to `out`.
pub(super) fn write(out: &mut Exposition, sources: &MetricSources) {
    // Only unit tests have no setup.
    let Some(setup) = &sources.setup else { return };
    let view = &sources.view();
    let has_stall = sources.sum(|shard| shard.log_dirs_stalled.get()) > 0;
    let dirs = measure_dirs(setup, view, has_stall);

    let limit =
        topic_config::view(setup, &view.image).int(setting!("millrace.topic.metrics.max")) as usize;
    let mut topics = totals(&sources.counters());
    let topics_left_out = topics.len().saturating_sub(limit);
    topics.sort_shared_by_key(|(_, totals)| {
        Reverse(totals.bytes + totals.bytes_in + totals.bytes_out)
    });
    topics.truncate(limit);

    let scrape = Scrape { sources, setup, view, dirs, topics, topics_left_out };
    for (metric, (family, label)) in METRICS.iter().zip(resource_families()) {
        out.begin(&family);
        for (label_value, value) in (metric.samples)(&scrape) {
            match label {
                "" => out.sample(&[], value),
                _ => out.sample(&[(label, &label_value)], value),
            }
        }
    }
}
