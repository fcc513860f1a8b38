//! The fetches that wait on each partition, stored as intrusive lists in one slab.
//!
//! A parked fetch or a fetch session waits on each of its partitions. An append wakes and removes
//! only that partition's waiters. Adding, waking and cancelling cost O(1) per waiter.

use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::Ticket;

/// The head and tail of one partition's list of waiters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WaiterList {
    first: Option<Key>,
    last: Option<Key>,
}

impl WaiterList {
    pub(crate) const fn is_empty(&self) -> bool {
        self.first.is_none()
    }
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    /// The partition's slot, which locates the list's head and tail.
    partition: u32,
    previous: Option<Key>,
    next: Option<Key>,
}

/// The most waiters that a shard can hold. A parked fetch needs one for each partition.
pub(crate) const WAITERS_MAX: u32 = 1 << 24;

/// All waiters of one shard's partitions.
#[derive(Debug)]
pub(crate) struct Waiters {
    waiters: Slab<Waiter>,
}

impl Default for Waiters {
    fn default() -> Self {
        Self { waiters: Slab::new(WAITERS_MAX) }
    }
}

impl Waiters {
    pub(crate) fn count(&self) -> u64 {
        self.waiters.len() as u64
    }

    /// Appends a waiter to the list of `partition`. Returns `None` if the shard already holds
    /// [`WAITERS_MAX`] waiters, in which case only its deadline ends the fetch.
    pub(crate) fn add(
        &mut self,
        list: &mut WaiterList,
        partition: u32,
        ticket: Ticket,
    ) -> Option<Key> {
        if self.waiters.is_full() {
            return None;
        }

        let previous = list.last;
        let key = self.waiters.insert(Waiter { ticket, partition, previous, next: None });
        match previous.and_then(|previous| self.waiters.get_mut(previous)) {
            Some(previous) => previous.next = Some(key),
            None => list.first = Some(key),
        }
        list.last = Some(key);
        Some(key)
    }

    pub(crate) fn partition_of(&self, key: Key) -> Option<u32> {
        self.waiters.get(key).map(|waiter| waiter.partition)
    }

    /// Removes a waiter. `list` must belong to the partition that [`Self::partition_of`] returns.
    pub(crate) fn remove(&mut self, list: &mut WaiterList, key: Key) {
        let Some(waiter) = self.waiters.remove(key) else { return };
        match waiter.previous.and_then(|previous| self.waiters.get_mut(previous)) {
            Some(previous) => previous.next = waiter.next,
            None => list.first = waiter.next,
        }
        match waiter.next.and_then(|next| self.waiters.get_mut(next)) {
            Some(next) => next.previous = waiter.previous,
            None => list.last = waiter.previous,
        }
    }

    /// Removes all waiters from `list` in arrival order and passes each key and ticket to `wake`.
    pub(crate) fn drain(&mut self, list: &mut WaiterList, mut wake: impl FnMut(Key, Ticket)) {
        let mut next = list.first.take();
        list.last = None;
        while let Some(key) = next
            && let Some(waiter) = self.waiters.remove(key)
        {
            wake(key, waiter.ticket);
            next = waiter.next;
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_io::ShardId;

    use super::*;

    fn ticket(item: u32) -> Ticket {
        Ticket { origin: ShardId(0), request: Key { slot: 0, generation: 0 }, item }
    }

    #[test]
    fn waiters_wake_in_order_unless_removed() {
        // Every subset of five waiters is removed, in both directions.
        for removed in 0_u32..32 {
            for backwards in [false, true] {
                let mut waiters = Waiters::default();
                let mut list = WaiterList::default();
                let keys: Vec<_> = (0..5)
                    .map(|item| waiters.add(&mut list, 9, ticket(item)).expect("room"))
                    .collect();

                let mut order: Vec<usize> = (0..5).collect();
                if backwards {
                    order.reverse();
                }
                for index in order.into_iter().filter(|index| removed & (1 << index) != 0) {
                    waiters.remove(&mut list, keys[index]);
                }

                let mut woken = Vec::new();
                waiters.drain(&mut list, |_, ticket| woken.push(ticket.item));

                let expected: Vec<u32> = (0..5).filter(|item| removed & (1 << item) == 0).collect();
                assert_eq!(woken, expected);
                assert!(list.is_empty() && waiters.count() == 0);
            }
        }
    }
}
