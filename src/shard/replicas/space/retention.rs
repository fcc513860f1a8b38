//! The rounds of retention by disk, which shard 0 runs for each disk.
//!
//! ```text
//! the disk is over its limit ─▶ all shards list their segments ─▶ measure again ─▶ plan ─▶ evict
//! ```

use millrace_engine::{DiskBudget, DiskUsage, SpaceLevel};
use millrace_io::Mono;
use tracing::{info, warn};

use super::{SpaceMessage, policy};
use crate::logging::target;
use crate::shard::context::Context;
use crate::shard::replicas::ReplicaMessage;

/// The pause between two rounds, in milliseconds. It grows with the segments that a round lists.
const PAUSE_MS: u64 = 20;
const SEGMENTS_PER_PAUSE_MS: u64 = 20;
/// How long a file system may take to report the space of a removed file, in milliseconds.
const FREEING_MS: u64 = 10_000;

/// What the logs of one or more shards occupy on a disk.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(super) logs: policy::Logs,
    /// The bytes that are already being deleted.
    pub(super) freeing_bytes: u64,
    /// Whether some logs are missing, because they are being opened or truncated.
    pub(super) is_partial: bool,
}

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

/// The state of retention on one disk.
#[derive(Debug, Default)]
pub(super) struct Rounds {
    stage: Stage,
    survey: Survey,
    next_at: Mono,
    /// The size to which the logs were last reduced, and until when no round goes below it.
    floor: Option<(u64, Mono)>,
    /// Whether the last round found nothing that it may delete.
    is_blocked: bool,
}

impl Rounds {
    /// Takes the next step after a measurement. Returns when to call it again without one.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        dir: usize,
        usage: DiskUsage,
    ) -> Option<Mono> {
        match self.stage {
            Stage::Idle if usage.excess_bytes() == 0 => self.set_blocked(cx, dir, false),
            Stage::Idle if cx.now.mono < self.next_at => return Some(self.next_at),
            Stage::Idle => {
                self.stage = Stage::Surveying(cx.setup.shards);
                cx.send_all(|| ReplicaMessage::Space(SpaceMessage::RequestSurvey(dir)));
            }
            Stage::Measuring(earlier) if usage.measurements > earlier => {
                self.finish(cx, dir, usage);
            }
            Stage::Surveying(_) | Stage::Measuring(_) => {}
        }
        None
    }

    pub(super) fn on_survey(&mut self, budget: &DiskBudget, survey: Survey) {
        let Stage::Surveying(pending) = self.stage else {
            debug_assert!(false, "no survey was requested");
            return;
        };
        self.survey.logs.extend(survey.logs);
        self.survey.freeing_bytes += survey.freeing_bytes;
        self.survey.is_partial |= survey.is_partial;

        if pending > 1 {
            self.stage = Stage::Surveying(pending - 1);
        } else {
            self.stage = Stage::Measuring(budget.usage().measurements);
            budget.request_measurement();
        }
    }

    fn finish(&mut self, cx: &mut Context, dir: usize, usage: DiskUsage) {
        let Survey { logs, freeing_bytes, is_partial } = std::mem::take(&mut self.survey);
        let segments = || logs.iter().flat_map(|(_, segments)| segments);
        let now = cx.now.mono;
        self.stage = Stage::Idle;
        self.next_at = now.plus_ms(PAUSE_MS + segments().count() as u64 / SEGMENTS_PER_PAUSE_MS);

        // Other topics would pay for a flooding one that is not open yet. On a full disk, it
        // may need space to open.
        if is_partial && usage.level != SpaceLevel::Full {
            return;
        }

        let stored = segments().map(|segment| segment.bytes).sum();
        let excess = usage.excess_bytes().saturating_sub(freeing_bytes);
        let bytes = self.limit_deletion(now, stored, excess, usage.level);
        let ends = policy::plan(&logs, bytes);
        if bytes > 0 {
            self.set_blocked(cx, dir, ends.is_empty());
        }

        for (id, end) in ends {
            cx.send(cx.owner_of(id), ReplicaMessage::Space(SpaceMessage::Evict(id, end)));
        }
    }

    /// Returns how much of the `excess` to free now. A file system may report freed space late, and
    /// each round would then delete for the same excess again. For a while after a deletion, only
    /// the growth of the logs is therefore deleted.
    fn limit_deletion(&mut self, now: Mono, stored: u64, excess: u64, level: SpaceLevel) -> u64 {
        // The wait is halved when producers are about to be refused.
        let early_ms = if level == SpaceLevel::Ample { 0 } else { FREEING_MS / 2 };
        if let Some((floor, until)) = self.floor
            && now.plus_ms(early_ms) < until
        {
            return excess.min(stored.saturating_sub(floor));
        }

        if excess > 0 {
            self.floor = Some((stored.saturating_sub(excess), now.plus_ms(FREEING_MS)));
        }
        excess
    }

    fn set_blocked(&mut self, cx: &Context, dir: usize, is_blocked: bool) {
        if std::mem::replace(&mut self.is_blocked, is_blocked) == is_blocked {
            return;
        }

        let path = cx.setup.log_dirs[dir].path.display();
        if is_blocked {
            warn!(
                target: target::STORAGE,
                "{path}: the disk has reached millrace.retention.disk.percent, but no topic on it \
                 allows a deletion; check millrace.retention.min.ms and the disk's other files"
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
    fn space_that_is_reported_late_is_not_freed_twice() {
        let mut rounds = Rounds::default();
        let mut limit = |ms, stored, excess| {
            rounds.limit_deletion(Mono(0).plus_ms(ms), stored, excess, SpaceLevel::Ample)
        };

        assert_eq!(limit(0, 1_000, 100), 100);
        assert_eq!(limit(100, 900, 100), 0);
        assert_eq!(limit(200, 930, 130), 30, "new records are still made up for");
        assert_eq!(limit(FREEING_MS, 900, 100), 100, "another program has taken the space");
    }
}
