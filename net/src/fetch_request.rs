//! Decodes a Fetch request in place, without allocating for any number of partitions.
//!
//! [`FetchRequestView::decode`] validates the whole request once, so iterating over the view cannot
//! fail.

#![expect(clippy::inline_always, reason = "a call would copy the reader and the views")]

use crate::messages::fetch::{
    FetchPartition, FetchRequest, FetchTopic, ForgottenTopic, ReplicaState,
};
use millrace_wire::field::{self, Form};
use millrace_wire::{Reader, Uuid, WireError};

/// The first version with a fetch session.
const SESSION_FROM: i16 = 7;
/// The first version that includes the client's rack.
const RACK_FROM: i16 = 11;
/// The first version that names topics by id.
const TOPIC_ID_FROM: i16 = 13;
/// The last version that starts with the replica ID. Later versions put it in a tagged field.
const REPLICA_ID_UNTIL: i16 = 14;
/// The minimum encoded size of a topic: the name's length and the array count.
const TOPIC_BYTES_MIN: usize = 3;
/// The minimum encoded size of a partition: in version 4, an index, an offset and a size.
const PARTITION_BYTES_MIN: usize = 16;

/// A Fetch request, versions 4 to 18, borrowed from its frame.
#[derive(Clone, Debug)]
pub struct FetchRequestView<'a> {
    /// The fetching follower. Its ID is -1 for a consumer.
    pub replica: ReplicaState,
    /// The cluster ID that the client expects, from version 12 on.
    pub cluster_id: Option<&'a str>,
    /// The maximum time to wait for `min_bytes`, in milliseconds.
    pub max_wait_ms: i32,
    /// The minimum number of record bytes to wait for.
    pub min_bytes: i32,
    /// The maximum number of record bytes across all partitions.
    pub max_bytes: i32,
    /// 0 for `read_uncommitted`, or 1 for `read_committed`.
    pub isolation_level: i8,
    /// The fetch session, 0 for none.
    pub session_id: i32,
    /// The session epoch. 0 starts a session, and -1 closes it or requests none.
    pub session_epoch: i32,
    /// The client's rack; empty for none.
    pub rack_id: &'a str,
    /// The number of topics in the request.
    pub topic_count: usize,
    /// The total number of partitions across all topics.
    pub partition_count: usize,
    /// The number of topics with partitions to remove from the session.
    pub forgotten_topic_count: usize,
    version: i16,
    topics: Reader<'a>,
    forgotten: Reader<'a>,
}

/// One topic of a Fetch request.
#[derive(Clone, Debug)]
pub struct FetchTopicView<'a> {
    /// The topic's name; empty from version 13.
    pub name: &'a str,
    /// The topic's id; zero before version 13.
    pub topic_id: Uuid,
    /// The number of this topic's partitions in the request.
    pub partition_count: usize,
    version: i16,
    partitions: Reader<'a>,
}

/// A topic with partitions to remove from the fetch session.
#[derive(Clone, Debug)]
pub(crate) struct ForgottenTopicView<'a> {
    /// The topic's name; empty from version 13.
    pub name: &'a str,
    /// The topic's id; zero before version 13.
    pub topic_id: Uuid,
    /// The number of partitions to remove.
    pub partition_count: usize,
    partitions: Reader<'a>,
}

impl<'a> FetchRequestView<'a> {
    /// Decodes and validates the body of a Fetch request.
    ///
    /// - `reader` must be at the start of the body, and is left at its end.
    /// - An unknown version causes [`WireError::Invalid`].
    pub fn decode(reader: &mut Reader<'a>, version: i16) -> Result<Self, WireError> {
        if !(FetchRequest::VERSION_MIN..=FetchRequest::VERSION_MAX).contains(&version) {
            return Err(WireError::Invalid("FetchRequest has no such version"));
        }

        let form = field::form(version, FetchRequest::FLEXIBLE_FROM);
        let replica_id = if version <= REPLICA_ID_UNTIL { reader.i32()? } else { -1 };
        let mut view = Self {
            replica: ReplicaState { replica_id, ..ReplicaState::default() },
            cluster_id: None,
            max_wait_ms: reader.i32()?,
            min_bytes: reader.i32()?,
            max_bytes: reader.i32()?,
            isolation_level: reader.i8()?,
            session_id: 0,
            session_epoch: -1,
            rack_id: "",
            topic_count: 0,
            partition_count: 0,
            forgotten_topic_count: 0,
            version,
            topics: Reader::new(&[]),
            forgotten: Reader::new(&[]),
        };
        if version >= SESSION_FROM {
            view.session_id = reader.i32()?;
            view.session_epoch = reader.i32()?;
        }

        view.topic_count = field::not_null(field::read_count(reader, form, TOPIC_BYTES_MIN)?)?;
        view.topics = reader.clone();
        for _ in 0..view.topic_count {
            let count = read_topic(reader, version)?.partition_count;
            skip_partitions(reader, version, count)?;
            view.partition_count += count;
        }

        if version >= SESSION_FROM {
            let count = field::read_count(reader, form, TOPIC_BYTES_MIN)?;
            view.forgotten_topic_count = field::not_null(count)?;
            view.forgotten = reader.clone();
            for _ in 0..view.forgotten_topic_count {
                read_forgotten_topic(reader, version)?;
            }
        }

        if version >= RACK_FROM {
            view.rack_id = field::not_null(field::read_nullable_str(reader, form)?)?;
        }
        if form == Form::Compact {
            view.read_tagged_fields(reader)?;
        }
        Ok(view)
    }

    /// The topics in the order of the request.
    #[inline]
    pub fn topics(&self) -> impl Iterator<Item = FetchTopicView<'a>> + use<'a> {
        let mut reader = self.topics.clone();
        let version = self.version;
        // The request was already validated, so decoding a topic cannot fail.
        (0..self.topic_count).rev().map_while(move |following| {
            let topic = read_topic(&mut reader, version).ok()?;
            // The last topic's partitions need not be skipped, because nothing follows.
            if following > 0 {
                skip_partitions(&mut reader, version, topic.partition_count).ok()?;
            }
            Some(topic)
        })
    }

    /// Iterates over the topics to remove from the session, in request order.
    pub(crate) fn forgotten_topics(
        &self,
    ) -> impl Iterator<Item = ForgottenTopicView<'a>> + use<'a> {
        let mut reader = self.forgotten.clone();
        let version = self.version;
        (0..self.forgotten_topic_count)
            .map_while(move |_| read_forgotten_topic(&mut reader, version).ok())
    }

    fn read_tagged_fields(&mut self, reader: &mut Reader<'a>) -> Result<(), WireError> {
        let version = self.version;
        reader.tagged_fields(|tag, reader| {
            if tag == 0 {
                self.cluster_id = field::read_nullable_str(reader, Form::Compact)?;
            } else if tag == 1 && version > REPLICA_ID_UNTIL {
                self.replica = ReplicaState::decode(reader, version)?;
            }
            Ok(())
        })
    }
}

impl FetchTopicView<'_> {
    /// The partitions in the order of the request.
    #[inline]
    pub fn partitions(&self) -> impl Iterator<Item = FetchPartition> + use<'_> {
        let mut reader = self.partitions.clone();
        let version = self.version;
        (0..self.partition_count)
            .map_while(move |_| FetchPartition::decode(&mut reader, version).ok())
    }
}

impl ForgottenTopicView<'_> {
    /// The partitions in the order of the request.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = i32> + use<'_> {
        let mut reader = self.partitions.clone();
        (0..self.partition_count).map_while(move |_| reader.i32().ok())
    }
}

/// Reads a topic up to its first partition.
#[inline(always)]
fn read_topic<'a>(reader: &mut Reader<'a>, version: i16) -> Result<FetchTopicView<'a>, WireError> {
    let form = field::form(version, FetchRequest::FLEXIBLE_FROM);
    let (name, topic_id) = read_name_or_id(reader, version)?;
    let count = field::read_count(reader, form, PARTITION_BYTES_MIN)?;
    let partition_count = field::not_null(count)?;
    Ok(FetchTopicView { name, topic_id, partition_count, version, partitions: reader.clone() })
}

/// Validates and skips the rest of a topic.
#[inline]
fn skip_partitions(reader: &mut Reader<'_>, version: i16, count: usize) -> Result<(), WireError> {
    let form = field::form(version, FetchRequest::FLEXIBLE_FROM);

    // This is the size of a partition without its tagged fields. Version 5 adds the log start
    // offset, 9 the current leader epoch, and 12 the last fetched epoch.
    let fixed_bytes = match version {
        ..=4 => PARTITION_BYTES_MIN,
        5..=8 => 24,
        9..=11 => 28,
        12.. => 32,
    };
    for _ in 0..count {
        // Only tagged fields can be invalid, so a partition without any is skipped.
        if form == Form::Classic {
            reader.raw(fixed_bytes)?;
        } else if reader.rest().get(fixed_bytes) == Some(&0) {
            reader.raw(fixed_bytes + 1)?;
        } else {
            FetchPartition::decode(reader, version)?;
        }
    }

    end_struct(reader, form)
}

fn read_forgotten_topic<'a>(
    reader: &mut Reader<'a>,
    version: i16,
) -> Result<ForgottenTopicView<'a>, WireError> {
    let form = field::form(version, FetchRequest::FLEXIBLE_FROM);
    let (name, topic_id) = read_name_or_id(reader, version)?;
    let partition_count = field::not_null(field::read_count(reader, form, size_of::<i32>())?)?;
    let partitions = reader.clone();

    reader.raw(partition_count * size_of::<i32>())?;
    end_struct(reader, form)?;
    Ok(ForgottenTopicView { name, topic_id, partition_count, partitions })
}

#[inline(always)]
fn read_name_or_id<'a>(
    reader: &mut Reader<'a>,
    version: i16,
) -> Result<(&'a str, Uuid), WireError> {
    if version >= TOPIC_ID_FROM {
        return Ok(("", reader.uuid()?));
    }
    let form = field::form(version, FetchRequest::FLEXIBLE_FROM);
    let name = field::not_null(field::read_nullable_str(reader, form)?)?;
    Ok((name, Uuid::ZERO))
}

/// Skips the tagged fields at the end of a flexible struct.
#[inline(always)]
fn end_struct(reader: &mut Reader<'_>, form: Form) -> Result<(), WireError> {
    match form {
        Form::Classic => Ok(()),
        Form::Compact => reader.skip_tagged_fields(),
    }
}

impl FetchRequestView<'_> {
    /// Copies the view into an owned request struct.
    pub fn to_request(&self) -> FetchRequest {
        let tagged_replica = self.version > REPLICA_ID_UNTIL;
        let topics = self.topics().map(|topic| FetchTopic {
            topic: topic.name.to_owned(),
            topic_id: topic.topic_id,
            partitions: topic.partitions().collect(),
        });
        let forgotten = self.forgotten_topics().map(|topic| ForgottenTopic {
            topic: topic.name.to_owned(),
            topic_id: topic.topic_id,
            partitions: topic.partitions().collect(),
        });

        FetchRequest {
            cluster_id: self.cluster_id.map(str::to_owned),
            replica_id: if tagged_replica { -1 } else { self.replica.replica_id },
            replica_state: if tagged_replica {
                self.replica.clone()
            } else {
                ReplicaState::default()
            },
            max_wait_ms: self.max_wait_ms,
            min_bytes: self.min_bytes,
            max_bytes: self.max_bytes,
            isolation_level: self.isolation_level,
            session_id: self.session_id,
            session_epoch: self.session_epoch,
            topics: topics.collect(),
            forgotten_topics_data: forgotten.collect(),
            rack_id: self.rack_id.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_codegen::sample::Sampler;
    use std::path::Path;

    #[test]
    fn view_matches_the_generated_decoder_in_every_version() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("schema");
        let schemas = millrace_codegen::load(&directory).unwrap();
        let schema = &schemas["fetch"];

        for version in FetchRequest::VERSION_MIN..=FetchRequest::VERSION_MAX {
            for seed in 0..100 {
                let sampler = Sampler::new(schema, version, seed);
                let body = sampler.with_unknown_tags().body(&schema.messages[0]);
                let expected = FetchRequest::decode(&mut Reader::new(&body), version).unwrap();

                let mut reader = Reader::new(&body);
                let view = FetchRequestView::decode(&mut reader, version).unwrap();
                assert_eq!(reader.remaining(), 0);
                assert_eq!(view.to_request(), expected, "version {version} seed {seed}");
                let partitions: usize =
                    expected.topics.iter().map(|topic| topic.partitions.len()).sum();
                assert_eq!(view.partition_count, partitions);

                for length in 0..body.len() {
                    let mut truncated = Reader::new(&body[..length]);
                    assert!(FetchRequestView::decode(&mut truncated, version).is_err());
                }
            }
        }
    }
}
