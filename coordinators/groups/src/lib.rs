//! The group coordinator for one partition of `__consumer_offsets`, as a state machine without a
//! clock, files or sockets. It manages classic groups, consumer groups (KIP-848), share groups
//! (KIP-932), streams groups (KIP-1071) and committed offsets.
//!
//! ```text
//!            request                   Append ──▶ the caller's log ──┐
//!   caller ─────────▶ GroupCoordinator                               │
//!             Reply ◀─┘     ▲                                        │
//!                           └── on_committed / on_append_failed ◀────┘
//! ```
//!
//! - A response is sent immediately, when the join phase ends, or when the request's records are
//!   committed.
//! - Offsets and all groups except classic ones change only by replaying records (`queue.rs`), both
//!   while loading and at run time.
//! - A classic group rebalances in memory, ahead of the log, as in Kafka. The log has the last
//!   stable generation, and the members of a lost generation rejoin.
//! - Until [`GroupCoordinator::on_loaded`] is called, every request gets a retriable error.
//! - Appends commit in order, because they go to one log. A refused one may fail ahead of others.
//! - Offsets committed in a transaction take effect when its marker is in the log
//!   (`txn_offsets.rs`).
//!
//! The caller routes groups to partitions with [`partition_of`] and verifies that a producer may
//! commit in a transaction. This crate depends on the protocol messages, the metadata image and,
//! for snapshots, the batch format, but not on the broker.

#![forbid(unsafe_code)]

mod config;
mod consumer;
mod context;
mod continuation;
mod describe;
mod epochs;
mod event;
mod foreign;
mod group;
mod group_types;
mod join;
mod member;
mod member_list;
mod membership;
mod memory;
mod offsets;
mod queue;
mod rebalance;
mod record;
#[expect(clippy::struct_field_names, reason = "the field names are Kafka's")]
mod records;
mod report;
mod request;
mod share;
mod snapshot;
pub mod snapshot_file;
mod stored;
mod streams;
mod sync;
mod txn_offsets;

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use millrace_io::{Mono, Now};
use millrace_net::ErrorCode;
use millrace_net::messages::join_group::JoinGroupRequest;
use millrace_net::messages::offset_commit::OffsetCommitRequest;
use millrace_net::messages::offset_delete::OffsetDeleteRequest;
use millrace_net::messages::offset_fetch::OffsetFetchRequestGroup;
use millrace_replication::Image;
use millrace_wire::{Uuid, WireError};

pub use config::{
    Bounded, ConsumerConfig, GroupConfig, Migration, ShareConfig, StreamsConfig, Timing,
};
pub use consumer::assignor::Assignor;
pub use consumer::is_valid_pattern;
pub use consumer::pattern::{Pattern, RegexJob, RegexMatches, resolve};
pub use context::{AppendId, Output};
pub use event::{Cause, EventKind, GroupEvent, GroupType, MemberInfo, Trigger};
pub use member_list::{AssignedPart, ListedMember, MemberList};
pub use memory::Growth;
pub use offsets::COPIED_EPOCH;
pub use record::{ConsumerRecord, GroupRecord, GroupValue, MemberValue, OffsetKey, OffsetValue};
pub use report::GroupReport;
pub use request::{GroupRequest, GroupResponse, Requester, commit_response};
pub use share::ShareRequest;
pub use share::state::StateChange;
pub use snapshot::SnapshotWalk;
pub use streams::{StreamsRequest, StreamsStatus};

use context::{Context, InFlightAppend, Timer};
use continuation::{Continuation, append_error};
use foreign::ForeignGroups;
use group::{Group, GroupState};
use millrace_io::ticket::Ticket;
use offsets::{Committer, Offsets};
use queue::{FollowUp, Work};
use record::{OffsetKeyRef, decode_offset};
use request::{leave_response, refuse_join, refuse_offset_delete};
use txn_offsets::{EndedOffset, TxnOffsets};

/// Returns the partition of `__consumer_offsets` that coordinates a group.
///
/// As in Kafka, it is the absolute value of the group id's Java hash code, modulo the partition
/// count.
pub fn partition_of(group_id: &str, partitions: i32) -> i32 {
    let hash = group_id
        .encode_utf16()
        .fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    // Kafka's `abs` maps `i32::MIN`, which has no positive counterpart, to 0.
    hash.checked_abs().unwrap_or(0) % partitions.max(1)
}

/// The groups and offsets of one `__consumer_offsets` partition. The crate documentation describes
/// how to drive it.
#[derive(Debug)]
pub struct GroupCoordinator {
    groups: BTreeMap<Arc<str>, Group>,
    cx: Context,
    is_loaded: bool,
    is_expiry_paused: bool,
    /// The topics that were deleted while the partition was loading.
    deleted_while_loading: Vec<(String, Uuid)>,
    /// The delete requests that wait for an in-flight deletion of the same group to commit or fail.
    awaiting_deletion: Vec<(Ticket, GroupRequest)>,
    /// The groups of unsupported types.
    foreign: ForeignGroups,
    /// The offsets that were committed in open transactions.
    txn_offsets: TxnOffsets,
}

impl GroupCoordinator {
    /// Creates a coordinator that has not loaded its partition. `seed` determines all member ids.
    pub fn new(config: GroupConfig, seed: u64) -> Self {
        Self {
            groups: BTreeMap::new(),
            cx: Context::new(config, seed),
            is_loaded: false,
            is_expiry_paused: false,
            deleted_while_loading: Vec::new(),
            awaiting_deletion: Vec::new(),
            foreign: ForeignGroups::default(),
            txn_offsets: TxnOffsets::default(),
        }
    }

    /// Replaces the configuration. Running timers are not adjusted: for example, a member's session
    /// keeps its deadline until its next heartbeat.
    pub fn set_config(&mut self, config: GroupConfig) {
        self.cx.config = config;
    }

    /// Replaces the metadata image.
    pub fn set_image(&mut self, image: Arc<Image>) {
        self.cx.image = image;
    }

    /// Applies a record while loading. Records must be passed in log order, before
    /// [`Self::on_loaded`].
    pub fn replay(&mut self, record: &GroupRecord) {
        assert!(!self.is_loaded, "replay is for loading; what is appended replays itself");
        self.apply(record);
    }

    /// Like [`Self::replay`], but takes the encoded record. A record of an unsupported type is kept
    /// verbatim.
    pub fn replay_bytes(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), WireError> {
        assert!(!self.is_loaded, "replay is for loading; what is appended replays itself");

        // Nearly all records are offset commits, so they are applied without copying their keys.
        if let Some(key) = OffsetKeyRef::decode(key)? {
            let value = value.map(decode_offset).transpose()?;
            self.supersede(key);
            match (self.groups.get_mut(key.group), value) {
                (Some(group), Some(value)) => group.offsets.load(&key, value),
                (None, Some(value)) => self.group_mut(key.group).offsets.load(&key, value),
                (_, None) => self.replay_offset(&key.to_owned(), None),
            }
        } else if let Some(record) = GroupRecord::decode(key, value)? {
            self.apply(&record);
        } else {
            self.foreign.replay(key, value)?;
        }
        Ok(())
    }

    /// Like [`Self::replay`], but takes an encoded record that belongs to an open transaction.
    pub fn replay_transactional(
        &mut self,
        producer_id: i64,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        assert!(!self.is_loaded, "replay is for loading; what is appended replays itself");

        if let Some(GroupRecord::Offset(key, Some(value))) = GroupRecord::decode(key, value)? {
            // The offset counts as in flight, and so cannot expire, until the transaction ends.
            self.group_mut(&key.group).offsets.begin(&key);
            self.add_txn_offset(producer_id, &key, value);
        }
        Ok(())
    }

    /// Stores a transactional offset from the log. It counts as in flight until the transaction
    /// ends.
    fn add_txn_offset(&mut self, producer_id: i64, key: &OffsetKey, value: OffsetValue) {
        let has_replaced = self.txn_offsets.add(producer_id, key, value);
        if has_replaced {
            self.end_commits(key, 1);
        }
    }

    /// Marks `count` in-flight commits for a partition as finished, whether or not they took
    /// effect.
    fn end_commits(&mut self, key: &OffsetKey, count: usize) {
        if let Some(group) = self.groups.get_mut(key.group.as_str()) {
            for _ in 0..count {
                group.offsets.end(key);
            }
        }
    }

    /// Applies or discards a producer's transactional offsets once its marker is in the log. While
    /// loading, call it in log order.
    pub fn on_transaction_ended(&mut self, now: Now, producer_id: i64, is_committed: bool) {
        self.cx.now = now;
        for EndedOffset { key, value, superseded } in
            self.txn_offsets.end(producer_id, is_committed)
        {
            // This commit ends, and so do the older pending ones that it has superseded.
            self.end_commits(&key, 1 + superseded);
            if is_committed {
                self.group_mut(&key.group).offsets.replay(&key, Some(&value));
            } else {
                self.drop_if_vacant(&key.group);
            }
        }
    }

    /// Applies a record from the log to the in-memory state of its group.
    fn apply(&mut self, record: &GroupRecord) {
        match record {
            GroupRecord::Offset(key, value) => self.replay_offset(key, value.as_ref()),
            GroupRecord::Group(name, Some(value)) => {
                let group = self.group_mut(name);
                group.load(value);
                group.logged = encoded_value(record);
            }
            GroupRecord::Group(name, None) => {
                let Self { groups, cx, .. } = self;
                if let Some(group) = groups.get_mut(name.as_str()) {
                    group.logged = None;
                    group.cancel_timers(cx);
                    group.reset_classic(cx.now.wall);
                }
                self.drop_if_vacant(name);
            }
            GroupRecord::Consumer(name, record) => self.apply_consumer(name, record),
            GroupRecord::Share(name, record) => self.apply_share(name, record),
            GroupRecord::Streams(name, record) => self.apply_streams(name, record),
        }
    }

    fn apply_consumer(&mut self, name: &str, record: &ConsumerRecord) {
        if !record.is_tombstone() {
            self.group_mut(name).consumer.get_or_insert_default().replay(record);
            return;
        }

        // In a compacted log, a tombstone may belong to a group that was never loaded.
        let Self { groups, cx, .. } = self;
        let Some(group) = groups.get_mut(name) else { return };
        let Some(consumer) = group.consumer.as_deref_mut() else { return };
        consumer.replay(record);

        match record {
            ConsumerRecord::Member(id, _) => {
                group.member_timers.cancel(cx, &group.name, &Arc::from(id.as_str()));
            }
            // The tombstone of the epoch deletes the consumer group. Its offsets stay.
            ConsumerRecord::Epoch(_) => {
                for id in consumer.members.keys() {
                    group.member_timers.cancel(cx, &group.name, id);
                }
                group.consumer = None;
                group.state_since = cx.now.wall;
                self.drop_if_vacant(name);
            }
            ConsumerRecord::Topics(_)
            | ConsumerRecord::TargetEpoch(_)
            | ConsumerRecord::Target(..)
            | ConsumerRecord::Current(..)
            | ConsumerRecord::Regex(..) => {}
        }
    }

    /// Finishes loading and starts accepting requests. Members from the log get a full session
    /// timeout to reconnect.
    pub fn on_loaded(&mut self, now: Now) {
        self.cx.now = now;
        self.is_loaded = true;

        for group in self.groups.values_mut() {
            group.renew_all_sessions(&mut self.cx);
            // A downgraded group has unowned partitions, and the size limit may have been lowered.
            if group.is_loaded_unassigned || group.members.len() > self.cx.config.size_max {
                group.maybe_prepare_rebalance(&mut self.cx, Cause::Loaded.into());
            }
        }

        let names: Vec<Arc<str>> = self.groups.keys().cloned().collect();
        for name in names {
            self.begin_sessions(&name);
        }
        self.set_expiry_timer();

        let deleted = std::mem::take(&mut self.deleted_while_loading);
        let deleted: Vec<_> = deleted.iter().map(|(name, id)| (name.as_str(), *id)).collect();
        self.on_topics_deleted(now, &deleted);
    }

    /// True once [`Self::on_loaded`] was called.
    pub const fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Returns the number of groups, excluding those of unsupported types.
    #[cfg(test)]
    pub(crate) fn group_count(&self) -> usize {
        self.groups.len()
    }

    /// Returns the ids of groups of unsupported types, whose records are preserved.
    pub fn foreign_groups(&self) -> impl Iterator<Item = &Arc<str>> {
        self.foreign.names()
    }

    /// Returns and clears the pending outputs, in order.
    pub fn take_outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.cx.outputs)
    }

    /// Returns when [`Self::on_timer`] must be called next.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.cx.timers.next()
    }

    /// Handles a request. Exactly one [`Output::Reply`] follows, now or later.
    pub fn on_request(&mut self, now: Now, ticket: Ticket, request: GroupRequest) {
        self.cx.now = now;

        if let Err(error) = self.check(&request) {
            self.cx.reply(ticket, request.refuse(error));
            return;
        }
        if let Some(response) = self.foreign.refuse(&request) {
            self.cx.reply(ticket, response);
            return;
        }

        self.dispatch(ticket, request);
    }

    /// Runs a valid request, or queues it after the work that it must not overtake.
    fn dispatch(&mut self, ticket: Ticket, request: GroupRequest) {
        let deletes =
            matches!(request, GroupRequest::Delete { .. } | GroupRequest::DeleteOffsets(_));

        if deletes && request.group_id().is_some_and(|name| self.deleting(name).next().is_some()) {
            // It is too early to report the group as gone: fetches still see it, and a crash
            // restores it.
            self.awaiting_deletion.push((ticket, request));
        } else if request.is_ordered() {
            self.run_or_queue_request(ticket, request);
        } else {
            self.run_request(ticket, request);
        }
    }

    /// Retries the requests that waited for a group deletion, after it has committed or failed.
    fn retry_after_deletion(&mut self) {
        for (ticket, request) in std::mem::take(&mut self.awaiting_deletion) {
            self.dispatch(ticket, request);
        }
    }

    /// Returns the offsets of deleted groups with this id whose tombstones are still in flight.
    fn deleting(&self, group_id: &str) -> impl Iterator<Item = &Offsets> {
        self.cx.appends.values().filter_map(move |append| {
            let Continuation::DeleteGroup { group, .. } = &append.continuation else { return None };
            (*group.name == *group_id).then_some(&group.offsets)
        })
    }

    /// Executes a request that does not have to wait in the group's queue any longer.
    fn run_request(&mut self, ticket: Ticket, request: GroupRequest) {
        let group = request.group_id().and_then(|name| self.groups.get(name));
        let non_classic = group.filter(|group| !group.is_classic());
        let is_consumer = non_classic.is_some_and(|group| group.consumer.is_some());
        let is_share = non_classic.is_some_and(|group| group.share.is_some());
        let non_classic_name = non_classic.map(|group| Arc::clone(&group.name));

        match (request, non_classic_name) {
            (request @ GroupRequest::Join(..), Some(name)) => {
                self.join_other_type(&name, ticket, request);
            }
            (GroupRequest::Join(request, requester), None) => {
                self.join(ticket, &request, &requester);
            }
            (
                request @ (GroupRequest::Sync(_)
                | GroupRequest::Heartbeat(_)
                | GroupRequest::Leave(_)),
                name,
            ) => match name {
                Some(name) if is_consumer => {
                    self.serve_member_of_consumer_group(&name, ticket, &request);
                }
                Some(_) | None => self.serve_classic_member(ticket, request),
            },
            (GroupRequest::Describe { group_id, version }, _) => {
                self.describe_classic(ticket, &group_id, version);
            }
            (GroupRequest::List { states, types }, _) => self.list_groups(ticket, &states, &types),
            (GroupRequest::Delete { .. }, Some(name)) if is_share => {
                self.delete_share(&name, ticket);
            }
            (GroupRequest::Delete { .. }, Some(name)) => {
                self.delete_non_classic(&name, Some(ticket));
            }
            (GroupRequest::Delete { group_id }, None) => self.delete(ticket, &group_id),
            (GroupRequest::Commit(request, requester), _) => {
                let if_missing = offsets::check_unknown_group(&request, &requester);
                self.commit(ticket, &request, if_missing, Committer::Client(&requester));
            }
            (GroupRequest::CommitInTransaction { producer, request }, _) => {
                let has_generation = request.generation_id_or_member_epoch >= 0;
                let if_missing =
                    if has_generation { Err(ErrorCode::IllegalGeneration) } else { Ok(()) };
                self.commit(ticket, &request, if_missing, Committer::Transaction(producer));
            }
            (GroupRequest::Fetch(request), _) => {
                let needs_stable = false;
                self.fetch_offsets(ticket, &request, needs_stable);
            }
            (GroupRequest::FetchStable(request), _) => {
                let needs_stable = true;
                self.fetch_offsets(ticket, &request, needs_stable);
            }
            (GroupRequest::DeleteOffsets(request), _) => self.delete_offsets(ticket, &request),
            (GroupRequest::ConsumerHeartbeat(request, requester), _) => {
                self.consumer_heartbeat(ticket, &request, &requester);
            }
            (GroupRequest::Share(request), _) => self.run_share(ticket, *request),
            (GroupRequest::Streams(request), _) => self.run_streams(ticket, &request),
            (GroupRequest::ConsumerDescribe { group_id }, _) => {
                let reply = self.describe_consumer(&group_id);
                self.cx.reply(ticket, reply);
            }
        }
    }

    fn describe_classic(&mut self, ticket: Ticket, group_id: &str, version: i16) {
        let described = match self.groups.get(group_id) {
            Some(group) if group.is_classic() => group.describe(),
            Some(_) | None => {
                let message = self.not_found(group_id, "classic").message;
                describe::describe_unknown(group_id, version, message)
            }
        };
        self.cx.reply(ticket, GroupResponse::Described(described));
    }

    fn list_groups(&mut self, ticket: Ticket, states: &[String], types: &[String]) {
        let listed = self
            .groups
            .values()
            .filter(|group| !self.foreign.contains(&group.name) && !group.has_no_state())
            .filter_map(|group| group.summary().list_entry(&group.name, states, types))
            .chain(self.foreign.list(states, types))
            .collect();
        self.cx.reply(ticket, GroupResponse::Listed(Ok(listed)));
    }

    /// Serves OffsetFetch. With `needs_stable`, an offset in an open transaction is an error.
    fn fetch_offsets(
        &mut self,
        ticket: Ticket,
        request: &OffsetFetchRequestGroup,
        needs_stable: bool,
    ) {
        let name = &request.group_id;
        let group = self.groups.get(name.as_str());
        let response = match group.map_or(Ok(()), |group| group.check_fetch(request)) {
            Ok(()) => {
                let is_unstable = |topic: &str, partition| {
                    needs_stable && self.txn_offsets.has(name, topic, partition)
                };
                let offsets = self.committed_offsets(name);
                offsets::fetch(&self.cx.image, offsets.as_deref(), request, is_unstable)
            }
            Err(error) => offsets::refuse_fetch(request, error),
        };
        self.cx.reply(ticket, GroupResponse::Fetched(response));
    }

    /// Handles SyncGroup, Heartbeat and LeaveGroup for a classic or unknown group.
    fn serve_classic_member(&mut self, ticket: Ticket, request: GroupRequest) {
        let Some(group) = request.group_id().and_then(|name| self.groups.get_mut(name)) else {
            let reply = if let GroupRequest::Leave(request) = &request {
                GroupResponse::Left(leave_response(request, ErrorCode::UnknownMemberId))
            } else {
                request.refuse(ErrorCode::UnknownMemberId)
            };
            self.cx.reply(ticket, reply);
            return;
        };

        match request {
            GroupRequest::Sync(request) => group.sync(&mut self.cx, ticket, &request),
            GroupRequest::Heartbeat(request) => {
                let response = group.heartbeat(&mut self.cx, &request);
                self.cx.reply(ticket, GroupResponse::Heartbeat(response));
            }
            GroupRequest::Leave(request) => {
                let response = group.leave(&mut self.cx, &request);
                self.cx.reply(ticket, GroupResponse::Left(response));
            }
            GroupRequest::Join(..)
            | GroupRequest::Describe { .. }
            | GroupRequest::List { .. }
            | GroupRequest::Delete { .. }
            | GroupRequest::Commit(..)
            | GroupRequest::CommitInTransaction { .. }
            | GroupRequest::Fetch(_)
            | GroupRequest::FetchStable(_)
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::Share(_)
            | GroupRequest::Streams(_)
            | GroupRequest::ConsumerHeartbeat(..)
            | GroupRequest::ConsumerDescribe { .. } => {
                debug_assert!(false, "not a request of a classic member");
            }
        }
    }

    /// Handles an offset commit. `if_missing` is `Ok` if the commit may create the group, and
    /// otherwise holds the error for a missing group.
    fn commit(
        &mut self,
        ticket: Ticket,
        request: &OffsetCommitRequest,
        if_missing: Result<(), ErrorCode>,
        committer: Committer<'_>,
    ) {
        if !self.groups.contains_key(request.group_id.as_str())
            && let Err(error) = if_missing
        {
            let response = commit_response(request, error);
            self.cx.reply(ticket, GroupResponse::Committed(response));
            return;
        }

        let name = self.ensure_group(&request.group_id);
        let Some(group) = self.groups.get_mut(&name) else {
            debug_assert!(false, "{name} was just created");
            return;
        };
        group.commit(&mut self.cx, ticket, request, committer);
        // A rejected commit must not leave an empty group in the map.
        self.drop_if_vacant(&name);
    }

    fn delete_offsets(&mut self, ticket: Ticket, request: &OffsetDeleteRequest) {
        // A share group has no committed offsets, so it is reported as missing.
        match self.groups.get_mut(request.group_id.as_str()).filter(|group| group.share.is_none()) {
            Some(group) => group.delete_offsets(&mut self.cx, ticket, request),
            None => self.cx.reply(ticket, refuse_offset_delete(ErrorCode::GroupIdNotFound)),
        }
    }

    /// Performs the checks that do not depend on the group's state.
    fn check(&self, request: &GroupRequest) -> Result<(), ErrorCode> {
        let needs_name = match request {
            GroupRequest::Join(..)
            | GroupRequest::Sync(_)
            | GroupRequest::Heartbeat(_)
            | GroupRequest::Leave(_)
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::CommitInTransaction { .. } => true,
            // Consumers without a group commit under the empty group id.
            GroupRequest::Commit(..)
            | GroupRequest::Fetch(_)
            | GroupRequest::FetchStable(_)
            | GroupRequest::Describe { .. }
            | GroupRequest::Delete { .. }
            | GroupRequest::List { .. }
            // These requests have their own error messages for an empty id.
            | GroupRequest::Share(_)
            | GroupRequest::Streams(_)
            | GroupRequest::ConsumerHeartbeat(..)
            | GroupRequest::ConsumerDescribe { .. } => false,
        };

        if needs_name && request.group_id().is_some_and(str::is_empty) {
            return Err(ErrorCode::InvalidGroupId);
        }
        if !self.is_loaded {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }

        let config = &self.cx.config;
        let allowed = config.session_timeout_ms_min..=config.session_timeout_ms_max;
        if let GroupRequest::Join(request, _) = request
            && !allowed.contains(&request.session_timeout_ms)
        {
            return Err(ErrorCode::InvalidSessionTimeout);
        }
        Ok(())
    }

    /// Handles a join of a classic group. Only a new member may create the group.
    fn join(&mut self, ticket: Ticket, request: &JoinGroupRequest, requester: &Requester) {
        let exists = self.groups.contains_key(request.group_id.as_str());
        if !exists && !request.member_id.is_empty() {
            let response = refuse_join(&request.member_id, ErrorCode::UnknownMemberId);
            self.cx.reply(ticket, GroupResponse::Joined(response));
            return;
        }

        let name = self.ensure_group(&request.group_id);
        if let Some(group) = self.groups.get_mut(&name) {
            group.join(&mut self.cx, ticket, request, requester);
        }
        // A rejected join must not leave an empty group in the map.
        self.drop_if_vacant(&name);
    }

    /// Handles DeleteGroups for a classic or unknown group.
    fn delete(&mut self, ticket: Ticket, group_id: &str) {
        let state =
            self.groups.get(group_id).filter(|group| !group.has_no_state()).map(Group::state);
        match state {
            None => {
                let response = GroupResponse::Deleted(ErrorCode::GroupIdNotFound);
                self.cx.reply(ticket, response);
            }
            Some(GroupState::Empty) => self.delete_empty(group_id, Some(ticket)),
            Some(
                GroupState::PreparingRebalance
                | GroupState::CompletingRebalance
                | GroupState::Stable,
            ) => {
                self.cx.reply(ticket, GroupResponse::Deleted(ErrorCode::NonEmptyGroup));
            }
        }
    }

    /// Returns a group's committed offsets. A group that is being deleted keeps them until its
    /// tombstones are committed, including commits that were in flight when the deletion began.
    fn committed_offsets(&self, group_id: &str) -> Option<Cow<'_, Offsets>> {
        let current = self.groups.get(group_id).map(|group| &group.offsets);
        match (current, self.deleting(group_id).next()) {
            (current, None) => current.map(Cow::Borrowed),
            (None, Some(deleting)) => Some(Cow::Borrowed(deleting)),
            (Some(current), Some(deleting)) => {
                let mut both = current.clone();
                both.take_missing(deleting.clone());
                Some(Cow::Owned(both))
            }
        }
    }

    /// Removes an empty classic group from memory and appends its tombstones. `ticket` is `None` if
    /// the group has expired.
    fn delete_empty(&mut self, group_id: &str, ticket: Option<Ticket>) {
        let Some(mut group) = self.groups.remove(group_id) else {
            debug_assert!(false, "{group_id} does not exist");
            return;
        };

        group.pending.clear();
        if !group.queue.is_idle() {
            // The requests that are queued after the deletion still need their responses.
            self.group_mut(group_id).queue = std::mem::take(&mut group.queue);
        }

        let records = group.tombstones();
        self.cx.append(records, Continuation::DeleteGroup { ticket, group: Box::new(group) });
    }

    /// Deletes all groups' offsets for deleted topics.
    ///
    /// While the partition is loading, the deletion is deferred. Not all offsets are known yet, and
    /// the loader would take the position of an append as its own read position and skip the
    /// records in between.
    pub fn on_topics_deleted(&mut self, now: Now, topics: &[(&str, Uuid)]) {
        if !self.is_loaded {
            let topics = topics.iter().map(|(name, id)| ((*name).to_owned(), *id));
            self.deleted_while_loading.extend(topics);
            return;
        }

        self.cx.now = now;
        if !topics.is_empty() {
            self.forget_deleted_share_topics();
        }

        for group in self.groups.values() {
            let tombstones =
                |&(topic, id): &(&str, Uuid)| group.topic_tombstones(&self.cx, topic, id);
            let records: Vec<_> = topics.iter().flat_map(tombstones).collect();
            if !records.is_empty() {
                self.cx.append(records, Continuation::Nothing);
            }
        }
    }

    /// Reports that an append is committed, and returns its record count. Results must be reported
    /// in append order. An append that is not in flight is ignored.
    pub fn on_committed(&mut self, now: Now, id: AppendId) -> usize {
        self.cx.now = now;
        let Some(InFlightAppend { records, continuation }) = self.cx.appends.remove(&id) else {
            return 0;
        };

        self.apply_committed(&records, &continuation);

        match continuation {
            Continuation::Nothing => {}
            Continuation::Commit { ticket, response }
            | Continuation::CommitInTransaction { ticket, response, .. } => {
                self.cx.reply(ticket, GroupResponse::Committed(response));
            }
            Continuation::DeleteOffsets { ticket, response } => {
                self.cx.reply(ticket, GroupResponse::DeletedOffsets(response));
            }
            Continuation::DeleteGroup { ticket, group: _ } => {
                if let Some(ticket) = ticket {
                    self.cx.reply(ticket, GroupResponse::Deleted(ErrorCode::None));
                }
                self.retry_after_deletion();
            }
            Continuation::Sync { group, assignments } => {
                if let Some(group) = self.groups.get_mut(&group) {
                    group.on_assigned(&mut self.cx, id, assignments);
                }
            }
            Continuation::StaticJoin { ticket, response } => {
                self.cx.reply(ticket, GroupResponse::Joined(response));
            }
            Continuation::Change { group, outcome } => {
                self.on_change_committed(&group, &records, *outcome);
            }
        }

        records.len()
    }

    /// Applies the offsets and classic group records of a committed append.
    fn apply_committed(&mut self, records: &[GroupRecord], continuation: &Continuation) {
        for record in records {
            match record {
                GroupRecord::Offset(key, Some(value))
                    if let Continuation::CommitInTransaction { producer_id, .. } = continuation =>
                {
                    self.add_txn_offset(*producer_id, key, value.clone());
                }
                GroupRecord::Offset(key, value) => {
                    self.end_commit(key, value.as_ref());
                    self.replay_offset(key, value.as_ref());
                    if matches!(continuation, Continuation::DeleteOffsets { .. }) {
                        self.delete_from_deleting(key);
                    }
                }
                // The in-memory group is already at or beyond the state in this record.
                GroupRecord::Group(name, _) => {
                    if let Some(group) = self.groups.get_mut(name.as_str()) {
                        group.logged = encoded_value(record);
                    }
                }
                // `on_change_committed` replays these.
                GroupRecord::Consumer(..) | GroupRecord::Share(..) | GroupRecord::Streams(..) => {}
            }
        }
    }

    /// Deletes an offset of a group whose own deletion began later, and which fetches still see.
    fn delete_from_deleting(&mut self, key: &OffsetKey) {
        for append in self.cx.appends.values_mut() {
            if let Continuation::DeleteGroup { group, .. } = &mut append.continuation
                && *group.name == *key.group
            {
                group.offsets.replay(key, None);
            }
        }
    }

    /// Reports that an append has failed and its records will never be in the log.
    ///
    /// `error` is the log's error, as a Produce request would get it.
    pub fn on_append_failed(&mut self, now: Now, id: AppendId, error: ErrorCode) {
        self.cx.now = now;
        let error = append_error(error);
        self.cx.appends_failed += 1;
        let Some(InFlightAppend { records, continuation }) = self.cx.appends.remove(&id) else {
            return;
        };

        for record in records.iter() {
            if let GroupRecord::Offset(key, Some(_)) = record {
                self.end_failed_commit(id, key);
            }
        }

        match continuation {
            Continuation::Nothing => {}
            Continuation::Commit { ticket, mut response }
            | Continuation::CommitInTransaction { ticket, mut response, .. } => {
                let topics = response.topics.iter_mut();
                for partition in topics.flat_map(|topic| &mut topic.partitions) {
                    if partition.error_code == ErrorCode::None.code() {
                        partition.error_code = error.code();
                    }
                }
                self.cx.reply(ticket, GroupResponse::Committed(response));
            }
            Continuation::DeleteOffsets { ticket, mut response } => {
                response.topics.clear();
                response.error_code = error.code();
                self.cx.reply(ticket, GroupResponse::DeletedOffsets(response));
            }
            Continuation::DeleteGroup { ticket, group } => {
                self.restore_group(*group);
                if let Some(ticket) = ticket {
                    self.cx.reply(ticket, GroupResponse::Deleted(error));
                }
                self.retry_after_deletion();
            }
            Continuation::Sync { group, .. } => {
                if let Some(group) = self.groups.get_mut(&group) {
                    group.on_assign_failed(&mut self.cx, id, error);
                }
            }
            Continuation::Change { group, outcome } => {
                self.on_change_failed(&group, *outcome, error);
            }
            // The new member id exists only in memory, where the member finds it when it rejoins.
            Continuation::StaticJoin { ticket, response } => {
                let response = refuse_join(&response.member_id, error);
                self.cx.reply(ticket, GroupResponse::Joined(response));
            }
        }
    }

    /// Marks a commit whose append has failed as no longer in flight.
    fn end_failed_commit(&mut self, id: AppendId, key: &OffsetKey) {
        // A deletion that began after the commit has taken the group out of the map. If that
        // deletion fails too, the group must not return with the commit still counted.
        for (_, append) in self.cx.appends.range_mut(id..) {
            if let Continuation::DeleteGroup { group, .. } = &mut append.continuation
                && *group.name == *key.group
            {
                group.offsets.end(key);
                return;
            }
        }

        self.end_commits(key, 1);
    }

    /// Restores a group whose deletion failed. If a group with the same id was created in the
    /// meantime and has members, it keeps its own membership. Otherwise it continues as the old
    /// group.
    fn restore_group(&mut self, mut group: Group) {
        match self.groups.entry(Arc::clone(&group.name)) {
            Entry::Vacant(entry) => {
                entry.insert(group);
            }
            Entry::Occupied(mut entry) => {
                let current = entry.get_mut();
                if current.is_blank() {
                    // The old group returns to the map, but takes over the newer group's queue.
                    std::mem::swap(current, &mut group);
                    std::mem::swap(&mut current.queue, &mut group.queue);
                    // Offsets that were committed since the deletion began are newer and take
                    // precedence.
                    std::mem::swap(&mut current.offsets, &mut group.offsets);
                }
                current.offsets.take_missing(group.offsets);
                current.logged = current.logged.take().or(group.logged);
            }
        }
    }

    /// Keeps offsets and groups from expiring, while the wall clock may be wrong.
    pub const fn pause_expiry(&mut self, is_paused: bool) {
        self.is_expiry_paused = is_paused;
    }

    /// Processes the timers that have expired.
    pub fn on_timer(&mut self, now: Now) {
        self.cx.now = now;
        while let Some(timer) = self.cx.timers.pop_due(now.mono) {
            let name = match &timer {
                Timer::Join(name)
                | Timer::Sync(name)
                | Timer::InitialDelay(name)
                | Timer::Session(name, _)
                | Timer::Pending(name, _)
                | Timer::Member(name, ..) => Arc::clone(name),
                Timer::Expiry => {
                    if !self.is_expiry_paused {
                        self.expire();
                    }
                    self.set_expiry_timer();
                    continue;
                }
            };
            self.run_or_queue_timer(&name, timer);
        }
    }

    /// Removes expired offsets, and groups that have no members or offsets left.
    fn expire(&mut self) {
        let names: Vec<Arc<str>> = self.groups.keys().cloned().collect();
        for name in names {
            let Some(group) = self.groups.get(&name) else { continue };
            // Share groups never expire.
            if self.foreign.contains(&name) || group.share.is_some() {
                continue;
            }

            // A change in flight may subscribe to a topic, and the tombstones would follow it.
            if !group.queue.is_idle() {
                continue;
            }

            let tombstones = group.expired(&self.cx);
            let is_expired = group.has_no_members()
                && group.pending.is_empty()
                && tombstones.len() == group.offsets.len();

            if !tombstones.is_empty() {
                group.emit(&mut self.cx, EventKind::OffsetsExpired(tombstones.len()));
            }
            if is_expired && !group.is_classic() {
                self.delete_non_classic(&name, None);
            } else if is_expired {
                self.delete_empty(&name, None);
            } else if !tombstones.is_empty() {
                self.cx.append(tombstones, Continuation::Nothing);
            }
        }
    }

    fn set_expiry_timer(&mut self) {
        let at = self.cx.now.mono.plus_ms(self.cx.config.offsets_retention_check_ms.max(1));
        self.cx.timers.add(at, Timer::Expiry);
    }

    /// Resigns as coordinator. Waiting requests fail with NOT_COORDINATOR, so that clients find the
    /// new one.
    pub fn resign(&mut self, now: Now) {
        self.cx.now = now;
        for (ticket, request) in std::mem::take(&mut self.awaiting_deletion) {
            self.cx.reply(ticket, request.refuse(ErrorCode::NotCoordinator));
        }

        for group in self.groups.values_mut() {
            group.refuse_all_waiting(&mut self.cx, ErrorCode::NotCoordinator);

            // A share group stops waiting for the share coordinators.
            let task = group.share.as_mut().and_then(|share| share.task.take());
            if task.as_ref().is_some_and(|task| task.blocks) {
                group.queue.is_busy = false;
            }

            // Queued requests are wrapped as steps only so that `abandon` builds their responses.
            let waiting = std::mem::take(&mut group.queue.waiting).into_iter();
            let steps = waiting.filter_map(|work| match work {
                Work::Request(ticket, request) => Some(FollowUp::Retry(ticket, request)),
                Work::FollowUp(follow_up) => Some(follow_up),
                Work::Timer(_) => None,
            });
            for step in steps.chain(task.map(FollowUp::EndStateTask)) {
                if let Some((ticket, response)) = step.abandon(ErrorCode::NotCoordinator) {
                    self.cx.reply(ticket, response);
                }
            }
        }
    }

    /// Checks the invariants of every group. A violation is a bug and panics.
    pub fn check_invariants(&self) {
        for group in self.groups.values() {
            group.check_invariants();
        }
    }

    /// Marks the commit in a finished append as no longer in flight. Tombstones are not counted.
    fn end_commit(&mut self, key: &OffsetKey, value: Option<&OffsetValue>) {
        if value.is_some()
            && let Some(group) = self.groups.get_mut(key.group.as_str())
        {
            group.offsets.end(key);
        }
    }

    /// Discards a partition's pending transactional offsets after a non-transactional write.
    fn supersede(&mut self, key: OffsetKeyRef<'_>) {
        if self.txn_offsets.is_empty() {
            return;
        }

        let key = key.to_owned();
        let count = self.txn_offsets.supersede(&key);
        self.end_commits(&key, count);
    }

    /// Applies a non-transactional offset or tombstone, which supersedes those of open
    /// transactions.
    fn replay_offset(&mut self, key: &OffsetKey, value: Option<&OffsetValue>) {
        let count = self.txn_offsets.supersede(key);
        self.end_commits(key, count);

        if value.is_some() {
            self.group_mut(&key.group).offsets.replay(key, value);
        } else if let Some(group) = self.groups.get_mut(key.group.as_str()) {
            group.offsets.replay(key, None);
            self.drop_if_vacant(&key.group);
        }
    }

    /// Creates a group if it is missing, and returns its shared name.
    fn ensure_group(&mut self, group_id: &str) -> Arc<str> {
        Arc::clone(&self.group_mut(group_id).name)
    }

    /// Returns a group, which is created if it is missing.
    fn group_mut(&mut self, group_id: &str) -> &mut Group {
        let wall = self.cx.now.wall;
        let name: Arc<str> = match self.groups.get_key_value(group_id) {
            Some((name, _)) => Arc::clone(name),
            None => Arc::from(group_id),
        };
        self.groups.entry(Arc::clone(&name)).or_insert_with(|| Group::new(name, wall))
    }

    /// Removes a group if it has no state left.
    fn drop_if_vacant(&mut self, group_id: &str) {
        if self.groups.get(group_id).is_some_and(Group::is_vacant) {
            self.groups.remove(group_id);
        }
    }
}

/// Returns the encoded value of a classic group record.
fn encoded_value(record: &GroupRecord) -> Option<Box<[u8]>> {
    record.encode_value().map(Vec::into_boxed_slice)
}
