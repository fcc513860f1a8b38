//! Reads this process's resource usage from `/proc`.

use millrace_host::{Host, Process, TICK_NS};
use millrace_uring::sys;

const TICK_US: u64 = TICK_NS / 1_000;

/// The resource usage of the process. A value that cannot be read is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ProcessUsage {
    /// The sum of user and system CPU time.
    pub(super) cpu_us: u64,
    pub(super) resident_bytes: u64,
    pub(super) virtual_bytes: u64,
    pub(super) open_fds: usize,
    pub(super) threads: u64,
    /// The start time of the process, since the Unix epoch.
    pub(super) start_us: u64,
}

impl ProcessUsage {
    pub(super) fn read() -> Self {
        let process = Process::own();
        let Some(stat) = process.stat() else { return Self::default() };
        let boot_us = Host::here().boot_time_s().unwrap_or(0) * 1_000_000;

        Self {
            cpu_us: (stat.utime + stat.stime) * TICK_US,
            resident_bytes: process.resident_pages().unwrap_or(0) * sys::page_bytes() as u64,
            virtual_bytes: stat.vsize,
            open_fds: process.descriptors().count(),
            threads: stat.num_threads.unsigned_abs(),
            start_us: boot_us + stat.starttime * TICK_US,
        }
    }
}
