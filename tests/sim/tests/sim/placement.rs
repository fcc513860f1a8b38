//! Tests the disks and shards of a single node's partitions, and crashes while their owners change.

use millrace_engine::ShardCheckpoint;
use millrace_requests as requests;
use millrace_shard::DiskSpace;
use millrace_sim::machine::Machine;
use millrace_sim::plan::Plan;
use millrace_world::{Faults, Next};

use crate::single_broker::{call, create_topic, high_watermark, produce, run_for};

const KEPT: [&str; 2] = ["a", "c"];

fn start(seed: u64, log_dirs: &[&'static str]) -> Machine {
    let plan = Plan { faults: Faults::none(), shards: 2, wal_bytes: 1 << 20, ..Plan::of_seed(0) };
    let mut machine = Machine::new(&Plan { seed, ..plan });
    // The log directories take effect in the process that the kill starts.
    machine.set_log_dirs(log_dirs);
    machine.kill();
    run_for(&mut machine, 2_000);
    machine
}

fn stop(machine: &mut Machine) {
    machine.stop();
    run_for(machine, 20_000);
}

/// Returns a node whose second shard owns both of its partitions, which have one record each.
fn uneven(seed: u64) -> Machine {
    let mut machine = start(seed, &["/data"]);
    for topic in ["a", "b", "c"] {
        create_topic(&mut machine, topic, 1);
        assert_eq!(produce(&mut machine, topic, 0), 0);
    }

    let request = requests::delete_topic("b", 30_000);
    assert_eq!(call(&mut machine, &request, 5).responses[0].error_code, 0);
    machine
}

/// Returns `shard:partition` for each entry of each checkpoint.
fn checkpointed(machine: &Machine) -> Vec<String> {
    let mut entries = Vec::new();
    for shard in 0..10 {
        let content =
            machine.world.disk().content(format!("/data/millrace-shard-{shard}.checkpoint"));
        let checkpoint = content.and_then(|content| ShardCheckpoint::decode(content).ok());
        let partitions = checkpoint.into_iter().flat_map(|checkpoint| checkpoint.partitions);
        entries.extend(partitions.map(|(name, ..)| format!("{shard}:{name}")));
    }
    entries.sort();
    entries
}

#[test]
fn a_crash_while_owners_change_leaves_every_partition_its_checkpoint() {
    let mut interrupted = 0;
    for seed in 0..40 {
        let mut machine = uneven(seed);
        stop(&mut machine);
        assert_eq!(checkpointed(&machine), ["1:a-0", "1:c-0"]);

        // The slow disk lets either shard replace its file first.
        machine.world.set_faults(Faults { spike: 500, spike_ms_max: 20, ..Faults::none() });
        machine.restart();
        let mut states = vec![checkpointed(&machine)];
        while states.len() as u64 <= 1 + seed % 3 && checkpointed(&machine) != ["0:c-0", "1:a-0"] {
            if let Next::Shard(shard) = machine.advance(u64::MAX) {
                machine.step(shard);
            }
            states.push(checkpointed(&machine));
            states.dedup();
        }

        if seed % 2 == 0 {
            machine.kill();
        } else {
            machine.lose_power();
        }
        let entries = checkpointed(&machine);
        interrupted += usize::from(entries.len() > KEPT.len());
        for topic in KEPT {
            assert!(entries.iter().any(|entry| entry.contains(topic)), "seed {seed}: {entries:?}");
            assert_eq!(high_watermark(&mut machine, topic, 0), Ok(1));
        }

        run_for(&mut machine, 2_000);
        assert_eq!(checkpointed(&machine), ["0:c-0", "1:a-0"], "seed {seed}");
    }
    assert!(interrupted > 0);
}

#[test]
fn a_new_owner_replays_the_write_ahead_log_of_the_previous_one() {
    for seed in 0..5 {
        let mut machine = uneven(seed);
        run_for(&mut machine, 6_000);
        for topic in KEPT.repeat(3) {
            assert_eq!(produce(&mut machine, topic, 0), 0);
        }

        machine.lose_power();
        assert_eq!(KEPT.map(|topic| high_watermark(&mut machine, topic, 0)), [Ok(4); 2]);

        // The node may serve before it has replaced its checkpoints.
        run_for(&mut machine, 2_000);
        assert_eq!(checkpointed(&machine), ["0:c-0", "1:a-0"]);
    }
}

#[test]
fn a_clean_shutdown_leaves_the_file_that_makes_earlier_versions_renew_the_checkpoints() {
    let mut machine = start(0, &["/data"]);
    stop(&mut machine);

    let marker = machine.world.disk().content("/data/millrace-shard-65535.checkpoint").unwrap();
    assert!(ShardCheckpoint::decode(marker).unwrap().partitions.is_empty());
}

#[test]
fn a_topic_is_spread_over_the_disks_that_are_not_nearly_full() {
    const DIRS: [&str; 3] = ["/data", "/b", "/c"];
    let mut machine = start(0, &DIRS);

    for (topic, free, expected) in
        [("one", [50, 9, 10], [3, 0, 3]), ("none", [50; 3], [2; 3]), ("all", [1; 3], [2; 3])]
    {
        let space =
            |bytes_usable| Some(DiskSpace { bytes_total: 100, bytes_usable, is_read_only: false });
        machine.set_disk_space(&free.map(space));
        create_topic(&mut machine, topic, 6);
        run_for(&mut machine, 1_000);

        let disk = machine.world.disk();
        let count =
            |dir| (0..6).filter_map(|index| disk.list(format!("{dir}/{topic}-{index}"))).count();
        assert_eq!(DIRS.map(count), expected, "{topic}");
    }
}
