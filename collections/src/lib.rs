//! Sorting and collecting with machine code that all callers share.
//!
//! The standard library's stable sort is compiled again for each closure that it gets, and so is
//! the sort inside `collect()` into a `BTreeMap` or a `BTreeSet`, for each type of iterator. Each
//! copy is about 6 kB, and there would be hundreds. These methods have the same results and the
//! same complexity, but a larger constant. The data path and inner loops use the standard methods.

#![forbid(unsafe_code)]

use std::cmp::Ordering;

/// Collects into a `BTreeMap` or a `BTreeSet`.
pub trait CollectTree: Iterator + Sized {
    /// Like [`Iterator::collect`], but inserts the items one by one. The bound `FromIterator`
    /// lets the compiler infer the type of the items.
    fn collect_tree<Tree: Default + Extend<Self::Item> + FromIterator<Self::Item>>(self) -> Tree {
        let mut tree = Tree::default();
        tree.extend(self);
        tree
    }
}

impl<Items: Iterator> CollectTree for Items {}

/// The stable sorts of a slice.
pub trait SharedSort<T> {
    /// Like [`slice::sort_by`].
    fn sort_shared_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_key`].
    fn sort_shared_by_key<Key: Ord>(&mut self, mut key: impl FnMut(&T) -> Key) {
        self.sort_shared_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like [`slice::sort`].
    fn sort_shared(&mut self)
    where
        T: Ord,
    {
        self.sort_shared_by(T::cmp);
    }
}

impl<T> SharedSort<T> for [T] {
    fn sort_shared_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let order = sorted_indexes(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        permute(order, &mut |a, b| self.swap(a, b));
    }
}

/// Returns the index of the item that belongs at each position. This is the one copy of the sort.
#[inline(never)]
fn sorted_indexes(count: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..count).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves each item to its position in `order`, one cycle of the permutation at a time.
#[inline(never)]
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut position = start;
        loop {
            // A position that names itself is finished.
            let source = std::mem::replace(&mut order[position], position);
            if source == start || source == position {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Returns all sequences of up to six keys below four. Each key has its index as its value.
    fn sequences() -> impl Iterator<Item = Vec<(u32, u32)>> {
        (0..=6).flat_map(|length| {
            (0..4_u32.pow(length))
                .map(move |digits| (0..length).map(|at| (digits >> (2 * at) & 3, at)).collect())
        })
    }

    #[test]
    fn the_shared_sort_is_the_stable_sort() {
        for mut items in sequences() {
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| *key);

            items.sort_shared_by_key(|(key, _)| *key);
            assert_eq!(items, expected);
        }
    }

    #[test]
    fn the_last_value_of_a_key_is_kept_as_by_collect() {
        for items in sequences() {
            let expected: BTreeMap<_, _> = items.iter().copied().collect();
            assert_eq!(items.into_iter().collect_tree::<BTreeMap<_, _>>(), expected);
        }
    }
}
