//! The state of one client connection: its running and queued requests and its memory use.
//!
//! Kafka runs one request per connection at a time. Here Produce requests overlap, which a client
//! can observe only as speed: they reach each partition's log in order, and responses are sent in
//! order. Any other request waits for the requests before it and blocks those after it.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use millrace_io::budget::Reservation;
use millrace_io::slab::Key;
use millrace_io::{Mono, Op, SocketId};
use millrace_net::{ApiKey, Connection};
use millrace_replication::{BrokerId, Principal};
use millrace_tls::Channel;

use crate::network::credit::Credit;
use crate::network::limiter::ConnectionId;
use crate::network::login::Login;
use crate::network::merge_pacing::{MergePacing, UnmergedWrite};
use crate::network::receiving::Sender;
use crate::network::reply::ReplyTo;
use crate::network::socket_buffers::SocketBuffers;
use crate::network::unsent::Unsent;

/// The most outstanding requests on one connection. Further requests stay in the socket buffer.
pub(crate) const REQUESTS_IN_FLIGHT_MAX: usize = 256;

/// The most bytes of outstanding requests on one connection. A single request may exceed it.
pub(crate) const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// The most bytes of unsent responses on one connection before it stops starting requests. Kafka
/// starts none until the previous response is written.
pub(crate) const UNSENT_BYTES_MAX: usize = 32 << 10;

/// Responses are not held back if a connection has more bytes of requests than this. The cost of a
/// send is then negligible compared with the records, and the client must not be stalled.
pub(crate) const HELD_BYTES_MAX: usize = 64 << 10;

/// The requests that are running on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Busy {
    Idle,
    /// This many Produce requests are running.
    Produce(u32),
    /// One other request is running. Holds its key if it is parked.
    Exclusive(Option<Key>),
}

/// Whether ready responses are held back so that they can be sent together with later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Held {
    No,
    /// The hold has just started.
    Started,
    /// The hold continues.
    Continuing,
}

/// A client connection.
#[derive(Debug)]
pub(crate) struct Client {
    /// The framing layer. Calls that emit socket operations must go through [`Client::drive`].
    pub connection: Connection,
    /// The TLS layer between the connection and the I/O driver, if the listener uses TLS.
    pub tls: Option<Box<Channel>>,
    /// The index of the listener that accepted the connection.
    pub listener: u16,
    /// The client's address.
    pub peer: SocketAddr,
    /// The local address that the client connected to.
    pub local: SocketAddr,
    /// The authenticated principal. It is anonymous until the client has authenticated.
    pub principal: Principal,
    /// The SASL state, if the listener uses SASL.
    pub login: Option<Box<Login>>,
    /// The time of the last receive or send.
    pub last_active: Mono,
    pub(super) busy: Busy,
    /// Whether the latest request that ran alone is a long poll.
    is_latest_long_poll: bool,
    /// Whether the peer is another node of the cluster. See `node_traffic.rs`.
    pub is_node: bool,
    /// Whether the connection is in a queue of the scheduler.
    pub(super) is_deferred: bool,
    /// Whether its requests filled their latest slice.
    pub(super) was_expensive: bool,
    /// Whether a running request keeps later ones from starting.
    pub(super) is_suspended: bool,
    /// Whether the peer has closed its end while Produce requests had yet to start.
    pub(super) is_at_eof: bool,
    pub(super) sender: Sender,
    pub(super) credit: Credit,
    pub(super) unsent: Unsent,
    /// The memory of the running request, if it lists many items.
    pub(super) decoded: Option<Box<Reservation>>,
    pub(super) socket_buffers: SocketBuffers,
    /// The broker that sends its heartbeats on this connection, if any.
    pub(super) heartbeat_broker: Option<BrokerId>,
    /// Whether the connection has opened a share session, which ends with it.
    pub(super) has_share_session: bool,
    /// The parked request in which its latest fetch without a session is kept for the next one.
    pub(super) kept_fetch: Option<Key>,
    /// The destination of the Envelope response, if this entry represents a forwarded request.
    pub(crate) envelope: Option<Box<ReplyTo>>,
    /// The client software name and version from ApiVersions.
    pub software: Option<(String, String)>,
    /// When the latest send started.
    pub send_began: Mono,
    /// The queued request frames, each with the time at which it was received.
    waiting: VecDeque<(Mono, Bytes)>,
    bytes_in_flight: usize,
    /// Set once the connection has sent batches to merge, whose responses take too long to wait for.
    pub(super) merge_pacing: Option<Box<MergePacing>>,
    /// Its latest write to a topic without merging that requested an acknowledgement.
    pub unmerged_write: Option<UnmergedWrite>,
    /// The end of the throttle time, if the client has exceeded a quota.
    pub throttled_until: Option<Mono>,
    /// The end of the last deliberate wait, such as a long poll or a throttle time.
    pub waited_until: Mono,
    /// The most recent client id.
    latest_id: Option<Box<str>>,
    /// True if the connection closes once its outstanding responses have been sent.
    pub closing: bool,
    /// The numbers of requests that have started and ended. Both wrap around.
    began: u32,
    ended: u32,
    /// Ready responses are held back until `ended` reaches this value.
    held_until: Option<u32>,
}

impl Client {
    pub(crate) fn new(
        connection: Connection,
        listener: u16,
        id: ConnectionId,
        principal: Principal,
        now: Mono,
    ) -> Self {
        Self {
            connection,
            tls: None,
            listener,
            peer: id.peer,
            local: id.local,
            principal,
            login: None,
            last_active: now,
            busy: Busy::Idle,
            is_latest_long_poll: false,
            is_node: false,
            is_deferred: false,
            was_expensive: false,
            is_suspended: false,
            is_at_eof: false,
            sender: Sender::default(),
            credit: Credit::default(),
            unsent: Unsent::default(),
            decoded: None,
            socket_buffers: SocketBuffers::default(),
            heartbeat_broker: None,
            has_share_session: false,
            kept_fetch: None,
            envelope: None,
            software: None,
            send_began: now,
            waiting: VecDeque::new(),
            bytes_in_flight: 0,
            merge_pacing: None,
            unmerged_write: None,
            throttled_until: None,
            waited_until: now,
            latest_id: None,
            closing: false,
            began: 0,
            ended: 0,
            held_until: None,
        }
    }

    pub(crate) const fn connection_id(&self) -> ConnectionId {
        ConnectionId { peer: self.peer, local: self.local }
    }

    pub(crate) const fn socket(&self) -> SocketId {
        self.connection.socket()
    }

    /// Runs `act` on the connection. Its operations go to `ops`, or through the TLS layer if there
    /// is one; in that case `key` is added to `active_tls`, the list of TLS layers with work to do.
    pub(crate) fn drive<M, T>(
        &mut self,
        key: Key,
        active_tls: &mut Vec<Key>,
        ops: &mut Vec<Op<M>>,
        act: impl FnOnce(&mut Connection, &mut Vec<Op<M>>) -> T,
    ) -> T {
        let Some(channel) = &mut self.tls else { return act(&mut self.connection, ops) };

        let mut plaintext_ops = Vec::new();
        let result = act(&mut self.connection, &mut plaintext_ops);
        if !plaintext_ops.is_empty() {
            for op in plaintext_ops {
                channel.submit(op, ops);
            }
            active_tls.push(key);
        }
        result
    }

    /// Returns the client id of the current request.
    pub(crate) fn client_id(&self) -> Option<&str> {
        self.latest_id.as_deref()
    }

    /// Stores the client id. This allocates only if the id has changed.
    #[inline]
    pub(crate) fn set_client_id(&mut self, client_id: Option<&[u8]>) {
        if self.client_id().map(str::as_bytes) != client_id {
            self.latest_id = client_id.map(|id| String::from_utf8_lossy(id).into());
        }
    }

    #[inline]
    pub(crate) fn enqueue(&mut self, now: Mono, frame: Bytes) {
        self.bytes_in_flight += frame.len();
        self.waiting.push_back((now, frame));
    }

    /// Returns true if the connection holds too much to read more. Before authentication the limit
    /// is one frame, so that an unauthenticated client cannot consume more memory.
    pub(crate) fn is_saturated(&self) -> bool {
        let requests = self.waiting.len() + self.connection.in_flight();
        let bytes_max = match &self.login {
            Some(login) if !login.is_authenticated() => self.connection.frame_bytes_max(),
            Some(_) | None => BYTES_IN_FLIGHT_MAX,
        };
        requests >= REQUESTS_IN_FLIGHT_MAX || self.bytes_in_flight > bytes_max
    }

    /// Returns true if the frame may run concurrently with others, which it may not during a login.
    fn runs_concurrently(&self, frame: &[u8]) -> bool {
        self.login.as_ref().is_none_or(|login| login.is_established()) && runs_concurrently(frame)
    }

    /// Returns the size of the outstanding requests.
    pub(crate) const fn bytes_in_flight(&self) -> usize {
        self.bytes_in_flight
    }

    pub(crate) fn has_unstarted(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn next_unstarted(&self) -> Option<&Bytes> {
        self.waiting.front().map(|(_, frame)| frame)
    }

    /// Returns whether a request that has yet to start is larger than `bytes`.
    pub(super) fn has_unstarted_above(&self, bytes: usize) -> bool {
        self.waiting.iter().any(|(_, frame)| frame.len() > bytes)
    }

    /// Returns whether a long poll is running or queued, so that later requests wait for it.
    pub(super) fn has_long_poll(&self) -> bool {
        let is_running = matches!(self.busy, Busy::Exclusive(_)) && self.is_latest_long_poll;
        is_running || self.waiting.iter().any(|(_, frame)| is_long_poll(frame))
    }

    /// Returns whether a Produce request has yet to start, and no parked request is in its way.
    pub(super) fn has_unstarted_produce(&self) -> bool {
        !matches!(self.busy, Busy::Exclusive(_))
            && self.waiting.iter().any(|(_, frame)| runs_concurrently(frame))
    }

    /// Returns the size of the requests that have not started.
    pub(crate) fn unstarted_bytes(&self) -> usize {
        self.waiting.iter().map(|(_, frame)| frame.len()).sum()
    }

    /// Whether no further request may start, whatever is running.
    #[inline]
    fn is_blocked(&self) -> bool {
        self.closing
            || self.is_suspended
            || self.throttled_until.is_some()
            || self.connection.unsent_bytes() > UNSENT_BYTES_MAX
    }

    /// Returns false if a flush can neither send on, close nor resume the connection.
    #[inline]
    pub(super) fn may_need_flush(&self) -> bool {
        self.connection.in_flight() > 0
            || self.closing
            || self.is_at_eof
            || self.connection.is_paused()
    }

    /// Returns whether a request that overlaps with no other may start now.
    pub(super) fn can_start_alone(&self) -> bool {
        self.busy == Busy::Idle && !self.is_blocked()
    }

    /// Takes the next frame that may run now, with the time it was received.
    #[inline]
    pub(crate) fn next_runnable(&mut self) -> Option<(Mono, Bytes)> {
        if self.is_blocked() {
            return None;
        }

        let (_, frame) = self.waiting.front()?;
        let overlaps = self.runs_concurrently(frame);
        self.busy = match self.busy {
            Busy::Produce(count) if overlaps => Busy::Produce(count + 1),
            Busy::Idle if overlaps => Busy::Produce(1),
            Busy::Idle => {
                self.is_latest_long_poll = is_long_poll(frame);
                Busy::Exclusive(None)
            }
            Busy::Produce(_) | Busy::Exclusive(_) => return None,
        };

        self.began = self.began.wrapping_add(1);
        self.waiting.pop_front()
    }

    /// Decides whether ready responses wait for the small Produce requests that were running when
    /// the first response became ready. Requests on other shards complete together, and a single
    /// send keeps the client's next requests batched too. Later requests do not extend the hold.
    pub(crate) fn hold(&mut self) -> Held {
        let is_small = self.bytes_in_flight <= HELD_BYTES_MAX;
        if !matches!(self.busy, Busy::Produce(_))
            || !is_small
            || self.merge_pacing.is_some()
            || self.closing
        {
            self.held_until = None;
            return Held::No;
        }

        let Some(until) = self.held_until else {
            self.held_until = Some(self.began);
            return Held::Started;
        };
        // The signed difference counts the awaited requests, even after a counter has wrapped.
        if until.wrapping_sub(self.ended).cast_signed() > 0 {
            return Held::Continuing;
        }

        self.held_until = None;
        Held::No
    }

    /// Ends the hold on ready responses after it has timed out.
    pub(crate) fn release_hold(&mut self) {
        // The hold is marked as complete. Clearing it would make the next flush start another.
        if self.held_until.is_some() {
            self.held_until = Some(self.ended);
        }
    }

    /// Records that a request of `frame_bytes` bytes has completed.
    #[inline]
    pub(crate) fn finish(&mut self, frame_bytes: usize) {
        self.bytes_in_flight -= frame_bytes;
        self.credit.on_completed(frame_bytes);
        self.ended = self.ended.wrapping_add(1);
        self.busy = match self.busy {
            Busy::Produce(count) if count > 1 => Busy::Produce(count - 1),
            Busy::Produce(_) => Busy::Idle,
            Busy::Exclusive(_) => {
                self.decoded = None;
                Busy::Idle
            }
            Busy::Idle => unreachable!("a request completed on an idle connection"),
        };
    }
}

/// Returns true for a non-transactional Produce request (API key 0), the only kind that may run
/// concurrently. A transaction's first batch for a partition may have to wait for verification, and
/// later batches must not overtake it.
fn runs_concurrently(frame: &[u8]) -> bool {
    frame.starts_with(&[0, 0]) && !is_transactional(frame).unwrap_or(false)
}

/// Returns whether a request may wait for other clients, for as long as its sender chooses.
fn is_long_poll(frame: &[u8]) -> bool {
    const APIS: [i16; 4] = [
        ApiKey::Fetch.code(),
        ApiKey::ShareFetch.code(),
        ApiKey::JoinGroup.code(),
        ApiKey::SyncGroup.code(),
    ];
    frame.first_chunk().is_some_and(|key| APIS.contains(&i16::from_be_bytes(*key)))
}

/// Returns whether a Produce request has a transactional id, or `None` if it is too short. That is
/// the first field after the API key, version, correlation id and client id.
fn is_transactional(frame: &[u8]) -> Option<bool> {
    const FLEXIBLE_FROM: u8 = 9;
    const VERSION_LOW_BYTE_AT: usize = 3;
    const CLIENT_ID_LENGTH_AT: usize = 8;
    const CLIENT_ID_AT: usize = 10;
    let client_id_bytes =
        i16::from_be_bytes(*frame.get(CLIENT_ID_LENGTH_AT..CLIENT_ID_AT)?.first_chunk()?);
    // A null client id has the length -1.
    let body = frame.get(CLIENT_ID_AT + usize::try_from(client_id_bytes).unwrap_or(0)..)?;

    Some(if *frame.get(VERSION_LOW_BYTE_AT)? >= FLEXIBLE_FROM {
        // Match empty header tags and a null transactional id. Any other request runs alone.
        !body.starts_with(&[0, 0])
    } else {
        // A null transactional id has the length -1.
        !body.starts_with(&[0xff, 0xff])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> Client {
        let address = SocketAddr::from(([127, 0, 0, 1], 9092));
        let socket = SocketId { slot: 0, generation: 0 };
        Client::new(
            Connection::new(socket, 1 << 20),
            0,
            ConnectionId { peer: address, local: address },
            Principal::anonymous(),
            Mono(0),
        )
    }

    /// These frames have only an API key and a version, so each is 4 bytes long.
    const PRODUCE: &[u8] = &[0, 0, 0, 9];
    const FETCH: &[u8] = &[0, 1, 0, 12];

    #[test]
    fn produce_requests_overlap_and_everything_else_runs_alone() {
        let mut client = client();
        for frame in [PRODUCE, PRODUCE, FETCH, PRODUCE] {
            client.enqueue(Mono(0), Bytes::from_static(frame));
        }

        assert!(client.next_runnable().is_some());
        assert!(client.next_runnable().is_some());
        assert_eq!(client.busy, Busy::Produce(2));
        assert!(client.next_runnable().is_none(), "fetch waits for both");

        client.finish(4);
        assert!(client.next_runnable().is_none());
        client.finish(4);
        assert_eq!(client.next_runnable().map(|(_, frame)| frame).as_deref(), Some(FETCH));
        assert!(client.next_runnable().is_none(), "produce waits for fetch");

        client.finish(4);
        assert_eq!(client.next_runnable().map(|(_, frame)| frame).as_deref(), Some(PRODUCE));
        client.finish(4);
        assert_eq!((client.busy, client.bytes_in_flight()), (Busy::Idle, 0));
    }

    #[test]
    fn produce_in_a_transaction_runs_alone() {
        // The header has API key 0, the version, correlation id 7 and the client id "c". The
        // transactional id follows, in version 12 after an empty list of tags.
        let frame =
            |version: u8, body: &[u8]| [&[0, 0, 0, version, 0, 0, 0, 7, 0, 1, b'c'], body].concat();

        for plain in [frame(8, &[0xff, 0xff, 0, 1]), frame(12, &[0, 0, 0, 1])] {
            assert!(runs_concurrently(&plain), "{plain:?}");
        }
        for transactional in [frame(8, &[0, 1, b't', 0, 1]), frame(12, &[0, 2, b't', 0, 1])] {
            assert!(!runs_concurrently(&transactional), "{transactional:?}");
        }
        assert!(!runs_concurrently(&[0, 1, 0, 12]), "Fetch");
    }

    #[test]
    fn hold_ends_when_the_requests_running_at_its_start_finish() {
        let mut client = client();
        let begin = |client: &mut Client| {
            client.enqueue(Mono(0), Bytes::from_static(PRODUCE));
            assert!(client.next_runnable().is_some());
        };

        begin(&mut client);
        client.finish(4);
        assert_eq!(client.hold(), Held::No, "nothing else runs");

        (0..3).for_each(|_| begin(&mut client));
        client.finish(4);
        assert_eq!((client.hold(), client.hold()), (Held::Started, Held::Continuing));

        begin(&mut client);
        client.finish(4);
        assert_eq!(client.hold(), Held::Continuing);
        client.finish(4);
        assert_eq!(client.hold(), Held::No, "the fourth came later");

        assert_eq!(client.hold(), Held::Started);
        client.release_hold();
        assert_eq!(client.hold(), Held::No);

        client.enqueue(Mono(0), Bytes::from(vec![0; HELD_BYTES_MAX]));
        assert_eq!(client.hold(), Held::No, "there is much to do");
    }

    #[test]
    fn a_connection_is_saturated_by_requests_or_by_bytes() {
        let mut client = client();
        for _ in 0..REQUESTS_IN_FLIGHT_MAX {
            assert!(!client.is_saturated());
            client.enqueue(Mono(0), Bytes::from_static(FETCH));
        }
        assert!(client.is_saturated());
    }
}
