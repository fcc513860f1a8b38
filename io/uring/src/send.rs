//! Performs a resumable send with direct system calls: `sendmsg` for bytes and `sendfile` for file
//! ranges. A short response with small file ranges is copied and sent with one call instead.
//!
//! A send pauses at a range that is not in the page cache, until a helper thread has loaded it.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;

use millrace_io::{Chunk, CloseReason, FileRef, SocketId, TlsStep, Token};

use crate::counters::Counters;
use crate::file_pool::Task;
use crate::files::{SLOW_NS, handle};
use crate::waker::Inbox;
use crate::{clock, sys};

/// A send in progress.
#[derive(Debug)]
pub(crate) struct Sending {
    chunks: Vec<Chunk>,
    index: usize,
    /// The number of bytes of `chunks[index]` that have been sent.
    offset: usize,
    /// Whether the send has yet to start.
    is_new: bool,
    /// Whether a helper thread has loaded the next piece. It is then sent without a check, which on
    /// some filesystems never succeeds.
    is_loaded: bool,
}

/// Whether the kernel holds back a socket's partial packets (TCP_CORK).
///
/// `sendfile` has no equivalent of MSG_MORE, so its last packet is sent immediately. If bytes
/// follow a file range, as tagged fields follow the records of a Fetch response, this adds a packet
/// and wakes the peer before its response is complete. That costs 10 % more CPU time for 64 KiB
/// fetches over loopback.
///
/// The socket stays corked after such a send, because similar sends will follow. Setting
/// TCP_NODELAY flushes the pending data even while corked (see `tcp(7)`), which takes one system
/// call instead of the two needed to uncork and cork again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Cork {
    /// The socket is not corked.
    #[default]
    Off,
    /// The socket is corked.
    On,
    /// The socket uses kernel TLS, so it is never corked and sends use direct system calls. The
    /// kernel passes the last record to TCP only when there is space, which may be after the flush.
    Never,
}

/// The state of a send after one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendStep {
    /// The kernel has accepted all data.
    Done,
    /// The socket's buffer is full.
    Blocked,
    /// The send has used its share of the turn, and the socket may accept more.
    Yielded,
    /// The next piece is not in the page cache. See [`Sending::load`].
    Uncached,
    /// The connection has failed.
    Failed(CloseReason),
}

impl Drop for Sending {
    fn drop(&mut self) {
        millrace_io::recycle::put(std::mem::take(&mut self.chunks));
    }
}

impl Sending {
    pub(crate) const fn new(chunks: Vec<Chunk>) -> Self {
        Self { chunks, index: 0, offset: 0, is_new: true, is_loaded: false }
    }

    /// Returns the remaining data if it is one in-memory chunk.
    #[inline]
    pub(crate) fn only_bytes(&self) -> Option<&[u8]> {
        let [Chunk::Bytes(only)] = &self.chunks[self.index..] else { return None };
        Some(&only[self.offset..])
    }

    /// Sends as much as the socket accepts, up to a limit that keeps one fast reader from
    /// monopolizing the turn. `joined` is a scratch buffer for [`Self::join`].
    pub(crate) fn advance(
        &mut self,
        socket: BorrowedFd<'_>,
        cork: &mut Cork,
        joined: &mut Vec<u8>,
        counters: &Counters,
    ) -> SendStep {
        let mut share = SEND_SHARE_BYTES;
        let mut is_joined = false;
        // Most responses are one chunk in memory, which needs neither joining nor a cork.
        let is_plain = *cork == Cork::Off && matches!(self.chunks[..], [Chunk::Bytes(_)]);
        if std::mem::take(&mut self.is_new) && !is_plain {
            is_joined = *cork != Cork::Never && self.join(joined, counters);
            self.set_cork(socket, cork, is_joined, counters);
        }

        loop {
            // This skips empty chunks.
            self.consume(0);
            let Some(chunk) = self.chunks.get(self.index) else {
                if *cork == Cork::On {
                    counters.other_calls.bump();
                    sys::flush_corked(socket);
                }
                return SendStep::Done;
            };
            if share == 0 {
                return SendStep::Yielded;
            }

            let sent = match chunk {
                // Whatever the socket does not accept at once is sent from the chunks.
                _ if std::mem::take(&mut is_joined) => {
                    send(socket, &[IoSlice::new(joined)], sys::More::Last, counters)
                }
                Chunk::Bytes(_) => self.send_bytes(socket, counters),
                Chunk::File { file, .. } => {
                    let (_, position, length) = self.file_piece();
                    let is_loaded = std::mem::take(&mut self.is_loaded);
                    if !is_loaded && !handle(file).is_cached(position, length as u64, counters) {
                        return SendStep::Uncached;
                    }
                    // Other requests get to run between smaller pieces of a backfill.
                    if handle(file).is_cold() {
                        share = share.min(COLD_SHARE_BYTES);
                    }
                    self.send_file(socket, share, counters)
                }
                Chunk::Tls(step) => self.send_tls_step(socket, step, counters),
            };

            match sent {
                Ok(count) => {
                    self.consume(count);
                    share = share.saturating_sub(count);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    // The cork or `sendfile` itself may hold back a partial packet. That counts as
                    // unsent data, and can keep a limited socket blocked for the kernel's 200 ms.
                    counters.other_calls.bump();
                    sys::flush_corked(socket);
                    return SendStep::Blocked;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return SendStep::Failed(CloseReason::Error(sys::io_error(&error))),
            }
        }
    }

    /// Has a helper thread load the piece at which the send has paused, and notify `inbox`.
    #[cold]
    pub(crate) fn load(&mut self, socket: SocketId, inbox: &Arc<Inbox>, counters: &Counters) {
        /// The result goes to the driver, which needs no token.
        const NO_TOKEN: Token = Token { owner: 0, seq: 0 };

        let (file, position, length) = self.file_piece();
        let task = Task::Load { socket, file: file.clone(), position, length: length as u64 };
        handle(file).pool().submit_one(inbox, NO_TOKEN, task);
        counters.helper_jobs.bump();
        self.is_loaded = true;
    }

    /// Returns the file, the position and the length of the rest of the current piece. The current
    /// chunk must be a file range.
    fn file_piece(&self) -> (&FileRef, u64, usize) {
        let Some(Chunk::File { file, position, length }) = self.chunks.get(self.index) else {
            unreachable!("the caller saw a range of a file here");
        };
        let end = (self.offset + 1).next_multiple_of(PIECE_BYTES).min(*length as usize);
        (file, position + self.offset as u64, end - self.offset)
    }

    /// Copies all chunks into `joined` if that costs less than `sendfile`. Returns whether it did.
    fn join(&self, joined: &mut Vec<u8>, counters: &Counters) -> bool {
        let ranges = self.chunks.iter().filter(|chunk| matches!(chunk, Chunk::File { .. })).count();
        let bytes_max = (ranges * JOINED_BYTES_PER_RANGE).min(JOINED_BYTES_MAX);
        if ranges == 0 || self.chunks.iter().map(Chunk::len).sum::<usize>() > bytes_max {
            return false;
        }

        joined.clear();
        joined.reserve(JOINED_BYTES_MAX);
        self.chunks.iter().all(|chunk| match chunk {
            Chunk::Bytes(bytes) => {
                joined.extend_from_slice(bytes);
                true
            }
            // After a failed or short read, `sendfile` meets the same error and reports it.
            Chunk::File { file, position, length } => {
                let handle = handle(file);
                if !handle.is_cached(*position, u64::from(*length), counters) {
                    return false;
                }

                let read =
                    sys::read_append(handle.as_fd(), joined, chunk.len(), *position).unwrap_or(0);
                counters.read_calls.bump();
                counters.read_bytes.add(read as u64);
                read == chunk.len()
            }
            Chunk::Tls(_) => false,
        })
    }

    /// Corks the socket if bytes follow a file range, and uncorks it for a send of bytes only.
    fn set_cork(
        &self,
        socket: BorrowedFd<'_>,
        cork: &mut Cork,
        is_joined: bool,
        counters: &Counters,
    ) {
        let is_followed = |pair: &[Chunk]| matches!(pair, [Chunk::File { .. }, Chunk::Bytes(_)]);
        let is_tls = |chunk: &Chunk| matches!(chunk, Chunk::Tls(_));
        let wanted = if *cork == Cork::Never || self.chunks.iter().any(is_tls) {
            Cork::Never
        } else if is_joined || self.chunks.iter().all(|chunk| matches!(chunk, Chunk::Bytes(_))) {
            Cork::Off
        } else if self.chunks.windows(2).any(is_followed) {
            Cork::On
        } else {
            *cork
        };

        if wanted != *cork {
            *cork = wanted;
            counters.other_calls.bump();
            sys::set_cork(socket, wanted == Cork::On);
        }
    }

    /// Advances by `count` sent bytes and skips empty chunks.
    #[inline]
    pub(crate) fn consume(&mut self, count: usize) {
        self.offset += count;
        while let Some(chunk) = self.chunks.get(self.index) {
            if self.offset < chunk.len() {
                return;
            }
            self.offset -= chunk.len();
            self.index += 1;
        }
        assert_eq!(self.offset, 0, "more was sent than there is");
    }

    /// Fills `parts` with the next consecutive byte chunks. Returns their number and whether more
    /// data follows.
    fn gather<'a>(&'a self, parts: &mut [IoSlice<'a>]) -> (usize, sys::More) {
        let mut count = 0;
        let mut offset = self.offset;
        for chunk in &self.chunks[self.index..] {
            let bytes = match chunk {
                Chunk::Bytes(bytes) => bytes,
                Chunk::File { .. } => return (count, sys::More::Follows),
                // The current TLS record must end before this step.
                Chunk::Tls(_) => break,
            };
            if count == parts.len() {
                return (count, sys::More::Follows);
            }
            parts[count] = IoSlice::new(&bytes[offset..]);
            count += 1;
            offset = 0;
        }
        (count, sys::More::Last)
    }

    fn send_bytes(&self, socket: BorrowedFd<'_>, counters: &Counters) -> io::Result<usize> {
        if let Some(only) = self.only_bytes() {
            return send(socket, &[IoSlice::new(only)], sys::More::Last, counters);
        }

        let mut parts = [IoSlice::new(&[]); PARTS_MAX];
        let (count, more) = self.gather(&mut parts);
        send(socket, &parts[..count], more, counters)
    }

    /// Installs a key or sends a record with kernel TLS. Returns how much of the chunk is consumed.
    fn send_tls_step(
        &self,
        socket: BorrowedFd<'_>,
        step: &TlsStep,
        counters: &Counters,
    ) -> io::Result<usize> {
        counters.other_calls.bump();
        match step {
            TlsStep::Key(key) => sys::set_tls_key(socket, key).map(|()| step.bytes()),
            TlsStep::Record { kind, body } => {
                sys::send_tls_record(socket, *kind, &body[self.offset..])
            }
        }
    }

    /// Sends at most `share` bytes of the current chunk, which must be a file range.
    fn send_file(
        &self,
        socket: BorrowedFd<'_>,
        share: usize,
        counters: &Counters,
    ) -> io::Result<usize> {
        let (file, position, length) = self.file_piece();
        let length = length.min(share);

        counters.sendfile_calls.bump();
        let start = clock::mono();
        let sent = sys::sendfile(socket, handle(file).as_fd(), position, length);
        if clock::mono().since(start) > SLOW_NS {
            counters.sendfile_slow.bump();
        }

        let sent = sent?;
        if sent == 0 {
            // The file is shorter than the length already announced to the client.
            return Err(sys::errno(libc::ENODATA));
        }
        counters.sendfile_bytes.add(sent as u64);
        Ok(sent)
    }
}

fn send(
    socket: BorrowedFd<'_>,
    parts: &[IoSlice<'_>],
    more: sys::More,
    counters: &Counters,
) -> io::Result<usize> {
    counters.send_calls.bump();
    let sent = sys::send_vectored(socket, parts, more)?;
    counters.send_bytes.add(sent as u64);
    Ok(sent)
}

/// Copying this much costs as much as the additional system calls for one file range.
const JOINED_BYTES_PER_RANGE: usize = 20 * 1024;
/// The largest send that is copied.
const JOINED_BYTES_MAX: usize = 128 * 1024;
/// The most bytes of a file range that are checked or loaded at a time.
const PIECE_BYTES: usize = 2 * 1024 * 1024;
/// The maximum that one socket may send per turn.
const SEND_SHARE_BYTES: usize = 4 * 1024 * 1024;
/// The same for a consumer that reads from disk, so that other requests run between its pieces.
const COLD_SHARE_BYTES: usize = 128 * 1024;
/// The maximum number of slices per `sendmsg`.
const PARTS_MAX: usize = 64;
