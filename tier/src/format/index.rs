//! The `.aux` object, which has everything about an entry except its batches.

use bytes::Bytes;
use millrace_engine::txn_index::ENTRY_BYTES;
use millrace_engine::{AbortedTxn, Offset};
use millrace_wire::WireError;

use super::{
    COMPRESSED_VERSION, VERSION, decode_up_to, encode_as, read_array, read_offset, write_array,
};
use crate::Result;

/// A range of whole batches in a `.log` object, or of whole frames in a `.zstd` object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The position in the object.
    pub position: u32,
    /// The length in bytes.
    pub length: u32,
    /// The CRC-32C of the range. Unlike those of the batches, it covers offsets and epochs.
    pub crc: u32,
    /// The offset after the last batch.
    pub end: Offset,
    /// The largest timestamp, or -1.
    pub max_timestamp: i64,
}

/// The index of one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Index {
    /// The chunks, in order.
    pub chunks: Vec<Chunk>,
    /// Every aborted transaction that overlaps the entry, wherever its marker is. A fetch
    /// therefore needs no other index.
    pub aborted: Vec<AbortedTxn>,
    /// The producer snapshot at the entry's end offset. It may omit the producers of earlier entries.
    pub producers: Bytes,
}

impl Index {
    /// Verifies and decodes the object with this key.
    pub fn decode(key: &str, bytes: &[u8]) -> Result<Self> {
        SizedIndex::decode(key, bytes).map(|sized| sized.index)
    }
}

/// An index with the sizes that a reader must reserve before it decodes a chunk.
pub(crate) struct SizedIndex {
    pub index: Index,
    /// The length of each chunk's batches. It is empty unless the entry is compressed.
    pub original_lengths: Vec<u32>,
}

/// A chunk with the length of its batches.
#[derive(Clone, Copy)]
pub(crate) struct SizedChunk {
    pub chunk: Chunk,
    pub original_bytes: u32,
}

impl SizedIndex {
    /// Returns the chunks that end after `offset`.
    pub(crate) fn chunks_after(&self, offset: Offset) -> impl Iterator<Item = SizedChunk> {
        let chunks = self.index.chunks.iter().enumerate();
        chunks.filter(move |(_, chunk)| chunk.end > offset).map(|(number, &chunk)| SizedChunk {
            chunk,
            original_bytes: self.original_lengths.get(number).copied().unwrap_or(chunk.length),
        })
    }

    /// Returns the heap memory without that of the producer snapshot, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.index.chunks)
            + size_of_val(&*self.index.aborted)
            + size_of_val(&*self.original_lengths)
    }

    pub(crate) fn encode(&self, key: &str) -> Bytes {
        let Self { index, original_lengths } = self;
        let version = if original_lengths.is_empty() { VERSION } else { COMPRESSED_VERSION };

        encode_as(version, key, |writer| {
            write_array(writer, &index.chunks, |chunk, writer| {
                writer.u32(chunk.position);
                writer.u32(chunk.length);
                writer.u32(chunk.crc);
                writer.i64(chunk.end.0);
                writer.i64(chunk.max_timestamp);
            });
            for length in original_lengths {
                writer.u32(*length);
            }
            write_array(writer, &index.aborted, |txn, writer| writer.raw(&txn.encode()));
            writer.raw(&index.producers);
        })
    }

    pub(crate) fn decode(key: &str, bytes: &[u8]) -> Result<Self> {
        decode_up_to(COMPRESSED_VERSION, key, bytes, |version, reader| {
            let chunks = read_array(reader, |reader| {
                let position = reader.u32()?;
                let length = reader.u32()?;
                let crc = reader.u32()?;
                if length == 0 {
                    return Err(WireError::Invalid("a chunk is empty"));
                }
                Ok(Chunk {
                    position,
                    length,
                    crc,
                    end: read_offset(reader)?,
                    max_timestamp: reader.i64()?,
                })
            })?;

            let mut original_lengths = Vec::new();
            if version == COMPRESSED_VERSION {
                for _ in &chunks {
                    original_lengths.push(reader.u32()?);
                }
            }

            let aborted = read_array(reader, |reader| {
                let txn = reader.raw(ENTRY_BYTES)?.first_chunk().and_then(AbortedTxn::decode);
                txn.ok_or(WireError::Invalid("an aborted transaction is invalid"))
            })?;

            let producers = Bytes::copy_from_slice(reader.rest());
            Ok(Self { index: Index { chunks, aborted, producers }, original_lengths })
        })
    }
}
