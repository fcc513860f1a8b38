//! Snappy in the Xerial stream framing, which Kafka's Java client writes, and in the raw format,
//! which other clients write.
//!
//! ```text
//! 82 'S' 'N' 'A' 'P' 'P' 'Y' 00 │ version i32 │ compatible i32
//!   │ { length i32 │ raw snappy block }*
//! ```
//!
//! Streams may be concatenated, so a magic may appear in place of a length. Input that does not
//! start with the magic is one raw block. Source: snappy-java's stream format.

use millrace_wire::Reader;

use crate::compression::output::Output;
use crate::compression::{Codec, CompressionError};

const MAGIC: [u8; 8] = *b"\x82SNAPPY\0";
/// The length of the magic, the version and the oldest compatible version.
const STREAM_HEADER_BYTES: usize = 16;
/// The value written as both the version and the oldest compatible version.
const VERSION: [u8; 4] = [0, 0, 0, 1];
/// The uncompressed size of each block that is written, which is snappy-java's default.
const BLOCK_BYTES: usize = 32 * 1024;

/// Decompresses framed or raw data, up to `limit_bytes` of output.
pub(super) fn decompress(
    compressed: &[u8],
    plain: &mut Output,
    limit_bytes: usize,
) -> Result<(), CompressionError> {
    if !compressed.starts_with(&MAGIC) {
        return append_block(compressed, plain, limit_bytes);
    }

    let mut reader = Reader::new(compressed);
    while reader.remaining() > 0 {
        if reader.rest().starts_with(&MAGIC) {
            reader.raw(STREAM_HEADER_BYTES).map_err(corrupt)?;
            continue;
        }
        let length = reader.i32().map_err(corrupt)?;
        let length = usize::try_from(length).map_err(corrupt)?;
        append_block(reader.raw(length).map_err(corrupt)?, plain, limit_bytes)?;
    }
    Ok(())
}

/// Compresses data in the Xerial framing.
pub(super) fn compress(plain: &[u8]) -> Result<Vec<u8>, CompressionError> {
    let mut compressed = Vec::with_capacity(STREAM_HEADER_BYTES + plain.len() / 2);
    compressed.extend_from_slice(&MAGIC);
    // The header has the version and then the oldest compatible version.
    compressed.extend_from_slice(&VERSION);
    compressed.extend_from_slice(&VERSION);

    let mut encoder = snap::raw::Encoder::new();
    for block in plain.chunks(BLOCK_BYTES) {
        let block = encoder.compress_vec(block).map_err(corrupt)?;
        let length = i32::try_from(block.len()).map_err(corrupt)?;
        compressed.extend_from_slice(&length.to_be_bytes());
        compressed.extend_from_slice(&block);
    }
    Ok(compressed)
}

/// Decompresses one raw block and appends it to `plain`. The declared length is checked before
/// memory is allocated.
fn append_block(
    block: &[u8],
    plain: &mut Output,
    limit_bytes: usize,
) -> Result<(), CompressionError> {
    let length = snap::raw::decompress_len(block).map_err(corrupt)?;
    if length > limit_bytes.saturating_sub(plain.length) {
        return Err(CompressionError::TooLarge { limit_bytes });
    }

    plain.length +=
        snap::raw::Decoder::new().decompress(block, plain.room(length)).map_err(corrupt)?;
    Ok(())
}

fn corrupt(error: impl std::fmt::Display) -> CompressionError {
    CompressionError::Corrupt { codec: Codec::Snappy, reason: error.to_string() }
}
