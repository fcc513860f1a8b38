//! What the workers of a share group have seen, and the invariants of delivery.
//!
//! - A fetch that is sent after a record's acceptance or rejection was confirmed does not get the
//!   record. A leader of an earlier epoch is exempt for one broker session, which outlasts its lease.
//! - A leader hands out each delivery attempt of a record once, and none beyond the limit.
//! - In the end, each record was accepted or rejected, or has had all its attempts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::cluster::MS;
use crate::cluster::controller::SESSION_MS;

/// A partition and an offset.
pub(super) type RecordId = (i32, i64);

/// A period in which a leader remembers all its deliveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tenure {
    pub leader_epoch: i32,
    pub incarnation: u64,
    /// A leader forgets its locks when it cannot store the state.
    pub state_failures: u64,
}

/// The circumstances in which a fetch was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sent {
    pub at: u64,
    pub tenure: Tenure,
    /// [`Ledger::lost_fetches`] at that time.
    pub lost_fetches: i64,
}

#[derive(Debug, Default)]
struct Record {
    attempts: BTreeSet<(Tenure, i16)>,
    /// Adding the number of all lost fetches gives an upper bound on the delivery count.
    count_base: Option<i64>,
    is_acknowledged: bool,
    /// When an acceptance or rejection was first confirmed, and the newest leader epoch then.
    confirmed: Option<(u64, i32)>,
}

#[derive(Debug)]
pub(super) struct Ledger {
    limit: i16,
    records: BTreeMap<RecordId, Record>,
    /// The number of fetches without a response. Each may have used up an attempt of any record.
    pub lost_fetches: i64,
}

impl Ledger {
    pub(super) const fn new(limit: i16) -> Self {
        Self { limit, records: BTreeMap::new(), lost_fetches: 0 }
    }

    /// Records and checks the delivery of a record. `tenure` is the leader's when the response
    /// arrived. Duplicate attempts count only if it has not changed since the fetch was sent.
    pub(super) fn on_delivered(
        &mut self,
        id: RecordId,
        count: i16,
        sent: Sent,
        tenure: Tenure,
    ) -> Result<(), String> {
        let record = self.records.entry(id).or_default();
        // Each fetch that is lost from now on may add one to this delivery count.
        record.count_base = record.count_base.max(Some(i64::from(count) - sent.lost_fetches));

        // A deposed leader may keep delivering for one broker session.
        let grace = |epoch| if sent.tenure.leader_epoch < epoch { SESSION_MS * MS } else { 0 };
        if record.confirmed.is_some_and(|(at, epoch)| at + grace(epoch) < sent.at) {
            Err(format!("record {id:?} is delivered after its acknowledgement was confirmed"))
        } else if !(1..=self.limit).contains(&count) {
            Err(format!(
                "record {id:?} has delivery count {count}, and the limit is {}",
                self.limit
            ))
        } else if tenure == sent.tenure
            && tenure.leader_epoch >= 0
            && !record.attempts.insert((tenure, count))
        {
            Err(format!("one leader has handed out attempt {count} of record {id:?} twice"))
        } else {
            Ok(())
        }
    }

    /// Records that an acceptance or a rejection was sent.
    pub(super) fn on_acknowledged(&mut self, id: RecordId) {
        self.records.entry(id).or_default().is_acknowledged = true;
    }

    pub(super) fn on_confirmed(&mut self, id: RecordId, now: u64, leader_epoch: i32) {
        self.records.entry(id).or_default().confirmed.get_or_insert((now, leader_epoch));
    }

    pub(super) fn confirmed(&self) -> u64 {
        self.records.values().filter(|record| record.confirmed.is_some()).count() as u64
    }

    pub(super) fn first_delivered(&self, partition: i32) -> Option<i64> {
        self.records
            .range((partition, 0)..(partition + 1, 0))
            .next()
            .map(|((_, offset), _)| *offset)
    }

    /// Checks that each record that the group's start offset has passed was acknowledged, or may
    /// have used up its attempts. Every fetch without a response counts as a possible attempt.
    pub(super) fn check_finished(
        &mut self,
        partition: i32,
        offsets: Range<i64>,
    ) -> Result<(), String> {
        for id in offsets.map(|offset| (partition, offset)) {
            let record = self.records.entry(id).or_default();
            let attempts = record.count_base.unwrap_or(0) + self.lost_fetches;
            if !record.is_acknowledged && attempts < self.limit.into() {
                return Err(format!("record {id:?} was dropped after at most {attempts} attempts"));
            }
        }
        Ok(())
    }
}
