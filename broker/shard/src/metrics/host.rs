//! Builds the report of the host's checks, for this node's directories and limits.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use millrace_host::{Host, Process};
use millrace_host_checks::{LocatedFinding, check_directories};
use millrace_status::report::HostReport;

use crate::setup::Setup;

/// A simulated node must not read the kernel of the machine that simulates it.
static IS_REAL: AtomicBool = AtomicBool::new(false);

/// Records that this process runs a server.
pub fn mark_real() {
    IS_REAL.store(true, Ordering::Relaxed);
}

pub(super) fn is_real() -> bool {
    IS_REAL.load(Ordering::Relaxed)
}

/// Returns the memory of this process that the kernel cannot drop, which excludes the page cache.
pub(super) fn own_memory_bytes() -> Option<u64> {
    if !is_real() {
        return None;
    }

    let status = Process::own().status()?;
    let parts = [status.rssanon, status.rssshmem, status.vmswap];
    Some(parts.into_iter().flatten().sum::<u64>() << 10)
}

/// Returns the absolute paths of the log directories, and then of a separate metadata directory.
pub(super) fn directories(setup: &Setup) -> Vec<PathBuf> {
    let paths = setup.dirs().map(|dir| &dir.path);
    paths.map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone())).collect()
}

pub(super) fn report(setup: &Setup) -> HostReport {
    let host = Host::here();
    let directories = directories(setup);

    // This fails only for a relative path in a working directory that has been removed.
    let findings = check_directories(&host, &directories).unwrap_or_default();
    HostReport {
        boot_id: host.boot_id().unwrap_or_default(),
        directories: directories.iter().map(|path| path.display().to_string()).collect(),
        checks: findings.into_iter().map(LocatedFinding::into_report).collect(),
    }
}
