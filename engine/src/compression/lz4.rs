//! Checks and decodes LZ4 frames with the structure that every Kafka client can read.
//!
//! ```text
//! magic u32 │ flags │ block size │ content size u64? │ dictionary u32? │ header checksum
//!   │ { length u32 │ data │ checksum u32? }* │ end mark u32 = 0 │ content checksum u32?
//! ```
//!
//! Source: the LZ4 frame format.

use twox_hash::XxHash32;

use crate::compression::output::Output;

const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
const VERSION_1: u8 = 0x40;
const INDEPENDENT_BLOCKS: u8 = 0x20;
const BLOCK_CHECKSUMS: u8 = 0x10;
const CONTENT_SIZE: u8 = 0x08;
const CONTENT_CHECKSUM: u8 = 0x04;
const DICTIONARY: u8 = 0x01;
/// The highest bit of a block's length marks uncompressed data.
const LENGTH_MASK: u32 = u32::MAX >> 1;
/// No byte of a block yields more output than this.
const RATIO_MAX: usize = 255;

/// The reason why Kafka clients cannot read a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("the data is not in the LZ4 frame format")]
    NotLz4,
    #[error("Kafka clients cannot read linked blocks")]
    LinkedBlocks,
    #[error("the frame is truncated")]
    Truncated,
}

/// Walks the block lengths up to the end mark. The decoder verifies the data and the checksums.
pub(super) fn check_frame(frame: &[u8]) -> Result<(), FrameError> {
    let rest = frame.strip_prefix(&MAGIC).ok_or(FrameError::NotLz4)?;
    let flags = *rest.first().ok_or(FrameError::Truncated)?;
    if flags & INDEPENDENT_BLOCKS == 0 {
        return Err(FrameError::LinkedBlocks);
    }

    let optional = |flag: u8, bytes: usize| if flags & flag == 0 { 0 } else { bytes };
    // The flags, the block size and the header checksum take one byte each.
    let header_bytes = 3 + optional(CONTENT_SIZE, 8) + optional(DICTIONARY, 4);
    let mut rest = rest.get(header_bytes..).ok_or(FrameError::Truncated)?;

    loop {
        let (length, data) = rest.split_first_chunk().ok_or(FrameError::Truncated)?;
        let length = (u32::from_le_bytes(*length) & LENGTH_MASK) as usize;
        if length == 0 {
            return data
                .get(optional(CONTENT_CHECKSUM, 4)..)
                .map(drop)
                .ok_or(FrameError::Truncated);
        }
        rest = data.get(length + optional(BLOCK_CHECKSUMS, 4)..).ok_or(FrameError::Truncated)?;
    }
}

/// Decodes one frame directly into `plain`, with the reference library's bounds-checked block
/// decoder, which Kafka also uses. The frame decoder of `lz4_flex` copies each block twice, and
/// zeroes a buffer of the declared block size, which is 4 MiB with some clients. Returns `None` if
/// the frame is invalid or unusual, or if its output exceeds `limit_bytes`.
pub(super) fn decompress(frame: &[u8], plain: &mut Output, limit_bytes: usize) -> Option<()> {
    let hash = |bytes: &[u8]| XxHash32::oneshot(0, bytes).to_le_bytes();

    let rest = frame.strip_prefix(&MAGIC)?;
    let [flags, block_size @ (0x40 | 0x50 | 0x60 | 0x70), ..] = *rest else { return None };
    if flags & !(BLOCK_CHECKSUMS | CONTENT_SIZE | CONTENT_CHECKSUM)
        != VERSION_1 | INDEPENDENT_BLOCKS
    {
        return None;
    }

    // The codes 0x40 to 0x70 stand for 64 KiB, 256 KiB, 1 MiB and 4 MiB.
    let block_bytes_max = 256_usize << (block_size >> 3);
    // The descriptor has the flags, the block size and optionally the 8-byte content size.
    let (descriptor, rest) =
        rest.split_at_checked(if flags & CONTENT_SIZE == 0 { 2 } else { 10 })?;
    // The header checksum is the second byte of the descriptor's hash.
    let mut rest = rest.strip_prefix(&[hash(descriptor)[1]])?;

    loop {
        let length = u32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?);
        if length == 0 {
            break;
        }
        let block = rest.split_off(..(length & LENGTH_MASK) as usize)?;
        if flags & BLOCK_CHECKSUMS != 0 {
            rest = rest.strip_prefix(&hash(block))?;
        }

        let room = plain.room(block_bytes_max.min(block.len().saturating_mul(RATIO_MAX)));
        let is_uncompressed = length > LENGTH_MASK;
        let written = if is_uncompressed {
            room.get_mut(..block.len())?.copy_from_slice(block);
            block.len()
        } else {
            let room_bytes = i32::try_from(room.len()).ok()?;
            ::lz4::block::decompress_to_buffer(block, Some(room_bytes), room).ok()?
        };
        plain.length += written;
        if written == 0 || block.len() > block_bytes_max || plain.length > limit_bytes {
            return None;
        }
    }

    if flags & CONTENT_CHECKSUM != 0 {
        rest = rest.strip_prefix(&hash(plain.written()))?;
    }
    let is_whole =
        flags & CONTENT_SIZE == 0 || descriptor[2..] == (plain.length as u64).to_le_bytes();
    (is_whole && rest.is_empty()).then_some(())
}
