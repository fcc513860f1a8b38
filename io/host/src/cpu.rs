//! Reads the model of the machine's CPUs, and how they have spent their time.

use procfs_core::{CpuInfo, CpuTime, KernelStats};

use crate::topology::cpu_list;
use crate::{Host, TICK_NS};

/// The time of all CPUs since boot, in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MachineTimes {
    /// All of the time.
    pub total: u64,
    /// The time that was not idle, including `steal`.
    pub busy: u64,
    /// The time that the hypervisor gave to other guests.
    pub steal: u64,
}

impl Host {
    /// Returns the number of CPUs.
    pub fn cpus(&self) -> usize {
        let is_cpu = |name: &String| {
            name.strip_prefix("cpu").is_some_and(|number| number.parse::<u32>().is_ok())
        };
        self.names("/sys/devices/system/cpu").iter().filter(|name| is_cpu(name)).count()
    }

    /// Returns the online CPUs in ascending order, regardless of this process's affinity.
    pub fn online_cpus(&self) -> Vec<usize> {
        cpu_list(self, "/sys/devices/system/cpu/online").into_iter().flatten().collect()
    }

    /// Returns the model of the first CPU.
    pub fn cpu_model(&self) -> Option<String> {
        Some(self.parse::<CpuInfo>("/proc/cpuinfo")?.model_name(0)?.to_owned())
    }

    /// Returns whether the CPUs report a hypervisor, or `None` if they have no flag for it, as on ARM64.
    pub fn has_hypervisor(&self) -> Option<bool> {
        Some(self.parse::<CpuInfo>("/proc/cpuinfo")?.flags(0)?.contains(&"hypervisor"))
    }

    /// Returns the time of the boot, in seconds since the Unix epoch.
    pub fn boot_time_s(&self) -> Option<u64> {
        Some(self.kernel_stats()?.btime)
    }

    /// Returns the time of all CPUs together.
    pub fn machine_times(&self) -> Option<MachineTimes> {
        let times = self.kernel_stats()?.total;
        let interrupts = times.irq.unwrap_or(0) + times.softirq.unwrap_or(0);
        let steal = times.steal.unwrap_or(0);

        // The time of guests is included in the user time.
        let busy = times.user + times.nice + times.system + interrupts + steal;
        Some(MachineTimes { total: busy + idle_ticks(&times), busy, steal })
    }

    /// Returns the total idle time of `cpus`. Returns `None` unless the kernel has advancing times
    /// for all of them, which a container's emulated file may lack.
    pub fn idle_ns(&self, cpus: &[usize]) -> Option<u64> {
        // The parser drops the numbers of the CPUs, but the kernel lists exactly those that are online.
        let times = self.kernel_stats()?.cpu_time;
        let online = self.online_cpus();
        if online.len() != times.len() {
            return None;
        }

        let of_cpu = |cpu| Some(idle_ticks(&times[online.binary_search(cpu).ok()?]));
        let ticks: u64 = cpus.iter().map(of_cpu).sum::<Option<_>>()?;
        (ticks > 0).then(|| ticks.wrapping_mul(TICK_NS))
    }

    fn kernel_stats(&self) -> Option<KernelStats> {
        self.parse_native("/proc/stat")
    }
}

fn idle_ticks(times: &CpuTime) -> u64 {
    times.idle + times.iowait.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::tests::host_with;

    fn idle_ns(lines: &str, online: &str, cpus: &[usize]) -> Option<u64> {
        let stat = format!("cpu  9 9 9 900 90 9\n{lines}intr 1 2\nctxt 1\nbtime 1\nprocesses 1\n");
        let (_root, host) =
            host_with(&[("/proc/stat", &stat), ("/sys/devices/system/cpu/online", online)]);
        host.idle_ns(cpus)
    }

    #[test]
    fn idle_time_covers_exactly_the_allowed_cpus() {
        let lines = "cpu0 1 2 3 400 10 6\ncpu1 1 2 3 300 20 6\ncpu10 1 2 3 200 60 6\n";
        assert_eq!(idle_ns(lines, "0-1,10", &[0, 10]), Some(670 * TICK_NS));
        assert_eq!(idle_ns(lines, "0-1,10", &[1, 2]), None);
        assert_eq!(idle_ns(lines, "0-10", &[0]), None, "the lines belong to unknown CPUs");
        assert_eq!(idle_ns("cpu0 0 0 0 0 0 0\n", "0", &[0]), None, "gVisor reports only zeros");
    }
}
