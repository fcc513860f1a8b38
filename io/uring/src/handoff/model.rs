//! A loom model of the inline hand-off: senders race with a shard that is going to sleep.
//!
//! The slot, the rings and the parking flag are the real ones. The model replaces the kernel's
//! wait, and calls them in the order of `Driver::wait` and `Driver::handle_light_messages`. Loom
//! reports a lost request as a deadlock, and two threads that run the shard at once as a data race.

use std::sync::Arc;

use loom::cell::UnsafeCell;
use loom::sync::Notify;
use millrace_io::{Completion, Mono, Op, ShardId, SocketId};

use super::{HandoffSlot, PendingWork, Reclaimed};
use crate::counters::Counters;
use crate::mesh::{Envelope, MeshEnd, Senders};
use crate::waker::Inbox;

const TARGET: ShardId = ShardId(0);
const NOW: Mono = Mono(1);

/// A light message, named by what completes it.
#[derive(Clone, Copy, Debug)]
enum Request {
    /// A turn on any thread.
    Immediate,
    /// An operation that only the shard's own driver can perform.
    Operation,
    /// A timer, which only the shard's own thread can wait for.
    Timer,
}

/// The state of the target shard, which only the hand-off protects.
struct Shard {
    incomplete: usize,
    timers: usize,
}

impl Shard {
    /// Handles the received requests, and returns the next deadline.
    fn step(&mut self, work: &mut PendingWork<Request>) -> Option<Mono> {
        for completion in work.completions.drain(..) {
            let Completion::MessageBatch { message_batch, .. } = completion else {
                panic!("unexpected {completion:?}")
            };
            match message_batch {
                Request::Immediate => self.incomplete -= 1,
                Request::Operation => {
                    work.ops.push(Op::Close { socket: SocketId { slot: 0, generation: 0 } });
                }
                Request::Timer => self.timers += 1,
            }
        }
        (self.timers > 0).then_some(NOW.plus_ms(1))
    }
}

struct Model {
    shard: UnsafeCell<Shard>,
    slot: HandoffSlot<Request>,
    inbox: Arc<Inbox>,
    /// Replaces the shard's eventfd.
    wakeup: Notify,
    is_oversubscribed: bool,
    counters: Counters,
}

impl Model {
    fn with_shard<R>(&self, access: impl FnOnce(&mut Shard) -> R) -> R {
        // SAFETY: loom fails the test before it allows a concurrent access.
        self.shard.with_mut(|shard| access(unsafe { &mut *shard }))
    }

    /// Runs the target shard's own thread until all requests are complete.
    fn run_target(&self, mesh: &mut MeshEnd<Request>) {
        let parking = &self.inbox.waker.parking;
        let mut work = PendingWork::new();
        if self.is_oversubscribed {
            // A shard that yields its CPU hands itself off without parking.
            work = self.hand_off_during(mesh, || ());
        }

        while !self.own_turn(mesh, &mut work) {
            parking.prepare_to_park();
            if mesh.has_more() {
                parking.unpark();
                continue;
            }
            work = self.hand_off_during(mesh, || {
                self.wakeup.wait();
                parking.unpark();
            });
        }
    }

    /// Returns the work that inline turns have left during `wait`.
    fn hand_off_during(
        &self,
        mesh: &mut MeshEnd<Request>,
        wait: impl FnOnce(),
    ) -> PendingWork<Request> {
        self.slot.release(mesh, None);
        wait();
        match self.slot.reclaim(mesh) {
            Reclaimed::Idle(_) => PendingWork::new(),
            Reclaimed::Pending(work) => work,
        }
    }

    /// Completes every request that has arrived. Returns whether none is left.
    fn own_turn(&self, mesh: &mut MeshEnd<Request>, work: &mut PendingWork<Request>) -> bool {
        mesh.drain(Senders::All, &mut work.completions, &mut work.connections, &self.counters);
        self.with_shard(|shard| {
            shard.step(work);
            shard.incomplete -= work.ops.drain(..).count() + std::mem::take(&mut shard.timers);
            shard.incomplete == 0
        })
    }

    /// Sends a light message, and then runs or wakes its target as `handle_light_messages` does.
    fn send(&self, mesh: &mut MeshEnd<Request>, request: Request) {
        mesh.send_without_wakeup(TARGET, Envelope::MessageBatch(request), &self.counters);
        mesh.publish(|_| panic!("publishing a light message wakes its target"));
        if !mesh.has_unread(TARGET) {
            return;
        }

        let parking = &self.inbox.waker.parking;
        let may_have_handed_off = self.is_oversubscribed || parking.is_asleep();
        if may_have_handed_off && !self.inline_turn(mesh.shard) && parking.must_wake() {
            self.wakeup.notify();
        }
    }

    /// Returns whether the target shard can stay asleep.
    fn inline_turn(&self, sender: ShardId) -> bool {
        let Some(mut slot) = self.slot.try_lock() else { return false };
        let Some(mesh) = slot.begin_inline_turn(NOW) else { return false };

        let mut work = PendingWork::new();
        let senders = Senders::of_inline_turn(sender, self.is_oversubscribed);
        mesh.drain(senders, &mut work.completions, &mut work.connections, &self.counters);
        let deadline = self.with_shard(|shard| shard.step(&mut work));
        if self.with_shard(|shard| shard.incomplete == 0) {
            // A real shard would sleep on, but the model has to end.
            self.wakeup.notify();
        }

        slot.end_inline_turn(&mut work, deadline)
    }
}

/// Checks that every request completes, each sent by a thread of its own.
fn check(requests: &[Request], preemptions_max: usize) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound = Some(preemptions_max);

    for is_oversubscribed in [false, true] {
        let requests = requests.to_vec();
        builder.check(move || run(&requests, is_oversubscribed));
    }
}

/// Runs one execution of the model, in which each request comes from a thread of its own.
fn run(requests: &[Request], is_oversubscribed: bool) {
    let inboxes: Vec<_> = (0..=requests.len()).map(|_| Arc::new(Inbox::new().unwrap())).collect();
    let mut meshes = MeshEnd::connect(&inboxes, 1);
    let mut target_mesh = meshes.remove(0);
    let model = Arc::new(Model {
        shard: UnsafeCell::new(Shard { incomplete: requests.len(), timers: 0 }),
        slot: HandoffSlot::new(),
        inbox: Arc::clone(&inboxes[0]),
        wakeup: Notify::new(),
        is_oversubscribed,
        counters: Counters::default(),
    });

    let mut senders = Vec::new();
    for (mut mesh, &request) in meshes.into_iter().zip(requests) {
        let model = Arc::clone(&model);
        senders.push(loom::thread::spawn(move || {
            model.send(&mut mesh, request);
            // Dropping the mesh end here would publish its ring a second time.
            mesh
        }));
    }

    model.run_target(&mut target_mesh);
    for sender in senders {
        sender.join().unwrap();
    }
}

#[test]
fn light_message_completes_inline_or_wakes_its_target() {
    for request in [Request::Immediate, Request::Operation, Request::Timer] {
        check(&[request], 3);
    }
}

#[test]
fn competing_senders_lose_neither_messages_nor_pending_work() {
    check(&[Request::Immediate, Request::Immediate], 2);
    check(&[Request::Operation, Request::Timer], 2);
}
