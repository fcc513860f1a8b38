//! Logs topics that clients request but that are not auto-created. Many clients hide the error
//! code, and the code would not give the reason.

use millrace_io::Mono;
use millrace_logging::target;
use millrace_net::messages::metadata::MetadataRequest;
use millrace_replication::controller::{RefusalKind, check_topic_name};
use tracing::info;

use crate::api::Handler;
use crate::context::AdminResponse;
use crate::metrics::slowest::CLIENT_ID_CHARS_MAX;
use crate::network::ReplyTo;

/// The minimum interval between log lines on one shard, in ms. Clients retry continually.
const REPORT_MS: u64 = 60_000;
/// Logged names are truncated to this length, which is the limit for a valid topic name.
const NAME_CHARS_MAX: usize = 249;

/// The rate limiter for the log line.
#[derive(Debug, Default)]
pub(super) struct Uncreated {
    reported_at: Option<Mono>,
    suppressed: u64,
}

impl Uncreated {
    /// Returns the log line, or `None` if one was logged within [`REPORT_MS`].
    fn line(&mut self, now: Mono, name: &str, reason: &str) -> Option<String> {
        if self.reported_at.is_some_and(|at| now < at.plus_ms(REPORT_MS)) {
            self.suppressed += 1;
            return None;
        }

        self.reported_at = Some(now);
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let more = match std::mem::take(&mut self.suppressed) {
            0 => String::new(),
            suppressed => format!(" ({suppressed} more since the last report)"),
        };
        Some(format!("a client requested topic {name:?}, which was not created: {reason}{more}"))
    }
}

impl Handler<'_> {
    /// Logs a topic of a Metadata request for which auto-creation is not attempted.
    pub(super) fn report_uncreated(&mut self, to: &ReplyTo, body: &MetadataRequest) {
        let is_off = !self.cx.setup.topics.auto_create_topics;
        let mut names = body.topics.iter().flatten().filter_map(|topic| topic.name.as_deref());
        let refused = names.find_map(|name| {
            let reason = match check_topic_name(name) {
                Err(error) => error.to_string(),
                Ok(()) if is_off => "auto.create.topics.enable is false".to_owned(),
                Ok(()) => return None,
            };
            self.cx.image.topic(name).is_none().then_some((name, reason))
        });

        if let Some((name, reason)) = refused {
            self.log_uncreated(to, name, &reason);
        }
    }

    /// Logs the topics that the controller refused to create. `names` must be in request order.
    pub(super) fn report_failed_creations<'a>(
        &mut self,
        to: &ReplyTo,
        names: impl Iterator<Item = &'a String>,
        response: &AdminResponse,
    ) {
        let AdminResponse::CreatedTopics(results) = response else { return };
        for (name, result) in names.zip(results) {
            // An existing topic is not a failure: a concurrent request created it.
            let refusal = result
                .as_ref()
                .err()
                .filter(|refusal| refusal.kind != RefusalKind::TopicAlreadyExists);
            if let Some(refusal) = refusal {
                self.log_uncreated(to, name, &refusal.message);
            }
        }
    }

    fn log_uncreated(&mut self, to: &ReplyTo, name: &str, reason: &str) {
        let Some(line) = self.api.uncreated.line(self.cx.now.mono, name, reason) else { return };

        // The client may have disconnected while the controller decided.
        let client = self.network.client(to.client);
        let host = client.map(|client| tracing::field::display(client.peer.ip().to_canonical()));
        let client_id = client.map(|client| {
            let id = client.client_id().unwrap_or_default();
            &id[..id.floor_char_boundary(CLIENT_ID_CHARS_MAX)]
        });
        info!(target: target::REQUESTS, client_id, host, "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_logged_once_a_minute_and_counted() {
        let mut uncreated = Uncreated::default();
        let start = Mono(5);

        let first = uncreated.line(start, "a b", "why").expect("the first");
        assert_eq!(first, "a client requested topic \"a b\", which was not created: why");

        assert_eq!(uncreated.line(start.plus_ms(1), "c", "why"), None);
        assert_eq!(uncreated.line(start.plus_ms(REPORT_MS - 1), "d", "why"), None);

        let next = uncreated.line(start.plus_ms(REPORT_MS), "e", "why").expect("a minute later");
        assert!(next.ends_with("why (2 more since the last report)"), "{next}");
    }
}
