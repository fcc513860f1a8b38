//! Counts and logs that a resource is slowing clients down.

use millrace_io::Mono;
use millrace_logging::target;
use tracing::warn;

use crate::context::Context;
use crate::metrics::backpressure::Resource;

/// A shard logs each resource at most once in this time, in ms.
const LOG_INTERVAL_MS: u64 = 60_000;

/// The recent shortages of one shard.
#[derive(Debug, Default)]
pub(crate) struct Backpressure {
    /// The earliest time at which each resource is logged again.
    next_lines: [Mono; Resource::ALL.len()],
}

impl Context {
    /// Records that a write waits for a disk with this rate.
    pub(crate) fn on_disk_saturated(&mut self, bytes_per_second: u64) {
        self.setup.shared.limits.requests.on_disk_saturated(self.now.mono, bytes_per_second);
        self.report_backpressure(Resource::Disk);
    }

    /// Returns the bytes per second of a disk for which this node's writes are waiting.
    #[inline]
    pub(crate) fn saturated_disk_rate(&self) -> Option<u64> {
        self.setup.shared.limits.requests.saturated_disk_rate(self.now.mono)
    }

    /// Records that a client was delayed or refused for lack of `resource`.
    #[cold]
    pub(crate) fn report_backpressure(&mut self, resource: Resource) {
        self.counters.backpressure[resource as usize].add(1);

        let next_line = &mut self.backpressure.next_lines[resource as usize];
        if self.now.mono >= *next_line {
            *next_line = self.now.mono.plus_ms(LOG_INTERVAL_MS);
            warn!(
                target: target::NETWORK,
                resource = resource.name(),
                "applying backpressure: {}",
                resource.shortage()
            );
        }
    }
}
