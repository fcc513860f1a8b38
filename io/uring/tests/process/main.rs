//! Tests that change the whole process for good: its panic hook, its signal mask or its seccomp filter.
//!
//! The standard harness cannot run them, so each runs on the main thread of a child process. This program
//! understands the arguments with which cargo and nextest list and select tests.

mod hosts;
mod panics;
mod refused;
#[path = "../contract/rig.rs"]
#[allow(dead_code, clippy::wildcard_enum_match_arm, reason = "the contract tests share this file")]
mod rig;
mod signals;
#[path = "../support/mod.rs"]
mod support;

use std::process::Command;

/// Names the function that a child process runs.
const CHILD: &str = "MILLRACE_TEST_CHILD";

macro_rules! by_name {
    ($($module:ident::$function:ident),* $(,)?) => { &[$((stringify!($function), $module::$function)),*] };
}

const TESTS: &[(&str, fn())] = by_name![
    hosts::only_evicted_ranges_are_loaded_by_a_helper,
    hosts::eviction_is_noticed_without_cachestat_under_seccomp,
    hosts::files_are_served_without_any_cache_check_under_seccomp,
    hosts::early_zero_from_preadv2_is_not_the_end_under_seccomp,
    hosts::file_operations_succeed_at_the_thread_limit_on_io_uring,
    panics::a_panic_fails_only_its_own_computation,
    panics::too_many_panics_abort_the_process,
    refused::epoll_serves_when_io_uring_is_forbidden,
    refused::epoll_serves_when_io_uring_is_missing,
    signals::sigterm_stops_every_shard,
];
/// Functions that a test runs in a further child process.
const HELPERS: &[(&str, fn())] = by_name![panics::panic_repeatedly];

fn child(function: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("a path"));
    command.env(CHILD, function);
    command
}

fn main() {
    if let Ok(wanted) = std::env::var(CHILD) {
        let mut functions = TESTS.iter().chain(HELPERS);
        let (_, function) = functions.find(|(name, _)| *name == wanted).expect("a known function");
        return function();
    }

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has = |flag: &str| arguments.iter().any(|argument| argument == flag);
    // None of these tests is ignored, so that selection is empty.
    if has("--ignored") {
        return;
    }

    // `terse` is the value of `--format`.
    let filter =
        arguments.iter().find(|argument| !argument.starts_with('-') && *argument != "terse");
    for (name, _) in
        TESTS.iter().filter(|(name, _)| filter.is_none_or(|filter| name.contains(filter)))
    {
        if has("--list") {
            println!("{name}: test");
        } else {
            let output = child(name).output().expect("runs");
            assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
            println!("test {name} ... ok");
        }
    }
}
