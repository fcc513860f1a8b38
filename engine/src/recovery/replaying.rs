//! Runs the replay of a log's entries in write-ahead logs, before its segments are examined.

use millrace_io::{DirEntry, IoError, Op, OpenMode};

use crate::log::Log;
use crate::recovery::state::{Recovery, Step};
use crate::segment::{LOG_SUFFIX, log_name, parse_file_name};
use crate::wal::replay::Replay;
use crate::wires::Outcome;

impl Log {
    /// Starts the next replay, if there is one. The directory is listed again after it.
    pub(super) fn begin_replay<M>(
        &mut self,
        recovery: &mut Recovery,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let outcome = &mut recovery.report.replayed;
        while let Some(tail) = recovery.opening.tails.get(recovery.tails_begun) {
            recovery.tails_begun += 1;
            let segment = tail.entries[0].place.segment;
            let names = entries.iter().filter_map(|entry| parse_file_name(&entry.name));
            let last = names.filter(|it| it.1 == LOG_SUFFIX).map(|(base, _)| base).max();
            // A segment with a successor was synced, and may since have been compacted or deleted.
            if last == Some(segment) {
                let (path, mode) = (self.spec.dir.join(log_name(segment)), OpenMode::ReadWrite);
                self.recovery_op(Step::Replay, ops, |token| Op::Open { token, path, mode });
                return true;
            } else if last < Some(segment) {
                (outcome.missing_segment, outcome.is_partial) = (Some(segment), true);
            }
        }
        recovery.opening.is_clean &= recovery.opening.tails.is_empty();
        // Restored batches need a sync even if they were durable once.
        if let Some(offset) = outcome.restored_from {
            recovery.durable = recovery.durable.min(offset);
        }
        false
    }

    pub(super) fn on_replay<M>(
        &mut self,
        recovery: &mut Recovery,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), IoError> {
        let request = match (&mut recovery.replay, outcome) {
            (None, opened) => {
                let tail = recovery.opening.tails[recovery.tails_begun - 1].clone();
                let segment = tail.entries[0].place.segment;
                // After a clean shutdown, the synced bytes may be those of another program.
                let synced =
                    if recovery.opening.is_clean { 0 } else { recovery.synced_bytes(segment) };
                let replay = recovery.replay.insert(Replay::new(tail, opened.opened()?, synced));
                replay.next_piece(&mut recovery.report.replayed)
            }
            (Some(replay), Outcome::Read(read)) => {
                replay.on_read(&read?, &mut recovery.report.replayed)?
            }
            (Some(replay), written) => {
                written.done()?;
                replay.next_piece(&mut recovery.report.replayed)
            }
        };
        if let Some(request) = request {
            self.recovery_op(Step::Replay, ops, |token| request.into_op(token));
        } else {
            recovery.replay = None;
            self.list(ops);
        }
        Ok(())
    }
}
