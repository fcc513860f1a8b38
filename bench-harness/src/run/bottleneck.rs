//! Names the resource that limited a run.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::result::RunResult;
use super::verdict::steady_mean;
use crate::machine::usage::Usage;
use crate::units::bytes;

/// The utilization from which a thread or a machine is saturated, in percent.
const CPU_BUSY: f64 = 90.0;
/// The same for a link, which loses a part of its speed to framing.
const NETWORK_BUSY: f64 = 85.0;
/// The same for a disk, whose writeback comes in waves.
const DISK_BUSY: f64 = 75.0;
/// The share of the time with a task that waits for I/O from which the disk is the limit, too.
/// A throttled disk is not busy.
const IO_STALL: f64 = 50.0;
/// From this share, waves of writeback explain the time in which a busy CPU is idle.
const IO_STALL_PARTIAL: f64 = 10.0;

/// A generator or a node that uses fewer cores is not what keeps a shared machine busy.
const IDLE_CORES: f64 = 0.1;

/// What kept a run from being faster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    /// The target handled all that was offered.
    OfferedRate,
    /// A node's machine, its quota or one of its threads.
    Cpu,
    /// A node's disk.
    Disk,
    /// A node's CPU and its disk in turns, so that neither is saturated on average.
    CpuAndDisk,
    /// A node's link.
    Network,
    /// A generator's machine or one of its threads.
    Generator,
    /// Nothing that is measured was saturated.
    Unknown,
}

impl Resource {
    /// Names the different resources that limited some runs.
    pub(crate) fn list<'a>(limits: impl Iterator<Item = &'a Bottleneck>) -> String {
        let resources: BTreeSet<Self> = limits.map(|limit| limit.resource).collect();
        let names: Vec<&str> = resources.into_iter().map(Self::name).collect();
        if names.is_empty() { "-".to_owned() } else { names.join(", ") }
    }

    /// Returns the name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::OfferedRate => "offered rate",
            Self::Cpu => "CPU",
            Self::Disk => "disk",
            Self::CpuAndDisk => "CPU and disk",
            Self::Network => "network",
            Self::Generator => "generator",
            Self::Unknown => "none found",
        }
    }
}

/// The limit of a run, and the utilizations that show it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Bottleneck {
    /// The resource that was saturated.
    pub resource: Resource,
    /// The utilization of each resource.
    pub evidence: String,
}

/// What is known about a run apart from its nodes. Utilizations are in percent.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    pub(crate) is_on_schedule: bool,
    pub(crate) has_used_quota: bool,
    /// Whether the generator and the nodes share a machine.
    pub(crate) is_local: bool,
    pub(crate) generator_thread: f64,
    pub(crate) generator_machine: f64,
    pub(crate) generator_cores: f64,
}

impl Load {
    /// Returns the load of a run's generator.
    pub(crate) fn of(result: &RunResult, is_local: bool) -> Self {
        Self {
            is_local,
            generator_thread: result.generator_busy,
            generator_machine: steady_mean(result, |second| second.busy).unwrap_or(0.0),
            generator_cores: result.per_second().generator_cpus,
            ..Self::default()
        }
    }
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} ({})", self.resource.name(), self.evidence)
    }
}

impl Bottleneck {
    /// Finds the limit. The busiest node counts, because the others wait for its replicas.
    pub(crate) fn of(load: Load, nodes: &[Usage]) -> Self {
        let highest = |figure: fn(&Usage) -> f64| nodes.iter().map(figure).fold(0.0, f64::max);
        let machine = highest(|node| node.host.cpu_busy);
        let thread = highest(|node| node.thread_busy);
        let disk = highest(|node| node.host.disk_busy);
        let stall = highest(|node| node.host.io_stall);
        let network = nodes.iter().filter_map(|node| node.host.network_busy).reduce(f64::max);

        // A machine that both sides saturate is attributed to the one that uses more of it.
        let node_cores: f64 = nodes.iter().map(Usage::cores).sum();
        let is_generators_machine =
            !load.is_local || load.generator_cores > node_cores.max(IDLE_CORES);
        // The disk comes last, because a fast one can be busy all the time and still do more.
        let candidates = [
            (load.is_on_schedule, Resource::OfferedRate),
            (load.has_used_quota, Resource::Cpu),
            (network.is_some_and(|busy| busy >= NETWORK_BUSY), Resource::Network),
            (load.generator_thread >= CPU_BUSY, Resource::Generator),
            (load.generator_machine >= CPU_BUSY && is_generators_machine, Resource::Generator),
            (stall >= IO_STALL && node_cores < IDLE_CORES, Resource::Disk),
            (machine.max(thread) >= CPU_BUSY, Resource::Cpu),
            (disk >= DISK_BUSY || stall >= IO_STALL, Resource::Disk),
            (
                stall >= IO_STALL_PARTIAL && machine.max(thread) + stall >= CPU_BUSY,
                Resource::CpuAndDisk,
            ),
        ];
        let found = candidates.into_iter().find(|(is_saturated, _)| *is_saturated);

        let traffic = bytes(highest(|node| node.host.network_bytes_per_s));
        let link = match network {
            _ if load.is_local => "loopback".to_owned(),
            Some(busy) => format!("{busy:.0} % at {traffic}/s"),
            None => format!("{traffic}/s of an unknown speed"),
        };
        let disk_bytes_per_s = highest(|node| node.host.disk_bytes_per_s);
        // The disk of a broker that this program has not started is unknown.
        let device = if disk_bytes_per_s > 0.0 {
            format!("disk {disk:.0} % at {}/s, ", bytes(disk_bytes_per_s))
        } else {
            String::new()
        };
        let target = if nodes.is_empty() {
            "the target was not measured".to_owned()
        } else {
            format!(
                "CPU {machine:.0} %, busiest thread {thread:.0} %; {device}I/O stalls {stall:.0} %; network {link}"
            )
        };

        let evidence = format!(
            "{target}; generator CPU {:.0} %, busiest thread {:.0} %",
            load.generator_machine, load.generator_thread
        );
        Self { resource: found.map_or(Resource::Unknown, |(_, resource)| resource), evidence }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::CpuUsage;
    use crate::machine::hardware::HostUse;

    #[test]
    fn an_idle_generator_is_not_blamed_for_other_programs() {
        let load = Load {
            is_local: true,
            generator_machine: 99.0,
            generator_cores: 0.02,
            ..Load::default()
        };
        let host = HostUse { cpu_busy: 99.0, ..HostUse::default() };
        let node = Usage { seconds: 1.0, host, ..Usage::default() };
        assert_eq!(Bottleneck::of(load, &[node]).resource, Resource::Cpu);
    }

    #[test]
    fn an_idle_node_that_waits_for_its_disk_is_not_limited_by_other_programs() {
        let host = HostUse { cpu_busy: 99.0, io_stall: 90.0, ..HostUse::default() };
        let node = Usage { seconds: 1.0, host, ..Usage::default() };
        assert_eq!(Bottleneck::of(Load::default(), &[node]).resource, Resource::Disk);
    }

    #[test]
    fn each_saturated_resource_is_named() {
        let cpu = CpuUsage { cpu_s: 1.0, ..CpuUsage::default() };
        let idle = Usage { seconds: 1.0, cpu, ..Usage::default() };
        let host = |host| Usage { host, ..idle };
        let full_cpu = host(HostUse { cpu_busy: 99.0, disk_busy: 99.0, ..idle.host });
        let stalled = |cpu_busy, io_stall| host(HostUse { cpu_busy, io_stall, ..idle.host });
        let remote = Load::default();
        let local = Load { is_local: true, generator_machine: 99.0, ..remote };

        for (load, node, expected) in [
            (remote, idle, Resource::Unknown),
            (Load { is_on_schedule: true, ..remote }, full_cpu, Resource::OfferedRate),
            (remote, full_cpu, Resource::Cpu),
            (remote, Usage { thread_busy: 95.0, ..idle }, Resource::Cpu),
            (Load { has_used_quota: true, ..remote }, idle, Resource::Cpu),
            (remote, host(HostUse { disk_busy: 99.0, ..idle.host }), Resource::Disk),
            (remote, stalled(0.0, 70.0), Resource::Disk),
            (remote, stalled(74.0, 29.0), Resource::CpuAndDisk),
            (remote, stalled(30.0, 29.0), Resource::Unknown),
            (remote, stalled(89.6, 19.0), Resource::CpuAndDisk),
            (remote, stalled(85.0, 5.0), Resource::Unknown),
            (remote, host(HostUse { network_busy: Some(94.0), ..idle.host }), Resource::Network),
            (Load { generator_thread: 95.0, ..remote }, idle, Resource::Generator),
            (Load { generator_machine: 95.0, ..remote }, idle, Resource::Generator),
            (Load { generator_cores: 1.0, ..local }, full_cpu, Resource::Cpu),
            (Load { generator_cores: 3.0, ..local }, full_cpu, Resource::Generator),
        ] {
            assert_eq!(
                Bottleneck::of(load, &[idle, node]).resource,
                expected,
                "{load:?}, {node:?}"
            );
        }
    }
}
