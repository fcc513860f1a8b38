//! Runs a few seeds of `millrace-sim --disaster`, and its planted bugs.

use millrace_sim::cluster::Plant;
use millrace_sim::cluster::disaster::{Step, play};

const SEEDS: u64 = 50;
/// How many seeds a planted bug may survive.
const PLANT_SEEDS: u64 = 200;

#[test]
fn seeds_reach_every_step_and_lose_only_what_is_reported() {
    let runs = (0..SEEDS).map(|seed| play(seed, Plant::None, None));
    let (outcomes, coverages): (Vec<_>, Vec<_>) = runs.unzip();
    for (seed, outcome) in outcomes.iter().enumerate() {
        assert_eq!(outcome.violation, None, "millrace-sim --disaster --seeds 1 --start {seed}");
    }

    for step in Step::ALL {
        assert!(coverages.iter().any(|run| run.steps.contains(&step)), "no seed reaches {step:?}");
    }
    assert!(coverages.iter().any(|run| run.lost_records > 0));
    assert!(coverages.iter().any(|run| run.rehearsed_records > 0));
    assert!(outcomes.iter().any(|run| run.compacted_count > 0));
    assert!(outcomes.iter().any(|run| run.transaction_count > 0));
    assert!(outcomes.iter().any(|run| run.commit_count > 0));
    assert!(outcomes.iter().all(|run| run.read_count > 0));
}

#[test]
fn planted_bugs_in_the_operators_steps_are_found() {
    for (plant, symptom) in [
        (Plant::UnderstatedLoss, "without a report"),
        (Plant::HastyPromotion, "mirrored has lost"),
        (Plant::GroupAhead, "skips"),
        (Plant::ShareGroupAhead, "the share group gets"),
        (Plant::SweptBackup, "the bucket no longer has"),
    ] {
        let is_found = |seed| {
            play(seed, plant, None).0.violation.is_some_and(|violation| violation.contains(symptom))
        };
        let seed = (0..PLANT_SEEDS).find(|seed| is_found(*seed));
        let seed = seed.unwrap_or_else(|| panic!("{plant:?} is not found"));
        assert_eq!(play(seed, Plant::None, None).0.violation, None, "seed {seed} fails anyway");
    }
}

#[test]
fn share_coordinator_that_learns_late_of_a_loss_forgets_no_confirmed_record() {
    for seed in 0..8 {
        assert_eq!(millrace_sim::cluster::disaster::late_loss::play(seed), Ok(()), "seed {seed}");
    }
}

/// The segment is not yet in the tier, and the replica leads again at once.
#[test]
fn tiered_replica_that_loses_its_first_segment_in_a_crash_is_repaired() {
    assert_eq!(play(1_799_145_782_327_677, Plant::None, None).0.violation, None);
}

/// The segment was sealed just before a power loss, which took its offset index.
#[test]
fn compacted_replica_that_loses_a_recent_segment_in_a_crash_is_repaired() {
    assert_eq!(play(1_799_428_036_257_391, Plant::None, None).0.violation, None);
}
