//! Totals the recovery of a shard's logs after an unclean shutdown, and estimates the work that the
//! next recovery would have.

use bytes::Bytes;
use millrace_engine::{Offset, Opening, OtherReplicas, RecoveryReport};
use millrace_io::Mono;
use millrace_logging::target;
use tracing::info;

use crate::context::{Context, Location, PartitionId, StartupState};
use crate::replicas::losses::may_be_shortened;
use crate::replicas::{Partition, RECOVERY_PROGRESS_MS, Replicas, Timer};

/// A checkpoint is written early once recovery would have to read this many bytes, and at least
/// [`CHECKPOINT_MULTIPLE`] times the checkpoint's size.
const WORK_BYTES_MAX: u64 = 256 << 20;
const CHECKPOINT_MULTIPLE: u64 = 1_000;
/// A byte of a `group-commit` log counts this many times, because recovery also writes and syncs it.
const SYNCED_WEIGHT: u64 = 4;

/// Totals of the logs that were recovered and not yet reported.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    /// The number of logs that startup has found for this shard, and of those that are open.
    found_logs: usize,
    opened_logs: usize,
    progress_at: Option<Mono>,
    logs: u64,
    batches: u64,
    bytes: u64,
    truncated_logs: u64,
    truncated_bytes: u64,
    restored: u64,
    /// The weighted bytes that were written since the last checkpoint.
    work_bytes: u64,
    /// Whether a replicated log has a sealed segment, and may not be in any checkpoint.
    has_unlisted_segment: bool,
}

impl Recovered {
    pub(super) fn record_write(&mut self, now: Mono, partition: &mut Partition, chunks: &[Bytes]) {
        let log = &partition.log;
        let bytes = chunks.iter().map(Bytes::len).sum::<usize>() as u64;
        self.work_bytes += if log.wants_wal() { bytes * SYNCED_WEIGHT } else { bytes };

        // Recovery notices that first segments were removed only if a checkpoint lists the log.
        if now < partition.unlisted_until && log.is_replicated() && log.segment_count() > 1 {
            partition.unlisted_until = now;
            self.has_unlisted_segment = true;
        }
    }

    /// Whether a checkpoint of this size should be written before its interval is over.
    #[inline]
    pub(super) const fn is_checkpoint_due(&self, checkpoint_bytes: u64) -> bool {
        let work = self.work_bytes;
        self.has_unlisted_segment
            || work >= WORK_BYTES_MAX && work >= checkpoint_bytes * CHECKPOINT_MULTIPLE
    }

    /// Restarts the count, because a checkpoint begins. Returns whether a log is waiting for it.
    pub(super) const fn on_checkpoint(&mut self) -> bool {
        self.work_bytes = 0;
        std::mem::replace(&mut self.has_unlisted_segment, false)
    }

    fn add(&mut self, opening: &Opening, report: &RecoveryReport) {
        self.opened_logs += 1;
        self.restored += report.replayed.restored;
        if !opening.is_clean {
            self.logs += 1;
            self.batches += report.scanned_batches;
            self.bytes += report.scanned_bytes;
            self.truncated_logs += u64::from(report.truncation.is_some());
            self.truncated_bytes += report.truncation.map_or(0, |truncation| truncation.bytes);
        }
    }

    /// Logs the totals and resets them.
    fn report(&mut self, cx: &Context) {
        let Self { logs, batches, bytes, truncated_logs, truncated_bytes, restored, .. } =
            std::mem::take(self);
        if restored > 0 {
            let shard = cx.id.0;
            info!(
                target: target::STORAGE,
                "shard {shard} restored {restored} batches from the write-ahead log"
            );
        }
        if logs == 0 {
            return;
        }

        let truncated = match truncated_logs {
            0 => "nothing was truncated".to_owned(),
            _ => format!("{truncated_bytes} bytes were truncated from {truncated_logs} partitions"),
        };
        info!(
            target: target::STORAGE,
            "shard {} recovered {logs} partitions after an unclean shutdown: {batches} batches \
             ({bytes} bytes) were verified, {truncated}",
            cx.id.0
        );
    }
}

impl Partition {
    /// Records a log that starts later than it was known to, although no retention applies. A crash may
    /// leave no other trace of lost segments, but a directory from Apache Kafka looks the same.
    fn check_start(&mut self, opening: &Opening) {
        let config = &self.log.spec().config;
        let checkpointed = opening.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.log_start);
        let has_moved = self.log.log_start_offset() > opening.log_start.max(Offset(checkpointed));
        self.has_moved_start |= has_moved && config.cleanup_compact && !config.cleanup_delete;
    }

    /// Whether a log that `check_start` has recorded starts after its leader's. This returns true
    /// at most once.
    pub(super) fn lacks_start(&mut self, leader_start: i64) -> bool {
        std::mem::take(&mut self.has_moved_start)
            && (0..self.log.log_start_offset().0).contains(&leader_start)
    }
}

impl Replicas {
    pub(super) fn begin_recovery_progress(&mut self, cx: &Context, on_disk: &StartupState) {
        let found = on_disk.locations.iter().filter(|(id, location)| {
            matches!(location, Location::Found(_)) && cx.owner_of(**id) == cx.id
        });
        self.recovered.found_logs = found.count();
        self.schedule_recovery_progress(cx);
    }

    fn schedule_recovery_progress(&mut self, cx: &Context) {
        let due = cx.now.mono.plus_ms(RECOVERY_PROGRESS_MS);
        self.deadlines.reset(&mut self.recovered.progress_at, Some(due), Timer::Recovery);
    }

    /// Logs how far the logs have been opened, as long as any is opening.
    pub(super) fn log_recovery_progress(&mut self, cx: &Context) {
        self.recovered.progress_at = None;
        let running =
            self.partitions.iter().filter_map(|partition| partition.log.recovery_progress());
        let total = running.reduce(|sum, bytes| (sum.0 + bytes.0, sum.1 + bytes.1));
        let Some((verified, left)) = total else { return };

        let Recovered { found_logs, opened_logs, bytes, .. } = self.recovered;
        info!(
            target: target::STORAGE,
            "shard {} is recovering: {opened_logs} of {} partitions are open, {} bytes were \
             verified, and at least {left} bytes are left",
            cx.id.0,
            found_logs.max(opened_logs + 1),
            bytes + verified
        );
        self.schedule_recovery_progress(cx);
    }

    /// Passes the result of a log's recovery at startup to the parts that it concerns.
    pub(super) fn on_recovered(
        &mut self,
        cx: &Context,
        id: PartitionId,
        opening: &Opening,
        report: &RecoveryReport,
    ) {
        if let Some(partition) = self.partitions.get_mut(id) {
            if may_be_shortened(cx, &partition.log, opening, report) {
                self.losses.suspect(cx, &mut self.deadlines, id);
            }
            partition.check_start(opening);
        }

        // An empty directory takes the place of an only replica whose disk was replaced.
        let is_substitute = cx.has_peers
            && opening.other_replicas == OtherReplicas::None
            && opening.checkpoint.is_none()
            && report.log_end == Offset(0);
        self.record_log_at_startup(id, is_substitute || report.log_end < opening.expected_end());

        if let Some(deferred) = &mut self.deferred
            && opening.has_diverged(report)
        {
            deferred.mark_diverged(id);
        }
        self.recovered.add(opening, report);
    }

    /// Logs the totals once every log has opened or failed at startup. Returns the partitions that
    /// were not opened.
    pub(crate) fn report_recovery(&mut self, cx: &Context) -> Vec<PartitionId> {
        self.deadlines.reset(&mut self.recovered.progress_at, None, Timer::Recovery);
        self.recovered.report(cx);
        self.partitions.unrecovered()
    }
}
