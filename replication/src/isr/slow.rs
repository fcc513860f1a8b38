//! Finds a follower that alone holds back the high watermark, and keeps it out of the ISR.
//!
//! Every [`TICK_MS`], the leader checks whether each follower has reached the log end offset of an
//! earlier tick. Delays are counted in ticks, so a pause of the leader is charged to no follower. A
//! follower is *late* if its delay is far above all that could explain it (decision 39):
//!
//! | Explanation | Measure |
//! | --- | --- |
//! | It is distant | Its own average delay |
//! | All nodes are slow | The longest recent delay of the other followers |
//! | The host is busy | The longest recent delay of the leader's own ticks, and for occasional pauses the average delay that all followers share |
//! | There is much to copy | The most bytes that the leader has recently received in one tick |
//! | It has just started | It must have been in sync for [`SETTLED_TICKS`] ticks with writes |

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Follower, Leading};
use crate::types::BrokerId;

/// The interval between two checks, in ms.
pub const TICK_MS: u64 = 50;
/// The number of ticks with writes before a follower's usual delay counts as known.
const SETTLED_TICKS: u32 = 40;
/// A follower may take this many times its average delay.
const OWN_FACTOR: u64 = 8;
/// It may take this many times the delay of another follower, or of the leader's ticks.
const OTHERS_FACTOR: u64 = 3;
/// It may take this many times the average delay of the fastest follower. On a host where every
/// round waits for a CPU or a disk, a single process sometimes waits 20 times as long.
const COMMON_FACTOR: u64 = 40;
/// A busy host explains only this many pauses of one follower in a row. It would delay the others too.
const PAUSES_MAX: u32 = 3;
/// Two pauses are in a row if they end within this range of ms. Closer delays belong to the same pause.
const PAUSE_GAP_MS: Range<u64> = 1_000..10_000;
/// A slow follower has recovered only below its limit divided by this. The limit varies, and it would
/// otherwise return with the same delays that have removed it.
const RECOVERY_DIVISOR: u64 = 2;
/// The rate at which a follower is expected to copy a burst.
const BURST_BYTES_PER_MS: u64 = 5_000;
/// Each sample has one over this weight in a follower's average delay.
const AVERAGE_WEIGHT: u64 = 32;
/// A maximum is remembered for one to two of these periods, in ms.
const PERIOD_MS: u64 = 30_000;

/// Whether `broker` may leave an ISR early. All other replicas must be in that ISR, and must be at
/// least two and at least `min_isr`.
pub(crate) fn can_spare(
    replicas: impl Iterator<Item = BrokerId> + Clone,
    isr: &[BrokerId],
    broker: BrokerId,
    min_isr: usize,
) -> bool {
    let mut others = replicas.filter(|id| *id != broker);
    others.clone().count() >= min_isr.max(2) && others.all(|id| isr.contains(&id))
}

/// The offset that a follower has to reach next, and how long the leader has waited for that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Probe {
    offset: i64,
    waited_ms: u64,
}

impl Follower {
    /// Advances the probe by one tick. Returns the follower's delay if it has reached new records.
    fn advance_probe(&mut self, end: i64) -> Option<u64> {
        let Probe { offset, waited_ms } = self.probe;
        if !self.has_reached(offset.min(end)) {
            self.probe.waited_ms += TICK_MS;
            return None;
        }

        // The newest records were written half a tick ago on average.
        let has_all = self.has_reached(end);
        self.probe = Probe { offset: end, waited_ms: if has_all { 0 } else { TICK_MS / 2 } };
        (waited_ms > 0 || has_all && end > offset).then_some(waited_ms)
    }
}

impl Leading {
    /// Excludes the follower among `slow` from the ISR, if there is only one and the partition can
    /// spare it. Any other exclusion ends. Returns whether this has changed anything.
    pub fn exclude(&mut self, slow: &[BrokerId], min_isr: usize) -> bool {
        let mut followers = slow.iter().filter(|id| self.followers.contains_key(id));
        let excluded = match (followers.next(), followers.next()) {
            (Some(only), None) if self.can_spare(*only, min_isr) => Some(*only),
            _ => None,
        };
        std::mem::replace(&mut self.excluded, excluded) != excluded
    }

    /// Whether a slow follower is kept out of the ISR.
    pub const fn has_excluded(&self) -> bool {
        self.excluded.is_some()
    }

    pub(super) fn can_spare(&self, follower: BrokerId, min_isr: usize) -> bool {
        let replicas = self.followers.keys().copied().chain([self.me]);
        self.followers.contains_key(&follower) && can_spare(replicas, &self.isr, follower, min_isr)
    }
}

/// The highest value of the last one to two periods.
#[derive(Clone, Copy, Debug, Default)]
struct RecentMax {
    current: u64,
    previous: u64,
}

impl RecentMax {
    fn record(&mut self, value: u64) {
        self.current = self.current.max(value);
    }

    fn get(self) -> u64 {
        self.current.max(self.previous)
    }

    fn age(&mut self, periods: u64) {
        self.previous = if periods == 1 { self.current } else { 0 };
        self.current = 0;
    }
}

/// A follower's latest series of delays above the minimum.
#[derive(Clone, Copy, Debug, Default)]
struct Pauses {
    count: u32,
    last_ms: u64,
}

impl Pauses {
    fn record(&mut self, now_ms: u64) {
        if now_ms >= self.last_ms + PAUSE_GAP_MS.start {
            self.count = self.in_a_row(now_ms).saturating_add(1);
            self.last_ms = now_ms;
        }
    }

    const fn in_a_row(self, now_ms: u64) -> u32 {
        if now_ms < self.last_ms + PAUSE_GAP_MS.end { self.count } else { 0 }
    }
}

/// What is known about one follower from all partitions.
#[derive(Clone, Copy, Debug, Default)]
struct History {
    average_us: u64,
    longest_ms: RecentMax,
    pauses: Pauses,
    settled_ticks: u32,
    /// The longest delay that has ended in this tick.
    completed_ms: Option<u64>,
    /// The longest delay that continues in this tick, of the partitions in which it alone is missing.
    alone_ms: u64,
    /// The same, of the partitions whose other followers are out of the ISR.
    uncompared_ms: u64,
}

/// A follower that holds back the high watermark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Late {
    /// The follower's broker id.
    pub follower: BrokerId,
    /// How long the oldest record has waited for it so far.
    pub delay_ms: u64,
    /// Its average delay.
    pub usual_ms: u64,
}

/// Compares the followers of the partitions that one thread leads. Each tick consists of
/// [`Self::begin_tick`], [`Self::observe`] for some partitions, and [`Self::end_tick`].
#[derive(Debug, Default)]
pub struct Detector {
    followers: BTreeMap<BrokerId, History>,
    own_delay_ms: RecentMax,
    burst_bytes: RecentMax,
    now_ms: u64,
}

impl Detector {
    /// Begins a tick that is `late_ms` overdue. The leader has received `bytes` since the last one.
    pub fn begin_tick(&mut self, now_ms: u64, late_ms: u64, bytes: u64) {
        let previous_ms = std::mem::replace(&mut self.now_ms, now_ms);
        let periods = now_ms / PERIOD_MS - previous_ms / PERIOD_MS;
        if periods > 0 {
            self.own_delay_ms.age(periods);
            self.burst_bytes.age(periods);
            self.followers.values_mut().for_each(|history| history.longest_ms.age(periods));
        }

        self.own_delay_ms.record(late_ms);
        self.burst_bytes.record(bytes);
    }

    /// Observes a partition whose log ends at `end`. A delay below `delay_ms_min` is never late.
    /// Returns whether a follower lacks records, so that the next tick must observe it again.
    pub fn observe(&mut self, leading: &mut Leading, end: i64, delay_ms_min: u64) -> bool {
        let mut longest = (0, BrokerId::NONE);
        let mut shortest_ms = u64::MAX;
        let mut observed = 0;
        for (id, follower) in &mut leading.followers {
            let history = self.followers.entry(*id).or_default();
            if !leading.isr.contains(id) && leading.excluded != Some(*id) {
                // A follower that catches up has reason to be slow on other partitions too.
                history.settled_ticks = 0;
                follower.probe = Probe::default();
                continue;
            }
            // A follower that has not fetched in this epoch may still be opening its log.
            if follower.end.is_none() {
                continue;
            }

            history.completed_ms = history.completed_ms.max(follower.advance_probe(end));
            observed += 1;
            longest = longest.max((follower.probe.waited_ms, *id));
            shortest_ms = shortest_ms.min(follower.probe.waited_ms);
        }

        let (delay_ms, follower) = longest;
        let is_alone = delay_ms > shortest_ms.saturating_mul(OTHERS_FACTOR);
        if delay_ms > delay_ms_min
            && let Some(history) = self.followers.get_mut(&follower)
        {
            if is_alone {
                history.alone_ms = history.alone_ms.max(delay_ms);
            } else if observed == 1 && leading.followers.len() > 1 {
                history.uncompared_ms = history.uncompared_ms.max(delay_ms);
            }
        }
        delay_ms > 0
    }

    /// Ends the tick, and returns the late followers. Those in `slow` are already known to be slow,
    /// so their delays do not count as usual.
    pub fn end_tick(&mut self, slow: &[BrokerId], delay_ms_min: u64) -> Vec<Late> {
        for (id, history) in &mut self.followers {
            let Some(delay_ms) = history.completed_ms.take() else { continue };
            history.settled_ticks = SETTLED_TICKS.min(history.settled_ticks + 1);
            if delay_ms > delay_ms_min {
                history.pauses.record(self.now_ms);
            }
            if !slow.contains(id) {
                history.longest_ms.record(delay_ms);
                history.average_us =
                    (history.average_us * (AVERAGE_WEIGHT - 1) + delay_ms * 1_000) / AVERAGE_WEIGHT;
            }
        }

        let mut late = Vec::new();
        for (id, history) in &self.followers {
            // A slow follower has not recovered just because no other is there to compare it with.
            // A delay that it shares with another may be the leader's, and does not keep it out.
            let delay_ms = if slow.contains(id) {
                history.alone_ms.max(history.uncompared_ms)
            } else if history.settled_ticks == SETTLED_TICKS {
                history.alone_ms
            } else {
                0
            };
            let divisor = if slow.contains(id) { RECOVERY_DIVISOR } else { 1 };
            if delay_ms > delay_ms_min && delay_ms > self.limit_ms(*id, delay_ms_min) / divisor {
                late.push(Late { follower: *id, delay_ms, usual_ms: history.average_us / 1_000 });
            }
        }

        for history in self.followers.values_mut() {
            history.uncompared_ms = 0;
            history.alone_ms = 0;
        }
        late
    }

    /// Returns the longest delay of a follower that has an explanation.
    fn limit_ms(&self, follower: BrokerId, delay_ms_min: u64) -> u64 {
        let others = self.followers.iter().filter(|(id, _)| **id != follower);
        let others_ms = others.map(|(_, history)| history.longest_ms.get());
        let others_ms = others_ms.fold(self.own_delay_ms.get(), u64::max);
        let own = &self.followers[&follower];
        let own_ms = own.average_us / 1_000;

        let settled = self.followers.values().filter(|history| history.settled_ticks > 0);
        let common_us = if own.pauses.in_a_row(self.now_ms) < PAUSES_MAX {
            settled.map(|history| history.average_us).min().unwrap_or(0)
        } else {
            0
        };

        let explained_ms = delay_ms_min
            .max(OWN_FACTOR * own_ms)
            .max(OTHERS_FACTOR * others_ms)
            .max(COMMON_FACTOR * common_us / 1_000);
        explained_ms + self.burst_bytes.get() / BURST_BYTES_PER_MS
    }
}

#[cfg(test)]
mod tests;
