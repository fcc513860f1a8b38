//! Metadata snapshots in Kafka's format: `<end offset>-<epoch>.checkpoint`.
//!
//! ```text
//! control batch: SnapshotHeader, and for a dynamic quorum KRaftVersion and KRaftVoters
//! data batches:  the records of the image
//! control batch: SnapshotFooter
//! ```
//!
//! A snapshot contains all records below its end offset, which bounds the replay at startup.
//! `bootstrap.checkpoint`, in which `kafka-storage format` stores the bootstrap records of a new
//! cluster, has the same layout. Source: KIP-630, KIP-853.

use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchFlags, BatchIter, BatchSpec, Offset, RecordIter};
use millrace_io::WallMs;
use millrace_replication::control::{self, ControlRecord, ControlType};
use millrace_replication::controller::{
    METADATA_VERSION, UnsupportedMetadataVersion, check_metadata_version,
};
use millrace_replication::image::SNAPSHOT_BATCH_RECORDS_MAX;
use millrace_replication::{Image, ImageDraft, Record};

/// The file with the bootstrap records, which `kafka-storage format` writes beside the metadata
/// log's directory. Since Kafka 4.4 they follow the voters in the snapshot at offset 0 instead.
pub const BOOTSTRAP_FILE: &str = "bootstrap.checkpoint";

/// The reason why a snapshot or a batch of the metadata log cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The batch at this position is corrupt.
    #[error("the batch at byte {0} has a wrong CRC")]
    WrongCrc(usize),
    /// The snapshot is incomplete.
    #[error("the file has no snapshot footer")]
    NoFooter,
    /// The bootstrap records set no metadata version.
    #[error("it has no metadata.version; format the directory again")]
    NoVersion,
    /// The metadata version is too new.
    #[error(transparent)]
    Version(#[from] UnsupportedMetadataVersion),
    /// A batch cannot be split into records.
    #[error(transparent)]
    Framing(#[from] millrace_engine::RecordError),
    /// A control record is malformed.
    #[error(transparent)]
    Control(#[from] millrace_wire::WireError),
    /// A metadata record is malformed.
    #[error(transparent)]
    Record(#[from] millrace_replication::RecordError),
    /// A record contradicts the earlier ones.
    #[error(transparent)]
    Replay(#[from] millrace_replication::ReplayError),
}

/// Returns the file name of the snapshot with the exclusive end offset `end`.
pub fn name(end: i64, epoch: i32) -> String {
    format!("{end:020}-{epoch:010}.checkpoint")
}

/// Returns the end offset if `name` is the name of a snapshot.
pub fn parse_name(name: &str) -> Option<i64> {
    let (end, epoch) = name.strip_suffix(".checkpoint")?.split_once('-')?;
    // Both numbers are padded with zeros to a fixed width.
    if end.len() != 20 || epoch.len() != 10 {
        return None;
    }
    end.parse().ok()
}

/// Serializes an image. Returns `None` while a metadata transaction is open.
pub fn write(image: &Image, now: WallMs) -> Option<Bytes> {
    let records = image.snapshot().ok()?;
    let metadata_version = image.feature_level(METADATA_VERSION);

    let mut bytes = Vec::new();
    let mut offset = 0;
    let mut header = vec![control::snapshot_header(now.0)];
    header.extend(image.quorum().records());
    bytes.extend_from_slice(&control_batch(&mut offset, now, &header));

    for group in records.chunks(SNAPSHOT_BATCH_RECORDS_MAX) {
        let mut builder =
            BatchBuilder::new(BatchSpec { base_offset: Offset(offset), ..BatchSpec::default() });
        for record in group {
            builder.append(now.0, None, Some(&record.encode(metadata_version)), &[]);
            offset += 1;
        }
        bytes.extend_from_slice(&builder.build().ok()?);
    }

    bytes.extend_from_slice(&control_batch(&mut offset, now, &[control::snapshot_footer()]));
    Some(Bytes::from(bytes))
}

/// Encodes a control batch at `offset`, and advances `offset` past it.
fn control_batch(offset: &mut i64, now: WallMs, records: &[ControlRecord]) -> Bytes {
    let flags = BatchFlags { control: true, ..BatchFlags::default() };
    let spec = BatchSpec { base_offset: Offset(*offset), flags, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(spec);
    for record in records {
        builder.append(now.0, Some(&record.key), Some(&record.value), &[]);
        *offset += 1;
    }
    builder.build().expect("packing without a codec cannot fail")
}

/// Parses a snapshot with the exclusive end offset `end`.
pub fn read(end: i64, bytes: &Bytes) -> Result<Arc<Image>, ReadError> {
    let (mut records, controls) = parse(bytes)?;
    if end == 0 {
        // These are bootstrap records, which take effect only when the controller appends them.
        records.clear();
    }

    let image = Image::restore(end - 1, &records)?;
    let mut draft = ImageDraft::new(&image);
    for (key, value) in controls {
        draft.replay_control(&key, &value)?;
    }
    Ok(draft.finish().0)
}

/// The `metadata.version` that a record sets, if it sets one.
pub fn metadata_version_in(record: &Record) -> Option<i16> {
    let Record::FeatureLevel(feature) = record else { return None };
    (feature.name == METADATA_VERSION).then_some(feature.feature_level)
}

/// Parses the bootstrap records in a file. Returns `None` if the file has none.
pub fn read_bootstrap(bytes: &Bytes) -> Result<Option<Vec<Record>>, ReadError> {
    let (records, _) = parse(bytes)?;
    if records.is_empty() {
        return Ok(None);
    }

    let level = records.iter().find_map(metadata_version_in).ok_or(ReadError::NoVersion)?;
    check_metadata_version(level)?;
    Ok(Some(records))
}

/// Replays whole batches of the metadata log into a draft, including the quorum's control records.
/// Records below `from` are skipped. Returns the offset after the last whole batch.
pub fn replay(draft: &mut ImageDraft, from: i64, bytes: &Bytes) -> Result<i64, ReadError> {
    let mut next = from;
    for batch in BatchIter::new(bytes) {
        next = batch.header.next_offset().0;
        let base = batch.header.base_offset.0;
        for record in RecordIter::new(batch.records(), batch.header.record_count) {
            let record = record?;
            let offset = base + i64::from(record.offset_delta);
            if offset < from {
                continue;
            }

            let value = record.value.unwrap_or_default();
            if batch.header.is_control() {
                let key = record.key.unwrap_or_default();
                draft.replay_control(key, value)?;
                continue;
            }
            let decoded = Record::decode(value)?;
            draft.replay(offset, &decoded)?;
        }
    }
    Ok(next)
}

/// The keys and values of control records.
type Controls = Vec<(Vec<u8>, Vec<u8>)>;

/// Parses a file in the snapshot format.
fn parse(bytes: &Bytes) -> Result<(Vec<Record>, Controls), ReadError> {
    let mut records = Vec::new();
    let mut controls = Vec::new();
    let mut is_complete = false;
    for batch in BatchIter::new(bytes) {
        if !batch.has_valid_crc() {
            return Err(ReadError::WrongCrc(batch.position));
        }

        for record in RecordIter::new(batch.records(), batch.header.record_count) {
            let record = record?;
            let value = record.value.unwrap_or_default();
            if batch.header.is_control() {
                let key = record.key.unwrap_or_default();
                is_complete |= control::control_type(key) == Ok(Some(ControlType::SnapshotFooter));
                controls.push((key.to_vec(), value.to_vec()));
            } else {
                records.push(Record::decode(value)?);
            }
        }
    }

    if !is_complete {
        return Err(ReadError::NoFooter);
    }
    Ok((records, controls))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_round_trips_and_a_truncated_one_is_rejected() {
        let image = Image::empty();
        let bytes = write(&image, WallMs(5)).expect("no transaction is open");
        assert_eq!(*read(0, &bytes).expect("whole"), image);
        assert!(read(0, &bytes.slice(..bytes.len() - 1)).is_err());

        assert_eq!(parse_name(&name(17, 3)), Some(17));
        assert_eq!(parse_name("00000000000000000017.log"), None);
    }
}
