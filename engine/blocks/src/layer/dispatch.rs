//! Decides what becomes of each operation.
//!
//! | Operation on a compressed segment | Effect |
//! | --- | --- |
//! | Open, read, send | It gets the original bytes. |
//! | Prefetch, eviction from the page cache | It applies to the blocks of its range. |
//! | Removal, rename to `.deleted` | It applies to the compressed file. |
//! | Rename of a `.swap` file over it | The compressed file is removed first. |
//! | Sync, and whatever would change nothing | It succeeds. |
//! | A write that repairs whole blocks | They are encoded again, and written in place. |
//! | Any other | The `.log` file is restored first, if the disk's budget has room for it. |

use std::path::{Path, PathBuf};
use std::sync::Arc;

use millrace_engine::{Shortfall, SpaceReservation, SpaceUse};
use millrace_io::{Chunk, Completion, IoError, IoErrorKind, Op, OpenMode, Token};

use super::intent::{Change, FileAccess, Intent, PathAccess, Renaming, chunks_of};
use super::outcomes::{Outcome, Waiting, dir_of};
use super::{Event, Lookup, SegmentFiles, is_compressed_range};
use crate::CompressedName;
use crate::catalog::parse_path;
use crate::changes::{self, ENOSPC};
use crate::file::{CompressedFile, StoredFile};
use crate::readers::Read;

const ENOENT: IoError = IoError { kind: IoErrorKind::NotFound, errno: 2 };

impl<M: Send + 'static> SegmentFiles<M> {
    pub(super) fn dispatch(&mut self, mut op: Op<M>) {
        match Intent::of(&mut op) {
            Intent::Send => return self.dispatch_send(op),
            Intent::Close(closed) => {
                self.readers.cancel_send(closed);
                self.output.completions.retain(
                    |next| !matches!(next, Completion::Closed { socket, .. } if *socket == closed),
                );
            }
            Intent::OnFile(file, access) => {
                if let Some(compressed) = CompressedFile::resolve(file) {
                    return self.dispatch_on_file(op, compressed, access);
                }
            }
            Intent::OnPath(token, path, access) => {
                if token.owner != self.copying_owner {
                    return self.dispatch_on_path(op, token, path, access);
                }
            }
            Intent::Unrelated => {}
        }
        self.output.ops.push(op);
    }

    fn dispatch_send(&mut self, mut op: Op<M>) {
        if let Op::Send { socket, chunks } = &mut op {
            for chunk in &mut *chunks {
                if let Chunk::File { file, .. } = chunk {
                    CompressedFile::resolve(file);
                }
            }
            if chunks.iter().any(is_compressed_range) {
                return self.readers.send(*socket, std::mem::take(chunks), &mut self.output);
            }
        }
        self.output.ops.push(op);
    }

    fn dispatch_on_file(&mut self, op: Op<M>, file: Arc<CompressedFile>, access: FileAccess) {
        let stored = &file.stored;
        match access {
            FileAccess::Read(token, priority, range) => {
                let read = Read { token, file, priority, range, bytes: Vec::new() };
                self.readers.read(read, None, &mut self.output);
            }
            FileAccess::Prefetch(token, position, length) => {
                let Some((position, length)) = stored.stored_range(position, length) else {
                    return self.succeed(token);
                };
                let file = stored.file.clone();
                self.output.ops.push(Op::Prefetch { token, file, position, length });
            }
            FileAccess::Evict(position, length) => {
                if let Some((position, length)) = stored.stored_range(position, length) {
                    let file = stored.file.clone();
                    self.output.ops.push(Op::DropCache { file, position, length });
                }
            }
            FileAccess::Sync(token) => self.succeed(token),
            FileAccess::Writeback => {}
            FileAccess::Change(change) => self.change_file(Waiting { op, change }, file),
        }
    }

    fn change_file(&mut self, waiting: Waiting<M>, file: Arc<CompressedFile>) {
        if self.is_changing(&file.segment) {
            return self.held.push(waiting.op);
        }
        if let Change::Truncate(token, length) = waiting.change
            && length == file.stored.table.original_bytes()
        {
            return self.succeed(token);
        }
        if self.catalog.find(&file.segment) != Some(file.name) {
            return self.complete(&waiting, Err(ENOENT));
        }

        let Change::Write(_, position) = waiting.change else {
            return self.restore_for(waiting, file.segment.clone(), file.name);
        };
        if !self.try_begin_change(&file.segment) {
            return self.held.push(waiting.op);
        }
        let bytes = chunks_of(&waiting.op).concat().into();
        self.tasks.spawn(async move |io| {
            let result = changes::write_in_place(&io, &file, position, bytes).await;
            Outcome::Written(waiting, file, result)
        });
    }

    fn dispatch_on_path(&mut self, op: Op<M>, token: Token, path: PathBuf, access: PathAccess) {
        let renamed =
            if let PathAccess::Rename(to, why) = &access { Some((to, *why)) } else { None };
        if self.is_changing(&path) || renamed.is_some_and(|(to, _)| self.is_changing(to)) {
            return self.held.push(op);
        }

        let change = Change::Other(token);
        if let Some((to, renaming)) = renamed
            && let Some(name) = self.catalog.find(to)
        {
            // A committed compaction cannot wait for space, and recovery completes it after a crash.
            if renaming == Renaming::Swap {
                return self.delete_for(Waiting { op, change }, to.clone(), name, None);
            }
            return self.restore_for(Waiting { op, change }, to.clone(), name);
        }

        let Some(name) = self.catalog.find(&path) else {
            return self.forward(op, token, path, &access);
        };
        match access {
            PathAccess::Open(mode) => self.open(token, path, name, mode),
            PathAccess::List { .. } => self.output.ops.push(op),
            PathAccess::Touch => self.succeed(token),
            PathAccess::Remove => self.delete_for(Waiting { op, change }, path, name, None),
            PathAccess::Rename(to, Renaming::Deletion) => {
                self.delete_for(Waiting { op, change }, path, name, Some(to));
            }
            PathAccess::Rename(_, Renaming::Swap | Renaming::Other) => {
                self.restore_for(Waiting { op, change }, path, name);
            }
            PathAccess::Change(change) => self.restore_for(Waiting { op, change }, path, name),
        }
    }

    /// Submits an operation whose path is not that of a compressed segment.
    fn forward(&mut self, op: Op<M>, token: Token, path: PathBuf, access: &PathAccess) {
        match *access {
            PathAccess::Open(_) if parse_path(&path).is_some() => {
                self.lookups.insert(token, Lookup { path, has_lengths: false });
            }
            PathAccess::List { has_lengths } if token.owner >= self.first_log_owner => {
                self.lookups.insert(token, Lookup { path, has_lengths });
            }
            PathAccess::Remove | PathAccess::Rename(..) => self.catalog.remove_directory(&path),
            PathAccess::Open(_)
            | PathAccess::List { .. }
            | PathAccess::Touch
            | PathAccess::Change(_) => {}
        }
        self.output.ops.push(op);
    }

    fn succeed(&mut self, token: Token) {
        self.output.completions.push_back(Completion::Done { token, result: Ok(()) });
    }

    pub(super) fn complete(&mut self, waiting: &Waiting<M>, result: Result<(), IoError>) {
        self.output.completions.push_back(waiting.change.completion(&waiting.op, result));
    }

    fn open(&mut self, token: Token, segment: PathBuf, name: CompressedName, mode: OpenMode) {
        self.lookups.insert(token, Lookup { path: segment.clone(), has_lengths: false });
        self.tasks.spawn(async move |io| match StoredFile::open(&io, &segment, name).await {
            // A repair creates the `.log` file, or the operator has put it there.
            Err(error) if error.kind == IoErrorKind::NotFound => {
                let result = io.open_as(segment.clone(), mode).await;
                Outcome::OpenedOriginal(token, segment, result)
            }
            result => Outcome::Opened(token, segment, name, result),
        });
    }

    /// Removes a compressed file, or renames it to `deleted`.
    fn delete_for(
        &mut self,
        waiting: Waiting<M>,
        segment: PathBuf,
        name: CompressedName,
        deleted: Option<PathBuf>,
    ) {
        if !self.try_begin_change(&segment) {
            return self.held.push(waiting.op);
        }

        self.tasks.spawn(async move |io| {
            let is_renamed = deleted.is_some();
            let result = changes::delete(&io, &segment, name, deleted).await;
            Outcome::Deleted { waiting, segment, is_renamed, result }
        });
    }

    fn restore_for(&mut self, waiting: Waiting<M>, segment: PathBuf, name: CompressedName) {
        if self.try_begin_change(&segment) {
            self.restore(waiting, segment, name);
        } else {
            self.held.push(waiting.op);
        }
    }

    /// Restores a segment whose change has begun.
    pub(super) fn restore(&mut self, waiting: Waiting<M>, segment: PathBuf, name: CompressedName) {
        let mut bytes = u64::from(name.original_bytes);
        if let Change::Truncate(_, length) = waiting.change {
            bytes = bytes.min(length);
        }

        let space = self.reserve(&segment, waiting.change, bytes);
        if let Err(shortfall) = space {
            self.events.push_back(Event::NoRoom { dir: dir_of(&segment).to_owned(), shortfall });
        }
        self.tasks.spawn(async move |io| {
            let result = match space {
                Ok(space) => changes::restore(&io, &segment, name, bytes, space).await,
                Err(_) => Err(changes::ChangeError::Unchanged(ENOSPC)),
            };
            Outcome::Restored(waiting, segment, name, result)
        });
    }

    fn reserve(
        &self,
        segment: &Path,
        change: Change,
        bytes: u64,
    ) -> Result<SpaceReservation, Shortfall> {
        let budget = dir_of(segment).parent().and_then(|log_dir| self.budgets.get(log_dir));
        let Some((budget, shard)) = budget else { return Ok(SpaceReservation::UNLIMITED) };

        budget.reserve(*shard, SpaceUse::Growth, bytes).or_else(|shortfall| {
            // A truncation also deletes, so a short rest of its segment fits a full disk.
            let is_short = bytes <= budget.expected_usage().temporary_bytes_max() / 2;
            if matches!(change, Change::Truncate(..)) && is_short {
                budget.reserve(*shard, SpaceUse::Temporary, bytes)
            } else {
                Err(shortfall)
            }
        })
    }
}
