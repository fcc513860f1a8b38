//! Starts and drives a log's compaction, and makes the changes that it asks for.

use std::ops::Range;

use millrace_io::{IoError, Now, Op, Token};

use crate::Offset;
use crate::compaction::plan::Cleanable;
use crate::compaction::run::continue_after;
use crate::compaction::state::{
    Compaction, CompactionEvent, CompactionLimits, CompactionOffsets, Progress, Step,
};
use crate::event::LogEvent;
use crate::in_flight::{Outcome, Pending};
use crate::log::index_loading::OPEN_SEGMENTS_MAX;
use crate::log::{Log, MoveState, Phase};
use crate::segment::Segment;

impl Log {
    /// Returns the offset below which the log is compacted, as in `cleaner-offset-checkpoint`.
    pub fn first_dirty_offset(&self) -> Offset {
        // As in Kafka, compaction restarts if truncation or deletion put the offset out of range.
        let cleaned_to = self.compacted.cleaned_to();
        let is_within = (self.offsets.log_start()..=self.offsets.log_end()).contains(&cleaned_to);
        if is_within { cleaned_to } else { self.offsets.log_start() }
    }

    /// Returns what can be compacted now. It returns `None` if there is nothing, or if compaction
    /// is disabled or already running.
    pub fn cleanable(&self, now: Now) -> Option<Cleanable> {
        let is_wanted = matches!(self.phase, Phase::Running) && self.spec.config.cleanup_compact;
        if !is_wanted || self.compaction.is_some() || self.move_state != MoveState::No {
            return None;
        }
        // A quarantined segment has corrupt or missing data, which a rewrite would hide.
        if self.quarantined_segments().next().is_some() {
            return None;
        }

        Cleanable::of(self, now)
    }

    /// Starts compacting the range that [`Self::cleanable`] reports. Returns false if there is
    /// none.
    pub fn begin_compaction<M>(
        &mut self,
        now: Now,
        limits: CompactionLimits,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let Some(cleanable) = self.cleanable(now) else { return false };

        let run = Compaction::new(self, now, limits, cleanable, &self.compacted);
        self.compaction = Some(Box::new(run));

        // Compaction evicts the range from the page cache, so its reads must prefetch.
        let hot_mark = self.hot_mark().max(cleanable.end);
        self.set_hot_mark(hot_mark);
        self.advance_compaction(now, ops);
        true
    }

    /// Makes future compactions keep the tombstones at or above `offset`. With `None`, all
    /// tombstones expire normally. A caller that holds a snapshot of the log up to that offset
    /// needs this, because it would otherwise miss deletions.
    pub fn keep_tombstones_from(&mut self, offset: Option<Offset>) {
        self.compacted.keep_tombstones_from(offset);
    }

    /// Returns whether compaction has passed `offset`, but no tombstone or transaction marker from
    /// there on has expired. A copy that ends at `offset` can then continue, however old it is.
    #[inline]
    pub fn has_deletions_from(&self, offset: Offset) -> bool {
        self.compacted.has_deletions_from(offset)
    }

    /// Returns whether a compaction is in progress.
    pub const fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Returns the size of the segment that the compaction is writing.
    pub fn compaction_output_bytes(&self) -> u64 {
        self.compaction.as_ref().map_or(0, |run| run.output_bytes())
    }

    /// Resumes a compaction after loading the aborted transactions has succeeded or failed.
    pub(crate) fn on_aborted_loaded<M>(
        &mut self,
        now: Now,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if self.compaction.as_ref().is_some_and(|run| run.waits_for_aborted()) {
            self.with_compaction(now, ops, |_, _, _| continue_after(result, "reading a .txnindex"));
        }
    }

    /// Processes the next chunk. It does nothing if a chunk is in progress or no compaction is
    /// running.
    pub fn advance_compaction<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.with_compaction(now, ops, |log, run, ops| run.maybe_advance(log, now, ops));
    }

    /// Cancels the compaction, unless it is already swapping segments.
    pub fn cancel_compaction<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if let Some(run) = &mut self.compaction {
            run.cancel();
        }
        self.advance_compaction(now, ops);
        self.resume_swap(now, ops);
    }

    /// Discards the compaction state because the log has stopped.
    pub(crate) fn drop_compaction(&mut self) {
        if self.compaction.take().is_some() {
            self.has_interrupted_compaction = true;
            self.events.push(LogEvent::Compaction(CompactionEvent::Cancelled));
        }
    }

    /// Takes the compaction out of the log, runs a step and any steps that follow immediately.
    fn with_compaction<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
        step: impl FnOnce(&mut Self, &mut Compaction, &mut Vec<Op<M>>) -> Progress,
    ) {
        // The compaction may have been dropped while its operation was in flight.
        let Some(mut run) = self.compaction.take() else { return };

        let progress = step(self, &mut run, ops);
        match run.run_until_blocked(self, progress, now, ops) {
            Some(last_event) => self.events.push(LogEvent::Compaction(last_event)),
            None if self.accepts_writes() => self.compaction = Some(run),
            // A step has put the log into the failed state.
            None => self.events.push(LogEvent::Compaction(CompactionEvent::Cancelled)),
        }
    }

    /// Handles the completion of a compaction operation.
    pub(crate) fn on_compaction<M>(
        &mut self,
        now: Now,
        step: Step,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) {
        self.with_compaction(now, ops, |log, run, ops| {
            run.on_step_completed(log, now, step, outcome, ops)
        });
    }

    /// Resumes a swap that was waiting for something other than its own operation.
    pub(crate) fn resume_swap<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let waits = self.compaction.as_ref().is_some_and(|run| run.may_resume_swap(now));
        if waits && self.accepts_writes() {
            self.with_compaction(now, ops, |log, run, ops| run.continue_swap(log, now, ops));
        }
    }

    /// Returns whether segments are being swapped. No segment may be deleted meanwhile.
    pub(crate) fn is_swapping(&self) -> bool {
        self.compaction.as_ref().is_some_and(|run| run.is_swapping())
    }

    pub(crate) fn register_compaction_op(&mut self, step: Step) -> Token {
        self.in_flight_ops.register(Pending::Compaction(step))
    }

    pub(crate) fn report_compaction(&mut self, event: CompactionEvent) {
        self.events.push(LogEvent::Compaction(event));
    }

    pub(crate) const fn compaction_offsets_mut(&mut self) -> &mut CompactionOffsets {
        &mut self.compacted
    }

    /// Returns whether a file is being removed, or renamed for its removal.
    pub(crate) fn is_deleting_files(&self) -> bool {
        let is_deletion = |pending: &Pending| {
            matches!(pending, Pending::DeletedFileRenamed { .. } | Pending::Housekeeping)
        };
        self.in_flight_ops.any(is_deletion)
    }

    /// Replaces the segments in `range` with their compacted form. Of their aborted transactions,
    /// only those that end at `markers` remain.
    pub(crate) fn install_compacted<M>(
        &mut self,
        now: Now,
        range: Range<usize>,
        segment: Segment,
        markers: &[Offset],
        ops: &mut Vec<Op<M>>,
    ) {
        let base = segment.base_offset;
        let end = self.segment_end(range.end - 1);
        self.reader.forget_walks(base, end);
        self.forget_lookups(base);
        self.aborted.retain_within(base..end, markers);

        let old = self.segments.replace(range, segment);
        // The first segment's files are overwritten by the final renames instead.
        for segment in old.iter().skip(1) {
            self.deletions.count_freeing(segment.bytes, &self.in_flight_ops);
            self.deletions.delete_replaced(
                now.mono,
                segment.base_offset,
                &self.spec,
                &mut self.in_flight_ops,
                ops,
            );
        }
        drop(old);

        self.drive_jobs(ops);
    }

    /// Finishes a swap once the new segment's files have their final names.
    pub(crate) fn end_swap<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_pinned = false;
        }
        self.segments.release_unused(self.activity.last_used(), OPEN_SEGMENTS_MAX);

        // The next sync makes the renames durable. Recovery does not depend on that.
        self.sync.mark_directory_dirty();
        self.resume_after_swap(ops);
    }
}
