//! Cases that produce the same keyed records to both brokers, force compaction, and compare the
//! fetched batches.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::{BROKER, DELETE, SET, config_change, fetch, produce, with};
use crate::script::Script;

/// The ListOffsets timestamps that select the start and the end of a log.
const EARLIEST: i64 = -2;
const LATEST: i64 = -1;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    scripts.push(latest_values());
    scripts.push(tombstones());
    scripts.push(old_tombstones());
}

/// The timestamp of all records. It is in the future, so that no producer expires.
const FUTURE_TIMESTAMP: i64 = 4_000_000_000_000;
/// The value of `log.cleaner.backoff.ms` during these cases.
const BACKOFF_MS: &str = "50";

fn alter_backoff(script: Script, operation: i8, value: Value) -> Script {
    let change = config_change("log.cleaner.backoff.ms", operation, value);
    let resource = json!({ "ResourceType": BROKER, "ResourceName": "", "Configs": [change] });
    script.setup("IncrementalAlterConfigs", 1, json!({ "Resources": [resource] }))
}

/// Removes the cluster-wide setting that [`compacted`] added.
fn restore_cleaner_backoff(script: Script) -> Script {
    alter_backoff(script, DELETE, Value::Null)
}

/// Creates a topic whose segments roll quickly and are compacted as soon as possible.
fn compacted(name: &str, overrides: &[(&str, &str)]) -> Script {
    let mut configs = vec![
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "0"),
        ("segment.ms", "200"),
        ("min.compaction.lag.ms", "0"),
        ("message.timestamp.after.max.ms", "9223372036854775807"),
    ];
    configs.extend(overrides);
    alter_backoff(Script::new(name), SET, json!(BACKOFF_MS)).topic("a", 1, &configs)
}

/// Produces a batch of keys and values. A value of `None` is a tombstone.
fn put(script: Script, records: &[(&str, Option<&str>)], overrides: &Value) -> Script {
    let records: Vec<Value> = records.iter().map(|(key, value)| json!([key, value])).collect();
    let batch = with(json!({ "records": records, "base_timestamp": FUTURE_TIMESTAMP }), overrides);
    script.setup("Produce", 9, produce(9, 0, -1, &json!([batch])))
}

/// Rolls the segment by producing a batch that is `round` × 1,000 seconds later. That batch stays
/// in the active segment, which is never compacted.
fn roll(script: Script, round: i64) -> Script {
    let later = json!({ "base_timestamp": FUTURE_TIMESTAMP + round * 1_000_000 });
    put(script, &[("active", Some(&round.to_string()))], &later)
}

fn latest_values() -> Script {
    let mut script = compacted("compaction/latest-values", &[]);
    let none = json!({});
    script = put(script, &[("a", Some("1")), ("b", Some("1")), ("c", Some("1"))], &none);
    script = put(script, &[("a", Some("2"))], &none);
    script = put(script, &[("d", Some("1")), ("a", Some("3")), ("d", Some("2"))], &none);
    // A producer's last batch stays, if only as a header.
    let producer = json!({ "producer_id": 950_000, "producer_epoch": 0, "base_sequence": 0 });
    script = put(script, &[("e", Some("1")), ("f", Some("1"))], &producer);
    script = put(script, &[("e", Some("2")), ("f", Some("2")), ("b", Some("2"))], &none);
    script = roll(script, 1);

    let first_base_offset = "/Responses/0/Partitions/0/Records/0/base_offset";
    let first_record_count = "/Responses/0/Partitions/0/Records/0/count";
    // Compaction is complete when only `c` is left of the first batch.
    script = script.until("Fetch", 12, fetch(12, 0, 0, &json!({})), first_record_count, json!(1));
    script = script.call("Fetch", 12, fetch(12, 0, 0, &json!({})));
    for offset in [1, 3, 4, 6, 8, 11, 12] {
        script = script.call("Fetch", 12, fetch(12, 0, offset, &json!({})));
    }
    script = script.call("ListOffsets", 7, list_offsets(EARLIEST)).call(
        "ListOffsets",
        7,
        list_offsets(LATEST),
    );

    // A second compaction runs over the result of the first.
    script = put(script, &[("c", Some("2")), ("g", Some("1"))], &none);
    script = roll(script, 2);
    script = script.until("Fetch", 12, fetch(12, 0, 0, &json!({})), first_base_offset, json!(4));
    script = script.call("Fetch", 12, fetch(12, 0, 0, &json!({})));

    restore_cleaner_backoff(script)
}

fn tombstones() -> Script {
    let mut script = compacted("compaction/tombstones", &[("delete.retention.ms", "3600000")]);
    let none = json!({});
    script = put(script, &[("a", Some("1")), ("b", Some("1"))], &none);
    script = put(script, &[("a", None), ("c", Some("1"))], &none);
    script = roll(script, 1);

    // Compaction sets the delete horizon bit, 64, on the batch with the tombstone.
    let attributes = "/Responses/0/Partitions/0/Records/1/attributes";
    script = script.until("Fetch", 12, fetch(12, 0, 0, &json!({})), attributes, json!(64));
    script = script.call("Fetch", 12, fetch(12, 0, 0, &json!({})));

    restore_cleaner_backoff(script)
}

/// A tombstone that expires in the compaction that first sees it is removed by the next one.
fn old_tombstones() -> Script {
    let mut script = compacted("compaction/old-tombstones", &[("delete.retention.ms", "0")]);
    let none = json!({});
    script = put(script, &[("a", Some("1"))], &none);
    script = put(script, &[("a", None)], &none);
    script = roll(script, 1);

    // The first compaction sets the delete horizon bit, 64, and the second removes the batch.
    let first_batch_field = |name: &str| format!("/Responses/0/Partitions/0/Records/0/{name}");
    let fetch_all = fetch(12, 0, 0, &json!({}));
    script =
        script.until("Fetch", 12, fetch_all.clone(), &first_batch_field("attributes"), json!(64));
    script = script.call("Fetch", 12, fetch_all.clone());

    script = put(script, &[("b", Some("1"))], &none);
    script = roll(script, 2);
    script =
        script.until("Fetch", 12, fetch_all.clone(), &first_batch_field("base_offset"), json!(2));
    script = script.call("Fetch", 12, fetch_all);

    restore_cleaner_backoff(script)
}

fn list_offsets(timestamp: i64) -> Value {
    json!({ "ReplicaId": -1, "Topics": [{ "Name": "%T-a", "Partitions": [
        { "PartitionIndex": 0, "Timestamp": timestamp }] }] })
}
