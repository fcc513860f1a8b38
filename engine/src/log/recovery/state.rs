//! The inputs and the state of a recovery.

use std::collections::BTreeSet;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Mono};

use crate::Offset;
use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::config::Durability;
use crate::inventory::Inventory;
use crate::leader_epoch::LeaderEpochs;
use crate::log::recovery::report::RecoveryReport;
use crate::log::recovery::scan::Scanner;
use crate::log::txn_index::AbortFinder;
use crate::producer_state::ProducerState;
use crate::wal::replay::{Replay, Tail};

/// The information that the caller has about a log before opening it.
#[derive(Clone, Debug, Default)]
pub struct Opening {
    /// Whether the last process shut down cleanly, so that the directory can be trusted.
    pub is_clean: bool,
    /// The log's entry in the shard checkpoint, if there is one.
    pub checkpoint: Option<PartitionCheckpoint>,
    /// Whether the machine has not rebooted since the checkpoint was written.
    pub is_same_boot: bool,
    /// The offset from `recovery-point-offset-checkpoint`, or 0 if there is none.
    pub recovery_point: Offset,
    /// The offset from `log-start-offset-checkpoint`, or 0 if there is none.
    pub log_start: Offset,
    /// The offset from `replication-offset-checkpoint`, or 0 if there is none.
    pub high_watermark: Offset,
    /// The offset from `cleaner-offset-checkpoint`, or 0 if there is none.
    pub cleaned_to: Offset,
    /// The offset at which to truncate the log, because the leader lacks the later records.
    pub truncated_at: Option<Offset>,
    /// The log's entries in write-ahead logs. They are synced in the log before it is ready.
    pub tails: Vec<Tail>,
    /// The state of the other replicas, which decides how a log with missing files is opened.
    pub other_replicas: OtherReplicas,
    /// Whether missing first segments are a loss. Otherwise the log starts after them.
    pub guards_start: bool,
    /// The state that replaces the log's files, because the tier is ahead of them.
    pub rebase: Option<Box<TierEnd>>,
    /// Whether the caller brings a missing end of the log back from the object store.
    pub has_stored_copy: bool,
}

/// What a replica needs to continue where the tier ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierEnd {
    /// The offset after the tier's last record.
    pub offset: Offset,
    /// The tier's log start offset.
    pub log_start: Offset,
    /// The leader epochs below `offset`.
    pub epochs: LeaderEpochs,
    /// The producer snapshot at `offset`.
    pub producers: Bytes,
}

/// Whether records that a log has lost can be fetched again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherReplicas {
    /// Another replica has all committed records.
    #[default]
    Complete,
    /// There are other replicas, but none is known to have all committed records.
    Lagging,
    /// This is the only replica.
    None,
}

/// What the log was like before this recovery. It is kept when the recovery starts again.
#[derive(Debug, Default)]
pub(crate) struct Previous {
    pub(super) inventory: Inventory,
    /// A producer state from beyond the log's new end.
    pub(super) producers: Option<ProducerState>,
    /// When a segment was last modified before recovery wrote to any, in Unix milliseconds.
    pub(super) modified_ms: Option<i64>,
    /// The last segment that an earlier attempt marked as lost.
    pub(super) last_marked: Option<Offset>,
}

impl Previous {
    pub(crate) fn from_inventory(inventory: Inventory) -> Self {
        Self { inventory, ..Self::default() }
    }
}

impl Opening {
    /// Returns what the log is known to have had, against which recovery detects lost segments.
    pub(crate) fn inventory(&self, contract: Durability) -> Inventory {
        let mut inventory = match &self.checkpoint {
            Some(checkpoint) => Inventory::new(checkpoint, self.is_clean),
            None => Inventory::default(),
        };
        inventory.log_start = inventory.log_start.max(self.log_start);
        inventory.safe_end = self.expected_end().max(self.recovery_point);

        let was_open_in_this_boot = self.is_same_boot
            && self.checkpoint.as_ref().is_some_and(|checkpoint| !checkpoint.is_from_earlier_boot);
        // Under the sync contracts, a segment is synced before the next one is created.
        inventory.has_all_writes = contract != Durability::PageCache || was_open_in_this_boot;
        inventory
    }

    /// Returns the offset up to which the checkpoint guarantees records, despite any crash since.
    /// It is 0 without a checkpoint.
    pub fn expected_end(&self) -> Offset {
        let Some(checkpoint) = &self.checkpoint else { return Offset(0) };
        let is_intact = self.is_clean || self.is_same_boot;
        Offset(if is_intact { checkpoint.written } else { checkpoint.recovery_point })
    }

    /// Returns whether the recovered log may lack something that its checkpoint or a write-ahead
    /// log describes. Those files must then be replaced before its offsets are assigned again.
    pub fn has_diverged(&self, report: &RecoveryReport) -> bool {
        let is_outdated = |checkpoint: &PartitionCheckpoint| {
            report.log_end.0 < checkpoint.written || !(self.is_same_boot || self.is_clean)
        };
        self.checkpoint.as_ref().is_some_and(is_outdated)
            || report.replayed.is_partial
            || report.truncation.is_some()
            || report.dropped_segments > 0
            || report.change.is_some()
            || report.skipped.is_some()
    }

    /// Returns the checkpoint to store for a log that could not be opened, which may still be
    /// repaired. The next startup takes it for a checkpoint of this boot, so data that an earlier
    /// boot wrote but did not sync is excluded.
    pub fn checkpoint_to_keep(&self) -> Option<PartitionCheckpoint> {
        let mut checkpoint = self.checkpoint.clone()?;
        if !self.is_same_boot {
            checkpoint.written = checkpoint.written.min(checkpoint.recovery_point);
            checkpoint.is_from_earlier_boot = true;
        }
        Some(checkpoint)
    }
}

/// A pending truncation of a follower's log.
#[derive(Debug)]
pub(crate) enum PendingTruncation {
    /// Removes the records at and after this offset.
    To(Offset),
    /// Removes all records and restarts the log at this offset.
    Restart(Offset),
    /// Removes all local records and continues at the end of the tier.
    Rebase(Box<TierEnd>),
}

/// The operation whose completion recovery is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// A listing with segment lengths only, which is enough to verify a clean checkpoint.
    QuickListed,
    /// A listing with the details of all files.
    Listed,
    Replay,
    Epochs,
    Snapshot,
    OffsetIndex,
    TimeIndex,
    File,
    Bytes,
    Rewritten,
    SwapFile,
    SwapBytes,
    SwapTxnIndex(Offset),
    Rebased,
    /// A change to the files after which nothing has to be done.
    Ended,
}

/// The state of a recovery in progress.
#[derive(Debug)]
#[expect(clippy::struct_field_names, reason = "the recovery point is Kafka's term")]
pub(crate) struct Recovery {
    pub(super) opening: Opening,
    pub(super) previous: Previous,
    pub(super) report: RecoveryReport,
    /// Offsets of the snapshot files that may still be tried, ascending.
    pub(super) snapshots: Vec<Offset>,
    /// The offsets of all snapshot files.
    pub(super) all_snapshots: Vec<Offset>,
    /// Lengths of the `.log` files.
    pub(super) lengths: Vec<(Offset, u64)>,
    /// The offset up to which the producer state is loaded. The scan rebuilds the rest.
    pub(super) producers_from: Offset,
    /// The highest usable offset for producer state. It is lowered if the log turns out to end
    /// below the state that was loaded.
    pub(super) producers_limit: Offset,
    /// The offset below which all data must exist, on disk or in this boot's page cache.
    pub(super) recovery_point: Offset,
    /// The offset below which all data was synced.
    pub(super) durable: Offset,
    /// Whether scanned data is rewritten, because its pages may be clean but not on disk.
    pub(super) rewrites: bool,
    /// Whether the `sync-pending` file shows an fsync of this boot that is not known to have
    /// succeeded.
    pub(super) is_sync_pending: bool,
    /// The data that was read and is being rewritten.
    pub(super) rewriting: Bytes,
    /// The index of the first scanned segment. `index` is the current one.
    pub(super) first_scanned: usize,
    pub(super) index: usize,
    /// The position at which the current segment's scan began.
    pub(super) start: u64,
    /// The content of the first scanned segment's index files.
    pub(super) offset_index: Bytes,
    pub(super) time_index: Bytes,
    /// The content of the leader epoch file, or `None` if the file does not exist.
    pub(super) epoch_file: Option<Bytes>,
    /// The number of `opening.tails` whose replay has begun.
    pub(super) tails_begun: usize,
    pub(super) replay: Option<Replay>,
    pub(super) file: Option<FileRef>,
    pub(super) scanner: Option<Scanner>,
    /// Whether the directory has a `partition.metadata` file.
    pub(super) has_metadata: bool,
    /// Whether the directory has transaction indexes.
    pub(super) has_txn_indexes: bool,
    /// The markers after the inventory's end that must be in those indexes.
    pub(super) recent_aborts: BTreeSet<Offset>,
    /// Finds those markers during the scan.
    pub(super) abort_finder: Option<AbortFinder>,
    /// Whether the scan has ended, so that only writes and syncs remain.
    pub(super) is_finishing: bool,
    /// Whether the log was emptied, and the file of its only segment has yet to be created.
    pub(super) lacks_segment_file: bool,
    /// Whether a directory sync has been started, which makes all its current entries durable.
    pub(super) is_directory_synced: bool,
    /// The `.swap` files that must be installed before the scan.
    pub(super) swap: Option<Box<Swap>>,
    /// Whether files are being replaced, so that the directory must be listed again.
    pub(super) lists_again: bool,
    /// The number of steps that `rebase.rs` has started.
    pub(super) rebase_steps: usize,
    /// Whether the log start offset may lie below the first segment.
    pub(super) is_tiered: bool,
    /// Whether file descriptors or memory ran out, so that in-flight operations are draining.
    pub(super) is_exhausted: bool,
    /// When recovery restarts. It is set once those operations have completed.
    pub(super) retry_at: Option<Mono>,
}

impl Recovery {
    pub(crate) fn new(opening: Opening, contract: Durability) -> Self {
        let checkpoint = opening.checkpoint.as_ref();
        // Within one boot, the page cache still has the data that was written but not synced.
        let is_cached = opening.is_same_boot && contract == Durability::PageCache;
        let written = match checkpoint {
            Some(checkpoint) if is_cached => checkpoint.written,
            Some(_) | None => 0,
        };
        let synced = checkpoint.map_or(0, |checkpoint| checkpoint.recovery_point);
        let durable = opening.recovery_point.max(Offset(synced));
        let recovery_point = durable.max(Offset(written));
        // Even a checkpoint from another boot may have been followed by a process on this one.
        let rewrites = contract != Durability::PageCache && !opening.is_clean;

        Self {
            previous: Previous::default(),
            report: RecoveryReport::default(),
            snapshots: Vec::new(),
            all_snapshots: Vec::new(),
            lengths: Vec::new(),
            producers_from: Offset(0),
            producers_limit: opening.truncated_at.unwrap_or(Offset(i64::MAX)),
            recovery_point,
            durable,
            rewrites,
            is_sync_pending: false,
            rewriting: Bytes::new(),
            first_scanned: 0,
            index: 0,
            start: 0,
            offset_index: Bytes::new(),
            time_index: Bytes::new(),
            epoch_file: None,
            tails_begun: 0,
            replay: None,
            file: None,
            scanner: None,
            has_metadata: false,
            has_txn_indexes: false,
            recent_aborts: BTreeSet::new(),
            abort_finder: None,
            is_finishing: false,
            is_directory_synced: false,
            swap: None,
            lists_again: false,
            lacks_segment_file: false,
            rebase_steps: 0,
            is_tiered: false,
            is_exhausted: false,
            retry_at: None,
            opening,
        }
    }

    /// Schedules a restart, usually for lack of file descriptors, memory or disk space. Recovery
    /// releases its resources once nothing is in flight, and starts again a second later.
    pub(crate) fn restart_later(&mut self) {
        self.is_exhausted = true;
    }

    /// Returns the length that a segment's file had in the listing.
    pub(super) fn file_length(&self, base: Offset) -> Option<u64> {
        self.lengths.iter().find(|(other, _)| *other == base).map(|(_, length)| *length)
    }

    pub(crate) fn checkpointed_segment(&self, base: Offset) -> Option<&SegmentCheckpoint> {
        let segments = &self.opening.checkpoint.as_ref()?.segments;
        segments.get(segments.binary_search_by_key(&base.0, |segment| segment.base_offset).ok()?)
    }

    /// Returns the number of bytes of a segment that are known to be on disk.
    pub(crate) fn synced_bytes(&self, base: Offset) -> u64 {
        match self.checkpointed_segment(base) {
            Some(segment) if self.durable > base => segment.synced_bytes,
            Some(_) | None => 0,
        }
    }
}

/// The reason that a recovery failed.
pub(crate) enum Failure {
    Io(IoError),
    Replay(IoError),
    Missing { end: Offset },
    Corrupt { segment: Offset, position: u64 },
    Format { segment: Offset, position: u64, magic: i8 },
}

pub(crate) type Progress = Result<(), Failure>;

impl Recovery {
    /// Returns when a paused recovery restarts.
    pub(crate) const fn retry_at(&self) -> Option<Mono> {
        self.retry_at
    }

    /// Returns the offset of the checkpoint's producer state, if that state is usable.
    pub(crate) fn checkpointed_producers(&self) -> Option<Offset> {
        let offset = Offset(self.opening.checkpoint.as_ref()?.producers_offset);
        (offset >= Offset(0) && offset <= self.producers_limit).then_some(offset)
    }

    /// Stops trusting this boot's page cache, because an fsync may have failed.
    pub(crate) fn on_sync_pending(&mut self) {
        self.is_sync_pending = true;
        self.rewrites = true;
        self.recovery_point = self.durable;
    }

    /// Returns where the scan must start: at the recovery point, or at the producer state if that
    /// is older.
    pub(crate) fn scan_from(&self) -> Offset {
        if self.opening.is_clean {
            return self.producers_from;
        }
        if self.rewrites {
            return self.durable.min(self.producers_from);
        }
        self.recovery_point.min(self.producers_from)
    }
}

/// The state of installing the `.swap` files of an interrupted compaction.
#[derive(Debug, Default)]
pub(crate) struct Swap {
    /// Base offsets of the `.log.swap` files that are still to be read, with their lengths.
    pub(super) unread: Vec<(Offset, u64)>,
    /// The names of all complete `.swap` files.
    pub(super) names: Vec<String>,
    /// The base offsets of the existing segments.
    pub(super) existing: Vec<Offset>,
    /// The existing segments that start within the offset range of a `.swap` file.
    pub(super) covered: Vec<Offset>,
    pub(super) scan: Option<SwapScan>,
    /// Offsets of the markers in the file that is being read, ascending.
    pub(super) markers: Vec<Offset>,
    /// Whether the removal of the covered segments has been started.
    pub(super) is_removed: bool,
}

/// The scan of one `.log.swap` file.
#[derive(Debug)]
pub(super) struct SwapScan {
    pub(super) base: Offset,
    pub(super) file: FileRef,
    pub(super) scanner: Scanner,
}
