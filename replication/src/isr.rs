//! A partition as its leader sees it: how far the followers are, who is in sync, and what consumers may read.
//!
//! ```text
//!               proposed to the controller ───────┐
//!   committed ISR ─────────────── maximal ISR ────┤ growing: with the newcomer at once
//!                                                 │ shrinking: as before, until it is decided
//!   high watermark = smallest end over the leader, the maximal ISR, and whoever is about to join
//! ```
//!
//! - A follower's fetch at an offset says that it has all below. It moves the state when it arrives.
//! - The high watermark stands still while fewer are in sync than `min.insync.replicas` asks for: what is
//!   read then could be lost with one broker.
//! - A newcomer needs all below the high watermark and the start of this leader's epoch, and to be the very
//!   process that the controller knows.
//!
//! Pure: offsets and times in, offsets and proposals out. Source: KIP-497, KIP-841, KIP-903, KIP-966.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::image::{Image, Partition};
use crate::types::BrokerId;

/// What the leader knows of a follower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Follower {
    /// It has everything below; -1 before its first fetch.
    end: i64,
    /// The leader's end at its last fetch, and when that was, ms.
    end_then: i64,
    fetched_ms: u64,
    /// When it last had everything that there was, ms.
    caught_up_ms: u64,
    /// The registration of the process that fetched; -1 if it did not say.
    broker_epoch: i64,
    /// Where its log starts.
    log_start: i64,
}

/// Another ISR, for the controller to decide on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// The leader epoch in which it is made.
    pub leader_epoch: i32,
    /// The partition epoch that it is to follow on.
    pub partition_epoch: i32,
    /// The new ISR, with the registrations that are meant; -1 for any.
    pub isr: Vec<(BrokerId, i64)>,
}

/// A fetch of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetched {
    /// Who.
    pub broker: BrokerId,
    /// Its registration, or -1.
    pub broker_epoch: i64,
    /// It has everything below.
    pub offset: i64,
    /// Where its log starts.
    pub log_start: i64,
}

/// See the file's head.
#[derive(Clone, Debug)]
pub struct Leading {
    me: BrokerId,
    leader_epoch: i32,
    partition_epoch: i32,
    /// Where this leader's epoch begins in the log.
    epoch_start: i64,
    isr: Vec<BrokerId>,
    /// It leads by an unclean election: the ISR may not grow before the controller knows that it is over it.
    is_recovering: bool,
    proposed: Option<Vec<BrokerId>>,
    /// The controller refused: nothing is proposed until it has said more.
    is_waiting: bool,
    followers: BTreeMap<BrokerId, Follower>,
}

impl Leading {
    /// A leader at the beginning of its epoch.
    ///
    /// - `end`: of its log. `now_ms`: monotonic.
    pub fn new(me: BrokerId, partition: &Partition, end: i64, now_ms: u64) -> Self {
        let mut leading = Self {
            me,
            leader_epoch: partition.leader_epoch,
            partition_epoch: -1,
            epoch_start: end,
            isr: Vec::new(),
            is_recovering: false,
            proposed: None,
            is_waiting: false,
            followers: BTreeMap::new(),
        };
        leading.on_partition(partition, now_ms);
        leading
    }

    /// The epoch in which it leads.
    pub const fn leader_epoch(&self) -> i32 {
        self.leader_epoch
    }

    /// The committed ISR.
    pub fn isr(&self) -> &[BrokerId] {
        &self.isr
    }

    /// The partition has changed in the metadata, or the controller has decided on a proposal.
    pub fn on_partition(&mut self, partition: &Partition, now_ms: u64) {
        if partition.partition_epoch < self.partition_epoch {
            // What the controller answered is ahead of the metadata.
            return;
        }
        if partition.partition_epoch > self.partition_epoch {
            (self.proposed, self.is_waiting) = (None, false);
        }
        self.partition_epoch = partition.partition_epoch;
        // A follower that left the ISR must fetch again before it rejoins: its disk may have failed since.
        for id in self.isr.iter().filter(|id| !partition.isr.contains(id)) {
            if let Some(follower) = self.followers.get_mut(id) {
                (follower.caught_up_ms, follower.fetched_ms) = (0, 0);
            }
        }
        self.isr.clone_from(&partition.isr);
        self.is_recovering = partition.leader_recovery_state != 0;
        let others = partition.replicas.iter().filter(|id| **id != self.me);
        let known = std::mem::take(&mut self.followers);
        for id in others {
            // Who is in sync had everything a moment ago; of others nothing is known.
            let in_sync = Follower { end: -1, caught_up_ms: now_ms, ..Follower::default() };
            let unknown = Follower { end: -1, broker_epoch: -1, ..Follower::default() };
            let new = if self.isr.contains(id) { in_sync } else { unknown };
            self.followers.insert(*id, known.get(id).copied().unwrap_or(new));
        }
    }

    /// A follower fetches.
    ///
    /// - `end`: of the leader's log.
    /// - False if it is no replica of the partition.
    pub fn on_fetch(&mut self, fetched: Fetched, end: i64, now_ms: u64) -> bool {
        let Some(follower) = self.followers.get_mut(&fetched.broker) else { return false };
        if fetched.offset >= end {
            follower.caught_up_ms = now_ms;
        } else if follower.fetched_ms > 0 && fetched.offset >= follower.end_then {
            follower.caught_up_ms = follower.caught_up_ms.max(follower.fetched_ms);
        }
        follower.end = fetched.offset;
        (follower.broker_epoch, follower.log_start) = (fetched.broker_epoch, fetched.log_start);
        (follower.end_then, follower.fetched_ms) = (end, now_ms);
        true
    }

    /// The leader's log ends at `end` again: what lay behind could not be written, and other records will take its
    /// place. A follower that has those from the leader before has not got the new ones.
    pub fn on_end_fallen(&mut self, end: i64) {
        self.epoch_start = self.epoch_start.min(end);
        for follower in self.followers.values_mut() {
            follower.end = follower.end.min(end);
        }
    }

    /// From where on records are gone from all replicas that can be asked: those of living brokers.
    ///
    /// - `log_start`: of the leader's log.
    pub fn deleted_to(&self, image: &Image, log_start: i64) -> i64 {
        let living = self.followers.iter().filter(|(id, _)| is_living(image, **id));
        living.map(|(_, follower)| follower.log_start).fold(log_start, i64::min)
    }

    /// Who in sync is in the same rack as broker `near` and has what a consumer wants; of several, whoever
    /// has most.
    pub fn replica_near(&self, image: &Image, near: BrokerId, offset: i64) -> Option<BrokerId> {
        let rack = |id| image.broker(id).and_then(|broker| broker.rack.as_deref());
        let wanted = rack(near)?;
        let is_near = |(id, follower): &(&BrokerId, &Follower)| {
            let has_it = follower.log_start <= offset && follower.end >= offset;
            has_it && rack(**id) == Some(wanted) && self.isr.contains(id) && is_living(image, **id)
        };
        let near = self.followers.iter().filter(is_near);
        near.max_by_key(|(_, follower)| follower.end).map(|(id, _)| *id)
    }

    /// Whether a follower is in sync, by what the controller has decided.
    pub fn is_in_sync(&self, id: BrokerId) -> bool {
        self.isr.contains(&id)
    }

    /// The ISR in which nobody is missing who may count.
    fn maximal_isr(&self) -> impl Iterator<Item = BrokerId> + '_ {
        let proposed = self.proposed.iter().flatten().filter(|id| !self.isr.contains(id));
        self.isr.iter().chain(proposed).copied()
    }

    /// How far consumers may read: the new high watermark, if it stands still none.
    ///
    /// - `end`: up to where the leader's own log counts as appended.
    /// - `min_isr`: `min.insync.replicas`.
    pub fn high_watermark(
        &self,
        image: &Image,
        end: i64,
        min_isr: usize,
        (now_ms, lag_ms_max): (u64, u64),
    ) -> Option<i64> {
        if self.is_under_min_isr(min_isr) {
            return None;
        }
        let mut smallest = end;
        for (id, follower) in &self.followers {
            let is_joining = || {
                let is_near = now_ms.saturating_sub(follower.caught_up_ms) <= lag_ms_max;
                is_near && follower.caught_up_ms > 0 && is_eligible(image, *id, follower)
            };
            if self.maximal_isr().any(|member| member == *id) || is_joining() {
                smallest = smallest.min(follower.end);
            }
        }
        (smallest >= 0).then_some(smallest)
    }

    /// Offsets that the slowest follower lacks. One that was not heard in this epoch lacks all, unless it is in sync.
    ///
    /// - `log`: the offsets of the leader's log.
    pub fn lag(&self, log: Range<i64>) -> u64 {
        let reported =
            self.followers.iter().filter(|(id, it)| it.end >= 0 || !self.isr.contains(id));
        let slowest = reported.map(|(_, it)| it.end.max(log.start)).min().unwrap_or(log.end);
        u64::try_from(log.end - slowest).unwrap_or(0)
    }

    /// Whether all replicas are in sync.
    pub fn is_whole(&self) -> bool {
        self.isr.len() > self.followers.len()
    }

    /// Whether fewer are in sync than a producer that wants all of them asks for.
    pub fn is_under_min_isr(&self, min_isr: usize) -> bool {
        self.isr.len() < min_isr.min(self.followers.len() + 1)
    }

    /// Proposes another ISR, if there is a reason to and nothing is proposed yet.
    ///
    /// - `end`, `high_watermark`: the leader's.
    pub fn propose(
        &mut self,
        image: &Image,
        (end, high_watermark): (i64, i64),
        (now_ms, lag_ms_max): (u64, u64),
    ) -> Option<Proposal> {
        if self.proposed.is_some() || self.is_waiting {
            return None;
        }
        let is_late = |id: &BrokerId| {
            self.followers.get(id).is_some_and(|follower| {
                follower.end != end && now_ms.saturating_sub(follower.caught_up_ms) > lag_ms_max
            })
        };
        let joins = |id: &BrokerId, follower: &Follower| {
            // A high watermark that stands still would let in again who was just put out.
            !self.isr.contains(id)
                && !is_late(id)
                && follower.fetched_ms > 0
                && follower.end >= high_watermark.max(self.epoch_start)
                && is_eligible(image, *id, follower)
        };
        let mut isr: Vec<BrokerId> = self.isr.iter().copied().filter(|id| !is_late(id)).collect();
        if isr.len() == self.isr.len() && !self.is_recovering {
            let joining = self.followers.iter().filter(|(id, follower)| joins(id, follower));
            isr.extend(joining.map(|(id, _)| *id));
        }
        if isr.len() == self.isr.len() && !self.is_recovering {
            return None;
        }
        let epoch_of = |id: &BrokerId| {
            let known = self.followers.get(id).map_or(-1, |follower| follower.broker_epoch);
            let registered = image.broker(*id).map_or(-1, |broker| broker.epoch);
            (*id, if known > 0 { known } else { registered })
        };
        let proposal = Proposal {
            leader_epoch: self.leader_epoch,
            partition_epoch: self.partition_epoch,
            isr: isr.iter().map(epoch_of).collect(),
        };
        self.proposed = Some(isr);
        Some(proposal)
    }

    /// The controller did not take a proposal.
    ///
    /// - `partition_epoch`: the proposal's; if news of the partition came since, the refusal is old.
    /// - `is_final`: it knows more than we do, so nothing is proposed until its news are here. Otherwise
    ///   the next occasion counts.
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

fn is_living(image: &Image, id: BrokerId) -> bool {
    image.broker(id).is_some_and(|broker| !broker.fenced)
}

/// Whether a broker may be in the ISR: it serves, stays, and is the process that was registered.
fn is_eligible(image: &Image, id: BrokerId, follower: &Follower) -> bool {
    image.broker(id).is_some_and(|broker| {
        let is_known = follower.broker_epoch < 0 || follower.broker_epoch == broker.epoch;
        !broker.fenced && !broker.in_controlled_shutdown && is_known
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

    /// Brokers 1 to 3, registered as 10, 20 and 30; those in `fenced` do not serve.
    fn image(fenced: &[i32]) -> std::sync::Arc<Image> {
        let mut draft = ImageDraft::new(&Image::empty());
        for id in 1..=3 {
            let (broker_id, broker_epoch) = (BrokerId(id), i64::from(id) * 10);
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
                    fenced: -1,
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

    fn fetch(leading: &mut Leading, broker: i32, offset: i64, end: i64, now: u64) {
        let broker_epoch = i64::from(broker) * 10;
        let fetched = Fetched { broker: BrokerId(broker), broker_epoch, offset, log_start: 0 };
        assert!(leading.on_fetch(fetched, end, now));
    }

    fn ids(proposal: &Proposal) -> Vec<i32> {
        proposal.isr.iter().map(|(id, _)| id.0).collect()
    }

    #[test]
    fn who_is_put_out_stays_out_until_it_fetches() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 0), 100, 1);
        fetch(&mut leading, 2, 100, 100, 1);
        let propose = |leading: &mut Leading| {
            leading.propose(&image, (150, 100), (500, LAG)).as_ref().map(ids)
        };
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
        assert_eq!(leading.propose(&image, (100, 100), (4, LAG)), None);
        assert_eq!(leading.high_watermark(&image, 150, 1, (4, LAG)), Some(150));
        fetch(&mut leading, 2, 150, 150, 5);
        assert!(leading.propose(&image, (150, 150), (5, LAG)).is_some());
    }

    #[test]
    fn consumers_read_what_all_in_sync_have() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        let mark =
            |leading: &Leading, min_isr| leading.high_watermark(&image, 150, min_isr, (2, LAG));
        assert_eq!(mark(&leading, 1), None, "nobody has said how far it is");
        fetch(&mut leading, 2, 150, 150, 2);
        fetch(&mut leading, 3, 120, 150, 2);
        assert_eq!(mark(&leading, 1), Some(120));
        // With one of three in sync, and two asked for, it stands still.
        leading.on_partition(&partition(&[1], 1), 2);
        assert_eq!(mark(&leading, 2), None);
        assert!(leading.is_under_min_isr(2) && !leading.is_under_min_isr(1));
    }

    /// KAFKA-15021.
    #[test]
    fn who_is_fenced_holds_nobody_up() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        fetch(&mut leading, 3, 100, 100, 2);
        fetch(&mut leading, 2, 150, 150, 3);
        leading.on_partition(&partition(&[1, 2], 1), 3);
        assert_eq!(leading.high_watermark(&image(&[3]), 150, 2, (4, LAG)), Some(150));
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
    fn consumers_are_sent_to_who_is_near_and_has_it() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        fetch(&mut leading, 2, 90, 100, 2);
        fetch(&mut leading, 3, 100, 100, 2);
        let near = |leading: &Leading, id, offset| {
            leading.replica_near(&image(&[]), BrokerId(id), offset).map(|id| id.0)
        };
        assert_eq!(near(&leading, 3, 95), Some(3));
        assert_eq!(near(&leading, 2, 90), Some(2));
        assert_eq!(near(&leading, 2, 91), None, "it has not got that yet");
        leading.on_partition(&partition(&[1, 2], 1), 3);
        assert_eq!(near(&leading, 3, 95), None, "it is not in sync");
    }

    #[test]
    fn records_are_deleted_once_all_who_live_have_no_more_of_them() {
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 0), 100, 1);
        let deletes = |leading: &mut Leading, id, log_start| {
            let broker_epoch = i64::from(id) * 10;
            let fetched = Fetched { broker: BrokerId(id), broker_epoch, offset: 100, log_start };
            leading.on_fetch(fetched, 100, 2);
        };
        deletes(&mut leading, 2, 40);
        assert_eq!(leading.deleted_to(&image(&[]), 40), 0, "3 has everything");
        assert_eq!(leading.deleted_to(&image(&[3]), 40), 40, "3 is away");
        deletes(&mut leading, 3, 30);
        assert_eq!(leading.deleted_to(&image(&[]), 40), 30);
    }

    #[test]
    fn who_lags_leaves_by_time_and_not_by_records() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2, 3], 7), 0, 1);
        // Under a steady load nobody ever has all there is, and 2 keeps up all the same.
        for step in 1..=20_u64 {
            let end = i64::try_from(step * 10).unwrap();
            fetch(&mut leading, 2, end - 10, end, step * 10);
        }
        let proposal = leading.propose(&image, (200, 0), (201, LAG)).expect("3 never came");
        assert_eq!(ids(&proposal), [1, 2]);
        assert_eq!((proposal.leader_epoch, proposal.partition_epoch), (5, 7));
        assert_eq!(proposal.isr[1], (BrokerId(2), 20));
        assert_eq!(leading.propose(&image, (200, 0), (400, LAG)), None, "one at a time");
        // Until it is decided, 3 counts.
        assert_eq!(leading.high_watermark(&image, 200, 1, (201, LAG)), None);
    }

    #[test]
    fn a_newcomer_needs_the_epochs_start_and_the_registration() {
        let mut leading = Leading::new(ME, &partition(&[1], 0), 100, 1);
        fetch(&mut leading, 2, 99, 150, 2);
        assert_eq!(
            leading.propose(&image(&[]), (150, 50), (2, LAG)),
            None,
            "below the epoch's start"
        );
        fetch(&mut leading, 2, 100, 150, 3);
        assert_eq!(leading.propose(&image(&[2]), (150, 50), (3, LAG)), None, "fenced");
        let stale = Fetched { broker: BrokerId(2), broker_epoch: 19, offset: 100, log_start: 0 };
        leading.on_fetch(stale, 150, 3);
        assert_eq!(leading.propose(&image(&[]), (150, 50), (3, LAG)), None, "an earlier process");
        fetch(&mut leading, 2, 100, 150, 4);
        let proposal = leading.propose(&image(&[]), (150, 50), (4, LAG)).expect("it may join");
        assert_eq!(ids(&proposal), [1, 2]);
        // It counts before the controller has decided.
        assert_eq!(leading.high_watermark(&image(&[]), 150, 1, (4, LAG)), Some(100));
    }

    #[test]
    fn what_a_new_leader_could_not_write_counts_for_nobody() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 0), 7, 1);
        fetch(&mut leading, 2, 7, 3, 2);
        leading.on_end_fallen(3);
        assert_eq!(leading.high_watermark(&image, 5, 2, (3, LAG)), Some(3), "2 has other records");
        fetch(&mut leading, 3, 3, 3, 3);
        let proposal = leading.propose(&image, (3, 3), (3, LAG));
        assert_eq!(proposal.as_ref().map(ids), Some(vec![1, 2, 3]), "the epoch begins at 3");
    }

    #[test]
    fn an_older_state_is_passed_over_and_a_refusal_waits_for_news() {
        let image = image(&[]);
        let mut leading = Leading::new(ME, &partition(&[1, 2], 4), 0, 1);
        leading.on_partition(&partition(&[1, 2, 3], 3), 1);
        assert_eq!(leading.isr(), [BrokerId(1), BrokerId(2)]);
        fetch(&mut leading, 2, 10, 10, 2);
        fetch(&mut leading, 3, 10, 10, 2);
        assert!(leading.propose(&image, (10, 10), (2, LAG)).is_some());
        leading.on_refused(4, true);
        assert_eq!(leading.propose(&image, (10, 10), (3, LAG)), None);
        leading.on_partition(&partition(&[1, 2], 5), 3);
        leading.on_refused(4, true);
        let proposal = leading.propose(&image, (10, 10), (3, LAG));
        assert!(proposal.is_some(), "the news came before the refusal");
    }
}
