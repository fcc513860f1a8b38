//! Finds the node's memory limit at startup.

use millrace_config::{Loaded, View, setting};
use millrace_host::Host;
use millrace_logging::target;
use millrace_shard::settings::tier;
use millrace_shard::shared::memory::Memory;
use tracing::{info, warn};

/// The limit that is assumed if `/proc` cannot be read.
const LIMIT_BYTES_FALLBACK: usize = 4 << 30;
/// The maximum of `net.ipv4.tcp_rmem` that is assumed if it cannot be read.
const AUTOTUNED_BYTES_FALLBACK: usize = 6 << 20;

/// Creates the memory budgets from the settings and the limit of the container.
pub(super) fn budgets(loaded: &Loaded, shards: u16) -> Memory {
    let view = View::of(&loaded.statics);
    let configured = |name| usize::try_from(view.number(name)).ok().filter(|bytes| *bytes > 0);

    let available = Host::here().usable_memory().and_then(|bytes| usize::try_from(bytes).ok());
    let limits = configured(setting!("millrace.memory.bytes")).into_iter().chain(available);
    let limit_bytes = limits.min().unwrap_or(LIMIT_BYTES_FALLBACK);
    info!(target: target::SERVER, "buffers are sized for {} MiB of memory", limit_bytes >> 20);

    let mut request_bytes = configured(setting!("queued.max.request.bytes"));
    if request_bytes > Some(limit_bytes / 4) {
        request_bytes = Some(limit_bytes / 4);
        warn!(
            target: target::SERVER,
            "queued.max.request.bytes is lowered to {}, a quarter of the memory",
            limit_bytes / 4
        );
    }

    let is_autotuned = !loaded.statics.differs_from_default("socket.receive.buffer.bytes")
        || loaded.config.connections.receive_buffer_bytes.is_none();
    let mut memory = Memory {
        autotuned_receive_bytes: is_autotuned.then(autotuned_receive_bytes),
        ..Memory::new(limit_bytes, request_bytes, shards)
    };

    if request_bytes.is_none() && tier::settings(&view, shards, &memory).is_none() {
        memory.reassign_tier_parts();
    }
    memory
}

fn autotuned_receive_bytes() -> usize {
    let sizes = Host::here().numbers("/proc/sys/net/ipv4/tcp_rmem");
    // The file has the minimum, the default and the maximum.
    let largest = sizes.get(2).and_then(|bytes| usize::try_from(*bytes).ok());
    largest.unwrap_or(AUTOTUNED_BYTES_FALLBACK)
}
