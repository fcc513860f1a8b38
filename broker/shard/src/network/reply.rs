//! Responses to clients: their destination, their framing and their latency metrics.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use millrace_io::slab::Key;
use millrace_io::{Chunk, Mono, SocketId};
use millrace_logging::target;
use millrace_net::header::{RequestHeader, append_response_header};
use millrace_net::messages::envelope::EnvelopeResponse;
use millrace_net::{ApiKey, Connection, ErrorCode, ReplySlot, Request as Api};
use millrace_replication::Principal;
use millrace_wire::{Reader, TooLong, WireError, Writer};
use tracing::{debug, warn};

use crate::context::Context;
use crate::metrics::slowest::{CLIENT_ID_CHARS_MAX, SLOW_NS_MIN, SlowRequest, Slowest};
use crate::network::Network;
use crate::network::client::{Busy, Client};
use crate::network::limiter::ConnectionId;
use crate::network::quotas::write_throttle_time;
use crate::network::scheduler::{RESPONSE_NS_PER_BYTE, SENT_BYTES_PER_NS};
use crate::network::socket_buffers::SEND_BYTES_MIN;

/// The destination and encoding of a request's response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub client: Key,
    /// The response's position in the connection's queue. `None` for Produce with acks=0.
    pub slot: Option<ReplySlot>,
    pub correlation_id: i32,
    pub api: ApiKey,
    /// The API version of the request and its response.
    pub version: i16,
    /// The size of the request frame, which is released from the memory budget on completion.
    pub frame_bytes: usize,
    /// When the request started to run.
    pub began: Mono,
    /// The throttle time to report, in ms.
    pub throttle_ms: i32,
    /// The time between receiving the request and starting it, in ns.
    pub queue_ns: u64,
    /// The time that the request spent in a deliberate wait, such as for records, in ns.
    pub park_ns: u64,
}

impl ReplyTo {
    /// Creates the destination for the reply to a raw SASL token.
    pub(super) const fn for_raw_token(
        client: Key,
        slot: ReplySlot,
        frame_bytes: usize,
        now: Mono,
    ) -> Self {
        Self {
            client,
            slot: Some(slot),
            correlation_id: 0,
            api: ApiKey::SaslAuthenticate,
            version: RAW_TOKEN_VERSION,
            frame_bytes,
            began: now,
            throttle_ms: 0,
            queue_ns: 0,
            park_ns: 0,
        }
    }

    /// Marks the whole time since the request started as a deliberate wait.
    pub(crate) fn parked_until(&self, now: Mono) -> Self {
        Self { park_ns: now.since(self.began), ..*self }
    }

    /// Returns true if the reply is a raw SASL token, which has no header.
    pub(super) const fn is_raw_token(&self) -> bool {
        self.version == RAW_TOKEN_VERSION
    }
}

/// The pseudo-version that marks a raw SASL token.
pub(crate) const RAW_TOKEN_VERSION: i16 = -1;

/// The limit on [`Reader::repeated_text_bytes`] of a request.
const REPEATED_TEXT_BYTES_MAX: u32 = 16 << 20;

/// A request as it is passed to a handler.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub to: ReplyTo,
    /// The whole frame, without its length prefix.
    pub frame: Bytes,
    /// The offset of the request body in `frame`.
    pub body_at: usize,
}

impl Request {
    pub(crate) fn client_id(&self) -> Option<&str> {
        RequestHeader::decode(&mut Reader::new(&self.frame)).ok()?.client_id
    }

    /// Decodes the body. Trailing bytes are ignored, as in Kafka.
    pub(crate) fn decode<R: Api>(&self) -> Result<R, WireError> {
        let mut reader = Reader::new(&self.frame);
        reader.raw(self.body_at)?;
        let body = R::decode(&mut reader, self.to.version)?;
        if reader.repeated_text_bytes() > REPEATED_TEXT_BYTES_MAX {
            return Err(WireError::Invalid("a long name applies to too many items"));
        }
        Ok(body)
    }
}

impl Network {
    /// Completes a request with a response.
    pub(crate) fn reply(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        response: &impl millrace_net::Message,
    ) {
        cx.counters.errors.add_all(response, to.version);
        self.reply_with(cx, to, |writer, version| response.encode(writer, version));
    }

    /// Completes a request with the response body that `body` encodes.
    pub(crate) fn reply_with(
        &mut self,
        cx: &mut Context,
        to: &ReplyTo,
        body: impl FnOnce(&mut Writer, i16),
    ) {
        let encode = |writer: &mut Writer| {
            let start = writer.len();
            append_response_header(writer, to.api, to.version, to.correlation_id);
            let body_at = writer.len();
            body(writer, to.version);
            cx.work_ns += (writer.len() - body_at) * RESPONSE_NS_PER_BYTE;
            writer.end_frame(start);
            if to.throttle_ms > 0 {
                write_throttle_time(writer.as_mut_slice(), to, body_at);
            }
            writer.check()
        };

        if let Some(slot) = to.slot
            && let Some(client) = self.clients.get_mut(to.client)
        {
            client.unsent.api = Some(to.api);
            let mut encoded = Ok(());
            client.connection.reply_with(slot, |writer| encoded = encode(writer));
            if let Err(error) = encoded {
                return self.fail_unencodable(cx, to, error);
            }
            self.end_request(cx, to);
        } else {
            // The request was forwarded in an Envelope, or its client has disconnected.
            let mut frame = Writer::new();
            if let Err(error) = encode(&mut frame) {
                return self.fail_unencodable(cx, to, error);
            }
            self.reply_chunks(cx, to, vec![Chunk::Bytes(frame.into_vec().into())]);
        }
    }

    /// Fails a request whose response cannot be encoded. It closes the client's connection, but
    /// not that of a broker which forwarded the request.
    #[cold]
    pub(crate) fn fail_unencodable(&mut self, cx: &mut Context, to: &ReplyTo, error: TooLong) {
        cx.counters.encoding_failures.add(1);
        warn!(target: target::NETWORK, api = to.api.name(), "cannot encode a response: {error}");

        let envelope = self.clients.get(to.client).and_then(|client| client.envelope.clone());
        self.close_client(cx, to.client);
        if let Some(envelope) = envelope {
            self.reply_envelope(cx, &envelope, Err(ErrorCode::UnknownServerError));
        }
        self.end_request(cx, to);
    }

    /// Completes a request with encoded chunks that include the length prefix and the header.
    pub(crate) fn reply_chunks(&mut self, cx: &mut Context, to: &ReplyTo, chunks: Vec<Chunk>) {
        if let Some(slot) = to.slot
            && let Some(client) = self.clients.get_mut(to.client)
        {
            client.unsent.api = Some(to.api);
            let bytes: usize = chunks.iter().map(Chunk::len).sum();
            client.connection.reply(slot, chunks);
            if bytes > SEND_BYTES_MIN {
                cx.work_ns += bytes / SENT_BYTES_PER_NS;
                self.size_send_buffer(cx, to.client);
            }
        } else {
            self.reply_in_envelope(cx, to, &chunks);
        }

        self.end_request(cx, to);
    }

    /// Records the latency of a completed request, and releases it from its connection.
    fn end_request(&mut self, cx: &mut Context, to: &ReplyTo) {
        let took_ns = cx.now.mono.since(to.began);
        cx.counters.api(to.api).observe(took_ns);
        self.record_if_slow(cx, to, took_ns);

        debug!(
            target: target::REQUESTS,
            api = to.api.name(),
            peer = self.clients.get(to.client).map(|client| tracing::field::display(client.peer)),
            client_id = self.clients.get(to.client).and_then(|client| client.client_id()),
            duration_us = took_ns / 1000,
            "request completed"
        );

        self.finish_request(to.client, to.frame_bytes);
    }

    /// Records a request in the slow request list if it is slow enough to qualify.
    fn record_if_slow(&mut self, cx: &Context, to: &ReplyTo, took_ns: u64) {
        let period = Slowest::period_of(cx.now.mono);
        if period != self.slow_period {
            self.slow_period = period;
            self.slow_ns_min = SLOW_NS_MIN;
        }

        if to.queue_ns + took_ns > self.slow_ns_min {
            self.record_slow(cx, to, took_ns);
        }
    }

    /// Records a request that is slow even without its deliberate waits, and updates the threshold
    /// for further ones.
    #[cold]
    fn record_slow(&mut self, cx: &Context, to: &ReplyTo, took_ns: u64) {
        let Some(client) = self.clients.get_mut(to.client) else { return };

        // These two wait for the other members of the group.
        let is_rebalance = matches!(to.api, ApiKey::JoinGroup | ApiKey::SyncGroup);
        let park_ns = if is_rebalance { took_ns } else { to.park_ns };
        let work_ns = took_ns.saturating_sub(park_ns);
        // The time in the queue behind a deliberate wait is deliberate too.
        let queue_ns = to.queue_ns.min(to.began.since(client.waited_until));

        if park_ns > 0 {
            client.waited_until = cx.now.mono;
        }
        if queue_ns + work_ns <= self.slow_ns_min {
            return;
        }

        let client_id = client.client_id().unwrap_or_default();
        self.slow_ns_min = cx.counters.slowest.record(SlowRequest {
            api: to.api,
            client_id: client_id.chars().take(CLIENT_ID_CHARS_MAX).collect(),
            peer: client.peer,
            ended: cx.now.mono,
            queue_ns,
            work_ns,
            park_ns,
        });
    }

    /// Completes a request without a response.
    pub(crate) fn finish_silently(&mut self, cx: &mut Context, to: &ReplyTo) {
        self.reply_chunks(cx, to, Vec::new());
    }

    /// Returns true if `client` represents a request that another broker forwarded to this node.
    pub(crate) fn is_forwarded(&self, client: Key) -> bool {
        self.clients.get(client).is_some_and(|client| client.envelope.is_some())
    }

    /// Wraps the response to a forwarded request in an Envelope response and sends it.
    fn reply_in_envelope(&mut self, cx: &mut Context, to: &ReplyTo, chunks: &[Chunk]) {
        /// The size of the length prefix, which the inner response omits.
        const LENGTH_BYTES: usize = 4;
        if !self.is_forwarded(to.client) {
            return;
        }

        let Some(outer) = self.clients.remove(to.client).and_then(|client| client.envelope) else {
            return;
        };
        let bytes = chunks.iter().flat_map(|chunk| match chunk {
            Chunk::Bytes(bytes) => bytes.to_vec(),
            // Controller responses are always encoded in memory.
            Chunk::File { .. } | Chunk::Tls(_) => Vec::new(),
        });
        let frame: Vec<u8> = bytes.skip(LENGTH_BYTES).collect();
        self.reply_envelope(cx, &outer, Ok(Bytes::from(frame)));
    }

    /// Fails a forwarded request with NOT_CONTROLLER. Returns false if it was not forwarded.
    pub(crate) fn refuse_in_envelope(&mut self, cx: &mut Context, to: &ReplyTo) -> bool {
        let is_envelope = self.is_forwarded(to.client);
        if is_envelope
            && let Some(outer) = self.clients.remove(to.client).and_then(|client| client.envelope)
        {
            self.reply_envelope(cx, &outer, Err(ErrorCode::NotController));
            self.finish_request(to.client, to.frame_bytes);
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
        principal: Principal,
        ip: IpAddr,
        client_id: Option<&str>,
    ) -> Option<Key> {
        if self.clients.is_full() {
            return None;
        }
        let outer = self.clients.get(envelope.client)?;

        let connection = Connection::new(NO_SOCKET, cx.setup.limits.request_bytes_max);
        let id = ConnectionId { peer: SocketAddr::new(ip, 0), local: outer.local };
        let mut client = Client::new(connection, outer.listener, id, principal, cx.now.mono);
        client.busy = Busy::Exclusive(None);
        client.set_client_id(client_id.map(str::as_bytes));
        client.envelope = Some(Box::new(*envelope));
        Some(self.clients.insert(client))
    }
}

/// A socket id that no real socket has.
pub(crate) const NO_SOCKET: SocketId = SocketId { slot: u32::MAX, generation: 0 };
