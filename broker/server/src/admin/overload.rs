//! The metrics of backpressure and of the memory budgets.

use millrace_shard::metrics::backpressure::Resource;

use super::MetricSources;
use super::exposition::Exposition;
use super::metrics::{COUNTER, Family, GAUGE};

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

pub(super) fn write(out: &mut Exposition, sources: &MetricSources) {
    let [backpressure, limit, sizes, reserved] = overload_families();

    out.begin(&backpressure);
    let shards = sources.counters();
    for resource in Resource::ALL {
        let sum: u64 = shards.iter().map(|shard| shard.backpressure[resource as usize].get()).sum();
        out.sample(&[("resource", resource.name())], sum);
    }

    // Only unit tests have no setup.
    let Some(memory) = sources.setup.as_ref().map(|setup| &setup.shared.memory) else { return };
    out.scalar(&limit, memory.limit_bytes);

    out.begin(&sizes);
    for (name, budget) in memory.budgets() {
        out.sample(&[("budget", name)], budget.limit());
    }

    out.begin(&reserved);
    for (name, budget) in memory.budgets() {
        out.sample(&[("budget", name)], budget.used());
    }
}
