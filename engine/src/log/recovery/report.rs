//! The result of opening a log, and the messages that describe it to the operator.

use millrace_io::IoError;

use crate::Offset;
use crate::inventory::Loss;
use crate::log::recovery::scan::TruncationReason;
use crate::wal::replay::Replayed;

/// The result of opening a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// The log start offset after recovery.
    pub log_start: Offset,
    /// The log end offset after recovery.
    pub log_end: Offset,
    /// The number of bytes that were read and verified.
    pub scanned_bytes: u64,
    /// The number of complete batches that were found.
    pub scanned_batches: u64,
    /// The truncation of the log's tail, if there was one.
    pub truncation: Option<TailTruncated>,
    /// The number of segments that were deleted after the truncation point.
    pub dropped_segments: u32,
    /// The number of leftover files (`.deleted`, `.cleaned`) that were removed.
    pub orphan_files: u32,
    /// The records from this offset to the recovery point were reported durable but are missing.
    pub missing_from: Option<Offset>,
    /// The segments with these offsets were removed. The log continues after them.
    pub skipped: Option<std::ops::Range<Offset>>,
    /// The sealed segments that lack records, and are quarantined.
    pub losses: Vec<Loss>,
    /// Whether the directory was missing, so that the log either was lost or never had data.
    pub is_directory_missing: bool,
    /// The number of batches with a CRC mismatch that were kept because valid batches follow them.
    pub damaged_batches: u32,
    /// The base offset of the first such batch.
    pub damaged_from: Option<Offset>,
    /// External changes to the directory since the last process used it, which the log now
    /// reflects.
    pub change: Option<DirectoryChange>,
    /// The result of replaying the log's entries in write-ahead logs.
    pub replayed: Replayed,
    /// The names of the files that keep valid batches of the truncated tail.
    pub discarded_files: Vec<String>,
    /// The error that prevented such a file, if any.
    pub discard_error: Option<IoError>,
}

/// A truncation of the log's tail during recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailTruncated {
    /// Base offset of the segment.
    pub segment: Offset,
    /// The new length of the segment file in bytes.
    pub position: u64,
    /// The number of bytes removed, including those of deleted segments.
    pub bytes: u64,
    /// A lower bound on the number of records removed.
    pub records: u64,
    /// The reason that the batch at the truncation point was rejected.
    pub reason: TruncationReason,
}

impl RecoveryReport {
    /// Returns the lines that the broker should log for the operator.
    pub fn messages(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let start = self.log_start;
        let end = self.log_end;

        if let Some(offset) = self.replayed.foreign_from {
            lines.push(format!(
                "the log differs from the write-ahead log from offset {offset} on and keeps its \
                 own records; another program may have written to it since the crash"
            ));
        }

        if let Some(change) = self.change
            && self.skipped.is_none()
        {
            lines.push(format!(
                "the partition directory was changed while no broker had it open (segments: \
                 {change}); the log now has offsets {start} to {end}"
            ));
        }

        if let Some(std::ops::Range { start, end }) = &self.skipped {
            lines.push(format!(
                "the last segments, from offset {start}, were removed; the log continues at offset \
                 {end}, so that no offset is assigned twice"
            ));
        }

        for Loss { base, end, .. } in &self.losses {
            lines.push(format!(
                "records between offsets {base} and {end} are missing from the disk; reads fail \
                 there until they are repaired or given up"
            ));
        }

        if let Some(truncation) = &self.truncation {
            let segment = truncation.segment;
            let records = match truncation.records {
                0 => "with no known records".to_owned(),
                1 => "with at least 1 record".to_owned(),
                count => format!("with at least {count} records"),
            };
            lines.push(format!(
                "truncated {} bytes at offset {end} in segment {segment}, {records}: {}",
                truncation.bytes, truncation.reason
            ));
        }

        if let Some(name) = self.discarded_files.first() {
            lines.push(format!(
                "valid batches after the truncation were set aside in {} file(s) in the partition \
                 directory, such as {name}; copy them if they are needed, because they expire",
                self.discarded_files.len()
            ));
        }
        if let Some(error) = self.discard_error {
            lines.push(format!("the truncated data could not all be set aside: {error}"));
        }

        if let Some(from) = self.missing_from {
            lines.push(format!("records from offset {from} on were durable but are now missing"));
        }

        if let Some(from) = self.damaged_from {
            let count = self.damaged_batches;
            let batches =
                if count == 1 { "1 batch".to_owned() } else { format!("{count} batches") };
            lines.push(format!(
                "{batches} with a CRC mismatch, from offset {from} on: nothing was truncated, \
                 and consumers get an error when they read there"
            ));
        }
        lines
    }
}

impl std::fmt::Display for TruncationReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Torn => "the last batch was only partly written",
            Self::Blank => "the data is preallocated space that was never written",
            Self::Crc => "the last batch has a CRC mismatch",
            Self::Header => "the batch header is invalid",
            Self::Format(_) => "a batch has an unknown format",
            Self::Order => "a batch's offset is out of order",
            Self::Gap => "the data before the next segment did not reach the disk",
            Self::Requested => "the leader does not have these records",
        })
    }
}

/// The changes made to a partition directory while no broker had it open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryChange {
    /// The number of segments that were removed.
    pub missing: u32,
    /// The number of segments whose length changed.
    pub resized: u32,
    /// The number of segments that were added.
    pub added: u32,
    /// The base offset of the first affected segment.
    pub first: Offset,
}

/// How a segment differs from its checkpoint.
#[derive(Clone, Copy, Debug)]
pub(super) enum SegmentChange {
    Missing,
    Resized,
    Added,
}

impl DirectoryChange {
    pub(super) fn add(&mut self, base: Offset, change: SegmentChange) {
        let is_first = *self == Self::default();
        self.first = if is_first { base } else { self.first.min(base) };

        match change {
            SegmentChange::Missing => self.missing += 1,
            SegmentChange::Resized => self.resized += 1,
            SegmentChange::Added => self.added += 1,
        }
    }
}

impl std::fmt::Display for DirectoryChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut separator = "";
        for (count, label) in
            [(self.missing, "missing"), (self.resized, "resized"), (self.added, "new")]
        {
            if count > 0 {
                write!(f, "{separator}{count} {label}")?;
                separator = ", ";
            }
        }
        write!(f, ", the first at offset {}", self.first)
    }
}
