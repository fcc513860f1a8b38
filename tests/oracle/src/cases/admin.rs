//! Cases for the remaining admin APIs on one unsecured node: reassignments, elections, the quorum,
//! credentials, ACLs and transaction listings.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use crate::script::Script;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    for version in 0..=1 {
        scripts.push(reassign(version));
        scripts.push(resources(version));
    }
    for version in 0..=2 {
        scripts.push(elect(version));
        scripts.push(quorum(version));
        scripts.push(features(version));
        scripts.push(list_transactions(version));
        scripts.push(Script::new(format!("admin/sasl-authenticate-v{version}")).call(
            "SaslAuthenticate",
            version,
            json!({ "AuthBytes": "" }),
        ));
    }

    for version in 1..=3 {
        scripts.push(acls(version));
    }
    for version in 0..=1 {
        scripts.push(Script::new(format!("admin/sasl-handshake-v{version}")).call(
            "SaslHandshake",
            version,
            json!({ "Mechanism": "PLAIN" }),
        ));
    }
    for version in 1..=3 {
        scripts.push(delegation_tokens(version));
    }

    for version in 1..=2 {
        scripts.push(move_to_log_dirs(version));
    }

    scripts.push(unregister_broker());
    scripts.push(unregister_controller());
    scripts.push(scram());
    scripts.push(Script::new("admin/describe-transactions-v0").call(
        "DescribeTransactions",
        0,
        json!({ "TransactionalIds": ["%T-none", ""] }),
    ));
    scripts.push(list_transactions_by_pattern());
}

/// Covers delegation tokens over PLAINTEXT. Two of the four requests have no version 3.
fn delegation_tokens(version: i16) -> Script {
    let script = Script::new(format!("admin/delegation-tokens-v{version}"))
        .call("CreateDelegationToken", version, json!({ "Renewers": [], "MaxLifetimeMs": -1 }))
        .call("DescribeDelegationToken", version, json!({ "Owners": null }))
        .call("DescribeDelegationToken", version, json!({ "Owners": [] }));
    if version > 2 {
        return script;
    }

    script
        .call("RenewDelegationToken", version, json!({ "Hmac": "00ff", "RenewPeriodMs": -1 }))
        .call("ExpireDelegationToken", version, json!({ "Hmac": "00ff", "ExpiryTimePeriodMs": -1 }))
}

/// Uses only nonexistent log directories, because a real one has a different path on each broker.
fn move_to_log_dirs(version: i16) -> Script {
    let mut script = Script::new(format!("admin/move-to-log-dirs-v{version}")).topic("a", 1, &[]);
    let moves = [("/no/such/dir", "%T-a", 0), ("/no/such/dir", "%T-none", 0), ("dir", "%T-a", 9)];
    for (path, name, partition) in moves {
        let topics = json!([{ "Name": name, "Partitions": [partition] }]);
        let body = json!({ "Dirs": [{ "Path": path, "Topics": topics }] });
        script = script.call("AlterReplicaLogDirs", version, body);
    }
    script.call("AlterReplicaLogDirs", version, json!({ "Dirs": [] }))
}

fn unregister_broker() -> Script {
    let requests = [7, -1, i32::MAX].map(|id| json!({ "BrokerId": id }));
    Script::new("admin/unregister-broker-v0").call_each("UnregisterBroker", 0, requests)
}

fn unregister_controller() -> Script {
    // Node 1 is the only controller, and the other IDs are unknown.
    let requests = [1, 7, -1, i32::MAX].map(|id| json!({ "ControllerId": id }));
    Script::new("admin/unregister-controller-v0").call_each("UnregisterController", 0, requests)
}

/// Covers reassignments on a cluster whose only broker is 1. A null replica list cancels one.
fn reassign(version: i16) -> Script {
    let mut script = Script::new(format!("admin/reassign-v{version}")).topic("a", 2, &[]);
    for replicas in [json!([1]), Value::Null, json!([]), json!([1, 1]), json!([2]), json!([1, 2])] {
        let partitions = json!([{ "PartitionIndex": 0, "Replicas": replicas }]);
        let topics = json!([{ "Name": "%T-a", "Partitions": partitions }]);
        let body = json!({ "TimeoutMs": 10_000, "Topics": topics });
        script = script.call("AlterPartitionReassignments", version, body);
    }

    for (topic, index) in [("%T-a", 9), ("%T-none", 0)] {
        let partitions = json!([{ "PartitionIndex": index, "Replicas": [1] }]);
        let topics = json!([{ "Name": topic, "Partitions": partitions }]);
        let body = json!({ "TimeoutMs": 10_000, "Topics": topics });
        script = script.call("AlterPartitionReassignments", version, body);
    }

    script.call("AlterPartitionReassignments", version, json!({ "Topics": [] }))
}

/// Covers no-op feature updates and all rejected ones. Version 0 has no upgrade type.
fn features(version: i16) -> Script {
    let mut bodies = Vec::new();
    let mut add_request = |updates: &[(&str, i16, i8)]| {
        let update = |(feature, level, upgrade_type): &(&str, i16, i8)| {
            let mut body = json!({ "Feature": feature, "MaxVersionLevel": level });
            if version == 0 {
                body["AllowDowngrade"] = json!(*upgrade_type != 1);
            } else {
                body["UpgradeType"] = json!(upgrade_type);
            }
            body
        };
        let updates: Vec<Value> = updates.iter().map(update).collect();
        bodies.push(json!({ "timeoutMs": 10_000, "FeatureUpdates": updates }));
    };

    // Each update is a feature, a level and a type: 1 upgrade, 2 safe and 3 forced downgrade.
    add_request(&[]);
    add_request(&[("metadata.version", 30, 1)]);
    for level in [31, 29, 7, 6, 0, -1] {
        for upgrade_type in [1, 2, 3] {
            add_request(&[("metadata.version", level, upgrade_type)]);
        }
    }

    add_request(&[("metadata.version", 30, 0)]);
    add_request(&[("metadata.version", 30, 9)]);
    add_request(&[("nope", 1, 1)]);
    add_request(&[("nope", 0, 1)]);
    add_request(&[("group.version", 2, 1)]);
    add_request(&[("group.version", 0, 1)]);
    add_request(&[("group.version", 1, 1), ("nope", 1, 1)]);
    add_request(&[("group.version", 1, 1), ("metadata.version", 30, 1)]);

    Script::new(format!("admin/features-v{version}")).call_each("UpdateFeatures", version, bodies)
}

fn elect(version: i16) -> Script {
    let mut script = Script::new(format!("admin/elect-v{version}")).topic("a", 2, &[]);
    // Type 0 is a preferred election, 1 an unclean one, and 7 is invalid.
    let election_types: &[i8] = if version == 0 { &[0] } else { &[0, 1, 7] };
    for election_type in election_types {
        let topics = json!([
            { "Topic": "%T-a", "Partitions": [0, 1, 9] },
            { "Topic": "%T-none", "Partitions": [0] },
        ]);
        let mut body = json!({ "TopicPartitions": topics, "TimeoutMs": 10_000 });
        if version > 0 {
            body["ElectionType"] = json!(election_type);
        }
        script = script.call("ElectLeaders", version, body);
    }

    script.call("ElectLeaders", version, json!({ "TopicPartitions": [], "TimeoutMs": 10_000 }))
}

fn quorum(version: i16) -> Script {
    let request = |topic: &str, partitions: &[i32]| {
        let partitions: Vec<Value> =
            partitions.iter().map(|index| json!({ "PartitionIndex": index })).collect();
        json!({ "Topics": [{ "TopicName": topic, "Partitions": partitions }] })
    };

    Script::new(format!("admin/quorum-v{version}"))
        .call("DescribeQuorum", version, request("__cluster_metadata", &[0]))
        .call("DescribeQuorum", version, request("__cluster_metadata", &[1]))
        .call("DescribeQuorum", version, request("%T-none", &[0]))
}

fn resources(version: i16) -> Script {
    let mut script = Script::new(format!("admin/config-resources-v{version}"));
    if version == 0 {
        return script.call("ListConfigResources", 0, json!({}));
    }

    // The types are broker (4), broker logger (8) and client metrics (16). The others are invalid.
    for kinds in [json!([4]), json!([8]), json!([16]), json!([4, 8]), json!([99]), json!([4, 0])] {
        script = script.call("ListConfigResources", version, json!({ "ResourceTypes": kinds }));
    }
    script
}

fn list_transactions(version: i16) -> Script {
    let request = |states: Value| json!({ "StateFilters": states, "ProducerIdFilters": [987_654] });
    let script = Script::new(format!("admin/list-transactions-v{version}"))
        .call("ListTransactions", version, request(json!([])))
        .call("ListTransactions", version, request(json!(["Ongoing", "Nonsense", "ongoing"])));
    // Version 2 added the pattern filter.
    if version < 2 {
        return script;
    }

    let requests = ["a.*", "", "(a", "a{2,1}", "\\Qa.b\\E"].map(|pattern| {
        json!({ "StateFilters": ["Nonsense"], "ProducerIdFilters": [],
            "TransactionalIdPattern": pattern })
    });
    script.call_each("ListTransactions", version, requests)
}

fn list_transactions_by_pattern() -> Script {
    let request = |pattern: Value| {
        json!({ "StateFilters": ["Nonsense"], "ProducerIdFilters": [987_654],
            "TransactionalIdPattern": pattern })
    };
    let patterns =
        [json!(""), json!("%T-.*"), json!("["), json!("(?=a)"), json!("a**"), Value::Null];

    let script = Script::new("admin/list-transactions-by-pattern-v2");
    script.call_each("ListTransactions", 2, patterns.map(request))
}

fn acls(version: i16) -> Script {
    // In a filter, 1 means "any". The creation allows Read on a literal topic name.
    let filter = json!({
        "ResourceTypeFilter": 1, "ResourceNameFilter": null, "PatternTypeFilter": 1,
        "PrincipalFilter": null, "HostFilter": null, "Operation": 1, "PermissionType": 1,
    });
    let creation = json!({
        "ResourceType": 2, "ResourceName": "%T-a", "ResourcePatternType": 3,
        "Principal": "User:somebody", "Host": "*", "Operation": 3, "PermissionType": 3,
    });

    Script::new(format!("admin/acls-v{version}"))
        .call("DescribeAcls", version, filter.clone())
        .call("CreateAcls", version, json!({ "Creations": [creation] }))
        .call("DeleteAcls", version, json!({ "Filters": [filter] }))
}

fn scram() -> Script {
    let users = |names: &[&str]| {
        let entries: Vec<Value> = names.iter().map(|name| json!({ "Name": name })).collect();
        json!({ "Users": entries })
    };

    Script::new("admin/scram-v0")
        .call("DescribeUserScramCredentials", 0, users(&["%T-somebody"]))
        .call("DescribeUserScramCredentials", 0, users(&["%T-a", "%T-b", "%T-a"]))
        .call("DescribeUserScramCredentials", 0, users(&[""]))
        .call("DescribeUserScramCredentials", 0, json!({ "Users": null }))
}
