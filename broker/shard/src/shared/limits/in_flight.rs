//! Counts the node's requests without a response. Each connection's credit depends on that count
//! (`shard/network/credit.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use millrace_io::Mono;

/// A shard adds its changes to the node's total in steps of this size, so that small requests do not
/// write to shared memory.
const STEP_BYTES: usize = 64 << 10;
/// A disk counts as saturated for this long after delaying a write, in ms.
const SATURATED_MS: u64 = 5_000;
/// A lower estimate of a disk's rate is raised to this, in bytes per second.
const DISK_RATE_MIN: u64 = 1 << 20;

/// What all shards know about the requests in flight.
#[derive(Debug, Default)]
pub(crate) struct NodeRequests {
    bytes: AtomicUsize,
    connections: AtomicUsize,
    disk_bytes_per_second: AtomicU64,
    disk_saturated_until: AtomicU64,
}

impl NodeRequests {
    pub(crate) fn set_connections(&self, count: usize) {
        self.connections.store(count, Ordering::Relaxed);
    }

    /// Returns the bytes in flight. They may lack up to two steps for each shard.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Records that a write waits for a disk with this rate. Of several such disks, the latest counts.
    pub(crate) fn on_disk_saturated(&self, now: Mono, bytes_per_second: u64) {
        self.disk_bytes_per_second.store(bytes_per_second.max(DISK_RATE_MIN), Ordering::Relaxed);
        self.disk_saturated_until.store(now.plus_ms(SATURATED_MS).0, Ordering::Release);
    }

    /// Returns the bytes per second of a disk for which writes are waiting.
    #[inline]
    pub(crate) fn saturated_disk_rate(&self, now: Mono) -> Option<u64> {
        let is_saturated = now.0 < self.disk_saturated_until.load(Ordering::Acquire);
        is_saturated.then(|| self.disk_bytes_per_second.load(Ordering::Relaxed))
    }
}

/// The size of one shard's requests that were received and have no response yet.
#[derive(Debug)]
pub(crate) struct ShardRequests {
    node: Arc<NodeRequests>,
    bytes: usize,
    /// What the node's total includes. It is at most `bytes`, and less than two steps below.
    published_bytes: usize,
}

impl ShardRequests {
    pub(crate) const fn new(node: Arc<NodeRequests>) -> Self {
        Self { node, bytes: 0, published_bytes: 0 }
    }

    #[inline]
    pub(crate) fn add(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.bytes >= self.published_bytes + 2 * STEP_BYTES {
            self.publish();
        }
    }

    #[inline]
    pub(crate) fn remove(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if self.bytes < self.published_bytes {
            self.publish();
        }
    }

    /// Returns the total of the node. It may lack up to two steps for each other shard.
    #[inline]
    pub(crate) fn node_bytes(&self) -> usize {
        self.node.bytes.load(Ordering::Relaxed) - self.published_bytes + self.bytes
    }

    /// Publishes one step less than the count, which leaves a step of room in both directions.
    fn publish(&mut self) {
        let bytes = self.bytes.saturating_sub(STEP_BYTES);
        // The addition wraps around if the count has fallen.
        self.node.bytes.fetch_add(bytes.wrapping_sub(self.published_bytes), Ordering::Relaxed);
        self.published_bytes = bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_sees_its_own_requests_exactly_and_those_of_others_within_two_steps() {
        let node = Arc::new(NodeRequests::default());
        let [mut busy, idle] = [(); 2].map(|()| ShardRequests::new(Arc::clone(&node)));
        let check = |busy: &ShardRequests, expected: usize| {
            assert_eq!(busy.node_bytes(), expected);
            assert!(expected - idle.node_bytes() < 2 * STEP_BYTES);
        };

        for count in 1..=1_000 {
            busy.add(7_000);
            check(&busy, count * 7_000);
        }
        for count in (0..1_000).rev() {
            busy.remove(7_000);
            check(&busy, count * 7_000);
        }
        assert_eq!(idle.node_bytes(), 0);
    }
}
