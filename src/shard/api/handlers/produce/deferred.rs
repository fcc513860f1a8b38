//! Validates the batches of a Produce request that do not fit in the turn in which it starts.
//!
//! Such requests take turns, one batch at a time. A batch that alone is too large for a turn goes to
//! the worker thread, of which the node has one, so only one such batch is in memory. The request's
//! connection starts nothing else meanwhile, which keeps a producer's batches in order.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::validate::{Effort, Keys, validate_within};
use millrace_engine::{Origin, ProduceError, ValidatedBatch};
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Computed, Op, Token, WallMs, Work};
use millrace_net::ErrorCode;

use super::{Waiting, failure};
use crate::metrics::backpressure::Resource;
use crate::shard::api::Handler;
use crate::shard::api::requests::Pending;
use crate::shard::context::tokens::VALIDATION_OWNER;
use crate::shard::context::{MessageBatch, TopicInfo};
use crate::shard::network::TURN_NS;

/// The key of the timer for the next turn. No request has it.
pub(crate) const VALIDATION_TIMER: Key = Key { slot: u32::MAX, generation: 0 };

/// A batch that has not been validated.
#[derive(Clone, Debug)]
pub(super) struct Unvalidated {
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
}

/// The requests with unvalidated batches. Each connection has at most one.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    /// The requests that wait for a turn. The timer is set while there are any.
    inline: VecDeque<Key>,
    /// The requests that wait for the worker thread, which has a batch of the first.
    offloaded: VecDeque<Key>,
}

impl Handler<'_> {
    /// Queues a parked request that has unvalidated batches.
    pub(super) fn defer_validation(&mut self, key: Key) {
        if self.api.deferred_produces.inline.is_empty() {
            self.set_deadline(self.cx.now.mono.next_turn(), VALIDATION_TIMER);
        }
        self.api.deferred_produces.inline.push_back(key);
    }

    /// Validates waiting batches for one turn.
    pub(crate) fn validate_deferred(&mut self) {
        let mut effort = Effort::inline(self.cx.setup.memory.shard.decompressed);
        while effort.spent_ns < TURN_NS
            && let Some(key) = self.api.deferred_produces.inline.pop_front()
        {
            let now = self.cx.now.wall;
            let batch = &self.deferred_request(key).unvalidated[0];
            effort.spent_ns += batch.records.len();
            match batch.validate(now, &mut effort) {
                Err(error) if Effort::is_exceeded_by(&error) => self.offload(key),
                validated => self.on_validated(key, Some(validated)),
            }
        }

        if !self.api.deferred_produces.inline.is_empty() {
            self.set_deadline(self.cx.now.mono.next_turn(), VALIDATION_TIMER);
        }
    }

    fn offload(&mut self, key: Key) {
        self.api.deferred_produces.offloaded.push_back(key);
        if self.api.deferred_produces.offloaded.len() == 1 {
            self.start_offloaded();
        } else {
            self.cx.report_backpressure(Resource::Decompression);
        }
    }

    fn start_offloaded(&mut self) {
        let Some(&key) = self.api.deferred_produces.offloaded.front() else { return };
        let batch = self.deferred_request(key).unvalidated[0].clone();
        // Compaction, which requires keys, holds two copies of a batch while it rewrites it.
        let copies = if batch.topic.rules.keys == Keys::Required { 2 } else { 1 };
        let effort = Effort::unlimited(self.cx.setup.memory.decompressed_bytes_max(copies));

        let work = Work::new((batch, self.cx.now.wall, effort), |(batch, now, mut effort)| {
            batch.validate(now, &mut effort)
        });
        let token = Token { owner: VALIDATION_OWNER, seq: 0 };
        self.cx.ops.push(Op::ComputeAside { token, work });
    }

    /// Handles the result of the worker thread.
    pub(crate) fn on_offloaded_validation(&mut self, completion: Completion<MessageBatch>) {
        let Completion::Computed { result, .. } = completion else {
            unreachable!("validation only computes")
        };
        let key = self.api.deferred_produces.offloaded.pop_front().expect("a batch was offloaded");
        self.start_offloaded();
        self.on_validated(key, result.ok().and_then(Computed::take));
    }

    /// Appends or rejects a request's first unvalidated batch. `None` means that the worker failed.
    fn on_validated(&mut self, key: Key, validated: Option<Validated>) {
        // The responses of partitions are queued, so none arrives while the state is taken out.
        let placeholder = Waiting::new(&self.deferred_request(key).to);
        let mut waiting = std::mem::replace(self.deferred_request(key), placeholder);
        let Unvalidated { ticket, topic, index, .. } =
            waiting.unvalidated.pop_front().expect("a batch was validated");
        let sent = match validated {
            Some(validated) => self.send_batch(&topic, index, validated, ticket, &mut waiting),
            None => Err(failure(ErrorCode::UnknownServerError)),
        };
        if let Err(failure) = sent {
            waiting.failures.push((ticket.item, failure));
        }

        if waiting.unvalidated.is_empty() {
            self.network.resume_requests(waiting.to.client);
            self.start_produce_timeout(key, &mut waiting);
        } else {
            self.defer_validation(key);
        }

        waiting.left -= 1;
        let is_complete = waiting.left == 0;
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
