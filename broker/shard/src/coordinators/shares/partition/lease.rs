//! Limits how long a leader delivers records without hearing from the share coordinator.
//!
//! A new leader fences its predecessor by reading the state. A successful read or write therefore
//! proves that no successor had confirmed an acknowledgement when that request began.

use millrace_io::Mono;

use crate::context::{Context, PartitionId};

#[derive(Debug, Default)]
pub(super) struct Lease {
    end: Mono,
    /// The end that the state request in flight earns if it succeeds.
    requested_end: Mono,
}

impl Lease {
    pub(super) fn on_request(&mut self, now: Mono, duration_ms: u64) {
        self.requested_end = now.plus_ms(duration_ms);
    }

    pub(super) const fn on_success(&mut self) {
        self.end = self.requested_end;
    }

    /// Returns the latest arrival time of a fetch that may get records. Checking a fetch by its
    /// arrival lets it complete even if every write takes longer than the lease.
    pub(super) fn end(&self, cx: &Context, id: PartitionId) -> Mono {
        let has_other_replicas = || {
            let partition =
                cx.image.topic_by_id(id.topic).and_then(|topic| topic.partition(id.index));
            partition.is_none_or(|partition| partition.replicas.len() > 1)
        };
        // A partition without other replicas has no successor, so its lease never expires.
        if self.end < cx.now.mono && has_other_replicas() { self.end } else { cx.now.mono }
    }
}
