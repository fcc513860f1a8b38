//! The threads that examine the disks and the shards, so that no shard has to wait for either.
//!
//! Each directory has a thread that probes its disk with a synced write, and hangs with the disk.
//! Each file system has another that measures its free space, which must not wait for that sync.
//! The watchdog's own thread only reads counters, and passes them to the [`StallDetector`].

#![expect(clippy::disallowed_methods, reason = "these threads sleep, and no shard waits for them")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use std::{io, thread};

use millrace_config::LogDir;
use millrace_engine::{DiskBudget, SpaceLevel};
use millrace_logging::target;
use millrace_shard::health::{Sample, StallDetector, StallTimeout, Stalls, space_interval_ms};
use millrace_shard::setup::Setup;
use millrace_shard::{DiskSpace, Shard};
use millrace_turns::Observer;
use millrace_uring::{DirectoryLock, FilePool, ShardMonitor, Shards, sys};
use tracing::warn;

use super::directories::{Directories, count_strays, is_unmounted, share_space};
use super::shard_cpu::CpuMeter;

/// The interval between two checks if stalls are not detected.
const MEASURE_MS: u64 = 1_000;
/// The shortest interval between two measurements that a [`DiskBudget`] requests.
const MEASURE_MS_MIN: u64 = 2;
/// The interval between two counts of a log directory's strays.
const STRAYS_MS: u64 = 10_000;

/// The latest results of all threads, which the shards read between their turns.
#[derive(Debug)]
pub(super) struct Observations {
    version: AtomicU64,
    /// The lock is never held during a system call.
    latest: Mutex<Snapshot>,
    /// The budget of each directory.
    budgets: Vec<Arc<DiskBudget>>,
    /// The file systems whose threads have not started yet.
    meters: Mutex<Vec<SpaceMeter>>,
}

/// Measures the free space of one file system.
#[derive(Debug)]
struct SpaceMeter {
    /// The directories on the file system, with their indexes.
    dirs: Vec<(usize, LogDir)>,
    budget: Arc<DiskBudget>,
    requests: Receiver<()>,
}

impl SpaceMeter {
    /// Measures periodically and on request, until `observations` is dropped.
    fn run(&self, observations: &Weak<Observations>, shards: &[ShardMonitor]) {
        loop {
            thread::sleep(Duration::from_millis(MEASURE_MS_MIN));
            let interval_ms = space_interval_ms(self.budget.usage().level);
            let _ = self.requests.recv_timeout(Duration::from_millis(interval_ms));
            let Some(observations) = observations.upgrade() else { return };

            let previous = self.budget.usage();
            self.measure(&observations);

            let usage = self.budget.usage();
            if usage.level != previous.level || usage.level == SpaceLevel::Full {
                shards.iter().for_each(ShardMonitor::wake);
            } else if usage.is_scarce() || previous.is_scarce() {
                shards[0].wake();
            }
        }
    }

    fn measure(&self, observations: &Observations) {
        let mut space = None;
        self.budget.measure(|| {
            // The path of an unmounted directory leads to another file system.
            let mut mounted = self.dirs.iter().filter(|(_, dir)| !is_unmounted(dir));
            space = mounted.find_map(|(_, dir)| space_of(dir));
            space.map(|space| (space.bytes_total, space.bytes_usable))
        });

        for (index, dir) in &self.dirs {
            // One mount of a file system may be read-only while another is not.
            let space = if self.dirs.len() == 1 { space } else { space_of(dir) };
            observations.update(|latest| latest.dirs[*index].space = space);
        }
    }
}

#[derive(Clone, Debug)]
struct Snapshot {
    dirs: Vec<Measurement>,
    stalls: Arc<Stalls>,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    space: Option<DiskSpace>,
    is_unmounted: bool,
    strays: u64,
}

fn space_of(dir: &LogDir) -> Option<DiskSpace> {
    let info = if dir.failure.is_none() { sys::fs_info_at(&dir.path).ok() } else { None };
    info.map(|info| DiskSpace {
        bytes_total: info.bytes_total,
        bytes_usable: info.bytes_free,
        is_read_only: info.is_read_only,
    })
}

impl Observations {
    /// Measures the directories once, so that the first turn of each shard knows their space.
    pub(super) fn new(directories: &Directories, shards: u16) -> Self {
        let mut dirs: Vec<Measurement> = Vec::new();
        let mut budgets = Vec::new();
        let mut meters: Vec<SpaceMeter> = Vec::new();
        for (index, dir) in directories.all().enumerate() {
            let space = space_of(dir);
            dirs.push(Measurement { space, is_unmounted: is_unmounted(dir), strays: 0 });

            let shared = meters.iter().position(|meter| share_space(&meter.dirs[0].1, dir));
            let position = shared.unwrap_or_else(|| {
                let (sender, requests) = mpsc::sync_channel(1);
                let budget = Arc::new(DiskBudget::new(shards, sender));
                budget.measure(|| space.map(|space| (space.bytes_total, space.bytes_usable)));
                meters.push(SpaceMeter { dirs: Vec::new(), budget, requests });
                meters.len() - 1
            });
            let meter = &mut meters[position];
            meter.dirs.push((index, dir.clone()));
            budgets.push(Arc::clone(&meter.budget));
        }

        let meters = Mutex::new(meters);
        let latest = Mutex::new(Snapshot { dirs, stalls: Arc::default() });
        Self { version: AtomicU64::new(1), latest, budgets, meters }
    }

    /// Returns the budgets of the first `count` directories.
    pub(super) fn budgets(&self, count: usize) -> Vec<Arc<DiskBudget>> {
        self.budgets[..count].to_vec()
    }

    fn update(&self, change: impl FnOnce(&mut Snapshot)) {
        change(&mut self.lock());
        self.version.fetch_add(1, Ordering::Release);
    }

    fn lock(&self) -> MutexGuard<'_, Snapshot> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Observer for Observations {
    fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    #[cold]
    fn report_to(&self, shard: &mut Shard) {
        let Snapshot { dirs, stalls } = self.lock().clone();
        let log_dirs = &dirs[..shard.setup().log_dirs.len()];

        shard.set_stalls(stalls);
        shard.set_stray_count(log_dirs.iter().map(|dir| dir.strays).sum());
        shard.set_disk_space(log_dirs.iter().map(|dir| dir.space).collect());
        for (index, _) in dirs.iter().enumerate().filter(|(_, dir)| dir.is_unmounted) {
            shard.lose_dir(index);
        }
    }
}

/// Starts the threads, which end once `observations` is dropped. `locks` has an entry for each
/// directory that is usable.
pub(super) fn start<R>(
    setup: &Arc<Setup>,
    shards: &Shards<R>,
    locks: &[Arc<DirectoryLock>],
    observations: &Arc<Observations>,
) -> io::Result<()> {
    for meter in observations.meters.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
        let observations = Arc::downgrade(observations);
        let monitors = shards.monitors();
        let run = move || meter.run(&observations, &monitors);
        thread::Builder::new().name("millrace-space".to_owned()).spawn(run)?;
    }

    let timeout = StallTimeout::of(setup);
    let mut locks = locks.iter();
    let mut disks = Vec::new();

    for (index, dir) in setup.dirs().cloned().enumerate() {
        let probes = Arc::new(AtomicU64::new(0));
        disks.push(Disk {
            probes: Arc::clone(&probes),
            pool: Arc::clone(&shards.file_pools()[index]),
            device: dir.identity.map(|(device, _)| device),
            device_writes: 0,
        });

        let lock = if dir.failure.is_none() { locks.next().map(Arc::downgrade) } else { None };
        let interval_ms = timeout.map_or(MEASURE_MS, StallTimeout::probe_ms);
        let pool = Arc::clone(&shards.file_pools()[index]);
        let mut was_failing = false;
        let mut strays_due = sys::mono();
        repeat("millrace-disk", interval_ms, observations, move |observations| {
            if let Some(lock) = lock.as_ref().and_then(Weak::upgrade) {
                let is_unmounted = is_unmounted(&dir);
                if observations.lock().dirs[index].is_unmounted != is_unmounted {
                    observations.update(|latest| latest.dirs[index].is_unmounted = is_unmounted);
                }

                if strays_due <= sys::mono() {
                    strays_due = sys::mono().plus_ms(STRAYS_MS);
                    let strays = count_strays(&dir);
                    observations.update(|latest| latest.dirs[index].strays = strays);
                }

                if timeout.is_some() && !is_unmounted {
                    // A disk that returns an error is not stalled. The logs handle their own errors.
                    let result = pool.probe(|| lock.probe_disk());
                    if !was_failing && let Err(error) = &result {
                        warn!(target: target::STORAGE, "{}: cannot sync a test write: {error}", dir.path.display());
                    }
                    was_failing = result.is_err();
                }
            }
            // An offline directory also counts its probes, so that it never appears stalled.
            probes.fetch_add(1, Ordering::Relaxed);
        })?;
    }

    let mut cpu_meter = CpuMeter::new(setup, shards.monitors(), sys::mono());
    let mut watchdog = timeout.map(|timeout| Watchdog {
        setup: Arc::clone(setup),
        detector: StallDetector::new(setup, timeout),
        disks,
        shards: shards.monitors(),
    });
    let interval_ms = timeout.map_or(MEASURE_MS, StallTimeout::sample_ms);
    repeat("millrace-watch", interval_ms, observations, move |observations| {
        cpu_meter.sample(sys::mono());
        if let Some(watchdog) = &mut watchdog {
            watchdog.check(observations);
        }
    })
}

/// Runs `task` at an interval on a new thread, until `observations` is dropped.
fn repeat(
    name: &str,
    interval_ms: u64,
    observations: &Arc<Observations>,
    mut task: impl FnMut(&Observations) + Send + 'static,
) -> io::Result<()> {
    let observations = Arc::downgrade(observations);
    let run = move || {
        loop {
            thread::sleep(Duration::from_millis(interval_ms));
            let Some(observations) = observations.upgrade() else { return };
            task(&observations);
        }
    };
    thread::Builder::new().name(name.to_owned()).spawn(run).map(drop)
}

struct Disk {
    probes: Arc<AtomicU64>,
    pool: Arc<FilePool>,
    device: Option<u64>,
    device_writes: u64,
}

impl Disk {
    fn sample(&mut self) -> Sample {
        // Network and overlay file systems have no block device, so only their fsyncs count.
        if let Some(writes) = self.device.and_then(sys::device_writes) {
            self.device_writes = writes;
        }
        Sample {
            completions: self.probes.load(Ordering::Relaxed),
            activity: self.device_writes.wrapping_add(self.pool.syncs()),
        }
    }
}

struct Watchdog {
    setup: Arc<Setup>,
    detector: StallDetector,
    disks: Vec<Disk>,
    shards: Vec<ShardMonitor>,
}

impl Watchdog {
    /// Samples the disks and the shards, isolates the file pools of unresponsive disks, and
    /// publishes the result.
    fn check(&mut self, observations: &Observations) {
        let sample = |shard: &ShardMonitor| {
            Some(Sample { completions: shard.turns(), activity: shard.cpu_ns()? })
        };
        // A shard's thread exits only when the process is about to end.
        let Some(shards) = self.shards.iter().map(sample).collect::<Option<Vec<_>>>() else {
            return;
        };
        let dirs: Vec<Sample> = self.disks.iter_mut().map(Disk::sample).collect();
        let stalls = self.detector.observe(sys::mono(), &dirs, &shards);

        for (disk, status) in self.disks.iter().zip(&stalls.dirs) {
            disk.pool.set_isolated(status.is_unresponsive || status.is_stalled);
        }
        // This thread is the only writer of these gauges, because shard 0 itself may be stalled.
        if let Some(counters) = self.setup.shared.shard_counters[0].get() {
            counters.log_dirs_stalled.set(stalls.stalled_dirs() as u64);
            counters.shards_stalled.set(stalls.stalled_shards() as u64);
        }

        if observations.lock().stalls != stalls {
            observations.update(|latest| latest.stalls = stalls);
            self.shards[0].wake();
        }
        // An idle shard must run a turn now and then, or it would appear stalled.
        for (index, shard) in self.shards.iter().enumerate() {
            if self.detector.needs_turn(index) {
                shard.wake();
            }
        }
    }
}
