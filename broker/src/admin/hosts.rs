//! Decides which `Host` headers the admin port accepts.
//!
//! A web site can point its own DNS name at 127.0.0.1, after which a browser lets its scripts read
//! a port on loopback (DNS rebinding). Such a request still carries the site's name.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

#[derive(Debug, Default)]
pub(super) enum AllowedHosts {
    #[default]
    Any,
    /// These names, and the hosts that no web site can own.
    Local(Vec<String>),
}

impl AllowedHosts {
    /// Returns the rule for a port that is bound to `address`.
    pub(super) fn new(address: IpAddr, names: &[String]) -> Self {
        if !address.to_canonical().is_loopback() || names.iter().any(|name| name == "*") {
            return Self::Any;
        }
        Self::Local(names.iter().map(|name| host_of(name)).collect())
    }

    /// Whether a request with this `Host` header is allowed.
    pub(super) fn accepts(&self, header: &[u8]) -> bool {
        let Self::Local(names) = self else { return true };
        let Ok(header) = str::from_utf8(header) else { return false };

        let host = host_of(header);
        let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let is_address = host.parse::<Ipv4Addr>().is_ok()
            || bracketed.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok());
        // The public DNS has no names without a dot, and none below `localhost` (RFC 6761).
        let is_local = !header.contains('.') || host.rsplit('.').next() == Some("localhost");
        is_address || is_local || names.contains(&host)
    }
}

/// Returns the host in lower case, without a final dot. The port is dropped, as tunnels change it.
fn host_of(authority: &str) -> String {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(address: &str, name: &str, header: &str) -> bool {
        AllowedHosts::new(address.parse().unwrap(), &[name.to_owned()]).accepts(header.as_bytes())
    }

    #[test]
    fn loopback_accepts_only_addresses_local_names_and_listed_names() {
        let accepted = "127.0.0.1:1 10.0.0.1 [::1]:1 [::ffff:127.0.0.1] LOCALHOST.:1 a.localhost \
                        node1:1 ops.example OPS.example.:8443";
        let refused = "a.example example. a.ops.example localhost.example 127.0.0.1.example:1 \
                       [::1].example ops.example:a.example";

        for address in ["127.0.0.2", "::1", "::ffff:127.0.0.1"] {
            for header in accepted.split(' ') {
                assert!(accepts(address, "Ops.Example:443", header), "{header}");
            }
            for header in refused.split(' ') {
                assert!(!accepts(address, "Ops.Example:443", header), "{header}");
            }
        }
    }

    #[test]
    fn other_addresses_and_the_wildcard_accept_any_name() {
        assert!(accepts("0.0.0.0", "ops.example", "a.example"));
        assert!(accepts("127.0.0.1", "*", "a.example"));
    }
}
