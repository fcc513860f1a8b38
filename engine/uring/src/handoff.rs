//! The hand-off slot, where a sleeping shard leaves its end of the mesh so that another shard can
//! run it inline.
//!
//! Waking a thread and being woken by its response costs more than a small append or read. The
//! sender therefore runs the sleeping shard's turn on its own thread, and then finds the response
//! in its own ring:
//!
//! - The shard puts its mesh end in the slot before it waits in the kernel, and takes it back
//!   afterwards.
//! - The sender queues a message and tries to lock the slot. If the shard is awake or another
//!   sender holds the lock, it uses an ordinary wake-up.
//! - Otherwise the sender runs the turn, performs the direct system calls and sends the responses.
//!   Work that needs the shard's own driver stays in the slot, and the shard is woken.
//!
//! Invariants: only one thread runs a shard at a time. A shard's messages always use its own rings,
//! so they stay in order. Its operations start in the order in which it issued them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crossbeam_utils::CachePadded;
use millrace_io::{Completion, Mono, Now, Op, ShardId};

use crate::connection::Connection;
use crate::mesh::MeshEnd;

/// The callbacks that a driver needs to run other shards inline. See
/// [`crate::Driver::inline_turn_with`].
pub struct InlineRunner<M> {
    /// Returns whether handling a message batch costs less than a wake-up.
    pub is_light: fn(&M) -> bool,
    /// Runs one turn of the given sleeping shard.
    pub step: Box<Step<M>>,
}

/// Runs one turn of a shard: consumes the completions, appends its operations and returns its next
/// deadline.
pub type Step<M> =
    dyn FnMut(ShardId, Now, &mut Vec<Completion<M>>, &mut Vec<Op<M>>) -> Option<Mono>;

impl<M> std::fmt::Debug for InlineRunner<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InlineRunner").finish_non_exhaustive()
    }
}

/// The hand-off slot of one shard.
#[derive(Debug)]
pub(crate) struct HandoffSlot<M>(CachePadded<Mutex<SlotState<M>>>);

/// The contents of a hand-off slot.
#[derive(Debug)]
pub(crate) struct SlotState<M> {
    /// The mesh end is present while the shard sleeps or has yielded.
    pub(crate) mesh: Option<MeshEnd<M>>,
    /// When the shard wakes by itself. It is zero if work was left for the shard.
    pub(crate) deadline: Option<Mono>,
    pub(crate) pending: PendingWork<M>,
}

/// The work that an inline turn has left for the shard's own thread.
#[derive(Debug)]
pub(crate) struct PendingWork<M> {
    pub(crate) ops: Vec<Op<M>>,
    pub(crate) completions: Vec<Completion<M>>,
    pub(crate) connections: Vec<Connection>,
}

impl<M> PendingWork<M> {
    pub(crate) const fn new() -> Self {
        Self { ops: Vec::new(), completions: Vec::new(), connections: Vec::new() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.completions.is_empty() && self.connections.is_empty()
    }
}

impl<M> HandoffSlot<M> {
    pub(crate) const fn new() -> Self {
        let slot = SlotState { mesh: None, deadline: None, pending: PendingWork::new() };
        Self(CachePadded::new(Mutex::new(slot)))
    }

    /// Locks the slot for the shard's own thread, waiting for an inline turn to finish.
    pub(crate) fn lock(&self) -> MutexGuard<'_, SlotState<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the slot for an inline turn, which never waits.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, SlotState<M>>> {
        self.0.try_lock().ok()
    }
}
