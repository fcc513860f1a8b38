//! One block: whole batches that are compressed together, independently of other blocks.
//!
//! ```text
//! │ Header │ zstd frame: the batch headers in columns │ zstd frame: the records │
//! ```

use bytes::{Buf as _, BufMut as _};
use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::crc::crc32c;
use millrace_engine::legacy::is_message;
use millrace_engine::{BatchEnd, BatchIter};

use crate::columns;

/// A block holds at most this many original bytes, unless it has a single batch.
pub const BLOCK_BYTES: u32 = 1 << 20;
/// The size of the largest batch that a block can hold.
pub const BATCH_BYTES_MAX: u32 = 8 << 20;

const ZSTD_LEVEL: i32 = 3;

/// The start of a block. Its sizes are bounded, so that they can be used to allocate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header {
    original_bytes: u32,
    /// The CRC-32C of the original bytes.
    crc: u32,
    batch_count: u32,
    columns_frame_bytes: u32,
    records_frame_bytes: u32,
}

impl Header {
    /// The length of an encoded header.
    pub const BYTES: u32 = 20;

    /// Parses the header at the start of `bytes`.
    pub fn parse(mut bytes: &[u8]) -> Result<Self, Corrupt> {
        let mut next = || bytes.try_get_u32().map_err(|_| Corrupt);
        let header = Self {
            original_bytes: next()?,
            crc: next()?,
            batch_count: next()?,
            columns_frame_bytes: next()?,
            records_frame_bytes: next()?,
        };

        let batches_max = header.original_bytes as usize / HEADER_BYTES;
        let frame_bytes = header.columns_frame_bytes.saturating_add(header.records_frame_bytes);
        let is_plausible = header.original_bytes <= BATCH_BYTES_MAX
            && (1..=batches_max).contains(&(header.batch_count as usize))
            && frame_bytes <= 2 * header.original_bytes;
        if is_plausible { Ok(header) } else { Err(Corrupt) }
    }

    /// Stands for original bytes whose block is lost. It never decodes.
    pub(crate) fn missing(original_bytes: u32) -> Self {
        Self { original_bytes, ..Self::default() }
    }

    pub(crate) fn write(&self, output: &mut Vec<u8>) {
        output.put_u32(self.original_bytes);
        output.put_u32(self.crc);
        output.put_u32(self.batch_count);
        output.put_u32(self.columns_frame_bytes);
        output.put_u32(self.records_frame_bytes);
    }

    /// Returns the length of the batches that the block holds.
    pub const fn original_bytes(&self) -> u32 {
        self.original_bytes
    }

    /// Returns the length of the block, including this header.
    pub const fn stored_bytes(&self) -> u32 {
        Self::BYTES + self.columns_frame_bytes + self.records_frame_bytes
    }
}

/// Stored bytes do not decode to those that were compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a compressed block is corrupt")]
pub struct Corrupt;

/// Why bytes cannot become a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The input ends within its first batch, which has this length.
    #[error("a batch of {0} bytes is incomplete")]
    Incomplete(u32),
    /// Decoding computes each CRC again, which would hide the corruption.
    #[error("a batch is corrupt")]
    Corrupt,
    /// The format cannot hold a batch.
    #[error("a batch exceeds 8 MiB, or has format 0 or 1")]
    Unsupported,
    /// zstd has failed to allocate.
    #[error("zstd has run out of memory")]
    Memory,
}

/// Compresses as many of the first batches of `input` as belong into one block.
pub fn encode(input: &[u8]) -> Result<(Header, Vec<u8>), EncodeError> {
    let batches = first_batches(input)?;
    let original = &input[..batches.iter().map(|batch| batch.len()).sum()];
    let (columns, records) = columns::split(&batches);

    let mut zstd = zstd::bulk::Compressor::new(ZSTD_LEVEL).map_err(|_| EncodeError::Memory)?;
    let records = zstd.compress(&records).map_err(|_| EncodeError::Memory)?;
    let columns = zstd.compress(&columns).map_err(|_| EncodeError::Memory)?;

    let narrow = |size: usize| u32::try_from(size).expect("the size of a block is bounded");
    let header = Header {
        original_bytes: narrow(original.len()),
        crc: crc32c(original),
        batch_count: narrow(batches.len()),
        columns_frame_bytes: narrow(columns.len()),
        records_frame_bytes: narrow(records.len()),
    };

    let mut block = Vec::with_capacity(header.stored_bytes() as usize);
    header.write(&mut block);
    block.extend_from_slice(&columns);
    block.extend_from_slice(&records);
    Ok((header, block))
}

/// Verifies and returns the batches of the next block.
fn first_batches(input: &[u8]) -> Result<Vec<&[u8]>, EncodeError> {
    let mut batches = Vec::new();
    let mut views = BatchIter::new(input);
    for view in &mut views {
        if view.position > 0 && view.position + view.bytes.len() > BLOCK_BYTES as usize {
            break;
        }
        if is_message(view.bytes) || view.bytes.len() > BATCH_BYTES_MAX as usize {
            return Err(EncodeError::Unsupported);
        }
        if !view.has_valid_crc() {
            return Err(EncodeError::Corrupt);
        }
        batches.push(view.bytes);
    }
    if !batches.is_empty() {
        return Ok(batches);
    }

    let Some(BatchEnd::Torn { batch_bytes: Some(bytes), .. }) = views.end() else {
        return Err(EncodeError::Corrupt);
    };
    match u32::try_from(bytes) {
        Ok(bytes @ ..=BATCH_BYTES_MAX) => Err(EncodeError::Incomplete(bytes)),
        Ok(_) | Err(_) => Err(EncodeError::Unsupported),
    }
}

/// Returns the verified original bytes of the block at the start of `stored`.
pub fn decode(header: Header, stored: &[u8]) -> Result<Vec<u8>, Corrupt> {
    let frames = stored.get(Header::BYTES as usize..header.stored_bytes() as usize);
    let (columns, records) = frames.ok_or(Corrupt)?.split_at(header.columns_frame_bytes as usize);

    let original_bytes = header.original_bytes as usize;
    let column_bytes = header.batch_count as usize * HEADER_BYTES;
    let mut zstd = zstd::bulk::Decompressor::default();
    let columns = zstd.decompress(columns, column_bytes).map_err(|_| Corrupt)?;
    let records = zstd.decompress(records, original_bytes - column_bytes).map_err(|_| Corrupt)?;

    let original = columns::join(&columns, &records).ok_or(Corrupt)?;
    let is_intact = original.len() == original_bytes && crc32c(&original) == header.crc;
    if is_intact { Ok(original) } else { Err(Corrupt) }
}

/// Returns what is read in the place of a corrupt block: the start of a batch of almost 2 GiB.
///
/// At the end of a fetch response, a client ignores it as an incomplete batch. The log and the scrub
/// see a batch that exceeds its segment, and quarantine and repair it as in any other file.
pub fn placeholder(header: Header) -> Vec<u8> {
    // These are the base offset, the length, the leader epoch and the format.
    let mut bytes = Vec::with_capacity(header.original_bytes as usize);
    bytes.put_u64(0);
    bytes.put_u32(0x7f00_0000);
    bytes.put_u32(0);
    bytes.put_u8(2);

    bytes.resize(header.original_bytes as usize, 0);
    bytes
}

/// Returns whether a saving justifies the decoding that every read then needs.
pub const fn is_worthwhile(original_bytes: u64, stored_bytes: u64) -> bool {
    stored_bytes <= original_bytes - original_bytes / 8
}
