//! Estimates how much dirty data a disk may have before the kernel throttles its writers.
//!
//! Sources: the kernel's Documentation/admin-guide/sysctl/vm.rst, "Writeback" in cgroup-v2.rst, and
//! Documentation/ABI/testing/sysfs-class-bdi.

use millrace_host::Host;

use crate::sys;

/// Throttling starts halfway between the background threshold and the dirty threshold, and thus
/// never below half of the latter.
const UNTHROTTLED_PERCENT: u64 = 45;
/// Cgroup v1 has no dirty limit of its own, but its reclaim waits for dirty pages. They may take this
/// part of the group's memory.
const V1_DIRTY_PERCENT: u64 = 30;
/// These apply where `/proc` is hidden: the default of `vm.dirty_ratio`, and a small machine.
const DEFAULT_DIRTY_PERCENT: u64 = 20;
const DEFAULT_MEMORY_BYTES: u64 = 4 << 30;

#[derive(Debug)]
pub(crate) struct KernelLimit {
    /// The directory with the device's own writeback settings.
    bdi: Option<String>,
    /// The number of disks that share the host's threshold.
    disks: u64,
    installed_bytes: u64,
    /// The memory limit of the control group.
    allowed_bytes: u64,
    /// Whether the kernel gives the group a proportional part of the threshold, as with cgroup v2.
    has_group_threshold: bool,
}

impl KernelLimit {
    pub(crate) fn new(device: u64, disks: u64) -> Self {
        let name = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        // A partition has the settings of its whole disk.
        let candidates =
            [format!("/sys/class/bdi/{name}"), format!("/sys/dev/block/{name}/../bdi")];
        let host = Host::here();
        let installed_bytes = host.installed_memory().unwrap_or(DEFAULT_MEMORY_BYTES);

        Self {
            bdi: candidates.into_iter().find(|path| host.has(path)),
            disks,
            installed_bytes,
            allowed_bytes: host.usable_memory().unwrap_or(installed_bytes),
            has_group_threshold: host.hierarchy("memory").is_none_or(|hierarchy| hierarchy.is_v2),
        }
    }

    /// Returns the backlog in bytes that the kernel currently accepts without throttling.
    pub(super) fn read(&self) -> u64 {
        let files = Host::here();
        let host = match files.field("/proc/vmstat", "nr_dirty_threshold") {
            Some(pages) => pages * sys::page_bytes() as u64,
            None => self.installed_bytes / 100 * DEFAULT_DIRTY_PERCENT,
        };

        let setting = |name| files.number(&format!("{}/{name}", self.bdi.as_ref()?));
        // `max_bytes` exists since Linux 6.2.
        let own = setting("max_bytes").or_else(|| Some(host / 100 * setting("max_ratio")?));
        self.limit(host, own.unwrap_or(host))
    }

    /// Returns the limit, given the dirty thresholds of the host and of the device.
    fn limit(&self, host: u64, device: u64) -> u64 {
        let unthrottled = |threshold: u64| threshold / 100 * UNTHROTTLED_PERCENT;
        let group = if self.has_group_threshold {
            let part = u128::from(host) * u128::from(self.allowed_bytes)
                / u128::from(self.installed_bytes.max(1));
            unthrottled(u64::try_from(part).unwrap_or(host))
        } else {
            self.allowed_bytes / 100 * V1_DIRTY_PERCENT
        };

        (group.min(unthrottled(host)) / self.disks).min(unthrottled(device))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_follows_the_threshold_that_the_kernel_applies() {
        let limit = |has_group_threshold, allowed_bytes, device| {
            let kernel = KernelLimit {
                bdi: None,
                disks: 1,
                installed_bytes: 100_000,
                allowed_bytes,
                has_group_threshold,
            };
            kernel.limit(20_000, device)
        };

        assert_eq!([true, false].map(|is_v2| limit(is_v2, 100_000, 20_000)), [9_000, 9_000]);
        assert_eq!([true, false].map(|is_v2| limit(is_v2, 10_000, 20_000)), [900, 3_000]);
        assert_eq!([true, false].map(|is_v2| limit(is_v2, 10_000, 1_000)), [450, 450]);
    }
}
