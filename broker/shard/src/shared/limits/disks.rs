//! What retention by disk knows about each disk, beyond its latest measurement.
//!
//! A disk is named by the first log directory on it. Shard 0 stores the [`DiskHistory`], so that a
//! restart does not make the disk a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use millrace_wire::{PartitionId, Uuid};

/// What a disk has shown so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskHistory {
    /// The largest size that the file system has reported. On ZFS and under quotas, other data lowers it.
    pub size_bytes: u64,
    /// The replicas that have been in sync on the disk. It counts only for their partitions.
    pub partitions: BTreeSet<PartitionId>,
}

/// The state of one disk.
#[derive(Debug, Default)]
pub(crate) struct DiskState {
    pub history: DiskHistory,
    /// Whether the stored history is outdated.
    pub is_changed: bool,
    /// The part of the logs that other replicas need not store, at the latest survey.
    pub extra_bytes: u64,
    /// Whether the latest round has found no records whose deletion would help.
    pub has_nothing_to_delete: bool,
    /// The topics that may lose records because of this disk.
    pub topics: BTreeSet<Uuid>,
    /// How much of their limit the logs take.
    pub used_permille: u64,
}

/// The state of all disks of a node.
#[derive(Debug, Default)]
pub(crate) struct Disks(Mutex<BTreeMap<usize, DiskState>>);

impl Disks {
    /// Reads or changes the state of a disk.
    pub(crate) fn with<T>(&self, disk: usize, access: impl FnOnce(&mut DiskState) -> T) -> T {
        let mut disks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        access(disks.entry(disk).or_default())
    }
}
