//! Collects a partition's small batches for `millrace.merge.ms`, and appends them as one.
//!
//! ```text
//!  small batch ─▶ waiting window ─▶ queue: compressed in any order ─▶ appended in order ─▶ responses
//!              └▶ passing window, which ends with the turn ─────────▶
//!  other append ────────────────────────────────────────────────────▶
//! ```
//!
//! Order holds only within a connection. A batch closes a window, or joins the queue, only if an
//! earlier batch of its connection is there. `network/merge_pacing.rs` decides who may wait.
//!
//! A merged batch takes the path of any other append, under a ticket of its own. Its response is
//! then copied to its *members*, the requests whose records it has.

mod compressor;
mod invariants;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use millrace_engine::merge::MergedBatch;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_io::{Completion, Computed, Mono, ShardId};
use millrace_net::ErrorCode;

use self::compressor::{Compressed, Compressor, Finished, compress_here};
use crate::context::{
    Acks, AppendFailure, Appended, Context, MergeRequest, MessageBatch, OwnerRequest,
    OwnerResponse, PartitionId, Recipient,
};
use crate::network::{Network, TURN_NS};
use crate::replicas::{ReplicaMessage, Replicas, Timer};

/// The shard compresses a batch itself if another thread has not done so within this time.
const OFFLOAD_TIMEOUT_MS: u64 = 1_000;
/// Uncompressed records may take one of this many parts of the memory for requests in flight.
const MEMORY_PARTS: usize = 2;
/// With at most this many partitions, debug builds check the invariants as each window expires.
const CHECKED_MERGERS_MAX: usize = 16;

/// A connection, with the shard that serves it.
type SenderId = (ShardId, Key);

#[derive(Debug)]
pub(crate) enum MergeMessage {
    Compress {
        origin: ShardId,
        key: Key,
        batch: Arc<MergedBatch>,
    },
    Compressed(ShardId, Finished),
    /// Ends a passing window. A shard sends this to itself, so it follows the runnable requests.
    EndPassing(PartitionId),
    /// A window has delayed a response to this connection of the receiver.
    Held {
        client: Key,
        held_ns: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MergeTimer {
    Window(PartitionId),
    Offload(Key),
}

#[derive(Debug)]
struct Member {
    ticket: Ticket,
    client: Key,
    acks: Acks,
    /// The position of the request's first record in the merged batch.
    offset_delta: i32,
    arrived: Mono,
    /// The time until the merged batch was appended.
    held_ns: u64,
}

impl Member {
    const fn sender(&self) -> SenderId {
        (self.ticket.origin, self.client)
    }

    fn respond(&self, cx: &mut Context, result: &Result<Appended, AppendFailure>) {
        if self.held_ns > 0 {
            let held = MergeMessage::Held { client: self.client, held_ns: self.held_ns };
            cx.send(self.ticket.origin, ReplicaMessage::Merge(held));
        }

        let result = result.clone().map(|merged| Appended {
            base_offset: merged.base_offset + i64::from(self.offset_delta),
            ..merged
        });
        cx.respond(self.ticket, OwnerResponse::Appended(result));
    }
}

/// One of a partition's two windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    /// It lasts for `millrace.merge.ms`.
    Waiting,
    /// It collects only the batches of this turn.
    Passing,
}

/// A merged batch that still accepts members.
#[derive(Debug)]
struct Window {
    batch: MergedBatch,
    members: Vec<Member>,
    senders: BTreeSet<SenderId>,
    /// The earliest time at which a member has waited long enough. A passing window has none.
    timer: Option<Mono>,
}

/// A merged batch from the end of its window until its response.
#[derive(Debug)]
struct Closed {
    partition: PartitionId,
    members: Vec<Member>,
    senders: BTreeSet<SenderId>,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Compressing { batch: Arc<MergedBatch>, deadline: Mono },
    Compressed(Compressed),
    Appending,
}

/// An append that waits for its own compression or for an earlier one.
#[derive(Debug)]
enum Queued {
    Merged(Key),
    Other(SenderId, Ticket, OwnerRequest),
}

#[derive(Debug, Default)]
struct Merger {
    waiting: Option<Window>,
    passing: Option<Window>,
    /// The limit on requests in flight bounds this queue.
    queue: VecDeque<Queued>,
    /// The latest batch that was allowed to wait.
    last_arrival: Option<(Mono, SenderId)>,
}

impl Merger {
    const fn window(&mut self, lane: Lane) -> &mut Option<Window> {
        match lane {
            Lane::Waiting => &mut self.waiting,
            Lane::Passing => &mut self.passing,
        }
    }

    /// Records a batch. It waits if it may, and if there is another to share a window with.
    fn choose_lane(&mut self, now: Mono, sender: SenderId, request: &MergeRequest) -> Lane {
        if !request.may_wait {
            return Lane::Passing;
        }

        let expects_more = self.last_arrival.replace((now, sender)).is_some_and(|(at, last)| {
            now <= at.plus_ms(request.window_ms) && (request.is_pipelined || sender != last)
        });
        if expects_more || self.waiting.is_some() { Lane::Waiting } else { Lane::Passing }
    }

    /// Returns the window that has batches of a connection.
    fn lane_of(&self, sender: SenderId) -> Option<Lane> {
        [(Lane::Waiting, &self.waiting), (Lane::Passing, &self.passing)]
            .into_iter()
            .find_map(|(lane, window)| window.as_ref()?.senders.contains(&sender).then_some(lane))
    }

    /// Returns whether the queue has batches of a connection.
    fn has_queued(&self, closed: &Slab<Closed>, sender: SenderId) -> bool {
        self.queue.iter().any(|queued| match queued {
            Queued::Merged(key) => {
                closed.get(*key).is_some_and(|closed| closed.senders.contains(&sender))
            }
            Queued::Other(other, ..) => *other == sender,
        })
    }
}

#[derive(Debug)]
pub(super) struct Merges {
    /// The partitions that have received a batch to merge.
    mergers: BTreeMap<PartitionId, Merger>,
    closed: Slab<Closed>,
    /// The size of the records in open windows and in compressions.
    uncompressed_bytes: usize,
    compressor: Compressor,
}

impl Merges {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            mergers: BTreeMap::new(),
            closed: Slab::new(REQUESTS_MAX),
            uncompressed_bytes: 0,
            compressor: Compressor::new(cx),
        }
    }

    #[inline]
    pub(super) fn is_unused(&self) -> bool {
        self.mergers.is_empty()
    }

    /// Returns whether records must be compressed at once, and on this shard.
    fn must_flush(&self, cx: &Context) -> bool {
        cx.is_stopping()
            || self.uncompressed_bytes > cx.setup.shared.memory.shard.in_flight / MEMORY_PARTS
    }

    /// Responds to the members with `acks=1`, while the others wait for the ISR.
    #[inline(never)]
    pub(super) fn on_written(&mut self, cx: &mut Context, key: Key, appended: Appended) {
        let closed = self.closed.get_mut(key).expect("the batch has no response yet");
        for member in closed.members.extract_if(.., |member| member.acks == Acks::Leader) {
            member.respond(cx, &Ok(appended));
        }
    }
}

impl Replicas {
    /// Adds an admitted batch to one of its partition's windows.
    #[inline(never)]
    pub(super) fn merge(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: &MergeRequest,
    ) {
        let &MergeRequest { ref batch, acks, client, window_ms, .. } = request;
        let sender = (ticket.origin, client);
        let now = cx.now.mono;
        let must_flush = self.merges.must_flush(cx);

        let mut merger = self.merges.mergers.entry(id).or_default();
        let lane = merger.choose_lane(now, sender, request);
        if lane == Lane::Passing
            && let Some(batch) = batch.unchanged()
        {
            let request = OwnerRequest::Append { batch, acks, client: Some(client) };
            return self.serve_after_merges(cx, id, ticket, request);
        }

        let earlier = merger.lane_of(sender).filter(|earlier| *earlier != lane);
        let is_full = merger.window(lane).as_ref().is_some_and(|open| !open.batch.accepts(batch));
        for ending in earlier.into_iter().chain(is_full.then_some(lane)) {
            self.close_window(cx, id, ending);
            merger = self.merges.mergers.entry(id).or_default();
        }

        let window = merger.window(lane).get_or_insert_with(|| Window {
            batch: MergedBatch::for_batch(batch),
            members: Vec::new(),
            senders: BTreeSet::new(),
            timer: None,
        });
        let bytes_before = window.batch.body_bytes();
        let offset_delta = window.batch.push(batch);
        window.members.push(Member {
            ticket,
            client,
            acks,
            offset_delta,
            arrived: now,
            held_ns: 0,
        });
        window.senders.insert(sender);
        self.merges.uncompressed_bytes += window.batch.body_bytes() - bytes_before;

        if must_flush {
            self.close_window(cx, id, lane);
        } else if lane == Lane::Waiting {
            let own_end = now.plus_ms(window_ms);
            let end = window.timer.map_or(own_end, |end| end.min(own_end));
            self.deadlines.reset(
                &mut window.timer,
                Some(end),
                Timer::Merge(MergeTimer::Window(id)),
            );
        } else if window.members.len() == 1 {
            cx.send(cx.id, ReplicaMessage::Merge(MergeMessage::EndPassing(id)));
        }
    }

    /// Serves a request. An append first waits for the earlier batches of its connection. A
    /// transactional request has none, because it runs alone.
    #[inline(never)]
    pub(super) fn serve_after_merges(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        if let OwnerRequest::Append { client: Some(client), .. } = request
            && let Some(merger) = self.merges.mergers.get(&id)
        {
            let sender = (ticket.origin, client);
            if let Some(lane) = merger.lane_of(sender) {
                self.close_window(cx, id, lane);
            }

            if let Some(merger) = self.merges.mergers.get_mut(&id)
                && merger.has_queued(&self.merges.closed, sender)
            {
                return merger.queue.push_back(Queued::Other(sender, ticket, request));
            }
        }
        self.serve(cx, id, ticket, request);
    }

    /// Starts the compression of a partition's window, if it has one.
    fn close_window(&mut self, cx: &mut Context, id: PartitionId, lane: Lane) {
        let Some(merger) = self.merges.mergers.get_mut(&id) else { return };
        let Some(Window { batch, members, senders, mut timer }) = merger.window(lane).take() else {
            return;
        };
        self.deadlines.reset(&mut timer, None, Timer::Merge(MergeTimer::Window(id)));

        if self.merges.closed.is_full() {
            self.merges.uncompressed_bytes -= batch.body_bytes();
            for member in members {
                member.respond(cx, &Err(ErrorCode::RequestTimedOut.into()));
            }
            return;
        }

        let overtakes = lane == Lane::Passing
            && !senders.iter().any(|sender| merger.has_queued(&self.merges.closed, *sender));
        let batch = Arc::new(batch);
        let deadline = cx.now.mono.plus_ms(OFFLOAD_TIMEOUT_MS);
        let stage = Stage::Compressing { batch: Arc::clone(&batch), deadline };
        let key = self.merges.closed.insert(Closed { partition: id, members, senders, stage });
        if overtakes {
            merger.queue.push_front(Queued::Merged(key));
            return self.compress_now(cx, key);
        }

        merger.queue.push_back(Queued::Merged(key));
        if lane == Lane::Waiting
            && !self.merges.must_flush(cx)
            && self.merges.compressor.try_offload(cx, key, &batch)
        {
            self.deadlines.add(deadline, Timer::Merge(MergeTimer::Offload(key)));
        } else {
            self.compress_now(cx, key);
        }
    }

    /// Compresses a batch on this shard, unless it is compressed already.
    fn compress_now(&mut self, cx: &mut Context, key: Key) {
        if let Some(Closed { stage: Stage::Compressing { batch, .. }, .. }) =
            self.merges.closed.get(key)
        {
            let finished =
                Finished { key, batch: Arc::clone(batch), result: compress_here(cx, batch) };
            self.on_compressed(cx, finished);
        }
    }

    fn on_compressed(&mut self, cx: &mut Context, finished: Finished) {
        // Another thread's result may come after its timeout, and even after the key was reused.
        let Some(closed) = self.merges.closed.get_mut(finished.key) else { return };
        let Stage::Compressing { batch, deadline } = &closed.stage else { return };
        if !Arc::ptr_eq(batch, &finished.batch) {
            return;
        }

        self.deadlines.remove(*deadline, Timer::Merge(MergeTimer::Offload(finished.key)));
        self.merges.uncompressed_bytes -= batch.body_bytes();
        closed.stage = Stage::Compressed(finished.result);

        let id = closed.partition;
        self.append_queued(cx, id);
    }

    /// Appends a partition's queue, up to the first batch that is still being compressed.
    fn append_queued(&mut self, cx: &mut Context, id: PartitionId) {
        while let Some(merger) = self.merges.mergers.get_mut(&id)
            && let Some(queued) = merger.queue.pop_front()
        {
            let key = match queued {
                Queued::Merged(key) => key,
                Queued::Other(_, ticket, request) => {
                    self.serve(cx, id, ticket, request);
                    continue;
                }
            };

            let closed = self.merges.closed.get_mut(key).expect("a queued batch has no response");
            let ticket = cx.ticket(key, Recipient::Merges.item());
            match std::mem::replace(&mut closed.stage, Stage::Appending) {
                Stage::Compressed(Ok(batch)) => {
                    for member in &mut closed.members {
                        member.held_ns = cx.now.mono.since(member.arrived);
                    }

                    let needs_isr = closed.members.iter().any(|member| member.acks == Acks::All);
                    let acks = if needs_isr { Acks::AllAdmitted } else { Acks::Leader };
                    self.serve(cx, id, ticket, OwnerRequest::Append { batch, acks, client: None });
                }
                Stage::Compressed(Err(error)) => {
                    let message = Some(error.to_string());
                    let failure = AppendFailure { message, ..ErrorCode::UnknownServerError.into() };
                    cx.respond(ticket, OwnerResponse::Appended(Err(failure)));
                }
                stage @ Stage::Compressing { .. } => {
                    closed.stage = stage;
                    return merger.queue.push_front(Queued::Merged(key));
                }
                Stage::Appending => unreachable!("an appended batch has left the queue"),
            }
        }
    }

    /// Copies the response to a merged batch to its members.
    pub(crate) fn on_merged_response(
        &mut self,
        cx: &mut Context,
        key: Key,
        response: &OwnerResponse,
    ) {
        let OwnerResponse::Appended(result) = response else { unreachable!("it was an append") };
        let closed = self.merges.closed.remove(key).expect("an append has one response");
        for member in closed.members {
            member.respond(cx, result);
        }
    }

    pub(super) fn on_merge_timer(&mut self, cx: &mut Context, timer: MergeTimer) {
        let id = match timer {
            MergeTimer::Offload(key) => return self.compress_now(cx, key),
            MergeTimer::Window(id) => id,
        };
        let Some(Merger { waiting: Some(window), .. }) = self.merges.mergers.get_mut(&id) else {
            unreachable!("closing a window cancels its timer")
        };

        // Windows that end together are spread over several turns.
        if cx.work_ns > TURN_NS {
            let next_turn = cx.now.mono.next_turn();
            return self.deadlines.reset(&mut window.timer, Some(next_turn), Timer::Merge(timer));
        }

        if cfg!(debug_assertions) && self.merges.mergers.len() <= CHECKED_MERGERS_MAX {
            self.merges.check_invariants();
        }
        self.close_window(cx, id, Lane::Waiting);
    }

    pub(super) fn on_merge_message(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        message: MergeMessage,
    ) {
        match message {
            MergeMessage::Compress { origin, key, batch } => {
                let result = compress_here(cx, &batch);
                let response = MergeMessage::Compressed(cx.id, Finished { key, batch, result });
                cx.send(origin, ReplicaMessage::Merge(response));
            }
            MergeMessage::Compressed(shard, finished) => {
                self.merges.compressor.on_shard_returned(shard, &finished.batch);
                self.on_compressed(cx, finished);
            }
            MergeMessage::EndPassing(id) => self.close_window(cx, id, Lane::Passing),
            MergeMessage::Held { client, held_ns } => network.record_held(client, held_ns),
        }
    }

    /// Handles a result of the worker thread. If the worker has failed, the timeout takes over.
    pub(crate) fn on_merge_completion(
        &mut self,
        cx: &mut Context,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Computed { result, .. } = completion else {
            unreachable!("merging only computes")
        };
        self.merges.compressor.on_worker_returned();
        if let Some(finished) = result.ok().and_then(Computed::take) {
            self.on_compressed(cx, finished);
        }
    }

    /// Passes all that waits for a partition to its log, and forgets the partition.
    pub(super) fn flush_merger(&mut self, cx: &mut Context, id: PartitionId) {
        self.close_window(cx, id, Lane::Waiting);
        self.close_window(cx, id, Lane::Passing);
        while let Some(&Queued::Merged(key)) =
            self.merges.mergers.get(&id).and_then(|merger| merger.queue.front())
        {
            self.compress_now(cx, key);
        }
        self.merges.mergers.remove(&id);
    }

    /// Ends all windows, because the shard is stopping.
    pub(crate) fn flush_merges(&mut self, cx: &mut Context) {
        while let Some(&id) = self.merges.mergers.keys().next() {
            self.flush_merger(cx, id);
        }
        debug_assert_eq!(self.merges.uncompressed_bytes, 0);
    }
}
