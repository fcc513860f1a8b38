//! Tracks the segments, files and directory that are waiting to be deleted.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use millrace_io::{Mono, Op};

use crate::Offset;
use crate::config::LogSpec;
use crate::in_flight::{InFlightOps, Pending};
use crate::inventory::DELETED_NAME_MS;
use crate::log::retention::start_marker::StartMarker;
use crate::segment::{
    DELETED_SUFFIX, DeletionMode, LOG_SUFFIX, SEGMENT_SUFFIXES, file_name, log_name,
};

/// The deletions that a log has yet to start or finish.
#[derive(Debug, Default)]
pub(crate) struct Deletions {
    /// The dropped segments whose files remain to be deleted, oldest first.
    segments: VecDeque<(Offset, DeletionMode)>,
    /// Whether the deletion of a segment's `.log` file is in flight.
    is_in_flight: bool,
    /// The files renamed to `.deleted` and their removal times, in ascending order of time.
    delayed: VecDeque<Delayed>,
    /// Whether a retention check is waiting for an index to load or for a sync.
    pub(super) is_retention_waiting: bool,
    /// Whether the deletion of segments below the log start is waiting for a compaction swap.
    pub(super) is_drop_waiting: bool,
    /// The name to give a deleted log's directory once no operation is in flight.
    pub(super) renamed_directory: Option<PathBuf>,
    /// Whether other replicas would follow this log's start.
    pub(super) is_replicated: bool,
    /// Whether another replica decides where the log starts.
    pub(super) is_following: bool,
    /// The marker for which deletions wait.
    pub(crate) start_marker: StartMarker,
    /// Whether the directory has the marker of `recovery/shortened.rs`.
    pub(crate) has_shortened_marker: bool,
    /// Whether the age of segments is unknown, because the wall clock may be wrong.
    pub(super) is_expiry_paused: bool,
    /// The size of the segments that were dropped since no file was last waiting for its removal.
    freeing_bytes: u64,
    pub(crate) offload: Option<Box<Offload>>,
}

/// A `.deleted` file.
#[derive(Debug)]
struct Delayed {
    deadline: Mono,
    /// An empty file takes its place from the deadline until this time, if that is later.
    name_deadline: Mono,
    path: PathBuf,
    /// Whether an empty file has taken its place.
    is_emptied: bool,
}

impl Delayed {
    const fn until(deadline: Mono, path: PathBuf) -> Self {
        Self { deadline, name_deadline: deadline, path, is_emptied: false }
    }

    /// Starts to replace the file by an empty one. Truncating it instead would fail its readers.
    fn empty<M>(&mut self, in_flight_ops: &mut InFlightOps, ops: &mut Vec<Op<M>>) {
        if !std::mem::replace(&mut self.is_emptied, true) {
            let token =
                in_flight_ops.register(Pending::PlaceholderCreated { file: self.path.clone() });
            ops.push(Op::Touch { token, path: deleted_path(&self.path) });
        }
    }
}

/// A request of retention by disk to drop the local copies of tiered segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offload {
    pub(crate) end: Offset,
    /// When the request was made or last made progress.
    pub(crate) since: Mono,
}

impl Deletions {
    /// Returns when the next `.deleted` file must be removed, unless that waits for a rename.
    pub(crate) fn deadline(&self, in_flight_ops: &InFlightOps) -> Option<Mono> {
        let next = self.delayed.front()?;
        (!is_renaming(in_flight_ops)).then_some(next.deadline)
    }

    pub(crate) const fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    /// Returns an upper bound of the dropped bytes whose files still exist.
    pub(super) fn freeing_bytes(&self, in_flight_ops: &InFlightOps) -> u64 {
        let is_removing = self.is_in_flight
            || !self.segments.is_empty()
            || self.occupies_space()
            || in_flight_ops.any(|pending| {
                matches!(
                    pending,
                    Pending::Housekeeping
                        | Pending::PlaceholderCreated { .. }
                        | Pending::DeletedFileRenamed { .. }
                )
            });
        if is_removing { self.freeing_bytes } else { 0 }
    }

    /// Counts a segment whose deletion is about to be queued.
    pub(crate) fn count_freeing(&mut self, bytes: u64, in_flight_ops: &InFlightOps) {
        self.freeing_bytes = self.freeing_bytes(in_flight_ops) + bytes;
    }

    /// Returns whether any `.deleted` file still has its content.
    pub(super) fn occupies_space(&self) -> bool {
        self.delayed.iter().any(|file| !file.is_emptied)
    }

    /// Frees the space of the `.deleted` files before their delay is over. An empty file replaces
    /// each `.log.deleted`, whose name shows recovery that the segment was not lost.
    pub(super) fn free_early<M>(
        &mut self,
        now: Mono,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_renaming = is_renaming(in_flight_ops);

        self.delayed.retain_mut(|file| {
            let is_log = file
                .path
                .file_stem()
                .is_some_and(|stem| stem.as_encoded_bytes().ends_with(LOG_SUFFIX.as_bytes()));
            if !is_log && !is_renaming {
                let token = in_flight_ops.register(Pending::Housekeeping);
                ops.push(Op::Remove { token, path: file.path.clone() });
                return false;
            }

            if is_log && file.deadline > now {
                file.empty(in_flight_ops, ops);
            }
            true
        });
    }

    /// Returns the stored paths, which change when the log moves to another directory.
    pub(crate) fn paths_mut(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        self.delayed.iter_mut().map(|file| &mut file.path).chain(&mut self.renamed_directory)
    }

    /// Queues the files of a segment that is no longer part of the log.
    pub(crate) fn enqueue(&mut self, base: Offset, mode: DeletionMode) {
        self.segments.push_back((base, mode));
    }

    /// Renames or removes the `.log` file of the next queued segment. Segments go one at a time so
    /// that a crash leaves no gap, which recovery would take for the end of the log.
    pub(crate) fn start_next<M>(
        &mut self,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        if self.is_in_flight {
            return;
        }
        let Some((base, mode)) = self.segments.pop_front() else { return };

        self.is_in_flight = true;
        let path = dir.join(log_name(base));
        let token = in_flight_ops.register(Pending::SegmentDeleted { base, mode });
        ops.push(match mode {
            DeletionMode::Rename | DeletionMode::RenameEmpty => {
                Op::Rename { token, to: deleted_path(&path), from: path }
            }
            DeletionMode::Remove => Op::Remove { token, path },
        });
    }

    /// Queues the immediate removal of a segment that cannot be renamed. On a full disk the longer
    /// name may need a new directory block, and keeping the file would keep the disk full.
    pub(super) fn on_rename_failed(&mut self, base: Offset) {
        debug_assert!(self.is_in_flight, "segment {base} was not being deleted");
        self.is_in_flight = false;
        self.segments.push_front((base, DeletionMode::Remove));
    }

    /// Deletes a segment's other files in the same way as its `.log` file.
    pub(super) fn on_log_deleted<M>(
        &mut self,
        now: Mono,
        base: Offset,
        mode: DeletionMode,
        spec: &LogSpec,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        debug_assert!(self.is_in_flight, "segment {base} was not being deleted");
        self.is_in_flight = false;

        let config = &spec.config;
        let deadline = now.plus_ms(config.file_delete_delay_ms);
        // Recovery takes the first segments of such a log for lost unless their names remain.
        let keeps_name = self.is_replicated && !config.cleanup_compact && config.tier.is_none();
        let name_deadline = if keeps_name { now.plus_ms(DELETED_NAME_MS) } else { deadline };

        for suffix in SEGMENT_SUFFIXES {
            let path = spec.dir.join(file_name(base, suffix));
            match mode {
                DeletionMode::Rename if suffix != LOG_SUFFIX => {
                    self.schedule(Delayed::until(deadline, begin_rename(path, in_flight_ops, ops)));
                }
                // The `.log` file is already renamed.
                DeletionMode::Rename => {
                    let file = Delayed::until(deadline, deleted_path(&path));
                    self.schedule(Delayed { name_deadline, ..file });
                }
                // An empty segment has no other file.
                DeletionMode::RenameEmpty => {
                    self.schedule(Delayed::until(deadline, deleted_path(&path)));
                }
                DeletionMode::Remove if suffix != LOG_SUFFIX => {
                    let token = in_flight_ops.register(Pending::Housekeeping);
                    ops.push(Op::Remove { token, path });
                }
                DeletionMode::Remove => {}
            }
        }
    }

    /// Deletes all files of a segment that compaction has replaced. They need no order, because
    /// the `.swap` file covers their offsets. Recovery takes the segment for lost unless the name
    /// of its `.log.deleted` file remains.
    pub(crate) fn delete_replaced<M>(
        &mut self,
        now: Mono,
        base: Offset,
        spec: &LogSpec,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        let deadline = now.plus_ms(spec.config.file_delete_delay_ms);
        for suffix in SEGMENT_SUFFIXES {
            let path = begin_rename(spec.dir.join(file_name(base, suffix)), in_flight_ops, ops);
            let mut file = Delayed::until(deadline, path);
            if suffix == LOG_SUFFIX {
                file.name_deadline = now.plus_ms(DELETED_NAME_MS);
            }
            self.schedule(file);
        }
    }

    /// Adopts a `.log.deleted` file of an earlier process. Its space is freed once the log runs,
    /// but its name stays until a checkpoint has recorded the deletion.
    pub(crate) fn keep_name(&mut self, now: Mono, path: PathBuf) {
        let name_deadline = now.plus_ms(DELETED_NAME_MS);
        self.schedule(Delayed { name_deadline, ..Delayed::until(now, path) });
    }

    /// Takes the next file that must be removed, and empties the due files whose names must stay.
    /// It frees the queue once that is empty.
    pub(super) fn pop_due<M>(
        &mut self,
        now: Mono,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) -> Option<PathBuf> {
        while let Some(mut file) = self.delayed.pop_front_if(|file| file.deadline <= now) {
            if file.name_deadline <= now {
                return Some(file.path);
            }

            file.empty(in_flight_ops, ops);
            file.deadline = file.name_deadline;
            self.schedule(file);
        }

        if self.delayed.is_empty() {
            self.delayed = VecDeque::new();
        }
        None
    }

    /// Schedules a file's removal. It inserts in order, because the configured delay may have
    /// changed.
    fn schedule(&mut self, file: Delayed) {
        let index = self.delayed.partition_point(|other| other.deadline <= file.deadline);
        self.delayed.insert(index, file);
    }
}

/// Starts to rename a file to `.deleted`, and returns its new path.
fn begin_rename<M>(
    from: PathBuf,
    in_flight_ops: &mut InFlightOps,
    ops: &mut Vec<Op<M>>,
) -> PathBuf {
    let to = deleted_path(&from);
    let token = in_flight_ops.register(Pending::DeletedFileRenamed { file: from.clone() });
    ops.push(Op::Rename { token, from, to: to.clone() });
    to
}

/// Returns whether a file is being renamed to `.deleted`. Removals wait for that. One that overtook
/// it would leave the file behind, or remove a `.log.deleted` while the segment's snapshot still
/// has its name. After a crash, that segment would look lost.
fn is_renaming(in_flight_ops: &InFlightOps) -> bool {
    in_flight_ops.any(|pending| matches!(pending, Pending::DeletedFileRenamed { .. }))
}

pub(super) fn deleted_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(DELETED_SUFFIX);
    PathBuf::from(name)
}
