//! Runs a compaction: reads segments, filters them, and writes the result to `.cleaned` files.
//!
//! ```text
//!            ┌────────── a piece ──────────┐                ┌────────── a piece ─────────┐
//!  begin ─▶ Map: read ─▶ compute (pass 1) ─┴▶ groups ─▶ Clean: read ─▶ compute ─▶ write ─┴▶ Seal
//!                                              ▲                                             │
//!                                    next group│        indexes, sync of `.cleaned`          │
//!                                              └── Swap (`swap.rs`) ◀────────────────────────┘
//!                                              └── Discard, if nothing changed
//! ```
//!
//! Before the first chunk, the run loads the log's aborted transactions if they are not in memory.
//! It has one operation in flight at a time. After each chunk it pauses and emits
//! [`CompactionEvent::Moved`], and the caller resumes it at its own pace with
//! [`Log::advance_compaction`]. The log does not change until a swap begins, so the run can be
//! cancelled at any time before that.
//!
//! Data is evicted from the page cache after it is read or written. Other reads of the range are
//! treated as cold meanwhile ([`Log::set_hot_mark`]), so they cannot block the shard.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{Computed, FileRef, IoError, Now, Op, OpenMode, Token, Work};

use crate::Offset;
use crate::compaction::fates::{Aborted, Fates};
use crate::compaction::joined::TxnIndexes;
use crate::compaction::passes::{
    CleanPiece, MapPiece, Mapped, PieceEnd, Swept, clean_piece, map_piece,
};
use crate::compaction::state::{
    Compaction, CompactionEvent, CompactionLimits, CompactionReport, Next, Progress, Source, Stage,
    Step, Swap, Target, Then, Trouble,
};
use crate::compaction::txn_index::on_txn_index_read;
use crate::compaction::{CleanRules, KeyOffsets};
use crate::event::LogEvent;
use crate::log::{Log, Phase};
use crate::segment::{
    CLEANED_SUFFIX, LOG_SUFFIX, OFFSET_INDEX_SUFFIX, SWAP_SUFFIX, Segment, TIME_INDEX_SUFFIX,
    file_name, log_name,
};
use crate::validate::UNPACKED_BYTES_MAX;
use crate::wires::{Outcome, Pending, may_pass};

/// A dirty part up to this size stays in the page cache between the passes.
const CACHED_BYTES_MAX: u64 = 64 << 20;

impl Log {
    /// Starts compacting the range that [`Self::cleanable`] reports. Returns false if there is
    /// none.
    pub fn begin_compaction<M>(
        &mut self,
        now: Now,
        limits: CompactionLimits,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let Some(cleanable) = self.cleanable(now) else { return false };
        let retention_ms = self.spec.config.delete_retention_ms;
        let last_offsets = self.producers.iter().map(|(id, entry)| {
            (id, entry.last_batch().map_or(entry.last_seen(), |batch| batch.last_offset))
        });
        self.compaction = Some(Box::new(Compaction {
            limits,
            rules: CleanRules {
                now: now.wall,
                delete_retention_ms: i64::try_from(retention_ms).unwrap_or(i64::MAX),
                limit_bytes: UNPACKED_BYTES_MAX,
                tombstones_below: self.tombstones_kept_from,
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
            target: None,
            has_op: false,
            retry_at: None,
            is_given_up: false,
            drops_mapped: cleanable.dirty_bytes > CACHED_BYTES_MAX,
            report: CompactionReport::default(),
            moved: (0, 0),
        }));
        let hot_mark = self.hot_mark().max(cleanable.end);
        self.set_hot_mark(hot_mark);
        self.advance_compaction(now, ops);
        true
    }

    /// Makes future compactions keep the tombstones at or above `offset`. With `None`, all
    /// tombstones expire normally. A caller that holds a snapshot of the log up to that offset
    /// needs this, because it would otherwise miss deletions.
    pub fn keep_tombstones_from(&mut self, offset: Option<Offset>) {
        self.tombstones_kept_from = offset.unwrap_or(Offset(i64::MAX));
    }

    /// Returns whether a compaction is in progress.
    pub const fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Resumes a compaction after loading the aborted transactions has succeeded or failed.
    pub(crate) fn on_aborted_known<M>(
        &mut self,
        now: Now,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if self.compaction.as_ref().is_some_and(|run| run.waits_for_aborted()) {
            self.with_compaction(now, ops, |_, _, _, _| done(result, "reading a .txnindex"));
        }
    }

    /// Processes the next chunk. It does nothing if a chunk is in progress or no compaction is
    /// running.
    pub fn advance_compaction<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.with_compaction(now, ops, |log, run, now, ops| {
            if run.has_op { Ok(Next::Wait) } else { log.go_on(run, now, ops) }
        });
    }

    /// Cancels the compaction, unless it is already swapping segments.
    pub(crate) fn give_up_compaction<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if let Some(run) = &mut self.compaction {
            run.is_given_up = true;
        }
        self.advance_compaction(now, ops);
        self.pursue_compaction(now, ops);
    }

    /// Discards the compaction state because the log has stopped.
    pub(crate) fn drop_compaction(&mut self) {
        if self.compaction.take().is_some() {
            self.events.push(LogEvent::Compaction(CompactionEvent::GivenUp));
        }
    }

    /// Takes the compaction out of the log, runs a step and any steps that follow immediately.
    pub(super) fn with_compaction<M>(
        &mut self,
        now: Now,
        ops: &mut Vec<Op<M>>,
        step: impl FnOnce(&mut Self, &mut Compaction, Now, &mut Vec<Op<M>>) -> Progress,
    ) {
        let Some(mut run) = self.compaction.take() else { return };
        let mut progress = step(self, &mut run, now, ops);
        loop {
            let may_stop = !run.is_swapping() && !matches!(run.stage, Stage::Discard(..));
            progress = match progress {
                Ok(Next::Pause | Next::Go) if run.is_given_up && may_stop => Err(Trouble::Gone),
                Ok(Next::Go) => self.go_on(&mut run, now, ops),
                Ok(Next::Pause) => {
                    let (bytes_read, bytes_written) = std::mem::take(&mut run.moved);
                    let moved = CompactionEvent::Moved { bytes_read, bytes_written };
                    self.events.push(LogEvent::Compaction(moved));
                    break;
                }
                Ok(Next::Wait) => break,
                Ok(Next::End(event)) => {
                    self.events.push(LogEvent::Compaction(event));
                    return;
                }
                Err(trouble) => {
                    let event = self.event_of(trouble);
                    discard(&mut run, Then::End(event));
                    Ok(Next::Go)
                }
            };
        }
        // A step may have put the log into the failed state.
        if matches!(self.phase, Phase::Running | Phase::Closing) {
            self.compaction = Some(run);
        } else {
            self.events.push(LogEvent::Compaction(CompactionEvent::GivenUp));
        }
    }

    fn event_of(&self, trouble: Trouble) -> CompactionEvent {
        let dir = self.spec.dir.display();
        let (reason, has_worker_died) = match trouble {
            Trouble::Gone => return CompactionEvent::GivenUp,
            Trouble::Io(error, _) if may_pass(error) => return CompactionEvent::Postponed(error),
            Trouble::Io(error, what) => (format!("{what} in {dir} failed: {error}"), false),
            Trouble::Bad { segment, position, reason } => {
                let place = format!("byte {position} of segment {segment} in {dir}");
                (format!("found {reason} at {place}"), false)
            }
            Trouble::Worker => (format!("the compaction worker for {dir} panicked"), true),
        };
        CompactionEvent::Failed { reason, has_worker_died }
    }

    pub(super) fn compaction_op<M>(
        &mut self,
        run: &mut Compaction,
        step: Step,
        ops: &mut Vec<Op<M>>,
        op: impl FnOnce(Token) -> Op<M>,
    ) -> Progress {
        run.has_op = true;
        let token = self.wires.token(Pending::Compaction(step));
        ops.push(op(token));
        Ok(Next::Wait)
    }

    /// Handles the completion of a compaction operation.
    pub(crate) fn on_compaction<M>(
        &mut self,
        now: Now,
        step: Step,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) {
        self.with_compaction(now, ops, |log, run, now, ops| {
            run.has_op = false;
            match step {
                Step::SourceOpened => log.on_source_opened(run, outcome.opened()),
                Step::SourceRead => log.on_source_read(run, outcome.read(), ops),
                Step::Mapped => on_mapped(run, outcome.computed(), ops),
                Step::Swept => log.on_swept(run, outcome.computed(), ops),
                Step::TargetOpened => log.on_target_opened(run, outcome.opened(), ops),
                Step::TargetEmptied => done(outcome.done(), "truncating a .cleaned segment"),
                Step::TargetWritten => log.on_target_written(run, outcome.done(), ops),
                Step::IndexWritten => done(outcome.done(), "writing an index"),
                Step::TxnIndexRead => on_txn_index_read(run, outcome.read()),
                Step::TxnIndexWritten => done(outcome.done(), "writing a .txnindex"),
                Step::TargetSynced => on_target_synced(run, outcome.done(), ops),
                // A file that cannot be removed is cleaned up at the next startup, or overwritten.
                Step::Removed => Ok(Next::Go),
                Step::Named | Step::DirectorySynced | Step::Settled => {
                    log.on_swap_step(now, run, step, outcome.done(), ops)
                }
            }
        });
    }

    /// Starts the next step. No operation may be in flight.
    fn go_on<M>(&mut self, run: &mut Compaction, now: Now, ops: &mut Vec<Op<M>>) -> Progress {
        if run.is_given_up && !run.is_swapping() && !matches!(run.stage, Stage::Discard(..)) {
            return Err(Trouble::Gone);
        }
        match &mut run.stage {
            Stage::Map => self.map_on(run, ops),
            Stage::Clean => self.clean_on(run, ops),
            Stage::Seal => self.seal_on(run, ops),
            Stage::Swap(_) => self.swap_segments_on(run, now, ops),
            Stage::Discard(names, _) => {
                if let Some(name) = names.pop() {
                    let path = self.spec.dir.join(name);
                    let remove = |token| Op::Remove { token, path };
                    return self.compaction_op(run, Step::Removed, ops, remove);
                }
                match std::mem::replace(&mut run.stage, Stage::Clean) {
                    Stage::Discard(_, Then::End(event)) => Ok(Next::End(event)),
                    Stage::Discard(_, Then::NextGroup)
                    | Stage::Map
                    | Stage::Clean
                    | Stage::Seal
                    | Stage::Swap(_) => Ok(Next::Go),
                }
            }
        }
    }

    /// Continues pass 1 with the next chunk of the dirty part, or finishes the pass.
    fn map_on<M>(&mut self, run: &mut Compaction, ops: &mut Vec<Op<M>>) -> Progress {
        if run.waits_for_aborted() {
            if !self.load_aborted(ops) {
                return Ok(Next::Wait);
            }
            if !self.aborted.is_known_at(Offset(0)) {
                return Err(Trouble::Gone);
            }
            let aborted = Aborted::of(self.aborted.within(Offset(0)..run.end).into_iter());
            run.fates = Fates::new(aborted.clone());
            run.aborted = Some(aborted);
        }
        if let Some(source) = &run.source
            && source.position < source.bytes
        {
            return self.read_source(run, ops);
        }
        let next = match run.source.take() {
            Some(source) => self.base_behind(source.base),
            None => self.segments.get(self.segment_index_of(run.first_dirty)).map(base_of),
        };
        match next {
            Some(base) if base < run.end => self.open_source(run, base, ops),
            Some(_) | None => {
                if let Some(keys) = &mut run.keys {
                    keys.close(run.end);
                }
                self.end_mapping(run);
                Ok(Next::Go)
            }
        }
    }

    fn base_behind(&self, base: Offset) -> Option<Offset> {
        let index = self.segments.partition_point(|segment| segment.base_offset <= base);
        self.segments.get(index).map(base_of)
    }

    fn end_mapping(&mut self, run: &mut Compaction) {
        run.source = None;
        let end = run.keys.as_ref().map_or(run.end, KeyOffsets::end_offset);
        run.end = end;
        run.report.cleaned_to = end;
        self.mapped_to = self.mapped_to.max(end);
        run.groups = self.compaction_groups(end).into();
        run.stage = Stage::Clean;
    }

    fn open_source<M>(
        &mut self,
        run: &mut Compaction,
        base: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        run.opening = base;
        let path = self.spec.dir.join(log_name(base));
        self.compaction_op(run, Step::SourceOpened, ops, |token| Op::Open {
            token,
            path,
            mode: OpenMode::Read,
        })
    }

    fn on_source_opened(
        &mut self,
        run: &mut Compaction,
        result: Result<(FileRef, u64), IoError>,
    ) -> Progress {
        let base = run.opening;
        // Retention may have deleted the segment and its file in the meantime.
        let Some(index) = self.segment_index(base) else { return Err(Trouble::Gone) };
        let (segment, bounds) = (&self.segments[index], base..self.segment_end(index));
        let (file, length) = result.map_err(|error| Trouble::Io(error, "opening a segment"))?;
        let bytes = segment.bytes;
        if length < bytes {
            let reason = "an unexpected end of file";
            return Err(Trouble::Bad { segment: base, position: length, reason });
        }
        run.source = Some(Source { base, file, position: 0, bytes, bounds, length: None });
        Ok(Next::Go)
    }

    fn read_source<M>(&mut self, run: &mut Compaction, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(source) = &run.source else { return Err(Trouble::Gone) };
        if self.segment_mut(source.base).is_none() {
            return Err(Trouble::Gone);
        }
        let left = u32::try_from(source.bytes - source.position).unwrap_or(u32::MAX);
        let length = source.length.unwrap_or(run.limits.read_bytes).min(left);
        let (file, position) = (source.file.clone(), source.position);
        self.compaction_op(run, Step::SourceRead, ops, |token| Op::ReadBehind {
            token,
            file,
            position,
            length,
        })
    }

    fn on_source_read<M>(
        &mut self,
        run: &mut Compaction,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let bytes = result.map_err(|error| Trouble::Io(error, "reading a segment"))?;
        run.moved.0 += bytes.len() as u64;
        run.report.bytes_read += bytes.len() as u64;
        let Some(source) = &run.source else { return Err(Trouble::Gone) };
        let bounds = source.bounds.clone();
        let Some(keys) = run.keys.take() else { return Err(Trouble::Worker) };
        if matches!(run.stage, Stage::Map) {
            let (from, limit_bytes) = (run.first_dirty, run.rules.limit_bytes);
            let aborted = run.aborted.clone().unwrap_or_default();
            let piece = MapPiece { keys, bytes, bounds, from, aborted, limit_bytes };
            let work = Work::new(piece, map_piece);
            return self.compaction_op(run, Step::Mapped, ops, |token| Op::Compute { token, work });
        }
        let last_offsets = Arc::clone(&run.last_offsets);
        let fates = std::mem::take(&mut run.fates);
        let piece = CleanPiece { keys, bytes, bounds, last_offsets, fates, rules: run.rules };
        let work = Work::new(piece, clean_piece);
        self.compaction_op(run, Step::Swept, ops, |token| Op::Compute { token, work })
    }

    /// Continues pass 2 with the group's next chunk or the next group, or finishes the pass.
    fn clean_on<M>(&mut self, run: &mut Compaction, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(target) = &mut run.target else { return self.next_group(run, ops) };
        if let Some(source) = &run.source {
            if source.position < source.bytes {
                return self.read_source(run, ops);
            }
            target.at += 1;
            run.source = None;
        }
        match target.sources.get(target.at).copied() {
            Some(base) if self.segment_mut(base).is_some() => self.open_source(run, base, ops),
            Some(_) => Err(Trouble::Gone),
            None => self.end_group(run),
        }
    }

    fn next_group<M>(&mut self, run: &mut Compaction, ops: &mut Vec<Op<M>>) -> Progress {
        while let Some(mut sources) = run.groups.pop_front() {
            // Retention may have deleted some of the segments in the meantime.
            sources.retain(|base| self.segment_mut(*base).is_some());
            let Some(base) = sources.first().copied() else { continue };
            run.report.segments_before += u32::try_from(sources.len()).unwrap_or(u32::MAX);
            run.report.segments_after += 1;
            run.target = Some(Box::new(Target {
                txn_indexes: TxnIndexes::of(&sources),
                sources,
                at: 0,
                file: None,
                segment: Segment::empty(base, 0),
                writing: Vec::new(),
                changed: 0,
                written_back: 0,
                indexes: Vec::new(),
            }));
            let path = self.spec.dir.join(cleaned_name(base, LOG_SUFFIX));
            return self.compaction_op(run, Step::TargetOpened, ops, |token| Op::Open {
                token,
                path,
                mode: OpenMode::Create,
            });
        }
        self.cleaned_to = run.report.cleaned_to;
        Ok(Next::End(CompactionEvent::Done(run.report)))
    }

    fn on_target_opened<M>(
        &mut self,
        run: &mut Compaction,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let (file, length) =
            result.map_err(|error| Trouble::Io(error, "creating a .cleaned segment"))?;
        if let Some(target) = &mut run.target {
            target.file = Some(file.clone());
        }
        if length == 0 {
            return Ok(Next::Go);
        }
        // The file is left over from a cancelled compaction that could not remove it.
        let empty = |token| Op::Truncate { token, file, length: 0 };
        self.compaction_op(run, Step::TargetEmptied, ops, empty)
    }

    fn on_swept<M>(
        &mut self,
        run: &mut Compaction,
        result: Result<Computed, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let swept: Swept = result.ok().and_then(Computed::take).ok_or(Trouble::Worker)?;
        let Swept { keys, fates, used, next, end, kept, markers, chunks, changed, removed_records } =
            swept;
        (run.keys, run.fates) = (Some(keys), fates);
        run.report.removed_records += removed_records;
        move_on(run, (used, next), end, ops)?;
        let Some(target) = &mut run.target else { return Err(Trouble::Gone) };
        target.changed += changed;
        target.txn_indexes.markers.extend(markers);
        let Some(file) = target.file.clone().filter(|_| !chunks.is_empty()) else {
            return Ok(Next::Pause);
        };
        let bytes: u64 = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        target.writing = kept;
        run.moved.1 += bytes;
        run.report.bytes_written += bytes;
        let position = target.segment.bytes;
        self.compaction_op(run, Step::TargetWritten, ops, |token| Op::WriteBehind {
            token,
            file,
            position,
            chunks,
        })
    }

    fn on_target_written<M>(
        &mut self,
        run: &mut Compaction,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        result.map_err(|error| Trouble::Io(error, "writing a .cleaned segment"))?;
        let interval = self.spec.config.index_interval_bytes;
        let Some(target) = &mut run.target else { return Err(Trouble::Gone) };
        for header in std::mem::take(&mut target.writing) {
            target.segment.take_in(header, interval);
        }
        target.write_back(ops);
        Ok(Next::Pause)
    }

    /// Finishes a group after all of it has been read and written.
    fn end_group(&mut self, run: &mut Compaction) -> Progress {
        let Some(target) = &mut run.target else { return Err(Trouble::Gone) };
        if target.changed == 0 && target.sources.len() == 1 {
            discard(run, Then::NextGroup);
            return Ok(Next::Go);
        }
        let last = target.sources.last().copied().unwrap_or_default();
        let Some(last) = self.segment_mut(last) else { return Err(Trouble::Gone) };
        target.segment.touched_ms = last.touched_ms;
        target.segment.index_time();
        let offsets = Bytes::copy_from_slice(target.segment.offsets.begin_flush());
        let times = Bytes::copy_from_slice(target.segment.times.begin_flush());
        target.segment.offsets.end_flush(true);
        target.segment.times.end_flush(true);
        target.indexes = vec![(OFFSET_INDEX_SUFFIX, offsets), (TIME_INDEX_SUFFIX, times)];
        run.stage = Stage::Seal;
        Ok(Next::Go)
    }

    /// Writes the indexes one by one, merges the transaction indexes, and then syncs the segment.
    fn seal_on<M>(&mut self, run: &mut Compaction, ops: &mut Vec<Op<M>>) -> Progress {
        let Some(target) = &mut run.target else { return Err(Trouble::Gone) };
        let base = target.segment.base_offset;
        if let Some((suffix, content)) = target.indexes.pop() {
            let path = self.spec.dir.join(cleaned_name(base, suffix));
            let write = |token| Op::WriteWhole { token, path, content };
            return self.compaction_op(run, Step::IndexWritten, ops, write);
        }
        let file = target.file.clone();
        if let Some(progress) = self.join_txn_indexes(run, ops) {
            return progress;
        }
        let Some(file) = file else { return Err(Trouble::Gone) };
        self.compaction_op(run, Step::TargetSynced, ops, |token| Op::Sync { token, file })
    }

    /// Checks the compaction invariants for [`Log::verify`].
    pub(crate) fn verify_compaction(&self) {
        let Some(run) = &self.compaction else { return };
        let (end, written) = (run.end, self.written);
        assert!(end <= written, "{end} is to be compacted, {written} is written");
        if let Some(target) = &run.target {
            assert!(target.sources.is_sorted_by(|a, b| a < b), "sources ascend");
        }
    }
}

/// Handles the result of pass 1 for one chunk.
fn on_mapped<M>(
    run: &mut Compaction,
    result: Result<Computed, IoError>,
    ops: &mut Vec<Op<M>>,
) -> Progress {
    let mapped: Mapped = result.ok().and_then(Computed::take).ok_or(Trouble::Worker)?;
    let Mapped { keys, used, next, end } = mapped;
    run.keys = Some(keys);
    if end == PieceEnd::Full {
        // The map is full, so the rest of the segment is left for the next round.
        if let (Some(source), Some(keys)) = (&mut run.source, &run.keys) {
            source.bytes = source.position;
            run.end = keys.end_offset();
        }
        return Ok(Next::Pause);
    }
    move_on(run, (used, next), end, ops)?;
    Ok(Next::Pause)
}

/// Advances past the consumed bytes of a chunk and evicts them from the page cache.
fn move_on<M>(
    run: &mut Compaction,
    (used, next): (usize, Offset),
    end: PieceEnd,
    ops: &mut Vec<Op<M>>,
) -> Result<(), Trouble> {
    let Some(source) = &mut run.source else { return Err(Trouble::Gone) };
    if used > 0 && (run.drops_mapped || matches!(run.stage, Stage::Clean)) {
        let (file, position) = (source.file.clone(), source.position);
        ops.push(Op::DropCache { file, position, length: used as u64 });
    }
    source.position += used as u64;
    source.bounds.start = next;
    let left = source.bytes - source.position;
    let bad = |reason| Trouble::Bad { segment: source.base, position: source.position, reason };
    source.length = match end {
        PieceEnd::Next { batch_bytes } if left > 0 => {
            // If nothing was consumed, the next read must cover the batch or at least its header.
            match batch_bytes {
                Some(bytes) if bytes as u64 > left => return Err(bad("a truncated batch")),
                Some(bytes) if used == 0 => Some(u32::try_from(bytes).unwrap_or(u32::MAX)),
                None if used == 0 => return Err(bad("a truncated batch header")),
                Some(_) | None => None,
            }
        }
        PieceEnd::Next { .. } => None,
        PieceEnd::Full => return Err(bad("more keys than the offset map can hold")),
        PieceEnd::Bad(reason) => return Err(bad(reason)),
    };
    Ok(())
}

fn on_target_synced<M>(
    run: &mut Compaction,
    result: Result<(), IoError>,
    ops: &mut Vec<Op<M>>,
) -> Progress {
    result.map_err(|error| Trouble::Io(error, "syncing a .cleaned segment"))?;
    let Some(target) = &mut run.target else { return Err(Trouble::Gone) };
    target.segment.synced_bytes = target.segment.bytes;
    if let Some(file) = target.file.clone() {
        let length = target.segment.bytes;
        ops.push(Op::DropCache { file, position: 0, length });
    }
    run.stage = Stage::Swap(Swap::begin(target.segment.base_offset));
    Ok(Next::Go)
}

/// Schedules removal of the target's files, followed by the action `then`.
pub(super) fn discard(run: &mut Compaction, then: Then) {
    run.source = None;
    let names = run.target.take().map_or_else(Vec::new, |target| {
        let base = target.segment.base_offset;
        // Names are popped from the back, so the `.swap` files go first and `.log.cleaned` last.
        // While that file exists, recovery treats the others as incomplete.
        let mut names = vec![cleaned_name(base, LOG_SUFFIX)];
        for suffix in [OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX] {
            names.push(cleaned_name(base, suffix));
        }
        for suffix in [OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX] {
            names.push(format!("{}{SWAP_SUFFIX}", file_name(base, suffix)));
        }
        names
    });
    if matches!(then, Then::NextGroup) && !names.is_empty() {
        // Only the `.log.cleaned` file was created.
        run.stage = Stage::Discard(names.into_iter().take(1).collect(), then);
    } else {
        run.stage = Stage::Discard(names, then);
    }
}

fn done(result: Result<(), IoError>, what: &'static str) -> Progress {
    result.map(|()| Next::Go).map_err(|error| Trouble::Io(error, what))
}

pub(super) fn cleaned_name(base: Offset, suffix: &str) -> String {
    format!("{}{CLEANED_SUFFIX}", file_name(base, suffix))
}

const fn base_of(segment: &Segment) -> Offset {
    segment.base_offset
}
