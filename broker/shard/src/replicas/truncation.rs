//! Decides whether a follower may truncate its log where it diverges from the leader's.
//!
//! Records below the follower's high watermark were committed. A leader that lacks them is stale:
//! it lost unsynced data, was restored from a backup, or won an unclean election. The follower
//! never deletes such records, unless the topic has `unclean.leader.election.enable=true`.
//!
//! - If the leader has committed nothing in their place, the follower keeps its log and asks to
//!   lead (`reports.rs`).
//! - Otherwise both histories hold committed records. The leader's continues, and the follower
//!   renames its directory to `…-stray` for the operator and replicates the partition again.
//!
//! A follower's high watermark lags, by up to a checkpoint interval after a crash. Records above it
//! therefore count as committed if a later leader may have lost records, and its log then had none
//! of a later epoch. A follower waits for a recovering leader to have such a loss recorded. If that
//! log had older records at the same offsets, those may be the committed ones, so the leader stays.
//!
//! A new leader's high watermark lags too. If it has inherited the records that replaced the lost
//! ones, it reports them as committed to a follower that diverges there.

use millrace_engine::{LeaderEpoch, Log, Offset};
use millrace_logging::target;
use millrace_net::fetch_response::ReplicaData;
use millrace_replication::loss::Losses;
use tracing::{error, warn};

use crate::context::{Context, PartitionId};
use crate::replicas::Replicas;
use crate::replicas::leading::Role;
use crate::replicas::partitions::Partition;

/// A follower that has asked to lead keeps its log for this long, ms. The controller may already be
/// electing it, and an empty leader would make the other replicas give up their logs too.
const ELECTION_MS: u64 = 1_000;

/// A place where a follower's log differs from its leader's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Divergence {
    /// The first offset that differs.
    pub(super) offset: i64,
    /// Where the leader's records end that are of no later epoch than the follower's last.
    leader_epoch_end: i64,
    leader_high_watermark: i64,
}

impl Divergence {
    /// Returns the divergence that a leader has reported in its response for `log`, if any.
    #[inline]
    pub(super) fn of(log: &Log, data: &ReplicaData) -> Option<Self> {
        let (epoch, end) = data.diverging?;
        let shared = log.epoch_end(LeaderEpoch(epoch)).map_or(end, |own| {
            if own.epoch.0 == epoch { own.end_offset.0.min(end) } else { own.end_offset.0 }
        });

        Some(Self {
            offset: shared.min(log.log_end_offset().0),
            leader_epoch_end: end,
            leader_high_watermark: data.high_watermark,
        })
    }

    /// Returns the divergence of a log that continues beyond the end of its leader's.
    pub(super) const fn at_leader_end(offset: i64) -> Self {
        Self { offset, leader_epoch_end: offset, leader_high_watermark: offset }
    }
}

/// What a follower knows about its records from a divergence on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tail {
    Uncommitted,
    /// The records below this offset were committed.
    Committed(i64),
    /// A leader that has since lost records may have committed those below this offset.
    PossiblyCommitted(i64),
    /// The leader may have lost records, but the metadata does not say yet where.
    Unknown,
}

/// The decision about a truncation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Truncation {
    Permitted,
    /// The follower decides when the leader has recovered, which takes a moment.
    Postponed,
    Refused,
}

fn tail_of(cx: &Context, partition: &Partition, divergence: Divergence) -> Tail {
    let Partition { id, topic, log, replica, .. } = partition;
    let first = divergence.offset.max(log.log_start_offset().0);
    if log.high_watermark().0 > first {
        return Tail::Committed(log.high_watermark().0);
    }
    // A mirror copies lost records again.
    if log.log_end_offset().0 <= first || log.spec().config.is_mirrored {
        return Tail::Uncommitted;
    }
    let Some(epoch) = log.epoch_of(Offset(first)) else { return Tail::Uncommitted };

    // The previous leader knows which of its own records it has committed. If it protected the others,
    // it could take the partition back from the follower that has just replaced it.
    let role = replica.as_ref().map(|replica| &replica.role);
    if matches!(role, Some(Role::Following { led_epoch, .. }) if *led_epoch == Some(epoch.0)) {
        return Tail::Uncommitted;
    }

    // The leader has its loss recorded before it leaves the recovering state.
    let metadata = cx.partition_metadata(*id);
    if Losses::of(&cx.image, topic, id.index).has_end_after(epoch.0, divergence.leader_epoch_end) {
        Tail::PossiblyCommitted(log.log_end_offset().0)
    } else if metadata.is_some_and(|metadata| metadata.leader_recovery_state != 0) {
        Tail::Unknown
    } else {
        Tail::Uncommitted
    }
}

impl Partition {
    /// Returns the high watermark that a leader sends with the diverging `epoch` and its `end`. A
    /// follower uses it only to decide about its own records, and does not adopt it. Kafka's
    /// followers ignore it. Source: KAFKA-14704.
    pub(super) fn high_watermark_for_diverging(&self, cx: &Context, epoch: i32, end: i64) -> i64 {
        let high_watermark = self.log.high_watermark().0;
        let Some(replica) = &self.replica else { return high_watermark };

        let has_inherited_replacements = replica.epoch_start > end
            && Losses::of(&cx.image, &self.topic, self.id.index).has_end_after(epoch, end);
        if has_inherited_replacements {
            high_watermark.max(replica.epoch_start)
        } else {
            high_watermark
        }
    }
}

impl Replicas {
    /// Decides whether the log may be truncated. A replica that refuses keeps its committed records:
    /// it asks to lead, or becomes a stray if the leader may have committed others in their place.
    pub(super) fn decide_truncation(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        divergence: Divergence,
    ) -> Truncation {
        let Divergence { offset, leader_epoch_end, leader_high_watermark } = divergence;
        let info = cx.topics.by_id(&cx.setup, &cx.image, id.topic);
        let Some(partition) = self.partitions.get_mut(id) else { return Truncation::Refused };
        if info.is_some_and(|info| info.allows_unclean_election) {
            return Truncation::Permitted;
        }

        let tail = tail_of(cx, partition, divergence);
        let (lack, end) = match tail {
            Tail::Uncommitted => return Truncation::Permitted,
            Tail::Unknown => return Truncation::Postponed,
            Tail::Committed(end) => ("the leader lacks the committed offsets", end),
            Tail::PossiblyCommitted(end) => ("the leader lacks possibly committed offsets", end),
        };

        let name = partition.name();
        let problem = format!("{lack} {offset} to {}", end - 1);
        let role = partition.replica.as_mut().map(|replica| &mut replica.role);
        // Only a follower receives the responses of a leader.
        let Some(Role::Following { ahead_since, .. }) = role else { return Truncation::Refused };

        let awaits_election =
            ahead_since.is_some_and(|since| cx.now.mono < since.plus_ms(ELECTION_MS));
        // A deposed leader's records can have a later epoch than those that its successor committed.
        let is_contested = matches!(tail, Tail::PossiblyCommitted(_)) && leader_epoch_end > offset;
        if (leader_high_watermark > offset || is_contested) && !awaits_election {
            cx.counters.replicas_set_aside.add(1);
            error!(
                target: target::REPLICATION,
                partition = name,
                "{problem} and has other records in their place. This replica's directory is \
                 renamed to *-stray and the partition is replicated again; recover the records from \
                 that directory, then delete it"
            );
            self.rename_partition_to_stray(cx, id);
        } else if ahead_since.is_none() {
            *ahead_since = Some(cx.now.mono);
            warn!(
                target: target::REPLICATION,
                partition = name,
                "{problem}. This replica keeps them and asks the controller to make it the leader. \
                 To discard them instead, set unclean.leader.election.enable=true on the topic"
            );
            self.reports.check_soon(cx, &mut self.deadlines);
        }
        Truncation::Refused
    }
}
