//! Counts the wake-ups of fetches that are on their way from one shard to another.
//!
//! A fetch must see every record that was acknowledged before it. The owner of a partition counts
//! its wake-ups in the turn of the change, before any acknowledgement leaves. While the count is 0,
//! a waiter that was not woken therefore shows that its partition is unchanged. The acknowledgement
//! and the request order the count before its reader, so the atomics need no ordering of their own.

use std::sync::atomic::{AtomicU32, Ordering};

use millrace_io::ShardId;

/// The number of message batches with wake-ups that each shard has yet to handle, by sender.
#[derive(Debug)]
pub struct Wakeups {
    shards: usize,
    in_transit: Box<[AtomicU32]>,
}

impl Wakeups {
    /// Creates the counts of a node with this many shards.
    pub fn new(shards: u16) -> Self {
        let shards = usize::from(shards);
        Self { shards, in_transit: (0..shards * shards).map(|_| AtomicU32::new(0)).collect() }
    }

    pub(crate) fn on_sent(&self, from: ShardId, to: ShardId) {
        self.count(from, to).fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn on_handled(&self, from: ShardId, to: ShardId) {
        self.count(from, to).fetch_sub(1, Ordering::Relaxed);
    }

    pub(crate) fn are_in_transit(&self, from: ShardId, to: ShardId) -> bool {
        self.count(from, to).load(Ordering::Relaxed) > 0
    }

    fn count(&self, from: ShardId, to: ShardId) -> &AtomicU32 {
        &self.in_transit[usize::from(to.0) * self.shards + usize::from(from.0)]
    }
}
