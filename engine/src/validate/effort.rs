//! Limits and estimates the work of decompressing and recompressing batches.
//!
//! A few kilobytes can decompress to a hundred megabytes, so the size of a request does not bound
//! the time that its validation takes. The estimates need only have the right order of magnitude.

use crate::compression::{Codec, CompressionError, Level};
use crate::validate::ProduceError;

/// The longest that a codec may work on one batch on a shard's thread, in estimated ns. It suffices
/// to recompress 1 MiB at the default levels.
const INLINE_NS_MAX: usize = 16 << 20;

/// The limits for each batch, and the total work of the batches so far.
#[derive(Clone, Copy, Debug)]
pub struct Effort {
    bytes_max: usize,
    batch_ns_max: usize,
    /// The estimated CPU time of the codecs.
    pub spent_ns: usize,
}

impl Effort {
    /// Returns the limits for a shard's thread, which decompresses at most `bytes_max` at a time.
    #[inline]
    pub const fn inline(bytes_max: usize) -> Self {
        Self { bytes_max, batch_ns_max: INLINE_NS_MAX, spent_ns: 0 }
    }

    /// Returns the limits for a thread that may take any time.
    pub const fn unlimited(bytes_max: usize) -> Self {
        Self { bytes_max, batch_ns_max: usize::MAX, spent_ns: 0 }
    }

    /// Returns whether the error is due to the limits, so that higher ones may accept the batch.
    pub const fn is_exceeded_by(error: &ProduceError) -> bool {
        matches!(error, ProduceError::Compression(CompressionError::TooLarge { .. }))
    }

    pub(super) fn decompressed_bytes_max(&self, codec: Codec) -> usize {
        self.bytes_max.min(self.batch_ns_max / decompression_ns_per_byte(codec))
    }

    pub(crate) const fn add_decompression(&mut self, codec: Codec, bytes: usize) {
        self.spent_ns += bytes * decompression_ns_per_byte(codec);
    }

    pub(crate) const fn compression_ns_per_byte(codec: Codec, level: Level) -> usize {
        match (codec, level) {
            (Codec::Zstd, Some(13..)) => 1024,
            (Codec::Gzip | Codec::Zstd, Some(7..)) => 64,
            (Codec::Gzip | Codec::Zstd, _) => 16,
            (Codec::None | Codec::Snappy | Codec::Lz4, _) => 4,
        }
    }

    /// Counts a compression that is about to start, or refuses it if it would take too long.
    pub(super) const fn add_compression(
        &mut self,
        codec: Codec,
        level: Level,
        bytes: usize,
    ) -> Result<(), ProduceError> {
        let ns_per_byte = Self::compression_ns_per_byte(codec, level);
        let limit_bytes = self.batch_ns_max / ns_per_byte;
        if bytes > limit_bytes {
            return Err(ProduceError::Compression(CompressionError::TooLarge { limit_bytes }));
        }

        self.spent_ns += bytes * ns_per_byte;
        Ok(())
    }
}

const fn decompression_ns_per_byte(codec: Codec) -> usize {
    if matches!(codec, Codec::Gzip) { 2 } else { 1 }
}
