//! One compaction may use the whole key map and the whole rate of its node.

use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_sim::machine::Machine;
use millrace_sim::plan::MS;

use super::{MANY_SHARDS, call, connect, run_while, start};
use crate::single_broker::{create_topic_with, produce_request};

const TOPIC: &str = "table";

/// Writes `keys` distinct keys to each partition of a new compacted topic, and seals their segments.
fn fill(machine: &mut Machine, partitions: i32, keys: u32) {
    let settings = [("cleanup.policy", "compact"), ("segment.ms", "100"), ("flush.messages", "1")];
    create_topic_with(machine, TOPIC, partitions, &settings);
    let mut link = connect(machine, 0);

    let mut write = |index, timestamp, keys: &[u32]| {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        for key in keys {
            builder.append(timestamp, Some(&key.to_be_bytes()), Some(b"v"), &[]);
        }
        let request = produce_request(TOPIC, index, builder.build().expect("no codec"));
        let response = call(machine, &mut link, &request, 9);
        assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
    };

    let keys: Vec<u32> = (0..keys).collect();
    for index in 0..partitions {
        for batch in keys.chunks(2_000) {
            write(index, 1, batch);
        }
    }
    // A later timestamp rolls the segment.
    for index in 0..partitions {
        write(index, 1_000_000, &[0]);
    }
}

fn runs(machine: &Machine) -> u64 {
    machine.total(|counters| counters.compaction_runs.get())
}

fn moved_bytes(machine: &Machine) -> u64 {
    machine.total(|counters| {
        counters.compaction_bytes_read.get() + counters.compaction_bytes_written.get()
    })
}

#[test]
fn compactions_on_any_number_of_shards_together_reach_the_configured_rate() {
    const RATE: u64 = 100_000;
    for (partitions, keys) in [(1, 8_000), (4, 2_000)] {
        let rate = RATE.to_string();
        let mut machine = start(MANY_SHARDS, &[("log.cleaner.io.max.bytes.per.second", &rate)]);
        fill(&mut machine, partitions, keys);

        let began = machine.world.time();
        run_while(&mut machine, |machine| runs(machine) < partitions as u64);
        let elapsed_ms = (machine.world.time() - began) / MS;
        let percent = moved_bytes(&machine) * 1_000 / elapsed_ms * 100 / RATE;
        assert!((80..170).contains(&percent), "{partitions} logs reach {percent}% of the rate");
    }
}

/// The simulated node has 2 MiB for key maps. These keys need more than half of that.
const MANY_KEYS: u32 = 50_000;

#[test]
fn a_log_is_compacted_in_one_round_with_any_number_of_shards() {
    let moved = [1, MANY_SHARDS].map(|shards| {
        let mut machine = start(shards, &[]);
        fill(&mut machine, 1, MANY_KEYS);

        run_while(&mut machine, |machine| runs(machine) == 0);
        moved_bytes(&machine)
    });
    assert_eq!(moved[0], moved[1]);
}

#[test]
fn compactions_that_together_exceed_the_key_map_take_turns() {
    let mut machine = start(2, &[("log.cleaner.io.max.bytes.per.second", "2000000")]);
    fill(&mut machine, 2, MANY_KEYS);

    run_while(&mut machine, |machine| {
        assert!(machine.total(|counters| counters.compaction_running.get()) <= 1);
        runs(machine) < 2
    });
}
