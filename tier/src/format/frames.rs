//! The chunks of a compressed entry. Each is a sequence of frames of whole batches:
//!
//! ```text
//! │ kind (uint8) │ length (uint32) │ a block, or batches that do not compress │
//! ```
//!
//! Frames let a repair read an object whose index is lost.

use bytes::{Buf as _, BufMut as _};
use millrace_blocks::block::{self, BATCH_BYTES_MAX, BLOCK_BYTES, Header};

const PLAIN: u8 = 0;
const BLOCK: u8 = 1;
const HEADER_BYTES: usize = 5;

/// A larger chunk has no blocks, which bounds what a reader allocates.
const COMPRESSED_BYTES_MAX: usize = BATCH_BYTES_MAX as usize;

enum Frame<'a> {
    Plain(&'a [u8]),
    Block(Header, &'a [u8]),
}

impl Frame<'_> {
    const fn original_bytes(&self) -> usize {
        match self {
            Self::Plain(batches) => batches.len(),
            Self::Block(header, _) => header.original_bytes() as usize,
        }
    }
}

/// Returns the memory that encoding or decoding a chunk needs, besides its input and its output.
pub(crate) fn working_bytes(original_bytes: usize) -> usize {
    3 * original_bytes.min(BLOCK_BYTES as usize)
}

/// Encodes whole batches as one chunk.
pub(crate) fn encode(mut batches: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::new();
    while batches.len() <= COMPRESSED_BYTES_MAX
        && let Ok((header, stored)) = block::encode(batches)
    {
        let (original, rest) = batches.split_at(header.original_bytes() as usize);

        // Replicas delete their copies after the upload, so the block must be known to decode.
        if block::is_worthwhile(original.len() as u64, stored.len() as u64)
            && Header::parse(&stored) == Ok(header)
            && block::decode(header, &stored).is_ok_and(|decoded| decoded == original)
        {
            push(&mut chunk, BLOCK, &stored);
        } else if header.original_bytes() < BLOCK_BYTES / 2 {
            push(&mut chunk, PLAIN, original);
        } else {
            // This block is a fair sample of the rest.
            break;
        }
        batches = rest;
    }

    if !batches.is_empty() {
        push(&mut chunk, PLAIN, batches);
    }
    chunk
}

fn push(chunk: &mut Vec<u8>, kind: u8, content: &[u8]) {
    // Many chunks wait for one part, and its budget counts no spare capacity.
    chunk.reserve_exact(HEADER_BYTES + content.len());
    chunk.put_u8(kind);
    chunk.put_u32(u32::try_from(content.len()).expect("a chunk comes from one read"));
    chunk.extend_from_slice(content);
}

/// Splits off the next frame, unless it is invalid or incomplete.
fn next_frame<'a>(stored: &mut &'a [u8]) -> Option<Frame<'a>> {
    let kind = stored.try_get_u8().ok()?;
    let length = stored.try_get_u32().ok()?;
    let content = stored.split_off(..length as usize)?;

    match kind {
        PLAIN => Some(Frame::Plain(content)),
        BLOCK => Some(Frame::Block(Header::parse(content).ok()?, content)),
        _ => None,
    }
}

/// Returns the batches of a chunk, unless it is corrupt.
pub(crate) fn decode(chunk: &[u8]) -> Option<Vec<u8>> {
    let mut original_bytes = 0;
    let mut rest = chunk;
    while !rest.is_empty() {
        original_bytes += next_frame(&mut rest)?.original_bytes();
    }
    if original_bytes > chunk.len().max(COMPRESSED_BYTES_MAX) {
        return None;
    }

    let mut batches = Vec::with_capacity(original_bytes);
    append_intact(chunk, &mut batches);
    (batches.len() == original_bytes).then_some(batches)
}

/// Appends the batches of the frames before the first corrupt one, up to the size of a segment.
pub(crate) fn append_intact(mut stored: &[u8], batches: &mut Vec<u8>) {
    while let Some(frame) = next_frame(&mut stored)
        && i32::try_from(batches.len() + frame.original_bytes()).is_ok()
    {
        match frame {
            Frame::Plain(original) => batches.extend_from_slice(original),
            Frame::Block(header, content) => {
                let Ok(original) = block::decode(header, content) else { return };
                batches.extend_from_slice(&original);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_engine::{BatchBuilder, BatchSpec};
    use millrace_replication::random::Random;

    use super::*;

    fn batch(value: &[u8]) -> Vec<u8> {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(0, None, Some(value), &[]);
        builder.build().unwrap().to_vec()
    }

    fn text(bytes: usize) -> Vec<u8> {
        batch(&vec![b'a'; bytes])
    }

    fn noise(bytes: usize) -> Vec<u8> {
        let mut random = Random::new(1);
        batch(&(0..bytes / 8).flat_map(|_| random.u64().to_be_bytes()).collect::<Vec<_>>())
    }

    #[test]
    fn only_batches_that_shrink_become_blocks() {
        const MIB: usize = 1 << 20;

        for (batches, expected) in [
            (vec![], vec![]),
            (vec![text(MIB), text(900), text(900)], vec![BLOCK, BLOCK]),
            (vec![noise(900), text(MIB)], vec![PLAIN, BLOCK]),
            (vec![text(MIB), noise(MIB), noise(MIB)], vec![BLOCK, PLAIN]),
            (vec![text(8 * MIB)], vec![PLAIN]),
        ] {
            let original = batches.concat();
            let chunk = encode(&original);

            let mut rest = &chunk[..];
            let kinds = std::iter::from_fn(|| next_frame(&mut rest))
                .map(|frame| if matches!(frame, Frame::Plain(_)) { PLAIN } else { BLOCK });
            assert_eq!(kinds.collect::<Vec<_>>(), expected);
            assert!(decode(&chunk) == Some(original));
        }
    }

    #[test]
    fn a_truncated_object_keeps_its_whole_frames() {
        let original = text(900);
        let object = encode(&original).repeat(2);

        for length in object.len() / 2 + 1..object.len() {
            let mut saved = Vec::new();
            append_intact(&object[..length], &mut saved);

            assert_eq!(saved, original);
            assert_eq!(decode(&object[..length]), None);
        }
    }

    #[test]
    fn a_chunk_that_claims_too_much_is_corrupt() {
        assert!(decode(&encode(&text(1 << 20)).repeat(8)).is_none());
    }
}
