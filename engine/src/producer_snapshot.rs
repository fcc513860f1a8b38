//! Kafka's producer snapshot file, `<offset>.snapshot`, which holds the producer state at that
//! offset.
//!
//! ```text
//! version i16 = 1 │ crc u32: CRC-32C of all that follows │ count i32 │ entries, 46 bytes each:
//!   producer id i64 │ epoch i16 │ last sequence i32 │ last offset i64 │ offset delta i32
//!   │ timestamp i64 │ coordinator epoch i32 │ first offset of the open transaction i64 (-1 none)
//! ```
//!
//! Entries are sorted by producer ID. Kafka writes only each producer's newest batch, but this
//! module writes one entry per tracked batch, oldest first. Otherwise a client that retries its
//! five in-flight batches after a restart would get an out-of-order error for the older ones, start
//! a new epoch, and append them twice. Kafka can read such a file, and uses the last entry for each
//! ID.

use std::collections::BTreeMap;

use millrace_wire::{Reader, WireError, Writer};

use crate::crc;
use crate::ids::{Offset, ProducerId};
use crate::producer_state::{BatchMetadata, ProducerEntry, ProducerState, RestoredProducer};

/// The version that is written, and the only one that is read.
pub(crate) const SNAPSHOT_VERSION: i16 = 1;

/// The length of the version and the CRC, which covers the rest of the file.
const HEADER_BYTES: usize = 6;
const CRC_POSITION: usize = 2;
/// The entries follow the header and their count.
const ENTRIES_POSITION: usize = HEADER_BYTES + 4;
const ENTRY_BYTES: usize = 46;

/// The reason that a snapshot file cannot be used. The state can still be rebuilt from an older
/// snapshot or from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotError {
    /// The snapshot's version is not 1.
    Version {
        /// The version found in the file.
        version: i16,
    },
    /// The CRC does not match the content.
    Crc {
        /// The CRC found in the file.
        stored: u32,
        /// The CRC computed from the content.
        computed: u32,
    },
    /// The file is truncated, or its entry count does not match its length.
    Wire(WireError),
    /// The file has data after the last entry.
    Remaining {
        /// The number of extra bytes.
        bytes: usize,
    },
}

impl std::fmt::Display for SnapshotError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Version { version } => write!(
                f,
                "snapshot version {version} is not supported; expected {SNAPSHOT_VERSION}"
            ),
            Self::Crc { stored, computed } => {
                write!(f, "stored CRC {stored:#010x}, computed {computed:#010x}")
            }
            Self::Wire(error) => error.fmt(f),
            Self::Remaining { bytes } => {
                write!(f, "there are {bytes} extra bytes after the last entry")
            }
        }
    }
}

impl std::error::Error for SnapshotError {}

impl From<WireError> for SnapshotError {
    fn from(error: WireError) -> Self {
        Self::Wire(error)
    }
}

/// Encodes `state` as the content of a snapshot file.
pub fn encode(state: &ProducerState) -> Vec<u8> {
    encode_entries(state.len(), state.iter())
}

/// Encodes about `count` producers, which must be in the order of their ids.
pub(crate) fn encode_entries<'a>(
    count: usize,
    entries: impl Iterator<Item = (ProducerId, &'a ProducerEntry)>,
) -> Vec<u8> {
    let mut writer = begin(count);
    for (producer_id, entry) in entries {
        let older = entry.batches().split_last().map(|(_, older)| older);
        for batch in older.unwrap_or_default() {
            write_entry(&mut writer, producer_id, entry, Some(*batch));
        }
        // Expiry uses the last entry's timestamp, which a later marker may have changed.
        let timestamp = entry.last_timestamp;
        let last = entry.last_batch().map(|last| BatchMetadata { timestamp, ..*last });
        write_entry(&mut writer, producer_id, entry, last);
    }
    finish(writer)
}

/// Returns each producer's id and encoded entries in a snapshot whose checksum is already verified.
pub(crate) fn split(snapshot: &[u8]) -> impl Iterator<Item = (i64, &[u8])> {
    let (entries, _) =
        snapshot.get(ENTRIES_POSITION..).unwrap_or_default().as_chunks::<ENTRY_BYTES>();
    let id =
        |entry: &[u8; ENTRY_BYTES]| entry.first_chunk().copied().map_or(-1, i64::from_be_bytes);
    entries.chunk_by(move |a, b| id(a) == id(b)).map(move |run| (id(&run[0]), run.as_flattened()))
}

/// Replaces the encoded entries of some producers. A producer without entries is removed.
pub(crate) fn replace(snapshot: &[u8], replacements: &BTreeMap<i64, Vec<u8>>) -> Vec<u8> {
    let mut writer = begin(snapshot.len() / ENTRY_BYTES + replacements.len());
    let mut remaining = replacements.iter().peekable();
    for (id, entries) in split(snapshot) {
        while let Some((_, replacement)) = remaining.next_if(|(next, _)| **next <= id) {
            writer.raw(replacement);
        }
        if !replacements.contains_key(&id) {
            writer.raw(entries);
        }
    }

    for (_, replacement) in remaining {
        writer.raw(replacement);
    }
    finish(writer)
}

/// Begins a snapshot with room for `count` entries. [`finish`] fills in the CRC and the count.
fn begin(count: usize) -> Writer {
    let mut writer = Writer::over(Vec::with_capacity(ENTRIES_POSITION + ENTRY_BYTES * count));
    writer.i16(SNAPSHOT_VERSION);
    writer.raw(&[0; ENTRIES_POSITION - CRC_POSITION]);
    writer
}

fn finish(writer: Writer) -> Vec<u8> {
    let mut bytes = writer.into_vec();
    let count = i32::try_from((bytes.len() - ENTRIES_POSITION) / ENTRY_BYTES).unwrap_or(i32::MAX);
    bytes[HEADER_BYTES..ENTRIES_POSITION].copy_from_slice(&count.to_be_bytes());

    let crc = crc::crc32c(&bytes[HEADER_BYTES..]);
    bytes[CRC_POSITION..HEADER_BYTES].copy_from_slice(&crc.to_be_bytes());
    bytes
}

/// Writes the entry for one batch. `batch` is `None` for a producer without tracked batches.
fn write_entry(
    writer: &mut Writer,
    producer_id: ProducerId,
    entry: &ProducerEntry,
    batch: Option<BatchMetadata>,
) {
    writer.i64(producer_id.0);
    writer.i16(entry.epoch);
    writer.i32(batch.map_or(-1, |batch| batch.last_sequence));
    writer.i64(batch.map_or(-1, |batch| batch.last_offset.0));
    writer.i32(batch.map_or(0, |batch| batch.offset_delta));
    writer.i64(batch.map_or(entry.last_timestamp, |batch| batch.timestamp));
    writer.i32(entry.coordinator_epoch);
    writer.i64(entry.txn_first_offset.map_or(-1, |offset| offset.0));
}

/// Decodes the producer state in a snapshot file.
///
/// The caller must remove producers that have expired since ([`ProducerState::expire`]).
pub fn decode(bytes: &[u8]) -> Result<ProducerState, SnapshotError> {
    let mut reader = Reader::new(bytes);
    let version = reader.i16()?;
    if version != SNAPSHOT_VERSION {
        return Err(SnapshotError::Version { version });
    }

    let stored = reader.u32()?;
    let computed = crc::crc32c(reader.rest());
    if stored != computed {
        return Err(SnapshotError::Crc { stored, computed });
    }

    let count = reader
        .array_count(ENTRY_BYTES)?
        .ok_or(WireError::Invalid("the count of producers is null"))?;
    let mut state = ProducerState::default();
    for _ in 0..count {
        let producer_id = ProducerId(reader.i64()?);
        let epoch = reader.i16()?;
        let last_sequence = reader.i32()?;
        let last_offset = Offset(reader.i64()?);
        let offset_delta = reader.i32()?;
        let last_timestamp = reader.i64()?;
        let coordinator_epoch = reader.i32()?;
        let txn_first_offset = Offset(reader.i64()?);

        let batch =
            BatchMetadata { last_sequence, last_offset, offset_delta, timestamp: last_timestamp };
        state.restore(
            producer_id,
            RestoredProducer {
                epoch,
                coordinator_epoch,
                last_timestamp,
                txn_first_offset: (txn_first_offset.0 >= 0).then_some(txn_first_offset),
                last_batch: (last_offset.0 >= 0).then_some(batch),
            },
        );
    }

    match reader.remaining() {
        0 => Ok(state),
        bytes => Err(SnapshotError::Remaining { bytes }),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::batch::BatchHeader;
    use crate::ids::LeaderEpoch;
    use proptest::prelude::*;

    fn header(
        producer_id: i64,
        epoch: i16,
        base_offset: i64,
        base_sequence: i32,
        attributes: i16,
    ) -> BatchHeader {
        BatchHeader {
            base_offset: Offset(base_offset),
            batch_length: 49,
            leader_epoch: LeaderEpoch(0),
            crc: 0,
            attributes,
            last_offset_delta: 2,
            base_timestamp: 0x0102,
            max_timestamp: 0x0304,
            producer_id: ProducerId(producer_id),
            producer_epoch: epoch,
            base_sequence,
            record_count: 3,
        }
    }

    // These bytes were assembled from the schema that Kafka's snapshot reader declares.
    const GOLDEN: &[u8] = b"\x00\x01\x72\xce\xf0\x1d\x00\x00\x00\x02\
        \x00\x00\x00\x00\x00\x00\x00\x07\x00\x02\x00\x00\x00\x0b\x00\x00\x00\x00\x00\x00\x00\x66\
        \x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x03\x04\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\
        \x00\x00\x00\x00\x00\x00\x00\x08\x00\x00\x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x00\x69\
        \x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x03\x04\xff\xff\xff\xff\x00\x00\x00\x00\x00\x00\x00\x67";

    /// Returns two producers, of which the second has a transaction open from offset 103.
    fn golden_state() -> ProducerState {
        let mut state = ProducerState::default();
        state.record(&header(7, 2, 100, 9, 0));
        state.record(&header(8, 0, 103, 0, 0b1_0000));
        state
    }

    #[test]
    fn a_snapshot_has_kafkas_bytes() {
        assert_eq!(encode(&golden_state()), GOLDEN);
        assert_eq!(decode(GOLDEN), Ok(golden_state()));
        assert_eq!(decode(GOLDEN).expect("readable").first_undecided_offset(), Some(Offset(103)));
        // An empty snapshot has only the version, the CRC and the count.
        assert_eq!(encode(&ProducerState::default()).len(), 10);
    }

    // After a restart, retries of a client's older in-flight batches must count as duplicates.
    #[test]
    fn every_remembered_batch_survives() {
        let mut state = ProducerState::default();
        for (offset, sequence) in [(100, 0), (103, 3), (200, 6), (203, 9), (206, 12), (209, 15)] {
            state.record(&header(7, 2, offset, sequence, 0));
        }

        let decoded = decode(&encode(&state)).expect("readable");
        assert_eq!(decoded, state);

        // Sequence 3 starts the oldest of the five batches that are tracked.
        let retry = decoded.check(&header(7, 2, 0, 3, 0)).expect("a duplicate is no error");
        assert_matches!(retry, crate::Admission::Duplicate(_));
    }

    #[test]
    fn a_producer_with_a_marker_alone_survives() {
        let mut state = ProducerState::default();
        let marker = crate::producer_state::EndTxn {
            outcome: crate::producer_state::TxnOutcome::Committed,
            coordinator_epoch: 5,
            timestamp: 9,
        };
        state.record_marker(&header(1, 3, 50, -1, 0b11_0000), marker);

        let decoded = decode(&encode(&state)).expect("readable");
        let entry = decoded.entry(ProducerId(1)).expect("there");
        assert_eq!((entry.epoch, entry.coordinator_epoch, entry.last_timestamp), (3, 5, 9));
        assert_eq!(entry.last_batch(), None);
    }

    #[test]
    fn corrupt_and_truncated_snapshots_are_rejected() {
        for at in 0..GOLDEN.len() {
            let mut bytes = GOLDEN.to_vec();
            bytes[at] ^= 0x10;
            assert!(decode(&bytes).is_err(), "byte {at}");
            assert!(decode(&GOLDEN[..at]).is_err(), "truncated at {at}");
        }
    }

    #[test]
    fn a_right_crc_over_a_wrong_count_is_an_error() {
        let with_body = |body: &[u8]| {
            let crc = crc::crc32c(body).to_be_bytes();
            [&[0, 1][..], &crc, body].concat()
        };

        for count in [-1_i32, i32::MIN, i32::MAX, 1] {
            let result = decode(&with_body(&count.to_be_bytes()));
            assert!(matches!(result, Err(SnapshotError::Wire(_))), "{count}");
        }
        assert_eq!(
            decode(&with_body(&[0, 0, 0, 0, 9])),
            Err(SnapshotError::Remaining { bytes: 1 })
        );
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(
            body in proptest::collection::vec(any::<u8>(), 0..300),
            count in 0_i32..8,
        ) {
            let mut bytes = count.to_be_bytes().to_vec();
            bytes.extend_from_slice(&body);
            let crc = crc::crc32c(&bytes).to_be_bytes();
            let _ = decode(&[&[0, 1][..], &crc, &bytes].concat());
            let _ = decode(&body);
        }
    }
}
