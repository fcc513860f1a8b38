//! Gives each turn the time that the node believes ([`crate::shared::clock`]).

use millrace_io::{Mono, Now, Op, ShardId, WallMs};
use millrace_replication::BrokerId;

use crate::context::{Context, Phase, TokenOwner};
use crate::shared::clock::{NodeTime, OtherBrokers, STEP_FILE, Trust, offset_ms};

/// A shard evaluates the clocks again after this many milliseconds, or after a step of that size.
const REFRESH_MS: u64 = 1_000;
/// The time in a response is ignored if its request was sent more than this many milliseconds ago.
const ROUND_TRIP_MS_MAX: u64 = 5_000;

/// A shard's copy of the latest evaluation.
#[derive(Debug, Default)]
pub(super) struct ShardClock {
    system_offset_ms: i64,
    time: NodeTime,
    valid_until: Mono,
    /// The record of a step that this shard has noticed, and must store.
    unstored_step: Option<String>,
}

impl Context {
    /// Sets the time of a turn from the system's clocks. Returns whether [`Self::may_expire`] has
    /// changed, or [`Self::store_clock_step`] must be called.
    #[inline]
    pub(crate) fn set_time(&mut self, system: Now) -> bool {
        let is_outdated = system.mono >= self.clock.valid_until
            || offset_ms(system).abs_diff(self.clock.system_offset_ms) > REFRESH_MS;
        let has_changed = is_outdated && self.evaluate_clocks(system);

        let wall = WallMs(system.wall.0.wrapping_sub(self.clock.time.correction_ms));
        self.now = Now { wall, ..system };
        has_changed
    }

    #[cold]
    fn evaluate_clocks(&mut self, system: Now) -> bool {
        // Until then, the shard does not know whether there are other nodes.
        if self.phase < Phase::Serving {
            return false;
        }

        let brokers = || self.image.brokers().filter(|broker| broker.id.0 != self.setup.node_id);
        let others = match brokers().filter(|broker| !broker.fenced).count() {
            0 if brokers().next().is_none() => OtherBrokers::None,
            0 => OtherBrokers::AllFenced,
            running => OtherBrokers::Running(running),
        };
        let time = self.setup.shared.limits.clocks.evaluate(system, others);
        if self.id == ShardId(0) {
            self.counters.clock_skewed.set(time.problem().is_some().into());
        }
        self.topics.set_uncertainty(time.uncertainty);

        let could_expire = self.may_expire();
        self.clock = ShardClock {
            system_offset_ms: offset_ms(system),
            time,
            valid_until: system.mono.plus_ms(REFRESH_MS),
            unstored_step: self.setup.shared.limits.clocks.take_unstored_step(),
        };
        self.may_expire() != could_expire || self.clock.unstored_step.is_some()
    }

    #[cold]
    pub(crate) fn store_clock_step(&mut self) {
        if let Some(content) = self.clock.unstored_step.take()
            && let Some(dir) = self.online_log_dirs().next()
            && self.is_serving()
        {
            self.ops.push(Op::WriteWhole {
                token: TokenOwner::Clock.token(0),
                path: self.setup.log_dirs[dir].path.join(STEP_FILE),
                content: content.into(),
            });
        }
    }

    /// Whether the time is certain enough to delete anything because of its age.
    pub(crate) const fn may_expire(&self) -> bool {
        matches!(self.clock.time.trust, Trust::Trusted)
    }

    /// Returns the uncorrected time, which the kernel gives to files.
    pub(crate) const fn system_now(&self) -> Now {
        Now {
            wall: WallMs(self.now.wall.0.wrapping_add(self.clock.time.correction_ms)),
            ..self.now
        }
    }

    /// Returns the time for another node. It is negative if the clock is not steady.
    pub(crate) fn reported_clock_ms(&self) -> i64 {
        let clock_ms = self.system_now().wall.0.max(1);
        if self.clock.time.is_steady() { clock_ms } else { -clock_ms }
    }

    /// Records the time in another node's response. Apache Kafka and earlier versions send 0.
    pub(crate) fn record_peer_clock(&self, node: BrokerId, clock_ms: i64, requested_at: Mono) {
        let is_recent = requested_at.plus_ms(ROUND_TRIP_MS_MAX) > self.now.mono;
        if clock_ms != 0 && is_recent {
            let time = Now { wall: WallMs(clock_ms.saturating_abs()), ..self.now };
            let is_steady = clock_ms > 0;
            self.setup.shared.limits.clocks.record_peer(node, time, is_steady);
        }
    }
}
