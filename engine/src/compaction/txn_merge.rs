//! Merges several transaction indexes and drops the entries that compaction made obsolete.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::Offset;
use crate::log::txn_index::ENTRY_BYTES;

/// The position of the last offset within an index entry. Entries are sorted by that field.
const LAST_OFFSET_AT: usize = 2 + 8 + 8;

/// An index file ends inside an entry.
#[derive(Debug)]
pub(super) struct TruncatedIndex;

/// The state of merging the transaction indexes of a segment group.
#[derive(Debug, Default)]
pub(super) struct TxnIndexMerge {
    /// The segments whose indexes remain to be read, in reverse order.
    pub(crate) unread: Vec<Offset>,
    /// The merged entries, keyed by last offset.
    entries: BTreeMap<i64, Vec<[u8; ENTRY_BYTES]>>,
    /// The offsets of the markers whose entries are kept, in ascending order.
    pub(crate) markers: Vec<Offset>,
    /// Whether the merged index differs from the first segment's file.
    pub(crate) is_changed: bool,
    pub(crate) is_written: bool,
}

impl TxnIndexMerge {
    /// Starts a merge for the segments with these base offsets.
    pub(super) fn of(sources: &[Offset]) -> Self {
        Self { unread: sources.iter().rev().copied().collect(), ..Self::default() }
    }

    /// Adds one segment's entries whose markers are kept, and skips exact duplicates. `is_first`
    /// marks the segment whose file receives the result.
    pub(crate) fn take(&mut self, is_first: bool, bytes: &[u8]) -> Result<(), TruncatedIndex> {
        let (entries, rest) = bytes.as_chunks::<ENTRY_BYTES>();
        if !rest.is_empty() {
            return Err(TruncatedIndex);
        }

        for entry in entries {
            let last_offset = entry[LAST_OFFSET_AT..].first_chunk().copied().unwrap_or_default();
            let last_offset = i64::from_be_bytes(last_offset);
            let is_needed = self.markers.binary_search(&Offset(last_offset)).is_ok();
            // The first segment's file changes if it loses an entry or gains one of a later
            // segment.
            self.is_changed |= is_needed != is_first;
            if !is_needed {
                continue;
            }

            let at_offset = self.entries.entry(last_offset).or_default();
            if !at_offset.contains(entry) {
                at_offset.push(*entry);
            }
        }
        Ok(())
    }

    pub(crate) fn content(&self) -> Bytes {
        let entries: Vec<u8> = self.entries.values().flatten().flatten().copied().collect();
        Bytes::from(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(producer: i64, last: i64) -> Vec<u8> {
        let mut bytes = vec![0, 0];
        for field in [producer, last - 1, last, last] {
            bytes.extend_from_slice(&field.to_be_bytes());
        }
        bytes
    }

    #[test]
    fn entries_are_merged_in_order_without_duplicates() {
        let mut indexes = TxnIndexMerge::of(&[Offset(0), Offset(10)]);
        indexes.markers = vec![Offset(4), Offset(12), Offset(15)];

        let first = [entry(1, 4), entry(2, 12)].concat();
        indexes.take(true, &first).expect("whole");
        assert!(!indexes.is_changed);

        // Offset 12 is a duplicate, and offset 13 has no marker.
        let second = [entry(2, 12), entry(4, 13), entry(3, 15)].concat();
        indexes.take(false, &second).expect("whole");
        assert!(indexes.is_changed);
        let joined = [entry(1, 4), entry(2, 12), entry(3, 15)].concat();
        assert_eq!(indexes.content(), joined);

        // An entry has 34 bytes, so this ends inside the second one.
        assert!(indexes.take(false, &first[..40]).is_err());
    }
}
