//! A memory budget that all shards share.
//!
//! A [`Reservation`] returns its bytes when it is dropped, on whichever thread, so a budget counts
//! exactly the buffers that are alive. The budget's lock protects only its queue, and is not taken
//! while no reservation waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use crate::ShardId;
use crate::slab::Key;

/// A number of bytes from which reservations are taken. Clones share it.
///
/// A reservation that exceeds the limit is granted when no other is held, so none waits forever.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limit: AtomicUsize,
    used: AtomicUsize,
    /// The two flags change only under the lock. A new waiter sets this one before it reads `used`,
    /// and a release changes `used` before it reads this one, so one of them grants the waiter.
    has_waiters: AtomicBool,
    has_wakeups: AtomicBool,
    queue: Mutex<Queue>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The waiting reservations, numbered in the order of their arrival.
    waiting: BTreeMap<u64, (usize, Option<Waiter>)>,
    /// The numbers of those whose waiters are new.
    new: BTreeSet<u64>,
    next_number: u64,
    /// Whether the next grant goes to the latest new waiter instead of the oldest waiter.
    prefers_new: bool,
    wakeups: Vec<Waiter>,
}

/// The connection that is woken when its reservation is granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Waiter {
    /// The shard of the connection.
    pub shard: ShardId,
    /// The key of the connection on that shard.
    pub key: Key,
    /// Whether the connection has never held a reservation. Every second grant goes to the latest
    /// new waiter, so that a healthy client need not wait for a long queue of stalled ones.
    pub is_new: bool,
}

/// Bytes of a [`Budget`], or a place in its queue. Dropping it releases either.
#[derive(Debug)]
pub struct Reservation {
    budget: Budget,
    bytes: usize,
    /// The number in the queue, unless the reservation was granted at once.
    number: Option<u64>,
}

impl Budget {
    /// Creates a budget of `limit` bytes.
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Shared {
            limit: AtomicUsize::new(limit),
            used: AtomicUsize::new(0),
            has_waiters: AtomicBool::new(false),
            has_wakeups: AtomicBool::new(false),
            queue: Mutex::default(),
        }))
    }

    /// Returns the size of the budget in bytes.
    #[inline]
    pub fn limit(&self) -> usize {
        self.0.limit.load(Ordering::Relaxed)
    }

    /// Changes the size of the budget. Reservations that are already granted stay valid.
    pub fn set_limit(&self, limit: usize) {
        let mut queue = self.lock();
        self.0.limit.store(limit, Ordering::Relaxed);
        self.grant_waiting(&mut queue);
    }

    /// Returns the total of the granted reservations.
    #[inline]
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::Relaxed)
    }

    /// Returns whether a reservation is waiting.
    #[inline]
    pub fn has_waiters(&self) -> bool {
        self.0.has_waiters.load(Ordering::SeqCst)
    }

    /// Reserves `bytes`, or queues the reservation if they do not fit or others are waiting. If a
    /// queued reservation has a `waiter`, [`Self::take_wakeups`] returns that after the grant.
    pub fn reserve(&self, bytes: usize, waiter: Option<Waiter>) -> Reservation {
        // Overtaking the queue could starve a large reservation.
        if !self.has_waiters() && self.take(bytes) {
            return self.granted(bytes);
        }

        // Bytes may have been released since that attempt, by a thread that saw no waiter.
        let mut queue = self.lock();
        self.0.has_waiters.store(true, Ordering::SeqCst);
        if queue.waiting.is_empty() && self.take(bytes) {
            self.0.has_waiters.store(false, Ordering::SeqCst);
            return self.granted(bytes);
        }

        let number = queue.next_number;
        queue.next_number += 1;
        queue.waiting.insert(number, (bytes, waiter));
        if waiter.is_some_and(|waiter| waiter.is_new) {
            queue.new.insert(number);
        }
        Reservation { budget: self.clone(), bytes, number: Some(number) }
    }

    /// Reserves `bytes` if no reservation is waiting and `headroom` remains free afterwards.
    pub fn try_reserve(&self, bytes: usize, headroom: usize) -> Option<Reservation> {
        let fits = |used| used + bytes + headroom <= self.limit();
        (!self.has_waiters() && self.take_if(bytes, fits)).then(|| self.granted(bytes))
    }

    /// Counts `bytes` that are already in use, even if that exceeds the limit.
    pub fn charge(&self, bytes: usize) -> Reservation {
        self.0.used.fetch_add(bytes, Ordering::SeqCst);
        self.granted(bytes)
    }

    /// Returns whether [`Self::take_wakeups`] would return anything.
    #[inline]
    pub fn has_wakeups(&self) -> bool {
        self.0.has_wakeups.load(Ordering::Relaxed)
    }

    /// Takes the waiters whose reservations were granted. The caller must wake them.
    pub fn take_wakeups(&self) -> Vec<Waiter> {
        let mut queue = self.lock();
        self.0.has_wakeups.store(false, Ordering::Relaxed);
        std::mem::take(&mut queue.wakeups)
    }

    /// Counts `bytes` as used if they fit, and returns whether they did. An unused budget grants any
    /// size.
    fn take(&self, bytes: usize) -> bool {
        self.take_if(bytes, |used| used == 0 || used + bytes <= self.limit())
    }

    fn take_if(&self, bytes: usize, fits: impl Fn(usize) -> bool) -> bool {
        let add = |used| fits(used).then(|| used + bytes);
        self.0.used.try_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok()
    }

    fn granted(&self, bytes: usize) -> Reservation {
        Reservation { budget: self.clone(), bytes, number: None }
    }

    /// Grants waiting reservations until the next one does not fit.
    fn grant_waiting(&self, queue: &mut Queue) {
        while let Some(number) = queue.next() {
            let (bytes, waiter) = queue.waiting[&number];
            if !self.take(bytes) {
                break;
            }

            queue.remove(number);
            // Grants alternate between the oldest waiter and the latest new one.
            queue.prefers_new = !queue.prefers_new;
            queue.wakeups.extend(waiter);
            self.0.has_wakeups.store(!queue.wakeups.is_empty(), Ordering::Relaxed);
        }
        self.0.has_waiters.store(!queue.waiting.is_empty(), Ordering::SeqCst);
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    /// Returns the number of the reservation that is granted next.
    fn next(&self) -> Option<u64> {
        match self.new.last() {
            Some(latest) if self.prefers_new => Some(*latest),
            Some(_) | None => self.waiting.keys().next().copied(),
        }
    }

    /// Removes a reservation from the queue, and returns whether it was waiting.
    fn remove(&mut self, number: u64) -> bool {
        self.new.remove(&number);
        self.waiting.remove(&number).is_some()
    }
}

impl Reservation {
    /// Returns whether the bytes may be used.
    pub fn is_granted(&self) -> bool {
        self.number.is_none_or(|number| !self.budget.lock().waiting.contains_key(&number))
    }

    /// Returns the size of the reservation.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the budget that the reservation is from.
    pub const fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Shares `buffer`, and keeps the reservation until its last slice is dropped.
    pub fn attach(self, buffer: impl AsRef<[u8]> + Send + 'static) -> Bytes {
        struct Reserved<B> {
            buffer: B,
            _reservation: Reservation,
        }

        impl<B: AsRef<[u8]>> AsRef<[u8]> for Reserved<B> {
            fn as_ref(&self) -> &[u8] {
                self.buffer.as_ref()
            }
        }

        Bytes::from_owner(Reserved { buffer, _reservation: self })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let budget = &self.budget;
        let was_waiting = self.number.is_some_and(|number| budget.lock().remove(number));
        if !was_waiting {
            budget.0.used.fetch_sub(self.bytes, Ordering::SeqCst);
        }

        if budget.has_waiters() {
            budget.grant_waiting(&mut budget.lock());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiter(slot: u32, is_new: bool) -> Waiter {
        Waiter { shard: ShardId(0), key: Key { slot, generation: 0 }, is_new }
    }

    #[test]
    fn a_reservation_lasts_until_the_last_slice_of_its_buffer_is_dropped() {
        let budget = Budget::new(10);
        let slice = budget.reserve(8, None).attach(vec![0; 8]).slice(..1);
        let second = budget.reserve(8, Some(waiter(2, false)));
        assert!(!second.is_granted() && !budget.has_wakeups());

        drop(slice);
        assert!(second.is_granted() && budget.has_wakeups());
        assert_eq!(budget.take_wakeups(), [waiter(2, false)]);

        drop(second);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_reservation_above_the_limit_is_granted_alone_and_is_not_overtaken() {
        let budget = Budget::new(10);
        let first = budget.reserve(1, None);
        let large = budget.reserve(50, None);
        let last = budget.reserve(1, None);
        assert!(!large.is_granted() && !last.is_granted());

        drop(first);
        assert!(large.is_granted() && !last.is_granted());
    }

    #[test]
    fn reservations_that_need_not_wait_take_no_lock() {
        let budget = Budget::new(10);
        let (done, is_done) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            let _queue = budget.lock();
            scope.spawn(|| {
                drop((budget.reserve(4, None), budget.try_reserve(4, 0), budget.charge(4)));
                done.send(()).unwrap();
            });
            is_done.recv_timeout(std::time::Duration::from_mins(1)).unwrap();
        });
    }

    #[test]
    fn competing_threads_never_exceed_the_limit_and_every_waiter_is_granted() {
        let budget = Budget::new(10);
        let compete = || {
            for _ in 0..20_000 {
                let reservation = budget.reserve(6, None);
                while !reservation.is_granted() {
                    std::thread::yield_now();
                }
                assert_eq!(budget.used(), 6);
            }
        };

        std::thread::scope(|scope| {
            scope.spawn(compete);
            compete();
        });
        assert!(budget.used() == 0 && !budget.has_waiters());
    }

    #[test]
    fn a_higher_limit_grants_a_waiting_reservation() {
        let budget = Budget::new(10);
        let _held = budget.reserve(5, None);
        let waiting = budget.reserve(6, None);
        assert!(!waiting.is_granted());

        budget.set_limit(11);
        assert!(waiting.is_granted());
    }

    #[test]
    fn a_cancelled_reservation_unblocks_the_queue() {
        let budget = Budget::new(10);
        let _held = budget.reserve(5, None);
        let cancelled = budget.reserve(6, None);
        let last = budget.reserve(5, None);

        drop(cancelled);
        assert!(last.is_granted());
        assert_eq!(budget.used(), 10);
    }

    #[test]
    fn grants_alternate_between_the_oldest_waiter_and_the_latest_new_one() {
        let budget = Budget::new(10);
        let held = budget.reserve(10, None);
        let _waiting: Vec<_> =
            (0..6).map(|slot| budget.reserve(1, Some(waiter(slot, slot < 5)))).collect();

        drop(held);
        let order: Vec<_> = budget.take_wakeups().iter().map(|waiter| waiter.key.slot).collect();
        assert_eq!(order, [0, 4, 1, 3, 2, 5]);
    }
}
