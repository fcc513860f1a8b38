//! Renders `/slowest`: the slowest requests of all shards, as JSON.

use millrace_collections::SharedSort as _;
use millrace_io::Mono;
use millrace_shard::metrics::slowest::SlowRequest;
use millrace_text::escapes::printable_json;

use super::MetricSources;

/// Renders the requests that the shards have kept, slowest first.
pub(super) fn json(sources: &MetricSources, now: Mono) -> String {
    let shards = sources.shards.iter().filter_map(|shard| shard.get());
    let mut requests: Vec<SlowRequest> = shards.flat_map(|shard| shard.slowest.all(now)).collect();
    requests.sort_shared_by_key(|request| std::cmp::Reverse(request.total_ns()));

    let lines = requests.iter().map(|request| {
        let object = serde_json::json!({
            "api": request.api.name(),
            "client_id": request.client_id,
            "connection": request.peer.to_string(),
            "total_us": request.total_ns() / 1_000,
            "queue_us": request.queue_ns / 1_000,
            "work_us": request.work_ns / 1_000,
            "park_us": request.park_ns / 1_000,
            "ended_mono_ms": request.ended.0 / 1_000_000,
        });
        format!("\n{}", printable_json(object.to_string()))
    });
    format!("[{}\n]\n", lines.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use millrace_net::ApiKey;
    use millrace_shard::metrics::counters::Counters;

    use super::*;

    #[test]
    fn the_slowest_of_all_shards_come_first_and_names_are_escaped() {
        let shard = |work_ns, name: &str| {
            let counters = Counters::default();
            counters.slowest.record(SlowRequest {
                api: ApiKey::Fetch,
                client_id: name.to_owned(),
                peer: ([127, 0, 0, 1], 5).into(),
                ended: Mono(9_000_000),
                queue_ns: 1_000,
                work_ns,
                park_ns: 3_000,
            });
            Arc::new(OnceLock::from(Arc::new(counters)))
        };
        let sources = MetricSources {
            shards: vec![shard(2_000_000, "a"), shard(7_000_000, "\"\n"), Arc::default()],
            ..MetricSources::default()
        };

        assert_eq!(
            json(&sources, Mono(0)),
            "[\n{\"api\":\"Fetch\",\"client_id\":\"\\\"\\n\",\"connection\":\"127.0.0.1:5\",\
             \"total_us\":7001,\"queue_us\":1,\"work_us\":7000,\"park_us\":3,\"ended_mono_ms\":9},\
             \n{\"api\":\"Fetch\",\"client_id\":\"a\",\"connection\":\"127.0.0.1:5\",\
             \"total_us\":2001,\"queue_us\":1,\"work_us\":2000,\"park_us\":3,\"ended_mono_ms\":9}\n]\n"
        );
        assert_eq!(json(&MetricSources::default(), Mono(0)), "[\n]\n");
    }
}
