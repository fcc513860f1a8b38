//! Decides whether a disk or a shard is stalled, from counters that the server's watchdog or the
//! simulator samples.
//!
//! Load makes a resource slow, but it keeps working: a thread uses CPU time, and a disk completes
//! other writes. Only a resource that does neither its task nor anything else is stalled after the
//! timeout.
//!
//! A resource that works again stays stalled for a *hold-down*, so that a failing disk does not
//! interrupt producers again and again. That applies only while the cluster can spare the node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use millrace_config::{View, setting};
use millrace_engine::SpaceLevel;
use millrace_io::Mono;
use millrace_logging::target;
use tracing::{error, info};

use crate::setup::Setup;

/// A resource that is active but completes nothing is stalled after this many timeouts.
const ACTIVE_TIMEOUTS: u64 = 4;
/// A resource must work for one timeout to recover. Each relapse doubles that, at most this often.
const RECOVERY_DOUBLINGS_MAX: u32 = 3;
/// Earlier stalls are forgotten when a resource has worked for this many timeouts.
const RELAPSE_TIMEOUTS: u64 = 40;

/// Returns the longest interval between two measurements of a disk's free space, in ms.
pub const fn space_interval_ms(level: SpaceLevel) -> u64 {
    match level {
        SpaceLevel::Ample | SpaceLevel::Low => 1_000,
        // Producers are refused until a measurement shows that space was freed.
        SpaceLevel::Full => 200,
    }
}

/// `millrace.stall.timeout.ms`, and the intervals that follow from it.
#[derive(Clone, Copy, Debug)]
pub struct StallTimeout(u64);

impl StallTimeout {
    /// Returns `None` if the detection is disabled.
    pub fn of(setup: &Setup) -> Option<Self> {
        let ms = View::of(&setup.statics).unsigned(setting!("millrace.stall.timeout.ms"));
        (ms > 0).then_some(Self(ms))
    }

    /// The interval at which an idle resource is given a task.
    pub fn probe_ms(self) -> u64 {
        (self.0 / 7).clamp(10, 1_000)
    }

    /// The interval between two observations.
    pub fn sample_ms(self) -> u64 {
        self.probe_ms() / 2
    }

    /// The time for which name servers may return a node's previous address. By default it covers
    /// two layers of caches that keep a name for 30 s each.
    pub(crate) const fn name_cache_ms(self) -> u64 {
        self.0.saturating_mul(9)
    }

    /// The time for which a resource must work to recover. `stalls` includes the current one.
    pub(crate) fn hold_down_ms(self, stalls: u32) -> u64 {
        self.0 << stalls.saturating_sub(1).min(RECOVERY_DOUBLINGS_MAX)
    }

    /// The time of work after which earlier stalls are forgotten.
    pub(crate) const fn relapse_ms(self) -> u64 {
        RELAPSE_TIMEOUTS * self.0
    }

    /// The time after which a resource is unresponsive.
    pub(crate) const fn unresponsive_ms(self) -> u64 {
        self.0 / 3
    }
}

/// Returns `millrace.slow.follower.ms`, or `None` if slow nodes are not detected. The
/// `kafka_timeout` that the caller would shorten keeps its meaning unless it has its default value.
pub(crate) fn slow_follower_ms(setup: &Setup, kafka_timeout: &str) -> Option<u64> {
    let ms = View::of(&setup.statics).unsigned(setting!("millrace.slow.follower.ms"));
    let is_chosen = setup.statics.differs_from_default(kafka_timeout);
    (ms > 0 && !is_chosen && StallTimeout::of(setup).is_some()).then_some(ms)
}

/// What a resource has done since the previous observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Completed,
    Active,
    None,
}

/// The health of one resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The resource has completed nothing recently. Load can cause that, so it is only a reason to
    /// send new work elsewhere.
    pub is_unresponsive: bool,
    /// The resource has stalled, and has not worked long enough since.
    pub is_stalled: bool,
}

impl Status {
    /// Whether the resource is stalled and has not begun to work again.
    pub(crate) const fn is_failing(self) -> bool {
        self.is_stalled && self.is_unresponsive
    }
}

/// Derives the [`Status`] of one resource from observations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tracker {
    status: Status,
    observed_at: Option<Mono>,
    /// The time since the last completion.
    waiting_ms: u64,
    /// The time since the last completion or activity.
    inactive_ms: u64,
    /// The time since the resource was last unresponsive.
    working_ms: u64,
    recent_stalls: u32,
}

impl Tracker {
    pub(crate) const fn status(&self) -> Status {
        self.status
    }

    /// Records an observation. Returns whether the resource has stalled or recovered with it.
    pub(crate) fn observe(&mut self, timeout: StallTimeout, now: Mono, progress: Progress) -> bool {
        // A long gap means that the observer did not run, as when the whole process is suspended.
        let gap_ms = self.observed_at.replace(now).map_or(0, |last| now.since(last) / 1_000_000);
        // Such a gap counts as only one probe interval.
        let elapsed_ms = gap_ms.min(timeout.probe_ms());

        self.waiting_ms =
            if progress == Progress::Completed { 0 } else { self.waiting_ms + elapsed_ms };
        self.inactive_ms =
            if progress == Progress::None { self.inactive_ms + elapsed_ms } else { 0 };
        self.status.is_unresponsive = self.waiting_ms > timeout.unresponsive_ms();
        self.working_ms =
            if self.status.is_unresponsive { 0 } else { self.working_ms + elapsed_ms };

        let was_stalled = self.status.is_stalled;
        if was_stalled {
            self.status.is_stalled = self.working_ms < timeout.hold_down_ms(self.recent_stalls);
        } else if self.inactive_ms >= timeout.0 || self.waiting_ms >= ACTIVE_TIMEOUTS * timeout.0 {
            self.status.is_stalled = true;
            self.recent_stalls += 1;
        } else if self.working_ms >= timeout.relapse_ms() {
            self.recent_stalls = 0;
        }

        self.check_invariants();
        self.status.is_stalled != was_stalled
    }

    /// Ends the stall of a resource that works again. Returns whether there was one.
    pub(crate) const fn end_hold_down(&mut self) -> bool {
        let is_held_down = self.status.is_stalled && !self.status.is_unresponsive;
        if is_held_down {
            self.status.is_stalled = false;
        }
        is_held_down
    }

    fn check_invariants(&self) {
        debug_assert!(self.inactive_ms <= self.waiting_ms, "a completion is also activity");
        debug_assert!(!self.status.is_stalled || self.recent_stalls > 0, "a stall is counted");
    }
}

/// Two counters of a resource. Only their changes matter.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    /// The turns of a shard, or the completed probes of a disk.
    pub completions: u64,
    /// The CPU time of a shard, or all completed writes of a disk.
    pub activity: u64,
}

impl Sample {
    const fn progress_since(self, earlier: Self) -> Progress {
        if self.completions != earlier.completions {
            Progress::Completed
        } else if self.activity != earlier.activity {
            Progress::Active
        } else {
            Progress::None
        }
    }
}

/// The health of a node's resources. Both lists are empty before the first observation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stalls {
    /// The status of each of [`Setup::dirs`].
    pub dirs: Vec<Status>,
    /// The status of each shard.
    pub shards: Vec<Status>,
}

impl Stalls {
    /// Returns the number of stalled log directories.
    pub fn stalled_dirs(&self) -> usize {
        self.dirs.iter().filter(|dir| dir.is_stalled).count()
    }

    /// Returns the number of stalled shards.
    pub fn stalled_shards(&self) -> usize {
        self.shards.iter().filter(|shard| shard.is_stalled).count()
    }

    pub(crate) fn is_shard_unresponsive(&self, shard: usize) -> bool {
        self.shards.get(shard).is_some_and(|status| status.is_unresponsive)
    }
}

#[derive(Debug)]
struct Resource {
    name: String,
    last: Sample,
    tracker: Tracker,
}

impl Resource {
    fn new(name: String) -> Self {
        Self { name, last: Sample::default(), tracker: Tracker::default() }
    }

    fn observe(
        &mut self,
        timeout: StallTimeout,
        now: Mono,
        sample: Sample,
        allows_hold_down: bool,
    ) -> Status {
        let progress = sample.progress_since(std::mem::replace(&mut self.last, sample));
        let has_changed = self.tracker.observe(timeout, now, progress)
            || !allows_hold_down && self.tracker.end_hold_down();

        let status = self.tracker.status();
        if has_changed && status.is_stalled {
            error!(
                target: target::SERVER,
                "{} is stalled: it has not responded for {} ms", self.name, self.tracker.waiting_ms
            );
        } else if has_changed {
            info!(target: target::SERVER, "{} has recovered from its stall", self.name);
        }
        status
    }
}

/// Tracks all directories and shards of a node, and logs their stalls.
#[derive(Debug)]
pub struct StallDetector {
    timeout: StallTimeout,
    allows_hold_down: Arc<AtomicBool>,
    dirs: Vec<Resource>,
    shards: Vec<Resource>,
}

impl StallDetector {
    /// Creates a detector for which all resources are healthy.
    pub fn new(setup: &Setup, timeout: StallTimeout) -> Self {
        let dirs = setup.dirs().map(|dir| Resource::new(format!("the disk of {}", dir.name)));
        let shards = (0..setup.shards).map(|shard| Resource::new(format!("shard {shard}")));
        let allows_hold_down = Arc::clone(&setup.shared.allows_hold_down);
        Self { timeout, allows_hold_down, dirs: dirs.collect(), shards: shards.collect() }
    }

    /// Takes one sample of each resource. Call it every [`StallTimeout::sample_ms`].
    pub fn observe(&mut self, now: Mono, dirs: &[Sample], shards: &[Sample]) -> Arc<Stalls> {
        let allows_hold_down = self.allows_hold_down.load(Ordering::Relaxed);
        let observe_all = |resources: &mut [Resource], samples: &[Sample]| {
            assert_eq!(resources.len(), samples.len(), "each resource has one sample");
            let pairs = resources.iter_mut().zip(samples);
            pairs
                .map(|(resource, sample)| {
                    resource.observe(self.timeout, now, *sample, allows_hold_down)
                })
                .collect()
        };
        Arc::new(Stalls {
            dirs: observe_all(&mut self.dirs, dirs),
            shards: observe_all(&mut self.shards, shards),
        })
    }

    /// Whether a shard must be woken, to distinguish an idle shard from a stalled one.
    pub fn needs_turn(&self, shard: usize) -> bool {
        self.shards[shard].tracker.waiting_ms >= self.timeout.probe_ms()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: StallTimeout = StallTimeout(7_000);

    fn started() -> Tracker {
        Tracker { observed_at: Some(Mono(0)), ..Tracker::default() }
    }

    /// Repeats an observation each second, and returns when the resource stalls or recovers.
    fn seconds_to_change(tracker: &mut Tracker, progress: Progress, limit: u64) -> Option<u64> {
        (1..=limit).find(|_| {
            let now = tracker.observed_at.unwrap().plus_ms(1_000);
            tracker.observe(TIMEOUT, now, progress)
        })
    }

    #[test]
    fn slow_resource_is_not_stalled_but_endless_activity_is() {
        let mut tracker = started();
        // An active resource stalls after four timeouts of 7 seconds without a completion.
        for _ in 0..10 {
            assert_eq!(seconds_to_change(&mut tracker, Progress::Active, 25), None);
            assert_eq!(seconds_to_change(&mut tracker, Progress::Completed, 1), None);
        }
        assert_eq!(seconds_to_change(&mut tracker, Progress::Active, 60), Some(28));
    }

    #[test]
    fn suspended_process_is_not_a_stall() {
        let mut tracker = started();
        tracker.observe(TIMEOUT, Mono(0).plus_ms(600_000), Progress::None);
        assert_eq!(tracker.status(), Status::default());
    }

    #[test]
    fn relapses_lengthen_the_recovery_until_they_are_forgotten() {
        let mut tracker = started();
        // Each pair has the seconds of health before a stall, and of the recovery after it. That
        // doubles up to three times, and 40 timeouts (280 seconds) of health reset it.
        for (healthy, recovery) in [(0, 7), (0, 14), (60, 28), (0, 56), (0, 56), (300, 7)] {
            assert_eq!(seconds_to_change(&mut tracker, Progress::Completed, healthy), None);
            assert_eq!(seconds_to_change(&mut tracker, Progress::None, 60), Some(7));
            assert_eq!(seconds_to_change(&mut tracker, Progress::Completed, 60), Some(recovery));
        }
    }

    #[test]
    fn resource_without_a_hold_down_recovers_with_its_first_completion() {
        let mut disk = Resource::new("a disk".to_owned());
        let mut is_stalled = |second: u64, completions| {
            let sample = Sample { completions, activity: 0 };
            disk.observe(TIMEOUT, Mono(0).plus_ms(second * 1_000), sample, false).is_stalled
        };

        for second in 0..10 {
            assert_eq!(is_stalled(second, 0), second >= 7);
        }
        assert!(!is_stalled(10, 1));
    }

    #[test]
    fn resource_that_works_only_at_times_stays_stalled() {
        let mut tracker = started();
        assert_eq!(seconds_to_change(&mut tracker, Progress::None, 60), Some(7));
        // Recovery takes 7 seconds of work, and each pause of 4 seconds restarts that count.
        for _ in 0..10 {
            assert_eq!(seconds_to_change(&mut tracker, Progress::Completed, 3), None);
            assert_eq!(seconds_to_change(&mut tracker, Progress::None, 4), None);
        }
    }
}
