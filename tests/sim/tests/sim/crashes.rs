//! Tests what may happen while a broker serves before its recovery or a topic's creation is complete.

use millrace_engine::ShardCheckpoint;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_requests as requests;
use millrace_sim::machine::Machine;
use millrace_sim::plan::{MS, Plan};
use millrace_world::Faults;

use crate::single_broker::{call, create_topic, high_watermark, produce, produce_value, run_for};

const LOGS: i32 = 100;
const LAST: i32 = LOGS - 1;

fn start(seed: u64) -> Machine {
    let plan =
        Plan { faults: Faults::none(), shards: 1, wal_bytes: 1 << 20, ..Plan::of_seed(seed) };
    let mut machine = Machine::new(&plan);
    run_for(&mut machine, 2_000);
    machine
}

fn slow_down(machine: &mut Machine) {
    machine.world.set_faults(Faults { spike: 1000, spike_ms_max: 20, ..Faults::none() });
}

/// Returns a slow machine with a checkpoint. Each log has three records that only the write-ahead
/// log makes durable.
fn loaded(seed: u64) -> Machine {
    let mut machine = start(seed);
    create_topic(&mut machine, "t", LOGS);
    run_for(&mut machine, 6_000);

    for index in (0..LOGS).flat_map(|index| [index; 3]) {
        assert_eq!(produce(&mut machine, "t", index), 0);
    }
    slow_down(&mut machine);
    machine
}

fn files(machine: &Machine, suffix: &str) -> Vec<String> {
    let paths = machine.world.disk().files().into_iter().map(|(path, _)| path);
    paths.filter(|path| path.ends_with(suffix) && !path.contains("__cluster")).collect()
}

/// <https://github.com/strimzi/strimzi-kafka-operator/issues/5263>
#[test]
fn a_broker_that_is_killed_during_every_recovery_serves_and_loses_nothing() {
    for seed in 0..6 {
        let mut machine = loaded(seed);
        let wals = files(&machine, ".wal");

        for _ in 0..3 {
            machine.kill();
            let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
            assert_eq!(call(&mut machine, &request, 1).error_code, 0);
            assert_eq!(produce(&mut machine, "t", LAST), 0);
            assert!(machine.open_logs() < 80, "seed {seed}: the requests waited for other logs");
            assert_eq!(files(&machine, ".wal"), wals);
        }

        // The power fails after 0 to 10 s. By the latest of these times, recovery has finished.
        run_for(&mut machine, seed * seed * 400);
        assert!(seed < 5 || files(&machine, ".wal").is_empty());

        machine.lose_power();
        machine.world.set_faults(Faults::none());
        for index in 0..LOGS {
            // Each log started with three records, and the last got one more after each kill.
            let records = if index == LAST { 6 } else { 3 };
            assert_eq!(
                high_watermark(&mut machine, "t", index),
                Ok(records),
                "seed {seed}, {index}"
            );
        }
    }
}

/// The reads include those of the write-ahead log, its replay and the metadata log.
#[test]
fn short_reads_after_a_power_loss_lose_nothing() {
    let mut machine = loaded(0);
    machine.world.set_faults(Faults::none());
    machine.world.shorten_reads(1000);
    machine.lose_power();

    for index in 0..LOGS {
        assert_eq!(high_watermark(&mut machine, "t", index), Ok(3), "{index}");
    }
}

#[test]
fn a_diverged_log_waits_until_the_files_that_describe_its_lost_records_are_gone() {
    let mut machine = loaded(0);
    let wal = files(&machine, ".wal").remove(0);

    machine.kill();
    machine.world.disk_mut().erase("/data/t-0/00000000000000000000.log");

    // An intact log accepts writes while the old write-ahead log exists. Log 0 must wait.
    assert_eq!(produce(&mut machine, "t", LAST), 0);
    assert_eq!(files(&machine, &wal).len(), 1);

    assert_eq!(produce(&mut machine, "t", 0), 0);
    assert_eq!(files(&machine, &wal).len(), 0);
}

#[test]
fn a_large_topic_is_created_before_its_ids_are_stored_but_deleted_only_afterwards() {
    let mut machine = start(0);
    slow_down(&mut machine);
    create_topic(&mut machine, "other", 1);

    create_topic(&mut machine, "t", LOGS);
    assert_eq!(produce(&mut machine, "t", LAST), 0);
    assert!(files(&machine, "partition.metadata").len() < 50);

    let request = requests::delete_topic("other", 30_000);
    assert_eq!(call(&mut machine, &request, 5).responses[0].error_code, 0);
    assert!(files(&machine, "partition.metadata").len() >= 100);
}

#[test]
fn the_ids_of_a_large_topic_are_stored_rarely_while_clients_write_and_quickly_afterwards() {
    let mut machine = start(0);
    slow_down(&mut machine);
    create_topic(&mut machine, "t", LOGS);
    assert_eq!(produce(&mut machine, "t", LAST), 0);

    let before = files(&machine, "partition.metadata").len();
    for index in 0..LOGS {
        assert_eq!(produce(&mut machine, "t", index), 0);
    }
    let stored = files(&machine, "partition.metadata").len() - before;
    assert!(stored <= 2, "{stored} files were synced among {LOGS} group commits");

    run_for(&mut machine, 20_000);
    assert_eq!(files(&machine, "partition.metadata").len(), LOGS as usize);
}

#[test]
fn heavy_writes_cause_a_checkpoint_before_its_interval_ends() {
    let mut machine = start(0);
    create_topic(&mut machine, "t", 1);
    let value = vec![1; 1_000_000];
    let checkpoint = |machine: &Machine| {
        machine.world.disk().content("/data/millrace-shard-0.checkpoint").map(Vec::from)
    };

    let begun = machine.world.time();
    let mut versions = vec![checkpoint(&machine)];
    for _ in 0..220 {
        assert_eq!(produce_value(&mut machine, "t", 0, &value), 0);
        versions.push(checkpoint(&machine));
    }

    versions.dedup();
    let intervals = (machine.world.time() - begun).div_ceil(1_000 * MS);
    let count = versions.len() as u64 - 1;
    assert!(count > intervals && count <= intervals + 3, "{count} in {intervals} intervals");
}

#[test]
fn checkpoint_grows_by_the_changes_until_they_are_merged() {
    let mut machine = start(0);
    create_topic(&mut machine, "t", LOGS);
    run_for(&mut machine, 6_000);
    let checkpoint = |machine: &Machine| {
        machine.world.disk().content("/data/millrace-shard-0.checkpoint").unwrap().to_vec()
    };

    let mut merges = 0;
    for count in 1..=100 {
        let before = checkpoint(&machine);
        assert_eq!(produce(&mut machine, "t", 0), 0);
        run_for(&mut machine, 1_500);

        let after = checkpoint(&machine);
        match after.strip_prefix(&before[..]) {
            Some(appended) => assert!(appended.len() < 1_000, "{} bytes", appended.len()),
            None => merges += 1,
        }
        let (.., first) = &ShardCheckpoint::decode(&after).unwrap().partitions[0];
        assert_eq!(first.written, count);
    }
    assert!((1..=4).contains(&merges), "{merges} merges");
}
