//! DeleteTopics, versions 1 to 6: by name, and from version 6 on also by id.

use std::collections::BTreeMap;

use millrace_authorizer::Operation;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::delete_topics::{
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use millrace_replication::controller::{Refusal, RefusalKind, TopicRef};
use millrace_replication::image::Topic;
use millrace_wire::Uuid;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure, log_failed, outcome_of};
use crate::context::{AdminRequest, AdminResponse};
use crate::network::ReplyTo;

/// The first version that supports TOPIC_DELETION_DISABLED.
const DISABLED_ERROR_FROM: i16 = 3;

impl Handler<'_> {
    /// Sends the valid, authorized topics to the controller and rejects the others.
    pub(crate) fn delete_topics(&mut self, to: &ReplyTo, body: DeleteTopicsRequest) {
        let by_name = |name| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO };
        let topics: Vec<DeleteTopicState> =
            body.topic_names.into_iter().map(by_name).chain(body.topics).collect();
        if !self.cx.settings.deletes_topics {
            let error = if to.version < DISABLED_ERROR_FROM {
                ErrorCode::InvalidRequest
            } else {
                ErrorCode::TopicDeletionDisabled
            };
            let refused = |topic| result(topic, (error.code(), None));
            return self.reply_delete_topics(to, topics.into_iter().map(refused).collect());
        }

        let (requested, mut results) = validate_topics(topics);
        let (requested, denied): (Vec<_>, Vec<_>) =
            requested.into_iter().partition(|topic| self.may_delete(to.client, topic));
        results.extend(denied.into_iter().map(|topic| self.denied(to.client, topic)));
        if requested.is_empty() {
            return self.reply_delete_topics(to, results);
        }

        let query = AdminRequest::DeleteTopics(requested.clone());
        self.change_metadata(to, query, move |handler, to, response| {
            if let AdminResponse::DeletedTopics(outcomes) = response {
                let outcomes = requested.into_iter().zip(outcomes);
                results.extend(
                    outcomes.filter_map(|(topic, outcome)| handler.deletion_result(topic, outcome)),
                );
            } else {
                results.extend(
                    requested.into_iter().map(|topic| result(as_requested(topic), log_failed())),
                );
            }
            handler.reply_delete_topics(to, results);
        });
    }

    fn resolve_topic(&self, topic: &TopicRef) -> Option<&std::sync::Arc<Topic>> {
        match topic {
            TopicRef::Name(name) => self.cx.image.topic(name),
            TopicRef::Id(id) => self.cx.image.topic_by_id(*id),
        }
    }

    /// Returns true if the client has the Delete permission on the cluster or on this topic.
    fn may_delete(&self, client: Key, topic: &TopicRef) -> bool {
        let name = match (topic, self.resolve_topic(topic)) {
            (_, Some(existing)) => &*existing.name,
            (TopicRef::Name(name), None) => name.as_str(),
            // An unknown topic id has no name to authorize against.
            (TopicRef::Id(_), None) => return true,
        };
        self.network.may_cluster_quietly(client, Operation::Delete)
            || self.network.may_topic(client, Operation::Delete, name)
    }

    /// Builds the authorization error. Without the Describe permission, the client gets back only
    /// the name or id that it sent.
    fn denied(&self, client: Key, topic: TopicRef) -> DeletableTopicResult {
        let topic = match self.resolve_topic(&topic) {
            Some(existing) if self.network.can_see_topic(client, &existing.name) => {
                name_and_id(existing)
            }
            Some(_) | None => as_requested(topic),
        };
        result(topic, failure(ErrorCode::TopicAuthorizationFailed, "Topic authorization failed."))
    }

    /// Builds the result for one topic. Returns `None` for the id of a topic that was also
    /// requested by name, because the result for the name covers both.
    fn deletion_result(
        &self,
        topic: TopicRef,
        outcome: Result<(String, Uuid), Refusal>,
    ) -> Option<DeletableTopicResult> {
        let refusal = match outcome {
            Ok((name, topic_id)) => {
                return Some(result(DeleteTopicState { name: Some(name), topic_id }, (0, None)));
            }
            Err(refusal) => refusal,
        };

        // INVALID_REQUEST means that the topic was requested both by name and by id.
        let is_duplicate = refusal.kind == RefusalKind::InvalidRequest;
        if is_duplicate && matches!(topic, TopicRef::Id(_)) {
            return None;
        }
        let was_resolved = is_duplicate || refusal.kind == RefusalKind::ThrottlingQuotaExceeded;
        let topic = match self.resolve_topic(&topic) {
            Some(existing) if was_resolved => name_and_id(existing),
            Some(_) | None => as_requested(topic),
        };
        Some(result(topic, outcome_of(Err(refusal))))
    }

    fn reply_delete_topics(&mut self, to: &ReplyTo, responses: Vec<DeletableTopicResult>) {
        let response = DeleteTopicsResponse { responses, ..Default::default() };
        self.reply(to, &response);
    }
}

/// Splits the topics into valid references and error results. As in Kafka, a duplicated name or id
/// gets a single error entry.
fn validate_topics(topics: Vec<DeleteTopicState>) -> (Vec<TopicRef>, Vec<DeletableTopicResult>) {
    let mut counts: BTreeMap<TopicRef, u32> = BTreeMap::new();
    let mut refused = Vec::new();
    for topic in topics {
        let reference = match (topic.name, topic.topic_id) {
            (Some(name), Uuid::ZERO) => TopicRef::Name(name),
            (None, id) if id != Uuid::ZERO => TopicRef::Id(id),
            (name, id) => {
                let reason = if name.is_some() {
                    "You may not specify both topic name and topic id."
                } else {
                    "Neither topic name nor id were specified."
                };
                let topic = DeleteTopicState { name, topic_id: id };
                refused.push(result(topic, failure(ErrorCode::InvalidRequest, reason)));
                continue;
            }
        };
        *counts.entry(reference).or_default() += 1;
    }

    let mut requested = Vec::new();
    for (topic, count) in counts {
        if count == 1 {
            requested.push(topic);
        } else {
            let topic = as_requested(topic);
            let reason =
                if topic.name.is_some() { "Duplicate topic name." } else { "Duplicate topic id." };
            refused.push(result(topic, failure(ErrorCode::InvalidRequest, reason)));
        }
    }
    (requested, refused)
}

/// Identifies a topic only by what the client sent.
fn as_requested(topic: TopicRef) -> DeleteTopicState {
    match topic {
        TopicRef::Name(name) => DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO },
        TopicRef::Id(topic_id) => DeleteTopicState { name: None, topic_id },
    }
}

fn name_and_id(topic: &Topic) -> DeleteTopicState {
    DeleteTopicState { name: Some(topic.name.to_string()), topic_id: topic.id }
}

fn result(topic: DeleteTopicState, outcome: Outcome) -> DeletableTopicResult {
    let (error_code, error_message) = outcome;
    DeletableTopicResult { name: topic.name, topic_id: topic.topic_id, error_code, error_message }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_topic_gets_one_error_and_is_not_deleted() {
        let by_name =
            |name: &str| DeleteTopicState { name: Some(name.to_owned()), topic_id: Uuid::ZERO };
        let by_id = |id| DeleteTopicState { name: None, topic_id: Uuid(id) };
        let both = DeleteTopicState { name: Some("c".to_owned()), topic_id: Uuid(9) };

        let (requested, refused) = validate_topics(vec![
            by_name("a"),
            by_name("b"),
            by_name("a"),
            by_id(7),
            by_id(8),
            by_id(7),
            by_id(7),
            both,
            by_id(0),
        ]);

        assert_eq!(requested, [TopicRef::Name("b".to_owned()), TopicRef::Id(Uuid(8))]);
        // The errors are for "a", id 7, the entry with both fields and the one with neither.
        assert_eq!(refused.len(), 4);
        assert!(refused.iter().all(|result| result.error_code == ErrorCode::InvalidRequest.code()));
    }
}
