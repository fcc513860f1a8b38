//! Runs a compaction: reads segments, filters them, and writes the result to `.cleaned` files.
//!
//! ```text
//!            ┌────────── a chunk ──────────┐                ┌────────── a chunk ─────────┐
//!  begin ─▶ Map: read ─▶ compute (pass 1) ─┴▶ groups ─▶ Clean: read ─▶ compute ─▶ write ─┴▶ Seal
//!                                              ▲                                             │
//!                                    next group│        indexes, sync of `.cleaned`          │
//!                                              └── Swap (`swap.rs`) ◀────────────────────────┘
//!                                              └── Discard, if nothing changed
//! ```
//!
//! A group's first segment is read without writing until a batch changes, unless it is the smaller part of a
//! merge. A segment without garbage therefore needs no space, and one whose output does not fit waits for the rest.
//!
//! Before the first chunk, the run loads the log's aborted transactions if they are not in memory.
//! It has one operation in flight at a time. After each chunk it pauses and emits
//! [`CompactionEvent::Progress`], and the caller resumes it at its own pace with
//! [`Log::advance_compaction`]. The log does not change until a swap begins, so the run can be
//! cancelled at any time before that.
//!
//! A step that finds its source or target missing ends the run with `RunError::Cancelled`.
//!
//! Data is evicted from the page cache after it is read or written. Other reads of the range are
//! treated as cold meanwhile ([`Log::set_hot_mark`]), so they cannot block the shard.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{Computed, FileRef, IoError, Now, Op, OpenMode, Token, Work};

use crate::Offset;
use crate::compaction::fates::{Aborted, Fates};
use crate::compaction::passes::{
    ChunkEnd, CleanChunk, Consumed, Filtered, MapChunk, Mapped, clean_chunk, map_chunk,
};
use crate::compaction::plan::{Cleanable, compaction_groups};
use crate::compaction::state::{
    AfterDiscard, Compaction, CompactionEvent, CompactionLimits, CompactionOffsets,
    CompactionReport, DryRun, Next, Progress, RunError, Source, Stage, Step, Swap, Target,
};
use crate::compaction::txn_merge::TxnIndexMerge;
use crate::compaction::{CleanRules, KeyOffsets};
use crate::in_flight::{Outcome, is_transient};
use crate::log::Log;
use crate::segment::{
    LOG_SUFFIX, OFFSET_INDEX_SUFFIX, Segment, TIME_INDEX_SUFFIX, cleaned_name, log_name, swap_name,
};
use crate::validate::DECOMPRESSED_BYTES_MAX;

/// A dirty part up to this size stays in the page cache between the passes.
const CACHED_BYTES_MAX: u64 = 64 << 20;

impl Compaction {
    /// Prepares the compaction of a range.
    pub(crate) fn new(
        log: &Log,
        now: Now,
        limits: CompactionLimits,
        cleanable: Cleanable,
        compacted: &CompactionOffsets,
    ) -> Self {
        let retention_ms = log.spec().config.delete_retention_ms;
        let last_offsets = log.producers().iter().map(|(id, entry)| {
            (id, entry.last_batch().map_or(entry.last_seen(), |batch| batch.last_offset))
        });
        Self {
            limits,
            rules: CleanRules {
                now: now.wall,
                delete_retention_ms: i64::try_from(retention_ms).unwrap_or(i64::MAX),
                limit_bytes: DECOMPRESSED_BYTES_MAX,
                tombstones_below: compacted.tombstones_kept_from,
            },
            first_dirty: cleanable.first_dirty,
            end: cleanable.end,
            keys: Some(KeyOffsets::new(cleanable.first_dirty, limits.map)),
            last_offsets: Arc::new(last_offsets.collect()),
            aborted: None,
            fates: Fates::default(),
            stage: Stage::Map,
            source: None,
            opening: Offset(0),
            groups: VecDeque::new(),
            deferred: VecDeque::new(),
            target: None,
            replaced_bytes: 0,
            has_op: false,
            retry_at: None,
            is_cancelled: false,
            drops_mapped: cleanable.dirty_bytes > CACHED_BYTES_MAX,
            report: CompactionReport::default(),
            unreported_bytes_read: 0,
            unreported_bytes_written: 0,
        }
    }

    pub(crate) const fn cancel(&mut self) {
        self.is_cancelled = true;
    }

    pub(crate) fn output_bytes(&self) -> u64 {
        self.target.as_ref().map_or(0, |target| target.segment.bytes)
    }

    /// Takes the next step, unless an operation is in flight.
    pub(crate) fn maybe_advance<M>(
        &mut self,
        log: &mut Log,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        if self.has_op { Ok(Next::Wait) } else { self.advance(log, now, ops) }
    }

    /// Runs the steps that follow `progress` without waiting. Returns the last event if the
    /// compaction has ended.
    pub(crate) fn run_until_blocked<M>(
        &mut self,
        log: &mut Log,
        mut progress: Progress,
        now: Now,
        ops: &mut Vec<Op<M>>,
    ) -> Option<CompactionEvent> {
        loop {
            progress = match progress {
                Ok(Next::Pause) if self.must_stop() => Err(RunError::Cancelled),
                Ok(Next::Continue) => self.advance(log, now, ops),
                Ok(Next::Pause) => {
                    log.report_compaction(CompactionEvent::Progress {
                        bytes_read: std::mem::take(&mut self.unreported_bytes_read),
                        bytes_written: std::mem::take(&mut self.unreported_bytes_written),
                    });
                    return None;
                }
                Ok(Next::Wait) => return None,
                Ok(Next::End(event)) => return Some(event),
                Err(error) => {
                    self.discard(AfterDiscard::End(error.into_event(&log.spec().dir)));
                    Ok(Next::Continue)
                }
            };
        }
    }

    /// Submits the operation for `step`, and returns `Next::Wait`.
    pub(super) fn submit<M>(
        &mut self,
        log: &mut Log,
        step: Step,
        ops: &mut Vec<Op<M>>,
        op: impl FnOnce(Token) -> Op<M>,
    ) -> Progress {
        self.has_op = true;
        let token = log.register_compaction_op(step);
        ops.push(op(token));
        Ok(Next::Wait)
    }

    pub(crate) fn on_step_completed<M>(
        &mut self,
        log: &mut Log,
        now: Now,
        step: Step,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        self.has_op = false;

        match step {
            Step::SourceOpened => self.on_source_opened(log, outcome.opened()),
            Step::SourceRead => self.on_source_read(log, outcome.read(), ops),
            Step::Mapped => self.on_mapped(outcome.computed(), ops),
            Step::Filtered => self.on_filtered(log, outcome.computed(), ops),
            Step::TargetOpened => self.on_target_opened(log, outcome.opened(), ops),
            Step::TargetEmptied => continue_after(outcome.done(), "truncating a .cleaned segment"),
            Step::TargetWritten => self.on_target_written(log, outcome.done(), ops),
            Step::IndexWritten => continue_after(outcome.done(), "writing an index"),
            Step::TxnIndexRead => self.on_txn_index_read(outcome.read()),
            Step::TxnIndexWritten => continue_after(outcome.done(), "writing a .txnindex"),
            Step::TargetSynced => self.on_target_synced(log, outcome.done(), ops),
            // A file that cannot be removed is cleaned up at the next startup, or overwritten.
            Step::Removed => Ok(Next::Continue),
            Step::RenamedToSwap | Step::DirectorySynced | Step::RenamedToFinal => {
                self.on_swap_step(log, now, step, outcome.done(), ops)
            }
        }
    }

    /// Starts the next step. No operation may be in flight.
    fn advance<M>(&mut self, log: &mut Log, now: Now, ops: &mut Vec<Op<M>>) -> Progress {
        if self.must_stop() {
            return Err(RunError::Cancelled);
        }

        match &mut self.stage {
            Stage::Map => self.continue_mapping(log, ops),
            Stage::Clean => self.continue_cleaning(log, ops),
            Stage::Seal => self.continue_sealing(log, ops),
            Stage::Swap(_) => self.continue_swap(log, now, ops),
            Stage::Discard { names, then } => {
                if let Some(name) = names.pop() {
                    let path = log.spec().dir.join(name);
                    let remove = |token| Op::Remove { token, path };
                    return self.submit(log, Step::Removed, ops, remove);
                }
                match then {
                    AfterDiscard::End(event) => Ok(Next::End(event.clone())),
                    AfterDiscard::NextGroup => {
                        self.stage = Stage::Clean;
                        Ok(Next::Continue)
                    }
                }
            }
        }
    }

    /// Continues pass 1 with the next chunk of the dirty part, or finishes the pass.
    fn continue_mapping<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        if self.waits_for_aborted() {
            if !log.load_aborted(Offset(0), ops) {
                return Ok(Next::Wait);
            }
            // With entries missing from the index, aborted records would be taken for committed.
            if !log.aborted().is_known_at(Offset(0)) {
                return Err(RunError::Cancelled);
            }
            let aborted = Aborted::of(log.aborted().within(Offset(0)..self.end).into_iter());
            self.fates = Fates::new(aborted.clone());
            self.aborted = Some(aborted);
        }

        if let Some(source) = &self.source
            && source.position < source.bytes
        {
            return self.read_source(log, ops);
        }

        let next = match self.source.take() {
            Some(source) => log.segments().base_after(source.base),
            None => log.segments().base_at(log.segments().index_of(self.first_dirty)),
        };
        match next {
            Some(base) if base < self.end => self.open_source(log, base, ops),
            Some(_) | None => {
                if let Some(keys) = &mut self.keys {
                    keys.close(self.end);
                }
                self.end_mapping(log);
                Ok(Next::Continue)
            }
        }
    }

    /// Ends pass 1, and groups the segments below the end of the offset map for pass 2.
    fn end_mapping(&mut self, log: &mut Log) {
        self.source = None;
        let end = self.keys.as_ref().map_or(self.end, KeyOffsets::end_offset);
        self.end = end;
        self.report.cleaned_to = end;
        let compacted = log.compaction_offsets_mut();
        compacted.mapped_to = compacted.mapped_to.max(end);

        self.groups =
            compaction_groups(&log.spec().config, log.segments(), end, log.disk_usage()).into();
        self.stage = Stage::Clean;
    }

    fn open_source<M>(&mut self, log: &mut Log, base: Offset, ops: &mut Vec<Op<M>>) -> Progress {
        self.opening = base;
        let path = log.spec().dir.join(log_name(base));
        self.submit(log, Step::SourceOpened, ops, |token| Op::Open {
            token,
            path,
            mode: OpenMode::Read,
        })
    }

    fn on_source_opened(&mut self, log: &Log, result: Result<(FileRef, u64), IoError>) -> Progress {
        let base = self.opening;
        // Retention may have deleted the segment and its file in the meantime.
        let Some(index) = log.segments().position(base) else { return Err(RunError::Cancelled) };
        let segment = &log.segments()[index];
        let bounds = base..log.segment_end(index);

        let (file, length) = result.map_err(|error| RunError::Io(error, "opening a segment"))?;
        let bytes = segment.bytes;
        if length < bytes {
            let reason = "an unexpected end of file";
            return Err(RunError::Corrupt { segment: base, position: length, reason });
        }

        self.source = Some(Source { base, file, position: 0, bytes, bounds, length: None });
        Ok(Next::Continue)
    }

    fn read_source<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(source) = &self.source else { return Err(RunError::Cancelled) };
        if !log.segments().has(source.base) {
            return Err(RunError::Cancelled);
        }

        let left = u32::try_from(source.bytes - source.position).unwrap_or(u32::MAX);
        let length = source.length.unwrap_or(self.limits.read_bytes).min(left);
        let file = source.file.clone();
        let position = source.position;
        self.submit(log, Step::SourceRead, ops, |token| Op::ReadBackground {
            token,
            file,
            position,
            length,
        })
    }

    /// Passes a chunk to the background worker, which holds the offset map until it returns.
    fn on_source_read<M>(
        &mut self,
        log: &mut Log,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let bytes = result.map_err(|error| RunError::Io(error, "reading a segment"))?;
        self.unreported_bytes_read += bytes.len() as u64;
        self.report.bytes_read += bytes.len() as u64;

        let Some(source) = &self.source else { return Err(RunError::Cancelled) };
        let bounds = source.bounds.clone();
        let Some(keys) = self.keys.take() else { return Err(RunError::WorkerPanicked) };

        if matches!(self.stage, Stage::Map) {
            let from = self.first_dirty;
            let limit_bytes = self.rules.limit_bytes;
            let aborted = self.aborted.clone().unwrap_or_default();
            let chunk = MapChunk { keys, bytes, bounds, from, aborted, limit_bytes };
            let work = Work::new(chunk, map_chunk);
            return self.submit(log, Step::Mapped, ops, |token| Op::Compute { token, work });
        }

        let last_offsets = Arc::clone(&self.last_offsets);
        let fates = std::mem::take(&mut self.fates);
        let chunk = CleanChunk { keys, bytes, bounds, last_offsets, fates, rules: self.rules };
        let work = Work::new(chunk, clean_chunk);
        self.submit(log, Step::Filtered, ops, |token| Op::Compute { token, work })
    }

    /// Continues pass 2 with the group's next chunk or the next group, or finishes the pass.
    fn continue_cleaning<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(target) = &mut self.target else { return self.next_group(log, ops) };
        if let Some(source) = &self.source {
            if source.position < source.bytes {
                return self.read_source(log, ops);
            }
            if let Some(dry_run) = target.dry_run.take() {
                return self.skip_first_source(dry_run);
            }
            target.sources_read += 1;
            self.source = None;
        }

        match target.sources.get(target.sources_read).copied() {
            Some(base) if log.segments().has(base) => self.open_source(log, base, ops),
            Some(_) => Err(RunError::Cancelled),
            None => self.end_group(log),
        }
    }

    /// Leaves a segment as it is after a dry run to its end. The rest of its group is cleaned next.
    fn skip_first_source(&mut self, dry_run: DryRun) -> Progress {
        let Some(target) = &mut self.target else { return Err(RunError::Cancelled) };
        let base = target.segment.base_offset;
        self.groups.push_front(target.sources.split_off(1));

        if target.changed == 0 {
            self.report.count_group(1);
        } else {
            self.deferred.push_back((base, dry_run.fates));
            // A later tombstone must stay for as long as this segment may have a value of its key.
            self.rules.tombstones_below = self.rules.tombstones_below.min(base);
        }
        self.discard(AfterDiscard::NextGroup);
        Ok(Next::Continue)
    }

    /// Returns the segments of the next group, with the dry run of the first one if it gets one.
    fn take_group(&mut self, log: &Log) -> Option<(Vec<Offset>, Option<DryRun>)> {
        // Retention may have deleted some of the segments in the meantime.
        while let Some(mut sources) = self.groups.pop_front() {
            sources.retain(|base| log.segments().has(*base));
            let mut sizes =
                sources.iter().filter_map(|base| Some(log.segments().find(*base)?.bytes));
            let Some(first_bytes) = sizes.next() else { continue };

            // Small segments are merged even if they are unchanged, so that their number stays low.
            let may_skip = sources.len() == 1 || first_bytes > sizes.sum();
            let dry_run = may_skip.then(|| DryRun { fates: self.fates.clone(), kept_bytes: 0 });
            return Some((sources, dry_run));
        }

        self.deferred.retain(|(base, _)| log.segments().has(*base));
        let (base, fates) = self.deferred.pop_front()?;
        self.fates = fates;
        Some((vec![base], None))
    }

    /// Creates the target of the next group of segments, or ends the compaction.
    fn next_group<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let Some((sources, dry_run)) = self.take_group(log) else {
            log.compaction_offsets_mut().cleaned_to = self.report.cleaned_to;
            return Ok(Next::End(CompactionEvent::Done(self.report)));
        };

        let base = sources[0];
        self.target = Some(Box::new(Target {
            txn_indexes: TxnIndexMerge::of(&sources),
            sources,
            sources_read: 0,
            file: None,
            // `end_group` sets the modification time.
            segment: Segment::empty(base, 0),
            writing: Vec::new(),
            dry_run,
            changed: 0,
            written_back: 0,
            indexes: Vec::new(),
        }));

        let path = log.spec().dir.join(cleaned_name(base, LOG_SUFFIX));
        self.submit(log, Step::TargetOpened, ops, |token| Op::Open {
            token,
            path,
            mode: OpenMode::Create,
        })
    }

    fn on_target_opened<M>(
        &mut self,
        log: &mut Log,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let (file, length) =
            result.map_err(|error| RunError::Io(error, "creating a .cleaned segment"))?;
        if let Some(target) = &mut self.target {
            target.file = Some(file.clone());
        }
        if length == 0 {
            return Ok(Next::Continue);
        }

        // The file is left over from a cancelled compaction that could not remove it.
        let empty = |token| Op::Truncate { token, file, length: 0 };
        self.submit(log, Step::TargetEmptied, ops, empty)
    }

    /// Handles the result of pass 2 for one chunk, and writes the batches that remain.
    fn on_filtered<M>(
        &mut self,
        log: &mut Log,
        result: Result<Computed, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Filtered {
            keys,
            fates,
            consumed,
            kept,
            markers,
            chunks,
            changed,
            removed_records,
            expired_end,
        } = result.ok().and_then(Computed::take).ok_or(RunError::WorkerPanicked)?;
        self.keys = Some(keys);
        self.fates = fates;
        let is_first_chunk = self.source.as_ref().is_some_and(|source| source.position == 0);
        self.advance_source(consumed, ops)?;

        let (Some(target), Some(source)) = (&mut self.target, &self.source) else {
            return Err(RunError::Cancelled);
        };
        let bytes: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        target.changed += changed;
        if let Some(mut dry_run) = target.dry_run.take() {
            dry_run.kept_bytes += bytes;
            let output_bytes_max = dry_run.kept_bytes + (source.bytes - source.position);
            if target.changed == 0 || output_bytes_max > log.disk_usage().temporary_bytes_max() {
                target.dry_run = Some(dry_run);
                return Ok(Next::Pause);
            }
            if !is_first_chunk {
                // The segment is read again from its start.
                self.fates = dry_run.fates;
                self.source = None;
                return Ok(Next::Pause);
            }
        }

        self.report.removed_records += removed_records;
        log.compaction_offsets_mut().on_deletions_expired(expired_end);
        target.txn_indexes.markers.extend(markers);
        let file = match &target.file {
            Some(file) if !chunks.is_empty() => file.clone(),
            Some(_) | None => return Ok(Next::Pause),
        };

        target.writing = kept;
        self.unreported_bytes_written += bytes;
        self.report.bytes_written += bytes;
        let position = target.segment.bytes;
        self.submit(log, Step::TargetWritten, ops, |token| Op::WriteBackground {
            token,
            file,
            position,
            chunks,
        })
    }

    /// Indexes the batches that were just written, and pauses the run.
    fn on_target_written<M>(
        &mut self,
        log: &Log,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        result.map_err(|error| RunError::Io(error, "writing a .cleaned segment"))?;

        let interval = log.spec().config.index_interval_bytes;
        let Some(target) = &mut self.target else { return Err(RunError::Cancelled) };
        for header in std::mem::take(&mut target.writing) {
            target.segment.add_batch(header, interval);
        }
        target.write_back(ops);
        Ok(Next::Pause)
    }

    /// Finishes a group after all of it has been read and written.
    fn end_group(&mut self, log: &Log) -> Progress {
        let Some(target) = &mut self.target else { return Err(RunError::Cancelled) };
        self.report.count_group(target.sources.len());

        let last = target.sources.last().copied().unwrap_or_default();
        let Some(last) = log.segments().find(last) else { return Err(RunError::Cancelled) };
        target.segment.touched_ms = last.touched_ms;
        target.segment.index_time();

        // The index files are written whole before the swap, so their entries count as stored.
        let offsets = Bytes::copy_from_slice(target.segment.offset_index.begin_flush());
        let times = Bytes::copy_from_slice(target.segment.time_index.begin_flush());
        let is_written = true;
        target.segment.offset_index.end_flush(is_written);
        target.segment.time_index.end_flush(is_written);
        target.indexes = vec![(OFFSET_INDEX_SUFFIX, offsets), (TIME_INDEX_SUFFIX, times)];

        self.stage = Stage::Seal;
        Ok(Next::Continue)
    }

    /// Writes the indexes one by one, merges the transaction indexes, and then syncs the segment.
    fn continue_sealing<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(target) = &mut self.target else { return Err(RunError::Cancelled) };
        let base = target.segment.base_offset;
        if let Some((suffix, content)) = target.indexes.pop() {
            let path = log.spec().dir.join(cleaned_name(base, suffix));
            let write = |token| Op::WriteWhole { token, path, content };
            return self.submit(log, Step::IndexWritten, ops, write);
        }

        let file = target.file.clone();
        if let Some(progress) = self.merge_txn_indexes(log, ops) {
            return progress;
        }

        let Some(file) = file else { return Err(RunError::Cancelled) };
        self.submit(log, Step::TargetSynced, ops, |token| Op::Sync { token, file })
    }

    /// Handles the result of pass 1 for one chunk.
    fn on_mapped<M>(
        &mut self,
        result: Result<Computed, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Mapped { keys, consumed } =
            result.ok().and_then(Computed::take).ok_or(RunError::WorkerPanicked)?;
        self.keys = Some(keys);

        if consumed.end == ChunkEnd::Full {
            // The map is full, so the rest of the segment is left for the next round.
            if let (Some(source), Some(keys)) = (&mut self.source, &self.keys) {
                // This makes `continue_mapping` treat the segment as fully read.
                source.bytes = source.position;
                self.end = keys.end_offset();
            }
            return Ok(Next::Pause);
        }

        self.advance_source(consumed, ops)?;
        Ok(Next::Pause)
    }

    /// Advances past the consumed bytes of a chunk and evicts them from the page cache.
    fn advance_source<M>(
        &mut self,
        consumed: Consumed,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), RunError> {
        let Consumed { bytes: used, next_offset, end } = consumed;
        let Some(source) = &mut self.source else { return Err(RunError::Cancelled) };
        // Pass 1 leaves a small dirty range cached, because pass 2 reads it again.
        if used > 0 && (self.drops_mapped || matches!(self.stage, Stage::Clean)) {
            let file = source.file.clone();
            let position = source.position;
            ops.push(Op::DropCache { file, position, length: used as u64 });
        }

        source.position += used as u64;
        source.bounds.start = next_offset;

        let left = source.bytes - source.position;
        let corrupt =
            |reason| RunError::Corrupt { segment: source.base, position: source.position, reason };
        source.length = match end {
            ChunkEnd::Next { batch_bytes } if left > 0 => {
                // If nothing was consumed, the next read must cover the batch or at least its
                // header.
                match batch_bytes {
                    Some(bytes) if bytes as u64 > left => return Err(corrupt("a truncated batch")),
                    Some(bytes) if used == 0 => Some(u32::try_from(bytes).unwrap_or(u32::MAX)),
                    None if used == 0 => return Err(corrupt("a truncated batch header")),
                    Some(_) | None => None,
                }
            }
            ChunkEnd::Next { .. } => None,
            ChunkEnd::Full => return Err(corrupt("more keys than the offset map can hold")),
            ChunkEnd::Bad(reason) => return Err(corrupt(reason)),
        };
        Ok(())
    }

    /// Evicts the finished segment from the page cache, and starts the swap.
    fn on_target_synced<M>(
        &mut self,
        log: &Log,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        result.map_err(|error| RunError::Io(error, "syncing a .cleaned segment"))?;

        let Some(target) = &mut self.target else { return Err(RunError::Cancelled) };
        // Only the swap holds deletions back, so the oldest sources may be gone by now.
        if !log.segments().has(target.segment.base_offset) {
            return Err(RunError::Cancelled);
        }

        target.segment.synced_bytes = target.segment.bytes;
        if let Some(file) = target.file.clone() {
            let length = target.segment.bytes;
            ops.push(Op::DropCache { file, position: 0, length });
        }

        self.stage = Stage::Swap(Swap::begin(target.segment.base_offset));
        Ok(Next::Continue)
    }

    /// Schedules removal of the target's files, followed by the action `then`.
    pub(super) fn discard(&mut self, then: AfterDiscard) {
        self.source = None;

        let mut names = Vec::new();
        if let Some(target) = self.target.take() {
            // Names are popped from the back, so the `.swap` files go first and `.log.cleaned`
            // last. While that file exists, recovery treats the others as incomplete.
            let base = target.segment.base_offset;
            names.push(cleaned_name(base, LOG_SUFFIX));

            // An unchanged group is discarded before its indexes are written.
            if !matches!(then, AfterDiscard::NextGroup) {
                let indexes = [OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX];
                names.extend(indexes.map(|suffix| cleaned_name(base, suffix)));
                names.extend(indexes.map(|suffix| swap_name(base, suffix)));
            }
        }
        self.stage = Stage::Discard { names, then };
    }

    /// Checks the compaction invariants for [`Log::verify`].
    pub(crate) fn check_invariants(&self, written: Offset) {
        let end = self.end;
        assert!(end <= written, "{end} is to be compacted, {written} is written");
        if let Some(target) = &self.target {
            assert!(target.sources.is_sorted_by(|a, b| a < b), "sources ascend");
        }
    }
}

/// Continues the run if the operation succeeded. `action` describes it in the error.
pub(crate) fn continue_after(result: Result<(), IoError>, action: &'static str) -> Progress {
    result.map(|()| Next::Continue).map_err(|error| RunError::Io(error, action))
}

impl RunError {
    /// Returns the event that ends the compaction of the log in `dir`.
    fn into_event(self, dir: &Path) -> CompactionEvent {
        let dir = dir.display();
        let has_worker_died = matches!(self, Self::WorkerPanicked);
        let reason = match self {
            Self::Cancelled => return CompactionEvent::Cancelled,
            Self::Io(error, _) if is_transient(error) => return CompactionEvent::Postponed(error),
            Self::Io(error, action) => format!("{action} in {dir} failed: {error}"),
            Self::Corrupt { segment, position, reason } => {
                format!("found {reason} at byte {position} of segment {segment} in {dir}")
            }
            Self::WorkerPanicked => format!("the compaction worker for {dir} panicked"),
        };
        CompactionEvent::Failed { reason, has_worker_died }
    }
}
