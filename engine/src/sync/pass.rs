//! A round of syncs, as far as it is, and what a write-ahead log spares it.

use std::ops::{Deref, DerefMut, Range};

use bytes::Bytes;
use millrace_io::{FileRef, Mono};

use crate::Offset;
use crate::wires::Pending;

/// A round of syncs: of every file that holds unsynced bytes, and of the folder if it changed.
#[derive(Debug, Default)]
pub(crate) struct SyncPass {
    /// The written end when the round began; durable once it has ended.
    pub(crate) target: Offset,
    /// Syncs under way; 0: no round.
    pub(crate) outstanding: u32,
    /// When the oldest unsynced byte was written.
    pub(crate) dirty_since: Option<Mono>,
    /// Entries of the folder changed since it was synced.
    pub(crate) is_directory_dirty: bool,
    /// A file for the round could not be opened for want of descriptors: not before this.
    pub(crate) retry_at: Option<Mono>,
    /// When the round under way began.
    pub(crate) began: Mono,
    /// How long the last round took, ns, until somebody asks.
    took: Option<u64>,
    /// A round was asked for whatever the contract says (roll, close).
    pub(crate) is_wanted: bool,
    /// The round under way was asked for so, or has names to sync.
    pub(crate) is_settling: bool,
    /// Whether the folder says that a sync is under way.
    pub(crate) mark: Mark,
    /// Syncs outside of rounds that wait for that, or for the round to end; and cuts, for that.
    pub(crate) deferred: Vec<(Pending, FileRef)>,
}

/// The file that says that a sync was begun and is not known to have worked. A process may be killed
/// before it hears that a sync failed; the next one would take the page cache for what it is not, and
/// a sync that then succeeds, and proves nothing, for the truth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mark {
    /// It is not there.
    #[default]
    Absent,
    /// It is being made.
    Making,
    /// It is there.
    Made,
    /// There is no room for it, and the log closes: the round goes on without.
    Skipped,
    /// It is being removed.
    Removing,
}

impl SyncPass {
    pub(crate) const fn is_running(&self) -> bool {
        self.outstanding > 0
    }

    /// Whether nothing but appended bytes is left to sync: no name, no cut, no other segment.
    pub(crate) const fn is_only_behind(&self) -> bool {
        !(self.is_directory_dirty || self.is_wanted || self.is_running() && self.is_settling)
    }

    pub(crate) const fn take_took(&mut self) -> Option<u64> {
        self.took.take()
    }

    /// A completion was taken; `was_running` tells whether a round was under way before.
    pub(crate) const fn note_end(&mut self, was_running: bool, now: Mono) {
        if was_running && !self.is_running() {
            self.took = Some(now.since(self.began));
        }
    }
}

/// What a write-ahead log stands in for; `wal/cover.rs` has the rules.
#[derive(Debug, Default)]
pub(crate) struct Cover {
    /// There may be one.
    pub(crate) is_offered: bool,
    pub(crate) handed: Handed,
    /// End of the last write that was handed over, and of the last one that is durable there.
    pub(crate) handed_end: Offset,
    pub(crate) confirmed_end: Offset,
    /// End of the last write that it does not have: only the log's own sync commits that one.
    pub(crate) own_end: Offset,
    /// The log is to sync up to here, though no producer waits for it.
    pub(crate) requested_end: Offset,
    /// What counts only once it is synced, whatever the contract.
    pub(crate) demanded: Range<Offset>,
    /// Everything below is durable, there or in the log.
    pub(crate) safe: Offset,
    /// The filesystem keeps what it has reserved, so the segment may follow later.
    pub(crate) keeps_reservations: bool,
    pub(crate) held: LazyHeld,
}

/// What the active segment's file has not got yet; `wal/held.rs` has the rules.
#[derive(Debug, Default)]
pub(crate) struct Held {
    pub(crate) state: Holding,
    /// The batches, those in flight last; empty while some follow.
    pub(crate) bytes: Vec<u8>,
    /// The same meanwhile, and how many bytes of them are being written.
    pub(crate) following: Option<(Bytes, usize)>,
    /// So many bytes of them count as written, and in the segment's length.
    pub(crate) written_bytes: usize,
    /// So many are enough for a write.
    pub(crate) bytes_max: u64,
    /// Logs that share the write-ahead log.
    pub(crate) logs: u64,
    /// When the first of them came, and when they follow at the latest.
    pub(crate) since: Mono,
    pub(crate) until: Mono,
    /// Till when the log counts as one that is written often, and as one that is read.
    pub(crate) busy_until: Mono,
    pub(crate) read_until: Mono,
}

/// The same, with memory only once it is changed: most logs have no write-ahead log.
#[derive(Debug, Default)]
pub(crate) struct LazyHeld(Option<Box<Held>>);

impl Deref for LazyHeld {
    type Target = Held;

    fn deref(&self) -> &Held {
        static NOTHING: Held = Held {
            state: Holding::Resting,
            bytes: Vec::new(),
            following: None,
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

/// Whether batches in flight are among them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Holding {
    #[default]
    Resting,
    /// They are with the write-ahead log.
    Ahead,
    /// It has not taken them.
    Refused,
}

impl Held {
    pub(crate) fn all(&self) -> &[u8] {
        self.following.as_ref().map_or(&self.bytes, |(bytes, _)| bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all().is_empty()
    }
}

/// What a write-ahead log may have of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Handed {
    #[default]
    Nothing,
    Writes,
    /// Writes that are being taken back.
    Voiding,
}

impl Cover {
    /// What is confirmed counts once the log has synced all before it that was not handed over.
    pub(crate) fn advance(&mut self, durable: Offset) {
        if durable >= self.own_end {
            self.safe = self.safe.max(self.confirmed_end);
        }
    }

    /// The log is opened anew: its offsets may be others.
    pub(crate) fn forget_offsets(&mut self) {
        assert!(self.held.is_empty(), "a log is opened anew from its files");
        let Self { is_offered, handed, keeps_reservations, .. } = *self;
        *self = Self { is_offered, handed, keeps_reservations, ..Self::default() };
    }
}
