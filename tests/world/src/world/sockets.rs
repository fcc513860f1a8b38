//! Simulates the server's end of connections, as a driver would handle its sockets.
//!
//! Events outlive their connections, and a shard may use a socket that it has closed. A function
//! therefore returns early if its connection or socket is gone.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};

use bytes::{Buf, Bytes};
use millrace_io::{
    Chunk, CloseReason, Completion, IoError, IoErrorKind, ListenerId, Op, PooledBuffer, ShardId,
    SocketId, Token,
};

use super::file_ops::handle;
use super::{Event, World, index};
use crate::disk::EIO;
use crate::net::{ClientId, Fin, Mode, Server, Socket};
use crate::{FailingOp, Rng};

const RESET: CloseReason =
    CloseReason::Error(IoError { kind: IoErrorKind::Disconnected, errno: 104 });
const REFUSED: IoError = IoError { kind: IoErrorKind::Disconnected, errno: 111 };
/// The placeholder listener ID of outgoing connections.
const DIALLED: ListenerId = ListenerId(u16::MAX);
/// The close reason for a file that is shorter than the range being sent.
const SHORT_FILE: CloseReason = CloseReason::Error(IoError { kind: IoErrorKind::Other, errno: 0 });

/// An event on a connection.
#[derive(Debug)]
pub(super) enum NetEvent {
    /// The shard gets the connection.
    Accept(ClientId, ShardId),
    /// Bytes reach the server.
    ToServer(ClientId, Bytes),
    /// Bytes reach the client.
    ToClient(ClientId, Bytes),
    /// The server learns that the client sends no more.
    FinToServer(ClientId),
    /// The client learns that the server has closed.
    FinToClient(ClientId),
    /// Both ends learn that the connection is broken.
    Reset(ClientId),
    /// The kernel takes more of a pending send.
    Pump(ClientId),
    /// An outgoing connection is established or refused.
    Dial { shard: ShardId, token: Token, address: (String, u16) },
}

impl<M> World<M> {
    /// Runs a socket operation. Any other operation is returned as the error.
    pub(super) fn socket_op(&mut self, shard: ShardId, op: Op<M>) -> Result<(), Op<M>> {
        match op {
            Op::Receive { socket } => self.set_mode(shard, socket, Mode::Receiving),
            Op::ReceiveStop { socket } => self.set_mode(shard, socket, Mode::Stopped),
            Op::ReceiveInto { socket, mut buffer, bytes_min, bytes_max } => {
                assert!(
                    bytes_min > 0 && bytes_min <= bytes_max,
                    "receive {bytes_min}..={bytes_max} bytes"
                );
                let room = capacity_left(&mut buffer);
                assert!(room >= bytes_max, "room for {room} of {bytes_max} bytes");

                self.recall_received(shard, socket);
                self.set_mode(shard, socket, Mode::Into { buffer, bytes_min, bytes_max });
            }
            Op::Send { socket, chunks } => self.send(shard, socket, chunks),
            Op::Close { socket } => self.close(shard, socket),
            // The windows of a simulated connection are small in any case.
            Op::LimitSocket { .. } => {}
            Op::HandOver { socket, to } => self.hand_over(shard, socket, to),
            Op::Connect { token, host, port } => {
                let lookup = self.lookup_fault(&host);
                let at = self.time + lookup.delay + self.net_delay();
                let event = if lookup.fails {
                    let result = Err(IoError::UNRESOLVED);
                    Event::Deliver(shard, Completion::Connected { token, result })
                } else {
                    Event::Net(NetEvent::Dial { shard, token, address: (host, port) })
                };
                self.schedule(at, event);
            }
            Op::Open { .. }
            | Op::Read { .. }
            | Op::Write { .. }
            | Op::ReadBackground { .. }
            | Op::WriteBackground { .. }
            | Op::ReadBulk { .. }
            | Op::WriteBulk { .. }
            | Op::Sync { .. }
            | Op::Writeback { .. }
            | Op::DropCache { .. }
            | Op::Prefetch { .. }
            | Op::Allocate { .. }
            | Op::Truncate { .. }
            | Op::ReadWhole { .. }
            | Op::WriteWhole { .. }
            | Op::Rename { .. }
            | Op::Remove { .. }
            | Op::Touch { .. }
            | Op::MakeDir { .. }
            | Op::SyncDir { .. }
            | Op::Compute { .. }
            | Op::ComputeOffloaded { .. }
            | Op::ComputeBulk { .. }
            | Op::Store { .. }
            | Op::List { .. }
            | Op::MessageBatch { .. } => return Err(op),
        }
        Ok(())
    }

    pub(super) fn net_event(&mut self, event: NetEvent) {
        match event {
            NetEvent::Accept(client, shard) => self.accept(client, shard),
            NetEvent::ToServer(client, bytes) => {
                let Some(link) = self.net.links.get_mut(&client) else { return };
                link.to_server.wire_bytes -= bytes.len();
                if matches!(link.server, Server::Gone) {
                    // The server has closed, so it responds with a reset.
                    self.end_client(client, RESET);
                    return;
                }

                link.to_server.arrived.extend_from_slice(&bytes);
                self.deliver_to_shard(client);
            }
            NetEvent::ToClient(client, bytes) => {
                let Some(link) = self.net.links.get_mut(&client) else { return };
                link.to_client.wire_bytes -= bytes.len();
                if link.client_end.is_some() {
                    return;
                }
                if link.client_reads {
                    link.to_client.arrived.extend_from_slice(&bytes);
                    self.net.mark_ready(client);
                } else {
                    self.break_server(client, RESET);
                }
            }
            NetEvent::FinToServer(client) => {
                let Some(link) = self.net.links.get_mut(&client) else { return };
                link.to_server.fin = Fin::Arrived;
                self.deliver_to_shard(client);
            }
            NetEvent::FinToClient(client) => self.end_client(client, CloseReason::Eof),
            NetEvent::Reset(client) => {
                self.end_client(client, RESET);
                self.break_server(client, RESET);
            }
            NetEvent::Pump(client) => self.pump_to_client(client),
            NetEvent::Dial { shard, token, address } => self.dial(shard, token, address),
        }
    }

    /// Delivers the data, filled buffer or close event that is ready for the shard.
    pub(super) fn deliver_to_shard(&mut self, client: ClientId) {
        let Some(link) = self.net.links.get_mut(&client) else { return };
        let arrived = &mut link.to_server.arrived;
        let Server::Open(socket) = &mut link.server else { return };
        if socket.reported_closed {
            return;
        }

        let ready = &mut self.shards[index(socket.shard)].ready;
        let id = socket.id;
        match std::mem::replace(&mut socket.mode, Mode::Stopped) {
            Mode::Stopped => return,
            Mode::Receiving => {
                // There is one delivery per turn, because the shard may react with `ReceiveInto`.
                if !arrived.is_empty() && socket.undelivered_bytes == 0 {
                    let bytes_max =
                        if self.rng.chance_per_mille(self.faults.trickle) { 8 } else { 16 * 1024 };
                    let length =
                        piece_length(&mut self.rng, self.unsplit, arrived.len().min(bytes_max));
                    let data = arrived.split_to(length).freeze();
                    socket.undelivered_bytes += length;
                    ready.push_back(Completion::Received { socket: id, data });
                }
                socket.mode = Mode::Receiving;
            }
            Mode::Into { mut buffer, bytes_min, bytes_max } => {
                let available = arrived.len().min(bytes_max);
                let length = if available < bytes_min {
                    available
                } else {
                    usize::try_from(self.rng.between(bytes_min as u64, available as u64))
                        .expect("it is at most `available`")
                };
                buffer.as_mut_vec().extend_from_slice(&arrived[..length]);
                arrived.advance(length);

                if length >= bytes_min {
                    ready.push_back(Completion::Filled { socket: id, buffer });
                } else {
                    let bytes_min = bytes_min - length;
                    let bytes_max = bytes_max - length;
                    socket.mode = Mode::Into { buffer, bytes_min, bytes_max };
                }
            }
        }

        // Only a shard that is reading and has received all data sees the end of the stream.
        let wants_more = !matches!(socket.mode, Mode::Stopped) && socket.undelivered_bytes == 0;
        if wants_more && arrived.is_empty() && link.to_server.fin == Fin::Arrived {
            socket.reported_closed = true;
            socket.mode = Mode::Stopped;
            ready.push_back(Completion::Closed { socket: id, reason: CloseReason::Eof });
        }
        self.pump_to_server(client);
    }

    /// Sends more of the client's queued data.
    pub(super) fn pump_to_server(&mut self, client: ClientId) {
        let Some(link) = self.net.links.get_mut(&client) else { return };
        let pipe = &mut link.to_server;
        // A receiver that frees its window byte by byte must not be fed byte by byte.
        if pipe.room_bytes() < pipe.window_bytes / 2 {
            return;
        }

        let mut events = Vec::new();
        while !pipe.unsent.is_empty() && pipe.room_bytes() > 0 {
            let bytes_max =
                if self.rng.chance_per_mille(self.faults.trickle) { 16 } else { 64 * 1024 };
            let available = pipe.unsent.len().min(pipe.room_bytes()).min(bytes_max);
            let length = piece_length(&mut self.rng, self.unsplit, available);
            let bytes = pipe.unsent.split_to(length).freeze();
            pipe.wire_bytes += length;
            events.push(NetEvent::ToServer(client, bytes));
        }
        if pipe.unsent.is_empty() && pipe.fin == Fin::Queued {
            pipe.fin = Fin::Sent;
            events.push(NetEvent::FinToServer(client));
        }

        for event in events {
            let delay = self.net_delay();
            let Some(link) = self.net.links.get_mut(&client) else { return };
            let at = link.to_server.next_arrival(self.time + delay);
            self.schedule_piece(client, at, event);
        }
    }

    /// Returns whether the pending send continues with a file whose read must fail once.
    fn next_read_breaks(&mut self, client: ClientId) -> bool {
        let Some(link) = self.net.links.get(&client) else { return false };
        let Server::Open(socket) = &link.server else { return false };
        let next = socket.sending.iter().flatten().find(|chunk| !chunk.is_empty());
        let Some(Chunk::File { file, .. }) = next else { return false };
        let file = file.clone();
        self.breaks_file(FailingOp::Read, &file)
    }

    /// Sends more of the pending data to the client, and completes the send when all of it has
    /// left.
    fn pump_to_client(&mut self, client: ClientId) {
        loop {
            let read_fails = self.next_read_breaks(client);
            let Some(link) = self.net.links.get_mut(&client) else { return };
            // A closed client exerts no backpressure. The bytes cause a reset when they arrive.
            let room = if link.client_reads { link.to_client.room_bytes() } else { usize::MAX };
            let Server::Open(socket) = &mut link.server else { return };
            let Some(chunks) = &mut socket.sending else { return };

            while chunks.front().is_some_and(Chunk::is_empty) {
                chunks.pop_front();
            }
            let Some(chunk) = chunks.front_mut() else {
                socket.sending = None;
                let sent = Completion::Sent { socket: socket.id };
                self.shards[index(socket.shard)].ready.push_back(sent);
                return;
            };
            if room == 0 {
                return;
            }

            let available = chunk.len().min(room).min(64 * 1024);
            let length = piece_length(&mut self.rng, self.unsplit, available);
            let piece = match chunk {
                Chunk::Bytes(bytes) => socket.sealer.data(bytes.split_to(length)),
                Chunk::Tls(step) => {
                    let record = socket.sealer.step(step);
                    chunks.pop_front();
                    if record.is_empty() {
                        continue;
                    }
                    record
                }
                Chunk::File { file, position, length: left } => {
                    if read_fails || self.rng.chance_per_mille(self.faults.read_error) {
                        self.break_server(client, CloseReason::Error(EIO));
                        self.end_client(client, RESET);
                        return;
                    }
                    let bytes =
                        self.disk.read(handle(file, self.incarnation), *position, length as u64);
                    if bytes.len() < length {
                        self.break_server(client, SHORT_FILE);
                        self.end_client(client, RESET);
                        return;
                    }
                    *position += length as u64;
                    *left -= u32::try_from(length).expect("part of a u32");
                    socket.sealer.data(Bytes::copy_from_slice(bytes))
                }
            };

            link.to_client.wire_bytes += piece.len();
            let delay = self.net_delay();
            let Some(link) = self.net.links.get_mut(&client) else { return };
            let at = link.to_client.next_arrival(self.time + delay);
            self.schedule_piece(client, at, NetEvent::ToClient(client, piece));

            // The rest is sometimes sent later, so that a file can change between the pieces.
            if self.rng.chance_per_mille(200) {
                let at = self.time + self.rng.between(1_000, 100_000);
                self.schedule(at, Event::Net(NetEvent::Pump(client)));
                return;
            }
        }
    }

    /// Schedules the arrival of a piece, which a reset may follow.
    fn schedule_piece(&mut self, client: ClientId, at: u64, event: NetEvent) {
        self.schedule(at, Event::Net(event));
        if self.rng.chance_per_mille(self.faults.reset) {
            self.schedule(at, Event::Net(NetEvent::Reset(client)));
        }
    }

    /// Returns a random network delay in nanoseconds.
    pub(super) fn net_delay(&mut self) -> u64 {
        if self.rng.chance_per_mille(self.faults.spike) {
            return self.rng.below(self.faults.spike_ms_max.max(1) * 1_000_000);
        }
        self.rng.between(5_000, 150_000)
    }

    /// Frees window space after the shard has consumed received data.
    pub(super) fn on_delivered(&mut self, shard: ShardId, socket: SocketId, length: usize) {
        let Some(client) = self.net.client_of(shard, socket) else { return };
        if let Some(socket) = self.net.socket_mut(client) {
            socket.undelivered_bytes -= length;
        }
        self.deliver_to_shard(client);
    }

    /// The client sees the connection end.
    pub(super) fn end_client(&mut self, client: ClientId, reason: CloseReason) {
        let Some(link) = self.net.links.get_mut(&client) else { return };
        if link.client_end.is_some() {
            return;
        }

        if reason != CloseReason::Eof {
            link.to_server.unsent.clear();
            // A reset may discard the data that the client has not read.
            if self.rng.chance_per_mille(500) {
                link.to_client.arrived.clear();
            }
        }

        link.client_end = Some(reason);
        if link.client_reads {
            self.net.mark_ready(client);
        } else {
            self.net.remove_if_closed(client);
        }
    }

    /// Fails the server's socket. The shard sees that now or when it next uses the socket.
    pub(super) fn break_server(&mut self, client: ClientId, reason: CloseReason) {
        let is_deferred = self.rng.chance_per_mille(300);
        let Some(link) = self.net.links.get_mut(&client) else { return };
        link.to_server.arrived.clear();
        let Server::Open(socket) = &mut link.server else { return };

        // A socket with a pending operation is notified immediately.
        let has_pending_op =
            socket.sending.take().is_some() || !matches!(socket.mode, Mode::Stopped);
        if socket.reported_closed || socket.broken.is_some() {
            return;
        }
        socket.broken = Some(reason);
        if has_pending_op || !is_deferred {
            self.report_broken(client);
        }
    }

    /// Delivers the failure of a broken socket to its shard, unless that has been done.
    fn report_broken(&mut self, client: ClientId) {
        let Some(socket) = self.net.socket_mut(client) else { return };
        let Some(reason) = socket.broken else { return };
        if socket.reported_closed {
            return;
        }

        socket.reported_closed = true;
        socket.mode = Mode::Stopped;
        let closed = Completion::Closed { socket: socket.id, reason };
        self.shards[index(socket.shard)].ready.push_back(closed);
    }

    /// Opens an outgoing connection, whose remote end the caller operates as a client.
    fn dial(&mut self, shard: ShardId, token: Token, address: (String, u16)) {
        let result = if self.net.reachable.contains(&address) {
            let window_bytes = 1 << self.rng.between(12, 18);
            let client = self.net.connect(DIALLED, window_bytes);
            let id = self.open_socket(client, shard);
            self.net.dialled.push((client, address));
            Ok(id)
        } else {
            Err(REFUSED)
        };
        self.shards[index(shard)].ready.push_back(Completion::Connected { token, result });
    }

    fn open_socket(&mut self, client: ClientId, shard: ShardId) -> SocketId {
        let id = self.net.take_slot(shard, client);
        if let Some(link) = self.net.links.get_mut(&client) {
            link.server = Server::Open(Socket {
                shard,
                id,
                mode: Mode::Stopped,
                sealer: Box::default(),
                sending: None,
                undelivered_bytes: 0,
                reported_closed: false,
                broken: None,
            });
        }
        id
    }

    fn accept(&mut self, client: ClientId, shard: ShardId) {
        let Some(link) = self.net.links.get_mut(&client) else { return };
        // The connection has ended while it waited in the backlog.
        if link.client_end.is_some() {
            link.server = Server::Gone;
            self.net.remove_if_closed(client);
            return;
        }

        let listener = link.listener;
        let peer = link.peer;
        let id = self.open_socket(client, shard);
        let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 9092 + listener.0));
        let accepted = Completion::Accepted { socket: id, listener, peer, local };
        self.shards[index(shard)].ready.push_back(accepted);
    }

    fn set_mode(&mut self, shard: ShardId, socket: SocketId, mode: Mode) {
        let Some(client) = self.net.client_of(shard, socket) else { return };
        let Some(socket) = self.net.socket_mut(client) else { return };

        if !socket.reported_closed {
            socket.mode = mode;
        }
        self.report_broken(client);
        self.deliver_to_shard(client);
    }

    /// Takes back data from undelivered completions, so that it comes first in the buffer.
    fn recall_received(&mut self, shard: ShardId, id: SocketId) {
        let Some(client) = self.net.client_of(shard, id) else { return };
        let Some(link) = self.net.links.get_mut(&client) else { return };

        let mut taken = bytes::BytesMut::new();
        self.shards[index(shard)].ready.retain(|completion| {
            if let Completion::Received { socket, data } = completion
                && *socket == id
            {
                taken.extend_from_slice(data);
                return false;
            }
            true
        });
        if taken.is_empty() {
            return;
        }

        taken.extend_from_slice(&link.to_server.arrived);
        link.to_server.arrived = taken;
        let Some(socket) = link.socket_mut() else { return };
        socket.undelivered_bytes = 0;

        // An undelivered close event must come after that data.
        if socket.reported_closed {
            self.recall_closed(client);
        }
    }

    /// Takes back an undelivered completion that reports the end of the stream.
    fn recall_closed(&mut self, client: ClientId) {
        let Some(socket) = self.net.socket_mut(client) else { return };

        let ready = &mut self.shards[index(socket.shard)].ready;
        let is_end = |completion: &Completion<M>| {
            matches!(completion, Completion::Closed { socket: other, reason: CloseReason::Eof }
                if *other == socket.id)
        };
        if let Some(position) = ready.iter().position(is_end) {
            ready.remove(position);
            socket.reported_closed = false;
        }
    }

    fn send(&mut self, shard: ShardId, socket: SocketId, chunks: Vec<Chunk>) {
        let Some(client) = self.net.client_of(shard, socket) else { return };
        let Some(socket) = self.net.socket_mut(client) else { return };
        assert!(socket.sending.is_none(), "{:?}: one send at a time", socket.id);
        if socket.broken.is_some() {
            self.report_broken(client);
            return;
        }

        socket.sending = Some(VecDeque::from(chunks));
        let at = self.time + self.rng.between(500, 20_000);
        self.schedule(at, Event::Net(NetEvent::Pump(client)));
    }

    /// Closes the server's end and drops its undelivered completions. As in TCP, the client gets a
    /// reset instead of a FIN if the server leaves data unread.
    fn close(&mut self, shard: ShardId, id: SocketId) {
        let Some(client) = self.net.client_of(shard, id) else { return };
        self.net.free_slot(shard, id);
        self.shards[index(shard)].ready.retain(|completion| socket_of(completion) != Some(id));

        let Some(link) = self.net.links.get_mut(&client) else { return };
        let has_unread = !link.to_server.arrived.is_empty();
        link.server = Server::Gone;
        link.to_server.arrived.clear();

        let delay = self.net_delay();
        if let Some(link) = self.net.links.get_mut(&client) {
            let at = link.to_client.next_arrival(self.time + delay);
            let event = if has_unread { NetEvent::Reset } else { NetEvent::FinToClient };
            self.schedule(at, Event::Net(event(client)));
        }
        self.net.remove_if_closed(client);
    }

    fn hand_over(&mut self, shard: ShardId, id: SocketId, to: ShardId) {
        let Some(client) = self.net.client_of(shard, id) else { return };
        self.net.free_slot(shard, id);
        self.shards[index(shard)].ready.retain(|completion| socket_of(completion) != Some(id));

        if let Some(link) = self.net.links.get_mut(&client) {
            link.server = Server::Waiting;
        }
        let at = self.time + self.rng.between(1_000, 50_000);
        self.schedule(at, Event::Net(NetEvent::Accept(client, to)));
    }

    /// Ends the connections of a dead process, after delivering some of the data in transit.
    ///
    /// `in_transit` holds the pieces that had not reached their clients, in order.
    pub(super) fn end_connections(&mut self, in_transit: Vec<(ClientId, Bytes)>) {
        for (client, bytes) in in_transit {
            let arrives = self.rng.chance_per_mille(500);
            let Some(link) = self.net.links.get_mut(&client) else { continue };
            // Once a piece is lost, so is all that follows. A closed window records that.
            if !arrives {
                link.to_client.window_bytes = 0;
            } else if link.to_client.window_bytes > 0 {
                link.to_client.arrived.extend_from_slice(&bytes);
            }
        }

        self.net.clear_tables();
        let clients: Vec<_> = self.net.links.keys().copied().collect();
        for client in clients {
            let reason = if self.rng.chance_per_mille(500) { RESET } else { CloseReason::Eof };
            if let Some(link) = self.net.links.get_mut(&client) {
                link.server = Server::Gone;
                link.to_server.unsent.clear();
            }
            self.end_client(client, reason);
            self.net.remove_if_closed(client);
        }
    }
}

/// Returns how many of the `available` bytes travel together. With the probability `unsplit`, per
/// mille, all of them do, as on a fast network.
fn piece_length(rng: &mut Rng, unsplit: u32, available: usize) -> usize {
    if rng.chance_per_mille(unsplit) { available } else { 1 + rng.index(available) }
}

/// Bytes that fit into the buffer without growing it.
const fn capacity_left(buffer: &mut PooledBuffer) -> usize {
    let bytes = buffer.as_mut_vec();
    bytes.capacity() - bytes.len()
}

/// The socket a completion is about.
fn socket_of<M>(completion: &Completion<M>) -> Option<SocketId> {
    match completion {
        Completion::Accepted { socket, .. }
        | Completion::Received { socket, .. }
        | Completion::Filled { socket, .. }
        | Completion::Sent { socket }
        | Completion::Closed { socket, .. } => Some(*socket),
        Completion::Connected { result, .. } => result.ok(),
        Completion::Opened { .. }
        | Completion::Read { .. }
        | Completion::Wrote { .. }
        | Completion::Done { .. }
        | Completion::Listed { .. }
        | Completion::Computed { .. }
        | Completion::Stored { .. }
        | Completion::MessageBatch { .. }
        | Completion::Stop => None,
    }
}
