//! Runs the fuzz targets on mutated seeds, without coverage guidance.
//!
//! `FUZZ_TARGET` selects one target, `FUZZ_CASES` sets the number of cases for each, and
//! `FUZZ_SEED` changes the mutations. The same values always give the same inputs.

use std::panic::catch_unwind;

use millrace_codegen::sample::Random;
use millrace_fuzz::{TARGETS, Target};

const DEFAULT_CASES: u64 = 500;
/// The peak memory allowed per input byte. It covers the decoded message (the largest ratio of
/// struct size to encoded size, doubled for vector growth) and the encoded output.
const MEMORY_PER_INPUT_BYTE: usize = 160;
/// The maximum length in bytes to which mutations may grow an input.
const INPUT_BYTES_MAX: usize = 4096;

#[test]
fn mutated_inputs_cause_no_panic_and_bounded_allocations() {
    let cases = number_from_env("FUZZ_CASES").unwrap_or(DEFAULT_CASES);
    let seed = number_from_env("FUZZ_SEED").unwrap_or(0);
    let targets = match std::env::var("FUZZ_TARGET") {
        Ok(name) => std::slice::from_ref(Target::named(&name)),
        Err(_) => TARGETS,
    };

    let findings: Vec<String> =
        targets.iter().filter_map(|target| first_finding(target, cases, seed)).collect();

    assert!(findings.is_empty(), "FUZZ_SEED={seed}\n{}", findings.join("\n"));
}

fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

/// Describes the first case on which the target panics or uses too much memory.
fn first_finding(target: &Target, cases: u64, seed: u64) -> Option<String> {
    let seeds = (target.seeds)();
    // The first run initializes statics, whose memory no input is responsible for.
    (target.run)(&seeds[0]);

    let mut random = Random(seed);
    for case in 0..cases {
        let mut input = seeds[random.below(seeds.len())].clone();
        for _ in 0..random.below(6) {
            mutate(&mut input, &seeds, &mut random);
        }
        input.truncate(INPUT_BYTES_MAX);

        if let Some(problem) = run_case(target, &input) {
            return Some(format!(
                "{} {problem} in case {case}: b\"{}\"",
                target.name,
                input.escape_ascii()
            ));
        }
    }
    None
}

/// Runs the target on one input, and describes the problem if there is one.
fn run_case(target: &Target, input: &[u8]) -> Option<String> {
    let mut result = Ok(());
    let memory = allocation_counter::measure(|| result = catch_unwind(|| (target.run)(input)));

    let allowed = target.fixed_memory + MEMORY_PER_INPUT_BYTE * input.len();
    if result.is_err() {
        Some("panicked".to_owned())
    } else if memory.bytes_max > allowed as u64 {
        Some(format!("used {} bytes of {allowed}", memory.bytes_max))
    } else {
        None
    }
}

/// Applies one mutation: it changes a byte or bit, removes, repeats or splices a run, or inserts an
/// impossible length.
fn mutate(input: &mut Vec<u8>, seeds: &[Vec<u8>], random: &mut Random) {
    const LENGTHS: [&[u8]; 7] = [
        &[0x7f, 0xff, 0xff, 0xff],
        &[0x80, 0, 0, 0],
        &[0xff; 4],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
        &[0xff; 10],
        &[0xff, 0xff, 0x03],
        &[0x7f, 0xff],
    ];

    let position = random.below(input.len() + 1);
    let length = random.below(16).min(input.len() - position);
    let byte = random.bits().to_be_bytes()[0];

    match random.below(7) {
        0 if position < input.len() => input[position] = byte,
        1 if position < input.len() => input[position] ^= 1 << (byte & 7),
        2 => drop(input.drain(position..position + length)),
        3 => {
            let run = input[position..position + length].repeat(1 + random.below(64));
            input.splice(position..position, run);
        }
        4 => {
            let other = &seeds[random.below(seeds.len())];
            let from = random.below(other.len());
            let run = &other[from..(from + 1 + random.below(64)).min(other.len())];
            input.splice(position..position, run.iter().copied());
        }
        5 => input.insert(position, byte),
        _ => {
            let planted = LENGTHS[random.below(LENGTHS.len())];
            let end = (position + planted.len()).min(input.len());
            input.splice(position..end, planted.iter().copied());
        }
    }
}
