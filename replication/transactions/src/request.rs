//! What is asked of a transaction coordinator, and what it answers.

use millrace_net::ErrorCode;

use crate::Status;

/// A partition: its topic's name, and its index in it.
pub type Place = (String, i32);

/// A producer as it names itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Producer {
    /// Its id.
    pub id: i64,
    /// Its epoch: one of a lower epoch is fenced.
    pub epoch: i16,
}

/// What the markers of a transaction say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Its records count.
    Commit,
    /// They do not.
    Abort,
}

/// By which rules a client ends transactions. Source: KIP-890.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// One epoch for many transactions, partitions are added before they are written to.
    V1,
    /// Each end raises the epoch, and what is written to is added by that.
    V2,
}

/// One thing to do for a transactional id, or for all of a coordinator's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnRequest {
    /// InitProducerId: whoever used the id before is fenced.
    Init {
        /// Whose.
        transactional_id: String,
        /// How long its transactions may take, ms.
        timeout_ms: i32,
        /// What the producer was before, if it goes on.
        producer: Option<Producer>,
    },
    /// Enters partitions into the transaction, and begins it if there is none.
    Add {
        /// Whose.
        transactional_id: String,
        /// Who asks.
        producer: Producer,
        /// Which.
        partitions: Vec<Place>,
        /// How it will end.
        protocol: Protocol,
    },
    /// Tells whether partitions are in the transaction.
    Verify {
        /// Whose.
        transactional_id: String,
        /// Who asks.
        producer: Producer,
        /// Which.
        partitions: Vec<Place>,
    },
    /// EndTxn.
    End {
        /// Whose.
        transactional_id: String,
        /// Who asks.
        producer: Producer,
        /// How.
        decision: Decision,
        /// By which rules.
        protocol: Protocol,
    },
    /// DescribeTransactions, one id.
    Describe {
        /// Whose.
        transactional_id: String,
    },
    /// ListTransactions, of this coordinator; filters are applied.
    List {
        /// Kafka's names of states; none for all.
        states: Vec<String>,
        /// None for all.
        producer_ids: Vec<i64>,
        /// Only what is open for longer, ms; negative for all.
        open_ms: i64,
    },
}

/// The answer to a [`TxnRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TxnResponse {
    /// Of `Init` and `End`: how the producer goes on.
    Producer(Result<Producer, ErrorCode>),
    /// Of `Add`.
    Added(Result<(), ErrorCode>),
    /// Of `Verify`: those that are not in the transaction.
    Missing(Result<Vec<Place>, ErrorCode>),
    /// Of `Describe`.
    Described(Result<Box<Described>, ErrorCode>),
    /// Of `List`.
    Listed(Result<Vec<Described>, ErrorCode>),
}

/// A transactional id as it is shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// Its name.
    pub transactional_id: String,
    /// Where it stands.
    pub status: Status,
    /// Its producer.
    pub producer: Producer,
    /// How long its transactions may take, ms.
    pub timeout_ms: i32,
    /// When the transaction began, ms since 1970; -1 if none did.
    pub start_ms: i64,
    /// Topics with their partitions.
    pub topics: Vec<(String, Vec<i32>)>,
}

impl TxnRequest {
    /// Whose transaction is meant; none for a listing.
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

    /// The answer that says only what went wrong.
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
    /// The same kind of answer, had the record behind it failed.
    pub(crate) fn failed(self, error: ErrorCode) -> Self {
        match self {
            Self::Producer(_) => Self::Producer(Err(error)),
            Self::Added(_) => Self::Added(Err(error)),
            Self::Missing(_) | Self::Described(_) | Self::Listed(_) => self,
        }
    }
}
