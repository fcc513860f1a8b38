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

use std::collections::BTreeMap;
use std::path::PathBuf;

use millrace_engine::{LeaderEpoch, Offset, RebuildPermit, RebuildRefusal, Shortfall};
use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_replication::BrokerId;
use tracing::{info, warn};

use crate::context::{Context, PartitionId};
use crate::replicas::sizes::stored_bytes;
use crate::replicas::{Integrity, Mismatch, Partition, Partitions};
use crate::upkeep::compaction::checkpoints::CleanerKey;
use crate::upkeep::integrity::damage::{DamagedSegments, Remedy};
use crate::upkeep::waits::{Waits, Work};
use crate::upkeep::{UpkeepMessage, UpkeepMut};

/// How long a replica stays outside the ISR before it is emptied, ms. The leader may still have
/// proposed to add it after its last fetch.
const OUTSIDE_MS: u64 = 1_000;
/// How long a rebuild waits for space before it does without the old copy, ms. The previous rebuild's
/// old copy may still be being deleted.
const SPACE_WAIT_MS: u64 = 5_000;
/// A rebuild begins only if the leader has responded within this time, ns.
const LEADER_SILENCE_NS_MAX: u64 = 3_000_000_000;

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
pub(in crate::upkeep) struct Rebuilds {
    stages: BTreeMap<PartitionId, Stage>,
    old_copies: BTreeMap<PartitionId, OldCopy>,
    /// The replicas that are being copied again.
    permits: BTreeMap<PartitionId, RebuildPermit>,
    /// The replicas without space for a second copy, with the end of their wait if that lies ahead.
    without_space: BTreeMap<PartitionId, Option<Mono>>,
}

impl Rebuilds {
    pub(in crate::upkeep) fn forget(&mut self, id: PartitionId) {
        self.stages.remove(&id);
        self.old_copies.remove(&id);
        self.permits.remove(&id);
        self.without_space.remove(&id);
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

    /// Records that the leader skipped offsets of a log that is not compacted.
    #[cold]
    pub(in crate::upkeep) fn on_gap_copied(&mut self, id: PartitionId) {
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
        waits: &mut Waits,
    ) -> Option<Disposal> {
        let id = partition.id;
        let Some(budget) = cx.disk_budgets.get(partition.log_dir) else {
            return Some(Disposal::Keep);
        };

        let bytes = stored_bytes(cx, &partition.log);
        let (permit, disposal) = match budget.begin_rebuild(bytes) {
            Ok(permit) => (permit, Disposal::Keep),
            Err(RebuildRefusal::Busy) => {
                self.without_space.remove(&id);
                return None;
            }
            Err(RebuildRefusal::NoSpace) => {
                if !self.has_waited_for_space(cx, partition) {
                    return None;
                }
                if !is_superseded(cx, partition, mismatch) {
                    let room = budget.expected_usage().growth_bytes_max();
                    let available = room.saturating_sub(budget.reserved_growth_bytes());
                    let shortfall = Shortfall::check(bytes, available).err()?;
                    waits.record(cx, partition, Work::Rebuild, shortfall, OUTSIDE_MS);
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

/// Whether a log is only a part of what enough in-sync replicas have. Its leader has accepted
/// its last epoch and has committed records beyond its end.
fn is_superseded(cx: &Context, partition: &Partition, mismatch: Option<Mismatch>) -> bool {
    let (Some(replica), Some(metadata)) = (&partition.replica, cx.partition_metadata(partition.id))
    else {
        return false;
    };
    // A second in-sync replica covers damage on the leader, which a follower cannot see.
    let copies_min = replica.min_isr.max(2).min(metadata.replicas.len().saturating_sub(1)).max(1);
    mismatch == Some(Mismatch::BehindCompaction) && metadata.isr.len() >= copies_min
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

impl UpkeepMut<'_> {
    /// Has a follower that differs from its leader leave the ISR, so that it can be rebuilt.
    pub(in crate::upkeep) fn on_mismatch(
        &mut self,
        cx: &Context,
        id: PartitionId,
        mismatch: Mismatch,
    ) {
        let stage = Stage::Outside { since: cx.now.mono, mismatch: Some(mismatch) };
        if self.replicas.partitions().contains(id) {
            self.set_stage(cx, id, Some(stage));
            self.replicas.report_soon(cx);
        }
    }

    fn set_stage(&mut self, cx: &Context, id: PartitionId, stage: Option<Stage>) {
        let integrity = match stage {
            None => Integrity::Intact,
            Some(Stage::Damaged) => Integrity::Damaged,
            Some(Stage::Leaving) => Integrity::Leaving,
            Some(Stage::Outside { .. }) => Integrity::Withdrawn,
        };
        self.state.rebuilds.set_stage(id, stage);
        self.replicas.set_integrity(cx, id, integrity);
    }

    /// Advances all incomplete replicas, as part of the periodic check.
    pub(in crate::upkeep) fn check_rebuilds(&mut self, cx: &mut Context) {
        for id in self.state.scrubber.damaged().partitions() {
            self.state.rebuilds.stages.entry(id).or_insert(Stage::Damaged);
        }

        self.state.rebuilds.permits.retain(|id, _| is_copying(cx, self.replicas.partitions(), *id));
        for id in self.state.rebuilds.stages.keys().copied().collect::<Vec<_>>() {
            self.advance_rebuild_stage(cx, id);
            self.maybe_rebuild(cx, id);
        }
        for id in self.state.rebuilds.old_copies.keys().copied().collect::<Vec<_>>() {
            self.state.rebuilds.maybe_remove_old_copy(cx, self.replicas.partitions_mut(), id);
        }
    }

    /// Follows a change of a partition's leader or ISR.
    pub(in crate::upkeep) fn update_rebuild_stage(&mut self, cx: &Context, id: PartitionId) {
        if self.state.rebuilds.permits.contains_key(&id) {
            // The next rebuild may be waiting for this one.
            self.replicas.report_soon(cx);
        }
        if let Some(Stage::Outside {
            mismatch: mismatch @ Some(Mismatch::BehindCompaction), ..
        }) = self.state.rebuilds.stages.get_mut(&id)
            && let Some(partition) = self.replicas.partitions().get(id)
            && cx.partition_metadata(id).is_some_and(|metadata| {
                metadata.leader_epoch != partition.log.spec().leader_epoch.0
            })
        {
            // The new leader may have the deletions, or lack records. A fetch compares the logs again.
            *mismatch = None;
        }

        self.scrubber().retry_repairs(cx, id);
        self.advance_rebuild_stage(cx, id);
    }

    /// Moves a replica to the stage that its damage and its partition's ISR call for.
    fn advance_rebuild_stage(&mut self, cx: &Context, id: PartitionId) {
        let Some(&stage) = self.state.rebuilds.stages.get(&id) else { return };
        let next = stage.next(cx, self.replicas.partitions(), self.state.scrubber.damaged(), id);
        self.set_stage(cx, id, next);
    }

    /// Starts a replica again with an empty log, once nothing relies on its records.
    fn maybe_rebuild(&mut self, cx: &mut Context, id: PartitionId) {
        let Some(&Stage::Outside { since, mismatch }) = self.state.rebuilds.stages.get(&id) else {
            return;
        };
        let partition = self.replicas.partitions().get(id).expect("a removed replica has no stage");
        let is_needed = mismatch.is_some()
            || self.state.scrubber.damaged().remedy(cx.now.mono, id) == Some(Remedy::Rebuild);
        // The metadata may name a leader that is dead, and will return without its records.
        let recently = Mono(cx.now.mono.0.saturating_sub(LEADER_SILENCE_NS_MAX));
        let is_possible = partition.has_complete_leader_since(since.max(recently))
            && partition.is_open()
            && cx.now.mono >= since.plus_ms(OUTSIDE_MS)
            && !cx.is_stopping()
            && !self.state.moves.is_switching_dirs();
        if !is_needed || !is_possible {
            return;
        }

        if let Some(disposal) =
            self.state.rebuilds.admit(cx, partition, mismatch, &mut self.state.waits)
        {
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
        let partition = self.replicas.partitions().get(id).expect("the rebuild was just admitted");
        let name = partition.name();
        let end = partition.log.high_watermark();
        let last_epoch = partition.log.epoch_of(end.plus(-1));
        // The new log must not inherit the old one's compaction progress.
        let cleaner_key = CleanerKey::of(partition);
        cx.send(ShardId(0), UpkeepMessage::Cleaned(cleaner_key, Offset(0)));

        // These outlive the removal of the replica. An interrupted rebuild keeps only its first copy.
        let permit = self.state.rebuilds.permits.remove(&id);
        let mut old = self.state.rebuilds.old_copies.remove(&id);
        if disposal == Disposal::Delete || old.is_some() && is_superseded(cx, partition, mismatch) {
            self.replicas.delete_log(cx, id);
        } else {
            let path = self.replicas.rename_log_to_stray(cx, id).expect("the replica exists");
            old = Some(OldCopy { path, end, last_epoch, is_needed: false });
        }
        self.forget(cx, id);

        let reason = match mismatch {
            Some(Mismatch::BehindCompaction) => "was behind for longer than delete.retention.ms",
            Some(Mismatch::MissingStart) => "lacks the first offsets of a compacted log",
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
        self.state.rebuilds.permits.extend(permit.map(|permit| (id, permit)));
        self.state.rebuilds.old_copies.extend(old.map(|old| (id, old)));
    }
}
