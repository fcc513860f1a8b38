//! What clients want changed goes to the controller: as they said it, in an envelope.
//!
//! The answer comes back as the client is to get it. What this broker wants itself, topics that clients name and
//! blocks of producer ids, it asks for in its own words. Source: KIP-590.

use std::net::IpAddr;

use bytes::Bytes;
use millrace_io::Mono;
use millrace_io::ticket::Ticket;
use millrace_io::{Chunk, ShardId};
use millrace_net::header::read_response;
use millrace_net::messages::allocate_producer_ids::AllocateProducerIdsRequest;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, CreateTopicsResponse,
};
use millrace_net::messages::envelope::EnvelopeRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::Principal;
use millrace_replication::controller::{
    CreatedTopic, Mode, NewTopic, ProducerIdBlock, Refusal, RefusalKind,
};
use millrace_wire::Writer;

use super::channels::{Channel, Sent};
use crate::controller::{AdminRequest, AdminResponse};
use crate::shard::message_batch::Message;
use crate::shard::{Pending, ReplyTo, Request, Shard, Turn};

/// What the controller decides, and is asked by brokers alone.
pub(crate) const FORWARDED: &[ApiKey] = &[
    ApiKey::CreateTopics,
    ApiKey::DeleteTopics,
    ApiKey::CreateAcls,
    ApiKey::DeleteAcls,
    ApiKey::AlterConfigs,
    ApiKey::CreatePartitions,
    ApiKey::CreateDelegationToken,
    ApiKey::RenewDelegationToken,
    ApiKey::ExpireDelegationToken,
    ApiKey::ElectLeaders,
    ApiKey::IncrementalAlterConfigs,
    ApiKey::AlterPartitionReassignments,
    ApiKey::ListPartitionReassignments,
    ApiKey::AlterClientQuotas,
    ApiKey::AlterUserScramCredentials,
    ApiKey::DescribeQuorum,
    ApiKey::UpdateFeatures,
    ApiKey::AddRaftVoter,
    ApiKey::RemoveRaftVoter,
    ApiKey::UnregisterBroker,
    ApiKey::UnregisterController,
];

/// How long a request is offered to controllers, ms. Kafka's `request.timeout.ms` of brokers.
const TIMEOUT_MS: u64 = 30_000;
/// How long somebody who had a topic created waits for this broker to know it, ms.
const KNOWN_MS_MAX: u64 = 5_000;

/// A client's request on its way to the controller.
#[derive(Debug)]
pub(crate) struct Forwarded {
    /// Header and body as they came.
    pub frame: Bytes,
    /// Whose it is, for the controller's authorizer.
    pub principal: Principal,
    /// Where it came from.
    pub peer: IpAddr,
}

/// Something that the controller is to answer.
#[derive(Debug)]
pub(super) struct ForwardedRequest {
    ticket: Ticket,
    what: What,
    until: Mono,
    is_sent: bool,
}

#[derive(Debug)]
enum What {
    Client(Forwarded),
    Topics(Vec<NewTopic>, Mode),
    ProducerIds,
    /// The controller has created them; they are waited for here.
    Created(Vec<Result<CreatedTopic, Refusal>>),
}

impl Shard {
    /// Hands a client's request on.
    pub(crate) fn forward(&mut self, request: &Request) {
        let Some(client) = self.clients.get(request.to.client) else { return };
        let (principal, peer) = (client.principal.clone(), client.peer.ip());
        let key = self.park(&request.to, Pending::Forwarded(Box::new(request.to)));
        let ticket = self.ticket(key, 0);
        let request = Forwarded { frame: request.frame.clone(), principal, peer };
        self.send(ShardId(0), Message::Forward { ticket, request });
    }

    /// The controller's answer to a client, or none.
    pub(in crate::shard) fn finish_forwarded(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        response: Option<Bytes>,
    ) {
        let Some(Pending::Forwarded(_)) = self.requests.get(ticket.request) else { return };
        let Some(Pending::Forwarded(to)) = self.requests.remove(ticket.request) else { return };
        let to: ReplyTo = *to;
        if let Some(response) = response {
            let length = i32::try_from(response.len()).unwrap_or(0).to_be_bytes();
            let prefix = Chunk::Bytes(Bytes::copy_from_slice(&length));
            self.reply_chunks(turn, &to, vec![prefix, Chunk::Bytes(response)]);
        } else {
            // A client that hears nothing finds out by itself whom to ask next.
            self.close_client_after_replies(to.client);
            self.finish_silently(turn, &to);
        }
    }

    /// Shard 0: a shard has something for the controller.
    pub(in crate::shard) fn on_forward(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        request: Forwarded,
    ) {
        self.request_remotely(turn, ticket, What::Client(request));
    }

    /// Shard 0: this broker wants something itself.
    pub(in crate::shard) fn on_own_request(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        request: AdminRequest,
    ) {
        let is_own = |topic: &NewTopic| topic.assignments.is_empty();
        match request {
            AdminRequest::CreateTopics(topics, mode) if topics.iter().all(is_own) => {
                self.request_remotely(turn, ticket, What::Topics(topics, mode));
            }
            AdminRequest::ProducerIds => self.request_remotely(turn, ticket, What::ProducerIds),
            // It came for another broker or its client while this node controlled the cluster.
            AdminRequest::CreateTopics(..)
            | AdminRequest::DeleteTopics(_)
            | AdminRequest::CreatePartitions(..)
            | AdminRequest::IncrementalAlterConfigs(..)
            | AdminRequest::AlterConfigs(..)
            | AdminRequest::AlterClientQuotas(..)
            | AdminRequest::UpdateFeatures(..)
            | AdminRequest::Brokers(_)
            | AdminRequest::Security(_) => self.send(ticket.origin, Message::Elsewhere(ticket)),
        }
    }

    fn request_remotely(&mut self, turn: &mut Turn, ticket: Ticket, what: What) {
        let until = turn.now.mono.plus_ms(TIMEOUT_MS);
        let Some(member) = &mut self.member else { return };
        member.requests_begun += 1;
        member.requests.insert(
            member.requests_begun,
            ForwardedRequest { ticket, what, until, is_sent: false },
        );
        // Clients retry implicit topic creation for as long as there is no controller.
        let expired = member.requests.extract_if(.., |_, request| {
            matches!(request.what, What::Topics(..)) && request.until <= turn.now.mono
        });
        for (_, request) in expired.collect::<Vec<_>>() {
            self.send(request.ticket.origin, Message::Elsewhere(request.ticket));
        }
        self.forward_unsent(turn);
    }

    /// The controller can be asked again: what it has not answered, too.
    pub(super) fn forward_all(&mut self, turn: &mut Turn) {
        for request in self.member.iter_mut().flat_map(|member| member.requests.values_mut()) {
            request.is_sent = false;
        }
        self.forward_unsent(turn);
    }

    fn forward_unsent(&mut self, turn: &mut Turn) {
        if !self.peers.is_ready(Channel::Forwarding) {
            return;
        }
        let Some(mut member) = self.member.take() else { return };
        for (number, request) in &mut member.requests {
            if !std::mem::replace(&mut request.is_sent, true) {
                self.send_forwarded(turn, (*number, TIMEOUT_MS), &request.what, member.epoch);
            }
        }
        self.member = Some(member);
    }

    fn send_forwarded(
        &mut self,
        turn: &mut Turn,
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
                self.call(turn, TO, &request, number);
            }
            What::Topics(topics, mode) => {
                let request = CreateTopicsRequest {
                    topics: topics.iter().map(creatable).collect(),
                    timeout_ms: i32::try_from(TIMEOUT_MS).unwrap_or(i32::MAX),
                    validate_only: *mode == Mode::Validate,
                };
                self.call(turn, TO, &request, number);
            }
            What::ProducerIds => {
                let broker_id = self.setup.node_id;
                let request = AllocateProducerIdsRequest { broker_id, broker_epoch };
                self.call(turn, TO, &request, number);
            }
            What::Created(_) => {}
        }
    }

    /// The controller has answered one of these.
    pub(super) fn on_forwarded(&mut self, turn: &mut Turn, sent: Sent, frame: &Bytes) {
        let Some(member) = &mut self.member else { return };
        let Some(request) = member.requests.remove(&sent.number) else { return };
        let (response, is_elsewhere) = match &request.what {
            What::Client(_) => {
                let response = read_response::<EnvelopeRequest>(frame, sent.version);
                let response =
                    response.map(|(_, response)| (response.error_code, response.response_data));
                let (error, data) = response.unwrap_or((-1, None));
                (Reply::Client(data.filter(|_| error == 0)), is_elsewhere(error))
            }
            What::Topics(..) => {
                let response = read_response::<CreateTopicsRequest>(frame, sent.version);
                let response = response.map(|(_, response)| response).unwrap_or_default();
                let is_elsewhere = response.topics.iter().any(|it| is_elsewhere(it.error_code));
                (Reply::Created(created(response)), is_elsewhere)
            }
            What::ProducerIds => {
                let response = read_response::<AllocateProducerIdsRequest>(frame, sent.version);
                let response = response.map(|(_, response)| response).unwrap_or_default();
                let block = ProducerIdBlock {
                    first: response.producer_id_start,
                    len: response.producer_id_len.into(),
                };
                let refusal = refusal(response.error_code, String::new());
                let result = if block.len > 0 { Ok(block) } else { Err(refusal) };
                let is_elsewhere = is_elsewhere(response.error_code);
                (Reply::Own(AdminResponse::ProducerIds(result)), is_elsewhere)
            }
            What::Created(_) => return,
        };
        if is_elsewhere && turn.now.mono < request.until {
            member.requests.insert(sent.number, ForwardedRequest { is_sent: false, ..request });
            self.forget_controller();
            return self.lose_channel(turn, Channel::Forwarding);
        }
        let ticket = request.ticket;
        match response {
            Reply::Client(response) => {
                self.send(ticket.origin, Message::Forwarded { ticket, response });
            }
            Reply::Own(response) => {
                self.send(ticket.origin, Message::AdminResponse { ticket, response, wait_ms: 0 });
            }
            Reply::Created(responses) => {
                let until = turn.now.mono.plus_ms(KNOWN_MS_MAX);
                let request = ForwardedRequest { what: What::Created(responses), until, ..request };
                member.requests.insert(sent.number, request);
                self.settle_controller_requests(turn);
            }
        }
    }

    /// Who had topics created is answered once all shards know them, or have had time enough.
    pub(super) fn settle_controller_requests(&mut self, turn: &Turn) {
        let Some(member) = &mut self.member else { return };
        let image = &self.image;
        let is_known = |response: &Result<CreatedTopic, Refusal>| {
            response.as_ref().is_ok_and(|topic| image.topic(&topic.name).is_some())
                || response.is_err()
        };
        let settled = member.requests.extract_if(.., |_, request| match &request.what {
            What::Created(responses) => {
                responses.iter().all(is_known) || request.until <= turn.now.mono
            }
            What::Client(_) | What::Topics(..) | What::ProducerIds => false,
        });
        for (_, request) in settled.collect::<Vec<_>>() {
            if let What::Created(responses) = request.what {
                let response = AdminResponse::CreatedTopics(responses);
                let ticket = request.ticket;
                self.send(ticket.origin, Message::AdminResponse { ticket, response, wait_ms: 0 });
            }
        }
    }

    /// Another node controls the cluster now: the metadata log will tell which. Where this node votes, the
    /// quorum does.
    pub(super) fn forget_controller(&mut self) {
        if let Some(member) = self.member.as_mut().filter(|_| self.quorum.is_none()) {
            member.observer.leader = None;
        }
    }
}

enum Reply {
    Client(Option<Bytes>),
    Own(AdminResponse),
    Created(Vec<Result<CreatedTopic, Refusal>>),
}

/// Whether another node is to be asked.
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
        // Somebody else was faster: it is there.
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

/// A refusal in the controller's words; of its codes those are told apart that clients are told.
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

/// A user as Kafka's `DefaultKafkaPrincipalBuilder` writes one: version 0, type, name, no token.
fn principal_bytes(principal: &Principal) -> Bytes {
    let mut writer = Writer::new();
    writer.i16(0);
    writer.compact_nullable_string(Some(principal.kind()));
    writer.compact_nullable_string(Some(principal.name()));
    writer.bool(false);
    writer.no_tagged_fields();
    Bytes::from(writer.into_vec())
}
