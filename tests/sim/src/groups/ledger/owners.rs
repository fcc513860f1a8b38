//! Checks partition ownership for members whose assignment the broker computes: consumer protocol
//! members, and classic members of a consumer group.
//!
//! - Within one generation or epoch, a partition is assigned to only one member. Both protocols
//!   share one epoch sequence, which continues across a protocol change.
//! - A partition is not assigned while another member owns it whose session and revocation timeouts
//!   cannot have expired.
//! - The epoch sequence restarts only if the group may have been empty.

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::ErrorCode;

use super::{GroupSpec, Heartbeat, Identity, Ledger, Mark, MemberEpoch, TopicPartition};
use crate::plan::MS;

/// The pending claims of each instance id.
pub(super) type Claims = BTreeMap<String, PendingClaims>;

/// The number of requests in each protocol with which a new process may still take an instance id.
#[derive(Debug, Default)]
pub(super) struct PendingClaims {
    classic: u32,
    modern: u32,
}

/// The protocol of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) enum ProtocolKind {
    /// JoinGroup.
    Classic,
    /// ConsumerGroupHeartbeat.
    Modern,
}

impl PendingClaims {
    const fn count_mut(&mut self, protocol: ProtocolKind) -> &mut u32 {
        match protocol {
            ProtocolKind::Classic => &mut self.classic,
            ProtocolKind::Modern => &mut self.modern,
        }
    }
}

/// A member, as the coordinator must see it.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberView {
    /// The latest epoch or generation that the member has received.
    pub(super) epoch: i32,
    /// Its instance id, for a static member.
    instance: Option<String>,
    /// The partitions that it may own, as far as the coordinator knows.
    holds: BTreeSet<TopicPartition>,
    /// The latest assignment that it has received.
    target: BTreeSet<TopicPartition>,
    /// When the last request was sent that renewed its session, ns.
    renewed_at: u64,
    /// When one of its partitions last went to another member, in ns. Responses to earlier requests do
    /// not prove that it is still a member.
    doubted_at: u64,
    /// Since when it must revoke partitions or rejoin, in ns.
    revoking_since: Option<u64>,
    /// When its oldest request without a response was sent, in ns. A lost response may have started
    /// a revocation.
    requested_since: Option<u64>,
    /// The topics that the group knows it to subscribe to by name, and since when at the latest, in ns.
    subscribed: BTreeMap<usize, u64>,
    /// Whether it uses the classic protocol, in which a rebalance timeout may start at any time.
    is_classic: bool,
}

impl MemberView {
    /// Whether it is certainly still a member: neither its session nor its revocation can have timed
    /// out, and no process can have taken its instance id.
    pub(super) fn is_certainly_member(&self, spec: &GroupSpec, claims: &Claims, time: u64) -> bool {
        let claims = self.instance.as_ref().and_then(|instance| claims.get(instance));
        // A claim evicts the holder, unless both use the consumer protocol.
        if claims.is_some_and(|claims| claims.classic > 0 || self.is_classic && claims.modern > 0) {
            return false;
        }

        let session = spec.session_ms * MS;
        let rebalance = spec.rebalance_ms * MS;
        // In the classic protocol, a rebalance timeout may start at any time.
        let session = if self.is_classic { session.min(rebalance) } else { session };
        let in_time = |since: Option<u64>| since.is_none_or(|since| time < since + rebalance);
        // A renewal proves nothing if one of its partitions has gone to another member since.
        self.renewed_at >= self.doubted_at
            && time < self.renewed_at + session
            && in_time(self.revoking_since)
            && in_time(self.requested_since)
    }

    /// Since when its group knows it to subscribe to a topic.
    pub(super) fn subscribed_since(&self, topic: usize) -> Option<u64> {
        self.subscribed.get(&topic).copied()
    }
}

impl Ledger {
    /// Records the partitions that members keep although the group's state is lost.
    pub(super) fn record_stale_owners(&mut self) {
        for (id, view) in &self.views {
            for tp in &view.holds {
                self.histories.entry(*tp).or_default().stale_owners.insert(id.clone());
            }
        }
    }

    /// Records that the group was empty and starts again with its first epoch.
    pub(super) fn restart(&mut self) {
        self.log(format_args!("it restarts"));
        self.era += 1;
        self.reported = 0;
        self.leader_generation = 0;
        self.joined = 0;
        self.refuted.clear();
        self.instances.clear();
        self.views.clear();
        self.owners.clear();
        self.newest = None;
        for history in self.histories.values_mut() {
            history.last_owner = None;
        }
    }

    /// Records that the broker is writing the group's deletion. Clients cannot always detect that:
    /// old responses may be in flight, and the new group may reach the same epochs with other owners.
    ///
    /// If the group `was_consumer`, no member can have joined since the decision. A classic group
    /// leaves memory at once, so its successor may have members before the deletion is written.
    pub(in super::super) fn on_group_deleted(&mut self, was_consumer: bool, time: u64) {
        let is_member = |(_, view): &(&String, &MemberView)| {
            view.is_certainly_member(&self.spec, &self.claims, time)
        };
        let remaining = self.views.iter().find(is_member);
        match remaining.map(|(id, _)| id.clone()) {
            None => self.restart(),
            Some(id) if was_consumer => self.fail(&format!("it ends, and {id} is in it")),
            Some(_) => {}
        }
    }

    /// Restarts the epochs if the group may have had no member other than `id`. Returns whether it did.
    pub(super) fn maybe_restart(&mut self, id: &str, time: u64) -> bool {
        let Self { spec, claims, .. } = &*self;
        let is_member = |(other, view): (&String, &MemberView)| {
            other != id && view.is_certainly_member(spec, claims, time)
        };
        if self.views.iter().any(is_member) {
            return false;
        }

        self.restart();
        true
    }

    /// Ends the ownerships of earlier generations, once a leader assigns in this one.
    pub(super) fn end_ownerships_below(&mut self, generation: i32) {
        for view in self.views.values_mut().filter(|view| view.epoch < generation) {
            view.holds.clear();
            // It may have been evicted for a late revocation, which a delayed response must not undo.
            if view.revoking_since.is_some()
                && let Some(requested) = view.requested_since
            {
                view.doubted_at = view.doubted_at.max(requested + 1);
            }
        }
    }

    /// Records the member as the owner of these partitions in an epoch. If one has another owner,
    /// the epochs restart if the group may have been empty. Otherwise it is a violation.
    pub(super) fn check_one_owner(
        &mut self,
        epoch: i32,
        member: Identity<'_>,
        topic_partitions: &BTreeSet<TopicPartition>,
        time: u64,
    ) {
        let name = member.name();
        let other_owner =
            |tp: &TopicPartition| self.owners.get(&(epoch, *tp)).filter(|other| *other != name);
        let conflict = topic_partitions.iter().find_map(|tp| Some((*tp, other_owner(tp)?.clone())));
        if let Some((tp, other)) = conflict
            && !self.maybe_restart(member.id, time)
        {
            self.fail(&format!("{tp:?} is told to {name} and to {other} in epoch {epoch}"));
        }

        self.owners.extend(topic_partitions.iter().map(|tp| ((epoch, *tp), name.to_owned())));
    }

    /// Records and checks an assignment that the broker has computed.
    pub(super) fn record_assignment(
        &mut self,
        id: &str,
        epoch: i32,
        topic_partitions: &BTreeSet<TopicPartition>,
        mark: Mark,
        time: u64,
    ) {
        // A member whose response is this late may have been replaced by now.
        let is_alive = time < mark.time + self.spec.session_ms.min(self.spec.rebalance_ms) * MS;
        for &tp in topic_partitions {
            if is_alive {
                self.check_owners(id, tp, time);
            }

            let history = self.histories.entry(tp).or_default();
            history.stale_owners.remove(id);
            if history.last_owner.as_ref().is_none_or(|owner| owner.epoch <= epoch) {
                history.last_owner = Some(MemberEpoch { id: id.to_owned(), epoch });
            }
        }
    }

    /// Forgets the last owners of partitions after a response to a request from before the epochs
    /// restarted. It may come from the old group or from the new one.
    pub(super) fn forget_last_owners<'a>(
        &mut self,
        topic_partitions: impl Iterator<Item = &'a TopicPartition>,
    ) {
        for tp in topic_partitions {
            self.histories.entry(*tp).or_default().last_owner = None;
        }
    }

    // Static members.

    /// Records that a new process is about to join with an instance id. The request evicts the current
    /// holder, even if it is delayed until its sender has died and a successor has joined. Only if both
    /// use the consumer protocol must the holder leave first.
    pub(in super::super) fn on_claim_sent(&mut self, instance: &str, protocol: ProtocolKind) {
        *self.claims.entry(instance.to_owned()).or_default().count_mut(protocol) += 1;
    }

    /// Records the response to a claim.
    pub(in super::super) fn on_claim_response(&mut self, instance: &str, protocol: ProtocolKind) {
        if let Some(counts) = self.claims.get_mut(instance) {
            let count = counts.count_mut(protocol);
            *count = count.saturating_sub(1);
        }
    }

    // Subscriptions.

    /// Records a subscription that is about to be sent. `topics` excludes those of a regular expression.
    pub(in super::super) fn on_subscription_sent(&mut self, id: &str, topics: &BTreeSet<usize>) {
        if let Some(view) = self.views.get_mut(id) {
            view.subscribed.retain(|topic, _| topics.contains(topic));
        }
    }

    /// Records that the coordinator has accepted a subscription.
    pub(in super::super) fn on_subscribed(
        &mut self,
        mark: Mark,
        id: &str,
        topics: &BTreeSet<usize>,
        time: u64,
    ) {
        // The group's epochs have restarted since the request, so it may concern the old group.
        if mark.era != self.era {
            return;
        }

        if let Some(view) = self.views.get_mut(id) {
            for &topic in topics {
                view.subscribed.entry(topic).or_insert(time);
            }
        }
    }

    // Members of the classic protocol.

    /// Handles a successful JoinGroup of an existing id. If the session may have expired, the request
    /// created a new member, and its topics may have had no subscriber in between.
    pub(super) fn on_joined_again(&mut self, id: &str, time: u64) {
        let Self { spec, claims, views, histories, .. } = self;
        if let Some(view) = views.get_mut(id)
            && !view.is_certainly_member(spec, claims, time)
        {
            view.subscribed.clear();
            // With Kafka, too, a new member of an old id may be given the epoch that the old one had.
            for tp in &view.holds {
                histories.entry(*tp).or_default().stale_owners.insert(id.to_owned());
            }
        }
    }

    /// Records a JoinGroup or Heartbeat request that is about to be sent. A member that joins keeps
    /// only the `owned` partitions.
    pub(in super::super) fn on_classic_sent(
        &mut self,
        id: &str,
        owned: Option<&BTreeSet<TopicPartition>>,
        time: u64,
    ) {
        let Some(view) = self.views.get_mut(id) else { return };
        view.requested_since.get_or_insert(time);

        if let Some(owned) = owned {
            self.log(format_args!("{id} joins and says {owned:?}"));
            if let Some(view) = self.views.get_mut(id) {
                view.holds.retain(|tp| owned.contains(tp));
            }
        }
    }

    /// Updates the view of a member that has received its assignment.
    pub(super) fn on_classic_view(
        &mut self,
        member: Identity<'_>,
        generation: i32,
        topic_partitions: &BTreeSet<TopicPartition>,
        mark: Mark,
    ) {
        // A response from a superseded generation confers no ownership.
        let is_newest = generation >= self.leader_generation;
        let view = self.views.entry(member.id.to_owned()).or_default();
        view.instance = member.instance.map(str::to_owned);
        view.is_classic = true;
        view.epoch = view.epoch.max(generation);
        view.holds = if is_newest { topic_partitions.clone() } else { BTreeSet::new() };
        view.renewed_at = view.renewed_at.max(mark.time);
        view.revoking_since = None;
        view.requested_since = None;
    }

    /// Handles a Heartbeat response with no error or with `REBALANCE_IN_PROGRESS`.
    pub(in super::super) fn on_classic_heartbeat(
        &mut self,
        mark: Mark,
        id: &str,
        error: ErrorCode,
    ) {
        // The group's epochs have restarted since the request, so it may concern the old group.
        if mark.era != self.era {
            return;
        }

        let Some(view) = self.views.get_mut(id) else { return };
        // A rebalance timeout may have started with the oldest request that had no response.
        let since = view.requested_since.take().unwrap_or(mark.time);
        if error.is_none() {
            view.renewed_at = view.renewed_at.max(mark.time);
        } else {
            view.revoking_since.get_or_insert(since);
        }
    }

    // The consumer protocol.

    /// Records a heartbeat that is about to be sent. If it reports the member's partitions, `owned` has
    /// those and the assigned ones, which a member never revokes.
    pub(in super::super) fn on_heartbeat_sent(
        &mut self,
        id: &str,
        owned: Option<&BTreeSet<TopicPartition>>,
        time: u64,
    ) {
        self.log(format_args!("{id} says {owned:?}"));
        // A member that gives up a partition is no longer exempt from the ownership checks.
        for (tp, history) in &mut self.histories {
            if owned.is_some_and(|owned| !owned.contains(tp)) {
                history.stale_owners.remove(id);
            }
        }

        let Some(view) = self.views.get_mut(id) else { return };
        view.requested_since.get_or_insert(time);
        if let Some(owned) = owned {
            view.holds.retain(|tp| owned.contains(tp));
        }
    }

    /// Checks a successful heartbeat response, and records the member's epoch and assignment.
    pub(in super::super) fn on_heartbeat(
        &mut self,
        mark: Mark,
        heartbeat: Heartbeat<'_>,
        time: u64,
    ) {
        let Heartbeat { member, epoch, is_join, assigned, owned } = heartbeat;
        let id = member.id;
        self.log(format_args!("{id} in epoch {epoch} is assigned {assigned:?}, has {owned:?}"));
        // The group's epochs have restarted since the request, so they are not comparable.
        if mark.era != self.era {
            self.forget_last_owners(assigned.into_iter().flatten());
            return;
        }

        // A generation that is not in the log also counts while its broker process runs.
        let floor = if is_join { mark.reported.max(mark.joined) } else { 0 };
        let floor = floor.max(self.views.get(id).map_or(0, |view| view.epoch));
        if epoch < floor && !(is_join && self.maybe_restart(id, time)) {
            self.fail(&format!("{id} is told epoch {epoch}, {floor} was told before"));
            return;
        }
        if let Some(assigned) = assigned {
            self.check_one_owner(epoch, member, assigned, time);
        }

        // If a power loss may have lost the group's state, the log may still show a pending
        // revocation of this member. Its timeout began when the log was loaded.
        let outlived_state = !is_join && !self.views.contains_key(id);
        let requested_max = if outlived_state { self.incarnation_since } else { u64::MAX };

        let view = self.views.entry(id.to_owned()).or_default();
        view.instance = member.instance.map(str::to_owned);
        view.is_classic = false;
        if is_join {
            view.subscribed.clear();
        }
        view.epoch = epoch;
        view.renewed_at = view.renewed_at.max(mark.time);
        let since = view.requested_since.take().unwrap_or(mark.time).min(requested_max);
        if let Some(assigned) = assigned {
            view.holds.extend(assigned.iter().chain(owned).copied());
            view.target.clone_from(assigned);
        }

        // The coordinator learns of a revocation only with the next heartbeat.
        if view.holds.is_subset(&view.target) {
            view.revoking_since = None;
        } else {
            view.revoking_since.get_or_insert(since);
        }

        self.reported = self.reported.max(epoch);
        if let Some(assigned) = assigned {
            self.record_assignment(id, epoch, assigned, mark, time);
        }
    }

    /// Returns when a member's oldest request without a response was sent, in ns.
    pub(in super::super) fn requested_since(&self, id: &str) -> Option<u64> {
        self.views.get(id)?.requested_since
    }

    /// Checks that no other member certainly owns a partition assigned to `id`. Members that
    /// may have been evicted lose the partition.
    fn check_owners(&mut self, id: &str, tp: TopicPartition, time: u64) {
        let Self { spec, claims, views, histories, .. } = self;
        let other_owner = views.iter_mut().find_map(|(other, view)| {
            // The coordinator may not know of what a member had before the group's state was lost.
            let is_lost =
                histories.get(&tp).is_some_and(|history| history.stale_owners.contains(other));
            if *other == id || is_lost || !view.holds.contains(&tp) {
                return None;
            }
            if view.is_certainly_member(spec, claims, time) {
                return Some(other.clone());
            }

            // The other member may have been evicted.
            view.holds.remove(&tp);
            view.doubted_at = time;
            None
        });

        if let Some(other) = other_owner {
            self.fail(&format!("{tp:?} is told to {id}, and {other} still has it"));
        }
    }

    /// Records that a member has dropped all its partitions, because it leaves or is fenced.
    pub(in super::super) fn on_gone(&mut self, id: &str) {
        self.log(format_args!("{id} is gone"));
        self.views.remove(id);
        for history in self.histories.values_mut() {
            history.stale_owners.remove(id);
        }
    }

    /// Checks that the coordinator has not forgotten a member whose session cannot have expired.
    pub(in super::super) fn on_heartbeat_refused(
        &mut self,
        mark: Mark,
        id: &str,
        error: ErrorCode,
        time: u64,
    ) {
        self.log(format_args!("{id} gets {}", error.name()));
        let Some(view) = self.views.get(id) else { return };

        let is_certainly_member = view.is_certainly_member(&self.spec, &self.claims, time);
        let is_forgotten = matches!(error, ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound);
        if is_certainly_member && is_forgotten && mark.era == self.era {
            let ms = (time - view.renewed_at) / MS;
            self.fail(&format!("{id} is told {} {ms} ms after its heartbeat", error.name()));
        }
    }
}
