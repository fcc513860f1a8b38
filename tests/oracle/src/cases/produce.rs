//! Produce and InitProducerId: batches good and bad, idempotence, codecs, timestamps, acks.
//!
//! `produce` takes the version, the partition, the value of `Acks` and the batches.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use std::time::Duration;

use serde_json::{Value, json};

use super::{UNKNOWN_ID, ZERO_ID, batch, fetch, produce, with};
use crate::batch::TIMESTAMP;
use crate::script::{Script, Step, call};

/// Three records (`one`, `two`, `three`) as a records section, by codec number.
const PAYLOADS: [&str; 5] = [
    "1200000001066f6e650012000002010674776f0016000004010a746872656500",
    "1f8b0800000000000203136260606064cbcf4b651062606062642b29cf671063606061e42ac9284a4d6500008b9c11b420000000",
    "82534e4150505900000000010000000100000022207c1200000001066f6e650012000002010674776f0016000004010a746872656500",
    "04224d18604082200000801200000001066f6e650012000002010674776f0016000004010a74687265650000000000",
    "28b52ffd20200101001200000001066f6e650012000002010674776f0016000004010a746872656500",
];

pub(super) fn cases(scripts: &mut Vec<Script>) {
    versions(scripts);
    targets(scripts);
    repeated_targets(scripts);
    null_records_and_internal_topic(scripts);
    bad_batches(scripts);
    records_checked(scripts);
    codecs(scripts);
    bytes_after_frames(scripts);
    timestamps(scripts);
    sizes(scripts);
    sequences(scripts);
    producer_ids(scripts);
    order(scripts);
}

fn versions(scripts: &mut Vec<Script>) {
    for version in 3..=13 {
        let varied_records = json!([{ "records": [
            ["key", "value"], [null, "no key"], ["no value", null], [null, null],
            { "key": "h", "value": "headers", "delta": 5,
                "headers": [["a", "1"], ["a", ""], ["", null]] },
        ] }]);

        scripts.push(
            Script::new(format!("produce/v{version}"))
                .topic("a", 2, &[])
                .call("Produce", version, produce(version, 0, -1, &varied_records))
                .call("Produce", version, produce(version, 0, 1, &json!([batch(&["x"])])))
                .call("Produce", version, produce(version, 1, 1, &json!([batch(&["y", "z"])])))
                .call_without_reply(
                    "Produce",
                    version,
                    produce(version, 1, 0, &json!([batch(&["w"])])),
                )
                .call("Produce", version, produce(version, 1, 1, &json!([batch(&["v"])])))
                .call("Fetch", 12, fetch(12, 0, 0, &json!({})))
                .call("Fetch", 12, fetch(12, 1, 0, &json!({}))),
        );
    }
}

/// Builds a topic's entry in a Produce request, which has the name or the ID by version.
fn topic_data(version: i16, name: &str, id: &str, partitions: Value) -> Value {
    if version >= 13 {
        json!({ "TopicId": id, "PartitionData": partitions })
    } else {
        json!({ "Name": name, "PartitionData": partitions })
    }
}

/// Covers known and unknown topics and partitions, and invalid values of `Acks`.
fn targets(scripts: &mut Vec<Script>) {
    let records = json!([batch(&["x"])]);
    for version in 3..=13 {
        let topic = |name, id, partitions| topic_data(version, name, id, partitions);
        let data = |index: i32| json!({ "Index": index, "Records": records });
        let body = |acks: i16, topics: Value| {
            json!({ "Acks": acks, "TimeoutMs": 30_000,
                "TopicData": topics })
        };

        let mut script = Script::new(format!("produce/targets-v{version}"))
            .topic("a", 2, &[])
            .call(
                "Produce",
                version,
                body(1, json!([topic("%T-none", UNKNOWN_ID, json!([data(0)]))])),
            )
            .call(
                "Produce",
                version,
                body(1, json!([topic("bad name", ZERO_ID, json!([data(0)]))])),
            )
            .call("Produce", version, body(1, json!([topic("%T-a", "$a", json!([data(2)]))])))
            .call("Produce", version, body(1, json!([topic("%T-a", "$a", json!([data(-1)]))])))
            .call(
                "Produce",
                version,
                body(1, json!([topic("%T-a", "$a", json!([data(0), data(1)]))])),
            )
            .call(
                "Produce",
                version,
                body(
                    1,
                    json!([
                        topic("%T-a", "$a", json!([data(0), data(7)])),
                        topic("%T-none", UNKNOWN_ID, json!([data(0)]))
                    ]),
                ),
            )
            .call("Produce", version, body(1, json!([])))
            .call("Produce", version, body(1, json!([topic("%T-a", "$a", json!([]))])))
            .call("Produce", version, body(2, json!([topic("%T-a", "$a", json!([data(0)]))])))
            .call("Produce", version, body(-2, json!([topic("%T-a", "$a", json!([data(0)]))])))
            .call(
                "Produce",
                version,
                body(1, json!([topic("%T-a", "$a", json!([{ "Index": 0, "Records": "" }]))])),
            )
            .call("ListOffsets", 7, latest_offset("a", 0))
            .call("ListOffsets", 7, latest_offset("a", 1));

        // With acks=0 an error has no reply: the connection is closed instead.
        script = script
            .call_without_reply(
                "Produce",
                version,
                body(0, json!([topic("%T-none", UNKNOWN_ID, json!([data(0)]))])),
            )
            .call("Metadata", 1, json!({ "Topics": [] }))
            .call_without_reply(
                "Produce",
                version,
                body(0, json!([topic("%T-a", "$a", json!([data(9)]))])),
            )
            .call("Metadata", 1, json!({ "Topics": [] }));
        scripts.push(script);
    }
}

/// Covers requests that name a topic or a partition twice.
fn repeated_targets(scripts: &mut Vec<Script>) {
    for version in 3..=13 {
        let topic = |name, id, partitions| topic_data(version, name, id, partitions);
        let request = |topics: Value| json!({ "Acks": 1, "TimeoutMs": 1000, "TopicData": topics });
        let data =
            |index: i32, value: &str| json!({ "Index": index, "Records": [batch(&[value])] });

        let twice = json!([
            topic("%T-a", "$a", json!([data(0, "x")])),
            topic("%T-a", "$a", json!([data(1, "y")]))
        ]);
        scripts.push(
            Script::new(format!("produce/repeated-topic-v{version}"))
                .topic("a", 2, &[])
                .call("Produce", version, request(twice))
                .call("ListOffsets", 7, latest_offset("a", 0))
                .call("ListOffsets", 7, latest_offset("a", 1)),
        );

        let twice = json!([topic("%T-a", "$a", json!([data(0, "x"), data(0, "y")]))]);
        scripts.push(
            Script::new(format!("produce/repeated-partition-v{version}"))
                .topic("a", 1, &[])
                .call("Produce", version, request(twice))
                .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
        );
    }
}

fn null_records_and_internal_topic(scripts: &mut Vec<Script>) {
    // Kafka fails internally here and never responds.
    scripts.push(Script::new("produce/null-records").topic("a", 1, &[]).call(
        "Produce",
        9,
        json!({ "Acks": 1, "TimeoutMs": 1000, "TopicData": [
                { "Name": "%T-a", "PartitionData": [{ "Index": 0, "Records": null }] }] }),
    ));

    // The internal topics are not for clients.
    let records = json!([batch(&["x"])]);
    scripts.push(Script::new("produce/internal-topic").call(
        "Produce",
        12,
        json!({ "Acks": 1, "TimeoutMs": 1000, "TopicData": [
                { "Name": "__cluster_metadata",
                    "PartitionData": [{ "Index": 0, "Records": records }] }] }),
    ));
}

fn latest_offset(suffix: &str, partition: i32) -> Value {
    json!({ "ReplicaId": -1, "Topics": [{ "Name": format!("%T-{suffix}"), "Partitions": [
        { "PartitionIndex": partition, "Timestamp": -1 }] }] })
}

/// Each invalid batch gets an error and consumes no offset.
fn bad_batches(scripts: &mut Vec<Script>) {
    let good = batch(&["a", "b"]);
    let changed = |fields: Value| json!([with(good.clone(), &fields)]);
    let bad: &[(&str, Value)] = &[
        ("crc", changed(json!({ "crc": 1 }))),
        ("magic-1", changed(json!({ "magic": 1 }))),
        ("magic-0", changed(json!({ "magic": 0 }))),
        ("magic-3", changed(json!({ "magic": 3 }))),
        ("magic-negative", changed(json!({ "magic": -1 }))),
        ("count-too-large", changed(json!({ "count": 3 }))),
        ("count-too-large-deltas-alike", changed(json!({ "count": 3, "last_offset_delta": 2 }))),
        ("count-zero", changed(json!({ "count": 0 }))),
        ("count-negative", changed(json!({ "count": -1 }))),
        ("last-offset-delta-too-large", changed(json!({ "last_offset_delta": 5 }))),
        ("last-offset-delta-negative", changed(json!({ "last_offset_delta": -1 }))),
        ("no-records", json!([{ "records": [] }])),
        ("two-batches", json!([good, good])),
        ("control", changed(json!({ "attributes": 32 }))),
        ("transactional-without-id", changed(json!({ "attributes": 16 }))),
        ("codec-5", changed(json!({ "attributes": 5 }))),
        ("codec-7", changed(json!({ "attributes": 7 }))),
        ("unused-attributes", changed(json!({ "attributes": 128 }))),
        ("log-append-time-flag", changed(json!({ "attributes": 8 }))),
        ("length-too-small", changed(json!({ "length": 10 }))),
        ("length-negative", changed(json!({ "length": -1 }))),
        ("length-too-large", changed(json!({ "length": 1000 }))),
        ("cut", changed(json!({ "cut": 3 }))),
        ("cut-to-header", changed(json!({ "cut": 30 }))),
        ("base-offset-given", changed(json!({ "base_offset": 1000 }))),
        ("leader-epoch-given", changed(json!({ "leader_epoch": 7 }))),
        ("producer-id-without-epoch", changed(json!({ "producer_id": 900_100 }))),
        ("sequence-without-producer", changed(json!({ "base_sequence": 4 }))),
        (
            "first-offset-delta-1",
            json!([{ "records": [
            { "value": "a", "offset": 1 }, { "value": "b", "offset": 2 }],
                "last_offset_delta": 2 }]),
        ),
        (
            "offset-deltas-apart",
            json!([{ "records": [
            { "value": "a", "offset": 0 }, { "value": "b", "offset": 5 }],
                "last_offset_delta": 5 }]),
        ),
        (
            "offset-deltas-alike",
            json!([{ "records": [
            { "value": "a", "offset": 0 }, { "value": "b", "offset": 0 }] }]),
        ),
        (
            "garbage",
            json!([
                "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"
            ]),
        ),
        ("four-bytes", json!(["00112233"])),
        ("trailing-bytes", json!([good, "0011"])),
    ];

    // Three versions get a case for each fault. The others get one case for all faults.
    for version in [3, 8, 11] {
        for (name, records) in bad {
            scripts.push(
                Script::new(format!("produce/bad-{name}-v{version}"))
                    .topic("a", 1, &[])
                    .call("Produce", version, produce(version, 0, 1, records))
                    .call("Produce", version, produce(version, 0, 1, &json!([batch(&["after"])])))
                    .call("Fetch", 11, fetch(11, 0, 0, &json!({}))),
            );
        }
    }

    for version in (3..=13).filter(|version| ![3, 8, 11].contains(version)) {
        let mut script = Script::new(format!("produce/bad-batches-v{version}")).topic("a", 1, &[]);
        // Faults that only full record validation detects have their own cases.
        for (_, records) in bad.iter().filter(|(name, _)| !name.starts_with("count-too-large")) {
            script = script.call("Produce", version, produce(version, 0, 1, records));
        }
        scripts.push(script.call("ListOffsets", 7, latest_offset("a", 0)));
    }
}

/// Covers faults that only a broker that decodes every batch can detect.
fn records_checked(scripts: &mut Vec<Script>) {
    let keyless = json!([batch(&["a"])]);
    let keyed = json!([{ "records": [["k", "a"]] }]);
    let mixed = json!([{ "records": [["k", "a"], [null, "b"], [null, "c"]] }]);
    for version in 3..=13 {
        scripts.push(
            Script::new(format!("produce/compacted-v{version}"))
                .topic("a", 1, &[("cleanup.policy", "compact")])
                .call("Produce", version, produce(version, 0, 1, &keyless))
                .call("Produce", version, produce(version, 0, 1, &mixed))
                .call("Produce", version, produce(version, 0, 1, &keyed)),
        );
    }

    let truncated = json!([{ "payload": "1200000001066f6e65001200000201067477", "count": 2 }]);
    let garbage = json!([{ "payload": "ffffffffffffffffffffffff", "count": 1 }]);
    let gzip = json!([{ "payload": "00112233445566", "count": 3, "attributes": 1 }]);
    let zstd = json!([{ "payload": "00112233445566", "count": 3, "attributes": 4 }]);
    for (name, records) in
        [("cut", truncated), ("garbage", garbage), ("gzip", gzip), ("zstd", zstd)]
    {
        scripts.push(Script::new(format!("produce/records-{name}")).topic("a", 1, &[]).call(
            "Produce",
            9,
            produce(9, 0, 1, &records),
        ));
    }
}

/// Covers bytes that follow the compressed records within a batch.
fn bytes_after_frames(scripts: &mut Vec<Script>) {
    // The index is the codec. Codec 0 is uncompressed and has no frame.
    for (attributes, frame) in (0..).zip(PAYLOADS).skip(1) {
        for (name, rest) in
            [("byte", "11"), ("garbage", "00000004ffffffffffffffff"), ("frame", frame)]
        {
            let payload = format!("{frame}{rest}");
            let records = json!([{ "payload": payload, "count": 3, "attributes": attributes }]);
            scripts.push(
                Script::new(format!("produce/after-frame-{attributes}-{name}"))
                    .topic("a", 1, &[])
                    .call("Produce", 9, produce(9, 0, -1, &records))
                    .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
            );
        }
    }
}

fn codecs(scripts: &mut Vec<Script>) {
    for (attributes, payload) in (0..).zip(PAYLOADS) {
        for timestamp_type in ["CreateTime", "LogAppendTime"] {
            let compressed = json!([{ "payload": payload, "count": 3, "attributes": attributes }]);
            scripts.push(
                Script::new(format!("produce/codec-{attributes}-{timestamp_type}"))
                    .topic("a", 1, &[("message.timestamp.type", timestamp_type)])
                    .call("Produce", 9, produce(9, 0, -1, &compressed))
                    .call("Produce", 9, produce(9, 0, -1, &json!([batch(&["after"])])))
                    .call("Fetch", 12, fetch(12, 0, 0, &json!({})))
                    .call("Fetch", 12, fetch(12, 0, 2, &json!({}))),
            );
        }
    }

    // The same cases run with the oldest version and with topic IDs.
    for version in [3_i16, 7, 13] {
        // The last codec, zstd, requires version 7.
        let codec_count = if version < 7 { 4 } else { 5 };
        for (attributes, payload) in (0..).zip(PAYLOADS).take(codec_count) {
            for timestamp_type in ["CreateTime", "LogAppendTime"] {
                let compressed =
                    json!([{ "payload": payload, "count": 3, "attributes": attributes }]);
                // Produce 3, 7 and 13 pair with Fetch 7, 10 (the first with zstd) and 18.
                let fetch_version = if version == 13 { 18 } else { version.max(4) + 3 };
                scripts.push(
                    Script::new(format!("produce/codec-{attributes}-{timestamp_type}-v{version}"))
                        .topic("a", 1, &[("message.timestamp.type", timestamp_type)])
                        .call("Produce", version, produce(version, 0, -1, &compressed))
                        .call("Fetch", fetch_version, fetch(fetch_version, 0, 0, &json!({}))),
                );
            }
        }
    }

    // zstd requires at least Produce v7 and Fetch v10.
    let zstd = json!([{ "payload": PAYLOADS[4], "count": 3, "attributes": 4 }]);
    scripts.push(
        Script::new("produce/zstd-old-versions")
            .topic("a", 1, &[])
            .call("Produce", 6, produce(6, 0, 1, &zstd))
            .call("Produce", 7, produce(7, 0, 1, &zstd))
            .call("Fetch", 9, fetch(9, 0, 0, &json!({})))
            .call("Fetch", 10, fetch(10, 0, 0, &json!({}))),
    );

    // The third record is the largest, 11 bytes.
    for (attributes, payload) in (0..).zip(PAYLOADS) {
        let records = json!([{ "payload": payload, "count": 3, "attributes": attributes }]);
        let mut script = Script::new(format!("produce/record-limit-codec-{attributes}"));
        for (suffix, limit) in [("a", "10"), ("b", "11")] {
            script = script.topic(suffix, 1, &[("max.decompressed.message.bytes", limit)]);
        }

        let topic_b = json!([{ "TopicId": "$b",
            "PartitionData": [{ "Index": 0, "Records": records }] }]);
        let within_limit = with(produce(13, 0, -1, &records), &json!({ "TopicData": topic_b }));
        scripts.push(
            script
                .call("Produce", 9, produce(9, 0, -1, &records))
                .call("Produce", 13, produce(13, 0, -1, &records))
                .call("Produce", 13, within_limit),
        );
    }

    let gzip = json!([{ "payload": PAYLOADS[1], "count": 3, "attributes": 1 }]);
    scripts.push(
        Script::new("produce/topic-codec-equals-batch-codec")
            .topic("a", 1, &[("compression.type", "gzip")])
            .call("Produce", 9, produce(9, 0, 1, &gzip))
            .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
    );
}

fn timestamps(scripts: &mut Vec<Script>) {
    let batch_at = |base: i64, max: i64| {
        json!([{ "records": [[null, "a"]], "base_timestamp": base,
            "max_timestamp": max }])
    };
    let windows = &[
        ("message.timestamp.before.max.ms", "3600000"),
        ("message.timestamp.after.max.ms", "3600000"),
    ];

    for version in 3..=13 {
        scripts.push(
            Script::new(format!("produce/timestamp-window-v{version}"))
                .topic("a", 1, windows)
                .call("Produce", version, produce(version, 0, 1, &batch_at(TIMESTAMP, TIMESTAMP)))
                .call(
                    "Produce",
                    version,
                    produce(version, 0, 1, &batch_at(9_000_000_000_000, 9_000_000_000_000)),
                )
                .call("Produce", version, produce(version, 0, 1, &batch_at(-1, -1)))
                .call("ListOffsets", 7, latest_offset("a", 0)),
        );
    }

    scripts.push(
        Script::new("produce/timestamps-of-any-kind")
            .topic("a", 1, &[])
            .call("Produce", 9, produce(9, 0, 1, &batch_at(-1, -1)))
            .call("Produce", 9, produce(9, 0, 1, &batch_at(0, 0)))
            .call("Produce", 9, produce(9, 0, 1, &batch_at(9_000_000_000_000, 9_000_000_000_000)))
            .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
    );

    scripts.push(
        Script::new("produce/maximum-timestamp-not-the-records")
            .topic("a", 1, &[])
            .call("Produce", 9, produce(9, 0, 1, &batch_at(TIMESTAMP, TIMESTAMP + 50)))
            .call("Produce", 9, produce(9, 0, 1, &batch_at(TIMESTAMP, TIMESTAMP - 50)))
            .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
    );

    for version in 3..=13 {
        scripts.push(
            Script::new(format!("produce/log-append-time-v{version}"))
                .topic("a", 1, &[("message.timestamp.type", "LogAppendTime")])
                .call("Produce", version, produce(version, 0, 1, &json!([batch(&["a", "b"])])))
                .call("Produce", version, produce(version, 0, 1, &batch_at(-1, -1)))
                .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
        );
    }
}

fn sizes(scripts: &mut Vec<Script>) {
    let sized_batch = |bytes: usize| json!([{ "records": [[null, "v".repeat(bytes)]] }]);
    for version in 3..=13 {
        scripts.push(
            Script::new(format!("produce/max-message-bytes-v{version}"))
                .topic("a", 1, &[("max.message.bytes", "200")])
                // The header takes 61 bytes and the record's framing 9, so 130 reach the limit.
                .call("Produce", version, produce(version, 0, 1, &sized_batch(129)))
                .call("Produce", version, produce(version, 0, 1, &sized_batch(130)))
                .call("Produce", version, produce(version, 0, 1, &sized_batch(131)))
                .call("Produce", version, produce(version, 0, 1, &sized_batch(1000)))
                .call("ListOffsets", 7, latest_offset("a", 0)),
        );
    }

    scripts.push(
        Script::new("produce/default-max-message-bytes")
            .topic("a", 1, &[])
            .call("Produce", 9, produce(9, 0, 1, &sized_batch(1_000_000)))
            .call("Produce", 9, produce(9, 0, 1, &sized_batch(1_048_600)))
            .call("ListOffsets", 7, latest_offset("a", 0)),
    );

    scripts.push(
        Script::new("produce/five-megabytes")
            .topic("a", 1, &[("max.message.bytes", "6000000")])
            .call("Produce", 9, produce(9, 0, 1, &sized_batch(5 << 20)))
            .call("Fetch", 12, fetch(12, 0, 0, &json!({}))),
    );

    scripts.push(
        Script::new("produce/segment-smaller-than-batch")
            .topic("a", 1, &[("segment.bytes", "1048576"), ("max.message.bytes", "3000000")])
            .call("Produce", 9, produce(9, 0, 1, &sized_batch(1_000_000)))
            .call("Produce", 9, produce(9, 0, 1, &sized_batch(1_100_000)))
            .call("ListOffsets", 7, latest_offset("a", 0)),
    );
}

fn sequences(scripts: &mut Vec<Script>) {
    let idempotent_batch = |id: i64, epoch: i64, sequence: i64, values: &[&str]| {
        json!([with(
            batch(values),
            &json!({
            "producer_id": id, "producer_epoch": epoch, "base_sequence": sequence })
        )])
    };

    for version in 3..=13 {
        let request = |id: i64, epoch: i64, sequence: i64, values: &[&str]| {
            produce(version, 0, -1, &idempotent_batch(id, epoch, sequence, values))
        };
        let id = 910_000 + i64::from(version);

        let mut script = Script::new(format!("produce/sequences-v{version}"))
            .topic("a", 1, &[])
            .call("Produce", version, request(id, 0, 0, &["a", "b"]))
            .call("Produce", version, request(id, 0, 0, &["a", "b"]))
            .call("Produce", version, request(id, 0, 2, &["c"]))
            .call("Produce", version, request(id, 0, 5, &["gap"]))
            .call("Produce", version, request(id, 0, 1, &["inside"]))
            .call("Produce", version, request(id, 0, 3, &["d"]));
        for (sequence, value) in (4..10).zip(["e", "f", "g", "h", "i", "j"]) {
            script = script.call("Produce", version, request(id, 0, sequence, &[value]));
        }

        // Only the last five batches of a producer are remembered.
        script = script
            .call("Produce", version, request(id, 0, 5, &["f"]))
            .call("Produce", version, request(id, 0, 4, &["e"]))
            .call("Produce", version, request(id, 0, 0, &["a", "b"]))
            .call("Produce", version, request(id, 1, 3, &["new epoch, wrong start"]))
            .call("Produce", version, request(id, 1, 0, &["new epoch"]))
            .call("Produce", version, request(id, 0, 10, &["old epoch"]))
            .call("Produce", version, request(id, 1, 1, &["on"]))
            .call("Produce", version, request(id, 1, 0, &["new epoch"]))
            .call("Fetch", 12, fetch(12, 0, 0, &json!({})))
            .call(
                "DescribeProducers",
                0,
                json!({ "Topics": [
                { "Name": "%T-a", "PartitionIndexes": [0] }] }),
            );
        scripts.push(script);
    }

    let request = |id: i64, epoch: i64, sequence: i64, values: &[&str]| {
        produce(9, 0, -1, &idempotent_batch(id, epoch, sequence, values))
    };
    scripts.push(
        Script::new("produce/sequence-starts-anywhere-for-an-unknown-producer")
            .topic("a", 1, &[])
            .call("Produce", 9, request(920_001, 0, 7, &["x"]))
            .call("Produce", 9, request(920_001, 0, 8, &["y"]))
            .call("Produce", 9, request(920_002, 3, 0, &["x"]))
            .call("Produce", 9, request(920_002, 2, 1, &["y"])),
    );

    let last = i64::from(i32::MAX);
    scripts.push(
        Script::new("produce/sequence-wraps-around")
            .topic("a", 1, &[])
            .call("Produce", 9, request(920_003, 0, last - 1, &["x"]))
            .call("Produce", 9, request(920_003, 0, last, &["y", "z"]))
            .call("Produce", 9, request(920_003, 0, 1, &["w"]))
            .call("Produce", 9, request(920_003, 0, last, &["y", "z"])),
    );

    scripts.push(
        Script::new("produce/odd-producer-fields")
            .topic("a", 1, &[])
            .call("Produce", 9, request(920_004, 0, -1, &["x"]))
            .call("Produce", 9, request(920_005, -1, 0, &["x"]))
            .call("Produce", 9, request(-1, 0, 0, &["x"]))
            .call("Produce", 9, request(-2, 0, 0, &["x"])),
    );

    let two_batches = json!([
        idempotent_batch(920_006, 0, 0, &["a"])[0],
        idempotent_batch(920_006, 0, 1, &["b"])[0]
    ]);
    scripts.push(
        Script::new("produce/two-idempotent-batches-in-one-request").topic("a", 1, &[]).call(
            "Produce",
            9,
            produce(9, 0, -1, &two_batches),
        ),
    );
}

fn producer_ids(scripts: &mut Vec<Script>) {
    for version in 0..=5 {
        let api = "InitProducerId";
        let body = |id: Value, timeout: i32| {
            json!({ "TransactionalId": id,
                "TransactionTimeoutMs": timeout })
        };
        let mut script = Script::new(format!("producerids/v{version}"))
            // The first response may say that the block of producer IDs is still being allocated.
            .until(api, 4, body(Value::Null, 60_000), "/ErrorCode", json!(0))
            .call(api, version, body(Value::Null, 60_000))
            .call(api, version, body(Value::Null, 0))
            .call(api, version, body(Value::Null, -1))
            .call(api, version, body(json!(""), 60_000));

        if version >= 3 {
            let with_id = |id: Value, epoch: i32| {
                json!({ "TransactionalId": null, "TransactionTimeoutMs": 60_000,
                    "ProducerId": id, "ProducerEpoch": epoch })
            };
            script = script
                .call(api, version, with_id(json!(5), -1))
                .call(api, version, with_id(json!(-1), 5))
                .call(api, version, with_id(json!(930_000), 5));
        }
        scripts.push(script);
    }

    scripts.push(
        Script::new("producerids/used")
            .topic("a", 1, &[])
            .setup(
                "InitProducerId",
                4,
                json!({ "TransactionalId": null,
                "TransactionTimeoutMs": 1000 }),
            )
            .capture("id", "/ProducerId")
            .call(
                "Produce",
                9,
                produce(
                    9,
                    0,
                    -1,
                    &json!([with(
                        batch(&["x"]),
                        &json!({
                "producer_id": 931_000, "producer_epoch": 0, "base_sequence": 0 })
                    )]),
                ),
            )
            .call(
                "DescribeProducers",
                0,
                json!({ "Topics": [
                { "Name": "%T-a", "PartitionIndexes": [0, 1] },
                { "Name": "%T-none", "PartitionIndexes": [0] }] }),
            ),
    );
}

/// Responses keep the order of the requests, even if a later one is ready first.
fn order(scripts: &mut Vec<Script>) {
    let records = json!([batch(&["x"])]);
    // Offset 3 is the end of the log after the first three writes, so this fetch waits.
    let mut waiting = fetch(12, 0, 3, &json!({}));
    waiting["MaxWaitMs"] = json!(300);
    waiting["MinBytes"] = json!(1);
    let mut unacknowledged = call("Produce", 9, produce(9, 0, 0, &records));
    unacknowledged.expects_reply = false;

    scripts.push(
        Script::new("produce/pipelined")
            .topic("a", 1, &[])
            .step(Step::Pipeline(vec![
                call("Produce", 9, produce(9, 0, 1, &records)),
                call("Produce", 9, produce(9, 0, -1, &records)),
                unacknowledged,
                call("Fetch", 12, waiting),
                call("Metadata", 9, json!({ "Topics": [{ "Name": "%T-a" }] })),
                call("Produce", 9, produce(9, 0, 1, &records)),
                call("ListOffsets", 7, latest_offset("a", 0)),
            ]))
            .step(Step::Pause(Duration::from_millis(1)))
            .call("ListOffsets", 7, latest_offset("a", 0)),
    );
}
