//! Decodes a request header and dispatches the request to its API's handler.

use bytes::Bytes;
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_io::ticket::REQUESTS_MAX;
use millrace_net::ApiKey;
use millrace_net::api_versions::{Listeners, advertised};
use millrace_net::header::RequestHeader;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::fetch::FetchRequest;
use millrace_wire::{Reader, WireError};

use crate::api::Handler;
use crate::api::handlers::fetch_metadata::names_metadata;
use crate::api::handlers::produce;
use crate::api::table::{self, Routing, When};
use crate::context::NodeCondition;
use crate::metrics::counters::Stage;
use crate::network::{ReplyTo, Request, request_work_ns};

/// The most parked requests before those of clients are refused. The rest is reserved for nodes.
const CLIENT_REQUESTS_MAX: usize = REQUESTS_MAX as usize / 16 * 15;
/// The most that an Envelope adds to a forwarded request: a header, a principal and an address.
const ENVELOPE_BYTES_MAX: usize = 128 << 10;

impl Handler<'_> {
    /// Starts a request. As in Kafka, a malformed or unsupported request closes the connection,
    /// because a response in a format that the client does not expect would be worse.
    pub(crate) fn dispatch(&mut self, client: Key, frame: Bytes, received: Mono) {
        let mut reader = Reader::new(&frame);
        let Ok((header, client_id)) = RequestHeader::decode_raw(&mut reader) else {
            self.refuse_frame(client, &frame);
            return;
        };

        let row = advertised(header.key);
        let served = table::row(header.key).is_some()
            && row.is_some_and(|row| {
                row.serves(header.version) && self.network.is_served(self.cx, client, *row)
            });
        // ApiVersions accepts every version, because clients use it to discover the supported ones.
        let is_understood = served || header.key == ApiKey::ApiVersions;
        // A decoded message can be tens of times larger than its wire form, so requests other than
        // Produce, which is parsed in place, have a much lower size limit.
        let small_bytes_max = self.cx.setup.limits.small_request_bytes_max;
        let is_small = header.key == ApiKey::Produce
            || frame.len() <= small_bytes_max
            || header.key == ApiKey::Envelope
                && frame.len() <= small_bytes_max + ENVELOPE_BYTES_MAX;
        // Other nodes may still park requests when clients have reached their limit.
        let has_room = self.api.requests.len() < CLIENT_REQUESTS_MAX
            || self.network.is_node(client) && !self.api.requests.is_full();
        if !is_understood || !is_small || !has_room {
            self.refuse_frame(client, &frame);
            return;
        }

        let body_at = reader.position();
        let owes_reply =
            header.key != ApiKey::Produce || produce::owes_reply(&mut reader, header.version);
        let slot = self.network.begin_request(client, client_id, owes_reply);

        let to = ReplyTo {
            client,
            slot,
            correlation_id: header.correlation_id,
            api: header.key,
            version: header.version,
            frame_bytes: frame.len(),
            began: self.cx.now.mono,
            throttle_ms: 0,
            queue_ns: self.cx.now.mono.since(received),
            park_ns: 0,
        };

        self.cx.counters.stage(Stage::Queue).observe(to.queue_ns);
        self.cx.counters.requests.add(1);
        self.cx.work_ns += request_work_ns(to.api, to.frame_bytes);

        let mut request = Request { to, frame, body_at };
        // A request without a response cannot carry a throttle time, so Kafka exempts it.
        if owes_reply {
            request.to.throttle_ms = self.network.begin_quotas(self.cx, &request);
        }

        if row.is_some_and(|row| row.listeners == Listeners::Controller)
            && !self.network.admit_node_request(self.cx, self.cx.now.mono, client, request.to.api)
        {
            // The connection is closed if the API has no response for a refusal.
            if self.refuse_unauthorized(&request).is_err() {
                self.refuse_frame(client, &request.frame);
            }
            return;
        }

        if !self.cx.is_serving() && !self.is_served_early(&request) {
            return self.api.waiting.push(request);
        }
        self.run(&request);
    }

    /// Returns true if a controller request must be forwarded. It is never forwarded twice.
    pub(super) fn must_forward(&self, request: &Request) -> bool {
        self.cx.is_member() && !self.network.is_forwarded(request.to.client)
    }

    /// Closes the connection without a response, and releases the request's memory.
    fn refuse_frame(&mut self, client: Key, frame: &Bytes) {
        self.cx.counters.frames_refused.add(1);
        self.report_refused_frame(client, frame);
        self.network.close_client(self.cx, client);
        self.network.finish_request(client, frame.len());
    }

    /// Returns true if the request is served during startup or shutdown.
    fn is_served_early(&self, request: &Request) -> bool {
        // A single node has no quorum to serve. It also queues nothing once it is stopping.
        if !self.cx.is_member() {
            return self.cx.is_stopping() || self.is_for_founding(request);
        }

        table::row(request.to.api).is_some_and(|row| row.when == When::Always)
            || request.to.api == ApiKey::Fetch
                && request.decode::<FetchRequest>().is_ok_and(|body| names_metadata(&body))
    }

    /// Runs the requests that arrived before the shard started serving clients.
    pub(crate) fn run_waiting(&mut self) {
        for request in std::mem::take(&mut self.api.waiting) {
            self.run(&request);
        }
    }

    /// Runs a request that may be served now. A malformed one closes its connection.
    pub(crate) fn run(&mut self, request: &Request) {
        // NodeStatus refuses such a peer itself, so that the peer can report the reason.
        if self.network.is_locked_out(self.cx, request.to.client)
            && !matches!(request.to.api, ApiKey::ApiVersions | ApiKey::NodeStatus)
        {
            return self.refuse_locked_out(request);
        }

        // These responses would lead the client back here. It tries another broker instead.
        let is_misleading = self.cx.health.condition == NodeCondition::Outdated
            && matches!(request.to.api, ApiKey::Metadata | ApiKey::FindCoordinator);
        if is_misleading || self.handle_if_authorized(request).is_err() {
            self.refuse_frame(request.to.client, &request.frame);
        }
    }

    /// Refuses an anonymous peer. The connection is closed if the API has no response for that.
    #[cold]
    fn refuse_locked_out(&mut self, request: &Request) {
        // A node that stops during startup may not have found its quorum, so its peers must retry.
        if !self.cx.is_serving() {
            return self.refuse_frame(request.to.client, &request.frame);
        }

        self.network.report_lockout(self.cx, request.to.client, request.to.api);
        if self.refuse_unauthorized(request).is_err() {
            self.refuse_frame(request.to.client, &request.frame);
        }
    }

    /// Authorizes a request as a whole, then runs its handler or forwards it. An error means that
    /// the request is malformed.
    pub(super) fn handle_if_authorized(&mut self, request: &Request) -> Result<(), WireError> {
        let row = table::row(request.to.api).ok_or(WireError::Invalid("no handler"))?;
        let has_authorizer = self.network.has_authorizer();

        let handled = if has_authorizer && !self.network.is_granted(request.to.client, row.need) {
            self.refuse_unauthorized(request)
        } else if row.routing == Routing::Forwarded && self.must_forward(request) {
            self.forward(request);
            Ok(())
        } else {
            (row.handler)(self, request)
        };

        if has_authorizer {
            self.network.report_denied(self.cx.now.mono, request.to.api);
        }
        handled
    }

    /// Returns true if a single node serves the request before it is ready. Only ApiVersions and
    /// SASL requests from other nodes qualify, because clients must not see the features and users
    /// of a cluster that does not exist yet.
    fn is_for_founding(&self, request: &Request) -> bool {
        // A node that has no id yet connects with the command-line client.
        let awaits_peers = self.cx.setup.discovery.founding_peers > 0;
        let is_node = |name: &str| name == "millrace" || awaits_peers && name == "millrace-cli";

        if request.to.api == ApiKey::ApiVersions {
            let body = request.decode::<ApiVersionsRequest>();
            return body.is_ok_and(|body| is_node(&body.client_software_name));
        }

        let software =
            self.network.client(request.to.client).and_then(|client| client.software.as_ref());
        [ApiKey::SaslHandshake, ApiKey::SaslAuthenticate].contains(&request.to.api)
            && software.is_some_and(|(name, _)| is_node(name))
    }
}
