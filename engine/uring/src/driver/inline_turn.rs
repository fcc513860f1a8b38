//! A driver takes turns of shards that sleep; `handoff.rs` says why, and what holds.

use millrace_io::{Completion, Mono, Op, ShardId};

use super::{Driver, Shared, Sockets};
use crate::clock;
use crate::handoff::{InlineRunner, Undone};
use crate::mesh::{Envelope, MeshEnd};

impl<M: Send> Driver<M> {
    /// From now on this driver takes the turn of a sleeping shard that it has light mail for, instead of waking it,
    /// and lets others do so for its own shard. All drivers of a mesh are told the same, or none.
    pub fn inline_turn_with(&mut self, inline_turn: InlineRunner<M>) {
        self.inline_turn = Some(inline_turn);
    }

    /// Sees to it that the light mail is read that was published.
    pub(super) fn handle_light_messages(&mut self) {
        while let Some(shard) = self.lightly_requested.pop() {
            let index = usize::from(shard.0);
            if !self.mesh.has_unread(shard) {
                continue;
            }
            // In a crowd it may have given way instead.
            let may_be_away = self.oversubscription.is_some()
                || self.mesh.wakers[index].waker.parking.is_asleep();
            if may_be_away
                && !self.inline_turn(shard)
                && self.mesh.wakers[index].waker.parking.must_wake()
            {
                self.backend.wake(&self.mesh.wakers[index], &self.shared.counters);
            }
        }
    }

    /// Takes the turns that the mail of a sleeping shard asks for. True if it may sleep on.
    fn inline_turn(&mut self, shard: ShardId) -> bool {
        let Self { inline_turn: Some(inline_turn), handoffs, shared, backend, work, .. } = self
        else {
            return false;
        };
        let Some(mut papers) = handoffs[usize::from(shard.0)].try_lock() else { return false };
        let papers = &mut *papers;
        let mut now = clock::now();
        // What is due may be long work, and its thread is waking for it.
        let is_waking = papers.deadline.is_some_and(|at| at <= now.mono);
        let Some(mesh) = papers.mesh.as_mut().filter(|_| !is_waking) else { return false };
        mesh.drain(&mut work.completions, &mut work.connections, &shared.counters);
        let mut deadline = papers.deadline;
        for step in 0..STEPS_MAX {
            if work.completions.is_empty() || !work.ops.is_empty() {
                break;
            }
            if step > 0 {
                now = clock::now();
            }
            shared.counters.stand_in_turns.bump();
            deadline = (inline_turn.step)(shard, now, &mut work.completions, &mut work.ops);
            perform_plain(work, mesh, shared, backend);
        }
        mesh.publish(|inbox| backend.wake(inbox, &shared.counters));
        let is_sooner = deadline.is_some_and(|at| papers.deadline.is_none_or(|set| at < set));
        if work.is_empty() && !is_sooner {
            return true;
        }
        papers.deadline = Some(Mono(0));
        std::mem::swap(work, &mut papers.undone);
        false
    }

    /// Before a sleep until `deadline`: others may stand in.
    pub(super) fn release_handoff(&mut self, deadline: Option<Mono>) {
        let mut papers = self.handoffs[usize::from(self.shard.0)].lock();
        papers.mesh = Some(std::mem::take(&mut self.mesh));
        papers.deadline = deadline;
    }

    /// After it. What others have left undone is done before anything is made of what the kernel has told.
    /// Returns when the shard's next turn is due.
    pub(super) fn reclaim_handoff(&mut self, completions: &mut Vec<Completion<M>>) -> Option<Mono> {
        let mut papers = self.handoffs[usize::from(self.shard.0)].lock();
        self.mesh = papers.mesh.take().expect("a stand-in leaves it where it is");
        if papers.undone.is_empty() {
            return papers.deadline;
        }
        let mut undone = std::mem::replace(&mut papers.undone, Undone::new());
        drop(papers);
        completions.append(&mut undone.completions);
        self.connections.append(&mut undone.connections);
        self.perform_all(&mut undone.ops, completions);
        Some(Mono(0))
    }
}

/// Does the operations that any thread can do at once, up to the first of another kind.
#[expect(clippy::wildcard_enum_match_arm, reason = "the shard's own driver can do any operation")]
fn perform_plain<M: Send>(
    work: &mut Undone<M>,
    mesh: &mut MeshEnd<M>,
    shared: &Shared,
    backend: &Sockets,
) {
    let mut ops = work.ops.drain(..);
    let other = ops.find_map(|op| {
        let completion = match op {
            Op::MessageBatch { to, message_batch } if to != mesh.shard => {
                mesh.post(to, Envelope::MessageBatch(message_batch), &shared.counters);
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
                if !shared.is_cached(file, position, length) {
                    return Some(op);
                }
                Completion::Done { token, result: Ok(()) }
            }
            other => return Some(other),
        };
        work.completions.push(completion);
        None
    });
    if let Some(other) = other {
        let rest = std::iter::once(other).chain(ops).collect();
        work.ops = rest;
    }
}

/// Turns that a stand-in takes in a row: one for the mail, one for the writes, and one for what waited behind those.
const STEPS_MAX: usize = 3;
