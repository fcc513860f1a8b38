//! Produce, versions 3 to 13.
//!
//! The connection's shard validates the batches while they are in the CPU cache, and each
//! partition's owning shard appends them. The response is sent when every partition has replied.
//! Transactional batches are handled in `produce/transaction.rs`.

mod counting;
pub(crate) mod deferred;
mod merging;
mod rejected;
pub(crate) mod transaction;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_engine::validate::{Effort, validate_within};
use millrace_engine::{Origin, ProduceError, ValidatedBatch};
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_io::ticket::{ITEMS_MAX, Ticket};
use millrace_net::ErrorCode;
use millrace_net::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, PartitionProduceResponse, ProduceResponse,
};
use millrace_net::produce::{
    ProducePartitionView, ProduceRequestView, ProduceResponseWriter, ProduceTopicView,
};
use millrace_wire::{Reader, WireError};

use crate::api::Handler;
use crate::api::handlers::produce::deferred::{Delegate, Unvalidated};
use crate::api::handlers::produce::rejected::Sender;
use crate::api::handlers::produce::transaction::InTransaction;
use crate::api::requests::Pending;
use crate::context::error_map;
use crate::context::{
    Acks, AppendFailure, Appended, OffsetSpec, OwnerRequest, OwnerResponse, PartitionId, TopicInfo,
};
use crate::metrics::counters::Stage;
use crate::network::{ReplyTo, Request, TURN_NS};

/// The first version whose response has the log start offset.
const LOG_START_FROM: i16 = 5;

/// The first version with compact strings.
const FLEXIBLE_FROM: i16 = 9;

/// The first version that returns the current leader to a client that used the wrong broker.
const HINT_FROM: i16 = 10;
/// The first version that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 13;

/// A Produce request that is waiting for its appends.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    response: ProduceResponseWriter,
    /// The partitions that failed, by their number in the response, which is their ticket's item.
    failures: Vec<(u32, AppendFailure)>,
    /// Whether the request has a topic without partitions, which the response must omit.
    has_empty_topic: bool,
    /// The number of partitions that have not responded.
    outstanding: usize,
    /// The state of the request's transactional batches, if it has any.
    transaction: Option<Box<InTransaction>>,
    /// When the wait for replication times out.
    deadline: Option<Mono>,
    acks: i16,
    timeout_ms: i32,
    /// The batches that wait for a later turn, in order. They count in `outstanding`.
    unvalidated: VecDeque<Unvalidated>,
    /// The other shard that validates them, if any.
    delegate: Option<Delegate>,
    /// The sender of a request with a failure. Its connection may close before the request ends.
    sender: Option<Box<Sender>>,
}

impl Waiting {
    fn new(to: &ReplyTo) -> Self {
        Self {
            to: *to,
            response: ProduceResponseWriter::default(),
            failures: Vec::new(),
            has_empty_topic: false,
            outstanding: 0,
            transaction: None,
            deadline: None,
            acks: 0,
            timeout_ms: 0,
            unvalidated: VecDeque::new(),
            delegate: None,
            sender: None,
        }
    }

    /// Returns whether the next batch is validated in this turn. Once a batch is deferred, all
    /// later ones are too, which keeps them in order.
    #[inline]
    fn validates_inline(&self, effort: &Effort) -> bool {
        effort.spent_ns < TURN_NS && self.unvalidated.is_empty() && self.delegate.is_none()
    }

    #[inline]
    const fn required_acks(&self) -> Acks {
        if self.acks == -1 { Acks::All } else { Acks::Leader }
    }
}

/// The states of completed requests, which are reused to avoid allocations.
#[derive(Debug, Default)]
#[expect(clippy::vec_box, reason = "the boxes are reused")]
pub(crate) struct Spares(Vec<Box<Waiting>>);

impl Spares {
    /// The most states that are kept, and the largest response of one, which has 120 partitions.
    const COUNT_MAX: usize = 512;
    const RESPONSE_BYTES_MAX: usize = 4096;

    fn take(&mut self, to: &ReplyTo) -> Box<Waiting> {
        let Some(mut waiting) = self.0.pop() else {
            return Box::new(Waiting::new(to));
        };
        waiting.to = *to;
        waiting
    }

    /// Keeps the state of a request whose partitions all succeeded.
    fn keep(&mut self, mut waiting: Box<Waiting>) {
        if self.0.len() < Self::COUNT_MAX
            && waiting.response.as_slice().len() <= Self::RESPONSE_BYTES_MAX
        {
            // The test spares ordinary requests a call of the destructor.
            if waiting.transaction.is_some() {
                waiting.transaction = None;
            }
            self.0.push(waiting);
        }
    }
}

/// Returns true if a Produce request expects a response, which it does unless acks=0. Returns false
/// for a malformed body, because the handler closes the connection.
#[inline]
pub(crate) fn owes_reply(reader: &mut Reader<'_>, version: i16) -> bool {
    let transactional_id = if version >= FLEXIBLE_FROM {
        reader.compact_nullable_string()
    } else {
        reader.nullable_string()
    };
    transactional_id.and_then(|_| reader.i16()).is_ok_and(|acks| acks != 0)
}

impl Handler<'_> {
    /// Validates the batches and sends them to their partitions.
    pub(crate) fn handle_produce(&mut self, request: &Request) -> Result<(), WireError> {
        let mut reader = Reader::new(&request.frame);
        reader.raw(request.body_at)?;
        let view = ProduceRequestView::decode(&mut reader, request.to.version)?;
        if view.partition_count >= ITEMS_MAX as usize {
            return Err(WireError::Invalid("the request has too many partitions"));
        }

        let to = &request.to;
        let is_granted = view
            .transactional_id
            .is_none_or(|id| self.network.may_transaction(to.client, Operation::Write, id));
        let throttle_ms = self.network.charge_produce(self.cx, request);

        // The responses of partitions are queued, so none arrives before the request is parked.
        let key = self.api.requests.next_key();
        let mut waiting = self.api.produce_spares.take(to);
        if let Some(id) = view.transactional_id {
            waiting.transaction = Some(Box::new(InTransaction::new(id)));
        }
        waiting.acks = view.acks;
        waiting.timeout_ms = view.timeout_ms;
        waiting.response.begin(&view);

        let mut effort = Effort::inline(self.cx.setup.shared.memory.shard.decompressed);
        for topic in view.topics() {
            let info = if is_granted {
                self.writable(to, &topic, view.acks)
            } else {
                Err(ErrorCode::TransactionalIdAuthorizationFailed)
            };
            if let Ok(info) = &info
                && info.merge_ms == 0
                && view.acks != 0
            {
                self.network.record_unmerged(to.client, info.topic.id, self.cx.now.mono);
            }

            waiting.has_empty_topic |= topic.partition_count == 0;
            waiting.response.begin_topic(&topic);
            for partition in topic.partitions() {
                let item = waiting.response.partition(partition.index);
                // The number fits, because it is below `ITEMS_MAX`.
                let ticket = self.cx.ticket(key, u32::try_from(item).unwrap_or(u32::MAX));
                let sent = match &info {
                    Ok(info) => {
                        self.append(request, info, partition, ticket, &mut effort, &mut waiting)
                    }
                    Err(error) => Err(failure(*error)),
                };
                if let Err(failure) = sent {
                    self.add_failure(&mut waiting, ticket.item, failure);
                }
            }
            waiting.response.end_topic();
        }
        waiting.response.end(throttle_ms);
        self.cx.work_ns += effort.spent_ns;

        if waiting.outstanding == 0 {
            self.finish_produce(waiting);
            return Ok(());
        }

        if waiting.unvalidated.is_empty() {
            self.start_produce_timeout(key, &mut waiting);
        } else {
            // Later requests of the connection must not overtake the unvalidated batches.
            self.network.suspend_requests(to.client);
            self.defer_validation(key, &waiting);
        }
        self.api.requests.insert(Pending::Produce(waiting));
        Ok(())
    }

    /// Limits the wait for replication, once all batches have been sent to their partitions.
    #[inline]
    fn start_produce_timeout(&mut self, key: Key, waiting: &mut Waiting) {
        waiting.deadline = None;
        if self.cx.has_peers
            && (waiting.acks == -1 || !self.cx.health.holds_lease(self.cx.now.mono))
        {
            // A negative timeout counts as 0.
            let deadline = self.cx.now.mono.plus_ms(u64::try_from(waiting.timeout_ms).unwrap_or(0));
            waiting.deadline = Some(deadline);
            self.set_deadline(deadline, key);
        }
    }

    /// Looks up a topic and authorizes the write. An unknown topic id has no name to authorize.
    #[inline]
    fn writable(
        &mut self,
        to: &ReplyTo,
        topic: &ProduceTopicView<'_>,
        acks: i16,
    ) -> Result<Arc<TopicInfo>, ErrorCode> {
        let topics = &mut self.cx.topics;
        let setup = &self.cx.setup;
        let image = &self.cx.image;
        let info = if to.version >= TOPIC_IDS_FROM {
            topics.by_id(setup, image, topic.topic_id).ok_or(ErrorCode::UnknownTopicId)
        } else {
            topics.by_name(setup, image, topic.name).ok_or(ErrorCode::UnknownTopicOrPartition)
        };

        if self.network.has_authorizer() {
            let name = match &info {
                Ok(info) => Some(&*info.topic.name),
                Err(_) if to.version >= TOPIC_IDS_FROM => None,
                Err(_) => str::from_utf8(topic.name).ok(),
            };
            if name.is_some_and(|name| !self.network.may_topic(to.client, Operation::Write, name)) {
                return Err(ErrorCode::TopicAuthorizationFailed);
            }
        }

        if (-1..=1).contains(&acks) { info } else { Err(ErrorCode::InvalidRequiredAcks) }
    }

    /// Validates a partition's batch and sends it to the partition's owner, or defers both if the
    /// request has used up its turn or another shard validates it.
    #[inline]
    fn append(
        &mut self,
        request: &Request,
        info: &Arc<TopicInfo>,
        partition: ProducePartitionView,
        ticket: Ticket,
        effort: &mut Effort,
        waiting: &mut Waiting,
    ) -> Result<(), AppendFailure> {
        if info.topic.partition(partition.index).is_none() {
            return Err(failure(ErrorCode::UnknownTopicOrPartition));
        }
        if info.is_internal && request.client_id() != Some(ADMIN_CLIENT_ID) {
            let message = Some(format!("Cannot append to internal topic {}", info.topic.name));
            return Err(AppendFailure { message, ..failure(ErrorCode::InvalidTopicException) });
        }

        let index = partition.index;
        let records = request.frame.slice(partition.records.unwrap_or_default());
        let rules = if info.merge_ms == 0 {
            &info.rules
        } else if self.try_merge(info, index, &records, ticket, effort, waiting) {
            return Ok(());
        } else {
            &merging::rules_for_unmerged(info, &records)
        };

        let origin = Origin::Client { produce_version: request.to.version };
        // Before any batch is sent, a less busy shard may be chosen to validate the whole request.
        if self.cx.setup.shards > 1 && waiting.outstanding == 0 {
            waiting.delegate = self.choose_delegate(request, info, &records);
        }
        if waiting.validates_inline(effort) {
            let validated = validate_within(&records, origin, rules, self.cx.now.wall, effort);
            if !validated.as_ref().is_err_and(Effort::is_exceeded_by) {
                return self.send_batch(info, index, records.len(), validated, ticket, waiting);
            }
        }

        let topic = Arc::clone(info);
        waiting.unvalidated.push_back(Unvalidated { ticket, topic, index, records, origin });
        waiting.outstanding += 1;
        Ok(())
    }

    /// Sends a valid batch to the owner of its partition.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy the batch")]
    fn send_batch(
        &mut self,
        info: &TopicInfo,
        index: i32,
        received_bytes: usize,
        validated: Result<ValidatedBatch, ProduceError>,
        ticket: Ticket,
        waiting: &mut Waiting,
    ) -> Result<(), AppendFailure> {
        let id = PartitionId { topic: info.topic.id, index };
        let version = waiting.to.version;
        let batch = match validated {
            Ok(batch) => batch,
            Err(error) => {
                // Kafka's response to this error has the log start offset, which the owner knows.
                if version >= LOG_START_FROM && includes_log_start_offset(&error, version) {
                    waiting.outstanding += 1;
                    self.request(id, ticket, LOG_START_LOOKUP);
                }
                return Err(error_map::produce_error(&error, &info.topic.name, id.index));
            }
        };

        let header = &batch.header;
        // A transactional batch requires a transactional id in the request.
        if header.is_transactional() && waiting.transaction.is_none() {
            return Err(failure(ErrorCode::TransactionalIdAuthorizationFailed));
        }

        self.count_accepted(info, header, received_bytes, &waiting.to);
        waiting.outstanding += 1;

        if header.is_transactional()
            && header.producer_id.is_some()
            && let Some(transaction) = &mut waiting.transaction
        {
            transaction.add(ticket.item, id, batch.clone());
            self.request(id, ticket, OwnerRequest::AppendInTransaction { batch, verified: None });
        } else {
            let acks = waiting.required_acks();
            let client = Some(waiting.to.client);
            self.request(id, ticket, OwnerRequest::Append { batch, acks, client });
        }
        Ok(())
    }

    /// Stores one partition's result and responds if it was the last.
    #[inline]
    pub(crate) fn on_produce_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        let Some(Pending::Produce(waiting)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "the caller has found the request");
            return;
        };

        match response {
            OwnerResponse::Appended(Ok(appended)) => {
                let Appended { base_offset, log_append_time_ms, log_start_offset } = appended;
                waiting.response.set(
                    item as usize,
                    base_offset,
                    log_append_time_ms,
                    log_start_offset,
                );
            }
            OwnerResponse::Appended(Err(failure)) => waiting.failures.push((item, failure)),
            // The batch was already rejected; this only supplies the log start offset.
            OwnerResponse::Offset(start) => {
                waiting.response.set(item as usize, -1, -1, start.map_or(-1, |start| start.offset));
            }
            OwnerResponse::Read(_)
            | OwnerResponse::EpochEnd(_)
            | OwnerResponse::DeletedRecords(_)
            | OwnerResponse::Producers(_)
            | OwnerResponse::Size(_)
            | OwnerResponse::Share(_)
            | OwnerResponse::ShareState(_)
            | OwnerResponse::Group(_) => return,
            OwnerResponse::Unverified(guard) => return self.verify_batch(key, item, guard),
            OwnerResponse::Transaction(response) => {
                return self.on_batch_verified(key, item, *response);
            }
        }

        waiting.outstanding -= 1;
        if waiting.outstanding == 0 {
            self.complete_produce(key);
        }
    }

    /// Responds to a parked request whose partitions all have their results.
    #[inline]
    fn complete_produce(&mut self, key: Key) {
        if let Some(Pending::Produce(waiting)) = self.api.requests.remove(key) {
            if let Some(deadline) = waiting.deadline {
                self.clear_deadline(deadline, key);
            }
            let append_ns = self.cx.now.mono.since(waiting.to.began);
            self.cx.counters.stage(Stage::Append).observe(append_ns);
            self.finish_produce(waiting);
        }
    }

    /// Times out the wait for replication. Appended records remain and may still be committed.
    pub(crate) fn on_produce_due(&mut self, key: Key) {
        if let Some(Pending::Produce(waiting)) = self.api.requests.remove(key) {
            self.finish_with_errors(*waiting);
        }
    }

    #[inline]
    fn finish_produce(&mut self, waiting: Box<Waiting>) {
        if !waiting.failures.is_empty() || waiting.has_empty_topic {
            return self.finish_with_errors(*waiting);
        }

        // A request with acks=0 has no response slot.
        if waiting.to.slot.is_some() {
            let body = waiting.response.as_slice();
            self.network.reply_with(self.cx, &waiting.to, |writer, _| writer.raw(body));
        } else {
            self.network.finish_silently(self.cx, &waiting.to);
        }
        self.api.produce_spares.keep(waiting);
    }

    /// Responds with the failures. A partition that has no result yet has timed out.
    #[cold]
    fn finish_with_errors(&mut self, waiting: Waiting) {
        let mut response = waiting.response.decode();
        response.responses.retain(|topic| !topic.partition_responses.is_empty());

        let mut failures = BTreeMap::from_iter(waiting.failures);
        let mut has_failed = false;
        // Only a successful append sets the base offset. An item is a position in the response.
        let results =
            response.responses.iter_mut().flat_map(|topic| &mut topic.partition_responses);
        for (result, item) in results.zip(0..).filter(|(result, _)| result.base_offset < 0) {
            refuse(result, failures.remove(&item).unwrap_or(failure(ErrorCode::RequestTimedOut)));
            has_failed = true;
        }
        self.cx.counters.produce_failed.add(has_failed.into());

        let to = &waiting.to;
        if has_failed {
            let sender = waiting.sender.or_else(|| self.sender_of(to.client));
            self.report_rejections(&response, waiting.acks, sender.as_deref());
        }

        if to.slot.is_some() {
            self.hint_leaders(to, &mut response);
            return self.network.reply(self.cx, to, &response);
        }

        if has_failed {
            self.cx.counters.errors.add_all(&response, to.version);
            // With acks=0 there is no response. Closing the connection signals the failure and
            // makes the client refresh its metadata.
            self.network.close_client_after_replies(to.client);
        }
        self.network.finish_silently(self.cx, to);
    }

    /// Adds the current leader for a client that used the wrong broker. Source: KIP-951.
    fn hint_leaders(&self, to: &ReplyTo, response: &mut ProduceResponse) {
        if to.version < HINT_FROM {
            return;
        }

        for topic in &mut response.responses {
            let by_id = self.cx.image.topic_by_id(topic.topic_id);
            let Some(metadata) = by_id.or_else(|| self.cx.image.topic(&topic.name)) else {
                continue;
            };
            let listener_view = self.network.listener_view(self.cx, to.client);
            for response in &mut topic.partition_responses {
                let is_misdirected = response.error_code == ErrorCode::NotLeaderOrFollower.code();
                if let Some(partition) = metadata.partition(response.index)
                    && is_misdirected
                {
                    response.current_leader = LeaderIdAndEpoch {
                        leader_id: listener_view.advertised(metadata, partition).leader,
                        leader_epoch: partition.leader_epoch,
                    };
                }
            }
        }
    }
}

/// The client id with which Kafka's own tools may write to internal topics.
const ADMIN_CLIENT_ID: &str = "__admin_client";

/// Returns true if Kafka detects this error in its log layer and so returns the log start offset.
/// Before Produce version 7, Kafka checks the codec earlier.
fn includes_log_start_offset(error: &ProduceError, version: i16) -> bool {
    let is_codec = matches!(error, ProduceError::UnknownCodec { .. });
    error.includes_log_start_offset() && (version >= 7 || !is_codec)
}

/// The request that looks up a partition's log start offset.
const LOG_START_LOOKUP: OwnerRequest = OwnerRequest::Offset {
    spec: OffsetSpec::Earliest,
    read_committed: false,
    current_leader_epoch: -1,
    is_debugging: false,
};

const fn failure(error: ErrorCode) -> AppendFailure {
    AppendFailure { error, message: None, records: Vec::new(), log_start_offset: -1 }
}

fn refuse(response: &mut PartitionProduceResponse, failure: AppendFailure) {
    response.error_code = failure.error.code();
    // The offset comes from a separate look-up or from the failure, and is -1 where it is unknown.
    response.log_start_offset = response.log_start_offset.max(failure.log_start_offset);
    response.error_message = failure.message;
    response.record_errors = failure
        .records
        .into_iter()
        .map(|(batch_index, batch_index_error_message)| BatchIndexAndErrorMessage {
            batch_index,
            batch_index_error_message,
        })
        .collect();
}
