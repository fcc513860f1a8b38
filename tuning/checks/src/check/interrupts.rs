//! Checks which CPUs receive the interrupts of a multi-queue network card.
//!
//! See the kernel's Documentation/core-api/irq/irq-affinity.rst.

use std::collections::BTreeSet;

use millrace_host::Host;

use super::network::MANY_CPUS;
use crate::finding::{Change, Finding, Grade, Recommendation, Role};

/// A card with queue interrupts has at least one for each direction, and one for the card itself.
const QUEUE_IRQS_MIN: usize = 3;

/// On a host with many CPUs, checks that no multi-queue card has all its interrupts on one CPU.
pub(super) fn check(host: &Host, findings: &mut Vec<Finding>) {
    const SPREAD: Recommendation = Recommendation {
        name: "interrupts",
        recommended: "NIC queue interrupts spread over several CPUs",
        reason: "a single CPU processes the incoming packets of all shards",
        role: Role::Root,
    };

    let cpus = host.cpus();
    if cpus < MANY_CPUS {
        return;
    }
    for card in host.names("/sys/class/net") {
        // The interrupts of a virtio card belong to its parent device.
        let directories = ["msi_irqs", "../msi_irqs"];
        let mut irqs = directories
            .iter()
            .map(|directory| host.names(&format!("/sys/class/net/{card}/device/{directory}")));
        let Some(irqs) = irqs.find(|irqs| !irqs.is_empty()) else { continue };

        let affinities = irqs.iter().filter_map(|irq| {
            let cpu = host.text(&format!("/proc/irq/{irq}/effective_affinity_list"))?;
            (!cpu.is_empty()).then_some((irq, cpu))
        });
        let affinities: Vec<(&String, String)> = affinities.collect();
        if affinities.len() < QUEUE_IRQS_MIN {
            continue;
        }

        let used: BTreeSet<&String> = affinities.iter().map(|(_, cpu)| cpu).collect();
        let (current, grade) = match used.first() {
            Some(cpu) if used.len() == 1 => {
                (format!("all {} queues of {card} on CPU {cpu}", affinities.len()), Grade::Warning)
            }
            _ => (format!("{card}: on {} CPUs", used.len()), Grade::Good),
        };
        // The fix assigns the interrupts to the CPUs in rotation.
        let changes = affinities.iter().enumerate().map(|(index, (irq, _))| {
            Change::file(format!("/proc/irq/{irq}/smp_affinity_list"), index % cpus)
        });
        findings.push(SPREAD.finding(current, grade, changes.collect()));
    }
}
