//! Connection types that the io_uring and epoll backends share.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};

use millrace_io::{Completion, ListenerId, PooledBuffer, SocketId, slab};

use crate::sys;

/// Identifies a driver's socket or operation.
pub(crate) type Key = slab::Key<u32>;

/// How long a listener pauses when the process has run out of file descriptors.
pub(crate) const ACCEPT_PAUSE_MS: u64 = 100;
/// The listener of a connection that this process has not accepted.
pub(crate) const NO_LISTENER: ListenerId = ListenerId(u16::MAX);

/// A connection that a shard has yet to adopt.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) fd: OwnedFd,
    pub(crate) origin: Origin,
}

impl Connection {
    /// Prepares a socket and reads its addresses, which fails if the peer has already disconnected.
    pub(crate) fn new(fd: OwnedFd, listener: ListenerId) -> io::Result<Self> {
        let (peer, local) = sys::addresses(fd.as_fd())?;
        sys::pace_if_distant(fd.as_fd());
        Ok(Self { fd, origin: Origin { listener, peer, local } })
    }
}

/// The listener and the addresses of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    listener: ListenerId,
    peer: SocketAddr,
    local: SocketAddr,
}

impl Origin {
    /// Returns the completion that reports the connection to the shard.
    pub(crate) const fn accepted<M>(self, socket: SocketId) -> Completion<M> {
        let Self { listener, peer, local } = self;
        Completion::Accepted { socket, listener, peer, local }
    }
}

/// The destination buffer of a bulk receive.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) buffer: PooledBuffer,
    /// The receive completes when the buffer has reached this length.
    pub(crate) length_min: usize,
    /// The buffer never grows beyond this length.
    pub(crate) length_max: usize,
}

impl Target {
    pub(crate) fn new(mut buffer: PooledBuffer, bytes_min: usize, bytes_max: usize) -> Self {
        let length = buffer.len();
        assert!(
            bytes_min <= bytes_max && bytes_max > 0,
            "a receive of {bytes_min} to {bytes_max} bytes"
        );
        let spare = buffer.as_mut_vec().capacity() - length;
        assert!(bytes_max <= spare, "room for {spare} bytes, {bytes_max} wanted");
        Self { buffer, length_min: length + bytes_min, length_max: length + bytes_max }
    }

    pub(crate) fn is_filled(&self) -> bool {
        self.buffer.len() >= self.length_min
    }

    /// Returns the number of bytes needed to complete the receive.
    pub(crate) fn missing(&self) -> usize {
        self.length_min.saturating_sub(self.buffer.len())
    }

    /// Returns the number of bytes that the buffer can still take.
    pub(crate) fn spare(&self) -> usize {
        self.length_max - self.buffer.len()
    }
}

pub(crate) const fn socket_id(key: Key) -> SocketId {
    SocketId { slot: key.slot, generation: key.generation }
}

pub(crate) const fn key_of(socket: SocketId) -> Key {
    Key { slot: socket.slot, generation: socket.generation }
}
