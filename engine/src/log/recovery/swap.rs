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
use millrace_io::{DirEntry, FileRef, IoError, IoErrorKind, Op, OpenMode};

use crate::Offset;
use crate::log::Log;
use crate::log::recovery::scan::{ScanStep, Scanner};
use crate::log::recovery::state::{Failure, Progress, Recovery, Step, Swap, SwapScan};
use crate::log::txn_index::files::FILE_BYTES_MAX;
use crate::log::txn_index::{AbortedTxn, ENTRY_BYTES};
use crate::segment::{
    CLEANED_SUFFIX, LOG_SUFFIX, SEGMENT_SUFFIXES, SWAP_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX,
    file_name, parse_file_name, swap_name,
};

impl Recovery {
    /// Starts installing the `.swap` files. Returns false if there are none.
    pub(super) fn begin_swap<M>(
        &mut self,
        log: &mut Log,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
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
            // The indexes of a replaced segment would later be taken for the remains of a lost one.
            if [LOG_SUFFIX, TIME_INDEX_SUFFIX].contains(&suffix)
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

        if has_swap_files {
            self.swap = Some(Box::new(swap));
        }
        has_swap_files
    }

    /// Starts the next step once no operation is in flight. The steps are to scan each `.log.swap`
    /// file, to remove the segments that those cover, to rename the files and to list the directory
    /// again.
    pub(super) fn continue_swap<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        let Some(swap) = self.swap.as_mut() else {
            debug_assert!(false, "no swap is in progress");
            return;
        };

        if let Some((base, _)) = swap.unread.last() {
            let path = log.spec.dir.join(swap_name(*base, LOG_SUFFIX));
            let mode = OpenMode::Read;
            log.submit_recovery_op(Step::SwapFile, ops, |token| Op::Open { token, path, mode });
            return;
        }

        if !swap.is_removed {
            swap.is_removed = true;
            if swap.remove_covered(log, ops) {
                return;
            }
        }

        let names = std::mem::take(&mut swap.names);
        if names.is_empty() {
            self.swap = None;
            log.list_directory(ops);
            return;
        }

        for name in names {
            let from = log.spec.dir.join(&name);
            let to = log.spec.dir.join(name.trim_end_matches(SWAP_SUFFIX));
            log.submit_recovery_op(Step::Ended, ops, |token| Op::Rename { token, from, to });
        }
    }

    pub(super) fn on_swap_opened<M>(
        &mut self,
        log: &mut Log,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let (file, _) = result.map_err(Failure::Io)?;
        if let Some(swap) = self.swap.as_mut()
            && let Some((base, length)) = swap.unread.pop()
        {
            swap.scan = Some(SwapScan { base, file, scanner: Scanner::new(0, length, base) });
        }
        self.scan_swap(log, ops)
    }

    /// Scans the next part of a `.swap` file, and collects its markers for `on_swap_txn_index`.
    pub(super) fn on_swap_bytes<M>(
        &mut self,
        log: &mut Log,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let bytes = result.map_err(Failure::Io)?;
        if let Some(Swap { scan: Some(scan), markers, .. }) = self.swap.as_deref_mut() {
            scan.scanner.feed(&bytes, &mut |batch| {
                if batch.header.is_control() {
                    markers.push(batch.header.base_offset);
                }
            });
        }
        self.scan_swap(log, ops)
    }

    /// Removes the entries whose markers the scanned `.swap` file lacks from its `.txnindex`.
    pub(super) fn on_swap_txn_index<M>(
        &mut self,
        log: &mut Log,
        base: Offset,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let markers = self.swap.as_mut().map(|swap| std::mem::take(&mut swap.markers));
        let markers = markers.unwrap_or_default();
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
    fn scan_swap<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(swap) = self.swap.as_mut() else {
            return Ok(());
        };
        let Some(SwapScan { base, file, scanner }) = swap.scan.take() else {
            return Ok(());
        };

        match scanner.want() {
            ScanStep::Read { position, length } => {
                let read = file.clone();
                swap.scan = Some(SwapScan { base, file, scanner });
                log.submit_recovery_op(Step::SwapBytes, ops, |token| Op::Read {
                    token,
                    file: read,
                    position,
                    length,
                });
                Ok(())
            }
            ScanStep::End { truncation: None, .. } => {
                let end = scanner.next_offset();
                let within = swap.existing.iter().filter(|other| **other >= base && **other < end);
                swap.covered.extend(within);

                let path = log.spec.dir.join(file_name(base, TXN_INDEX_SUFFIX));
                let read = |token| Op::ReadWhole { token, path, length_max: FILE_BYTES_MAX };
                log.submit_recovery_op(Step::SwapTxnIndex(base), ops, read);
                Ok(())
            }
            // A `.swap` file is synced before it is renamed, so this cannot be a torn write.
            ScanStep::End { position, truncation: Some(_) } => {
                Err(Failure::Corrupt { segment: base, position })
            }
        }
    }
}

impl Swap {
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
