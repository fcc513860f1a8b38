//! Tracks a log's in-flight I/O by mapping each token to the purpose of its operation.
//!
//! Each component requests a token for an operation, and the token later identifies the completion.
//! `turn.rs` dispatches the completion to its handler.

use std::path::PathBuf;

use millrace_io::spare::Spare as _;
use millrace_io::{Completion, FileRef, IoError, IoErrorKind, Token};

use crate::Offset;
use crate::index::lookup::Lookup;
use crate::log::txn_index::TxnIndexStep;
use crate::segment::{DeletionMode, OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX};

/// The purpose of an in-flight operation.
#[derive(Clone, Debug)]
pub(crate) enum Pending {
    DirectoryCreated,
    /// Reading `partition.metadata` to find the owner of an existing directory.
    DirectoryOwnerRead,
    MetadataWritten,
    EpochsWritten,
    SnapshotWritten {
        offset: Offset,
    },
    StartMarked {
        offset: Offset,
    },
    SegmentOpened {
        base: Offset,
    },
    NextOpened {
        base: Offset,
    },
    NextRemoved {
        base: Offset,
    },
    Written,
    /// Writing held batches to the segment.
    HeldFlushed,
    Truncation,
    TruncationSynced,
    Probed,
    Synced {
        base: Offset,
        bytes: u64,
    },
    DirectorySynced,
    SyncMarked,
    SyncUnmarked,
    Reserved {
        base: Offset,
        end: u64,
        length: u64,
    },
    Trimmed {
        base: Offset,
    },
    IndexOpened(IndexFlush),
    IndexTruncated(IndexFlush, FileRef),
    IndexTruncationSynced(IndexFlush, FileRef),
    IndexWritten(IndexFlush, FileRef),
    IndexSynced(IndexFlush),
    IndexRead {
        base: Offset,
        kind: IndexKind,
    },
    IndexLookup(Box<Lookup>),
    Rebuild {
        base: Offset,
    },
    TxnIndex(TxnIndexStep),
    JobRead {
        job: u32,
    },
    JobSearched {
        job: u32,
    },
    JobPrefetched {
        job: u32,
        bytes: u64,
    },
    Recovery(crate::log::recovery::state::Step),
    Compaction(crate::compaction::state::Step),
    /// Renaming or removing a deleted segment's `.log` file.
    SegmentDeleted {
        base: Offset,
        mode: DeletionMode,
    },
    /// Renaming another file of a deleted segment, for later removal.
    DeletedFileRenamed {
        file: PathBuf,
    },
    Housekeeping,
    /// The empty file that replaces this `.deleted` file is being created.
    PlaceholderCreated {
        file: PathBuf,
    },
    DirectoryRenamed {
        to: PathBuf,
    },
    DirectoryRemoved {
        path: PathBuf,
    },
}

impl Pending {
    /// Returns whether this operation must complete before a full disk is probed.
    pub(crate) const fn is_write_cleanup(&self) -> bool {
        matches!(self, Self::Truncation | Self::TruncationSynced | Self::NextRemoved { .. })
    }

    /// Returns whether this operation syncs a segment, an index or the directory.
    pub(crate) const fn is_sync(&self) -> bool {
        matches!(
            self,
            Self::Synced { .. }
                | Self::DirectorySynced
                | Self::TruncationSynced
                | Self::IndexTruncationSynced(..)
                | Self::IndexSynced(_)
        )
    }
}

/// The flush of one index file. `log/index_flushing.rs` has its steps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IndexFlush {
    /// The base offset of the segment.
    pub(crate) base: Offset,
    pub(crate) kind: IndexKind,
}

/// One of a segment's indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexKind {
    Offset,
    Time,
}

impl IndexKind {
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self::Offset => OFFSET_INDEX_SUFFIX,
            Self::Time => TIME_INDEX_SUFFIX,
        }
    }
}

/// The table of a log's in-flight operations, keyed by token.
#[derive(Debug)]
pub(crate) struct InFlightOps {
    owner: u32,
    seq: u32,
    pending: Vec<(u32, Pending)>,
}

impl InFlightOps {
    pub(crate) const fn new(owner: u32) -> Self {
        Self { owner, seq: 0, pending: Vec::new() }
    }

    /// Registers an operation with the purpose `pending` and returns its token.
    pub(crate) fn register(&mut self, pending: Pending) -> Token {
        self.seq = self.seq.wrapping_add(1);
        self.pending.reserve_first();
        self.pending.push((self.seq, pending));
        Token { owner: self.owner, seq: self.seq }
    }

    /// Removes a completed operation and returns its purpose.
    pub(crate) fn take(&mut self, token: Token) -> Option<Pending> {
        let index = self.pending.iter().position(|(seq, _)| *seq == token.seq)?;
        let (_, pending) = self.pending.swap_remove(index);
        // Room for one operation is kept, so that a log with sequential writes does not allocate.
        if self.pending.is_empty() && self.pending.capacity() > 1 {
            self.pending = Vec::new();
        }
        Some(pending)
    }

    /// Returns the purpose of an operation, if it is this log's and is in flight.
    pub(crate) fn get(&self, token: Token) -> Option<&Pending> {
        if token.owner != self.owner {
            return None;
        }
        self.pending.iter().find(|(seq, _)| *seq == token.seq).map(|(_, pending)| pending)
    }

    /// Returns whether an operation that satisfies `predicate` is in flight.
    pub(crate) fn any(&self, predicate: impl Fn(&Pending) -> bool) -> bool {
        self.pending.iter().any(|(_, pending)| predicate(pending))
    }

    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Pending> {
        self.pending.iter_mut().map(|(_, pending)| pending)
    }
}

/// The result carried by a completion of any kind.
#[derive(Debug)]
pub(crate) enum Outcome {
    Opened(Result<(FileRef, u64), IoError>),
    Read(Result<bytes::Bytes, IoError>),
    Wrote(Vec<bytes::Bytes>, Result<(), IoError>),
    Done(Result<(), IoError>),
    Listed(Result<Vec<millrace_io::DirEntry>, IoError>),
    Computed(Result<millrace_io::Computed, IoError>),
}

impl Outcome {
    /// Splits the completion of a file operation or a computation. Returns `None` for any other.
    pub(crate) fn of<M>(completion: Completion<M>) -> Option<(Token, Self)> {
        match completion {
            Completion::Opened { token, result } => Some((token, Self::Opened(result))),
            Completion::Read { token, result } => Some((token, Self::Read(result))),
            Completion::Wrote { token, chunks, result } => {
                Some((token, Self::Wrote(chunks, result)))
            }
            Completion::Done { token, result } => Some((token, Self::Done(result))),
            Completion::Listed { token, result } => Some((token, Self::Listed(result))),
            Completion::Computed { token, result } => Some((token, Self::Computed(result))),
            Completion::Connected { .. }
            | Completion::Stored { .. }
            | Completion::Accepted { .. }
            | Completion::Received { .. }
            | Completion::Filled { .. }
            | Completion::Sent { .. }
            | Completion::Closed { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => None,
        }
    }

    /// Returns the error if the operation failed for lack of file descriptors or memory.
    pub(crate) fn exhausted(&self) -> Option<IoError> {
        let error = match self {
            Self::Opened(result) => result.as_ref().err(),
            Self::Read(result) => result.as_ref().err(),
            Self::Wrote(_, result) | Self::Done(result) => result.as_ref().err(),
            Self::Listed(result) => result.as_ref().err(),
            Self::Computed(result) => result.as_ref().err(),
        };
        error.copied().filter(|error| is_exhausted(*error))
    }

    /// The outcome of an op that completes with `Done` or `Wrote`.
    pub(crate) fn done(self) -> Result<(), IoError> {
        match self {
            Self::Done(result) | Self::Wrote(_, result) => result,
            Self::Opened(_) | Self::Read(_) | Self::Listed(_) | Self::Computed(_) => {
                Err(WRONG_KIND)
            }
        }
    }

    pub(crate) fn opened(self) -> Result<(FileRef, u64), IoError> {
        match self {
            Self::Opened(result) => result,
            Self::Done(_)
            | Self::Wrote(..)
            | Self::Read(_)
            | Self::Listed(_)
            | Self::Computed(_) => Err(WRONG_KIND),
        }
    }

    pub(crate) fn read(self) -> Result<bytes::Bytes, IoError> {
        match self {
            Self::Read(result) => result,
            Self::Done(_)
            | Self::Wrote(..)
            | Self::Opened(_)
            | Self::Listed(_)
            | Self::Computed(_) => Err(WRONG_KIND),
        }
    }

    pub(crate) fn listed(self) -> Result<Vec<millrace_io::DirEntry>, IoError> {
        match self {
            Self::Listed(result) => result,
            Self::Done(_)
            | Self::Wrote(..)
            | Self::Opened(_)
            | Self::Read(_)
            | Self::Computed(_) => Err(WRONG_KIND),
        }
    }

    pub(crate) fn computed(self) -> Result<millrace_io::Computed, IoError> {
        match self {
            Self::Computed(result) => result,
            Self::Done(_) | Self::Wrote(..) | Self::Opened(_) | Self::Read(_) | Self::Listed(_) => {
                Err(WRONG_KIND)
            }
        }
    }
}

/// The error for a completion of the wrong kind, which indicates a driver bug.
const WRONG_KIND: IoError = IoError { kind: IoErrorKind::Other, errno: 0 };

/// Returns whether the error reports a lack of file descriptors or memory.
pub(crate) const fn is_exhausted(error: IoError) -> bool {
    matches!(error.kind, IoErrorKind::Exhausted)
}

/// Returns whether the error is temporary: a lack of disk space, file descriptors or memory.
pub(crate) const fn is_transient(error: IoError) -> bool {
    matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::Exhausted)
}
