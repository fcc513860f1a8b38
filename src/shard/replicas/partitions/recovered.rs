//! Totals the recovery of a shard's logs after an unclean shutdown, for a single log line.

use millrace_engine::RecoveryReport;
use tracing::info;

use crate::logging::target;
use crate::shard::context::Context;
use crate::shard::replicas::Replicas;

/// Totals of the logs that were recovered and not yet reported.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    logs: u64,
    batches: u64,
    bytes: u64,
    truncated_logs: u64,
    truncated_bytes: u64,
}

impl Recovered {
    pub(super) fn add(&mut self, report: &RecoveryReport) {
        self.logs += 1;
        self.batches += report.scanned_batches;
        self.bytes += report.scanned_bytes;
        self.truncated_logs += u64::from(report.truncation.is_some());
        self.truncated_bytes += report.truncation.map_or(0, |truncation| truncation.bytes);
    }
}

impl Replicas {
    /// Logs the totals once every log has opened or failed at startup.
    pub(crate) fn report_recovery(&mut self, cx: &mut Context) {
        let Recovered { logs, batches, bytes, truncated_logs, truncated_bytes } =
            std::mem::take(&mut self.partitions.recovered);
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
