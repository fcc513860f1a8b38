//! Simulates file operations: their effects, their failures, and what a kill leaves of them.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_io::{Completion, Details, DirEntry, FileRef, IoError, Op, OpenMode, ShardId, Token};

use super::{Event, World};
use crate::FailingOp;
use crate::disk::{EIO, Handle, NOT_FOUND, TOO_MANY_OPEN};

/// The size of the unit that a disk writes atomically.
const SECTOR_BYTES: u64 = 512;

impl<M> World<M> {
    /// Applies an operation and schedules its completion. `written` is the number of bytes already
    /// written.
    pub(super) fn apply(&mut self, shard: ShardId, op: Op<M>, written: usize) {
        let wall = self.wall();
        self.disk.set_wall(wall);
        let latency = self.store_latency(&op);

        if written == 0
            && let Some(part) = self.apply_first_part(&op)
        {
            let at = self.time + self.delay();
            self.schedule(at, Event::Apply(shard, op, part));
        } else if let Some(completion) = self.apply_to_file(op, written) {
            let at = self.time + latency + self.rng.between(100, 20_000);
            self.schedule(at, Event::Deliver(shard, completion));
        }
    }

    /// Reports a `Write` or `Sync` as complete before it is. The write happens much later, unless
    /// the process ends first, and the sync never does. It demonstrates that the simulator finds
    /// such bugs.
    pub fn submit_lying(&mut self, shard: ShardId, op: Op<M>) {
        let at = self.time + self.rng.between(100, 20_000);
        let late = self.time + self.rng.between(1, 500) * 1_000_000;

        if let Op::Write { token, file, position, chunks } = op {
            let wrote = Completion::Wrote { token, chunks: chunks.clone(), result: Ok(()) };
            self.schedule(at, Event::Deliver(shard, wrote));
            let op = Op::Write { token, file, position, chunks };
            self.schedule(late, Event::ApplyLate(op));
        } else if let Op::Sync { token, .. } = op {
            self.schedule(at, Event::Deliver(shard, Completion::Done { token, result: Ok(()) }));
        } else {
            panic!("only writes and syncs are lied about");
        }
    }

    pub(super) fn apply_late(&mut self, op: Op<M>) {
        // The completion was already delivered, so this one is dropped.
        self.apply_to_file(op, 0);
    }

    /// Sometimes applies only the first part of a write, and returns that part's length. `None`
    /// means that the caller must apply the whole operation.
    fn apply_first_part(&mut self, op: &Op<M>) -> Option<usize> {
        let Op::Write { file, position, chunks, .. } = op else {
            return None;
        };
        if !self.rng.chance_per_mille(self.faults.write_split) {
            return None;
        }

        let data = chunks.concat();
        let part = self.rng.index(data.len().max(1));
        // The part ends at a sector boundary, because the kernel never writes back a page while it
        // is copying into it.
        let into_sector = (position + part as u64) % SECTOR_BYTES;
        let part = part.saturating_sub(usize::try_from(into_sector).expect("a sector is small"));
        self.disk.write(handle(file, self.incarnation), *position, &data[..part]).ok()?;
        if part > 0 { Some(part) } else { None }
    }

    /// Applies an operation, and returns its completion if it has one. Operations on paths are
    /// forwarded to `apply_to_name`.
    fn apply_to_file(&mut self, op: Op<M>, written: usize) -> Option<Completion<M>> {
        let incarnation = self.incarnation;
        Some(match op {
            Op::Read { token, file, position, length } => {
                let result = self.read(&file, position, length);
                Completion::Read { token, result }
            }
            Op::Write { token, file, position, chunks } => {
                let result = self.write(&file, position, &chunks, written);
                Completion::Wrote { token, chunks, result }
            }
            Op::Sync { token, file } => Completion::Done { token, result: self.sync(&file) },
            Op::Writeback { .. } => return None,
            Op::DropCache { file, .. } => {
                self.disk.evict(handle(&file, incarnation));
                return None;
            }
            Op::Prefetch { token, .. } => Completion::Done { token, result: Ok(()) },
            Op::Allocate { token, file, .. } | Op::Truncate { token, file, .. }
                if self.breaks_file(FailingOp::Write, &file) =>
            {
                Completion::Done { token, result: Err(EIO) }
            }
            Op::Allocate { token, file, position, length } => {
                let result = self.disk.allocate(handle(&file, incarnation), position + length);
                Completion::Done { token, result }
            }
            Op::Truncate { token, file, length } => {
                let result = self.disk.truncate(handle(&file, incarnation), length);
                Completion::Done { token, result }
            }
            Op::Store { token, request } => {
                let result = self.store.lock().serve(self.time, &mut self.rng, *request);
                Completion::Stored { token, result: Box::new(result) }
            }
            Op::Compute { token, work }
            | Op::ComputeOffloaded { token, work }
            | Op::ComputeBulk { token, work } => {
                let result = if self.rng.chance_per_mille(self.faults.worker_panic) {
                    Err(EIO)
                } else {
                    Ok(work.run())
                };
                Completion::Computed { token, result }
            }
            Op::Open { .. }
            | Op::ReadWhole { .. }
            | Op::WriteWhole { .. }
            | Op::Rename { .. }
            | Op::Remove { .. }
            | Op::Touch { .. }
            | Op::MakeDir { .. }
            | Op::SyncDir { .. }
            | Op::List { .. }
            | Op::ReadBackground { .. }
            | Op::WriteBackground { .. }
            | Op::ReadBulk { .. }
            | Op::WriteBulk { .. }
            | Op::Receive { .. }
            | Op::ReceiveStop { .. }
            | Op::ReceiveInto { .. }
            | Op::Send { .. }
            | Op::Close { .. }
            | Op::HandOver { .. }
            | Op::LimitSocket { .. }
            | Op::Connect { .. }
            | Op::MessageBatch { .. } => return Some(self.apply_to_name(op)),
        })
    }

    /// Returns whether an operation on `path` must fail once, and records the failure if so.
    pub(super) fn breaks(&mut self, kind: FailingOp, path: &Path) -> bool {
        let is_match = |(pending, directory): &(FailingOp, PathBuf)| {
            *pending == kind && path.parent().is_some_and(|parent| parent == directory)
        };
        let Some(index) = self.breaks.iter().position(is_match) else { return false };

        self.breaks.swap_remove(index);
        self.trace.line(format_args!("{} {kind:?} of {} breaks", self.time, path.display()));

        self.broken.push((kind, path.to_owned()));
        true
    }

    /// Like `breaks`, for an open file.
    pub(super) fn breaks_file(&mut self, kind: FailingOp, file: &FileRef) -> bool {
        if self.breaks.is_empty() {
            return false;
        }
        self.path_of(file).is_some_and(|path| self.breaks(kind, &path))
    }

    /// The name that an open file has now, if it has one.
    pub fn path_of(&self, file: &FileRef) -> Option<PathBuf> {
        self.disk.path_of(handle(file, self.incarnation))
    }

    /// Returns the failed completion of a path operation that must fail once.
    fn break_name(&mut self, op: &Op<M>) -> Option<Completion<M>> {
        if self.breaks.is_empty() {
            return None;
        }

        let failed = |token: &Token| Completion::Done { token: *token, result: Err(EIO) };
        let (kind, path, failure) = match op {
            Op::Open { token, path, .. } => {
                (FailingOp::Open, path, Completion::Opened { token: *token, result: Err(EIO) })
            }
            Op::Touch { token, path } => (FailingOp::Open, path, failed(token)),
            Op::ReadWhole { token, path, .. } => {
                (FailingOp::Read, path, Completion::Read { token: *token, result: Err(EIO) })
            }
            Op::List { token, path, .. } => {
                (FailingOp::Read, path, Completion::Listed { token: *token, result: Err(EIO) })
            }
            Op::WriteWhole { token, path, .. } => (FailingOp::Write, path, failed(token)),
            Op::Rename { token, from: path, .. }
            | Op::Remove { token, path }
            | Op::MakeDir { token, path, .. }
            | Op::SyncDir { token, path } => (FailingOp::Name, path, failed(token)),
            Op::Read { .. }
            | Op::Write { .. }
            | Op::ReadBackground { .. }
            | Op::WriteBackground { .. }
            | Op::ReadBulk { .. }
            | Op::WriteBulk { .. }
            | Op::Sync { .. }
            | Op::Writeback { .. }
            | Op::DropCache { .. }
            | Op::Prefetch { .. }
            | Op::Allocate { .. }
            | Op::Truncate { .. }
            | Op::Compute { .. }
            | Op::ComputeOffloaded { .. }
            | Op::ComputeBulk { .. }
            | Op::Store { .. }
            | Op::Receive { .. }
            | Op::ReceiveStop { .. }
            | Op::ReceiveInto { .. }
            | Op::Send { .. }
            | Op::Close { .. }
            | Op::HandOver { .. }
            | Op::LimitSocket { .. }
            | Op::Connect { .. }
            | Op::MessageBatch { .. } => return None,
        };

        if self.breaks(kind, path) { Some(failure) } else { None }
    }

    /// Applies an operation on a path, and returns its completion.
    fn apply_to_name(&mut self, op: Op<M>) -> Completion<M> {
        if let Some(failed) = self.break_name(&op) {
            return failed;
        }

        let (token, result) = match op {
            Op::Open { token, path, mode } => {
                let result = if self.rng.chance_per_mille(self.faults.open_exhausted) {
                    Err(TOO_MANY_OPEN)
                } else {
                    self.disk.open(&path, mode, self.incarnation)
                };
                return Completion::Opened { token, result };
            }
            Op::ReadWhole { token, path, length_max } => {
                let result = if self.rng.chance_per_mille(self.faults.read_error) {
                    Err(EIO)
                } else if self.rng.chance_per_mille(self.faults.open_exhausted) {
                    Err(TOO_MANY_OPEN)
                } else {
                    self.disk.read_whole(&path, length_max).map(Bytes::copy_from_slice)
                };
                return Completion::Read { token, result };
            }
            Op::List { token, path, details } => {
                let result = if self.rng.chance_per_mille(self.faults.open_exhausted) {
                    Err(TOO_MANY_OPEN)
                } else {
                    self.disk
                        .list(&path)
                        .ok_or(NOT_FOUND)
                        .map(|entries| with_details(entries, details))
                };
                return Completion::Listed { token, result };
            }
            Op::WriteWhole { token, .. } if self.rng.chance_per_mille(self.faults.write_error) => {
                (token, Err(EIO))
            }
            Op::WriteWhole { token, .. } | Op::Touch { token, .. } | Op::SyncDir { token, .. }
                if self.rng.chance_per_mille(self.faults.open_exhausted) =>
            {
                (token, Err(TOO_MANY_OPEN))
            }
            Op::WriteWhole { token, path, content } => {
                (token, self.disk.write_whole(&path, content.to_vec()))
            }
            Op::Rename { token, from, to } => (token, self.disk.rename(&from, &to)),
            Op::Remove { token, path } => (token, self.disk.remove(&path, usize::MAX)),
            Op::Touch { token, path } => {
                (token, self.disk.open(&path, OpenMode::Create, self.incarnation).map(drop))
            }
            Op::MakeDir { token, path, is_new } => (token, self.disk.make_dir(&path, is_new)),
            Op::SyncDir { token, path } => (token, self.disk.sync_dir(&path)),
            Op::Read { .. }
            | Op::Write { .. }
            | Op::ReadBackground { .. }
            | Op::WriteBackground { .. }
            | Op::ReadBulk { .. }
            | Op::WriteBulk { .. }
            | Op::Sync { .. }
            | Op::Writeback { .. }
            | Op::DropCache { .. }
            | Op::Prefetch { .. }
            | Op::Allocate { .. }
            | Op::Truncate { .. }
            | Op::Compute { .. }
            | Op::ComputeOffloaded { .. }
            | Op::ComputeBulk { .. }
            | Op::Store { .. }
            | Op::Receive { .. }
            | Op::ReceiveStop { .. }
            | Op::ReceiveInto { .. }
            | Op::Send { .. }
            | Op::Close { .. }
            | Op::HandOver { .. }
            | Op::LimitSocket { .. }
            | Op::Connect { .. }
            | Op::MessageBatch { .. } => panic!("not an operation on names"),
        };
        Completion::Done { token, result }
    }

    /// Applies an operation that was in flight during a kill: fully, partly or not at all, and
    /// without a completion.
    pub(super) fn apply_partly(&mut self, op: Op<M>, written: usize) {
        let incarnation = self.incarnation;
        let completes = self.rng.chance_per_mille(500);

        if let Op::Write { file, position, chunks, .. } = op {
            let data = chunks.concat();
            let rest = data.len() - written;
            let end = written + if completes { rest } else { self.rng.index(rest + 1) };
            // A full disk is ignored, because no completion is delivered.
            let at = position + written as u64;
            let _ = self.disk.write(handle(&file, incarnation), at, &data[written..end]);
        } else if let Op::Remove { path, .. } = op {
            let count = self.disk.entry_count(&path);
            let count = if completes { count } else { self.rng.index(count + 1) };
            let _ = self.disk.remove(&path, count);
        } else if completes && let Op::Sync { file, .. } = &op {
            // The sync succeeds. A device failure at the moment of the kill is not simulated here.
            self.disk.sync(handle(file, incarnation));
        } else if completes {
            self.apply_to_file(op, 0);
        } else if let Op::WriteWhole { path, content, .. } = op {
            // The old file remains, next to a partly written temporary file.
            let temporary = path.with_added_extension("tmp");
            let end = self.rng.index(content.len() + 1);
            if let Ok((file, _)) = self.disk.open(&temporary, OpenMode::Create, incarnation) {
                let _ = self.disk.write(handle(&file, incarnation), 0, &content[..end]);
            }
        }
    }

    fn read(&mut self, file: &FileRef, position: u64, length: u32) -> Result<Bytes, IoError> {
        if self.breaks_file(FailingOp::Read, file)
            || self.rng.chance_per_mille(self.faults.read_error)
        {
            return Err(EIO);
        }
        let bytes = self.disk.read(handle(file, self.incarnation), position, u64::from(length));
        Ok(Bytes::copy_from_slice(bytes))
    }

    /// Writes the bytes after the first `written`. An injected error stores only a random prefix.
    fn write(
        &mut self,
        file: &FileRef,
        position: u64,
        chunks: &[Bytes],
        written: usize,
    ) -> Result<(), IoError> {
        let fails = self.breaks_file(FailingOp::Write, file)
            || self.rng.chance_per_mille(self.faults.write_error);

        let data = match chunks {
            [one] => one.clone(),
            many => many.concat().into(),
        };
        let rest = &data[written..];
        let length = if fails { self.rng.index(rest.len() + 1) } else { rest.len() };

        let at = position + written as u64;
        self.disk.write(handle(file, self.incarnation), at, &rest[..length])?;
        if fails { Err(EIO) } else { Ok(()) }
    }

    /// Syncs a file. After an injected error, only a random part of its changes is durable.
    fn sync(&mut self, file: &FileRef) -> Result<(), IoError> {
        let fails = self.breaks_file(FailingOp::Sync, file);
        let handle = handle(file, self.incarnation);
        if fails || self.rng.chance_per_mille(self.faults.sync_error) {
            self.sync_failures += 1;
            let mut rng = self.rng.fork();
            self.disk.fail_sync(handle, &mut rng, self.faults.torn_page);
            return Err(EIO);
        }
        self.disk.sync(handle);
        Ok(())
    }
}

/// Returns the simulator's handle of a file, which the current process must have opened.
pub(crate) fn handle(file: &FileRef, incarnation: u64) -> &Handle {
    let handle: &Handle = file.handle().expect("a file of this world");
    assert_eq!(handle.incarnation, incarnation, "{file:?} was opened by a process that is dead");
    handle
}

/// Clears the length and time of the entries that `details` does not select.
fn with_details(mut entries: Vec<DirEntry>, details: Details) -> Vec<DirEntry> {
    for entry in entries.iter_mut().filter(|entry| !details.covers(&entry.name)) {
        entry.length = 0;
        entry.modified_ms = 0;
    }
    entries
}
