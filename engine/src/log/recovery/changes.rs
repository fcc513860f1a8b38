//! Checks that a partition directory still matches its checkpoint, and handles differences.
//!
//! A clean shutdown leaves a checkpoint that fully describes the log. However, operators also
//! change directories: they delete old segments, restore copies and move files. Every startup
//! therefore lists each directory, at one operation per log, and compares segment names and
//! lengths. If they differ, the log is recovered from the directory.
//!
//! - If the last segment is unchanged, the checkpoint's end offset, producer state and synced range
//!   still apply.
//! - If the last segment differs, none of those apply, and recovery scans for the end.
//! - In both cases, a log start offset inside a segment still applies, so that deleted records do
//!   not reappear.

use millrace_io::DirEntry;

use crate::Offset;
use crate::checkpoint::PartitionCheckpoint;
use crate::log::recovery::decision::Shutdown;
use crate::log::recovery::report::{DirectoryChange, SegmentChange};
use crate::log::recovery::state::Recovery;
use crate::segment::{LOG_SUFFIX, SWAP_SUFFIX, parse_file_name};

/// Compares a directory with a clean shutdown's checkpoint. Returns `None` if they match.
pub(super) fn change_since(
    checkpoint: &PartitionCheckpoint,
    entries: &[DirEntry],
) -> Option<DirectoryChange> {
    let mut change = DirectoryChange::default();
    let mut expected = checkpoint.segments.iter().peekable();
    for (base, length) in logs(entries) {
        while let Some(missing) = expected.next_if(|segment| segment.base_offset < base.0) {
            change.add(Offset(missing.base_offset), SegmentChange::Missing);
        }
        match expected.next_if(|segment| segment.base_offset == base.0) {
            Some(segment) if segment.bytes == length => {}
            Some(_) => change.add(base, SegmentChange::Resized),
            None => change.add(base, SegmentChange::Added),
        }
    }

    // An empty last segment may never have had a file.
    for missing in expected.filter(|segment| segment.bytes > 0) {
        change.add(Offset(missing.base_offset), SegmentChange::Missing);
    }
    (change != DirectoryChange::default()).then_some(change)
}

/// Returns whether a compaction swap is unfinished, which never follows a clean shutdown.
pub(super) fn has_swap(entries: &[DirEntry]) -> bool {
    entries.iter().any(|entry| entry.name.ends_with(SWAP_SUFFIX))
}

/// Returns the base offset and length of each `.log` file, in ascending order.
pub(super) fn logs(entries: &[DirEntry]) -> impl DoubleEndedIterator<Item = (Offset, u64)> {
    entries.iter().filter(|entry| !entry.is_dir).filter_map(|entry| {
        let (base, suffix) = parse_file_name(&entry.name)?;
        (suffix == LOG_SUFFIX).then_some((base, entry.length))
    })
}

impl Recovery {
    /// Handles a directory that was modified since the last clean shutdown.
    pub(super) fn on_changed(&mut self, change: DirectoryChange, entries: &[DirEntry]) {
        self.report.change = Some(change);
        self.opening.is_clean = false;

        let Some(checkpoint) = &self.opening.checkpoint else { return };
        let last = checkpoint.segments.last().map(|last| (Offset(last.base_offset), last.bytes));
        // The checkpoint's end offset is still valid if the last segment is unchanged.
        self.evidence.shutdown = if logs(entries).next_back() == last {
            Shutdown::OlderSegmentsChanged
        } else {
            Shutdown::EndChanged(self.forget_end(entries))
        };
        self.forget_start(entries);
    }

    /// Detects a modified directory after a crash, and then discards the checkpoint's offsets. If
    /// the log ends earlier than the checkpoint guarantees, a copy was restored or files were
    /// truncated or removed.
    pub(super) fn detect_shortened_log(&mut self, entries: &[DirEntry]) {
        let Some(checkpoint) = &self.opening.checkpoint else { return };
        let Some(last) = checkpoint.segments.last().filter(|last| last.bytes > 0) else { return };
        // Unsynced bytes are guaranteed only within one boot, and only if no fsync may have failed.
        let expected_bytes = if self.opening.is_same_boot && !self.evidence.is_sync_pending {
            last.bytes
        } else if checkpoint.recovery_point > last.base_offset {
            last.synced_bytes
        } else {
            return;
        };

        let base = Offset(last.base_offset);
        let last_file = logs(entries).next_back();
        let has_expected_data = last_file.is_some_and(|(last_base, length)| {
            last_base > base || (last_base == base && length >= expected_bytes)
        });
        if has_expected_data {
            return;
        }

        let mut change = DirectoryChange::default();
        if last_file.is_some_and(|(last_base, _)| last_base == base) {
            change.add(base, SegmentChange::Resized);
        } else {
            change.add(base, SegmentChange::Missing);
        }
        self.report.change = Some(change);

        self.evidence.shortened_to = Some(self.forget_end(entries));
        self.forget_start(entries);
    }

    /// Discards the checkpoint's view of the log's end. Returns the last segment with data, which
    /// must be scanned because a copy may have been taken during a write.
    fn forget_end(&mut self, entries: &[DirEntry]) -> Offset {
        if let Some(checkpoint) = &mut self.opening.checkpoint {
            // This marks the checkpoint's producer state as unusable.
            checkpoint.producers_offset = -1;
        }
        logs(entries).rfind(|(_, length)| *length > 0).map_or(Offset(0), |(base, _)| base)
    }

    /// Discards a log start offset that retention set, because an older segment may have been
    /// restored. A start offset inside a segment was requested explicitly, and is kept.
    fn forget_start(&mut self, entries: &[DirEntry]) {
        let Some(checkpoint) = &mut self.opening.checkpoint else { return };
        let first = checkpoint.segments.first().map_or(0, |first| first.base_offset);
        // If no data is left, the start offset is kept so that deleted offsets are not reused.
        let has_data = logs(entries).any(|(_, length)| length > 0);
        if has_data && checkpoint.log_start <= first && !self.is_tiered {
            checkpoint.log_start = 0;
            self.opening.log_start = Offset(0);
        }
    }
}
