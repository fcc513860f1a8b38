//! Outgoing connections to other nodes. A channel keeps reconnecting until it is closed.
//!
//! ```text
//! Backoff ── backoff over, address known ──▶ Connecting ── connected ──▶ Greeting
//!    ▲                                            │                          │
//!    └── refused, closed, timeout, bad response ◀─┴───────── Ready ◀─────────┘
//! ```
//!
//! The greeting consists of ApiVersions and, if required, TLS and SASL; see `peer_security.rs`.
//!
//! Each channel has one purpose (see [`Channel`]). Its owner receives a [`PeerEvent`] when it is
//! ready, when a response arrives, and when it is lost together with its in-flight requests.
//! Responses arrive in request order.
//!
//! All channels follow one policy (decision 34): a request times out only on silence, the setup
//! timeout of an address grows, and the greeting names the node that is expected there.

mod progress;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_config::{View, drill};
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, Op, PooledBuffer, SocketId, Token};
use millrace_logging::target;
use millrace_net::header::{RequestHeader, append_request, decode_response_header, read_response};
use millrace_net::messages::api_versions::{ApiVersion, ApiVersionsRequest, Caller};
use millrace_net::{ApiKey, Connection, ErrorCode, Message, Request};
use millrace_replication::BrokerId;
use millrace_text::host_and_port;
use millrace_wire::Reader;
use tracing::{debug, warn};

use self::progress::{Progress, upload_ms};
use crate::context::{Context, TokenOwner};
use crate::network::fetch_size::{FetchSize, LinkSpeed};
use crate::network::peer_security::{ClientSecurity, PeerSecurity};
use crate::network::{Network, NetworkEvent, PeerEvent, Timer};

/// The purpose of a connection to another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Channel {
    /// Fetches the metadata log (shard 0 only).
    Metadata,
    /// Carries this broker's own requests to the controller (shard 0 only).
    Controller,
    /// Forwards client requests to the controller (shard 0 only).
    Forwarding,
    /// Sends ISR changes to the controller (shard 0 only).
    Isr,
    /// Fetches from a broker that leads partitions which this shard follows.
    Leader(BrokerId),
    /// Fetches from such a broker for the replicas that lack committed records.
    CatchUp(BrokerId),
    /// Fetches from a leader for all shards that have no connection of their own to it.
    SharedLeader(BrokerId),
    /// Carries transaction requests to another broker.
    Transactions(BrokerId),
    /// Carries share state requests and dead letters to another broker.
    Shares(BrokerId),
    /// Fetches batches from a replica to repair a corrupt segment.
    Repair(BrokerId),
    /// Carries quorum requests to a voter or a prospective voter (shard 0 only).
    Voter(BrokerId),
    /// Carries quorum requests to a configured address whose node id is unknown (shard 0 only).
    Server(usize),
    /// Probes an address to learn which process listens there (shard 0 only).
    Probe(u32),
    /// Checks whether a broker responds at its inter-broker listener (shard 0 only).
    Witness(BrokerId),
    /// Reports the state of this broker's disks to another (shard 0 only).
    Disks(BrokerId),
    /// Connects the mirror task with this number to its source, as an ordinary client.
    Source(u32, SourceChannel),
}

impl Channel {
    /// Returns the timeout for connecting and for the first response, after so many `timeouts`. It
    /// starts low if the channel has other addresses to try, or only tests whether a node responds.
    fn setup_ms(self, timeouts: u32) -> u64 {
        let starts_low = matches!(
            self,
            Self::Metadata
                | Self::Source(_, SourceChannel::Metadata)
                | Self::Probe(_)
                | Self::Witness(_)
        );
        let first_ms = if starts_low { SHORT_SETUP_MS } else { SETUP_MS };
        (first_ms << timeouts.min(DOUBLINGS_MAX)).min(SETUP_MS_MAX)
    }

    /// Returns how many Fetch responses with records the channel's user holds at a time.
    const fn fetched_responses(self) -> usize {
        if matches!(self, Self::Source(_, SourceChannel::Fetch(_)) | Self::CatchUp(_)) {
            2
        } else if matches!(self, Self::Leader(_) | Self::SharedLeader(_)) {
            1
        } else {
            0
        }
    }
}

/// The purpose of a connection to the source of a mirror. A number is the id of a broker there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SourceChannel {
    Metadata,
    Fetch(i32),
    Groups(i32),
}

/// The initial and maximum reconnect backoff, in ms. These correspond to Kafka's
/// `reconnect.backoff.ms` and `reconnect.backoff.max.ms`.
const BACKOFF_MS_MIN: u64 = 50;
const BACKOFF_MS_MAX: u64 = 1_000;
/// A backoff or a timeout is doubled at most this often, so that the shift cannot overflow.
const DOUBLINGS_MAX: u32 = 8;
/// The stored cause of a failure is shortened to this length.
const CAUSE_CHARS_MAX: usize = 300;
/// The pause before a probe is dialed again, ms. It must be well below `millrace.discovery.ms`.
const PROBE_BACKOFF_MS: u64 = 100;
/// The initial and the maximum setup timeout, in ms. These correspond to Kafka's
/// `socket.connection.setup.timeout.ms` and `socket.connection.setup.timeout.max.ms`.
const SETUP_MS: u64 = 10_000;
const SETUP_MS_MAX: u64 = 30_000;
/// The lower initial setup timeout, in ms. It allows for one lost SYN.
const SHORT_SETUP_MS: u64 = 3_000;
/// The timeout for each step of a login, in ms.
pub(super) const GREETING_MS: u64 = 15_000;
/// The initial greeting timeout of a joining node, in ms.
const FIRST_GREETING_MS: u64 = 500;
/// The size limit of a response, in bytes. A single batch may exceed the requested fetch size.
const RESPONSE_BYTES_MAX: usize = 512 << 20;
/// The ApiVersions version that is sent to peers. Every supported peer implements it.
const API_VERSIONS: i16 = 3;
/// The request number of the initial ApiVersions request.
const GREETING: u64 = 0;
/// The client software name in a node's greeting.
pub(super) const NODE_SOFTWARE: &str = "millrace";
/// The client id of a mirror at its source.
pub(super) const MIRROR_CLIENT_ID: &str = "millrace-mirror";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Backoff,
    Connecting,
    Greeting,
    Ready,
}

/// For this time after a shard opens its first channel, other nodes may still be starting.
const STARTUP_GRACE_MS: u64 = 15_000;

/// An in-flight request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InFlightRequest {
    pub key: ApiKey,
    pub version: i16,
    /// The number that the caller assigned to the request.
    pub number: u64,
    correlation_id: i32,
    /// When the peer should have the whole request.
    pub uploaded_at: Mono,
    /// The longest silence after that.
    wait_ms: u64,
}

impl InFlightRequest {
    /// Decodes the response to this request. Returns `None` if it is malformed.
    pub(crate) fn response<R: Request>(self, frame: &Bytes) -> Option<R::Response> {
        read_response::<R>(frame, self.version).ok().map(|(_, response)| response)
    }
}

#[derive(Debug, Default)]
pub(super) struct Link {
    stage: Stage,
    /// Distinguishes the current connection attempt from earlier ones.
    pub(super) seq: u32,
    pub(super) connection: Option<Connection>,
    pub(super) security: PeerSecurity,
    /// The settings for another cluster, which replace those of the route's listener.
    pub(super) client: Option<Arc<ClientSecurity>>,
    /// Why the last connection failed, if that is known.
    cause: Option<String>,
    /// The most recently dialed address.
    pub(super) route: Route,
    /// The node that must respond there, if it is known.
    node: Option<BrokerId>,
    pub(super) progress: Progress,
    /// A replaced connection that stays open; see [`Network::replace_connection`].
    replaced: Option<SocketId>,
    speed: LinkSpeed,
    versions: Vec<ApiVersion>,
    correlation_id: i32,
    sent: VecDeque<InFlightRequest>,
    deadline: Option<Mono>,
    /// The number of consecutive failures.
    failures: u32,
}

impl Link {
    /// Returns the start of the silence for which the oldest request has waited.
    fn silent_since(&self) -> Option<Mono> {
        Some(self.sent.front()?.uploaded_at.max(self.progress.received_at))
    }

    /// Returns when the oldest request times out, unless more bytes arrive.
    fn request_deadline(&self) -> Option<Mono> {
        Some(self.silent_since()?.plus_ms(self.sent.front()?.wait_ms))
    }

    /// Sets the deadline to that of the oldest request, or else to the re-authentication.
    fn update_deadline(&mut self, channel: Channel, deadlines: &mut Deadlines<Timer>) {
        let due = self.request_deadline().or(self.security.renews_at);
        deadlines.reset(&mut self.deadline, due, Timer::Channel(channel));
    }

    /// Schedules the TLS layer, if there is one, to run later in this turn.
    fn schedule_tls(&self, channel: Channel, active_tls: &mut Vec<Channel>) {
        if self.security.tls.is_some() {
            active_tls.push(channel);
        }
    }
}

/// The failures of an address since a connection to it last worked.
#[derive(Debug, Default)]
struct Failures {
    /// The causes that were logged.
    logged: BTreeSet<String>,
    setup_timeouts: u32,
}

/// All channels of a shard.
#[derive(Debug, Default)]
pub(crate) struct Channels {
    pub(super) links: BTreeMap<Channel, Link>,
    pub(super) sockets: BTreeMap<SocketId, Channel>,
    /// The TLS channels that have work to do.
    pub(super) active_tls: Vec<Channel>,
    /// The addresses that fail. They outlast the channels, which some users close after a failure.
    failing: BTreeMap<Route, Failures>,
    /// The end of [`STARTUP_GRACE_MS`], once a channel has been opened.
    grace_end: Option<Mono>,
    seq: u32,
    /// The total of [`Channel::fetched_responses`].
    fetched_responses: usize,
    /// The client id of all requests, once one has been sent.
    client_id: Option<String>,
    /// An empty vector, kept for received frames.
    frames: Vec<Bytes>,
}

/// The first request on a connection to another node.
pub fn greeting() -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: NODE_SOFTWARE.to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..ApiVersionsRequest::default()
    }
}

impl Channels {
    /// Whether a channel is connected or being connected to this address.
    pub(crate) fn uses_route(&self, channel: Channel, route: &Route) -> bool {
        let link = self.links.get(&channel);
        link.is_some_and(|link| link.route == *route && link.stage != Stage::Backoff)
    }

    /// Returns since when a ready channel has waited for a response without receiving anything.
    pub(crate) fn silent_since(&self, channel: Channel) -> Option<Mono> {
        self.links.get(&channel).filter(|link| link.stage == Stage::Ready)?.silent_since()
    }

    fn setup_ms(&self, channel: Channel) -> u64 {
        let failures = self.links.get(&channel).and_then(|link| self.failing.get(&link.route));
        channel.setup_ms(failures.map_or(0, |failures| failures.setup_timeouts))
    }

    /// Returns true if the channel can send requests.
    pub(crate) fn is_ready(&self, channel: Channel) -> bool {
        self.links.get(&channel).is_some_and(|link| link.stage == Stage::Ready)
    }

    /// Returns true if the channel has no requests in flight.
    pub(crate) fn is_idle(&self, channel: Channel) -> bool {
        self.links.get(&channel).is_none_or(|link| link.sent.is_empty())
    }

    /// Returns the limits of a follower's or a mirror's next fetch, if its channel is ready. The
    /// responses of all fetchers fit in the shard's memory.
    #[inline]
    pub(crate) fn fetch_size(&self, cx: &Context, channel: Channel) -> Option<FetchSize> {
        let link = self.links.get(&channel).filter(|link| link.stage == Stage::Ready)?;
        let share = cx.setup.shared.memory.shard.fetched / self.fetched_responses.max(1);
        Some(link.speed.fetch_size(&cx.setup, share))
    }

    /// Returns true if no TLS channel has work to do.
    pub(crate) const fn are_settled(&self) -> bool {
        self.active_tls.is_empty()
    }

    /// Returns the peer's API versions, which are empty until the response to the greeting.
    pub(crate) fn versions(&self, channel: Channel) -> &[ApiVersion] {
        self.links.get(&channel).map_or(&[], |link| &link.versions)
    }
}

impl Network {
    /// Opens a channel, which keeps reconnecting until it is closed.
    pub(crate) fn open_channel(&mut self, cx: &Context, channel: Channel) {
        self.peers.grace_end.get_or_insert(cx.now.mono.plus_ms(STARTUP_GRACE_MS));
        if self.peers.links.contains_key(&channel) {
            return;
        }

        self.peers.links.insert(channel, Link::default());
        self.peers.fetched_responses += channel.fetched_responses();
        self.set_channel_deadline(channel, Some(cx.now.mono));
    }

    /// Closes a channel. Its in-flight requests are dropped without an event.
    pub(crate) fn close_channel(&mut self, cx: &mut Context, channel: Channel) {
        self.discard_events(channel);
        self.set_channel_deadline(channel, None);
        if let Some(link) = self.peers.links.remove(&channel) {
            self.peers.fetched_responses -= channel.fetched_responses();
            self.close_link(cx, link.connection.as_ref());
            cx.ops.extend(link.replaced.map(|socket| Op::Close { socket }));
        }
    }

    /// Closes all channels except those that carry quorum requests.
    pub(crate) fn close_all_channels(&mut self, cx: &mut Context) {
        let is_for_quorum =
            |channel: &Channel| matches!(channel, Channel::Voter(_) | Channel::Server(_));
        let channels: Vec<_> =
            self.peers.links.keys().copied().filter(|channel| !is_for_quorum(channel)).collect();
        for channel in channels {
            self.close_channel(cx, channel);
        }
    }

    fn close_link(&mut self, cx: &mut Context, connection: Option<&Connection>) {
        if let Some(connection) = connection {
            self.peers.sockets.remove(&connection.socket());
            cx.ops.push(Op::Close { socket: connection.socket() });
        }
    }

    pub(crate) fn set_channel_deadline(&mut self, channel: Channel, deadline: Option<Mono>) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        self.deadlines.reset(&mut link.deadline, deadline, Timer::Channel(channel));
    }

    /// Handles a channel's timer: the end of its backoff, or a timeout.
    pub(super) fn on_channel_due(&mut self, cx: &mut Context, channel: Channel) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        link.deadline = None;
        // Arriving bytes do not move the timer, which would cost more than this check.
        if link.request_deadline().is_some_and(|deadline| deadline > cx.now.mono) {
            return link.update_deadline(channel, &mut self.deadlines);
        }

        match link.stage {
            Stage::Backoff => self.report(channel, PeerEvent::NeedsRoute),
            Stage::Connecting => {
                self.on_setup_timeout(cx, channel, "the connection attempt timed out");
            }
            Stage::Greeting => {
                self.on_setup_timeout(
                    cx,
                    channel,
                    "the node accepts connections but does not reply",
                );
            }
            // An idle channel has nothing that could time out.
            Stage::Ready if link.sent.is_empty() && link.security.renews_at.is_none() => {}
            // A request has timed out, or the SASL session must be renewed by reconnecting.
            Stage::Ready => self.replace_connection(cx, channel),
        }
    }

    fn on_setup_timeout(&mut self, cx: &mut Context, channel: Channel, cause: &str) {
        let Some(link) = self.peers.links.get(&channel) else { return };
        let failures = self.peers.failing.entry(link.route.clone()).or_default();
        failures.setup_timeouts = failures.setup_timeouts.saturating_add(1);

        self.log_unreachable(cx, channel, cause);
        self.fail_channel(cx, channel);
        // The attempt itself has taken longer than a backoff.
        self.set_channel_deadline(channel, Some(cx.now.mono.plus_ms(BACKOFF_MS_MIN)));
    }

    /// Reconnects a channel whose connection may still be intact.
    ///
    /// The controller takes the end of a broker's last heartbeat connection for the end of its
    /// process. That connection therefore stays open until another one has carried a heartbeat.
    fn replace_connection(&mut self, cx: &mut Context, channel: Channel) {
        if channel == Channel::Controller
            && let Some(link) = self.peers.links.get_mut(&channel)
            && link.replaced.is_none()
            && let Some(connection) = link.connection.take()
        {
            link.replaced = Some(connection.socket());
            self.peers.sockets.remove(&connection.socket());
        }
        self.fail_channel(cx, channel);
    }

    /// Like [`Self::log_failure`], but does not warn about a node that may still be starting. If it
    /// stays unreachable, a later attempt does.
    fn log_unreachable(&mut self, cx: &Context, channel: Channel, cause: &str) {
        let is_early = self.peers.grace_end.is_some_and(|end| cx.now.mono < end);
        if !is_early || matches!(channel, Channel::Source(..)) {
            return self.log_failure(channel, cause);
        }

        if let Some(link) = self.peers.links.get_mut(&channel) {
            link.cause = Some(cause.to_owned());
            debug!(target: target::NETWORK, "cannot connect yet to {}", self.failure(channel));
        }
    }

    /// Logs why a channel failed. Each cause is logged once for an address, because the channel is
    /// redialed.
    pub(crate) fn log_failure(&mut self, channel: Channel, cause: &str) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        link.cause = Some(cause.chars().take(CAUSE_CHARS_MAX).collect());

        let route = link.route.clone();
        let address = host_and_port(&route.host, route.port);
        let listener = route.listener.clone();
        if self.peers.failing.entry(route).or_default().logged.insert(cause.to_owned()) {
            warn!(
                target: target::NETWORK,
                "cannot connect to {address} (listener {listener}): {cause}"
            );
        }
    }

    /// Returns the address of a lost channel and the reason.
    pub(crate) fn failure(&self, channel: Channel) -> String {
        let Some(Link { route, cause, .. }) = self.peers.links.get(&channel) else {
            return String::new();
        };
        let cause = cause.as_deref().unwrap_or("it closed the connection or did not respond");
        format!("{}: {cause}", host_and_port(&route.host, route.port))
    }

    /// Handles the result of a connection attempt.
    pub(crate) fn on_connected(
        &mut self,
        cx: &mut Context,
        token: Token,
        result: Result<SocketId, millrace_io::IoError>,
    ) {
        let is_this_attempt = |(_, link): &(&Channel, &Link)| {
            link.stage == Stage::Connecting && link.seq == token.seq
        };
        let channel = self.peers.links.iter().find(is_this_attempt).map(|(channel, _)| *channel);
        let (channel, socket) = match (channel, result) {
            (Some(channel), Ok(socket)) => (channel, socket),
            (Some(channel), Err(error)) => {
                self.log_unreachable(cx, channel, &error.to_string());
                return self.fail_channel(cx, channel);
            }
            // The attempt has timed out, or the channel has been closed.
            (None, Ok(socket)) => return cx.ops.push(Op::Close { socket }),
            (None, Err(_)) => return,
        };

        let host = self.peers.links.get(&channel).map_or_default(|link| link.route.host.clone());
        let security = self.new_peer_security(cx, channel, socket, &host);
        let Some(link) = self.peers.links.get_mut(&channel) else {
            debug_assert!(false, "{channel:?} was just found among the links");
            return;
        };
        let connection = Connection::new(socket, RESPONSE_BYTES_MAX);
        link.connection = Some(connection);
        link.progress = Progress::default();
        link.speed = LinkSpeed::default();
        link.stage = Stage::Greeting;
        self.peers.sockets.insert(socket, channel);

        match security {
            Ok(security) => link.security = security,
            Err(error) => {
                self.log_failure(channel, &error.to_string());
                return self.fail_channel(cx, channel);
            }
        }

        link.drive(&mut cx.ops, Connection::start);
        // A caller without an address is not a probe. Apache Kafka and older versions ignore it.
        let caller = link.node.map_or_else(Caller::default, |node| Caller {
            cluster_id: cx.cluster_id.to_string(),
            expected_id: node.0,
            ..Caller::default()
        });
        let request = ApiVersionsRequest { caller, ..greeting() };
        let wait_ms = self.greeting_ms(cx, channel);
        self.send_request(cx, channel, &request, API_VERSIONS, GREETING, wait_ms);
    }

    /// Returns the greeting timeout. A join address may be this node itself or another joining
    /// node, which listens but does not respond yet. A joining node therefore moves on to the next
    /// address quickly, and doubles the timeout after each round.
    fn greeting_ms(&self, cx: &Context, channel: Channel) -> u64 {
        let joining = cx.setup.membership().filter(|membership| membership.is_joining);
        match (joining, self.peers.links.get(&channel)) {
            (Some(joining), Some(link)) if channel == Channel::Metadata => {
                let rounds = link.failures as usize / joining.controllers.len().max(1);
                (FIRST_GREETING_MS << rounds.min(DOUBLINGS_MAX as usize)).min(SETUP_MS_MAX)
            }
            _ => self.peers.setup_ms(channel),
        }
    }

    /// Sends a request in the newest version that both sides support. `number` is returned with the
    /// response. The channel fails if it waits `wait_ms` without receiving anything.
    ///
    /// Returns false if the channel is not ready or the peer does not support the API.
    pub(crate) fn call<R: Request>(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        request: &R,
        number: u64,
        wait_ms: u64,
    ) -> bool {
        let Some(version) = self.version_for::<R>(channel) else { return false };
        self.send_request(cx, channel, request, version, number, wait_ms);
        true
    }

    /// Returns the newest version of an API that both sides support, if the channel is ready.
    pub(crate) fn version_for<R: Message>(&self, channel: Channel) -> Option<i16> {
        let link = self.peers.links.get(&channel).filter(|link| link.stage == Stage::Ready)?;
        let row = link.versions.iter().find(|row| row.api_key == R::KEY.code())?;
        let version = row.max_version.min(R::VERSION_MAX);
        (version >= row.min_version.max(R::VERSION_MIN)).then_some(version)
    }

    /// Sends a request in the given version, even during the greeting. It does nothing without a
    /// connection. `number` and `wait_ms` are as in [`Self::call`].
    pub(crate) fn send_request<R: Request>(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        request: &R,
        version: i16,
        number: u64,
        wait_ms: u64,
    ) {
        let client_id =
            self.peers.client_id.get_or_insert_with(|| format!("broker-{}", cx.setup.node_id));
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        if link.connection.is_none() {
            return;
        }

        if link.sent.is_empty() {
            link.speed.on_request(cx.now.mono);
        }

        // The mask keeps the id from becoming negative when it wraps around.
        link.correlation_id = link.correlation_id.wrapping_add(1) & i32::MAX;
        let correlation_id = link.correlation_id;

        let client_id = if link.client.is_some() { MIRROR_CLIENT_ID } else { client_id.as_str() };
        let header =
            RequestHeader { key: R::KEY, version, correlation_id, client_id: Some(client_id) };

        let mut encoded = Ok(());
        link.drive(&mut cx.ops, |connection, ops| {
            // `Connection` is written for servers, so it calls every outgoing frame a reply.
            let slot = connection.expect_reply();
            connection.reply_with(slot, |writer| {
                append_request(writer, &header, request);
                encoded = writer.check();
            });
            if encoded.is_ok() {
                connection.flush(ops);
            }
        });
        if let Err(error) = encoded {
            cx.counters.encoding_failures.add(1);
            self.log_failure(channel, &format!("cannot send {}: {error}", R::KEY.name()));
            return self.fail_channel(cx, channel);
        }

        let unsent_bytes = link.connection.as_ref().map_or(0, Connection::unsent_bytes);
        let uploaded_at = cx.now.mono.plus_ms(upload_ms(unsent_bytes));
        let key = R::KEY;
        link.sent.push_back(InFlightRequest {
            key,
            version,
            number,
            correlation_id,
            uploaded_at,
            wait_ms,
        });

        link.schedule_tls(channel, &mut self.peers.active_tls);
        link.update_deadline(channel, &mut self.deadlines);
    }

    /// Drops a channel's connection and in-flight requests, and schedules a reconnect.
    pub(super) fn fail_channel(&mut self, cx: &mut Context, channel: Channel) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        let connection = link.connection.take();
        link.security = PeerSecurity::default();
        link.sent.clear();
        let was_ready = link.stage == Stage::Ready;
        link.stage = Stage::Backoff;
        link.versions.clear();

        link.failures = if was_ready { 0 } else { link.failures.saturating_add(1) };
        let backoff_ms = (BACKOFF_MS_MIN << link.failures.min(DOUBLINGS_MAX)).min(BACKOFF_MS_MAX);
        let is_probe = matches!(channel, Channel::Probe(_));
        let delay_ms = if is_probe { PROBE_BACKOFF_MS } else { backoff_ms };

        self.close_link(cx, connection.as_ref());
        self.set_channel_deadline(channel, Some(cx.now.mono.plus_ms(delay_ms)));
        self.report(channel, PeerEvent::Lost);
    }

    /// Handles bytes received on a socket that does not belong to a client.
    pub(super) fn on_peer_received(&mut self, cx: &mut Context, socket: SocketId, data: Bytes) {
        let Some(channel) = self.peers.sockets.get(&socket).copied() else { return };
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        if let Some(tls) = &mut link.security.tls {
            tls.on_received(&data, &cx.pool);
            return self.peers.active_tls.push(channel);
        }
        self.on_peer_plaintext(cx, channel, data);
    }

    /// Handles plaintext bytes received from a peer.
    pub(super) fn on_peer_plaintext(&mut self, cx: &mut Context, channel: Channel, data: Bytes) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        link.progress.received_at = cx.now.mono;

        let mut frames = std::mem::take(&mut self.peers.frames);
        let result = link.drive(&mut cx.ops, |connection, ops| {
            connection.on_received(data, &cx.pool, &mut frames, ops)
        });

        link.schedule_tls(channel, &mut self.peers.active_tls);
        self.on_response_frames(cx, channel, frames, result.is_some_and(|result| result.is_ok()));
    }

    /// Handles a filled receive buffer, which is used for large responses.
    pub(super) fn on_peer_filled(
        &mut self,
        cx: &mut Context,
        socket: SocketId,
        buffer: PooledBuffer,
    ) {
        let Some(channel) = self.peers.sockets.get(&socket).copied() else { return };
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        if let Some(tls) = &mut link.security.tls {
            tls.on_filled(buffer, &cx.pool);
            return self.peers.active_tls.push(channel);
        }
        self.on_peer_plaintext_filled(cx, channel, buffer);
    }

    /// Handles a receive buffer that has been filled with plaintext.
    pub(super) fn on_peer_plaintext_filled(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        buffer: PooledBuffer,
    ) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        // The other channels carry little data and have short timeouts, so their pieces stay small.
        if channel.fetched_responses() > 0 {
            link.progress.adapt_piece(cx.now.mono);
        }
        link.progress.received_at = cx.now.mono;

        let mut frames = std::mem::take(&mut self.peers.frames);
        let result = link.drive(&mut cx.ops, |connection, ops| {
            connection.on_filled(buffer, &cx.pool, &mut frames, ops)
        });

        link.schedule_tls(channel, &mut self.peers.active_tls);
        self.on_response_frames(cx, channel, frames, result.is_some_and(|result| result.is_ok()));
    }

    /// Handles the completion of a send to a peer.
    pub(super) fn on_peer_sent(&mut self, cx: &mut Context, socket: SocketId) {
        let Some(channel) = self.peers.sockets.get(&socket).copied() else { return };
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        if let Some(tls) = &mut link.security.tls {
            tls.on_sent();
            return self.peers.active_tls.push(channel);
        }
        self.continue_sending(cx, channel);
    }

    /// Completes a send and starts the next one.
    pub(super) fn continue_sending(&mut self, cx: &mut Context, channel: Channel) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        link.drive(&mut cx.ops, |connection, ops| {
            connection.on_sent();
            connection.flush(ops);
        });
        link.schedule_tls(channel, &mut self.peers.active_tls);
    }

    /// Handles a connection that the peer has closed.
    pub(super) fn on_peer_closed(&mut self, cx: &mut Context, socket: SocketId) {
        if let Some(channel) = self.peers.sockets.get(&socket).copied() {
            self.fail_channel(cx, channel);
        }
    }

    /// Matches received frames with the in-flight requests. Any mismatch fails the channel.
    fn on_response_frames(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        mut frames: Vec<Bytes>,
        is_framing_valid: bool,
    ) {
        if frames.is_empty() && matches!(channel, Channel::Voter(_) | Channel::Server(_)) {
            self.events.push_back(NetworkEvent::QuorumProgress(channel));
        }

        for frame in frames.drain(..) {
            let Some(link) = self.peers.links.get_mut(&channel) else { return };
            let Some(sent) = link.sent.pop_front() else { return self.fail_channel(cx, channel) };
            link.speed.on_response(cx.now.mono, frame.len());
            let mut reader = Reader::new(&frame);
            let header = decode_response_header(&mut reader, sent.key, sent.version);
            if header != Ok(sent.correlation_id) {
                return self.fail_channel(cx, channel);
            }

            if sent.key == ApiKey::BrokerHeartbeat {
                cx.ops.extend(link.replaced.take().map(|socket| Op::Close { socket }));
            }

            link.update_deadline(channel, &mut self.deadlines);
            if sent.key == ApiKey::ApiVersions && sent.number == GREETING {
                self.on_greeted(cx, channel, &frame);
            } else if [ApiKey::SaslHandshake, ApiKey::SaslAuthenticate].contains(&sent.key) {
                self.on_login_response(cx, channel, sent, &frame);
            } else {
                self.report(channel, PeerEvent::Response(sent, frame));
            }
        }

        self.peers.frames = frames;
        if !is_framing_valid {
            self.fail_channel(cx, channel);
        }
    }

    /// Stores the peer's API versions, and then logs in or opens the channel.
    fn on_greeted(&mut self, cx: &mut Context, channel: Channel, frame: &[u8]) {
        let Ok((_, response)) = read_response::<ApiVersionsRequest>(frame, API_VERSIONS) else {
            return self.fail_channel(cx, channel);
        };
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        if response.error_code != 0 {
            if response.error_code == ErrorCode::RebootstrapRequired.code()
                && let Some(node) = link.node
            {
                let cause = format!("the process there is not node {node} of this cluster");
                self.log_failure(channel, &cause);
            }
            return self.fail_channel(cx, channel);
        }

        link.versions = response.api_keys;
        let is_logging_in = self.log_in_to_peer(cx, channel);
        if !is_logging_in {
            self.on_channel_open(channel);
        }
    }

    /// Marks a channel as ready after its greeting and login.
    pub(super) fn on_channel_open(&mut self, channel: Channel) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        link.stage = Stage::Ready;
        link.failures = 0;
        self.peers.failing.remove(&link.route);
        link.update_deadline(channel, &mut self.deadlines);
        self.report(channel, PeerEvent::Ready);
    }

    pub(crate) fn report(&mut self, channel: Channel, event: PeerEvent) {
        self.events.push_back(NetworkEvent::Peer(channel, event));
    }

    /// Connects a channel after [`PeerEvent::NeedsRoute`]. Without a route it tries again later.
    /// With `node`, the connection fails if another node responds.
    pub(crate) fn dial(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        route: Option<Route>,
        node: Option<BrokerId>,
    ) {
        let Some(link) = self.peers.links.get_mut(&channel) else { return };
        let Some(route) = route else {
            let later = cx.now.mono.plus_ms(BACKOFF_MS_MIN);
            return self.set_channel_deadline(channel, Some(later));
        };

        self.peers.seq = self.peers.seq.wrapping_add(1);
        let seq = self.peers.seq;
        link.stage = Stage::Connecting;
        link.seq = seq;
        let host = route.host.clone();
        let port = route.port;
        link.route = route;
        link.node = node;
        link.cause = None;

        let is_permitted = matches!(channel, Channel::Source(..))
            || drill::permits(&View::of(&cx.setup.statics), &host_and_port(&host, port));
        if !is_permitted {
            self.log_unreachable(cx, channel, drill::NOT_LISTED);
            return self.fail_channel(cx, channel);
        }
        cx.ops.push(Op::Connect { token: TokenOwner::Peers.token(seq), host, port });

        let timeout_ms = self.peers.setup_ms(channel);
        self.set_channel_deadline(channel, Some(cx.now.mono.plus_ms(timeout_ms)));
    }

    /// Drops a channel's connection because its user rejects a response or the node. Responses
    /// that were received but not delivered are discarded, and the channel reconnects.
    pub(crate) fn reset_channel(&mut self, cx: &mut Context, channel: Channel) {
        self.discard_events(channel);
        self.fail_channel(cx, channel);
    }

    /// Replaces the followers' connections that an outage has left silent. TCP doubles the pause
    /// between retransmissions, so they could stay silent for as long again.
    pub(super) fn reconnect_silent_fetchers(&mut self, cx: &mut Context) {
        let limit_ms = u64::from(cx.setup.replicas.wait_ms_max.unsigned_abs()) + SHORT_SETUP_MS;
        let is_silent = |channel: &Channel| {
            matches!(channel, Channel::Leader(_) | Channel::CatchUp(_) | Channel::SharedLeader(_))
                && self
                    .peers
                    .silent_since(*channel)
                    .is_some_and(|since| since.plus_ms(limit_ms) <= cx.now.mono)
        };

        let silent: Vec<_> = self.peers.links.keys().copied().filter(is_silent).collect();
        for channel in silent {
            debug!(target: target::NETWORK, ?channel, "reconnecting after an outage");
            self.reset_channel(cx, channel);
        }
    }

    fn discard_events(&mut self, channel: Channel) {
        self.events
            .retain(|event| !matches!(event, NetworkEvent::Peer(source, _) if *source == channel));
    }

    /// Like [`Self::dial`], for the source of a mirror. The node's own credentials are never used.
    pub(crate) fn dial_source(
        &mut self,
        cx: &mut Context,
        channel: Channel,
        target: Option<(Route, Arc<ClientSecurity>)>,
    ) {
        let (route, client) = target.unzip();
        self.peers.links.entry(channel).and_modify(|link| link.client = client);
        self.dial(cx, channel, route, None);
    }

    /// Closes all channels of a mirror task.
    pub(crate) fn close_source_channels(&mut self, cx: &mut Context, task: u32) {
        let is_of_task =
            |channel: &Channel| matches!(channel, Channel::Source(owner, _) if *owner == task);
        let channels: Vec<_> = self.peers.links.keys().copied().filter(is_of_task).collect();
        for channel in channels {
            self.close_channel(cx, channel);
        }
    }

    /// Connects a channel to the inter-broker listener that a broker has registered.
    pub(crate) fn dial_broker(&mut self, cx: &mut Context, channel: Channel, broker: BrokerId) {
        let endpoint =
            cx.image.broker(broker).and_then(|broker| broker.endpoint(&cx.setup.inter_broker));
        let route = endpoint.map(|endpoint| Route {
            listener: endpoint.name.clone(),
            host: endpoint.host.clone(),
            port: endpoint.port,
        });
        self.dial(cx, channel, route, Some(broker));
    }
}

/// An address, with the name of the listener whose security settings apply there.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Route {
    pub listener: String,
    pub host: String,
    pub port: u16,
}
