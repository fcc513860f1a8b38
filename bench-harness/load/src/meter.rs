//! Reads the CPU time and memory of a process, and the CPU steal of the machine.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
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

/// A tick of /proc: USER_HZ is 100 on all architectures this runs on.
const TICK_NS: u64 = 10_000_000;
/// The number of fields between the name and `utime` in `/proc/PID/stat`.
const FIELDS_BEFORE_UTIME: usize = 11;

/// Reads a process's CPU time.
pub fn read(pid: u32) -> Result<Reading> {
    let cpu_ns = sys::process_cpu_ns(pid)
        .with_context(|| format!("cannot read the CPU time of process {pid}"))?;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;

    // The name in parentheses may contain spaces, so the fields are counted from its end.
    let fields = stat.rsplit_once(')').context("stat")?.1;
    let mut fields = fields.split_whitespace().skip(FIELDS_BEFORE_UTIME).map(str::parse::<u64>);
    let user = fields.next().context("utime")??;
    let system = fields.next().context("stime")??;
    Ok(Reading { cpu_ns, user_ns: user * TICK_NS, system_ns: system * TICK_NS })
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

/// Returns a counter of `/proc/PID/io`.
pub fn io_counter(pid: u32, name: &str) -> Option<u64> {
    let io = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    io.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")?.parse().ok())
}

/// Reads a process's memory.
pub fn memory(pid: u32) -> Result<Memory> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let field = |name: &str| field(&status, name);
    Ok(Memory {
        resident: field("VmRSS:") * 1024,
        anonymous: field("RssAnon:") * 1024,
        resident_max: field("VmHWM:") * 1024,
        threads: field("Threads:"),
    })
}

/// Returns the resident memory of a process without the page cache, in bytes. It includes shared
/// memory and counts each page once, because ZGC keeps the Java heap there and maps it three times.
/// The kernel walks the page tables for this, which is too slow to repeat during a run.
pub fn own_memory(pid: u32) -> u64 {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    (field(&rollup, "Pss_Anon:") + field(&rollup, "Pss_Shmem:")) * 1024
}

/// Returns the number after `name` in a file of /proc, or 0.
fn field(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// Returns the ID and the CPU time in ns of each JIT compiler thread of a HotSpot JVM.
pub fn compiler_threads(pid: u32) -> impl Iterator<Item = (u64, u64)> {
    // The kernel truncates a name such as "C2 CompilerThread0" to 15 bytes.
    threads_named(pid, " CompilerThre").filter_map(|thread| {
        Some((thread.file_name()?.to_str()?.parse().ok()?, thread_cpu_ns(&thread).ok()?))
    })
}

/// Returns the /proc directory of each thread of a process whose name contains `part`.
pub fn threads_named(pid: u32, part: &str) -> impl Iterator<Item = PathBuf> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.map(|thread| thread.path()).filter(move |thread| {
        std::fs::read_to_string(thread.join("comm")).is_ok_and(|name| name.contains(part))
    })
}

/// Returns the CPU time of the thread with this /proc directory. It lags by up to a scheduler tick.
pub fn thread_cpu_ns(thread: &Path) -> Result<u64> {
    // The empty name selects the file's first number, which is the time on a CPU.
    Ok(field(&std::fs::read_to_string(thread.join("schedstat"))?, ""))
}

/// Returns how long the calling thread has been running or waiting for a CPU.
pub fn own_runnable_ns() -> Result<u64> {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat")
        .context("cannot read the scheduler's statistics")?;
    // The first two fields are the time on a CPU and the time on a run queue.
    times.split_whitespace().take(2).map(|ns| Ok(ns.parse::<u64>()?)).sum()
}

/// Returns a process, followed by its descendants.
pub fn tree_of(root: u32) -> Vec<u32> {
    let mut children: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for pid in processes() {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The name in parentheses may hold anything; the state and the parent follow it.
        let parent = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(1));
        if let Some(parent) = parent.and_then(|parent| parent.parse().ok()) {
            children.entry(parent).or_default().push(pid);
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

/// Returns the IDs of all processes.
pub fn processes() -> BTreeSet<u32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

/// CPU time of the whole machine at one moment, in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    total: u64,
    steal: u64,
    busy: u64,
}

impl Machine {
    /// Reads the current values.
    pub fn read() -> Result<Self> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let line = stat.lines().next().context("/proc/stat is empty")?;
        let ticks: Vec<u64> =
            line.split_whitespace().skip(1).filter_map(|text| text.parse().ok()).collect();
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal. Guest time is
        // included in user time.
        let total: u64 = ticks.iter().take(8).sum();
        let idle: u64 = ticks.iter().skip(3).take(2).sum();
        Ok(Self { total, steal: ticks.get(7).copied().unwrap_or(0), busy: total - idle })
    }

    /// Returns the percentage of time since `earlier` that the hypervisor gave to other guests.
    pub fn steal_percent_since(self, earlier: Self) -> f64 {
        percent(self.steal - earlier.steal, self.total - earlier.total)
    }

    /// Returns the percentage of time since `earlier` that was not idle.
    pub fn busy_percent_since(self, earlier: Self) -> f64 {
        percent(self.busy - earlier.busy, self.total - earlier.total)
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
    let cpu = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpu.lines().find_map(|line| line.strip_prefix("model name"));
    let model = model.map_or("unknown processor", |line| line.trim_start_matches([' ', '\t', ':']));
    let count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let memory = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib = field(&memory, "MemTotal:");
    format!("{count} x {model}, {} GiB, Linux {}", kib >> 20, kernel.trim())
}
