//! Outgoing connections. Each is made by a thread of its own, which resolves the name and races its
//! addresses as RFC 8305 describes, so that an address that drops packets costs only a short delay.
//!
//! Connects are rare, and a lookup may take seconds, so they do not use the file helper threads.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use millrace_io::{IoError, Token};
use socket2::Socket;

use crate::connection::{Connection, NO_LISTENER};
use crate::sys;
use crate::waker::{Inbox, JobResult, Outcome};

/// How long one address is tried. Kafka's `socket.connection.setup.timeout.ms`.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// How long an attempt runs alone before the next address is tried too (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long the last attempt may run once an address has refused. The host is then reachable and the
/// peer is probably down, which the caller should learn soon. This allows for one lost SYN.
const WAIT_AFTER_REFUSAL: Duration = Duration::from_millis(1500);

/// The buffer sizes of a new socket, in bytes. `None` selects the kernel's autotuning.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SocketBuffers {
    pub(crate) send_bytes: Option<u32>,
    pub(crate) receive_bytes: Option<u32>,
}

/// Starts connecting. The result is delivered to `inbox`.
pub(crate) fn connect(
    inbox: &Arc<Inbox>,
    token: Token,
    host: String,
    port: u16,
    buffers: SocketBuffers,
) {
    let destination = Arc::clone(inbox);
    let work = move || {
        let result = connect_to(&host, port, buffers);
        destination.deliver(JobResult { token, outcome: Outcome::Connected(result) });
    };

    if let Err(error) = thread::Builder::new().name("millrace-connect".to_owned()).spawn(work) {
        let outcome = Outcome::Connected(Err(sys::io_error(&error)));
        inbox.deliver(JobResult { token, outcome });
    }
}

fn connect_to(host: &str, port: u16, buffers: SocketBuffers) -> Result<Connection, IoError> {
    let addresses = (host, port).to_socket_addrs().map_err(|error| match error.raw_os_error() {
        Some(_) => sys::io_error(&error),
        None => IoError::UNRESOLVED,
    })?;

    let connected = race(addresses.collect(), buffers)
        .and_then(|socket| Connection::new(socket.into(), NO_LISTENER));
    connected.map_err(|error| sys::io_error(&error))
}

/// Connects a blocking stream to the first of `address`'s resolved addresses that accepts. For clients
/// outside a shard.
pub fn connect_stream(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let socket = race(address.to_socket_addrs()?.collect(), SocketBuffers::default())?;
    socket.set_nonblocking(false)?;
    Ok(socket.into())
}

/// Returns the first attempt that succeeds and closes the others. The error is a refusal if there was
/// one, and otherwise the last failure.
fn race(addresses: Vec<SocketAddr>, buffers: SocketBuffers) -> io::Result<Socket> {
    let mut waiting = interleaved(addresses);
    let mut poller = sys::Poller::new(waiting.len())?;
    // Indexed by the poller's data. Closing a socket removes it from the poller.
    let mut attempts: Vec<Option<Socket>> = Vec::new();
    let mut last_errno = libc::EADDRNOTAVAIL;
    let mut is_refused = false;
    let mut last_start = Instant::now();
    let mut starts_next_now = true;

    loop {
        is_refused |= last_errno == libc::ECONNREFUSED;
        if (starts_next_now || last_start.elapsed() >= ATTEMPT_DELAY)
            && let Some(address) = waiting.pop_front()
        {
            match start_connect(address, buffers) {
                Ok(socket) => {
                    poller.add_both(socket.as_fd(), attempts.len() as u64)?;
                    attempts.push(Some(socket));
                    last_start = Instant::now();
                    starts_next_now = false;
                }
                Err(error) => {
                    last_errno = sys::io_error(&error).errno;
                    starts_next_now = true;
                }
            }
            continue;
        }

        let limit = match (waiting.is_empty(), is_refused) {
            (false, _) => ATTEMPT_DELAY,
            (true, true) => WAIT_AFTER_REFUSAL,
            (true, false) => CONNECT_WAIT,
        };
        let remaining = limit.saturating_sub(last_start.elapsed());
        let is_pending = attempts.iter().any(Option::is_some);
        if is_pending {
            for ready in poller.wait(u64::try_from(remaining.as_nanos()).ok())? {
                let index = usize::try_from(ready.data).unwrap_or(usize::MAX);
                let Some(socket) = attempts.get_mut(index).and_then(Option::take) else { continue };
                let Some(error) = socket.take_error()? else { return Ok(socket) };
                last_errno = sys::io_error(&error).errno;
                starts_next_now = true;
                is_refused |= last_errno == libc::ECONNREFUSED;
            }
        }

        if waiting.is_empty() && (!is_pending || remaining.is_zero()) {
            let last = if is_pending { libc::ETIMEDOUT } else { last_errno };
            return Err(sys::errno(if is_refused { libc::ECONNREFUSED } else { last }));
        }
    }
}

/// Alternates between IPv6 and IPv4, and otherwise keeps the resolver's order (RFC 8305, section 4).
fn interleaved(addresses: Vec<SocketAddr>) -> VecDeque<SocketAddr> {
    let is_ipv6_first = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, other): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == is_ipv6_first);
    let pairs =
        (0..preferred.len().max(other.len())).map(|index| [preferred.get(index), other.get(index)]);
    pairs.flatten().flatten().copied().collect()
}

/// Starts a non-blocking connect.
fn start_connect(address: SocketAddr, buffers: SocketBuffers) -> io::Result<Socket> {
    let socket = sys::tcp_socket(address, buffers.send_bytes, buffers.receive_bytes)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        Ok(()) | Err(_) => Ok(socket),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use socket2::{Domain, SockRef, Type};

    use super::*;

    /// A loopback socket that is bound and refuses connections.
    fn bound() -> (Socket, SocketAddr) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        (socket, address)
    }

    /// A listener whose accept queue is full, so that the kernel drops further SYNs.
    fn dropping() -> ((Socket, TcpStream), SocketAddr) {
        let (socket, address) = bound();
        socket.listen(0).unwrap();
        ((socket, TcpStream::connect(address).unwrap()), address)
    }

    #[test]
    fn a_later_address_is_tried_while_the_first_is_still_pending() {
        let (_dropping, dead) = dropping();
        let (_bound, refusing) = bound();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let alive = listener.local_addr().unwrap();

        let stream = connect_stream(&[dead, refusing, alive][..]).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), alive);
    }

    #[test]
    fn a_refusal_is_reported_in_preference_to_a_timeout() {
        let (_dropping, dead) = dropping();
        let (_bound, refusing) = bound();
        for addresses in [&[refusing][..], &[refusing, dead]] {
            let error = connect_stream(addresses).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
        assert!(connect_stream(&[][..] as &[SocketAddr]).is_err());
    }

    #[test]
    fn a_failed_lookup_names_its_cause() {
        // A NUL byte fails before any query is sent.
        let error = connect_to("a\0", 1, SocketBuffers::default()).unwrap_err();
        assert!(error.to_string().contains("cannot be resolved"), "{error}");
    }

    #[test]
    fn address_families_alternate() {
        let parse = |text: &str| {
            text.split(' ').map(|address| address.parse().unwrap()).collect::<Vec<_>>()
        };
        let ordered = interleaved(parse("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4"));
        assert_eq!(ordered, parse("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3"));
    }

    #[test]
    fn both_ends_of_a_connection_have_keepalive() {
        let (listener, address) = sys::listen(([127, 0, 0, 1], 0).into(), 1, None, None).unwrap();
        let listener = TcpListener::from(listener);
        listener.set_nonblocking(false).unwrap();
        for stream in [connect_stream(address).unwrap(), listener.accept().unwrap().0] {
            let socket = SockRef::from(&stream);
            assert!(socket.keepalive().unwrap());
            assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_mins(1));
        }
    }
}
