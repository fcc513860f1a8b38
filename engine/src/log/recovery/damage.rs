//! Handles data that is not a valid batch, as `Damage::verdict` decides.
//!
//! Clients detect a kept batch by its CRC. A quarantined segment is not served at the damage,
//! and the log continues after it.

use millrace_io::{DirEntry, Op};

use crate::Offset;
use crate::log::Log;
use crate::log::recovery::changes::logs;
use crate::log::recovery::decision::{Damage, Verdict};
use crate::log::recovery::scan::{ScannedBatch, TruncationReason};
use crate::log::recovery::state::{Contents, Failure, Progress, Recovery, Scan, Stage};
use crate::log::sync::BACKGROUND_SYNC_BYTES;

/// A segment followed by this much data must have been synced, even without a checkpoint, because
/// background syncs start at half this amount.
const UNSYNCED_BYTES_MAX: u64 = 2 * BACKGROUND_SYNC_BYTES;

/// Returns the offset below which the segments must have been synced, given the data after them.
pub(super) fn inferred_sync_point(entries: &[DirEntry]) -> Offset {
    let mut later_bytes = 0;
    for (base, length) in logs(entries).rev() {
        later_bytes += length;
        if later_bytes > UNSYNCED_BYTES_MAX {
            return base;
        }
    }
    Offset(0)
}

impl Scan {
    /// Collects the evidence about the data at which the scan has stopped.
    fn damage(&self, log: &Log, reason: TruncationReason, recovery_point: Offset) -> Damage {
        let scanner = &self.scanner;
        let next_base = log.segments.base_at(self.index + 1);
        Damage {
            reason,
            is_durable_batch: scanner.bad_batch(recovery_point).is_some(),
            is_surplus: next_base == Some(scanner.next_offset()),
            follows_jump: scanner.offset_jump().is_some(),
            // Only data at or above the log start offset has to be durable.
            was_durable: scanner.next_offset().max(log.offsets.log_start()) < recovery_point,
            is_torn: scanner.is_torn(),
            has_header: scanner.has_torn_header(),
            is_at_end: scanner.is_at_end(),
            is_searched: scanner.is_searched(),
            // Empty segments do not show that the log continued.
            continues_at: if log.segments.has_data_after(self.index) { next_base } else { None },
        }
    }
}

impl Recovery {
    /// Runs the verdict on the invalid data at `position`.
    pub(super) fn on_invalid_data<M>(
        &mut self,
        log: &mut Log,
        mut scan: Box<Scan>,
        position: u64,
        reason: TruncationReason,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let index = scan.index;
        let base = log.segments[index].base_offset;
        let valid_end = scan.scanner.next_offset();

        // A crash of the process leaves only an incomplete batch after the checkpoint.
        let scanned_from = self.scan_from(&scan.contents);
        self.evidence.has_mismatch |=
            reason != TruncationReason::Torn || valid_end < self.evidence.written;
        if self.scan_from(&scan.contents) < scanned_from {
            return self.restart_scan(log, scan.contents, ops);
        }

        // A complete batch without a hole was written, and its offsets must not be assigned again.
        let plan = self.evidence.plan();
        let was_written = reason == TruncationReason::Crc && !scan.scanner.is_torn();
        let recovery_point = if was_written { plan.recovery_point } else { plan.tears_from };

        match scan.damage(log, reason, recovery_point).verdict() {
            Verdict::KeepBatch => {
                let skipped = scan.scanner.skip_bad_batch(recovery_point);
                let (position, header) = skipped.expect("the evidence has this batch");
                let damaged = ScannedBatch {
                    header,
                    position,
                    bytes: None,
                    is_damaged: true,
                    gap_from: None,
                };
                self.on_batch(log, &mut scan.contents, index, &damaged);
                self.continue_scan(log, scan, ops)
            }
            Verdict::QuarantinePrevious => {
                let jump = scan.scanner.undo_offset_jump();
                let (position, expected) = jump.expect("the evidence has this jump");
                log.quarantine(base, position, "a batch with an invalid offset");
                log.offsets.restore_written(expected);
                self.continue_scan(log, scan, ops)
            }
            Verdict::Search(scope) => {
                scan.scanner.search(scope);
                self.continue_scan(log, scan, ops)
            }
            Verdict::Trim => {
                scan.trim_sealed(log, position, ops);
                self.next_segment(log, *scan, position, ops)
            }
            Verdict::KeepRest(next) => {
                scan.scanner.report_crc_mismatches(next, &mut |batch| {
                    self.on_batch(log, &mut scan.contents, index, &batch);
                });
                self.next_segment(log, *scan, position, ops)
            }
            Verdict::QuarantineRest(next) => {
                log.quarantine(base, position, "an invalid batch header");
                log.segments[index].bytes = scan.contents.file_length(base).unwrap_or(position);
                log.offsets.restore_written(log.offsets.written().max(next));
                self.next_segment(log, *scan, position, ops)
            }
            Verdict::Truncate if self.mark_recent_loss(log, index, base, ops) => {
                Ok(Stage::Draining)
            }
            Verdict::Truncate => self.discard_tail(log, *scan, position, reason, ops),
            Verdict::Refuse => Err(if let TruncationReason::Format(magic) = reason {
                Failure::Format { segment: base, position, magic }
            } else {
                Failure::Corrupt { segment: base, position }
            }),
        }
    }

    /// Scans again from an earlier offset, because the data that was skipped may have holes too.
    fn restart_scan<M>(
        &mut self,
        log: &mut Log,
        mut contents: Box<Contents>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        self.report.damaged_batches = 0;
        self.report.damaged_from = None;
        contents.snapshots.clone_from(&contents.all_snapshots);
        log.segments.close_files();
        self.choose_producers(log, contents, ops)
    }

    /// Records a batch that is kept despite a CRC mismatch.
    pub(super) fn on_damaged(&mut self, offset: Offset) {
        self.report.damaged_batches += 1;
        self.report.damaged_from.get_or_insert(offset);
    }
}
