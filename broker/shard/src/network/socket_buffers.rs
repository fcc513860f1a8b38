//! Bounds the kernel's socket buffers, which count against a cgroup v2 limit.
//!
//! Only connections that move much data are counted, and only while they do.
//!
//! - The kernel sizes the receive buffers. A connection's *demand* is one second at the rate of its
//!   credit, which would collect in its buffer if it were paused. While the total exceeds the budget,
//!   the buffers are limited in proportion to it.
//! - A connection that the node holds back gets a small one (`receive_window.rs`).
//! - The kernel also sizes the send buffers, but little data may wait in them for the peer's window.
//!   A connection with large responses gets an eighth of what is left of the budget for that.

use millrace_io::budget::{Budget, Reservation};
use millrace_io::slab::Key;
use millrace_io::{Mono, Op, SocketLimit};

use crate::context::Context;
use crate::metrics::backpressure::Resource;
use crate::network::Network;
use crate::network::client::Client;
use crate::network::credit::UNLIMITED_BYTES_MAX;
use crate::network::receive_window::{LIMIT_BYTES, ReceiveWindow};
use crate::shared::memory::Memory;

/// The unsent data that every socket may hold.
pub(super) const SEND_BYTES_MIN: usize = 32 << 10;
/// The initial size of a receive buffer in Linux. The window has been advertised, so it cannot shrink.
const RECEIVE_BYTES_MIN: usize = 128 << 10;
/// A buffer of this size holds an ordinary request or response, and the kernel's overhead.
const BYTES_MAX: usize = 2 << 20;

/// The largest demand of one connection. It is the usual maximum of `net.ipv4.tcp_rmem`.
const DEMAND_BYTES_MAX: usize = 6 << 20;
/// A client that is active this long after its last large response has read it, in ms.
const SEND_UNUSED_MS: u64 = 5_000;

/// The reservations for a connection's socket buffers.
#[derive(Debug, Default)]
pub(super) struct SocketBuffers {
    send: Option<Reservation>,
    large_response_at: Mono,
    receive: ReceiveBuffer,
    pub(super) window: ReceiveWindow,
}

#[derive(Debug, Default)]
struct ReceiveBuffer {
    /// Whether a burst has arrived since the previous check.
    has_burst: bool,
    /// The demand and the part of it that is granted, beyond the minimum. Both are set while the
    /// connection is busy.
    demand: Option<Reservation>,
    granted: Option<Reservation>,
    /// The size of the buffer, unless the kernel chooses it.
    limit: Option<usize>,
}

impl ReceiveBuffer {
    /// Replaces the demand with the connection's rate. A paused connection cannot show a lower one.
    fn measure(&mut self, memory: &Memory, bytes_per_second: usize, is_paused: bool) {
        let earlier_bytes = self.demand.take().map_or(0, |demand| demand.bytes());
        self.granted = None;

        if std::mem::take(&mut self.has_burst) || is_paused {
            let bytes = bytes_per_second.saturating_sub(RECEIVE_BYTES_MIN).min(demand_max(memory));
            let bytes = if is_paused { bytes.max(earlier_bytes) } else { bytes };
            self.demand = Some(memory.socket_demand.charge(bytes));
        }
    }

    /// Reserves the connection's share of the budget, and keeps the buffer within `window_limit`.
    /// Returns the socket's limit if that changes.
    fn resize(&mut self, memory: &Memory, window_limit: Option<usize>) -> Option<SocketLimit> {
        let demand = self.demand.as_ref()?.bytes();
        let total = memory.socket_demand.used();
        let budget = &memory.socket_receives;
        self.granted = None;

        let mut share = demand;
        let mut budget_limit = None;
        if total > budget.limit() {
            share =
                (demand * budget.limit() / total).min(budget.limit().saturating_sub(budget.used()));
            budget_limit = Some(RECEIVE_BYTES_MIN + share);
        }
        self.granted = Some(budget.charge(share));

        let Some(bytes) = budget_limit.into_iter().chain(window_limit).min() else {
            // A connection that has not filled its small buffer keeps it.
            self.limit.take_if(|_| demand > 0)?;
            return Some(autotuned(memory));
        };
        if self.limit.is_some_and(|limit| !is_worth_resizing(limit, bytes)) {
            return None;
        }
        self.limit = Some(bytes);
        Some(SocketLimit::Receive(bytes))
    }
}

/// A small change is not worth the system calls. A small buffer never shrinks, because its connection may be
/// paused for long. The kernel would drop what the window still allows, and the sender would back off.
const fn is_worth_resizing(from_bytes: usize, to_bytes: usize) -> bool {
    from_bytes.abs_diff(to_bytes) >= to_bytes / 4
        && (to_bytes > from_bytes || from_bytes > LIMIT_BYTES)
}

fn autotuned(memory: &Memory) -> SocketLimit {
    SocketLimit::ReceiveAutotuned(RECEIVE_BYTES_MIN + demand_max(memory))
}

/// Returns the limit of a window, unless the operator has set a size or the kernel could not lift it again.
fn window_limit(cx: &Context, window: &ReceiveWindow) -> Option<usize> {
    let shared = &cx.setup.shared;
    let is_usable = shared.memory.autotuned_receive_bytes.is_some()
        && shared.limits.can_enlarge_receive_buffers.get() == Some(&true);
    if is_usable { window.limit() } else { None }
}

fn demand_max(memory: &Memory) -> usize {
    let autotuned_bytes = memory.autotuned_receive_bytes.unwrap_or(0);
    autotuned_bytes.min(DEMAND_BYTES_MAX).min(memory.socket_receives.limit() / 2)
}

impl Client {
    /// Keeps the receive buffer of a new connection at its initial size, because the first read may
    /// already enlarge it. The first burst gets it the window's limit, if the budget allows that.
    pub(super) fn limit_new_receive_buffer(&mut self, cx: &mut Context) {
        if window_limit(cx, &self.socket_buffers.window).is_some() {
            self.socket_buffers.receive.limit = Some(RECEIVE_BYTES_MIN);
            let limit = SocketLimit::Receive(RECEIVE_BYTES_MIN);
            cx.ops.push(Op::LimitSocket { socket: self.socket(), limit });
        }
    }

    /// Records a delivery that may make the kernel enlarge the receive buffer. Returns whether the
    /// connection has become busy, and so needs [`Network::check_socket_buffers`].
    #[inline]
    pub(super) fn record_burst(&mut self, cx: &mut Context) -> bool {
        let memory = &cx.setup.shared.memory;
        let receive = &mut self.socket_buffers.receive;
        receive.has_burst = true;
        if memory.autotuned_receive_bytes.is_none() {
            return false;
        }
        if self.is_node {
            if receive.limit.take().is_some() {
                let limit = autotuned(memory);
                cx.ops.push(Op::LimitSocket { socket: self.socket(), limit });
            }
            return false;
        }

        let has_become_busy = receive.demand.is_none();
        if has_become_busy {
            // Many connections may start together, so they cannot wait for the first check.
            let bytes = BYTES_MAX.min(demand_max(memory)) / 2;
            receive.demand = Some(memory.socket_demand.charge(bytes));
        }
        // A fast connection must not keep its initial limit until then either.
        if has_become_busy || self.socket_buffers.window.limit().is_some() {
            self.resize_receive_buffer(cx);
        }
        has_become_busy
    }

    #[cold]
    fn resize_receive_buffer(&mut self, cx: &mut Context) {
        let shared = &cx.setup.shared;
        let SocketBuffers { receive, window, .. } = &mut self.socket_buffers;
        let is_node_loaded = shared.limits.requests.bytes() > UNLIMITED_BYTES_MAX;
        window.review(cx.now.mono, self.credit.bytes_per_target(), is_node_loaded);

        if let Some(limit) = receive.resize(&shared.memory, window_limit(cx, window)) {
            cx.ops.push(Op::LimitSocket { socket: self.socket(), limit });
        }
    }

    /// Whether the connection has a large send buffer that is empty and no longer used. A silent
    /// client may have left its response there.
    fn has_unused_send_buffer(&self) -> bool {
        self.socket_buffers.send.is_some()
            && self.last_active > self.socket_buffers.large_response_at.plus_ms(SEND_UNUSED_MS)
            && !self.connection.is_sending()
            && !self.is_node
    }
}

impl Network {
    /// Enlarges the send buffer of a connection that has a large response, if the budget allows it.
    pub(super) fn size_send_buffer(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.socket_buffers.large_response_at = cx.now.mono;
        if client.socket_buffers.send.is_some() {
            return;
        }

        let budget = &cx.setup.shared.memory.socket_sends;
        let bytes = if client.is_node { BYTES_MAX } else { share_of(budget).min(BYTES_MAX) };
        if bytes <= SEND_BYTES_MIN {
            // The next check reclaims the buffers that are no longer used.
            self.watch_for_stalls(cx);
            return cx.report_backpressure(Resource::SocketMemory);
        }

        // A node is not charged. Its empty reservation only marks the buffer as enlarged.
        client.socket_buffers.send = Some(budget.charge(if client.is_node { 0 } else { bytes }));
        limit_unsent(cx, client, bytes);
        if bytes < BYTES_MAX {
            self.watch_for_stalls(cx);
        }
    }

    /// Divides the budgets again by the use since the previous check.
    pub(super) fn check_socket_buffers(&mut self, cx: &mut Context) {
        let holders = self.clients.iter().filter(|(_, client)| {
            client.socket_buffers.receive.demand.is_some() || client.has_unused_send_buffer()
        });
        let holders: Vec<Key> = holders.map(|(key, _)| key).collect();

        for key in &holders {
            let Some(client) = self.clients.get_mut(*key) else { continue };
            if client.has_unused_send_buffer() {
                client.socket_buffers.send = None;
                limit_unsent(cx, client, SEND_BYTES_MIN);
            }
            let receive = &mut client.socket_buffers.receive;
            if receive.demand.is_some() {
                let rate = client.credit.bytes_per_second(cx.now.mono);
                receive.measure(&cx.setup.shared.memory, rate, client.connection.is_paused());
            }
        }

        // The shares depend on the total, so they follow all measurements.
        for key in holders {
            self.watch_for_stalls(cx);
            if let Some(client) = self.clients.get_mut(key) {
                client.resize_receive_buffer(cx);
            }
        }
    }
}

/// Limits what waits for a client in the kernel, and in the TLS layer.
pub(super) fn limit_unsent(cx: &mut Context, client: &mut Client, bytes: usize) {
    cx.ops.push(Op::LimitSocket { socket: client.socket(), limit: SocketLimit::Unsent(bytes) });
    if let Some(channel) = &mut client.tls {
        channel.limit_output(bytes);
    }
}

/// Returns what one connection may take: an eighth of the rest of the budget.
fn share_of(budget: &Budget) -> usize {
    budget.limit().saturating_sub(budget.used()) / 8
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Runs one check, after the first `busy` connections have each delivered 10 MiB.
    fn check(memory: &Memory, buffers: &mut [ReceiveBuffer], busy: usize) -> Vec<SocketLimit> {
        for (index, buffer) in buffers.iter_mut().enumerate() {
            buffer.has_burst = index < busy;
            buffer.measure(memory, 10 * MIB, false);
        }
        buffers.iter_mut().filter_map(|buffer| buffer.resize(memory, None)).collect()
    }

    #[test]
    fn a_small_receive_buffer_grows_only_within_the_budget_and_never_shrinks() {
        let memory =
            Memory { autotuned_receive_bytes: Some(32 * MIB), ..Memory::new(512 * MIB, None, 1) };
        let connect = || {
            let mut buffer = ReceiveBuffer {
                has_burst: true,
                limit: Some(RECEIVE_BYTES_MIN),
                ..ReceiveBuffer::default()
            };
            buffer.measure(&memory, MIB, false);
            buffer
        };
        let mut first = connect();
        let limit = first.resize(&memory, Some(LIMIT_BYTES));
        assert_eq!(limit, Some(SocketLimit::Receive(LIMIT_BYTES)));

        let mut others: Vec<_> = (0..700).map(|_| connect()).collect();

        for buffer in std::iter::once(&mut first).chain(&mut others) {
            assert_eq!(buffer.resize(&memory, Some(LIMIT_BYTES)), None);
        }
    }

    #[test]
    fn receive_buffers_are_limited_only_while_busy_connections_exceed_the_budget() {
        let memory =
            Memory { autotuned_receive_bytes: Some(32 * MIB), ..Memory::new(512 * MIB, None, 1) };
        let mut buffers: Vec<_> = (0..100).map(|_| ReceiveBuffer::default()).collect();
        assert_eq!(check(&memory, &mut buffers, 2), []);

        let equal_share = SocketLimit::Receive(RECEIVE_BYTES_MIN + MIB);
        assert_eq!(check(&memory, &mut buffers, 16), [equal_share; 16]);
        assert_eq!(check(&memory, &mut buffers, 16), []);
        assert_eq!(memory.socket_receives.used(), 16 * MIB);

        let limits = check(&memory, &mut buffers, 1);
        assert!(matches!(limits[..], [SocketLimit::ReceiveAutotuned(_)]), "{limits:?}");
        assert_eq!(check(&memory, &mut buffers, 0), []);
        assert_eq!((memory.socket_receives.used(), memory.socket_demand.used()), (0, 0));
    }
}
