//! Replaces a group of segments with the compacted segment that was built from them.
//!
//! 1. `X.timeindex`, `X.index` and `X.log` are renamed from `.cleaned` to `.swap`, in that order.
//! 2. The directory is synced, which commits the new segment.
//! 3. The new segment replaces the old ones in memory, once none is being loaded or flushed.
//! 4. The other segments' files are renamed to `.deleted`, and removed after
//!    `file.delete.delay.ms`. The name of each `.log.deleted` stays for at least a minute.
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

use crate::compaction::Compaction;
use crate::compaction::state::{Next, Progress, RunError, Stage, Step, Swap, SwapStep};
use crate::in_flight::is_exhausted;
use crate::log::Log;
use crate::log::append::space::SPACE_RETRY_MS;
use crate::segment::{
    LOG_SUFFIX, OFFSET_INDEX_SUFFIX, Segment, TIME_INDEX_SUFFIX, cleaned_name, file_name, swap_name,
};

/// The suffixes of the files to rename. Renaming the last one commits the swap.
const SWAPPED_SUFFIXES: [&str; 3] = [TIME_INDEX_SUFFIX, OFFSET_INDEX_SUFFIX, LOG_SUFFIX];

impl Compaction {
    /// Starts the next step of a swap. No swap operation may be in flight.
    pub(crate) fn continue_swap<M>(
        &mut self,
        log: &mut Log,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Stage::Swap(Swap { base, step }) = self.stage else { return Err(RunError::Cancelled) };

        match step {
            SwapStep::RenamingToSwap(count) => {
                let Some(suffix) = SWAPPED_SUFFIXES.get(count) else {
                    return Err(RunError::Cancelled);
                };
                let from = log.spec().dir.join(cleaned_name(base, suffix));
                let to = log.spec().dir.join(swap_name(base, suffix));
                let rename = |token| Op::Rename { token, from, to };
                self.submit(log, Step::RenamedToSwap, ops, rename)
            }
            SwapStep::Committing => {
                self.retry_at = None;
                let path = log.spec().dir.clone();
                let sync = |token| Op::SyncDir { token, path };
                self.submit(log, Step::DirectorySynced, ops, sync)
            }
            SwapStep::Waiting => {
                if self.replace_segments(log, now, ops) {
                    self.stage = Stage::Swap(Swap { base, step: SwapStep::DeletingOld });
                    return Ok(Next::Continue);
                }
                Ok(Next::Wait)
            }
            SwapStep::DeletingOld => {
                if log.is_deleting_files() {
                    return Ok(Next::Wait);
                }

                // Unlike the earlier renames, these are all submitted at once.
                self.stage = Stage::Swap(Swap {
                    base,
                    step: SwapStep::RenamingToFinal(SWAPPED_SUFFIXES.len()),
                });
                for suffix in SWAPPED_SUFFIXES {
                    let to = log.spec().dir.join(file_name(base, suffix));
                    let from = log.spec().dir.join(swap_name(base, suffix));
                    let rename = |token| Op::Rename { token, from, to };
                    self.submit(log, Step::RenamedToFinal, ops, rename)?;
                }
                Ok(Next::Wait)
            }
            SwapStep::RenamingToFinal(_) => Ok(Next::Wait),
        }
    }

    /// Handles the completion of a swap operation.
    pub(super) fn on_swap_step<M>(
        &mut self,
        log: &mut Log,
        now: Now,
        completed: Step,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Stage::Swap(Swap { base, step }) = &mut self.stage else {
            return Err(RunError::Cancelled);
        };
        let base = *base;

        match (&mut *step, result) {
            // The swap is not committed, so the output is removed and the old segments remain.
            (SwapStep::RenamingToSwap(_), Err(error)) => {
                self.stage = Stage::Clean;
                Err(RunError::Io(error, "renaming a .cleaned segment"))
            }
            (SwapStep::RenamingToSwap(count), Ok(())) => {
                *count += 1;
                if *count == SWAPPED_SUFFIXES.len() {
                    *step = SwapStep::Committing;
                }
                Ok(Next::Continue)
            }
            (SwapStep::Committing, Ok(())) => {
                *step = SwapStep::Waiting;
                Ok(Next::Continue)
            }
            // The directory could not be opened, so no sync was attempted and a retry is safe.
            (SwapStep::Committing, Err(error)) if is_exhausted(error) && log.is_running() => {
                self.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
                log.report_exhausted("syncing the directory after compaction", error);
                Ok(Next::Wait)
            }
            (SwapStep::RenamingToFinal(remaining), Ok(())) => {
                *remaining -= 1;
                if *remaining > 0 {
                    // The completion has cleared the flag, but other renames are still in flight.
                    self.has_op = true;
                    return Ok(Next::Wait);
                }
                self.stage = Stage::Clean;
                log.end_swap(base, ops);
                Ok(Next::Pause)
            }
            // The swap is committed but incomplete, so the directory no longer matches the state in
            // memory. Recovery completes it at the next startup.
            (_, Err(error)) => {
                let dir = log.spec().dir.display().to_string();
                log.fail(format!("installing a compacted segment in {dir} failed: {error}"));
                Ok(Next::Wait)
            }
            (SwapStep::Waiting | SwapStep::DeletingOld, Ok(())) => {
                unreachable!("{completed:?} completed, but the swap had no operation in flight")
            }
        }
    }

    /// Replaces the old segments with the new one in memory. Returns false if any is in use.
    fn replace_segments<M>(&mut self, log: &mut Log, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        let target = self.target.as_ref().expect("a swap has a target");
        let base = target.segment.base_offset;
        let count = target.sources.len();
        let first = log.segments().position(base).expect("no segment is deleted during a swap");
        let range = first..first + count;

        let bases = log.segments()[range.clone()].iter().map(|segment| segment.base_offset);
        assert!(
            bases.eq(target.sources.iter().copied()),
            "nothing comes between a group's segments"
        );
        if log.segments()[range.clone()].iter().any(Segment::is_busy) {
            return false;
        }

        self.replaced_bytes = log.segments()[first].bytes;
        let mut target = self.target.take().expect("a swap has a target");
        let markers = std::mem::take(&mut target.txn_indexes.markers);
        log.install_compacted(now, range, target.into_segment(), &markers, ops);
        true
    }

    /// Returns the disk space that the current group's swap will free.
    pub(crate) fn temporary_bytes(&self) -> u64 {
        match &self.target {
            Some(target) => {
                let writing: usize =
                    target.writing.iter().map(crate::BatchHeader::bytes_total).sum();
                target.segment.bytes + writing as u64
            }
            None if self.is_swapping() => self.replaced_bytes,
            None => 0,
        }
    }

    /// Returns whether a swap is waiting for something other than its own operation.
    pub(crate) fn may_resume_swap(&self, now: Now) -> bool {
        let Stage::Swap(swap) = self.stage else { return false };
        let is_due = self.retry_at.is_some_and(|retry_at| now.mono >= retry_at);
        matches!(swap.step, SwapStep::Waiting | SwapStep::DeletingOld) || is_due
    }
}
