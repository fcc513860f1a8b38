//! Decodes a Produce request in place, so that record data stays in its frame.
//!
//! [`ProduceRequestView::decode`] validates the whole request once. A malformed request is
//! therefore rejected before anything is appended, and iterating over the view cannot fail.

#![expect(clippy::inline_always, reason = "a call would copy the reader and the views")]

mod response;

pub use response::ProduceResponseWriter;

use millrace_wire::field::{self, Form};
use millrace_wire::{Reader, Uuid, WireError};
use std::ops::Range;

/// The lowest supported Produce version.
const VERSION_MIN: i16 = 3;
/// The highest supported Produce version.
const VERSION_MAX: i16 = 13;
/// The first version with compact lengths.
const FLEXIBLE_FROM: i16 = 9;
/// The first version that identifies topics by ID.
const TOPIC_ID_FROM: i16 = 13;
/// The minimum encoded size of a topic: the name's length, the array count and tagged fields.
const TOPIC_BYTES_MIN: usize = 3;
/// The minimum encoded size of a partition: the index, the records' length and tagged fields.
const PARTITION_BYTES_MIN: usize = 6;

/// A Produce request, versions 3 to 13, borrowed from its frame.
#[derive(Clone, Debug)]
pub struct ProduceRequestView<'a> {
    /// The transactional ID, if the batches belong to a transaction.
    pub transactional_id: Option<&'a str>,
    /// The required acknowledgements. Valid values are 0, 1 and -1, but this is not checked here.
    pub acks: i16,
    /// The time that the client allows for replication, in milliseconds.
    pub timeout_ms: i32,
    /// The number of topics in the request.
    pub topic_count: usize,
    /// The total number of partitions across all topics.
    pub partition_count: usize,
    version: i16,
    topics: Reader<'a>,
}

/// One topic of a Produce request.
#[derive(Clone, Debug)]
pub struct ProduceTopicView<'a> {
    /// The topic's name in UTF-8; empty from version 13.
    pub name: &'a [u8],
    /// The topic's id; zero before version 13.
    pub topic_id: Uuid,
    /// The number of this topic's partitions in the request.
    pub partition_count: usize,
    /// The encoded name or id and the partition count, which the response repeats.
    head: &'a [u8],
    form: Form,
    partitions: Reader<'a>,
}

/// One partition of a Produce request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProducePartitionView {
    /// The zero-based partition index.
    pub index: i32,
    /// The byte range of the record batches within the reader's input, which is normally the whole
    /// frame. It is `None` if the records are null.
    pub records: Option<Range<usize>>,
}

impl<'a> ProduceRequestView<'a> {
    /// Decodes the body of a Produce request and validates everything except the records.
    ///
    /// - `reader` must be at the start of the body, and is left at its end.
    /// - An unknown version causes [`WireError::Invalid`].
    #[inline(always)]
    pub fn decode(reader: &mut Reader<'a>, version: i16) -> Result<Self, WireError> {
        if !(VERSION_MIN..=VERSION_MAX).contains(&version) {
            return Err(WireError::Invalid("ProduceRequest has no such version"));
        }

        let form = field::form(version, FLEXIBLE_FROM);
        let transactional_id = field::read_nullable_str(reader, form)?;
        let acks = reader.i16()?;
        let timeout_ms = reader.i32()?;

        let topic_count = field::not_null(field::read_count(reader, form, TOPIC_BYTES_MIN)?)?;
        let topics = reader.clone();
        let mut partition_count = 0;
        for _ in 0..topic_count {
            let count = read_topic(reader, version)?.partition_count;
            skip_partitions(reader, form, count)?;
            partition_count += count;
        }
        end_struct(reader, form)?;

        Ok(Self {
            transactional_id,
            acks,
            timeout_ms,
            topic_count,
            partition_count,
            version,
            topics,
        })
    }

    /// The topics in the order of the request.
    #[inline]
    pub fn topics(&self) -> impl Iterator<Item = ProduceTopicView<'a>> + use<'a> {
        let mut reader = self.topics.clone();
        let version = self.version;
        // The request was already validated, so decoding a topic cannot fail.
        (0..self.topic_count).rev().map_while(
            #[inline(always)]
            move |following| {
                let topic = read_topic(&mut reader, version).ok()?;
                // The last topic's partitions need not be skipped, because nothing follows.
                if following > 0 {
                    skip_partitions(&mut reader, topic.form, topic.partition_count).ok()?;
                }
                Some(topic)
            },
        )
    }
}

impl ProduceTopicView<'_> {
    /// The partitions in the order of the request.
    #[inline]
    pub fn partitions(&self) -> impl Iterator<Item = ProducePartitionView> + use<'_> {
        let mut reader = self.partitions.clone();
        let form = self.form;
        (0..self.partition_count).map_while(
            #[inline(always)]
            move |_| read_partition(&mut reader, form).ok(),
        )
    }
}

/// Reads a topic up to its first partition.
#[inline(always)]
fn read_topic<'a>(
    reader: &mut Reader<'a>,
    version: i16,
) -> Result<ProduceTopicView<'a>, WireError> {
    let form = field::form(version, FLEXIBLE_FROM);
    let rest = reader.rest();
    let (name, topic_id) = if version >= TOPIC_ID_FROM {
        (&[][..], reader.uuid()?)
    } else {
        let name = field::not_null(field::read_utf8(reader, form)?)?;
        (name, Uuid::ZERO)
    };

    let count = field::read_count(reader, form, PARTITION_BYTES_MIN)?;
    let partition_count = field::not_null(count)?;
    let head = &rest[..rest.len() - reader.remaining()];
    Ok(ProduceTopicView { name, topic_id, partition_count, head, form, partitions: reader.clone() })
}

/// Skips the rest of a topic.
#[inline(always)]
fn skip_partitions(reader: &mut Reader<'_>, form: Form, count: usize) -> Result<(), WireError> {
    for _ in 0..count {
        read_partition(reader, form)?;
    }
    end_struct(reader, form)
}

#[inline(always)]
fn read_partition(reader: &mut Reader<'_>, form: Form) -> Result<ProducePartitionView, WireError> {
    let index = reader.i32()?;
    let records = match form {
        Form::Classic => reader.nullable_bytes()?,
        Form::Compact => reader.compact_nullable_bytes()?,
    };
    let records = records.map(|records| reader.position() - records.len()..reader.position());
    end_struct(reader, form)?;
    Ok(ProducePartitionView { index, records })
}

/// Skips the tagged fields at the end of a flexible struct.
#[inline(always)]
fn end_struct(reader: &mut Reader<'_>, form: Form) -> Result<(), WireError> {
    match form {
        Form::Classic => Ok(()),
        Form::Compact => reader.skip_tagged_fields(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
    use bytes::Bytes;
    use millrace_wire::Writer;

    fn request(version: i16) -> ProduceRequest {
        let partition = |index: i32, records: Option<&'static [u8]>| PartitionProduceData {
            index,
            records: records.map(Bytes::from_static),
        };
        let topic = |name: &str, id: u128, partition_data| TopicProduceData {
            name: if version < 13 { name } else { "" }.to_owned(),
            topic_id: if version < 13 { Uuid::ZERO } else { Uuid(id) },
            partition_data,
        };

        ProduceRequest {
            transactional_id: Some("tx".to_owned()),
            acks: -1,
            timeout_ms: 30_000,
            topic_data: vec![
                topic("a", 1, vec![partition(0, Some(b"first")), partition(5, None)]),
                topic("b", 2, vec![]),
                topic("c", 3, vec![partition(2, Some(b""))]),
            ],
        }
    }

    /// Copies the view into an owned request struct.
    fn copied(frame: &[u8], view: &ProduceRequestView<'_>) -> ProduceRequest {
        ProduceRequest {
            transactional_id: view.transactional_id.map(str::to_owned),
            acks: view.acks,
            timeout_ms: view.timeout_ms,
            topic_data: view
                .topics()
                .map(|topic| TopicProduceData {
                    name: String::from_utf8(topic.name.to_vec()).unwrap(),
                    topic_id: topic.topic_id,
                    partition_data: topic
                        .partitions()
                        .map(|partition| PartitionProduceData {
                            index: partition.index,
                            records: partition
                                .records
                                .map(|range| Bytes::copy_from_slice(&frame[range])),
                        })
                        .collect(),
                })
                .collect(),
        }
    }

    #[test]
    fn view_matches_the_encoded_request_in_every_version() {
        for version in VERSION_MIN..=VERSION_MAX {
            let mut writer = Writer::new();
            writer.raw(b"header");
            request(version).encode(&mut writer, version);
            let frame = writer.into_vec();

            let mut reader = Reader::new(&frame);
            reader.raw(6).unwrap();
            let view = ProduceRequestView::decode(&mut reader, version).unwrap();

            assert_eq!(reader.remaining(), 0);
            assert_eq!((view.topic_count, view.partition_count), (3, 3));
            assert_eq!(copied(&frame, &view), request(version), "version {version}");
        }
    }

    #[test]
    fn truncated_request_is_rejected() {
        for version in VERSION_MIN..=VERSION_MAX {
            let mut writer = Writer::new();
            request(version).encode(&mut writer, version);
            let body = writer.into_vec();

            for length in 0..body.len() {
                let mut reader = Reader::new(&body[..length]);
                assert!(ProduceRequestView::decode(&mut reader, version).is_err());
            }
        }
    }
}
