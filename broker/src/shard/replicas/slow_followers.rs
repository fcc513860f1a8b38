//! Watches the followers of the partitions that are being written, and excludes slow ones from their ISRs.
//!
//! The shard reports each late follower to shard 0, which decides how long it counts as slow for the
//! whole node (`metadata/slow_followers.rs`). An idle partition keeps its ISR until it is written.

use millrace_engine::Durability;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, ShardId};
use millrace_replication::BrokerId;
use millrace_replication::isr::slow::{Detector, Late, TICK_MS};

use crate::config::setting;
use crate::health::slow_follower_ms;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::leading::Role;
use crate::shard::replicas::{ReplicaNotice, Replicas, Timer};

/// A tick observes this many of the recently written partitions, and as many that it already waits for.
const OBSERVED_MAX: usize = 64;
/// A follower that must fsync each write may take this many times the usual minimum.
const FSYNC_FACTOR: u64 = 4;
/// A node finds no follower late for this long after it was short of CPU time.
const SATURATED_MS: u64 = 2_000;

/// The state of the detection on one shard.
#[derive(Debug)]
pub(super) struct SlowFollowers {
    /// This is `None` if the detection is disabled.
    delay_ms_min: Option<u64>,
    detector: Detector,
    due_at: Option<Mono>,
    /// The shard's count of received bytes at the last tick.
    received_bytes: u64,
    /// The position of the next partition to observe among the recently written ones.
    cursor: usize,
    /// The partitions in which a follower lacked records at the last tick.
    waiting: Vec<PartitionId>,
    /// The followers that the partitions exclude, in order.
    pub(super) slow: Vec<BrokerId>,
}

impl SlowFollowers {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            delay_ms_min: slow_follower_ms(&cx.setup, setting!("replica.lag.time.max.ms").name()),
            detector: Detector::default(),
            due_at: None,
            received_bytes: 0,
            cursor: 0,
            waiting: Vec::new(),
            slow: Vec::new(),
        }
    }

    /// Schedules the next tick, unless there is one.
    pub(super) fn watch(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>) {
        if self.due_at.is_none() && self.delay_ms_min.is_some() {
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
}

impl Replicas {
    /// Runs one tick. The ticks continue while partitions are written or a follower is slow.
    #[inline(never)]
    pub(super) fn on_slow_followers_due(&mut self, cx: &mut Context) {
        let late = self.find_late_followers(cx);

        let mut slow = cx.health.slow_followers.to_vec();
        for late in late {
            slow.push(late.follower);
            cx.send(ShardId(0), ReplicaNotice::Late(late));
        }
        slow.sort_unstable();
        slow.dedup();
        if slow != self.slow_followers.slow {
            self.slow_followers.slow = slow;
            self.update_exclusions(cx);
        }

        if !self.reports.lagging().is_empty() || !self.slow_followers.slow.is_empty() {
            self.slow_followers.watch(cx, &mut self.deadlines);
        }
    }

    fn find_late_followers(&mut self, cx: &Context) -> Vec<Late> {
        let state = &mut self.slow_followers;
        let (Some(due_at), Some(delay_ms_min)) = (state.due_at.take(), state.delay_ms_min) else {
            debug_assert!(false, "only `watch` sets the timer");
            return Vec::new();
        };

        let now = cx.now.mono;
        let received_bytes = cx.counters.bytes_in.get();
        let new_bytes =
            received_bytes - std::mem::replace(&mut state.received_bytes, received_bytes);
        state.detector.begin_tick(now.0 / 1_000_000, now.since(due_at) / 1_000_000, new_bytes);

        for id in state.select(self.reports.lagging()) {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            let role = partition.replica.as_mut().map(|replica| &mut replica.role);
            let Some(Role::Leading(leading)) = role else { continue };

            let is_synced = partition.log.spec().config.contract() != Durability::PageCache;
            let factor = if is_synced { FSYNC_FACTOR } else { 1 };
            let end = partition.log.committed_offset().0;
            let is_waiting = state.detector.observe(leading, end, factor * delay_ms_min);
            if is_waiting && state.waiting.len() < OBSERVED_MAX {
                state.waiting.push(id);
            }
        }
        let late = state.detector.end_tick(&state.slow, delay_ms_min);

        // At saturation some follower is always the last, and without it the others would be.
        let is_saturated = cx.setup.shared.limits.cpu.was_saturated_within(now, SATURATED_MS)
            || cx.saturated_disk_rate().is_some();
        if is_saturated { Vec::new() } else { late }
    }

    /// Applies a new set of slow followers to the partitions that are written or exclude one.
    fn update_exclusions(&mut self, cx: &mut Context) {
        let ids: Vec<PartitionId> = self.partitions.iter().map(|partition| partition.id).collect();
        for id in ids {
            let Some(partition) = self.partitions.get_mut(id) else { continue };
            let Some(replica) = &mut partition.replica else { continue };
            let Role::Leading(leading) = &mut replica.role else { continue };

            if (replica.is_listed || leading.has_excluded())
                && leading.exclude(&self.slow_followers.slow, replica.min_isr)
            {
                self.advance_replica(cx, id);
            }
        }
    }
}
