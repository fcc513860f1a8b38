//! Helpers that all test programs of this crate share.

use millrace_uring::{Backend, probe};

/// Returns whether a test can run on `backend`. In CI, a missing backend fails the test instead.
pub(crate) fn can_run_on(backend: Backend) -> bool {
    let report = probe(backend);
    if !report.is_available {
        assert!(std::env::var_os("CI").is_none(), "CI needs every backend: {}", report.reason);
        eprintln!("not run: {}", report.reason);
    }
    report.is_available
}
