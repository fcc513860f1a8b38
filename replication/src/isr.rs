//! The leader's view of a partition: follower progress, ISR membership and the high watermark.
//!
//! ```text
//! maximal ISR    = committed ISR + replicas that a pending proposal adds
//!                  (replicas that it removes still count until the controller commits it)
//! high watermark = lowest log end offset of the leader, the maximal ISR and replicas about to join
//! ```
//!
//! - A follower's fetch at an offset confirms that it has all earlier records. The state is updated
//!   when the fetch arrives.
//! - The high watermark does not advance while the ISR is smaller than `min.insync.replicas`,
//!   because consumers could then read records that the failure of one broker would lose.
//! - To join the ISR, a follower must have reached the high watermark and the start of this
//!   leader's epoch, and its broker epoch must match its registration.
//! - A slow follower is *excluded* if the partition can spare it: it leaves the ISR, and does not
//!   join although it keeps fetching ([`slow`]).
//!
//! This module is pure: it takes offsets and times, and returns offsets and proposals. Source:
//! KIP-497, KIP-841, KIP-903, KIP-966.

pub mod slow;

use std::collections::BTreeMap;
use std::ops::Range;

use crate::image::{Image, Partition};
use crate::types::{BrokerId, NO_BROKER_EPOCH};

/// What the leader knows of a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Follower {
    /// The follower's log end offset, once a fetch has reported it.
    end: Option<i64>,
    /// The leader's log end offset at an earlier fetch, whose time is `fetched_ms`. A follower that
    /// reaches this offset was caught up as of that time.
    leader_end_at_fetch: i64,
    fetched_ms: u64,
    /// The last time at which the follower was fully caught up, in ms.
    caught_up_ms: u64,
    /// The broker epoch in the follower's last fetch, or [`NO_BROKER_EPOCH`].
    broker_epoch: i64,
    /// The follower's log start offset.
    log_start: i64,
    /// Whether the log has not grown since the follower fetched at its end.
    is_idle: bool,
    /// Whether a reassignment adds this replica.
    is_being_added: bool,
    /// Whether this process was in sync when it became slow, and has not returned to the ISR since.
    is_excludable: bool,
    probe: slow::Probe,
}

impl Follower {
    /// Whether the follower is known to have all records before `offset`.
    #[inline]
    fn has_reached(&self, offset: i64) -> bool {
        self.end.is_some_and(|end| end >= offset)
    }
}

/// An ISR change to send to the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The leader epoch in which the change is proposed.
    pub leader_epoch: i32,
    /// The partition epoch that the change is based on.
    pub partition_epoch: i32,
    /// The new ISR, with each member's broker epoch. An epoch of -1 matches any registration.
    pub isr: Vec<(BrokerId, i64)>,
}

/// The replica state that a follower's Fetch request reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerFetch {
    /// The follower's broker id.
    pub broker: BrokerId,
    /// The follower's broker epoch, or -1 if it is unknown.
    pub broker_epoch: i64,
    /// The fetch offset. The follower has all records before it.
    pub offset: i64,
    /// The follower's log start offset.
    pub log_start: i64,
}

/// The replication state that the leader of a partition keeps during one leader epoch.
#[derive(Clone, Debug)]
pub struct Leading {
    me: BrokerId,
    leader_epoch: i32,
    partition_epoch: i32,
    /// The start offset of this leader's epoch.
    epoch_start: i64,
    /// The offset that a follower must reach to join the ISR, besides the high watermark.
    join_offset: i64,
    isr: Vec<BrokerId>,
    /// Whether the leader was elected uncleanly. The ISR must not grow until the controller knows
    /// that it has recovered.
    is_recovering: bool,
    proposed: Option<Vec<BrokerId>>,
    /// Whether the controller rejected a proposal, which blocks new ones until newer metadata
    /// arrives.
    is_waiting: bool,
    /// The slow follower that stays out of the ISR. All other replicas are in the ISR meanwhile.
    exclusion: Option<slow::Exclusion>,
    followers: BTreeMap<BrokerId, Follower>,
}

/// Decides whether a follower has caught up recently enough.
#[derive(Clone, Copy, Debug)]
pub struct LagCheck {
    /// The monotonic time, which is never 0.
    pub now_ms: u64,
    /// The value of `replica.lag.time.max.ms`.
    pub lag_ms_max: u64,
}

impl LagCheck {
    #[inline]
    const fn allows(self, follower: &Follower) -> bool {
        self.now_ms.saturating_sub(follower.caught_up_ms) <= self.lag_ms_max
    }
}

impl Leading {
    /// Creates the state at the start of a leader epoch.
    ///
    /// `end` is the leader's log end offset, and `now_ms` is monotonic time.
    pub fn new(me: BrokerId, partition: &Partition, end: i64, now_ms: u64) -> Self {
        let mut leading = Self {
            me,
            leader_epoch: partition.leader_epoch,
            partition_epoch: partition.partition_epoch,
            epoch_start: end,
            join_offset: end,
            isr: Vec::new(),
            is_recovering: false,
            proposed: None,
            is_waiting: false,
            exclusion: None,
            followers: BTreeMap::new(),
        };
        leading.on_partition(partition, now_ms);
        leading
    }

    /// Returns the leader epoch.
    pub const fn leader_epoch(&self) -> i32 {
        self.leader_epoch
    }

    /// The committed ISR.
    pub fn isr(&self) -> &[BrokerId] {
        &self.isr
    }

    /// Applies a new partition state from the metadata log or from an AlterPartition response.
    pub fn on_partition(&mut self, partition: &Partition, now_ms: u64) {
        if partition.partition_epoch < self.partition_epoch {
            // An AlterPartition response has already delivered a newer state.
            return;
        }

        if partition.partition_epoch > self.partition_epoch {
            self.proposed = None;
            self.is_waiting = false;
        }
        self.partition_epoch = partition.partition_epoch;

        // A follower that left the ISR must fetch again before it rejoins: its disk may have failed since.
        for id in self.isr.iter().filter(|id| !partition.isr.contains(id)) {
            if let Some(follower) = self.followers.get_mut(id) {
                follower.caught_up_ms = 0;
                follower.fetched_ms = 0;
                follower.is_idle = false;
            }
        }
        self.isr.clone_from(&partition.isr);
        self.is_recovering = partition.leader_recovery_state != 0;

        let others = partition.replicas.iter().filter(|id| **id != self.me);
        let previous = std::mem::take(&mut self.followers);
        for id in others {
            // A new ISR member counts as just caught up. Nothing is known about other new replicas.
            let in_sync = Follower { caught_up_ms: now_ms, ..Follower::default() };
            let unknown = Follower { broker_epoch: NO_BROKER_EPOCH, ..Follower::default() };
            let new = if self.isr.contains(id) { in_sync } else { unknown };

            let mut follower = previous.get(id).copied().unwrap_or(new);
            follower.is_being_added = partition.adding_replicas.contains(id);
            follower.is_excludable &= !self.isr.contains(id) || self.excluded() == Some(*id);
            self.followers.insert(*id, follower);
        }

        if self.excluded().is_some_and(|id| !self.can_spare(id, 0)) {
            self.exclusion = None;
        }
    }

    /// Whether a fetch reports an earlier state than the follower's previous one did.
    #[inline]
    pub fn is_regression(&self, fetched: FollowerFetch) -> bool {
        self.followers.get(&fetched.broker).is_some_and(|follower| {
            follower.end.is_some_and(|end| {
                fetched.offset < end
                    || fetched.log_start < follower.log_start
                    || fetched.broker_epoch < follower.broker_epoch
            })
        })
    }

    /// Records a follower's fetch. `end` is the leader's log end offset.
    ///
    /// Returns `false` if the broker is not a replica of the partition.
    pub fn on_fetch(&mut self, fetched: FollowerFetch, end: i64, now_ms: u64) -> bool {
        let Some(follower) = self.followers.get_mut(&fetched.broker) else { return false };

        // The high watermark must not wait for a new process because the previous one had caught up.
        if follower.broker_epoch != fetched.broker_epoch && !self.isr.contains(&fetched.broker) {
            let is_excludable = follower.is_excludable && follower.end.is_none();
            *follower = Follower { is_excludable, ..Follower::default() };
        }

        follower.is_idle = fetched.offset >= end;
        if follower.is_idle {
            follower.caught_up_ms = now_ms;
        } else if follower.fetched_ms > 0 && fetched.offset >= follower.leader_end_at_fetch {
            // The follower has everything that the leader had at the time of an earlier fetch.
            follower.caught_up_ms = follower.caught_up_ms.max(follower.fetched_ms);
        }
        follower.end = (fetched.offset >= 0).then_some(fetched.offset);
        follower.broker_epoch = fetched.broker_epoch;
        follower.log_start = fetched.log_start;

        // Producers may keep more in flight than one fetch returns. A member of the ISR then never
        // reaches the end that its previous fetch saw, however briefly each record waits for it.
        let is_catching_up = follower.fetched_ms > 0
            && fetched.offset < follower.leader_end_at_fetch.min(end)
            && self.isr.contains(&fetched.broker);
        if !is_catching_up {
            follower.leader_end_at_fetch = end;
            follower.fetched_ms = now_ms;
        }
        true
    }

    /// Records the fetches that did not read this partition because it was idle in their session.
    /// Call it before the high watermark and the ISR are computed for the log end offset `end`.
    ///
    /// `fetched_ms` returns the time of a broker's latest fetch of any partition.
    pub fn on_idle_fetches(&mut self, end: i64, fetched_ms: impl Fn(BrokerId) -> u64) {
        for (id, follower) in self.followers.iter_mut().filter(|(_, follower)| follower.is_idle) {
            follower.caught_up_ms = follower.caught_up_ms.max(fetched_ms(*id));
            follower.is_idle = follower.has_reached(end);
        }
    }

    /// Handles the leader's log end offset falling back to `end` after a failed write.
    ///
    /// Other records will be written at the later offsets. A follower that received those offsets
    /// from the previous leader must not count as having the new records.
    pub fn on_log_end_rewound(&mut self, end: i64) {
        self.epoch_start = self.epoch_start.min(end);
        self.join_offset = self.join_offset.min(end);
        for follower in self.followers.values_mut() {
            follower.end = follower.end.map(|reported| reported.min(end));
        }
    }

    /// Returns the low watermark: the lowest log start offset among the replicas on unfenced
    /// brokers.
    ///
    /// `log_start` is the leader's log start offset.
    pub fn low_watermark(&self, image: &Image, log_start: i64) -> i64 {
        let unfenced = self.followers.iter().filter(|(id, _)| is_unfenced(image, **id));
        unfenced.map(|(_, follower)| follower.log_start).fold(log_start, i64::min)
    }

    /// Returns the lowest offset that any replica has, or `None` until every follower has fetched.
    /// `own_start` is the lowest that the leader has.
    pub fn earliest_held_offset(&self, own_start: i64) -> Option<i64> {
        self.followers.values().try_fold(own_start, |earliest, follower| {
            let is_empty = follower.end? <= follower.log_start;
            Some(if is_empty { earliest } else { earliest.min(follower.log_start) })
        })
    }

    /// Selects a preferred read replica: an in-sync follower in the same rack as broker `near` that
    /// has `offset`. If there are several, the one with the highest log end offset is chosen.
    pub fn preferred_read_replica(
        &self,
        image: &Image,
        near: BrokerId,
        offset: i64,
    ) -> Option<BrokerId> {
        let rack = |id| image.broker(id).and_then(|broker| broker.rack.as_deref());
        let wanted_rack = rack(near)?;

        let is_near = |(id, follower): &(&BrokerId, &Follower)| {
            let has_offset = follower.log_start <= offset && follower.has_reached(offset);
            has_offset
                && rack(**id) == Some(wanted_rack)
                && self.isr.contains(id)
                && is_unfenced(image, **id)
        };
        let candidates = self.followers.iter().filter(is_near);
        candidates.max_by_key(|(_, follower)| follower.end).map(|(id, _)| *id)
    }

    /// Whether a throttle may delay a follower. A member of the ISR is exempt, and so is one that has left
    /// it only for being slow.
    pub fn may_throttle(&self, id: BrokerId) -> bool {
        !self.isr.contains(&id)
            && self.followers.get(&id).is_none_or(|follower| !follower.is_excludable)
    }

    /// Keeps followers out of the ISR until they reach `end`, below which records may have been acknowledged
    /// early. The change that adds a follower may also complete a reassignment and elect it.
    pub fn on_lease_revoked(&mut self, end: i64) {
        self.join_offset = self.join_offset.max(end);
    }

    /// Returns the followers that could be elected, and may lack records before `offset`.
    pub fn members_behind(&self, offset: i64) -> impl Iterator<Item = BrokerId> + '_ {
        let lacks_records = move |follower: &Follower| !follower.has_reached(offset);
        self.maximal_isr().filter(move |id| self.followers.get(id).is_some_and(lacks_records))
    }

    /// Returns the committed ISR plus the replicas that a pending proposal adds.
    fn maximal_isr(&self) -> impl Iterator<Item = BrokerId> + '_ {
        let proposed = self.proposed.iter().flatten().filter(|id| !self.isr.contains(id));
        self.isr.iter().chain(proposed).copied()
    }

    /// Computes the high watermark, or returns `None` if it cannot advance.
    ///
    /// - `end`: the offset up to which the leader's own log counts as appended.
    /// - `min_isr`: the topic's `min.insync.replicas`.
    pub fn high_watermark(
        &self,
        image: &Image,
        end: i64,
        min_isr: usize,
        lag: LagCheck,
    ) -> Option<i64> {
        if self.is_under_min_isr(min_isr) {
            return None;
        }

        let mut smallest = end;
        for (id, follower) in &self.followers {
            let is_joining = || {
                let is_recent = lag.allows(follower) && self.excluded() != Some(*id);
                // A time of 0 means that the follower has not caught up while outside the ISR.
                is_recent && follower.caught_up_ms > 0 && is_eligible(image, *id, follower)
            };
            if self.maximal_isr().any(|member| member == *id) || is_joining() {
                // A member that has not fetched yet may lack any record.
                smallest = smallest.min(follower.end?);
            }
        }

        Some(self.limit_to_excluded(smallest))
    }

    /// Returns the lag of the slowest follower, in offsets. `log` is the offset range of the
    /// leader's log.
    ///
    /// A follower that has not fetched in this epoch lags by the whole log, unless it is in the
    /// ISR.
    pub fn lag(&self, log: Range<i64>) -> u64 {
        let reported = self
            .followers
            .iter()
            .filter(|(id, follower)| follower.end.is_some() || !self.isr.contains(id));
        let slowest = reported
            .map(|(_, follower)| follower.end.map_or(log.start, |end| end.max(log.start)))
            .min()
            .unwrap_or(log.end);
        // A follower can be ahead of a new leader, which is no lag.
        u64::try_from(log.end - slowest).unwrap_or(0)
    }

    /// Whether every follower's log is known to end at `end`.
    pub fn is_replicated_to(&self, end: i64) -> bool {
        self.followers.values().all(|follower| follower.end == Some(end))
    }

    /// Whether all replicas are in sync.
    pub fn is_fully_in_sync(&self) -> bool {
        // The ISR includes the leader, and `followers` does not.
        self.isr.len() > self.followers.len()
    }

    /// Whether the ISR is smaller than the minimum that `acks=all` requires.
    pub fn is_under_min_isr(&self, min_isr: usize) -> bool {
        self.isr.len() < min_isr.min(self.followers.len() + 1)
    }

    /// Proposes an ISR change if one is needed and no proposal is pending.
    ///
    /// `end` and `high_watermark` are the leader's log end offset and high watermark.
    pub fn propose(
        &mut self,
        image: &Image,
        end: i64,
        high_watermark: i64,
        lag: LagCheck,
    ) -> Option<Proposal> {
        if self.proposed.is_some() || self.is_waiting {
            return None;
        }

        // The usual case is decided first, because this function runs for every write and fetch.
        let exceeds_lag = |follower: &Follower| !lag.allows(follower) && follower.end != Some(end);
        if self.is_fully_in_sync()
            && self.exclusion.is_none()
            && !self.is_recovering
            && !self.followers.values().any(exceeds_lag)
        {
            return None;
        }

        // The excluded follower returns before another member leaves.
        let mut others = self.followers.iter().filter(|(id, _)| self.excluded() != Some(**id));
        let is_needed = others.any(|(_, follower)| exceeds_lag(follower));
        let is_lagging = |id: &BrokerId| {
            self.followers.get(id).is_some_and(exceeds_lag)
                || self.excluded() == Some(*id) && !is_needed
        };
        let joins = |id: &BrokerId, follower: &Follower| {
            // With a stalled high watermark, a follower that was just removed for lagging would
            // otherwise rejoin.
            !self.isr.contains(id)
                && !is_lagging(id)
                && follower.fetched_ms > 0
                && follower.has_reached(high_watermark.max(self.join_offset))
                && is_eligible(image, *id, follower)
        };

        // A proposal either shrinks the ISR, reports the end of a recovery, or grows the ISR.
        let may_grow = !self.is_recovering && !self.isr.iter().any(is_lagging);
        let joining =
            self.followers.iter().filter(|(id, follower)| may_grow && joins(id, follower));
        if may_grow && joining.clone().next().is_none() {
            return None;
        }

        let staying = self.isr.iter().filter(|id| !is_lagging(id));
        let isr: Vec<BrokerId> = staying.chain(joining.map(|(id, _)| id)).copied().collect();
        // A member that has sent no broker epoch, such as the leader, gets the registered one.
        let epoch_of = |id: &BrokerId| {
            let fetched =
                self.followers.get(id).map_or(NO_BROKER_EPOCH, |follower| follower.broker_epoch);
            let registered = image.broker(*id).map_or(NO_BROKER_EPOCH, |broker| broker.epoch);
            (*id, if fetched > 0 { fetched } else { registered })
        };
        let proposal = Proposal {
            leader_epoch: self.leader_epoch,
            partition_epoch: self.partition_epoch,
            isr: isr.iter().map(epoch_of).collect(),
        };
        self.proposed = Some(isr);
        Some(proposal)
    }

    /// Handles the controller's rejection of a proposal.
    ///
    /// - `partition_epoch`: the proposal's partition epoch. If the partition has changed since, the
    ///   rejection is stale and is ignored.
    /// - `is_final`: whether the controller has a newer state. If so, nothing is proposed until
    ///   that state arrives. Otherwise the leader may propose again at the next opportunity.
    pub fn on_refused(&mut self, partition_epoch: i32, is_final: bool) {
        if partition_epoch != self.partition_epoch {
            return;
        }

        self.is_waiting = is_final;
        if !is_final {
            self.proposed = None;
        }
    }
}

fn is_unfenced(image: &Image, id: BrokerId) -> bool {
    image.broker(id).is_some_and(|broker| !broker.fenced)
}

/// Whether a broker may be in the ISR: it is unfenced, is not shutting down, and fetched with its
/// registered epoch.
fn is_eligible(image: &Image, id: BrokerId, follower: &Follower) -> bool {
    image.broker(id).is_some_and(|broker| {
        let has_epoch = follower.broker_epoch < 0 || follower.broker_epoch == broker.epoch;
        !broker.fenced && !broker.in_controlled_shutdown && has_epoch
    })
}

#[cfg(test)]
mod tests {
    use millrace_wire::Uuid;

    use super::*;
    use crate::image::ImageDraft;
    use crate::record::{BrokerRegistrationChangeRecord, Record, RegisterBrokerRecord};

    const ME: BrokerId = BrokerId(1);
    const LAG: u64 = 100;

    const fn at(now_ms: u64) -> LagCheck {
        LagCheck { now_ms, lag_ms_max: LAG }
    }

    /// Builds an image with brokers 1 to 3 at epochs 10, 20 and 30. Those in `fenced` are fenced.
    fn image(fenced: &[i32]) -> std::sync::Arc<Image> {
        let mut draft = ImageDraft::new(&Image::empty());
        for id in 1..=3 {
            let broker_id = BrokerId(id);
            let broker_epoch = i64::from(id) * 10;
            let register = Record::RegisterBroker(RegisterBrokerRecord {
                broker_id,
                is_migrating_zk_broker: false,
                incarnation_id: Uuid(1),
                broker_epoch,
                end_points: Vec::new(),
                features: Vec::new(),
                rack: Some(if id == 3 { "far" } else { "near" }.to_owned()),
                fenced: true,
                in_controlled_shutdown: false,
                log_dirs: Vec::new(),
                cordoned_log_dirs: None,
            });
            draft.replay(0, &register).expect("it is the first");

            if !fenced.contains(&id) {
                let change = BrokerRegistrationChangeRecord {
                    broker_id,
                    broker_epoch,
                    fenced: BrokerRegistrationChangeRecord::UNFENCE,
                    in_controlled_shutdown: 0,
                    log_dirs: Vec::new(),
                    cordoned_log_dirs: None,
                };
                draft.replay(0, &Record::BrokerRegistrationChange(change)).expect("registered");
            }
        }
        draft.finish().0
    }

    fn partition(isr: &[i32], partition_epoch: i32) -> Partition {
        let ids = |ids: &[i32]| ids.iter().copied().map(BrokerId).collect();
        Partition {
            index: 0,
            replicas: ids(&[1, 2, 3]),
            directories: Vec::new(),
            isr: ids(isr),
            removing_replicas: Vec::new(),
            adding_replicas: Vec::new(),
            eligible_leader_replicas: Vec::new(),
            last_known_elr: Vec::new(),
            leader: ME,
            leader_recovery_state: 0,
            leader_epoch: 5,
            partition_epoch,
        }
    }

    /// Records a follower's fetch at `offset` while the leader's log ends at `end`.
    fn fetch(leading: &mut Leading, broker: i32, offset: i64, end: i64, now: u64) {
        let broker_epoch = i64::from(broker) * 10;
        let fetched =
            FollowerFetch { broker: BrokerId(broker), broker_epoch, offset, log_start: 0 };
        assert!(leading.on_fetch(fetched, end, now));
    }

    const fn slow_follower(id: i32) -> slow::SlowFollower {
        slow::SlowFollower { id: BrokerId(id), delays: 0 }
    }

    fn ids(proposal: &Proposal) -> Vec<i32> {
        proposal.isr.iter().map(|(id, _)| id.0).collect()
    }

    #[test]
    fn a_follower_that_stays_a_few_fetches_behind_is_in_sync_and_a_slower_one_is_not() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 0, 1);
        // Broker 2 stays 30 offsets below the log end, and broker 3 copies at half the write rate.
        for (step, now) in (1..=100).zip((10..).step_by(10)) {
            fetch(&mut leading, 2, step * 10, step * 10 + 30, now);
            fetch(&mut leading, 3, step * 5, step * 10 + 30, now);
        }

        let proposal = leading.propose(&image(&[]), 1030, 500, at(1000));
        assert_eq!(proposal.as_ref().map(ids), Some(vec![1, 2]));
    }

    /// Returns a leader whose followers 2 and 3 have all 100 records.
    fn replicated() -> Leading {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        fetch(&mut leading, 2, 100, 100, 1);
        fetch(&mut leading, 3, 100, 100, 1);
        leading
    }

    #[test]
    fn excluded_follower_leaves_and_delays_nothing_although_it_fetches() {
        let image = image(&[]);
        let mut leading = replicated();
        leading.exclude(&[slow_follower(3)], 2, 1);
        assert_eq!(leading.propose(&image, 100, 100, at(2)).as_ref().map(ids), Some(vec![1, 2]));

        fetch(&mut leading, 2, 150, 150, 3);
        assert_eq!(leading.high_watermark(&image, 150, 2, at(3)), Some(100), "not committed yet");

        leading.on_partition(&partition(&[1, 2], 1), 3);
        fetch(&mut leading, 3, 150, 150, 4);
        fetch(&mut leading, 2, 200, 200, 4);
        assert_eq!(leading.propose(&image, 200, 150, at(4)), None);
        assert_eq!(leading.high_watermark(&image, 200, 2, at(4)), Some(200));
    }

    #[test]
    fn excluded_follower_returns_when_another_member_leaves() {
        let mut leading = replicated();
        leading.exclude(&[slow_follower(3)], 2, 1);
        leading.on_partition(&partition(&[1, 2], 1), 2);
        fetch(&mut leading, 3, 100, 100, 3);

        leading.on_partition(&partition(&[1], 2), 4);

        let proposal = leading.propose(&image(&[2]), 100, 100, at(4));
        assert_eq!(proposal.as_ref().map(ids), Some(vec![1, 3]));
    }

    #[test]
    fn excluded_follower_never_leaves_together_with_a_lagging_one() {
        let mut leading = replicated();
        leading.exclude(&[slow_follower(3)], 2, 1);
        fetch(&mut leading, 3, 150, 150, 500);

        let proposal = leading.propose(&image(&[]), 150, 100, at(500));
        assert_eq!(proposal.as_ref().map(ids), Some(vec![1, 3]));
    }

    #[test]
    fn follower_is_excluded_only_if_the_partition_can_spare_it() {
        let two_replicas = Partition { replicas: vec![ME, BrokerId(3)], ..partition(&[1, 3], 0) };
        let cases = [
            ("all are in sync", partition(&[1, 2, 3], 0), &[3][..], 2, true),
            ("the minimum needs it", partition(&[1, 2, 3], 0), &[3], 3, false),
            ("one copy would remain", two_replicas, &[3], 1, false),
            ("another replica is out", partition(&[1, 3], 0), &[3], 1, false),
            ("two followers are slow", partition(&[1, 2, 3], 0), &[2, 3], 2, false),
            ("the other slow node has no replica", partition(&[1, 2, 3], 0), &[3, 4], 2, true),
        ];
        for (situation, partition, slow, min_isr, expected) in cases {
            let mut leading = Leading::new(ME, &partition, 100, 1);
            let slow: Vec<_> = slow.iter().copied().map(slow_follower).collect();
            leading.exclude(&slow, min_isr, 1);
            assert_eq!(leading.excluded().is_some(), expected, "{situation}");
        }
    }

    #[test]
    fn excluded_follower_is_not_throttled_until_it_has_returned_or_restarted() {
        let mut leading = replicated();
        leading.exclude(&[slow_follower(3)], 2, 1);
        leading.on_partition(&partition(&[1, 2], 1), 2);
        leading.exclude(&[], 2, 3);
        assert!(!leading.may_throttle(BrokerId(3)));

        let mut restarted = leading.clone();
        let fetched =
            FollowerFetch { broker: BrokerId(3), broker_epoch: 31, offset: 100, log_start: 0 };
        restarted.on_fetch(fetched, 100, 4);
        assert!(restarted.may_throttle(BrokerId(3)));

        leading.on_partition(&partition(&[1, 2, 3], 2), 4);
        leading.on_partition(&partition(&[1, 2], 3), 5);
        assert!(leading.may_throttle(BrokerId(3)));
    }

    #[test]
    fn replica_that_a_move_adds_stays_throttled_when_its_broker_is_slow() {
        let moving = Partition { adding_replicas: vec![BrokerId(3)], ..partition(&[1, 2], 0) };
        let mut leading = Leading::new(ME, &moving, 100, 1);
        assert!(!leading.exclude(&[slow_follower(3)], 2, 1));

        fetch(&mut leading, 3, 10, 100, 2);
        assert!(!leading.exclude(&[slow_follower(3)], 2, 2));
        assert!(leading.may_throttle(BrokerId(3)));
    }

    #[test]
    fn lagging_follower_stays_out_until_it_fetches() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 0), 100, 1);
        fetch(&mut leading, 2, 100, 100, 1);
        let propose =
            |leading: &mut Leading| leading.propose(&image, 150, 100, at(500)).as_ref().map(ids);

        assert_eq!(propose(&mut leading), Some(vec![1]));
        leading.on_partition(&partition(&[1], 1), 500);
        assert_eq!(propose(&mut leading), None);

        fetch(&mut leading, 2, 150, 150, 500);
        assert_eq!(propose(&mut leading), Some(vec![1, 2]));
    }

    #[test]
    fn a_follower_that_the_controller_removed_rejoins_only_after_another_fetch() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 0), 100, 1);
        fetch(&mut leading, 2, 100, 100, 2);

        leading.on_partition(&partition(&[1], 1), 3);
        assert_eq!(leading.propose(&image, 100, 100, at(4)), None);
        assert_eq!(leading.high_watermark(&image, 150, 1, at(4)), Some(150));

        fetch(&mut leading, 2, 150, 150, 5);
        assert!(leading.propose(&image, 150, 150, at(5)).is_some());
    }

    #[test]
    fn after_a_revocation_a_follower_joins_only_with_all_acknowledged_records() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1], 0), 100, 1);
        leading.on_lease_revoked(150);

        fetch(&mut leading, 2, 120, 150, 2);
        assert_eq!(leading.propose(&image, 150, 120, at(2)), None);

        fetch(&mut leading, 2, 150, 170, 3);
        assert_eq!(leading.propose(&image, 170, 150, at(3)).as_ref().map(ids), Some(vec![1, 2]));
    }

    #[test]
    fn an_idle_follower_is_caught_up_until_its_last_fetch_before_an_append() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        fetch(&mut leading, 2, 100, 100, 1);
        fetch(&mut leading, 3, 100, 100, 1);

        // Broker 2 keeps fetching other partitions, and broker 3 has stalled.
        let propose = |leading: &mut Leading, end, now| {
            leading.on_idle_fetches(end, |id| if id.0 == 2 { now } else { 1 });
            leading.propose(&image(&[]), end, 100, at(now)).as_ref().map(ids)
        };
        assert_eq!(propose(&mut leading, 100, 500), None);
        assert_eq!(propose(&mut leading, 101, 900), Some(vec![1, 2]));

        leading.on_partition(&partition(&[1, 2], 1), 900);
        assert_eq!(propose(&mut leading, 101, 900 + LAG), None);
        assert_eq!(propose(&mut leading, 101, 901 + LAG), Some(vec![1]));
    }

    #[test]
    fn high_watermark_is_the_lowest_end_in_the_isr() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        let high_watermark =
            |leading: &Leading, min_isr| leading.high_watermark(&image, 150, min_isr, at(2));
        assert_eq!(high_watermark(&leading, 1), None, "no follower has fetched");

        fetch(&mut leading, 2, 150, 150, 2);
        fetch(&mut leading, 3, 120, 150, 2);
        assert_eq!(high_watermark(&leading, 1), Some(120));

        // With one replica in sync and a minimum of two, the high watermark does not advance.
        leading.on_partition(&partition(&[1], 1), 2);
        assert_eq!(high_watermark(&leading, 2), None);
        assert!(leading.is_under_min_isr(2) && !leading.is_under_min_isr(1));
    }

    /// This covers the scenario of KAFKA-15021.
    #[test]
    fn fenced_follower_does_not_hold_back_the_high_watermark() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        leading.on_partition(&partition(&[1, 2], 1), 2);
        // Broker 3 catches up outside the ISR, so it would be about to join if it were not fenced.
        fetch(&mut leading, 3, 100, 100, 2);
        fetch(&mut leading, 2, 150, 150, 3);

        assert_eq!(leading.high_watermark(&image(&[]), 150, 2, at(4)), Some(100));
        assert_eq!(leading.high_watermark(&image(&[3]), 150, 2, at(4)), Some(150));
    }

    #[test]
    fn lag_is_that_of_the_slowest_follower_in_sync_or_not() {
        let mut leading = Leading::new(ME, &partition(&[1, 2], 0), 100, 1);
        assert_eq!(leading.lag(30..100), 70, "3 is not known to have anything");
        fetch(&mut leading, 3, 90, 100, 2);
        assert_eq!(leading.lag(30..100), 10, "2 is in sync, and has not been heard yet");
        fetch(&mut leading, 2, 60, 100, 2);
        assert_eq!(leading.lag(30..100), 40);
    }

    #[test]
    fn read_replica_is_in_the_same_rack_in_sync_and_has_the_offset() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        fetch(&mut leading, 2, 90, 100, 2);
        fetch(&mut leading, 3, 100, 100, 2);

        // Brokers 1 and 2 share a rack, and broker 3 is alone in another.
        let near = |leading: &Leading, id, offset| {
            leading.preferred_read_replica(&image(&[]), BrokerId(id), offset).map(|id| id.0)
        };
        assert_eq!(near(&leading, 3, 95), Some(3));
        assert_eq!(near(&leading, 2, 90), Some(2));
        assert_eq!(near(&leading, 2, 91), None, "it has not got that yet");

        leading.on_partition(&partition(&[1, 2], 1), 3);
        assert_eq!(near(&leading, 3, 95), None, "it is not in sync");
    }

    #[test]
    fn low_watermark_is_the_lowest_log_start_of_unfenced_replicas() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        let deletes = |leading: &mut Leading, id, log_start| {
            let broker_epoch = i64::from(id) * 10;
            let fetched =
                FollowerFetch { broker: BrokerId(id), broker_epoch, offset: 100, log_start };
            leading.on_fetch(fetched, 100, 2);
        };

        deletes(&mut leading, 2, 40);
        assert_eq!(leading.low_watermark(&image(&[]), 40), 0, "3 has everything");
        assert_eq!(leading.low_watermark(&image(&[3]), 40), 40, "3 is away");
        deletes(&mut leading, 3, 30);
        assert_eq!(leading.low_watermark(&image(&[]), 40), 30);
    }

    #[test]
    fn follower_leaves_the_isr_by_time_and_not_by_offset_lag() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 7), 0, 1);
        // Under steady load no follower ever reaches the log end, but broker 2 still keeps up.
        for step in 1..=20_u64 {
            let end = i64::try_from(step * 10).unwrap();
            fetch(&mut leading, 2, end - 10, end, step * 10);
        }

        let proposal = leading.propose(&image, 200, 0, at(201)).expect("3 never came");
        assert_eq!(ids(&proposal), [1, 2]);
        assert_eq!((proposal.leader_epoch, proposal.partition_epoch), (5, 7));
        assert_eq!(proposal.isr[1], (BrokerId(2), 20));
        assert_eq!(leading.propose(&image, 200, 0, at(400)), None, "one at a time");
        // Broker 3 counts until the controller commits its removal.
        assert_eq!(leading.high_watermark(&image, 200, 1, at(201)), None);
    }

    #[test]
    fn joining_follower_needs_the_epoch_start_and_a_current_registration() {
        let mut leading = Leading::new(ME, &partition(&[1], 0), 100, 1);
        fetch(&mut leading, 2, 99, 150, 2);
        assert_eq!(leading.propose(&image(&[]), 150, 50, at(2)), None, "below the epoch's start");

        fetch(&mut leading, 2, 100, 150, 3);
        assert_eq!(leading.propose(&image(&[2]), 150, 50, at(3)), None, "fenced");

        // Broker 2 is registered with epoch 20.
        let stale =
            FollowerFetch { broker: BrokerId(2), broker_epoch: 19, offset: 100, log_start: 0 };
        leading.on_fetch(stale, 150, 3);
        assert_eq!(leading.propose(&image(&[]), 150, 50, at(3)), None, "an earlier process");

        fetch(&mut leading, 2, 100, 150, 4);
        let proposal = leading.propose(&image(&[]), 150, 50, at(4)).expect("it may join");
        assert_eq!(ids(&proposal), [1, 2]);
        // The joining replica counts before the controller commits the change.
        assert_eq!(leading.high_watermark(&image(&[]), 150, 1, at(4)), Some(100));
    }

    #[test]
    fn failed_write_lowers_follower_ends_and_the_epoch_start() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 0), 7, 1);
        fetch(&mut leading, 2, 7, 3, 2);
        leading.on_log_end_rewound(3);
        assert_eq!(leading.high_watermark(&image, 5, 2, at(3)), Some(3), "2 has other records");

        fetch(&mut leading, 3, 3, 3, 3);
        let proposal = leading.propose(&image, 3, 3, at(3));
        assert_eq!(proposal.as_ref().map(ids), Some(vec![1, 2, 3]), "the epoch begins at 3");
    }

    #[test]
    fn older_state_is_ignored_and_a_final_refusal_waits_for_newer_metadata() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 4), 0, 1);
        leading.on_partition(&partition(&[1, 2, 3], 3), 1);
        assert_eq!(leading.isr(), [BrokerId(1), BrokerId(2)]);

        fetch(&mut leading, 2, 10, 10, 2);
        fetch(&mut leading, 3, 10, 10, 2);
        assert!(leading.propose(&image, 10, 10, at(2)).is_some());
        leading.on_refused(4, true);
        assert_eq!(leading.propose(&image, 10, 10, at(3)), None);

        leading.on_partition(&partition(&[1, 2], 5), 3);
        leading.on_refused(4, true);
        let proposal = leading.propose(&image, 10, 10, at(3));
        assert!(proposal.is_some(), "the newer state arrived before the refusal");
    }
}
