//! Opens logs in the background while the shard already serves clients.
//!
//! After a clean shutdown, opening a log only lists its directory, but on a cold disk that takes
//! longer than the rest of startup. A standalone node therefore waits only for the coordinators'
//! logs and a few others. The remaining logs are then opened in small batches, starting with those
//! that clients request.
//!
//! A request waits until its log is open. Work that involves all logs (applying an image,
//! checkpoints and shutdown) waits for the last one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_transactions::TRANSACTION_TOPIC;

use crate::shard::context::{
    Context, Known, Location, Message, OFFSETS_TOPIC, OwnerRequest, PartitionId, Phase, owner_of,
};
use crate::shard::replicas::{ReplicaEvent, Replicas};

/// The most logs that open concurrently. This bounds the directory listings ahead of client I/O.
const OPENING_MAX: usize = 16;

/// The logs that startup did not wait for.
#[derive(Debug)]
pub(super) struct Deferred {
    known: Arc<Known>,
    unopened: BTreeSet<PartitionId>,
    /// The logs that were moved out of `unopened` by a request, in request order.
    wanted: VecDeque<PartitionId>,
    opening: Vec<PartitionId>,
    /// The waiting requests of each log in `wanted` or `opening`.
    requests: BTreeMap<PartitionId, Vec<(Ticket, OwnerRequest)>>,
}

impl Replicas {
    pub(crate) const fn has_deferred_logs(&self) -> bool {
        self.deferred.is_some()
    }

    /// Removes the logs that startup need not wait for from the queue of logs to open.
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

    /// Returns the queue in which a request must wait, if its log is not open yet.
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

    /// Releases the requests of a log that has opened, or starts opening more logs. Returns true if
    /// it made progress.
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
        // Logs are opened in batches, because each batch costs a wakeup.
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
