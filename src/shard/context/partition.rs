//! Requests to the shard that owns a partition, and their responses.
//!
//! A partition's work goes to its owner as an [`OwnerRequest`] with a [`Ticket`]; the [`OwnerResponse`] comes back
//! to the ticket's shard. Only references cross: a batch is a slice of a received frame, a read is
//! a file, a position and a length. Letters of one turn travel together.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_engine::{ReadPlan, ValidatedBatch};
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_replication::isr::Fetched;
use millrace_transactions::{Decision, Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::Uuid;

/// A partition, by what never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PartitionId {
    /// Its topic.
    pub topic: Uuid,
    /// Its index in the topic, 0-based.
    pub index: i32,
}

/// Work for one partition.
#[derive(Debug)]
pub(crate) enum OwnerRequest {
    /// Append a batch.
    Append {
        /// What the connection's shard found out about it; holds the bytes.
        batch: ValidatedBatch,
        /// When it counts as appended.
        acks: Acks,
    },
    /// Append a batch of a client's transaction. One that would begin the transaction in the partition is
    /// answered with [`OwnerResponse::Unverified`] unless its coordinator was asked.
    AppendInTransaction {
        /// As for [`Self::Append`].
        batch: ValidatedBatch,
        /// What the coordinator was asked for.
        verified: Option<Verified>,
    },
    /// Append what ends a transaction in the partition.
    EndTransaction(EndTransaction),
    /// Find records to send.
    Read(PartitionRead),
    /// Find an offset: by timestamp, or one of the wire's special values.
    Offset {
        /// The timestamp, or -1 and below.
        timestamp: i64,
        /// Whether to stay below the last stable offset.
        read_committed: bool,
        /// The leader epoch the client believes in, or -1.
        current_leader_epoch: i32,
    },
    /// Find where a leader epoch ends.
    EpochEnd {
        /// The leader epoch the client believes in, or -1.
        current_leader_epoch: i32,
        /// The epoch asked about.
        leader_epoch: i32,
    },
    /// Move the log start offset up; -1 means to the high watermark.
    DeleteRecords {
        /// The new log start offset.
        offset: i64,
        /// How long other replicas may take to follow, ms.
        wait_ms: u64,
    },
    /// List the producers with state.
    Producers,
    /// Tell the log's size.
    Size,
    /// Do something for a group that the partition coordinates.
    Group(Box<GroupRequest>),
    /// The same in a transaction, as [`Self::AppendInTransaction`].
    GroupInTransaction {
        /// A commit of a producer.
        request: Box<GroupRequest>,
        /// The producer.
        producer: Producer,
        /// What the coordinator was asked for.
        verified: Option<Verified>,
    },
    /// Do something for a transactional id that the partition coordinates.
    Transaction(Box<TxnRequest>),
}

/// That a partition is in a transaction, as the transaction's coordinator said.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verified {
    /// From [`OwnerResponse::Unverified`]: where the producer wrote last. If that has moved, the transaction may
    /// have ended since.
    pub guard: i64,
    /// Sequences begin at 0 with each transaction, so that of an unknown producer does, too.
    pub protocol: Protocol,
}

/// The end of a transaction in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndTransaction {
    /// Whose.
    pub producer: Producer,
    /// Whether it counts.
    pub decision: Decision,
    /// By which rules the producer's epoch is judged.
    pub protocol: Protocol,
    /// The leader epoch of the coordinator's partition: fences older ones.
    pub coordinator_epoch: i32,
}

/// What a read asks for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionRead {
    /// Where to start.
    pub offset: i64,
    /// Bound on the bytes, though one whole batch always comes.
    pub bytes_max: u32,
    /// Whether to stay below the last stable offset.
    pub read_committed: bool,
    /// The leader epoch the client believes in, or -1.
    pub current_leader_epoch: i32,
    /// Epoch of the last record the client has, or -1.
    pub last_fetched_epoch: i32,
    /// Whether to be told when there is more.
    pub watch: Watch,
    /// Which replica of the partition reads, if one does: it gets what consumers do not see yet.
    pub fetched: Option<Fetched>,
    /// A broker in the rack of a consumer that may be sent to a replica there; mostly none.
    pub near: BrokerId,
}

/// When a read wants to be told of new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Watch {
    /// Never.
    No,
    /// If there was nothing to read.
    IfEmpty,
    /// In any case: it waits for more than there is.
    Always,
}

/// What came of an [`OwnerRequest`].
#[derive(Debug)]
pub(crate) enum OwnerResponse {
    /// Of an append.
    Appended(Result<Appended, AppendFailure>),
    /// Of a read.
    Read(Result<ReadDone, ErrorCode>),
    /// Of a search for an offset.
    Offset(Result<FoundOffset, ErrorCode>),
    /// Of a search for an epoch's end: the epoch found and its end, or -1 and -1.
    EpochEnd(Result<(i32, i64), ErrorCode>),
    /// Of deleting records: the log start offset.
    DeletedRecords(Result<i64, ErrorCode>),
    /// Of listing producers.
    Producers(Result<Vec<ProducerInfo>, ErrorCode>),
    /// Of asking for the size.
    Size(Result<LogSize, ErrorCode>),
    /// Of something done for a group.
    Group(Box<GroupResponse>),
    /// The coordinator of the batch's transaction is to be asked first; see [`Verified::guard`].
    Unverified(i64),
    /// Of something done for a transactional id.
    Transaction(Box<TxnResponse>),
}

/// Where a batch went.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Appended {
    /// Offset of its first record.
    pub base_offset: i64,
    /// The leader's timestamp if the topic uses it, else -1.
    pub log_append_time_ms: i64,
    /// The log start offset.
    pub log_start_offset: i64,
}

/// Why a batch went nowhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppendFailure {
    /// The code for the client.
    pub error: ErrorCode,
    /// Words for the client, if there are any.
    pub message: Option<String>,
    /// Records at fault, by index, with words of their own (Produce 8).
    pub records: Vec<(i32, Option<String>)>,
    /// The log start offset, or -1.
    pub log_start_offset: i64,
}

/// What a read found.
#[derive(Debug)]
pub(crate) struct ReadDone {
    /// The bytes, if there are any.
    pub plan: Option<ReadPlan>,
    /// The offset below which consumers read.
    pub high_watermark: i64,
    /// The offset below which no transaction is open.
    pub last_stable_offset: i64,
    /// The first offset that is there.
    pub log_start_offset: i64,
    /// The waiter that was set up, if one was asked for.
    pub waiter: Option<WaiterRef>,
    /// What the client is to do before it reads on.
    pub first: Option<First>,
}

/// What a client is told in the place of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum First {
    /// Its log and ours part: where the epoch ends in which they do.
    Diverging(i32, i64),
    /// A replica nearby has them.
    ReadAt(BrokerId),
}

/// A waiter, and the shard that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WaiterRef {
    /// Whose.
    pub shard: ShardId,
    /// Its key there.
    pub key: Key,
}

/// A found offset; all -1 if no record matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FoundOffset {
    /// The offset.
    pub offset: i64,
    /// Its record's timestamp, or -1 for the special searches.
    pub timestamp: i64,
    /// Its leader epoch, or -1.
    pub leader_epoch: i32,
}

/// One idempotent producer of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProducerInfo {
    /// Its id.
    pub producer_id: i64,
    /// Its epoch.
    pub producer_epoch: i32,
    /// Its last sequence.
    pub last_sequence: i32,
    /// When it wrote last, ms since 1970.
    pub last_timestamp: i64,
    /// Epoch of the transaction coordinator, or -1.
    pub coordinator_epoch: i32,
    /// Where its open transaction starts, or -1.
    pub current_txn_start_offset: i64,
}

/// How much a partition holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogSize {
    /// Bytes in all segments.
    pub bytes: u64,
    /// The log dir, as configured.
    pub log_dir: String,
}

/// Whose having a batch is enough for its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acks {
    /// The leader's.
    Leader,
    /// That of all in the ISR.
    All,
}

/// The shard that owns a partition. The same on every shard; partitions of a topic go round.
pub(crate) fn owner_of(partition: PartitionId, shards: u16) -> ShardId {
    // Topic ids are random: any of their bits spread topics evenly.
    let start = partition.topic.0 & 0xffff_ffff;
    let index = u128::from(partition.index.unsigned_abs());
    let shard = (start + index) % u128::from(shards.max(1));
    ShardId(u16::try_from(shard).unwrap_or(0))
}

impl OwnerRequest {
    /// Whether a coordinator takes part in serving the request, and not only the partition's log.
    pub(crate) const fn is_for_coordinator(&self) -> bool {
        matches!(
            self,
            Self::Group(_)
                | Self::GroupInTransaction { .. }
                | Self::Transaction(_)
                | Self::EndTransaction(_)
        )
    }
}
