//! ConsumerGroupHeartbeat: joins a member to a consumer group, keeps it alive and moves it to its
//! target assignment.
//!
//! 1. The member is created or updated. A subscription change bumps the group epoch.
//! 2. If the group epoch is ahead of the target's epoch, a new target is computed, at most once per
//!    interval.
//! 3. The member takes one reconciliation step towards its target.
//!
//! The result is a list of records, which `queue.rs` appends and replays. Source: KIP-848, KIP-1263
//! (initial epoch 1, assignment intervals).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::Now;
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::{
    Assignment, ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};
use millrace_replication::Image;

use super::assignor::{self, Assignor, Counts, Subscriber, Subscribers};
use super::member::target_record;
use super::pattern::{self, RegexMatches};
use super::reconcile::Reconcile;
use super::record::ConsumerRecord;
use super::{ConsumerGroup, ConsumerMember, EPOCH_AWAY, HeldPartitions, MemberState, TYPE, Target};
use crate::config::{GroupConfig, Settings};
use crate::context::non_negative_ms;
use crate::membership::{
    self, InstanceOwner, MemberTimer, Refusal, TimerUpdate, Timers, check_instance,
    check_not_blank, invalid, refusal, unknown_member,
};
use crate::request::Requester;

/// The minimum time between two resolutions of a group's regular expressions, in ms, because each
/// one scans all topics. Kafka uses the same value.
const REGEX_INTERVAL_MS: u64 = 10_000;

/// Validates the parts of a request that do not depend on the group's state.
pub(crate) fn check(
    request: &ConsumerGroupHeartbeatRequest,
    version: i16,
    config: &GroupConfig,
) -> Result<(), Refusal> {
    let epoch = request.member_epoch;
    check_not_blank(&[
        ("GroupId", Some(&request.group_id)),
        ("InstanceId", request.instance_id.as_deref()),
        ("RackId", request.rack_id.as_deref()),
    ])?;
    // Only in version 0 may a member join without an id and get one from the coordinator.
    if request.member_id.is_empty() && (version >= 1 || epoch != 0) {
        return Err(invalid("MemberId can't be empty."));
    }
    if epoch < EPOCH_AWAY {
        return Err(invalid("MemberEpoch is invalid."));
    }
    if epoch == EPOCH_AWAY && request.instance_id.is_none() {
        return Err(invalid("InstanceId can't be null."));
    }

    // Epoch 0 joins the group, so no field can be omitted as unchanged.
    if epoch == 0 {
        if request.rebalance_timeout_ms == -1 {
            return Err(invalid("RebalanceTimeoutMs must be provided in first request."));
        }
        if request.topic_partitions.as_ref().is_none_or(|owned| !owned.is_empty()) {
            return Err(invalid("TopicPartitions must be empty when (re-)joining."));
        }
        if request.subscribed_topic_names.is_none() && request.subscribed_topic_regex.is_none() {
            return Err(invalid(
                "Either SubscribedTopicNames or SubscribedTopicRegex must be non-null when \
                 (re-)joining.",
            ));
        }
    }

    if let Some(name) = &request.server_assignor {
        let assignor = Assignor::from_name(name);
        if assignor.is_none_or(|assignor| !config.consumer.assignors.contains(&assignor)) {
            let names: Vec<_> =
                config.consumer.assignors.iter().map(|assignor| assignor.name()).collect();
            let names = names.join(", ");
            let message =
                format!("ServerAssignor {name} is not supported. Supported assignors: {names}.");
            return Err(refusal(ErrorCode::UnsupportedAssignor, message));
        }
    }
    Ok(())
}

/// A group together with the inputs that are needed to plan a change to it.
pub(crate) struct Planner<'a> {
    pub config: &'a GroupConfig,
    pub image: &'a Image,
    pub now: Now,
    pub name: &'a Arc<str>,
    pub group: &'a ConsumerGroup,
    /// Whether the group has no record in the log yet.
    pub is_new: bool,
    pub settings: Settings,
}

/// The member that a request refers to, before the request is applied.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    /// The member's current state, which is empty for a new member.
    pub member: ConsumerMember,
    /// The previous member id, if a static member is returning with a new one.
    pub replaced: Option<Arc<str>>,
}

/// The planned change of one member.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub records: Vec<ConsumerRecord>,
    /// The member's state after the change.
    pub member: ConsumerMember,
    pub timers: Timers,
    /// Whether the group's regular expressions must be resolved.
    pub needs_resolving: bool,
}

/// How a request changes a member's regular expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegexChange {
    Unchanged,
    /// The expression was removed, or the topics of the new one are already known.
    Resolved,
    /// The new expression must still be matched against the topics.
    Unresolved,
}

impl Planner<'_> {
    /// Plans the change for a heartbeat that passed [`check`] and is not a leave. `new_id` is the
    /// member id for a sender that has none.
    pub(crate) fn heartbeat(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        requester: &Requester,
        new_id: &str,
    ) -> Result<(Change, ConsumerGroupHeartbeatResponse), Refusal> {
        let id = if request.member_id.is_empty() { new_id } else { &request.member_id };
        self.check_room(id)?;
        let sender = self.find(request, id)?;
        check_epoch(&sender.member, request)?;

        let before = sender.member.assigned.clone();
        let mut updated = sender.member.clone();
        update(&mut updated, request, requester);
        let owned = request.topic_partitions.as_deref();
        let mut change = self.change(&sender, updated, owned)?;

        let timeout_ms = self.settings.session_timeout_ms;
        change.timers.push(MemberTimer::Session.set(&change.member.id, timeout_ms));
        let response = self.response(request, &before, &change.member);
        Ok((change, response))
    }

    /// Rejects a new member if the group is full. Existing members always pass.
    pub(crate) fn check_room(&self, id: &str) -> Result<(), Refusal> {
        membership::check_room(TYPE, &self.group.members, id, self.config.consumer.size_max)
    }

    /// Returns the member that a request refers to.
    pub(super) fn find(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        id: &str,
    ) -> Result<Sender, Refusal> {
        let joins = request.member_epoch == 0;
        if let Some(instance) = &request.instance_id {
            let static_member = self.group.static_member(instance);
            let owner = static_member.map(|member| InstanceOwner {
                id: &member.id,
                is_replaceable: member.epoch == EPOCH_AWAY || member.classic.is_some(),
            });
            let replaces_owner = check_instance(id, instance, joins, owner)?;
            if replaces_owner && let Some(static_member) = static_member {
                return Ok(replacing(static_member, id));
            }
        }

        Ok(Sender { member: self.member(id, joins)?, replaced: None })
    }

    /// Returns the member with this id, or an empty member if the id is unknown and is joining.
    pub(crate) fn member(&self, id: &str, joins: bool) -> Result<ConsumerMember, Refusal> {
        match self.group.members.get(id) {
            Some(member) => Ok(member.clone()),
            None if joins => Ok(ConsumerMember::new(Arc::from(id))),
            None => Err(unknown_member(id, self.name)),
        }
    }

    /// Plans all records and timers that result from changing a member to `updated`.
    ///
    /// `owned` holds the partitions that the member reports owning, or `None` if it reported
    /// nothing.
    pub(crate) fn change(
        &self,
        sender: &Sender,
        updated: ConsumerMember,
        owned: Option<&[TopicPartitions]>,
    ) -> Result<Change, Refusal> {
        let before = &sender.member;
        let mut records = self.replacement(sender, &updated);
        let is_member = self.group.members.contains_key(&updated.id);
        if !is_member || updated != *before {
            records.push(updated.metadata_record());
        }

        let regex_change = self.change_regex(before, &updated, &mut records)?;
        let topics_changed = before.topics != updated.topics;
        let must_bump = topics_changed || regex_change == RegexChange::Resolved;
        let epoch = self.change_epoch(sender, &updated, must_bump, &mut records);
        let (target_epoch, target) = self.change_target(sender, &updated, epoch, &mut records);

        let is_resubscribed = topics_changed || regex_change != RegexChange::Unchanged;
        let mut timers = Vec::new();
        let mut member = updated;
        if is_resubscribed || !member.is_reconciled_to(target_epoch) {
            let reconcile = Reconcile {
                target_epoch,
                target: &target,
                subscribed: self.group.subscribed_ids(&member, self.image),
                is_resubscribed,
                owned,
            };
            let next = reconcile.step(&member, |topic, partition| {
                let holder = self.group.holder(topic, partition);
                holder.is_some_and(|holder| {
                    *holder != member.id && Some(holder) != sender.replaced.as_ref()
                })
            });
            if next != member {
                records.push(next.current_record());
                timers.extend(rebalance_timer(&next));
            }
            member = next;
        }

        let needs_resolving = self.needs_resolving(&member);
        Ok(Change { records, member, timers, needs_resolving })
    }

    /// Returns the records that move a static member to its new member id.
    fn replacement(&self, sender: &Sender, updated: &ConsumerMember) -> Vec<ConsumerRecord> {
        let Some(old) = &sender.replaced else { return Vec::new() };
        let mut records = leave_records(old);
        if let Some(target) = self.group.targets.get(old) {
            records.push(target_record(&updated.id, target));
        }
        records
    }

    /// Validates a changed regular expression, and tombstones the old one if no other member uses
    /// it.
    fn change_regex(
        &self,
        before: &ConsumerMember,
        updated: &ConsumerMember,
        records: &mut Vec<ConsumerRecord>,
    ) -> Result<RegexChange, Refusal> {
        let old = &before.regex;
        let new = &updated.regex;
        if old == new {
            return Ok(RegexChange::Unchanged);
        }

        if !old.is_empty() && self.group.regex_count(old) == 1 {
            records.push(ConsumerRecord::Regex(old.clone(), None));
        }

        if new.is_empty() {
            return Ok(RegexChange::Resolved);
        }
        // An expression that another member uses has been validated already.
        if self.group.regex_count(new) > 0 {
            let is_resolved = self.group.regexes.contains_key(new);
            return Ok(if is_resolved { RegexChange::Resolved } else { RegexChange::Unresolved });
        }
        if !pattern::is_valid(new) {
            let message =
                format!("SubscribedTopicRegex `{new}` is not a valid regular expression.");
            return Err(refusal(ErrorCode::InvalidRegularExpression, message));
        }
        Ok(RegexChange::Unresolved)
    }

    /// Returns all members as they will be after the change.
    fn members<'b>(
        &'b self,
        sender: &'b Sender,
        updated: &'b ConsumerMember,
    ) -> impl Iterator<Item = &'b ConsumerMember> {
        let others = self.group.members.values();
        let others = others.filter(|member| {
            member.id != updated.id && Some(&member.id) != sender.replaced.as_ref()
        });
        others.chain(std::iter::once(updated))
    }

    /// Returns the group epoch after the change. It is bumped if `must_bump` is set or if the
    /// subscribed topics have changed in the image.
    fn change_epoch(
        &self,
        sender: &Sender,
        updated: &ConsumerMember,
        must_bump: bool,
        records: &mut Vec<ConsumerRecord>,
    ) -> i32 {
        let group = self.group;
        // The hash need not be computed again if it was already compared for this image.
        if !must_bump && group.image_checked == Some(self.image.offset()) && !self.is_new {
            return group.epoch;
        }

        let hash = group.subscription_hash(self.members(sender, updated), self.image);
        let must_bump = must_bump || hash != group.hash;
        let epoch = if must_bump { group.epoch.saturating_add(1) } else { group.epoch };

        if must_bump || self.is_new {
            records.push(ConsumerGroup::epoch_record(epoch, hash));
        }
        records.extend(group.old_topics_tombstone());
        epoch
    }

    /// Computes a new target assignment if one is due. Returns the target's epoch and the member's
    /// target.
    fn change_target(
        &self,
        sender: &Sender,
        updated: &ConsumerMember,
        epoch: i32,
        records: &mut Vec<ConsumerRecord>,
    ) -> (i32, Target) {
        let group = self.group;
        let now = self.now.wall.0;
        let may_assign =
            group.targets.is_empty() || self.settings.may_assign(self.now, group.target_at);
        if epoch <= group.target_epoch || !may_assign {
            let id = sender.replaced.as_ref().unwrap_or(&updated.id);
            return (group.target_epoch, group.targets.get(id).cloned().unwrap_or_default());
        }

        let members: Vec<&ConsumerMember> = self.members(sender, updated).collect();
        let mut targets = self.assign(&members, sender, updated);
        for (id, target) in &targets {
            // A returning static member has its previous target under its old id.
            let id_before = if *id == updated.id { sender.replaced.as_ref() } else { None };
            let old = group.targets.get(id_before.unwrap_or(id));
            if old.is_none_or(|old| old != target) {
                records.push(target_record(id, target));
            }
        }

        records.push(ConsumerGroup::target_epoch_record(epoch, now));
        (epoch, targets.remove(&updated.id).unwrap_or_default())
    }

    /// Runs the group's assignor. A returning static member starts from the target of its old id.
    fn assign(
        &self,
        members: &[&ConsumerMember],
        sender: &Sender,
        updated: &ConsumerMember,
    ) -> BTreeMap<Arc<str>, Target> {
        let mut counts = Counts::new();
        let mut subscribers = Subscribers::new();
        for member in members {
            let topics = self.group.subscribed_ids(member, self.image);
            for topic in &topics {
                let count =
                    self.image.topic_by_id(*topic).map_or(0, |topic| topic.partition_count());
                counts.insert(*topic, i32::try_from(count).unwrap_or(i32::MAX));
            }
            let id_before = if member.id == updated.id { sender.replaced.as_ref() } else { None };
            let target = self.group.targets.get(id_before.unwrap_or(&member.id));
            let subscriber = Subscriber { instance: member.instance.as_deref(), topics, target };
            subscribers.insert(Arc::clone(&member.id), subscriber);
        }

        let assignor = preferred_assignor(members.iter().copied(), self.config);
        assignor::assign(assignor, &subscribers, &counts)
    }

    /// Whether the group's regular expressions need resolving, given the updated `member`.
    fn needs_resolving(&self, member: &ConsumerMember) -> bool {
        let group = self.group;
        let others = group.members.values().filter(|other| other.id != member.id);
        let regexes = others.chain(std::iter::once(member)).map(|member| member.regex.as_str());
        let mut regexes = regexes.filter(|regex| !regex.is_empty()).peekable();
        if regexes.peek().is_none() {
            return false;
        }

        // The first resolution is immediate. Later ones need a change and are rate-limited.
        if group.regexes.is_empty() {
            return true;
        }
        let Some((resolved_at, image_offset)) = group.regexes_resolved else { return true };

        self.now.mono >= resolved_at.plus_ms(REGEX_INTERVAL_MS)
            && (image_offset != self.image.offset()
                || regexes.any(|regex| !group.regexes.contains_key(regex)))
    }

    /// Returns the group's distinct regular expressions, so that each is resolved only once.
    pub(crate) fn expressions(&self) -> BTreeSet<String> {
        let members = self.group.members.values();
        members
            .map(|member| &member.regex)
            .filter(|regex| !regex.is_empty())
            .cloned()
            .collect_tree()
    }

    /// Returns the records that store newly resolved regular expressions. Results that no member
    /// needs any more are ignored, and missing ones are left for a later resolution.
    pub(crate) fn resolve(&self, matches: &RegexMatches) -> Vec<ConsumerRecord> {
        let mut resolved = self.group.clone();
        let mut records = Vec::new();
        for regex in &self.expressions() {
            let Some(topics) = matches.topics.get(regex) else { continue };
            if resolved.regexes.get(regex) == Some(topics) {
                continue;
            }
            let value = super::RegexValue {
                topics: topics.iter().cloned().collect(),
                version: matches.image_offset,
                timestamp: self.now.wall.0,
            };
            records.push(ConsumerRecord::Regex(regex.clone(), Some(value)));
            resolved.regexes.insert(regex.clone(), topics.clone());
        }

        let hash = resolved.subscription_hash(resolved.members.values(), self.image);
        let differs =
            resolved.regexes.iter().any(|(regex, topics)| match self.group.regexes.get(regex) {
                Some(old_topics) => old_topics != topics,
                None => !topics.is_empty(),
            });
        if differs || hash != self.group.hash {
            let epoch = self.group.epoch.saturating_add(1);
            records.push(ConsumerGroup::epoch_record(epoch, hash));
        }
        records
    }

    /// Builds the response. It omits the assignment if the member still has it from `before`.
    fn response(
        &self,
        request: &ConsumerGroupHeartbeatRequest,
        before: &HeldPartitions,
        member: &ConsumerMember,
    ) -> ConsumerGroupHeartbeatResponse {
        // A client sends all fields when it may have missed a response.
        let is_full = request.rebalance_timeout_ms != -1
            && request.topic_partitions.is_some()
            && (request.subscribed_topic_names.is_some()
                || request.subscribed_topic_regex.is_some());
        let is_changed = !same_partitions(before, &member.assigned);
        let assignment = if request.member_epoch == 0 || is_full || is_changed {
            Some(Assignment { topic_partitions: response_partitions(&member.assigned) })
        } else {
            None
        };

        ConsumerGroupHeartbeatResponse {
            member_id: Some(member.id.to_string()),
            member_epoch: member.epoch,
            heartbeat_interval_ms: self.settings.heartbeat_interval_ms,
            assignment,
            ..ConsumerGroupHeartbeatResponse::default()
        }
    }
}

/// Returns the assignor that most members prefer. Ties go to the one that is configured first.
pub(crate) fn preferred_assignor<'a>(
    members: impl Iterator<Item = &'a ConsumerMember>,
    config: &GroupConfig,
) -> Assignor {
    let offered = &config.consumer.assignors;
    let mut votes = vec![0_usize; offered.len()];
    for name in members.filter_map(|member| member.assignor.as_deref()) {
        if let Some(index) = offered.iter().position(|assignor| assignor.name() == name) {
            votes[index] += 1;
        }
    }

    let most = votes.iter().copied().max().unwrap_or(0);
    let index = votes.iter().position(|count| *count == most).unwrap_or(0);
    offered.get(index).copied().unwrap_or(Assignor::Uniform)
}

/// Moves a static member to a new member id. It restarts at epoch 0 and keeps its assignment.
pub(crate) fn replacing(owner: &ConsumerMember, id: &str) -> Sender {
    let mut member = owner.clone();
    member.id = Arc::from(id);
    member.epoch = 0;
    member.previous_epoch = 0;
    member.state = MemberState::Stable;
    member.pending = HeldPartitions::new();
    Sender { member, replaced: Some(Arc::clone(&owner.id)) }
}

/// Returns the tombstones that remove a member.
pub(crate) fn leave_records(id: &Arc<str>) -> Vec<ConsumerRecord> {
    vec![
        ConsumerRecord::Current(id.to_string(), None),
        ConsumerRecord::Target(id.to_string(), None),
        ConsumerRecord::Member(id.to_string(), None),
    ]
}

/// Applies the fields that a heartbeat sets, and leaves the others unchanged.
fn update(
    member: &mut ConsumerMember,
    request: &ConsumerGroupHeartbeatRequest,
    requester: &Requester,
) {
    if let Some(instance) = &request.instance_id {
        member.instance = Some(instance.clone());
    }
    if let Some(rack) = &request.rack_id {
        member.rack = Some(rack.clone());
    }
    if request.rebalance_timeout_ms != -1 {
        member.rebalance_timeout_ms = request.rebalance_timeout_ms;
    }
    if let Some(assignor) = &request.server_assignor {
        member.assignor = Some(assignor.clone());
    }
    if let Some(topics) = &request.subscribed_topic_names {
        member.topics = topics.iter().cloned().collect_tree();
    }
    if let Some(regex) = &request.subscribed_topic_regex {
        member.regex.clone_from(regex);
    }
    member.client_id.clone_from(&requester.client_id);
    member.client_host.clone_from(&requester.client_host);
    member.classic = None;
}

/// Validates the member epoch. Epoch 0 rejoins. The previous epoch is accepted if the response that
/// bumped it may have been lost.
fn check_epoch(
    member: &ConsumerMember,
    request: &ConsumerGroupHeartbeatRequest,
) -> Result<(), Refusal> {
    let sent_epoch = request.member_epoch;
    let owned = request.topic_partitions.as_deref();
    let is_lost_response =
        sent_epoch == member.previous_epoch && is_subset(owned, &member.assigned);
    membership::check_epoch(TYPE, sent_epoch, member.epoch, is_lost_response)
}

/// Whether `owned` is a subset of `held`. It is `false` if the member did not report its
/// partitions.
fn is_subset(owned: Option<&[TopicPartitions]>, held: &HeldPartitions) -> bool {
    owned.is_some_and(|owned| {
        owned.iter().all(|topic| {
            let held = held.get(&topic.topic_id);
            topic
                .partitions
                .iter()
                .all(|partition| held.is_some_and(|held| held.contains_key(partition)))
        })
    })
}

/// Runs the rebalance timer while the member has partitions to revoke.
fn rebalance_timer(member: &ConsumerMember) -> Option<TimerUpdate> {
    // Classic members have the join and sync timers instead.
    if member.classic.is_some() {
        return None;
    }

    Some(if member.state == MemberState::Unrevoked {
        MemberTimer::Rebalance.set(&member.id, non_negative_ms(member.rebalance_timeout_ms))
    } else {
        MemberTimer::Rebalance.cancel(&member.id)
    })
}

/// Whether two assignments have the same partitions, ignoring their assignment epochs.
fn same_partitions(one: &HeldPartitions, other: &HeldPartitions) -> bool {
    one.len() == other.len()
        && one.iter().zip(other).all(|((topic, one), (topic_other, other))| {
            topic == topic_other && one.keys().eq(other.keys())
        })
}

/// Converts an assignment to its form in the heartbeat response.
fn response_partitions(held: &HeldPartitions) -> Vec<TopicPartitions> {
    let topics = held.iter().map(|(topic_id, partitions)| TopicPartitions {
        topic_id: *topic_id,
        partitions: partitions.keys().copied().collect(),
    });
    topics.collect()
}
