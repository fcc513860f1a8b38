//! Transactions in both protocol versions. Transactions that Apache Kafka left open are completed, so that
//! `read_committed` consumers can proceed.
//!
//! The last argument of `write` and `end` is the API version. The old protocol uses Produce 11 and
//! EndTxn 4, and the new one (KIP-890) uses Produce 12 and EndTxn 5.

use std::io::Write as _;
use std::path::Path;

use millrace_engine::{
    BatchBuilder, BatchFlags, BatchIter, BatchSpec, Offset, OpenBatch, ProducerId, ProducerStamp,
    TxnOutcome, end_txn_of,
};
use millrace_net::ErrorCode;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic,
};
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::fetch::{AbortedTransaction, PartitionData};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::list_transactions::ListTransactionsRequest;
use millrace_wire::Writer;

use crate::support::{
    Broker, Connection, FETCH_VERSION, Resource, fetch_request, produce_request, wait_for,
    wait_until,
};

const KEY_TRANSACTION: i8 = 1;
const ID: &str = "payments";

/// A producer's identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Producer {
    id: i64,
    epoch: i16,
    sequence: i32,
}

fn init_request() -> InitProducerIdRequest {
    InitProducerIdRequest {
        transactional_id: Some(ID.to_owned()),
        transaction_timeout_ms: 60_000,
        producer_id: -1,
        producer_epoch: -1,
    }
}

impl Connection {
    /// Sends FindCoordinator and returns the error, if any.
    fn find_coordinator(&mut self) -> i16 {
        let request = FindCoordinatorRequest {
            key_type: KEY_TRANSACTION,
            coordinator_keys: vec![ID.to_owned()],
            ..Default::default()
        };
        self.request(&request, 6).unwrap().coordinators[0].error_code
    }

    /// Finds the coordinator and initializes the producer. Like a real client, it retries while the coordinator is
    /// busy or loading.
    fn init_producer(&mut self) -> Producer {
        wait_until("there is a coordinator", || self.find_coordinator() == 0);

        let response = wait_for("the producer is initialized", || {
            let response = self.request(&init_request(), 5).unwrap();
            let error = ErrorCode::from_code(response.error_code).unwrap();
            assert!(error.is_none() || error.is_retriable(), "{error:?}");
            error.is_none().then_some(response)
        });
        Producer { id: response.producer_id, epoch: response.producer_epoch, sequence: 0 }
    }

    /// Writes a transactional record and returns the error code. The sequence is not advanced.
    fn write(&mut self, producer: &mut Producer, partition: i32, value: &str, version: i16) -> i16 {
        let mut builder = BatchBuilder::new(BatchSpec {
            flags: BatchFlags { transactional: true, ..BatchFlags::default() },
            producer: ProducerStamp {
                id: ProducerId(producer.id),
                epoch: producer.epoch,
                base_sequence: producer.sequence,
            },
            ..BatchSpec::default()
        });
        builder.append(1_700_000_000_000, None, Some(value.as_bytes()), &[]);
        let mut request = produce_request("t", partition, builder.build().unwrap());
        request.transactional_id = Some(ID.to_owned());

        self.retry_while_busy(|connection| {
            let response = connection.request(&request, version).unwrap();
            response.responses[0].partition_responses[0].error_code
        })
    }

    /// On a busy machine, completing the previous transaction or loading the coordinator can outlast the broker's
    /// wait. Clients then retry.
    fn retry_while_busy(&mut self, mut request: impl FnMut(&mut Self) -> i16) -> i16 {
        let transient_errors =
            [ErrorCode::ConcurrentTransactions, ErrorCode::CoordinatorLoadInProgress];
        let mut error = 0;
        wait_until("the last transaction has ended", || {
            error = request(self);
            !transient_errors.map(ErrorCode::code).contains(&error)
        });
        error
    }

    fn add_partitions(&mut self, producer: Producer, partitions: &[i32]) {
        let topics =
            vec![AddPartitionsToTxnTopic { name: "t".to_owned(), partitions: partitions.to_vec() }];
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: ID.to_owned(),
            v3_and_below_producer_id: producer.id,
            v3_and_below_producer_epoch: producer.epoch,
            v3_and_below_topics: topics,
            ..Default::default()
        };

        let error = self.retry_while_busy(|connection| {
            let response = connection.request(&request, 3).unwrap();
            let results = &response.results_by_topic_v3_and_below[0].results_by_partition;
            results.iter().map(|result| result.partition_error_code).max().unwrap()
        });
        assert_eq!(error, 0);
    }

    /// Ends the transaction, and returns the error and the producer's next epoch.
    fn end(&mut self, producer: Producer, committed: bool, version: i16) -> (ErrorCode, i16) {
        let request = EndTxnRequest {
            transactional_id: ID.to_owned(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            committed,
        };

        let mut epoch = -1;
        let error = self.retry_while_busy(|connection| {
            let response = connection.request(&request, version).unwrap();
            epoch = response.producer_epoch;
            response.error_code
        });
        (ErrorCode::from_code(error).unwrap(), epoch)
    }

    /// What a `read_committed` consumer reads from a partition once no transaction is open.
    fn committed(&mut self, partition: i32) -> Vec<String> {
        let mut next = 0;
        let mut end = i64::MAX;
        // These producers are inside an aborted transaction.
        let mut aborting: Vec<i64> = Vec::new();
        let mut values: Vec<String> = Vec::new();

        // One response may not hold all records.
        while next < end {
            let mut request = fetch_request("t", &[partition], next, 0);
            request.isolation_level = 1;
            let mut read = PartitionData::default();
            wait_until("nothing is open", || {
                let mut response = self.request(&request, FETCH_VERSION).unwrap();
                read = response.responses.remove(0).partitions.remove(0);
                read.error_code == 0 && read.last_stable_offset == read.high_watermark
            });
            end = read.high_watermark;

            let aborted = read.aborted_transactions.unwrap_or_default();
            for batch in BatchIter::new(&read.records.unwrap_or_default()) {
                let id = batch.header.producer_id.0;
                let base = batch.header.base_offset.0;
                next = batch.header.next_offset().0;
                if batch.header.is_control() {
                    aborting.retain(|producer| *producer != id);
                    continue;
                }

                let begins = |transaction: &AbortedTransaction| {
                    transaction.producer_id == id && transaction.first_offset == base
                };
                if aborted.iter().any(begins) {
                    aborting.push(id);
                }
                if !aborting.contains(&id) {
                    let batch = OpenBatch::open(&batch, 1 << 20).unwrap();
                    let value = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
                    let records = batch.records().map(|record| record.unwrap().record);
                    values.extend(records.map(|record| value(record.value.unwrap_or_default())));
                }
            }
        }
        values
    }
}

#[test]
fn both_protocols_commit_abort_fence_and_survive_a_kill_on_each_driver() {
    for (protocol, backend) in [(1, "epoll"), (2, "auto"), (1, "auto"), (2, "epoll")] {
        let dir = tempfile::tempdir().unwrap();
        let arguments = ["--shards", "2", "--io-backend", backend];
        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        connection.create_topic("t", 2, &[]);

        let produce_version = if protocol == 2 { 12 } else { 11 };
        let end_version = if protocol == 2 { 5 } else { 4 };
        let mut producer = connection.init_producer();
        let advance = |producer: &mut Producer, epoch: i16| {
            if protocol == 2 {
                assert_eq!(epoch, producer.epoch + 1);
                producer.epoch = epoch;
                producer.sequence = 0;
            } else {
                producer.sequence += 1;
            }
        };

        if protocol == 1 {
            let missing = ErrorCode::TransactionAbortable.code();
            assert_eq!(connection.write(&mut producer, 0, "not added", produce_version), missing);
        }

        for (value, committed) in [("first", true), ("taken back", false), ("second", true)] {
            if protocol == 1 {
                connection.add_partitions(producer, &[0, 1]);
            }
            for partition in [0, 1] {
                assert_eq!(
                    connection.write(&mut producer, partition, value, produce_version),
                    0,
                    "{value}"
                );
            }
            let (error, epoch) = connection.end(producer, committed, end_version);
            assert_eq!(error, ErrorCode::None, "{value}");
            advance(&mut producer, epoch);
        }

        // The broker is killed during a transaction, and the same producer continues it.
        if protocol == 1 {
            connection.add_partitions(producer, &[0]);
        }
        assert_eq!(connection.write(&mut producer, 0, "before", produce_version), 0);
        producer.sequence += 1;
        broker.kill();
        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();

        let mut error = -1;
        wait_until("the coordinator has loaded", || {
            error = connection.write(&mut producer, 0, "after", produce_version);
            !ErrorCode::from_code(error).is_some_and(ErrorCode::is_retriable)
        });
        assert_eq!(error, 0);
        assert_eq!(connection.end(producer, true, end_version).0, ErrorCode::None);
        assert_eq!(connection.committed(0), ["first", "second", "before", "after"]);
        assert_eq!(connection.committed(1), ["first", "second"]);

        // A new producer fences the previous one and aborts its open transaction.
        let mut zombie = connection.init_producer();
        if protocol == 1 {
            connection.add_partitions(zombie, &[1]);
        }
        assert_eq!(connection.write(&mut zombie, 1, "of a zombie", produce_version), 0);
        let successor = connection.init_producer();
        assert!(successor.id == zombie.id && successor.epoch > zombie.epoch);

        zombie.sequence = 1;
        let fenced = ErrorCode::InvalidProducerEpoch.code();
        assert_eq!(connection.write(&mut zombie, 1, "fenced", produce_version), fenced);
        assert_eq!(connection.end(zombie, true, end_version).0, ErrorCode::ProducerFenced);
        assert_eq!(connection.committed(1), ["first", "second"]);
        assert!(broker.stop());
    }
}

/// The coordinator may still be loading, and the block of producer ids may not be allocated yet.
#[test]
fn the_first_producer_after_startup_is_initialized_by_its_first_request() {
    let dir = tempfile::tempdir().unwrap();
    for start in 0..3 {
        let broker = Broker::start(dir.path(), &["--shards", "2"]);
        let mut connection = broker.connect();
        wait_until("there is a coordinator", || connection.find_coordinator() == 0);
        let response = connection.request(&init_request(), 5).unwrap();
        assert_eq!((response.error_code, response.producer_epoch), (0, start));
        broker.kill();
    }
}

/// Once verification is disabled, clients of the old protocol can write before they add the partition.
#[test]
fn a_write_to_an_unregistered_partition_is_rejected_unless_verification_is_off() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);

    let mut producer = connection.init_producer();
    let missing = ErrorCode::TransactionAbortable.code();
    assert_eq!(connection.write(&mut producer, 0, "refused", 11), missing);

    let verification = "transaction.partition.verification.enable";
    connection.set_configs(Resource::AllBrokers, &[(verification, Some("false"))]);
    wait_until("verification is off", || connection.write(&mut producer, 0, "taken", 11) == 0);
    assert!(broker.stop());
}

#[test]
fn a_later_batch_is_not_accepted_in_place_of_a_rejected_first_one() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);

    let mut first = connection.init_producer();
    let mut second = Producer { sequence: 1, ..first };
    // The partition has not been added to the transaction yet.
    assert_eq!(connection.write(&mut first, 0, "a", 11), ErrorCode::TransactionAbortable.code());

    connection.add_partitions(first, &[0]);
    let too_early = ErrorCode::OutOfOrderSequenceNumber.code();
    assert_eq!(connection.write(&mut second, 0, "b", 11), too_early);
    assert_eq!(connection.write(&mut first, 0, "a", 11), 0);
    assert_eq!(connection.write(&mut second, 0, "b", 11), 0);

    assert_eq!(connection.end(first, true, 4).0, ErrorCode::None);
    assert_eq!(connection.committed(0), ["a", "b"]);
}

#[test]
fn records_written_with_the_new_protocol_are_committed_with_the_old() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);

    let mut producer = connection.init_producer();
    assert_eq!(connection.write(&mut producer, 0, "kept", 12), 0);
    assert_eq!(connection.end(producer, true, 4).0, ErrorCode::None);
    assert_eq!(connection.committed(0), ["kept"]);
}

#[test]
fn aborted_records_stay_hidden_when_a_start_finishes_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);

    for (value, committed) in [("a", false), ("b", false), ("kept", true), ("c", false)] {
        let mut producer = connection.init_producer();
        assert_eq!(connection.write(&mut producer, 0, value, 12), 0);
        assert_eq!(connection.end(producer, committed, 5).0, ErrorCode::None);
    }
    assert_eq!(connection.committed(0), ["kept"]);
    assert!(broker.stop());

    // A `.swap` file is what a crash leaves of a compaction that was about to replace the segment.
    let first = dir.path().join("t-0/00000000000000000000.log");
    std::fs::copy(&first, first.with_extension("log.swap")).unwrap();

    let broker = Broker::start(dir.path(), &[]);
    assert_eq!(broker.connect().committed(0), ["kept"]);
    assert!(!first.with_extension("log.swap").exists());
}

/// After a restore, Flink repeats its last commit: https://github.com/apache/flink/pull/5030.
#[test]
fn an_acknowledged_commit_can_be_repeated() {
    let broker = Broker::temporary(&[]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);

    for (produce_version, end_version) in [(11, 4), (12, 5)] {
        let mut producer = connection.init_producer();
        if end_version == 4 {
            connection.add_partitions(producer, &[0]);
        }
        assert_eq!(connection.write(&mut producer, 0, "once", produce_version), 0);
        let (error, epoch) = connection.end(producer, true, end_version);
        assert_eq!(error, ErrorCode::None);

        assert_eq!(
            connection.end(producer, true, end_version),
            (ErrorCode::None, epoch),
            "version {end_version}"
        );
        let other = connection.end(producer, false, end_version).0;
        assert_eq!(
            other,
            ErrorCode::InvalidTxnState,
            "it cannot be taken back, version {end_version}"
        );
    }

    assert_eq!(connection.committed(0), ["once", "once"]);
}

/// A producer that was idle for a week was rejected permanently, with an error that clients retried:
/// https://github.com/spring-projects/spring-kafka/issues/660,
/// https://github.com/confluentinc/parallel-consumer/issues/830.
#[test]
fn a_producer_with_an_expired_id_gets_an_error_and_can_initialize_again() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [
        "transactional.id.expiration.ms=5000",
        "transaction.remove.expired.transaction.cleanup.interval.ms=100",
    ];
    let broker = Broker::start(dir.path(), &["--set", settings[0], "--set", settings[1]]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);

    let mut producer = connection.init_producer();
    assert_eq!(connection.write(&mut producer, 0, "before", 12), 0);
    let (error, epoch) = connection.end(producer, true, 5);
    assert_eq!(error, ErrorCode::None);
    producer.epoch = epoch;

    wait_until("the transactional id has expired", || {
        let listed = connection.request(&ListTransactionsRequest::default(), 0).unwrap();
        listed.error_code == 0 && listed.transaction_states.is_empty()
    });
    assert_eq!(connection.end(producer, true, 5).0, ErrorCode::InvalidProducerIdMapping);

    let mut producer = connection.init_producer();
    assert_eq!(connection.write(&mut producer, 0, "after", 12), 0);
    assert_eq!(connection.end(producer, true, 5).0, ErrorCode::None);
    assert_eq!(connection.committed(0), ["before", "after"]);
}

/// A batch of one record, as it is stored in a log.
fn stored_batch(offset: i64, producer: Option<i64>, key: &[u8], value: &[u8]) -> Vec<u8> {
    let stamp = match producer {
        Some(id) => ProducerStamp { id: ProducerId(id), epoch: 3, base_sequence: 0 },
        None => ProducerStamp::default(),
    };
    let mut builder = BatchBuilder::new(BatchSpec {
        base_offset: Offset(offset),
        flags: BatchFlags { transactional: producer.is_some(), ..BatchFlags::default() },
        producer: stamp,
        ..BatchSpec::default()
    });

    // The timestamp is so old that any transaction timeout has expired.
    builder.append(1_700_000_000_000, Some(key), Some(value), &[]);
    builder.build().unwrap().to_vec()
}

fn append(dir: &Path, directory: &str, bytes: &[u8]) {
    let path = dir.join(directory).join("00000000000000000000.log");
    let file = std::fs::File::options().append(true).open(path);
    file.and_then(|mut file| file.write_all(bytes)).unwrap();
}

/// A version 0 state record: a commit that was decided, but whose marker was not written to partition 0 of `topic`.
fn prepared_commit(id: &str, producer: i64, topic: &str) -> (Vec<u8>, Vec<u8>) {
    const PREPARE_COMMIT: i8 = 2;
    let mut key = Writer::new();
    let mut value = Writer::new();
    let write_string = |writer: &mut Writer, text: &str| {
        writer.i16(i16::try_from(text.len()).unwrap());
        text.bytes().for_each(|byte| writer.i8(byte.cast_signed()));
    };

    key.i16(0); // version
    write_string(&mut key, id);

    value.i16(0); // version
    value.i64(producer);
    value.i16(3); // producer epoch
    value.i32(60_000); // timeout
    value.i8(PREPARE_COMMIT);
    value.i32(1); // number of topics
    write_string(&mut value, topic);
    value.i32(1); // number of partitions
    value.i32(0); // partition
    value.i64(1_700_000_000_000); // time of the last update
    value.i64(1_700_000_000_000); // start time
    (key.into_vec(), value.into_vec())
}

#[test]
fn decided_kafka_transactions_complete_and_unknown_ones_abort_after_their_timeout() {
    const DECIDED: i64 = 1_000;
    const UNKNOWN: i64 = 2_000;
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "2"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    connection.create_topic("__transaction_state", 1, &[("cleanup.policy", "compact")]);
    assert!(broker.stop());

    let records = [
        stored_batch(0, Some(DECIDED), b"decided", b"counts"),
        stored_batch(1, Some(UNKNOWN), b"unknown", b"does not"),
        stored_batch(2, None, b"plain", b"counts"),
    ];
    append(dir.path(), "t-0", &records.concat());
    let (key, value) = prepared_commit("payments", DECIDED, "t");
    append(dir.path(), "__transaction_state-0", &stored_batch(0, None, &key, &value));

    let soon = "transaction.abort.timed.out.transaction.cleanup.interval.ms=100";
    let settings = ["--shards", "2", "--set", "transaction.max.timeout.ms=1000", "--set", soon];
    let broker = Broker::start(dir.path(), &settings);
    let mut connection = broker.connect();

    let mut request = fetch_request("t", &[0], 0, 0);
    request.isolation_level = 1;
    let mut read = || {
        let mut response = connection.request(&request, FETCH_VERSION).unwrap();
        response.responses.remove(0).partitions.remove(0)
    };
    // The log then has three records and two markers.
    wait_until("both transactions have ended", || {
        let read = read();
        read.error_code == 0 && read.last_stable_offset == 5
    });

    // The response that shows the end may hold older records, so the next one is used.
    let aborted = read().aborted_transactions.unwrap();
    let aborted: Vec<_> = aborted
        .iter()
        .map(|transaction| (transaction.producer_id, transaction.first_offset))
        .collect();
    assert_eq!(aborted, [(UNKNOWN, 1)]);

    // One response may not hold all records.
    let mut next = 0;
    let mut ends = Vec::new();
    while next < 5 {
        let bytes = connection.fetch("t", 0, next).unwrap().records.unwrap();
        for batch in BatchIter::new(&bytes) {
            next = batch.header.next_offset().0;
            if batch.header.is_control() {
                let end = end_txn_of(&batch).unwrap().unwrap();
                ends.push((batch.header.producer_id.0, end.outcome));
            }
        }
    }
    ends.sort_by_key(|(producer, _)| *producer);
    assert_eq!(ends, [(DECIDED, TxnOutcome::Committed), (UNKNOWN, TxnOutcome::Aborted)]);
    broker.await_metric("millrace_transactions_hanging_total", 1);
    assert!(broker.stop());
}
