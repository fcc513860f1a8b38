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
//! therefore count as committed if they continue a log that is known to have lost its end there.

use millrace_engine::{Log, Offset};
use millrace_replication::loss::Losses;
use tracing::{error, warn};

use crate::logging::target;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::Replicas;
use crate::shard::replicas::leading::Role;

/// A place where a follower's log differs from its leader's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Divergence {
    /// The first offset that differs.
    pub(super) offset: i64,
    pub(super) leader_high_watermark: i64,
}

/// Returns the end of a follower's committed records, if any may lie at or after `offset`.
fn committed_end(
    cx: &Context,
    id: PartitionId,
    topic: &str,
    log: &Log,
    offset: i64,
) -> Option<i64> {
    let first = offset.max(log.log_start_offset().0);
    if log.high_watermark().0 > first {
        return Some(log.high_watermark().0);
    }
    // A mirror copies lost records again.
    if log.log_end_offset().0 <= first || log.spec().config.is_mirrored {
        return None;
    }

    let epoch = log.epoch_of(Offset(first))?;
    let lost_from = Losses::of(&cx.image, topic, id.index).end_after(epoch.0, offset)?;
    (lost_from == offset).then_some(log.log_end_offset().0)
}

impl Replicas {
    /// Returns true if the log may be truncated. Otherwise the replica keeps its committed records:
    /// it asks to lead, or becomes a stray if the leader has committed others in their place.
    pub(super) fn permit_truncation(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        Divergence { offset, leader_high_watermark }: Divergence,
    ) -> bool {
        let info = cx.topics.by_id(&cx.setup, &cx.image, id.topic);
        let Some(partition) = self.partitions.get_mut(id) else { return false };
        if info.is_some_and(|info| info.allows_unclean_election) {
            return true;
        }

        let Some(end) = committed_end(cx, id, &partition.topic, &partition.log, offset) else {
            return true;
        };

        let name = partition.name();
        let problem = format!("the leader lacks the committed offsets {offset} to {}", end - 1);
        if leader_high_watermark > offset {
            cx.counters.replicas_set_aside.add(1);
            error!(
                target: target::REPLICATION,
                partition = name,
                "{problem} and has committed other records in their place. This replica's directory \
                 is renamed to *-stray and the partition is replicated again; recover the records \
                 from that directory, then delete it"
            );
            self.rename_partition_to_stray(cx, id);
        } else if let Some(Role::Following { is_ahead, .. }) =
            partition.replica.as_mut().map(|replica| &mut replica.role)
            && !std::mem::replace(is_ahead, true)
        {
            warn!(
                target: target::REPLICATION,
                partition = name,
                "{problem}. This replica keeps them and asks the controller to make it the leader. \
                 To discard them instead, set unclean.leader.election.enable=true on the topic"
            );
            self.reports.check_soon(cx, &mut self.deadlines);
        }
        false
    }
}
