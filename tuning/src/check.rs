//! Runs the host checks, in the order in which their findings are shown.

mod container;
mod cpu;
mod interrupts;
mod kernel;
mod memory;
mod network;
mod storage;

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::Disk;
use crate::finding::Finding;
use crate::host::Host;
use crate::probe::Probe;

pub use kernel::Kernel;
pub use storage::Space;

/// Checks this machine, including the results of an earlier [`Probe`]. `data_dir` is the broker's
/// log directory, which need not exist yet. It fails only if the current directory cannot be
/// determined.
pub fn check_here(data_dir: &Path) -> io::Result<Vec<Finding>> {
    let directory = existing_ancestor(data_dir)?;
    let space = millrace_uring::sys::fs_info_at(&directory).ok();
    let space = space.map(|info| Space {
        total: info.bytes_total,
        free: info.bytes_free,
        files_free: info.files_free,
    });

    let host = Host::here();
    let mut findings = check(&host, &directory, &Kernel::here(), space);
    if let (Some(disk), Ok(Some(probe))) = (Disk::of(&host, &directory), Probe::read(&directory)) {
        storage::check_syncs(&host, &disk, &probe, &mut findings);
        memory::check_backlog(&host, probe.disk.write, &mut findings);
    }
    Ok(findings)
}

/// Returns `directory` or its nearest existing ancestor, which is on the disk that will hold the
/// data.
pub fn existing_ancestor(directory: &Path) -> io::Result<PathBuf> {
    let requested = std::path::absolute(directory)?;
    let ancestor = requested.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    Ok(ancestor.canonicalize().unwrap_or_else(|_| ancestor.to_owned()))
}

/// Runs all checks on `host`.
///
/// - `data_dir` is the absolute path of the broker's log directory, which need not exist yet.
/// - `kernel` holds the kernel features that were found by probing.
/// - `space` is the usage of the filesystem of `data_dir`, if it is known.
pub fn check(host: &Host, data_dir: &Path, kernel: &Kernel, space: Option<Space>) -> Vec<Finding> {
    let disk = Disk::of(host, data_dir);
    let mut findings = Vec::new();

    kernel::check(host, kernel, &mut findings);
    if let Some(disk) = &disk {
        storage::check(host, disk, &mut findings);
    }
    if let Some(space) = space {
        storage::check_space(space, &mut findings);
    }
    memory::check(host, &mut findings);
    cpu::check(host, disk.as_ref(), &mut findings);
    network::check(host, &mut findings);
    interrupts::check(host, &mut findings);
    container::check(host, &mut findings);
    findings
}
