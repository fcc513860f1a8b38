//! The rounds of retention by disk, which shard 0 runs for each disk.
//!
//! ```text
//! all shards survey their logs ─▶ measure again ─▶ how much? ─▶ which segments? ─▶ on which replicas?
//!          survey.rs                                room.rs        policy.rs          decision.rs
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_engine::{DiskBudget, DiskUsage, Eviction, SpaceLevel};
use millrace_io::Mono;
use millrace_replication::BrokerId;
use millrace_wire::Uuid;
use tracing::{info, warn};

use super::SpaceMessage;
use super::decision::{Evidence, Remedy, Role, decide};
use super::peers::{Peers, REPORT_MS};
use super::policy::{self, Choice};
use super::room::{Limiter, Room};
use super::shortened::{ShortenedLog, restorable};
use super::survey::Survey;
use crate::logging::target;
use crate::shard::context::{Context, PartitionId};

/// The pause between two rounds, in milliseconds. It grows with the segments that a round lists.
const PAUSE_MS: u64 = 20;
const SEGMENTS_PER_PAUSE_MS: u64 = 20;
/// The pause on a disk with room, in milliseconds.
const IDLE_MS: u64 = 5_000;
/// How long a disk beyond its tolerance waits for the others, in milliseconds.
const ALONE_MS: u64 = 5_000;
/// The same wait once half of the reserve is used.
const URGENT_ALONE_MS: u64 = 250;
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
    #[error("most replicas have room or are down, and no complete one can take over from this one")]
    Replicas,
}

/// The bytes of the chosen segments, by their fate.
#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    offloaded: u64,
    deleted: u64,
    /// The other replicas have room for these.
    disputed: u64,
    has_shortened: bool,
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
    shortened: BTreeMap<PartitionId, ShortenedLog>,
    /// The shortage that the other brokers are sent, and until when a smaller one does not replace it.
    lacking: (u64, Mono),
    /// The size of the logs before recent deletions, and until when reports may not reflect those.
    before_deletions: Option<(u64, Mono)>,
    /// Since when the disk has lacked more than its tolerance although other replicas have room.
    alone_since: Option<Mono>,
    /// Since when the disk has had room for complete replicas.
    room_since: Option<Mono>,
    /// The topics whose replicas on this disk should not lead.
    yielding: BTreeSet<Uuid>,
    obstacle: Option<Obstacle>,
}

impl Rounds {
    /// Returns the disk's capacity, and the bytes that it lacks for complete replicas.
    pub(super) const fn shortage(&self) -> (u64, u64) {
        (self.room.capacity, self.lacking.0)
    }

    pub(super) fn shortened(&self) -> impl Iterator<Item = PartitionId> + Clone {
        self.shortened.keys().copied()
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
        match self.stage {
            Stage::Idle => return self.maybe_begin(cx, dir, usage),
            Stage::Measuring(earlier) if usage.measurements > earlier => {
                self.finish(cx, peers, dir, usage);
            }
            Stage::Surveying(_) | Stage::Measuring(_) => {}
        }
        None
    }

    fn maybe_begin(&mut self, cx: &mut Context, dir: usize, usage: DiskUsage) -> Option<Mono> {
        if std::mem::replace(&mut self.percent, usage.percent_max) != usage.percent_max {
            self.limiter = Limiter::default();
            self.due_at = cx.now.mono;
        }

        let estimate = Room::new(usage, cx.disk_budgets[dir].logs().bytes);
        let begins_at = if estimate.excess() > 0 { self.next_at } else { self.due_at };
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
        let survey = std::mem::take(&mut self.survey);
        let segments: usize = survey.logs.iter().map(|(_, segments)| segments.len()).sum();
        let now = cx.now.mono;
        self.stage = Stage::Idle;
        self.next_at = now.plus_ms(PAUSE_MS + segments as u64 / SEGMENTS_PER_PAUSE_MS);
        self.due_at = now.plus_ms(REPORT_MS);
        if self.lacking.1 <= now {
            self.lacking.0 = 0;
        }

        // Other topics would pay for a flooding one that is not open yet. On a full disk, it
        // may need space to open.
        if survey.is_partial && usage.level != SpaceLevel::Full {
            return;
        }

        let budget = Arc::clone(&cx.disk_budgets[dir]);
        let free_bytes = usage.free_bytes.saturating_add(survey.freeing_bytes);
        self.room = Room::new(DiskUsage { free_bytes, ..usage }, budget.logs().bytes)
            .expecting(survey.saving_bytes, usage.headroom_bytes());
        self.shortened = survey.shortened;

        let wanted = self.limiter.limit(now, self.room, budget.written_bytes(), usage.level);
        let bytes = wanted.min(self.surveyed_bytes);
        let choices =
            policy::plan(&survey.logs, bytes, self.room.capacity, survey.totals.tiered_bytes);
        let yielding_before = self.yielding.len();
        let outcome = self.free(cx, peers, &choices);

        self.update_shortage(now, wanted, outcome);
        if self.yielding.len() != yielding_before {
            self.announce_yielding(cx, dir, yielding_before);
        }
        // A round in which the limiter allows nothing shows nothing new about the topics.
        let is_protected =
            if bytes > 0 { choices.is_empty() } else { self.obstacle == Some(Obstacle::Protected) };
        self.set_obstacle(cx, dir, self.find_obstacle(now, is_protected, outcome));

        if !survey.is_rebuilding {
            self.maybe_restore(cx, peers);
        }
        if self.lacking.0 == 0 && self.room.excess() == 0 && self.shortened.is_empty() {
            self.due_at = now.plus_ms(IDLE_MS);
        }
    }

    /// Frees the chosen segments as far as the other replicas allow. Those that must stay are not
    /// replaced by others, so that no topic pays for having fewer replicas.
    fn free(&mut self, cx: &mut Context, peers: &mut Peers, choices: &[Choice]) -> Outcome {
        let now = cx.now.mono;
        self.before_deletions.take_if(|(_, until)| *until <= now);
        let unreported =
            self.before_deletions.map_or(0, |(stored, _)| stored.saturating_sub(self.room.stored));

        let mut outcome = Outcome::default();
        let mut evictions = BTreeMap::new();
        let mut shortenings = BTreeMap::new();
        for &Choice { partition: id, end, bytes, eviction } in choices {
            // The topic may have been deleted since the survey.
            let Some(metadata) = cx.partition_metadata(id) else { continue };
            if eviction == Eviction::Offload {
                outcome.offloaded += bytes;
                evictions.insert(id, end);
                continue;
            }

            let remedy = self.remedy(cx, peers, id, unreported + outcome.deleted);
            if remedy == Remedy::Delete {
                outcome.deleted += bytes;
                evictions.insert(id, end);
                peers.notify_leader(metadata, id, end);
                self.before_deletions.get_or_insert((self.room.stored, now.plus_ms(FEEDBACK_MS)));
                continue;
            }

            outcome.disputed += bytes;
            if remedy != Remedy::Wait {
                self.yielding.insert(id.topic);
            }
            if remedy == Remedy::Shorten {
                outcome.has_shortened = true;
                shortenings.insert(id, end);
            }
        }

        for (id, end) in evictions {
            cx.send(cx.owner_of(id), SpaceMessage::Evict(id, end));
        }
        for (id, end) in shortenings {
            cx.send(cx.owner_of(id), SpaceMessage::Shorten(id, end));
        }
        outcome
    }

    /// Collects the evidence on a partition, whose other replicas are about to gain `freed` bytes.
    fn remedy(&self, cx: &Context, peers: &Peers, id: PartitionId, freed: u64) -> Remedy {
        let metadata = cx.partition_metadata(id).expect("the caller has found it");
        let own_id = BrokerId(cx.setup.node_id);
        let now = cx.now.mono;
        let counts = |broker: &BrokerId| {
            metadata.replicas.contains(broker) && !metadata.adding_replicas.contains(broker)
        };

        let role = if metadata.leader == BrokerId::NONE || !counts(&own_id) {
            Role::Inactive
        } else if metadata.leader == own_id {
            Role::Leader
        } else {
            Role::Follower { has_complete_leader: peers.is_complete(now, metadata.leader, id) }
        };
        let others =
            || metadata.replicas.iter().filter(|broker| **broker != own_id && counts(broker));
        let room = |broker: &BrokerId| peers.room(cx, metadata, *broker, freed, self.room);
        let is_urgent = self.room.excess() >= self.room.reserve / 2;

        decide(Evidence {
            role,
            is_shortened: self.shortened.contains_key(&id),
            peers: &others().map(room).collect::<Vec<_>>(),
            shortened_peers: others()
                .filter(|broker| !peers.is_complete(now, **broker, id))
                .count(),
            is_short_alone: self
                .is_alone_for(now, if is_urgent { URGENT_ALONE_MS } else { ALONE_MS }),
        })
    }

    fn is_alone_for(&self, now: Mono, ms: u64) -> bool {
        self.alone_since.is_some_and(|since| since.plus_ms(ms) <= now)
    }

    /// Updates what the disk lacks. The records that it has dropped alone still count.
    fn update_shortage(&mut self, now: Mono, wanted: u64, outcome: Outcome) {
        let missing =
            self.shortened.values().map(|log| log.missing_bytes).fold(0, u64::saturating_add);
        let with_missing =
            |bytes: u64| bytes.saturating_add(missing).saturating_sub(self.room.spare());
        // Room that no deletion here would gain is no reason for others to delete.
        let deletable =
            wanted.saturating_sub(outcome.offloaded).min(outcome.deleted + outcome.disputed);
        let lacking = with_missing(deletable);
        let lacking_alone = with_missing(deletable.saturating_sub(outcome.deleted));

        // The other replicas must see a shortage even if this round has ended it.
        if lacking >= self.lacking.0 {
            self.lacking = (lacking, now.plus_ms(REPORT_MS));
        }

        if lacking_alone > self.room.tolerance() {
            self.alone_since.get_or_insert(now);
        } else {
            self.alone_since = None;
        }
        if lacking_alone == 0 {
            self.yielding.clear();
        }

        if self.room.spare() > missing.saturating_add(self.room.tolerance()) {
            self.room_since.get_or_insert(now);
        } else {
            self.room_since = None;
        }
    }

    fn announce_yielding(&self, cx: &mut Context, dir: usize, previous_count: usize) {
        let path = cx.setup.log_dirs[dir].path.display();
        if self.yielding.is_empty() {
            info!(target: target::STORAGE, "{path}: the disk has as much room as those of other replicas again");
        } else if previous_count == 0 {
            warn!(
                target: target::STORAGE,
                event = "disk_short",
                "{path}: the disk lacks room that other replicas have, so its largest topics are \
                 led elsewhere and keep fewer records here"
            );
        }

        let topics = Arc::new(self.yielding.clone());
        cx.send_all(|| SpaceMessage::Yield { dir, topics: Arc::clone(&topics) });
    }

    /// Has one shortened replica copied again, if the disk has room for that.
    fn maybe_restore(&self, cx: &mut Context, peers: &Peers) {
        let Some(since) = self.room_since else { return };
        let now = cx.now.mono;
        let mut logs = restorable(&self.shortened, self.room.spare(), now.since(since) / 1_000_000);
        if let Some((id, _)) = logs.find(|(id, leader)| peers.is_complete(now, *leader, *id)) {
            cx.send(cx.owner_of(id), SpaceMessage::Restore(id));
        }
    }

    fn find_obstacle(&self, now: Mono, is_protected: bool, outcome: Outcome) -> Option<Obstacle> {
        if self.room.excess() == 0 {
            None
        } else if is_protected {
            Some(Obstacle::Protected)
        } else if self.room.excess() <= self.room.tolerance() || outcome.offloaded > 0 {
            // Tiered copies wait for their upload, and count as protected if that takes too long.
            None
        } else if self.limiter.is_futile() {
            Some(Obstacle::Futile)
        } else {
            let is_stuck = outcome.disputed > 0 && !outcome.has_shortened;
            (is_stuck && self.is_alone_for(now, 2 * ALONE_MS)).then_some(Obstacle::Replicas)
        }
    }

    fn set_obstacle(&mut self, cx: &Context, dir: usize, obstacle: Option<Obstacle>) {
        if std::mem::replace(&mut self.obstacle, obstacle) == obstacle {
            return;
        }

        let path = cx.setup.log_dirs[dir].path.display();
        if let Some(obstacle) = obstacle {
            warn!(
                target: target::STORAGE,
                event = "retention_blocked",
                "{path}: the disk has reached millrace.retention.disk.percent, but {obstacle}"
            );
        } else {
            info!(target: target::STORAGE, "{path}: retention by disk is no longer blocked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_that_nothing_relieves_reports_an_obstacle() {
        let disputed = Outcome { disputed: 1, ..Outcome::default() };
        for (stored, is_protected, outcome, alone_ms, expected) in [
            (800, true, disputed, 60_000, None),
            (810, true, disputed, 0, Some(Obstacle::Protected)),
            (850, false, disputed, 60_000, None),
            (860, false, disputed, ALONE_MS, None),
            (860, false, disputed, 60_000, Some(Obstacle::Replicas)),
            (860, false, Outcome { offloaded: 1, ..disputed }, 60_000, None),
            (860, false, Outcome { has_shortened: true, ..disputed }, 60_000, None),
        ] {
            let room = Room { stored, capacity: 1000, reserve: 200, is_dedicated: true };
            let rounds = Rounds { room, alone_since: Some(Mono(0)), ..Rounds::default() };
            let obstacle = rounds.find_obstacle(Mono(0).plus_ms(alone_ms), is_protected, outcome);
            assert_eq!(obstacle, expected, "{stored}, {outcome:?}");
        }
    }
}
