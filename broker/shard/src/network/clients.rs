//! Client connections: queueing their requests, sending responses and closing.
//!
//! A request may outlive its connection, so operations ignore the key of a closed connection.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::spare::Spare as _;
use millrace_io::{CloseReason, Mono, Op, PooledBuffer, SocketId};
use millrace_logging::target;
use millrace_net::{Connection, ErrorCode, FrameError, ReplySlot};
use millrace_replication::BrokerId;
use millrace_wire::Uuid;
use tracing::{debug, warn};

use crate::context::{Context, Rejection};
use crate::metrics::counters::Stage;
use crate::network::audit::AuditKind;
use crate::network::client::{Busy, Client, Held};
use crate::network::limiter::Arrival;
use crate::network::login::Login;
use crate::network::merge_pacing::{MergePacing, UnmergedWrite};
use crate::network::socket_buffers::{SEND_BYTES_MIN, limit_unsent};
use crate::network::tls::new_tls_channel;
use crate::network::{Network, NetworkEvent, ReplyTo, Timer};

/// The number of scans for idle connections per idle timeout.
const IDLE_SCANS: u64 = 10;
/// The longest time that a ready response is held back for others on its connection, in ms.
const HELD_MS_MAX: u64 = 10;
/// A client that delivers this much at once may make the kernel enlarge its receive buffer.
const BURST_BYTES: usize = 4 << 10;

impl Network {
    /// Registers a connection that was assigned to this shard.
    pub(super) fn add_client(&mut self, cx: &mut Context, arrival: Arrival) {
        let Arrival { socket, listener, .. } = arrival;
        if self.clients.is_full() || cx.is_stopping() {
            cx.ops.push(Op::Close { socket });
            self.report_gone(cx, arrival.id());
            return;
        }
        let Ok(channel) = new_tls_channel(cx, socket, listener) else {
            cx.ops.push(Op::Close { socket });
            self.report_gone(cx, arrival.id());
            return;
        };

        let sasl = self.logins.config(listener.0);
        // The SASL limit on the size of a frame applies until the client has logged in.
        let frame_bytes_max =
            sasl.map_or(cx.setup.limits.request_bytes_max, |config| config.frame_bytes_max);
        let login = sasl.map(|_| Box::<Login>::default());
        let connection = Connection::new(socket, frame_bytes_max).metered();
        let principal = self.anonymous.clone();
        let mut client = Client::new(connection, listener.0, arrival.id(), principal, cx.now.mono);
        client.login = login;
        client.tls = channel;
        debug!(target: target::NETWORK, peer = %client.peer, local = %client.local, "accepted a connection");

        let key = self.clients.insert(client);
        let slot = socket.slot as usize;
        if self.sockets.len() <= slot {
            self.sockets.resize(slot + 1, None);
        }
        self.sockets[slot] = Some(key);

        self.begin_screening(cx, arrival.id(), key);
        self.count_connections(cx);
        if cx.is_serving() || self.accepts_nodes {
            self.start_client(cx, key);
        }
    }

    /// Starts reading connections during startup, so that other nodes can form the cluster. Client
    /// requests wait until the shard is serving.
    pub(crate) fn open_listeners(&mut self, cx: &mut Context) {
        if !cx.is_serving() && !cx.is_stopping() && !self.accepts_nodes {
            self.accepts_nodes = true;
            self.start_waiting_clients(cx);
        }
    }

    fn start_waiting_clients(&mut self, cx: &mut Context) {
        let keys: Vec<Key> = self.clients.iter().map(|(key, _)| key).collect();
        for key in keys {
            self.start_client(cx, key);
        }
    }

    /// Starts reading a connection. Connections accepted during startup wait for this call.
    fn start_client(&mut self, cx: &mut Context, key: Key) {
        if let Some(client) = self.clients.get_mut(key) {
            limit_unsent(cx, client, SEND_BYTES_MIN);
            client.limit_new_receive_buffer(cx);
            client.drive(key, &mut self.active_tls, &mut cx.ops, Connection::start);
            if client.tls.is_some() || client.login.is_some() {
                self.expect_handshake(cx, key);
            }
        }
    }

    /// Starts reading all waiting connections once the broker is ready.
    pub(crate) fn start_all_clients(&mut self, cx: &mut Context) {
        // If the listeners were opened early for other nodes, the connections are already read.
        if !self.accepts_nodes {
            self.start_waiting_clients(cx);
        }

        if let Some(idle_ms) = cx.setup.limits.connections_max_idle_ms {
            let next = cx.now.mono.plus_ms((idle_ms / IDLE_SCANS).max(1));
            self.deadlines.add(next, Timer::IdleClients);
        }
    }

    /// Returns the client that has this socket, and not a later socket in the same slot.
    #[inline]
    pub(super) fn client_of(&self, socket: SocketId) -> Option<Key> {
        let key = (*self.sockets.get(socket.slot as usize)?)?;
        let client = self.clients.get(key)?;
        (client.socket() == socket).then_some(key)
    }

    pub(crate) fn on_received(&mut self, cx: &mut Context, socket: SocketId, data: Bytes) {
        let Some(key) = self.client_of(socket) else {
            return self.on_peer_received(cx, socket, data);
        };
        if let Some(channel) = self.clients.get_mut(key).and_then(|client| client.tls.as_mut()) {
            channel.on_received(&data, &cx.pool);
            self.active_tls.push(key);
            return;
        }
        self.on_plaintext(cx, key, data);
    }

    /// Handles plaintext bytes received from a client.
    pub(super) fn on_plaintext(&mut self, cx: &mut Context, key: Key, data: Bytes) {
        // The bytes of a connection that exceeds a limit are kept until it may be served.
        if !self.screenings.is_empty() && self.screen(cx, key, &data) {
            return;
        }
        if let Some(client) = self.clients.get_mut(key)
            && (data.len() >= BURST_BYTES || client.socket_buffers.window.is_filled_by(data.len()))
            && client.record_burst(cx)
        {
            self.watch_for_stalls(cx);
        }

        let Some(client) = self.clients.get_mut(key) else { return };
        let mut frames = std::mem::take(&mut self.frames);
        let result = client.drive(key, &mut self.active_tls, &mut cx.ops, |connection, ops| {
            connection.on_received(data, &cx.pool, &mut frames, ops)
        });
        self.enqueue_frames(cx, key, frames, result);
    }

    pub(crate) fn on_filled(&mut self, cx: &mut Context, socket: SocketId, buffer: PooledBuffer) {
        let Some(key) = self.client_of(socket) else {
            return self.on_peer_filled(cx, socket, buffer);
        };
        if let Some(channel) = self.clients.get_mut(key).and_then(|client| client.tls.as_mut()) {
            channel.on_filled(buffer, &cx.pool);
            self.active_tls.push(key);
            return;
        }
        self.on_plaintext_filled(cx, key, buffer);
    }

    /// Handles a connection's receive buffer that has been filled with plaintext.
    pub(super) fn on_plaintext_filled(&mut self, cx: &mut Context, key: Key, buffer: PooledBuffer) {
        let Some(client) = self.clients.get_mut(key) else { return };
        let mut frames = std::mem::take(&mut self.frames);
        let result = client.drive(key, &mut self.active_tls, &mut cx.ops, |connection, ops| {
            connection.on_filled(buffer, &cx.pool, &mut frames, ops)
        });
        client.sender.on_piece(cx.now.mono, frames.first().map(Bytes::len));
        self.enqueue_frames(cx, key, frames, result);
    }

    /// Queues the received frames. A framing error closes the connection immediately.
    fn enqueue_frames(
        &mut self,
        cx: &mut Context,
        key: Key,
        mut frames: Vec<Bytes>,
        result: Result<(), FrameError>,
    ) {
        let Some(client) = self.clients.get_mut(key) else { return };
        if let Err(error) = result {
            cx.counters.frames_refused.add(1);
            let listener = &cx.setup.listeners[usize::from(client.listener)].name;
            if let Some(omitted) = self.audit.admit(cx.now.mono, AuditKind::Refusal) {
                warn!(
                    target: target::NETWORK,
                    listener,
                    peer = %client.peer,
                    omitted,
                    "closing a connection that sent an invalid request: {error}"
                );
            }

            // The API is unknown, but only a Produce request of a Kafka client gets that large.
            if let (FrameError::TooLarge { .. }, Some(client_id)) = (error, client.client_id()) {
                cx.report_rejection(Rejection {
                    topic: "",
                    sender: Some((client_id, client.peer.ip())),
                    error: ErrorCode::MessageTooLarge,
                    cause: &error.to_string(),
                });
            }
            self.close_client(cx, key);
            return;
        }

        client.last_active = cx.now.mono;
        if !frames.is_empty() {
            // A frame is complete, so any wait for memory to receive it ends.
            client.sender.cancel();
            self.runnable.push_back(key);
            // A follower ends its long poll by sending another request.
            if client.is_node
                && let Busy::Exclusive(Some(request)) = client.busy
            {
                self.events.push_back(NetworkEvent::Expired(request));
            }
        }
        for frame in frames.drain(..) {
            self.request_bytes.add(frame.len());
            client.enqueue(cx.now.mono, frame);
        }

        frames.release_spare();
        self.frames = frames;
        self.update_receiving(cx, key);
    }

    /// Records the client id of a request that starts, and reserves the slot of its response.
    #[inline]
    pub(crate) fn begin_request(
        &mut self,
        key: Key,
        client_id: Option<&[u8]>,
        owes_reply: bool,
    ) -> Option<ReplySlot> {
        let client = self.clients.get_mut(key)?;
        client.set_client_id(client_id);
        if owes_reply { Some(client.connection.expect_reply()) } else { None }
    }

    /// Links a parked request to its connection, for [`NetworkEvent::Abandoned`] and
    /// [`NetworkEvent::Expired`]. Overlapping Produce requests are not linked.
    #[inline]
    pub(crate) fn attach_request(&mut self, key: Key, request: Key) {
        if let Some(client) = self.clients.get_mut(key)
            && client.busy == Busy::Exclusive(None)
        {
            client.busy = Busy::Exclusive(Some(request));
            if client.has_unstarted() && client.is_node {
                self.events.push_back(NetworkEvent::Expired(request));
            }
        }
    }

    /// Links a broker to the connection of its heartbeats, for [`NetworkEvent::BrokerGone`].
    pub(crate) fn attach_broker(&mut self, key: Key, broker: BrokerId) {
        if let Some(client) = self.clients.get_mut(key) {
            client.heartbeat_broker = Some(broker);
        }
    }

    /// Records that a connection opens a share session, for [`NetworkEvent::ShareClientGone`].
    /// Returns false if it has already closed.
    pub(crate) fn attach_share_session(&mut self, key: Key) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return false };
        client.has_share_session = true;
        true
    }

    /// Links the state of a completed fetch to its connection, for [`NetworkEvent::Abandoned`].
    /// Returns false if the connection has closed, or already has such state.
    pub(crate) fn keep_fetch(&mut self, key: Key, request: Key) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return false };
        *client.kept_fetch.get_or_insert(request) == request
    }

    pub(crate) fn take_kept_fetch(&mut self, key: Key) -> Option<Key> {
        self.clients.get_mut(key)?.kept_fetch.take()
    }

    /// Records a valid ApiVersions request, with the name and version of the client's software.
    pub(crate) fn record_greeting(&mut self, key: Key, name: String, version: String) {
        let Some(client) = self.clients.get_mut(key) else { return };
        client.software = Some((name, version));
        if let Some(login) = &mut client.login {
            login.on_greeted();
        }
    }

    /// Releases a completed request's memory budget and lets the requests queued after it run.
    #[inline]
    pub(crate) fn finish_request(&mut self, key: Key, frame_bytes: usize) {
        self.request_bytes.remove(frame_bytes);
        if let Some(client) = self.clients.get_mut(key) {
            client.finish(frame_bytes);
            if client.has_unstarted() {
                self.runnable.push_back(key);
            }
            if self.flushable.last() != Some(&key) {
                self.flushable.push(key);
            }
        }
    }

    /// Starts no further request of a connection until [`Self::resume_requests`].
    pub(crate) fn suspend_requests(&mut self, key: Key) {
        if let Some(client) = self.clients.get_mut(key) {
            client.is_suspended = true;
        }
    }

    pub(crate) fn resume_requests(&mut self, key: Key) {
        if let Some(client) = self.clients.get_mut(key) {
            client.is_suspended = false;
            self.runnable.push_back(key);
        }
    }

    /// Records that a running request has a batch to merge. Returns its connection's pacing.
    pub(crate) fn record_merge(
        &mut self,
        cx: &Context,
        to: &ReplyTo,
        records: u64,
        window_ms: u64,
    ) -> Option<&MergePacing> {
        let client = self.clients.get_mut(to.client)?;
        let has_other_requests = client.bytes_in_flight() > to.frame_bytes;

        let pacing =
            client.merge_pacing.get_or_insert_with(|| Box::new(MergePacing::new(cx.now.mono)));
        pacing.is_pipelined |= has_other_requests;
        pacing.on_batch(cx.now.mono, client.send_began, records, window_ms);
        Some(pacing)
    }

    /// Records that a merge window has delayed a response.
    pub(crate) fn record_held(&mut self, key: Key, held_ns: u64) {
        if let Some(Client { merge_pacing: Some(pacing), .. }) = self.clients.get_mut(key) {
            pacing.on_held(held_ns);
        }
    }

    /// Records that a connection awaits a response from a topic without merging.
    #[inline]
    pub(crate) fn record_unmerged(&mut self, key: Key, topic: Uuid, now: Mono) {
        if let Some(client) = self.clients.get_mut(key) {
            let follows_merging = client.merge_pacing.is_some();
            client.unmerged_write = Some(UnmergedWrite::new(topic, now, follows_merging));
        }
    }

    /// Sends the ready responses of every connection that has new ones.
    pub(crate) fn flush_clients(&mut self, cx: &mut Context) {
        let mut flushable = std::mem::take(&mut self.flushable);
        for key in flushable.drain(..) {
            let Some(client) = self.clients.get_mut(key) else { continue };
            // Responses may wait briefly for Produce requests on other shards, to share one send.
            let held = if cx.setup.shards > 1 { client.hold() } else { Held::No };
            match held {
                Held::No => {}
                Held::Continuing => continue,
                Held::Started => {
                    if self.held.is_empty() {
                        self.deadlines.add(cx.now.mono.plus_ms(HELD_MS_MAX), Timer::HeldReplies);
                    }
                    self.held.push(key);
                    continue;
                }
            }

            let has_begun_send =
                client.drive(key, &mut self.active_tls, &mut cx.ops, Connection::flush);
            if has_begun_send {
                client.send_began = cx.now.mono;
            }
            let drained = !client.connection.is_sending() && client.connection.in_flight() == 0;
            // A connection whose peer has closed its end was kept only for its Produce requests.
            if client.closing && drained || client.is_at_eof && !client.has_unstarted_produce() {
                self.close_client(cx, key);
                continue;
            }

            let is_paused = client.connection.is_paused();
            // Responses to other nodes do not count against the memory budget.
            let unsent_bytes = if client.is_node { 0 } else { client.connection.unsent_bytes() };
            let holds_memory = client.unsent.update(&cx.setup.shared.memory, unsent_bytes);
            if holds_memory {
                self.watch_for_stalls(cx);
            }
            if is_paused {
                self.update_receiving(cx, key);
            }
        }
        self.flushable = flushable;
    }

    /// Releases the held responses after a timeout, because one shard may be slower than the
    /// others.
    pub(super) fn release_held_replies(&mut self) {
        for key in self.held.drain(..) {
            if let Some(client) = self.clients.get_mut(key) {
                client.release_hold();
                self.flushable.push(key);
            }
        }
    }

    /// Handles a completed send: to a client, of a TLS close notification, or to another node.
    pub(crate) fn on_sent(&mut self, cx: &mut Context, socket: SocketId) {
        let Some(key) = self.client_of(socket) else {
            if !self.end_tls_shutdown(cx, socket) {
                self.on_peer_sent(cx, socket);
            }
            return;
        };
        if let Some(channel) = self.clients.get_mut(key).and_then(|client| client.tls.as_mut()) {
            channel.on_sent();
            self.active_tls.push(key);
            return;
        }
        self.on_client_sent(cx, key);
    }

    /// Handles the completion of a send to a client.
    pub(super) fn on_client_sent(&mut self, cx: &Context, key: Key) {
        if let Some(client) = self.clients.get_mut(key) {
            client.connection.on_sent();
            client.unsent.update(&cx.setup.shared.memory, client.connection.unsent_bytes());
            let send_ns = cx.now.mono.since(client.send_began);
            cx.counters.stage(Stage::Send).observe(send_ns);
            client.last_active = cx.now.mono;

            if client.may_need_flush() {
                self.flushable.push(key);
            }
            // Requests that were blocked by unsent responses may now run.
            if client.has_unstarted() {
                self.runnable.push_back(key);
            }
        }
    }

    pub(crate) fn on_closed(&mut self, cx: &mut Context, socket: SocketId, reason: CloseReason) {
        if let Some(key) = self.client_of(socket) {
            // The connection stays until its queued Produce requests have started.
            if reason == CloseReason::Eof && self.linger(key) {
                return;
            }
            if let Some(client) = self.clients.get_mut(key) {
                if client.tls.as_mut().is_some_and(|channel| channel.on_socket_closed()) {
                    return self.active_tls.push(key);
                }
                // The peer is gone, so no TLS close notification is sent.
                client.tls = None;
            }
            self.close_client(cx, key);
        } else if self.end_tls_shutdown(cx, socket) {
            // The peer closed the socket before the TLS close notification was sent.
        } else if self.acceptor.as_mut().is_some_and(|acceptor| acceptor.forget(socket)) {
            // The connection was still waiting for admission.
            cx.ops.push(Op::Close { socket });
        } else {
            self.on_peer_closed(cx, socket);
        }
    }

    /// Keeps a connection whose peer has closed its end until its Produce requests have started,
    /// because a producer with `acks=0` does not wait for them. Returns whether there are any.
    pub(super) fn linger(&mut self, key: Key) -> bool {
        let Some(client) = self.clients.get_mut(key) else { return false };
        client.is_at_eof = client.has_unstarted_produce();
        client.is_at_eof
    }

    /// Closes a connection after its outstanding responses are sent. No further request starts.
    pub(crate) fn close_client_after_replies(&mut self, key: Key) {
        if let Some(client) = self.clients.get_mut(key) {
            client.closing = true;
            self.flushable.push(key);
        }
    }

    /// Closes a connection immediately. A long-polling fetch is cancelled; any other request runs
    /// to completion and its response is discarded.
    pub(crate) fn close_client(&mut self, cx: &mut Context, key: Key) {
        let Some(mut client) = self.clients.remove(key) else { return };
        if client.envelope.is_some() {
            // A forwarded request has no socket and does not count as a connection.
            return;
        }

        debug!(target: target::NETWORK, peer = %client.peer, user = %client.principal, client_id = client.client_id(), "closed a connection");

        if client.has_share_session {
            self.events.push_back(NetworkEvent::ShareClientGone(key));
        }
        if let Some(broker) = client.heartbeat_broker {
            self.events.push_back(NetworkEvent::BrokerGone(broker, key));
        }

        let socket = client.socket();
        self.sockets[socket.slot as usize] = None;
        match client.tls.take().and_then(|channel| channel.close()) {
            Some(records) => self.begin_tls_shutdown(cx, socket, records),
            None => cx.ops.push(Op::Close { socket }),
        }

        self.request_bytes.remove(client.unstarted_bytes());
        if let Busy::Exclusive(Some(request)) = client.busy {
            self.events.push_back(NetworkEvent::Abandoned(request));
        }
        self.events.extend(client.kept_fetch.map(NetworkEvent::Abandoned));
        self.report_gone(cx, client.connection_id());
    }

    /// Publishes the clients of which a request has arrived only in part, although the shard is
    /// ready for the rest. A client for which that is nearly always so is limited by the network.
    pub(super) fn sample_receiving(&self, cx: &Context) {
        let receiving = self.clients.iter().filter(|(_, client)| {
            let has_partial_record = client.tls.as_ref().is_some_and(|tls| tls.has_partial_input());
            !client.connection.is_paused()
                && (client.connection.has_partial_frame() || has_partial_record)
        });

        let peers = receiving.map(|(_, client)| client.peer).collect();
        // A sample that a reader keeps from being published is not needed later.
        cx.counters.receiving_from.publish(Arc::new(peers));
    }

    /// Closes connections that have been idle for `connections.max.idle.ms`.
    pub(super) fn close_idle_clients(&mut self, cx: &mut Context) {
        let Some(idle_ms) = cx.setup.limits.connections_max_idle_ms else { return };

        let idle: Vec<Key> = self
            .clients
            .iter()
            .filter(|(_, client)| {
                client.busy == Busy::Idle
                    && !client.is_deferred
                    && !client.sender.is_waiting()
                    && client.last_active.plus_ms(idle_ms) <= cx.now.mono
            })
            .map(|(key, _)| key)
            .collect();

        for key in idle {
            cx.counters.connections_idle_closed.add(1);
            self.close_client(cx, key);
        }

        let next = cx.now.mono.plus_ms((idle_ms / IDLE_SCANS).max(1));
        self.deadlines.add(next, Timer::IdleClients);
    }

    /// Closes every connection once its outstanding responses are sent.
    pub(crate) fn drain_clients(&mut self) {
        let connections = self.clients.iter().filter(|(_, client)| client.envelope.is_none());
        for (key, busy) in connections.map(|(key, client)| (key, client.busy)).collect::<Vec<_>>() {
            if let Busy::Exclusive(Some(request)) = busy {
                self.events.push_back(NetworkEvent::Expired(request));
            }
            self.close_client_after_replies(key);
        }
    }

    pub(crate) fn close_all_clients(&mut self, cx: &mut Context) {
        for key in self.clients.iter().map(|(key, _)| key).collect::<Vec<_>>() {
            self.close_client(cx, key);
        }
    }
}
