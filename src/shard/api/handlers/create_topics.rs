//! CreateTopics, versions 2 to 7.

use std::collections::{BTreeMap, BTreeSet};

use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest,
    CreateTopicsResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{CreatedTopic, Mode, NewTopic, Refusal};
use millrace_wire::{Uuid, WireError};

use crate::config::{describe, topic_config};
use crate::setup::Setup;
use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{Then, without_text_of_waits};
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, Request};

/// The first version that supports THROTTLING_QUOTA_EXCEEDED. Source: KIP-599.
const STRICT_FROM: i16 = 6;

/// The request state that is kept until the controller responds.
#[derive(Debug)]
pub(crate) struct Waiting {
    names: Vec<String>,
    /// The results for topics that the client is not authorized to create.
    denied: Vec<CreatableTopicResult>,
}

impl Handler<'_> {
    pub(crate) fn handle_create_topics(&mut self, request: &Request) -> Result<(), WireError> {
        let body: CreateTopicsRequest = request.decode()?;
        let mode = if body.validate_only { Mode::Validate } else { Mode::Apply };
        let client = request.to.client;
        let (topics, denied): (Vec<_>, Vec<_>) =
            body.topics.into_iter().partition(|topic| self.may_create(client, &topic.name));
        let denied = denied.into_iter().map(|topic| CreatableTopicResult {
            name: topic.name,
            error_code: ErrorCode::TopicAuthorizationFailed.code(),
            configs: Some(Vec::new()),
            ..CreatableTopicResult::default()
        });
        let names: Vec<String> = topics.iter().map(|topic| topic.name.clone()).collect();
        let waiting = Waiting { names, denied: denied.collect() };
        let topics = topics.into_iter().map(|topic| new_topic(&self.cx.setup, topic)).collect();
        let query = AdminRequest::CreateTopics(topics, mode);
        let charge = Some(self.network.mutation_charge(request, STRICT_FROM));
        self.request_charged(&request.to, query, charge, Then::CreateTopics(waiting));
        Ok(())
    }

    pub(super) fn finish_create_topics(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        reply: AdminResponse,
    ) {
        let Waiting { names, denied } = waiting;
        let mut reported = BTreeSet::new();
        let mut topics: Vec<CreatableTopicResult> = match reply {
            AdminResponse::CreatedTopics(results) => names
                .into_iter()
                .zip(results)
                // A duplicated name is rejected and gets a single error entry.
                .filter(|(name, _)| reported.insert(name.clone()))
                .map(|(name, result)| match result {
                    Ok(created) => self.created(to.client, created),
                    Err(refusal) => refused(name, refusal),
                })
                .collect(),
            AdminResponse::LogFailed
            | AdminResponse::Brokers(_)
            | AdminResponse::AlteredScramCredentials(_)
            | AdminResponse::ChangedToken(_)
            | AdminResponse::CreatedAcls(_)
            | AdminResponse::DeletedAcls(_)
            | AdminResponse::DeletedTopics(_)
            | AdminResponse::CreatedPartitions(_)
            | AdminResponse::AlteredConfigs(_)
            | AdminResponse::AlteredQuotas(_)
            | AdminResponse::UpdatedFeatures(_)
            | AdminResponse::ProducerIds(_) => names.into_iter().map(failed).collect(),
        };
        topics.extend(denied);
        let response = CreateTopicsResponse { topics, ..CreateTopicsResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    fn created(&self, client: Key, created: CreatedTopic) -> CreatableTopicResult {
        let topic = (ResourceKind::Topic, created.name.as_str());
        if !self.network.sees(client, Operation::DescribeConfigs, topic) {
            return CreatableTopicResult {
                name: created.name,
                topic_id: created.id,
                topic_config_error_code: ErrorCode::TopicAuthorizationFailed.code(),
                configs: Some(Vec::new()),
                ..CreatableTopicResult::default()
            };
        }
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let configs = describe::describe_topic(&view, Some(&created.configs), None);
        // Values that the client supplied are returned verbatim.
        let written = |name: &String| created.configs.get(name).cloned();
        let configs = configs.into_iter().map(|config| CreatableTopicConfigs {
            value: written(&config.name).or(config.value),
            name: config.name,
            read_only: config.read_only,
            config_source: config.source.id(),
            is_sensitive: config.sensitive,
        });
        CreatableTopicResult {
            name: created.name,
            topic_id: created.id,
            num_partitions: created.partitions,
            replication_factor: created.replication_factor,
            error_message: None,
            configs: Some(configs.collect()),
            ..CreatableTopicResult::default()
        }
    }
}

fn new_topic(setup: &Setup, topic: CreatableTopic) -> NewTopic {
    let brokers = |ids: Vec<i32>| ids.into_iter().map(|id| BrokerId(setup.meant_id(id))).collect();
    // If a setting is repeated, the last value wins.
    let configs: BTreeMap<_, _> =
        topic.configs.into_iter().map(|config| (config.name, config.value)).collect();
    NewTopic {
        name: topic.name,
        id: Uuid::ZERO,
        partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic
            .assignments
            .into_iter()
            .map(|assignment| (assignment.partition_index, brokers(assignment.broker_ids)))
            .collect(),
        configs: configs.into_iter().collect(),
    }
}

fn refused(name: String, refusal: Refusal) -> CreatableTopicResult {
    CreatableTopicResult {
        name,
        error_code: refusal.code(),
        error_message: without_text_of_waits(refusal),
        configs: Some(Vec::new()),
        ..CreatableTopicResult::default()
    }
}

fn failed(name: String) -> CreatableTopicResult {
    CreatableTopicResult {
        name,
        error_code: ErrorCode::KafkaStorageError.code(),
        error_message: Some("the metadata log cannot be written".to_owned()),
        configs: Some(Vec::new()),
        ..CreatableTopicResult::default()
    }
}
