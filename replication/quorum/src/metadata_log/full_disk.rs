//! Keeps a voter running on a disk without a free block.
//!
//! A write that finds no space is repeated, so the quorum sees a slow disk and not a failure. The
//! election file is also overwritten in place, because replacing it needs a new block.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_engine::Log;
use millrace_io::{Completion, FileRef, IoError, IoErrorKind, Mono, Op, OpenMode, Token};

/// The delay before a write is repeated, in milliseconds.
const RETRY_MS: u64 = 500;
/// A disk writes this many bytes atomically.
const SECTOR_BYTES: usize = 512;

/// An append to the log that waits for space. The log still counts it as in flight.
#[derive(Debug)]
pub(super) struct ParkedAppend {
    pub(super) retry_at: Mono,
    token: Token,
    file: FileRef,
    position: u64,
    chunks: Vec<Bytes>,
}

impl ParkedAppend {
    /// Returns the append of `log` that `completion` has failed for lack of space, if any.
    pub(super) fn of<M>(now: Mono, log: &Log, completion: &Completion<M>) -> Option<Self> {
        let Completion::Wrote { token, chunks, result: Err(error) } = completion else {
            return None;
        };
        if error.kind != IoErrorKind::NoSpace {
            return None;
        }

        let (file, position) = log.append_target(*token)?;
        let retry_at = now.plus_ms(RETRY_MS);
        Some(Self { retry_at, token: *token, file: file.clone(), position, chunks: chunks.clone() })
    }

    pub(super) fn into_op<M>(self) -> Op<M> {
        let Self { token, file, position, chunks, .. } = self;
        Op::Write { token, file, position, chunks }
    }
}

/// A write of the election file.
#[derive(Debug)]
pub(super) struct ElectionWrite {
    token: Token,
    path: PathBuf,
    content: Bytes,
    step: Step,
}

#[derive(Debug)]
enum Step {
    Replacing,
    Opening,
    /// The file is being extended with spaces. A crash could separate new content from a new
    /// length, so the length changes first.
    Padding(FileRef),
    SyncingPadding(FileRef),
    Overwriting(FileRef),
    Syncing,
    /// Both ways have failed, as they can on a copy-on-write file system.
    Waiting(Mono),
}

impl ElectionWrite {
    pub(super) fn begin<M>(
        token: Token,
        path: PathBuf,
        content: Bytes,
        ops: &mut Vec<Op<M>>,
    ) -> Self {
        let mut write = Self { token, path, content, step: Step::Replacing };
        write.replace(ops);
        write
    }

    fn replace<M>(&mut self, ops: &mut Vec<Op<M>>) {
        self.step = Step::Replacing;
        ops.push(Op::WriteWhole {
            token: self.token,
            path: self.path.clone(),
            content: self.content.clone(),
        });
    }

    pub(super) const fn retry_at(&self) -> Option<Mono> {
        if let Step::Waiting(deadline) = self.step { Some(deadline) } else { None }
    }

    pub(super) fn on_time<M>(&mut self, now: Mono, ops: &mut Vec<Op<M>>) {
        if self.retry_at().is_some_and(|deadline| deadline <= now) {
            self.replace(ops);
        }
    }

    /// Takes the next step. Returns the result once the content is durable or the disk has failed.
    pub(super) fn on_completion<M>(
        &mut self,
        now: Mono,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Result<(), IoError>> {
        // A step that starts no other one leaves the write waiting for its next attempt.
        let step = std::mem::replace(&mut self.step, Step::Waiting(now.plus_ms(RETRY_MS)));
        let (Completion::Done { result, .. } | Completion::Wrote { result, .. }) = completion
        else {
            if let Completion::Opened { result: Ok((file, length)), .. } = completion {
                self.on_opened(file, length, ops);
            }
            return None;
        };

        let token = self.token;
        match (step, result) {
            (Step::Replacing, Err(error)) if error.kind == IoErrorKind::NoSpace => {
                self.step = Step::Opening;
                ops.push(Op::Open { token, path: self.path.clone(), mode: OpenMode::ReadWrite });
            }
            (_, Err(error)) if error.kind == IoErrorKind::NoSpace => {}
            (Step::Replacing | Step::Syncing, Ok(())) | (_, Err(_)) => return Some(result),
            (Step::Padding(file), Ok(())) => {
                self.step = Step::SyncingPadding(file.clone());
                ops.push(Op::Sync { token, file });
            }
            (Step::SyncingPadding(file), Ok(())) => self.overwrite(file, self.content.len(), ops),
            (Step::Overwriting(file), Ok(())) => {
                self.step = Step::Syncing;
                ops.push(Op::Sync { token, file });
            }
            (Step::Opening | Step::Waiting(_), Ok(())) => unreachable!("no write is in flight"),
        }
        None
    }

    fn on_opened<M>(&mut self, file: FileRef, file_bytes: u64, ops: &mut Vec<Op<M>>) {
        let length = usize::try_from(file_bytes).unwrap_or(usize::MAX);
        if length.max(self.content.len()) > SECTOR_BYTES {
            return;
        }
        if length >= self.content.len() {
            return self.overwrite(file, length, ops);
        }

        self.step = Step::Padding(file.clone());
        let chunks = vec![vec![b' '; self.content.len() - length].into()];
        ops.push(Op::Write { token: self.token, file, position: file_bytes, chunks });
    }

    /// Replaces all `length` bytes of the file. JSON allows the trailing spaces.
    fn overwrite<M>(&mut self, file: FileRef, length: usize, ops: &mut Vec<Op<M>>) {
        let mut content = self.content.to_vec();
        content.resize(length, b' ');

        self.step = Step::Overwriting(file.clone());
        ops.push(Op::Write { token: self.token, file, position: 0, chunks: vec![content.into()] });
    }
}
