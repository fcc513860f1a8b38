//! Messages between shards. Each ordered pair of shards has a bounded ring, which is published once
//! per turn.

use std::collections::VecDeque;
use std::sync::Arc;

use millrace_io::{Completion, ShardId};

use crate::connection::Connection;
use crate::counters::Counters;
use crate::spsc;
use crate::waker::Inbox;

/// An item that one shard sends to another.
#[derive(Debug)]
pub(crate) enum Envelope<M> {
    MessageBatch(M),
    /// The connection is boxed, because every slot of every ring is as large as the largest
    /// variant.
    Connection(Box<Connection>),
}

/// The incoming rings that a shard reads. Checking an empty ring can cost a cache miss.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Senders {
    All,
    Only(ShardId),
}

impl Senders {
    /// Returns the rings that `sender` reads in an inline turn of another shard. Every other sender
    /// runs or wakes that shard itself. An oversubscribed one may first wait for a CPU, so its
    /// messages are handled now, and share their writes.
    pub(crate) const fn of_inline_turn(sender: ShardId, is_oversubscribed: bool) -> Self {
        if is_oversubscribed { Self::All } else { Self::Only(sender) }
    }
}

/// One shard's end of the mesh.
#[derive(Debug)]
pub(crate) struct MeshEnd<M> {
    pub(crate) shard: ShardId,
    /// The outgoing rings, indexed by target. This shard's own entry is `None`.
    outboxes: Vec<Option<Outbox<M>>>,
    /// The targets that have unpublished or buffered items, so that a turn need not scan the others.
    pending_targets: Vec<ShardId>,
    /// The incoming rings, indexed by sender. This shard's own entry is `None`.
    inboxes: Vec<Option<spsc::Receiver<Envelope<M>>>>,
    /// The items that the shard has sent to itself.
    loopback: VecDeque<Envelope<M>>,
    /// The inboxes of all shards, used to wake them.
    pub(crate) wakers: Vec<Arc<Inbox>>,
    /// The senders that are waiting for ring space and must be woken.
    to_wake: Vec<ShardId>,
}

#[derive(Debug)]
struct Outbox<M> {
    ring: spsc::Sender<Envelope<M>>,
    /// The items that did not fit in the ring, in order. The queue needs no limit, because the
    /// requests that a shard has received bound what it sends.
    overflow: VecDeque<Envelope<M>>,
    /// Whether an unpublished item requires the target to be woken.
    needs_wakeup: bool,
    /// Whether the target is in [`MeshEnd::pending_targets`].
    is_pending: bool,
}

impl<M: Send> Outbox<M> {
    const fn new(ring: spsc::Sender<Envelope<M>>) -> Self {
        Self { ring, overflow: VecDeque::new(), needs_wakeup: false, is_pending: false }
    }

    /// Publishes the items that fit in the ring. Returns whether a sleeping target must be woken.
    fn publish(&mut self) -> bool {
        self.needs_wakeup |= !self.overflow.is_empty();
        if !self.overflow.is_empty() && self.ring.is_closed() {
            // The target shard has stopped, so nothing waits for these items.
            self.overflow.clear();
        }

        while let Some(envelope) = self.overflow.pop_front() {
            if let Err(envelope) = self.ring.push(envelope) {
                self.overflow.push_front(envelope);
                break;
            }
        }

        self.is_pending = !self.overflow.is_empty();
        let needs_wakeup = std::mem::take(&mut self.needs_wakeup);
        self.ring.publish() && needs_wakeup
    }
}

impl<M> Default for MeshEnd<M> {
    /// Returns an unconnected placeholder.
    fn default() -> Self {
        Self {
            shard: ShardId(0),
            outboxes: Vec::new(),
            pending_targets: Vec::new(),
            inboxes: Vec::new(),
            loopback: VecDeque::new(),
            wakers: Vec::new(),
            to_wake: Vec::new(),
        }
    }
}

impl<M: Send> MeshEnd<M> {
    /// Creates the ends of a full mesh of `wakers.len()` shards.
    pub(crate) fn connect(wakers: &[Arc<Inbox>], capacity: usize) -> Vec<Self> {
        let count = wakers.len();
        let mut ends: Vec<Self> = (0..count)
            .map(|shard| Self {
                shard: ShardId(u16::try_from(shard).expect("shards are counted in 16 bits")),
                outboxes: Vec::new(),
                pending_targets: Vec::new(),
                inboxes: (0..count).map(|_| None).collect(),
                loopback: VecDeque::new(),
                wakers: wakers.to_vec(),
                to_wake: Vec::new(),
            })
            .collect();

        for from in 0..count {
            for to in 0..count {
                if from == to {
                    ends[from].outboxes.push(None);
                    continue;
                }
                let (ring, receiver) = spsc::ring(capacity);
                ends[from].outboxes.push(Some(Outbox::new(ring)));
                ends[to].inboxes[from] = Some(receiver);
            }
        }
        ends
    }

    /// Queues an item. The target sees it after [`Self::publish`].
    pub(crate) fn send(&mut self, to: ShardId, envelope: Envelope<M>, counters: &Counters) {
        self.send_without_wakeup(to, envelope, counters);
        if let Some(outbox) = &mut self.outboxes[usize::from(to.0)] {
            outbox.needs_wakeup = true;
        }
    }

    /// Queues an item without requesting a wake-up. The caller must ensure that a sleeping target
    /// handles it.
    pub(crate) fn send_without_wakeup(
        &mut self,
        to: ShardId,
        envelope: Envelope<M>,
        counters: &Counters,
    ) {
        let outbox = self.outboxes.get_mut(usize::from(to.0));
        let outbox = outbox.unwrap_or_else(|| panic!("there is no shard {}", to.0));
        let Some(outbox) = outbox else {
            self.loopback.push_back(envelope);
            return;
        };

        if !outbox.is_pending {
            outbox.is_pending = true;
            self.pending_targets.push(to);
        }

        counters.mail_posted.bump();
        // An item must not overtake those that are already buffered.
        if !outbox.overflow.is_empty() {
            counters.mail_overflowed.bump();
            outbox.overflow.push_back(envelope);
        } else if let Err(envelope) = outbox.ring.push(envelope) {
            counters.mail_overflowed.bump();
            outbox.overflow.push_back(envelope);
        }
    }

    /// Publishes the queued items and calls `wake` for each sleeping target.
    #[inline]
    pub(crate) fn publish(&mut self, mut wake: impl FnMut(&Inbox)) {
        self.pending_targets.retain(|to| {
            let index = usize::from(to.0);
            let outbox = self.outboxes[index].as_mut().expect("a pending target has a ring");
            let waker = &self.wakers[index];
            if outbox.publish() && waker.waker.parking.must_wake() {
                wake(waker);
            }
            outbox.is_pending
        });

        // These senders found a ring to this shard full, and it has been drained since.
        while let Some(shard) = self.to_wake.pop() {
            let waker = &self.wakers[usize::from(shard.0)];
            if waker.waker.parking.must_wake() {
                wake(waker);
            }
        }
    }

    /// Returns whether there are items to drain, or ring space for buffered items. The shard must
    /// not sleep in either case.
    pub(crate) fn has_more(&mut self) -> bool {
        if self.has_incoming() {
            return true;
        }

        self.pending_targets.iter().any(|to| {
            let outbox = self.outboxes[usize::from(to.0)].as_mut();
            outbox.is_some_and(|outbox| !outbox.overflow.is_empty() && outbox.ring.has_room())
        })
    }

    /// Returns whether there are items to drain.
    #[inline]
    pub(crate) fn has_incoming(&mut self) -> bool {
        !self.loopback.is_empty() || self.inboxes.iter_mut().flatten().any(spsc::Receiver::has_more)
    }

    /// Returns whether `to` has published items that it has not yet consumed.
    pub(crate) fn has_unread(&self, to: ShardId) -> bool {
        self.outboxes[usize::from(to.0)].as_ref().is_some_and(|outbox| !outbox.ring.is_drained())
    }

    /// Returns whether any item is buffered because its target's ring was full.
    pub(crate) fn has_overflow(&self) -> bool {
        self.outboxes.iter().flatten().any(|outbox| !outbox.overflow.is_empty())
    }

    /// Moves received message batches into `completions` and received connections into
    /// `connections`.
    pub(crate) fn drain(
        &mut self,
        senders: Senders,
        completions: &mut Vec<Completion<M>>,
        connections: &mut Vec<Connection>,
        counters: &Counters,
    ) {
        let mut take = |from: ShardId, envelope: Envelope<M>| match envelope {
            Envelope::MessageBatch(message_batch) => {
                completions.push(Completion::MessageBatch { from, message_batch });
            }
            Envelope::Connection(connection) => connections.push(*connection),
        };

        while let Some(envelope) = self.loopback.pop_front() {
            take(self.shard, envelope);
        }

        let (first, inboxes) = match senders {
            Senders::All => (0, self.inboxes.as_mut_slice()),
            Senders::Only(shard) => {
                (shard.0, std::slice::from_mut(&mut self.inboxes[usize::from(shard.0)]))
            }
        };
        for (from, inbox) in (first..).map(ShardId).zip(inboxes) {
            let Some(inbox) = inbox else { continue };
            while let Some(envelope) = inbox.pop() {
                counters.mail_received.bump();
                take(from, envelope);
            }
            if inbox.release() {
                self.to_wake.push(from);
            }
        }
    }
}
