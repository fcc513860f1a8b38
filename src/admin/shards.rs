//! Renders `/shards`: the load of each shard, and the partitions that cause it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use millrace_wire::Uuid;
use serde_json::{Value, json};

use super::MetricSources;
use crate::metrics::topics::TopicTally;

/// The most partitions that are listed for one shard.
const BUSIEST_MAX: usize = 5;

/// The bytes per second that consumers get, by topic id and partition index.
type SentRates = BTreeMap<(Uuid, i32), i64>;

/// The traffic of a partition's clients, in bytes per second.
struct Traffic {
    topic: Uuid,
    index: i32,
    bytes_in: i64,
    bytes_out: i64,
}

/// Returns one entry for each shard that has started.
#[expect(clippy::cast_precision_loss, reason = "the CPU figures need few digits")]
pub(super) fn json(sources: &MetricSources) -> String {
    let view = sources.view();
    let sent = sent_rates(sources);

    let rows = sources.numbered_counters().map(|(number, shard)| {
        let tally = shard.topics.read();
        let traffic = traffic(&tally, &sent);
        let busiest = traffic.iter().filter_map(|partition| {
            Some(json!({
                "topic": &*view.image.topic_by_id(partition.topic)?.name,
                "partition": partition.index,
                "bytes_in_per_second": partition.bytes_in,
                "bytes_out_per_second": partition.bytes_out,
            }))
        });

        json!({
            "shard": number,
            "connections": shard.connections.get(),
            "partitions": shard.partitions.get(),
            "requests": shard.requests.get(),
            "bytes_in": shard.bytes_in.get(),
            "bytes_out": shard.bytes_out.get(),
            "cpu_seconds": shard.cpu_ns.get() as f64 / 1e9,
            "cpu_ratio": shard.cpu_permille.get() as f64 / 1e3,
            "log_bytes": tally.log_bytes(),
            "bytes_in_per_second": traffic.iter().map(|partition| partition.bytes_in).sum::<i64>(),
            "bytes_out_per_second": traffic.iter().map(|partition| partition.bytes_out).sum::<i64>(),
            "busiest_partitions": busiest.take(BUSIEST_MAX).collect::<Value>(),
        })
    });
    format!("{}\n", rows.collect::<Value>())
}

/// Sums the rates over all shards, because a response is counted on its connection's shard.
fn sent_rates(sources: &MetricSources) -> SentRates {
    let mut rates = SentRates::new();
    for shard in sources.counters() {
        for (topic, share) in &shard.topics.read().topics {
            for (index, rate) in &share.sent {
                *rates.entry((*topic, *index)).or_default() += rate;
            }
        }
    }
    rates
}

/// Returns a shard's partitions that have traffic, with the busiest first.
fn traffic(tally: &TopicTally, sent: &SentRates) -> Vec<Traffic> {
    let all = tally.topics.iter().flat_map(|(&topic, share)| {
        share.replicas.iter().map(move |replica| Traffic {
            topic,
            index: replica.index,
            bytes_in: replica.bytes_in_rate,
            bytes_out: sent.get(&(topic, replica.index)).copied().unwrap_or(0),
        })
    });

    let total = |partition: &Traffic| partition.bytes_in + partition.bytes_out;
    let mut busy: Vec<Traffic> = all.filter(|partition| total(partition) > 0).collect();
    busy.sort_by_key(|partition| Reverse(total(partition)));
    busy
}
