//! Decides when to compact a log, which range to compact, and which segments to merge.
//!
//! ```text
//!  log start        first dirty                    end                        log end
//!  ├─── clean ───────┼─────────── dirty ────────────┼── too young, not synced ──┤
//!  │  sealed segments │      sealed segments         │   … active segment        │
//! ```
//!
//! The rules are Kafka's (`LogCleanerManager`, `Cleaner.groupSegmentsBySize`) with one addition:
//! unsynced data is not compacted, so offset gaps exist only below the recovery point.

use millrace_io::Now;

use crate::Offset;
use crate::config::LogConfig;
use crate::disk_budget::DiskUsage;
use crate::log::Log;
use crate::segment::Segment;
use crate::segment::list::SegmentList;

/// The part of a log that can be compacted now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cleanable {
    /// The offset below which the log has been compacted.
    pub first_dirty: Offset,
    /// The first offset that may not be compacted yet.
    pub end: Offset,
    /// The size in bytes of the segments below `first_dirty`.
    pub clean_bytes: u64,
    /// The size in bytes of the segments from `first_dirty` to `end`.
    pub dirty_bytes: u64,
    /// Whether the oldest dirty data has waited longer than `max.compaction.lag.ms`.
    pub is_overdue: bool,
    /// Whether the dirty ratio exceeds `min.cleanable.dirty.ratio`.
    pub is_dirty_enough: bool,
}

impl Cleanable {
    /// Returns the dirty ratio in parts per million.
    pub fn dirty_ppm(&self) -> u64 {
        let total = u128::from(self.clean_bytes) + u128::from(self.dirty_bytes);
        let ppm = u128::from(self.dirty_bytes) * 1_000_000 / total.max(1);
        u64::try_from(ppm).expect("the ratio is at most one million")
    }

    /// Selects the dirty segments that are stable, synced and old enough.
    pub(crate) fn of(log: &Log, now: Now) -> Option<Self> {
        let first_dirty = log.first_dirty_offset();
        let stable = log.last_stable_offset();
        let first = log.segments().index_of(first_dirty);
        let clean_bytes = log.size_bytes() - log.segments().bytes_from(first);
        let mut dirty_bytes = 0;
        let mut end = first_dirty;
        let mut earliest = i64::MAX;

        for index in first..log.segments().active_index() {
            let segment = &log.segments()[index];
            let segment_end = log.segment_end(index);
            if segment_end > stable
                || segment.is_unsynced()
                || is_too_young(&log.spec().config, now, segment)
            {
                break;
            }

            dirty_bytes += segment.bytes;
            end = segment_end;
            // A segment without a known timestamp counts as very old.
            earliest = earliest.min(segment.first_timestamp().unwrap_or(0).max(0));
        }
        if end == first_dirty {
            return None;
        }

        // A timestamp in the future has the age 0.
        let age_ms = u64::try_from(now.wall.0.saturating_sub(earliest)).unwrap_or(0);
        let config = &log.spec().config;
        let cleanable = Self {
            first_dirty,
            end,
            clean_bytes,
            dirty_bytes,
            is_overdue: age_ms > config.max_compaction_lag_ms,
            is_dirty_enough: false,
        };
        let is_dirty_enough = cleanable.dirty_ppm() > u64::from(config.min_dirty_ratio_ppm);
        Some(Self { is_dirty_enough, ..cleanable })
    }
}

/// Whether `min.compaction.lag.ms` protects a segment.
fn is_too_young(config: &LogConfig, now: Now, segment: &Segment) -> bool {
    let lag_ms = i64::try_from(config.min_compaction_lag_ms).unwrap_or(i64::MAX);
    lag_ms > 0 && segment.times().newest_ms() > now.wall.0.saturating_sub(lag_ms)
}

/// Groups the sealed segments below `end`. Each group is merged into one segment. A group lists the
/// base offsets of its segments.
pub(super) fn compaction_groups(
    config: &LogConfig,
    segments: &SegmentList,
    end: Offset,
    disk: DiskUsage,
) -> Vec<Vec<Offset>> {
    // A group frees its space only once all of its output is written.
    let bytes_max = (disk.temporary_bytes_max() / 2).min(config.segment_bytes.into());

    let mut groups: Vec<Vec<Offset>> = Vec::new();
    let mut group_base = Offset(0);
    let mut bytes = 0_u64;
    let mut offset_index_bytes = 0_usize;
    let mut time_index_bytes = 0_usize;

    for index in 0..segments.active_index() {
        let segment = &segments[index];
        if segment.base_offset >= end {
            break;
        }

        bytes += segment.bytes;
        offset_index_bytes += segment.offset_index.bytes_total();
        time_index_bytes += segment.time_index.bytes_total();
        let index_bytes_max = config.segment_index_bytes as usize;
        let last_relative_offset = segments[index + 1].base_offset.0 - 1 - group_base.0;
        let fits = bytes <= bytes_max
            && offset_index_bytes <= index_bytes_max
            && time_index_bytes <= index_bytes_max
            && last_relative_offset <= i64::from(i32::MAX);

        match groups.last_mut() {
            Some(group) if fits => group.push(segment.base_offset),
            Some(_) | None => {
                groups.push(vec![segment.base_offset]);
                group_base = segment.base_offset;
                bytes = segment.bytes;
                offset_index_bytes = segment.offset_index.bytes_total();
                time_index_bytes = segment.time_index.bytes_total();
            }
        }
    }
    groups
}
