//! Finds the segments in a partition directory and removes leftover files.

use millrace_io::{DirEntry, IoError, IoErrorKind, Now, Op};

use crate::Offset;
use crate::checkpoint_file::LEADER_EPOCH_FILE;
use crate::index::{OffsetIndex, TimeIndex};
use crate::log::Log;
use crate::partition_metadata::PARTITION_METADATA_FILE;
use crate::recovery::removed::check_not_missing;
use crate::recovery::state::{Failure, Progress, Recovery, Step};
use crate::recovery::{INDEXED_FROM_BYTES, SMALL_FILE_BYTES_MAX};
use crate::segment::{
    CLEANED_SUFFIX, DELETED_SUFFIX, IndexBytes, LOG_SUFFIX, OFFSET_INDEX_SUFFIX, SNAPSHOT_SUFFIX,
    SYNC_PENDING_FILE, Segment, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX, file_name, parse_file_name,
};
use crate::sync::pass::Mark;
use crate::txn_index::{self, AbortedTxns};
use crate::wires::Pending;

impl Log {
    /// Handles the directory listing: collects the segments and removes leftovers.
    pub(super) fn on_listed<M>(
        &mut self,
        now: Now,
        recovery: &mut Recovery,
        result: Result<Vec<DirEntry>, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let entries = match result {
            Ok(entries) => entries,
            Err(error) if error.kind == IoErrorKind::NotFound => {
                recovery.report.is_directory_missing = true;
                Vec::new()
            }
            Err(error) => return Err(Failure::Io(error)),
        };
        if recovery.previous.modified_ms.is_none() {
            let segments = entries.iter().filter(|entry| entry.name.ends_with(LOG_SUFFIX));
            recovery.previous.modified_ms = segments.map(|entry| entry.modified_ms).max();
        }
        if self.begin_replay(recovery, &entries, ops) || self.begin_swap(recovery, &entries, ops) {
            return Ok(());
        }
        if self.rebase(recovery, &entries, ops) {
            return Ok(());
        }
        check_not_missing(&recovery.opening, &entries)?;
        if self.skip_removed_offsets(now, recovery, &entries, ops) {
            return Ok(());
        }
        if self.mark_losses(recovery, &entries, ops) {
            return Ok(());
        }
        recovery.report.orphan_files += self.remove_leftovers(&entries, ops);
        recovery.snapshots.extend(snapshots(&entries));
        recovery.snapshots_all.clone_from(&recovery.snapshots);
        recovery.infer_point(&entries);
        if let Some(end) = recovery.opening.truncated_at {
            recovery.point = recovery.point.min(end);
        }
        if entries.iter().any(|entry| entry.name == SYNC_PENDING_FILE) {
            recovery.on_sync_pending();
            self.sync.mark = Mark::Made;
        }
        recovery.maybe_doubt(&entries);
        recovery.has_metadata = entries.iter().any(|entry| entry.name == PARTITION_METADATA_FILE);
        recovery.has_txn_indexes = entries.iter().any(txn_index::has_entries);
        self.segments = found_segments(&entries, recovery);
        self.log_start = recovery.opening.log_start;
        if let Some(checkpoint) = &recovery.opening.checkpoint {
            self.log_start = self.log_start.max(Offset(checkpoint.log_start));
        }
        self.drop_below_log_start(recovery, ops);
        self.drop_empty_segments(recovery, ops);
        self.drop_orphan_indexes(recovery, &entries, ops);
        if self.segments.is_empty() {
            return self.begin_empty(now, recovery, ops);
        }
        let path = self.spec.dir.join(LEADER_EPOCH_FILE);
        self.recovery_op(Step::Epochs, ops, |token| Op::ReadWhole {
            token,
            path,
            length_max: SMALL_FILE_BYTES_MAX,
        });
        Ok(())
    }

    /// Deletes segments that end at or below the log start offset, whose earlier deletion was not
    /// durable.
    ///
    /// Segments that are needed to rebuild the producer state are kept until the log is open.
    fn drop_below_log_start<M>(&mut self, recovery: &Recovery, ops: &mut Vec<Op<M>>) {
        let newest = recovery.snapshots_all.iter().max().copied();
        let newest = newest.max(recovery.checkpointed_producers()).unwrap_or_default();
        let limit = self.log_start.min(newest);
        let bases = self.segments.iter().map(|segment| segment.base_offset);
        let count = bases.skip(1).take_while(|base| *base <= limit).count();
        for segment in self.segments.drain(..count).collect::<Vec<_>>() {
            self.doom_found(segment.base_offset, ops);
        }
    }

    /// Deletes empty segments, unless no other segment exists.
    ///
    /// An empty segment may come from an abandoned roll whose removal a power loss undid. Its base
    /// offset then lies inside the previous segment. If it was the active segment, the log
    /// continues in the previous one.
    ///
    /// An empty first segment is kept in a compacted log, because the log starts there. In other
    /// logs it means lost data. It is then kept so that recovery sees the gap after it, unless the
    /// whole gap is below the recovery point.
    fn drop_empty_segments<M>(&mut self, recovery: &mut Recovery, ops: &mut Vec<Op<M>>) {
        if recovery.opening.is_clean {
            return;
        }
        let last = self.segments.last().map(|segment| segment.base_offset);
        let first = self.segments.first().map(|segment| segment.base_offset);
        let full = self.segments.iter().find(|segment| segment.bytes > 0);
        let has_bytes = full.is_some();
        let behind = full.or(self.segments.last());
        let is_front_lost = behind.is_some_and(|behind| behind.base_offset > recovery.point);
        let first = first.filter(|_| self.spec.config.cleanup_compact || is_front_lost);
        let mut dropped = Vec::new();
        self.segments.retain(|segment| {
            let base = Some(segment.base_offset);
            let is_kept = segment.bytes > 0
                || (!has_bytes && base == last)
                || base == first
                || recovery.is_lost(segment.base_offset);
            if !is_kept {
                dropped.push(segment.path(&self.spec.dir, LOG_SUFFIX));
            }
            is_kept
        });
        for path in dropped {
            self.recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
        }
    }

    /// Deletes index files that have no segment. A power loss may have lost the segment or undone
    /// the indexes' removal. A new segment with the same name would otherwise inherit a wrong index
    /// if the process crashed between syncing its records and writing its indexes.
    ///
    /// The removals need no sync of their own. The directory is synced before any record of the new
    /// segment counts as durable, and until then recovery scans it and rebuilds its indexes.
    fn drop_orphan_indexes<M>(
        &mut self,
        recovery: &mut Recovery,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) {
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            let Some((base, suffix)) = parse_file_name(&entry.name) else {
                continue;
            };
            if INDEX_SUFFIXES.contains(&suffix) && self.segment_mut(base).is_none() {
                recovery.report.orphan_files += 1;
                let path = self.spec.dir.join(&entry.name);
                self.recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
            }
        }
    }

    /// Removes the files left by an interrupted deletion or compaction, or by a shutdown before a
    /// delayed deletion. Returns their number.
    pub(super) fn remove_leftovers<M>(
        &mut self,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> u32 {
        let mut count = 0;
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            let Some((_, suffix)) = parse_file_name(&entry.name) else { continue };
            // Incomplete compaction output never replaced a segment, so it is safe to remove.
            let is_aside = suffix.strip_suffix(ASIDE_SUFFIX).is_some_and(is_cleaned);
            if suffix.ends_with(DELETED_SUFFIX) || is_cleaned(suffix) || is_aside {
                count += 1;
                let path = self.spec.dir.join(&entry.name);
                let token = self.wires.token(Pending::Housekeeping);
                ops.push(Op::Remove { token, path });
            }
        }
        count
    }

    /// Starts an empty log at the checkpointed start offset, for a directory without segments.
    fn begin_empty<M>(
        &mut self,
        now: Now,
        recovery: &mut Recovery,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let start = self.log_start;
        self.segments = vec![Segment::empty(start, now.wall.0)];
        (self.log_end, self.written, self.durable) = (start, start, start);
        self.high_watermark = start;
        // A power loss may have restored snapshots of offsets that will now be reused.
        self.drop_stale_files(recovery, ops);
        self.appender.is_directory_missing = true;
        self.aborted = AbortedTxns::none();
        let path = self.spec.dir.clone();
        let token = self.wires.token(Pending::DirectoryMade);
        ops.push(Op::MakeDir { token, path, is_new: false });
        recovery.is_finishing = true;
        Ok(())
    }
}

/// The file suffixes of a segment's indexes.
const INDEX_SUFFIXES: [&str; 3] = [OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX];

/// The suffix of the temporary file that is used to replace a file atomically.
const ASIDE_SUFFIX: &str = ".tmp";

/// Returns the offsets of the producer snapshots, in ascending order.
fn snapshots(entries: &[DirEntry]) -> impl Iterator<Item = Offset> {
    let files = entries.iter().filter(|entry| !entry.is_dir);
    let parsed = files.filter_map(|entry| parse_file_name(&entry.name));
    parsed.filter(|(_, suffix)| *suffix == SNAPSHOT_SUFFIX).map(|(offset, _)| offset)
}

fn is_cleaned(suffix: &str) -> bool {
    suffix.ends_with(CLEANED_SUFFIX)
}

/// Returns the directory's segments in ascending order, with their state from the checkpoint.
fn found_segments(entries: &[DirEntry], recovery: &mut Recovery) -> Vec<Segment> {
    let length_of = |base: Offset, suffix: &str| {
        let name = file_name(base, suffix);
        let found = entries.binary_search_by(|entry| entry.name.as_str().cmp(&name)).ok();
        found.and_then(|index| u32::try_from(entries[index].length).ok())
    };
    let mut segments = Vec::new();
    for entry in entries.iter().filter(|entry| !entry.is_dir) {
        let Some((base, LOG_SUFFIX)) = parse_file_name(&entry.name) else {
            continue;
        };
        let (offsets, times) =
            (length_of(base, OFFSET_INDEX_SUFFIX), length_of(base, TIME_INDEX_SUFFIX));
        let indexes = IndexBytes { offsets: offsets.unwrap_or(0), times: times.unwrap_or(0) };
        let mut segment = Segment::found(base, entry.length, indexes, entry.modified_ms);
        let is_lost = offsets.unwrap_or(0) == 0 || times.unwrap_or(0) == 0;
        if is_lost && entry.length > INDEXED_FROM_BYTES {
            segment.offsets = OffsetIndex::claimed();
            segment.times = TimeIndex::empty();
        }
        if let Some(known) =
            recovery.known_segment(base).filter(|known| known.bytes == entry.length)
        {
            segment.max_timestamp = known.max();
            segment.first_timestamp = known.first();
        }
        recovery.lengths.push((base, entry.length));
        segments.push(segment);
    }
    segments.shrink_to_fit();
    segments
}
