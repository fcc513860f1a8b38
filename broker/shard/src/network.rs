//! The shard's connections: clients with their TLS, SASL, authorization, limits and quotas, and the
//! channels to other nodes.
//!
//! This component yields request frames and accepts responses. It does not interpret requests.

mod acceptor;
mod admission;
mod audit;
mod authorization;
mod certificates;
pub(crate) mod channels;
mod client;
mod clients;
mod credit;
mod fetch_size;
mod hot_shards;
mod limiter;
mod login;
mod logins;
mod merge_pacing;
mod node_traffic;
mod peer_security;
mod quota_use;
mod quotas;
mod receive_window;
mod receiving;
mod reply;
mod revocation;
mod scheduler;
pub(crate) mod screening;
mod shard_addresses;
mod socket_buffers;
mod stalled_clients;
mod tls;
mod token_logins;
mod unsent;

pub(crate) use authorization::Need;
pub(crate) use certificates::{ReloadRequest, desired_tls};
pub(crate) use channels::{Channel, InFlightRequest, Route, SourceChannel, greeting};
pub(crate) use fetch_size::FetchSize;
pub(crate) use login::Handshake;
pub(crate) use logins::scram_id;
pub(crate) use peer_security::{ClientSecurity, can_dial};
pub(crate) use quotas::update_rules;
pub(crate) use receiving::wake_granted;
pub(crate) use reply::{ReplyTo, Request};
pub(crate) use scheduler::{TURN_NS, request_work_ns};
pub(crate) use shard_addresses::{ListenerView, led_here};

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::REQUESTS_MAX;
use millrace_io::{Mono, ShardId, SocketId};
use millrace_replication::{BrokerId, Principal};
use millrace_tls::ChannelOps;

use crate::context::{Context, TokenOwner};
use crate::metrics::slowest::SLOW_NS_MIN;
use crate::network::acceptor::Acceptor;
use crate::network::audit::Audit;
use crate::network::authorization::Authorization;
use crate::network::certificates::Reload;
use crate::network::channels::Channels;
use crate::network::client::Client;
use crate::network::limiter::ConnectionId;
use crate::network::logins::{Logins, Refusal};
use crate::network::quota_use::QuotaReport;
use crate::network::quotas::Quotas;
use crate::network::scheduler::Scheduler;
use crate::network::screening::Screening;
use crate::network::token_logins::TokenLogin;
use crate::network::unsent::SharedResponse;
use crate::shared::limits::ShardRequests;

/// The most connections on one shard. `max.connections` sets a lower limit.
const CLIENTS_MAX: u32 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// Idle connections are closed.
    IdleClients,
    /// The connection limits may admit a waiting connection.
    ConnectionLimiter,
    /// A connection that exceeds a limit has not been recognized as a node's in time.
    Screening(Key),
    /// The quota meters of idle clients are removed.
    Quotas,
    /// Quota usage is published to the admin port.
    QuotaUse,
    /// The certificate files are checked for changes.
    Certificates,
    /// A client's TLS handshake or login times out.
    Handshake(Key),
    /// The delay of a failed login is over.
    Refusal(Key),
    /// A client's throttle time is over.
    Throttled(Key),
    /// Connections that exceeded the creation rate of their address are closed.
    HeldSockets,
    /// Ready responses stop waiting for those of other shards.
    HeldReplies,
    /// Requests that did not fit in a turn get the next one.
    Congestion,
    /// Connections that hold memory are checked for progress.
    StalledClients,
    /// A channel to another node reconnects or times out.
    Channel(Channel),
    /// A socket is closed although its TLS close notification may not have been sent.
    TlsShutdown(SocketId),
}

#[derive(Debug)]
pub(crate) enum NetworkMessage {
    /// The sender closed a connection.
    Gone(ConnectionId),
    /// A connection that exceeds a limit has the client id of a node.
    ClaimsToBeNode(ConnectionId),
    /// The sender has recognized a connection as a node's.
    IsNode(ConnectionId),
    /// Shard 0 has admitted or rejected a connection that the receiver is screening.
    RestrictionChanged(ConnectionId),
    /// The memory for which this connection waits has been granted.
    Granted(Key),
    /// A broker that had been unreachable has responded on a new connection.
    OutageEnded,
    /// The receiver must publish the clients from which a request is arriving.
    SampleReceiving,
}

/// An event that other components must handle.
#[derive(Debug)]
pub(crate) enum NetworkEvent {
    /// The connection of a waiting request, or of a kept fetch, was closed.
    Abandoned(Key),
    /// A long-polling request must be completed now, because the shard is stopping or another node
    /// has sent a further request.
    Expired(Key),
    /// The connection on which a broker sent its heartbeats was closed.
    BrokerGone(BrokerId, Key),
    /// A connection that had opened a share session was closed.
    ShareClientGone(Key),
    /// The certificate reload that a request waited for has ended, with this error if it failed.
    CertificatesReloaded(Key, Option<String>),
    /// An event occurred on a channel to another node.
    Peer(Channel, PeerEvent),
    /// A part of a response has arrived for Raft, which has timeouts of its own.
    QuorumProgress(Channel),
}

#[derive(Debug)]
pub(crate) enum PeerEvent {
    /// The channel needs an address, which must be passed to [`Network::dial`].
    NeedsRoute,
    /// The channel is connected and authenticated.
    Ready,
    Response(InFlightRequest, Bytes),
    /// The connection failed, and the requests in flight get no responses. The channel reconnects.
    Lost,
}

/// A login that is waiting for a timer or a computation.
#[derive(Debug)]
enum PendingLogin {
    /// The response to a failed login is delayed.
    Refusal(Box<Refusal>),
    /// The secret of a delegation token is being hashed.
    TokenLogin(Box<TokenLogin>),
}

pub(crate) struct Network {
    clients: Slab<Client>,
    /// The key of each connection, by the driver's socket slot.
    sockets: Vec<Option<Key>>,
    /// The principal of connections that have not logged in.
    anonymous: Principal,
    logins: Logins,
    pending_logins: Slab<PendingLogin>,
    audit: Audit,
    /// The authorizer, if one is configured.
    authorization: Option<Box<Authorization>>,
    /// True if connections are read during startup, so that other nodes can reach the quorum.
    accepts_nodes: bool,
    peers: Channels,
    quotas: Quotas,
    quota_use: QuotaReport,
    /// A buffer for the frames of one receive. It is empty between calls.
    frames: Vec<Bytes>,
    /// Connections whose TLS channels have work to do.
    active_tls: Vec<Key>,
    tls_tokens: ChannelOps,
    /// Sockets that are sending a TLS close notification, and when they are closed at the latest.
    tls_shutdowns: BTreeMap<SocketId, Mono>,
    reloads: Slab<Reload>,
    /// The most recently logged certificate reload error.
    logged_reload_error: Option<String>,
    /// Connections with requests that may run.
    runnable: VecDeque<Key>,
    /// Connections with responses that may be sent.
    flushable: Vec<Key>,
    /// Connections whose responses wait for those of other shards. See [`Client::hold`].
    held: Vec<Key>,
    scheduler: Scheduler,
    shared_response: Option<SharedResponse>,
    /// Whether [`Timer::StalledClients`] is set.
    watches_for_stalls: bool,
    request_bytes: ShardRequests,
    /// The connections in `clients` that are not admitted.
    screenings: BTreeMap<ConnectionId, Screening>,
    /// The connection limits and the placement of connections (shard 0 only).
    acceptor: Option<Acceptor>,
    limiter_deadline: Option<Mono>,
    /// The minimum duration for a request to rank among the slowest of `slow_period`.
    slow_ns_min: u64,
    slow_period: u64,
    deadlines: Deadlines<Timer>,
    events: VecDeque<NetworkEvent>,
}

impl Network {
    pub(crate) fn new(cx: &Context) -> Self {
        let setup = &cx.setup;
        Self {
            clients: Slab::new(CLIENTS_MAX),
            sockets: Vec::new(),
            anonymous: Principal::anonymous(),
            logins: Logins::new(setup),
            pending_logins: Slab::new(REQUESTS_MAX),
            audit: Audit::default(),
            authorization: setup
                .security
                .authorizer
                .clone()
                .map(|config| Box::new(Authorization::new(config))),
            accepts_nodes: false,
            peers: Channels::default(),
            quotas: Quotas::new(setup),
            quota_use: QuotaReport::default(),
            frames: Vec::new(),
            active_tls: Vec::new(),
            tls_tokens: ChannelOps::new(TokenOwner::ClientTls.id()),
            tls_shutdowns: BTreeMap::new(),
            reloads: Slab::new(REQUESTS_MAX),
            logged_reload_error: None,
            runnable: VecDeque::new(),
            flushable: Vec::new(),
            held: Vec::new(),
            scheduler: Scheduler::default(),
            shared_response: None,
            watches_for_stalls: false,
            request_bytes: ShardRequests::new(Arc::clone(&setup.shared.limits.requests)),
            screenings: BTreeMap::new(),
            acceptor: (cx.id == ShardId(0)).then(|| Acceptor::new(cx)),
            limiter_deadline: None,
            slow_ns_min: SLOW_NS_MIN,
            slow_period: 0,
            deadlines: Deadlines::default(),
            events: VecDeque::new(),
        }
    }

    pub(crate) fn client(&self, key: Key) -> Option<&Client> {
        self.clients.get(key)
    }

    pub(crate) fn has_clients(&self) -> bool {
        !self.clients.is_empty()
    }

    pub(crate) const fn peers(&self) -> &Channels {
        &self.peers
    }

    pub(crate) fn has_runnable(&self) -> bool {
        !self.runnable.is_empty()
    }

    pub(crate) fn has_unsent_replies(&self) -> bool {
        !self.flushable.is_empty()
    }

    /// Whether no TLS channel has work left in this turn.
    pub(crate) fn is_settled(&self) -> bool {
        self.active_tls.is_empty() && self.peers.are_settled()
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(crate) fn next_event(&mut self) -> Option<NetworkEvent> {
        self.events.pop_front()
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }

    pub(crate) fn on_message(&mut self, cx: &mut Context, from: ShardId, message: NetworkMessage) {
        match message {
            NetworkMessage::Gone(id) => self.on_gone(cx, from, id),
            NetworkMessage::ClaimsToBeNode(id) => self.acceptor().on_claim(id),
            NetworkMessage::IsNode(id) => self.on_node_connection(cx, id),
            NetworkMessage::RestrictionChanged(id) => self.apply_restriction(cx, id),
            NetworkMessage::SampleReceiving => self.sample_receiving(cx),
            NetworkMessage::OutageEnded => self.reconnect_silent_fetchers(cx),
            // The connection is resumed with the flush, after all completions of the turn.
            NetworkMessage::Granted(key) => self.flushable.push(key),
        }
    }

    /// Runs the earliest timer, which must be due.
    pub(crate) fn on_timer(&mut self, cx: &mut Context) {
        let Some(timer) = self.deadlines.pop_due(cx.now.mono) else { return };

        match timer {
            Timer::IdleClients => self.close_idle_clients(cx),
            Timer::ConnectionLimiter => self.on_limiter_due(cx),
            Timer::Screening(key) => self.close_client(cx, key),
            Timer::Quotas => self.on_quotas_due(cx),
            Timer::QuotaUse => self.on_quota_use_due(cx),
            Timer::Certificates => self.on_certificates_due(cx),
            Timer::Handshake(key) => self.on_handshake_due(cx, key),
            Timer::Refusal(key) => {
                if let Some(PendingLogin::Refusal(refusal)) = self.pending_logins.remove(key) {
                    self.on_refusal_due(cx, *refusal);
                }
            }
            Timer::Throttled(key) => self.on_throttle_due(cx, key),
            Timer::HeldSockets => self.close_held_sockets(cx),
            Timer::HeldReplies => self.release_held_replies(),
            // Every turn runs waiting requests.
            Timer::Congestion => {}
            Timer::StalledClients => self.check_for_stalls(cx),
            Timer::Channel(channel) => self.on_channel_due(cx, channel),
            Timer::TlsShutdown(socket) => {
                self.end_tls_shutdown(cx, socket);
            }
        }
    }
}
