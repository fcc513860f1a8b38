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

use crate::context::{
    Context, Location, Message, OFFSETS_TOPIC, OwnerRequest, PartitionId, StartupState,
};
use crate::replicas::partitions::Partitions;
use crate::replicas::{ReplicaEvent, Replicas};

/// The most logs that open concurrently. This bounds the directory listings ahead of client I/O.
const OPENING_MAX: usize = 32;
const BATCH_LOGS: usize = 8;

/// The logs that startup did not wait for.
#[derive(Debug)]
pub(super) struct Deferred {
    on_disk: Arc<StartupState>,
    unopened: BTreeSet<PartitionId>,
    /// The logs that were moved out of `unopened` by a request, in request order.
    wanted: VecDeque<PartitionId>,
    opening: Vec<PartitionId>,
    /// The open logs that wait for the renewal.
    diverged: BTreeSet<PartitionId>,
    is_renewing: bool,
    /// The waiting requests of each log in `wanted`, `opening` or `diverged`.
    requests: BTreeMap<PartitionId, Vec<(Ticket, OwnerRequest)>>,
}

impl Deferred {
    fn new(on_disk: Arc<StartupState>, unopened: BTreeSet<PartitionId>) -> Self {
        Self {
            on_disk,
            unopened,
            wanted: VecDeque::new(),
            opening: Vec::new(),
            diverged: BTreeSet::new(),
            is_renewing: false,
            requests: BTreeMap::new(),
        }
    }

    /// Keeps the requests of a log waiting until the renewal.
    pub(super) fn mark_diverged(&mut self, id: PartitionId) {
        self.diverged.insert(id);
    }

    /// Returns true once, when no log is left to open. The renewal then counts as begun.
    fn take_all_opened(&mut self) -> bool {
        let is_done = self.unopened.is_empty() && self.wanted.is_empty() && self.opening.is_empty();
        is_done && !std::mem::replace(&mut self.is_renewing, true)
    }

    /// Returns the waiting requests of a log, and moves it ahead of the logs without requests.
    /// Returns `None` if its requests need not wait.
    fn queue_for(&mut self, id: PartitionId) -> Option<&mut Vec<(Ticket, OwnerRequest)>> {
        if self.unopened.remove(&id) {
            self.wanted.push_back(id);
            self.requests.insert(id, Vec::new());
        }
        self.requests.get_mut(&id)
    }

    /// Returns a log that has opened or failed, and stops counting it as opening.
    fn take_opened(&mut self, partitions: &Partitions) -> Option<PartitionId> {
        let is_open =
            |id: &PartitionId| partitions.get(*id).is_none_or(|partition| !partition.is_awaited());
        let index = self.opening.iter().position(is_open)?;
        Some(self.opening.swap_remove(index))
    }

    /// Returns the logs to open next. They are opened in batches, because each batch costs a wakeup.
    fn next_batch(&mut self) -> Vec<PartitionId> {
        // Requested logs have more room, so that the first requests do not wait for other logs.
        let limit = if self.wanted.is_empty() { BATCH_LOGS / 2 } else { OPENING_MAX - BATCH_LOGS };
        if self.opening.len() > limit {
            return Vec::new();
        }

        let ids: Vec<_> = match self.wanted.len().min(BATCH_LOGS) {
            0 => std::iter::from_fn(|| self.unopened.pop_first()).take(BATCH_LOGS).collect(),
            count => self.wanted.drain(..count).collect(),
        };
        for id in &ids {
            self.opening.push(*id);
            self.requests.entry(*id).or_default();
        }
        ids
    }
}

impl Replicas {
    pub(crate) const fn has_deferred_logs(&self) -> bool {
        self.deferred.is_some()
    }

    pub(crate) fn has_diverged_logs(&self) -> bool {
        self.deferred.as_ref().is_some_and(|deferred| !deferred.diverged.is_empty())
    }

    /// Returns true once, when the last deferred log has opened or failed.
    pub(crate) fn take_all_opened(&mut self) -> bool {
        self.deferred.as_mut().is_some_and(Deferred::take_all_opened)
    }

    /// Releases the requests that have waited for the renewal.
    pub(crate) fn end_deferral(&mut self, cx: &mut Context) {
        self.wals.allow_creation();
        for (id, requests) in
            self.deferred.take().into_iter().flat_map(|deferred| deferred.requests)
        {
            self.on_deferred_open(cx, id, requests);
        }
    }

    /// Removes the logs that startup need not wait for from the queue of logs to open.
    pub(super) fn defer_logs(&mut self, cx: &Context, on_disk: &Arc<StartupState>) {
        let is_alone = !cx.has_peers && cx.setup.membership().is_none();
        let is_large = on_disk.locations.len() > cx.setup.storage.logs_awaited;
        let may_defer = is_alone
            && is_large
            && (on_disk.is_clean_restart(cx.setup.shards) || on_disk.is_process_crash());
        if !may_defer {
            return;
        }

        let mut unopened = BTreeSet::new();
        self.opener.retain(|topic, index| {
            let id = PartitionId { topic: topic.id, index };
            let can_wait = cx.owner_of(id) == cx.id
                && ![OFFSETS_TOPIC, TRANSACTION_TOPIC, SHARE_STATE_TOPIC].contains(&&*topic.name)
                && matches!(on_disk.location(id), Some(Location::Found(_)));
            if can_wait {
                unopened.insert(id);
            }
            !can_wait
        });

        self.deferred = Some(Deferred::new(Arc::clone(on_disk), unopened));
        self.wals.suspend_creation();
    }

    /// Returns the queue in which a request must wait, if its log is not open yet.
    pub(crate) fn deferred_requests(
        &mut self,
        id: PartitionId,
    ) -> Option<&mut Vec<(Ticket, OwnerRequest)>> {
        self.deferred.as_mut()?.queue_for(id)
    }

    /// Releases the requests of a log that has opened, or starts opening more logs. Returns true if
    /// it made progress.
    pub(crate) fn open_deferred(&mut self, cx: &mut Context) -> bool {
        let Some(deferred) = &mut self.deferred else { return false };
        if let Some(id) = deferred.take_opened(&self.partitions) {
            // The requests of a diverged log keep waiting for the renewal (`lifecycle/renewal.rs`).
            if !deferred.diverged.contains(&id) {
                let requests = deferred.requests.remove(&id).unwrap_or_default();
                self.on_deferred_open(cx, id, requests);
            }
            return true;
        }

        let ids = deferred.next_batch();
        let on_disk = Arc::clone(&deferred.on_disk);
        for id in &ids {
            if let Some(topic) = cx.image.topic_by_id(id.topic).cloned()
                && let Some(partition) = topic.partition(id.index)
            {
                self.open_partition(cx, &topic, partition, Some(&on_disk));
            }
        }
        !ids.is_empty()
    }

    /// Reports a deferred log's open transactions, and queues its waiting requests again.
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
