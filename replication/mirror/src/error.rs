//! The reasons why a mirror cannot be created or changed.

use millrace_replication::BrokerId;

use crate::controller::{MIRRORS_MAX, NAME_BYTES_MAX};

/// Why a request about a mirror is refused. The operator sees the message.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its message")]
pub enum MirrorError {
    #[error("a mirror's name has 1 to {NAME_BYTES_MAX} letters, digits, - and _")]
    InvalidName,
    #[error("the source's addresses must be HOST:PORT")]
    InvalidAddress,
    #[error("the topic pattern must not be empty")]
    EmptyTopicPattern,
    #[error("'{pattern}' is not a regular expression ({reason}); '.*' matches any text")]
    InvalidPattern { pattern: String, reason: String },
    #[error("the patterns must be shorter than 24 kB")]
    PatternsTooLong,
    #[error("the throttle must be at least 1 kB/s")]
    ThrottleTooLow,
    #[error("the replication factor must be at least 1")]
    InvalidReplicationFactor,
    #[error("the sync interval must be between 100 ms and one hour")]
    InvalidSyncInterval,
    #[error("the source's keystore and truststore must not exceed 500 kB")]
    SecurityTooLarge,
    #[error("a new source address needs --source-config again")]
    SecurityRequired,
    #[error("a cluster has at most {MIRRORS_MAX} mirrors")]
    TooManyMirrors,
    #[error("all producer ids have been allocated")]
    ProducerIdsExhausted,
    #[error("replication factor {factor} exceeds the {brokers} broker(s)")]
    TooFewBrokers { factor: i16, brokers: usize },
    #[error("broker {0} does not support mirrors; upgrade or remove it")]
    UnsupportedByBroker(BrokerId),
    #[error("a mirror named '{0}' already exists")]
    AlreadyExists(String),
    #[error("the mirror has changed")]
    Changed,
    #[error(
        "mirror {name} still has {count} topic(s); promote it to keep them, or add --delete-topics"
    )]
    HasTopics { name: String, count: usize },
    #[error("mirror {0} was promoted, and cannot follow its source again")]
    Promoted(String),
}
