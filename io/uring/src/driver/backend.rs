//! Dispatches calls to the io_uring backend or the epoll backend.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use millrace_io::{Chunk, FileRef, SocketId, SocketLimit};

use crate::alarm::Alarm;
use crate::append_method::AppendMethod;
use crate::config::{Backend, DriverConfig};
use crate::connection::{Connection, Target};
use crate::counters::Counters;
use crate::epoll::Epoll;
use crate::files::{FileHandle, handle};
use crate::read_buffers::ReadBuffers;
use crate::uring::Uring;
use crate::waker::Inbox;
use crate::{clock, sys};

#[derive(Debug)]
pub(super) enum ActiveBackend {
    Epoll(Box<Epoll>),
    Uring(Box<Uring>),
}

impl ActiveBackend {
    /// Creates the configured backend. `Auto` falls back to epoll if this thread cannot create a
    /// ring although the probe could.
    pub(super) fn new(
        config: &DriverConfig,
        pool: &ReadBuffers,
        inbox: &Arc<Inbox>,
        alarm: &Alarm,
        wakers: &[Arc<Inbox>],
        counters: &Arc<Counters>,
    ) -> io::Result<Self> {
        let epoll = || Epoll::new(config, Arc::clone(inbox), alarm);
        let uring = || {
            let inbox = Arc::clone(inbox);
            let wakers = Arc::from(wakers);
            Uring::new(config, pool.clone(), inbox, alarm, wakers, Arc::clone(counters))
        };

        match config.backend {
            Backend::Epoll => epoll().map(|epoll| Self::Epoll(Box::new(epoll))),
            Backend::Uring => uring().map(|uring| Self::Uring(Box::new(uring))),
            Backend::Auto => match uring() {
                Ok(uring) => Ok(Self::Uring(Box::new(uring))),
                Err(_) => epoll().map(|epoll| Self::Epoll(Box::new(epoll))),
            },
        }
    }

    /// Returns whether a write should use a direct system call. With epoll, the alternative is a
    /// helper thread, which pays off only on a busy disk. With io_uring, the alternative is the
    /// ring, which completes writes inline on some filesystems and passes them to a worker on
    /// others.
    #[inline]
    pub(super) fn prefers_inline(
        &self,
        handle: &FileHandle,
        bytes: u64,
        config: &DriverConfig,
    ) -> bool {
        match self {
            Self::Epoll(_) => true,
            Self::Uring(_) => match handle.append_method() {
                AppendMethod::Ring => false,
                AppendMethod::SmallByCall => bytes <= config.inline_write_bytes_max as u64,
                AppendMethod::Call => true,
            },
        }
    }

    /// Returns the ring that performs the I/O of a file, or `None` if helper threads do. A congested
    /// disk would occupy the ring's workers, which the other disks need.
    pub(super) fn ring_for(&mut self, file: &FileRef) -> Option<&mut Uring> {
        let Self::Uring(uring) = self else { return None };
        let pool = handle(file).pool();
        let is_congested = pool.device().is_some_and(|device| device.is_congested(clock::mono()));
        if pool.is_isolated() || is_congested { None } else { Some(uring) }
    }

    /// Wakes another shard.
    pub(super) fn wake(&mut self, inbox: &Inbox, counters: &Counters) {
        counters.wakes_sent.bump();
        match self {
            Self::Epoll(_) => {
                counters.other_calls.bump();
                sys::signal_event(inbox.waker.event.as_fd());
            }
            Self::Uring(uring) => uring.wake(inbox),
        }
    }

    pub(super) fn receive(&mut self, socket: SocketId, counters: &Counters) {
        match self {
            Self::Epoll(epoll) => epoll.receive(socket, counters),
            Self::Uring(uring) => uring.receive(socket),
        }
    }

    pub(super) fn receive_stop(&mut self, socket: SocketId, counters: &Counters) {
        match self {
            Self::Epoll(epoll) => epoll.receive_stop(socket, counters),
            Self::Uring(uring) => uring.receive_stop(socket),
        }
    }

    pub(super) fn receive_into(&mut self, socket: SocketId, target: Target, counters: &Counters) {
        match self {
            Self::Epoll(epoll) => epoll.receive_into(socket, target, counters),
            Self::Uring(uring) => uring.receive_into(socket, target),
        }
    }

    #[inline]
    pub(super) fn send(&mut self, socket: SocketId, chunks: Vec<Chunk>) {
        match self {
            Self::Epoll(epoll) => epoll.send(socket, chunks),
            Self::Uring(uring) => uring.send(socket, chunks),
        }
    }

    /// Continues a send whose file range has been loaded, unless the socket was closed meanwhile.
    pub(super) fn resume_send(&mut self, socket: SocketId) {
        match self {
            Self::Epoll(epoll) => epoll.resume_send(socket),
            Self::Uring(uring) => uring.resume_send(socket),
        }
    }

    pub(super) fn limit(&mut self, socket: SocketId, limit: SocketLimit, counters: &Counters) {
        counters.other_calls.bump();
        match self {
            Self::Epoll(epoll) => epoll.limit(socket, limit),
            Self::Uring(uring) => uring.limit(socket, limit),
        }
    }

    pub(super) fn close(&mut self, socket: SocketId, counters: &Counters) {
        match self {
            Self::Epoll(epoll) => epoll.close(socket, counters),
            Self::Uring(uring) => uring.close(socket),
        }
    }

    pub(super) fn release(&mut self, socket: SocketId, counters: &Counters) -> Option<Connection> {
        match self {
            Self::Epoll(epoll) => epoll.release(socket, counters),
            Self::Uring(uring) => uring.release(socket),
        }
    }
}
