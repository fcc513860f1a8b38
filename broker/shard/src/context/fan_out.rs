//! Follows the `group-commit` appends that a shard sends out in one turn, until all of them have
//! reached a write-ahead log. One fsync can then cover them (`replicas/wal/stragglers.rs`).

use std::sync::{Arc, Weak};

/// A handle that accompanies the appends of one turn. Each is dropped when its append reaches a
/// write-ahead log or no longer needs one, so no error path has to report anything.
#[derive(Clone, Debug, Default)]
pub(crate) struct FanOut(Arc<()>);

/// Observes a [`FanOut`] without keeping it incomplete.
#[derive(Debug)]
pub(crate) struct FanOutProgress(Weak<()>);

impl FanOut {
    /// Gives up this handle, because its append has arrived.
    pub(crate) fn arrive(self) -> FanOutProgress {
        FanOutProgress(Arc::downgrade(&self.0))
    }
}

impl FanOutProgress {
    /// Whether no append of the fan-out is still on its way.
    pub(crate) fn is_complete(&self) -> bool {
        self.0.strong_count() == 0
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.0.ptr_eq(&other.0)
    }
}
