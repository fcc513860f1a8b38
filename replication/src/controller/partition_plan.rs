//! Computes a partition's next leader, ISR and replicas as one change record.
//!
//! The caller sets the target ISR or replicas. The remaining steps are the same for every kind of
//! change:
//!
//! ```text
//! target ISR ─▶ complete the reassignment ─▶ update the ELR ─▶ elect a leader ─▶ record, if any
//! ```
//!
//! - The leader comes from the ISR, or from the eligible leader replicas (ELR) if the ISR is empty,
//!   so it has all committed records.
//! - Only an unclean election or an election by log comparison (`recovery.rs`) chooses another
//!   replica. That replica becomes the only ISR member and is marked as recovering.
//! - Without ELR, the last member stays in the ISR even if it cannot lead, because no other replica
//!   has all committed records.
//! - Removing a replica from the assignment bumps the leader epoch, which fences its old fetches.
//!
//! Source: KIP-704, KIP-966.

use millrace_wire::Uuid;

use super::cluster_state::{ClusterState, TopicRules};
use super::directories::DIRECTORIES_SINCE;
use crate::image::{Partition, Topic};
use crate::record::{NO_LEADER_CHANGE, PartitionChangeRecord};
use crate::report::Condition;
use crate::types::{BrokerId, directory};

/// The first `metadata.version` level in which shrinking the ISR does not bump the leader epoch.
const SAME_EPOCH_SINCE: i16 = 12;
/// The `leader_recovery_state` from an unclean election until the leader reports that it has
/// recovered.
pub(super) const RECOVERING: i8 = 1;

/// A broker state change that is being decided and is not yet in the image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BrokerTransition {
    /// No broker changes state.
    None,
    /// The broker is being unfenced.
    Unfenced(BrokerId),
    /// The broker stops serving, and its data is intact on disk.
    Stopped(BrokerId),
    /// The broker shut down uncleanly and may have lost data.
    LostData(BrokerId),
}

/// Which replicas may be elected, and in which order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Election {
    /// Elects a replica with all committed records, preferring the current leader.
    Clean,
    /// Elects a replica with all committed records, preferring the first replica.
    Preferred,
    /// Elects any live replica if none has all committed records.
    Unclean,
}

/// The target state of one partition. It starts as a copy of the current state.
#[derive(Clone, Debug)]
pub(super) struct PartitionPlan<'a> {
    state: &'a ClusterState,
    rules: TopicRules,
    topic: &'a Topic,
    old: &'a Partition,
    transition: BrokerTransition,
    pub(super) election: Election,
    pub(super) isr: Vec<BrokerId>,
    pub(super) replicas: Vec<BrokerId>,
    pub(super) adding: Vec<BrokerId>,
    pub(super) removing: Vec<BrokerId>,
    pub(super) leader_recovery_state: i8,
    /// A replica that has been found in another log directory.
    pub(super) new_directory: Option<(BrokerId, Uuid)>,
    /// The replica that must lead because of its log, regardless of the ISR.
    pub(super) successor: Option<BrokerId>,
}

/// The outcome of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ElectionResult {
    Clean(BrokerId),
    Unclean(BrokerId),
    NoLeader,
}

impl<'a> PartitionPlan<'a> {
    /// Starts a plan from the partition's current state.
    pub(super) fn new(
        state: &'a ClusterState,
        topic: &'a Topic,
        old: &'a Partition,
        transition: BrokerTransition,
    ) -> Self {
        Self::with_rules(state, state.topic_rules(&topic.name), topic, old, transition)
    }

    /// Like [`Self::new`], for a caller that has already looked up the topic's settings.
    pub(super) fn with_rules(
        state: &'a ClusterState,
        rules: TopicRules,
        topic: &'a Topic,
        old: &'a Partition,
        transition: BrokerTransition,
    ) -> Self {
        let leaves = |id: &BrokerId| {
            transition == BrokerTransition::Stopped(*id)
                || transition == BrokerTransition::LostData(*id)
        };
        Self {
            state,
            rules,
            topic,
            old,
            transition,
            election: if rules.unclean_election { Election::Unclean } else { Election::Clean },
            isr: old.isr.iter().copied().filter(|id| !leaves(id)).collect(),
            replicas: old.replicas.clone(),
            adding: old.adding_replicas.clone(),
            removing: old.removing_replicas.clone(),
            leader_recovery_state: old.leader_recovery_state,
            new_directory: None,
            successor: None,
        }
    }

    /// Returns the change record, or `None` if the partition does not change.
    pub(super) fn record(mut self) -> Option<PartitionChangeRecord> {
        self.maybe_complete_reassignment();

        let mut elr = self.eligible_leaders();
        let leader = match self.elect(&elr) {
            ElectionResult::Clean(leader) => {
                // A leader from outside the ISR, such as an ELR member, becomes its only member.
                if !self.isr.contains(&leader) {
                    self.isr = vec![leader];
                    elr.retain(|id| *id != leader);
                }
                leader
            }
            ElectionResult::Unclean(leader) => {
                self.isr = vec![leader];
                elr.clear();
                self.leader_recovery_state = RECOVERING;
                leader
            }
            ElectionResult::NoLeader => BrokerId::NONE,
        };
        // Without ELR, the last member stays in the ISR, because only it has all committed records.
        if self.isr.is_empty() && !self.rules.has_elr {
            self.isr.clone_from(&self.old.isr);
        }

        debug_assert!(leader == BrokerId::NONE || self.isr.contains(&leader));
        self.into_change(leader, elr)
    }

    /// Returns the record with the fields in which the finished plan differs from the current state.
    fn into_change(self, leader: BrokerId, elr: Vec<BrokerId>) -> Option<PartitionChangeRecord> {
        let mut change = PartitionChangeRecord::none(self.topic.id, self.old.index);
        let old = self.old;
        change.last_known_elr = self.last_known_leader(leader);
        change.directories = self.directories();
        if leader != old.leader || self.needs_epoch_bump() {
            change.leader = leader;
        }
        if !has_same_members(&elr, &old.eligible_leader_replicas) {
            change.eligible_leader_replicas = Some(elr);
        }

        let changed = |new: Vec<BrokerId>, old: &[BrokerId]| (new != old).then_some(new);
        change.isr = changed(self.isr, &old.isr);
        change.replicas = changed(self.replicas, &old.replicas);
        change.adding_replicas = changed(self.adding, &old.adding_replicas);
        change.removing_replicas = changed(self.removing, &old.removing_replicas);
        if self.leader_recovery_state != old.leader_recovery_state {
            change.leader_recovery_state = self.leader_recovery_state;
        }

        (change != PartitionChangeRecord::none(self.topic.id, old.index)).then_some(change)
    }

    /// Completes a reassignment once the target replicas are in sync and the others can be removed.
    fn maybe_complete_reassignment(&mut self) {
        if self.adding.is_empty() && self.removing.is_empty() {
            return;
        }

        let stays = |id: &BrokerId| !self.removing.contains(id);
        let isr: Vec<BrokerId> = self.isr.iter().copied().filter(stays).collect();
        let replicas: Vec<BrokerId> = self.replicas.iter().copied().filter(stays).collect();
        // If the replication factor shrinks, wait for all target replicas so that the ISR is not
        // weakened.
        let awaited =
            if self.adding.len() < self.removing.len() { &replicas } else { &self.adding };
        if isr.is_empty() || !awaited.iter().all(|id| isr.contains(id)) {
            return;
        }
        if self.may_remove_last_copy(&isr) {
            return;
        }

        self.isr = isr;
        self.replicas = replicas;
        self.adding.clear();
        self.removing.clear();
    }

    /// Whether a replica that is being removed may have records that all of `remaining` lack.
    ///
    /// A broker that is down counts until it is unregistered, because a damaged replica usually
    /// leads for that very reason. A replica that has never caught up does not count.
    fn may_remove_last_copy(&self, remaining: &[BrokerId]) -> bool {
        let is_damaged = |id: &BrokerId| self.state.is_damaged(self.topic, self.old, *id);
        let may_be_complete = |id: &BrokerId| {
            let is_copying = self.old.adding_replicas.contains(id) && !self.old.isr.contains(id);
            !is_damaged(id) && !is_copying && self.state.image().broker(*id).is_some()
        };
        remaining.iter().all(is_damaged) && self.removing.iter().any(may_be_complete)
    }

    /// Returns the replicas outside the ISR that have all committed records. Such replicas exist
    /// only while the ISR is below `min.insync.replicas`, because nothing is committed then.
    fn eligible_leaders(&self) -> Vec<BrokerId> {
        let settled = self.replicas.len().saturating_sub(self.adding.len());
        let min_isr = self.rules.min_isr.with_replicas(settled).min(self.replicas.len());
        // The last ISR member may have crashed before ELR was enabled.
        let is_suspect = self.state.is_suspect(self.topic, self.old);
        if !self.rules.has_elr || self.isr.len() >= min_isr || is_suspect {
            return Vec::new();
        }

        let has_committed_records = |id: &BrokerId| {
            self.old.isr.contains(id) || self.old.eligible_leader_replicas.contains(id)
        };
        let is_out = |id: &BrokerId| {
            !self.isr.contains(id) && self.transition != BrokerTransition::LostData(*id)
        };
        self.replicas.iter().copied().filter(|id| has_committed_records(id) && is_out(id)).collect()
    }

    /// Chooses the next leader. `elr` are the eligible leader replicas after the change.
    fn elect(&self, elr: &[BrokerId]) -> ElectionResult {
        // A comparison of the replicas' logs has already chosen the leader.
        if let Some(successor) = self.successor {
            let is_last_member = self.old.leader == BrokerId::NONE && self.isr == [successor];
            return if is_last_member {
                ElectionResult::Clean(successor)
            } else {
                ElectionResult::Unclean(successor)
            };
        }
        // The last ISR member has restarted uncleanly, so the logs must be compared first.
        if self.election != Election::Unclean && self.state.is_suspect(self.topic, self.old) {
            return ElectionResult::NoLeader;
        }

        let has_committed_records = |id: &BrokerId| {
            let members = if self.isr.is_empty() { elr } else { &self.isr };
            members.contains(id) && self.can_lead(*id)
        };
        let preferred =
            if self.election == Election::Preferred { self.replicas.first() } else { None };
        let in_order = preferred.into_iter().chain([&self.old.leader]).chain(&self.replicas);
        let candidates = in_order.filter(|id| has_committed_records(id));
        // A slow broker gains no leadership that another can take. `health.rs` moves those it has.
        let is_avoided = |id: BrokerId| id != self.old.leader && self.state.is_late(id, 0);
        if let Some(leader) = candidates.min_by_key(|id| is_avoided(**id)) {
            return ElectionResult::Clean(*leader);
        }
        if let [only] = self.replicas[..]
            && self.old.last_known_elr == [only]
            && self.can_lead(only)
        {
            // There is no other log to wait for.
            return ElectionResult::Clean(only);
        }

        if self.election != Election::Unclean {
            return ElectionResult::NoLeader;
        }
        // An unclean election prefers the best reported log, and then the last leader.
        let best = self.state.best_reported(self.topic, self.old, Condition::Candidate);
        let mut in_order = best.iter().chain(&self.old.last_known_elr).chain(&self.replicas);
        let leader = in_order.find(|id| self.replicas.contains(id) && self.can_lead(**id));
        leader.map_or(ElectionResult::NoLeader, |id| ElectionResult::Unclean(*id))
    }

    /// Whether a replica's broker is active and its log directory is online.
    fn can_lead(&self, id: BrokerId) -> bool {
        let is_live = match self.transition {
            BrokerTransition::Unfenced(broker) if broker == id => true,
            BrokerTransition::Stopped(broker) | BrokerTransition::LostData(broker)
                if broker == id =>
            {
                false
            }
            BrokerTransition::None
            | BrokerTransition::Unfenced(_)
            | BrokerTransition::Stopped(_)
            | BrokerTransition::LostData(_) => self.state.is_live(id),
        };

        let broker = self.state.image().broker(id);
        is_live
            && self.old.replicas.contains(&id)
            && broker.is_some_and(|broker| broker.is_online(self.old.directory(id)))
    }

    /// Whether the leader epoch must be bumped even if the leader is unchanged.
    fn needs_epoch_bump(&self) -> bool {
        let is_smaller =
            |old: &[BrokerId], new: &[BrokerId]| old.iter().any(|id| !new.contains(id));
        is_smaller(&self.old.replicas, &self.replicas)
            || (self.rules.metadata_version < SAME_EPOCH_SINCE
                && is_smaller(&self.old.isr, &self.isr))
    }

    /// Returns the change to `last_known_elr`, which holds the last leader while the partition has
    /// none. If all other replicas are lost, that one has the most records.
    fn last_known_leader(&self, leader: BrokerId) -> Option<Vec<BrokerId>> {
        let is_recorded = !self.old.last_known_elr.is_empty();
        if leader != BrokerId::NONE {
            return if is_recorded { Some(Vec::new()) } else { None };
        }
        if is_recorded || !self.rules.has_elr {
            return None;
        }

        if self.old.leader == BrokerId::NONE {
            // The partition was leaderless when ELR was enabled, so its last leader is still in the ISR.
            self.old.isr.first().map(|id| vec![*id])
        } else {
            Some(vec![self.old.leader])
        }
    }

    /// Returns the directories of the target replicas, or `None` if they do not change.
    fn directories(&self) -> Option<Vec<Uuid>> {
        if self.rules.metadata_version < DIRECTORIES_SINCE {
            return None;
        }

        let before = self.old.replicas.iter().map(|id| self.old.directory(*id));
        let after: Vec<Uuid> = self.replicas.iter().map(|id| self.directory(*id)).collect();
        (!before.eq(after.iter().copied())).then_some(after)
    }

    /// Returns a target replica's directory. A new replica stays unassigned unless its broker has
    /// exactly one directory.
    fn directory(&self, id: BrokerId) -> Uuid {
        if let Some((broker, directory)) = self.new_directory
            && broker == id
        {
            return directory;
        }
        if self.old.replicas.contains(&id) {
            return self.old.directory(id);
        }

        match self.state.image().broker(id).map(|broker| &broker.log_dirs[..]) {
            Some([only]) => *only,
            Some(_) | None => directory::UNASSIGNED,
        }
    }
}

/// Whether a change takes the leadership away from `broker`, which requested the change.
pub(super) fn deposes(change: &PartitionChangeRecord, broker: BrokerId) -> bool {
    change.leader != NO_LEADER_CHANGE && change.leader != broker
}

fn has_same_members(a: &[BrokerId], b: &[BrokerId]) -> bool {
    a.len() == b.len() && a.iter().all(|id| b.contains(id))
}
