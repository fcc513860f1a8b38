//! The driver of one shard. It performs operations, waits once per turn and returns completions.

mod backend;
mod file_io;
mod inline_turn;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use millrace_io::deadlines::earliest;
use millrace_io::{Completion, ListenerId, Mono, Now, Op, ShardId, Token};
use millrace_tcp::SocketBuffers;

use self::backend::ActiveBackend;
use self::file_io::SleepDetector;
use crate::alarm::Alarm;
use crate::background::BackgroundTask;
use crate::config::DriverConfig;
use crate::connect::connect;
use crate::connection::{Connection, NO_LISTENER, Target};
use crate::counters::Counters;
use crate::file_pool::{Job, Task};
use crate::files::{bytes_of, handle};
use crate::handoff::{HandoffSlot, InlineRunner, PendingWork};
use crate::helpers::Helpers;
use crate::mesh::{Envelope, MeshEnd, Senders};
use crate::read_buffers::ReadBuffers;
use crate::store_pool::StorePool;
use crate::waker::{Inbox, SocketEvent};
use crate::{clock, sys};

/// The driver of one shard. [`crate::ShardResources::into_driver`] creates it on the shard's
/// thread, and it stays there.
///
/// A shard's event loop calls `let now = driver.turn(&mut ops, shard.next_deadline(), &mut
/// completions)` and then `shard.step(now, &mut completions, &mut ops)`.
#[derive(Debug)]
pub struct Driver<M> {
    shard: ShardId,
    /// This end of the mesh is moved into the hand-off slot while the shard sleeps.
    mesh: MeshEnd<M>,
    handoffs: Arc<[HandoffSlot<M>]>,
    inline_turn: Option<InlineRunner<M>>,
    /// The shards that were not woken for a light message batch, which costs less than a wake-up.
    light_targets: Vec<ShardId>,
    /// The pending work of the shard that this driver is running inline.
    work: PendingWork<M>,
    /// See [`Self::set_oversubscribed`].
    is_oversubscribed: bool,
    backend: ActiveBackend,
    alarm: Alarm,
    shared: Shared,
    connections: Vec<Connection>,
    socket_events: Vec<SocketEvent>,
    /// See [`Self::take_saturated_disk_rate`].
    saturated_disk_rate: Option<u64>,
    /// The number of consecutive turns that did not poll the kernel because work was pending.
    unpolled: u32,
    polled_at: Mono,
    /// The shard does not yield to its fsync threads before this time.
    yields_from: Mono,
    store: Option<StorePool>,
}

/// The state that both backends use.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: DriverConfig,
    pub(crate) counters: Arc<Counters>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) helpers: Arc<Helpers>,
    pub(crate) pool: ReadBuffers,
    /// The jobs for helper threads that this turn has collected.
    pub(crate) jobs: Vec<Job>,
    sleep_detector: SleepDetector,
}

impl<M: Send> Driver<M> {
    pub(crate) fn new(
        mesh: MeshEnd<M>,
        handoffs: Arc<[HandoffSlot<M>]>,
        config: DriverConfig,
        counters: Arc<Counters>,
        helpers: Arc<Helpers>,
        pool: ReadBuffers,
    ) -> io::Result<Self> {
        let inbox = Arc::clone(&mesh.wakers[usize::from(mesh.shard.0)]);
        let alarm = Alarm::new();
        let backend = ActiveBackend::new(&config, &pool, &inbox, &alarm, &mesh.wakers, &counters)?;

        Ok(Self {
            shard: mesh.shard,
            mesh,
            handoffs,
            inline_turn: None,
            light_targets: Vec::new(),
            work: PendingWork::new(),
            is_oversubscribed: false,
            backend,
            alarm,
            shared: Shared {
                config,
                counters,
                inbox,
                helpers,
                pool,
                jobs: Vec::new(),
                sleep_detector: SleepDetector::default(),
            },
            connections: Vec::new(),
            socket_events: Vec::new(),
            saturated_disk_rate: None,
            unpolled: 0,
            polled_at: Mono(0),
            yields_from: Mono(0),
            store: None,
        })
    }

    /// Returns the ID of this driver's shard.
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    /// Sets the threads that perform [`Op::Store`]. Without them, that operation panics.
    pub fn set_store(&mut self, store: StorePool) {
        self.store = Some(store);
    }

    /// Makes the shard yield the CPU between turns, for as long as more shards than CPUs have work.
    ///
    /// The scheduler lets a thread keep a CPU for milliseconds. A shard would spend that time on ever
    /// smaller turns for its few clients while the other shards wait, or it would sleep and wake for
    /// each response from another shard. A shard that yields after responding handles all the work
    /// that accumulated meanwhile in one turn.
    #[inline]
    pub const fn set_oversubscribed(&mut self, is_oversubscribed: bool) {
        self.is_oversubscribed = is_oversubscribed;
    }

    /// Returns `uring` or `epoll`.
    pub const fn backend_name(&self) -> &'static str {
        match self.backend {
            ActiveBackend::Epoll(_) => "epoll",
            ActiveBackend::Uring(_) => "uring",
        }
    }

    /// Returns this shard's counters. Other threads can read them through a clone of the `Arc`.
    pub const fn counters(&self) -> &Arc<Counters> {
        &self.shared.counters
    }

    /// Returns the number of open connections on this shard.
    pub fn socket_count(&self) -> usize {
        match &self.backend {
            ActiveBackend::Epoll(epoll) => epoll.socket_count(),
            ActiveBackend::Uring(uring) => uring.socket_count(),
        }
    }

    /// Returns whether a message batch is still waiting for ring space or for its target to be
    /// notified. A stopping shard must keep turning until this is false, or the batch is lost.
    pub fn has_unsent_messages(&self) -> bool {
        self.mesh.has_overflow() || !self.light_targets.is_empty()
    }

    /// Listens on `addr` and returns the bound address. Port 0 selects a free port. Connections
    /// arrive on this shard as [`Completion::Accepted`].
    pub fn listen(&mut self, addr: SocketAddr) -> io::Result<(ListenerId, SocketAddr)> {
        let config = &self.shared.config;
        let (fd, local) = sys::listen(
            addr,
            config.backlog,
            config.send_buffer_bytes,
            config.socket_receive_buffer_bytes,
        )?;

        let listener = match &mut self.backend {
            ActiveBackend::Epoll(epoll) => epoll.add_listener(fd)?,
            ActiveBackend::Uring(uring) => uring.add_listener(fd)?,
        };
        Ok((listener, local))
    }

    /// Adopts a connected stream socket, for tools and tests. It arrives in the next turn as
    /// [`Completion::Accepted`] with listener `u16::MAX`.
    pub fn adopt(&mut self, fd: OwnedFd) -> io::Result<()> {
        let socket = socket2::SockRef::from(&fd);
        socket.set_nonblocking(true)?;

        let envelope = Envelope::Connection(Box::new(Connection::new(fd, NO_LISTENER)?));
        self.mesh.send(self.mesh.shard, envelope, &self.shared.counters);
        Ok(())
    }

    /// Performs `ops`, waits for a completion or for `deadline`, and appends the results to
    /// `completions`. It does not wait if a completion is already available, and `None` means no
    /// deadline. The wait may end early. Returns the time, read once after the wait.
    ///
    /// Panics if the wait itself fails, because a shard cannot recover from that.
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
            ActiveBackend::Epoll(epoll) => {
                epoll.maybe_resume_accepting();
                epoll.begin(completions, counters);
            }
            ActiveBackend::Uring(uring) => uring.begin(completions),
        }

        let should_yield = self.is_oversubscribed;
        // With many targets, a shard that is about to yield does this only after the yield.
        if !should_yield || self.light_targets.len() < GATHERING_SHARDS_MIN {
            if !self.light_targets.is_empty() {
                self.handle_light_messages();
            }
            self.collect(completions);
        }

        // While completions are waiting, a few turns skip the system call that polls the kernel.
        if !completions.is_empty() && self.unpolled < UNPOLLED_MAX {
            let now = clock::now();
            if now.mono.since(self.polled_at) < UNPOLLED_NS_MAX {
                self.unpolled += 1;
                return now;
            }
        }

        self.unpolled = 0;
        let deadline =
            if should_yield { self.yield_to_shards(deadline, completions) } else { deadline };
        self.wait(deadline, completions);
        self.collect(completions);

        let now = clock::now();
        self.polled_at = now.mono;
        now
    }

    /// Performs `ops` and publishes the message batches for other shards.
    fn perform_all(&mut self, ops: &mut Vec<Op<M>>, completions: &mut Vec<Completion<M>>) {
        let mut has_queued_sync = false;
        let mut has_started_syncs = false;
        for op in ops.drain(..) {
            // Queued fsyncs start before each send, but before a write at most once per turn.
            let is_first_write = !has_started_syncs && matches!(op, Op::Write { .. });
            if has_queued_sync && (is_first_write || matches!(op, Op::Send { .. })) {
                self.start_syncs();
                has_queued_sync = false;
                has_started_syncs = true;
            }
            has_queued_sync |= matches!(op, Op::Sync { .. });
            self.perform(op, completions);
        }

        self.shared.flush_jobs();
        let backend = &mut self.backend;
        let counters = &self.shared.counters;
        self.mesh.publish(|inbox| backend.wake(inbox, counters));
    }

    /// Starts the requested fsyncs before the sends and writes that follow them. The thread that
    /// performs an fsync needs a little CPU time, and on the shard's CPU it would get none until
    /// the shard sleeps.
    fn start_syncs(&mut self) {
        self.shared.flush_jobs();
        if let ActiveBackend::Uring(uring) = &mut self.backend {
            uring.submit();
        }

        // After a yield that lost a whole time slice, the shard stops yielding for a while.
        let before = clock::mono();
        if before >= self.yields_from {
            self.shared.counters.other_calls.bump();
            std::thread::yield_now();
            let yielded_ns = clock::mono().since(before);
            if yielded_ns > YIELD_NS_MAX {
                self.yields_from =
                    Mono(before.0 + (yielded_ns * YIELD_PAUSE_FACTOR).min(YIELD_PAUSE_NS_MAX));
            }
        }
    }

    /// Submits this shard's responses and yields the CPU to other shards (see
    /// [`Self::set_oversubscribed`]). Returns the deadline of the following wait.
    fn yield_to_shards(
        &mut self,
        deadline: Option<Mono>,
        completions: &mut Vec<Completion<M>>,
    ) -> Option<Mono> {
        if let ActiveBackend::Uring(uring) = &mut self.backend {
            uring.submit();
        }

        self.shared.counters.other_calls.bump();
        // No inline turn may handle messages that are newer than those already collected.
        // An expired deadline prevents inline turns.
        self.release_handoff(if completions.is_empty() { deadline } else { Some(Mono(0)) });
        std::thread::yield_now();
        let deadline = self.reclaim_handoff(completions);

        self.handle_light_messages();
        self.collect(completions);
        deadline
    }

    /// Collects results, messages and connections from other threads.
    #[inline]
    fn collect(&mut self, completions: &mut Vec<Completion<M>>) {
        if self.shared.inbox.has_more() || self.mesh.has_incoming() || !self.connections.is_empty()
        {
            self.collect_pending(completions);
        }
    }

    /// Collects the results of helper threads and the messages of other shards, and registers new
    /// connections with the backend.
    #[inline(never)]
    fn collect_pending(&mut self, completions: &mut Vec<Completion<M>>) {
        self.shared.inbox.drain(completions, &mut self.socket_events);
        while let Some(event) = self.socket_events.pop() {
            match event {
                SocketEvent::Connected(token, connection) => {
                    self.adopt_outgoing(token, connection, completions);
                }
                SocketEvent::Loaded(socket) => self.backend.resume_send(socket),
            }
        }

        self.mesh.drain(Senders::All, completions, &mut self.connections, &self.shared.counters);
        if self.connections.is_empty() {
            return;
        }

        let counters = &self.shared.counters;
        for connection in self.connections.drain(..) {
            match &mut self.backend {
                ActiveBackend::Epoll(epoll) => epoll.adopt(connection, completions, counters),
                ActiveBackend::Uring(uring) => uring.adopt(connection, completions),
            }
        }
    }

    fn adopt_outgoing(
        &mut self,
        token: Token,
        connection: Connection,
        completions: &mut Vec<Completion<M>>,
    ) {
        let before = completions.len();
        match &mut self.backend {
            ActiveBackend::Epoll(epoll) => {
                epoll.adopt(connection, completions, &self.shared.counters);
            }
            ActiveBackend::Uring(uring) => uring.adopt(connection, completions),
        }
        // An outgoing connection is reported as `Connected`, not as `Accepted`.
        let result = match completions.drain(before..).next() {
            Some(Completion::Accepted { socket, .. }) => Ok(socket),
            // The backend reports nothing if it cannot register the socket.
            _ => Err(sys::io_error(&sys::errno(libc::ENOMEM))),
        };
        completions.push(Completion::Connected { token, result });
    }

    /// Polls the kernel and handles its events. The shard sleeps only if it has no work at all.
    fn wait(&mut self, deadline: Option<Mono>, completions: &mut Vec<Completion<M>>) {
        let parking = &self.shared.inbox.waker.parking;
        let mut timeout_ns = Some(0);
        let has_ready = match &self.backend {
            ActiveBackend::Epoll(epoll) => epoll.has_ready(),
            ActiveBackend::Uring(uring) => uring.has_ready(),
        };

        if completions.is_empty() && !has_ready {
            // The queues are checked after the flag is set, so that no wake-up is lost.
            parking.prepare_to_park();
            if !self.mesh.has_more() && !self.shared.inbox.has_more() {
                let backend_deadline = match &self.backend {
                    ActiveBackend::Epoll(epoll) => epoll.deadline(),
                    ActiveBackend::Uring(uring) => uring.deadline(),
                };
                let deadline = earliest([backend_deadline, deadline]);
                timeout_ns = deadline.and_then(|at| {
                    // Without a timeout, the kernel would end each batching wait after its minimum.
                    if self.shared.config.batch_wait_us > 0 {
                        return Some(at.since(clock::mono()));
                    }
                    self.alarm.timeout_ns(at, clock::mono(), &self.shared.counters)
                });
            }
        }

        // While this shard sleeps, other threads may run its turns inline.
        let hands_off = self.inline_turn.is_some() && timeout_ns != Some(0);
        if hands_off {
            self.release_handoff(deadline);
        }

        let waited = match &mut self.backend {
            ActiveBackend::Epoll(epoll) => epoll.wait(timeout_ns, &self.shared.counters),
            ActiveBackend::Uring(uring) => uring.wait(timeout_ns),
        };
        self.shared.inbox.waker.parking.unpark();
        waited.expect("the kernel lets a thread wait on its own descriptors");

        if hands_off {
            self.reclaim_handoff(completions);
        }
        match &mut self.backend {
            ActiveBackend::Epoll(epoll) => {
                epoll.reap(&mut self.connections, completions, &self.shared.counters);
            }
            ActiveBackend::Uring(uring) => uring.reap(&mut self.connections, completions),
        }
    }

    fn perform(&mut self, op: Op<M>, completions: &mut Vec<Completion<M>>) {
        let shared = &mut self.shared;
        let backend = &mut self.backend;
        match op {
            Op::Open { token, path, mode } => shared.queue_job(token, Task::Open(path, mode)),
            Op::Read { token, file, position, length } => {
                self.read(token, file, position, length, completions);
            }
            Op::Write { token, file, position, chunks } => {
                self.write(token, file, position, chunks, completions);
            }
            Op::ReadBackground { token, file, position, length } => {
                shared.in_background(token, BackgroundTask::Read { file, position, length });
            }
            Op::WriteBackground { token, file, position, chunks } => {
                shared.counters.write_bytes.add(bytes_of(&chunks));
                shared.in_background(token, BackgroundTask::Write { file, position, chunks });
            }
            Op::Sync { token, file } => self.sync(token, file),
            Op::Writeback { file, position, length } => {
                if let Some(device) = handle(&file).device() {
                    shared.counters.other_calls.bump();
                    device.request_writeback(file.id(), position + length);
                }
            }
            Op::DropCache { file, position, length } => {
                shared.counters.other_calls.bump();
                shared.helpers.evict(file, position, length);
            }
            Op::Prefetch { token, file, position, length } => {
                self.prefetch(token, file, position, length, completions);
            }
            Op::Allocate { token, file, position, length } => {
                shared.queue_job(token, Task::Allocate { file, position, length });
            }
            Op::Truncate { token, file, length } => {
                shared.queue_job(token, Task::Truncate { file, length });
            }
            Op::ReadWhole { token, path, length_max } => {
                shared.queue_job(token, Task::ReadWhole(path, length_max));
            }
            Op::WriteWhole { token, path, content } => {
                shared.queue_job(token, Task::WriteWhole(path, content));
            }
            Op::Rename { token, from, to } => shared.queue_job(token, Task::Rename { from, to }),
            Op::Remove { token, path } => shared.queue_job(token, Task::Remove(path)),
            Op::Touch { token, path } => shared.queue_job(token, Task::Touch(path)),
            Op::MakeDir { token, path, is_new } => {
                shared.queue_job(token, Task::MakeDir { path, is_new });
            }
            Op::SyncDir { token, path } => shared.queue_job(token, Task::SyncDir(path)),
            Op::List { token, path, details } => shared.queue_job(token, Task::List(path, details)),
            Op::Compute { token, work } => {
                shared.in_background(token, BackgroundTask::Compute(work));
            }
            Op::ComputeOffloaded { token, work } => {
                shared.counters.other_calls.bump();
                shared.helpers.offload(&shared.inbox, token, work);
            }
            Op::Store { .. }
            | Op::ReadBulk { .. }
            | Op::WriteBulk { .. }
            | Op::ComputeBulk { .. } => {
                let store = self.store.as_ref().expect("a store is set before it is used");
                store.submit(&shared.inbox, op);
            }
            Op::Receive { socket } => backend.receive(socket, &shared.counters),
            Op::ReceiveStop { socket } => backend.receive_stop(socket, &shared.counters),
            Op::ReceiveInto { socket, buffer, bytes_min, bytes_max } => {
                let target = Target::new(buffer, bytes_min, bytes_max);
                backend.receive_into(socket, target, &shared.counters);
            }
            Op::Send { socket, chunks } => backend.send(socket, chunks),
            Op::LimitSocket { socket, limit } => backend.limit(socket, limit, &shared.counters),
            Op::Close { socket } => backend.close(socket, &shared.counters),
            Op::HandOver { socket, to } => {
                if let Some(connection) = backend.release(socket, &shared.counters) {
                    let envelope = Envelope::Connection(Box::new(connection));
                    self.mesh.send(to, envelope, &shared.counters);
                }
            }
            Op::Connect { token, host, port } => {
                let buffers = SocketBuffers {
                    send_bytes: shared.config.send_buffer_bytes,
                    receive_bytes: shared.config.socket_receive_buffer_bytes,
                };
                connect(&shared.inbox, token, host, port, buffers);
            }
            Op::MessageBatch { to, message_batch } => self.send(to, message_batch),
        }
    }

    /// Queues a message batch. A light one, which costs less to handle than a wake-up, does not
    /// wake its target and is left to `handle_light_messages`.
    fn send(&mut self, to: ShardId, message_batch: M) {
        if self.inline_turn.as_ref().is_some_and(|runner| (runner.is_light)(&message_batch)) {
            self.light_targets.push(to);
            self.mesh.send_without_wakeup(
                to,
                Envelope::MessageBatch(message_batch),
                &self.shared.counters,
            );
        } else {
            self.mesh.send(to, Envelope::MessageBatch(message_batch), &self.shared.counters);
        }
    }
}

/// The maximum number of consecutive turns that skip polling the kernel because completions are
/// pending.
const UNPOLLED_MAX: u32 = 2;
/// After this time the kernel is polled in any case, so that a request waits for one long turn only.
const UNPOLLED_NS_MAX: u64 = 5_000_000;
/// An oversubscribed shard with light messages for this many shards does not run them inline. Each
/// target then handles the messages of all senders in one turn, with one write per log.
const GATHERING_SHARDS_MIN: usize = 3;
/// A yield for an fsync that lasts longer than this has lost a time slice to another process.
const YIELD_NS_MAX: u64 = 600_000;
/// After losing a time slice, the shard does not yield for this multiple of the lost time.
const YIELD_PAUSE_FACTOR: u64 = 32;
/// The upper limit of that pause. It is needed because the whole machine may have been suspended.
const YIELD_PAUSE_NS_MAX: u64 = 1_000_000_000;

impl Shared {
    pub(crate) fn queue_job(&mut self, token: Token, task: Task) {
        let inbox = Arc::clone(&self.inbox);
        self.jobs.push(Job { inbox, token, task });
    }

    #[inline]
    fn flush_jobs(&mut self) {
        if self.jobs.is_empty() {
            return;
        }

        self.counters.helper_jobs.add(self.jobs.len() as u64);
        // This counts the futex call that wakes a helper.
        self.counters.other_calls.bump();
        self.helpers.submit(&mut self.jobs);
    }

    fn in_background(&self, token: Token, task: BackgroundTask) {
        self.counters.other_calls.bump();
        self.helpers.in_background(&self.inbox, token, task);
    }
}
