//! Requests to the shard that owns a partition, and their responses.
//!
//! An [`OwnerRequest`] goes to the owner with a ticket, and the [`OwnerResponse`] returns to the
//! ticket's shard. Records are not copied: a batch is a slice of a received frame, and a read
//! result is a file range. The messages of one turn are sent as one batch.

use millrace_engine::merge::SmallBatch;
use millrace_engine::{EpochEnd, ReadPlan, ValidatedBatch};
use millrace_groups::{GroupRequest, GroupResponse};
use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::ProducerState;
use millrace_replication::BrokerId;
use millrace_replication::isr::FollowerFetch;
use millrace_share::{StateRequest, StateResult};
use millrace_transactions::{Decision, Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::PartitionId;

use crate::context::recent_append::RecentAppend;
use crate::context::shares::{ShareRequest, ShareResponse};

/// The offset that a look-up asks for. Source: KIP-79, KIP-405, KIP-734, KIP-1005.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OffsetSpec {
    /// The first record with at least this timestamp, which is not negative.
    Timestamp(i64),
    /// The log end offset, which a follower gets when it asks for the latest offset.
    LogEnd,
    /// The offset after the last record that the client may read.
    Latest,
    /// The log start offset.
    Earliest,
    /// The record with the largest timestamp.
    MaxTimestamp,
    /// The first offset on the local disk.
    EarliestLocal,
    /// The last offset in the tier.
    LastTiered,
    /// The first offset that is not in the tier yet.
    PendingUpload,
}

impl OffsetSpec {
    /// Decodes the timestamp field of ListOffsets. Returns `None` if `version` does not define it.
    pub(crate) const fn from_wire(timestamp: i64, version: i16) -> Option<Self> {
        match timestamp {
            0.. => Some(Self::Timestamp(timestamp)),
            -1 => Some(Self::Latest),
            -2 => Some(Self::Earliest),
            -3 if version >= 7 => Some(Self::MaxTimestamp),
            -4 if version >= 8 => Some(Self::EarliestLocal),
            -5 if version >= 9 => Some(Self::LastTiered),
            -6 if version >= 11 => Some(Self::PendingUpload),
            _ => None,
        }
    }

    /// Returns the timestamp field of ListOffsets.
    pub(crate) const fn to_wire(self) -> i64 {
        match self {
            Self::Timestamp(timestamp) => timestamp,
            Self::LogEnd | Self::Latest => -1,
            Self::Earliest => -2,
            Self::MaxTimestamp => -3,
            Self::EarliestLocal => -4,
            Self::LastTiered => -5,
            Self::PendingUpload => -6,
        }
    }
}

/// A request for one partition.
#[derive(Debug)]
pub(crate) enum OwnerRequest {
    Append {
        /// The batch, as validated by the connection's shard.
        batch: ValidatedBatch,
        /// When the append is acknowledged.
        acks: Acks,
        /// The producer's connection, whose batches in merge windows precede this one.
        client: Option<Key>,
    },
    /// Appends a small batch together with others.
    Merge(Box<MergeRequest>),
    /// Appends a transactional batch. If it would begin a transaction in the partition and has not
    /// been verified with the coordinator, the response is [`OwnerResponse::Unverified`].
    AppendInTransaction {
        batch: ValidatedBatch,
        /// The coordinator's confirmation, once it has been obtained.
        verified: Option<Verified>,
    },
    /// Appends a transaction marker.
    EndTransaction(EndTransaction),
    /// Locates the records for a fetch.
    Read(PartitionRead),
    /// Looks up an offset by timestamp or by one of the special ListOffsets values.
    Offset {
        /// The offset to look up.
        spec: OffsetSpec,
        /// True if the result must stay below the last stable offset.
        read_committed: bool,
        /// The leader epoch known to the client, or -1.
        current_leader_epoch: i32,
        /// True if any replica may respond, even with an offset that is out of date.
        is_debugging: bool,
    },
    /// Looks up the end offset of a leader epoch.
    EpochEnd {
        /// The leader epoch known to the client, or -1.
        current_leader_epoch: i32,
        leader_epoch: i32,
    },
    /// Advances the log start offset to `offset`, or to the high watermark if that is -1.
    DeleteRecords {
        offset: i64,
        /// How long to wait for the other replicas to follow, in ms.
        wait_ms: u64,
    },
    /// Lists the producers that have state in the partition.
    Producers,
    /// Returns the log's size and directory.
    Size,
    /// Moves the log to the log directory with this index. The response is that of [`Self::Size`].
    Move(usize),
    /// Runs a request on the partition's group coordinator.
    Group(Box<GroupRequest>),
    /// Runs a transactional offset commit, with verification as in [`Self::AppendInTransaction`].
    GroupInTransaction {
        request: Box<GroupRequest>,
        producer: Producer,
        /// The coordinator's confirmation, once it has been obtained.
        verified: Option<Verified>,
    },
    /// Runs a request on the partition's transaction coordinator.
    Transaction(Box<TxnRequest>),
    /// Runs a request on one of the partition's share partitions.
    Share(Box<ShareRequest>),
    /// Runs a request on the partition's share coordinator.
    ShareState(Box<StateRequest>),
}

/// A batch to merge, with what its connection's shard knows about the sender.
#[derive(Debug)]
pub(crate) struct MergeRequest {
    pub batch: SmallBatch,
    pub acks: Acks,
    pub client: Key,
    /// The longest time for which the batch may wait.
    pub window_ms: u64,
    /// Whether the connection is known to send without waiting for each response.
    pub is_pipelined: bool,
    /// False if a window would slow the connection down.
    pub may_wait: bool,
}

/// The transaction coordinator's confirmation that a partition is part of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verified {
    /// The producer's last write position, from [`OwnerResponse::Unverified`]. If it has changed,
    /// the transaction may have ended since the verification.
    pub guard: i64,
    /// In protocol V2 each transaction starts at sequence 0, so an unknown producer must as well.
    pub protocol: Protocol,
}

/// A transaction marker for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EndTransaction {
    pub producer: Producer,
    /// Whether the transaction commits or aborts.
    pub decision: Decision,
    /// The protocol version, which determines how the producer epoch is validated.
    pub protocol: Protocol,
    /// The leader epoch of the coordinator's partition. It fences older coordinators.
    pub coordinator_epoch: i32,
}

/// The parameters of a partition read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionRead {
    pub offset: i64,
    /// The byte limit. At least one whole batch is always returned.
    pub bytes_max: u32,
    /// True if the result must stay below the last stable offset.
    pub read_committed: bool,
    /// The leader epoch known to the client, or -1.
    pub current_leader_epoch: i32,
    /// The epoch of the last record that the client fetched, or -1.
    pub last_fetched_epoch: i32,
    /// Whether to register a waiter for new records.
    pub watch: Watch,
    /// The follower's fetch state, if a follower is reading. It may read past the high watermark.
    pub follower: Option<FollowerFetch>,
    /// True if the read follows a wake-up, and therefore does not show that a follower is alive.
    pub is_repeated: bool,
    /// A broker in the consumer's rack, if the consumer may be redirected to a replica there.
    pub nearby_broker: BrokerId,
    /// False if a read of a compressed segment is to be deferred.
    pub may_decode: bool,
}

impl PartitionRead {
    /// Returns a read by the broker itself, which checks no epoch and registers no waiter.
    pub(crate) const fn at(offset: i64, bytes_max: u32, read_committed: bool) -> Self {
        Self {
            offset,
            bytes_max,
            read_committed,
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            watch: Watch::No,
            follower: None,
            is_repeated: false,
            nearby_broker: BrokerId::NONE,
            may_decode: true,
        }
    }
}

/// When a read registers a waiter for new records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Watch {
    No,
    /// A waiter is registered only if there was nothing to read.
    IfEmpty,
    /// A waiter is always registered, because the fetch may need more than is available.
    Always,
}

/// The result of an [`OwnerRequest`].
#[derive(Debug)]
pub(crate) enum OwnerResponse {
    Appended(Result<Appended, AppendFailure>),
    Read(Result<ReadDone, ErrorCode>),
    Offset(Result<ListedOffset, ErrorCode>),
    /// Holds the epoch that was found and its end offset, if there is one.
    EpochEnd(Result<Option<EpochEnd>, ErrorCode>),
    /// Holds the new log start offset.
    DeletedRecords(Result<i64, ErrorCode>),
    Producers(Result<Vec<ProducerState>, ErrorCode>),
    Size(Result<LogSize, ErrorCode>),
    Group(Box<GroupResponse>),
    /// The transaction coordinator must verify the partition first; see [`Verified::guard`].
    Unverified(i64),
    Transaction(Box<TxnResponse>),
    Share(Box<ShareResponse>),
    ShareState(Box<StateResult>),
}

/// The result of a successful append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Appended {
    /// The offset of the batch's first record.
    pub base_offset: i64,
    /// The log append time if the topic uses `LogAppendTime`, and otherwise -1.
    pub log_append_time_ms: i64,
    pub log_start_offset: i64,
}

/// The result of a failed append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppendFailure {
    pub error: ErrorCode,
    /// The error message for the client, if any.
    pub message: Option<String>,
    /// The index and error message of each invalid record (Produce version 8 and later).
    pub records: Vec<(i32, Option<String>)>,
    /// The log start offset, or -1.
    pub log_start_offset: i64,
}

impl From<ErrorCode> for AppendFailure {
    fn from(error: ErrorCode) -> Self {
        Self { error, message: None, records: Vec::new(), log_start_offset: -1 }
    }
}

/// The result of a successful read.
#[derive(Debug, Default)]
pub(crate) struct ReadDone {
    /// The file range to send, if there are records.
    pub plan: Option<ReadPlan>,
    /// A copy that contains the whole range, if it was just appended.
    pub recent: Option<RecentAppend>,
    pub high_watermark: i64,
    pub last_stable_offset: i64,
    pub log_start_offset: i64,
    /// The waiter that was registered, if any.
    pub waiter: Option<WaiterRef>,
    /// What the client must do before it continues reading.
    pub redirect: Option<ReadRedirect>,
    /// True if the reader has all records that it may read.
    pub is_at_end: bool,
    /// True if there are records, which are compressed and were not read.
    pub is_deferred: bool,
    /// True if the records are compacted, but no deletion from the read offset on has expired.
    pub has_all_deletions: bool,
    /// A small number that no other replica on this node has now.
    pub replica_number: u32,
}

impl ReadDone {
    /// The high watermark and the log start offset, whose changes a fetch session reports.
    pub(crate) const fn offsets(&self) -> (i64, i64) {
        (self.high_watermark, self.log_start_offset)
    }

    /// The offset at which a consumer has all records that it may read.
    pub(crate) const fn end_offset(&self, read_committed: bool) -> i64 {
        if read_committed { self.last_stable_offset } else { self.high_watermark }
    }

    /// Returns a result that has only the offsets of this one.
    pub(crate) fn without_records(&self) -> Self {
        Self {
            high_watermark: self.high_watermark,
            last_stable_offset: self.last_stable_offset,
            log_start_offset: self.log_start_offset,
            ..Self::default()
        }
    }
}

/// A message of the fetch path.
#[derive(Debug)]
pub(crate) enum FetchMessage {
    /// A partition has changed, which has consumed this waiter.
    Wake(Ticket, WaiterRef),
    /// Like `Wake`, with the result of the waiter's standing read.
    Pushed(Box<PushedRead>),
    /// The owner is to run this read when it wakes the waiter.
    SetStandingRead(Box<(WaiterRef, PartitionRead)>),
    /// The owner has woken a waiter with a standing read, and sends this to itself.
    RunStandingRead(Box<WokenRead>),
    /// A fetch no longer waits for a partition.
    Unwatch(WaiterRef),
    /// The receiver sends [`Self::Resume`] to this shard, after the wake-ups that it has sent.
    Barrier(ShardId, Key),
    /// The fetch with this key continues.
    Resume(Key),
    /// This follower has just sent a fetch.
    FollowerFetched(BrokerId),
}

/// A read that the owner runs when it wakes a waiter, on behalf of a consumer at the end of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StandingRead {
    pub read: PartitionRead,
    /// How often it runs again after the next time, without a message from the consumer's shard.
    pub repeats: u8,
}

/// A standing read whose waiter has been consumed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WokenRead {
    pub id: PartitionId,
    pub ticket: Ticket,
    pub waiter: WaiterRef,
    pub standing: StandingRead,
}

/// The result of a standing read. It names the waiter that replaces the consumed one.
#[derive(Debug)]
pub(crate) struct PushedRead {
    pub woken: WokenRead,
    pub done: ReadDone,
}

/// An instruction that a client receives instead of records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadRedirect {
    /// The client's log diverges from the leader's. Holds the epoch and its end offset.
    Diverging(i32, i64),
    /// The client should fetch from this nearby replica.
    ReadAt(BrokerId),
}

/// Identifies a waiter by the shard that holds it and its key on that shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WaiterRef {
    pub shard: ShardId,
    pub key: Key,
}

/// The result of an offset lookup. All fields are -1 if no record matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ListedOffset {
    pub offset: i64,
    /// The record's timestamp, or -1 for the special lookups.
    pub timestamp: i64,
    /// The record's leader epoch, or -1.
    pub leader_epoch: i32,
}

/// The size and location of a partition's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogSize {
    /// The total size of all segments.
    pub bytes: u64,
    /// The index of the log directory.
    pub log_dir: usize,
    pub future: Option<Box<FutureLog>>,
}

/// The copy of a log that is being moved to another log directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FutureLog {
    pub log_dir: usize,
    pub bytes: u64,
    /// The number of offsets that it lacks.
    pub lag: u64,
}

/// Whether the leader alone or the whole ISR must have a batch before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acks {
    Leader,
    /// Like `Leader`, on a node without its lease. The response waits for the ISR or for the lease.
    Unleased,
    All,
    /// Like `All`, for a merged batch. `min.insync.replicas` was checked as each part arrived, and
    /// must not reject the parts that need only the leader.
    AllAdmitted,
}

impl OwnerRequest {
    /// Whether a coordinator takes part in serving the request, and not only the partition's log.
    pub(crate) const fn is_for_coordinator(&self) -> bool {
        matches!(
            self,
            Self::Group(_)
                | Self::GroupInTransaction { .. }
                | Self::Transaction(_)
                | Self::Share(_)
                | Self::ShareState(_)
                | Self::EndTransaction(_)
        )
    }
}
