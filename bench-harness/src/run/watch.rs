//! Monitors the resource use of the target's processes, if they run on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::sync::Arc;

use millrace_host::{Host, Process};
use millrace_load::meter::{self, SyscallCounter, tree_of};
use millrace_uring::sys;
use serde::{Deserialize, Serialize};

use super::injection::ManagedServer;
use crate::machine::hardware::Devices;

/// Monitors the processes of one or more nodes, and their descendants.
#[derive(Debug)]
pub(crate) struct Watch {
    root: u32,
    /// The processes of the other nodes of a cluster.
    peers: Vec<u32>,
    /// The server, if a restart may change its process ID.
    managed: Option<Arc<ManagedServer>>,
    /// The latest CPU time of each process in ns, including those that have exited.
    cpu: BTreeMap<u32, u64>,
}

/// The resource use of the processes at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ResourceUse {
    /// The CPU time so far.
    pub cpu_s: f64,
    /// The anonymous resident memory in bytes, which excludes the page cache.
    pub anonymous: u64,
    /// The total resident memory in bytes.
    pub resident: u64,
}

impl Watch {
    /// Monitors the process `pid`.
    pub(crate) const fn process(pid: u32) -> Self {
        Self { root: pid, peers: Vec::new(), managed: None, cpu: BTreeMap::new() }
    }

    /// Monitors a server that this program has started, across restarts.
    pub(crate) fn managed(managed: Arc<ManagedServer>) -> Self {
        Self {
            root: managed.pid(),
            peers: Vec::new(),
            managed: Some(managed),
            cpu: BTreeMap::new(),
        }
    }

    /// Starts counting the system calls of the current processes.
    pub(crate) fn count_calls(&self) -> SyscallCounter {
        SyscallCounter::start(&self.processes())
    }

    /// Monitors the process that listens on `address`, if it is local and may be inspected.
    pub(crate) fn listener(address: &str) -> Option<Self> {
        // Any address of a bootstrap list identifies the target.
        let addr = address.split(',').next()?.trim().to_socket_addrs().ok()?.next()?;
        // Only an address of this machine can be bound.
        TcpListener::bind(SocketAddr::new(addr.ip(), 0)).ok()?;
        Host::here().listener_at(addr).map(Self::process)
    }

    /// Monitors the processes that listen on `addresses`, if all of them are found.
    pub(super) fn listeners(addresses: &[String]) -> Option<Self> {
        // A process may listen on several of the addresses.
        let roots = addresses.iter().map(|address| Some(Self::listener(address)?.root));
        let mut roots = roots.collect::<Option<BTreeSet<u32>>>()?;
        let first = Self::process(roots.pop_first()?);
        Some(Self { peers: roots.into_iter().collect(), ..first })
    }

    pub(super) fn includes(&self, pid: u32) -> bool {
        self.root == pid || self.peers.contains(&pid)
    }

    /// Returns the CPU time of each thread in ns.
    pub(super) fn threads(&self) -> BTreeMap<usize, u64> {
        self.processes().into_iter().flat_map(threads_of).collect()
    }

    /// Returns the devices of this machine. The disk is known only for a managed server.
    pub(super) fn devices(&self) -> Devices {
        let directory = self.managed.as_ref().map(|managed| managed.log_dir());
        Devices::find(directory.as_deref(), Ipv4Addr::LOCALHOST, None)
    }

    fn processes(&self) -> Vec<u32> {
        let trees = self.peers.iter().chain([&self.root]).flat_map(|root| tree_of(*root));
        trees.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the ID of the monitored process.
    pub(crate) const fn pid(&self) -> u32 {
        self.root
    }

    /// Returns the command name of the process, after the number of nodes if there are several.
    pub(crate) fn name(&self) -> String {
        let name = Process::of(self.root).name().unwrap_or_else(|| self.root.to_string());
        if self.peers.is_empty() { name } else { format!("{} x {name}", self.peers.len() + 1) }
    }

    /// Reads the current resource use.
    pub(crate) fn read(&mut self) -> ResourceUse {
        let mut used = ResourceUse::default();
        // A managed server gets a new process ID when it is restarted.
        self.root = self.managed.as_ref().map_or(self.root, |managed| managed.pid());
        for pid in self.processes() {
            if let Ok(cpu) = sys::process_cpu_ns(pid) {
                self.cpu.insert(pid, cpu);
            }
            if let Ok(memory) = meter::memory(pid) {
                used.anonymous += memory.anonymous;
                used.resident += memory.resident;
            }
        }
        // The sum includes the last readings of processes that have exited.
        used.cpu_s = self.cpu.values().sum::<u64>() as f64 / 1e9;
        used
    }
}

/// Returns the ID and the CPU time of each thread of a process.
pub(crate) fn threads_of(pid: u32) -> impl Iterator<Item = (usize, u64)> {
    let threads = Process::of(pid).threads().into_iter();
    threads.filter_map(|(id, thread)| Some((id as usize, thread.times()?.running_ns)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_found_by_its_address() {
        for ip in ["127.0.0.1", "0.0.0.0"] {
            let listener = TcpListener::bind((ip, 0)).unwrap();
            let port = listener.local_addr().unwrap().port();
            let mut watch = Watch::listener(&format!("127.0.0.1:{port}")).unwrap();
            assert_eq!(watch.pid(), std::process::id(), "{ip}");

            let used = watch.read();
            assert!(used.cpu_s > 0.0 && used.anonymous > 0 && used.anonymous <= used.resident);
        }
        assert!(Watch::listener("127.0.0.1:1").is_none(), "nobody listens there");
    }
}
