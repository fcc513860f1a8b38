//! Shared handling of requests that change cluster metadata and therefore wait for the controller.

use millrace_config::setting;
use millrace_io::slab::Key;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::controller::{Mode, NewTopic, Refusal, RefusalKind};
use millrace_share::SHARE_STATE_TOPIC;
use millrace_transactions::TRANSACTION_TOPIC;
use millrace_wire::Uuid;

use crate::api::Handler;
use crate::api::requests::{Pending, Then};
use crate::context::{AdminRequest, AdminResponse, BrokerRequest, Control, OFFSETS_TOPIC};
use crate::coordinators::{offsets_topic, shares, transactions_topic};
use crate::network::ReplyTo;

/// How long a request waits for a topic that it creates implicitly, ms.
const IMPLICIT_TOPIC_WAIT_MS: u64 = 5_000;
/// The same for FindCoordinator. Creation normally takes less, which saves the client a retry;
/// after that it gets a retriable error, and its connection is free for other requests.
const COORDINATOR_WAIT_MS: u64 = 250;

/// A request that is waiting for the controller.
pub(crate) struct Waiting {
    to: ReplyTo,
    /// The API reports NOT_CONTROLLER itself, as all those with a [`BrokerRequest`] do.
    is_for_broker: bool,
    then: Box<dyn Then<AdminResponse>>,
}

/// The error code and the error message of a request or of one of its items.
pub(crate) type Outcome = (i16, Option<String>);

pub(super) fn failure(error: ErrorCode, message: impl Into<String>) -> Outcome {
    (error.code(), Some(message.into()))
}

pub(super) fn log_failed() -> Outcome {
    failure(ErrorCode::KafkaStorageError, "the metadata log cannot be written")
}

/// As in Kafka, a quota violation has no message, because the response has the throttle time.
pub(super) fn outcome_of(result: Result<(), Refusal>) -> Outcome {
    let Err(refusal) = result else { return (0, None) };
    let has_message = refusal.kind != RefusalKind::ThrottlingQuotaExceeded;
    (refusal.code(), has_message.then_some(refusal.message))
}

pub(super) const fn mode(validate_only: bool) -> Mode {
    if validate_only { Mode::Validate } else { Mode::Apply }
}

impl AdminResponse {
    /// The outcome of the request as a whole.
    pub(super) fn outcome(&self) -> Outcome {
        #[expect(clippy::wildcard_enum_match_arm, reason = "the others are results")]
        match self {
            Self::Refused(refusal) => outcome_of(Err(refusal.clone())),
            Self::LogFailed => (ErrorCode::KafkaStorageError.code(), None),
            Self::NotController => (ErrorCode::NotController.code(), None),
            _ => (0, None),
        }
    }

    /// Returns a function that gives the outcome of one item after the other. If the request has
    /// failed as a whole, that is the outcome of each item.
    pub(super) fn outcomes(self) -> impl FnMut() -> Outcome {
        let whole = self.outcome();
        let items = if let Self::Items(items) = self { items } else { Vec::new() };
        let mut items = items.into_iter();
        move || items.next().map_or_else(|| whole.clone(), outcome_of)
    }
}

impl Handler<'_> {
    /// Sends a request to the controller and parks the client's request. `then` runs after the
    /// controller has responded and every shard has applied the change.
    pub(super) fn change_metadata(
        &mut self,
        to: &ReplyTo,
        request: AdminRequest,
        then: impl Then<AdminResponse>,
    ) -> Key {
        let charge =
            strict_quota_from(to.api).map(|version| self.network.mutation_charge(to, version));
        let is_for_broker = matches!(request, AdminRequest::Brokers(_));
        let waiting = Waiting { to: *to, is_for_broker, then: Box::new(then) };

        let key = self.park(to, Pending::Admin(Box::new(waiting)));
        self.cx.request_from_controller(self.cx.ticket(key, 0), request, charge);
        key
    }

    /// Like [`Self::change_metadata`], but fails at once if this node is not the controller.
    pub(super) fn request_for_broker(
        &mut self,
        to: &ReplyTo,
        request: BrokerRequest,
        then: impl Then<AdminResponse>,
    ) {
        if self.cx.control == Control::Elsewhere {
            return then(self, to, AdminResponse::NotController);
        }
        self.change_metadata(to, AdminRequest::Brokers(request), then);
    }

    /// Creates topics as a side effect of a request. `then` runs when the controller has responded
    /// or the wait has timed out; the creation continues in either case.
    pub(super) fn create_implicitly(
        &mut self,
        to: &ReplyTo,
        names: &[impl AsRef<str>],
        then: impl Then<AdminResponse>,
    ) {
        let topics = names.iter().map(|name| self.implicit_topic(name.as_ref())).collect();
        let key = self.create_for_client(to, topics, then);

        let is_lookup = to.api == ApiKey::FindCoordinator;
        let wait_ms = if is_lookup { COORDINATOR_WAIT_MS } else { IMPLICIT_TOPIC_WAIT_MS };
        self.set_deadline(self.cx.now.mono.plus_ms(wait_ms), key);
    }

    /// Creates topics that a client needs but has not explicitly requested, and audits them.
    pub(super) fn create_for_client(
        &mut self,
        to: &ReplyTo,
        topics: Vec<NewTopic>,
        then: impl Then<AdminResponse>,
    ) -> Key {
        let actor = self.actor(to);
        let request = AdminRequest::CreateTopics(topics, Mode::Apply);
        self.change_metadata(to, request, move |handler, to, response| {
            if let AdminResponse::CreatedTopics(results) = &response {
                actor.log_implicit_topics(results.iter().flatten());
            }
            then(handler, to, response);
        })
    }

    /// Runs `then` once an internal topic exists, or its creation has failed or timed out.
    pub(super) fn with_topic(&mut self, to: &ReplyTo, name: &str, then: impl Then<()>) {
        if self.cx.image.topic(name).is_some() {
            return then(self, to, ());
        }
        self.create_implicitly(to, &[name], |handler, to, _| then(handler, to, ()));
    }

    /// Returns the specification with which a topic is auto-created.
    fn implicit_topic(&self, name: &str) -> NewTopic {
        const CONTROLLER_DEFAULT: i32 = -1;

        // As in Kafka, the controller's defaults apply only where the brokers have none of their own.
        let view = self.cx.view();
        let value = |key| if view.is_set(key) { view.int(key) } else { CONTROLLER_DEFAULT };
        match name {
            OFFSETS_TOPIC => offsets_topic::new_topic(&view, &self.cx.image),
            SHARE_STATE_TOPIC => shares::new_topic(&view, &self.cx.image),
            TRANSACTION_TOPIC => transactions_topic::new_topic(&view, &self.cx.image),
            _ => NewTopic {
                name: name.to_owned(),
                id: Uuid::ZERO,
                partitions: value(setting!("num.partitions")),
                replication_factor: i16::try_from(value(setting!("default.replication.factor")))
                    .unwrap_or(i16::MAX),
                assignments: Vec::new(),
                configs: Vec::new(),
            },
        }
    }

    /// Continues a request with the controller's response and the mutation quota's throttle time.
    pub(crate) fn on_admin_response(&mut self, key: Key, mut result: AdminResponse, wait_ms: u64) {
        // The request is gone if it has timed out.
        let Some(Pending::Admin(waiting)) = self.api.requests.remove(key) else { return };
        let Waiting { mut to, is_for_broker, then } = *waiting;

        // An API that can report NOT_CONTROLLER also reports a failed metadata log that way.
        if is_for_broker && matches!(result, AdminResponse::LogFailed) {
            result = AdminResponse::NotController;
        } else if !is_for_broker && matches!(result, AdminResponse::NotController) {
            // A broker that forwarded the request retries it on the next controller. A directly
            // connected client must retry by itself.
            self.end_audit_in_doubt(&to);
            if self.network.refuse_in_envelope(self.cx, &to) {
                return;
            }
            result = AdminResponse::LogFailed;
        }

        // An implicit creation is not throttled: the client only sees that its topic is missing.
        if wait_ms > 0 && !matches!(to.api, ApiKey::Metadata | ApiKey::StreamsGroupHeartbeat) {
            to = self.network.mutation_throttled(self.cx, &to, wait_ms);
        }

        then(self, &to, result);
    }
}

/// For the APIs that the controller mutation quota applies to, returns the first version that is
/// rejected while the client exceeds it. Source: KIP-599.
const fn strict_quota_from(api: ApiKey) -> Option<i16> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others change no partitions")]
    match api {
        ApiKey::CreateTopics => Some(6),
        ApiKey::DeleteTopics => Some(5),
        ApiKey::CreatePartitions => Some(3),
        ApiKey::Metadata | ApiKey::StreamsGroupHeartbeat => Some(0),
        _ => None,
    }
}
