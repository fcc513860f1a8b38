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
use crate::recovery::scan::{Found, Scanner, Scope, TruncationReason};
use crate::recovery::state::{Failure, Recovery};
use crate::segment::{LOG_SUFFIX, parse_file_name};
use crate::sync::BACKGROUND_SYNC_BYTES;

/// A segment followed by this much data must have been synced, even without a checkpoint, because
/// background syncs start at half this amount.
const UNSYNCED_BYTES_MAX: u64 = 2 * BACKGROUND_SYNC_BYTES;

/// The action to take where a segment scan stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The scan continues after the invalid data.
    ReadOn,
    /// The data is left over from a failed write and is discarded.
    Remains,
    /// The invalid data is kept, and recovery continues with the next segment.
    Keep,
    /// The log is truncated before the invalid data.
    Truncation,
}

impl Log {
    /// Decides how to handle the data at which a scan stopped.
    pub(super) fn judge_end(
        &mut self,
        recovery: &mut Recovery,
        position: u64,
        reason: TruncationReason,
    ) -> Result<Verdict, Failure> {
        let Some(mut scanner) = recovery.scanner.take() else { return Ok(Verdict::Truncation) };
        let verdict = self.judge_scan(recovery, &mut scanner, (position, reason));
        recovery.scanner = Some(scanner);
        verdict
    }

    fn judge_scan(
        &mut self,
        recovery: &mut Recovery,
        scanner: &mut Scanner,
        (position, reason): (u64, TruncationReason),
    ) -> Result<Verdict, Failure> {
        let base = self.segments[recovery.index].base_offset;
        let next = self.segments.get(recovery.index + 1).map(|next| next.base_offset);
        let end = scanner.next_offset();
        if let Some((position, header)) = scanner.skip_bad_batch(recovery.point) {
            let damaged = Found { header, position, bytes: None, is_damaged: true, gap_from: None };
            self.on_found(recovery, &damaged);
            return Ok(Verdict::ReadOn);
        }
        if next == Some(end) {
            return Ok(Verdict::Remains);
        }
        if let Some((position, expected)) = scanner.take_jump_back() {
            self.quarantine(base, position, "a batch with an invalid offset");
            self.written = expected;
            return Ok(Verdict::ReadOn);
        }
        // Only data at or above the log start offset has to be durable.
        let is_promised = end < recovery.point && self.log_start < recovery.point;
        if !is_promised && scanner.is_torn() {
            let is_sought = scanner.search(Scope::WholeBatch);
            return Ok(if is_sought { Verdict::ReadOn } else { Verdict::Truncation });
        }
        let next = next.filter(|_| self.has_bytes_behind(recovery.index));
        if !is_promised && reason == TruncationReason::Crc && scanner.is_at_end() {
            let Some(next) = next else { return Ok(Verdict::Truncation) };
            scanner.report_doubted(next, &mut |found| self.on_found(recovery, &found));
            return Ok(Verdict::Keep);
        }
        if scanner.search(if is_promised { Scope::All } else { Scope::UntilHole }) {
            return Ok(Verdict::ReadOn);
        }
        if let TruncationReason::Format(magic) = reason {
            return Err(Failure::Format { segment: base, position, magic });
        }
        let Some(next) = next else {
            let corrupt = Failure::Corrupt { segment: base, position };
            return if is_promised { Err(corrupt) } else { Ok(Verdict::Truncation) };
        };
        self.quarantine(base, position, "an invalid batch header");
        let length = recovery.lengths.iter().find(|(other, _)| *other == base);
        self.segments[recovery.index].bytes = length.map_or(position, |(_, length)| *length);
        self.written = self.written.max(next);
        Ok(Verdict::Keep)
    }

    pub(super) fn has_bytes_behind(&self, index: usize) -> bool {
        self.segments[index + 1..].iter().any(|segment| segment.bytes > 0)
    }
}

impl Recovery {
    /// Raises the recovery point past segments that must be synced, given the data after them.
    pub(super) fn infer_point(&mut self, entries: &[DirEntry]) {
        let mut behind = 0;
        for entry in entries.iter().rev().filter(|entry| !entry.is_dir) {
            let Some((base, LOG_SUFFIX)) = parse_file_name(&entry.name) else { continue };
            behind += entry.length;
            if behind > UNSYNCED_BYTES_MAX {
                self.point = self.point.max(base);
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
