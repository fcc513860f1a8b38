//! Tests startups and shutdowns at moments that random seeds rarely hit.

use bytes::Bytes;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic,
};
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::offset_commit::OffsetCommitRequest;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use millrace_net::{ErrorCode, Request};
use millrace_requests as requests;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::{Faults, Next};

/// The number of startups to interrupt.
const STARTS: u64 = 300;
/// The number of brokers to stop while their offsets topic is being created.
const STOPS: u64 = 1000;
/// COORDINATOR_LOAD_IN_PROGRESS.
const LOADING: i16 = 14;
/// The number of commits that a client keeps in flight.
const COMMITS_AHEAD: usize = 3;

/// Runs the machine up to the time `until`, for at most `steps_max` steps.
fn run(machine: &mut Machine, until: u64, steps_max: u64) {
    let mut steps = 0;
    while machine.world.time() < until && steps < steps_max && !machine.has_finished() {
        steps += 1;
        if let Next::Shard(shard) = machine.advance(until) {
            machine.step(shard);
        }
    }
}

/// A stop was once lost if it arrived in the turn that completed the startup. If only some shards
/// were serving, the others waited forever.
#[test]
fn a_stop_during_startup_ends_the_broker() {
    for seed in 0..STARTS {
        // A stalled shard gets many completions in one turn.
        let faults = Faults { stall: 700, stall_ms_max: 20, ..Faults::none() };
        let shards = u16::try_from(1 + seed % 3).expect("small");
        let plan = Plan { faults, shards, ..Plan::of_seed(seed) };
        let mut machine = Machine::new(&plan);
        run(&mut machine, 500 * MS, u64::MAX);

        machine.kill();
        run(&mut machine, u64::MAX, seed % 60);
        machine.stop();
        let until = machine.world.time() + 30_000 * MS;
        run(&mut machine, until, u64::MAX);

        assert!(machine.has_finished(), "seed {seed}: still there after half a minute");
    }
}

/// A client that commits increasing offsets for a group, with several requests in flight.
struct Committer {
    group: String,
    link: Link,
    sent: i64,
    responded: i64,
    acknowledged: i64,
}

impl Committer {
    fn new(machine: &mut Machine, group: String) -> Self {
        let link = Link::connect(&mut machine.world);
        Self { group, link, sent: 0, responded: 0, acknowledged: 0 }
    }

    /// Reads the responses and refills the pipeline. The nth request commits offset n.
    fn advance(&mut self, machine: &mut Machine) {
        while let Some(frame) = self.link.receive(&mut machine.world) {
            let response = self.link.take::<OffsetCommitRequest>(&frame).expect("readable");
            self.responded += 1;
            if response.topics[0].partitions[0].error_code == 0 {
                self.acknowledged = self.responded;
            }
        }

        while self.link.waiting() < COMMITS_AHEAD && !self.link.has_ended(&machine.world) {
            self.sent += 1;
            let request = requests::commit_offset(&self.group, "topic", 0, self.sent);
            self.link.send(&mut machine.world, &request, 8);
        }
    }

    /// Fetches the group's offset. Returns `None` if the broker responds with an error.
    fn fetch_offset(&mut self, machine: &mut Machine) -> Option<i64> {
        let request = requests::fetch_offset(&self.group, "topic", 0);
        let frame = call(machine, &mut self.link, &request, 7);
        let response = self.link.take::<OffsetFetchRequest>(&frame).expect("readable");
        if response.error_code != 0 {
            return None;
        }
        Some(response.topics[0].partitions[0].committed_offset)
    }
}

/// Sends a request and lets the machine run until the response is there.
fn call<R: Request>(machine: &mut Machine, link: &mut Link, request: &R, version: i16) -> Bytes {
    link.send(&mut machine.world, request, version);
    let end = machine.world.time() + 10_000 * MS;
    loop {
        let until = machine.world.time() + MS;
        run(machine, until, u64::MAX);
        if let Some(frame) = link.receive(&mut machine.world) {
            return frame;
        }
        assert!(machine.world.time() < end, "no response within ten seconds");
    }
}

/// A partition that reached a shard during its shutdown once accepted appends and was never closed.
/// The checkpoint of the clean stop then showed it as empty.
#[test]
fn commits_survive_a_stop_during_the_creation_of_the_offsets_topic() {
    let mut acknowledged = 0;
    let mut stopped_before = 0;
    for seed in 0..STOPS {
        let faults = Faults { stall: 300, stall_ms_max: 100, ..Faults::none() };
        let settings = vec![("offsets.topic.num.partitions", "6".to_owned())];
        let plan = Plan { faults, shards: 3, settings, ..Plan::of_seed(seed) };
        let mut machine = Machine::new(&plan);
        run(&mut machine, 500 * MS, u64::MAX);

        let mut link = Link::connect(&mut machine.world);
        let request = requests::create_topic(requests::topic("topic", 1, 1, &[]));
        call(&mut machine, &mut link, &request, 5);

        let mut committers: Vec<Committer> =
            (0..6).map(|index| Committer::new(&mut machine, format!("group-{index}"))).collect();
        // This request makes the broker create the offsets topic.
        let request = FindCoordinatorRequest::default();
        link.send(&mut machine.world, &request, 3);

        let mut stop_at = Some(machine.world.time() + seed % 97 * MS);
        let end = machine.world.time() + 30_000 * MS;
        while !machine.has_finished() && machine.world.time() < end {
            run(&mut machine, end, 1);
            for committer in &mut committers {
                committer.advance(&mut machine);
            }
            if stop_at.take_if(|at| machine.world.time() >= *at).is_some() {
                machine.stop();
            }
        }
        assert!(machine.has_finished(), "seed {seed}: still there after half a minute");

        machine.world.set_faults(Faults::none());
        machine.restart();
        let until = machine.world.time() + 3_000 * MS;
        run(&mut machine, until, u64::MAX);

        for committer in &mut committers {
            acknowledged += u64::from(committer.acknowledged > 0);
            stopped_before += u64::from(committer.acknowledged == 0);
            if committer.acknowledged > 0 {
                committer.link = Link::connect(&mut machine.world);
                let committed = committer.fetch_offset(&mut machine).expect("it is loaded");
                let range = committer.acknowledged..=committer.sent;
                assert!(
                    range.contains(&committed),
                    "seed {seed}, {}: {committed}",
                    committer.group
                );
            }
        }
    }

    println!("{acknowledged} groups had commits at their stop, {stopped_before} had none");
    assert!(acknowledged > 100 && stopped_before > 100, "stops came too early or too late");
}

/// A KIP-98 producer whose transactions have one partition. Each method returns its error code.
struct TransactionalProducer {
    link: Link,
    producer_id: i64,
    producer_epoch: i16,
}

impl TransactionalProducer {
    const ID: &str = "payments";

    /// Sends InitProducerId, stores the id and the epoch, and returns the error code.
    fn begin(&mut self, machine: &mut Machine) -> i16 {
        let request = InitProducerIdRequest {
            transactional_id: Some(Self::ID.to_owned()),
            transaction_timeout_ms: 60_000,
            ..InitProducerIdRequest::default()
        };

        let frame = call(machine, &mut self.link, &request, 4);
        let response = self.link.take::<InitProducerIdRequest>(&frame).expect("readable");
        self.producer_id = response.producer_id;
        self.producer_epoch = response.producer_epoch;
        response.error_code
    }

    /// Adds the partition to the transaction, and returns the error code.
    fn add(&mut self, machine: &mut Machine) -> i16 {
        let topic = AddPartitionsToTxnTopic { name: "topic".to_owned(), partitions: vec![0] };
        let request = AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: Self::ID.to_owned(),
            v3_and_below_producer_id: self.producer_id,
            v3_and_below_producer_epoch: self.producer_epoch,
            v3_and_below_topics: vec![topic],
            ..AddPartitionsToTxnRequest::default()
        };

        let frame = call(machine, &mut self.link, &request, 3);
        let response = self.link.take::<AddPartitionsToTxnRequest>(&frame).expect("readable");
        response.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
    }

    fn commit(&mut self, machine: &mut Machine) -> i16 {
        let request = EndTxnRequest {
            transactional_id: Self::ID.to_owned(),
            producer_id: self.producer_id,
            producer_epoch: self.producer_epoch,
            committed: true,
        };

        let frame = call(machine, &mut self.link, &request, 3);
        self.link.take::<EndTxnRequest>(&frame).expect("readable").error_code
    }
}

/// Retries a request until it succeeds.
fn retry(machine: &mut Machine, mut request: impl FnMut(&mut Machine) -> i16) {
    let end = machine.world.time() + 30_000 * MS;
    loop {
        let error = request(machine);
        if error == 0 {
            return;
        }

        let error = ErrorCode::from_code(error).expect("a code");
        assert!(error.is_retriable() && machine.world.time() < end, "{error:?}");
        let until = machine.world.time() + 50 * MS;
        run(machine, until, u64::MAX);
    }
}

/// On a slow disk, a client returns before the coordinator has loaded. Its request must get a
/// retriable error, and its open transaction must continue.
#[test]
fn an_open_transaction_continues_after_its_coordinator_has_loaded() {
    let mut reported = 0;
    for seed in 0..50 {
        let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(seed) };
        let mut machine = Machine::new(&plan);
        run(&mut machine, 500 * MS, u64::MAX);
        let link = Link::connect(&mut machine.world);
        let mut producer = TransactionalProducer { link, producer_id: -1, producer_epoch: -1 };

        let request = requests::create_topic(requests::topic("topic", 1, 1, &[]));
        let frame = call(&mut machine, &mut producer.link, &request, 5);
        producer.link.take::<CreateTopicsRequest>(&frame).expect("readable");

        // This creates the coordinator's topic. The response is useless, as the broker has no endpoint.
        let request =
            requests::find_coordinator(requests::TRANSACTION_KEY, TransactionalProducer::ID);
        let frame = call(&mut machine, &mut producer.link, &request, 3);
        producer.link.take::<FindCoordinatorRequest>(&frame).expect("readable");

        retry(&mut machine, |machine| producer.begin(machine));
        retry(&mut machine, |machine| producer.add(machine));

        machine.world.set_faults(Faults { spike: 1000, spike_ms_max: 1_000, ..Faults::none() });
        machine.kill();
        while !machine.is_serving() {
            run(&mut machine, u64::MAX, 1);
        }

        producer.link = Link::connect(&mut machine.world);
        let first = producer.commit(&mut machine);
        assert!([0, LOADING].contains(&first), "seed {seed}: {first}");
        reported += u64::from(first == LOADING);

        machine.world.set_faults(Faults::none());
        retry(&mut machine, |machine| producer.commit(machine));
        retry(&mut machine, |machine| producer.add(machine));
        retry(&mut machine, |machine| producer.commit(machine));
    }
    assert!(reported > 10, "only {reported} of 50 came before the coordinator");
}

/// A client that never completes its login would otherwise hold a connection for ten minutes.
#[test]
fn an_incomplete_login_is_closed_after_half_a_minute() {
    let plan = Plan { uses_tls: true, faults: Faults::none(), ..Plan::of_seed(1) };
    let mut machine = Machine::new(&plan);
    run(&mut machine, 500 * MS, u64::MAX);

    let mut honest = Link::connect(&mut machine.world);
    let mut silent = Link::connect_without_login(&mut machine.world);
    let begun = machine.world.time();
    for ms in (0..=31_000).step_by(100) {
        run(&mut machine, begun + ms * MS, u64::MAX);
        // Reading advances the TLS handshakes, and a close shows only after all data is read.
        honest.receive(&mut machine.world);
        silent.receive(&mut machine.world);
        assert!(ms > 29_000 || !silent.has_ended(&machine.world), "it has time");
    }

    assert!(silent.has_ended(&machine.world), "it never logged in");
    assert!(!honest.has_ended(&machine.world), "it did");
}
