//! What a log tells its caller.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::IoError;

use crate::Offset;
use crate::compaction::CompactionEvent;
use crate::producer_state::ProducerError;
use crate::read::request::{ReadOutcome, TimestampOutcome};
use crate::recovery::report::RecoveryReport;
use crate::wal::format::Place;

/// What happened in the log.
#[derive(Debug)]
pub enum LogEvent {
    /// The log is open: appends and reads are taken.
    Ready(RecoveryReport),
    /// A batch counts as committed under the topic's contract.
    Appended {
        /// The append's.
        ticket: u64,
        /// Offset of its first record.
        base_offset: Offset,
        /// The time that was stamped, ms; -1 with CreateTime.
        log_append_time_ms: i64,
        /// Where the log starts.
        log_start_offset: Offset,
    },
    /// A batch did not make it; nothing of it can be read.
    AppendFailed {
        /// The append's.
        ticket: u64,
        /// Why.
        error: AppendError,
    },
    /// What [`Log::read`] left pending.
    ReadReady {
        /// The read's.
        ticket: u64,
        /// Never `Pending`.
        outcome: ReadOutcome,
    },
    /// What [`Log::offset_for_timestamp`] left pending.
    TimestampReady {
        /// The lookup's.
        ticket: u64,
        /// Never `Pending`.
        outcome: TimestampOutcome,
    },
    /// For a write-ahead log, if one was offered: this is written, and the log does not sync it.
    Wrote {
        /// Where.
        place: Place,
        /// Whole batches, in pieces.
        chunks: Vec<Bytes>,
        /// The offset behind them.
        end: Offset,
    },
    /// For a write-ahead log: batches that no file has, and [`Log::held_at`] gives.
    Held {
        /// Where they belong.
        place: Place,
        /// Their length, bytes.
        length: usize,
        /// The offset behind them.
        end: Offset,
    },
    /// For a write-ahead log: no start may repeat what the log has written so far.
    Void,
    /// [`Log::committed_offset`] moved.
    CommittedAdvanced,
    /// [`Log::log_start_offset`] moved.
    LogStartAdvanced,
    /// The disk was full; appends are refused until `SpaceBack`.
    SpaceGone,
    /// Appends are taken again.
    SpaceBack,
    /// Descriptors or memory are short: what is named waits, and is tried again by itself.
    Exhausted {
        /// What could not be done.
        what: &'static str,
        /// What the system said.
        error: IoError,
    },
    /// Something of a compaction.
    Compaction(CompactionEvent),
    /// Bytes below the end are no batches. They are not served; what lies before them is.
    Corrupt {
        /// Base offset of the segment.
        segment: Offset,
        /// First bad byte of its file.
        position: u64,
        /// What is wrong.
        reason: &'static str,
    },
    /// The log takes nothing any more; its data folder is not to be trusted.
    Fatal {
        /// For the operator.
        reason: String,
    },
    /// [`Log::close`] is done.
    Closed,
    /// The log is deleted, and its folder, or a part of it, cannot be removed. [`Self::Deleted`]
    /// follows.
    Remains {
        /// Where it lies now.
        path: PathBuf,
        /// What the system said.
        error: IoError,
    },
    /// [`Log::delete`] is done, and nothing of the log is under way any more.
    Deleted,
}

/// Why a batch was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendError {
    /// Still opening. Kafka: 5 or 56, retriable.
    NotReady,
    /// The disk is full, or descriptors are short; passes. Kafka: 56 KAFKA_STORAGE_ERROR.
    NoSpace,
    /// The log failed for good. Kafka: 56 KAFKA_STORAGE_ERROR.
    Failed,
    /// Closing, closed or deleted. Kafka: 6 NOT_LEADER_OR_FOLLOWER.
    Closed,
    /// Larger than `segment.bytes`. Kafka: 18 RECORD_LIST_TOO_LARGE.
    TooLarge,
    /// Too much waits to be written ([`crate::append::QUEUE_BATCHES_MAX`]).
    QueueFull,
    /// The producer may not append this. Kafka: 45, 47, …
    Producer(ProducerError),
}
