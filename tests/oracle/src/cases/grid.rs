//! The remaining edge cases of each API in every version: repeated names, empty lists, and unknown
//! names and numbers.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::discovery::{cursor, page_request};
use super::quotas::{MATCH_ANY, MATCH_DEFAULT, MATCH_NAME, component, remove, set};
use super::{
    APPEND, BROKER, BROKER_LOGGER, CLIENT_METRICS, DELETE, GROUP, SET, TOPIC, UNKNOWN_ID, ZERO_ID,
    batch, config_change, produce, with,
};
use crate::script::Script;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    for version in 0..=6 {
        scripts.push(coordinators(version));
    }
    for version in 1..=6 {
        scripts.push(deletions(version));
    }
    for version in 1..=4 {
        scripts.push(describe_configs(version));
    }
    for version in 0..=2 {
        scripts.push(alter_configs(version));
        scripts.push(elections(version));
    }
    for version in 1..=5 {
        scripts.push(log_dirs(version));
    }
    for version in 0..=1 {
        scripts.push(group_configs(version));
        scripts.push(quota_filters(version));
        scripts.push(config_resources(version));
        scripts.push(consumer_groups(version));
    }
    for version in 1..=2 {
        scripts.push(features(version));
    }
    for version in 1..=3 {
        scripts.push(acl_kinds(version));
    }

    scripts.push(producers());
    scripts.push(topic_partitions());
    scripts.push(scram());
    scripts.push(whitespace_in_configs());
}

fn coordinators(version: i16) -> Script {
    let script = super::groups::with_coordinator(format!("coordinators/edges-v{version}"));
    let request = |key: Value, kind: i8| match version {
        0 => json!({ "Key": key }),
        1..=3 => json!({ "Key": key, "KeyType": kind }),
        _ => json!({ "CoordinatorKeys": [key, key], "KeyType": kind }),
    };

    let script = script.call("FindCoordinator", version, request(json!("%T-g"), 0));
    if version == 0 {
        return script;
    }

    // A share group's key has the form `group:topic id:partition`.
    let keys = ["%T-g:", "::", "%T-g:AAAAAAAAAAAAAAAAAAAAAQ:x", "%T-g:AAAAAAAAAAAAAAAAAAAAAQ:-1"];
    script.call_each("FindCoordinator", version, keys.map(|key| request(json!(key), 2))).call(
        "FindCoordinator",
        version,
        request(json!("%T-g"), 127),
    )
}

fn deletions(version: i16) -> Script {
    let script = Script::new(format!("delete/edges-v{version}")).topic("a", 1, &[]);
    if version < 6 {
        let names = |names: Value| json!({ "TopicNames": names, "TimeoutMs": 30_000 });
        return script
            .call("DeleteTopics", version, names(json!(["%T-none", "%T-none"])))
            .call("DeleteTopics", version, names(json!(["%T-a", "%T-none", "%T-a"])))
            .call("DeleteTopics", version, names(json!(["%T-a"])));
    }

    let topic = |id: &str, name: Value| json!({ "TopicId": id, "Name": name });
    let topics = |topics: Value| json!({ "Topics": topics, "TimeoutMs": 30_000 });
    let by_name = topic(ZERO_ID, json!("%T-a"));
    let by_id = topic("$a", Value::Null);
    let unknown = topic(UNKNOWN_ID, Value::Null);

    let lists = [
        json!([unknown, unknown]),
        json!([by_id, by_id]),
        json!([by_name, by_id]),
        json!([topic(UNKNOWN_ID, json!("%T-a"))]),
        json!([unknown, by_name]),
    ];
    script.call_each("DeleteTopics", version, lists.map(topics))
}

fn resource(kind: i8, name: &str, keys: Value) -> Value {
    json!({ "ResourceType": kind, "ResourceName": name, "ConfigurationKeys": keys })
}

fn describe_configs(version: i16) -> Script {
    let retention = resource(TOPIC, "%T-a", json!(["retention.ms"]));
    let segment = resource(TOPIC, "%T-a", json!(["segment.ms"]));
    let request = |resources: Value| json!({ "Resources": resources, "IncludeSynonyms": true });

    let mut script =
        Script::new(format!("configs/repeated-v{version}")).topic("a", 1, &[("retention.ms", "5")]);
    for resources in [
        json!([retention, retention]),
        json!([retention, segment]),
        json!([resource(TOPIC, "%T-a", json!(["retention.ms", "retention.ms"]))]),
        json!([resource(TOPIC, "%T-a", json!([""]))]),
        json!([resource(BROKER, "1", json!([]))]),
        json!([resource(BROKER, "01", json!(["num.partitions"]))]),
        json!([resource(BROKER, "-1", json!(["num.partitions"]))]),
        json!([resource(GROUP, "%T-g", json!(["consumer.session.timeout.ms"]))]),
        json!([resource(GROUP, "", json!([]))]),
        json!([resource(CLIENT_METRICS, "%T-m", json!([]))]),
        json!([resource(CLIENT_METRICS, "", json!([]))]),
        json!([resource(BROKER_LOGGER, "", json!([])), resource(BROKER_LOGGER, "77", json!([]))]),
    ] {
        script = script.call("DescribeConfigs", version, request(resources));
    }
    script
}

fn alter_configs(version: i16) -> Script {
    let api = "AlterConfigs";
    let resource = |kind: i8, name: &str, key: &str, value: &str| {
        json!({ "ResourceType": kind, "ResourceName": name,
            "Configs": [{ "Name": key, "Value": value }] })
    };
    let request = |resources: Value, validate_only: bool| {
        json!({ "Resources": resources,
            "ValidateOnly": validate_only })
    };
    let retention = resource(TOPIC, "%T-a", "retention.ms", "5");
    let repeated_key = json!([{ "ResourceType": TOPIC, "ResourceName": "%T-a", "Configs": [
        { "Name": "retention.ms", "Value": "1" }, { "Name": "retention.ms", "Value": "2" }] }]);
    let describe = json!({ "Resources": [{ "ResourceType": TOPIC, "ResourceName": "%T-a",
        "ConfigurationKeys": ["retention.ms"] }] });

    let mut script = Script::new(format!("configs/replaced-v{version}"))
        .topic("a", 1, &[])
        .call(api, version, request(json!([retention, retention]), false))
        .call(api, version, request(repeated_key, false))
        .call("DescribeConfigs", 4, describe.clone());

    for (kind, name, key, value) in [
        (TOPIC, "%T-a", "", "1"),
        (GROUP, "%T-g", "consumer.session.timeout.ms", "50000"),
        (GROUP, "%T-g", "no.such", "1"),
        (GROUP, "", "consumer.session.timeout.ms", "50000"),
        (CLIENT_METRICS, "%T-m", "interval.ms", "1000"),
        (CLIENT_METRICS, "%T-m", "interval.ms", "x"),
        (CLIENT_METRICS, "", "interval.ms", "1000"),
        (BROKER_LOGGER, "1", "kafka", "INFO"),
        (0, "x", "retention.ms", "1"),
    ] {
        script =
            script.call(api, version, request(json!([resource(kind, name, key, value)]), true));
    }

    let partly_valid = json!([resource(TOPIC, "%T-none", "retention.ms", "1"), retention]);
    script.call(api, version, request(partly_valid, false)).call("DescribeConfigs", 4, describe)
}

fn elections(version: i16) -> Script {
    let api = "ElectLeaders";
    let request = |topics: Value| {
        let mut body = json!({ "TopicPartitions": topics, "TimeoutMs": 10_000 });
        if version > 0 {
            body["ElectionType"] = json!(0);
        }
        body
    };
    let topic = |name: &str, partitions: Value| json!({ "Topic": name, "Partitions": partitions });

    let mut script =
        Script::new(format!("admin/elections-v{version}")).only_own().topic("a", 2, &[]);
    for topics in [
        Value::Null,
        json!([topic("%T-a", json!([]))]),
        json!([topic("%T-a", json!([0, 0]))]),
        json!([topic("%T-a", json!([0])), topic("%T-a", json!([0]))]),
        json!([topic("%T-a", json!([0])), topic("%T-a", json!([1]))]),
        json!([topic("bad name", json!([0]))]),
        json!([topic("", json!([-1]))]),
    ] {
        script = script.call(api, version, request(topics));
    }
    script
}

fn log_dirs(version: i16) -> Script {
    let topic = |name: &str, partitions: Value| json!({ "Topic": name, "Partitions": partitions });
    let mut script = Script::new(format!("logdirs/edges-v{version}"))
        .only_own()
        .topic("a", 2, &[])
        .setup("Produce", 9, produce(9, 0, 1, &json!([batch(&["a"])])));
    for topics in [
        json!([topic("%T-a", json!([]))]),
        json!([topic("%T-a", json!([0, 0]))]),
        json!([topic("%T-a", json!([0])), topic("%T-a", json!([1]))]),
        json!([topic("bad name", json!([0]))]),
    ] {
        script = script.call("DescribeLogDirs", version, json!({ "Topics": topics }));
    }
    script
}

/// Covers validate-only changes to groups, client metrics, brokers and loggers. The last request
/// shows that the group's setting was not stored.
fn group_configs(version: i16) -> Script {
    let api = "IncrementalAlterConfigs";
    let resource = |kind: i8, name: &str, configs: Value| {
        json!({ "ResourceType": kind, "ResourceName": name,
            "Configs": configs })
    };
    let single = |kind, name, change: Value| json!([resource(kind, name, json!([change]))]);
    let request = |resources: Value, validate_only: bool| {
        json!({ "Resources": resources,
            "ValidateOnly": validate_only })
    };
    let timeout = config_change("consumer.session.timeout.ms", SET, json!("50000"));

    let mut script = Script::new(format!("resources/validated-v{version}"));
    for resources in [
        json!([resource(GROUP, "%T-g", json!([timeout]))]),
        json!([
            resource(GROUP, "%T-g", json!([timeout])),
            resource(GROUP, "%T-g", json!([timeout]))
        ]),
        json!([resource(GROUP, "%T-g", json!([timeout, timeout]))]),
        single(GROUP, "%T-g", config_change("consumer.session.timeout.ms", APPEND, json!("1"))),
        single(GROUP, "%T-g", config_change("no.such", DELETE, Value::Null)),
        json!([resource(GROUP, "%T-g", json!([]))]),
        single(CLIENT_METRICS, "%T-m", config_change("metrics", APPEND, json!("a"))),
        single(CLIENT_METRICS, "%T-m", config_change("metrics", SET, Value::Null)),
        single(CLIENT_METRICS, "%T-m", config_change("no.such", DELETE, Value::Null)),
        json!([resource(CLIENT_METRICS, "%T-m", json!([]))]),
        single(BROKER, "1", config_change("log.retention.ms", SET, json!("x"))),
        json!([resource(BROKER, "1", json!([]))]),
        single(BROKER_LOGGER, "1", config_change("no.such.logger", SET, json!("INFO"))),
        single(BROKER_LOGGER, "1", config_change("root", SET, json!("LOUD"))),
        single(BROKER_LOGGER, "77", config_change("root", SET, json!("INFO"))),
        json!([resource(0, "x", json!([timeout]))]),
    ] {
        script = script.call(api, version, request(resources, true));
    }

    let describe = json!({ "Resources": [{ "ResourceType": GROUP, "ResourceName": "%T-g",
        "ConfigurationKeys": ["consumer.session.timeout.ms"] }] });
    script.call("DescribeConfigs", 4, describe)
}

fn quota_filters(version: i16) -> Script {
    let api = "DescribeClientQuotas";
    let mut script = Script::new(format!("quotas/all-filters-v{version}"));
    let kinds = ["user", "client-id", "ip"];
    for strict in [false, true] {
        let request = |components: Value| json!({ "Components": components, "Strict": strict });
        for kind in kinds {
            for (match_type, name) in [
                (MATCH_NAME, Some("%T-none")),
                (MATCH_NAME, Some("")),
                (MATCH_DEFAULT, None),
                (MATCH_ANY, None),
            ] {
                let components = json!([component(kind, match_type, name)]);
                script = script.call(api, version, request(components));
            }
        }

        for (first, second) in
            [("user", "client-id"), ("user", "ip"), ("client-id", "ip"), ("ip", "ip")]
        {
            let components =
                json!([component(first, MATCH_ANY, None), component(second, MATCH_ANY, None)]);
            script = script.call(api, version, request(components));
        }
        let components = json!([
            component("user", MATCH_ANY, None),
            component("client-id", MATCH_ANY, None),
            component("ip", MATCH_ANY, None)
        ]);
        script =
            script.call(api, version, request(components)).call(api, version, request(json!([])));
    }

    // This covers every entity type, both default and named, with each key that it accepts.
    let quotas: [(Value, &str); 4] = [
        (json!([{ "EntityType": "user", "EntityName": null }]), "request_percentage"),
        (json!([{ "EntityType": "client-id", "EntityName": null }]), "controller_mutation_rate"),
        (
            json!([{ "EntityType": "user", "EntityName": null },
                { "EntityType": "client-id", "EntityName": null }]),
            "consumer_byte_rate",
        ),
        (json!([{ "EntityType": "ip", "EntityName": "::1" }]), "connection_creation_rate"),
    ];
    let alter = |entity: &Value, ops: Value| {
        json!({ "Entries": [{ "Entity": entity, "Ops": ops }],
            "ValidateOnly": false })
    };
    for (entity, key) in &quotas {
        script = script.call("AlterClientQuotas", version, alter(entity, json!([set(key, 9e8)])));
    }

    for components in [
        json!([component("user", MATCH_DEFAULT, None)]),
        json!([component("client-id", MATCH_DEFAULT, None)]),
        json!([
            component("user", MATCH_DEFAULT, None),
            component("client-id", MATCH_DEFAULT, None)
        ]),
        json!([component("ip", MATCH_NAME, Some("::1"))]),
        json!([]),
    ] {
        for strict in [false, true] {
            let body = json!({ "Components": components, "Strict": strict });
            script = script.call(api, version, body);
        }
    }

    for (entity, key) in &quotas {
        script = script.call("AlterClientQuotas", version, alter(entity, json!([remove(key)])));
    }
    script
}

fn config_resources(version: i16) -> Script {
    let api = "ListConfigResources";
    let mut script =
        Script::new(format!("admin/all-config-resources-v{version}")).only_own().topic("a", 1, &[]);
    let change = |kind: i8, name: &str, key: &str, operation: i8, value: Value| {
        json!({ "Resources": [{ "ResourceType": kind, "ResourceName": name,
            "Configs": [config_change(key, operation, value)] }] })
    };
    let alter = "IncrementalAlterConfigs";
    script = script
        .setup(alter, 1, change(CLIENT_METRICS, "%T-m", "interval.ms", SET, json!("1000")))
        .setup(alter, 1, change(GROUP, "%T-g", "consumer.session.timeout.ms", SET, json!("50000")));

    if version == 0 {
        script = script.call(api, 0, json!({}));
    } else {
        for kinds in [
            json!([]),
            json!([TOPIC]),
            json!([GROUP]),
            json!([TOPIC, TOPIC]),
            json!([GROUP, CLIENT_METRICS]),
        ] {
            script = script.call(api, version, json!({ "ResourceTypes": kinds }));
        }
    }

    script
        .setup(alter, 1, change(CLIENT_METRICS, "%T-m", "interval.ms", DELETE, Value::Null))
        .setup(alter, 1, change(GROUP, "%T-g", "consumer.session.timeout.ms", DELETE, Value::Null))
}

fn consumer_groups(version: i16) -> Script {
    let request =
        |groups: Value| json!({ "GroupIds": groups, "IncludeAuthorizedOperations": true });
    let groups = [json!([]), json!(["%T-g", "%T-g"]), json!(["%T-g", "%T-none", ""])];

    let script = super::groups::with_coordinator(format!("consumergroups/describe-v{version}"));
    super::groups::join_and_sync(script, 3)
        .call_each("ConsumerGroupDescribe", version, groups.map(request))
        .call("LeaveGroup", 3, super::groups::leave(3, "$m"))
}

fn features(version: i16) -> Script {
    let update = |name: &str, level: i16, kind: i8| {
        json!({ "Feature": name, "MaxVersionLevel": level,
            "UpgradeType": kind })
    };
    let request = |updates: Value, validate_only: bool| {
        json!({ "timeoutMs": 10_000, "FeatureUpdates": updates,
            "ValidateOnly": validate_only })
    };

    let mut script = Script::new(format!("admin/features-validated-v{version}"));
    // The kinds are 1 (upgrade), 2 (safe downgrade) and 3 (forced downgrade). 0 is invalid.
    for (name, level, kind) in [
        ("group.version", 1, 1),
        ("group.version", 0, 1),
        ("group.version", 0, 2),
        ("group.version", 0, 3),
        ("group.version", 2, 1),
        ("group.version", 1, 0),
        ("group.version", -1, 1),
        ("metadata.version", 29, 2),
        ("metadata.version", 30, 1),
        ("", 1, 1),
        ("nope", 1, 2),
        ("nope", 0, 2),
    ] {
        script = script.call(
            "UpdateFeatures",
            version,
            request(json!([update(name, level, kind)]), true),
        );
    }

    let unchanged = update("group.version", 1, 1);
    script.call("UpdateFeatures", version, request(json!([unchanged, unchanged]), true)).call(
        "UpdateFeatures",
        version,
        request(json!([unchanged, update("group.version", 0, 2)]), true),
    )
}

/// A broker without an authorizer ignores the content of ACL requests.
fn acl_kinds(version: i16) -> Script {
    let filter = |kind: i8, pattern: i8, operation: i8, permission: i8| {
        json!({ "ResourceTypeFilter": kind, "ResourceNameFilter": "x", "PatternTypeFilter": pattern,
            "PrincipalFilter": "User:x", "HostFilter": "*", "Operation": operation,
            "PermissionType": permission })
    };
    let creation = |kind: i8, pattern: i8, principal: &str| {
        json!({ "ResourceType": kind, "ResourceName": "%T-a", "ResourcePatternType": pattern,
            "Principal": principal, "Host": "*", "Operation": 3, "PermissionType": 3 })
    };

    let mut script = Script::new(format!("admin/acl-kinds-v{version}"));
    // In each of these codes, 0 means "unknown" and 1 means "any".
    for (kind, pattern, operation, permission) in
        [(0, 1, 1, 1), (99, 1, 1, 1), (2, 0, 1, 1), (2, 3, 0, 1), (2, 3, 3, 0), (2, 3, 3, 3)]
    {
        let filter = filter(kind, pattern, operation, permission);
        script = script.call("DescribeAcls", version, filter.clone()).call(
            "DeleteAcls",
            version,
            json!({ "Filters": [filter] }),
        );
    }

    for (kind, pattern, principal) in
        [(0, 3, "User:x"), (99, 3, "User:x"), (2, 1, "User:x"), (2, 3, "nobody"), (2, 4, "")]
    {
        let body = json!({ "Creations": [creation(kind, pattern, principal)] });
        script = script.call("CreateAcls", version, body);
    }

    script.call("CreateAcls", version, json!({ "Creations": [] })).call(
        "DeleteAcls",
        version,
        json!({ "Filters": [] }),
    )
}

fn producers() -> Script {
    let topic =
        |name: &str, partitions: Value| json!({ "Name": name, "PartitionIndexes": partitions });
    let records = json!([with(
        batch(&["x"]),
        &json!({ "producer_id": 940_000, "producer_epoch": 2, "base_sequence": 0 })
    )]);
    let mut script = Script::new("producerids/described").topic("a", 2, &[]).setup(
        "Produce",
        9,
        produce(9, 0, -1, &records),
    );

    for topics in [
        json!([]),
        json!([topic("%T-a", json!([]))]),
        json!([topic("%T-a", json!([0, 0]))]),
        json!([topic("%T-a", json!([0])), topic("%T-a", json!([1]))]),
        json!([topic("%T-a", json!([9, -1]))]),
        json!([topic("%T-none", json!([0])), topic("bad name", json!([0]))]),
    ] {
        script = script.call("DescribeProducers", 0, json!({ "Topics": topics }));
    }
    script
}

fn topic_partitions() -> Script {
    let api = "DescribeTopicPartitions";
    Script::new("topicpartitions/edges-v0")
        .only_own()
        .topic("a", 2, &[])
        .call(api, 0, page_request(&["%T-a", "%T-a"], 2000, Value::Null))
        .call(api, 0, page_request(&["", "%T-a"], 2000, Value::Null))
        .call(api, 0, page_request(&["%T-none", "%T-a", "%T-zzz"], 1, Value::Null))
        .call(api, 0, page_request(&["%T-a"], 1, cursor("", 0)))
        .call(api, 0, page_request(&["%T-a"], 1, cursor("%T-a", 2)))
        .call(api, 0, page_request(&["%T-a"], 1, cursor("%T-a", 1)))
        .call(api, 0, page_request(&["%T-a"], i32::MAX, Value::Null))
        .call(api, 0, page_request(&["%T-a"], i32::MIN, Value::Null))
}

fn scram() -> Script {
    let requests = [json!({ "Users": [] }), json!({ "Users": [{ "Name": "" }, { "Name": "" }] })];
    Script::new("admin/scram-edges-v0").call_each("DescribeUserScramCredentials", 0, requests)
}

/// Checks how values with surrounding whitespace are reported at creation and afterwards.
fn whitespace_in_configs() -> Script {
    let configs = json!([
        { "Name": "retention.ms", "Value": " 7 " },
        { "Name": "cleanup.policy", "Value": " compact , delete" },
        { "Name": "compression.type", "Value": " zstd" },
        { "Name": "preallocate", "Value": " TRUE " },
    ]);
    let mut topic = json!({ "Name": "%T-b", "NumPartitions": 1, "ReplicationFactor": 1 });
    topic["Configs"] = configs;
    let keys = json!(["retention.ms", "cleanup.policy", "compression.type", "preallocate"]);
    let describe = json!({ "Resources": [resource(TOPIC, "%T-b", keys)], "IncludeSynonyms": true });

    Script::new("configs/blanks")
        .owns_topic("b")
        .call("CreateTopics", 7, json!({ "Topics": [topic], "timeoutMs": 30_000 }))
        .until("DescribeConfigs", 4, describe.clone(), "/Results/0/ErrorCode", json!(0))
        .call("DescribeConfigs", 4, describe)
}
