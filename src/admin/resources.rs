//! The metrics of the quorum, brokers, log directories, certificates and topics.

use std::cmp::Reverse;
use std::fmt::Write;
use std::sync::Arc;

use millrace_uring::sys;

use super::MetricSources;
use super::metrics::{COUNTER, Family, GAUGE, Label, head};
use crate::config::topic_config;
use crate::metrics::cluster::ClusterView;
use crate::metrics::topics::{TopicTotals, totals};
use crate::setup::Setup;

/// What one scrape has read.
struct Facts<'a> {
    setup: &'a Setup,
    view: &'a ClusterView,
    /// The name, the size and the free space of each online directory.
    dirs: Vec<(&'a str, u64, u64)>,
    topics: Vec<(Arc<str>, TopicTotals)>,
    topics_left_out: usize,
}

/// The value of the label, which is ignored if the metric has none, and the value of each sample.
type Samples = Vec<(String, String)>;

struct Metric {
    name: &'static str,
    label: &'static str,
    help: &'static str,
    samples: fn(&Facts<'_>) -> Samples,
}

const METRICS: &[Metric] = &[
    Metric {
        name: "node_id",
        label: "cluster_id",
        help: "The id of this node.",
        samples: |it| each([(&it.view.id, it.setup.node_id)]),
    },
    Metric {
        name: "broker_fenced",
        label: "broker",
        help: "For each registered broker, 1 if the controller has fenced it. Every node reports the whole cluster.",
        samples: |it| each(it.view.image.brokers().map(|it| (it.id, u8::from(it.fenced)))),
    },
    Metric {
        name: "quorum_has_leader",
        label: "",
        help: "1 if this node is the active controller or is in contact with it.",
        samples: |it| one(Some(u8::from(it.view.controller.is_some()))),
    },
    Metric {
        name: "quorum_leader_id",
        label: "",
        help: "The node id of that controller, or -1.",
        samples: |it| one(Some(it.view.controller.map_or(-1, |id| id.0))),
    },
    Metric {
        name: "quorum_epoch",
        label: "",
        help: "The leader epoch of the metadata log. It rises with each election.",
        samples: |it| one(Some(it.view.epoch)),
    },
    Metric {
        name: "quorum_voters",
        label: "",
        help: "Number of voters. It is absent without a quorum, and with `process.roles=broker`.",
        samples: |it| one(it.view.voters_reachable.map(|_| it.view.voters.len())),
    },
    Metric {
        name: "quorum_voters_reachable",
        label: "",
        help: "Voters that respond to this node, including itself. It is absent in the same cases.",
        samples: |it| one(it.view.voters_reachable),
    },
    Metric {
        name: "quorum_lag_records_max",
        label: "",
        help: "Committed metadata records that the slowest voter has not confirmed. Only the quorum's leader reports it.",
        samples: |it| one(it.view.voter_lag),
    },
    Metric {
        name: "metadata_offset",
        label: "",
        help: "The offset of the last metadata record that this node has applied.",
        samples: |it| one(Some(it.view.image.offset())),
    },
    Metric {
        name: "log_dir_capacity_bytes",
        label: "path",
        help: "Size of the file system of each online log directory, and of `metadata.log.dir`.",
        samples: |it| each(it.dirs.iter().map(|(path, size, _)| (path, size))),
    },
    Metric {
        name: "log_dir_free_bytes",
        label: "path",
        help: "Space on that file system that the broker may still use.",
        samples: |it| each(it.dirs.iter().map(|(path, _, free)| (path, free))),
    },
    Metric {
        name: "certificate_expiry_timestamp_seconds",
        label: "listener",
        help: "Earliest expiry of the certificate in use, its chain, and its CA in the truststore, in seconds since the Unix epoch.",
        samples: |it| {
            each(it.setup.certificate_expiries().iter().map(|(name, at)| (name, at.0 / 1000)))
        },
    },
    Metric {
        name: "topic_bytes_in_total",
        label: "topic",
        help: "Bytes of batches that this node appended as the leader, including mirrored ones. Rejected and duplicate batches do not count.",
        samples: |it| each(it.topics.iter().map(|(name, it)| (name, it.bytes_in))),
    },
    Metric {
        name: "topic_bytes_out_total",
        label: "topic",
        help: "Bytes of batches that this node sent to consumers and share consumers. Replication does not count.",
        samples: |it| each(it.topics.iter().map(|(name, it)| (name, it.bytes_out))),
    },
    Metric {
        name: "topic_size_bytes",
        label: "topic",
        help: "Size of the local segments of the topic's replicas on this node.",
        samples: |it| each(it.topics.iter().map(|(name, it)| (name, it.bytes))),
    },
    Metric {
        name: "topics_left_out",
        label: "",
        help: "Topics that are omitted because `millrace.topic.metrics.max` was reached.",
        samples: |it| one(Some(it.topics_left_out)),
    },
];

fn each(samples: impl IntoIterator<Item = (impl ToString, impl ToString)>) -> Samples {
    samples.into_iter().map(|(label, value)| (label.to_string(), value.to_string())).collect()
}

fn one(value: Option<impl ToString>) -> Samples {
    each(value.map(|value| ("", value)))
}

/// Returns the metrics with their label names.
pub(super) fn resource_families() -> Vec<(Family, &'static str)> {
    let family = |it: &Metric| {
        let kind = if it.name.ends_with("_total") { COUNTER } else { GAUGE };
        (Family::new(&format!("millrace_{}", it.name), kind, it.help), it.label)
    };
    METRICS.iter().map(family).collect()
}

/// Appends the metrics to `out`.
pub(super) fn text(out: &mut String, sources: &MetricSources) {
    let (Some(setup), view) = (&sources.setup, &sources.view()) else { return };
    // The path of an unmounted directory leads to another file system.
    let online = setup
        .dirs()
        .enumerate()
        .filter(|(at, _)| view.log_dirs.get(*at).is_none_or(|it| it.size >= 0));
    // A scrape must report a stall, and not hang with the file system.
    let has_stall = sources.sum(|shard| shard.log_dirs_stalled.get()) > 0;
    let dirs = online.filter_map(|(index, dir)| {
        if has_stall {
            let last = view.log_dirs.get(index)?;
            return Some((dir.name.as_str(), last.size as u64, last.free as u64));
        }
        let info = sys::fs_info_at(&dir.path).ok()?;
        Some((dir.name.as_str(), info.bytes_total, info.bytes_free))
    });
    let limit = topic_config::view(setup, &view.image).int("millrace.topic.metrics.max") as usize;
    let mut topics = totals(&sources.counters());
    let topics_left_out = topics.len().saturating_sub(limit);
    topics.sort_by_key(|(_, it)| Reverse(it.bytes + it.bytes_in + it.bytes_out));
    topics.truncate(limit);
    let facts = Facts { setup, view, dirs: dirs.collect(), topics, topics_left_out };
    for (metric, (family, label)) in METRICS.iter().zip(resource_families()) {
        head(out, &family);
        for (of, value) in (metric.samples)(&facts) {
            let _ = match label {
                "" => writeln!(out, "{} {value}", family.name),
                _ => writeln!(out, "{}{{{label}=\"{}\"}} {value}", family.name, Label(&of)),
            };
        }
    }
}
