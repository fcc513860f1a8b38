//! Where a sleeping shard leaves its end of the mesh, so that whoever sends it a little work can do that work itself.
//!
//! Waking a thread and being woken by its answer costs more than a small append or a read. So the sender *stands in*:
//! it takes the sleeper's turn on its own thread, and finds the answer in its mail.
//!
//! ```text
//!  sleeper   leave ─────────────── waits in the kernel ───────────────────────── take back
//!  sender            post ─▶ try_lock ─▶ mail, step, plain calls, answers ─▶ unlock
//!                               │ awake, or another stands in          │ what takes the sleeper's own driver
//!                               └──────────────▶ its bell ◀────────────┘ stays on the desk
//! ```
//!
//! Invariants: a shard's turns are taken one after the other, by one thread at a time; its mail goes through its own
//! rings, whoever takes the turn, and so keeps its order; its operations begin in the order in which it gave them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crossbeam_utils::CachePadded;
use millrace_io::{Completion, Mono, Now, Op, ShardId};

use crate::connection::Connection;
use crate::mesh::MeshEnd;

/// What a driver has to know in order to stand in for other shards; see [`crate::Driver::inline_turn_with`].
pub struct InlineRunner<M> {
    /// Whether a mail is less work than a wake-up is worth.
    pub is_light: fn(&M) -> bool,
    /// Takes one turn of the named shard, which sleeps meanwhile.
    pub step: Box<Step<M>>,
}

/// One turn of a shard: takes all completions, appends its operations, and tells when the shard wants its next turn.
pub type Step<M> =
    dyn FnMut(ShardId, Now, &mut Vec<Completion<M>>, &mut Vec<Op<M>>) -> Option<Mono>;

impl<M> std::fmt::Debug for InlineRunner<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StandIn").finish_non_exhaustive()
    }
}

/// One shard's desk.
#[derive(Debug)]
pub(crate) struct HandoffSlot<M>(CachePadded<Mutex<Papers<M>>>);

/// What lies on a desk.
#[derive(Debug)]
pub(crate) struct Papers<M> {
    /// There while the shard sleeps, or has given way.
    pub(crate) mesh: Option<MeshEnd<M>>,
    /// When it wakes by itself; at once if it has been left something.
    pub(crate) deadline: Option<Mono>,
    pub(crate) undone: Undone<M>,
}

/// What a stand-in has left for the shard's own thread.
#[derive(Debug)]
pub(crate) struct Undone<M> {
    pub(crate) ops: Vec<Op<M>>,
    pub(crate) completions: Vec<Completion<M>>,
    pub(crate) connections: Vec<Connection>,
}

impl<M> Undone<M> {
    pub(crate) const fn new() -> Self {
        Self { ops: Vec::new(), completions: Vec::new(), connections: Vec::new() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.completions.is_empty() && self.connections.is_empty()
    }
}

impl<M> HandoffSlot<M> {
    pub(crate) const fn new() -> Self {
        let papers = Papers { mesh: None, deadline: None, undone: Undone::new() };
        Self(CachePadded::new(Mutex::new(papers)))
    }

    /// For the shard's own thread: waits until a stand-in has ended its turn.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Papers<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For a stand-in, which never waits.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, Papers<M>>> {
        self.0.try_lock().ok()
    }
}
