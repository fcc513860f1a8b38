//! The fsyncs and the space of the write-ahead logs follow the disks, and not the shards.

use millrace_engine::wal::is_wal_name;
use millrace_net::messages::produce::PartitionProduceData;
use millrace_requests as requests;
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::plan::Plan;
use millrace_world::{FailingOp, Faults};

use super::{MANY_SHARDS, call, connect, run_while};
use crate::single_broker::{create_topic, high_watermark, produce_request, run_for};

const TOPIC: &str = "logs";
const PARTITIONS: i32 = 64;
const VERSION: i16 = 9;
const ONE_DISK: &[&str] = &["/data"];
const TWO_DISKS: &[&str] = &["/data", "/b"];

/// Returns a node whose partitions have one record each, so that the next ones use a write-ahead
/// log, and a connection to it.
fn start(shards: u16, log_dirs: &[&'static str], wal_bytes: u64) -> (Machine, Link) {
    let mut machine = Machine::new(&Plan {
        shards,
        faults: Faults::none(),
        settings: Vec::new(),
        wal_bytes,
        transactions: None,
        uses_tls: false,
        ..Plan::of_seed(0)
    });
    // The log directories take effect in the process that the kill starts.
    machine.set_log_dirs(log_dirs);
    machine.kill();
    run_while(&mut machine, |machine| !machine.is_serving());

    create_topic(&mut machine, TOPIC, PARTITIONS);
    let mut link = connect(&mut machine, shards / 2);
    produce_to_all(&mut machine, &mut link, 1);
    run_for(&mut machine, 200);
    (machine, link)
}

/// Sends requests with a record for each partition, as a producer with keys does.
fn produce_to_all(machine: &mut Machine, link: &mut Link, requests: u64) {
    let records = requests::single_record(0, None, Some(&[7; 100]));

    let mut request = produce_request(TOPIC, 0, records.clone());
    request.topic_data[0].partition_data = (0..PARTITIONS)
        .map(|index| PartitionProduceData { index, records: Some(records.clone()) })
        .collect();

    for _ in 0..requests {
        let response = call(machine, link, &request, VERSION);
        let partitions = &response.responses[0].partition_responses;
        assert!(partitions.iter().all(|partition| partition.error_code == 0), "{partitions:?}");
    }
}

fn wal_sizes(machine: &Machine) -> Vec<u64> {
    let files = machine.world.disk().files().into_iter();
    files
        .filter(|(path, _)| path.rsplit('/').next().is_some_and(is_wal_name))
        .map(|(_, bytes)| bytes)
        .collect()
}

#[test]
fn a_keyed_request_costs_one_fsync_and_one_write_ahead_log_for_each_disk() {
    const REQUESTS: u64 = 10;
    const WAL_BYTES: u64 = 1 << 20;

    for (shards, log_dirs) in
        [(1, ONE_DISK), (16, ONE_DISK), (16, TWO_DISKS), (MANY_SHARDS, ONE_DISK)]
    {
        let (mut machine, mut link) = start(shards, log_dirs, WAL_BYTES);
        let before = machine.syncs;
        produce_to_all(&mut machine, &mut link, REQUESTS);

        // One shard's log writes complete one by one, and the first of them starts a group.
        let syncs_per_disk = if shards == 1 { 2 * REQUESTS } else { REQUESTS };
        let syncs = machine.syncs - before;
        let disks = log_dirs.len();
        assert!(syncs <= syncs_per_disk * disks as u64, "{syncs}: {shards} shards, {disks} disks");
        assert_eq!(wal_sizes(&machine), vec![WAL_BYTES + 8192; disks]);
    }
}

#[test]
fn the_logs_of_all_shards_sync_before_their_space_is_reused() {
    const REQUESTS: u64 = 20;
    // A half holds about four requests.
    let (mut machine, mut link) = start(16, ONE_DISK, 128 << 10);
    produce_to_all(&mut machine, &mut link, REQUESTS);
    let writes = machine.total(|counters| counters.wal_writes.get());
    assert!(writes > 15 * 64, "only {writes} writes: the halves were not reused");

    machine.lose_power();
    run_while(&mut machine, |machine| !machine.is_serving());
    for index in 0..PARTITIONS {
        let records = high_watermark(&mut machine, TOPIC, index);
        assert_eq!(records, Ok(1 + REQUESTS.cast_signed()), "partition {index}");
    }
}

#[test]
fn a_shutdown_keeps_only_the_write_ahead_log_that_a_log_of_any_shard_still_needs() {
    let (mut machine, mut link) = start(16, TWO_DISKS, 1 << 20);
    produce_to_all(&mut machine, &mut link, 3);

    let directories = TWO_DISKS.iter().map(|dir| format!("{dir}/{TOPIC}-5"));
    // The segment and its two indexes are synced in any order.
    for directory in directories.flat_map(|directory| std::iter::repeat_n(directory, 3)) {
        machine.world.fail_once(FailingOp::Sync, directory);
    }
    // The slow disks let the shards finish in any order.
    machine.world.set_faults(Faults { spike: 500, spike_ms_max: 20, ..Faults::none() });
    machine.stop();
    run_while(&mut machine, |machine| !machine.has_finished());
    assert_eq!(wal_sizes(&machine).len(), 1);

    machine.world.repair();
    machine.world.set_faults(Faults::none());
    machine.lose_power();
    run_while(&mut machine, |machine| !machine.is_serving());
    for index in 0..PARTITIONS {
        assert_eq!(high_watermark(&mut machine, TOPIC, index), Ok(4), "partition {index}");
    }
}
