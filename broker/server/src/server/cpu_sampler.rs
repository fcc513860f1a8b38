//! The thread that measures whether the node is short of CPU time. `shared/saturation.rs` decides.

#![expect(clippy::disallowed_methods, reason = "no shard waits for this sleeping thread")]

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use millrace_config::env;
use millrace_host::Host;
use millrace_io::Mono;
use millrace_logging::target;
use millrace_shard::setup::Setup;
use millrace_shard::shared::saturation::CpuSample;
use millrace_uring::{ShardMonitor, sys};
use tracing::info;

/// The interval between two samples. The kernel counts idle time in units of 10 ms.
const INTERVAL_MS: u64 = 100;
/// The interval after one in which the shards have used less than one over [`QUIET_PARTS`] of a CPU.
const QUIET_INTERVAL_MS: u64 = 500;
const QUIET_PARTS: u64 = 20;
/// A saturation ends after this time unless a sample confirms it.
const CONFIRMED_MS: u64 = 1_000;
/// A saturation is logged once it has lasted for [`LOGGED_FROM_MS`], at most once in this time.
const LOG_INTERVAL_MS: u64 = 600_000;
const LOGGED_FROM_MS: u64 = 5_000;

/// The totals at one moment.
struct Totals {
    at: Mono,
    process_ns: u64,
    shards_ns: Vec<u64>,
    cpus: Vec<usize>,
    /// The idle time of `cpus`. It is not read on a quiet node.
    idle_ns: Option<u64>,
}

impl Totals {
    /// Returns `None` once a shard's thread has exited.
    fn read(shards: &[ShardMonitor], reads_idle_time: bool) -> Option<Self> {
        let cpus = sys::allowed_cpus();
        let idle_ns = if reads_idle_time { Host::here().idle_ns(&cpus) } else { None };
        Some(Self {
            at: sys::mono(),
            process_ns: sys::process_cpu_ns(0).unwrap_or(0),
            shards_ns: shards.iter().map(ShardMonitor::cpu_ns).collect::<Option<_>>()?,
            idle_ns,
            cpus,
        })
    }

    fn since(&self, earlier: &Self, usable_millicpus: u64) -> CpuSample {
        let shards = self.shards_ns.iter().zip(&earlier.shards_ns);
        let used_ns = shards.map(|(total, earlier)| total.saturating_sub(*earlier));
        let idle_ns = match (self.idle_ns, earlier.idle_ns) {
            (Some(total), Some(before)) if self.cpus == earlier.cpus => total.checked_sub(before),
            _ => None,
        };

        // A sandbox may deny the affinity mask.
        let allowed_millicpus =
            if self.cpus.is_empty() { u64::MAX } else { self.cpus.len() as u64 * 1_000 };
        CpuSample {
            elapsed_ns: self.at.since(earlier.at),
            shards: self.shards_ns.len() as u64,
            allowed_cpus: self.cpus.len() as u64,
            idle_ns,
            usable_millicpus: usable_millicpus.min(allowed_millicpus),
            process_ns: self.process_ns.saturating_sub(earlier.process_ns),
            shards_ns: used_ns.clone().sum(),
            busiest_shard_ns: used_ns.max().unwrap_or(0),
        }
    }
}

/// Returns the CPU time that the process may use. `cpus` is that in whole CPUs, which rounds a quota.
#[expect(clippy::cast_possible_truncation, reason = "a quota is far below the maximum")]
fn usable_millicpus(host: &Host, cpus: usize) -> u64 {
    host.cpu_quota().map_or(cpus as u64 * 1_000, |quota| (quota * 1_000.0) as u64).max(1)
}

/// Starts the thread, which ends with the shards. `cpus` is the number of CPUs whose time the process
/// may use.
pub(super) fn start(setup: &Arc<Setup>, shards: Vec<ShardMonitor>, cpus: usize) -> io::Result<()> {
    // CPU time cannot be compared with a clock that another process stops and advances.
    if std::env::var_os(env::CLOCK_FILE).is_some() {
        return Ok(());
    }

    let setup = Arc::clone(setup);
    let run = move || run(&setup, &shards, usable_millicpus(&Host::here(), cpus));
    thread::Builder::new().name("millrace-cpu".to_owned()).spawn(run).map(drop)
}

fn run(setup: &Setup, shards: &[ShardMonitor], usable_millicpus: u64) {
    let cpu = &setup.shared.limits.cpu;
    let Some(mut previous) = Totals::read(shards, false) else { return };
    let mut is_quiet = false;
    let mut saturated_since = None;
    let mut saturated_ns = 0;
    let mut logs_from = Mono(0);

    loop {
        thread::sleep(Duration::from_millis(if is_quiet {
            QUIET_INTERVAL_MS
        } else {
            INTERVAL_MS
        }));
        let Some(totals) = Totals::read(shards, !is_quiet) else { return };
        let sample = totals.since(&previous, usable_millicpus);
        let now = totals.at;
        previous = totals;
        is_quiet = sample.shards_ns < sample.elapsed_ns / QUIET_PARTS;

        cpu.set_oversubscribed(sample.is_oversubscribed());
        if !sample.is_saturated(saturated_since.is_some()) {
            if saturated_since.take().is_some() {
                cpu.set_saturated_until(now);
            }
            continue;
        }

        cpu.set_saturated_until(now.plus_ms(CONFIRMED_MS));
        saturated_ns += sample.elapsed_ns;
        // This thread is the only writer of that counter.
        if let Some(counters) = setup.shared.shard_counters[0].get() {
            counters.cpu_saturated_seconds.set(saturated_ns / 1_000_000_000);
        }

        let since: Mono = *saturated_since.get_or_insert(now);
        if now >= since.plus_ms(LOGGED_FROM_MS) && now >= logs_from {
            logs_from = now.plus_ms(LOG_INTERVAL_MS);
            info!(
                target: target::SERVER,
                "the node is short of CPU time, so it may delay replicated appends to write them \
                 together; see millrace.coalesce.max.ms"
            );
        }
    }
}
