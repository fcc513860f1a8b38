//! Bounds the kernel's socket buffers, which count against a cgroup v2 limit.
//!
//! Every connection starts with small buffers. One that moves much data gets an eighth of what is
//! left of the budget, so the total stays within it however many connections follow.

use millrace_io::budget::{Budget, Reservation};
use millrace_io::slab::Key;
use millrace_io::{Op, SocketLimit};

use crate::metrics::backpressure::Resource;
use crate::shard::context::Context;
use crate::shard::network::Network;
use crate::shard::network::client::Client;

/// The unsent data that every socket may hold.
pub(super) const SEND_BYTES_MIN: usize = 32 << 10;
/// The initial size of a receive buffer in Linux. The window has been advertised, so it cannot shrink.
const RECEIVE_BYTES_MIN: usize = 128 << 10;
/// A buffer of this size holds an ordinary request or response, and the kernel's overhead.
const BYTES_MAX: usize = 2 << 20;

/// The reservations for a connection's socket buffers.
#[derive(Debug, Default)]
pub(super) struct SocketBuffers {
    send: Option<Reservation>,
    receive: Option<Reservation>,
}

impl Network {
    /// Enlarges the send buffer of a connection that has a large response, if the budget allows it.
    pub(super) fn size_send_buffer(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get_mut(key) else { return };
        if client.socket_buffers.send.is_some() {
            return;
        }

        let budget = &cx.setup.shared.memory.socket_sends;
        let bytes = if client.is_node { BYTES_MAX } else { share_of(budget).min(BYTES_MAX) };
        if bytes <= SEND_BYTES_MIN {
            return cx.report_backpressure(Resource::SocketMemory);
        }

        // A node is not charged. Its empty reservation only marks the buffer as enlarged.
        client.socket_buffers.send = Some(budget.charge(if client.is_node { 0 } else { bytes }));
        limit_unsent(cx, client, bytes);
    }

    /// Decides once how far the receive buffer of a connection that sends much data may grow.
    pub(super) fn size_receive_buffer(&mut self, cx: &mut Context, key: Key) {
        let Some(autotuned_bytes) = cx.setup.shared.memory.autotuned_receive_bytes else { return };
        let Some(client) = self.clients.get_mut(key) else { return };
        if client.socket_buffers.receive.is_some() || client.is_node {
            return;
        }

        let budget = &cx.setup.shared.memory.socket_receives;
        let share = share_of(budget);
        // The budget covers the largest buffer that the kernel would choose, so no limit is needed.
        if share >= autotuned_bytes {
            client.socket_buffers.receive = Some(budget.charge(autotuned_bytes));
            return;
        }

        let extra_bytes = share.min(BYTES_MAX);
        client.socket_buffers.receive = Some(budget.charge(extra_bytes));
        let limit = SocketLimit::Receive(RECEIVE_BYTES_MIN + extra_bytes);
        cx.ops.push(Op::LimitSocket { socket: client.socket(), limit });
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
