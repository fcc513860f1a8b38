//! CreatePartitions, versions 0 to 3.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::create_partitions::{
    CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopicResult,
};
use millrace_replication::controller::NewPartitions;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{Outcome, failure, mode};
use crate::shard::api::handlers::counts;
use crate::shard::context::AdminRequest;
use crate::shard::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn create_partitions(&mut self, to: &ReplyTo, body: CreatePartitionsRequest) {
        let counts = counts(body.topics.iter().map(|topic| topic.name.clone()));
        // As in Kafka, a duplicated topic gets a single error entry.
        let duplicated = counts.iter().filter(|(_, count)| **count > 1).map(|(name, _)| {
            result(name.clone(), failure(ErrorCode::InvalidRequest, "Duplicate topic name."))
        });
        let (mut results, mut topics): (Vec<_>, _) = (duplicated.collect(), Vec::new());
        for it in body.topics.into_iter().filter(|topic| counts[&topic.name] == 1) {
            if self.network.may_topic(to.client, Operation::Alter, &it.name) {
                let assignments = it
                    .assignments
                    .map(|all| all.iter().map(|it| self.meant_brokers(&it.broker_ids)).collect());
                topics.push(NewPartitions { topic: it.name, total: it.count, assignments });
            } else {
                results.push(result(it.name, (ErrorCode::TopicAuthorizationFailed.code(), None)));
            }
        }
        let names: Vec<_> = topics.iter().map(|it| it.topic.clone()).collect();
        let query = AdminRequest::CreatePartitions(topics, mode(body.validate_only));
        self.change_metadata(to, query, move |handler, to, response| {
            let mut outcome = response.outcomes();
            results.extend(names.into_iter().map(|name| result(name, outcome())));
            handler.reply(to, &CreatePartitionsResponse { results, ..Default::default() });
        });
    }
}

fn result(name: String, (error_code, message): Outcome) -> CreatePartitionsTopicResult {
    // Kafka omits the message for an unknown topic.
    let error_message = message.filter(|_| error_code != ErrorCode::UnknownTopicOrPartition.code());
    CreatePartitionsTopicResult { name, error_code, error_message }
}
