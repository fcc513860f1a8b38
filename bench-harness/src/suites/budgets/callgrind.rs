//! Runs a broker under callgrind and reads its counts.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, symlink};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_client::Security;
use millrace_host::Process;
use millrace_io::Now;
use millrace_load::process::free_port;
use tempfile::TempDir;

use crate::run::broker::Broker;
use crate::server::{Placement, Server, Spec};
use crate::suites::trio::wait_for;

/// With `SCHED_BATCH`, a broker that wakes does not preempt the client on their shared CPU, so it
/// always finds a whole request in its socket. Callgrind writes a numbered profile whenever the
/// shard is about to wait.
const LAUNCHER: &str = r#"#!/bin/sh
export MILLRACE_CLOCK_FILE="${0%/*}/clock"
exec chrt --batch 0 valgrind --quiet --tool=callgrind --collect-systime=yes --compress-strings=no \
    --instr-atstart=no --vgdb-prefix="${0%/*}/vgdb" --dump-before='*epoll_wait*' \
    --callgrind-out-file="${0%/*}/profile" "${0%/*}/millrace" "$@"
"#;
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// The counts of one or more profiles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) instructions: u64,
    pub(super) allocations: u64,
    pub(super) system_calls: u64,
}

/// The profiles of one step, and their counts.
#[derive(Clone)]
pub(super) struct StepProfile {
    pub(super) totals: Totals,
    pub(super) profiles: Vec<String>,
}

/// A broker that runs under callgrind.
pub(super) struct Profiled {
    pub server: Server,
    dir: TempDir,
    /// The file from which the broker takes its time, unless it has only zeros.
    clock: File,
    /// The number of profiles that have been read.
    dumps: u32,
}

impl Profiled {
    /// Starts the broker with additional `arguments`. It does not wait for the first response.
    pub(super) fn launch(spec: &Spec, placement: &Placement, arguments: &[String]) -> Result<Self> {
        let valgrind = Command::new("valgrind").arg("--version").output();
        valgrind.context("cannot run valgrind; install it and put it on the PATH")?;

        let dir = tempfile::tempdir_in(&placement.dir)?;
        let mut spec = spec.clone();
        let Spec::Millrace { program, .. } = &mut spec else { bail!("budgets need Millrace") };

        // The launcher script replaces the program, and finds the broker in its own directory.
        let target = program.canonicalize();
        let target = target.with_context(|| format!("cannot find {}", program.display()))?;
        symlink(target, dir.path().join("millrace"))?;
        *program = dir.path().join("launch");
        std::fs::write(&*program, LAUNCHER)?;
        std::fs::set_permissions(&*program, std::fs::Permissions::from_mode(0o700))?;

        let clock = File::create(dir.path().join("clock"))?;
        clock.set_len(size_of::<[u64; 2]>() as u64)?;

        let server = Server::launch_at(&spec, placement, free_port()?, arguments)?;
        Ok(Self { server, dir, clock, dumps: 0 })
    }

    /// Waits until the broker responds.
    pub(super) fn await_start(&mut self, security: &Security) -> Result<()> {
        let address = self.server.addr().to_string();
        wait_for("the broker", || {
            Ok(self.server.has_exited()? || Broker::connect(&address, security).is_ok())
        })?;
        ensure!(!self.server.has_exited()?, "the broker exited:\n{}", self.server.log_tail());
        Ok(())
    }

    /// Turns the instrumentation on.
    ///
    /// To write a profile, callgrind visits all code that it has ever instrumented, so the code of the
    /// startup is left out.
    pub(super) fn start_counting(&self) -> Result<()> {
        let output = Command::new("vgdb")
            .arg(format!("--vgdb-prefix={}/vgdb", self.dir.path().display()))
            .args(["instrumentation", "on"])
            .output()
            .context("cannot run Valgrind's vgdb")?;
        ensure!(
            output.status.success(),
            "vgdb failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Stops the broker's clocks at `now`.
    pub(super) fn set_time(&self, now: Now) -> Result<()> {
        let times = [now.mono.0, u64::try_from(now.wall.0)? * 1_000_000];
        Ok(self.clock.write_all_at(times.map(u64::to_ne_bytes).as_flattened(), 0)?)
    }

    /// Returns what all threads did since the previous call. The broker must be idle.
    pub(super) fn take(&mut self) -> Result<StepProfile> {
        let is_first = self.dumps == 0;
        let mut totals = Totals::default();
        let mut profiles = Vec::new();
        let path = |number| self.dir.path().join(format!("profile.{number}"));

        while let Ok(profile) = std::fs::read_to_string(path(self.dumps + 1)) {
            // A timer may have woken the broker, which is then still writing this profile.
            if !profile.contains("\ntotals: ") {
                break;
            }
            self.dumps += 1;
            totals = add(totals, &profile)?;
            profiles.push(profile);
        }

        // The first step of every case allocates.
        ensure!(
            !is_first || totals.allocations > 0,
            "callgrind saw no allocation; the broker needs symbols"
        );
        Ok(StepProfile { totals, profiles })
    }

    /// Returns whether no thread is runnable (state R) or in an uninterruptible wait (state D).
    fn is_asleep(&self) -> Result<bool> {
        let threads = Process::of(self.server.pid()).threads();
        ensure!(!threads.is_empty(), "the broker has ended");

        let mut states = threads.iter().filter_map(|(_, thread)| Some(thread.stat()?.state));
        Ok(!states.any(|state| matches!(state, 'R' | 'D')))
    }
}

/// Waits until no thread of the brokers is running, so that the next request gets its own turns.
pub(super) fn await_idle(brokers: &[Profiled]) -> Result<()> {
    let started = Instant::now();
    loop {
        let mut are_all_asleep = true;
        for broker in brokers {
            are_all_asleep &= broker.is_asleep()?;
        }
        if are_all_asleep {
            return Ok(());
        }

        ensure!(started.elapsed() < IDLE_TIMEOUT, "the broker does not become idle");
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Adds a profile to the totals. Source: Valgrind's "Callgrind Format Specification".
fn add(totals: Totals, profile: &str) -> Result<Totals> {
    ensure!(profile.contains("\nevents: Ir sysCount"), "the profile has unexpected events");

    let Totals { mut instructions, mut allocations, mut system_calls } = totals;
    let mut function = "";
    let mut callee = "";
    let mut lines = profile.lines();

    while let Some(line) = lines.next() {
        if let Some(name) = line.strip_prefix("fn=") {
            function = name;
        } else if let Some(name) = line.strip_prefix("cfn=") {
            callee = name;
        } else if let Some(calls) = line.strip_prefix("calls=") {
            // A call from one allocator function to another is the same allocation.
            if is_allocator(callee) && callee.contains("alloc") && !is_allocator(function) {
                allocations += calls.split(' ').next().unwrap_or_default().parse::<u64>()?;
            }
            // The next line has the inclusive cost of these calls, which the callee also lists.
            lines.next();
        } else if line.starts_with(|first| matches!(first, '0'..='9' | '+' | '-' | '*'))
            && !is_clock(function)
        {
            // A cost line has a source position, and then the events. Omitted ones are zero.
            let mut costs = line.split_whitespace().skip(1).map(str::parse::<u64>);
            instructions += costs.next().unwrap_or(Ok(0))?;
            system_calls += costs.next().unwrap_or(Ok(0))?;
        }
    }
    Ok(Totals { instructions, allocations, system_calls })
}

/// Returns whether a function reads or calibrates a clock. Valgrind disables the vDSO and slows the
/// broker, so these functions would make system calls and run far more often than they really do.
fn is_clock(function: &str) -> bool {
    ["clock_gettime", "millrace_uring::clock::", "quanta::"]
        .iter()
        .any(|name| function.contains(name))
}

/// Returns whether a function belongs to mimalloc, whose entry points differ between its versions,
/// or is an entry point of the C library's allocator.
fn is_allocator(function: &str) -> bool {
    function.trim_start_matches('_').starts_with("mi_")
        || ["malloc", "calloc", "realloc"].contains(&function)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_are_not_counted_twice_and_clocks_not_at_all() {
        let profile = "version: 1\nevents: Ir sysCount sysTime\nsummary: 175 7\n\
            fn=turn\n0 100\ncfn=mi_malloc_aligned\ncalls=3 0 \n0 60\ncfn=send\ncalls=2 0\n* 9 2\n\
            fn=mi_malloc_aligned\n+1 60\ncfn=mi_malloc\ncalls=1 0\n0 0\n\
            fn=send\n-1 9 2 1\nfn=clock_gettime@@GLIBC_2.17\n7 6 5\n";

        let totals = add(Totals { instructions: 1000, ..Totals::default() }, profile).unwrap();

        // The functions' own instructions are 100, 60 and 9, and only `turn`'s calls allocate.
        assert_eq!(totals, Totals { instructions: 1169, allocations: 3, system_calls: 2 });
        assert!(add(Totals::default(), "version: 1\nevents: Dr\n").is_err());
    }

    #[test]
    fn every_entry_point_that_allocates_is_counted() {
        let allocations = |callee| {
            let profile = format!("\nevents: Ir sysCount\nfn=turn\ncfn={callee}\ncalls=1 0\n0 1\n");
            add(Totals::default(), &profile).unwrap().allocations
        };

        for callee in ["mi_wmalloc_small", "mi_wzalloc_small", "mi_realloc_aligned", "calloc"] {
            assert_eq!(allocations(callee), 1, "{callee}");
        }
        for callee in ["mi_free_small_nonnull", "free", "alloc::raw_vec::finish_grow"] {
            assert_eq!(allocations(callee), 0, "{callee}");
        }
    }
}
