//! Decides, before the shards start, whether a node creates a cluster or joins one.
//!
//! If a node's `--join` list names the node itself and at least one other, all nodes are taken to have that list.
//! The smallest entry is the founder. It creates the cluster only after every other node has called it with an
//! empty disk (see `founding.rs` of the shard's lifecycle), so a cluster that is merely down is never replaced.
//! A node on a restored directory is the first node wherever its entry is, and makes the founder join it.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "it runs before there is a shard"
)]

use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use millrace_client::{Client, Error, Security, Stragglers, race};
use millrace_collections::SharedSort as _;
use millrace_config::membership::{NamedController, bootstrap_server};
use millrace_config::{BrokerConfig, Listener, Loaded, PeerConfig, View};
use millrace_logging::target;
use millrace_net::messages::api_versions::{ApiVersionsRequest, Caller, Responder};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_shard::greeting;
use millrace_text::host_and_port;
use millrace_uring::sys::block_stop_signals;
use tracing::warn;

use super::join::{WAIT_MAX, id_of_directory, id_of_joined};
use super::{CLIENT_ID, StartupError, reload_security, restored, security};

/// The file in the first log directory with the address of a cluster that knows this node's address.
const CLUSTER_FILE: &str = "join-cluster";
/// The pause between two calls to the founder.
const PAUSE: Duration = Duration::from_millis(100);
/// The pause between two invitations of the founder by a restored node.
const INVITATION_PAUSE: Duration = Duration::from_millis(500);

/// How a node enters its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPlan {
    /// The node ignores `--join` and runs as the first node of its cluster.
    CreateCluster {
        /// The number of other nodes in `--join`.
        peers: usize,
    },
    /// The node joins the cluster that its settings or its stored state name, if they name one.
    Join,
}

/// The address that this node advertises to other nodes, unless the kernel chooses its port.
pub fn own_address(config: &BrokerConfig, host_name: &str) -> Option<(String, u16)> {
    let advertised = config.listeners.advertised(&config.listeners.inter_broker)?;
    let (host, port) = advertised.address(host_name, advertised.port?);
    Some((host.to_owned(), port))
}

/// Decides how this node starts. A node that is not the founder waits here until there is a cluster.
pub fn plan(
    config: &BrokerConfig,
    host_name: &str,
    log: fn(&str),
) -> Result<StartPlan, StartupError> {
    let membership = config.membership.as_ref().filter(|member| member.is_joining);
    let (Some(membership), Some(own)) = (membership, own_address(config, host_name)) else {
        return Ok(StartPlan::Join);
    };
    if has_joined(config) {
        return Ok(StartPlan::Join);
    }
    let Some(JoinList { is_founder, others }) =
        JoinList::split(config, &membership.controllers, &own)
    else {
        return Ok(StartPlan::Join);
    };

    let security = security(&membership.to_controllers)?;
    let listener = membership.to_controllers.listener.clone();
    // A caller without a cluster id counts as a node with an empty disk.
    let restored = restored::directory(config).and_then(restored::properties);
    let cluster_id = restored.map_or_default(|properties| properties.cluster_id);
    let (host, port) = own;
    let caller = Caller { cluster_id, listener, host, port, ..Caller::default() };

    if has_metadata_log(config) {
        // The node is still the only controller, unless its disk is a copy from before there were voters.
        let is_restored = !caller.cluster_id.is_empty();
        let is_first = is_founder || is_restored;
        if !is_first || any_node(&others, &security, &caller, |node| node.has_voters) {
            return Ok(StartPlan::Join);
        }

        if !is_founder {
            let founder = others[0].clone();
            std::thread::spawn(move || invite_founder(&founder, &security, &caller));
        }
        return Ok(StartPlan::CreateCluster { peers: others.len() });
    }

    if directories(config).any(|dir| id_of_directory(dir).is_some() && !is_formatted(dir)) {
        // The node's first start as a member was interrupted.
        return Ok(StartPlan::Join);
    }

    if !is_founder {
        wait_for_cluster(&others, &membership.to_controllers, security, &caller, log)?;
        return Ok(StartPlan::Join);
    }

    // Nodes with empty disks do not listen before there is a cluster.
    if any_node(&others, &security, &caller, |_| true) {
        return Ok(StartPlan::Join);
    }
    Ok(StartPlan::CreateCluster { peers: others.len() })
}

/// Whether a node at one of the addresses responds and meets the condition.
fn any_node(
    addresses: &[String],
    security: &Security,
    caller: &Caller,
    condition: fn(&Responder) -> bool,
) -> bool {
    let security = security.clone();
    let caller = caller.clone();
    let probe =
        move |address: &str| call(address, &security, &caller).ok().filter(condition).ok_or(());

    // A node that overlooked a slow member would run apart from its cluster.
    race(addresses, Stragglers::Await, block_stop_signals, probe).is_ok()
}

/// A `--join` list that names this node and at least one other.
struct JoinList {
    /// Whether this node has the smallest entry.
    is_founder: bool,
    /// The addresses of the other nodes, smallest first.
    others: Vec<String>,
}

impl JoinList {
    /// Separates this node's entry from the others. Returns `None` unless there are both.
    fn split(
        config: &BrokerConfig,
        entries: &[(String, u16)],
        own_address: &(String, u16),
    ) -> Option<Self> {
        let mut entries = entries.to_vec();
        entries.sort_shared();
        entries.dedup();

        let position = entries.iter().position(|entry| entry == own_address).or_else(|| {
            entries.iter().position(|(host, port)| is_bound_here(config, host, *port))
        })?;
        entries.remove(position);
        if entries.is_empty() {
            warn!(target: target::CLUSTER,
                "--join names only this node, so there is no cluster to join; list the other nodes \
                 too, or start the first node without --join"
            );
            return None;
        }

        let others = entries.iter().map(|(host, port)| host_and_port(host, *port)).collect();
        Some(Self { is_founder: position == 0, others })
    }
}

/// Calls the other nodes, of which the first is the founder, until one of them is in a cluster.
fn wait_for_cluster(
    others: &[String],
    peer_config: &PeerConfig,
    mut security: Security,
    caller: &Caller,
    log: fn(&str),
) -> Result<(), StartupError> {
    let founder = others.first().expect("the list has another node");
    let probe = |security: &Security| {
        let founder = founder.clone();
        let security = security.clone();
        let caller = caller.clone();
        // Only the founder listens before there is a cluster, so only its error is of interest.
        move |address: &str| match call(address, &security, &caller) {
            Ok(responder) if address == founder && responder.is_starting => Err(None),
            Ok(_) => Ok(()),
            Err(error) => Err((address == founder).then_some(error)),
        }
    };

    let started = Instant::now();
    let mut logged_failure = String::new();
    let mut has_logged_wait = false;

    loop {
        let Err(errors) = race(others, Stragglers::Abandon, block_stop_signals, probe(&security))
        else {
            return Ok(());
        };
        if let Some(error) = errors.iter().flatten().next() {
            let failure = format!("cannot reach the first node of --join: {error}");
            if failure != logged_failure {
                log(&failure);
                logged_failure = failure;
            }
        }

        if started.elapsed() > WAIT_MAX {
            return Err(StartupError::NoCluster(others.to_vec()));
        }
        if !has_logged_wait {
            has_logged_wait = true;
            log(&format!(
                "waiting for the cluster; {founder} creates a new one when all nodes of --join have started"
            ));
        }
        std::thread::sleep(PAUSE);
        reload_security(peer_config, &mut security);
    }
}

/// Calls the founder until it has joined this restored node. It would otherwise wait for this node
/// to call with an empty disk.
fn invite_founder(address: &str, security: &Security, caller: &Caller) {
    // The shards receive these signals, but only if no other thread does.
    if block_stop_signals().is_err() {
        return;
    }

    loop {
        match call(address, security, caller) {
            Ok(founder) if founder.cluster_id == caller.cluster_id => return,
            Ok(founder) if founder.is_starting => {
                // A waiting founder joins the cluster of a caller that expects a node at its
                // address.
                let invitation = Caller { expected_id: founder.node_id, ..caller.clone() };
                // The founder may restart before it responds.
                let _ = call(address, security, &invitation);
            }
            Ok(_) | Err(_) => {}
        }
        std::thread::sleep(INVITATION_PAUSE);
    }
}

/// Introduces this node at an address.
fn call(address: &str, security: &Security, caller: &Caller) -> Result<Responder, Error> {
    let request = ApiVersionsRequest { caller: caller.clone(), ..greeting() };
    Ok(Client::connect(address, security, CLIENT_ID)?.call(&request)?.responder)
}

/// Whether an entry of `--join` leads to this node's inter-broker listener under another name.
fn is_bound_here(config: &BrokerConfig, host: &str, port: u16) -> bool {
    let mut listeners = config.listeners.bound.iter();
    let own = listeners
        .find(|listener| listener.name == config.listeners.inter_broker && listener.port == port);
    own.is_some_and(|own| resolve(host).iter().any(|address| listens_at(own, address)))
}

/// Recognizes a sole bootstrap server that is this node under another name. A name that also has
/// the addresses of other hosts is not this node.
pub fn resolve_bootstrap_server(loaded: &mut Loaded) {
    let config = &mut loaded.config;
    let is_undecided = config.membership.is_none()
        && config.controller_quorum.named == NamedController::OtherAddress
        && !has_metadata_log(config);
    if !is_undecided {
        return;
    }

    let (host, port) = bootstrap_server(&View::of(&loaded.statics)).expect("it is named");
    let addresses = resolve(&host);
    let is_own = |listener: &Listener| {
        // `localhost` has an address in each family, and a listener may have only one of them.
        let is_local = |address: &SocketAddr| {
            listens_at(listener, address) || address.is_ipv6() && address.ip().is_loopback()
        };
        listener.port == port && !addresses.is_empty() && addresses.iter().all(is_local)
    };
    if config.listeners.controller.iter().any(is_own) {
        config.controller_quorum.named = NamedController::OwnAddress;
    }
}

/// Returns the addresses of a host, with port 0. There are none if it does not resolve.
fn resolve(host: &str) -> Vec<SocketAddr> {
    (host, 0).to_socket_addrs().into_iter().flatten().collect()
}

fn listens_at(listener: &Listener, address: &SocketAddr) -> bool {
    if listener.is_wildcard() {
        // Only an address of this host can be bound.
        UdpSocket::bind(address).is_ok()
    } else {
        resolve(&listener.host).contains(address)
    }
}

/// Returns the log directories and the metadata directory, which may be one of them.
pub fn directories(config: &BrokerConfig) -> impl Iterator<Item = &String> {
    config.log_dirs.iter().chain([&config.metadata_log_dir])
}

fn has_joined(config: &BrokerConfig) -> bool {
    directories(config).any(|dir| id_of_joined(dir).is_some())
}

/// Whether a directory has the bootstrap snapshot that formatting writes.
fn is_formatted(directory: &str) -> bool {
    Path::new(directory).join(millrace_quorum::snapshot::BOOTSTRAP_FILE).exists()
}

fn has_metadata_log(config: &BrokerConfig) -> bool {
    metadata_files(config).next().is_some()
}

/// Returns the names of the metadata log's segments and snapshots that are not empty.
pub(super) fn metadata_files(config: &BrokerConfig) -> impl Iterator<Item = String> {
    let list =
        |dir| std::fs::read_dir(Path::new(dir).join(METADATA_DIRECTORY)).into_iter().flatten();
    let files = directories(config).flat_map(list).flatten().filter(|file| {
        file.path()
            .extension()
            .is_some_and(|extension| extension == "log" || extension == "checkpoint")
            && file.metadata().is_ok_and(|metadata| metadata.len() > 0)
    });
    files.map(|file| file.file_name().display().to_string())
}

fn cluster_file(config: &BrokerConfig) -> PathBuf {
    Path::new(&config.log_dirs[0]).join(CLUSTER_FILE)
}

/// Records that this node belongs to the cluster at `address`, so that no later start creates a cluster.
pub fn record_cluster(config: &BrokerConfig, address: &str) -> Result<(), StartupError> {
    let path = cluster_file(config);
    std::fs::write(&path, format!("{address}\n"))
        .and_then(|()| std::fs::File::open(&path)?.sync_all())
        .map_err(|error| StartupError::RecordCluster { path, address: address.to_owned(), error })
}

/// The address that [`record_cluster`] recorded, if the node has yet to join there.
///
/// Fails if the node has metadata of its own, which it cannot take into that cluster.
pub fn recorded_cluster(config: &BrokerConfig) -> Result<Option<String>, StartupError> {
    let path = cluster_file(config);
    let Ok(text) = std::fs::read_to_string(&path) else { return Ok(None) };
    if has_joined(config) {
        // A file that stays is ignored at the next start as well.
        let _ = std::fs::remove_file(&path);
        return Ok(None);
    }

    let address = text.trim().to_owned();
    if has_metadata_log(config) {
        return Err(StartupError::SeparateCluster { path, address });
    }
    Ok(Some(address))
}
