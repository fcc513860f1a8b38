//! CreatePartitions, versions 0 to 3.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};
use millrace_replication::controller::NewPartitions;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure, mode};
use crate::api::handlers::counts;
use crate::context::AdminRequest;
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn create_partitions(&mut self, to: &ReplyTo, body: CreatePartitionsRequest) {
        let counts = counts(body.topics.iter().map(|topic| topic.name.clone()));
        // As in Kafka, a duplicated topic gets a single error entry.
        let duplicated = counts.iter().filter(|(_, count)| **count > 1).map(|(name, _)| {
            result(name.clone(), failure(ErrorCode::InvalidRequest, "Duplicate topic name."))
        });

        let mut results: Vec<_> = duplicated.collect();
        let mut topics = Vec::new();
        for topic in body.topics.into_iter().filter(|topic| counts[&topic.name] == 1) {
            if self.network.may_topic(to.client, Operation::Alter, &topic.name) {
                let assignments = topic.assignments.map(|assignments| {
                    assignments
                        .iter()
                        .map(|replicas| self.resolve_broker_ids(&replicas.broker_ids))
                        .collect()
                });
                topics.push(NewPartitions { topic: topic.name, total: topic.count, assignments });
            } else {
                results
                    .push(result(topic.name, (ErrorCode::TopicAuthorizationFailed.code(), None)));
            }
        }

        let names: Vec<_> = topics.iter().map(|request| request.topic.clone()).collect();
        let query = AdminRequest::CreatePartitions(topics, mode(body.validate_only));
        self.change_metadata(to, query, move |handler, to, response| {
            let mut outcome = response.outcomes();
            results.extend(names.into_iter().map(|name| result(name, outcome())));
            handler.reply(to, &CreatePartitionsResponse { results, ..Default::default() });
        });
    }
}

fn result(name: String, outcome: Outcome) -> CreatePartitionsTopicResult {
    let (error_code, mut error_message) = outcome;
    // Kafka omits the message for an unknown topic.
    if error_code == ErrorCode::UnknownTopicOrPartition.code() {
        error_message = None;
    }
    CreatePartitionsTopicResult { name, error_code, error_message }
}
