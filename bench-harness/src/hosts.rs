//! Runs a cluster on this machine or on other hosts.
//!
//! Each node has an [`agent`]: a copy of this program on the node's host, which starts, limits and
//! measures the node. The local case differs only in that no remote shell starts the agent.

pub mod agent;
mod cluster;
pub(crate) mod links;
mod site;

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::path::PathBuf;
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
pub(crate) use cluster::Cluster;
pub use site::{Site, Size};

pub use crate::machine::remote::Generators;
use crate::machine::remote::{copy, own_program};
use crate::run::protocol::WITHOUT_FOREIGN;
use crate::targets::node::Product;
use crate::targets::settings::Sizing;

/// A remote host, written as `[USER@]HOST[=ADDRESS]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteHost {
    /// The argument for the remote shell.
    destination: String,
    /// The address that the broker listens on.
    ip: Ipv4Addr,
}

impl FromStr for RemoteHost {
    type Err = anyhow::Error;

    /// Parses `[USER@]HOST[=ADDRESS]`. The address defaults to the host.
    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        let host = text.rsplit_once('@').map_or(text, |(_, host)| host);
        let (destination, address) = text.split_once('=').unwrap_or((text, host));
        ensure!(
            !destination.is_empty() && !destination.starts_with('-') && !address.is_empty(),
            "expected [USER@]HOST or [USER@]HOST=ADDRESS"
        );

        let mut resolved = (address, 0).to_socket_addrs().into_iter().flatten();
        let ip = resolved.find_map(|addr| match addr.ip() {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        });
        let ip = ip.with_context(|| {
            format!("{address} does not resolve to an IPv4 address; write {destination}=ADDRESS")
        })?;
        Ok(Self { destination: destination.to_owned(), ip })
    }
}

/// Where and how brokers are started.
#[derive(Clone, Debug)]
pub struct Deployment {
    /// The hosts, which take the nodes in turn. Without any, all nodes run on this machine.
    pub hosts: Vec<RemoteHost>,
    /// A shell command that takes a host and a command line, as `ssh` does.
    pub remote_shell: String,
    /// The parent of each node's directory on its host.
    pub dir: PathBuf,
    /// The Millrace executable on this machine, if Millrace is measured.
    pub millrace: Option<PathBuf>,
    /// The brokers' settings, as `name:key=value`, or as `key=value` for Millrace.
    pub set: Vec<String>,
    /// A script on the hosts that replaces Kafka's, to start another Kafka-protocol broker.
    pub launcher: Option<PathBuf>,
    /// How the other brokers are configured.
    pub sizing: Sizing,
    /// The limit on each node's memory, including its page cache, in bytes.
    pub memory: Option<u64>,
    /// The speed of the hosts' links, if their interfaces do not report it correctly.
    pub link_bytes_per_s: Option<u64>,
    /// The machines that generate the load in place of this one.
    pub generators: Vec<String>,
}

impl Deployment {
    /// Copies this program and Millrace to every host.
    pub(crate) fn upload(&self) -> Result<()> {
        for RemoteHost { destination, .. } in &self.hosts {
            copy(&self.remote_shell, &std::env::current_exe()?, destination, "millrace-bench")?;
            if let Some(program) = &self.millrace {
                copy(&self.remote_shell, program, destination, "millrace")?;
            }
        }
        self.generators().upload()
    }

    pub(crate) fn generators(&self) -> Generators {
        Generators { hosts: self.generators.clone(), remote_shell: self.remote_shell.clone() }
    }

    /// Installs a product on every host. Returns its version, or the reason why it is unavailable.
    /// Only an unusable host is an error.
    pub(crate) fn install(&self, product: Product) -> Result<Result<String, String>> {
        let mut cluster = Cluster::connect(self, product, self.hosts.len().max(1))?;
        Ok(if product.protocol().is_some() && !cfg!(feature = "foreign") {
            Err(WITHOUT_FOREIGN.to_owned())
        } else if self.launcher.is_some() {
            // There is nothing to install for a custom launcher, and its version is unknown.
            Ok(String::new())
        } else {
            cluster.install().map_err(|error| format!("{error:#}"))
        })
    }

    /// Returns the command that starts the agent of a node, and the node's address.
    fn agent(&self, node: usize) -> Result<(Command, Ipv4Addr)> {
        let host = self.hosts.iter().cycle().nth(node);
        let destination = host.map(|host| host.destination.as_str());
        let command = own_program(&self.remote_shell, destination, "agent")?;
        Ok((command, host.map_or(Ipv4Addr::LOCALHOST, |host| host.ip)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_may_have_a_user_and_a_separate_address() {
        for (text, destination) in [("me@127.0.0.1", "me@127.0.0.1"), (" a=127.0.0.1\r", "a")] {
            let host = RemoteHost { destination: destination.to_owned(), ip: Ipv4Addr::LOCALHOST };
            assert_eq!(text.parse::<RemoteHost>().unwrap(), host);
        }
        for text in ["", "me@", "a=", "=127.0.0.1", "-v=127.0.0.1", "a=::1"] {
            assert!(text.parse::<RemoteHost>().is_err(), "{text}");
        }
    }
}
