//! Runs a few cluster seeds under `cargo test`. Use `millrace-sim --cluster` or `--quorum` to run
//! more.

use millrace_sim::cluster::{Parameters, Plant, divergence, exhaustion, play};

const SEEDS: u64 = 60;
/// How many seeds a planted bug may survive. The rarest one shows in about one seed of 500.
const PLANT_SEEDS: u64 = 4_000;

/// Runs the first seeds of a mode. `flag` selects that mode on the command line.
fn assert_clean(terms: fn(u64, Plant) -> Parameters, flag: &str) {
    let mut acked_count = 0;
    for seed in 0..SEEDS {
        let outcome = play(terms(seed, Plant::None), None);
        let replay =
            format!("cargo run -p millrace-sim --profile sim -- --seeds 1 --start {seed} {flag}");
        assert_eq!(outcome.violation, None, "{replay}");
        acked_count += outcome.acked_count;
    }

    assert!(acked_count > 25 * SEEDS, "{acked_count} records in all: nothing was at stake");
}

#[test]
fn brokers_whose_machines_die_lose_nothing_and_recover() {
    assert_clean(Parameters::of_brokers, "--cluster");
}

#[test]
fn nodes_that_elect_their_controller_lose_nothing_and_recover() {
    assert_clean(Parameters::of_quorum, "--quorum");
}

/// Runs a seed that must pass, and returns how many lines of its trace contain `text`.
fn count_in_trace(terms: Parameters, text: &str) -> usize {
    let mut count = 0;
    let outcome = play(terms, Some(&mut |line: &str| count += usize::from(line.contains(text))));

    assert_eq!(outcome.violation, None);
    count
}

/// A former leader has unreplicated records, and its successor restarts after a crash.
#[test]
fn follower_that_sets_its_log_aside_after_a_possible_loss_recovers() {
    assert_eq!(divergence::successor_has_committed(0), Ok(()));
}

/// The successor has committed older records at the same offsets, and a crash resets its high watermark.
#[test]
fn deposed_leader_does_not_replace_committed_records_with_its_own() {
    assert_eq!(divergence::successor_has_older_records(0), Ok(()));
}

/// The leader that committed other records has died, and its successor's high watermark is below them.
#[test]
fn possibly_committed_records_do_not_replace_those_that_a_new_leader_has_inherited() {
    assert_eq!(divergence::successor_has_inherited(0), Ok(()));
}

#[test]
fn stalled_controller_that_succeeds_itself_resigns_again() {
    let terms = Parameters::of_quorum(1_799_120_474_170_272, Plant::None);
    assert_eq!(count_in_trace(terms, "resigning as the quorum's leader"), 2);
}

#[test]
fn sick_node_gives_up_its_work_and_returns() {
    for seed in 0..12 {
        let terms = Parameters::of_quorum(seed, Plant::None).with_sick_node();
        assert_eq!(play(terms, None).violation, None);
    }
}

#[test]
fn exhausted_descriptors_stop_neither_writes_nor_a_restarted_node() {
    for seed in 0..4 {
        assert_eq!(exhaustion::play(seed, Plant::None), Ok(()), "seed {seed}");
    }
}

#[test]
fn unnoticed_disk_stall_is_found() {
    let mut terms =
        (0..50).map(|seed| Parameters::of_brokers(seed, Plant::CachedProbe).with_sick_node());
    let violation = terms.find_map(|terms| play(terms, None).violation);
    assert!(
        violation.as_ref().is_some_and(|violation| violation.contains("still in an ISR")),
        "{violation:?}"
    );
}

#[test]
fn uncounted_files_and_nodes_that_wait_behind_clients_are_found() {
    let violation = |plant| exhaustion::play(0, plant).expect_err("the bug is found");
    assert!(violation(Plant::UncountedFiles).contains("files are open"));
    assert!(violation(Plant::AnonymousNodes).contains("does not rejoin"));
}

#[test]
fn a_share_group_delivers_each_record_until_it_is_acknowledged() {
    let mut confirmed = 0;
    for seed in 0..SEEDS {
        let outcome = play(Parameters::of_share_group(seed), None);
        assert_eq!(outcome.violation, None, "millrace-sim --share --seeds 1 --start {seed}");
        confirmed += outcome.read_count;
    }

    assert!(confirmed > 20 * SEEDS, "only {confirmed} acknowledgements were confirmed");
}

#[test]
fn a_mirror_has_the_sources_batches_and_offsets_after_its_promotion() {
    const SEEDS: u64 = 24;
    let mut records = 0;
    // The last three have a response that ends within a base offset, and coordinators that move.
    for seed in (0..SEEDS).chain([42_000_706, 42_000_844, 42_002_099]) {
        let outcome = millrace_sim::cluster::mirror::play(seed, None);
        assert_eq!(outcome.violation, None, "millrace-sim --mirror --seeds 1 --start {seed}");
        records += outcome.acked_count;
    }

    assert!(records > 10 * SEEDS, "the sources had only {records} records");
}

/// A forced promotion finds an empty leader, and a replica with a record of the same producer id returns.
#[test]
fn new_producer_is_not_taken_for_one_of_the_source_after_a_forced_promotion() {
    assert_eq!(millrace_sim::cluster::mirror::play(1_799_145_782_328_893, None).violation, None);
}

/// The leadership moves away and back while the follower's fetch session continues.
#[test]
fn a_follower_learns_the_high_watermark_again_in_a_new_epoch() {
    assert_eq!(millrace_sim::cluster::mirror::play(1_799_097_107_416_697, None).violation, None);
}

/// The new leader's disk is full while it writes the previous leader's last batches.
#[test]
fn a_new_leader_that_loses_its_end_gets_its_followers_back() {
    assert_eq!(
        play(Parameters::of_brokers(150_870_985_358_607, Plant::None), None).violation,
        None
    );
}

/// The restored node was the leader, so it records its epoch at the end of its shorter log.
#[test]
fn a_restored_leader_that_follows_has_the_epochs_of_its_records() {
    for seed in [2_001_720, 2_003_063] {
        assert_eq!(play(Parameters::of_quorum(seed, Plant::None), None).violation, None);
    }
}

/// The stale leader commits other records while the controller elects the follower.
#[test]
fn a_follower_that_has_asked_to_lead_keeps_its_log_for_the_election() {
    assert_eq!(play(Parameters::of_quorum(484, Plant::None), None).violation, None);
}

/// The replaced leader has appended a record, and the high watermark of its successor is outdated.
#[test]
fn a_replaced_leader_does_not_take_the_partition_back_for_its_uncommitted_records() {
    assert_eq!(play(Parameters::of_quorum(521, Plant::None), None).violation, None);
}

/// A reassignment adds an empty replica, which would let the restored node commit over the acknowledged records.
#[test]
fn a_restored_last_isr_member_does_not_lead_without_eligible_leader_replicas() {
    for seed in [198, 4761, 6178, 6310] {
        assert_eq!(play(Parameters::of_quorum(seed, Plant::None), None).violation, None);
    }
}

#[test]
fn a_topic_that_is_created_before_a_wiped_node_registers_gets_all_replicas() {
    assert_eq!(play(Parameters::of_brokers(2_004_123, Plant::None), None).violation, None);
}

#[test]
fn a_follower_whose_disk_was_full_keeps_its_records_above_the_high_watermark() {
    assert_eq!(play(Parameters::of_brokers(42_001_693, Plant::None), None).violation, None);
}

#[test]
fn an_unclean_election_replaces_a_wiped_last_isr_member() {
    assert_eq!(play(Parameters::of_brokers(42_002_635, Plant::None), None).violation, None);
}

#[test]
fn a_deferred_election_completes_after_eligible_leader_replicas_are_enabled() {
    assert_eq!(play(Parameters::of_share_group(42_000_422), None).violation, None);
}

#[test]
fn the_same_seed_gives_the_same_cluster_twice() {
    for terms in [Parameters::of_brokers, Parameters::of_quorum] {
        let trace = || play(terms(3, Plant::None), None).trace;
        assert_eq!(trace(), trace());
    }
}

/// Asserts that a seed finds a violation that contains one of the `words`.
fn assert_found(plant: Plant, words: &[&str]) {
    let mut others = Vec::new();
    for seed in 0..PLANT_SEEDS {
        match play(Parameters::of_brokers(seed, plant), None).violation {
            None => {}
            Some(violation) if words.iter().any(|word| violation.contains(word)) => {
                return println!("{plant:?}: seed {seed}");
            }
            Some(other) => others.push(other),
        }
    }
    panic!("{plant:?} was not found within {PLANT_SEEDS} seeds, but {others:?}");
}

#[test]
fn an_acknowledgement_before_replication_is_found() {
    assert_found(Plant::HastyAck, &["OutOfOrderSequenceNumber", "is due", "not whole"]);
}

#[test]
fn planted_bugs_under_overload_are_found() {
    for (plant, words) in [
        (Plant::PausedPeers, "load alone changed epochs"),
        (Plant::UncountedFrames, "exceeds its memory bound"),
    ] {
        let all_terms = (0..PLANT_SEEDS).map(|seed| Parameters::of_quorum(seed, plant));
        let mut violations = all_terms
            .filter(Parameters::has_overload)
            .filter_map(|terms| play(terms, None).violation);
        assert!(violations.any(|violation| violation.contains(words)), "{plant:?} was not found");
    }
}

#[test]
fn a_voter_that_runs_alone_is_found() {
    // These seeds have their voters formatted into the directories, which the bug requires.
    let mut violations = (5..200).step_by(16).filter_map(|seed| {
        play(Parameters::of_quorum(seed, Plant::ForgottenVoters), None).violation
    });
    assert!(violations.any(|violation| violation.contains("runs alone")));
}

#[test]
fn undetected_log_divergence_is_found() {
    assert_found(Plant::ForgottenEpoch, &["differ", "is due", "OutOfOrderSequenceNumber"]);
}

#[test]
fn a_smaller_isr_that_only_the_leader_knows_is_found() {
    assert_found(Plant::HastyShrink, &["is in sync with"]);
}

#[test]
fn an_isr_expansion_with_a_stale_broker_epoch_is_found() {
    assert_found(Plant::AnyBrokerEpoch, &["is in sync with"]);
}

#[test]
fn cluster_with_three_racks_survives_the_loss_of_one() {
    // In seed 14 a node rebuilds a disk, and in seed 18 observers request votes during the outage.
    for seed in [1, 14, 18] {
        let outcome = millrace_sim::cluster::balance::zones::play(seed, None);
        assert_eq!(outcome.violation, None, "millrace-sim --zones --seeds 1 --start {seed}");
    }
}

#[test]
fn grown_cluster_is_balanced_although_its_topics_were_filled_recently() {
    let outcome = millrace_sim::cluster::balance::play(1_799_428_036_255_786, None);
    assert_eq!(outcome.violation, None);
}
