//! The metrics of backpressure and of the memory budgets.

use std::fmt::Write;

use super::MetricSources;
use super::metrics::{COUNTER, Family, GAUGE, write_header};
use crate::metrics::backpressure::Resource;

/// Returns the families in the order in which [`write()`] renders them.
pub(super) fn overload_families() -> [Family; 4] {
    [
        Family::new(
            "millrace_backpressure_total",
            COUNTER,
            "Times that a client was slowed down, by the `resource` that was short.",
        ),
        Family::new(
            "millrace_memory_limit_bytes",
            GAUGE,
            "The memory for which the node has sized its buffers.",
        ),
        Family::new("millrace_memory_budget_bytes", GAUGE, "The size of each `budget`."),
        Family::new("millrace_memory_reserved_bytes", GAUGE, "The part of each `budget` in use."),
    ]
}

pub(super) fn write(out: &mut String, sources: &MetricSources) {
    let [backpressure, limit, sizes, reserved] = overload_families();

    write_header(out, &backpressure);
    let shards = sources.counters();
    for resource in Resource::ALL {
        let sum: u64 = shards.iter().map(|shard| shard.backpressure[resource as usize].get()).sum();
        let _ = writeln!(out, "{}{{resource=\"{}\"}} {sum}", backpressure.name, resource.name());
    }

    // Only unit tests have no setup.
    let Some(memory) = sources.setup.as_ref().map(|setup| &setup.shared.memory) else { return };
    write_header(out, &limit);
    let _ = writeln!(out, "{} {}", limit.name, memory.limit_bytes);

    write_header(out, &sizes);
    for (name, budget) in memory.budgets() {
        let _ = writeln!(out, "{}{{budget=\"{name}\"}} {}", sizes.name, budget.limit());
    }

    write_header(out, &reserved);
    for (name, budget) in memory.budgets() {
        let _ = writeln!(out, "{}{{budget=\"{name}\"}} {}", reserved.name, budget.used());
    }
}
