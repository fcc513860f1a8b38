//! A node's role in its cluster: standalone, a broker with remote controllers, a node that uses
//! `--join`, or a KRaft controller with a controller listener. Sources: KIP-631, KIP-853.

use std::sync::OnceLock;

use millrace_replication::BrokerId;
use millrace_wire::Uuid;

use super::key::ListKey;
use super::layers::ConfigError;
use super::listeners::Listeners;
use super::peers::PeerConfig;
use super::view::View;
use crate::setting;

const VOTERS: ListKey = setting!("controller.quorum.voters");
const JOIN: ListKey = setting!("millrace.join");
const SERVERS: ListKey = setting!("controller.quorum.bootstrap.servers");
/// The settings that name a node's controllers, in the order of precedence.
pub(super) const CONTROLLER_SETTINGS: [ListKey; 3] = [JOIN, SERVERS, VOTERS];

/// An entry of `controller.quorum.voters`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaticVoter {
    /// The voter's `node.id`.
    pub id: BrokerId,
    /// The host of its controller listener.
    pub host: String,
    /// The port of its controller listener.
    pub port: u16,
}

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
    /// `controller.quorum.voters`. Empty if the voters are stored in the metadata log.
    pub voters: Vec<StaticVoter>,
    /// Whether the process is also a broker.
    pub has_broker: bool,
}

/// How the settings of a node with both roles name its controller, if they name at most one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamedController {
    /// Neither setting is present.
    None,
    /// `controller.quorum.voters` lists only this node.
    OwnId,
    /// The only bootstrap server is this node.
    OwnAddress,
    /// The only bootstrap server is not known to be this node.
    OtherAddress,
}

/// The quorum at the controller listener of a node whose settings also fit a single node. The node
/// enters it if its stored state requires that, or when another node follows it there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControllerQuorum {
    /// How the settings name the controller.
    pub named: NamedController,
    /// The node's part in that quorum, or the setting that prevents it.
    pub membership: Result<Membership, ConfigError>,
    entered: OnceLock<()>,
}

impl Default for ControllerQuorum {
    fn default() -> Self {
        let reason = "restore its process.roles, its controller listener and the setting that \
                      names its controllers";
        Self::new(NamedController::None, Err(ConfigError::Invalid(reason.to_owned())))
    }
}

impl ControllerQuorum {
    /// Describes a quorum that the node has not entered.
    pub const fn new(named: NamedController, membership: Result<Membership, ConfigError>) -> Self {
        Self { named, membership, entered: OnceLock::new() }
    }

    /// Reads which controller the settings name, and what the node would need to run in a quorum. A
    /// node that uses `--join` or has no controller listener gets the default.
    pub(super) fn resolve(view: &View<'_>, listeners: &Listeners) -> Self {
        let is_joining = !view.list(JOIN).is_empty();
        if is_joining || !has_role(view, "controller") || listeners.controller.is_empty() {
            return Self::default();
        }

        let named = match bootstrap_server(view) {
            _ if !view.list(VOTERS).is_empty() => NamedController::OwnId,
            Some((host, port)) if listeners.is_own_controller(&host, port) => {
                NamedController::OwnAddress
            }
            Some(_) => NamedController::OtherAddress,
            None => NamedController::None,
        };
        Self::new(named, Membership::read(view, listeners))
    }

    /// Makes the node a member for the rest of the process, on all shards.
    pub fn enter(&self) {
        assert!(self.membership.is_ok(), "the settings do not allow a quorum");
        self.entered.get_or_init(|| ());
    }

    /// Returns the membership, once the node has entered the quorum.
    pub fn entered(&self) -> Option<&Membership> {
        self.entered.get().and(self.membership.as_ref().ok())
    }
}

impl Membership {
    /// Reads the cluster settings. Returns `None` if they also fit a single node, in which case the
    /// stored state decides.
    pub(super) fn resolve(
        view: &View<'_>,
        listeners: &Listeners,
        node: BrokerId,
    ) -> Result<Option<Self>, ConfigError> {
        let is_joining = !view.list(JOIN).is_empty();
        let voters = voters(view)?;
        let is_controller = has_role(view, "controller") && !is_joining;
        if is_controller && !voters.is_empty() && voters.iter().all(|voter| voter.id != node) {
            let expected =
                format!("a list of voters that includes this controller, whose node.id is {node}");
            return Err(view.statics.refuse(VOTERS.name(), &expected));
        }

        let is_named = naming_setting(view).is_some();
        let has_broker = has_role(view, "broker");
        if !has_broker && (is_joining || !is_named) {
            return Err(ConfigError::Invalid(format!(
                "a controller-only node finds its quorum through {SERVERS} or {VOTERS}: set one of them, and do \
                 not set {JOIN}"
            )));
        }

        // A node with both roles that names one controller may be a single node.
        let names_several = voters.len() > 1 || view.list(SERVERS).len() > 1;
        let may_be_single = is_controller && has_broker && !names_several;
        if !is_named || may_be_single {
            return Ok(None);
        }
        Self::read(view, listeners).map(Some)
    }

    /// Reads the settings that a member of a cluster needs.
    fn read(view: &View<'_>, listeners: &Listeners) -> Result<Self, ConfigError> {
        let is_joining = !view.list(JOIN).is_empty();
        let is_controller = has_role(view, "controller") && !is_joining;
        let name = naming_setting(view).unwrap_or(SERVERS);
        let controllers: Option<Vec<_>> =
            view.list(name).iter().map(|entry| address(entry)).collect();
        let controllers = controllers
            .ok_or_else(|| view.statics.refuse(name.name(), "comma-separated host:port pairs"))?;

        let to_controllers = listeners.to_controllers(view)?;
        if !listeners.per_shard.is_empty() {
            return Err(ConfigError::Invalid(
                "millrace.shard.listeners requires a standalone broker: other nodes would not know the shards' \
                 addresses"
                    .to_owned(),
            ));
        }

        let listeners: Vec<_> =
            listeners.controller.iter().map(|listener| listener.name.clone()).collect();
        if is_controller && !listeners.contains(&to_controllers.listener) {
            let expected = format!(
                "a list that includes {}, because this node is a controller",
                to_controllers.listener
            );
            return Err(view.statics.refuse("listeners", &expected));
        }

        Ok(Self {
            controllers,
            to_controllers,
            heartbeat_ms: view.unsigned(setting!("broker.heartbeat.interval.ms")),
            incarnation: None,
            is_joining,
            controller_role: is_controller.then_some(ControllerRole {
                voters: voters(view)?,
                has_broker: has_role(view, "broker"),
            }),
        })
    }

    /// Whether this node is only a broker, so that it does not bind the controllers' listener.
    pub const fn is_broker_only(&self) -> bool {
        !self.is_joining && self.controller_role.is_none()
    }
}

/// Returns the setting through which the node finds its controllers.
fn naming_setting(view: &View<'_>) -> Option<ListKey> {
    CONTROLLER_SETTINGS.into_iter().find(|key| !view.list(*key).is_empty())
}

/// Returns the first entry of `controller.quorum.bootstrap.servers`.
pub fn bootstrap_server(view: &View<'_>) -> Option<(String, u16)> {
    address(view.list(SERVERS).first()?)
}

/// Whether `process.roles` includes a role.
pub(super) fn has_role(view: &View<'_>, role: &str) -> bool {
    view.list(setting!("process.roles")).iter().any(|configured| configured == role)
}

/// Returns this node's entry in `controller.quorum.voters`, if other voters dial it there.
pub(super) fn own_static_voter(view: &View<'_>) -> Option<StaticVoter> {
    let node = BrokerId(view.int(setting!("node.id")));
    let voters = voters(view).ok().filter(|voters| voters.len() > 1)?;
    voters.into_iter().find(|voter| voter.id == node)
}

fn voters(view: &View<'_>) -> Result<Vec<StaticVoter>, ConfigError> {
    let mut voters: Vec<StaticVoter> = Vec::new();
    for entry in view.list(VOTERS) {
        let id = entry.split_once('@').and_then(|(id, _)| id.trim().parse().ok()).map(BrokerId);
        match (id, address(&entry)) {
            (Some(id), Some((host, port))) if voters.iter().all(|voter| voter.id != id) => {
                voters.push(StaticVoter { id, host, port });
            }
            _ => {
                let expected = "comma-separated id@host:port entries with unique IDs";
                return Err(view.statics.refuse(VOTERS.name(), expected));
            }
        }
    }
    Ok(voters)
}

/// Parses the host and port of `[id@][NAME://]host:port`.
pub(super) fn address(entry: &str) -> Option<(String, u16)> {
    let (host, port) = entry.rsplit(['@', '/']).next()?.trim().rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    // Java treats an empty host as localhost.
    let host = if host.is_empty() { "localhost" } else { host };
    Some((host.to_owned(), port.parse().ok()?))
}
