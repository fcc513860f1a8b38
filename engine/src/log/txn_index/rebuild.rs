//! Rebuilds the entries that `.txnindex` files have lost, as the last step of loading them.
//!
//! Without its entry, an aborted transaction would be served and compacted as a committed one. A
//! transaction can begin in any earlier segment, so the log is read from its start.

use std::ops::Range;

use millrace_io::{IoError, IoErrorKind, Op, OpenMode};

use crate::Offset;
use crate::in_flight::{Outcome, Pending};
use crate::log::recovery::scan::{ScanStep, Scanner};
use crate::log::txn_index::{LoadState, Rebuild, TxnIndexStep};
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
        if !self.aborted.holds_resources() {
            return;
        }

        for index in 0..self.segments.len() {
            let count = self.abort_count(index);
            if count != self.segments[index].abort_count {
                self.segments[index].abort_count = count;
            }
        }
        self.aborted.shrink();
    }

    /// Returns the offset ranges of the segments that have fewer entries than they had.
    fn ranges_lacking_aborts(&self) -> Vec<Range<Offset>> {
        let lacks = |index: &usize| {
            self.aborted.count_within(self.offsets_of(*index)) < self.segments[*index].abort_count
        };
        (0..self.segments.len()).filter(lacks).map(|index| self.offsets_of(index)).collect()
    }

    /// Starts the next step of a rebuild. Returns false if none is needed.
    pub(super) fn rebuild_aborted<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        let LoadState::Loading(loading) = &mut self.aborted.load_state else { return false };
        let mut rebuild = loading.rebuild.take().unwrap_or_else(|| Rebuild {
            incomplete: self.ranges_lacking_aborts(),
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

        if let LoadState::Loading(loading) = &mut self.aborted.load_state {
            loading.rebuild = Some(rebuild);
        }
        true
    }

    /// Handles the result of [`Rebuild::scan`].
    pub(super) fn on_abort_scan(&mut self, outcome: Outcome) -> Result<(), IoError> {
        let LoadState::Loading(loading) = &mut self.aborted.load_state else { return Ok(()) };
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
        if segment.quarantined_from.is_some() {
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
            log.aborted.unknown_below = incomplete_end;
            return;
        }

        log.aborted.unknown_below = Offset(0);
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
