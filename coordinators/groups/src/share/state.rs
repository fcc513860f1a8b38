//! Initializes and deletes a share group's state at the share coordinators.
//!
//! The group first records its intent, then sends the requests, and then records their results.
//! State that may exist is therefore always listed, and an interrupted change can be repeated. A
//! group runs one task at a time, so a deletion never overtakes an initialization. Heartbeats
//! continue during a task of their own, and wait during that of an administrator.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::Now;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_replication::Image;
use millrace_wire::{PartitionId, Uuid};

use super::{Record, ShareGroup, Topics, admin};
use crate::consumer::Target;
use crate::queue::{FollowUp, Outcome, Work};
use crate::records::share_group_state_partition_metadata_value::{TopicInfo, TopicPartitionsInfo};
use crate::stored::with_group_id;
use crate::{GroupCoordinator, GroupRequest, GroupResponse, Output};

/// The start offset that leaves the choice to `share.auto.offset.reset`.
const OFFSET_UNSET: i64 = -1;

/// A change to the state of one share partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateChange {
    /// Replaces the state with one that has no records in flight.
    Initialize {
        /// The epoch that fences older writers.
        state_epoch: i32,
        /// The first offset to deliver, or -1.
        start_offset: i64,
    },
    /// Deletes the state.
    Delete,
}

/// A set of requests to the share coordinators.
#[derive(Debug, Default)]
pub(crate) struct StateTask {
    pub changes: BTreeMap<PartitionId, StateChange>,
    pub results: BTreeMap<PartitionId, ErrorCode>,
    /// The administrator's response, as it is if every change succeeds.
    pub reply: Option<(Ticket, GroupResponse)>,
    /// Whether the group's queue waits for the task.
    pub blocks: bool,
}

impl StateTask {
    /// Returns the first error of each topic that has one.
    pub(super) fn failed_topics(&self) -> BTreeMap<Uuid, ErrorCode> {
        // The order is reversed because the last entry for a key wins.
        let failed = self.results.iter().rev().filter(|(_, error)| !error.is_none());
        failed.map(|(partition, error)| (partition.topic, *error)).collect_tree()
    }
}

/// The partitions for which a group has or may have state, without those of deleted topics.
#[derive(Debug, Default)]
pub(super) struct StatePartitions {
    pub initializing: Target,
    pub initialized: Target,
    pub deleting: BTreeSet<Uuid>,
}

impl StatePartitions {
    /// Reads a group's stored partition lists, without the topics that no longer exist.
    pub(super) fn of(value: Option<&Topics>, image: &Image) -> Self {
        let Some(value) = value else { return Self::default() };
        let exists = |id: &Uuid| image.topic_by_id(*id).is_some();
        let read = |topics: &[TopicPartitionsInfo]| {
            let topics = topics
                .iter()
                .filter(|topic| exists(&topic.topic_id) && !topic.partitions.is_empty());
            topics
                .map(|topic| (topic.topic_id, topic.partitions.iter().copied().collect_tree()))
                .collect_tree()
        };

        Self {
            initializing: read(&value.initializing_topics),
            initialized: read(&value.initialized_topics),
            deleting: value
                .deleting_topics
                .iter()
                .map(|topic| topic.topic_id)
                .filter(exists)
                .collect_tree(),
        }
    }

    /// Returns the topics that have or may have state.
    pub(super) fn topics(&self) -> BTreeSet<Uuid> {
        let listed = self.initialized.keys().chain(self.initializing.keys());
        listed.chain(&self.deleting).copied().collect_tree()
    }

    /// Records the intent of a task.
    pub(super) fn begin(&mut self, task: &StateTask) {
        for (&PartitionId { topic, index }, change) in &task.changes {
            if *change == StateChange::Delete {
                self.initializing.remove(&topic);
                self.initialized.remove(&topic);
                self.deleting.insert(topic);
            } else {
                self.deleting.remove(&topic);
                self.initializing.entry(topic).or_default().insert(index);
            }
        }
    }

    /// Records the results of a task.
    fn end(&mut self, task: &StateTask) {
        let failed = task.failed_topics();
        for (key @ PartitionId { topic, index }, change) in &task.changes {
            // A heartbeat's task initializes a topic as a whole. Otherwise its retry would take the
            // remaining partitions for added ones, and ignore `share.auto.offset.reset`.
            let topic_succeeded = !failed.contains_key(topic);
            if *change == StateChange::Delete {
                if topic_succeeded {
                    self.deleting.remove(topic);
                }
            } else if topic_succeeded
                || (task.reply.is_some() && task.results[key] == ErrorCode::None)
            {
                self.initializing.entry(*topic).or_default().remove(index);
                self.initialized.entry(*topic).or_default().insert(*index);
            }
        }
    }

    /// Begins a task for those partitions of `topics` that are not initialized, if there are any.
    pub(super) fn initialize_missing(
        &mut self,
        image: &Image,
        topics: impl Iterator<Item = Uuid>,
        state_epoch: i32,
    ) -> Option<StateTask> {
        let mut task = StateTask::default();
        for topic in topics {
            let initialized = self.initialized.get(&topic);
            // Records in an added partition must not be skipped.
            let start_offset = if initialized.is_some() { 0 } else { OFFSET_UNSET };
            let change = StateChange::Initialize { state_epoch, start_offset };
            let partitions = partitions_of(image, topic);
            let missing = partitions.filter(|PartitionId { index, .. }| {
                initialized.is_none_or(|indexes| !indexes.contains(index))
            });
            task.changes.extend(missing.map(|key| (key, change)));
        }

        self.begin(&task);
        if task.changes.is_empty() { None } else { Some(task) }
    }
}

pub(super) fn partitions_of(image: &Image, topic: Uuid) -> impl Iterator<Item = PartitionId> {
    let count = image.topic_by_id(topic).map_or(0, |topic| topic.partition_count());
    (0..i32::try_from(count).unwrap_or(i32::MAX)).map(move |index| PartitionId { topic, index })
}

impl ShareGroup {
    /// Returns the record that stores `partitions`, unless they are stored already.
    pub(super) fn topics_record(
        &self,
        partitions: &StatePartitions,
        image: &Image,
    ) -> Option<Record> {
        let name = |id: &Uuid| image.topic_by_id(*id).map(|topic| topic.name.to_string());
        let to_stored = |topics: &Target| {
            let topics = topics.iter().filter(|(_, indexes)| !indexes.is_empty()).filter_map(
                |(id, indexes)| {
                    let partitions = indexes.iter().copied().collect();
                    Some(TopicPartitionsInfo { topic_id: *id, topic_name: name(id)?, partitions })
                },
            );
            topics.collect()
        };
        let deleting = |id: &Uuid| Some(TopicInfo { topic_id: *id, topic_name: name(id)? });

        let value = Topics {
            initializing_topics: to_stored(&partitions.initializing),
            initialized_topics: to_stored(&partitions.initialized),
            deleting_topics: partitions.deleting.iter().filter_map(deleting).collect(),
        };

        let is_stored = *self.stored.topics.as_ref().unwrap_or(&Topics::default()) == value;
        if is_stored { None } else { Some(Record::Topics(Some(value))) }
    }
}

impl GroupCoordinator {
    /// Queues an administrator's request for an empty group if a task is still running, and returns
    /// whether it did.
    pub(super) fn waits_for_state_task(
        &mut self,
        name: &str,
        ticket: Ticket,
        request: impl FnOnce() -> GroupRequest,
    ) -> bool {
        let Some(group) = self.groups.get_mut(name) else { return false };
        let share = group.share.as_mut().filter(|share| share.stored.members.is_empty());
        let Some(task) = share.and_then(|share| share.task.as_mut()) else { return false };

        task.blocks = true;
        group.queue.is_busy = true;
        group.queue.waiting.push_front(Work::Request(ticket, request()));
        true
    }

    /// Sends the requests of a task whose intent is committed.
    pub(crate) fn begin_state_task(&mut self, name: &Arc<str>, task: Box<StateTask>) {
        if task.changes.is_empty() {
            return self.end_state_task(name, *task);
        }

        let Some(group) = self.groups.get_mut(name) else { return };
        let Some(share) = &mut group.share else { return };

        self.cx.outputs.extend(task.changes.iter().map(|(&partition, &change)| {
            Output::ShareState { group: Arc::clone(name), partition, change }
        }));
        group.queue.is_busy = task.blocks;
        share.task = Some(task);
    }

    /// Reports the result of an [`Output::ShareState`].
    pub fn on_share_state(
        &mut self,
        now: Now,
        name: &Arc<str>,
        partition: PartitionId,
        error: ErrorCode,
    ) {
        self.cx.now = now;

        // The task is gone if the coordinator has resigned since it sent the request.
        let Some(group) = self.groups.get_mut(name) else { return };
        let Some(share) = &mut group.share else { return };
        let Some(task) = &mut share.task else { return };
        task.results.insert(partition, error);

        if let Some(task) = share.task.take_if(|task| task.results.len() == task.changes.len()) {
            if task.blocks {
                group.queue.is_busy = false;
            }
            group.queue.waiting.push_front(Work::FollowUp(FollowUp::EndStateTask(task)));
            self.advance(name);
        }
    }

    /// Records the results of a task, and forgets deleted topics.
    pub(crate) fn end_state_task(&mut self, name: &Arc<str>, mut task: StateTask) {
        // The group may have been deleted while the step for a deleted topic was queued.
        let Some(group) = self.groups.get_mut(name) else { return };
        let Some(share) = &mut group.share else { return };

        // The next heartbeat must check for partitions to assign or to initialize again.
        share.image_checked = None;
        let mut partitions = share.partitions(&self.cx.image);
        partitions.end(&task);

        let reply = task
            .reply
            .take()
            .map(|(ticket, response)| (ticket, admin::with_results(response, &task)));
        // A successful DeleteGroups has removed all state, so the group itself can be deleted.
        let records = if let Some((_, GroupResponse::Deleted(ErrorCode::None))) = reply {
            [group.offset_tombstones(), group.membership_tombstones()].concat()
        } else {
            with_group_id(name, Vec::from_iter(share.topics_record(&partitions, &self.cx.image)))
        };
        self.submit(name, Outcome { records, reply, ..Outcome::default() });
    }

    /// Removes deleted topics from the records of all share groups. The share coordinators delete
    /// the state of such topics by themselves.
    pub(crate) fn forget_deleted_share_topics(&mut self) {
        let mut names = Vec::new();
        for group in self.groups.values_mut().filter(|group| group.share.is_some()) {
            // Ending an empty task rewrites the group's record without the deleted topics.
            group.queue.waiting.push_back(Work::FollowUp(FollowUp::EndStateTask(Box::default())));
            names.push(Arc::clone(&group.name));
        }

        for name in names {
            self.advance(&name);
        }
    }
}
