//! ApiVersions, Metadata, DescribeCluster, DescribeTopicPartitions, and broken frames.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::{UNKNOWN_ID, ZERO_ID};
use crate::script::{RAW_CORRELATION_ID, Script, Step, call};

pub(super) fn cases(scripts: &mut Vec<Script>) {
    api_versions(scripts);
    metadata(scripts);
    metadata_edges(scripts);
    cluster(scripts);
    connections(scripts);
    topic_partitions(scripts);
    frames(scripts);
}

fn api_versions(scripts: &mut Vec<Script>) {
    for version in 0..=5 {
        let body = if version >= 3 {
            json!({ "ClientSoftwareName": "oracle", "ClientSoftwareVersion": "1.0" })
        } else {
            json!({})
        };
        scripts.push(Script::new(format!("apiversions/v{version}")).call(
            "ApiVersions",
            version,
            body,
        ));
    }

    for (name, software, software_version) in [
        ("empty-name", "", "1"),
        ("empty-version", "oracle", ""),
        ("odd-name", "or acle!", "1"),
        ("dashes", "-oracle-", "1"),
        ("dots", "a.b-c", "1.0.0-rc1"),
    ] {
        scripts.push(Script::new(format!("apiversions/software-{name}")).call(
            "ApiVersions",
            3,
            json!({ "ClientSoftwareName": software, "ClientSoftwareVersion": software_version }),
        ));
    }

    // The request names the intended cluster and node, either both or neither.
    let request_for = |cluster: Value, node: i32| {
        json!({ "ClientSoftwareName": "oracle", "ClientSoftwareVersion": "1.0",
            "ClusterId": cluster, "NodeId": node })
    };
    let our_cluster = json!("$cluster");
    for (name, cluster, node) in [
        ("this-one", our_cluster.clone(), 1),
        ("another-node", our_cluster.clone(), 2),
        ("another-cluster", json!("another"), 1),
        ("an-empty-cluster", json!(""), 1),
        ("only-the-cluster", our_cluster.clone(), -1),
        ("only-the-node", Value::Null, 1),
        ("a-negative-node", our_cluster, -2),
        ("nobody", Value::Null, -1),
    ] {
        scripts.push(
            Script::new(format!("apiversions/meant-{name}"))
                .setup("Metadata", 12, json!({ "Topics": [] }))
                .capture("cluster", "/ClusterId")
                .call("ApiVersions", 5, request_for(cluster, node))
                // A client that names the wrong target gets an error, and the connection stays
                // usable.
                .call("DescribeCluster", 0, json!({})),
        );
    }

    // An unknown version gets UNSUPPORTED_VERSION and the supported ranges, in version 0.
    let api_versions_key = 18;
    let mut request = header(api_versions_key, 99);
    // The software's name and version are compact strings, between two empty lists of tags.
    request.extend_from_slice(&[0, 2, b'x', 2, b'y', 0]);
    scripts.push(
        Script::new("apiversions/unsupported-version")
            .step(Step::Raw(framed(&request), Some(("ApiVersions".to_owned(), 0)))),
    );
}

fn metadata_request(version: i16, names: &[&str]) -> Value {
    let topics: Vec<Value> = names.iter().map(|name| json!({ "Name": name })).collect();
    let mut body = json!({ "Topics": topics });
    if version >= 4 {
        body["AllowAutoTopicCreation"] = json!(false);
    }
    body
}

fn metadata(scripts: &mut Vec<Script>) {
    for version in 0..=13 {
        let mut script = Script::new(format!("metadata/v{version}"))
            .only_own()
            .topic("a", 3, &[])
            .topic("b", 1, &[])
            .call("Metadata", version, metadata_request(version, &["%T-a"]))
            .call("Metadata", version, metadata_request(version, &["%T-b", "%T-a"]))
            .call("Metadata", version, metadata_request(version, &["%T-a", "%T-a"]));

        // In version 0 an empty list means all topics, later it means none and null means all.
        script = script.call("Metadata", version, metadata_request(version, &[]));
        if version >= 1 {
            let mut body = metadata_request(version, &[]);
            body["Topics"] = Value::Null;
            script = script.call("Metadata", version, body);
        }

        if version >= 4 {
            script =
                script.call("Metadata", version, metadata_request(version, &["%T-none"])).call(
                    "Metadata",
                    version,
                    metadata_request(version, &["%T-none", "%T-a", "bad name!"]),
                );
        }

        if version >= 8 {
            let mut body = metadata_request(version, &["%T-a"]);
            body["IncludeTopicAuthorizedOperations"] = json!(true);
            if version <= 10 {
                body["IncludeClusterAuthorizedOperations"] = json!(true);
            }
            script = script.call("Metadata", version, body);
        }

        if version >= 12 {
            let by_id = |id: &str, name: Value| {
                let mut body = metadata_request(version, &[]);
                body["Topics"] = json!([{ "TopicId": id, "Name": name }]);
                body
            };
            script = script
                .call("Metadata", version, by_id("$a", Value::Null))
                .call("Metadata", version, by_id(UNKNOWN_ID, Value::Null))
                .call("Metadata", version, by_id("$a", json!("%T-b")))
                .call("Metadata", version, by_id(ZERO_ID, json!("%T-b")));
        }
        scripts.push(script);
    }
}

fn metadata_edges(scripts: &mut Vec<Script>) {
    let names = ["", ".", "..", "a b", "a/b", "é", "a:b", "__consumer_offsets_", "A.b_c-9"];
    let mut script = Script::new("metadata/invalid-names").only_own();
    for name in names {
        script = script.call("Metadata", 12, metadata_request(12, &[name]));
    }
    let long = "x".repeat(250);
    script = script.call("Metadata", 12, metadata_request(12, &[long.as_str()]));
    scripts.push(script);

    // Metadata auto-creates the topic, which appears shortly after the first response.
    for version in [1_i16, 4, 9, 12] {
        let mut body = metadata_request(version, &["%T-auto"]);
        if version >= 4 {
            body["AllowAutoTopicCreation"] = json!(true);
        }
        scripts.push(
            Script::new(format!("metadata/auto-create-v{version}"))
                .owns_topic("auto")
                .call("Metadata", version, body.clone())
                .wait_for_topic("auto", 0)
                .call("Metadata", version, body),
        );
    }

    let mut body = metadata_request(12, &["%T-a b", "%T-ok"]);
    body["AllowAutoTopicCreation"] = json!(true);
    scripts.push(
        Script::new("metadata/auto-create-invalid-name")
            .owns_topic("ok")
            .call("Metadata", 12, body),
    );

    scripts.push(Script::new("metadata/id-of-a-topic-in-a-version-without-lookup").call(
        "Metadata",
        10,
        json!({ "Topics": [{ "TopicId": UNKNOWN_ID, "Name": "%T-x" }],
                "AllowAutoTopicCreation": false }),
    ));
}

fn cluster(scripts: &mut Vec<Script>) {
    for version in 0..=2 {
        let mut script =
            Script::new(format!("cluster/v{version}")).call("DescribeCluster", version, json!({}));
        script = script.call(
            "DescribeCluster",
            version,
            json!({ "IncludeClusterAuthorizedOperations": true }),
        );

        if version >= 1 {
            // Type 1 selects the brokers and 2 the controllers. The others are invalid.
            for endpoint in [0, 1, 2, 7] {
                script =
                    script.call("DescribeCluster", version, json!({ "EndpointType": endpoint }));
            }
        }
        if version >= 2 {
            script =
                script.call("DescribeCluster", version, json!({ "IncludeFencedBrokers": true }));
        }
        scripts.push(script);
    }
}

/// Checks that every connection sees the same metadata, whichever thread serves it.
fn connections(scripts: &mut Vec<Script>) {
    let mut script = Script::new("cluster/every-connection").topic("a", 2, &[]);
    for connection in 1..=8 {
        script = script
            .send(connection, "DescribeCluster", 1, json!({}))
            .receive(connection, &[])
            .send(connection, "Metadata", 12, metadata_request(12, &["%T-a"]))
            .receive(connection, &[]);
    }
    scripts.push(script);
}

/// Builds a DescribeTopicPartitions request. A null `cursor` is omitted.
pub(super) fn page_request(names: &[&str], limit: i32, cursor: Value) -> Value {
    let topics: Vec<Value> = names.iter().map(|name| json!({ "Name": name })).collect();
    let mut body = json!({ "Topics": topics, "ResponsePartitionLimit": limit });
    if !cursor.is_null() {
        body["Cursor"] = cursor;
    }
    body
}

pub(super) fn cursor(topic: &str, partition: i32) -> Value {
    json!({ "TopicName": topic, "PartitionIndex": partition })
}

fn topic_partitions(scripts: &mut Vec<Script>) {
    let api = "DescribeTopicPartitions";

    scripts.push(
        Script::new("topicpartitions/v0")
            .only_own()
            .topic("a", 4, &[])
            .topic("b", 2, &[])
            .call(api, 0, page_request(&["%T-a"], 2000, Value::Null))
            .call(api, 0, page_request(&["%T-b", "%T-a"], 2000, Value::Null))
            .call(api, 0, page_request(&["%T-a", "%T-b"], 3, Value::Null))
            .call(api, 0, page_request(&["%T-a", "%T-b"], 3, cursor("%T-a", 3)))
            .call(api, 0, page_request(&["%T-a", "%T-b"], 3, cursor("%T-b", 1)))
            .call(api, 0, page_request(&["%T-a", "%T-b"], 4, Value::Null))
            .call(api, 0, page_request(&["%T-none"], 2000, Value::Null))
            .call(api, 0, page_request(&["%T-none", "%T-a"], 2000, Value::Null))
            .call(api, 0, page_request(&["%T-a"], 0, Value::Null))
            .call(api, 0, page_request(&["%T-a"], -1, Value::Null))
            .call(api, 0, page_request(&["%T-a"], 10, cursor("%T-a", -1)))
            .call(api, 0, page_request(&["%T-a"], 10, cursor("%T-a", 99)))
            .call(api, 0, page_request(&["%T-a"], 10, cursor("%T-zzz", 0)))
            .call(api, 0, page_request(&["bad name"], 10, Value::Null)),
    );
}

/// Encodes the header of a raw request, with the client ID `o`.
fn header(api_key: i16, version: i16) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&api_key.to_be_bytes());
    bytes.extend_from_slice(&version.to_be_bytes());
    bytes.extend_from_slice(&RAW_CORRELATION_ID.to_be_bytes());
    bytes.extend_from_slice(&[0, 1, b'o']);
    bytes
}

/// Prefixes a payload with its length.
fn framed(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("raw requests are short");
    [&length.to_be_bytes(), payload].concat()
}

/// Sends malformed frames. It records whether the broker responds or disconnects, and that it keeps
/// serving.
fn frames(scripts: &mut Vec<Script>) {
    // API key 3 is Metadata, whose body starts with the number of topics.
    let mut truncated = header(3, 9);
    truncated.extend_from_slice(&[0, 200]);
    let mut trailing_bytes = header(3, 1);
    trailing_bytes.extend_from_slice(&[0, 0, 0, 0, 9, 9, 9]);
    let mut huge_count = header(3, 1);
    huge_count.extend_from_slice(&[0x7f, 0xff, 0xff, 0xff]);
    let mut negative_count = header(3, 0);
    negative_count.extend_from_slice(&[0xff, 0xff, 0xff, 0xfe]);

    let frames: [(&str, Vec<u8>); 11] = [
        ("negative-length", vec![0xff, 0xff, 0xff, 0xff]),
        ("length-zero", vec![0, 0, 0, 0]),
        ("length-beyond-maximum", vec![0x7f, 0xff, 0xff, 0xff]),
        ("unknown-api", framed(&header(9999, 0))),
        ("negative-api", framed(&header(-1, 0))),
        ("metadata-version-too-new", framed(&header(3, 99))),
        ("fetch-version-too-old", framed(&header(1, 3))),
        ("metadata-cut-short", framed(&truncated)),
        ("metadata-bytes-left-over", framed(&trailing_bytes)),
        ("metadata-count-too-large", framed(&huge_count)),
        ("metadata-count-negative", framed(&negative_count)),
    ];
    for (name, bytes) in frames {
        scripts.push(
            Script::new(format!("frames/{name}"))
                .step(Step::Raw(bytes, Some(("Metadata".to_owned(), 1))))
                .call("Metadata", 1, json!({ "Topics": [] })),
        );
    }

    // Kafka 4 has removed these Produce versions. The body has acks=1, a timeout and no topics.
    for version in [0_i16, 1, 2] {
        let mut bytes = header(0, version);
        bytes.extend_from_slice(&[0, 1, 0, 0, 0, 100, 0, 0, 0, 0]);
        scripts.push(
            Script::new(format!("frames/produce-v{version}")).step(Step::Raw(framed(&bytes), None)),
        );
    }

    let calls = vec![
        call("Metadata", 12, json!({ "Topics": [] })),
        call("DescribeCluster", 0, json!({})),
        call("Metadata", 1, json!({ "Topics": [] })),
        call("DescribeCluster", 1, json!({})),
    ];
    scripts.push(Script::new("frames/pipelined").step(Step::Pipeline(calls)));
}
