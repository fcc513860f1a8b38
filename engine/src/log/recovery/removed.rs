//! Opens a log whose last segments, or whose whole directory, were removed while the broker was
//! down. `Copies::remedy` decides whether it continues at its former end.
//!
//! Consumers have committed the removed offsets, and would skip new records that got them again. So
//! an empty batch, like those that compaction leaves, takes the place of the removed records.
//! Recovery and Apache Kafka then find a log without a gap. A directory that was replaced by a copy
//! keeps the copy's offsets.

use std::ops::Range;

use millrace_io::{DirEntry, Now, Op};

use crate::builder::{BatchBuilder, BatchSpec};
use crate::log::Log;
use crate::log::recovery::changes::logs;
use crate::log::recovery::decision::{Copies, Missing, Remedy};
use crate::log::recovery::state::{Failure, Opening, Recovery, Step};
use crate::partition_metadata::PARTITION_METADATA_FILE;
use crate::segment::{DELETED_SUFFIX, LOG_SUFFIX, SNAPSHOT_SUFFIX, log_name, parse_file_name};
use crate::{LeaderEpoch, Offset};

/// Refuses to treat the only complete copy of a partition as empty because its directory is.
pub(super) fn check_not_missing(
    opening: &Opening,
    copies: Copies,
    entries: &[DirEntry],
) -> Result<(), Failure> {
    let end = opening.expected_end();
    let is_needed = copies.remedy(Missing::Directory) == Remedy::Refuse && end > Offset(0);
    let has_files = logs(entries).next().is_some()
        || entries.iter().any(|entry| entry.name == PARTITION_METADATA_FILE);
    if is_needed && !has_files { Err(Failure::Missing { end }) } else { Ok(()) }
}

/// Returns the offset range of the checkpoint's last segments, if exactly those files were removed
/// or emptied.
fn removed_tail(
    opening: &Opening,
    entries: &[DirEntry],
    is_compacted: bool,
) -> Option<Range<Offset>> {
    let checkpoint = opening.checkpoint.as_ref()?;
    let recorded = &checkpoint.segments;
    // The last file with data must be a recorded segment of unchanged length.
    let first_removed = match logs(entries).rfind(|(_, bytes)| *bytes > 0) {
        Some((base, bytes)) => {
            recorded
                .iter()
                .position(|segment| (segment.base_offset, segment.bytes) == (base.0, bytes))?
                + 1
        }
        None => 0,
    };
    let start = Offset(recorded.get(first_removed)?.base_offset);
    let has_records = recorded[first_removed..].iter().any(|segment| segment.bytes > 0);

    // After a crash, segments and snapshots may be newer than the checkpoint.
    let named = entries.iter().filter_map(|entry| parse_file_name(&entry.name));
    let end = named.clone().map(|(base, _)| base).fold(Offset(checkpoint.written), Offset::max);

    let last_file = logs(entries).next_back().map(|(base, _)| base);
    // Retention leaves only an empty segment at the end when it deletes everything.
    let is_retention = first_removed == 0 && last_file == Some(end);
    // Compaction merges segments into an earlier one, which can have its former size by chance. It
    // removes all files of the merged segments, but never the last segment. If an interrupted
    // recovery has dropped that one because it was empty, its snapshot remains.
    let remaining = named.filter(|(_, suffix)| !suffix.ends_with(DELETED_SUFFIX));
    let next_named = remaining.map(|(base, _)| base).filter(|base| *base >= start).min();
    let has_later_segment =
        last_file > Some(start) || !opening.is_clean && next_named > Some(start);
    let is_merged = is_compacted && has_later_segment;
    (has_records && start < opening.expected_end() && !is_retention && !is_merged)
        .then_some(start..end)
}

impl Recovery {
    /// Keeps an unreplicated log from assigning the offsets of removed segments again. True if
    /// files are being replaced; the directory is then listed again.
    pub(super) fn skip_removed_offsets<M>(
        &mut self,
        log: &mut Log,
        now: Now,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let is_done = self.report.skipped.is_some();
        if is_done
            || self.copies(&log.spec.config).remedy(Missing::LastSegments) != Remedy::SkipOffsets
        {
            return false;
        }

        let is_compacted = log.spec.config.cleanup_compact;
        let Some(removed) = removed_tail(&self.opening, entries, is_compacted) else {
            return false;
        };
        if self.is_torn_by_failed_sync(entries, removed.clone()) {
            return false;
        }

        let Some(checkpoint) = &mut self.opening.checkpoint else { return false };
        // Producer state is rebuilt from the remaining records, since a marker may be gone.
        checkpoint.producers_offset = -1;
        let epoch = checkpoint.epochs.last().map_or(log.spec.leader_epoch.0, |(epoch, _)| *epoch);

        // One batch covers at most 2^31 - 1 offsets.
        let step = i64::from(i32::MAX);
        let bases = std::iter::successors(Some(removed.start), |base| Some(base.plus(step)));
        let bases: Vec<Offset> = bases.take_while(|base| *base < removed.end).collect();

        for entry in entries {
            let Some((base, suffix)) = parse_file_name(&entry.name) else { continue };
            let is_start_snapshot = base == removed.start && suffix == SNAPSHOT_SUFFIX;
            let is_overwritten = bases.contains(&base) && suffix == LOG_SUFFIX;
            let is_kept = base < removed.start || is_start_snapshot || is_overwritten;
            if !is_kept {
                let path = log.spec.dir.join(&entry.name);
                log.submit_recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
            }
        }

        // Each new segment has one batch without records, which occupies the removed offsets.
        for base_offset in bases {
            let leader_epoch = LeaderEpoch(epoch);
            let mut builder =
                BatchBuilder::new(BatchSpec { base_offset, leader_epoch, ..BatchSpec::default() });
            let count = i32::try_from(removed.end.0 - base_offset.0).unwrap_or(i32::MAX);
            builder.keep_last_offset_delta(count - 1);
            builder.keep_max_timestamp(now.wall.0);
            let content = builder.build().expect("an uncompressed batch always builds");
            let path = log.spec.dir.join(log_name(base_offset));
            log.submit_recovery_op(Step::Ended, ops, |token| Op::WriteWhole {
                token,
                path,
                content,
            });
        }

        self.report.skipped = Some(removed);
        log.sync.mark_directory_dirty();
        true
    }
}
