//! Opens a new connection to each other node, logs in, confirms which node has responded, and
//! exchanges full-sized packets with it.

#![expect(clippy::disallowed_methods, reason = "these threads run no shard")]

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};
use std::{fmt, io, thread};

use millrace_client::{Client, Connection, Security};
use millrace_config::{View, drill};
use millrace_net::messages::api_versions::{ApiVersionsRequest, Caller};
use millrace_net::messages::node_status::NodeStatusRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::Image;
use millrace_shard::greeting;
use millrace_shard::metrics::cluster::ClusterView;
use millrace_shard::setup::Setup;
use millrace_status::previous;
use millrace_status::protocol::{ReportKind, StatusResponse};
use millrace_status::report::PeerReport;
use millrace_text::host_and_port;

/// The time for one connection. It is below the default `--timeout` of `doctor`.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The most threads at a time. A name lookup can keep one running after its timeout.
const THREADS_MAX: usize = 1_024;
/// A request and a response with this much padding fill even a jumbo frame, as records do.
const PADDING_BYTES: usize = 10_000;

/// A listener of another node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub listener: String,
    /// The node's id, which is unknown for an address from the settings.
    pub node: Option<i32>,
    address: String,
    cluster_id: Arc<str>,
    /// Whether a voter serves the controller APIs there, which only nodes may call.
    is_voter: bool,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { listener, address, .. } = self;
        match self.node {
            Some(id) => write!(f, "node {id} at {listener}://{address}"),
            None => write!(f, "the controller at {listener}://{address}"),
        }
    }
}

/// Returns what shard 0 has published about the cluster.
pub(super) fn cluster_view(setup: &Setup) -> Arc<ClusterView> {
    let counters = setup.shared.shard_counters.first().and_then(|counters| counters.get());
    counters.map_or_default(|counters| counters.cluster.read())
}

/// Returns the inter-broker listeners of the running brokers, and the voters' controller listeners.
pub(super) fn targets(setup: &Setup, image: &Image) -> BTreeSet<Target> {
    let view = cluster_view(setup);

    let mut targets = BTreeSet::new();
    let mut add = |listener: &str, node, host: &str, port: u16| {
        let address = host_and_port(host, port);
        if node != Some(setup.node_id) && drill::permits(&View::of(&setup.statics), &address) {
            let cluster_id = Arc::clone(&view.id);
            let voter = view.voters.iter().find(|voter| Some(voter.id.0) == node);
            let endpoint = voter.and_then(|voter| voter.endpoints.first());
            let is_voter = node.is_none() || endpoint.is_some_and(|(name, ..)| name == listener);

            let listener = listener.to_owned();
            targets.insert(Target { listener, node, address, cluster_id, is_voter });
        }
    };

    for broker in image.brokers().filter(|broker| setup.has_broker() && !broker.fenced) {
        // A broker lacks the listener while a rolling restart changes it.
        if let Some(endpoint) = broker.endpoint(&setup.inter_broker) {
            add(&endpoint.name, Some(broker.id.0), &endpoint.host, endpoint.port);
        }
    }

    // With `--join`, the voters are among those brokers and have no other listener.
    if let Some(membership) = setup.membership().filter(|membership| !membership.is_joining) {
        let listener = setup.quorum_listener();
        for voter in &view.voters {
            for (_, host, port) in voter.endpoints.iter().filter(|(name, ..)| name == listener) {
                add(listener, Some(voter.id.0), host, *port);
            }
        }

        if view.voters.is_empty() {
            for (host, port) in &membership.controllers {
                add(listener, None, host, *port);
            }
        }
    }
    targets
}

/// Why a new connection has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error(transparent)]
    Client(#[from] millrace_client::Error),
    #[error(transparent)]
    Socket(#[from] io::Error),
    #[error("another node responds there")]
    OtherNode,
    #[error(
        "this node's user or certificate does not count as a node there; add it to \
         millrace.node.principals on every node, or to super.users with an authorizer"
    )]
    NotANode,
    #[error("it did not respond within {} s", TIMEOUT.as_secs())]
    Timeout,
    #[error(
        "it responded to small requests, but not to a large one within {} s; the network may drop \
         full-sized packets",
        TIMEOUT.as_secs()
    )]
    LargeRequestTimeout,
    #[error("this node cannot start a thread for it")]
    NoThread,
}

/// What a working connection shows about this node's permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// A voter and its authorizer accept the connection as a node's.
    Confirmed,
    /// The peer does not confirm that. Apache Kafka never does.
    Unconfirmed,
}

/// The result of a working connection.
pub(super) struct Reached {
    pub access: Access,
    pub ip: IpAddr,
    /// The peer's common settings and identities. Apache Kafka and earlier versions send none.
    pub report: Option<PeerReport>,
}

/// Runs each connection on a thread of its own.
pub(super) struct Dialer {
    client_id: &'static str,
    padding_bytes: usize,
    /// Each running thread holds a clone.
    threads: Arc<()>,
}

/// A connection in progress.
pub(super) struct Attempt {
    result: Receiver<Result<Reached, DialError>>,
    deadline: Instant,
    /// Whether only the response to the large request is missing.
    is_greeted: Arc<AtomicBool>,
}

impl Dialer {
    pub(super) fn new(setup: &Setup) -> Self {
        Self {
            // A client id of this form passes the connection limits, as the node's other connections do.
            client_id: format!("broker-{}-check", setup.node_id).leak(),
            padding_bytes: PADDING_BYTES.min(setup.limits.request_bytes_max / 2),
            threads: Arc::default(),
        }
    }

    pub(super) fn start(&self, target: &Target, security: Security) -> Attempt {
        let (sender, result) = sync_channel(1);
        let target = target.clone();
        let Self { client_id, padding_bytes, .. } = *self;
        let running = Arc::clone(&self.threads);
        let is_greeted = Arc::new(AtomicBool::new(false));
        let progress = Arc::clone(&is_greeted);
        let run = move || {
            let result = dial(&target, &security, client_id).and_then(|(mut client, reached)| {
                progress.store(true, Ordering::Relaxed);
                Ok(Reached { report: request_report(&mut client, padding_bytes)?, ..reached })
            });
            // The receiver is gone after the timeout.
            let _ = sender.send(result);
            drop(running);
        };

        // If the thread does not start, the sender is dropped, and `Attempt::wait` reports that.
        if Arc::strong_count(&self.threads) <= THREADS_MAX {
            let _ = thread::Builder::new().name("failover-dial".to_owned()).spawn(run);
        }
        Attempt { result, deadline: Instant::now() + TIMEOUT, is_greeted }
    }
}

impl Attempt {
    pub(super) fn wait(self) -> Result<Reached, DialError> {
        match self.result.recv_timeout(self.deadline.saturating_duration_since(Instant::now())) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) if self.is_greeted.load(Ordering::Relaxed) => {
                Err(DialError::LargeRequestTimeout)
            }
            Err(RecvTimeoutError::Timeout) => Err(DialError::Timeout),
            Err(RecvTimeoutError::Disconnected) => Err(DialError::NoThread),
        }
    }
}

fn dial(
    target: &Target,
    security: &Security,
    client_id: &'static str,
) -> Result<(Client, Reached), DialError> {
    let connection = Connection::open(&target.address, security, client_id)?;
    // This only ends the thread. `Attempt::wait` reports the timeout before, and names its stage.
    connection.socket().set_read_timeout(Some(2 * TIMEOUT))?;
    let ip = connection.socket().peer_addr()?.ip();
    let mut client = Client::new(connection, security)?;

    let caller = Caller {
        cluster_id: target.cluster_id.to_string(),
        expected_id: target.node.unwrap_or(-1),
        ..Caller::default()
    };
    let response = client.call(&ApiVersionsRequest { caller, ..greeting() })?;
    if response.error_code == ErrorCode::RebootstrapRequired.code() {
        return Err(DialError::OtherNode);
    }
    millrace_client::Error::check(&target.address, response.error_code, None)?;

    let offers_votes = response.api_keys.iter().any(|api| api.api_key == ApiKey::Vote.code());
    if target.is_voter && !offers_votes {
        return Err(DialError::NotANode);
    }

    // A node reports its clock only to an authorized node.
    let is_confirmed = target.is_voter && response.clock_ms != 0;
    let access = if is_confirmed { Access::Confirmed } else { Access::Unconfirmed };
    Ok((client, Reached { access, ip, report: None }))
}

fn request_report(
    client: &mut Client,
    padding_bytes: usize,
) -> Result<Option<PeerReport>, DialError> {
    let padding = " ".repeat(padding_bytes);
    let response = if client.versions().has::<NodeStatusRequest>() {
        let request = NodeStatusRequest { padding, ..ReportKind::Peer.request() };
        StatusResponse::from(client.call(&request)?)
    } else {
        let error_code = client.call(&previous::padded_request(padding, greeting()))?.error_code;
        StatusResponse { error_code, report: None }
    };

    if response.error_code == ErrorCode::ClusterAuthorizationFailed.code() {
        return Err(DialError::NotANode);
    }
    millrace_client::Error::check(client.address(), response.error_code, None)?;
    Ok(response.report.and_then(|report| report.peer))
}
