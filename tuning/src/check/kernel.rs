//! Checks the kernel version, io_uring and the resource limits of the process.

use crate::finding::{Change, Finding, Grade, Recommendation, Role, bytes_text};
use crate::host::Host;

/// The kernel features that can only be found by probing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kernel {
    /// Whether the broker would use io_uring.
    pub has_uring: bool,
    /// The io_uring features in use, or the reason why io_uring is unavailable.
    pub reason: String,
}

impl Kernel {
    /// Probes the running kernel.
    pub fn here() -> Self {
        let report = millrace_uring::probe(millrace_uring::Backend::Auto);
        Self { has_uring: report.backend == millrace_uring::Backend::Uring, reason: report.reason }
    }
}

/// This is the first kernel that runs a ring's work without interrupting its thread (DEFER_TASKRUN).
const RELEASE_GOOD: (u64, u64) = (6, 1);
/// This is the first kernel with everything that the io_uring driver needs.
const RELEASE_MIN: (u64, u64) = (5, 19);
/// A busy broker needs this many file descriptors for its connections and segments.
const FILES_MIN: u64 = 65_536;
const FILES_WANTED: u64 = 1_048_576;
/// This is the kernel's default since 5.16.
const LOCKED_BYTES_MIN: u64 = 8 << 20;

pub(super) fn check(host: &Host, kernel: &Kernel, findings: &mut Vec<Finding>) {
    check_release(host, findings);
    check_uring(host, kernel, findings);
    check_limits(host, findings);
}

fn check_release(host: &Host, findings: &mut Vec<Finding>) {
    const RELEASE: Recommendation = Recommendation {
        name: "kernel",
        recommended: "6.1 or newer",
        reason: "newer kernels defer io_uring completion work instead of interrupting the broker",
        role: Role::Root,
    };

    if let Some(text) = host.text("/proc/sys/kernel/osrelease") {
        let grade = match parse_release(&text) {
            release if release < RELEASE_MIN => Grade::Warning,
            release if release < RELEASE_GOOD => Grade::Advice,
            _ => Grade::Good,
        };
        findings.push(RELEASE.finding(text, grade, Vec::new()));
    }
}

/// Returns the major and the minor number of a kernel release.
pub(super) fn parse_release(text: &str) -> (u64, u64) {
    let mut parts = text.split(|c: char| !c.is_ascii_digit()).filter_map(|part| part.parse().ok());
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0))
}

fn check_uring(host: &Host, kernel: &Kernel, findings: &mut Vec<Finding>) {
    const URING: Recommendation = Recommendation {
        name: "io_uring",
        recommended: "allowed",
        reason: "without io_uring the broker uses epoll, which costs a system call per operation",
        role: Role::Container,
    };

    let disabled = host.number("/proc/sys/kernel/io_uring_disabled").unwrap_or(0);
    // Seccomp mode 2 means that a filter is installed.
    let is_filtered = host.process_text("status").is_some_and(|status| {
        status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "2"]))
    });

    let mut current = kernel.reason.clone();
    let mut changes = Vec::new();
    let mut recommendation = URING;
    if !kernel.has_uring && disabled > 0 {
        current = format!("kernel.io_uring_disabled is {disabled}");
        changes.push(Change::sysctl("kernel.io_uring_disabled", 0));
        recommendation.role = Role::Root;
    } else if !kernel.has_uring && is_filtered {
        current = format!("{current}; a seccomp filter is active");
    }

    let grade = if kernel.has_uring { Grade::Good } else { Grade::Warning };
    findings.push(recommendation.finding(current, grade, changes));
}

fn check_limits(host: &Host, findings: &mut Vec<Finding>) {
    const FILES: Recommendation = Recommendation {
        name: "open files",
        recommended: "65536 or more",
        reason: "each connection and log segment needs a file descriptor, and at the limit new connections fail",
        role: Role::Root,
    };
    const LOCKED: Recommendation = Recommendation {
        name: "locked memory",
        recommended: "8 MiB or more",
        reason: "many kernels charge io_uring to this limit; if it is too low, shards fall back to \
            epoll and `tune probe` fails",
        role: Role::Root,
    };

    let limits = host.process_text("limits").unwrap_or_default();
    // This returns the soft and the hard limit, each a number or `unlimited`.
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
        findings.push(FILES.finding(hard, grade, vec![unit]));
    }

    if let Some((soft, _)) = limit("Max locked memory") {
        let bytes = soft.parse().ok();
        let is_low = bytes.is_some_and(|bytes| bytes < LOCKED_BYTES_MIN);
        let grade = if is_low { Grade::Advice } else { Grade::Good };
        let unit = Change::Unit { key: "LimitMEMLOCK", value: "infinity".to_owned() };
        findings.push(LOCKED.finding(bytes.map_or(soft.to_owned(), bytes_text), grade, vec![unit]));
    }
}
