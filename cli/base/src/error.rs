//! The error of a command: a message, hints on what to do, and an exit status.

use std::io::{self, Write};
use std::process::ExitCode;

use millrace_client::ErrorKind;
use millrace_io::StoreErrorKind;
use millrace_net::ErrorCode;

use millrace_text::escapes::printable;

/// The category of an error. The discriminant is the exit status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Refused = 1,
    Usage = 2,
    Unreachable = 3,
    Damaged = 4,
    Unhealthy = 5,
    /// The reader closed standard output, which is not a failure.
    Quiet = 0,
}

/// The reason why a command failed.
#[derive(Clone, Debug)]
pub struct CliError {
    kind: Kind,
    message: String,
    hints: Vec<String>,
    /// The Kafka error code, if a broker returned one.
    pub code: Option<ErrorCode>,
    /// Whether time ran out before the broker had a fair chance to respond, as on a slow link.
    pub is_inconclusive: bool,
}

impl From<millrace_client::ConfigError> for CliError {
    fn from(error: millrace_client::ConfigError) -> Self {
        Self::usage(error.to_string())
    }
}

impl From<millrace_tier::Error> for CliError {
    fn from(error: millrace_tier::Error) -> Self {
        if error.is_damage() {
            Self::damaged(error.message)
        } else if error.kind == millrace_tier::ErrorKind::Store(StoreErrorKind::Unavailable) {
            Self::unreachable(error.message)
        } else {
            Self::refused(error.message)
        }
    }
}

impl CliError {
    fn new(kind: Kind, message: impl Into<String>) -> Self {
        let message = printable(&message.into()).into_owned();
        Self { kind, message, hints: Vec::new(), code: None, is_inconclusive: false }
    }

    /// Creates an error for an operation that was rejected or failed.
    pub fn refused(message: impl Into<String>) -> Self {
        Self::new(Kind::Refused, message)
    }

    /// Creates an error for invalid arguments.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Kind::Usage, message)
    }

    /// Creates an error for a broker that cannot be reached or does not respond.
    pub fn unreachable(message: impl Into<String>) -> Self {
        Self::new(Kind::Unreachable, message)
    }

    /// Creates an error for corrupt data.
    pub fn damaged(message: impl Into<String>) -> Self {
        Self::new(Kind::Damaged, message)
    }

    /// Creates the error of a check that ran and found a problem.
    pub fn unhealthy(message: impl Into<String>) -> Self {
        Self::new(Kind::Unhealthy, message)
    }

    /// Adds a line of advice or context.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(printable(&hint.into()).into_owned());
        self
    }

    /// Converts a failed write to standard output.
    pub fn output(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            Self::new(Kind::Quiet, "")
        } else {
            Self::refused(format!("cannot write to standard output: {error}"))
        }
    }

    /// Creates an error for the `code` that a broker returned about `subject`, with the broker's
    /// message.
    pub fn broker(subject: impl std::fmt::Display, code: i16, message: Option<&str>) -> Self {
        millrace_client::Error::broker(subject, code, message).into()
    }

    /// Returns the message without the hints.
    pub fn message(&self) -> &str {
        &self.message
    }

    /// Whether the error reports corrupt data.
    pub fn is_damage(&self) -> bool {
        self.kind == Kind::Damaged
    }

    /// Whether a retry may succeed, because the broker is unreachable or returned a retriable
    /// error.
    pub fn is_retriable(&self) -> bool {
        self.kind == Kind::Unreachable || self.code.is_some_and(ErrorCode::is_retriable)
    }

    /// Makes an authentication failure retriable, for a user who has authenticated before. During a
    /// password change, the broker and the client briefly disagree.
    #[must_use]
    pub(crate) fn after_reconnect(mut self) -> Self {
        if self.code == Some(ErrorCode::SaslAuthenticationFailed) {
            self.kind = Kind::Unreachable;
        }
        self
    }

    /// Prints the error on standard error.
    pub fn report(&self) {
        if self.kind != Kind::Quiet {
            // There is nowhere to report a failure of standard error.
            let hints = self.hints.iter().flat_map(|hint| ["\n  ", hint]).collect::<String>();
            let _ = writeln!(io::stderr(), "error: {}{hints}", self.message);
        }
    }

    /// Returns the exit status of a command that ends with this error.
    pub fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.kind as u8)
    }
}

impl From<millrace_client::Error> for CliError {
    fn from(error: millrace_client::Error) -> Self {
        let message = error.to_string();
        match error.kind {
            ErrorKind::Connect(_) => Self::unreachable(message).hint(
                "check that the broker is running, or give another address with --bootstrap \
                 HOST:PORT or MILLRACE_BOOTSTRAP",
            ),
            ErrorKind::Tls => Self::unreachable(message)
                .hint("check that security.protocol matches the listener, and see the broker's log"),
            ErrorKind::Closed(_) => Self::unreachable(message).hint(
                "the broker may have stopped, so see its log; if every attempt ends like this, check \
                 that this is a Kafka listener, and give --command-config if it has TLS or SASL",
            ),
            ErrorKind::Protocol => Self::unreachable(message).hint(
                "check that this is a Kafka listener, and see the broker's log; a listener with TLS \
                 or SASL needs --command-config",
            ),
            ErrorKind::Io(_) => Self::unreachable(message),
            ErrorKind::Unsupported => {
                Self::refused(message).hint("this command needs a newer or differently configured broker")
            }
            ErrorKind::Broker(code) => {
                let mut error = Self::refused(message);
                error.code = ErrorCode::from_code(code);
                error.hints.extend(error.code.and_then(advice).map(str::to_owned));
                error
            }
        }
    }
}

/// Formats the error as one line, for use within another message.
impl std::fmt::Display for CliError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)?;
        self.hints.iter().try_for_each(|hint| write!(f, "; {hint}"))
    }
}

/// Collects the errors of a command that continues with its other arguments after one fails. Every
/// error is printed, and the last one determines the exit status.
#[derive(Debug, Default)]
pub struct Failures {
    last: Option<CliError>,
}

impl Failures {
    /// Records an error. Returns it instead if the remaining arguments would fail too.
    pub fn record(&mut self, error: CliError) -> Result<(), CliError> {
        if matches!(error.kind, Kind::Unreachable | Kind::Quiet) {
            return Err(error);
        }
        if let Some(previous) = self.last.replace(error) {
            previous.report();
        }
        Ok(())
    }

    /// Whether nothing has failed so far.
    pub const fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    /// Returns the last error, if there was one.
    pub fn into_result(self) -> Result<(), CliError> {
        self.last.map_or(Ok(()), Err)
    }
}

/// Fails unless `code` is NONE.
pub fn check(
    subject: impl std::fmt::Display,
    code: i16,
    message: Option<&str>,
) -> Result<(), CliError> {
    if code == ErrorCode::None.code() {
        Ok(())
    } else {
        Err(CliError::broker(subject, code, message))
    }
}

/// Returns advice for common error codes.
fn advice(code: ErrorCode) -> Option<&'static str> {
    let advice = [
        (
            ErrorCode::UnknownTopicOrPartition,
            "see `millrace topic list`, or create the topic with `millrace topic create NAME`",
        ),
        (ErrorCode::TopicAlreadyExists, "use --if-not-exists to ignore an existing topic"),
        (ErrorCode::OffsetOutOfRange, "`millrace topic describe` shows the valid offsets"),
        (ErrorCode::MessageTooLarge, "lower --batch-bytes or raise the topic's max.message.bytes"),
        (
            ErrorCode::KafkaStorageError,
            "the broker's disk may be full or faulty; its log names the directory",
        ),
        (
            ErrorCode::InvalidReplicationFactor,
            "start more brokers, or give `millrace topic create` a --replication-factor that they can hold",
        ),
        (ErrorCode::NonEmptyGroup, "stop the group's consumers first"),
        (ErrorCode::GroupSubscribedToTopic, "stop the group's consumers of this topic first"),
        (
            ErrorCode::InconsistentGroupProtocol,
            "the group must be a consumer group that allows the range, roundrobin or cooperative-sticky assignor",
        ),
        (ErrorCode::GroupIdNotFound, "see `millrace group list`"),
        (
            ErrorCode::SecurityDisabled,
            "the broker has no authorizer, so everything is allowed; set authorizer.class.name to \
         use ACLs",
        ),
        (
            ErrorCode::TopicAuthorizationFailed,
            "an administrator can grant access with `millrace acl allow`",
        ),
        (
            ErrorCode::GroupAuthorizationFailed,
            "an administrator can grant access with `millrace acl allow`",
        ),
        (
            ErrorCode::ClusterAuthorizationFailed,
            "this operation needs a user in super.users or an ACL on the cluster",
        ),
        (
            ErrorCode::InvalidTopicException,
            "a topic name has 1 to 249 characters from a-z A-Z 0-9 . _ -",
        ),
    ];
    advice.iter().find(|(other, _)| *other == code).map(|(_, advice)| *advice)
}
