//! Consumer groups: coordinators, the classic protocol, offsets, the consumer protocol (KIP-848).
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use serde_json::{Value, json};

use super::UNKNOWN_ID;
use crate::script::Script;

/// The key types of FindCoordinator.
const GROUP_KEY: i8 = 0;
const TRANSACTION_KEY: i8 = 1;
const SHARE_KEY: i8 = 2;

/// The member epoch of a heartbeat that leaves the group.
pub(super) const LEAVE: i32 = -1;
/// The member epoch with which a static member leaves but keeps its assignment.
pub(super) const STATIC_LEAVE: i32 = -2;

pub(super) fn cases(scripts: &mut Vec<Script>) {
    coordinators(scripts);
    other_coordinators(scripts);
    single_member(scripts);
    two_members(scripts);
    static_members(scripts);
    bad_members(scripts);
    commits(scripts);
    offset_fetches(scripts);
    deletions(scripts);
    listings(scripts);
    consumer_protocol(scripts);
    consumer_protocol_fencing(scripts);
}

/// Builds a FindCoordinator request. `kind` is the key type.
fn find(version: i16, key: &str, kind: i8) -> Value {
    match version {
        0 => json!({ "Key": key }),
        1..=3 => json!({ "Key": key, "KeyType": kind }),
        _ => json!({ "CoordinatorKeys": [key], "KeyType": kind }),
    }
}

/// Creates a script that first waits until the group's coordinator is loaded.
pub(super) fn with_coordinator(name: String) -> Script {
    Script::new(name)
        .until(
            "FindCoordinator",
            4,
            find(4, "%T-g", GROUP_KEY),
            "/Coordinators/0/ErrorCode",
            json!(0),
        )
        .until(
            "OffsetFetch",
            8,
            json!({ "Groups": [{ "GroupId": "%T-g", "Topics": null }] }),
            "/Groups/0/ErrorCode",
            json!(0),
        )
}

fn coordinators(scripts: &mut Vec<Script>) {
    for version in 0..=6 {
        let api = "FindCoordinator";
        let mut script = with_coordinator(format!("coordinators/v{version}"))
            .call(api, version, find(version, "%T-g", GROUP_KEY))
            .call(api, version, find(version, "", GROUP_KEY));

        if version >= 1 {
            for kind in [SHARE_KEY, 3, -1] {
                script = script.call(api, version, find(version, "%T-g", kind));
            }
        }
        if version >= 4 {
            script =
                script.call(api, version, json!({ "CoordinatorKeys": [], "KeyType": 0 })).call(
                    api,
                    version,
                    json!({ "CoordinatorKeys": ["%T-g", "%T-h", ""], "KeyType": 0 }),
                );
        }
        scripts.push(script);
    }
}

/// Covers the lookup of transaction and share group coordinators.
fn other_coordinators(scripts: &mut Vec<Script>) {
    const COORDINATOR_NOT_AVAILABLE: i16 = 15;
    let api = "FindCoordinator";
    // Kafka creates such a coordinator's topic on the first lookup, and is unavailable until then.
    let wait_for_coordinator = |script: Script, key: &str, kind| {
        let code = json!(COORDINATOR_NOT_AVAILABLE);
        script.until_not(api, 6, find(6, key, kind), "/Coordinators/0/ErrorCode", code)
    };

    for version in 1..=6 {
        let name = format!("coordinators/transactions-v{version}");
        let mut script = wait_for_coordinator(Script::new(name), "%T-t", TRANSACTION_KEY);
        for key in ["%T-t", ""] {
            script = script.call(api, version, find(version, key, TRANSACTION_KEY));
        }
        if version >= 4 {
            let keys = |keys: Value| json!({ "CoordinatorKeys": keys, "KeyType": 1 });
            script = script.call(api, version, keys(json!([]))).call(
                api,
                version,
                keys(json!(["%T-t", "%T-u", "%T-t"])),
            );
        }
        scripts.push(script);
    }

    let key = format!("%T-g:{}:0", "AAAAAAAAAAAAAAAAAAAAAQ");
    for version in 1..=6 {
        let script = Script::new(format!("coordinators/shares-v{version}"));
        let script = wait_for_coordinator(script, &key, SHARE_KEY).call(
            api,
            version,
            find(version, &key, SHARE_KEY),
        );
        scripts.push(script);
    }

    for version in 1..=6 {
        let script = Script::new(format!("coordinators/unknown-v{version}"));
        let requests = [3, 4, 100, -1, -128].map(|kind| find(version, "%T-g", kind));
        scripts.push(script.call_each(api, version, requests));
    }
}

/// Builds a JoinGroup request with one protocol, `range`.
pub(super) fn join(version: i16, member: &str, instance: Option<&str>) -> Value {
    let mut body = json!({ "GroupId": "%T-g", "SessionTimeoutMs": 30_000, "MemberId": member,
        "ProtocolType": "consumer", "Protocols": [{ "Name": "range", "Metadata": "0001" }] });
    if version >= 1 {
        body["RebalanceTimeoutMs"] = json!(30_000);
    }
    if let Some(instance) = instance {
        body["GroupInstanceId"] = json!(instance);
    }
    body
}

pub(super) fn sync(version: i16, generation: i32, member: &str, assignments: &Value) -> Value {
    let mut body = json!({ "GroupId": "%T-g", "GenerationId": generation, "MemberId": member,
        "Assignments": assignments });
    if version >= 5 {
        body["ProtocolType"] = json!("consumer");
        body["ProtocolName"] = json!("range");
    }
    body
}

pub(super) fn heartbeat(generation: i32, member: &str) -> Value {
    json!({ "GroupId": "%T-g", "GenerationId": generation, "MemberId": member })
}

pub(super) fn leave(version: i16, member: &str) -> Value {
    if version >= 3 {
        json!({ "GroupId": "%T-g", "Members": [{ "MemberId": member }] })
    } else {
        json!({ "GroupId": "%T-g", "MemberId": member })
    }
}

pub(super) fn describe(version: i16) -> Value {
    let mut body = json!({ "Groups": ["%T-g"] });
    if version >= 3 {
        body["IncludeAuthorizedOperations"] = json!(false);
    }
    body
}

/// Joins as the only member of generation 1, whatever steps the version needs; `$m` is its id.
pub(super) fn join_and_sync(script: Script, version: i16) -> Script {
    let mut script =
        script.call("JoinGroup", version, join(version, "", None)).capture("m", "/MemberId");
    // From version 4 on, the first request only assigns the member ID.
    if version >= 4 {
        script = script.call("JoinGroup", version, join(version, "$m", None));
    }

    let assignment = json!([{ "MemberId": "$m", "Assignment": "aabb" }]);
    script.call("SyncGroup", version.min(5), sync(version.min(5), 1, "$m", &assignment))
}

/// Runs one member's whole lifecycle with every version of each request.
fn single_member(scripts: &mut Vec<Script>) {
    for version in 0..=9 {
        let heartbeat_version = version.min(4);
        let leave_version = version.min(5);

        let script = with_coordinator(format!("groups/alone-v{version}"));
        scripts.push(
            join_and_sync(script, version)
                .call("Heartbeat", heartbeat_version, heartbeat(1, "$m"))
                .call("Heartbeat", heartbeat_version, heartbeat(0, "$m"))
                .call("Heartbeat", heartbeat_version, heartbeat(2, "$m"))
                .call("Heartbeat", heartbeat_version, heartbeat(1, "stranger"))
                .call("Heartbeat", heartbeat_version, heartbeat(1, ""))
                .call("SyncGroup", version.min(5), sync(version.min(5), 2, "$m", &json!([])))
                .call("SyncGroup", version.min(5), sync(version.min(5), 1, "$m", &json!([])))
                .call("DescribeGroups", version.min(6), describe(version.min(6)))
                .call("JoinGroup", version, join(version, "$m", None))
                .call("Heartbeat", heartbeat_version, heartbeat(1, "$m"))
                .call("SyncGroup", version.min(5), sync(version.min(5), 2, "$m", &json!([])))
                .call("LeaveGroup", leave_version, leave(leave_version, "stranger"))
                .call("LeaveGroup", leave_version, leave(leave_version, "$m"))
                .call("LeaveGroup", leave_version, leave(leave_version, "$m"))
                .call("Heartbeat", heartbeat_version, heartbeat(2, "$m"))
                .call("DescribeGroups", version.min(6), describe(version.min(6))),
        );
    }
}

/// A second member triggers a new generation, and the leader distributes the assignments.
fn two_members(scripts: &mut Vec<Script>) {
    for version in 0..=9 {
        let sync_version = version.min(5);
        let assignments = json!([{ "MemberId": "$m", "Assignment": "01" },
            { "MemberId": "$n", "Assignment": "02" }]);

        let mut script =
            join_and_sync(with_coordinator(format!("groups/two-members-v{version}")), version);
        if version >= 4 {
            script = script
                .send(2, "JoinGroup", version, join(version, "", None))
                .receive(2, &[("n", "/MemberId")])
                .send(2, "JoinGroup", version, join(version, "$n", None));
        } else {
            script = script.send(2, "JoinGroup", version, join(version, "", None));
        }

        // Before version 4, the member ID arrives only when the join completes.
        let captures: &[(&str, &str)] = if version >= 4 { &[] } else { &[("n", "/MemberId")] };
        // Error 27 is REBALANCE_IN_PROGRESS, which shows that the second join has arrived.
        scripts.push(
            script
                .until("Heartbeat", 4, heartbeat(1, "$m"), "/ErrorCode", json!(27))
                .call("SyncGroup", sync_version, sync(sync_version, 1, "$m", &json!([])))
                .call("JoinGroup", version, join(version, "$m", None))
                .receive(2, captures)
                .send(2, "SyncGroup", sync_version, sync(sync_version, 2, "$n", &json!([])))
                .call("SyncGroup", sync_version, sync(sync_version, 2, "$m", &assignments))
                .receive(2, &[])
                .call("Heartbeat", 4, heartbeat(2, "$n"))
                .call("DescribeGroups", 5, describe(5))
                .call("LeaveGroup", 3, leave(3, "$n"))
                .call("Heartbeat", 4, heartbeat(2, "$m"))
                .call("JoinGroup", version, join(version, "$m", None))
                .call(
                    "SyncGroup",
                    sync_version,
                    sync(sync_version, 3, "$m", &json!([{ "MemberId": "$m", "Assignment": "03" }])),
                )
                .call("LeaveGroup", 3, leave(3, "$m")),
        );
    }
}

fn static_members(scripts: &mut Vec<Script>) {
    for version in 5..=9 {
        let sync_version = version.min(5);
        let assignment = json!([{ "MemberId": "$m", "Assignment": "aa" }]);
        let with_instance = |mut body: Value| {
            body["GroupInstanceId"] = json!("i1");
            body
        };

        scripts.push(
            with_coordinator(format!("groups/static-v{version}"))
                .call("JoinGroup", version, join(version, "", Some("i1")))
                .capture("m", "/MemberId")
                .call(
                    "SyncGroup",
                    sync_version,
                    with_instance(sync(sync_version, 1, "$m", &assignment)),
                )
                .call("Heartbeat", 4, with_instance(heartbeat(1, "$m")))
                .call("Heartbeat", 4, with_instance(heartbeat(1, "stranger")))
                // The instance rejoins without its ID. It gets a new ID in the same generation, and
                // the old one is fenced.
                .call("JoinGroup", version, join(version, "", Some("i1")))
                .capture("n", "/MemberId")
                .call(
                    "SyncGroup",
                    sync_version,
                    with_instance(sync(sync_version, 1, "$n", &json!([]))),
                )
                .call("Heartbeat", 4, with_instance(heartbeat(1, "$m")))
                .call("Heartbeat", 4, with_instance(heartbeat(1, "$n")))
                .call("JoinGroup", version, join(version, "$m", Some("i1")))
                .call("DescribeGroups", 5, describe(5))
                .call(
                    "LeaveGroup",
                    4,
                    json!({ "GroupId": "%T-g", "Members": [
                    { "MemberId": "", "GroupInstanceId": "i1" },
                    { "MemberId": "", "GroupInstanceId": "i2" }] }),
                )
                .call("DescribeGroups", 5, describe(5)),
        );
    }
}

fn bad_members(scripts: &mut Vec<Script>) {
    for version in 0..=9 {
        let changed = |name: &str, value: Value| {
            let mut body = join(version, "", None);
            body[name] = value;
            body
        };
        let bodies = [
            changed("GroupId", json!("")),
            changed("MemberId", json!("stranger")),
            changed("SessionTimeoutMs", json!(1)),
            changed("SessionTimeoutMs", json!(100_000_000)),
            changed("SessionTimeoutMs", json!(-1)),
            changed("ProtocolType", json!("")),
            changed("Protocols", json!([])),
        ];

        let mut script = with_coordinator(format!("groups/bad-joins-v{version}"));
        for body in bodies {
            script = script.call("JoinGroup", version, body);
        }

        let mut script = join_and_sync(script, version);
        let mut other_type = join(version, "$m", None);
        other_type["ProtocolType"] = json!("connect");
        let mut other_protocol = join(version, "", None);
        other_protocol["Protocols"] = json!([{ "Name": "sticky", "Metadata": "" }]);
        script = script
            .call("JoinGroup", version, other_type)
            .call("JoinGroup", version, other_protocol)
            .call("LeaveGroup", 3, leave(3, "$m"));
        scripts.push(script);
    }

    let stranger = sync(5, 1, "x", &json!([]));
    scripts.push(
        with_coordinator("groups/no-such-group".to_owned())
            .call("SyncGroup", 5, stranger)
            .call("Heartbeat", 4, heartbeat(1, "x"))
            .call("LeaveGroup", 2, leave(2, "x"))
            .call("LeaveGroup", 5, leave(5, "x"))
            .call("DescribeGroups", 4, describe(4))
            .call("DescribeGroups", 6, describe(6))
            .call("DescribeGroups", 6, json!({ "Groups": [] }))
            .call("DescribeGroups", 6, json!({ "Groups": [""] }))
            .call("Heartbeat", 4, json!({ "GroupId": "", "GenerationId": 1, "MemberId": "x" })),
    );
}

/// Builds an OffsetCommit request. It uses the topic's `id` from version 10 on, and else its name.
pub(super) fn commit(
    version: i16,
    topic: &str,
    id: &str,
    generation: i32,
    member: &str,
    partitions: &Value,
) -> Value {
    let topic = if version >= 10 {
        json!({ "TopicId": id, "Partitions": partitions })
    } else {
        json!({ "Name": topic, "Partitions": partitions })
    };
    json!({ "GroupId": "%T-g", "GenerationIdOrMemberEpoch": generation, "MemberId": member,
        "Topics": [topic] })
}

pub(super) fn offset_fetch(version: i16, partitions: &Value) -> Value {
    match version {
        0..=7 => {
            json!({ "GroupId": "%T-g",
                "Topics": [{ "Name": "%T-a", "PartitionIndexes": partitions }] })
        }
        8..=9 => json!({ "Groups": [{ "GroupId": "%T-g", "Topics": [
            { "Name": "%T-a", "PartitionIndexes": partitions }] }] }),
        _ => json!({ "Groups": [{ "GroupId": "%T-g", "Topics": [
            { "TopicId": "$a", "PartitionIndexes": partitions }] }] }),
    }
}

fn commits(scripts: &mut Vec<Script>) {
    let entry = |partition: i32, offset: i64, metadata: Value| {
        json!({ "PartitionIndex": partition, "CommittedOffset": offset,
            "CommittedMetadata": metadata })
    };
    for version in 2..=10 {
        let api = "OffsetCommit";
        let offsets = json!([entry(0, 5, json!("note"))]);
        let commit_as_non_member =
            |partitions: Value| commit(version, "%T-a", "$a", -1, "", &partitions);

        // Partition 9 does not exist, and metadata may have at most 4,096 bytes.
        let script = with_coordinator(format!("commits/v{version}"))
            .topic("a", 3, &[])
            .call(api, version, commit_as_non_member(offsets.clone()))
            .call("OffsetFetch", 8, offset_fetch(8, &json!([0, 1])))
            .call(
                api,
                version,
                commit_as_non_member(json!([entry(1, 0, json!("")), entry(2, 7, Value::Null)])),
            )
            .call(api, version, commit_as_non_member(json!([entry(9, 1, json!(""))])))
            .call(api, version, commit_as_non_member(json!([entry(0, -1, json!(""))])))
            .call(api, version, commit_as_non_member(json!([entry(0, 6, json!("x".repeat(4097)))])))
            .call(api, version, commit(version, "%T-none", UNKNOWN_ID, -1, "", &offsets))
            .call(api, version, commit(version, "%T-a", "$a", 1, "", &offsets))
            .call(api, version, commit(version, "%T-a", "$a", 1, "stranger", &offsets))
            .call(api, version, commit_as_non_member(json!([])));

        let script = join_and_sync(script, 3);
        scripts.push(
            script
                .call(api, version, commit(version, "%T-a", "$a", 1, "$m", &offsets))
                .call(api, version, commit(version, "%T-a", "$a", 0, "$m", &offsets))
                .call(api, version, commit(version, "%T-a", "$a", 2, "$m", &offsets))
                .call(api, version, commit(version, "%T-a", "$a", 1, "stranger", &offsets))
                .call(api, version, commit(version, "%T-a", "$a", -1, "", &offsets))
                .call("OffsetFetch", 8, offset_fetch(8, &json!([0, 1, 2, 3])))
                .call("LeaveGroup", 3, leave(3, "$m"))
                .call(api, version, commit(version, "%T-a", "$a", 1, "$m", &offsets)),
        );
    }
}

fn offset_fetches(scripts: &mut Vec<Script>) {
    let api = "OffsetFetch";
    let offsets =
        json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "note" }]);
    for version in 1..=10 {
        let mut script = with_coordinator(format!("commits/fetch-v{version}"))
            .topic("a", 2, &[])
            .call(api, version, offset_fetch(version, &json!([0])))
            .setup("OffsetCommit", 8, commit(8, "%T-a", "", -1, "", &offsets))
            .call(api, version, offset_fetch(version, &json!([0, 1, 9])))
            .call(api, version, offset_fetch(version, &json!([])));

        if (2..=7).contains(&version) {
            script = script.call(api, version, json!({ "GroupId": "%T-g", "Topics": null }));
        }
        if version >= 7 {
            let mut stable = offset_fetch(version, &json!([0]));
            stable["RequireStable"] = json!(true);
            script = script.call(api, version, stable);
        }
        if version >= 8 {
            script = script
                .call(api, version, json!({ "Groups": [{ "GroupId": "%T-g", "Topics": null }] }))
                .call(api, version, json!({ "Groups": [{ "GroupId": "%T-none", "Topics": null }] }))
                .call(api, version, json!({ "Groups": [] }));
        }
        if version >= 9 {
            let mut member = offset_fetch(version, &json!([0]));
            member["Groups"][0]["MemberId"] = json!("stranger");
            member["Groups"][0]["MemberEpoch"] = json!(3);
            script = script.call(api, version, member);
        }
        scripts.push(script);
    }
}

fn deletions(scripts: &mut Vec<Script>) {
    let offsets =
        json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "note" }]);
    for version in 0..=3 {
        let names = |groups: Value| json!({ "GroupsNames": groups });
        let script = with_coordinator(format!("groups/delete-v{version}"))
            .topic("a", 2, &[])
            .call("DeleteGroups", version, names(json!(["%T-g"])))
            .setup("OffsetCommit", 8, commit(8, "%T-a", "", -1, "", &offsets))
            .call("DeleteGroups", version, names(json!(["%T-g", "%T-none", ""])))
            .call("OffsetFetch", 8, offset_fetch(8, &json!([0])));
        scripts.push(
            join_and_sync(script, 3)
                .call("DeleteGroups", version, names(json!(["%T-g"])))
                .call("LeaveGroup", 3, leave(3, "$m"))
                .call("DeleteGroups", version, names(json!(["%T-g"]))),
        );
    }

    let remove = |group: &str, topic: &str, partitions: Value| {
        let list: Vec<Value> = partitions
            .as_array()
            .into_iter()
            .flatten()
            .map(|index| json!({ "PartitionIndex": index }))
            .collect();
        json!({ "GroupId": group, "Topics": [{ "Name": topic, "Partitions": list }] })
    };

    scripts.push(
        with_coordinator("commits/delete".to_owned())
            .topic("a", 2, &[])
            .call("OffsetDelete", 0, remove("%T-g", "%T-a", json!([0])))
            .setup("OffsetCommit", 8, commit(8, "%T-a", "", -1, "", &offsets))
            .call("OffsetDelete", 0, remove("%T-g", "%T-none", json!([0])))
            .call("OffsetDelete", 0, remove("%T-g", "%T-a", json!([1, 9])))
            .call("OffsetDelete", 0, remove("%T-g", "%T-a", json!([0])))
            .call("OffsetFetch", 8, offset_fetch(8, &json!([0])))
            .call("OffsetDelete", 0, remove("", "%T-a", json!([0]))),
    );
}

fn listings(scripts: &mut Vec<Script>) {
    for version in 0..=5 {
        let filter = |states: Value, kinds: Value| {
            let mut body = json!({});
            if version >= 4 {
                body["StatesFilter"] = states;
            }
            if version >= 5 {
                body["TypesFilter"] = kinds;
            }
            body
        };

        let script = with_coordinator(format!("groups/list-v{version}")).only_own();
        let mut script =
            join_and_sync(script, 3).call("ListGroups", version, filter(json!([]), json!([])));
        if version >= 4 {
            script = script.call("ListGroups", version, filter(json!(["Stable"]), json!([]))).call(
                "ListGroups",
                version,
                filter(json!(["sTABLE", "Empty"]), json!([])),
            );
        }
        if version >= 5 {
            script = script
                .call("ListGroups", version, filter(json!([]), json!(["Classic"])))
                .call("ListGroups", version, filter(json!([]), json!(["classic", "nothing"])));
        }
        scripts.push(script.call("LeaveGroup", 3, leave(3, "$m")));
    }
}

/// Builds a consumer-protocol heartbeat with only the mandatory fields.
pub(super) fn member_heartbeat(member: &str, epoch: i32) -> Value {
    json!({ "GroupId": "%T-g", "MemberId": member, "MemberEpoch": epoch })
}

pub(super) fn consumer_join(member: &str, topics: &Value) -> Value {
    let mut body = member_heartbeat(member, 0);
    body["RebalanceTimeoutMs"] = json!(30_000);
    body["SubscribedTopicNames"] = topics.clone();
    body["TopicPartitions"] = json!([]);
    body
}

pub(super) const HEARTBEAT: &str = "ConsumerGroupHeartbeat";
pub(super) const MEMBER: &str = "AAAAAAAAAAAAAAAAAAAAAQ";

fn consumer_protocol(scripts: &mut Vec<Script>) {
    for version in 0..=1 {
        // From version 1 on, the client generates its own member ID.
        let initial_id = if version == 0 { "" } else { MEMBER };
        let mut owned = member_heartbeat("$m", 1);
        owned["TopicPartitions"] = json!([{ "TopicId": "$a", "Partitions": [0, 1, 2] }]);
        let describe = json!({ "GroupIds": ["%T-g"], "IncludeAuthorizedOperations": false });
        let offsets =
            json!([{ "PartitionIndex": 0, "CommittedOffset": 5, "CommittedMetadata": "" }]);
        let commit_in_epoch = |epoch| commit(9, "%T-a", "", epoch, "$m", &offsets);

        scripts.push(
            with_coordinator(format!("consumergroups/alone-v{version}"))
                .topic("a", 3, &[])
                .call(HEARTBEAT, version, consumer_join(initial_id, &json!(["%T-a"])))
                .capture("m", "/MemberId")
                .call("ConsumerGroupDescribe", version, describe.clone())
                .call(HEARTBEAT, version, owned)
                .call(HEARTBEAT, version, member_heartbeat("$m", 1))
                .call(HEARTBEAT, version, member_heartbeat("$m", 0))
                .call(HEARTBEAT, version, member_heartbeat("$m", 7))
                .call(HEARTBEAT, version, member_heartbeat("stranger", 1))
                .call("ConsumerGroupDescribe", version, describe.clone())
                .call("DescribeGroups", 6, json!({ "Groups": ["%T-g"] }))
                .call_each("OffsetCommit", 9, [1, 0, 9].map(commit_in_epoch))
                .call("JoinGroup", 9, join(9, "", None))
                .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
                .call(HEARTBEAT, version, member_heartbeat("$m", LEAVE))
                .call(HEARTBEAT, version, member_heartbeat("$m", 2))
                .call("ConsumerGroupDescribe", version, describe)
                .call("ConsumerGroupDescribe", version, json!({ "GroupIds": ["%T-none", ""] })),
        );
    }
}

/// Covers joins with one unusual field each, a contested instance ID, and a classic group.
fn consumer_protocol_fencing(scripts: &mut Vec<Script>) {
    let changed = |name: &str, value: Value| {
        let mut body = consumer_join(MEMBER, &json!(["%T-a"]));
        body[name] = value;
        body
    };
    let bodies = [
        changed("GroupId", json!("")),
        changed("MemberId", json!("")),
        changed("RebalanceTimeoutMs", json!(-1)),
        changed("RebalanceTimeoutMs", json!(0)),
        changed("TopicPartitions", Value::Null),
        changed("TopicPartitions", json!([{ "TopicId": UNKNOWN_ID, "Partitions": [0] }])),
        changed("SubscribedTopicNames", Value::Null),
        changed("SubscribedTopicNames", json!([])),
        changed("ServerAssignor", json!("no-such")),
        changed("ServerAssignor", json!("range")),
        changed("SubscribedTopicRegex", json!("(")),
        changed("InstanceId", json!("")),
        changed("RackId", json!("")),
        changed("MemberEpoch", json!(-2)),
        changed("MemberEpoch", json!(-3)),
        changed("MemberEpoch", json!(5)),
    ];

    for (index, body) in bodies.into_iter().enumerate() {
        scripts.push(
            with_coordinator(format!("consumergroups/join-{index:02}")).topic("a", 1, &[]).call(
                HEARTBEAT,
                1,
                body.clone(),
            ),
        );
        // Version 0 has no regular expressions.
        if body["SubscribedTopicRegex"].is_null() {
            scripts.push(
                with_coordinator(format!("consumergroups/join-v0-{index:02}"))
                    .topic("a", 1, &[])
                    .call(HEARTBEAT, 0, body),
            );
        }
    }

    let mut first = consumer_join(MEMBER, &json!(["%T-a"]));
    first["InstanceId"] = json!("i1");
    let mut second = consumer_join("AAAAAAAAAAAAAAAAAAAAAg", &json!(["%T-a"]));
    second["InstanceId"] = json!("i1");
    let mut temporary_leave = member_heartbeat(MEMBER, STATIC_LEAVE);
    temporary_leave["InstanceId"] = json!("i1");
    scripts.push(
        with_coordinator("consumergroups/static".to_owned())
            .topic("a", 2, &[])
            .call(HEARTBEAT, 1, first)
            .call(HEARTBEAT, 1, second.clone())
            .call(HEARTBEAT, 1, temporary_leave)
            .call(HEARTBEAT, 1, second)
            .call(HEARTBEAT, 1, member_heartbeat(MEMBER, 1))
            .call("ConsumerGroupDescribe", 1, json!({ "GroupIds": ["%T-g"] })),
    );

    scripts.push(
        join_and_sync(
            with_coordinator("consumergroups/onto-a-classic-group".to_owned()).topic("a", 1, &[]),
            5,
        )
        .call(HEARTBEAT, 1, consumer_join(MEMBER, &json!(["%T-a"])))
        .call("ConsumerGroupDescribe", 1, json!({ "GroupIds": ["%T-g"] }))
        .call("LeaveGroup", 3, leave(3, "$m")),
    );
}
