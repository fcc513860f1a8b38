//! Decides how recovery handles data that is not a valid batch.
//!
//! | Finding | Followed by | Result |
//! | --- | --- | --- |
//! | CRC mismatch, all sectors written | valid batches or a segment | kept, as in Kafka |
//! | invalid header, all sectors written | valid batches or a segment | quarantined |
//! | a future batch format | anything | the log is not opened |
//! | a torn batch or a hole | data not reported durable | truncated |
//! | any damage to durable data | another segment | quarantined |
//! | any damage to durable data | nothing | the log is not opened |
//!
//! Clients detect a kept batch by its CRC. A quarantined segment is not served at the damage,
//! and the log continues after it. A log that is not opened is left unchanged.
//!
//! The remains of a power loss or a crash are thus truncated, while later corruption never causes
//! other data to be deleted, whatever is known about the directory.

use millrace_io::DirEntry;

use crate::Offset;
use crate::log::Log;
use crate::log::recovery::scan::{ScannedBatch, Scanner, Scope, TruncationReason};
use crate::log::recovery::state::{Failure, Recovery};
use crate::log::sync::BACKGROUND_SYNC_BYTES;
use crate::segment::{LOG_SUFFIX, parse_file_name};

/// A segment followed by this much data must have been synced, even without a checkpoint, because
/// background syncs start at half this amount.
const UNSYNCED_BYTES_MAX: u64 = 2 * BACKGROUND_SYNC_BYTES;

/// The action to take where a segment scan stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The scan continues after the invalid data.
    Resume,
    /// The data is left over from a failed write and is discarded.
    Leftover,
    /// The invalid data is kept, and recovery continues with the next segment.
    Keep,
    /// The log is truncated before the invalid data.
    Truncation,
}

impl Recovery {
    /// Decides how to handle the data at which a scan stopped.
    pub(super) fn evaluate_stop(
        &mut self,
        log: &mut Log,
        position: u64,
        reason: TruncationReason,
    ) -> Result<Verdict, Failure> {
        let Some(mut scanner) = self.scanner.take() else { return Ok(Verdict::Truncation) };
        let verdict = self.evaluate_invalid_data(log, &mut scanner, position, reason);
        self.scanner = Some(scanner);
        verdict
    }

    /// Applies the table in the module documentation to the invalid data at `position`.
    fn evaluate_invalid_data(
        &mut self,
        log: &mut Log,
        scanner: &mut Scanner,
        position: u64,
        reason: TruncationReason,
    ) -> Result<Verdict, Failure> {
        let base = log.segments[self.index].base_offset;
        let next_base = log.segments.base_at(self.index + 1);
        let valid_end = scanner.next_offset();

        // A batch with a CRC mismatch below the recovery point is kept.
        if let Some((position, header)) = scanner.skip_bad_batch(self.recovery_point) {
            let damaged =
                ScannedBatch { header, position, bytes: None, is_damaged: true, gap_from: None };
            self.on_batch(log, &damaged);
            return Ok(Verdict::Resume);
        }
        // The next segment continues after the last valid batch, so no record is missing.
        if next_base == Some(valid_end) {
            return Ok(Verdict::Leftover);
        }
        if let Some((position, expected)) = scanner.undo_offset_jump() {
            log.quarantine(base, position, "a batch with an invalid offset");
            log.offsets.restore_written(expected);
            return Ok(Verdict::Resume);
        }

        // Only data at or above the log start offset has to be durable.
        let was_durable =
            valid_end < self.recovery_point && log.offsets.log_start() < self.recovery_point;
        if !was_durable && scanner.is_torn() {
            // A corrupt length field also makes a batch seem torn, so its real end is searched for.
            let is_searching = scanner.search(Scope::WholeBatch);
            return Ok(if is_searching { Verdict::Resume } else { Verdict::Truncation });
        }

        // Empty segments do not show that the log continued.
        let next_base = if log.segments.has_data_after(self.index) { next_base } else { None };
        // CRC mismatches at the end of the file are kept only if the log continued after them.
        if !was_durable && reason == TruncationReason::Crc && scanner.is_at_end() {
            let Some(next_base) = next_base else { return Ok(Verdict::Truncation) };
            scanner.report_crc_mismatches(next_base, &mut |batch| self.on_batch(log, &batch));
            return Ok(Verdict::Keep);
        }

        // A position is searched only once. If that finds no batch, the scan stops here again and
        // the cases below apply.
        if scanner.search(if was_durable { Scope::All } else { Scope::UntilHole }) {
            return Ok(Verdict::Resume);
        }

        if let TruncationReason::Format(magic) = reason {
            return Err(Failure::Format { segment: base, position, magic });
        }
        let Some(next_base) = next_base else {
            let corrupt = Failure::Corrupt { segment: base, position };
            return if was_durable { Err(corrupt) } else { Ok(Verdict::Truncation) };
        };

        log.quarantine(base, position, "an invalid batch header");
        log.segments[self.index].bytes = self.file_length(base).unwrap_or(position);
        log.offsets.restore_written(log.offsets.written().max(next_base));
        Ok(Verdict::Keep)
    }

    /// Raises the recovery point past segments that must have been synced, given the data after
    /// them. `entries` is sorted by name, so the loop visits the newest segment first.
    pub(super) fn infer_point(&mut self, entries: &[DirEntry]) {
        let mut later_bytes = 0;
        for entry in entries.iter().rev().filter(|entry| !entry.is_dir) {
            let Some((base, LOG_SUFFIX)) = parse_file_name(&entry.name) else { continue };
            later_bytes += entry.length;
            if later_bytes > UNSYNCED_BYTES_MAX {
                self.recovery_point = self.recovery_point.max(base);
                return;
            }
        }
    }

    /// Records a batch that is kept despite a CRC mismatch.
    pub(super) fn on_damaged(&mut self, offset: Offset) {
        self.report.damaged_batches += 1;
        self.report.damaged_from.get_or_insert(offset);
    }
}
