//! Measures how busy a target on this machine was during the measured time.

use std::collections::BTreeMap;
use std::time::Instant;

use super::watch::Watch;
use crate::cgroup::CpuUsage;
use crate::machine::hardware::{DeviceCounters, Devices};
use crate::machine::usage::Usage;

/// The counters of the target and its machine at one moment.
struct Reading {
    at: Instant,
    cpu_s: f64,
    threads: BTreeMap<usize, u64>,
    devices: DeviceCounters,
}

/// The first reading of a run, and the usage since then.
pub(super) struct Gauge {
    devices: Devices,
    first: Option<Reading>,
    pub(super) usage: Option<Usage>,
}

impl Gauge {
    pub(super) fn new(watch: &Watch) -> Self {
        Self { devices: watch.devices(), first: None, usage: None }
    }

    /// Takes a reading. `cpu_s` is the target's CPU time so far.
    pub(super) fn read(&mut self, watch: &Watch, cpu_s: f64) {
        let Ok(devices) = self.devices.counters() else { return };
        let now = Reading { at: Instant::now(), cpu_s, threads: watch.threads(), devices };
        let Some(first) = &self.first else {
            self.first = Some(now);
            return;
        };

        let seconds = (now.at - first.at).as_secs_f64();
        let (host, steal) = self.devices.use_between(&first.devices, &now.devices, seconds);
        let growth =
            |(id, ns): (&usize, &u64)| ns.saturating_sub(*first.threads.get(id).unwrap_or(&0));
        self.usage = Some(Usage {
            seconds,
            cpu: CpuUsage { cpu_s: now.cpu_s - first.cpu_s, ..CpuUsage::default() },
            thread_busy: now.threads.iter().map(growth).max().unwrap_or(0) as f64 / 1e7 / seconds,
            host,
            steal,
            ..Usage::default()
        });
    }
}
