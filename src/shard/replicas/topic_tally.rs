//! Publishes per-topic totals of this shard's logs for the admin port at each checkpoint interval.

use std::sync::Arc;

use millrace_io::Mono;

use crate::metrics::topics::TopicTally;
use crate::shard::context::Context;
use crate::shard::replicas::Replicas;

/// The latest totals, and when they were last known to be current.
#[derive(Debug, Default)]
pub(super) struct Tallied {
    tally: Arc<TopicTally>,
    at: Mono,
}

impl Replicas {
    /// Publishes the totals. An idle shard reuses the previous ones instead of visiting its logs.
    pub(crate) fn tally_topics(&mut self, cx: &Context, now: Mono) {
        let partitions = &self.partitions;
        let Tallied { tally, at } = &partitions.tallied;
        let is_same = !partitions.is_changed && tally.partitions == partitions.len();
        let tally = if is_same && tally.is_at_rest() {
            Arc::clone(tally)
        } else {
            let logs = partitions.iter().filter(|partition| partition.is_ready).map(|it| {
                let end = u64::try_from(it.log.log_end_offset().0).unwrap_or(0);
                (&it.topic, it.log.size_bytes(), end)
            });
            Arc::new(tally.next((*at, now), logs))
        };
        // If a reader holds the lock right now, the next call publishes the totals.
        cx.counters.topics.publish(Arc::clone(&tally));
        self.partitions.tallied = Tallied { tally, at: now };
    }
}
