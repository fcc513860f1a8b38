//! Tells the admin port what this shard's logs hold, by topic, whenever a checkpoint is due.

use std::sync::Arc;

use millrace_io::Mono;

use crate::metrics::topics::TopicTally;
use crate::shard::context::Context;
use crate::shard::replicas::Replicas;

/// The last tally, and when it was last known to be right.
#[derive(Debug, Default)]
pub(super) struct Tallied {
    tally: Arc<TopicTally>,
    at: Mono,
}

impl Replicas {
    /// A shard on which nothing happens walks no logs for it.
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
        // If somebody reads at this very moment, it is there the next time.
        cx.counters.topics.publish(Arc::clone(&tally));
        self.partitions.tallied = Tallied { tally, at: now };
    }
}
