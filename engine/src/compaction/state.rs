//! The state of a running compaction.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Mono, Op};

use crate::Offset;
use crate::batch::BatchHeader;
use crate::checkpoint::PartitionCheckpoint;
use crate::compaction::fates::{Aborted, Fates};
use crate::compaction::passes::LastOffsets;
use crate::compaction::txn_merge::TxnIndexMerge;
use crate::compaction::{CleanRules, KeyOffsets, MapRules};
use crate::segment::{LazyFile, Segment};

/// The interval, in output bytes, at which writeback starts and earlier output leaves the cache.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// The memory limits of a compaction.
#[derive(Clone, Copy, Debug)]
pub struct CompactionLimits {
    /// The limits of the offset map.
    pub map: MapRules,
    /// The number of bytes per read. A larger batch is still read whole.
    pub read_bytes: u32,
}

/// The statistics of a finished compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionReport {
    /// The offset below which the log is now compacted.
    pub cleaned_to: Offset,
    /// The number of bytes read by both passes.
    pub bytes_read: u64,
    /// The number of bytes written to new segments.
    pub bytes_written: u64,
    /// The number of records removed.
    pub removed_records: u64,
    /// The number of segments that were processed.
    pub segments_before: u32,
    /// The number of segments that they were merged into.
    pub segments_after: u32,
}

impl CompactionReport {
    /// Counts segments that have become one.
    pub(super) fn count_group(&mut self, segments: usize) {
        self.segments_before += u32::try_from(segments).unwrap_or(u32::MAX);
        self.segments_after += 1;
    }
}

/// The progress of a compaction, reported in [`LogEvent::Compaction`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompactionEvent {
    /// A chunk is finished. [`Log::advance_compaction`] processes the next one.
    Progress {
        /// The number of bytes read since the previous event.
        bytes_read: u64,
        /// The number of bytes written since the previous event.
        bytes_written: u64,
    },
    /// The compaction finished successfully.
    Done(CompactionReport),
    /// The compaction was cancelled because its segments were deleted or the log is stopping. The
    /// log is unchanged or partly compacted.
    Cancelled,
    /// The disk is full or file descriptors are exhausted. The compaction can be retried later.
    Postponed(IoError),
    /// The compaction failed with an error that a retry will not fix.
    Failed {
        /// A description of the error for the operator.
        reason: String,
        /// Whether the background worker panicked.
        has_worker_died: bool,
    },
}

/// How far a log is compacted. Unlike [`Compaction`], this outlives a run.
#[derive(Debug)]
pub(crate) struct CompactionOffsets {
    /// The offset below which the log is compacted, from the checkpoint or the last compaction.
    pub(super) cleaned_to: Offset,
    /// The end of the offset map of any run, including one that has not finished.
    pub(super) mapped_to: Offset,
    /// The offset from which compaction keeps tombstones. See [`Log::keep_tombstones_from`].
    pub(super) tombstones_kept_from: Offset,
    /// No tombstone or marker at or above this offset has expired, here or in a log that was copied.
    deletions_from: Offset,
    /// While the log opens, the size and the end offset for which `deletions_from` was recorded.
    unverified: Option<Box<(u64, Offset)>>,
}

impl CompactionOffsets {
    pub(crate) const NONE: Self = Self {
        cleaned_to: Offset(0),
        mapped_to: Offset(0),
        tombstones_kept_from: Offset(i64::MAX),
        deletions_from: Offset(0),
        unverified: None,
    };

    /// Returns `None` while the log opens.
    pub(crate) fn deletions_from(&self) -> Option<Offset> {
        self.unverified.is_none().then_some(self.deletions_from)
    }

    #[inline]
    pub(crate) fn has_deletions_from(&self, offset: Offset) -> bool {
        offset < self.mapped_to && offset >= self.deletions_from
    }

    /// Records that tombstones or markers below `end` may be missing.
    pub(crate) fn on_deletions_expired(&mut self, end: Offset) {
        self.deletions_from = self.deletions_from.max(end);
    }

    /// Adopts what a checkpoint records about deletions. Without that, any may have expired.
    pub(crate) fn restore_deletions(&mut self, checkpoint: Option<&PartitionCheckpoint>) {
        self.deletions_from = Offset(i64::MAX);
        if let Some(checkpoint) = checkpoint
            && let Some(offset) = checkpoint.deletions_from
        {
            let bytes = checkpoint
                .segments
                .iter()
                .map(|segment| segment.bytes)
                .fold(0, u64::saturating_add);
            self.deletions_from = Offset(offset);
            self.unverified = Some(Box::new((bytes, Offset(checkpoint.written))));
        }
    }

    /// Compares the recovered log with its checkpoint. One that differs may have been compacted
    /// since, even by Apache Kafka.
    pub(crate) fn verify_deletions(&mut self, segments: &[Segment], end: Offset) {
        let bytes = || segments.iter().map(|segment| segment.bytes).sum::<u64>();
        let has_changed =
            self.unverified.take().is_some_and(|recorded| *recorded != (bytes(), end));
        if has_changed || self.deletions_from > end {
            self.deletions_from = end;
        }
    }

    pub(crate) fn keep_tombstones_from(&mut self, offset: Option<Offset>) {
        self.tombstones_kept_from = offset.unwrap_or(Offset(i64::MAX));
    }

    pub(crate) const fn cleaned_to(&self) -> Offset {
        self.cleaned_to
    }

    /// Returns the end of the records that may have replaced older ones.
    pub(crate) fn superseding_end(&self) -> Offset {
        self.cleaned_to.max(self.mapped_to)
    }

    pub(crate) const fn restore_cleaned_to(&mut self, offset: Offset) {
        self.cleaned_to = offset;
    }

    pub(crate) const fn restore_mapped_to(&mut self, offset: Offset) {
        self.mapped_to = offset;
    }
}

/// The state of one compaction run, from building the offset map to the last swap.
#[derive(Debug)]
pub(crate) struct Compaction {
    pub(super) limits: CompactionLimits,
    pub(super) rules: CleanRules,
    /// The start of the dirty range, which ends at `end`.
    pub(super) first_dirty: Offset,
    pub(super) end: Offset,
    /// The offset map. It is `None` while a background worker has it.
    pub(super) keys: Option<KeyOffsets>,
    pub(super) last_offsets: LastOffsets,
    /// The log's aborted transactions, once they are in memory.
    pub(super) aborted: Option<Aborted>,
    /// The transaction state after the last chunk of pass 2.
    pub(super) fates: Fates,
    pub(super) stage: Stage,
    pub(super) source: Option<Source>,
    /// The segment whose file is being opened.
    pub(super) opening: Offset,
    /// Groups that are still to be cleaned.
    pub(super) groups: VecDeque<Vec<Offset>>,
    /// The segments whose output did not fit the disk, each with the transaction state at its start. They
    /// are cleaned last, when the others have freed space.
    pub(super) deferred: VecDeque<(Offset, Fates)>,
    pub(super) target: Option<Box<Target>>,
    /// The length of the file that the last renames of a swap overwrite.
    pub(super) replaced_bytes: u64,
    /// Whether the compaction is waiting for an in-flight operation.
    pub(super) has_op: bool,
    /// When to retry a swap's directory sync that failed for lack of file descriptors.
    pub(super) retry_at: Option<Mono>,
    pub(super) is_cancelled: bool,
    /// Whether pass 1 evicts the data that it has read from the page cache.
    pub(super) drops_mapped: bool,
    pub(super) report: CompactionReport,
    /// The bytes read and written since the last progress event.
    pub(super) unreported_bytes_read: u64,
    pub(super) unreported_bytes_written: u64,
}

#[derive(Debug)]
pub(super) enum Stage {
    Map,
    Clean,
    /// The target's indexes are being written, and then the target is synced.
    Seal,
    Swap(Swap),
    /// The output is being removed. `names` are the files that remain.
    Discard {
        names: Vec<String>,
        then: AfterDiscard,
    },
}

/// The action that follows the removal of a target.
#[derive(Debug)]
pub(super) enum AfterDiscard {
    NextGroup,
    End(CompactionEvent),
}

/// A segment that is being read.
#[derive(Debug)]
pub(crate) struct Source {
    pub(super) base: Offset,
    pub(super) file: FileRef,
    pub(super) position: u64,
    /// The segment's length in bytes.
    pub(super) bytes: u64,
    /// The offset range within which the remaining batches must lie.
    pub(super) bounds: Range<Offset>,
    /// The size of the next read, if a large batch needs more than the default.
    pub(super) length: Option<u32>,
}

/// The segment that is being written.
#[derive(Debug)]
pub(super) struct Target {
    /// The base offsets of the segments that are merged into this one.
    pub(super) sources: Vec<Offset>,
    /// The number of source segments that have been read.
    pub(super) sources_read: usize,
    pub(super) file: Option<FileRef>,
    /// The state of the new segment, including its index entries.
    pub(super) segment: Segment,
    /// The headers of the batches in the in-flight write.
    pub(super) writing: Vec<BatchHeader>,
    /// This is set while the first source is only read, to find out whether it must be rewritten.
    pub(super) dry_run: Option<DryRun>,
    /// The number of batches that were rewritten or removed.
    pub(super) changed: u64,
    /// The position up to which writeback has been started.
    pub(super) written_back: u64,
    /// Index contents that are still to be written.
    pub(super) indexes: Vec<(&'static str, Bytes)>,
    pub(super) txn_indexes: TxnIndexMerge,
}

/// A pass over a segment that writes nothing.
#[derive(Debug)]
pub(super) struct DryRun {
    /// The transaction state at the start of the segment.
    pub(super) fates: Fates,
    /// The size that the output would have so far.
    pub(super) kept_bytes: u64,
}

/// The purpose of a compaction operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    SourceOpened,
    SourceRead,
    Mapped,
    Filtered,
    TargetOpened,
    TargetEmptied,
    TargetWritten,
    IndexWritten,
    TxnIndexRead,
    TxnIndexWritten,
    TargetSynced,
    Removed,
    RenamedToSwap,
    DirectorySynced,
    RenamedToFinal,
}

/// The reason that a compaction cannot continue.
pub(crate) enum RunError {
    /// The described action failed.
    Io(IoError, &'static str),
    Corrupt {
        segment: Offset,
        position: u64,
        reason: &'static str,
    },
    WorkerPanicked,
    /// The log is stopping, or the segments were deleted.
    Cancelled,
}

pub(crate) type Progress = Result<Next, RunError>;

/// What a compaction does after a step.
pub(crate) enum Next {
    /// It waits for the operation that was just submitted.
    Wait,
    /// It has finished a chunk and waits for the caller to resume it.
    Pause,
    /// It continues immediately.
    Continue,
    /// It ends with this event.
    End(CompactionEvent),
}

impl Compaction {
    /// Returns when a swap that ran out of file descriptors continues.
    pub(crate) const fn retry_at(&self) -> Option<Mono> {
        self.retry_at
    }

    /// Returns whether the run was cancelled and is in a stage that may be interrupted.
    pub(super) const fn must_stop(&self) -> bool {
        self.is_cancelled && !matches!(self.stage, Stage::Swap(_) | Stage::Discard { .. })
    }

    /// Returns whether the run is still waiting for the aborted transactions, before any other I/O.
    pub(crate) const fn waits_for_aborted(&self) -> bool {
        matches!(self.stage, Stage::Map) && self.aborted.is_none()
    }

    /// Returns whether files are being renamed. A swap cannot be cancelled once it has started.
    pub(crate) const fn is_swapping(&self) -> bool {
        matches!(self.stage, Stage::Swap(_))
    }
}

impl Target {
    /// Starts writeback of older output, and evicts the previously written-back range from the
    /// cache.
    pub(crate) fn write_back<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Some(file) = &self.file else { return };
        while self.segment.bytes >= self.written_back + 2 * WRITEBACK_BYTES {
            let position = self.written_back;
            let length = WRITEBACK_BYTES;
            ops.push(Op::Writeback { file: file.clone(), position, length });
            if let Some(position) = position.checked_sub(WRITEBACK_BYTES) {
                ops.push(Op::DropCache { file: file.clone(), position, length });
            }
            self.written_back += WRITEBACK_BYTES;
        }
    }

    /// Returns the finished segment with its file open.
    pub(super) fn into_segment(self) -> Segment {
        let mut segment = self.segment;
        segment.file = self.file.map_or(LazyFile::Closed, LazyFile::Open);
        // Until the swap ends, the segment's final name still refers to the old file.
        segment.is_pinned = true;
        segment
    }
}

/// The current step of a segment swap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SwapStep {
    /// This many files have been renamed to `.swap`.
    RenamingToSwap(usize),
    /// The directory is being synced.
    Committing,
    /// Old segments are still being loaded, flushed or opened.
    Waiting,
    /// The new segment is installed, and the old files are being renamed to `.deleted`.
    DeletingOld,
    /// This many files remain to be renamed to their final names.
    RenamingToFinal(usize),
}

/// The state of a segment swap in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Swap {
    /// Base offset of the new segment.
    pub(super) base: Offset,
    pub(super) step: SwapStep,
}

impl Swap {
    pub(super) const fn begin(base: Offset) -> Self {
        Self { base, step: SwapStep::RenamingToSwap(0) }
    }
}
