//! The epoll backend, which uses edge-triggered readiness and direct system calls.
//!
//! Every socket is registered once for both directions and records its own readiness, so starting
//! or stopping a receive costs no system call.
//!
//! An event or an operation puts a socket in the ready queue. Each turn receives once from every
//! queued socket and sends a bounded amount. A socket with work left is queued for the next turn,
//! which then does not wait.

use std::collections::VecDeque;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::{io, mem};

use millrace_io::slab::Slab;
use millrace_io::{Chunk, CloseReason, Completion, ListenerId, Mono, SocketId, SocketLimit};
use rustix::event::epoll::EventFlags;

use crate::alarm::Alarm;
use crate::config::DriverConfig;
use crate::connection::{ACCEPT_PAUSE_MS, Connection, Key, Origin, Target, key_of, socket_id};
use crate::counters::Counters;
use crate::low_mark::LowMark;
use crate::receive_buffers::ReceiveBuffers;
use crate::send::{Cork, SendStep, Sending};
use crate::sys::Events;
use crate::waker::Inbox;
use crate::{clock, sys};

#[derive(Debug)]
pub(crate) struct Epoll {
    instance: OwnedFd,
    inbox: Arc<Inbox>,
    events: Events,
    sockets: Slab<Socket, u32>,
    listeners: Vec<Listener>,
    /// The sockets that have work to do. A key may be stale.
    ready: VecDeque<Key>,
    buffers: ReceiveBuffers,
    /// See [`DriverConfig::receive_memory_bytes`].
    receive_memory_bytes: usize,
    /// The buffer in which a send joins its small file ranges.
    joined: Vec<u8>,
    /// The initial low-water mark of each socket.
    low_mark: LowMark,
    turn: u64,
    /// When listeners that ran out of file descriptors resume accepting.
    resume_accepting_at: Option<Mono>,
}

#[derive(Debug)]
struct Listener {
    fd: OwnedFd,
    paused: bool,
}

#[derive(Debug)]
struct Socket {
    fd: OwnedFd,
    origin: Origin,
    readable: bool,
    writable: bool,
    /// The peer has closed or reset the connection. No further event will arrive, so the socket
    /// must be read to its end.
    is_hung_up: bool,
    /// Whether the socket is in the ready queue.
    queued: bool,
    receive: Receive,
    low_mark: LowMark,
    /// The last turn that delivered data. The shard may respond with `ReceiveInto`, so there is at
    /// most one delivery per turn.
    delivered_in_turn: u64,
    sending: Option<Sending>,
    /// Whether the send waits for a helper thread to load a file range.
    is_loading: bool,
    cork: Cork,
    reported_eof: bool,
    reported_error: bool,
}

/// The receive mode that the shard has requested.
#[derive(Debug)]
pub(crate) enum Receive {
    Stopped,
    Pooled,
    Into(Target),
}

impl Epoll {
    pub(crate) fn new(config: &DriverConfig, inbox: Arc<Inbox>, alarm: &Alarm) -> io::Result<Self> {
        let instance = sys::epoll_create()?;
        for waker in alarm.fd().into_iter().chain([inbox.waker.event.as_fd()]) {
            sys::epoll_add(instance.as_fd(), waker, EventFlags::IN | EventFlags::ET, WAKER)?;
        }

        Ok(Self {
            instance,
            inbox,
            events: Events(Vec::with_capacity(EVENTS_MAX)),
            sockets: Slab::new(u32::MAX),
            listeners: Vec::new(),
            ready: VecDeque::new(),
            joined: Vec::new(),
            buffers: ReceiveBuffers::new(
                config.receive_buffer_count,
                config.receive_buffer_bytes as usize,
            ),
            receive_memory_bytes: config.receive_memory_bytes,
            low_mark: LowMark::new(config),
            turn: 0,
            resume_accepting_at: None,
        })
    }

    pub(crate) fn add_listener(&mut self, fd: OwnedFd) -> io::Result<ListenerId> {
        let index = u16::try_from(self.listeners.len()).map_err(|_| sys::errno(libc::EMFILE))?;
        watch_listener(self.instance.as_fd(), fd.as_fd(), index)?;
        self.listeners.push(Listener { fd, paused: false });
        Ok(ListenerId(index))
    }

    /// Registers a connection with this shard.
    pub(crate) fn adopt<M>(
        &mut self,
        connection: Connection,
        completions: &mut Vec<Completion<M>>,
        counters: &Counters,
    ) {
        let Connection { fd, origin } = connection;
        let key = self.sockets.insert(Socket {
            fd,
            origin,
            readable: false,
            writable: true,
            is_hung_up: false,
            queued: false,
            receive: Receive::Stopped,
            low_mark: self.low_mark,
            delivered_in_turn: 0,
            sending: None,
            is_loading: false,
            cork: Cork::default(),
            reported_eof: false,
            reported_error: false,
        });
        self.resize_buffers();

        let socket = self.sockets.get_mut(key).expect("just inserted");
        let mask = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        counters.other_calls.bump();
        if sys::epoll_add(self.instance.as_fd(), socket.fd.as_fd(), mask, key.pack()).is_err() {
            // The kernel is out of memory. The client sees a closed connection and reconnects.
            self.sockets.remove(key);
            return;
        }

        completions.push(origin.accepted(socket_id(key)));
    }

    /// Removes a connection so that another shard can adopt it. Returns `None` if it is closed.
    pub(crate) fn release(&mut self, socket: SocketId, counters: &Counters) -> Option<Connection> {
        let Socket { fd, origin, .. } = self.sockets.remove(key_of(socket))?;
        counters.other_calls.bump();
        // The descriptor stays open, so epoll would otherwise keep reporting it.
        sys::epoll_remove(self.instance.as_fd(), fd.as_fd()).ok()?;
        Some(Connection { fd, origin })
    }

    pub(crate) fn receive(&mut self, socket: SocketId, counters: &Counters) {
        self.set_receive(socket, Receive::Pooled, counters);
    }

    pub(crate) fn receive_stop(&mut self, socket: SocketId, counters: &Counters) {
        self.set_receive(socket, Receive::Stopped, counters);
    }

    pub(crate) fn receive_into(&mut self, socket: SocketId, target: Target, counters: &Counters) {
        self.set_receive(socket, Receive::Into(target), counters);
    }

    fn set_receive(&mut self, socket: SocketId, receive: Receive, counters: &Counters) {
        let key = key_of(socket);
        if let Some(socket) = self.sockets.get_mut(key) {
            if matches!(socket.receive, Receive::Into(_)) {
                // A bulk receive ends only when its buffer is filled or the connection closes.
                return;
            }

            // The low-water mark must not exceed the awaited bytes, or the socket may never be
            // ready.
            let missing = if let Receive::Into(target) = &receive { target.missing() } else { 1 };
            socket.low_mark.limit(socket.fd.as_fd(), missing, counters);
            socket.receive = receive;
            self.enqueue(key);
        }
    }

    pub(crate) fn send(&mut self, socket: SocketId, chunks: Vec<Chunk>) {
        let key = key_of(socket);
        if let Some(socket) = self.sockets.get_mut(key) {
            assert!(socket.sending.is_none(), "one send per socket at a time");
            socket.sending = Some(Sending::new(chunks));
            self.enqueue(key);
        }
    }

    pub(crate) fn resume_send(&mut self, socket: SocketId) {
        let key = key_of(socket);
        if let Some(socket) = self.sockets.get_mut(key) {
            socket.is_loading = false;
            self.enqueue(key);
        }
    }

    pub(crate) fn close(&mut self, socket: SocketId, counters: &Counters) {
        if self.sockets.remove(key_of(socket)).is_some() {
            counters.closed.bump();
            counters.other_calls.bump();
            // A descriptor has become free, so paused listeners resume at once.
            if self.resume_accepting_at.is_some() {
                self.resume_accepting_at = Some(Mono(0));
            }
            self.resize_buffers();
        }
    }

    /// Sizes new receive buffers for one connection's share of the receive memory.
    fn resize_buffers(&mut self) {
        self.buffers.fit(self.receive_memory_bytes / self.sockets.len().max(1));
    }

    pub(crate) fn limit(&mut self, socket: SocketId, limit: SocketLimit) {
        if let Some(socket) = self.sockets.get_mut(key_of(socket)) {
            socket.low_mark.limit_socket(socket.fd.as_fd(), limit);
        }
    }

    pub(crate) fn socket_count(&self) -> usize {
        self.sockets.len()
    }

    #[inline]
    fn enqueue(&mut self, key: Key) {
        if let Some(socket) = self.sockets.get_mut(key)
            && !socket.queued
            && socket.has_work()
        {
            socket.queued = true;
            self.ready.push_back(key);
        }
    }

    /// Starts a turn and advances the sockets that operations or the previous turn have queued.
    #[inline]
    pub(crate) fn begin<M>(&mut self, completions: &mut Vec<Completion<M>>, counters: &Counters) {
        self.turn += 1;
        if self.has_ready() {
            self.advance_ready(completions, counters);
        }
    }

    /// Returns whether the next turn already has work.
    #[inline]
    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the next time at which the backend itself has work.
    pub(crate) const fn deadline(&self) -> Option<Mono> {
        self.resume_accepting_at
    }

    /// Waits for at most `timeout_ns`. The caller must call [`Self::reap`] next.
    pub(crate) fn wait(&mut self, timeout_ns: Option<u64>, counters: &Counters) -> io::Result<()> {
        self.buffers.reclaim();
        counters.epoll_waits.bump();
        sys::epoll_wait(self.instance.as_fd(), &mut self.events, timeout_ns)
    }

    /// Handles the events of the last wait. New connections are appended to `connections`.
    pub(crate) fn reap<M>(
        &mut self,
        connections: &mut Vec<Connection>,
        completions: &mut Vec<Completion<M>>,
        counters: &Counters,
    ) {
        let events = mem::take(&mut self.events);
        for event in &events.0 {
            let data = event.data.u64();
            if data == WAKER {
                // Each signal is a new edge, so the descriptor need not be read.
            } else if data & LISTENER == LISTENER {
                self.accept(ListenerId((data & 0xffff) as u16), connections, counters);
            } else {
                self.on_edge(Key::unpack(data), event.flags);
            }
        }
        self.events = events;

        self.advance_ready(completions, counters);
    }

    /// Records the readiness of a socket, unless it has been closed since the event.
    #[inline]
    fn on_edge(&mut self, key: Key, mask: EventFlags) {
        let Some(socket) = self.sockets.get_mut(key) else {
            return;
        };

        let failure = EventFlags::HUP | EventFlags::ERR;
        let input = EventFlags::IN | EventFlags::RDHUP | failure;
        let output = EventFlags::OUT | failure;
        socket.is_hung_up |= mask.intersects(failure | EventFlags::RDHUP);
        socket.readable |= mask.intersects(input);
        socket.writable |= mask.intersects(output);
        self.enqueue(key);
    }

    /// Advances each queued socket once, and queues it again if it has work left.
    fn advance_ready<M>(&mut self, completions: &mut Vec<Completion<M>>, counters: &Counters) {
        for _ in 0..self.ready.len() {
            let Some(key) = self.ready.pop_front() else {
                return;
            };
            // The socket may have been closed since it was queued.
            let Some(socket) = self.sockets.get_mut(key) else {
                continue;
            };
            socket.queued = false;

            // A socket delivers once per turn, because the shard may then change the receive mode.
            if socket.delivered_in_turn != self.turn {
                let has_delivered = socket.advance_receive(
                    socket_id(key),
                    &mut self.buffers,
                    completions,
                    counters,
                );
                if has_delivered {
                    socket.delivered_in_turn = self.turn;
                }
            }

            socket.advance_send(
                socket_id(key),
                &mut self.joined,
                &self.inbox,
                completions,
                counters,
            );
            self.enqueue(key);
        }
    }

    fn accept(
        &mut self,
        listener: ListenerId,
        connections: &mut Vec<Connection>,
        counters: &Counters,
    ) {
        let index = usize::from(listener.0);
        for _ in 0..ACCEPTS_PER_TURN {
            counters.other_calls.bump();
            let accepted = sys::accept(self.listeners[index].fd.as_fd());
            match accepted {
                Ok(fd) => {
                    counters.accepted.bump();
                    // These are the two calls that read the connection's addresses.
                    counters.other_calls.add(2);
                    if let Ok(connection) = Connection::new(fd, listener) {
                        connections.push(connection);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) if sys::is_exhausted(&error) => {
                    counters.accept_pauses.bump();
                    self.pause_accepting(index);
                    return;
                }
                // The connection failed before it was accepted.
                Err(_) => {}
            }
        }
    }

    /// Unregisters a listener while file descriptors are exhausted, because a level-triggered
    /// listener would spin.
    fn pause_accepting(&mut self, index: usize) {
        let listener = &mut self.listeners[index];
        if !listener.paused && sys::epoll_remove(self.instance.as_fd(), listener.fd.as_fd()).is_ok()
        {
            listener.paused = true;
            self.resume_accepting_at = Some(clock::mono().plus_ms(ACCEPT_PAUSE_MS));
        }
    }

    /// Registers paused listeners again once the pause is over.
    #[inline]
    pub(crate) fn maybe_resume_accepting(&mut self) {
        if self.resume_accepting_at.is_some_and(|at| at <= clock::mono()) {
            self.resume_accepting();
        }
    }

    #[cold]
    fn resume_accepting(&mut self) {
        self.resume_accepting_at = None;
        for (listener, index) in self.listeners.iter_mut().zip(0..=u16::MAX) {
            if !listener.paused {
                continue;
            }
            match watch_listener(self.instance.as_fd(), listener.fd.as_fd(), index) {
                Ok(()) => listener.paused = false,
                Err(_) => self.resume_accepting_at = Some(clock::mono().plus_ms(ACCEPT_PAUSE_MS)),
            }
        }
    }
}

/// Registers a listener as level-triggered, so that connections left by one turn are reported in
/// the next.
fn watch_listener(epoll: BorrowedFd<'_>, listener: BorrowedFd<'_>, index: u16) -> io::Result<()> {
    sys::epoll_add(epoll, listener, EventFlags::IN, LISTENER | u64::from(index))
}

impl Socket {
    #[inline]
    fn has_work(&self) -> bool {
        let receives = !matches!(self.receive, Receive::Stopped) && !self.reported_eof;
        (receives && self.readable && !self.reported_error)
            || (self.sending.is_some() && self.writable && !self.is_loading)
    }

    /// Receives once. Returns whether a completion was delivered.
    fn advance_receive<M>(
        &mut self,
        id: SocketId,
        buffers: &mut ReceiveBuffers,
        completions: &mut Vec<Completion<M>>,
        counters: &Counters,
    ) -> bool {
        if !self.readable || self.reported_eof || self.reported_error {
            return false;
        }

        let result = match &mut self.receive {
            Receive::Stopped => return false,
            Receive::Pooled => {
                let mut buffer = buffers.take();
                counters.recv_calls.bump();
                let result = sys::receive_fill(self.fd.as_fd(), &mut buffer);
                let is_full = buffer.len() == buffer.capacity();
                if let Some(data) = buffers.deliver(buffer, counters) {
                    // A short read has drained the socket, and new data causes a new event.
                    self.readable = is_full || self.is_hung_up;
                    completions.push(Completion::Received { socket: id, data });
                    return true;
                }
                result
            }
            Receive::Into(target) => {
                let spare = target.spare();
                counters.recv_calls.bump();
                let result =
                    sys::receive_append(self.fd.as_fd(), target.buffer.as_mut_vec(), spare);
                if let Ok(count @ 1..) = result {
                    counters.recv_bytes.add(count as u64);
                    self.readable = count == spare || self.is_hung_up;
                    if !target.is_filled() {
                        // The low-water mark moves up or down to the number of missing bytes.
                        self.low_mark.raise(self.fd.as_fd(), target.missing(), counters);
                        self.low_mark.limit(self.fd.as_fd(), target.missing(), counters);
                    }
                    return self.deliver_if_filled(id, completions);
                }
                result
            }
        };

        match result {
            // A receive with data has returned above, so this one had zero bytes.
            Ok(_) => self.report_eof(id, completions),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.readable = false;
                false
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => false,
            Err(error) => {
                self.report_error(id, CloseReason::Error(sys::io_error(&error)), completions);
                true
            }
        }
    }

    /// Delivers the target of a bulk receive if it is filled. Returns whether it did.
    fn deliver_if_filled<M>(&mut self, id: SocketId, completions: &mut Vec<Completion<M>>) -> bool {
        match mem::replace(&mut self.receive, Receive::Stopped) {
            Receive::Into(target) if target.is_filled() => {
                completions.push(Completion::Filled { socket: id, buffer: target.buffer });
                true
            }
            other @ (Receive::Into(_) | Receive::Pooled | Receive::Stopped) => {
                self.receive = other;
                false
            }
        }
    }

    /// Reports the end of the stream. Returns true, because that delivers a completion.
    fn report_eof<M>(&mut self, id: SocketId, completions: &mut Vec<Completion<M>>) -> bool {
        self.reported_eof = true;
        self.receive = Receive::Stopped;
        completions.push(Completion::Closed { socket: id, reason: CloseReason::Eof });
        true
    }

    fn report_error<M>(
        &mut self,
        id: SocketId,
        reason: CloseReason,
        completions: &mut Vec<Completion<M>>,
    ) {
        self.receive = Receive::Stopped;
        self.sending = None;
        if !self.reported_error {
            self.reported_error = true;
            completions.push(Completion::Closed { socket: id, reason });
        }
    }

    fn advance_send<M>(
        &mut self,
        id: SocketId,
        joined: &mut Vec<u8>,
        inbox: &Arc<Inbox>,
        completions: &mut Vec<Completion<M>>,
        counters: &Counters,
    ) {
        if !self.writable || self.is_loading {
            return;
        }
        let Some(sending) = &mut self.sending else {
            return;
        };

        match sending.advance(self.fd.as_fd(), &mut self.cork, joined, counters) {
            SendStep::Done => {
                self.sending = None;
                completions.push(Completion::Sent { socket: id });
            }
            SendStep::Blocked => self.writable = false,
            SendStep::Yielded => {}
            SendStep::Uncached => {
                sending.load(id, inbox, counters);
                self.is_loading = true;
            }
            SendStep::Failed(reason) => self.report_error(id, reason, completions),
        }
    }
}

/// The maximum number of events per wait.
const EVENTS_MAX: usize = 1024;
/// The maximum number of accepts per listener and turn, so that a connection storm cannot starve
/// existing connections.
const ACCEPTS_PER_TURN: usize = 64;
/// The event data of the waker's eventfd and of the alarm. Socket slots are far smaller.
const WAKER: u64 = u64::MAX;
/// The event data of a listener, combined with its index. It is larger than any socket slot.
const LISTENER: u64 = 0xffff_0000;
