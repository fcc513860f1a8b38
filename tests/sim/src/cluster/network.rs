//! The simulated network between machines.
//!
//! Each direction of each link has its own delay. A network partition holds bytes back, as TCP
//! does. They arrive when it heals, even if their sender has died by then.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};
use millrace_io::ListenerId;
use millrace_net::ApiKey;
use millrace_world::{ClientId, Rng};

use super::node::{self, PLAYED};
use super::terms::Scenario;
use super::{Cluster, MS};

/// How the first record of a client's batch begins: its length, no key, and a value of eight bytes.
const FIRST_RECORD: [u8; 8] = [0x1c, 0, 0, 0, 1, 0x10, 0, 0];
/// A follower may fetch a corrupt batch this often on average, ns, after a burst of so many fetches.
const CORRUPT_FETCH_NS: u64 = 20 * MS;
const CORRUPT_BURST: u64 = 50;
const SMALL_MTU: usize = 1_400;

/// One end of a connection: a machine, and the connection there.
pub(super) type Link = (usize, ClientId);

/// Who is at the other end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Peer {
    /// A machine that was dialled, or has dialled.
    Server(Link),
    Dialler(Link),
    Controller,
    Client,
}

#[derive(Debug)]
enum Packet {
    Bytes(Link, Bytes),
    End(Link),
    /// A request of that connection to the played controller.
    Request(Link, Bytes),
}

/// Something of each direction between two machines.
type Directions = [[u64; PLAYED + 1]; PLAYED + 1];

/// A node whose Fetch requests never reach another node. All other requests do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Starved {
    pub follower: usize,
    pub leader: usize,
}

pub(super) struct Network {
    /// It requires streams that are not split.
    pub starved: Option<Starved>,
    /// With the beginning of a frame, where frames are cut.
    peers: BTreeMap<Link, (Peer, BytesMut)>,
    /// By their arrival, and in the order of sending.
    packets: BTreeMap<(u64, u64), Packet>,
    sent: u64,
    delays: Directions,
    partitioned_until: Directions,
    /// Until when each machine sends corrupt batches to its followers.
    corrupt_until: [u64; PLAYED],
    /// For each direction, when the corrupt batches sent so far would be due at the highest permitted rate.
    corrupt_due: Directions,
    /// Until when each broker's listener refuses connections from other nodes.
    refused_until: [u64; PLAYED],
    /// Until when each machine's large responses to other nodes are lost.
    small_mtu_until: [u64; PLAYED],
    /// Until when a connection retransmits such a response, which delays all that follow it.
    retransmitted_until: BTreeMap<Link, u64>,
}

impl Network {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let longest = [MS / 10, MS, 10 * MS][rng.index(3)];
        Self {
            starved: None,
            peers: BTreeMap::new(),
            packets: BTreeMap::new(),
            sent: 0,
            delays: Directions::default().map(|row| row.map(|_| rng.below(longest))),
            partitioned_until: Directions::default(),
            corrupt_until: [0; PLAYED],
            corrupt_due: Directions::default(),
            refused_until: [0; PLAYED],
            small_mtu_until: [0; PLAYED],
            retransmitted_until: BTreeMap::new(),
        }
    }

    /// When the next packet arrives.
    pub(super) fn wake(&self) -> u64 {
        self.packets.first_key_value().map_or(u64::MAX, |((at, _), _)| *at)
    }

    /// Nothing gets from one machine to another until then.
    pub(super) fn cut(&mut self, (from, to): (usize, usize), until: u64) {
        if from != to {
            self.partitioned_until[from][to] = self.partitioned_until[from][to].max(until);
        }
    }

    /// A leader serves the clients' batches to its followers with a wrong byte until then, when it is repaired.
    pub(super) const fn corrupt_batches(&mut self, node: usize, until: u64) {
        self.corrupt_until[node] = until;
    }

    /// Corrupts the first batch in a response. It is an error if the follower keeps fetching without a pause.
    fn maybe_corrupt(
        &mut self,
        now: u64,
        (from, to): (usize, usize),
        bytes: Bytes,
    ) -> Result<Bytes, String> {
        let find = || bytes.windows(FIRST_RECORD.len()).position(|it| it == FIRST_RECORD);
        let Some(at) = (now < self.corrupt_until[from]).then(find).flatten() else {
            return Ok(bytes);
        };
        let due = &mut self.corrupt_due[from][to];
        *due = now.max(*due) + CORRUPT_FETCH_NS;
        if *due > now + CORRUPT_BURST * CORRUPT_FETCH_NS {
            return Err(format!(
                "node {} fetches a corrupt batch without backing off",
                node::id_of(to)
            ));
        }
        let mut bytes = bytes.to_vec();
        bytes[at + FIRST_RECORD.len() - 1] ^= 1;
        Ok(bytes.into())
    }

    pub(super) const fn drop_large_responses(&mut self, node: usize, until: u64) {
        self.small_mtu_until[node] = until;
    }

    /// The connections of a machine.
    pub(super) fn links_of(&self, node: usize) -> Vec<ClientId> {
        self.peers.keys().filter(|link| link.0 == node).map(|link| link.1).collect()
    }

    fn send(&mut self, now: u64, (from, to): (usize, usize), packet: Packet) {
        self.sent += 1;
        let at = now.max(self.partitioned_until[from][to]) + self.delays[from][to];
        self.packets.insert((at, self.sent), packet);
    }

    /// Sends a whole response, which arrives only once the sender's MTU permits.
    fn send_response(&mut self, now: u64, from: usize, to: Link, frame: &[u8]) {
        let until = self.retransmitted_until.entry(to).or_default();
        if frame.len() > SMALL_MTU {
            *until = self.small_mtu_until[from];
        }
        let sent_at = now.max(*until);

        let length = i32::try_from(frame.len()).expect("the length came from a prefix");
        let bytes = [&length.to_be_bytes(), frame].concat();
        self.send(sent_at, (from, to.0), Packet::Bytes(to, bytes.into()));
    }

    fn add(&mut self, link: Link, peer: Peer) {
        self.peers.insert(link, (peer, BytesMut::new()));
    }
}

impl Cluster {
    /// Puts a firewall before a broker's listener. The connections that the node has dialed remain.
    pub(super) fn block_listener(&mut self, index: usize, until: u64) {
        self.network.refused_until[index] = until;
        for (link, (peer, _)) in &self.network.peers {
            if link.0 == index && matches!(peer, Peer::Dialler(_)) {
                self.nodes[index].world.break_connection(link.1);
            }
        }
    }

    /// A machine may have connected to somebody.
    pub(super) fn connect_dialled(&mut self, from: usize) {
        for (client, (host, port)) in self.nodes[from].world.take_dialled() {
            let to = node::index_of(&host);
            if to == PLAYED {
                self.network.add((from, client), Peer::Controller);
            } else if self.nodes[to].listens_on(port)
                && (port != node::PORT
                    || host == self.nodes[to].host && self.network.refused_until[to] <= self.now)
            {
                let other = self.nodes[to].world.connect(ListenerId(port - node::PORT));
                self.network.add((from, client), Peer::Server((to, other)));
                self.network.add((to, other), Peer::Dialler((from, client)));
            } else {
                self.nodes[from].world.break_connection(client);
            }
        }
    }

    /// Bytes came out of a machine, or a connection of its ended.
    pub(super) fn carry(&mut self, link: Link) -> Result<(), String> {
        if self.scripted == Some(link) || self.overload.as_ref().is_some_and(|load| load.has(link))
        {
            return Ok(());
        }
        if self.transactional.as_ref().is_some_and(|it| it.has(link)) {
            return self.with_transactional(|clients, nodes| clients.on_news(nodes, link, None));
        }
        if let Some(result) = self.with_share_group(|it, nodes| it.on_news(nodes, link)).flatten() {
            return result;
        }
        let from = link.0;
        let now = self.now;
        let bytes = self.nodes[from].world.client_receive(link.1);
        let Some((peer, buffer)) = self.network.peers.get_mut(&link) else { return Ok(()) };
        let peer = *peer;
        match peer {
            Peer::Server(to)
                if self.network.starved == Some(Starved { follower: from, leader: to.0 })
                    && bytes.get(4..6) == Some(&(ApiKey::Fetch as i16).to_be_bytes()) => {}
            Peer::Server(to) if let Some(rewrite) = self.terms.plant.request_rewriter() => {
                for frame in frames(buffer, &bytes) {
                    let packet = Packet::Bytes(to, rewrite(&frame).into());
                    self.network.send(now, (from, to.0), packet);
                }
            }
            Peer::Server(to) | Peer::Dialler(to)
                if (from < self.terms.nodes) != (to.0 < self.terms.nodes)
                    && let Some(proxy) = &mut self.source_proxy =>
            {
                for frame in frames(buffer, &bytes) {
                    let frame = if from < self.terms.nodes {
                        proxy.on_request(link, &frame)
                    } else {
                        proxy.on_response(to, &frame)
                    };
                    self.network.send(now, (from, to.0), Packet::Bytes(to, frame.into()));
                }
            }
            Peer::Dialler(to) if self.terms.scenario == Scenario::Sickness => {
                for frame in frames(buffer, &bytes) {
                    self.network.send_response(now, from, to, &frame);
                }
            }
            Peer::Server(to) | Peer::Dialler(to) => {
                let bytes = self.network.maybe_corrupt(now, (from, to.0), bytes)?;
                self.network.send(now, (from, to.0), Packet::Bytes(to, bytes));
            }
            Peer::Controller => {
                for frame in frames(buffer, &bytes) {
                    self.network.send(now, (from, PLAYED), Packet::Request(link, frame));
                }
            }
            Peer::Client => {
                for frame in frames(buffer, &bytes) {
                    self.client.on_response(now, (from, self.rules.is_stale(from)), &frame)?;
                }
            }
        }
        if self.nodes[from].world.client_end(link.1).is_some() {
            self.network.peers.remove(&link);
            match peer {
                Peer::Server(to) | Peer::Dialler(to) => {
                    self.network.send(now, (from, to.0), Packet::End(to));
                }
                Peer::Controller => self.controller.on_lost(link),
                Peer::Client => self.client.on_lost(now, from),
            }
        }
        Ok(())
    }

    /// What is due arrives.
    pub(super) fn deliver(&mut self) {
        while self.network.wake() <= self.now
            && let Some((_, packet)) = self.network.packets.pop_first()
        {
            match packet {
                Packet::Bytes((to, client), bytes) => {
                    self.nodes[to].world.client_send(client, &bytes);
                }
                Packet::End(link) => {
                    self.nodes[link.0].world.client_close(link.1);
                    self.network.peers.remove(&link);
                }
                Packet::Request(link, frame) => self.controller.on_request(link, &frame, self.now),
            }
        }
    }

    pub(super) fn send_controllers_responses(&mut self) {
        for (link, frame) in self.controller.take_responses() {
            self.network.send(self.now, (PLAYED, link.0), Packet::Bytes(link, frame.into()));
        }
    }

    /// Clients reach every machine, whatever is cut between those.
    pub(super) fn send_clients_requests(&mut self) {
        for node in self.client.silent(self.now) {
            let link = self.client_link(node);
            self.nodes[node].world.client_reset(link);
            self.network.peers.remove(&(node, link));
            self.client.on_lost(self.now, node);
        }
        for (node, frame) in self.client.requests(self.now, self.rules.image()) {
            let link = self.client_link(node);
            self.nodes[node].world.client_send(link, &frame);
        }
    }

    fn client_link(&mut self, node: usize) -> ClientId {
        let mut all = self.network.peers.iter();
        if let Some((link, _)) = all.find(|(link, it)| link.0 == node && it.0 == Peer::Client) {
            return link.1;
        }
        let client = self.nodes[node].world.connect(ListenerId(0));
        self.network.add((node, client), Peer::Client);
        if !self.nodes[node].is_up() {
            self.nodes[node].world.break_connection(client);
        }
        client
    }
}

/// The frames that more bytes make whole, without their lengths.
fn frames(buffer: &mut BytesMut, more: &[u8]) -> Vec<Bytes> {
    buffer.extend_from_slice(more);
    let next = || {
        let length = usize::try_from(i32::from_be_bytes(*buffer.first_chunk()?)).ok()?;
        (buffer.len() >= 4 + length).then(|| {
            buffer.advance(4);
            buffer.split_to(length).freeze()
        })
    };
    std::iter::from_fn(next).collect()
}
