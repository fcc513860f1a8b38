//! What becomes of bytes that are no right batch.
//!
//! | What was found | Behind it | Then |
//! | --- | --- | --- |
//! | a wrong CRC, every sector was written | right batches, or the next segment | it stays, and clients find it by its CRC, as with Kafka |
//! | no batch, every sector was written | the same | the segment is not served from there on; the log goes on behind it |
//! | the same, of a format of later versions | anything | nothing is changed, and the log is not opened |
//! | a torn batch, a hole | anything that was not promised | the log ends here |
//! | any of these, promised to be durable | the next segment | as in the second line |
//! | the same | nothing | nothing is changed, and the log is not opened |
//!
//! So what a power loss or a kill leaves is cut as ever, and a byte that went bad takes nothing with it,
//! whatever is known of the folder.

use millrace_io::DirEntry;

use crate::Offset;
use crate::log::Log;
use crate::recovery::scan::{Found, Scanner, Scope, TruncationReason};
use crate::recovery::state::{Failure, Recovery};
use crate::segment::{LOG_SUFFIX, parse_file_name};
use crate::sync::BACKGROUND_SYNC_BYTES;

/// Segments behind which there is as much as this were synced, even where no checkpoint says so: syncs
/// begin when half of it has gathered.
const UNSYNCED_BYTES_MAX: u64 = 2 * BACKGROUND_SYNC_BYTES;

/// What follows from the end of a segment's scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The scan goes on behind the bad bytes.
    ReadOn,
    /// A failed write's remains, of which nothing counts.
    Remains,
    /// They stay, and the next segment follows.
    Keep,
    /// The log ends before them.
    Truncation,
}

impl Log {
    /// Judges what a scan stopped at.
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
            self.quarantine(base, position, "a batch with a wrong offset");
            self.written = expected;
            return Ok(Verdict::ReadOn);
        }
        // What was promised lies at or above the log's start.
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
        self.quarantine(base, position, "no batch header");
        let length = recovery.lengths.iter().find(|(other, _)| *other == base);
        self.segments[recovery.index].bytes = length.map_or(position, |(_, length)| *length);
        self.written = self.written.max(next);
        Ok(Verdict::Keep)
    }

    fn has_bytes_behind(&self, index: usize) -> bool {
        self.segments[index + 1..].iter().any(|segment| segment.bytes > 0)
    }
}

impl Recovery {
    /// Takes for durable what must be, by what lies behind it.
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

    /// Notes a batch that stays although its CRC is wrong.
    pub(super) fn on_damaged(&mut self, offset: Offset) {
        self.report.damaged_batches += 1;
        self.report.damaged_from.get_or_insert(offset);
    }
}
