//! What a log does when its disk is short of space. The owner decides which log gives up records.

use std::path::PathBuf;
use std::sync::Arc;

use millrace_io::{Now, Op, ShardId};

use crate::disk_budget::{DiskBudget, DiskClaim, DiskUsage};
use crate::event::DeletionCause;
use crate::in_flight::Pending;
use crate::log::Log;
use crate::log::append::storage::{Source, Storage};
use crate::log::retention::deletions::{Offload, deleted_path};
use crate::log::roll::RESERVE_FROM_BYTES;
use crate::{BatchHeader, Offset};

/// The disk's limit on segments is checked each time a segment has grown by this many bytes.
const ROLL_CHECK_BYTES: u64 = 256 << 10;
/// After this many milliseconds, a segment is no longer expected to be committed or uploaded soon.
const STUCK_MS: u64 = 15_000;
/// A sample describes the segments that will not be freed in at most this many groups.
const SAMPLE_GROUPS: usize = 32;

/// How retention by disk may free a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// The local copy is dropped, and the records stay in the tier.
    Offload,
    /// The records are deleted.
    Delete,
}

/// A segment with records, as retention by disk sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentUsage {
    /// The offset after the segment's last record.
    pub end: Offset,
    /// The segment's size.
    pub bytes: u64,
    /// The time of the segment's last write, in Unix milliseconds.
    pub written_ms: i64,
    /// `None` if the segment must stay, and with it all later ones.
    pub eviction: Option<Eviction>,
}

impl Log {
    /// Makes the log count its writes in its disk's budget. It refuses appends that would take the
    /// headroom, unless `may_use_headroom` is set.
    pub fn set_disk_budget(
        &mut self,
        budget: Arc<DiskBudget>,
        shard: ShardId,
        may_use_headroom: bool,
    ) {
        self.disk = DiskClaim::new(budget, shard, may_use_headroom);
    }

    /// Returns the latest measurement of the log's disk.
    pub fn disk_usage(&self) -> DiskUsage {
        self.disk.usage()
    }

    /// Returns whether a batch is accepted although the budget has no space for it.
    #[cold]
    pub(in crate::log) fn is_exempt_from_budget(
        &self,
        header: &BatchHeader,
        source: Source,
    ) -> bool {
        let bytes = header.bytes_total() as u64;
        let active = self.segments.active();
        let is_preallocated = active.reservation.is_guaranteed_from(active.bytes)
            && self.tip.is_in(active)
            && self.tip.bytes() + bytes <= active.reservation.end();
        // An open transaction would keep consumers from reading what is stored.
        header.is_control()
            || is_preallocated
            || source == Source::Leader && self.disk.admits_follower(bytes)
    }

    /// Returns whether a batch starts a new segment because of the disk's space.
    #[inline]
    pub(in crate::log) fn must_roll_for_disk(&self, batch_bytes: u64) -> bool {
        let bytes = self.tip.bytes();
        bytes % ROLL_CHECK_BYTES + batch_bytes >= ROLL_CHECK_BYTES
            && self.disk.limits_segment(bytes, || self.size_bytes())
    }

    /// Frees the files of deleted records without waiting for `file.delete.delay.ms`. Returns
    /// whether the log has work to do at the end of the turn.
    pub fn free_deleted<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        if self.is_running() {
            self.remove_discarded(ops);
        }

        let has_deleted = self.deletions.occupies_space() || self.obsolete_count() > 0;
        if !has_deleted || !self.is_running() {
            return false;
        }

        self.deletions.free_early(now.mono, &mut self.in_flight_ops, ops);
        self.delete_obsolete_segments(now, ops);
        true
    }

    /// Frees the files of a segment that has just been deleted, if the disk needs their space.
    pub(in crate::log) fn maybe_free_early<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.is_running() && self.disk.usage().is_scarce() {
            self.deletions.free_early(now.mono, &mut self.in_flight_ops, ops);
        }
    }

    /// Renames the empty placeholder over `file`. If the disk has refused the placeholder, the
    /// rename fails too, and `file` is removed.
    pub(in crate::log) fn on_placeholder_created<M>(
        &mut self,
        file: PathBuf,
        ops: &mut Vec<Op<M>>,
    ) {
        if self.accepts_writes() {
            let token =
                self.in_flight_ops.register(Pending::DeletedFileRenamed { file: file.clone() });
            ops.push(Op::Rename { token, from: deleted_path(&file), to: file });
        }
    }

    /// Frees the preallocated blocks, unless they are few or a write may be using them. Returns their size.
    pub fn free_preallocated<M>(&mut self, ops: &mut Vec<Op<M>>) -> u64 {
        let is_quiet = self.is_running()
            && self.appender.is_idle()
            && self.held.is_empty()
            && self.storage == Storage::Healthy;
        if !is_quiet {
            return 0;
        }

        let active = self.segments.active();
        let bytes = active.reservation.end().saturating_sub(active.bytes);
        if bytes <= 2 * RESERVE_FROM_BYTES {
            return 0;
        }
        self.maybe_trim(active.base_offset, ops);
        bytes
    }

    /// Returns the size of the deleted segments that may still occupy the disk, and of the temporary
    /// copy of a compaction.
    pub fn freeing_bytes(&self) -> u64 {
        let copied_bytes = self.compaction.as_ref().map_or(0, |run| run.temporary_bytes());
        self.obsolete_bytes() + self.deletions.freeing_bytes(&self.in_flight_ops) + copied_bytes
    }

    /// Returns the size of the local segments that have readable records.
    pub fn retained_bytes(&self) -> u64 {
        self.size_bytes() - self.obsolete_bytes()
    }

    fn obsolete_bytes(&self) -> u64 {
        self.segments.iter().take(self.obsolete_count()).map(|segment| segment.bytes).sum()
    }

    /// Lists the local segments that have readable records, oldest first. Only those that can free
    /// `bytes` are exact. The others are combined into a few groups of equal size, which must stay.
    pub fn sample_segment_usage(&self, now: Now, bytes: u64) -> Vec<SegmentUsage> {
        let mut sample = Vec::new();
        let mut listed_bytes = 0;
        for usage in self.usages(now) {
            let is_needed = usage.eviction.is_some() && listed_bytes < bytes;
            if !is_needed && self.segments.len() > sample.len() + SAMPLE_GROUPS {
                break;
            }
            listed_bytes += usage.bytes;
            sample.push(usage);
        }

        let unlisted_bytes = self.retained_bytes() - listed_bytes;
        if unlisted_bytes > 0 {
            let first = sample.len();
            let count = self.segments.len() - first;
            sample.extend((1..=SAMPLE_GROUPS).map(|group| {
                let last = first + count * group / SAMPLE_GROUPS - 1;
                SegmentUsage {
                    end: self.segment_end(last),
                    bytes: unlisted_bytes / SAMPLE_GROUPS as u64,
                    written_ms: self.segments[last].touched_ms,
                    eviction: None,
                }
            }));
        }
        sample
    }

    fn usages(&self, now: Now) -> impl Iterator<Item = SegmentUsage> {
        let config = &self.spec.config;
        let mut eviction = if config.tier.is_some() {
            let is_stuck = self
                .pending_offload()
                .is_some_and(|offload| offload.since.plus_ms(STUCK_MS) < now.mono);
            (!config.is_copy_disabled && !is_stuck).then_some(Eviction::Offload)
        } else {
            (config.cleanup_delete && !config.cleanup_compact).then_some(Eviction::Delete)
        };

        let segments = self.segments.iter().enumerate().skip(self.obsolete_count());
        segments.filter_map(move |(index, segment)| {
            // The age counts from the write, so that old timestamps do not void the guarantee.
            let written_ms = segment.touched_ms;
            let age_ms = u64::try_from(now.wall.0.saturating_sub(written_ms)).unwrap_or(0);
            let known_age_ms = if self.deletions.is_expiry_paused { 0 } else { age_ms };
            let is_guaranteed = config.retention_min_ms.is_none_or(|min_ms| known_age_ms < min_ms);
            let end = self.segment_end(index);
            let is_stuck = end > self.offsets.high_watermark() && age_ms > STUCK_MS;
            if is_stuck || is_guaranteed && eviction == Some(Eviction::Delete) {
                eviction = None;
            }

            (segment.bytes > 0).then_some(SegmentUsage {
                end,
                bytes: segment.bytes,
                written_ms,
                eviction,
            })
        })
    }

    /// Combines the committed segments up to `end` that the configuration allows to be freed.
    fn evictable(&self, now: Now, end: Offset) -> Option<SegmentUsage> {
        let end = end.min(self.offsets.high_watermark());
        self.usages(now)
            .take_while(|segment| segment.end <= end && segment.eviction.is_some())
            .reduce(|sum, segment| SegmentUsage { bytes: sum.bytes + segment.bytes, ..segment })
    }

    /// Returns whether the configuration lets retention by disk delete records once they are old enough.
    pub fn allows_deletion_for_space(&self) -> bool {
        let config = &self.spec.config;
        config.tier.is_none()
            && config.cleanup_delete
            && !config.cleanup_compact
            && config.retention_min_ms.is_some()
    }

    /// Frees the committed segments up to `end`, as far as the configuration still allows. Returns
    /// the bytes whose records it has deleted. A tiered log instead extends its local retention.
    pub fn evict<M>(&mut self, now: Now, end: Offset, ops: &mut Vec<Op<M>>) -> u64 {
        let Some(SegmentUsage { end, bytes, eviction, .. }) = self.evictable(now, end) else {
            return 0;
        };

        if eviction == Some(Eviction::Offload) {
            let pending = self.pending_offload();
            let since = pending.map_or(now.mono, |offload| offload.since);
            let end = pending.map_or(end, |offload| offload.end.max(end));
            self.deletions.offload = Some(Box::new(Offload { end, since }));
            return 0;
        }

        if self.delete_records(now, end, DeletionCause::RetentionDisk, ops).is_err() {
            return 0;
        }
        self.delete_obsolete_segments(now, ops);
        bytes
    }

    /// Returns whether [`Self::evict`] has chosen local copies that the tier has yet to drop.
    pub fn is_evicting(&self) -> bool {
        self.pending_offload().is_some()
    }

    /// Returns the request of [`Self::evict`] that the tier has yet to fulfill.
    pub(in crate::log) fn pending_offload(&self) -> Option<Offload> {
        let offload = **self.deletions.offload.as_ref()?;
        (self.local_start_offset() < offload.end && self.segment_end(0) <= offload.end)
            .then_some(offload)
    }
}
