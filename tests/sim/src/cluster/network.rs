//! The simulated network between machines.
//!
//! Each direction of each link has its own delay. A network partition holds bytes back, as TCP
//! does. They arrive when it heals, even if their sender has died by then. A direction may also
//! have a bandwidth.

mod bottleneck;

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use millrace_io::ListenerId;
use millrace_net::ApiKey;
use millrace_world::{ClientId, Rng};

use super::node::{self, MODEL_CONTROLLER};
use super::terms::Scenario;
use super::{Cluster, MS};
use crate::link::Socket;
use bottleneck::Bottleneck;

/// The position of the API key in a request that has its length prefix.
const API_KEY_BYTES: std::ops::Range<usize> = 4..6;

/// How the first record of a client's batch begins: its length, no key, and a value of eight bytes.
const FIRST_RECORD: [u8; 8] = [0x1c, 0, 0, 0, 1, 0x10, 0, 0];
/// A follower may fetch a corrupt batch once in this time on average, after an initial burst.
const CORRUPT_FETCH_NS: u64 = 20 * MS;
const CORRUPT_BURST: u64 = 50;
const SMALL_MTU: usize = 1_400;
/// Record values that repeat this are counted in [`Network::payload_bytes`].
pub(super) const PAYLOAD: [u8; 64] = [0xA5; 64];
/// Delays are drawn for this many nodes and the model controller. Further nodes reuse them.
const DRAWN_NODES: usize = 5;

/// The other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Peer {
    /// The node that accepted the connection.
    Server(Socket),
    /// The node that opened the connection.
    Dialler(Socket),
    Controller,
    Client,
}

#[derive(Debug)]
enum Packet {
    Bytes(Socket, Bytes),
    End(Socket),
    /// A request of that connection to the model controller.
    Request(Socket, Bytes),
}

/// A value for each pair of machines, indexed by the sender and then by the receiver.
type Directions = [[u64; MODEL_CONTROLLER + 1]; MODEL_CONTROLLER + 1];

/// A node whose Fetch requests never reach another node. All other requests do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Starved {
    pub follower: usize,
    pub leader: usize,
}

pub(super) struct Network {
    /// The follower whose fetches are dropped. This works only if requests arrive unfragmented.
    pub starved: Option<Starved>,
    /// The peer of each socket, and the incomplete frame that was received from the socket.
    peers: BTreeMap<Socket, (Peer, BytesMut)>,
    /// The packets in flight, by arrival time and then in the order of sending.
    packets: BTreeMap<(u64, u64), Packet>,
    sent: u64,
    delays: Directions,
    /// The directions that have a bandwidth, by sender and receiver.
    bottlenecks: BTreeMap<(usize, usize), Bottleneck>,
    /// The bytes that each machine has received from other machines.
    pub received_bytes: [u64; MODEL_CONTROLLER],
    /// The bytes of [`PAYLOAD`] that have crossed links with a bandwidth.
    pub payload_bytes: u64,
    partitioned_until: Directions,
    /// Until when each machine sends corrupt batches to its followers.
    corrupt_until: [u64; MODEL_CONTROLLER],
    /// For each direction, when the corrupt batches sent so far would be due at the highest permitted rate.
    corrupt_due: Directions,
    /// Until when each broker's listener refuses connections from other nodes.
    refused_until: [u64; MODEL_CONTROLLER],
    /// Until when each machine's large responses to other nodes are lost.
    small_mtu_until: [u64; MODEL_CONTROLLER],
    /// Until when a connection retransmits such a response, which delays all that follow it.
    retransmitted_until: BTreeMap<Socket, u64>,
}

impl Network {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let longest = [MS / 10, MS, 10 * MS][rng.index(3)];
        let drawn =
            [[(); DRAWN_NODES + 1]; DRAWN_NODES + 1].map(|row| row.map(|()| rng.below(longest)));
        let slots: [usize; MODEL_CONTROLLER + 1] = std::array::from_fn(|machine| {
            if machine == MODEL_CONTROLLER { DRAWN_NODES } else { machine % DRAWN_NODES }
        });

        Self {
            starved: None,
            peers: BTreeMap::new(),
            packets: BTreeMap::new(),
            sent: 0,
            payload_bytes: 0,
            delays: slots.map(|from| slots.map(|to| drawn[from][to])),
            bottlenecks: BTreeMap::new(),
            received_bytes: [0; MODEL_CONTROLLER],
            partitioned_until: Directions::default(),
            corrupt_until: [0; MODEL_CONTROLLER],
            corrupt_due: Directions::default(),
            refused_until: [0; MODEL_CONTROLLER],
            small_mtu_until: [0; MODEL_CONTROLLER],
            retransmitted_until: BTreeMap::new(),
        }
    }

    /// Sets the delay from one machine to another, in ns.
    pub(super) fn set_delay(&mut self, now: u64, from: usize, to: usize, delay: u64) {
        // New packets must not overtake those in flight.
        let saved = self.delays[from][to].saturating_sub(delay);
        self.partition(from, to, now.max(self.partitioned_until[from][to]) + saved);
        self.delays[from][to] = delay;
    }

    /// Sets the bandwidth from one node to another, which all their connections share.
    pub(super) fn set_bandwidth(&mut self, from: usize, to: usize, bytes_per_second: usize) {
        assert!(bytes_per_second > 0, "a link without bandwidth is a partition");
        self.bottlenecks.entry((from, to)).or_default().bytes_per_second = bytes_per_second;
    }

    /// Returns when the next packet leaves or arrives.
    pub(super) fn wake(&self) -> u64 {
        self.departures().map(|(_, time)| time).fold(self.next_arrival(), u64::min)
    }

    /// Returns when each direction with a bandwidth transmits next.
    fn departures(&self) -> impl Iterator<Item = ((usize, usize), u64)> {
        self.bottlenecks.iter().map(|(&(from, to), link)| {
            ((from, to), link.wake().max(self.partitioned_until[from][to]))
        })
    }

    /// Transmits a packet that is due. Returns the socket for which the link has room again.
    fn transmit(&mut self, now: u64) -> Option<Socket> {
        let ((from, to), _) = self.departures().find(|(_, time)| *time <= now)?;
        let (packet, sent_at) = self.bottlenecks.get_mut(&(from, to))?.transmit(now)?;
        if let Packet::Bytes(_, bytes) = &packet {
            let chunks = bytes.chunks(PAYLOAD.len()).filter(|chunk| *chunk == PAYLOAD);
            self.payload_bytes += (chunks.count() * PAYLOAD.len()) as u64;
        }

        let (Packet::Bytes(socket, _) | Packet::End(socket) | Packet::Request(socket, _)) = packet;
        self.propagate(sent_at, from, to, packet);
        Some(socket)
    }

    /// Returns the other end of a connection between two nodes.
    fn remote_end(&self, socket: Socket) -> Option<Socket> {
        match self.peers.get(&socket)?.0 {
            Peer::Server(remote) | Peer::Dialler(remote) => Some(remote),
            Peer::Controller | Peer::Client => None,
        }
    }

    /// Whether a socket must wait until its link has transmitted more.
    fn is_blocked(&self, socket: Socket) -> bool {
        self.remote_end(socket).is_some_and(|to| {
            self.bottlenecks.get(&(socket.node, to.node)).is_some_and(|link| link.is_full(to))
        })
    }

    /// Removes a socket whose peer has closed, with the bytes that it has not transmitted.
    fn remove(&mut self, socket: Socket) {
        if let Some(to) = self.remote_end(socket)
            && let Some(link) = self.bottlenecks.get_mut(&(socket.node, to.node))
        {
            link.discard(to);
        }
        self.peers.remove(&socket);
    }

    fn next_arrival(&self) -> u64 {
        self.packets.first_key_value().map_or(u64::MAX, |((arrival, _), _)| *arrival)
    }

    /// Holds back all packets from one machine to another until the given time.
    pub(super) fn partition(&mut self, from: usize, to: usize, until: u64) {
        if from != to {
            self.partitioned_until[from][to] = self.partitioned_until[from][to].max(until);
        }
    }

    /// Makes the existing connections between nodes silent, as TCP's backoff does after an outage.
    pub(super) fn silence_connections(&mut self) {
        self.peers.retain(|_, (peer, _)| !matches!(peer, Peer::Server(_) | Peer::Dialler(_)));
    }

    /// Returns when the last partition ends.
    pub(super) fn heals_at(&self) -> u64 {
        self.partitioned_until.iter().flatten().copied().max().unwrap_or(0)
    }

    /// A leader serves the clients' batches to its followers with a wrong byte until then, when it is repaired.
    pub(super) const fn corrupt_batches(&mut self, node: usize, until: u64) {
        self.corrupt_until[node] = until;
    }

    /// Corrupts the first batch in a response. It is an error if the follower keeps fetching without a pause.
    fn maybe_corrupt(
        &mut self,
        now: u64,
        from: usize,
        to: usize,
        bytes: Bytes,
    ) -> Result<Bytes, String> {
        if now >= self.corrupt_until[from] {
            return Ok(bytes);
        }
        let Some(position) = memchr::memmem::find(&bytes, &FIRST_RECORD) else {
            return Ok(bytes);
        };

        // This is a leaky bucket: `due` runs ahead of `now` while the follower fetches too often.
        let due = &mut self.corrupt_due[from][to];
        *due = now.max(*due) + CORRUPT_FETCH_NS;
        if *due > now + CORRUPT_BURST * CORRUPT_FETCH_NS {
            return Err(format!(
                "node {} fetches a corrupt batch without backing off",
                node::id_of(to)
            ));
        }

        let mut bytes = bytes.to_vec();
        bytes[position + FIRST_RECORD.len() - 1] ^= 1;
        Ok(bytes.into())
    }

    pub(super) const fn drop_large_responses(&mut self, node: usize, until: u64) {
        self.small_mtu_until[node] = until;
    }

    /// Returns the connections of a machine.
    pub(super) fn connections_of(&self, node: usize) -> Vec<ClientId> {
        self.peers.keys().filter(|socket| socket.node == node).map(|socket| socket.client).collect()
    }

    fn send(&mut self, now: u64, from: usize, to: usize, packet: Packet) {
        match (self.bottlenecks.get_mut(&(from, to)), packet) {
            (Some(link), Packet::Bytes(socket, bytes)) => link.push(socket, &bytes, false),
            (Some(link), Packet::End(socket)) => link.push(socket, &[], true),
            (_, packet) => self.propagate(now, from, to, packet),
        }
    }

    fn propagate(&mut self, now: u64, from: usize, to: usize, packet: Packet) {
        self.sent += 1;
        let arrival = now.max(self.partitioned_until[from][to]) + self.delays[from][to];
        self.packets.insert((arrival, self.sent), packet);
    }

    /// Sends a whole response, which arrives only once the sender's MTU permits.
    fn send_response(&mut self, now: u64, from: usize, to: Socket, frame: &[u8]) {
        let until = self.retransmitted_until.entry(to).or_default();
        if frame.len() > SMALL_MTU {
            *until = self.small_mtu_until[from];
        }
        let sent_at = now.max(*until);

        let length = i32::try_from(frame.len()).expect("the length came from a prefix");
        let bytes = [&length.to_be_bytes(), frame].concat();
        self.send(sent_at, from, to.node, Packet::Bytes(to, bytes.into()));
    }

    fn add(&mut self, socket: Socket, peer: Peer) {
        self.peers.insert(socket, (peer, BytesMut::new()));
    }
}

impl Cluster {
    /// Puts a firewall before a broker's listener. The connections that the node has dialed remain.
    pub(super) fn block_listener(&mut self, index: usize, until: u64) {
        self.network.refused_until[index] = until;
        for (socket, (peer, _)) in &self.network.peers {
            if socket.node == index && matches!(peer, Peer::Dialler(_)) {
                self.nodes[index].world.break_connection(socket.client);
            }
        }
    }

    /// Resets all connections of a machine.
    pub(super) fn break_connections(&mut self, index: usize) {
        for client in self.network.connections_of(index) {
            self.nodes[index].world.break_connection(client);
        }
    }

    /// Establishes or refuses the connections that a machine has dialed.
    pub(super) fn connect_dialled(&mut self, from: usize) {
        for (client, (host, port)) in self.nodes[from].world.take_dialled() {
            let to = node::index_of(&host);
            let dialler = Socket { node: from, client };
            if to == MODEL_CONTROLLER {
                self.network.add(dialler, Peer::Controller);
            } else if self.accepts_connection(to, &host, port) {
                let accepted = self.nodes[to].world.connect(ListenerId(port - node::PORT));
                let server = Socket { node: to, client: accepted };
                self.network.add(dialler, Peer::Server(server));
                self.network.add(server, Peer::Dialler(dialler));
            } else {
                self.nodes[from].world.break_connection(client);
            }
        }
    }

    /// Whether a node accepts a connection. A new host name or a firewall affects only its first listener.
    fn accepts_connection(&self, index: usize, host: &str, port: u16) -> bool {
        let is_broker_reachable =
            host == self.nodes[index].host && self.network.refused_until[index] <= self.now;
        self.nodes[index].listens_on(port) && (port != node::PORT || is_broker_reachable)
    }

    /// Handles bytes that a machine has sent, or the end of one of its connections.
    pub(super) fn on_socket_ready(&mut self, socket: Socket) -> Result<(), String> {
        // These clients read their sockets themselves.
        if self.scripted == Some(socket)
            || self.load_sockets.contains(&socket)
            || self.overload.as_ref().is_some_and(|load| load.has(socket))
        {
            return Ok(());
        }

        if self.transactional.as_ref().is_some_and(|clients| clients.has(socket)) {
            return self
                .with_transactional(|clients, nodes| clients.on_readable(nodes, socket, None));
        }
        if let Some(result) =
            self.with_share_group(|group, nodes| group.on_readable(nodes, socket)).flatten()
        {
            return result;
        }
        self.forward(socket)
    }

    /// Forwards a socket's bytes, and then its end, to its peer.
    fn forward(&mut self, socket: Socket) -> Result<(), String> {
        if self.network.is_blocked(socket) {
            return Ok(());
        }

        let from = socket.node;
        let now = self.now;
        let bytes = self.nodes[from].world.client_receive(socket.client);
        let Some((peer, buffer)) = self.network.peers.get_mut(&socket) else { return Ok(()) };
        let peer = *peer;

        match peer {
            // The Fetch requests of a starved follower are dropped.
            Peer::Server(to)
                if self.network.starved == Some(Starved { follower: from, leader: to.node })
                    && bytes.get(API_KEY_BYTES) == Some(&(ApiKey::Fetch as i16).to_be_bytes()) => {}
            Peer::Server(to) if let Some(rewrite) = self.terms.plant.request_rewriter() => {
                for frame in frames(buffer, &bytes) {
                    let packet = Packet::Bytes(to, rewrite(&frame).into());
                    self.network.send(now, from, to.node, packet);
                }
            }
            // The proxy sits between a mirror and its source.
            Peer::Server(to) | Peer::Dialler(to)
                if (from < self.terms.nodes) != (to.node < self.terms.nodes)
                    && let Some(proxy) = &mut self.source_proxy =>
            {
                for frame in frames(buffer, &bytes) {
                    let frame = if from < self.terms.nodes {
                        proxy.on_request(socket, &frame)
                    } else {
                        proxy.on_response(to, &frame)
                    };
                    self.network.send(now, from, to.node, Packet::Bytes(to, frame.into()));
                }
            }
            Peer::Dialler(to) if self.terms.scenario == Scenario::Sickness => {
                for frame in frames(buffer, &bytes) {
                    self.network.send_response(now, from, to, &frame);
                }
            }
            Peer::Server(to) | Peer::Dialler(to) => {
                let bytes = self.network.maybe_corrupt(now, from, to.node, bytes)?;
                self.network.send(now, from, to.node, Packet::Bytes(to, bytes));
            }
            Peer::Controller => {
                for frame in frames(buffer, &bytes) {
                    self.network.send(now, from, MODEL_CONTROLLER, Packet::Request(socket, frame));
                }
            }
            Peer::Client => {
                for frame in frames(buffer, &bytes) {
                    self.client.on_response(now, from, self.rules.is_stale(from), &frame)?;
                }
            }
        }

        if self.nodes[from].world.client_end(socket.client).is_some() {
            self.network.peers.remove(&socket);
            match peer {
                Peer::Server(to) | Peer::Dialler(to) => {
                    self.network.send(now, from, to.node, Packet::End(to));
                }
                Peer::Controller => self.controller.on_lost(socket),
                Peer::Client => self.client.on_lost(now, from),
            }
        }
        Ok(())
    }

    /// Lets the links with a bandwidth transmit, and their blocked senders continue.
    pub(super) fn transmit(&mut self) -> Result<(), String> {
        while let Some(receiver) = self.network.transmit(self.now) {
            if let Some(sender) = self.network.remote_end(receiver) {
                self.forward(sender)?;
            }
        }
        Ok(())
    }

    /// Delivers the packets that are due.
    pub(super) fn deliver(&mut self) {
        while self.network.next_arrival() <= self.now
            && let Some((_, packet)) = self.network.packets.pop_first()
        {
            match packet {
                Packet::Bytes(to, bytes) => {
                    self.network.received_bytes[to.node] += bytes.len() as u64;
                    self.nodes[to.node].world.client_send(to.client, &bytes);
                }
                Packet::End(socket) => {
                    self.nodes[socket.node].world.client_close(socket.client);
                    self.network.remove(socket);
                }
                Packet::Request(socket, frame) => {
                    self.controller.on_request(socket, &frame, self.now);
                }
            }
        }
    }

    pub(super) fn send_controller_responses(&mut self) {
        for (socket, frame) in self.controller.take_responses() {
            self.network.send(
                self.now,
                MODEL_CONTROLLER,
                socket.node,
                Packet::Bytes(socket, frame.into()),
            );
        }
    }

    /// Sends the clients' requests, which reach every machine despite network partitions.
    pub(super) fn send_client_requests(&mut self) {
        for node in self.client.timed_out_nodes(self.now) {
            let client = self.client_connection(node);
            self.nodes[node].world.client_reset(client);
            self.network.peers.remove(&Socket { node, client });
            self.client.on_lost(self.now, node);
        }

        for (node, frame) in self.client.requests(self.now, self.rules.image()) {
            let client = self.client_connection(node);
            self.nodes[node].world.client_send(client, &frame);
        }
    }

    /// Returns the clients' connection to a node, and opens one if there is none.
    fn client_connection(&mut self, node: usize) -> ClientId {
        for (socket, (peer, _)) in &self.network.peers {
            if socket.node == node && *peer == Peer::Client {
                return socket.client;
            }
        }

        let client = self.nodes[node].world.connect(ListenerId(0));
        self.network.add(Socket { node, client }, Peer::Client);
        if !self.nodes[node].is_up() {
            self.nodes[node].world.break_connection(client);
        }
        client
    }
}

/// Appends `received` to the buffer, and removes the complete frames. They lose their length prefix.
fn frames(buffer: &mut BytesMut, received: &[u8]) -> Vec<Bytes> {
    buffer.extend_from_slice(received);

    let mut frames = Vec::new();
    while let Some(&prefix) = buffer.first_chunk()
        && let Ok(length) = usize::try_from(i32::from_be_bytes(prefix))
        && buffer.len() >= 4 + length
    {
        buffer.advance(4);
        frames.push(buffer.split_to(length).freeze());
    }
    frames
}
