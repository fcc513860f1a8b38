//! The file format of a write-ahead log. Integers are big-endian.
//!
//! ```text
//! file    header (one page) | header (one page) | half | half    generation g is in half g % 2
//! header  MILLRWAL, version u32, salt u64, half size u64, oldest generation u64, CRC-32C u32
//! half    group | group | … | stale data of an older generation, or zeros
//! group   CRC-32C u32 of the rest, salt u64, generation u64, size of the entries u32, entries
//! entry   topic id u128, partition i32, segment i64, position u64, length u32, batches
//! ```
//!
//! An entry without batches invalidates all earlier entries of its log. A generation's last group
//! is followed by stale data that clients once sent. Clients cannot forge a group in that data,
//! because they do not know the salt.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use millrace_wire::PartitionId;

use crate::Offset;
use crate::crc::crc32c;

/// The destination of a write within a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentPosition {
    /// Base offset of the segment.
    pub segment: Offset,
    /// The byte position in the segment file.
    pub position: u64,
}

/// One write to a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The segment and the position that the batches belong at.
    pub target: SegmentPosition,
    /// The data, which consists of complete batches.
    pub chunks: Vec<Bytes>,
}

pub(crate) fn bytes_of(chunks: &[impl AsRef<[u8]>]) -> u64 {
    chunks.iter().map(|chunk| chunk.as_ref().len() as u64).sum()
}

/// The writes to replay for each log. They all go to one segment, in ascending order.
pub(crate) type Tails = BTreeMap<PartitionId, Vec<Write>>;

/// The valid content of a write-ahead log file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The writes in the file's complete groups.
    pub tails: Tails,
    /// The number of corrupt groups. A group that is followed by another was synced, so it cannot
    /// be a torn write.
    pub damaged_groups: u32,
}

/// The reason that a write-ahead log cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatError {
    /// The file has groups but no valid header that says which of them are current.
    Headers,
    /// The file has a newer format version.
    Version(u32),
}

impl std::fmt::Display for FormatError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Headers => f.write_str("the file header is corrupt"),
            Self::Version(version) => {
                write!(f, "the file has format {version}, which a newer version wrote")
            }
        }
    }
}

/// The file header, which determines the groups that are current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileHeader {
    pub(crate) salt: u64,
    pub(crate) half_bytes: u64,
    /// The oldest current generation. All earlier writes are synced in their own logs.
    pub(crate) oldest: u64,
}

impl FileHeader {
    /// Returns the header's position. Two slots alternate, so a torn write leaves the previous
    /// header.
    pub(crate) const fn position(self) -> u64 {
        self.oldest % 2 * HEADER_PAGE_BYTES
    }

    /// Returns the position of a generation's first group.
    pub(crate) const fn start_of(self, generation: u64) -> u64 {
        (generation % 2 * self.half_bytes).saturating_add(2 * HEADER_PAGE_BYTES)
    }

    pub(crate) const fn file_bytes(self) -> u64 {
        2 * (HEADER_PAGE_BYTES + self.half_bytes)
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32(VERSION);
        bytes.put_u64(self.salt);
        bytes.put_u64(self.half_bytes);
        bytes.put_u64(self.oldest);
        bytes.put_u32(crc32c(&bytes));
        bytes
    }

    /// Returns `None` if the page has no intact header, and an error if its version is unknown.
    pub(crate) fn decode(page: &[u8]) -> Option<Result<Self, FormatError>> {
        let (checked, mut rest) = page.split_at_checked(HEADER_CHECKED_BYTES)?;
        let mut fields = checked.strip_prefix(MAGIC)?;
        if rest.try_get_u32().ok()? != crc32c(checked) {
            return None;
        }

        Some(match fields.get_u32() {
            VERSION => Ok(Self {
                salt: fields.get_u64(),
                half_bytes: fields.get_u64(),
                oldest: fields.get_u64(),
            }),
            other => Err(FormatError::Version(other)),
        })
    }
}

/// A group of entries that are written and synced together.
#[derive(Debug)]
pub(crate) struct Group(Vec<u8>);

impl Default for Group {
    fn default() -> Self {
        Self(vec![0; GROUP_HEADER_BYTES])
    }
}

impl Group {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.len() == GROUP_HEADER_BYTES
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    /// Takes the group and leaves an empty one with slightly more capacity, because consecutive
    /// groups have similar sizes. It reuses the buffer `next`, because new pages are expensive.
    pub(crate) fn take(&mut self, mut next: Vec<u8>) -> Self {
        next.clear();
        next.shrink_to(REUSED_BYTES_MAX.max(2 * self.0.len()));
        next.reserve(self.0.len() + self.0.len() / 4);
        next.resize(GROUP_HEADER_BYTES, 0);
        Self(std::mem::replace(&mut self.0, next))
    }

    pub(crate) fn push(
        &mut self,
        log: PartitionId,
        target: SegmentPosition,
        chunks: &[impl AsRef<[u8]>],
    ) {
        self.0.put_u128(log.topic.0);
        self.0.put_i32(log.index);
        self.0.put_i64(target.segment.0);
        self.0.put_u64(target.position);
        self.0.put_u32(u32::try_from(bytes_of(chunks)).expect("a segment is below 4 GiB"));
        for chunk in chunks {
            self.0.extend_from_slice(chunk.as_ref());
        }
    }

    /// Adds an entry without batches, which invalidates the log's earlier entries.
    pub(crate) fn push_void(&mut self, log: PartitionId) {
        self.push(log, SegmentPosition { segment: Offset(-1), position: 0 }, &[[]]);
    }

    /// Fills in the group's header and CRC, and returns the bytes to write.
    pub(crate) fn seal(mut self, header: FileHeader, generation: u64) -> Bytes {
        let length = u32::try_from(self.0.len() - GROUP_HEADER_BYTES);
        let mut fields = &mut self.0[CRC_BYTES..];
        fields.put_u64(header.salt);
        fields.put_u64(generation);
        fields.put_u32(length.expect("a write-ahead log is below 4 GiB"));

        let crc = crc32c(&self.0[CRC_BYTES..]);
        (&mut self.0[..]).put_u32(crc);
        Bytes::from(self.0)
    }
}

/// Encodes a file that holds exactly these writes and has no free space.
pub fn encode(tails: &Tails) -> Bytes {
    let mut group = Group::default();
    for (log, writes) in tails {
        for write in writes {
            group.push(*log, write.target, &write.chunks);
        }
    }

    let header = FileHeader { salt: u64::MAX, half_bytes: group.bytes(), oldest: 0 };
    let mut file = header.encode();
    file.resize(usize::try_from(header.start_of(0)).expect("two pages"), 0);
    file.extend_from_slice(&group.seal(header, 0));
    Bytes::from(file)
}

const MAGIC: &[u8; 8] = b"MILLRWAL";
const VERSION: u32 = 1;
/// The capacity that the buffer of a small group may keep.
const REUSED_BYTES_MAX: usize = 2 << 20;
pub(crate) const HEADER_PAGE_BYTES: u64 = 4096;
const HEADER_CHECKED_BYTES: usize = 36;
pub(crate) const CRC_BYTES: usize = 4;
/// The size of a group's header in bytes.
pub(crate) const GROUP_HEADER_BYTES: usize = 24;
/// The size of an entry's header in bytes.
pub(crate) const ENTRY_HEADER_BYTES: usize = 40;
