//! Tracks the segments, files and directory that are waiting to be deleted.

use std::collections::VecDeque;
use std::path::PathBuf;

use millrace_io::Mono;

use crate::Offset;

/// The state of a log's pending deletions and of its shutdown.
#[derive(Debug, Default)]
pub(crate) struct Janitor {
    /// The dropped segments whose files remain to be deleted, oldest first.
    pub(crate) leaving: VecDeque<(Offset, Doom)>,
    /// Whether the deletion of a segment's `.log` file is in flight.
    pub(crate) is_dooming: bool,
    /// The files renamed to `.deleted` and their removal times, in ascending order of time.
    pub(crate) doomed: VecDeque<(Mono, PathBuf)>,
    /// Whether a retention check is waiting for an index to load or for a sync.
    pub(crate) is_retention_waiting: bool,
    /// Whether the deletion of segments below the log start is waiting for a compaction swap.
    pub(crate) is_drop_waiting: bool,
    /// Whether the flushes of a clean shutdown have been submitted.
    pub(crate) is_flushed: bool,
    /// The name to give a deleted log's directory once no operation is in flight.
    pub(crate) removed_as: Option<PathBuf>,
}

impl Janitor {
    pub(crate) fn deadline(&self) -> Option<Mono> {
        self.doomed.front().map(|(deadline, _)| *deadline)
    }

    /// Schedules a file's removal. It inserts in order, because the configured delay may have
    /// changed.
    pub(crate) fn put_aside(&mut self, deadline: Mono, path: PathBuf) {
        let at = self.doomed.partition_point(|(other, _)| *other <= deadline);
        self.doomed.insert(at, (deadline, path));
    }
}

/// How a segment's files are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doom {
    /// The files are renamed to `.deleted` and removed later.
    Rename,
    /// Like `Rename`, for an empty segment, which has only a `.log` file.
    RenameEmpty,
    /// The files are removed immediately.
    Remove,
}
