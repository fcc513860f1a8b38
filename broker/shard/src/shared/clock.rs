//! Collects the evidence on a node's time, so that wrong clocks expire nothing.
//!
//! A clock is represented by its *offset*: wall-clock time minus this process's monotonic time, in
//! milliseconds. NTP slews both alike, so the offset changes only when the clock is stepped.

mod decision;
mod step;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use millrace_io::{Mono, Now, WallMs};
use millrace_replication::BrokerId;
use tracing::{info, warn};

pub(crate) use self::decision::Trust;
use self::decision::{Clock, Evidence, TOLERANCE_MS, WAIT_MS_MAX, agree};
pub(crate) use self::step::STEP_FILE;
use millrace_logging::target;

use self::step::Step;

/// How long another node's time counts, and how long a starting node waits for one, in milliseconds.
const SAMPLE_MS: u64 = 15_000;
/// A starting node waits for the times of up to this many others.
const AWAITED_PEERS: usize = 2;

/// Returns the offset of the wall clock in `now`.
#[inline]
pub(crate) const fn offset_ms(now: Now) -> i64 {
    now.wall.0.wrapping_sub((now.mono.0 / 1_000_000).cast_signed())
}

/// How far other credible times lie before and after the node's time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Uncertainty {
    pub before_ms: i64,
    pub after_ms: i64,
}

/// The result of an evaluation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeTime {
    /// How far the system clock is ahead of the time that the node uses.
    pub correction_ms: i64,
    pub trust: Trust,
    pub uncertainty: Uncertainty,
    /// Whether the system clock has recently stepped.
    pub has_stepped: bool,
}

impl NodeTime {
    /// Whether other nodes may rely on the system clock. They must not if this node expires nothing by
    /// it because it may be ahead, or several such clocks would confirm each other.
    pub(crate) const fn is_steady(self) -> bool {
        let is_doubted = matches!(self.trust, Trust::Doubted { .. }) && self.correction_ms == 0;
        !self.has_stepped && !is_doubted && self.correction_ms <= 0
    }

    /// Describes what is wrong with the system clock, if anything.
    pub(crate) fn problem(self) -> Option<String> {
        match self.trust {
            Trust::Unchecked => None,
            _ if self.correction_ms != 0 => Some(format!(
                "a clock that is {} s {} those of the other nodes, whose time it uses instead",
                self.correction_ms.unsigned_abs() / 1_000,
                if self.correction_ms > 0 { "ahead of" } else { "behind" },
            )),
            Trust::Doubted { ahead_ms } => Some(format!(
                "a clock that may be {} s ahead, so nothing expires by age; a step that no other \
                 node contradicts is accepted within an hour",
                ahead_ms / 1_000
            )),
            Trust::Trusted => None,
        }
    }
}

/// Whether there are other brokers with which to compare the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherBrokers {
    None,
    AllFenced,
    Running(usize),
}

/// One reading of the system's clocks.
#[derive(Clone, Copy, Debug)]
struct Reading {
    now: Now,
    /// The total time for which the host has been suspended, if that is known. Monotonic time omits it.
    suspended_ms: Option<u64>,
}

#[derive(Debug, Default)]
struct State {
    time: NodeTime,
    previous: Option<Reading>,
    reference: Option<i64>,
    /// When the earlier process last wrote to a log.
    last_write: Option<WallMs>,
    /// When the node started or resumed.
    running_since: Mono,
    unsteady_until: Mono,
    /// The steps that earlier processes have stored, until the first reading.
    stored_steps: Vec<Step>,
    unstored_step: Option<Step>,
    doubted_since: Option<Mono>,
    /// The earlier time that has caused the doubt.
    earlier: Option<i64>,
    /// When no other node could last have confirmed the clock.
    alone_at: Option<Mono>,
    /// The clock of each other node, and when it was reported.
    peers: BTreeMap<BrokerId, (Clock, Mono)>,
}

impl State {
    fn drop_old_samples(&mut self, now: Mono) {
        self.peers.retain(|_, (_, reported_at)| reported_at.plus_ms(SAMPLE_MS) > now);
    }

    /// Compares a reading with the previous one. Returns the size of a step between them.
    fn on_reading(&mut self, reading: Reading) -> Option<i64> {
        let now = reading.now.mono;
        let Some(previous) = self.previous.replace(reading) else {
            self.running_since = now;
            self.resume_step(reading.now);
            return None;
        };

        let suspended_ms = reading.suspended_ms.zip(previous.suspended_ms);
        let suspended_ms = suspended_ms.map_or(0, |(total, earlier)| total.saturating_sub(earlier));
        let paused_ms = now.since(previous.now.mono) / 1_000_000 + suspended_ms;
        let step_ms = offset_ms(reading.now).wrapping_sub(offset_ms(previous.now));
        let jump_ms = paused_ms.max(step_ms.unsigned_abs());
        if jump_ms > TOLERANCE_MS {
            self.unsteady_until = self.unsteady_until.max(now.plus_ms(jump_ms.min(WAIT_MS_MAX)));
        }

        if paused_ms > TOLERANCE_MS {
            // The monotonic clock may have jumped or stood still, so no earlier offset holds.
            self.reference = None;
            self.earlier = None;
            self.peers.clear();
            self.running_since = now;
            return None;
        }
        if agree(step_ms, 0) {
            return None;
        }

        let wall = reading.now.wall.0;
        let left_ms = (self.unsteady_until.since(now) / 1_000_000).cast_signed();
        let trusted = self.reference.unwrap_or(offset_ms(previous.now));
        let ahead_ms = offset_ms(reading.now).wrapping_sub(trusted);
        self.unstored_step = Some(Step { unsteady: wall..wall.saturating_add(left_ms), ahead_ms });
        Some(step_ms)
    }

    /// Continues to distrust a clock that had stepped before this process started.
    fn resume_step(&mut self, now: Now) {
        let is_current =
            |step: &Step| step.unsteady.contains(&now.wall.0) && !agree(step.ahead_ms, 0);
        if let Some(step) = std::mem::take(&mut self.stored_steps).into_iter().find(is_current) {
            let left_ms = step.unsteady.end.abs_diff(now.wall.0);
            self.unsteady_until = now.mono.plus_ms(left_ms.min(WAIT_MS_MAX));
            self.reference = Some(offset_ms(now).wrapping_sub(step.ahead_ms));
        }
    }

    /// Whether a node without a reference should wait for further clocks. A running broker may never
    /// send its time, but one that is down or has stepped has had no chance to confirm it.
    fn awaits_peers(&mut self, now: Mono, others: OtherBrokers) -> bool {
        let steady = self.peers.values().filter(|(clock, _)| clock.is_steady).count();
        let expected = match others {
            OtherBrokers::None => return false,
            OtherBrokers::AllFenced => 1,
            OtherBrokers::Running(count) => count.min(AWAITED_PEERS),
        };
        if steady == 0 && (others == OtherBrokers::AllFenced || !self.peers.is_empty()) {
            self.alone_at = Some(now);
        }

        let since = self.alone_at.unwrap_or_default().max(self.running_since);
        steady < expected
            && now < since.plus_ms(SAMPLE_MS)
            && now < self.running_since.plus_ms(WAIT_MS_MAX)
    }

    fn decide(&mut self, now: Now, others: OtherBrokers) -> NodeTime {
        // A node that is cut off from its peers keeps their last times, because offsets do not age.
        if others == OtherBrokers::None {
            self.drop_old_samples(now.mono);
        }

        let system = offset_ms(now);
        let is_steady = now.mono >= self.unsteady_until
            || self.reference.is_some_and(|reference| agree(reference, system));
        let peers: Vec<Clock> = self.peers.values().map(|(clock, _)| *clock).collect();
        let evidence = Evidence {
            own: Clock { offset: system, is_steady },
            peers: &peers,
            reference: self.reference,
            earlier: self.earlier,
            stored: self.last_write.map(|wall| offset_ms(Now { wall, ..now })),
            awaits_peers: self.awaits_peers(now.mono, others),
            doubted_ms: self.doubted_since.map_or(0, |since| now.mono.since(since) / 1_000_000),
        };

        let (offset, trust) = evidence.decide();
        let offset = if agree(offset, system) { system } else { offset };
        if trust == Trust::Trusted && evidence.supports(offset) {
            self.reference = Some(offset);
        }
        if let Trust::Doubted { ahead_ms } = trust {
            self.earlier.get_or_insert(offset.saturating_sub(ahead_ms));
            self.doubted_since.get_or_insert(now.mono);
        } else {
            self.earlier = None;
            self.doubted_since = None;
        }

        // The distances are rounded, so that they stay the same from one evaluation to the next.
        let unit = TOLERANCE_MS.cast_signed();
        let distances =
            || evidence.credible_offsets().map(|other| other.saturating_sub(offset) / unit * unit);
        let widened =
            |ms: Option<i64>| ms.filter(|ms| *ms > 0).map_or(0, |ms| ms.saturating_add(unit));
        let uncertainty = Uncertainty {
            before_ms: widened(distances().min().map(i64::saturating_neg)),
            after_ms: widened(distances().max()),
        };
        NodeTime {
            correction_ms: system.saturating_sub(offset),
            trust,
            uncertainty,
            has_stepped: !is_steady,
        }
    }
}

/// What the shards of a node know about its clock and those of other nodes.
#[derive(Debug, Default)]
pub struct Clocks {
    state: Mutex<State>,
    /// Returns the total milliseconds for which the host has been suspended.
    pub suspended_ms: OnceLock<fn() -> u64>,
}

impl Clocks {
    /// Records another node's wall-clock time, paired with this node's monotonic time.
    pub(crate) fn record_peer(&self, node: BrokerId, time: Now, is_steady: bool) {
        let mut state = self.lock();
        state.drop_old_samples(time.mono);
        state.peers.insert(node, (Clock { offset: offset_ms(time), is_steady }, time.mono));
    }

    /// Records when the earlier process wrote to a log. The present is no earlier.
    pub(crate) fn record_write(&self, time: WallMs) {
        let mut state = self.lock();
        state.last_write = state.last_write.max(Some(time));
    }

    /// Takes the content of a [`STEP_FILE`] that an earlier process has written.
    pub(crate) fn restore_step(&self, content: &[u8]) {
        self.lock().stored_steps.extend(Step::decode(content));
    }

    /// Returns the new content of the [`STEP_FILE`], once after each step.
    pub(crate) fn take_unstored_step(&self) -> Option<String> {
        self.lock().unstored_step.take().map(|step| step.encode())
    }

    /// Returns the result of the last evaluation.
    pub(crate) fn time(&self) -> NodeTime {
        self.lock().time
    }

    /// Evaluates a reading of the system's clocks, and logs a change of the result.
    pub(crate) fn evaluate(&self, now: Now, others: OtherBrokers) -> NodeTime {
        let suspended_ms = self.suspended_ms.get().map(|read| read());
        self.evaluate_reading(Reading { now, suspended_ms }, others)
    }

    fn evaluate_reading(&self, reading: Reading, others: OtherBrokers) -> NodeTime {
        let mut state = self.lock();
        if let Some(latest) = state.previous.filter(|latest| latest.now.mono > reading.now.mono) {
            // Another shard has read the clocks later, perhaps after a step.
            let is_same = agree(offset_ms(latest.now), offset_ms(reading.now))
                && latest.now.mono.since(reading.now.mono) / 1_000_000 <= TOLERANCE_MS;
            return if is_same { state.time } else { NodeTime::default() };
        }

        let step_ms = state.on_reading(reading);
        let was_alone = state.alone_at.is_some();
        let time = state.decide(reading.now, others);
        let is_newly_alone = !was_alone && state.alone_at.is_some();
        let previous = std::mem::replace(&mut state.time, time);
        drop(state);

        let is_resumed = previous.trust != Trust::Unchecked;
        if time.trust == Trust::Unchecked && (is_newly_alone || is_resumed) {
            info!(
                target: target::CLUSTER,
                "this node has started or was paused, so nothing expires by age until another node \
                 has confirmed its clock, or for up to an hour"
            );
        }
        log_change(previous, time, step_ms);
        time
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn log_change(previous: NodeTime, time: NodeTime, step_ms: Option<i64>) {
    let is_same_kind = (previous.correction_ms == 0) == (time.correction_ms == 0);
    match (previous.problem(), time.problem(), step_ms) {
        (Some(_), Some(_), _) if is_same_kind => {}
        (_, Some(problem), _) => {
            warn!(target: target::CLUSTER, event = "clock_skewed", "this node has {problem}");
        }
        (Some(_), None, _) if time.trust == Trust::Trusted => {
            info!(target: target::CLUSTER, event = "clock_accepted", "this node trusts its clock again");
        }
        // An earlier time expires nothing, so a step back is used at once.
        (None, None, Some(step_ms)) => {
            let seconds = step_ms / 1_000;
            warn!(target: target::CLUSTER, event = "clock_stepped", "this node's clock has stepped by {seconds} s");
        }
        (_, None, _) => {}
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;
    use std::sync::mpsc::{Sender, channel};

    use millrace_logging::Record;
    use tracing::{Event, Subscriber};
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

    use super::Trust::{Doubted, Trusted, Unchecked};
    use super::*;

    const DAY: i64 = 86_400_000;
    const RUNNING: OtherBrokers = OtherBrokers::Running(2);

    fn at(ms: i64, offset: i64) -> Now {
        Now { mono: Mono(0).plus_ms(ms.unsigned_abs()), wall: WallMs(ms + offset) }
    }

    /// Evaluates the clocks each second of a range, and returns the last result.
    fn run(
        clocks: &Clocks,
        seconds: RangeInclusive<i64>,
        offset: i64,
        others: OtherBrokers,
    ) -> NodeTime {
        let mut time = NodeTime::default();
        for second in seconds {
            time = clocks.evaluate(at(second * 1_000, offset), others);
        }
        time
    }

    /// Returns the clocks of a node that has agreed with two others until second 1.
    fn in_cluster() -> Clocks {
        let clocks = Clocks::default();
        clocks.suspended_ms.get_or_init(|| || 0);
        for node in [2, 3] {
            clocks.record_peer(BrokerId(node), at(0, 0), true);
        }
        assert_eq!(run(&clocks, 0..=1, 0, RUNNING).trust, Trusted);
        clocks
    }

    struct LogLines(Sender<String>);

    impl<S: Subscriber> Layer<S> for LogLines {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.send(Record::of(event).to_string()).unwrap();
        }
    }

    #[test]
    fn a_single_node_logs_each_large_step_once() {
        let (sender, lines) = channel();
        let subscriber = tracing_subscriber::registry().with(LogLines(sender));
        // With only one subscriber, `tracing` would cache that another test's thread has none.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let _guard = tracing::subscriber::set_default(subscriber);
        let clocks = Clocks::default();
        let doubted = Doubted { ahead_ms: DAY };

        for (seconds, offset, trust, expected) in [
            (0..=0, DAY, Trusted, None),
            (1..=1, DAY - 30_000, Trusted, None),
            (2..=2, 0, Trusted, Some(("WARN", "stepped by -86370 s event=clock_stepped"))),
            (3..=3_999, 0, Trusted, None),
            (4_000..=4_000, DAY, doubted, Some(("WARN", "event=clock_skewed"))),
            (4_001..=7_599, DAY, doubted, None),
            (7_600..=7_600, DAY, Trusted, Some(("INFO", "event=clock_accepted"))),
        ] {
            assert_eq!(
                run(&clocks, seconds.clone(), offset, OtherBrokers::None).trust,
                trust,
                "{seconds:?}"
            );

            if let Some((level, ending)) = expected {
                let line = lines.try_recv().unwrap();
                assert!(line.starts_with(level) && line.ends_with(ending), "{line}");
            }
            assert_eq!(lines.try_recv().ok(), None, "{seconds:?}");
        }
    }

    #[test]
    fn a_restart_does_not_make_a_step_evidence() {
        let stepped = in_cluster();
        run(&stepped, 2..=2, DAY, RUNNING);
        let content = stepped.take_unstored_step().unwrap();
        assert_eq!(stepped.take_unstored_step(), None);

        for (seconds, offset, trust) in [
            (10..=3_000, DAY, Doubted { ahead_ms: DAY }),
            (10..=10, 0, Trusted),
            (3_700..=3_700, DAY, Trusted),
        ] {
            let restarted = Clocks::default();
            restarted.restore_step(content.as_bytes());
            assert_eq!(run(&restarted, seconds, offset, OtherBrokers::None).trust, trust);
        }
    }

    #[test]
    fn a_node_that_starts_first_waits_for_the_clock_of_another() {
        let clocks = Clocks::default();
        let one = OtherBrokers::Running(1);
        assert_eq!(run(&clocks, 0..=600, DAY, OtherBrokers::AllFenced).trust, Unchecked);
        assert_eq!(run(&clocks, 601..=601, DAY, one).trust, Unchecked);

        clocks.record_peer(BrokerId(2), at(602_000, 0), true);
        assert_eq!(run(&clocks, 602..=4_201, DAY, one).trust, Doubted { ahead_ms: DAY });

        let time = run(&clocks, 4_202..=4_203, DAY, one);
        assert_eq!((time.trust, time.correction_ms), (Trusted, DAY), "the earlier time stays");
    }

    #[test]
    fn a_doubted_clock_is_not_steady_even_after_the_earlier_one_is_gone() {
        let clocks = Clocks::default();
        let one = OtherBrokers::Running(1);
        clocks.record_peer(BrokerId(2), at(0, 0), true);
        assert!(!run(&clocks, 0..=20, DAY, one).is_steady());

        clocks.record_peer(BrokerId(2), at(21_000, DAY), true);
        let time = run(&clocks, 21..=60, DAY, one);
        assert_eq!((time.trust, time.is_steady()), (Doubted { ahead_ms: DAY }, false));
    }

    #[test]
    fn a_node_that_starts_beside_stepped_clocks_waits_for_them() {
        let clocks = Clocks::default();
        clocks.record_peer(BrokerId(2), at(0, DAY), false);

        assert_eq!(run(&clocks, 0..=3_599, DAY, RUNNING).trust, Unchecked);
        assert_eq!(run(&clocks, 3_600..=3_600, DAY, RUNNING).trust, Trusted);
    }

    #[test]
    fn clocks_that_jump_together_expire_nothing_until_they_are_compared() {
        let clocks = in_cluster();
        let later = DAY / 1_000;
        assert_eq!(run(&clocks, later..=later + 60, 0, RUNNING).trust, Unchecked);

        clocks.record_peer(BrokerId(2), at(DAY + 61_000, -DAY), true);
        let time = run(&clocks, later + 61..=later + 61, 0, RUNNING);
        assert_eq!((time.trust, time.correction_ms), (Trusted, DAY));
    }

    #[test]
    fn a_suspend_makes_the_earlier_times_of_other_nodes_void() {
        for (suspended_ms, correction_ms, trust) in [(DAY, 0, Unchecked), (0, DAY, Trusted)] {
            let reading =
                Reading { now: at(2_000, DAY), suspended_ms: Some(suspended_ms.unsigned_abs()) };
            let time = in_cluster().evaluate_reading(reading, RUNNING);

            assert_eq!((time.correction_ms, time.trust), (correction_ms, trust));
            assert!(time.uncertainty.after_ms >= correction_ms, "the system's time is valid");
            assert!(time.has_stepped);
        }
    }
}
