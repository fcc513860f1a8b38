//! Compresses with gzip and zstd contexts that each thread reuses. Creating one clears hundreds of
//! kilobytes, which costs far more than compressing a small batch.

use std::cell::Cell;
use std::io::{self, Write as _};

use flate2::Compression;
use flate2::write::DeflateEncoder;

use super::Level;
use crate::crc;

/// The magic, the method (deflate), no flags, no time, and an unknown system (RFC 1952 section 2.3).
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

pub(super) fn gzip(plain: &[u8], level: Level) -> io::Result<Vec<u8>> {
    type Encoder = (Compression, DeflateEncoder<Vec<u8>>);
    thread_local! {
        static ENCODER: Cell<Option<Encoder>> = const { Cell::new(None) };
    }

    let level = level
        .map_or(Compression::default(), |level| Compression::new(level.clamp(1, 9).unsigned_abs()));
    let mut encoder = match ENCODER.take() {
        Some((last_level, encoder)) if last_level == level => encoder,
        Some(_) | None => DeflateEncoder::new(GZIP_HEADER.to_vec(), level),
    };

    encoder.write_all(plain)?;
    let mut member = encoder.reset(GZIP_HEADER.to_vec())?;
    ENCODER.set(Some((level, encoder)));

    // The trailer has the checksum, and the length modulo 2^32.
    member.extend_from_slice(&crc::crc32(plain).to_le_bytes());
    member.extend_from_slice(&plain.len().to_le_bytes()[..4]);
    Ok(member)
}

/// Returns one frame that declares its content size, so that a consumer allocates its output once.
#[cfg(feature = "compression-zstd")]
pub(super) fn zstd(plain: &[u8], level: Level) -> io::Result<Vec<u8>> {
    use zstd::zstd_safe::{self, CCtx};

    /// A high level can need a larger context, which is not kept.
    const RETAINED_BYTES_MAX: usize = 4 << 20;
    thread_local! {
        static CONTEXT: Cell<Option<CCtx<'static>>> = const { Cell::new(None) };
    }

    let range = zstd::compression_level_range();
    let level =
        level.unwrap_or(zstd::DEFAULT_COMPRESSION_LEVEL).clamp(*range.start(), *range.end());

    let mut context = CONTEXT.take().unwrap_or_default();
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(plain.len()));
    context
        .compress(&mut frame, plain, level)
        .map_err(|code| io::Error::other(zstd_safe::get_error_name(code)))?;

    if context.sizeof() <= RETAINED_BYTES_MAX {
        CONTEXT.set(Some(context));
    }
    Ok(frame)
}
