//! Checks cgroup limits. The effective limit is the lowest among the process's cgroup and its
//! ancestors. See the kernel's documentation of cgroup v2, and of cgroup v1, where each controller
//! has its own hierarchy.

use crate::finding::{Finding, Grade, Recommendation, Who, bytes_text};
use crate::host::Host;

/// Less than this leaves no page cache beside the broker.
const MEMORY_MIN: u64 = 2 << 30;
/// From here on a limit of version 1 stands for none.
const MEMORY_NONE: u64 = 1 << 60;

pub(super) fn look(host: &Host, findings: &mut Vec<Finding>) {
    const CPU: Recommendation = Recommendation {
        name: "CPU quota",
        wanted: "no quota; use a cpuset",
        why: "when the quota is used up, all shards are throttled for the rest of the period",
        who: Who::Container,
    };
    const MEMORY: Recommendation = Recommendation {
        name: "memory limit",
        wanted: "no limit, or at least 2 GiB",
        why: "the limit includes the page cache, so consumers read from disk what does not fit",
        who: Who::Container,
    };
    const DISK: Recommendation = Recommendation {
        name: "disk limit",
        wanted: "none",
        why: "appends fill the page cache and then block on the throttled disk",
        who: Who::Container,
    };
    let all = groups(host, "");
    let texts = |name: &'static str| {
        let texts = all.iter().filter_map(move |group| host.text(&format!("{group}/{name}")));
        texts.collect::<Vec<_>>()
    };
    let quotas = texts("cpu.max").into_iter().filter_map(|text| {
        let (quota, period) = text.split_once(' ')?;
        Some(quota.parse::<f64>().ok()? / period.parse::<f64>().ok()?)
    });
    let older = groups(host, "cpu").into_iter().filter_map(|group| {
        // Without a quota it is -1.
        let quota = host.number(&format!("{group}/cpu.cfs_quota_us"))?;
        Some(quota as f64 / host.number(&format!("{group}/cpu.cfs_period_us"))? as f64)
    });
    let cpus = quotas.chain(older).min_by(f64::total_cmp);
    let found = cpus.map_or("none".to_owned(), |cpus| format!("{cpus:.2} CPUs"));
    let grade = if cpus.is_some() { Grade::Warning } else { Grade::Good };
    findings.push(CPU.found(found, grade, Vec::new()));
    let limits = ["memory.max", "memory.high"].into_iter().flat_map(texts);
    let older = groups(host, "memory").into_iter();
    let older = older.filter_map(|group| host.number(&format!("{group}/memory.limit_in_bytes")));
    let limits = limits.filter_map(|text| text.parse::<u64>().ok()).chain(older);
    let memory = limits.filter(|bytes| *bytes < MEMORY_NONE).min();
    let found = memory.map_or("none".to_owned(), bytes_text);
    let is_small = memory.is_some_and(|bytes| bytes < MEMORY_MIN);
    let grade = if is_small { Grade::Warning } else { Grade::Good };
    findings.push(MEMORY.found(found, grade, Vec::new()));
    let older = groups(host, "blkio").into_iter().flat_map(|group| {
        let kinds = ["read_bps", "read_iops", "write_bps", "write_iops"];
        kinds.map(|kind| host.text(&format!("{group}/blkio.throttle.{kind}_device")))
    });
    let limit = texts("io.max").into_iter().chain(older.flatten()).rfind(|text| !text.is_empty());
    let grade = if limit.is_some() { Grade::Warning } else { Grade::Good };
    let found = limit.as_deref().and_then(|text| text.lines().next()).unwrap_or("none");
    findings.push(DISK.found(found, grade, Vec::new()));
}

/// The directories of the process's cgroup and of its ancestors.
///
/// - `controller`: whose groups, in version 1; empty for those of version 2.
fn groups(host: &Host, controller: &str) -> Vec<String> {
    let own = host.text("/proc/self/cgroup").unwrap_or_default();
    let own = own.lines().find_map(|line| {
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
