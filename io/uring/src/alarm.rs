//! A timer that stays armed while a shard sleeps and wakes many times.
//!
//! A wait with a timeout starts and cancels a kernel timer each time, although a request nearly
//! always ends the wait first. The alarm is set once for a distant deadline, and later waits need no
//! timeout. If the deadline moves further away, the alarm may cause one empty turn.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use millrace_io::Mono;

use crate::counters::Counters;
use crate::sys;

/// An alarm that is this close is not relied on, because the driver's clock may lag behind the
/// kernel's. A busy shard therefore also moves an obsolete alarm before it expires.
const MARGIN_NS: u64 = 5_000_000;
/// A shorter wait uses a timeout, because few waits would share the system call that sets the alarm.
const WAIT_NS_MIN: u64 = 20_000_000;

/// A timerfd that the backend watches.
#[derive(Debug)]
pub(crate) struct Alarm {
    /// If a seccomp profile forbids the timer, every wait has a timeout.
    timer: Option<OwnedFd>,
    at: Mono,
}

impl Alarm {
    pub(crate) fn new() -> Self {
        Self { timer: sys::timer().ok(), at: Mono(0) }
    }

    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.timer.as_ref().map(AsFd::as_fd)
    }

    /// Returns the timeout of a wait that must end by `deadline`, or `None` if the alarm ends it.
    /// The alarm is set for that if necessary.
    #[inline]
    pub(crate) fn timeout_ns(
        &mut self,
        deadline: Mono,
        now: Mono,
        counters: &Counters,
    ) -> Option<u64> {
        // An imminent alarm may already have expired, because `now` can lag behind the kernel.
        if self.at <= deadline && self.at.since(now) > MARGIN_NS {
            return None;
        }

        let wait_ns = deadline.since(now);
        // Setting the alarm costs a system call, which a short wait does not justify.
        if wait_ns < WAIT_NS_MIN || self.fd().is_none_or(|fd| sys::set_timer(fd, wait_ns).is_err())
        {
            return Some(wait_ns);
        }

        counters.other_calls.bump();
        self.at = deadline;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_is_set_only_for_an_earlier_deadline_or_when_it_nearly_expires() {
        let mut alarm = Alarm::new();
        let counters = Counters::default();
        let mut wait = |now, deadline| {
            let [now, deadline] = [now, deadline].map(|ms| Mono(0).plus_ms(ms));
            (alarm.timeout_ns(deadline, now, &counters), counters.other_calls.value())
        };

        // The arguments are in ms. A result has the timeout in ns, and how often the alarm was set.
        assert_eq!(wait(0, 500), (None, 1));
        assert_eq!(wait(1, 501), (None, 1));
        assert_eq!(wait(2, 3), (Some(1_000_000), 1));
        assert_eq!(wait(3, 0), (Some(0), 1));
        assert_eq!(wait(4, 100), (None, 2));
        assert_eq!(wait(99, 100), (Some(1_000_000), 2));
        assert_eq!(wait(99, 600), (None, 3));
    }
}
