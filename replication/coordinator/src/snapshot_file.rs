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
//! | 8 | version u32 = 1, zero u32 |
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
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, Offset, RecordIter};
use millrace_io::WallMs;
use millrace_wire::{Reader, WireError, Writer};

/// The name of the snapshot file.
pub const SNAPSHOT_FILE: &str = "coordinator.state";
/// The temporary name of a snapshot that is being written.
pub const SNAPSHOT_ASIDE: &str = "coordinator.state.new";
/// The size of the trailer in bytes.
pub const TRAILER_BYTES: u32 = 64;

const MAGIC: &[u8; 8] = b"MILLRGRP";
const VERSION: u32 = 1;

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
    pub at: WallMs,
    /// The number of records in the snapshot.
    pub records: u64,
}

impl Trailer {
    /// Encodes the trailer.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.raw(MAGIC);
        writer.u32(VERSION);
        writer.u32(0);
        writer.i64(self.from);
        writer.i64(self.until);
        writer.i64(self.log_start);
        writer.i64(self.at.0);
        writer.i64(i64::try_from(self.records).unwrap_or(i64::MAX));
        writer.u32(0);

        let crc = crc32c(writer.as_slice());
        writer.u32(crc);
        Bytes::from(writer.into_vec())
    }

    /// Decodes a trailer. The error describes what is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let Some((front, crc)) = bytes.split_last_chunk::<4>() else {
            return Err("the file is too short");
        };
        if !bytes.starts_with(MAGIC) {
            return Err("the file has no snapshot trailer");
        }
        if crc32c(front) != u32::from_be_bytes(*crc) {
            return Err("the trailer has a wrong CRC");
        }

        let mut reader = Reader::new(&front[MAGIC.len()..]);
        let mut read_fields = || -> Result<(u32, Self), WireError> {
            let version = reader.u32()?;
            reader.u32()?;
            let trailer = Self {
                from: reader.i64()?,
                until: reader.i64()?,
                log_start: reader.i64()?,
                at: WallMs(reader.i64()?),
                records: u64::try_from(reader.i64()?).unwrap_or(0),
            };
            Ok((version, trailer))
        };

        match read_fields() {
            Ok((VERSION, trailer)) => Ok(trailer),
            Ok(_) => Err("the format version is not supported"),
            Err(_) => Err("the file is too short"),
        }
    }
}

/// A snapshot batch that is being built.
#[derive(Debug)]
pub struct Piece {
    builder: BatchBuilder,
    records: u64,
}

impl Piece {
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

/// The progress that [`read_piece`] made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// The number of bytes consumed, which are all complete batches.
    pub used: usize,
    /// The number of the next record.
    pub next: u64,
    /// The size of the incomplete batch at `used`, if it is known.
    pub wanted: Option<usize>,
}

/// Passes the records of all complete batches to `on_record`. `next` is the expected number of the
/// first record. The error describes what is invalid.
pub fn read_piece(
    bytes: &[u8],
    mut next: u64,
    mut on_record: impl FnMut(&[u8], &[u8]) -> Result<(), WireError>,
) -> Result<Read, &'static str> {
    let mut batches = BatchIter::new(bytes);
    for batch in batches.by_ref() {
        if !batch.is_crc_right() {
            return Err("a batch has a wrong CRC");
        }
        if u64::try_from(batch.header.base_offset.0) != Ok(next) {
            return Err("a batch is missing");
        }
        let is_plain = batch.header.codec() == Ok(millrace_engine::Codec::None);
        if !is_plain || batch.header.is_control() {
            return Err("a batch is compressed or is a control batch");
        }

        for record in RecordIter::new(batch.records(), batch.header.record_count) {
            let Ok(record) = record else { return Err("a record cannot be read") };
            let (Some(key), Some(value)) = (record.key, record.value) else {
                return Err("a record has no key, or no value");
            };
            on_record(key, value).map_err(|_| "a record cannot be read")?;
            next += 1;
        }
    }

    let wanted = match batches.end() {
        Some(BatchEnd::Torn { batch_bytes, .. }) => batch_bytes,
        Some(BatchEnd::Clean) | None => None,
        Some(BatchEnd::Blank { .. } | BatchEnd::Corrupt { .. }) => {
            return Err("the file contains an invalid batch");
        }
    };
    Ok(Read { used: batches.position(), next, wanted })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAILER: Trailer =
        Trailer { from: 100, until: 120, log_start: 7, at: WallMs(1_700_000_000_000), records: 3 };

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

    fn two_batches() -> (Bytes, usize) {
        let mut first = Piece::new(0);
        first.add(WallMs(1), b"a", b"1");
        first.add(WallMs(1), b"b", b"2");
        let mut second = Piece::new(2);
        second.add(WallMs(1), b"c", b"3");

        let first = first.finish().expect("two records").0;
        let second = second.finish().expect("a record").0;
        (Bytes::from([&first[..], &second[..]].concat()), first.len())
    }

    fn read(bytes: &[u8], next: u64) -> Result<(Read, String), &'static str> {
        let mut keys = String::new();
        let read = read_piece(bytes, next, |key, value| {
            keys.push(char::from(key[0]));
            keys.push(char::from(value[0]));
            Ok(())
        })?;
        Ok((read, keys))
    }

    #[test]
    fn a_piece_gives_its_whole_batches() {
        let (bytes, first) = two_batches();
        let whole = Read { used: bytes.len(), next: 3, wanted: None };
        assert_eq!(read(&bytes, 0), Ok((whole, "a1b2c3".to_owned())));

        let truncated = Read { used: first, next: 2, wanted: Some(bytes.len() - first) };
        assert_eq!(read(&bytes[..bytes.len() - 1], 0), Ok((truncated, "a1b2".to_owned())));

        let short = Read { used: first, next: 2, wanted: None };
        assert_eq!(read(&bytes[..first + 5], 0), Ok((short, "a1b2".to_owned())));
    }

    #[test]
    fn missing_or_corrupt_batch_is_reported() {
        let (bytes, first) = two_batches();
        assert_eq!(read(&bytes[first..], 0), Err("a batch is missing"));
        assert_eq!(read(&bytes, 1), Err("a batch is missing"));

        let mut corrupted = bytes.to_vec();
        let last = corrupted.len() - 3;
        corrupted[last] ^= 1;
        assert_eq!(read(&corrupted, 0), Err("a batch has a wrong CRC"));
        assert_eq!(read(&[0; 200], 0), Err("the file contains an invalid batch"));
    }
}
