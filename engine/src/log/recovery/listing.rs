//! Finds the segments in a partition directory and removes leftover files.

use millrace_io::{DirEntry, IoError, IoErrorKind, Now, Op};

use crate::Offset;
use crate::checkpoint::find_segment;
use crate::in_flight::Pending;
use crate::index::{OffsetIndex, TimeIndex};
use crate::log::Log;
use crate::log::offsets::Offsets;
use crate::log::recovery::INDEXED_FROM_BYTES;
use crate::log::recovery::changes::logs;
use crate::log::recovery::damage::inferred_sync_point;
use crate::log::recovery::leftovers::remove_leftovers;
use crate::log::recovery::removed::check_not_missing;
use crate::log::recovery::state::{
    Contents, Failure, Finish, Prepared, Progress, Recovery, Stage, Step,
};
use crate::log::retention::start_marker::{StartMarker, start_markers};
use crate::log::txn_index::{self, AbortedTxns};
use crate::partition_metadata::PARTITION_METADATA_FILE;
use crate::segment::list::SegmentList;
use crate::segment::{
    DeletionMode, IndexBytes, LOG_SUFFIX, OFFSET_INDEX_SUFFIX, SNAPSHOT_SUFFIX, START_SUFFIX,
    SYNC_PENDING_FILE, Segment, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX, file_name, parse_file_name,
};

impl Recovery {
    /// Handles the directory listing: collects the segments and removes leftovers.
    pub(super) fn on_listed<M>(
        &mut self,
        log: &mut Log,
        mut prepared: Prepared,
        now: Now,
        result: Result<Vec<DirEntry>, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let entries = match result {
            Ok(entries) => entries,
            Err(error) if error.kind == IoErrorKind::NotFound => {
                self.report.is_directory_missing = true;
                Vec::new()
            }
            Err(error) => return Err(Failure::Io(error)),
        };
        // Only the first listing has the times from before recovery wrote to any segment.
        if self.previous.modified_ms.is_none() {
            let segments = entries.iter().filter(|entry| entry.name.ends_with(LOG_SUFFIX));
            self.previous.modified_ms = segments.map(|entry| entry.modified_ms).max();
        }

        // Each of these steps changes the files, after which the directory is listed again.
        if self.begin_replay(log, &mut prepared, &entries, ops) {
            return Ok(Stage::Replaying(prepared, None));
        }
        if let Some(swap) = self.begin_swap(log, &entries, ops) {
            return Ok(Stage::Swapping(prepared, swap));
        }
        if self.rebase(log, &mut prepared, &entries, ops) {
            return Ok(Stage::Changing(prepared));
        }
        check_not_missing(&self.opening, self.copies(&log.spec.config), &entries)?;
        if self.skip_removed_offsets(log, now, &entries, ops)
            || self.mark_losses(log, &entries, ops)
        {
            return Ok(Stage::Changing(prepared));
        }

        self.report.orphan_files +=
            remove_leftovers(log, now, &self.previous.inventory, &entries, ops);
        log.find_discarded(now, &entries, ops);
        let contents = self.read_listing(log, &entries);
        self.apply_start_marker(log, &entries, ops);
        self.drop_below_log_start(log, &contents, ops);
        self.drop_empty_segments(log, ops);
        self.drop_orphan_indexes(log, &entries, ops);
        if log.segments.is_empty() {
            return Ok(self.begin_empty(log, &contents, now, ops));
        }

        Ok(log.begin_loading(contents, ops))
    }

    /// Completes the evidence from the final listing, and derives the segments and the log start.
    fn read_listing(&mut self, log: &mut Log, entries: &[DirEntry]) -> Contents {
        // A slow disk can be further behind than the inference assumes, and a checkpoint shows it.
        if self.opening.checkpoint.is_none() {
            self.evidence.inferred = inferred_sync_point(entries);
        }
        if entries.iter().any(|entry| entry.name == SYNC_PENDING_FILE) {
            self.evidence.is_sync_pending = true;
            log.sync_marker.on_present();
        }
        self.detect_shortened_log(entries);
        self.evidence.has_mismatch = self.report.change.is_some()
            || self.report.skipped.is_some()
            || !self.report.losses.is_empty();

        log.segments = self.listed_segments(entries);
        log.segments.mark_txn_indexes(entries);
        let mut log_start = self.opening.log_start;
        if let Some(checkpoint) = &self.opening.checkpoint {
            log_start = log_start.max(Offset(checkpoint.log_start));
        }
        log.offsets.restore_log_start(log_start);

        Contents {
            lengths: logs(entries).collect(),
            snapshots: snapshots(entries).collect(),
            all_snapshots: snapshots(entries).collect(),
            producers_limit: self.opening.truncated_at.unwrap_or(Offset(i64::MAX)),
            has_metadata: entries.iter().any(|entry| entry.name == PARTITION_METADATA_FILE),
            has_txn_indexes: entries.iter().any(txn_index::has_entries),
            ..Contents::default()
        }
    }

    /// Raises the log start offset to the newest valid start marker, and removes all others.
    fn apply_start_marker<M>(&self, log: &mut Log, entries: &[DirEntry], ops: &mut Vec<Op<M>>) {
        let start = log.offsets.log_start();
        // A truncation knows the start, and may have lowered it.
        let is_truncating = self.opening.truncated_at.is_some();
        // A tiered log has marked the start that `shortened.rs` discards.
        let is_discarded = self.is_tiered && log.deletions.has_shortened_marker;
        let may_raise = !is_truncating && !is_discarded;
        let is_valid = |offset: &Offset| may_raise || *offset <= start;
        let marked = start_markers(entries).filter(is_valid).max().unwrap_or_default();

        log.offsets.restore_log_start(start.max(marked));
        log.deletions.start_marker = StartMarker::stored_at(marked);
        for offset in start_markers(entries).filter(|offset| *offset != marked) {
            log.remove_durably(log.spec.dir.join(file_name(offset, START_SUFFIX)), ops);
        }
    }

    /// Deletes segments that end at or below the log start offset, whose earlier deletion was not
    /// durable.
    ///
    /// Segments that are needed to rebuild the producer state are kept until the log is open.
    fn drop_below_log_start<M>(&self, log: &mut Log, contents: &Contents, ops: &mut Vec<Op<M>>) {
        let producers_end = contents.all_snapshots.iter().max().copied();
        let producers_end =
            producers_end.max(self.checkpointed_producers(contents)).unwrap_or_default();
        let limit = log.offsets.log_start().min(producers_end);

        let bases = log.segments.iter().map(|segment| segment.base_offset);
        // Each segment ends at the base offset of the next one.
        let count = bases.skip(1).take_while(|base| *base <= limit).count();
        for segment in log.segments.remove(..count) {
            log.deletions.enqueue(segment.base_offset, DeletionMode::Remove);
            log.deletions.start_next(&log.spec.dir, &mut log.in_flight_ops, ops);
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
    ///
    /// A segment of the checkpoint that compaction has emptied is kept too, until a merge deletes
    /// it with its snapshot. After another crash, it could otherwise look lost.
    fn drop_empty_segments<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        if self.opening.is_clean {
            return;
        }

        let last = log.segments.last().map(|segment| segment.base_offset);
        let first = log.segments.first().map(|segment| segment.base_offset);
        let first_with_data = log.segments.iter().find(|segment| segment.bytes > 0);
        let has_bytes = first_with_data.is_some();
        let after_gap = first_with_data.or(log.segments.last());
        let is_front_lost = after_gap
            .is_some_and(|segment| segment.base_offset > self.evidence.plan().recovery_point);
        let keeps_first = log.spec.config.cleanup_compact || is_front_lost;
        let is_compacted = !log.is_uncompacted();
        let last_with_data = log.segments.iter().rfind(|segment| segment.bytes > 0);
        let last_with_data = last_with_data.map(|segment| segment.base_offset);

        let mut dropped = Vec::new();
        log.segments.retain(|segment| {
            let base = Some(segment.base_offset);
            let is_durable = || self.previous.inventory.is_durable(segment.base_offset);
            let is_kept = segment.bytes > 0
                || (is_compacted && is_durable() && base < last_with_data)
                || (!has_bytes && base == last)
                || (keeps_first && base == first)
                || self.is_lost(segment.base_offset);
            if !is_kept {
                dropped.push(segment.path(&log.spec.dir, LOG_SUFFIX));
            }
            is_kept
        });

        for path in dropped {
            log.submit_recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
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
        log: &mut Log,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) {
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            let Some((base, suffix)) = parse_file_name(&entry.name) else {
                continue;
            };
            if INDEX_SUFFIXES.contains(&suffix) && !log.segments.has(base) {
                self.report.orphan_files += 1;
                let path = log.spec.dir.join(&entry.name);
                log.submit_recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
            }
        }
    }

    /// Starts an empty log at the checkpointed start offset, for a directory without segments.
    fn begin_empty<M>(
        &self,
        log: &mut Log,
        contents: &Contents,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Stage {
        let start = log.offsets.log_start();
        log.segments = SegmentList::from(vec![Segment::empty(start, now.wall.0)]);
        log.offsets = Offsets::empty_at(start);
        // A power loss may have restored snapshots of offsets that will now be reused.
        contents.drop_stale_files(log, ops);

        log.directory.mark_missing();
        log.aborted = AbortedTxns::none();
        let path = log.spec.dir.clone();
        let token = log.in_flight_ops.register(Pending::DirectoryCreated);
        ops.push(Op::MakeDir { token, path, is_new: false });

        let lacks_segment_file = self.opening.truncated_at.is_some() && start > Offset(0);
        Stage::Finishing(Finish { lacks_segment_file, ..Finish::default() })
    }

    /// Returns the directory's segments in ascending order, with their state from the checkpoint.
    fn listed_segments(&self, entries: &[DirEntry]) -> SegmentList {
        // An index file of 4 GiB or more counts as missing.
        let length_of = |base: Offset, suffix: &str| {
            let name = file_name(base, suffix);
            let index = entries.binary_search_by(|entry| entry.name.as_str().cmp(&name)).ok()?;
            u32::try_from(entries[index].length).ok()
        };

        let count = entries.iter().filter(|entry| entry.name.ends_with(LOG_SUFFIX)).count();
        let mut segments = Vec::with_capacity(SegmentList::capacity_for(count));
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            let Some((base, LOG_SUFFIX)) = parse_file_name(&entry.name) else {
                continue;
            };
            let indexes = IndexBytes {
                offsets: length_of(base, OFFSET_INDEX_SUFFIX).unwrap_or(0),
                times: length_of(base, TIME_INDEX_SUFFIX).unwrap_or(0),
            };
            let mut segment = Segment::on_disk(base, entry.length, indexes, entry.modified_ms);

            let lacks_index = indexes.offsets == 0 || indexes.times == 0;
            if lacks_index && entry.length > INDEXED_FROM_BYTES {
                // This makes the first load rebuild both indexes.
                segment.offset_index = OffsetIndex::missing();
                segment.time_index = TimeIndex::empty();
            }
            // A truncation must not make the log read the time index of each older segment again.
            let untouched = self.untouched().and_then(|state| find_segment(&state.segments, base));
            if let Some(checkpoint) = self.checkpointed_segment(base).or(untouched)
                && checkpoint.bytes == entry.length
            {
                segment.set_max_timestamp(checkpoint.max());
                segment.set_first_timestamp(checkpoint.first());
            }

            segments.push(segment);
        }

        SegmentList::from(segments)
    }
}

/// The file suffixes of a segment's indexes.
const INDEX_SUFFIXES: [&str; 3] = [OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX];

/// Returns the offsets of the producer snapshots, in ascending order.
pub(super) fn snapshots(entries: &[DirEntry]) -> impl Iterator<Item = Offset> {
    let files = entries.iter().filter(|entry| !entry.is_dir);
    let parsed = files.filter_map(|entry| parse_file_name(&entry.name));
    parsed.filter(|(_, suffix)| *suffix == SNAPSHOT_SUFFIX).map(|(offset, _)| offset)
}
