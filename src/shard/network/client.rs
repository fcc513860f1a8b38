//! A client's connection as the broker sees it: which requests run, which wait, how much it holds.
//!
//! Kafka runs one request of a connection at a time. Here Produce requests of one connection
//! overlap, because nothing a client can observe depends on it but speed: they reach each
//! partition's log in order, and replies leave in order anyway. Every other request waits until
//! those before it are answered, and those behind it wait for it.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::{Mono, Op, SocketId};
use millrace_net::Connection;
use millrace_replication::{BrokerId, Principal};
use millrace_tls::Channel;

use crate::shard::network::login::Login;
use crate::shard::network::reply::ReplyTo;

/// Requests of one connection that may be received and not answered. More are left in the socket.
pub(crate) const REQUESTS_IN_FLIGHT_MAX: usize = 256;

/// Bytes of requests of one connection that may be received and not answered, unless it is one
/// request alone.
pub(crate) const BYTES_IN_FLIGHT_MAX: usize = 64 << 20;

/// Bytes of replies that a connection may leave with us; above it no further request runs. Kafka
/// runs none until the last reply is written.
pub(crate) const UNSENT_BYTES_MAX: usize = 1 << 20;

/// With more bytes of requests than this on a connection, ready replies leave at once: what a send costs
/// does not show beside the records, and the client is to go on.
pub(crate) const HELD_BYTES_MAX: usize = 64 << 10;

/// What a connection's requests are doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Busy {
    /// None runs.
    Idle,
    /// So many Produce requests run.
    Produce(u32),
    /// One request of another kind runs. If it waits for something, this is where.
    Exclusive(Option<Key>),
}

/// Whether ready replies wait for others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Held {
    /// They leave.
    No,
    /// They begin to wait.
    Restart,
    /// They go on waiting.
    Still,
}

/// One client's connection.
#[derive(Debug)]
pub(crate) struct Client {
    /// Frames in, replies out. What gives it operations for the socket goes by [`Client::drive`].
    pub connection: Connection,
    /// What stands between it and the driver where the listener has TLS.
    pub channel: Option<Box<Channel>>,
    /// Which listener it came through, by index into the configured ones.
    pub listener: u16,
    /// Its address.
    pub peer: SocketAddr,
    /// The address of ours that it connected to.
    pub local: SocketAddr,
    /// Who it speaks for: nobody known until it has logged in.
    pub principal: Principal,
    /// How it comes in, where its listener asks for a login.
    pub login: Option<Box<Login>>,
    /// When it last sent or was sent something.
    pub last_active: Mono,
    /// What its requests are doing.
    pub busy: Busy,
    /// The broker that it is from, if that tells by it that it is alive.
    pub speaks_for: Option<BrokerId>,
    /// It is no connection but a request that a broker handed on: where the answer goes.
    pub(crate) envelope: Option<Box<ReplyTo>>,
    /// Name and version of its software, as it told in ApiVersions.
    pub software: Option<(String, String)>,
    /// When the send under way began.
    pub send_began: Mono,
    /// Frames, and when each was received.
    waiting: VecDeque<(Mono, Bytes)>,
    bytes_in_flight: usize,
    /// Its requests wait until then: it used more than its quota.
    pub throttled_until: Option<Mono>,
    /// The name it gave itself last.
    calls_itself: Option<Box<str>>,
    /// It is to be closed once what is ready has been sent.
    pub closing: bool,
    /// Requests that began and that ended; both wrap.
    began: u32,
    ended: u32,
    /// Ready replies wait until so many have ended.
    held_until: Option<u32>,
}

impl Client {
    /// A new connection.
    pub(crate) const fn new(
        connection: Connection,
        listener: u16,
        (peer, local): (SocketAddr, SocketAddr),
        principal: Principal,
        now: Mono,
    ) -> Self {
        Self {
            connection,
            channel: None,
            listener,
            peer,
            local,
            principal,
            login: None,
            last_active: now,
            busy: Busy::Idle,
            speaks_for: None,
            envelope: None,
            software: None,
            send_began: now,
            waiting: VecDeque::new(),
            bytes_in_flight: 0,
            throttled_until: None,
            calls_itself: None,
            closing: false,
            began: 0,
            ended: 0,
            held_until: None,
        }
    }

    /// The driver's name for the connection.
    pub(crate) const fn socket(&self) -> SocketId {
        self.connection.socket()
    }

    /// Has the connection do something. Its operations go to `ops`, or through its channel, if it has one:
    /// that is then on the list `channels` of those that have something to do.
    pub(crate) fn drive<M, T>(
        &mut self,
        (key, channels): (Key, &mut Vec<Key>),
        ops: &mut Vec<Op<M>>,
        act: impl FnOnce(&mut Connection, &mut Vec<Op<M>>) -> T,
    ) -> T {
        let Some(channel) = &mut self.channel else { return act(&mut self.connection, ops) };
        let mut own = Vec::new();
        let result = act(&mut self.connection, &mut own);
        if !own.is_empty() {
            for op in own {
                channel.request(op, ops);
            }
            channels.push(key);
        }
        result
    }

    /// The name it gave itself in the request that runs.
    pub(crate) fn client_id(&self) -> Option<&str> {
        self.calls_itself.as_deref()
    }

    /// Remembers the name that it gives itself.
    pub(crate) fn set_client_id(&mut self, client_id: Option<&str>) {
        if self.calls_itself.as_deref() != client_id {
            self.calls_itself = client_id.map(Box::from);
        }
    }

    /// Queues a frame.
    pub(crate) fn enqueue(&mut self, now: Mono, frame: Bytes) {
        self.bytes_in_flight += frame.len();
        self.waiting.push_back((now, frame));
    }

    /// True if there is too much of this connection to take in more. Before a login that is what a single
    /// frame may have: nobody known makes us hold more.
    pub(crate) fn is_saturated(&self) -> bool {
        let requests = self.waiting.len() + self.connection.in_flight();
        let bytes_max = match &self.login {
            Some(login) if !login.is_in() => self.connection.frame_bytes_max(),
            Some(_) | None => BYTES_IN_FLIGHT_MAX,
        };
        requests >= REQUESTS_IN_FLIGHT_MAX || self.bytes_in_flight > bytes_max
    }

    /// Whether a frame is a request that runs beside others; no step of a login does.
    fn runs_beside_others(&self, frame: &[u8]) -> bool {
        self.login.as_ref().is_none_or(|login| login.is_at_rest()) && runs_beside_others(frame)
    }

    /// Bytes of requests that are received and not answered.
    #[cfg(test)]
    pub(crate) const fn bytes_in_flight(&self) -> usize {
        self.bytes_in_flight
    }

    /// Bytes of requests that have not begun to run.
    pub(crate) fn unstarted_bytes(&self) -> usize {
        self.waiting.iter().map(|(_, frame)| frame.len()).sum()
    }

    /// Takes the next frame that may run now, with the time it was received.
    pub(crate) fn next_runnable(&mut self) -> Option<(Mono, Bytes)> {
        if self.closing
            || self.throttled_until.is_some()
            || self.connection.unsent_bytes() > UNSENT_BYTES_MAX
        {
            return None;
        }
        let overlaps = match self.busy {
            Busy::Idle => true,
            Busy::Produce(_) => {
                self.waiting.front().is_some_and(|(_, frame)| self.runs_beside_others(frame))
            }
            Busy::Exclusive(_) => false,
        };
        if !overlaps {
            return None;
        }
        let (received, frame) = self.waiting.pop_front()?;
        self.began = self.began.wrapping_add(1);
        self.busy = match self.busy {
            Busy::Produce(count) => Busy::Produce(count + 1),
            Busy::Idle | Busy::Exclusive(_) if self.runs_beside_others(&frame) => Busy::Produce(1),
            Busy::Idle | Busy::Exclusive(_) => Busy::Exclusive(None),
        };
        Some((received, frame))
    }

    /// Whether ready replies wait for those of the small Produce requests that ran when the first of them
    /// was ready. Some of those are with other shards, and come back together: one send for all keeps the
    /// client's next requests together, too. What comes later does not prolong it.
    pub(crate) fn hold(&mut self) -> Held {
        let is_small = self.bytes_in_flight <= HELD_BYTES_MAX;
        if !matches!(self.busy, Busy::Produce(_)) || !is_small || self.closing {
            self.held_until = None;
            return Held::No;
        }
        let Some(until) = self.held_until else {
            self.held_until = Some(self.began);
            return Held::Restart;
        };
        if until.wrapping_sub(self.ended).cast_signed() > 0 {
            return Held::Still;
        }
        self.held_until = None;
        Held::No
    }

    /// Ready replies have waited long enough.
    pub(crate) fn let_go(&mut self) {
        if self.held_until.is_some() {
            self.held_until = Some(self.ended);
        }
    }

    /// A request of `frame_bytes` bytes has been answered, or owes no answer.
    pub(crate) fn finish(&mut self, frame_bytes: usize) {
        self.bytes_in_flight -= frame_bytes;
        self.ended = self.ended.wrapping_add(1);
        self.busy = match self.busy {
            Busy::Produce(count) if count > 1 => Busy::Produce(count - 1),
            Busy::Produce(_) | Busy::Exclusive(_) => Busy::Idle,
            Busy::Idle => unreachable!("a request ends on a connection where none runs"),
        };
    }
}

/// Whether a request runs beside others of its kind: Produce, whose API key is 0, outside of transactions. In
/// one the first batch for a partition may have to wait, and those behind it must not come before it.
fn runs_beside_others(frame: &[u8]) -> bool {
    frame.starts_with(&[0, 0]) && !is_transactional(frame).unwrap_or(false)
}

/// Whether a Produce request names a transaction: the first field of its body, behind key, version,
/// correlation id and the client's name; `None` if it is too short.
fn is_transactional(frame: &[u8]) -> Option<bool> {
    const FLEXIBLE_FROM: u8 = 9;
    let name_bytes = i16::from_be_bytes(*frame.get(8..10)?.first_chunk()?);
    let body = frame.get(10 + usize::try_from(name_bytes).unwrap_or(0)..)?;
    Some(if *frame.get(3)? >= FLEXIBLE_FROM {
        // No tags in the header, and no name; any other request runs alone.
        !body.starts_with(&[0, 0])
    } else {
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
            (address, address),
            Principal::anonymous(),
            Mono(0),
        )
    }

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
        let frame =
            |version: u8, body: &[u8]| [&[0, 0, 0, version, 0, 0, 0, 7, 0, 1, b'c'], body].concat();
        for plain in [frame(8, &[0xff, 0xff, 0, 1]), frame(12, &[0, 0, 0, 1])] {
            assert!(runs_beside_others(&plain), "{plain:?}");
        }
        for transactional in [frame(8, &[0, 1, b't', 0, 1]), frame(12, &[0, 2, b't', 0, 1])] {
            assert!(!runs_beside_others(&transactional), "{transactional:?}");
        }
        assert!(!runs_beside_others(&[0, 1, 0, 12]), "Fetch");
    }

    #[test]
    fn replies_wait_for_the_requests_that_ran_and_not_for_later_ones() {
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
        assert_eq!((client.hold(), client.hold()), (Held::Restart, Held::Still));
        begin(&mut client);
        client.finish(4);
        assert_eq!(client.hold(), Held::Still);
        client.finish(4);
        assert_eq!(client.hold(), Held::No, "the fourth came later");
        assert_eq!(client.hold(), Held::Restart);
        client.let_go();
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
