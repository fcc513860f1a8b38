//! Finds the sealed segments that a partition directory has lost.
//!
//! Offsets alone cannot show a loss, because compaction leaves gaps too, and a topic that is no
//! longer compacted keeps them. The directory is therefore compared with the segments that the log
//! is known to have had. After a crash that list is a few seconds old, so a difference counts only
//! if neither retention nor compaction explains it. Both remove a segment's indexes and its
//! snapshot with it, and keep its name as `.log.deleted` for a while.
//!
//! `recovery/removed.rs` handles the loss of the last segments.

use std::collections::{BTreeMap, BTreeSet};

use crate::Offset;
use crate::batch::HEADER_BYTES;
use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint, find_segment};
use crate::segment::{
    LOG_SUFFIX, LOST_SUFFIX, OFFSET_INDEX_SUFFIX, SKIP_SUFFIX, SNAPSHOT_SUFFIX, TIME_INDEX_SUFFIX,
    parse_file_name,
};

/// The suffix of a segment that retention or compaction has deleted recently.
pub(crate) const DELETED_LOG_SUFFIX: &str = ".log.deleted";
/// A `.log.deleted` file that stays this long outlasts the checkpoint that lists its segment.
pub(crate) const DELETED_NAME_MS: u64 = 60_000;

/// The segments that a log is known to have had.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub(crate) segments: Vec<SegmentCheckpoint>,
    pub(crate) log_start: Offset,
    /// The end offset of the last segment.
    pub(crate) end: Offset,
    /// The records below this offset have survived any crash since.
    pub(crate) safe_end: Offset,
    /// Whether the log has changed no file since.
    pub(crate) is_exact: bool,
    /// Whether no reboot can have shortened the sealed segments after `safe_end` either.
    pub(crate) has_all_writes: bool,
    /// Whether each segment that compaction has merged since is still there as `.log.deleted`.
    pub(crate) has_deleted_names: bool,
}

/// When missing first segments are a loss. Otherwise the log starts after them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRule {
    /// The operator may remove them.
    Removable,
    /// They are lost if the inventory is exact or their indexes remain.
    Guarded,
    /// They are lost unless they are there as `.deleted`, which outlasts a checkpoint interval.
    Strict,
}

/// A sealed segment that lacks records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The segment's base offset.
    pub base: Offset,
    /// The base offset of the next segment.
    pub end: Offset,
    /// The length of the file, or 0 if it is missing.
    pub found_bytes: u64,
    /// The former length. If that is unknown, this leaves too little room for any record.
    pub expected_bytes: u64,
}

/// The lengths of a directory's segment files.
#[derive(Debug)]
pub struct SegmentFiles<'a>(BTreeMap<(&'a str, Offset), u64>);

impl<'a> SegmentFiles<'a> {
    /// Collects the segment files among these names and lengths.
    pub fn new(files: impl Iterator<Item = (&'a str, u64)>) -> Self {
        let parsed = files.filter_map(|(name, length)| {
            let (base, suffix) = parse_file_name(name)?;
            Some(((suffix, base), length))
        });
        Self(parsed.collect())
    }

    /// Returns the length of a file, if it exists.
    pub fn length(&self, base: Offset, suffix: &'a str) -> Option<u64> {
        self.0.get(&(suffix, base)).copied()
    }

    /// Returns the base offsets and lengths of the files with a suffix, from `start` on.
    pub fn list(
        &self,
        suffix: &'a str,
        start: Offset,
    ) -> impl DoubleEndedIterator<Item = (Offset, u64)> {
        let files = self.0.range((suffix, start)..=(suffix, Offset(i64::MAX)));
        files.map(|((_, base), length)| (*base, *length))
    }

    /// Whether a segment has no data although its indexes describe some.
    fn has_only_indexes(&self, base: Offset) -> bool {
        self.length(base, LOG_SUFFIX).unwrap_or(0) == 0
            && self.length(base, TIME_INDEX_SUFFIX).unwrap_or(0) > 0
            && self.length(base, OFFSET_INDEX_SUFFIX).is_some()
    }

    /// Whether a segment has the files that a roll syncs with the directory, besides its `.log`.
    /// A power loss can take the offset index, and the content of the time index.
    fn has_roll_files(&self, base: Offset) -> bool {
        self.length(base, TIME_INDEX_SUFFIX).is_some()
            && self.length(base, SNAPSHOT_SUFFIX).is_some()
    }
}

impl Inventory {
    /// Lists a checkpoint's segments. `is_exact` means that a clean shutdown wrote it.
    pub fn new(checkpoint: &PartitionCheckpoint, is_exact: bool) -> Self {
        Self {
            segments: checkpoint.segments.clone(),
            log_start: Offset(checkpoint.log_start),
            end: Offset(checkpoint.written.max(checkpoint.producers_offset)),
            safe_end: Offset(if is_exact { checkpoint.written } else { checkpoint.recovery_point }),
            is_exact,
            has_all_writes: false,
            has_deleted_names: false,
        }
    }

    /// Returns the offsets that a log which ends at `end` has lost there.
    pub fn missing_after(&self, end: Offset) -> Option<std::ops::Range<Offset>> {
        (end.max(self.log_start) < self.safe_end).then_some(end..self.safe_end)
    }

    pub(crate) fn segment(&self, base: Offset) -> Option<&SegmentCheckpoint> {
        find_segment(&self.segments, base)
    }

    fn next_base(&self, base: Offset) -> Option<Offset> {
        let index = self.segments.partition_point(|segment| segment.base_offset <= base.0);
        self.segments.get(index).map(|segment| Offset(segment.base_offset))
    }

    /// Returns how many bytes of a recorded segment would have survived a crash.
    fn safe_bytes(&self, base: Offset) -> Option<u64> {
        let recorded = self.segment(base)?;
        let recorded_end = self.next_base(base).unwrap_or(self.end);
        Some(if recorded_end <= self.safe_end { recorded.bytes } else { recorded.synced_bytes })
    }

    /// Returns whether a segment is recorded, and no crash can be the reason if it is empty.
    pub(crate) fn is_durable(&self, base: Offset) -> bool {
        let is_sealed = self.next_base(base).is_some_and(|end| end <= self.safe_end);
        self.safe_bytes(base).is_some_and(|bytes| bytes > 0 || is_sealed)
    }

    /// Whether the files are these segments, and not a copy that has other boundaries.
    fn describes(&self, files: &SegmentFiles<'_>) -> bool {
        let Some(first) = self.segments.first() else { return false };
        let logs = || files.list(LOG_SUFFIX, Offset(first.base_offset));
        let fits = |(base, length)| length <= self.segment(base).map_or(0, |segment| segment.bytes);

        let has_known_segment = logs().any(|(base, _)| self.segment(base).is_some());
        // The last recorded segment may have grown since, so only the earlier files must fit.
        has_known_segment && logs().filter(|(base, _)| self.next_base(*base).is_some()).all(fits)
    }

    /// Returns the segments that lack records and are followed by one that has some.
    pub fn losses(
        &self,
        files: &SegmentFiles<'_>,
        is_compacted: bool,
        start_rule: StartRule,
    ) -> Vec<Loss> {
        let all = |suffix| files.list(suffix, Offset(0));
        let Some((last, _)) = all(LOG_SUFFIX).rfind(|(_, length)| *length > 0) else {
            return Vec::new();
        };
        let first = all(LOG_SUFFIX).next().map_or(last, |(base, _)| base);
        let is_described = self.describes(files);

        // A segment may have existed if the inventory, a marker or an index names it.
        let recorded_bases = self.segments.iter().map(|segment| Offset(segment.base_offset));
        let named = all(LOST_SUFFIX).chain(all(TIME_INDEX_SUFFIX)).map(|(base, _)| base);
        let bases: BTreeSet<Offset> = recorded_bases.chain(named).collect();

        let comparison =
            Comparison { inventory: self, files, first, is_described, is_compacted, start_rule };
        bases.range(..last).filter_map(|base| comparison.loss_at(*base)).collect()
    }
}

/// The comparison of a directory with its inventory.
struct Comparison<'a> {
    inventory: &'a Inventory,
    files: &'a SegmentFiles<'a>,
    /// The base offset of the first `.log` file.
    first: Offset,
    /// Whether the files are the inventory's segments, and not a copy that has other boundaries.
    is_described: bool,
    is_compacted: bool,
    start_rule: StartRule,
}

impl Comparison<'_> {
    fn has_file(&self, base: Offset, suffix: &'static str) -> bool {
        self.files.length(base, suffix).is_some()
    }

    /// Returns what the sealed segment at `base` has lost, if anything.
    fn loss_at(&self, base: Offset) -> Option<Loss> {
        let found_bytes = self.files.length(base, LOG_SUFFIX).unwrap_or(0);
        let loss = if let Some(recorded) = self.inventory.segment(base)
            && let Some(end) = self.inventory.next_base(base)
        {
            Loss { base, end, found_bytes, expected_bytes: recorded.bytes }
        } else {
            // The segment was sealed after the inventory, so its final length is unknown.
            let (end, _) = self.files.list(LOG_SUFFIX, base.next()).next()?;
            Loss { base, end, found_bytes, expected_bytes: found_bytes + HEADER_BYTES as u64 }
        };

        let is_discarded = loss.end <= self.inventory.log_start
            || self.has_file(base, SKIP_SUFFIX)
            || self.has_file(base, DELETED_LOG_SUFFIX);
        if found_bytes >= loss.expected_bytes || is_discarded {
            return None;
        }

        let is_marked = self.has_file(base, LOST_SUFFIX) && base >= self.first;
        (is_marked || self.has_evidence_of(&loss)).then_some(loss)
    }

    /// Returns whether neither a crash, retention nor compaction explains the missing bytes.
    fn has_evidence_of(&self, loss: &Loss) -> bool {
        let is_at_start = loss.base <= self.first && loss.found_bytes == 0;
        if is_at_start && self.start_rule == StartRule::Removable {
            return false;
        }

        // No crash removes a file and keeps later ones. All other segments may be newer than the
        // inventory, so this does not depend on a comparison with them.
        let is_removed = !self.has_file(loss.base, LOG_SUFFIX);
        let was_listed = !self.inventory.is_exact && self.inventory.segment(loss.base).is_some();
        let leaves_names = self.start_rule == StartRule::Strict && !self.is_compacted;
        if is_at_start && is_removed && was_listed && leaves_names {
            return true;
        }

        let was_safe = self.was_safe(loss);
        // Retention may have deleted the first segments since an inexact inventory was taken.
        let is_conclusive =
            !is_at_start || self.inventory.is_exact || self.start_rule == StartRule::Strict;
        // Compaction may have changed the files since then too.
        let is_comparable = self.is_described && (self.inventory.is_exact || !self.is_compacted);
        if was_safe && is_comparable && is_conclusive {
            return true;
        }

        if self.is_compacted && !is_at_start && is_removed && self.was_not_merged(loss) {
            return true;
        }

        // Recovery finds other recent gaps by their offsets. A reboot may empty a file, but does
        // not remove it and keep its indexes, which are younger.
        let are_indexes_evidence = (is_removed && (is_at_start || self.is_compacted))
            || (self.is_compacted && self.inventory.has_all_writes);
        (was_safe || are_indexes_evidence) && self.files.has_only_indexes(loss.base)
    }

    /// Returns whether a segment whose `.log` file is gone cannot be part of an earlier one now.
    fn was_not_merged(&self, loss: &Loss) -> bool {
        // Compaction removes all files of a segment that it merges.
        if self.files.has_roll_files(loss.base) {
            return true;
        }

        // A merge leaves a `.log.deleted` file, removes the snapshot and rewrites the preceding
        // segment. One sign against it is not enough: the checkpoint may be outdated, a crash may
        // have left the snapshot, and records of one size often give the same length again.
        let signs = [
            self.inventory.has_deleted_names,
            self.has_file(loss.base, SNAPSHOT_SUFFIX),
            self.follows_recorded_length(loss.base),
        ];
        let sign_count = signs.into_iter().filter(|sign| *sign).count();
        sign_count >= 2 && self.is_described && self.was_safe(loss)
    }

    /// Returns whether the last `.log` file before `base` has the length that the inventory records.
    fn follows_recorded_length(&self, base: Offset) -> bool {
        let mut earlier = self.files.0.range((LOG_SUFFIX, Offset(0))..(LOG_SUFFIX, base));
        earlier.next_back().is_some_and(|((_, previous), length)| {
            self.inventory.segment(*previous).is_some_and(|recorded| recorded.bytes == *length)
        })
    }

    /// Returns whether some of the missing bytes would have survived a crash.
    fn was_safe(&self, loss: &Loss) -> bool {
        let inventory = self.inventory;
        let Some(safe_bytes) = inventory.safe_bytes(loss.base) else {
            // Without any recorded segment, only the offsets show what was durable.
            return inventory.segments.is_empty() && loss.end <= inventory.safe_end;
        };
        loss.found_bytes < safe_bytes
    }
}
