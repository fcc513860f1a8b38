//! The agreement between a shard that is about to sleep and those who bring it work.
//!
//! ```text
//!  sleeper: announce (flag = true); fence; look at all queues; work there? up (flag = false), go on
//!                                                              none?       sleep; up on waking
//!  bringer: publish the work; fence; flag set? clear it, ring the bell
//! ```
//!
//! The two fences are what makes it sound: of the sleeper's look and the bringer's look at least
//! one sees what the other wrote. So a shard that is awake costs its peers no system call, and one
//! that sleeps is woken once.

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

    /// Before sleeping, and before the last look at the queues.
    pub(crate) fn announce(&self) {
        self.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// After waking, or instead of sleeping.
    pub(crate) fn up(&self) {
        self.asleep.store(false, Ordering::Relaxed);
    }

    /// After publishing work: false if the shard will find it by itself.
    pub(crate) fn is_asleep(&self) -> bool {
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed)
    }

    /// After publishing work: true if the sleeper is to be woken by the caller.
    pub(crate) fn must_wake(&self) -> bool {
        self.is_asleep() && self.asleep.swap(false, Ordering::Relaxed)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn only_a_sleeper_is_woken_and_only_once() {
        let parking = Parking::new();
        assert!(!parking.must_wake());
        parking.announce();
        assert!(parking.must_wake());
        assert!(!parking.must_wake());
        parking.announce();
        parking.up();
        assert!(!parking.must_wake());
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::sync::Arc;

    use super::*;

    #[test]
    fn work_brought_to_a_sleeper_is_seen_or_rings_the_bell() {
        loom::model(|| {
            let parking = Arc::new(Parking::new());
            let (mut sender, mut receiver) = crate::spsc::ring::<u32>(2);
            let bringer = {
                let parking = Arc::clone(&parking);
                loom::thread::spawn(move || {
                    assert!(sender.push(7).is_ok());
                    sender.publish();
                    parking.must_wake()
                })
            };
            parking.announce();
            let seen = receiver.has_more();
            if seen {
                parking.up();
            }
            let rung = bringer.join().unwrap();
            assert!(seen || rung, "asleep with work in the queue");
        });
    }
}
