//! Encodes a Fetch response whose records are not in memory.
//!
//! Each partition's records are a chunk, usually a file range, of which only the length is encoded.
//! The fields in between go into recycled buffers, and the frame is a list of chunks in wire order:
//!
//! ```text
//! length, header, topic, partition 0, records length │ file range
//!   │ partition 1, records length │ file range │ … │ tagged fields
//! ```

use crate::api_key::ApiKey;
use crate::frame::LENGTH_BYTES;
use crate::header::append_response_header;
use crate::messages::fetch::{
    EpochEndOffset, FetchResponse, LeaderIdAndEpoch, NodeEndpoint, PartitionData, SnapshotId,
};
use millrace_io::{Chunk, recycle};
use millrace_wire::field::{self, Form, TaggedFields};
use millrace_wire::{Uuid, Writer};

/// Builds one Fetch response frame, versions 4 to 18.
#[derive(Debug)]
pub struct FetchResponseWriter {
    /// The fields after the last records.
    writer: Writer,
    version: i16,
    form: Form,
    /// The fields before the first records. They begin with the length, which is known last.
    head: Option<Vec<u8>>,
    /// The chunks between `head` and `writer`.
    chunks: Vec<Chunk>,
    /// The announced topics that have not been started.
    topics_left: usize,
    /// The announced partitions of the current topic that have not been written.
    partitions_left: usize,
}

/// The top-level fields at the start of a Fetch response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FetchResponseHead {
    /// The throttle time for the client, in milliseconds.
    pub throttle_time_ms: i32,
    /// The error code of the whole request. It is encoded from version 7 on.
    pub error_code: i16,
    /// The fetch session ID, or 0 for none. It is encoded from version 7 on.
    pub session_id: i32,
}

impl FetchResponseWriter {
    /// Starts a response in `version` with `topic_count` topics.
    #[inline]
    pub fn new(
        correlation_id: i32,
        version: i16,
        head: FetchResponseHead,
        topic_count: usize,
    ) -> Self {
        assert!(
            (FetchResponse::VERSION_MIN..=FetchResponse::VERSION_MAX).contains(&version),
            "FetchResponse has no version {version}"
        );

        let form = field::form(version, FetchResponse::FLEXIBLE_FROM);
        let mut writer = Writer::over(recycle::take());
        append_response_header(&mut writer, ApiKey::Fetch, version, correlation_id);
        writer.i32(head.throttle_time_ms);
        if version >= 7 {
            writer.i16(head.error_code);
            writer.i32(head.session_id);
        }
        field::write_count(&mut writer, form, Some(topic_count));

        Self {
            writer,
            version,
            form,
            head: None,
            chunks: recycle::take(),
            topics_left: topic_count,
            partitions_left: 0,
        }
    }

    /// Starts a topic with `partition_count` partitions. It encodes the name before version 13, and
    /// the ID from then on.
    #[inline]
    pub fn topic(&mut self, name: &str, topic_id: Uuid, partition_count: usize) {
        assert!(self.topics_left > 0, "more topics than announced");
        let left = self.partitions_left;
        assert!(left == 0, "{left} partitions of the topic before are missing");

        if self.version >= 13 {
            self.writer.uuid(topic_id);
        } else {
            field::write_string(&mut self.writer, self.form, name);
        }
        field::write_count(&mut self.writer, self.form, Some(partition_count));

        self.topics_left -= 1;
        self.partitions_left = partition_count;
        if partition_count == 0 {
            self.end_struct();
        }
    }

    /// Writes a partition. `records` replaces the records field of `partition`.
    pub fn partition(&mut self, partition: &PartitionData, records: Option<Chunk>) {
        self.begin_partition(partition, records.as_ref().map_or(0, Chunk::len));
        if let Some(records) = records.filter(|records| !records.is_empty()) {
            // The records become a chunk of their own, which avoids a copy. The fields after them
            // therefore need a new buffer.
            self.end_fields(recycle::take());
            self.chunks.push(records);
        }
        self.end_partition(partition);
    }

    /// Like [`Self::partition`], but copies the records. For a few, that costs less than a chunk.
    pub fn copied_partition(&mut self, partition: &PartitionData, records: &[u8]) {
        self.begin_partition(partition, records.len());
        self.writer.raw(records);
        self.end_partition(partition);
    }

    /// Writes the fields before a partition's records.
    #[inline]
    fn begin_partition(&mut self, partition: &PartitionData, records_bytes: usize) {
        assert!(self.partitions_left > 0, "more partitions than announced");

        let version = self.version;
        let form = self.form;
        let writer = &mut self.writer;
        writer.i32(partition.partition_index);
        writer.i16(partition.error_code);
        writer.i64(partition.high_watermark);
        writer.i64(partition.last_stable_offset);
        if version >= 5 {
            writer.i64(partition.log_start_offset);
        }
        let aborted = partition.aborted_transactions.as_deref();
        field::write_nullable_array(writer, form, aborted, |writer, item| {
            item.encode(writer, version);
        });
        if version >= 11 {
            writer.i32(partition.preferred_read_replica);
        }
        // A byte string's length is encoded like an array count.
        field::write_count(writer, form, Some(records_bytes));
    }

    #[inline]
    fn end_partition(&mut self, partition: &PartitionData) {
        if self.form == Form::Compact {
            write_partition_tags(&mut self.writer, partition, self.version);
        }

        self.partitions_left -= 1;
        if self.partitions_left == 0 {
            self.end_struct();
        }
    }

    /// Returns the frame's chunks in wire order. `node_endpoints` is encoded from version 16 on.
    #[inline]
    pub fn finish(mut self, node_endpoints: &[NodeEndpoint]) -> Vec<Chunk> {
        let topics = self.topics_left;
        let partitions = self.partitions_left;
        assert!(topics == 0, "{topics} announced topics are missing");
        assert!(partitions == 0, "{partitions} announced partitions are missing");

        if self.version >= 16 && !node_endpoints.is_empty() {
            let mut tagged = TaggedFields::new();
            tagged.add(0, |writer| {
                field::write_array(writer, Form::Compact, node_endpoints, |writer, node| {
                    node.encode(writer, self.version);
                });
            });
            tagged.finish(&mut self.writer);
        } else {
            self.end_struct();
        }

        // No fields follow, so the writer needs no new buffer. `head` has the fields before the
        // first records, and begins with the frame's length, which is known only now.
        self.end_fields(Vec::new());
        let mut head = self.head.expect("the first run of fields has ended");
        let length = head.len() - LENGTH_BYTES + self.chunks.iter().map(Chunk::len).sum::<usize>();
        let length = i32::try_from(length).expect("a Fetch response is smaller than 2 GiB");
        head[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());

        self.chunks.insert(0, Chunk::Bytes(recycle::share(head)));
        self.chunks
    }

    /// Ends the current run of fields. The following ones are written to `next`.
    #[inline]
    fn end_fields(&mut self, next: Vec<u8>) {
        let fields = std::mem::replace(&mut self.writer, Writer::over(next)).into_vec();
        if self.head.is_none() {
            self.head = Some(fields);
        } else if fields.is_empty() {
            recycle::put(fields);
        } else {
            self.chunks.push(Chunk::Bytes(recycle::share(fields)));
        }
    }

    #[inline]
    fn end_struct(&mut self) {
        if self.form == Form::Compact {
            self.writer.no_tagged_fields();
        }
    }
}

/// Writes the tagged fields at the end of a partition.
fn write_partition_tags(writer: &mut Writer, partition: &PartitionData, version: i16) {
    let mut tagged = TaggedFields::new();
    if partition.diverging_epoch != EpochEndOffset::default() {
        tagged.add(0, |writer| partition.diverging_epoch.encode(writer, version));
    }
    if partition.current_leader != LeaderIdAndEpoch::default() {
        tagged.add(1, |writer| partition.current_leader.encode(writer, version));
    }
    if partition.snapshot_id != SnapshotId::default() {
        tagged.add(2, |writer| partition.snapshot_id.encode(writer, version));
    }
    if partition.has_all_deletions {
        tagged.add(crate::fetch_response::ALL_DELETIONS_TAG, |writer| writer.bool(true));
    }
    tagged.finish(writer);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::header::response_frame;
    use crate::messages::fetch::{AbortedTransaction, FetchableTopicResponse};

    fn response(version: i16) -> FetchResponse {
        let partition = |index: i32, records: &'static [u8]| PartitionData {
            partition_index: index,
            high_watermark: 7,
            last_stable_offset: 6,
            log_start_offset: if version >= 5 { 2 } else { -1 },
            diverging_epoch: EpochEndOffset {
                epoch: if version >= 12 { index } else { -1 },
                end_offset: -1,
            },
            aborted_transactions: if index == 1 {
                Some(vec![AbortedTransaction { producer_id: 3, first_offset: 4 }])
            } else {
                None
            },
            records: Some(Bytes::from_static(records)),
            ..PartitionData::default()
        };
        let topic = |name: &str, partitions| FetchableTopicResponse {
            topic: if version < 13 { name.to_owned() } else { String::new() },
            topic_id: if version < 13 { Uuid::ZERO } else { Uuid(9) },
            partitions,
        };

        FetchResponse {
            throttle_time_ms: 1,
            session_id: if version >= 7 { 5 } else { 0 },
            responses: vec![
                topic("a", vec![partition(0, b"batches"), partition(1, b"")]),
                topic("b", vec![]),
                topic("c", vec![partition(2, b"more")]),
            ],
            node_endpoints: if version >= 16 { vec![NodeEndpoint::default()] } else { Vec::new() },
            ..FetchResponse::default()
        }
    }

    #[test]
    fn chunks_match_the_generated_encoder_in_every_version() {
        for version in FetchResponse::VERSION_MIN..=FetchResponse::VERSION_MAX {
            let expected = response(version);
            let head = FetchResponseHead {
                throttle_time_ms: expected.throttle_time_ms,
                error_code: expected.error_code,
                session_id: expected.session_id,
            };

            let mut writer = FetchResponseWriter::new(11, version, head, expected.responses.len());
            for topic in &expected.responses {
                writer.topic(&topic.topic, topic.topic_id, topic.partitions.len());
                for partition in &topic.partitions {
                    writer.partition(partition, partition.records.clone().map(Chunk::Bytes));
                }
            }

            let mut sent = Vec::new();
            for chunk in writer.finish(&expected.node_endpoints) {
                let Chunk::Bytes(bytes) = chunk else { unreachable!() };
                assert!(!bytes.is_empty());
                sent.extend_from_slice(&bytes);
            }
            assert_eq!(sent, response_frame(&expected, version, 11), "version {version}");
        }
    }

    #[test]
    #[should_panic(expected = "1 announced partitions are missing")]
    fn finishing_with_a_missing_partition_panics() {
        let mut writer = FetchResponseWriter::new(1, 4, FetchResponseHead::default(), 1);
        writer.topic("a", Uuid::ZERO, 1);
        drop(writer.finish(&[]));
    }
}
