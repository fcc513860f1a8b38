//! Collects the changes of one request with their outcomes, and writes them to the audit log.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use millrace_logging::{BURST_LINES_MAX, target};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::controller::CreatedTopic;
use millrace_replication::{Image, Principal};
use tracing::{Level, enabled, event, field};

/// The size up to which the changes of a large request share a line.
const SHARED_LINE_BYTES_MAX: usize = 4 << 10;
/// A value is shortened to this length, so that it cannot push the rest out of its line.
const VALUE_BYTES_MAX: usize = 512;
/// No valid topic name has this length.
const TOPIC_NAME_BYTES_MAX: usize = 255;
/// The memory for the lines of one request. A few bytes of a request can add a long line.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Changes without a confirmation are listed only up to this size, which leaves room for the others.
const UNCONFIRMED_BYTES_MAX: usize = 1 << 20;

/// The sender of a request. It is unknown if it has disconnected before the request started.
pub(crate) struct Actor {
    pub(super) api: ApiKey,
    pub(super) user: Option<Principal>,
    pub(super) address: Option<IpAddr>,
    pub(super) client_id: Option<String>,
    /// The address of the broker that has forwarded the request to this controller.
    pub(super) forwarded_by: Option<IpAddr>,
}

/// What has become of a requested change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Done,
    /// There was no response, or its error does not rule out that the change was made.
    InDoubt(Option<ErrorCode>),
    Refused(ErrorCode),
}

impl Outcome {
    /// Classifies an error code. `None` means that there was no response.
    pub(super) fn of(code: Option<i16>) -> Self {
        match code.and_then(ErrorCode::from_code) {
            Some(ErrorCode::None) => Self::Done,
            error @ (None
            | Some(
                ErrorCode::RequestTimedOut
                | ErrorCode::NotController
                | ErrorCode::NotCoordinator
                | ErrorCode::CoordinatorNotAvailable
                | ErrorCode::NotLeaderOrFollower
                | ErrorCode::KafkaStorageError,
            )) => Self::InDoubt(error),
            Some(error) => Self::Refused(error),
        }
    }
}

/// The error codes of a response's items, which need not be in the order of the request.
pub(super) struct Outcomes<K> {
    items: BTreeMap<K, i16>,
    /// The error of the request as a whole.
    error: Option<i16>,
}

impl<K: Ord> Outcomes<K> {
    pub(super) fn new(codes: impl Iterator<Item = (K, i16)>) -> Self {
        let mut items = BTreeMap::new();
        for (key, code) in codes {
            // A refused duplicate must not hide a change.
            let stored = items.entry(key).or_insert(code);
            if code == 0 {
                *stored = 0;
            }
        }
        Self { items, error: None }
    }

    /// Adds the top-level error code of the response.
    pub(super) fn with_error(self, code: i16) -> Self {
        Self { error: (code != 0).then_some(code), ..self }
    }

    pub(super) fn of(&self, key: &K) -> Outcome {
        Outcome::of(self.error.or_else(|| self.items.get(key).copied()))
    }
}

/// What a change applies to. It becomes the `topic` or `group` field of the line.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    Topic(&'a str),
    Group(&'a str),
    Other,
}

struct Line {
    outcome: Outcome,
    /// The change, as a phrase that starts with a past participle.
    text: String,
    topic: Option<String>,
    group: Option<String>,
}

/// The lines of one request. Once there are many, changes share lines.
#[derive(Default)]
struct Lines {
    listed: Vec<Line>,
    /// The approximate memory of `listed`.
    bytes: usize,
    /// The number of changes that did not fit and were not refused.
    omitted: usize,
}

impl Lines {
    /// Lists a change. Beyond the request's size limit, it is only counted, unless it was refused.
    fn add(&mut self, outcome: Outcome, subject: Subject<'_>, text: fmt::Arguments<'_>) {
        let bytes_max =
            if outcome == Outcome::Done { REQUEST_BYTES_MAX } else { UNCONFIRMED_BYTES_MAX };
        if self.bytes >= bytes_max {
            self.omitted += usize::from(!matches!(outcome, Outcome::Refused(_)));
            return;
        }

        let text = text.to_string();
        self.bytes += text.len();
        // The first `BURST_LINES_MAX` lines have one change each. A later line takes more.
        if let Some(last) = self.listed.iter_mut().skip(BURST_LINES_MAX).next_back()
            && last.outcome == outcome
            && last.text.len() + text.len() < SHARED_LINE_BYTES_MAX
        {
            last.text.extend(["; ", &text]);
            last.topic = None;
            last.group = None;
            return;
        }

        let mut line = Line { outcome, text, topic: None, group: None };
        match subject {
            Subject::Topic(name) => line.topic = Some(shortened(name)),
            Subject::Group(name) => line.group = Some(shortened(name)),
            Subject::Other => {}
        }
        self.bytes += size_of::<Line>();
        self.listed.push(line);
    }

    /// Returns the lines. The last one counts the omitted changes, if there are any.
    fn finish(mut self) -> Vec<Line> {
        if self.omitted > 0 {
            let outcome = Outcome::InDoubt(None);
            let text = format!("made {} more changes, which are too many to list", self.omitted);
            self.listed.push(Line { outcome, text, topic: None, group: None });
        }
        self.listed
    }
}

/// The changes of one request, and the state that they are described against.
pub(super) struct Changes {
    actor: Actor,
    /// The metadata before the request.
    pub image: Arc<Image>,
    /// The delegation token that the request names.
    pub token_id: Option<String>,
    lines: Lines,
}

impl Changes {
    pub(super) fn new(actor: Actor, image: Arc<Image>, token_id: Option<String>) -> Self {
        Self { actor, image, token_id, lines: Lines::default() }
    }

    pub(super) fn add(&mut self, outcome: Outcome, subject: Subject<'_>, text: fmt::Arguments<'_>) {
        // Any client can cause refusals, so they must not fill the default log.
        if !matches!(outcome, Outcome::Refused(_)) || enabled!(target: target::AUDIT, Level::DEBUG)
        {
            self.lines.add(outcome, subject, text);
        }
    }

    pub(super) fn has_client_id(&self, client_id: &str) -> bool {
        self.actor.client_id.as_deref() == Some(client_id)
    }

    pub(super) fn log(self) {
        self.actor.log(self.lines);
    }
}

impl Actor {
    /// Logs the topics that a request has created as a side effect.
    pub(crate) fn log_implicit_topics<'a>(&self, topics: impl Iterator<Item = &'a CreatedTopic>) {
        let mut lines = Lines::default();
        for CreatedTopic { name, .. } in topics {
            let text = format_args!("created topic {name} automatically");
            lines.add(Outcome::Done, Subject::Topic(name), text);
        }
        self.log(lines);
    }

    /// Logs a change of a log level before it takes effect.
    pub(crate) fn log_level_change(&self, logger: &str, level: &str) {
        let mut lines = Lines::default();
        let text = format_args!("requested the level {level} for logger {logger}");
        lines.add(Outcome::Done, Subject::Other, text);
        self.log(lines);
    }

    fn log(&self, lines: Lines) {
        for Line { outcome, text, topic, group } in lines.finish() {
            // The level of an event must be a constant.
            macro_rules! line {
                ($level:ident, $prefix:literal, $error:expr) => {
                    event!(
                        target: target::AUDIT,
                        Level::$level,
                        user = self.user.as_ref().map(field::display),
                        address = self.address.map(field::display),
                        client_id = self.client_id,
                        api = self.api.name(),
                        topic,
                        group,
                        forwarded_by = self.forwarded_by.map(field::display),
                        error = $error.map(ErrorCode::name),
                        "{}{text}",
                        $prefix
                    )
                };
            }

            match outcome {
                Outcome::Done => line!(INFO, "", None),
                Outcome::InDoubt(error) => line!(INFO, "may have ", error),
                Outcome::Refused(error) => line!(DEBUG, "has not ", Some(error)),
            }
        }
    }
}

/// Limits the length of a text that a client has chosen.
pub(super) fn shortened(text: &str) -> String {
    if text.len() <= VALUE_BYTES_MAX {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(VALUE_BYTES_MAX)])
}

/// Cuts off an invalid topic name, which would be compared and copied for each of its partitions.
pub(super) fn topic_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(TOPIC_NAME_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_request_shares_lines_and_omits_no_change() {
        let texts: Vec<_> = (0..10_000).map(|number| format!("deleted topic {number}")).collect();
        let mut lines = Lines::default();
        for text in &texts {
            lines.add(Outcome::Done, Subject::Other, format_args!("{text}"));
        }

        assert!(lines.listed.len() < 2 * BURST_LINES_MAX);
        assert!(lines.listed.iter().flat_map(|line| line.text.split("; ")).eq(&texts));
    }

    #[test]
    fn an_excessive_request_is_counted_and_its_doubts_hide_no_change() {
        let text = "x".repeat(UNCONFIRMED_BYTES_MAX);
        let mut lines = Lines::default();
        for outcome in [Outcome::InDoubt(None), Outcome::Done] {
            for _ in 0..50 {
                lines.add(outcome, Subject::Other, format_args!("{text}"));
            }
        }

        let lines = lines.finish();
        assert_eq!(lines.iter().filter(|line| line.outcome == Outcome::Done).count(), 15);
        assert!(lines.last().unwrap().text.starts_with("made 84 more changes"));
    }

    #[test]
    fn only_a_definite_error_counts_as_a_refusal() {
        let invalid = ErrorCode::InvalidRequest;
        let late = ErrorCode::RequestTimedOut;
        let codes = [("a", 0), ("a", invalid.code()), ("b", invalid.code()), ("c", late.code())];
        let outcomes = Outcomes::new(codes.into_iter());

        assert_eq!(outcomes.of(&"a"), Outcome::Done);
        assert_eq!(outcomes.of(&"b"), Outcome::Refused(invalid));
        assert_eq!(outcomes.of(&"c"), Outcome::InDoubt(Some(late)));
        assert_eq!(outcomes.of(&"d"), Outcome::InDoubt(None));
    }
}
