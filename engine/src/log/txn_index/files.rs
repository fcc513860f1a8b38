//! Reading and writing the transaction indexes of a log's segments.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use millrace_io::{Details, DirEntry, IoError, IoErrorKind, Now, Op, OpenMode};

use crate::Offset;
use crate::event::LogEvent;
use crate::in_flight::{InFlightOps, Outcome, Pending, is_exhausted};
use crate::log::append::storage::Storage;
use crate::log::txn_index::{
    AbortedTxn, AbortedTxns, ENTRY_BYTES, FileAppend, Loading, Tail, TxnIndex, TxnIndexStep,
    has_entries,
};
use crate::log::{Log, Phase};
use crate::segment::{TXN_INDEX_SUFFIX, file_name, parse_file_name};

/// The size in bytes of the largest file that is read. A segment is at most 2 GiB, and each entry
/// corresponds to a larger marker batch in it.
pub(crate) const FILE_BYTES_MAX: u32 = 1 << 30;

/// The number of consecutive failed loads after which a log with a waiting write fails.
const LOAD_FAILURES_MAX: u8 = 8;

/// The most segments whose files are all tried, whether or not they are known to exist.
const UNLISTED_SEGMENTS_MAX: usize = 16;

/// Returns the base offsets of the segments with a non-empty index file, in descending order.
fn files_of(entries: &[DirEntry]) -> Vec<Offset> {
    let files = entries.iter().filter(|entry| has_entries(entry));
    let mut bases: Vec<Offset> =
        files.filter_map(|entry| parse_file_name(&entry.name)).map(|(base, _)| base).collect();
    bases.sort_unstable_by(|a, b| b.cmp(a));
    bases
}

impl AbortedTxns {
    /// Starts storing the entries from offset `from` on, in the file of the segment with `range`.
    fn store<M>(
        &mut self,
        from: Offset,
        range: Range<Offset>,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        // The entries are appended if the file's length is known. Otherwise the file is replaced.
        let tail = self.tail.take().filter(|tail| tail.segment == range.start);
        let (position, first) = tail.map_or((0, range.start), |tail| (tail.bytes, from));
        let content = self.content(first..range.end);

        // A torn append can be detected only after an entry with a non-zero stable offset.
        let last = self.entries.range(range.clone()).next_back();
        if last.is_some_and(|(_, last)| last.last_stable_offset > Offset(0)) {
            let bytes = position + content.len() as u64;
            self.tail = Some(Tail { segment: range.start, bytes });
        }

        let next = self.entries.range(range.end..).next();
        self.unstored_from = next.map(|(last, _)| *last);
        self.is_storing = true;

        let path = dir.join(file_name(range.start, TXN_INDEX_SUFFIX));
        if tail.is_some() {
            self.file_append = Some(FileAppend::Opening { position, entries: content });
            let token = in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Appended { from }));
            ops.push(Op::Open { token, path, mode: OpenMode::ReadWrite });
        } else {
            let token = in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Stored { from }));
            ops.push(Op::WriteWhole { token, path, content });
        }
    }

    /// Rewrites the index files that do not match the log's markers. `bases` lists the last
    /// segments, and `read` has the content of the files that are not empty.
    fn rewrite_stale_files<M>(
        &self,
        bases: &[Offset],
        read: &BTreeMap<Offset, Bytes>,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        let ends = bases.iter().skip(1).copied().chain([Offset(i64::MAX)]);
        for (base, end) in bases.iter().copied().zip(ends) {
            let content = self.content(base..end);
            if read.get(&base).map_or(content.is_empty(), |read| *read == content) {
                continue;
            }

            let path = dir.join(file_name(base, TXN_INDEX_SUFFIX));
            let token = in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Fixed));
            ops.push(Op::WriteWhole { token, path, content });
        }
    }

    /// Takes the next step of adding entries to a file. The steps are open, write and sync, and
    /// `from` is the first offset that waits for them.
    fn continue_append<M>(
        &mut self,
        from: Offset,
        outcome: Outcome,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), IoError> {
        match self.file_append.take() {
            Some(FileAppend::Opening { position, entries }) => {
                let file = match outcome.opened() {
                    Ok((file, length)) if length >= position => file,
                    Err(error) if error.kind != IoErrorKind::NotFound => return Err(error),
                    // The file was shortened or removed, so it is written whole.
                    Ok(_) | Err(_) => {
                        self.is_storing = false;
                        self.store_again(from);
                        return Ok(());
                    }
                };

                self.file_append = Some(FileAppend::Writing(file.clone()));
                let token =
                    in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Appended { from }));
                ops.push(Op::Write { token, file, position, chunks: vec![entries] });
            }
            Some(FileAppend::Writing(file)) => {
                outcome.done()?;
                let token =
                    in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Stored { from }));
                ops.push(Op::Sync { token, file });
            }
            None => {}
        }
        Ok(())
    }

    /// Schedules a rewrite of the active segment's whole index file before the batch at `from`.
    pub(super) fn store_again(&mut self, from: Offset) {
        self.tail = None;
        let unstored = self.unstored_from.get_or_insert(from);
        *unstored = from.min(*unstored);
    }
}

impl Log {
    /// Returns whether the aborted transactions from offset `from` on are in memory, and starts
    /// loading them if not.
    pub(crate) fn load_aborted<M>(&mut self, from: Offset, ops: &mut Vec<Op<M>>) -> bool {
        if self.aborted.is_loaded_from(from) {
            return true;
        }
        if self.aborted.loading.is_some() {
            return false;
        }

        // Compaction moves entries between the files, and needs them all.
        let first = if self.is_uncompacted() { self.segments.index_of(from) } else { 0 };
        let start = if first == 0 { Offset(0) } else { self.segments[first].base_offset };
        let bases = start..self.aborted.loaded_from;
        let unread = self.possible_txn_indexes(&bases).unwrap_or_default();

        if let Some(base) = unread.last() {
            self.read_txn_index(*base, ops);
        } else {
            let path = self.spec.dir.clone();
            let token = self.in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Listed));
            ops.push(Op::List { token, path, details: Details::WithSuffix(TXN_INDEX_SUFFIX) });
        }

        let loading = Loading { bases, is_listed: unread.is_empty(), unread, ..Loading::default() };
        self.aborted.loading = Some(Box::new(loading));
        false
    }

    /// Returns those of `bases` whose index files are tried, in descending order, or `None` if the
    /// directory must be listed.
    fn possible_txn_indexes(&self, bases: &Range<Offset>) -> Option<Vec<Offset>> {
        let indexes = self.segments.starting_within(bases);
        let base_of = |index: usize| self.segments[index].base_offset;
        if indexes.start > 0 && indexes.len() <= UNLISTED_SEGMENTS_MAX {
            return Some(indexes.rev().map(base_of).collect());
        }

        // Compaction replaces files during the load, and a recovery has yet to count the entries.
        let is_compacted = !self.is_uncompacted() || self.compacted.superseding_end() > Offset(0);
        if is_compacted || self.aborted.needs_repair {
            return None;
        }

        // The last file is always tried, because only a completion ends the load.
        let end = indexes.end;
        let may_exist = |index: &usize| {
            self.segments[*index].had_txn_index || self.abort_count(*index) > 0 || index + 1 == end
        };
        Some(indexes.rev().filter(may_exist).map(base_of).collect())
    }

    fn read_txn_index<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let path = self.spec.dir.join(file_name(base, TXN_INDEX_SUFFIX));
        let token = self.in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Read));
        ops.push(Op::ReadWhole { token, path, length_max: FILE_BYTES_MAX });
    }

    /// Returns whether the entries for the markers in the next write are stored. If not, it starts
    /// storing them and the write must wait.
    ///
    /// `range` is the offset range of the segment being written.
    pub(in crate::log) fn store_aborted<M>(
        &mut self,
        range: Range<Offset>,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        if self.aborted.is_storing {
            return false;
        }
        let Some(from) = self.aborted.unstored_from.filter(|from| *from < range.end) else {
            return true;
        };

        // The file may hold older entries, which must be loaded first.
        if self.load_aborted(range.start, ops) {
            self.aborted.store(from, range, &self.spec.dir, &mut self.in_flight_ops, ops);
        } else if let Some(loading) = &mut self.aborted.loading {
            loading.blocks_write = true;
        }
        false
    }

    /// Ends the write of the entries from offset `from` on. After an error, they are written again.
    fn on_txn_index_stored<M>(
        &mut self,
        now: Now,
        from: Offset,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        self.aborted.is_storing = false;
        let Err(error) = result else { return };
        self.aborted.store_again(from);
        if self.accepts_writes() {
            self.on_storage_error(now, error, "writing a .txnindex", ops);
        }
    }

    /// Makes a recovered log's index files match its markers from offset `from` on. Returns true
    /// once they do.
    pub(in crate::log) fn repair_txn_indexes<M>(
        &mut self,
        from: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        // The load ends by rewriting the files that differ, and clears the flag.
        if self.aborted.needs_repair {
            self.load_aborted(from, ops);
        }
        !self.aborted.needs_repair
    }

    /// Handles the completion of a transaction index operation.
    pub(in crate::log) fn on_txn_index<M>(
        &mut self,
        now: Now,
        step: TxnIndexStep,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) {
        match step {
            TxnIndexStep::Listed => match outcome.listed() {
                Ok(entries) => {
                    if let Some(loading) = &mut self.aborted.loading {
                        loading.unread = files_of(&entries);
                        loading.unread.retain(|base| loading.bases.contains(base));
                    }
                    self.read_txn_indexes(now, ops);
                }
                Err(error) => self.on_txn_index_unreadable(now, error, ops),
            },
            TxnIndexStep::Read => match outcome.read() {
                Ok(bytes) => {
                    self.load_txn_index_file(bytes);
                    self.read_txn_indexes(now, ops);
                }
                Err(error) if error.kind == IoErrorKind::NotFound => {
                    if let Some(stale) = self.aborted.loading.take_if(|loading| loading.is_listed) {
                        // Retention deleted the file, or compaction merged it into another.
                        self.load_aborted(stale.bases.start, ops);
                    } else {
                        self.load_txn_index_file(Bytes::new());
                        self.read_txn_indexes(now, ops);
                    }
                }
                Err(error) => self.on_txn_index_unreadable(now, error, ops),
            },
            TxnIndexStep::Appended { from } => {
                if let Err(error) =
                    self.aborted.continue_append(from, outcome, &mut self.in_flight_ops, ops)
                {
                    self.on_txn_index_stored(now, from, Err(error), ops);
                }
            }
            TxnIndexStep::Stored { from } => {
                self.on_txn_index_stored(now, from, outcome.done(), ops);
            }
            TxnIndexStep::Scanned => match self.on_abort_scan(outcome) {
                Ok(()) => self.read_txn_indexes(now, ops),
                Err(error) => self.on_txn_index_unreadable(now, error, ops),
            },
            // A file that could not be repaired is written again before the next append.
            TxnIndexStep::Fixed => {
                if outcome.done().is_err() {
                    self.aborted.unstored_from = Some(self.offsets.log_end());
                }
            }
        }
    }

    /// Adds the entries of the file that was just read.
    fn load_txn_index_file(&mut self, bytes: Bytes) {
        let TxnIndex { entries: loaded, loading, needs_repair, .. } = &mut *self.aborted;
        let Some(loading) = loading else { return };
        let Some(segment) = loading.unread.pop() else { return };

        let (chunks, rest) = bytes.as_chunks::<ENTRY_BYTES>();
        let mut entries: Vec<AbortedTxn> = chunks.iter().map_while(AbortedTxn::decode).collect();
        if let Some(last) = entries.windows(2).position(|pair| !pair[1].may_follow(&pair[0])) {
            entries.truncate(last + 1);
        }
        let is_whole = rest.is_empty() && entries.len() == chunks.len();

        // Markers at or after the log end were never written. Entries of later segments are in
        // their own files, and appear here only after an interrupted compaction.
        let end = self.segments.base_after(segment).unwrap_or(self.offsets.log_end());
        for entry in entries.iter().filter(|entry| entry.last_offset < end) {
            loaded.entry(entry.last_offset).or_insert(*entry);
        }

        if *needs_repair {
            loading.read.insert(segment, bytes);
        }

        // A crash can tear an append to the last segment's file, whose first write is atomic.
        let is_last = self.segments.base_after(segment).is_none();
        let may_be_torn = *needs_repair && is_last && !entries.is_empty();
        if !is_whole
            && !may_be_torn
            && let Some(owner) = self.segments.find_mut(segment)
        {
            // The checkpoint may not have counted the entries. A missing one starts a rebuild.
            owner.abort_count = owner.abort_count.max(self.aborted.count_within(segment..end) + 1);
            self.events.push(LogEvent::TxnIndexCorrupt { segment });
        }
    }

    /// Reads the next file, or resumes the work that was waiting for the index.
    fn read_txn_indexes<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let Some(loading) = &self.aborted.loading else { return };
        if let Some(base) = loading.unread.last() {
            return self.read_txn_index(*base, ops);
        }
        if self.rebuild_aborted(ops) {
            return;
        }

        let Some(loading) = self.aborted.loading.take() else { return };
        self.aborted.loaded_from = loading.bases.start;
        if let Some(first) = self.segments.first() {
            self.aborted.drop_below(first.base_offset);
        }

        if mem::take(&mut self.aborted.needs_repair) {
            self.aborted.unstored_from = None;
            let segments = &self.segments[self.segments.starting_within(&loading.bases)];
            let bases: Vec<_> = segments.iter().map(|segment| segment.base_offset).collect();
            self.aborted.rewrite_stale_files(
                &bases,
                &loading.read,
                &self.spec.dir,
                &mut self.in_flight_ops,
                ops,
            );
        }
        // A log without aborted transactions frees the index's allocation.
        if self.aborted.is_known_empty() {
            self.aborted = AbortedTxns::none();
        }

        self.drive_jobs(ops);
        self.on_aborted_loaded(now, Ok(()), ops);
    }

    /// Loads the index again, or fails the log if the error persists.
    fn retry_txn_index_load<M>(
        &mut self,
        earlier_failures: u8,
        error: IoError,
        ops: &mut Vec<Op<M>>,
    ) {
        let failures = earlier_failures + 1;
        if failures >= LOAD_FAILURES_MAX {
            let dir = self.spec.dir.display();
            self.fail(format!("reading a .txnindex in {dir} failed: {error}"));
            return;
        }

        self.load_aborted(self.segments.active().base_offset, ops);
        if let Some(loading) = &mut self.aborted.loading {
            loading.failures = failures;
        }
    }

    /// Fails the work that waits for the index, which cannot be read. The next use retries the
    /// load.
    fn on_txn_index_unreadable<M>(&mut self, now: Now, error: IoError, ops: &mut Vec<Op<M>>) {
        let failed_load = self.aborted.loading.take().unwrap_or_default();

        // A lack of file descriptors or memory never fails a log, and an immediate retry would
        // spin. The waiting appends fail instead, and the log accepts new ones after a delay.
        let is_writable = self.accepts_writes() && self.storage == Storage::Healthy;
        if is_exhausted(error) && failed_load.blocks_write && is_writable {
            self.on_storage_error(now, error, "reading a .txnindex", ops);
        } else {
            self.report_exhausted("reading a .txnindex", error);
        }

        match &mut self.phase {
            Phase::Opening(recovery) if is_exhausted(error) => recovery.restart_later(),
            Phase::Opening(_) => {
                let dir = self.spec.dir.display();
                self.fail(format!("reading a .txnindex in {dir} failed: {error}"));
            }
            Phase::Running => {
                self.fail_committed_reads(error);
                self.on_aborted_loaded(now, Err(error), ops);
                // The next write needs the index, so the load is retried at once.
                if !is_exhausted(error) && self.aborted.unstored_from.is_some() {
                    self.retry_txn_index_load(failed_load.failures, error, ops);
                }
            }
            // The failures are counted here too, or the log would never finish closing.
            Phase::Closing { .. } if failed_load.blocks_write && !is_exhausted(error) => {
                self.retry_txn_index_load(failed_load.failures, error, ops);
            }
            Phase::Closing { .. }
            | Phase::Closed
            | Phase::Failed
            | Phase::Deleting
            | Phase::Deleted => {}
        }
    }
}
