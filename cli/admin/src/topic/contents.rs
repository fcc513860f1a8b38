//! Finds the size and the oldest record of a topic's partitions for `topic describe`.

use std::collections::BTreeSet;

use indicatif::HumanBytes;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::offsets::first_timestamps;
use millrace_cli_base::output::Output;
use millrace_cli_base::selector::indexes;
use millrace_collections::CollectTree as _;
use millrace_net::messages::metadata::MetadataResponseTopic;
use millrace_status::storage::TopicStorage;
use millrace_text::format_timestamp;
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use crate::placement::usage::Sizes;

/// What a partition or a topic holds. A figure is missing if the user may not see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Content {
    /// The size of one replica on a broker's disk.
    pub bytes: Option<u64>,
    /// What the compressed segments of that replica save.
    pub saved_bytes: Option<u64>,
    /// The timestamp of a partition's first record.
    pub oldest_ms: Option<i64>,
}

pub(super) struct Contents {
    /// The partitions, in the order of their indexes.
    pub partitions: Vec<Content>,
    pub storage: TopicStorage,
}

impl Contents {
    /// Queries the brokers. The figures are only informative, so failures are ignored.
    pub(super) fn of(cluster: &mut Cluster, topic: &MetadataResponseTopic) -> Self {
        let name = topic.name.clone().unwrap_or_default();
        let all = indexes(topic);
        let keys: BTreeSet<_> =
            all.iter().map(|index| TopicPartition::new(name.clone(), *index)).collect_tree();

        let sizes = Sizes::of(cluster, keys.iter());
        let timestamps = first_timestamps(cluster, topic, &all).unwrap_or_default();
        let partitions = keys.iter().map(|key| Content {
            bytes: sizes.largest(key),
            saved_bytes: sizes.saved(key),
            oldest_ms: timestamps.get(&key.index).copied(),
        });
        Self { partitions: partitions.collect(), storage: sizes.storage(&name) }
    }

    /// Returns the lines that follow the table of partitions.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let compression = self.storage.describe_compression(|bytes| HumanBytes(bytes).to_string());
        let notes = [
            compression.map(|stages| format!("compression: {stages}")),
            self.storage.retention.map(|retention| format!("kept: {retention}")),
            self.storage
                .disk_limit
                .as_ref()
                .map(|limit| format!("retention by disk: {limit} decides")),
        ];
        notes.into_iter().flatten()
    }

    pub(super) fn compression_json(&self) -> Value {
        let stages = self.storage.compression.iter();
        stages.map(|(stage, bytes)| (format!("{}_bytes", stage.name()), *bytes)).collect()
    }

    pub(super) fn retention_json(&self) -> Option<Value> {
        let kept = self.storage.retention?;
        Some(json!({ "seconds": kept.seconds, "limit": kept.limit.name(), "node": kept.node }))
    }

    /// Returns the names of [`Content::cells`].
    pub(super) const fn columns(output: Output) -> &'static [&'static str] {
        if output.is_json() {
            &["size_bytes", "oldest_timestamp", "saved_bytes"]
        } else {
            &["size", "oldest_record"]
        }
    }

    pub(super) fn total(&self) -> Content {
        Content {
            bytes: self.partitions.iter().map(|partition| partition.bytes).sum(),
            saved_bytes: self.partitions.iter().map(|partition| partition.saved_bytes).sum(),
            oldest_ms: self.partitions.iter().filter_map(|partition| partition.oldest_ms).min(),
        }
    }
}

impl Content {
    pub(super) fn cells(self, output: Output) -> Vec<Value> {
        if output.is_json() {
            return vec![json!(self.bytes), json!(self.oldest_ms), json!(self.saved_bytes)];
        }
        let size = self.bytes.map(|bytes| HumanBytes(bytes).to_string());
        vec![json!(size), json!(self.oldest_ms.map(format_timestamp))]
    }

    /// Returns the known figures as the end of a headline.
    pub(super) fn summary(self) -> String {
        let size = self.bytes.map(|bytes| format!("  size {}", HumanBytes(bytes)));
        let oldest = self.oldest_ms.map(|ms| format!("  oldest record {}", format_timestamp(ms)));
        size.into_iter().chain(self.saving()).chain(oldest).collect()
    }

    fn saving(self) -> Option<String> {
        let saved = self.saved_bytes.filter(|saved| *saved > 0)?;
        let original = self.bytes?.saturating_add(saved);
        let percent = saved.saturating_mul(100) / original;
        Some(format!(" (compression saves {percent}% of {})", HumanBytes(original)))
    }
}
