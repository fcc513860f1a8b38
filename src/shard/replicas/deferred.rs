//! Opens logs in the background while the shard already serves clients.
//!
//! After a clean shutdown or a crash of the process, a standalone node with many logs waits only
//! for those of the coordinators. The remaining logs are then opened in small batches, starting with
//! those that clients request.
//!
//! A request waits until its log is open, and if the log has diverged, for the renewal
//! (`lifecycle/renewal.rs`). So does work that involves all logs: applying an image, checkpoints,
//! creating a write-ahead log and shutdown.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_share::SHARE_STATE_TOPIC;
use millrace_transactions::TRANSACTION_TOPIC;

use crate::shard::context::{
    Context, Known, Location, Message, OFFSETS_TOPIC, OwnerRequest, PartitionId, owner_of,
};
use crate::shard::replicas::{ReplicaEvent, Replicas};

/// The most logs that open concurrently. This bounds the directory listings ahead of client I/O.
const OPENING_MAX: usize = 32;
const BATCH_LOGS: usize = 8;

/// The logs that startup did not wait for.
#[derive(Debug)]
pub(super) struct Deferred {
    known: Arc<Known>,
    unopened: BTreeSet<PartitionId>,
    /// The logs that were moved out of `unopened` by a request, in request order.
    wanted: VecDeque<PartitionId>,
    opening: Vec<PartitionId>,
    /// The open logs that wait for the renewal.
    pub(super) diverged: BTreeSet<PartitionId>,
    is_renewing: bool,
    /// The waiting requests of each log in `wanted`, `opening` or `diverged`.
    requests: BTreeMap<PartitionId, Vec<(Ticket, OwnerRequest)>>,
}

impl Replicas {
    pub(crate) const fn has_deferred_logs(&self) -> bool {
        self.deferred.is_some()
    }

    pub(crate) fn has_diverged_logs(&self) -> bool {
        self.deferred.as_ref().is_some_and(|it| !it.diverged.is_empty())
    }

    /// Returns true once, when the last deferred log has opened or failed.
    pub(crate) fn take_all_opened(&mut self) -> bool {
        let Some(it) = &mut self.deferred else { return false };
        let is_done = it.unopened.is_empty() && it.wanted.is_empty() && it.opening.is_empty();
        is_done && !std::mem::replace(&mut it.is_renewing, true)
    }

    /// Releases the requests that have waited for the renewal.
    pub(crate) fn end_deferral(&mut self, cx: &mut Context) {
        for (id, requests) in self.deferred.take().into_iter().flat_map(|it| it.requests) {
            self.on_deferred_open(cx, id, requests);
        }
    }

    /// Removes the logs that startup need not wait for from the queue of logs to open.
    pub(super) fn defer_logs(&mut self, cx: &Context, known: &Arc<Known>) {
        let is_alone = !cx.has_peers && cx.setup.membership().is_none();
        let is_large = known.locations.len() > cx.setup.logs_awaited;
        if !(is_alone
            && is_large
            && (known.is_as_left(cx.setup.shards) || known.is_process_crash()))
        {
            return;
        }
        let mut unopened = BTreeSet::new();
        self.partitions.unopened.retain(|(topic, index)| {
            let id = PartitionId { topic: topic.id, index: *index };
            let can_wait = owner_of(id, cx.setup.shards) == cx.id
                && ![OFFSETS_TOPIC, TRANSACTION_TOPIC, SHARE_STATE_TOPIC].contains(&&*topic.name)
                && matches!(known.home(id), Some(Location::Found(_)));
            unopened.extend(can_wait.then_some(id));
            !can_wait
        });
        self.deferred = Some(Deferred {
            known: Arc::clone(known),
            unopened,
            wanted: VecDeque::new(),
            opening: Vec::new(),
            diverged: BTreeSet::new(),
            is_renewing: false,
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
        let Some(deferred) = &mut self.deferred else { return false };
        let is_open = |id: &PartitionId| self.partitions.get(*id).is_none_or(|it| !it.is_awaited);
        if let Some(at) = deferred.opening.iter().position(is_open) {
            let id = deferred.opening.swap_remove(at);
            if !deferred.diverged.contains(&id) {
                let requests = deferred.requests.remove(&id).unwrap_or_default();
                self.on_deferred_open(cx, id, requests);
            }
            return true;
        }
        // Logs are opened in batches, because each batch costs a wakeup. Requested logs have more
        // room, so that the first requests do not wait for other logs.
        let most =
            if deferred.wanted.is_empty() { BATCH_LOGS / 2 } else { OPENING_MAX - BATCH_LOGS };
        if deferred.opening.len() > most {
            return false;
        }
        let ids: Vec<_> = match deferred.wanted.len().min(BATCH_LOGS) {
            0 => std::iter::from_fn(|| deferred.unopened.pop_first()).take(BATCH_LOGS).collect(),
            count => deferred.wanted.drain(..count).collect(),
        };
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
