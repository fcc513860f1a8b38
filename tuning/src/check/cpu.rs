//! Checks the clock source, the CPU governor and NUMA placement.

use crate::disk::Disk;
use crate::finding::{Change, Finding, Grade, Recommendation, Who};
use crate::host::Host;

const CLOCKS: &str = "/sys/devices/system/clocksource/clocksource0";
/// Clocks that a process reads without asking the kernel.
const CLOCKS_GOOD: [&str; 5] =
    ["tsc", "kvm-clock", "arch_sys_counter", "hyperv_clocksource_tsc_page", "riscv_clocksource"];

pub(super) fn look(host: &Host, disk: Option<&Disk>, findings: &mut Vec<Finding>) {
    const CLOCK: Recommendation = Recommendation {
        name: "clock source",
        wanted: "tsc, or a paravirtual clock",
        why: "the broker reads the clock in every event loop iteration, and other sources need a system call",
        who: Who::Root,
    };
    const GOVERNOR: Recommendation = Recommendation {
        name: "CPU governor",
        wanted: "performance",
        why: "a CPU that saves power between requests handles the next request slowly",
        who: Who::Root,
    };
    if let Some(clock) = host.text(&format!("{CLOCKS}/current_clocksource")) {
        let available = host.text(&format!("{CLOCKS}/available_clocksource")).unwrap_or_default();
        let mut better =
            CLOCKS_GOOD.iter().filter(|it| available.split(' ').any(|has| has == **it));
        let change =
            better.next().map(|it| Change::file(format!("{CLOCKS}/current_clocksource"), it));
        let is_good = CLOCKS_GOOD.contains(&clock.as_str());
        let grade = if is_good { Grade::Good } else { Grade::Warning };
        findings.push(CLOCK.found(clock, grade, change.into_iter().collect()));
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
        let found = slow.first().map_or(first, |(governor, _)| governor);
        let grade = if slow.is_empty() { Grade::Good } else { Grade::Advice };
        let changes = slow.iter().map(|(_, path)| Change::file(path, "performance")).collect();
        findings.push(GOVERNOR.found(found, grade, changes));
    }
    look_at_nodes(host, disk, findings);
}

/// Memory of one node, and the disk and the network at others.
fn look_at_nodes(host: &Host, disk: Option<&Disk>, findings: &mut Vec<Finding>) {
    const NODES: Recommendation = Recommendation {
        name: "NUMA",
        wanted: "disk and network card on the same NUMA node",
        why: "otherwise all data crosses NUMA nodes; run the shards on the node of the network card",
        who: Who::User,
    };
    let nodes = host.names("/sys/devices/system/node").into_iter();
    let count = nodes.filter(|name| name.trim_start_matches("node").parse::<u32>().is_ok()).count();
    if count < 2 {
        return;
    }
    let node = |path: String| host.text(&path)?.parse::<i64>().ok().filter(|node| *node >= 0);
    let of_disk = disk.and_then(|disk| disk.queue.as_ref());
    let of_disk = of_disk.and_then(|queue| node(format!("{queue}/../device/numa_node")));
    let cards = host.names("/sys/class/net").into_iter();
    let mut of_cards =
        cards.filter_map(|card| node(format!("/sys/class/net/{card}/device/numa_node")));
    let (Some(of_disk), Some(of_card)) = (of_disk, of_cards.next()) else { return };
    let grade = if of_disk == of_card { Grade::Good } else { Grade::Advice };
    let found = format!("disk on node {of_disk}, network card on node {of_card}");
    findings.push(NODES.found(found, grade, Vec::new()));
}
