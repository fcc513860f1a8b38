//! Decides which time a node uses, and whether anything may expire by it.
//!
//! A clock is *steady* unless it has recently stepped. Only steady clocks are evidence. The *reference*
//! is the time that the node has last trusted. The first row that applies gives the time:
//!
//! | Evidence | The time |
//! | --- | --- |
//! | Most steady clocks agree, and they are at least two | Theirs |
//! | A steady clock agrees with the reference | The reference |
//! | A steady clock is not behind the last write | That clock's, preferably the node's own |
//! | Otherwise | The latest steady clock's, or the node's own |
//!
//! A time that is later than the reference, or at a start than another credible clock, is *doubted* for
//! as long as the difference. Nothing expires meanwhile.

/// Two clocks agree if they differ by no more than this many milliseconds.
pub(super) const TOLERANCE_MS: u64 = 30_000;
/// The longest doubt, and the longest time for which a step makes a clock unsteady, in milliseconds.
pub(super) const WAIT_MS_MAX: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Clock {
    pub(super) offset: i64,
    pub(super) is_steady: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Evidence<'a> {
    pub(super) own: Clock,
    pub(super) peers: &'a [Clock],
    pub(super) reference: Option<i64>,
    /// The time that has caused a doubt. It still counts if its node restarts with a wrong clock too.
    pub(super) earlier: Option<i64>,
    /// The offset at which it would now be the time of the last write before this process started.
    pub(super) stored: Option<i64>,
    /// Whether further nodes are expected to report a steady clock.
    pub(super) awaits_peers: bool,
    /// How long the time has been doubted.
    pub(super) doubted_ms: u64,
}

/// Whether anything may expire by a time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The node has started or resumed, and has not compared its clock yet.
    #[default]
    Unchecked,
    /// The time may be this far ahead.
    Doubted {
        ahead_ms: i64,
    },
    Trusted,
}

pub(super) const fn agree(a: i64, b: i64) -> bool {
    a.abs_diff(b) <= TOLERANCE_MS
}

fn majority(offsets: &[i64]) -> Option<i64> {
    offsets.iter().copied().find(|offset| {
        let count = offsets.iter().filter(|other| agree(*offset, **other)).count();
        count >= 2 && 2 * count > offsets.len()
    })
}

impl Evidence<'_> {
    /// Returns all clocks, starting with the node's own.
    fn clocks(&self) -> impl Iterator<Item = Clock> {
        std::iter::once(self.own).chain(self.peers.iter().copied())
    }

    fn steady_offsets(&self) -> Vec<i64> {
        self.clocks().filter(|clock| clock.is_steady).map(|clock| clock.offset).collect()
    }

    /// Whether a steady clock shows this time.
    pub(super) fn supports(&self, offset: i64) -> bool {
        self.clocks().any(|clock| clock.is_steady && agree(clock.offset, offset))
    }

    /// Implements the module's table.
    pub(super) fn decide(&self) -> (i64, Trust) {
        let steady = self.steady_offsets();
        let is_possible = |offset: &i64| {
            self.stored.is_none_or(|stored| *offset > stored || agree(*offset, stored))
        };
        let possible = || steady.iter().copied().filter(is_possible);

        let agreed = majority(&steady).or(self.reference.filter(|offset| self.supports(*offset)));
        let latest = steady.iter().copied().max().unwrap_or(self.own.offset);
        let time = agreed.or(possible().next()).unwrap_or(latest);
        let known = self.reference.or(self.earlier);
        if known.is_none() && (self.awaits_peers || steady.is_empty()) {
            return (time, Trust::Unchecked);
        }

        // Only stored records make a clock credible that a majority contradicts.
        let dissent =
            if agreed.is_none() || self.stored.is_some() { possible().min() } else { None };
        let ahead_ms = time.saturating_sub(known.or(dissent).unwrap_or(time));
        if ahead_ms <= TOLERANCE_MS.cast_signed() {
            return (time, Trust::Trusted);
        }
        if self.doubted_ms < ahead_ms.unsigned_abs().min(WAIT_MS_MAX) || !self.supports(time) {
            return (time, Trust::Doubted { ahead_ms });
        }
        (agreed.or(dissent).unwrap_or(time), Trust::Trusted)
    }

    /// Returns the other times that producers may rightly have. A step of the node's own clock may be a
    /// correction, which the other nodes have yet to report.
    pub(super) fn credible_offsets(&self) -> impl Iterator<Item = i64> {
        let mut offsets: Vec<_> = self.clocks().map(|clock| clock.offset).collect();
        if let Some(majority) = majority(&offsets) {
            offsets = vec![majority];
        }

        let stepped = (!self.own.is_steady).then_some(self.own.offset);
        offsets.into_iter().chain(stepped).chain(self.reference)
    }
}

#[cfg(test)]
mod tests {
    use super::Trust::{Doubted, Trusted, Unchecked};
    use super::*;

    const DAY: i64 = 86_400_000;
    const DOUBTED: Trust = Doubted { ahead_ms: DAY };

    const fn steady(offset: i64) -> Clock {
        Clock { offset, is_steady: true }
    }

    const fn stepped(offset: i64) -> Clock {
        Clock { offset, is_steady: false }
    }

    #[test]
    fn a_running_node_ignores_clocks_that_have_stepped() {
        for (own, peers, doubted_ms, expected) in [
            (steady(0), &[steady(5), steady(DAY)][..], 0, (0, Trusted)),
            (steady(0), &[steady(-DAY)], 0, (0, Trusted)),
            (steady(0), &[stepped(DAY), stepped(DAY)], 0, (0, Trusted)),
            (stepped(DAY), &[stepped(DAY), steady(0)], 0, (0, Trusted)),
            (stepped(DAY), &[stepped(DAY), stepped(DAY)], 0, (DAY, DOUBTED)),
            (stepped(DAY), &[], WAIT_MS_MAX, (DAY, DOUBTED)),
            (stepped(-DAY), &[], 0, (-DAY, Trusted)),
            (steady(0), &[steady(-DAY), steady(-DAY)], 0, (-DAY, Trusted)),
            (steady(0), &[steady(DAY), steady(DAY)], WAIT_MS_MAX - 1, (DAY, DOUBTED)),
            (steady(0), &[steady(DAY), steady(DAY)], WAIT_MS_MAX, (DAY, Trusted)),
            (steady(60_000), &[], 60_000, (60_000, Trusted)),
        ] {
            let evidence =
                Evidence { own, peers, reference: Some(0), doubted_ms, ..Evidence::default() };
            assert_eq!(evidence.decide(), expected, "{evidence:?}");
        }
    }

    #[test]
    fn a_starting_node_doubts_a_time_while_an_earlier_one_is_credible() {
        let written = Some(-60_000);
        for (own, peers, stored, doubted_ms, expected) in [
            (steady(DAY), &[][..], written, 0, (DAY, Trusted)),
            (stepped(DAY), &[stepped(DAY)], written, 0, (DAY, Unchecked)),
            (stepped(DAY), &[steady(0)], written, 0, (0, Trusted)),
            (steady(DAY), &[steady(0), steady(5)], written, 0, (0, Trusted)),
            (steady(DAY), &[steady(DAY), steady(0)], written, 0, (DAY, DOUBTED)),
            (steady(0), &[steady(0), steady(-DAY)], written, 0, (0, Trusted)),
            (steady(0), &[steady(0), steady(-DAY)], None, 0, (0, Trusted)),
            (steady(0), &[steady(DAY)], written, 0, (0, Trusted)),
            (steady(DAY), &[steady(0)], None, 0, (DAY, DOUBTED)),
            (steady(DAY), &[steady(0)], written, WAIT_MS_MAX, (0, Trusted)),
            (steady(-DAY), &[steady(0)], written, 0, (0, Trusted)),
            (steady(-2 * DAY), &[steady(-DAY)], written, 0, (-DAY, Trusted)),
        ] {
            let evidence = Evidence { own, peers, stored, doubted_ms, ..Evidence::default() };
            assert_eq!(evidence.decide(), expected, "{evidence:?}");
        }
    }

    #[test]
    fn only_a_steady_clock_that_a_majority_contradicts_is_not_credible() {
        for (own, peers, expected) in [
            (steady(DAY), &[steady(0), steady(0)][..], 0),
            (stepped(DAY), &[steady(0), steady(0)], DAY),
            (steady(0), &[stepped(DAY), steady(0)], 0),
            (steady(0), &[stepped(DAY), stepped(DAY)], DAY),
            (steady(0), &[steady(DAY)], DAY),
        ] {
            let evidence = Evidence { own, peers, reference: Some(0), ..Evidence::default() };
            assert_eq!(evidence.credible_offsets().max(), Some(expected), "{evidence:?}");
        }
    }
}
