//! Keeps the latest append of a few logs that have waiting fetches.
//!
//! The log still decides which range of which file a fetch gets. A copy only supplies the bytes, and
//! is valid until the log's next write of any kind, so it never differs from the file.

use bytes::Bytes;
use millrace_engine::ReadPlan;
use millrace_io::FileRef;

use crate::context::RecentAppend;

/// The number of copies. Partitions whose slots are equal modulo this number displace each other.
const ENTRIES: usize = 16;
/// The largest append that is copied, which is a full batch of a Java producer with default settings.
const APPEND_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct RecentAppends([Entry; ENTRIES]);

#[derive(Debug, Default)]
struct Entry {
    /// The slot of the partition, while the copy is valid.
    slot: Option<u32>,
    append: RecentAppend,
}

impl RecentAppends {
    /// Discards the copy of a log that has completed another write.
    pub(super) fn invalidate(&mut self, slot: u32) {
        let entry = &mut self.0[slot as usize % ENTRIES];
        if entry.slot == Some(slot) {
            entry.slot = None;
        }
    }

    /// Copies a successful append if it is small. Keeping `chunks` would hold request memory.
    pub(super) fn insert(&mut self, slot: u32, file: &FileRef, position: u64, chunks: &[Bytes]) {
        if chunks.iter().map(Bytes::len).sum::<usize>() <= APPEND_BYTES_MAX {
            let entry = &mut self.0[slot as usize % ENTRIES];
            entry.slot = Some(slot);
            entry.append.set(file, position, chunks);
        }
    }

    /// Returns the copy that contains all records of a read.
    pub(super) fn find(&self, slot: u32, plan: &ReadPlan) -> Option<RecentAppend> {
        let entry = &self.0[slot as usize % ENTRIES];
        let has_records = entry.slot == Some(slot) && entry.append.records(plan).is_some();
        has_records.then(|| entry.append.clone())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_engine::Offset;

    use super::*;

    fn file(id: u64) -> FileRef {
        FileRef::new(id, Arc::new(()))
    }

    fn plan(file_id: u64, position: u64, length: u32) -> ReadPlan {
        let file = file(file_id);
        ReadPlan { file, position, length, base_offset: Offset(0), readable: 0, aborted: vec![] }
    }

    #[test]
    fn a_copy_serves_only_its_own_range_until_the_next_write() {
        let mut appends = RecentAppends::default();
        appends.insert(3, &file(1), 100, &["ab".into(), "cd".into()]);
        for outside in [plan(2, 100, 4), plan(1, 99, 4), plan(1, 101, 4), plan(1, 105, 1)] {
            assert!(appends.find(3, &outside).is_none(), "{outside:?}");
        }

        let inside = plan(1, 101, 2);
        let held = appends.find(3, &inside).unwrap();
        appends.invalidate(3);
        // An oversized append is not copied.
        appends.insert(3, &file(1), 100, &[vec![0; APPEND_BYTES_MAX + 1].into()]);
        assert!(appends.find(3, &inside).is_none());

        appends.insert(3, &file(1), 100, &["wxyz".into()]);
        assert_eq!(appends.find(3, &inside).unwrap().records(&inside).unwrap(), b"xy");
        // A copy that a fetch still holds keeps its bytes.
        assert_eq!(held.share(held.records(&inside).unwrap()), "bc");
    }
}
