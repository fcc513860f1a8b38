//! The addresses that the node binds: first its listeners, then any per-shard listeners.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use millrace_io::ShardId;
use millrace_uring::{Driver, sys};

use crate::config::{BrokerConfig, Listener};
use crate::logging::target;
use crate::shard::MessageBatch;

/// An address to bind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Wanted {
    pub listener: Listener,
    /// The shard that owns the address, if it is a per-shard listener.
    pub shard: Option<ShardId>,
}

/// Returns all addresses to bind, in the order of the driver's listener indexes.
pub(super) fn wanted(config: &BrokerConfig, shards: u16) -> Result<Vec<Wanted>, String> {
    let listeners = config.listeners.bound.iter();
    let mut all: Vec<Wanted> =
        listeners.map(|listener| Wanted { listener: listener.clone(), shard: None }).collect();
    for first in &config.listeners.of_shards {
        for shard in 0..shards {
            let port = if first.port == 0 { Some(0) } else { first.port.checked_add(shard) };
            let port = port.ok_or_else(|| {
                format!(
                    "millrace.shard.listeners: {shards} ports starting at {} exceed port 65535; \
                     choose a lower first port",
                    first.port
                )
            })?;
            if let Some(other) = all.iter().find(|other| port != 0 && other.listener.port == port) {
                return Err(format!(
                    "millrace.shard.listeners: shard {shard} of {} would have port {port}, which \
                     listener {} already uses; choose another first port",
                    first.name, other.listener.name
                ));
            }
            let listener = Listener { port, ..first.clone() };
            all.push(Wanted { listener, shard: Some(ShardId(shard)) });
        }
    }
    Ok(all)
}

/// Detects an address that is in use before anything is created in the log directories.
pub(super) fn check(all: &[Wanted]) -> Result<(), String> {
    for Wanted { listener, .. } in all {
        let address = resolve(listener)?;
        if is_free(address) {
            continue;
        }
        tracing::info!(target: target::NETWORK, "{address} is in use; waiting briefly in case a killed broker still holds it");
        match sys::listen(address, 1, None, None) {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                return Err(cannot_bind(listener, address, &error));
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
    all: &[Wanted],
) -> Result<Vec<SocketAddr>, String> {
    let mut addresses = Vec::with_capacity(all.len());
    for Wanted { listener, .. } in all {
        let address = resolve(listener)?;
        let (_, bound) = match driver.listen(address) {
            // The host has no IPv6, so fall back to IPv4.
            Err(error)
                if address.ip() == Ipv6Addr::UNSPECIFIED
                    && error.kind() != ErrorKind::AddrInUse =>
            {
                driver.listen((Ipv4Addr::UNSPECIFIED, address.port()).into())
            }
            bound => bound,
        }
        .map_err(|error| cannot_bind(listener, address, &error))?;
        addresses.push(bound);
    }
    Ok(addresses)
}

#[expect(clippy::disallowed_types, reason = "this only probes the port; the driver binds it later")]
fn is_free(address: SocketAddr) -> bool {
    let bound = std::net::TcpListener::bind(address);
    bound.map_or_else(|error| error.kind() != ErrorKind::AddrInUse, |_| true)
}

fn cannot_bind(listener: &Listener, wanted: SocketAddr, error: &std::io::Error) -> String {
    let name = &listener.name;
    if error.kind() == ErrorKind::AddrInUse {
        let other = SocketAddr::new(wanted.ip(), wanted.port().checked_add(100).unwrap_or(9192));
        return format!(
            "listener {name}: another program listens on {wanted}, perhaps another broker; stop \
             that one, or choose another port, as in --listen {other}"
        );
    }
    format!("listener {name}: cannot bind {wanted}: {error}; choose an address with --listen")
}

fn resolve(listener: &Listener) -> Result<SocketAddr, String> {
    // As in Kafka, an empty host means all IPv4 and IPv6 addresses.
    let host = if listener.host.is_empty() { "::" } else { listener.host.as_str() };
    (host, listener.port)
        .to_socket_addrs()
        .map_err(|error| format!("listener {}: {host}: {error}", listener.name))?
        .next()
        .ok_or_else(|| format!("listener {}: {host} has no address", listener.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Statics, View};

    fn ports(shards: u16, listeners: &str, of_shards: &str) -> Result<Vec<u16>, String> {
        let settings = [("listeners", listeners), ("millrace.shard.listeners", of_shards)];
        let config = BrokerConfig::resolve(&View::of(&Statics::of(settings)));
        let all = wanted(&config.map_err(|error| error.to_string())?, shards)?;
        Ok(all.into_iter().map(|wanted| wanted.listener.port).collect())
    }

    #[test]
    fn each_shard_has_the_port_behind_the_one_before() {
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
