//! Decides whether a small batch waits for others.
//!
//! Waiting costs a fleet nothing but latency. It would cap the rate of a sender that waits for its
//! responses, and the leader can recognize such a sender only by its silence.

use std::collections::{BTreeMap, BTreeSet};

use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};

/// A connection, with the shard that serves it.
pub(super) type SenderId = (ShardId, Key);

/// This many senders are worth merging even if they all send at a window's start.
const FLEET_SENDERS_MIN: usize = 16;
/// A sender that was silent in a window opens no other for this many times as long.
const BACKOFF_FACTOR: u64 = 20;
/// Each steady window excuses one later silent window of its partition, up to this many. With three
/// random arrivals in a window, three windows in ten are silent, and often several in a row.
const EXCUSED_SILENCES_MAX: u8 = 16;

/// The recent small batches of one partition.
#[derive(Debug, Default)]
pub(super) struct Arrivals {
    last: Option<(Mono, SenderId)>,
    /// Whether batches kept arriving during the last window.
    is_steady: bool,
    /// The number of silent windows that cause no backoff.
    excused_silences: u8,
    /// Windows that start before this time last only as long as the last burst did.
    shortened_until: Mono,
    burst_ns: u64,
}

impl Arrivals {
    /// Records a batch, and returns whether another one can be expected within the window.
    pub(super) fn record(
        &mut self,
        now: Mono,
        sender: SenderId,
        window_ms: u64,
        is_pipelined: bool,
    ) -> bool {
        self.last.replace((now, sender)).is_some_and(|(last_at, last_sender)| {
            now <= last_at.plus_ms(window_ms)
                && (self.is_steady || is_pipelined || sender != last_sender)
        })
    }

    /// Returns the end of a window that starts now.
    pub(super) fn window_end(&self, now: Mono, window_ms: u64) -> Mono {
        if now < self.shortened_until {
            Mono(now.0 + self.burst_ns)
        } else {
            now.plus_ms(window_ms)
        }
    }

    /// Records that a window has run to its end. If its senders seem to have waited for their
    /// responses, this returns them, and the time before which they should not open another.
    pub(super) fn end_window(
        &mut self,
        start: Mono,
        end: Mono,
        senders: impl Iterator<Item = SenderId>,
    ) -> Option<(BTreeSet<SenderId>, Mono)> {
        if start < self.shortened_until {
            return None;
        }

        let silence_ns = end.since(self.last?.0.min(end));
        self.is_steady = silence_ns <= end.since(start) / 2;
        if self.is_steady {
            self.excused_silences = (self.excused_silences + 1).min(EXCUSED_SILENCES_MAX);
            return None;
        }

        // Random arrivals leave some windows silent, and a backoff affects all partitions.
        if self.excused_silences > 0 {
            self.excused_silences -= 1;
            return None;
        }

        let senders: BTreeSet<SenderId> = senders.collect();
        let until = Mono(end.0 + silence_ns * BACKOFF_FACTOR);
        if senders.len() < FLEET_SENDERS_MIN {
            return Some((senders, until));
        }

        self.shortened_until = until;
        self.burst_ns = end.since(start).saturating_sub(silence_ns);
        None
    }
}

/// The connections of this shard that open no window for now. They still join those of others.
#[derive(Debug, Default)]
pub(super) struct Backoffs {
    /// A connection replaces the entry of an earlier one in its slot, which bounds the map.
    by_slot: BTreeMap<u32, (Key, Mono)>,
}

impl Backoffs {
    pub(super) fn insert(&mut self, client: Key, until: Mono) {
        self.by_slot.insert(client.slot, (client, until));
    }

    pub(super) fn contains(&self, client: Key, now: Mono) -> bool {
        self.by_slot.get(&client.slot).is_some_and(|&(key, until)| key == client && now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs windows of 100 ms with these last arrivals, and returns which of them cause a backoff.
    fn backoffs(last_arrivals_ms: &[u64]) -> Vec<bool> {
        let sender = (ShardId(0), Key { slot: 0, generation: 0 });
        let mut arrivals = Arrivals::default();
        let mut end = Mono(0);

        let run_window = |last_arrival_ms: &u64| {
            let start = end;
            end = start.plus_ms(100);
            arrivals.record(start.plus_ms(*last_arrival_ms), sender, 100, true);
            arrivals.end_window(start, end, std::iter::once(sender)).is_some()
        };
        last_arrivals_ms.iter().map(run_window).collect()
    }

    #[test]
    fn a_steady_window_excuses_one_silent_window() {
        assert_eq!(backoffs(&[10, 90, 10, 10]), [true, false, false, true]);
    }

    #[test]
    fn a_steady_period_excuses_a_bounded_series_of_silent_windows() {
        let backoffs = backoffs(&[[90; 100], [10; 100]].concat());
        assert_eq!(backoffs.iter().position(|has_backoff| *has_backoff), Some(116));
    }
}
