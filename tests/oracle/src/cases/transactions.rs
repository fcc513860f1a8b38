//! Cases for both transaction protocols: each request's response in each state, and what consumers
//! read.
//!
//! `write` takes the protocol, the partition, the producer epoch, the sequence and the values.
//! `with_producer` starts the producer `$pid` in epoch 0.
//!
//! Responses are compared with recordings of Kafka. `%T` is the case's unique name prefix, and
//! `$x` is a captured value, such as the ID of the topic `%T-x`.

use std::time::Duration;

use serde_json::{Value, json};

use super::{batch, fetch, produce, with};
use crate::script::Script;

/// The isolation levels of Fetch and ListOffsets.
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// The outcomes that EndTxn and WriteTxnMarkers request.
const COMMIT: bool = true;
const ABORT: bool = false;
/// The values of `VerifyOnly` in AddPartitionsToTxn.
const VERIFY: bool = true;
const ADD: bool = false;
/// The attribute bit of a transactional batch.
const TRANSACTIONAL: i32 = 16;

const ID: &str = "%T-id";
const TIMEOUT_MS: i32 = 60_000;

/// The transaction protocol version that a client uses.
#[derive(Clone, Copy)]
enum Protocol {
    /// KIP-98: separate requests add partitions, and the epoch spans transactions.
    V1,
    /// KIP-890: Produce adds partitions, and every transaction end bumps the epoch.
    V2,
}

impl Protocol {
    const ALL: [Self; 2] = [Self::V1, Self::V2];

    const fn name(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
        }
    }

    const fn produce_version(self) -> i16 {
        match self {
            Self::V1 => 11,
            Self::V2 => 12,
        }
    }

    const fn end_version(self) -> i16 {
        match self {
            Self::V1 => 4,
            Self::V2 => 5,
        }
    }

    /// Returns the epoch after `ends` transactions have ended.
    const fn epoch_after(self, epoch: i32, ends: i32) -> i32 {
        match self {
            Self::V1 => epoch,
            Self::V2 => epoch + ends,
        }
    }
}

pub(super) fn cases(scripts: &mut Vec<Script>) {
    for protocol in Protocol::ALL {
        commit_and_abort(scripts, protocol);
        end_txn_epochs(scripts, protocol);
        fenced(scripts, protocol);
        refused_records(scripts, protocol);
        offsets(scripts, protocol);
    }
    init_producer_ids(scripts);
    timed_out(scripts);
    add_errors(scripts);
    verification(scripts);
    markers(scripts);
    listings(scripts);
    protocol_switch(scripts);
}

/// Creates a script with the topic `%T-a` and a producer, whose id is `$pid` and whose epoch is 0.
fn with_producer(name: &str, protocol: Protocol) -> Script {
    let name = format!("transactions/{name}-{}", protocol.name());
    let script = Script::new(name).topic("a", 2, &[("retention.ms", "-1")]);
    init_producer(script, ID, "pid")
}

/// Initializes the transactional ID `id` and captures its producer ID as `variable`.
fn init_producer(script: Script, id: &str, variable: &str) -> Script {
    // The first coordinator lookup creates the transaction state topic.
    let find = json!({ "KeyType": 1, "CoordinatorKeys": [id] });
    script
        .until("FindCoordinator", 4, find, "/Coordinators/0/ErrorCode", json!(0))
        .until("InitProducerId", 4, init(id, &json!(-1), -1), "/ErrorCode", json!(0))
        .capture(variable, "/ProducerId")
}

fn init(id: &str, producer: &Value, epoch: i32) -> Value {
    json!({ "TransactionalId": id, "TransactionTimeoutMs": TIMEOUT_MS, "ProducerId": producer,
        "ProducerEpoch": epoch })
}

fn add(id: &str, producer: &str, epoch: i32, topics: Value) -> Value {
    json!({ "V3AndBelowTransactionalId": id, "V3AndBelowProducerId": producer,
        "V3AndBelowProducerEpoch": epoch, "V3AndBelowTopics": topics })
}

fn partitions(indexes: &[i32]) -> Value {
    json!([{ "Name": "%T-a", "Partitions": indexes }])
}

/// Builds a transactional Produce request of the producer `$pid`.
fn write(protocol: Protocol, partition: i32, epoch: i32, sequence: i32, values: &[&str]) -> Value {
    let records = with(
        batch(values),
        &json!({ "attributes": TRANSACTIONAL, "producer_id": "$pid", "producer_epoch": epoch,
            "base_sequence": sequence }),
    );
    let body = produce(protocol.produce_version(), partition, -1, &json!([records]));
    with(body, &json!({ "TransactionalId": ID }))
}

fn end_txn(producer: &str, epoch: i32, committed: bool) -> Value {
    json!({ "TransactionalId": ID, "ProducerId": producer, "ProducerEpoch": epoch,
        "Committed": committed })
}

fn describe(id: &str) -> Value {
    json!({ "TransactionalIds": [id] })
}

fn read(partition: i32, offset: i64, isolation: i8) -> Value {
    with(fetch(12, partition, offset, &json!({})), &json!({ "IsolationLevel": isolation }))
}

fn latest(partition: i32, isolation: i8) -> Value {
    json!({ "ReplicaId": -1, "IsolationLevel": isolation, "Topics": [{ "Name": "%T-a",
        "Partitions": [{ "PartitionIndex": partition, "Timestamp": -1 }] }] })
}

trait Transactional {
    /// Adds partitions to the transaction, if the protocol has a request for that.
    fn add_partitions(self, protocol: Protocol, epoch: i32, indexes: &[i32]) -> Self;
    /// Waits until the transaction is in a state.
    fn wait_for_state(self, state: &str) -> Self;
    /// Reads both partitions with both isolation levels.
    fn read_all(self) -> Self;
}

impl Transactional for Script {
    fn add_partitions(self, protocol: Protocol, epoch: i32, indexes: &[i32]) -> Self {
        match protocol {
            Protocol::V1 => {
                self.call("AddPartitionsToTxn", 3, add(ID, "$pid", epoch, partitions(indexes)))
            }
            Protocol::V2 => self,
        }
    }

    fn wait_for_state(self, state: &str) -> Self {
        let pointer = "/TransactionStates/0/TransactionState";
        self.until("DescribeTransactions", 0, describe(ID), pointer, json!(state))
    }

    fn read_all(mut self) -> Self {
        for partition in [0, 1] {
            for isolation in [READ_UNCOMMITTED, READ_COMMITTED] {
                self = self.call("Fetch", 12, read(partition, 0, isolation)).call(
                    "ListOffsets",
                    7,
                    latest(partition, isolation),
                );
            }
        }
        self
    }
}

/// Runs two complete transactions, and records what consumers see at each step.
fn commit_and_abort(scripts: &mut Vec<Script>, protocol: Protocol) {
    let produce_version = protocol.produce_version();
    let producers = json!({ "Topics": [{ "Name": "%T-a", "PartitionIndexes": [0, 1] }] });
    for committed in [true, false] {
        let (name, state) =
            if committed { ("commit", "CompleteCommit") } else { ("abort", "CompleteAbort") };
        let next_epoch = protocol.epoch_after(0, 1);
        // A new epoch restarts the sequence numbers.
        let sequence = |before: i32| if next_epoch == 0 { before } else { 0 };

        scripts.push(
            with_producer(name, protocol)
                .call("DescribeTransactions", 0, describe(ID))
                .add_partitions(protocol, 0, &[0, 1])
                .call("Produce", produce_version, write(protocol, 0, 0, 0, &["a", "b"]))
                .call("Produce", produce_version, write(protocol, 1, 0, 0, &["c"]))
                .call("Produce", produce_version, write(protocol, 0, 0, 2, &["d"]))
                .call("Produce", produce_version, write(protocol, 0, 0, 2, &["d"]))
                .call("DescribeTransactions", 0, describe(ID))
                .call("DescribeProducers", 0, producers.clone())
                .read_all()
                .call("EndTxn", protocol.end_version(), end_txn("$pid", 0, committed))
                .wait_for_state(state)
                .call("DescribeTransactions", 0, describe(ID))
                .call("DescribeProducers", 0, producers.clone())
                .read_all()
                // The next transaction has the opposite outcome.
                .add_partitions(protocol, next_epoch, &[0])
                .call(
                    "Produce",
                    produce_version,
                    write(protocol, 0, next_epoch, sequence(3), &["e"]),
                )
                .call("Fetch", 12, read(0, 3, READ_COMMITTED))
                .call("Fetch", 12, read(0, 5, READ_COMMITTED))
                .call("EndTxn", protocol.end_version(), end_txn("$pid", next_epoch, !committed))
                .wait_for_state(if committed { "CompleteAbort" } else { "CompleteCommit" })
                .read_all(),
        );
    }
}

/// Sends EndTxn with various epochs in each stable state.
fn end_txn_epochs(scripts: &mut Vec<Script>, protocol: Protocol) {
    let version = protocol.end_version();
    let produce_version = protocol.produce_version();
    // The pauses let each state transition complete.
    let pause = Duration::from_millis(50);
    let commit_then_abort = |script: Script, epoch: i32| {
        script
            .call("EndTxn", version, end_txn("$pid", epoch, COMMIT))
            .pause(pause)
            .call("EndTxn", version, end_txn("$pid", epoch, ABORT))
            .pause(pause)
    };

    scripts.push(
        with_producer("end-strangers", protocol)
            .call("EndTxn", version, end_txn("$pid", 1, COMMIT))
            .call("EndTxn", version, end_txn("$pid", 7, ABORT))
            .call(
                "EndTxn",
                version,
                with(end_txn("$pid", 0, COMMIT), &json!({ "ProducerId": 987_654 })),
            )
            .call(
                "EndTxn",
                version,
                with(end_txn("$pid", 0, COMMIT), &json!({ "TransactionalId": "%T-none" })),
            )
            .call(
                "EndTxn",
                version,
                with(end_txn("$pid", 0, COMMIT), &json!({ "TransactionalId": "" })),
            )
            .call("DescribeTransactions", 0, describe(ID)),
    );

    scripts.push(commit_then_abort(with_producer("end-empty", protocol), 0));

    for committed in [true, false] {
        let (name, state) = if committed {
            ("end-committed", "CompleteCommit")
        } else {
            ("end-aborted", "CompleteAbort")
        };
        let ended = with_producer(name, protocol)
            .add_partitions(protocol, 0, &[0])
            .call("Produce", produce_version, write(protocol, 0, 0, 0, &["a"]))
            .call("EndTxn", version, end_txn("$pid", 0, committed))
            .wait_for_state(state);

        // These requests are retries, or come too late or too early.
        let retried = ended
            .call("EndTxn", version, end_txn("$pid", 0, committed))
            .call("EndTxn", version, end_txn("$pid", 0, !committed))
            .call("EndTxn", version, end_txn("$pid", protocol.epoch_after(0, 2), committed));
        scripts.push(commit_then_abort(retried, protocol.epoch_after(0, 1)).call(
            "DescribeTransactions",
            0,
            describe(ID),
        ));
    }
}

/// Covers a second producer that initializes the same ID while a transaction is open.
fn fenced(scripts: &mut Vec<Script>, protocol: Protocol) {
    let produce_version = protocol.produce_version();
    scripts.push(
        with_producer("fenced", protocol)
            .add_partitions(protocol, 0, &[0, 1])
            .call("Produce", produce_version, write(protocol, 0, 0, 0, &["a"]))
            .call("InitProducerId", 4, init(ID, &json!(-1), -1))
            .wait_for_state("CompleteAbort")
            .call("InitProducerId", 4, init(ID, &json!(-1), -1))
            .call("Produce", produce_version, write(protocol, 0, 0, 1, &["b"]))
            .call("Produce", produce_version, write(protocol, 1, 0, 0, &["c"]))
            .call("AddPartitionsToTxn", 3, add(ID, "$pid", 0, partitions(&[0])))
            .call("AddOffsetsToTxn", 3, add_group(0))
            .call("TxnOffsetCommit", 3, commit("$pid", 0, 5))
            .call("EndTxn", protocol.end_version(), end_txn("$pid", 0, COMMIT))
            .call("EndTxn", protocol.end_version(), end_txn("$pid", 0, ABORT))
            .call("InitProducerId", 4, init(ID, &json!("$pid"), 0))
            .call("DescribeTransactions", 0, describe(ID))
            .read_all(),
    );
}

/// Covers a producer that continues after its transaction has timed out.
fn timed_out(scripts: &mut Vec<Script>) {
    let short_timeout = with(init(ID, &json!(-1), -1), &json!({ "TransactionTimeoutMs": 500 }));
    scripts.push(
        with_producer("timed-out", Protocol::V2)
            .call("InitProducerId", 4, short_timeout)
            .call("Produce", 12, write(Protocol::V2, 0, 1, 0, &["a"]))
            // The coordinator checks for expired transactions every ten seconds.
            .wait_for_state("CompleteAbort")
            .call("DescribeTransactions", 0, describe(ID))
            .call("EndTxn", 5, end_txn("$pid", 1, COMMIT))
            .call("EndTxn", 5, end_txn("$pid", 1, ABORT))
            .call("EndTxn", 5, end_txn("$pid", 2, COMMIT))
            .call("Produce", 12, write(Protocol::V2, 0, 1, 1, &["b"]))
            .call("InitProducerId", 4, init(ID, &json!("$pid"), 1))
            .call("InitProducerId", 4, init(ID, &json!("$pid"), 1))
            .read_all(),
    );
}

/// Covers transactional records that are rejected.
fn refused_records(scripts: &mut Vec<Script>, protocol: Protocol) {
    let produce_version = protocol.produce_version();
    let write =
        |partition, epoch, sequence, values| write(protocol, partition, epoch, sequence, values);
    scripts.push(
        with_producer("records-refused", protocol)
            // This partition was never added to the transaction.
            .call("Produce", produce_version, write(0, 0, 3, &["a"]))
            .call("Produce", produce_version, write(0, 3, 0, &["a"]))
            .call(
                "Produce",
                produce_version,
                with(write(0, 0, 0, &["a"]), &json!({ "TransactionalId": null })),
            )
            .call(
                "Produce",
                produce_version,
                with(write(0, 0, 0, &["a"]), &json!({ "TransactionalId": "%T-none" })),
            )
            .call("Produce", produce_version, with(write(0, 0, 0, &["a"]), &json!({ "Acks": 1 })))
            .call("DescribeTransactions", 0, describe(ID))
            .read_all(),
    );

    let plain = |epoch: i32, sequence: i32| {
        let records = with(
            batch(&["plain"]),
            &json!({ "producer_id": "$pid", "producer_epoch": epoch, "base_sequence": sequence }),
        );
        produce(produce_version, 0, -1, &json!([records]))
    };
    scripts.push(
        with_producer("plain-between", protocol)
            .add_partitions(protocol, 0, &[0])
            .call("Produce", produce_version, write(0, 0, 0, &["a"]))
            .call("Produce", produce_version, plain(0, 1))
            .call("Produce", produce_version, write(0, 0, 5, &["gap"]))
            .call("Produce", produce_version, write(0, 0, 1, &["b"]))
            .call("EndTxn", protocol.end_version(), end_txn("$pid", 0, COMMIT))
            .wait_for_state("CompleteCommit")
            .read_all(),
    );
}

fn add_group(epoch: i32) -> Value {
    json!({ "TransactionalId": ID, "ProducerId": "$pid", "ProducerEpoch": epoch,
        "GroupId": "%T-group" })
}

fn commit(producer: &str, epoch: i32, offset: i64) -> Value {
    json!({ "TransactionalId": ID, "GroupId": "%T-group", "ProducerId": producer,
        "ProducerEpoch": epoch, "MemberId": "", "Topics": [{ "Name": "%T-a", "Partitions": [
            { "PartitionIndex": 0, "CommittedOffset": offset, "CommittedMetadata": "m" }] }] })
}

/// Covers offset commits that take effect only if their transaction commits.
fn offsets(scripts: &mut Vec<Script>, protocol: Protocol) {
    let version = match protocol {
        Protocol::V1 => 4,
        Protocol::V2 => 5,
    };
    let offset_fetch = |require_stable: bool| {
        json!({ "GroupId": "%T-group", "RequireStable": require_stable,
            "Topics": [{ "Name": "%T-a", "PartitionIndexes": [0, 1] }] })
    };
    let fetch_offsets = |script: Script| {
        script.call("OffsetFetch", 7, offset_fetch(true)).call(
            "OffsetFetch",
            7,
            offset_fetch(false),
        )
    };
    let add_offsets = |script: Script, epoch: i32| match protocol {
        Protocol::V1 => script.call("AddOffsetsToTxn", 3, add_group(epoch)),
        Protocol::V2 => script,
    };

    // The waits outlast errors 14 (COORDINATOR_LOAD_IN_PROGRESS) and 88 (UNSTABLE_OFFSET_COMMIT).
    let next_epoch = protocol.epoch_after(0, 1);
    let find = json!({ "KeyType": 0, "CoordinatorKeys": ["%T-group"] });
    let mut script = with_producer("offsets", protocol)
        .until("FindCoordinator", 4, find, "/Coordinators/0/ErrorCode", json!(0))
        .until_not("OffsetFetch", 7, offset_fetch(false), "/ErrorCode", json!(14))
        // The coordinator does not know of any transaction yet.
        .call("TxnOffsetCommit", 3, commit("$pid", 0, 1));

    script = add_offsets(script, 0).call("TxnOffsetCommit", version, commit("$pid", 0, 3));
    script = fetch_offsets(script)
        .call("EndTxn", protocol.end_version(), end_txn("$pid", 0, COMMIT))
        .wait_for_state("CompleteCommit")
        .until_not(
            "OffsetFetch",
            7,
            offset_fetch(true),
            "/Topics/0/Partitions/0/ErrorCode",
            json!(88),
        );

    script = add_offsets(fetch_offsets(script), next_epoch).call(
        "TxnOffsetCommit",
        version,
        commit("$pid", next_epoch, 9),
    );
    script = fetch_offsets(script)
        .call("EndTxn", protocol.end_version(), end_txn("$pid", next_epoch, ABORT))
        .wait_for_state("CompleteAbort")
        .until_not(
            "OffsetFetch",
            7,
            offset_fetch(true),
            "/Topics/0/Partitions/0/ErrorCode",
            json!(88),
        );

    let member = json!({ "MemberId": "nobody", "GenerationIdOrMemberEpoch": 4 });
    let last_epoch = protocol.epoch_after(0, 2);
    for epoch in [last_epoch, 0] {
        let commit = |overrides: &Value| with(commit("$pid", epoch, 9), overrides);
        script = add_offsets(fetch_offsets(script), epoch)
            .call("TxnOffsetCommit", version, commit(&member))
            .call("TxnOffsetCommit", version, commit(&json!({ "GroupId": "" })))
            .call("TxnOffsetCommit", version, commit(&json!({ "TransactionalId": "" })))
            .call("TxnOffsetCommit", version, commit(&json!({ "TransactionalId": "%T-none" })));
    }
    scripts.push(script);
}

/// Covers InitProducerId with current, stale and invalid producer IDs, epochs and timeouts.
fn init_producer_ids(scripts: &mut Vec<Script>) {
    for version in [4, 5] {
        let with_timeout = |timeout: i32| {
            json!({ "TransactionalId": "%T-other",
                "TransactionTimeoutMs": timeout })
        };
        scripts.push(
            with_producer(&format!("begin-{version}"), Protocol::V1)
                .call("InitProducerId", version, init(ID, &json!("$pid"), 0))
                .call("InitProducerId", version, init(ID, &json!("$pid"), 0))
                .call("InitProducerId", version, init(ID, &json!("$pid"), 1))
                .call("InitProducerId", version, init(ID, &json!("$pid"), 0))
                .call("InitProducerId", version, init(ID, &json!("$pid"), 9))
                .call("InitProducerId", version, init(ID, &json!(987_654), 2))
                .call("InitProducerId", version, init(ID, &json!("$pid"), -1))
                .call("InitProducerId", version, init(ID, &json!(-1), 2))
                .call("InitProducerId", version, init(ID, &json!(-1), -1))
                .call("InitProducerId", version, init("", &json!(-1), -1))
                .call("InitProducerId", version, with_timeout(0))
                .call("InitProducerId", version, with_timeout(-5))
                .call("InitProducerId", version, with_timeout(900_001))
                .call("DescribeTransactions", 0, describe("%T-other"))
                .call("DescribeTransactions", 0, describe(ID)),
        );
    }
}

/// Covers the errors of AddPartitionsToTxn and AddOffsetsToTxn.
fn add_errors(scripts: &mut Vec<Script>) {
    for version in [0, 3] {
        let add = |id, epoch, topics| add(id, "$pid", epoch, topics);
        let mixed = json!([{ "Name": "%T-a", "Partitions": [0, 5] },
            { "Name": "%T-none", "Partitions": [0] }]);
        let internal = json!([{ "Name": "%T-a", "Partitions": [0] },
            { "Name": "__consumer_offsets", "Partitions": [0] }]);

        scripts.push(
            with_producer(&format!("add-{version}"), Protocol::V1)
                .call("AddPartitionsToTxn", version, add(ID, 0, mixed))
                .call("AddPartitionsToTxn", version, add(ID, 0, internal))
                .call("AddPartitionsToTxn", version, add(ID, 0, json!([])))
                .call("DescribeTransactions", 0, describe(ID))
                .call("AddPartitionsToTxn", version, add(ID, 1, partitions(&[0])))
                .call("AddPartitionsToTxn", version, add("%T-none", 0, partitions(&[0])))
                .call("AddPartitionsToTxn", version, add("", 0, partitions(&[0])))
                .call("AddPartitionsToTxn", version, add(ID, 0, partitions(&[1])))
                .call("AddPartitionsToTxn", version, add(ID, 0, partitions(&[1, 0])))
                .call("AddPartitionsToTxn", version, add(ID, 0, partitions(&[0])))
                .call("DescribeTransactions", 0, describe(ID))
                .call("AddOffsetsToTxn", version, add_group(1))
                .call(
                    "AddOffsetsToTxn",
                    version,
                    with(add_group(0), &json!({ "TransactionalId": "%T-none" })),
                )
                .call(
                    "AddOffsetsToTxn",
                    version,
                    with(add_group(0), &json!({ "TransactionalId": "" })),
                )
                .call("AddOffsetsToTxn", version, with(add_group(0), &json!({ "GroupId": "" })))
                .call("EndTxn", 3, end_txn("$pid", 0, ABORT)),
        );
    }
}

/// Covers the batched requests of partition leaders, which add or only verify partitions.
fn verification(scripts: &mut Vec<Script>) {
    let request = |id: &str, epoch: i32, verify_only: bool, indexes: &[i32]| {
        json!({ "TransactionalId": id, "ProducerId": "$pid", "ProducerEpoch": epoch,
            "VerifyOnly": verify_only, "Topics": partitions(indexes) })
    };

    for version in [4, 5] {
        let mut script = with_producer(&format!("verify-{version}"), Protocol::V1);
        for requests in [
            json!([request(ID, 0, VERIFY, &[0])]),
            json!([request(ID, 0, ADD, &[0])]),
            json!([request(ID, 0, VERIFY, &[0])]),
            json!([request(ID, 0, VERIFY, &[0, 1])]),
            json!([request(ID, 3, VERIFY, &[0])]),
            json!([request("%T-none", 0, VERIFY, &[0])]),
        ] {
            script =
                script.call("AddPartitionsToTxn", version, json!({ "Transactions": requests }));
        }
        scripts.push(script.call("EndTxn", 3, end_txn("$pid", 0, ABORT)));
    }
}

/// Covers WriteTxnMarkers, as coordinators and `kafka-transactions.sh abort` send it.
fn markers(scripts: &mut Vec<Script>) {
    for version in [1, 2] {
        let marker = |epoch: i32, is_committed: bool, coordinator_epoch: i32| {
            let marker = json!({ "ProducerId": 940_000, "ProducerEpoch": epoch,
                "TransactionResult": is_committed, "CoordinatorEpoch": coordinator_epoch,
                "Topics": [{ "Name": "%T-a", "PartitionIndexes": [0] }] });
            // The transaction version is sent from version 2 on.
            let transaction_version =
                if version > 1 { json!({ "TransactionVersion": 2 }) } else { json!({}) };
            json!({ "Markers": [with(marker, &transaction_version)] })
        };
        let unknown = json!({ "Markers": [{ "ProducerId": 940_000, "ProducerEpoch": 5,
            "TransactionResult": true, "CoordinatorEpoch": 5,
            "Topics": [{ "Name": "%T-a", "PartitionIndexes": [7] },
                { "Name": "%T-none", "PartitionIndexes": [0] }] }] });

        scripts.push(
            Script::new(format!("transactions/markers-v{version}"))
                .topic("a", 1, &[])
                .call("WriteTxnMarkers", version, marker(3, ABORT, 2))
                .call("WriteTxnMarkers", version, marker(3, ABORT, 2))
                .call("WriteTxnMarkers", version, marker(3, COMMIT, 2))
                .call("WriteTxnMarkers", version, marker(4, COMMIT, 1))
                .call("WriteTxnMarkers", version, marker(2, COMMIT, 2))
                .call("WriteTxnMarkers", version, marker(4, COMMIT, 3))
                .call("WriteTxnMarkers", version, unknown)
                .call("WriteTxnMarkers", version, json!({ "Markers": [] }))
                .call("Fetch", 12, read(0, 0, READ_UNCOMMITTED)),
        );
    }
}

/// Covers ListTransactions and DescribeTransactions with their filters.
fn listings(scripts: &mut Vec<Script>) {
    let all = json!({ "StateFilters": [], "ProducerIdFilters": ["$pid", "$pid2"] });
    let filtered = |overrides: Value| with(all.clone(), &overrides);

    let script = init_producer(with_producer("list", Protocol::V2), "%T-two", "pid2")
        .call("Produce", 12, write(Protocol::V2, 0, 0, 0, &["a"]))
        .call("ListTransactions", 0, all.clone())
        .call("ListTransactions", 0, filtered(json!({ "StateFilters": ["Ongoing"] })))
        .call(
            "ListTransactions",
            0,
            filtered(json!({ "StateFilters": ["Empty", "Nonsense", "ongoing"] })),
        )
        .call("ListTransactions", 0, filtered(json!({ "ProducerIdFilters": [987_654] })))
        .call("ListTransactions", 1, filtered(json!({ "DurationFilter": 3_600_000 })))
        .call("ListTransactions", 1, filtered(json!({ "DurationFilter": 0 })))
        .call("ListTransactions", 2, filtered(json!({ "TransactionalIdPattern": ".*-two" })))
        .call("ListTransactions", 2, filtered(json!({ "TransactionalIdPattern": "two" })))
        .call("ListTransactions", 2, filtered(json!({ "TransactionalIdPattern": "" })))
        .call("ListTransactions", 2, filtered(json!({ "TransactionalIdPattern": "(" })))
        .call(
            "DescribeTransactions",
            0,
            json!({ "TransactionalIds": [ID, "%T-two", "%T-none", ""] }),
        )
        .call("DescribeTransactions", 0, json!({ "TransactionalIds": [] }))
        .call("EndTxn", 5, end_txn("$pid", 0, ABORT));
    scripts.push(script);
}

/// Uses one transactional ID with clients of both protocols in turn.
fn protocol_switch(scripts: &mut Vec<Script>) {
    let v1 = Protocol::V1;
    let v2 = Protocol::V2;
    scripts.push(
        with_producer("changed-over", v1)
            .add_partitions(v1, 0, &[0])
            .call("Produce", 11, write(v1, 0, 0, 0, &["a"]))
            .call("EndTxn", 4, end_txn("$pid", 0, COMMIT))
            .wait_for_state("CompleteCommit")
            .call("Produce", 12, write(v2, 0, 0, 1, &["b"]))
            .call("EndTxn", 5, end_txn("$pid", 0, COMMIT))
            .wait_for_state("CompleteCommit")
            .call("Produce", 12, write(v2, 1, 1, 0, &["c"]))
            .call("EndTxn", 5, end_txn("$pid", 1, ABORT))
            .wait_for_state("CompleteAbort")
            .call("EndTxn", 4, end_txn("$pid", 1, ABORT))
            .add_partitions(v1, 2, &[0])
            .call("Produce", 11, write(v1, 0, 2, 0, &["d"]))
            .call("EndTxn", 4, end_txn("$pid", 2, COMMIT))
            .wait_for_state("CompleteCommit")
            .call("DescribeTransactions", 0, describe(ID))
            .read_all(),
    );
}
