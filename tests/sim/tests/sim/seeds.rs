//! Runs enough seeds under `cargo test` to catch frequent failures. Use `millrace-sim` to run more.

use millrace_sim::log_run;
use millrace_sim::plan::{Plan, Plant};
use millrace_sim::run::{run, run_seed};

/// The number of seeds of the whole broker.
const SEEDS: u64 = 60;
/// The number of seeds of a single log.
const LOG_SEEDS: u64 = 300;
/// Seeds that once found a bug in a log. Most run differently now, because the simulator has changed.
const LOG_SEEDS_FIXED: &[u64] = &[
    708,
    1198,
    1428,
    1916,
    2111,
    2196,
    2874,
    4525,
    4977,
    5534,
    6090,
    8290,
    8958,
    9426,
    9745,
    146_858_915_506_412,
];
/// In this seed, compaction removed the marker that had fenced a producer.
const TRANSACTION_SEED_FIXED: u64 = 35_859;
/// Seeds that once found a bug in the whole broker.
const SEEDS_FIXED: &[u64] = &[
    50,
    1100,
    1251,
    310_000_000_000_718,
    300_000_000_001_918,
    300_000_000_002_216,
    300_000_000_002_430,
    310_000_000_002_178,
    330_000_000_001_343,
    259_070_709_624_946,
    160_634_784_243_501,
    177_743_304_112_262,
    87_313_500_090_111,
    1_799_410_813_826_012,
    1_799_422_350_627_779,
];

#[test]
fn seeds_of_the_whole_broker_find_nothing() {
    let mut acked_count = 0;
    let mut compacted_count = 0;
    let mut commit_count = 0;
    let mut fenced_count = 0;
    let mut offsets_removed = 0;
    let mut transaction_count = 0;
    let mut forgotten_count = 0;
    let mut states_compared = 0;
    let mut snapshots_compared = 0;

    for seed in (0..SEEDS).chain(SEEDS_FIXED.iter().copied()) {
        let outcome = run_seed(seed);
        let replay = format!("cargo run -p millrace-sim --profile sim -- --seeds 1 --start {seed}");
        assert_eq!(outcome.violation, None, "{replay}");
        acked_count += outcome.acked_count;
        compacted_count += outcome.compacted_count;
        commit_count += outcome.commit_count;
        transaction_count += outcome.transaction_count;
        fenced_count += outcome.fenced_count;
        offsets_removed += outcome.offsets_removed;
        forgotten_count += outcome.forgotten_count;
        states_compared += outcome.states_compared;
        snapshots_compared += outcome.snapshots_compared;
    }

    assert!(acked_count > 10_000, "{acked_count} records in all: nothing was at stake");
    assert!(compacted_count > 1_000, "{compacted_count} records in all were compacted away");
    assert!(commit_count > 1_000, "{commit_count} commits in all: nothing was at stake");
    assert!(transaction_count > 500, "{transaction_count} transactions in all were committed");
    assert!(fenced_count > 5, "{fenced_count} commits in all came from before a rebalance");
    assert!(forgotten_count > 100, "groups forgot {forgotten_count} offsets in all");
    assert!(states_compared > 100, "{states_compared} coordinators were compared with their logs");
    assert!(snapshots_compared > 20, "{snapshots_compared} of them had loaded a snapshot");
    assert!(offsets_removed > 1_000, "compaction removed {offsets_removed} records of offsets");
}

#[test]
fn the_same_seed_gives_the_same_trace_twice() {
    for seed in 0..4 {
        assert_eq!(run_seed(seed), run_seed(seed), "seed {seed}");
    }
    assert_ne!(run_seed(0).trace, run_seed(1).trace);
}

#[test]
fn seeds_of_a_log_alone_find_nothing() {
    for seed in (0..LOG_SEEDS).chain(LOG_SEEDS_FIXED.iter().copied()) {
        let outcome = log_run::run_seed(seed, Plant::None, None);
        let replay =
            format!("cargo run -p millrace-sim --profile sim -- --log --seeds 1 --start {seed}");
        assert_eq!(outcome.violation, None, "{replay}");
    }
}

/// How many seeds a planted bug may survive.
const PLANT_SEEDS: u64 = 200;
/// These seeds are tried first, because they last found the rarest bugs. An outdated one costs only time.
const LIKELY_SEEDS: [(Plant, u64); 8] = [
    (Plant::HastyExpiry, 161),
    (Plant::HastyTombstones, 86),
    (Plant::LooseOffset, 20),
    (Plant::NewerSnapshot, 12),
    (Plant::OldGeneration, 56),
    (Plant::TornTransaction, 20),
    (Plant::TurnedMarker, 20),
    (Plant::ZombieWrite, 20),
];

fn assert_found(plant: Plant) {
    assert_found_as(plant, &[]);
}

/// Asserts that a seed finds a violation that contains one of the `words`. Without words, any
/// violation counts, and so does a failed assertion in the broker.
fn assert_found_as(plant: Plant, words: &[&str]) {
    let likely = LIKELY_SEEDS.iter().filter(|(other, _)| *other == plant).map(|(_, seed)| *seed);
    let mut others = Vec::new();
    for seed in likely.chain(0..PLANT_SEEDS) {
        let result = std::panic::catch_unwind(|| run(Plan { plant, ..Plan::of_seed(seed) }));
        let result = result.map(|outcome| outcome.violation);
        match result {
            Ok(None) => {}
            Err(_) | Ok(Some(_)) if words.is_empty() => return print_seed(plant, seed),
            Ok(Some(violation)) if words.iter().any(|word| violation.contains(word)) => {
                return print_seed(plant, seed);
            }
            other => others.push(other),
        }
    }
    panic!("{plant:?} was not found within {PLANT_SEEDS} seeds, but {others:?}");
}

/// Prints the seed, which shows with `--nocapture` how close it is to [`PLANT_SEEDS`].
fn print_seed(plant: Plant, seed: u64) {
    println!("{plant:?}: seed {seed}");
}

#[test]
fn an_acknowledgement_before_the_write_is_found() {
    assert_found(Plant::AckBeforeWrite);
}

#[test]
fn a_sync_that_does_nothing_is_found() {
    assert_found(Plant::LazySync);
}

#[test]
fn a_corrupt_byte_in_acknowledged_records_is_found() {
    assert_found(Plant::CorruptedByte);
}

#[test]
fn a_recovery_that_truncates_too_much_is_found() {
    assert_found(Plant::ShortRecovery);
}

#[test]
fn a_skipped_crc_check_is_found_by_the_producer() {
    assert_found(Plant::SkippedCrc);
}

#[test]
fn a_skipped_crc_check_is_found_by_a_consumer() {
    assert_found(Plant::SkippedCrcUnminded);
}

#[test]
fn an_accepted_commit_of_an_old_generation_is_found() {
    assert_found_as(Plant::OldGeneration, &["was taken after", "is seen;"]);
}

#[test]
fn a_stale_assignment_after_a_protocol_change_is_found() {
    assert_found_as(Plant::StaleShare, &["is told to"]);
}

#[test]
fn a_deletion_of_offsets_that_is_not_in_the_log_is_found() {
    assert_found_as(Plant::LostDeletion, &["is seen after newer", "the log tells"]);
}

#[test]
fn an_offset_that_expires_before_its_time_is_found() {
    assert_found_as(Plant::HastyExpiry, &["is due"]);
}

#[test]
fn a_snapshot_that_is_newer_than_its_log_is_found() {
    assert_found_as(Plant::NewerSnapshot, &["the log tells"]);
}

#[test]
fn a_commit_acknowledged_before_its_write_is_found() {
    assert_found_as(Plant::EarlyCommit, &["may be", "is due", "the log tells"]);
}

#[test]
fn a_tombstone_that_is_removed_too_early_is_found() {
    assert_found_as(Plant::HastyTombstones, &["is lost"]);
}

#[test]
fn a_live_key_that_compaction_drops_is_found() {
    assert_found_as(Plant::DroppedBatch, &["is lost"]);
}

#[test]
fn a_transaction_that_is_seen_in_part_is_found() {
    assert_found_as(
        Plant::TornTransaction,
        &["of 2 records", "of 3 records", "times in partition"],
    );
}

#[test]
fn an_accepted_write_of_a_fenced_producer_is_found() {
    assert_found_as(Plant::ZombieWrite, &["Aborted: "]);
}

#[test]
fn a_visible_offset_of_an_aborted_transaction_is_found() {
    assert_found_as(Plant::LooseOffset, &["the group's offset is"]);
}

#[test]
fn an_inverted_transaction_marker_is_found() {
    assert_found_as(Plant::TurnedMarker, &["the log tells", "which there never was"]);
}

#[test]
fn power_losses_find_nothing_but_the_bugs_that_are_planted_in_write_ahead_logs() {
    let play = |plant, seed| run(Plan { plant, ..Plan::of_power_losses(seed) }).violation;
    for seed in 0..SEEDS {
        let replay = "cargo run -p millrace-sim --profile sim -- --power --seeds 1 --start";
        assert_eq!(play(Plant::None, seed), None, "{replay} {seed}");
    }

    for plant in [Plant::AckBeforeWalSync, Plant::HastyHead, Plant::TornGroup] {
        let seed = (0..SEEDS).find(|seed| play(plant, *seed).is_some());
        print_seed(plant, seed.unwrap_or_else(|| panic!("{plant:?} was not found")));
    }
}

#[test]
fn short_runs_with_transactions_find_nothing() {
    let mut committed = 0;
    for seed in (0..PLANT_SEEDS).chain([TRANSACTION_SEED_FIXED]) {
        let outcome = run(Plan::of_transactions(seed));
        let replay = "cargo run -p millrace-sim --profile sim -- --transactions --seeds 1 --start";
        assert_eq!(outcome.violation, None, "{replay} {seed}");
        committed += outcome.transaction_count;
    }

    assert!(committed > 1_000, "{committed} transactions in all were committed");
}

#[test]
fn new_seeds_draw_many_shards_and_fixed_seeds_do_not() {
    let drawn: Vec<_> = (0..200).map(|seed| Plan::of_seed(seed).shards).collect();
    assert!(drawn.contains(&8) && drawn.contains(&64));

    assert!(SEEDS_FIXED.iter().all(|seed| Plan::of_seed(*seed).shards <= 3));
    assert!(Plan::of_transactions(TRANSACTION_SEED_FIXED).shards <= 3);
}

/// The fsync of a new segment's first batch fails under a sync contract, and leaves the file empty.
#[test]
fn a_segment_that_a_failed_fsync_has_emptied_leaves_no_gap() {
    assert_eq!(run(Plan::of_power_losses(88_051_475)).violation, None);
}
