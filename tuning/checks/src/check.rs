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

use millrace_host::{Disk, Host};
use millrace_status::report::HostCheckReport;

use crate::finding::Finding;
use crate::probe::Probe;

pub use kernel::Kernel;
pub use network::CONGESTION_CONTROL;
pub use storage::Space;

/// Checks this machine, including the results of an earlier [`Probe`]. `data_dir` is the broker's
/// log directory, which need not exist yet. It fails only if the current directory cannot be
/// determined.
pub fn check_here(data_dir: &Path) -> io::Result<Vec<Finding>> {
    check_directory(&Host::here(), data_dir, &Kernel::here())
}

/// A finding, and the directories for which it holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocatedFinding {
    /// The finding.
    pub finding: Finding,
    /// The directories. A finding that does not depend on the disk has all of them.
    pub directories: Vec<PathBuf>,
}

impl LocatedFinding {
    /// Returns the finding as a node reports it.
    pub fn into_report(self) -> HostCheckReport {
        let Self { finding, directories } = self;
        HostCheckReport {
            name: finding.name.to_owned(),
            grade: finding.grade.name().to_owned(),
            found: finding.current,
            wanted: finding.recommended,
            who: finding.role.name().to_owned(),
            why: finding.reason.to_owned(),
            directories: directories.iter().map(|path| path.display().to_string()).collect(),
        }
    }
}

/// Like [`check_here`], for all directories of a broker. Equal findings are combined.
pub fn check_directories(host: &Host, directories: &[PathBuf]) -> io::Result<Vec<LocatedFinding>> {
    let kernel = Kernel::here();
    let mut located: Vec<LocatedFinding> = Vec::new();
    for directory in directories {
        for finding in check_directory(host, directory, &kernel)? {
            match located.iter_mut().find(|other| other.finding == finding) {
                Some(other) => other.directories.push(directory.clone()),
                None => {
                    located.push(LocatedFinding { finding, directories: vec![directory.clone()] });
                }
            }
        }
    }
    Ok(located)
}

fn check_directory(host: &Host, data_dir: &Path, kernel: &Kernel) -> io::Result<Vec<Finding>> {
    let directory = existing_ancestor(data_dir)?;
    let space = millrace_uring::sys::fs_info_at(&directory).ok();
    let space = space.map(|info| Space {
        total: info.bytes_total,
        free: info.bytes_free,
        files_free: info.files_free,
    });

    let mut findings = check(host, &directory, kernel, space);
    if let (Some(disk), Ok(Some(probe))) = (Disk::of(host, &directory), Probe::read(&directory)) {
        storage::check_syncs(host, &disk, &probe, &mut findings);
        memory::check_backlog(host, probe.disk.write, &mut findings);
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
