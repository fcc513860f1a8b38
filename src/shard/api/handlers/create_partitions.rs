//! CreatePartitions, versions 0 to 3.

use std::collections::BTreeMap;

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
    CreatePartitionsTopicResult,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{Mode, NewPartitions, Refusal, RefusalKind};
use millrace_wire::WireError;

use crate::setup::Setup;
use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, Request};

/// The first version that supports THROTTLING_QUOTA_EXCEEDED. Source: KIP-599.
const STRICT_FROM: i16 = 3;

/// The request state that is kept until the controller responds.
#[derive(Debug)]
pub(crate) struct Waiting {
    names: Vec<String>,
    refused: Vec<CreatePartitionsTopicResult>,
}

impl Handler<'_> {
    pub(crate) fn handle_create_partitions(&mut self, request: &Request) -> Result<(), WireError> {
        let body: CreatePartitionsRequest = request.decode()?;
        let mode = if body.validate_only { Mode::Validate } else { Mode::Apply };
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        for topic in &body.topics {
            *counts.entry(topic.name.clone()).or_default() += 1;
        }
        let client = request.to.client;
        let (topics, denied): (Vec<_>, Vec<_>) = body
            .topics
            .into_iter()
            .filter(|topic| counts[&topic.name] == 1)
            .partition(|topic| self.network.may_topic(client, Operation::Alter, &topic.name));
        let topics: Vec<NewPartitions> =
            topics.into_iter().map(|topic| new_partitions(&self.cx.setup, topic)).collect();
        let names = topics.iter().map(|topic| topic.topic.clone()).collect();
        // As in Kafka, a duplicated topic gets a single error entry.
        let refused = counts.into_iter().filter(|(_, count)| *count > 1).map(|(name, _)| {
            let why = "Duplicate topic name.".to_owned();
            result(name, ErrorCode::InvalidRequest.code(), Some(why))
        });
        let denied = denied
            .into_iter()
            .map(|topic| result(topic.name, ErrorCode::TopicAuthorizationFailed.code(), None));
        let waiting = Waiting { names, refused: refused.chain(denied).collect() };
        let query = AdminRequest::CreatePartitions(topics, mode);
        let charge = Some(self.network.mutation_charge(request, STRICT_FROM));
        self.request_charged(&request.to, query, charge, Then::CreatePartitions(waiting));
        Ok(())
    }

    pub(super) fn finish_create_partitions(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        reply: AdminResponse,
    ) {
        let Waiting { names, refused: mut results } = waiting;
        if let AdminResponse::CreatedPartitions(responses) = reply {
            let each = names.into_iter().zip(responses);
            results.extend(each.map(|(name, reply)| match reply {
                Ok(_) => result(name, 0, None),
                Err(refusal) => refused(name, refusal),
            }));
        } else {
            let error = ErrorCode::KafkaStorageError.code();
            results.extend(names.into_iter().map(|name| result(name, error, None)));
        }
        let response = CreatePartitionsResponse { results, ..CreatePartitionsResponse::default() };
        self.network.reply(self.cx, to, &response);
    }
}

fn new_partitions(setup: &Setup, topic: CreatePartitionsTopic) -> NewPartitions {
    let brokers = |ids: Vec<i32>| ids.into_iter().map(|id| BrokerId(setup.meant_id(id))).collect();
    let assignments = topic
        .assignments
        .map(|each| each.into_iter().map(|assignment| brokers(assignment.broker_ids)).collect());
    NewPartitions { topic: topic.name, total: topic.count, assignments }
}

/// Builds an error result. The message is omitted for the errors where Kafka omits it.
fn refused(name: String, refusal: Refusal) -> CreatePartitionsTopicResult {
    match refusal.kind {
        RefusalKind::UnknownTopicOrPartition | RefusalKind::ThrottlingQuotaExceeded => {
            result(name, refusal.code(), None)
        }
        RefusalKind::InvalidTopic
        | RefusalKind::TopicAlreadyExists
        | RefusalKind::InvalidPartitions
        | RefusalKind::InvalidReplicationFactor
        | RefusalKind::InvalidReplicaAssignment
        | RefusalKind::InvalidConfig
        | RefusalKind::InvalidRequest
        | RefusalKind::PolicyViolation
        | RefusalKind::StaleBrokerEpoch
        | RefusalKind::InvalidUpdateVersion
        | RefusalKind::UnknownTopicId
        | RefusalKind::UnsupportedSaslMechanism
        | RefusalKind::ResourceNotFound
        | RefusalKind::DuplicateResource
        | RefusalKind::UnacceptableCredential
        | RefusalKind::NotLeaderOrFollower
        | RefusalKind::UnsupportedVersion
        | RefusalKind::NotController
        | RefusalKind::FencedLeaderEpoch
        | RefusalKind::PreferredLeaderNotAvailable
        | RefusalKind::EligibleLeadersNotAvailable
        | RefusalKind::ElectionNotNeeded
        | RefusalKind::NoReassignmentInProgress
        | RefusalKind::DuplicateBrokerRegistration
        | RefusalKind::IneligibleReplica
        | RefusalKind::NewLeaderElected
        | RefusalKind::ControllerIdNotRegistered
        | RefusalKind::InvalidRegistration
        | RefusalKind::BrokerIdNotRegistered => result(name, refusal.code(), Some(refusal.message)),
    }
}

fn result(
    name: String,
    error_code: i16,
    error_message: Option<String>,
) -> CreatePartitionsTopicResult {
    CreatePartitionsTopicResult { name, error_code, error_message }
}
