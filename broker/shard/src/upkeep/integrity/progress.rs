//! Stores how far a shard's scrub pass has come, so that the next process continues it.
//!
//! The file is overwritten in place and never synced, and errors are ignored. If it is missing or
//! invalid, the pass only starts from its beginning.

use std::path::PathBuf;

use bytes::{Buf as _, BufMut as _, Bytes};
use millrace_engine::Offset;
use millrace_engine::crc::crc32c;
use millrace_engine::scrub::Boundary;
use millrace_io::{Completion, IoErrorKind, Mono, Op, OpenMode, Token};
use millrace_wire::Uuid;

use crate::context::{Context, MessageBatch, PartitionId, TokenOwner};

/// The interval between writes in milliseconds. A shorter pass writes nothing.
const STORE_INTERVAL_MS: u64 = 1_000;
const FILE_BYTES: u32 = 48;
const TOKEN: Token = TokenOwner::Scrub.token(1);

/// The point up to which a pass has verified the partitions, in the order of their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Progress {
    pub id: PartitionId,
    /// The base offset of the segment that contains `boundary`.
    pub base: Offset,
    pub boundary: Boundary,
}

impl Progress {
    fn encode(self) -> Bytes {
        let mut bytes = Vec::new();
        bytes.put_u128(self.id.topic.0);
        bytes.put_i32(self.id.index);
        bytes.put_i64(self.base.0);
        bytes.put_u64(self.boundary.position);
        bytes.put_i64(self.boundary.offset.0);
        bytes.put_u32(crc32c(&bytes));
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (mut fields, crc) = bytes.split_last_chunk()?;
        if bytes.len() != FILE_BYTES as usize || crc32c(fields) != u32::from_be_bytes(*crc) {
            return None;
        }

        Some(Self {
            id: PartitionId::new(Uuid(fields.get_u128()), fields.get_i32()),
            base: Offset(fields.get_i64()),
            boundary: Boundary { position: fields.get_u64(), offset: Offset(fields.get_i64()) },
        })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unread,
    Reading,
    Idle,
    Writing,
}

/// The progress of the current pass and its file, which has at most one operation in flight.
#[derive(Debug, Default)]
pub(super) struct ProgressFile {
    state: State,
    /// This is `None` between passes.
    current: Option<Progress>,
    may_exist: bool,
    store_at: Option<Mono>,
}

impl ProgressFile {
    pub(super) const fn current(&self) -> Option<Progress> {
        self.current
    }

    /// Returns whether the previous process's progress is known, and starts reading it if not.
    pub(super) fn ensure_read(&mut self, cx: &mut Context) -> bool {
        if self.state == State::Unread
            && let Some(path) = path(cx)
        {
            self.state = State::Reading;
            cx.ops.push(Op::ReadWhole { token: TOKEN, path, length_max: FILE_BYTES });
        }
        matches!(self.state, State::Idle | State::Writing)
    }

    /// Records progress, and stores it if that is due.
    pub(super) fn advance(&mut self, cx: &mut Context, progress: Progress) {
        self.current = Some(progress);
        let next_store = cx.now.mono.plus_ms(STORE_INTERVAL_MS);
        let is_due = cx.now.mono >= *self.store_at.get_or_insert(next_store);

        if is_due
            && self.state == State::Idle
            && let Some(path) = path(cx)
        {
            self.state = State::Writing;
            self.may_exist = true;
            self.store_at = Some(next_store);
            cx.ops.push(Op::Open { token: TOKEN, path, mode: OpenMode::Create });
        }
    }

    pub(super) fn end_pass(&mut self, cx: &mut Context) {
        self.current = None;
        self.store_at = None;
        self.maybe_remove(cx);
    }

    fn maybe_remove(&mut self, cx: &mut Context) {
        let is_obsolete = self.may_exist && self.current.is_none();
        if is_obsolete
            && self.state == State::Idle
            && let Some(path) = path(cx)
        {
            self.state = State::Writing;
            self.may_exist = false;
            cx.ops.push(Op::Remove { token: TOKEN, path });
        }
    }

    /// Handles a completion and returns true, if it belongs to this file.
    pub(super) fn on_completion(
        &mut self,
        cx: &mut Context,
        completion: &Completion<MessageBatch>,
    ) -> bool {
        match (completion, self.current) {
            (Completion::Read { token: TOKEN, result }, _) => {
                self.may_exist =
                    !matches!(result, Err(error) if error.kind == IoErrorKind::NotFound);
                self.current = result.as_deref().ok().and_then(Progress::decode);
            }
            (Completion::Opened { token: TOKEN, result: Ok((file, _)) }, Some(progress)) => {
                let chunks = vec![progress.encode()];
                cx.ops.push(Op::WriteBackground {
                    token: TOKEN,
                    file: file.clone(),
                    position: 0,
                    chunks,
                });
                return true;
            }
            (
                Completion::Opened { token: TOKEN, .. }
                | Completion::Wrote { token: TOKEN, .. }
                | Completion::Done { token: TOKEN, .. },
                _,
            ) => {}
            _ => return false,
        }

        self.state = State::Idle;
        self.maybe_remove(cx);
        true
    }
}

/// Returns the file's path in the first log directory that is online.
fn path(cx: &Context) -> Option<PathBuf> {
    let dir = cx.online_log_dirs().next()?;
    Some(cx.setup.log_dirs[dir].path.join(format!("millrace-scrub-{}.progress", cx.id.0)))
}
