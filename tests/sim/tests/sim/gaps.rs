//! Replicas that lack records are repaired, and consumers never skip any. `GAPS_SEEDS` sets the
//! number of seeds for each fault.

use millrace_sim::cluster::Plant;
use millrace_sim::cluster::gaps::{Fault, play};

#[test]
fn incomplete_replicas_are_repaired_and_serve_no_gap() {
    let seeds = std::env::var("GAPS_SEEDS").map_or(8, |count| count.parse().expect("a number"));
    for seed in 0..seeds {
        for fault in Fault::ALL {
            assert_eq!(play(seed, fault, Plant::None), Ok(()), "{fault:?}, seed {seed}");
        }
    }
}

#[test]
fn a_skipped_segment_and_a_missed_tombstone_are_found() {
    for (fault, plant) in [
        (Fault::LostEverywhere, Plant::ForgottenSegments),
        (Fault::BehindCompaction, Plant::ForgottenAbsence),
    ] {
        let mut violations = (0..20).filter_map(|seed| play(seed, fault, plant).err());
        assert!(violations.any(|violation| violation.contains("instead of")), "{plant:?}");
    }
}
