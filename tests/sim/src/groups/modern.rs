//! A model member with the consumer protocol (KIP-848), which uses a single heartbeat request. It
//! revokes partitions before it takes new ones, and reports both.

use std::collections::BTreeSet;

use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, TopicPartitions,
};
use millrace_world::{Rng, World};

use super::SharedState;
use super::ledger::{Heartbeat, Identity, Mark, TopicPartition};
use super::member::{Call, Cursor, Member, Protocol, Subscription};
use super::writer::is_transient;
use crate::link::error_of;
use crate::plan::MS;

/// A regular expression that matches all of the groups' topics.
const EVERYTHING: &str = "group-topic-.*";

/// The state of a member with the consumer protocol.
#[derive(Debug)]
pub(super) struct Modern {
    version: i16,
    id: String,
    /// The member epoch, which is 0 until the member has joined.
    epoch: i32,
    /// The latest assignment.
    target: BTreeSet<TopicPartition>,
    /// Whether the latest assignment has a topic or a partition that the clients do not know yet.
    has_unknown_partition: bool,
    /// Whether the next heartbeat has all fields.
    sends_all_fields: bool,
    /// The topics that the last such heartbeat listed.
    sent_topics: BTreeSet<usize>,
    /// Whether the next heartbeat reports the owned partitions.
    reports_owned: bool,
    /// When the pending revocation completes, in ns.
    revokes_at: Option<u64>,
    /// The longest time that a revocation takes.
    revoke_ms: u64,
    assignor: Option<String>,
}

impl Modern {
    /// Creates a member that has not joined.
    pub(super) const fn new(version: i16, revoke_ms: u64, assignor: Option<String>) -> Self {
        Self {
            version,
            id: String::new(),
            epoch: 0,
            target: BTreeSet::new(),
            has_unknown_partition: false,
            sends_all_fields: true,
            sent_topics: BTreeSet::new(),
            reports_owned: false,
            revokes_at: None,
            revoke_ms,
            assignor,
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.id
    }

    pub(super) const fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Whether it is in an epoch.
    pub(super) const fn is_member(&self) -> bool {
        self.epoch > 0
    }

    /// Whether it owns its whole assignment, and has reported that.
    pub(super) const fn is_stable(&self) -> bool {
        self.epoch > 0
            && !self.has_unknown_partition
            && !self.sends_all_fields
            && !self.reports_owned
            && self.revokes_at.is_none()
    }

    /// Describes the state, for diagnostics.
    pub(super) fn describe(&self) -> String {
        let Self {
            id, epoch, target, has_unknown_partition, sends_all_fields, reports_owned, ..
        } = self;
        format!(
            "{id} in epoch {epoch}, target {target:?}, puzzled {has_unknown_partition}, says all {sends_all_fields}, \
             owned {reports_owned}"
        )
    }

    pub(super) fn start_process(&mut self, rng: &mut Rng) {
        // From version 1 on, a member generates its own id.
        self.id = if self.version >= 1 { format!("m-{:016x}", rng.word()) } else { String::new() };
        self.forget();
    }

    /// Drops the epoch and the assignment, so that the next heartbeat joins with the same id.
    fn forget(&mut self) {
        self.epoch = 0;
        self.target.clear();
        self.has_unknown_partition = false;
        self.sends_all_fields = true;
        self.reports_owned = false;
        self.revokes_at = None;
    }

    /// Makes the next heartbeat complete, because the last one may not have arrived.
    pub(super) const fn resend_all_fields(&mut self) {
        self.sends_all_fields = true;
    }
}

impl Member {
    fn modern(&mut self) -> &mut Modern {
        match &mut self.protocol {
            Protocol::Modern(modern) => modern,
            Protocol::Classic(_) => unreachable!("asked of members of the new protocol alone"),
        }
    }

    pub(super) fn step_modern<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
    ) -> Result<(), String> {
        let time = world.time();
        self.reconcile(world, shared);

        let is_heartbeat_in_flight =
            self.waits_for(|request| matches!(request, Call::ModernBeat(_)));
        let modern = self.modern();
        let is_urgent = modern.reports_owned || modern.epoch == 0;
        let is_due = is_urgent || time >= self.next_heartbeat;
        // An urgent heartbeat is sometimes delayed, so that retries do not spin.
        if is_heartbeat_in_flight
            || !is_due
            || (time < self.next_heartbeat && self.rng.chance_per_mille(500))
        {
            return Ok(());
        }

        self.send_modern_heartbeat(world, shared);
        Ok(())
    }

    /// Revokes the partitions that are no longer assigned, and then takes the new ones.
    fn reconcile<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let time = world.time();
        let owned: BTreeSet<TopicPartition> = self.cursors.iter().map(|cursor| cursor.tp).collect();
        let modern = self.modern();
        // A member that has not joined has no assignment.
        if modern.epoch == 0 {
            return;
        }

        let revoked: Vec<TopicPartition> = owned.difference(&modern.target).copied().collect();
        if !revoked.is_empty() {
            // A revocation takes a random time, like the callback of a real consumer.
            match modern.revokes_at {
                None => {
                    let ms = modern.revoke_ms;
                    let due = time + self.rng.below(ms * MS + 1);
                    self.modern().revokes_at = Some(due);
                }
                Some(due) if time >= due => {
                    if self.rng.chance_per_mille(700) {
                        self.commit_for(world, shared, &revoked);
                    }
                    self.cursors.retain(|cursor| !revoked.contains(&cursor.tp));
                    let modern = self.modern();
                    modern.revokes_at = None;
                    modern.reports_owned = true;
                    // Like a real client, it takes the new partitions before it reports the revocation.
                    self.reconcile(world, shared);
                }
                Some(_) => {}
            }
            return;
        }

        modern.revokes_at = None;
        let new: Vec<TopicPartition> = modern.target.difference(&owned).copied().collect();
        if !new.is_empty() {
            modern.reports_owned = true;
            self.cursors.extend(new.into_iter().map(Cursor::new));
        }
    }

    fn send_modern_heartbeat<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let time = world.time();
        self.next_heartbeat = time + self.profile.heartbeat_ms * MS;

        let modern = self.modern();
        let version = modern.version;
        let is_join = modern.epoch == 0;
        let sends_all_fields = modern.sends_all_fields || is_join;
        let reports_owned = sends_all_fields || modern.reports_owned;
        modern.sends_all_fields = false;
        modern.reports_owned = false;

        let mut request = ConsumerGroupHeartbeatRequest {
            member_id: modern.id.clone(),
            member_epoch: modern.epoch,
            group_id: self.profile.group_id.clone(),
            instance_id: self.profile.instance.clone(),
            rebalance_timeout_ms: -1,
            subscribed_topic_names: None,
            subscribed_topic_regex: None,
            server_assignor: None,
            topic_partitions: None,
            ..ConsumerGroupHeartbeatRequest::default()
        };

        let mut holds = None;
        if reports_owned {
            let owned: BTreeSet<TopicPartition> =
                self.cursors.iter().map(|cursor| cursor.tp).collect();
            request.topic_partitions = Some(by_topic_id(shared, &owned));
            // The member takes its assigned partitions as soon as it can.
            holds = Some(owned.union(&self.modern().target).copied().collect());
        }
        shared.ledgers[self.group].on_heartbeat_sent(&request.member_id, holds.as_ref(), time);

        if sends_all_fields {
            self.add_subscription(shared, &mut request);
        }
        self.send(world, shared, Call::ModernBeat(is_join), &request, version);
    }

    /// Adds the subscription and the settings to a heartbeat, and records the subscription as sent.
    fn add_subscription(
        &mut self,
        shared: &mut SharedState,
        request: &mut ConsumerGroupHeartbeatRequest,
    ) {
        let (names, regex) = match &self.subscription {
            Subscription::Topics(topics) => {
                (topics.iter().map(|&topic| shared.topics[topic].name.clone()).collect(), "")
            }
            Subscription::Everything => (Vec::new(), EVERYTHING),
        };
        request.subscribed_topic_names = Some(names);
        if self.modern().version >= 1 {
            request.subscribed_topic_regex = Some(regex.to_owned());
        }
        request.rebalance_timeout_ms = i32::try_from(self.profile.rebalance_ms).expect("short");
        request.server_assignor.clone_from(&self.modern().assignor);

        let expands_regex = false;
        let named = self.named_topics(shared, expands_regex);
        shared.ledgers[self.group].on_subscription_sent(&request.member_id, &named);
        self.modern().sent_topics = named;
    }

    pub(super) fn on_modern_heartbeat<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        mark: Mark,
        is_join: bool,
        response: &ConsumerGroupHeartbeatResponse,
    ) -> Result<(), String> {
        let time = world.time();
        let error = error_of(response.error_code)?;
        if !error.is_none() {
            return self.on_heartbeat_refused(world, shared, mark, error);
        }

        let owned: BTreeSet<TopicPartition> = self.cursors.iter().map(|cursor| cursor.tp).collect();
        let modern = self.modern();
        if let Some(id) = &response.member_id {
            modern.id.clone_from(id);
        }
        modern.epoch = response.member_epoch;

        let assigned = match &response.assignment {
            None => None,
            Some(assignment) => {
                let topic_partitions = topic_partitions(shared, &assignment.topic_partitions);
                modern.has_unknown_partition = topic_partitions.is_none();
                // A complete heartbeat makes the coordinator repeat the assignment.
                modern.sends_all_fields |= topic_partitions.is_none();
                topic_partitions
            }
        };
        if let Some(assigned) = &assigned {
            modern.target.clone_from(assigned);
        }

        let id = modern.id.clone();
        let epoch = modern.epoch;
        let sent_topics = modern.sent_topics.clone();
        let member = Identity { id: &id, instance: self.profile.instance.as_deref() };
        let heartbeat =
            Heartbeat { member, epoch, is_join, assigned: assigned.as_ref(), owned: &owned };
        self.renewed_at = mark.time;

        let ledger = &mut shared.ledgers[self.group];
        let requested = ledger.requested_since(&id).unwrap_or(mark.time);
        ledger.on_heartbeat(mark, heartbeat, time);
        if response.assignment.is_some() && assigned.is_none() {
            // An unusable assignment counts as a lost response, which may have started a revocation.
            ledger.on_heartbeat_sent(&id, None, requested);
        }
        ledger.on_subscribed(mark, &id, &sent_topics, time);
        Ok(())
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the codes are Kafka's, most are wrong here"
    )]
    fn on_heartbeat_refused<M>(
        &mut self,
        world: &mut World<M>,
        shared: &mut SharedState,
        mark: Mark,
        error: ErrorCode,
    ) -> Result<(), String> {
        let time = world.time();
        let id = self.modern().id.clone();
        let was_member = self.modern().is_member();
        // The coordinator may not have applied the request.
        self.modern().sends_all_fields = true;

        match error {
            ErrorCode::FencedMemberEpoch
            | ErrorCode::UnknownMemberId
            | ErrorCode::GroupIdNotFound
                if was_member =>
            {
                shared.ledgers[self.group].on_heartbeat_refused(mark, &id, error, time);
                shared.ledgers[self.group].on_gone(&id);
                self.maybe_commit_lost_partitions(world, shared);
                self.cursors.clear();
                self.modern().forget();
                Ok(())
            }
            ErrorCode::UnreleasedInstanceId => {
                self.next_heartbeat = time + self.rng.between(20, 200) * MS;
                Ok(())
            }
            ErrorCode::FencedInstanceId => {
                self.become_fenced(shared);
                Ok(())
            }
            error if is_transient(error) => Ok(()),
            error => Err(format!("ConsumerGroupHeartbeat: {}", error.name())),
        }
    }

    pub(super) fn leave_modern<M>(&mut self, world: &mut World<M>, shared: &mut SharedState) {
        let instance_id = self.profile.instance.clone();
        let group_id = self.profile.group_id.clone();
        let modern = self.modern();
        // A member that has not joined has nothing to leave.
        if modern.epoch == 0 {
            return;
        }

        let version = modern.version;
        let request = ConsumerGroupHeartbeatRequest {
            group_id,
            member_id: modern.id.clone(),
            // A static member leaves only temporarily, and keeps its assignment.
            member_epoch: if instance_id.is_some() { -2 } else { -1 },
            instance_id,
            ..ConsumerGroupHeartbeatRequest::default()
        };
        self.send(world, shared, Call::Leave, &request, version);
    }
}

fn by_topic_id(shared: &SharedState, owned: &BTreeSet<TopicPartition>) -> Vec<TopicPartitions> {
    let mut topics: Vec<TopicPartitions> = Vec::new();
    for tp in owned {
        let topic_id = shared.topics[tp.topic].id;
        let index = i32::try_from(tp.partition).expect("few partitions");
        match topics.iter_mut().find(|topic| topic.topic_id == topic_id) {
            Some(topic) => topic.partitions.push(index),
            None => topics.push(TopicPartitions { topic_id, partitions: vec![index] }),
        }
    }
    topics
}

/// Resolves an assignment. Returns `None` if the clients do not know one of its partitions yet.
fn topic_partitions(
    shared: &SharedState,
    assigned: &[TopicPartitions],
) -> Option<BTreeSet<TopicPartition>> {
    let mut topic_partitions = BTreeSet::new();
    for entry in assigned {
        let topic = shared.topics.iter().position(|topic| topic.id == entry.topic_id)?;
        for &partition in &entry.partitions {
            let partition = usize::try_from(partition).ok()?;
            if partition >= shared.topics[topic].ends.len() {
                return None;
            }
            topic_partitions.insert(TopicPartition { topic, partition });
        }
    }
    Some(topic_partitions)
}
