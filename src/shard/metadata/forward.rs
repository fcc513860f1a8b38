//! Forwards clients' admin requests to the active controller, unchanged and in an Envelope.
//!
//! The controller's response is relayed unchanged. For automatic topic creation, producer id
//! blocks, lost records and the progress of mirrors, the broker sends requests of its own.
//! Source: KIP-590.

use std::net::IpAddr;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_mirror::protocol::Response;
use millrace_net::ErrorCode;
use millrace_net::messages::allocate_producer_ids::AllocateProducerIdsRequest;
use millrace_net::messages::alter_configs::AlterConfigsRequest;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, CreateTopicsResponse,
};
use millrace_net::messages::envelope::EnvelopeRequest;
use millrace_replication::Principal;
use millrace_replication::controller::{
    CreatedTopic, Mode, NewTopic, ProducerIdBlock, Refusal, RefusalKind,
};
use millrace_wire::Writer;

use crate::shard::context::{AdminRequest, AdminResponse, Context, Forwarded};
use crate::shard::metadata::{MetadataMut, MetadataReply, Timer};
use crate::shard::network::{Channel, Network, Sent};

/// How long a request is retried. It matches the `request.timeout.ms` of Kafka's brokers.
const TIMEOUT_MS: u64 = 30_000;
/// How long a topic creation waits for the topic to appear in this broker's image.
const KNOWN_MS_MAX: u64 = 5_000;

/// A request that awaits the controller's response.
#[derive(Debug)]
pub(super) struct ForwardedRequest {
    ticket: Ticket,
    what: What,
    until: Mono,
    is_sent: bool,
}

#[derive(Debug)]
pub(crate) enum What {
    Client(Forwarded),
    Topics(Vec<NewTopic>, Mode),
    ProducerIds,
    MirrorReport(AlterConfigsRequest),
    /// The controller has created the topics, and they are not yet in this broker's image.
    Created(Vec<Result<CreatedTopic, Refusal>>),
}

impl MetadataMut<'_> {
    /// Sends one of the broker's own requests to a remote controller.
    pub(super) fn on_own_request(&mut self, ticket: Ticket, request: AdminRequest) {
        if matches!(request, AdminRequest::ProducerIds) {
            self.request_remotely(ticket, What::ProducerIds);
        } else if let AdminRequest::Mirror(it) = &request
            && it.action.is_from_broker()
        {
            self.request_remotely(ticket, What::MirrorReport(it.encode()));
        } else if let AdminRequest::CreateTopics(topics, mode) = request
            && topics.iter().all(|topic| topic.assignments.is_empty())
        {
            self.request_remotely(ticket, What::Topics(topics, mode));
        } else {
            // The request was accepted while this node was still the active controller.
            self.cx.respond_admin(ticket, AdminResponse::Elsewhere, 0);
        }
    }

    pub(super) fn request_remotely(&mut self, ticket: Ticket, what: What) {
        let until = self.cx.now.mono.plus_ms(TIMEOUT_MS);
        let Some(member) = &mut self.state.member else { return };
        member.requests_begun += 1;
        let request = ForwardedRequest { ticket, what, until, is_sent: false };
        member.requests.insert(member.requests_begun, request);
        let at = member.requests_due.or(Some(until));
        self.state.deadlines.reset(&mut member.requests_due, at, Timer::Forwarding);
        self.forward_unsent();
    }

    /// Drops the requests that have timed out. A controller that returns much later must not apply
    /// a change that its client has seen fail. A request for producer ids waits indefinitely.
    pub(super) fn on_forwarding_due(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        let now = self.cx.now.mono;
        let expired = member.requests.extract_if(.., |_, request| {
            matches!(request.what, What::Client(_) | What::Topics(..) | What::MirrorReport(_))
                && request.until <= now
        });
        for (_, ForwardedRequest { ticket, what, .. }) in expired {
            if matches!(what, What::Client(_)) {
                self.cx.send(ticket.origin, MetadataReply::Forwarded(ticket, None));
            } else {
                self.cx.respond_admin(ticket, AdminResponse::Elsewhere, 0);
            }
        }
        let next = member.requests.values().map(|it| it.until).filter(|at| *at > now).min();
        member.requests_due = None;
        self.state.deadlines.reset(&mut member.requests_due, next, Timer::Forwarding);
        self.settle_controller_requests();
    }

    /// Resends all unanswered requests after a reconnect to the controller.
    pub(super) fn forward_all(&mut self) {
        for request in self.state.member.iter_mut().flat_map(|member| member.requests.values_mut())
        {
            request.is_sent = false;
        }
        self.forward_unsent();
    }

    fn forward_unsent(&mut self) {
        if !self.network.peers().is_ready(Channel::Forwarding) {
            return;
        }
        let Some(member) = &mut self.state.member else { return };
        for (number, request) in &mut member.requests {
            if !std::mem::replace(&mut request.is_sent, true) {
                send_forwarded(
                    self.cx,
                    self.network,
                    (*number, TIMEOUT_MS),
                    &request.what,
                    member.epoch,
                );
            }
        }
    }

    /// Handles the controller's response to a forwarded request.
    pub(super) fn on_forwarded(&mut self, sent: Sent, frame: &Bytes) {
        let Some(member) = &mut self.state.member else { return };
        let Some(request) = member.requests.remove(&sent.number) else { return };
        let (response, is_elsewhere) = match &request.what {
            What::Client(_) => {
                let response = sent.response::<EnvelopeRequest>(frame);
                let (error, data) =
                    response.map_or((-1, None), |it| (it.error_code, it.response_data));
                (Reply::Client(data.filter(|_| error == 0)), is_elsewhere(error))
            }
            What::Topics(..) => {
                let response = sent.response::<CreateTopicsRequest>(frame).unwrap_or_default();
                let is_elsewhere = response.topics.iter().any(|it| is_elsewhere(it.error_code));
                (Reply::Created(created(response)), is_elsewhere)
            }
            What::ProducerIds => {
                let response =
                    sent.response::<AllocateProducerIdsRequest>(frame).unwrap_or_default();
                let block = ProducerIdBlock {
                    first: response.producer_id_start,
                    len: response.producer_id_len.into(),
                };
                let refused = AdminResponse::Refused(refusal(response.error_code, String::new()));
                let own = if block.len > 0 { AdminResponse::ProducerIds(block) } else { refused };
                (Reply::Own(own), is_elsewhere(response.error_code))
            }
            What::MirrorReport(_) => {
                let response = sent.response::<AlterConfigsRequest>(frame).unwrap_or_default();
                let response = Response::decode(&response);
                let is_elsewhere = matches!(response, Response::Failed(it, _) if is_elsewhere(it));
                (Reply::Own(AdminResponse::Mirror(Box::new(response))), is_elsewhere)
            }
            What::Created(_) => return,
        };
        if is_elsewhere && self.cx.now.mono < request.until {
            member.requests.insert(sent.number, ForwardedRequest { is_sent: false, ..request });
            self.forget_controller();
            return self.network.lose_channel(self.cx, Channel::Forwarding);
        }
        let ticket = request.ticket;
        match response {
            Reply::Client(response) => {
                self.cx.send(ticket.origin, MetadataReply::Forwarded(ticket, response));
            }
            Reply::Own(response) => self.cx.respond_admin(ticket, response, 0),
            Reply::Created(responses) => {
                let until = self.cx.now.mono.plus_ms(KNOWN_MS_MAX);
                let request = ForwardedRequest { what: What::Created(responses), until, ..request };
                member.requests.insert(sent.number, request);
                self.settle_controller_requests();
            }
        }
    }

    /// Responds to topic creations once all shards have the topics or the wait has timed out.
    pub(super) fn settle_controller_requests(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        let image = &self.cx.image;
        let is_known = |response: &Result<CreatedTopic, Refusal>| {
            response.as_ref().is_ok_and(|topic| image.topic(&topic.name).is_some())
                || response.is_err()
        };
        let settled = member.requests.extract_if(.., |_, request| match &request.what {
            What::Created(responses) => {
                responses.iter().all(is_known) || request.until <= self.cx.now.mono
            }
            What::Client(_) | What::Topics(..) | What::ProducerIds | What::MirrorReport(_) => false,
        });
        for (_, request) in settled.collect::<Vec<_>>() {
            if let What::Created(responses) = request.what {
                self.cx.respond_admin(request.ticket, AdminResponse::CreatedTopics(responses), 0);
            }
        }
    }

    /// Forgets the active controller, so that the metadata fetch discovers the new one. A member of
    /// the quorum learns it from Raft instead.
    pub(super) fn forget_controller(&mut self) {
        if let Some(member) = self.state.member.as_mut().filter(|_| self.state.quorum.is_none()) {
            member.observer.leader = None;
        }
    }
}

enum Reply {
    Client(Option<Bytes>),
    Own(AdminResponse),
    Created(Vec<Result<CreatedTopic, Refusal>>),
}

/// Whether the request must be retried on another controller.
fn is_elsewhere(error: i16) -> bool {
    error == ErrorCode::NotController.code()
}

fn creatable(topic: &NewTopic) -> CreatableTopic {
    let configs = topic
        .configs
        .iter()
        .map(|(name, value)| CreatableTopicConfig { name: name.clone(), value: value.clone() });
    CreatableTopic {
        name: topic.name.clone(),
        num_partitions: topic.partitions,
        replication_factor: topic.replication_factor,
        assignments: Vec::new(),
        configs: configs.collect(),
    }
}

fn created(response: CreateTopicsResponse) -> Vec<Result<CreatedTopic, Refusal>> {
    let topics = response.topics.into_iter().map(|topic| {
        // Another request created the topic first, which counts as success.
        let exists = topic.error_code == ErrorCode::TopicAlreadyExists.code();
        if topic.error_code != 0 && !exists {
            return Err(refusal(topic.error_code, topic.error_message.unwrap_or_default()));
        }
        Ok(CreatedTopic {
            name: topic.name,
            id: topic.topic_id,
            partitions: topic.num_partitions,
            replication_factor: topic.replication_factor,
            configs: std::collections::BTreeMap::new(),
        })
    });
    topics.collect()
}

/// Converts a controller's error. Only the codes that are passed on to clients are distinguished.
fn refusal(code: i16, message: String) -> Refusal {
    const KINDS: [RefusalKind; 7] = [
        RefusalKind::InvalidTopic,
        RefusalKind::InvalidPartitions,
        RefusalKind::InvalidReplicationFactor,
        RefusalKind::InvalidConfig,
        RefusalKind::PolicyViolation,
        RefusalKind::StaleBrokerEpoch,
        RefusalKind::ThrottlingQuotaExceeded,
    ];
    let kind = KINDS.into_iter().find(|kind| *kind as i16 == code);
    Refusal { kind: kind.unwrap_or(RefusalKind::InvalidRequest), message }
}

/// Serializes a principal like Kafka's `DefaultKafkaPrincipalBuilder`: version 0, type, name, and
/// no token authentication.
fn principal_bytes(principal: &Principal) -> Bytes {
    let mut writer = Writer::new();
    writer.i16(0);
    writer.compact_nullable_string(Some(principal.kind()));
    writer.compact_nullable_string(Some(principal.name()));
    writer.bool(false);
    writer.no_tagged_fields();
    Bytes::from(writer.into_vec())
}

fn send_forwarded(
    cx: &mut Context,
    network: &mut Network,
    number: (u64, u64),
    what: &What,
    broker_epoch: i64,
) {
    const TO: Channel = Channel::Forwarding;
    match what {
        What::Client(Forwarded { frame, principal, peer }) => {
            let address = match peer {
                IpAddr::V4(ip) => Bytes::copy_from_slice(&ip.octets()),
                IpAddr::V6(ip) => Bytes::copy_from_slice(&ip.octets()),
            };
            let request = EnvelopeRequest {
                request_data: frame.clone(),
                request_principal: Some(principal_bytes(principal)),
                client_host_address: address,
            };
            network.call(cx, TO, &request, number);
        }
        What::Topics(topics, mode) => {
            let request = CreateTopicsRequest {
                topics: topics.iter().map(creatable).collect(),
                timeout_ms: i32::try_from(TIMEOUT_MS).unwrap_or(i32::MAX),
                validate_only: *mode == Mode::Validate,
            };
            network.call(cx, TO, &request, number);
        }
        What::ProducerIds => {
            let broker_id = cx.setup.node_id;
            let request = AllocateProducerIdsRequest { broker_id, broker_epoch };
            network.call(cx, TO, &request, number);
        }
        What::MirrorReport(request) => {
            network.call(cx, TO, request, number);
        }
        What::Created(_) => {}
    }
}
