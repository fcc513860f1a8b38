//! A generational slab, whose slots are reused and whose stale keys are detected.
//!
//! It stores pending objects: a shard's requests, connections and waiters, and a driver's sockets
//! and operations. A key resolves to the value it was created for, or to nothing.

/// Counts the reuses of a slot. Shards use `u16`, which fits in a ticket, and drivers use `u32`.
pub trait Generation: Copy + Eq {
    /// The generation of a new slot.
    const FIRST: Self;

    /// Moves on to the next generation, wrapping around.
    fn advance(&mut self);
}

impl Generation for u16 {
    const FIRST: Self = 0;

    #[inline]
    fn advance(&mut self) {
        *self = self.wrapping_add(1);
    }
}

impl Generation for u32 {
    const FIRST: Self = 0;

    #[inline]
    fn advance(&mut self) {
        *self = self.wrapping_add(1);
    }
}

/// Identifies a value in a [`Slab`]. Lookups fail once the value has been removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key<G = u16> {
    /// The index of the value's slot.
    pub slot: u32,
    /// A counter that increases each time the slot is reused.
    pub generation: G,
}

impl Key<u32> {
    /// Packs the key into the user data of a kernel event.
    #[inline]
    pub const fn pack(self) -> u64 {
        (self.generation as u64) << 32 | self.slot as u64
    }

    /// Reverses [`Self::pack`].
    #[inline]
    pub const fn unpack(data: u64) -> Self {
        Self { slot: (data & 0xffff_ffff) as u32, generation: (data >> 32) as u32 }
    }
}

#[derive(Debug)]
struct Entry<T, G> {
    generation: G,
    value: Option<T>,
}

/// Stores values in reusable slots. The most recently freed slot is reused first, because it is
/// likely to be in the CPU cache.
#[derive(Debug)]
pub struct Slab<T, G = u16> {
    entries: Vec<Entry<T, G>>,
    free: Vec<u32>,
    count_max: u32,
}

impl<T, G: Generation> Slab<T, G> {
    /// Creates an empty slab that holds at most `count_max` values.
    pub const fn new(count_max: u32) -> Self {
        Self { entries: Vec::new(), free: Vec::new(), count_max }
    }

    /// Returns the number of stored values.
    pub fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Returns whether the slab holds no values.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the slab has reached its limit.
    pub fn is_full(&self) -> bool {
        self.free.is_empty() && self.entries.len() >= self.count_max as usize
    }

    /// Returns the slot that the next [`Self::insert`] will use.
    pub fn next_slot(&self) -> u32 {
        // The conversion cannot fail, because there are at most `count_max` slots.
        let fresh = u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
        self.free.last().copied().unwrap_or(fresh)
    }

    /// Returns the key that the next [`Self::insert`] will return.
    #[inline]
    pub fn next_key(&self) -> Key<G> {
        let slot = self.next_slot();
        Key {
            slot,
            generation: self.entries.get(slot as usize).map_or(G::FIRST, |entry| entry.generation),
        }
    }

    /// Inserts a value. It panics if the slab is full, so check [`Self::is_full`] first.
    #[inline]
    pub fn insert(&mut self, value: T) -> Key<G> {
        if let Some(slot) = self.free.pop() {
            let entry = &mut self.entries[slot as usize];
            entry.value = Some(value);
            return Key { slot, generation: entry.generation };
        }

        let slot = u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
        assert!(slot < self.count_max, "slab is full at {} values", self.count_max);
        self.entries.push(Entry { generation: G::FIRST, value: Some(value) });
        Key { slot, generation: G::FIRST }
    }

    /// Removes and returns the value for `key`, unless the key is stale.
    #[inline]
    pub fn remove(&mut self, key: Key<G>) -> Option<T> {
        let entry = self.entries.get_mut(key.slot as usize)?;
        if entry.generation != key.generation {
            return None;
        }

        let value = entry.value.take()?;
        entry.generation.advance();
        self.free.push(key.slot);
        Some(value)
    }

    /// Returns the value for `key`, unless the key is stale.
    #[inline]
    pub fn get(&self, key: Key<G>) -> Option<&T> {
        let entry = self.entries.get(key.slot as usize)?;
        if entry.generation != key.generation {
            return None;
        }
        entry.value.as_ref()
    }

    /// Returns the value for `key` mutably, unless the key is stale.
    #[inline]
    pub fn get_mut(&mut self, key: Key<G>) -> Option<&mut T> {
        let entry = self.entries.get_mut(key.slot as usize)?;
        if entry.generation != key.generation {
            return None;
        }
        entry.value.as_mut()
    }

    /// Returns the value in a slot mutably, regardless of its generation.
    #[inline]
    pub fn at_mut(&mut self, slot: u32) -> Option<&mut T> {
        self.entries.get_mut(slot as usize)?.value.as_mut()
    }

    /// Returns the value in a slot, regardless of its generation.
    pub fn at(&self, slot: u32) -> Option<&T> {
        self.entries.get(slot as usize)?.value.as_ref()
    }

    /// Returns the current key of an occupied slot.
    pub fn key_at(&self, slot: u32) -> Option<Key<G>> {
        let entry = self.entries.get(slot as usize)?;
        entry.value.as_ref().map(|_| Key { slot, generation: entry.generation })
    }

    /// Iterates over keys and values in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (Key<G>, &T)> {
        self.entries.iter().zip(0..).filter_map(|(entry, slot)| {
            let key = Key { slot, generation: entry.generation };
            entry.value.as_ref().map(|value| (key, value))
        })
    }

    /// Iterates over keys and mutable values in slot order.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (Key<G>, &mut T)> {
        self.entries.iter_mut().zip(0..).filter_map(|(entry, slot)| {
            let key = Key { slot, generation: entry.generation };
            entry.value.as_mut().map(|value| (key, value))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_key_does_not_resolve_after_slot_is_reused() {
        let mut slab: Slab<char> = Slab::new(2);
        let first = slab.insert('a');
        assert_eq!(slab.remove(first), Some('a'));

        let second = slab.insert('b');
        assert_eq!(second.slot, first.slot);
        assert_eq!(slab.get(first), None);
        assert_eq!(slab.remove(first), None);
        assert_eq!(slab.get(second), Some(&'b'));
        assert_eq!(slab.key_at(second.slot), Some(second));

        slab.insert('c');
        assert!(slab.is_full());
        assert_eq!(slab.len(), 2);
    }
}
