//! Checks cgroup limits. The effective limit is the lowest among the process's cgroup and its
//! ancestors. See the kernel's documentation of cgroup v2, and of cgroup v1, where each controller
//! has its own hierarchy.

use crate::finding::{Finding, Grade, Recommendation, Role, bytes_text};
use crate::host::Host;

/// A lower limit leaves no room for the page cache.
const MEMORY_MIN: u64 = 2 << 30;
/// In cgroup v1, a limit of this size or more means that there is none.
const MEMORY_NONE: u64 = 1 << 60;

pub(super) fn check(host: &Host, findings: &mut Vec<Finding>) {
    check_cpu_quota(host, findings);
    check_memory_limit(host, findings);
    check_disk_limit(host, findings);
}

/// Returns the number of CPUs whose time the process's control groups allow, which may be a fraction.
pub fn cpu_quota(host: &Host) -> Option<f64> {
    let v2_quotas = v2_files(host, "cpu.max").into_iter().filter_map(|text| {
        // The file holds QUOTA PERIOD. Without a quota, the first is `max`, which does not parse.
        let (quota, period) = text.split_once(' ')?;
        Some(quota.parse::<f64>().ok()? / period.parse::<f64>().ok()?)
    });
    let v1_quotas = groups(host, "cpu").into_iter().filter_map(|group| {
        // Without a quota, the file holds -1, which does not parse.
        let quota = host.number(&format!("{group}/cpu.cfs_quota_us"))?;
        let period = host.number(&format!("{group}/cpu.cfs_period_us"))?;
        Some(quota as f64 / period as f64)
    });
    v2_quotas.chain(v1_quotas).min_by(f64::total_cmp)
}

fn check_cpu_quota(host: &Host, findings: &mut Vec<Finding>) {
    const CPU: Recommendation = Recommendation {
        name: "CPU quota",
        recommended: "no quota; use a cpuset",
        reason: "when the quota is used up, all shards are throttled for the rest of the period",
        role: Role::Container,
    };

    let cpus = cpu_quota(host);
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

    let v2_limits = ["memory.max", "memory.high"]
        .into_iter()
        .flat_map(|name| v2_files(host, name))
        .filter_map(|text| text.parse::<u64>().ok());
    let v1_limits = groups(host, "memory")
        .into_iter()
        .filter_map(|group| host.number(&format!("{group}/memory.limit_in_bytes")));
    let limit = v2_limits.chain(v1_limits).filter(|bytes| *bytes < MEMORY_NONE).min();

    let current = limit.map_or("none".to_owned(), bytes_text);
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

    let v1_limits = groups(host, "blkio").into_iter().flat_map(|group| {
        let kinds = ["read_bps", "read_iops", "write_bps", "write_iops"];
        kinds.map(|kind| host.text(&format!("{group}/blkio.throttle.{kind}_device")))
    });
    let mut limits = v2_files(host, "io.max").into_iter().chain(v1_limits.flatten());
    // A file is empty without a limit. Only one line of one file is shown.
    let limit = limits.rfind(|text| !text.is_empty());

    let grade = if limit.is_some() { Grade::Warning } else { Grade::Good };
    let current = limit.as_deref().and_then(|text| text.lines().next()).unwrap_or("none");
    findings.push(DISK.finding(current, grade, Vec::new()));
}

/// Reads a cgroup v2 file in the process's cgroup and in each ancestor that has it.
fn v2_files(host: &Host, name: &str) -> Vec<String> {
    groups(host, "").iter().filter_map(|group| host.text(&format!("{group}/{name}"))).collect()
}

/// Returns the directories of the process's cgroup and of its ancestors.
///
/// `controller` selects a hierarchy of cgroup v1, and is empty for cgroup v2.
fn groups(host: &Host, controller: &str) -> Vec<String> {
    // Each line is ID:CONTROLLERS:PATH.
    let memberships = host.process_text("cgroup").unwrap_or_default();
    let own = memberships.lines().find_map(|line| {
        let (names, path) = line.split_once(':')?.1.split_once(':')?;
        names.split(',').any(|name| name == controller).then_some(path)
    });

    let root = if controller.is_empty() { String::new() } else { format!("/{controller}") };
    let mut path = own.unwrap_or("/").trim_end_matches('/');
    let mut groups = Vec::new();
    loop {
        groups.push(format!("/sys/fs/cgroup{root}{path}"));
        match path.rsplit_once('/') {
            Some((parent, _)) => path = parent,
            None => return groups,
        }
    }
}
