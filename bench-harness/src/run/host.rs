//! The properties of the machine that affect benchmark results.

use millrace_load::meter;
use millrace_text::version;
use serde::{Deserialize, Serialize};

/// A description of a machine, as pairs of name and value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host(pub Vec<(String, String)>);

impl Host {
    /// Describes this machine.
    pub fn read() -> Self {
        let host = millrace_host::Host::here();
        let text = |path| host.text(path).unwrap_or_default();
        let governor = text("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
        let lines = [
            ("machine", meter::machine_line()),
            ("host", host.name().unwrap_or_default()),
            ("virtual machine", virtual_machine(&host).to_owned()),
            ("frequency governor", governor),
            ("load before the run", text("/proc/loadavg")),
            ("congestion control", text("/proc/sys/net/ipv4/tcp_congestion_control")),
            ("largest socket buffer", text("/proc/sys/net/core/wmem_max")),
            ("huge pages", text("/sys/kernel/mm/transparent_hugepage/enabled")),
            ("millrace-bench", version::description().to_owned()),
        ];

        let lines = lines.into_iter().filter(|(_, value)| !value.is_empty());
        Self(lines.map(|(name, value)| (name.to_owned(), value)).collect())
    }
}

fn virtual_machine(host: &millrace_host::Host) -> &'static str {
    match (host.has_hypervisor(), host.has("/proc/xen")) {
        (Some(true), _) | (_, true) => "yes",
        (Some(false), false) => "no",
        (None, false) => "unknown",
    }
}
