//! A level-triggered epoll wrapper for code outside a shard, such as baseline servers and load
//! generators.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};

use rustix::event::epoll::{Event, EventFlags};

use super::{Events, epoll_add, epoll_create, epoll_remove, epoll_wait};

/// Waits for descriptors to become readable or writable.
#[derive(Debug)]
pub struct Poller {
    epoll: OwnedFd,
    events: Events,
}

/// The readiness of one descriptor. An error or a hang-up sets both flags, so that the next call
/// reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ready {
    /// The value that was passed to [`Poller::add`].
    pub data: u64,
    /// A receive would not block.
    pub readable: bool,
    /// A send would not block.
    pub writable: bool,
}

impl Poller {
    /// Creates an empty poller. One wait returns at most `events_max` descriptors.
    pub fn new(events_max: usize) -> io::Result<Self> {
        Ok(Self { epoll: epoll_create()?, events: Events(Vec::with_capacity(events_max.max(1))) })
    }

    /// Registers `fd` for reading.
    pub fn add(&self, fd: BorrowedFd<'_>, data: u64) -> io::Result<()> {
        epoll_add(self.epoll.as_fd(), fd, EventFlags::IN, data)
    }

    /// Registers `fd` for reading and writing, until [`Self::remove`] is called.
    pub fn add_both(&self, fd: BorrowedFd<'_>, data: u64) -> io::Result<()> {
        epoll_add(self.epoll.as_fd(), fd, EventFlags::IN | EventFlags::OUT, data)
    }

    /// Unregisters `fd`.
    pub fn remove(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        epoll_remove(self.epoll.as_fd(), fd)
    }

    /// Waits until a descriptor is ready or `timeout_ns` has passed. `None` waits indefinitely.
    pub fn wait(&mut self, timeout_ns: Option<u64>) -> io::Result<impl Iterator<Item = Ready>> {
        epoll_wait(self.epoll.as_fd(), &mut self.events, timeout_ns)?;
        Ok(self.ready())
    }

    /// Like [`Self::wait`], but with the full timer resolution on Linux 5.11 and later.
    /// [`Self::wait`] rounds up to milliseconds.
    pub fn wait_exact(&mut self, timeout_ns: u64) -> io::Result<impl Iterator<Item = Ready>> {
        let timeout = super::timespec(timeout_ns);
        self.events.0.clear();
        let capacity = libc::c_int::try_from(self.events.0.capacity()).unwrap_or(libc::c_int::MAX);
        // SAFETY: the spare capacity is writable for `capacity` events, and `timeout` outlives the
        // call. Both have the kernel's layout. A null signal mask leaves the mask unchanged.
        let result = unsafe {
            libc::syscall(
                libc::SYS_epoll_pwait2,
                self.epoll.as_raw_fd(),
                self.events.0.as_mut_ptr(),
                capacity,
                &raw const timeout,
                std::ptr::null::<libc::sigset_t>(),
                0_usize,
            )
        };

        match super::check_long(result) {
            // SAFETY: the kernel filled the first `count` of at most `capacity` events.
            Ok(count) => unsafe { self.events.0.set_len(count) },
            Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
            Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {
                epoll_wait(self.epoll.as_fd(), &mut self.events, Some(timeout_ns))?;
            }
            Err(error) => return Err(error),
        }
        Ok(self.ready())
    }

    fn ready(&self) -> impl Iterator<Item = Ready> {
        let ended = EventFlags::ERR | EventFlags::HUP;
        self.events.0.iter().map(move |&Event { flags, data }| Ready {
            data: data.u64(),
            readable: flags.intersects(EventFlags::IN | ended),
            writable: flags.intersects(EventFlags::OUT | ended),
        })
    }
}
