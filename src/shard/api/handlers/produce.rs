//! Produce, versions 3 to 13.
//!
//! The connection's shard validates the batches while they are in the CPU cache, and each
//! partition's owning shard appends them. The response is sent when every partition has replied.
//! Transactional batches are handled in `produce/transaction.rs`.

pub(crate) mod spares;
pub(crate) mod transaction;

use bytes::Bytes;
use millrace_authorizer::Operation;
use millrace_engine::{Origin, ProduceError, validate};
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_io::spare::Spare as _;
use millrace_io::ticket::ITEMS_MAX;
use millrace_net::ErrorCode;
use millrace_net::messages::produce::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, PartitionProduceResponse, ProduceResponse,
};
use millrace_net::produce::{ProducePartitionView, ProduceRequestView, ProduceTopicView};
use millrace_wire::{Reader, WireError};

use crate::error_map;
use crate::metrics::counters::Stage;
use crate::shard::api::Handler;
use crate::shard::api::handlers::produce::transaction::InTransaction;
use crate::shard::api::requests::Pending;
use crate::shard::context::{
    Acks, AppendFailure, OwnerRequest, OwnerResponse, PartitionId, TopicInfo,
};
use crate::shard::network::{ReplyTo, Request};

/// A Produce request that is waiting for its appends.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    response: ProduceResponse,
    /// The position of each item's result, as topic and partition indexes into the response.
    items: Vec<(u32, u32)>,
    /// The number of appends in flight.
    left: usize,
    /// True if any partition failed.
    failed: bool,
    /// The state of the request's transactional batches, if it has any.
    transaction: Option<Box<InTransaction>>,
    /// When the wait for replication times out.
    deadline: Option<Mono>,
}

/// A request to send to a partition's owning shard once the Produce request is parked.
#[derive(Debug)]
pub(crate) struct Planned {
    partition: PartitionId,
    request: OwnerRequest,
}

/// The reason a batch was rejected. `start_of` names the partition whose log start offset must be
/// looked up, because Kafka includes that offset in errors raised by its log layer.
pub(crate) struct Refused {
    failure: AppendFailure,
    start_of: Option<PartitionId>,
}

impl From<AppendFailure> for Refused {
    fn from(failure: AppendFailure) -> Self {
        Self { failure, start_of: None }
    }
}

/// Returns true if a Produce request expects a response, which it does unless acks=0. Returns false
/// for a malformed body, because the handler closes the connection.
pub(crate) fn owes_reply(reader: &mut Reader<'_>, version: i16) -> bool {
    let transactional_id =
        if version >= 9 { reader.compact_nullable_string() } else { reader.nullable_string() };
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
        let is_granted = view
            .transactional_id
            .is_none_or(|id| self.network.may_transaction(request.to.client, Operation::Write, id));
        let mut planned = std::mem::take(&mut self.api.produce_spares.planned);
        let mut waiting = self.api.produce_spares.waiting(request.to);
        waiting.response.throttle_time_ms = self.network.charge_produce(self.cx, request);
        for topic in view.topics() {
            let denied = if !is_granted {
                Some(ErrorCode::TransactionalIdAuthorizationFailed)
            } else if self.may_write(request.to.client, &topic, request.to.version) {
                None
            } else {
                Some(ErrorCode::TopicAuthorizationFailed)
            };
            let topic = (&view, &topic, denied);
            self.plan_topic(request, topic, &mut waiting, &mut planned);
        }
        waiting.left = planned.len();
        if planned.is_empty() {
            self.finish_produce(waiting);
            return Ok(());
        }
        if let Some(transactional_id) = view.transactional_id {
            waiting.transaction = InTransaction::of(transactional_id, &planned);
        }
        let wait_ms = u64::try_from(view.timeout_ms).unwrap_or(0);
        let deadline = self.cx.now.mono.plus_ms(wait_ms);
        let waits = self.cx.has_peers && view.acks == -1;
        waiting.deadline = waits.then_some(deadline);
        let key = self.park(&request.to, Pending::Produce(waiting));
        if waits {
            self.set_deadline(deadline, key);
        }
        for (planned, item) in planned.drain(..).zip(0..) {
            let ticket = self.cx.ticket(key, item);
            self.request(planned.partition, ticket, planned.request);
        }
        planned.release_spare();
        self.api.produce_spares.planned = planned;
        Ok(())
    }

    fn plan_topic(
        &mut self,
        request: &Request,
        (view, topic, denied): (&ProduceRequestView<'_>, &ProduceTopicView<'_>, Option<ErrorCode>),
        waiting: &mut Waiting,
        planned: &mut Vec<Planned>,
    ) {
        let by_id = request.to.version >= 13;
        let info = if by_id {
            self.cx.topics.by_id(&self.cx.setup, &self.cx.image, topic.topic_id)
        } else {
            self.cx.topics.by_name(&self.cx.setup, &self.cx.image, topic.name)
        };
        let topic_index = u32::try_from(waiting.response.responses.len()).unwrap_or(u32::MAX);
        let mut response = self.api.produce_spares.topic(topic);
        for partition in topic.partitions() {
            let unknown =
                if by_id { ErrorCode::UnknownTopicId } else { ErrorCode::UnknownTopicOrPartition };
            let has_wrong_acks = !(-1..=1).contains(&view.acks);
            let refused = denied.or(has_wrong_acks.then_some(ErrorCode::InvalidRequiredAcks));
            let plan = match (refused, &info) {
                (Some(error), _) => Err(failure(error).into()),
                (None, None) => Err(failure(unknown).into()),
                (None, Some(info)) => self.plan_partition((request, view), info, &partition),
            };
            let partition_index = u32::try_from(response.partition_responses.len());
            let mut reply = PartitionProduceResponse {
                index: partition.index,
                base_offset: -1,
                log_append_time_ms: -1,
                ..PartitionProduceResponse::default()
            };
            match plan {
                Ok(plan) => {
                    planned.push(plan);
                    waiting.items.push((topic_index, partition_index.unwrap_or(u32::MAX)));
                }
                Err(Refused { failure, start_of }) => {
                    waiting.failed = true;
                    refuse(&mut reply, failure);
                    if let Some(partition) = start_of.filter(|_| request.to.version >= 5) {
                        planned.push(Planned { partition, request: START });
                        waiting.items.push((topic_index, partition_index.unwrap_or(u32::MAX)));
                    }
                }
            }
            response.partition_responses.push(reply);
        }
        if response.partition_responses.is_empty() {
            return;
        }
        waiting.response.responses.push(response);
    }

    /// Authorizes a write to a topic. An unknown topic id passes, as it has no name to check.
    fn may_write(&self, client: Key, topic: &ProduceTopicView<'_>, version: i16) -> bool {
        if !self.network.has_authorizer() {
            return true;
        }
        let known = self.cx.image.topic_by_id(topic.topic_id).filter(|_| version >= 13);
        let name = known.map_or(topic.name, |known| &known.name);
        known.is_none() && version >= 13 || self.network.may_topic(client, Operation::Write, name)
    }

    fn plan_partition(
        &self,
        (request, view): (&Request, &ProduceRequestView<'_>),
        info: &TopicInfo,
        partition: &ProducePartitionView,
    ) -> Result<Planned, Refused> {
        if info.topic.partition(partition.index).is_none() {
            return Err(failure(ErrorCode::UnknownTopicOrPartition).into());
        }
        if info.is_internal && request.client_id() != Some(ADMIN_CLIENT_ID) {
            let message = Some(format!("Cannot append to internal topic {}", info.topic.name));
            let failure = failure(ErrorCode::InvalidTopicException);
            return Err(AppendFailure { message, ..failure }.into());
        }
        let id = PartitionId { topic: info.topic.id, index: partition.index };
        let batch: Bytes =
            partition.records.clone().map(|range| request.frame.slice(range)).unwrap_or_default();
        let origin = Origin::Client { produce_version: request.to.version };
        let batch =
            validate(&batch, origin, &info.rules, self.cx.now.wall).map_err(|error| Refused {
                failure: error_map::produce_error(&error, (&info.topic.name, partition.index)),
                start_of: is_found_by_the_log(&error, request.to.version).then_some(id),
            })?;
        // A transactional batch requires a transactional id in the request.
        if view.transactional_id.is_none() && batch.header.is_transactional() {
            return Err(failure(ErrorCode::TransactionalIdAuthorizationFailed).into());
        }
        self.cx.counters.bytes_in.add(batch.bytes.len() as u64);
        self.cx.counters.records_in.add(u64::from(batch.header.record_count.unsigned_abs()));
        let is_transactional =
            batch.header.is_transactional() && batch.header.producer_id.is_some();
        let query = if is_transactional {
            OwnerRequest::AppendInTransaction { batch, verified: None }
        } else {
            OwnerRequest::Append {
                batch,
                acks: if view.acks == 1 { Acks::Leader } else { Acks::All },
            }
        };
        Ok(Planned { partition: id, request: query })
    }

    /// Stores one partition's result and responds if it was the last.
    pub(crate) fn on_produce_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        let Some(Pending::Produce(waiting)) = self.api.requests.get_mut(key) else { return };
        let Some((topic, partition)) = waiting.items.get(item as usize).copied() else { return };
        let place =
            &mut waiting.response.responses[topic as usize].partition_responses[partition as usize];
        match response {
            OwnerResponse::Appended(Ok(appended)) => {
                place.base_offset = appended.base_offset;
                place.log_append_time_ms = appended.log_append_time_ms;
                place.log_start_offset = appended.log_start_offset;
            }
            OwnerResponse::Appended(Err(failure)) => {
                waiting.failed = true;
                refuse(place, failure);
            }
            // The batch was already rejected; this only supplies the log start offset.
            OwnerResponse::Offset(start) => {
                place.log_start_offset = start.map_or(-1, |start| start.offset);
            }
            OwnerResponse::Read(_)
            | OwnerResponse::EpochEnd(_)
            | OwnerResponse::DeletedRecords(_)
            | OwnerResponse::Producers(_)
            | OwnerResponse::Size(_)
            | OwnerResponse::Group(_) => return,
            OwnerResponse::Unverified(guard) => return self.verify_batch((key, item), guard),
            OwnerResponse::Transaction(response) => {
                return self.on_batch_verified((key, item), *response);
            }
        }
        waiting.left -= 1;
        if waiting.left == 0
            && let Some(Pending::Produce(waiting)) = self.api.requests.remove(key)
        {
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
        let Some(Pending::Produce(mut waiting)) = self.api.requests.remove(key) else { return };
        for (topic, partition) in std::mem::take(&mut waiting.items) {
            let topic = &mut waiting.response.responses[topic as usize];
            let place = &mut topic.partition_responses[partition as usize];
            if place.error_code == 0 && place.base_offset < 0 {
                waiting.failed = true;
                refuse(place, failure(ErrorCode::RequestTimedOut));
            }
        }
        self.finish_produce(waiting);
    }

    fn finish_produce(&mut self, mut waiting: Box<Waiting>) {
        if waiting.failed {
            self.cx.counters.produce_failed.add(1);
            self.hint_leaders(&mut waiting);
        }
        if waiting.to.slot.is_some() {
            let response = &waiting.response;
            self.network.reply(self.cx, &waiting.to, response);
        } else {
            if waiting.failed {
                // With acks=0 there is no response. Closing the connection signals the failure and
                // makes the client refresh its metadata.
                self.network.close_client_after_replies(waiting.to.client);
            }
            self.network.finish_silently(self.cx, &waiting.to);
        }
        self.api.produce_spares.keep(waiting);
    }

    /// Adds the current leader for a client that used the wrong broker. Source: KIP-951.
    fn hint_leaders(&self, waiting: &mut Waiting) {
        if waiting.to.version < 10 {
            return;
        }
        for topic in &mut waiting.response.responses {
            let by_id = self.cx.image.topic_by_id(topic.topic_id);
            let Some(image) = by_id.or_else(|| self.cx.image.topic(&topic.name)) else { continue };
            let telling = self.network.telling(self.cx, waiting.to.client);
            for response in &mut topic.partition_responses {
                let wrong = response.error_code == ErrorCode::NotLeaderOrFollower.code();
                if let Some(partition) = image.partition(response.index)
                    && wrong
                {
                    response.current_leader = LeaderIdAndEpoch {
                        leader_id: telling.holders(image, partition).leader,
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
fn is_found_by_the_log(error: &ProduceError, version: i16) -> bool {
    let is_codec = matches!(error, ProduceError::UnknownCodec { .. });
    error.is_found_by_the_log() && (version >= 7 || !is_codec)
}

/// The request that looks up a partition's log start offset.
const START: OwnerRequest =
    OwnerRequest::Offset { timestamp: -2, read_committed: false, current_leader_epoch: -1 };

const fn failure(error: ErrorCode) -> AppendFailure {
    AppendFailure { error, message: None, records: Vec::new(), log_start_offset: -1 }
}

fn refuse(response: &mut PartitionProduceResponse, failure: AppendFailure) {
    response.error_code = failure.error.code();
    response.base_offset = -1;
    response.log_append_time_ms = -1;
    response.log_start_offset = failure.log_start_offset;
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
