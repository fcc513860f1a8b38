//! Totals the recovery of a shard's logs after an unclean shutdown, and estimates the work that the
//! next recovery would have.

use bytes::Bytes;
use millrace_engine::{Log, Opening, RecoveryReport};
use tracing::info;

use crate::logging::target;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::Replicas;
use crate::shard::replicas::losses::may_be_shortened;

/// A checkpoint is written early once recovery would have to read this many bytes, and at least
/// [`CHECKPOINT_MULTIPLE`] times the checkpoint's size.
const WORK_BYTES_MAX: u64 = 256 << 20;
const CHECKPOINT_MULTIPLE: u64 = 1_000;
/// A byte of a `group-commit` log counts this many times, because recovery also writes and syncs it.
const SYNCED_WEIGHT: u64 = 4;

/// Totals of the logs that were recovered and not yet reported.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    logs: u64,
    batches: u64,
    bytes: u64,
    truncated_logs: u64,
    truncated_bytes: u64,
    restored: u64,
    /// The weighted bytes that were written since the last early checkpoint.
    work_bytes: u64,
}

impl Recovered {
    pub(super) fn note_write(&mut self, log: &Log, chunks: &[Bytes]) {
        let bytes = chunks.iter().map(Bytes::len).sum::<usize>() as u64;
        self.work_bytes += if log.wants_wal() { bytes * SYNCED_WEIGHT } else { bytes };
    }
}

impl Replicas {
    /// Whether enough was written to justify a checkpoint of this size. If so, the count restarts.
    pub(crate) fn take_much_written(&mut self, checkpoint_bytes: u64) -> bool {
        let work = &mut self.partitions.recovered.work_bytes;
        let is_much = *work >= WORK_BYTES_MAX && *work >= checkpoint_bytes * CHECKPOINT_MULTIPLE;
        if is_much {
            *work = 0;
        }
        is_much
    }

    pub(super) fn on_recovered(
        &mut self,
        cx: &Context,
        id: PartitionId,
        opening: &Opening,
        report: &RecoveryReport,
    ) {
        if self.partitions.get(id).is_some_and(|it| may_be_shortened(cx, &it.log, opening, report))
        {
            self.suspect_loss(cx, id);
        }
        if let Some(partition) = self.partitions.get(id) {
            self.rebuilds.check_start(id, &partition.log, opening);
        }
        if let Some(deferred) = &mut self.deferred
            && opening.has_diverged(report)
        {
            deferred.diverged.insert(id);
        }
        let totals = &mut self.partitions.recovered;
        totals.restored += report.replayed.restored;
        if !opening.is_clean {
            totals.logs += 1;
            totals.batches += report.scanned_batches;
            totals.bytes += report.scanned_bytes;
            totals.truncated_logs += u64::from(report.truncation.is_some());
            totals.truncated_bytes += report.truncation.map_or(0, |truncation| truncation.bytes);
        }
    }

    /// Logs the totals once every log has opened or failed at startup. Returns the partitions that
    /// were not opened.
    pub(crate) fn report_recovery(&mut self, cx: &Context) -> Vec<PartitionId> {
        let failed = self.partitions.iter().filter(|it| it.opening.is_some()).map(|it| it.id);
        let failed: Vec<_> = failed.chain(self.partitions.offline.iter().copied()).collect();
        let Recovered { logs, batches, bytes, truncated_logs, truncated_bytes, restored, .. } =
            std::mem::take(&mut self.partitions.recovered);
        if restored > 0 {
            let shard = cx.id.0;
            info!(
                target: target::STORAGE,
                "shard {shard} restored {restored} batches from the write-ahead log"
            );
        }
        if logs == 0 {
            return failed;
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
        failed
    }
}
