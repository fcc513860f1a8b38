//! Ranks the partitions of a shard by their traffic.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use millrace_collections::SharedSort as _;
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::counters::Counters;
use crate::metrics::topics::TopicTally;

/// The most partitions that are listed for one shard.
pub const BUSIEST_MAX: usize = 5;

/// The bytes per second that consumers get, by topic id and partition index.
pub(crate) type SentRates = BTreeMap<PartitionId, i64>;

/// The traffic of a partition's clients, in bytes per second.
pub struct Traffic {
    /// The id of the topic.
    pub topic: Uuid,
    /// The index of the partition.
    pub index: i32,
    /// The rate from producers.
    pub bytes_in: i64,
    /// The rate to consumers.
    pub bytes_out: i64,
    /// The records appended per second, which is all that a follower counts.
    records: i64,
}

/// Sums the rates over all shards, because a response is counted on its connection's shard.
pub fn sent_rates(shards: &[&Counters]) -> SentRates {
    let mut rates = SentRates::new();
    for shard in shards {
        for (topic, share) in &shard.topics.read().topics {
            for (index, rate) in &share.sent {
                *rates.entry(PartitionId::new(*topic, *index)).or_default() += rate;
            }
        }
    }
    rates
}

/// Returns a shard's partitions that have traffic, with the busiest first.
pub fn traffic(tally: &TopicTally, sent: &SentRates) -> Vec<Traffic> {
    let all = tally.topics.iter().flat_map(|(&topic, share)| {
        share.replicas.iter().map(move |replica| Traffic {
            topic,
            index: replica.index,
            bytes_in: replica.bytes_in_rate,
            records: replica.records_rate,
            bytes_out: sent.get(&PartitionId::new(topic, replica.index)).copied().unwrap_or(0),
        })
    });

    let total = |partition: &Traffic| (partition.bytes_in + partition.bytes_out, partition.records);
    let mut busy: Vec<Traffic> = all.filter(|partition| total(partition) > (0, 0)).collect();
    busy.sort_shared_by_key(|partition| Reverse(total(partition)));
    busy
}
