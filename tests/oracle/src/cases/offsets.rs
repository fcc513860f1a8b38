//! ListOffsets, OffsetForLeaderEpoch, DeleteRecords.
//!
//! `filled` writes six records to partition 0, at 0, 10, 100, 110, 50 and 60 ms after `TIMESTAMP`.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::{batch, produce, with};
use crate::batch::TIMESTAMP;
use crate::script::Script;

/// The timestamps that ListOffsets treats as special queries.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    list(scripts);
    by_time(scripts);
    leader_epochs(scripts);
    delete(scripts);
}

fn list_offsets(version: i16, topic: &str, partitions: &Value) -> Value {
    let mut body =
        json!({ "ReplicaId": -1, "Topics": [{ "Name": topic, "Partitions": partitions }] });
    if version >= 2 {
        body["IsolationLevel"] = json!(0);
    }
    if version >= 10 {
        body["TimeoutMs"] = json!(10_000);
    }
    body
}

fn lookup(partition: i32, timestamp: i64) -> Value {
    json!({ "PartitionIndex": partition, "Timestamp": timestamp })
}

/// Fills partition 0 with three two-record batches, of which the middle one is the newest.
fn filled(name: String) -> Script {
    let mut script = Script::new(name).topic("a", 2, &[]);
    for (base, max) in [(0, 10), (100, 110), (50, 60)] {
        let records = json!([{ "value": "a" }, { "value": "b", "delta": 10 }]);
        let batch = json!([{ "records": records, "base_timestamp": TIMESTAMP + base,
            "max_timestamp": TIMESTAMP + max }]);
        script = script.setup("Produce", 9, produce(9, 0, 1, &batch));
    }
    script
}

fn list(scripts: &mut Vec<Script>) {
    let api = "ListOffsets";
    for version in 1..=11 {
        let mut script = filled(format!("listoffsets/v{version}"));
        // The values -1 to -6 are special queries, such as latest, earliest and maximum timestamp.
        for timestamp in [
            -1,
            -2,
            -3,
            -4,
            -5,
            -6,
            -7,
            -100,
            0,
            TIMESTAMP,
            TIMESTAMP + 5,
            TIMESTAMP + 55,
            TIMESTAMP + 110,
            TIMESTAMP + 111,
            i64::MAX,
        ] {
            script = script.call(
                api,
                version,
                list_offsets(version, "%T-a", &json!([lookup(0, timestamp)])),
            );
        }
        for timestamp in [LATEST, EARLIEST, MAX_TIMESTAMP, 5] {
            script = script.call(
                api,
                version,
                list_offsets(version, "%T-a", &json!([lookup(1, timestamp)])),
            );
        }

        script = script
            .call(
                api,
                version,
                list_offsets(
                    version,
                    "%T-a",
                    &json!([
                        lookup(0, LATEST),
                        lookup(1, LATEST),
                        lookup(2, LATEST),
                        lookup(-1, LATEST)
                    ]),
                ),
            )
            .call(
                api,
                version,
                list_offsets(version, "%T-a", &json!([lookup(0, LATEST), lookup(0, EARLIEST)])),
            )
            .call(
                api,
                version,
                list_offsets(version, "%T-a", &json!([lookup(0, LATEST), lookup(0, LATEST)])),
            )
            .call(api, version, list_offsets(version, "%T-none", &json!([lookup(0, LATEST)])))
            .call(api, version, list_offsets(version, "bad name", &json!([lookup(0, LATEST)])))
            .call(api, version, list_offsets(version, "%T-a", &json!([])));

        if version >= 2 {
            let mut body = list_offsets(version, "%T-a", &json!([lookup(0, LATEST)]));
            body["IsolationLevel"] = json!(1);
            script = script.call(api, version, body.clone());
            body["IsolationLevel"] = json!(7);
            script = script.call(api, version, body);
        }
        if version >= 4 {
            for epoch in [-1, 0, 1, 5, -3] {
                let partition = with(lookup(0, LATEST), &json!({ "CurrentLeaderEpoch": epoch }));
                script =
                    script.call(api, version, list_offsets(version, "%T-a", &json!([partition])));
            }
        }

        let mut replica = list_offsets(version, "%T-a", &json!([lookup(0, LATEST)]));
        replica["ReplicaId"] = json!(7);
        script = script.call(api, version, replica);
        scripts.push(script);
    }
}

fn by_time(scripts: &mut Vec<Script>) {
    let api = "ListOffsets";
    scripts.push(
        Script::new("listoffsets/log-append-time")
            .topic("a", 1, &[("message.timestamp.type", "LogAppendTime")])
            .setup("Produce", 9, produce(9, 0, 1, &json!([batch(&["a", "b"])])))
            .call(api, 7, list_offsets(7, "%T-a", &json!([lookup(0, TIMESTAMP)])))
            .call(api, 7, list_offsets(7, "%T-a", &json!([lookup(0, 9_000_000_000_000)]))),
    );

    let mut script = filled("listoffsets/after-delete-records".to_owned()).setup(
        "DeleteRecords",
        2,
        json!({ "Topics": [{ "Name": "%T-a",
            "Partitions": [{ "PartitionIndex": 0, "Offset": 3 }] }],
            "TimeoutMs": 10_000 }),
    );
    for timestamp in [EARLIEST, LATEST, MAX_TIMESTAMP, TIMESTAMP, TIMESTAMP + 105] {
        script = script.call(api, 8, list_offsets(8, "%T-a", &json!([lookup(0, timestamp)])));
    }
    scripts.push(script);

    let mut script =
        Script::new("listoffsets/records-without-timestamps").topic("a", 1, &[]).setup(
            "Produce",
            9,
            produce(9, 0, 1, &json!([with(batch(&["a"]), &json!({ "base_timestamp": -1 }))])),
        );
    for timestamp in [MAX_TIMESTAMP, LATEST, 0, 5] {
        script = script.call(api, 7, list_offsets(7, "%T-a", &json!([lookup(0, timestamp)])));
    }
    scripts.push(script);
}

/// Repeats the only topic of a request, or its only partition. `field` names the list.
fn with_duplicate(body: &Value, field: &str) -> Value {
    let mut body = body.clone();
    let list = if field == "Topics" { &mut body["Topics"] } else { &mut body["Topics"][0][field] };
    let entry = list[0].clone();
    *list = json!([entry, entry]);
    body
}

fn leader_epochs(scripts: &mut Vec<Script>) {
    let api = "OffsetForLeaderEpoch";
    for version in 2..=4 {
        let request = |topic: &str, partition: i32, current_epoch: i32, epoch: i32| {
            let mut body = json!({ "Topics": [{ "Topic": topic, "Partitions": [
                { "Partition": partition, "CurrentLeaderEpoch": current_epoch,
                    "LeaderEpoch": epoch }] }] });
            if version >= 3 {
                body["ReplicaId"] = json!(-1);
            }
            body
        };

        let mut script = filled(format!("leaderepochs/v{version}"));
        for (current_epoch, epoch) in
            [(-1, 0), (0, 0), (0, 1), (0, 5), (1, 0), (7, 0), (0, -1), (-1, -1), (-1, -2)]
        {
            script = script.call(api, version, request("%T-a", 0, current_epoch, epoch));
        }

        scripts.push(
            script
                .call(api, version, request("%T-a", 1, -1, 0))
                .call(api, version, request("%T-a", 9, -1, 0))
                .call(api, version, request("%T-none", 0, -1, 0))
                .call(api, version, request("bad name", 0, -1, 0))
                .call(api, version, json!({ "Topics": [] }))
                .call(api, version, json!({ "Topics": [{ "Topic": "%T-a", "Partitions": [] }] }))
                .call(api, version, with_duplicate(&request("%T-a", 0, -1, 0), "Partitions"))
                .call(api, version, with_duplicate(&request("%T-a", 0, -1, 0), "Topics")),
        );
    }
}

fn delete(scripts: &mut Vec<Script>) {
    let api = "DeleteRecords";
    for version in 0..=2 {
        let request = |topic: &str, partition: i32, offset: i64| {
            json!({ "Topics": [{ "Name": topic, "Partitions": [
                { "PartitionIndex": partition, "Offset": offset }] }], "TimeoutMs": 10_000 })
        };

        let mut script = filled(format!("deleterecords/v{version}")).topic(
            "c",
            1,
            &[("cleanup.policy", "compact")],
        );
        // Offset 7 is beyond the end, -2 is invalid, and -1 stands for the high watermark.
        for offset in [0, 2, 1, 3, 7, -2, -1] {
            script = script.call(api, version, request("%T-a", 0, offset));
        }

        scripts.push(
            script
                .call(api, version, request("%T-a", 1, -1))
                .call(api, version, request("%T-a", 1, 1))
                .call(api, version, request("%T-a", 5, 0))
                .call(api, version, request("%T-none", 0, 0))
                .call(api, version, request("%T-c", 0, -1))
                .call(api, version, request("bad name", 0, -1))
                .call(api, version, with_duplicate(&request("%T-a", 0, 3), "Partitions"))
                .call(api, version, with_duplicate(&request("%T-a", 0, 3), "Topics"))
                .call(
                    api,
                    version,
                    json!({ "Topics": [{ "Name": "%T-a", "Partitions": [] }],
                    "TimeoutMs": 10_000 }),
                )
                .call(api, version, json!({ "Topics": [], "TimeoutMs": 10_000 }))
                .call("ListOffsets", 7, list_offsets(7, "%T-a", &json!([lookup(0, EARLIEST)]))),
        );
    }
}
