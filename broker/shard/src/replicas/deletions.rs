//! Completes DeleteRecords only when all live replicas have stored the new start, so that neither a
//! crash nor a future leader can expose the records again.
//!
//! A follower learns the leader's log start offset from a fetch response, and reports its own in
//! a fetch once that is durable. Source: KIP-107.
//!
//! A follower whose oldest files were removed reports the first offset that remains. The leader
//! thereby also learns when no replica has the records that it lacks itself.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_engine::{DeletionCause, Offset};
use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_replication::controller::is_internal_topic;

use crate::context::{Context, OwnerResponse, PartitionId};
use crate::replicas::Replicas;
use crate::replicas::leading::Role;
use crate::replicas::partitions::Partition;
use crate::replicas::reports::Reports;

/// A DeleteRecords request that waits for the disk or for the followers.
#[derive(Clone, Copy, Debug)]
struct Deletion {
    ticket: Ticket,
    /// The records below this offset are deleted.
    offset: i64,
    until: Mono,
}

impl Deletion {
    /// Returns the response, or `None` if the request keeps waiting.
    fn result(&self, cx: &Context, partition: &Partition) -> Option<Result<i64, ErrorCode>> {
        let log = &partition.log;
        // The log's own write always ends, so it needs no timeout.
        if log.stored_start_offset().0 < self.offset {
            return None;
        }

        let log_start = log.log_start_offset().min(log.stored_start_offset()).0;
        let deleted_to = match partition.replica.as_ref().map(|replica| &replica.role) {
            None => log_start,
            Some(Role::Leading(leading)) => leading.low_watermark(&cx.image, log_start),
            Some(Role::Following { .. } | Role::Waiting) => {
                return Some(Err(ErrorCode::NotLeaderOrFollower));
            }
        };
        if deleted_to >= self.offset {
            Some(Ok(deleted_to))
        } else if self.until <= cx.now.mono {
            Some(Err(ErrorCode::RequestTimedOut))
        } else {
            None
        }
    }
}

/// The DeleteRecords requests of one partition that have no response yet.
#[derive(Debug, Default)]
pub(super) struct Deletions {
    waiting: Vec<Deletion>,
}

impl Deletions {
    pub(super) const fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn fail_all(&mut self, cx: &mut Context, error: ErrorCode) {
        for deletion in std::mem::take(&mut self.waiting) {
            cx.respond(deletion.ticket, OwnerResponse::DeletedRecords(Err(error)));
        }
    }
}

impl Replicas {
    /// Advances the start of each led log past the segments that were removed from all replicas.
    pub(crate) fn skip_removed_starts(
        &mut self,
        cx: &mut Context,
        damaged: impl Iterator<Item = PartitionId>,
    ) {
        for id in damaged.collect_tree::<BTreeSet<_>>() {
            if let Some(partition) = self.partitions.touch_id(id) {
                partition.skip_removed_start(cx);
            }
        }
    }
}

impl Partition {
    /// Advances the start past the records that no replica has, if this one leads.
    fn skip_removed_start(&mut self, cx: &mut Context) {
        if let Some(start) = self.agreed_start(cx) {
            // If the high watermark is still below the start, a later check succeeds.
            let _ =
                self.log.delete_records(cx.now, start, DeletionCause::FilesRemoved, &mut cx.ops);
        }
    }

    /// Returns the first offset that any replica has, if this one leads and its log starts earlier.
    fn agreed_start(&self, cx: &Context) -> Option<Offset> {
        let Role::Leading(leading) = &self.replica.as_ref()?.role else { return None };
        // The backup of a compacted log may have the records, and a coordinator needs all of them.
        let may_have_backup = self.log.spec().config.cleanup_compact && cx.setup.tier.is_some();
        // A file of the only replica may have been moved briefly, so startup decides there.
        let is_alone = cx.partition_metadata(self.id)?.replicas.len() == 1;
        if !self.is_open() || is_alone || may_have_backup || is_internal_topic(&self.topic) {
            return None;
        }

        let start = Offset(leading.earliest_held_offset(self.log.remaining_start_offset().0)?);
        (start > self.log.log_start_offset()).then_some(start)
    }

    /// Responds to a local deletion once all live replicas have applied it. After `wait_ms` the
    /// request times out, but the deletion continues.
    pub(super) fn await_deletion(
        &mut self,
        cx: &mut Context,
        reports: &mut Reports,
        ticket: Ticket,
        result: Result<i64, ErrorCode>,
        wait_ms: u64,
    ) {
        if let Ok(offset) = result {
            let until = cx.now.mono.plus_ms(wait_ms);
            self.deletions.waiting.push(Deletion { ticket, offset, until });
            // The full periodic check is what times the request out.
            reports.request_full_check();
            self.settle_deletions(cx);
        } else {
            cx.respond(ticket, OwnerResponse::DeletedRecords(result));
        }
    }

    /// Responds to the deletions that have completed, failed or timed out.
    pub(super) fn settle_deletions(&mut self, cx: &mut Context) {
        if self.deletions.is_empty() {
            return;
        }

        for deletion in std::mem::take(&mut self.deletions.waiting) {
            match deletion.result(cx, self) {
                Some(result) => cx.respond(deletion.ticket, OwnerResponse::DeletedRecords(result)),
                None => self.deletions.waiting.push(deletion),
            }
        }
    }
}
