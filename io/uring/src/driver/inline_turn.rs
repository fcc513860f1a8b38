//! Runs the turns of sleeping shards inline. `handoff.rs` gives the reasons and the invariants.
//!
//! `handoff/model.rs` repeats the order of these steps for loom, and must follow any change to it.

use millrace_io::{Completion, Mono, Op, ShardId};

use super::{ActiveBackend, Driver, Shared};
use crate::clock;
use crate::handoff::{InlineRunner, PendingWork, Reclaimed};
use crate::mesh::{Envelope, MeshEnd, Senders};

impl<M: Send> Driver<M> {
    /// Enables inline turns. The driver then runs a sleeping shard itself instead of waking it for
    /// a light message batch, and other drivers may do the same for this shard. Enable this on all
    /// drivers of a mesh or on none.
    pub fn enable_inline_turns(&mut self, inline_turn: InlineRunner<M>) {
        self.inline_turn = Some(inline_turn);
    }

    /// Ensures that each published light message batch is handled, inline or by waking its target.
    pub(super) fn handle_light_messages(&mut self) {
        while let Some(shard) = self.light_targets.pop() {
            let index = usize::from(shard.0);
            if !self.mesh.has_unread(shard) {
                continue;
            }

            // An oversubscribed shard may have yielded without going to sleep.
            let may_have_handed_off =
                self.is_oversubscribed || self.mesh.wakers[index].waker.parking.is_asleep();
            // The target is woken only if the inline turn was impossible or has left it work.
            if may_have_handed_off
                && !self.inline_turn(shard)
                && self.mesh.wakers[index].waker.parking.must_wake()
            {
                self.backend.wake(&self.mesh.wakers[index], &self.shared.counters);
            }
        }
    }

    /// Handles the messages of a sleeping shard on this thread. Returns whether the shard can stay
    /// asleep.
    fn inline_turn(&mut self, shard: ShardId) -> bool {
        let senders = Senders::of_inline_turn(self.shard, self.is_oversubscribed);
        let Self { inline_turn: Some(inline_turn), handoffs, shared, backend, work, .. } = self
        else {
            return false;
        };
        let Some(mut slot) = handoffs[usize::from(shard.0)].try_lock() else { return false };
        let mut now = clock::now();
        let mut deadline = slot.deadline();
        let Some(mesh) = slot.begin_inline_turn(now.mono) else { return false };

        mesh.drain(senders, &mut work.completions, &mut work.connections, &shared.counters);
        for step in 0..STEPS_MAX {
            // Operations that remain need the shard's own driver, and later ones must follow them.
            if work.completions.is_empty() || !work.ops.is_empty() {
                break;
            }
            if step > 0 {
                now = clock::now();
            }
            shared.counters.stand_in_turns.bump();
            deadline = (inline_turn.step)(shard, now, &mut work.completions, &mut work.ops);
            perform_immediate(work, mesh, shared, backend);
        }

        mesh.publish(|inbox| backend.wake(inbox, &shared.counters));
        slot.end_inline_turn(work, deadline)
    }

    /// Allows other drivers to run this shard while it sleeps until `deadline`.
    pub(super) fn release_handoff(&mut self, deadline: Option<Mono>) {
        self.handoffs[usize::from(self.shard.0)].release(&mut self.mesh, deadline);
    }

    /// Takes the shard back after a sleep, and returns when its next turn is due. Work left by
    /// inline turns is performed before any new kernel event is handled.
    pub(super) fn reclaim_handoff(&mut self, completions: &mut Vec<Completion<M>>) -> Option<Mono> {
        let mut pending = match self.handoffs[usize::from(self.shard.0)].reclaim(&mut self.mesh) {
            Reclaimed::Idle(deadline) => return deadline,
            Reclaimed::Pending(pending) => pending,
        };

        completions.append(&mut pending.completions);
        self.connections.append(&mut pending.connections);
        self.perform_all(&mut pending.ops, completions);
        Some(Mono(0))
    }
}

/// Performs the operations that any thread can complete immediately, and stops at the first other
/// one.
#[expect(clippy::wildcard_enum_match_arm, reason = "the shard's own driver can do any operation")]
fn perform_immediate<M: Send>(
    work: &mut PendingWork<M>,
    mesh: &mut MeshEnd<M>,
    shared: &Shared,
    backend: &ActiveBackend,
) {
    let mut ops = work.ops.drain(..);
    let unsupported = ops.find_map(|op| {
        let completion = match op {
            Op::MessageBatch { to, message_batch } if to != mesh.shard => {
                mesh.send(to, Envelope::MessageBatch(message_batch), &shared.counters);
                return None;
            }
            Op::Write { token, file, position, chunks } => {
                let Some(result) = shared.try_write_inline(backend, &file, position, &chunks)
                else {
                    return Some(Op::Write { token, file, position, chunks });
                };
                Completion::Wrote { token, chunks, result }
            }
            Op::Read { token, ref file, position, length } => {
                let Some(data) = shared.read_cached(file, position, length) else {
                    return Some(op);
                };
                Completion::Read { token, result: Ok(data) }
            }
            Op::Prefetch { token, ref file, position, length } => {
                if shared.needs_prefetch(file, position, length) {
                    return Some(op);
                }
                Completion::Done { token, result: Ok(()) }
            }
            unsupported => return Some(unsupported),
        };
        work.completions.push(completion);
        None
    });

    if let Some(unsupported) = unsupported {
        let rest = std::iter::once(unsupported).chain(ops).collect();
        work.ops = rest;
    }
}

/// The maximum number of consecutive inline turns: one for the messages, one for the writes, and
/// one for the work that waited for those writes.
const STEPS_MAX: usize = 3;
