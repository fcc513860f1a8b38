//! Validates the batches of a Produce request that do not fit in the turn in which it starts.
//!
//! Such requests take turns, one batch at a time. A batch that alone is too large for a turn goes to
//! a worker thread, of which the node has only as many as such batches fit in memory. The request's
//! connection starts nothing else meanwhile, which keeps a producer's batches in order.
//!
//! A request may first be *delegated*: a less busy shard validates as many of its batches as fit in
//! a turn, within its own limits, and returns the results. The connection's shard appends them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::validate::{Effort, Keys, Strictness, validate_within};
use millrace_engine::{BatchHeader, Codec, Origin, ProduceError, ValidatedBatch};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Computed, Op, ShardId, WallMs, Work};
use millrace_net::ErrorCode;

use super::{Waiting, failure};
use crate::api::Handler;
use crate::api::requests::Pending;
use crate::context::{Context, MessageBatch, TokenOwner, TopicInfo};
use crate::metrics::backpressure::Resource;
use crate::network::{Request, TURN_NS};
use crate::replicas::shard_balancer::{Balancer, decompression_ns};

/// The key of the timer for the next turn. No request has it.
pub(crate) const VALIDATION_TIMER: Key = Key { slot: u32::MAX, generation: 0 };

/// A batch that has not been validated.
#[derive(Clone, Debug)]
pub(crate) struct Unvalidated {
    pub ticket: Ticket,
    pub topic: Arc<TopicInfo>,
    pub index: i32,
    pub records: Bytes,
    pub origin: Origin,
}

type Validated = Result<ValidatedBatch, ProduceError>;

impl Unvalidated {
    fn validate(&self, now: WallMs, effort: &mut Effort) -> Validated {
        validate_within(&self.records, self.origin, &self.topic.rules, now, effort)
    }

    /// Returns `None` if the batch is too large for a shard's thread.
    fn validate_in_turn(&self, now: WallMs, effort: &mut Effort) -> Option<Validated> {
        effort.spent_ns += self.records.len();
        match self.validate(now, effort) {
            Err(error) if Effort::is_exceeded_by(&error) => None,
            validated => Some(validated),
        }
    }
}

/// Validates batches in order, until they have taken a turn or one is too large for a shard.
fn validate_first(
    batches: &VecDeque<Unvalidated>,
    now: WallMs,
    effort: &mut Effort,
) -> Vec<Validated> {
    let end_ns = effort.spent_ns + TURN_NS;
    let mut results = Vec::new();
    for batch in batches {
        let Some(validated) = batch.validate_in_turn(now, effort) else { break };
        results.push(validated);
        if effort.spent_ns >= end_ns {
            break;
        }
    }
    results
}

/// The shard to which a request is delegated, and the estimated work.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delegate {
    shard: ShardId,
    cost_ns: u64,
}

/// A message about a delegated request. `key` identifies it on the connection's shard.
#[derive(Debug)]
pub(crate) enum Delegation {
    Request {
        key: Key,
        batches: VecDeque<Unvalidated>,
    },
    /// The results are those of the first batches, in order.
    Response {
        key: Key,
        results: Vec<Validated>,
    },
}

/// A request that waits for a turn of this shard.
#[derive(Debug)]
enum Queued {
    Own(Key),
    Delegated { origin: ShardId, key: Key, batches: VecDeque<Unvalidated> },
}

/// The requests with unvalidated batches. Each connection has at most one.
#[derive(Debug)]
pub(crate) struct DeferredRequests {
    /// The requests that wait for a turn. The timer is set while there are any.
    inline: VecDeque<Queued>,
    /// The requests that wait for the worker thread, which has a batch of the first.
    offloaded: VecDeque<Key>,
    balancer: Balancer,
}

impl DeferredRequests {
    pub(crate) fn new(cx: &Context) -> Self {
        let balancer =
            Balancer::new(cx.id, cx.setup.shards, Arc::clone(&cx.setup.shared.shard_loads));
        Self { inline: VecDeque::new(), offloaded: VecDeque::new(), balancer }
    }
}

impl Handler<'_> {
    /// Decides from a request's first batch whether the request is delegated.
    #[inline(never)]
    pub(super) fn choose_delegate(
        &mut self,
        request: &Request,
        topic: &TopicInfo,
        records: &[u8],
    ) -> Option<Delegate> {
        let codec = BatchHeader::parse(records).ok()?.codec().ok()?;
        // Only full validation decompresses. A request quota would miss another shard's time.
        if codec == Codec::None
            || topic.rules.strictness != Strictness::Full
            || self.network.needs_turn_time()
        {
            return None;
        }

        let cost_ns = decompression_ns(codec, request.frame.len());
        let is_congested = self.network.is_congested();
        let balancer = &mut self.api.deferred_produces.balancer;
        let shard = balancer.choose(self.cx.now.mono, request.to.client, cost_ns, is_congested)?;

        (!self.cx.health.is_shard_stalled(shard)).then_some(Delegate { shard, cost_ns })
    }

    /// Queues a parked request that has unvalidated batches, here or on its delegate.
    pub(super) fn defer_validation(&mut self, key: Key, waiting: &Waiting) {
        if let Some(Delegate { shard, cost_ns }) = waiting.delegate {
            self.api.deferred_produces.balancer.on_sent(shard, cost_ns);
            self.cx.send(shard, Delegation::Request { key, batches: waiting.unvalidated.clone() });
        } else {
            self.queue_validation(Queued::Own(key));
        }
    }

    pub(crate) fn on_delegation(&mut self, from: ShardId, message: Delegation) {
        match message {
            Delegation::Request { key, batches } => {
                self.queue_validation(Queued::Delegated { origin: from, key, batches });
            }
            Delegation::Response { key, results } => {
                let delegate = self.deferred_request(key).delegate.take();
                let Delegate { shard, cost_ns } = delegate.expect("the request was delegated");
                self.api.deferred_produces.balancer.on_returned(shard, cost_ns);
                self.cx.counters.batches_delegated.add(results.len() as u64);

                if results.is_empty() {
                    // The first batch is too large for any shard.
                    self.offload(key);
                } else {
                    self.on_validated(key, results.into_iter().map(Some));
                }
            }
        }
    }

    fn queue_validation(&mut self, request: Queued) {
        if self.api.deferred_produces.inline.is_empty() {
            self.set_deadline(self.cx.now.mono.next_turn(), VALIDATION_TIMER);
        }
        self.api.deferred_produces.inline.push_back(request);
    }

    /// Validates waiting batches for one turn.
    pub(crate) fn validate_deferred(&mut self) {
        let mut effort = Effort::inline(self.cx.setup.shared.memory.shard.decompressed);
        while effort.spent_ns < TURN_NS
            && let Some(request) = self.api.deferred_produces.inline.pop_front()
        {
            let now = self.cx.now.wall;
            match request {
                Queued::Own(key) => {
                    let batch = &self.deferred_request(key).unvalidated[0];
                    match batch.validate_in_turn(now, &mut effort) {
                        Some(validated) => self.on_validated(key, [Some(validated)]),
                        None => self.offload(key),
                    }
                }
                Queued::Delegated { origin, key, batches } => {
                    let results = validate_first(&batches, now, &mut effort);
                    self.cx.send(origin, Delegation::Response { key, results });
                }
            }
        }
        self.cx.setup.shared.shard_loads.add(self.cx.id, effort.spent_ns);

        if !self.api.deferred_produces.inline.is_empty() {
            self.set_deadline(self.cx.now.mono.next_turn(), VALIDATION_TIMER);
        }
    }

    /// Queues a request for the worker thread, which starts on it at once if no other is queued.
    fn offload(&mut self, key: Key) {
        self.api.deferred_produces.offloaded.push_back(key);
        if self.api.deferred_produces.offloaded.len() == 1 {
            self.start_offloaded();
        } else {
            self.cx.report_backpressure(Resource::Decompression);
        }
    }

    /// Starts to validate the next batch of the first offloaded request on another thread.
    fn start_offloaded(&mut self) {
        let Some(&key) = self.api.deferred_produces.offloaded.front() else { return };
        let batch = self.deferred_request(key).unvalidated[0].clone();
        // Compaction, which requires keys, holds two copies of a batch while it rewrites it.
        let copies = if batch.topic.rules.keys == Keys::Required { 2 } else { 1 };
        let effort = Effort::unlimited(self.cx.setup.shared.memory.decompressed_bytes_max(copies));

        let work = Work::new((batch, self.cx.now.wall, effort), |(batch, now, mut effort)| {
            batch.validate(now, &mut effort)
        });
        let token = TokenOwner::Validation.token(0);
        self.cx.ops.push(Op::ComputeOffloaded { token, work });
    }

    /// Handles the result of the worker thread.
    pub(crate) fn on_offloaded_validation(&mut self, completion: Completion<MessageBatch>) {
        let Completion::Computed { result, .. } = completion else {
            unreachable!("validation only computes")
        };
        let key = self.api.deferred_produces.offloaded.pop_front().expect("a batch was offloaded");
        self.start_offloaded();
        self.on_validated(key, [result.ok().and_then(Computed::take)]);
    }

    /// Appends or rejects a request's first batches. A result of `None` means that the worker failed.
    fn on_validated(&mut self, key: Key, results: impl IntoIterator<Item = Option<Validated>>) {
        // The responses of partitions are queued, so none arrives while the state is taken out.
        let placeholder = Waiting::new(&self.deferred_request(key).to);
        let mut waiting = std::mem::replace(self.deferred_request(key), placeholder);
        for validated in results {
            let Unvalidated { ticket, topic, index, records, .. } =
                waiting.unvalidated.pop_front().expect("a batch was validated");
            let sent = match validated {
                Some(validated) => {
                    self.send_batch(&topic, index, records.len(), validated, ticket, &mut waiting)
                }
                None => Err(failure(ErrorCode::UnknownServerError)),
            };
            if let Err(failure) = sent {
                self.add_failure(&mut waiting, ticket.item, failure);
            }
            // The batch counted while it was unvalidated. `send_batch` has counted its own request.
            waiting.outstanding -= 1;
        }

        if waiting.unvalidated.is_empty() {
            self.network.resume_requests(waiting.to.client);
            self.start_produce_timeout(key, &mut waiting);
        } else {
            self.queue_validation(Queued::Own(key));
        }

        let is_complete = waiting.outstanding == 0;
        *self.deferred_request(key) = waiting;
        if is_complete {
            self.complete_produce(key);
        }
    }

    fn deferred_request(&mut self, key: Key) -> &mut Waiting {
        let Some(Pending::Produce(waiting)) = self.api.requests.get_mut(key) else {
            unreachable!("a request with unvalidated batches neither completes nor times out")
        };
        waiting
    }
}
