//! Tests the transaction coordinator against records that Apache Kafka wrote, the rules of KIP-890
//! and KIP-360, and failures at each step.

use std::collections::BTreeMap;

use super::*;
use millrace_io::ShardId;
use millrace_io::slab::Key;
use proptest::prelude::*;

/// What Apache Kafka 4.3.1 wrote for the transactional id `ledger-open`, whose time ran out: Ongoing
/// with two partitions, PrepareAbort, CompleteAbort.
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

/// The same of an id whose epochs were used up (32767 in the markers): the next producer id was chosen
/// when the abort was decided.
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
    timeout_ms: 100,
    version: 2,
    first_trusted_id: 0,
    is_replicated: false,
};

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
    requested: u32,
    timed_out: u32,
    responses: BTreeMap<u32, TxnResponse>,
    /// Records and markers that are on their way.
    appends: VecDeque<(Arc<str>, Option<Vec<u8>>)>,
    marks: Vec<(Place, Producer, Decision)>,
    /// Ends of what is under way wait for `let_go`.
    holds: bool,
}

impl Bench {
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
            requested: 0,
            timed_out: 0,
            responses: BTreeMap::new(),
            appends: VecDeque::new(),
            marks: Vec::new(),
            holds: true,
        };
        bench.coordinator.loaded(bench.now(), &mut bench.ids);
        bench.pump();
        bench
    }

    fn now(&self) -> Now {
        Now { mono: Mono(0).plus_ms(self.mono_ms), wall: WallMs(self.wall) }
    }

    fn pump(&mut self) {
        for effect in self.coordinator.take_effects() {
            match effect {
                Effect::Append { transactional_id, value, .. } => {
                    self.appends.push_back((transactional_id, value));
                }
                Effect::Mark { place, producer, decision, .. } => {
                    self.marks.push((place, producer, decision));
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
            self.let_go(Ok(()));
        }
    }

    /// What is under way ends.
    fn let_go(&mut self, result: Result<(), ErrorCode>) {
        for (id, _) in std::mem::take(&mut self.appends) {
            self.coordinator.on_appended(self.now(), &id, result);
        }
        for (place, ..) in std::mem::take(&mut self.marks) {
            self.coordinator.on_marked(self.now(), "ledger-open", &place, Marked::Done);
        }
        self.pump();
    }

    /// The one record that is on its way, without what Kafka passes over.
    fn appended(&mut self) -> Vec<u8> {
        assert_eq!(self.appends.len(), 1);
        let bytes = self.appends[0].1.clone().expect("no tombstone");
        let value = TransactionLogValue::decode(&mut Reader::new(&bytes[2..]), 1).expect("a value");
        let mut writer = Writer::new();
        TransactionLogValue { last_producer_epoch: -1, ..value }.encode(&mut writer, 1);
        [&bytes[..2], &writer.into_vec()].concat()
    }

    fn request(&mut self, query: TxnRequest) -> u32 {
        let item = self.requested;
        self.requested += 1;
        let request = Key { slot: 0, generation: 0 };
        let ticket = Ticket { origin: ShardId(0), request, item };
        self.coordinator.on_request(self.now(), &mut self.ids, ticket, query);
        self.pump();
        item
    }

    fn now_requested(&mut self, request: TxnRequest) -> TxnResponse {
        let item = self.request(request);
        self.responses.remove(&item).expect("an answer at once")
    }

    fn init(&mut self, producer: Option<(i64, i16)>) -> Result<(i64, i16), ErrorCode> {
        let producer = producer.map(|(id, epoch)| Producer { id, epoch });
        let request = TxnRequest::Init {
            transactional_id: "ledger-open".into(),
            timeout_ms: 8_000,
            producer,
        };
        let TxnResponse::Producer(result) = self.now_requested(request) else {
            panic!("another answer")
        };
        result.map(|it| (it.id, it.epoch))
    }

    fn add(&mut self, producer: (i64, i16), index: i32, protocol: Protocol) -> u32 {
        self.request(TxnRequest::Add {
            transactional_id: "ledger-open".into(),
            producer: Producer { id: producer.0, epoch: producer.1 },
            partitions: vec![("ledger".into(), index)],
            protocol,
        })
    }

    fn end(
        &mut self,
        (id, epoch): (i64, i16),
        decision: Decision,
        protocol: Protocol,
    ) -> Result<(i64, i16), ErrorCode> {
        let (transactional_id, producer) = ("ledger-open".into(), Producer { id, epoch });
        let request = TxnRequest::End { transactional_id, producer, decision, protocol };
        let TxnResponse::Producer(result) = self.now_requested(request) else {
            panic!("another answer")
        };
        result.map(|it| (it.id, it.epoch))
    }

    fn tick(&mut self, ms: u64) {
        self.mono_ms += ms;
        self.wall += i64::try_from(ms).expect("short");
        self.coordinator.on_timer(self.now(), &mut self.ids);
        self.pump();
    }
}

#[test]
fn a_transaction_whose_time_is_over_is_aborted_with_kafkas_records() {
    let mut bench = Bench::new(&[ONGOING]);
    bench.wall = PREPARED - 10_000;
    bench.tick(10_000);
    assert_eq!(bench.appended(), bytes(PREPARE_ABORT));
    bench.tick(10_000);
    assert_eq!(bench.appends.len(), 1, "one step at a time");
    bench.let_go(Ok(()));
    let producer = Producer { id: 3, epoch: 1 };
    let place = |topic: &str, index| (topic.to_owned(), index);
    let expected = [
        (place("__consumer_offsets", 1), producer, Decision::Abort),
        (place("ledger", 0), producer, Decision::Abort),
    ];
    assert_eq!(bench.marks, expected);
    bench.wall = COMPLETED;
    bench.let_go(Ok(()));
    assert_eq!(bench.appended(), bytes(COMPLETE_ABORT));
    assert_eq!(bench.coordinator.open_producers().collect::<Vec<_>>(), [3]);
    bench.let_go(Ok(()));
    assert_eq!(bench.coordinator.counts(), (1, 0));
    // Nobody has taken its producer's place: it goes on, once.
    bench.holds = false;
    assert_eq!(bench.init(Some((3, 0))), Ok((3, 1)));
    assert_eq!(bench.init(None), Ok((3, 2)));
    assert_eq!(bench.init(Some((3, 0))), Err(ErrorCode::ProducerFenced));
}

/// A coordinator with other replicas, whose state is producer 3 in epoch 0 with partition 0 of `ledger`.
fn replicated() -> Bench {
    let mut bench = Bench::new(&[ONGOING]);
    bench.coordinator.set_config(TxnConfig { is_replicated: true, ..CONFIG });
    bench
}

fn verify((id, epoch): (i64, i16), index: i32) -> TxnRequest {
    TxnRequest::Verify {
        transactional_id: "ledger-open".into(),
        producer: Producer { id, epoch },
        partitions: vec![("ledger".into(), index)],
    }
}

#[test]
fn only_a_coordinator_that_can_commit_refuses_a_producer() {
    let refusals = [
        (verify((3, 1), 0), Err(ErrorCode::ProducerFenced)),
        (verify((4, 0), 0), Err(ErrorCode::InvalidProducerIdMapping)),
        (verify((3, 0), 1), Ok(vec![("ledger".to_owned(), 1)])),
    ];
    for (request, refusal) in refusals {
        let mut bench = replicated();
        assert_eq!(bench.now_requested(verify((3, 0), 0)), TxnResponse::Missing(Ok(Vec::new())));
        let leading = bench.request(request.clone());
        let deposed = bench.request(request.clone());
        bench.let_go(Ok(()));
        bench.let_go(Err(ErrorCode::NotLeaderOrFollower));
        let resigned = bench.request(request);
        bench.coordinator.resign();
        bench.let_go(Ok(()));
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
    bench.coordinator.loaded(bench.now(), &mut bench.ids);
    bench.pump();
    assert_eq!(bench.marks.len(), 2, "each marker is sent once");
    bench.holds = false;
    bench.pump();
    assert_eq!(bench.coordinator.counts(), (1, 0));
}

// A prepared commit is decided: to abort it would take back what its producer was told.
#[test]
fn what_was_prepared_is_carried_out_at_once_whatever_the_time() {
    let mut value = PREPARE_ABORT.to_owned();
    let status_at = 2 * (2 + 8 + 2 + 4);
    assert_eq!(&value[status_at..status_at + 2], "03");
    value.replace_range(status_at..status_at + 2, "02");
    let mut bench = Bench::new(&[&value]);
    assert_eq!(bench.marks.len(), 2);
    assert!(bench.marks.iter().all(|(.., decision)| *decision == Decision::Commit));
    bench.let_go(Ok(()));
    assert_eq!(bench.appended()[status_at / 2], 4, "CompleteCommit");
}

#[test]
fn used_up_epochs_go_over_to_a_new_producer_id() {
    let mut bench = Bench::new(&[LAST_ONGOING]);
    bench.wall = 0x01a2_86ce_69ce;
    let last = (0xd_bba2, 32_766);
    let request = bench.request(TxnRequest::End {
        transactional_id: "ledger-open".into(),
        producer: Producer { id: last.0, epoch: last.1 },
        decision: Decision::Abort,
        protocol: Protocol::V2,
    });
    assert_eq!(bench.appended(), bytes(LAST_PREPARE));
    bench.let_go(Ok(()));
    let reported = TxnResponse::Producer(Ok(Producer { id: 1002, epoch: 0 }));
    assert_eq!(bench.responses.remove(&request), Some(reported));
    assert_eq!(bench.marks[0].1, Producer { id: last.0, epoch: 32_767 });
    bench.wall = 0x01a2_86ce_69d2;
    bench.let_go(Ok(()));
    assert_eq!(bench.appended(), bytes(LAST_COMPLETE));
    bench.let_go(Ok(()));
    assert_eq!(bench.end(last, Decision::Abort, Protocol::V2), Ok((1002, 0)), "once more");
}

/// Section by section what EndTxn comes to: state, protocol, decision, epoch asked with, answer.
#[test]
fn an_end_meets_every_state_as_in_kafka() {
    use Decision::{Abort, Commit};
    use ErrorCode::{ConcurrentTransactions, InvalidTxnState, ProducerFenced};
    let begun = |protocol, ended: Option<Decision>, completes: bool| {
        let mut bench = Bench::new(&[]);
        bench.holds = false;
        assert_eq!(bench.init(None), Ok((1002, 0)));
        bench.add((1002, 0), 0, protocol);
        bench.holds = !completes;
        if let Some(decision) = ended {
            let producer = Producer { id: 1002, epoch: 0 };
            let transactional_id = "ledger-open".into();
            bench.request(TxnRequest::End { transactional_id, producer, decision, protocol });
            if !completes {
                // It is decided, and the partition does not know.
                bench.appends.clear();
                bench.coordinator.on_appended(bench.now(), "ledger-open", Ok(()));
                bench.coordinator.take_effects();
            }
        }
        bench
    };
    let raised = Ok((1002, 1));
    // What was asked: the first end, whether all knew it, then decision and epoch of the second.
    let v2 = [
        ((None, true), (Commit, 0), raised),
        ((None, true), (Abort, 1), Err(ProducerFenced)),
        ((Some(Commit), false), (Commit, 0), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 0), Err(InvalidTxnState)),
        // Kafka fences the current epoch here, although no newer producer exists.
        ((Some(Commit), false), (Commit, 1), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 1), Err(ConcurrentTransactions)),
        ((Some(Abort), false), (Abort, 1), Err(ConcurrentTransactions)),
        ((Some(Commit), false), (Abort, 2), Err(ProducerFenced)),
        ((Some(Commit), true), (Commit, 0), raised),
        ((Some(Commit), true), (Abort, 0), Err(InvalidTxnState)),
        ((Some(Commit), true), (Commit, 1), Err(InvalidTxnState)),
        ((Some(Commit), true), (Abort, 1), Ok((1002, 2))),
        ((Some(Abort), true), (Abort, 0), raised),
        ((Some(Abort), true), (Commit, 0), Err(ProducerFenced)),
        ((Some(Abort), true), (Commit, 5), Err(ProducerFenced)),
    ];
    for ((ended, completes), (decision, epoch), expected) in v2 {
        let mut bench = begun(Protocol::V2, ended, completes);
        let reported = bench.end((1002, epoch), decision, Protocol::V2);
        assert_eq!(reported, expected, "{ended:?} {completes}, then {decision:?} in epoch {epoch}");
    }
    let same = Ok((1002, 0));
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
        let mut bench = begun(Protocol::V1, ended, completes);
        let reported = bench.end((1002, epoch), decision, Protocol::V1);
        assert_eq!(
            reported, expected,
            "{ended:?} {completes}, then {decision:?} in epoch {epoch}, v1"
        );
    }
}

#[test]
fn who_begins_anew_fences_the_one_before_and_a_lost_answer_is_given_again() {
    let mut bench = Bench::new(&[]);
    bench.holds = false;
    assert_eq!(bench.init(None), Ok((1002, 0)));
    assert_eq!(bench.init(Some((1002, 0))), Ok((1002, 1)));
    assert_eq!(bench.init(Some((1002, 0))), Ok((1002, 1)), "the answer was lost");
    assert_eq!(bench.init(Some((7, 0))), Err(ErrorCode::ProducerFenced));
    bench.add((1002, 1), 0, Protocol::V2);
    assert_eq!(bench.init(Some((1002, 0))), Err(ErrorCode::ProducerFenced), "an old one");
    assert_eq!(bench.init(None), Err(ErrorCode::ConcurrentTransactions), "it is aborted first");
    assert_eq!(bench.init(None), Ok((1002, 3)));
    let end = bench.end((1002, 1), Decision::Commit, Protocol::V2);
    assert_eq!(end, Err(ErrorCode::ProducerFenced));
}

#[test]
fn who_begins_waits_for_the_load_and_for_producer_ids_but_not_for_long() {
    let begin = || TxnRequest::Init {
        transactional_id: "ledger-open".into(),
        timeout_ms: 8_000,
        producer: None,
    };
    let mut bench = Bench::new(&[]);
    bench.holds = false;
    bench.coordinator = TxnCoordinator::new(CONFIG);
    let ids = std::mem::replace(&mut bench.ids, 0..0);
    let first = bench.request(begin());
    assert!(bench.responses.is_empty(), "it loads");
    bench.coordinator.loaded(bench.now(), &mut bench.ids);
    bench.pump();
    assert!(bench.responses.is_empty(), "there are no ids");
    bench.tick(1_000);
    let come_again = TxnResponse::Producer(Err(ErrorCode::CoordinatorLoadInProgress));
    assert_eq!(bench.responses.remove(&first), Some(come_again));
    let second = bench.request(begin());
    bench.ids = ids;
    bench.coordinator.on_ids(bench.now(), &mut bench.ids);
    bench.pump();
    let begun = TxnResponse::Producer(Ok(Producer { id: 1002, epoch: 0 }));
    assert_eq!(bench.responses.remove(&second), Some(begun));
}

#[test]
fn a_transaction_that_waits_for_a_producer_id_is_told_once_when_its_time_is_over() {
    let mut bench = Bench::new(&[LAST_ONGOING]);
    let ids = std::mem::replace(&mut bench.ids, 0..0);
    bench.tick(70_000);
    bench.tick(10_000);
    assert_eq!((bench.timed_out, bench.appends.len()), (0, 0), "it is as it was");
    bench.ids = ids;
    bench.tick(10_000);
    bench.tick(10_000);
    assert_eq!((bench.timed_out, bench.appends.len()), (1, 1));
}

#[test]
fn partitions_wait_for_the_last_transaction_to_end_but_not_for_long() {
    let mut bench = Bench::new(&[]);
    bench.holds = false;
    assert_eq!(bench.init(None), Ok((1002, 0)));
    bench.add((1002, 0), 0, Protocol::V2);
    bench.holds = true;
    let (transactional_id, producer) = ("ledger-open".into(), Producer { id: 1002, epoch: 0 });
    let (decision, protocol) = (Decision::Commit, Protocol::V2);
    bench.request(TxnRequest::End { transactional_id, producer, decision, protocol });
    bench.let_go(Ok(()));
    let waiting = [bench.add((1002, 1), 1, protocol), bench.add((1002, 1), 2, protocol)];
    assert!(waiting.iter().all(|item| !bench.responses.contains_key(item)));
    bench.tick(100);
    let busy = TxnResponse::Added(Err(ErrorCode::ConcurrentTransactions));
    assert!(waiting.iter().all(|item| bench.responses.get(item) == Some(&busy)));
    let waiting = [bench.add((1002, 1), 1, protocol), bench.add((1002, 1), 2, protocol)];
    bench.let_go(Ok(()));
    bench.let_go(Ok(()));
    assert_eq!(bench.appends.len(), 1, "both in one record");
    bench.let_go(Ok(()));
    assert!(
        waiting.iter().all(|item| bench.responses.get(item) == Some(&TxnResponse::Added(Ok(()))))
    );
}

#[test]
fn an_heirs_end_by_the_old_protocol_is_not_taken_for_ones_own() {
    for decision in [Decision::Commit, Decision::Abort] {
        let mut bench = Bench::new(&[]);
        bench.holds = false;
        assert_eq!((bench.init(None), bench.init(None)), (Ok((1002, 0)), Ok((1002, 1))));
        bench.add((1002, 1), 0, Protocol::V1);
        assert_eq!(bench.end((1002, 1), decision, Protocol::V1), Ok((1002, 1)));
        assert_eq!(bench.end((1002, 0), decision, Protocol::V2), Err(ErrorCode::ProducerFenced));
    }
}

#[test]
fn nobody_is_given_the_epoch_of_the_last_marker_before_version_2() {
    let mut bench = Bench::new(&[LAST_ONGOING]);
    bench.coordinator.set_config(TxnConfig { version: 1, ..CONFIG });
    bench.holds = false;
    bench.tick(70_000);
    let last = (0xd_bba2, EPOCH_LAST);
    assert_eq!(bench.end(last, Decision::Abort, Protocol::V2), Err(ErrorCode::ProducerFenced));
    for _ in 0..3 {
        assert_eq!(bench.init(Some(last)), Ok((1002, 0)), "however often the answer is lost");
    }
}

#[test]
fn what_fails_is_told_or_tried_again() {
    let mut bench = Bench::new(&[ONGOING]);
    bench.wall = PREPARED - 10_000;
    bench.tick(10_000);
    bench.let_go(Err(ErrorCode::KafkaStorageError));
    bench.tick(10_000);
    assert_eq!(bench.appended()[10..12], [0, 1], "the epoch rises once");
    bench.let_go(Ok(()));
    let (place, ..) = bench.marks.remove(0);
    bench.coordinator.on_marked(bench.now(), "ledger-open", &place, Marked::NotYet);
    bench.marks.clear();
    bench.tick(200);
    assert_eq!(bench.timed_out, 1, "told once");
    assert_eq!(bench.marks.iter().map(|(place, ..)| place).collect::<Vec<_>>(), [&place]);

    let mut bench = Bench::new(&[]);
    let request = TxnRequest::Init {
        transactional_id: "ledger-open".into(),
        timeout_ms: 8_000,
        producer: None,
    };
    let item = bench.request(request);
    bench.let_go(Err(ErrorCode::KafkaStorageError));
    let reported = TxnResponse::Producer(Err(ErrorCode::NotCoordinator));
    assert_eq!(bench.responses.remove(&item), Some(reported));
    assert_eq!(bench.coordinator.counts(), (0, 0), "it never was");
}

#[test]
fn an_id_that_is_not_used_is_forgotten() {
    let mut bench = Bench::new(&[COMPLETE_ABORT]);
    bench.wall = COMPLETED + CONFIG.expiration_ms - 3_600_000;
    bench.tick(3_600_000);
    assert!(bench.appends.is_empty(), "not before its time");
    bench.tick(3_600_000);
    assert_eq!(bench.appends[0].1, None);
    bench.let_go(Ok(()));
    assert_eq!(bench.coordinator.counts(), (0, 0));
    let unknown = bench.end((3, 1), Decision::Commit, Protocol::V1);
    assert_eq!(unknown, Err(ErrorCode::InvalidProducerIdMapping));
}

#[test]
fn forgotten_and_unknown_states_are_none() {
    let mut coordinator = TxnCoordinator::new(CONFIG);
    coordinator.replay(&bytes(KEY), Some(&bytes(ONGOING))).expect("a record");
    coordinator.replay(&bytes(KEY), None).expect("a tombstone");
    coordinator.replay(&[0, 9, 1], Some(&[])).expect("another kind of key is passed over");
    coordinator.replay(&bytes(KEY), Some(&[0, 99])).expect("a newer version is passed over");
    assert!(coordinator.replay(&bytes(KEY), Some(&[0, 1, 7])).is_err());
    assert_eq!(coordinator.counts(), (0, 0));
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
        coordinator.loaded(Now::default(), &mut (0..1));
        let now = Now { mono: Mono(u64::MAX / 2), wall: WallMs(i64::MAX) };
        coordinator.on_timer(now, &mut (0..1));
    }
}

#[test]
fn producer_from_before_a_recovery_finishes_its_transaction_and_gets_a_new_id() {
    let mut bench = Bench::new(&[PREPARE_ABORT]);
    bench.coordinator.set_config(TxnConfig { first_trusted_id: 1002, ..CONFIG });
    for (place, ..) in std::mem::take(&mut bench.marks) {
        bench.coordinator.on_marked(bench.now(), "ledger-open", &place, Marked::Refused);
    }
    bench.holds = false;
    bench.pump();

    assert_eq!(bench.init(None), Ok((1002, 0)));
    assert_eq!(bench.init(None), Ok((1002, 1)));
}
