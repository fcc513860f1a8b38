//! Checks the kernel version, io_uring and the resource limits of the process.

use crate::finding::{Change, Finding, Grade, Recommendation, Who, bytes_text};
use crate::host::Host;

/// The kernel features that can only be found by probing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kernel {
    /// Whether the broker would use io_uring.
    pub has_uring: bool,
    /// The io_uring features in use, or the reason why io_uring is unavailable.
    pub why: String,
}

impl Kernel {
    /// Probes the running kernel.
    pub fn here() -> Self {
        let report = millrace_uring::probe(millrace_uring::Backend::Auto);
        Self { has_uring: report.backend == millrace_uring::Backend::Uring, why: report.why }
    }
}

/// The first kernel on which a ring serves one thread without being interrupted (DEFER_TASKRUN).
const RELEASE_GOOD: (u64, u64) = (6, 1);
/// The first with everything that the io_uring driver needs.
const RELEASE_MIN: (u64, u64) = (5, 19);
/// Connections and segments of a busy broker together.
const FILES_MIN: u64 = 65_536;
const FILES_WANTED: u64 = 1_048_576;
/// The kernel's default since 5.16.
const LOCKED_BYTES_MIN: u64 = 8 << 20;

pub(super) fn look(host: &Host, kernel: &Kernel, findings: &mut Vec<Finding>) {
    const RELEASE: Recommendation = Recommendation {
        name: "kernel",
        wanted: "6.1 or newer",
        why: "newer kernels defer io_uring completion work instead of interrupting the broker",
        who: Who::Root,
    };
    const URING: Recommendation = Recommendation {
        name: "io_uring",
        wanted: "allowed",
        why: "without io_uring the broker uses epoll, which costs a system call per operation",
        who: Who::Container,
    };
    if let Some(text) = host.text("/proc/sys/kernel/osrelease") {
        let mut parts =
            text.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse().ok());
        let release = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
        let grade = match release {
            release if release < RELEASE_MIN => Grade::Warning,
            release if release < RELEASE_GOOD => Grade::Advice,
            _ => Grade::Good,
        };
        findings.push(RELEASE.found(text, grade, Vec::new()));
    }
    let disabled = host.number("/proc/sys/kernel/io_uring_disabled").unwrap_or(0);
    let is_filtered = host.text("/proc/self/status").is_some_and(|status| {
        status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "2"]))
    });
    let mut found = kernel.why.clone();
    let mut changes = Vec::new();
    let mut recommendation = URING;
    if !kernel.has_uring && disabled > 0 {
        found = format!("kernel.io_uring_disabled is {disabled}");
        changes.push(Change::sysctl("kernel.io_uring_disabled", 0));
        recommendation.who = Who::Root;
    } else if !kernel.has_uring && is_filtered {
        found = format!("{found}; a seccomp filter is active");
    }
    let grade = if kernel.has_uring { Grade::Good } else { Grade::Warning };
    findings.push(recommendation.found(found, grade, changes));
    look_at_limits(host, findings);
}

fn look_at_limits(host: &Host, findings: &mut Vec<Finding>) {
    const FILES: Recommendation = Recommendation {
        name: "open files",
        wanted: "65536 or more",
        why: "each connection and log segment needs a file descriptor, and at the limit new connections fail",
        who: Who::Root,
    };
    const LOCKED: Recommendation = Recommendation {
        name: "locked memory",
        wanted: "8 MiB or more",
        why: "many kernels charge io_uring to this limit; if it is too low, shards fall back to \
            epoll and `tune probe` fails",
        who: Who::Root,
    };
    let limits = host.text("/proc/self/limits").unwrap_or_default();
    // Soft and hard; `unlimited` is the only word there.
    let limit = |name: &str| {
        let mut values =
            limits.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace();
        values.next().zip(values.next())
    };
    // The broker raises the soft limit by itself.
    if let Some((_, hard)) = limit("Max open files") {
        let is_low = hard.parse().is_ok_and(|count: u64| count < FILES_MIN);
        let grade = if is_low { Grade::Warning } else { Grade::Good };
        let unit = Change::Unit { key: "LimitNOFILE", value: FILES_WANTED.to_string() };
        findings.push(FILES.found(hard, grade, vec![unit]));
    }
    if let Some((soft, _)) = limit("Max locked memory") {
        let bytes = soft.parse().ok();
        let is_low = bytes.is_some_and(|bytes| bytes < LOCKED_BYTES_MIN);
        let grade = if is_low { Grade::Advice } else { Grade::Good };
        let unit = Change::Unit { key: "LimitMEMLOCK", value: "infinity".to_owned() };
        findings.push(LOCKED.found(bytes.map_or(soft.to_owned(), bytes_text), grade, vec![unit]));
    }
}
