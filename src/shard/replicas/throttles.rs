//! Replication throttles, which keep a reassignment from taking the clients' bandwidth.
//!
//! Topics list the throttled replicas in `leader.replication.throttled.replicas` and
//! `follower.replication.throttled.replicas`, and brokers set the rates. An in-sync replica is
//! never delayed, but its traffic counts. A rate applies to the whole process, so the shards share
//! one meter, which only throttled replication accesses. Source: KIP-73.

use std::sync::{Mutex, PoisonError};

use millrace_io::Mono;
use millrace_net::quota::{Rate, WindowConfig};
use millrace_replication::{BrokerId, Image};

use crate::config::topic_config;
use crate::setup::Setup;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::Replicas;
use crate::shard::replicas::leading::{Replica, Role};

/// The recent traffic of throttled replicas, summed over all shards of the process.
#[derive(Debug, Default)]
pub struct ReplicationUse {
    led: Mutex<Rate>,
    followed: Mutex<Rate>,
    /// The time up to which moves between log directories have used their rate.
    moves_until: Mutex<Mono>,
}

impl ReplicationUse {
    /// Reserves the next `ns` of the rate of moves, and returns when they begin.
    pub(super) fn reserve_move(&self, now: Mono, ns: u64) -> Mono {
        /// A move may catch up on this much time, which it loses in fsyncs and late timers.
        const BURST_NS: u64 = 100_000_000;
        let mut until = self.moves_until.lock().unwrap_or_else(PoisonError::into_inner);
        let from = until.0.max(now.0.saturating_sub(BURST_NS));
        *until = Mono(from + ns);
        Mono(from)
    }
}

/// The direction of a replication throttle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    /// This broker sends as the leader.
    Leader,
    /// This broker receives as a follower.
    Follower,
}

/// This broker's throttle rates in bytes per second. `None` means unlimited.
#[derive(Debug, Default)]
pub(crate) struct Throttles {
    window: WindowConfig,
    led: Option<u64>,
    followed: Option<u64>,
}

impl Throttles {
    fn of(setup: &Setup, image: &Image) -> Self {
        let view = topic_config::view(setup, image);
        let number = |name| u64::try_from(view.number(name)).unwrap_or(0);
        let samples = u32::try_from(number("replication.quota.window.num")).unwrap_or(u32::MAX);
        let sample_ms = number("replication.quota.window.size.seconds").saturating_mul(1_000);
        let rate = |name| Some(view.number(name)).filter(|rate| *rate < i64::MAX);
        let rate = |name| rate(name).and_then(|rate| u64::try_from(rate).ok());
        Self {
            window: WindowConfig { samples, sample_ms },
            led: rate("leader.replication.throttled.rate"),
            followed: rate("follower.replication.throttled.rate"),
        }
    }

    const fn rate(&self, side: Side) -> Option<u64> {
        match side {
            Side::Leader => self.led,
            Side::Follower => self.followed,
        }
    }
}

/// The directions in which a topic throttles this broker's replica of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Held {
    pub(super) as_leader: bool,
    pub(super) as_follower: bool,
}

impl Held {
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

/// Whether a replica matches a list of `partition:broker` pairs, or `*`.
fn is_named(list: &str, index: i32, broker: BrokerId) -> bool {
    list.split(',').map(str::trim).any(|entry| {
        let pair = entry.split_once(':').map(|(index, broker)| (index.parse(), broker.parse()));
        entry == "*" || pair == Some((Ok(index), Ok(broker.0)))
    })
}

impl Replicas {
    /// Returns how long throttled replicas must wait in this direction.
    pub(super) fn held_ms(&self, cx: &Context, now: Mono, side: Side) -> u64 {
        let Some(rate) = self.throttles.rate(side) else { return 0 };
        let window = self.throttles.window;
        with_use(cx, side, |used| used.wait_ms_from_first(&window, now.0 / 1_000_000, rate))
    }

    /// Charges a throttled replica's traffic to the throttle.
    pub(super) fn note_use(&self, cx: &Context, now: Mono, side: Side, bytes: usize) {
        if self.throttles.rate(side).is_some() {
            let window = self.throttles.window;
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
            with_use(cx, side, |used| used.record(&window, now.0 / 1_000_000, bytes));
        }
    }

    /// Takes the replication throttle rates from the image.
    pub(crate) fn update_throttles(&mut self, cx: &Context) {
        if cx.has_peers {
            self.throttles = Throttles::of(&cx.setup, &cx.image);
        }
    }

    /// Charges the bytes of each partition in a response to a follower to the leader throttle.
    /// Other shards may own the partitions.
    pub(crate) fn note_sent(&self, cx: &Context, sent: impl Iterator<Item = (PartitionId, usize)>) {
        if self.throttles.led.is_none() {
            return;
        }
        let me = BrokerId(cx.setup.node_id);
        for (id, bytes) in sent {
            let topic = cx.image.topic_by_id(id.topic);
            if topic.is_some_and(|it| Held::of(&cx.image, &it.name, id.index, me).as_leader) {
                self.note_use(cx, cx.now.mono, Side::Leader, bytes);
            }
        }
    }
}

impl Replica {
    /// Whether a follower must wait while the leader throttle is exceeded.
    pub(super) fn holds(&self, follower: BrokerId) -> bool {
        let is_in_sync = match &self.role {
            Role::Leading(leading) => leading.is_in_sync(follower),
            Role::Following { .. } | Role::Waiting => false,
        };
        self.held_sides.as_leader && !is_in_sync
    }
}

fn with_use<T>(cx: &Context, side: Side, act: impl FnOnce(&mut Rate) -> T) -> T {
    let used = match side {
        Side::Leader => &cx.setup.replication_use.led,
        Side::Follower => &cx.setup.replication_use.followed,
    };
    act(&mut used.lock().unwrap_or_else(PoisonError::into_inner))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_name_partitions_of_brokers_or_all() {
        let is_in = |list| is_named(list, 1, BrokerId(13));
        assert!(is_in("0:11,1:13") && is_in("*") && is_in(" 1:13 "));
        assert!(!is_in("") && !is_in("1:1,13:1,0:13") && !is_in("1"));
    }
}
