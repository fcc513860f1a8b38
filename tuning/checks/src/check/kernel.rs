//! Checks the kernel version, io_uring and the resource limits of the process.

use millrace_host::Host;
use millrace_text::units::format_binary_bytes;

use crate::finding::{Change, Finding, Grade, Recommendation, Role};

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
const RELEASE_GOOD: (u32, u32) = (6, 1);
/// This is the first kernel with everything that the io_uring driver needs.
const RELEASE_MIN: (u32, u32) = (5, 19);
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

    if let Some(text) = host.kernel_release() {
        let grade = match host.kernel_version().unwrap_or_default() {
            release if release < RELEASE_MIN => Grade::Warning,
            release if release < RELEASE_GOOD => Grade::Advice,
            _ => Grade::Good,
        };
        findings.push(RELEASE.finding(text, grade, Vec::new()));
    }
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
    let is_filtered = host.process().status().is_some_and(|status| status.seccomp == Some(2));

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

    let Some(limits) = host.process().limits() else { return };

    // The broker raises the soft limit by itself.
    let files = limits.open_files_hard;
    let is_low = files.is_some_and(|count| count < FILES_MIN);
    let grade = if is_low { Grade::Warning } else { Grade::Good };
    let current = files.map_or("unlimited".to_owned(), |count| count.to_string());
    let unit = Change::Unit { key: "LimitNOFILE", value: FILES_WANTED.to_string() };
    findings.push(FILES.finding(current, grade, vec![unit]));

    let locked = limits.locked_bytes_soft;
    let is_low = locked.is_some_and(|bytes| bytes < LOCKED_BYTES_MIN);
    let grade = if is_low { Grade::Advice } else { Grade::Good };
    let current = locked.map_or("unlimited".to_owned(), format_binary_bytes);
    let unit = Change::Unit { key: "LimitMEMLOCK", value: "infinity".to_owned() };
    findings.push(LOCKED.finding(current, grade, vec![unit]));
}
