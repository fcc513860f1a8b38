//! Completes a compaction that Millrace or Apache Kafka left unfinished.
//!
//! Compaction writes `.cleaned` files, renames them to `.swap` once they are complete and synced,
//! and then replaces the source segments with them. A `.swap` file next to a `.cleaned` file with
//! the same or a lower offset is therefore incomplete and is removed. Any other `.swap` file
//! replaces every segment that starts within its range. Removal precedes renaming and both are
//! idempotent, so the next startup can finish after a crash. Source: Kafka's `LogLoader`.
//!
//! The `.txnindex` with a swap file's base offset keeps only the entries whose markers that file
//! contains. Millrace writes this index in place, and Kafka may already have renamed its own.

use bytes::Bytes;
use millrace_io::reread::exact;
use millrace_io::{DirEntry, IoError, IoErrorKind, Op, OpenMode};

use crate::Offset;
use crate::in_flight::{Outcome, Pending};
use crate::inventory::DELETED_LOG_SUFFIX;
use crate::log::Log;
use crate::log::recovery::scan::{ScanStep, Scanner};
use crate::log::recovery::state::{Failure, Recovery, Step, Swap, SwapScan, SwapStep};
use crate::log::txn_index::files::FILE_BYTES_MAX;
use crate::log::txn_index::{AbortedTxn, ENTRY_BYTES};
use crate::segment::{
    CLEANED_SUFFIX, LOG_SUFFIX, SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX, SWAP_SUFFIX, TIME_INDEX_SUFFIX,
    TXN_INDEX_SUFFIX, file_name, parse_file_name, swap_name,
};

impl Recovery {
    /// Starts installing the `.swap` files. Returns `None` if there are none.
    pub(super) fn begin_swap<M>(
        &mut self,
        log: &mut Log,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> Option<Box<Swap>> {
        let parsed = || {
            let files = entries.iter().filter(|entry| !entry.is_dir);
            files.filter_map(|entry| Some((entry, parse_file_name(&entry.name)?)))
        };
        // A `.swap` file at or after the first `.cleaned` file is incomplete, and is removed.
        let cleaned = parsed().filter(|(_, (_, suffix))| suffix.ends_with(CLEANED_SUFFIX));
        let unfinished_from = cleaned.map(|(_, (base, _))| base).min().unwrap_or(Offset(i64::MAX));

        let mut swap = Swap::default();
        let mut has_swap_files = false;
        for (entry, (base, suffix)) in parsed() {
            // The other files of a replaced segment would later make it look lost.
            if [LOG_SUFFIX, TIME_INDEX_SUFFIX, SNAPSHOT_SUFFIX].contains(&suffix)
                && swap.existing.last() != Some(&base)
            {
                swap.existing.push(base);
            }

            let Some(kind) = suffix.strip_suffix(SWAP_SUFFIX) else {
                continue;
            };
            has_swap_files = true;
            if base >= unfinished_from {
                self.report.orphan_files += 1;
                let path = log.spec.dir.join(&entry.name);
                log.submit_recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
                continue;
            }
            if kind == LOG_SUFFIX {
                swap.unread.push((base, entry.length));
            }
            swap.names.push(entry.name.clone());
        }

        has_swap_files.then(|| Box::new(swap))
    }
}

impl Swap {
    /// Starts the next step once no operation is in flight. The steps are to scan each `.log.swap`
    /// file, to remove the segments that those cover, and to rename the files. Returns false if
    /// none is left.
    pub(super) fn advance<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> bool {
        if let Some((base, _)) = self.unread.last() {
            let path = log.spec.dir.join(swap_name(*base, LOG_SUFFIX));
            let mode = OpenMode::Read;
            log.submit_recovery_op(Step::Swap(SwapStep::File), ops, |token| Op::Open {
                token,
                path,
                mode,
            });
            return true;
        }

        if !self.is_removed {
            self.is_removed = true;
            if self.remove_covered(log, ops) {
                return true;
            }
        }

        let names = std::mem::take(&mut self.names);
        if names.is_empty() {
            return false;
        }

        for name in names {
            let from = log.spec.dir.join(&name);
            let to = log.spec.dir.join(name.trim_end_matches(SWAP_SUFFIX));
            log.submit_recovery_op(Step::Ended, ops, |token| Op::Rename { token, from, to });
        }
        true
    }

    pub(super) fn on_step_completed<M>(
        &mut self,
        log: &mut Log,
        step: SwapStep,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), Failure> {
        let scan = match step {
            SwapStep::File => {
                let (file, _) = outcome.opened().map_err(Failure::Io)?;
                let (base, length) = self.unread.pop().expect("the last unread file was opened");
                SwapScan { base, file, scanner: Scanner::new(0, length, base) }
            }
            SwapStep::Bytes => {
                let mut scan = self.scan.take().expect("a scan requested the bytes");
                let bytes = exact(outcome.read(), scan.scanner.read_length());
                scan.scanner.feed(&bytes.map_err(Failure::Io)?, &mut |batch| {
                    if batch.header.is_control() {
                        self.markers.push(batch.header.base_offset);
                    }
                });
                scan
            }
            SwapStep::TxnIndex(base) => return self.on_txn_index(log, base, outcome.read(), ops),
        };
        self.continue_scan(log, scan, ops)
    }

    /// Removes the entries whose markers the scanned `.swap` file lacks from its `.txnindex`.
    fn on_txn_index<M>(
        &mut self,
        log: &mut Log,
        base: Offset,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), Failure> {
        let markers = std::mem::take(&mut self.markers);
        let bytes = match result {
            Err(error) if error.kind == IoErrorKind::NotFound => return Ok(()),
            read => read.map_err(Failure::Io)?,
        };

        let entries = bytes.as_chunks::<ENTRY_BYTES>().0.iter().map_while(AbortedTxn::decode);
        let kept = entries.filter(|entry| markers.binary_search(&entry.last_offset).is_ok());
        let content: Bytes = kept.flat_map(|entry| entry.encode()).collect();
        if content != bytes {
            let path = log.spec.dir.join(file_name(base, TXN_INDEX_SUFFIX));
            log.submit_recovery_op(Step::Ended, ops, |token| Op::WriteWhole {
                token,
                path,
                content,
            });
        }
        Ok(())
    }

    /// Continues scanning a `.swap` file to find its end offset.
    fn continue_scan<M>(
        &mut self,
        log: &mut Log,
        scan: SwapScan,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), Failure> {
        let SwapScan { base, file, scanner } = scan;
        match scanner.want() {
            ScanStep::Read { position, length } => {
                let read = file.clone();
                self.scan = Some(SwapScan { base, file, scanner });
                log.submit_recovery_op(Step::Swap(SwapStep::Bytes), ops, |token| Op::Read {
                    token,
                    file: read,
                    position,
                    length,
                });
                Ok(())
            }
            ScanStep::End { truncation: None, .. } => {
                let end = scanner.next_offset();
                let within = self.existing.iter().filter(|other| **other >= base && **other < end);
                self.covered.extend(within.clone());
                // Like a running log, recovery leaves the names of the merged segments. It goes on
                // without them if the disk is full.
                for merged in within.filter(|other| **other > base) {
                    let token = log.in_flight_ops.register(Pending::Housekeeping);
                    let path = log.spec.dir.join(file_name(*merged, DELETED_LOG_SUFFIX));
                    ops.push(Op::Touch { token, path });
                }

                let path = log.spec.dir.join(file_name(base, TXN_INDEX_SUFFIX));
                let read = |token| Op::ReadWhole { token, path, length_max: FILE_BYTES_MAX };
                log.submit_recovery_op(Step::Swap(SwapStep::TxnIndex(base)), ops, read);
                Ok(())
            }
            // A `.swap` file is synced before it is renamed, so this cannot be a torn write.
            ScanStep::End { position, truncation: Some(_) } => {
                Err(Failure::Corrupt { segment: base, position })
            }
        }
    }

    /// Removes the files of replaced segments, except those that a `.swap` file will overwrite.
    /// Returns whether there are any.
    fn remove_covered<M>(&self, log: &mut Log, ops: &mut Vec<Op<M>>) -> bool {
        let mut has_removed = false;
        for base in &self.covered {
            for suffix in SEGMENT_SUFFIXES {
                let name = file_name(*base, suffix);
                let is_swapped = |name: &str| {
                    self.names.iter().any(|swap| swap.trim_end_matches(SWAP_SUFFIX) == name)
                };
                // The transaction index of a swapped segment was already updated in place.
                let is_updated =
                    suffix == TXN_INDEX_SUFFIX && is_swapped(&file_name(*base, LOG_SUFFIX));
                if is_swapped(&name) || is_updated {
                    continue;
                }

                has_removed = true;
                let path = log.spec.dir.join(name);
                log.submit_recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
            }
        }
        has_removed
    }
}
