//! Takes share state requests and dead letters to the leader of their partition, on this broker or
//! another. It creates the topic if needed, and retries while the leader is unknown or changing.
//!
//! A broker serves the requests of a connection one at a time. Calls are therefore collected while
//! requests are in flight, and then sent as one request for each group and operation.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::ValidatedBatch;
use millrace_io::Mono;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_net::messages::delete_share_group_state::DeleteShareGroupStateRequest;
use millrace_net::messages::initialize_share_group_state::InitializeShareGroupStateRequest;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_net::messages::read_share_group_state::ReadShareGroupStateRequest;
use millrace_net::messages::read_share_group_state_summary::ReadShareGroupStateSummaryRequest;
use millrace_net::messages::write_share_group_state::WriteShareGroupStateRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::BrokerId;
use millrace_replication::controller::Mode;
use millrace_share::{ShareError, ShareState, StateApi, StateOperation, StateRequest, StateResult};

use super::coordinator::{new_topic, partition_exists, share_coordinator_of};
use super::{ShareTimer, WithKnownLosses, dead_letters};
use crate::context::{
    Acks, AdminRequest, Context, OwnerRequest, OwnerResponse, PartitionId, Recipient,
};
use crate::coordinators::runtime::append_result;
use crate::coordinators::{CoordinatorsMut, Timer};
use crate::network::{Channel, InFlightRequest, Network, PeerEvent};

/// How long a call is retried, ms. With its last attempt, it stays below the clients' 30 s timeout.
const RETRY_MS: u64 = 15_000;
/// The timeout of one request to another broker, ms.
const TIMEOUT_MS: u16 = 10_000;
/// The backoff of a call doubles from the minimum to the maximum.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 250;
/// The minimum interval between requests to create a topic, ms.
const CREATION_MS: u64 = 500;
/// The most calls that are in flight to one broker.
pub(super) const SENT_MAX: usize = 1024;

#[derive(Debug)]
pub(super) enum Payload {
    State(StateRequest),
    /// A batch for a dead-letter topic. `source` is the index of its records' partition.
    DeadLetters {
        topic: String,
        source: i32,
        batch: ValidatedBatch,
    },
}

impl Payload {
    /// Returns the destination and its leader, or `None` if the topic does not exist.
    fn route(&self, cx: &Context) -> Option<(PartitionId, BrokerId)> {
        let id = match self {
            Self::State(request) => share_coordinator_of(cx, &request.key)?,
            Self::DeadLetters { topic, source, .. } => {
                let topic = cx.image.topic(topic)?;
                let index = source.checked_rem(i32::try_from(topic.partition_count()).ok()?)?;
                PartitionId { topic: topic.id, index }
            }
        };
        Some((id, cx.image.topic_by_id(id.topic)?.partition(id.index)?.leader))
    }

    /// Whether a call that failed with `error` may succeed in another attempt.
    fn is_retried(&self, cx: &Context, error: ErrorCode) -> bool {
        match (self, error) {
            (Self::State(_), ErrorCode::FencedLeaderEpoch) => false,
            // The coordinator's image may be older than this shard's.
            (Self::State(request), ErrorCode::UnknownTopicOrPartition) => {
                partition_exists(cx, &request.key)
            }
            _ => error.is_retriable(),
        }
    }
}

#[derive(Debug)]
struct Call {
    ticket: Ticket,
    payload: Payload,
    until: Mono,
    backoff_ms: u64,
}

type Results = BTreeMap<PartitionId, StateResult>;
/// Decodes the response to a request. It returns `None` if the response is malformed.
type Decode = fn(InFlightRequest, &Bytes) -> Option<Results>;
/// Sends state requests as one numbered request. It returns `None` if that could not be sent.
type Transmit = fn(&mut Context, &mut Network, Channel, u64, &[&StateRequest]) -> Option<Decode>;

/// The calls of one group and operation that go into one request.
struct CallBatch<'a> {
    transmit: Transmit,
    keys: BTreeMap<PartitionId, Key>,
    requests: Vec<&'a StateRequest>,
}

/// The calls for one other broker.
#[derive(Debug, Default)]
struct Peer {
    queued: Vec<Key>,
    /// The requests in flight, by number. Each has its calls under the keys of their results.
    sent: BTreeMap<u64, (Decode, BTreeMap<PartitionId, Key>)>,
}

impl Peer {
    fn calls(&self) -> impl Iterator<Item = Key> {
        self.sent.values().flat_map(|(_, calls)| calls.values()).chain(&self.queued).copied()
    }
}

#[derive(Debug)]
pub(super) struct Client {
    calls: Slab<Call>,
    peers: BTreeMap<BrokerId, Peer>,
    next_creation: Mono,
}

impl Client {
    pub(super) const fn new() -> Self {
        Self { calls: Slab::new(REQUESTS_MAX), peers: BTreeMap::new(), next_creation: Mono(0) }
    }
}

fn unavailable() -> StateResult {
    Err(ErrorCode::CoordinatorNotAvailable.into())
}

impl CoordinatorsMut<'_> {
    /// Sends a request to the coordinator of its share partition. Exactly one
    /// [`OwnerResponse::ShareState`] follows. Concurrent requests may run in any order.
    pub(crate) fn request_share_state(&mut self, ticket: Ticket, request: StateRequest) {
        self.begin_call(ticket, Payload::State(request));
    }

    pub(super) fn begin_call(&mut self, ticket: Ticket, payload: Payload) {
        let calls = &mut self.state.shares.client.calls;
        if calls.is_full() {
            return self.cx.respond(ticket, OwnerResponse::ShareState(Box::new(unavailable())));
        }

        let until = self.cx.now.mono.plus_ms(RETRY_MS);
        let key = calls.insert(Call { ticket, payload, until, backoff_ms: BACKOFF_MS_MIN });
        self.attempt_call(key);
    }

    /// Sends a call to the leader of its partition. Without a reachable leader, the attempt fails.
    pub(super) fn attempt_call(&mut self, key: Key) {
        let client = &mut self.state.shares.client;
        let Some(Call { payload, .. }) = client.calls.get(key) else { return };

        // The coordinator must know of a loss before it stores anything about the reused offsets.
        if let Payload::State(StateRequest { key: share, .. }) = payload
            && self
                .replicas
                .is_loss_pending(self.cx, PartitionId::new(share.topic, share.partition))
        {
            return self.end_attempt(key, unavailable());
        }

        let ticket = self.cx.ticket(key, Recipient::ShareState.item());
        match payload.route(self.cx) {
            Some((id, leader)) if leader.0 == self.cx.setup.node_id => {
                let request = match payload {
                    Payload::State(request) => OwnerRequest::ShareState(Box::new(request.clone())),
                    Payload::DeadLetters { batch, .. } => {
                        OwnerRequest::Append { batch: batch.clone(), acks: Acks::All, client: None }
                    }
                };
                return self.request(id, ticket, request);
            }
            Some((_, leader)) if is_reachable(self.cx, leader) => {
                client.peers.entry(leader).or_default().queued.push(key);
                self.network.open_channel(self.cx, Channel::Shares(leader));
                return self.send_calls(leader);
            }
            // The topic does not exist yet, so its creation is requested at a limited rate.
            None if client.next_creation <= self.cx.now.mono => {
                client.next_creation = self.cx.now.mono.plus_ms(CREATION_MS);
                let topic = match payload {
                    Payload::State(_) => new_topic(&self.cx.view(), &self.cx.image),
                    Payload::DeadLetters { topic, .. } => dead_letters::new_topic(topic),
                };
                // The response is ignored. A later attempt finds the topic in the image.
                let request = AdminRequest::CreateTopics(vec![topic], Mode::Apply);
                self.cx.request_from_controller(ticket, request, None);
            }
            _ => {}
        }

        self.end_attempt(key, unavailable());
    }

    /// Handles the response to a call that this broker has served.
    pub(crate) fn on_call_response(&mut self, key: Key, response: OwnerResponse) {
        if let OwnerResponse::ShareState(result) = response {
            self.end_attempt(key, *result);
        } else if let Some(result) = append_result(response) {
            self.end_attempt(key, result.map(|_| ShareState::default()).map_err(ShareError::from));
        }
    }

    /// Schedules another attempt after a retriable error, or else completes the call.
    fn end_attempt(&mut self, key: Key, mut result: StateResult) {
        let calls = &mut self.state.shares.client.calls;
        let Some(call) = calls.get_mut(key) else { return };
        if let Err(error) = &mut result
            && call.payload.is_retried(self.cx, error.code)
        {
            let at = self.cx.now.mono.plus_ms(call.backoff_ms);
            if at < call.until && !self.cx.is_stopping() {
                call.backoff_ms = (call.backoff_ms * 2).min(BACKOFF_MS_MAX);
                return self.state.deadlines.add(at, Timer::Share(ShareTimer::Retry(key)));
            }
            error.code = ErrorCode::CoordinatorNotAvailable;
        }

        self.cx.respond(call.ticket, OwnerResponse::ShareState(Box::new(result)));
        calls.remove(key);
    }

    /// Sends a broker's queued calls, unless requests are in flight.
    fn send_calls(&mut self, broker: BrokerId) {
        let channel = Channel::Shares(broker);
        let Client { calls, peers, .. } = &mut self.state.shares.client;
        let Some(peer) = peers.get_mut(&broker) else { return };
        if !self.network.peers().is_ready(channel) || !peer.sent.is_empty() {
            return;
        }

        // Dead letters are sent at once, and state requests are batched first. The number of a
        // request is its index in `attempts`.
        let mut batches = BTreeMap::new();
        let mut attempts = Vec::new();
        for key in peer.queued.drain(..peer.queued.len().min(SENT_MAX)).collect::<Vec<_>>() {
            let Some(Call { payload, .. }) = calls.get(key) else { continue };
            let Payload::State(request) = payload else {
                let decode =
                    produce(self.cx, self.network, channel, attempts.len() as u64, payload);
                attempts.push((decode, BTreeMap::from([(PartitionId::default(), key)])));
                continue;
            };

            let (api, transmit) = api_of(&request.operation);
            let CallBatch { keys, requests, .. } =
                batches.entry((&request.key.group, api)).or_insert_with(|| CallBatch {
                    transmit,
                    keys: BTreeMap::new(),
                    requests: Vec::new(),
                });
            // A response has one result for each partition, so a second call has to wait.
            let partition = PartitionId::new(request.key.topic, request.key.partition);
            let first_call = *keys.entry(partition).or_insert(key);
            if first_call == key {
                requests.push(request);
            } else {
                peer.queued.push(key);
            }
        }

        for CallBatch { transmit, keys, requests } in batches.into_values() {
            let decode = transmit(self.cx, self.network, channel, attempts.len() as u64, &requests);
            attempts.push((decode, keys));
        }

        let mut unsent = Vec::new();
        for (number, (decode, keys)) in (0..).zip(attempts) {
            match decode {
                Some(decode) => {
                    peer.sent.insert(number, (decode, keys));
                }
                None => unsent.extend(keys.into_values()),
            }
        }

        // Without a request in flight, no response would ever send the remaining calls.
        if peer.sent.is_empty() {
            unsent.append(&mut peer.queued);
        }
        for key in unsent {
            self.end_attempt(key, unavailable());
        }
    }

    /// Handles an event of the channel for calls to another broker.
    pub(crate) fn on_share_peer_event(&mut self, broker: BrokerId, event: PeerEvent) {
        match event {
            PeerEvent::NeedsRoute if is_reachable(self.cx, broker) => {
                self.network.dial_broker(self.cx, Channel::Shares(broker), broker);
            }
            PeerEvent::Ready => self.send_calls(broker),
            PeerEvent::Response(sent, frame) => {
                let peer = self.state.shares.client.peers.get_mut(&broker);
                let Some((decode, calls)) = peer.and_then(|peer| peer.sent.remove(&sent.number))
                else {
                    return;
                };
                let mut results = decode(sent, &frame).unwrap_or_default();
                for (partition, key) in calls {
                    self.end_attempt(key, results.remove(&partition).unwrap_or_else(unavailable));
                }
                self.send_calls(broker);
            }
            PeerEvent::NeedsRoute | PeerEvent::Lost => {
                self.network.close_channel(self.cx, Channel::Shares(broker));
                for key in
                    self.state.shares.client.peers.remove(&broker).unwrap_or_default().calls()
                {
                    self.end_attempt(key, unavailable());
                }
            }
        }
    }

    /// Stops waiting for the brokers that a new image has fenced, and retries their calls.
    pub(super) fn reroute_calls(&mut self) {
        let brokers = self.state.shares.client.peers.keys().copied();
        for broker in brokers.filter(|broker| !is_reachable(self.cx, *broker)).collect::<Vec<_>>() {
            self.on_share_peer_event(broker, PeerEvent::Lost);
        }
    }
}

fn is_reachable(cx: &Context, broker: BrokerId) -> bool {
    cx.image
        .broker(broker)
        .is_some_and(|broker| !broker.fenced && broker.endpoint(&cx.setup.inter_broker).is_some())
}

/// Returns the API that carries an operation to another broker, and the function that sends it.
fn api_of(operation: &StateOperation) -> (ApiKey, Transmit) {
    fn api<R: StateApi>() -> (ApiKey, Transmit) {
        (R::KEY, |cx, network, channel, number, requests| {
            let decode: Decode = |sent, frame| sent.response::<R>(frame).map(R::results);
            let request = WithKnownLosses::<R>::new(&cx.image, requests);
            network.call(cx, channel, &request, number, TIMEOUT_MS.into()).then_some(decode)
        })
    }

    match operation {
        StateOperation::Initialize { .. } => api::<InitializeShareGroupStateRequest>(),
        StateOperation::Read { .. } => api::<ReadShareGroupStateRequest>(),
        StateOperation::Write(_) => api::<WriteShareGroupStateRequest>(),
        StateOperation::Delete => api::<DeleteShareGroupStateRequest>(),
        StateOperation::ReadSummary => api::<ReadShareGroupStateSummaryRequest>(),
    }
}

/// Sends dead letters in a Produce request, and returns the decoder of its response, or `None` if
/// nothing was sent. The one result has the default key.
fn produce(
    cx: &mut Context,
    network: &mut Network,
    channel: Channel,
    number: u64,
    payload: &Payload,
) -> Option<Decode> {
    let Payload::DeadLetters { topic, batch, .. } = payload else { return None };
    let (id, _) = payload.route(cx)?;

    let partition_data =
        vec![PartitionProduceData { index: id.index, records: Some(batch.bytes.clone()) }];
    let request = ProduceRequest {
        transactional_id: None,
        acks: -1,
        timeout_ms: (TIMEOUT_MS / 2).into(),
        topic_data: vec![TopicProduceData {
            name: topic.clone(),
            topic_id: id.topic,
            partition_data,
        }],
    };

    let decode: Decode = |sent, frame| {
        let partition =
            sent.response::<ProduceRequest>(frame)?.responses.pop()?.partition_responses.pop()?;
        let result = ShareError::check(partition.error_code, partition.error_message)
            .map(|()| ShareState::default());
        Some(Results::from([(PartitionId::default(), result)]))
    };
    network.call(cx, channel, &request, number, TIMEOUT_MS.into()).then_some(decode)
}
