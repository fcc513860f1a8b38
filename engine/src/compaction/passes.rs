//! The two compaction passes over a chunk of a segment. They are pure functions that run on a
//! background thread ([`millrace_io::Work`]).
//!
//! Each batch's CRC is verified before use, and so are its offsets, which the CRC does not cover. A
//! corrupt batch is neither dropped nor rewritten with a valid CRC. Instead the pass ends and the
//! log stays unchanged.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::Offset;
use crate::batch::BatchHeader;
use crate::batch::walk::{BatchEnd, BatchIter, BatchView};
use crate::compaction::fates::{Aborted, Fates};
use crate::compaction::{
    BatchFate, BatchPolicy, CleanRules, Cleaned, KeyOffsets, MapOutcome, WhenEmpty, clean_batch,
    horizon_of,
};
use crate::ids::ProducerId;
use crate::legacy::is_message;

/// The last offset of each tracked producer's last batch, or of its last marker if it has no batch.
pub(super) type LastOffsets = Arc<BTreeMap<ProducerId, Offset>>;

/// The reason that a pass stopped within its chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkEnd {
    /// The chunk holds at most a part of the next batch.
    Next {
        /// The length of the next batch in bytes, if known.
        batch_bytes: Option<usize>,
    },
    /// The offset map is full. The next batch is left for the next round.
    Full,
    /// The next batch cannot be processed, for the given reason.
    Bad(&'static str),
}

/// How far a pass got in its chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Consumed {
    /// The number of bytes of complete batches consumed from the chunk.
    pub(super) bytes: usize,
    /// The offset after the last consumed batch.
    pub(super) next_offset: Offset,
    pub(super) end: ChunkEnd,
}

/// The offset range within which all batches of a chunk must lie.
pub(super) type Bounds = Range<Offset>;

/// The input of pass 1.
#[derive(Debug)]
pub(super) struct MapChunk {
    pub(super) keys: KeyOffsets,
    pub(super) bytes: Bytes,
    pub(super) bounds: Bounds,
    /// The first dirty offset. Batches that end below it are skipped.
    pub(super) from: Offset,
    pub(super) aborted: Aborted,
    pub(super) limit_bytes: usize,
}

/// The output of pass 1.
#[derive(Debug)]
pub(super) struct Mapped {
    pub(super) keys: KeyOffsets,
    pub(super) consumed: Consumed,
}

/// Runs pass 1 over a chunk, adding the keys of its batches to the offset map.
pub(super) fn map_chunk(chunk: MapChunk) -> Mapped {
    let MapChunk { mut keys, bytes, bounds, from, aborted, limit_bytes } = chunk;
    let consumed = walk(&bytes, bounds, |view| {
        if view.header.next_offset() <= from {
            return Ok(());
        }
        match keys.take(view, aborted.fate_of(&view.header), limit_bytes) {
            Ok(MapOutcome::Added) => Ok(()),
            Ok(MapOutcome::Full) => Err(ChunkEnd::Full),
            Err(_) => Err(ChunkEnd::Bad("a batch that cannot be decoded")),
        }
    });
    Mapped { keys, consumed }
}

/// The input of pass 2.
#[derive(Debug)]
pub(super) struct CleanChunk {
    pub(super) keys: KeyOffsets,
    pub(super) bytes: Bytes,
    pub(super) bounds: Bounds,
    pub(super) last_offsets: LastOffsets,
    /// The transaction state after the previous chunk.
    pub(super) fates: Fates,
    pub(super) rules: CleanRules,
}

/// The output of pass 2.
#[derive(Debug)]
pub(super) struct Filtered {
    pub(super) keys: KeyOffsets,
    pub(super) fates: Fates,
    pub(super) consumed: Consumed,
    /// The headers of the retained batches, in order.
    pub(super) kept: Vec<BatchHeader>,
    /// Offsets of the markers whose entries in the transaction index are still needed, ascending.
    pub(super) markers: Vec<Offset>,
    /// The bytes of the retained batches. Adjacent unchanged batches share one slice of the input.
    pub(super) chunks: Vec<Bytes>,
    /// The number of batches that were rewritten or removed.
    pub(super) changed: u64,
    /// The number of records that were removed.
    pub(super) removed_records: u64,
    /// The end of the last batch that may have lost a tombstone or a marker to its age, or 0.
    pub(super) expired_end: Offset,
}

/// Runs pass 2 over a chunk, filtering obsolete records out of its batches.
pub(super) fn clean_chunk(chunk: CleanChunk) -> Filtered {
    let CleanChunk { keys, bytes, bounds, last_offsets, mut fates, rules } = chunk;
    let mut kept = Vec::new();
    let mut changed = 0;
    let mut removed_records = 0;
    let mut expired_end = Offset(0);
    let mut chunks = Vec::new();
    let mut markers = Vec::new();
    // This is the range of unchanged input that has not been added to `chunks` yet.
    let mut unchanged = 0..0;

    let consumed = walk(&bytes, bounds, |view| {
        let header = view.header;
        // For a producer known only by a marker, a snapshot lacks that marker's offset, so any of
        // its markers may be the last.
        let ends_at =
            |last: &Offset| *last == header.last_offset() || last.0 < 0 && header.is_control();
        let is_last = last_offsets.get(&header.producer_id).is_some_and(ends_at);
        let when_empty = if is_last { WhenEmpty::KeepHeader } else { WhenEmpty::Remove };
        let records_before = u64::from(header.record_count.unsigned_abs());
        let fate = fates.next(&header, is_last);
        if header.is_control() && fate == BatchFate::Live {
            markers.push(header.base_offset);
        }

        let cleaned = clean_batch(view, &keys, BatchPolicy { fate, when_empty }, rules);
        let is_due = horizon_of(&header).is_some_and(|horizon| horizon <= rules.now);
        if is_due && !matches!(cleaned, Ok(Cleaned::Keep)) {
            expired_end = header.next_offset();
        }

        match cleaned {
            Ok(Cleaned::Keep) => {
                if unchanged.end != view.position {
                    push_unchanged(&bytes, &unchanged, &mut chunks);
                    unchanged.start = view.position;
                }
                unchanged.end = view.position + view.bytes.len();
                kept.push(header);
            }
            Ok(Cleaned::Rewrite(rewritten)) => {
                let header = BatchHeader::parse(&rewritten)
                    .map_err(|_| ChunkEnd::Bad("a batch that is invalid after compaction"))?;
                changed += 1;
                removed_records += records_before - u64::from(header.record_count.unsigned_abs());
                push_unchanged(&bytes, &unchanged, &mut chunks);
                unchanged = 0..0;
                kept.push(header);
                chunks.push(rewritten);
            }
            Ok(Cleaned::Remove) => {
                changed += 1;
                removed_records += records_before;
            }
            Err(_) => return Err(ChunkEnd::Bad("a batch that cannot be decoded")),
        }
        Ok(())
    });

    push_unchanged(&bytes, &unchanged, &mut chunks);
    Filtered { keys, fates, consumed, kept, markers, chunks, changed, removed_records, expired_end }
}

fn push_unchanged(bytes: &Bytes, unchanged: &Range<usize>, chunks: &mut Vec<Bytes>) {
    if !unchanged.is_empty() {
        chunks.push(bytes.slice(unchanged.clone()));
    }
}

/// Passes each complete, valid batch of a chunk to `visit` until that returns an error.
fn walk(
    bytes: &[u8],
    mut bounds: Bounds,
    mut visit: impl FnMut(&BatchView<'_>) -> Result<(), ChunkEnd>,
) -> Consumed {
    let mut batches = BatchIter::new(bytes);
    for view in &mut batches {
        if let Err(end) = check_batch(&view, &bounds).and_then(|()| visit(&view)) {
            return Consumed { bytes: view.position, next_offset: bounds.start, end };
        }
        bounds.start = view.header.next_offset();
    }

    let end = match batches.end() {
        Some(BatchEnd::Torn { batch_bytes, .. }) => ChunkEnd::Next { batch_bytes },
        Some(BatchEnd::Blank { .. } | BatchEnd::Corrupt { .. }) => {
            ChunkEnd::Bad("data that is not a record batch")
        }
        Some(BatchEnd::Clean) | None => ChunkEnd::Next { batch_bytes: None },
    };
    Consumed { bytes: batches.position(), next_offset: bounds.start, end }
}

fn check_batch(view: &BatchView<'_>, bounds: &Bounds) -> Result<(), ChunkEnd> {
    let header = &view.header;
    let is_within = header.base_offset >= bounds.start
        && header.last_offset_delta >= 0
        && header.next_offset() <= bounds.end;
    if !is_within {
        return Err(ChunkEnd::Bad("a batch with invalid offsets"));
    }
    if !view.has_valid_crc() {
        return Err(ChunkEnd::Bad("a batch with a CRC mismatch"));
    }
    if is_message(view.bytes) {
        // Kafka compacts legacy messages too, but such logs are old and gain little from it.
        return Err(ChunkEnd::Bad("legacy messages of format 0 or 1"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, BatchSpec};
    use crate::compaction::MapRules;
    use crate::compression::Codec;
    use millrace_io::WallMs;

    const LIMIT: usize = 1 << 20;

    fn batch(base: i64, key: &str) -> Bytes {
        let codec = Codec::Lz4;
        let spec = BatchSpec { base_offset: Offset(base), codec, ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(1000, Some(key.as_bytes()), Some(b"value"), &[]);
        builder.build().expect("lz4 is in")
    }

    fn keys() -> KeyOffsets {
        let rules = MapRules { bytes_max: LIMIT, load_percent: 90, secret: (3, 4) };
        KeyOffsets::new(Offset(0), rules)
    }

    /// Runs pass 1 over a chunk of a segment that covers offsets 0 to 8.
    fn map(bytes: Bytes) -> Mapped {
        let bounds = Offset(0)..Offset(9);
        let from = Offset(0);
        let aborted = Aborted::default();
        map_chunk(MapChunk { keys: keys(), bytes, bounds, from, aborted, limit_bytes: LIMIT })
    }

    #[test]
    fn a_chunk_is_consumed_up_to_its_incomplete_batch() {
        let first = batch(0, "a");
        let second = batch(1, "b");
        let all = [first.clone(), second.clone()].concat();
        // 30 bytes are less than a header, so the second batch's length is unknown.
        let bytes = Bytes::from(all).slice(..first.len() + 30);

        let consumed = map(bytes).consumed;
        assert_eq!(consumed.bytes, first.len());
        assert_eq!(consumed.end, ChunkEnd::Next { batch_bytes: None });

        let consumed = map(second.slice(..second.len() - 1)).consumed;
        let batch_bytes = Some(second.len());
        assert_eq!((consumed.bytes, consumed.end), (0, ChunkEnd::Next { batch_bytes }));
    }

    #[test]
    fn offsets_that_go_back_or_beyond_the_segment_end_the_pass() {
        let bad = ChunkEnd::Bad("a batch with invalid offsets");
        let descending = Bytes::from([batch(5, "a"), batch(4, "b")].concat());

        let consumed = map(descending).consumed;
        assert_eq!((consumed.next_offset, consumed.end), (Offset(6), bad));
        // The segment of `map` ends before offset 9.
        assert_eq!(map(batch(9, "a")).consumed.end, bad);
    }

    #[test]
    fn a_wrong_crc_ends_both_passes_before_the_batch() {
        let first = batch(0, "a");
        let mut all = [first.clone(), batch(1, "a")].concat();
        let last = all.len() - 1;
        all[last] ^= 1;
        let bytes = Bytes::from(all);

        let mapped = map(bytes.clone());
        let bad = ChunkEnd::Bad("a batch with a CRC mismatch");
        assert_eq!((mapped.consumed.bytes, mapped.consumed.end), (first.len(), bad));

        let rules = CleanRules {
            now: WallMs(0),
            delete_retention_ms: 0,
            limit_bytes: LIMIT,
            tombstones_below: Offset(i64::MAX),
        };
        let last_offsets = LastOffsets::default();
        let bounds = Offset(0)..Offset(9);
        let keys = mapped.keys;
        let fates = Fates::default();
        let Filtered { consumed, kept, .. } =
            clean_chunk(CleanChunk { keys, bytes, bounds, last_offsets, fates, rules });
        assert_eq!((consumed.bytes, consumed.end, kept.len()), (first.len(), bad, 1));
    }
}
