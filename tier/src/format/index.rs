//! The `.aux` object, which has everything about an entry except its batches.

use bytes::Bytes;
use millrace_engine::txn_index::ENTRY_BYTES;
use millrace_engine::{AbortedTxn, Offset};
use millrace_wire::WireError;

use super::{decode, encode, read_array, read_offset, write_array};
use crate::Result;

/// A range of whole batches in a `.log` object.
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
    pub(crate) fn encode(&self, key: &str) -> Bytes {
        encode(key, |writer| {
            write_array(writer, &self.chunks, |chunk, writer| {
                writer.u32(chunk.position);
                writer.u32(chunk.length);
                writer.u32(chunk.crc);
                writer.i64(chunk.end.0);
                writer.i64(chunk.max_timestamp);
            });
            write_array(writer, &self.aborted, |txn, writer| writer.raw(&txn.encode()));
            writer.raw(&self.producers);
        })
    }

    /// Verifies and decodes the object with this key.
    pub fn decode(key: &str, bytes: &[u8]) -> Result<Self> {
        decode(key, bytes, |reader| {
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

            let aborted = read_array(reader, |reader| {
                let txn = reader.raw(ENTRY_BYTES)?.first_chunk().and_then(AbortedTxn::decode);
                txn.ok_or(WireError::Invalid("an aborted transaction is invalid"))
            })?;

            Ok(Self { chunks, aborted, producers: Bytes::copy_from_slice(reader.rest()) })
        })
    }
}
