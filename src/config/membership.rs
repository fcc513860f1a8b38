//! A node's role in its cluster: standalone, a broker with remote controllers, a node that uses
//! `--join`, or a KRaft controller with a controller listener. Sources: KIP-631, KIP-853.

use millrace_replication::BrokerId;
use millrace_wire::Uuid;

use super::layers::ConfigError;
use super::listeners::Listeners;
use super::peers::PeerConfig;
use super::view::View;

/// The id, host and port of each voter.
pub type StaticVoters = Vec<(BrokerId, (String, u16))>;

/// How a node takes part in a cluster of several nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The hosts and ports through which the controllers are discovered.
    pub controllers: Vec<(String, u16)>,
    /// The security settings for connections to the controllers.
    pub to_controllers: PeerConfig,
    /// `broker.heartbeat.interval.ms`.
    pub heartbeat_ms: u64,
    /// The incarnation id with which this process claimed its node id, if it did.
    pub incarnation: Option<Uuid>,
    /// Whether the node uses `--join`. Such a node can also be a controller.
    pub is_joining: bool,
    /// The controller role, if `process.roles` includes it.
    pub controller_role: Option<ControllerRole>,
}

/// A controller with dedicated controller listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerRole {
    /// The names of the controller listeners.
    pub listeners: Vec<String>,
    /// `controller.quorum.voters`. Empty if the voters are stored in the metadata log.
    pub voters: StaticVoters,
    /// Whether the process is also a broker.
    pub has_broker: bool,
}

impl Membership {
    /// Reads the cluster settings. Returns `None` for a standalone node.
    pub(super) fn resolve(
        view: &View<'_>,
        listeners: &Listeners,
        node: BrokerId,
    ) -> Result<Option<Self>, ConfigError> {
        let is_joining = !view.list(JOIN).is_empty();
        let voters = voters(view)?;
        let is_controller = has_role(view, "controller") && !is_joining;
        if is_controller && !voters.is_empty() && voters.iter().all(|(id, _)| *id != node) {
            let right =
                format!("a list of voters that includes this controller, whose node.id is {node}");
            return Err(view.statics.refuse(VOTERS, &right));
        }
        let named = [JOIN, SERVERS, VOTERS].into_iter().find(|name| !view.list(name).is_empty());
        let has_broker = has_role(view, "broker");
        if !has_broker && (is_joining || named.is_none()) {
            return Err(ConfigError::Together(format!(
                "a controller-only node finds its quorum through {SERVERS} or {VOTERS}: set one of them, and do \
                 not set {JOIN}"
            )));
        }
        let Some(name) = named.filter(|_| !is_controller || listens_as_controller(view)) else {
            return Ok(None);
        };
        let controllers: Option<Vec<_>> = view.list(name).iter().map(|it| address(it)).collect();
        let controllers = controllers
            .ok_or_else(|| view.statics.refuse(name, "comma-separated host:port pairs"))?;
        let to_controllers = listeners.to_controllers(view)?;
        if !listeners.of_shards.is_empty() {
            return Err(ConfigError::Together(
                "millrace.shard.listeners requires a standalone broker: other nodes would not know the shards' \
                 addresses"
                    .to_owned(),
            ));
        }
        let listeners: Vec<_> = listeners.controller.iter().map(|it| it.name.clone()).collect();
        if is_controller && !listeners.contains(&to_controllers.listener) {
            let right = format!(
                "a list that includes {}, because this node is a controller",
                to_controllers.listener
            );
            return Err(view.statics.refuse("listeners", &right));
        }
        Ok(Some(Self {
            controllers,
            to_controllers,
            heartbeat_ms: view.unsigned("broker.heartbeat.interval.ms"),
            incarnation: None,
            is_joining,
            controller_role: is_controller.then_some(ControllerRole {
                listeners,
                voters,
                has_broker,
            }),
        }))
    }

    /// Whether this node is only a broker, so that it does not bind the controllers' listener.
    pub const fn is_broker_only(&self) -> bool {
        !self.is_joining && self.controller_role.is_none()
    }
}

/// Whether the controller listeners are bound. A combined node with a single configured controller
/// is that controller, and runs standalone.
pub(super) fn listens_as_controller(view: &View<'_>) -> bool {
    let has_others = [SERVERS, VOTERS].iter().any(|name| view.list(name).len() > 1);
    !has_role(view, "broker")
        || has_role(view, "controller") && has_others && view.list(JOIN).is_empty()
}

/// Whether `process.roles` includes a role.
pub(super) fn has_role(view: &View<'_>, role: &str) -> bool {
    view.list("process.roles").iter().any(|it| it == role)
}

fn voters(view: &View<'_>) -> Result<StaticVoters, ConfigError> {
    let mut voters: StaticVoters = Vec::new();
    for entry in view.list(VOTERS) {
        let id = entry.split_once('@').and_then(|(id, _)| id.trim().parse().ok()).map(BrokerId);
        let id = id.filter(|id| voters.iter().all(|(other, _)| other != id));
        let refusal =
            || view.statics.refuse(VOTERS, "comma-separated id@host:port entries with unique IDs");
        voters.push(id.zip(address(&entry)).ok_or_else(refusal)?);
    }
    Ok(voters)
}

pub use millrace_text::host_and_port;

/// Parses the host and port of `[id@][NAME://]host:port`.
fn address(entry: &str) -> Option<(String, u16)> {
    let (host, port) = entry.rsplit(['@', '/']).next()?.trim().rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(host);
    // Java treats an empty host as localhost.
    let host = if host.is_empty() { "localhost" } else { host };
    Some((host.to_owned(), port.parse().ok()?))
}

const VOTERS: &str = "controller.quorum.voters";
const JOIN: &str = "millrace.join";
const SERVERS: &str = "controller.quorum.bootstrap.servers";
