//! Collects a partition's small batches for `millrace.merge.ms`, and appends them as one.
//!
//! ```text
//!  small batch ─▶ open window ─▶ queue: compressed in any order ─▶ appended in order ─▶ responses
//!  other append ─ closes it ───▶
//! ```
//!
//! A merged batch takes the path of any other append, under a ticket of its own. Its response is
//! then copied to its *members*, the requests whose records it has.

mod compressor;
mod pacing;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millrace_engine::merge::MergedBatch;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_io::{Completion, Computed, Mono, ShardId};
use millrace_net::ErrorCode;

use self::compressor::{Compressed, Compressor, Finished, compress_here};
use self::pacing::{Arrivals, Backoffs};
use crate::shard::context::{
    Acks, AppendFailure, Appended, Context, MergeRequest, MessageBatch, OwnerRequest,
    OwnerResponse, PartitionId, Recipient,
};
use crate::shard::network::TURN_NS;
use crate::shard::replicas::{ReplicaMessage, Replicas, Timer};

/// The shard compresses a batch itself if another thread has not done so within this time.
const OFFLOAD_TIMEOUT_MS: u64 = 1_000;
/// Uncompressed records may take one of this many parts of the memory for requests in flight.
const MEMORY_PARTS: usize = 2;

#[derive(Debug)]
pub(crate) enum MergeMessage {
    Compress {
        origin: ShardId,
        key: Key,
        batch: Arc<MergedBatch>,
    },
    Compressed(ShardId, Finished),
    /// This connection of the receiver opens no window until then.
    BackOff(Key, Mono),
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
}

impl Member {
    fn respond(&self, cx: &mut Context, result: &Result<Appended, AppendFailure>) {
        let result = result.clone().map(|merged| Appended {
            base_offset: merged.base_offset + i64::from(self.offset_delta),
            ..merged
        });
        cx.respond(self.ticket, OwnerResponse::Appended(result));
    }
}

/// A merged batch that still accepts members.
#[derive(Debug)]
struct Window {
    batch: MergedBatch,
    members: Vec<Member>,
    start: Mono,
    /// The earliest time at which a member has waited long enough.
    end: Mono,
    timer: Option<Mono>,
}

/// A merged batch from the end of its window until its response.
#[derive(Debug)]
struct Closed {
    partition: PartitionId,
    members: Vec<Member>,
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
    Other(Ticket, OwnerRequest),
}

#[derive(Debug, Default)]
struct Merger {
    window: Option<Window>,
    /// The limit on requests in flight bounds this queue.
    queue: VecDeque<Queued>,
    arrivals: Arrivals,
}

#[derive(Debug)]
pub(super) struct Merges {
    /// The partitions that have received a batch to merge.
    mergers: BTreeMap<PartitionId, Merger>,
    closed: Slab<Closed>,
    /// The size of the records in open windows and in compressions.
    uncompressed_bytes: usize,
    compressor: Compressor,
    backoffs: Backoffs,
}

impl Merges {
    pub(super) fn new(cx: &Context) -> Self {
        Self {
            mergers: BTreeMap::new(),
            closed: Slab::new(REQUESTS_MAX),
            uncompressed_bytes: 0,
            compressor: Compressor::new(cx),
            backoffs: Backoffs::default(),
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
    /// Returns whether a connection of this shard has recently been slowed down by merging.
    pub(crate) fn is_backing_off(&self, cx: &Context, client: Key) -> bool {
        self.merges.backoffs.contains(client, cx.now.mono)
    }

    /// Adds an admitted batch to its partition's window.
    #[inline(never)]
    pub(super) fn merge(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: &MergeRequest,
    ) {
        let &MergeRequest { ref batch, acks, client, window_ms, is_pipelined, is_backing_off } =
            request;
        let now = cx.now.mono;
        let must_flush = self.merges.must_flush(cx);

        let mut merger = self.merges.mergers.entry(id).or_default();
        let expects_more =
            merger.arrivals.record(now, (ticket.origin, client), window_ms, is_pipelined);
        if merger.window.as_ref().is_some_and(|window| !window.batch.accepts(batch)) {
            self.close_window(cx, id);
            merger = self.merges.mergers.entry(id).or_default();
        }

        let is_alone = merger.window.is_none() && !expects_more;
        if is_alone && let Some(batch) = batch.unchanged() {
            return self.serve_after_merges(cx, id, ticket, OwnerRequest::Append { batch, acks });
        }

        let window = merger.window.get_or_insert_with(|| Window {
            batch: MergedBatch::for_batch(batch),
            members: Vec::new(),
            start: now,
            // A window without a length still collects the batches of this turn.
            end: if is_backing_off { now } else { merger.arrivals.window_end(now, window_ms) },
            timer: None,
        });
        let bytes_before = window.batch.body_bytes();
        let offset_delta = window.batch.push(batch);
        window.members.push(Member { ticket, client, acks, offset_delta });
        self.merges.uncompressed_bytes += window.batch.body_bytes() - bytes_before;

        if is_alone || must_flush {
            return self.close_window(cx, id);
        }
        window.end = window.end.min(now.plus_ms(window_ms));
        self.deadlines.reset(
            &mut window.timer,
            Some(window.end),
            Timer::Merge(MergeTimer::Window(id)),
        );
    }

    /// Serves a request. An append first waits for the small batches that arrived before it.
    #[inline(never)]
    pub(super) fn serve_after_merges(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        if matches!(request, OwnerRequest::Append { .. } | OwnerRequest::AppendInTransaction { .. })
        {
            self.close_window(cx, id);
            if let Some(merger) = self.merges.mergers.get_mut(&id)
                && !merger.queue.is_empty()
            {
                return merger.queue.push_back(Queued::Other(ticket, request));
            }
        }
        self.serve(cx, id, ticket, request);
    }

    /// Starts the compression of a partition's window, if it has one.
    fn close_window(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(merger) = self.merges.mergers.get_mut(&id) else { return };
        let Some(Window { batch, members, mut timer, .. }) = merger.window.take() else { return };
        self.deadlines.reset(&mut timer, None, Timer::Merge(MergeTimer::Window(id)));

        if self.merges.closed.is_full() {
            self.merges.uncompressed_bytes -= batch.body_bytes();
            for member in members {
                member.respond(cx, &Err(ErrorCode::RequestTimedOut.into()));
            }
            return;
        }

        let batch = Arc::new(batch);
        let deadline = cx.now.mono.plus_ms(OFFLOAD_TIMEOUT_MS);
        let stage = Stage::Compressing { batch: Arc::clone(&batch), deadline };
        let key = self.merges.closed.insert(Closed { partition: id, members, stage });
        merger.queue.push_back(Queued::Merged(key));

        if !self.merges.must_flush(cx) && self.merges.compressor.try_offload(cx, key, &batch) {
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
                Queued::Other(ticket, request) => {
                    self.serve(cx, id, ticket, request);
                    continue;
                }
            };

            let closed = self.merges.closed.get_mut(key).expect("a queued batch has no response");
            let ticket = cx.ticket(key, Recipient::Merges.item());
            match std::mem::replace(&mut closed.stage, Stage::Appending) {
                Stage::Compressed(Ok(batch)) => {
                    let needs_isr = closed.members.iter().any(|member| member.acks == Acks::All);
                    let acks = if needs_isr { Acks::AllAdmitted } else { Acks::Leader };
                    self.serve(cx, id, ticket, OwnerRequest::Append { batch, acks });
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
        let Some(Merger { window: Some(window), arrivals, .. }) = self.merges.mergers.get_mut(&id)
        else {
            unreachable!("closing a window cancels its timer")
        };

        // Windows that end together are spread over several turns.
        if cx.work_ns > TURN_NS {
            let next_turn = cx.now.mono.next_turn();
            return self.deadlines.reset(&mut window.timer, Some(next_turn), Timer::Merge(timer));
        }

        let senders = window.members.iter().map(|member| (member.ticket.origin, member.client));
        if window.end > window.start
            && let Some((slowed, until)) = arrivals.end_window(window.start, window.end, senders)
        {
            for (shard, client) in slowed {
                cx.send(shard, ReplicaMessage::Merge(MergeMessage::BackOff(client, until)));
            }
        }
        self.close_window(cx, id);
    }

    pub(super) fn on_merge_message(&mut self, cx: &mut Context, message: MergeMessage) {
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
            MergeMessage::BackOff(client, until) => self.merges.backoffs.insert(client, until),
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
        self.close_window(cx, id);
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
