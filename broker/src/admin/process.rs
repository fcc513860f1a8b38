//! Reads this process's resource usage from `/proc`.

use std::fs;

use crate::metrics::host::number_after;

/// `USER_HZ`, the unit of times in `/proc`. It is 100 on every supported architecture.
const TICKS_PER_SECOND: u64 = 100;

/// The numbers of fields in `/proc/self/stat`. The state is the first after the command name.
const STATE_FIELD: usize = 3;
const USER_TIME_FIELD: usize = 14;
const SYSTEM_TIME_FIELD: usize = 15;
const START_TIME_FIELD: usize = 22;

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
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let open_fds = fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
        let usage =
            parse(&text("/proc/self/stat"), &text("/proc/self/status"), &text("/proc/stat"));
        Self { open_fds, ..usage }
    }
}

/// Parses the contents of `/proc/self/stat`, `/proc/self/status` and `/proc/stat`.
fn parse(stat: &str, status: &str, system: &str) -> ProcessUsage {
    // The command name in parentheses may contain any character, so fields are counted from its
    // end. Source: proc(5).
    let fields: Vec<&str> =
        stat.rsplit_once(')').map_or("", |(_, rest)| rest).split_whitespace().collect();
    let field = |number: usize| fields.get(number - STATE_FIELD).and_then(|text| text.parse().ok());
    let time_us = |number| field(number).unwrap_or(0_u64) * (1_000_000 / TICKS_PER_SECOND);
    let line = |text, name| number_after(text, name).unwrap_or(0);

    ProcessUsage {
        cpu_us: time_us(USER_TIME_FIELD) + time_us(SYSTEM_TIME_FIELD),
        resident_bytes: line(status, "VmRSS:") << 10,
        virtual_bytes: line(status, "VmSize:") << 10,
        open_fds: 0,
        threads: line(status, "Threads:"),
        start_us: line(system, "btime ") * 1_000_000 + time_us(START_TIME_FIELD),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_name_may_contain_parentheses() {
        // In ticks of 10 ms, the user time is 250, the system time 150 and the start time 300.
        let stat = "1 (a) b) S 0 1 1 0 -1 4194560 9 0 0 0 250 150 0 0 20 0 5 0 300 1 2";
        let usage = parse(stat, "VmSize:\t 20 kB\nVmRSS:\t  8 kB\nThreads:\t5\n", "btime 1000\n");
        assert_eq!(usage.cpu_us, 4_000_000);
        assert_eq!((usage.resident_bytes, usage.virtual_bytes), (8 << 10, 20 << 10));
        assert_eq!((usage.threads, usage.start_us), (5, 1_003_000_000));
    }

    #[test]
    fn unreadable_files_give_zeros() {
        assert_eq!(parse("", "", ""), ProcessUsage::default());
    }
}
