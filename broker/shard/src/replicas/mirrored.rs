//! The leader's side of a mirrored partition: it appends a mirror's batches and rejects all others.

use millrace_engine::{Log, Offset, ValidatedBatch};
use millrace_io::slab::Key;
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_mirror::Mirror;
use millrace_net::ErrorCode;
use millrace_replication::controller::mirror::mirror_of;

use crate::context::{Acks, Appended, Context, OwnerRequest, OwnerResponse, PartitionId};
use crate::replicas::leading::{Role, lag_check};
use crate::replicas::{LogNotice, Partition, Replicas, refuse};

/// The request of the appends that nothing waits for.
pub(super) const NO_REQUEST: Key = Key { slot: REQUESTS_MAX - 1, generation: u16::MAX };

impl Replicas {
    /// Returns the log of a mirrored partition that this shard leads, if it accepts appends.
    pub(crate) fn mirrored_log(&self, id: PartitionId) -> Option<&Log> {
        let partition = self.partitions.get(id).filter(|partition| partition.has_final_end())?;
        let is_leading = partition.replica.as_ref().is_none_or(|replica| replica.is_leading());
        let is_mirrored = partition.log.spec().config.is_mirrored;
        (is_leading && is_mirrored && !self.has_deferred_logs()).then_some(&partition.log)
    }

    /// Whether the log of every in-sync replica ends exactly where this leader's does. The high
    /// watermark does not show that, because a follower may have more from the previous leader.
    pub(crate) fn is_end_confirmed(&self, cx: &Context, id: PartitionId) -> bool {
        let Some(partition) = self.partitions.get(id) else { return false };
        let end = partition.log.log_end_offset();
        if partition.log.high_watermark() != end {
            return false;
        }

        let Some(replica) = &partition.replica else { return true };
        let Role::Leading(leading) = &replica.role else { return false };
        leading.high_watermark(&cx.image, end.0, replica.min_isr, lag_check(cx)) == Some(end.0)
    }

    /// Appends batches unchanged, as a follower does, and returns true if the log took all. In that
    /// case `ticket` gets a response when the ISR has the last one, or when that has failed.
    pub(crate) fn append_mirrored(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        batches: &[ValidatedBatch],
        ticket: Ticket,
    ) -> bool {
        let Some(partition) = self.partitions.touch_id(id) else { return false };
        // A mirror is a producer, and must not use the headroom that followers get.
        if partition.is_full() {
            return false;
        }

        for (index, batch) in batches.iter().enumerate() {
            let is_last = index + 1 == batches.len();
            let request = if is_last { ticket.request } else { NO_REQUEST };
            let packed = Ticket { request, ..ticket }.pack();
            if partition.log.append_replica(cx.now, batch, packed, &mut cx.ops).is_err() {
                return false;
            }
            *partition.bytes_in.get_mut() += batch.bytes.len() as u64;
            *partition.batches_in.get_mut() += 1;
        }

        let bytes = batches.iter().map(|batch| batch.bytes.len() as u64).sum();
        if self.copy_credits.spend(partition, bytes) {
            self.events.push_back(LogNotice::CreditUsedUp.into());
        }
        if let Some(replica) = &mut partition.replica {
            replica.await_isr(ticket, Acks::All, partition.log.log_end_offset().0);
        }
        true
    }

    /// Empties a mirrored log and continues it at `offset`, which lies beyond its end.
    pub(crate) fn restart_mirrored(&mut self, cx: &mut Context, id: PartitionId, offset: i64) {
        let Some(partition) = self.partitions.touch_id(id) else { return };
        partition.log_restart(offset, "the mirror's source");
        partition.begin_truncation();
        partition.log.restart_at(Offset(offset), &mut cx.ops);

        // The replica takes its role again once the log has restarted.
        if let Some(replica) = &mut partition.replica {
            replica.role = Role::Waiting;
            replica.fail_held_appends(cx);
        }
        self.assign_to_tier(cx, id);
    }

    /// Advances a mirrored log's start offset to the source's.
    pub(crate) fn trim_mirrored(&mut self, cx: &mut Context, id: PartitionId, start: i64) {
        if self.mirrored_log(id).is_some_and(|log| log.log_start_offset().0 < start) {
            self.follow_log_start(cx, id, start);
            self.partitions.touch_id(id);
        }
    }
}

/// Returns the response to a request that a mirrored partition does not serve.
#[cold]
#[expect(clippy::wildcard_enum_match_arm, reason = "all other requests only read")]
pub(super) fn read_only_response(
    cx: &Context,
    partition: &Partition,
    request: &OwnerRequest,
) -> Option<OwnerResponse> {
    match request {
        // No transaction of this cluster has a record here, and its coordinator must be able to end it.
        OwnerRequest::EndTransaction(_) => {
            let nothing =
                Appended { base_offset: -1, log_append_time_ms: -1, log_start_offset: -1 };
            Some(OwnerResponse::Appended(Ok(nothing)))
        }
        OwnerRequest::Append { .. }
        | OwnerRequest::Merge(_)
        | OwnerRequest::AppendInTransaction { .. }
        | OwnerRequest::DeleteRecords { .. } => {
            let topic = &partition.topic;
            let name = mirror_of(&cx.image, topic).unwrap_or_default();
            // A client may learn of a promotion before this broker has seen its end, and must retry.
            if Mirror::all(&cx.image)
                .any(|mirror| mirror.name == name && mirror.state.is_detached())
            {
                return Some(refuse(request, ErrorCode::NotLeaderOrFollower));
            }

            let mut response = refuse(request, ErrorCode::PolicyViolation);
            if let OwnerResponse::Appended(Err(failure)) = &mut response {
                failure.message =
                    Some(format!("topic {topic} is read-only until mirror {name} is promoted"));
            }
            Some(response)
        }
        // The log has no valid offsets while it restarts.
        OwnerRequest::Read(_) | OwnerRequest::Offset { .. } if !partition.is_ready() => {
            Some(refuse(request, ErrorCode::NotLeaderOrFollower))
        }
        _ => None,
    }
}
