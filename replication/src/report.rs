//! What a broker reports to the controller about replicas that need a decision.
//!
//! The metadata lists the replicas that should have every committed record. After a power loss or
//! a restored disk that can be wrong, so brokers describe their actual logs. The reports travel in
//! a tagged field of the heartbeat, which other controllers ignore, and are never stored.

use millrace_wire::Uuid;

/// How many of a log's most recent leader epochs a report carries.
pub const EPOCHS_MAX: usize = 16;

/// Why a replica is reported. The discriminants are used on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The partition has no leader, and this replica could lead.
    Candidate = 0,
    /// The replica has committed records that the leader lacks, and the leader has committed none in their place.
    AheadOfLeader = 1,
    /// The replica is in the ISR, and its disk is full, read-only or failing.
    Unwritable = 2,
    /// The partition has no leader, and this replica is empty because the broker's disks were replaced.
    Wiped = 3,
    /// The replica lacks records that another one has, and asks to leave the ISR until it has them.
    Incomplete = 4,
    /// The replica has corrupt or missing records, so no other can be rebuilt from it.
    Damaged = 5,
    /// The partition's tier is read-only, and the replica has its whole log on disk.
    Downloaded = 6,
}

impl Condition {
    /// Whether the condition can last indefinitely, although the controller has acted on it.
    pub const fn is_lasting(self) -> bool {
        matches!(self, Self::Downloaded)
    }

    /// The condition with this wire value, if this version knows it.
    pub const fn from_id(id: i8) -> Option<Self> {
        match id {
            0 => Some(Self::Candidate),
            1 => Some(Self::AheadOfLeader),
            2 => Some(Self::Unwritable),
            3 => Some(Self::Wiped),
            // Version 8395131f reports 8 for a replica that lacks its first segments.
            4 | 8 => Some(Self::Incomplete),
            5 => Some(Self::Damaged),
            6 => Some(Self::Downloaded),
            _ => None,
        }
    }
}

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The topic's id.
    pub topic: Uuid,
    /// The partition's index.
    pub partition: i32,
    /// The leader epoch in which the report was made. It is void in any other epoch.
    pub leader_epoch: i32,
    /// Why the replica is reported.
    pub condition: Condition,
    /// The replica's log.
    pub log: LogSummary,
}

/// Enough of a log to compare it with another replica's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogSummary {
    /// The log end offset.
    pub end: i64,
    /// The highest offset that the replica knows to be committed. After a crash it may be too low.
    pub high_watermark: i64,
    /// The most recent leader epochs that have records, with their start offsets, oldest first.
    pub epochs: Vec<(i32, i64)>,
}

impl LogSummary {
    /// The epoch of the last record, if there is one.
    pub(crate) fn last_epoch(&self) -> Option<i32> {
        self.epochs.last().map(|(epoch, _)| *epoch)
    }

    /// The last epoch and the end offset.
    pub(crate) fn position(&self) -> (Option<i32>, i64) {
        (self.last_epoch(), self.end)
    }

    /// Whether this log is a better choice for the leader than `other`: it continues `other`, or it has committed
    /// records that `other` lacks.
    ///
    /// A later epoch alone proves nothing. A deposed leader's uncommitted records can have a later epoch than the
    /// records that its successor committed at the same offsets.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        // This log is too short to have all records that `other` has committed.
        if self.end < other.high_watermark {
            return false;
        }

        let shared = self.shared_end(other);
        let continues = shared >= other.end && self.end > other.end;
        // If both logs have committed records after they diverge, the later epoch wins.
        let overrules = shared >= other.high_watermark || self.last_epoch() > other.last_epoch();
        continues || self.high_watermark > other.end || shared < self.high_watermark && overrules
    }

    /// The offset up to which both logs are known to be identical.
    fn shared_end(&self, other: &Self) -> i64 {
        // A log without records, such as one that was reset to its leader's start, contradicts none.
        if self.epochs.is_empty() || other.epochs.is_empty() {
            return self.end.min(other.end);
        }

        // `None` is the minimum, so this finds the latest epoch that both logs have.
        let shared = |(epoch, _): &(i32, i64)| self.end_of(*epoch).min(other.end_of(*epoch));
        self.epochs.iter().rev().find_map(shared).unwrap_or(0)
    }

    fn end_of(&self, epoch: i32) -> Option<i64> {
        let index = self.epochs.iter().position(|(listed, _)| *listed == epoch)?;
        Some(self.epochs.get(index + 1).map_or(self.end, |(_, start)| *start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(epochs: &[(i32, i64)], high_watermark: i64, end: i64) -> LogSummary {
        LogSummary { end, high_watermark, epochs: epochs.to_vec() }
    }

    #[track_caller]
    fn assert_better(better: &LogSummary, worse: &LogSummary) {
        assert!(better.supersedes(worse) && !worse.supersedes(better));
    }

    #[test]
    fn records_beat_an_empty_log_that_ends_where_they_start() {
        for high_watermark in [0, 5, 20] {
            assert_better(&log(&[(0, 5)], high_watermark, 20), &log(&[], 5, 5));
        }
        assert_better(&log(&[], 5, 5), &log(&[(0, 0)], 3, 3));
    }

    #[test]
    fn a_log_supersedes_its_prefix_whatever_the_checkpoints_say() {
        assert_better(&log(&[(0, 0)], 0, 200), &log(&[(0, 0)], 100, 100));
        assert_better(&log(&[(0, 0), (3, 150)], 0, 200), &log(&[(0, 0)], 100, 100));
        assert_better(&log(&[(0, 0)], 0, 1), &LogSummary::default());
        assert!(!log(&[(0, 0)], 9, 9).supersedes(&log(&[(0, 0)], 0, 9)));
    }

    #[test]
    fn committed_records_decide_between_diverged_logs() {
        assert_better(&log(&[(0, 0), (2, 90)], 95, 95), &log(&[(0, 0)], 90, 100));
        assert_better(&log(&[(1, 0)], 12, 12), &log(&[(1, 0), (2, 10)], 10, 15));
        assert!(!log(&[(1, 0), (2, 10)], 10, 15).supersedes(&log(&[(1, 0)], 10, 12)));
    }

    #[test]
    fn logs_without_a_common_epoch_are_compared_by_their_high_watermarks() {
        assert_better(&log(&[(7, 500)], 500, 600), &log(&[(0, 0)], 100, 100));
        assert_better(&log(&[], 100, 100), &log(&[(0, 0)], 80, 80));
    }
}
