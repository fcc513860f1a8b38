//! Fetch: versions, offsets, limits, epochs, ids, sessions.
//!
//! `filled` writes five batches of one record to partition 0, and none to partition 1.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::{
    UNKNOWN_ID, ZERO_ID, batch, fetch, fetch_partition, fetch_request, fetch_topic, produce, with,
};
use crate::script::Script;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    versions(scripts);
    epochs(scripts);
    limits(scripts);
    sessions(scripts);
    session_errors(scripts);
    names_and_ids(scripts);
    odd_fields(scripts);
}

/// Creates a topic with five one-record batches in partition 0 and none in partition 1.
fn filled(name: String) -> Script {
    let mut script = Script::new(name).topic("a", 2, &[]);
    for value in ["one", "two", "three", "four", "five"] {
        script = script.setup("Produce", 9, produce(9, 0, 1, &json!([batch(&[value])])));
    }
    script
}

/// Covers valid and invalid offsets, partitions and topics in every version. The topic has two
/// partitions, and the first ends at offset 5.
fn versions(scripts: &mut Vec<Script>) {
    for version in 4..=18 {
        let fetch_from = |offset: i64| fetch(version, 0, offset, &json!({}));
        let mut committed = fetch_from(0);
        committed["IsolationLevel"] = json!(1);
        let mut unknown_isolation = fetch_from(0);
        unknown_isolation["IsolationLevel"] = json!(7);
        let partition = |index: i32| fetch_partition(index, 0);
        let fetch_partitions = |indexes: &[i32]| {
            let partitions: Value = indexes.iter().copied().map(partition).collect();
            fetch_request(version, &json!([fetch_topic(version, &partitions)]))
        };

        let mut script = filled(format!("fetch/v{version}"))
            .call("Fetch", version, fetch_from(0))
            .call("Fetch", version, fetch_from(3))
            .call("Fetch", version, fetch_from(5))
            .call("Fetch", version, fetch_from(6))
            .call("Fetch", version, fetch_from(-1))
            .call("Fetch", version, fetch_from(-2))
            .call("Fetch", version, fetch_from(i64::MAX))
            .call("Fetch", version, committed)
            .call("Fetch", version, unknown_isolation)
            .call("Fetch", version, fetch(version, 1, 0, &json!({})))
            .call("Fetch", version, fetch(version, 2, 0, &json!({})))
            .call("Fetch", version, fetch(version, -1, 0, &json!({})))
            .call("Fetch", version, fetch_request(version, &json!([])))
            .call("Fetch", version, fetch_partitions(&[]))
            .call("Fetch", version, fetch_partitions(&[1, 0, 7]))
            .call("Fetch", version, fetch_partitions(&[0, 0]));

        let unknown_topics = if version >= 13 {
            let topic = |id: &str| json!({ "TopicId": id, "Partitions": [partition(0)] });
            vec![
                json!([topic(UNKNOWN_ID)]),
                json!([topic(ZERO_ID)]),
                json!([topic(UNKNOWN_ID), topic("$a")]),
            ]
        } else {
            let topic = |name: &str| json!({ "Topic": name, "Partitions": [partition(0)] });
            vec![json!([topic("%T-none"), topic("%T-a")]), json!([topic("bad name")])]
        };
        for topics in unknown_topics {
            script = script.call("Fetch", version, fetch_request(version, &topics));
        }
        scripts.push(script);
    }
}

fn epochs(scripts: &mut Vec<Script>) {
    for version in 9..=18 {
        let mut script = filled(format!("fetch/epochs-v{version}"));
        for epoch in [-1, 0, 1, 100, -2] {
            script = script.call(
                "Fetch",
                version,
                fetch(version, 0, 0, &json!({ "CurrentLeaderEpoch": epoch })),
            );
        }

        if version >= 12 {
            for (offset, last_epoch) in [(5, 0), (5, 1), (2, 0), (2, 5), (9, 0), (0, -1)] {
                let epochs = json!({ "CurrentLeaderEpoch": 0, "LastFetchedEpoch": last_epoch });
                script = script.call("Fetch", version, fetch(version, 0, offset, &epochs));
            }
        }
        scripts.push(script);
    }
}

fn limits(scripts: &mut Vec<Script>) {
    let partition_limit = |bytes: i32| json!({ "PartitionMaxBytes": bytes });
    for version in 4..=18 {
        let mut script = filled(format!("fetch/limits-v{version}"));
        // The first two batches have 71 bytes each, so most limits are near a batch boundary.
        for bytes in [0, 1, 71, 72, 100, 143, 144, 200, 1000, -1] {
            script = script.call("Fetch", version, fetch(version, 0, 0, &partition_limit(bytes)));
        }
        for bytes in [0, 1, 100, 200, 1000] {
            let mut body = fetch(version, 0, 1, &json!({}));
            body["MaxBytes"] = json!(bytes);
            script = script.call("Fetch", version, body);
        }

        let mut at_log_end = fetch(version, 0, 5, &json!({}));
        at_log_end["MaxWaitMs"] = json!(100);
        at_log_end["MinBytes"] = json!(1);
        let mut below_min_bytes = fetch(version, 0, 0, &json!({}));
        below_min_bytes["MaxWaitMs"] = json!(100);
        below_min_bytes["MinBytes"] = json!(1_000_000);
        // An offset that is out of range gets an immediate response, whatever the wait.
        let mut out_of_range = fetch(version, 0, 99, &json!({}));
        out_of_range["MaxWaitMs"] = json!(14_000);
        out_of_range["MinBytes"] = json!(1_000_000);
        script = script
            .call("Fetch", version, at_log_end)
            .call("Fetch", version, below_min_bytes)
            .call("Fetch", version, out_of_range);

        // Both partitions share one limit, and the first with data always returns a batch.
        for total in [1, 72, 150] {
            let partitions = json!([fetch_partition(1, 0), fetch_partition(0, 0)]);
            let mut body = fetch_request(version, &json!([fetch_topic(version, &partitions)]));
            body["MaxBytes"] = json!(total);
            script = script.call("Fetch", version, body);
        }
        scripts.push(script);
    }

    // The whole batch is returned even if the offset is in its middle.
    scripts.push(
        Script::new("fetch/middle-of-a-batch")
            .topic("a", 1, &[])
            .setup("Produce", 9, produce(9, 0, 1, &json!([batch(&["a", "b", "c"])])))
            .setup("Produce", 9, produce(9, 0, 1, &json!([batch(&["d", "e", "f"])])))
            .call("Fetch", 12, fetch(12, 0, 1, &json!({})))
            .call("Fetch", 12, fetch(12, 0, 4, &json!({})))
            .call("Fetch", 12, fetch(12, 0, 1, &json!({ "PartitionMaxBytes": 100 }))),
    );

    scripts.push(
        filled("fetch/deleted-records".to_owned())
            .call(
                "DeleteRecords",
                2,
                json!({ "Topics": [{ "Name": "%T-a", "Partitions": [
                { "PartitionIndex": 0, "Offset": 2 }] }], "TimeoutMs": 10_000 }),
            )
            .call("Fetch", 12, fetch(12, 0, 0, &json!({})))
            .call("Fetch", 12, fetch(12, 0, 2, &json!({})))
            .call("Fetch", 12, fetch(12, 0, 1, &json!({}))),
    );

    // The fetch comes from a follower that is not a replica of the partition.
    let mut follower = fetch(12, 0, 0, &json!({}));
    follower["ReplicaId"] = json!(5);
    scripts.push(filled("fetch/stranger-as-follower".to_owned()).call("Fetch", 12, follower));
}

fn in_session(version: i16, id: &Value, epoch: i32, topics: &Value, forgotten: &Value) -> Value {
    with(
        fetch_request(version, topics),
        &json!({ "SessionId": id, "SessionEpoch": epoch, "ForgottenTopicsData": forgotten }),
    )
}

/// Covers the lifetime of an incremental fetch session. The number after the id is its epoch. At
/// first, partition 0 ends at offset 5 and partition 1 is empty.
fn sessions(scripts: &mut Vec<Script>) {
    for version in 7..=18 {
        let topic = |partitions: Value| json!([fetch_topic(version, &partitions)]);
        let from = |partition, offset| topic(json!([fetch_partition(partition, offset)]));
        let forget = |partition: i32| topic(json!([partition]));
        let both = topic(json!([fetch_partition(0, 0), fetch_partition(1, 0)]));
        let none = json!([]);
        let id = json!("$session");
        let api = "Fetch";

        scripts.push(
            filled(format!("fetch/session-v{version}"))
                .call(api, version, in_session(version, &json!(0), 0, &both, &none))
                .capture("session", "/SessionId")
                // The position did not change, so partitions with data are returned again.
                .call(api, version, in_session(version, &id, 1, &none, &none))
                // A partition that was read to its end is omitted until it has new records.
                .call(api, version, in_session(version, &id, 2, &from(0, 5), &none))
                .call(api, version, in_session(version, &id, 3, &none, &none))
                .setup("Produce", 9, produce(9, 1, 1, &json!([batch(&["new"])])))
                .call(api, version, in_session(version, &id, 4, &none, &none))
                .call(api, version, in_session(version, &id, 5, &from(1, 1), &none))
                // Partition 5 does not exist. It is added, and then all partitions are removed.
                .call(api, version, in_session(version, &id, 6, &from(5, 0), &none))
                .call(api, version, in_session(version, &id, 7, &none, &none))
                .call(api, version, in_session(version, &id, 8, &none, &forget(5)))
                .call(api, version, in_session(version, &id, 9, &from(0, 2), &forget(1)))
                .call(api, version, in_session(version, &id, 10, &none, &forget(0)))
                // Offset 77 is out of range.
                .call(api, version, in_session(version, &id, 11, &from(0, 77), &none))
                .call(api, version, in_session(version, &id, 12, &none, &none))
                // Epoch 0 replaces the session, and epoch -1 closes it.
                .call(api, version, in_session(version, &id, 0, &from(0, 4), &none))
                .capture("session", "/SessionId")
                .call(api, version, in_session(version, &id, 1, &none, &none))
                .call(api, version, in_session(version, &id, -1, &from(0, 4), &none))
                .call(api, version, in_session(version, &id, 2, &none, &none)),
        );
    }
}

/// Covers unknown session IDs, and session epochs that are skipped, repeated or negative.
fn session_errors(scripts: &mut Vec<Script>) {
    for version in 7..=18 {
        let partitions = json!([{ "Partition": 0, "FetchOffset": 0, "PartitionMaxBytes": 1000 }]);
        let topics = json!([fetch_topic(version, &partitions)]);
        let none = json!([]);
        let id = json!("$session");
        let api = "Fetch";

        scripts.push(
            filled(format!("fetch/session-errors-v{version}"))
                .call(api, version, in_session(version, &json!(123_456), 1, &topics, &none))
                .call(api, version, in_session(version, &json!(0), 1, &topics, &none))
                .call(api, version, in_session(version, &json!(0), -1, &topics, &none))
                .call(api, version, in_session(version, &json!(123_456), 0, &topics, &none))
                .call(api, version, in_session(version, &json!(123_456), -1, &topics, &none))
                .call(api, version, in_session(version, &json!(0), 0, &topics, &none))
                .capture("session", "/SessionId")
                .call(api, version, in_session(version, &id, 2, &none, &none))
                .call(api, version, in_session(version, &id, 1, &none, &none))
                .call(api, version, in_session(version, &id, 1, &none, &none))
                .call(api, version, in_session(version, &id, -2, &none, &none))
                .call(api, version, in_session(version, &id, 2, &none, &none))
                // The broker does not create a session without partitions.
                .call(api, version, in_session(version, &json!(0), 0, &none, &none)),
        );
    }
}

/// Uses topic names in a session that was created with IDs, and the reverse.
fn names_and_ids(scripts: &mut Vec<Script>) {
    for (first, second) in [(12, 13), (13, 12)] {
        let partitions = json!([{ "Partition": 0, "FetchOffset": 0, "PartitionMaxBytes": 1000 }]);
        let topics = |version: i16| json!([fetch_topic(version, &partitions)]);
        let none = json!([]);
        let id = json!("$session");

        scripts.push(
            filled(format!("fetch/session-v{first}-to-v{second}"))
                .call("Fetch", first, in_session(first, &json!(0), 0, &topics(first), &none))
                .capture("session", "/SessionId")
                .call("Fetch", second, in_session(second, &id, 1, &none, &none))
                .call("Fetch", second, in_session(second, &id, 2, &topics(second), &none))
                .call("Fetch", first, in_session(first, &id, 2, &none, &none)),
        );
    }
}

/// Covers fields that consumers leave unset: cluster ID, rack, replica ID and negative limits.
fn odd_fields(scripts: &mut Vec<Script>) {
    for version in 4..=18 {
        let mut fields =
            vec![("MinBytes", json!(-1)), ("MaxWaitMs", json!(-1)), ("MaxBytes", json!(-1))];
        if version >= 11 {
            fields.push(("RackId", json!("nowhere")));
        }
        if version >= 12 {
            fields.push(("ClusterId", json!("another")));
        }
        if version < 15 {
            fields.push(("ReplicaId", json!(-2)));
            fields.push(("ReplicaId", json!(1)));
        } else {
            fields.push(("ReplicaState", json!({ "ReplicaId": -2, "ReplicaEpoch": -1 })));
            fields.push(("ReplicaState", json!({ "ReplicaId": 5, "ReplicaEpoch": 3 })));
            fields.push(("ReplicaState", json!({ "ReplicaId": 1, "ReplicaEpoch": 3 })));
        }

        let mut script = filled(format!("fetch/odd-fields-v{version}"));
        for (name, value) in fields {
            let mut body = fetch(version, 0, 3, &json!({}));
            body[name] = value;
            script = script.call("Fetch", version, body);
        }

        // These fetches have a negative limit, at the end of the log and beyond it.
        for offset in [5, 9] {
            let limit = json!({ "PartitionMaxBytes": -1 });
            script = script.call("Fetch", version, fetch(version, 0, offset, &limit));
        }
        scripts.push(script);
    }
}
