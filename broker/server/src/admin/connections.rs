//! The connections of the admin port.
//!
//! One thread accepts them and reads their requests without blocking. It responds to health checks
//! itself, and starts a worker thread for any other request. Neither idle connections nor slow
//! requests can therefore delay a health check.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use millrace_logging::target;
use millrace_uring::sys::Poller;
use tracing::{debug, warn};

use super::http::{Access, HEAD_BYTES_MAX, Head, Reply};

/// The most connections without a worker. A further one replaces the oldest.
const CONNECTIONS_MAX: usize = 64;
/// The most worker threads. Further requests that need one receive status 503.
const WORKERS_MAX: usize = 16;
/// The timeout for a client to send its request, and to read the response.
const CLIENT_TIME_MAX: Duration = Duration::from_secs(5);
/// The pause after an accept fails for lack of descriptors or memory.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// The stack size of a worker thread.
const STACK_BYTES: usize = 256 << 10;
/// The listener's key in the poller. Connections count from the next value.
const LISTENER: u64 = 0;

/// Returns the response for a path with its query string, and the address of the client.
pub(super) type Responder = Arc<dyn Fn(&str, IpAddr) -> Reply + Send + Sync>;

pub(super) struct Connections {
    listener: TcpListener,
    /// A descriptor that is closed to accept a connection when the process has no other.
    spare: Option<TcpListener>,
    access: Access,
    poller: Poller,
    /// The connections without a worker, oldest first.
    open: BTreeMap<u64, Connection>,
    last_key: u64,
    workers: Vec<JoinHandle<()>>,
    /// Whether the last accept failed. Only the first of consecutive failures is logged.
    has_failed: bool,
}

struct Connection {
    stream: TcpStream,
    peer: IpAddr,
    deadline: Instant,
    /// The part of the request that has arrived, or `None` after the response. The connection then
    /// stays open, because closing it with unread bytes could discard the response.
    request: Option<Vec<u8>>,
}

impl Connections {
    pub(super) fn new(listener: TcpListener, access: Access) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let poller = Poller::new(CONNECTIONS_MAX + 1)?;
        poller.add(listener.as_fd(), LISTENER)?;

        Ok(Self {
            spare: listener.try_clone().ok(),
            listener,
            access,
            poller,
            open: BTreeMap::new(),
            last_key: LISTENER,
            workers: Vec::new(),
            has_failed: false,
        })
    }

    /// Waits for at most `timeout`, and handles the connections that are ready or overdue.
    pub(super) fn poll(&mut self, timeout: Option<Duration>, responder: &Responder) {
        let oldest = self.open.values().next().map(|connection| time_left(connection.deadline));
        let timeout = timeout.into_iter().chain(oldest).min();
        let timeout_ns = timeout.and_then(|timeout| u64::try_from(timeout.as_nanos()).ok());
        let events =
            self.poller.wait(timeout_ns).expect("a thread can wait on its own descriptors");
        let ready: Vec<u64> = events.map(|event| event.data).collect();

        for &key in ready.iter().filter(|key| **key != LISTENER) {
            self.receive(key, responder);
        }
        if ready.contains(&LISTENER) {
            self.accept(responder);
        }

        while self.open.values().next().is_some_and(|oldest| time_left(oldest.deadline).is_zero()) {
            self.close_oldest(&Reply::too_slow());
        }
        // `accept` gives up the spare descriptor when the process has no other.
        if self.spare.is_none() {
            self.spare = self.listener.try_clone().ok();
        }
    }

    /// Accepts at most half of the limit, so that a new connection is polled before it is replaced.
    fn accept(&mut self, responder: &Responder) {
        for attempt in 0..CONNECTIONS_MAX / 2 {
            let accepted = match self.listener.accept() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // Without a descriptor, the call fails even if no connection is waiting.
                Err(_) if attempt > 0 => return,
                Err(_) => {
                    // The process may have run out of descriptors, so one is freed for a second attempt.
                    if self.spare.take().is_none() {
                        self.close_oldest(&overloaded());
                    }
                    self.listener.accept()
                }
                accepted => accepted,
            };

            match accepted.and_then(|(stream, peer)| self.add(stream, peer.ip())) {
                Ok(key) => self.receive(key, responder),
                Err(error) => {
                    if !std::mem::replace(&mut self.has_failed, true) {
                        warn!(target: target::ADMIN, %error, "cannot accept a connection on the admin port");
                    }
                    thread::sleep(ACCEPT_RETRY);
                    return;
                }
            }
        }
    }

    /// Registers a connection, which replaces the oldest at the limit, and returns its key.
    fn add(&mut self, stream: TcpStream, peer: IpAddr) -> io::Result<u64> {
        if self.open.len() >= CONNECTIONS_MAX {
            self.close_oldest(&overloaded());
        }

        self.last_key += 1;
        stream.set_nonblocking(true)?;
        self.poller.add(stream.as_fd(), self.last_key)?;

        let deadline = Instant::now() + CLIENT_TIME_MAX;
        let connection = Connection { stream, peer, deadline, request: Some(Vec::new()) };
        self.open.insert(self.last_key, connection);
        self.has_failed = false;
        Ok(self.last_key)
    }

    fn close_oldest(&mut self, reply: &Reply) {
        if let Some((_, mut oldest)) = self.open.pop_first() {
            oldest.respond(reply);
        }
    }

    /// Reads from a connection. Once its request is complete, this responds or starts a worker.
    fn receive(&mut self, key: u64, responder: &Responder) {
        let mut connection = self.open.remove(&key).expect("only open connections are polled");
        // A client that disconnects is not an error of the broker.
        let Ok(head) = connection.read(&self.access) else { return };

        self.workers.retain(|worker| !worker.is_finished());
        if head != Head::Partial {
            if head.is_immediate() {
                connection.respond(&response(&head, connection.peer, responder));
            } else if self.workers.len() >= WORKERS_MAX {
                connection.respond(&overloaded());
            } else {
                return self.start_worker(connection, head, Arc::clone(responder));
            }
        }
        self.open.insert(key, connection);
    }

    /// If the thread cannot be created, the connection is closed.
    fn start_worker(&mut self, connection: Connection, head: Head, responder: Responder) {
        if self.poller.remove(connection.stream.as_fd()).is_err() {
            return;
        }

        let work = move || {
            let reply = response(&head, connection.peer, &responder);
            // A client that disconnects or times out is not an error of the broker.
            drop(connection.respond_blocking(&reply));
        };
        let builder = thread::Builder::new().name("millrace-admin-client".to_owned());
        self.workers.extend(builder.stack_size(STACK_BYTES).spawn(work));
    }
}

impl Connection {
    /// Reads once. Returns [`Head::Partial`] unless a response is due, and an error at the end of the
    /// connection.
    fn read(&mut self, access: &Access) -> io::Result<Head> {
        let mut buffer = [0; HEAD_BYTES_MAX];
        let room = HEAD_BYTES_MAX - self.request.as_ref().map_or(0, Vec::len);
        let length = match self.stream.read(&mut buffer[..room]) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            result => result?,
        };
        // Input that arrives after the response is discarded.
        let Some(request) = &mut self.request else { return Ok(Head::Partial) };

        request.extend_from_slice(&buffer[..length]);
        let head = Head::read(request, access);
        Ok(if head == Head::Partial && length == room { Head::TooLarge } else { head })
    }

    /// Sends a response that fits into the empty socket buffer, unless one was sent before.
    fn respond(&mut self, reply: &Reply) {
        if self.request.take().is_some() {
            // The next read notices a broken connection.
            let _ = self.send(reply);
        }
    }

    /// Sends a response of any size, then discards input so that closing cannot lose the response.
    fn respond_blocking(mut self, reply: &Reply) -> io::Result<()> {
        self.stream.set_nonblocking(false)?;
        self.stream.set_write_timeout(Some(CLIENT_TIME_MAX))?;
        self.send(reply)?;

        self.request = None;
        // The loop ends with the connection, or at the deadline, because a zero timeout is an error.
        loop {
            self.stream.set_read_timeout(Some(time_left(self.deadline)))?;
            self.read(&Access::default())?;
        }
    }

    fn send(&mut self, reply: &Reply) -> io::Result<()> {
        self.stream.write_all(&reply.bytes())?;
        self.stream.shutdown(Shutdown::Write)
    }
}

fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

fn overloaded() -> Reply {
    Reply::unavailable("too many connections\n".to_owned())
}

fn response(head: &Head, peer: IpAddr, responder: &Responder) -> Reply {
    // A query may hold anything that a user has typed.
    let path = head.path().ok().and_then(|path| path.split('?').next());
    debug!(target: target::ADMIN, path, "received a request");

    match head.path() {
        Ok(path) if matches!(head, Head::Bodyless(_)) => responder(path, peer).without_body(),
        Ok(path) => responder(path, peer),
        Err(reply) => reply,
    }
}
