//! Holds back the operations on the directory of a frozen log, whichever component issues them.

use std::path::{Path, PathBuf};

use millrace_engine::relocation::rebase;
use millrace_io::Op;

use crate::context::{MessageBatch, TokenOwner};

type Ops = Vec<Op<MessageBatch>>;

#[derive(Debug, Default)]
pub(super) struct HeldOps(Ops);

impl HeldOps {
    /// Takes the operations on `directory` and its files out of `ops`, except those of the move.
    pub(super) fn take_from(&mut self, ops: &mut Ops, directory: &Path) {
        self.0.extend(ops.extract_if(.., |op| {
            paths(op).is_some_and(|(owner, path, _)| {
                owner != TokenOwner::Move.id() && path.starts_with(directory)
            })
        }));
    }

    /// Makes the operations apply to another log directory.
    pub(super) fn redirect(&mut self, from: &Path, to: &Path) {
        for (_, first, second) in self.0.iter_mut().filter_map(paths) {
            for path in second.into_iter().chain([first]) {
                rebase(path, from, to);
            }
        }
    }

    pub(super) fn discard(&mut self, owner: u32) {
        self.0.retain_mut(|op| paths(op).is_none_or(|(op_owner, ..)| op_owner != owner));
    }

    pub(super) fn release(&mut self, ops: &mut Ops) {
        ops.append(&mut self.0);
    }
}

/// Returns the token owner and the paths of an operation that has any.
fn paths(op: &mut Op<MessageBatch>) -> Option<(u32, &mut PathBuf, Option<&mut PathBuf>)> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other operations have no path")]
    match op {
        Op::Open { token, path, .. }
        | Op::ReadWhole { token, path, .. }
        | Op::WriteWhole { token, path, .. }
        | Op::Remove { token, path }
        | Op::Touch { token, path }
        | Op::MakeDir { token, path, .. }
        | Op::SyncDir { token, path }
        | Op::List { token, path, .. } => Some((token.owner, path, None)),
        Op::Rename { token, from, to } => Some((token.owner, from, Some(to))),
        _ => None,
    }
}
