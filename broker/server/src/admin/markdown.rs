//! Generates `docs/METRICS.md`. A test checks that the file is up to date.

#![cfg(test)]

use std::fmt::Write;

use super::errors::error_families;
use super::groups::group_families;
use super::metrics::{
    Family, broker_families, driver_families, latency_family, process_families, stage_family,
};
use super::overload::overload_families;
use super::percentiles::percentile_family;
use super::quotas::quota_families;
use super::resources::resource_families;
use super::slow_followers::slow_follower_families;

const HEAD: &str = "# Metrics and health

This file is generated from the code, and a test fails if it is out of date. To regenerate it, run
`BLESS=1 cargo test --workspace --lib metrics_md`.

The admin port is set by `--admin HOST:PORT` or `millrace.admin.listener`; the default is 127.0.0.1:9095.
If another process has the default port, the broker logs a warning and uses a free port. If a configured
address cannot be bound, the broker does not start. An empty value disables the port.

The port serves HTTP/1.1 GET and HEAD: one request per connection, and 5 seconds for each. Health checks
except `/failover` always get a response, and at most 16 other requests run at a time. Beyond 64 idle connections, the oldest is
closed. The port has no TLS. If `millrace.admin.password` is set, every path except the health checks needs that password,
by HTTP Basic authentication or as a bearer token. Without it, a node with authentication or ACLs serves other hosts
[only the health checks and the metrics](SECURITY.md#the-admin-port), with an empty label `user`. The port also checks the `Host` header.

| Path | Response |
|---|---|
| `/metrics` | Prometheus text format 0.0.4 |
| `/slowest` | JSON: the slowest requests of the current and the previous minute with their stages, at most 16 per shard and minute |
| `/page` | The [admin page](MONITORING.md#the-admin-page). Browsers also get it at `/` |
| `/cluster` | JSON: the nodes, the controller, the totals and the problems of the whole cluster |
| `/cluster/balancer` | JSON: the balancer's mode and plan |
| `/cluster/topics`, `/cluster/partitions`, `/cluster/replicas`, `/cluster/groups`, `/cluster/offsets`, `/cluster/members`, `/cluster/moves`, `/cluster/mirrors`, `/cluster/mirrored`, `/cluster/events`, `/cluster/settings`, `/cluster/checks` | JSON: [one page of a list](MONITORING.md#json-routes), for the whole cluster |
| `/shards` | JSON: each shard's connections, partitions, requests, bytes, CPU time and [busiest partitions](PLACEMENT.md#find-a-hot-shard) |
| `/topics` | JSON: the 20 busiest topics (then the largest), counting their replicas on this node; updated every 5 s |
| `/storage` | JSON: free space in each log directory, the host's page cache, and the bytes that the broker has read from and written to disk |
| `/host` | JSON: the findings of `millrace tune check` |
| `/healthz` | 200 while the process is running |
| `/readyz` | 200 once all shards serve clients; 503 before that, during shutdown, while the node is stalled or unreachable, and once a restore has replaced its cluster. A second line reports offline partitions |
| `/caughtup` | Like `/readyz`, but also 503 after a start until this node has rejoined its ISRs and the quorum. Use it as the readiness probe in Kubernetes |
| `/insync` | Like `/readyz`, but also 503 while any partition of the cluster is under-replicated or the quorum cannot lose a voter. Do not use it as a readiness probe |
| `/failover` | Like `/insync`, but also 503 unless the cluster [survives the loss of any one node](TROUBLESHOOTING.md#the-verdict-on-failover). It takes up to several seconds, and at most four such requests run at a time. `?ignore=CHECK,CHECK` disregards those checks |

Counters start at 0 when the process starts. Values are summed over the shards, except for maximums and timestamps.
";

const QUOTAS: &str = "
## Client quotas

These metrics show how much of its quota each entity used and how long it was throttled. They are up to one
second old. `type` is Kafka's quota type: Produce, Fetch, Request or ControllerMutation. As in Kafka's metrics,
`user` and `client_id` identify the entity that shares the quota, and a label that the quota does not use is empty.
Clients without a quota have no series. A shard tracks at most 1,000 entities. An entity that is idle for an hour
is removed, and its counters restart at 0.

To find throttled clients, use `rate(millrace_quota_throttle_seconds_total[5m]) > 0`. Divide that rate by the rate of
`millrace_quota_throttled_total` to get Kafka's `throttle-time`. Kafka's `byte-rate` is the rate of
`millrace_quota_bytes_total`.

";

/// Returns the contents of the file.
fn metrics_md() -> String {
    let mut out = HEAD.to_owned();
    table(&mut out, "Broker", &broker_families());
    table(&mut out, "Errors and rebalances", &error_families());
    table(&mut out, "Backpressure and memory", &overload_families());
    table(&mut out, "Slow followers", &slow_follower_families());

    out.push_str(
        "\n## Quorum, disks, certificates, shards and topics\n\nThe figures of topics are updated every 5 s, \
         for at most `millrace.topic.metrics.max` topics.\n\n",
    );
    with_labels(&mut out, &resource_families());

    out.push_str("\n## Latency\n\n");
    let Family { name, kind, help } = latency_family();
    let _ = writeln!(out, "`{name}` ({kind}, label `api`): {help}");
    out.push_str(
        "Its buckets are powers of two from 1 µs (`le=\"0.000001\"`) to about 67 s. The APIs are \
         those that this\nbroker handles, by Kafka's names.\n",
    );

    let Family { name, kind, help } = stage_family();
    let _ = writeln!(out, "\n`{name}` ({kind}, label `stage`): {help}");
    out.push_str(
        "The clock is read once per event loop iteration, so a stage that begins and ends in one \
         iteration counts as zero.\nA slow `queue` means that the connection was busy. A slow \
         `append` without a slow `sync`\npoints to the disk or the CPU. A slow `send` means that the \
         client does not read its responses.\n",
    );

    let Family { name, kind, help } = percentile_family();
    let _ = writeln!(out, "\n`{name}` ({kind}, labels `stage` and `percentile`): {help}");
    out.push_str(
        "They are rounded up by at most 1 µs or 3.2%, and cover \
         [a recent window](MONITORING.md#request-latency).\n",
    );

    out.push_str(
        "\n## Consumer groups\n\nThe shards that coordinate the groups compute these every \
         `millrace.group.metrics.interval.ms`, for the\nfirst `millrace.group.metrics.max` groups and \
         partitions by name.\n\n",
    );
    with_labels(&mut out, &group_families());

    out.push_str(QUOTAS);
    with_labels(&mut out, &quota_families());

    table(&mut out, "Driver", &driver_families());
    table(&mut out, "Process", &process_families());
    out
}

fn with_labels(out: &mut String, families: &[(Family, &str)]) {
    out.push_str("| name | type | labels | meaning |\n|---|---|---|---|\n");
    for (Family { name, kind, help }, labels) in families {
        let _ = writeln!(out, "| `{name}` | {kind} | {labels} | {help} |");
    }
}

fn table(out: &mut String, title: &str, families: &[Family]) {
    let _ = write!(out, "\n## {title}\n\n| name | type | meaning |\n|---|---|---|\n");
    for Family { name, kind, help } in families {
        let _ = writeln!(out, "| `{name}` | {kind} | {help} |");
    }
}

#[test]
fn metrics_md_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/METRICS.md");
    let expected = metrics_md();
    #[expect(clippy::disallowed_methods, reason = "the test regenerates its file on request")]
    if std::env::var("BLESS").is_ok() {
        std::fs::write(path, &expected).expect("docs/METRICS.md can be written");
    }

    let actual = std::fs::read_to_string(path).unwrap_or_default();
    assert!(actual == expected, "docs/METRICS.md is out of date; regenerate it with BLESS=1");
}
