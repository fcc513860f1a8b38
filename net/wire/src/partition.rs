//! The two ways to identify a partition. Both sort by topic, and then by index.

use std::fmt;

use crate::Uuid;

/// Identifies a partition by its topic's id, which is never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId {
    /// The id of the topic.
    pub topic: Uuid,
    /// The zero-based index within the topic.
    pub index: i32,
}

impl PartitionId {
    /// Identifies partition `index` of `topic`.
    #[inline]
    pub const fn new(topic: Uuid, index: i32) -> Self {
        Self { topic, index }
    }
}

/// Identifies a partition by its topic's name. The topic need not exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicPartition {
    /// The name of the topic.
    pub topic: String,
    /// The zero-based index within the topic.
    pub index: i32,
}

impl TopicPartition {
    /// Identifies partition `index` of `topic`.
    pub fn new(topic: impl Into<String>, index: i32) -> Self {
        Self { topic: topic.into(), index }
    }
}

/// Kafka's text form, such as `orders-3`.
impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.index)
    }
}
