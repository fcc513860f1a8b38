//! Tests startup with reordered or missing log directories. No acknowledged record may be lost, and
//! no partition may be recreated empty.

use std::collections::BTreeSet;

use millrace_requests as requests;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::{Faults, Rng};

use crate::single_broker::{
    STORAGE_ERROR, call, create_topic, high_watermark, produce, run_for, run_until,
};

const SEEDS: u64 = 60;
const RESTARTS: u64 = 8;
const PARTITIONS: i32 = 6;
/// The first directory has the metadata log.
const DIRS: [&str; 3] = ["/data", "/b", "/c"];

fn create(machine: &mut Machine, name: &str) {
    create_topic(machine, name, PARTITIONS);
}

/// Returns a random subset of the log directories, in a random order.
fn choose(rng: &mut Rng) -> Vec<&'static str> {
    let mut remaining = DIRS.to_vec();
    let mut chosen = Vec::new();
    while !remaining.is_empty() {
        let dir = remaining.swap_remove(rng.index(remaining.len()));
        if rng.chance_per_mille(700) {
            chosen.push(dir);
        }
    }
    chosen
}

#[test]
fn acknowledged_records_survive_reordered_and_missing_log_dirs() {
    let mut refused_starts = 0;
    let mut offline = 0;
    let mut served = 0;
    for seed in 0..SEEDS {
        let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(seed) };
        let mut rng = Rng::new(seed);
        let mut machine = Machine::new(&plan);
        machine.set_log_dirs(&DIRS);
        machine.kill();
        run_until(&mut machine, 2_000 * MS);

        create(&mut machine, "first");
        (0..PARTITIONS).for_each(|index| assert_eq!(produce(&mut machine, "first", index), 0));
        // Each topic is listed with the record count of each partition.
        let count = usize::try_from(PARTITIONS).expect("small");
        let mut topics: Vec<(String, Vec<i64>)> = vec![("first".to_owned(), vec![1; count])];

        for incarnation in 0..=RESTARTS {
            let dirs = if incarnation == RESTARTS { DIRS.to_vec() } else { choose(&mut rng) };
            machine.set_log_dirs(&dirs);
            match rng.index(3) {
                0 => machine.kill(),
                1 => machine.lose_power(),
                _ => {
                    machine.stop();
                    run_for(&mut machine, 20_000);
                    machine.restart();
                }
            }
            run_for(&mut machine, 5_000);

            if !dirs.contains(&DIRS[0]) {
                assert!(!machine.is_serving(), "seed {seed}: served without the metadata log");
                refused_starts += 1;
                continue;
            }
            let failure = machine.failure();
            assert!(machine.is_serving(), "seed {seed}, life {incarnation}, {dirs:?}: {failure:?}");

            for (topic, counts) in &mut topics {
                for (index, count) in (0..).zip(counts) {
                    let result = high_watermark(&mut machine, topic, index);
                    let context =
                        format!("seed {seed}, life {incarnation}, {dirs:?}: {topic}-{index}");
                    if result == Err(STORAGE_ERROR) {
                        assert!(dirs.len() < DIRS.len(), "{context} is offline");
                        assert_eq!(produce(&mut machine, topic, index), STORAGE_ERROR);
                        offline += 1;
                    } else {
                        assert_eq!(result, Ok(*count), "{context}");
                        assert_eq!(produce(&mut machine, topic, index), 0, "{context}");
                        *count += 1;
                        served += 1;
                    }
                }
            }

            let topic = format!("topic{incarnation}");
            create(&mut machine, &topic);
            topics.push((topic, vec![0; count]));
        }

        let names = machine.world.disk().files();
        let directories: BTreeSet<&str> =
            names.iter().filter_map(|(path, _)| path.rsplit('/').nth(1)).collect();
        assert!(directories.iter().all(|directory| !directory.ends_with("-stray")), "seed {seed}");
    }

    println!(
        "{refused_starts} starts refused; partitions {offline} times offline, {served} served"
    );
    assert!(refused_starts > 50 && offline > 500 && served > 1000, "too little was played");
}

/// Stops the broker, restarts it on a slow disk, and returns as soon as it serves.
fn start_again(machine: &mut Machine) {
    machine.stop();
    run_for(machine, 60_000);

    machine.world.set_faults(Faults { spike: 1000, spike_ms_max: 400, ..Faults::none() });
    machine.restart();
    while !machine.is_serving() {
        assert_eq!(machine.failure(), None);
        run_for(machine, 1);
    }
}

#[test]
fn a_clean_start_serves_before_all_logs_are_open_and_survives_interruptions() {
    let topics: Vec<String> = (0..30).map(|number| format!("topic{number}")).collect();
    let log_count = topics.len() * usize::try_from(PARTITIONS).expect("small");
    for seed in 0..20 {
        let plan = Plan { faults: Faults::none(), shards: 2, ..Plan::of_seed(seed) };
        let mut machine = Machine::new(&plan);
        run_until(&mut machine, 2_000 * MS);

        for topic in &topics {
            create(&mut machine, topic);
            assert_eq!(produce(&mut machine, topic, 5), 0);
        }

        start_again(&mut machine);
        assert!(machine.open_logs() < log_count / 2, "seed {seed}: the start has waited for them");

        match seed % 5 {
            0 => machine.kill(),
            1 => machine.lose_power(),
            2 => start_again(&mut machine),
            3 => {
                let request = requests::delete_topic(&topics[0], 30_000);
                assert_eq!(call(&mut machine, &request, 5).responses[0].error_code, 0);
                machine.world.set_faults(Faults::none());
                run_for(&mut machine, 5_000);
                create(&mut machine, &topics[0]);
                assert_eq!(produce(&mut machine, &topics[0], 5), 0);
            }
            _ => {
                assert_eq!(high_watermark(&mut machine, &topics[29], 0), Ok(0));
                assert!(machine.open_logs() < log_count, "seed {seed}: who asks waits for all");
            }
        }

        machine.world.set_faults(Faults::none());
        for topic in &topics {
            assert_eq!(produce(&mut machine, topic, 5), 0, "seed {seed}: {topic}");
            // Partition 5 has one record from before the interruption, and the one just written.
            assert_eq!(high_watermark(&mut machine, topic, 5), Ok(2), "seed {seed}: {topic}");
        }

        run_for(&mut machine, 5_000);
        assert_eq!(machine.open_logs(), log_count, "seed {seed}");
    }
}
