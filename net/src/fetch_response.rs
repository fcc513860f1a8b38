//! Decodes a Fetch response for a follower, without copying the batches.
//!
//! Only the fields that replication needs are kept. Topics are identified by ID, as they have been
//! between brokers since Kafka 3.1.

use bytes::Bytes;
use millrace_wire::{Reader, Uuid, WireError};

use crate::ApiKey;
use crate::header::decode_response_header;
use crate::messages::fetch::{EpochEndOffset, FetchResponse};

/// The first version with topic ids.
pub const TOPIC_IDS_FROM: i16 = 13;
/// The tag of Millrace's own field `has_all_deletions`.
pub(crate) const ALL_DELETIONS_TAG: u32 = 10_000;

/// A leader's response to a follower's fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaResponse {
    /// How long a quota delays the next request.
    pub throttle_time_ms: i32,
    /// The error code of the whole request.
    pub error_code: i16,
    /// The fetch session ID, or 0 if the leader keeps no session.
    pub session_id: i32,
    /// The partitions in the response, across all topics.
    pub partitions: Vec<ReplicaData>,
}

/// The leader's response for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaData {
    /// The ID of the partition's topic.
    pub topic_id: Uuid,
    /// The zero-based partition index.
    pub index: i32,
    /// The partition's Kafka error code.
    pub error_code: i16,
    /// The leader's high watermark, below which consumers may read.
    pub high_watermark: i64,
    /// Where the leader's log starts.
    pub log_start_offset: i64,
    /// Set if the logs diverge: the leader's largest epoch up to the follower's last, and its end
    /// offset.
    pub diverging: Option<(i32, i64)>,
    /// Whether the leader reports that no tombstone or marker from the fetch offset on has expired.
    pub has_all_deletions: bool,
    /// The record batches, as a slice of the response frame.
    pub records: Bytes,
}

/// The minimum encoded size of a topic entry.
const TOPIC_BYTES_MIN: usize = 18;
const PARTITION_BYTES_MIN: usize = 34;
/// The size of an aborted transaction: two 64-bit numbers and the count of tagged fields.
const ABORTED_BYTES: usize = 17;

impl ReplicaResponse {
    /// Decodes a response frame without its length prefix. `version` must be at least
    /// [`TOPIC_IDS_FROM`].
    pub fn read(frame: &Bytes, version: i16) -> Result<Self, WireError> {
        Self::read_into(Vec::new(), frame, version)
    }

    /// Converts a response of a version before [`TOPIC_IDS_FROM`]. `id_of` returns the topic id for a
    /// topic name and a partition index, or `None` to leave the partition out.
    pub fn from_named(response: FetchResponse, id_of: impl Fn(&str, i32) -> Option<Uuid>) -> Self {
        let FetchResponse { throttle_time_ms, error_code, session_id, responses, .. } = response;
        let mut partitions = Vec::new();
        for topic in responses {
            partitions.extend(topic.partitions.into_iter().filter_map(|data| {
                let EpochEndOffset { epoch, end_offset } = data.diverging_epoch;
                Some(ReplicaData {
                    topic_id: id_of(&topic.topic, data.partition_index)?,
                    index: data.partition_index,
                    error_code: data.error_code,
                    high_watermark: data.high_watermark,
                    log_start_offset: data.log_start_offset,
                    diverging: if end_offset >= 0 { Some((epoch, end_offset)) } else { None },
                    has_all_deletions: data.has_all_deletions,
                    records: data.records.unwrap_or_default(),
                })
            }));
        }
        Self { throttle_time_ms, error_code, session_id, partitions }
    }

    /// Like [`Self::read`], and reuses the memory of the empty vector `partitions`.
    pub fn read_into(
        partitions: Vec<ReplicaData>,
        frame: &Bytes,
        version: i16,
    ) -> Result<Self, WireError> {
        if !(TOPIC_IDS_FROM..=FetchResponse::VERSION_MAX).contains(&version) {
            return Err(WireError::Invalid("FetchResponse has no such version"));
        }

        let mut reader = Reader::new(frame);
        let reader = &mut reader;
        decode_response_header(reader, ApiKey::Fetch, version)?;
        let throttle_time_ms = reader.i32()?;
        let error_code = reader.i16()?;
        let session_id = reader.i32()?;

        let mut response = Self { throttle_time_ms, error_code, session_id, partitions };
        for _ in 0..reader.compact_array_count(TOPIC_BYTES_MIN)?.unwrap_or(0) {
            let topic_id = reader.uuid()?;
            for _ in 0..reader.compact_array_count(PARTITION_BYTES_MIN)?.unwrap_or(0) {
                response.partitions.push(ReplicaData::read(reader, frame, topic_id)?);
            }
            reader.skip_tagged_fields()?;
        }
        reader.skip_tagged_fields()?;
        Ok(response)
    }
}

impl ReplicaData {
    fn read(reader: &mut Reader<'_>, frame: &Bytes, topic_id: Uuid) -> Result<Self, WireError> {
        let index = reader.i32()?;
        let error_code = reader.i16()?;
        let high_watermark = reader.i64()?;
        let _last_stable_offset = reader.i64()?;
        let log_start_offset = reader.i64()?;

        // A follower does not need the aborted transactions.
        for _ in 0..reader.compact_array_count(ABORTED_BYTES)?.unwrap_or(0) {
            // The last of these bytes is the count of tagged fields, which is read separately.
            reader.raw(ABORTED_BYTES - 1)?;
            reader.skip_tagged_fields()?;
        }
        let _preferred_read_replica = reader.i32()?;

        let records = reader.compact_nullable_bytes()?.unwrap_or_default();
        let records = if records.is_empty() { Bytes::new() } else { frame.slice_ref(records) };

        let mut diverging = None;
        let mut has_all_deletions = false;
        reader.tagged_fields(|tag, reader| {
            // Tag 0 is the diverging epoch with its end offset.
            if tag == 0 {
                diverging = Some((reader.i32()?, reader.i64()?));
                reader.skip_tagged_fields()?;
            } else if tag == ALL_DELETIONS_TAG {
                has_all_deletions = reader.bool()?;
            }
            Ok(())
        })?;

        Ok(Self {
            topic_id,
            index,
            error_code,
            high_watermark,
            log_start_offset,
            diverging,
            has_all_deletions,
            records,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::header::response_frame;
    use crate::messages::fetch::{AbortedTransaction, FetchableTopicResponse, PartitionData};

    #[test]
    fn encoded_response_is_decoded_without_copying_records() {
        let data = |partition_index: i32, records: &'static [u8]| PartitionData {
            partition_index,
            error_code: 6,
            high_watermark: 9,
            log_start_offset: 4,
            diverging_epoch: EpochEndOffset { epoch: 3, end_offset: i64::from(partition_index) },
            aborted_transactions: Some(vec![AbortedTransaction::default(); 2]),
            records: Some(Bytes::from_static(records)),
            ..PartitionData::default()
        };
        let topic = |id: u128, partitions| FetchableTopicResponse {
            topic_id: Uuid(id),
            partitions,
            ..FetchableTopicResponse::default()
        };
        let response = FetchResponse {
            error_code: 2,
            session_id: 9,
            responses: vec![
                topic(7, vec![data(0, b"first"), data(1, b"")]),
                topic(8, vec![data(5, b"other")]),
            ],
            ..FetchResponse::default()
        };

        for version in TOPIC_IDS_FROM..=FetchResponse::VERSION_MAX {
            let frame = Bytes::from(response_frame(&response, version, 1)).slice(4..);
            let reply = ReplicaResponse::read(&frame, version).expect("it was just written");

            assert_eq!((reply.error_code, reply.session_id), (2, 9));
            let actual: Vec<_> = reply
                .partitions
                .iter()
                .map(|data| (data.topic_id.0, data.index, data.diverging, &data.records[..]))
                .collect();
            let expected = [
                (7, 0, Some((3, 0)), &b"first"[..]),
                (7, 1, Some((3, 1)), b""),
                (8, 5, Some((3, 5)), b"other"),
            ];
            assert_eq!(actual, expected);
            let range = frame.as_ptr_range();
            assert!(range.contains(&reply.partitions[0].records.as_ptr()), "it was copied");

            for length in 0..frame.len() {
                assert!(ReplicaResponse::read(&frame.slice(..length), version).is_err());
            }
        }
    }
}
