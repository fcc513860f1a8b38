//! One shard's io_uring instance: setup, submission, and the `io_uring_enter` call of each turn.

use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::time::Duration;

use io_uring::{IoUring, cqueue, opcode, squeue, types};
use millrace_io::slab::Slab;

use super::flight::Flight;
use super::raw::{self, Wait};
use crate::connection::Key;
use crate::counters::Counters;
use crate::sys;

pub(crate) struct Ring {
    io: IoUring,
    pub(crate) flights: Slab<Launched, u32>,
    counters: Arc<Counters>,
    /// The completions that have been read but not yet handled.
    reaped: Vec<cqueue::Entry>,
    /// The number of `io_uring_enter` calls so far.
    enters: u64,
    /// The number of entries pushed since the last `io_uring_enter`.
    pushed: u32,
    batching: Option<Batching>,
    wake_failed: bool,
    /// The ring's index among the thread's registered rings, which saves the kernel a descriptor
    /// lookup.
    registered: Option<u32>,
}

/// Makes a ring under load wait up to `wait_us` for `completions` completions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batching {
    pub(crate) wait_us: u32,
    pub(crate) completions: u16,
}

/// An operation and the number of the `io_uring_enter` call that submits it.
#[derive(Debug)]
pub(crate) struct Launched {
    pub(crate) flight: Flight,
    enter: u64,
}

/// The size of the submission queue. A turn with more entries needs an extra system call.
const ENTRIES: u32 = 1024;
/// The size of the completion queue. It is larger, because multishot operations complete many
/// times.
const COMPLETIONS: u32 = 8192;

/// How often a full submission queue is submitted before the shard gives up. With the pauses, this
/// outlasts ten seconds in which the kernel has no memory for requests.
const SUBMIT_ATTEMPTS_MAX: u32 = 10_000;
const SUBMIT_PAUSE: Duration = Duration::from_millis(1);

/// The user data of a wake-up on the receiving ring.
const WAKE: u64 = u64::MAX;
/// The user data of cancellations. Finding nothing to cancel is not an error.
const CANCELLATION: u64 = u64::MAX - 1;
/// The user data of a wake-up on the sending ring, where only failures produce a completion.
const WAKE_FAILED: u64 = u64::MAX - 2;

/// Creates a ring with the best flags that the kernel supports, and returns it with a description
/// of them.
pub(crate) fn build() -> io::Result<(IoUring, &'static str)> {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(COMPLETIONS).setup_clamp().dontfork();

    let best = builder
        .clone()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_no_sqarray()
        .build(ENTRIES);
    let error = match best {
        Ok(io) => return Ok((io, "single issuer, deferred task work, no SQ array")),
        Err(error) => error,
    };
    // An unknown flag gives EINVAL. Any other error means that io_uring is unavailable.
    if error.raw_os_error() != Some(libc::EINVAL) {
        return Err(error);
    }

    let deferred = builder
        .clone()
        .setup_single_issuer()
        .setup_defer_taskrun()
        .setup_taskrun_flag()
        .build(ENTRIES);
    match deferred {
        Ok(io) => Ok((io, "single issuer, deferred task work")),
        Err(_) => {
            let io = builder.setup_coop_taskrun().setup_taskrun_flag().build(ENTRIES)?;
            Ok((io, "cooperative task work"))
        }
    }
}

impl Ring {
    pub(crate) fn new(counters: Arc<Counters>, batching: Option<Batching>) -> io::Result<Self> {
        let (io, _) = build()?;
        let has_min_wait = io.params().is_feature_min_timeout();
        let registered = raw::register_ring(io.as_raw_fd());
        Ok(Self {
            io,
            flights: Slab::new(u32::MAX),
            counters,
            reaped: Vec::new(),
            enters: 0,
            pushed: 0,
            batching: if has_min_wait { batching } else { None },
            wake_failed: false,
            registered,
        })
    }

    pub(crate) const fn io(&self) -> &IoUring {
        &self.io
    }

    pub(crate) fn fd(&self) -> RawFd {
        self.io.as_raw_fd()
    }

    /// Queues an operation. Its resources stay in the table until its last completion.
    pub(crate) fn launch(&mut self, flight: Flight) -> Key {
        let key = self.flights.insert(Launched { flight, enter: self.enters });
        self.launch_again(key);
        key
    }

    /// Queues an operation from the table again, to continue where it stopped.
    pub(crate) fn launch_again(&mut self, key: Key) {
        let launched = self.flights.get_mut(key).expect("the flight is in the table");
        launched.enter = self.enters;
        let entry = launched.flight.entry().user_data(key.pack());
        // SAFETY: the entry points to descriptors that the flight keeps open and to heap memory
        // that it owns. No buffer, vector or header is stored inline in the enum. The flight stays
        // in the table, unmodified, until its last completion removes it.
        unsafe { self.push(&entry) };
    }

    /// Cancels an operation. It still completes, with its result or with ECANCELED.
    pub(crate) fn cancel(&mut self, key: Key) {
        let entry = opcode::AsyncCancel::new(key.pack()).build();
        self.push_cancellation(entry);
    }

    /// Cancels all operations on a descriptor.
    pub(crate) fn cancel_on(&mut self, fd: RawFd) {
        let all = types::CancelBuilder::fd(types::Fd(fd)).all();
        self.push_cancellation(opcode::AsyncCancel2::new(all).build());
    }

    /// Wakes the shard that is waiting on the ring `fd`.
    pub(crate) fn wake(&mut self, fd: RawFd) {
        let entry = opcode::MsgRingData::new(types::Fd(fd), 0, WAKE, None).build();
        self.push_silent(entry, WAKE_FAILED);
    }

    /// Returns whether a wake-up has failed since the last call.
    pub(crate) const fn take_wake_failed(&mut self) -> bool {
        std::mem::replace(&mut self.wake_failed, false)
    }

    fn push_cancellation(&mut self, entry: squeue::Entry) {
        self.push_silent(entry, CANCELLATION);
    }

    /// Queues an entry that has a completion only if it fails.
    fn push_silent(&mut self, entry: squeue::Entry, user_data: u64) {
        let entry = entry.user_data(user_data).flags(squeue::Flags::SKIP_SUCCESS);
        // SAFETY: the callers' entries point to no memory.
        unsafe { self.push(&entry) };
    }

    /// Puts an entry into the submission queue, entering the kernel first if there is no room.
    ///
    /// # Safety
    ///
    /// What the entry points to must stay valid until the operation's last completion.
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        self.counters.sqes.bump();
        self.pushed += 1;
        // SAFETY: the caller upholds the requirement.
        if unsafe { self.io.submission().push(entry) }.is_ok() {
            return;
        }

        self.make_room().expect("the kernel accepts io_uring submissions");
        // SAFETY: the caller upholds the requirement.
        let pushed = unsafe { self.io.submission().push(entry) };
        assert!(pushed.is_ok(), "the submission queue is still full");
    }

    /// Submits a full queue until the kernel has taken some entries, or returns the last error.
    #[cold]
    fn make_room(&mut self) -> io::Result<()> {
        self.enters += 1;
        let mut last_error = sys::errno(libc::EAGAIN);

        for _ in 0..SUBMIT_ATTEMPTS_MAX {
            self.counters.enters.bump();
            if let Err(error) = self.io.submit() {
                last_error = error;
            }
            if !self.io.submission().is_full() {
                return Ok(());
            }

            // EBUSY ends once the overflowing completions are read. A lack of memory needs time.
            if self.io.completion().is_empty() {
                std::thread::sleep(SUBMIT_PAUSE);
            }
            self.reap();
        }
        Err(last_error)
    }

    /// Submits the pushed entries. Any that the kernel does not accept are left for
    /// [`Self::enter`].
    pub(crate) fn submit(&mut self) {
        if self.pushed == 0 {
            return;
        }

        self.counters.enters.bump();
        self.enters += 1;
        let _ = self.io.submit();
        self.pushed = u32::try_from(self.io.submission().len()).unwrap_or(u32::MAX);
    }

    /// Submits the pushed entries, waits and reads the completions. `Some(0)` does not wait, and
    /// `None` waits indefinitely.
    pub(crate) fn enter(&mut self, timeout_ns: Option<u64>) -> io::Result<()> {
        // A push into a full queue may already have read completions.
        let timeout_ns = if self.reaped.is_empty() { timeout_ns } else { Some(0) };
        if timeout_ns == Some(0) && self.pushed == 0 {
            let queue = self.io.submission();
            if !queue.taskrun() && !queue.cq_overflow() {
                // All pending completions are already in the queue, so no system call is needed.
                drop(queue);
                self.reap();
                return Ok(());
            }
        }
        self.enter_kernel(timeout_ns)
    }

    /// Like [`Self::enter`], but always makes the system call. Some kernels clear the flag for
    /// deferred work although they have left a part of it.
    pub(crate) fn enter_kernel(&mut self, timeout_ns: Option<u64>) -> io::Result<()> {
        self.counters.enters.bump();
        self.enters += 1;
        self.pushed = 0;

        let no_iowait = self.io.params().is_feature_no_iowait();
        let mut wait = Wait { timeout_ns, min_complete: 1, min_wait_us: 0, no_iowait };
        if timeout_ns == Some(0) {
            wait.min_complete = 0;
        } else if let Some(batching) = self.batching {
            wait.min_complete = u32::from(batching.completions);
            wait.min_wait_us = batching.wait_us;
        }

        let entries = u32::try_from(self.io.submission().len()).unwrap_or(u32::MAX);
        let result = raw::enter(self.io.as_raw_fd(), self.registered, entries, &wait);
        self.reap();

        match result {
            Ok(_) => Ok(()),
            // The wait timed out or was interrupted, or the kernel cannot take entries right now.
            // Entries that it did not take stay in the submission queue.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN)
                ) =>
            {
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn reap(&mut self) {
        self.reaped.extend(self.io.completion());
    }

    /// Returns the completions in order, without those of wake-ups and cancellations.
    pub(crate) fn take_reaped(&mut self) -> Vec<cqueue::Entry> {
        self.counters.cqes.add(self.reaped.len() as u64);
        // `WAKE_FAILED` is the lowest of the three reserved values of user data.
        let failed = &mut self.wake_failed;
        self.reaped.retain(|entry| {
            *failed |= entry.user_data() == WAKE_FAILED;
            entry.user_data() < WAKE_FAILED
        });
        std::mem::take(&mut self.reaped)
    }

    /// Takes back the vector of [`Self::take_reaped`] for reuse.
    #[inline]
    pub(crate) fn recycle_reaped(&mut self, mut entries: Vec<cqueue::Entry>) {
        entries.clear();
        if self.reaped.is_empty() {
            self.reaped = entries;
        }
    }

    /// Returns whether the operation outlasted the call that submitted it.
    pub(crate) fn was_punted(&mut self, key: Key) -> bool {
        let enters = self.enters;
        self.flights.get_mut(key).is_some_and(|launched| launched.enter + 1 < enters)
    }

    /// Cancels all operations and waits for them. The resources of those that do not complete in
    /// time are leaked, because the kernel may still write to them.
    pub(crate) fn shut_down(&mut self) {
        let deadline = sys::mono().plus_ms(SHUT_DOWN_MS);
        while !self.flights.is_empty() {
            let any = opcode::AsyncCancel2::new(types::CancelBuilder::any()).build();
            self.push_cancellation(any);
            if self.enter(Some(SHUT_DOWN_STEP_NS)).is_err() || sys::mono() > deadline {
                std::mem::forget(std::mem::replace(&mut self.flights, Slab::new(u32::MAX)));
                return;
            }

            for entry in self.take_reaped() {
                let key = Key::unpack(entry.user_data());
                let is_accept = self
                    .flights
                    .get_mut(key)
                    .is_some_and(|launched| matches!(launched.flight, Flight::Accept { .. }));
                if is_accept && let Ok(fd) = usize::try_from(entry.result()) {
                    // SAFETY: each completion of an accept carries a new descriptor.
                    drop(unsafe { sys::owned(fd) });
                }
                if !cqueue::more(entry.flags()) {
                    self.flights.remove(key);
                }
            }
        }
    }
}

/// How long a closing ring waits for its operations. An fsync on a slow disk can take this long.
const SHUT_DOWN_MS: u64 = 5_000;
const SHUT_DOWN_STEP_NS: u64 = 50_000_000;

impl Drop for Ring {
    fn drop(&mut self) {
        if let Some(index) = self.registered {
            raw::unregister_ring(self.fd(), index);
        }
    }
}

impl std::fmt::Debug for Ring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ring").field("fd", &self.fd()).finish_non_exhaustive()
    }
}
