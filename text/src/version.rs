//! The version of the running program.
//!
//! Only a program's `main.rs` knows the commit at compile time, so that a new commit recompiles no
//! library.

use std::sync::OnceLock;

/// The version number, which all crates of the workspace share.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

/// The commit of a program that was built without git.
pub const UNKNOWN_COMMIT: &str = "unknown";

static COMMIT: OnceLock<&str> = OnceLock::new();
static DESCRIPTION: OnceLock<String> = OnceLock::new();

/// Records the commit that the program was built from. `main` calls this once, at its start.
pub fn set_commit(commit: &'static str) {
    let is_first = COMMIT.set(commit).is_ok();
    debug_assert!(is_first, "the commit was already set");

    DESCRIPTION.get_or_init(|| format!("{NUMBER} ({commit})"));
}

/// Returns the abbreviated commit.
pub fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or(UNKNOWN_COMMIT)
}

/// Returns the number, followed by the commit if it was set: `1.2.3 (0123456789ab)`.
pub fn description() -> &'static str {
    DESCRIPTION.get().map_or(NUMBER, String::as_str)
}
