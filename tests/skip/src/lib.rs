//! Reports the tests that this machine cannot run.
//!
//! Rust's test harness cannot skip a test that has started, so such a test returns and counts as
//! passed. `tests/run.sh` corrects the count with the list that is written here.

#![forbid(unsafe_code)]

use std::fs::File;
use std::io::Write as _;

/// Skips the current test, or a part of it, for lack of something that CI must have.
pub fn skip(reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "CI must not skip this test: {reason}");
    skip_even_in_ci(reason);
}

/// Skips the current test, or a part of it, for lack of something that CI may lack too.
pub fn skip_even_in_ci(reason: &str) {
    println!("skipped: {reason}");
    let Some(path) = std::env::var_os("SKIPPED_TESTS_FILE") else { return };

    // Without nextest, each test has a thread of its name.
    let test = std::env::var("NEXTEST_TEST_NAME")
        .unwrap_or_else(|_| std::thread::current().name().unwrap_or_default().to_owned());
    // A single write keeps the lines of concurrent tests apart.
    let line = format!("{test}\t{reason}\n");
    let mut file = File::options().append(true).open(path).expect("tests/run.sh creates the list");
    file.write_all(line.as_bytes()).expect("the list can be written");
}
