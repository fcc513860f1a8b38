//! A recovery under way, and what it begins with.

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Mono};

use crate::Offset;
use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::config::Durability;
use crate::recovery::report::RecoveryReport;
use crate::recovery::scan::Scanner;

/// What is known before a log is opened.
#[derive(Clone, Debug, Default)]
pub struct Opening {
    /// The last process stopped cleanly: everything in the folder can be trusted.
    pub is_clean: bool,
    /// From the shard checkpoint, if there is one.
    pub checkpoint: Option<PartitionCheckpoint>,
    /// The machine was not restarted since the checkpoint was written.
    pub is_same_boot: bool,
    /// From `recovery-point-offset-checkpoint`; 0 if it is not there.
    pub recovery_point: Offset,
    /// From `log-start-offset-checkpoint`; 0 if it is not there.
    pub log_start: Offset,
    /// From `replication-offset-checkpoint`; 0 if it is not there.
    pub high_watermark: Offset,
    /// From `cleaner-offset-checkpoint`; 0 if it is not there.
    pub cleaned_to: Offset,
    /// What lies at or behind this offset is to go: a leader has not got it.
    pub truncated_at: Option<Offset>,
    /// Why it could not be given what a write-ahead log has of it: it is not to be opened without.
    pub replay_error: Option<IoError>,
    /// What other brokers have of the partition. It decides how a log is opened that has lost files.
    pub other_replicas: OtherReplicas,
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

impl Opening {
    /// The offset up to which the directory must have records according to the checkpoint, whatever crash
    /// happened since. 0 without a checkpoint.
    pub fn expected_end(&self) -> Offset {
        let Some(checkpoint) = &self.checkpoint else { return Offset(0) };
        let is_intact = self.is_clean || self.is_same_boot;
        Offset(if is_intact { checkpoint.written } else { checkpoint.recovery_point })
    }

    /// What a later start is to be told of a log that was not opened with this: what was known of it
    /// stays, for it may yet be mended. But that start takes the checkpoint for one of this boot, so
    /// what was only written on an earlier one does not count any more.
    pub fn carried(&self) -> Option<PartitionCheckpoint> {
        let mut checkpoint = self.checkpoint.clone()?;
        if !self.is_same_boot {
            checkpoint.written = checkpoint.written.min(checkpoint.recovery_point);
        }
        Some(checkpoint)
    }
}

/// How a log that follows another is to go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cutting {
    /// Without what lies at or behind this offset.
    To(Offset),
    /// Without anything, from this offset on.
    Restart(Offset),
}

/// Which answer of the world recovery waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// The names of the folder and the lengths of its segments: all that the checkpoint of a clean stop
    /// needs to be believed.
    Looked,
    /// The folder with everything.
    Listed,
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
    Ended,
}

/// A recovery under way.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) opening: Opening,
    pub(crate) report: RecoveryReport,
    /// Offsets of the snapshot files that may still be tried, ascending.
    pub(crate) snapshots: Vec<Offset>,
    /// All of them.
    pub(crate) snapshots_all: Vec<Offset>,
    /// Lengths of the `.log` files.
    pub(crate) lengths: Vec<(Offset, u64)>,
    /// The producers count up to here; the scan goes on from there.
    pub(crate) producers_from: Offset,
    /// The end of the log turned out to lie below the producers' state: start over with one that
    /// is at most this.
    pub(crate) producers_limit: Offset,
    /// Everything below must be there: it is durable, or in the page cache of this very boot.
    pub(crate) point: Offset,
    /// Everything below was synced.
    pub(crate) durable: Offset,
    /// What is read is written once more: its pages may be clean and yet not on the disk.
    pub(crate) rewrites: bool,
    /// A sync was begun on this boot and is not known to have worked; a file says so.
    pub(crate) is_sync_pending: bool,
    /// Bytes that were read and are being written once more.
    pub(crate) rewriting: Bytes,
    /// The first segment that was scanned, and the one being scanned.
    pub(crate) first_scanned: usize,
    pub(crate) index: usize,
    /// Where its scan began.
    pub(crate) start: u64,
    pub(crate) offset_index: Bytes,
    pub(crate) file: Option<FileRef>,
    pub(crate) scanner: Option<Scanner>,
    pub(crate) has_metadata: bool,
    /// The folder has indexes of aborted transactions.
    pub(crate) has_txn_indexes: bool,
    pub(crate) is_finishing: bool,
    /// The folder was synced, or is being: all names that are there are durable then.
    pub(crate) is_directory_synced: bool,
    /// Swap files that are put into their places first.
    pub(crate) swap: Option<Box<Swap>>,
    /// Files are being replaced; the directory is listed again afterwards.
    pub(crate) lists_again: bool,
    /// Descriptors or memory are short: what is under way is let end.
    pub(crate) is_exhausted: bool,
    /// It has ended: when the recovery begins anew.
    pub(crate) retry_at: Option<Mono>,
}

impl Recovery {
    pub(crate) fn new(opening: Opening, contract: Durability) -> Self {
        let checkpoint = opening.checkpoint.as_ref();
        let is_cached = opening.is_same_boot && contract == Durability::PageCache;
        let written = checkpoint.filter(|_| is_cached).map_or(0, |known| known.written);
        let synced = checkpoint.map_or(0, |known| known.recovery_point);
        let durable = opening.recovery_point.max(Offset(synced));
        let point = durable.max(Offset(written));
        // Without a checkpoint nobody knows whether the machine was started anew since.
        let is_other_boot = checkpoint.is_some() && !opening.is_same_boot;
        let rewrites = contract != Durability::PageCache && !opening.is_clean && !is_other_boot;
        Self {
            report: RecoveryReport::default(),
            snapshots: Vec::new(),
            snapshots_all: Vec::new(),
            lengths: Vec::new(),
            producers_from: Offset(0),
            producers_limit: opening.truncated_at.unwrap_or(Offset(i64::MAX)),
            point,
            durable,
            rewrites,
            is_sync_pending: false,
            rewriting: Bytes::new(),
            first_scanned: 0,
            index: 0,
            start: 0,
            offset_index: Bytes::new(),
            file: None,
            scanner: None,
            has_metadata: false,
            has_txn_indexes: false,
            is_finishing: false,
            is_directory_synced: false,
            swap: None,
            lists_again: false,
            is_exhausted: false,
            retry_at: None,
            opening,
        }
    }

    /// Something has to wait for descriptors, memory or room: once nothing is under way it is let go
    /// of, and the recovery begins anew a second later.
    pub(crate) fn restart_later(&mut self) {
        self.is_exhausted = true;
    }

    pub(crate) fn known_segment(&self, base: Offset) -> Option<&SegmentCheckpoint> {
        let segments = &self.opening.checkpoint.as_ref()?.segments;
        segments.iter().find(|segment| segment.base_offset == base.0)
    }

    /// How much of a segment is known to be on the disk, bytes.
    pub(crate) fn synced_bytes(&self, base: Offset) -> u64 {
        let known = self.known_segment(base).filter(|_| self.durable > base);
        known.map_or(0, |known| known.synced_bytes)
    }
}

/// Why a recovery cannot go on.
pub(crate) enum Failure {
    Io(IoError),
    Missing { end: Offset },
    Corrupt { segment: Offset, position: u64 },
    Format { segment: Offset, position: u64, magic: i8 },
}

pub(crate) type Progress = Result<(), Failure>;

impl Recovery {
    /// When it begins anew, if it waits for descriptors or memory.
    pub(crate) const fn retry_at(&self) -> Option<Mono> {
        self.retry_at
    }

    /// The offset of the checkpoint's producers, if it has some that may count.
    pub(crate) fn checkpointed_producers(&self) -> Option<Offset> {
        let offset = Offset(self.opening.checkpoint.as_ref()?.producers_offset);
        (offset >= Offset(0) && offset <= self.producers_limit).then_some(offset)
    }

    /// The page cache of this boot proves nothing.
    pub(crate) fn on_sync_pending(&mut self) {
        self.is_sync_pending = true;
        self.rewrites = true;
        self.point = self.durable;
    }

    /// Where the scan has to begin: at the older of what is durable and what the producers know.
    pub(crate) fn scan_from(&self) -> Offset {
        if self.opening.is_clean {
            return self.producers_from;
        }
        if self.rewrites {
            return self.durable.min(self.producers_from);
        }
        self.point.min(self.producers_from)
    }
}

/// Swap files that wait for their places.
#[derive(Debug, Default)]
pub(crate) struct Swap {
    /// Base offsets of the `.log.swap` files that are still to be read, with their lengths.
    pub(crate) unread: Vec<(Offset, u64)>,
    /// All swap files that count.
    pub(crate) names: Vec<String>,
    /// Segments that are there.
    pub(crate) existing: Vec<Offset>,
    /// Those of them that start within a swap file.
    pub(crate) covered: Vec<Offset>,
    pub(crate) scan: Option<(Offset, FileRef, Scanner)>,
    /// Offsets of the markers in the file that is being read, ascending.
    pub(crate) markers: Vec<Offset>,
    pub(crate) is_removed: bool,
}
