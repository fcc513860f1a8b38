//! Replaces a log's files, so that it continues empty at the end of the tier.
//!
//! The producer snapshot and the epochs are written first, then an empty segment, and then the old
//! files are removed, oldest first. Recovery discards the new files as long as an old segment
//! remains. A crash therefore leaves either the end of the old log or the new one.

use bytes::Bytes;
use millrace_io::{DirEntry, IoError, IoErrorKind, Op};

use crate::Offset;
use crate::checkpoint_file::{LEADER_EPOCH_FILE, write_epochs};
use crate::log::Log;
use crate::log::recovery::changes::logs;
use crate::log::recovery::state::{Failure, Prepared, Progress, Recovery, Stage, Step};
use crate::segment::{SNAPSHOT_SUFFIX, TIME_INDEX_SUFFIX, file_name, log_name, parse_file_name};

impl Recovery {
    /// Starts the next step and returns true, if one is left. The directory is then listed again.
    pub(super) fn rebase<M>(
        &self,
        log: &mut Log,
        prepared: &mut Prepared,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let Some(tier) = &self.opening.rebase else { return false };
        let files = [
            (file_name(tier.offset, SNAPSHOT_SUFFIX), tier.producers.clone()),
            (LEADER_EPOCH_FILE.to_owned(), write_epochs(&tier.epochs).into()),
            (log_name(tier.offset), Bytes::new()),
        ];

        if let Some((name, content)) = files.into_iter().nth(prepared.rebase_steps) {
            let path = log.spec.dir.join(name);
            log.submit_recovery_op(Step::Rebased, ops, |token| Op::WriteWhole {
                token,
                path,
                content,
            });
        } else {
            // The old segments are removed one after another, and then all their other files at once.
            let oldest =
                logs(entries).next().map(|(base, _)| base).filter(|base| *base < tier.offset);
            let is_old =
                |name: &String| parse_file_name(name).is_some_and(|(base, _)| base < tier.offset);
            let names: Vec<String> = match oldest {
                Some(base) => vec![first_to_remove(base, entries)],
                None => entries.iter().map(|entry| entry.name.clone()).filter(is_old).collect(),
            };
            if names.is_empty() {
                return false;
            }
            for name in names {
                let path = log.spec.dir.join(name);
                log.submit_recovery_op(Step::Rebased, ops, |token| Op::Remove { token, path });
            }
        }

        log.sync.mark_directory_dirty();
        prepared.rebase_steps += 1;
        true
    }
}

/// Returns the name of a segment's time index, or else of its data. Recovery takes indexes without
/// data for a lost segment.
fn first_to_remove(base: Offset, entries: &[DirEntry]) -> String {
    let time_index = file_name(base, TIME_INDEX_SUFFIX);
    if entries.iter().any(|entry| entry.name == time_index) { time_index } else { log_name(base) }
}

/// Handles the result of a step. A full disk only delays the log.
pub(super) fn on_step(prepared: Prepared, result: Result<(), IoError>) -> Progress {
    match result {
        Ok(()) => Ok(Stage::Changing(prepared)),
        Err(error) if error.kind == IoErrorKind::NoSpace => Ok(Stage::Draining),
        Err(error) => Err(Failure::Io(error)),
    }
}
