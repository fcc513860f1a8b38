//! Runs the detector of `millrace_replication::isr::slow`, and excludes slow followers from their ISRs.
//!
//! ```text
//! any shard: a follower is late ─▶ shard 0: it is slow for the hold-down of a stall ─▶ all shards exclude it
//!                                                                                   └▶ heartbeats name it
//! ```
//!
//! Only partitions that are being written are observed. An idle one keeps its ISR until it is written.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_config::setting;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_replication::BrokerId;
use millrace_replication::isr::slow::{Detector, LASTING_DELAYS, Late, SlowFollower, TICK_MS};
use tracing::{info, warn};

use crate::context::{Context, PartitionId};
use crate::health::{StallTimeout, slow_follower_ms};
use crate::metrics::slow_followers::SlowStatus;
use crate::replicas::leading::{Role, lag_check};
use crate::replicas::{ReplicaMessage, ReplicaNotice, Replicas, Timer};

/// A tick observes this many of the recently written partitions, and as many that it already waits for.
const OBSERVED_MAX: usize = 64;
/// Delays that end closer together count as one, because one pause delays many partitions.
const DELAY_GAP_MS: u64 = 1_000;

/// What shard 0 knows of a follower that is slow, or was recently.
#[derive(Clone, Copy, Debug, Default)]
struct Offender {
    broker_epoch: i64,
    late_at: Mono,
    /// How often it has become slow recently. Each time doubles its hold-down.
    relapses: u32,
    /// The number of its delays since it became slow, and when the last one ended.
    delays: i8,
    delay_ended_at: Mono,
    /// This is set while it is slow.
    status: Option<SlowStatus>,
}

/// The state of one shard.
#[derive(Debug)]
pub(super) struct SlowFollowers {
    /// This is `None` if the detection is disabled.
    detector: Option<(Detector, StallTimeout)>,
    due_at: Option<Mono>,
    /// The position of the next partition to observe among the recently written ones.
    cursor: usize,
    /// The partitions in which a follower lacked records at the last tick.
    waiting: Vec<PartitionId>,
    /// The followers that the partitions exclude.
    pub(super) slow: Vec<SlowFollower>,
    /// Only shard 0 has these, and the list that it has last published.
    offenders: BTreeMap<BrokerId, Offender>,
    published: Vec<SlowFollower>,
}

impl SlowFollowers {
    pub(super) fn new(cx: &Context) -> Self {
        let delay_ms_min = slow_follower_ms(&cx.setup, setting!("replica.lag.time.max.ms").name());
        Self {
            detector: delay_ms_min.map(Detector::new).zip(StallTimeout::of(&cx.setup)),
            due_at: None,
            cursor: 0,
            waiting: Vec::new(),
            slow: Vec::new(),
            offenders: BTreeMap::new(),
            published: Vec::new(),
        }
    }

    pub(super) const fn is_enabled(&self) -> bool {
        self.detector.is_some()
    }

    /// Schedules the next tick, unless there is one.
    pub(super) fn watch(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>) {
        if self.due_at.is_none() && self.is_enabled() {
            let due_at = cx.now.mono.plus_ms(TICK_MS);
            deadlines.reset(&mut self.due_at, Some(due_at), Timer::SlowFollowers);
        }
    }

    /// Returns the partitions that this tick observes, each once.
    fn select(&mut self, written: &[PartitionId]) -> Vec<PartitionId> {
        let first = if self.cursor < written.len() { self.cursor } else { 0 };
        self.cursor = written.len().min(first + OBSERVED_MAX);

        let mut ids = std::mem::take(&mut self.waiting);
        ids.extend(&written[first..self.cursor]);
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    /// Records a report that a shard repeats in each tick of a delay.
    fn record(&mut self, cx: &mut Context, late: Late) {
        let Late { follower: id, delay_ms, usual_ms, has_ended } = late;
        let Some(broker) = cx.image.broker(id).filter(|broker| !broker.fenced) else { return };
        let now = cx.now.mono;
        let first = Offender { broker_epoch: broker.epoch, ..Offender::default() };
        let offender = self.offenders.entry(id).or_insert(first);

        let status = offender.status.get_or_insert_with(|| {
            warn!(
                target: target::REPLICATION,
                event = "follower_slow", follower = id.0, delay_ms, usual_ms,
                "broker {id} is slow: it alone holds back the high watermark, so it leaves the ISRs \
                 that can spare it"
            );
            offender.relapses += 1;
            offender.delays = 0;
            SlowStatus { id, since: now, checked_at: now, delay_ms }
        });
        status.delay_ms = status.delay_ms.max(delay_ms);
        if has_ended && offender.delay_ended_at.plus_ms(DELAY_GAP_MS) <= now {
            offender.delays = LASTING_DELAYS.min(offender.delays + 1);
            offender.delay_ended_at = now;
        }

        // No ISR can change while the active controller hangs. With two slow nodes, an election
        // would only replace one with the other.
        let is_new_delay = offender.late_at.plus_ms(3 * TICK_MS) < now;
        offender.late_at = now;
        if is_new_delay && self.published.iter().all(|slow| slow.id == id) {
            cx.send(ShardId(0), ReplicaNotice::Late(id));
        }
    }

    /// Ends the slowness of the followers that have kept up for long enough, or have stopped serving.
    fn expire(&mut self, cx: &Context, timeout: StallTimeout) {
        let now = cx.now.mono;
        self.offenders.retain(|id, offender| {
            let broker =
                cx.image.broker(*id).filter(|broker| broker.epoch == offender.broker_epoch);
            let recovers_at = offender.late_at.plus_ms(timeout.hold_down_ms(offender.relapses));

            if broker.is_none_or(|broker| broker.fenced) {
                offender.status = None;
            } else if let Some(status) = offender.status.take_if(|_| recovers_at <= now) {
                info!(
                    target: target::REPLICATION,
                    event = "follower_recovered", follower = id.0, delay_ms = status.delay_ms,
                    slow_ms = now.since(status.since) / 1_000_000,
                    "broker {id} keeps up again, and rejoins its ISRs"
                );
            }
            broker.is_some() && now < offender.late_at.plus_ms(timeout.relapse_ms())
        });
    }

    /// Records the `late` followers, and passes the slow ones to the metrics, the shards and the heartbeats.
    fn update(&mut self, cx: &mut Context, late: &[Late]) {
        let Some((_, timeout)) = self.detector else { return };
        self.expire(cx, timeout);
        for late in late {
            self.record(cx, *late);
        }

        let slow = self
            .offenders
            .values()
            .filter_map(|offender| Some((offender.status?, offender.delays)));
        let (statuses, followers): (Vec<_>, Vec<_>) = slow
            .map(|(status, delays)| {
                (
                    SlowStatus { checked_at: cx.now.mono, ..status },
                    SlowFollower { id: status.id, delays },
                )
            })
            .unzip();
        cx.counters.slow_followers.publish(Arc::new(statuses));

        if followers != self.published {
            cx.send_all(|| ReplicaMessage::Slow(followers.clone()));
            cx.send(ShardId(0), ReplicaNotice::SlowFollowers(followers.clone()));
            self.published = followers;
        }
    }
}

impl Replicas {
    /// Runs one tick. The ticks continue while partitions are written, and on shard 0 while a follower is slow.
    #[inline(never)]
    pub(super) fn on_slow_followers_due(&mut self, cx: &mut Context) {
        let state = &mut self.slow_followers;
        state.due_at = None;
        let ids = state.select(self.reports.lagging());
        let (detector, _) = state.detector.as_mut().expect("only `watch` sets the timer");

        let mut late = Vec::new();
        for id in ids {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            let role = partition.replica.as_mut().map(|replica| &mut replica.role);
            let Some(Role::Leading(leading)) = role else { continue };

            let end = partition.log.committed_offset().0;
            let is_waiting = detector.observe(leading, end, &state.slow, &mut late);
            if is_waiting && state.waiting.len() < OBSERVED_MAX {
                state.waiting.push(id);
            }
        }

        if !late.is_empty() {
            cx.send(ShardId(0), ReplicaMessage::Late(late));
        } else if !state.published.is_empty() {
            state.update(cx, &[]);
        }
        if !self.reports.lagging().is_empty() || !state.published.is_empty() {
            state.watch(cx, &mut self.deadlines);
        }
    }

    /// Handles the late followers of a shard on shard 0.
    pub(super) fn on_late_followers(&mut self, cx: &mut Context, late: &[Late]) {
        self.slow_followers.update(cx, late);
        self.slow_followers.watch(cx, &mut self.deadlines);
    }

    /// Applies a new set of slow followers to the partitions that are written or exclude one.
    pub(super) fn on_slow_followers(&mut self, cx: &mut Context, slow: Vec<SlowFollower>) {
        self.slow_followers.slow = slow;
        let now_ms = lag_check(cx).now_ms;

        let ids: Vec<PartitionId> = self.partitions.iter().map(|partition| partition.id).collect();
        for id in ids {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            let Some(replica) = &mut partition.replica else { continue };
            let Role::Leading(leading) = &mut replica.role else { continue };

            if (replica.is_listed || leading.excluded().is_some())
                && leading.exclude(&self.slow_followers.slow, replica.min_isr, now_ms)
            {
                self.advance_replica(cx, id);
            }
        }
    }
}
