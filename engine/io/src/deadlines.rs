//! An ordered set of deadlines that supports cancellation.

use std::collections::BTreeSet;

use crate::Mono;

/// A set of `(deadline, item)` pairs. Equal deadlines expire in the order of `T`, which keeps runs
/// deterministic.
#[derive(Debug)]
pub struct Deadlines<T: Ord> {
    set: BTreeSet<(Mono, T)>,
    /// The earliest deadline. A shard reads it from every component in every turn.
    first: Option<Mono>,
}

impl<T: Ord> Default for Deadlines<T> {
    fn default() -> Self {
        Self { set: BTreeSet::new(), first: None }
    }
}

impl<T: Ord> Deadlines<T> {
    /// Adds a deadline. An item may have several.
    pub fn add(&mut self, at: Mono, what: T) {
        self.set.insert((at, what));
        self.first = Some(self.first.map_or(at, |first| first.min(at)));
    }

    /// Cancels a deadline.
    pub fn remove(&mut self, at: Mono, what: T) {
        self.set.remove(&(at, what));
        if self.first == Some(at) {
            self.first = self.set.first().map(|(at, _)| *at);
        }
    }

    /// Moves or cancels the deadline of an item that has at most one.
    ///
    /// `set` is the owner's record of the item's current deadline, and is updated to `at`.
    pub fn reset(&mut self, set: &mut Option<Mono>, at: Option<Mono>, what: T)
    where
        T: Copy,
    {
        if *set == at {
            return;
        }
        if let Some(before) = std::mem::replace(set, at) {
            self.remove(before, what);
        }
        if let Some(at) = at {
            self.add(at, what);
        }
    }

    /// Returns the earliest deadline.
    pub const fn next(&self) -> Option<Mono> {
        self.first
    }

    /// Removes the earliest deadline and returns its item, if that deadline has expired.
    pub fn pop_due(&mut self, now: Mono) -> Option<T> {
        if self.first? > now {
            return None;
        }
        let (_, what) = self.set.pop_first()?;
        self.first = self.set.first().map(|(at, _)| *at);
        Some(what)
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

/// The earliest of several deadlines.
#[inline]
pub fn earliest<const N: usize>(deadlines: [Option<Mono>; N]) -> Option<Mono> {
    let at = deadlines.into_iter().fold(u64::MAX, |at, it| at.min(it.map_or(u64::MAX, |it| it.0)));
    (at < u64::MAX).then_some(Mono(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_fire_earliest_first_and_not_before_they_are_due() {
        let mut deadlines = Deadlines::default();
        for (at, what) in [(30, 'c'), (10, 'a'), (20, 'b'), (20, 'x')] {
            deadlines.add(Mono(at), what);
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
        let (mut deadlines, mut set) = (Deadlines::default(), None);
        for at in [Some(Mono(5)), Some(Mono(9)), Some(Mono(9)), None, Some(Mono(7))] {
            deadlines.reset(&mut set, at, 'a');
            assert_eq!((set, deadlines.next()), (at, at));
        }
        assert_eq!(deadlines.len(), 1);
    }
}
