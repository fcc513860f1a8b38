//! Takes new connections from the driver to the acceptor, and from there to their shards.

use std::net::SocketAddr;

use millrace_io::slab::Key;
use millrace_io::{ListenerId, Mono, ShardId, SocketId};

use crate::context::Context;
use crate::metrics::backpressure::Resource;
use crate::network::acceptor::{Acceptor, may_be_node};
use crate::network::limiter::{Arrival, ConnectionId};
use crate::network::{Network, NetworkMessage, Timer};

impl Network {
    /// Handles a connection that shard 0 has accepted, or that it has handed over to this shard.
    pub(crate) fn on_accepted(
        &mut self,
        cx: &mut Context,
        socket: SocketId,
        listener: ListenerId,
        peer: SocketAddr,
        local: SocketAddr,
    ) {
        let arrival = Arrival { socket, listener, peer, local };
        // Only shard 0 has the acceptor, and it has already applied the limits to this connection.
        if self.acceptor.is_none() {
            return self.add_client(cx, arrival);
        }

        // A client that exceeds the rate of its address is held for a while and then closed.
        let throttle_ms = self.connection_throttle_ms(cx, peer);
        if throttle_ms > 0 && !may_be_node(cx, &arrival) {
            cx.report_backpressure(Resource::Connections);
            return self.hold_socket(cx, socket, throttle_ms);
        }
        self.acceptor().arrive(cx, arrival, throttle_ms > 0);
        self.run_acceptor(cx);
    }

    /// Applies the current connection limits.
    pub(crate) fn update_limiter(&mut self, cx: &Context) {
        if let Some(acceptor) = &mut self.acceptor
            && acceptor.update_limits(cx)
        {
            let at_once = Some(Mono(0));
            self.deadlines.reset(&mut self.limiter_deadline, at_once, Timer::ConnectionLimiter);
        }
    }

    pub(super) fn on_limiter_due(&mut self, cx: &mut Context) {
        self.limiter_deadline = None;
        self.run_acceptor(cx);
    }

    /// Requests that shard 0 exempt a node's connection from the connection limits.
    pub(super) fn exempt_connection(&self, cx: &mut Context, key: Key) {
        // A forwarded request has no connection of its own.
        if let Some(client) = self.clients.get(key).filter(|client| client.envelope.is_none()) {
            cx.send(ShardId(0), NetworkMessage::IsNode(client.connection_id()));
        }
    }

    pub(super) fn on_node_connection(&mut self, cx: &mut Context, id: ConnectionId) {
        self.acceptor().on_node(cx, id);
        self.run_acceptor(cx);
    }

    /// Notifies shard 0 that a connection of this shard has closed.
    pub(super) fn report_gone(&mut self, cx: &mut Context, id: ConnectionId) {
        self.end_screening(id);
        self.count_connections(cx);
        cx.send(ShardId(0), NetworkMessage::Gone(id));
    }

    pub(super) fn on_gone(&mut self, cx: &mut Context, from: ShardId, id: ConnectionId) {
        self.acceptor().on_gone(cx, from, id);
        self.run_acceptor(cx);
    }

    /// Updates the gauge of open connections, which omits those that are being screened.
    pub(super) fn count_connections(&self, cx: &Context) {
        cx.counters.connections.set((self.clients.len() - self.screenings.len()) as u64);
    }

    pub(super) const fn acceptor(&mut self) -> &mut Acceptor {
        self.acceptor.as_mut().expect("only shard 0 admits connections")
    }

    /// Admits the waiting connections that the limits allow, takes those that were assigned to
    /// shard 0, and schedules the next attempt.
    fn run_acceptor(&mut self, cx: &mut Context) {
        self.acceptor().admit_waiting(cx);
        while let Some(arrival) = self.acceptor().next_own() {
            self.add_client(cx, arrival);
        }

        let deadline = self.acceptor().deadline();
        self.deadlines.reset(&mut self.limiter_deadline, deadline, Timer::ConnectionLimiter);
    }
}
