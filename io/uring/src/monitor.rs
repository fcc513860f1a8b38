//! Lets another thread observe whether a shard's thread makes progress.

use std::sync::Arc;

use crate::counters::Counters;
use crate::sys::ThreadClock;
use crate::waker::Inbox;

/// A view of one shard's thread. None of its methods waits for the shard.
#[derive(Debug)]
pub struct ShardMonitor {
    pub(crate) counters: Arc<Counters>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) clock: Option<ThreadClock>,
}

impl ShardMonitor {
    /// Returns the number of turns that the thread has begun.
    pub fn turns(&self) -> u64 {
        self.counters.turns.value()
    }

    /// Returns the thread's CPU time, or `None` if the thread has exited.
    pub fn cpu_ns(&self) -> Option<u64> {
        self.clock?.read_ns()
    }

    /// Makes a sleeping shard run a turn.
    pub fn wake(&self) {
        self.inbox.wake();
    }
}
