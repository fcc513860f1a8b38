//! The request and result types of log reads.

use millrace_io::{FileRef, IoError};

use crate::Offset;
use crate::ids::LeaderEpoch;
use crate::log::txn_index::AbortedTxn;

/// The parameters of a read.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    /// The read starts with the batch that contains this offset.
    pub offset: Offset,
    /// The exclusive upper bound: the high watermark or last stable offset, at a batch boundary.
    pub limit: Offset,
    /// The maximum size of the result in bytes.
    pub bytes_max: u32,
    /// Whether to return the whole first batch even if it exceeds `bytes_max`.
    pub at_least_one_batch: bool,
    /// Whether the reader uses `read_committed` and needs the list of aborted transactions.
    pub skips_aborted: bool,
    /// Identifies the read in [`LogEvent::ReadReady`].
    pub ticket: u64,
}

/// The file range that holds the result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadPlan {
    /// The segment file. The handle keeps it readable even if retention deletes the segment.
    pub file: FileRef,
    /// The byte position at which the range starts.
    pub position: u64,
    /// The length of the range in bytes. The last batch may be incomplete.
    pub length: u32,
    /// The first batch's base offset. It exceeds the requested offset only after compaction.
    pub base_offset: Offset,
    /// The number of bytes available from `position`, ignoring the limits of a single read. It is
    /// at least the requested size if that much exists, and `u64::MAX` if the next segment has
    /// more.
    pub readable: u64,
    /// Aborted transactions that overlap the range, if the reader skips them.
    pub aborted: Vec<AbortedTxn>,
}

/// The outcome of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadOutcome {
    /// The data is ready to be served from this range.
    Ready(ReadPlan),
    /// There is no data below the limit, or the size limit allows none.
    Empty,
    /// The operation needs I/O, and an event with the ticket follows.
    Pending,
    /// The offset is outside the log. Kafka: 1 OFFSET_OUT_OF_RANGE.
    OutOfRange,
    /// The bytes cannot be served. Kafka: 56 KAFKA_STORAGE_ERROR.
    Failed(ReadError),
}

/// The reason that a read failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The log is not open.
    NotReady,
    /// The log failed or is closing.
    Closed,
    /// A file could not be opened or read.
    Io(IoError),
    /// The data is corrupt. See [`LogEvent::Corrupt`].
    Corrupt,
    /// The number of pending reads has reached [`JOBS_MAX`].
    Busy,
}

/// The record that a timestamp lookup found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimestampedOffset {
    /// The record's offset.
    pub offset: Offset,
    /// The record's timestamp in milliseconds.
    pub timestamp: i64,
    /// Epoch of the leader that appended it.
    pub leader_epoch: LeaderEpoch,
}

/// The outcome of a timestamp lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampOutcome {
    /// A record was found. The caller must check whether it is below the high watermark.
    Found(TimestampedOffset),
    /// No record has a timestamp at or above the target.
    None,
    /// The operation needs I/O, and an event with the ticket follows.
    Pending,
    /// The lookup failed.
    Failed(ReadError),
}
