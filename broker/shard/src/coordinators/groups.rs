//! Runs group coordinators on the runtime, one for each partition of `__consumer_offsets`, and
//! executes their outputs.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use millrace_groups::{
    AppendId, GroupCoordinator, GroupRequest, Output, RegexMatches, SnapshotWalk, StateChange,
    resolve,
};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Computed, Mono, Now, Op, Work};
use millrace_net::ErrorCode;
use millrace_share::{ShareKey, StateOperation, StateRequest};
use millrace_wire::WireError;

use crate::context::{
    Context, MessageBatch, OFFSETS_TOPIC, OwnerResponse, PartitionId, Recipient, TokenOwner,
};
use crate::coordinators::group_config::group_config;
use crate::coordinators::group_loading::remove_snapshot;
use crate::coordinators::group_snapshot::Snapshots;
use crate::coordinators::offsets_topic::{self, Entry};
use crate::coordinators::runtime::{Event, Hosted, Instance, Progress, StateMachine};
use crate::coordinators::{Coordinators, CoordinatorsMut, Pending, group_events};
use crate::metrics::counters::Counters;
use crate::network::led_here;
use crate::replicas::{Partition, Replicas};

/// A coordinator's state in a form that tests can compare with its log.
#[derive(Clone, Debug)]
pub struct GroupState {
    /// The partition's directory.
    pub directory: PathBuf,
    /// The state reflects exactly the records below this offset.
    pub next_offset: i64,
    /// Whether the coordinator was loaded from a snapshot.
    pub had_snapshot: bool,
    /// The state as the keys and values of a fully compacted log.
    pub records: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl StateMachine for GroupCoordinator {
    const TOPIC: &'static str = OFFSETS_TOPIC;
    const CONTENT: &'static str = "groups";
    const RECIPIENT: Recipient = Recipient::Groups;
    const OWNER: TokenOwner = TokenOwner::Groups;
    type Append = AppendId;
    type Snapshots = Snapshots;

    fn replay_entry(&mut self, now: Now, entry: Entry<'_>) -> Result<(), WireError> {
        match entry {
            Entry::Record { producer_id: None, key, value } => self.replay_bytes(key, value),
            Entry::Record { producer_id: Some(id), key, value } => {
                self.replay_transactional(id, key, value)
            }
            Entry::End { producer_id, is_committed } => {
                self.on_transaction_ended(now, producer_id, is_committed);
                Ok(())
            }
        }
    }

    fn deadline(&self) -> Option<Mono> {
        self.next_deadline()
    }

    fn count_load_failure(counters: &Counters) {
        counters.group_load_failures.add(1);
    }
}

impl Coordinators {
    pub(crate) fn loaded_groups(&self) -> usize {
        self.groups.hosted.values().filter(|hosted| hosted.coordinator.is_loaded()).count()
    }

    /// Returns the state of each loaded coordinator that has no append in flight.
    pub(crate) fn group_states(&self, replicas: &Replicas) -> Vec<GroupState> {
        let state = |(id, hosted): (&PartitionId, &Hosted<GroupCoordinator>)| {
            let coordinator = &hosted.coordinator;
            let is_quiet = coordinator.has_finished_appends(coordinator.appends_begun());
            let partition = replicas.partitions().get(*id)?;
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
}

impl CoordinatorsMut<'_> {
    /// Creates a partition's coordinator. With a new log there is nothing to load, and the client
    /// that caused the topic to be created is about to send a request.
    pub(super) fn host_groups(&mut self, id: PartitionId, is_new: bool) {
        let coordinator = new_coordinator(self.cx);
        self.state.groups.host(id, coordinator);
        if is_new {
            remove_snapshot(self.cx, self.replicas, id);
            self.end_load(id, Progress::default());
        }
    }

    /// Removes a partition's group coordinator, and fails its waiting requests and appends.
    pub(super) fn drop_groups(&mut self, id: PartitionId) {
        self.with_groups(id, GroupCoordinator::resign);
        let Some((mut coordinator, appends)) = self.state.groups.remove(id) else { return };

        for append in appends {
            coordinator.on_append_failed(self.cx.now, append, ErrorCode::NotLeaderOrFollower);
        }

        // Appends that these failures cause are dropped, because the coordinator is gone.
        for output in coordinator.take_outputs() {
            if let Output::Reply { ticket, response } = output {
                self.cx.respond(ticket, OwnerResponse::Group(Box::new(response)));
            }
        }

        if self.state.snapshotting == Some(id) {
            self.begin_next_snapshot();
        }
        self.count_loads();
    }

    /// Handles the response to a read or an append of a group coordinator.
    pub(crate) fn on_group_log_response(&mut self, key: Key, response: OwnerResponse) {
        let Some((id, event)) = self.state.groups.on_response(self.cx, key, response) else {
            return;
        };
        let (append, result) = match event {
            Event::Loaded(progress) => return self.end_load(id, progress),
            Event::Appended(append, result) => (append, result),
        };

        if result.is_err() && self.replicas.partitions().get(id).is_some_and(Partition::has_failed)
        {
            // Waiting requests must not be served from state that the log may not have.
            self.with_groups(id, GroupCoordinator::resign);
        }

        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        match result {
            Ok(base_offset) => {
                let records = hosted.coordinator.on_committed(self.cx.now, append);
                let next = base_offset + i64::try_from(records).unwrap_or(i64::MAX);
                hosted.next_offset = hosted.next_offset.max(next);
            }
            Err(error) => hosted.coordinator.on_append_failed(self.cx.now, append, error),
        }

        self.drain_groups(id);
        self.maybe_begin_snapshot(id);
    }

    /// Gives the group coordinators a new image. They use its topics for subscriptions, and its
    /// broker and group settings apply from their next request.
    pub(super) fn apply_image_to_groups(&mut self) {
        let view = self.cx.view();
        let config = group_config(&view);
        for hosted in self.state.groups.hosted.values_mut() {
            hosted.coordinator.set_config(config.clone());
            hosted.coordinator.set_image(Arc::clone(&self.cx.image));
        }
    }

    /// Passes an input to a partition's group coordinator, if it has one, and executes its outputs.
    pub(super) fn with_groups(
        &mut self,
        id: PartitionId,
        step: impl FnOnce(&mut GroupCoordinator, Now),
    ) {
        if let Some(hosted) = self.state.groups.hosted.get_mut(&id) {
            step(&mut hosted.coordinator, self.cx.now);
            self.drain_groups(id);
        }
    }

    /// Passes a request to a group coordinator of this shard.
    pub(super) fn run_group_request(
        &mut self,
        id: PartitionId,
        ticket: Ticket,
        request: GroupRequest,
    ) {
        let refusal = |error| OwnerResponse::Group(Box::new(request.refuse(error)));
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else {
            return self.cx.respond(ticket, refusal(ErrorCode::NotCoordinator));
        };
        if !self.state.group_memory.admit(self.cx, hosted.coordinator.growth(&request)) {
            return self.cx.respond(ticket, refusal(ErrorCode::CoordinatorNotAvailable));
        }

        hosted.coordinator.on_request(self.cx.now, ticket, request);
        self.drain_groups(id);
    }

    /// Executes a group coordinator's pending outputs.
    pub(super) fn drain_groups(&mut self, id: PartitionId) {
        let Some(hosted) = self.state.groups.hosted.get_mut(&id) else { return };
        let outputs = hosted.coordinator.take_outputs();
        let instance = hosted.instance(id);
        self.state.groups.schedule(id);

        for output in outputs {
            match output {
                Output::Append { id: append, records, producer } => {
                    let Ok(batch) = offsets_topic::encode(self.cx.now, &records, producer) else {
                        self.cx.counters.encoding_failures.add(1);
                        self.state.groups.refuse_append(self.cx, id, append);
                        continue;
                    };
                    self.count_tail(id, batch.bytes.len());
                    self.state.groups.append(self.cx, self.replicas, id, append, batch);
                }
                Output::Resolve { group, job } => {
                    let key = self.state.requests.insert(Pending::GroupResolve(instance, group));
                    let token = TokenOwner::GroupTasks.token(key.slot);
                    let work = Work::new(job, resolve);
                    self.cx.ops.push(Op::Compute { token, work });
                }
                Output::ShareState { group, partition, change } => {
                    self.change_share_state(instance, group, partition, change);
                }
                Output::Event(event) => group_events::record(self.cx, &event),
                Output::Reply { ticket, response } => {
                    self.cx.respond(ticket, OwnerResponse::Group(Box::new(response)));
                }
            }
        }
    }

    /// Has the share coordinator initialize or delete a group's state for the partition `id`.
    fn change_share_state(
        &mut self,
        instance: Instance,
        group: Arc<str>,
        id: PartitionId,
        change: StateChange,
    ) {
        let key = ShareKey { group: Arc::clone(&group), topic: id.topic, partition: id.index };
        let operation = match change {
            StateChange::Initialize { state_epoch, start_offset } => {
                StateOperation::Initialize { state_epoch, start_offset }
            }
            StateChange::Delete => StateOperation::Delete,
        };

        let pending = self.state.requests.insert(Pending::GroupShareState(instance, group, id));
        let ticket = self.cx.ticket(pending, Recipient::Coordinators.item());
        self.request_share_state(ticket, StateRequest { key, operation });
    }

    /// Passes a group coordinator the response of a share coordinator.
    pub(super) fn on_group_share_state(
        &mut self,
        instance: Instance,
        group: &Arc<str>,
        id: PartitionId,
        response: OwnerResponse,
    ) {
        let OwnerResponse::ShareState(result) = response else { return };
        let error = result.err().map_or(ErrorCode::None, |error| error.code);
        if let Some(hosted) = self.state.groups.instance_mut(instance) {
            hosted.coordinator.on_share_state(self.cx.now, group, id, error);
            self.drain_groups(instance.partition);
        }
    }

    /// Passes a coordinator the topics that match a group's regular expressions.
    pub(super) fn on_groups_resolved(
        &mut self,
        instance: Instance,
        group: &Arc<str>,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Computed { result, .. } = completion else { return };
        let resolved: Option<RegexMatches> = result.ok().and_then(Computed::take);
        if let Some(hosted) = self.state.groups.instance_mut(instance) {
            hosted.coordinator.on_resolved(self.cx.now, group, resolved.as_ref());
            self.drain_groups(instance.partition);
        }
    }
}

/// Returns the partition that coordinates a group, or `None` if the topic does not exist yet.
pub(crate) fn coordinator_of(cx: &Context, group_id: &str) -> Option<PartitionId> {
    offsets_topic::coordinator_partition_of(&cx.image, OFFSETS_TOPIC, group_id)
}

/// Returns the partitions of the offsets topic that this broker leads.
pub(crate) fn coordinators(cx: &Context) -> Vec<PartitionId> {
    led_here(cx, offsets_topic::partitions_of(&cx.image, OFFSETS_TOPIC))
}

/// Creates an empty group coordinator.
pub(super) fn new_coordinator(cx: &mut Context) -> GroupCoordinator {
    let view = cx.view();
    let config = group_config(&view);
    let mut coordinator = GroupCoordinator::new(config, cx.random.u64());
    coordinator.set_image(Arc::clone(&cx.image));
    coordinator
}
