//! Completes DeleteRecords only when all live replicas have deleted the records, so that a future
//! leader cannot expose them again.
//!
//! A follower learns the leader's log start offset from a fetch response, and reports its own in
//! the next fetch. Source: KIP-107.

use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;

use crate::shard::context::{Context, OwnerResponse, PartitionId};
use crate::shard::replicas::Replicas;
use crate::shard::replicas::leading::Role;

/// A DeleteRecords request that waits for the followers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deletion {
    ticket: Ticket,
    /// The records below this offset are deleted.
    offset: i64,
    until: Mono,
}

impl Deletion {
    /// Returns the response, or `None` if the request keeps waiting.
    fn result(&self, cx: &Context, role: &Role, log_start: i64) -> Option<Result<i64, ErrorCode>> {
        let Role::Leading(leading) = role else { return Some(Err(ErrorCode::NotLeaderOrFollower)) };

        let deleted_to = leading.low_watermark(&cx.image, log_start);
        if deleted_to >= self.offset {
            Some(Ok(deleted_to))
        } else if self.until <= cx.now.mono {
            Some(Err(ErrorCode::RequestTimedOut))
        } else {
            None
        }
    }
}

impl Replicas {
    /// Responds to a local deletion once all live replicas have applied it. After `wait_ms` the
    /// request times out, but the deletion continues.
    pub(super) fn await_deletion(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        result: Result<i64, ErrorCode>,
        wait_ms: u64,
    ) {
        let replica = self.partitions.get_mut(id).and_then(|partition| partition.replica.as_mut());
        if let (Ok(offset), Some(replica)) = (result, replica) {
            let until = cx.now.mono.plus_ms(wait_ms);
            replica.deletions.push(Deletion { ticket, offset, until });
            // The full periodic check is what times the request out.
            self.reports.request_full_check();
            self.settle_deletions(cx, id);
        } else {
            cx.respond(ticket, OwnerResponse::DeletedRecords(result));
        }
    }

    /// Responds to the deletions that have completed, failed or timed out.
    pub(super) fn settle_deletions(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(replica) =
            partition.replica.as_mut().filter(|replica| !replica.deletions.is_empty())
        else {
            return;
        };

        let log_start = partition.log.log_start_offset().0;
        for deletion in std::mem::take(&mut replica.deletions) {
            match deletion.result(cx, &replica.role, log_start) {
                Some(result) => cx.respond(deletion.ticket, OwnerResponse::DeletedRecords(result)),
                None => replica.deletions.push(deletion),
            }
        }
    }
}
