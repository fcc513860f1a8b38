//! Decides when a segment has expired.
//!
//! Senders choose the timestamps, and some have wrong clocks. By timestamps alone, as in Kafka, one
//! record from the future would keep its segment and all later ones for ever, and old records would be
//! deleted before a consumer has seen them. The time of the last append bounds both errors.

use millrace_io::WallMs;

/// How long a segment stays after its last append, unless `retention.ms` is shorter.
const GRACE_MS: u64 = 86_400_000;

/// The times from which the age of a local or uploaded segment follows, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct SegmentTimes {
    /// The largest timestamp, which is negative if no record has one.
    pub max_timestamp: i64,
    /// The time of the last append, or a later one.
    pub written_ms: i64,
}

impl SegmentTimes {
    /// Returns the time of the newest record, which cannot be after its append.
    pub(crate) fn newest_ms(self) -> i64 {
        if self.max_timestamp < 0 {
            self.written_ms
        } else {
            self.max_timestamp.min(self.written_ms)
        }
    }

    /// Returns whether the newest record is older than `limit_ms`.
    pub(crate) fn is_older_than(self, now: WallMs, limit_ms: u64) -> bool {
        elapsed_ms(self.newest_ms(), now.0) > limit_ms
    }

    /// Returns whether the records may be deleted under this `retention.ms`.
    pub fn is_expired(self, now: WallMs, retention_ms: u64) -> bool {
        self.is_older_than(now, retention_ms)
            && elapsed_ms(self.written_ms, now.0) > retention_ms.min(GRACE_MS)
    }
}

/// Returns the time from `from` to `to`, or 0 if `to` is earlier.
pub(crate) fn elapsed_ms(from: i64, to: i64) -> u64 {
    u64::try_from(to.saturating_sub(from)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_timestamp_neither_keeps_nor_hurries_a_segment() {
        const HOUR: i64 = 3_600_000;
        const WRITTEN: i64 = 1_000 * HOUR;
        for (skew_hours, retention_hours, kept_hours) in
            [(0, 168, 168), (9_000, 168, 168), (-48, 168, 120), (-240, 168, 24), (-240, 2, 2)]
        {
            let times =
                SegmentTimes { max_timestamp: WRITTEN + skew_hours * HOUR, written_ms: WRITTEN };
            let retention_ms = i64::unsigned_abs(retention_hours * HOUR);
            let last_kept = WRITTEN + kept_hours * HOUR;

            assert!(!times.is_expired(WallMs(last_kept), retention_ms), "{skew_hours}");
            assert!(times.is_expired(WallMs(last_kept + 1), retention_ms), "{skew_hours}");
        }
    }
}
