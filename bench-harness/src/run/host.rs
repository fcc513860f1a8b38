//! The properties of the machine that affect benchmark results.

use std::path::Path;

use millrace_load::meter;
use millrace_text::version;
use serde::{Deserialize, Serialize};

/// A description of a machine, as pairs of name and value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host(pub Vec<(String, String)>);

impl Host {
    /// Describes this machine.
    pub fn read() -> Self {
        let text = |path: &str| {
            std::fs::read_to_string(path).ok().map_or_default(|text| text.trim().to_owned())
        };
        let governor = text("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
        let lines = [
            ("machine", meter::machine_line()),
            ("host", text("/proc/sys/kernel/hostname")),
            ("virtual machine", virtual_machine().to_owned()),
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

fn virtual_machine() -> &'static str {
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let flags = cpu.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
    let is_guest = flags.split_whitespace().any(|flag| flag == "hypervisor");
    if is_guest || Path::new("/proc/xen").exists() {
        return "yes";
    }

    // ARM64 has no CPU flag for a hypervisor.
    if flags.is_empty() { "unknown" } else { "no" }
}
