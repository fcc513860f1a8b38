//! What the quorum wants done, and the order that this keeps.
//!
//! ```text
//!  Send  Append  Store ┃ Reply  Send ...      everything up to the first barrier is given out,
//!                      ┃                      the rest when `on_done` says that it is on disk
//! ```
//!
//! So whoever carries actions out as they come cannot let a vote leave before it is stored, or append to a log
//! that is still to be cut.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_replication::BrokerId;

use crate::election::ElectionState;
use crate::message::{Address, Batch, Control, Known, LogEnd, Request, Response};

/// Something for the owner of the log and of the connections to do, at once and in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Store this and sync it, in the place of the last one. A barrier.
    Store(ElectionState),
    /// Cut the log: its end is this offset. A barrier; behind it the owner tells anew what is synced.
    TruncateTo(i64),
    /// The snapshot's pieces are whole. Check them, sync them, begin the log anew behind them. A barrier that
    /// [`crate::Quorum::on_loaded`] ends.
    LoadSnapshot(LogEnd),
    /// Put a piece behind those that are there; at position 0, begin anew.
    KeepPiece {
        /// Which snapshot.
        snapshot: LogEnd,
        /// Where in it.
        position: u64,
        /// The piece.
        bytes: Bytes,
    },
    /// Append a batch of the leader's as it is, and sync it.
    Append(Batch),
    /// Append records of this node's own as one batch, and sync it.
    AppendControls {
        /// The offset that the first of them gets.
        base_offset: i64,
        /// Their epoch.
        epoch: i32,
        /// One record each.
        controls: Vec<Control>,
    },
    /// Ask a node.
    Send {
        /// Names the request in [`crate::Quorum::on_response`] and [`crate::Quorum::on_lost`].
        call: u64,
        /// Whom; `None` if only its address is known.
        to: Option<BrokerId>,
        /// Where.
        address: Address,
        /// What.
        request: Request,
    },
    /// Answer a request.
    Reply {
        /// The one it was given with.
        ticket: u64,
        /// Whom we believe to lead, and what is wrong.
        known: Known,
        /// What was asked for.
        response: Response,
    },
    /// Records below this offset are there for good: they may be believed.
    Committed(i64),
    /// This node leads. It may decide once all below `offset` is committed.
    Lead {
        /// Its epoch.
        epoch: i32,
        /// Behind what other leaders have left.
        offset: i64,
    },
    /// This node does not lead, and whatever it has proposed and not seen committed may be gone.
    Follow {
        /// The epoch that it is in.
        epoch: i32,
        /// Who leads, if somebody does.
        leader: Option<BrokerId>,
    },
    /// End the process: going on would lose what is committed.
    End(String),
}

impl Action {
    const fn is_barrier(&self) -> bool {
        match self {
            Self::Store(_) | Self::TruncateTo(_) | Self::LoadSnapshot(_) => true,
            Self::KeepPiece { .. }
            | Self::Append(_)
            | Self::AppendControls { .. }
            | Self::Send { .. }
            | Self::Reply { .. }
            | Self::Committed(_)
            | Self::Lead { .. }
            | Self::Follow { .. }
            | Self::End(_) => false,
        }
    }
}

/// Actions that are not given out yet.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: VecDeque<Action>,
    /// The barrier that was given out and is not done.
    barrier: Option<Action>,
}

impl Outbox {
    pub(crate) fn push(&mut self, action: Action) {
        self.queue.push_back(action);
    }

    /// The next action, unless it stands behind a barrier.
    pub(crate) fn take(&mut self) -> Option<Action> {
        if self.barrier.is_some() {
            return None;
        }
        let action = self.queue.pop_front()?;
        if action.is_barrier() {
            self.barrier = Some(action.clone());
        }
        Some(action)
    }

    /// The barrier is done.
    pub(crate) fn pass(&mut self) -> Option<Action> {
        self.barrier.take()
    }

    /// Nothing waits.
    pub(crate) fn is_clear(&self) -> bool {
        self.barrier.is_none() && self.queue.is_empty()
    }

    /// Whether the log is about to be cut, or to be begun anew.
    pub(crate) fn changes_log(&self) -> bool {
        let mut all = self.barrier.iter().chain(&self.queue);
        all.any(|action| matches!(action, Action::TruncateTo(_) | Action::LoadSnapshot(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stands_behind_a_barrier_waits_for_it() {
        let mut outbox = Outbox::default();
        for action in [Action::Committed(1), Action::TruncateTo(5), Action::Committed(2)] {
            outbox.push(action);
        }
        assert_eq!(outbox.take(), Some(Action::Committed(1)));
        assert_eq!(outbox.take(), Some(Action::TruncateTo(5)));
        assert_eq!(outbox.take(), None);
        assert!(outbox.changes_log());
        assert_eq!(outbox.pass(), Some(Action::TruncateTo(5)));
        assert_eq!(outbox.take(), Some(Action::Committed(2)));
        assert!(outbox.is_clear());
    }
}
