//! Time values. The driver reads the clocks once per turn and passes the time to all other code.

/// Monotonic time of one process, in nanoseconds since an arbitrary start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mono(pub u64);

impl Mono {
    /// Returns a deadline that is not due in the turn that runs at this time, but in the next one.
    #[must_use]
    pub const fn next_turn(self) -> Self {
        Self(self.0 + 1)
    }

    /// Adds `ms` milliseconds, saturating on overflow.
    #[must_use]
    #[inline]
    pub const fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms.saturating_mul(1_000_000)))
    }

    /// Returns the nanoseconds elapsed since `earlier`, or zero if `earlier` is later.
    #[inline]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// Wall-clock time in Unix milliseconds, as in Kafka's timestamps. It may jump in either direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallMs(pub i64);

/// Both clocks, read once at the start of a turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// The monotonic time, used for deadlines and durations.
    pub mono: Mono,
    /// The wall-clock time, used for stored timestamps and for comparison with client timestamps.
    pub wall: WallMs,
}
