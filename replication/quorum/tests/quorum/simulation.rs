//! Simulates quorums of three to five nodes, with a few more that join and leave.
//!
//! One seed determines everything: loss of unsynced writes, slow links, one-way and two-way network
//! partitions, clock skew and voter changes. The invariants in [`rules`] are checked after each
//! step.
//!
//! A normal test run uses only a few seeds. To run others, use `QUORUM_SEEDS=FIRST..END cargo test
//! -p millrace-quorum --test quorum simulation`. Set `QUORUM_TELL=1` to print the events.

#![allow(clippy::unwrap_used, reason = "a few nodes, and what fails here fails the test")]

mod disk;
mod faults;
mod node;
mod plant;
mod rules;
mod world;

use plant::Plant;
use world::{Outcome, World};

/// Seeds of every run of the tests.
const SEEDS: std::ops::Range<u64> = 0..150;
/// Each planted bug must be detected within this many seeds.
const PLANT_SEEDS: u64 = 400;

#[expect(clippy::disallowed_methods, reason = "the environment selects the seeds")]
fn environment_variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn seeds() -> std::ops::Range<u64> {
    let requested = environment_variable("QUORUM_SEEDS");
    let range = requested.as_deref().and_then(|text| text.split_once(".."));
    range.map_or(SEEDS, |(first, end)| first.parse().unwrap()..end.parse().unwrap())
}

#[test]
fn invariants_hold_under_random_faults() {
    let is_verbose = environment_variable("QUORUM_TELL").is_some();
    let mut total = Outcome::default();
    for seed in seeds() {
        let outcome = World::new(seed, Plant::None, is_verbose).run();
        let outcome = outcome.unwrap_or_else(|violation| {
            panic!(
                "seed {seed}: {violation}\nreplay: QUORUM_TELL=1 QUORUM_SEEDS={seed}..{}",
                seed + 1
            )
        });
        total.add(&outcome);
    }

    println!("{total:?}");
    // A simulation in which nothing happens proves nothing.
    assert!(total.elections > 0 && total.committed > 0, "{total:?}");
    if seeds() == SEEDS {
        let rare = [
            total.cuts,
            total.snapshots_loaded,
            total.voters_changed,
            total.disks_lost,
            total.power,
        ];
        assert!(rare.iter().all(|count| *count > 0), "{total:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    for seed in 0..5 {
        let run = || World::new(seed, Plant::None, false).run().unwrap();
        assert_eq!(format!("{:?}", run()), format!("{:?}", run()), "seed {seed}");
    }
}

#[test]
fn planted_bugs_are_found() {
    for plant in Plant::ALL {
        let mut seeds = 0..PLANT_SEEDS;
        let detection = seeds.find_map(|seed| {
            let violation = World::new(seed, plant, false).run().err()?;
            Some((seed, violation))
        });
        println!("{plant:?}: {detection:?}");
        assert!(detection.is_some(), "{plant:?} was not found within {PLANT_SEEDS} seeds");
    }
}
