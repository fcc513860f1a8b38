//! Observes the arrival of responses, so that a request times out only on silence.
//!
//! The driver reports a large frame only when the requested part of it has arrived. A channel
//! therefore requests small pieces at first, and larger ones while they arrive quickly.

use millrace_io::{Mono, Op};

/// The smallest and the largest piece, in bytes.
const PIECE_BYTES_MIN: usize = 4 << 10;
const PIECE_BYTES_MAX: usize = 1 << 20;
/// The next piece is twice as large if one arrives within this time, and otherwise the smallest.
const QUICK_PIECE_MS: u64 = 100;
/// The slowest expected upload, which is 256 kbit/s.
const UPLOAD_BYTES_PER_MS: usize = 32;

/// The progress of the responses on one connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress {
    /// When bytes last arrived.
    pub received_at: Mono,
    piece_bytes: usize,
}

impl Default for Progress {
    fn default() -> Self {
        Self { received_at: Mono(0), piece_bytes: PIECE_BYTES_MIN }
    }
}

impl Progress {
    /// Sizes the next piece by how long the one took that has arrived `now`.
    pub(super) fn adapt_piece(&mut self, now: Mono) {
        if now <= self.received_at.plus_ms(QUICK_PIECE_MS) {
            self.piece_bytes = (2 * self.piece_bytes).min(PIECE_BYTES_MAX);
        } else {
            self.piece_bytes = PIECE_BYTES_MIN;
        }
    }

    /// Makes a bulk receive complete after one piece. It still takes all bytes that have arrived.
    pub(crate) fn limit_receive<M>(self, ops: &mut [Op<M>]) {
        if let Some(Op::ReceiveInto { bytes_min, .. }) = ops.last_mut() {
            *bytes_min = self.piece_bytes.min(*bytes_min);
        }
    }
}

/// Returns the time that requests of this size may need to reach the peer. Their progress cannot be
/// observed, because a send completes as soon as the kernel has the bytes.
pub(super) const fn upload_ms(bytes: usize) -> u64 {
    (bytes / UPLOAD_BYTES_PER_MS) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_grow_on_a_fast_link_and_shrink_after_a_slow_one() {
        let mut progress = Progress::default();
        for _ in 0..20 {
            progress.adapt_piece(Mono(0));
        }
        assert_eq!(progress.piece_bytes, PIECE_BYTES_MAX);

        progress.adapt_piece(Mono(0).plus_ms(1_000));
        assert_eq!(progress.piece_bytes, PIECE_BYTES_MIN);
    }
}
