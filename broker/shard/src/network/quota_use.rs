//! Publishes quota usage to the admin port, every second while there is any. The usage comes from
//! the shard's meters and, on shard 0, from the controller's token buckets.

use std::sync::Arc;

use millrace_io::Mono;
use millrace_net::quota::{QuotaEntity, UsageTotals};

use crate::context::Context;
use crate::metrics::quota_use::QuotaTable;
use crate::network::quotas::ms;
use crate::network::{Network, Timer};

/// The delay between usage and its publication, in ms.
const REPORT_MS: u64 = 1_000;
/// The interval between checks for entities that have been idle for a long time, in ms.
const CHECK_INTERVAL_MS: u64 = 60_000;

/// The usage table and the time of its next publication.
#[derive(Debug, Default)]
pub(super) struct QuotaReport {
    table: QuotaTable,
    deadline: Option<Mono>,
}

impl Network {
    /// Schedules a report within [`REPORT_MS`], because there may be new usage.
    pub(super) fn report_quota_use_soon(&mut self, now: Mono) {
        let at = now.plus_ms(REPORT_MS);
        if self.quota_use.deadline.is_none_or(|deadline| deadline > at) {
            self.set_quota_use_deadline(at);
        }
    }

    fn set_quota_use_deadline(&mut self, at: Mono) {
        self.deadlines.reset(&mut self.quota_use.deadline, Some(at), Timer::QuotaUse);
    }

    /// Publishes changed quota usage to the admin port, and schedules the next report.
    pub(super) fn on_quota_use_due(&mut self, cx: &Context) {
        let now = cx.now.mono;
        self.quota_use.deadline = None;
        self.gather_quota_use(now);
        if cx.is_stopping() {
            return;
        }

        if self.quota_use.table.has_changed() {
            let report = Arc::new(self.quota_use.table.report());
            // Publishing fails while a reader holds the lock. The next report retries.
            if cx.counters.quota_use.publish(report) {
                self.quota_use.table.mark_published();
            }
        }

        if self.quota_use.table.has_changed() || !self.quotas.meters.is_empty() {
            self.set_quota_use_deadline(now.plus_ms(REPORT_MS));
        } else if !self.quota_use.table.is_empty() {
            // Without new usage, the table is only checked for entities that have long been idle.
            self.set_quota_use_deadline(now.plus_ms(CHECK_INTERVAL_MS));
        }
    }

    /// Moves the accumulated usage from the meters into the table.
    pub(super) fn gather_quota_use(&mut self, now: Mono) {
        let spent = self.quotas.meters.take_totals();
        self.quota_use.table.record(ms(now), spent);
    }

    /// Adds what clients used of their controller mutation quotas to the next report.
    pub(crate) fn record_mutations(
        &mut self,
        now: Mono,
        spent: impl FnOnce() -> Vec<(QuotaEntity, UsageTotals)>,
    ) {
        if self.quotas.is_active {
            self.quota_use.table.record(ms(now), spent());
            self.report_quota_use_soon(now);
        }
    }
}
