//! Streams groups (KIP-1071): topologies, internal topics, tasks, endpoints and commits.
//!
//! A group's first member gets epoch 2. Epoch -1 leaves, and -2 is a static member's temporary
//! leave. A join sends a topology of epoch 1, whose only task is partition 0 of subtopology "0".
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::groups::{LEAVE, STATIC_LEAVE, join, member_heartbeat, offset_fetch};
use super::share_groups::{commit_as, configured, describe_request, other_types, subscribe};
use super::with;
use crate::script::Script;

const HEARTBEAT: &str = "StreamsGroupHeartbeat";
const DESCRIBE: &str = "StreamsGroupDescribe";

pub(super) fn cases(scripts: &mut Vec<Script>) {
    let joined = new_case("other-types").call(HEARTBEAT, 1, join_request("m"));
    let others = other_types(joined, "streams").call("ShareGroupHeartbeat", 1, subscribe("s", 0));
    scripts.extend([
        members(0),
        members(1),
        standbys(),
        static_members(),
        invalid(),
        topologies(),
        delayed(),
        others,
    ]);
}

fn new_case(name: &str) -> Script {
    let settings = [
        ("streams.assignment.interval.ms", "0"),
        ("streams.initial.rebalance.delay.ms", "0"),
        ("streams.num.standby.replicas", "1"),
    ];
    configured(format!("streamsgroups/{name}"), &settings)
}

fn heartbeat_owning(member: &str, epoch: i32, active: &Value, standby: &Value) -> Value {
    with(
        member_heartbeat(member, epoch),
        &json!({ "ActiveTasks": active, "StandbyTasks": standby, "WarmupTasks": [] }),
    )
}

fn task(id: &str, partition: i32) -> Value {
    json!([{ "SubtopologyId": id, "Partitions": [partition] }])
}

/// Builds a topology whose only subtopology reads `%T-a` and has the fields of `overrides`.
fn topology(overrides: &Value) -> Value {
    let subtopology = with(json!({ "SubtopologyId": "0", "SourceTopics": ["%T-a"] }), overrides);
    json!({ "Topology": { "Epoch": 1, "Subtopologies": [subtopology] } })
}

fn join_request(member: &str) -> Value {
    let join = with(heartbeat_owning(member, 0, &json!([]), &json!([])), &topology(&json!({})));
    with(join, &json!({ "RebalanceTimeoutMs": 60_000, "ProcessId": member }))
}

/// Covers members with valid and invalid tasks, epochs and topologies, their offset commits, and
/// the conversion of an empty group from and to the classic type.
fn members(version: i16) -> Script {
    let mut stale = join_request("n");
    stale["Topology"]["Epoch"] = json!(0);

    new_case(&format!("members-v{version}"))
        .call("OffsetCommit", 9, commit_as("", -1))
        .call(HEARTBEAT, version, join_request("m"))
        .call("OffsetFetch", 9, offset_fetch(9, &json!([0])))
        .call(HEARTBEAT, version, heartbeat_owning("m", 2, &task("0", 0), &json!([])))
        .call(HEARTBEAT, version, heartbeat_owning("m", 2, &task("0", 1), &json!([])))
        .call(HEARTBEAT, version, heartbeat_owning("m", 2, &task("9", 0), &json!([])))
        .call(HEARTBEAT, version, member_heartbeat("m", 5))
        .call(HEARTBEAT, version, member_heartbeat("x", 2))
        .call(
            HEARTBEAT,
            version,
            with(join_request("n"), &topology(&json!({ "SubtopologyId": "1" }))),
        )
        .call(HEARTBEAT, version, stale)
        .call(DESCRIBE, version, describe_request())
        .call(HEARTBEAT, version, member_heartbeat("m", 2))
        .call("OffsetCommit", 9, commit_as("m", 2))
        .call("OffsetCommit", 9, commit_as("m", 1))
        .call("OffsetCommit", 9, commit_as("m", 4))
        .call("OffsetCommit", 9, commit_as("n", 2))
        .call("OffsetCommit", 8, commit_as("m", 3))
        .call(
            HEARTBEAT,
            version,
            with(member_heartbeat("n", LEAVE), &json!({ "ShutdownApplication": true })),
        )
        .call(DESCRIBE, version, describe_request())
        .call(HEARTBEAT, version, member_heartbeat("m", 3))
        .call(HEARTBEAT, version, member_heartbeat("m", LEAVE))
        .call(DESCRIBE, version, describe_request())
        .call(HEARTBEAT, version, join_request("m"))
        .call(HEARTBEAT, version, member_heartbeat("m", LEAVE))
        .call("JoinGroup", 3, join(3, "", None))
        .call(HEARTBEAT, version, join_request("m"))
        .call("OffsetFetch", 9, offset_fetch(9, &json!([0])))
}

/// Covers a stateful task whose standby, `n`, takes over when `m` leaves.
fn standbys() -> Script {
    let changelog = json!({ "Name": "%T-c",
        "TopicConfigs": [{ "Key": "cleanup.policy", "Value": "compact" }] });
    let stateful =
        |id| with(join_request(id), &topology(&json!({ "StateChangelogTopics": [changelog] })));
    let offsets = json!([{ "SubtopologyId": "0", "Partition": 0, "Offset": 7 }]);
    let overrides = json!({ "UserEndpoint": { "Host": "h", "Port": 1 }, "TaskOffsets": offsets,
        "TaskEndOffsets": offsets, "ClientTags": [{ "Key": "zone", "Value": "z" }] });

    new_case("standbys")
        .owns_topic("c")
        .call(HEARTBEAT, 1, stateful("m"))
        .wait_for_topic("c", 0)
        .until(HEARTBEAT, 1, member_heartbeat("m", 2), "/MemberEpoch", json!(3))
        .call(HEARTBEAT, 1, with(stateful("n"), &overrides))
        .call(DESCRIBE, 1, with(describe_request(), &json!({ "IncludeTopologyDescription": true })))
        .call(HEARTBEAT, 1, member_heartbeat("m", 3))
        .call(HEARTBEAT, 1, member_heartbeat("m", LEAVE))
        .call(HEARTBEAT, 1, heartbeat_owning("n", 4, &json!([]), &task("0", 0)))
        .call(HEARTBEAT, 1, heartbeat_owning("n", 5, &task("0", 0), &json!([])))
        .call(DESCRIBE, 1, describe_request())
}

fn static_members() -> Script {
    let with_instance = |body| with(body, &json!({ "InstanceId": "i", "ProcessId": "p" }));
    new_case("statics")
        .call(HEARTBEAT, 1, with_instance(join_request("m")))
        .call(HEARTBEAT, 1, with_instance(join_request("n")))
        .call(HEARTBEAT, 1, with_instance(member_heartbeat("m", STATIC_LEAVE)))
        .call(DESCRIBE, 1, describe_request())
        .call(HEARTBEAT, 1, with_instance(join_request("n")))
        .call(HEARTBEAT, 1, with_instance(member_heartbeat("m", 2)))
        .call(DESCRIBE, 1, describe_request())
        .call(HEARTBEAT, 1, with_instance(member_heartbeat("n", LEAVE)))
        .call(HEARTBEAT, 1, with_instance(member_heartbeat("n", 2)))
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
        .call(DESCRIBE, 1, describe_request())
}

fn invalid() -> Script {
    let changes = [
        json!({ "GroupId": "" }),
        json!({ "MemberId": "" }),
        json!({ "InstanceId": "" }),
        json!({ "RebalanceTimeoutMs": -1 }),
        json!({ "StandbyTasks": null }),
        json!({ "Topology": null }),
        json!({ "MemberEpoch": 1 }),
        json!({ "MemberEpoch": 1, "Topology": null }),
        json!({ "MemberEpoch": 1, "Topology": null, "WarmupTasks": null }),
        json!({ "MemberEpoch": -2 }),
        json!({ "MemberEpoch": -3 }),
        topology(&json!({ "SourceTopics": ["__consumer_offsets"] })),
        topology(&json!({ "SourceTopics": ["a b"] })),
        topology(&json!({ "SourceTopicRegex": ["a.*"] })),
        topology(&json!({ "StateChangelogTopics": [{ "Name": "%T-c", "Partitions": 2 }] })),
        topology(&json!({ "RepartitionSourceTopics": [{ "Name": "%T-r" }] })),
        topology(&json!({ "SourceTopics": [], "RepartitionSinkTopics": ["%T-r"],
            "RepartitionSourceTopics": [{ "Name": "%T-r" }] })),
    ];

    new_case("invalid")
        .call_each(HEARTBEAT, 1, changes.map(|change| with(join_request("m"), &change)))
        .call(DESCRIBE, 1, json!({ "GroupIds": ["", "%T-g"] }))
}

/// Covers missing topics and conflicting partition counts. Only the last topology is valid.
fn topologies() -> Script {
    let copartitioned = json!([{ "SourceTopics": [0], "RepartitionSourceTopics": [0] }]);
    let topologies = [
        topology(&json!({ "SourceTopics": ["%T-none"] })),
        topology(&json!({ "SourceTopics": ["%T-a", "%T-b"],
                "CopartitionGroups": [{ "SourceTopics": [0, 1] }] })),
        topology(&json!({ "StateChangelogTopics": [{ "Name": "%T-b" }] })),
        topology(&json!({ "RepartitionSourceTopics": [{ "Name": "%T-r", "Partitions": 5 }],
            "CopartitionGroups": copartitioned })),
        json!({ "Topology": { "Epoch": 1, "Subtopologies": [
            { "SubtopologyId": "0", "SourceTopics": ["%T-a"], "RepartitionSinkTopics": ["%T-r"] },
            { "SubtopologyId": "1", "SourceTopics": ["%T-b"], "CopartitionGroups": copartitioned,
                "RepartitionSourceTopics": [{ "Name": "%T-r" }] }] } }),
    ];

    let mut script = new_case("topologies").topic("b", 3, &[]).owns_topic("r");
    for topology in &topologies {
        script = script
            .call(HEARTBEAT, 1, with(join_request("m"), topology))
            .setup(HEARTBEAT, 1, member_heartbeat("m", LEAVE))
            .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }));
    }
    script.wait_for_topic("r", 2).call(HEARTBEAT, 1, with(join_request("m"), &topologies[4]))
}

/// Covers a group during its initial rebalance delay, with a missing topic and a missing tag.
fn delayed() -> Script {
    let settings = [
        ("streams.initial.rebalance.delay.ms", "600000"),
        ("streams.rack.aware.assignment.tags", "zone"),
    ];
    configured("streamsgroups/delayed".to_owned(), &settings)
        .call(
            HEARTBEAT,
            1,
            with(join_request("m"), &topology(&json!({ "SourceTopics": ["%T-none"] }))),
        )
        .call(HEARTBEAT, 0, member_heartbeat("m", 1))
        .call(DESCRIBE, 1, describe_request())
}
