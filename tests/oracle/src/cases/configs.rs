//! DescribeConfigs, AlterConfigs, IncrementalAlterConfigs, DescribeLogDirs, reassignments.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::{
    APPEND, BROKER, BROKER_LOGGER, DELETE, SET, SUBTRACT, TOPIC, batch, config_change, produce,
};
use crate::script::Script;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    describe(scripts);
    alter(scripts);
    incremental(scripts);
    broker_configs(scripts);
    log_dirs(scripts);
    reassignments(scripts);
}

fn resource(kind: i8, name: &str, keys: &Value) -> Value {
    json!({ "ResourceType": kind, "ResourceName": name, "ConfigurationKeys": keys })
}

fn describe(scripts: &mut Vec<Script>) {
    let api = "DescribeConfigs";
    for version in 1..=4 {
        let request =
            |resources: Value| json!({ "Resources": resources, "IncludeSynonyms": false });
        let single = |kind, name, keys: Value| request(json!([resource(kind, name, &keys)]));
        let mut synonyms = single(TOPIC, "%T-a", Value::Null);
        synonyms["IncludeSynonyms"] = json!(true);

        let mut script = Script::new(format!("configs/describe-v{version}"))
            .topic("a", 1, &[("retention.ms", "1234"), ("cleanup.policy", "compact")])
            .call(api, version, single(TOPIC, "%T-a", Value::Null))
            .call(api, version, synonyms)
            .call(api, version, single(TOPIC, "%T-a", json!([])))
            .call(api, version, single(TOPIC, "%T-a", json!(["retention.ms", "no.such.key"])))
            .call(api, version, single(TOPIC, "%T-none", Value::Null))
            .call(api, version, single(TOPIC, "bad name", Value::Null))
            .call(api, version, single(TOPIC, "", Value::Null))
            .call(api, version, request(json!([])))
            .call(api, version, single(BROKER, "1", json!(["log.retention.ms", "num.partitions"])))
            .call(api, version, single(BROKER, "", Value::Null))
            .call(api, version, single(BROKER, "77", Value::Null))
            .call(api, version, single(BROKER, "x", Value::Null))
            .call(api, version, single(0, "x", Value::Null))
            .call(api, version, single(3, "x", Value::Null))
            .call(api, version, single(99, "x", Value::Null))
            .call(api, version, single(BROKER_LOGGER, "1", json!(["kafka.server.KafkaServer"])))
            .call(
                api,
                version,
                request(json!([
                    resource(TOPIC, "%T-a", &json!(["retention.ms"])),
                    resource(TOPIC, "%T-none", &Value::Null)
                ])),
            );

        if version >= 3 {
            let mut documented = single(TOPIC, "%T-a", json!(["retention.ms"]));
            documented["IncludeDocumentation"] = json!(true);
            script = script.call(api, version, documented);
        }
        scripts.push(script);
    }
}

fn broker_configs(scripts: &mut Vec<Script>) {
    let api = "DescribeConfigs";
    for (name, synonyms) in [("broker", false), ("broker-with-synonyms", true)] {
        scripts.push(Script::new(format!("configs/{name}")).call(
            api,
            4,
            json!({ "Resources": [resource(BROKER, "1", &Value::Null)],
                "IncludeSynonyms": synonyms }),
        ));
    }
}

fn setting(name: &str, value: &Value) -> Value {
    json!({ "Name": name, "Value": value })
}

fn alter(scripts: &mut Vec<Script>) {
    let api = "AlterConfigs";
    for version in 0..=2 {
        let request = |kind: i8, name: &str, configs: Value, validate_only: Value| {
            json!({ "Resources": [{ "ResourceType": kind, "ResourceName": name,
                "Configs": configs }],
                "ValidateOnly": validate_only })
        };
        let retention = json!([setting("retention.ms", &json!("99"))]);
        let set = |name, value: Value| {
            request(TOPIC, "%T-a", json!([setting(name, &value)]), json!(false))
        };
        let keys = json!(["retention.ms", "segment.ms", "cleanup.policy"]);
        let describe = json!({ "Resources": [resource(TOPIC, "%T-a", &keys)] });

        scripts.push(
            Script::new(format!("configs/alter-v{version}"))
                .topic("a", 1, &[("cleanup.policy", "compact")])
                .call(api, version, request(TOPIC, "%T-a", retention.clone(), json!(true)))
                .call("DescribeConfigs", 4, describe.clone())
                // The non-incremental API replaces everything, so cleanup.policy returns to its
                // default.
                .call(api, version, request(TOPIC, "%T-a", retention.clone(), json!(false)))
                .call("DescribeConfigs", 4, describe.clone())
                .call(api, version, request(TOPIC, "%T-a", json!([]), json!(false)))
                .call("DescribeConfigs", 4, describe)
                .call(api, version, request(TOPIC, "%T-none", retention.clone(), json!(false)))
                .call(api, version, request(TOPIC, "bad name", retention.clone(), json!(false)))
                .call(api, version, set("no.such", json!("1")))
                .call(api, version, set("retention.ms", json!("x")))
                .call(api, version, set("retention.ms", Value::Null))
                .call(api, version, request(99, "%T-a", retention.clone(), json!(false)))
                .call(api, version, request(BROKER, "77", retention.clone(), json!(true)))
                .call(api, version, request(BROKER, "x", retention, json!(true)))
                .call(api, version, json!({ "Resources": [] })),
        );
    }
}

fn incremental(scripts: &mut Vec<Script>) {
    let api = "IncrementalAlterConfigs";
    let entry = |kind: i8, name: &str, changes: Value| {
        json!({ "ResourceType": kind, "ResourceName": name,
            "Configs": changes })
    };
    let set = |name: &str, value: &str| json!([config_change(name, SET, json!(value))]);

    for version in 0..=1 {
        let request =
            |name: &str, changes: Value| json!({ "Resources": [entry(TOPIC, name, changes)] });
        let mut validate = request("%T-a", json!([config_change("segment.ms", SET, json!("777"))]));
        validate["ValidateOnly"] = json!(true);
        let describe = json!({ "Resources": [resource(TOPIC, "%T-a",
            &json!(["retention.ms", "segment.ms", "cleanup.policy"]))] });

        let changes: Vec<Value> = vec![
            json!([config_change("retention.ms", SET, json!("5"))]),
            json!([config_change("cleanup.policy", APPEND, json!("compact"))]),
            json!([config_change("cleanup.policy", SUBTRACT, json!("delete"))]),
            json!([config_change("cleanup.policy", APPEND, json!("compact"))]),
            json!([config_change("cleanup.policy", SUBTRACT, json!("compact"))]),
            json!([config_change("retention.ms", APPEND, json!("6"))]),
            json!([config_change("retention.ms", SUBTRACT, json!("6"))]),
            json!([config_change("retention.ms", DELETE, Value::Null)]),
            json!([config_change("segment.ms", DELETE, Value::Null)]),
            json!([config_change("retention.ms", SET, Value::Null)]),
            json!([config_change("retention.ms", SET, json!("x"))]),
            json!([config_change("no.such.key", SET, json!("x"))]),
            json!([config_change("no.such.key", DELETE, Value::Null)]),
            json!([config_change("retention.ms", 9, json!("1"))]),
            json!([config_change("retention.ms", -1, json!("1"))]),
            json!([
                config_change("retention.ms", SET, json!("1")),
                config_change("retention.ms", SET, json!("2"))
            ]),
            json!([
                config_change("retention.ms", SET, json!("1")),
                config_change("retention.ms", DELETE, Value::Null)
            ]),
            json!([
                config_change("retention.ms", SET, json!("1")),
                config_change("segment.ms", SET, json!("bad"))
            ]),
            json!([]),
        ];

        let mut script = Script::new(format!("configs/incremental-v{version}"))
            .topic("a", 1, &[])
            .call(api, version, validate)
            .call("DescribeConfigs", 4, describe.clone());
        for change in changes {
            script = script.call(api, version, request("%T-a", change)).call(
                "DescribeConfigs",
                4,
                describe.clone(),
            );
        }

        let repeated = ["5", "6"].map(|value| entry(TOPIC, "%T-a", set("retention.ms", value)));
        let unknown_type = entry(99, "x", set("retention.ms", "5"));
        let unknown_broker = entry(BROKER, "77", set("num.io.threads", "5"));
        scripts.push(
            script
                .call(api, version, request("%T-none", set("retention.ms", "5")))
                .call(api, version, request("bad name", set("retention.ms", "5")))
                .call(api, version, json!({ "Resources": repeated }))
                .call(api, version, json!({ "Resources": [unknown_type] }))
                .call(api, version, json!({ "Resources": [unknown_broker], "ValidateOnly": true }))
                .call(api, version, json!({ "Resources": [] })),
        );
    }
}

fn log_dirs(scripts: &mut Vec<Script>) {
    let api = "DescribeLogDirs";
    for version in 1..=5 {
        let request = |topics: Value| json!({ "Topics": topics });
        scripts.push(
            Script::new(format!("logdirs/v{version}"))
                .only_own()
                .topic("a", 2, &[])
                .setup("Produce", 9, produce(9, 0, 1, &json!([batch(&["a", "b"])])))
                .call(api, version, request(json!([{ "Topic": "%T-a", "Partitions": [0, 1] }])))
                .call(api, version, request(json!([{ "Topic": "%T-a", "Partitions": [0, 9] }])))
                .call(api, version, request(json!([{ "Topic": "%T-none", "Partitions": [0] }])))
                .call(api, version, request(json!([])))
                .call(api, version, request(Value::Null)),
        );
    }
}

fn reassignments(scripts: &mut Vec<Script>) {
    let api = "ListPartitionReassignments";
    let request = |topics: Value| json!({ "TimeoutMs": 10_000, "Topics": topics });

    scripts.push(
        Script::new("reassignments/v0")
            .topic("a", 2, &[])
            .call(api, 0, request(Value::Null))
            .call(api, 0, request(json!([])))
            .call(api, 0, request(json!([{ "Name": "%T-a", "PartitionIndexes": [0, 1, 9] }])))
            .call(api, 0, request(json!([{ "Name": "%T-none", "PartitionIndexes": [0] }]))),
    );
}
