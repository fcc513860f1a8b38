//! With default settings, an acknowledged record is on a second node or on the disk, and an
//! acknowledged deletion is as durable.

use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_sim::cluster::service::durability::{
    append_while_isr_shrinks, outlive_the_controller, trim_before_crash,
};
use millrace_sim::cluster::{self, Parameters};
use millrace_sim::link::Link;
use millrace_sim::log_run;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan, Plant, has_default_durability};
use millrace_sim::run::run;
use millrace_world::Faults;

use crate::single_broker::{
    call, create_topic_with, fetch, high_watermark, produce, produce_request, run_for,
};

const TOPIC: &str = "t";
const OFFSET_OUT_OF_RANGE: i16 = 1;

/// Starts a single node without settings, and writes this many records with `acks=all`.
fn start(seed: u64, records: i64) -> Machine {
    let mut machine = Machine::new(&Plan {
        faults: Faults::none(),
        shards: 2,
        settings: Vec::new(),
        wal_bytes: 1 << 20,
        ..Plan::of_seed(seed)
    });
    run_for(&mut machine, 2_000);

    create_topic_with(&mut machine, TOPIC, 1, &[]);
    for _ in 0..records {
        assert_eq!(produce(&mut machine, TOPIC, 0), 0);
    }
    machine
}

/// Sends one record on a new connection, and lets 20 ms pass.
fn send(machine: &mut Machine, acks: i16) -> Link {
    let request = produce_request(TOPIC, 0, requests::single_record(0, None, Some(b"value")));

    let mut link = Link::connect(&mut machine.world);
    link.send(&mut machine.world, &ProduceRequest { acks, ..request }, 9);
    run_for(machine, 20);
    link
}

/// Returns the offset of the record, if its acknowledgement has arrived.
fn acknowledged(machine: &mut Machine, link: &mut Link) -> Option<i64> {
    let frame = link.receive(&mut machine.world)?;
    let response = link.take::<ProduceRequest>(&frame).expect("readable");
    Some(response.responses[0].partition_responses[0].base_offset)
}

#[test]
fn acks_1_does_not_wait_for_the_slow_fsync_of_an_earlier_acks_all_append() {
    // After a few records, the partition uses the write-ahead log instead of its segment.
    for records in [2, 30] {
        let mut machine = start(0, records);
        let uses_wal = machine.total(|counters| counters.wal_writes.get()) > 0;
        assert_eq!(uses_wal, records == 30);
        machine.world.stall_syncs(machine.world.time() + 500 * MS);

        let mut waiting = send(&mut machine, -1);
        for offset in records + 1..records + 4 {
            let mut link = send(&mut machine, 1);
            assert_eq!(acknowledged(&mut machine, &mut link), Some(offset), "after {records}");
        }
        assert_eq!(acknowledged(&mut machine, &mut waiting), None, "after {records}");

        run_for(&mut machine, 500);
        assert_eq!(acknowledged(&mut machine, &mut waiting), Some(records));
        machine.lose_power();
        assert!(high_watermark(&mut machine, TOPIC, 0).is_ok_and(|end| end > records));
    }
}

#[test]
fn an_acknowledged_deletion_survives_a_crash_of_a_single_node() {
    const START: i64 = 7;
    for (seed, crash) in (0..).zip([Machine::kill, Machine::lose_power, Machine::lose_power]) {
        let mut machine = start(seed, 12);
        let request = requests::delete_records(TOPIC, 0, START, 10_000);
        assert_eq!(call(&mut machine, &request, 1).topics[0].partitions[0].low_watermark, START);

        crash(&mut machine);
        assert_eq!(fetch(&mut machine, TOPIC, 0, 1).error_code, OFFSET_OUT_OF_RANGE, "seed {seed}");
    }
}

#[test]
fn an_acknowledged_deletion_survives_a_crash_of_all_replicas() {
    for (seed, loses_power) in [(0, false), (1, true), (3, true)] {
        assert_eq!(trim_before_crash(seed, loses_power), Ok(()), "seed {seed}");
    }
}

#[test]
fn an_append_in_flight_is_synced_when_the_isr_shrinks_to_the_leader() {
    for seed in 0..2 {
        assert_eq!(append_while_isr_shrinks(seed, cluster::Plant::None), Ok(()), "seed {seed}");
    }

    let mut planted =
        (0..10).map(|seed| append_while_isr_shrinks(seed, cluster::Plant::UnsyncedDefault));
    assert!(planted.any(|result| result.is_err_and(|error| error.contains("all records survive"))));
}

#[test]
fn a_leader_or_follower_syncs_when_no_controller_can_shrink_the_isr() {
    for survivor in [1, 2] {
        assert_eq!(outlive_the_controller(0, survivor), Ok(()), "node {survivor}");
    }
}

/// Asserts that one of the first seeds with default settings finds a violation with one of the `words`.
fn assert_found(words: &[&str], play: impl Fn(u64) -> Option<String>) {
    let seeds = (0..400).filter(|seed| has_default_durability(*seed));
    let mut others = Vec::new();
    for (seed, violation) in seeds.filter_map(|seed| Some((seed, play(seed)?))) {
        if words.iter().any(|word| violation.contains(word)) {
            return println!("seed {seed}: {violation}");
        }
        others.push(violation);
    }
    panic!("{words:?} was not found, but {others:?}");
}

#[test]
fn records_that_a_single_node_loses_without_the_default_fsync_are_found() {
    let plant = Plant::UnsyncedDefault;
    let words = ["acknowledged as durable"];
    assert_found(&words, |seed| log_run::run_seed(seed, plant, None).violation);
    assert_found(&words, |seed| run(Plan { plant, ..Plan::of_power_losses(seed) }).violation);
}

#[test]
fn groups_and_transactions_that_are_lost_without_the_default_fsync_are_found() {
    for client in ["group group-", "transactional client"] {
        assert_found(&[client], |seed| {
            let plan = Plan { plant: Plant::UnsyncedDefault, ..Plan::of_transactions(seed) };
            has_default_durability(plan.seed).then(|| run(plan).violation)?
        });
    }
}

#[test]
fn records_that_a_cluster_loses_with_weaker_defaults_are_found() {
    for plant in [cluster::Plant::UnsyncedDefault, cluster::Plant::OneInSync] {
        assert_found(&["is in sync with", "differ", "is due", "OutOfOrder"], |seed| {
            let terms = Parameters::of_quorum(seed, plant);
            terms.has_losses().then(|| cluster::play(terms, None).violation)?
        });
    }
}
