//! The four compression codecs for batches, with a limit on the decompressed size.
//!
//! Batches are stored and served compressed. They are decompressed for validation, timestamp
//! lookups, compaction, a `compression.type` other than `producer`, and the tools.
//!
//! The decoders accept what Kafka's clients and librdkafka write: gzip members, Xerial-framed or
//! raw snappy, LZ4 frames and zstd frames. No input causes a panic or uses more memory than the
//! caller's limit plus the codec's window.

mod encoders;
mod lz4;
mod output;
mod reuse;
mod snappy;

use std::io::{self, Read, Write};

pub(crate) use reuse::with_decompressed;

/// The compression ratio for which the output is allocated up front, so that it is seldom copied to
/// grow.
const USUAL_RATIO: usize = 4;
/// A decoder is read in steps, because `read_to_end` zeroes capacity that may never be needed.
const READ_STEP_BYTES: u64 = 1 << 20;

/// The reason that compression or decompression failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompressionError {
    /// The data is invalid for the codec. Kafka: 87 INVALID_RECORD, or 2 CORRUPT_MESSAGE.
    Corrupt {
        /// The codec that rejected the data.
        codec: Codec,
        /// The error message of the codec library.
        reason: String,
    },
    /// The decompressed data exceeds the caller's limit.
    TooLarge {
        /// The limit in bytes.
        limit_bytes: usize,
    },
    /// This build does not include the codec. Kafka: 76 UNSUPPORTED_COMPRESSION_TYPE.
    Unsupported {
        /// The codec that is missing.
        codec: Codec,
    },
}

impl std::fmt::Display for CompressionError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Corrupt { codec, reason } => write!(f, "corrupt {} data: {reason}", codec.name()),
            Self::TooLarge { limit_bytes } => {
                write!(f, "the decompressed data exceeds {limit_bytes} bytes")
            }
            Self::Unsupported { codec } => {
                write!(f, "this build does not support {}", codec.name())
            }
        }
    }
}

impl std::error::Error for CompressionError {}

/// A compression level, or `None` for the codec's default. Kafka: `compression.<codec>.level`.
pub type Level = Option<i32>;

/// Decompresses a batch's records.
///
/// - Output beyond `limit_bytes` causes [`CompressionError::TooLarge`] before it is buffered.
/// - `Codec::None` copies the data, within the same limit.
/// - An LZ4 frame that is truncated at a block boundary is accepted, because the decoder does not
///   require the end mark. The batch's CRC and record count detect the missing data.
pub fn decompress(
    codec: Codec,
    compressed: &[u8],
    limit_bytes: usize,
) -> Result<Vec<u8>, CompressionError> {
    match codec {
        Codec::None => read_bounded(codec, compressed, compressed.len(), limit_bytes),
        Codec::Gzip => read_bounded(
            codec,
            flate2::read::MultiGzDecoder::new(compressed),
            compressed.len(),
            limit_bytes,
        ),
        Codec::Snappy => {
            let mut plain = output::Output::default();
            snappy::decompress(compressed, &mut plain, limit_bytes).map(|()| plain.into_vec())
        }
        Codec::Lz4 => lz4_decompress(compressed, limit_bytes),
        Codec::Zstd => zstd_decompress(compressed, limit_bytes),
    }
}

/// Decompresses a body from a producer. Unlike [`decompress`], it also refuses LZ4 frames that the
/// decoder here accepts and Kafka's Java consumer does not.
pub(crate) fn decompress_produced(
    codec: Codec,
    compressed: &[u8],
    limit_bytes: usize,
) -> Result<Vec<u8>, CompressionError> {
    if codec == Codec::Lz4 {
        lz4::check_frame(compressed)
            .map_err(|error| CompressionError::Corrupt { codec, reason: error.to_string() })?;
    }
    decompress(codec, compressed, limit_bytes)
}

/// Compresses a batch's records in the format that Kafka's Java client reads.
///
/// `level` is clamped to the codec's range, and ignored for snappy and lz4.
pub fn compress(codec: Codec, plain: &[u8], level: Level) -> Result<Vec<u8>, CompressionError> {
    let corrupt = |error: io::Error| CompressionError::Corrupt { codec, reason: error.to_string() };
    match codec {
        Codec::None => Ok(plain.to_vec()),
        Codec::Gzip => encoders::gzip(plain, level).map_err(corrupt),
        Codec::Snappy => snappy::compress(plain),
        Codec::Lz4 => {
            // Kafka's Java reader takes independent blocks only; 64 KiB is its own block size.
            let mut frame = lz4_flex::frame::FrameInfo::new();
            frame.block_mode = lz4_flex::frame::BlockMode::Independent;
            frame.block_size = lz4_flex::frame::BlockSize::Max64KB;
            let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(frame, Vec::new());
            encoder.write_all(plain).map_err(corrupt)?;
            encoder
                .finish()
                .map_err(|error| CompressionError::Corrupt { codec, reason: error.to_string() })
        }
        Codec::Zstd => zstd_compress(plain, level),
    }
}

fn lz4_decompress(compressed: &[u8], limit_bytes: usize) -> Result<Vec<u8>, CompressionError> {
    let decoder = lz4_flex::frame::FrameDecoder::new(compressed);
    let result = read_bounded(Codec::Lz4, decoder, compressed.len(), limit_bytes);
    if !matches!(result, Err(CompressionError::Corrupt { .. })) {
        return result;
    }

    // Every stored batch must be readable. Validation and Kafka use the reference decoder, which
    // reads a match at offset 0 as zeros, whereas `lz4_flex` refuses it.
    let mut plain = output::Output::default();
    match lz4::decompress(compressed, &mut plain, limit_bytes) {
        Some(()) => Ok(plain.into_vec()),
        None if plain.length > limit_bytes => Err(CompressionError::TooLarge { limit_bytes }),
        None => result,
    }
}

#[cfg(feature = "compression-zstd")]
fn zstd_decompress(compressed: &[u8], limit_bytes: usize) -> Result<Vec<u8>, CompressionError> {
    let decoder = zstd::stream::read::Decoder::with_buffer(compressed).map_err(|error| {
        CompressionError::Corrupt { codec: Codec::Zstd, reason: error.to_string() }
    })?;
    read_bounded(Codec::Zstd, decoder, compressed.len(), limit_bytes)
}

#[cfg(feature = "compression-zstd")]
fn zstd_compress(plain: &[u8], level: Level) -> Result<Vec<u8>, CompressionError> {
    encoders::zstd(plain, level).map_err(|error| CompressionError::Corrupt {
        codec: Codec::Zstd,
        reason: error.to_string(),
    })
}

#[cfg(not(feature = "compression-zstd"))]
fn zstd_decompress(_: &[u8], _: usize) -> Result<Vec<u8>, CompressionError> {
    Err(CompressionError::Unsupported { codec: Codec::Zstd })
}

#[cfg(not(feature = "compression-zstd"))]
fn zstd_compress(_: &[u8], _: Level) -> Result<Vec<u8>, CompressionError> {
    Err(CompressionError::Unsupported { codec: Codec::Zstd })
}

/// Reads a decoder to its end, or to one byte past the limit. `compressed_bytes` only sets the
/// initial capacity of the output.
fn read_bounded(
    codec: Codec,
    decoder: impl Read,
    compressed_bytes: usize,
    limit_bytes: usize,
) -> Result<Vec<u8>, CompressionError> {
    let mut plain =
        Vec::with_capacity(compressed_bytes.saturating_mul(USUAL_RATIO).min(limit_bytes));
    let corrupt = |error: io::Error| CompressionError::Corrupt { codec, reason: error.to_string() };
    let mut decoder = decoder.take((limit_bytes as u64).saturating_add(1));

    loop {
        let mut step = decoder.by_ref().take(READ_STEP_BYTES);
        step.read_to_end(&mut plain).map_err(corrupt)?;
        // A step that ends below its limit has reached the end of the data.
        if step.limit() > 0 {
            break;
        }
    }

    if plain.len() > limit_bytes {
        return Err(CompressionError::TooLarge { limit_bytes });
    }
    Ok(plain)
}

#[cfg(test)]
mod tests;

/// The compression codec of a batch, stored in bits 0 to 2 of the attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Codec {
    /// The records are not compressed.
    #[default]
    None,
    /// Gzip, as specified in RFC 1952.
    Gzip,
    /// Snappy, in the Xerial stream framing or raw.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard, as specified in RFC 8878.
    Zstd,
}

impl Codec {
    /// The codec with this number, if there is one.
    pub const fn from_id(id: i16) -> Option<Self> {
        match id {
            0 => Some(Self::None),
            1 => Some(Self::Gzip),
            2 => Some(Self::Snappy),
            3 => Some(Self::Lz4),
            4 => Some(Self::Zstd),
            _ => None,
        }
    }

    /// The codec's number in the attributes.
    pub const fn id(self) -> i16 {
        match self {
            Self::None => 0,
            Self::Gzip => 1,
            Self::Snappy => 2,
            Self::Lz4 => 3,
            Self::Zstd => 4,
        }
    }

    /// Kafka's name, as in `compression.type`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}
