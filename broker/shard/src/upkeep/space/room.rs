//! What a disk has lacked, and how far deleting its logs helps.

use std::collections::VecDeque;

use millrace_engine::SpaceLevel;
use millrace_io::Mono;

use crate::shared::limits::Room;

/// How long a file system may take to report the space of a removed file, in milliseconds.
const FREEING_MS: u64 = 10_000;

/// What a disk has lacked in its recent rounds, oldest first.
#[derive(Debug, Default)]
pub(super) struct Shortages(VecDeque<(Mono, u64)>);

impl Shortages {
    /// Adds the result of a round. The results of the last `kept_ms` stay, and one before them.
    pub(super) fn record(&mut self, now: Mono, bytes: u64, kept_ms: u64) {
        while self.0.get(1).is_some_and(|(at, _)| at.plus_ms(kept_ms) < now) {
            self.0.pop_front();
        }
        self.0.push_back((now, bytes));
    }

    pub(super) fn latest(&self) -> u64 {
        self.0.back().map_or(0, |(_, bytes)| *bytes)
    }

    /// Returns what the disk has lacked in every round from the last one before `time` on.
    pub(super) fn least_since(&self, time: Mono) -> u64 {
        let Some(first) = self.0.iter().rposition(|(at, _)| *at <= time) else { return 0 };
        self.0.range(first..).map(|(_, bytes)| *bytes).min().unwrap_or(0)
    }
}

/// A decision to reduce the logs, by whose effect the next one is made.
#[derive(Clone, Copy, Debug)]
struct Reduction {
    at: Mono,
    room: Room,
    written: u64,
    /// The size below which the logs are not reduced.
    floor: u64,
    is_probe: bool,
}

impl Reduction {
    /// Whether about as much capacity has vanished as was deleted since, as under a snapshot. A much
    /// larger loss has another cause.
    fn is_futile(&self, room: Room, written: u64) -> bool {
        let deleted = (self.room.stored + (written - self.written)).saturating_sub(room.stored);
        let lost = self.room.capacity.saturating_sub(room.capacity);
        deleted > 0 && (deleted / 2..=deleted * 2).contains(&lost)
    }
}

/// Keeps the logs from shrinking again before the previous deletion has freed space. Until then,
/// only their growth is deleted.
#[derive(Debug, Default)]
pub(super) struct Limiter {
    last: Option<Reduction>,
    is_futile: bool,
}

impl Limiter {
    /// Returns how much of the excess to free now. `written` counts all bytes ever appended.
    pub(super) fn limit(&mut self, now: Mono, room: Room, written: u64, level: SpaceLevel) -> u64 {
        let mut bytes = room.excess();
        // Even empty logs would not leave the reserve free.
        self.is_futile = bytes > 0 && level == SpaceLevel::Full && room.capacity <= room.reserve;
        if bytes == 0 || self.is_futile {
            return 0;
        }

        let mut is_probe = false;
        if let Some(last) = self.last {
            // The wait is halved when producers are about to be refused.
            let wait_ms = if level == SpaceLevel::Ample { FREEING_MS } else { FREEING_MS / 2 };
            let is_settled = now >= last.at.plus_ms(wait_ms);
            self.is_futile = is_settled && last.is_futile(room, written);

            // Another program may have taken that much by chance, which one more segment shows.
            is_probe = self.is_futile && level != SpaceLevel::Ample && !last.is_probe;
            if is_probe {
                bytes = 1;
            } else if !is_settled || self.is_futile {
                return bytes.min(room.stored.saturating_sub(last.floor));
            }
        }

        let floor = room.stored.saturating_sub(bytes);
        self.last = Some(Reduction { at: now, room, written, floor, is_probe });
        bytes
    }

    /// Whether the last call found that deleting does not help.
    pub(super) const fn is_futile(&self) -> bool {
        self.is_futile
    }
}

#[cfg(test)]
mod tests {
    use millrace_engine::DiskUsage;

    use super::*;
    use crate::shared::limits::OwnLimit;

    #[test]
    fn pending_compression_leaves_only_the_excess_that_frees_working_space() {
        for (stored, saving, excess) in
            [(900, 0, 150), (900, 100, 50), (900, 600, 0), (995, 600, 45)]
        {
            let room = Room { stored, capacity: 1000, reserve: 250 };
            assert_eq!(room.expecting(saving, 5).excess(), excess, "{stored}, {saving}");
        }
    }

    #[test]
    fn only_what_a_disk_has_lacked_all_the_time_counts() {
        let at = |ms| Mono(0).plus_ms(ms);
        let mut shortages = Shortages::default();
        for (ms, bytes) in [(1_000, 7), (5_000, 3), (6_000, 900), (6_100, 800)] {
            shortages.record(at(ms), bytes, 500);
        }

        let least = [4_999, 5_999, 6_000].map(|ms| shortages.least_since(at(ms)));
        assert_eq!((least, shortages.latest()), ([0, 3, 800], 800));
    }

    /// Returns a function from the seconds and the stored, free and written bytes to the deletion.
    fn limiter(level: SpaceLevel) -> impl FnMut(u64, u64, u64, u64) -> u64 {
        let mut limiter = Limiter::default();
        move |seconds, stored, free, written| {
            let room = Room { stored, capacity: stored + free, reserve: 400 };
            limiter.limit(Mono(0).plus_ms(seconds * 1_000), room, written, level)
        }
    }

    #[test]
    fn space_that_is_reported_late_is_not_freed_twice() {
        let mut limit = limiter(SpaceLevel::Ample);
        assert_eq!(limit(0, 1_000, 300, 0), 100);
        assert_eq!(limit(1, 900, 300, 0), 0);
        assert_eq!(limit(2, 930, 270, 30), 30, "new records are still made up for");
        assert_eq!(limit(10, 900, 100, 30), 300, "another program has taken more space");
    }

    #[test]
    fn logs_keep_their_size_under_a_snapshot() {
        let mut limit = limiter(SpaceLevel::Ample);
        assert_eq!(limit(0, 1_000, 300, 0), 100);
        assert_eq!(limit(600, 900, 300, 0), 0);
        assert_eq!(limit(700, 950, 250, 50), 50);
        assert_eq!(limit(800, 900, 380, 50), 20, "the snapshot is gone");
    }

    #[test]
    fn a_full_disk_tries_one_more_segment() {
        for (freed, expected) in [(0, 0), (10, 390)] {
            let mut limit = limiter(SpaceLevel::Full);
            assert_eq!(limit(0, 2_000, 0, 0), 400);
            assert_eq!(limit(10, 1_600, 0, 0), 1);
            assert_eq!(limit(20, 1_590, freed, 0), expected);
        }
        assert_eq!(limiter(SpaceLevel::Full)(0, 300, 0, 0), 0, "the logs are too small to help");
    }

    #[test]
    fn other_files_do_not_count_against_the_percentage() {
        let usage = DiskUsage {
            total_bytes: 10_000_000_000,
            free_bytes: 1_000_000_000,
            percent_max: Some(80),
            ..DiskUsage::default()
        };
        assert_eq!(Room::new(usage, 1_000_000_000).spare(), 500_000_000);
        assert_eq!(Room::new(usage, 4_000_000_000).excess(), 250_000_000);
    }

    #[test]
    fn other_data_never_lowers_the_limit_of_the_logs() {
        const GB: u64 = 1_000_000_000;
        for (situation, total, free, stored, expected) in [
            ("the logs are alone", 20, 16, 4, 15),
            ("another file takes the rest", 20, 0, 4, 15),
            ("another dataset has lowered the size", 5, 1, 4, 15),
            ("the file system compresses", 20, 10, 30, 30),
            ("both of these", 11, 1, 30, 30),
        ] {
            let usage = DiskUsage {
                total_bytes: total * GB,
                free_bytes: free * GB,
                percent_max: Some(80),
                ..DiskUsage::default()
            };
            let limit = OwnLimit::new(usage, stored * GB, 20 * GB);
            assert_eq!(limit.bytes, expected * GB, "{situation}");
        }
    }
}
