//! Runs the replay of a log's entries in write-ahead logs, before its segments are examined.

use millrace_io::{DirEntry, IoError, Op, OpenMode};

use crate::in_flight::Outcome;
use crate::log::Log;
use crate::log::recovery::state::{Prepared, Recovery, Stage, Step};
use crate::segment::{LOG_SUFFIX, log_name, parse_file_name};
use crate::wal::replay::Replay;

impl Recovery {
    /// Starts the next replay and returns true, if there is one. The directory is listed again
    /// after it.
    pub(super) fn begin_replay<M>(
        &mut self,
        log: &mut Log,
        prepared: &mut Prepared,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let outcome = &mut self.report.replayed;
        while let Some(tail) = self.opening.tails.get(prepared.tails_begun) {
            prepared.tails_begun += 1;
            let segment = tail.entries[0].target.segment;
            let names = entries.iter().filter_map(|entry| parse_file_name(&entry.name));
            let last =
                names.filter(|(_, suffix)| *suffix == LOG_SUFFIX).map(|(base, _)| base).max();

            // A segment with a successor was synced, and may since have been compacted or deleted.
            if last == Some(segment) {
                let path = log.spec.dir.join(log_name(segment));
                let mode = OpenMode::ReadWrite;
                log.submit_recovery_op(Step::Replay, ops, |token| Op::Open { token, path, mode });
                return true;
            } else if last < Some(segment) {
                outcome.missing_segment = Some(segment);
                outcome.is_partial = true;
            }
        }

        self.opening.is_clean &= self.opening.tails.is_empty();
        self.evidence.restored_from = outcome.restored_from;
        false
    }

    /// Advances the replay after the segment's open, a read or a write.
    pub(super) fn on_replay<M>(
        &mut self,
        log: &mut Log,
        prepared: Prepared,
        mut replay: Option<Replay>,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Stage, IoError> {
        let request = match (&mut replay, outcome) {
            (None, opened) => {
                let tail = self.opening.tails[prepared.tails_begun - 1].clone();
                let segment = tail.entries[0].target.segment;
                // After a clean shutdown, the synced bytes may be those of another program.
                let synced = if self.opening.is_clean { 0 } else { self.synced_bytes(segment) };
                let (file, file_bytes) = opened.opened()?;
                let replay = replay.insert(Replay::new(tail, file, file_bytes, synced));
                replay.next_chunk(&mut self.report.replayed)
            }
            (Some(replay), Outcome::Read(read)) => {
                replay.on_read(&read?, &mut self.report.replayed)?
            }
            (Some(replay), written) => {
                written.done()?;
                replay.next_chunk(&mut self.report.replayed)
            }
        };

        let Some(request) = request else {
            log.list_directory(ops);
            return Ok(Stage::Listing(prepared));
        };
        log.submit_recovery_op(Step::Replay, ops, |token| request.into_op(token));
        Ok(Stage::Replaying(prepared, replay))
    }
}
