//! Estimates the size that a partition reaches before retention or compaction shrinks it.
//!
//! Under a constant load, the size is a sawtooth whose period may be seconds or hours. No average
//! over a fixed time removes that, but its peak is constant.

/// A window ends after the size has dropped this often. A peak counts for two windows.
const WINDOW_DROPS: u64 = 4;
/// A window also ends after this many rounds, which is a day by default.
const WINDOW_ROUNDS: u64 = 2_880;
/// A size that is unchanged for this many rounds is no sawtooth.
const IDLE_ROUNDS: u64 = 40;
/// The assumed limit of a tooth that has not been observed, which is the default segment size.
const TOOTH_BYTES_MAX: u64 = 1 << 30;

/// The recent sizes of a partition, in bytes.
#[derive(Debug, Default)]
pub(super) struct PeakSize {
    latest: u64,
    unchanged_rounds: u64,
    /// The first size, until the size has dropped or a window has ended.
    initial: Option<u64>,
    window: Window,
    previous_peak: u64,
}

#[derive(Debug, Default)]
struct Window {
    peak: u64,
    rounds: u64,
    drops: u64,
}

impl PeakSize {
    pub(super) fn new(bytes: u64) -> Self {
        Self { latest: bytes, initial: Some(bytes), ..Self::default() }
    }

    /// Records the size in a round.
    pub(super) fn add(&mut self, bytes: u64) {
        if bytes < self.latest {
            self.window.drops += 1;
            self.initial = None;
        }
        self.unchanged_rounds = if bytes == self.latest { self.unchanged_rounds + 1 } else { 0 };
        self.latest = bytes;

        if self.window.drops >= WINDOW_DROPS
            || self.window.rounds >= WINDOW_ROUNDS
            || self.unchanged_rounds >= IDLE_ROUNDS
        {
            self.previous_peak = std::mem::take(&mut self.window).peak;
            self.initial = None;
        }
        self.window.peak = self.window.peak.max(bytes);
        self.window.rounds += 1;
    }

    pub(super) fn bytes(&self) -> u64 {
        self.window.peak.max(self.previous_peak)
    }

    /// Returns by how much the real peak may be higher. A new controller first sees each partition
    /// at an arbitrary point of a tooth.
    pub(super) fn uncertainty(&self) -> u64 {
        let Some(initial) = self.initial else { return 0 };
        let growth = self.latest - initial;
        let growth_per_window = growth.saturating_mul(WINDOW_ROUNDS) / self.window.rounds.max(1);

        initial.min(TOOTH_BYTES_MAX).min(growth_per_window).saturating_sub(growth)
    }
}
