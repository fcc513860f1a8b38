//! Helpers that all test programs of this crate share.

use millrace_uring::{Backend, probe};

/// Returns whether a test can run on `backend`. In CI, a missing backend fails the test instead.
pub(crate) fn can_run_on(backend: Backend) -> bool {
    let report = probe(backend);
    if !report.is_available {
        millrace_skip::skip(&report.reason);
    }
    report.is_available
}
