//! Envelope, version 0: a broker hands on what a client has asked of it, to be decided here. Source: KIP-590.
//!
//! The request runs as if its client had come here by itself: with its user, its address and its rights. For
//! that it has an entry among the connections of the shard, one without a socket, until it is answered.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use millrace_io::{Chunk, SocketId};
use millrace_net::header::RequestHeader;
use millrace_net::messages::envelope::{EnvelopeRequest, EnvelopeResponse};
use millrace_net::{Connection, ErrorCode};
use millrace_replication::Principal;
use millrace_wire::{Reader, WireError};

use crate::shard::client::{Busy, Client};
use crate::shard::cluster::{Control, FORWARDED};
use crate::shard::{ReplyTo, Request, Shard, Turn};

/// No socket has this number.
const NOWHERE: SocketId = SocketId { slot: u32::MAX, generation: 0 };

impl Shard {
    /// Runs the request that is in it.
    pub(crate) fn handle_envelope(
        &mut self,
        turn: &mut Turn,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: EnvelopeRequest = request.decode()?;
        if self.control == Control::Elsewhere {
            self.reply_envelope(turn, &request.to, Err(ErrorCode::NotController));
            return Ok(());
        }
        let opened = open(&body).filter(|_| !self.clients.is_full() && !self.requests.is_full());
        let Some((principal, ip)) = opened else {
            self.reply_envelope(turn, &request.to, Err(ErrorCode::InvalidRequest));
            return Ok(());
        };
        let frame = body.request_data;
        let mut reader = Reader::new(&frame);
        let header = RequestHeader::decode(&mut reader)?;
        let is_served = FORWARDED.contains(&header.key)
            && millrace_net::api_versions::advertised(header.key)
                .is_some_and(|row| row.serves(header.version));
        if !is_served {
            self.reply_envelope(turn, &request.to, Err(ErrorCode::InvalidRequest));
            return Ok(());
        }
        let Some(outer) = self.clients.get(request.to.client) else { return Ok(()) };
        let (listener, local) = (outer.listener, outer.local);
        let connection = Connection::new(NOWHERE, self.setup.request_bytes_max);
        let peer = SocketAddr::new(ip, 0);
        let mut client = Client::new(connection, listener, (peer, local), principal, turn.now.mono);
        client.busy = Busy::Exclusive(None);
        client.set_client_id(header.client_id);
        client.envelope = Some(Box::new(request.to));
        let to = ReplyTo {
            client: self.clients.insert(client),
            slot: None,
            correlation_id: header.correlation_id,
            api: header.key,
            version: header.version,
            frame_bytes: 0,
            throttle_ms: 0,
            ..request.to
        };
        let inner = Request { to, body_at: reader.position(), frame: frame.clone() };
        let handled = if self.is_authorized() {
            self.handle_if_authorized(turn, &inner)
        } else {
            self.handle(turn, &inner)
        };
        if handled.is_err() && self.clients.remove(to.client).is_some() {
            self.reply_envelope(turn, &request.to, Err(ErrorCode::InvalidRequest));
        }
        Ok(())
    }

    /// A request that came in an envelope is answered: so goes the answer.
    pub(crate) fn reply_in_envelope(&mut self, turn: &mut Turn, to: &ReplyTo, chunks: &[Chunk]) {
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
        self.reply_envelope(turn, &outer, Ok(Bytes::from(frame)));
    }

    /// The same if another node has to be asked. False if the request came in no envelope.
    pub(crate) fn refuse_in_envelope(&mut self, turn: &mut Turn, to: &ReplyTo) -> bool {
        let is_envelope = self.is_in_envelope(to.client);
        if is_envelope
            && let Some(outer) = self.clients.remove(to.client).and_then(|it| it.envelope)
        {
            self.reply_envelope(turn, &outer, Err(ErrorCode::NotController));
            self.finish_request(turn, to.client, to.frame_bytes);
        }
        is_envelope
    }

    fn reply_envelope(&mut self, turn: &mut Turn, to: &ReplyTo, data: Result<Bytes, ErrorCode>) {
        let response = EnvelopeResponse {
            error_code: data.as_ref().err().map_or(0, |error| error.code()),
            response_data: data.ok(),
        };
        self.reply(turn, to, |writer, version| response.encode(writer, version));
    }
}

/// Whose request is in an envelope, and where it came from.
fn open(body: &EnvelopeRequest) -> Option<(Principal, IpAddr)> {
    let address = &body.client_host_address;
    let ip = if let Ok(octets) = <[u8; 4]>::try_from(&address[..]) {
        IpAddr::from(octets)
    } else if let Ok(octets) = <[u8; 16]>::try_from(&address[..]) {
        IpAddr::from(octets)
    } else {
        return None;
    };
    let principal = match &body.request_principal {
        None => Principal::anonymous(),
        Some(bytes) => principal_of(bytes).ok()?,
    };
    Some((principal, ip))
}

/// A user as brokers write one: version 0, type, name, whether a token stood for it.
fn principal_of(bytes: &[u8]) -> Result<Principal, WireError> {
    let mut reader = Reader::new(bytes);
    if reader.i16()? != 0 {
        return Err(WireError::Invalid("a principal of another version"));
    }
    let kind = reader.compact_nullable_string()?.unwrap_or_default();
    let name = reader.compact_nullable_string()?.unwrap_or_default();
    Principal::parse(&format!("{kind}:{name}"))
        .ok_or(WireError::Invalid("a principal without a type"))
}
