//! Reads the kernel's statistics of this process's TCP connections.

use std::ffi::c_int;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd as _, BorrowedFd};

use socket2::SockRef;

/// The statistics of one connection, from `struct tcp_info` in linux/tcp.h.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpConnection {
    /// The address of the other end.
    pub peer: SocketAddr,
    /// The time since data was last sent or received.
    pub idle_ms: u32,
    /// The bytes that have been received.
    pub received_bytes: u64,
    /// The bytes that the peer has acknowledged.
    pub acked_bytes: u64,
    /// The bytes in the send buffer that have not been sent yet.
    pub unsent_bytes: u32,
    /// The total time for which the peer's receive window has held back the sending.
    pub window_limited_us: u64,
}

/// The positions of `tcpi_last_data_sent` and the other fields, in bytes.
const LAST_DATA_SENT_AT: usize = 44;
const LAST_DATA_RECV_AT: usize = 52;
const BYTES_ACKED_AT: usize = 120;
const BYTES_RECEIVED_AT: usize = 128;
const NOTSENT_BYTES_AT: usize = 144;
const RWND_LIMITED_AT: usize = 176;
const INFO_BYTES: usize = RWND_LIMITED_AT + 8;

/// Returns the connections of all threads. One that opens or closes meanwhile may be missing.
pub fn tcp_connections() -> Vec<TcpConnection> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    entries.filter_map(|entry| connection(entry.file_name().to_str()?.parse().ok()?)).collect()
}

/// Returns `None` unless the descriptor is a connected TCP socket.
fn connection(number: c_int) -> Option<TcpConnection> {
    // SAFETY: the number is not negative. Its owner may close or reuse it at any time, but both
    // calls below only read a socket's state, so they then fail or describe another socket.
    let fd = unsafe { BorrowedFd::borrow_raw(number) };

    let mut info = [0_u8; INFO_BYTES];
    let mut length = libc::socklen_t::try_from(INFO_BYTES).ok()?;
    let value = info.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `length` bytes to `info`, and both outlive the call.
    let status = unsafe {
        libc::getsockopt(fd.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, value, &raw mut length)
    };
    if status != 0 {
        return None;
    }

    let u32_at = |position: usize| Some(u32::from_ne_bytes(*info[position..].first_chunk()?));
    let u64_at = |position: usize| Some(u64::from_ne_bytes(*info[position..].first_chunk()?));
    Some(TcpConnection {
        peer: SockRef::from(&fd).peer_addr().ok()?.as_socket()?,
        idle_ms: u32_at(LAST_DATA_SENT_AT)?.min(u32_at(LAST_DATA_RECV_AT)?),
        received_bytes: u64_at(BYTES_RECEIVED_AT)?,
        acked_bytes: u64_at(BYTES_ACKED_AT)?,
        unsent_bytes: u32_at(NOTSENT_BYTES_AT)?,
        window_limited_us: u64_at(RWND_LIMITED_AT)?,
    })
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_reports_its_received_and_unsent_bytes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, peer) = listener.accept().unwrap();
        client.write_all(&[0; 1_234]).unwrap();
        server.read_exact(&mut [0; 1_234]).unwrap();

        // The client does not read, so the server's send buffer fills.
        server.set_nonblocking(true).unwrap();
        while server.write(&[0; 8_192]).is_ok() {}

        let found = tcp_connections().into_iter().find(|found| found.peer == peer).unwrap();
        assert_eq!(found.received_bytes, 1_234);
        assert!(found.unsent_bytes > 0, "{found:?}");
    }
}
