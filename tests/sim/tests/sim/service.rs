//! Runs a few seeds of `millrace-sim --service`, and its planted bugs.

use millrace_sim::cluster::Plant;
use millrace_sim::cluster::service::{Fault, Part, Transfer, play};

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
