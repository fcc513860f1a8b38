//! The state of a log's sync pass, and of the writes that a write-ahead log covers instead.

use std::ops::{Deref, DerefMut, Range};

use bytes::Bytes;
use millrace_io::{FileRef, Mono};

use crate::Offset;
use crate::in_flight::Pending;

/// A sync pass, which syncs every file with unsynced data, and the directory if it changed.
#[derive(Debug, Default)]
pub(crate) struct SyncPass {
    /// The written end when the pass began, which is durable once the pass ends.
    pub(crate) target: Offset,
    /// The number of syncs in flight. It is 0 if no pass is running.
    pub(crate) outstanding: u32,
    /// When the oldest unsynced byte was written.
    pub(crate) dirty_since: Option<Mono>,
    /// Whether the directory's entries changed since it was last synced.
    pub(crate) is_directory_dirty: bool,
    /// When to retry after a file could not be opened for lack of file descriptors.
    pub(crate) retry_at: Option<Mono>,
    /// When the current pass began.
    pub(crate) began: Mono,
    /// The duration of the last pass in nanoseconds, until the caller takes it.
    duration_ns: Option<u64>,
    /// Whether a pass was requested regardless of the contract, for a roll or a shutdown.
    pub(crate) is_wanted: bool,
    /// Whether the current pass was requested in that way, or syncs the directory.
    pub(crate) syncs_metadata: bool,
    /// The state of the `sync-pending` marker file.
    pub(crate) mark: SyncMarker,
    /// Syncs outside a pass that wait for the marker or for the pass to end, and truncations that
    /// wait for the marker.
    pub(crate) deferred: Vec<(Pending, FileRef)>,
}

/// The state of the marker file for an fsync that is not known to have succeeded.
///
/// A process may be killed before it learns that an fsync failed. Without the marker, the next
/// process would trust the page cache and a later fsync that succeeds but proves nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SyncMarker {
    /// The marker does not exist.
    #[default]
    Absent,
    /// The marker is being created.
    Creating,
    /// The marker exists.
    Present,
    /// There is no space for the marker and the log is closing, so the pass runs without it.
    Skipped,
    /// The marker is being removed.
    Removing,
}

impl SyncPass {
    pub(crate) const fn is_running(&self) -> bool {
        self.outstanding > 0
    }

    /// Returns whether only appended data remains to be synced, and no directory entry, truncation
    /// or other segment.
    pub(crate) const fn needs_only_data_sync(&self) -> bool {
        !(self.is_directory_dirty || self.is_wanted || self.is_running() && self.syncs_metadata)
    }

    pub(crate) const fn take_duration_ns(&mut self) -> Option<u64> {
        self.duration_ns.take()
    }

    /// Records a pass's duration if a completion ended it. `was_running` is the state before that.
    pub(crate) const fn record_end(&mut self, was_running: bool, now: Mono) {
        if was_running && !self.is_running() {
            self.duration_ns = Some(now.since(self.began));
        }
    }
}

/// Tracks which of a log's writes a write-ahead log (WAL) makes durable. See `wal/cover.rs`.
#[derive(Debug, Default)]
pub(crate) struct WalCoverage {
    /// Whether the caller offers a WAL.
    pub(crate) is_offered: bool,
    pub(crate) wal_entries: WalEntries,
    /// The end of the last write passed to the WAL. `confirmed_end` is the last one durable there.
    pub(crate) submitted_end: Offset,
    pub(crate) confirmed_end: Offset,
    /// The end of the last write that the WAL lacks, which only the log's own sync commits.
    pub(crate) uncovered_end: Offset,
    /// The offset up to which the log must sync, although no producer is waiting for it.
    pub(crate) requested_end: Offset,
    /// The offsets that are committed only once synced, regardless of the contract.
    pub(crate) demanded: Range<Offset>,
    /// The offset below which all data is durable, in the WAL or in the log's own files.
    pub(crate) safe: Offset,
    /// Whether the file system guarantees preallocated blocks, so segment writes may be deferred.
    pub(crate) keeps_reservations: bool,
    pub(crate) held: LazyHeld,
}

/// Batches held in memory that the active segment's file does not have yet. See `wal/held.rs`.
#[derive(Debug, Default)]
pub(crate) struct Held {
    pub(crate) state: HeldState,
    /// The held batches, ending with those in flight. Empty while a segment write is in flight.
    pub(crate) bytes: Vec<u8>,
    /// The held batches during a segment write, and the number of bytes being written.
    pub(crate) flushing: Option<(Bytes, usize)>,
    /// The number of held bytes that count as written and are included in the segment's length.
    pub(crate) written_bytes: usize,
    /// The number of held bytes that justifies a segment write.
    pub(crate) bytes_max: u64,
    /// The number of logs that share the write-ahead log.
    pub(crate) logs: u64,
    /// When the first batch was held. `until` is the deadline for writing it to the segment.
    pub(crate) since: Mono,
    pub(crate) until: Mono,
    /// Until when the log counts as frequently written. `read_until` is the same for reads.
    pub(crate) busy_until: Mono,
    pub(crate) read_until: Mono,
}

/// A `Held` that is allocated on first mutation, because most logs have no write-ahead log.
#[derive(Debug, Default)]
pub(crate) struct LazyHeld(Option<Box<Held>>);

impl Deref for LazyHeld {
    type Target = Held;

    fn deref(&self) -> &Held {
        static NOTHING: Held = Held {
            state: HeldState::Confirmed,
            bytes: Vec::new(),
            flushing: None,
            written_bytes: 0,
            bytes_max: 0,
            logs: 0,
            since: Mono(0),
            until: Mono(0),
            busy_until: Mono(0),
            read_until: Mono(0),
        };
        self.0.as_deref().unwrap_or(&NOTHING)
    }
}

impl DerefMut for LazyHeld {
    fn deref_mut(&mut self) -> &mut Held {
        self.0.get_or_insert_default()
    }
}

/// Whether the held batches include any that are in flight to the write-ahead log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HeldState {
    #[default]
    Confirmed,
    /// The write-ahead log has batches that it has not confirmed yet.
    AwaitingWal,
    /// The write-ahead log rejected the in-flight batches.
    Refused,
}

impl Held {
    pub(crate) fn all(&self) -> &[u8] {
        self.flushing.as_ref().map_or(&self.bytes, |(bytes, _)| bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all().is_empty()
    }
}

/// Whether a write-ahead log may contain writes of this log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WalEntries {
    #[default]
    Nothing,
    Writes,
    /// The writes in the write-ahead log are being invalidated.
    Voiding,
}

impl WalCoverage {
    /// Advances the safe offset to the confirmed end, once the log has synced all earlier writes
    /// that the write-ahead log lacks.
    pub(crate) fn advance(&mut self, durable: Offset) {
        if durable >= self.uncovered_end {
            self.safe = self.safe.max(self.confirmed_end);
        }
    }

    /// Resets the offsets because the log is being reopened, which may change them.
    pub(crate) fn forget_offsets(&mut self) {
        assert!(self.held.is_empty(), "a log is reopened from its files");
        let Self { is_offered, wal_entries, keeps_reservations, .. } = *self;
        *self = Self { is_offered, wal_entries, keeps_reservations, ..Self::default() };
    }
}
