//! Responses to clients: where one goes, how it is framed, and what is measured when it is ready.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::{Chunk, Mono, SocketId};
use millrace_net::header::{RequestHeader, begin_response, finish_frame};
use millrace_net::messages::envelope::EnvelopeResponse;
use millrace_net::{ApiKey, Connection, ErrorCode, ReplySlot, Request as Api};
use millrace_replication::Principal;
use millrace_wire::{Reader, WireError, Writer};

use crate::metrics::slowest::{CLIENT_ID_CHARS_MAX, SLOW_NS_MIN, SlowRequest, Slowest};
use crate::shard::context::Context;
use crate::shard::network::Network;
use crate::shard::network::client::{Busy, Client};
use crate::shard::network::quotas::report_wait;

/// Where the reply to a request goes, and how it is written.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    /// The connection.
    pub client: Key,
    /// The reply's place; none for Produce with acks=0.
    pub slot: Option<ReplySlot>,
    /// Echoed.
    pub correlation_id: i32,
    /// The API.
    pub api: ApiKey,
    /// The request's version, and the reply's.
    pub version: i16,
    /// Bytes of the request's frame, given back when it is over.
    pub frame_bytes: usize,
    /// When the request was taken up.
    pub began: Mono,
    /// How long the client has to wait for what its requests before took, ms.
    pub throttle_ms: i32,
    /// From being received to being taken up, ns.
    pub queue_ns: u64,
    /// How long it waited for records, ns.
    pub park_ns: u64,
}

impl ReplyTo {
    /// The answer to such a token.
    pub(super) const fn bare(client: Key, slot: ReplySlot, frame_bytes: usize, now: Mono) -> Self {
        Self {
            client,
            slot: Some(slot),
            correlation_id: 0,
            api: ApiKey::SaslAuthenticate,
            version: BARE,
            frame_bytes,
            began: now,
            throttle_ms: 0,
            queue_ns: 0,
            park_ns: 0,
        }
    }

    /// True if the answer has no header either.
    pub(super) const fn is_bare(&self) -> bool {
        self.version == BARE
    }
}

/// The version of what has none: a token of a login without a request around it.
pub(crate) const BARE: i16 = -1;

/// A request on its way into a handler.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// Where the reply goes.
    pub to: ReplyTo,
    /// The whole frame, without its length.
    pub frame: Bytes,
    /// Where the body starts in it.
    pub body_at: usize,
}

impl Request {
    /// The name the client gives itself.
    pub(crate) fn client_id(&self) -> Option<&str> {
        RequestHeader::decode(&mut Reader::new(&self.frame)).ok()?.client_id
    }

    /// Decodes the body. Bytes behind it are ignored, as Kafka does.
    pub(crate) fn decode<R: Api>(&self) -> Result<R, WireError> {
        let mut reader = Reader::new(&self.frame);
        reader.raw(self.body_at)?;
        R::decode(&mut reader, self.to.version)
    }
}

impl Network {
    /// Ends a request with a response.
    pub(crate) fn reply(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        response: &impl millrace_net::Message,
    ) {
        self.reply_with(cx, to, |writer, version| response.encode(writer, version));
    }

    /// Ends a request with the response body that a function writes.
    pub(crate) fn reply_with(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        body: impl FnOnce(&mut Writer, i16),
    ) {
        let mut writer = begin_response(to.api, to.version, to.correlation_id);
        let header_bytes = writer.as_slice().len();
        body(&mut writer, to.version);
        let mut frame = finish_frame(writer);
        if to.throttle_ms > 0 {
            report_wait(&mut frame, to, header_bytes);
        }
        if let Some(slot) = to.slot
            && let Some(client) = self.clients.get_mut(to.client)
        {
            client.connection.reply_frame(slot, frame);
            self.end_request(cx, to);
        } else {
            self.reply_chunks(cx, to, vec![Chunk::Bytes(Bytes::from(frame))]);
        }
    }

    /// Replies with finished chunks, prefix and header included, and ends the request.
    pub(crate) fn reply_chunks(&mut self, cx: &mut Context, to: &ReplyTo, chunks: Vec<Chunk>) {
        if let Some(slot) = to.slot
            && let Some(client) = self.clients.get_mut(to.client)
        {
            client.connection.reply(slot, chunks);
        } else {
            self.reply_in_envelope(cx, to, &chunks);
        }
        self.end_request(cx, to);
    }

    fn end_request(&mut self, cx: &mut Context, to: &ReplyTo) {
        let took_ns = cx.now.mono.since(to.began);
        cx.counters.api(to.api).observe(took_ns);
        self.note_if_slow(cx, to, took_ns);
        self.finish_request(cx, to.client, to.frame_bytes);
    }

    /// Hands a request to the recorder of slow ones, unless it is faster than all in there.
    fn note_if_slow(&mut self, cx: &Context, to: &ReplyTo, took_ns: u64) {
        let work_ns = took_ns.saturating_sub(to.park_ns);
        let period = Slowest::period_of(cx.now.mono);
        if period != self.slow_period {
            (self.slow_period, self.slow_ns_min) = (period, SLOW_NS_MIN);
        }
        if to.queue_ns + work_ns <= self.slow_ns_min {
            return;
        }
        let Some(client) = self.clients.get(to.client) else { return };
        let name = client.client_id().unwrap_or_default();
        self.slow_ns_min = cx.counters.slowest.note(SlowRequest {
            api: to.api,
            client_id: name.chars().take(CLIENT_ID_CHARS_MAX).collect(),
            peer: client.peer,
            ended: cx.now.mono,
            queue_ns: to.queue_ns,
            work_ns,
            park_ns: to.park_ns,
        });
    }

    /// Ends a request that owes no reply.
    pub(crate) fn finish_silently(&mut self, cx: &mut Context, to: &ReplyTo) {
        self.reply_chunks(cx, to, Vec::new());
    }

    /// Whether another broker has handed a client's request on to this node.
    pub(crate) fn is_in_envelope(&self, client: Key) -> bool {
        self.clients.get(client).is_some_and(|client| client.envelope.is_some())
    }

    /// A request that came in an envelope is answered: so goes the answer.
    fn reply_in_envelope(&mut self, cx: &mut Context, to: &ReplyTo, chunks: &[Chunk]) {
        /// The frame's length, which is the envelope's matter.
        const LENGTH_BYTES: usize = 4;
        if !self.is_in_envelope(to.client) {
            return;
        }
        let Some(outer) = self.clients.remove(to.client).and_then(|it| it.envelope) else { return };
        let bytes = chunks.iter().flat_map(|chunk| match chunk {
            Chunk::Bytes(bytes) => bytes.to_vec(),
            // What the controller decides is said from memory.
            Chunk::File { .. } | Chunk::Tls(_) => Vec::new(),
        });
        let frame: Vec<u8> = bytes.skip(LENGTH_BYTES).collect();
        self.reply_envelope(cx, &outer, Ok(Bytes::from(frame)));
    }

    /// The same if another node has to be asked. False if the request came in no envelope.
    pub(crate) fn refuse_in_envelope(&mut self, cx: &mut Context, to: &ReplyTo) -> bool {
        let is_envelope = self.is_in_envelope(to.client);
        if is_envelope
            && let Some(outer) = self.clients.remove(to.client).and_then(|it| it.envelope)
        {
            self.reply_envelope(cx, &outer, Err(ErrorCode::NotController));
            self.finish_request(cx, to.client, to.frame_bytes);
        }
        is_envelope
    }

    pub(crate) fn reply_envelope(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        data: Result<Bytes, ErrorCode>,
    ) {
        let response = EnvelopeResponse {
            error_code: data.as_ref().err().map_or(0, |error| error.code()),
            response_data: data.ok(),
        };
        self.reply(cx, to, &response);
    }

    /// Adds a connection without a socket for the request in an Envelope. It has the principal and
    /// the address of the original client, and ends with the response.
    pub(crate) fn add_forwarded_client(
        &mut self,
        cx: &Context,
        envelope: &ReplyTo,
        (principal, ip): (Principal, IpAddr),
        client_id: Option<&str>,
    ) -> Option<Key> {
        let outer = self.clients.get(envelope.client).filter(|_| !self.clients.is_full())?;
        let connection = Connection::new(NOWHERE, cx.setup.request_bytes_max);
        let addresses = (SocketAddr::new(ip, 0), outer.local);
        let mut client = Client::new(connection, outer.listener, addresses, principal, cx.now.mono);
        client.busy = Busy::Exclusive(None);
        client.set_client_id(client_id);
        client.envelope = Some(Box::new(*envelope));
        Some(self.clients.insert(client))
    }
}

/// No socket has this number.
pub(crate) const NOWHERE: SocketId = SocketId { slot: u32::MAX, generation: 0 };
