//! The requests and responses of a transaction coordinator.

use millrace_net::ErrorCode;
use millrace_wire::TopicPartition;

use crate::Status;

/// A producer's id and epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Producer {
    /// The producer id.
    pub id: i64,
    /// The producer epoch. A producer with a lower epoch is fenced.
    pub epoch: i16,
}

/// The outcome of a transaction, which its markers record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The transaction's records become visible to `read_committed` consumers.
    Commit,
    /// The transaction's records are skipped by `read_committed` consumers.
    Abort,
}

/// The version of the transaction protocol that a client uses. Source: KIP-890.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// One epoch spans many transactions, and the client adds each partition before it writes to
    /// it.
    V1,
    /// Every EndTxn bumps the epoch, and a write adds its partition implicitly.
    V2,
}

/// A request to the transaction coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRequest {
    /// An InitProducerId request, which fences the id's previous producer.
    Init {
        /// The transactional id to initialize.
        transactional_id: String,
        /// The producer's transaction timeout in ms.
        timeout_ms: i32,
        /// The producer's current id and epoch, if it is reinitializing.
        producer: Option<Producer>,
    },
    /// Adds partitions to the transaction, and starts one if none is open.
    Add {
        /// The producer's transactional id.
        transactional_id: String,
        /// The producer's id and epoch.
        producer: Producer,
        /// The partitions to add.
        partitions: Vec<TopicPartition>,
        /// The protocol version that the producer uses.
        protocol: Protocol,
    },
    /// Checks whether partitions are part of the open transaction.
    Verify {
        /// The producer's transactional id.
        transactional_id: String,
        /// The producer's id and epoch.
        producer: Producer,
        /// The partitions to check.
        partitions: Vec<TopicPartition>,
    },
    /// An EndTxn request, which commits or aborts the transaction.
    End {
        /// The producer's transactional id.
        transactional_id: String,
        /// The producer's id and epoch.
        producer: Producer,
        /// Whether to commit or abort.
        decision: Decision,
        /// The protocol version that the producer uses.
        protocol: Protocol,
    },
    /// A DescribeTransactions request for one id.
    Describe {
        /// The transactional id to describe.
        transactional_id: String,
    },
    /// A ListTransactions request for this coordinator's ids.
    List {
        /// The states to list, with Kafka's names. An empty list selects all.
        states: Vec<String>,
        /// The producer ids to list. An empty list selects all.
        producer_ids: Vec<i64>,
        /// Lists only transactions that started more than this many ms ago. A negative value
        /// selects all.
        open_ms: i64,
    },
}

/// The response to a [`TxnRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnResponse {
    /// The response to `Init` and `End`: the id and epoch that the producer must use next.
    Producer(Result<Producer, ErrorCode>),
    /// The response to `Add`.
    Added(Result<(), ErrorCode>),
    /// The response to `Verify`: the partitions that are not in the transaction.
    Missing(Result<Vec<TopicPartition>, ErrorCode>),
    /// The response to `Describe`.
    Described(Result<Box<TxnDescription>, ErrorCode>),
    /// The response to `List`.
    Listed(Result<Vec<TxnDescription>, ErrorCode>),
}

/// The state of a transactional id, for DescribeTransactions and ListTransactions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnDescription {
    /// The transactional id.
    pub transactional_id: String,
    /// The state of the current or last transaction.
    pub status: Status,
    /// The current producer id and epoch.
    pub producer: Producer,
    /// The transaction timeout in ms.
    pub timeout_ms: i32,
    /// When the transaction started, in ms since the Unix epoch, or -1 if none has.
    pub start_ms: i64,
    /// The topics and partitions in the transaction.
    pub topics: Vec<(String, Vec<i32>)>,
}

impl TxnRequest {
    /// Returns the transactional id, or `None` for ListTransactions.
    pub fn transactional_id(&self) -> Option<&str> {
        match self {
            Self::Init { transactional_id, .. }
            | Self::Add { transactional_id, .. }
            | Self::Verify { transactional_id, .. }
            | Self::End { transactional_id, .. }
            | Self::Describe { transactional_id } => Some(transactional_id),
            Self::List { .. } => None,
        }
    }

    /// Builds the error response to this request.
    pub const fn refuse(&self, error: ErrorCode) -> TxnResponse {
        match self {
            Self::Init { .. } | Self::End { .. } => TxnResponse::Producer(Err(error)),
            Self::Add { .. } => TxnResponse::Added(Err(error)),
            Self::Verify { .. } => TxnResponse::Missing(Err(error)),
            Self::Describe { .. } => TxnResponse::Described(Err(error)),
            Self::List { .. } => TxnResponse::Listed(Err(error)),
        }
    }
}

impl TxnResponse {
    /// Converts the response to an error response, because the append of its record failed.
    pub(crate) fn failed(self, error: ErrorCode) -> Self {
        match self {
            Self::Producer(_) => Self::Producer(Err(error)),
            Self::Added(_) => Self::Added(Err(error)),
            Self::Missing(_) => Self::Missing(Err(error)),
            Self::Described(_) | Self::Listed(_) => self,
        }
    }
}
