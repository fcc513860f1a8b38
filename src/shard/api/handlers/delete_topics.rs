//! DeleteTopics, versions 1 to 6: by name, and from version 6 on also by id.

use std::collections::BTreeMap;

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::delete_topics::{
    DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use millrace_replication::controller::{Refusal, RefusalKind, TopicRef};
use millrace_replication::image::Topic;
use millrace_wire::{Uuid, WireError};

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{Then, without_text_of_waits};
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, Request};

/// The first version that supports THROTTLING_QUOTA_EXCEEDED. Source: KIP-599.
const STRICT_FROM: i16 = 5;

/// The request state that is kept until the controller responds.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// The topics sent to the controller, in the order of its results.
    requested: Vec<TopicRef>,
    /// The results for topics that were rejected locally.
    refused: Vec<DeletableTopicResult>,
}

impl Handler<'_> {
    /// Sends the valid, authorized topics to the controller and rejects the others.
    pub(crate) fn handle_delete_topics(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DeleteTopicsRequest = request.decode()?;
        let by_name = |name| DeleteTopicState { name: Some(name), topic_id: Uuid::ZERO };
        let topics: Vec<DeleteTopicState> =
            body.topic_names.into_iter().map(by_name).chain(body.topics).collect();
        if !self.cx.setup.delete_topics {
            let error = if request.to.version < 3 {
                ErrorCode::InvalidRequest
            } else {
                ErrorCode::TopicDeletionDisabled
            };
            let refused = |topic: DeleteTopicState| DeletableTopicResult {
                error_message: None,
                ..result(topic.name, topic.topic_id, error, "topic deletion is disabled")
            };
            self.reply_delete_topics(&request.to, topics.into_iter().map(refused).collect());
            return Ok(());
        }
        let (requested, mut refused) = sort_out(topics);
        let (requested, denied): (Vec<_>, Vec<_>) =
            requested.into_iter().partition(|topic| self.may_delete(request.to.client, topic));
        refused.extend(denied.into_iter().map(|topic| self.denied(request.to.client, topic)));
        if requested.is_empty() {
            self.reply_delete_topics(&request.to, refused);
            return Ok(());
        }
        let query = AdminRequest::DeleteTopics(requested.clone());
        let waiting = Waiting { requested, refused };
        let charge = Some(self.network.mutation_charge(request, STRICT_FROM));
        self.request_charged(&request.to, query, charge, Then::DeleteTopics(waiting));
        Ok(())
    }

    pub(crate) fn known(&self, topic: &TopicRef) -> Option<&std::sync::Arc<Topic>> {
        match topic {
            TopicRef::Name(name) => self.cx.image.topic(name),
            TopicRef::Id(id) => self.cx.image.topic_by_id(*id),
        }
    }

    /// Returns true if the client has the Delete permission on the cluster or on this topic.
    fn may_delete(&self, client: Key, topic: &TopicRef) -> bool {
        let any = (ResourceKind::Cluster, CLUSTER_NAME);
        let name = match (topic, self.known(topic)) {
            (_, Some(known)) => &*known.name,
            (TopicRef::Name(name), None) => name.as_str(),
            // An unknown topic id has no name to authorize against.
            (TopicRef::Id(_), None) => return true,
        };
        self.network.sees(client, Operation::Delete, any)
            || self.network.may_topic(client, Operation::Delete, name)
    }

    /// Builds the authorization error. Without the Describe permission, the client gets back only
    /// the name or id that it sent.
    pub(crate) fn denied(&self, client: Key, topic: TopicRef) -> DeletableTopicResult {
        let seen = self.known(&topic).filter(|known| {
            self.network.sees(client, Operation::Describe, (ResourceKind::Topic, &known.name))
        });
        let (name, topic_id) = match seen {
            Some(known) => (Some(known.name.to_string()), known.id),
            None => parts(topic),
        };
        let error = ErrorCode::TopicAuthorizationFailed;
        result(name, topic_id, error, "Topic authorization failed.")
    }

    pub(super) fn finish_delete_topics(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        response: AdminResponse,
    ) {
        let Waiting { requested, refused: mut responses } = waiting;
        if let AdminResponse::DeletedTopics(results) = response {
            responses.extend(
                requested
                    .into_iter()
                    .zip(results)
                    .filter_map(|(topic, result)| self.responded(topic, result)),
            );
        } else {
            responses.extend(requested.into_iter().map(|topic| {
                let (name, id) = parts(topic);
                result(name, id, ErrorCode::KafkaStorageError, "the metadata log cannot be written")
            }));
        }
        self.reply_delete_topics(to, responses);
    }

    /// Builds the result for one topic. Returns `None` for the id of a topic that was also
    /// requested by name, because the result for the name covers both.
    fn responded(
        &self,
        topic: TopicRef,
        outcome: Result<(String, Uuid), Refusal>,
    ) -> Option<DeletableTopicResult> {
        match outcome {
            Ok((name, topic_id)) => Some(DeletableTopicResult {
                name: Some(name),
                topic_id,
                ..DeletableTopicResult::default()
            }),
            Err(refusal) => {
                let is_twice = refusal.kind == RefusalKind::InvalidRequest;
                if is_twice && matches!(topic, TopicRef::Id(_)) {
                    return None;
                }
                let known = match &topic {
                    TopicRef::Name(name) => self.cx.image.topic(name),
                    TopicRef::Id(id) => self.cx.image.topic_by_id(*id),
                };
                let is_found = is_twice || refusal.kind == RefusalKind::ThrottlingQuotaExceeded;
                let (name, topic_id) = match known.filter(|_| is_found) {
                    Some(known) => (Some(known.name.to_string()), known.id),
                    None => parts(topic),
                };
                Some(DeletableTopicResult {
                    name,
                    topic_id,
                    error_code: refusal.code(),
                    error_message: without_text_of_waits(refusal),
                })
            }
        }
    }

    fn reply_delete_topics(&mut self, to: &ReplyTo, responses: Vec<DeletableTopicResult>) {
        let response = DeleteTopicsResponse { responses, ..DeleteTopicsResponse::default() };
        self.network.reply(self.cx, to, &response);
    }
}

/// Splits the topics into valid references and error results. As in Kafka, a duplicated name or id
/// gets a single error entry.
fn sort_out(topics: Vec<DeleteTopicState>) -> (Vec<TopicRef>, Vec<DeletableTopicResult>) {
    let mut counts: BTreeMap<TopicRef, u32> = BTreeMap::new();
    let mut refused = Vec::new();
    for topic in topics {
        let handle = match (topic.name, topic.topic_id) {
            (Some(name), Uuid::ZERO) => TopicRef::Name(name),
            (None, id) if id != Uuid::ZERO => TopicRef::Id(id),
            (name, id) => {
                let why = if name.is_some() {
                    "You may not specify both topic name and topic id."
                } else {
                    "Neither topic name nor id were specified."
                };
                refused.push(result(name, id, ErrorCode::InvalidRequest, why));
                continue;
            }
        };
        *counts.entry(handle).or_default() += 1;
    }
    let mut requested = Vec::new();
    for (topic, count) in counts {
        if count == 1 {
            requested.push(topic);
        } else {
            let (name, id) = parts(topic);
            let why = if name.is_some() { "Duplicate topic name." } else { "Duplicate topic id." };
            refused.push(result(name, id, ErrorCode::InvalidRequest, why));
        }
    }
    (requested, refused)
}

fn parts(topic: TopicRef) -> (Option<String>, Uuid) {
    match topic {
        TopicRef::Name(name) => (Some(name), Uuid::ZERO),
        TopicRef::Id(id) => (None, id),
    }
}

fn result(
    name: Option<String>,
    topic_id: Uuid,
    error: ErrorCode,
    message: &str,
) -> DeletableTopicResult {
    DeletableTopicResult {
        name,
        topic_id,
        error_code: error.code(),
        error_message: Some(message.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_twice_is_refused_once_and_not_asked_for() {
        let by_name =
            |name: &str| DeleteTopicState { name: Some(name.to_owned()), topic_id: Uuid::ZERO };
        let by_id = |id| DeleteTopicState { name: None, topic_id: Uuid(id) };
        let both = DeleteTopicState { name: Some("c".to_owned()), topic_id: Uuid(9) };
        let (requested, refused) = sort_out(vec![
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
        assert_eq!(refused.len(), 4);
        assert!(refused.iter().all(|it| it.error_code == ErrorCode::InvalidRequest.code()));
    }
}
