//! How much room the logs on a disk have.

use millrace_engine::{DiskBudget, DiskUsage};

/// The logs' size compared with their limit, in bytes. The percentage applies to the capacity.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Room {
    pub(crate) stored: u64,
    /// The logs plus the free space. Other files and snapshots are not part of it.
    pub(crate) capacity: u64,
    /// The part of the capacity that should stay free.
    pub(crate) reserve: u64,
}

impl Room {
    pub(crate) fn new(usage: DiskUsage, stored: u64) -> Self {
        if usage.total_bytes == 0 {
            return Self { stored, capacity: u64::MAX, ..Self::default() };
        }

        let capacity = stored.saturating_add(usage.free_bytes);
        Self { stored, capacity, reserve: usage.reserve_bytes(capacity) }
    }

    /// Returns the room for a replica that moves here, to which tiered copies give way.
    pub(crate) fn for_moves(budget: &DiskBudget) -> u64 {
        let logs = budget.logs();
        let room = Self::new(budget.expected_usage(), logs.bytes).without(logs.tiered_bytes);
        // The disk must not reach its limit as soon as producers write.
        room.spare().saturating_sub(room.tolerance() / 2)
    }

    /// Returns how much compressed segments may grow when they become original bytes again.
    pub(crate) fn for_originals(budget: &DiskBudget) -> u64 {
        let usage = budget.expected_usage();
        let room = Self::new(usage, budget.logs().bytes);
        usage.growth_bytes_max().min(room.spare().saturating_add(room.tolerance()))
    }

    /// Returns the room once `bytes` of the logs are gone.
    pub(crate) const fn without(self, bytes: u64) -> Self {
        Self { stored: self.stored.saturating_sub(bytes), ..self }
    }

    /// Takes what compression will save out of the excess, so that it is not deleted. Enough
    /// excess remains to keep producers and compression itself working meanwhile.
    pub(crate) fn expecting(self, saving: u64, headroom: u64) -> Self {
        let working_space = self.tolerance().max(4 * headroom);
        let waived = saving.min(self.excess()).min(self.reserve.saturating_sub(working_space));
        self.without(waived)
    }

    pub(crate) const fn excess(self) -> u64 {
        self.reserve.saturating_sub(self.capacity - self.stored)
    }

    pub(crate) const fn spare(self) -> u64 {
        (self.capacity - self.stored).saturating_sub(self.reserve)
    }

    /// Returns an excess that is normal, because equal disks differ a little.
    pub(crate) fn tolerance(self) -> u64 {
        (self.capacity / 20).min(self.reserve / 2)
    }
}

/// What the logs on a disk may take, whatever other files there are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnLimit {
    pub(crate) bytes: u64,
    /// That limit with its [`Room::tolerance`].
    pub(crate) tolerated_bytes: u64,
}

impl OwnLimit {
    /// `size_bytes` is the largest size that the file system has reported.
    pub(crate) fn new(usage: DiskUsage, stored: u64, size_bytes: u64) -> Self {
        // A file system that compresses holds more than its size.
        let reported = Room::new(usage, stored).capacity.max(usage.total_bytes);
        let capacity = reported.saturating_add(size_bytes.saturating_sub(usage.total_bytes));
        let empty = Room { stored: 0, capacity, reserve: usage.reserve_bytes(capacity) };
        Self { bytes: empty.spare(), tolerated_bytes: empty.spare() + empty.tolerance() }
    }
}
