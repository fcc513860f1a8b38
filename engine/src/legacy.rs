//! Legacy message formats 0 and 1, which Kafka wrote before 0.11 and still serves.
//!
//! ```text
//! offset i64 │ length i32 │ CRC-32 u32, of all that follows │ magic i8 │ attributes i8
//!   │ timestamp i64 (format 1 only) │ key length i32 │ key │ value length i32 │ value
//! ```
//!
//! These messages are read-only: they cannot be appended, and clients receive them as stored. A
//! message whose attributes name a codec is a wrapper around compressed inner messages, and has the
//! offset of the last one. Each message is therefore treated as a batch that ends at its offset. A
//! wrapper's first offset is known only after decompression.
//!
//! Source: Kafka's `LegacyRecord`, `AbstractLegacyRecordBatch`; KIP-31, KIP-32, KIP-724.

use millrace_wire::{Reader, WireError, Writer};

use crate::batch::{
    ATTRIBUTES_AT, BATCH_LENGTH_AT, BatchError, BatchHeader, CRC_AT, HEADER_BYTES, LEADER_EPOCH_AT,
    LOG_OVERHEAD_BYTES, MAGIC, MAGIC_AT, TimestampType,
};
use crate::compression::{Codec, CompressionError, decompress};
use crate::crc;
use crate::ids::{LeaderEpoch, Offset, ProducerId};
use crate::record::{RecordDeltas, write_record};

/// The size in bytes of a message without key and value, indexed by format version.
const MESSAGE_BYTES_MIN: [usize; 2] = [26, 34];
/// The attribute bits for the codec and the timestamp type. The other bits were unused.
const ATTRIBUTES: i16 = 0b1111;
/// The maximum number of messages in a wrapper, from the minimum message size and the 2^31-byte
/// limit.
const MESSAGES_MAX: usize = 1 << 26;
/// The highest magic value that is taken for a future format rather than for corruption.
const FORMAT_MAX: i8 = 9;

/// Parses the header at the start of `bytes`, which is segment data of any supported format.
///
/// - A legacy message becomes a one-record batch that ends at its offset, with the CRC-32 as `crc`.
/// - The error is [`BatchError::Short`] if `bytes` does not hold the whole header.
pub fn stored_header(bytes: &[u8]) -> Result<BatchHeader, BatchError> {
    match bytes.get(MAGIC_AT) {
        Some(magic @ (0 | 1)) => message_header(bytes, *magic),
        Some(_) | None => BatchHeader::parse(bytes),
    }
}

/// Returns whether `bytes` is too short to hold the header that it starts with.
pub fn is_header_truncated(bytes: &[u8]) -> bool {
    match bytes.get(MAGIC_AT) {
        Some(magic @ (0 | 1)) => bytes.len() < MESSAGE_BYTES_MIN[usize::from(*magic)],
        Some(_) | None => bytes.len() < HEADER_BYTES,
    }
}

/// Computes the checksum of a complete batch or legacy message.
pub fn checksum(bytes: &[u8]) -> u32 {
    if is_message(bytes) {
        return crc::crc32(bytes.get(MAGIC_AT..).unwrap_or_default());
    }
    crc::crc32c(bytes.get(ATTRIBUTES_AT..).unwrap_or_default())
}

/// True for messages of formats 0 and 1.
pub fn is_message(bytes: &[u8]) -> bool {
    matches!(bytes.get(MAGIC_AT), Some(0 | 1))
}

/// Returns the magic value if it may belong to a future batch format.
pub(crate) fn later_format(bytes: &[u8]) -> Option<i8> {
    let magic = i8::from_be_bytes([*bytes.get(MAGIC_AT)?]);
    (magic > MAGIC && magic <= FORMAT_MAX).then_some(magic)
}

/// Describes a message of format 0 or 1 as the header of a batch with one record.
fn message_header(bytes: &[u8], magic: u8) -> Result<BatchHeader, BatchError> {
    let bytes_min = MESSAGE_BYTES_MIN[usize::from(magic)];
    let short = BatchError::Short { bytes: bytes.len() };
    if bytes.len() < bytes_min {
        return Err(short);
    }
    let offset = bytes.first_chunk::<8>().ok_or(short)?;
    let length = field::<4>(bytes, BATCH_LENGTH_AT).ok_or(short)?;
    // A message has its CRC and attributes where a batch has its leader epoch and CRC.
    let crc = field::<4>(bytes, LEADER_EPOCH_AT).ok_or(short)?;
    let attributes = bytes.get(CRC_AT).ok_or(short)?;

    let batch_length = i32::from_be_bytes(length);
    if usize::try_from(batch_length).unwrap_or(0) + LOG_OVERHEAD_BYTES < bytes_min {
        return Err(BatchError::Length { batch_length });
    }

    let timestamp = match field::<8>(bytes, CRC_AT + 1) {
        Some(timestamp) if magic == 1 => i64::from_be_bytes(timestamp),
        Some(_) | None => -1,
    };
    Ok(BatchHeader {
        base_offset: Offset(i64::from_be_bytes(*offset)),
        batch_length,
        leader_epoch: LeaderEpoch(-1),
        crc: u32::from_be_bytes(crc),
        attributes: i16::from(*attributes) & ATTRIBUTES,
        last_offset_delta: 0,
        base_timestamp: timestamp,
        max_timestamp: timestamp,
        producer_id: ProducerId(-1),
        producer_epoch: -1,
        base_sequence: -1,
        record_count: 1,
    })
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk::<N>().copied()
}

/// One message, its offset as stored.
struct Message<'a> {
    offset: i64,
    timestamp: i64,
    key: Option<&'a [u8]>,
    value: Option<&'a [u8]>,
}

/// Converts a legacy message or wrapper to a format 2 header and uncompressed records. The returned
/// header has the offset of the first record.
///
/// - `header` comes from [`stored_header`], and `bytes` is the whole message.
/// - `limit_bytes` is the maximum decompressed size of a wrapper.
pub(crate) fn unpack(
    header: &BatchHeader,
    bytes: &[u8],
    limit_bytes: usize,
) -> Result<(BatchHeader, Vec<u8>), UnpackError> {
    let outer = read_message(&mut Reader::new(bytes))?;
    let codec = header.codec().map_err(UnpackError::Codec)?;

    let inner;
    let mut messages = vec![outer];
    if codec != Codec::None {
        let compressed = messages[0].value.unwrap_or_default();
        inner = decompress(codec, compressed, limit_bytes)?;
        messages = read_messages(&inner)?;
        // In format 1, inner offsets count from 0 and the wrapper has the last absolute offset.
        if bytes.get(MAGIC_AT) == Some(&1) {
            let last = messages.last().map_or(0, |last| last.offset);
            for message in &mut messages {
                message.offset += header.base_offset.0 - last;
            }
        }
    }

    let is_append_time = header.timestamp_type() == TimestampType::LogAppendTime;
    let first = messages.first().map_or(header.base_offset.0, |first| first.offset);
    let mut body = Writer::new();
    let mut max_timestamp = -1;
    for message in &messages {
        let offset_delta =
            i32::try_from(message.offset - first).map_err(|_| UnpackError::Offset)?;
        let timestamp = if is_append_time { header.max_timestamp } else { message.timestamp };
        max_timestamp = timestamp.max(max_timestamp);
        // The new header's base timestamp is 0, so the delta is the timestamp itself.
        let deltas = RecordDeltas { timestamp_delta: timestamp, offset_delta };
        write_record(&mut body, deltas, message.key, message.value, std::iter::empty());
    }

    // The stored header has the offset of the last message.
    let last_offset_delta =
        i32::try_from(header.base_offset.0 - first).map_err(|_| UnpackError::Offset)?;
    let header = BatchHeader {
        base_offset: Offset(first),
        last_offset_delta,
        base_timestamp: 0,
        max_timestamp,
        record_count: i32::try_from(messages.len()).map_err(|_| UnpackError::Offset)?,
        ..*header
    };
    Ok((header, body.into_vec()))
}

/// The reason that a legacy message cannot be decoded.
pub(crate) enum UnpackError {
    Codec(i16),
    Compression(CompressionError),
    Wire(WireError),
    Offset,
}

impl From<CompressionError> for UnpackError {
    fn from(error: CompressionError) -> Self {
        Self::Compression(error)
    }
}

impl From<WireError> for UnpackError {
    fn from(error: WireError) -> Self {
        Self::Wire(error)
    }
}

fn read_messages(bytes: &[u8]) -> Result<Vec<Message<'_>>, WireError> {
    let mut reader = Reader::new(bytes);
    let mut messages = Vec::new();
    while reader.remaining() > 0 && messages.len() < MESSAGES_MAX {
        messages.push(read_message(&mut reader)?);
    }
    Ok(messages)
}

fn read_message<'a>(reader: &mut Reader<'a>) -> Result<Message<'a>, WireError> {
    let offset = reader.i64()?;
    let length = reader.i32()?;
    let at = reader.position();
    let length =
        usize::try_from(length).map_err(|_| WireError::Length { at, length: length.into() })?;

    let mut fields = Reader::new(reader.raw(length)?);
    let _crc = fields.raw(MAGIC_AT - LOG_OVERHEAD_BYTES)?;
    let magic = fields.i8()?;
    let _attributes = fields.i8()?;
    let timestamp = if magic == 0 { -1 } else { fields.i64()? };
    let key = read_field(&mut fields)?;
    let value = read_field(&mut fields)?;
    Ok(Message { offset, timestamp, key, value })
}

/// Reads a length-prefixed key or value. A negative length means null.
fn read_field<'a>(reader: &mut Reader<'a>) -> Result<Option<&'a [u8]>, WireError> {
    let length = reader.i32()?;
    usize::try_from(length).map_or(Ok(None), |length| reader.raw(length).map(Some))
}
