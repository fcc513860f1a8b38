//! The cores and NUMA nodes of the CPUs that a process may use, and where shards run best on them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::Host;

/// The most shards that a node has by default. More shards batch fewer messages to each other, so
/// they cost more CPU time at the same load.
const DEFAULT_SHARDS_MAX: u16 = 16;
/// One of this many CPUs, and at least one, is left to interrupts, writeback and helper threads.
const CPUS_PER_SPARE: usize = 8;

/// The CPUs that a process may use.
#[derive(Clone, Debug)]
pub struct Topology {
    /// The CPUs in ascending order.
    cpus: Vec<Cpu>,
    /// The NUMA node of the first network card that has one.
    network_node: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Cpu {
    number: usize,
    /// The lowest number among the CPU and its SMT siblings.
    core: usize,
    node: u64,
}

impl Topology {
    /// Reads the places of the `allowed` CPUs. One that sysfs does not describe counts as a core of
    /// its own on node 0.
    pub fn read(host: &Host, allowed: &[usize]) -> Self {
        let nodes = host.names("/sys/devices/system/node").into_iter().filter_map(|name| {
            let node: u64 = name.strip_prefix("node")?.parse().ok()?;
            Some((node, cpu_list(host, &format!("/sys/devices/system/node/{name}/cpulist"))))
        });
        let nodes: Vec<_> = nodes.collect();

        let describe = |&number: &usize| {
            let path = format!("/sys/devices/system/cpu/cpu{number}/topology/thread_siblings_list");
            let core = cpu_list(host, &path).first().map_or(number, |siblings| *siblings.start());
            let node =
                nodes.iter().find(|(_, cpus)| cpus.iter().any(|cpus| cpus.contains(&number)));
            Cpu { number, core, node: node.map_or(0, |(node, _)| *node) }
        };
        let mut cpus: Vec<Cpu> = allowed.iter().map(describe).collect();
        cpus.sort_unstable_by_key(|cpu| cpu.number);

        // A card without a node has -1, which is not a number here.
        let mut cards = host.names("/sys/class/net").into_iter();
        let network_node =
            cards.find_map(|card| host.number(&format!("/sys/class/net/{card}/device/numa_node")));
        Self { cpus, network_node }
    }

    /// Returns the default number of shards of a process that may use the time of `cpus` CPUs.
    ///
    /// A core has at most one shard. Its sibling adds little speed but a whole shard's overhead, and
    /// is of more use to the kernel's network processing.
    pub fn default_shards(&self, cpus: usize) -> u16 {
        let mut shards = cpus.saturating_sub((cpus / CPUS_PER_SPARE).max(1));
        // With fewer CPUs than that, the affinity mask is unknown.
        if self.cpus.len() >= cpus {
            let cores: BTreeSet<usize> = self.cpus.iter().map(|cpu| cpu.core).collect();
            shards = shards.min(cores.len());
        }
        u16::try_from(shards).unwrap_or(u16::MAX).clamp(1, DEFAULT_SHARDS_MAX)
    }

    /// Returns the CPUs that shards may be pinned to, starting with the best.
    ///
    /// Shards get separate cores, and fill one NUMA node after the other, because they exchange
    /// buffers all the time. The node of the network card comes first. The first CPU of each node is
    /// used late and the very first never, because they serve most interrupts.
    pub fn shard_cpus(&self) -> Vec<usize> {
        let mut first_of_node = BTreeMap::new();
        let mut last_of_core = BTreeMap::new();
        for cpu in &self.cpus {
            first_of_node.entry(cpu.node).or_insert(cpu.number);
            last_of_core.insert(cpu.core, cpu.number);
        }

        let mut candidates: Vec<&Cpu> = self.cpus.iter().skip(1).collect();
        candidates.sort_unstable_by_key(|cpu| {
            let is_sibling = last_of_core[&cpu.core] != cpu.number;
            let is_first = first_of_node[&cpu.node] == cpu.number;
            let is_far = Some(cpu.node) != self.network_node;
            (is_sibling, is_first, is_far, Reverse(cpu.node), Reverse(cpu.number))
        });
        candidates.into_iter().map(|cpu| cpu.number).collect()
    }
}

/// Reads a list such as `0-5,48-53`. Items that are not numbers or ranges are skipped.
pub(crate) fn cpu_list(host: &Host, path: &str) -> Vec<RangeInclusive<usize>> {
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    host.text(path).unwrap_or_default().split(',').filter_map(range).collect()
}
