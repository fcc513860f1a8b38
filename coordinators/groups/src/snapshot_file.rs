//! The format of `coordinator.state`, the group coordinator's snapshot file in its partition's
//! directory.
//!
//! ```text
//! batch │ batch │ … │ trailer, 64 bytes
//! ```
//!
//! The batches are in Kafka's format (magic 2) and hold the records that a fully compacted log
//! would have, with offsets starting at 0. The trailer identifies the part of the log that the
//! snapshot covers. All fields are big-endian:
//!
//! | At | Field |
//! | --- | --- |
//! | 0 | magic `MILLRGRP` |
//! | 8 | version u32 = 1, leader epoch of the record before `until` plus one, or zero, i32 |
//! | 16 | from i64: the offset at which log replay starts |
//! | 24 | until i64: the snapshot reflects only records below this offset |
//! | 32 | log start offset i64 when the snapshot was started |
//! | 40 | start time i64, in ms since the Unix epoch |
//! | 48 | record count i64 |
//! | 56 | zero u32 |
//! | 60 | CRC-32C of the preceding trailer bytes |
//!
//! `snapshot.rs` and `docs/FORMAT.md` explain when a snapshot is valid.

use bytes::Bytes;
use millrace_engine::BatchEnd;
use millrace_engine::crc::crc32c;
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, LeaderEpoch, Offset, RecordIter};
use millrace_io::WallMs;
use millrace_wire::{Reader, WireError, Writer};

/// The name of the snapshot file.
pub const SNAPSHOT_FILE: &str = "coordinator.state";
/// The temporary name of a snapshot that is being written.
pub const SNAPSHOT_TEMPORARY_FILE: &str = "coordinator.state.new";
/// The size of the trailer in bytes.
pub const TRAILER_BYTES: u32 = 64;

const MAGIC: &[u8; 8] = b"MILLRGRP";
const VERSION: u32 = 1;
const EPOCH_AT: usize = 12;

/// A snapshot file is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FormatError {
    #[error("the file is too short")]
    TooShort,
    #[error("the file has no snapshot trailer")]
    NoTrailer,
    #[error("the trailer has a wrong CRC")]
    TrailerCrc,
    #[error("the format version is not supported")]
    UnsupportedVersion,
    #[error("a batch has a wrong CRC")]
    BatchCrc,
    #[error("a batch is missing")]
    MissingBatch,
    #[error("a batch is compressed or is a control batch")]
    UnexpectedBatch,
    #[error("a record cannot be read")]
    InvalidRecord,
    #[error("a record has no key, or no value")]
    IncompleteRecord,
    #[error("the file contains an invalid batch")]
    InvalidBatch,
}

/// The trailer at the end of a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trailer {
    /// The offset from which the log must be replayed after the snapshot.
    pub from: i64,
    /// The snapshot is valid only if the log has all records below this offset.
    pub until: i64,
    /// The log start offset when the snapshot was started.
    pub log_start: i64,
    /// When the snapshot was started.
    pub started_at: WallMs,
    /// The number of records in the snapshot.
    pub records: u64,
}

impl Trailer {
    /// Encodes the trailer.
    pub fn encode(&self) -> Bytes {
        self.encode_with_epoch(LeaderEpoch::NONE)
    }

    /// Returns the leader epoch in an encoded trailer, if it has one.
    pub fn epoch_in(bytes: &[u8]) -> Option<LeaderEpoch> {
        let stored = i32::from_be_bytes(*bytes.get(EPOCH_AT..)?.first_chunk()?);
        (stored > 0).then(|| LeaderEpoch(stored - 1))
    }

    /// Encodes the trailer with the leader epoch of the record before `until`. The two identify a
    /// prefix of a replicated log.
    pub fn encode_with_epoch(&self, epoch: LeaderEpoch) -> Bytes {
        let mut writer = Writer::new();
        writer.raw(MAGIC);
        writer.u32(VERSION);
        writer.i32(epoch.0.wrapping_add(1));
        writer.i64(self.from);
        writer.i64(self.until);
        writer.i64(self.log_start);
        writer.i64(self.started_at.0);
        writer.i64(i64::try_from(self.records).unwrap_or(i64::MAX));
        writer.u32(0); // This field is reserved.

        let crc = crc32c(writer.as_slice());
        writer.u32(crc);
        Bytes::from(writer.into_vec())
    }

    /// Decodes a trailer.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let Some((front, crc)) = bytes.split_last_chunk::<4>() else {
            return Err(FormatError::TooShort);
        };
        if !bytes.starts_with(MAGIC) {
            return Err(FormatError::NoTrailer);
        }
        if crc32c(front) != u32::from_be_bytes(*crc) {
            return Err(FormatError::TrailerCrc);
        }

        let mut reader = Reader::new(&front[MAGIC.len()..]);
        let mut read_fields = || -> Result<(u32, Self), WireError> {
            let version = reader.u32()?;
            // The epoch is skipped.
            reader.u32()?;
            let trailer = Self {
                from: reader.i64()?,
                until: reader.i64()?,
                log_start: reader.i64()?,
                started_at: WallMs(reader.i64()?),
                records: u64::try_from(reader.i64()?).unwrap_or(0),
            };
            Ok((version, trailer))
        };

        match read_fields() {
            Ok((VERSION, trailer)) => Ok(trailer),
            Ok(_) => Err(FormatError::UnsupportedVersion),
            Err(_) => Err(FormatError::TooShort),
        }
    }
}

/// A snapshot batch that is being built.
#[derive(Debug)]
pub struct SnapshotBatch {
    builder: BatchBuilder,
    records: u64,
}

impl SnapshotBatch {
    /// Creates an empty batch. `records` is the number of records that precede it in the snapshot.
    pub fn new(records: u64) -> Self {
        let base_offset = Offset(i64::try_from(records).unwrap_or(i64::MAX));
        let spec = BatchSpec { base_offset, ..BatchSpec::default() };
        Self { builder: BatchBuilder::new(spec), records: 0 }
    }

    /// Adds a record.
    pub fn add(&mut self, now: WallMs, key: &[u8], value: &[u8]) {
        self.builder.append(now.0, Some(key), Some(value), &[]);
        self.records += 1;
    }

    /// Returns the encoded batch and its record count, or `None` if it is empty.
    pub fn finish(self) -> Option<(Bytes, u64)> {
        if self.records == 0 {
            return None;
        }
        let bytes = self.builder.build().expect("packing without a codec cannot fail");
        Some((bytes, self.records))
    }
}

/// The progress that [`read_batches`] made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadProgress {
    /// The number of bytes consumed, which are all complete batches.
    pub consumed_bytes: usize,
    /// The number of the next record.
    pub next_record: u64,
    /// The size of the incomplete batch at `consumed_bytes`, if it is known.
    pub next_batch_bytes: Option<usize>,
}

/// Passes the records of all complete batches to `on_record`. `next_record` is the expected number
/// of the first record.
pub fn read_batches(
    bytes: &[u8],
    mut next_record: u64,
    mut on_record: impl FnMut(&[u8], &[u8]) -> Result<(), WireError>,
) -> Result<ReadProgress, FormatError> {
    let mut batches = BatchIter::new(bytes);
    for batch in batches.by_ref() {
        if !batch.has_valid_crc() {
            return Err(FormatError::BatchCrc);
        }
        if u64::try_from(batch.header.base_offset.0) != Ok(next_record) {
            return Err(FormatError::MissingBatch);
        }
        let is_plain = batch.header.codec() == Ok(millrace_engine::Codec::None);
        if !is_plain || batch.header.is_control() {
            return Err(FormatError::UnexpectedBatch);
        }

        for record in RecordIter::new(batch.records(), batch.header.record_count) {
            let Ok(record) = record else { return Err(FormatError::InvalidRecord) };
            let (Some(key), Some(value)) = (record.key, record.value) else {
                return Err(FormatError::IncompleteRecord);
            };
            on_record(key, value).map_err(|_| FormatError::InvalidRecord)?;
            next_record += 1;
        }
    }

    let next_batch_bytes = match batches.end() {
        Some(BatchEnd::Torn { batch_bytes, .. }) => batch_bytes,
        Some(BatchEnd::Clean) | None => None,
        Some(BatchEnd::Blank { .. } | BatchEnd::Corrupt { .. }) => {
            return Err(FormatError::InvalidBatch);
        }
    };
    Ok(ReadProgress { consumed_bytes: batches.position(), next_record, next_batch_bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAILER: Trailer = Trailer {
        from: 100,
        until: 120,
        log_start: 7,
        started_at: WallMs(1_700_000_000_000),
        records: 3,
    };

    #[test]
    fn a_trailer_is_64_bytes_and_reads_as_written() {
        let bytes = TRAILER.encode();
        assert_eq!(bytes.len(), TRAILER_BYTES as usize);
        assert_eq!(Trailer::decode(&bytes), Ok(TRAILER));
    }

    #[test]
    fn a_trailer_that_is_changed_anywhere_is_refused() {
        let bytes = TRAILER.encode();
        for position in 0..bytes.len() {
            let mut corrupted = bytes.to_vec();
            corrupted[position] ^= 1;
            assert!(Trailer::decode(&corrupted).is_err(), "byte {position}");
            assert!(Trailer::decode(&bytes[..position]).is_err(), "cut at {position}");
        }
    }

    /// Returns a batch with `a=1` and `b=2` followed by one with `c=3`, and the size of the first.
    fn two_batches() -> (Bytes, usize) {
        let mut first = SnapshotBatch::new(0);
        first.add(WallMs(1), b"a", b"1");
        first.add(WallMs(1), b"b", b"2");
        let mut second = SnapshotBatch::new(2);
        second.add(WallMs(1), b"c", b"3");

        let first = first.finish().expect("two records").0;
        let second = second.finish().expect("a record").0;
        (Bytes::from([&first[..], &second[..]].concat()), first.len())
    }

    /// Returns the progress, and the one-letter keys and values as one string.
    fn read(bytes: &[u8], next_record: u64) -> Result<(ReadProgress, String), FormatError> {
        let mut keys = String::new();
        let read = read_batches(bytes, next_record, |key, value| {
            keys.push(char::from(key[0]));
            keys.push(char::from(value[0]));
            Ok(())
        })?;
        Ok((read, keys))
    }

    #[test]
    fn a_piece_gives_its_whole_batches() {
        let (bytes, first) = two_batches();
        let whole =
            ReadProgress { consumed_bytes: bytes.len(), next_record: 3, next_batch_bytes: None };
        assert_eq!(read(&bytes, 0), Ok((whole, "a1b2c3".to_owned())));

        let truncated = ReadProgress {
            consumed_bytes: first,
            next_record: 2,
            next_batch_bytes: Some(bytes.len() - first),
        };
        assert_eq!(read(&bytes[..bytes.len() - 1], 0), Ok((truncated, "a1b2".to_owned())));

        // Five bytes of the second batch do not include its length field.
        let short = ReadProgress { consumed_bytes: first, next_record: 2, next_batch_bytes: None };
        assert_eq!(read(&bytes[..first + 5], 0), Ok((short, "a1b2".to_owned())));
    }

    #[test]
    fn missing_or_corrupt_batch_is_reported() {
        let (bytes, first) = two_batches();
        assert_eq!(read(&bytes[first..], 0), Err(FormatError::MissingBatch));
        assert_eq!(read(&bytes, 1), Err(FormatError::MissingBatch));

        let mut corrupted = bytes.to_vec();
        let last = corrupted.len() - 3;
        corrupted[last] ^= 1;
        assert_eq!(read(&corrupted, 0), Err(FormatError::BatchCrc));
        assert_eq!(read(&[0; 200], 0), Err(FormatError::InvalidBatch));
    }
}
