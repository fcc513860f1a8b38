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

use millrace_io::ticket::Ticket;
use millrace_transactions::TRANSACTION_TOPIC;

use crate::shard::context::known::{Known, Location};
use crate::shard::context::messages::Message;
use crate::shard::context::partition::{OwnerRequest, PartitionId, owner_of};
use crate::shard::context::topics::OFFSETS_TOPIC;
use crate::shard::context::{Context, Phase};
use crate::shard::replicas::{ReplicaEvent, Replicas};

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
}

impl Replicas {
    /// Whether logs of the start are still to be opened.
    pub(crate) const fn has_deferred_logs(&self) -> bool {
        self.deferred.is_some()
    }

    /// Takes the logs out of the start's queue that it need not wait for.
    pub(super) fn defer_logs(&mut self, cx: &Context, known: &Arc<Known>) {
        let is_alone = !cx.has_peers && cx.setup.membership.is_none();
        if !is_alone || !known.is_as_left(cx.setup.shards) {
            return;
        }
        let (mut unopened, mut count) = (BTreeSet::new(), 0);
        self.partitions.unopened.retain(|(topic, index)| {
            let id = PartitionId { topic: topic.id, index: *index };
            let can_wait = owner_of(id, cx.setup.shards) == cx.id
                && ![OFFSETS_TOPIC, TRANSACTION_TOPIC].contains(&&*topic.name)
                && matches!(known.home(id), Some(Location::Found(_)));
            count += usize::from(can_wait);
            let is_deferred = can_wait && count > cx.setup.logs_awaited;
            unopened.extend(is_deferred.then_some(id));
            !is_deferred
        });
        self.deferred = (!unopened.is_empty()).then(|| Deferred {
            known: Arc::clone(known),
            unopened,
            wanted: VecDeque::new(),
            opening: Vec::new(),
            requests: BTreeMap::new(),
        });
    }

    /// Where an ask has to wait, if its log is not open yet.
    pub(crate) fn deferred_requests(
        &mut self,
        id: PartitionId,
    ) -> Option<&mut Vec<(Ticket, OwnerRequest)>> {
        let deferred = self.deferred.as_mut()?;
        if deferred.unopened.remove(&id) {
            deferred.wanted.push_back(id);
            deferred.requests.insert(id, Vec::new());
        }
        deferred.requests.get_mut(&id)
    }

    /// Does what has waited for logs that are open now, and opens the next. True if anything was done.
    pub(crate) fn open_deferred(&mut self, cx: &mut Context) -> bool {
        let is_due = matches!(cx.phase, Phase::Serving | Phase::Draining);
        let Some(deferred) = self.deferred.as_mut().filter(|_| is_due) else {
            return false;
        };
        let is_open = |id: &PartitionId| self.partitions.get(*id).is_none_or(|it| !it.is_awaited);
        if let Some(at) = deferred.opening.iter().position(is_open) {
            let id = deferred.opening.swap_remove(at);
            let requests = deferred.requests.remove(&id).unwrap_or_default();
            self.on_deferred_open(cx, id, requests);
            return true;
        }
        // Several at once: each handful costs a wake-up.
        if deferred.opening.len() > OPENING_MAX / 2 {
            return false;
        }
        let next = || deferred.wanted.pop_front().or_else(|| deferred.unopened.pop_first());
        let ids: Vec<_> = std::iter::from_fn(next).take(OPENING_MAX / 2).collect();
        if ids.is_empty() && deferred.opening.is_empty() {
            self.deferred = None;
            return true;
        }
        for id in &ids {
            deferred.opening.push(*id);
            deferred.requests.entry(*id).or_default();
        }
        let known = Arc::clone(&deferred.known);
        for id in &ids {
            if let Some(topic) = cx.image.topic_by_id(id.topic).cloned()
                && let Some(partition) = topic.partition(id.index)
            {
                self.open_partition(cx, &topic, partition, Some(&known));
            }
        }
        !ids.is_empty()
    }

    fn on_deferred_open(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        requests: Vec<(Ticket, OwnerRequest)>,
    ) {
        let log = self.partitions.get(id).map(|partition| &partition.log);
        if log.is_some_and(|log| log.producers().first_undecided_offset().is_some()) {
            self.events.push_back(ReplicaEvent::InTransaction(id));
        }
        for (ticket, request) in requests {
            cx.send(cx.id, Message::OwnerRequest { partition: id, ticket, request });
        }
    }
}
