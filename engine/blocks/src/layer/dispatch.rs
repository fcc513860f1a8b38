//! Decides what becomes of each operation.
//!
//! | Operation on a compressed segment | Effect |
//! | --- | --- |
//! | Open, read, send | It gets the original bytes. |
//! | Prefetch, eviction from the page cache | It applies to the blocks of its range. |
//! | Removal, rename to `.deleted` | It applies to the compressed file. |
//! | Rename of a `.swap` file over it | The compressed file is removed first. |
//! | Sync, and whatever would change nothing | It succeeds. |
//! | Any other | The `.log` file is restored first. |

#![expect(clippy::wildcard_enum_match_arm, reason = "each function handles a few operations")]

use std::path::PathBuf;
use std::sync::Arc;

use millrace_engine::segment::{LOG_SUFFIX, SWAP_SUFFIX};
use millrace_io::task::Priority;
use millrace_io::{Chunk, Completion, IoError, IoErrorKind, Op, OpenMode, Token};

use super::outcomes::{Outcome, completion_of, deleted_name};
use super::{Lookup, SegmentFiles, is_compressed_range};
use crate::CompressedName;
use crate::catalog::parse_path;
use crate::changes::{self, ChangeError};
use crate::file::{CompressedFile, StoredFile};
use crate::readers::Read;

const ENOENT: IoError = IoError { kind: IoErrorKind::NotFound, errno: 2 };

impl<M: Send + 'static> SegmentFiles<M> {
    pub(super) fn dispatch(&mut self, mut op: Op<M>) {
        match &mut op {
            Op::Send { socket, chunks } => {
                for chunk in &mut *chunks {
                    if let Chunk::File { file, .. } = chunk {
                        CompressedFile::resolve(file);
                    }
                }
                if chunks.iter().any(is_compressed_range) {
                    return self.readers.send(*socket, std::mem::take(chunks), &mut self.output);
                }
            }
            Op::Close { socket } => {
                let closed = *socket;
                self.readers.cancel_send(closed);
                self.output.completions.retain(
                    |next| !matches!(next, Completion::Closed { socket, .. } if *socket == closed),
                );
            }
            Op::Read { file, .. }
            | Op::ReadBulk { file, .. }
            | Op::ReadBackground { file, .. }
            | Op::Write { file, .. }
            | Op::WriteBulk { file, .. }
            | Op::WriteBackground { file, .. }
            | Op::Sync { file, .. }
            | Op::Writeback { file, .. }
            | Op::DropCache { file, .. }
            | Op::Prefetch { file, .. }
            | Op::Allocate { file, .. }
            | Op::Truncate { file, .. } => {
                if let Some(compressed) = CompressedFile::resolve(file) {
                    return self.dispatch_on_file(op, compressed);
                }
            }
            Op::Open { token, path, .. }
            | Op::ReadWhole { token, path, .. }
            | Op::WriteWhole { token, path, .. }
            | Op::Remove { token, path }
            | Op::Touch { token, path }
            | Op::List { token, path, .. }
            | Op::Rename { token, from: path, .. }
                if token.owner != self.copying_owner =>
            {
                let path = path.clone();
                return self.dispatch_on_path(op, path);
            }
            _ => {}
        }
        self.output.ops.push(op);
    }

    fn dispatch_on_file(&mut self, op: Op<M>, file: Arc<CompressedFile>) {
        let stored = &file.stored;
        match op {
            Op::Read { token, position, length, .. }
            | Op::ReadBulk { token, position, length, .. }
            | Op::ReadBackground { token, position, length, .. } => {
                let is_background = matches!(op, Op::ReadBackground { .. });
                let priority =
                    if is_background { Priority::Background } else { Priority::Foreground };
                let range = position..position + u64::from(length);
                let read = Read { token, file, priority, range, bytes: Vec::new() };
                self.readers.read(read, None, &mut self.output);
            }
            Op::Prefetch { token, position, length, .. }
                if let Some((position, length)) = stored.stored_range(position, length) =>
            {
                let file = stored.file.clone();
                self.output.ops.push(Op::Prefetch { token, file, position, length });
            }
            Op::DropCache { position, length, .. }
                if let Some((position, length)) = stored.stored_range(position, length) =>
            {
                self.output.ops.push(Op::DropCache { file: stored.file.clone(), position, length });
            }
            Op::DropCache { .. } | Op::Writeback { .. } => {}
            Op::Sync { .. } | Op::Prefetch { .. } => self.complete(op, Ok(())),
            _ if self.is_changing(&file.segment) => self.held.push(op),
            Op::Truncate { length, .. } if length == stored.table.original_bytes() => {
                self.complete(op, Ok(()));
            }
            _ if self.catalog.find(&file.segment) != Some(file.name) => {
                self.complete(op, Err(ENOENT));
            }
            _ => self.restore_for(op, file.segment.clone(), file.name),
        }
    }

    fn dispatch_on_path(&mut self, op: Op<M>, path: PathBuf) {
        let destination = if let Op::Rename { to, .. } = &op { Some(to.clone()) } else { None };
        if destination.iter().chain([&path]).any(|path| self.is_changing(path)) {
            return self.held.push(op);
        }
        if let Some(destination) = destination
            && let Some(name) = self.catalog.find(&destination)
        {
            // A committed compaction cannot wait for space, and recovery completes it after a crash.
            if path.to_string_lossy().ends_with(SWAP_SUFFIX) {
                return self.delete_for(op, destination, name);
            }
            return self.restore_for(op, destination, name);
        }

        let Some(name) = self.catalog.find(&path) else { return self.forward(op, path) };
        match &op {
            Op::Open { token, mode, .. } => self.open(*token, path, name, *mode),
            Op::Touch { .. } => self.complete(op, Ok(())),
            Op::Remove { .. } => self.delete_for(op, path, name),
            _ if deleted_name(&op).is_some() => self.delete_for(op, path, name),
            _ => self.restore_for(op, path, name),
        }
    }

    /// Submits an operation whose path is not that of a compressed segment.
    fn forward(&mut self, op: Op<M>, path: PathBuf) {
        match op {
            Op::Open { token, .. } if parse_path(&path).is_some() => {
                self.lookups.insert(token, Lookup { path, has_lengths: false });
            }
            Op::List { token, details, .. } if token.owner >= self.first_log_owner => {
                self.lookups
                    .insert(token, Lookup { path, has_lengths: details.covers(LOG_SUFFIX) });
            }
            Op::Remove { .. } | Op::Rename { .. } => self.catalog.remove_directory(&path),
            _ => {}
        }
        self.output.ops.push(op);
    }

    pub(super) fn complete(&mut self, op: Op<M>, result: Result<(), IoError>) {
        self.output.completions.push_back(completion_of(op, result));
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

    fn delete_for(&mut self, op: Op<M>, segment: PathBuf, name: CompressedName) {
        if !self.try_begin_change(&segment) {
            return self.held.push(op);
        }

        let deleted = deleted_name(&op).cloned();
        self.tasks.spawn(async move |io| {
            let result = changes::delete(&io, &segment, name, deleted).await;
            Outcome::Deleted(op, segment, result)
        });
    }

    fn restore_for(&mut self, op: Op<M>, segment: PathBuf, name: CompressedName) {
        if !self.try_begin_change(&segment) {
            return self.held.push(op);
        }

        let bytes_max = if let Op::Truncate { length, .. } = op { length } else { u64::MAX };
        let write = if let Op::Write { file, position, chunks, .. } = &op {
            CompressedFile::of(file).map(|file| (Arc::clone(file), *position, chunks.concat()))
        } else {
            None
        };

        self.tasks.spawn(async move |io| {
            // A recovery without a checkpoint writes all segments again, which must not expand them.
            let is_present = match write {
                Some((file, position, bytes)) => {
                    changes::contains(&io, &file.stored, position, &bytes).await
                }
                None => Ok(false),
            };
            let result = match is_present {
                Ok(true) => Ok(None),
                Ok(false) => changes::restore(&io, &segment, name, bytes_max).await.map(Some),
                Err(error) => Err(ChangeError::Unchanged(error)),
            };
            Outcome::Restored(op, segment, name, result)
        });
    }
}
