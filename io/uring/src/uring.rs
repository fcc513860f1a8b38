//! The io_uring backend for sockets and files.
//!
//! A connection receives in one of three modes:
//!
//! - After `Receive`, a new connection uses a multishot receive with provided buffers.
//! - `ReceiveInto` cancels that receive, copies its undelivered data to the target buffer and then
//!   receives into the target directly.
//! - A connection that has recently used `ReceiveInto`, or has sent faster than the shard reads, uses
//!   single-shot receives. Each is armed only after the shard has seen the previous delivery, so the
//!   next `ReceiveInto` has nothing to cancel, and the connection cannot take all buffers. So do
//!   all connections of a shard that has little memory for each.
//!
//! Received data goes to the connection's backlog. The ready queue makes at most one delivery per
//! connection and turn, because the shard may respond with a bulk receive that must get the
//! remaining data.
//!
//! Operations and completions may refer to a connection that has been closed since. Its key is then
//! stale, and they are ignored.

mod buffers;
mod file_io;
mod flight;
mod raw;
mod ring;

use std::collections::VecDeque;
use std::io;
use std::mem;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use io_uring::cqueue;
use millrace_io::slab::Slab;
use millrace_io::{Chunk, CloseReason, Completion, ListenerId, Mono, SocketId, SocketLimit};

pub(crate) use self::buffers::ProvidedBuffers;
use self::flight::Flight;
pub(crate) use self::ring::build;
use self::ring::{Batching, Ring};
use crate::alarm::Alarm;
use crate::config::DriverConfig;
use crate::connection::{ACCEPT_PAUSE_MS, Connection, Key, Origin, Target, key_of, socket_id};
use crate::counters::Counters;
use crate::low_mark::LowMark;
use crate::read_buffers::ReadBuffers;
use crate::send::{Cork, SendStep, Sending};
use crate::waker::Inbox;
use crate::{clock, sys};

#[derive(Debug)]
pub(crate) struct Uring {
    // Fields drop in order, so the ring is closed before its buffers are freed.
    ring: Ring,
    buffers: ProvidedBuffers,
    /// See [`DriverConfig::receive_memory_bytes`].
    receive_memory_bytes: usize,
    /// Whether each connection's share of that memory suffices for a multishot receive.
    allows_multishot: bool,
    sockets: Slab<Socket, u32>,
    listeners: Vec<Rc<OwnedFd>>,
    /// The connections that have work to do. A key may be stale.
    ready: VecDeque<Key>,
    /// The number of sends that the shard has requested in this turn.
    sends: usize,
    /// The number of file reads in flight.
    reads: usize,
    /// The buffer in which a send joins its small file ranges.
    joined: Vec<u8>,
    /// The vectors of finished writes, for reuse.
    spare_vectors: Vec<Vec<libc::iovec>>,
    pool: ReadBuffers,
    /// The initial low-water mark of each socket.
    low_mark: LowMark,
    inbox: Arc<Inbox>,
    wakers: Arc<[Arc<Inbox>]>,
    counters: Arc<Counters>,
    turn: u64,
    /// When the `paused` listeners, which ran out of file descriptors, resume accepting.
    resume_accepting_at: Option<Mono>,
    paused: Vec<u16>,
}

#[derive(Debug)]
struct Socket {
    fd: Rc<OwnedFd>,
    origin: Origin,
    receive: ReceiveMode,
    low_mark: LowMark,
    armed: Option<Armed>,
    /// Data that was received but not yet delivered.
    backlog: VecDeque<Bytes>,
    /// How the stream ended. This is reported after the backlog.
    ended: Option<CloseReason>,
    /// The connection uses single-shot receives until this count reaches 0.
    single_shots: u8,
    queued: bool,
    /// The last turn that delivered data.
    delivered_in_turn: u64,
    send: SendState,
    cork: Cork,
    /// The number of operations in flight, which must be cancelled on close.
    flights: u32,
    reported_eof: bool,
    reported_error: bool,
}

/// The receive mode that the shard has requested.
#[derive(Debug)]
enum ReceiveMode {
    Stopped,
    Pooled,
    /// The target waits here until the armed receive has ended.
    Into(Target),
    /// The target has been submitted to the kernel.
    IntoArmed,
}

/// The receive operation that is in flight.
#[derive(Clone, Copy, Debug)]
struct Armed {
    flight: Key,
    cancelled: bool,
}

#[derive(Debug)]
enum SendState {
    Idle,
    /// The send has been submitted to the ring.
    InFlight,
    /// The send can start or continue.
    Direct(Sending),
    /// The send uses direct system calls and is waiting for socket buffer space.
    Blocked(Sending),
    /// The send is waiting for a helper thread to load a file range.
    Loading(Sending),
}

/// A turn with fewer sends uses direct system calls. The ring would need a call of its own to report
/// their completions, and costs more for each send.
const RING_SENDS_MIN: usize = 3;
/// Since Linux 6.13, `io_uring_enter` runs only 20 items of deferred work, however many sockets have
/// data (`IO_LOCAL_TW_DEFAULT_MAX`). A few of them may have no completion.
const DEFERRED_PER_ENTER: usize = 16;
/// A turn stops collecting at these limits.
const TURN_COMPLETIONS_MAX: usize = 1024;
const TURN_RECEIVED_BYTES_MAX: u64 = 2 << 20;
/// A connection with a longer backlog changes to single-shot receives.
const BACKLOG_MAX: usize = 2;
/// The number of single-shot receives that must drain the socket before multishot is used again.
const SINGLE_SHOTS: u8 = 16;
/// The memory that a multishot receive may fill before the shard can stop it: it drains the socket,
/// whose buffer starts at 128 KiB.
const MULTISHOT_BYTES: usize = 256 << 10;

impl Uring {
    pub(crate) fn new(
        config: &DriverConfig,
        pool: ReadBuffers,
        inbox: Arc<Inbox>,
        alarm: &Alarm,
        wakers: Arc<[Arc<Inbox>]>,
        counters: Arc<Counters>,
    ) -> io::Result<Self> {
        let batching = (config.batch_wait_us > 0).then_some(Batching {
            wait_us: config.batch_wait_us,
            completions: config.batch_completions,
        });
        let mut ring = Ring::new(Arc::clone(&counters), batching)?;
        let buffer_bytes = config.receive_buffer_bytes as usize;
        let buffers = ProvidedBuffers::new(ring.io(), config.receive_buffer_count, buffer_bytes)?;

        ring.launch(Flight::Waker { fd: inbox.waker.event.as_raw_fd() });
        if let Some(fd) = alarm.fd() {
            ring.launch(Flight::Waker { fd: fd.as_raw_fd() });
        }
        inbox.waker.ring_fd.store(ring.fd(), Ordering::Release);

        Ok(Self {
            ring,
            buffers,
            receive_memory_bytes: config.receive_memory_bytes,
            allows_multishot: true,
            sockets: Slab::new(u32::MAX),
            listeners: Vec::new(),
            ready: VecDeque::new(),
            sends: 0,
            reads: 0,
            joined: Vec::new(),
            spare_vectors: Vec::new(),
            pool,
            low_mark: LowMark::new(config),
            inbox,
            wakers,
            counters,
            turn: 0,
            resume_accepting_at: None,
            paused: Vec::new(),
        })
    }

    pub(crate) fn add_listener(&mut self, fd: OwnedFd) -> io::Result<ListenerId> {
        let listener = u16::try_from(self.listeners.len()).map_err(|_| sys::errno(libc::EMFILE))?;
        let fd = Rc::new(fd);
        self.ring.launch(Flight::Accept { listener, fd: Rc::clone(&fd) });
        self.listeners.push(fd);
        Ok(ListenerId(listener))
    }

    pub(crate) fn adopt<M>(
        &mut self,
        connection: Connection,
        completions: &mut Vec<Completion<M>>,
    ) {
        let Connection { fd, origin } = connection;
        let key = self.sockets.insert(Socket {
            fd: Rc::new(fd),
            origin,
            receive: ReceiveMode::Stopped,
            low_mark: self.low_mark,
            armed: None,
            backlog: VecDeque::new(),
            ended: None,
            single_shots: 0,
            queued: false,
            delivered_in_turn: 0,
            send: SendState::Idle,
            cork: Cork::default(),
            flights: 0,
            reported_eof: false,
            reported_error: false,
        });
        self.resize_buffers();

        completions.push(origin.accepted(socket_id(key)));
    }

    /// Removes an unused connection so that another shard can adopt it. Returns `None` if it is
    /// closed.
    pub(crate) fn release(&mut self, socket: SocketId) -> Option<Connection> {
        let key = key_of(socket);
        let flights = self.sockets.get_mut(key)?.flights;
        assert_eq!(flights, 0, "handed over after it was used");

        let Socket { fd, origin, .. } = self.sockets.remove(key)?;
        let fd = Rc::into_inner(fd).expect("no flight holds it");
        Some(Connection { fd, origin })
    }

    pub(crate) fn receive(&mut self, socket: SocketId) {
        self.set_receive_mode(socket, ReceiveMode::Pooled);
    }

    pub(crate) fn receive_stop(&mut self, socket: SocketId) {
        self.set_receive_mode(socket, ReceiveMode::Stopped);
    }

    pub(crate) fn receive_into(&mut self, socket: SocketId, target: Target) {
        self.set_receive_mode(socket, ReceiveMode::Into(target));
    }

    fn set_receive_mode(&mut self, socket: SocketId, mode: ReceiveMode) {
        let key = key_of(socket);
        let Some(socket) = self.sockets.get_mut(key) else { return };
        match socket.receive {
            // A bulk receive ends only when its buffer is filled or the connection closes.
            ReceiveMode::Into(_) | ReceiveMode::IntoArmed => return,
            ReceiveMode::Stopped | ReceiveMode::Pooled => {}
        }

        // More large frames are likely. A multishot receive would read them into pooled buffers,
        // from which they would have to be copied.
        if matches!(mode, ReceiveMode::Into(_)) {
            socket.single_shots = SINGLE_SHOTS;
        }
        socket.receive = mode;
        self.enqueue(key);
    }

    pub(crate) fn send(&mut self, socket: SocketId, chunks: Vec<Chunk>) {
        let key = key_of(socket);
        let Some(socket) = self.sockets.get_mut(key) else { return };
        assert!(matches!(socket.send, SendState::Idle), "one send per socket at a time");

        socket.send = SendState::Direct(Sending::new(chunks));
        self.sends += 1;
        self.enqueue(key);
    }

    fn launch_send(&mut self, key: Key, sending: Sending) {
        let Some(socket) = self.sockets.get_mut(key) else { return };
        socket.send = SendState::InFlight;
        socket.flights += 1;
        let fd = Rc::clone(&socket.fd);
        self.ring.launch(Flight::Send { socket: key, fd, sending });
    }

    pub(crate) fn close(&mut self, socket: SocketId) {
        let Some(socket) = self.sockets.remove(key_of(socket)) else { return };
        if cfg!(debug_assertions) {
            socket.check_invariants();
        }

        self.counters.closed.bump();
        self.counters.other_calls.bump();
        if socket.flights > 0 {
            // The descriptor is closed when the last operation completes.
            self.ring.cancel_on(socket.fd.as_raw_fd());
        }

        // A descriptor becomes free, so paused listeners resume at once.
        if self.resume_accepting_at.is_some() {
            self.resume_accepting_at = Some(Mono(0));
        }
        self.resize_buffers();
    }

    /// Adapts the buffer size and the receive mode to one connection's share of the receive memory.
    fn resize_buffers(&mut self) {
        let share = self.receive_memory_bytes / self.sockets.len().max(1);
        self.buffers.fit(share);
        self.allows_multishot = share >= MULTISHOT_BYTES;
    }

    pub(crate) fn limit(&mut self, socket: SocketId, limit: SocketLimit) {
        if let Some(socket) = self.sockets.get_mut(key_of(socket)) {
            socket.low_mark.limit_socket(socket.fd.as_fd(), limit);
        }
    }

    pub(crate) fn socket_count(&self) -> usize {
        self.sockets.len()
    }

    /// Submits the queued operations before the turn's wait.
    pub(crate) fn submit(&mut self) {
        self.buffers.replenish();
        self.ring.submit();
    }

    /// Wakes a sleeping shard through its ring, or through its eventfd if it has no ring.
    pub(crate) fn wake(&mut self, inbox: &Inbox) {
        let ring_fd = inbox.waker.ring_fd.load(Ordering::Acquire);
        if ring_fd >= 0 {
            self.ring.wake(ring_fd);
        } else {
            self.counters.other_calls.bump();
            sys::signal_event(inbox.waker.event.as_fd());
        }
    }

    #[inline]
    fn enqueue(&mut self, key: Key) {
        if let Some(socket) = self.sockets.get_mut(key)
            && !socket.queued
        {
            socket.queued = true;
            self.ready.push_back(key);
        }
    }

    /// Starts a turn and advances the sockets that operations or the previous turn have queued.
    #[inline]
    pub(crate) fn begin<M>(&mut self, completions: &mut Vec<Completion<M>>) {
        self.turn += 1;
        self.maybe_resume_accepting();
        if self.has_ready() {
            self.advance_ready(completions);
        }
        self.sends = 0;
    }

    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the next time at which the backend itself has work.
    #[inline]
    pub(crate) fn deadline(&self) -> Option<Mono> {
        self.resume_accepting_at
    }

    /// Submits and waits for at most `timeout_ns`. The caller must call [`Self::reap`] next.
    pub(crate) fn wait(&mut self, timeout_ns: Option<u64>) -> io::Result<()> {
        self.buffers.replenish();
        self.ring.enter(timeout_ns)
    }

    /// Handles the events of the last wait. New connections are appended to `connections`.
    pub(crate) fn reap<M>(
        &mut self,
        connections: &mut Vec<Connection>,
        completions: &mut Vec<Completion<M>>,
    ) {
        let received_before = self.counters.recv_bytes.value();
        let mut count = self.handle_reaped(connections, completions);

        // The turn also takes what the kernel has left over, without waiting for anything new. More
        // requests then share each write and each fetch response.
        let mut total = count;
        while count >= DEFERRED_PER_ENTER
            && total < TURN_COMPLETIONS_MAX
            && self.counters.recv_bytes.value() - received_before < TURN_RECEIVED_BYTES_MAX
        {
            self.buffers.refill();
            // The next wait reports an error that lasts.
            let _ = self.ring.enter_kernel(Some(0));
            count = self.handle_reaped(connections, completions);
            total += count;
        }

        self.advance_ready(completions);
    }

    /// Handles the completions that have been read from the ring, and returns their number.
    #[inline]
    fn handle_reaped<M>(
        &mut self,
        connections: &mut Vec<Connection>,
        completions: &mut Vec<Completion<M>>,
    ) -> usize {
        let entries = self.ring.take_reaped();
        let count = entries.len();
        if self.ring.take_wake_failed() {
            // The target of the failed wake-up is unknown, so all shards are woken through their
            // eventfds.
            for waker in self.wakers.iter() {
                self.counters.other_calls.bump();
                sys::signal_event(waker.waker.event.as_fd());
            }
        }

        for entry in &entries {
            self.on_completion(entry, connections, completions);
        }
        self.ring.recycle_reaped(entries);
        count
    }

    /// Dispatches a completion. A multishot operation that the kernel has ended is restarted or
    /// removed.
    fn on_completion<M>(
        &mut self,
        entry: &cqueue::Entry,
        connections: &mut Vec<Connection>,
        completions: &mut Vec<Completion<M>>,
    ) {
        let key = Key::unpack(entry.user_data());
        let Some(launched) = self.ring.flights.get_mut(key) else {
            debug_assert!(false, "a completion arrived after the last one of its operation");
            return;
        };

        let has_more = cqueue::more(entry.flags());
        match &launched.flight {
            Flight::Waker { .. } => {
                if !has_more {
                    self.ring.launch_again(key);
                }
            }
            Flight::Accept { listener, .. } => {
                let listener = *listener;
                self.on_accepted(listener, entry.result(), connections);
                if !has_more {
                    self.on_accept_ended(key, listener, entry.result());
                }
            }
            Flight::ReceiveMany { socket, .. } | Flight::ReceiveOnce { socket, .. } => {
                let socket = *socket;
                if !has_more {
                    self.ring.flights.remove(key);
                }
                self.on_received(socket, entry, has_more);
            }
            Flight::ReceiveInto { .. }
            | Flight::Send { .. }
            | Flight::Writable { .. }
            | Flight::Read(_)
            | Flight::Write(_)
            | Flight::Sync { .. } => {
                let punted = self.ring.was_punted(key);
                let launched = self.ring.flights.remove(key).expect("it was just found");
                self.on_single_shot(launched.flight, entry.result(), punted, completions);
            }
        }
    }

    /// Handles the completion of a single-shot operation. `punted` means that it outlasted the
    /// call that submitted it.
    fn on_single_shot<M>(
        &mut self,
        flight: Flight,
        result: i32,
        punted: bool,
        completions: &mut Vec<Completion<M>>,
    ) {
        let result = usize::try_from(result).map_err(|_| sys::errno(-result));
        match flight {
            Flight::ReceiveInto { socket, target, .. } => self.on_filled(socket, target, result),
            Flight::Send { socket, sending, .. } => {
                self.on_sent(socket, sending, result, completions);
            }
            Flight::Writable { socket, .. } => self.on_writable(socket),
            Flight::Read(reading) => {
                self.counters.punts.add(u64::from(punted));
                self.on_read(reading, result, completions);
            }
            Flight::Write(writing) => {
                self.counters.punts.add(u64::from(punted));
                self.on_wrote(writing, result, completions);
            }
            Flight::Sync { token, file, start } => {
                self.on_synced(token, &file, start, result, completions);
            }
            Flight::Waker { .. }
            | Flight::Accept { .. }
            | Flight::ReceiveMany { .. }
            | Flight::ReceiveOnce { .. } => unreachable!("it has many completions"),
        }
    }

    /// Resumes a send that was waiting for space in the socket's buffer.
    fn on_writable(&mut self, key: Key) {
        let Some(socket) = self.sockets.get_mut(key) else { return };
        socket.flights -= 1;
        self.resume_send(socket_id(key));
    }

    pub(crate) fn resume_send(&mut self, socket: SocketId) {
        let key = key_of(socket);
        let Some(socket) = self.sockets.get_mut(key) else { return };
        if let SendState::Blocked(sending) | SendState::Loading(sending) =
            mem::replace(&mut socket.send, SendState::Idle)
        {
            socket.send = SendState::Direct(sending);
        }
        self.enqueue(key);
    }

    fn on_accepted(&mut self, listener: u16, result: i32, connections: &mut Vec<Connection>) {
        // An error ends the multishot accept, and `on_accept_ended` handles it.
        let Ok(fd) = usize::try_from(result) else { return };
        // SAFETY: each completion of an accept carries a new descriptor, and is handled once.
        let fd = unsafe { sys::owned(fd) };

        self.counters.accepted.bump();
        // These are the two calls that read the connection's addresses.
        self.counters.other_calls.add(2);
        if let Ok(connection) = Connection::new(fd, ListenerId(listener)) {
            connections.push(connection);
        }
    }

    /// Restarts a multishot accept, after a pause if file descriptors are exhausted.
    fn on_accept_ended(&mut self, key: Key, listener: u16, result: i32) {
        if result < 0 && sys::is_exhausted(&sys::errno(-result)) {
            self.ring.flights.remove(key);
            self.paused.push(listener);
            self.counters.accept_pauses.bump();
            self.resume_accepting_at = Some(clock::mono().plus_ms(ACCEPT_PAUSE_MS));
        } else {
            self.ring.launch_again(key);
        }
    }

    #[inline]
    fn maybe_resume_accepting(&mut self) {
        if self.resume_accepting_at.is_some_and(|at| at <= clock::mono()) {
            self.resume_accepting();
        }
    }

    #[cold]
    fn resume_accepting(&mut self) {
        self.resume_accepting_at = None;
        for listener in mem::take(&mut self.paused) {
            let fd = Rc::clone(&self.listeners[usize::from(listener)]);
            self.ring.launch(Flight::Accept { listener, fd });
        }
    }

    /// Handles a receive into provided buffers. Without `has_more`, this is its last completion.
    fn on_received(&mut self, key: Key, entry: &cqueue::Entry, has_more: bool) {
        let result = entry.result();
        // The buffer must be recycled even if the socket has been closed.
        let received = self.buffers.received(entry, &self.counters);
        let Some(socket) = self.sockets.get_mut(key) else { return };
        if !has_more {
            socket.armed = None;
            socket.flights -= 1;
        }

        match (received, result) {
            (Some(data), _) => {
                socket.backlog.push_back(data);
                // A peer that sends faster than the shard reads changes to single-shot receives.
                // Each receive that drains the socket counts towards the return to multishot.
                if socket.backlog.len() > BACKLOG_MAX {
                    socket.single_shots = SINGLE_SHOTS;
                    self.disarm(key);
                } else if !cqueue::sock_nonempty(entry.flags()) {
                    socket.single_shots = socket.single_shots.saturating_sub(1);
                }
            }
            (None, 0) => socket.ended = Some(CloseReason::Eof),
            (None, result) => {
                self.on_receive_error(key, -result);
                return;
            }
        }
        self.enqueue(key);
    }

    fn on_receive_error(&mut self, key: Key, errno: i32) {
        let Some(socket) = self.sockets.get_mut(key) else { return };
        match errno {
            libc::ENOBUFS => {
                self.counters.recv_starved.bump();
                self.buffers.on_starved();
            }
            // The driver cancelled the receive, or the receive must be retried.
            libc::ECANCELED | libc::EAGAIN | libc::EINTR => {}
            errno => {
                let error = sys::io_error(&sys::errno(errno));
                socket.ended = Some(CloseReason::Error(error));
            }
        }
        self.enqueue(key);
    }

    /// Submits a receive for a connection that has none in flight.
    fn arm(&mut self, key: Key, flight: impl FnOnce(Key, Rc<OwnedFd>) -> Flight) {
        let Some(socket) = self.sockets.get_mut(key) else { return };
        debug_assert!(socket.armed.is_none(), "armed twice");
        let flight = flight(key, Rc::clone(&socket.fd));

        // The low-water mark must not exceed the awaited bytes, or the receive may never complete.
        let missing =
            if let Flight::ReceiveInto { target, .. } = &flight { target.missing() } else { 1 };
        socket.low_mark.limit(socket.fd.as_fd(), missing, &self.counters);

        let flight = self.ring.launch(flight);
        socket.armed = Some(Armed { flight, cancelled: false });
        socket.flights += 1;
    }

    /// Handles a receive into a dedicated buffer.
    fn on_filled(&mut self, key: Key, mut target: Target, result: io::Result<usize>) {
        let Some(socket) = self.sockets.get_mut(key) else { return };
        socket.armed = None;
        socket.flights -= 1;

        match result {
            Ok(0) => socket.ended = Some(CloseReason::Eof),
            Ok(count) => {
                self.counters.recv_bytes.add(count as u64);
                // SAFETY: the flight gave the spare capacity to the kernel, which has
                // written `count` bytes to it.
                unsafe { sys::grow(target.buffer.as_mut_vec(), count) };
                socket.low_mark.raise(socket.fd.as_fd(), target.missing(), &self.counters);
            }
            Err(error) => {
                let errno = error.raw_os_error();
                if !matches!(errno, Some(libc::EAGAIN | libc::EINTR | libc::ECANCELED)) {
                    socket.ended = Some(CloseReason::Error(sys::io_error(&error)));
                }
            }
        }

        // `advance_receive` delivers the target if it is filled, and otherwise submits it again.
        socket.receive = ReceiveMode::Into(target);
        self.enqueue(key);
    }

    /// Completes a send through the ring, or submits its remainder.
    fn on_sent<M>(
        &mut self,
        key: Key,
        mut sending: Sending,
        result: io::Result<usize>,
        completions: &mut Vec<Completion<M>>,
    ) {
        let Some(socket) = self.sockets.get_mut(key) else { return };
        socket.flights -= 1;
        socket.send = SendState::Idle;

        match result {
            Ok(count) => {
                self.counters.send_bytes.add(count as u64);
                sending.consume(count);
                let is_complete = sending.only_bytes().is_none();
                if is_complete {
                    completions.push(Completion::Sent { socket: socket_id(key) });
                } else {
                    self.launch_send(key, sending);
                }
            }
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::EINTR | libc::EAGAIN | libc::ECANCELED)
                ) =>
            {
                self.launch_send(key, sending);
            }
            Err(error) => {
                let reason = CloseReason::Error(sys::io_error(&error));
                socket.report_error(socket_id(key), reason, completions);
            }
        }
    }

    /// Advances each queued socket once, and queues it again if it has work left.
    fn advance_ready<M>(&mut self, completions: &mut Vec<Completion<M>>) {
        for _ in 0..self.ready.len() {
            let Some(key) = self.ready.pop_front() else { return };
            let Some(socket) = self.sockets.get_mut(key) else { continue };
            socket.queued = false;

            let has_receive_work = self.advance_receive(key, completions);
            let has_send_work = self.advance_send(key, completions);
            if has_receive_work || has_send_work {
                self.enqueue(key);
            }
        }
    }

    /// Delivers received data, and arms or cancels a receive as the shard requested. Returns
    /// whether work is left for the next turn.
    fn advance_receive<M>(&mut self, key: Key, completions: &mut Vec<Completion<M>>) -> bool {
        let turn = self.turn;
        let Some(socket) = self.sockets.get_mut(key) else { return false };
        if socket.reported_eof || socket.reported_error {
            return false;
        }

        // A socket delivers once per turn, because the shard may respond with another receive mode.
        let may_deliver = socket.delivered_in_turn != turn;
        match &mut socket.receive {
            ReceiveMode::IntoArmed => return false,
            ReceiveMode::Stopped => {
                self.disarm(key);
                return false;
            }
            ReceiveMode::Pooled => {
                if !socket.backlog.is_empty() {
                    if may_deliver && let Some(data) = socket.backlog.pop_front() {
                        socket.delivered_in_turn = turn;
                        completions.push(Completion::Received { socket: socket_id(key), data });
                    }

                    // More data, the end of the stream and a single-shot receive all wait for the
                    // next turn. Otherwise a receive is armed below, unless there already is one.
                    let has_work = !socket.backlog.is_empty()
                        || socket.ended.is_some()
                        || socket.single_shots > 0;
                    if has_work || socket.armed.is_some() {
                        return has_work;
                    }
                }
            }
            ReceiveMode::Into(target) => {
                let copied = copy_backlog(&mut socket.backlog, target);
                self.counters.copied_bytes.add(copied as u64);
                if target.is_filled() {
                    if !may_deliver {
                        return true;
                    }
                    socket.delivered_in_turn = turn;
                    socket.deliver_filled(socket_id(key), completions);
                    self.disarm(key);
                    return false;
                }
            }
        }

        self.arm_next_receive(key, completions)
    }

    /// Reports the end of the stream or arms the next receive, once the backlog is empty. Returns
    /// whether work is left for the next turn.
    fn arm_next_receive<M>(&mut self, key: Key, completions: &mut Vec<Completion<M>>) -> bool {
        let turn = self.turn;
        let Some(socket) = self.sockets.get_mut(key) else { return false };
        if let Some(reason) = socket.ended {
            socket.report_end(socket_id(key), reason, completions);
            return false;
        }

        if socket.armed.is_some() {
            // A bulk receive starts once the receive into provided buffers has ended.
            if matches!(socket.receive, ReceiveMode::Into(_)) {
                self.disarm(key);
            }
            return false;
        }

        let is_single_shot = socket.single_shots > 0 || !self.allows_multishot;
        if is_single_shot && matches!(socket.receive, ReceiveMode::Pooled) {
            // The shard must first see this turn's delivery, and may then request a bulk receive.
            if socket.delivered_in_turn == turn {
                return true;
            }
            self.arm(key, |socket, fd| Flight::ReceiveOnce { socket, fd });
            return false;
        }

        match mem::replace(&mut socket.receive, ReceiveMode::IntoArmed) {
            ReceiveMode::Into(target) => {
                self.arm(key, |socket, fd| Flight::ReceiveInto { socket, fd, target });
            }
            other @ (ReceiveMode::Pooled | ReceiveMode::Stopped | ReceiveMode::IntoArmed) => {
                socket.receive = other;
                self.arm(key, |socket, fd| Flight::ReceiveMany { socket, fd });
            }
        }
        false
    }

    /// Cancels the armed receive, if any. Data that it has already received is still reported.
    fn disarm(&mut self, key: Key) {
        if let Some(socket) = self.sockets.get_mut(key)
            && let Some(armed) = &mut socket.armed
            && !armed.cancelled
        {
            armed.cancelled = true;
            self.ring.cancel(armed.flight);
        }
    }

    /// Starts or continues a send. Returns whether work is left for the next turn.
    fn advance_send<M>(&mut self, key: Key, completions: &mut Vec<Completion<M>>) -> bool {
        let Some(socket) = self.sockets.get_mut(key) else { return false };
        let mut sending = match mem::replace(&mut socket.send, SendState::Idle) {
            SendState::Direct(sending) => sending,
            other @ (SendState::Idle
            | SendState::InFlight
            | SendState::Blocked(_)
            | SendState::Loading(_)) => {
                socket.send = other;
                return false;
            }
        };

        // The ring pays off only for several sends in a turn, and it does not flush a cork.
        if self.sends >= RING_SENDS_MIN
            && socket.cork == Cork::Off
            && sending.only_bytes().is_some()
        {
            self.counters.send_ring.bump();
            self.launch_send(key, sending);
            return false;
        }

        match sending.advance(socket.fd.as_fd(), &mut socket.cork, &mut self.joined, &self.counters)
        {
            SendStep::Done => {
                completions.push(Completion::Sent { socket: socket_id(key) });
                false
            }
            SendStep::Yielded => {
                socket.send = SendState::Direct(sending);
                true
            }
            SendStep::Uncached => {
                sending.load(socket_id(key), &self.inbox, &self.counters);
                socket.send = SendState::Loading(sending);
                false
            }
            SendStep::Blocked => {
                socket.send = SendState::Blocked(sending);
                socket.flights += 1;
                let fd = Rc::clone(&socket.fd);
                self.ring.launch(Flight::Writable { socket: key, fd });
                false
            }
            SendStep::Failed(reason) => {
                socket.report_error(socket_id(key), reason, completions);
                false
            }
        }
    }
}

/// Copies as much of the backlog as fits into a bulk target, and returns the number of bytes.
fn copy_backlog(backlog: &mut VecDeque<Bytes>, target: &mut Target) -> usize {
    let mut copied = 0;
    while target.spare() > 0
        && let Some(data) = backlog.front_mut()
    {
        let part = data.split_to(data.len().min(target.spare()));
        target.buffer.as_mut_vec().extend_from_slice(&part);
        copied += part.len();
        if data.is_empty() {
            backlog.pop_front();
        }
    }
    copied
}

impl Socket {
    /// Asserts that `flights` counts exactly the receive and the send that the kernel has.
    fn check_invariants(&self) {
        let is_sending = matches!(self.send, SendState::InFlight | SendState::Blocked(_));
        debug_assert_eq!(self.flights, u32::from(self.armed.is_some()) + u32::from(is_sending));
        debug_assert!(self.armed.is_some() || !matches!(self.receive, ReceiveMode::IntoArmed));
    }

    fn deliver_filled<M>(&mut self, id: SocketId, completions: &mut Vec<Completion<M>>) {
        match mem::replace(&mut self.receive, ReceiveMode::Stopped) {
            ReceiveMode::Into(target) => {
                completions.push(Completion::Filled { socket: id, buffer: target.buffer });
            }
            ReceiveMode::Stopped | ReceiveMode::Pooled | ReceiveMode::IntoArmed => {
                unreachable!("the caller saw the target")
            }
        }
    }

    fn report_end<M>(
        &mut self,
        id: SocketId,
        reason: CloseReason,
        completions: &mut Vec<Completion<M>>,
    ) {
        self.receive = ReceiveMode::Stopped;
        match reason {
            CloseReason::Eof => {
                self.reported_eof = true;
                completions.push(Completion::Closed { socket: id, reason });
            }
            CloseReason::Error(_) => self.report_error(id, reason, completions),
        }
    }

    fn report_error<M>(
        &mut self,
        id: SocketId,
        reason: CloseReason,
        completions: &mut Vec<Completion<M>>,
    ) {
        self.receive = ReceiveMode::Stopped;
        if !self.reported_error {
            self.reported_error = true;
            completions.push(Completion::Closed { socket: id, reason });
        }
    }
}

impl Drop for Uring {
    fn drop(&mut self) {
        self.inbox.waker.ring_fd.store(-1, Ordering::Release);
        self.ring.shut_down();
    }
}
