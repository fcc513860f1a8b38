//! Copies the directory of a running log in passes, with one operation in flight.
//!
//! Each pass lists the directory, copies what has changed since the previous pass, removes the
//! files that are gone, and syncs the result. A segment only grows, so only its new bytes are
//! copied. Any other file is copied whole when its length or modification time has changed. The
//! last pass runs while the log is frozen (`relocation.rs`) and leaves an exact copy.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{
    Completion, Details, DirEntry, FileRef, IoError, IoErrorKind, Now, Op, OpenMode, Token,
};

use crate::Offset;
use crate::in_flight::Outcome;
use crate::log::Log;
use crate::segment::{DELETED_SUFFIX, LOG_SUFFIX, log_name, parse_file_name};

/// Deleted and unfinished files have these suffixes, and are not copied.
const SKIPPED: [&str; 3] = [DELETED_SUFFIX, ".new", ".tmp"];
/// A file that was modified this recently may change again and keep its modification time.
const TIMESTAMP_RESOLUTION_MS: i64 = 1_100;
/// A file is synced after this many bytes, so that other fsyncs on the disk never wait for more.
const SYNC_BYTES: u64 = 16 << 20;
/// This many passes run at background priority.
const BACKGROUND_PASSES: u32 = 2;
/// EISDIR, the error for a subdirectory.
const IS_DIRECTORY: IoError = IoError { kind: IoErrorKind::Other, errno: 21 };

/// The progress of copying one partition directory.
#[derive(Debug)]
pub struct DirectoryCopy {
    token: Token,
    to: PathBuf,
    /// The files that may exist in the destination.
    files: BTreeMap<String, Copied>,
    /// The source directory at the start of this pass.
    listing: Vec<DirEntry>,
    listed_ms: i64,
    is_last: bool,
    completed_passes: u32,
    obsolete: Vec<String>,
    /// The files that this pass has yet to copy. The first one is being copied.
    queue: VecDeque<Task>,
    /// The operation that is in flight or next.
    step: Step,
}

#[derive(Debug, Default)]
struct Copied {
    /// The number of bytes that are copied and synced.
    bytes: u64,
    /// The source's modification time, if it proves that the copy is current.
    modified_ms: Option<i64>,
}

#[derive(Debug)]
struct Task {
    name: String,
    position: u64,
    /// The position up to which the copy is synced.
    synced: u64,
    end: u64,
    modified_ms: Option<i64>,
    /// Whether the file is a sealed segment, which should not displace the page cache.
    is_sealed: bool,
}

#[derive(Clone, Debug)]
struct Files {
    source: FileRef,
    target: FileRef,
}

#[derive(Clone, Debug)]
enum Step {
    List,
    Remove(String),
    OpenSource,
    OpenTarget(FileRef),
    Truncate(Files),
    Read(Files),
    Write(Files, Bytes),
    Sync(Files),
    SyncDir,
    Done,
}

impl DirectoryCopy {
    /// Prepares the first pass into the empty directory `to`.
    pub const fn new(token: Token, to: PathBuf) -> Self {
        Self {
            token,
            to,
            files: BTreeMap::new(),
            listing: Vec::new(),
            listed_ms: 0,
            is_last: false,
            completed_passes: 0,
            obsolete: Vec::new(),
            queue: VecDeque::new(),
            step: Step::List,
        }
    }

    /// Starts another pass and abandons the current one. No operation may be in flight. `is_last`
    /// means that the log is frozen, so that its segments are copied to the end of their files.
    pub fn begin_pass(&mut self, is_last: bool) {
        self.completed_passes += u32::from(matches!(self.step, Step::Done));
        self.step = Step::List;
        self.is_last = is_last;
        self.queue.clear();
    }

    /// Restarts the pass and copies the segments from `offset` on again, because a truncation or a
    /// repair has rewritten them. No operation may be in flight.
    pub fn invalidate_from(&mut self, log: &Log, offset: Offset) {
        let segment = log.segments().get(log.segments().index_of(offset));
        let first = segment.map_or(Offset(0), |segment| segment.base_offset.min(offset));
        for (name, copied) in &mut self.files {
            if parse_file_name(name).is_none_or(|(base, _)| base >= first) {
                *copied = Copied::default();
            }
        }

        self.begin_pass(self.is_last);
    }

    /// Returns the number of bytes left in the current file, if the next operation reads it.
    pub fn wants_bytes(&self) -> Option<u64> {
        if !matches!(self.step, Step::Read(_)) {
            return None;
        }
        let task = self.queue.front()?;
        Some(task.end - task.position)
    }

    /// Submits the next operation, which reads at most `bytes_max`. Returns false if the pass is
    /// complete.
    pub fn advance<M>(
        &mut self,
        log: &Log,
        now: Now,
        bytes_max: u32,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let token = self.token;
        let (name, position) =
            self.queue.front().map_or(("", 0), |task| (&*task.name, task.position));

        let op = match self.step.clone() {
            Step::List => {
                self.listed_ms = now.wall.0;
                Op::List { token, path: log.spec().dir.clone(), details: Details::All }
            }
            Step::Remove(name) => Op::Remove { token, path: self.to.join(name) },
            Step::OpenSource => {
                Op::Open { token, path: log.spec().dir.join(name), mode: OpenMode::Read }
            }
            Step::OpenTarget(_) => {
                Op::Open { token, path: self.to.join(name), mode: OpenMode::Create }
            }
            Step::Truncate(files) => Op::Truncate { token, file: files.target, length: position },
            Step::Read(files) => {
                let left = self.wants_bytes().and_then(|bytes| u32::try_from(bytes).ok());
                let length = left.unwrap_or(u32::MAX).min(bytes_max);
                Op::ReadBackground { token, file: files.source, position, length }
            }
            Step::Write(files, bytes) => {
                Op::WriteBackground { token, file: files.target, position, chunks: vec![bytes] }
            }
            Step::Sync(files) => Op::Sync { token, file: files.target },
            Step::SyncDir => Op::SyncDir { token, path: self.to.clone() },
            Step::Done => return false,
        };

        // Clients wait for the last pass. On a busy machine, a background copy may never catch up.
        let is_urgent = self.is_last || self.completed_passes >= BACKGROUND_PASSES;
        ops.push(if is_urgent { op.into_foreground() } else { op });
        true
    }

    /// Handles the completion of the operation. After an error, only a new pass may follow.
    pub fn on_completion<M>(
        &mut self,
        log: &Log,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<(), IoError> {
        let (_, outcome) = Outcome::of(completion).expect("a copy only operates on files");

        self.step = match std::mem::replace(&mut self.step, Step::List) {
            Step::List => self.plan(log, outcome.listed()?)?,
            Step::Remove(name) => {
                outcome.done()?;
                self.files.remove(&name);
                self.next_file()
            }
            Step::OpenSource => match outcome.opened() {
                // The log may have deleted the file since the listing.
                Err(error) if error.kind == IoErrorKind::NotFound => {
                    self.obsolete.extend(self.queue.pop_front().map(|task| task.name));
                    self.next_file()
                }
                result => {
                    let (source, _) = result?;
                    Step::OpenTarget(source)
                }
            },
            Step::OpenTarget(source) => {
                let (target, length) = outcome.opened()?;
                let files = Files { source, target };
                if length > self.queue[0].position {
                    Step::Truncate(files)
                } else {
                    self.next_chunk(files)
                }
            }
            Step::Truncate(files) => {
                outcome.done()?;
                self.next_chunk(files)
            }
            Step::Read(files) => {
                let bytes = outcome.read()?;
                let task = &mut self.queue[0];
                if bytes.is_empty() {
                    // The file has become shorter since the listing.
                    task.end = task.position;
                    task.modified_ms = None;
                    Step::Sync(files)
                } else {
                    Step::Write(files, bytes)
                }
            }
            Step::Write(files, bytes) => {
                outcome.done()?;
                self.queue[0].position += bytes.len() as u64;
                self.next_chunk(files)
            }
            Step::Sync(files) => {
                outcome.done()?;
                self.on_synced(files, ops)
            }
            Step::SyncDir | Step::Done => {
                outcome.done()?;
                Step::Done
            }
        };
        Ok(())
    }

    /// Compares a listing with what has been copied, queues the work, and returns the first step.
    fn plan(&mut self, log: &Log, mut listing: Vec<DirEntry>) -> Result<Step, IoError> {
        listing.retain(is_included);
        if listing.iter().any(|entry| entry.is_dir) {
            return Err(IS_DIRECTORY);
        }

        let is_removed =
            |name: &&String| listing.binary_search_by(|entry| entry.name.cmp(name)).is_err();
        self.obsolete = self.files.keys().filter(is_removed).cloned().collect();
        self.queue = listing.iter().filter_map(|entry| self.task_for(log, entry)).collect();
        // Until a task is synced, only the part before its start counts as copied.
        for task in &self.queue {
            self.files
                .insert(task.name.clone(), Copied { bytes: task.position, modified_ms: None });
        }

        self.listing = listing;
        Ok(self.next_file())
    }

    /// Returns the part of a file that this pass must copy, if any.
    fn task_for(&self, log: &Log, entry: &DirEntry) -> Option<Task> {
        let copied = self.files.get(&entry.name).unwrap_or(&Copied { bytes: 0, modified_ms: None });
        let mut position = 0;
        let mut end = entry.length;
        // The name of a compressed segment has this suffix too, but does not parse.
        let mut is_sealed = entry.name.ends_with(LOG_SUFFIX) && !self.is_last;
        let mut is_current = copied.bytes == end && copied.modified_ms == Some(entry.modified_ms);

        if let Some((base, LOG_SUFFIX)) = parse_file_name(&entry.name) {
            if !self.is_last {
                // The bytes after the written batches may belong to a write that will fail.
                let index = log.segments().position(base)?;
                is_sealed = !log.segments().is_active(index);
                end = end.min(log.file_bytes(index));
            }
            // A segment continues after its copied bytes, unless it has become shorter.
            position = if copied.bytes <= end { copied.bytes } else { 0 };
            is_current = end > 0 && position == end;
        }
        if is_current {
            return None;
        }

        // A recently modified file may change again and keep its time, so that time is not stored.
        let is_settled = entry.modified_ms.saturating_add(TIMESTAMP_RESOLUTION_MS) < self.listed_ms;
        let modified_ms = is_settled.then_some(entry.modified_ms);
        let name = entry.name.clone();
        Some(Task { name, position, synced: position, end, modified_ms, is_sealed })
    }

    fn next_file(&mut self) -> Step {
        match self.obsolete.pop() {
            Some(name) => Step::Remove(name),
            None if self.queue.is_empty() => Step::SyncDir,
            None => Step::OpenSource,
        }
    }

    fn next_chunk(&self, files: Files) -> Step {
        let task = &self.queue[0];
        let needs_sync = task.position >= task.end.min(task.synced + SYNC_BYTES);
        if needs_sync { Step::Sync(files) } else { Step::Read(files) }
    }

    /// Records the synced part of the current file, and returns the next step.
    fn on_synced<M>(&mut self, files: Files, ops: &mut Vec<Op<M>>) -> Step {
        let task = &mut self.queue[0];
        let position = task.synced;
        let length = task.position - task.synced;
        if task.is_sealed && length > 0 {
            let both = [files.source.clone(), files.target.clone()];
            ops.extend(both.map(|file| Op::DropCache { file, position, length }));
        }

        task.synced = task.position;
        let copied = Copied { bytes: task.position, modified_ms: task.modified_ms };
        self.files.insert(task.name.clone(), copied);
        if task.position < task.end {
            return Step::Read(files);
        }

        self.queue.pop_front();
        self.next_file()
    }

    /// Returns whether a later listing of the source equals that of the last pass.
    pub fn is_current(&self, listing: &[DirEntry]) -> bool {
        listing.iter().filter(|entry| is_included(entry)).eq(&self.listing)
    }

    /// Returns the number of segment bytes that are copied, and an estimate of the number of
    /// offsets that are not.
    pub fn progress(&self, log: &Log) -> (u64, u64) {
        let mut bytes = 0;
        let mut lag = 0;
        for (index, segment) in log.segments().iter().enumerate() {
            let name = log_name(segment.base_offset);
            let current =
                self.queue.front().filter(|task| task.name == name).map(|task| task.position);
            let copied = current.or_else(|| self.files.get(&name).map(|file| file.bytes));
            let copied = copied.or_else(|| self.has_compressed(&name).then_some(segment.bytes));
            let copied = copied.unwrap_or(0).min(segment.bytes);

            let offsets = log.segment_end(index).0.abs_diff(segment.base_offset.0);
            bytes += copied;
            lag += offsets.saturating_mul(segment.bytes - copied).div_ceil(segment.bytes.max(1));
        }
        (bytes, lag)
    }

    /// Returns whether the copy has a compressed file in place of the segment with this name.
    fn has_compressed(&self, name: &str) -> bool {
        let prefix = name.replace(LOG_SUFFIX, "-");
        let next = self.files.range(prefix.clone()..).next();
        next.is_some_and(|(name, copied)| name.starts_with(&prefix) && copied.bytes > 0)
    }
}

fn is_included(entry: &DirEntry) -> bool {
    !SKIPPED.iter().any(|suffix| entry.name.ends_with(suffix))
}
