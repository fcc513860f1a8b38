//! Chooses the changes that apply to a topic, and predicts the result of each.

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_cli_base::replicas::replication;
use millrace_engine::Codec;
use millrace_engine::compression::Level;
use millrace_net::ErrorCode;
use millrace_net::messages::metadata::MetadataResponseTopic;

use super::model::{Leader, can_merge};
use super::sample::Sample;
use super::segments::{self, Input};
use crate::topic::preset::{COMPRESSION_TYPE, LOGS_MERGE_MS, MERGE_MS};

const CLEANUP_POLICY: &str = "cleanup.policy";
const SEGMENT_COMPRESSION: &str = "millrace.segment.compression";
const GZIP_LEVEL: &str = "compression.gzip.level";
const ZSTD_LEVEL: &str = "compression.zstd.level";
/// The codecs in the order of their CPU cost. Some clients read only gzip.
const CODECS: [Codec; 3] = [Codec::Lz4, Codec::Zstd, Codec::Gzip];
/// Fewer partitions gain little once each receives this much in a merge window.
const WINDOW_BYTES: f64 = 65_536.0;

/// The topic's present settings.
pub(super) struct Settings {
    replicas: usize,
    gzip_level: Level,
    zstd_level: Level,
    merge_ms: u32,
    /// Whether the broker is known to lack merging.
    lacks_merging: bool,
    /// Whether segments are compressed, or `None` if the broker is known to lack the setting.
    compresses_segments: Option<bool>,
    /// Compacted and internal topics ignore that setting.
    pub allows_segment_compression: bool,
}

impl Settings {
    pub(super) fn read(
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
    ) -> Result<Self, CliError> {
        let resource = Resource::topic(topic.name.as_deref().unwrap_or_default());
        let keys = [
            CLEANUP_POLICY,
            COMPRESSION_TYPE,
            GZIP_LEVEL,
            ZSTD_LEVEL,
            MERGE_MS,
            SEGMENT_COMPRESSION,
        ];
        let keys = keys.map(str::to_owned).to_vec();
        let entries = match config::describe(cluster, &resource, Some(keys)) {
            Err(error) if error.code == Some(ErrorCode::TopicAuthorizationFailed) => {
                output::warn(&format!("default settings are assumed: {}", error.message()));
                Vec::new()
            }
            entries => entries?,
        };

        let value = |name: &str| entries.iter().find(|entry| entry.name == name)?.value.as_deref();
        Ok(Self {
            replicas: replication(topic),
            // The value -1 selects the codec's default.
            gzip_level: value(GZIP_LEVEL)
                .and_then(|level| level.parse().ok())
                .filter(|level| *level > 0),
            zstd_level: value(ZSTD_LEVEL).and_then(|level| level.parse().ok()),
            merge_ms: value(MERGE_MS).and_then(|ms| ms.parse().ok()).unwrap_or(0),
            lacks_merging: !entries.is_empty() && value(MERGE_MS).is_none(),
            compresses_segments: match value(SEGMENT_COMPRESSION) {
                Some(codec) => Some(codec.trim() == "zstd"),
                None => entries.is_empty().then_some(false),
            },
            allows_segment_compression: !topic.is_internal
                && !value(CLEANUP_POLICY).is_some_and(|policy| policy.contains("compact")),
        })
    }
}

/// A way to store the topic's records.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub codec: Codec,
    /// The merge window, or `None` if batches stay as they are.
    pub merge_ms: Option<u32>,
    /// The partition count of a new topic, or `None` if the topic stays.
    pub partitions: Option<usize>,
    /// What the segments hold, if the codec applies to them instead of to batches.
    pub segments: Option<Input>,
}

pub(super) struct Change {
    pub layout: Layout,
    /// The predicted size of all batches that the sample represents.
    pub stored_bytes: f64,
    pub command: String,
    /// Whether the cluster has the settings that the command needs.
    pub is_supported: bool,
    /// Whether the topic already has this saving, which the sampled batches do not show.
    pub is_applied: bool,
}

/// Returns the changes with their predictions: those of batches, the simplest first, and then
/// those of segments.
pub(super) fn predict(
    name: &str,
    sample: &Sample,
    settings: &Settings,
    merge_ms: u32,
) -> Result<Vec<Change>, CliError> {
    let zstd = Layout { codec: Codec::Zstd, merge_ms: None, partitions: None, segments: None };
    let compressed = CODECS.map(|codec| Layout { codec, ..zstd });
    let mut layouts = compressed.to_vec();

    if sample.batches().any(|(batch, _)| can_merge(batch) && batch.arrival_ms.is_some()) {
        // The sample of a merging topic already shows the effect of its own window.
        if merge_ms > settings.merge_ms {
            layouts.extend(compressed.map(|layout| Layout { merge_ms: Some(merge_ms), ..layout }));
        }

        let merge_ms = merge_ms.max(settings.merge_ms);
        if let partitions @ Some(_) = fewer_partitions(sample, merge_ms) {
            layouts.push(Layout { merge_ms: Some(merge_ms), partitions, ..zstd });
        }
    }

    if !sample.blocks.is_empty() {
        layouts.push(Layout { segments: Some(Input::Unchanged), ..zstd });
        if segments::has_weak_codec(sample) {
            layouts.push(Layout { segments: Some(Input::Uncompressed), ..zstd });
        }
    }

    let change = |layout: Layout| {
        Ok(Change {
            layout,
            stored_bytes: layout.stored_bytes(sample, settings)?,
            command: layout.command(name, settings),
            is_supported: (layout.merge_ms.is_none() || !settings.lacks_merging)
                && (layout.segments.is_none() || settings.compresses_segments.is_some()),
            is_applied: layout.segments == Some(Input::Unchanged)
                && settings.compresses_segments == Some(true),
        })
    };
    layouts.into_iter().map(change).collect()
}

/// Returns the partition count that fills the merge window, if it is at most half of those in use.
fn fewer_partitions(sample: &Sample, merge_ms: u32) -> Option<usize> {
    let bytes_per_s = sample.total(|batch| batch.plain_bytes) / sample.seconds()?;
    let window_bytes = bytes_per_s * f64::from(merge_ms) / 1e3;

    let active = sample.offsets.values().filter(|count| **count > 0).count();
    (1..=active / 2).find(|count| window_bytes / *count as f64 <= WINDOW_BYTES)
}

impl Layout {
    fn stored_bytes(self, sample: &Sample, settings: &Settings) -> Result<f64, CliError> {
        if let Some(input) = self.segments {
            return segments::stored_bytes(sample, input);
        }

        let level =
            if self.codec == Codec::Gzip { settings.gzip_level } else { settings.zstd_level };

        let mut bytes = 0.0;
        for partition in &sample.partitions {
            let mut leader =
                Leader { codec: self.codec, level, window_ms: self.merge_ms.unwrap_or(0).into() };
            if let Some(count) = self.partitions {
                // A partition with n times the traffic collects what this one does in n windows.
                leader.window_ms /= sample.share(partition.index) * count as f64;
                // The new topic has the default level.
                leader.level = None;
            }
            bytes += leader.stored_bytes(&partition.batches)? as f64 * partition.weight;
        }
        Ok(bytes)
    }

    fn command(self, name: &str, settings: &Settings) -> String {
        if let Some(input) = self.segments {
            let command = format!("millrace topic alter {name} --set {SEGMENT_COMPRESSION}=zstd");
            return match input {
                Input::Unchanged => command,
                Input::Uncompressed => format!("{command} --set {COMPRESSION_TYPE}=uncompressed"),
            };
        }

        let Some(count) = self.partitions else {
            let merge = self.merge_ms.map_or_default(|ms| format!(" --set {MERGE_MS}={ms}"));
            let codec = self.codec.name();
            return format!("millrace topic alter {name} --set {COMPRESSION_TYPE}={codec}{merge}");
        };

        let merge_ms = self.merge_ms.filter(|ms| *ms != LOGS_MERGE_MS);
        format!(
            "millrace topic create {name}-merged --partitions {count} --replication-factor {} --preset logs{}",
            settings.replicas,
            merge_ms.map_or_default(|ms| format!(" --config {MERGE_MS}={ms}"))
        )
    }

    /// Returns the name by which the output refers to the change.
    pub(super) fn name(self) -> String {
        match (self.segments, self.partitions, self.merge_ms) {
            (Some(Input::Unchanged), ..) => "segments".to_owned(),
            (Some(Input::Uncompressed), ..) => "segments-only".to_owned(),
            (None, Some(_), _) => "fewer-partitions".to_owned(),
            (None, None, Some(_)) => format!("merge-{}", self.codec.name()),
            (None, None, None) => self.codec.name().to_owned(),
        }
    }
}
