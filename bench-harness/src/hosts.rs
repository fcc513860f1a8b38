//! Runs a cluster on this machine or on other hosts.
//!
//! Each node has an [`agent`]: a copy of this program on the node's host, which starts, limits and
//! measures the node. The local case differs only in that no remote shell starts the agent.

pub mod agent;
mod cluster;
pub(crate) mod links;

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
pub(crate) use cluster::Cluster;

use crate::run::protocol::WITHOUT_FOREIGN;
use crate::targets::node::Product;

/// A shell expression for the directory that receives the programs on a host.
const PROGRAMS: &str = "\"${XDG_CACHE_HOME:-$HOME/.cache}\"/millrace-bench/bin";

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
    /// Millrace's settings, as `key=value`.
    pub set: Vec<String>,
    /// A script on the hosts that replaces Kafka's, to start another Kafka-protocol broker.
    pub launcher: Option<PathBuf>,
}

impl Deployment {
    /// Copies this program and Millrace to every host.
    pub(crate) fn upload(&self) -> Result<()> {
        for host in &self.hosts {
            self.copy(&std::env::current_exe()?, host, "millrace-bench")?;
            self.millrace.iter().try_for_each(|program| self.copy(program, host, "millrace"))?;
        }
        Ok(())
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

    /// Uploads `program` through the remote shell, as the executable `name` in [`PROGRAMS`].
    fn copy(&self, program: &Path, host: &RemoteHost, name: &str) -> Result<()> {
        let file = File::open(program).with_context(|| program.display().to_string())?;
        // The rename replaces the program atomically, even while it is running.
        let line = format!(
            "mkdir -p {PROGRAMS} && cd {PROGRAMS} && cat >part$$ && chmod +x part$$ && mv part$$ {name}"
        );
        let status = self.remote(host, &line).stdin(file).stdout(Stdio::null()).status()?;
        let shell = &self.remote_shell;
        let host = &host.destination;
        ensure!(status.success(), "cannot copy {name} to {host}: `{shell}` ended with {status}");
        Ok(())
    }

    /// Returns the command that runs the shell command `line` on `host`.
    fn remote(&self, host: &RemoteHost, line: &str) -> Command {
        // A local shell splits `remote_shell` into words. The second "sh" is its `$0`.
        let mut command = Command::new("sh");
        command.args([
            "-c",
            &format!("{} \"$@\"", self.remote_shell),
            "sh",
            &host.destination,
            line,
        ]);
        command
    }

    /// Returns the command that starts the agent of a node, and the node's address.
    fn agent(&self, node: usize) -> Result<(Command, Ipv4Addr)> {
        if let Some(host) = self.hosts.iter().cycle().nth(node) {
            return Ok((self.remote(host, &format!("{PROGRAMS}/millrace-bench agent")), host.ip));
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("agent");
        Ok((command, Ipv4Addr::LOCALHOST))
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
