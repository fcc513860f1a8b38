//! Finds a follower that alone holds back the high watermark, and keeps it out of the ISR (decision 39).
//!
//! A short `replica.lag.time.max.ms` would remove all followers of a saturated leader, and every distant one.
//! A follower is therefore *late* only if it needs far longer for a record than the other followers, and than
//! it usually does. Delays are counted in ticks, so a pause of the leader is charged to no follower.
//!
//! That comparison has no exceptions, because a false alarm costs little. An *excluded* follower keeps fetching
//! without a throttle, and producers wait for it again before it falls more than [`CATCH_UP_MS`] behind.

use std::collections::BTreeMap;

use super::{LagCheck, Leading};
use crate::types::BrokerId;

/// The interval between two observations, in ms.
pub const TICK_MS: u64 = 50;
/// A follower may take this many times its usual delay, and as many times what the fastest one has taken.
const LATE_FACTOR: u64 = 4;
/// The usual delay is known after this many samples.
const SAMPLES_MIN: u64 = 10;
/// The usual delay is the average of about this many samples.
const SAMPLES_MAX: u64 = 32;
/// An excluded follower may lack what it copies in this time, in ms.
const CATCH_UP_MS: i64 = 1_000;
/// It has no such limit after this many quick rounds in a row. A single one may only have missed the
/// records of the other partitions on its link.
const QUICK_ROUNDS: u8 = 8;
/// A follower that is late this often in a row does not just suffer from a single pause.
pub const LASTING_DELAYS: i8 = 3;

/// A follower that a node keeps out of its ISRs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowFollower {
    /// The follower's broker id.
    pub id: BrokerId,
    /// The number of its delays that have ended, up to [`LASTING_DELAYS`].
    pub delays: i8,
}

/// A follower that holds back the high watermark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Late {
    /// The follower's broker id.
    pub follower: BrokerId,
    /// How long a record has waited for it.
    pub delay_ms: u64,
    /// Its average delay.
    pub usual_ms: u64,
    /// Whether it has that record now.
    pub has_ended: bool,
}

/// The offset that a follower has to reach next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Probe {
    offset: i64,
    waited_ms: u64,
    /// The part of that time in which no other follower had reached it either.
    shared_ms: u64,
}

/// The average delay of one follower in all partitions.
#[derive(Clone, Copy, Debug, Default)]
struct Usual {
    delay_us: u64,
    samples: u64,
}

impl Usual {
    fn record(&mut self, delay_ms: u64) {
        self.samples = SAMPLES_MAX.min(self.samples + 1);
        self.delay_us = (self.delay_us * (self.samples - 1) + delay_ms * 1_000) / self.samples;
    }
}

/// Compares the followers of the partitions that one thread leads.
#[derive(Debug)]
pub struct Detector {
    delay_ms_min: u64,
    usual: BTreeMap<BrokerId, Usual>,
}

impl Detector {
    /// Creates a detector for which no delay up to `delay_ms_min` is late.
    pub const fn new(delay_ms_min: u64) -> Self {
        Self { delay_ms_min, usual: BTreeMap::new() }
    }

    /// Advances the probes of a partition whose log ends at `end` by one tick, and adds its late followers to
    /// `late`. Returns whether a follower lacks records, so that the next tick must observe it again.
    pub fn observe(
        &mut self,
        leading: &mut Leading,
        end: i64,
        slow: &[SlowFollower],
        late: &mut Vec<Late>,
    ) -> bool {
        let members = leading.followers.iter().filter(|(id, _)| leading.isr.contains(id));
        let furthest = members.filter_map(|(_, follower)| follower.end).max();
        let excluded = leading.excluded();

        let mut is_waiting = false;
        for (id, follower) in &mut leading.followers {
            // A follower that has not fetched in this epoch may still be opening its log.
            if follower.end.is_none() || !leading.isr.contains(id) && excluded != Some(*id) {
                follower.probe = Probe::default();
                continue;
            }

            let offset = follower.probe.offset.min(end);
            let has_ended = follower.has_reached(offset);
            if !has_ended {
                follower.probe.waited_ms += TICK_MS;
                follower.probe.shared_ms += if furthest < Some(offset) { TICK_MS } else { 0 };
            }

            let Probe { waited_ms: delay_ms, shared_ms, .. } = follower.probe;
            let usual = self.usual.entry(*id).or_default();
            let usual_ms = usual.delay_us / 1_000;
            let limit_ms = self.delay_ms_min.max(LATE_FACTOR * usual_ms.max(shared_ms));
            let has_all = follower.has_reached(end);
            let has_copied = has_ended && (delay_ms > 0 || has_all && end > offset);
            if delay_ms > limit_ms && usual.samples >= SAMPLES_MIN {
                late.push(Late { follower: *id, delay_ms, usual_ms, has_ended });
            } else if has_copied && slow.iter().all(|slow| slow.id != *id) {
                usual.record(delay_ms);
            }

            if has_ended {
                // The newest records were written half a tick ago on average.
                let waited_ms = if has_all { 0 } else { TICK_MS / 2 };
                follower.probe = Probe { offset: end, waited_ms, shared_ms: 0 };
            }
            is_waiting |= !has_all;
        }
        is_waiting
    }
}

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

/// An offset and a monotonic time in ms.
#[derive(Clone, Copy, Debug)]
struct Mark {
    offset: i64,
    ms: u64,
}

/// The progress of an excluded follower.
#[derive(Clone, Copy, Debug)]
pub(super) struct Exclusion {
    follower: BrokerId,
    /// Its log end offset, and since when it has been copying the records after that.
    round: Mark,
    /// Whether there were no such records at the last check.
    is_idle: bool,
    /// An earlier end of the leader's log that it has yet to reach.
    target: Mark,
    /// The highest offset that is committed without it, while it copies too slowly.
    limit: Option<i64>,
    quick_rounds: u8,
}

impl Exclusion {
    /// Sets the limit from a round that has brought the follower to `reached`. A follower that has stopped
    /// ends no round, so it delays no producer.
    fn end_round(&mut self, reached: i64, end: i64, now_ms: u64) {
        let copied = reached - self.round.offset;
        let elapsed_ms = now_ms.saturating_sub(self.round.ms).max(1).cast_signed();
        let allowance = copied.saturating_mul(CATCH_UP_MS) / elapsed_ms;
        let backlog = end - self.round.offset;
        self.round = Mark { offset: reached, ms: now_ms };

        // A follower that is held at its limit has about one allowance in this round and the next together.
        let is_quick = backlog <= allowance / 4;
        self.quick_rounds = if is_quick { self.quick_rounds.saturating_add(1) } else { 0 };

        // The first slow round may only contain a pause, so the follower gets time for another. If it is far
        // behind, producers continue at half of its rate.
        let granted = self.limit.map_or(end.saturating_add(backlog / 4), |limit| limit.min(end));
        let limit = reached.saturating_add(allowance).max(granted.saturating_add(copied / 2));
        self.limit = (self.quick_rounds < QUICK_ROUNDS).then_some(limit);
    }
}

impl Leading {
    /// Excludes the follower among `slow` from the ISR, if there is only one and the partition can
    /// spare it. Any other exclusion ends. Returns whether this has changed anything.
    pub fn exclude(&mut self, slow: &[SlowFollower], min_isr: usize, now_ms: u64) -> bool {
        // A follower that copies a backlog joins the ISR first. A new leader cannot know that, and has
        // probably just replaced the slow broker.
        for SlowFollower { id, .. } in slow {
            let Some(follower) = self.followers.get_mut(id) else { continue };
            follower.is_excludable |=
                self.isr.contains(id) || follower.end.is_none() && !follower.is_being_added;
        }

        let mut followers =
            slow.iter().filter_map(|slow| Some((slow, self.followers.get(&slow.id)?)));
        let excluded = match (followers.next(), followers.next()) {
            (Some((slow, only)), None)
                if only.is_excludable && self.can_spare(slow.id, min_isr) =>
            {
                Some((slow, only))
            }
            _ => None,
        };
        if excluded.map(|(slow, _)| slow.id) == self.excluded() {
            return false;
        }

        self.exclusion = excluded.map(|(slow, follower)| {
            let offset = follower.end.unwrap_or(self.epoch_start);
            let round = Mark { offset, ms: now_ms.saturating_sub(follower.probe.waited_ms) };
            // A follower with lasting delays has not stopped, and could fall far behind in its first round.
            let limit = (slow.delays == LASTING_DELAYS).then_some(offset);
            Exclusion {
                follower: slow.id,
                round,
                is_idle: false,
                target: round,
                limit,
                quick_rounds: 0,
            }
        });
        true
    }

    /// Returns the slow follower that is kept out of the ISR.
    #[inline]
    pub fn excluded(&self) -> Option<BrokerId> {
        self.exclusion.map(|exclusion| exclusion.follower)
    }

    /// Follows the progress of the excluded follower. Call it before the high watermark is computed for the
    /// log end offset `end`.
    #[inline]
    pub fn pace_excluded(&mut self, end: i64, lag: LagCheck) {
        let Some(exclusion) = &mut self.exclusion else { return };
        let reached = self.followers.get(&exclusion.follower).and_then(|follower| follower.end);
        let reached = reached.unwrap_or(exclusion.round.offset);

        if std::mem::replace(&mut exclusion.is_idle, reached >= end) {
            exclusion.round.ms = lag.now_ms;
        }
        if reached > exclusion.round.offset {
            exclusion.end_round(reached, end, lag.now_ms);
        }

        // A member of the ISR would no longer delay the high watermark either.
        if reached >= exclusion.target.offset {
            exclusion.target = Mark { offset: end, ms: lag.now_ms };
        } else if lag.now_ms.saturating_sub(exclusion.target.ms) > lag.lag_ms_max {
            exclusion.limit = None;
        }
    }

    /// Returns how much of the records below `offset` may be committed, given the excluded follower.
    #[inline]
    pub(super) fn limit_to_excluded(&self, offset: i64) -> i64 {
        match &self.exclusion {
            // The limit itself may lie within a batch.
            Some(Exclusion { limit: Some(limit), round, .. }) if offset > *limit => {
                offset.min(round.offset)
            }
            Some(_) | None => offset,
        }
    }

    pub(super) fn can_spare(&self, follower: BrokerId, min_isr: usize) -> bool {
        let replicas = self.followers.keys().copied().chain([self.me]);
        self.followers.contains_key(&follower) && can_spare(replicas, &self.isr, follower, min_isr)
    }
}

#[cfg(test)]
mod tests;
