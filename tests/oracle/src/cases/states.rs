//! Cases that send every request to a classic group in each of its states: commits from members,
//! unknown members and non-members, heartbeats, late joins and syncs, deletions and listings.
//!
//! ```text
//! no group ─▶ CompletingRebalance ─▶ PreparingRebalance ─▶ Stable ─▶ Empty ─▶ deleted
//! ```
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::groups::{
    HEARTBEAT, MEMBER, commit, consumer_join, describe, heartbeat, join, leave, offset_fetch, sync,
    with_coordinator,
};
use super::{UNKNOWN_ID, ZERO_ID};
use crate::script::Script;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    for version in 5..=9 {
        scripts.push(lifecycle(version));
    }
    for version in 2..=10 {
        scripts.push(non_member_commits(version));
    }
    for version in 7..=10 {
        scripts.push(fenced_instances(version));
    }
    for version in 5..=9 {
        scripts.push(replaced_instances(version));
        scripts.push(changed_protocols(version));
    }
    for version in 0..=5 {
        scripts.push(leaving(version));
    }
    for version in 8..=10 {
        scripts.push(fetches(version));
    }

    scripts.push(list_filters());
    scripts.push(classic_requests_to_consumer_group());
}

/// A consumer's metadata and assignment of the classic protocol, version 1: the topic `%T-a`.
const SUBSCRIBED: &str = "000100000001$hex16:%T-a$ffffffff00000000";
const ASSIGNED: &str = "000100000001$hex16:%T-a$0000000100000000ffffffff";

fn subscribed_join(version: i16, member: &str) -> Value {
    let mut body = join(version, member, None);
    body["Protocols"] = json!([{ "Name": "range", "Metadata": SUBSCRIBED }]);
    body
}

/// Sends the requests that apply in any state, as member `$m` of this generation.
fn probe_state(mut script: Script, version: i16, generation: i32) -> Script {
    let offsets = json!([{ "PartitionIndex": 0, "CommittedOffset": generation + 10,
        "CommittedMetadata": "" }]);
    let commit_version = version.min(9);
    let commit_as = |generation: i32, member: &str| {
        commit(commit_version, "%T-a", "$a", generation, member, &offsets)
    };
    let list = |states: Value| json!({ "StatesFilter": states });
    let delete_offset = |topic: &str| {
        json!({ "GroupId": "%T-g",
            "Topics": [{ "Name": topic, "Partitions": [{ "PartitionIndex": 0 }] }] })
    };

    for (generation, member) in [
        (generation, "$m"),
        (generation - 1, "$m"),
        (generation + 1, "$m"),
        (-1, "$m"),
        (generation, "stranger"),
        (generation, ""),
        (-1, "stranger"),
        (-1, ""),
    ] {
        script = script.call("OffsetCommit", commit_version, commit_as(generation, member));
    }
    script = script.call("OffsetFetch", 8, offset_fetch(8, &json!([0])));

    for generation in [generation, generation - 1, generation + 1, -1] {
        script = script.call("Heartbeat", 4, heartbeat(generation, "$m"));
    }
    script = script
        .call("Heartbeat", 4, heartbeat(generation, "stranger"))
        .call("SyncGroup", 5, sync(5, generation - 1, "$m", &json!([])))
        .call("SyncGroup", 5, sync(5, generation, "stranger", &json!([])))
        .call("DescribeGroups", 6, describe(6));

    for states in ["PreparingRebalance", "CompletingRebalance", "Stable", "Empty", "Dead"] {
        script = script.call("ListGroups", 4, list(json!([states])));
    }

    script
        .call("OffsetDelete", 0, delete_offset("%T-a"))
        .call("OffsetDelete", 0, delete_offset("%T-b"))
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
        .call("LeaveGroup", 4, leave(4, "stranger"))
}

fn lifecycle(version: i16) -> Script {
    let assignments = json!([{ "MemberId": "$m", "Assignment": ASSIGNED },
        { "MemberId": "$n", "Assignment": "" }]);
    let script = with_coordinator(format!("groups/states-v{version}"))
        .only_own()
        .topic("a", 1, &[])
        .topic("b", 1, &[])
        .call("JoinGroup", version, subscribed_join(version, ""))
        .capture("m", "/MemberId");

    // The member ID is assigned, but has not been used to join yet.
    let script = script
        .call("Heartbeat", 4, heartbeat(0, "$m"))
        .call("SyncGroup", 5, sync(5, 0, "$m", &json!([])))
        .call("DescribeGroups", 6, describe(6))
        .call("JoinGroup", version, subscribed_join(version, "$m"));

    // CompletingRebalance: the leader has not sent the assignments yet.
    let script = probe_state(script, version, 1);

    // PreparingRebalance: a second member joins, and the group waits for the first.
    // Error 27, REBALANCE_IN_PROGRESS, shows that the second join has arrived.
    let script = script
        .send(2, "JoinGroup", version, subscribed_join(version, ""))
        .receive(2, &[("n", "/MemberId")])
        .send(2, "JoinGroup", version, subscribed_join(version, "$n"))
        .until("Heartbeat", 4, heartbeat(1, "$m"), "/ErrorCode", json!(27));
    let script = probe_state(script, version, 1);

    let script = script
        .call("JoinGroup", version, subscribed_join(version, "$m"))
        .receive(2, &[])
        .call("SyncGroup", 5, sync(5, 1, "$m", &assignments))
        .send(2, "SyncGroup", 5, sync(5, 2, "$n", &json!([])))
        .call("SyncGroup", 5, sync(5, 2, "$m", &assignments))
        .receive(2, &[]);

    // Stable: a late sync gets the same assignment again.
    let script = script.call("SyncGroup", 5, sync(5, 2, "$n", &json!([]))).call(
        "SyncGroup",
        5,
        sync(5, 1, "$n", &json!([])),
    );
    let script = probe_state(script, version, 2);

    // A follower that rejoins unchanged causes no rebalance and gets no member list.
    let script = script
        .call("JoinGroup", version, subscribed_join(version, "$n"))
        .call("Heartbeat", 4, heartbeat(2, "$n"))
        .call("LeaveGroup", 3, leave(3, "$n"))
        .call("LeaveGroup", 3, leave(3, "$m"));

    // Empty: a former member still sends requests. The first probe deletes the group.
    let script = probe_state(script, version, 3);
    let script = probe_state(script, version, 3);
    script.call("JoinGroup", version, subscribed_join(version, "$m"))
}

/// Covers commits without membership: to a missing group, to an offsets-only group, and their
/// deletion.
fn non_member_commits(version: i16) -> Script {
    let offsets = |offset: i64| {
        let mut partition =
            json!({ "PartitionIndex": 0, "CommittedOffset": offset, "CommittedMetadata": "n" });
        if version >= 6 {
            partition["CommittedLeaderEpoch"] = json!(7);
        }
        json!([partition])
    };
    let commit_as = |generation: i32, member: &str, offset: i64| {
        commit(version, "%T-a", "$a", generation, member, &offsets(offset))
    };

    let mut repeated_topic = commit_as(-1, "", 3);
    let topic = repeated_topic["Topics"][0].clone();
    repeated_topic["Topics"] = json!([topic, topic]);
    let mut repeated_partition = commit_as(-1, "", 4);
    let partition = repeated_partition["Topics"][0]["Partitions"][0].clone();
    repeated_partition["Topics"][0]["Partitions"] = json!([partition, partition]);
    let mut no_partitions = commit_as(-1, "", 4);
    no_partitions["Topics"][0]["Partitions"] = json!([]);
    let mut no_group = commit_as(-1, "", 4);
    no_group["GroupId"] = json!("");

    let mut script = with_coordinator(format!("commits/nobody-v{version}"))
        .topic("a", 1, &[])
        .call("OffsetCommit", version, commit_as(-1, "", 5))
        .call("OffsetCommit", version, commit_as(-1, "", 4))
        .call("OffsetFetch", 8, offset_fetch(8, &json!([0])))
        .call("OffsetCommit", version, commit_as(-1, "x", 6))
        .call("OffsetCommit", version, commit_as(0, "", 6))
        .call("OffsetCommit", version, commit_as(-2, "", 6))
        .call("OffsetCommit", version, commit_as(-1, "", i64::MAX))
        .call("OffsetCommit", version, commit_as(-1, "", -2))
        .call("OffsetFetch", 8, offset_fetch(8, &json!([0])))
        .call("OffsetCommit", version, repeated_topic)
        .call("OffsetCommit", version, repeated_partition)
        .call("OffsetCommit", version, no_partitions)
        .call("OffsetCommit", version, no_group)
        .call("DescribeGroups", 6, describe(6));

    if (2..=4).contains(&version) {
        let mut with_retention = commit_as(-1, "", 9);
        with_retention["RetentionTimeMs"] = json!(1000);
        script = script.call("OffsetCommit", version, with_retention);
    }
    if version >= 10 {
        for id in [ZERO_ID, UNKNOWN_ID] {
            script = script
                .call("OffsetCommit", version, commit(version, "", id, -1, "", &offsets(1)))
                .call(
                    "OffsetFetch",
                    version,
                    json!({ "Groups": [{ "GroupId": "%T-g", "Topics": [
                    { "TopicId": id, "PartitionIndexes": [0] }] }] }),
                );
        }
    }

    script
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g", "%T-g"] }))
        .call("OffsetFetch", 8, offset_fetch(8, &json!([0])))
        .call("OffsetCommit", version, commit_as(-1, "", 5))
        .call("OffsetFetch", 8, offset_fetch(8, &json!([0])))
}

/// Covers requests from a static member that another instance has replaced.
fn fenced_instances(version: i16) -> Script {
    let offsets = json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "" }]);
    let assignment = json!([{ "MemberId": "$m", "Assignment": "aa" }]);
    let with_instance = |mut body: Value, instance: &str| {
        body["GroupInstanceId"] = json!(instance);
        body
    };
    let commit_as = |member: &str, generation: i32, instance: &str| {
        with_instance(commit(version, "%T-a", "$a", generation, member, &offsets), instance)
    };

    with_coordinator(format!("commits/instances-v{version}"))
        .topic("a", 1, &[])
        .call("JoinGroup", 5, join(5, "", Some("i1")))
        .capture("m", "/MemberId")
        .call("SyncGroup", 3, with_instance(sync(3, 1, "$m", &assignment), "i1"))
        .call("OffsetCommit", version, commit_as("$m", 1, "i1"))
        .call("OffsetCommit", version, commit_as("$m", 1, "i2"))
        .call("OffsetCommit", version, commit_as("stranger", 1, "i1"))
        .call("OffsetCommit", version, commit_as("$m", 0, "i1"))
        .call("OffsetCommit", version, commit_as("", -1, "i1"))
        .call("JoinGroup", 5, join(5, "", Some("i1")))
        .capture("n", "/MemberId")
        .call("OffsetCommit", version, commit_as("$m", 1, "i1"))
        .call("OffsetCommit", version, commit_as("$n", 1, "i1"))
        .call("SyncGroup", 3, with_instance(sync(3, 1, "$m", &json!([])), "i1"))
        .call("SyncGroup", 3, with_instance(sync(3, 1, "$n", &json!([])), "i2"))
        .call("Heartbeat", 3, with_instance(heartbeat(1, "$m"), "i1"))
        .call("Heartbeat", 3, with_instance(heartbeat(1, "$n"), "i2"))
        .call(
            "LeaveGroup",
            3,
            json!({ "GroupId": "%T-g", "Members": [
            { "MemberId": "$m", "GroupInstanceId": "i1" },
            { "MemberId": "$n", "GroupInstanceId": "i2" },
            { "MemberId": "$n", "GroupInstanceId": "i1" }] }),
        )
        .call("DescribeGroups", 5, describe(5))
}

/// Covers a static member that rejoins with different metadata, as the leader, or with an unknown
/// ID.
fn replaced_instances(version: i16) -> Script {
    let sync_version = version.min(5);
    let with_instance = |mut body: Value| {
        body["GroupInstanceId"] = json!("i1");
        body
    };
    let assignment = |name: &str| json!([{ "MemberId": name, "Assignment": "aa" }]);
    let mut changed_metadata = join(version, "", Some("i1"));
    changed_metadata["Protocols"] = json!([{ "Name": "range", "Metadata": "0002" }]);
    let mut stranger = join(version, "stranger", Some("i1"));
    stranger["Protocols"] = json!([{ "Name": "range", "Metadata": "0001" }]);

    with_coordinator(format!("groups/replaced-v{version}"))
        .call("JoinGroup", version, join(version, "", Some("i1")))
        .capture("m", "/MemberId")
        .call(
            "SyncGroup",
            sync_version,
            with_instance(sync(sync_version, 1, "$m", &assignment("$m"))),
        )
        .call("JoinGroup", version, stranger)
        .call("JoinGroup", version, join(version, "$m", Some("i2")))
        .call("JoinGroup", version, changed_metadata)
        .capture("n", "/MemberId")
        .call(
            "SyncGroup",
            sync_version,
            with_instance(sync(sync_version, 2, "$n", &assignment("$n"))),
        )
        .call("JoinGroup", version, join(version, "$n", Some("i1")))
        .capture("n", "/MemberId")
        .call("DescribeGroups", 5, describe(5))
        .call(
            "LeaveGroup",
            3,
            json!({ "GroupId": "%T-g", "Members": [
            { "MemberId": "stranger", "GroupInstanceId": "i1" },
            { "MemberId": "", "GroupInstanceId": "i1" },
            { "MemberId": "", "GroupInstanceId": "i1" }] }),
        )
        .call("JoinGroup", version, join(version, "$n", Some("i1")))
}

/// Covers a SyncGroup request that names a different protocol than the group's.
fn changed_protocols(version: i16) -> Script {
    let sync_with = |kind: Value, name: Value| {
        let mut body = sync(5, 1, "$m", &json!([{ "MemberId": "$m", "Assignment": "aa" }]));
        body["ProtocolType"] = kind;
        body["ProtocolName"] = name;
        body
    };
    let mut two_protocols = join(version, "$m", None);
    two_protocols["Protocols"] = json!([
        { "Name": "roundrobin", "Metadata": "01" }, { "Name": "range", "Metadata": "02" }]);

    with_coordinator(format!("groups/protocols-v{version}"))
        .call("JoinGroup", version, join(version, "", None))
        .capture("m", "/MemberId")
        .call("JoinGroup", version, two_protocols)
        .call("SyncGroup", 5, sync_with(json!("connect"), json!("roundrobin")))
        .call("SyncGroup", 5, sync_with(json!("consumer"), json!("range")))
        .call("SyncGroup", 5, sync_with(json!("consumer"), Value::Null))
        .call("SyncGroup", 5, sync_with(Value::Null, json!("roundrobin")))
        .call("SyncGroup", 5, sync_with(Value::Null, Value::Null))
        .call("DescribeGroups", 5, describe(5))
        .call("LeaveGroup", 3, leave(3, "$m"))
}

fn leaving(version: i16) -> Script {
    let mut script = with_coordinator(format!("groups/leaving-v{version}"))
        .call("LeaveGroup", version, leave(version, "stranger"))
        .call("JoinGroup", 3, join(3, "", None))
        .capture("m", "/MemberId")
        .call("LeaveGroup", version, leave(version, ""));

    if version >= 3 {
        let members = |list: Value| json!({ "GroupId": "%T-g", "Members": list });
        for list in [
            json!([]),
            json!([{ "MemberId": "stranger" }, { "MemberId": "other" }]),
            json!([{ "MemberId": "$m", "GroupInstanceId": "i1" }]),
            json!([{ "MemberId": "$m" }, { "MemberId": "$m" }]),
        ] {
            script = script.call("LeaveGroup", version, members(list));
        }
    } else {
        script = script.call("LeaveGroup", version, leave(version, "$m"));
    }

    let mut no_group = leave(version, "x");
    no_group["GroupId"] = json!("");
    script.call("LeaveGroup", version, no_group).call("DescribeGroups", 5, describe(5))
}

/// Covers several groups in one request, repeated topics, and deleted topics.
fn fetches(version: i16) -> Script {
    let offsets =
        json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "note" }]);
    let topic = |name: &str, id: &str, partitions: Value| {
        if version >= 10 {
            json!({ "TopicId": id, "PartitionIndexes": partitions })
        } else {
            json!({ "Name": name, "PartitionIndexes": partitions })
        }
    };
    let topic_a = |partitions: Value| topic("%T-a", "$a", partitions);
    let request = |groups: Value| json!({ "Groups": groups });
    let group = |topics: Value| json!({ "GroupId": "%T-g", "Topics": topics });
    let api = "OffsetFetch";

    with_coordinator(format!("commits/fetched-v{version}"))
        .topic("a", 2, &[])
        .topic("b", 1, &[])
        .setup("OffsetCommit", 8, commit(8, "%T-a", "", -1, "", &offsets))
        .setup("OffsetCommit", 8, commit(8, "%T-b", "", -1, "", &offsets))
        .call(
            api,
            version,
            request(json!([group(json!([topic_a(json!([0])), topic_a(json!([1]))]))])),
        )
        .call(api, version, request(json!([group(json!([topic_a(json!([0, 0]))]))])))
        .call(
            api,
            version,
            request(json!([
                group(json!([topic_a(json!([0]))])),
                group(json!([topic_a(json!([1]))]))
            ])),
        )
        .call(api, version, request(json!([group(Value::Null), group(json!([]))])))
        .call(api, version, request(json!([{ "GroupId": "", "Topics": null }])))
        .call(
            api,
            version,
            request(json!([group(json!([
                topic("%T-none", UNKNOWN_ID, json!([0])),
                topic_a(json!([-1]))
            ]))])),
        )
        .call(api, version, request(json!([group(Value::Null)])))
        .setup("DeleteTopics", 5, json!({ "TopicNames": ["%T-b"], "TimeoutMs": 30_000 }))
        .until(
            api,
            8,
            json!({ "Groups": [{ "GroupId": "%T-g",
                "Topics": [{ "Name": "%T-b", "PartitionIndexes": [0] }] }] }),
            "/Groups/0/Topics/0/Partitions/0/CommittedOffset",
            json!(-1),
        )
        .call(api, version, request(json!([group(Value::Null)])))
}

fn list_filters() -> Script {
    let request =
        |states: Value, kinds: Value| json!({ "StatesFilter": states, "TypesFilter": kinds });
    let offsets = json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "" }]);
    let mut script = with_coordinator("groups/listed".to_owned())
        .only_own()
        .topic("a", 1, &[])
        .setup("OffsetCommit", 8, commit(8, "%T-a", "", -1, "", &offsets));

    for (states, kinds) in [
        (json!(["Empty"]), json!([])),
        (json!(["empty", "EMPTY"]), json!(["Classic", "Consumer"])),
        (json!([""]), json!([])),
        (json!(["Unknown"]), json!([])),
        (json!(["Assigning", "Reconciling", "NotReady"]), json!([])),
        (json!([]), json!([""])),
        (json!([]), json!(["Unknown"])),
        (json!([]), json!(["Share", "Streams"])),
        (json!([]), json!(["Consumer"])),
    ] {
        script = script.call("ListGroups", 5, request(states, kinds));
    }
    script
}

/// Sends classic-protocol requests to a consumer-protocol group.
fn classic_requests_to_consumer_group() -> Script {
    let offsets = json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "" }]);
    let commit_as = |version: i16, member: &str, epoch: i32| {
        commit(version, "%T-a", "$a", epoch, member, &offsets)
    };

    let mut script = with_coordinator("consumergroups/classic-requests".to_owned())
        .topic("a", 1, &[])
        .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])));
    for version in 2..=10 {
        for (member, epoch) in [(MEMBER, 2), (MEMBER, 1), (MEMBER, 5), ("stranger", 2), ("", -1)] {
            script = script.call("OffsetCommit", version, commit_as(version, member, epoch));
        }
    }

    script
        .call("Heartbeat", 4, heartbeat(2, MEMBER))
        .call("SyncGroup", 5, sync(5, 2, MEMBER, &json!([])))
        .call("JoinGroup", 9, join(9, MEMBER, None))
        .call("LeaveGroup", 2, leave(2, "stranger"))
        .call("LeaveGroup", 5, leave(5, MEMBER))
        .call("ConsumerGroupDescribe", 1, json!({ "GroupIds": ["%T-g"] }))
}
