//! Blocking calls that a node makes to other nodes before its shards start, to find its cluster and its id.

pub mod founding;
pub mod join;
pub mod restored;

use millrace_client::{Credentials, Security};

use crate::config::PeerConfig;
use crate::secured::ListenerTls;
use crate::server::keystores;

/// The `client.id` of these calls. It is also their software name, which a founding node checks.
const CLIENT_ID: &str = "millrace-cli";

/// Returns the TLS and SASL settings with which this node connects to others.
fn security(config: &PeerConfig) -> Result<Security, String> {
    security_with(config, None)
}

/// Like [`security`], but it reads the keystores only if the caller has no `current` ones.
pub(crate) fn security_with(
    config: &PeerConfig,
    current: Option<&ListenerTls>,
) -> Result<Security, String> {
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
