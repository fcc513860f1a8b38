//! System calls for sockets.

use std::ffi::c_int;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::time::Duration;

use bytes::BytesMut;
use millrace_io::SocketLimit;
use millrace_tcp::{SocketBuffers, tcp_socket};
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, SocketFlags};
use socket2::{SockRef, Socket};

use super::{check, grow, retry_while_held};

/// How long `bind` retries an address that is in use. The rings of a killed process were measured
/// to close within 0.1 s.
const IN_USE_WAIT: Duration = Duration::from_secs(3);

/// The option that ends a fixed size of a socket's buffers, since Linux 5.14.
const SO_BUF_LOCK: c_int = 72;

/// Creates a listening socket. Accepted sockets inherit TCP_NODELAY, keepalive and the buffer sizes
/// from it.
///
/// `backlog` is the length of the accept queue. The buffer sizes set SO_SNDBUF and SO_RCVBUF, and
/// `None` selects the kernel's autotuning.
pub fn listen(
    addr: SocketAddr,
    backlog: u16,
    send_buffer_bytes: Option<u32>,
    receive_buffer_bytes: Option<u32>,
) -> io::Result<(OwnedFd, SocketAddr)> {
    let buffers =
        SocketBuffers { send_bytes: send_buffer_bytes, receive_bytes: receive_buffer_bytes };
    let socket = tcp_socket(addr, buffers)?;
    socket.set_reuse_address(true)?;
    if addr.is_ipv6() {
        // `[::]` serves IPv4 clients too, as Kafka's default listener does.
        socket.set_only_v6(false)?;
    }

    bind(&socket, addr)?;
    socket.listen(i32::from(backlog))?;
    let local = socket.local_addr()?.as_socket().unwrap_or(addr);
    Ok((socket.into(), local))
}

/// Binds a socket, retrying briefly if the address is in use.
///
/// The kernel closes the ring of a killed process asynchronously. Until then the ring's accept
/// operation holds the listening socket, so an immediate restart would find its port in use.
fn bind(socket: &Socket, addr: SocketAddr) -> io::Result<()> {
    let is_in_use = |result: &io::Result<()>| {
        result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    retry_while_held(IN_USE_WAIT, || socket.bind(&addr.into()), is_in_use)
}

/// Accepts one connection. It fails with EAGAIN if none is pending.
pub fn accept(listener: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    Ok(rustix::net::accept_with(listener, SocketFlags::NONBLOCK | SocketFlags::CLOEXEC)?)
}

/// Returns the peer and local addresses of a connection. IPv4-mapped IPv6 addresses are converted
/// to IPv4.
pub(crate) fn addresses(fd: BorrowedFd<'_>) -> io::Result<(SocketAddr, SocketAddr)> {
    let socket = SockRef::from(&fd);
    let unknown = || io::Error::from_raw_os_error(libc::EAFNOSUPPORT);
    let canonical = |addr: SocketAddr| SocketAddr::new(addr.ip().to_canonical(), addr.port());
    let peer = socket.peer_addr()?.as_socket().map(canonical).ok_or_else(unknown)?;
    let local = socket.local_addr()?.as_socket().map(canonical).ok_or_else(unknown)?;
    Ok((peer, local))
}

/// Receives up to `length` bytes into the spare capacity of `buffer`. It fails with EAGAIN instead
/// of blocking, and 0 means the end of the stream.
pub(crate) fn receive_append(
    fd: BorrowedFd<'_>,
    buffer: &mut Vec<u8>,
    length: usize,
) -> io::Result<usize> {
    let spare = buffer.spare_capacity_mut();
    let length = length.min(spare.len());
    let count = receive(fd, &mut spare[..length])?;
    // SAFETY: the kernel has written `count` bytes to the spare capacity.
    unsafe { grow(buffer, count) };
    Ok(count)
}

/// Like [`receive_append`], for all of the spare capacity of `buffer`.
pub(crate) fn receive_fill(fd: BorrowedFd<'_>, buffer: &mut BytesMut) -> io::Result<usize> {
    let count = receive(fd, buffer.spare_capacity_mut())?;
    // SAFETY: the kernel has initialized `count` bytes of the spare capacity.
    unsafe { buffer.set_len(buffer.len() + count) };
    Ok(count)
}

fn receive(fd: BorrowedFd<'_>, spare: &mut [MaybeUninit<u8>]) -> io::Result<usize> {
    let (_, count) = rustix::net::recv(fd, spare, RecvFlags::DONTWAIT)?;
    Ok(count)
}

/// Receives and discards up to `length` bytes without copying them (MSG_TRUNC), for load
/// generators. It blocks if the socket is blocking.
pub fn receive_discard(fd: BorrowedFd<'_>, length: usize) -> io::Result<usize> {
    let none = std::ptr::null_mut();
    // SAFETY: with MSG_TRUNC a TCP socket writes nothing, so no buffer is needed (tcp(7)).
    check(unsafe { libc::recv(fd.as_raw_fd(), none, length, libc::MSG_TRUNC) })
}

/// Whether more data follows immediately, so that the kernel may wait to fill a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum More {
    /// More data follows.
    Follows,
    /// This is the last data to send.
    Last,
}

/// Sends at most [`super::IOV_MAX`] `parts`. It fails with EAGAIN instead of blocking, and the send
/// may be short.
pub fn send_vectored(fd: BorrowedFd<'_>, parts: &[IoSlice<'_>], more: More) -> io::Result<usize> {
    let mut flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    if more == More::Follows {
        flags |= SendFlags::MORE;
    }

    if let [only] = parts {
        return Ok(rustix::net::send(fd, only, flags)?);
    }

    let parts = &parts[..parts.len().min(super::IOV_MAX)];
    Ok(rustix::net::sendmsg(fd, parts, &mut SendAncillaryBuffer::default(), flags)?)
}

/// Sets or clears TCP_CORK. Clearing it flushes the pending data.
///
/// Errors are ignored, because an uncorked socket still works correctly.
pub(crate) fn set_cork(fd: BorrowedFd<'_>, is_corked: bool) {
    let _is_a_hint = SockRef::from(&fd).set_tcp_cork(is_corked);
}

/// Sets `SO_RCVLOWAT`. The socket becomes readable when it holds `bytes` bytes, is full or has
/// reached the end of the stream. A non-blocking receive still returns whatever is available. If
/// enough bytes are already queued, a waiting thread is woken.
pub(crate) fn set_low_mark(fd: BorrowedFd<'_>, bytes: usize) {
    // A socket that rejects one value rejects all, and stays readable from the first byte.
    let _is_a_hint = set_option(fd, libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes);
}

/// Sets a socket option whose value is an integer.
fn set_option(fd: BorrowedFd<'_>, level: c_int, name: c_int, value: usize) -> io::Result<()> {
    let value = c_int::try_from(value).unwrap_or(c_int::MAX);
    // SAFETY: the kernel reads the four bytes of `value`, which outlives the call.
    let status =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const value).cast(), 4) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns the first `N` words of a socket option.
fn option<const N: usize>(fd: BorrowedFd<'_>, level: c_int, name: c_int) -> io::Result<[u32; N]> {
    let mut words = [0_u32; N];
    let mut length = libc::socklen_t::try_from(size_of_val(&words)).expect("an option is small");
    let value = words.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes to `words`, and both outlive the call.
    let status = unsafe { libc::getsockopt(fd.as_raw_fd(), level, name, value, &raw mut length) };
    if status == 0 { Ok(words) } else { Err(io::Error::last_os_error()) }
}

/// Turns TCP's pacing on if the handshake of a new connection took long.
///
/// No acknowledgements arrive between two responses, so each would start with a whole congestion
/// window at once. That overflows the queue of a slower link, and the losses keep the window small.
pub(crate) fn pace_if_distant(fd: BorrowedFd<'_>) {
    /// A nearer peer has a small window, which does not justify the kernel's timers.
    const DISTANT_US: u32 = 2_000;
    /// The number of words in `tcp_info` up to and including `tcpi_rtt`.
    const WORDS: usize = 18;
    const SO_MAX_PACING_RATE: c_int = 47;

    let info = option::<WORDS>(fd, libc::IPPROTO_TCP, libc::TCP_INFO);
    if info.is_ok_and(|[.., round_trip_us]| round_trip_us >= DISTANT_US) {
        // Any maximum enables pacing. This one is 17 Gbit/s.
        let _is_a_hint = set_option(fd, libc::SOL_SOCKET, SO_MAX_PACING_RATE, usize::MAX);
    }
}

/// Fixes the size of the receive buffer of a connected socket.
fn set_receive_buffer(fd: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    // The kernel doubles the value (socket(7)).
    SockRef::from(&fd).set_recv_buffer_size(bytes / 2)?;
    // Otherwise only autotuning raises the limit of the window, which would stay at about 64 KiB.
    set_option(fd, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, bytes)
}

/// Lets the kernel size the receive buffer again, and leaves the send buffer as it is.
fn resume_receive_autotuning(fd: BorrowedFd<'_>) -> io::Result<()> {
    const SOCK_SNDBUF_LOCK: u32 = 1;

    let [locks] = option::<1>(fd, libc::SOL_SOCKET, SO_BUF_LOCK)?;
    set_option(fd, libc::SOL_SOCKET, SO_BUF_LOCK, (locks & SOCK_SNDBUF_LOCK) as usize)
}

/// Returns whether a receive buffer can become large again after a limit. Before Linux 5.14, its size
/// stays fixed, and `net.core.rmem_max` caps it.
pub fn can_enlarge_receive_buffers() -> bool {
    const LARGE_BYTES: usize = 4 << 20;

    let Ok(socket) = Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None) else {
        return false;
    };
    let granted = socket.set_recv_buffer_size(LARGE_BYTES).and_then(|()| socket.recv_buffer_size());
    granted.is_ok_and(|bytes| bytes >= LARGE_BYTES)
        || resume_receive_autotuning(socket.as_fd()).is_ok()
}

/// Applies a limit. Errors are ignored, because a socket works correctly without it.
pub(crate) fn limit_socket(fd: BorrowedFd<'_>, limit: SocketLimit) {
    let socket = SockRef::from(&fd);
    let _is_a_hint = match limit {
        SocketLimit::Receive(bytes) => set_receive_buffer(fd, bytes),
        SocketLimit::ReceiveAutotuned(bytes) => {
            set_receive_buffer(fd, bytes).and_then(|()| resume_receive_autotuning(fd))
        }
        SocketLimit::Unsent(bytes) => {
            socket.set_tcp_notsent_lowat(u32::try_from(bytes).unwrap_or(u32::MAX))
        }
    };
}

/// Flushes the pending data of a corked socket and leaves it corked.
pub(crate) fn flush_corked(fd: BorrowedFd<'_>) {
    if SockRef::from(&fd).set_tcp_nodelay(true).is_err() {
        // Whatever caused the failure, uncorking also flushes the data.
        set_cork(fd, false);
    }
}

/// Sends a file range from the page cache. It returns 0 if the file ends before `position`.
pub fn sendfile(
    socket: BorrowedFd<'_>,
    file: BorrowedFd<'_>,
    mut position: u64,
    length: usize,
) -> io::Result<usize> {
    Ok(rustix::fs::sendfile(socket, file, Some(&mut position), length)?)
}

/// Sets `TCP_NODELAY` on all TCP sockets of the process, including those that a library does not
/// expose.
pub fn no_delay_everywhere() -> io::Result<()> {
    let on: libc::c_int = 1;
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let Ok(fd) = entry?.file_name().to_string_lossy().parse() else { continue };
        // SAFETY: the kernel reads the four bytes of `on`, which outlives the call. For a
        // descriptor that is closed or is not a TCP socket, the call fails and changes nothing.
        unsafe {
            libc::setsockopt(fd, libc::IPPROTO_TCP, libc::TCP_NODELAY, (&raw const on).cast(), 4)
        };
    }
    Ok(())
}
