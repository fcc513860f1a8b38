//! Lets a consumer's fetch skip the read of another shard's partition if it knows the result.
//!
//! Each such read leaves a waiter at the owner. Until that is woken, the partition's offsets are
//! those of the read, so a fetch at the end of the log needs no message (decision 16).

use millrace_io::slab::Key;
use millrace_net::fetch_session::Entry;

use super::subscription::{Fetch, Part, READ_NS, Subscription};
use crate::shard::context::{Context, PartitionId, PartitionRead, ReadDone, Watch};
use crate::shard::replicas::Replicas;

/// The latest read of a partition. It is dropped when the partition's waiter is woken.
#[derive(Debug)]
pub(super) struct CachedRead {
    id: PartitionId,
    read: PartitionRead,
    /// The result, without its records.
    done: ReadDone,
}

impl CachedRead {
    /// Returns the result of `read` if it follows from this one.
    fn result_of(&self, id: PartitionId, read: &PartitionRead) -> Option<ReadDone> {
        let is_same_reader = self.id == id
            && self.read.read_committed == read.read_committed
            && self.read.current_leader_epoch == read.current_leader_epoch;
        let is_at_end = read.offset == self.done.end_offset(read.read_committed);
        (is_same_reader && is_at_end).then(|| ReadDone { is_at_end, ..self.done.without_records() })
    }
}

impl Fetch {
    /// Returns whether the reads of a partition are cached. A request with an epoch to compare or a
    /// log start offset gets more than the offsets in its response.
    fn caches(&self, entry: &Entry<Part>) -> bool {
        let request = &entry.request;
        self.caches_reads && request.last_fetched_epoch < 0 && request.log_start_offset < 0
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
        part.cached = latest
            .map(|(id, done)| Box::new(CachedRead { id, read, done: done.without_records() }));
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
            let cached = entry.state.cached.as_ref().filter(|_| is_current);
            if let Some(done) = cached.and_then(|cached| cached.result_of(id, &read)) {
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

    /// Drops the cached reads of the active partitions.
    #[cold]
    pub(super) fn drop_cached_reads(&mut self) {
        self.parts.for_each_active(|_, entry| entry.state.cached = None);
    }
}
