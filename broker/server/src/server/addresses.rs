//! The addresses that the node binds: first its listeners, then any per-shard listeners.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use millrace_config::{BrokerConfig, Listener, Loaded, Origin};
use millrace_io::ShardId;
use millrace_logging::target;
use millrace_shard::MessageBatch;
use millrace_uring::{Driver, sys};

/// An address to bind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BindAddress {
    pub listener: Listener,
    /// The shard that owns the address, if it is a per-shard listener.
    pub shard: Option<ShardId>,
}

/// The reason why a listener cannot have its address.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AddressError {
    #[error(
        "millrace.shard.listeners: {shards} ports starting at {first_port} exceed port 65535; \
         choose a lower first port"
    )]
    ShardPortTooHigh { shards: u16, first_port: u16 },
    #[error(
        "millrace.shard.listeners: shard {shard} of {listener} would have port {port}, which \
         listener {owner} already uses; choose another first port"
    )]
    ShardPortTaken { shard: u16, listener: String, port: u16, owner: String },
    #[error("listener {listener}: {host}: {error}")]
    Resolve { listener: String, host: String, error: Arc<io::Error> },
    #[error("listener {listener}: {host} has no address")]
    NoAddress { listener: String, host: String },
    #[error(
        "listener {listener}: another program listens on {address}, perhaps another broker; stop \
         that one, or choose another port, as in --listen {suggestion}"
    )]
    InUse { listener: String, address: SocketAddr, suggestion: SocketAddr },
    #[error("listener {listener}: cannot bind {address}: {error}; choose an address with --listen")]
    Bind { listener: String, address: SocketAddr, error: Arc<io::Error> },
}

/// Returns all addresses to bind, in the order of the driver's listener indexes.
pub(super) fn to_bind(
    config: &BrokerConfig,
    shards: u16,
) -> Result<Vec<BindAddress>, AddressError> {
    let listeners = config.listeners.bound.iter();
    let mut requested: Vec<BindAddress> =
        listeners.map(|listener| BindAddress { listener: listener.clone(), shard: None }).collect();

    for first in &config.listeners.per_shard {
        for shard in 0..shards {
            // With port 0, the kernel chooses the port of each shard.
            let port = if first.port == 0 { Some(0) } else { first.port.checked_add(shard) };
            let port =
                port.ok_or(AddressError::ShardPortTooHigh { shards, first_port: first.port })?;
            if let Some(other) =
                requested.iter().find(|other| port != 0 && other.listener.port == port)
            {
                return Err(AddressError::ShardPortTaken {
                    shard,
                    listener: first.name.clone(),
                    port,
                    owner: other.listener.name.clone(),
                });
            }

            let listener = Listener { port, ..first.clone() };
            requested.push(BindAddress { listener, shard: Some(ShardId(shard)) });
        }
    }
    Ok(requested)
}

/// Returns `::1` for the built-in listener, because many hosts resolve `localhost` to it first. It
/// returns `None` if listeners are configured, or if this host cannot bind that address.
#[expect(clippy::disallowed_types, reason = "this only probes the port; the driver binds it later")]
pub(super) fn ipv6_loopback(loaded: &Loaded) -> Option<BindAddress> {
    let mut settings = loaded.statics.iter();
    settings.find(|(name, setting)| *name == "listeners" && setting.origin == Origin::Local)?;

    let built_in = loaded.config.listeners.bound.first()?;
    std::net::TcpListener::bind((Ipv6Addr::LOCALHOST, built_in.port)).ok()?;
    let listener = Listener { host: Ipv6Addr::LOCALHOST.to_string(), ..built_in.clone() };
    Some(BindAddress { listener, shard: None })
}

/// Detects an address that is in use before anything is created in the log directories.
pub(super) fn check(requested: &[BindAddress]) -> Result<(), AddressError> {
    for BindAddress { listener, .. } in requested {
        let address = resolve(listener)?;
        if is_free(address) {
            continue;
        }

        tracing::info!(target: target::NETWORK, "{address} is in use; waiting briefly in case a killed broker still holds it");

        // This call does the waiting: it retries while the address is in use.
        let backlog = 1;
        match sys::listen(address, backlog, None, None) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                return Err(cannot_bind(listener, address, error));
            }
            // Other errors are reported when the driver binds the address.
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}

/// Binds the addresses and returns the local address of each.
pub(super) fn bind(
    driver: &mut Driver<MessageBatch>,
    requested: &[BindAddress],
) -> Result<Vec<SocketAddr>, AddressError> {
    let mut addresses = Vec::with_capacity(requested.len());
    for BindAddress { listener, .. } in requested {
        let address = resolve(listener)?;
        // Another listener may have this port on an IPv6 address (KIP-797).
        let on_port = requested.iter().filter(|other| other.listener.port == listener.port);
        let shares_port = listener.port != 0 && on_port.count() > 1;

        let mut listen = |address| driver.listen(address).map(|(_, bound)| bound);
        let bound = if address.ip().is_unspecified() && !shares_port {
            listen_on_all(address, listen)
        } else {
            listen(address)
        };
        addresses.push(bound.map_err(|error| cannot_bind(listener, address, error))?);
    }
    Ok(addresses)
}

/// Binds a wildcard for IPv4 and IPv6, as Java does even for `0.0.0.0`. A host without IPv6 gets
/// only IPv4.
fn listen_on_all(
    wildcard: SocketAddr,
    mut listen: impl FnMut(SocketAddr) -> io::Result<SocketAddr>,
) -> io::Result<SocketAddr> {
    match listen((Ipv6Addr::UNSPECIFIED, wildcard.port()).into()) {
        Ok(bound) => Ok(SocketAddr::new(wildcard.ip(), bound.port())),
        Err(error) if wildcard.is_ipv6() && error.kind() == ErrorKind::AddrInUse => Err(error),
        Err(_) => listen((Ipv4Addr::UNSPECIFIED, wildcard.port()).into()),
    }
}

#[expect(clippy::disallowed_types, reason = "this only probes the port; the driver binds it later")]
fn is_free(address: SocketAddr) -> bool {
    !std::net::TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}

fn cannot_bind(listener: &Listener, address: SocketAddr, error: io::Error) -> AddressError {
    let listener = listener.name.clone();
    if error.kind() != ErrorKind::AddrInUse {
        return AddressError::Bind { listener, address, error: Arc::new(error) };
    }

    // This port is only an example for the message, and may be in use too.
    let other_port = address.port().checked_add(100).unwrap_or(9192);
    AddressError::InUse { listener, address, suggestion: SocketAddr::new(address.ip(), other_port) }
}

fn resolve(listener: &Listener) -> Result<SocketAddr, AddressError> {
    // As in Kafka, an empty host means all IPv4 and IPv6 addresses.
    let host = if listener.host.is_empty() { "::" } else { listener.host.as_str() };
    let resolved = (host, listener.port).to_socket_addrs();

    let host = host.to_owned();
    let listener = listener.name.clone();
    match resolved {
        Ok(mut addresses) => addresses.next().ok_or(AddressError::NoAddress { listener, host }),
        Err(error) => Err(AddressError::Resolve { listener, host, error: Arc::new(error) }),
    }
}

#[cfg(test)]
mod tests {
    use millrace_config::{Statics, View};

    use super::*;

    fn ports(shards: u16, listeners: &str, per_shard: &str) -> Result<Vec<u16>, String> {
        let settings = [("listeners", listeners), ("millrace.shard.listeners", per_shard)];
        let config = BrokerConfig::resolve(&View::of(&Statics::of(settings)));
        let config = config.map_err(|error| error.to_string())?;
        let addresses = to_bind(&config, shards).map_err(|error| error.to_string())?;
        Ok(addresses.into_iter().map(|address| address.listener.port).collect())
    }

    #[test]
    fn a_wildcard_binds_ipv4_on_a_host_without_ipv6() {
        for wildcard in ["0.0.0.0:9", "[::]:9"] {
            let bound = listen_on_all(wildcard.parse().unwrap(), |address| {
                if address.is_ipv6() { Err(ErrorKind::Unsupported.into()) } else { Ok(address) }
            });
            assert_eq!(bound.unwrap().to_string(), "0.0.0.0:9");
        }
    }

    #[test]
    fn shards_get_consecutive_ports() {
        let plain = "PLAINTEXT://127.0.0.1:9092";
        assert_eq!(ports(3, plain, ""), Ok(vec![9092]));
        assert_eq!(ports(3, plain, "PLAINTEXT://:9192"), Ok(vec![9092, 9192, 9193, 9194]));

        let taken = ports(3, plain, "PLAINTEXT://:9090").unwrap_err();
        assert!(taken.contains("shard 2 of PLAINTEXT would have port 9092"), "{taken}");
        assert!(ports(3, plain, "PLAINTEXT://:65534").is_err());

        let unknown = ports(3, plain, "OTHER://:9192").unwrap_err();
        assert!(unknown.contains("millrace.shard.listeners"), "{unknown}");
    }
}
