//! Checks swap, dirty page limits and the cost of new pages.

use millrace_host::Host;
use millrace_text::units::format_binary_bytes;

use crate::finding::{Change, Finding, Grade, Recommendation, Role};

/// If writers block at fewer dirty bytes than this, every burst is throttled.
const DIRTY_MIN: u64 = 256 << 20;
/// If writeback starts at more dirty bytes than this, it happens in long bursts.
const DIRTY_BACKGROUND_MAX: u64 = 8 << 30;
const BACKLOG_SECONDS_MAX: u64 = 10;
/// The kernel should keep this much memory free for allocations that cannot wait.
const MIN_FREE_KIB: u64 = 16 << 10;
/// With a higher swappiness, the kernel swaps while it could still shrink the page cache.
const SWAPPINESS_MAX: u64 = 10;
/// The feature bit of a balloon that returns free pages to the host. Source: Virtio 1.2, 5.5.3.
const FREE_PAGE_REPORTING: usize = 5;
/// The kernel's default interval of periodic writeback.
const WRITEBACK_CENTISECS: u64 = 500;

pub(super) fn check(host: &Host, findings: &mut Vec<Finding>) {
    let total = host.installed_memory().unwrap_or(0);
    check_dirty_limits(host, total, findings);
    check_page_supply(host, total, findings);
    check_swap(host, findings);
}

fn check_swap(host: &Host, findings: &mut Vec<Finding>) {
    const SWAP: Recommendation = Recommendation {
        name: "swap",
        recommended: "none, or vm.swappiness at most 10",
        reason: "a shard that waits for swapped-out memory stalls all its clients",
        role: Role::Root,
    };

    let swap = host.memory_bytes("SwapTotal").unwrap_or(0);
    let swappiness = host.number("/proc/sys/vm/swappiness").unwrap_or(0);
    let is_eager = swap > 0 && swappiness > SWAPPINESS_MAX;
    let grade = if is_eager { Grade::Advice } else { Grade::Good };
    let current = match swap {
        0 => "none".to_owned(),
        swap => format!("{}, vm.swappiness {swappiness}", format_binary_bytes(swap)),
    };
    findings.push(SWAP.finding(current, grade, vec![Change::sysctl("vm.swappiness", 1)]));
}

/// Returns a limit that is set in bytes, or else as a percentage of the memory.
fn dirty_bytes(host: &Host, name: &str) -> Option<u64> {
    let setting = |unit: &str| host.number(&format!("/proc/sys/vm/{name}_{unit}"));
    let from_ratio = || Some(host.installed_memory()? / 100 * setting("ratio")?);
    setting("bytes").filter(|bytes| *bytes > 0).or_else(from_ratio)
}

/// Checks how long the disk needs for the dirty pages that accumulate before writeback starts.
///
/// `speed` is the measured write rate in bytes per second.
pub(super) fn check_backlog(host: &Host, speed: f64, findings: &mut Vec<Finding>) {
    const BACKLOG: Recommendation = Recommendation {
        name: "unwritten backlog",
        recommended: "at most 10 s of disk writes",
        reason: "fsync, segment rolls and shutdown wait until the dirty pages are written",
        role: Role::Root,
    };

    let Some(bytes) = dirty_bytes(host, "dirty_background") else { return };
    #[allow(clippy::cast_possible_truncation, reason = "no disk comes near")]
    let speed = (speed as u64).max(1 << 20);
    let grade = if bytes / speed > BACKLOG_SECONDS_MAX { Grade::Advice } else { Grade::Good };
    let current = format!(
        "{}: {} s at {}/s",
        format_binary_bytes(bytes),
        bytes / speed,
        format_binary_bytes(speed)
    );
    // Writeback should start after two seconds' worth of writes, and at 1 GiB at the latest.
    let change = Change::sysctl("vm.dirty_background_bytes", (2 * speed).min(1 << 30));
    findings.push(BACKLOG.finding(
        current,
        grade,
        vec![change.with_twin("vm.dirty_background_ratio")],
    ));
}

/// Checks when writers block and when writeback starts. `total` is the memory size in bytes.
fn check_dirty_limits(host: &Host, total: u64, findings: &mut Vec<Finding>) {
    const LIMIT: Recommendation = Recommendation {
        name: "dirty limit",
        recommended: "256 MiB or more",
        reason: "above this limit, appends block until the disk catches up",
        role: Role::Root,
    };
    const BACKGROUND: Recommendation = Recommendation {
        name: "background writing",
        recommended: "enabled, with a threshold below 8 GiB",
        reason: "late writeback happens in large bursts, which delay fsync",
        role: Role::Root,
    };

    let limit = |name| dirty_bytes(host, name);
    if let Some(bytes) = limit("dirty") {
        let grade = if bytes < DIRTY_MIN { Grade::Warning } else { Grade::Good };
        // The new limit is a fifth of the memory, between 256 MiB and 4 GiB.
        let wanted = (total / 5).clamp(DIRTY_MIN, 4 << 30);
        let change = Change::sysctl("vm.dirty_bytes", wanted).with_twin("vm.dirty_ratio");
        findings.push(LIMIT.finding(format_binary_bytes(bytes), grade, vec![change]));
    }

    if let Some(bytes) = limit("dirty_background") {
        let interval =
            host.number("/proc/sys/vm/dirty_writeback_centisecs").unwrap_or(WRITEBACK_CENTISECS);
        let mut changes = Vec::new();
        let mut current = format_binary_bytes(bytes);
        let mut grade = Grade::Good;
        if bytes > DIRTY_BACKGROUND_MAX {
            let change = Change::sysctl("vm.dirty_background_bytes", 1 << 30);
            changes.push(change.with_twin("vm.dirty_background_ratio"));
            grade = Grade::Advice;
        }

        if interval == 0 {
            current = format!("{current}; periodic writeback is disabled");
            changes.push(Change::sysctl("vm.dirty_writeback_centisecs", WRITEBACK_CENTISECS));
            grade = Grade::Warning;
        }

        findings.push(BACKGROUND.finding(current, grade, changes));
    }
}

/// Checks the cost of new pages, which every append needs.
/// `total` is the memory size in bytes.
fn check_page_supply(host: &Host, total: u64, findings: &mut Vec<Finding>) {
    const RESERVE: Recommendation = Recommendation {
        name: "free pages",
        recommended: "at least 16 MiB reserved",
        reason: "an append that finds no free page must reclaim memory first",
        role: Role::Root,
    };
    const HUGE: Recommendation = Recommendation {
        name: "huge pages",
        recommended: "madvise or never",
        reason: "transparent huge pages double the broker's memory use without making it faster",
        role: Role::Root,
    };
    const REPORTING: Recommendation = Recommendation {
        name: "memory balloon",
        recommended: "no free page reporting",
        reason: "the hypervisor reclaims free pages, so touching them again costs several times as much",
        role: Role::Machine,
    };

    if let Some(kib) = host.number("/proc/sys/vm/min_free_kbytes") {
        let has_memory_to_spare = total >= 4 << 30;
        let is_short = has_memory_to_spare && kib < MIN_FREE_KIB;
        let grade = if is_short { Grade::Advice } else { Grade::Good };
        let change = Change::sysctl("vm.min_free_kbytes", 4 * MIN_FREE_KIB);
        findings.push(RESERVE.finding(format_binary_bytes(kib << 10), grade, vec![change]));
    }

    const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
    if let Some(chosen) = host.choice(HUGE_PAGES) {
        let grade = if chosen == "always" { Grade::Advice } else { Grade::Good };
        // The kernel raises its reserve of free pages when huge pages are enabled.
        let change = Change::file(HUGE_PAGES, "madvise").with_twin("vm.min_free_kbytes");
        findings.push(HUGE.finding(chosen, grade, vec![change]));
    }

    const BALLOONS: &str = "/sys/bus/virtio/drivers/virtio_balloon";
    let reports = |name: &String| {
        // The file has one character for each feature bit, starting with bit 0.
        let features = host.text(&format!("{BALLOONS}/{name}/features"));
        features.is_some_and(|bits| bits.as_bytes().get(FREE_PAGE_REPORTING) == Some(&b'1'))
    };
    if host.names(BALLOONS).iter().any(reports) {
        findings.push(REPORTING.finding("free page reporting is on", Grade::Advice, Vec::new()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_backlog_is_good_for_a_fast_disk_and_too_much_for_a_slow_one() {
        let root = tempfile::tempdir().expect("a directory");
        let host = Host::at(root.path());
        std::fs::create_dir_all(host.path("/proc/sys/vm")).expect("a directory");
        host.write("/proc/sys/vm/dirty_background_bytes", "4000000000").expect("a file");

        let mut findings = Vec::new();
        check_backlog(&host, 2e9, &mut findings);
        check_backlog(&host, 1e8, &mut findings);

        assert_eq!([findings[0].grade, findings[1].grade], [Grade::Good, Grade::Advice]);
        assert_eq!(findings[1].current, "3.7 GiB: 40 s at 95.4 MiB/s");
        let two_seconds = Change::sysctl("vm.dirty_background_bytes", 200_000_000);
        assert_eq!(findings[1].changes, [two_seconds.with_twin("vm.dirty_background_ratio")]);
    }
}
