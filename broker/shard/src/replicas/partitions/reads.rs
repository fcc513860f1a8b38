//! Serves the reads of fetches, and wakes the fetches that wait for a partition.
//!
//! A fetch session does not read an idle partition again until it is woken. Every change that can
//! alter the result of a read must therefore wake the partition's waiters.

use millrace_engine::{Offset, ReadError, ReadOutcome, ReadRequest};
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;

use super::Partition;
use crate::context::{
    Context, FetchMessage, OwnerRequest, PartitionId, PartitionRead, ReadDone, ReadRedirect,
    WaiterRef, Watch, WokenRead,
};
use crate::replicas::throttles::Side;
use crate::replicas::{LogNotice, Replicas};

impl Replicas {
    /// Reads a partition of any shard. Returns `None` if the result follows with the ticket.
    pub(crate) fn read(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        read: &PartitionRead,
    ) -> Option<Result<ReadDone, ErrorCode>> {
        // A healthy partition of this shard is read directly. All others take the general path.
        if let Some(slot) = self.healthy_slot(cx, id) {
            return self.read_locally(cx, slot, ticket, read);
        }
        self.request(cx, id, ticket, OwnerRequest::Read(*read));
        None
    }

    /// Returns the slot of a partition if this shard owns it and can read it.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "every fetch passes it")]
    pub(super) fn healthy_slot(&self, cx: &Context, id: PartitionId) -> Option<u32> {
        let key = self.partitions.by_id.get(&id).copied()?;
        let partition = self.partitions.slab.get(key)?;
        let is_healthy = partition.availability().serves_reads() && !cx.is_handed_over(id);
        is_healthy.then_some(key.slot)
    }

    /// Reads a partition of this shard. Returns `None` if the read waits for the disk.
    pub(super) fn read_locally(
        &mut self,
        cx: &mut Context,
        slot: u32,
        ticket: Ticket,
        read: &PartitionRead,
    ) -> Option<Result<ReadDone, ErrorCode>> {
        let partition = self.partitions.slab.at(slot)?;
        let id = partition.id;
        if let Some(redirect) = partition.check_read(cx, read).transpose() {
            return Some(redirect.map(|redirect| partition.redirected(cx, read, redirect)));
        }

        let is_throttled = match (read.follower, &partition.replica) {
            (Some(follower), Some(replica)) => {
                replica.throttles(follower.broker) && self.throttles.delay_ms(cx, Side::Leader) > 0
            }
            _ => false,
        };
        let bytes_max = if is_throttled { 0 } else { read.bytes_max };
        let request = ReadRequest { bytes_max, ..partition.read_request(read, ticket) };

        let Partition { log, findings, .. } = self.partitions.at_mut(slot)?;
        let outcome = if let Some(outcome) = log.read_recent(cx.now, request) {
            outcome
        } else if !read.may_decode
            && (log.local_start_offset()..findings.compressed_end).contains(&request.offset)
        {
            return self.defer_read(cx, slot, read);
        } else {
            let outcome = log.read(cx.now, request, &mut cx.ops);
            self.partitions.touch(slot);
            outcome
        };

        // A follower's fetch counts as its acknowledgement once, and only with a valid offset.
        if let Some(fetched) = read.follower
            && !read.is_repeated
            && !matches!(outcome, ReadOutcome::OutOfRange)
        {
            self.record_follower_fetch(cx, id, fetched);
        }
        self.end_read(cx, slot, ticket, read, outcome)
    }

    /// Returns only the offsets of a partition whose records would have to be decoded.
    #[cold]
    fn defer_read(
        &mut self,
        cx: &mut Context,
        slot: u32,
        read: &PartitionRead,
    ) -> Option<Result<ReadDone, ErrorCode>> {
        let partition = self.partitions.at(slot)?;
        let has_all_deletions = partition.log.has_deletions_from(Offset(read.offset));
        let done = ReadDone { is_deferred: true, has_all_deletions, ..partition.offsets() };

        if let Some(fetched) = read.follower
            && !read.is_repeated
        {
            self.record_follower_fetch(cx, partition.id, fetched);
        }
        Some(Ok(done))
    }

    /// Turns the log's outcome into a result and registers the waiter, or parks a pending read.
    pub(super) fn end_read(
        &mut self,
        cx: &mut Context,
        slot: u32,
        ticket: Ticket,
        read: &PartitionRead,
        outcome: ReadOutcome,
    ) -> Option<Result<ReadDone, ErrorCode>> {
        let partition = self.partitions.slab.at_mut(slot)?;
        let plan = match outcome {
            ReadOutcome::Ready(plan) => Some(plan),
            ReadOutcome::Empty => None,
            ReadOutcome::OutOfRange => return self.read_outside_log(cx, slot, ticket, read),
            ReadOutcome::Failed(ReadError::Corrupt) => {
                return Some(Err(partition.corruption_error(cx)));
            }
            ReadOutcome::Failed(_) => return Some(Err(ErrorCode::KafkaStorageError)),
            ReadOutcome::Pending => {
                partition.reads.push((ticket, *read));
                return None;
            }
        };

        let id = partition.id;
        let offset = Offset(read.offset);
        let is_at_end = plan.is_none() && offset == partition.read_limit(read);
        // Slots are per shard, so interleaving them gives a number that is unique on this node.
        let replica_number = slot * u32::from(cx.setup.shards) + u32::from(cx.id.0);
        let recent = plan.as_ref().and_then(|plan| self.partitions.recent_appends.find(slot, plan));
        let mut done = ReadDone { plan, recent, is_at_end, replica_number, ..partition.offsets() };
        done.has_all_deletions = partition.log.has_deletions_from(offset);

        let is_watched =
            read.watch == Watch::Always || (read.watch == Watch::IfEmpty && done.plan.is_none());
        if is_watched && !partition.is_deleted {
            let key = self.waiters.add(&mut partition.waiters, slot, ticket);
            done.waiter = key.map(|key| WaiterRef { shard: cx.id, key });
            cx.counters.fetch_waiters.set(self.waiters.count());
        }

        // A reader that keeps requesting the same offset may have received corrupt batches.
        let is_stuck = done.plan.is_some()
            && match read.follower {
                Some(follower) if partition.log.is_sealed_at(offset) => {
                    self.partitions.follower_reads.is_stuck_at(id, follower.broker, offset)
                }
                Some(_) | None => {
                    !read.is_repeated && partition.repeated_read.is_stuck_at(cx.now.mono, offset)
                }
            };
        if is_stuck {
            self.events.push_back(LogNotice::Suspected(id, offset).into());
        }
        Some(Ok(done))
    }

    /// Registers a waiter for the next change of one of this shard's partitions, without a read.
    pub(crate) fn watch(
        &mut self,
        cx: &Context,
        id: PartitionId,
        ticket: Ticket,
    ) -> Option<WaiterRef> {
        let slot = self.partitions.by_id.get(&id)?.slot;
        let key =
            self.waiters.add(&mut self.partitions.slab.at_mut(slot)?.waiters, slot, ticket)?;
        cx.counters.fetch_waiters.set(self.waiters.count());
        Some(WaiterRef { shard: cx.id, key })
    }

    /// Handles an offset that the local log lacks. The tier or another replica may have it.
    #[cold]
    fn read_outside_log(
        &mut self,
        cx: &mut Context,
        slot: u32,
        ticket: Ticket,
        read: &PartitionRead,
    ) -> Option<Result<ReadDone, ErrorCode>> {
        let partition = self.partitions.slab.at(slot)?;
        let log = &partition.log;
        let request = partition.read_request(read, ticket);

        // The leader may have the offset, and OFFSET_OUT_OF_RANGE would make a consumer skip records.
        if !partition.is_leading() && partition.is_outside_isr(cx) {
            return Some(Err(ErrorCode::NotLeaderOrFollower));
        }

        let remote = log.log_start_offset()..log.local_start_offset();
        if log.spec().config.tier.is_none() || !remote.contains(&request.offset) {
            return Some(Err(ErrorCode::OffsetOutOfRange));
        }
        if read.follower.is_some() {
            return Some(Err(ErrorCode::OffsetMovedToTieredStorage));
        }

        let outcome = self.read_tier(cx, partition.id, request);
        self.end_read(cx, slot, ticket, read, outcome)
    }

    /// Cancels a waiter on any shard, unless it has been woken already.
    pub(crate) fn unwatch(&mut self, cx: &mut Context, waiter: Option<WaiterRef>) {
        let Some(waiter) = waiter else { return };
        if waiter.shard != cx.id {
            cx.send(waiter.shard, FetchMessage::Unwatch(waiter));
        } else if let Some(slot) = self.waiters.partition_of(waiter.key)
            && let Some(partition) = self.partitions.slab.at_mut(slot)
        {
            self.waiters.remove(&mut partition.waiters, waiter.key);
            cx.counters.fetch_waiters.set(self.waiters.count());
        }
    }

    /// Wakes the fetches that wait on a partition of this shard.
    pub(in crate::replicas) fn wake_partition(&mut self, cx: &mut Context, id: PartitionId) {
        if let Some(key) = self.partitions.by_id.get(&id).copied() {
            self.wake_waiters(cx, key.slot);
        }
    }

    pub(super) fn wake_waiters(&mut self, cx: &mut Context, slot: u32) {
        let Some(partition) = self.partitions.slab.at_mut(slot) else { return };
        if partition.waiters.is_empty() {
            return;
        }

        self.waiters.drain(&mut partition.waiters, |key, ticket| {
            let waiter = WaiterRef { shard: cx.id, key };
            if ticket.origin != cx.id
                && let Some(standing) = self.standing_reads.remove(&key)
            {
                let woken = WokenRead { id: partition.id, ticket, waiter, standing };
                cx.send(cx.id, FetchMessage::RunStandingRead(Box::new(woken)));
            } else {
                cx.send(ticket.origin, FetchMessage::Wake(ticket, waiter));
            }
        });
        cx.counters.fetch_waiters.set(self.waiters.count());
    }
}

impl Partition {
    /// Returns the error or the instruction that a reader gets instead of records, if any.
    pub(super) fn check_read(
        &self,
        cx: &Context,
        read: &PartitionRead,
    ) -> Result<Option<ReadRedirect>, ErrorCode> {
        if let Some(replica) = &self.replica
            && let Some(broker) = replica.read_replica(&cx.image, read)?
        {
            return Ok(Some(ReadRedirect::ReadAt(broker)));
        }
        self.check_epoch(read.current_leader_epoch)?;
        self.diverging(read)
    }

    /// Returns the result of a read that gets an instruction instead of records.
    #[cold]
    fn redirected(&self, cx: &Context, read: &PartitionRead, redirect: ReadRedirect) -> ReadDone {
        let mut done = ReadDone { redirect: Some(redirect), ..self.offsets() };
        if let ReadRedirect::Diverging(epoch, end) = redirect
            && read.follower.is_some()
        {
            done.high_watermark = self.high_watermark_for_diverging(cx, epoch, end);
        }
        done
    }

    #[inline]
    pub(super) fn read_request(&self, read: &PartitionRead, ticket: Ticket) -> ReadRequest {
        ReadRequest {
            offset: Offset(read.offset),
            limit: self.read_limit(read),
            bytes_max: read.bytes_max,
            at_least_one_batch: true,
            skips_aborted: read.read_committed,
            ticket: ticket.pack(),
        }
    }

    /// Returns the offset at which a read stops. Followers read past the high watermark.
    fn read_limit(&self, read: &PartitionRead) -> Offset {
        if read.follower.is_some() {
            self.log.written_offset()
        } else {
            self.limit(read.read_committed)
        }
    }

    /// Returns a read result that has only the log's offsets.
    fn offsets(&self) -> ReadDone {
        ReadDone {
            high_watermark: self.log.high_watermark().0,
            last_stable_offset: self.log.last_stable_offset().0,
            log_start_offset: self.log.log_start_offset().0,
            ..ReadDone::default()
        }
    }
}
