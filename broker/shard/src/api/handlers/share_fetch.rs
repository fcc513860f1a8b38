//! ShareFetch and ShareAcknowledge, versions 1 and 2. The latter is served as a fetch of nothing.
//!
//! Acknowledgements go to their partitions first. The fetch then finds out from all partitions at
//! once which have records, and acquires from those one after the other, because they share one
//! record limit. It responds when the acknowledgements are stored, and it has records or has waited
//! long enough.

mod response;
mod session;

use std::collections::VecDeque;
use std::sync::Arc;

use millrace_io::slab::Key;
use millrace_io::{Chunk, Mono};
use millrace_net::messages::share_acknowledge::ShareAcknowledgeRequest;
use millrace_net::messages::share_fetch::{AcknowledgementBatch, PartitionData, ShareFetchRequest};
use millrace_net::share_fetch::CLOSING_EPOCH;
use millrace_net::{ApiKey, ErrorCode};
use millrace_share::{Demand, Member, ShareError};

use crate::api::Handler;
use crate::api::requests::Pending;
use crate::api::table::Handled;
use crate::context::shares::{AcquireLimits, ShareAction, ShareRequest, ShareResponse};
use crate::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::coordinators::CoordinatorsMut;
use crate::network::{ReplyTo, Request};

/// The acquire modes of a request.
const BATCH_OPTIMIZED: i8 = 0;
const RECORD_LIMIT: i8 = 1;

/// The limit on a response's records, which keeps the frame's length within 31 bits.
const RESPONSE_BYTES_MAX: u32 = 1 << 30;
/// Debug builds check a request with up to this many partitions after each input. For a larger one,
/// that would take quadratic time.
const CHECKED_PARTS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The partition may have records, and the fetch will request them.
    Ready,
    /// A request to the partition is in flight.
    Requested,
    /// The partition will wake the fetch.
    Waiting,
    Done,
}

/// One partition of a request or of its session.
#[derive(Debug)]
struct Part {
    id: PartitionId,
    stage: Stage,
    waiter: Option<u64>,
    /// The request's acknowledgements, if it has any. The list is empty once they are sent.
    acknowledgements: Option<Vec<AcknowledgementBatch>>,
    /// The session requires the response to list the partition. `None` if it is not fetched.
    must_list: Option<bool>,
    /// The share partition is loading or its window is full. As in Kafka, it is then not listed.
    is_blocked: bool,
    data: PartitionData,
    records: Option<Chunk>,
}

impl Part {
    fn end(&mut self, error: Option<ShareError>) {
        self.stage = Stage::Done;
        self.waiter = None;
        if let Some(error) = error {
            self.is_blocked = false;
            (self.data.error_code, self.data.error_message) = error.into_fields();
        }
    }

    fn fail_acknowledgements(&mut self, error: ShareError) {
        (self.data.acknowledge_error_code, self.data.acknowledge_error_message) =
            error.into_fields();
    }
}

/// A request in progress.
#[derive(Debug)]
pub(crate) struct ShareFetch {
    to: ReplyTo,
    member: Arc<Member>,
    closes_session: bool,
    /// The partitions, in the order of their ids.
    parts: Vec<Part>,
    /// The indexes of the parts that are ready, in the order in which they are served.
    ready: VecDeque<u32>,
    /// The number of parts that are requested, and of those that are waiting.
    requested: usize,
    waiting: usize,
    /// The number of parts whose acknowledgements are not stored yet.
    unconfirmed: usize,
    /// The index of the part that is served first. It rotates, so that no partition starves.
    first: u32,
    /// What is left of the request's limits. `min_bytes` applies to each partition.
    limits: AcquireLimits,
    /// The request's `MinBytes` is not positive, so it does not wait at the end of a log.
    accepts_nothing: bool,
    /// The end of the wait, or `None` once the fetch waits no longer.
    deadline: Option<Mono>,
    timer: Option<Mono>,
    parked: Option<Mono>,
    /// The requests to send to the parts with these indexes.
    outgoing: Vec<(u32, ShareAction)>,
}

impl ShareFetch {
    /// Queues the acknowledgements and, with several partitions, a check of each for records.
    fn begin(&mut self) {
        let fetched = self.parts.iter().filter(|part| part.stage == Stage::Ready).count();
        // If all partitions together have the minimum, one of them has at least its share.
        let min_bytes = self.limits.min_bytes.div_ceil(fetched.max(1) as u64);
        self.limits.min_bytes = min_bytes;

        for (index, part) in (0..).zip(&mut self.parts) {
            if let Some(batches) =
                part.acknowledgements.as_mut().filter(|batches| !batches.is_empty())
            {
                self.unconfirmed += 1;
                self.outgoing.push((index, ShareAction::Acknowledge(std::mem::take(batches))));
            }
            if part.stage == Stage::Ready && fetched == 1 {
                self.ready.push_back(index);
            } else if part.stage == Stage::Ready {
                part.stage = Stage::Requested;
                self.requested += 1;
                self.outgoing.push((index, ShareAction::Watch { min_bytes }));
            }
        }
    }

    /// Applies a partition's response: first to the counters, then to the part at `index`.
    fn on_response(&mut self, index: u32, response: ShareResponse) {
        let Some(part) = self.parts.get_mut(index as usize) else {
            debug_assert!(false, "the ticket names the unknown part {index}");
            return;
        };

        match (&response, part.stage) {
            (ShareResponse::Acknowledged(_), _) => self.unconfirmed -= 1,
            (ShareResponse::Woken | ShareResponse::Unloaded(_), Stage::Waiting) => {
                self.waiting -= 1;
            }
            // The wake-up was already on its way when the part stopped waiting.
            (ShareResponse::Woken | ShareResponse::Unloaded(_), _) => return,
            (_, stage) => {
                debug_assert_eq!(stage, Stage::Requested, "part {index} got {response:?}");
                self.requested -= 1;
            }
        }

        match response {
            ShareResponse::Acknowledged(Ok(())) => {}
            ShareResponse::Acknowledged(Err(error)) => part.fail_acknowledgements(error),
            ShareResponse::Acquired(acquired, records) => {
                let limits = &mut self.limits;
                limits.demand.records -= acquired
                    .iter()
                    .map(|range| range.last_offset - range.first_offset + 1)
                    .sum::<i64>();
                limits.max_bytes = limits
                    .max_bytes
                    .saturating_sub(u32::try_from(records.len()).unwrap_or(u32::MAX));
                limits.is_first = false;
                // The fetch has records now, so it waits no longer.
                self.deadline = None;
                part.data.acquired_records = acquired;
                part.records = Some(records);
                part.end(None);
            }
            ShareResponse::Ready | ShareResponse::Woken => self.make_ready(index),
            ShareResponse::Waiting { waiter, is_at_end } => {
                part.stage = Stage::Waiting;
                part.waiter = Some(waiter);
                self.waiting += 1;
                part.is_blocked = !is_at_end;
                // A fetch without a minimum size does not wait at the end of a log.
                if is_at_end && self.accepts_nothing {
                    self.deadline = None;
                }
            }
            ShareResponse::Unloaded(_) if self.member.is_closed() => part.end(None),
            ShareResponse::Unloaded(error) => part.end(Some(error)),
            ShareResponse::Ended(error) => part.end(error),
        }
    }

    /// Queues a part for an acquisition. The queue starts at the index `first` and wraps around.
    fn make_ready(&mut self, index: u32) {
        let part = &mut self.parts[index as usize];
        part.stage = Stage::Ready;
        part.is_blocked = false;
        let rank = |index: u32| index.wrapping_sub(self.first);
        self.ready.insert(self.ready.partition_point(|other| rank(*other) < rank(index)), index);
    }

    /// Decides the next requests. Returns true if the response is complete.
    fn advance(&mut self) -> bool {
        if self.requested > 0 {
            return false;
        }

        if self.deadline.is_none() && self.limits.min_bytes > 1 {
            // The wait is over, so the fetch takes the records that were too few.
            self.limits.min_bytes = 1;
            self.waiting = 0;
            let waiting = (0..).zip(&self.parts).filter(|(_, part)| part.stage == Stage::Waiting);
            for index in waiting.map(|(index, _)| index).collect::<Vec<_>>() {
                self.make_ready(index);
            }
        }

        if self.limits.demand.records > 0
            && let Some(index) = self.ready.pop_front()
        {
            let part = &mut self.parts[index as usize];
            part.stage = Stage::Requested;
            self.requested = 1;
            // The remaining bytes are divided equally among the parts that are ready.
            let max_bytes =
                self.limits.max_bytes / u32::try_from(self.ready.len() + 1).unwrap_or(u32::MAX);
            let limits = AcquireLimits { max_bytes, waiter: part.waiter.take(), ..self.limits };
            self.outgoing.push((index, ShareAction::Acquire(limits)));
            return false;
        }

        let awaits_records = self.deadline.is_some() && self.waiting > 0 && self.ready.is_empty();
        if awaits_records {
            return false;
        }

        // Nothing more is acquired, so the remaining parts end.
        if self.waiting > 0 || !self.ready.is_empty() {
            for (index, part) in (0..).zip(&mut self.parts) {
                if let Some(waiter) = part.waiter {
                    self.outgoing.push((index, ShareAction::Unwatch(waiter)));
                }
                part.end(None);
            }
        }
        self.ready.clear();
        self.waiting = 0;
        self.deadline = None;
        self.unconfirmed == 0
    }

    /// Asserts that the counters and the queue agree with the stages of the parts.
    fn check_invariants(&self) {
        let count = |stage| self.parts.iter().filter(|part| part.stage == stage).count();
        debug_assert_eq!(self.requested, count(Stage::Requested));
        debug_assert_eq!(self.waiting, count(Stage::Waiting));
        debug_assert_eq!(self.ready.len(), count(Stage::Ready));
        debug_assert!(
            self.ready.iter().all(|index| self.parts[*index as usize].stage == Stage::Ready)
        );

        let acknowledging = self.parts.iter().filter(|part| part.acknowledgements.is_some());
        debug_assert!(self.unconfirmed <= acknowledging.count());
    }
}

impl Handler<'_> {
    pub(crate) fn handle_share_fetch(&mut self, request: &Request) -> Handled {
        let to = &request.to;
        let mut body: ShareFetchRequest = if to.api == ApiKey::ShareFetch {
            request.decode()?
        } else {
            request.decode::<ShareAcknowledgeRequest>()?.into()
        };

        let deadline = self.cx.now.mono.plus_ms(u64::try_from(body.max_wait_ms).unwrap_or(0));
        let (member, parts) = match self.enter_share_session(to, &mut body) {
            Ok(entered) => entered,
            // The delay keeps the client from retrying in a tight loop.
            Err(error) if error.code == ErrorCode::ShareSessionLimitReached => {
                let key = self.park(to, Pending::ShareLimit(Box::new((*to, deadline))));
                self.set_deadline(deadline, key);
                return Ok(());
            }
            Err(error) => {
                self.refuse_share_request(to, error);
                return Ok(());
            }
        };

        // Negative limits count as 0.
        let bytes_max = self.network.fetch_bytes_max(self.cx, request).min(RESPONSE_BYTES_MAX);
        let max_bytes = u32::try_from(body.max_bytes).unwrap_or(0).min(bytes_max);
        let demand = Demand {
            records: if body.max_bytes > 0 { body.max_records.into() } else { 0 },
            unit_size: body.batch_size.into(),
            is_strict: body.share_acquire_mode == RECORD_LIMIT,
        };
        let min_bytes = u32::try_from(body.min_bytes).unwrap_or(0).min(max_bytes).max(1).into();

        let fetch = ShareFetch {
            to: *to,
            member,
            closes_session: body.share_session_epoch == CLOSING_EPOCH,
            // The epoch grows with each request, so the partitions take turns at being first.
            first: body.share_session_epoch.unsigned_abs()
                % u32::try_from(parts.len().max(1)).unwrap_or(1),
            parts,
            ready: VecDeque::new(),
            requested: 0,
            waiting: 0,
            unconfirmed: 0,
            limits: AcquireLimits { demand, min_bytes, max_bytes, is_first: true, waiter: None },
            accepts_nothing: body.min_bytes <= 0,
            deadline: (body.max_wait_ms > 0).then_some(deadline),
            timer: None,
            parked: None,
            outgoing: Vec::new(),
        };

        let key = self.park(to, Pending::ShareFetch(Box::new(fetch)));
        self.with_share_fetch(key, ShareFetch::begin);
        Ok(())
    }

    pub(crate) fn on_share_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        if let OwnerResponse::Share(response) = response {
            self.with_share_fetch(key, |fetch| fetch.on_response(item, *response));
        }
    }

    /// Ends the wait of a share fetch, if `key` belongs to one.
    /// A request that found no room for its session gets its delayed refusal.
    pub(crate) fn expire_share_fetch(&mut self, key: Key) {
        if let Some(Pending::ShareLimit(refused)) = self.api.requests.get(key) {
            let (to, deadline) = **refused;
            self.api.requests.remove(key);
            self.clear_deadline(deadline, key);
            let message = "The broker has reached group.share.max.share.sessions.";
            self.refuse_share_request(
                &to,
                ShareError::new(ErrorCode::ShareSessionLimitReached, message),
            );
        }
        self.with_share_fetch(key, |fetch| fetch.deadline = None);
    }

    /// Passes an input to a request, and sends its next requests or its response.
    fn with_share_fetch(&mut self, key: Key, step: impl FnOnce(&mut ShareFetch)) {
        let Self { api, coordinators: state, cx, network, replicas, .. } = self;
        // Timeouts and disconnections also pass the keys of other requests.
        let Some(Pending::ShareFetch(fetch)) = api.requests.get_mut(key) else { return };

        if let Some(since) = fetch.parked.take() {
            fetch.to.park_ns += cx.now.mono.since(since);
        }
        step(fetch);

        fetch.deadline.take_if(|at| *at <= cx.now.mono);
        // A client that has disconnected acquires nothing more, but its acknowledgements complete.
        if network.client(fetch.to.client).is_none() {
            fetch.limits.demand.records = 0;
        }

        let is_complete = fetch.advance();
        if fetch.parts.len() <= CHECKED_PARTS_MAX {
            fetch.check_invariants();
        }
        if fetch.requested == 0 {
            fetch.parked = if fetch.deadline.is_some() { Some(cx.now.mono) } else { None };
            api.deadlines.reset(&mut fetch.timer, fetch.deadline, key);
        }

        let mut coordinators = CoordinatorsMut { state, cx, network, replicas };
        for (index, action) in fetch.outgoing.drain(..) {
            let request = Box::new(ShareRequest { member: Arc::clone(&fetch.member), action });
            let ticket = coordinators.cx.ticket(key, index);
            coordinators.request(
                fetch.parts[index as usize].id,
                ticket,
                OwnerRequest::Share(request),
            );
        }

        if is_complete && let Some(Pending::ShareFetch(fetch)) = self.api.requests.remove(key) {
            self.leave_share_session(&fetch);
            self.respond_to_share_fetch(*fetch);
        }
    }
}
