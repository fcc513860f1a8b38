//! Checks which CPUs receive the interrupts of a multi-queue network card.
//!
//! See the kernel's Documentation/core-api/irq/irq-affinity.rst.

use std::collections::BTreeSet;

use super::network::SPREAD_FROM;
use crate::finding::{Change, Finding, Grade, Recommendation, Who};
use crate::host::Host;

/// One queue in each direction, and a line of its own for the card itself.
const QUEUED_FROM: usize = 3;

pub(super) fn look(host: &Host, findings: &mut Vec<Finding>) {
    const SPREAD: Recommendation = Recommendation {
        name: "interrupts",
        wanted: "NIC queue interrupts spread over several CPUs",
        why: "a single CPU processes the incoming packets of all shards",
        who: Who::Root,
    };
    let cpus = host.cpus();
    if cpus < SPREAD_FROM {
        return;
    }
    for card in host.names("/sys/class/net") {
        // Of a virtual card they belong to the device below it.
        let directories = ["msi_irqs", "../msi_irqs"];
        let mut lines =
            directories.iter().map(|it| host.names(&format!("/sys/class/net/{card}/device/{it}")));
        let Some(lines) = lines.find(|lines| !lines.is_empty()) else { continue };
        let at = lines.iter().filter_map(|line| {
            let cpu = host.text(&format!("/proc/irq/{line}/effective_affinity_list"))?;
            (!cpu.is_empty()).then_some((line, cpu))
        });
        let at: Vec<(&String, String)> = at.collect();
        if at.len() < QUEUED_FROM {
            continue;
        }
        let used: BTreeSet<&String> = at.iter().map(|(_, cpu)| cpu).collect();
        let (found, grade) = match used.first() {
            Some(cpu) if used.len() == 1 => {
                (format!("all {} queues of {card} on CPU {cpu}", at.len()), Grade::Warning)
            }
            _ => (format!("{card}: on {} CPUs", used.len()), Grade::Good),
        };
        let changes = at.iter().enumerate().map(|(index, (line, _))| {
            Change::file(format!("/proc/irq/{line}/smp_affinity_list"), index % cpus)
        });
        findings.push(SPREAD.found(found, grade, changes.collect()));
    }
}
