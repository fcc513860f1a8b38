//! An ordered set of deadlines that supports cancellation.

use std::collections::BTreeSet;

use crate::Mono;

/// Stands for no deadline, so that the earliest of several is a plain minimum.
const NEVER: Mono = Mono(u64::MAX);

/// A set of `(deadline, item)` pairs. Equal deadlines expire in the order of `T`, which keeps runs
/// deterministic.
#[derive(Debug)]
pub struct Deadlines<T: Ord> {
    set: BTreeSet<(Mono, T)>,
    /// The earliest deadline. A shard reads it from every component in every turn.
    first: Mono,
}

impl<T: Ord> Default for Deadlines<T> {
    fn default() -> Self {
        Self { set: BTreeSet::new(), first: NEVER }
    }
}

impl<T: Ord> Deadlines<T> {
    /// Adds a deadline. An item may have several.
    pub fn add(&mut self, at: Mono, item: T) {
        self.set.insert((at, item));
        self.first = self.first.min(at);
    }

    /// Cancels a deadline.
    pub fn remove(&mut self, at: Mono, item: T) {
        self.set.remove(&(at, item));
        if self.first == at {
            self.first = self.set.first().map_or(NEVER, |(at, _)| *at);
        }
    }

    /// Moves or cancels the deadline of an item that has at most one.
    ///
    /// `current` is the owner's record of the item's current deadline, and is updated to `at`.
    pub fn reset(&mut self, current: &mut Option<Mono>, at: Option<Mono>, item: T)
    where
        T: Copy,
    {
        if *current == at {
            return;
        }

        if let Some(previous) = std::mem::replace(current, at) {
            self.remove(previous, item);
        }
        if let Some(at) = at {
            self.add(at, item);
        }
    }

    /// Returns the earliest deadline.
    #[inline]
    pub const fn next(&self) -> Option<Mono> {
        if self.first.0 == NEVER.0 { None } else { Some(self.first) }
    }

    /// Removes the earliest deadline and returns its item, if that deadline has expired.
    pub fn pop_due(&mut self, now: Mono) -> Option<T> {
        if self.first > now {
            return None;
        }

        let (_, item) = self.set.pop_first()?;
        self.first = self.set.first().map_or(NEVER, |(at, _)| *at);
        Some(item)
    }

    /// Returns the number of pending deadlines.
    pub fn len(&self) -> usize {
        self.set.len()
    }

    /// Returns whether no deadline is pending.
    pub fn is_empty(&self) -> bool {
        self.set.is_empty()
    }
}

/// Returns the earliest of several deadlines.
#[inline]
pub fn earliest<const N: usize>(deadlines: [Option<Mono>; N]) -> Option<Mono> {
    let earliest_ns = deadlines
        .iter()
        .fold(NEVER.0, |earliest_ns, deadline| earliest_ns.min(deadline.unwrap_or(NEVER).0));
    (earliest_ns != NEVER.0).then_some(Mono(earliest_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_fire_earliest_first_and_not_before_they_are_due() {
        let mut deadlines = Deadlines::default();
        for (at, item) in [(30, 'c'), (10, 'a'), (20, 'b'), (20, 'x')] {
            deadlines.add(Mono(at), item);
        }
        deadlines.remove(Mono(20), 'x');

        assert_eq!(deadlines.next(), Some(Mono(10)));
        assert_eq!(deadlines.pop_due(Mono(9)), None);
        assert_eq!(deadlines.pop_due(Mono(25)), Some('a'));
        assert_eq!(deadlines.pop_due(Mono(25)), Some('b'));
        assert_eq!(deadlines.pop_due(Mono(25)), None);
        assert_eq!(deadlines.len(), 1);
    }

    #[test]
    fn a_deadline_that_is_reset_fires_once() {
        let mut deadlines = Deadlines::default();
        let mut current = None;
        for at in [Some(Mono(5)), Some(Mono(9)), Some(Mono(9)), None, Some(Mono(7))] {
            deadlines.reset(&mut current, at, 'a');
            assert_eq!((current, deadlines.next()), (at, at));
        }
        assert_eq!(deadlines.len(), 1);
    }
}
