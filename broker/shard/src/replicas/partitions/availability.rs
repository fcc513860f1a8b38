//! Whether a partition serves requests, and if not, why.
//!
//! [`Availability`] is derived from facts that change independently. Admission, the reports to the
//! controller and the published faults all read it. Three conditions are no part of it, because
//! they reject no read:
//!
//! - A request waits for a log that startup has deferred, before its admission (`deferred.rs`).
//! - An append waits until a loss is recorded (`integrity/losses.rs`), and fails on a full disk.
//! - A damaged replica serves its intact segments until it loses its role (`integrity/rebuild.rs`).

use millrace_net::ErrorCode;

use super::{Partition, Partitions};
use crate::context::{Context, PartitionId};

/// Whether a partition serves requests. Of several causes, it names the first in this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replicas) enum Availability {
    /// The shard has no log for the partition.
    Absent(Absence),
    /// The log or its directory has failed, so requests fail until the next startup.
    Failed,
    /// The log may have to continue at the end of the tier, so clients must try again.
    WaitingForTier,
    /// The log is being opened or truncated, and the partition takes no role meanwhile.
    Preparing,
    Serving,
}

/// Why a shard has no log for a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replicas) enum Absence {
    /// The partition's log directory is missing.
    Offline,
    /// The log is being deleted. A new one would adopt its directory, and must wait.
    Deleting,
    /// The partition is not assigned to this shard, or the shard has not begun to open it.
    Unopened,
}

impl Availability {
    #[inline]
    pub(in crate::replicas) const fn serves_reads(self) -> bool {
        matches!(self, Self::Serving)
    }
}

impl Absence {
    /// Returns the error for a request. The requester's image may be newer or older than this
    /// shard's. Source: Kafka's ReplicaManager.getPartitionOrError.
    pub(super) const fn error(self, cx: &Context) -> ErrorCode {
        match self {
            Self::Offline => ErrorCode::KafkaStorageError,
            // Another broker hosts the partition.
            Self::Deleting | Self::Unopened if cx.has_peers => ErrorCode::NotLeaderOrFollower,
            Self::Deleting | Self::Unopened => ErrorCode::UnknownTopicOrPartition,
        }
    }
}

impl Partitions {
    pub(in crate::replicas) fn availability(&self, id: PartitionId) -> Availability {
        self.get(id).map_or_else(|| Availability::Absent(self.absence(id)), Partition::availability)
    }

    /// Returns the cause for a partition that this shard lacks.
    #[cold]
    pub(super) fn absence(&self, id: PartitionId) -> Absence {
        if self.offline.contains(&id) {
            Absence::Offline
        } else if self.deleting.contains(&id) {
            Absence::Deleting
        } else {
            Absence::Unopened
        }
    }
}

/// Whether a partition may take its role. A log that fails keeps the value that it had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// The log is being created, opened or reopened.
    Opening,
    /// The log is being truncated, or waits for the checkpoint that follows a truncation.
    Truncating,
    Ready,
}

/// Whether a partition's storage works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Working,
    /// Only the headroom of the disk is left, which the log may not use.
    AtHeadroom,
    /// The log has run out of disk space.
    Full,
    /// The log or its directory has failed. This lasts until the next startup.
    Failed,
}

impl Partition {
    #[inline]
    pub(in crate::replicas) const fn availability(&self) -> Availability {
        if self.has_failed() {
            Availability::Failed
        } else if self.waits_for_tier {
            Availability::WaitingForTier
        } else if !self.is_ready() {
            Availability::Preparing
        } else {
            Availability::Serving
        }
    }

    /// Whether the controller can compare the log with those of other replicas, to elect a leader.
    pub(in crate::replicas) fn is_comparable(&self) -> bool {
        let is_readable = match self.availability() {
            Availability::Serving => true,
            // An election must not depend on the object store.
            Availability::WaitingForTier => self.is_ready(),
            Availability::Absent(_) | Availability::Failed | Availability::Preparing => false,
        };
        let log = &self.log;
        is_readable && log.is_running() && log.committed_offset() == log.log_end_offset()
    }

    /// Whether the log is open, and neither recovery nor the tier can still move its end.
    pub(in crate::replicas) fn has_final_end(&self) -> bool {
        self.availability().serves_reads() && self.is_open()
    }

    #[inline]
    pub(crate) const fn is_ready(&self) -> bool {
        matches!(self.readiness, Readiness::Ready)
    }

    /// Whether the log rejects requests until the next startup.
    #[inline]
    pub(crate) const fn has_failed(&self) -> bool {
        matches!(self.health, Health::Failed)
    }

    /// Whether the log can be read and appended to right now.
    pub(crate) fn is_open(&self) -> bool {
        self.is_ready()
            && !self.has_failed()
            && self.log.is_running()
            && !self.log.is_being_truncated()
    }

    /// Whether the log has neither opened nor failed yet.
    pub(in crate::replicas) const fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Whether the log has run out of disk space.
    pub(in crate::replicas) const fn is_full(&self) -> bool {
        matches!(self.health, Health::AtHeadroom | Health::Full)
    }

    /// Whether the log refuses producers, although its disk has not refused a write.
    pub(in crate::replicas) const fn is_at_headroom(&self) -> bool {
        matches!(self.health, Health::AtHeadroom)
    }

    /// Whether a truncation of the log is in progress or has failed partway.
    pub(crate) fn is_half_truncated(&self) -> bool {
        self.readiness == Readiness::Truncating
            && (self.log.is_being_truncated() || self.log.has_failed())
    }

    /// Keeps the partition from taking a role until [`Self::end_truncation`]. A log that is neither
    /// replicated nor mirrored only waits until it has reopened.
    pub(in crate::replicas) fn begin_truncation(&mut self) {
        let needs_checkpoint = self.replica.is_some() || self.log.spec().config.is_mirrored;
        self.readiness = if needs_checkpoint { Readiness::Truncating } else { Readiness::Opening };
    }

    /// Lets the partition take a role again. Returns false if it was not being truncated.
    pub(in crate::replicas) fn end_truncation(&mut self) -> bool {
        if self.readiness != Readiness::Truncating {
            return false;
        }
        self.readiness = Readiness::Ready;
        true
    }
}
