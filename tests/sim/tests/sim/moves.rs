//! Interrupts a move between log directories after each of its turns.

use millrace_requests as requests;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::moves::{self, LOG_DIRS};
use millrace_sim::plan::Plan;
use millrace_world::{FailingOp, Faults, Next};

use crate::single_broker::{
    STORAGE_ERROR, call, create_topic, high_watermark, produce, produce_value, run_for,
};

const TOPIC: &str = "moved";
const RECORDS: i64 = 3;

fn pass(machine: &mut Machine, ms: u64) {
    run_for(machine, ms);
    assert_eq!(machine.failure(), None);
}

fn run_turns(machine: &mut Machine, turns: u64) {
    let end = machine.turns + turns;
    while machine.turns < end && machine.failure().is_none() {
        if let Next::Shard(shard) = machine.advance(u64::MAX) {
            machine.step(shard);
        }
    }
}

fn directories(machine: &Machine) -> Vec<String> {
    let paths = moves::entries(machine.world.disk(), |name| name.starts_with(TOPIC));
    paths.iter().map(|path| path.display().to_string()).collect()
}

fn request_move(machine: &mut Machine, to: usize) {
    let request = moves::request(LOG_DIRS[to], [(TOPIC, 0)]);
    Link::connect(&mut machine.world).send(&mut machine.world, &request, 2);
}

/// Calls `interrupt` after each turn of a move to the log directory `to`, on a new machine each
/// time. Afterwards the partition must have all its records, in exactly one directory.
fn at_every_turn(to: usize, interrupt: impl Fn(&mut Machine, u64)) {
    for turns in 0.. {
        let mut machine = Machine::new(&Plan {
            faults: Faults::none(),
            shards: 1,
            seed: turns,
            ..Plan::of_power_losses(0)
        });
        millrace_sim::setup::mount_second_disk(machine.world.disk_mut());
        machine.set_log_dirs(&LOG_DIRS);
        machine.kill();

        // A request for a partition that does not exist yet chooses where it will be created.
        request_move(&mut machine, 1 - to);
        pass(&mut machine, 300);
        create_topic(&mut machine, TOPIC, 1);
        for _ in 0..RECORDS {
            assert_eq!(produce_value(&mut machine, TOPIC, 0, &[7; 3_000]), 0);
        }

        request_move(&mut machine, to);
        run_turns(&mut machine, turns);
        // The move has completed uninterrupted, so every turn of it has been tested.
        if directories(&machine) == [format!("{}/{TOPIC}-0", LOG_DIRS[to])] {
            return assert!(turns > 30, "the move took only {turns} turns");
        }
        assert!(turns < 500, "the move does not end");

        interrupt(&mut machine, turns);
        pass(&mut machine, 2_000);

        assert_eq!(high_watermark(&mut machine, TOPIC, 0), Ok(RECORDS), "turn {turns}");
        assert_eq!(produce(&mut machine, TOPIC, 0), 0, "turn {turns}");
        assert_eq!(directories(&machine).len(), 1, "turn {turns}: {:?}", directories(&machine));

        machine.lose_power();
        assert_eq!(high_watermark(&mut machine, TOPIC, 0), Ok(RECORDS + 1), "turn {turns}");
    }
}

#[test]
fn a_move_survives_a_crash_or_a_power_loss_at_every_turn() {
    for to in [0, 1] {
        at_every_turn(to, |machine, _| machine.kill());
        at_every_turn(to, |machine, _| machine.lose_power());
        at_every_turn(to, |machine, turns| {
            machine.kill();
            run_turns(machine, 20 + turns % 40);
            machine.lose_power();
        });
    }
}

#[test]
fn a_missing_disk_never_leaves_a_moved_partition_empty_or_incomplete() {
    for to in [0, 1] {
        at_every_turn(to, |machine, turns| {
            machine.set_log_dirs(&LOG_DIRS[..1]);
            machine.kill();
            pass(machine, 1_000);
            let result = high_watermark(machine, TOPIC, 0);
            assert!(
                [Ok(RECORDS), Err(STORAGE_ERROR)].contains(&result),
                "turn {turns}: {result:?}"
            );

            machine.set_log_dirs(&LOG_DIRS);
            machine.kill();
        });
    }
}

#[test]
fn a_move_can_be_cancelled_or_stopped_at_every_turn() {
    at_every_turn(1, |machine, turns| {
        // The first request must arrive first.
        run_turns(machine, 5);
        request_move(machine, 0);
        pass(machine, 2_000);
        assert_eq!(directories(machine), ["/data/moved-0"], "turn {turns}");
    });

    at_every_turn(1, |machine, _| {
        machine.stop();
        pass(machine, 20_000);
        machine.restart();
    });
}

#[test]
fn a_topic_can_be_deleted_and_created_again_at_every_turn() {
    at_every_turn(1, |machine, _| {
        let request = requests::delete_topic(TOPIC, 30_000);
        assert_eq!(call(machine, &request, 5).responses[0].error_code, 0);

        create_topic(machine, TOPIC, 1);
        pass(machine, 500);
        (0..RECORDS).for_each(|_| assert_eq!(produce(machine, TOPIC, 0), 0));
    });
}

#[test]
fn a_full_or_failing_destination_loses_nothing() {
    at_every_turn(1, |machine, turns| {
        let disk_bytes_max = machine.world.disk().used_bytes();
        machine.world.set_faults(Faults { disk_bytes_max, ..Faults::none() });
        pass(machine, 500);
        assert_eq!(high_watermark(machine, TOPIC, 0), Ok(RECORDS), "turn {turns}");

        machine.world.set_faults(Faults::none());
        pass(machine, 10_000);
    });

    at_every_turn(1, |machine, _| {
        machine.world.fail_once(FailingOp::Sync, LOG_DIRS[1]);
        pass(machine, 500);
        machine.world.repair();
        machine.lose_power();
    });
}

#[test]
fn seeds_with_moves_find_nothing() {
    for seed in 0..32 {
        assert_eq!(moves::play(seed, None).violation, None, "seed {seed}");
    }
}
