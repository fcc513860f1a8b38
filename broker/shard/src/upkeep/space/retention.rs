//! The rounds of retention by disk, which shard 0 runs for each disk.
//!
//! ```text
//! all shards survey their logs ─▶ measure again ─▶ how much? ─▶ which segments? ─▶ may the start move?
//!          survey.rs                                room.rs        policy.rs          decision.rs
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_engine::{DiskBudget, DiskUsage, Eviction, SpaceLevel};
use millrace_io::Mono;
use millrace_logging::target;
use millrace_replication::BrokerId;
use tracing::{info, warn};

use super::SpaceMessage;
use super::decision::{Evidence, PeerRoom, moves_start};
use super::history::{FILE_NAME, HistoryFile};
use super::peers::{Peers, REPORT_MS, VALID_MS};
use super::policy::{self, Choice};
use super::room::{Limiter, Shortages};
use super::survey::Survey;
use crate::context::{Context, PartitionId};
use crate::replicas::sizes::scale;
use crate::shared::limits::{OwnLimit, Room};

/// The pause between two rounds, in milliseconds. It grows with the segments that a round lists.
const PAUSE_MS: u64 = 20;
const SEGMENTS_PER_PAUSE_MS: u64 = 20;
/// The pause on a disk with room, in milliseconds.
const IDLE_MS: u64 = 5_000;
/// A disk counts as short once it has lacked room that others have for this many milliseconds.
const SHORT_MS: u64 = 5_000;
/// How long the other brokers' reports may take to reflect a deletion, in milliseconds.
const FEEDBACK_MS: u64 = 3 * REPORT_MS;

#[derive(Clone, Copy, Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// This many shards have yet to list their segments.
    Surveying(u16),
    /// The plan waits for a later measurement than this one, which may still include segments that
    /// the survey found gone.
    Measuring(u64),
}

/// Why a disk stays above its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Obstacle {
    #[error(
        "no topic on it allows a deletion that would help; check millrace.retention.min.ms, \
         compacted topics and the object store"
    )]
    Protected,
    #[error("deleting records does not free enough space; check for snapshots and other files")]
    Futile,
    #[error(
        "other files take its room, and no records are deleted for them unless most replicas lack \
         room too; the node leaves its ISRs when the disk is full"
    )]
    OtherFiles,
    #[error("the leaders of its largest topics have not reported that they use this setting")]
    Leaders,
}

/// The bytes of the chosen segments, by their fate.
#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    offloaded: u64,
    deleted: u64,
    /// The other replicas have room for these.
    disputed: u64,
}

/// The state of retention on one disk.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    stage: Stage,
    survey: Survey,
    /// The most bytes that the survey suffices to free.
    surveyed_bytes: u64,
    /// The earliest and the latest start of the next round.
    next_at: Mono,
    due_at: Mono,
    percent: Option<u64>,
    limiter: Limiter,
    room: Room,
    own_limit: OwnLimit,
    pub(super) history_file: HistoryFile,
    /// The replicas that have not been in sync on the disk.
    arriving: BTreeSet<PartitionId>,
    shortages: Shortages,
    /// The size of the logs before recent deletions, and until when reports may not reflect those.
    before_deletions: Option<(u64, Mono)>,
    /// Whether the latest round found only segments for which the other replicas have room.
    is_disputed: bool,
    /// Since when other files have left the logs less than their own limit, and no majority agrees.
    short_since: Option<Mono>,
    obstacle: Option<Obstacle>,
}

impl Rounds {
    /// Returns the disk's capacity, and the bytes that it lacks at its latest measurement.
    pub(super) fn shortage(&self, budget: &DiskBudget) -> (u64, u64) {
        let estimate = Room::new(budget.usage(), budget.logs().bytes);
        (self.room.capacity, self.shortages.latest().min(estimate.excess()))
    }

    pub(super) fn arriving(&self) -> impl Iterator<Item = PartitionId> + Clone {
        self.arriving.iter().copied()
    }

    pub(super) const fn is_blocked(&self) -> bool {
        self.obstacle.is_some()
    }

    /// Takes the next step after a measurement. Returns when to call it again without one.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        peers: &mut Peers,
        dir: usize,
        usage: DiskUsage,
    ) -> Option<Mono> {
        self.history_file.advance(cx, dir, usage.total_bytes);
        match self.stage {
            Stage::Idle => return self.maybe_begin(cx, peers, dir, usage),
            Stage::Measuring(earlier) if usage.measurements > earlier => {
                self.finish(cx, peers, dir, usage);
            }
            Stage::Surveying(_) | Stage::Measuring(_) => {}
        }
        None
    }

    fn maybe_begin(
        &mut self,
        cx: &mut Context,
        peers: &Peers,
        dir: usize,
        usage: DiskUsage,
    ) -> Option<Mono> {
        if std::mem::replace(&mut self.percent, usage.percent_max) != usage.percent_max {
            self.limiter = Limiter::default();
            self.due_at = cx.now.mono;
        }

        let estimate = Room::new(usage, cx.disk_budgets[dir].logs().bytes);
        // Other files can keep a disk above the percentage for good, which needs no frequent rounds.
        let is_settled = self.is_disputed
            && estimate.stored <= self.own_limit.bytes
            && !peers.is_any_lacking(cx.now.mono);
        let is_urgent = estimate.excess() > 0 && !is_settled;
        let begins_at = if is_urgent { self.next_at } else { self.due_at };
        if cx.now.mono < begins_at {
            return Some(begins_at);
        }

        // The logs keep growing during the round.
        let bytes =
            if estimate.excess() > 0 { estimate.excess() + estimate.tolerance() } else { 0 };
        self.surveyed_bytes = bytes;
        self.stage = Stage::Surveying(cx.setup.shards);
        cx.send_all(|| SpaceMessage::RequestSurvey { dir, bytes });
        None
    }

    pub(super) fn on_survey(&mut self, budget: &DiskBudget, survey: Survey) {
        let Stage::Surveying(pending) = self.stage else {
            debug_assert!(false, "no survey was requested");
            return;
        };
        self.survey.add(survey);

        if pending > 1 {
            self.stage = Stage::Surveying(pending - 1);
        } else {
            self.stage = Stage::Measuring(budget.usage().measurements);
            budget.set_logs(self.survey.totals);
            budget.request_measurement();
        }
    }

    fn finish(&mut self, cx: &mut Context, peers: &mut Peers, dir: usize, usage: DiskUsage) {
        let mut survey = std::mem::take(&mut self.survey);
        let segments: usize = survey.logs.iter().map(|(_, segments)| segments.len()).sum();
        let now = cx.now.mono;
        self.stage = Stage::Idle;
        self.next_at = now.plus_ms(PAUSE_MS + segments as u64 / SEGMENTS_PER_PAUSE_MS);
        self.due_at = now.plus_ms(REPORT_MS);

        // Other topics would pay for a flooding one that is not open yet. On a full disk, it
        // may need space to open.
        if survey.is_partial && usage.level != SpaceLevel::Full {
            return self.shortages.record(now, 0, 2 * VALID_MS);
        }

        let budget = Arc::clone(&cx.disk_budgets[dir]);
        let stored = budget.logs().bytes;
        let free_bytes = usage.free_bytes.saturating_add(survey.freeing_bytes);
        self.room = Room::new(DiskUsage { free_bytes, ..usage }, stored)
            .without(survey.moving_bytes)
            .expecting(survey.saving_bytes, usage.headroom_bytes());
        let size_bytes = cx.setup.shared.limits.disks.with(dir, |disk| disk.history.size_bytes);
        self.own_limit = OwnLimit::new(usage, stored, size_bytes);
        self.arriving = std::mem::take(&mut survey.arriving);

        let wanted = self.limiter.limit(now, self.room, budget.written_bytes(), usage.level);
        let bytes = wanted.min(self.surveyed_bytes);
        let lacks_leaders = protect_leaderless(cx, peers, &mut survey.logs);
        let choices =
            policy::plan(&survey.logs, bytes, self.room.capacity, survey.totals.tiered_bytes);

        // Only the stored history shows whether other data has lowered the disk's size.
        let required = stored.saturating_sub(survey.extra_bytes);
        let is_known = self.history_file.is_read();
        let own_excess = if is_known { required.saturating_sub(self.own_limit.bytes) } else { 0 };
        let outcome = self.free(cx, peers, &choices, own_excess);
        self.update_shortage(now, wanted, outcome);

        // A round in which the limiter allows nothing shows nothing new about the topics.
        let protection = if bytes == 0 {
            self.obstacle
                .filter(|obstacle| matches!(obstacle, Obstacle::Protected | Obstacle::Leaders))
        } else {
            choices.is_empty().then_some(if lacks_leaders {
                Obstacle::Leaders
            } else {
                Obstacle::Protected
            })
        };
        self.set_obstacle(cx, dir, self.find_obstacle(now, protection, outcome), size_bytes);

        cx.setup.shared.limits.disks.with(dir, |disk| {
            disk.extra_bytes = survey.extra_bytes;
            disk.has_nothing_to_delete =
                matches!(self.obstacle, Some(Obstacle::Protected | Obstacle::Futile));
            disk.used_permille = scale(1_000, required, self.own_limit.bytes);
            disk.topics = if usage.percent_max.is_some() { survey.topics } else { BTreeSet::new() };
        });
        if self.room.excess() == 0 && self.arriving.is_empty() {
            self.due_at = now.plus_ms(IDLE_MS);
        }
    }

    /// Frees the chosen segments as far as that is allowed. Those that must stay are not replaced by
    /// others, so that no topic pays for having fewer replicas.
    fn free(
        &mut self,
        cx: &mut Context,
        peers: &mut Peers,
        choices: &[Choice],
        own_excess: u64,
    ) -> Outcome {
        let now = cx.now.mono;
        self.before_deletions.take_if(|(_, until)| *until <= now);
        let unreported =
            self.before_deletions.map_or(0, |(stored, _)| stored.saturating_sub(self.room.stored));

        let own_id = BrokerId(cx.setup.node_id);
        let is_copying = self.arriving.iter().any(|id| {
            cx.partition_metadata(*id).is_some_and(|found| !found.adding_replicas.contains(&own_id))
        });

        let mut outcome = Outcome::default();
        let mut evictions = BTreeMap::new();
        for &Choice { partition: id, end, bytes, eviction } in choices {
            // The topic may have been deleted since the survey.
            let Some(metadata) = cx.partition_metadata(id) else { continue };
            if eviction == Eviction::Offload {
                outcome.offloaded += bytes;
                evictions.insert(id, end);
                continue;
            }

            let freed = unreported + outcome.deleted;
            let others = metadata
                .replicas
                .iter()
                .filter(|broker| **broker != own_id && !metadata.adding_replicas.contains(broker));
            let room = |broker: &BrokerId| {
                let room = peers.room(cx, id, *broker, freed, self.room.capacity, &self.shortages);
                // A new disk could choose only among the partitions that it has finished, and those
                // would pay for all. A broker with every replica makes the choice instead.
                let defers = room == PeerRoom::Lacking && is_copying && peers.is_complete(*broker);
                if defers { PeerRoom::Enough } else { room }
            };
            let evidence = Evidence {
                has_been_in_sync: !self.arriving.contains(&id),
                exceeds_own_limit: own_excess > outcome.offloaded + outcome.deleted,
                is_nearly_full: self.room.excess().saturating_sub(outcome.deleted)
                    > self.room.reserve / 2,
                peers: &others.map(room).collect::<Vec<_>>(),
            };
            if !moves_start(evidence) {
                outcome.disputed += bytes;
                continue;
            }

            outcome.deleted += bytes;
            self.before_deletions.get_or_insert((self.room.stored, now.plus_ms(FEEDBACK_MS)));
            if metadata.leader == own_id {
                evictions.insert(id, end);
            } else {
                peers.request_start(metadata, id, end);
            }
        }

        for (id, end) in evictions {
            cx.send(cx.owner_of(id), SpaceMessage::Evict(id, end));
        }
        outcome
    }

    fn update_shortage(&mut self, now: Mono, wanted: u64, outcome: Outcome) {
        // Room that no deletion here would gain is no reason for others to delete.
        let lacking =
            wanted.saturating_sub(outcome.offloaded).min(outcome.deleted + outcome.disputed);
        self.shortages.record(now, lacking, 2 * VALID_MS);
        self.is_disputed = outcome.disputed > 0 && outcome.offloaded + outcome.deleted == 0;

        let is_short = self.room.capacity < self.own_limit.tolerated_bytes
            && lacking.saturating_sub(outcome.deleted) > self.room.tolerance();
        if is_short {
            self.short_since.get_or_insert(now);
        } else {
            self.short_since = None;
        }
    }

    fn find_obstacle(
        &self,
        now: Mono,
        protection: Option<Obstacle>,
        outcome: Outcome,
    ) -> Option<Obstacle> {
        if self.room.excess() == 0 {
            None
        } else if protection == Some(Obstacle::Protected) {
            protection
        } else if self.room.excess() <= self.room.tolerance() || outcome.offloaded > 0 {
            // Tiered copies wait for their upload, and count as protected if that takes too long.
            None
        } else if self.limiter.is_futile() {
            Some(Obstacle::Futile)
        } else {
            let is_short = self.short_since.is_some_and(|since| since.plus_ms(SHORT_MS) <= now);
            protection.or(is_short.then_some(Obstacle::OtherFiles))
        }
    }

    fn set_obstacle(
        &mut self,
        cx: &Context,
        dir: usize,
        obstacle: Option<Obstacle>,
        size_bytes: u64,
    ) {
        if std::mem::replace(&mut self.obstacle, obstacle) == obstacle {
            return;
        }

        let path = cx.setup.log_dirs[dir].path.display();
        let Some(obstacle) = obstacle else {
            return info!(target: target::STORAGE, "{path}: retention by disk is no longer blocked");
        };

        let is_short = obstacle == Obstacle::OtherFiles;
        warn!(
            target: target::STORAGE,
            event = if is_short { "disk_short" } else { "retention_blocked" },
            "{path}: the disk has reached millrace.retention.disk.percent, but {obstacle}"
        );
        if is_short && cx.disk_budgets[dir].usage().total_bytes < size_bytes / 10 * 9 {
            warn!(
                target: target::STORAGE,
                "{path}: the disk once had {size_bytes} bytes, and the difference counts as other \
                 files; if it is smaller for good, stop the node and remove {FILE_NAME}"
            );
        }
    }
}

/// Keeps the records of the logs whose leader would not move their start. Returns whether there are any.
fn protect_leaderless(cx: &Context, peers: &Peers, logs: &mut policy::Logs) -> bool {
    let mut has_any = false;
    for (id, segments) in logs {
        let leader = cx.partition_metadata(*id).map_or(BrokerId::NONE, |metadata| metadata.leader);
        if leader.0 == cx.setup.node_id || peers.is_reporting(cx.now.mono, leader) {
            continue;
        }

        for segment in segments {
            has_any |= segment.eviction.take_if(|eviction| *eviction == Eviction::Delete).is_some();
        }
    }
    has_any
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_nothing_relieves_reports_an_obstacle() {
        let disputed = Outcome { disputed: 1, ..Outcome::default() };
        let [protected, leaders] = [Obstacle::Protected, Obstacle::Leaders].map(Some);
        for (stored, protection, outcome, short_ms, expected) in [
            (800, protected, disputed, 60_000, None),
            (810, protected, disputed, 0, protected),
            (850, leaders, disputed, 60_000, None),
            (860, leaders, disputed, 0, leaders),
            (860, None, disputed, SHORT_MS - 1, None),
            (860, None, disputed, SHORT_MS, Some(Obstacle::OtherFiles)),
            (860, None, Outcome { offloaded: 1, ..disputed }, 60_000, None),
        ] {
            let room = Room { stored, capacity: 1000, reserve: 200 };
            let rounds = Rounds { room, short_since: Some(Mono(0)), ..Rounds::default() };
            let obstacle = rounds.find_obstacle(Mono(0).plus_ms(short_ms), protection, outcome);
            assert_eq!(obstacle, expected, "{stored}, {outcome:?}");
        }
    }
}
