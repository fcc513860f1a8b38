//! The decisions of a recovery, as pure functions of the evidence. The other modules collect the
//! evidence and run the steps. In each table, the first row that matches applies.

use crate::Offset;
use crate::log::recovery::scan::{Scope, TruncationReason};

/// How the previous process left the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shutdown {
    Clean,
    /// The shutdown was clean, and segments before the last one have changed since.
    OlderSegmentsChanged,
    /// The shutdown was clean, and the data now ends elsewhere, in the segment with this offset.
    EndChanged(Offset),
    Crash,
}

/// What the checkpoint, the markers and the files show about a log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) shutdown: Shutdown,
    /// Whether the durability contract requires fsync, or a write-ahead log has entries of the log.
    pub(super) requires_sync: bool,
    /// Whether the page cache has survived since the checkpoint.
    pub(super) is_cached: bool,
    /// Whether the `sync-pending` file shows an fsync that is not known to have succeeded.
    pub(super) is_sync_pending: bool,
    /// The offset below which the checkpoints show all data as synced.
    pub(super) synced: Offset,
    /// The checkpoint's written end.
    pub(super) written: Offset,
    /// The offset below which so much data follows that a background sync must have run.
    pub(super) inferred: Offset,
    /// The first offset that the replay of a write-ahead log has restored.
    pub(super) restored_from: Option<Offset>,
    /// The offset at which the caller truncates the log.
    pub(super) truncated_at: Option<Offset>,
    /// The last segment with data, if the files end earlier than the checkpoint guarantees.
    pub(super) shortened_to: Option<Offset>,
    /// Whether any file is missing, shorter or damaged in a way that no process crash explains.
    pub(super) has_mismatch: bool,
}

/// How far the files are trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The offset below which all data was synced.
    pub(super) durable: Offset,
    /// The offset below which all data must exist, on disk or in the page cache.
    pub(super) recovery_point: Offset,
    /// The offset from which a hole or an incomplete batch ends the log.
    pub(super) tears_from: Offset,
    /// The offset from which every batch is verified after a crash.
    pub(super) verify_from: Offset,
    /// Whether scanned data is rewritten, because its pages may be clean but not on disk.
    pub(super) rewrites: bool,
}

impl Evidence {
    /// Decides how far the files are trusted.
    ///
    /// | Evidence | Recovery point |
    /// | --- | --- |
    /// | The files end earlier than guaranteed | The last segment |
    /// | An fsync may have failed | The durable end |
    /// | The end changed after a clean shutdown | The last segment |
    /// | Older segments changed after a clean shutdown | The written end |
    /// | The page cache survived, under `page-cache` | The written end |
    /// | Anything else | The synced end |
    ///
    /// In the last four rows, the point is at least `inferred` and at most `truncated_at`.
    /// Verification starts there. It starts at the durable end, and rewrites the data, if an fsync
    /// may have failed. A crash under a sync contract can always hide such a failure.
    ///
    /// A mismatch ends the trust in the page cache: everything after the synced end is verified, and
    /// may be torn, as after a power loss.
    pub(super) fn plan(&self) -> Plan {
        let has_other_end =
            self.shortened_to.is_some() || matches!(self.shutdown, Shutdown::EndChanged(_));
        let synced = if has_other_end { Offset(0) } else { self.synced };
        // Restored batches need a sync even if they were durable once.
        let durable = self.restored_from.map_or(synced, |restored| restored.min(synced));

        let recorded = match self.shutdown {
            Shutdown::EndChanged(last_segment) => last_segment,
            Shutdown::OlderSegmentsChanged => self.written,
            Shutdown::Clean | Shutdown::Crash if self.is_cached && !self.requires_sync => {
                self.synced.max(self.written)
            }
            Shutdown::Clean | Shutdown::Crash => self.synced,
        };
        let recovery_point = match self.shortened_to {
            Some(last_segment) => last_segment,
            None if self.is_sync_pending => durable,
            None => recorded.max(self.inferred).min(self.truncated_at.unwrap_or(Offset(i64::MAX))),
        };

        // Even a checkpoint from another mount may have been followed by a process on this one.
        let rewrites =
            self.is_sync_pending || (self.requires_sync && self.shutdown == Shutdown::Crash);
        let is_distrusted = self.has_mismatch && self.is_cached && self.shutdown == Shutdown::Crash;
        let tears_from =
            if is_distrusted { recovery_point.min(self.synced) } else { recovery_point };
        let verify_from = if rewrites { durable } else { tears_from };
        Plan { durable, recovery_point, tears_from, verify_from, rewrites }
    }
}

/// Data that is missing although no crash explains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Missing {
    /// The directory is missing, or all of its files are.
    Directory,
    LastSegments,
    /// A sealed segment that is newer than the checkpoint lacks data.
    RecentData,
}

/// Whether records that a log has lost can be fetched again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OtherReplicas {
    /// Another replica has all committed records.
    #[default]
    Complete,
    /// There are other replicas, but none is known to have all committed records.
    Lagging,
    /// This is the only replica.
    None,
}

/// Where else the log's records are.
#[derive(Clone, Copy, Debug)]
pub(super) struct Copies {
    pub(super) replicas: OtherReplicas,
    pub(super) is_stored: bool,
    pub(super) is_mirrored: bool,
}

/// The action to take for missing data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The log ends before the missing data.
    Shorten,
    /// The log is not opened, because a disk may be unmounted.
    Refuse,
    /// The log continues at its former end.
    SkipOffsets,
    /// The segment is marked as lost, and the later ones are kept.
    MarkLost,
}

impl Copies {
    /// Decides how a log with missing data is opened.
    ///
    /// | Missing | Other copies | Remedy |
    /// | --- | --- | --- |
    /// | Anything | A complete replica | Shorten |
    /// | The directory or the last segments | The object store | Shorten |
    /// | The directory | Any other | Refuse |
    /// | The last segments | A lagging replica | Shorten |
    /// | The last segments | Any other | Skip the offsets |
    /// | Recent data | A mirror's source | Shorten |
    /// | Recent data | Any other | Mark as lost |
    pub(super) fn remedy(self, missing: Missing) -> Remedy {
        match missing {
            _ if self.replicas == OtherReplicas::Complete => Remedy::Shorten,
            Missing::Directory | Missing::LastSegments if self.is_stored => Remedy::Shorten,
            Missing::Directory => Remedy::Refuse,
            Missing::LastSegments if self.replicas == OtherReplicas::Lagging => Remedy::Shorten,
            Missing::LastSegments => Remedy::SkipOffsets,
            Missing::RecentData if self.is_mirrored => Remedy::Shorten,
            Missing::RecentData => Remedy::MarkLost,
        }
    }
}

/// The invalid data at which a scan has stopped.
#[derive(Clone, Copy, Debug)]
pub(super) struct Damage {
    pub(super) reason: TruncationReason,
    /// Whether it is a complete batch with a CRC mismatch that ends below the recovery point.
    pub(super) is_durable_batch: bool,
    /// Whether the next segment starts at the end of the last valid batch.
    pub(super) is_surplus: bool,
    /// Whether a corrupt base offset in the previous batch explains it.
    pub(super) follows_jump: bool,
    /// Whether it starts below the recovery point.
    pub(super) was_durable: bool,
    /// Whether it is an incomplete batch or has a hole.
    pub(super) is_torn: bool,
    /// Whether the scan has parsed the header of an invalid batch.
    pub(super) has_header: bool,
    /// Whether the scan has reached the end of the file.
    pub(super) is_at_end: bool,
    /// Whether a search from here has already failed to find a valid batch.
    pub(super) is_searched: bool,
    /// The base offset of the next segment, if any later segment has data.
    pub(super) continues_at: Option<Offset>,
}

/// The action to take for invalid data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The batch is kept, and the scan continues after it.
    KeepBatch,
    /// The rest of the segment is left over from a failed write, and is removed.
    Trim,
    /// The previous batch is quarantined, and the scan continues.
    QuarantinePrevious,
    /// The next valid batch is searched for. The data before it is quarantined.
    Search(Scope),
    /// The remaining batches are kept, and the log continues at this offset.
    KeepRest(Offset),
    /// The rest of the segment is quarantined, and the log continues at this offset.
    QuarantineRest(Offset),
    /// The log ends before the data.
    Truncate,
    /// The log is not opened, and is left unchanged.
    Refuse,
}

impl Damage {
    /// Decides how invalid data is handled. The remains of a power loss or a crash are truncated,
    /// while later corruption never causes other data to be deleted.
    ///
    /// | Finding | Durable | Later segments | Verdict |
    /// | --- | --- | --- | --- |
    /// | A whole batch with a CRC mismatch | Yes | | Keep it, as Kafka does |
    /// | No offset is missing | | | Trim |
    /// | The previous batch skipped offsets | | | Quarantine that batch |
    /// | An incomplete batch, not yet searched | No | | Search, as its length may be corrupt |
    /// | An incomplete batch or a hole | No | | Truncate |
    /// | CRC mismatches up to the end | No | Yes | Keep them |
    /// | CRC mismatches up to the end | No | No | Truncate |
    /// | Anything not yet searched | | | Search, past holes only if durable |
    /// | A future batch format | | | Refuse |
    /// | Anything else | | Yes | Quarantine the rest |
    /// | Anything else | Yes | No | Refuse |
    /// | Anything else | No | No | Truncate |
    pub(super) fn verdict(&self) -> Verdict {
        let is_torn_tail = !self.was_durable && self.is_torn;
        match self.reason {
            _ if self.is_durable_batch => Verdict::KeepBatch,
            _ if self.is_surplus => Verdict::Trim,
            _ if self.follows_jump => Verdict::QuarantinePrevious,
            TruncationReason::Torn if is_torn_tail && self.has_header && !self.is_searched => {
                Verdict::Search(Scope::WholeBatch)
            }
            _ if is_torn_tail => Verdict::Truncate,
            TruncationReason::Crc if !self.was_durable && self.is_at_end => {
                self.continues_at.map_or(Verdict::Truncate, Verdict::KeepRest)
            }
            _ if !self.is_searched => {
                Verdict::Search(if self.was_durable { Scope::All } else { Scope::UntilHole })
            }
            TruncationReason::Format(_) => Verdict::Refuse,
            TruncationReason::Torn
            | TruncationReason::Blank
            | TruncationReason::Crc
            | TruncationReason::Header
            | TruncationReason::Order
            | TruncationReason::Gap
            | TruncationReason::Requested => match self.continues_at {
                Some(next) => Verdict::QuarantineRest(next),
                None if self.was_durable => Verdict::Refuse,
                None => Verdict::Truncate,
            },
        }
    }
}

#[cfg(test)]
mod tests;
