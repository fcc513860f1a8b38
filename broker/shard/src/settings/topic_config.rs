//! Converts a topic's configuration into the settings of its logs and the validation rules of its
//! batches.

use millrace_config::topic::compresses;
use millrace_config::{TopicConfig, View, setting};
use millrace_engine::{
    Codec, CompressionPolicy, Durability, Keys, LogConfig, Strictness, TierConfig, TimestampType,
    ValidationRules,
};
use millrace_replication::controller::{is_internal_topic, mirror, tier};
use millrace_replication::defaults::MinIsr;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use crate::setup::Setup;

/// A topic's configuration in the form that the storage engine uses.
#[derive(Debug)]
pub struct EngineConfig {
    /// The settings of the topic's logs.
    pub log: LogConfig,
    /// The validation rules of the topic's batches.
    pub rules: ValidationRules,
    /// `millrace.merge.ms`, or 0 if batches are not merged.
    pub merge_ms: u64,
    /// `millrace.segment.compression.lag.ms`, if closed segments are compressed.
    pub compression_lag_ms: Option<u64>,
    /// Whether compression may close a segment before `segment.ms`, because that has its default.
    pub closes_early: bool,
    /// `min.insync.replicas`.
    pub min_isr: MinIsr,
    /// `unclean.leader.election.enable`.
    pub allows_unclean_election: bool,
}

/// Returns the view over the static settings and the dynamic settings in the image.
pub fn view<'a>(setup: &'a Setup, image: &'a Image) -> View<'a> {
    View::in_cluster(&setup.statics, image, BrokerId(setup.node_id), setup.has_broker())
}

/// Returns the test for a topic that does not compress its segments.
pub(crate) fn is_plain<'a>(setup: &'a Setup, image: &'a Image) -> impl Fn(Uuid) -> bool {
    let view = view(setup, image);
    move |id| {
        let topic = image.topic_by_id(id);
        topic.is_some_and(|topic| !compresses(&view, image.topic_config(&topic.name)))
    }
}

/// Resolves the configuration of a topic.
pub fn resolve(setup: &Setup, image: &Image, topic: &str) -> EngineConfig {
    let view = view(setup, image);
    let config = TopicConfig::resolve(&view, image.topic_config(topic));
    let mut log = log_config(&view, &config);

    log.tier = tier::tier_id(image, topic).map(|id| tier_config(id, &config));
    // The broker's default policy may have changed since tiering was enabled.
    log.cleanup_compact &= log.tier.is_none();
    if let Some(tier) = &setup.tier
        && millrace_tier::has_group_state(topic)
    {
        log.min_compaction_lag_ms = log.min_compaction_lag_ms.max(tier.group_history_ms());
    }

    if mirror::mirror_of(image, topic).is_some() {
        // The log starts where the source's does, and loses nothing while the source is down.
        log.is_mirrored = true;
        log.retention_ms = None;
        log.retention_bytes = None;
    }
    if log.is_mirrored || is_internal_topic(topic) {
        log.retention_min_ms = None;
    }

    let overrides = image.topic_config(topic);
    let compression_lag_ms = if log.cleanup_compact || is_internal_topic(topic) {
        None
    } else {
        millrace_config::topic::compression_lag_ms(&view, overrides)
    };
    if !is_internal_topic(topic)
        && let Some(bytes) = millrace_config::topic::compressed_segment_bytes(&view, overrides)
    {
        log.segment_bytes = log.segment_bytes.min(bytes);
    }

    EngineConfig {
        log,
        compression_lag_ms,
        closes_early: millrace_config::topic::is_default(&view, overrides, "segment.ms"),
        rules: rules(&config),
        merge_ms: if is_internal_topic(topic) {
            0
        } else {
            millrace_config::topic::merge_ms(&view, overrides)
        },
        min_isr: view.min_isr(overrides),
        allows_unclean_election: config.unclean_leader_election,
    }
}

/// Whether the topic's own overrides determine its durability contract.
pub(crate) fn sets_contract(image: &Image, topic: &str) -> bool {
    const DECIDING: [&str; 3] = ["millrace.durability", "flush.messages", "flush.ms"];
    image.topic_config(topic).is_some_and(|own| DECIDING.iter().any(|name| own.contains_key(*name)))
}

fn log_config(view: &View<'_>, config: &TopicConfig) -> LogConfig {
    // The tables' rules exclude negative sizes and counts, so these conversions do not fail.
    LogConfig {
        segment_bytes: u32::try_from(config.segment_bytes).unwrap_or(u32::MAX),
        segment_ms: segment_ms(config),
        segment_jitter_ms: unsigned(config.segment_jitter_ms),
        segment_index_bytes: u32::try_from(config.segment_index_bytes).unwrap_or(0),
        index_interval_bytes: u32::try_from(config.index_interval_bytes).unwrap_or(0),
        retention_ms: limit(config.retention_ms),
        retention_bytes: limit(config.retention_bytes),
        retention_min_ms: limit(config.retention_min_ms),
        cleanup_delete: config.cleanup_policy.delete,
        cleanup_compact: config.cleanup_policy.compact,
        min_dirty_ratio_ppm: config.min_cleanable_dirty_ratio_ppm,
        min_compaction_lag_ms: unsigned(config.min_compaction_lag_ms),
        max_compaction_lag_ms: unsigned(config.max_compaction_lag_ms),
        delete_retention_ms: unsigned(config.delete_retention_ms),
        file_delete_delay_ms: unsigned(config.file_delete_delay_ms),
        flush_messages: unsigned(config.flush_messages),
        flush_ms: unsigned(config.flush_ms),
        durability: match config.durability {
            millrace_config::Durability::PageCache | millrace_config::Durability::Auto => {
                Durability::PageCache
            }
            millrace_config::Durability::GroupCommit => Durability::GroupCommit,
            millrace_config::Durability::EveryBatch => Durability::EveryBatch,
        },
        syncs_only_copy: config.durability == millrace_config::Durability::Auto,
        producer_id_expiration_ms: unsigned(view.number(setting!("producer.id.expiration.ms"))),
        producers_max: usize::try_from(view.number(setting!("millrace.producer.ids.max")))
            .unwrap_or(1),
        is_copy_disabled: config.is_copy_disabled,
        ..LogConfig::default()
    }
}

fn tier_config(id: u64, config: &TopicConfig) -> TierConfig {
    const SAME_AS_TOTAL: i64 = -2;
    let local = |own, total| limit(if own == SAME_AS_TOTAL { total } else { own });
    let local_retention_ms = local(config.local_retention_ms, config.retention_ms);
    let local_retention_bytes = local(config.local_retention_bytes, config.retention_bytes);

    TierConfig {
        id,
        local_retention_ms,
        local_retention_bytes,
        // A lag of -1 means the local retention.
        copy_lag_ms: limit(config.copy_lag_ms).or(local_retention_ms),
        copy_lag_bytes: limit(config.copy_lag_bytes).or(local_retention_bytes),
    }
}

/// A compacted log rolls early enough for `max.compaction.lag.ms`: the active segment is never
/// compacted.
fn segment_ms(config: &TopicConfig) -> u64 {
    let ms = unsigned(config.segment_ms);
    let is_compacted = config.cleanup_policy.compact && config.max_compaction_lag_ms > 0;
    if is_compacted { ms.min(unsigned(config.max_compaction_lag_ms)) } else { ms }
}

fn rules(config: &TopicConfig) -> ValidationRules {
    ValidationRules {
        strictness: match config.validation {
            millrace_config::Validation::Header => Strictness::Header,
            millrace_config::Validation::Full => Strictness::Full,
        },
        message_bytes_max: usize::try_from(config.max_message_bytes).unwrap_or(0),
        record_bytes_max: usize::try_from(config.max_decompressed_message_bytes).unwrap_or(0),
        timestamp_type: timestamp_type(config),
        timestamp_before_max_ms: config.timestamp_before_max_ms,
        timestamp_after_max_ms: config.timestamp_after_max_ms,
        keys: if config.cleanup_policy.compact { Keys::Required } else { Keys::Optional },
        compression: compression(config),
    }
}

const fn timestamp_type(config: &TopicConfig) -> TimestampType {
    match config.timestamp_type {
        millrace_config::TimestampType::CreateTime => TimestampType::CreateTime,
        millrace_config::TimestampType::LogAppendTime => TimestampType::LogAppendTime,
    }
}

fn compression(config: &TopicConfig) -> CompressionPolicy {
    let (codec, level) = match config.compression_type.as_str() {
        "uncompressed" => (Codec::None, None),
        "gzip" => (Codec::Gzip, Some(config.gzip_level).filter(|level| *level > 0)),
        "snappy" => (Codec::Snappy, None),
        "lz4" => (Codec::Lz4, None),
        "zstd" => (Codec::Zstd, Some(config.zstd_level)),
        _ => return CompressionPolicy::Producer,
    };
    CompressionPolicy::Topic { codec, level }
}

/// Converts a limit. Kafka's negative values mean that there is no limit.
fn limit(value: i64) -> Option<u64> {
    u64::try_from(value).ok()
}

/// Converts a time or count that cannot be negative.
fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}
