//! Counts the memory of large responses until the kernel has accepted them, and shares one response
//! among clients that send the same request.
//!
//! The size of a response is known only once it is built. The scheduler therefore holds back the
//! requests that may have large responses while the budget is exhausted.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use millrace_io::Chunk;
use millrace_io::budget::Reservation;
use millrace_net::ApiKey;
use millrace_net::header::append_response_header;
use millrace_replication::{Image, Principal};
use millrace_wire::Writer;

use crate::context::Context;
use crate::network::Network;
use crate::network::client::UNSENT_BYTES_MAX;
use crate::network::reply::{ReplyTo, Request};
use crate::network::scheduler::{RESPONSE_NS_PER_BYTE, is_administrative};
use crate::shared::memory::Memory;

/// While others need its memory, a client must read its responses within this many checks, which
/// are a second apart, and one more for each [`BYTES_PER_CHECK`].
const CHECKS_MIN: usize = 5;
const CHECKS_MAX: usize = 30;
const BYTES_PER_CHECK: usize = 256 << 10;

/// The memory that a connection's unsent responses hold.
#[derive(Debug, Default)]
pub(super) struct Unsent {
    /// It is set while the responses are large.
    reservation: Option<Reservation>,
    /// The size of a [`SharedResponse`] among them, which is counted once for all its clients.
    shared_bytes: usize,
    checks: usize,
    /// The API of the latest response, which selects the budget.
    pub(super) api: Option<ApiKey>,
}

impl Unsent {
    /// Counts the connection's `unsent_bytes`. Returns whether they are large.
    #[inline]
    pub(super) fn update(&mut self, memory: &Memory, unsent_bytes: usize) -> bool {
        let is_large = unsent_bytes > UNSENT_BYTES_MAX;
        if is_large {
            self.charge(memory, unsent_bytes);
        } else if self.is_large() {
            *self = Self::default();
        }
        is_large
    }

    /// Replaces the reservation, in the same budget. A shared response has a reservation of its
    /// own.
    #[cold]
    fn charge(&mut self, memory: &Memory, unsent_bytes: usize) {
        let budget = match &self.reservation {
            Some(reservation) => reservation.budget(),
            None if self.api.is_some_and(is_administrative) => &memory.admin_responses,
            None => &memory.responses,
        };
        self.reservation = Some(budget.charge(unsent_bytes.saturating_sub(self.shared_bytes)));
    }

    pub(super) const fn is_large(&self) -> bool {
        self.reservation.is_some()
    }

    /// Counts one check of large responses, and returns whether the client is overdue.
    pub(super) fn check(&mut self, unsent_bytes: usize) -> bool {
        self.checks += 1;
        self.checks > (CHECKS_MIN + unsent_bytes / BYTES_PER_CHECK).min(CHECKS_MAX)
    }

    pub(super) fn is_budget_exhausted(&self) -> bool {
        let budget = self.reservation.as_ref().map(Reservation::budget);
        budget.is_some_and(|budget| budget.used() >= budget.limit())
    }
}

/// The latest large response that depends only on the image and on its [`Inputs`].
#[derive(Debug)]
pub(super) struct SharedResponse {
    image: Weak<Image>,
    inputs: Inputs,
    body: Bytes,
    /// The error codes in `body`, which count for each request.
    errors: Vec<i16>,
}

#[derive(Debug, PartialEq, Eq)]
struct Inputs {
    api: i16,
    version: i16,
    body: Vec<u8>,
    /// The address that the client connected to determines the advertised addresses.
    local: SocketAddr,
    /// What the authorizer knows of the client, if there is an authorizer.
    identity: Option<(Principal, IpAddr)>,
}

impl Network {
    /// Completes a request with the response to an equal one, if that is still valid. Returns
    /// whether it did.
    pub(crate) fn reply_if_shared(&mut self, cx: &mut Context, request: &Request) -> bool {
        let Some(shared) = &self.shared_response else { return false };
        let is_valid = shared.image.as_ptr() == Arc::as_ptr(&cx.image)
            && self.inputs_of(request).as_ref() == Some(&shared.inputs);
        if is_valid {
            for code in &shared.errors {
                cx.counters.errors.add(request.to.api, *code);
            }
            self.reply_with_shared(cx, &request.to, shared.body.clone());
        }
        is_valid
    }

    /// Like [`Self::reply`], and keeps a large response for [`Self::reply_if_shared`].
    pub(crate) fn reply_and_share(
        &mut self,
        cx: &mut Context,
        request: &Request,
        response: &impl millrace_net::Message,
    ) {
        let to = &request.to;
        cx.counters.errors.add_all(response, to.version);

        let mut body = Writer::new();
        response.encode(&mut body, to.version);
        if let Err(error) = body.check() {
            return self.fail_unencodable(cx, to, error);
        }

        let inputs = if body.len() > UNSENT_BYTES_MAX { self.inputs_of(request) } else { None };
        let Some(inputs) = inputs else {
            return self.reply_with(cx, to, |writer, _| writer.raw(body.as_slice()));
        };

        cx.work_ns += body.len() * RESPONSE_NS_PER_BYTE;
        let body = cx.setup.shared.memory.responses.charge(body.len()).attach(body.into_vec());
        let image = Arc::downgrade(&cx.image);
        let mut errors = Vec::new();
        response.for_each_error_code(to.version, |code| errors.extend((code != 0).then_some(code)));
        self.shared_response = Some(SharedResponse { image, inputs, body: body.clone(), errors });
        // The next check for stalls drops the shared response.
        self.watch_for_stalls(cx);
        self.reply_with_shared(cx, to, body);
    }

    /// Sends a shared `body` without copying it, after this request's own length prefix and header.
    fn reply_with_shared(&mut self, cx: &mut Context, to: &ReplyTo, body: Bytes) {
        if let Some(client) = self.clients.get_mut(to.client) {
            client.unsent.shared_bytes = body.len();
        }

        let mut head = Writer::new();
        append_response_header(&mut head, to.api, to.version, to.correlation_id);
        let mut head = head.into_vec();
        let (prefix, header) = head.split_at_mut(size_of::<i32>());
        let length = i32::try_from(header.len() + body.len()).unwrap_or(i32::MAX);
        prefix.copy_from_slice(&length.to_be_bytes());

        self.reply_chunks(cx, to, vec![Chunk::Bytes(head.into()), Chunk::Bytes(body)]);
    }

    /// Returns the values that two requests must have in common to share a response.
    /// Returns `None` for a throttled request, whose response has a throttle time of its own.
    fn inputs_of(&self, request: &Request) -> Option<Inputs> {
        let client = self.clients.get(request.to.client)?;
        if request.to.throttle_ms != 0 {
            return None;
        }

        Some(Inputs {
            api: request.to.api.code(),
            version: request.to.version,
            body: request.frame[request.body_at..].to_vec(),
            local: client.local,
            identity: self.has_authorizer().then(|| (client.principal.clone(), client.peer.ip())),
        })
    }
}
