//! Whether a folder still is what the checkpoint describes, and what counts where it is not.
//!
//! A clean stop leaves a checkpoint that says all there is to know of a log. But people are at folders,
//! too: they remove old segments to free a disk, put a copy back, move files. So the folder is listed
//! at every start, which costs one operation for each log, and the names and lengths of its segments
//! are compared. Where they are others, the folder is right: the log is opened from it.
//!
//! ```text
//!  what was found                     what still counts of the checkpoint
//!  ─────────────────────────────────────────────────────────────────────────────────────────
//!  the last segment is as it was      where the log ends, its producers, what was synced
//!  another one is the last            nothing of that: the end is looked for
//!  either                             a log start that lies within a segment: records that
//!                                     somebody had deleted do not come back
//! ```

use millrace_io::DirEntry;

use crate::Offset;
use crate::checkpoint::PartitionCheckpoint;
use crate::recovery::report::DirectoryChange;
use crate::recovery::state::Recovery;
use crate::segment::{LOG_SUFFIX, SWAP_SUFFIX, parse_file_name};

/// What differs between a folder and the checkpoint of a clean stop; `None` if nothing does.
pub(super) fn change_since(
    checkpoint: &PartitionCheckpoint,
    entries: &[DirEntry],
) -> Option<DirectoryChange> {
    let mut change = DirectoryChange::default();
    let mut known = checkpoint.segments.iter().peekable();
    for (base, length) in logs(entries) {
        while let Some(gone) = known.next_if(|segment| segment.base_offset < base.0) {
            if gone.bytes > 0 {
                change.note(Offset(gone.base_offset), |change| &mut change.missing);
            }
        }
        match known.next_if(|segment| segment.base_offset == base.0) {
            Some(segment) if segment.bytes == length => {}
            Some(_) => change.note(base, |change| &mut change.resized),
            None => change.note(base, |change| &mut change.added),
        }
    }
    for gone in known.filter(|segment| segment.bytes > 0) {
        change.note(Offset(gone.base_offset), |change| &mut change.missing);
    }
    (change != DirectoryChange::default()).then_some(change)
}

/// True if a compaction was not finished: no clean stop leaves that.
pub(super) fn has_swap(entries: &[DirEntry]) -> bool {
    entries.iter().any(|entry| entry.name.ends_with(SWAP_SUFFIX))
}

/// Base offset and length of each `.log`, ascending.
pub(super) fn logs(entries: &[DirEntry]) -> impl DoubleEndedIterator<Item = (Offset, u64)> {
    entries.iter().filter(|entry| !entry.is_dir).filter_map(|entry| {
        let (base, suffix) = parse_file_name(&entry.name)?;
        (suffix == LOG_SUFFIX).then_some((base, entry.length))
    })
}

impl Recovery {
    /// Somebody was at the folder since the last clean stop.
    pub(super) fn on_changed(&mut self, change: DirectoryChange, entries: &[DirEntry]) {
        self.report.change = Some(change);
        self.opening.is_clean = false;
        self.rewrites = false;
        let Some(checkpoint) = &self.opening.checkpoint else { return };
        let last = checkpoint.segments.last().map(|last| (Offset(last.base_offset), last.bytes));
        if logs(entries).next_back() == last {
            self.point = Offset(checkpoint.written);
        } else {
            self.forget_end(entries);
        }
        self.forget_start(entries);
    }

    /// After a kill the folder has all that the checkpoint tells of, and more. One that ends before
    /// is another one: a copy that was put back, or files that somebody cut or removed.
    pub(super) fn maybe_doubt(&mut self, entries: &[DirEntry]) {
        let Some(checkpoint) = &self.opening.checkpoint else { return };
        let Some(last) = checkpoint.segments.last().filter(|last| last.bytes > 0) else { return };
        let promised = if self.opening.is_same_boot && !self.is_sync_pending {
            last.bytes
        } else if checkpoint.recovery_point > last.base_offset {
            last.synced_bytes
        } else {
            return;
        };
        let (base, end) = (Offset(last.base_offset), logs(entries).next_back());
        if end.is_some_and(|(found, length)| found > base || found == base && length >= promised) {
            return;
        }
        let mut change = DirectoryChange::default();
        if end.is_some_and(|(found, _)| found == base) {
            change.note(base, |change| &mut change.resized);
        } else {
            change.note(base, |change| &mut change.missing);
        }
        self.report.change = Some(change);
        self.forget_end(entries);
        self.forget_start(entries);
    }

    /// The end of the log is another one than the checkpoint's. All but the last segment is taken for
    /// whole; the copy may have been made in the middle of a write.
    fn forget_end(&mut self, entries: &[DirEntry]) {
        let last = logs(entries).rfind(|(_, length)| *length > 0);
        self.point = last.map_or(Offset(0), |(base, _)| base);
        self.durable = Offset(0);
        if let Some(checkpoint) = &mut self.opening.checkpoint {
            checkpoint.producers_offset = -1;
        }
    }

    /// A log start that retention moved is that of the first segment, which may be an older one now.
    /// One within a segment was asked for: what lies below it was deleted, and stays so.
    fn forget_start(&mut self, entries: &[DirEntry]) {
        let Some(checkpoint) = &mut self.opening.checkpoint else { return };
        let first = checkpoint.segments.first().map_or(0, |first| first.base_offset);
        // Where nothing is left the log goes on at its start: no deleted offset is given out again.
        let is_left = logs(entries).any(|(_, length)| length > 0);
        if is_left && checkpoint.log_start <= first {
            checkpoint.log_start = 0;
            self.opening.log_start = Offset(0);
        }
    }
}
