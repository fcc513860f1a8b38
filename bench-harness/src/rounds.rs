//! The order of the runs in every comparison.
//!
//! Each server is an *arm*, and a round runs every arm once. Odd rounds use the reverse order (A-B,
//! B-A, A-B), so that machine drift affects all arms equally. Ratios are computed within a round;
//! see [`millrace_load::stats::paired_ratio`].

/// The number of warm-up rounds and measured rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rounds {
    /// The number of discarded rounds, in which caches fill and a JVM compiles.
    pub warmup: usize,
    /// The number of measured rounds.
    pub measured: usize,
}

/// One run of one arm.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    /// The round, counted from the first warm-up round.
    pub(crate) round: usize,
    /// The index of the arm.
    pub(crate) arm: usize,
    pub(crate) is_measured: bool,
}

impl Rounds {
    /// The rounds of a comparison that decides by its results when to end.
    pub(crate) const UNLIMITED: Self = Self { warmup: 0, measured: usize::MAX };

    /// Returns `measured` rounds that follow one warm-up round.
    pub(crate) const fn after_warmup(measured: usize) -> Self {
        Self { warmup: 1, measured }
    }

    pub(crate) const fn total(self) -> usize {
        self.warmup + self.measured
    }

    /// Returns all runs of `arms` arms, in order.
    pub(crate) fn slots(self, arms: usize) -> impl Iterator<Item = Slot> {
        (0..self.total()).flat_map(move |round| {
            let is_measured = round >= self.warmup;
            round_order(round, arms).map(move |arm| Slot { round, arm, is_measured })
        })
    }
}

/// Returns the order of `arms` arms in one round.
pub(crate) fn round_order(round: usize, arms: usize) -> impl Iterator<Item = usize> {
    (0..arms).map(move |turn| if round.is_multiple_of(2) { turn } else { arms - 1 - turn })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_alternates_and_the_warmup_is_not_measured() {
        let slots = Rounds::after_warmup(2).slots(2);
        let runs: Vec<_> = slots.map(|slot| (slot.arm, slot.is_measured)).collect();

        assert_eq!(runs, [(0, false), (1, false), (1, true), (0, true), (0, true), (1, true)]);
    }
}
