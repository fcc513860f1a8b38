//! One shard's driver: ops in, completions out, one wait per turn.

mod inline_turn;
mod sockets;

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::{BufferPool, Completion, FileRef, ListenerId, Mono, Now, Op, ShardId, Token};

use self::sockets::Sockets;
use crate::background::Behind;
use crate::config::{AppendPolicy, DriverConfig};
use crate::connect::{SocketBuffers, connect};
use crate::connection::{Connection, Target, adopted};
use crate::counters::Counters;
use crate::files::{self, Cursor, handle};
use crate::handoff::{HandoffSlot, InlineRunner, Undone};
use crate::helpers::{Chore, HelpersGuard, Job, Task};
use crate::mesh::{Envelope, MeshEnd};
use crate::oversubscription::Oversubscription;
use crate::waker::Inbox;
use crate::{clock, sys};

/// One shard's driver. Made on the shard's own thread by [`crate::Seat::into_driver`] and used there.
///
/// The loop of a shard is
/// `let now = driver.turn(&mut ops, shard.next_deadline(), &mut completions)` and then
/// `shard.step(now, &mut completions, &mut ops)`.
#[derive(Debug)]
pub struct Driver<M> {
    shard: ShardId,
    /// On the shard's desk while it sleeps.
    mesh: MeshEnd<M>,
    handoffs: Arc<[HandoffSlot<M>]>,
    inline_turn: Option<InlineRunner<M>>,
    /// Shards that have light mail, and may sleep without knowing.
    lightly_requested: Vec<ShardId>,
    /// Of the shard that this one stands in for.
    work: Undone<M>,
    /// Where shards outnumber the processors.
    oversubscription: Option<Oversubscription>,
    backend: Sockets,
    shared: Shared,
    connections: Vec<Connection>,
    /// What was connected and is no socket yet.
    connected: Vec<(Token, Connection)>,
    /// Turns in a row that did not look at the kernel because there was work already.
    unpolled: u32,
    /// Before this the shard does not give way to its syncs.
    yields_from: Mono,
}

/// What both backends use.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: DriverConfig,
    pub(crate) counters: Arc<Counters>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) helpers: Arc<HelpersGuard>,
    pub(crate) pool: BufferPool,
    /// This turn's jobs for helper threads.
    pub(crate) jobs: Vec<Job>,
}

impl<M: Send> Driver<M> {
    pub(crate) fn new(
        (mesh, handoffs): (MeshEnd<M>, Arc<[HandoffSlot<M>]>),
        oversubscription: Option<Oversubscription>,
        config: DriverConfig,
        counters: Arc<Counters>,
        helpers: Arc<HelpersGuard>,
        pool: BufferPool,
    ) -> io::Result<Self> {
        let inbox = Arc::clone(&mesh.wakers[usize::from(mesh.shard.0)]);
        let backend = Sockets::new(&config, &pool, &inbox, &mesh.wakers, &counters)?;
        Ok(Self {
            shard: mesh.shard,
            mesh,
            handoffs,
            inline_turn: None,
            lightly_requested: Vec::new(),
            work: Undone::new(),
            oversubscription,
            backend,
            shared: Shared { config, counters, inbox, helpers, pool, jobs: Vec::new() },
            connections: Vec::new(),
            connected: Vec::new(),
            unpolled: 0,
            yields_from: Mono(0),
        })
    }

    /// The shard this is.
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// `uring` or `epoll`.
    pub const fn backend_name(&self) -> &'static str {
        match self.backend {
            Sockets::Epoll(_) => "epoll",
            Sockets::Uring(_) => "uring",
        }
    }

    /// This shard's counters; share the `Arc` to read them elsewhere.
    pub const fn counters(&self) -> &Arc<Counters> {
        &self.shared.counters
    }

    /// Connections open on this shard.
    pub fn socket_count(&self) -> usize {
        match &self.backend {
            Sockets::Epoll(epoll) => epoll.socket_count(),
            Sockets::Uring(uring) => uring.socket_count(),
        }
    }

    /// True if mail waits here because its target's ring is full, or its target has not been told. A shard that
    /// ends goes on turning until this is false, or what it posted is lost.
    pub fn has_unsent_messages(&self) -> bool {
        self.mesh.has_overflow() || !self.lightly_requested.is_empty()
    }

    /// Listens on an address; port 0 takes a free one. Connections come as
    /// [`Completion::Accepted`] on this shard. Returns the address that was bound.
    pub fn listen(&mut self, addr: SocketAddr) -> io::Result<(ListenerId, SocketAddr)> {
        let config = &self.shared.config;
        let (fd, local) = sys::listen(
            addr,
            config.backlog,
            config.send_buffer_bytes,
            config.socket_receive_buffer_bytes,
        )?;
        let listener = match &mut self.backend {
            Sockets::Epoll(epoll) => epoll.add_listener(fd)?,
            Sockets::Uring(uring) => uring.add_listener(fd)?,
        };
        Ok((listener, local))
    }

    /// Takes in a connected stream socket made elsewhere, for tools and tests. It comes as
    /// [`Completion::Accepted`] with listener `u16::MAX` in the next turn.
    pub fn adopt(&mut self, fd: OwnedFd) -> io::Result<()> {
        let socket = socket2::SockRef::from(&fd);
        socket.set_nonblocking(true)?;
        let (peer, local) = sys::addresses(fd.as_fd())?;
        let origin = adopted(peer, local);
        let envelope = Envelope::Connection(Box::new(Connection { fd, origin }));
        self.mesh.post(self.mesh.shard, envelope, &self.shared.counters);
        Ok(())
    }

    /// Does all of `ops`, waits until there is at least one completion or `deadline` has come
    /// (`None`: without end), and appends what happened to `completions`. Does not wait if
    /// something is there already. Returns both clocks, read once, after the wait.
    ///
    /// Panics if the kernel refuses to wait at all: there is nothing a shard could do then.
    pub fn turn(
        &mut self,
        ops: &mut Vec<Op<M>>,
        deadline: Option<Mono>,
        completions: &mut Vec<Completion<M>>,
    ) -> Now {
        self.shared.counters.turns.bump();
        self.perform_all(ops, completions);
        let counters = &self.shared.counters;
        match &mut self.backend {
            Sockets::Epoll(epoll) => {
                epoll.maybe_resume_accepting();
                epoll.begin(completions, counters);
            }
            Sockets::Uring(uring) => uring.begin(completions),
        }
        let goes_round = self.oversubscription.as_mut().is_some_and(|oversubscription| {
            oversubscription.is_busy(clock::mono(), || sys::process_cpu_ns(0).unwrap_or(0))
        });
        if !goes_round || self.lightly_requested.len() < GATHERING_SHARDS_MIN {
            self.handle_light_messages();
            self.collect(completions);
        }
        if !completions.is_empty() && self.unpolled < UNPOLLED_MAX {
            self.unpolled += 1;
            return clock::now();
        }
        self.unpolled = 0;
        let deadline = if goes_round { self.give_way(deadline, completions) } else { deadline };
        self.wait(deadline, completions);
        self.collect(completions);
        clock::now()
    }

    /// Does all of `ops`, and shows other shards their mail.
    fn perform_all(&mut self, ops: &mut Vec<Op<M>>, completions: &mut Vec<Completion<M>>) {
        let (mut has_sync, mut has_started) = (false, false);
        for op in ops.drain(..) {
            let is_first_write = !has_started && matches!(op, Op::Write { .. });
            if has_sync && (is_first_write || matches!(op, Op::Send { .. })) {
                self.start_syncs();
                (has_sync, has_started) = (false, true);
            }
            has_sync |= matches!(op, Op::Sync { .. });
            self.perform(op, completions);
        }
        self.shared.flush_jobs();
        let (backend, counters) = (&mut self.backend, &self.shared.counters);
        self.mesh.publish(|inbox| backend.wake(inbox, counters));
    }

    /// Has the syncs that were asked for begin before the sends and writes behind them are made. The thread that makes a sync
    /// needs a moment on a CPU, and on the shard's it would get none before the shard sleeps.
    fn start_syncs(&mut self) {
        self.shared.flush_jobs();
        if let Sockets::Uring(uring) = &mut self.backend {
            uring.submit();
        }
        let before = clock::mono();
        if before >= self.yields_from {
            self.shared.counters.other_calls.bump();
            std::thread::yield_now();
            let away_ns = clock::mono().since(before);
            if away_ns > YIELD_NS_MAX {
                self.yields_from =
                    Mono(before.0 + (away_ns * YIELD_REST_TIMES).min(YIELD_REST_NS_MAX));
            }
        }
    }

    /// Lets the shards run that share the processor, once this one's replies have left; see `oversubscription.rs`. Returns until
    /// when it may sleep afterwards.
    fn give_way(
        &mut self,
        deadline: Option<Mono>,
        completions: &mut Vec<Completion<M>>,
    ) -> Option<Mono> {
        if let Sockets::Uring(uring) = &mut self.backend {
            uring.submit();
        }
        self.shared.counters.other_calls.bump();
        // No stand-in may take a turn with later mail than what has been collected.
        self.release_handoff(if completions.is_empty() { deadline } else { Some(Mono(0)) });
        std::thread::yield_now();
        let deadline = self.reclaim_handoff(completions);
        self.handle_light_messages();
        self.collect(completions);
        deadline
    }

    /// What came from other threads.
    fn collect(&mut self, completions: &mut Vec<Completion<M>>) {
        self.shared.inbox.drain(completions, &mut self.connected);
        for (token, connection) in self.connected.drain(..) {
            let before = completions.len();
            match &mut self.backend {
                Sockets::Epoll(epoll) => {
                    epoll.adopt(connection, completions, &self.shared.counters);
                }
                Sockets::Uring(uring) => uring.adopt(connection, completions),
            }
            // It is told as what it was asked for, not as one that came.
            let result = match completions.drain(before..).next() {
                Some(Completion::Accepted { socket, .. }) => Ok(socket),
                _ => Err(sys::io_error(&sys::errno(libc::ENOMEM))),
            };
            completions.push(Completion::Connected { token, result });
        }
        self.mesh.drain(completions, &mut self.connections, &self.shared.counters);
        let counters = &self.shared.counters;
        for connection in self.connections.drain(..) {
            match &mut self.backend {
                Sockets::Epoll(epoll) => epoll.adopt(connection, completions, counters),
                Sockets::Uring(uring) => uring.adopt(connection, completions),
            }
        }
    }

    fn wait(&mut self, deadline: Option<Mono>, completions: &mut Vec<Completion<M>>) {
        let parking = &self.shared.inbox.waker.parking;
        let mut timeout_ns = Some(0);
        let ready = match &self.backend {
            Sockets::Epoll(epoll) => epoll.has_ready(),
            Sockets::Uring(uring) => uring.has_ready(),
        };
        if completions.is_empty() && !ready {
            parking.announce();
            if !self.mesh.has_more() && !self.shared.inbox.has_more() {
                let own = match &self.backend {
                    Sockets::Epoll(epoll) => epoll.deadline(),
                    Sockets::Uring(uring) => uring.deadline(),
                };
                let deadline = own.into_iter().chain(deadline).min();
                timeout_ns = deadline.map(|at| at.since(clock::mono()));
            }
        }
        let is_away = self.inline_turn.is_some() && timeout_ns != Some(0);
        if is_away {
            self.release_handoff(deadline);
        }
        let waited = match &mut self.backend {
            Sockets::Epoll(epoll) => epoll.wait(timeout_ns, &self.shared.counters),
            Sockets::Uring(uring) => uring.wait(timeout_ns),
        };
        self.shared.inbox.waker.parking.up();
        waited.expect("the kernel lets a thread wait on its own descriptors");
        if is_away {
            self.reclaim_handoff(completions);
        }
        match &mut self.backend {
            Sockets::Epoll(epoll) => {
                let waker = self.shared.inbox.waker.event.as_fd();
                epoll.reap(waker, &mut self.connections, completions, &self.shared.counters);
            }
            Sockets::Uring(uring) => uring.reap(&mut self.connections, completions),
        }
    }

    fn perform(&mut self, op: Op<M>, completions: &mut Vec<Completion<M>>) {
        let shared = &mut self.shared;
        let sockets = &mut self.backend;
        match op {
            Op::Open { token, path, mode } => shared.job(token, Task::Open(path, mode)),
            Op::Read { token, file, position, length } => {
                self.read(token, file, position, length, completions);
            }
            Op::Write { token, file, position, chunks } => {
                self.write(token, file, position, chunks, completions);
            }
            Op::ReadBehind { token, file, position, length } => {
                shared.behind(token, Behind::Read { file, position, length });
            }
            Op::WriteBehind { token, file, position, chunks } => {
                shared.counters.write_bytes.add(bytes_of(&chunks) as u64);
                shared.behind(token, Behind::Write { file, position, chunks });
            }
            Op::Sync { token, file } => {
                shared.counters.syncs.bump();
                match sockets {
                    Sockets::Epoll(_) => shared.job(token, Task::Sync(file)),
                    Sockets::Uring(uring) => uring.sync(token, file),
                }
            }
            Op::Writeback { file, position, length } => {
                shared.chore(Chore::Writeback { file, position, length });
            }
            Op::DropCache { file, position, length } => {
                shared.counters.other_calls.bump();
                shared.helpers.helpers.forget(file, position, length);
            }
            Op::Prefetch { token, file, position, length } => {
                self.prefetch(token, file, position, length, completions);
            }
            Op::Allocate { token, file, position, length } => {
                shared.job(token, Task::Allocate { file, position, length });
            }
            Op::Truncate { token, file, length } => {
                shared.job(token, Task::Truncate { file, length });
            }
            Op::ReadWhole { token, path, length_max } => {
                shared.job(token, Task::ReadWhole(path, length_max));
            }
            Op::WriteWhole { token, path, content } => {
                shared.job(token, Task::WriteWhole(path, content));
            }
            Op::Rename { token, from, to } => shared.job(token, Task::Rename { from, to }),
            Op::Remove { token, path } => shared.job(token, Task::Remove(path)),
            Op::Touch { token, path } => shared.job(token, Task::Touch(path)),
            Op::MakeDir { token, path, is_new } => {
                shared.job(token, Task::MakeDir { path, is_new });
            }
            Op::SyncDir { token, path } => shared.job(token, Task::SyncDir(path)),
            Op::List { token, path, details } => shared.job(token, Task::List(path, details)),
            Op::Compute { token, work } => shared.behind(token, Behind::Compute(work)),
            Op::ComputeAside { token, work } => {
                shared.counters.other_calls.bump();
                shared.helpers.helpers.aside(&shared.inbox, token, work);
            }
            Op::Receive { socket } => sockets.receive(socket, &shared.counters),
            Op::ReceiveStop { socket } => sockets.receive_stop(socket, &shared.counters),
            Op::ReceiveInto { socket, buffer, bytes_min, bytes_max } => {
                let target = Target::new(buffer, bytes_min, bytes_max);
                sockets.receive_into(socket, target, &shared.counters);
            }
            Op::Send { socket, chunks } => sockets.send(socket, chunks),
            Op::Close { socket } => sockets.close(socket, &shared.counters),
            Op::HandOver { socket, to } => {
                if let Some(connection) = sockets.release(socket, &shared.counters) {
                    let envelope = Envelope::Connection(Box::new(connection));
                    self.mesh.post(to, envelope, &shared.counters);
                }
            }
            Op::Connect { token, host, port } => {
                let buffers = SocketBuffers {
                    send_bytes: shared.config.send_buffer_bytes,
                    receive_bytes: shared.config.socket_receive_buffer_bytes,
                };
                connect(&shared.inbox, token, (host, port), buffers);
            }
            Op::MessageBatch { to, message_batch } => self.post(to, message_batch),
        }
    }

    fn post(&mut self, to: ShardId, message_batch: M) {
        if self.inline_turn.as_ref().is_some_and(|it| (it.is_light)(&message_batch)) {
            self.lightly_requested.push(to);
            self.mesh.post_silently(
                to,
                Envelope::MessageBatch(message_batch),
                &self.shared.counters,
            );
        } else {
            self.mesh.post(to, Envelope::MessageBatch(message_batch), &self.shared.counters);
        }
    }

    /// What is cached is read at once; what is not is read where waiting hurts nobody.
    fn read(
        &mut self,
        token: Token,
        file: FileRef,
        position: u64,
        length: u32,
        completions: &mut Vec<Completion<M>>,
    ) {
        let shared = &mut self.shared;
        if let Some(data) = shared.read_cached(&file, position, length) {
            completions.push(Completion::Read { token, result: Ok(data) });
            return;
        }
        match &mut self.backend {
            Sockets::Epoll(_) => shared.job(token, Task::Read { file, position, length }),
            Sockets::Uring(uring) => uring.read(token, file, position, length),
        }
    }

    fn write(
        &mut self,
        token: Token,
        file: FileRef,
        position: u64,
        chunks: Vec<Bytes>,
        completions: &mut Vec<Completion<M>>,
    ) {
        let shared = &mut self.shared;
        if let Some(result) = shared.try_write_inline(&self.backend, &file, position, &chunks) {
            completions.push(Completion::Wrote { token, chunks, result });
            return;
        }
        shared.counters.write_bytes.add(bytes_of(&chunks) as u64);
        match &mut self.backend {
            Sockets::Epoll(_) => {
                shared.counters.write_helper.bump();
                shared.job(token, Task::Write { file, position, chunks });
            }
            Sockets::Uring(uring) => uring.write(token, file, position, chunks),
        }
    }

    fn prefetch(
        &mut self,
        token: Token,
        file: FileRef,
        position: u64,
        length: u64,
        completions: &mut Vec<Completion<M>>,
    ) {
        if self.shared.is_cached(&file, position, length) {
            completions.push(Completion::Done { token, result: Ok(()) });
            return;
        }
        let task = Task::Prefetch { file, position, length };
        self.shared.job(token, task);
    }
}

/// With completions in hand, at most so many turns go by without asking the kernel for more.
const UNPOLLED_MAX: u32 = 2;
/// A shard that goes round and has light mail for so many others leaves it to them: each takes what all have for it in
/// one turn, with one write a log.
const GATHERING_SHARDS_MIN: usize = 3;
/// A shard that gives way to its syncs and is back only after more than this has lost a time slice to another program, ns.
const YIELD_NS_MAX: u64 = 600_000;
/// It then gives none for so many times as long.
const YIELD_REST_TIMES: u64 = 32;
/// But for no longer than this, ns: the whole machine may have stood still.
const YIELD_REST_NS_MAX: u64 = 1_000_000_000;

impl Shared {
    pub(crate) fn job(&mut self, token: Token, task: Task) {
        let inbox = Arc::clone(&self.inbox);
        self.jobs.push(Job { inbox, token, task });
    }

    fn flush_jobs(&mut self) {
        if self.jobs.is_empty() {
            return;
        }
        self.counters.helper_jobs.add(self.jobs.len() as u64);
        // The futex call that wakes a helper.
        self.counters.other_calls.bump();
        self.helpers.helpers.submit(&mut self.jobs);
    }

    fn behind(&self, token: Token, task: Behind) {
        self.counters.other_calls.bump();
        self.helpers.helpers.behind(&self.inbox, token, task);
    }

    fn chore(&self, chore: Chore) {
        self.counters.other_calls.bump();
        self.helpers.helpers.chore(chore);
    }

    /// All of a range, if it is in the page cache.
    pub(crate) fn read_cached(&self, file: &FileRef, position: u64, length: u32) -> Option<Bytes> {
        let length = length as usize;
        let handle = handle(file);
        let mut buffer = self.pool.take(length);
        while buffer.len() < length {
            self.counters.read_calls.bump();
            let rest = length - buffer.len();
            let at = position + buffer.len() as u64;
            let vec = buffer.as_mut_vec();
            let read = match sys::read_append_cached(handle.as_fd(), vec, rest, at) {
                // tmpfs cannot tell, and has no disk to wait for.
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
                    sys::read_append(handle.as_fd(), vec, rest, at)
                }
                other => other,
            };
            match read {
                Ok(0) => break,
                Ok(_) => {}
                // Not cached, or an error that the slow path will meet again and report.
                Err(_) => return None,
            }
        }
        self.counters.read_bytes.add(buffer.len() as u64);
        Some(buffer.freeze())
    }

    /// Returns whether the whole range is in the page cache.
    fn is_cached(&self, file: &FileRef, position: u64, length: u64) -> bool {
        self.counters.other_calls.bump();
        files::is_cached(handle(file), position, length)
    }

    /// Writes with a direct system call if the append policy allows it. Returns `None` if it does not.
    fn try_write_inline(
        &self,
        backend: &Sockets,
        file: &FileRef,
        position: u64,
        chunks: &[Bytes],
    ) -> Option<Result<(), millrace_io::IoError>> {
        let (bytes, start) = (bytes_of(chunks), clock::mono());
        let is_inline = match self.config.append_policy {
            AppendPolicy::Auto => backend.prefers_inline(file, bytes, &self.config, start),
            AppendPolicy::Inline => true,
            AppendPolicy::Ring => false,
        };
        if !is_inline {
            return None;
        }
        let handle = handle(file);
        let (calls, result) = files::write_all(handle.as_fd(), chunks, Cursor::default(), position);
        self.counters.write_calls.add(calls);
        self.counters.write_bytes.add(bytes as u64);
        if handle.note_write(start, clock::mono()) {
            self.counters.write_slow.bump();
        }
        Some(result.map_err(|error| sys::io_error(&error)))
    }
}

fn bytes_of(chunks: &[Bytes]) -> usize {
    chunks.iter().map(Bytes::len).sum()
}
