//! Decides when a connection is read, which bounds the memory of requests.
//!
//! Two limits apply to clients, and neither applies to nodes:
//!
//! - A connection is read only while its requests without a response are within its credit
//!   (`credit.rs`).
//! - A large frame is received only into reserved memory, which grows as the frame arrives unless
//!   its sender is fast. The reservation ends when the records are written, so it never waits for
//!   replication. A frame that follows a long poll stays in the socket until the poll ends.

use millrace_io::Mono;
use millrace_io::budget::{Budget, Reservation, Waiter};
use millrace_io::slab::Key;
use millrace_net::Connection;

use crate::context::Context;
use crate::metrics::backpressure::Resource;
use crate::network::credit::{NEGLIGIBLE_BYTES, NodeLoad};
use crate::network::{Network, NetworkMessage};

/// A sender that is not known to be fast shows its progress in pieces of this size.
const PIECE_BYTES: usize = 4 << 10;
/// A frame has arrived quickly if it took this time and [`FAST_NS_PER_BYTE`] at most.
const FAST_NS: u64 = 250_000_000;
const FAST_NS_PER_BYTE: u64 = 250;
/// While others wait for its memory, a frame is given this many checks, which are a second apart,
/// for each piece and in total.
const PIECE_CHECKS_MAX: u32 = 10;
const FRAME_CHECKS_MAX: u32 = 600;
/// A new connection that has waited for this long no longer gets a trial, in ms.
const TRIAL_MS: u64 = 5_000;

/// How quickly a connection delivered its previous large frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Speed {
    #[default]
    Unknown,
    /// This is the size of the largest frame that arrived quickly.
    Fast(usize),
    Slow,
}

/// The progress of a connection's large frames.
#[derive(Debug, Default)]
pub(super) struct Sender {
    speed: Speed,
    /// The reservation for which the next frame waits.
    waiting: Option<Reservation>,
    /// When the frame began to wait.
    since: Mono,
    /// When the first part of the incomplete frame was admitted.
    admitted_at: Option<Mono>,
    /// The numbers of checks since the last piece, and since the frame was admitted.
    piece_checks: u32,
    frame_checks: u32,
}

impl Sender {
    pub(super) const fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Stops waiting for memory, because data that was already in flight has completed the frame.
    #[inline]
    pub(super) fn cancel(&mut self) {
        self.waiting = None;
    }

    /// Records a piece of an admitted frame. The last piece comes with the size of the frame.
    pub(super) fn on_piece(&mut self, now: Mono, frame_bytes: Option<usize>) {
        self.piece_checks = 0;
        let Some(bytes) = frame_bytes else { return };

        let took_ns = now.since(self.admitted_at.take().unwrap_or(now));
        self.frame_checks = 0;
        self.speed = match self.speed {
            _ if took_ns > FAST_NS + bytes as u64 * FAST_NS_PER_BYTE => Speed::Slow,
            Speed::Fast(largest) => Speed::Fast(largest.max(bytes)),
            Speed::Unknown | Speed::Slow => Speed::Fast(bytes),
        };
    }

    /// Counts one check of an admitted frame, and returns whether the frame is overdue.
    pub(super) const fn check(&mut self) -> bool {
        self.piece_checks += 1;
        self.frame_checks += 1;
        self.piece_checks > PIECE_CHECKS_MAX || self.frame_checks > FRAME_CHECKS_MAX
    }

    /// Reserves a buffer of `step_bytes` for a part of the frame or one of `bytes` for all of it, or
    /// joins the queue for the latter.
    fn reserve(&mut self, cx: &Context, key: Key, bytes: usize, step_bytes: usize) {
        // A small frame fits in the socket's buffer, so it says little about a much larger one.
        if matches!(self.speed, Speed::Fast(largest) if bytes / 4 > largest) {
            self.speed = Speed::Unknown;
        }

        let budgets = &cx.setup.shared.memory.requests;
        if step_bytes < bytes && !matches!(self.speed, Speed::Fast(_)) {
            // Parts take at most half of the budget, so whole frames can always be completed.
            self.waiting = budgets.slow.try_reserve(step_bytes, budgets.slow.limit() / 2);
            if self.is_waiting() {
                return;
            }
        }

        // The budgets are separate, so that slow senders and huge frames cannot block fast senders.
        let budget = match self.speed {
            _ if bytes > budgets.oversized.limit() => &budgets.oversized,
            Speed::Fast(_) => &budgets.fast,
            Speed::Unknown | Speed::Slow => &budgets.slow,
        };

        let waiter = Waiter { shard: cx.id, key, is_new: self.speed == Speed::Unknown };
        self.waiting = Some(budget.reserve(bytes, Some(waiter)));
        self.since = cx.now.mono;
        self.try_as_fast(cx, key);
    }

    /// Moves a new connection that waits behind slow senders to the budget of fast ones, if a trial
    /// is available. Returns whether it did.
    pub(super) fn try_as_fast(&mut self, cx: &Context, key: Key) -> bool {
        let Some(waiting) = &mut self.waiting else { return false };
        let budgets = &cx.setup.shared.memory.requests;
        let gets_trial = self.speed == Speed::Unknown
            && cx.now.mono < self.since.plus_ms(TRIAL_MS)
            && waiting.bytes() <= budgets.oversized.limit()
            && !waiting.is_granted()
            && budgets.take_trial(cx.now.mono);

        if gets_trial {
            let waiter = Waiter { shard: cx.id, key, is_new: false };
            *waiting = budgets.fast.reserve(waiting.bytes(), Some(waiter));
        }
        gets_trial
    }
}

impl Network {
    /// Pauses or resumes a connection as the limits require, and admits its next large frame.
    ///
    /// The turn must hold no further data for the connection, so this is called for a delivery or
    /// after all completions.
    #[inline]
    pub(super) fn update_receiving(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let was_paused = client.connection.is_paused();
        let mut may_receive = client.throttled_until.is_none() && !client.is_saturated();

        if client.bytes_in_flight() > NEGLIGIBLE_BYTES && !client.is_node {
            let load = NodeLoad::of(cx, self.request_bytes.node_bytes());
            let has_credit = client.credit.admits(cx.now.mono, client.bytes_in_flight(), load);
            if !has_credit && !was_paused && load.exceeds_budget() {
                report_pause(cx, load.resource);
            }
            may_receive &= has_credit;
        }

        // A reservation that has waited is used in any case, or it would be held in vain.
        if let Some(bytes) = client.connection.bytes_to_reserve()
            && (may_receive || client.sender.is_waiting())
        {
            may_receive &= self.admit_frame(cx, key, bytes);
        }

        // The state changes if a paused connection may receive, or a running one may not.
        if may_receive == was_paused {
            self.set_receiving(cx, key, may_receive);
        }
    }

    fn set_receiving(&mut self, cx: &mut Context, key: Key, may_receive: bool) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.socket_buffers.window.set_paused(cx.now.mono, !may_receive);
        if may_receive {
            if client.credit.end_pause(cx.now.mono) {
                report_pause(cx, NodeLoad::of(cx, self.request_bytes.node_bytes()).resource);
            }
            client.drive(key, &mut self.active_tls, &mut cx.ops, |connection, ops| {
                connection.resume(&cx.pool, ops);
            });
        } else {
            client.drive(key, &mut self.active_tls, &mut cx.ops, Connection::pause);
        }
    }

    /// Receives more of a frame that needs a buffer of `bytes`. Returns false if it must wait.
    fn admit_frame(&mut self, cx: &mut Context, key: Key, bytes: usize) -> bool {
        self.watch_for_stalls(cx);
        let Some(client) = self.clients.get_mut(key) else { return false };
        // The request could not start, and would keep its memory from other clients meanwhile.
        if !client.is_node && client.has_long_poll() {
            return false;
        }
        let sender = &mut client.sender;

        // Another node needs no reservation, so it never waits.
        let was_waiting = sender.is_waiting();
        if !was_waiting && !client.is_node {
            sender.reserve(cx, key, bytes, client.connection.bytes_to_continue().unwrap_or(bytes));
        }
        let reservation = sender.waiting.take_if(|waiting| waiting.is_granted());
        client.record_burst(cx);
        if reservation.is_none() && !client.is_node {
            if !was_waiting {
                report_pause(cx, Resource::RequestMemory);
            }
            return false;
        }

        // A sender that is not known to be fast must show its progress piece by piece.
        let piece_bytes =
            if matches!(client.sender.speed, Speed::Fast(_)) { usize::MAX } else { PIECE_BYTES };
        client.sender.admitted_at.get_or_insert(cx.now.mono);
        client.last_active = cx.now.mono;
        client.drive(key, &mut self.active_tls, &mut cx.ops, |connection, ops| {
            connection.admit(reservation, piece_bytes, &cx.pool, ops);
        });
        true
    }
}

/// Counts and logs that a connection is not read for lack of `resource`.
#[cold]
fn report_pause(cx: &mut Context, resource: Resource) {
    cx.counters.connections_paused.add(1);
    cx.report_backpressure(resource);
}

/// Notifies the connections, on any shard, that were granted the memory which this turn released.
/// Returns whether there were any.
#[inline]
pub(crate) fn wake_granted(cx: &mut Context) -> bool {
    let [fast, slow, oversized] = cx.setup.shared.memory.requests.all();
    if !fast.has_wakeups() && !slow.has_wakeups() && !oversized.has_wakeups() {
        return false;
    }

    for waiter in [fast, slow, oversized].map(Budget::take_wakeups).concat() {
        cx.send(waiter.shard, NetworkMessage::Granted(waiter.key));
    }
    true
}
