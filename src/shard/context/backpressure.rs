//! Counts and logs that a resource is slowing clients down.

use millrace_io::Mono;
use tracing::warn;

use crate::logging::target;
use crate::metrics::backpressure::Resource;
use crate::shard::context::Context;

/// A shard logs each resource at most once in this time, in ms.
const LOG_INTERVAL_MS: u64 = 60_000;

/// The earliest time at which each resource is logged again.
#[derive(Debug, Default)]
pub(crate) struct BackpressureLog([Mono; Resource::ALL.len()]);

impl Context {
    /// Records that a client was delayed or refused for lack of `resource`.
    #[cold]
    pub(crate) fn report_backpressure(&mut self, resource: Resource) {
        self.counters.backpressure[resource as usize].add(1);

        let next_line = &mut self.backpressure_log.0[resource as usize];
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
