//! Blocking calls that a node makes to other nodes before its shards start, to find its cluster and its id.

pub mod founding;
pub mod join;
pub mod restored;

use std::io;
use std::path::PathBuf;

use millrace_client::{Credentials, Security};
use millrace_config::PeerConfig;
use millrace_shard::listener_tls::ListenerTls;

use crate::server::keystores::{self, ListenerTlsError};

/// The `client.id` of these calls. It is also their software name, which a founding node checks.
const CLIENT_ID: &str = "millrace-cli";

/// The reason why a node can neither create nor join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum StartupError {
    /// The TLS for connections to other nodes cannot be set up.
    #[error(transparent)]
    Tls(#[from] ListenerTlsError),
    /// No cluster has appeared at these addresses before the timeout.
    #[error("there is no cluster at {} after five minutes; check that all nodes of --join run and \
         reach each other, then start this node again", .0.join(", "))]
    NoCluster(Vec<String>),
    /// The cluster is unreachable, or has not granted a node id.
    #[error("cannot join {}: {error}", seeds.join(", "))]
    Join {
        /// The addresses that were tried.
        seeds: Vec<String>,
        /// The failure of the last attempt.
        error: millrace_client::Error,
    },
    /// The address of a discovered cluster cannot be stored.
    #[error("{path}: {error}; start this node with --join {address}")]
    RecordCluster {
        /// The file for the address.
        path: PathBuf,
        /// The address of the cluster.
        address: String,
        /// The failure of the write or the fsync.
        error: io::Error,
    },
    /// The node belongs to a discovered cluster, but has metadata of its own.
    #[error(
        "this node has run as a cluster of its own at the address of a member of the cluster at \
         {address}. To rejoin that cluster, start the node on an empty data directory with --join \
         {address}. To keep it separate, delete {path} and start it at another address"
    )]
    SeparateCluster {
        /// The file with the address.
        path: PathBuf,
        /// The address of the cluster.
        address: String,
    },
}

/// Returns the TLS and SASL settings with which this node connects to others.
fn security(config: &PeerConfig) -> Result<Security, ListenerTlsError> {
    security_with(config, None)
}

/// Reads the keystores again, because they may be repaired while a node waits. A file that cannot be
/// used, perhaps because it is being written, leaves `current` unchanged.
fn reload_security(config: &PeerConfig, current: &mut Security) {
    if let Ok(reloaded) = security(config) {
        *current = reloaded;
    }
}

/// Like [`security`], but it reads the keystores only if the caller has no `current` ones.
pub(crate) fn security_with(
    config: &PeerConfig,
    current: Option<&ListenerTls>,
) -> Result<Security, ListenerTlsError> {
    let now = millrace_uring::sys::now().wall;
    let tls = match (&config.tls, current) {
        (None, _) => None,
        (Some(_), Some(current)) => Some(current.connector(now)),
        (Some(tls), None) => Some(keystores::open(&config.listener, tls)?.connector(now)),
    };

    let credentials = config.login.clone().map(|login| Credentials {
        mechanism: login.mechanism,
        user: login.user,
        password: login.password,
    });
    Ok(Security { tls, credentials })
}
