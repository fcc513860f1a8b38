//! The typed configuration of a topic: its overrides, resolved over the broker's layers.

use millrace_properties::split_list;
use millrace_replication::config_key::parse_bool;
use millrace_replication::image::Overrides;

use super::key::{FLAG, FRACTION, NUMBER, value_type};
use super::tables::{TOPIC, topic_key};
use super::view::{Source, View, clamp, number, scaled};

/// The cleanup policy. If neither flag is set, all data is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Segments past retention are deleted.
    pub delete: bool,
    /// Records are removed once a newer record has the same key.
    pub compact: bool,
}

/// The source of record timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampType {
    /// The producer sets the timestamp.
    CreateTime,
    /// The broker sets the timestamp when it appends the record.
    LogAppendTime,
}

/// What must complete before a write is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// The write reached the page cache.
    PageCache,
    /// Like `GroupCommit` for `acks=all` while the leader is the only in-sync replica, and otherwise
    /// like `PageCache`.
    Auto,
    /// An fsync that is shared with other writes has completed.
    GroupCommit,
    /// An fsync for this batch alone has completed.
    EveryBatch,
}

/// How thoroughly a batch is validated before it is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Validation {
    /// Only the header, the CRC and the counts are checked.
    Header,
    /// Every record is parsed, as in Kafka.
    Full,
}

/// The effective configuration of a topic. Times are in milliseconds and sizes in bytes. As in
/// Kafka, -1 means unlimited.
#[derive(Clone, Debug, PartialEq)]
pub struct TopicConfig {
    /// `cleanup.policy`.
    pub cleanup_policy: CleanupPolicy,
    /// `retention.ms`; -1 is unlimited.
    pub retention_ms: i64,
    /// `retention.bytes`, per partition; -1 is unlimited.
    pub retention_bytes: i64,
    /// `millrace.retention.min.ms`; -1 is unlimited.
    pub retention_min_ms: i64,
    /// `local.retention.ms`; -2 is the total retention.
    pub local_retention_ms: i64,
    /// `local.retention.bytes`; -2 is the total retention.
    pub local_retention_bytes: i64,
    /// `remote.copy.lag.ms`; -1 is the local retention.
    pub copy_lag_ms: i64,
    /// `remote.copy.lag.bytes`; -1 is the local retention.
    pub copy_lag_bytes: i64,
    /// `remote.log.copy.disable`.
    pub is_copy_disabled: bool,
    /// `segment.bytes`.
    pub segment_bytes: i32,
    /// `segment.ms`.
    pub segment_ms: i64,
    /// `segment.jitter.ms`.
    pub segment_jitter_ms: i64,
    /// `segment.index.bytes`.
    pub segment_index_bytes: i32,
    /// `index.interval.bytes`.
    pub index_interval_bytes: i32,
    /// `max.message.bytes`: the largest batch.
    pub max_message_bytes: i32,
    /// `max.decompressed.message.bytes`: the largest record of a compressed batch.
    pub max_decompressed_message_bytes: i32,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`.
    pub timestamp_after_max_ms: i64,
    /// `flush.messages`; `i64::MAX` means never.
    pub flush_messages: i64,
    /// `flush.ms`; `i64::MAX` means never.
    pub flush_ms: i64,
    /// `file.delete.delay.ms`.
    pub file_delete_delay_ms: i64,
    /// `compression.type`, as written.
    pub compression_type: String,
    /// `compression.gzip.level`; -1 is gzip's own default.
    pub gzip_level: i32,
    /// `compression.zstd.level`.
    pub zstd_level: i32,
    /// `delete.retention.ms`.
    pub delete_retention_ms: i64,
    /// `min.cleanable.dirty.ratio`, in millionths.
    pub min_cleanable_dirty_ratio_ppm: u32,
    /// `min.compaction.lag.ms`.
    pub min_compaction_lag_ms: i64,
    /// `max.compaction.lag.ms`.
    pub max_compaction_lag_ms: i64,
    /// `unclean.leader.election.enable`.
    pub unclean_leader_election: bool,
    /// `millrace.durability`, or the contract that `flush.messages` implies if that is not set.
    pub durability: Durability,
    /// `millrace.validation`.
    pub validation: Validation,
}

/// The typed key of a topic setting. See [`super::key`].
#[derive(Clone, Copy)]
struct TopicKey<const TYPE: u8>(&'static str);

/// Returns the key of the topic setting with this name.
macro_rules! key {
    ($name:literal) => {
        TopicKey::<{ value_type(TOPIC, $name) }>($name)
    };
}

impl TopicConfig {
    /// Resolves a topic's configuration. `overrides` are the topic's own settings.
    ///
    /// An invalid stored value, which another version may have written, is skipped in favor of the
    /// next layer.
    pub fn resolve(view: &View<'_>, overrides: Option<&Overrides>) -> Self {
        let topic = Topic { view, overrides };
        Self {
            cleanup_policy: topic.cleanup_policy(),
            retention_ms: topic.number(key!("retention.ms")),
            retention_bytes: topic.number(key!("retention.bytes")),
            local_retention_ms: topic.number(key!("local.retention.ms")),
            local_retention_bytes: topic.number(key!("local.retention.bytes")),
            retention_min_ms: topic.number(key!("millrace.retention.min.ms")),
            copy_lag_ms: topic.number(key!("remote.copy.lag.ms")),
            copy_lag_bytes: topic.number(key!("remote.copy.lag.bytes")),
            is_copy_disabled: topic.flag(key!("remote.log.copy.disable")),
            segment_bytes: match topic.text(key!("internal.segment.bytes")).parse() {
                Ok(bytes @ 1..) => bytes,
                _ => topic.int(key!("segment.bytes")),
            },
            segment_ms: topic.number(key!("segment.ms")),
            segment_jitter_ms: topic.number(key!("segment.jitter.ms")),
            segment_index_bytes: topic.int(key!("segment.index.bytes")),
            index_interval_bytes: topic.int(key!("index.interval.bytes")),
            max_message_bytes: topic.int(key!("max.message.bytes")),
            max_decompressed_message_bytes: topic.int(key!("max.decompressed.message.bytes")),
            timestamp_type: match topic.text(key!("message.timestamp.type")).trim() {
                "LogAppendTime" => TimestampType::LogAppendTime,
                _ => TimestampType::CreateTime,
            },
            timestamp_before_max_ms: topic.number(key!("message.timestamp.before.max.ms")),
            timestamp_after_max_ms: topic.number(key!("message.timestamp.after.max.ms")),
            flush_messages: topic.number(key!("flush.messages")),
            flush_ms: topic.number(key!("flush.ms")),
            file_delete_delay_ms: topic.number(key!("file.delete.delay.ms")),

            compression_type: topic.text(key!("compression.type")).trim().to_owned(),
            gzip_level: topic.int(key!("compression.gzip.level")),
            zstd_level: topic.int(key!("compression.zstd.level")),
            delete_retention_ms: topic.number(key!("delete.retention.ms")),
            min_cleanable_dirty_ratio_ppm: topic.millionths(key!("min.cleanable.dirty.ratio")),
            min_compaction_lag_ms: topic.number(key!("min.compaction.lag.ms")),
            max_compaction_lag_ms: topic.number(key!("max.compaction.lag.ms")),
            unclean_leader_election: topic.flag(key!("unclean.leader.election.enable")),
            durability: topic.durability(),
            validation: match topic.text(key!("millrace.validation")).trim() {
                "header" => Validation::Header,
                _ => Validation::Full,
            },
        }
    }
}

/// Resolves a topic's `millrace.merge.ms`.
pub fn merge_ms(view: &View<'_>, overrides: Option<&Overrides>) -> u64 {
    Topic { view, overrides }.number(key!("millrace.merge.ms")).unsigned_abs()
}

/// Resolves a topic's `millrace.segment.compression.lag.ms`, if its segments are to be compressed.
pub fn compression_lag_ms(view: &View<'_>, overrides: Option<&Overrides>) -> Option<u64> {
    let topic = Topic { view, overrides };
    let is_on = topic.text(key!("millrace.segment.compression")).trim() == "zstd";
    is_on.then(|| topic.number(key!("millrace.segment.compression.lag.ms")).unsigned_abs())
}

/// Returns whether a topic with these settings compresses its segments, unless it is an internal one.
pub fn compresses(view: &View<'_>, overrides: Option<&Overrides>) -> bool {
    let topic = Topic { view, overrides };
    topic.text(key!("millrace.segment.compression")).trim() == "zstd"
        && !topic.text(key!("cleanup.policy")).contains("compact")
}

/// The default of `segment.bytes` under compression. An open segment saves nothing.
pub(super) const COMPRESSED_SEGMENT_BYTES: u32 = 128 << 20;
/// What a larger `segment.bytes` turns off.
pub(super) const SMALL_SEGMENTS: &str = "the segments of 128 MiB under segment compression";
/// What another `segment.ms` turns off.
pub(super) const EARLY_CLOSE: &str =
    "the closing of segments after 6 hours under segment compression";

/// Returns [`COMPRESSED_SEGMENT_BYTES`], if it applies.
pub fn compressed_segment_bytes(view: &View<'_>, overrides: Option<&Overrides>) -> Option<u32> {
    let applies = compresses(view, overrides) && is_default(view, overrides, "segment.bytes");
    applies.then_some(COMPRESSED_SEGMENT_BYTES)
}

/// Returns whether a topic setting has its default value. Tools that copy a topic restate that value.
pub fn is_default(view: &View<'_>, overrides: Option<&Overrides>, name: &'static str) -> bool {
    let layers = view.all_of_topic(overrides, name);
    let default = layers.iter().find(|layer| layer.source == Source::Default);
    layers.first().map(|layer| &layer.value) == default.map(|layer| &layer.value)
}

/// Names each of a compressed topic's own settings that keeps its segments open for longer.
pub fn disabled_features(view: &View<'_>, overrides: Option<&Overrides>) -> Vec<String> {
    let Some(own) = overrides else { return Vec::new() };
    if !compresses(view, overrides) {
        return Vec::new();
    }

    let bytes = Topic { view, overrides }.number(key!("segment.bytes"));
    let is_large = bytes > i64::from(COMPRESSED_SEGMENT_BYTES);

    [("segment.bytes", is_large, SMALL_SEGMENTS), ("segment.ms", true, EARLY_CLOSE)]
        .into_iter()
        .filter(|(name, applies, _)| *applies && !is_default(view, overrides, name))
        .filter_map(|(name, _, feature)| {
            Some(format!("{name}={} turns off {feature}", own.get(name)?.trim()))
        })
        .collect()
}

struct Topic<'a> {
    view: &'a View<'a>,
    overrides: Option<&'a Overrides>,
}

impl Topic<'_> {
    fn text<const TYPE: u8>(&self, key: TopicKey<TYPE>) -> String {
        let layers = self.view.all_of_topic(self.overrides, key.0);
        layers.into_iter().next().map_or_default(|layer| layer.value)
    }

    fn number(&self, key: TopicKey<NUMBER>) -> i64 {
        number(Some(self.text(key)), topic_key(key.0), key.0)
    }

    fn int(&self, key: TopicKey<NUMBER>) -> i32 {
        clamp(self.number(key))
    }

    fn millionths(&self, key: TopicKey<FRACTION>) -> u32 {
        // A fraction is at most 1, so the product fits.
        u32::try_from(scaled(&self.text(key), 1_000_000)).unwrap_or(u32::MAX)
    }

    fn flag(&self, key: TopicKey<FLAG>) -> bool {
        parse_bool(&self.text(key)).unwrap_or_default()
    }

    fn cleanup_policy(&self) -> CleanupPolicy {
        let text = self.text(key!("cleanup.policy"));
        let policies = split_list(&text);
        CleanupPolicy {
            delete: policies.contains(&"delete"),
            compact: policies.contains(&"compact"),
        }
    }

    /// An explicit durability contract takes precedence. Otherwise, flushing after every message
    /// means `group-commit`. As in Kafka, larger counts and times acknowledge from the page cache
    /// and only bound how long data stays unsynced.
    fn durability(&self) -> Durability {
        let layers = self.view.all_of_topic(self.overrides, "millrace.durability");
        let effective = layers.first();
        let is_set = effective.is_some_and(|layer| layer.source != Source::Default);

        match effective.map(|layer| layer.value.trim()) {
            Some("page-cache") => Durability::PageCache,
            Some("group-commit") => Durability::GroupCommit,
            Some("every-batch") => Durability::EveryBatch,
            Some(_) | None if !is_set && self.number(key!("flush.messages")) == 1 => {
                Durability::GroupCommit
            }
            Some(_) | None => Durability::Auto,
        }
    }
}

#[cfg(test)]
mod tests;
