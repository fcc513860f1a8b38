//! Handling of a full disk: unwritten batches fail, the segment is truncated to the written end,
//! and a probe detects when space is available again.

use millrace_io::{FileRef, IoError, Mono, Now, Op};

use crate::Offset;
use crate::append::queue::{NextSegment, Storage};
use crate::event::{AppendError, LogEvent};
use crate::leader_epoch::EpochChange;
use crate::log::Log;
use crate::segment::LazyFile;
use crate::wires::{Pending, is_exhausted, may_pass};

/// The delay before the disk is retried after a failure, in milliseconds.
pub(crate) const SPACE_RETRY_MS: u64 = 1_000;

/// The free space required to resume appends. It exceeds the default maximum batch size.
pub(crate) const SPACE_PROBE_BYTES: u64 = 4 << 20;

impl Log {
    /// Handles a failure to write or to create a segment.
    pub(crate) fn on_storage_error<M>(
        &mut self,
        now: Now,
        error: IoError,
        what: &'static str,
        ops: &mut Vec<Op<M>>,
    ) {
        if !may_pass(error) {
            self.fail(format!("{what} in {} failed: {error}", self.spec.dir.display()));
            return;
        }
        self.abandon_appends(AppendError::NoSpace);
        let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
        if is_exhausted(error) {
            self.note_exhausted(what, error);
        } else {
            self.events.push(LogEvent::SpaceGone);
        }
        self.begin_cutting(retry_at, ops);
    }

    /// Fails all unwritten batches and moves the log end offset back to the written end.
    pub(crate) fn abandon_appends(&mut self, error: AppendError) {
        let keep_from = match error {
            // Written batches are kept, because their fsync may still succeed.
            AppendError::NoSpace => self.written,
            AppendError::NotReady
            | AppendError::Failed
            | AppendError::Closed
            | AppendError::TooLarge
            | AppendError::QueueFull
            | AppendError::Producer(_) => Offset(-1),
        };
        let first = self.appender.acks.partition_point(|ack| ack.end <= keep_from);
        for ack in self.appender.acks.drain(first..) {
            self.events.push(LogEvent::AppendFailed { ticket: ack.ticket, error });
        }
        let queue = std::mem::take(&mut self.appender.queue);
        for queued in queue.into_iter().rev() {
            self.producers.rewind(queued.stamped.header.producer_id, queued.before.as_deref());
            self.producers.note_refused(&queued.stamped.header);
        }
        for (header, before) in std::mem::take(&mut self.appender.in_flight).into_iter().rev() {
            self.producers.rewind(header.producer_id, before.as_deref());
            self.producers.note_refused(&header);
        }
        self.log_end = self.written;
        self.aborted.truncate(self.log_end);
        if self.epochs.truncate_from_end(self.log_end) == EpochChange::Changed {
            self.is_epochs_dirty = true;
        }
        if self.is_elected && error == AppendError::NoSpace {
            // Followers that copied the abandoned batches need this entry to truncate them.
            self.note_epoch(self.spec.leader_epoch, self.log_end);
        }
        if !self.segments.is_empty() {
            self.appender.reset_tip(&self.segments);
        }
    }

    /// Starts truncating the remains of a failed write, and discards the next segment.
    pub(crate) fn begin_cutting<M>(&mut self, retry_at: Mono, ops: &mut Vec<Op<M>>) {
        assert!(self.cover.held.is_empty(), "a log that holds writes makes no others");
        self.appender.storage = Storage::Cutting { retry_at };
        let active = self.active_mut();
        active.reserved_bytes = 0;
        if let Some(file) = active.file.get().cloned() {
            // If the process is killed before the truncation is synced, its successor must know.
            // Otherwise a power loss could restore the old bytes over newly appended ones.
            if self.is_marked_for_sync(ops) {
                self.truncation(file, ops);
            } else {
                self.sync.deferred.push((Pending::Truncation, file));
            }
        }
        self.maybe_drop_next(ops);
    }

    /// Truncates the active segment to the length that is known to be written.
    pub(crate) fn truncation<M>(&mut self, file: FileRef, ops: &mut Vec<Op<M>>) {
        let length = self.active().bytes;
        let token = self.wires.token(Pending::Truncation);
        ops.push(Op::Truncate { token, file, length });
    }

    /// Removes the next segment's file once it is no longer being opened. The file is named after a
    /// base offset that no batch will have.
    fn maybe_drop_next<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_droppable =
            self.appender.next.as_ref().is_some_and(|next| !matches!(next.file, LazyFile::Opening));
        if !is_droppable {
            return;
        }
        if let Some(next) = self.appender.next.take() {
            let path = self.spec.dir.join(crate::segment::log_name(next.base));
            let token = self.wires.token(Pending::NextRemoved { base: next.base });
            ops.push(Op::Remove { token, path });
        }
    }

    /// Handles the completion of a step in the recovery from a full disk.
    pub(crate) fn on_space_step<M>(
        &mut self,
        now: Now,
        step: &Pending,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
        match (step, result) {
            (Pending::Probed, Ok(())) => {
                self.appender.storage = Storage::Healthy;
                self.events.push(LogEvent::SpaceBack);
                self.flush_sealed_indexes(ops);
            }
            (Pending::Probed, Err(_)) => {
                let active = self.active_mut();
                active.reserved_from = active.reserved_bytes;
                self.appender.storage = Storage::Full { retry_at };
            }
            // Until the truncation is synced, a power loss can restore batches that producers saw
            // fail. They could replace batches acknowledged since, or appear between this segment
            // and the next.
            (Pending::Truncation, Ok(())) => self.sync_truncation(ops),
            (Pending::TruncationSynced, Err(error)) => {
                let dir = self.spec.dir.display().to_string();
                self.fail_sync(format!("fsync of a segment in {dir} failed: {error}"));
            }
            // Later appends are not durable until the removal is. If a power loss restored the
            // file, this segment would end at that file's base offset.
            (Pending::NextRemoved { .. }, Ok(())) => self.sync.is_directory_dirty = true,
            (Pending::NextRemoved { base }, Err(error)) if may_pass(error) => {
                let file = LazyFile::Closed;
                self.appender.next = Some(NextSegment { base: *base, file, failed: None });
                self.appender.storage = Storage::Full { retry_at };
            }
            (_, Ok(())) => {}
            (_, Err(error)) if may_pass(error) => self.begin_cutting(retry_at, ops),
            (_, Err(error)) => self.fail(format!(
                "cannot truncate {} after a failed write: {error}",
                self.spec.dir.display()
            )),
        }
    }

    /// Syncs the truncation before the truncated range is overwritten. It first waits for a running
    /// sync pass, which may sync the same file.
    fn sync_truncation<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Some(file) = self.active().file.get().cloned() else {
            return;
        };
        if self.sync.is_running() {
            self.sync.deferred.push((Pending::TruncationSynced, file));
        } else {
            self.sync_file(Pending::TruncationSynced, file, ops);
        }
    }

    /// Returns whether a truncation is being synced. A sync pass must not sync the same file
    /// meanwhile, because the kernel may report a failure to only one of two concurrent syncs.
    pub(crate) fn is_cut_in_sync(&self) -> bool {
        let is_truncated = |pending: &Pending| matches!(pending, Pending::TruncationSynced);
        self.wires.has(is_truncated)
            || self.sync.deferred.iter().any(|(pending, _)| is_truncated(pending))
    }

    /// Takes the next step in the recovery from a full disk.
    pub(crate) fn pursue_space<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let waits = |until: Mono| now.mono < until;
        if !matches!(self.appender.storage, Storage::Full { retry_at } if waits(retry_at)) {
            self.maybe_drop_next(ops);
        }
        let is_cutting = self.appender.next.is_some()
            || self.sync.deferred.iter().any(|(pending, _)| pending.is_of_cutting())
            || self.wires.has(Pending::is_of_cutting)
            || self.active().is_reserving
            || self.active().is_trimming;
        match self.appender.storage {
            Storage::Cutting { retry_at } if !is_cutting => {
                self.appender.storage = Storage::Full { retry_at };
            }
            Storage::Full { retry_at } if waits(retry_at) => {}
            // The previous attempt to remove the next segment's file failed.
            Storage::Full { .. } if is_cutting => {
                let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
                self.appender.storage = Storage::Cutting { retry_at };
            }
            Storage::Full { retry_at } => self.probe(retry_at, ops),
            Storage::Healthy | Storage::Cutting { .. } | Storage::Probing { .. } => {}
        }
    }

    /// Tests for free space by preallocating blocks after the end of the active segment.
    fn probe<M>(&mut self, retry_at: Mono, ops: &mut Vec<Op<M>>) {
        self.appender.storage = Storage::Probing { retry_at };
        let length = match self.spec.config.reserve_bytes {
            0 => SPACE_PROBE_BYTES,
            bytes => bytes,
        };
        let active = self.active_mut();
        let position = active.bytes;
        let token_for = Pending::Probed;
        if let Some(file) = active.file.get().cloned() {
            active.reserved_bytes = position + length;
            let token = self.wires.token(token_for);
            ops.push(Op::Allocate { token, file, position, length });
        } else {
            // The segment file could not be created. The next append retries that.
            self.appender.storage = Storage::Healthy;
            self.events.push(LogEvent::SpaceBack);
        }
    }
}
