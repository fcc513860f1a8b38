//! Logs that are opened while clients are served already.
//!
//! After a clean stop all that is left to do for a log is to list its folder, which on a cold disk takes longer than
//! the rest of a start. So a node that is alone waits for its coordinators' logs and a few others. The rest follow
//! at once, a handful at a time, and first those that somebody asks for.
//!
//! Nothing is answered from a log before it is open: the ask waits for it. What concerns all logs (a new image,
//! checkpoints, the stop) waits for the last.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_io::ShardId;
use millrace_io::ticket::Ticket;
use millrace_transactions::TRANSACTION_TOPIC;

use super::{Known, LifecycleMessage, Location, Phase, Shard, Turn};
use crate::shard::message_batch::{OwnerRequest, PartitionId};
use crate::shard::offsets_topic::OFFSETS_TOPIC;
use crate::shard::owner_of;

/// Logs that open together; what clients want of the disk waits behind no more listings than these.
const OPENING_MAX: usize = 16;

/// See the file's head.
#[derive(Debug)]
pub(super) struct Deferred {
    known: Arc<Known>,
    unopened: BTreeSet<PartitionId>,
    /// Taken out of `unopened` because they were asked for, in that order.
    wanted: VecDeque<PartitionId>,
    opening: Vec<PartitionId>,
    /// Of each log that is wanted or opening.
    requests: BTreeMap<PartitionId, Vec<(Ticket, OwnerRequest)>>,
    pub(super) messages: Vec<LifecycleMessage>,
}

impl Shard {
    /// Whether logs of the start are still to be opened.
    pub(in crate::shard) const fn has_deferred_logs(&self) -> bool {
        self.lifecycle.deferred.is_some()
    }

    /// Takes the logs out of the start's queue that it need not wait for.
    pub(in crate::shard) fn defer_logs(&mut self, known: &Arc<Known>) {
        let is_alone = !self.has_peers && self.setup.membership.is_none();
        if !is_alone || !known.is_as_left(self.setup.shards) {
            return;
        }
        let (mut unopened, mut count) = (BTreeSet::new(), 0);
        self.partitions.unopened.retain(|(topic, index)| {
            let id = PartitionId { topic: topic.id, index: *index };
            let can_wait = owner_of(id, self.setup.shards) == self.id
                && ![OFFSETS_TOPIC, TRANSACTION_TOPIC].contains(&&*topic.name)
                && matches!(known.home(id), Some(Location::Found(_)));
            count += usize::from(can_wait);
            let is_deferred = can_wait && count > self.setup.logs_awaited;
            unopened.extend(is_deferred.then_some(id));
            !is_deferred
        });
        self.lifecycle.deferred = (!unopened.is_empty()).then(|| Deferred {
            known: Arc::clone(known),
            unopened,
            wanted: VecDeque::new(),
            opening: Vec::new(),
            requests: BTreeMap::new(),
            messages: Vec::new(),
        });
    }

    /// Where an ask has to wait, if its log is not open yet.
    pub(in crate::shard) fn deferred_requests(
        &mut self,
        id: PartitionId,
    ) -> Option<&mut Vec<(Ticket, OwnerRequest)>> {
        let deferred = self.lifecycle.deferred.as_mut()?;
        if deferred.unopened.remove(&id) {
            deferred.wanted.push_back(id);
            deferred.requests.insert(id, Vec::new());
        }
        deferred.requests.get_mut(&id)
    }

    /// Does what has waited for logs that are open now, and opens the next. True if anything was done.
    pub(super) fn open_deferred(&mut self, turn: &mut Turn) -> bool {
        let is_due = matches!(self.lifecycle.phase, Phase::Serving | Phase::Draining);
        let Some(deferred) = self.lifecycle.deferred.as_mut().filter(|_| is_due) else {
            return false;
        };
        let is_open = |id: &PartitionId| self.partitions.get(*id).is_none_or(|it| !it.is_awaited);
        if let Some(at) = deferred.opening.iter().position(is_open) {
            let id = deferred.opening.swap_remove(at);
            let requests = deferred.requests.remove(&id).unwrap_or_default();
            self.on_deferred_open(turn, id, requests);
            return true;
        }
        // Several at once: each handful costs a wake-up.
        if deferred.opening.len() > OPENING_MAX / 2 {
            return false;
        }
        let next = || deferred.wanted.pop_front().or_else(|| deferred.unopened.pop_first());
        let ids: Vec<_> = std::iter::from_fn(next).take(OPENING_MAX / 2).collect();
        if ids.is_empty() && deferred.opening.is_empty() {
            let messages = std::mem::take(&mut deferred.messages);
            self.lifecycle.deferred = None;
            for message in messages {
                self.on_lifecycle_message(turn, ShardId(0), message);
            }
            return true;
        }
        for id in &ids {
            deferred.opening.push(*id);
            deferred.requests.entry(*id).or_default();
        }
        let known = Arc::clone(&deferred.known);
        for id in &ids {
            if let Some(topic) = self.image.topic_by_id(id.topic).cloned()
                && let Some(partition) = topic.partition(id.index)
            {
                self.open_partition(turn, &topic, partition, Some(&known));
            }
        }
        !ids.is_empty()
    }

    fn on_deferred_open(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        requests: Vec<(Ticket, OwnerRequest)>,
    ) {
        let log = self.partitions.get(id).map(|partition| &partition.log);
        if log.is_some_and(|log| log.producers().first_undecided_offset().is_some()) {
            self.note_transaction(turn, id);
        }
        for (ticket, request) in requests {
            self.request_locally(turn, id, ticket, request);
        }
    }
}
