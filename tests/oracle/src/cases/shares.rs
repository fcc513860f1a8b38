//! Cases for the data path of share groups: sessions, acquisition, acknowledgements and the share
//! coordinator. Leaders do not check membership, so the cases initialize the state themselves.
//!
//! `ShareScript::new` takes the API version, the start offset and the record count of each batch.
//! The first argument of `fetch`, `poll` and `ack` is the index of the member.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use std::ops::RangeInclusive;

use serde_json::{Value, json};

use super::{batch, produce, with};
use crate::script::Script;

const GROUP: &str = "%T-g";
const STATE_ERROR: &str = "/Results/0/Partitions/0/ErrorCode";
/// The members' ids.
const MEMBERS: [&str; 2] = ["AAAAAAAAAAAAAAAAAAAAAg", "AAAAAAAAAAAAAAAAAAAAAw"];
/// The members, as indexes into [`MEMBERS`].
const MEMBER_A: usize = 0;
const MEMBER_B: usize = 1;
const UNKNOWN_TOPIC: &str = "00000000000000000000000000000777";
const GAP: i8 = 0;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

/// The first offset, the last offset and the types of an acknowledgement.
type Ack<'a> = (i64, i64, &'a [i8]);

pub(super) fn cases(scripts: &mut Vec<Script>) {
    for version in 1..=2 {
        scripts.extend([sessions(version), acknowledgements(version), malformed(version)]);
    }
    scripts.extend([
        limits(),
        poison(),
        window(),
        renewal(),
        start_offsets(),
        state(),
        state_errors(),
    ]);
}

/// Builds a share coordinator request for partition 0. `partition` adds fields to that entry.
fn state_request(partition: &Value) -> Value {
    let partition = with(json!({ "Partition": 0 }), partition);
    json!({ "GroupId": GROUP, "Topics": [{ "TopicId": "$a", "Partitions": [partition] }] })
}

/// Creates a script with a topic, and waits until its share coordinator is loaded.
fn with_share_coordinator(name: &str) -> Script {
    let find = json!({ "KeyType": 2, "CoordinatorKeys": ["g:AAAAAAAAAAAAAAAAAAAAAQ:0"] });
    Script::new(format!("shares/{name}"))
        .topic("a", 2, &[("retention.ms", "-1")])
        .until("FindCoordinator", 6, find, "/Coordinators/0/ErrorCode", json!(0))
        .until("ReadShareGroupStateSummary", 0, state_request(&json!({})), STATE_ERROR, json!(0))
}

fn topics(partition: i32, acks: &[Ack<'_>]) -> Value {
    let batch = |(first, last, types): &Ack<'_>| {
        json!({ "FirstOffset": first, "LastOffset": last,
            "AcknowledgeTypes": types })
    };
    let batches: Vec<_> = acks.iter().map(batch).collect();
    json!([{ "TopicId": "$a",
        "Partitions": [{ "PartitionIndex": partition, "AcknowledgementBatches": batches }] }])
}

/// A script that tracks the session epochs of its members.
struct ShareScript {
    script: Script,
    version: i16,
    epochs: [i32; 2],
}

impl ShareScript {
    /// Starts the group at `start` in a partition with batches of these sizes.
    fn new(name: &str, version: i16, start: i64, sizes: &[usize]) -> Self {
        let initial = state_request(&json!({ "StateEpoch": 1, "StartOffset": start }));
        let mut script = with_share_coordinator(&format!("{name}-v{version}")).call(
            "InitializeShareGroupState",
            0,
            initial,
        );
        for size in sizes {
            script =
                script.setup("Produce", 9, produce(9, 0, -1, &json!([batch(&vec!["x"; *size])])));
        }

        Self { script, version, epochs: [0; 2] }
    }

    /// Adds steps that belong to no session.
    fn then(self, step: impl FnOnce(Script) -> Script) -> Self {
        Self { script: step(self.script), ..self }
    }

    /// Sets one of the group's configs and waits until it applies.
    fn configure(self, name: &str, value: &str) -> Self {
        let resource = json!({ "ResourceType": super::GROUP, "ResourceName": GROUP });
        let set = with(resource.clone(), &json!({ "Configs": [{ "Name": name, "Value": value }] }));
        let describe =
            json!({ "Resources": [with(resource, &json!({ "ConfigurationKeys": [name] }))] });

        self.then(|script| {
            script.setup("IncrementalAlterConfigs", 1, json!({ "Resources": [set] })).until(
                "DescribeConfigs",
                4,
                describe,
                "/Results/0/Configs/0/Value",
                json!(value),
            )
        })
    }

    /// The request takes the member's next epoch, unless `overrides` has one.
    fn request(mut self, api: &str, member: usize, overrides: &Value) -> Self {
        let body = json!({
            "GroupId": GROUP, "MemberId": MEMBERS[member], "ShareSessionEpoch": self.epochs[member],
            "Topics": topics(0, &[]),
        });
        if overrides.get("ShareSessionEpoch").is_none() {
            self.epochs[member] += 1;
        }

        Self { script: self.script.call(api, self.version, with(body, overrides)), ..self }
    }

    fn fetch_with(self, member: usize, overrides: Value) -> Self {
        let limits =
            json!({ "MaxWaitMs": 4000, "MinBytes": 1, "MaxRecords": 500, "BatchSize": 500 });
        self.request("ShareFetch", member, &with(limits, &overrides))
    }

    fn fetch(self, member: usize) -> Self {
        self.fetch_with(member, json!({}))
    }

    /// Sends a fetch that is expected to find no records.
    fn poll(self, member: usize, overrides: Value) -> Self {
        self.fetch_with(member, with(json!({ "MaxWaitMs": 20 }), &overrides))
    }

    fn ack(self, member: usize, acks: &[Ack<'_>]) -> Self {
        self.request("ShareAcknowledge", member, &json!({ "Topics": topics(0, acks) }))
    }
}

/// Covers opening and closing share sessions, wrong epochs and IDs, and unknown partitions.
fn sessions(version: i16) -> Script {
    let epoch = |epoch: i32| json!({ "ShareSessionEpoch": epoch });
    let accept_in_epoch = |session_epoch| {
        with(epoch(session_epoch), &json!({ "Topics": topics(0, &[(0, 0, &[ACCEPT])]) }))
    };

    let mut shares = ShareScript::new("sessions", version, 0, &[3]);
    // No session exists yet. Epoch 0 would open one, and -1 would close it.
    for session_epoch in [1, -1, 0] {
        shares = shares.poll(MEMBER_A, accept_in_epoch(session_epoch)).request(
            "ShareAcknowledge",
            MEMBER_A,
            &accept_in_epoch(session_epoch),
        );
    }
    for member in [json!(""), json!("m".repeat(37))] {
        shares = shares.poll(MEMBER_A, with(epoch(0), &json!({ "MemberId": member })));
    }

    let unknown = json!([{ "TopicId": UNKNOWN_TOPIC, "Partitions": [{ "PartitionIndex": 0 }] }]);
    let forget = |topic, partition: i32| {
        json!({ "Topics": [],
            "ForgottenTopicsData": [{ "TopicId": topic, "Partitions": [partition] }] })
    };
    shares
        .poll(MEMBER_A, with(epoch(0), &json!({ "GroupId": null })))
        .fetch(MEMBER_A)
        .poll(MEMBER_A, epoch(5))
        .poll(MEMBER_A, epoch(-2))
        .request("ShareAcknowledge", MEMBER_A, &epoch(5))
        .poll(MEMBER_A, json!({}))
        .fetch_with(MEMBER_A, json!({ "MinBytes": 0 }))
        .poll(MEMBER_A, json!({ "Topics": topics(7, &[]) }))
        .poll(MEMBER_A, forget("$a", 7))
        .poll(MEMBER_A, json!({ "Topics": unknown }))
        .poll(MEMBER_A, forget(UNKNOWN_TOPIC, 0))
        .poll(MEMBER_B, json!({}))
        .poll(MEMBER_A, accept_in_epoch(-1))
        .fetch(MEMBER_B)
        .poll(MEMBER_A, json!({}))
        .request("ShareAcknowledge", MEMBER_B, &with(epoch(-1), &json!({ "Topics": [] })))
        .script
}

/// Covers acknowledgements of records that the member holds, does not hold or has finished. Each
/// tuple is a first offset, a last offset and the types.
fn acknowledgements(version: i16) -> Script {
    ShareScript::new("acknowledgements", version, 0, &[4, 4])
        .fetch(MEMBER_A)
        .poll(MEMBER_B, json!({}))
        .ack(MEMBER_B, &[(0, 7, &[ACCEPT])])
        .ack(MEMBER_A, &[(1, 4, &[ACCEPT, RELEASE, RELEASE, REJECT]), (6, 6, &[GAP])])
        .ack(MEMBER_A, &[(1, 1, &[ACCEPT])])
        .ack(MEMBER_A, &[(0, 0, &[ACCEPT]), (2, 2, &[ACCEPT])])
        .ack(MEMBER_A, &[(0, 0, &[RELEASE])])
        .fetch(MEMBER_B)
        .poll(MEMBER_B, json!({ "Topics": topics(0, &[(0, 0, &[ACCEPT]), (2, 3, &[ACCEPT])]) }))
        .ack(MEMBER_B, &[(0, 0, &[ACCEPT])])
        .ack(MEMBER_A, &[(4, 5, &[ACCEPT]), (7, 7, &[ACCEPT])])
        .ack(MEMBER_A, &[(7, 7, &[ACCEPT])])
        .ack(MEMBER_A, &[(8, 8, &[ACCEPT])])
        .script
}

/// Covers acknowledgements with invalid offset ranges, types or partitions.
fn malformed(version: i16) -> Script {
    let cases: [&[Ack<'_>]; 10] = [
        &[(2, 1, &[ACCEPT])],
        &[(2, 3, &[ACCEPT]), (0, 1, &[ACCEPT])],
        &[(0, 1, &[ACCEPT]), (1, 2, &[ACCEPT])],
        &[(0, 1, &[])],
        &[(0, 2, &[ACCEPT, ACCEPT])],
        &[(0, 0, &[5])],
        &[(0, 0, &[RENEW])],
        &[(0, i64::MAX, &[ACCEPT])],
        &[(9, 9, &[ACCEPT])],
        &[],
    ];

    let mut shares = ShareScript::new("malformed", version, 0, &[4]).fetch(MEMBER_A);
    for acks in cases {
        shares = shares.ack(MEMBER_A, acks);
    }
    for partition in [1, 7] {
        shares = shares.request(
            "ShareAcknowledge",
            MEMBER_A,
            &json!({ "Topics": topics(partition, &[(0, 0, &[ACCEPT])]) }),
        );
    }
    shares
        .poll(MEMBER_A, json!({ "Topics": topics(0, cases[0]) }))
        .ack(MEMBER_A, &[(0, 3, &[ACCEPT])])
        .script
}

fn limits() -> Script {
    // Mode 1 makes `MaxRecords` a strict limit, even within a batch.
    let strict = |records: i32| json!({ "MaxRecords": records, "ShareAcquireMode": 1 });
    ShareScript::new("limits", 2, 0, &[3; 10])
        .fetch_with(MEMBER_A, json!({ "MaxRecords": 1 }))
        .fetch_with(MEMBER_A, json!({ "MaxRecords": 7, "BatchSize": 4 }))
        .fetch_with(MEMBER_A, json!({ "MaxBytes": 1 }))
        .fetch_with(MEMBER_A, strict(4))
        .fetch_with(MEMBER_B, strict(1))
        .fetch_with(MEMBER_B, strict(3))
        .poll(MEMBER_A, json!({ "MaxRecords": 0 }))
        .ack(MEMBER_A, &[(0, 11, &[RELEASE])])
        .fetch_with(MEMBER_B, json!({ "MaxRecords": 4 }))
        .fetch_with(MEMBER_B, strict(2))
        .poll(MEMBER_B, json!({ "MinBytes": 100_000 }))
        .script
}

/// Releases records repeatedly, until all have reached the delivery limit.
fn poison() -> Script {
    // These are the ranges that the fetches acquire. They shrink as records near the limit.
    let ranges = [(0, 3), (0, 3), (0, 3), (0, 1), (0, 0), (1, 1), (2, 3), (2, 2), (3, 3)];
    let mut shares = ShareScript::new("poison", 2, 0, &[4]);
    for (first, last) in ranges {
        shares = shares.fetch(MEMBER_A).ack(MEMBER_A, &[(first, last, &[RELEASE])]);
    }
    shares.poll(MEMBER_A, json!({})).script
}

/// Covers the limit on record locks: while offset 0 is unfinished, no new records are acquired.
fn window() -> Script {
    ShareScript::new("window", 2, 0, &[2, 97, 2, 2])
        .configure("share.partition.max.record.locks", "100")
        .fetch(MEMBER_A)
        .ack(MEMBER_A, &[(1, 100, &[ACCEPT])])
        .poll(MEMBER_B, json!({}))
        .ack(MEMBER_A, &[(0, 0, &[RELEASE])])
        .fetch(MEMBER_B)
        .ack(MEMBER_B, &[(0, 0, &[REJECT])])
        .fetch(MEMBER_B)
        .script
}

/// Covers lock renewal while it is enabled and disabled. A renewing fetch must have zero limits.
fn renewal() -> Script {
    let renew = json!({ "IsRenewAck": true, "Topics": topics(0, &[(0, 1, &[RENEW])]) });
    let zeros = json!({ "MaxWaitMs": 0, "MinBytes": 0, "MaxBytes": 0, "MaxRecords": 0 });

    ShareScript::new("renewal", 2, 0, &[2])
        .configure("share.record.lock.duration.ms", "45000")
        .fetch(MEMBER_A)
        .request("ShareAcknowledge", MEMBER_A, &renew)
        .fetch_with(MEMBER_A, with(zeros, &renew))
        .configure("share.renew.acknowledge.enable", "false")
        .request("ShareAcknowledge", MEMBER_A, &renew)
        .poll(MEMBER_A, renew)
        .script
}

/// Covers a start offset within a batch, and the deletion of records that a member holds.
fn start_offsets() -> Script {
    let delete = json!({ "TimeoutMs": 30_000,
        "Topics": [{ "Name": "%T-a", "Partitions": [{ "Offset": 7 }] }] });
    // The stored state has offsets 2 and 3 as acknowledged (state 2).
    let batches =
        json!([{ "FirstOffset": 2, "LastOffset": 3, "DeliveryState": 2, "DeliveryCount": 1 }]);
    let stored =
        state_request(&json!({ "StateEpoch": 1, "StartOffset": 1, "StateBatches": batches }));

    ShareScript::new("start", 2, 1, &[3, 3, 3])
        .then(|script| script.call("WriteShareGroupState", 0, stored))
        .fetch_with(MEMBER_A, json!({ "MaxRecords": 2 }))
        .then(|script| script.setup("DeleteRecords", 2, delete))
        .poll(MEMBER_A, json!({ "MaxRecords": 0 }))
        .ack(MEMBER_A, &[(1, 1, &[ACCEPT])])
        .script
}

/// Changes the share coordinator's state with overlapping batches and with old and new epochs, and
/// reads it back after each step.
fn state() -> Script {
    // The delivery states are 0 (available), 2 (acknowledged) and 4 (archived).
    let batch = |offsets: RangeInclusive<i64>, state: i8, deliveries: i16| {
        json!({ "FirstOffset": offsets.start(), "LastOffset": offsets.end(),
            "DeliveryState": state, "DeliveryCount": deliveries })
    };
    let write = |start: i64, count: i32, batches: &[Value]| {
        state_request(&json!({
            "StateEpoch": 3, "LeaderEpoch": 2, "StartOffset": start, "DeliveryCompleteCount": count,
            "StateBatches": batches,
        }))
    };
    let initialize = |epoch: i32, start: i64| {
        state_request(&json!({ "StateEpoch": epoch, "StartOffset": start }))
    };

    let steps = [
        ("WriteShareGroupState", 1, write(0, 0, &[])),
        ("InitializeShareGroupState", 0, initialize(3, -1)),
        ("WriteShareGroupState", 1, write(5, 3, &[batch(0..=9, 0, 2), batch(20..=22, 2, 1)])),
        (
            "WriteShareGroupState",
            1,
            write(5, 2, &[batch(8..=12, 2, 1), batch(6..=6, 4, 2), batch(23..=25, 2, 1)]),
        ),
        ("WriteShareGroupState", 1, write(2, 9, &[batch(2..=5, 2, 2)])),
        ("WriteShareGroupState", 1, write(11, 1, &[])),
        ("WriteShareGroupState", 0, state_request(&json!({ "StateEpoch": 2, "LeaderEpoch": 2 }))),
        ("WriteShareGroupState", 0, state_request(&json!({ "StateEpoch": 3, "LeaderEpoch": 1 }))),
        ("ReadShareGroupState", 0, state_request(&json!({ "LeaderEpoch": 1 }))),
        ("InitializeShareGroupState", 0, initialize(2, 0)),
        ("WriteShareGroupState", 0, state_request(&json!({ "StateEpoch": 4, "LeaderEpoch": 3 }))),
        ("InitializeShareGroupState", 0, initialize(4, 7)),
        ("DeleteShareGroupState", 0, state_request(&json!({}))),
        ("DeleteShareGroupState", 0, state_request(&json!({}))),
    ];

    let mut script = with_share_coordinator("state");
    for (api, version, body) in steps {
        script = script
            .call(api, version, body)
            .call("ReadShareGroupStateSummary", 1, state_request(&json!({})))
            .call("ReadShareGroupState", 0, state_request(&json!({ "LeaderEpoch": 2 })));
    }
    script
}

fn state_errors() -> Script {
    let mut script = with_share_coordinator("state-errors");
    for (verb, noun) in
        [("Initialize", ""), ("Read", ""), ("Write", ""), ("Delete", ""), ("Read", "Summary")]
    {
        let api = format!("{verb}ShareGroupState{noun}");
        let empty = json!([{ "TopicId": "$a", "Partitions": [] }]);
        for overrides in
            [json!({ "GroupId": "" }), json!({ "Topics": [] }), json!({ "Topics": empty })]
        {
            script = script.call(&api, 0, with(state_request(&json!({})), &overrides));
        }
        for partition in [-1, 7] {
            script = script.call(&api, 0, state_request(&json!({ "Partition": partition })));
        }
    }
    script
}
