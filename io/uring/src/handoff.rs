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

#[cfg(all(test, loom))]
mod model;

use std::mem;
use std::sync::PoisonError;

use crossbeam_utils::CachePadded;
use millrace_io::{Completion, Mono, Now, Op, ShardId};

use crate::connection::Connection;
use crate::mesh::MeshEnd;
use crate::sync::{Mutex, MutexGuard};

/// The callbacks that a driver needs to run other shards inline. See
/// [`crate::Driver::enable_inline_turns`].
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
    mesh: Option<MeshEnd<M>>,
    /// When the shard wakes by itself. It is zero if work was left for the shard.
    deadline: Option<Mono>,
    pending: PendingWork<M>,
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

/// What a shard finds in its slot after a sleep.
pub(crate) enum Reclaimed<M> {
    /// No work was left, and the next turn is due at this deadline.
    Idle(Option<Mono>),
    /// An inline turn has left this work, and the next turn is due at once.
    Pending(PendingWork<M>),
}

impl<M> SlotState<M> {
    pub(crate) const fn deadline(&self) -> Option<Mono> {
        self.deadline
    }

    /// Returns the shard's end of the mesh if the shard may run inline.
    #[inline]
    pub(crate) fn begin_inline_turn(&mut self, now: Mono) -> Option<&mut MeshEnd<M>> {
        // An expired timer may start long work, and the shard's own thread is already waking for
        // it. This also keeps a second inline turn from overtaking pending work.
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            return None;
        }
        self.mesh.as_mut()
    }

    /// Takes the `work` that an inline turn has left. Returns whether the shard can stay asleep,
    /// which requires that there is none and that its timer expires by the new `deadline`.
    #[inline]
    pub(crate) fn end_inline_turn(
        &mut self,
        work: &mut PendingWork<M>,
        deadline: Option<Mono>,
    ) -> bool {
        let is_sooner = deadline.is_some_and(|new| self.deadline.is_none_or(|old| new < old));
        if work.is_empty() && !is_sooner {
            return true;
        }

        debug_assert!(self.pending.is_empty(), "an inline turn has overtaken pending work");
        mem::swap(work, &mut self.pending);
        // An expired deadline prevents further inline turns, which would overtake this work.
        self.deadline = Some(Mono(0));
        false
    }
}

impl<M> HandoffSlot<M> {
    pub(crate) fn new() -> Self {
        let slot = SlotState { mesh: None, deadline: None, pending: PendingWork::new() };
        Self(CachePadded::new(Mutex::new(slot)))
    }

    /// Moves `mesh` into the slot, so that other threads may run the shard until `deadline`.
    #[inline]
    pub(crate) fn release(&self, mesh: &mut MeshEnd<M>, deadline: Option<Mono>) {
        let mut slot = self.lock();
        slot.mesh = Some(mem::take(mesh));
        slot.deadline = deadline;
    }

    /// Undoes [`Self::release`], after waiting for an inline turn to finish.
    #[inline]
    pub(crate) fn reclaim(&self, mesh: &mut MeshEnd<M>) -> Reclaimed<M> {
        let mut slot = self.lock();
        *mesh = slot.mesh.take().expect("an inline turn leaves the mesh end in the slot");
        if slot.pending.is_empty() {
            Reclaimed::Idle(slot.deadline)
        } else {
            Reclaimed::Pending(mem::replace(&mut slot.pending, PendingWork::new()))
        }
    }

    /// Locks the slot for the shard's own thread, waiting for an inline turn to finish.
    fn lock(&self) -> MutexGuard<'_, SlotState<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the slot for an inline turn, which never waits.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, SlotState<M>>> {
        self.0.try_lock().ok()
    }
}
