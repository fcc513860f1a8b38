//! The simulated world: virtual time, the event queue and the driver's turn.

mod clients;
mod file_ops;
mod lookups;
mod recording;
mod sockets;
mod stalls;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use millrace_io::{BufferPool, Completion, Mono, Now, Op, ShardId, Token, WallMs};

use crate::net::Net;
use crate::{ClientId, Disk, FailingOp, Faults, Rng, Store, Trace};
use file_ops::handle;
pub use lookups::SlowLookups;
use sockets::NetEvent;
pub use stalls::DiskStall;

/// The initial configuration of a world.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// The seed of all random decisions.
    pub seed: u64,
    /// The number of shards in the process.
    pub shards: u16,
    /// The number of shards that listen, counting from shard 0. The seed picks one per connection.
    pub listening: u16,
    /// The faults to inject.
    pub faults: Faults,
    /// The wall clock at the start.
    pub wall: WallMs,
    /// Whether socket data is encrypted. The keys do not depend on the seed, so the trace records
    /// only lengths.
    pub is_encrypted: bool,
}

impl WorldConfig {
    /// One shard on a healthy machine, in the year 2026.
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            shards: 1,
            listening: 1,
            faults: Faults::none(),
            wall: WallMs(1_767_225_600_000),
            is_encrypted: false,
        }
    }
}

/// One machine with a disk, clocks, and a process of one or more shards. `M` is the type of
/// inter-shard messages.
///
/// [`World::kill`] and [`World::lose_power`] end the process. Later operations belong to the next
/// process, which finds the disk as the previous one left it.
#[derive(Debug)]
pub struct World<M> {
    pub(crate) rng: Rng,
    pub(crate) faults: Faults,
    pub(crate) trace: Trace,
    pub(crate) disk: Disk,
    pub(crate) net: Net,
    store: Store,
    pub(crate) pool: BufferPool,
    /// Nanoseconds since the world began.
    pub(crate) time: u64,
    /// The offset of the wall clock from `time`, in milliseconds.
    wall_offset_ms: i64,
    /// The value of the process's monotonic clock at time zero, in nanoseconds.
    mono_offset: u64,
    /// A counter of the processes that have run.
    pub(crate) incarnation: u64,
    listening: u16,
    pub(crate) is_encrypted: bool,
    /// The probability that the available bytes of a stream travel in one piece, per mille.
    pub(crate) unsplit: u32,
    /// The probability that a foreground read ends early, per mille.
    short_reads: u32,
    /// The longest duration of a turn without a stall.
    turn_ns_max: u64,
    /// The number of failed syncs, whether or not their completions were delivered.
    pub(crate) sync_failures: u64,
    /// The pending one-time failures and their directories.
    pub(crate) breaks: Vec<(FailingOp, PathBuf)>,
    /// The one-time failures that have occurred.
    pub(crate) broken: Vec<(FailingOp, PathBuf)>,
    /// The syncs whose completions have not been delivered.
    syncs: Vec<PendingSync>,
    disk_stall: Option<DiskStall>,
    /// No fsync of a file begins before this time.
    syncs_stalled_until: u64,
    lookups: SlowLookups,
    /// When this process first had an address for each host name.
    resolved_at: BTreeMap<String, u64>,
    /// The size of the disk, which no fault plan can exceed.
    disk_bytes: u64,
    /// The scheduled events, by their time and a sequence number that breaks ties.
    events: BTreeMap<(u64, u64), Event<M>>,
    next_event: u64,
    shards: Vec<Shard<M>>,
}

#[derive(Debug)]
struct PendingSync {
    shard: ShardId,
    token: Token,
    ino: u64,
}

/// A shard as the world sees it.
#[derive(Debug)]
struct Shard<M> {
    ready: VecDeque<Completion<M>>,
    /// The time before which the shard is not scheduled.
    busy_until: u64,
    /// The arrival time of the last message to this shard, by sender.
    messages_until: Vec<u64>,
}

/// A scheduled event.
#[derive(Debug)]
enum Event<M> {
    /// The operation takes effect. For a write, the number is the count of bytes already written.
    Apply(ShardId, Op<M>, usize),
    /// A write takes effect long after it was reported complete.
    ApplyLate(Op<M>),
    /// The shard may see the completion.
    Deliver(ShardId, Completion<M>),
    /// A network event occurs.
    Net(NetEvent),
}

/// The actor that runs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The caller must deliver completions to this shard, step it and submit its operations.
    Shard(ShardId),
    /// This client has data to read or was disconnected.
    Client(ClientId),
    /// No actor can run before the given time.
    Idle,
}

impl<M> World<M> {
    /// Whether what goes over sockets is encrypted.
    pub const fn is_encrypted(&self) -> bool {
        self.is_encrypted
    }

    /// A world with an empty disk and a process that has just started.
    pub fn new(config: WorldConfig) -> Self {
        assert!(config.shards > 0, "a process has at least one shard");
        assert!((1..=config.shards).contains(&config.listening), "at least one shard must listen");

        let mut rng = Rng::new(config.seed);
        let shard = || Shard {
            ready: VecDeque::new(),
            busy_until: 0,
            messages_until: vec![0; config.shards.into()],
        };

        Self {
            mono_offset: rng.below(1 << 50),
            rng,
            trace: Trace::default(),
            disk: Disk::new(config.faults.disk_bytes_max),
            net: Net::new(config.shards),
            store: Store::default(),
            pool: BufferPool::new(1 << 20),
            faults: config.faults,
            time: 0,
            wall_offset_ms: config.wall.0,
            incarnation: 0,
            listening: config.listening,
            is_encrypted: config.is_encrypted,
            unsplit: 600,
            short_reads: 0,
            turn_ns_max: 20_000,
            sync_failures: 0,
            breaks: Vec::new(),
            broken: Vec::new(),
            syncs: Vec::new(),
            disk_stall: None,
            syncs_stalled_until: 0,
            lookups: SlowLookups::default(),
            resolved_at: BTreeMap::new(),
            disk_bytes: u64::MAX,
            events: BTreeMap::new(),
            next_event: 0,
            shards: (0..config.shards).map(|_| shard()).collect(),
        }
    }

    /// Runs one driver turn. It submits the operations, waits for a completion or the deadline, and
    /// returns the completions and the time.
    ///
    /// Without a pending event or a deadline, it returns immediately with no completions.
    pub fn turn(
        &mut self,
        shard: ShardId,
        ops: &mut Vec<Op<M>>,
        deadline: Option<Mono>,
        completions: &mut Vec<Completion<M>>,
    ) -> Now {
        self.submit(shard, ops);

        let deadline = deadline.map(|deadline| self.time_of(deadline));
        while !self.is_ready(shard, deadline) {
            let next = self.next_event_time();
            let wake = self.shards[index(shard)].wake_time(deadline);
            match (next, wake) {
                (Some(next), wake) if wake.is_none_or(|wake| next <= wake) => self.run_event(),
                (_, Some(wake)) => self.time = self.time.max(wake),
                (_, None) => break,
            }
        }

        self.deliver(shard, completions)
    }

    /// Takes a shard's operations, in order. Time does not pass.
    pub fn submit(&mut self, shard: ShardId, ops: &mut Vec<Op<M>>) {
        for op in ops.drain(..) {
            self.submit_one(shard, op);
        }

        // The turn consumed time, during which other events continued.
        let mut pause = self.rng.between(500, self.turn_ns_max);
        if self.rng.chance_per_mille(self.faults.stall) {
            pause += self.rng.below(self.faults.stall_ms_max.max(1) * 1_000_000);
        }
        self.stall_shard(shard, self.time + pause);
    }

    /// Appends the shard's ready completions and returns the time. Time does not advance.
    pub fn deliver(&mut self, shard: ShardId, completions: &mut Vec<Completion<M>>) -> Now {
        if self.rng.chance_per_mille(self.faults.clock_jump) {
            let jump_ms_max = self.faults.clock_jump_ms_max.max(1);
            let ms = self.rng.between(0, 2 * jump_ms_max) as i64 - jump_ms_max as i64;
            self.jump_wall(ms);
        }

        self.trace.number(self.time);
        let ready = std::mem::take(&mut self.shards[index(shard)].ready);
        for completion in ready {
            self.record_completion(shard, &completion);
            if let Completion::Done { token, .. } = &completion {
                self.syncs.retain(|sync| sync.shard != shard || sync.token != *token);
            }
            if let Completion::Received { socket, data } = &completion {
                self.on_delivered(shard, *socket, data.len());
            }
            completions.push(completion);
        }
        self.now()
    }

    /// Advances time until an actor can run, and returns it. The seed breaks ties.
    ///
    /// - `deadlines` has each shard's deadline, in shard order.
    /// - `until` limits the wait, in terms of [`World::time`].
    pub fn advance(&mut self, deadlines: &[Option<Mono>], until: u64) -> Next {
        assert_eq!(deadlines.len(), self.shards.len(), "one deadline per shard");
        let deadlines: Vec<_> =
            deadlines.iter().map(|deadline| deadline.map(|at| self.time_of(at))).collect();
        loop {
            if let Some(next) = self.pick(&deadlines) {
                return next;
            }

            let event = self.next_event_time();
            let shards = self.shards.iter().zip(&deadlines);
            let wake = shards.filter_map(|(shard, &deadline)| shard.wake_time(deadline)).min();
            let next = event.into_iter().chain(wake).min();
            if next.is_none_or(|next| next > until) {
                // `u64::MAX` means that there is no limit, so the clock must not jump to it.
                if until < u64::MAX {
                    self.time = self.time.max(until);
                }
                return Next::Idle;
            }

            if event == next {
                self.run_event();
            } else if let Some(wake) = wake {
                self.time = self.time.max(wake);
            }
        }
    }

    /// Advances time without running any shard, as if the process were suspended. Returns a client
    /// that has new events, if any.
    pub fn advance_suspended(&mut self, until: u64) -> Next {
        while self.next_event_time().is_some_and(|time| time <= until) {
            self.run_event();
        }
        self.time = self.time.max(until);
        self.net.ready_clients.pop_front().map_or(Next::Idle, Next::Client)
    }

    /// Returns the [`World::time`] of the next event outside the process, or `u64::MAX` if there is
    /// none.
    pub fn next_event(&self) -> u64 {
        let event = self.next_event_time().unwrap_or(u64::MAX);
        if self.net.ready_clients.is_empty() { event } else { self.time }
    }

    /// Returns the time of the next turn of any shard. `deadlines` is as for [`World::advance`].
    pub fn next_turn(&self, deadlines: &[Option<Mono>]) -> u64 {
        let shards = self.shards.iter().zip(deadlines);
        let wakes = shards.filter_map(|(shard, deadline)| {
            shard.wake_time(deadline.map(|deadline| self.time_of(deadline)))
        });
        wakes.min().unwrap_or(u64::MAX)
    }

    /// Advances the time to match other machines. No local event may be due before it.
    pub fn advance_to(&mut self, time: u64) {
        self.time = self.time.max(time);
    }

    /// Picks one of the actors that can run now.
    fn pick(&mut self, deadlines: &[Option<u64>]) -> Option<Next> {
        let shards = (0..).map(ShardId).zip(deadlines);
        let shards: Vec<_> = shards
            .filter(|&(shard, &deadline)| self.is_ready(shard, deadline))
            .map(|(shard, _)| shard)
            .collect();
        let count = shards.len() + self.net.ready_clients.len();
        if count == 0 {
            return None;
        }

        let choice = self.rng.index(count);
        match shards.get(choice) {
            Some(&shard) => Some(Next::Shard(shard)),
            None => self.net.ready_clients.remove(choice - shards.len()).map(Next::Client),
        }
    }

    /// Kills the process (SIGKILL) and starts a new one. The page cache survives, and in-flight
    /// operations take effect fully, partly or not at all.
    pub fn kill(&mut self) {
        self.trace.line(format_args!("{} kill", self.time));
        self.end_process();
    }

    /// Simulates a power loss. It is like [`World::kill`], and the seed also decides the fate of
    /// non-durable data. See [`Disk`].
    pub fn lose_power(&mut self) {
        self.trace.line(format_args!("{} power loss", self.time));
        self.end_process();
        let mut rng = self.rng.fork();
        self.disk.lose_power(&mut rng, self.faults.torn_page);
    }

    /// Requests a shutdown by delivering [`Completion::Stop`] to every shard.
    pub fn stop(&mut self) {
        for shard in 0..self.shards.len() {
            let at = self.time + self.rng.below(100_000);
            self.schedule(at, Event::Deliver(shard_id(shard), Completion::Stop));
        }
    }

    /// Moves the wall clock by `ms`, either way.
    pub fn jump_wall(&mut self, ms: i64) {
        self.trace.number(ms as u64);
        self.trace.line(format_args!("{} wall clock jumps {ms} ms", self.time));
        self.wall_offset_ms += ms;
    }

    /// Returns the nanoseconds since the world began, across all process restarts.
    pub const fn time(&self) -> u64 {
        self.time
    }

    /// Both clocks as the process would read them now.
    pub fn now(&self) -> Now {
        let mono = Mono(self.mono_offset + self.time);
        Now { mono, wall: self.wall() }
    }

    /// The number of shards in the process.
    pub fn shard_count(&self) -> u16 {
        u16::try_from(self.shards.len()).expect("the count was configured as a u16")
    }

    /// Returns the simulated disk.
    pub const fn disk(&self) -> &Disk {
        &self.disk
    }

    /// Returns the simulated disk mutably, to set up or corrupt files.
    pub const fn disk_mut(&mut self) -> &mut Disk {
        &mut self.disk
    }

    /// Saves turns in a run that is not about framing or fine timing. Streams are not split at
    /// random, and a turn takes long enough for several completions to arrive.
    pub const fn coarsen(&mut self) {
        self.unsplit = 1_000;
        self.turn_ns_max = 1_000_000;
    }

    /// Connects the machine to an object store.
    pub fn set_store(&mut self, store: Store) {
        self.store = store;
    }

    /// The pool that receive buffers come from.
    pub const fn pool(&self) -> &BufferPool {
        &self.pool
    }

    /// The hash of everything that happened.
    pub const fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Returns the trace mutably, to enable its readable log or add to it.
    pub const fn trace_mut(&mut self) -> &mut Trace {
        &mut self.trace
    }

    /// Returns the current fault plan.
    pub const fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Replaces the fault plan.
    pub fn set_faults(&mut self, faults: Faults) {
        self.disk.set_capacity(faults.disk_bytes_max.min(self.disk_bytes));
        self.faults = faults;
    }

    /// Returns the size of the disk. A fault plan with less capacity stands for other programs' files.
    pub const fn disk_size(&self) -> u64 {
        if self.disk_bytes == u64::MAX { self.faults.disk_bytes_max } else { self.disk_bytes }
    }

    /// Sets the size of the disk, which outlasts fault plans.
    pub fn set_disk_size(&mut self, bytes: u64) {
        self.disk_bytes = bytes;
        self.disk.set_capacity(self.faults.disk_bytes_max.min(bytes));
    }

    /// Makes this share of [`Op::Read`] end early, as nonblocking reads do on Linux 5.9 and 5.10.
    /// It is a property of the kernel, so it also applies during recovery and outlasts fault plans.
    pub const fn shorten_reads(&mut self, per_mille: u32) {
        self.short_reads = per_mille;
    }

    /// Returns the number of failed syncs. Each was reported unless the process ended first.
    pub const fn sync_failures(&self) -> u64 {
        self.sync_failures
    }

    /// Makes the next operation of kind `kind` on an entry of `directory` fail with EIO.
    pub fn fail_once(&mut self, kind: FailingOp, directory: impl Into<PathBuf>) {
        self.breaks.push((kind, directory.into()));
    }

    /// Cancels all pending one-time failures.
    pub fn repair(&mut self) {
        self.breaks.clear();
    }

    /// Returns the failures caused by [`World::fail_once`] since the last call, with their paths.
    pub fn take_failures(&mut self) -> Vec<(FailingOp, PathBuf)> {
        std::mem::take(&mut self.broken)
    }

    /// Returns the number of scheduled events, which is 0 once all operations have completed.
    pub fn in_flight(&self) -> usize {
        self.events.len()
    }

    /// Returns the offset of the wall clock from the world's time, in milliseconds.
    pub const fn wall_offset_ms(&self) -> i64 {
        self.wall_offset_ms
    }

    fn wall(&self) -> WallMs {
        WallMs(self.wall_offset_ms + (self.time / 1_000_000) as i64)
    }

    fn next_event_time(&self) -> Option<u64> {
        self.events.first_key_value().map(|(&(time, _), _)| time)
    }

    /// Converts a reading of the process's monotonic clock to [`World::time`].
    fn time_of(&self, mono: Mono) -> u64 {
        mono.0.saturating_sub(self.mono_offset)
    }

    fn is_ready(&self, shard: ShardId, deadline: Option<u64>) -> bool {
        self.shards[index(shard)].wake_time(deadline).is_some_and(|wake| wake <= self.time)
    }

    fn schedule(&mut self, time: u64, event: Event<M>) {
        self.events.insert((time, self.next_event), event);
        self.next_event += 1;
    }

    /// Lets the next event happen, at its time.
    fn run_event(&mut self) {
        let Some(((time, _), event)) = self.events.pop_first() else {
            return;
        };
        self.time = self.time.max(time);

        match event {
            Event::Apply(shard, op, written) => self.apply(shard, op, written),
            Event::Deliver(shard, completion) => {
                self.shards[index(shard)].ready.push_back(completion);
            }
            Event::ApplyLate(op) => self.apply_late(op),
            Event::Net(event) => self.net_event(event),
        }
    }

    /// Records an operation, and runs it if it concerns a socket. Any other is scheduled.
    fn submit_one(&mut self, shard: ShardId, mut op: Op<M>) {
        if let Op::Read { length, .. } = &mut op
            && self.short_reads > 0
            && self.rng.chance_per_mille(self.short_reads)
        {
            let quarters = u32::try_from(self.rng.below(4)).expect("it is below 4");
            *length = *length / 4 * quarters;
        }

        let op = op.into_foreground();
        self.record_op(shard, &op);

        // A caller may have only one sync per file in flight, which this asserts.
        if let Op::Sync { token, file } = &op {
            let ino = handle(file, self.incarnation).ino;
            let is_alone = self.syncs.iter().all(|sync| sync.ino != ino);
            assert!(is_alone, "two syncs of one file are under way: {file:?}");
            self.syncs.push(PendingSync { shard, token: *token, ino });
        }

        // `Err` returns an operation that does not concern a socket.
        match self.socket_op(shard, op) {
            Ok(()) => {}
            Err(Op::MessageBatch { to, message_batch }) => {
                self.send_messages(shard, to, message_batch);
            }
            Err(op) => {
                let at = self.start_time(shard, &op) + self.delay() + self.store_latency(&op);
                self.schedule(at, Event::Apply(shard, op, 0));
            }
        }
    }

    /// Schedules a message batch to arrive after the earlier ones between the same two shards.
    fn send_messages(&mut self, from: ShardId, to: ShardId, message_batch: M) {
        let delay = self.rng.between(200, 20_000);
        let last_arrival = &mut self.shards[index(to)].messages_until[index(from)];
        let at = (self.time + delay).max(*last_arrival);
        *last_arrival = at;

        self.schedule(at, Event::Deliver(to, Completion::MessageBatch { from, message_batch }));
    }

    /// Returns the time in ns that an operation travels to the object store, or back.
    fn store_latency(&mut self, op: &Op<M>) -> u64 {
        let Op::Store { .. } = op else { return 0 };
        self.rng.between(0, self.store.lock().faults.latency_ms_max * 1_000_000)
    }

    /// Returns a random duration of a disk operation, in nanoseconds.
    fn delay(&mut self) -> u64 {
        if self.rng.chance_per_mille(self.faults.spike) {
            return self.rng.below(self.faults.spike_ms_max.max(1) * 1_000_000);
        }
        match self.rng.below(8) {
            0 => self.rng.between(100_000, 2_000_000),
            _ => self.rng.between(1_000, 100_000),
        }
    }

    /// Decides what becomes of the process's operations and connections, and starts the next one.
    fn end_process(&mut self) {
        self.syncs.clear();
        self.resolved_at.clear();
        let events = std::mem::take(&mut self.events);
        let mut in_transit = Vec::new();
        for event in events.into_values() {
            match event {
                Event::Net(NetEvent::ToClient(client, bytes)) => in_transit.push((client, bytes)),
                Event::Net(_) => {}
                Event::Apply(_, op, written) => self.apply_partly(op, written),
                Event::ApplyLate(_) | Event::Deliver(..) => {}
            }
        }

        for shard in &mut self.shards {
            shard.ready.clear();
            shard.busy_until = self.time;
            shard.messages_until.fill(self.time);
        }
        self.end_connections(in_transit);

        self.incarnation += 1;
        // Each process gets a monotonic clock with an arbitrary origin.
        self.mono_offset = self.rng.below(1 << 50);
        // This frees the removed files whose descriptors the caller has dropped.
        self.disk.collect_garbage();
        self.trace.number(self.incarnation);
    }
}

impl<M> Shard<M> {
    /// Returns when the shard can next run, or `None` if it is waiting for an event.
    fn wake_time(&self, deadline: Option<u64>) -> Option<u64> {
        if self.ready.is_empty() {
            deadline.map(|deadline| deadline.max(self.busy_until))
        } else {
            Some(self.busy_until)
        }
    }
}

const fn index(shard: ShardId) -> usize {
    shard.0 as usize
}

fn shard_id(index: usize) -> ShardId {
    ShardId(u16::try_from(index).expect("made from a u16"))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use bytes::Bytes;
    use millrace_io::{FileRef, OpenMode, Token};

    use super::*;

    const SHARD: ShardId = ShardId(0);

    fn token(seq: u32) -> Token {
        Token { owner: 0, seq }
    }

    fn open(world: &mut World<()>, path: &str) -> FileRef {
        let op = Op::Open { token: token(0), path: PathBuf::from(path), mode: OpenMode::Create };
        match &run(world, op)[..] {
            [Completion::Opened { result: Ok((file, _)), .. }] => file.clone(),
            other => panic!("{other:?}"),
        }
    }

    fn write(file: &FileRef, seq: u32, position: u64, data: &'static [u8]) -> Op<()> {
        let chunks = vec![Bytes::from_static(data)];
        Op::Write { token: token(seq), file: file.clone(), position, chunks }
    }

    fn run(world: &mut World<()>, op: Op<()>) -> Vec<Completion<()>> {
        let mut completions = Vec::new();
        world.turn(SHARD, &mut vec![op], None, &mut completions);
        completions
    }

    #[test]
    fn writes_complete_in_any_order_and_are_read_back() {
        let mut orders = std::collections::BTreeSet::new();
        for seed in 0..30 {
            let mut world = World::new(WorldConfig::new(seed));
            let file = open(&mut world, "f");

            let mut ops = vec![write(&file, 1, 0, b"abc"), write(&file, 2, 3, b"def")];
            let mut completions = Vec::new();
            while completions.len() < 2 {
                world.turn(SHARD, &mut ops, None, &mut completions);
            }

            let order: Vec<_> = completions
                .iter()
                .map(|completion| {
                    let Completion::Wrote { token, result, .. } = completion else {
                        panic!("{completion:?}");
                    };
                    assert_eq!(*result, Ok(()));
                    token.seq
                })
                .collect();
            orders.insert(order);

            let read = Op::Read { token: token(3), file, position: 1, length: 100 };
            match &run(&mut world, read)[..] {
                [Completion::Read { result: Ok(bytes), .. }] => assert_eq!(&bytes[..], b"bcdef"),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(orders.len(), 2, "both orders occur");
    }

    #[test]
    fn kill_keeps_completed_writes_and_part_of_those_in_flight() {
        let mut none = 0;
        let mut part = 0;
        let mut all = 0;
        for seed in 0..200 {
            let mut world = World::new(WorldConfig::new(seed));
            let file = open(&mut world, "f");
            run(&mut world, write(&file, 1, 0, b"abc"));
            world.submit(SHARD, &mut vec![write(&file, 2, 3, b"defghi")]);

            world.kill();
            match world.disk().content("f").expect("a name in the cache survives") {
                b"abc" => none += 1,
                b"abcdefghi" => all += 1,
                other if b"abcdefghi".starts_with(other) && other.len() > 3 => part += 1,
                other => panic!("seed {seed}: {other:?}"),
            }

            let mut completions = Vec::new();
            world.turn(SHARD, &mut Vec::new(), None, &mut completions);
            assert!(completions.is_empty(), "a killed process gets no completions");
        }
        assert!(none > 5 && part > 20 && all > 50, "{none} {part} {all}");
    }

    #[test]
    fn injected_failure_occurs_once_and_only_in_its_directory() {
        let mut world = World::new(WorldConfig::new(1));
        run(&mut world, Op::MakeDir { token: token(0), path: "/d".into(), is_new: false });
        let inside = open(&mut world, "/d/f");
        let outside = open(&mut world, "/f");
        let result = |world: &mut World<()>, op: Op<()>| match &run(world, op)[..] {
            [Completion::Wrote { result, .. } | Completion::Done { result, .. }] => *result,
            other => panic!("{other:?}"),
        };

        world.fail_once(FailingOp::Write, "/d");
        world.fail_once(FailingOp::Name, "/d");
        assert_eq!(result(&mut world, write(&outside, 1, 0, b"abc")), Ok(()));
        assert!(result(&mut world, write(&inside, 2, 0, b"abc")).is_err());
        assert_eq!(result(&mut world, write(&inside, 3, 0, b"abc")), Ok(()));
        let remove = Op::Remove { token: token(4), path: "/d/f".into() };
        assert!(result(&mut world, remove).is_err());
        assert!(world.disk().content("/d/f").is_some());

        let broken = world.take_failures();
        assert_eq!(broken, [(FailingOp::Write, "/d/f".into()), (FailingOp::Name, "/d/f".into())]);
    }

    #[test]
    fn the_same_seed_gives_the_same_trace_and_another_does_not() {
        let trace = |seed| {
            let mut world = World::new(WorldConfig::new(seed));
            let mut rng = Rng::new(seed);
            let faults = Faults {
                read_error: 100,
                write_error: 100,
                sync_error: 200,
                ..Faults::swarm(&mut rng)
            };
            world.set_faults(faults);
            let file = loop {
                let op = Op::Open { token: token(0), path: "f".into(), mode: OpenMode::Create };
                if let [Completion::Opened { result: Ok((file, _)), .. }] = &run(&mut world, op)[..]
                {
                    break file.clone();
                }
            };

            for seq in 0..50 {
                run(&mut world, write(&file, seq, u64::from(seq) * 3, b"abc"));
                run(&mut world, Op::Sync { token: token(seq), file: file.clone() });
            }

            world.lose_power();
            (world.trace().hash(), world.disk().content("f").map(<[u8]>::to_vec))
        };

        assert_eq!(trace(5), trace(5));
        assert_ne!(trace(5).0, trace(6).0);
    }

    #[test]
    fn a_deadline_is_met_when_nothing_happens() {
        let mut world: World<()> = World::new(WorldConfig::new(1));
        let start = world.now();
        let deadline = start.mono.plus_ms(50);
        let now = world.turn(SHARD, &mut Vec::new(), Some(deadline), &mut Vec::new());
        assert_eq!(now.mono, deadline);
        assert_eq!(now.wall.0, start.wall.0 + 50);
    }

    #[test]
    fn messages_between_two_shards_keep_their_order() {
        for seed in 0..50 {
            let config = WorldConfig { shards: 2, ..WorldConfig::new(seed) };
            let mut world: World<u32> = World::new(config);
            let mut ops = (0..20)
                .map(|message_batch| Op::MessageBatch { to: ShardId(1), message_batch })
                .collect();
            world.submit(SHARD, &mut ops);

            let mut completions = Vec::new();
            while let Next::Shard(shard) = world.advance(&[None, None], u64::MAX) {
                assert_eq!(shard, ShardId(1));
                world.deliver(shard, &mut completions);
            }

            let batches: Vec<_> = completions
                .iter()
                .map(|completion| {
                    let Completion::MessageBatch { message_batch, .. } = completion else {
                        panic!("{completion:?}");
                    };
                    *message_batch
                })
                .collect();
            assert_eq!(batches, (0..20).collect::<Vec<_>>());
        }
    }
}
