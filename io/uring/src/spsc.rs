//! A bounded single-producer, single-consumer queue.
//!
//! ```text
//!      head (consumer's, published)          tail (producer's, published)
//!        ▼                                     ▼
//!  ──────┬────┬────┬────┬────┬────┬────────────┬───────────────┬────
//!   free │ to be popped                        │ pushed, unseen│ free
//!  ──────┴────┴────┴────┴────┴────┴────────────┴───────────────┴────
//!                                                              ▲ Sender::tail
//! ```
//!
//! Both counters increase and wrap, and a slot's index is the masked counter. The producer
//! publishes a batch with one store ([`Sender::publish`]), and the consumer frees a batch with one
//! store ([`Receiver::release`]). Neither allocates, locks or waits.

use std::mem::MaybeUninit;

use crossbeam_utils::CachePadded;

use crate::sync::{Arc, AtomicBool, AtomicUsize, Ordering, UnsafeCell, fence};

#[derive(Debug)]
struct Ring<T> {
    slots: Box<[UnsafeCell<MaybeUninit<T>>]>,
    /// The number of items released. Only the consumer writes it.
    head: CachePadded<AtomicUsize>,
    /// The number of items published. Only the producer writes it.
    tail: CachePadded<AtomicUsize>,
    /// The producer found the ring full and must be notified when there is space.
    starved: CachePadded<AtomicBool>,
    /// The consumer has been dropped.
    closed: AtomicBool,
}

// SAFETY: only one side accesses a slot at a time: the producer from when `head` passes it until
// `tail` does, and the consumer from then until `head` does. Both counters use release stores and
// acquire loads. There is one `Sender` and one `Receiver`, and neither can be cloned.
unsafe impl<T: Send> Sync for Ring<T> {}
// SAFETY: the ring owns its items, and they may move between threads.
unsafe impl<T: Send> Send for Ring<T> {}

/// The producer's end.
#[derive(Debug)]
pub(crate) struct Sender<T> {
    ring: Arc<Ring<T>>,
    /// The number of items pushed, including unpublished ones.
    tail: usize,
    /// The number of items published.
    published: usize,
    /// The consumer's head when it was last read.
    head_seen: usize,
}

/// The consumer's end.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    ring: Arc<Ring<T>>,
    /// The number of items popped, including unreleased ones.
    head: usize,
    /// The number of items released.
    released: usize,
    /// The producer's tail when it was last read.
    tail_seen: usize,
}

/// Creates a ring for `capacity` items, which must be a power of two.
pub(crate) fn ring<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
    assert!(capacity.is_power_of_two(), "a ring of {capacity} cannot be indexed by a mask");
    let slots = (0..capacity).map(|_| UnsafeCell::new(MaybeUninit::uninit()));
    let ring = Arc::new(Ring {
        slots: slots.collect(),
        head: CachePadded::new(AtomicUsize::new(0)),
        tail: CachePadded::new(AtomicUsize::new(0)),
        starved: CachePadded::new(AtomicBool::new(false)),
        closed: AtomicBool::new(false),
    });

    let sender = Sender { ring: Arc::clone(&ring), tail: 0, published: 0, head_seen: 0 };
    let receiver = Receiver { ring, head: 0, released: 0, tail_seen: 0 };
    (sender, receiver)
}

impl<T: Send> Sender<T> {
    /// Appends an item, which the consumer sees after [`Self::publish`]. If the ring is full, the
    /// item is returned and the consumer's next [`Receiver::release`] reports it.
    pub(crate) fn push(&mut self, item: T) -> Result<(), T> {
        if !self.has_room() {
            self.ring.starved.store(true, Ordering::Relaxed);
            // This pairs with the fence in `release`: either this thread sees the freed space, or
            // the consumer sees the flag.
            fence(Ordering::SeqCst);
            if !self.has_room() {
                return Err(item);
            }
        }

        let slot = &self.ring.slots[self.tail & (self.ring.slots.len() - 1)];
        slot.with_mut(|slot| {
            // SAFETY: the slot is free, because an acquire load saw `head` pass it. Only this
            // thread pushes, so no other thread accesses the slot until `publish`.
            unsafe { (*slot).write(item) };
        });
        self.tail = self.tail.wrapping_add(1);
        Ok(())
    }

    /// Returns whether the next push will succeed.
    pub(crate) fn has_room(&mut self) -> bool {
        if self.tail.wrapping_sub(self.head_seen) < self.ring.slots.len() {
            return true;
        }
        self.head_seen = self.ring.head.load(Ordering::Acquire);
        self.tail.wrapping_sub(self.head_seen) < self.ring.slots.len()
    }

    /// Returns whether the consumer has released every published item.
    pub(crate) fn is_drained(&self) -> bool {
        self.ring.head.load(Ordering::Acquire) == self.published
    }

    /// Returns whether the consumer has been dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.ring.closed.load(Ordering::Relaxed)
    }

    /// Publishes all pushed items. Returns whether there were any.
    pub(crate) fn publish(&mut self) -> bool {
        if self.published == self.tail {
            return false;
        }
        self.ring.tail.store(self.tail, Ordering::Release);
        self.published = self.tail;
        true
    }
}

impl<T: Send> Receiver<T> {
    /// Takes the oldest published item.
    pub(crate) fn pop(&mut self) -> Option<T> {
        if self.head == self.tail_seen && !self.has_more() {
            return None;
        }

        let slot = &self.ring.slots[self.head & (self.ring.slots.len() - 1)];
        let item = slot.with_mut(|slot| {
            // SAFETY: the slot was filled before `tail` passed it (seen with acquire), and only
            // this thread pops, so it is read once; the producer touches it again after `release`.
            unsafe { (*slot).assume_init_read() }
        });
        self.head = self.head.wrapping_add(1);
        Some(item)
    }

    /// Returns whether an item is available.
    pub(crate) fn has_more(&mut self) -> bool {
        self.tail_seen = self.ring.tail.load(Ordering::Acquire);
        self.head != self.tail_seen
    }

    /// Frees the slots of the popped items. Returns whether the producer found the ring full and
    /// must be woken.
    pub(crate) fn release(&mut self) -> bool {
        if self.released == self.head {
            return false;
        }
        self.ring.head.store(self.head, Ordering::Release);
        self.released = self.head;
        fence(Ordering::SeqCst);
        self.ring.starved.load(Ordering::Relaxed)
            && self.ring.starved.swap(false, Ordering::Relaxed)
    }
}

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        let tail = self.tail.load(Ordering::Acquire);
        let mut head = self.head.load(Ordering::Acquire);
        while head != tail {
            let slot = &self.slots[head & (self.slots.len() - 1)];
            slot.with_mut(|slot| {
                // SAFETY: all slots between head and tail are initialized, and both ends have been
                // dropped.
                unsafe { (*slot).assume_init_drop() };
            });
            head = head.wrapping_add(1);
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.ring.closed.store(true, Ordering::Relaxed);
        // The ring must not drop the popped items a second time.
        self.ring.head.store(self.head, Ordering::Release);
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        // The ring drops the items that were pushed but not published.
        self.ring.tail.store(self.tail, Ordering::Release);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn items_arrive_in_order_and_only_after_publish() {
        let (mut sender, mut receiver) = ring(4);
        assert_eq!(sender.push(1), Ok(()));
        assert_eq!(sender.push(2), Ok(()));
        assert_eq!(receiver.pop(), None);

        assert!(sender.publish());
        assert!(!sender.publish());
        assert_eq!(receiver.pop(), Some(1));
        assert_eq!(receiver.pop(), Some(2));
        assert_eq!(receiver.pop(), None);
    }

    #[test]
    fn full_ring_returns_item_and_notifies_consumer() {
        let (mut sender, mut receiver) = ring(2);
        for item in 0..2 {
            assert_eq!(sender.push(item), Ok(()));
        }
        assert_eq!(sender.push(9), Err(9));

        sender.publish();
        assert_eq!(receiver.pop(), Some(0));
        assert_eq!(sender.push(9), Err(9), "popped, but not yet released");

        assert!(receiver.release());
        assert_eq!(sender.push(9), Ok(()));
        assert_eq!(receiver.pop(), Some(1));
        assert!(!receiver.release(), "reported once");
    }

    #[test]
    fn unpopped_items_are_dropped_once() {
        let item = std::sync::Arc::new(());
        let (mut sender, mut receiver) = ring(8);
        for _ in 0..5 {
            assert!(sender.push(std::sync::Arc::clone(&item)).is_ok());
        }
        sender.publish();
        assert!(sender.push(std::sync::Arc::clone(&item)).is_ok());

        drop(receiver.pop());
        drop(receiver);
        drop(sender);
        assert_eq!(std::sync::Arc::strong_count(&item), 1);
    }

    #[test]
    fn two_threads_exchange_a_million_items_in_order() {
        let (mut sender, mut receiver) = ring(64);
        let producer = std::thread::spawn(move || {
            for item in 0_u32..1_000_000 {
                while sender.push(item).is_err() {
                    sender.publish();
                    std::thread::yield_now();
                }
                if item % 7 == 0 {
                    sender.publish();
                }
            }
            sender.publish();
        });

        let mut next = 0_u32;
        while next < 1_000_000 {
            match receiver.pop() {
                Some(item) => {
                    assert_eq!(item, next);
                    next += 1;
                }
                None => std::thread::yield_now(),
            }
            receiver.release();
        }
        producer.join().expect("the producer does not panic");
    }
}

#[cfg(all(test, loom))]
mod model {
    use super::*;

    #[test]
    fn no_item_is_lost_or_doubled_under_any_interleaving() {
        loom::model(|| {
            let (mut sender, mut receiver) = ring::<Box<u32>>(2);
            let producer = loom::thread::spawn(move || {
                for item in 0..3 {
                    let mut item = Box::new(item);
                    while let Err(rejected) = sender.push(item) {
                        sender.publish();
                        item = rejected;
                        loom::thread::yield_now();
                    }
                }
                sender.publish();
            });

            let mut next = 0;
            while next < 3 {
                match receiver.pop() {
                    Some(item) => {
                        assert_eq!(*item, next);
                        next += 1;
                        receiver.release();
                    }
                    None => loom::thread::yield_now(),
                }
            }
            producer.join().unwrap();
        });
    }

    #[test]
    fn producer_of_full_ring_is_always_woken() {
        loom::model(|| {
            let (mut sender, mut receiver) = ring::<u32>(1);
            assert!(sender.push(0).is_ok());
            sender.publish();

            let consumer = loom::thread::spawn(move || {
                assert_eq!(receiver.pop(), Some(0));
                receiver.release()
            });

            let refused = sender.push(1).is_err();
            let reported = consumer.join().unwrap();
            assert!(!refused || reported, "the push failed and the producer is not woken");
        });
    }
}
