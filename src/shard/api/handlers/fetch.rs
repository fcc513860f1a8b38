//! Fetch, versions 4 to 18: reads, long polling and fetch sessions.
//!
//! A fetch reads from each partition's owning shard. It responds when there is enough data, an
//! error occurs or the deadline passes. Until then each owner holds a waiter and wakes the fetch
//! when its partition changes; only that partition is read again.
//!
//! ```text
//! Reading ── all read, not enough ──▶ Waiting ── woken ──▶ Reading (the woken partitions)
//!    │                                   │
//!    └── enough, or an error ──▶ reply ◀─┴── deadline
//! ```

use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_engine::{AbortedTxn, ReadPlan};
use millrace_io::slab::Key;
use millrace_io::ticket::ITEMS_MAX;
use millrace_io::{Chunk, Mono};
use millrace_net::ErrorCode;
use millrace_net::fetch::{FetchResponseHead, FetchResponseWriter};
use millrace_net::fetch_request::FetchRequestView;
use millrace_net::messages::fetch::{
    AbortedTransaction, EpochEndOffset, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch,
    PartitionData,
};
use millrace_replication::BrokerId;
use millrace_replication::image::Topic;
use millrace_replication::isr::Fetched;
use millrace_wire::{Reader, Uuid, WireError};

use crate::metrics::counters::Stage;
use crate::shard::api::Handler;
use crate::shard::api::fetch_session::{
    FetchKind, Returned, SessionError, SessionPartition, SessionRequest, TopicKey,
};
use crate::shard::api::handlers::fetch_metadata::is_of_metadata;
use crate::shard::api::requests::Pending;
use crate::shard::context::{
    First, Message, OwnerRequest, OwnerResponse, PartitionId, PartitionRead, ReadDone, WaiterRef,
    Watch,
};
use crate::shard::network::{ReplyTo, Request};

/// The first version that returns the current leader to a client that used the wrong broker.
const HINT_FROM: i16 = 16;

/// Identifies the sender of a fetch.
#[derive(Clone, Copy, Debug)]
struct Requester {
    /// The follower's broker id, or [`BrokerId::NONE`] for a consumer.
    replica: BrokerId,
    /// The follower's broker epoch, or -1.
    replica_epoch: i64,
    /// A broker in the consumer's rack, if the consumer may be redirected to a replica there.
    near: BrokerId,
}

/// A fetch that is waiting for partition reads or for more records.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    kind: FetchKind,
    uses_topic_ids: bool,
    read_committed: bool,
    min_bytes: u64,
    max_bytes: u32,
    requester: Requester,
    /// When the fetch responds with whatever is available. `None` if it must not wait.
    deadline: Option<Mono>,
    parts: Vec<Part>,
    /// The number of partition reads in flight.
    requested: usize,
    /// True once the deadline has passed.
    is_due: bool,
    /// When the fetch started waiting for records. `None` while it is not waiting.
    parked: Option<Mono>,
}

/// One partition of a fetch.
#[derive(Debug)]
pub(crate) struct Part {
    request: SessionPartition,
    topic_name: Arc<str>,
    topic_id: Uuid,
    /// The partition to read. `None` if it is unknown or was rejected.
    id: Option<PartitionId>,
    result: PartResult,
    /// The waiter that the owning shard holds for this fetch.
    waiter: Option<WaiterRef>,
    /// True if the partition has changed since it was last read.
    is_woken: bool,
    is_requested: bool,
    /// True if the byte limit of the partition or of the request is negative.
    has_negative_limit: bool,
}

#[derive(Debug)]
enum PartResult {
    Unknown,
    Done(ReadDone),
    Failed(ErrorCode),
}

impl Part {
    /// Stores the read result. As in Kafka, a negative limit fails only if there is data to read.
    fn settle(&mut self, result: Result<ReadDone, ErrorCode>) {
        self.result = match result {
            Ok(done) if self.has_negative_limit && done.plan.is_some() => {
                PartResult::Failed(ErrorCode::UnknownServerError)
            }
            Ok(done) => PartResult::Done(done),
            Err(error) => PartResult::Failed(error),
        };
    }

    /// Returns the bytes available to the reader. A single read may return fewer, because it stops
    /// at the end of a segment and where it would block the shard.
    fn readable(&self) -> u64 {
        match &self.result {
            PartResult::Done(done) => done.plan.as_ref().map_or(0, |plan| plan.readable),
            PartResult::Unknown | PartResult::Failed(_) => 0,
        }
    }

    /// Returns true if the available data reaches the partition's limit, so waiting cannot add
    /// more.
    fn is_full(&self, bytes_max: u32) -> bool {
        self.readable() >= u64::from(self.request.bytes_max(bytes_max))
    }

    /// Returns true if the partition has no records and matches the state that its fetch session
    /// has cached.
    fn is_as(&self, (request, offsets): (&SessionPartition, (i64, i64))) -> bool {
        let PartResult::Done(done) = &self.result else { return false };
        done.first.is_none()
            && done.plan.as_ref().is_none_or(|plan| plan.length == 0)
            && (done.high_watermark, done.log_start_offset) == offsets
            && *request == self.request
    }

    fn is_urgent(&self) -> bool {
        match &self.result {
            PartResult::Failed(_) => true,
            PartResult::Done(done) => done.first.is_some(),
            PartResult::Unknown => false,
        }
    }
}

impl Waiting {
    /// Stops the wait for records and adds its duration to the request's parked time.
    fn unpark(&mut self, now: Mono) {
        if let Some(parked) = self.parked.take() {
            self.to.park_ns += now.since(parked);
        }
    }

    /// Returns true if the fetch should respond now. This counts the available bytes, not the bytes
    /// that fit in one response, so a lagging reader never waits.
    fn is_enough(&self) -> bool {
        let readable = self.parts.iter().map(Part::readable).fold(0, u64::saturating_add);
        readable >= self.min_bytes
            || self.deadline.is_none()
            || self.parts.iter().any(Part::is_urgent)
            || self.parts.iter().all(|part| part.is_full(self.max_bytes))
    }
}

impl SessionPartition {
    /// Returns the partition's byte limit, capped by the request's `bytes_max`. It is at least 1,
    /// because the first batch must always be returned for the client to make progress.
    fn bytes_max(&self, bytes_max: u32) -> u32 {
        u32::try_from(self.partition_max_bytes).unwrap_or(0).min(bytes_max).max(1)
    }

    /// Builds the read request for the owning shard, capped by the request's `bytes_max`.
    fn read(
        &self,
        (bytes_max, requester): (u32, Requester),
        committed: bool,
        watch: Watch,
    ) -> PartitionRead {
        let read_committed = committed;
        let fetched = Fetched {
            broker: requester.replica,
            broker_epoch: requester.replica_epoch,
            offset: self.fetch_offset,
            log_start: self.log_start_offset,
        };
        PartitionRead {
            fetched: (requester.replica != BrokerId::NONE).then_some(fetched),
            near: requester.near,
            offset: self.fetch_offset,
            bytes_max: self.bytes_max(bytes_max),
            read_committed,
            // Unlike ListOffsets, Fetch treats every negative epoch as unknown.
            current_leader_epoch: self.current_leader_epoch.max(-1),
            last_fetched_epoch: self.last_fetched_epoch,
            watch,
        }
    }
}

impl Handler<'_> {
    pub(crate) fn handle_fetch(&mut self, request: &Request) -> Result<(), WireError> {
        let version = request.to.version;
        let mut reader = Reader::new(&request.frame);
        reader.raw(request.body_at)?;
        let body = FetchRequestView::decode(&mut reader, version)?;
        if body.partition_count >= ITEMS_MAX as usize {
            return Err(WireError::Invalid("the request has too many partitions"));
        }
        if !(0..=1).contains(&body.isolation_level) {
            self.refuse_isolation(&request.to, &body);
            return Ok(());
        }
        if body.replica.replica_id >= 0 && is_of_metadata(&body) {
            return self.fetch_metadata_log(request);
        }
        let uses_topic_ids = version >= 13;
        let session = self.session_request(&body, uses_topic_ids);
        let (kind, requests) = match self.api.sessions.begin(self.cx.now.mono, session) {
            Ok(begun) => begun,
            Err(error) => {
                self.refuse_fetch(&request.to, error);
                return Ok(());
            }
        };
        let max_bytes = u32::try_from(body.max_bytes).unwrap_or(0);
        let replica = body.replica.replica_id;
        // Quotas and reading from a nearby replica apply only to consumers.
        let (bytes_max, near) = if replica < 0 {
            (
                self.network.fetch_bytes_max(self.cx, request.to.client, request.client_id()),
                self.broker_in(body.rack_id),
            )
        } else {
            (self.cx.setup.fetch_bytes_max, BrokerId::NONE)
        };
        let max_bytes = max_bytes.min(bytes_max);
        let wait_ms = u64::try_from(body.max_wait_ms).unwrap_or(0);
        let mut parts = self.resolve_all(requests, replica, request.to.client);
        if body.max_bytes < 0 {
            for part in &mut parts {
                part.has_negative_limit = true;
            }
        }
        let waits = wait_ms > 0 && body.min_bytes > 0 && !parts.is_empty();
        let mut waiting = Waiting {
            to: request.to,
            kind,
            uses_topic_ids,
            read_committed: body.isolation_level == 1,
            // `min_bytes` is capped at the response size limit. Source: Kafka's KafkaApis.
            min_bytes: u64::try_from(body.min_bytes).unwrap_or(0).min(max_bytes.into()),
            max_bytes,
            requester: Requester {
                replica: BrokerId(replica),
                replica_epoch: body.replica.replica_epoch,
                near,
            },
            deadline: waits.then(|| self.cx.now.mono.plus_ms(wait_ms)),
            parts,
            requested: 0,
            is_due: false,
            parked: None,
        };
        if self.read_at_once(&mut waiting) {
            self.finish_fetch(waiting);
            return Ok(());
        }
        let deadline = waiting.deadline;
        let key = self.park(&request.to, Pending::Fetch(Box::new(waiting)));
        if let Some(deadline) = deadline {
            self.set_deadline(deadline, key);
        }
        self.request_parts(key);
        Ok(())
    }

    /// Converts the request into the form that the fetch session cache uses.
    fn session_request(&self, body: &FetchRequestView<'_>, uses_topic_ids: bool) -> SessionRequest {
        let key = |name: &str, id: Uuid| {
            if uses_topic_ids {
                return TopicKey::Id(id);
            }
            let known = self.cx.image.topic(name).map(|topic| Arc::clone(&topic.name));
            TopicKey::Name(known.unwrap_or_else(|| Arc::from(name)))
        };
        let mut requests = Vec::with_capacity(body.partition_count);
        for topic in body.topics() {
            let key = key(topic.name, topic.topic_id);
            requests.extend(topic.partitions().map(|partition| SessionPartition {
                topic: key.clone(),
                partition: partition.partition,
                current_leader_epoch: partition.current_leader_epoch,
                fetch_offset: partition.fetch_offset,
                last_fetched_epoch: partition.last_fetched_epoch,
                partition_max_bytes: partition.partition_max_bytes,
                log_start_offset: partition.log_start_offset,
            }));
        }
        let mut forgotten = Vec::new();
        for topic in body.forgotten_topics() {
            let key = key(topic.name, topic.topic_id);
            forgotten.extend(topic.partitions().map(|index| (key.clone(), index)));
        }
        SessionRequest {
            session_id: body.session_id,
            session_epoch: body.session_epoch,
            uses_topic_ids,
            partitions: requests,
            forgotten,
        }
    }

    /// Resolves the requested partitions. Consecutive partitions of a topic share one lookup and
    /// one authorization check.
    fn resolve_all(&self, requests: Vec<SessionPartition>, replica: i32, client: Key) -> Vec<Part> {
        let mut parts: Vec<Part> = Vec::with_capacity(requests.len());
        let (mut topic, mut is_denied) = (None, false);
        for request in requests {
            if parts.last().is_none_or(|last| last.request.topic != request.topic) {
                let name;
                (topic, name) = match &request.topic {
                    TopicKey::Name(name) => (self.cx.image.topic(name), Some(name)),
                    TopicKey::Id(id) => {
                        let topic = self.cx.image.topic_by_id(*id);
                        (topic, topic.map(|topic| &topic.name))
                    }
                };
                is_denied = self.network.has_authorizer()
                    && name.is_some_and(|name| !self.may_fetch(client, name, replica));
            }
            parts.push(self.resolve(request, (topic, is_denied), replica));
        }
        parts
    }

    pub(crate) fn resolve(
        &self,
        request: SessionPartition,
        (topic, is_denied): (Option<&Arc<Topic>>, bool),
        replica: i32,
    ) -> Part {
        let (topic_name, topic_id) = match (&request.topic, topic) {
            (_, Some(topic)) => (Arc::clone(&topic.name), topic.id),
            (TopicKey::Name(name), None) => (Arc::clone(name), Uuid::ZERO),
            (TopicKey::Id(id), None) => (Arc::default(), *id),
        };
        let known = topic.is_some_and(|topic| topic.partition(request.partition).is_some());
        let result = match (&request.topic, topic) {
            (TopicKey::Id(_), None) => PartResult::Failed(ErrorCode::UnknownTopicId),
            _ if is_denied => PartResult::Failed(ErrorCode::TopicAuthorizationFailed),
            _ if !known => PartResult::Failed(ErrorCode::UnknownTopicOrPartition),
            // A follower must be another broker that holds a replica of the partition.
            _ if replica >= 0
                && (replica == self.cx.setup.node_id
                    || !is_replica(topic.map(Arc::as_ref), request.partition, replica)) =>
            {
                PartResult::Failed(ErrorCode::NotLeaderOrFollower)
            }
            _ => PartResult::Unknown,
        };
        let has_negative_limit = request.partition_max_bytes < 0;
        let is_wanted = known && matches!(result, PartResult::Unknown);
        let id = is_wanted.then_some(PartitionId { topic: topic_id, index: request.partition });
        Part {
            request,
            topic_name,
            topic_id,
            id,
            result,
            waiter: None,
            is_woken: true,
            is_requested: false,
            has_negative_limit,
        }
    }

    /// Authorizes a fetch: a consumer needs Read on the topic, and a follower needs ClusterAction.
    fn may_fetch(&self, client: Key, topic: &str, replica: i32) -> bool {
        if replica >= 0 {
            self.network.may_cluster(client, Operation::ClusterAction)
        } else {
            self.network.may_topic(client, Operation::Read, topic)
        }
    }

    /// Tries to serve the fetch without file I/O or another shard. Returns true on success, and
    /// otherwise leaves the parts unchanged. Most fetches of a caught-up consumer take this path,
    /// which needs no parked request, deadline or tickets.
    fn read_at_once(&mut self, waiting: &mut Waiting) -> bool {
        let mut is_known = true;
        for part in &mut waiting.parts {
            let Some(id) = part.id else { continue };
            let request = part.request.read(
                (waiting.max_bytes, waiting.requester),
                waiting.read_committed,
                Watch::No,
            );
            match self.replicas.read_recent_here(self.cx, id, request) {
                Some(result) => part.settle(result),
                None => {
                    is_known = false;
                    break;
                }
            }
        }
        if is_known && waiting.is_enough() {
            return true;
        }
        for part in waiting.parts.iter_mut().filter(|part| part.id.is_some()) {
            part.result = PartResult::Unknown;
        }
        false
    }

    /// Reads every partition that has not been read yet or has changed since.
    fn request_parts(&mut self, key: Key) {
        let Some(Pending::Fetch(waiting)) = self.api.requests.get_mut(key) else { return };
        let watch = match (waiting.deadline, waiting.is_due) {
            (Some(_), false) if waiting.min_bytes > 1 => Watch::Always,
            (Some(_), false) => Watch::IfEmpty,
            _ => Watch::No,
        };
        let mut requests = Vec::new();
        for (part, item) in waiting.parts.iter_mut().zip(0..) {
            let Some(id) = part.id.filter(|_| part.is_woken) else { continue };
            part.is_woken = false;
            part.is_requested = true;
            let request = part.request.read(
                (waiting.max_bytes, waiting.requester),
                waiting.read_committed,
                watch,
            );
            requests.push((id, item, request));
        }
        // Count all reads before sending any, because a response may arrive immediately.
        waiting.requested += requests.len();
        for (id, item, request) in requests {
            let ticket = self.cx.ticket(key, item);
            self.request(id, ticket, OwnerRequest::Read(request));
        }
        self.maybe_finish_fetch(key);
    }

    /// Handles the result of one partition read.
    pub(crate) fn on_fetch_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        let Some(Pending::Fetch(waiting)) = self.api.requests.get_mut(key) else { return };
        let Some(part) = waiting.parts.get_mut(item as usize) else { return };
        let OwnerResponse::Read(result) = response else { return };
        assert!(part.is_requested, "got a response for a partition with no read in flight");
        part.is_requested = false;
        waiting.requested -= 1;
        if let Ok(done) = &result {
            part.waiter = done.waiter;
        }
        part.settle(result);
        self.maybe_finish_fetch(key);
    }

    /// Handles a change in a watched partition. The notification consumes the waiter.
    pub(crate) fn on_fetch_woken(&mut self, key: Key, item: u32) {
        let Some(Pending::Fetch(waiting)) = self.api.requests.get_mut(key) else { return };
        let Some(part) = waiting.parts.get_mut(item as usize) else { return };
        part.waiter = None;
        part.is_woken = true;
        waiting.unpark(self.cx.now.mono);
        if waiting.requested == 0 {
            self.request_parts(key);
        }
    }

    /// Handles the expiry of the fetch's deadline.
    pub(crate) fn on_fetch_due(&mut self, key: Key) {
        if let Some(Pending::Fetch(waiting)) = self.api.requests.get_mut(key) {
            waiting.is_due = true;
            waiting.unpark(self.cx.now.mono);
            waiting.deadline = None;
            self.maybe_finish_fetch(key);
        }
    }

    /// Cancels a fetch whose client has disconnected.
    pub(crate) fn abandon_fetch(&mut self, key: Key) {
        if let Some(Pending::Fetch(waiting)) = self.api.requests.remove(key) {
            self.end_waiting(key, &waiting);
            self.network.finish_request(self.cx, waiting.to.client, waiting.to.frame_bytes);
        }
    }

    /// Cancels the fetch's deadline and removes its waiters.
    fn end_waiting(&mut self, key: Key, waiting: &Waiting) {
        if let Some(deadline) = waiting.deadline {
            self.clear_deadline(deadline, key);
        }
        for part in &waiting.parts {
            if let Some(waiter) = part.waiter {
                self.cx.send(waiter.shard, Message::Unwatch(waiter.key));
            }
        }
    }

    /// Responds if enough data is available, and otherwise leaves the fetch waiting.
    fn maybe_finish_fetch(&mut self, key: Key) {
        let Some(Pending::Fetch(waiting)) = self.api.requests.get_mut(key) else { return };
        if waiting.requested > 0 {
            return;
        }
        if !waiting.is_enough() {
            if waiting.parts.iter().any(|part| part.is_woken && part.id.is_some()) {
                self.request_parts(key);
            } else {
                waiting.parked.get_or_insert(self.cx.now.mono);
            }
            return;
        }
        if let Some(Pending::Fetch(waiting)) = self.api.requests.remove(key) {
            self.end_waiting(key, &waiting);
            self.finish_fetch(*waiting);
        }
    }

    fn finish_fetch(&mut self, mut waiting: Waiting) {
        if let FetchKind::Incremental { session_id } = waiting.kind {
            // In a large session most partitions are unchanged. Drop those first, iterating in step
            // with the session to avoid a lookup for each.
            let mut known = self.api.sessions.known(session_id);
            waiting.parts.retain(|part| !known.next().is_some_and(|known| part.is_as(known)));
        }
        let to = waiting.to;
        let mut left = waiting.max_bytes;
        let mut is_first = true;
        let responses: Vec<(Part, PartitionData, Option<Chunk>)> = waiting
            .parts
            .into_iter()
            .map(|part| {
                let requested = (&to, waiting.read_committed);
                let (data, chunk) = self.part_response(&part, requested, &mut left, &mut is_first);
                (part, data, chunk)
            })
            .collect();
        let sent = || {
            responses.iter().filter_map(|(part, _, chunk)| Some((part.id?, chunk.as_ref()?.len())))
        };
        if waiting.requester.replica != BrokerId::NONE {
            self.replicas.note_sent(self.cx, sent());
        } else if let Some(throttle_ms) =
            self.network.throttle_consumer(self.cx, &to, || sent().map(|(_, bytes)| bytes).sum())
        {
            return self.reply_throttled_fetch(&to, waiting.kind, throttle_ms);
        }
        let (session_id, responses) = match waiting.kind {
            FetchKind::Sessionless => (0, responses),
            FetchKind::Full => {
                let reported = responses.iter().map(|(part, data, _)| {
                    (part.request.clone(), data.high_watermark, data.log_start_offset)
                });
                let id =
                    self.api.sessions.create(self.cx.now.mono, waiting.uses_topic_ids, reported);
                (id, responses)
            }
            FetchKind::Incremental { session_id } => {
                let sessions = &mut self.api.sessions;
                let changed = responses.into_iter().filter(|(part, data, chunk)| {
                    let responded = Returned {
                        high_watermark: data.high_watermark,
                        log_start_offset: data.log_start_offset,
                        has_records: chunk.is_some(),
                        failed: part.is_urgent(),
                    };
                    let (topic, partition) = (&part.request.topic, part.request.partition);
                    sessions.note_response(session_id, topic, partition, responded)
                });
                (session_id, changed.collect())
            }
        };
        let chunks = write_responses(&to, session_id, responses);
        let bytes: usize = chunks.iter().map(Chunk::len).sum();
        self.cx.counters.bytes_out.add(bytes as u64);
        if to.park_ns > 0 {
            self.cx.counters.stage(Stage::Park).observe(to.park_ns);
        }
        self.network.reply_chunks(self.cx, &to, chunks);
    }

    /// Builds one partition's response entry and the log range that accompanies it.
    fn part_response(
        &self,
        part: &Part,
        (to, read_committed): (&ReplyTo, bool),
        left: &mut u32,
        is_first: &mut bool,
    ) -> (PartitionData, Option<Chunk>) {
        let mut data = PartitionData {
            partition_index: part.request.partition,
            high_watermark: -1,
            last_stable_offset: -1,
            log_start_offset: -1,
            ..PartitionData::default()
        };
        let done = match &part.result {
            PartResult::Done(done) => done,
            PartResult::Failed(error) => {
                data.error_code = error.code();
                // As in Kafka, the list is empty for an unknown partition and null for other
                // errors.
                let refused = part.id.is_some() || *error == ErrorCode::NotLeaderOrFollower;
                if refused && !read_committed {
                    data.aborted_transactions = None;
                }
                if to.version >= HINT_FROM {
                    self.hint_leader(to.client, part, &mut data);
                }
                return (data, None);
            }
            PartResult::Unknown => unreachable!("a fetch completed with an unread partition"),
        };
        data.high_watermark = done.high_watermark;
        data.last_stable_offset = done.last_stable_offset;
        data.log_start_offset = done.log_start_offset;
        match done.first {
            None => {}
            Some(First::Diverging(epoch, end_offset)) => {
                data.diverging_epoch = EpochEndOffset { epoch, end_offset };
            }
            Some(First::ReadAt(broker)) => data.preferred_read_replica = broker.0,
        }
        let chunk = done.plan.as_ref().and_then(|plan| fit(plan, left, is_first));
        let skipped = done.plan.as_ref().filter(|_| read_committed && chunk.is_some());
        data.aborted_transactions = read_committed.then(|| {
            let skipped = skipped.iter().flat_map(|plan| &plan.aborted);
            skipped.map(aborted_transaction).collect()
        });
        (data, chunk)
    }

    /// Adds the current leader for a client that used the wrong broker. Source: KIP-951.
    fn hint_leader(&self, client: Key, part: &Part, data: &mut PartitionData) {
        let wrong = [ErrorCode::NotLeaderOrFollower.code(), ErrorCode::FencedLeaderEpoch.code()];
        if wrong.contains(&data.error_code)
            && let Some(topic) = self.cx.image.topic_by_id(part.topic_id)
            && let Some(partition) = topic.partition(part.request.partition)
        {
            data.current_leader = LeaderIdAndEpoch {
                leader_id: self.network.telling(self.cx, client).holders(topic, partition).leader,
                leader_epoch: partition.leader_epoch,
            };
        }
    }

    /// Sends only the throttle time to a client that exceeded its quota. An existing session
    /// continues. A new session is not created, so the client repeats the full fetch.
    fn reply_throttled_fetch(&mut self, to: &ReplyTo, kind: FetchKind, throttle_time_ms: i32) {
        let session_id = match kind {
            FetchKind::Sessionless | FetchKind::Full => 0,
            FetchKind::Incremental { session_id } => session_id,
        };
        let response = FetchResponse { throttle_time_ms, session_id, ..FetchResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    /// Fails the whole request because its isolation level is invalid. As in Kafka, versions that
    /// use topic names also get an error entry for each partition.
    fn refuse_isolation(&mut self, to: &ReplyTo, body: &FetchRequestView<'_>) {
        let error_code = ErrorCode::UnknownServerError.code();
        let failed = |partition_index: i32| PartitionData {
            partition_index,
            error_code,
            high_watermark: -1,
            ..PartitionData::default()
        };
        let topics = body.topics().filter(|_| to.version < 13);
        let responses = topics.map(|topic| FetchableTopicResponse {
            topic: topic.name.to_owned(),
            topic_id: topic.topic_id,
            partitions: topic.partitions().map(|requested| failed(requested.partition)).collect(),
        });
        let responses = responses.collect();
        let response = FetchResponse { error_code, responses, ..FetchResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    fn refuse_fetch(&mut self, to: &ReplyTo, error: SessionError) {
        let error = match error {
            SessionError::NotFound => ErrorCode::FetchSessionIdNotFound,
            SessionError::Epoch => ErrorCode::InvalidFetchSessionEpoch,
            SessionError::TopicIds => ErrorCode::FetchSessionTopicIdError,
        };
        let response = FetchResponse { error_code: error.code(), ..FetchResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    /// Returns a broker in `rack`, if rack-aware replica selection is on and this broker is in a
    /// different rack.
    fn broker_in(&self, rack: &str) -> BrokerId {
        let is_rack_aware = self.cx.has_peers && self.cx.setup.replicas.is_rack_aware;
        if !is_rack_aware || rack.is_empty() || self.cx.setup.rack.as_deref() == Some(rack) {
            return BrokerId::NONE;
        }
        let near = self.cx.image.brokers().find(|broker| broker.rack.as_deref() == Some(rack));
        near.map_or(BrokerId::NONE, |broker| broker.id)
    }
}

/// Builds the entry that makes a consumer skip a producer's records up to its next marker.
const fn aborted_transaction(txn: &AbortedTxn) -> AbortedTransaction {
    AbortedTransaction { producer_id: txn.producer_id.0, first_offset: txn.first_offset.0 }
}

fn is_replica(topic: Option<&Topic>, partition: i32, replica: i32) -> bool {
    let partition = topic.and_then(|topic| topic.partition(partition));
    partition.is_some_and(|partition| partition.replicas.contains(&BrokerId(replica)))
}

/// Accepts a read plan if it fits the rest of the request's limit. The first plan with records is
/// always accepted.
///
/// A plan that does not fit is omitted instead of truncated, because a client that receives less
/// than one whole batch concludes that the batch exceeds its size limit.
fn fit(plan: &ReadPlan, left: &mut u32, is_first: &mut bool) -> Option<Chunk> {
    if plan.length == 0 || (plan.length > *left && !*is_first) {
        return None;
    }
    *is_first = false;
    *left = left.saturating_sub(plan.length);
    Some(Chunk::File { file: plan.file.clone(), position: plan.position, length: plan.length })
}

/// Encodes the response around the file ranges. Consecutive partitions of a topic share one entry.
fn write_responses(
    to: &ReplyTo,
    session_id: i32,
    responses: Vec<(Part, PartitionData, Option<Chunk>)>,
) -> Vec<Chunk> {
    let same = |a: &Part, b: &Part| a.topic_id == b.topic_id && a.topic_name == b.topic_name;
    let topics = responses.chunk_by(|a, b| same(&a.0, &b.0));
    let head = FetchResponseHead { session_id, ..FetchResponseHead::default() };
    let count = topics.clone().count();
    let mut writer = FetchResponseWriter::new(to.correlation_id, to.version, head, count);
    for topic in topics {
        let Some((first, ..)) = topic.first() else { continue };
        writer.topic(&first.topic_name, first.topic_id, topic.len());
        for (_, data, chunk) in topic {
            writer.partition(data, chunk.clone());
        }
    }
    writer.finish(&[])
}
