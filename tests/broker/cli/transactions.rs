//! `millrace transaction` against a broker.

use std::io::{BufRead, BufReader};

use millrace_engine::{BatchBuilder, BatchFlags, BatchSpec, ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic,
};
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;

use super::broker::{CliBroker, run, spawn, text};
use crate::support::{Connection, Process, now_ms, produce_request, wait_for, wait_until};

/// A transactional producer that writes to partition 1 of topic `t`.
pub(super) struct Producer {
    connection: Connection,
    id: String,
    stamp: ProducerStamp,
}

/// Repeats a request until it succeeds. `attempt` returns the error code.
#[track_caller]
fn until_accepted(mut attempt: impl FnMut() -> i16) {
    wait_until("the request is accepted", || attempt() == 0);
}

impl Producer {
    pub(super) fn new(broker: &CliBroker, id: &str) -> Self {
        let mut connection = broker.connect();
        let find = requests::find_coordinator(requests::TRANSACTION_KEY, id);
        until_accepted(|| connection.request(&find, 3).unwrap().error_code);

        let init = InitProducerIdRequest {
            transactional_id: Some(id.to_owned()),
            transaction_timeout_ms: 600_000,
            producer_id: -1,
            producer_epoch: -1,
        };
        let response = wait_for("the producer is initialized", || {
            let response = connection.request(&init, 4).unwrap();
            (response.error_code == 0).then_some(response)
        });

        let stamp = ProducerStamp {
            id: ProducerId(response.producer_id),
            epoch: response.producer_epoch,
            base_sequence: 0,
        };
        Self { connection, id: id.to_owned(), stamp }
    }

    /// Returns once the previous transaction's markers are written and a new one is open.
    pub(super) fn begin(&mut self) {
        let topic = AddPartitionsToTxnTopic { name: "t".to_owned(), partitions: vec![1] };
        let add = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: self.id.clone(),
            v3_and_below_producer_id: self.stamp.id.0,
            v3_and_below_producer_epoch: self.stamp.epoch,
            v3_and_below_topics: vec![topic],
            ..Default::default()
        };

        until_accepted(|| {
            let added = self.connection.request(&add, 3).unwrap();
            added.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        });
    }

    /// Writes one record to partition 1 of `t` in the open transaction.
    pub(super) fn send(&mut self, value: &str) {
        let flags = BatchFlags { transactional: true, ..BatchFlags::default() };
        let spec = BatchSpec { flags, producer: self.stamp, ..BatchSpec::default() };
        let mut batch = BatchBuilder::new(spec);
        batch.append(now_ms(), None, Some(value.as_bytes()), &[]);
        let request = ProduceRequest {
            transactional_id: Some(self.id.clone()),
            timeout_ms: 60_000,
            ..produce_request("t", 1, batch.build().unwrap())
        };

        let response = self.connection.request(&request, 9).unwrap();
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
        self.stamp.base_sequence += 1;
    }

    /// Sends EndTxn once and returns its error code.
    pub(super) fn try_end(&mut self, committed: bool) -> i16 {
        let end = EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: self.stamp.id.0,
            producer_epoch: self.stamp.epoch,
            committed,
        };
        self.connection.request(&end, 4).unwrap().error_code
    }

    /// Ends the transaction and begins the next one.
    pub(super) fn end(&mut self, committed: bool) {
        assert_eq!(self.try_end(committed), 0);
        self.begin();
    }
}

/// Covers two faults of other clients: an abort between two commits of one producer
/// (<https://github.com/kafka4beam/brod/pull/659>), and a read that begins at an abort marker
/// (<https://github.com/platformatic/kafka/issues/391>).
#[test]
fn read_committed_hides_aborted_and_open_transactions() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "--partitions", "2"], b"");
    let [mut one, mut other] = ["one", "other"].map(|id| Producer::new(&broker, id));
    one.begin();
    other.begin();

    one.send("a");
    one.end(true);
    one.send("aborted");
    other.send("b");
    // The abort marker has offset 4.
    one.end(false);
    one.send("c");
    other.end(true);
    one.end(true);
    other.send("open");
    broker.ok(&["produce", "t", "-p", "1"], b"late\n");

    let read = |arguments: &[&str]| {
        broker.ok(&[&["consume", "t", "-p", "1"], arguments].concat(), b"").replace('\n', " ")
    };
    let property = "--property=isolation.level=read_uncommitted";
    assert_eq!(read(&[]), "a b c ");
    assert_eq!(read(&[property]), "a aborted b c open late ");
    assert_eq!(read(&[property, "--isolation", "read_committed"]), "a b c ");
    for (from, expected) in [("2", "b c "), ("3", "b c "), ("4", "c "), ("9", "")] {
        assert_eq!(read(&["--isolation", "read_committed", "--from", from]), expected, "{from}");
    }

    let partial = broker.run(&["consume", "t"], b"");
    assert!(text(&partial.stderr).contains("up to offset 8, where an open transaction"));
    assert_eq!(text(&broker.run(&["consume", "t", "-p=1", "--until=3"], b"").stderr), "");
    let wrong = broker.run(&["consume", "t", "--property=isolation.level=read_commited"], b"");
    assert_eq!(wrong.status.code(), Some(2));

    other.end(false);
    assert_eq!(read(&[]), "a b c late ");
}

/// Starts a broker whose topic `t` has an aborted record, a committed one, and an open transaction.
fn broker_with_transactions() -> CliBroker {
    let broker = CliBroker::start();
    broker.query("topic create t -p 2");
    let mut producer = Producer::new(&broker, "payments");
    producer.begin();
    for (value, is_committed) in [("refund", false), ("payment", true)] {
        producer.send(value);
        producer.end(is_committed);
    }
    producer.send("open");
    broker
}

#[test]
fn following_consumer_reports_the_transaction_that_blocks_it() {
    let broker = broker_with_transactions();
    let mut consumer = Process { child: spawn(&["consume", "t", "-f", "-b", &broker.listen]) };

    let mut warnings = BufReader::new(consumer.child.stderr.take().unwrap()).lines();
    let warning = warnings.next().unwrap().unwrap();
    assert!(warning.contains("up to offset 4, where an open transaction"), "{warning}");
}

#[test]
fn committed_offset_may_be_in_an_open_transaction_but_not_beyond_the_end() {
    let broker = broker_with_transactions();
    broker.query("group reset g --topic t --to-latest --execute");
    assert_eq!(broker.ok(&["consume", "t", "-g", "g"], b""), "");

    super::groups::commit(&broker, "g", "t", 9);
    broker.fails("consume t -g g", 1, "but the group has committed 9");
}

#[test]
fn share_consumer_warns_unless_its_group_omits_aborted_records() {
    let broker = broker_with_transactions();
    broker.query("config set --group strict share.isolation.level=read_committed");

    for (group, first, warns) in [("strict", "payment\n", false), ("default", "refund\n", true)] {
        broker.query(&format!("group reset {group} --share --topic t --to-earliest --execute"));
        let output = broker.run(&["consume", "t", "--share", group, "-n", "1"], b"");
        assert_eq!(text(&output.stdout), first);
        assert_eq!(text(&output.stderr).contains("aborted transactions"), warns, "{output:?}");
    }
}

#[test]
fn log_dump_prints_aborted_records_only_on_request() {
    let mut broker = broker_with_transactions();
    broker.end("TERM");
    let partition = broker.data.path().join("t-1");
    let dump = ["log", "dump", "--records", partition.to_str().unwrap()];

    let default = run(&dump, b"");
    assert!(text(&default.stdout).contains("payment") && !text(&default.stdout).contains("refund"));
    assert!(text(&default.stderr).contains("--aborted prints them"));
    assert!(text(&run(&[&dump[..], &["--aborted"]].concat(), b"").stdout).contains("refund"));
}

#[test]
fn an_open_transaction_is_listed_described_and_aborted() {
    let broker = CliBroker::start_with(&["--shards", "2"]);
    broker.ok(&["topic", "create", "t", "--partitions", "2"], b"");
    let output = broker.ok(&["transaction", "list"], b"");
    assert!(output.contains("no transactions"), "{}", output);

    let mut producer = Producer::new(&broker, "payments");
    producer.begin();

    let output = broker.ok(&["transaction", "list", "--open"], b"");
    assert!(output.contains("payments") && output.contains("Ongoing"));
    let output = broker.ok(&["transaction", "describe", "payments", "--json"], b"");
    let described: serde_json::Value = serde_json::from_str(&output).unwrap();
    assert_eq!(described[0]["state"], "Ongoing");
    assert_eq!(described[0]["partitions"][0]["topic"], "t");
    assert_eq!(described[0]["partitions"][0]["partition"], 1);

    let output = broker.ok(&["transaction", "abort", "payments"], b"");
    assert!(output.contains("payments aborted"));
    assert_eq!(producer.try_end(true), ErrorCode::ProducerFenced.code());
    let output = broker.ok(&["transaction", "list", "--open"], b"");
    assert!(output.contains("no transactions"), "{}", output);
}

#[test]
fn doctor_distinguishes_a_hanging_transaction_from_a_long_one() {
    let broker = CliBroker::start_with(&[
        "--shards=1",
        "--set=transaction.partition.verification.enable=false",
    ]);
    broker.query("topic create t -p 2");
    // Without `begin`, the coordinator never learns of this transaction, so it hangs.
    Producer::new(&broker, "forgotten").send("hanging");
    let mut slow = Producer::new(&broker, "slow");
    slow.begin();
    slow.send("open");
    broker.ok(&["produce", "t", "-p", "1"], b"blocked\n");

    // The check passes because both transactions are younger than the default age.
    broker.query("doctor");
    let findings = broker.findings("--transaction-age 0");
    assert!(
        findings[0] == "hanging-transaction" && findings.contains(&"long-transaction".to_owned()),
        "{findings:?}"
    );
    assert_eq!(broker.query("transaction producers t:1")[0]["transaction_start_offset"], 0);

    broker.fails("transaction abort-hanging t:1 --start-offset 1", 1, "transactional id slow");
    broker.query("transaction abort-hanging t:1 --start-offset 0");
    assert_eq!(broker.query("transaction abort slow")["aborted"][0], "slow");
    assert_eq!(broker.ok(&["consume", "t", "--isolation=read_committed"], b""), "blocked\n");
    broker.query("doctor --transaction-age 0");
}
