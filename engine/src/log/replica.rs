//! The follower's side of a log: appending the leader's batches, and truncating to match it.
//!
//! - `append_replica` keeps the leader's offsets, epochs and producer fields. The leader has
//!   already checked the sequence numbers.
//! - `truncate_to` removes the records from an offset on, by recovering the end of the log.
//! - `restart_at` removes all records and restarts the log empty at an offset.
//!
//! If the leader's log start offset lies inside a batch, the leader sends the whole batch. An empty
//! log may therefore begin with a batch that spans its start offset.
//!
//! Truncation uses the code that recovery uses for a torn tail. A crash during it leaves either the
//! old end, which is truncated again, or the new one. Appends are rejected until it is complete.
//! Source: KIP-101, KIP-279.

use millrace_io::{Now, Op};

use crate::builder::NO_TIMESTAMP;
use crate::event::AppendError;
use crate::log::append::queue::{Ack, Commit, Queued};
use crate::log::append::storage::Source;
use crate::log::recovery::state::{Opening, PendingTruncation, TierEnd};
use crate::log::roll::tip::Tip;
use crate::log::{Log, Phase};
use crate::segment::{DeletionMode, LazyFile, Segment};
use crate::validate::ValidatedBatch;
use crate::{BatchHeader, LeaderEpoch, Offset};

impl Log {
    /// Returns whether a batch from the leader can be appended next. It must start at or after the
    /// log end, since compaction leaves gaps, or span the start offset of an empty log.
    pub fn can_append_replica(&self, header: &BatchHeader) -> bool {
        let is_empty = || self.segments.len() == 1 && self.tip.bytes() == 0;
        header.base_offset >= self.offsets.log_end()
            || header.next_offset() > self.offsets.log_end() && is_empty()
    }

    /// Queues a batch from the leader unchanged. [`Self::end_turn`] starts the write.
    ///
    /// - `batch` has a verified CRC and satisfies [`Self::can_append_replica`].
    /// - `ticket` identifies the append in the event that follows.
    pub fn append_replica<M>(
        &mut self,
        now: Now,
        batch: &ValidatedBatch,
        ticket: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), AppendError> {
        if self.pending_truncation.is_some() {
            return Err(AppendError::NotReady);
        }
        self.admit(batch, Source::Leader)?;

        let header = batch.header;
        let base_offset = header.base_offset;
        assert!(
            self.can_append_replica(&header),
            "{base_offset} lies below the end {}",
            self.offsets.log_end()
        );
        if base_offset < self.offsets.log_end() {
            self.begin_below(base_offset, now, ops)?;
        }

        // The source has compacted this range, and its gaps may have held deletions.
        if base_offset > self.offsets.log_end() || header.record_count <= header.last_offset_delta {
            self.compacted.on_deletions_expired(header.next_offset());
        }

        self.activity.record_append(now.mono);
        let stamped = batch.stamp(base_offset, header.leader_epoch, now.wall);
        let rolls = self.place_batch(now, &header);
        self.offsets.assign_until(header.next_offset());

        let undo = self.producers.entry(header.producer_id).map(|entry| self.appender.boxed(entry));
        self.record_producer(&header, Some(&batch.bytes));
        self.epochs.record(header.leader_epoch, base_offset);

        let ack = Ack {
            ticket,
            base_offset,
            end: self.offsets.log_end(),
            log_append_time_ms: NO_TIMESTAMP,
            commit: Commit::Contract,
        };
        let bytes = batch.bytes.clone();
        self.appender.push(now.mono, Queued { stamped, bytes, rolls, undo }, ack);
        Ok(())
    }

    /// Lowers the base offset of an empty log's segment, so that it can hold a batch that starts
    /// below the log start offset. The log start offset does not change.
    fn begin_below<M>(
        &mut self,
        base_offset: Offset,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), AppendError> {
        let is_busy = !self.appender.is_idle() || self.next_segment.is_pending();
        if is_busy || matches!(self.segments[0].file, LazyFile::Opening) {
            return Err(AppendError::NotReady);
        }

        let segment = Segment::empty(base_offset, now.wall.0);
        let replaced_base = self.segments[0].base_offset;
        self.segments.replace(0..1, segment);
        self.tip = Tip::of(self.segments.active());
        self.pacing.on_switched();
        self.reader.forget_recent();

        // The replaced segment may already have a file.
        self.deletions.enqueue(replaced_base, DeletionMode::Remove);
        self.delete_next_segment(ops);
        Ok(())
    }

    /// Starts a leader epoch after an election. The epoch is recorded immediately, because
    /// followers may query it before it has any records. The epoch of a mirrored log gets none.
    pub fn begin_epoch<M>(&mut self, epoch: LeaderEpoch, ops: &mut Vec<Op<M>>) {
        self.become_leader(epoch);
        if self.is_running() && !self.spec.config.is_mirrored {
            self.is_elected = true;
            self.epochs.record(epoch, self.offsets.log_end());
            self.maybe_write_epochs(ops);
        }
    }

    /// Removes the records at and after `offset`. [`crate::LogEvent::Ready`] follows when that is
    /// done, and [`Self::is_running`] may return false until then.
    pub fn truncate_to<M>(&mut self, offset: Offset, ops: &mut Vec<Op<M>>) {
        self.request_truncation(PendingTruncation::To(offset), ops);
    }

    /// Removes all records and restarts the log at `offset`, which must not be below the written
    /// end. It completes like [`Self::truncate_to`].
    pub fn restart_at<M>(&mut self, offset: Offset, ops: &mut Vec<Op<M>>) {
        assert!(offset >= self.offsets.written(), "{offset} lies within the log");
        self.request_truncation(PendingTruncation::Restart(offset), ops);
    }

    /// Returns whether [`Self::rebase_on`] may be called for a tier that ends at `offset`.
    pub fn can_rebase(&self, offset: Offset) -> bool {
        offset > self.offsets.log_end() && !self.directory.is_missing()
    }

    /// Removes all local records and continues at the end of the tier, which has them too. It
    /// completes like [`Self::truncate_to`].
    pub fn rebase_on<M>(&mut self, tier: TierEnd, ops: &mut Vec<Op<M>>) {
        assert!(self.can_rebase(tier.offset), "{} lies within the log", tier.offset);
        self.request_truncation(PendingTruncation::Rebase(Box::new(tier)), ops);
    }

    /// Returns whether a truncation is pending or the log is being reopened.
    pub const fn is_being_truncated(&self) -> bool {
        self.pending_truncation.is_some() || matches!(self.phase, Phase::Opening(_))
    }

    fn request_truncation<M>(
        &mut self,
        pending_truncation: PendingTruncation,
        ops: &mut Vec<Op<M>>,
    ) {
        if !matches!(self.phase, Phase::Running) {
            return;
        }

        self.pending_truncation = Some(pending_truncation);
        self.drop_compaction();
        self.fail_jobs();
        self.maybe_truncate(ops);
    }

    /// Starts a pending truncation once no other operation is in flight.
    pub(super) fn maybe_truncate<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_idle = self.in_flight_ops.is_empty() && matches!(self.phase, Phase::Running);
        // A replay of the write-ahead log would restore the removed records, so its entries are
        // invalidated first.
        if self.pending_truncation.is_none() || !is_idle || !self.ensure_wal_writes_voided() {
            return;
        }

        let Some(pending_truncation) = self.pending_truncation.take() else { return };
        self.abandon_appends(AppendError::NotReady);

        let (end, log_start) = match pending_truncation {
            PendingTruncation::To(offset) => (offset, self.offsets.log_start().min(offset)),
            // Truncating at the first base offset removes every record.
            PendingTruncation::Restart(offset) => (self.segments[0].base_offset, offset),
            PendingTruncation::Rebase(tier) => {
                let opening = Opening {
                    recovery_point: tier.offset,
                    log_start: self.offsets.log_start().max(tier.log_start),
                    rebase: Some(tier),
                    ..Opening::default()
                };
                return self.reopen(opening, ops);
            }
        };

        let opening = Opening {
            recovery_point: self.offsets.durable().min(end),
            log_start,
            high_watermark: self.offsets.high_watermark(),
            cleaned_to: self.compacted.cleaned_to().min(end),
            truncated_at: Some(end),
            guards_start: true,
            ..Opening::default()
        };
        self.reopen(opening, ops);
    }
}
