//! The group coordinators of a shard: one for each partition of `__consumer_offsets` it owns.
//!
//! This file is the coordinators' world: it hands asks to them, appends what they want appended,
//! and keeps their deadlines. What they decide is in `coordinator.rs`, how they are loaded from
//! their partitions' logs in `group_loading.rs`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use millrace_coordinator::{
    AppendId, GroupCoordinator, GroupRequest, Output, Resolved, SnapshotWalk, resolve,
};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Computed, Mono, Op, Token, Work};
use millrace_net::ErrorCode;
use millrace_wire::Uuid;

use super::group_loading::Load;
use super::group_snapshot::Snapshots;
use super::{Due, GROUPS_OWNER, Pending, Shard, Turn};
use crate::config::topic_config;
use crate::shard::cluster::Acks;
use crate::shard::message_batch::{MessageBatch, OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::offsets_topic::{self, OFFSETS_TOPIC};

/// A coordinator and what is kept for it.
#[derive(Debug)]
pub(super) struct Hosted {
    pub(super) coordinator: GroupCoordinator,
    deadline: Option<Mono>,
    /// The first offset that is not replayed yet.
    pub(super) next_offset: i64,
    /// Until it is loaded.
    pub(super) load: Option<Load>,
    /// Its log was made by this process and has not told so yet: it is loaded.
    pub(super) is_new: bool,
    pub(super) snapshots: Snapshots,
}

/// What a coordinator has taken in of its log, for whoever compares the two.
#[derive(Clone, Debug)]
pub struct GroupState {
    /// The folder of its partition.
    pub directory: PathBuf,
    /// Everything below this offset is taken in, and nothing else.
    pub next_offset: i64,
    /// Whether it was loaded from a snapshot.
    pub had_snapshot: bool,
    /// As a log without history would have it.
    pub records: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The coordinators of one shard.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    pub(super) hosted: BTreeMap<PartitionId, Hosted>,
    /// Whose snapshot is being taken.
    pub(super) snapshot_of: Option<PartitionId>,
}

impl Groups {
    /// All coordinators, by partition.
    pub(super) fn all(&self) -> impl Iterator<Item = &GroupCoordinator> {
        self.hosted.values().map(|hosted| &hosted.coordinator)
    }
}

impl Shard {
    /// How many coordinators are loaded.
    pub fn loaded_groups(&self) -> usize {
        self.groups.hosted.values().filter(|hosted| hosted.coordinator.is_loaded()).count()
    }

    /// What coordinators know that are loaded and have nothing on its way into their logs.
    pub fn group_states(&self) -> Vec<GroupState> {
        let state = |(id, hosted): (&PartitionId, &Hosted)| {
            let coordinator = &hosted.coordinator;
            let is_quiet = coordinator.has_decided(coordinator.appends_begun());
            let partition = self.partitions.get(*id)?;
            if !coordinator.is_loaded() || !is_quiet {
                return None;
            }
            let mut records = BTreeMap::new();
            coordinator.snapshot_piece(&mut SnapshotWalk::default(), usize::MAX, |key, value| {
                records.insert(key.to_vec(), value.to_vec());
            });
            let directory = partition.log.spec().dir.clone();
            let had_snapshot = hosted.snapshots.was_loaded;
            Some(GroupState { directory, next_offset: hosted.next_offset, had_snapshot, records })
        };
        self.groups.hosted.iter().filter_map(state).collect()
    }

    /// The partition that coordinates a group; none while the topic does not exist.
    pub(crate) fn coordinator_of(&self, group_id: &str) -> Option<PartitionId> {
        offsets_topic::coordinator_partition_of(&self.image, OFFSETS_TOPIC, group_id)
    }

    /// All partitions that coordinate groups.
    pub(crate) fn coordinators(&self) -> Vec<PartitionId> {
        self.led_here(offsets_topic::locations(&self.image, OFFSETS_TOPIC))
    }

    /// A partition of the offsets topic is this shard's: its coordinator comes to be, not loaded unless the
    /// log is new.
    pub(super) fn host_groups(&mut self, turn: &mut Turn, id: PartitionId, is_new: bool) {
        let hosted = Hosted {
            coordinator: self.new_coordinator(),
            deadline: None,
            next_offset: 0,
            load: None,
            is_new,
            snapshots: Snapshots::default(),
        };
        self.groups.hosted.insert(id, hosted);
        if is_new {
            self.begin_groups(turn, id);
        }
    }

    /// A coordinator that has not loaded anything.
    pub(super) fn new_coordinator(&mut self) -> GroupCoordinator {
        let view = topic_config::view(&self.setup, &self.image);
        let config = offsets_topic::group_config(&view);
        let mut coordinator = GroupCoordinator::new(config, self.random.u64());
        coordinator.set_image(Arc::clone(&self.image));
        coordinator
    }

    /// Groups work by a new image: its topics are what they subscribe to, and its configurations, the
    /// broker's and their own, hold from their next request on.
    pub(super) fn show_groups_image(&mut self) {
        let view = topic_config::view(&self.setup, &self.image);
        let config = offsets_topic::group_config(&view);
        for hosted in self.groups.hosted.values_mut() {
            hosted.coordinator.set_config(config.clone());
            hosted.coordinator.set_image(Arc::clone(&self.image));
        }
    }

    /// Whether a partition has a coordinator here.
    pub(super) fn hosts_groups(&self, id: PartitionId) -> bool {
        self.groups.hosted.contains_key(&id)
    }

    /// The partition goes: whoever waits is to look for another coordinator.
    pub(super) fn drop_groups(&mut self, turn: &mut Turn, id: PartitionId) {
        self.resign_groups(turn, id);
        self.fail_group_appends(turn, id);
        self.drop_load(id);
        self.drop_snapshot(id);
        if let Some(Hosted { deadline: Some(deadline), .. }) = self.groups.hosted.remove(&id) {
            self.deadlines.remove(deadline, Due::Groups(id));
        }
    }

    /// Nobody will be there to hear what becomes of a coordinator's appends: who waits for one is told now.
    fn fail_group_appends(&mut self, turn: &Turn, id: PartitionId) {
        let Some(hosted) = self.groups.hosted.get_mut(&id) else { return };
        let own = self.requests.iter().filter_map(|(key, pending)| {
            let Pending::GroupAppend(of, append) = pending else { return None };
            (*of == id).then_some((*append, key))
        });
        for (append, key) in own.collect::<BTreeMap<_, _>>() {
            self.requests.remove(key);
            hosted.coordinator.on_append_failed(turn.now, append, ErrorCode::NotLeaderOrFollower);
        }
        // What a failure has it append would wait in the same way.
        for output in hosted.coordinator.take_outputs() {
            if let Output::Reply { ticket, response } = output {
                self.respond(ticket, OwnerResponse::Group(Box::new(response)));
            }
        }
    }

    /// The shard stops: nobody is left waiting for members that cannot come any more.
    pub(super) fn resign_all_groups(&mut self, turn: &mut Turn) {
        let ids: Vec<PartitionId> = self.groups.hosted.keys().copied().collect();
        for id in ids {
            self.resign_groups(turn, id);
        }
    }

    fn resign_groups(&mut self, turn: &mut Turn, id: PartitionId) {
        if let Some(hosted) = self.groups.hosted.get_mut(&id) {
            hosted.coordinator.resign(turn.now);
            self.drain_groups(turn, id);
        }
    }

    /// Does something for a group of this shard.
    pub(super) fn run_group_request(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        ticket: Ticket,
        request: GroupRequest,
    ) {
        match self.groups.hosted.get_mut(&id) {
            Some(hosted) => {
                hosted.coordinator.on_request(turn.now, ticket, request);
                self.drain_groups(turn, id);
            }
            None => {
                let response = request.refuse(ErrorCode::NotCoordinator);
                self.respond(ticket, OwnerResponse::Group(Box::new(response)));
            }
        }
    }

    /// What a coordinator asked to be appended is in the log, or is not.
    pub(super) fn on_group_append_response(
        &mut self,
        turn: &mut Turn,
        key: Key,
        response: OwnerResponse,
    ) {
        let OwnerResponse::Appended(result) = response else { return };
        let Some(Pending::GroupAppend(id, append)) = self.requests.remove(key) else { return };
        if result.is_err() && self.partitions.get(id).is_some_and(|it| it.has_failed) {
            // Who waits behind it must not be served from what the log may not have.
            self.resign_groups(turn, id);
        }
        let Some(hosted) = self.groups.hosted.get_mut(&id) else { return };
        match result {
            Ok(appended) => {
                let records = hosted.coordinator.on_committed(turn.now, append);
                let next = appended.base_offset + i64::try_from(records).unwrap_or(i64::MAX);
                hosted.next_offset = hosted.next_offset.max(next);
            }
            Err(failure) => {
                hosted.coordinator.on_append_failed(turn.now, append, failure.error);
            }
        }
        self.drain_groups(turn, id);
        self.maybe_begin_snapshot(turn, id);
    }

    pub(super) fn on_groups_due(&mut self, turn: &mut Turn, id: PartitionId) {
        if let Some(hosted) = self.groups.hosted.get_mut(&id) {
            hosted.deadline = None;
            hosted.coordinator.on_timer(turn.now);
            self.drain_groups(turn, id);
        }
    }

    /// Topics are gone, and with them what groups have committed for them.
    pub(super) fn drop_offsets_of(&mut self, turn: &mut Turn, topics: &[(&str, Uuid)]) {
        if topics.is_empty() {
            return;
        }
        let ids: Vec<PartitionId> = self.groups.hosted.keys().copied().collect();
        for id in ids {
            if let Some(hosted) = self.groups.hosted.get_mut(&id) {
                hosted.coordinator.on_topics_deleted(turn.now, topics);
                self.drain_groups(turn, id);
            }
        }
    }

    /// Does what a coordinator wants done.
    pub(super) fn drain_groups(&mut self, turn: &mut Turn, id: PartitionId) {
        let Some(hosted) = self.groups.hosted.get_mut(&id) else { return };
        let outputs = hosted.coordinator.take_outputs();
        let deadline = hosted.coordinator.next_deadline();
        self.deadlines.reset(&mut hosted.deadline, deadline, Due::Groups(id));
        for output in outputs {
            match output {
                Output::Append { id: append, records, producer } => {
                    let batch = offsets_topic::encode(turn.now, &records, producer);
                    self.count_tail(id, batch.bytes.len());
                    self.append_for_groups(
                        turn,
                        id,
                        append,
                        OwnerRequest::Append { batch, acks: Acks::All },
                    );
                }
                Output::Resolve { group, requested } => {
                    let key = self.requests.insert(Pending::GroupResolve(id, group));
                    let token = Token { owner: GROUPS_OWNER, seq: key.slot };
                    let work = Work::new(requested, resolve);
                    turn.ops.push(Op::Compute { token, work });
                }
                Output::Reply { ticket, response } => {
                    self.respond(ticket, OwnerResponse::Group(Box::new(response)));
                }
            }
        }
    }

    /// It is computed what a group's expressions stand for.
    pub(super) fn on_groups_resolved(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        group: &Arc<str>,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Computed { result, .. } = completion else { return };
        let resolved: Option<Resolved> = result.ok().and_then(Computed::take);
        if let Some(hosted) = self.groups.hosted.get_mut(&id) {
            hosted.coordinator.on_resolved(turn.now, group, resolved.as_ref());
            self.drain_groups(turn, id);
        }
    }

    fn append_for_groups(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        append: AppendId,
        request: OwnerRequest,
    ) {
        let key = self.requests.insert(Pending::GroupAppend(id, append));
        let ticket = self.ticket(key, 0);
        self.request_locally(turn, id, ticket, request);
    }
}
