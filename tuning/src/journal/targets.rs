//! The kernel files that the tuner may write, whatever a journal or a flag says.

use std::io;

use millrace_host::Host;

/// The files that the checks propose, other than sysctls and block queues. `*` is one name.
const FILES: &[&str] = &[
    "/proc/irq/*/smp_affinity_list",
    "/sys/class/net/*/queues/*/rps_cpus",
    "/sys/devices/system/clocksource/*/current_clocksource",
    "/sys/devices/system/cpu/*/cpufreq/scaling_governor",
    "/sys/kernel/mm/transparent_hugepage/enabled",
];
/// The block devices. A partition uses the queue of its parent.
const DEVICES: &[&str] =
    &["/sys/dev/block/*", "/sys/dev/block/*/..", "/sys/class/block/*", "/sys/class/block/*/.."];
const QUEUE_FILES: &[&str] = &["read_ahead_kb", "scheduler", "write_cache"];

/// Writes a value if that is allowed.
pub(super) fn write(host: &Host, path: &str, value: &str) -> io::Result<()> {
    if !is_allowed(host, path, value) {
        let reason = "the tuner does not write this file or value";
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
    }
    host.write(path, value)
}

pub(super) fn is_allowed(host: &Host, path: &str, value: &str) -> bool {
    if let Some(name) = path.strip_prefix("/proc/sys/") {
        // `verify --try` takes any sysctl, but those with text can name a program that root runs.
        let is_numeric =
            || is_numbers(value) && host.text(path).is_some_and(|current| is_numbers(&current));
        return name.split('/').all(is_name) && (name.starts_with("net/") || is_numeric());
    }

    if let Some((device, file)) = path.split_once("/queue/") {
        return QUEUE_FILES.contains(&file) && matches_any(DEVICES, device);
    }
    matches_any(FILES, path)
}

fn matches_any(patterns: &[&str], path: &str) -> bool {
    patterns.iter().any(|pattern| {
        let mut parts = pattern.split('/').zip(path.split('/'));
        pattern.split('/').count() == path.split('/').count()
            && parts.all(|(expected, part)| expected == part || expected == "*" && is_name(part))
    })
}

fn is_name(part: &str) -> bool {
    !["", ".", ".."].contains(&part)
}

fn is_numbers(text: &str) -> bool {
    !text.trim().is_empty() && text.split_whitespace().all(|word| word.parse::<i128>().is_ok())
}
