//! Connections of listeners with TLS: between the driver and a connection stands its channel.
//!
//! A plain connection has none, and is not looked at here. The channels that have something to do are on a
//! list; they are run when the shard settles, so that nothing that they bring up waits for the next turn.

use millrace_io::slab::Key;
use millrace_io::{Chunk, Completion, ListenerId, Op, SocketId, Token};
use millrace_replication::SecurityProtocol;
use millrace_tls::{Channel, Event};

use super::audit::Audited;
use super::{Due, Shard, Turn};

/// A handshake and a login take no longer than this together, ms: whoever connects and says nothing holds a place.
const HANDSHAKE_MS_MAX: u64 = 30_000;

/// The last record of a connection that is closed here may take so long, ms, before the socket is closed.
const PARTING_MS_MAX: u64 = 1_000;

/// A listener with TLS cannot give a connection any.
pub(super) struct NotSecured;

impl Shard {
    /// The channel of a new connection, if its listener has TLS. Where it cannot be had there is no connection.
    pub(super) fn channel(
        &self,
        turn: &Turn,
        socket: SocketId,
        listener: ListenerId,
    ) -> Result<Option<Box<Channel>>, NotSecured> {
        let number = usize::from(listener.0);
        if !self.setup.listeners[number].security.protocol.has_tls() {
            return Ok(None);
        }
        let secured = self.setup.secured.get(number).and_then(Option::as_ref);
        let session = secured.ok_or(NotSecured)?.session(turn.now.wall).map_err(|_| NotSecured)?;
        Ok(Some(Box::new(Channel::new(socket, session).offloading(self.setup.kernel_tls_bytes))))
    }

    /// A connection that has to secure itself or to log in may speak.
    pub(super) fn expect_handshake(&mut self, turn: &Turn, key: Key) {
        self.deadlines.add(turn.now.mono.plus_ms(HANDSHAKE_MS_MAX), Due::Handshake(key));
    }

    pub(super) fn on_handshake_due(&mut self, turn: &mut Turn, key: Key) {
        let Some(client) = self.clients.get(key) else { return };
        if client.channel.as_ref().is_some_and(|channel| channel.is_opening()) {
            self.counters.handshakes_failed.add(1);
            self.close_client(turn, key);
        } else if client.login.as_ref().is_some_and(|login| !login.is_in()) {
            self.note_refused_login(turn.now.mono, key, None, "it took too long");
            self.close_client(turn, key);
        }
    }

    /// An operation of a channel has ended; the connection may be gone.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the names are those of reads and computations"
    )]
    pub(super) fn on_channel_completion(
        &mut self,
        token: Token,
        completion: Completion<super::MessageBatch>,
    ) {
        let Some(ended) = self.channel_names.ended(token) else { return };
        let Some(key) = self.client_of(ended.socket) else {
            return self.on_secured_peer_completion(ended, completion);
        };
        let client = self.clients.get_mut(key);
        let Some(channel) = client.and_then(|client| client.channel.as_mut()) else { return };
        match completion {
            Completion::Read { result, .. } => channel.on_read(ended, result),
            Completion::Computed { result, .. } => channel.on_computed(result, &self.pool),
            _ => unreachable!("a channel reads and computes"),
        }
        self.channels.push(key);
    }

    /// Lets the channels do what they can, until none has anything to do.
    pub(super) fn run_channels(&mut self, turn: &mut Turn) {
        while let Some(key) = self.channels.pop() {
            while let Some(event) = self.clients.get_mut(key).and_then(|client| {
                let channel = client.channel.as_mut()?;
                channel.next(&self.pool, &mut self.channel_names, turn.ops)
            }) {
                self.on_channel_event(turn, key, event);
            }
        }
    }

    fn on_channel_event(&mut self, turn: &mut Turn, key: Key, event: Event) {
        match event {
            Event::Opened => self.on_opened(turn, key),
            Event::Received(data) => self.take_received(turn, key, data),
            Event::Filled(buffer) => self.take_filled(turn, key, buffer),
            Event::Sent => self.client_sent(turn, key),
            Event::Closed => self.close_client(turn, key),
            Event::Failed(failure) => {
                self.report_failed(turn, key, &failure.to_string());
                self.close_client(turn, key);
            }
        }
    }

    /// Says on a socket that no client has any more that nothing follows, and then closes it.
    pub(super) fn part(&mut self, turn: &mut Turn, socket: SocketId, chunks: Vec<Chunk>) {
        turn.ops.push(Op::Send { socket, chunks });
        let until = turn.now.mono.plus_ms(PARTING_MS_MAX);
        self.parting.insert(socket, until);
        self.deadlines.add(until, Due::Parting(socket));
    }

    /// Closes such a socket. False if it is none.
    pub(super) fn end_parting(&mut self, turn: &mut Turn, socket: SocketId) -> bool {
        let Some(until) = self.parting.remove(&socket) else { return false };
        self.deadlines.remove(until, Due::Parting(socket));
        turn.ops.push(Op::Close { socket });
        true
    }

    /// The handshake is over: the certificate says who it is, unless it has yet to log in.
    fn on_opened(&mut self, turn: &mut Turn, key: Key) {
        self.counters.handshakes.add(1);
        let Some(client) = self.clients.get_mut(key) else { return };
        let listener = usize::from(client.listener);
        let Some(Some(secured)) = self.setup.secured.get(listener) else { return };
        if self.setup.listeners[listener].security.protocol != SecurityProtocol::Ssl {
            return;
        }
        let session = client.channel.as_ref().and_then(|channel| channel.session());
        match session.and_then(|session| secured.principal(session)) {
            Some(principal) => client.principal = principal,
            None => {
                self.report_failed(
                    turn,
                    key,
                    "no rule of ssl.principal.mapping.rules names its certificate",
                );
                self.close_client(turn, key);
            }
        }
    }

    /// A connection could not be secured. Its client often sees no more than that it was closed.
    fn report_failed(&mut self, turn: &Turn, key: Key, why: &str) {
        let Some(client) = self.clients.get(key) else { return };
        self.counters.handshakes_failed.add(1);
        let listener = &self.setup.listeners[usize::from(client.listener)].name;
        let note = format!("listener {listener}: {} was not let in: {why}", client.peer);
        self.audit(turn.now.mono, Audited::Refusal, note);
    }
}
