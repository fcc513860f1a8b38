//! Reports the topics that a producer cannot even look up. It then drops its records without a
//! Produce request, so that no rejection of a batch would show the loss.

use millrace_net::ErrorCode;
use millrace_net::messages::metadata::MetadataResponse;

use crate::api::Handler;
use crate::context::Rejection;
use crate::network::ReplyTo;

/// At most this many topics of one response are reported, because the client chooses their number.
const TOPICS_MAX: usize = 16;

impl Handler<'_> {
    /// Reports the refused topics in the response to a request that allowed auto-creation. The
    /// protocol has no better sign of a producer, although some consumers also allow it.
    pub(super) fn report_refused_topics(&mut self, to: &ReplyTo, response: &MetadataResponse) {
        let client = self.network.client(to.client);
        let sender =
            client.map(|client| (client.client_id().unwrap_or_default(), client.peer.ip()));

        let refusals = response.topics.iter().filter_map(|topic| {
            let error = ErrorCode::from_code(topic.error_code)?;
            Some(Rejection { topic: topic.name.as_deref()?, sender, error, cause: cause(error)? })
        });
        for refusal in refusals.take(TOPICS_MAX) {
            self.cx.report_refused_topic(refusal);
        }
    }
}

/// Explains an error that may last until an operator acts.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other errors of a topic are transient")]
const fn cause(error: ErrorCode) -> Option<&'static str> {
    match error {
        ErrorCode::TopicAuthorizationFailed => {
            Some("no ACL allows the client to describe the topic, or to create it")
        }
        ErrorCode::InvalidTopicException => Some("the topic's name is invalid"),
        ErrorCode::UnknownTopicOrPartition => {
            Some("the topic does not exist, and was not created automatically")
        }
        _ => None,
    }
}
