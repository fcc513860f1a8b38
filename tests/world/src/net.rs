//! The state of simulated connections: two pipes and the server's socket.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};

use bytes::BytesMut;
use millrace_io::{Chunk, CloseReason, ListenerId, PooledBuffer, ShardId, SocketId};

/// Identifies a simulated client's connection. IDs are never reused.
///
/// Each direction is a pipe with a limited window. Data leaves the sender in pieces of any size,
/// arrives in order after any delay, and is read in different pieces. A receiver that does not read
/// blocks the sender. A reset discards unread data, and closing with unread data causes a reset.
/// Killing the process closes or resets its connections, and data in transit to the client may or
/// may not arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientId(pub u32);

/// All connections of the machine.
#[derive(Debug)]
pub(crate) struct Net {
    pub(crate) links: BTreeMap<ClientId, Link>,
    next_client: u32,
    /// The socket table of each shard.
    tables: Vec<Vec<Slot>>,
    /// The clients that have new data or a closed connection, without duplicates.
    pub(crate) ready_clients: VecDeque<ClientId>,
    /// The hosts and ports that accept outgoing connections.
    pub(crate) reachable: BTreeSet<(String, u16)>,
    /// The outgoing connections that the caller has not collected yet.
    pub(crate) dialled: Vec<(ClientId, (String, u16))>,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    client: Option<ClientId>,
}

/// One connection.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) listener: ListenerId,
    pub(crate) peer: SocketAddr,
    pub(crate) to_server: Pipe,
    pub(crate) to_client: Pipe,
    pub(crate) server: Server,
    /// Whether the client is still reading.
    pub(crate) client_reads: bool,
    /// How the client sees the connection end, after the bytes that arrived before.
    pub(crate) client_end: Option<CloseReason>,
}

/// The server's end.
#[derive(Debug)]
pub(crate) enum Server {
    /// The connection is in an accept backlog or is being transferred to another shard.
    Waiting,
    /// A shard has the socket open.
    Open(Socket),
    /// Closed by the shard, or its process is dead.
    Gone,
}

/// A socket on a shard.
#[derive(Debug)]
pub(crate) struct Socket {
    pub(crate) shard: ShardId,
    pub(crate) id: SocketId,
    pub(crate) mode: Mode,
    /// What is still to be sent; `None` if no send is pending.
    pub(crate) sending: Option<VecDeque<Chunk>>,
    pub(crate) sealer: Box<millrace_tls::KernelSealer>,
    /// Bytes in completions that the shard has not seen yet.
    pub(crate) undelivered_bytes: usize,
    /// Whether a `Closed` completion has been queued or delivered.
    pub(crate) reported_closed: bool,
    /// A failure that the shard will see when it next uses the socket.
    pub(crate) broken: Option<CloseReason>,
}

/// The receive mode that the shard requested.
#[derive(Debug)]
pub(crate) enum Mode {
    Stopped,
    Receiving,
    Into { buffer: PooledBuffer, bytes_min: usize, bytes_max: usize },
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct Pipe {
    /// Data that the sender holds until the window opens.
    pub(crate) unsent: BytesMut,
    /// The number of bytes in transit.
    pub(crate) wire_bytes: usize,
    /// Data that has arrived but has not been read.
    pub(crate) arrived: BytesMut,
    /// The limit in bytes on data that is in transit or unread.
    pub(crate) window_bytes: usize,
    /// The arrival time of the last piece in transit.
    last_arrival: u64,
    pub(crate) fin: Fin,
}

/// The progress of closing one direction of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fin {
    #[default]
    None,
    /// The sender closes once its unsent data has left.
    Queued,
    /// The FIN is in transit.
    Sent,
    /// The receiver has everything.
    Arrived,
}

impl Pipe {
    pub(crate) fn new(window_bytes: usize) -> Self {
        Self { window_bytes, ..Self::default() }
    }

    /// Returns the arrival time of the next piece, which cannot overtake the earlier ones.
    pub(crate) fn next_arrival(&mut self, earliest: u64) -> u64 {
        self.last_arrival = self.last_arrival.max(earliest);
        self.last_arrival
    }

    /// Returns how many bytes the window allows to be sent now.
    pub(crate) fn room_bytes(&self) -> usize {
        self.window_bytes.saturating_sub(self.wire_bytes + self.arrived.len())
    }
}

impl Link {
    pub(crate) const fn socket_mut(&mut self) -> Option<&mut Socket> {
        match &mut self.server {
            Server::Open(socket) => Some(socket),
            Server::Waiting | Server::Gone => None,
        }
    }
}

impl Net {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            links: BTreeMap::new(),
            next_client: 0,
            tables: (0..shards).map(|_| Vec::new()).collect(),
            ready_clients: VecDeque::new(),
            reachable: BTreeSet::new(),
            dialled: Vec::new(),
        }
    }

    /// A new connection, not accepted yet.
    pub(crate) fn connect(&mut self, listener: ListenerId, window_bytes: usize) -> ClientId {
        let id = ClientId(self.next_client);
        self.next_client += 1;

        // Ports are reused after 60,000 connections, as on a real host.
        let port = u16::try_from(id.0 % 60_000 + 1024).expect("below 61,024");
        let link = Link {
            listener,
            peer: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
            to_server: Pipe::new(window_bytes),
            to_client: Pipe::new(window_bytes),
            server: Server::Waiting,
            client_reads: true,
            client_end: None,
        };
        self.links.insert(id, link);
        id
    }

    /// Allocates a slot in the shard's socket table.
    pub(crate) fn take_slot(&mut self, shard: ShardId, client: ClientId) -> SocketId {
        let table = &mut self.tables[usize::from(shard.0)];
        let free = table.iter().position(|slot| slot.client.is_none());
        let index = free.unwrap_or_else(|| {
            table.push(Slot { generation: 0, client: None });
            table.len() - 1
        });

        let slot = &mut table[index];
        slot.generation += 1;
        slot.client = Some(client);
        let index = u32::try_from(index).expect("far fewer sockets");
        SocketId { slot: index, generation: slot.generation }
    }

    /// Frees the slot.
    pub(crate) fn free_slot(&mut self, shard: ShardId, socket: SocketId) {
        self.tables[usize::from(shard.0)][socket.slot as usize].client = None;
    }

    /// Returns the connection of a shard's socket, unless the socket ID is stale.
    pub(crate) fn client_of(&self, shard: ShardId, socket: SocketId) -> Option<ClientId> {
        let slot = self.tables[usize::from(shard.0)].get(socket.slot as usize)?;
        if slot.generation == socket.generation { slot.client } else { None }
    }

    /// Returns the server's socket of a connection, while a shard has it open.
    pub(crate) fn socket_mut(&mut self, client: ClientId) -> Option<&mut Socket> {
        self.links.get_mut(&client)?.socket_mut()
    }

    /// Clears all socket tables because the process has ended.
    pub(crate) fn clear_tables(&mut self) {
        for table in &mut self.tables {
            table.clear();
        }
    }

    pub(crate) fn mark_ready(&mut self, client: ClientId) {
        if !self.ready_clients.contains(&client) {
            self.ready_clients.push_back(client);
        }
    }

    /// Removes the connection if both ends have closed it.
    pub(crate) fn remove_if_closed(&mut self, client: ClientId) {
        let is_closed = self
            .links
            .get(&client)
            .is_some_and(|link| matches!(link.server, Server::Gone) && !link.client_reads);
        if is_closed {
            self.links.remove(&client);
            self.ready_clients.retain(|&other| other != client);
        }
    }
}
