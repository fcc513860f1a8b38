//! Runs a few seeds of `millrace-sim --service`, and its planted bugs.

use millrace_sim::cluster::Plant;
use millrace_sim::cluster::service::{Fault, Part, Transfer, play, slow_nodes};

/// How many seeds of its part a planted bug may survive.
const PLANT_SEEDS: usize = 20;

#[test]
fn service_returns_after_each_fault_and_each_transfer_stores_its_bytes() {
    for seed in 0..2 * Part::all().len() as u64 {
        let violation = play(seed, Plant::None, None).violation;
        assert_eq!(violation, None, "millrace-sim --service --seeds 1 --start {seed}");
    }
}

#[test]
fn planted_delays_and_wasted_transfers_are_found() {
    for (plant, part, symptom) in [
        (Plant::StaleDiskSpace, Part::Outage(Fault::FullDisk), "there is no service"),
        (Plant::FetchDeadline, Part::Copying(Transfer::Mirror), "received bytes are not stored"),
    ] {
        let mut seeds = (0..).filter(|seed| Part::of(*seed) == part).take(PLANT_SEEDS);
        let seed = seeds.find(|seed| {
            play(*seed, plant, None).violation.is_some_and(|violation| violation.contains(symptom))
        });

        let seed = seed.unwrap_or_else(|| panic!("{plant:?} is not found"));
        assert_eq!(play(seed, Plant::None, None).violation, None, "seed {seed} fails anyway");
    }
}

#[test]
fn slow_node_delays_no_other_and_a_healthy_one_keeps_its_work() {
    for seed in 0..slow_nodes::SEEDS_PER_ROUND {
        let violation = slow_nodes::play(seed, None).violation;
        assert_eq!(violation, None, "millrace-sim --slow --seeds 1 --start {seed}");
    }
}

#[test]
fn detection_of_slow_nodes_prolongs_no_outage_by_more_than_a_few_seconds() {
    for seed in 0..slow_nodes::comparison::SEEDS_PER_ROUND {
        let violation = slow_nodes::comparison::play(seed, None).violation;
        assert_eq!(violation, None, "millrace-sim --compare --seeds 1 --start {seed}");
    }
}

#[test]
fn planned_change_of_leader_loses_no_acknowledged_record() {
    for seed in 0..slow_nodes::handovers::SEEDS_PER_ROUND {
        let violation = slow_nodes::handovers::play(seed, None).violation;
        assert_eq!(violation, None, "millrace-sim --handovers --seeds 1 --start {seed}");
    }
}

#[test]
fn stuttering_node_delays_writes_if_the_detection_is_off_or_the_lag_limit_is_not_the_default() {
    for setting in [("millrace.slow.follower.ms", "0"), ("replica.lag.time.max.ms", "31000")] {
        let violation = slow_nodes::play_with(0, &[setting], None).violation;
        assert!(violation.is_some_and(|text| text.contains("a write still waits")), "{setting:?}");
    }
}

/// Its leader also waits for that follower in a partition with two replicas.
#[test]
fn node_with_a_stuttering_link_does_not_keep_a_healthy_follower_out() {
    assert_eq!(slow_nodes::play(1_000_001, None).violation, None);
}

/// One leader's usual round takes 15 ms, which explains a single pause of this length.
#[test]
fn stuttering_node_is_removed_on_a_slow_host() {
    assert_eq!(slow_nodes::play(1_799_105_426_508_690, None).violation, None);
}

#[test]
fn frozen_node_keeps_a_session_that_is_not_the_default() {
    let violation =
        slow_nodes::play_with(3, &[("broker.session.timeout.ms", "20000")], None).violation;
    assert!(
        violation.as_ref().is_some_and(|text| text.contains("is not fenced after")),
        "{violation:?}"
    );
}

#[test]
fn restated_default_timeouts_keep_the_detection_of_slow_nodes() {
    let defaults = [
        ("replica.lag.time.max.ms", "30000"),
        ("broker.session.timeout.ms", "9000"),
        ("controller.quorum.fetch.timeout.ms", "2000"),
    ];
    // A node stutters with the first seed, and freezes with the second.
    for seed in [0, 3] {
        assert_eq!(slow_nodes::play_with(seed, &defaults, None).violation, None, "{seed}");
    }
}
