//! Interrupts each change of a compressed segment at every turn, and finds the planted bugs.

use std::path::{Path, PathBuf};

use millrace_engine::BatchIter;
use millrace_engine::partition_metadata::{COMPRESSED_VERSION, META_PROPERTIES_FILE};
use millrace_net::Request;
use millrace_requests as requests;
use millrace_sim::cluster::gaps::restores::{self, Cause, Interruption};
use millrace_sim::cluster::{self, Parameters};
use millrace_sim::compression::{self, CODEC, Counts, LAG_MS, compressed_name};
use millrace_sim::link::Link;
use millrace_sim::machine::Machine;
use millrace_sim::moves::{self, LOG_DIRS};
use millrace_sim::outcome::Outcome;
use millrace_sim::plan::{MS, Plan, Plant};
use millrace_sim::run::{run, run_seed};
use millrace_world::{FailingOp, Faults, Next};

use crate::single_broker::{call, create_topic_with, produce_request, run_for};

const TOPIC: &str = "lines";
/// These fill two segments and start a third.
const RECORDS: i64 = 7;

type Fault = fn(&mut Machine);

/// The faults that may hit at any turn. Each leaves a machine that works.
const FAULTS: [(&str, Fault); 7] = [
    ("kill", Machine::kill),
    ("power loss", Machine::lose_power),
    ("stop", |machine| {
        machine.stop();
        step_until(machine, Machine::has_finished);
        machine.restart();
    }),
    ("full disk", |machine| suffer(machine, Faults { disk_bytes_max: 0, ..Faults::none() })),
    ("no descriptors", |machine| {
        suffer(machine, Faults { open_exhausted: 1_000, ..Faults::none() });
    }),
    ("failed fsync", |machine| fail_once(machine, FailingOp::Sync)),
    ("failed rename", |machine| fail_once(machine, FailingOp::Name)),
];

fn suffer(machine: &mut Machine, faults: Faults) {
    machine.world.set_faults(faults);
    run_for(machine, 100);
    machine.world.set_faults(Faults::none());
}

fn fail_once(machine: &mut Machine, operation: FailingOp) {
    machine.world.fail_once(operation, directory(machine));
    run_for(machine, 100);
    machine.world.repair();
    machine.lose_power();
}

#[track_caller]
fn step_until(machine: &mut Machine, is_reached: impl Fn(&Machine) -> bool) {
    let deadline = machine.world.time() + 120_000 * MS;
    while !is_reached(machine) {
        if let Next::Shard(shard) = machine.advance(deadline) {
            machine.step(shard);
        }
        assert_eq!(machine.failure().or(machine.violation()), None);
        assert!(machine.world.time() < deadline, "{:?}", file_names(machine));
    }
}

fn send<R: Request>(machine: &mut Machine, request: &R) {
    Link::connect(&mut machine.world).send(&mut machine.world, request, 1);
}

fn directory(machine: &Machine) -> PathBuf {
    moves::directory(machine.world.disk(), &format!("{TOPIC}-0"))
}

fn file_names(machine: &Machine) -> Vec<String> {
    let entries = machine.world.disk().list(directory(machine)).unwrap_or_default();
    entries.into_iter().map(|entry| entry.name).collect()
}

fn has_file(machine: &Machine, suffix: &str) -> bool {
    file_names(machine).iter().any(|name| name.ends_with(suffix))
}

fn is_compressed(machine: &Machine) -> bool {
    let files = compression::segment_files(machine.world.disk(), &directory(machine));
    files.values().filter_map(|path| compressed_name(path)).count() == 2
        && !has_file(machine, ".cleaned.tmp")
}

fn is_compacted(machine: &Machine) -> bool {
    let bytes = compression::log_bytes(machine.world.disk(), &directory(machine));
    BatchIter::new(&bytes).count() == 3 && !has_file(machine, ".swap")
}

/// Creates the topic, writes two keys in turn, switches compression on, and returns the log.
fn fill(machine: &mut Machine, filler: u8) -> Vec<u8> {
    let settings =
        [("flush.messages", "1"), ("internal.segment.bytes", "1000"), ("retention.ms", "-1")];
    create_topic_with(machine, TOPIC, 1, &settings);
    // A recreated topic refuses writes until the old directory is gone.
    run_for(machine, 500);

    for offset in 0..RECORDS {
        let request = produce_request(
            TOPIC,
            0,
            requests::single_record(1, Some(&(offset % 2).to_be_bytes()), Some(&[filler; 200])),
        );
        assert_eq!(call(machine, &request, 9).responses[0].partition_responses[0].error_code, 0);
    }

    let log = read(machine);
    call(machine, &requests::alter_topic(TOPIC, &[(CODEC, "zstd"), (LAG_MS, "0")]), 1);
    log
}

/// Returns the bytes that a consumer gets.
fn read(machine: &mut Machine) -> Vec<u8> {
    step_until(machine, |machine| machine.is_serving() && machine.open_logs() > 0);

    let mut log = Vec::new();
    let mut fetch_offset = 0;
    while fetch_offset < RECORDS {
        let mut response = call(machine, &requests::fetch(TOPIC, 0, fetch_offset, 1 << 20), 12);
        let data = response.responses.remove(0).partitions.remove(0);
        assert_eq!(data.error_code, 0);

        let records = data.records.unwrap_or_default();
        let last = BatchIter::new(&records).last().expect("the log has more records");
        fetch_offset = last.header.next_offset().0;
        log.extend_from_slice(&records);
    }
    log
}

/// Calls `check` with the original log after each turn between `begin` and `has_ended`, on a new
/// machine each time.
fn at_every_turn(
    begin: fn(&mut Machine),
    has_ended: fn(&Machine) -> bool,
    check: impl Fn(&mut Machine, &[u8]),
) {
    for turns in 0.. {
        let plan = Plan {
            faults: Faults::none(),
            shards: 1,
            seed: turns,
            wal_bytes: 0,
            ..Plan::of_power_losses(0)
        };
        let mut machine = Machine::new(&plan);
        millrace_sim::setup::mount_second_disk(machine.world.disk_mut());
        machine.set_log_dirs(&LOG_DIRS);
        machine.kill();
        call(&mut machine, &moves::request(LOG_DIRS[0], [(TOPIC, 0)]), 2);
        let log = fill(&mut machine, 1);

        begin(&mut machine);
        let last_turn = machine.turns + turns;
        step_until(&mut machine, |machine| machine.turns >= last_turn);
        let is_last = has_ended(&machine);
        println!("turn {turns}");
        check(&mut machine, &log);

        if is_last {
            return assert!(turns > 5, "the change took only {turns} turns");
        }
    }
}

fn during_compression(check: impl Fn(&mut Machine, &[u8])) {
    at_every_turn(
        |machine| step_until(machine, |machine| has_file(machine, ".cleaned.tmp")),
        |machine| machine.total(|counters| counters.segment_compressions.get()) > 0,
        check,
    );
}

fn start_compaction(machine: &mut Machine) {
    let settings = [("cleanup.policy", "compact"), ("internal.segment.bytes", "5000")];
    send(machine, &requests::alter_topic(TOPIC, &settings));
}

/// Expects the last two records of the closed segments and the one of the active segment.
fn assert_compacted(machine: &mut Machine, log: &[u8]) {
    step_until(machine, is_compacted);
    assert_eq!(read(machine), log[log.len() / 7 * 4..]);
    assert!(!machine.compression.has_begun_restore);
}

#[test]
fn compression_survives_a_fault_at_every_turn() {
    for (name, fault) in FAULTS {
        println!("{name}");
        during_compression(|machine, log| {
            fault(machine);
            assert_eq!(read(machine), log);
            step_until(machine, is_compressed);
            machine.lose_power();
            assert_eq!(read(machine), log);
        });
    }
}

#[test]
fn recreated_topic_gets_no_compressed_segment_of_its_predecessor() {
    during_compression(|machine, _| {
        let request = requests::delete_topic(TOPIC, 10_000);
        assert_eq!(call(machine, &request, 5).responses[0].error_code, 0);

        let log = fill(machine, 2);
        step_until(machine, is_compressed);
        machine.lose_power();
        assert_eq!(read(machine), log);
    });
}

#[test]
fn move_marks_its_destination_before_compressed_segments_arrive() {
    during_compression(|machine, log| {
        send(machine, &moves::request(LOG_DIRS[1], [(TOPIC, 0)]));
        step_until(machine, |machine| directory(machine).starts_with(LOG_DIRS[1]));
        let properties =
            machine.world.disk().content(Path::new(LOG_DIRS[1]).join(META_PROPERTIES_FILE));
        let is_marked = String::from_utf8_lossy(properties.unwrap()).contains(COMPRESSED_VERSION);
        assert!(is_marked || !has_file(machine, ".zstd.log"));

        step_until(machine, is_compressed);
        assert_eq!(read(machine), log);
    });
}

#[test]
fn cleanup_policy_may_change_at_every_turn_of_a_compression() {
    during_compression(|machine, log| {
        start_compaction(machine);
        assert_compacted(machine, log);
    });
}

#[test]
fn compaction_of_compressed_segments_survives_a_fault_at_every_turn() {
    let begin = |machine: &mut Machine| {
        step_until(machine, is_compressed);
        start_compaction(machine);
        step_until(machine, |machine| has_file(machine, ".log.swap"));
    };
    for (name, fault) in FAULTS {
        println!("{name}");
        at_every_turn(begin, is_compacted, |machine, log| {
            fault(machine);
            assert_compacted(machine, log);
            assert!(!has_file(machine, ".zstd.log"));
        });
    }
}

#[test]
fn panic_of_a_decoding_worker_leaves_the_log_online() {
    during_compression(|machine, log| {
        step_until(machine, is_compressed);
        machine.world.set_faults(Faults { worker_panic: 50, ..Faults::none() });
        machine.lose_power();
        assert_eq!(read(machine), log);
    });
}

fn interrupt_restores(cause: Cause) -> Counts {
    use Interruption::{FullDisk, Kill, NoDescriptors, PowerLoss, Stop};

    let mut counts = Counts::default();
    // Only a crash depends on the exact turn. The others last until an operation meets them.
    for (interruption, stride) in
        [(Kill, 1), (PowerLoss, 1), (Stop, 5), (FullDisk, 5), (NoDescriptors, 5)]
    {
        for turns in (0..u64::MAX).step_by(stride) {
            let (outcome, had_ended) = restores::play(cause, interruption, turns, None);
            if let Some(violation) = outcome.violation {
                restores::play(cause, interruption, turns, Some(&mut crate::gaps::print_log_line));
                panic!("{interruption:?} after {turns} turns: {violation}");
            }

            assert!(turns < 100, "the restore does not end");
            counts += outcome.compression;
            if had_ended {
                break;
            }
        }
    }
    counts
}

#[test]
fn truncation_into_a_compressed_segment_survives_faults() {
    assert!(interrupt_restores(Cause::Truncation).truncated > 10);
}

#[test]
fn truncation_at_the_base_of_a_compressed_segment_survives_faults() {
    assert!(interrupt_restores(Cause::TruncationAtBase).truncated > 10);
}

#[test]
fn repair_of_a_compressed_segment_survives_faults() {
    assert!(interrupt_restores(Cause::Repair).restored > 10);
}

#[test]
fn regular_seeds_compress_read_and_move_segments() {
    let assert_reached = |mode: &str, play: fn(u64) -> Outcome, count: fn(Counts) -> u64| {
        let mut outcomes = compression::seeds().take(30).map(play);
        assert!(outcomes.any(|outcome| count(outcome.compression) > 0), "{mode}");
    };
    let reads = |counts: Counts| counts.read;

    assert_reached("broker", run_seed, |counts| counts.corrupted);
    assert_reached("moves", |seed| moves::play(seed, None), |counts| counts.moved);
    assert_reached("power", |seed| run(Plan::of_power_losses(seed)), reads);
    assert_reached("transactions", |seed| run(Plan::of_transactions(seed)), reads);
    assert_reached("share", |seed| cluster::play(Parameters::of_share_group(seed), None), reads);
    assert_reached("tier", |seed| cluster::tier::play(seed, None), reads);
    assert_reached("mirror", |seed| cluster::mirror::play(seed, None), reads);
}

#[test]
fn planted_bugs_in_the_replacement_of_a_segment_are_found() {
    for (plant, symptom) in [
        (Plant::UnsyncedBlocks, "is not synced"),
        (Plant::UnsyncedReplacement, "has no durable name"),
        (Plant::UnverifiedBlocks, "has other batches"),
    ] {
        let plans = compression::seeds().take(20).map(Plan::of_power_losses);
        let mut violations = plans.filter_map(|plan| run(Plan { plant, ..plan }).violation);
        assert!(violations.any(|violation| violation.contains(symptom)), "{plant:?}");
    }
}
