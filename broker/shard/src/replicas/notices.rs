//! What the replicas report to the upkeep of their logs, and what it records for them in return.

use millrace_engine::{CompactionEvent, Offset, Shortfall};
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_replication::report::Condition;

use crate::context::{Context, PartitionId};
use crate::replicas::{Partition, ReplicaEvent, Replicas};

/// Something that has happened to a replica, and concerns the background work on its log.
#[derive(Debug)]
pub(crate) enum LogNotice {
    /// The log has been opened or truncated, and ends at this offset.
    Opened(PartitionId, Offset),
    /// The topic's settings may have changed.
    Configured(PartitionId),
    /// The partition's leader or ISR may have changed.
    Assigned(PartitionId),
    /// The replica has been deleted, or renamed to a stray.
    Removed(PartitionId),
    /// The segment that holds this offset may be corrupt.
    Suspected(PartitionId, Offset),
    /// The follower differs from its leader, and has stopped fetching.
    Mismatched(PartitionId, Mismatch),
    /// The leader has skipped offsets of a log that is not compacted.
    GapCopied(PartitionId),
    /// The compaction of the log in this slot has advanced or ended.
    Compaction(u32, CompactionEvent),
    /// A client requests the log's size, and before that a move if it names a log directory.
    SizeRequested { id: PartitionId, ticket: Ticket, destination: Option<usize> },
    /// The copies in a log directory wait until compression renews their credit.
    CreditUsedUp,
    /// A mirror waits, because the disk has no room for more of the partition.
    MirrorPaused(PartitionId, Shortfall),
    /// The periodic check of the replicas has run.
    Checked,
}

impl From<LogNotice> for ReplicaEvent {
    fn from(notice: LogNotice) -> Self {
        Self::Log(Box::new(notice))
    }
}

/// How an undamaged follower differs from its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// It may have missed tombstones or transaction markers.
    BehindCompaction,
    /// It starts later, although no retention applies.
    MissingStart,
}

/// Whether a replica has all its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Integrity {
    #[default]
    Intact,
    /// The replica is damaged, and keeps its role.
    Damaged,
    /// The replica has requested to leave the ISR.
    Leaving,
    /// The replica does not fetch, because the leader would add it to the ISR again.
    Withdrawn,
}

impl Integrity {
    /// Returns what the controller must know about a replica that counts as complete.
    pub(super) const fn condition(self) -> Option<Condition> {
        match self {
            Self::Intact => None,
            Self::Damaged => Some(Condition::Damaged),
            Self::Leaving | Self::Withdrawn => Some(Condition::Incomplete),
        }
    }
}

/// Whether a replica compresses its closed segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Compression {
    #[default]
    Off,
    /// No segment has shown yet how much the records shrink.
    Untried,
    Tried,
}

/// What the upkeep has found out about a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Findings {
    pub integrity: Integrity,
    /// Whether the log has damaged records that no in-sync replica could supply.
    pub is_beyond_repair: bool,
    pub compression: Compression,
    /// The end of the newest compressed segment.
    pub compressed_end: Offset,
}

impl Partition {
    /// Whether a follower must not fetch.
    pub(super) fn is_withdrawn(&self) -> bool {
        self.findings.integrity == Integrity::Withdrawn
    }

    /// Returns the error for a read of corrupt data. Clients retry a storage error silently, which is
    /// right only while a repair is possible.
    #[cold]
    pub(super) fn corruption_error(&self, cx: &Context) -> ErrorCode {
        let is_scrub_on = cx.settings.scrub_bytes_per_second > 0;
        if self.findings.is_beyond_repair || !is_scrub_on || repair_sources(cx, self.id).is_empty()
        {
            ErrorCode::CorruptMessage
        } else {
            ErrorCode::KafkaStorageError
        }
    }
}

/// Returns the brokers from which a replica can be repaired.
pub(crate) fn repair_sources(cx: &Context, id: PartitionId) -> Vec<BrokerId> {
    let members = cx.partition_metadata(id).into_iter().flat_map(|metadata| &metadata.isr).copied();
    members.filter(|broker| broker.0 != cx.setup.node_id).collect()
}

impl Replicas {
    /// Stops a follower that differs from its leader, so that it leaves the ISR and is rebuilt.
    #[cold]
    pub(super) fn on_mismatch(&mut self, id: PartitionId, mismatch: Mismatch) {
        if let Some(partition) = self.partitions.get_mut(id) {
            partition.findings.integrity = Integrity::Withdrawn;
        }
        self.events.push_back(LogNotice::Mismatched(id, mismatch).into());
    }

    /// Records whether a replica has all its records. The controller learns of a change at once.
    pub(crate) fn set_integrity(&mut self, cx: &Context, id: PartitionId, integrity: Integrity) {
        let Some(partition) = self.partitions.get_mut(id) else { return };

        if std::mem::replace(&mut partition.findings.integrity, integrity) != integrity {
            self.followers.activate(id);
            self.report_soon(cx);
        }
    }

    /// Moves the next check of the replicas forward.
    pub(crate) fn report_soon(&mut self, cx: &Context) {
        self.reports.check_soon(cx, &mut self.deadlines);
    }

    /// Makes the next tally visit the logs, because the size of their files has changed.
    pub(crate) const fn mark_sizes_outdated(&mut self) {
        self.tallied.mark_outdated();
    }
}
