//! Decides which time a node believes, so that one wrong clock expires nothing.
//!
//! A clock is represented by its *offset*: wall-clock time minus this process's monotonic time, in
//! milliseconds. NTP slews both alike, so the offset changes only when the clock is stepped.
//!
//! The first row that applies decides. The *reference* is the time that the node believed last.
//!
//! | Evidence | The time |
//! | --- | --- |
//! | Most of the compared clocks agree, and they are at least two | Theirs |
//! | The system clock agrees with the reference | The system's |
//! | Another node agrees with the reference | The reference |
//! | The system clock is behind both the last write and another clock | The other |
//! | Another node has an earlier time | Unknown |
//! | There is no reference, and the other nodes have yet to respond | Unknown |
//! | The clock has stepped forward, and the wait after that is not over | Unknown |
//! | Otherwise | The system's |

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use millrace_io::{Mono, Now, WallMs};
use millrace_replication::BrokerId;
use tracing::{info, warn};

use crate::logging::target;

/// Two clocks agree if they differ by no more than this many milliseconds.
const TOLERANCE_MS: u64 = 30_000;
/// How long another node's time counts, and how long a starting node waits for one, in milliseconds.
const SAMPLE_MS: u64 = 15_000;
/// An unconfirmed step is accepted after as much time as it has skipped, or this many milliseconds.
const STEP_WAIT_MS_MAX: u64 = 3_600_000;

/// Returns the offset of the wall clock in `now`.
#[inline]
pub(crate) const fn offset_ms(now: Now) -> i64 {
    now.wall.0.wrapping_sub((now.mono.0 / 1_000_000).cast_signed())
}

/// Which time the node uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TimeSource {
    /// The node is starting, and has not compared its clock yet. Nothing expires.
    #[default]
    Unchecked,
    /// The system clock is right.
    System,
    /// The system clock is this far ahead of the other nodes, whose time is used.
    Peers { ahead_ms: i64 },
    /// The system clock may be this far ahead. It is used, but nothing expires.
    Doubted { ahead_ms: i64 },
}

impl TimeSource {
    /// Describes what is wrong with the system clock, if anything.
    pub(crate) fn problem(self) -> Option<String> {
        match self {
            Self::Unchecked | Self::System => None,
            Self::Peers { ahead_ms } => Some(format!(
                "a clock that is {} s {} those of the other nodes, whose time it uses instead",
                ahead_ms.unsigned_abs() / 1_000,
                if ahead_ms > 0 { "ahead of" } else { "behind" },
            )),
            Self::Doubted { ahead_ms } => Some(format!(
                "a clock that may be {} s ahead, so nothing expires by age; a step that no other \
                 node contradicts is accepted within an hour",
                ahead_ms / 1_000
            )),
        }
    }
}

/// Whether there are other brokers with which to compare the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OtherBrokers {
    None,
    AllFenced,
    Running,
}

#[derive(Clone, Copy, Debug, Default)]
struct Evidence<'a> {
    system: i64,
    reference: Option<i64>,
    peers: &'a [i64],
    /// The offset at which it would now be the time of the last write before this process started.
    stored: Option<i64>,
    awaits_peers: bool,
    /// The milliseconds since the system clock was last stepped.
    steady_ms: u64,
}

const fn agree(a: i64, b: i64) -> bool {
    a.abs_diff(b) <= TOLERANCE_MS
}

/// Implements the module's table.
fn decide(evidence: Evidence<'_>) -> TimeSource {
    let Evidence { system, reference, peers, stored, awaits_peers, steady_ms } = evidence;
    let ahead_of = |offset: i64| system.saturating_sub(offset);

    let clocks = || std::iter::once(system).chain(peers.iter().copied());
    let is_majority = |offset: &i64| {
        let count = clocks().filter(|other| agree(*offset, *other)).count();
        count >= 2 && 2 * count > peers.len() + 1
    };
    let is_confirmed = |offset: &i64| clocks().any(|other| agree(*offset, other));
    if let Some(offset) = clocks().find(is_majority).or_else(|| reference.filter(is_confirmed)) {
        return if agree(system, offset) {
            TimeSource::System
        } else {
            TimeSource::Peers { ahead_ms: ahead_of(offset) }
        };
    }

    // A clock that is behind would stamp records and commits so that other nodes expire them.
    let is_later = |offset: &i64| *offset > system && !agree(*offset, system);
    if stored.as_ref().is_some_and(is_later)
        && let Some(offset) = clocks().filter(is_later).min()
    {
        return TimeSource::Peers { ahead_ms: ahead_of(offset) };
    }

    if let Some(earliest) = clocks().min().filter(|earliest| !agree(*earliest, system)) {
        return TimeSource::Doubted { ahead_ms: ahead_of(earliest) };
    }
    match reference.map(ahead_of) {
        None if awaits_peers && peers.is_empty() => TimeSource::Unchecked,
        Some(ahead_ms @ 1..) if steady_ms < ahead_ms.unsigned_abs().min(STEP_WAIT_MS_MAX) => {
            TimeSource::Doubted { ahead_ms }
        }
        Some(_) | None => TimeSource::System,
    }
}

#[derive(Debug, Default)]
struct State {
    source: TimeSource,
    reference: Option<i64>,
    /// When the earlier process last wrote to a log.
    last_write: Option<WallMs>,
    /// The system clock's offset, and since when it has had that.
    steady: Option<(i64, Mono)>,
    /// When all other brokers were last seen fenced.
    alone_at: Option<Mono>,
    /// The offset of each other node, and when it was reported.
    peers: BTreeMap<BrokerId, (i64, Mono)>,
}

impl State {
    fn drop_old_samples(&mut self, now: Mono) {
        self.peers.retain(|_, (_, reported_at)| reported_at.plus_ms(SAMPLE_MS) > now);
    }
}

/// What the shards of a node know about its clock and those of other nodes.
#[derive(Debug, Default)]
pub(crate) struct Clocks(Mutex<State>);

impl Clocks {
    /// Records another node's wall-clock time, paired with this node's monotonic time.
    pub(crate) fn record_peer(&self, node: BrokerId, time: Now) {
        let mut state = self.lock();
        state.drop_old_samples(time.mono);
        state.peers.insert(node, (offset_ms(time), time.mono));
    }

    /// Records when the earlier process wrote to a log. The present is no earlier.
    pub(crate) fn record_write(&self, time: WallMs) {
        let mut state = self.lock();
        state.last_write = state.last_write.max(Some(time));
    }

    /// Returns the result of the last evaluation.
    pub(crate) fn source(&self) -> TimeSource {
        self.lock().source
    }

    /// Evaluates a reading of the system's clocks, and logs a change of the result.
    pub(crate) fn evaluate(&self, now: Now, others: OtherBrokers) -> TimeSource {
        let has_peers = others != OtherBrokers::None;
        let system = offset_ms(now);
        let mut state = self.lock();
        // A node that is cut off from its peers keeps their last times, because offsets do not age.
        if !has_peers {
            state.drop_old_samples(now.mono);
        }
        let before_step = state.steady.take_if(|(offset, _)| !agree(*offset, system));
        let (_, steady_since) = *state.steady.get_or_insert((system, now.mono));

        // A running broker may never send its time, but one that is down has had no chance to.
        let is_newly_alone =
            others == OtherBrokers::AllFenced && state.alone_at.replace(now.mono).is_none();
        let awaits_until =
            state.alone_at.unwrap_or(steady_since).max(steady_since).plus_ms(SAMPLE_MS);

        let steady_ms = now.mono.since(steady_since) / 1_000_000;
        let peers: Vec<i64> = state.peers.values().map(|(offset, _)| *offset).collect();
        let source = decide(Evidence {
            system,
            reference: state.reference,
            peers: &peers,
            stored: state.last_write.map(|wall| offset_ms(Now { wall, ..now })),
            awaits_peers: has_peers && now.mono < awaits_until && steady_ms < STEP_WAIT_MS_MAX,
            steady_ms,
        });

        match source {
            TimeSource::System => state.reference = Some(system),
            TimeSource::Peers { ahead_ms } => {
                state.reference = Some(system.saturating_sub(ahead_ms));
            }
            TimeSource::Unchecked | TimeSource::Doubted { .. } => {}
        }
        let previous = std::mem::replace(&mut state.source, source);
        drop(state);

        log_change(previous, source);
        // An earlier time expires nothing, so a step back is accepted at once.
        if let Some((earlier, _)) = before_step
            && (previous, source) == (TimeSource::System, TimeSource::System)
        {
            let seconds = system.saturating_sub(earlier) / 1_000;
            warn!(target: target::CLUSTER, event = "clock_stepped", "this node's clock has stepped by {seconds} s");
        }
        if is_newly_alone && source == TimeSource::Unchecked {
            info!(
                target: target::CLUSTER,
                "nothing expires by age until another node has confirmed this node's clock, or for an hour"
            );
        }
        source
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn log_change(previous: TimeSource, source: TimeSource) {
    if std::mem::discriminant(&previous) == std::mem::discriminant(&source) {
        return;
    }

    if let Some(problem) = source.problem() {
        warn!(target: target::CLUSTER, event = "clock_skewed", "this node has {problem}");
    } else if previous != TimeSource::Unchecked {
        info!(target: target::CLUSTER, event = "clock_accepted", "this node trusts its clock again");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use tracing::{Event, Subscriber};
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

    use super::TimeSource::{Doubted, Peers, System, Unchecked};
    use super::*;
    use crate::logging::Record;

    const DAY: i64 = 86_400_000;

    fn at(ms: i64, offset: i64) -> Now {
        Now { mono: Mono(0).plus_ms(ms.unsigned_abs()), wall: WallMs(ms + offset) }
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

        for (ms, offset, source, expected) in [
            (0, DAY, System, None),
            (1_000, DAY - 30_000, System, None),
            (2_000, 0, System, Some(("WARN", "stepped by -86400 s event=clock_stepped"))),
            (3_000, 0, System, None),
            (4_000, DAY, doubted, Some(("WARN", "event=clock_skewed"))),
            (3_603_999, DAY, doubted, None),
            (3_604_000, DAY, System, Some(("INFO", "event=clock_accepted"))),
        ] {
            assert_eq!(clocks.evaluate(at(ms, offset), OtherBrokers::None), source, "at {ms} ms");

            if let Some((level, ending)) = expected {
                let line = lines.try_recv().unwrap();
                assert!(line.starts_with(level) && line.ends_with(ending), "{line}");
            }
            assert_eq!(lines.try_recv().ok(), None, "at {ms} ms");
        }
    }

    #[test]
    fn a_node_that_starts_first_waits_for_the_clock_of_another() {
        let clocks = Clocks::default();

        assert_eq!(clocks.evaluate(at(0, DAY), OtherBrokers::AllFenced), Unchecked);
        assert_eq!(clocks.evaluate(at(600_000, DAY), OtherBrokers::AllFenced), Unchecked);
        assert_eq!(clocks.evaluate(at(601_000, DAY), OtherBrokers::Running), Unchecked);
        clocks.record_peer(BrokerId(2), at(602_000, 0));
        assert_eq!(
            clocks.evaluate(at(9_000_000, DAY), OtherBrokers::Running),
            Doubted { ahead_ms: DAY }
        );
    }

    #[test]
    fn the_majority_decides_and_the_reference_breaks_a_tie() {
        for (system, reference, peers, expected) in [
            (0, None, &[5, DAY][..], System),
            (DAY, None, &[0, 5], Peers { ahead_ms: DAY }),
            (-DAY, Some(-DAY), &[0, 5], Peers { ahead_ms: -DAY }),
            (DAY, Some(0), &[DAY, 0], System),
            (0, Some(0), &[-DAY], System),
            (DAY, Some(0), &[0], Peers { ahead_ms: DAY }),
            (DAY, None, &[0], Doubted { ahead_ms: DAY }),
            (0, None, &[DAY], System),
            (DAY, None, &[], Unchecked),
        ] {
            let evidence =
                Evidence { system, reference, peers, awaits_peers: true, ..Evidence::default() };
            assert_eq!(decide(evidence), expected, "{evidence:?}");
        }
    }

    #[test]
    fn a_single_node_waits_only_after_a_large_step_forward() {
        for (system, reference, steady_ms, expected) in [
            (DAY, None, 0, System),
            (20_000, Some(0), 0, System),
            (-DAY, Some(0), 0, System),
            (60_000, Some(0), 59_000, Doubted { ahead_ms: 60_000 }),
            (60_000, Some(0), 60_000, System),
            (DAY, Some(0), STEP_WAIT_MS_MAX - 1, Doubted { ahead_ms: DAY }),
            (DAY, Some(0), STEP_WAIT_MS_MAX, System),
        ] {
            let evidence = Evidence { system, reference, steady_ms, ..Evidence::default() };
            assert_eq!(decide(evidence), expected, "{evidence:?}");
        }
    }

    #[test]
    fn the_stored_records_show_which_of_two_clocks_is_behind() {
        for (system, peer, expected) in [
            (-DAY, 0, Peers { ahead_ms: -DAY }),
            (-2 * DAY, -DAY, Peers { ahead_ms: -DAY }),
            (0, DAY, System),
            (DAY, 0, Doubted { ahead_ms: DAY }),
            (-DAY, -DAY, System),
        ] {
            let evidence =
                Evidence { system, peers: &[peer], stored: Some(-60_000), ..Evidence::default() };
            assert_eq!(decide(evidence), expected, "{evidence:?}");
        }
    }
}
