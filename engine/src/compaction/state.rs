//! A compaction under way, as far as it is.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Mono, Op};

use crate::Offset;
use crate::batch::BatchHeader;
use crate::compaction::fates::{Aborted, Fates};
use crate::compaction::joined::TxnIndexes;
use crate::compaction::passes::LastOffsets;
use crate::compaction::{CleanRules, KeyOffsets, MapRules};
use crate::segment::{LazyFile, Segment};

/// Bytes of output after which they are sent to the device, and those before them forgotten.
const WRITEBACK_BYTES: u64 = 4 << 20;

/// What a compaction may take.
#[derive(Clone, Copy, Debug)]
pub struct CompactionLimits {
    /// Bounds the map of keys.
    pub map: MapRules,
    /// Bytes read at a time; a larger batch comes whole.
    pub read_bytes: u32,
}

/// What came of a compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionReport {
    /// Everything below is compacted now.
    pub cleaned_to: Offset,
    /// Bytes read, by both passes.
    pub bytes_read: u64,
    /// Bytes written.
    pub bytes_written: u64,
    /// Records that are gone.
    pub removed_records: u64,
    /// Segments that were looked through, and what became of them.
    pub segments_before: u32,
    /// See `segments_before`.
    pub segments_after: u32,
}

/// What a compaction tells, in [`LogEvent::Compaction`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompactionEvent {
    /// A piece is done; [`Log::advance_compaction`] does the next.
    Moved {
        /// Bytes read since the last time.
        bytes_read: u64,
        /// Bytes written since the last time.
        bytes_written: u64,
    },
    /// It is done.
    Done(CompactionReport),
    /// It was given up, and the log is as it was or compacted in part: its segments went away, or
    /// the log ends.
    GivenUp,
    /// The disk is full or descriptors are short: another time.
    Postponed(IoError),
    /// It cannot be done.
    Failed {
        /// For the operator.
        reason: String,
        /// Whoever computed died over it.
        has_worker_died: bool,
    },
}

/// A compaction under way. See the file's head.
#[derive(Debug)]
pub(crate) struct Compaction {
    pub(crate) limits: CompactionLimits,
    pub(crate) rules: CleanRules,
    /// Where the dirty part begins and where it ends.
    pub(crate) first_dirty: Offset,
    pub(crate) end: Offset,
    /// Away while something is computed.
    pub(crate) keys: Option<KeyOffsets>,
    pub(crate) last_offsets: LastOffsets,
    /// The log's aborted transactions, once they are in memory.
    pub(super) aborted: Option<Aborted>,
    /// Of the batches behind the last piece of pass 2.
    pub(super) fates: Fates,
    pub(super) stage: Stage,
    pub(crate) source: Option<Source>,
    /// The segment whose file is being opened.
    pub(crate) opening: Offset,
    /// Groups that are still to be cleaned.
    pub(crate) groups: VecDeque<Vec<Offset>>,
    pub(super) target: Option<Box<Target>>,
    /// An op is under way that it waits for.
    pub(super) has_op: bool,
    /// A swap's sync of the folder could not begin for want of descriptors: not before this.
    pub(crate) retry_at: Option<Mono>,
    pub(crate) is_given_up: bool,
    pub(crate) drops_mapped: bool,
    pub(crate) report: CompactionReport,
    /// Bytes since the caller was told last.
    pub(crate) moved: (u64, u64),
}

#[derive(Debug)]
pub(super) enum Stage {
    Map,
    Clean,
    /// The indexes of the target are being written, then all of it synced.
    Seal,
    Swap(Swap),
    /// What was written is removed: these names are left. Then it goes on or ends.
    Discard(Vec<String>, Then),
}

/// What follows when a target was removed.
#[derive(Debug)]
pub(super) enum Then {
    NextGroup,
    End(CompactionEvent),
}

/// A segment that is being read.
#[derive(Debug)]
pub(crate) struct Source {
    pub(crate) base: Offset,
    pub(crate) file: FileRef,
    pub(crate) position: u64,
    /// Bytes of the segment.
    pub(crate) bytes: u64,
    /// Where its batches from the position on may lie.
    pub(crate) bounds: Range<Offset>,
    /// Bytes to read next, if more than usual: a large batch.
    pub(crate) length: Option<u32>,
}

/// The segment that is being written.
#[derive(Debug)]
pub(super) struct Target {
    /// Base offsets of what becomes of it.
    pub(super) sources: Vec<Offset>,
    /// How many of them are read.
    pub(crate) at: usize,
    pub(super) file: Option<FileRef>,
    /// Takes in what is written, index entries too.
    pub(super) segment: Segment,
    /// The batches of the write that is under way.
    pub(crate) writing: Vec<BatchHeader>,
    pub(crate) changed: u64,
    pub(crate) written_back: u64,
    /// Index contents that are still to be written.
    pub(crate) indexes: Vec<(&'static str, Bytes)>,
    pub(super) txn_indexes: TxnIndexes,
}

/// What an op of a compaction was for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    SourceOpened,
    SourceRead,
    Mapped,
    Swept,
    TargetOpened,
    TargetEmptied,
    TargetWritten,
    IndexWritten,
    TxnIndexRead,
    TxnIndexWritten,
    TargetSynced,
    Removed,
    Named,
    DirectorySynced,
    Settled,
}

/// Why it cannot go on.
pub(super) enum Trouble {
    Io(IoError, &'static str),
    Bad { segment: Offset, position: u64, reason: &'static str },
    Worker,
    Gone,
}

pub(super) type Progress = Result<Next, Trouble>;

/// What comes next.
pub(super) enum Next {
    /// An op was emitted.
    Wait,
    /// A piece is done: the caller decides when it goes on.
    Pause,
    /// On with it at once.
    Go,
    /// It is over.
    End(CompactionEvent),
}

impl Compaction {
    /// True while it waits for the log's aborted transactions: nothing was read or written so far.
    pub(crate) const fn waits_for_aborted(&self) -> bool {
        matches!(self.stage, Stage::Map) && self.aborted.is_none()
    }

    /// True once names are being changed: from there it goes on to the swap's end.
    pub(crate) const fn is_swapping(&self) -> bool {
        matches!(self.stage, Stage::Swap(_))
    }
}

impl Target {
    /// Sends what was written a while ago to the device, and forgets what was sent before.
    pub(crate) fn write_back<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let Some(file) = &self.file else { return };
        while self.segment.bytes >= self.written_back + 2 * WRITEBACK_BYTES {
            let (position, length) = (self.written_back, WRITEBACK_BYTES);
            ops.push(Op::Writeback { file: file.clone(), position, length });
            if let Some(position) = position.checked_sub(WRITEBACK_BYTES) {
                ops.push(Op::DropCache { file: file.clone(), position, length });
            }
            self.written_back += WRITEBACK_BYTES;
        }
    }

    /// The finished segment, with its file open.
    pub(super) fn into_segment(self) -> Segment {
        let mut segment = self.segment;
        segment.file = self.file.map_or(LazyFile::Closed, LazyFile::Open);
        segment.is_pinned = true;
        segment
    }
}

/// How far a swap is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SwapStep {
    /// So many files have their `.swap` names.
    Naming(usize),
    /// The folder is being synced.
    Committing,
    /// Old segments are still being loaded, flushed or opened.
    Waiting,
    /// The new segment is installed, the old files get `.deleted` names.
    Dooming,
    /// So many files still wait for their final names.
    Settling(usize),
}

/// A swap under way.
#[derive(Clone, Copy, Debug)]
pub(super) struct Swap {
    /// Base offset of the new segment.
    pub(crate) base: Offset,
    pub(crate) at: SwapStep,
}

impl Swap {
    pub(super) const fn begin(base: Offset) -> Self {
        Self { base, at: SwapStep::Naming(0) }
    }
}
