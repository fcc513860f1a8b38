//! What a log has under way: tokens out, purposes back.
//!
//! Each part of the log asks for a token for what it wants done, and finds out by it what a completion
//! is of. Not here: what follows from one, which `turn.rs` knows.

use std::path::PathBuf;

use millrace_io::{Completion, IoError, IoErrorKind, Token};

use crate::Offset;
use crate::retention::janitor::Doom;
use crate::txn_index::TxnIndexStep;

/// What an op was for; found again by its token.
#[derive(Clone, Debug)]
pub(crate) enum Pending {
    DirectoryMade,
    /// Whose the folder is that is there already.
    DirectoryLookedAt,
    MetadataWritten,
    EpochsWritten,
    SnapshotWritten {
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
    /// What was held is in the segment.
    Followed,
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
    },
    Trimmed {
        base: Offset,
    },
    IndexOpened {
        base: Offset,
        kind: IndexKind,
    },
    IndexTruncated {
        base: Offset,
        kind: IndexKind,
        file: millrace_io::FileRef,
    },
    IndexTruncationSynced {
        base: Offset,
        kind: IndexKind,
        file: millrace_io::FileRef,
    },
    IndexWritten {
        base: Offset,
        kind: IndexKind,
        file: millrace_io::FileRef,
    },
    IndexSynced {
        base: Offset,
        kind: IndexKind,
    },
    IndexRead {
        base: Offset,
        kind: IndexKind,
    },
    Rebuild {
        base: Offset,
    },
    TxnIndex(TxnIndexStep),
    JobRead {
        job: u32,
    },
    JobPrefetched {
        job: u32,
        bytes: u64,
    },
    Recovery(crate::recovery::state::Step),
    Compaction(crate::compaction::state::Step),
    /// A segment's `.log` was renamed, or removed at once.
    LogDoomed {
        base: Offset,
        how: Doom,
    },
    /// Another of its files was renamed to be removed later.
    Doomed {
        file: PathBuf,
    },
    Housekeeping,
    DirectoryRenamed {
        to: PathBuf,
    },
    DirectoryRemoved {
        path: PathBuf,
    },
}

impl Pending {
    /// True for the ops that end before a full disk is probed.
    pub(crate) const fn is_of_cutting(&self) -> bool {
        matches!(self, Self::Truncation | Self::TruncationSynced | Self::NextRemoved { .. })
    }

    /// True for syncs of what the log consists of.
    pub(crate) const fn is_sync(&self) -> bool {
        matches!(
            self,
            Self::Synced { .. }
                | Self::DirectorySynced
                | Self::TruncationSynced
                | Self::IndexTruncationSynced { .. }
                | Self::IndexSynced { .. }
        )
    }
}

/// One of a segment's indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndexKind {
    Offset,
    Time,
}

/// Tokens out, purposes back.
#[derive(Debug)]
pub(crate) struct Wires {
    pub(crate) owner: u32,
    pub(crate) seq: u32,
    pub(crate) pending: Vec<(u32, Pending)>,
}

impl Wires {
    /// A token for an op that is for `pending`.
    pub(crate) fn token(&mut self, pending: Pending) -> Token {
        self.seq = self.seq.wrapping_add(1);
        if self.pending.capacity() == 0 {
            // Of many logs most have one op at a time.
            self.pending.reserve_exact(1);
        }
        self.pending.push((self.seq, pending));
        Token { owner: self.owner, seq: self.seq }
    }

    pub(crate) fn take(&mut self, token: Token) -> Option<Pending> {
        let index = self.pending.iter().position(|(seq, _)| *seq == token.seq)?;
        let (_, pending) = self.pending.swap_remove(index);
        if self.pending.is_empty() && self.pending.capacity() > 1 {
            self.pending = Vec::new();
        }
        Some(pending)
    }

    /// True if an op for which `is_it` holds is under way.
    pub(crate) fn has(&self, is_it: impl Fn(&Pending) -> bool) -> bool {
        self.pending.iter().any(|(_, pending)| is_it(pending))
    }

    /// Ops under way.
    pub(crate) fn count(&self) -> usize {
        self.pending.len()
    }
}

/// A completion's outcome, whatever op it was of.
#[derive(Debug)]
pub(crate) enum Outcome {
    Opened(Result<(millrace_io::FileRef, u64), IoError>),
    Read(Result<bytes::Bytes, IoError>),
    Wrote(Vec<bytes::Bytes>, Result<(), IoError>),
    Done(Result<(), IoError>),
    Listed(Result<Vec<millrace_io::DirEntry>, IoError>),
    Computed(Result<millrace_io::Computed, IoError>),
}

impl Outcome {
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
            | Completion::Accepted { .. }
            | Completion::Received { .. }
            | Completion::Filled { .. }
            | Completion::Sent { .. }
            | Completion::Closed { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => None,
        }
    }

    /// The error, if the op failed for want of descriptors or memory.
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

    pub(crate) fn opened(self) -> Result<(millrace_io::FileRef, u64), IoError> {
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

/// A driver answered an op with another op's completion.
const WRONG_KIND: IoError = IoError { kind: IoErrorKind::Other, errno: 0 };

/// True for want of descriptors or memory.
pub(crate) const fn is_exhausted(error: IoError) -> bool {
    matches!(error.kind, IoErrorKind::Exhausted)
}

/// True for failures that end when somebody frees something.
pub(crate) const fn may_pass(error: IoError) -> bool {
    matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::Exhausted)
}
