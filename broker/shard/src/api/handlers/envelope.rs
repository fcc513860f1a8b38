//! Envelope, version 0: carries a client request that a broker forwarded. Source: KIP-590.
//!
//! The inner request runs with the original client's principal, address and ACLs. For that purpose
//! it gets a connection entry without a socket, which exists until the response is sent.

use std::net::IpAddr;

use millrace_net::ErrorCode;
use millrace_net::header::RequestHeader;
use millrace_net::messages::envelope::EnvelopeRequest;
use millrace_replication::Principal;
use millrace_wire::{Reader, WireError};

use crate::api::{Handler, table};
use crate::context::Control;
use crate::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Unwraps the inner request and dispatches it.
    pub(crate) fn handle_envelope(&mut self, request: &Request) -> Result<(), WireError> {
        let body: EnvelopeRequest = request.decode()?;
        let inner = match self.unwrap_envelope(&request.to, body)? {
            Ok(inner) => inner,
            Err(error) => {
                self.network.reply_envelope(self.cx, &request.to, Err(error));
                return Ok(());
            }
        };

        let client = inner.to.client;
        // A malformed inner request fails the envelope, unless a response has removed its entry.
        if self.handle_if_authorized(&inner).is_err() && self.network.client(client).is_some() {
            self.network.close_client(self.cx, client);
            self.network.reply_envelope(self.cx, &request.to, Err(ErrorCode::InvalidRequest));
        }
        Ok(())
    }

    /// Creates the inner request and its connection entry. A [`WireError`] closes the broker's
    /// connection, whereas an [`ErrorCode`] fails only this envelope.
    fn unwrap_envelope(
        &mut self,
        outer: &ReplyTo,
        body: EnvelopeRequest,
    ) -> Result<Result<Request, ErrorCode>, WireError> {
        if self.cx.control == Control::Elsewhere {
            return Ok(Err(ErrorCode::NotController));
        }
        let invalid = Ok(Err(ErrorCode::InvalidRequest));
        let Some((principal, ip)) = original_client(&body) else { return invalid };
        if self.api.requests.is_full() {
            return invalid;
        }

        let frame = body.request_data;
        let mut reader = Reader::new(&frame);
        let header = RequestHeader::decode(&mut reader)?;
        let is_served = table::row(header.key).is_some_and(|row| row.is_forwarded())
            && millrace_net::api_versions::advertised(header.key)
                .is_some_and(|row| row.serves(header.version));
        if !is_served {
            return invalid;
        }

        let client =
            self.network.add_forwarded_client(self.cx, outer, principal, ip, header.client_id);
        let Some(client) = client else { return invalid };
        // The envelope has the response slot, and counts the memory of the frame.
        let to = ReplyTo {
            client,
            slot: None,
            correlation_id: header.correlation_id,
            api: header.key,
            version: header.version,
            frame_bytes: 0,
            throttle_ms: 0,
            ..*outer
        };
        Ok(Ok(Request { to, body_at: reader.position(), frame: frame.clone() }))
    }
}

/// Returns the principal and address of the client that sent the inner request.
fn original_client(body: &EnvelopeRequest) -> Option<(Principal, IpAddr)> {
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

/// Decodes a serialized principal: version 0, type, name and a token-authenticated flag.
fn principal_of(bytes: &[u8]) -> Result<Principal, WireError> {
    let mut reader = Reader::new(bytes);
    if reader.i16()? != 0 {
        return Err(WireError::Invalid("unsupported principal version"));
    }
    let kind = reader.compact_nullable_string()?.unwrap_or_default();
    let name = reader.compact_nullable_string()?.unwrap_or_default();
    Principal::parse(&format!("{kind}:{name}"))
        .ok_or(WireError::Invalid("the principal has no type"))
}
