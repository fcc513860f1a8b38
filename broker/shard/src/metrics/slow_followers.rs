//! Reports the followers that this node keeps out of its ISRs because they are slow.

use millrace_io::Mono;
use millrace_replication::BrokerId;
use millrace_status::Check;
use millrace_status::report::FindingReport;

use crate::metrics::counters::Counters;

/// A follower that is slow now.
#[derive(Clone, Copy, Debug)]
pub struct SlowStatus {
    pub id: BrokerId,
    pub since: Mono,
    /// When this status was published, which happens in every tick.
    pub checked_at: Mono,
    /// The longest time for which a record has waited for it since.
    pub delay_ms: u64,
}

impl SlowStatus {
    pub fn duration_ms(&self) -> u64 {
        self.checked_at.since(self.since) / 1_000_000
    }
}

/// Returns a finding for each slow follower.
pub(crate) fn findings(shards: &[&Counters]) -> Vec<FindingReport> {
    let followers = shards.first().map_or_default(|shard| shard.slow_followers.read());
    let finding = |follower: &SlowStatus| FindingReport {
        check: Check::SlowFollower.name().to_owned(),
        summary: format!(
            "a slow follower: broker {} has been slow for {} s, with delays of up to {} ms",
            follower.id,
            follower.duration_ms() / 1_000,
            follower.delay_ms
        ),
        partitions: Vec::new(),
    };
    followers.iter().map(finding).collect()
}
