//! Says what each operation does to a file. A new operation does not compile until it is listed here.

use std::ops::Range;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_engine::segment::{DELETED_SUFFIX, LOG_SUFFIX, SWAP_SUFFIX};
use millrace_io::task::Priority;
use millrace_io::{Completion, FileRef, IoError, Op, OpenMode, SocketId, Token};

/// What an operation works on.
pub(super) enum Intent<'a> {
    Send,
    Close(SocketId),
    OnFile(&'a mut FileRef, FileAccess),
    OnPath(Token, PathBuf, PathAccess),
    /// The operation cannot concern a segment.
    Unrelated,
}

/// What an operation does to an open file.
pub(super) enum FileAccess {
    Read(Token, Priority, Range<u64>),
    Prefetch(Token, u64, u64),
    Evict(u64, u64),
    Sync(Token),
    Writeback,
    Change(Change),
}

/// An operation that may need the `.log` file of a compressed segment.
#[derive(Clone, Copy)]
pub(super) enum Change {
    /// The operation writes at this position.
    Write(Token, u64),
    Truncate(Token, u64),
    ReadWhole(Token),
    Other(Token),
}

/// What an operation does to the file or the directory at a path.
pub(super) enum PathAccess {
    Open(OpenMode),
    List { has_lengths: bool },
    Touch,
    Remove,
    Rename(PathBuf, Renaming),
    Change(Change),
}

/// Why a file is renamed. The suffixes are those of Kafka's format.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renaming {
    /// It becomes `.deleted`.
    Deletion,
    /// It is the `.swap` output of a compaction, and takes the place of its first source.
    Swap,
    Other,
}

impl<'a> Intent<'a> {
    pub(super) fn of<M>(op: &'a mut Op<M>) -> Self {
        let read = |token, priority, position: u64, length: u32| {
            FileAccess::Read(token, priority, position..position + u64::from(length))
        };

        match op {
            Op::Send { .. } => Self::Send,
            Op::Close { socket } => Self::Close(*socket),

            Op::Read { token, file, position, length }
            | Op::ReadBulk { token, file, position, length } => {
                Self::OnFile(file, read(*token, Priority::Foreground, *position, *length))
            }
            Op::ReadBackground { token, file, position, length } => {
                Self::OnFile(file, read(*token, Priority::Background, *position, *length))
            }
            Op::Write { token, file, position, .. }
            | Op::WriteBulk { token, file, position, .. }
            | Op::WriteBackground { token, file, position, .. } => {
                Self::OnFile(file, FileAccess::Change(Change::Write(*token, *position)))
            }
            Op::Sync { token, file } => Self::OnFile(file, FileAccess::Sync(*token)),
            Op::Writeback { file, .. } => Self::OnFile(file, FileAccess::Writeback),
            Op::DropCache { file, position, length } => {
                Self::OnFile(file, FileAccess::Evict(*position, *length))
            }
            Op::Prefetch { token, file, position, length } => {
                Self::OnFile(file, FileAccess::Prefetch(*token, *position, *length))
            }
            Op::Allocate { token, file, .. } => {
                Self::OnFile(file, FileAccess::Change(Change::Other(*token)))
            }
            Op::Truncate { token, file, length } => {
                Self::OnFile(file, FileAccess::Change(Change::Truncate(*token, *length)))
            }

            Op::Open { token, path, mode } => {
                Self::OnPath(*token, path.clone(), PathAccess::Open(*mode))
            }
            Op::ReadWhole { token, path, .. } => {
                Self::OnPath(*token, path.clone(), PathAccess::Change(Change::ReadWhole(*token)))
            }
            Op::WriteWhole { token, path, .. } => {
                Self::OnPath(*token, path.clone(), PathAccess::Change(Change::Other(*token)))
            }
            Op::Remove { token, path } => Self::OnPath(*token, path.clone(), PathAccess::Remove),
            Op::Touch { token, path } => Self::OnPath(*token, path.clone(), PathAccess::Touch),
            Op::List { token, path, details } => {
                let has_lengths = details.covers(LOG_SUFFIX);
                Self::OnPath(*token, path.clone(), PathAccess::List { has_lengths })
            }
            Op::Rename { token, from, to } => {
                let renaming = if to.to_string_lossy().ends_with(DELETED_SUFFIX) {
                    Renaming::Deletion
                } else if from.to_string_lossy().ends_with(SWAP_SUFFIX) {
                    Renaming::Swap
                } else {
                    Renaming::Other
                };
                Self::OnPath(*token, from.clone(), PathAccess::Rename(to.clone(), renaming))
            }

            Op::MakeDir { .. }
            | Op::SyncDir { .. }
            | Op::Compute { .. }
            | Op::ComputeBulk { .. }
            | Op::ComputeOffloaded { .. }
            | Op::Store { .. }
            | Op::Connect { .. }
            | Op::Receive { .. }
            | Op::ReceiveStop { .. }
            | Op::ReceiveInto { .. }
            | Op::LimitSocket { .. }
            | Op::HandOver { .. }
            | Op::MessageBatch { .. } => Self::Unrelated,
        }
    }
}

impl Change {
    /// Returns the completion of the operation, if it has failed or returns no value.
    pub(super) fn completion<M>(self, op: &Op<M>, result: Result<(), IoError>) -> Completion<M> {
        match self {
            Self::Write(token, _) => Completion::Wrote { token, chunks: chunks_of(op), result },
            Self::ReadWhole(token) => {
                Completion::Read { token, result: result.map(|()| Bytes::new()) }
            }
            Self::Truncate(token, _) | Self::Other(token) => Completion::Done { token, result },
        }
    }
}

/// Returns the bytes of a write.
pub(super) fn chunks_of<M>(op: &Op<M>) -> Vec<Bytes> {
    if let Op::Write { chunks, .. }
    | Op::WriteBulk { chunks, .. }
    | Op::WriteBackground { chunks, .. } = op
    {
        chunks.clone()
    } else {
        Vec::new()
    }
}
