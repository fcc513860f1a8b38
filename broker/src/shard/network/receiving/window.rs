//! Bounds a connection's outstanding requests in time, and with them a leader's backlog.
//!
//! A connection may have as many bytes in flight as it completed in one period. The window of a
//! new connection doubles with each round of responses. Connections that share a slow follower then
//! hold about one period of its work together, and those of other partitions are not affected.

use millrace_io::Mono;

const PERIOD_NS: u64 = 2_000_000_000;
/// The smallest window. It holds the five requests of a default Java producer.
const BYTES_MIN: usize = 128 << 10;
/// A shorter pause is part of the growth of a window, and is not reported as backpressure.
const REPORTED_PAUSE_NS: u64 = 500_000_000;

#[derive(Debug, Default)]
pub(crate) struct RequestWindow {
    /// The size of the requests that have completed since `since`.
    completed_bytes: usize,
    since: Mono,
    /// The bytes per period that were completed before that.
    earlier_bytes: usize,
    /// Since when the window has kept the connection from being read.
    full_since: Option<Mono>,
}

impl RequestWindow {
    #[inline]
    pub(crate) const fn on_completed(&mut self, frame_bytes: usize) {
        self.completed_bytes += frame_bytes;
    }

    /// Returns whether a connection with `bytes_in_flight` may receive a further request.
    pub(super) fn admits(&mut self, now: Mono, bytes_in_flight: usize) -> bool {
        let elapsed_ns = now.since(self.since);
        if elapsed_ns >= PERIOD_NS {
            let scaled =
                self.completed_bytes as u128 * u128::from(PERIOD_NS) / u128::from(elapsed_ns);
            self.earlier_bytes = usize::try_from(scaled).expect("it is a part");
            self.completed_bytes = 0;
            self.since = now;
        }

        let has_room =
            bytes_in_flight < BYTES_MIN.max(self.earlier_bytes).max(self.completed_bytes);
        if !has_room {
            self.full_since.get_or_insert(now);
        }
        has_room
    }

    /// Records that the connection is read again. Returns whether the window paused it for long.
    pub(super) fn end_pause(&mut self, now: Mono) -> bool {
        self.full_since.take().is_some_and(|since| now.since(since) > REPORTED_PAUSE_NS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST_BYTES: usize = 100_000;

    #[test]
    fn window_holds_two_seconds_of_requests_as_the_rate_changes() {
        let mut window = RequestWindow::default();
        let mut now = Mono(0);
        let mut in_flight = 0;

        for per_second in [10, 200, 5] {
            for _ in 0..100 * per_second {
                while window.admits(now, in_flight * REQUEST_BYTES) {
                    in_flight += 1;
                }
                now = now.plus_ms(1_000 / per_second as u64);
                in_flight -= 1;
                window.on_completed(REQUEST_BYTES);
            }
            assert_eq!(in_flight + 1, 2 * per_second);
        }

        assert!(!window.admits(now.plus_ms(60_000), BYTES_MIN), "an idle connection starts again");
    }
}
