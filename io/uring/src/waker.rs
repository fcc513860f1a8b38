//! A shard's inbox, which receives helper results, stop requests and wake-ups from other threads.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use millrace_io::{Completion, Computed, DirEntry, FileRef, IoError, SocketId, Token};

use crate::connection::Connection;
use crate::parking::Parking;
use crate::sys;

/// Wakes one shard.
#[derive(Debug)]
pub(crate) struct Waker {
    pub(crate) parking: Parking,
    /// An eventfd that any thread can signal.
    pub(crate) event: OwnedFd,
    /// The descriptor of the shard's io_uring, to which other shards can send a wake-up, or -1.
    pub(crate) ring_fd: AtomicI32,
}

/// One shard's waker and its pending results.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) waker: Waker,
    results: Mutex<Vec<JobResult>>,
    stop: AtomicBool,
    /// Whether `results` is non-empty or `stop` is set.
    pending: AtomicBool,
}

impl Inbox {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            waker: Waker {
                parking: Parking::new(),
                event: sys::event()?,
                ring_fd: AtomicI32::new(-1),
            },
            results: Mutex::new(Vec::new()),
            stop: AtomicBool::new(false),
            pending: AtomicBool::new(false),
        })
    }

    /// Delivers a result and wakes the shard if it is asleep.
    pub(crate) fn deliver(&self, done: JobResult) {
        self.results().push(done);
        self.pending.store(true, Ordering::Release);
        self.wake();
    }

    /// Requests a stop and wakes the shard if it is asleep.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
        self.pending.store(true, Ordering::Release);
        self.wake();
    }

    /// Wakes the shard if it sleeps. Returns whether it did.
    pub(crate) fn wake(&self) -> bool {
        let asleep = self.waker.parking.must_wake();
        if asleep {
            sys::signal_event(self.waker.event.as_fd());
        }
        asleep
    }

    #[inline]
    pub(crate) fn has_more(&self) -> bool {
        self.pending.load(Ordering::Acquire)
    }

    /// Moves the pending results into `completions`, and those for the driver into `events`.
    pub(crate) fn drain<M>(
        &self,
        completions: &mut Vec<Completion<M>>,
        events: &mut Vec<SocketEvent>,
    ) {
        // The load avoids the costlier swap when nothing is pending.
        if !self.has_more() || !self.pending.swap(false, Ordering::AcqRel) {
            return;
        }

        for done in self.results().drain(..) {
            match done.into_completion() {
                Ok(completion) => completions.push(completion),
                Err(event) => events.push(event),
            }
        }

        if self.stop.swap(false, Ordering::Relaxed) {
            completions.push(Completion::Stop);
        }
    }

    fn results(&self) -> MutexGuard<'_, Vec<JobResult>> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The result of an operation on another thread. It is a [`Completion`] without the message type
/// parameter.
#[derive(Debug)]
pub(crate) struct JobResult {
    pub(crate) token: Token,
    pub(crate) outcome: Outcome,
}

/// The result of each kind of operation.
#[derive(Debug)]
pub(crate) enum Outcome {
    Opened(Result<(FileRef, u64), IoError>),
    Read(Result<bytes::Bytes, IoError>),
    Wrote(Vec<bytes::Bytes>, Result<(), IoError>),
    Done(Result<(), IoError>),
    Listed(Result<Vec<DirEntry>, IoError>),
    Computed(Result<Computed, IoError>),
    Stored(Box<millrace_io::StoreResult>),
    /// An outgoing connection that the shard has yet to adopt.
    Connected(Result<Connection, IoError>),
    /// The file range for which this socket's send waits is in the page cache.
    Loaded(SocketId),
}

/// A result that the driver must handle itself. See [`Outcome`].
#[derive(Debug)]
pub(crate) enum SocketEvent {
    Connected(Token, Connection),
    Loaded(SocketId),
}

impl JobResult {
    /// Returns the completion, or an event for the driver.
    fn into_completion<M>(self) -> Result<Completion<M>, SocketEvent> {
        let token = self.token;
        Ok(match self.outcome {
            Outcome::Connected(Ok(connection)) => {
                return Err(SocketEvent::Connected(token, connection));
            }
            Outcome::Loaded(socket) => return Err(SocketEvent::Loaded(socket)),
            Outcome::Connected(Err(error)) => Completion::Connected { token, result: Err(error) },
            Outcome::Opened(result) => Completion::Opened { token, result },
            Outcome::Read(result) => Completion::Read { token, result },
            Outcome::Wrote(chunks, result) => Completion::Wrote { token, chunks, result },
            Outcome::Done(result) => Completion::Done { token, result },
            Outcome::Listed(result) => Completion::Listed { token, result },
            Outcome::Stored(result) => Completion::Stored { token, result },
            Outcome::Computed(result) => Completion::Computed { token, result },
        })
    }
}
