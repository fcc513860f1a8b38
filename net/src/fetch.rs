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
    topics_due: usize,
    partitions_due: usize,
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
            topics_due: topic_count,
            partitions_due: 0,
        }
    }

    /// Starts a topic with `partition_count` partitions. It encodes the name before version 13, and
    /// the ID from then on.
    pub fn topic(&mut self, name: &str, topic_id: Uuid, partition_count: usize) {
        assert!(self.topics_due > 0, "more topics than announced");
        let due = self.partitions_due;
        assert!(due == 0, "{due} partitions of the topic before are missing");
        if self.version >= 13 {
            self.writer.uuid(topic_id);
        } else {
            field::write_string(&mut self.writer, self.form, name);
        }
        field::write_count(&mut self.writer, self.form, Some(partition_count));
        self.topics_due -= 1;
        self.partitions_due = partition_count;
        if partition_count == 0 {
            self.end_struct();
        }
    }

    /// Writes a partition. `records` replaces the records field of `partition`.
    pub fn partition(&mut self, partition: &PartitionData, records: Option<Chunk>) {
        self.begin_partition(partition, records.as_ref().map_or(0, Chunk::len));
        if let Some(records) = records.filter(|records| !records.is_empty()) {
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
        assert!(self.partitions_due > 0, "more partitions than announced");
        let (version, form, writer) = (self.version, self.form, &mut self.writer);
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
            partition_tags(&mut self.writer, partition, self.version);
        }
        self.partitions_due -= 1;
        if self.partitions_due == 0 {
            self.end_struct();
        }
    }

    /// Returns the frame's chunks in wire order. `node_endpoints` is encoded from version 16 on.
    pub fn finish(mut self, node_endpoints: &[NodeEndpoint]) -> Vec<Chunk> {
        let (topics, partitions) = (self.topics_due, self.partitions_due);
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
        self.end_fields(Vec::new());
        let mut head = self.head.unwrap_or_default();
        let length = head.len() - LENGTH_BYTES + self.chunks.iter().map(Chunk::len).sum::<usize>();
        let length = i32::try_from(length);
        assert!(length.is_ok(), "a Fetch response of 2 GiB or more");
        head[..LENGTH_BYTES].copy_from_slice(&length.unwrap_or_default().to_be_bytes());
        self.chunks.insert(0, Chunk::Bytes(recycle::share(head)));
        self.chunks
    }

    /// Ends the current run of fields. The following ones are written to `next`.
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

    fn end_struct(&mut self) {
        if self.form == Form::Compact {
            self.writer.no_tagged_fields();
        }
    }
}

/// Writes the tagged fields at the end of a partition.
fn partition_tags(writer: &mut Writer, partition: &PartitionData, version: i16) {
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
            aborted_transactions: (index == 1).then(|| {
                let (producer_id, first_offset) = (3, 4);
                vec![AbortedTransaction { producer_id, first_offset }]
            }),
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
    fn the_chunks_are_the_bytes_of_the_plain_struct_in_every_version() {
        for version in FetchResponse::VERSION_MIN..=FetchResponse::VERSION_MAX {
            let plain = response(version);
            let head = FetchResponseHead {
                throttle_time_ms: plain.throttle_time_ms,
                error_code: plain.error_code,
                session_id: plain.session_id,
            };
            let mut writer = FetchResponseWriter::new(11, version, head, plain.responses.len());
            for topic in &plain.responses {
                writer.topic(&topic.topic, topic.topic_id, topic.partitions.len());
                for partition in &topic.partitions {
                    writer.partition(partition, partition.records.clone().map(Chunk::Bytes));
                }
            }
            let mut sent = Vec::new();
            for chunk in writer.finish(&plain.node_endpoints) {
                let Chunk::Bytes(bytes) = chunk else { unreachable!() };
                assert!(!bytes.is_empty());
                sent.extend_from_slice(&bytes);
            }
            assert_eq!(sent, response_frame(&plain, version, 11), "version {version}");
        }
    }

    #[test]
    #[should_panic(expected = "1 announced partitions are missing")]
    fn a_partition_that_was_announced_and_not_written_is_our_fault() {
        let mut writer = FetchResponseWriter::new(1, 4, FetchResponseHead::default(), 1);
        writer.topic("a", Uuid::ZERO, 1);
        drop(writer.finish(&[]));
    }
}
