//! Keeps a change of leader from losing records that were written with `acks=1` (decision 42).
//!
//! A leader acknowledges such records before its followers have them, and learns of its replacement no
//! sooner than its successor. It may therefore acknowledge early only while it holds a *lease*, which each
//! heartbeat response renews. Without one, `acks=1` waits for the ISR. A change that can wait goes as follows:
//!
//! ```text
//! revoke the lease ─▶ the broker releases it ─▶ the successor copies the rest  ─▶ change the leader
//!                                          the broker applies the change ─▶ grant the lease again ◀─┘
//! ```
//!
//! A broker without `acks=1` producers does not use its lease, so no change waits for it.

use std::collections::BTreeMap;

use millrace_wire::PartitionId;

use super::cluster_state::ClusterState;
use super::partition_plan::deposes;
use crate::record::Record;
use crate::types::BrokerId;

/// A revocation ends after this time, in ms. A change that still waits is decided again more often.
const REVOCATION_MS: u64 = 2_000;

/// What a broker reports about its lease. Apache Kafka and earlier versions report [`Self::Unused`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LeaseState {
    /// No producer has recently written to a replicated partition with `acks=1`.
    #[default]
    Unused,
    /// The broker may have acknowledged records that any member of an ISR lacks.
    Held,
    /// The broker acknowledges nothing early until it is granted the lease again. Only these members of its
    /// ISRs may lack acknowledged records.
    Released(Vec<BrokerId>),
}

impl LeaseState {
    /// Returns the state that a heartbeat reports. An unknown one counts as held.
    pub fn from_wire(id: i8, lagging: Vec<i32>) -> Self {
        match id {
            0 => Self::Unused,
            2 => Self::Released(lagging.into_iter().map(BrokerId).collect()),
            _ => Self::Held,
        }
    }

    /// Returns the id and the lagging followers for a heartbeat.
    pub fn to_wire(&self) -> (i8, Vec<i32>) {
        match self {
            Self::Unused => (0, Vec::new()),
            Self::Held => (1, Vec::new()),
            Self::Released(lagging) => (2, lagging.iter().map(|id| id.0).collect()),
        }
    }

    /// Whether records could be lost if a follower that `may_lead` replaced the broker.
    pub(crate) fn is_at_risk(&self, may_lead: impl Fn(BrokerId) -> bool) -> bool {
        match self {
            Self::Unused => false,
            Self::Held => true,
            Self::Released(lagging) => lagging.iter().copied().any(may_lead),
        }
    }
}

#[derive(Clone, Debug)]
struct Lease {
    state: LeaseState,
    revoked_until_ms: u64,
    /// The metadata offset up to which changes may have replaced the broker as a leader.
    deposed_offset: i64,
}

/// The leases of all brokers, as the active controller knows them. Times are monotonic, in ms.
#[derive(Clone, Debug, Default)]
pub struct Leases {
    by_broker: BTreeMap<BrokerId, Lease>,
    has_new_revocation: bool,
}

impl Leases {
    /// Returns a broker's lease. Until it reports, it may hold one from the previous controller.
    fn of(&mut self, state: &ClusterState, broker: BrokerId) -> &mut Lease {
        let deposed_offset = state.image().offset();
        let unknown = Lease { state: LeaseState::Held, revoked_until_ms: 0, deposed_offset };
        self.by_broker.entry(broker).or_insert(unknown)
    }

    /// Returns what a broker would report, for the one that sends no heartbeats.
    pub fn state_of(&mut self, state: &ClusterState, broker: BrokerId) -> LeaseState {
        self.of(state, broker).state.clone()
    }

    /// Records the report of a broker that has applied the metadata up to `applied_offset`. Returns whether
    /// it is granted the lease.
    pub fn renew(
        &mut self,
        state: &ClusterState,
        broker: BrokerId,
        reported: &LeaseState,
        applied_offset: i64,
        now_ms: u64,
    ) -> bool {
        let lease = self.of(state, broker);
        let is_granted = lease.revoked_until_ms <= now_ms && applied_offset >= lease.deposed_offset;
        let is_used = *reported != LeaseState::Unused;
        lease.state = if is_granted && is_used { LeaseState::Held } else { reported.clone() };
        is_granted
    }

    /// Revokes a broker's lease for a while.
    pub(super) fn revoke(&mut self, state: &ClusterState, broker: BrokerId, now_ms: u64) {
        self.of(state, broker).revoked_until_ms = now_ms + REVOCATION_MS;
    }

    /// Returns whether `records` can lose no acknowledged record. Otherwise this revokes the leases of
    /// all leaders that they replace, and the caller must decide again later.
    pub fn admit(&mut self, state: &ClusterState, records: &[Record], now_ms: u64) -> bool {
        let is_safe =
            |(broker, successor)| !self.of(state, broker).state.is_at_risk(|id| id == successor);
        if deposed(state, records).all(is_safe) {
            return true;
        }

        for (broker, _) in deposed(state, records) {
            self.has_new_revocation |= self.of(state, broker).revoked_until_ms <= now_ms;
            self.revoke(state, broker, now_ms);
        }
        false
    }

    /// Returns whether a broker has yet to be notified of a revocation.
    pub const fn take_new_revocation(&mut self) -> bool {
        std::mem::replace(&mut self.has_new_revocation, false)
    }

    /// Records a change that is about to be replayed, and whose last record has `last_offset`.
    pub fn on_change(&mut self, state: &ClusterState, records: &[Record], last_offset: i64) {
        for (broker, _) in deposed(state, records) {
            let lease = self.of(state, broker);
            lease.revoked_until_ms = 0;
            lease.deposed_offset = last_offset;
        }
    }
}

/// Returns the old and the new leader of each partition whose leader `records` replace.
fn deposed(state: &ClusterState, records: &[Record]) -> impl Iterator<Item = (BrokerId, BrokerId)> {
    records.iter().filter_map(|record| {
        let Record::PartitionChange(change) = record else { return None };
        let (_, partition) =
            state.partition(PartitionId::new(change.topic_id, change.partition_id))?;
        let leader = partition.leader;
        (leader != BrokerId::NONE && deposes(change, leader)).then_some((leader, change.leader))
    })
}
