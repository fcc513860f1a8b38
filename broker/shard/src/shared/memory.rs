//! Divides the node's memory limit among the buffers that load can enlarge.
//!
//! Each use has a fixed part, so that none can starve another. The parts add up to 31/32 of the
//! limit. The rest, and whatever is not in use, holds the broker's other state and the page cache.

use std::sync::atomic::{AtomicU64, Ordering};

use millrace_engine::validate::DECOMPRESSED_BYTES_MAX;
use millrace_io::Mono;
use millrace_io::budget::Budget;

const MIB: usize = 1 << 20;
/// The default of `queued.max.request.bytes` on a node with plenty of memory.
const REQUEST_BYTES_DEFAULT_MAX: usize = 512 * MIB;
/// See [`RequestBudgets::take_trial`].
const TRIAL_INTERVAL_MS: u64 = 1_000;

/// The memory budgets of a node, which all its shards share.
#[derive(Debug)]
pub struct Memory {
    /// `millrace.memory.bytes`, or else the limit of the container or the machine.
    pub limit_bytes: usize,
    /// The buffers of large requests, from their first bytes until they are written.
    pub requests: RequestBudgets,
    /// The items of large requests other than Produce and Fetch, until their response is ready.
    pub decoded_requests: Budget,
    /// Large responses that the kernel has not accepted yet.
    pub responses: Budget,
    /// The same for administrative requests, so that tools cannot keep clients from their metadata.
    pub admin_responses: Budget,
    /// The state of consumers' long polls and fetch sessions that have many partitions.
    pub fetches: Budget,
    /// The subscriptions and assignments of group members.
    pub group_members: Budget,
    /// The sockets' send buffers, where they exceed the minimum.
    pub socket_sends: Budget,
    /// The sockets' receive buffers, where they exceed the minimum.
    pub socket_receives: Budget,
    /// The receive buffers that busy connections could fill. It is only counted, and connections
    /// share [`Self::socket_receives`] while it exceeds that.
    pub socket_demand: Budget,
    /// The size to which the kernel enlarges a receive buffer. `None` if the operator has set a size.
    pub autotuned_receive_bytes: Option<usize>,
    /// The buffers of uploads to the object store.
    pub tier_uploads: Budget,
    /// The buffers of downloads from the object store.
    pub tier_downloads: Budget,
    /// The memory for batches that are too large for a shard. It limits the number of workers.
    pub decompression_bytes: usize,
    /// The limits that each shard applies by itself.
    pub shard: ShardLimits,
}

/// The limits of one shard, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct ShardLimits {
    /// The part that the shard adds to the node's budget for requests without a response.
    pub in_flight: usize,
    /// The data that paused connections have already received.
    pub received: usize,
    /// The responses that followers and mirrors request at a time.
    pub fetched: usize,
    /// The largest batch that the shard decompresses on its own thread.
    pub decompressed: usize,
    /// The part that the shard adds to the memory from which all compactions borrow their key maps.
    pub compaction: usize,
    /// The free buffers of each size class that are kept for reuse.
    pub free_per_class: usize,
}

/// The parts of `queued.max.request.bytes`. They are separate, so that slow senders and very large
/// requests wait only for each other.
#[derive(Debug)]
pub struct RequestBudgets {
    /// The part for connections whose previous large request arrived quickly.
    pub fast: Budget,
    /// The part for all other connections.
    pub slow: Budget,
    /// The part for requests that are larger than it, which are therefore received one at a time.
    pub oversized: Budget,
    next_trial: AtomicU64,
}

impl Memory {
    /// Divides `limit_bytes`. `request_bytes` is `queued.max.request.bytes`, if it is set.
    pub fn new(limit_bytes: usize, request_bytes: Option<usize>, shards: u16) -> Self {
        let request_bytes = request_bytes.unwrap_or(REQUEST_BYTES_DEFAULT_MAX.min(limit_bytes / 8));
        let shards = usize::from(shards);
        let shard_bytes = limit_bytes / shards;

        Self {
            limit_bytes,
            requests: RequestBudgets {
                fast: Budget::new(request_bytes / 8 * 3),
                slow: Budget::new(request_bytes / 2),
                oversized: Budget::new(request_bytes / 8),
                next_trial: AtomicU64::new(0),
            },
            decoded_requests: Budget::new(limit_bytes / 32),
            responses: Budget::new(limit_bytes / 32),
            admin_responses: Budget::new(limit_bytes / 32),
            fetches: Budget::new(limit_bytes / 16),
            // One group record of 1 MiB always fits.
            group_members: Budget::new((limit_bytes / 16).max(8 * MIB)),
            socket_sends: Budget::new(limit_bytes / 32),
            socket_receives: Budget::new(limit_bytes / 32),
            socket_demand: Budget::new(limit_bytes / 32),
            autotuned_receive_bytes: None,
            tier_uploads: Budget::new(limit_bytes / 16),
            tier_downloads: Budget::new(limit_bytes / 32),
            decompression_bytes: limit_bytes / 4,
            shard: ShardLimits {
                in_flight: request_bytes / 4 / shards,
                received: shard_bytes / 32,
                fetched: shard_bytes / 16,
                // librdkafka's batches have up to 1 MB before compression.
                decompressed: (shard_bytes / 32).max(MIB),
                compaction: shard_bytes / 32,
                // About eight size classes are in use.
                free_per_class: (shard_bytes / 32 / 8).min(32 * MIB),
            },
        }
    }

    /// Gives the parts of tiered storage to slow senders, on a node that has no object store.
    pub fn reassign_tier_parts(&mut self) {
        let unused = self.tier_uploads.limit() + self.tier_downloads.limit();
        self.requests.slow = Budget::new(self.requests.slow.limit() + unused);
    }

    /// Returns the largest decompressed size of a batch of which `copies` must fit in memory.
    pub(crate) fn decompressed_bytes_max(&self, copies: usize) -> usize {
        DECOMPRESSED_BYTES_MAX.min(self.decompression_bytes / copies)
    }

    /// Returns the size of the cache that does for compressed segments what the page cache does for
    /// others, and therefore takes its part.
    pub(crate) fn decoded_block_bytes(&self) -> usize {
        (self.limit_bytes / 16).min(1024 * MIB)
    }

    /// Returns the shared budgets with their names in the metrics.
    pub const fn budgets(&self) -> [(&'static str, &Budget); 12] {
        [
            ("fast_requests", &self.requests.fast),
            ("slow_requests", &self.requests.slow),
            ("oversized_requests", &self.requests.oversized),
            ("decoded_requests", &self.decoded_requests),
            ("responses", &self.responses),
            ("admin_responses", &self.admin_responses),
            ("fetches", &self.fetches),
            ("group_members", &self.group_members),
            ("socket_sends", &self.socket_sends),
            ("socket_receives", &self.socket_receives),
            ("tier_uploads", &self.tier_uploads),
            ("tier_downloads", &self.tier_downloads),
        ]
    }
}

impl RequestBudgets {
    /// Returns all parts.
    pub const fn all(&self) -> [&Budget; 3] {
        [&self.fast, &self.slow, &self.oversized]
    }

    /// Returns whether a new connection may show its speed with the budget of fast senders. One may
    /// in each interval, so that slow senders who arrive together take little of that budget.
    pub(crate) fn take_trial(&self, now: Mono) -> bool {
        let postpone = |next| (next <= now.0).then_some(now.plus_ms(TRIAL_INTERVAL_MS).0);
        self.fast.used() < self.fast.limit() / 2
            && self.next_trial.try_update(Ordering::Relaxed, Ordering::Relaxed, postpone).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_leave_room_within_the_limit_for_any_number_of_shards() {
        for (limit, shards) in [(128 * MIB, 2), (512 * MIB, 1), (512 * MIB, 16), (64 << 30, 200)] {
            let memory = Memory::new(limit, None, shards);
            let shared: usize = memory.budgets().iter().map(|(_, budget)| budget.limit()).sum();
            let ShardLimits {
                in_flight,
                received,
                fetched,
                decompressed,
                compaction,
                free_per_class,
            } = memory.shard;
            let own =
                in_flight + received + fetched + decompressed + compaction + 8 * free_per_class;

            let total = shared + memory.decompression_bytes + usize::from(shards) * own;
            assert!(total <= limit / 32 * 31, "{total} of {limit} with {shards} shards");
        }
    }
}
