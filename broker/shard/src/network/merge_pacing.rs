//! Decides whether a connection's small batches wait in merge windows.
//!
//! **If a connection spends more than a fifth of its time waiting for windows, its batches are appended
//! at once, for as long as that makes it faster.**
//!
//! Silence alone proves nothing, because a sender with its own schedule is also silent before some
//! responses. Only a sender that waits for them, with any number in flight, speeds up as it passes.

use millrace_io::Mono;
use millrace_wire::Uuid;

/// Windows may cost a connection one of this many parts of its time, and so of its rate.
const PARTS: u64 = 5;
/// The excess silence that starts a pass, in half windows. Each pass without a gain selects the next.
const TOLERANCES: [u64; 3] = [3, 12, 48];
/// This much excess silence starts a pass, however slowly it has accumulated.
const EXCESS_WINDOWS_MAX: u64 = 32;
/// A pass ends after this many times its excess silence, because the sender's schedule may change.
const PASS_FACTOR: u64 = 50;
/// A pass has shown a gain once the connection is this far ahead of the required rate.
const GAIN_WINDOWS: u64 = 4;
/// The largest lead, which is how long a pass outlasts a backlog.
const LEAD_WINDOWS_MAX: u64 = 20;
/// How long a write to a topic without merging keeps its connection out of the windows.
const UNMERGED_MS: u64 = 60_000;
/// The same before the connection's first batch to merge. It may have left that topic for good.
const EARLIER_UNMERGED_MS: u64 = 1_000;

/// A connection's latest write to a topic without merging.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnmergedWrite {
    topic: Uuid,
    expires: Mono,
}

impl UnmergedWrite {
    pub(crate) fn new(topic: Uuid, now: Mono, follows_merging: bool) -> Self {
        let duration_ms = if follows_merging { UNMERGED_MS } else { EARLIER_UNMERGED_MS };
        Self { topic, expires: now.plus_ms(duration_ms) }
    }

    /// Returns the topic if the connection is still expected to write to it.
    pub(crate) fn recent_topic(self, now: Mono) -> Option<Uuid> {
        (now < self.expires).then_some(self.topic)
    }
}

#[derive(Debug)]
enum State {
    Merging(Measurement),
    Passing(Pass),
}

/// The period since a connection was last within its share of silence.
#[derive(Debug)]
struct Measurement {
    start: Mono,
    records: u64,
    /// The silence beyond that share.
    excess_ns: u64,
    /// The time of round trips that no window delayed.
    unheld_ns: u64,
}

impl Measurement {
    const fn new(start: Mono) -> Self {
        Self { start, records: 0, excess_ns: 0, unheld_ns: 0 }
    }

    /// Returns a pass if the excess is too large to be chance.
    fn evaluate(&self, now: Mono, window_ns: u64, futile_passes: usize) -> Option<Pass> {
        // An excess counts by its share of the period, because chance accumulates one slowly.
        // Undelayed round trips do not show whether the sender waits, so they are left out.
        let elapsed_ns = now.since(self.start);
        let held_period_ns = u128::from(elapsed_ns.saturating_sub(self.unheld_ns));
        let held_excess_ns = self.excess_ns + self.unheld_ns / (PARTS - 1);
        let tolerance_ns = u128::from(window_ns * TOLERANCES[futile_passes] / 2);
        let is_suspect = self.excess_ns > window_ns * EXCESS_WINDOWS_MAX
            || u128::from(held_excess_ns).pow(2) > tolerance_ns * held_period_ns;

        // The first measurement is short, so its pass must also recover most of the excess.
        let margin_ns = if futile_passes == 0 { self.excess_ns / 4 * 3 } else { 0 };
        is_suspect.then(|| Pass {
            record_ns: elapsed_ns.saturating_sub(margin_ns) / PARTS * (PARTS - 1)
                / self.records.max(1),
            earned_until: now,
            earliest_end: Mono(now.0 + window_ns),
            latest_end: Mono(now.0 + held_excess_ns * PASS_FACTOR),
        })
    }
}

/// A period in which a connection's batches wait in no window.
#[derive(Debug)]
struct Pass {
    /// The time that each record earns. It is too little at the measured rate.
    record_ns: u64,
    earned_until: Mono,
    /// A pass lasts at least a window, in which earlier batches may still slow the connection down.
    earliest_end: Mono,
    latest_end: Mono,
}

impl Pass {
    fn end(&self) -> Mono {
        self.earned_until.max(self.earliest_end).min(self.latest_end)
    }
}

/// What is known about a connection that has sent batches to merge.
#[derive(Debug)]
pub(crate) struct MergePacing {
    state: State,
    last_batch: Mono,
    /// The longest wait in a window among the responses since then.
    held_ns: u64,
    /// The number of passes since the last gain, as an index into [`TOLERANCES`].
    futile_passes: usize,
    /// Whether the connection has ever sent a request without waiting for the previous response.
    pub is_pipelined: bool,
}

impl MergePacing {
    pub(crate) const fn new(now: Mono) -> Self {
        Self {
            state: State::Merging(Measurement::new(now)),
            last_batch: now,
            held_ns: 0,
            futile_passes: 0,
            is_pipelined: false,
        }
    }

    /// Records that a window has delayed a response that is now ready.
    pub(crate) fn on_held(&mut self, held_ns: u64) {
        self.held_ns = self.held_ns.max(held_ns);
    }

    /// Returns whether the latest batch must not wait in a window.
    pub(crate) const fn is_passing(&self) -> bool {
        matches!(self.state, State::Passing(_))
    }

    /// Records a small batch, which may start or end a pass.
    pub(crate) fn on_batch(
        &mut self,
        now: Mono,
        last_response: Mono,
        records: u64,
        window_ms: u64,
    ) {
        let window_ns = window_ms * 1_000_000;
        let follows_response = last_response > self.last_batch;
        let held_ns = if follows_response { std::mem::take(&mut self.held_ns) } else { 0 };
        let silent_ns = last_response.since(self.last_batch).min(held_ns);
        let interval_ns = now.since(self.last_batch);
        let allowed_ns = interval_ns.saturating_sub(silent_ns) / (PARTS - 1);
        self.last_batch = now;

        match &mut self.state {
            State::Merging(measurement) => {
                measurement.excess_ns =
                    (measurement.excess_ns + silent_ns).saturating_sub(allowed_ns);
                if follows_response && held_ns == 0 {
                    measurement.unheld_ns += interval_ns;
                }

                // A period starts only after a response, so that it counts a burst whole.
                if follows_response && measurement.excess_ns == 0 {
                    *measurement = Measurement::new(now);
                } else if let Some(pass) = measurement.evaluate(now, window_ns, self.futile_passes)
                {
                    self.state = State::Passing(pass);
                    self.futile_passes = (self.futile_passes + 1).min(TOLERANCES.len() - 1);
                }
            }
            State::Passing(pass) if now > pass.end() => {
                self.state = State::Merging(Measurement::new(now));
            }
            State::Passing(_) => {}
        }

        self.count(now, records, window_ns);
    }

    fn count(&mut self, now: Mono, records: u64, window_ns: u64) {
        match &mut self.state {
            State::Merging(measurement) => measurement.records += records,
            State::Passing(pass) => {
                // A sender that speeds up, and has never overlapped requests, certainly waits for
                // each response. Its pass outlasts the pauses between its bursts.
                if !self.is_pipelined && pass.earned_until.since(now) > window_ns / 2 {
                    pass.earliest_end = pass.latest_end;
                    self.futile_passes = 0;
                }

                let earned_ns = records.saturating_mul(pass.record_ns);
                let earned_until = pass.earned_until.0.saturating_add(earned_ns);
                pass.earned_until = Mono(earned_until.min(now.0 + window_ns * LEAD_WINDOWS_MAX));

                if pass.earned_until.since(now) > window_ns * GAIN_WINDOWS {
                    self.futile_passes = 0;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use millrace_replication::random::Random;

    use super::*;

    const WINDOW_MS: u64 = 100;
    const MINUTE_MS: u64 = 60_000;

    /// A connection to three partitions whose windows a fleet keeps open.
    struct Sender {
        pacing: MergePacing,
        now_ms: u64,
        last_response_ms: u64,
        /// When each outstanding response is ready, and for how long a window has held it.
        responses: VecDeque<(u64, u64)>,
        random: Random,
    }

    impl Sender {
        fn new() -> Self {
            Self {
                pacing: MergePacing::new(Mono(0)),
                now_ms: 0,
                last_response_ms: 0,
                responses: VecDeque::new(),
                random: Random::new(1),
            }
        }

        /// Sends a line in each millisecond in which one is due. Returns the numbers of the lines
        /// and of those that passed.
        fn run(&mut self, ms: u64, mut is_due: impl FnMut(&mut Self) -> bool) -> (u64, u64) {
            let time = |ms| Mono(0).plus_ms(ms);
            let mut sent = 0;
            let mut passed = 0;

            for _ in 0..ms {
                self.now_ms += 1;
                while let Some(&(ready_ms, held_ms)) = self.responses.front()
                    && ready_ms <= self.now_ms
                {
                    self.responses.pop_front();
                    self.pacing.on_held(time(held_ms).0);
                    self.last_response_ms = self.now_ms;
                }
                if !is_due(self) {
                    continue;
                }

                let last_response = time(self.last_response_ms);
                self.pacing.is_pipelined |= !self.responses.is_empty();
                self.pacing.on_batch(time(self.now_ms), last_response, 1, WINDOW_MS);
                let waits = !self.pacing.is_passing();
                let open_ms = (self.now_ms + self.random.u64() % 3 * 30) % (WINDOW_MS + 1);
                let held_ms = if waits { WINDOW_MS - open_ms } else { 0 };
                self.responses.push_back((self.now_ms + held_ms + 1, held_ms));
                sent += 1;
                passed += u64::from(!waits);
            }
            (sent, passed)
        }
    }

    #[test]
    fn waiting_sender_keeps_its_rate_at_any_round_trip() {
        for round_trip_ms in [0, 5, 50, 120, 1_000] {
            let (sent, _) = Sender::new().run(MINUTE_MS, |sender| {
                sender.responses.is_empty()
                    && sender.now_ms >= sender.last_response_ms + round_trip_ms
            });

            let unmerged = MINUTE_MS / (round_trip_ms + 1);
            assert!(sent * 10 >= unmerged * 8, "{round_trip_ms} ms: {sent} of {unmerged}");
        }
    }

    #[test]
    fn waiting_sender_keeps_its_rate_with_pauses_between_its_bursts() {
        for (burst, pause_ms) in [(4, 400), (10, 1_000), (100, 3_000)] {
            let mut lines = 0;
            let (sent, _) = Sender::new().run(5 * MINUTE_MS, |sender| {
                let delay_ms = if lines % burst == 0 { pause_ms } else { 0 };
                let is_due = sender.responses.is_empty()
                    && sender.now_ms >= sender.last_response_ms + delay_ms;
                lines += u64::from(is_due);
                is_due
            });

            let unmerged = 5 * MINUTE_MS / (burst + pause_ms) * burst;
            assert!(sent * 10 >= unmerged * 8, "bursts of {burst}: {sent} of {unmerged}");
        }
    }

    #[test]
    fn sender_with_its_own_schedule_rarely_passes() {
        for interval_ms in [5, 20, 50, 100, 160, 300, 1_000] {
            let random = Sender::new()
                .run(10 * MINUTE_MS, |sender| sender.random.u64().is_multiple_of(interval_ms));
            let regular =
                Sender::new().run(10 * MINUTE_MS, |sender| sender.now_ms % interval_ms == 0);

            for (sent, passed) in [random, regular] {
                assert!(passed * 25 <= sent, "every {interval_ms} ms: {passed} of {sent}");
            }
        }
    }

    #[test]
    fn new_senders_with_random_schedules_rarely_pass() {
        for interval_ms in [20, 55, 100, 160, 300, 1_000] {
            let runs = (0..200).map(|seed| {
                let mut sender = Sender { random: Random::new(seed), ..Sender::new() };
                sender.run(10_000, |sender| sender.random.u64().is_multiple_of(interval_ms))
            });

            let (sent, passed) = runs.fold((0, 0), |sum, run| (sum.0 + run.0, sum.1 + run.1));
            assert!(passed * 40 <= sent, "every {interval_ms} ms: {passed} of {sent}");
        }
    }

    #[test]
    fn sender_merges_again_after_its_backlog() {
        let mut sender = Sender::new();
        let (sent, _) = sender.run(3_000, |sender| sender.responses.len() < 5);
        assert!(sent >= 2_400, "{sent} lines");

        let (_, passed) = sender.run(MINUTE_MS, |sender| sender.now_ms % 1_000 == 0);
        assert!(passed <= 2, "{passed} lines");
    }

    #[test]
    fn sender_merges_again_after_its_schedule_gets_faster() {
        let mut sender = Sender::new();
        sender.run(1_000, |sender| sender.responses.is_empty());
        sender.run(15_000, |_| true);
        assert_eq!(sender.run(1_000, |_| true), (1_000, 0));
    }
}
