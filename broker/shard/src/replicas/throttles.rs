//! Replication throttles, which keep a reassignment from taking the clients' bandwidth.
//!
//! Topics list the throttled replicas in `leader.replication.throttled.replicas` and
//! `follower.replication.throttled.replicas`, and brokers set the rates. An in-sync replica is
//! never delayed, but its traffic counts. Neither is one that has left the ISR as slow.
//! A rate applies to the whole process, so the shards share
//! one meter, which only throttled replication accesses. Source: KIP-73.
//!
//! A replica that the balancer adds throttles itself by a meter of its own, without these settings.

use std::sync::PoisonError;

use millrace_config::setting;
use millrace_net::fetch_response::ReplicaData;
use millrace_net::quota::{Rate, WindowConfig};
use millrace_replication::controller::automatic_move;
use millrace_replication::image::Partition;
use millrace_replication::{BrokerId, Image};

use crate::context::{Context, PartitionId};
use crate::replicas::leading::{Replica, Role};
use crate::settings::topic_config;
use crate::setup::Setup;

/// The direction of a replication throttle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// This broker sends as the leader.
    Leader,
    /// This broker receives as a follower.
    Follower,
    /// This broker receives a replica that the balancer adds.
    Balancer,
}

/// This broker's throttle rates in bytes per second. `None` means unlimited.
#[derive(Debug, Default)]
pub(crate) struct Throttles {
    window: WindowConfig,
    led: Option<u64>,
    followed: Option<u64>,
    balanced: Option<u64>,
}

impl Throttles {
    pub(super) fn of(setup: &Setup, image: &Image) -> Self {
        let view = topic_config::view(setup, image);
        let number = |name| u64::try_from(view.number(name)).unwrap_or(0);
        let samples =
            u32::try_from(number(setting!("replication.quota.window.num"))).unwrap_or(u32::MAX);
        let sample_ms =
            number(setting!("replication.quota.window.size.seconds")).saturating_mul(1_000);
        let rate = |name| match view.number(name) {
            i64::MAX => None,
            rate => u64::try_from(rate).ok(),
        };

        Self {
            window: WindowConfig { samples, sample_ms },
            led: rate(setting!("leader.replication.throttled.rate")),
            followed: rate(setting!("follower.replication.throttled.rate")),
            balanced: rate(setting!("millrace.balancer.bytes.per.second")),
        }
    }

    const fn rate(&self, side: Side) -> Option<u64> {
        match side {
            Side::Leader => self.led,
            Side::Follower => self.followed,
            Side::Balancer => self.balanced,
        }
    }

    /// Returns how long throttled replicas must wait in this direction.
    pub(super) fn delay_ms(&self, cx: &Context, side: Side) -> u64 {
        let Some(rate) = self.rate(side) else { return 0 };
        let now_ms = cx.now.mono.0 / 1_000_000;
        with_meter(cx, side, |meter| meter.wait_ms_from_first(&self.window, now_ms, rate))
    }

    /// Charges a throttled replica's traffic to the throttle.
    pub(super) fn charge(&self, cx: &Context, side: Side, bytes: usize) {
        if self.rate(side).is_some() {
            let now_ms = cx.now.mono.0 / 1_000_000;
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
            with_meter(cx, side, |meter| meter.record(&self.window, now_ms, bytes));
        }
    }

    /// Returns how long a follower that is behind and throttled must wait.
    #[cold]
    pub(super) fn follower_delay_ms(&self, cx: &Context, replica: Option<&Replica>) -> u64 {
        let is_automatic = replica.is_some_and(|replica| replica.backlog.is_some());
        self.delay_ms(cx, if is_automatic { Side::Balancer } else { Side::Follower })
    }

    /// Returns the size to which a follower's fetches may grow without exceeding a throttle for long.
    pub(super) fn burst_bytes(&self, replica: &Replica, at_leader: ThrottledSides) -> u64 {
        let side = if replica.backlog.is_some() { Side::Balancer } else { Side::Follower };
        match self.rate(side) {
            Some(rate) if replica.throttled_sides.as_follower => rate / 2,
            // The leader's rate may be a static setting, which this broker cannot know.
            _ if at_leader.as_leader => 0,
            _ => u64::MAX,
        }
    }

    /// Charges a throttled follower for a response, after which its log ends at `end`.
    #[cold]
    pub(super) fn charge_received(
        &self,
        cx: &Context,
        replica: &mut Replica,
        data: &ReplicaData,
        end: i64,
    ) {
        let bytes = data.records.len();
        // Only a replica that the balancer is moving has a backlog, and it has its own throttle.
        match &mut replica.backlog {
            Some(backlog) => {
                self.charge(cx, Side::Balancer, backlog.reduce(end, data.high_watermark, bytes));
            }
            None => self.charge(cx, Side::Follower, bytes),
        }
    }

    /// Charges the bytes of each partition in a response to a follower to the leader throttle.
    /// Other shards may own the partitions.
    pub(super) fn charge_sent(
        &self,
        cx: &Context,
        sent: impl Iterator<Item = (PartitionId, usize)>,
    ) {
        if self.led.is_none() {
            return;
        }

        let own_id = BrokerId(cx.setup.node_id);
        let throttled = sent.filter(|(id, _)| {
            cx.image.topic_by_id(id.topic).is_some_and(|topic| {
                ThrottledSides::of(&cx.image, &topic.name, id.index, own_id).as_leader
            })
        });

        // The meter is locked once for the whole response.
        if let Some(bytes) = throttled.map(|(_, bytes)| bytes).reduce(usize::saturating_add) {
            self.charge(cx, Side::Leader, bytes);
        }
    }
}

/// The directions in which a topic throttles this broker's replica of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ThrottledSides {
    pub(super) as_leader: bool,
    pub(super) as_follower: bool,
}

impl ThrottledSides {
    /// Reads the throttled directions from the topic's configuration.
    pub(super) fn of(image: &Image, topic: &str, index: i32, broker: BrokerId) -> Self {
        let Some(config) = image.topic_config(topic) else { return Self::default() };
        let names = |key: &str| config.get(key).is_some_and(|list| is_named(list, index, broker));
        Self {
            as_leader: names("leader.replication.throttled.replicas"),
            as_follower: names("follower.replication.throttled.replicas"),
        }
    }
}

/// How far a replica that the balancer adds is behind. Only a reduction counts against the throttle,
/// so the move ends even if producers write faster than its rate.
#[derive(Debug)]
pub(super) struct Backlog {
    /// The log end offset after the previous response.
    end: i64,
    /// The least lag so far, in offsets.
    lag: i64,
}

impl Backlog {
    const UNKNOWN: Self = Self { end: 0, lag: i64::MAX };

    /// Returns the part of a response's `bytes` that has reduced the lag.
    fn reduce(&mut self, end: i64, high_watermark: i64, bytes: usize) -> usize {
        let previous_end = std::mem::replace(&mut self.end, end);
        let copied = (end - previous_end).max(1);

        let lag = high_watermark.saturating_sub(end).clamp(0, self.lag);
        let previous_lag = std::mem::replace(&mut self.lag, lag);
        let gained = (previous_lag - lag).min(copied);

        usize::try_from(bytes as u128 * gained as u128 / copied as u128).expect("it is a part")
    }
}

/// Whether a replica matches a list of `partition:broker` pairs, or `*`.
fn is_named(list: &str, index: i32, broker: BrokerId) -> bool {
    list.split(',').map(str::trim).any(|entry| {
        let pair = entry.split_once(':').map(|(index, broker)| (index.parse(), broker.parse()));
        entry == "*" || pair == Some((Ok(index), Ok(broker.0)))
    })
}

impl Replica {
    /// Takes the throttles of this broker's replica from the image, and returns the previous ones.
    pub(super) fn update_throttles(
        &mut self,
        image: &Image,
        topic: &str,
        partition: &Partition,
        own_id: BrokerId,
    ) -> ThrottledSides {
        let mut sides = ThrottledSides::of(image, topic, partition.index, own_id);
        let is_automatic = partition.adding_replicas.contains(&own_id)
            && !partition.isr.contains(&own_id)
            && automatic_move::is_in_flight(image, topic, partition);

        if is_automatic {
            sides.as_follower = true;
            self.backlog.get_or_insert_with(|| Box::new(Backlog::UNKNOWN));
        } else {
            self.backlog = None;
        }
        std::mem::replace(&mut self.throttled_sides, sides)
    }

    /// Whether a follower must wait while the leader throttle is exceeded.
    pub(super) fn throttles(&self, follower: BrokerId) -> bool {
        self.throttled_sides.as_leader
            && !matches!(&self.role, Role::Leading(leading) if !leading.may_throttle(follower))
    }
}

fn with_meter<T>(cx: &Context, side: Side, apply: impl FnOnce(&mut Rate) -> T) -> T {
    let meter = match side {
        Side::Leader => &cx.setup.shared.replication_use.led,
        Side::Follower => &cx.setup.shared.replication_use.followed,
        Side::Balancer => &cx.setup.shared.replication_use.balanced,
    };
    apply(&mut meter.lock().unwrap_or_else(PoisonError::into_inner))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reduction_of_the_backlog_is_charged() {
        let mut backlog = Backlog::UNKNOWN;
        assert_eq!(backlog.reduce(100, 1_000, 5_000), 5_000);
        // Producers add 150 records, so the next 150 are free.
        assert_eq!(backlog.reduce(200, 1_150, 5_000), 0);
        assert_eq!(backlog.reduce(300, 1_150, 5_000), 2_500);
        assert_eq!(backlog.reduce(400, 1_150, 5_000), 5_000);
    }

    #[test]
    fn replica_list_matches_partition_broker_pairs_and_wildcard() {
        let is_in = |list| is_named(list, 1, BrokerId(13));
        assert!(is_in("0:11,1:13") && is_in("*") && is_in(" 1:13 "));
        assert!(!is_in("") && !is_in("1:1,13:1,0:13") && !is_in("1"));
    }
}
