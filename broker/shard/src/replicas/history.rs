//! Logs why records have left a replica.
//!
//! The messages name only the reason, so that the log can summarize the lines of many partitions.

use millrace_engine::{CompactionReport, DeletedRecords, DeletionCause};
use millrace_logging::target;
use millrace_replication::BrokerId;
use millrace_share::SHARE_STATE_TOPIC;
use tracing::{debug, info, warn};

use crate::context::Context;
use crate::replicas::Partition;

impl Partition {
    #[cold]
    pub(super) fn log_opened(&self) {
        debug!(
            target: target::STORAGE,
            partition = self.name(),
            start_offset = self.log.log_start_offset().0,
            end_offset = self.log.log_end_offset().0,
            "opened the log"
        );
    }

    #[cold]
    pub(super) fn log_deleted_records(&self, deleted: DeletedRecords) {
        let DeletedRecords { from, to, cause } = deleted;
        if from == to {
            return;
        }

        let reason = match cause {
            DeletionCause::RetentionTime => "they are older than retention.ms",
            DeletionCause::RetentionSize => "the log is larger than retention.bytes",
            DeletionCause::Requested if &*self.topic == SHARE_STATE_TOPIC => "they are obsolete",
            DeletionCause::Requested => "a client has sent DeleteRecords",
            DeletionCause::Snapshot => "a snapshot replaces them",
            DeletionCause::RetentionDisk => "the disk has reached millrace.retention.disk.percent",
            DeletionCause::Leader => "the leader has deleted them",
            DeletionCause::TierRetention => "the tier exceeds retention.ms or retention.bytes",
            DeletionCause::Store => "the log in the object store starts after them",
            DeletionCause::FilesRemoved => "their files were removed from every replica",
            DeletionCause::TierRemoved => "tiered storage was disabled",
        };
        let is_retention = matches!(
            cause,
            DeletionCause::RetentionTime
                | DeletionCause::RetentionSize
                | DeletionCause::TierRetention
        );

        let config = &self.log.spec().config;
        info!(
            target: target::STORAGE,
            partition = self.name(),
            event = "records_deleted",
            first_offset = from.0,
            last_offset = to.0 - 1,
            retention_ms = if is_retention { config.retention_ms } else { None },
            retention_bytes = if is_retention { config.retention_bytes } else { None },
            "deleted records because {reason}"
        );
    }

    /// Logs and counts the local copies that were dropped since the log had `previous_bytes`.
    pub(super) fn log_offload(&self, cx: &Context, previous_bytes: u64) {
        let bytes = previous_bytes.saturating_sub(self.log.size_bytes());
        if bytes == 0 {
            return;
        }

        cx.counters.retention_disk_offloaded_bytes.add(bytes);
        info!(
            target: target::STORAGE,
            partition = self.name(),
            event = "local_copies_dropped",
            bytes,
            below_offset = self.log.local_start_offset().0,
            "dropped local copies of tiered records because the disk has reached \
             millrace.retention.disk.percent"
        );
    }

    pub(crate) fn log_compaction(&self, report: &CompactionReport) {
        debug!(
            target: target::CLEANER,
            partition = self.name(),
            bytes_read = report.bytes_read,
            bytes_written = report.bytes_written,
            "finished a compaction"
        );

        if report.removed_records > 0 {
            info!(
                target: target::CLEANER,
                partition = self.name(),
                event = "records_compacted",
                records = report.removed_records,
                below_offset = report.cleaned_to.0,
                "removed obsolete records because cleanup.policy includes compact"
            );
        }
    }

    /// Logs that the records from `offset` on are about to be removed.
    #[cold]
    pub(super) fn log_truncation(&self, offset: i64) {
        let partition = self.name();
        let event = "log_truncated";
        let first_offset = offset.max(self.log.log_start_offset().0);
        let last_offset = self.log.log_end_offset().0 - 1;

        if first_offset < self.log.high_watermark().0 {
            warn!(
                target: target::REPLICATION,
                partition, event, first_offset, last_offset,
                "truncating committed records because the leader lacks them and the topic has \
                 unclean.leader.election.enable=true"
            );
        } else if first_offset <= last_offset {
            info!(
                target: target::REPLICATION,
                partition, event, first_offset, last_offset,
                "truncating records above the high watermark because the leader lacks them"
            );
        }
    }

    /// Logs that the log is about to be emptied and to continue at `offset`, where `source` starts.
    #[cold]
    pub(super) fn log_restart(&self, offset: i64, source: &str) {
        info!(
            target: target::REPLICATION,
            partition = self.name(),
            event = "log_truncated",
            end_offset = self.log.log_end_offset().0,
            new_start_offset = offset,
            "emptying the log because that of {source} starts after its end"
        );
    }

    /// Logs that the replica is about to be deleted.
    pub(super) fn log_removal(&self, cx: &Context) {
        let reason = match cx.partition_metadata(self.id) {
            None => "its topic was deleted",
            Some(metadata) if metadata.replicas.contains(&BrokerId(cx.setup.node_id)) => {
                "it must be copied again"
            }
            Some(_) => "the partition was reassigned to other brokers",
        };

        info!(
            target: target::STORAGE,
            partition = self.name(),
            event = "replica_deleted",
            "deleting the replica because {reason}"
        );
    }
}
