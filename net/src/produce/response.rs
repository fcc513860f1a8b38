//! Encodes a Produce response while its request is read, and fills in the offsets later.

use millrace_wire::field::{self, Form};
use millrace_wire::{Reader, Writer};

use super::{FLEXIBLE_FROM, ProduceRequestView, ProduceTopicView};
use crate::messages::produce::ProduceResponse;

/// The size of a partition's index and error code, which precede its offsets.
const OFFSETS_AT: usize = 6;

/// The body of a Produce response in which no partition has an error.
///
/// Errors have messages of varying length, so they are added to the result of [`Self::decode`].
#[derive(Debug, Default)]
pub struct ProduceResponseWriter {
    version: i16,
    body: Writer,
    /// The position of each partition's base offset in `body`.
    partitions: Vec<usize>,
}

impl ProduceResponseWriter {
    /// Starts the response to a request. The memory of the previous response is reused.
    #[inline]
    pub fn begin(&mut self, request: &ProduceRequestView<'_>) {
        self.version = request.version;
        self.body.truncate(0);
        self.partitions.clear();
        let form = self.form();
        field::write_count(&mut self.body, form, Some(request.topic_count));
    }

    /// Starts a topic. Each of its partitions must follow, and then [`Self::end_topic`].
    #[inline]
    pub fn begin_topic(&mut self, topic: &ProduceTopicView<'_>) {
        self.body.raw(topic.head);
    }

    /// Adds a partition whose offsets are -1, and returns its number within the response.
    #[inline]
    pub fn partition(&mut self, index: i32) -> usize {
        // The longest form is written and then truncated, because a copy of a fixed size is
        // cheaper. Bytes 6 to 30 are the base offset, the append time and the log start offset.
        let start = self.body.len();
        let mut entry = [0xff; 36];
        entry[..4].copy_from_slice(&index.to_be_bytes());
        entry[4..OFFSETS_AT].fill(0);
        // The record errors are empty, the error message is null, and there are no tagged fields.
        entry[30..34].copy_from_slice(&[u8::from(self.form() == Form::Compact), 0, 0, 0]);

        // Version 5 adds the log start offset, and version 8 the record errors and the message.
        let length = match self.version {
            FLEXIBLE_FROM.. => 33,
            8 => 36,
            5..=7 => 30,
            _ => 22,
        };
        self.body.raw(&entry);
        self.body.truncate(start + length);
        self.partitions.push(start + OFFSETS_AT);
        self.partitions.len() - 1
    }

    /// Ends a topic.
    #[inline]
    pub fn end_topic(&mut self) {
        self.end_struct();
    }

    /// Ends the response.
    #[inline]
    pub fn end(&mut self, throttle_time_ms: i32) {
        self.body.i32(throttle_time_ms);
        self.end_struct();
    }

    /// Sets the result of the partition with this number.
    #[inline]
    pub fn set(&mut self, number: usize, base_offset: i64, append_time_ms: i64, log_start: i64) {
        let offsets = &mut self.body.as_mut_slice()[self.partitions[number]..];
        offsets[..8].copy_from_slice(&base_offset.to_be_bytes());
        offsets[8..16].copy_from_slice(&append_time_ms.to_be_bytes());
        if self.version >= 5 {
            offsets[16..24].copy_from_slice(&log_start.to_be_bytes());
        }
    }

    /// Returns the encoded body.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        self.body.as_slice()
    }

    /// Returns the complete response as a message.
    pub fn decode(&self) -> ProduceResponse {
        ProduceResponse::decode(&mut Reader::new(self.as_slice()), self.version)
            .expect("the response is complete")
    }

    #[inline]
    const fn form(&self) -> Form {
        field::form(self.version, FLEXIBLE_FROM)
    }

    #[inline]
    fn end_struct(&mut self) {
        if self.form() == Form::Compact {
            self.body.no_tagged_fields();
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;
    use crate::messages::produce::{
        PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
        TopicProduceResponse,
    };

    #[test]
    fn bytes_match_the_generated_encoder_in_every_version() {
        let mut request = ProduceRequest::default();
        let mut expected = ProduceResponse { throttle_time_ms: 9, ..Default::default() };
        // The count of 130 and the name of 200 bytes each need a varint of two bytes.
        for (name, count) in [("a", 130), ("grüße", 0), (&"x".repeat(200), 1)] {
            let topic_id = Uuid(name.len() as u128);
            let name = name.to_owned();
            let data = (0..count).map(|index| PartitionProduceData { index, records: None });
            let results = (0..count).map(|index| PartitionProduceResponse {
                index,
                base_offset: index.into(),
                log_append_time_ms: 7,
                log_start_offset: 8,
                ..Default::default()
            });
            let partition_data = data.collect();
            let partition_responses = results.collect();
            request.topic_data.push(TopicProduceData {
                name: name.clone(),
                topic_id,
                partition_data,
            });
            expected.responses.push(TopicProduceResponse { name, topic_id, partition_responses });
        }

        let mut response = ProduceResponseWriter::default();
        for version in ProduceResponse::VERSION_MIN..=ProduceResponse::VERSION_MAX {
            let mut frame = Writer::new();
            let mut bytes = Writer::new();
            request.encode(&mut frame, version);
            expected.encode(&mut bytes, version);
            let view =
                ProduceRequestView::decode(&mut Reader::new(frame.as_slice()), version).unwrap();

            response.begin(&view);
            for topic in view.topics() {
                response.begin_topic(&topic);
                for partition in topic.partitions() {
                    let number = response.partition(partition.index);
                    response.set(number, partition.index.into(), 7, 8);
                }
                response.end_topic();
            }
            response.end(9);

            assert_eq!(response.as_slice(), bytes.as_slice(), "version {version}");
        }
    }
}
