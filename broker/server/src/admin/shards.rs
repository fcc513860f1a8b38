//! Renders `/shards`: the load of each shard, and the partitions that cause it.

use millrace_shard::metrics::traffic::{BUSIEST_MAX, sent_rates, traffic};
use serde_json::{Value, json};

use super::MetricSources;

/// Returns one entry for each shard that has started.
#[expect(clippy::cast_precision_loss, reason = "the CPU figures need few digits")]
pub(super) fn json(sources: &MetricSources) -> String {
    let view = sources.view();
    let sent = sent_rates(&sources.counters());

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
