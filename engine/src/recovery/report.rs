//! What opening a log came to, and what of it people should know.

use crate::Offset;
use crate::recovery::scan::TruncationReason;

/// What opening a log came to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Where the log starts.
    pub log_start: Offset,
    /// Where the log ends.
    pub log_end: Offset,
    /// Bytes read and checked.
    pub scanned_bytes: u64,
    /// Batches found whole.
    pub scanned_batches: u64,
    /// What was cut off the end, if anything was.
    pub truncation: Option<TailTruncated>,
    /// Segments behind the cut that went with it.
    pub dropped_segments: u32,
    /// Leftovers (`.deleted`, `.cleaned`) that were removed.
    pub orphan_files: u32,
    /// Records from here to the recovery point were promised to be durable and are gone.
    pub missing_from: Option<Offset>,
    /// The segments with these offsets were removed. The log continues after them.
    pub skipped: Option<std::ops::Range<Offset>>,
    /// The folder was not there: whatever the log held is gone, or it never held anything.
    pub is_directory_missing: bool,
    /// Batches with a wrong CRC that stay where they are: right ones follow them.
    pub damaged_batches: u32,
    /// Base offset of the first of them.
    pub damaged_from: Option<Offset>,
    /// Somebody changed the folder since the last process had it; the log is what is there now.
    pub change: Option<DirectoryChange>,
}

/// A tail that was cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TailTruncated {
    /// Base offset of the segment.
    pub segment: Offset,
    /// New length of its file, bytes.
    pub position: u64,
    /// Bytes cut off, those of dropped segments included.
    pub bytes: u64,
    /// Records that are known to have been among them; there may have been more.
    pub records: u64,
    /// Why the batch there does not count.
    pub reason: TruncationReason,
}

impl RecoveryReport {
    /// What an operator should read in the log of the process, a line each.
    pub fn remarks(&self) -> Vec<String> {
        let mut lines = Vec::new();
        let (start, end) = (self.log_start, self.log_end);
        if let Some(change) = self.change.filter(|_| self.skipped.is_none()) {
            lines.push(format!(
                "its folder was changed while no broker had it open (segments: {change}); the log is \
                 what is there, offsets {start} to {end}"
            ));
        }
        if let Some(std::ops::Range { start, end }) = &self.skipped {
            lines.push(format!(
                "the last segments, from offset {start}, were removed; the log continues at offset \
                 {end}, so that no offset is assigned twice"
            ));
        }
        if let Some(truncation) = &self.truncation {
            let segment = truncation.segment;
            let records = match truncation.records {
                0 => "no record that continues the log among them".to_owned(),
                1 => "at least 1 record among them".to_owned(),
                count => format!("at least {count} records among them"),
            };
            lines.push(format!(
                "cut {} bytes behind offset {end} in segment {segment}, {records}: {}",
                truncation.bytes, truncation.reason
            ));
        }
        if let Some(from) = self.missing_from {
            lines.push(format!(
                "records from offset {from} on were stored for good and are not there any more"
            ));
        }
        if let Some(from) = self.damaged_from {
            let count = self.damaged_batches;
            let batches =
                if count == 1 { "1 batch".to_owned() } else { format!("{count} batches") };
            lines.push(format!(
                "{batches} with a wrong CRC, from offset {from} on: nothing was cut, and consumers are \
                 told when they read there"
            ));
        }
        lines
    }
}

impl std::fmt::Display for TruncationReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Torn => "the last batch was not written as a whole",
            Self::Blank => "zeros, which were reserved and never written",
            Self::Crc => "a batch with a wrong CRC, and nothing behind it",
            Self::Header => "no batch",
            Self::Format(_) => "a batch of an unknown format",
            Self::Order => "a batch that does not follow the one before it",
            Self::Gap => "what lay before the next segment did not reach the disk",
            Self::Requested => "the leader has not got it",
        })
    }
}

/// What somebody did to a log's folder while no broker had it open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryChange {
    /// Segments that are gone.
    pub missing: u32,
    /// Segments of another length.
    pub resized: u32,
    /// Segments that were not there.
    pub added: u32,
    /// Base offset of the first of them.
    pub first: Offset,
}

impl DirectoryChange {
    pub(crate) fn note(&mut self, base: Offset, count: impl FnOnce(&mut Self) -> &mut u32) {
        let is_first = *self == Self::default();
        self.first = if is_first { base } else { self.first.min(base) };
        *count(self) += 1;
    }
}

impl std::fmt::Display for DirectoryChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut separator = "";
        for (count, what) in
            [(self.missing, "missing"), (self.resized, "of another length"), (self.added, "new")]
        {
            if count > 0 {
                write!(f, "{separator}{count} {what}")?;
                separator = ", ";
            }
        }
        write!(f, ", the first at offset {}", self.first)
    }
}
