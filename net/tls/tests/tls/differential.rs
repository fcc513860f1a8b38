//! Compares Millrace's record layer with that of rustls, on fixed and on seeded scripts.

mod script;

use ring::digest::{SHA512, digest};

use script::{CONFIGURATIONS, FORGED_KINDS, State, compare, opcode};

const SEEDS: u16 = 600;

#[test]
fn random_scripts_have_the_same_outcome_as_with_rustls() {
    let mut states = Vec::new();
    for seed in 0..SEEDS {
        let random_bytes = digest(&SHA512, &seed.to_be_bytes());
        // A script has two bytes of configuration, and three for each step.
        let length = 2 + 3 * usize::from(seed % 12);
        states.push(compare(&random_bytes.as_ref()[..length]));
    }

    for expected in [State::Open, State::Closed, State::Failed] {
        let count = states.iter().filter(|state| **state == expected).count();
        assert!(count > 30, "only {count} scripts ended as {expected:?}");
    }
}

#[test]
fn each_forged_record_has_the_same_outcome_as_with_rustls() {
    for configuration in 0..CONFIGURATIONS {
        for kind in 0..FORGED_KINDS {
            compare(&[configuration, 0, opcode::FORGE, 0, kind]);
        }
    }
}

#[test]
fn corrupted_replayed_and_lost_records_fail_both_implementations() {
    for configuration in 0..CONFIGURATIONS {
        for fault in [opcode::CORRUPT, opcode::REPLAY, opcode::LOSE] {
            // The script has one step. Its operand of 40 makes `CORRUPT` change a bit after the
            // header.
            assert_eq!(compare(&[configuration, 0, fault, 0, 40]), State::Failed);
        }
    }
}
