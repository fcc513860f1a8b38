//! Gets the reports of other nodes on demand, over the listeners that nodes use among themselves.
//!
//! Each call runs on a thread of its own, and at most one is in flight to a node. A node that hangs
//! delays an HTTP request by at most a second, and not at all while its failure is recent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use millrace_client::{Client, Connection, Error};
use millrace_collections::CollectTree as _;
use millrace_config::{View, drill};
use millrace_net::messages::node_status::NodeStatusRequest;
use millrace_replication::BrokerId;
use millrace_shard::greeting;
use millrace_shard::metrics::cluster::ClusterView;
use millrace_shard::metrics::topics::find_replica;
use millrace_shard::setup::Setup;
use millrace_status::previous::PreviousRequest;
use millrace_status::protocol::{ReportKind, StatusResponse};
use millrace_status::report::{NodeReport, ReplicaReport};
use millrace_text::host_and_port;
use millrace_wire::Uuid;

/// How long a result is reused.
pub(super) const REUSE: Duration = Duration::from_secs(2);
/// How long an HTTP request waits for reports.
const WAIT: Duration = Duration::from_secs(1);
/// A node that is silent for this long is unreachable.
const TIMEOUT: Duration = Duration::from_secs(4);
/// An older result is not shown while its successor is in flight.
const AGE_MAX: Duration = Duration::from_secs(10);

/// Why a node's report is missing.
#[derive(Clone, Debug)]
pub(super) enum Missing {
    /// The connection failed or timed out.
    Unreachable(String),
    /// There is another reason, and the node may be healthy.
    Unreported(String),
}

pub(super) type Outcome = Result<Arc<NodeReport>, Missing>;
pub(super) type Reports = BTreeMap<BrokerId, Outcome>;

/// The connections to other nodes, and their latest reports.
#[derive(Debug, Default)]
pub struct Peers {
    kind: ReportKind,
    by_id: Mutex<BTreeMap<BrokerId, Peer>>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Peer {
    client: Option<Client>,
    /// The start of the call in flight.
    call_started: Option<Instant>,
    last: Option<(Instant, Outcome)>,
}

impl Peer {
    fn needs_call(&self) -> bool {
        let is_recent = self.last.as_ref().is_some_and(|(ended_at, _)| ended_at.elapsed() < REUSE);
        self.call_started.is_none() && !is_recent
    }

    /// Whether an HTTP request should still wait for the call in flight.
    fn is_awaited(&self) -> bool {
        let has_failed =
            matches!(&self.last, Some((ended_at, Err(_))) if ended_at.elapsed() < AGE_MAX);
        !has_failed && self.call_started.is_some_and(|since| since.elapsed() < WAIT)
    }

    fn outcome(&self) -> Outcome {
        if self.call_started.is_some_and(|since| since.elapsed() > TIMEOUT) {
            return Err(Missing::Unreachable("it does not respond".to_owned()));
        }

        match &self.last {
            Some((ended_at, outcome)) if ended_at.elapsed() < AGE_MAX => outcome.clone(),
            _ => Err(Missing::Unreported("it has not responded yet".to_owned())),
        }
    }
}

impl Peers {
    pub(super) fn new(kind: ReportKind) -> Self {
        Self { kind, ..Self::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<BrokerId, Peer>> {
        self.by_id.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the report of each of `nodes`, or why it is missing. It starts the calls that are
    /// due, and blocks for at most [`WAIT`].
    pub(super) fn reports(
        self: &Arc<Self>,
        setup: &Arc<Setup>,
        view: &Arc<ClusterView>,
        nodes: &BTreeSet<BrokerId>,
    ) -> Reports {
        let mut peers = self.lock();
        // Nodes that have left the cluster are forgotten.
        peers.retain(|id, _| nodes.contains(id) || route(setup, view, *id).is_some());

        for &id in nodes {
            let peer = peers.entry(id).or_default();
            if peer.needs_call() {
                self.start_call(setup, view, id, peer);
            }
        }

        let waited = self
            .changed
            .wait_timeout_while(peers, WAIT, |peers| peers.values().any(Peer::is_awaited));
        let (mut peers, _) = waited.unwrap_or_else(PoisonError::into_inner);
        nodes.iter().map(|id| (*id, peers.entry(*id).or_default().outcome())).collect_tree()
    }

    /// Requests a node's report on a new thread. If that cannot start, the next request tries again.
    fn start_call(
        self: &Arc<Self>,
        setup: &Arc<Setup>,
        view: &Arc<ClusterView>,
        id: BrokerId,
        peer: &mut Peer,
    ) {
        let peers = Arc::clone(self);
        let setup = Arc::clone(setup);
        let view = Arc::clone(view);
        let mut client = peer.client.take();

        let run = move || {
            let outcome = call(&setup, &view, id, peers.kind, &mut client);
            if outcome.is_err() {
                client = None;
            }

            let last = Some((Instant::now(), outcome));
            peers.lock().insert(id, Peer { client, call_started: None, last });
            peers.changed.notify_all();
        };

        if thread::Builder::new().name("millrace-admin-peer".to_owned()).spawn(run).is_ok() {
            peer.call_started = Some(Instant::now());
        }
    }
}

/// Returns the listener and the address at which other nodes reach a node.
pub(super) fn route<'a>(
    setup: &'a Setup,
    view: &ClusterView,
    id: BrokerId,
) -> Option<(&'a str, String)> {
    if let Some(broker) = view.image.broker(id) {
        for listener in std::iter::once(&setup.inter_broker).chain(setup.discovery.listeners.keys())
        {
            if let Some(endpoint) = broker.endpoint(listener) {
                return Some((listener, host_and_port(&endpoint.host, endpoint.port)));
            }
        }
    }

    let listener = setup.quorum_listener();
    for voter in view.voters.iter().filter(|voter| voter.id == id) {
        if let Some((_, host, port)) = voter.endpoints.iter().find(|(name, ..)| name == listener) {
            return Some((listener, host_and_port(host, *port)));
        }
    }

    let controller = view.image.controllers().find(|controller| controller.id == id)?;
    let endpoint = controller.endpoints.iter().find(|endpoint| endpoint.name == listener)?;
    Some((listener, host_and_port(&endpoint.host, endpoint.port)))
}

/// Requests a node's report. `client` keeps the connection from one call to the next.
fn call(
    setup: &Setup,
    view: &ClusterView,
    id: BrokerId,
    kind: ReportKind,
    client: &mut Option<Client>,
) -> Outcome {
    // The ids make a node refuse the request if it has taken over the address of another.
    let request = NodeStatusRequest {
        cluster_id: Some(view.id.to_string()),
        node_id: id.0,
        ..kind.request()
    };

    let response = match client.as_mut().map(|client| request_status(client, &request)) {
        Some(Ok(response)) => response,
        // The node may have closed an idle connection.
        _ => request_status(client.insert(connect(setup, view, id)?), &request)
            .map_err(unreachable)?,
    };

    Error::check("it refused the request", response.error_code, None)
        .map_err(|error| Missing::Unreported(error.to_string()))?;
    match response.report {
        Some(report) => Ok(Arc::new(report)),
        None => Err(Missing::Unreported("it runs Apache Kafka or an older version".to_owned())),
    }
}

/// Sends a request in the form that the node understands. Without such a form, there is no report.
pub(super) fn request_status(
    client: &mut Client,
    request: &NodeStatusRequest,
) -> Result<StatusResponse, Error> {
    if client.versions().has::<NodeStatusRequest>() {
        return client.call(request).map(StatusResponse::from);
    }
    match PreviousRequest::new(request, greeting()) {
        Some(previous) => client.call(&previous),
        None => Ok(StatusResponse::default()),
    }
}

pub(super) fn connect(setup: &Setup, view: &ClusterView, id: BrokerId) -> Result<Client, Missing> {
    let destination = route(setup, view, id)
        .and_then(|(listener, address)| Some((setup.peer_config(listener)?, address)));
    let Some((config, address)) = destination else {
        return Err(Missing::Unreported(
            "this node has no settings for its inter-broker listener".to_owned(),
        ));
    };

    if !drill::permits(&View::of(&setup.statics), &address) {
        return Err(unreachable(drill::NOT_LISTED));
    }

    let security = crate::startup::security_with(config, setup.listener_tls(&config.listener))
        .map_err(|error| Missing::Unreported(error.to_string()))?;

    let connection =
        Connection::open(&address, &security, "millrace-admin").map_err(unreachable)?;
    connection.socket().set_read_timeout(Some(TIMEOUT)).map_err(unreachable)?;
    Client::new(connection, &security).map_err(unreachable)
}

fn unreachable(error: impl ToString) -> Missing {
    Missing::Unreachable(error.to_string())
}

/// Returns what a node has reported about one of its replicas.
pub(super) fn replica(
    reports: &Reports,
    node: BrokerId,
    topic: Uuid,
    index: i32,
) -> Option<&ReplicaReport> {
    let topics = &reports.get(&node)?.as_ref().ok()?.topics;
    let position = topics.binary_search_by_key(&topic, |report| report.topic_id).ok()?;
    find_replica(&topics[position].replicas, index)
}
