//! Estimates how much dirty data a disk may have before the kernel throttles its writers.
//!
//! Sources: the kernel's Documentation/admin-guide/sysctl/vm.rst, "Writeback" in cgroup-v2.rst, and
//! Documentation/ABI/testing/sysfs-class-bdi.

use std::path::{Path, PathBuf};

use crate::cgroup::{self, number_after};
use crate::sys;

/// Throttling starts halfway between the background threshold and the dirty threshold, and thus
/// never below half of the latter.
const UNTHROTTLED_PERCENT: u64 = 45;
/// These apply where `/proc` is hidden: the default of `vm.dirty_ratio`, and a small machine.
const DEFAULT_DIRTY_PERCENT: u64 = 20;
const DEFAULT_MEMORY_BYTES: u64 = 4 << 30;

#[derive(Debug)]
pub(crate) struct KernelLimit {
    /// The directory with the device's own writeback settings.
    bdi: Option<PathBuf>,
    /// The number of disks that share the host's threshold.
    disks: u64,
    installed_bytes: u64,
    /// The memory limit of the control group, which gets a proportional part of the threshold.
    allowed_bytes: u64,
}

impl KernelLimit {
    pub(crate) fn new(device: u64, disks: u64) -> Self {
        let name = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        // A partition has the settings of its whole disk.
        let candidates =
            [format!("/sys/class/bdi/{name}"), format!("/sys/dev/block/{name}/../bdi")];
        let installed_bytes = cgroup::installed_memory().unwrap_or(DEFAULT_MEMORY_BYTES);

        Self {
            bdi: candidates.into_iter().map(PathBuf::from).find(|path| path.exists()),
            disks,
            installed_bytes,
            allowed_bytes: cgroup::memory_limit().unwrap_or(installed_bytes),
        }
    }

    /// Returns the backlog in bytes that the kernel currently accepts without throttling.
    pub(super) fn read(&self) -> u64 {
        let host = match number_after(Path::new("/proc/vmstat"), "nr_dirty_threshold") {
            Some(pages) => pages * sys::page_bytes() as u64,
            None => self.installed_bytes / 100 * DEFAULT_DIRTY_PERCENT,
        };
        let group = u128::from(host) * u128::from(self.allowed_bytes)
            / u128::from(self.installed_bytes.max(1));
        let share = u64::try_from(group).unwrap_or(host).min(host) / self.disks;

        let setting = |name| number_after(&self.bdi.as_ref()?.join(name), "");
        // `max_bytes` exists since Linux 6.2.
        let own = setting("max_bytes").or_else(|| Some(host / 100 * setting("max_ratio")?));
        share.min(own.unwrap_or(share)) / 100 * UNTHROTTLED_PERCENT
    }
}
