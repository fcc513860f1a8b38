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

impl Replicas {
    /// Responds to a local deletion once all live replicas have applied it. After `wait_ms` the
    /// request times out, but the deletion continues.
    pub(super) fn await_deletion(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        (result, wait_ms): (Result<i64, ErrorCode>, u64),
    ) {
        let replica = self.partitions.get_mut(id).and_then(|it| it.replica.as_mut());
        if let (Ok(offset), Some(replica)) = (result, replica) {
            let until = cx.now.mono.plus_ms(wait_ms);
            replica.deletions.push(Deletion { ticket, offset, until });
            self.reports.is_healthy = false;
            self.settle_deletions(cx, id);
        } else {
            cx.respond(ticket, OwnerResponse::DeletedRecords(result));
        }
    }

    /// Responds to the deletions that have completed, failed or timed out.
    pub(super) fn settle_deletions(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(replica) = partition.replica.as_mut().filter(|it| !it.deletions.is_empty()) else {
            return;
        };
        let log_start = partition.log.log_start_offset().0;
        let result = |deletion: &Deletion| match &replica.role {
            Role::Leading(leading) => {
                let deleted_to = leading.deleted_to(&cx.image, log_start);
                let is_late = deletion.until <= cx.now.mono;
                let late = is_late.then_some(Err(ErrorCode::RequestTimedOut));
                if deleted_to >= deletion.offset { Some(Ok(deleted_to)) } else { late }
            }
            Role::Following { .. } | Role::Waiting => Some(Err(ErrorCode::NotLeaderOrFollower)),
        };
        let results: Vec<_> = replica.deletions.iter().map(|it| (*it, result(it))).collect();
        replica.deletions.clear();
        let mut settled = Vec::new();
        for (deletion, result) in results {
            match result {
                Some(result) => settled.push((deletion.ticket, result)),
                None => replica.deletions.push(deletion),
            }
        }
        for (ticket, result) in settled {
            cx.respond(ticket, OwnerResponse::DeletedRecords(result));
        }
    }
}
