//! Decides which followers this node counts as slow, from the reports of its shards (shard 0 only).
//!
//! A follower is slow from the first time that it is late until it has kept up for the hold-down of a
//! stall. Once its delays add up to [`CONFIRMED_MS`], the heartbeats name it, so that the controller
//! can move its leaderships. One short pause thus causes no election of a partition's leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_replication::isr::slow::{Late, TICK_MS};
use millrace_replication::{BrokerId, Image};
use tracing::{info, warn};

use crate::health::StallTimeout;
use crate::logging::target;
use crate::metrics::slow_followers::SlowFollower;
use crate::shard::metadata::{MetadataMessage, MetadataMut};

/// The total delay from which the controller learns of a slow follower.
const CONFIRMED_MS: u64 = 1_000;
/// Reports that are closer together belong to the same delay.
const SAME_DELAY_MS: u64 = 3 * TICK_MS;

/// One follower that is slow, or was recently.
#[derive(Clone, Copy, Debug)]
struct Entry {
    broker_epoch: i64,
    late_at: Mono,
    /// How often it has become slow recently.
    count: u32,
    /// The sum of its delays since it became slow.
    total_ms: u64,
    /// This is set while it is slow.
    status: Option<SlowFollower>,
}

#[derive(Debug, Default)]
pub(super) struct SlowFollowers(BTreeMap<BrokerId, Entry>);

impl SlowFollowers {
    fn statuses(&self, now: Mono) -> Vec<SlowFollower> {
        let statuses = self.0.values().filter_map(|entry| entry.status);
        statuses.map(|status| SlowFollower { checked_at: now, ..status }).collect()
    }

    /// Returns the followers of which the controller must know.
    pub(super) fn confirmed(&self) -> Vec<BrokerId> {
        let confirmed = self.0.values().filter(|entry| entry.total_ms >= CONFIRMED_MS);
        confirmed.filter_map(|entry| Some(entry.status?.id)).collect()
    }

    /// Records a shard's report. Returns whether it is the first one of a delay.
    fn record(&mut self, now: Mono, broker_epoch: i64, late: Late) -> bool {
        let Late { follower: id, delay_ms, usual_ms, .. } = late;
        let first = Entry { broker_epoch, late_at: Mono(0), count: 0, total_ms: 0, status: None };
        let entry = self.0.entry(id).or_insert(first);

        let status = entry.status.get_or_insert_with(|| {
            warn!(
                target: target::REPLICATION,
                event = "follower_slow", follower = id.0, delay_ms, usual_ms,
                "broker {id} is slow: it alone holds back the high watermark, so it leaves the ISRs \
                 that can spare it"
            );
            entry.count += 1;
            entry.total_ms = 0;
            SlowFollower { id, since: now, checked_at: now, delay_ms }
        });
        status.delay_ms = status.delay_ms.max(delay_ms);

        let gap_ms = now.since(std::mem::replace(&mut entry.late_at, now)) / 1_000_000;
        let is_first = gap_ms > SAME_DELAY_MS;
        entry.total_ms += if is_first { delay_ms } else { gap_ms };
        is_first
    }

    /// Ends the slowness of the followers that have kept up for long enough, or have stopped serving.
    fn expire(&mut self, now: Mono, image: &Image, timeout: StallTimeout) {
        self.0.retain(|id, entry| {
            let broker = image.broker(*id).filter(|broker| broker.epoch == entry.broker_epoch);
            let has_recovered = entry.late_at.plus_ms(timeout.hold_down_ms(entry.count)) <= now;

            if broker.is_none_or(|broker| broker.fenced) {
                entry.status = None;
            } else if has_recovered && let Some(status) = entry.status.take() {
                info!(
                    target: target::REPLICATION,
                    event = "follower_recovered", follower = id.0, delay_ms = status.delay_ms,
                    slow_ms = now.since(status.since) / 1_000_000,
                    "broker {id} keeps up again, and rejoins its ISRs"
                );
            }
            broker.is_some() && now < entry.late_at.plus_ms(timeout.relapse_ms())
        });
    }
}

impl MetadataMut<'_> {
    /// Handles a shard's report of a late follower, which it repeats in each tick.
    pub(crate) fn on_late_follower(&mut self, late: Late) {
        let broker = self.cx.image.broker(late.follower).filter(|broker| !broker.fenced);
        let Some(broker) = broker else { return };

        let followers = &mut self.state.health.slow_followers;
        let was_confirmed = followers.confirmed();
        let is_first = followers.record(self.cx.now.mono, broker.epoch, late);
        if followers.confirmed() != was_confirmed {
            self.check_health_soon();
        }

        // No ISR can change while the active controller hangs. With two slow nodes, an election
        // would only replace one with the other.
        if self.publish_slow_followers() == 1 && is_first {
            self.suspect_voter(late.follower);
        }
    }

    pub(super) fn expire_slow_followers(&mut self, timeout: StallTimeout) {
        self.state.health.slow_followers.expire(self.cx.now.mono, &self.cx.image, timeout);
        self.publish_slow_followers();
    }

    /// Passes the slow followers to the metrics, and a change to all shards. Returns their number.
    fn publish_slow_followers(&mut self) -> usize {
        let statuses = self.state.health.slow_followers.statuses(self.cx.now.mono);
        if statuses.is_empty() && self.cx.health.slow_followers.is_empty() {
            return 0;
        }

        let ids: Arc<[BrokerId]> = statuses.iter().map(|status| status.id).collect();
        self.cx.counters.slow_followers.publish(Arc::new(statuses));
        if ids != self.cx.health.slow_followers {
            self.cx.health.slow_followers = Arc::clone(&ids);
            self.cx.send_all(|| MetadataMessage::SlowFollowers(Arc::clone(&ids)));
        }
        ids.len()
    }
}
