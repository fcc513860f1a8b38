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
    let there = existing(data_dir)?;
    let space = millrace_uring::sys::fs_info_at(&there).ok();
    let space = space.map(|info| Space {
        total: info.bytes_total,
        free: info.bytes_free,
        files_free: info.files_free,
    });
    let host = Host::here();
    let mut findings = check(&host, &there, &Kernel::here(), space);
    if let (Some(disk), Ok(Some(probe))) = (Disk::of(&host, &there), Probe::read(&there)) {
        storage::look_at_syncs(&host, &disk, &probe, &mut findings);
        memory::look_at_backlog(&host, probe.disk.write, &mut findings);
    }
    Ok(findings)
}

/// Returns `directory` or its nearest existing ancestor, which is on the disk that will hold the
/// data.
pub fn existing(directory: &Path) -> io::Result<PathBuf> {
    let requested = std::path::absolute(directory)?;
    let there = requested.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    Ok(there.canonicalize().unwrap_or_else(|_| there.to_owned()))
}

/// Runs all checks on `host`.
///
/// - `data_dir` is the absolute path of the broker's log directory, which need not exist yet.
/// - `kernel` holds the kernel features that were found by probing.
/// - `space` is the usage of the filesystem of `data_dir`, if it is known.
pub fn check(host: &Host, data_dir: &Path, kernel: &Kernel, space: Option<Space>) -> Vec<Finding> {
    let disk = Disk::of(host, data_dir);
    let mut findings = Vec::new();
    kernel::look(host, kernel, &mut findings);
    if let Some(disk) = &disk {
        storage::look(host, disk, &mut findings);
    }
    if let Some(space) = space {
        storage::look_at_space(space, &mut findings);
    }
    memory::look(host, &mut findings);
    cpu::look(host, disk.as_ref(), &mut findings);
    network::look(host, &mut findings);
    interrupts::look(host, &mut findings);
    container::look(host, &mut findings);
    findings
}
