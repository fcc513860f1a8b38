//! Sequences of the consumer protocol (KIP-848): two members, fencing, static members, regular
//! expressions, groups that change their protocol.
//!
//! A group's first member gets epoch 2. Epoch -1 leaves, and -2 is a static member's temporary
//! leave. After `INTERVAL`, the coordinator may compute a new assignment.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use std::time::Duration;

use serde_json::{Value, json};

use super::groups::{
    HEARTBEAT, LEAVE, MEMBER, STATIC_LEAVE, commit, consumer_join, heartbeat, join, leave,
    member_heartbeat, with_coordinator,
};
use crate::script::Script;

const OTHER: &str = "AAAAAAAAAAAAAAAAAAAAAg";
/// A little more than `group.consumer.assignment.interval.ms`.
const INTERVAL: Duration = Duration::from_millis(1_200);
const DESCRIBE: &str = "ConsumerGroupDescribe";

pub(super) fn cases(scripts: &mut Vec<Script>) {
    two_members(scripts);
    epochs(scripts);
    subscriptions(scripts);
    static_members(scripts);
    regex_subscriptions(scripts);
    administration(scripts);
    upgrades(scripts);
    upgrades_with_user_data(scripts);
    downgrades(scripts);
    classic_members(scripts);
}

fn describe_request() -> Value {
    json!({ "GroupIds": ["%T-g"] })
}

fn heartbeat_owning(member: &str, epoch: i32, partitions: &Value) -> Value {
    let mut body = member_heartbeat(member, epoch);
    body["TopicPartitions"] = if partitions.as_array().is_none_or(Vec::is_empty) {
        json!([])
    } else {
        json!([{ "TopicId": "$a", "Partitions": partitions }])
    };
    body
}

/// Creates a group in which `MEMBER` owns all partitions in epoch 2, and `OTHER` joined after it.
fn two_member_group(name: &str, partitions: i32) -> Script {
    with_coordinator(format!("consumergroups/{name}"))
        .topic("a", partitions, &[])
        .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
        .pause(INTERVAL)
        .call(HEARTBEAT, 1, consumer_join(OTHER, &json!(["%T-a"])))
}

/// Covers how partitions move when a member leaves or revokes them, and a join within the
/// assignment interval. `MEMBER` starts in epoch 2.
fn two_members(scripts: &mut Vec<Script>) {
    scripts.push(
        two_member_group("handover", 1)
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, LEAVE))
            .pause(INTERVAL)
            .call(HEARTBEAT, 1, member_heartbeat(OTHER, 3))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, member_heartbeat(OTHER, LEAVE))
            .call(DESCRIBE, 1, describe_request()),
    );

    scripts.push(
        two_member_group("revocation", 2)
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, member_heartbeat(OTHER, 3))
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([0, 1])))
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([0])))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, member_heartbeat(OTHER, 3))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, member_heartbeat(OTHER, 3)),
    );

    scripts.push(
        with_coordinator("consumergroups/interval".to_owned())
            .topic("a", 1, &[])
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .call(HEARTBEAT, 1, consumer_join(OTHER, &json!(["%T-a"])))
            .call(DESCRIBE, 1, describe_request())
            .pause(INTERVAL)
            .call(HEARTBEAT, 1, member_heartbeat(OTHER, 2))
            .call(DESCRIBE, 1, describe_request()),
    );
}

/// Covers requests with old, current and future member epochs, and a member that rejoins. In the
/// first case, `MEMBER` moves from epoch 2 to 3 by giving up partition 1.
fn epochs(scripts: &mut Vec<Script>) {
    let offsets = |partition: i32| json!([{ "PartitionIndex": partition, "CommittedOffset": 5 }]);
    let commit_as = |member: &str, epoch: i32, partition: i32| {
        commit(9, "%T-a", "$a", epoch, member, &offsets(partition))
    };
    let fetch_as = |member: &str, epoch: i32| {
        json!({ "Groups": [{ "GroupId": "%T-g", "MemberId": member, "MemberEpoch": epoch,
            "Topics": [{ "Name": "%T-a", "PartitionIndexes": [0] }] }] })
    };

    scripts.push(
        two_member_group("stale-epochs", 2)
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call("OffsetCommit", 9, commit_as(MEMBER, 2, 1))
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([0])))
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([0])))
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([0, 1])))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 4))
            .call("OffsetCommit", 9, commit_as(MEMBER, 2, 0))
            .call("OffsetCommit", 9, commit_as(MEMBER, 2, 1))
            .call("OffsetCommit", 9, commit_as(MEMBER, 1, 0))
            .call("OffsetCommit", 9, commit_as(MEMBER, 3, 1))
            .call("OffsetCommit", 9, commit_as(MEMBER, 4, 0))
            .call("OffsetCommit", 9, commit_as("", -1, 0))
            .call("OffsetCommit", 9, commit_as("stranger", 3, 0))
            .call("OffsetCommit", 8, commit_as(MEMBER, 3, 0))
            .call("OffsetFetch", 9, fetch_as(MEMBER, 3))
            .call("OffsetFetch", 9, fetch_as(MEMBER, 2))
            .call("OffsetFetch", 9, fetch_as(MEMBER, 4))
            .call("OffsetFetch", 9, fetch_as("stranger", 3))
            .call("OffsetFetch", 9, fetch_as("", -1)),
    );

    scripts.push(
        with_coordinator("consumergroups/rejoin".to_owned())
            .topic("a", 2, &[])
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([0, 1])))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, LEAVE))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, LEAVE))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .pause(INTERVAL)
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"]))),
    );
}

fn subscriptions(scripts: &mut Vec<Script>) {
    let mut resubscribe = member_heartbeat(MEMBER, 2);
    resubscribe["SubscribedTopicNames"] = json!(["%T-b"]);
    resubscribe["TopicPartitions"] = json!([{ "TopicId": "$a", "Partitions": [0] }]);
    let mut assignor = member_heartbeat(MEMBER, 3);
    assignor["ServerAssignor"] = json!("range");

    scripts.push(
        with_coordinator("consumergroups/resubscribe".to_owned())
            .topic("a", 1, &[])
            .topic("b", 1, &[])
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .pause(INTERVAL)
            .call(HEARTBEAT, 1, resubscribe)
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, heartbeat_owning(MEMBER, 2, &json!([])))
            .call(HEARTBEAT, 1, assignor)
            .call(DESCRIBE, 1, describe_request()),
    );

    scripts.push(
        with_coordinator("consumergroups/unknown-topic".to_owned())
            .topic("a", 1, &[])
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-none"])))
            .call(DESCRIBE, 1, describe_request()),
    );
}

fn static_members(scripts: &mut Vec<Script>) {
    let with_instance = |mut body: Value| {
        body["InstanceId"] = json!("i1");
        body
    };

    scripts.push(
        with_coordinator("consumergroups/static-replace".to_owned())
            .topic("a", 2, &[])
            .call(HEARTBEAT, 1, with_instance(consumer_join(MEMBER, &json!(["%T-a"]))))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(OTHER, 2)))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(OTHER, LEAVE)))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(OTHER, STATIC_LEAVE)))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(MEMBER, STATIC_LEAVE)))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(MEMBER, 2)))
            .call(HEARTBEAT, 1, with_instance(consumer_join(MEMBER, &json!(["%T-a"]))))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(MEMBER, STATIC_LEAVE)))
            .call(HEARTBEAT, 1, with_instance(consumer_join(OTHER, &json!(["%T-a"]))))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(MEMBER, 2)))
            .call(HEARTBEAT, 1, with_instance(member_heartbeat(MEMBER, LEAVE)))
            .call(
                "LeaveGroup",
                5,
                json!({ "GroupId": "%T-g", "Members": [
                { "MemberId": "", "GroupInstanceId": "i2" },
                { "MemberId": "", "GroupInstanceId": "i1" }] }),
            )
            .call(DESCRIBE, 1, describe_request()),
    );
}

fn regex_subscriptions(scripts: &mut Vec<Script>) {
    let subscribe = |epoch: i32, regex: &str| {
        let mut body = consumer_join(MEMBER, &Value::Null);
        body["MemberEpoch"] = json!(epoch);
        body["SubscribedTopicRegex"] = json!(regex);
        body
    };

    scripts.push(
        with_coordinator("consumergroups/regex".to_owned())
            .topic("a", 1, &[])
            .call(HEARTBEAT, 1, subscribe(0, "%T-[ab]"))
            .until(DESCRIBE, 1, describe_request(), "/Groups/0/GroupEpoch", json!(2))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 1))
            .call(DESCRIBE, 1, describe_request())
            .call(HEARTBEAT, 1, subscribe(2, "["))
            .call(HEARTBEAT, 1, subscribe(2, ""))
            .call(DESCRIBE, 1, describe_request()),
    );

    let regexes = [
        "a(?=b)",
        "[[:alpha:]]*",
        "\\p{L}+",
        "(?i)x",
        "\\Qx\\E",
        "a{1001}",
        "x**",
        "a)(b",
        "(?P<n>x)",
    ];
    for (index, regex) in regexes.into_iter().enumerate() {
        scripts.push(with_coordinator(format!("consumergroups/regex-{index}")).call(
            HEARTBEAT,
            1,
            subscribe(0, &format!("%T-nothing{regex}")),
        ));
    }
}

fn administration(scripts: &mut Vec<Script>) {
    let delete_offset = json!({ "GroupId": "%T-g",
        "Topics": [{ "Name": "%T-a", "Partitions": [{ "PartitionIndex": 0 }] }] });
    let offsets = json!([{ "PartitionIndex": 0, "CommittedOffset": 5 }]);
    let list =
        |states: Value, types: Value| json!({ "StatesFilter": states, "TypesFilter": types });

    let mut script = with_coordinator("consumergroups/administration".to_owned())
        .only_own()
        .topic("a", 1, &[])
        .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
        .call("OffsetCommit", 9, commit(9, "%T-a", "$a", 2, MEMBER, &offsets))
        .call("OffsetDelete", 0, delete_offset.clone())
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }));

    for (states, types) in [
        (json!([]), json!([])),
        (json!(["Stable"]), json!([])),
        (json!([]), json!(["consumer"])),
        (json!(["sTable"]), json!(["CONSUMER"])),
    ] {
        script = script.call("ListGroups", 5, list(states, types));
    }

    scripts.push(
        script
            .call("DescribeGroups", 5, json!({ "Groups": ["%T-g"] }))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, LEAVE))
            .call("ListGroups", 4, json!({ "StatesFilter": ["Empty"] }))
            .call("OffsetDelete", 0, delete_offset)
            .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
            .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] })),
    );
}

/// Builds version 1 consumer metadata for the classic protocol: one topic and its owned partitions.
fn metadata(topic: &str, owned: &[i32]) -> String {
    // Topic names are known only at run time, so `$hex16:` stands for a name with its length.
    let owned_hex = if owned.is_empty() {
        "00000000".to_owned()
    } else {
        let partitions: Vec<String> =
            owned.iter().map(|partition| format!("{partition:08x}")).collect();
        format!("00000001$hex16:{topic}${:08x}{}", owned.len(), partitions.concat())
    };
    // The fields are the version, a list of one topic, null user data and the owned partitions.
    format!("000100000001$hex16:{topic}$ffffffff{owned_hex}")
}

fn classic_join(member: &str, owned: &[i32]) -> Value {
    let mut body = join(9, member, None);
    body["Protocols"] =
        json!([{ "Name": "cooperative-sticky", "Metadata": metadata("%T-a", owned) }]);
    body
}

fn classic_sync(member: &str, generation: i32, assignments: &Value) -> Value {
    json!({ "GroupId": "%T-g", "GenerationId": generation, "MemberId": member,
        "Assignments": assignments, "ProtocolType": "consumer",
        "ProtocolName": "cooperative-sticky" })
}

/// Creates a stable classic group whose only member, `$m`, has both partitions of the topic.
fn classic_group(name: &str) -> Script {
    classic_with(name, "ffffffff")
}

/// Like `classic_group`, with the assignor's user data after the assigned partitions.
fn classic_with(name: &str, user_data: &str) -> Script {
    // This is a version 1 assignment of the partitions 0 and 1.
    let assignment = format!("000100000001$hex16:%T-a$000000020000000000000001{user_data}");
    with_coordinator(format!("consumergroups/{name}"))
        .topic("a", 2, &[])
        .call("JoinGroup", 9, classic_join("", &[]))
        .capture("m", "/MemberId")
        .call("JoinGroup", 9, classic_join("$m", &[]))
        .call(
            "SyncGroup",
            5,
            classic_sync("$m", 1, &json!([{ "MemberId": "$m", "Assignment": assignment }])),
        )
}

/// Covers a classic group that becomes a consumer group when `MEMBER` joins. The classic member
/// `$m` then gives up partition 1.
fn upgrades(scripts: &mut Vec<Script>) {
    scripts.push(
        classic_group("upgrade")
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .call("Heartbeat", 4, heartbeat(1, "$m"))
            .call("SyncGroup", 5, classic_sync("$m", 1, &json!([])))
            .call("JoinGroup", 9, classic_join("$m", &[0, 1]))
            .call("SyncGroup", 5, classic_sync("$m", 1, &json!([])))
            .call("Heartbeat", 4, heartbeat(1, "$m"))
            .call("JoinGroup", 9, classic_join("$m", &[0]))
            .call("SyncGroup", 5, classic_sync("$m", 2, &json!([])))
            .call("Heartbeat", 4, heartbeat(2, "$m"))
            .call("Heartbeat", 4, heartbeat(1, "$m"))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call("DescribeGroups", 6, json!({ "Groups": ["%T-g"] })),
    );
}

/// An assignor's user data would be lost in a consumer-protocol group, which has none.
fn upgrades_with_user_data(scripts: &mut Vec<Script>) {
    for (name, user_data) in
        [("four-bytes", "0000000400000007"), ("empty", "00000000"), ("absent", "")]
    {
        scripts.push(
            classic_with(&format!("upgrade-user-data-{name}"), user_data)
                .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
                .call("Heartbeat", 4, heartbeat(1, "$m"))
                .call("DescribeGroups", 6, json!({ "Groups": ["%T-g"] }))
                .call("LeaveGroup", 3, leave(3, "$m")),
        );
    }
}

/// Covers a group that becomes classic again when its last consumer-protocol member leaves.
fn downgrades(scripts: &mut Vec<Script>) {
    scripts.push(
        classic_group("downgrade")
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .call("JoinGroup", 9, classic_join("$m", &[0]))
            .call("SyncGroup", 5, classic_sync("$m", 2, &json!([])))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, LEAVE))
            .call("DescribeGroups", 6, json!({ "Groups": ["%T-g"] }))
            .call("Heartbeat", 4, heartbeat(2, "$m"))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call("JoinGroup", 9, classic_join("$m", &[0]))
            .call("LeaveGroup", 3, leave(3, "$m")),
    );
}

/// Covers a classic member that joins a consumer group, both an active and an empty one.
fn classic_members(scripts: &mut Vec<Script>) {
    let mut connect = classic_join("", &[]);
    connect["ProtocolType"] = json!("connect");
    scripts.push(
        with_coordinator("consumergroups/classic-member".to_owned())
            .topic("a", 1, &[])
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .pause(INTERVAL)
            .call("JoinGroup", 9, connect)
            .call("JoinGroup", 9, classic_join("", &[]))
            .capture("m", "/MemberId")
            .call("JoinGroup", 9, classic_join("$m", &[]))
            .call("SyncGroup", 5, classic_sync("$m", 2, &json!([])))
            .call("SyncGroup", 5, classic_sync("stranger", 3, &json!([])))
            .call("SyncGroup", 5, classic_sync("$m", 3, &json!([])))
            .call("Heartbeat", 4, heartbeat(3, "$m"))
            .call("Heartbeat", 4, heartbeat(2, "$m"))
            .call("Heartbeat", 4, heartbeat(2, MEMBER))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 2))
            .call(
                "LeaveGroup",
                5,
                json!({ "GroupId": "%T-g", "Members": [
                { "MemberId": "stranger" }, { "MemberId": "$m" }] }),
            )
            .call("Heartbeat", 4, heartbeat(3, "$m")),
    );

    scripts.push(
        with_coordinator("consumergroups/onto-an-empty-group".to_owned())
            .topic("a", 1, &[])
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, LEAVE))
            .call("JoinGroup", 9, classic_join("", &[]))
            .capture("m", "/MemberId")
            .call("JoinGroup", 9, classic_join("$m", &[]))
            .call(DESCRIBE, 1, describe_request())
            .call("LeaveGroup", 3, leave(3, "$m"))
            .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"]))),
    );
}
