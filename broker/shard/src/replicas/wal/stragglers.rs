//! Delays a group until all appends of at least one of its requests have arrived.
//!
//! The appends of a request pass through many shards, and reach the write-ahead log one by one.
//! Its client gets no response before the last one is durable, so an earlier fsync gains nothing.

use millrace_io::Mono;

use crate::context::{FanOut, FanOutProgress};

/// The longest wait. A stalled shard or disk must not delay the other requests of its fan-out.
const WAIT_MS_MAX: u64 = 10;
/// The interval between checks. No message reports a last append that goes to another disk or fails.
const CHECK_NS: u64 = 200_000;
/// The most fan-outs that a group observes. The oldest ones usually complete first.
const FAN_OUTS_MAX: usize = 16;

/// The appends for which the group that is being collected waits.
#[derive(Debug, Default)]
pub(super) struct Stragglers {
    /// The group's fan-outs. It is empty if the group does not wait.
    awaited: Vec<FanOutProgress>,
    until: Mono,
}

impl Stragglers {
    /// Records an entry of the group. One without a fan-out ends the wait.
    #[inline]
    pub(super) fn on_entry(&mut self, now: Mono, is_first: bool, fan_out: Option<FanOut>) {
        let Some(progress) = fan_out.map(FanOut::arrive) else { return self.end_wait() };
        if is_first {
            self.awaited.clear();
            self.until = now.plus_ms(WAIT_MS_MAX);
        } else if self.awaited.is_empty() {
            return;
        }

        if progress.is_complete() {
            self.end_wait();
        } else if self.awaited.len() < FAN_OUTS_MAX
            && !self.awaited.iter().any(|awaited| awaited.is_same(&progress))
        {
            self.awaited.push(progress);
        }
    }

    #[inline]
    pub(super) fn end_wait(&mut self) {
        self.awaited.clear();
    }

    /// Returns when to check again, or `None` if the group may be written.
    #[inline]
    pub(super) fn poll(&mut self, now: Mono) -> Option<Mono> {
        if self.awaited.is_empty() {
            return None;
        }
        if now >= self.until || self.awaited.iter().any(FanOutProgress::is_complete) {
            self.end_wait();
            return None;
        }
        Some(self.until.min(Mono(now.0 + CHECK_NS)))
    }
}

#[cfg(test)]
mod tests {
    use super::{FanOut, Mono, Stragglers, WAIT_MS_MAX};

    const NOW: Mono = Mono(1);

    fn waiting_for(fan_out: &FanOut) -> Stragglers {
        let mut stragglers = Stragglers::default();
        stragglers.on_entry(NOW, true, Some(fan_out.clone()));
        assert!(stragglers.poll(NOW).is_some());
        stragglers
    }

    #[test]
    fn an_append_that_never_arrives_ends_the_wait_when_it_is_dropped() {
        let fan_out = FanOut::default();
        let mut stragglers = waiting_for(&fan_out);
        drop(fan_out);
        assert_eq!(stragglers.poll(NOW), None);
    }

    #[test]
    fn a_complete_request_does_not_wait_for_an_incomplete_one() {
        for complete in [None, Some(FanOut::default())] {
            let incomplete = FanOut::default();
            let mut stragglers = waiting_for(&incomplete);
            stragglers.on_entry(NOW, false, complete);
            stragglers.on_entry(NOW, false, Some(incomplete.clone()));
            assert_eq!(stragglers.poll(NOW), None);
        }
    }

    #[test]
    fn a_stalled_append_delays_the_group_for_a_limited_time() {
        let stalled = FanOut::default();
        let mut stragglers = waiting_for(&stalled);
        assert_eq!(stragglers.poll(NOW.plus_ms(WAIT_MS_MAX)), None);
    }
}
