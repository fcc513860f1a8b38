//! Streams groups (KIP-1071): topologies, internal topics, tasks, endpoints and commits.

use serde_json::{Value, json};

use super::groups::{fetched, join};
use super::share_groups::{beat, committing, configured, group, other_types, subscribe};
use super::with;
use crate::script::Script;

const HEARTBEAT: &str = "StreamsGroupHeartbeat";
const DESCRIBE: &str = "StreamsGroupDescribe";

pub(super) fn cases(scripts: &mut Vec<Script>) {
    let joined = begun("other-types").call(HEARTBEAT, 1, plain("m"));
    let others = other_types(joined, "streams").call("ShareGroupHeartbeat", 1, subscribe("s", 0));
    scripts.extend([
        members(0),
        members(1),
        standbys(),
        statics(),
        invalid(),
        topologies(),
        delayed(),
        others,
    ]);
}

fn begun(name: &str) -> Script {
    let settings = [
        ("streams.assignment.interval.ms", "0"),
        ("streams.initial.rebalance.delay.ms", "0"),
        ("streams.num.standby.replicas", "1"),
    ];
    configured(format!("streamsgroups/{name}"), &settings)
}

fn owning(member: &str, epoch: i32, active: &Value, standby: &Value) -> Value {
    with(
        beat(member, epoch),
        &json!({ "ActiveTasks": active, "StandbyTasks": standby, "WarmupTasks": [] }),
    )
}

fn task(id: &str, partition: i32) -> Value {
    json!([{ "SubtopologyId": id, "Partitions": [partition] }])
}

/// A topology whose one subtopology reads `%T-a`, with the fields of `more`.
fn topology(more: &Value) -> Value {
    let subtopology = with(json!({ "SubtopologyId": "0", "SourceTopics": ["%T-a"] }), more);
    json!({ "Topology": { "Epoch": 1, "Subtopologies": [subtopology] } })
}

fn plain(member: &str) -> Value {
    let join = with(owning(member, 0, &json!([]), &json!([])), &topology(&json!({})));
    with(join, &json!({ "RebalanceTimeoutMs": 60_000, "ProcessId": member }))
}

fn members(version: i16) -> Script {
    let mut stale = plain("n");
    stale["Topology"]["Epoch"] = json!(0);
    begun(&format!("members-v{version}"))
        .call("OffsetCommit", 9, committing("", -1))
        .call(HEARTBEAT, version, plain("m"))
        .call("OffsetFetch", 9, fetched(9, &json!([0])))
        .call(HEARTBEAT, version, owning("m", 2, &task("0", 0), &json!([])))
        .call(HEARTBEAT, version, owning("m", 2, &task("0", 1), &json!([])))
        .call(HEARTBEAT, version, owning("m", 2, &task("9", 0), &json!([])))
        .call(HEARTBEAT, version, beat("m", 5))
        .call(HEARTBEAT, version, beat("x", 2))
        .call(HEARTBEAT, version, with(plain("n"), &topology(&json!({ "SubtopologyId": "1" }))))
        .call(HEARTBEAT, version, stale)
        .call(DESCRIBE, version, group())
        .call(HEARTBEAT, version, beat("m", 2))
        .call("OffsetCommit", 9, committing("m", 2))
        .call("OffsetCommit", 9, committing("m", 1))
        .call("OffsetCommit", 9, committing("m", 4))
        .call("OffsetCommit", 9, committing("n", 2))
        .call("OffsetCommit", 8, committing("m", 3))
        .call(HEARTBEAT, version, with(beat("n", -1), &json!({ "ShutdownApplication": true })))
        .call(DESCRIBE, version, group())
        .call(HEARTBEAT, version, beat("m", 3))
        .call(HEARTBEAT, version, beat("m", -1))
        .call(DESCRIBE, version, group())
        .call(HEARTBEAT, version, plain("m"))
        .call(HEARTBEAT, version, beat("m", -1))
        .call("JoinGroup", 3, join(3, "", None))
        .call(HEARTBEAT, version, plain("m"))
        .call("OffsetFetch", 9, fetched(9, &json!([0])))
}

fn standbys() -> Script {
    let changelog = json!({ "Name": "%T-c", "TopicConfigs": [{ "Key": "cleanup.policy", "Value": "compact" }] });
    let stateful = |id| with(plain(id), &topology(&json!({ "StateChangelogTopics": [changelog] })));
    let offsets = json!([{ "SubtopologyId": "0", "Partition": 0, "Offset": 7 }]);
    let more = json!({ "UserEndpoint": { "Host": "h", "Port": 1 }, "TaskOffsets": offsets,
        "TaskEndOffsets": offsets, "ClientTags": [{ "Key": "zone", "Value": "z" }] });
    begun("standbys")
        .owns("c")
        .call(HEARTBEAT, 1, stateful("m"))
        .ready("c", 0)
        .until(HEARTBEAT, 1, beat("m", 2), "/MemberEpoch", json!(3))
        .call(HEARTBEAT, 1, with(stateful("n"), &more))
        .call(DESCRIBE, 1, with(group(), &json!({ "IncludeTopologyDescription": true })))
        .call(HEARTBEAT, 1, beat("m", 3))
        .call(HEARTBEAT, 1, beat("m", -1))
        .call(HEARTBEAT, 1, owning("n", 4, &json!([]), &task("0", 0)))
        .call(HEARTBEAT, 1, owning("n", 5, &task("0", 0), &json!([])))
        .call(DESCRIBE, 1, group())
}

fn statics() -> Script {
    let of_instance = |body| with(body, &json!({ "InstanceId": "i", "ProcessId": "p" }));
    begun("statics")
        .call(HEARTBEAT, 1, of_instance(plain("m")))
        .call(HEARTBEAT, 1, of_instance(plain("n")))
        .call(HEARTBEAT, 1, of_instance(beat("m", -2)))
        .call(DESCRIBE, 1, group())
        .call(HEARTBEAT, 1, of_instance(plain("n")))
        .call(HEARTBEAT, 1, of_instance(beat("m", 2)))
        .call(DESCRIBE, 1, group())
        .call(HEARTBEAT, 1, of_instance(beat("n", -1)))
        .call(HEARTBEAT, 1, of_instance(beat("n", 2)))
        .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
        .call(DESCRIBE, 1, group())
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
    let script = changes
        .iter()
        .fold(begun("invalid"), |it, change| it.call(HEARTBEAT, 1, with(plain("m"), change)));
    script.call(DESCRIBE, 1, json!({ "GroupIds": ["", "%T-g"] }))
}

fn topologies() -> Script {
    let joined = json!([{ "SourceTopics": [0], "RepartitionSourceTopics": [0] }]);
    let all = [
        topology(&json!({ "SourceTopics": ["%T-none"] })),
        topology(
            &json!({ "SourceTopics": ["%T-a", "%T-b"], "CopartitionGroups": [{ "SourceTopics": [0, 1] }] }),
        ),
        topology(&json!({ "StateChangelogTopics": [{ "Name": "%T-b" }] })),
        topology(&json!({ "RepartitionSourceTopics": [{ "Name": "%T-r", "Partitions": 5 }],
            "CopartitionGroups": joined })),
        json!({ "Topology": { "Epoch": 1, "Subtopologies": [
            { "SubtopologyId": "0", "SourceTopics": ["%T-a"], "RepartitionSinkTopics": ["%T-r"] },
            { "SubtopologyId": "1", "SourceTopics": ["%T-b"], "CopartitionGroups": joined,
                "RepartitionSourceTopics": [{ "Name": "%T-r" }] }] } }),
    ];
    let script =
        all.iter().fold(begun("topologies").topic("b", 3, &[]).owns("r"), |script, topology| {
            script
                .call(HEARTBEAT, 1, with(plain("m"), topology))
                .quiet(HEARTBEAT, 1, beat("m", -1))
                .call("DeleteGroups", 2, json!({ "GroupsNames": ["%T-g"] }))
        });
    script.ready("r", 2).call(HEARTBEAT, 1, with(plain("m"), &all[4]))
}

fn delayed() -> Script {
    let settings = [
        ("streams.initial.rebalance.delay.ms", "600000"),
        ("streams.rack.aware.assignment.tags", "zone"),
    ];
    configured("streamsgroups/delayed".to_owned(), &settings)
        .call(HEARTBEAT, 1, with(plain("m"), &topology(&json!({ "SourceTopics": ["%T-none"] }))))
        .call(HEARTBEAT, 0, beat("m", 1))
        .call(DESCRIBE, 1, group())
}
