//! Topic name validation. Source: the behaviour of Kafka's `Topic` class, KIP-3.

/// The maximum length of a topic name. It leaves room for `-` and the partition number in a file
/// name.
pub(crate) const TOPIC_NAME_CHARS_MAX: usize = 249;

/// The reason why a topic name is invalid. The messages are Kafka's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopicNameError<'a> {
    /// The name is empty.
    #[error("Topic name is invalid: the empty string is not allowed")]
    Empty,
    /// The name is `.` or `..`.
    #[error("Topic name is invalid: '{0}' is not allowed")]
    Reserved(&'a str),
    /// The name exceeds [`TOPIC_NAME_CHARS_MAX`].
    #[error(
        "Topic name is invalid: the length of '{0}' is longer than the max allowed length \
         {TOPIC_NAME_CHARS_MAX}"
    )]
    TooLong(&'a str),
    /// The name has a character that is not allowed.
    #[error(
        "Topic name is invalid: '{0}' contains one or more characters other than ASCII \
         alphanumerics, '.', '_' and '-'"
    )]
    IllegalCharacter(&'a str),
}

/// Checks that a topic name is well formed.
pub fn check_topic_name(name: &str) -> Result<(), TopicNameError<'_>> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    if name.is_empty() {
        Err(TopicNameError::Empty)
    } else if name == "." || name == ".." {
        Err(TopicNameError::Reserved(name))
    } else if name.len() > TOPIC_NAME_CHARS_MAX {
        Err(TopicNameError::TooLong(name))
    } else if !name.bytes().all(is_legal) {
        Err(TopicNameError::IllegalCharacter(name))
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
