//! The partitions of a fetch, their read results and their waiters.
//!
//! A session keeps its subscription between fetches. A partition whose reader has nothing left to
//! read becomes idle and keeps its waiter. It is not read again until that waiter is woken or the
//! client lists the partition (decision 16).

use std::cell::Cell;

use millrace_io::Mono;
use millrace_io::budget::{Budget, Reservation};
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::fetch_session::{Entry, FetchSet};
use millrace_replication::BrokerId;
use millrace_replication::isr::FollowerFetch;

use super::Delivery;
use super::cached_read::CachedRead;
use crate::context::{
    Context, FetchMessage, PartitionId, PartitionRead, ReadDone, WaiterRef, Watch,
};
use crate::network::ReplyTo;
use crate::replicas::Replicas;

/// The estimated work of reading one partition.
pub(super) const READ_NS: usize = 1_000;
/// The memory of a partition, with an estimate for its index entry and its waiter.
const PARTITION_BYTES: usize = size_of::<Entry<Part>>() + 128;
/// A subscription with up to this many partitions is part of every connection's minimum.
const UNCOUNTED_PARTITIONS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct Subscription {
    pub(super) parts: FetchSet<Part>,
    /// The request that is being served. It is `None` between the fetches of a session.
    pub(super) fetch: Option<Fetch>,
    /// The requester of the latest fetch.
    pub(super) requester: Option<Requester>,
    /// The id under which the session cache refers to this subscription.
    pub(super) session_id: Option<i32>,
    /// When the subscription counts as unused, if it holds something to free. It is set between fetches.
    pub(super) unused_at: Option<Mono>,
    /// The time for which the timer is set. It may be earlier than [`Self::deadline`].
    pub(super) timer: Option<Mono>,
    /// The number of reads and [`FetchMessage::Resume`] messages that have yet to arrive.
    pub(super) in_flight: usize,
    /// Whether a partition was woken since the last reads began.
    pub(super) is_woken: bool,
    /// The memory of `parts`, if a consumer has many.
    pub(super) reservation: Option<Reservation>,
}

/// Everything besides a partition's own state that decides what a read of it returns. If any of it
/// changes, a session reads its idle partitions again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Requester {
    pub client: Key,
    /// The follower's broker id, or [`BrokerId::NONE`] for a consumer.
    pub replica: BrokerId,
    /// The follower's broker epoch, or -1.
    pub replica_epoch: i64,
    /// A broker in the consumer's rack, if the consumer may be redirected to a replica there.
    pub nearby_broker: BrokerId,
    pub read_committed: bool,
    /// See [`Context::access_version`].
    pub access_version: u64,
}

/// How a fetch relates to a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FetchKind {
    /// The request and the response list all partitions, and no session is created.
    Sessionless,
    /// Like `Sessionless`, but a session is created if the cache has room.
    Full,
    /// The session with this id supplies the partitions. The response lists those that changed.
    Incremental(i32),
}

/// One Fetch request.
#[derive(Debug)]
pub(super) struct Fetch {
    pub to: ReplyTo,
    pub kind: FetchKind,
    pub requester: Requester,
    /// Whether the requester is authorized as a follower.
    pub is_follower: bool,
    /// Whether reads on other shards are cached, and the subscription is kept without a session.
    pub caches_reads: bool,
    pub min_bytes: u64,
    pub max_bytes: u32,
    pub has_negative_limit: bool,
    /// When the fetch responds with whatever is available. `None` if it must not wait any longer.
    pub deadline: Option<Mono>,
    /// Whether the first reads have begun.
    pub has_read: bool,
    /// When the fetch started waiting for records. `None` while it is not waiting.
    pub parked: Option<Mono>,
    /// Whether a read has been deferred since the last choice among those.
    pub has_deferred: Cell<bool>,
}

/// The state of one partition.
#[derive(Debug, Default)]
pub(super) struct Part {
    /// The partition to read. `None` if it is unknown or was rejected.
    pub id: Option<PartitionId>,
    /// The result for the current fetch.
    pub result: Option<Result<ReadDone, ErrorCode>>,
    /// The high watermark and log start offset that the client knows.
    pub reported: Option<(i64, i64)>,
    /// The leader epoch that a follower had at the latest read.
    pub leader_epoch: i32,
    /// The waiter that the owning shard holds.
    pub waiter: Option<WaiterRef>,
    /// The latest read on another shard, for as long as `waiter` shows that it is current.
    pub cached: Option<Box<CachedRead>>,
    /// Whether the result of the latest read is missing or outdated.
    pub is_stale: bool,
    /// Whether the partition changed during the current fetch. It then stays active, because only
    /// the start of a fetch checks the metadata and reports a follower's position.
    pub was_woken: bool,
    /// Whether the current fetch reads the partition even from a compressed segment.
    pub may_decode: bool,
}

impl Part {
    pub(super) fn done(&self) -> Option<&ReadDone> {
        self.result.as_ref()?.as_ref().ok()
    }

    /// Whether the result is an error or an instruction, which the client must get at once.
    pub(super) fn is_urgent(&self) -> bool {
        self.result.is_some() && self.done().is_none_or(|done| done.redirect.is_some())
    }
}

impl Fetch {
    /// Returns a partition's byte limit. It is at least 1, because the first batch must always be
    /// returned for the client to make progress.
    pub(super) fn bytes_max(&self, entry: &Entry<Part>) -> u32 {
        u32::try_from(entry.request.partition_max_bytes).unwrap_or(0).min(self.max_bytes).max(1)
    }

    /// Builds the read of a partition. It requests a waiter if the partition has none, and the
    /// fetch may wait or has a session.
    #[inline]
    pub(super) fn read_of(&self, entry: &Entry<Part>) -> PartitionRead {
        let request = &entry.request;
        let requester = &self.requester;
        let fetched = FollowerFetch {
            broker: requester.replica,
            broker_epoch: requester.replica_epoch,
            offset: request.fetch_offset,
            log_start: request.log_start_offset,
        };

        PartitionRead {
            follower: (requester.replica != BrokerId::NONE).then_some(fetched),
            is_repeated: self.has_read,
            nearby_broker: requester.nearby_broker,
            may_decode: entry.state.may_decode,
            offset: request.fetch_offset,
            bytes_max: self.bytes_max(entry),
            read_committed: requester.read_committed,
            // Unlike ListOffsets, Fetch treats every negative epoch as unknown.
            current_leader_epoch: request.current_leader_epoch.max(-1),
            last_fetched_epoch: request.last_fetched_epoch,
            watch: match self.deadline {
                _ if entry.state.waiter.is_some() => Watch::No,
                None if self.kind == FetchKind::Sessionless => Watch::No,
                // The read may find records, but too few to end the wait.
                Some(_) if self.min_bytes > 1 => Watch::Always,
                _ => Watch::IfEmpty,
            },
        }
    }

    /// Stores a read result. As in Kafka, a negative limit fails only if there is data to read.
    #[inline]
    pub(super) fn store(&self, entry: &mut Entry<Part>, result: Result<ReadDone, ErrorCode>) {
        let part = &mut entry.state;
        // A follower discards the response that arrives while another broker leads.
        if self.is_follower && part.leader_epoch != entry.request.current_leader_epoch {
            part.leader_epoch = entry.request.current_leader_epoch;
            part.reported = None;
        }

        if let Ok(done) = part.result.insert(result) {
            part.waiter = part.waiter.or(done.waiter);
            if done.is_deferred {
                self.has_deferred.set(true);
            }
            if self.min_bytes > 1 {
                // The fetch may continue to wait, and must not hold a copy for each partition.
                done.recent = None;
            }

            let is_negative = self.has_negative_limit || entry.request.partition_max_bytes < 0;
            if is_negative && done.plan.is_some() {
                part.result = Some(Err(ErrorCode::UnknownServerError));
            }
        }
    }
}

impl Subscription {
    /// Returns when the fetch stops waiting or, between fetches, when the session counts as unused.
    pub(super) fn deadline(&self) -> Option<Mono> {
        self.fetch.as_ref().map_or(self.unused_at, |fetch| fetch.deadline)
    }

    /// Returns the number of slots that new partitions cannot take.
    pub(super) const fn used_slots(&self) -> usize {
        self.parts.count() + self.parts.suspended_count()
    }

    /// Ensures that the timer expires by the deadline. An earlier timer is kept, because nearly
    /// every fetch of a busy session would cancel it and set a later one.
    #[inline]
    pub(super) fn set_timer(&mut self, deadlines: &mut Deadlines<Key>, key: Key) {
        if let Some(deadline) = self.deadline()
            && self.timer.is_none_or(|timer| deadline < timer)
        {
            deadlines.reset(&mut self.timer, Some(deadline), key);
        }
    }

    /// Reserves the memory of the partitions. Returns whether the subscription may keep it. The
    /// last quarter of the budget is only for fetches that respond at once.
    #[inline]
    pub(super) fn reserve(&mut self, budget: &Budget, caches_reads: bool) -> bool {
        let slots = self.parts.slot_count();
        let bytes = slots * (PARTITION_BYTES + usize::from(caches_reads) * size_of::<CachedRead>());
        // A small subscription needs no reservation, and an unchanged one already has it.
        if slots <= UNCOUNTED_PARTITIONS_MAX
            || self.reservation.as_ref().is_some_and(|reserved| reserved.bytes() == bytes)
        {
            return true;
        }

        self.reservation = Some(budget.charge(bytes));
        budget.used() <= budget.limit() / 4 * 3
    }

    /// Reads the stale partitions. `key` is the subscription's key among the parked requests.
    pub(super) fn read(&mut self, cx: &mut Context, replicas: &mut Replicas, key: Key) {
        if self.fetch.as_ref().is_some_and(|fetch| fetch.caches_reads) {
            self.read_remote(cx, replicas, key);
        }

        let Some(fetch) = &mut self.fetch else { return };
        self.parts.for_each_active(|slot, entry| {
            let Part { id: Some(id), is_stale: true, .. } = entry.state else { return };

            entry.state.is_stale = false;
            cx.counters.fetch_partition_reads.add(1);
            cx.work_ns += READ_NS;
            match replicas.read(cx, id, cx.ticket(key, slot), &fetch.read_of(entry)) {
                Some(result) => fetch.store(entry, result),
                None => self.in_flight += 1,
            }
        });

        fetch.has_read = true;
        self.is_woken = false;
    }

    /// Handles a read result that was not available at once. Returns a waiter to cancel.
    pub(super) fn on_read(
        &mut self,
        slot: u32,
        mut result: Result<ReadDone, ErrorCode>,
    ) -> Option<WaiterRef> {
        self.in_flight -= 1;
        // A result that arrives before the first reads belongs to a fetch that was abandoned.
        let fetch = self.fetch.as_ref().filter(|fetch| fetch.has_read);
        let Some((fetch, entry)) = fetch.zip(self.parts.activate(slot)) else {
            return result.ok()?.waiter;
        };

        // A wake-up can overtake the result that names its waiter, so that waiter may be gone.
        let cancelled = match &mut result {
            Ok(done) if entry.state.is_stale => done.waiter.take(),
            Ok(_) | Err(_) => None,
        };
        fetch.store(entry, result);
        fetch.cache_result(entry);
        cancelled
    }

    /// Handles a change of a partition, which has consumed `waiter`.
    pub(super) fn on_woken(&mut self, cx: &mut Context, key: Key, slot: u32, waiter: WaiterRef) {
        let Some(Entry { state: part, .. }) = self.parts.activate(slot) else {
            // A suspended partition is kept only while its waiter shows that it is unchanged.
            self.parts.remove_suspended(slot, |part| part.waiter == Some(waiter));
            return;
        };

        part.waiter.take_if(|own| *own == waiter);
        part.cached = None;
        part.is_stale = true;
        part.was_woken = true;
        self.is_woken = true;

        cx.counters.waiters_woken.add(u64::from(self.fetch.is_some()));
        if self.fetch.is_some() && self.in_flight == 0 {
            // The turn's other wake-ups arrive first, so that one response covers them all.
            self.in_flight = 1;
            cx.send(cx.id, FetchMessage::Resume(key));
        }
    }

    /// Returns true if the fetch should respond now. This counts the available bytes, not the bytes
    /// that one read returns, so a lagging reader never waits.
    pub(super) fn is_enough(&self) -> bool {
        let Some(fetch) = self.fetch.as_ref().filter(|fetch| fetch.deadline.is_some()) else {
            return true;
        };

        let mut total = 0_u64;
        let mut full_partitions = 0;
        for (_, entry) in self.parts.active() {
            let plan = entry.state.done().and_then(|done| done.plan.as_ref());
            let readable = plan.map_or(0, |plan| plan.readable);
            total = total.saturating_add(readable);
            if total >= fetch.min_bytes || entry.state.is_urgent() {
                return true;
            }
            full_partitions += usize::from(readable >= u64::from(fetch.bytes_max(entry)));
        }

        // Waiting cannot add anything once every partition has reached its limit.
        full_partitions == self.parts.count()
    }

    /// Drops the results of a fetch that has ended. If the client has received them, partitions
    /// without anything more to read become idle.
    pub(super) fn drop_results(&mut self, delivery: Delivery) {
        let are_delivered = delivery == Delivery::Sent;
        self.parts.retain_active(|part| {
            if are_delivered && part.result.is_some() {
                // Once an error clears, the client must receive the offsets again.
                part.reported =
                    if part.is_urgent() { None } else { part.done().map(ReadDone::offsets) };
            }
            let is_at_end = part.done().is_some_and(|done| done.is_at_end);
            part.result = None;
            let becomes_idle =
                are_delivered && is_at_end && part.waiter.is_some() && !part.was_woken;
            !becomes_idle
        });
    }
}
