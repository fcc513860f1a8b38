//! Decides which `Host` headers the admin port accepts.
//!
//! A web site can point its own DNS name at loopback or at a private address, after which a browser
//! lets its scripts read the port (DNS rebinding). Such a request still carries the site's name.

use std::net::{Ipv4Addr, Ipv6Addr};

/// The domains in which no web site can have a name: those of loopback (RFC 6761), of private
/// networks, and of the pods and services of Kubernetes.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".internal", ".svc", ".cluster.local"];

#[derive(Debug, Default)]
pub(super) enum AllowedHosts {
    #[default]
    Any,
    /// These names, and the hosts that no web site can own.
    Local(Vec<String>),
}

impl AllowedHosts {
    /// Returns the rule for a node with these names, of which `*` stands for all.
    pub(super) fn new(names: &[String]) -> Self {
        if names.iter().any(|name| name == "*") {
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
        // The public DNS has no names without a dot.
        let is_local = !header.contains('.')
            || host == "localhost"
            || PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain));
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

    fn accepts(name: &str, header: &str) -> bool {
        AllowedHosts::new(&[name.to_owned()]).accepts(header.as_bytes())
    }

    #[test]
    fn only_addresses_private_names_and_listed_names_are_accepted() {
        let accepted = "127.0.0.1:1 10.0.0.1 [::1]:1 [::ffff:127.0.0.1] LOCALHOST.:1 a.localhost \
                        node1:1 ops.example OPS.example.:8443 host.docker.internal log.ops.svc:1 \
                        log-0.log-headless.ops.svc.cluster.local. 10-0-0-1.ops.pod.cluster.local";
        let refused = "a.example example. a.ops.example localhost.example 127.0.0.1.example:1 \
                       [::1].example ops.example:a.example a.svc.example a.cluster.local.example \
                       a.local a.notinternal";

        for header in accepted.split(' ') {
            assert!(accepts("Ops.Example:443", header), "{header}");
        }
        for header in refused.split(' ') {
            assert!(!accepts("Ops.Example:443", header), "{header}");
        }
    }

    #[test]
    fn the_wildcard_accepts_any_name() {
        assert!(accepts("*", "a.example"));
    }
}
