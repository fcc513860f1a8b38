//! Committed offsets: commit, fetch, deletion and expiry.
//!
//! An offset becomes visible only when its record is committed. Records are replayed in log order,
//! so the last commit in the log wins. Source: KIP-211 (expiry), KIP-496 (deletion), KIP-848 and
//! KIP-1160 (topic ids).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use millrace_net::messages::offset_fetch::{
    OffsetFetchRequestGroup, OffsetFetchResponseGroup, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopics,
};
use millrace_net::{ErrorCode, subscription};
use millrace_replication::Image;
use millrace_replication::loss::Losses;
use millrace_wire::Uuid;

use super::consumer::{ConsumerGroup, ConsumerMember};
use super::context::Context;
use super::continuation::Continuation;
use super::group::{Group, GroupState};
use super::record::{GroupRecord, NEVER, OffsetKey, OffsetKeyRef, OffsetValue};
use super::request::{GroupResponse, Requester, commit_response, refuse_offset_delete};
use super::streams::StreamsGroup;

/// The first OffsetCommit version in which the generation may be a member epoch.
const MEMBER_EPOCHS_FROM: i16 = 9;

/// The leader epoch with which a mirror commits the offsets that it copies from another cluster. It
/// is stored, and clients see it as -1.
pub const COPIED_EPOCH: i32 = -10_000;
/// An unchanged copy is stored again at this age, so that it does not expire before its consumers
/// arrive.
const COPY_RENEWAL_MS: i64 = 3_600_000;

/// A group's offset state for one partition.
#[derive(Clone, Debug, Default)]
struct Slot {
    committed: Option<OffsetValue>,
    /// The number of commits that have not taken effect yet.
    in_flight: u32,
}

/// A group's committed offsets.
#[derive(Clone, Debug, Default)]
pub(super) struct Offsets {
    topics: BTreeMap<Arc<str>, BTreeMap<i32, Slot>>,
}

impl Offsets {
    /// Whether there are no committed offsets and no commits in flight.
    pub(super) fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Returns the number of partitions with a committed or in-flight offset.
    pub(super) fn len(&self) -> usize {
        self.topics.values().map(BTreeMap::len).sum()
    }

    pub(super) fn get(&self, topic: &str, partition: i32) -> Option<&OffsetValue> {
        self.topics.get(topic)?.get(&partition)?.committed.as_ref()
    }

    /// Returns the result for an offset that a mirror copies if it must be skipped, or `None` if it
    /// must be stored. A copy never replaces the commit of a client.
    fn skip_copy(
        &self,
        cx: &Context,
        topic: &str,
        copy: &OffsetCommitRequestPartition,
    ) -> Option<ErrorCode> {
        let slot = self.topics.get(topic)?.get(&copy.partition_index)?;
        match &slot.committed {
            // The old offset belongs to an earlier topic with the same name.
            Some(old) if slot.in_flight == 0 && !is_current(&cx.image, topic, old) => None,
            // A client has committed the old offset.
            Some(old) if old.leader_epoch != COPIED_EPOCH => Some(ErrorCode::UnknownMemberId),
            // A recent and identical copy succeeds without a write.
            Some(old) if slot.in_flight == 0 => {
                let is_unchanged = old.offset == copy.committed_offset
                    && *old.metadata == *copy.committed_metadata.as_deref().unwrap_or_default()
                    && cx.now.wall.0.saturating_sub(old.commit_timestamp) < COPY_RENEWAL_MS;
                is_unchanged.then_some(ErrorCode::None)
            }
            // A commit is in flight, and it may be a client's.
            _ => Some(ErrorCode::UnstableOffsetCommit),
        }
    }

    /// Returns a partition's slot, which is created if it is missing.
    fn slot(&mut self, topic: &str, partition: i32) -> &mut Slot {
        if !self.topics.contains_key(topic) {
            self.topics.insert(Arc::from(topic), BTreeMap::new());
        }
        let partitions = self.topics.get_mut(topic).expect("the topic was just inserted");
        partitions.entry(partition).or_default()
    }

    /// Changes a partition's slot, and removes it if it is then empty.
    fn change(&mut self, topic: &str, partition: i32, change: impl FnOnce(&mut Slot)) {
        let slot = self.slot(topic, partition);
        change(slot);
        if slot.committed.is_some() || slot.in_flight > 0 {
            return;
        }

        if let Some(partitions) = self.topics.get_mut(topic) {
            partitions.remove(&partition);
            if partitions.is_empty() {
                self.topics.remove(topic);
            }
        }
    }

    /// Applies an offset record or tombstone.
    pub(super) fn replay(&mut self, key: &OffsetKey, value: Option<&OffsetValue>) {
        self.change(&key.topic, key.partition, |slot| slot.committed = value.cloned());
    }

    /// Like `replay`, but with a borrowed key, which avoids allocations while loading.
    pub(super) fn load(&mut self, key: &OffsetKeyRef<'_>, value: OffsetValue) {
        self.slot(key.topic, key.partition).committed = Some(value);
    }

    /// Adds the offsets from `other` for partitions that have none here.
    pub(super) fn take_missing(&mut self, other: Self) {
        for (topic, partitions) in other.topics {
            let own_partitions = self.topics.entry(topic).or_default();
            for (partition, slot) in partitions {
                let own_slot = own_partitions.entry(partition).or_default();
                own_slot.committed = own_slot.committed.take().or(slot.committed);
            }
        }
    }

    /// Returns the committed offsets in order, starting after the given topic and partition, or
    /// from the first if `after` is `None`.
    pub(super) fn committed_after<'a>(
        &'a self,
        after: Option<(&str, i32)>,
    ) -> impl Iterator<Item = (&'a Arc<str>, i32, &'a OffsetValue)> {
        let first_topic = after.map_or(Bound::Unbounded, |(topic, _)| Bound::Included(topic));
        let topics = self.topics.range::<str, _>((first_topic, Bound::Unbounded));

        topics.flat_map(move |(topic, partitions)| {
            let first_partition = match after {
                Some((last_topic, index)) if *last_topic == **topic => Bound::Excluded(index),
                Some(_) | None => Bound::Unbounded,
            };
            partitions
                .range((first_partition, Bound::Unbounded))
                .filter_map(move |(index, slot)| Some((topic, *index, slot.committed.as_ref()?)))
        })
    }

    /// Counts a commit as in flight: its record is being appended or belongs to an open
    /// transaction.
    pub(super) fn begin(&mut self, key: &OffsetKey) {
        self.change(&key.topic, key.partition, |slot| slot.in_flight += 1);
    }

    /// Marks an in-flight commit as finished, whether or not it took effect.
    pub(super) fn end(&mut self, key: &OffsetKey) {
        self.change(&key.topic, key.partition, |slot| {
            // The count is zero if the group was deleted and recreated since the commit began.
            slot.in_flight = slot.in_flight.saturating_sub(1);
        });
    }

    /// Returns every partition with a committed or in-flight offset.
    fn keys(&self) -> impl Iterator<Item = (&Arc<str>, i32)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions.keys().map(move |partition| (topic, *partition))
        })
    }

    /// Every committed offset, with its topic and partition.
    pub(super) fn committed(&self) -> impl Iterator<Item = (&Arc<str>, i32, &OffsetValue)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions.iter().filter_map(move |(partition, slot)| {
                Some((topic, *partition, slot.committed.as_ref()?))
            })
        })
    }

    /// Returns the committed offsets of the partitions that have no commit in flight.
    fn settled(&self) -> impl Iterator<Item = (&Arc<str>, i32, &OffsetValue)> {
        self.topics.iter().flat_map(|(topic, partitions)| {
            partitions.iter().filter(|(_, slot)| slot.in_flight == 0).filter_map(
                move |(partition, slot)| Some((topic, *partition, slot.committed.as_ref()?)),
            )
        })
    }
}

impl Group {
    fn tombstone(&self, topic: &str, partition: i32) -> GroupRecord {
        let key = OffsetKey { group: self.name.to_string(), topic: topic.to_owned(), partition };
        GroupRecord::Offset(key, None)
    }

    /// Returns tombstones for the group and all its offsets. They include in-flight commits, which
    /// precede the tombstones in the log.
    pub(super) fn tombstones(&self) -> Vec<GroupRecord> {
        let mut records = self.offset_tombstones();
        records.push(GroupRecord::Group(self.name.to_string(), None));
        records
    }

    /// Returns tombstones for all of the group's offsets, including in-flight commits.
    pub(super) fn offset_tombstones(&self) -> Vec<GroupRecord> {
        self.offsets.keys().map(|(topic, index)| self.tombstone(topic, index)).collect()
    }

    /// Returns tombstones for a deleted topic's offsets, including in-flight commits. Offsets of a
    /// newer topic with the same name are kept, so the order of the deletion and the new commit
    /// does not matter.
    pub(super) fn topic_tombstones(
        &self,
        cx: &Context,
        topic: &str,
        topic_id: Uuid,
    ) -> Vec<GroupRecord> {
        let mut tombstones = Vec::new();
        for (&index, slot) in self.offsets.topics.get(topic).into_iter().flatten() {
            let in_flight_id =
                if slot.in_flight > 0 { self.last_in_flight(cx, topic, index) } else { None };
            let committed_id = slot.committed.as_ref().map(|value| value.topic_id);
            if in_flight_id
                .or(committed_id)
                .is_none_or(|latest_id| topic_ids_match(latest_id, topic_id))
            {
                tombstones.push(self.tombstone(topic, index));
            }
        }
        tombstones
    }

    /// Returns the topic id of the last commit for a partition that is being appended.
    fn last_in_flight(&self, cx: &Context, topic: &str, partition: i32) -> Option<Uuid> {
        let records = cx.appends.values().rev().flat_map(|append| append.records.iter().rev());
        for record in records {
            if let GroupRecord::Offset(key, Some(value)) = record
                && *key.group == *self.name
                && key.topic == topic
                && key.partition == partition
            {
                return Some(value.topic_id);
            }
        }
        None
    }

    /// Appends offset records and responds when they are committed.
    pub(super) fn commit(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        request: &OffsetCommitRequest,
        committer: Committer<'_>,
    ) {
        let checked = match (&self.consumer, committer) {
            _ if self.share.is_some() => Err(ErrorCode::GroupIdNotFound),
            _ if let Some(streams) = &self.streams => {
                check_streams_commit(streams, request, committer).map(|()| None)
            }
            (Some(consumer), Committer::Client(requester)) => {
                check_consumer_commit(consumer, request, requester)
            }
            (None, Committer::Client(_)) => self.check_commit(cx, request).map(|()| None),
            (_, Committer::Transaction(_)) => self.check_txn_commit(cx, request),
        };
        // A member with an older epoch may commit only for some of its partitions.
        let stale_member = match checked {
            Ok(member) => member.cloned(),
            Err(error) => {
                cx.reply(ticket, GroupResponse::Committed(commit_response(request, error)));
                return;
            }
        };

        let mut response = commit_response(request, ErrorCode::None);
        let mut records = Vec::new();
        for (topic, topic_result) in request.topics.iter().zip(&mut response.topics) {
            for (partition, result) in topic.partitions.iter().zip(&mut topic_result.partitions) {
                let epoch = request.generation_id_or_member_epoch;
                if let Some(member) = &stale_member
                    && !held_in_epoch(member, topic.topic_id, partition.partition_index, epoch)
                {
                    result.error_code = committer.map_error(wrong_epoch(member)).code();
                    continue;
                }
                // This leader epoch marks an offset that a mirror copies.
                if partition.committed_leader_epoch == COPIED_EPOCH
                    && let Some(error) = self.offsets.skip_copy(cx, &topic.name, partition)
                {
                    result.error_code = error.code();
                    continue;
                }
                let metadata = partition.committed_metadata.as_deref().unwrap_or_default();
                // Kafka's limit applies to the length of a Java string, in UTF-16 units.
                if metadata.encode_utf16().count() > cx.config.offset_metadata_max {
                    result.error_code = ErrorCode::OffsetMetadataTooLarge.code();
                    continue;
                }

                let record = self.offset_record(cx, request.retention_time_ms, topic, partition);
                if let GroupRecord::Offset(key, _) = &record {
                    self.offsets.begin(key);
                }
                records.push(record);
            }
        }

        match committer {
            _ if records.is_empty() => cx.reply(ticket, GroupResponse::Committed(response)),
            Committer::Client(_) => cx.append(records, Continuation::Commit { ticket, response }),
            Committer::Transaction(producer) => {
                let (producer_id, _) = producer;
                let continuation =
                    Continuation::CommitInTransaction { ticket, response, producer_id };
                cx.append_as(Some(producer), records, continuation);
            }
        }
    }

    /// Validates a transactional commit. It must come from a member of the current generation or
    /// name no member at all, and is allowed during a rebalance. A consumer group's member is
    /// returned if the request's epoch is stale. Source: KIP-447.
    fn check_txn_commit(
        &mut self,
        cx: &mut Context,
        request: &OffsetCommitRequest,
    ) -> Result<Option<&ConsumerMember>, ErrorCode> {
        let epoch = request.generation_id_or_member_epoch;
        let instance = request.group_instance_id.as_deref();
        if epoch < 0 && request.member_id.is_empty() && instance.is_none() {
            return Ok(None);
        }

        if self.consumer.is_none() {
            // In a classic group, a valid commit also renews the member's session.
            let number = self.check_member(&request.member_id, instance)?;
            if epoch != self.generation {
                return Err(ErrorCode::IllegalGeneration);
            }
            self.renew_session(cx, number);
        }

        let Some(consumer) = &self.consumer else { return Ok(None) };
        let member = consumer.members.get(request.member_id.as_str());
        let member = member.ok_or(ErrorCode::UnknownMemberId)?;
        match epoch.cmp(&member.epoch) {
            Ordering::Equal => Ok(None),
            Ordering::Less => Ok(Some(member)),
            Ordering::Greater => Err(ErrorCode::IllegalGeneration),
        }
    }

    /// Validates a client's commit to a classic group, and renews the member's session.
    fn check_commit(
        &mut self,
        cx: &mut Context,
        request: &OffsetCommitRequest,
    ) -> Result<(), ErrorCode> {
        let generation = request.generation_id_or_member_epoch;
        let instance = request.group_instance_id.as_deref();
        if generation < 0 && self.state() == GroupState::Empty {
            // The commit is from an administrator or a consumer with manually assigned partitions.
            return Ok(());
        }
        if generation < 0 && request.member_id.is_empty() && instance.is_none() {
            return Err(ErrorCode::UnknownMemberId);
        }

        let number = self.check_member(&request.member_id, instance)?;
        if generation != self.generation {
            return Err(ErrorCode::IllegalGeneration);
        }

        match self.state() {
            GroupState::Empty => Err(ErrorCode::UnknownMemberId),
            GroupState::CompletingRebalance => Err(ErrorCode::RebalanceInProgress),
            // During the join phase, members of the old generation may still commit their progress.
            GroupState::PreparingRebalance | GroupState::Stable => {
                self.renew_session(cx, number);
                Ok(())
            }
        }
    }

    /// Builds the record of one commit. A negative `retention_time_ms` selects the broker's
    /// setting.
    fn offset_record(
        &self,
        cx: &Context,
        retention_time_ms: i64,
        topic: &OffsetCommitRequestTopic,
        partition: &OffsetCommitRequestPartition,
    ) -> GroupRecord {
        let now = cx.now.wall.0;
        let expire_timestamp =
            if retention_time_ms < 0 { NEVER } else { now.saturating_add(retention_time_ms) };

        let key = OffsetKey {
            group: self.name.to_string(),
            topic: topic.name.clone(),
            partition: partition.partition_index,
        };

        let topic_id =
            if topic.topic_id.is_zero() { id_of(&cx.image, &topic.name) } else { topic.topic_id };
        let value = OffsetValue {
            offset: partition.committed_offset,
            leader_epoch: partition.committed_leader_epoch,
            metadata: partition.committed_metadata.clone().unwrap_or_default(),
            commit_timestamp: Losses::of(&cx.image, &key.topic, key.partition).stamp(now),
            expire_timestamp,
            topic_id,
        };
        GroupRecord::Offset(key, Some(value))
    }

    /// Handles OffsetDelete, and responds when the tombstones are committed.
    pub(super) fn delete_offsets(
        &mut self,
        cx: &mut Context,
        ticket: Ticket,
        request: &OffsetDeleteRequest,
    ) {
        let is_consumer = self.consumer.is_some()
            || self.protocol_type.as_deref() == Some(subscription::CONSUMER);
        // With any other protocol type, the topics that the members use are unknown.
        if self.state() != GroupState::Empty && !is_consumer {
            cx.reply(ticket, refuse_offset_delete(ErrorCode::NonEmptyGroup));
            return;
        }

        let mut response = OffsetDeleteResponse::default();
        let mut records = Vec::new();
        for topic in &request.topics {
            let error = if self.subscribes_to(&topic.name) {
                ErrorCode::GroupSubscribedToTopic
            } else {
                ErrorCode::None
            };

            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for partition in &topic.partitions {
                let index = partition.partition_index;
                let exists = self.offsets.get(&topic.name, index).is_some();
                if error == ErrorCode::None && exists {
                    records.push(self.tombstone(&topic.name, index));
                }
                partitions.push(OffsetDeleteResponsePartition {
                    partition_index: index,
                    error_code: error.code(),
                });
            }
            let name = topic.name.clone();
            response.topics.push(OffsetDeleteResponseTopic { name, partitions });
        }

        if records.is_empty() {
            cx.reply(ticket, GroupResponse::DeletedOffsets(response));
        } else {
            cx.append(records, Continuation::DeleteOffsets { ticket, response });
        }
    }

    /// Whether any member subscribes to a topic. A subscription that cannot be parsed is assumed to
    /// include it.
    fn subscribes_to(&self, topic: &str) -> bool {
        if let Some(consumer) = &self.consumer {
            return consumer.subscribes_to(topic);
        }
        if let Some(streams) = &self.streams {
            return streams.subscribes_to(topic);
        }

        let has_topic = |topics: &BTreeSet<String>| topics.contains(topic);
        self.state() != GroupState::Empty && self.subscribed.as_ref().is_none_or(has_topic)
    }

    /// Returns tombstones for the expired offsets, skipping partitions with a commit in flight.
    pub(super) fn expired(&self, cx: &Context) -> Vec<GroupRecord> {
        let is_expired = |topic: &str, value: &OffsetValue| {
            let Some(start) = self.retention_start(topic, value) else { return false };
            let expires_at = if value.expire_timestamp == NEVER {
                start.saturating_add(cx.config.offsets_retention_ms)
            } else {
                value.expire_timestamp
            };
            cx.now.wall.0 >= expires_at
        };

        self.offsets
            .settled()
            .filter(|(topic, _, value)| is_expired(topic, value))
            .map(|(topic, partition, _)| self.tombstone(topic, partition))
            .collect()
    }

    /// Returns when an offset's retention period starts, or `None` while the offset is in use.
    ///
    /// - In an empty group, it starts at the commit or when the last member left, whichever is later.
    /// - In a group with members, it starts at the commit, but only for topics that no member
    ///   subscribes to. A classic group's subscriptions are unknown while it rebalances.
    fn retention_start(&self, topic: &str, value: &OffsetValue) -> Option<i64> {
        if self.has_no_members() {
            return Some(value.commit_timestamp.max(self.emptied_at()));
        }

        let is_rebalancing = self.is_classic() && self.state() != GroupState::Stable;
        if is_rebalancing || self.subscribes_to(topic) {
            return None;
        }
        Some(value.commit_timestamp)
    }

    /// Returns when the last member of an empty group left, in ms since the Unix epoch. The result
    /// is earlier if the group never had members, or if its records lack that time.
    fn emptied_at(&self) -> i64 {
        if let Some(consumer) = &self.consumer {
            consumer.target_at
        } else if let Some(streams) = &self.streams {
            streams.stored.target_at()
        } else if self.protocol_type.is_some() {
            self.state_since.0
        } else {
            0
        }
    }
}

/// The sender of an offset commit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Committer<'a> {
    /// A consumer or administrator that sends OffsetCommit.
    Client(&'a Requester),
    /// A transactional producer, identified by its id and epoch.
    Transaction((i64, i16)),
}

impl Committer<'_> {
    /// Maps an error for the sender. Producers get ILLEGAL_GENERATION for every wrong epoch.
    const fn map_error(self, error: ErrorCode) -> ErrorCode {
        match (self, error) {
            (Self::Transaction(_), ErrorCode::StaleMemberEpoch) => ErrorCode::IllegalGeneration,
            (Self::Client(_) | Self::Transaction(_), error) => error,
        }
    }
}

/// Checks whether a commit may create a group that does not exist.
pub(super) fn check_unknown_group(
    request: &OffsetCommitRequest,
    requester: &Requester,
) -> Result<(), ErrorCode> {
    if request.generation_id_or_member_epoch < 0 {
        // The commit is from an administrator or a consumer with manually assigned partitions.
        Ok(())
    } else if requester.version >= MEMBER_EPOCHS_FROM {
        Err(ErrorCode::GroupIdNotFound)
    } else {
        Err(ErrorCode::IllegalGeneration)
    }
}

/// Validates a commit to a consumer group. If the request's epoch is stale, the member is returned,
/// and may commit only for partitions that it already owned in that epoch. Source: KIP-848,
/// KIP-1251.
fn check_consumer_commit<'a>(
    group: &'a ConsumerGroup,
    request: &OffsetCommitRequest,
    requester: &Requester,
) -> Result<Option<&'a ConsumerMember>, ErrorCode> {
    let epoch = request.generation_id_or_member_epoch;
    if epoch < 0 && group.members.is_empty() {
        // The commit is from an administrator or a consumer with manually assigned partitions.
        return Ok(None);
    }

    let member = group.members.get(request.member_id.as_str());
    let member = member.ok_or(ErrorCode::UnknownMemberId)?;
    if member.classic.is_none() && requester.version < MEMBER_EPOCHS_FROM {
        return Err(ErrorCode::UnsupportedVersion);
    }

    match epoch.cmp(&member.epoch) {
        Ordering::Equal => Ok(None),
        Ordering::Less => Ok(Some(member)),
        Ordering::Greater => Err(wrong_epoch(member)),
    }
}

/// Validates a commit to a streams group.
fn check_streams_commit(
    group: &StreamsGroup,
    request: &OffsetCommitRequest,
    committer: Committer<'_>,
) -> Result<(), ErrorCode> {
    let members = &group.stored.members;
    let id = request.member_id.as_str();
    let has_epoch = request.generation_id_or_member_epoch >= 0;

    match committer {
        // The commit is from an administrator or a consumer with manually assigned partitions.
        _ if !has_epoch && members.is_empty() => Ok(()),
        // A producer may commit without naming a member.
        Committer::Transaction(_)
            if !has_epoch && id.is_empty() && request.group_instance_id.is_none() =>
        {
            Ok(())
        }
        Committer::Client(requester)
            if requester.version < MEMBER_EPOCHS_FROM && members.contains_key(id) =>
        {
            Err(ErrorCode::UnsupportedVersion)
        }
        Committer::Client(_) | Committer::Transaction(_) => {
            group.check_commit(request).map_err(|error| committer.map_error(error))
        }
    }
}

/// Whether a member owns a partition and already owned it in `epoch`.
fn held_in_epoch(member: &ConsumerMember, topic: Uuid, partition: i32, epoch: i32) -> bool {
    member.held_since(topic, partition).is_some_and(|since| since <= epoch)
}

/// Returns the error for a wrong member epoch, which depends on the member's protocol.
fn wrong_epoch(member: &ConsumerMember) -> ErrorCode {
    if member.classic.is_some() {
        ErrorCode::IllegalGeneration
    } else {
        ErrorCode::StaleMemberEpoch
    }
}

impl Group {
    /// Validates an OffsetFetch request. A request that names a member of a consumer or streams
    /// group must have that member's current epoch.
    pub(super) fn check_fetch(&self, request: &OffsetFetchRequestGroup) -> Result<(), ErrorCode> {
        if self.consumer.is_none() && self.streams.is_none() {
            return Ok(());
        }
        let Some(id) = &request.member_id else {
            // An administrator sends neither a member id nor an epoch.
            return if request.member_epoch < 0 { Ok(()) } else { Err(ErrorCode::UnknownMemberId) };
        };

        if let Some(current) =
            self.streams.as_ref().and_then(|streams| streams.stored.currents.get(id.as_str()))
        {
            let is_current = current.member_epoch == request.member_epoch;
            return if is_current { Ok(()) } else { Err(ErrorCode::StaleMemberEpoch) };
        }

        let member = self.consumer.as_ref().and_then(|consumer| consumer.members.get(id.as_str()));
        let member = member.ok_or(ErrorCode::UnknownMemberId)?;
        if member.epoch == request.member_epoch { Ok(()) } else { Err(wrong_epoch(member)) }
    }
}

/// Builds an OffsetFetch result with a group-level error.
pub(super) fn refuse_fetch(
    request: &OffsetFetchRequestGroup,
    error: ErrorCode,
) -> OffsetFetchResponseGroup {
    let group_id = request.group_id.clone();
    OffsetFetchResponseGroup { group_id, topics: Vec::new(), error_code: error.code() }
}

/// Whether an offset belongs to the requested topic and not to an earlier topic with the same name.
/// A zero id, from an old record or a request by name, matches any topic.
fn topic_ids_match(committed: Uuid, requested: Uuid) -> bool {
    committed == requested || committed.is_zero() || requested.is_zero()
}

fn id_of(image: &Image, topic: &str) -> Uuid {
    image.topic(topic).map_or(Uuid::ZERO, |topic| topic.id)
}

/// Whether a commit belongs to the topic that has this name now. A restore or a recovery can lose a
/// topic without deleting its offsets.
pub(super) fn is_current(image: &Image, topic: &str, commit: &OffsetValue) -> bool {
    topic_ids_match(commit.topic_id, id_of(image, topic))
}

/// Returns where a group continues: at its commit, unless the log has since lost records below it.
pub(super) fn position(image: &Image, topic: &str, index: i32, commit: &OffsetValue) -> i64 {
    let limit = Losses::of(image, topic, index).limit(commit.commit_timestamp);
    limit.map_or(commit.offset, |end| end.min(commit.offset))
}

/// Returns a group's committed offsets, with -1 for partitions that have none. An unknown group has
/// no offsets.
///
/// `is_unstable` returns whether a partition has an offset in an open transaction and the client
/// requires stable offsets.
pub(super) fn fetch(
    image: &Image,
    offsets: Option<&Offsets>,
    request: &OffsetFetchRequestGroup,
    is_unstable: impl Fn(&str, i32) -> bool,
) -> OffsetFetchResponseGroup {
    let read = |topic: &str, id: Uuid, partition_index: i32| {
        if is_unstable(topic, partition_index) {
            return OffsetFetchResponsePartitions {
                partition_index,
                committed_offset: -1,
                committed_leader_epoch: -1,
                metadata: Some(String::new()),
                error_code: ErrorCode::UnstableOffsetCommit.code(),
            };
        }

        let value = offsets.and_then(|offsets| offsets.get(topic, partition_index));
        let value = value.filter(|value| {
            if id.is_zero() {
                is_current(image, topic, value)
            } else {
                topic_ids_match(value.topic_id, id)
            }
        });
        let offset = value.map_or(-1, |value| position(image, topic, partition_index, value));
        // The leader epoch belongs to the committed offset, and not to one that a loss has limited.
        let leader_epoch = match value {
            Some(value) if value.offset == offset && value.leader_epoch != COPIED_EPOCH => {
                value.leader_epoch
            }
            Some(_) | None => -1,
        };

        OffsetFetchResponsePartitions {
            partition_index,
            committed_offset: offset,
            committed_leader_epoch: leader_epoch,
            metadata: Some(value.map_or_default(|value| value.metadata.clone())),
            error_code: ErrorCode::None.code(),
        }
    };

    let topics = match &request.topics {
        Some(topics) => topics
            .iter()
            .map(|topic| OffsetFetchResponseTopics {
                name: topic.name.clone(),
                topic_id: topic.topic_id,
                partitions: topic
                    .partition_indexes
                    .iter()
                    .map(|index| read(&topic.name, topic.topic_id, *index))
                    .collect(),
            })
            .collect(),
        None => fetch_all(image, offsets, read),
    };
    OffsetFetchResponseGroup { group_id: request.group_id.clone(), topics, error_code: 0 }
}

/// Calls `read` for each partition that the group has an offset for, and groups the results by
/// topic.
fn fetch_all(
    image: &Image,
    offsets: Option<&Offsets>,
    read: impl Fn(&str, Uuid, i32) -> OffsetFetchResponsePartitions,
) -> Vec<OffsetFetchResponseTopics> {
    let mut topics: Vec<OffsetFetchResponseTopics> = Vec::new();
    let all = offsets.into_iter().flat_map(Offsets::keys);
    for (topic, index) in all {
        // A partition with only an in-flight commit is listed only if it must be reported as
        // unstable.
        let value = offsets.and_then(|offsets| offsets.get(topic, index));
        let value = value.filter(|value| is_current(image, topic, value));
        let partition = read(topic, Uuid::ZERO, index);
        if value.is_none() && partition.error_code == ErrorCode::None.code() {
            continue;
        }

        if topics.last().is_none_or(|last| last.name != **topic) {
            topics.push(OffsetFetchResponseTopics {
                name: topic.to_string(),
                topic_id: value.map_or(Uuid::ZERO, |value| value.topic_id),
                partitions: Vec::new(),
            });
        }
        if let Some(last) = topics.last_mut() {
            last.partitions.push(partition);
        }
    }
    topics
}
