//! Saves what is intact in a damaged entry.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use millrace_engine::{AbortedTxn, BatchIter, BatchView, Offset, TxnOutcome, end_txn_of};

use crate::format::{Entry, Index, Manifest};
use crate::task::Io;
use crate::{CHUNK_BYTES, Result, read};

/// A part of an entry.
pub(super) struct Piece {
    pub offsets: Range<Offset>,
    /// The batches, or nothing if they are lost.
    pub batches: Bytes,
}

/// The content of an entry. The pieces cover all its offsets from the log start on.
#[derive(Default)]
pub(super) struct Salvage {
    pub pieces: Vec<Piece>,
    pub aborted: Vec<AbortedTxn>,
    /// The producer snapshot at the end of the entry.
    pub producers: Option<Bytes>,
    end: Offset,
}

impl Salvage {
    pub(super) fn losses(&self) -> impl Iterator<Item = Range<Offset>> {
        self.pieces
            .iter()
            .filter(|piece| piece.batches.is_empty())
            .map(|piece| piece.offsets.clone())
    }

    /// Adds a piece up to `end`, unless that offset is covered. Adjacent losses become one piece.
    fn push(&mut self, end: Offset, batches: Bytes) {
        if end <= self.end {
            return;
        }
        match self.pieces.last_mut() {
            Some(last) if last.batches.is_empty() && batches.is_empty() => last.offsets.end = end,
            _ => self.pieces.push(Piece { offsets: self.end..end, batches }),
        }
        self.end = end;
    }
}

/// Downloads what is intact in an entry: by its index, or else by scanning its batches.
pub(super) async fn read(io: &Io, manifest: &Manifest, entry: Entry) -> Result<Salvage> {
    let prefix = manifest.prefix;
    let mut saved = Salvage { end: entry.id.base.max(manifest.start), ..Salvage::default() };

    if let Some(index) = unless_damaged(read::index(io, prefix, entry).await)? {
        let is_whole = index.chunks.last().is_none_or(|chunk| chunk.end <= entry.end);
        for chunk in index.chunks.into_iter().filter(|chunk| chunk.end <= entry.end) {
            let batches = unless_damaged(read::chunk(io, prefix, entry, chunk).await)?;
            saved.push(chunk.end, batches.unwrap_or_default());
        }
        saved.aborted = index.aborted;
        saved.producers = is_whole.then_some(index.producers);
    } else if let Some(object) =
        unless_damaged(read::unindexed(io, &entry.batches_key(prefix), entry).await)?
    {
        let next = manifest.entries_from(entry.end).next().copied().filter(|next| next.bytes > 0);
        let next_index = match next {
            Some(next) => unless_damaged(read::index(io, prefix, next).await)?,
            None => None,
        };
        reindex(&mut saved, entry, &object, next_index);

        // A transaction may have begun in an earlier entry, whose index has its first offset.
        let previous = manifest.entries_from(entry.id.base.plus(-1)).next().copied();
        if let Some(index) =
            unless_damaged(read::index(io, prefix, previous.unwrap_or(entry)).await)?
        {
            for txn in &mut saved.aborted {
                if let Some(earlier) =
                    index.aborted.iter().find(|earlier| earlier.last_offset == txn.last_offset)
                {
                    *txn = *earlier;
                }
            }
        }
    }

    // The offsets that remain are lost.
    saved.push(entry.end, Bytes::new());
    Ok(saved)
}

/// Saves the batches of an entry without an index, as far as the outcomes of their transactions are
/// known from their markers or from the next entry's index.
fn reindex(saved: &mut Salvage, entry: Entry, object: &Bytes, next_index: Option<Index>) {
    let batches_below = |end: Offset| {
        intact_batches(object, entry.id.base)
            .take_while(move |batch| batch.header.next_offset() <= end)
    };

    // Find the aborted transactions. `open` has the first offset of each producer's open one.
    let mut open = BTreeMap::new();
    let mut reached = entry.id.base;
    for batch in batches_below(entry.end) {
        let header = batch.header;
        reached = header.next_offset();
        if header.is_control() {
            let first_offset = open.remove(&header.producer_id).unwrap_or(header.base_offset);
            if let Ok(Some(marker)) = end_txn_of(&batch)
                && marker.outcome == TxnOutcome::Aborted
            {
                saved.aborted.push(AbortedTxn {
                    producer_id: header.producer_id,
                    first_offset,
                    last_offset: header.base_offset,
                    last_stable_offset: entry.id.base,
                });
            }
        } else if header.is_transactional() {
            open.entry(header.producer_id).or_insert(header.base_offset);
        }
    }

    // The next index decides the open transactions only if no marker can be missing before it.
    // Otherwise nothing is saved from the first open transaction on.
    let decided_end = match next_index {
        Some(index) if reached == entry.end => {
            saved.aborted.extend(index.aborted);
            reached
        }
        _ => open.into_values().min().unwrap_or(reached),
    };

    // Save whole batches, in chunks of about `CHUNK_BYTES`.
    let mut start = 0;
    let mut batches = batches_below(decided_end).peekable();
    while let Some(batch) = batches.next() {
        let end = batch.position + batch.bytes.len();
        if end - start >= CHUNK_BYTES as usize || batches.peek().is_none() {
            saved.push(batch.header.next_offset(), object.slice(start..end));
            start = end;
        }
    }
}

/// Returns the first batches of an object, while their checksums are right and their offsets rise.
pub(super) fn intact_batches(object: &[u8], base: Offset) -> impl Iterator<Item = BatchView<'_>> {
    let mut end = Offset(0);
    BatchIter::new(object).take_while(move |batch| {
        let header = batch.header;
        let is_next = end <= header.base_offset
            && header.base_offset.0 - base.0 <= i64::from(u32::MAX)
            && base < header.next_offset();
        end = header.next_offset();
        is_next && batch.has_valid_crc()
    })
}

fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.is_damage() => Ok(None),
        result => result.map(Some),
    }
}
