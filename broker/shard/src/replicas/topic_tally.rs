//! Publishes the size and traffic of this shard's logs for the admin port at each checkpoint interval.

use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::Mono;
use millrace_status::report::ReplicaReport;

use crate::context::{Context, PartitionId, ReceivedByTopic};
use crate::metrics::outlook::GrowthRates;
use crate::metrics::storage::Savings;
use crate::metrics::topics::{TopicTally, find_replica};
use crate::replicas::partitions::tiering::Tiering;
use crate::replicas::partitions::{Partition, Partitions};
use crate::replicas::sizes::{scale, stored_bytes};

/// An idle shard visits its logs this often, because deleting a tiered segment changes only a size.
const REFRESH_NS: u64 = 60_000_000_000;

/// The growth of a log is averaged over one to two times this long.
const GROWTH_WINDOW_MS: u64 = 3_600_000;

/// The end offsets of a log at the start of the previous window and of the current one.
#[derive(Clone, Copy, Debug)]
pub(super) struct GrowthMarks([(Mono, i64); 2]);

impl Partition {
    /// Returns the original bytes per hour by which the partition has recently grown.
    fn measure_growth(&self, cx: &Context) -> u64 {
        let log = &self.log;
        let now = cx.now.mono;
        let end = log.log_end_offset().0;
        // A replica that catches up grows faster than its partition. Leaving the ISR clears its marks.
        if self.is_outside_isr(cx) {
            return 0;
        }

        let previous = self.growth_marks.get();
        let GrowthMarks([mut older, mut newer]) = previous.unwrap_or(GrowthMarks([(now, end); 2]));
        if newer.0.plus_ms(GROWTH_WINDOW_MS) <= now {
            older = std::mem::replace(&mut newer, (now, end));
        }
        self.growth_marks.set(Some(GrowthMarks([older, newer])));

        let (since, earlier_end) = older;
        let records = u64::try_from(end - earlier_end).unwrap_or(0);
        let bytes = scale(log.retained_bytes(), records, end.abs_diff(log.local_start_offset().0));
        if records == 0 { 0 } else { scale(bytes, 3_600_000, now.since(since) / 1_000_000) }
    }
}

/// The latest tally, and when it was last known to be current.
#[derive(Debug, Default)]
pub(super) struct Tallied {
    tally: Arc<TopicTally>,
    savings: Arc<Savings>,
    growth: Arc<GrowthRates>,
    at: Mono,
    /// The number of partitions that the shard had then.
    partitions: usize,
    /// The bytes that they had in the object store.
    tier_bytes: u64,
    /// Whether a checkpoint has seen changes since then.
    is_outdated: bool,
}

impl Tallied {
    pub(super) const fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Publishes the tally. An idle shard reuses the previous one instead of visiting its logs.
    pub(super) fn publish(
        &mut self,
        cx: &mut Context,
        partitions: &Partitions,
        tiering: Option<&Tiering>,
    ) {
        cx.new_producer_ids.publish(cx.now.mono, &cx.counters.new_producer_ids);

        let sent = cx.sent.take();
        let received = cx.received.take();
        let tier_bytes = cx.counters.tier_bytes.get();
        let is_refresh_due = self.at.0 / REFRESH_NS != cx.now.mono.0 / REFRESH_NS;
        let is_changed = partitions.is_changed()
            || self.is_outdated
            || self.tier_bytes != tier_bytes
            || self.partitions != partitions.len()
            || is_refresh_due;
        let has_clients = !sent.is_empty() || !received.is_empty();
        if is_changed || self.tally.has_traffic || has_clients {
            let (tally, savings) = self.next_tally(cx, partitions, tiering, &sent, received);
            self.tally = Arc::new(tally);
            self.savings = Arc::new(savings);

            let ready = partitions.iter().filter(|partition| partition.is_ready());
            let rates = ready.map(|partition| (partition.id, partition.measure_growth(cx)));
            self.growth = Arc::new(rates.filter(|(_, rate)| *rate > 0).collect_tree());
        }

        // If a reader holds the lock right now, the next call publishes the tally.
        cx.counters.topics.publish(Arc::clone(&self.tally));
        cx.counters.savings.publish(Arc::clone(&self.savings));
        cx.counters.growth.publish(Arc::clone(&self.growth));
        self.at = cx.now.mono;
        self.partitions = partitions.len();
        self.tier_bytes = tier_bytes;
        self.is_outdated = false;
    }

    /// Measures the logs, with their rates since the last tally. `sent` has the bytes that
    /// consumers were sent in that time, and `received` what producers sent.
    fn next_tally(
        &self,
        cx: &Context,
        partitions: &Partitions,
        tiering: Option<&Tiering>,
        sent: &[(PartitionId, u64)],
        received: ReceivedByTopic,
    ) -> (TopicTally, Savings) {
        let last = &self.tally;
        let ms = (cx.now.mono.since(self.at) / 1_000_000).max(1);
        let per_second = |count: u64| count.saturating_mul(1000).div_ceil(ms);
        let rate = |count: u64| i64::try_from(per_second(count)).unwrap_or(i64::MAX);

        // A total lasts as long as its topic, so that it does not fall when a replica moves away.
        let kept = last.topics.iter().filter(|(id, _)| cx.image.topic_by_id(**id).is_some());
        let kept = kept.map(|(id, share)| (*id, share.carried_over()));
        let mut next = TopicTally { topics: kept.collect_tree(), has_traffic: !sent.is_empty() };

        let mut savings = Savings::new();
        let mut producer_ids = 0;
        for partition in partitions.iter().filter(|partition| partition.is_ready()) {
            let PartitionId { topic, index } = partition.id;
            let log = &partition.log;
            let end = log.log_end_offset().0;
            let bytes_in = partition.bytes_in.take();
            // The offsets that a log had when it was opened are not new records.
            let previous =
                last.topics.get(&topic).and_then(|share| find_replica(&share.replicas, index));
            let records = previous.map_or(0, |replica| (end - replica.log_end).max(0) as u64);
            next.has_traffic |= records > 0 || bytes_in > 0;
            producer_ids += log.producers().len() as u64;

            let size = stored_bytes(cx, log);
            let saved = log.size_bytes().saturating_sub(size);
            if saved > 0 {
                savings.insert(partition.id, saved);
            }

            let tiered =
                tiering.and_then(|tiering| tiering.size(partition.id, log)).unwrap_or_default();
            let share = next.topics.entry(topic).or_default();
            share.bytes_in += bytes_in;
            share.batches_in += partition.batches_in.take();
            share.replicas.push(ReplicaReport {
                index,
                size: size as i64,
                log_start: log.log_start_offset().0,
                high_watermark: log.high_watermark().0,
                log_end: end,
                records_rate: rate(records),
                bytes_in_rate: rate(bytes_in),
                bytes_out_rate: 0,
                log_dir_index: partition.log_dir as i64,
                tiered_size: tiered.stored as i64,
                offloaded_size: tiered.offloaded as i64,
            });
        }
        cx.counters.producer_ids.set(producer_ids);

        for (id, bytes) in sent {
            let share = next.topics.entry(id.topic).or_default();
            share.bytes_out += bytes;
            share.sent.push((id.index, rate(*bytes)));
        }

        for (id, (volume, senders)) in received {
            let share = next.topics.entry(id).or_default();
            share.received += volume;
            share.rates.received_bytes = per_second(volume.bytes);
            share.senders = senders;
            next.has_traffic = true;
        }

        // The rates of partitions are rounded up, so their sum would overstate a quiet topic.
        for (id, share) in &mut next.topics {
            let (batches, bytes) =
                last.topics.get(id).map_or((0, 0), |last| (last.batches_in, last.bytes_in));
            share.rates.stored_batches = per_second(share.batches_in.saturating_sub(batches));
            share.rates.stored_bytes = per_second(share.bytes_in.saturating_sub(bytes));
        }
        (next, savings)
    }
}
