//! Why a command did not do what it was asked: what, where, and what to do about it.

use std::io::{self, Write};
use std::process::ExitCode;

use millrace_client::ErrorKind;
use millrace_net::ErrorCode;

use millrace_text::escapes::printable;

/// The kinds, by exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Refused = 1,
    Usage = 2,
    Unreachable = 3,
    Damaged = 4,
    /// Whoever read the output has seen enough; no failure.
    Quiet = 0,
}

/// See the file's head.
#[derive(Debug)]
pub(crate) struct CliError {
    kind: Kind,
    what: String,
    hints: Vec<String>,
    /// The code, where a broker gave one.
    pub(crate) code: Option<ErrorCode>,
}

impl CliError {
    fn new(kind: Kind, what: impl Into<String>) -> Self {
        let what = printable(&what.into()).into_owned();
        Self { kind, what, hints: Vec::new(), code: None }
    }

    /// A broker said no, or what it was given cannot be.
    pub(crate) fn refused(what: impl Into<String>) -> Self {
        Self::new(Kind::Refused, what)
    }

    /// The command line asks for what makes no sense.
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self::new(Kind::Usage, what)
    }

    /// A broker is not there or does not answer.
    pub(crate) fn unreachable(what: impl Into<String>) -> Self {
        Self::new(Kind::Unreachable, what)
    }

    /// Files are not what they should be.
    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        Self::new(Kind::Damaged, what)
    }

    /// Adds what to do about it, or what else is to be known.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(printable(&hint.into()).into_owned());
        self
    }

    /// What a failed write to standard output means.
    pub(crate) fn output(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Self::new(Kind::Quiet, "")
        } else {
            Self::refused(format!("standard output: {error}"))
        }
    }

    /// A broker answered `code`, perhaps with words of its own, about `place`.
    pub(crate) fn broker(place: impl std::fmt::Display, code: i16, words: Option<&str>) -> Self {
        millrace_client::Error::broker(place, code, words).into()
    }

    /// What failed, without what to do about it.
    pub(crate) fn what(&self) -> &str {
        &self.what
    }

    /// True if stored data is not what it should be.
    pub(crate) fn is_damage(&self) -> bool {
        self.kind == Kind::Damaged
    }

    /// True if the same may succeed a little later: no broker answers, or one named a reason that
    /// passes.
    pub(crate) fn is_passing(&self) -> bool {
        self.kind == Kind::Unreachable || self.code.is_some_and(ErrorCode::is_retriable)
    }

    /// The same for somebody who was logged in before: a login that is refused then may be taken again. A
    /// password is changed at the broker first and here later, or the other way round.
    #[must_use]
    pub(crate) fn of_known_user(mut self) -> Self {
        if self.code == Some(ErrorCode::SaslAuthenticationFailed) {
            self.kind = Kind::Unreachable;
        }
        self
    }

    /// Says it on standard error and gives the exit status.
    pub(crate) fn report(&self) -> ExitCode {
        if self.kind != Kind::Quiet {
            // Nobody is left to be told when this fails.
            let hints = self.hints.iter().flat_map(|hint| ["\n  ", hint]).collect::<String>();
            let _ = writeln!(io::stderr(), "error: {}{hints}", self.what);
        }
        ExitCode::from(self.kind as u8)
    }
}

impl From<millrace_client::Error> for CliError {
    fn from(error: millrace_client::Error) -> Self {
        let what = error.to_string();
        match error.kind {
            ErrorKind::Connect(_) => Self::unreachable(what).hint(
                "check that the broker is running, or give another address with --bootstrap \
                 HOST:PORT or MILLRACE_BOOTSTRAP",
            ),
            ErrorKind::Tls => Self::unreachable(what)
                .hint("check that security.protocol matches the listener, and see the broker's log"),
            ErrorKind::Closed(_) | ErrorKind::Protocol => Self::unreachable(what).hint(
                "check that this is a Kafka listener, and see the broker's log; a listener with TLS \
                 or SASL needs --command-config",
            ),
            ErrorKind::Io(_) => Self::unreachable(what),
            ErrorKind::Unsupported => {
                Self::refused(what).hint("this command needs a newer or differently configured broker")
            }
            ErrorKind::Broker(code) => {
                let mut error = Self::refused(what);
                error.code = ErrorCode::from_code(code);
                error.hints.extend(error.code.and_then(advice).map(str::to_owned));
                error
            }
        }
    }
}

/// One line, for use within another message.
impl std::fmt::Display for CliError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.what)?;
        self.hints.iter().try_for_each(|hint| write!(f, "; {hint}"))
    }
}

/// What went wrong with some of several names while the others were done: each is told, and the
/// last one decides the exit status.
#[derive(Debug, Default)]
pub(crate) struct Failures {
    last: Option<CliError>,
}

impl Failures {
    /// Keeps a failure. Fails itself where the other names could not be done either.
    pub(crate) fn keep(&mut self, error: CliError) -> Result<(), CliError> {
        if matches!(error.kind, Kind::Unreachable | Kind::Quiet) {
            return Err(error);
        }
        if let Some(before) = self.last.replace(error) {
            before.report();
        }
        Ok(())
    }

    /// True if nothing failed so far.
    pub(crate) const fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Whether all names were done.
    pub(crate) fn end(self) -> Result<(), CliError> {
        self.last.map_or(Ok(()), Err)
    }
}

/// Fails unless `code` is NONE.
pub(crate) fn check(
    place: impl std::fmt::Display,
    code: i16,
    words: Option<&str>,
) -> Result<(), CliError> {
    if code == ErrorCode::None.code() { Ok(()) } else { Err(CliError::broker(place, code, words)) }
}

/// What to do about the codes that people meet.
fn advice(code: ErrorCode) -> Option<&'static str> {
    let advice = [
        (
            ErrorCode::UnknownTopicOrPartition,
            "see `millrace topic list`; `millrace topic create NAME` makes a topic",
        ),
        (ErrorCode::TopicAlreadyExists, "--if-not-exists lets an existing topic be"),
        (ErrorCode::OffsetOutOfRange, "`millrace topic describe` shows which offsets there are"),
        (ErrorCode::MessageTooLarge, "the topic's max.message.bytes bounds a batch; --batch-bytes"),
        (ErrorCode::KafkaStorageError, "is the broker's disk full? its log says which folder"),
        (ErrorCode::InvalidReplicationFactor, "leave --replication-factor out for the default"),
        (ErrorCode::NonEmptyGroup, "stop the group's consumers first"),
        (ErrorCode::GroupIdNotFound, "see `millrace group list`"),
        (ErrorCode::SecurityDisabled, "the broker has no authorizer.class.name: all is allowed"),
        (ErrorCode::TopicAuthorizationFailed, "`millrace acl allow` gives rights, for who may"),
        (ErrorCode::GroupAuthorizationFailed, "`millrace acl allow` gives rights, for who may"),
        (
            ErrorCode::ClusterAuthorizationFailed,
            "only super.users and who has rights to the cluster",
        ),
        (ErrorCode::InvalidTopicException, "1 to 249 of a-z A-Z 0-9 . _ -"),
    ];
    advice.iter().find(|(known, _)| *known == code).map(|(_, advice)| *advice)
}
