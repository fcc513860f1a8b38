//! Checks the limits of the process's control groups.

use millrace_host::Host;
use millrace_text::units::format_binary_bytes;

use crate::finding::{Finding, Grade, Recommendation, Role};

/// A lower limit leaves no room for the page cache.
const MEMORY_MIN: u64 = 2 << 30;

pub(super) fn check(host: &Host, findings: &mut Vec<Finding>) {
    check_cpu_quota(host, findings);
    check_memory_limit(host, findings);
    check_disk_limit(host, findings);
}

fn check_cpu_quota(host: &Host, findings: &mut Vec<Finding>) {
    const CPU: Recommendation = Recommendation {
        name: "CPU quota",
        recommended: "no quota; use a cpuset",
        reason: "when the quota is used up, all shards are throttled for the rest of the period",
        role: Role::Container,
    };

    let cpus = host.cpu_quota();
    let current = cpus.map_or("none".to_owned(), |cpus| format!("{cpus:.2} CPUs"));
    let grade = if cpus.is_some() { Grade::Warning } else { Grade::Good };
    findings.push(CPU.finding(current, grade, Vec::new()));
}

fn check_memory_limit(host: &Host, findings: &mut Vec<Finding>) {
    const MEMORY: Recommendation = Recommendation {
        name: "memory limit",
        recommended: "no limit, or at least 2 GiB",
        reason: "the limit includes the page cache, so consumers read from disk what does not fit",
        role: Role::Container,
    };

    let limit = host.memory_limit();
    let current = limit.map_or("none".to_owned(), format_binary_bytes);
    let is_small = limit.is_some_and(|bytes| bytes < MEMORY_MIN);
    let grade = if is_small { Grade::Warning } else { Grade::Good };
    findings.push(MEMORY.finding(current, grade, Vec::new()));
}

fn check_disk_limit(host: &Host, findings: &mut Vec<Finding>) {
    const DISK: Recommendation = Recommendation {
        name: "disk limit",
        recommended: "none",
        reason: "appends fill the page cache and then block on the throttled disk",
        role: Role::Container,
    };

    let limit = host.disk_limit();
    let grade = if limit.is_some() { Grade::Warning } else { Grade::Good };
    let current = limit.as_deref().unwrap_or("none");
    findings.push(DISK.finding(current, grade, Vec::new()));
}
