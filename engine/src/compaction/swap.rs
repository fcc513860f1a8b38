//! Replaces a group of segments with the compacted segment that was built from them.
//!
//! 1. `X.timeindex`, `X.index` and `X.log` are renamed from `.cleaned` to `.swap`, in that order.
//! 2. The directory is synced, which commits the new segment.
//! 3. The new segment replaces the old ones in memory, once none is being loaded or flushed.
//! 4. The other segments' files are renamed to `.deleted`, and removed after
//!    `file.delete.delay.ms`.
//! 5. The `.swap` suffixes are dropped, which overwrites the old files of segment `X`.
//!
//! If a `.cleaned` file exists after a crash, recovery removes all new files and keeps the old
//! segments. If only `.swap` files exist, recovery continues from step 4 (`recovery/swap.rs`). The
//! old segments are renamed before the last step, so no two segments ever hold the same offsets
//! under their final names.
//!
//! The new segment's file is pinned open until the last step, because its final name still refers
//! to the old file.

use millrace_io::{IoError, Now, Op};

use crate::Offset;
use crate::append::space::SPACE_RETRY_MS;
use crate::compaction::Compaction;
use crate::compaction::run::cleaned_name;
use crate::compaction::state::{Next, Progress, Stage, Step, Swap, SwapStep, Trouble};
use crate::log::{Log, Phase};
use crate::segment::{
    LOG_SUFFIX, LazyFile, OFFSET_INDEX_SUFFIX, SWAP_SUFFIX, Segment, TIME_INDEX_SUFFIX, file_name,
};
use crate::wires::{Pending, is_exhausted};

/// The suffixes of the files to rename. Renaming the last one commits the swap.
const NAMES: [&str; 3] = [TIME_INDEX_SUFFIX, OFFSET_INDEX_SUFFIX, LOG_SUFFIX];

impl Log {
    /// Starts the next step of a swap. No swap operation may be in flight.
    pub(super) fn swap_segments_on<M>(
        &mut self,
        run: &mut Compaction,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Stage::Swap(Swap { base, at }) = run.stage else { return Err(Trouble::Gone) };
        match at {
            SwapStep::Naming(count) => {
                let Some(suffix) = NAMES.get(count) else { return Err(Trouble::Gone) };
                let from = self.spec.dir.join(cleaned_name(base, suffix));
                let to = format!("{}{SWAP_SUFFIX}", file_name(base, suffix));
                let to = self.spec.dir.join(to);
                let rename = |token| Op::Rename { token, from, to };
                self.compaction_op(run, Step::Named, ops, rename)
            }
            SwapStep::Committing => {
                run.retry_at = None;
                let path = self.spec.dir.clone();
                let sync = |token| Op::SyncDir { token, path };
                self.compaction_op(run, Step::DirectorySynced, ops, sync)
            }
            SwapStep::Waiting => {
                if self.replace_segments(run, now, ops) {
                    run.stage = Stage::Swap(Swap { base, at: SwapStep::Dooming });
                    return Ok(Next::Go);
                }
                Ok(Next::Wait)
            }
            SwapStep::Dooming => {
                let is_doom =
                    |it: &Pending| matches!(it, Pending::Doomed { .. } | Pending::Housekeeping);
                if self.wires.has(is_doom) {
                    return Ok(Next::Wait);
                }
                run.stage = Stage::Swap(Swap { base, at: SwapStep::Settling(NAMES.len()) });
                for suffix in NAMES {
                    let to = self.spec.dir.join(file_name(base, suffix));
                    let from = format!("{}{SWAP_SUFFIX}", file_name(base, suffix));
                    let from = self.spec.dir.join(from);
                    let rename = |token| Op::Rename { token, from, to };
                    self.compaction_op(run, Step::Settled, ops, rename)?;
                }
                Ok(Next::Wait)
            }
            SwapStep::Settling(_) => Ok(Next::Wait),
        }
    }

    pub(super) fn segment_index(&self, base: Offset) -> Option<usize> {
        self.segments.binary_search_by_key(&base, |segment| segment.base_offset).ok()
    }

    /// Handles the completion of a swap operation.
    pub(super) fn on_swap_step<M>(
        &mut self,
        now: Now,
        run: &mut Compaction,
        step: Step,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Stage::Swap(Swap { base, at }) = &mut run.stage else { return Err(Trouble::Gone) };
        let base = *base;
        match (&mut *at, result) {
            // The swap is not committed, so the output is removed and the old segments remain.
            (SwapStep::Naming(_), Err(error)) => {
                run.stage = Stage::Clean;
                Err(Trouble::Io(error, "renaming a .cleaned segment"))
            }
            (SwapStep::Naming(count), Ok(())) => {
                *count += 1;
                if *count == NAMES.len() {
                    *at = SwapStep::Committing;
                }
                Ok(Next::Go)
            }
            (SwapStep::Committing, Ok(())) => {
                *at = SwapStep::Waiting;
                Ok(Next::Go)
            }
            // The directory could not be opened, so no sync was attempted and a retry is safe.
            (SwapStep::Committing, Err(error)) if is_exhausted(error) && self.is_running() => {
                run.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
                self.note_exhausted("syncing the directory after compaction", error);
                Ok(Next::Wait)
            }
            (SwapStep::Settling(left), Ok(())) => {
                *left -= 1;
                if *left > 0 {
                    run.has_op = true;
                    return Ok(Next::Wait);
                }
                self.end_swap(run, base, ops);
                Ok(Next::Pause)
            }
            // The swap is committed but incomplete, so the directory no longer matches the state in
            // memory. Recovery completes it at the next startup.
            (_, Err(error)) => {
                let dir = self.spec.dir.display().to_string();
                self.fail(format!("installing a compacted segment in {dir} failed: {error}"));
                Ok(Next::Wait)
            }
            (SwapStep::Waiting | SwapStep::Dooming, Ok(())) => {
                unreachable!("{step:?} belongs to no step that waits for none")
            }
        }
    }

    /// Replaces the old segments with the new one in memory, unless any of them is in use.
    fn replace_segments<M>(
        &mut self,
        run: &mut Compaction,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let Some(target) = &run.target else { return false };
        let (base, count) = (target.segment.base_offset, target.sources.len());
        let Some(first) = self.segment_index(base) else { return false };
        let range = first..first + count;
        let is_busy = |segment: &Segment| {
            segment.is_loading
                || segment.is_flushing
                || segment.is_reserving
                || segment.is_trimming
                || matches!(segment.file, LazyFile::Opening)
        };
        let bases = self.segments[range.clone()].iter().map(|segment| segment.base_offset);
        assert!(
            bases.eq(target.sources.iter().copied()),
            "nothing comes between a group's segments"
        );
        if self.segments[range.clone()].iter().any(is_busy) {
            return false;
        }
        let end = self.segment_end(range.end - 1);
        let Some(target) = run.target.take() else { return false };
        self.reader.forget_walks(base, end);
        self.aborted.retain_within(base..end, &target.txn_indexes.markers);
        let segment = target.into_segment();
        let old: Vec<Segment> = self.segments.splice(range, [segment]).collect();
        for segment in old.iter().skip(1) {
            self.doom(now, segment.base_offset, ops);
        }
        drop(old);
        self.drive_jobs(ops);
        true
    }

    /// Finishes a swap once the new segment's files have their final names.
    fn end_swap<M>(&mut self, run: &mut Compaction, base: Offset, ops: &mut Vec<Op<M>>) {
        if let Some(segment) = self.segment_mut(base) {
            segment.is_pinned = false;
        }
        run.stage = Stage::Clean;
        // The next sync makes the renames durable. Recovery does not depend on that.
        self.sync.is_directory_dirty = true;
        if std::mem::take(&mut self.janitor.is_drop_waiting) && self.phase_takes_writes() {
            self.drop_below_start(ops);
        }
    }

    /// Resumes a swap that was waiting for something other than its own operation.
    pub(crate) fn pursue_compaction<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let waits = self.compaction.as_ref().is_some_and(|run| {
            let Stage::Swap(swap) = run.stage else { return false };
            let is_due = run.retry_at.is_some_and(|retry_at| now.mono >= retry_at);
            matches!(swap.at, SwapStep::Waiting | SwapStep::Dooming) || is_due
        });
        if waits && matches!(self.phase, Phase::Running | Phase::Closing) {
            self.with_compaction(now, ops, |log, run, now, ops| {
                log.swap_segments_on(run, now, ops)
            });
        }
    }

    /// Returns whether segments are being swapped. No segment may be deleted meanwhile.
    pub(crate) fn is_swapping(&self) -> bool {
        self.compaction.as_ref().is_some_and(|run| run.is_swapping())
    }
}
