//! The protocol between a shard that is about to sleep and the threads that send it work.
//!
//! - The shard sets its flag, executes a fence and checks all queues. It sleeps only if they are
//!   empty, and then clears the flag.
//! - A sender publishes its work, executes a fence and checks the flag. If the flag is set, the
//!   sender clears it and wakes the shard.
//!
//! The two fences guarantee that at least one side sees the other's write. A running shard
//! therefore costs its senders no system call, and a sleeping shard is woken once.

use crossbeam_utils::CachePadded;

use crate::sync::{AtomicBool, Ordering, fence};

#[derive(Debug)]
pub(crate) struct Parking {
    asleep: CachePadded<AtomicBool>,
}

impl Parking {
    pub(crate) fn new() -> Self {
        Self { asleep: CachePadded::new(AtomicBool::new(false)) }
    }

    /// Sets the flag. The shard calls this before its last check of the queues.
    #[inline]
    pub(crate) fn prepare_to_park(&self) {
        self.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Clears the flag after the shard has woken or decided not to sleep.
    #[inline]
    pub(crate) fn unpark(&self) {
        self.asleep.store(false, Ordering::Relaxed);
    }

    /// Returns false if the shard will find work that was just published without being woken.
    #[inline]
    pub(crate) fn is_asleep(&self) -> bool {
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed)
    }

    /// Clears the flag, and returns whether the caller must wake the shard for work that was just
    /// published. Only one of several senders gets true.
    #[inline]
    pub(crate) fn must_wake(&self) -> bool {
        // A swap would be correct too. But it also writes when the flag is clear, and loom may order
        // that write after a later `prepare_to_park`, which the memory model forbids.
        self.is_asleep()
            && self
                .asleep
                .compare_exchange(true, false, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_parked_shard_is_woken_and_only_once() {
        let parking = Parking::new();
        assert!(!parking.must_wake());

        parking.prepare_to_park();
        assert!(parking.must_wake());
        assert!(!parking.must_wake());

        parking.prepare_to_park();
        parking.unpark();
        assert!(!parking.must_wake());
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::sync::Arc;

    use super::*;

    #[test]
    fn parking_never_loses_a_wakeup() {
        loom::model(|| {
            let parking = Arc::new(Parking::new());
            let (mut sender, mut receiver) = crate::spsc::ring::<u32>(2);
            let producer = {
                let parking = Arc::clone(&parking);
                loom::thread::spawn(move || {
                    assert!(sender.push(7).is_ok());
                    sender.publish();
                    parking.must_wake()
                })
            };

            parking.prepare_to_park();
            let sees_work = receiver.has_more();
            if sees_work {
                parking.unpark();
            }

            let is_woken = producer.join().unwrap();
            assert!(sees_work || is_woken, "asleep with work in the queue");
        });
    }
}
