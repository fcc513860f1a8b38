//! The storage engine: one partition's log as a state machine that performs no I/O itself.

#![forbid(unsafe_code)]

pub mod batch;
pub mod builder;
pub mod catch_up;
pub mod checkpoint;
pub mod checkpoint_file;
pub mod cold;
pub mod compaction;
pub mod compression;
pub mod config;
pub mod control;
pub mod copy;
pub mod crc;
mod disk_budget;
mod event;
mod ids;
mod in_flight;
pub mod index;
pub mod inventory;
pub mod leader_epoch;
pub mod legacy;
mod log;
pub mod merge;
pub mod open_batch;
pub mod partition_metadata;
pub mod producer_snapshot;
pub mod producer_state;
pub mod record;
pub mod scrub;
pub mod segment;
pub mod validate;
pub mod wal;

pub use batch::walk::{BatchEnd, BatchIter, BatchView};
pub use batch::{BatchError, BatchFlags, BatchHeader, StampedHeader, TimestampType, Timestamps};
pub use builder::{BatchBuilder, BatchSpec, NO_TIMESTAMP, ProducerStamp};
pub use checkpoint::{PartitionCheckpoint, ShardCheckpoint};
pub use checkpoint_file::{OffsetEntry, TextError};
pub use compaction::{Cleanable, CompactionEvent, CompactionLimits, CompactionReport, MapRules};
pub use compression::Codec;
pub use compression::CompressionError;
pub use config::{Durability, LogConfig, LogSpec, TierConfig};
pub use control::{ControlType, end_txn_batch, end_txn_of};
pub use disk_budget::{
    DiskBudget, DiskUsage, LogTotals, RebuildPermit, RebuildRefusal, Shortfall, SpaceLevel,
    SpaceReservation, SpaceUse,
};
pub use event::{AppendError, DeletedRecords, DeletionCause, LogEvent};
pub use ids::{LeaderEpoch, Offset, ProducerId};
pub use leader_epoch::{EpochChange, EpochEnd, EpochEntry, LeaderEpochs};
pub use log::append::queue::{AppendOutcome, Commit};
pub use log::extents::SegmentAge;
pub use log::idle::{OpenPurpose, Shedding};
pub use log::read::request::{
    ReadError, ReadOutcome, ReadPlan, ReadRequest, TimestampOutcome, TimestampedOffset,
};
pub use log::read::timestamp::find_timestamp;
pub use log::recovery::report::{DirectoryChange, RecoveryReport, TailTruncated};
pub use log::recovery::scan::TruncationReason;
pub use log::recovery::state::{Opening, OtherReplicas, TierEnd};
pub use log::retention::LogStartError;
pub use log::retention::disk::{Eviction, SegmentUsage};
pub use log::tiered::{Backlog, UploadSource};
pub use log::txn_index::AbortedTxn;
pub use log::{Log, recovery, relocation, txn_index};
pub use open_batch::{LogRecord, OpenBatch, OpenError};
pub use partition_metadata::MetaProperties;
pub use producer_snapshot::SnapshotError;
pub use producer_state::{
    Admission, BatchMetadata, CompletedTxn, EndTxn, ProducerEntry, ProducerError, ProducerState,
    TxnOutcome,
};
pub use record::{Header, Headers, Record, RecordError, RecordIter};
pub use segment::age::SegmentTimes;
pub use validate::{
    CompressionPolicy, Keys, Origin, ProduceError, ProducerRules, Rejection, RejectionReason,
    Strictness, TimestampPlan, ValidatedBatch, ValidationRules, validate,
};
