//! Shard checkpoints, which let logs open without being read. One file holds the state of one
//! shard's logs in one log directory.
//!
//! ```text
//!  0        8         12        16               24      28
//!  ┌────────┬─────────┬─────────┬────────────────┬───────┬──────────────────────────────┐
//!  │ magic  │ version │ extra   │ archive bytes  │ CRC   │ rkyv archive                 │
//!  │ 8 B    │ u32     │ u32     │ u64            │ u32   │ (little endian, unaligned)   │
//!  └────────┴─────────┴─────────┴────────────────┴───────┴──────────────────────────────┘
//! ```
//!
//! The header fields are little endian, and the CRC-32C covers the archive. The archive is not
//! self-describing, so changing any type in this module requires a new version. A file with an
//! unknown version, a wrong length or CRC, or an invalid archive is ignored, and the partitions are
//! recovered from their directories. A checkpoint only speeds up startup and is never required.
//!
//! An archive is read from its end, so readers ignore bytes that precede it. The first `extra`
//! bytes are a second archive with the fields that were added to version 2. In the same way,
//! those bytes may begin with `DELETIONS_MAGIC`, a `u32` length and a third archive.
//!
//! While a broker runs, it appends increments to the file (`checkpoint/increment.rs`).
//!
//! Version 1 was stored only in the first log directory, covered the logs of all directories, and
//! identified them by path.

mod increment;
mod stored_segments;
mod tracker;

pub use tracker::CheckpointTracker;

use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize, rancor};

use crate::segment::{IndexBytes, MaxTimestamp, Segment, UNKNOWN_TIMESTAMP};
use crate::{Offset, crc};

/// The magic bytes at the start of a shard checkpoint.
pub(crate) const SHARD_CHECKPOINT_MAGIC: [u8; 8] = *b"MILLRCKP";
/// The current version of the checkpoint format.
pub(crate) const SHARD_CHECKPOINT_VERSION: u32 = 2;
/// The previous format version, which can still be read.
const VERSION_BY_PATH: u32 = 1;
/// The length of the header that precedes the archive.
pub(crate) const SHARD_CHECKPOINT_HEADER_BYTES: usize = 28;
/// The positions of the header's fields.
const VERSION_AT: usize = 8;
const EXTRA_BYTES_AT: usize = 12;
const ARCHIVE_BYTES_AT: usize = 16;
const CRC_AT: usize = 24;
/// Precedes the archive of each compacted partition's position and `deletions_from`.
const DELETIONS_MAGIC: &[u8] = b"MILLRDEL";

/// The checkpointed state of one segment. Offsets are plain integers so that they can be archived.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub struct SegmentCheckpoint {
    /// The base offset, after which the segment's files are named.
    pub base_offset: i64,
    /// The length of the segment's complete batches in bytes.
    pub bytes: u64,
    /// The number of bytes known to be durable.
    pub synced_bytes: u64,
    /// The length of the `.index` file in bytes.
    pub offset_index_bytes: u32,
    /// The length of the `.timeindex` file in bytes.
    pub time_index_bytes: u32,
    /// The largest timestamp in milliseconds: -1 if no record has one, `i64::MIN` if unknown.
    pub max_timestamp: i64,
    /// The last offset of the batch with the largest timestamp, or -1.
    pub max_timestamp_offset: i64,
    /// The first batch's largest timestamp in milliseconds, or `i64::MIN` if unknown.
    pub first_timestamp: i64,
    /// The modification time in Unix milliseconds.
    pub touched_ms: i64,
    /// The least number of entries that the `.txnindex` file must have.
    #[rkyv(with = Skip)]
    pub abort_count: u32,
}

/// The checkpointed state of one partition's log.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq, Hash)]
pub struct PartitionCheckpoint {
    /// The segments in ascending order, ending with the active one. The list is empty if the log
    /// has no directory yet, and opening the log then looks for one.
    pub segments: Vec<SegmentCheckpoint>,
    /// The log start offset, below which records are deleted.
    pub log_start: i64,
    /// The high watermark, below which consumers may read.
    pub high_watermark: i64,
    /// The end offset of the data written to the kernel. After a clean shutdown it is the log end.
    pub written: i64,
    /// The end offset of the data that was synced.
    pub recovery_point: i64,
    /// The leader epochs and their start offsets.
    pub epochs: Vec<(i32, i64)>,
    /// The offset up to which `producers` is current, or -1 if producer state is not included.
    pub producers_offset: i64,
    /// The producer state, in the format of a `.snapshot` file.
    pub producers: Vec<u8>,
    /// Whether the log has not been opened since a reboot, and may lack unsynced data.
    #[rkyv(with = Skip)]
    pub is_from_earlier_boot: bool,
    /// The offset from which no tombstone or transaction marker has expired, if that is known.
    #[rkyv(with = Skip)]
    pub deletions_from: Option<i64>,
}

/// The checkpoint of one shard's partitions in one log directory.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardCheckpoint {
    /// Identifies the log directory during this mount of its volume. While it is unchanged, the
    /// page cache has not lost any writes. A copy of the directory has a different ID.
    pub cache_id: u128,
    /// The broker epoch when the checkpoint was written. A clean shutdown marker from the same
    /// process has the same epoch. It is `None` in version 1.
    pub broker_epoch: Option<i64>,
    /// Each partition's directory name (`<topic>-<partition>`, a path in version 1), topic ID and
    /// state.
    pub partitions: Vec<(String, u128, PartitionCheckpoint)>,
}

/// The added fields of a partition. They are stored only if one differs from its default.
#[derive(Archive, Serialize, Deserialize)]
struct Extra {
    /// The position in [`ShardCheckpoint::partitions`].
    index: u32,
    is_from_earlier_boot: bool,
    abort_counts: Vec<u32>,
}

/// The content of a version 1 checkpoint.
#[derive(Archive, Serialize, Deserialize)]
struct CheckpointByPath {
    boot_id: u128,
    partitions: Vec<(String, u128, PartitionCheckpoint)>,
}

/// The reason that a checkpoint file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckpointError {
    /// The file is not a shard checkpoint or is truncated.
    Header,
    /// The file has an unsupported version.
    Version(u32),
    /// The CRC does not match the archive.
    Crc,
    /// The archive failed validation.
    Archive,
}

/// Returns the segment with this base offset from an ascending list.
pub(crate) fn find_segment(
    segments: &[SegmentCheckpoint],
    base: Offset,
) -> Option<&SegmentCheckpoint> {
    let index = segments.binary_search_by_key(&base.0, |segment| segment.base_offset);
    segments.get(index.ok()?)
}

impl ShardCheckpoint {
    /// Encodes the checkpoint as file content.
    pub fn encode(&self) -> Vec<u8> {
        // A buffer that grows would leave a freed block of each size resident.
        let segments: usize = self.partitions.iter().map(|(.., state)| state.segments.len()).sum();
        let buffer = Vec::with_capacity(segments * size_of::<SegmentCheckpoint>());
        let archive = rkyv::api::high::to_bytes_in::<_, rancor::Error>(self, buffer)
            .expect("plain values in memory always archive");
        with_header(SHARD_CHECKPOINT_VERSION, &self.encode_extra(), &archive)
    }

    /// Returns the archive of the added fields, or no bytes if all of them have their defaults.
    fn encode_extra(&self) -> Vec<u8> {
        let mut extras = Vec::new();
        for ((.., partition), index) in self.partitions.iter().zip(0..) {
            let counts = partition.segments.iter().map(|segment| segment.abort_count);
            let is_from_earlier_boot = partition.is_from_earlier_boot;
            if is_from_earlier_boot || counts.clone().any(|count| count > 0) {
                extras.push(Extra { index, is_from_earlier_boot, abort_counts: counts.collect() });
            }
        }

        let mut bytes = self.encode_deletions();
        if !extras.is_empty() || !bytes.is_empty() {
            let archive =
                rkyv::to_bytes::<rancor::Error>(&extras).expect("plain values always archive");
            bytes.extend_from_slice(&archive);
        }
        bytes
    }

    /// Returns the third archive with its prefix, or no bytes if it would be empty.
    fn encode_deletions(&self) -> Vec<u8> {
        let partitions = self.partitions.iter().zip(0..);
        let offsets: Vec<(u32, i64)> = partitions
            .filter_map(|((.., partition), index)| Some((index, partition.deletions_from?)))
            .collect();
        if offsets.is_empty() {
            return Vec::new();
        }

        let archive =
            rkyv::to_bytes::<rancor::Error>(&offsets).expect("plain values always archive");
        let length = u32::try_from(archive.len()).expect("an archive has 32-bit offsets");
        [DELETIONS_MAGIC, &length.to_le_bytes(), &archive].concat()
    }

    /// Applies the third archive, if the extra bytes have one. Returns `None` if it is invalid.
    fn decode_deletions(&mut self, extra: &[u8]) -> Option<()> {
        let Some(rest) = extra.strip_prefix(DELETIONS_MAGIC) else { return Some(()) };
        let (length, rest) = rest.split_first_chunk()?;
        let archive = rest.get(..u32::from_le_bytes(*length) as usize)?;

        for (index, offset) in rkyv::from_bytes::<Vec<(u32, i64)>, rancor::Error>(archive).ok()? {
            let (.., partition) = self.partitions.get_mut(index as usize)?;
            partition.deletions_from = Some(offset);
        }
        Some(())
    }

    /// Applies the added fields. Returns `None` if they are invalid.
    fn decode_extra(&mut self, bytes: &[u8]) -> Option<()> {
        if bytes.is_empty() {
            return Some(());
        }

        for extra in rkyv::from_bytes::<Vec<Extra>, rancor::Error>(bytes).ok()? {
            let (.., partition) = self.partitions.get_mut(extra.index as usize)?;
            partition.is_from_earlier_boot = extra.is_from_earlier_boot;
            for (segment, count) in partition.segments.iter_mut().zip(extra.abort_counts) {
                segment.abort_count = count;
            }
        }
        Some(())
    }

    /// Decodes file content, and applies the increments that follow the archive.
    pub fn decode(bytes: &[u8]) -> Result<Self, CheckpointError> {
        let (checkpoint, increments) = Self::decode_first(bytes)?;
        increment::apply_all(checkpoint, increments).map(|(checkpoint, _)| checkpoint)
    }

    /// Returns file content with the same state and no increments. All of them must be intact.
    pub fn merge(bytes: impl AsRef<[u8]>) -> Result<Vec<u8>, CheckpointError> {
        let (checkpoint, increments) = Self::decode_first(bytes.as_ref())?;
        let (checkpoint, torn) = increment::apply_all(checkpoint, increments)?;
        if !torn.is_empty() {
            return Err(CheckpointError::Crc);
        }

        // The file can be large, so its memory is released before the next copy is made.
        drop(bytes);
        Ok(checkpoint.encode())
    }

    /// Checks the header, the CRC and the archive, in that order. Also returns the bytes after them.
    fn decode_first(bytes: &[u8]) -> Result<(Self, &[u8]), CheckpointError> {
        let (header, rest) = bytes
            .split_first_chunk::<SHARD_CHECKPOINT_HEADER_BYTES>()
            .ok_or(CheckpointError::Header)?;
        if !header.starts_with(&SHARD_CHECKPOINT_MAGIC) {
            return Err(CheckpointError::Header);
        }

        let version = u32_at(header, VERSION_AT);
        if !(VERSION_BY_PATH..=SHARD_CHECKPOINT_VERSION).contains(&version) {
            return Err(CheckpointError::Version(version));
        }

        let length = u64::from(u32_at(header, ARCHIVE_BYTES_AT))
            | (u64::from(u32_at(header, ARCHIVE_BYTES_AT + 4)) << 32);
        let parts = usize::try_from(length).ok().and_then(|length| rest.split_at_checked(length));
        let (archive, rest) = parts.ok_or(CheckpointError::Header)?;
        if crc::crc32c(archive) != u32_at(header, CRC_AT) {
            return Err(CheckpointError::Crc);
        }

        let read = if version == VERSION_BY_PATH { Self::read_by_path } else { Self::read };
        let mut checkpoint = read(archive).map_err(|_| CheckpointError::Archive)?;
        let extra = archive
            .get(..u32_at(header, EXTRA_BYTES_AT) as usize)
            .ok_or(CheckpointError::Header)?;
        checkpoint.decode_extra(extra).ok_or(CheckpointError::Archive)?;
        checkpoint.decode_deletions(extra).ok_or(CheckpointError::Archive)?;
        Ok((checkpoint, rest))
    }

    fn read(archive: &[u8]) -> Result<Self, rancor::Error> {
        rkyv::deserialize(rkyv::access::<ArchivedShardCheckpoint, rancor::Error>(archive)?)
    }

    /// Reads an archive of version 1.
    fn read_by_path(archive: &[u8]) -> Result<Self, rancor::Error> {
        let archived = rkyv::access::<ArchivedCheckpointByPath, rancor::Error>(archive)?;
        let CheckpointByPath { boot_id, partitions } =
            rkyv::deserialize::<_, rancor::Error>(archived)?;
        Ok(Self { cache_id: boot_id, broker_epoch: None, partitions })
    }
}

/// Returns a whole file. The header's length and CRC cover both `extra` and `archive`.
fn with_header(version: u32, extra: &[u8], archive: &[u8]) -> Vec<u8> {
    let extra_bytes = u32::try_from(extra.len()).expect("an archive has 32-bit offsets");
    let joined;
    let archive = if extra.is_empty() {
        archive
    } else {
        joined = [extra, archive].concat();
        &joined
    };

    let mut bytes = Vec::with_capacity(SHARD_CHECKPOINT_HEADER_BYTES + archive.len());
    bytes.extend_from_slice(&SHARD_CHECKPOINT_MAGIC);
    bytes.extend_from_slice(&version.to_le_bytes());
    bytes.extend_from_slice(&extra_bytes.to_le_bytes());
    bytes.extend_from_slice(&(archive.len() as u64).to_le_bytes());
    bytes.extend_from_slice(&crc::crc32c(archive).to_le_bytes());
    bytes.extend_from_slice(archive);
    bytes
}

fn u32_at(header: &[u8; SHARD_CHECKPOINT_HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
}

impl SegmentCheckpoint {
    pub(crate) fn of(segment: &Segment, abort_count: u32) -> Self {
        let max = segment.max_timestamp();
        Self {
            base_offset: segment.base_offset.0,
            bytes: segment.bytes,
            synced_bytes: segment.synced_bytes,
            offset_index_bytes: segment.offset_index.stored_bytes(),
            time_index_bytes: segment.time_index.stored_bytes(),
            max_timestamp: max.map_or(UNKNOWN_TIMESTAMP, |max| max.timestamp),
            max_timestamp_offset: max.map_or(-1, |max| max.offset.0),
            first_timestamp: segment.first_timestamp().unwrap_or(UNKNOWN_TIMESTAMP),
            touched_ms: segment.touched_ms,
            abort_count,
        }
    }

    /// Returns the largest timestamp, if it is known.
    pub(crate) fn max(&self) -> Option<MaxTimestamp> {
        (self.max_timestamp != UNKNOWN_TIMESTAMP).then_some(MaxTimestamp {
            timestamp: self.max_timestamp,
            offset: Offset(self.max_timestamp_offset),
        })
    }

    /// Returns the first batch's timestamp, if it is known.
    pub(crate) fn first(&self) -> Option<i64> {
        (self.first_timestamp != UNKNOWN_TIMESTAMP).then_some(self.first_timestamp)
    }

    /// Creates the segment's in-memory state from the checkpoint, without verifying it.
    pub(crate) fn to_segment(&self) -> Segment {
        let indexes = IndexBytes { offsets: self.offset_index_bytes, times: self.time_index_bytes };
        let base = Offset(self.base_offset);
        let mut segment = Segment::on_disk(base, self.bytes, indexes, self.touched_ms);
        segment.synced_bytes = self.synced_bytes.min(self.bytes);
        segment.set_max_timestamp(self.max());
        segment.set_first_timestamp(self.first());
        segment.abort_count = self.abort_count;
        segment
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> ShardCheckpoint {
        let segment = SegmentCheckpoint {
            base_offset: 7,
            bytes: 4096,
            synced_bytes: 100,
            offset_index_bytes: 8,
            time_index_bytes: 12,
            max_timestamp: 1_700_000_000_000,
            max_timestamp_offset: 9,
            first_timestamp: UNKNOWN_TIMESTAMP,
            touched_ms: 5,
            abort_count: 0,
        };
        let partition = PartitionCheckpoint {
            segments: vec![segment],
            log_start: 7,
            high_watermark: 10,
            written: 10,
            recovery_point: 8,
            epochs: vec![(0, 0), (3, 8)],
            producers_offset: 10,
            producers: vec![1, 2, 3],
            is_from_earlier_boot: false,
            deletions_from: None,
        };
        let partitions = vec![("logs-0".to_owned(), 1, partition)];
        ShardCheckpoint { cache_id: 99, broker_epoch: Some(12), partitions }
    }

    #[test]
    fn an_archive_reads_back() {
        assert_eq!(ShardCheckpoint::decode(&sample().encode()), Ok(sample()));
    }

    #[test]
    fn extra_fields_read_back_and_are_invisible_to_a_reader_without_them() {
        let mut checkpoint = sample();
        checkpoint.partitions[0].2.deletions_from = Some(8);
        assert_eq!(ShardCheckpoint::decode(&checkpoint.encode()).as_ref(), Ok(&checkpoint));

        checkpoint.partitions[0].2.is_from_earlier_boot = true;
        checkpoint.partitions[0].2.segments[0].abort_count = 3;
        let mut bytes = checkpoint.encode();
        assert_eq!(ShardCheckpoint::decode(&bytes), Ok(checkpoint));

        // An older reader does not know this header field, the length of the extra fields.
        bytes[12..16].fill(0);
        assert_eq!(ShardCheckpoint::decode(&bytes), Ok(sample()));
    }

    #[test]
    fn version_1_is_read() {
        let ShardCheckpoint { partitions, .. } = sample();
        let old = CheckpointByPath { boot_id: 99, partitions: partitions.clone() };
        let archive = rkyv::to_bytes::<rancor::Error>(&old).expect("plain values");
        let read = ShardCheckpoint::decode(&with_header(1, &[], &archive));
        assert_eq!(read, Ok(ShardCheckpoint { cache_id: 99, broker_epoch: None, partitions }));

        for version in [0, 3] {
            let read = ShardCheckpoint::decode(&with_header(version, &[], &archive));
            assert_eq!(read, Err(CheckpointError::Version(version)));
        }
    }

    #[test]
    fn corrupt_and_truncated_checkpoints_are_rejected() {
        let bytes = sample().encode();
        for at in 0..bytes.len() {
            assert!(ShardCheckpoint::decode(&bytes[..at]).is_err(), "truncated at {at}");
            // The CRC does not cover the length of the extra fields.
            if !(12..16).contains(&at) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 0x41;
                assert!(ShardCheckpoint::decode(&flipped).is_err(), "flipped at {at}");
            }
        }
    }
}
