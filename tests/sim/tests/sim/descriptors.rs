//! A node with more partitions than file descriptors creates, recovers, closes and deletes them.

use millrace_requests as requests;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::{Faults, Next};

use crate::single_broker::{call, create_topic_with, high_watermark, produce};

const DESCRIPTORS: usize = 128;
const PARTITIONS: u8 = 240;

/// Starts a broker on a disk that is sometimes slow, and has it begin to create the partitions.
fn begin_creation(shards: u16) -> Machine {
    let mut machine = Machine::new(&Plan { faults: Faults::none(), shards, ..Plan::of_seed(0) });
    machine.descriptors_max = Some(DESCRIPTORS);
    machine.kill();
    run_within_limit(&mut machine, Machine::is_serving);

    machine.world.set_faults(Faults { spike: 300, spike_ms_max: 1_000, ..Faults::none() });
    create_topic_with(&mut machine, "t", PARTITIONS.into(), &[("retention.ms", "-1")]);
    machine
}

/// Runs until a condition holds, and checks the number of open files after each turn.
#[track_caller]
fn run_within_limit(machine: &mut Machine, is_done: impl Fn(&Machine) -> bool) {
    let end = machine.world.time() + 100_000 * MS;
    while !is_done(machine) {
        assert!(machine.world.time() < end, "the broker makes no progress");
        for _ in 0..100 {
            if !machine.has_finished()
                && let Next::Shard(shard) = machine.advance(end)
            {
                machine.step(shard);
            }
            let files = machine.world.disk().open_files();
            assert!(files < DESCRIPTORS, "{files} files are open");
        }
    }
}

fn segments(machine: &Machine) -> usize {
    let path = |index| format!("/data/t-{index}/00000000000000000000.log");
    (0..PARTITIONS).filter_map(|index| machine.world.disk().content(path(index))).count()
}

#[test]
fn logs_are_created_recovered_and_closed_within_the_limit() {
    for shards in [1, 8] {
        let mut machine = begin_creation(shards);
        run_within_limit(&mut machine, |machine| segments(machine) == usize::from(PARTITIONS));

        machine.world.set_faults(Faults::none());
        for index in 0..PARTITIONS {
            assert_eq!(produce(&mut machine, "t", index.into()), 0);
        }

        machine.kill();
        run_within_limit(&mut machine, |machine| machine.open_logs() == usize::from(PARTITIONS));
        for index in 0..PARTITIONS {
            assert_eq!(high_watermark(&mut machine, "t", index.into()), Ok(1));
        }

        machine.stop();
        run_within_limit(&mut machine, Machine::has_finished);
        assert_eq!(machine.failure(), None);
    }
}

#[test]
fn a_stop_during_the_creation_stays_within_the_limit() {
    let mut machine = begin_creation(8);
    machine.stop();
    run_within_limit(&mut machine, Machine::has_finished);
    assert_eq!(machine.failure(), None);
}

#[test]
fn a_deletion_during_the_creation_stays_within_the_limit() {
    let mut machine = begin_creation(1);
    let request = requests::delete_topic("t", 30_000);
    assert_eq!(call(&mut machine, &request, 4).responses[0].error_code, 0);

    run_within_limit(&mut machine, |machine| {
        let entries = machine.world.disk().list("/data").expect("the log directory");
        entries.iter().all(|entry| !entry.name.starts_with("t-") || entry.name.ends_with("-delete"))
    });
}
