//! Rack-aware replica placement for new partitions.
//!
//! ```text
//!  racks a: 1 2   b: 3 4   c: 5        partition 0   1 3 5
//!                                      partition 1   3 5 1
//!                                      partition 2   5 1 3
//!                                      partition 3   2 4 5
//! ```
//!
//! Each partition starts one rack after the previous partition, and the brokers of a rack are used
//! round-robin. This balances leaders and replicas, and no partition is lost with a single rack.
//! After every broker has led once, the order is shuffled again, so that a failed broker's
//! leaderships spread over many brokers. Fenced brokers are used only when a rack has no others
//! left, and never as the first replica. Kafka's controller uses the same rules.

use std::collections::BTreeMap;

use millrace_wire::Uuid;

use super::{RECORDS_PER_REQUEST_MAX, Refusal, RefusalKind};
use crate::image::{BrokerRegistration, Image};
use crate::random::Random;
use crate::types::BrokerId;

/// The replica lists of consecutive partitions. Each list starts with the preferred leader.
pub(super) type Placement = Vec<Vec<BrokerId>>;

/// Spreads `count` new partitions over brokers and racks.
///
/// `topic` is the topic id and `first` is its current partition count. Together they seed all
/// random choices.
pub(super) fn place(
    image: &Image,
    topic: Uuid,
    first: usize,
    count: usize,
    replication_factor: i16,
) -> Result<Placement, Refusal> {
    let refuse = |message: String| Refusal::new(RefusalKind::InvalidReplicationFactor, message);
    #[expect(clippy::cast_possible_truncation, reason = "half of the id is enough for a seed")]
    let seed = topic.0 as u64 ^ first as u64;
    let mut racks = Racks::of(image, Random::new(seed));
    // Callers have replaced -1 by the default, and rejected other negative factors.
    let factor = usize::try_from(replication_factor).unwrap_or(0);

    if racks.live == 0 {
        let has_cordoned = image.brokers().any(BrokerRegistration::is_cordoned);
        let detail = if has_cordoned { ", or have all their log directories cordoned" } else { "" };
        return Err(refuse(format!("All brokers are currently fenced{detail}.")));
    }
    if factor > racks.usable {
        return Err(refuse(format!(
            "Unable to replicate the partition {replication_factor} time(s): The target \
             replication factor of {replication_factor} cannot be reached because only {} \
             broker(s) are registered or some brokers have all their log directories cordoned.",
            racks.usable
        )));
    }
    if count > RECORDS_PER_REQUEST_MAX {
        return Err(Refusal::new(
            RefusalKind::PolicyViolation,
            "Excessively large number of partitions per request.",
        ));
    }

    Ok((0..count).map(|_| racks.place(factor)).collect())
}

/// The brokers of one rack, in the order in which they are used.
#[derive(Debug, Default)]
struct Rack {
    live: Vec<BrokerId>,
    fenced: Vec<BrokerId>,
}

#[derive(Debug)]
struct Racks {
    /// The racks, in the order in which they provide first replicas.
    order: Vec<Rack>,
    /// The number of brokers that can get replicas.
    usable: usize,
    /// The number of those that can also lead.
    live: usize,
    /// The number of partitions placed since the last shuffle.
    placed: usize,
    random: Random,
}

impl Racks {
    fn of(image: &Image, random: Random) -> Self {
        let mut by_name: BTreeMap<Option<&str>, Rack> = BTreeMap::new();
        for broker in image.brokers().filter(|broker| takes_replicas(broker)) {
            let rack = by_name.entry(broker.rack.as_deref()).or_default();
            let list = if broker.fenced { &mut rack.fenced } else { &mut rack.live };
            list.push(broker.id);
        }

        let order: Vec<Rack> = by_name.into_values().collect();
        let live = order.iter().map(|rack| rack.live.len()).sum();
        let usable = live + order.iter().map(|rack| rack.fenced.len()).sum::<usize>();
        let mut racks = Self { order, usable, live, placed: 0, random };
        racks.shuffle();
        racks
    }

    fn shuffle(&mut self) {
        self.placed = 0;
        shuffle(&mut self.order, &mut self.random);
        for rack in &mut self.order {
            shuffle(&mut rack.live, &mut self.random);
            shuffle(&mut rack.fenced, &mut self.random);
        }
    }

    /// Places one partition. `factor` must not exceed the number of usable brokers.
    fn place(&mut self, factor: usize) -> Vec<BrokerId> {
        debug_assert!(factor <= self.usable);
        if self.placed == self.live {
            self.shuffle();
        }

        // The leader's rack is the first with a broker that can lead.
        let count = self.order.len();
        let rotation = (0..count).map(|step| (self.placed + step) % count);
        let first = rotation.clone().find(|rack| !self.order[*rack].live.is_empty());
        let others = rotation.filter(|rack| Some(*rack) != first);
        let rotated_brokers = |rack: usize| self.order[rack].rotated_brokers(self.placed / count);
        let mut queues: Vec<_> = first.into_iter().chain(others).map(rotated_brokers).collect();

        let mut replicas = Vec::with_capacity(factor);
        while replicas.len() < factor {
            for queue in &mut queues {
                replicas.extend(queue.next());
            }
        }
        replicas.truncate(factor);

        self.placed += 1;
        replicas
    }
}

impl Rack {
    /// Returns the rack's brokers, rotated by `rotation`, with fenced brokers last.
    fn rotated_brokers(&self, rotation: usize) -> impl Iterator<Item = BrokerId> {
        rotated(&self.live, rotation).chain(rotated(&self.fenced, rotation))
    }
}

fn rotated(list: &[BrokerId], rotation: usize) -> impl Iterator<Item = BrokerId> {
    let (end, start) = list.split_at(rotation % list.len().max(1));
    start.iter().chain(end).copied()
}

fn takes_replicas(broker: &BrokerRegistration) -> bool {
    !broker.in_controlled_shutdown && !broker.is_cordoned()
}

/// Shuffles a list with the Fisher-Yates algorithm.
fn shuffle<T>(list: &mut [T], random: &mut Random) {
    for last in (1..list.len()).rev() {
        #[expect(clippy::cast_possible_truncation, reason = "the remainder is an index")]
        let other = (random.u64() % (last as u64 + 1)) as usize;
        list.swap(last, other);
    }
}
