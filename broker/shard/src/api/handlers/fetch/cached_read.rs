//! Lets a consumer's fetch skip the read of another shard's partition if it knows the result.
//!
//! Each such read leaves a waiter at the owner. Until that is woken, the partition's offsets are
//! those of the read, so a fetch at the end of the log needs no message (decision 16).
//! Such a fetch also gives the waiter a standing read, whose result replaces the cached one.

use millrace_io::slab::Key;
use millrace_net::fetch_session::Entry;

use super::subscription::{Fetch, Part, READ_NS, Subscription};
use crate::api::Handler;
use crate::api::requests::Pending;
use crate::context::{
    Context, FetchMessage, PartitionId, PartitionRead, PushedRead, ReadDone, Watch, WokenRead,
};
use crate::replicas::Replicas;

/// The latest read of a partition. It is dropped when the partition's waiter is woken.
#[derive(Debug)]
pub(super) struct CachedRead {
    id: PartitionId,
    read: PartitionRead,
    /// The result. It has records only if it was pushed, and until the next read.
    done: ReadDone,
    /// Whether the waiter has a standing read.
    is_standing: bool,
}

impl CachedRead {
    /// Returns the result of `read` if it follows from this one. Records are returned only once, so
    /// that the owner notices a consumer that is stuck at them.
    fn take_result(&mut self, id: PartitionId, read: &PartitionRead) -> Option<ReadDone> {
        let offsets = self.done.without_records();
        let done = std::mem::replace(&mut self.done, offsets);
        let is_same_reader = self.id == id
            && self.read.read_committed == read.read_committed
            && self.read.current_leader_epoch == read.current_leader_epoch
            && self.read.last_fetched_epoch == read.last_fetched_epoch;
        if !is_same_reader || read.offset != self.read.offset && may_diverge(read) {
            return None;
        }

        if read.offset == done.end_offset(read.read_committed) {
            return Some(ReadDone { is_at_end: true, ..done.without_records() });
        }
        let is_same_range =
            read.offset == self.read.offset && read.bytes_max == self.read.bytes_max;
        (is_same_range && done.plan.is_some()).then_some(done)
    }
}

/// Returns whether only the owner can tell if a reader has diverged at a later offset than before. The
/// leader's own epoch lasts until the end of the log, whereas an earlier one may end anywhere.
const fn may_diverge(read: &PartitionRead) -> bool {
    read.last_fetched_epoch >= 0 && read.last_fetched_epoch != read.current_leader_epoch
}

impl Part {
    /// Returns the state to keep for a partition that its client forgets, if it has a cached read.
    ///
    /// A client forgets a partition while it has buffered records, and lists it again soon after.
    pub(super) fn suspend(self) -> Option<Self> {
        let mut cached = self.cached?;
        cached.done = cached.done.without_records();
        Some(Self { waiter: Some(self.waiter?), cached: Some(cached), ..Self::default() })
    }
}

impl Fetch {
    /// Returns whether the reads of a partition are cached. A request with a log start offset may be a
    /// mirror's, whose response also depends on the progress of compaction.
    const fn caches(&self, entry: &Entry<Part>) -> bool {
        self.caches_reads && entry.request.log_start_offset < 0
    }

    /// Caches the result that has just been stored, if a waiter covers it.
    pub(super) fn cache_result(&self, entry: &mut Entry<Part>) {
        // A wake-up has overtaken the result.
        if entry.state.is_stale || !self.caches(entry) {
            return;
        }

        let read = self.read_of(entry);
        let part = &mut entry.state;
        let done = part.done().filter(|done| done.redirect.is_none() && part.waiter.is_some());
        let latest = part.id.zip(done);
        part.cached = latest.map(|(id, done)| {
            Box::new(CachedRead { id, read, done: done.without_records(), is_standing: false })
        });
    }
}

impl Subscription {
    /// Reads the stale partitions of other shards, or takes their results from earlier reads.
    #[inline(never)]
    pub(super) fn read_remote(&mut self, cx: &mut Context, replicas: &mut Replicas, key: Key) {
        let Some(fetch) = &self.fetch else { return };
        self.parts.for_each_active(|slot, entry| {
            let Part { id: Some(id), is_stale: true, .. } = entry.state else { return };
            let owner = cx.owner_of(id);
            if owner == cx.id || !fetch.caches(entry) {
                return;
            }

            entry.state.is_stale = false;
            cx.counters.fetch_partition_reads.add(1);
            cx.work_ns += READ_NS;

            let mut read = fetch.read_of(entry);
            let is_current = !cx.awaits_wakeups_from(owner) && !cx.is_handed_over(id);
            if is_current
                && let Part { cached: Some(cached), waiter: Some(waiter), .. } = &mut entry.state
                && let Some(done) = cached.take_result(id, &read)
            {
                // A fetch that waits for more bytes reads again from the same offset.
                if done.is_at_end && !cached.is_standing && fetch.min_bytes <= 1 {
                    cached.is_standing = true;
                    cx.send(owner, FetchMessage::SetStandingRead(Box::new((*waiter, read))));
                }
                return fetch.store(entry, Ok(done));
            }

            if entry.state.waiter.is_none() {
                read.watch = Watch::Always;
            }
            match replicas.read(cx, id, cx.ticket(key, slot), &read) {
                Some(result) => fetch.store(entry, result),
                None => self.in_flight += 1,
            }
        });
    }

    /// Handles a wake-up and caches its result. Returns whether the new waiter was adopted.
    fn on_pushed(&mut self, cx: &mut Context, PushedRead { woken, mut done }: PushedRead) -> bool {
        let WokenRead { id, ticket, waiter, standing } = woken;
        let entry = self.parts.activate(ticket.item);
        // The slot may have passed to another partition.
        let is_own = entry.is_some_and(|entry| entry.state.waiter == Some(waiter));
        self.on_woken(cx, ticket.request, ticket.item, waiter);

        // Without a timer, nothing would drop the records.
        let is_unused = self.fetch.is_none() && self.unused_at.is_none();
        let Some(Entry { state: part, .. }) = self.parts.activate(ticket.item) else {
            return false;
        };
        if !is_own || is_unused || done.waiter.is_none() {
            return false;
        }

        if self.fetch.is_none() {
            // The next fetch may be late, and must not hold a copy for each partition until then.
            done.recent = None;
        }
        part.waiter = done.waiter.take();
        let is_standing = standing.repeats > 0;
        part.cached = Some(Box::new(CachedRead { id, read: standing.read, done, is_standing }));
        true
    }

    /// Drops the cached reads of the active partitions.
    #[cold]
    pub(super) fn drop_cached_reads(&mut self) {
        self.parts.for_each_active(|_, entry| entry.state.cached = None);
    }
}

impl Handler<'_> {
    #[inline(never)]
    pub(super) fn on_pushed(&mut self, pushed: PushedRead) {
        let waiter = pushed.done.waiter;
        let is_adopted = match self.api.requests.get_mut(pushed.woken.ticket.request) {
            Some(Pending::Fetch(subscription)) => subscription.on_pushed(self.cx, pushed),
            _ => false,
        };
        if !is_adopted {
            self.replicas.unwatch(self.cx, waiter);
        }
    }
}
