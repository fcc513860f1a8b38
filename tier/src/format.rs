//! The keys and the encodings of the objects in the store, as `docs/FORMAT.md` specifies them.

pub(crate) mod frames;
mod index;
mod manifest;

pub use index::{Chunk, Index};
pub(crate) use index::{SizedChunk, SizedIndex};
pub use manifest::{Entry, Gap, Manifest, Page};

use std::fmt;

use bytes::Bytes;
use millrace_engine::Offset;
use millrace_engine::crc::crc32c;
use millrace_wire::{PartitionId, Reader, Uuid, WireError, Writer};

use crate::{Error, Result};

/// The first bytes of every encoded object.
const MAGIC: &[u8] = b"MILLRTIR";
/// The version of the layout and of every encoding.
const VERSION: u32 = 1;
/// The version of a compressed entry's index, and of a manifest that names such an entry. Earlier
/// releases refuse both, and take neither for damage.
const COMPRESSED_VERSION: u32 = 2;
/// The nonce of a compressed entry begins with these 40 bits, which spell `zstd1`. The format is
/// thus in the manifest, and also in the keys from which a lost manifest is rebuilt.
const COMPRESSED_TAG: u64 = 0x7a73_7464_3100_0000;
const TAG_MASK: u64 = !0 << 24;
/// The suffix of an object with [`frames`]. Earlier releases never take it for garbage.
const COMPRESSED: &str = "zstd";
/// The suffix of an object with record batches.
pub const LOG: &str = "log";
/// The suffix of an [`Index`].
pub(crate) const INDEX: &str = "aux";
/// The suffix of a provisional entry's only object, which has its batches and then its index.
pub(crate) const PROVISIONAL: &str = "log.aux";
/// The suffix of a [`Page`].
pub const PAGE: &str = "page";

pub(crate) type Parsed<T> = std::result::Result<T, WireError>;

/// The key prefix of one partition's objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Prefix {
    /// The partition.
    pub partition: PartitionId,
    /// The id of the topic's tier, or `None` for the backup of a compacted topic.
    pub tier: Option<u64>,
}

impl Prefix {
    /// Returns the prefix of one tier of a topic, or of everything that belongs to the topic.
    pub(crate) fn of_topic(topic: Uuid, tier: Option<u64>) -> String {
        let tier = tier.map_or_default(|id| format!("{id:016x}/"));
        format!("topics/{topic}/{tier}")
    }

    /// Returns the key of the manifest.
    pub fn manifest(self) -> String {
        format!("{self}manifest")
    }

    /// Returns the key of an immutable object.
    pub fn object(self, id: ObjectId, suffix: &str) -> String {
        format!("{self}{:020}-{}-{:016x}.{suffix}", id.base.0, id.sequence, id.nonce)
    }

    pub(crate) fn write(self, writer: &mut Writer) {
        let PartitionId { topic, index } = self.partition;
        writer.uuid(topic);
        writer.i32(index);
        writer.bool(self.tier.is_some());
        writer.i64(self.tier.unwrap_or(0).cast_signed());
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Parsed<Self> {
        let partition = PartitionId::new(reader.uuid()?, reader.i32()?);
        let is_tiered = reader.bool()?;
        let tier = reader.i64()?.cast_unsigned();
        Ok(Self { partition, tier: is_tiered.then_some(tier) })
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PartitionId { topic, index } = self.partition;
        let backup = if self.tier.is_none() { "backup/" } else { "" };
        write!(f, "{}{backup}{index}/", Self::of_topic(topic, self.tier))
    }
}

/// Identifies an immutable object, or the batches and the index of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectId {
    /// The first offset that the object covers.
    pub base: Offset,
    /// The sequence number of the only manifest that may add the object.
    pub sequence: i64,
    /// A random number, so that two attempts never write the same key.
    pub nonce: u64,
}

impl ObjectId {
    /// Parses the key of an immutable object. Returns `None` for any other key.
    pub fn of_key(key: &str) -> Option<Self> {
        let (name, suffix) = key.rsplit_once('/')?.1.split_once('.')?;
        let mut parts = name.splitn(3, '-');
        let base = Offset(parts.next()?.parse().ok()?);
        let sequence = parts.next()?.parse().ok()?;
        let nonce = u64::from_str_radix(parts.next()?, 16).ok()?;

        let id = Self { base, sequence, nonce };
        [id.batches_suffix(), INDEX, PROVISIONAL, PAGE].contains(&suffix).then_some(id)
    }

    /// Makes this the id of a compressed entry. Few random bits remain, so only a leader's uploads
    /// use it: each follows a commit of that leader, and shares its sequence with no other.
    pub(crate) const fn compressed(self) -> Self {
        Self { nonce: COMPRESSED_TAG | (self.nonce & !TAG_MASK), ..self }
    }

    pub(crate) const fn is_compressed(self) -> bool {
        self.nonce & TAG_MASK == COMPRESSED_TAG
    }

    /// Returns the suffix of the object with the batches of an ordinary entry.
    pub(crate) const fn batches_suffix(self) -> &'static str {
        if self.is_compressed() { COMPRESSED } else { LOG }
    }

    fn write(self, writer: &mut Writer) {
        writer.i64(self.base.0);
        writer.i64(self.sequence);
        writer.i64(self.nonce.cast_signed());
    }

    fn read(reader: &mut Reader<'_>) -> Parsed<Self> {
        Ok(Self {
            base: read_offset(reader)?,
            sequence: read_counter(reader)?,
            nonce: reader.i64()?.cast_unsigned(),
        })
    }
}

/// Encodes an object. It contains its own key, so that it cannot be taken for another one.
pub(crate) fn encode(key: &str, body: impl FnOnce(&mut Writer)) -> Bytes {
    encode_as(VERSION, key, body)
}

fn encode_as(version: u32, key: &str, body: impl FnOnce(&mut Writer)) -> Bytes {
    let mut writer = Writer::new();
    writer.raw(MAGIC);
    writer.u32(version);
    writer.nullable_string(Some(key));
    body(&mut writer);
    writer.u32(crc32c(writer.as_slice()));
    writer.into_vec().into()
}

/// Verifies and decodes what [`encode`] returned.
pub(crate) fn decode<T>(
    key: &str,
    bytes: &[u8],
    body: impl FnOnce(&mut Reader<'_>) -> Parsed<T>,
) -> Result<T> {
    decode_up_to(VERSION, key, bytes, |_, reader| body(reader))
}

/// Like [`decode`], for an object with several versions. `body` receives the one that it has.
fn decode_up_to<T>(
    latest: u32,
    key: &str,
    bytes: &[u8],
    body: impl FnOnce(u32, &mut Reader<'_>) -> Parsed<T>,
) -> Result<T> {
    let content = bytes
        .split_last_chunk()
        .filter(|(content, crc)| crc32c(content).to_be_bytes() == **crc)
        .and_then(|(content, _)| content.strip_prefix(MAGIC))
        .ok_or_else(|| Error::corrupt(key, "its checksum is wrong"))?;

    let corrupt = |error: WireError| Error::corrupt(key, error);
    let mut reader = Reader::new(content);
    let version = reader.u32().map_err(corrupt)?;
    if !(VERSION..=latest).contains(&version) {
        return Err(Error::conflict(format!(
            "{key} has format version {version}, but this Millrace supports {latest}; upgrade it"
        )));
    }
    if reader.nullable_string().map_err(corrupt)? != Some(key) {
        return Err(Error::corrupt(key, "it was written under another key"));
    }

    body(version, &mut reader).map_err(corrupt)
}

/// Reads an offset or a sequence number. It must leave room to count on.
fn read_counter(reader: &mut Reader<'_>) -> Parsed<i64> {
    const COUNTER_MAX: i64 = i64::MAX / 4 * 3;
    match reader.i64()? {
        counter @ 0..=COUNTER_MAX => Ok(counter),
        _ => Err(WireError::Invalid("an offset or a sequence number is out of range")),
    }
}

fn read_offset(reader: &mut Reader<'_>) -> Parsed<Offset> {
    read_counter(reader).map(Offset)
}

pub(crate) fn write_array<T>(writer: &mut Writer, items: &[T], write: impl Fn(&T, &mut Writer)) {
    writer.array_count(Some(items.len()));
    for item in items {
        write(item, writer);
    }
}

pub(crate) fn read_array<T>(
    reader: &mut Reader<'_>,
    read: impl Fn(&mut Reader<'_>) -> Parsed<T>,
) -> Parsed<Vec<T>> {
    (0..reader.array_count(1)?.unwrap_or(0)).map(|_| read(reader)).collect()
}
