//! Blocking calls that a node makes to other nodes before its shards start, to find its cluster and its id.

pub mod founding;
pub mod join;

use millrace_client::{Credentials, Security};

use crate::config::PeerConfig;
use crate::server::keystores;

/// The `client.id` of these calls.
const CLIENT_ID: &str = "millrace-cli";

/// Returns the TLS and SASL settings with which this node connects to others.
fn security(config: &PeerConfig) -> Result<Security, String> {
    let stores = config.tls.as_ref().map(|tls| keystores::open(&config.listener, tls));
    let tls = stores.transpose()?.map(|stores| stores.connector(millrace_uring::sys::now().wall));
    let credentials = config.login.clone().map(|login| Credentials {
        mechanism: login.mechanism,
        user: login.user,
        password: login.password,
    });
    Ok(Security { tls, credentials })
}
