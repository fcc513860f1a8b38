//! The events that a log reports to its owner.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::IoError;

use crate::Offset;
use crate::compaction::CompactionEvent;
use crate::log::read::request::{ReadOutcome, TimestampOutcome};
use crate::log::recovery::report::RecoveryReport;
use crate::producer_state::ProducerError;
use crate::wal::format::SegmentPosition;

/// An event that a log reports to its owner.
#[derive(Debug)]
pub enum LogEvent {
    /// The log is open and accepts appends and reads.
    Ready(Box<RecoveryReport>),
    /// A batch counts as committed under the topic's contract.
    Appended {
        /// The ticket that was passed with the append.
        ticket: u64,
        /// The offset of the batch's first record.
        base_offset: Offset,
        /// The stamped append time in milliseconds, or -1 with CreateTime.
        log_append_time_ms: i64,
        /// The current log start offset.
        log_start_offset: Offset,
    },
    /// An append failed, and none of its records can be read.
    AppendFailed {
        /// The ticket that was passed with the append.
        ticket: u64,
        /// The reason for the failure.
        error: AppendError,
    },
    /// A pending [`Log::read`] finished.
    ReadReady {
        /// The ticket that was passed with the read.
        ticket: u64,
        /// The result, which is never `Pending`.
        outcome: ReadOutcome,
    },
    /// A pending [`Log::offset_for_timestamp`] finished.
    TimestampReady {
        /// The ticket that was passed with the lookup.
        ticket: u64,
        /// The result, which is never `Pending`.
        outcome: TimestampOutcome,
    },
    /// Batches were written to a segment, and the write-ahead log must make them durable, because
    /// the log will not sync them. This is emitted only if a write-ahead log was offered.
    Wrote {
        /// The segment and file position of the batches.
        target: SegmentPosition,
        /// The data, which consists of complete batches.
        chunks: Vec<Bytes>,
        /// The offset after the last batch.
        end: Offset,
    },
    /// Batches are held in memory for the write-ahead log, which gets them from [`Log::held_at`].
    /// They are not in a segment file yet.
    Held {
        /// The segment and file position of the batches.
        target: SegmentPosition,
        /// The length of the batches in bytes.
        length: usize,
        /// The offset after the last batch.
        end: Offset,
    },
    /// The write-ahead log must never replay what this log has written so far.
    Void,
    /// [`Log::wants_wal`] has become true, because the log keeps getting appends that need a sync.
    WalWanted,
    /// [`Log::stored_start_offset`] may have moved.
    StartStored,
    /// [`Log::committed_offset`] moved.
    CommittedAdvanced,
    /// [`Log::log_start_offset`] moved.
    LogStartAdvanced(DeletedRecords),
    /// The disk is full. Appends are rejected until `SpaceAvailable`.
    DiskFull,
    /// Disk space is available, and appends are accepted again.
    SpaceAvailable,
    /// File descriptors or memory are exhausted. The named action is retried automatically.
    Exhausted {
        /// A description of the action that failed.
        action: &'static str,
        /// The error from the operating system.
        error: IoError,
    },
    /// A compaction made progress or ended.
    Compaction(CompactionEvent),
    /// A segment contains corrupt data. Only the data before it is served.
    Corrupt {
        /// Base offset of the segment.
        segment: Offset,
        /// The file position of the first corrupt byte.
        position: u64,
        /// A description of the corruption.
        reason: &'static str,
    },
    /// A `.txnindex` file has an invalid entry, and is rebuilt from the log.
    TxnIndexCorrupt {
        /// Base offset of the segment.
        segment: Offset,
    },
    /// The log failed permanently, and its log directory can no longer be trusted.
    Fatal {
        /// A description of the error for the operator.
        reason: String,
    },
    /// [`Log::close`] has finished.
    Closed,
    /// The log is deleted, but its directory cannot be removed completely. [`Self::Deleted`]
    /// follows.
    RemovalFailed {
        /// The current path of the directory.
        path: PathBuf,
        /// The error from the operating system.
        error: IoError,
    },
    /// [`Log::delete`] has finished, and the log has no operations in flight.
    Deleted,
}

/// The records that a log has dropped from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeletedRecords {
    /// The previous log start offset.
    pub from: Offset,
    /// The new log start offset. It equals `from` if a removed tier had no records of its own.
    pub to: Offset,
    /// The reason for the deletion.
    pub cause: DeletionCause,
}

/// Why the log start offset has advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionCause {
    /// The records are older than `retention.ms`.
    RetentionTime,
    /// The log is larger than `retention.bytes`.
    RetentionSize,
    /// The owner has requested it, as it does for DeleteRecords.
    Requested,
    /// The leader has deleted the records.
    Leader,
    /// The retention of a tiered log has expired the records.
    TierRetention,
    /// The log's copy in the object store starts later.
    Store,
    /// The records were only in a tier that has been disabled.
    TierRemoved,
    /// The disk has reached `millrace.retention.disk.percent`.
    RetentionDisk,
    /// The files of the records were removed from every replica.
    FilesRemoved,
    /// A snapshot of the metadata log replaces the records.
    Snapshot,
}

/// Why a batch was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendError {
    /// The log is still opening. Kafka: error 5 or 56, both retriable.
    NotReady,
    /// The disk is full or file descriptors are exhausted, which is temporary. Kafka: 56
    /// KAFKA_STORAGE_ERROR.
    NoSpace,
    /// The log has failed permanently. Kafka: 56 KAFKA_STORAGE_ERROR.
    Failed,
    /// The log is closing, closed or deleted. Kafka: 6 NOT_LEADER_OR_FOLLOWER.
    Closed,
    /// The batch is larger than `segment.bytes`. Kafka: 18 RECORD_LIST_TOO_LARGE.
    TooLarge,
    /// The write queue has reached [`crate::log::append::QUEUE_BATCHES_MAX`].
    QueueFull,
    /// The batch conflicts with the producer's state. Kafka: errors 45, 47 and others.
    Producer(ProducerError),
}
