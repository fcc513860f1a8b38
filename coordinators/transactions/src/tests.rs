//! Tests the transaction coordinator against records that Apache Kafka wrote, the rules of KIP-890
//! and KIP-360, and failures at each step. New producer ids start at 1002.

use std::collections::BTreeMap;

use super::*;
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_wire::TopicPartition;
use proptest::prelude::*;

/// The records that Apache Kafka 4.3.1 wrote for the transactional id `ledger-open`, which timed
/// out: Ongoing with two partitions, PrepareAbort and CompleteAbort.
const KEY: &str = "0000000b6c65646765722d6f70656e";
const ONGOING: &str = "00010000000000000003000000001f400103076c65646765720200000000\
    00135f5f636f6e73756d65725f6f666673657473020000000100000001a2875ca2e7000001a2875ca26c02\
    0008000000000000000302020002";
const PREPARE_ABORT: &str = "00010000000000000003000100001f400303076c65646765720200000000\
    00135f5f636f6e73756d65725f6f666673657473020000000100000001a2875cc436000001a2875ca26c02\
    0008000000000000000302020002";
const COMPLETE_ABORT: &str = "00010000000000000003000100001f400501000001a2875cc440000001a2875ca26c02\
    0008000000000000000302020002";
const STARTED: i64 = 0x01a2_875c_a26c;
const PREPARED: i64 = 0x01a2_875c_c436;
const COMPLETED: i64 = 0x01a2_875c_c440;

/// The same records for an id whose epochs were exhausted (32767 in the markers). The next producer
/// id was chosen when the abort was decided.
const LAST_ONGOING: &str = "000100000000000dbba27ffe0000ea60010208777739393339340200000001\
    00000001a286ce6998000001a286ce699802000800000000000dbba202020002";
const LAST_PREPARE: &str = "000100000000000dbba27fff0000ea600302087777393933393402000000\
    0100000001a286ce69ce000001a286ce69980300080000000000 0dbba2010800000000000003ea02020002";
const LAST_COMPLETE: &str = "000100000000000003ea00000000ea600501000001a286ce69d2\
    000001a286ce699802000800000000000dbba202020002";

const CONFIG: TxnConfig = TxnConfig {
    timeout_ms_max: 900_000,
    check_ms: 10_000,
    expiration_ms: 604_800_000,
    expiration_check_ms: 3_600_000,
    add_wait_ms: 100,
    version: 2,
    first_trusted_id: 0,
    is_replicated: false,
};

const fn producer(id: i64, epoch: i16) -> Producer {
    Producer { id, epoch }
}

fn init_request(producer: Option<Producer>) -> TxnRequest {
    TxnRequest::Init { transactional_id: "ledger-open".into(), timeout_ms: 8_000, producer }
}

fn end_request(producer: Producer, decision: Decision, protocol: Protocol) -> TxnRequest {
    TxnRequest::End { transactional_id: "ledger-open".into(), producer, decision, protocol }
}

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    let pair = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).expect("ASCII"), 16);
    digits.chunks(2).map(|digits| pair(digits).expect("hex")).collect()
}

/// A coordinator with its log and the logs it marks.
struct Bench {
    coordinator: TxnCoordinator,
    wall: i64,
    mono_ms: u64,
    ids: Range<i64>,
    next_ticket: u32,
    timed_out: u32,
    responses: BTreeMap<u32, TxnResponse>,
    /// The records and markers in flight.
    appends: VecDeque<(Arc<str>, Option<Vec<u8>>)>,
    marks: Vec<(TopicPartition, Producer, Decision)>,
    /// Whether records and markers stay in flight until `complete_in_flight`.
    holds: bool,
}

impl Bench {
    /// Loads a coordinator from hex records of `ledger-open`. Its writes stay in flight by default.
    fn new(values: &[&str]) -> Self {
        let mut coordinator = TxnCoordinator::new(CONFIG);
        for value in values {
            coordinator.replay(&bytes(KEY), Some(&bytes(value))).expect("a record");
        }

        let mut bench = Self {
            coordinator,
            wall: STARTED,
            mono_ms: 0,
            ids: 1002..2000,
            next_ticket: 0,
            timed_out: 0,
            responses: BTreeMap::new(),
            appends: VecDeque::new(),
            marks: Vec::new(),
            holds: true,
        };

        bench.coordinator.on_loaded(bench.now(), &mut bench.ids);
        bench.pump();
        bench
    }

    fn now(&self) -> Now {
        Now { mono: Mono(0).plus_ms(self.mono_ms), wall: WallMs(self.wall) }
    }

    /// Collects the coordinator's effects, and completes them unless `holds` is set.
    fn pump(&mut self) {
        self.coordinator.check_invariants();

        for effect in self.coordinator.take_effects() {
            match effect {
                Effect::Append { transactional_id, value, .. } => {
                    self.appends.push_back((transactional_id, value));
                }
                Effect::Mark { partition, producer, decision, .. } => {
                    self.marks.push((partition, producer, decision));
                }
                Effect::Reply { ticket, response } => {
                    assert!(
                        self.responses.insert(ticket.item, response).is_none(),
                        "answered twice"
                    );
                }
                Effect::TimedOut { .. } => self.timed_out += 1,
            }
        }

        let is_busy = !self.appends.is_empty() || !self.marks.is_empty();
        if is_busy && !self.holds {
            self.complete_in_flight(Ok(()));
        }
    }

    /// Completes the appends in flight with `result`, and the markers successfully.
    fn complete_in_flight(&mut self, result: Result<(), ErrorCode>) {
        for (id, _) in std::mem::take(&mut self.appends) {
            self.coordinator.on_appended(self.now(), &id, result);
        }
        for (partition, ..) in std::mem::take(&mut self.marks) {
            self.coordinator.on_marked(self.now(), "ledger-open", &partition, MarkerResult::Done);
        }
        self.pump();
    }

    /// Returns the only record in flight, without the tagged field that Kafka skips.
    fn appended(&mut self) -> Vec<u8> {
        assert_eq!(self.appends.len(), 1);
        let bytes = self.appends[0].1.clone().expect("no tombstone");
        // The first two bytes hold the value's version, which is 1.
        let value = TransactionLogValue::decode(&mut Reader::new(&bytes[2..]), 1).expect("a value");

        let mut writer = Writer::new();
        TransactionLogValue { last_producer_epoch: -1, ..value }.encode(&mut writer, 1);
        [&bytes[..2], &writer.into_vec()].concat()
    }

    fn request(&mut self, request: TxnRequest) -> u32 {
        let item = self.next_ticket;
        self.next_ticket += 1;
        let ticket = Ticket { origin: ShardId(0), request: Key { slot: 0, generation: 0 }, item };

        self.coordinator.on_request(self.now(), &mut self.ids, ticket, request);
        self.pump();
        item
    }

    fn call(&mut self, request: TxnRequest) -> TxnResponse {
        let item = self.request(request);
        self.responses.remove(&item).expect("a response at once")
    }

    fn init(&mut self, producer: Option<Producer>) -> Result<Producer, ErrorCode> {
        let response = self.call(init_request(producer));
        let TxnResponse::Producer(result) = response else { panic!("{response:?}") };
        result
    }

    fn add(&mut self, producer: Producer, index: i32, protocol: Protocol) -> u32 {
        self.request(TxnRequest::Add {
            transactional_id: "ledger-open".into(),
            producer,
            partitions: vec![TopicPartition::new("ledger", index)],
            protocol,
        })
    }

    fn end(
        &mut self,
        producer: Producer,
        decision: Decision,
        protocol: Protocol,
    ) -> Result<Producer, ErrorCode> {
        let response = self.call(end_request(producer, decision, protocol));
        let TxnResponse::Producer(result) = response else { panic!("{response:?}") };
        result
    }

    fn tick(&mut self, ms: u64) {
        self.mono_ms += ms;
        self.wall += i64::try_from(ms).expect("short");
        self.coordinator.on_timer(self.now(), &mut self.ids);
        self.pump();
    }
}

#[test]
fn timed_out_transaction_is_aborted_with_kafkas_records() {
    let mut bench = Bench::new(&[ONGOING]);
    // The periodic check then runs at the time that is stamped in Kafka's record.
    bench.wall = PREPARED - 10_000;
    bench.tick(10_000);
    assert_eq!(bench.appended(), bytes(PREPARE_ABORT));
    bench.tick(10_000);
    assert_eq!(bench.appends.len(), 1, "one step at a time");

    bench.complete_in_flight(Ok(()));
    let fenced = Producer { id: 3, epoch: 1 };
    let partition = |topic: &str, index| TopicPartition::new(topic, index);
    let expected = [
        (partition("__consumer_offsets", 1), fenced, Decision::Abort),
        (partition("ledger", 0), fenced, Decision::Abort),
    ];
    assert_eq!(bench.marks, expected);

    bench.wall = COMPLETED;
    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.appended(), bytes(COMPLETE_ABORT));
    assert_eq!(bench.coordinator.open_producers().collect::<Vec<_>>(), [3]);

    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.coordinator.counts(), TxnCounts { ids: 1, open: 0 });

    // No other producer has replaced this one, so it may reinitialize with its old epoch.
    bench.holds = false;
    assert_eq!(bench.init(Some(producer(3, 0))), Ok(producer(3, 1)));
    assert_eq!(bench.init(None), Ok(producer(3, 2)));
    assert_eq!(bench.init(Some(producer(3, 0))), Err(ErrorCode::ProducerFenced));
}

/// A coordinator with other replicas, whose state is producer 3 in epoch 0 with partition 0 of
/// `ledger`.
fn replicated() -> Bench {
    let mut bench = Bench::new(&[ONGOING]);
    bench.coordinator.set_config(TxnConfig { is_replicated: true, ..CONFIG });
    bench
}

fn verify(producer: Producer, index: i32) -> TxnRequest {
    TxnRequest::Verify {
        transactional_id: "ledger-open".into(),
        producer,
        partitions: vec![TopicPartition::new("ledger", index)],
    }
}

#[test]
fn only_a_coordinator_that_can_commit_refuses_a_producer() {
    let refusals = [
        (verify(producer(3, 1), 0), Err(ErrorCode::ProducerFenced)),
        (verify(producer(4, 0), 0), Err(ErrorCode::InvalidProducerIdMapping)),
        (verify(producer(3, 0), 1), Ok(vec![TopicPartition::new("ledger", 1)])),
    ];

    for (request, refusal) in refusals {
        let mut bench = replicated();
        assert_eq!(bench.call(verify(producer(3, 0), 0)), TxnResponse::Missing(Ok(Vec::new())));

        // Each refusal waits for a write of its own. The first write commits, and the second fails.
        let leading = bench.request(request.clone());
        let deposed = bench.request(request.clone());
        bench.complete_in_flight(Ok(()));
        bench.complete_in_flight(Err(ErrorCode::NotLeaderOrFollower));
        let resigned = bench.request(request);
        bench.coordinator.resign();
        bench.complete_in_flight(Ok(()));

        assert_eq!(bench.responses[&leading], TxnResponse::Missing(refusal));
        for item in [deposed, resigned] {
            assert_eq!(
                bench.responses[&item],
                TxnResponse::Missing(Err(ErrorCode::NotCoordinator))
            );
        }
    }
}

#[test]
fn a_second_load_changes_nothing() {
    let mut bench = Bench::new(&[PREPARE_ABORT]);
    bench.coordinator.replay(&bytes(KEY), Some(&bytes(ONGOING))).expect("a record");
    bench.coordinator.on_loaded(bench.now(), &mut bench.ids);
    bench.pump();
    assert_eq!(bench.marks.len(), 2, "each marker is sent once");

    bench.holds = false;
    bench.pump();
    assert_eq!(bench.coordinator.counts(), TxnCounts { ids: 1, open: 0 });
}

/// A prepared commit is decided. An abort would contradict the response to its producer.
#[test]
fn prepared_transaction_is_completed_right_after_loading() {
    let mut value = PREPARE_ABORT.to_owned();
    // The status follows the version, producer id, epoch and timeout, at two digits per byte.
    // It is changed from PrepareAbort (3) to PrepareCommit (2).
    let status_at = 2 * (2 + 8 + 2 + 4);
    assert_eq!(&value[status_at..status_at + 2], "03");
    value.replace_range(status_at..status_at + 2, "02");

    let mut bench = Bench::new(&[&value]);
    assert_eq!(bench.marks.len(), 2);
    assert!(bench.marks.iter().all(|(.., decision)| *decision == Decision::Commit));

    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.appended()[status_at / 2], 4, "CompleteCommit");
}

#[test]
fn exhausted_epochs_lead_to_a_new_producer_id() {
    let mut bench = Bench::new(&[LAST_ONGOING]);
    // The times and the producer are those in Kafka's records.
    bench.wall = 0x01a2_86ce_69ce;
    let last = producer(0xd_bba2, 32_766);

    let request = bench.request(end_request(last, Decision::Abort, Protocol::V2));
    assert_eq!(bench.appended(), bytes(LAST_PREPARE));

    bench.complete_in_flight(Ok(()));
    let expected = TxnResponse::Producer(Ok(Producer { id: 1002, epoch: 0 }));
    assert_eq!(bench.responses.remove(&request), Some(expected));
    assert_eq!(bench.marks[0].1, producer(last.id, 32_767));

    bench.wall = 0x01a2_86ce_69d2;
    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.appended(), bytes(LAST_COMPLETE));

    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.end(last, Decision::Abort, Protocol::V2), Ok(producer(1002, 0)), "once more");
}

/// Checks the result of EndTxn for each state, protocol, decision and epoch.
#[test]
fn an_end_meets_every_state_as_in_kafka() {
    use Decision::{Abort, Commit};
    use ErrorCode::{ConcurrentTransactions, InvalidTxnState, ProducerFenced};

    let bench_after = |protocol, ended: Option<Decision>, completes: bool| {
        let mut bench = Bench::new(&[]);
        bench.holds = false;
        assert_eq!(bench.init(None), Ok(producer(1002, 0)));
        bench.add(producer(1002, 0), 0, protocol);

        bench.holds = !completes;
        if let Some(decision) = ended {
            bench.request(end_request(producer(1002, 0), decision, protocol));
            if !completes {
                // The decision is committed, but its marker is not written.
                bench.appends.clear();
                bench.coordinator.on_appended(bench.now(), "ledger-open", Ok(()));
                bench.coordinator.take_effects();
            }
        }
        bench
    };

    let bumped = Ok(producer(1002, 1));
    // Each row has an earlier decision and whether it completed, then the request's decision and
    // epoch, and then the expected result.
    let v2 = [
        ((None, true), (Commit, 0), bumped),
        ((None, true), (Abort, 1), Err(ProducerFenced)),
        ((Some(Commit), false), (Commit, 0), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 0), Err(InvalidTxnState)),
        // Kafka fences the current epoch here, although no newer producer exists.
        ((Some(Commit), false), (Commit, 1), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 1), Err(ConcurrentTransactions)),
        ((Some(Abort), false), (Abort, 1), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 2), Err(ProducerFenced)),
        ((Some(Commit), true), (Commit, 0), bumped),
        ((Some(Commit), true), (Abort, 0), Err(InvalidTxnState)),
        ((Some(Commit), true), (Commit, 1), Err(InvalidTxnState)),
        ((Some(Commit), true), (Abort, 1), Ok(producer(1002, 2))),
        ((Some(Abort), true), (Abort, 0), bumped),
        ((Some(Abort), true), (Commit, 0), Err(ProducerFenced)),
        ((Some(Abort), true), (Commit, 5), Err(ProducerFenced)),
    ];
    for ((ended, completes), (decision, epoch), expected) in v2 {
        let mut bench = bench_after(Protocol::V2, ended, completes);
        let result = bench.end(producer(1002, epoch), decision, Protocol::V2);
        assert_eq!(result, expected, "{ended:?} {completes}, then {decision:?} in epoch {epoch}");
    }

    let same = Ok(producer(1002, 0));
    let v1 = [
        ((None, true), (Commit, 0), same),
        ((None, true), (Commit, 1), Err(ProducerFenced)),
        ((Some(Commit), false), (Commit, 0), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 0), Err(InvalidTxnState)),
        ((Some(Commit), true), (Commit, 0), same),
        ((Some(Commit), true), (Abort, 0), Err(InvalidTxnState)),
        ((Some(Abort), true), (Abort, 0), same),
    ];
    for ((ended, completes), (decision, epoch), expected) in v1 {
        let mut bench = bench_after(Protocol::V1, ended, completes);
        let result = bench.end(producer(1002, epoch), decision, Protocol::V1);
        assert_eq!(
            result, expected,
            "{ended:?} {completes}, then {decision:?} in epoch {epoch}, v1"
        );
    }
}

#[test]
fn init_fences_the_previous_producer_and_repeats_a_lost_response() {
    let mut bench = Bench::new(&[]);
    bench.holds = false;

    assert_eq!(bench.init(None), Ok(producer(1002, 0)));
    assert_eq!(bench.init(Some(producer(1002, 0))), Ok(producer(1002, 1)));
    assert_eq!(bench.init(Some(producer(1002, 0))), Ok(producer(1002, 1)), "the response was lost");
    assert_eq!(bench.init(Some(producer(7, 0))), Err(ErrorCode::ProducerFenced));

    bench.add(producer(1002, 1), 0, Protocol::V2);
    assert_eq!(bench.init(Some(producer(1002, 0))), Err(ErrorCode::ProducerFenced), "an old one");
    assert_eq!(bench.init(None), Err(ErrorCode::ConcurrentTransactions), "it is aborted first");
    // The abort has used epoch 2.
    assert_eq!(bench.init(None), Ok(producer(1002, 3)));

    let end = bench.end(producer(1002, 1), Decision::Commit, Protocol::V2);
    assert_eq!(end, Err(ErrorCode::ProducerFenced));
}

#[test]
fn init_waits_briefly_for_the_load_and_for_producer_ids() {
    let mut bench = Bench::new(&[]);
    bench.holds = false;
    bench.coordinator = TxnCoordinator::new(CONFIG);
    let ids = std::mem::replace(&mut bench.ids, 0..0);

    let first = bench.request(init_request(None));
    assert!(bench.responses.is_empty(), "it loads");

    bench.coordinator.on_loaded(bench.now(), &mut bench.ids);
    bench.pump();
    assert!(bench.responses.is_empty(), "there are no ids");

    bench.tick(1_000);
    let retriable = TxnResponse::Producer(Err(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(bench.responses.remove(&first), Some(retriable));

    let second = bench.request(init_request(None));
    bench.ids = ids;
    bench.coordinator.on_producer_ids(bench.now(), &mut bench.ids);
    bench.pump();
    let expected = TxnResponse::Producer(Ok(Producer { id: 1002, epoch: 0 }));
    assert_eq!(bench.responses.remove(&second), Some(expected));
}

#[test]
fn timeout_is_reported_once_when_the_abort_waits_for_a_producer_id() {
    let mut bench = Bench::new(&[LAST_ONGOING]);
    let ids = std::mem::replace(&mut bench.ids, 0..0);

    // The transaction is in its producer's last epoch, and times out after 60 s.
    bench.tick(70_000);
    bench.tick(10_000);
    assert_eq!((bench.timed_out, bench.appends.len()), (0, 0), "it is as it was");

    bench.ids = ids;
    bench.tick(10_000);
    bench.tick(10_000);
    assert_eq!((bench.timed_out, bench.appends.len()), (1, 1));
}

#[test]
fn added_partitions_wait_briefly_for_the_previous_transaction() {
    let mut bench = Bench::new(&[]);
    bench.holds = false;
    assert_eq!(bench.init(None), Ok(producer(1002, 0)));
    bench.add(producer(1002, 0), 0, Protocol::V2);

    bench.holds = true;
    let protocol = Protocol::V2;
    bench.request(end_request(producer(1002, 0), Decision::Commit, protocol));
    bench.complete_in_flight(Ok(()));

    let waiting =
        [bench.add(producer(1002, 1), 1, protocol), bench.add(producer(1002, 1), 2, protocol)];
    assert!(waiting.iter().all(|item| !bench.responses.contains_key(item)));
    // This is `add_wait_ms`.
    bench.tick(100);
    let busy = TxnResponse::Added(Err(ErrorCode::ConcurrentTransactions));
    assert!(waiting.iter().all(|item| bench.responses.get(item) == Some(&busy)));

    let waiting =
        [bench.add(producer(1002, 1), 1, protocol), bench.add(producer(1002, 1), 2, protocol)];
    // The marker is written, and then the CompleteCommit record.
    bench.complete_in_flight(Ok(()));
    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.appends.len(), 1, "both in one record");
    bench.complete_in_flight(Ok(()));
    assert!(
        waiting.iter().all(|item| bench.responses.get(item) == Some(&TxnResponse::Added(Ok(()))))
    );
}

#[test]
fn successors_v1_end_is_not_mistaken_for_a_retry() {
    for decision in [Decision::Commit, Decision::Abort] {
        let mut bench = Bench::new(&[]);
        bench.holds = false;
        assert_eq!(
            (bench.init(None), bench.init(None)),
            (Ok(producer(1002, 0)), Ok(producer(1002, 1)))
        );
        bench.add(producer(1002, 1), 0, Protocol::V1);

        assert_eq!(bench.end(producer(1002, 1), decision, Protocol::V1), Ok(producer(1002, 1)));
        assert_eq!(
            bench.end(producer(1002, 0), decision, Protocol::V2),
            Err(ErrorCode::ProducerFenced)
        );
    }
}

#[test]
fn maximum_epoch_is_never_assigned_before_version_2() {
    let mut bench = Bench::new(&[LAST_ONGOING]);
    bench.coordinator.set_config(TxnConfig { version: 1, ..CONFIG });
    bench.holds = false;
    // The transaction times out after 60 s, and its abort uses the maximum epoch.
    bench.tick(70_000);

    let last = producer(0xd_bba2, EPOCH_LAST);
    assert_eq!(bench.end(last, Decision::Abort, Protocol::V2), Err(ErrorCode::ProducerFenced));
    for _ in 0..3 {
        assert_eq!(
            bench.init(Some(last)),
            Ok(producer(1002, 0)),
            "however often the response is lost"
        );
    }
}

#[test]
fn failed_appends_and_markers_are_retried_or_reported() {
    let mut bench = Bench::new(&[ONGOING]);
    bench.wall = PREPARED - 10_000;
    bench.tick(10_000);
    bench.complete_in_flight(Err(ErrorCode::KafkaStorageError));

    bench.tick(10_000);
    // These bytes hold the producer epoch.
    assert_eq!(bench.appended()[10..12], [0, 1], "the epoch rises once");

    bench.complete_in_flight(Ok(()));
    let (partition, ..) = bench.marks.remove(0);
    bench.coordinator.on_marked(bench.now(), "ledger-open", &partition, MarkerResult::Retry);
    bench.marks.clear();
    // After `RETRY_MS`, only the failed marker is sent again.
    bench.tick(200);
    assert_eq!(bench.timed_out, 1, "reported once");
    assert_eq!(
        bench.marks.iter().map(|(partition, ..)| partition).collect::<Vec<_>>(),
        [&partition]
    );

    let mut bench = Bench::new(&[]);
    let item = bench.request(init_request(None));
    bench.complete_in_flight(Err(ErrorCode::KafkaStorageError));
    let expected = TxnResponse::Producer(Err(ErrorCode::NotCoordinator));
    assert_eq!(bench.responses.remove(&item), Some(expected));
    assert_eq!(bench.coordinator.counts(), TxnCounts { ids: 0, open: 0 }, "it never was");
}

#[test]
fn an_id_that_is_not_used_is_forgotten() {
    let mut bench = Bench::new(&[COMPLETE_ABORT]);
    // Expiry is checked hourly. At the first check, the id has just reached the age limit.
    bench.wall = COMPLETED + CONFIG.expiration_ms - 3_600_000;
    bench.tick(3_600_000);
    assert!(bench.appends.is_empty(), "not before its time");

    bench.tick(3_600_000);
    assert_eq!(bench.appends[0].1, None);

    bench.complete_in_flight(Ok(()));
    assert_eq!(bench.coordinator.counts(), TxnCounts { ids: 0, open: 0 });
    let unknown = bench.end(producer(3, 1), Decision::Commit, Protocol::V1);
    assert_eq!(unknown, Err(ErrorCode::InvalidProducerIdMapping));
}

#[test]
fn replay_skips_deleted_ids_and_unknown_records() {
    let mut coordinator = TxnCoordinator::new(CONFIG);
    coordinator.replay(&bytes(KEY), Some(&bytes(ONGOING))).expect("a record");
    coordinator.replay(&bytes(KEY), None).expect("a tombstone");
    coordinator.replay(&[0, 9, 1], Some(&[])).expect("another kind of key is skipped");
    coordinator.replay(&bytes(KEY), Some(&[0, 99])).expect("a newer version is skipped");

    assert!(coordinator.replay(&bytes(KEY), Some(&[0, 1, 7])).is_err());
    assert_eq!(coordinator.counts(), TxnCounts { ids: 0, open: 0 });
}

proptest! {
    #[test]
    fn no_record_makes_replaying_panic(
        key in proptest::collection::vec(0_u8..4, 0..12),
        value in proptest::collection::vec(any::<u8>(), 0..80),
    ) {
        let mut coordinator = TxnCoordinator::new(CONFIG);
        let _ = coordinator.replay(&key, Some(&value));
        let _ = coordinator.replay(&bytes(KEY), Some(&value));

        coordinator.on_loaded(Now::default(), &mut (0..1));
        let now = Now { mono: Mono(u64::MAX / 2), wall: WallMs(i64::MAX) };
        coordinator.on_timer(now, &mut (0..1));
    }
}

#[test]
fn producer_from_before_a_recovery_finishes_its_transaction_and_gets_a_new_id() {
    let mut bench = Bench::new(&[PREPARE_ABORT]);
    bench.coordinator.set_config(TxnConfig { first_trusted_id: 1002, ..CONFIG });
    for (partition, ..) in std::mem::take(&mut bench.marks) {
        bench.coordinator.on_marked(bench.now(), "ledger-open", &partition, MarkerResult::Refused);
    }
    bench.holds = false;
    bench.pump();

    assert_eq!(bench.init(None), Ok(producer(1002, 0)));
    assert_eq!(bench.init(None), Ok(producer(1002, 1)));
}
