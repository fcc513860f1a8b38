//! Reads the `/proc` directory of a process or of a thread.

use std::fs;
use std::path::PathBuf;

use procfs_core::process::{self, Io, LimitValue, Schedstat, SmapsRollup, Stat, StatM, Status};

use crate::Host;

/// A process or a thread. Its readers return nothing once it has ended.
#[derive(Clone, Debug)]
pub struct Process {
    /// The root of this tree is the directory of the process.
    files: Host,
}

/// The times of a thread since it started. They lag by up to a scheduler tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ThreadTimes {
    /// The time on a CPU.
    pub running_ns: u64,
    /// The time for which it could have run but had no CPU, which includes throttling by a quota.
    pub waiting_ns: u64,
}

/// The resource limits that matter to a broker. `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The hard limit of open files.
    pub open_files_hard: Option<u64>,
    /// The soft limit of locked memory.
    pub locked_bytes_soft: Option<u64>,
}

impl Process {
    /// Returns this process.
    pub fn own() -> Self {
        Self::at("/proc/self")
    }

    /// Returns the calling thread.
    pub fn own_thread() -> Self {
        Self::at("/proc/thread-self")
    }

    /// Returns the process with this id.
    pub fn of(pid: u32) -> Self {
        Self::at(format!("/proc/{pid}"))
    }

    pub(crate) fn at(directory: impl Into<PathBuf>) -> Self {
        Self { files: Host::at(directory) }
    }

    /// Returns the command name, which the kernel truncates to 15 bytes.
    pub fn name(&self) -> Option<String> {
        self.files.text("comm")
    }

    /// Returns the state and the CPU times, whose unit is [`crate::TICK_NS`].
    pub fn stat(&self) -> Option<Stat> {
        self.files.parse("stat")
    }

    /// Returns the memory use in KiB, the signal masks and the seccomp mode.
    pub fn status(&self) -> Option<Status> {
        self.files.parse("status")
    }

    /// Returns the resident set size. Unlike [`Self::status`], this works with an emulated `/proc`
    /// that omits lines.
    pub fn resident_pages(&self) -> Option<u64> {
        Some(self.files.parse::<StatM>("statm")?.resident)
    }

    /// Returns the counters of I/O.
    pub fn io(&self) -> Option<Io> {
        self.files.parse("io")
    }

    /// Returns the resource limits.
    pub fn limits(&self) -> Option<Limits> {
        let number = |limit| match limit {
            LimitValue::Value(number) => Some(number),
            LimitValue::Unlimited => None,
        };

        let limits: process::Limits = self.files.parse("limits")?;
        Some(Limits {
            open_files_hard: number(limits.max_open_files.hard_limit),
            locked_bytes_soft: number(limits.max_locked_memory.soft_limit),
        })
    }

    /// Returns the times of a thread, or those of a process's main thread.
    pub fn times(&self) -> Option<ThreadTimes> {
        let times: Schedstat = self.files.parse("schedstat")?;
        Some(ThreadTimes { running_ns: times.sum_exec_runtime, waiting_ns: times.run_delay })
    }

    /// Returns the resident anonymous and shared memory, with each page counted once. The kernel
    /// walks the page tables for this, which is slow.
    pub fn proportional_bytes(&self) -> Option<u64> {
        let rollup: SmapsRollup = self.files.parse("smaps_rollup")?;
        let sizes = &rollup.memory_map_rollup.0.first()?.extension.map;
        Some(["Pss_Anon", "Pss_Shmem"].iter().filter_map(|name| sizes.get(*name)).sum())
    }

    /// Returns the threads with their ids, in ascending order.
    pub fn threads(&self) -> Vec<(u32, Self)> {
        let thread = |id| (id, Self::at(self.files.path(&format!("task/{id}"))));
        self.files.ids("task").into_iter().map(thread).collect()
    }

    /// Returns the link of each file descriptor. Only root sees those of other users.
    pub fn descriptors(&self) -> impl Iterator<Item = PathBuf> + use<> {
        fs::read_dir(self.files.path("fd")).into_iter().flatten().flatten().map(|link| link.path())
    }

    pub(crate) fn cgroups(&self) -> Option<procfs_core::ProcessCGroups> {
        self.files.parse("cgroup")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_of_this_process_is_parsed() {
        let own = Process::own();

        assert_eq!(own.stat().map(|stat| stat.comm), own.name());
        assert!(own.status().unwrap().vmrss > Some(0));
        assert!(own.resident_pages() > Some(0));
        assert!(own.limits().unwrap().open_files_hard > Some(0));
        assert!(own.proportional_bytes() > Some(0));
        assert!(own.threads().iter().any(|(id, _)| *id == std::process::id()));
        assert!(own.descriptors().count() >= 3);
    }

    #[test]
    fn command_name_may_contain_parentheses() {
        let stat = format!("1 (a) b) S 0 1 1 0 -1 4194560 9 0 0 0 250 150{}", " 0".repeat(22));
        let (_root, host) = crate::host::tests::host_with(&[("/proc/self/stat", &stat)]);

        let stat = host.process().stat().unwrap();
        assert_eq!((stat.utime, stat.stime), (250, 150));
    }
}
