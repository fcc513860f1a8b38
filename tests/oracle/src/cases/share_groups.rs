//! Share groups at the group coordinator: membership, offsets, and requests of other group types.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::groups::{
    LEAVE, commit, consumer_join, heartbeat, join, leave, member_heartbeat, offset_fetch,
    with_coordinator,
};
use super::{GROUP, SET, batch, config_change, produce, with};
use crate::script::Script;

const HEARTBEAT: &str = "ShareGroupHeartbeat";
const DESCRIBE: &str = "ShareGroupDescribe";
const OFFSETS: &str = "DescribeShareGroupOffsets";
const ALTER: &str = "AlterShareGroupOffsets";
const DELETE: &str = "DeleteShareGroupOffsets";

pub(super) fn cases(scripts: &mut Vec<Script>) {
    scripts.extend([members(), invalid(), offsets(), other_types(joined("other-types"), "share")]);
}

pub(super) fn subscribe(member: &str, epoch: i32) -> Value {
    with(member_heartbeat(member, epoch), &json!({ "SubscribedTopicNames": ["%T-a"] }))
}

pub(super) fn describe_request() -> Value {
    json!({ "GroupIds": ["%T-g"], "IncludeAuthorizedOperations": true })
}

/// Starts a case whose group has these settings.
pub(super) fn configured(name: String, settings: &[(&str, &str)]) -> Script {
    let resource = json!({ "ResourceType": GROUP, "ResourceName": "%T-g" });
    let set = |(name, value): &(&str, &str)| config_change(name, SET, json!(value));
    let configs = json!({ "Configs": settings.iter().map(set).collect::<Vec<_>>() });

    // A broker that knows the topic has also applied the earlier change.
    with_coordinator(name)
        .setup("IncrementalAlterConfigs", 1, json!({ "Resources": [with(resource, &configs)] }))
        .topic("a", 1, &[])
}

fn new_case(name: &str) -> Script {
    configured(format!("sharegroups/{name}"), &[("share.assignment.interval.ms", "0")])
}

fn all_offsets() -> Value {
    json!({ "Groups": [{ "GroupId": "%T-g", "Topics": null }] })
}

/// Creates a group in which member `m` has partition 0 in epoch 3.
fn joined(name: &str) -> Script {
    new_case(name)
        .call(HEARTBEAT, 1, subscribe("m", 0))
        .until(
            OFFSETS,
            1,
            all_offsets(),
            "/Groups/0/Topics/0/Partitions/0/PartitionIndex",
            json!(0),
        )
        .call(HEARTBEAT, 1, member_heartbeat("m", 2))
}

/// Covers current, stale and unknown members. Member `m` starts in epoch 3.
fn members() -> Script {
    joined("members")
        .call(HEARTBEAT, 1, member_heartbeat("m", 3))
        .call(HEARTBEAT, 1, subscribe("m", 2))
        .call(HEARTBEAT, 1, member_heartbeat("m", 1))
        .call(HEARTBEAT, 1, member_heartbeat("m", 9))
        .call(HEARTBEAT, 1, member_heartbeat("x", 3))
        .call(HEARTBEAT, 1, member_heartbeat("x", LEAVE))
        .call(HEARTBEAT, 1, with(subscribe("n", 0), &json!({ "RackId": "r" })))
        .call(DESCRIBE, 1, describe_request())
        .call(HEARTBEAT, 1, subscribe("m", 0))
        .call(
            HEARTBEAT,
            1,
            with(member_heartbeat("n", 4), &json!({ "SubscribedTopicNames": ["%T-none"] })),
        )
        .call(OFFSETS, 1, all_offsets())
        .call(ALTER, 0, reset("%T-a", 0))
        .call(DELETE, 0, deletion("%T-a"))
        .call(HEARTBEAT, 1, member_heartbeat("n", LEAVE))
        .call(DESCRIBE, 1, describe_request())
        .call(HEARTBEAT, 1, member_heartbeat("m", LEAVE))
        .call(DESCRIBE, 1, describe_request())
        .call("JoinGroup", 9, join(9, "", None))
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
        .call(DESCRIBE, 1, describe_request())
}

/// Covers malformed requests, a missing group, and a group that an offset commit made classic.
fn invalid() -> Script {
    let changes = [
        json!({ "GroupId": "" }),
        json!({ "MemberId": " " }),
        json!({ "RackId": "" }),
        json!({ "SubscribedTopicNames": [] }),
        json!({ "SubscribedTopicNames": null }),
        json!({ "MemberEpoch": -2 }),
        json!({ "MemberEpoch": -1 }),
        json!({ "MemberEpoch": 1 }),
    ];
    let nameless = json!({ "GroupId": "" });

    new_case("invalid")
        .call_each(HEARTBEAT, 1, changes.map(|change| with(subscribe("m", 0), &change)))
        .call(DESCRIBE, 1, json!({ "GroupIds": [""] }))
        .call(OFFSETS, 1, all_offsets())
        .call(OFFSETS, 1, json!({ "Groups": [{ "GroupId": "", "Topics": null }] }))
        .call(ALTER, 0, with(reset("%T-a", 0), &nameless))
        .call(DELETE, 0, with(deletion("%T-a"), &nameless))
        .call(DELETE, 0, deletion("%T-a"))
        .call(DELETE, 0, json!({ "GroupId": "%T-g", "Topics": [] }))
        .call("OffsetCommit", 9, commit_as("", -1))
        .call(HEARTBEAT, 1, subscribe("m", 0))
        .call(DESCRIBE, 1, describe_request())
        .call(ALTER, 0, reset("%T-a", 0))
}

fn reset(topic: &str, partition: i32) -> Value {
    json!({ "GroupId": "%T-g", "Topics": [{ "TopicName": topic,
        "Partitions": [{ "PartitionIndex": partition, "StartOffset": 1 }] }] })
}

fn deletion(topic: &str) -> Value {
    json!({ "GroupId": "%T-g", "Topics": [{ "TopicName": topic }] })
}

fn offsets() -> Script {
    let named = json!({ "Groups": [{ "GroupId": "%T-g", "Topics": [
        { "TopicName": "%T-a", "Partitions": [0] },
        { "TopicName": "%T-none", "Partitions": [0] }] }] });

    new_case("offsets")
        .setup("Produce", 12, produce(12, 0, -1, &json!([batch(&["a", "b", "c"])])))
        .call(ALTER, 0, reset("%T-a", 0))
        .call(DESCRIBE, 1, describe_request())
        .call(OFFSETS, 0, all_offsets())
        .call(OFFSETS, 1, named.clone())
        .call(ALTER, 0, reset("%T-a", 7))
        .call(ALTER, 0, reset("%T-none", 0))
        .call(DELETE, 0, deletion("%T-none"))
        .call(DELETE, 0, deletion("%T-a"))
        .call(DELETE, 0, deletion("%T-a"))
        .call(OFFSETS, 1, all_offsets())
        .call(ALTER, 0, reset("%T-a", 0))
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
        .call(OFFSETS, 1, named)
}

pub(super) fn commit_as(member: &str, epoch: i32) -> Value {
    commit(9, "%T-a", "$a", epoch, member, &json!([{ "PartitionIndex": 0, "CommittedOffset": 5 }]))
}

/// Sends the requests of classic and consumer groups to a group of type `kind` with member `m`.
pub(super) fn other_types(script: Script, kind: &str) -> Script {
    let delete_offset = json!({ "GroupId": "%T-g",
        "Topics": [{ "Name": "%T-a", "Partitions": [{ "PartitionIndex": 0 }] }] });
    script
        .only_own()
        .call("ListGroups", 5, json!({ "TypesFilter": [kind], "StatesFilter": ["stable"] }))
        .call("JoinGroup", 9, join(9, "", None))
        .call("Heartbeat", 4, heartbeat(1, "m"))
        .call("LeaveGroup", 5, leave(5, "m"))
        .call("DescribeGroups", 6, json!({ "Groups": ["%T-g"] }))
        .call("ConsumerGroupHeartbeat", 1, consumer_join("c", &json!(["%T-a"])))
        .call("ConsumerGroupDescribe", 1, describe_request())
        .call("OffsetCommit", 9, commit_as("", -1))
        .call("OffsetFetch", 9, offset_fetch(9, &json!([0])))
        .call("OffsetDelete", 0, delete_offset)
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
}
