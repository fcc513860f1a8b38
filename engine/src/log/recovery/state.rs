//! The inputs and the state of a recovery.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Mono};

use crate::Offset;
use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint, find_segment};
use crate::config::{Durability, LogConfig};
use crate::inventory::Inventory;
use crate::leader_epoch::LeaderEpochs;
use crate::log::recovery::decision::{Copies, Evidence, Shutdown};
use crate::log::recovery::report::RecoveryReport;
use crate::log::recovery::scan::{Scanner, TruncationReason};
use crate::log::txn_index::AbortFinder;
use crate::producer_state::ProducerState;
use crate::wal::replay::{Replay, Tail};

pub use crate::log::recovery::decision::OtherReplicas;

/// The information that the caller has about a log before opening it.
#[derive(Clone, Debug, Default)]
pub struct Opening {
    /// Whether the last process shut down cleanly, so that the directory can be trusted.
    pub is_clean: bool,
    /// The log's entry in the shard checkpoint, if there is one.
    pub checkpoint: Option<PartitionCheckpoint>,
    /// Whether the page cache has survived since the checkpoint was written: the machine has not
    /// rebooted, and the filesystem has stayed mounted.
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

/// What the log was like before this recovery. It is kept when the recovery starts again.
#[derive(Debug, Default)]
pub(crate) struct Previous {
    pub(super) inventory: Inventory,
    /// A producer state from beyond the log's new end.
    pub(super) producers: Option<ProducerState>,
    /// When a segment was last modified before recovery wrote to any, in Unix milliseconds.
    pub(super) modified_ms: Option<i64>,
    /// The checkpoint that holds however far a truncation has come.
    pub(super) untouched: Option<PartitionCheckpoint>,
    /// The number of leading segments that stay as they are (`reopening.rs`). The inventory and
    /// that checkpoint omit them.
    pub(super) kept_count: usize,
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

        // Only the checkpoint of a replicated log is synced, and so still recent after a reboot.
        let is_recent = was_open_in_this_boot || self.other_replicas != OtherReplicas::None;
        // Apache Kafka may have used the directory since, for any length of time.
        let is_overtaken = self.cleaned_to >= inventory.end;
        inventory.has_deleted_names = is_recent && !is_overtaken;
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
    Swap(SwapStep),
    Rebased,
    Discard,
    /// A change to the files after which nothing has to be done.
    Ended,
}

/// The operation that the installation of `.swap` files is waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SwapStep {
    File,
    Bytes,
    TxnIndex(Offset),
}

/// The state of a recovery in progress.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(super) opening: Opening,
    pub(super) previous: Previous,
    pub(super) evidence: Evidence,
    pub(super) report: RecoveryReport,
    /// Whether the log start offset may lie below the first segment.
    pub(super) is_tiered: bool,
    pub(super) stage: Stage,
}

/// The phases of a recovery, in their order. A step takes the state and returns the next one.
#[derive(Debug)]
pub(super) enum Stage {
    /// The directory is being listed. Each of the next three stages leads back here.
    Listing(Prepared),
    /// A write-ahead log is being replayed. The replay exists once its segment is open.
    Replaying(Prepared, Option<Replay>),
    /// The `.swap` files of a compaction are being installed.
    Swapping(Prepared, Box<Swap>),
    /// Files are being created, replaced or removed.
    Changing(Prepared),
    /// The leader epochs and the producer state are being read.
    Loading(Box<Contents>),
    /// The indexes that locate the start of the scan are being read.
    Seeking(Box<Contents>, FirstSegment),
    Scanning(Box<Scan>),
    /// The valid batches of a tail are being saved before its truncation.
    Discarding(Box<Discard>, DiscardStep),
    /// Only writes and syncs remain.
    Finishing(Finish),
    /// The attempt was abandoned, and its operations are still in flight.
    Draining,
    /// The next attempt starts at this time.
    Paused(Mono),
}

/// The progress of the changes that precede the final listing.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Prepared {
    /// The number of `opening.tails` whose replay has begun.
    pub(super) tails_begun: usize,
    /// The number of steps that `rebase.rs` has started.
    pub(super) rebase_steps: usize,
}

/// What recovery has found in the directory. It is kept when the scan starts again.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The base offsets and lengths of the `.log` files, in ascending order.
    pub(super) lengths: Vec<(Offset, u64)>,
    /// Offsets of the snapshot files that may still be tried, ascending.
    pub(super) snapshots: Vec<Offset>,
    /// The offsets of all snapshot files.
    pub(super) all_snapshots: Vec<Offset>,
    /// The offset up to which the producer state is loaded. The scan rebuilds the rest.
    pub(super) producers_from: Offset,
    /// The highest usable offset for producer state. It is lowered if the log turns out to end
    /// below the state that was loaded.
    pub(super) producers_limit: Offset,
    /// The content of the leader epoch file, or `None` if the file does not exist.
    pub(super) epoch_file: Option<Bytes>,
    /// Whether the directory has a `partition.metadata` file.
    pub(super) has_metadata: bool,
    /// Whether the directory has transaction indexes.
    pub(super) has_txn_indexes: bool,
    /// The markers after the inventory's end that must be in those indexes.
    pub(super) recent_aborts: BTreeSet<Offset>,
    /// Finds those markers during the scan.
    pub(super) abort_finder: Option<AbortFinder>,
}

impl Contents {
    /// Returns the length that a segment's file had in the listing.
    pub(super) fn file_length(&self, base: Offset) -> Option<u64> {
        let index = self.lengths.binary_search_by_key(&base, |(other, _)| *other).ok()?;
        Some(self.lengths[index].1)
    }

    /// Records a truncation, so that another scan does not expect the removed bytes.
    pub(super) fn set_file_length(&mut self, base: Offset, length: u64) {
        if let Some((_, listed)) = self.lengths.iter_mut().find(|(other, _)| *other == base) {
            *listed = length;
        }
    }
}

/// The first scanned segment, with the content of its index files.
#[derive(Debug, Default)]
pub(super) struct FirstSegment {
    pub(super) index: usize,
    pub(super) offset_index: Bytes,
    pub(super) time_index: Bytes,
}

/// The scan of one segment.
#[derive(Debug)]
pub(super) struct Scan {
    pub(super) contents: Box<Contents>,
    pub(super) first: FirstSegment,
    /// The index of the segment.
    pub(super) index: usize,
    /// The position at which the scan began.
    pub(super) start: u64,
    pub(super) scanner: Scanner,
    /// The segment's file, from its open until the log takes it.
    pub(super) file: Option<FileRef>,
    /// The data that was read and is being rewritten.
    pub(super) rewriting: Bytes,
    /// The position of a short read or of invalid data that is being read again. The scan uses
    /// blocking reads until it has found a batch there.
    pub(super) rereads_from: Option<u64>,
}

/// A truncation that waits for its `.discarded` files.
#[derive(Debug)]
pub(super) struct Discard {
    pub(super) scan: Scan,
    /// The new length of the scanned segment.
    pub(super) position: u64,
    pub(super) reason: TruncationReason,
    /// The part of that segment that is still to be searched or copied.
    pub(super) unread: Range<u64>,
    pub(super) copied_bytes: u64,
    /// The indexes of the segments that are still to be renamed.
    pub(super) later_segments: Range<usize>,
    /// The name of the file that is being created.
    pub(super) name: String,
}

/// The operation that a [`Discard`] is waiting for. The file is the copy.
#[derive(Clone, Debug)]
pub(super) enum DiscardStep {
    Search,
    Create,
    Read(FileRef),
    Write(FileRef, Bytes),
    Sync(FileRef),
    Remove,
    Rename(usize),
}

/// The `.discarded` files of a log.
#[derive(Debug)]
pub(crate) struct DiscardedFiles {
    /// The offset at which the log was truncated.
    pub(super) end: Offset,
    pub(super) names: Vec<String>,
    pub(super) expires_at: Mono,
}

/// What remains to be done after the scan.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Finish {
    /// The index of the first scanned segment.
    pub(super) first_scanned: usize,
    /// Whether the log was emptied, and the file of its only segment has yet to be created.
    pub(super) lacks_segment_file: bool,
    /// Whether a directory sync has been started, which makes all its current entries durable.
    pub(super) is_directory_synced: bool,
}

impl Recovery {
    pub(crate) fn new(
        opening: Opening,
        previous: Previous,
        contract: Durability,
        is_tiered: bool,
    ) -> Self {
        let checkpoint = opening.checkpoint.as_ref();
        let synced = Offset(checkpoint.map_or(0, |checkpoint| checkpoint.recovery_point));
        let evidence = Evidence {
            shutdown: if opening.is_clean { Shutdown::Clean } else { Shutdown::Crash },
            requires_sync: contract != Durability::PageCache || !opening.tails.is_empty(),
            is_cached: opening.is_same_boot,
            is_sync_pending: false,
            synced: synced.max(opening.recovery_point),
            written: Offset(checkpoint.map_or(0, |checkpoint| checkpoint.written)),
            inferred: Offset(0),
            restored_from: None,
            truncated_at: opening.truncated_at,
            shortened_to: None,
            has_mismatch: false,
        };

        Self {
            opening,
            previous,
            evidence,
            report: RecoveryReport::default(),
            is_tiered,
            stage: Stage::Listing(Prepared::default()),
        }
    }

    /// Schedules a restart, usually for lack of file descriptors, memory or disk space. Recovery
    /// starts again a second after its last operation has completed.
    pub(crate) fn restart_later(&mut self) {
        if !self.is_abandoned() {
            self.stage = Stage::Draining;
        }
    }

    /// Returns whether this attempt only waits for the next one.
    pub(super) const fn is_abandoned(&self) -> bool {
        matches!(self.stage, Stage::Draining | Stage::Paused(_))
    }

    /// Takes the state for a step, whose result replaces it.
    pub(super) const fn take_stage(&mut self) -> Stage {
        std::mem::replace(&mut self.stage, Stage::Draining)
    }

    pub(super) fn copies(&self, config: &LogConfig) -> Copies {
        Copies {
            replicas: self.opening.other_replicas,
            is_stored: self.opening.has_stored_copy,
            is_mirrored: config.is_mirrored,
        }
    }

    pub(crate) fn checkpointed_segment(&self, base: Offset) -> Option<&SegmentCheckpoint> {
        find_segment(&self.opening.checkpoint.as_ref()?.segments, base)
    }

    /// Returns the number of bytes of a segment that are known to be on disk.
    pub(crate) fn synced_bytes(&self, base: Offset) -> u64 {
        match self.checkpointed_segment(base) {
            Some(segment) if self.evidence.plan().durable > base => segment.synced_bytes,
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

/// The stage that follows a step.
pub(super) type Progress = Result<Stage, Failure>;

impl Recovery {
    /// See [`crate::Log::checkpoint_during_truncation`].
    pub(crate) const fn untouched(&self) -> Option<&PartitionCheckpoint> {
        self.previous.untouched.as_ref()
    }

    pub(crate) const fn kept_count(&self) -> usize {
        self.previous.kept_count
    }

    /// Returns when a paused recovery restarts.
    pub(crate) const fn retry_at(&self) -> Option<Mono> {
        if let Stage::Paused(retry_at) = self.stage { Some(retry_at) } else { None }
    }

    /// Returns the offset of the checkpoint's producer state, if that state is usable.
    pub(super) fn checkpointed_producers(&self, contents: &Contents) -> Option<Offset> {
        let offset = Offset(self.opening.checkpoint.as_ref()?.producers_offset);
        (offset >= Offset(0) && offset <= contents.producers_limit).then_some(offset)
    }

    /// Returns where the scan must start: at the recovery point, or at the producer state if that
    /// is older.
    pub(super) fn scan_from(&self, contents: &Contents) -> Offset {
        if self.opening.is_clean {
            return contents.producers_from;
        }
        self.evidence.plan().verify_from.min(contents.producers_from)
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
