//! CreateTopics, versions 2 to 7.

use std::collections::{BTreeMap, BTreeSet};

use millrace_authorizer::{Operation, ResourceKind};
use millrace_collections::CollectTree as _;
use millrace_config::describe;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest,
    CreateTopicsResponse,
};
use millrace_replication::controller::{CreatedTopic, NewTopic};
use millrace_wire::Uuid;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure, log_failed, mode, outcome_of};
use crate::context::{AdminRequest, AdminResponse};
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn create_topics(&mut self, to: &ReplyTo, body: CreateTopicsRequest) {
        let (topics, denied): (Vec<_>, Vec<_>) =
            body.topics.into_iter().partition(|topic| self.may_create(to.client, &topic.name));

        let names: Vec<String> = topics.iter().map(|topic| topic.name.clone()).collect();
        let topics = topics.into_iter().map(|topic| self.new_topic(topic)).collect();
        let query = AdminRequest::CreateTopics(topics, mode(body.validate_only));
        self.change_metadata(to, query, |handler, to, response| {
            let mut topics = Vec::new();
            if let AdminResponse::CreatedTopics(results) = response {
                // A duplicated name is rejected and gets a single error entry.
                let mut seen = BTreeSet::new();
                let distinct = names.iter().zip(results).filter(|(name, _)| seen.insert(*name));
                topics.extend(distinct.map(|(name, result)| {
                    result.map_err(|refusal| (name.clone(), outcome_of(Err(refusal))))
                }));
            } else {
                topics.extend(names.into_iter().map(|name| Err((name, log_failed()))));
            }
            let denial = || failure(ErrorCode::TopicAuthorizationFailed, "");
            topics.extend(denied.into_iter().map(|topic| Err((topic.name, denial()))));

            handler
                .end_audit(to, |writer, version| without_settings(&topics).encode(writer, version));

            // The response lists each topic's settings, so it is built one topic at a time.
            let is_flexible = to.version >= CreateTopicsResponse::FLEXIBLE_FROM;
            handler.reply_with_settings(to, is_flexible, topics, |handler, to, result| {
                let topic = match result {
                    Ok(created) => handler.created(to.client, created),
                    Err((name, outcome)) => refused(name, outcome),
                };
                CreateTopicsResponse { topics: vec![topic], ..Default::default() }
            });
        });
    }

    fn new_topic(&self, topic: CreatableTopic) -> NewTopic {
        // If a setting is repeated, the last value wins.
        let configs: BTreeMap<_, _> =
            topic.configs.into_iter().map(|config| (config.name, config.value)).collect_tree();
        let assignments = topic.assignments.iter();
        let assignments = assignments.map(|assignment| {
            (assignment.partition_index, self.resolve_broker_ids(&assignment.broker_ids))
        });
        NewTopic {
            name: topic.name,
            id: Uuid::ZERO,
            partitions: topic.num_partitions,
            replication_factor: topic.replication_factor,
            assignments: assignments.collect(),
            configs: configs.into_iter().collect(),
        }
    }

    /// Builds the result for a created topic. Its settings need the DescribeConfigs permission.
    fn created(&self, client: Key, created: CreatedTopic) -> CreatableTopicResult {
        let topic = ResourceKind::Topic.named(created.name.as_str());
        if !self.network.may_quietly(client, Operation::DescribeConfigs, topic) {
            return CreatableTopicResult {
                name: created.name,
                topic_id: created.id,
                topic_config_error_code: ErrorCode::TopicAuthorizationFailed.code(),
                configs: Some(Vec::new()),
                ..Default::default()
            };
        }

        let view = self.cx.view();
        let replicas = usize::from(created.replication_factor.unsigned_abs());
        let configs = describe::describe_topic(&view, Some(&created.configs), replicas, None);
        // Values that the client supplied are returned verbatim.
        let supplied = |name: &String| created.configs.get(name).cloned();
        let configs = configs.into_iter().map(|config| CreatableTopicConfigs {
            value: supplied(&config.name).or(config.value),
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
            ..Default::default()
        }
    }
}

fn refused(name: String, outcome: Outcome) -> CreatableTopicResult {
    let (error_code, error_message) = outcome;
    let configs = Some(Vec::new());
    CreatableTopicResult { name, error_code, error_message, configs, ..Default::default() }
}

/// Builds the response for the audit log. It omits the settings, which take many turns to list.
fn without_settings(results: &[Result<CreatedTopic, (String, Outcome)>]) -> CreateTopicsResponse {
    let topics = results.iter().map(|result| match result {
        Ok(created) => CreatableTopicResult {
            name: created.name.clone(),
            num_partitions: created.partitions,
            replication_factor: created.replication_factor,
            ..Default::default()
        },
        Err((name, (code, _))) => refused(name.clone(), (*code, None)),
    });
    CreateTopicsResponse { topics: topics.collect(), ..Default::default() }
}
