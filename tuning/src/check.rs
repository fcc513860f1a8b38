//! What there is to look at, in the order in which it is shown.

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

/// Looks at the machine that this runs on, and at what [`Probe`] has measured here.
///
/// - `data_dir`: where the broker's data lies, or will lie.
/// - Fails only if the process does not know in which folder it is.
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

/// The folder, or the first one above it that is there: its disk is the one that data will lie on.
pub fn existing(directory: &Path) -> io::Result<PathBuf> {
    let requested = std::path::absolute(directory)?;
    let there = requested.ancestors().find(|path| path.exists()).unwrap_or(Path::new("/"));
    Ok(there.canonicalize().unwrap_or_else(|_| there.to_owned()))
}

/// Looks at everything.
///
/// - `data_dir`: where the broker's data lies or will lie, absolute.
/// - `kernel`: what only trying can tell of the kernel.
/// - `space`: how full the filesystem of `data_dir` is, if that is known.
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
