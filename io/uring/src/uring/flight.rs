//! Operations in flight. Each owns the resources that the kernel may access until its last
//! completion.

use std::os::fd::{AsRawFd as _, OwnedFd};
use std::rc::Rc;

use bytes::Bytes;
use io_uring::{opcode, squeue, types};
use millrace_io::{FileRef, Mono, PooledBuffer, Token};

use super::buffers::GROUP;
use crate::connection::{Key, Target};
use crate::files::{Cursor, SyncStart, handle};
use crate::send::Sending;
use crate::sys;

/// An operation that has been submitted to the kernel.
#[derive(Debug)]
pub(crate) enum Flight {
    /// A multishot poll on the shard's eventfd or alarm. It reports each signal, so neither is read.
    Waker { fd: i32 },
    /// A multishot accept.
    Accept { listener: u16, fd: Rc<OwnedFd> },
    /// A multishot receive into provided buffers.
    ReceiveMany { socket: Key, fd: Rc<OwnedFd> },
    /// A single receive into a provided buffer.
    ReceiveOnce { socket: Key, fd: Rc<OwnedFd> },
    /// A single receive into a dedicated buffer.
    ReceiveInto { socket: Key, fd: Rc<OwnedFd>, target: Target },
    /// A send of one in-memory chunk, which the kernel continues until all of it is sent.
    Send { socket: Key, fd: Rc<OwnedFd>, sending: Sending },
    /// A poll for space in the socket's send buffer.
    Writable { socket: Key, fd: Rc<OwnedFd> },
    /// A read of a file range.
    Read(Reading),
    /// A write to a file.
    Write(Writing),
    /// An `fdatasync`.
    Sync { token: Token, file: FileRef, start: SyncStart },
}

/// A read in flight.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) token: Token,
    pub(crate) file: FileRef,
    pub(crate) position: u64,
    pub(crate) length: u32,
    pub(crate) buffer: PooledBuffer,
}

/// A write in flight.
#[derive(Debug)]
pub(crate) struct Writing {
    pub(crate) token: Token,
    pub(crate) file: FileRef,
    pub(crate) chunks: Vec<Bytes>,
    pub(crate) cursor: Cursor,
    pub(crate) position: u64,
    /// The number of bytes before `cursor`.
    pub(crate) written: u64,
    pub(crate) started_at: Mono,
    pub(crate) vectors: Vec<libc::iovec>,
}

impl Flight {
    /// Builds the submission queue entry for the remaining part of this operation.
    pub(crate) fn entry(&mut self) -> squeue::Entry {
        match self {
            Self::Waker { fd } => {
                opcode::PollAdd::new(types::Fd(*fd), libc::POLLIN as u32).multi(true).build()
            }
            Self::Accept { fd, .. } => opcode::AcceptMulti::new(types::Fd(fd.as_raw_fd()))
                .flags(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC)
                .build(),
            Self::ReceiveMany { fd, .. } => {
                opcode::RecvMulti::new(types::Fd(fd.as_raw_fd()), GROUP).build()
            }
            Self::ReceiveOnce { fd, .. } => {
                opcode::Recv::new(types::Fd(fd.as_raw_fd()), std::ptr::null_mut(), 0)
                    .buf_group(GROUP)
                    .build()
                    .flags(squeue::Flags::BUFFER_SELECT)
            }
            Self::ReceiveInto { fd, target, .. } => {
                let spare = target.spare();
                let (address, length) = destination(&mut target.buffer, spare);
                opcode::Recv::new(types::Fd(fd.as_raw_fd()), address, length).build()
            }
            Self::Send { fd, sending, .. } => {
                let rest = sending.only_bytes().expect("other sends use direct system calls");
                let length = u32::try_from(rest.len()).unwrap_or(u32::MAX);
                opcode::Send::new(types::Fd(fd.as_raw_fd()), rest.as_ptr(), length)
                    .flags(libc::MSG_NOSIGNAL | libc::MSG_WAITALL)
                    .build()
            }
            Self::Writable { fd, .. } => {
                opcode::PollAdd::new(types::Fd(fd.as_raw_fd()), libc::POLLOUT as u32).build()
            }
            Self::Read(Reading { file, position, length, buffer, .. }) => {
                let fd = types::Fd(handle(file).as_raw_fd());
                let (address, length) = destination(buffer, *length as usize);
                // Without a worker, the shard would start the readahead, which can sleep.
                opcode::Read::new(fd, address, length)
                    .offset(*position)
                    .build()
                    .flags(squeue::Flags::ASYNC)
            }
            Self::Write(writing) => writing.entry(),
            Self::Sync { file, .. } => {
                let fd = types::Fd(handle(file).as_raw_fd());
                opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build()
            }
        }
    }
}

impl Writing {
    fn entry(&mut self) -> squeue::Entry {
        let fd = types::Fd(handle(&self.file).as_raw_fd());
        self.vectors.clear();
        let mut offset = self.cursor.offset;
        for chunk in self.chunks[self.cursor.chunk..].iter().take(sys::IOV_MAX) {
            self.vectors.push(vector(&chunk[offset..]));
            offset = 0;
        }

        let count = u32::try_from(self.vectors.len()).expect("at most IOV_MAX");
        opcode::Writev::new(fd, self.vectors.as_ptr(), count)
            .offset(self.position + self.written)
            .build()
    }
}

/// Returns the address and the length with which the kernel appends up to `bytes` to `buffer`. If
/// they exceed what one entry can request, the operation is short and is continued.
fn destination(buffer: &mut PooledBuffer, bytes: usize) -> (*mut u8, u32) {
    let spare = buffer.as_mut_vec().spare_capacity_mut();
    assert!(bytes <= spare.len(), "{bytes} bytes exceed the buffer's capacity");
    (spare.as_mut_ptr().cast(), u32::try_from(bytes).unwrap_or(u32::MAX))
}

fn vector(bytes: &[u8]) -> libc::iovec {
    libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() }
}
