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

use crate::context::{AdminRequest, AdminResponse, Context, Forwarded};
use crate::metadata::{MetadataMut, MetadataReply, Timer};
use crate::network::{Channel, InFlightRequest, Network};

/// How long a request is retried. It matches the `request.timeout.ms` of Kafka's brokers.
const TIMEOUT_MS: u64 = 30_000;
/// How long a topic creation waits for the topic to appear in this broker's image.
const IMAGE_WAIT_MS: u64 = 5_000;

/// A request that awaits the controller's response.
#[derive(Debug)]
pub(super) struct ForwardedRequest {
    ticket: Ticket,
    content: RemoteRequest,
    until: Mono,
    is_sent: bool,
}

/// The content of a request to a remote controller.
#[derive(Debug)]
pub(crate) enum RemoteRequest {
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
            self.request_remotely(ticket, RemoteRequest::ProducerIds);
        } else if let AdminRequest::Mirror(report) = &request
            && report.action.is_from_broker()
        {
            self.request_remotely(ticket, RemoteRequest::MirrorReport(report.encode()));
        } else if let AdminRequest::CreateTopics(topics, mode) = request
            && topics.iter().all(|topic| topic.assignments.is_empty())
        {
            self.request_remotely(ticket, RemoteRequest::Topics(topics, mode));
        } else {
            // The request was accepted while this node was still the active controller.
            self.cx.respond_admin(ticket, AdminResponse::NotController, 0);
        }
    }

    /// Queues a request for the active controller, and sends it if the channel is ready.
    pub(super) fn request_remotely(&mut self, ticket: Ticket, content: RemoteRequest) {
        let until = self.cx.now.mono.plus_ms(TIMEOUT_MS);
        let Some(member) = &mut self.state.member else { return };
        member.requests_begun += 1;
        let request = ForwardedRequest { ticket, content, until, is_sent: false };
        member.requests.insert(member.requests_begun, request);

        // An existing deadline belongs to an older request, so it is the earlier one.
        let deadline = member.requests_due.or(Some(until));
        self.state.deadlines.reset(&mut member.requests_due, deadline, Timer::Forwarding);
        self.forward_unsent();
    }

    /// Drops the requests that have timed out. A controller that returns much later must not apply
    /// a change that its client has seen fail. A request for producer ids waits indefinitely.
    pub(super) fn on_forwarding_due(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        let now = self.cx.now.mono;
        let expired = member.requests.extract_if(.., |_, request| {
            matches!(
                request.content,
                RemoteRequest::Client(_)
                    | RemoteRequest::Topics(..)
                    | RemoteRequest::MirrorReport(_)
            ) && request.until <= now
        });

        for (_, ForwardedRequest { ticket, content, .. }) in expired {
            if matches!(content, RemoteRequest::Client(_)) {
                self.cx.send(ticket.origin, MetadataReply::Forwarded(ticket, None));
            } else {
                self.cx.respond_admin(ticket, AdminResponse::NotController, 0);
            }
        }

        let next = member
            .requests
            .values()
            .map(|request| request.until)
            .filter(|deadline| *deadline > now)
            .min();
        member.requests_due = None;
        self.state.deadlines.reset(&mut member.requests_due, next, Timer::Forwarding);
        self.settle_controller_requests();
    }

    /// Resends all pending requests after a reconnect to the controller.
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
            if !request.is_sent {
                request.is_sent = true;
                send_forwarded(self.cx, self.network, *number, &request.content, member.epoch);
            }
        }
    }

    /// Handles the controller's response to a forwarded request.
    pub(super) fn on_forwarded(&mut self, sent: InFlightRequest, frame: &Bytes) {
        let Some(member) = &mut self.state.member else { return };
        // The request may have timed out in the meantime.
        let Some(request) = member.requests.remove(&sent.number) else { return };

        let (response, is_elsewhere) = match &request.content {
            RemoteRequest::Client(_) => match sent.response::<EnvelopeRequest>(frame) {
                Some(envelope) if envelope.error_code == 0 => {
                    (Reply::Client(envelope.response_data), false)
                }
                Some(envelope) => (Reply::Client(None), is_not_controller(envelope.error_code)),
                None => (Reply::Client(None), false),
            },
            RemoteRequest::Topics(..) => {
                let response = sent.response::<CreateTopicsRequest>(frame).unwrap_or_default();
                let is_elsewhere =
                    response.topics.iter().any(|topic| is_not_controller(topic.error_code));
                (Reply::Created(created(response)), is_elsewhere)
            }
            RemoteRequest::ProducerIds => {
                let response =
                    sent.response::<AllocateProducerIdsRequest>(frame).unwrap_or_default();
                let block = ProducerIdBlock {
                    first: response.producer_id_start,
                    len: response.producer_id_len.into(),
                };
                let refused = AdminResponse::Refused(refusal(response.error_code, String::new()));
                let own = if block.len > 0 { AdminResponse::ProducerIds(block) } else { refused };
                (Reply::Own(own), is_not_controller(response.error_code))
            }
            RemoteRequest::MirrorReport(_) => {
                let response = sent.response::<AlterConfigsRequest>(frame).unwrap_or_default();
                let response = Response::decode(&response);
                let is_elsewhere =
                    matches!(response, Response::Failed(error, _) if is_not_controller(error));
                (Reply::Own(AdminResponse::Mirror(Box::new(response))), is_elsewhere)
            }
            RemoteRequest::Created(_) => return,
        };

        // The node is no longer the controller. The request is resent once its successor is found.
        if is_elsewhere && self.cx.now.mono < request.until {
            member.requests.insert(sent.number, ForwardedRequest { is_sent: false, ..request });
            self.forget_controller();
            return self.network.reset_channel(self.cx, Channel::Forwarding);
        }

        let ticket = request.ticket;
        match response {
            Reply::Client(response) => {
                self.cx.send(ticket.origin, MetadataReply::Forwarded(ticket, response));
            }
            Reply::Own(response) => self.cx.respond_admin(ticket, response, 0),
            // The response is held until this node's image has the new topics.
            Reply::Created(responses) => {
                let until = self.cx.now.mono.plus_ms(IMAGE_WAIT_MS);
                let request = ForwardedRequest {
                    content: RemoteRequest::Created(responses),
                    until,
                    ..request
                };
                member.requests.insert(sent.number, request);

                let deadline = Some(member.requests_due.map_or(until, |due| due.min(until)));
                self.state.deadlines.reset(&mut member.requests_due, deadline, Timer::Forwarding);
                self.settle_controller_requests();
            }
        }
    }

    /// Responds to topic creations once the image has the topics or the wait has timed out.
    pub(super) fn settle_controller_requests(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        let image = &self.cx.image;
        let is_in_image = |response: &Result<CreatedTopic, Refusal>| {
            response.as_ref().is_ok_and(|topic| image.topic(&topic.name).is_some())
                || response.is_err()
        };

        let settled = member.requests.extract_if(.., |_, request| match &request.content {
            RemoteRequest::Created(responses) => {
                responses.iter().all(is_in_image) || request.until <= self.cx.now.mono
            }
            RemoteRequest::Client(_)
            | RemoteRequest::Topics(..)
            | RemoteRequest::ProducerIds
            | RemoteRequest::MirrorReport(_) => false,
        });
        for (_, request) in settled.collect::<Vec<_>>() {
            if let RemoteRequest::Created(responses) = request.content {
                self.cx.respond_admin(request.ticket, AdminResponse::CreatedTopics(responses), 0);
            }
        }
    }

    /// Forgets the active controller, so that the metadata fetch discovers the new one. A member of
    /// the quorum learns it from Raft instead.
    pub(super) fn forget_controller(&mut self) {
        if self.state.quorum.is_none()
            && let Some(member) = &mut self.state.member
        {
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
fn is_not_controller(error: i16) -> bool {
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

/// Sends a request to the active controller. `number` identifies it in the response.
fn send_forwarded(
    cx: &mut Context,
    network: &mut Network,
    number: u64,
    content: &RemoteRequest,
    broker_epoch: i64,
) {
    const TO: Channel = Channel::Forwarding;
    match content {
        RemoteRequest::Client(Forwarded { frame, principal, peer }) => {
            let address = match peer {
                IpAddr::V4(ip) => Bytes::copy_from_slice(&ip.octets()),
                IpAddr::V6(ip) => Bytes::copy_from_slice(&ip.octets()),
            };
            let request = EnvelopeRequest {
                request_data: frame.clone(),
                request_principal: Some(principal_bytes(principal)),
                client_host_address: address,
            };
            network.call(cx, TO, &request, number, TIMEOUT_MS);
        }
        RemoteRequest::Topics(topics, mode) => {
            let request = CreateTopicsRequest {
                topics: topics.iter().map(creatable).collect(),
                timeout_ms: i32::try_from(TIMEOUT_MS).unwrap_or(i32::MAX),
                validate_only: *mode == Mode::Validate,
            };
            network.call(cx, TO, &request, number, TIMEOUT_MS);
        }
        RemoteRequest::ProducerIds => {
            let broker_id = cx.setup.node_id;
            let request = AllocateProducerIdsRequest { broker_id, broker_epoch };
            network.call(cx, TO, &request, number, TIMEOUT_MS);
        }
        RemoteRequest::MirrorReport(request) => {
            network.call(cx, TO, request, number, TIMEOUT_MS);
        }
        // The controller has already responded, and only the image is awaited.
        RemoteRequest::Created(_) => {}
    }
}
