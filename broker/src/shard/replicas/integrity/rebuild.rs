//! Takes an incomplete replica out of the ISR, and copies it again if nothing less repairs it.
//!
//! ```text
//! Damaged ─▶ Leaving ── the controller removes it ─▶ Outside ─▶ copying ─▶ in the ISR again
//!                                         a mismatch ───┘
//! ```
//!
//! The controller removes a replica only if a member of the ISR has no known damage. The old
//! directory is kept as `…-stray` until the new log has every committed offset of the old one.
//! A disk admits a few rebuilds at a time, and only those that fit ([`RebuildPermit`]).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use millrace_engine::{LeaderEpoch, Log, Offset, Opening, RebuildPermit, RebuildRefusal};
use millrace_io::{Mono, ShardId};
use millrace_replication::BrokerId;
use millrace_replication::report::Condition;
use tracing::{info, warn};

use crate::logging::target;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::compaction::checkpoints::CleanerKey;
use crate::shard::replicas::compression::sizes::stored_bytes;
use crate::shard::replicas::integrity::damage::{DamagedSegments, Remedy};
use crate::shard::replicas::leading::Role;
use crate::shard::replicas::partitions::{Partition, Partitions};
use crate::shard::replicas::{ReplicaMessage, Replicas};

/// How long a replica stays outside the ISR before it is emptied, ms. The leader may still have
/// proposed to add it after its last fetch.
const OUTSIDE_MS: u64 = 1_000;
/// How long a rebuild waits for space before it does without the old copy, ms. The previous rebuild's
/// old copy may still be being deleted.
const SPACE_WAIT_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The replica keeps its role.
    Damaged,
    /// The replica has asked to leave the ISR.
    Leaving,
    /// The replica does not fetch, because the leader would add it to the ISR again.
    Outside { since: Mono, mismatch: Option<Mismatch> },
}

impl Stage {
    /// Returns the stage that a replica's damage and its ISR call for, or `None` if it is complete.
    fn next(
        self,
        cx: &Context,
        partitions: &Partitions,
        damaged: &DamagedSegments,
        id: PartitionId,
    ) -> Option<Self> {
        let now = cx.now.mono;
        let own_id = BrokerId(cx.setup.node_id);
        let metadata = cx.partition_metadata(id);
        let is_leader = metadata.is_some_and(|metadata| metadata.leader == own_id);
        let is_member = metadata.is_some_and(|metadata| {
            metadata.isr.contains(&own_id) || metadata.eligible_leader_replicas.contains(&own_id)
        });
        let remedy = damaged.remedy(now, id);
        let must_leave = matches!(remedy, Some(Remedy::InPlace | Remedy::Rebuild));

        match self {
            // The partition's start has reached that of the log.
            Self::Outside { since, mismatch: Some(Mismatch::Shortened) }
                if !partitions.get(id).is_some_and(|partition| partition.log.is_shortened()) =>
            {
                Self::Outside { since, mismatch: None }.next(cx, partitions, damaged, id)
            }
            Self::Outside { since, mismatch }
                if !is_leader && (must_leave || mismatch.is_some()) =>
            {
                // The wait for the rebuild begins only when the controller has removed the replica.
                let since = if is_member { now } else { since };
                Some(Self::Outside { since, mismatch })
            }
            _ if must_leave && is_member => Some(Self::Leaving),
            Self::Leaving if must_leave => {
                warn!(
                    target: target::REPLICATION,
                    partition = partitions.get(id).map(Partition::name),
                    "this replica lacks records, and has left the ISR until it is repaired"
                );
                Some(Self::Outside { since: now, mismatch: None })
            }
            Self::Damaged | Self::Leaving | Self::Outside { .. } => remedy.map(|_| Self::Damaged),
        }
    }
}

/// How an undamaged follower differs from its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard::replicas) enum Mismatch {
    /// It may have missed tombstones or transaction markers.
    BehindCompaction,
    /// It starts later, although no retention applies.
    MissingStart,
    /// An earlier version has deleted its oldest records for lack of room.
    Shortened,
}

/// The previous directory of a replica that is being copied again.
#[derive(Debug)]
struct OldCopy {
    path: PathBuf,
    /// The high watermark, and the epoch of the record before it.
    end: Offset,
    last_epoch: Option<LeaderEpoch>,
    /// Whether the leader has skipped offsets that this directory may have.
    is_needed: bool,
}

/// What a rebuild does with the replica's current directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disposal {
    Keep,
    Delete,
}

/// The incomplete replicas of one shard.
#[derive(Debug, Default)]
pub(in crate::shard::replicas) struct Rebuilds {
    stages: BTreeMap<PartitionId, Stage>,
    old_copies: BTreeMap<PartitionId, OldCopy>,
    /// The replicas that are being copied again.
    permits: BTreeMap<PartitionId, RebuildPermit>,
    /// The replicas without space for a second copy, with the end of their wait if that lies ahead.
    without_space: BTreeMap<PartitionId, Option<Mono>>,
    /// The logs that may have lost their first segments.
    moved_starts: BTreeSet<PartitionId>,
}

impl Rebuilds {
    pub(in crate::shard::replicas) fn forget(&mut self, id: PartitionId) {
        self.stages.remove(&id);
        self.old_copies.remove(&id);
        self.permits.remove(&id);
        self.without_space.remove(&id);
        self.moved_starts.remove(&id);
    }

    fn set_stage(&mut self, id: PartitionId, stage: Option<Stage>) {
        if matches!(stage, Some(Stage::Outside { .. })) {
            // A replica that does not fetch must not hold up the others.
            self.permits.remove(&id);
        } else {
            self.without_space.remove(&id);
        }

        match stage {
            Some(stage) => self.stages.insert(id, stage),
            None => self.stages.remove(&id),
        };
    }

    /// Whether a follower must not fetch.
    pub(in crate::shard::replicas) fn is_withdrawn(&self, id: PartitionId) -> bool {
        matches!(self.stages.get(&id), Some(Stage::Outside { .. }))
    }

    /// Returns what the controller must know about a replica that counts as complete.
    pub(in crate::shard::replicas) fn condition(&self, id: PartitionId) -> Option<Condition> {
        self.stages.get(&id).map(|stage| match stage {
            Stage::Damaged => Condition::Damaged,
            Stage::Leaving | Stage::Outside { .. } => Condition::Incomplete,
        })
    }

    /// Records a log that starts later than it was known to, although no retention applies. A crash may
    /// leave no other trace of lost segments, but a directory from Apache Kafka looks the same.
    pub(in crate::shard::replicas) fn check_start(
        &mut self,
        id: PartitionId,
        log: &Log,
        opening: &Opening,
    ) {
        let config = &log.spec().config;
        let checkpointed = opening.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.log_start);
        let has_moved = log.log_start_offset() > opening.log_start.max(Offset(checkpointed));
        if has_moved && config.cleanup_compact && !config.cleanup_delete {
            self.moved_starts.insert(id);
        }
    }

    /// Whether a log that `check_start` has recorded starts after its leader's. The record is
    /// removed, so this returns true at most once.
    pub(in crate::shard::replicas) fn lacks_start(
        &mut self,
        id: PartitionId,
        log: &Log,
        leader_start: i64,
    ) -> bool {
        self.moved_starts.remove(&id) && (0..log.log_start_offset().0).contains(&leader_start)
    }

    /// Records that the leader skipped offsets of a log that is not compacted.
    #[cold]
    pub(in crate::shard::replicas) fn on_gap_copied(&mut self, id: PartitionId) {
        if let Some(old) = self.old_copies.get_mut(&id) {
            old.is_needed = true;
        }
    }

    /// Records that a second copy does not fit. Returns true, and logs it once, if that has lasted.
    fn has_waited_for_space(&mut self, cx: &Context, partition: &Partition) -> bool {
        let now = cx.now.mono;
        let deadline = self
            .without_space
            .entry(partition.id)
            .or_insert_with(|| Some(now.plus_ms(SPACE_WAIT_MS)));
        if deadline.take_if(|deadline| *deadline <= now).is_some() {
            warn!(
                target: target::REPLICATION,
                partition = partition.name(),
                bytes = partition.log.size_bytes(),
                "this replica must be copied again, but its disk has no room for a second copy"
            );
        }
        deadline.is_none()
    }

    /// Obtains the disk's permit for a rebuild. Returns `None` if the rebuild must wait.
    fn admit(
        &mut self,
        cx: &Context,
        partition: &Partition,
        mismatch: Option<Mismatch>,
    ) -> Option<Disposal> {
        let id = partition.id;
        let Some(budget) = cx.disk_budgets.get(partition.log_dir) else {
            return Some(Disposal::Keep);
        };

        // A shortened log keeps what it has until the whole partition fits.
        let mut bytes = stored_bytes(cx, &partition.log);
        if mismatch == Some(Mismatch::Shortened) {
            if partition.awaited_room(cx).is_some() {
                return None;
            }
            bytes = bytes.saturating_add(partition.missing_bytes(cx));
        }

        let (permit, disposal) = match budget.begin_rebuild(bytes) {
            Ok(permit) => (permit, Disposal::Keep),
            Err(RebuildRefusal::Busy) => {
                self.without_space.remove(&id);
                return None;
            }
            Err(RebuildRefusal::NoSpace) => {
                if !self.has_waited_for_space(cx, partition)
                    || !is_superseded(cx, partition, mismatch)
                {
                    return None;
                }
                (budget.begin_rebuild(0).ok()?, Disposal::Delete)
            }
        };
        self.permits.insert(id, permit);
        Some(disposal)
    }

    /// Removes a replica's previous directory once the new log is in sync and has all its records.
    fn maybe_remove_old_copy(
        &mut self,
        cx: &mut Context,
        partitions: &mut Partitions,
        id: PartitionId,
    ) {
        let own_id = BrokerId(cx.setup.node_id);
        let is_in_sync =
            cx.partition_metadata(id).is_some_and(|metadata| metadata.isr.contains(&own_id));
        let Some(partition) = partitions.get_mut(id) else { return };
        if !is_in_sync || !partition.is_open() {
            return;
        }
        let name = partition.name();
        let old = self.old_copies.remove(&id).expect("the caller has listed it");

        // The leader has the same history if it wrote the last record in the same epoch, or has
        // compacted that epoch away.
        let log = &mut partition.log;
        let has_all = log.log_end_offset() >= old.end
            && log.epoch_of(old.end.plus(-1)) <= old.last_epoch
            && !old.is_needed;
        if has_all {
            info!(target: target::REPLICATION, partition = name, "this replica is complete again");
            log.remove_quietly(old.path, &mut cx.ops);
        } else {
            cx.counters.replicas_set_aside.add(1);
            warn!(
                target: target::REPLICATION,
                partition = name,
                "{} may have records that the leader lacks; recover them, then delete it",
                old.path.display()
            );
        }
    }
}

/// Whether a log is only a part of what enough in-sync replicas have. It is shortened, or its
/// leader has accepted its last epoch and has committed records beyond its end.
fn is_superseded(cx: &Context, partition: &Partition, mismatch: Option<Mismatch>) -> bool {
    let (Some(replica), Some(metadata)) = (&partition.replica, cx.partition_metadata(partition.id))
    else {
        return false;
    };
    // A second in-sync replica covers damage on the leader, which a follower cannot see.
    let copies_min = replica.min_isr.max(2).min(metadata.replicas.len().saturating_sub(1)).max(1);
    matches!(mismatch, Some(Mismatch::BehindCompaction | Mismatch::Shortened))
        && metadata.isr.len() >= copies_min
}

/// Whether a replica still has to catch up, and has a leader from which it can.
fn is_copying(cx: &Context, partitions: &Partitions, id: PartitionId) -> bool {
    let own_id = BrokerId(cx.setup.node_id);
    !partitions.get(id).is_some_and(Partition::has_failed)
        && cx.partition_metadata(id).is_some_and(|metadata| {
            metadata.leader != BrokerId::NONE
                && metadata.replicas.contains(&own_id)
                && !metadata.isr.contains(&own_id)
        })
}

impl Replicas {
    /// Stops a follower that differs from its leader, so that it leaves the ISR and is rebuilt.
    #[cold]
    pub(in crate::shard::replicas) fn on_mismatch(
        &mut self,
        cx: &Context,
        id: PartitionId,
        mismatch: Mismatch,
    ) {
        let stage = Stage::Outside { since: cx.now.mono, mismatch: Some(mismatch) };
        self.rebuilds.set_stage(id, Some(stage));
        self.reports.check_soon(cx, &mut self.deadlines);
    }

    /// Advances all incomplete replicas, as part of the periodic check.
    pub(in crate::shard::replicas) fn check_rebuilds(&mut self, cx: &mut Context) {
        for id in self.scrubber.damaged().partitions() {
            self.rebuilds.stages.entry(id).or_insert(Stage::Damaged);
        }

        self.rebuilds.permits.retain(|id, _| is_copying(cx, &self.partitions, *id));
        for id in self.rebuilds.stages.keys().copied().collect::<Vec<_>>() {
            self.advance_rebuild_stage(cx, id);
            self.maybe_rebuild(cx, id);
        }
        for id in self.rebuilds.old_copies.keys().copied().collect::<Vec<_>>() {
            self.rebuilds.maybe_remove_old_copy(cx, &mut self.partitions, id);
        }
    }

    /// Follows a change of a partition's leader or ISR.
    pub(in crate::shard::replicas) fn update_rebuild_stage(
        &mut self,
        cx: &Context,
        id: PartitionId,
    ) {
        if self.rebuilds.permits.contains_key(&id) {
            // The next rebuild may be waiting for this one.
            self.reports.check_soon(cx, &mut self.deadlines);
        }
        if let Some(Stage::Outside {
            mismatch: mismatch @ Some(Mismatch::BehindCompaction), ..
        }) = self.rebuilds.stages.get_mut(&id)
            && let Some(partition) = self.partitions.get(id)
            && cx.partition_metadata(id).is_some_and(|metadata| {
                metadata.leader_epoch != partition.log.spec().leader_epoch.0
            })
        {
            // The new leader may have the deletions, or lack records. A fetch compares the logs again.
            *mismatch = None;
        }

        let is_shortened = self.partitions.get(id).is_some_and(|found| found.log.is_shortened());
        if is_shortened && !self.rebuilds.is_withdrawn(id) {
            self.on_mismatch(cx, id, Mismatch::Shortened);
        }

        self.scrubber().retry_repairs(cx, id);
        self.advance_rebuild_stage(cx, id);
    }

    /// Moves a replica to the stage that its damage and its partition's ISR call for.
    fn advance_rebuild_stage(&mut self, cx: &Context, id: PartitionId) {
        let Some(&stage) = self.rebuilds.stages.get(&id) else { return };
        let next = stage.next(cx, &self.partitions, self.scrubber.damaged(), id);
        self.rebuilds.set_stage(id, next);

        self.reports.request_full_check();
        if next != Some(stage) {
            self.followers.activate(id);
        }
    }

    /// Starts a replica again with an empty log, once nothing relies on its records.
    fn maybe_rebuild(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(&Stage::Outside { since, mismatch }) = self.rebuilds.stages.get(&id) else {
            return;
        };
        let partition = self.partitions.get(id).expect("a removed replica has no stage");
        let role = partition.replica.as_ref().map(|replica| &replica.role);
        let is_needed = mismatch.is_some()
            || self.scrubber.damaged().remedy(cx.now.mono, id) == Some(Remedy::Rebuild);
        let is_possible = matches!(role, Some(Role::Following { is_ahead: false, .. }))
            && partition.is_open()
            && cx.now.mono >= since.plus_ms(OUTSIDE_MS)
            && !cx.is_stopping()
            && !self.moves.is_switching_dirs();
        if !is_needed || !is_possible {
            return;
        }

        if let Some(disposal) = self.rebuilds.admit(cx, partition, mismatch) {
            self.rebuild(cx, id, mismatch, disposal);
        }
    }

    fn rebuild(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        mismatch: Option<Mismatch>,
        disposal: Disposal,
    ) {
        let partition = self.partitions.get(id).expect("the rebuild was just admitted");
        let name = partition.name();
        let end = partition.log.high_watermark();
        let last_epoch = partition.log.epoch_of(end.plus(-1));
        // The new log must not inherit the old one's compaction progress.
        let cleaner_key = CleanerKey::of(partition);
        cx.send(ShardId(0), ReplicaMessage::Cleaned(cleaner_key, Offset(0)));

        // These outlive the removal of the replica. An interrupted rebuild keeps only its first copy.
        let permit = self.rebuilds.permits.remove(&id);
        let mut old = self.rebuilds.old_copies.remove(&id);
        if disposal == Disposal::Delete || old.is_some() && is_superseded(cx, partition, mismatch) {
            self.delete_partition(cx, id);
        } else {
            let path = self.rename_partition_to_stray(cx, id).expect("the replica exists");
            old = Some(OldCopy { path, end, last_epoch, is_needed: false });
        }

        let reason = match mismatch {
            Some(Mismatch::BehindCompaction) => "was behind for longer than delete.retention.ms",
            Some(Mismatch::MissingStart) => "lacks the first offsets of a compacted log",
            Some(Mismatch::Shortened) => "lacks the oldest records of its partition",
            None => "cannot be repaired in place",
        };
        let fate = match &old {
            Some(old) => format!("{} is kept until then", old.path.display()),
            None => "the outdated copy is deleted to make room".to_owned(),
        };
        warn!(
            target: target::REPLICATION,
            partition = name,
            "this replica {reason}, so it is copied again from the leader; {fate}"
        );
        cx.counters.replica_rebuilds.add(1);
        self.rebuilds.permits.extend(permit.map(|permit| (id, permit)));
        self.rebuilds.old_copies.extend(old.map(|old| (id, old)));
    }
}
