//! Decompresses produced batches with a buffer and codec contexts that are reused.
//!
//! Creating a decoder costs more than decompressing a small batch. The decoders here handle the
//! frames that clients write. They decline anything else, and [`decompress_produced`] then decides,
//! so the result never depends on earlier batches.

use std::cell::RefCell;

use super::{Codec, CompressionError, decompress_produced, lz4, snappy};
use crate::compression::output::Output;
use crate::crc;

/// The largest output buffer, and the largest zstd window, that a thread retains.
const RETAINED_BYTES_MAX: usize = 8 << 20;

thread_local! {
    static DECOMPRESSOR: RefCell<Decompressor> = RefCell::default();
}

/// Passes the result of [`decompress_produced`] to `read`, normally without allocating.
pub(crate) fn with_decompressed<T>(
    codec: Codec,
    compressed: &[u8],
    limit_bytes: usize,
    read: impl FnOnce(&[u8]) -> T,
) -> Result<T, CompressionError> {
    DECOMPRESSOR.with_borrow_mut(|decompressor| {
        // One byte more shows that the data is too large, without decoding it a second time.
        // If the data is declined, `read` is handed back for the general decoder.
        let result = match decompressor.decompress(codec, compressed, limit_bytes.saturating_add(1))
        {
            Some(plain) if plain.len() <= limit_bytes => Ok(read(plain)),
            Some(_) | None => Err(read),
        };
        let is_too_large = decompressor.output.length > limit_bytes;

        // A large buffer is freed before the general decoder allocates its own.
        if decompressor.output.capacity() > RETAINED_BYTES_MAX {
            decompressor.output = Output::default();
        }
        if is_too_large {
            return Err(CompressionError::TooLarge { limit_bytes });
        }
        result.or_else(|read| Ok(read(&decompress_produced(codec, compressed, limit_bytes)?)))
    })
}

#[derive(Default)]
pub(super) struct Decompressor {
    output: Output,
    inflate: Option<flate2::Decompress>,
    #[cfg(feature = "compression-zstd")]
    zstd: Option<zstd::zstd_safe::DCtx<'static>>,
}

impl Decompressor {
    /// Returns `None` if the data is unusual, invalid or larger than `limit_bytes`.
    pub(super) fn decompress(
        &mut self,
        codec: Codec,
        compressed: &[u8],
        limit_bytes: usize,
    ) -> Option<&[u8]> {
        self.output.length = 0;
        match codec {
            Codec::None => None,
            Codec::Gzip => self.gzip(compressed, limit_bytes),
            Codec::Snappy => snappy::decompress(compressed, &mut self.output, limit_bytes).ok(),
            Codec::Lz4 => lz4::decompress(compressed, &mut self.output, limit_bytes),
            #[cfg(feature = "compression-zstd")]
            Codec::Zstd => self.zstd(compressed, limit_bytes),
            #[cfg(not(feature = "compression-zstd"))]
            Codec::Zstd => None,
        }?;
        Some(self.output.written())
    }

    /// Decodes one member without optional header fields (RFC 1952 section 2.3).
    fn gzip(&mut self, compressed: &[u8], limit_bytes: usize) -> Option<()> {
        // The header has the magic, the method (8 is deflate), the flags and six ignored bytes.
        let [0x1f, 0x8b, 8, 0, _, _, _, _, _, _, stream @ ..] = compressed else { return None };
        let has_zlib_header = false;
        let inflate = self.inflate.get_or_insert_with(|| flate2::Decompress::new(has_zlib_header));
        inflate.reset(has_zlib_header);

        let mut rest = stream;
        loop {
            let room = self.output.next_room(limit_bytes)?;
            let status = inflate.decompress(rest, room, flate2::FlushDecompress::None).ok()?;
            self.output.length = usize::try_from(inflate.total_out()).ok()?;
            rest = stream.get(usize::try_from(inflate.total_in()).ok()?..)?;
            match status {
                flate2::Status::Ok => {}
                flate2::Status::BufError => return None,
                flate2::Status::StreamEnd => break,
            }
        }

        let trailer = [crc::crc32(self.output.written()), u32::try_from(self.output.length).ok()?];
        (rest == trailer.map(u32::to_le_bytes).as_flattened()).then_some(())
    }

    /// Decodes one frame whose content fits in its window (RFC 8878 section 3.1.1.1). In a longer
    /// frame, a context that has grown would accept offsets that a consumer's new context refuses.
    #[cfg(feature = "compression-zstd")]
    fn zstd(&mut self, compressed: &[u8], limit_bytes: usize) -> Option<()> {
        use zstd::zstd_safe::{self, DCtx, InBuffer, OutBuffer, ResetDirective};

        const SINGLE_SEGMENT: u8 = 0x20;
        // The first four bytes are the magic.
        let [0x28, 0xb5, 0x2f, 0xfd, flags, window_descriptor, ..] = *compressed else {
            return None;
        };
        let declared = zstd_safe::get_frame_content_size(compressed).ok()?;
        // The descriptor's upper five bits are an exponent. A single segment has no descriptor, and
        // its window is its content.
        let window =
            if flags & SINGLE_SEGMENT == 0 { 1024 << (window_descriptor >> 3) } else { declared? };

        // A frame that is likely to outgrow its window is declined before any work is done.
        let expected = declared.unwrap_or((compressed.len() * super::USUAL_RATIO) as u64);
        if !(expected..=RETAINED_BYTES_MAX as u64).contains(&window) {
            return None;
        }

        let limit_bytes = limit_bytes.min(usize::try_from(window).ok()?);
        let context = self.zstd.get_or_insert_with(DCtx::create);
        context.reset(ResetDirective::SessionOnly).ok()?;
        let mut input = InBuffer::around(compressed);
        // With room for the whole content, the library would use its one-shot decoder, which checks
        // less than the streaming decoder of a consumer.
        context.decompress_stream(&mut OutBuffer::around(&mut [][..]), &mut input).ok()?;

        loop {
            let mut room = OutBuffer::around(self.output.next_room(limit_bytes)?);
            let missing = context.decompress_stream(&mut room, &mut input).ok()?;
            let written = room.pos();
            self.output.length += written;
            if missing == 0 || written == 0 {
                let is_whole = declared.is_none_or(|bytes| bytes == self.output.length as u64);
                return (missing == 0 && is_whole && input.pos() == compressed.len()).then_some(());
            }
        }
    }
}
