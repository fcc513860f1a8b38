//! Handling of a full disk: unwritten batches fail, the segment is truncated to the written end,
//! and a probe detects when space is available again.

use millrace_io::{FileRef, IoError, Mono, Now, Op};

use crate::event::{AppendError, LogEvent};
use crate::in_flight::{Pending, is_exhausted, is_transient};
use crate::log::Log;
use crate::log::append::storage::Storage;
use crate::log::roll::next::NextSegment;
use crate::log::roll::tip::Tip;

/// The delay before the disk is retried after a failure, in milliseconds.
pub(crate) const SPACE_RETRY_MS: u64 = 1_000;

/// The free space required to resume appends. It exceeds the default maximum batch size.
pub(crate) const SPACE_PROBE_BYTES: u64 = 4 << 20;
/// The same for a log that may use the disk's headroom.
const HEADROOM_PROBE_BYTES: u64 = 256 << 10;

impl Log {
    /// Handles a failure to write or to create a segment. A lack of disk space, file descriptors or
    /// memory is retried later, and any other error is fatal.
    pub(in crate::log) fn on_storage_error<M>(
        &mut self,
        now: Now,
        error: IoError,
        action: &'static str,
        ops: &mut Vec<Op<M>>,
    ) {
        if !is_transient(error) {
            self.fail(format!("{action} in {} failed: {error}", self.spec.dir.display()));
            return;
        }

        self.abandon_appends(AppendError::NoSpace);
        let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
        if is_exhausted(error) {
            self.report_exhausted(action, error);
        } else {
            self.events.push(LogEvent::DiskFull);
        }
        self.begin_space_recovery(retry_at, ops);
    }

    /// Fails all unwritten batches and moves the log end offset back to the written end. Unless
    /// the error is `NoSpace`, written batches that are not yet acknowledged fail too.
    pub(in crate::log) fn abandon_appends(&mut self, error: AppendError) {
        // On a full disk, written batches are kept, because their fsync may still succeed.
        let kept_end = (error == AppendError::NoSpace).then_some(self.offsets.written());
        for ack in self.appender.take_acks_after(kept_end) {
            self.events.push(LogEvent::AppendFailed { ticket: ack.ticket, error });
        }

        // The producer state is rolled back from the newest batch to the oldest.
        for (header, undo) in self.appender.take_unwritten().rev() {
            self.producers.rewind(header.producer_id, undo.as_deref());
            self.producers.record_rejected(&header);
        }

        self.disk.settle_all();
        self.offsets.discard_unwritten();
        self.aborted.truncate(self.offsets.log_end());
        self.epochs.truncate_from_end(self.offsets.log_end());
        if self.is_elected && error == AppendError::NoSpace {
            // Followers that copied the abandoned batches need this entry to truncate them.
            self.epochs.record(self.spec.leader_epoch, self.offsets.log_end());
        }
        if !self.segments.is_empty() {
            self.tip = Tip::of(self.segments.active());
        }
    }

    /// Starts truncating the remains of a failed write, and discards the next segment.
    pub(in crate::log) fn begin_space_recovery<M>(&mut self, retry_at: Mono, ops: &mut Vec<Op<M>>) {
        assert!(self.held.is_empty(), "a log that holds writes makes no others");
        self.storage = Storage::Truncating { retry_at };

        let active = self.segments.active_mut();
        active.reservation.release();
        if let Some(file) = active.file.get().cloned() {
            // If the process is killed before the truncation is synced, its successor must know.
            // Otherwise a power loss could restore the old bytes over newly appended ones.
            if self.ensure_sync_marker(ops) {
                self.truncate_active(file, ops);
            } else {
                self.sync_marker.defer(Pending::Truncation, file);
            }
        }

        self.next_segment.maybe_remove(&self.spec.dir, &mut self.in_flight_ops, ops);
    }

    /// Truncates the active segment to the length that is known to be written.
    pub(in crate::log) fn truncate_active<M>(&mut self, file: FileRef, ops: &mut Vec<Op<M>>) {
        let length = self.segments.active().bytes;
        let token = self.in_flight_ops.register(Pending::Truncation);
        ops.push(Op::Truncate { token, file, length });
    }

    /// Handles the completion of a step in the recovery from a full disk.
    pub(in crate::log) fn on_space_step<M>(
        &mut self,
        now: Now,
        step: &Pending,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
        match (step, result) {
            (Pending::Probed, Ok(())) => {
                self.storage = Storage::Healthy;
                self.events.push(LogEvent::SpaceAvailable);
                self.flush_sealed_indexes(ops);
            }
            (Pending::Probed, Err(_)) => {
                // The probe's range was not allocated, so no write may rely on its blocks.
                let active = self.segments.active_mut();
                active.reservation.revoke_guarantee();
                self.storage = Storage::Full { retry_at };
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
            (Pending::NextRemoved { .. }, Ok(())) => self.sync.mark_directory_dirty(),
            (Pending::NextRemoved { base }, Err(error)) if is_transient(error) => {
                self.next_segment = NextSegment::Abandoned { base: *base };
                self.storage = Storage::Full { retry_at };
            }
            (_, Ok(())) => {}
            (_, Err(error)) if is_transient(error) => self.begin_space_recovery(retry_at, ops),
            (_, Err(error)) => self.fail(format!(
                "cannot truncate {} after a failed write: {error}",
                self.spec.dir.display()
            )),
        }
    }

    /// Syncs the truncation before the truncated range is overwritten. It first waits for a running
    /// sync pass, which may sync the same file.
    fn sync_truncation<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Some(file) = self.segments.active().file.get().cloned() else {
            return;
        };

        if self.sync.is_running() {
            self.sync_marker.defer(Pending::TruncationSynced, file);
        } else {
            self.sync_file(Pending::TruncationSynced, file, ops);
        }
    }

    /// Returns whether a truncation is being synced. A sync pass must not sync the same file
    /// meanwhile, because the kernel may report a failure to only one of two concurrent syncs.
    pub(in crate::log) fn is_syncing_truncation(&self) -> bool {
        let is_truncation_sync = |pending: &Pending| matches!(pending, Pending::TruncationSynced);
        self.in_flight_ops.any(is_truncation_sync)
            || self.sync_marker.any_deferred(is_truncation_sync)
    }

    /// Takes the next step in the recovery from a full disk.
    pub(in crate::log) fn advance_space_recovery<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let waits = |until: Mono| now.mono < until;
        // The file of an abandoned roll is removed, but a failed removal waits for the retry.
        if !matches!(self.storage, Storage::Full { retry_at } if waits(retry_at)) {
            self.next_segment.maybe_remove(&self.spec.dir, &mut self.in_flight_ops, ops);
        }

        let is_cleaning_up = self.next_segment.is_pending()
            || self.sync_marker.any_deferred(Pending::is_write_cleanup)
            || self.in_flight_ops.any(Pending::is_write_cleanup)
            || self.segments.active().reservation.is_busy();

        match self.storage {
            Storage::Truncating { retry_at } if !is_cleaning_up => {
                self.storage = Storage::Full { retry_at };
            }
            Storage::Full { retry_at } if waits(retry_at) => {}
            // The previous attempt to remove the next segment's file failed.
            Storage::Full { .. } if is_cleaning_up => {
                let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
                self.storage = Storage::Truncating { retry_at };
            }
            // The probe would take the headroom.
            Storage::Full { .. } if !self.disk.admits(SPACE_PROBE_BYTES) => {
                self.storage = Storage::Full { retry_at: now.mono.plus_ms(SPACE_RETRY_MS) };
            }
            Storage::Full { retry_at } => self.probe(retry_at, ops),
            Storage::Healthy | Storage::Truncating { .. } | Storage::Probing { .. } => {}
        }
    }

    /// Tests for free space by preallocating blocks after the end of the active segment.
    fn probe<M>(&mut self, retry_at: Mono, ops: &mut Vec<Op<M>>) {
        self.storage = Storage::Probing { retry_at };
        let length = match self.spec.config.reserve_bytes {
            0 if self.disk.may_use_headroom() => HEADROOM_PROBE_BYTES,
            0 => SPACE_PROBE_BYTES,
            bytes => bytes,
        };

        let active = self.segments.active_mut();
        let position = active.bytes;
        if let Some(file) = active.file.get().cloned() {
            active.reservation.assume_until(position + length);
            let token = self.in_flight_ops.register(Pending::Probed);
            ops.push(Op::Allocate { token, file, position, length });
        } else {
            // The segment file could not be created. The next append retries that.
            self.storage = Storage::Healthy;
            self.events.push(LogEvent::SpaceAvailable);
        }
    }
}
