//! StreamsGroupHeartbeat (KIP-1071). The handler checks the topology's topic names, and creates the
//! internal topics that the coordinator finds missing, with the permissions of the client.

use std::collections::BTreeSet;

use millrace_groups::{GroupResponse, StreamsRequest, StreamsStatus};
use millrace_net::ErrorCode;
use millrace_net::messages::streams_group_heartbeat::{
    StreamsGroupHeartbeatRequest as Request, StreamsGroupHeartbeatResponse as Response,
};
use millrace_replication::controller::{NewTopic, RefusalKind, check_topic_name};
use millrace_share::SHARE_STATE_TOPIC;
use millrace_transactions::TRANSACTION_TOPIC;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure};
use crate::context::{AdminResponse, OFFSETS_TOPIC};
use crate::network::ReplyTo;

/// How long a heartbeat waits for the result of creating topics, in ms. The creation continues.
const CREATION_WAIT_MS: u64 = 1_000;

impl Handler<'_> {
    pub(crate) fn streams_group_heartbeat(&mut self, to: &ReplyTo, body: Request) {
        if let Err((error_code, error_message)) = self.admit_streams_member(to, &body) {
            return self.reply(to, &Response { error_code, error_message, ..Default::default() });
        }

        let request = StreamsRequest::Heartbeat(Box::new(body), self.requester(to));
        self.with_topic(to, OFFSETS_TOPIC, |handler, to, ()| {
            handler.request_from_groups(to, [request.into()], |handler, to, mut results| {
                if let Some(GroupResponse::StreamsHeartbeat(response, missing)) = results.pop() {
                    handler.create_internal_topics(to, *response, missing);
                }
            });
        });
    }

    /// Authorizes a heartbeat for its group and the topics of its topology, and checks their names.
    fn admit_streams_member(&self, to: &ReplyTo, body: &Request) -> Result<(), Outcome> {
        let mut topics = BTreeSet::new();
        for subtopology in body.topology.iter().flat_map(|topology| &topology.subtopologies) {
            topics.extend(
                subtopology.source_topics.iter().chain(&subtopology.repartition_sink_topics),
            );
            let internal = subtopology
                .repartition_source_topics
                .iter()
                .chain(&subtopology.state_changelog_topics);
            topics.extend(internal.map(|topic| &topic.name));
        }

        self.admit_member(to, self.serves_streams_groups(), &body.group_id, topics.iter().copied())
            .map_err(|error| (error.code(), None))?;

        let names_where = |is_wrong: fn(&&str) -> bool| {
            let wrong: Vec<&str> =
                topics.iter().map(|name| name.as_str()).filter(is_wrong).collect();
            if wrong.is_empty() { None } else { Some(wrong.join(",")) }
        };
        let internal = names_where(|name| {
            [OFFSETS_TOPIC, TRANSACTION_TOPIC, SHARE_STATE_TOPIC].contains(name)
        });
        let message = if let Some(names) = internal {
            format!(
                "Use of Kafka internal topics {names} in a Kafka Streams topology is prohibited."
            )
        } else if let Some(names) = names_where(|name| check_topic_name(name).is_err()) {
            format!("Topic names {names} are not valid topic names.")
        } else {
            return Ok(());
        };
        Err(failure(ErrorCode::StreamsInvalidTopology, message))
    }

    /// Creates the `missing` topics and responds. The status reports why a topic was not created.
    fn create_internal_topics(&mut self, to: &ReplyTo, response: Response, missing: Vec<NewTopic>) {
        if missing.is_empty() {
            return self.reply(to, &response);
        }

        let names: Vec<String> = missing.iter().map(|topic| topic.name.clone()).collect();
        let denied: Vec<_> =
            names.iter().filter(|name| !self.may_create(to.client, name)).cloned().collect();
        if !denied.is_empty() {
            return self
                .reply(to, &explained(response, "Unauthorized to CREATE on topics", &denied));
        }

        let key = self.create_for_client(to, missing, move |handler, to, result| {
            let results = if let AdminResponse::CreatedTopics(results) = result {
                results
            } else {
                Vec::new()
            };
            let failures = names.iter().zip(results).filter_map(|(name, result)| {
                let refusal = result
                    .err()
                    .filter(|refusal| refusal.kind != RefusalKind::TopicAlreadyExists)?;
                Some(format!("{name} ({})", refusal.message))
            });
            handler
                .reply(to, &explained(response, "Creation failed:", &failures.collect::<Vec<_>>()));
        });
        self.set_deadline(self.cx.now.mono.plus_ms(CREATION_WAIT_MS), key);
    }
}

/// Appends a cause and the topics that it applies to, if any, to the status of the missing topics.
fn explained(mut response: Response, cause: &str, topics: &[String]) -> Response {
    for status in response.status.iter_mut().flatten() {
        if status.status_code == StreamsStatus::MissingInternalTopics as i8 && !topics.is_empty() {
            status.status_detail =
                format!("{}; {cause} {}.", status.status_detail, topics.join(", "));
        }
    }
    response
}
