//! Boundary values in requests, in the responses of a mirror's source, and in a store's objects.

use millrace_net::ApiKey;
use millrace_sim::cluster::boundaries::{Coverage, play};
use millrace_sim::cluster::{Plant, mirror, tier};

#[test]
fn no_request_ends_a_node_or_prevents_its_restart() {
    let mut coverage = Coverage::new();
    for seed in 0..4 {
        let (outcome, covered) = play(seed, Plant::None, None);
        assert_eq!(outcome.violation, None, "millrace-sim --boundaries --seeds 1 --start {seed}");
        for (key, has_succeeded) in covered {
            *coverage.entry(key).or_default() |= has_succeeded;
        }
    }

    let served = millrace_shard::HANDLED.iter();
    let missing: Vec<&ApiKey> = served.filter(|key| !coverage.contains_key(key)).collect();
    assert!(missing.is_empty(), "scripts.txt lacks {missing:?}");

    // A script whose requests all fail would test only the first check of each handler.
    coverage.retain(|_, has_succeeded| !*has_succeeded);
    assert!(coverage.len() <= 10, "no request of {:?} succeeded", coverage.keys());
}

#[test]
fn a_member_id_that_exceeds_the_string_limit_is_found() {
    // Even seeds have a single node, and so run faster.
    let violation =
        (0..40).step_by(2).find_map(|seed| play(seed, Plant::LongMemberId, None).0.violation);
    let violation = violation.expect("a seed finds it");
    assert!(violation.contains("cannot decode the response to JoinGroup"), "{violation}");
}

#[test]
fn no_response_of_a_mirrors_source_ends_a_node() {
    let mut changed_count = 0;
    for seed in 0..12 {
        let outcome = mirror::boundaries::play(seed, None);
        assert_eq!(outcome.violation, None, "millrace-sim --bad-source --seeds 1 --start {seed}");
        changed_count += outcome.read_count;
    }
    assert!(changed_count > 300, "only {changed_count} responses were changed");
}

#[test]
fn no_object_in_the_store_ends_a_node() {
    for seed in 0..12 {
        let outcome = tier::boundaries::play(seed, None);
        assert_eq!(outcome.violation, None, "millrace-sim --bad-store --seeds 1 --start {seed}");
    }
}
