//! Merges the `.txnindex` files of the segments that compaction merges.
//!
//! An entry is kept while its transaction has records in the log. The in-memory index
//! (`crate::log::txn_index`) is updated when the segments are swapped.
//!
//! The merged file atomically replaces the first segment's index before the swap begins. If the
//! swap never happens, that index also lists transactions that end in later segments, whose indexes
//! list them too. Loading ignores such entries, and the next compaction drops them.

use bytes::Bytes;
use millrace_io::{IoError, IoErrorKind, Op};

use crate::compaction::Compaction;
use crate::compaction::state::{Next, Progress, RunError, Step};
use crate::log::Log;
use crate::log::txn_index::files::FILE_BYTES_MAX;
use crate::segment::{TXN_INDEX_SUFFIX, file_name};

impl Compaction {
    /// Starts the next step of the merge. Returns `None` when the merge is complete.
    pub(super) fn merge_txn_indexes<M>(
        &mut self,
        log: &mut Log,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Progress> {
        let target = self.target.as_deref_mut()?;
        let indexes = &mut target.txn_indexes;
        if let Some(base) = indexes.unread.last().copied() {
            let path = log.spec().dir.join(file_name(base, TXN_INDEX_SUFFIX));
            let read = |token| Op::ReadWhole { token, path, length_max: FILE_BYTES_MAX };
            return Some(self.submit(log, Step::TxnIndexRead, ops, read));
        }

        let is_needed = indexes.is_changed && !indexes.is_written;
        // If the first segment was deleted meanwhile, nothing would remove its new file.
        if !is_needed || !log.segments().has(target.segment.base_offset) {
            return None;
        }

        indexes.is_written = true;
        let content = indexes.content();
        let name = file_name(target.segment.base_offset, TXN_INDEX_SUFFIX);
        let path = log.spec().dir.join(name);
        let write = |token| Op::WriteWhole { token, path, content };
        Some(self.submit(log, Step::TxnIndexWritten, ops, write))
    }

    /// Handles the result of reading one segment's transaction index, which may not exist.
    pub(super) fn on_txn_index_read(&mut self, result: Result<Bytes, IoError>) -> Progress {
        let Some(target) = &mut self.target else { return Err(RunError::Cancelled) };
        let is_first = target.txn_indexes.unread.len() == target.sources.len();
        let Some(segment) = target.txn_indexes.unread.pop() else {
            return Err(RunError::Cancelled);
        };

        match result {
            Ok(bytes) => {
                let taken = target.txn_indexes.take(is_first, &bytes);
                let reason = "a truncated .txnindex file";
                taken.map_err(|_truncated| RunError::Corrupt { segment, position: 0, reason })?;
                Ok(Next::Continue)
            }
            Err(error) if error.kind == IoErrorKind::NotFound => Ok(Next::Continue),
            Err(error) => Err(RunError::Io(error, "reading a .txnindex")),
        }
    }
}
