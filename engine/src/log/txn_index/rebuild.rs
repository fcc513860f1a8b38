//! Rebuilds the entries that `.txnindex` files have lost, as the last step of loading them.
//!
//! Without its entry, an aborted transaction would be served and compacted as a committed one. A
//! transaction can begin in any earlier segment, so the log is read from its start.

use std::ops::Range;

use millrace_io::{IoError, IoErrorKind, Op, OpenMode};

use crate::Offset;
use crate::in_flight::{Outcome, Pending};
use crate::log::recovery::scan::{ScanStep, Scanner};
use crate::log::txn_index::{Rebuild, TxnIndexStep};
use crate::log::{Log, Phase};
use crate::segment::{TXN_INDEX_SUFFIX, file_name, log_name};

impl Log {
    fn offsets_of(&self, index: usize) -> Range<Offset> {
        self.segments[index].base_offset..self.segment_end(index)
    }

    /// Returns the least number of entries that the file of segment `index` must have.
    pub(in crate::log) fn abort_count(&self, index: usize) -> u32 {
        self.segments[index].abort_count.max(self.aborted.count_within(self.offsets_of(index)))
    }

    /// Frees the entries, and keeps their counts for the next load.
    pub(in crate::log) fn unload_aborted(&mut self) {
        self.keep_abort_counts(self.segments.len());
        self.aborted.shrink();
    }

    /// Frees the entries below the oldest segment that is in use.
    pub(in crate::log) fn unload_unused_aborted(&mut self) {
        let is_in_use = self.aborted.loading.is_some() || self.reader.is_busy();
        if !self.aborted.holds_resources() || is_in_use || !self.is_uncompacted() {
            return;
        }

        let oldest = self.segments.working_indexes().next().unwrap_or(0);
        let base = self.segments[oldest].base_offset;
        if self.aborted.entries.range(..base).next().is_some() {
            self.keep_abort_counts(oldest);
            self.aborted.drop_below(base);
            self.aborted.loaded_from = self.aborted.loaded_from.max(base);
        }
    }

    /// Records in the first `segment_count` segments how many entries they have in memory.
    fn keep_abort_counts(&mut self, segment_count: usize) {
        let Some((first, _)) = self.aborted.entries.first_key_value() else { return };
        for index in self.segments.index_of(*first)..segment_count {
            let count = self.abort_count(index);
            if count != self.segments[index].abort_count {
                self.segments[index].abort_count = count;
            }
        }
    }

    /// Returns the offset ranges of the loaded segments that have fewer entries than they had.
    fn ranges_lacking_aborts(&self, bases: &Range<Offset>) -> Vec<Range<Offset>> {
        let lacks = |index: &usize| {
            self.aborted.count_within(self.offsets_of(*index)) < self.segments[*index].abort_count
        };
        self.segments
            .starting_within(bases)
            .filter(lacks)
            .map(|index| self.offsets_of(index))
            .collect()
    }

    /// Starts the next step of a rebuild. Returns false if none is needed.
    pub(super) fn rebuild_aborted<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        let Some(loading) = &mut self.aborted.loading else { return false };
        let bases = loading.bases.clone();
        let mut rebuild = loading.rebuild.take().unwrap_or_else(|| Rebuild {
            incomplete: self.ranges_lacking_aborts(&bases),
            ..Rebuild::default()
        });

        // A log that is stopping keeps the counts, so that the next load finds the same.
        if !matches!(self.phase, Phase::Running | Phase::Opening(_)) {
            return false;
        }
        if !rebuild.scan(self, ops) {
            rebuild.finish(self, ops);
            return false;
        }

        if let Some(loading) = &mut self.aborted.loading {
            loading.rebuild = Some(rebuild);
        }
        true
    }

    /// Handles the result of [`Rebuild::scan`].
    pub(super) fn on_abort_scan(&mut self, outcome: Outcome) -> Result<(), IoError> {
        let Some(loading) = &mut self.aborted.loading else { return Ok(()) };
        let rebuild = loading.rebuild.as_mut().expect("a rebuild started the operation");

        if let Some((_, scanner)) = &mut rebuild.source {
            scanner.feed(&outcome.read()?, &mut |batch| {
                if rebuild.offsets.contains(&batch.header.base_offset)
                    && let Some(txn) =
                        rebuild.finder.add_batch(&batch.header, batch.bytes.unwrap_or(&[]))
                {
                    rebuild.aborted.push(txn);
                }
            });
            return Ok(());
        }

        match outcome.opened() {
            Ok((file, length)) => {
                rebuild.source = Some((file, Scanner::new(0, length, rebuild.segment)));
            }
            Err(error) if error.kind == IoErrorKind::NotFound => {
                // If compaction has replaced the segment, its successor has the offsets.
                let base = rebuild.segment;
                rebuild.offsets.end = rebuild.offsets.start;
                self.quarantine(base, 0, "the file is missing");
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl Rebuild {
    /// Submits the next open or read. Returns false after the last incomplete segment, or at a
    /// quarantined one.
    fn scan<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> bool {
        let pending = Pending::TxnIndex(TxnIndexStep::Scanned);
        if let Some((file, scanner)) = &self.source {
            match scanner.want() {
                ScanStep::Read { position, length } => {
                    let token = log.in_flight_ops.register(pending);
                    ops.push(Op::Read { token, file: file.clone(), position, length });
                    return true;
                }
                // The remains of a failed write may follow the last batch.
                ScanStep::End { position, truncation: Some(_) }
                    if scanner.next_offset() < self.offsets.end =>
                {
                    log.quarantine(self.segment, position, "an invalid batch");
                }
                ScanStep::End { .. } => {}
            }
        }

        let next = self.offsets.end;
        if self.incomplete.last().is_none_or(|last| next >= last.end) {
            return false;
        }
        let index = log.segments.index_of(next);
        let segment = &log.segments[index];
        if segment.is_quarantined() {
            return false;
        }
        self.segment = segment.base_offset;
        self.offsets = next..log.segment_end(index);

        // A segment that compaction has emptied has nothing to read.
        if segment.bytes == 0 && self.offsets.end > next {
            self.source = None;
            return self.scan(log, ops);
        }

        // The final name of a pinned segment still belongs to the file that it replaces.
        if segment.is_pinned
            && let Some(file) = segment.file.get()
        {
            let scanner = Scanner::new(0, segment.bytes, segment.base_offset);
            self.source = Some((file.clone(), scanner));
            return self.scan(log, ops);
        }

        self.source = None;
        let path = log.spec.dir.join(log_name(segment.base_offset));
        ops.push(Op::Open {
            token: log.in_flight_ops.register(pending),
            path,
            mode: OpenMode::Read,
        });
        true
    }

    /// Stores the entries that were found.
    fn finish<M>(&self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        let first_quarantined = log.quarantined_segments().next();
        let incomplete_end = self.incomplete.last().map_or(Offset(0), |last| last.end);
        if first_quarantined.is_some_and(|base| base < incomplete_end) {
            // An entry that was derived across a gap may have the wrong first offset.
            log.aborted.unknown_below = log.aborted.unknown_below.max(incomplete_end);
            return;
        }

        for txn in &self.aborted {
            log.aborted.entries.entry(txn.last_offset).or_insert(*txn);
        }
        for offsets in &self.incomplete {
            // Retention or compaction may have removed the segment meanwhile.
            let Some(segment) = log.segments.find_mut(offsets.start) else { continue };
            // The rebuilt entries now determine the count.
            segment.abort_count = 0;

            if log.aborted.needs_repair {
                // Recovery writes all files that differ.
            } else if log.is_sealed_at(offsets.start) {
                let offsets = log.offsets_of(log.segments.index_of(offsets.start));
                let path = log.spec.dir.join(file_name(offsets.start, TXN_INDEX_SUFFIX));
                let token = log.in_flight_ops.register(Pending::TxnIndex(TxnIndexStep::Fixed));
                ops.push(Op::WriteWhole { token, path, content: log.aborted.content(offsets) });
            } else {
                log.aborted.store_again(log.offsets.written());
            }
        }
    }
}
