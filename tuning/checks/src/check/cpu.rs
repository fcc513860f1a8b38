//! Checks the clock source, the CPU governor and NUMA placement.

use millrace_host::{Disk, Host};

use crate::finding::{Change, Finding, Grade, Recommendation, Role};

const CLOCKS: &str = "/sys/devices/system/clocksource/clocksource0";
/// A process reads these clocks without a system call.
const CLOCKS_GOOD: [&str; 5] =
    ["tsc", "kvm-clock", "arch_sys_counter", "hyperv_clocksource_tsc_page", "riscv_clocksource"];

/// Checks the clock source, the frequency governors and the NUMA placement.
pub(super) fn check(host: &Host, disk: Option<&Disk>, findings: &mut Vec<Finding>) {
    const CLOCK: Recommendation = Recommendation {
        name: "clock source",
        recommended: "tsc, or a paravirtual clock",
        reason: "the broker reads the clock in every event loop iteration, and other sources need a system call",
        role: Role::Root,
    };
    const GOVERNOR: Recommendation = Recommendation {
        name: "CPU governor",
        recommended: "performance",
        reason: "a CPU that saves power between requests handles the next request slowly",
        role: Role::Root,
    };

    if let Some(clock) = host.text(&format!("{CLOCKS}/current_clocksource")) {
        let available = host.text(&format!("{CLOCKS}/available_clocksource")).unwrap_or_default();
        let better =
            CLOCKS_GOOD.iter().find(|good| available.split(' ').any(|name| name == **good));
        let change = better.map(|name| Change::file(format!("{CLOCKS}/current_clocksource"), name));
        let is_good = CLOCKS_GOOD.contains(&clock.as_str());
        let grade = if is_good { Grade::Good } else { Grade::Warning };
        findings.push(CLOCK.finding(clock, grade, change.into_iter().collect()));
    }

    let cpus = host.names("/sys/devices/system/cpu").into_iter();
    let governors = cpus.filter(|name| name.starts_with("cpu")).filter_map(|name| {
        let path = format!("/sys/devices/system/cpu/{name}/cpufreq/scaling_governor");
        Some((host.text(&path)?, path))
    });
    let governors: Vec<(String, String)> = governors.collect();
    if let Some((first, _)) = governors.first() {
        let slow = governors.iter().filter(|(governor, _)| governor != "performance");
        let slow: Vec<&(String, String)> = slow.collect();
        let current = slow.first().map_or(first, |(governor, _)| governor);
        let grade = if slow.is_empty() { Grade::Good } else { Grade::Advice };
        let changes = slow.iter().map(|(_, path)| Change::file(path, "performance")).collect();
        findings.push(GOVERNOR.finding(current, grade, changes));
    }

    check_numa(host, disk, findings);
}

/// Checks that the disk and the first network card are on the same NUMA node.
fn check_numa(host: &Host, disk: Option<&Disk>, findings: &mut Vec<Finding>) {
    const NODES: Recommendation = Recommendation {
        name: "NUMA",
        recommended: "disk and network card on the same NUMA node",
        reason: "otherwise all data crosses NUMA nodes; run the shards on the node of the network card",
        role: Role::User,
    };

    let nodes = host.names("/sys/devices/system/node").into_iter();
    let count = nodes.filter(|name| name.trim_start_matches("node").parse::<u32>().is_ok()).count();
    if count < 2 {
        return;
    }

    let node = |path: String| host.text(&path)?.parse::<i64>().ok().filter(|node| *node >= 0);
    let queue = disk.and_then(|disk| disk.queue.as_ref());
    let disk_node = queue.and_then(|queue| node(format!("{queue}/../device/numa_node")));
    let cards = host.names("/sys/class/net").into_iter();
    let mut card_nodes =
        cards.filter_map(|card| node(format!("/sys/class/net/{card}/device/numa_node")));
    // Virtual devices have no node.
    let Some(disk_node) = disk_node else { return };
    let Some(card_node) = card_nodes.next() else { return };

    let grade = if disk_node == card_node { Grade::Good } else { Grade::Advice };
    let current = format!("disk on node {disk_node}, network card on node {card_node}");
    findings.push(NODES.finding(current, grade, Vec::new()));
}
