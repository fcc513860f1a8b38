//! Tests the headroom and retention by disk on a broker whose small disk is measured.

use millrace_replication::ResourceType;
use millrace_requests as requests;
use millrace_sim::machine::Machine;
use millrace_sim::plan::Plan;
use millrace_world::Faults;

use crate::single_broker::{STORAGE_ERROR, call, create_topic, produce_value, run_for};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 32 * MIB;
const TOPIC: ResourceType = ResourceType::Topic;
const BROKER: ResourceType = ResourceType::Broker;

fn start(topics: &[&str]) -> Machine {
    let faults = Faults { disk_bytes_max: DISK_BYTES, ..Faults::none() };
    let mut machine = Machine::new(&Plan { faults, shards: 3, wal_bytes: 0, ..Plan::of_seed(0) });
    machine.measure_disk_from_restart();
    machine.kill();
    run_for(&mut machine, 2_000);

    for topic in topics {
        create_topic(&mut machine, topic, 3);
        configure(&mut machine, TOPIC, topic, "retention.ms", "-1");
        configure(&mut machine, TOPIC, topic, "segment.bytes", "1073741824");
    }
    machine
}

fn configure(
    machine: &mut Machine,
    resource_type: ResourceType,
    resource: &str,
    name: &str,
    value: &str,
) {
    let request = requests::alter_configs(resource_type, resource, &[(name, value)]);
    assert_eq!(call(machine, &request, 1).responses[0].error_code, 0);
}

/// Writes to all partitions of a topic in turn, and returns the first error code.
fn write(machine: &mut Machine, topic: &str, mib: i32) -> Option<i16> {
    let mut codes = (0..mib * 8).map(|turn| {
        run_for(machine, 20);
        produce_value(machine, topic, turn % 3, &vec![7; 128 << 10])
    });
    codes.find(|code| *code != 0)
}

fn stored_bytes(machine: &Machine, topic: &str) -> u64 {
    let prefix = format!("/data/{topic}-");
    let files = machine.world.disk().files().into_iter();
    files.filter(|(path, _)| path.starts_with(&prefix)).map(|(_, bytes)| bytes).sum()
}

#[test]
fn producers_leave_the_headroom_and_retention_bytes_frees_segments_of_the_default_size() {
    let mut machine = start(&["logs"]);
    assert_eq!(write(&mut machine, "logs", 40), Some(STORAGE_ERROR));
    assert!((27 * MIB..31 * MIB).contains(&stored_bytes(&machine, "logs")));

    configure(&mut machine, TOPIC, "logs", "retention.bytes", "1048576");
    run_for(&mut machine, 35_000);
    assert!((3 * MIB..7 * MIB).contains(&stored_bytes(&machine, "logs")));
    assert_eq!(write(&mut machine, "logs", 1), None);
}

#[test]
fn other_files_cost_no_record_while_the_logs_are_small() {
    let mut machine = start(&["logs"]);
    machine.world.disk_mut().put("/other", vec![0; 21 << 20]);
    configure(&mut machine, BROKER, "", "millrace.retention.disk.percent", "60");

    assert_eq!(write(&mut machine, "logs", 3), None);
    run_for(&mut machine, 30_000);
    assert_eq!(stored_bytes(&machine, "logs") / MIB, 3);
}

#[test]
fn a_single_node_waits_and_warns_after_a_large_step_of_its_clock() {
    const CENTURY_MS: i64 = 36_500 * 86_400_000;
    let mut machine = start(&["logs"]);
    configure(&mut machine, TOPIC, "logs", "retention.ms", &CENTURY_MS.to_string());
    assert_eq!(write(&mut machine, "logs", 1), None);

    machine.world.jump_wall(2 * CENTURY_MS);
    for (wait_ms, is_waiting) in [(3_500_000, true), (300_000, false)] {
        run_for(&mut machine, wait_ms);
        assert_eq!(stored_bytes(&machine, "logs") > MIB, is_waiting);
        assert_eq!(
            machine.findings().iter().any(|finding| finding.check == "clock-skewed"),
            is_waiting
        );
    }
}

#[test]
fn a_flooding_topic_pays_for_its_space_and_protected_topics_never_do() {
    let mut machine = start(&["flood", "quiet", "exempt", "young", "compacted"]);
    for topic in ["quiet", "exempt", "young", "compacted"] {
        assert_eq!(write(&mut machine, topic, 2), None);
    }
    configure(&mut machine, TOPIC, "exempt", "millrace.retention.min.ms", "-1");
    configure(&mut machine, TOPIC, "young", "millrace.retention.min.ms", "3600000");
    configure(&mut machine, TOPIC, "compacted", "min.cleanable.dirty.ratio", "1");
    configure(&mut machine, TOPIC, "compacted", "cleanup.policy", "compact,delete");
    configure(&mut machine, BROKER, "", "millrace.retention.disk.percent", "70");

    assert_eq!(write(&mut machine, "flood", 36), None);
    // The checkpoint still lists segments whose space has been freed.
    machine.kill();
    run_for(&mut machine, 15_000);
    assert!(!machine.world.disk().files().iter().any(|(path, _)| path.contains(".lost")));

    let percent = machine.world.disk().used_bytes() * 100 / DISK_BYTES;
    assert!((45..70).contains(&percent), "{percent}% are used");
    assert!(stored_bytes(&machine, "quiet") > 2 * MIB);

    configure(&mut machine, BROKER, "", "millrace.retention.disk.percent", "1");
    run_for(&mut machine, 15_000);
    let stored_mib = ["flood", "quiet", "exempt", "young", "compacted"]
        .map(|topic| stored_bytes(&machine, topic) / MIB);
    // The newest segment of each log stays, and the quiet logs have no other.
    assert_eq!(stored_mib, [0, 2, 2, 2, 2]);
}
