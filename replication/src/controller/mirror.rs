//! How the metadata marks mirrored topics, and which requests the controller rejects for them.
//!
//! The decisions of mirroring itself are in `millrace-mirror`.

use super::configs::invalid_config;
use super::directories::choose_directories;
use super::{Context, NewPartitions, Refusal, RefusalKind};
use crate::image::{FeatureRange, Image, Overrides};
use crate::record::Record;

/// The common prefix of the topic and cluster settings in which mirrors are stored.
pub const MANAGED: &str = "millrace.mirror.";
/// The hidden topic setting that names the topic's mirror, until the topic is promoted.
pub const NAME: &str = "millrace.mirror.name";

/// The topic settings that follow the source's effective value, even if that is a broker default.
pub const EFFECTIVE_SETTINGS: [&str; 9] = [
    "cleanup.policy",
    "compression.type",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.type",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
];
/// The topic settings that follow the source topic's own overrides.
pub(crate) const OVERRIDDEN_SETTINGS: [&str; 11] = [
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.zstd.level",
    "index.interval.bytes",
    "message.timestamp.after.max.ms",
    "message.timestamp.before.max.ms",
    "min.cleanable.dirty.ratio",
    "segment.bytes",
    "segment.index.bytes",
    "segment.jitter.ms",
    "segment.ms",
];

/// Returns the feature that a broker registers if it can mirror. It is never finalized.
pub fn feature() -> FeatureRange {
    FeatureRange {
        name: "millrace.mirror".to_owned(),
        min_supported_version: 0,
        max_supported_version: 1,
    }
}

/// Returns the name of the mirror that writes a topic, if there is one.
pub fn mirror_of<'a>(image: &'a Image, topic: &str) -> Option<&'a str> {
    image.topic_config(topic)?.get(NAME).map(String::as_str)
}

/// Returns the names of all topic settings that follow the source.
pub fn followed_settings() -> impl Iterator<Item = &'static str> {
    EFFECTIVE_SETTINGS.into_iter().chain(OVERRIDDEN_SETTINGS)
}

/// Appends the records that grow a mirrored topic to `total` partitions. No mutation quota applies.
pub fn add_partitions(
    context: &Context<'_>,
    topic: &str,
    total: i32,
    records: &mut Vec<Record>,
) -> Result<(), Refusal> {
    let request = NewPartitions { topic: topic.to_owned(), total, assignments: None };
    let mut added = super::partitions::grow(
        context.image,
        &mut context.placer(),
        &request,
        records.len(),
        &mut |_| true,
    )?;
    choose_directories(context.image, context.full_dirs, &mut added);
    records.append(&mut added);
    Ok(())
}

/// Rejects a broker that would let clients write to the cluster's mirrored topics.
pub(super) fn check_broker(image: &Image, features: &[FeatureRange]) -> Result<(), Refusal> {
    if !features.contains(&feature())
        && let Some(topic) = image.topics().find(|topic| mirror_of(image, &topic.name).is_some())
    {
        let message =
            format!("topic {} is mirrored, so every broker must support mirrors", topic.name);
        return Err(Refusal::new(RefusalKind::UnsupportedVersion, message));
    }
    Ok(())
}

/// Rejects a client's change of a setting that a mirror manages.
pub(super) fn check_change(current: &Overrides, name: &str) -> Result<(), Refusal> {
    if name.starts_with(MANAGED) {
        return Err(invalid_config(format!("{name} is managed by `millrace mirror`")));
    }
    if let Some(mirror) = current.get(NAME)
        && followed_settings().any(|followed| followed == name)
    {
        return Err(invalid_config(format!(
            "{name} follows the source of mirror {mirror}; change it there, or promote the mirror"
        )));
    }
    Ok(())
}
