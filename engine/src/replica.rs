//! A log that follows another: it takes batches as they stand there, and gives up what the other has not got.
//!
//! ```text
//!  append_replica   offsets, epochs and producers stay as the leader wrote them; sequences were judged there
//!  cut_to           the end goes, from an offset on: the log is opened anew, as after a crash, and ends there
//!  restart_at       all of it goes, and it begins again, empty, at an offset
//! ```
//!
//! A leader whose records were deleted up to the middle of a batch sends the whole of it. So an empty log may
//! begin with a batch that its start lies in.
//!
//! Cutting is what recovery does with a torn tail, so a crash in the middle leaves what recovery can open: the
//! old end, which is cut again, or the new one. Until it is done nothing is appended.
//! Source: KIP-101, KIP-279.

use millrace_io::{Now, Op};

use crate::append::queue::{Ack, Queued};
use crate::event::AppendError;
use crate::log::{Log, Phase};
use crate::recovery::state::{Cutting, Opening};
use crate::retention::janitor::Doom;
use crate::segment::{LazyFile, Segment};
use crate::validate::ValidatedBatch;
use crate::{BatchHeader, LeaderEpoch, Offset};

impl Log {
    /// Whether a batch of the leader's is the next one: it begins at or behind the end, since compaction
    /// leaves gaps, or the log is empty and its start lies in the batch.
    pub fn takes(&self, header: &BatchHeader) -> bool {
        let is_empty = || self.segments.len() == 1 && self.appender.tip.bytes == 0;
        header.base_offset >= self.log_end || header.next_offset() > self.log_end && is_empty()
    }

    /// Queues a batch of the leader's, as it stands there; [`Self::end_turn`] writes.
    ///
    /// - `batch`: its CRC was checked, and [`Self::takes`] says yes.
    /// - `ticket`: names the append in the event that follows.
    pub fn append_replica<M>(
        &mut self,
        now: Now,
        batch: &ValidatedBatch,
        ticket: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), AppendError> {
        if self.cutting.is_some() {
            return Err(AppendError::NotReady);
        }
        self.admit(batch)?;
        let header = batch.header;
        let base_offset = header.base_offset;
        assert!(self.takes(&header), "{base_offset} lies below the end {}", self.log_end);
        if base_offset < self.log_end {
            self.begin_below(base_offset, now, ops)?;
        }
        self.last_activity = now.mono;
        self.is_touched = true;
        let stamped = batch.stamp(base_offset, header.leader_epoch, now.wall);
        let rolls = self.must_roll(now, &header);
        self.advance_tip(now, &header, rolls);
        self.log_end = header.next_offset();
        let before = self.producers.entry(header.producer_id).copied().map(Box::new);
        self.note_producer(&header, Some(&batch.bytes));
        self.note_epoch(header.leader_epoch, base_offset);
        let ack = Ack { ticket, base_offset, end: self.log_end, log_append_time_ms: -1 };
        let bytes = batch.bytes.clone();
        self.appender.push(now.mono, Queued { stamped, bytes, rolls, before }, ack);
        Ok(())
    }

    /// The segment of an empty log begins lower, so that it can hold a batch that does; the log does not.
    fn begin_below<M>(
        &mut self,
        base_offset: Offset,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), AppendError> {
        let is_busy = !self.appender.is_idle() || self.appender.next.is_some();
        if is_busy || matches!(self.segments[0].file, LazyFile::Opening) {
            return Err(AppendError::NotReady);
        }
        let segment = Segment::empty(base_offset, now.wall.0);
        let before = std::mem::replace(&mut self.segments[0], segment);
        self.appender.reset_tip(&self.segments);
        self.appender.on_switched();
        self.reader.forget_recent();
        // It may have got a file already.
        self.janitor.leaving.push_back((before.base_offset, Doom::Remove));
        self.doom_next(ops);
        Ok(())
    }

    /// Leads from here on, by an election that others may ask about before a record tells of it.
    pub fn begin_epoch<M>(&mut self, epoch: LeaderEpoch, ops: &mut Vec<Op<M>>) {
        self.become_leader(epoch);
        if self.is_running() {
            self.is_elected = true;
            self.note_epoch(epoch, self.log_end);
            self.maybe_write_epochs(ops);
        }
    }

    /// Gives up what lies at or behind `offset`. [`crate::LogEvent::Ready`] follows once it is gone; until
    /// then, [`Self::is_running`] may say no.
    pub fn truncate_to<M>(&mut self, offset: Offset, ops: &mut Vec<Op<M>>) {
        self.begin_cutting_to(Cutting::To(offset), ops);
    }

    /// Gives up everything and begins again at `offset`, which lies behind the end. As [`Self::truncate_to`].
    pub fn restart_at<M>(&mut self, offset: Offset, ops: &mut Vec<Op<M>>) {
        assert!(offset >= self.written, "{offset} lies within the log");
        self.begin_cutting_to(Cutting::Restart(offset), ops);
    }

    /// Whether it is about to be cut, or is being opened anew.
    pub const fn is_being_truncated(&self) -> bool {
        self.cutting.is_some() || matches!(self.phase, Phase::Opening(_))
    }

    fn begin_cutting_to<M>(&mut self, cutting: Cutting, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Running) {
            return;
        }
        self.cutting = Some(cutting);
        self.drop_compaction();
        self.fail_jobs();
        self.maybe_truncate(ops);
    }

    /// Begins to cut once nothing else of the log is under way.
    pub(crate) fn maybe_truncate<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_idle = self.wires.count() == 0 && matches!(self.phase, Phase::Running);
        let Some(cutting) = self.cutting.filter(|_| is_idle) else { return };
        if !self.is_voided() {
            return;
        }
        self.cutting = None;
        self.abandon_appends(AppendError::NotReady);
        let (end, log_start) = match cutting {
            Cutting::To(offset) => (offset, self.log_start.min(offset)),
            Cutting::Restart(offset) => (self.segments[0].base_offset, offset),
        };
        let opening = Opening {
            recovery_point: self.durable.min(end),
            log_start,
            high_watermark: self.high_watermark,
            cleaned_to: self.cleaned_to.min(end),
            truncated_at: Some(end),
            ..Opening::default()
        };
        self.open_again(opening, ops);
    }
}
