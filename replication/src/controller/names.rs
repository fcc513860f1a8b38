//! Topic name validation. Source: the behaviour of Kafka's `Topic` class, KIP-3.

/// The maximum length of a topic name. It leaves room for `-` and the partition number in a file
/// name.
pub const TOPIC_NAME_CHARS_MAX: usize = 249;

/// The name of the metadata log. Clients cannot create a topic with this name.
pub const CLUSTER_METADATA_TOPIC: &str = "__cluster_metadata";

/// Checks that a topic name is well formed. The error is Kafka's message.
pub fn check_topic_name(name: &str) -> Result<(), String> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if name.is_empty() {
        Err("Topic name is invalid: the empty string is not allowed".to_owned())
    } else if name == "." || name == ".." {
        Err(format!("Topic name is invalid: '{name}' is not allowed"))
    } else if name.len() > TOPIC_NAME_CHARS_MAX {
        Err(format!(
            "Topic name is invalid: the length of '{name}' is longer than the max allowed length \
             {TOPIC_NAME_CHARS_MAX}"
        ))
    } else if !name.bytes().all(is_legal) {
        Err(format!(
            "Topic name is invalid: '{name}' contains one or more characters other than ASCII \
             alphanumerics, '.', '_' and '-'"
        ))
    } else {
        Ok(())
    }
}

/// Returns the name as it appears in metrics. Two topics with the same key must not both exist.
pub(crate) fn collision_key(name: &str) -> String {
    name.replace('.', "_")
}

/// Whether the name is that of an internal topic, which the broker manages itself.
pub fn is_internal_topic(name: &str) -> bool {
    matches!(name, "__consumer_offsets" | "__transaction_state" | "__share_group_state")
}
