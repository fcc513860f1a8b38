//! Reads the CPU time and memory of a process, and the CPU steal of the machine.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use millrace_host::{Host, MachineTimes, Process, TICK_NS};
use millrace_uring::sys;

/// The CPU time of a process at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// The exact CPU time of all threads, including exited ones.
    pub cpu_ns: u64,
    /// The time in user mode, with a resolution of 10 ms.
    pub user_ns: u64,
    /// The time in the kernel, with a resolution of 10 ms.
    pub system_ns: u64,
}

impl Reading {
    /// Returns the CPU time used since `earlier`.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Self {
        Self {
            cpu_ns: self.cpu_ns.saturating_sub(earlier.cpu_ns),
            user_ns: self.user_ns.saturating_sub(earlier.user_ns),
            system_ns: self.system_ns.saturating_sub(earlier.system_ns),
        }
    }
}

/// Reads a process's CPU time.
pub fn read(pid: u32) -> Result<Reading> {
    let cpu_ns = sys::process_cpu_ns(pid)
        .with_context(|| format!("cannot read the CPU time of process {pid}"))?;
    let stat = Process::of(pid).stat().with_context(|| format!("process {pid} has ended"))?;
    Ok(Reading { cpu_ns, user_ns: stat.utime * TICK_NS, system_ns: stat.stime * TICK_NS })
}

/// The memory use of a process, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Memory {
    /// The resident set size.
    pub resident: u64,
    /// The resident memory that is not backed by a file.
    pub anonymous: u64,
    /// The peak resident set size.
    pub resident_max: u64,
    /// The number of threads.
    pub threads: u64,
}

/// Reads a process's memory.
pub fn memory(pid: u32) -> Result<Memory> {
    let status = Process::of(pid).status().with_context(|| format!("process {pid} has ended"))?;
    let bytes = |kib: Option<u64>| kib.unwrap_or(0) << 10;
    Ok(Memory {
        resident: bytes(status.vmrss),
        anonymous: bytes(status.rssanon),
        resident_max: bytes(status.vmhwm),
        threads: status.threads,
    })
}

/// Returns the resident memory of a process without the page cache, in bytes. It includes shared
/// memory and counts each page once, because ZGC keeps the Java heap there and maps it three times.
/// The kernel walks the page tables for this, which is too slow to repeat during a run.
pub fn own_memory(pid: u32) -> u64 {
    Process::of(pid).proportional_bytes().unwrap_or(0)
}

/// Returns the ID and the CPU time in ns of each JIT compiler thread of a HotSpot JVM.
pub fn compiler_threads(pid: u32) -> impl Iterator<Item = (u64, u64)> {
    // The kernel truncates a name such as "C2 CompilerThread0" to 15 bytes.
    threads_named(pid, " CompilerThre")
        .filter_map(|(id, thread)| Some((id.into(), thread.times()?.running_ns)))
}

/// Returns the threads of a process whose name contains `part`, with their IDs.
pub fn threads_named(pid: u32, part: &str) -> impl Iterator<Item = (u32, Process)> {
    let threads = Process::of(pid).threads().into_iter();
    threads.filter(move |(_, thread)| thread.name().is_some_and(|name| name.contains(part)))
}

/// Returns how long the calling thread has been running or waiting for a CPU.
pub fn own_runnable_ns() -> Result<u64> {
    let times = Process::own_thread().times().context("cannot read the scheduler's statistics")?;
    Ok(times.running_ns + times.waiting_ns)
}

/// Returns a process, followed by its descendants.
pub fn tree_of(root: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in Host::here().process_ids() {
        if let Some(stat) = Process::of(pid).stat() {
            children.entry(stat.ppid.unsigned_abs()).or_default().push(pid);
        }
    }

    let mut tree = vec![root];
    let mut visited = 0;
    while let Some(&pid) = tree.get(visited) {
        tree.extend(children.remove(&pid).unwrap_or_default());
        visited += 1;
    }
    tree
}

/// CPU time of the whole machine at one moment, in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Machine(MachineTimes);

impl Machine {
    /// Reads the current values.
    pub fn read() -> Result<Self> {
        Host::here().machine_times().map(Self).context("cannot read /proc/stat")
    }

    /// Returns the percentage of time since `earlier` that the hypervisor gave to other guests.
    pub fn steal_percent_since(self, earlier: Self) -> f64 {
        percent(self.0.steal - earlier.0.steal, self.0.total - earlier.0.total)
    }

    /// Returns the percentage of time since `earlier` that was not idle.
    pub fn busy_percent_since(self, earlier: Self) -> f64 {
        percent(self.0.busy - earlier.0.busy, self.0.total - earlier.0.total)
    }
}

fn percent(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 * 100.0 }
}

/// Counts the system calls of processes through the kernel's tracepoint, with `perf stat`.
#[derive(Debug)]
pub struct SyscallCounter(Option<Child>);

impl SyscallCounter {
    /// Starts counting. Without `perf`, nothing is counted.
    pub fn start(pids: &[u32]) -> Self {
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        let child = Command::new("perf")
            .args(["stat", "-x,", "-e", "raw_syscalls:sys_enter", "-p", &pids.join(",")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .ok();

        if child.is_some() {
            // `perf` does not report when it has attached.
            std::thread::sleep(ATTACH_TIME);
        }
        Self(child)
    }

    /// Stops counting and returns the count, if there is one.
    pub fn finish(mut self) -> Option<u64> {
        let child = self.0.as_mut()?;
        let pid = child.id().to_string();
        // On SIGINT, `perf` prints a line of comma-separated values that starts with the count.
        Command::new("kill").args(["-INT", &pid]).status().ok()?;

        let mut text = String::new();
        child.stderr.take()?.read_to_string(&mut text).ok()?;
        child.wait().ok()?;
        let line = text.lines().find(|line| line.contains("sys_enter"))?;
        line.split(',').next()?.parse().ok()
    }
}

/// The time `perf` gets to attach itself to a process.
const ATTACH_TIME: Duration = Duration::from_millis(300);

/// Describes the machine's CPUs, memory and kernel in one line.
pub fn machine_line() -> String {
    let host = Host::here();
    let model = host.cpu_model().unwrap_or_else(|| "unknown processor".to_owned());
    let count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let kernel = host.kernel_release().unwrap_or_default();
    let gib = host.installed_memory().unwrap_or(0) >> 30;
    format!("{count} x {model}, {gib} GiB, Linux {kernel}")
}
