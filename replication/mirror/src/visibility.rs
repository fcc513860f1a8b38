//! What a source may hide from a mirror.
//!
//! A source omits the topics and groups that the mirror's user may not describe, without an error.
//! It does refuse a request for one by name, even if that does not exist. A request for [`PROBE`]
//! therefore shows whether the listings are complete.

use millrace_net::ErrorCode;
use millrace_net::messages::metadata::MetadataResponseTopic;

use crate::{Filter, Settings, literal_names};

/// The name of a topic and of a group that only a permission for all names covers.
pub const PROBE: &str = "__millrace_mirror_probe";
/// The topic whose leaders are the source's group coordinators.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The warning for a source that refuses to describe the group [`PROBE`].
pub const HIDDEN_GROUPS: &str = "the mirror's user may not describe all groups of the source, and \
    the offsets of the others are not copied; grant Describe on group '*', or name the groups in \
    --groups";

/// Returns the warning that follows from the source's metadata for [`PROBE`] or [`OFFSETS_TOPIC`].
pub fn hidden_topics(settings: &Settings, topic: &MetadataResponseTopic) -> Option<&'static str> {
    match topic.name.as_deref()? {
        _ if topic.error_code != ErrorCode::TopicAuthorizationFailed.code() => None,
        PROBE if settings.has_unnamed_topics() => Some(
            "the mirror's user may not describe all topics of the source, and the others are not \
             copied; grant Describe on topic '*', or name the topics in --topics",
        ),
        OFFSETS_TOPIC if settings.has_unnamed_groups() => Some(
            "the mirror's user may not describe __consumer_offsets, so a group whose coordinator \
             is down or moving goes unnoticed",
        ),
        _ => None,
    }
}

/// Returns a warning for each topic that the mirror names, unless `is_known` accepts it.
pub fn missing_topics(
    settings: &Settings,
    filter: &Filter,
    is_known: impl Fn(&str) -> bool,
) -> Vec<String> {
    let missing =
        literal_names(&settings.topics).filter(|name| filter.has_topic(name) && !is_known(name));
    let warning = |name| {
        format!(
            "topic {name} is not copied: the source lacks it, or hides it from the mirror's user"
        )
    };
    missing.map(warning).collect()
}
