//! The subscription and assignment formats of the classic protocol type `consumer`.
//!
//! Classic groups parse subscriptions to know which offsets are still in use, and treat a parse
//! failure as an unknown subscription. Classic members of a consumer group and protocol conversions
//! depend on these formats too. Source: Kafka's `ConsumerProtocolSubscription` and
//! `ConsumerProtocolAssignment`, KIP-429, KIP-792, KIP-881.

use bytes::Bytes;
use millrace_wire::{Reader, WireError, Writer};

/// The protocol type of consumers. The metadata of all other protocol types is opaque.
pub const CONSUMER: &str = "consumer";

/// The first subscription versions with owned partitions, a generation and a rack.
const OWNED_FROM: i16 = 1;
const GENERATION_FROM: i16 = 2;
const RACK_FROM: i16 = 3;
/// The minimum encoded size of a topic with its partition list.
const TOPIC_BYTES_MIN: usize = 6;

/// Partitions by topic name, in their encoded order.
pub type PartitionsByTopic = Vec<(String, Vec<i32>)>;

/// The metadata that a consumer sends in JoinGroup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    /// The version of the encoding.
    pub version: i16,
    /// The names of the subscribed topics.
    pub topics: Vec<String>,
    /// The partitions that the consumer owns. It is empty if the consumer revokes all of them
    /// before it joins.
    pub owned: PartitionsByTopic,
    /// The consumer's rack.
    pub rack: Option<String>,
}

/// Parses only the topics of a subscription. Returns `None` if it is malformed.
pub fn topics(metadata: &[u8]) -> Option<Vec<String>> {
    let mut reader = Reader::new(metadata);
    read_topics(&mut reader).ok().map(|(_, topics)| topics)
}

/// Parses a subscription. Returns `None` if it is malformed.
pub fn parse(metadata: &[u8]) -> Option<Subscription> {
    read(metadata).ok()
}

fn read(metadata: &[u8]) -> Result<Subscription, WireError> {
    let mut reader = Reader::new(metadata);
    let (version, topics) = read_topics(&mut reader)?;
    let mut subscription = Subscription { version, topics, ..Subscription::default() };
    let _user_data = reader.nullable_bytes()?;

    if version >= OWNED_FROM {
        subscription.owned = read_partitions(&mut reader)?;
    }
    if version >= GENERATION_FROM {
        let _generation = reader.i32()?;
    }
    if version >= RACK_FROM {
        subscription.rack = reader.nullable_string()?.map(str::to_owned);
    }
    Ok(subscription)
}

/// Reads the start of a subscription, which is its version and its topic names.
fn read_topics(reader: &mut Reader<'_>) -> Result<(i16, Vec<String>), WireError> {
    let version = reader.i16()?;
    if version < 0 {
        return Err(WireError::Invalid("a negative version"));
    }

    // A topic name takes at least the two bytes of its length.
    let count = reader.array_count(2)?.ok_or(WireError::Invalid("no topics"))?;
    let mut topics = Vec::new();
    for _ in 0..count {
        topics.push(read_string(reader)?);
    }
    Ok((version, topics))
}

fn read_string(reader: &mut Reader<'_>) -> Result<String, WireError> {
    let text = reader.nullable_string()?.ok_or(WireError::Invalid("a null string"))?;
    Ok(text.to_owned())
}

fn read_partitions(reader: &mut Reader<'_>) -> Result<PartitionsByTopic, WireError> {
    let count = reader.array_count(TOPIC_BYTES_MIN)?.unwrap_or(0);
    let mut topics = PartitionsByTopic::new();
    for _ in 0..count {
        let topic = read_string(reader)?;
        let mut partitions = Vec::new();
        for _ in 0..reader.array_count(size_of::<i32>())?.unwrap_or(0) {
            partitions.push(reader.i32()?);
        }
        topics.push((topic, partitions));
    }
    Ok(topics)
}

/// Parses the partitions of an assignment. Empty input has no partitions.
///
/// Returns `None` if the assignment is malformed or has assignor user data, which a group without
/// that assignor would lose.
pub fn assigned(assignment: &[u8]) -> Option<PartitionsByTopic> {
    let (topics, mut rest) = read_assignment(assignment)?;

    if assignment.is_empty() {
        return Some(topics);
    }

    let user_data = rest.nullable_bytes().ok()?;
    if user_data.is_none_or(<[u8]>::is_empty) { Some(topics) } else { None }
}

/// Like [`assigned`], but ignores the assignor's user data.
pub fn assigned_partitions(assignment: &[u8]) -> Option<PartitionsByTopic> {
    read_assignment(assignment).map(|(topics, _)| topics)
}

/// Returns the partitions, and a reader of what follows them.
fn read_assignment(assignment: &[u8]) -> Option<(PartitionsByTopic, Reader<'_>)> {
    let mut reader = Reader::new(assignment);
    if assignment.is_empty() {
        return Some((PartitionsByTopic::new(), reader));
    }

    let version = reader.i16().ok()?;
    if version < 0 {
        return None;
    }
    Some((read_partitions(&mut reader).ok()?, reader))
}

/// Encodes an assignment. `version` should be one that the consumer itself has sent.
pub fn write_assignment(version: i16, topics: &[(&str, Vec<i32>)]) -> Bytes {
    let mut writer = Writer::new();
    writer.i16(version);
    writer.array_count(Some(topics.len()));
    for (topic, partitions) in topics {
        writer.nullable_string(Some(topic));
        writer.array_count(Some(partitions.len()));
        for partition in partitions {
            writer.i32(*partition);
        }
    }
    // The assignment has no user data.
    writer.nullable_bytes(None);
    Bytes::from(writer.into_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_read_from_a_subscription_and_from_nothing_else() {
        // Version 1, topics ["a", "bc"], no user data, no owned partitions.
        let bytes =
            [0, 1, 0, 0, 0, 2, 0, 1, b'a', 0, 2, b'b', b'c', 255, 255, 255, 255, 0, 0, 0, 0];
        assert_eq!(topics(&bytes), Some(vec!["a".to_owned(), "bc".to_owned()]));
        assert_eq!(topics(b""), None);
        assert_eq!(topics(&bytes[..9]), None);
        // These have a negative version, and a topic count that exceeds the input.
        assert_eq!(topics(&[255, 255, 0, 0, 0, 0]), None);
        assert_eq!(topics(&[0, 0, 127, 0, 0, 0]), None);
    }

    #[test]
    fn subscription_has_owned_partitions_and_rack() {
        // Version 3, topics ["a"], user data [9], owned a: [0, 2], generation 7, rack "r".
        let bytes = [
            0, 3, 0, 0, 0, 1, 0, 1, b'a', 0, 0, 0, 1, 9, 0, 0, 0, 1, 0, 1, b'a', 0, 0, 0, 2, 0, 0,
            0, 0, 0, 0, 0, 2, 0, 0, 0, 7, 0, 1, b'r',
        ];
        let expected = Subscription {
            version: 3,
            topics: vec!["a".to_owned()],
            owned: vec![("a".to_owned(), vec![0, 2])],
            rack: Some("r".to_owned()),
        };

        assert_eq!(parse(&bytes), Some(expected));
        assert_eq!(parse(&bytes[..20]), None);
    }

    #[test]
    fn an_assignment_is_read_as_it_was_written() {
        let bytes = write_assignment(1, &[("t", vec![3, 4]), ("u", vec![0])]);
        let expected = vec![("t".to_owned(), vec![3, 4]), ("u".to_owned(), vec![0])];
        assert_eq!(assigned(&bytes), Some(expected));
        assert_eq!(assigned(b""), Some(Vec::new()));
        assert_eq!(assigned(&bytes[..7]), None);
    }
}
