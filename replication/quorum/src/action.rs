//! The actions that the quorum asks its owner to perform, and their ordering guarantee.
//!
//! ```text
//!  Send  Append  Store ┃ Reply  Send ...   actions are released up to the first barrier;
//!                      ┃                   the rest wait until the barrier is durable
//! ```
//!
//! An owner that executes actions in order therefore cannot send a vote before it is persisted, or
//! append to a log that still has to be truncated.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_replication::BrokerId;

use crate::election::ElectionState;
use crate::message::{Address, Batch, Control, LogEnd, Request, Response, ResponseStatus};

/// An action for the owner of the log and the connections. Actions must be executed immediately and
/// in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Replace the stored election state and fsync it. This action is a barrier.
    Store(ElectionState),
    /// Truncate the log so that it ends at this offset. This action is a barrier, after which the
    /// owner must report the synced offset again.
    TruncateTo(i64),
    /// Verify and fsync the fully received snapshot, and restart the log at its end offset. This
    /// action is a barrier that [`crate::Quorum::on_loaded`] completes.
    LoadSnapshot(LogEnd),
    /// Append a chunk to the snapshot being received. Position 0 starts a new snapshot.
    StoreChunk {
        /// The snapshot's id.
        snapshot: LogEnd,
        /// The chunk's byte position in the snapshot.
        position: u64,
        /// The chunk's contents.
        bytes: Bytes,
    },
    /// Append a batch from the leader unchanged, and fsync it.
    Append(Batch),
    /// Append this node's control records as one batch, and fsync it.
    AppendControls {
        /// The offset of the first record.
        base_offset: i64,
        /// The leader epoch of the batch.
        epoch: i32,
        /// The control records to append.
        controls: Vec<Control>,
    },
    /// Send a request to another node.
    Send {
        /// Identifies the request in [`crate::Quorum::on_response`] and [`crate::Quorum::on_lost`].
        call: u64,
        /// The destination's node id, or `None` if only its address is known.
        to: Option<BrokerId>,
        /// The destination's address.
        address: Address,
        /// The request to send.
        request: Request,
    },
    /// Send the response to a request.
    Reply {
        /// The ticket that was passed in with the request.
        ticket: u64,
        /// The error, if any, and the leader as far as this node knows.
        status: ResponseStatus,
        /// The response body.
        response: Response,
    },
    /// All records below this offset are committed and may be applied.
    Committed(i64),
    /// This node is now the leader. It may make decisions once all records below `offset` are
    /// committed.
    Lead {
        /// The epoch that this node leads.
        epoch: i32,
        /// The end offset of the records from earlier leaders.
        offset: i64,
    },
    /// This node is not the leader. Records that it proposed and has not seen committed may be
    /// lost.
    Follow {
        /// The node's current epoch.
        epoch: i32,
        /// The leader, if one is known.
        leader: Option<BrokerId>,
    },
    /// Terminate the process with this message, because continuing would lose committed records.
    Fatal(String),
}

impl Action {
    /// Whether all later actions must wait until the owner has completed this one.
    const fn is_barrier(&self) -> bool {
        match self {
            Self::Store(_) | Self::TruncateTo(_) | Self::LoadSnapshot(_) => true,
            Self::StoreChunk { .. }
            | Self::Append(_)
            | Self::AppendControls { .. }
            | Self::Send { .. }
            | Self::Reply { .. }
            | Self::Committed(_)
            | Self::Lead { .. }
            | Self::Follow { .. }
            | Self::Fatal(_) => false,
        }
    }
}

/// The queue of actions that have not been released to the owner yet.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: VecDeque<Action>,
    /// The barrier that was released and has not completed.
    barrier: Option<Action>,
}

impl Outbox {
    pub(crate) fn push(&mut self, action: Action) {
        self.queue.push_back(action);
    }

    /// Returns the next action, unless a barrier is in flight.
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

    /// Completes the barrier in flight and returns it.
    pub(crate) fn complete_barrier(&mut self) -> Option<Action> {
        self.barrier.take()
    }

    /// Whether no action is queued and no barrier is in flight.
    pub(crate) fn is_clear(&self) -> bool {
        self.barrier.is_none() && self.queue.is_empty()
    }

    /// Whether a truncation or a snapshot load is queued or in flight.
    pub(crate) fn changes_log(&self) -> bool {
        let mut pending = self.barrier.iter().chain(&self.queue);
        pending.any(|action| matches!(action, Action::TruncateTo(_) | Action::LoadSnapshot(_)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actions_after_a_barrier_wait_for_it() {
        let mut outbox = Outbox::default();
        for action in [Action::Committed(1), Action::TruncateTo(5), Action::Committed(2)] {
            outbox.push(action);
        }

        assert_eq!(outbox.take(), Some(Action::Committed(1)));
        assert_eq!(outbox.take(), Some(Action::TruncateTo(5)));
        assert_eq!(outbox.take(), None);
        assert!(outbox.changes_log());

        assert_eq!(outbox.complete_barrier(), Some(Action::TruncateTo(5)));
        assert_eq!(outbox.take(), Some(Action::Committed(2)));
        assert!(outbox.is_clear());
    }
}
