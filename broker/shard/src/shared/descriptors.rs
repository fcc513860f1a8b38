//! Divides the process's file descriptors among clients, other nodes and files.
//!
//! Each kind of connection has a fixed maximum. The logs of partitions may use what the connections
//! leave. A reserve remains for the metadata log, checkpoints, the drivers and the admin port.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The most and the fewest descriptors that are reserved for one purpose.
const SHARE_MAX: usize = 1024;
const SHARE_MIN: usize = 8;
/// The reserve has this many descriptors, and grows with the shards and with the limit.
const RESERVE_BASE: usize = 64;
const RESERVE_PER_SHARD: usize = 6;

/// The descriptor budget, which all shards share.
#[derive(Debug)]
pub struct Descriptors {
    /// The limit without the reserve. `None` if there is no limit.
    usable: Option<usize>,
    sockets: AtomicUsize,
    files: AtomicUsize,
}

impl Descriptors {
    /// Creates the budget of a process whose `RLIMIT_NOFILE` is `limit`.
    pub fn new(limit: Option<usize>, shards: u16) -> Self {
        let usable = limit.map(|limit| {
            let fixed = RESERVE_BASE + RESERVE_PER_SHARD * usize::from(shards);
            let reserve = fixed + (limit / 32).min(SHARE_MAX);
            limit - reserve.min(limit / 2)
        });
        Self { usable, sockets: AtomicUsize::new(0), files: AtomicUsize::new(0) }
    }

    pub(crate) const fn is_limited(&self) -> bool {
        self.usable.is_some()
    }

    /// The most admitted client connections.
    pub(crate) fn clients_max(&self) -> usize {
        let for_nodes = self.share(16);
        let others = self.waiting_max() + self.rejected_max() + for_nodes + self.files_min();
        self.usable().saturating_sub(others).max(SHARE_MIN)
    }

    /// The most connections that wait for admission.
    pub(crate) fn waiting_max(&self) -> usize {
        self.share(16)
    }

    /// The most connections that were rejected and are still open.
    pub(crate) fn rejected_max(&self) -> usize {
        self.share(32)
    }

    /// The most connections from other nodes that are exempt from the limits of clients.
    pub(crate) fn nodes_max(&self) -> usize {
        self.usable() / 4
    }

    /// The most open files, given the current connections.
    pub(crate) fn files_max(&self) -> usize {
        self.usable().saturating_sub(self.sockets.load(Ordering::Relaxed)).max(self.files_min())
    }

    /// The number of files that are open or being opened. It may include some that were closed.
    pub(crate) fn files(&self) -> usize {
        self.files.load(Ordering::Relaxed)
    }

    pub(crate) fn add_file(&self) {
        self.files.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn remove_files(&self, count: usize) {
        let before = self.files.fetch_sub(count, Ordering::Relaxed);
        debug_assert!(before >= count, "more files were closed than opened");
    }

    pub(crate) fn set_sockets(&self, count: usize) {
        self.sockets.store(count, Ordering::Relaxed);
    }

    /// Whether idle files should be closed, so that the next ones need not wait.
    pub(crate) fn is_scarce(&self) -> bool {
        self.files() > self.files_max() / 4 * 3
    }

    /// Whether files have taken descriptors of the reserve.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.files() > self.files_max()
    }

    fn files_min(&self) -> usize {
        self.share(8)
    }

    fn usable(&self) -> usize {
        self.usable.unwrap_or(usize::MAX)
    }

    /// Divides the usable descriptors by `divisor`, within the bounds for one purpose.
    fn share(&self, divisor: usize) -> usize {
        (self.usable() / divisor).clamp(SHARE_MIN, SHARE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_and_files_together_leave_the_reserve() {
        for limit in [256, 1024, 20_000, 1_000_000] {
            let budget = Descriptors::new(Some(limit), 2);
            let sockets = budget.clients_max() + budget.waiting_max() + budget.rejected_max();
            budget.set_sockets(sockets);

            assert!(sockets + budget.files_max() + RESERVE_BASE < limit, "{budget:?}");
            assert!(budget.clients_max() > limit * 2 / 5, "{budget:?}");
        }
    }
}
