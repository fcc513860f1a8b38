//! All test cases, organized in groups. Each group has one file in the corpus.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

mod admin;
mod compaction;
mod configs;
mod consumers;
mod discovery;
mod fetch;
mod grid;
mod groups;
mod mutations;
mod offsets;
mod produce;
mod quotas;
mod resources;
mod share_groups;
mod shares;
mod states;
mod streams_groups;
mod topics;
mod transactions;

use serde_json::{Value, json};

use crate::script::Script;

/// A topic ID that no topic has.
const UNKNOWN_ID: &str = "00112233445566778899aabbccddeeff";
const ZERO_ID: &str = "00000000000000000000000000000000";

// These are the types of configuration resources.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
const BROKER_LOGGER: i8 = 8;
const CLIENT_METRICS: i8 = 16;
const GROUP: i8 = 32;

// These are the operations of IncrementalAlterConfigs.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// Returns all cases in the order in which they run.
pub fn all() -> Vec<Script> {
    let mut scripts = Vec::new();
    discovery::cases(&mut scripts);
    topics::cases(&mut scripts);
    produce::cases(&mut scripts);
    fetch::cases(&mut scripts);
    offsets::cases(&mut scripts);
    configs::cases(&mut scripts);
    groups::cases(&mut scripts);
    consumers::cases(&mut scripts);
    share_groups::cases(&mut scripts);
    streams_groups::cases(&mut scripts);
    admin::cases(&mut scripts);
    quotas::cases(&mut scripts);
    mutations::cases(&mut scripts);
    resources::cases(&mut scripts);
    grid::cases(&mut scripts);
    states::cases(&mut scripts);
    compaction::cases(&mut scripts);
    transactions::cases(&mut scripts);
    shares::cases(&mut scripts);
    scripts
}

/// Describes a batch of records with these values and no keys.
fn batch(values: &[&str]) -> Value {
    let records: Vec<Value> = values.iter().map(|value| json!([null, value])).collect();
    json!({ "records": records })
}

/// Returns `object` with the fields of `overrides` added or replaced.
fn with(mut object: Value, overrides: &Value) -> Value {
    if let (Value::Object(base), Value::Object(overrides)) = (&mut object, overrides) {
        for (name, value) in overrides {
            base.insert(name.clone(), value.clone());
        }
    }
    object
}

/// Builds one entry of an IncrementalAlterConfigs request.
fn config_change(name: &str, operation: i8, value: Value) -> Value {
    json!({ "Name": name, "ConfigOperation": operation, "Value": value })
}

/// Builds a Produce request for one partition of the topic `%T-a`. From version 13 on, the topic is
/// identified by the ID that was captured as `$a`.
fn produce(version: i16, partition: i32, acks: i16, records: &Value) -> Value {
    let data = json!([{ "Index": partition, "Records": records }]);
    let topic = if version >= 13 {
        json!({ "TopicId": "$a", "PartitionData": data })
    } else {
        json!({ "Name": "%T-a", "PartitionData": data })
    };
    json!({ "Acks": acks, "TimeoutMs": 30_000, "TopicData": [topic] })
}

/// Builds a Fetch request for one partition of `%T-a`. `overrides` adds fields to the partition.
fn fetch(version: i16, partition: i32, offset: i64, overrides: &Value) -> Value {
    let partition = with(fetch_partition(partition, offset), overrides);
    fetch_request(version, &json!([fetch_topic(version, &json!([partition]))]))
}

fn fetch_partition(partition: i32, offset: i64) -> Value {
    json!({ "Partition": partition, "FetchOffset": offset, "PartitionMaxBytes": 1 << 20 })
}

/// Builds the entry of the topic `%T-a` in a Fetch request.
fn fetch_topic(version: i16, partitions: &Value) -> Value {
    if version >= 13 {
        json!({ "TopicId": "$a", "Partitions": partitions })
    } else {
        json!({ "Topic": "%T-a", "Partitions": partitions })
    }
}

/// Builds a Fetch request that does not wait for records.
fn fetch_request(version: i16, topics: &Value) -> Value {
    let mut body = json!({
        "MaxWaitMs": 0, "MinBytes": 0, "MaxBytes": 1 << 20, "IsolationLevel": 0, "Topics": topics,
    });
    if version < 15 {
        body["ReplicaId"] = json!(-1);
    }
    body
}
