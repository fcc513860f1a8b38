//! Tiered storage: logs continue in an object store, from which a cluster can also be restored.
//!
//! Six rules keep the data safe, whichever request is lost, repeated or delayed:
//!
//! 1. A partition's *manifest* is its only object that changes, and only by compare-and-swap
//!    ([`manifest`]).
//! 2. Only synced, committed and stable batches are uploaded, and every checksum is verified first
//!    (`upload`).
//! 3. A replica deletes a local segment only after it has seen a manifest of the current leader
//!    that has the same records (`partition`).
//! 4. An object is deleted only if no manifest can ever name it again ([`manifest`]), or if the
//!    metadata records the deletion of its topic or tier (`cleanup`).
//! 5. A cluster writes only if its history includes the store's newest backup (`access`).
//! 6. A manifest skips offsets only if compaction or the operator has removed them ([`repair`]).
//!
//! Work of several steps is an `async fn` that [`task`] turns into plain operations, so the crate
//! performs no I/O. [`Tier`] runs it for a shard, and the commands run [`restore`] and [`inspect`].
#![forbid(unsafe_code)]

mod access;
pub mod backup;
mod cache;
mod cleanup;
pub mod cluster;
mod control;
pub mod defaults;
mod error;
pub mod format;
pub mod inspect;
pub mod manifest;
mod partition;
mod probe;
mod producers;
mod progress;
pub mod read;
pub mod repair;
pub mod restore;
mod service;
mod settings;
mod store;
pub mod task;
mod upload;

pub use control::ClusterView;
pub use error::{Error, ErrorKind, Result};
pub use partition::{Assignment, Lookup, Role};
pub use service::{Gauges, Tier, TieredSize};
pub use settings::{CHUNK_BYTES, PAGE_ENTRIES, PART_BYTES, Quota, Settings};

use millrace_engine::{Offset, TierEnd, TimestampedOffset};
use millrace_wire::PartitionId;

const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// Something that the owner of a [`Tier`] must act on.
#[derive(Debug)]
pub enum Event {
    /// A read of the partition that had to wait may now have another result.
    Readable(PartitionId),
    /// The lookup with this ticket has ended.
    LookedUp(PartitionId, u64, LookupResult),
    /// The store has records that the replica lacks, so its log must change.
    Change(PartitionId, LogChange),
    /// The store has other records than the leader, and groups may have read them.
    Diverged {
        /// The partition.
        key: PartitionId,
        /// The first offset that may differ.
        from: Offset,
        /// The time of the last upload in Unix milliseconds.
        uploaded_ms: i64,
    },
    /// The controller must set or remove this cluster-wide setting.
    Configure(String, Option<String>),
    /// The operator must learn of this problem of a partition, or of the whole store.
    Problem(Option<PartitionId>, String),
}

/// A step that brings a log up to the store. All but `Append` reopen the log.
#[derive(Debug)]
pub enum LogChange {
    /// An empty log at the end of the tier replaces the log.
    Rebase(TierEnd),
    /// An empty log at this offset replaces the log.
    RestartAt(Offset),
    /// The records from this offset on are removed, if there are any.
    TruncateTo(Offset),
    /// These batches are appended unchanged.
    Append(bytes::Bytes),
}

/// The result of a [`Lookup`].
#[derive(Clone, Copy, Debug)]
pub enum LookupResult {
    /// The tier has this record.
    Record(TimestampedOffset),
    /// The last offset in the tier, or the first one after it.
    Boundary(Offset),
    /// There is no such offset.
    Nothing,
    /// The local log has the result, and must be searched in the same turn.
    Local(Lookup),
    /// The tier cannot be read now.
    Unavailable,
}

/// Returns whether a topic that is not tiered has a backup in the store.
pub fn is_backed_up(topic: &str, is_compacted: bool) -> bool {
    match topic {
        // A restore ends all open transactions, so it must not bring their coordinator's state back.
        "__transaction_state" => false,
        "__share_group_state" => true,
        _ => is_compacted,
    }
}

/// Returns whether a topic holds the positions of groups.
pub fn has_group_state(topic: &str) -> bool {
    topic == OFFSETS_TOPIC || topic == millrace_share::SHARE_STATE_TOPIC
}
