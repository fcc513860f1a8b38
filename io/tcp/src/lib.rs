//! Creates and connects TCP sockets, for the drivers and the blocking client.
//!
//! The addresses of a host are raced as RFC 8305 describes, so that an address that drops packets
//! costs only a short delay.

#![forbid(unsafe_code)]

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};

/// How long one address is tried. Kafka's `socket.connection.setup.timeout.ms`.
const CONNECT_WAIT: Duration = Duration::from_secs(10);
/// How long an attempt runs alone before the next address is tried too (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The interval of new attempts while none gets a response. The kernel doubles the pause between its
/// SYNs, so it would be seconds late to notice that the network works again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the last attempt may run once an address has refused. The host is then reachable and the
/// peer is probably down, which the caller should learn soon. This allows for one lost SYN.
const WAIT_AFTER_REFUSAL: Duration = Duration::from_millis(1500);

/// The buffer sizes of a new socket, in bytes. `None` selects the kernel's autotuning.
#[derive(Clone, Copy, Debug, Default)]
pub struct SocketBuffers {
    /// The value of `SO_SNDBUF`.
    pub send_bytes: Option<u32>,
    /// The value of `SO_RCVBUF`.
    pub receive_bytes: Option<u32>,
}

/// Creates a non-blocking socket for the family of `addr`, with TCP_NODELAY and keepalive.
pub fn tcp_socket(addr: SocketAddr, buffers: SocketBuffers) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    set_keepalive(&socket)?;
    // TCP doubles the pause between retransmissions, so a short outage could last twice as long. With
    // fewer than four packets in flight, this keeps the first six pauses equal (see the kernel's
    // tcp-thin.rst). A sandbox may lack the option.
    let _is_a_hint = socket.set_tcp_thin_linear_timeouts(true);

    if let Some(bytes) = buffers.send_bytes {
        socket.set_send_buffer_size(bytes as usize)?;
    }
    if let Some(bytes) = buffers.receive_bytes {
        socket.set_recv_buffer_size(bytes as usize)?;
    }
    Ok(socket)
}

/// Turns TCP keepalive on, so that an idle connection to a host that vanished fails after two minutes.
/// The system's default of two hours would also outlast the idle timeout of most NAT gateways.
fn set_keepalive(socket: &Socket) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_mins(1))
        .with_interval(Duration::from_secs(10))
        .with_retries(6);
    socket.set_tcp_keepalive(&keepalive)
}

/// Connects a blocking stream to the first of `address`'s resolved addresses that accepts. For clients
/// outside a shard.
pub fn connect_stream(address: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let socket = race(address.to_socket_addrs()?.collect(), SocketBuffers::default())?;
    socket.set_nonblocking(false)?;
    Ok(socket.into())
}

/// Returns the non-blocking socket of the first attempt that succeeds, and closes the others. The
/// error is a refusal if there was one, and otherwise the last failure.
pub fn race(addresses: Vec<SocketAddr>, buffers: SocketBuffers) -> io::Result<Socket> {
    race_with_retries(addresses, Vec::new, buffers)
}

/// Like [`race`]. While no address responds, it also tries the host's `current` addresses once a
/// second.
pub fn race_with_retries(
    addresses: Vec<SocketAddr>,
    mut current: impl FnMut() -> Vec<SocketAddr>,
    buffers: SocketBuffers,
) -> io::Result<Socket> {
    let first_attempts_max = addresses.len();
    let mut waiting = interleaved(addresses);
    let mut attempts = Vec::new();
    let mut failure = Failure(Errno::ADDRNOTAVAIL.into());
    let mut last_start = Instant::now();
    let mut starts_next_now = true;

    loop {
        if (starts_next_now || last_start.elapsed() >= ATTEMPT_DELAY)
            && let Some(address) = waiting.pop_front()
        {
            match start_connect(address, buffers) {
                Ok(socket) => {
                    attempts.push(socket);
                    last_start = Instant::now();
                    starts_next_now = false;
                }
                Err(error) => {
                    failure.record(error);
                    starts_next_now = true;
                }
            }
            continue;
        }

        // A failure starts the next attempt at once, so no address is left either.
        if attempts.is_empty() {
            return Err(failure.0);
        }

        let limit = match (waiting.is_empty(), failure.is_refusal()) {
            (false, _) => ATTEMPT_DELAY,
            (true, true) => WAIT_AFTER_REFUSAL,
            (true, false) => CONNECT_WAIT,
        };
        let remaining = limit.saturating_sub(last_start.elapsed());
        if let Some(socket) = take_finished(&mut attempts, remaining.min(RETRY_INTERVAL))? {
            let Some(error) = socket.take_error()? else { return Ok(socket) };
            failure.record(error);
            starts_next_now = true;
        } else if waiting.is_empty() && remaining.is_zero() {
            failure.record(Errno::TIMEDOUT.into());
            return Err(failure.0);
        } else if remaining > RETRY_INTERVAL && !failure.is_refusal() {
            // The first attempts continue, because a round trip may take longer than the interval.
            attempts.truncate(first_attempts_max);
            attempts
                .extend(current().into_iter().flat_map(|address| start_connect(address, buffers)));
        }
    }
}

/// The error to report if no attempt succeeds.
struct Failure(io::Error);

impl Failure {
    fn is_refusal(&self) -> bool {
        self.0.kind() == io::ErrorKind::ConnectionRefused
    }

    fn record(&mut self, error: io::Error) {
        if !self.is_refusal() {
            self.0 = error;
        }
    }
}

/// Waits for an attempt to succeed or fail, and removes it. Returns `None` after `timeout` or a
/// signal.
fn take_finished(attempts: &mut Vec<Socket>, timeout: Duration) -> io::Result<Option<Socket>> {
    let timeout = Timespec::try_from(timeout).map_err(io::Error::other)?;
    let mut polled: Vec<_> =
        attempts.iter().map(|socket| PollFd::new(socket, PollFlags::OUT)).collect();
    match poll(&mut polled, Some(&timeout)) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(errno) => return Err(errno.into()),
    }

    let finished = polled.iter().position(|socket| !socket.revents().is_empty());
    Ok(finished.map(|index| attempts.remove(index)))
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
    let socket = tcp_socket(address, buffers)?;
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        Ok(()) | Err(_) => Ok(socket),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn accepted_sockets_inherit_linear_retransmission_timeouts() {
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        let buffers = SocketBuffers { send_bytes: None, receive_bytes: None };
        let listener = tcp_socket(any_port, buffers).unwrap();
        listener.set_nonblocking(false).unwrap();
        listener.bind(&any_port.into()).unwrap();
        listener.listen(1).unwrap();

        let address = listener.local_addr().unwrap().as_socket().unwrap();
        let _client = TcpStream::connect(address).unwrap();
        let (accepted, _) = listener.accept().unwrap();
        assert!(accepted.tcp_thin_linear_timeouts().unwrap());
    }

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
    fn a_new_address_is_tried_while_the_old_one_is_silent() {
        let (_dropping, old) = dropping();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let new = listener.local_addr().unwrap();

        let socket = race_with_retries(vec![old], || vec![new], SocketBuffers::default()).unwrap();
        assert_eq!(socket.peer_addr().unwrap().as_socket(), Some(new));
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
    fn address_families_alternate() {
        let parse = |text: &str| {
            text.split(' ').map(|address| address.parse().unwrap()).collect::<Vec<_>>()
        };
        let ordered = interleaved(parse("[::1]:1 [::1]:2 [::1]:3 127.0.0.1:4"));
        assert_eq!(ordered, parse("[::1]:1 127.0.0.1:4 [::1]:2 [::1]:3"));
    }
}
