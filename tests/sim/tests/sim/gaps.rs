//! Replicas that lack records are repaired, and consumers never skip any. `GAPS_SEEDS` sets the
//! number of seeds for each fault.

use millrace_sim::cluster::Plant;
use millrace_sim::cluster::gaps::{Fault, play};

pub(crate) fn print_log_line(line: &str) {
    if line.contains(" log: ") {
        println!("{line}");
    }
}

#[test]
fn incomplete_replicas_are_repaired_and_serve_no_gap() {
    let seeds = std::env::var("GAPS_SEEDS").map_or(6, |count| count.parse().expect("a number"));
    for fault in Fault::ALL {
        let mut rebuilds = 0;
        for seed in (0..seeds).chain(millrace_sim::compression::seeds().take(2)) {
            rebuilds += play(seed, fault, Plant::None, None).unwrap_or_else(|_| {
                let result = play(seed, fault, Plant::None, Some(&mut print_log_line));
                panic!("{fault:?}, seed {seed}: {result:?}")
            });
        }

        if matches!(
            fault,
            Fault::FlippedBeforeCompaction
                | Fault::BehindCompaction
                | Fault::BehindWithoutRoom
                | Fault::LostStart
        ) {
            assert!(rebuilds > 0, "{fault:?} never needed a rebuild");
        } else if fault == Fault::BehindOverwrites {
            assert_eq!(rebuilds, 0, "no key was deleted");
        }
    }
}

#[test]
fn a_skipped_segment_and_a_missed_tombstone_are_found() {
    for (fault, plant) in [
        (Fault::LostEverywhere, Plant::ForgottenSegments),
        (Fault::BehindCompaction, Plant::ForgottenAbsence),
    ] {
        let mut violations = (0..20).filter_map(|seed| play(seed, fault, plant, None).err());
        assert!(violations.any(|violation| violation.contains("instead of")), "{plant:?}");
    }
}
