//! Runs `async fn`s as state machines over plain operations and completions.
//!
//! There is no runtime, thread or waker. A task submits an operation through its [`Io`], and is
//! polled again when the completion arrives. Tasks therefore run deterministically in the
//! simulator. A task owns its input and returns a value, so dropping it changes no other state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use millrace_io::deadlines::Deadlines;
use millrace_io::{
    Completion, Computed, Details, FileRef, IoError, IoErrorKind, Mono, Now, Op, OpenMode,
    StoreAction, StoreErrorKind, StoreRequest, StoreResponse, StoreResult, Token, Work,
};
use millrace_replication::random::Random;

use crate::{Error, Result};

/// Identifies a task. Ids are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId(u64);

/// The requests that tasks have sent to the store, including retries.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// The number of requests.
    pub requests: u64,
    /// The requests that the store rejected or left unanswered.
    pub errors: u64,
    /// The bytes of successful writes.
    pub bytes_written: u64,
    /// The bytes of successful reads.
    pub bytes_read: u64,
}

/// A set of tasks that each return a `T`.
pub struct Tasks<T> {
    owner: u32,
    shared: Arc<Mutex<Shared>>,
    futures: BTreeMap<TaskId, Pin<Box<dyn Future<Output = T> + Send>>>,
    runnable: BTreeSet<TaskId>,
    spawned: u64,
}

/// The state that the tasks share with their owner. The lock is never contended: it exists because
/// a shard's turns may run on different threads.
struct Shared {
    now: Now,
    random: Random,
    traffic: Traffic,
    seq: u32,
    submitted: Vec<(u32, Request)>,
    /// The operations and timers in flight, by sequence number.
    slots: BTreeMap<u32, Slot>,
    timers: Deadlines<u32>,
}

struct Slot {
    /// The task that waits for the reply.
    task: TaskId,
    reply: Option<Reply>,
}

/// An [`Op`] without its token and message type.
pub(crate) enum Request {
    Store(StoreRequest),
    Create(PathBuf),
    Remove(PathBuf),
    MakeDir(PathBuf),
    /// Fails unless the directory exists.
    CheckDir(PathBuf),
    ReadWhole(PathBuf),
    WriteWhole(PathBuf, Bytes),
    Read {
        file: FileRef,
        position: u64,
        length: u32,
    },
    Write(FileRef, Bytes),
    Prefetch(FileRef, u64),
    Compute(Work),
    Sleep(u64),
}

/// The value of a successful operation.
pub(crate) enum Value {
    None,
    File(FileRef),
    Bytes(Bytes),
    Computed(Computed),
    Stored(StoreResult),
}

type Reply = std::result::Result<Value, IoError>;

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Tasks<T> {
    /// Creates an empty set. All tokens get `owner`, and all randomness derives from `seed`.
    pub fn new(owner: u32, seed: u64) -> Self {
        let shared = Shared {
            now: Now::default(),
            random: Random::new(seed),
            traffic: Traffic::default(),
            seq: 0,
            submitted: Vec::new(),
            slots: BTreeMap::new(),
            timers: Deadlines::default(),
        };
        let shared = Arc::new(Mutex::new(shared));
        Self { owner, shared, futures: BTreeMap::new(), runnable: BTreeSet::new(), spawned: 0 }
    }

    /// Adds a task, which starts at the next [`Self::run`].
    pub fn spawn<F: Future<Output = T> + Send + 'static>(
        &mut self,
        task: impl FnOnce(Io) -> F,
    ) -> TaskId {
        self.spawned += 1;
        let id = TaskId(self.spawned);
        let io = Io { task: id, shared: Arc::clone(&self.shared), has_retried: Arc::default() };
        self.futures.insert(id, Box::pin(task(io)));
        self.runnable.insert(id);
        id
    }

    /// Drops a task. Its operations in flight may still take effect.
    pub fn cancel(&mut self, id: TaskId) {
        self.futures.remove(&id);
    }

    /// Hands a completion to the task that waits for it.
    #[expect(clippy::wildcard_enum_match_arm, reason = "no request has another completion")]
    pub fn on_completion<M>(&mut self, completion: Completion<M>) {
        let (token, reply) = match completion {
            Completion::Stored { token, result } => (token, Ok(Value::Stored(*result))),
            Completion::Opened { token, result } => {
                (token, result.map(|(file, _)| Value::File(file)))
            }
            Completion::Listed { token, result } => (token, result.map(|_| Value::None)),
            Completion::Read { token, result } => (token, result.map(Value::Bytes)),
            Completion::Computed { token, result } => (token, result.map(Value::Computed)),
            Completion::Wrote { token, result, .. } | Completion::Done { token, result } => {
                (token, result.map(|()| Value::None))
            }
            _ => return,
        };

        if token.owner == self.owner {
            self.runnable.extend(lock(&self.shared).fill(token.seq, reply));
        }
    }

    /// Runs the tasks that can continue until one ends, and returns its value. Call it until it
    /// returns `None`.
    pub fn run<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> Option<T> {
        let mut shared = lock(&self.shared);
        shared.now = now;
        while let Some(seq) = shared.timers.pop_due(now.mono) {
            self.runnable.extend(shared.fill(seq, Ok(Value::None)));
        }
        drop(shared);

        while let Some(id) = self.runnable.pop_first() {
            // The task may have been cancelled since it became runnable.
            let Some(future) = self.futures.get_mut(&id) else { continue };
            let polled = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            lock(&self.shared).flush(self.owner, ops);
            if let Poll::Ready(value) = polled {
                self.futures.remove(&id);
                return Some(value);
            }
        }
        None
    }

    /// Returns when [`Self::run`] must be called, unless a completion arrives first.
    pub fn next_deadline(&self) -> Option<Mono> {
        if self.runnable.is_empty() { lock(&self.shared).timers.next() } else { Some(Mono(0)) }
    }

    /// Returns the totals of all requests so far.
    pub fn traffic(&self) -> Traffic {
        lock(&self.shared).traffic
    }

    pub(crate) fn random(&self) -> u64 {
        lock(&self.shared).random.u64()
    }
}

impl Shared {
    /// Stores a reply, and returns the task that waits for it, if any still does.
    fn fill(&mut self, seq: u32, reply: Reply) -> Option<TaskId> {
        let slot = self.slots.get_mut(&seq)?;
        slot.reply = Some(reply);
        Some(slot.task)
    }

    /// Turns the submitted requests into operations and timers.
    fn flush<M>(&mut self, owner: u32, ops: &mut Vec<Op<M>>) {
        for (seq, request) in self.submitted.drain(..) {
            let token = Token { owner, seq };
            ops.push(match request {
                Request::Store(request) => Op::Store { token, request: Box::new(request) },
                Request::Create(path) => Op::Open { token, path, mode: OpenMode::Create },
                Request::Remove(path) => Op::Remove { token, path },
                Request::MakeDir(path) => Op::MakeDir { token, path, is_new: false },
                Request::CheckDir(path) => Op::List { token, path, details: Details::None },
                Request::ReadWhole(path) => Op::ReadWhole { token, path, length_max: 1 << 30 },
                Request::WriteWhole(path, content) => Op::WriteWhole { token, path, content },
                Request::Read { file, position, length } => {
                    Op::ReadBulk { token, file, position, length }
                }
                Request::Write(file, bytes) => {
                    Op::WriteBulk { token, file, position: 0, chunks: vec![bytes] }
                }
                Request::Prefetch(file, length) => {
                    Op::Prefetch { token, file, position: 0, length }
                }
                Request::Compute(work) => Op::ComputeBulk { token, work },
                Request::Sleep(ms) => {
                    self.timers.add(self.now.mono.plus_ms(ms.max(1)), seq);
                    continue;
                }
            });
        }
    }
}

/// Runs `work` for each item within one task, at most `limit` at a time. Returns the results in
/// order, or the first error.
pub(crate) async fn concurrently<I, T, F: Future<Output = Result<T>>>(
    limit: usize,
    items: Vec<I>,
    work: impl Fn(I) -> F,
) -> Result<Vec<T>> {
    let mut waiting = items.into_iter().enumerate();
    let mut running: Vec<(usize, Pin<Box<F>>)> = Vec::new();
    let mut results = BTreeMap::new();

    loop {
        for (number, item) in waiting.by_ref().take(limit - running.len()) {
            running.push((number, Box::pin(work(item))));
        }
        if running.is_empty() {
            return Ok(results.into_values().collect());
        }

        let first_done = std::future::poll_fn(|context| {
            for (position, (_, future)) in running.iter_mut().enumerate() {
                if let Poll::Ready(result) = future.as_mut().poll(context) {
                    return Poll::Ready((position, result));
                }
            }
            Poll::Pending
        });
        let (position, result) = first_done.await;
        let (number, _) = running.swap_remove(position);
        results.insert(number, result?);
    }
}

/// A task's access to files, the store, the time and randomness.
#[derive(Clone)]
pub struct Io {
    task: TaskId,
    shared: Arc<Mutex<Shared>>,
    has_retried: Arc<AtomicBool>,
}

/// An operation in flight. It runs whether or not it is awaited, so a task can overlap several.
pub(crate) struct InFlight {
    seq: u32,
    shared: Arc<Mutex<Shared>>,
}

impl Future for InFlight {
    type Output = Reply;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Reply> {
        let reply = lock(&self.shared).slots.get_mut(&self.seq).and_then(|slot| slot.reply.take());
        reply.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        lock(&self.shared).slots.remove(&self.seq);
    }
}

impl Io {
    pub(crate) fn submit(&self, request: Request) -> InFlight {
        let mut shared = lock(&self.shared);
        let seq = shared.seq.wrapping_add(1);
        shared.seq = seq;
        shared.submitted.push((seq, request));
        shared.slots.insert(seq, Slot { task: self.task, reply: None });
        InFlight { seq, shared: Arc::clone(&self.shared) }
    }

    pub(crate) fn now(&self) -> Now {
        lock(&self.shared).now
    }

    pub(crate) fn random(&self) -> u64 {
        lock(&self.shared).random.u64()
    }

    pub(crate) fn uuid(&self) -> millrace_wire::Uuid {
        lock(&self.shared).random.uuid()
    }

    /// Adds one attempt at a request to the [`Traffic`].
    pub(crate) fn count_request(&self, action: &StoreAction, result: &StoreResult) {
        let traffic = &mut lock(&self.shared).traffic;
        traffic.requests += 1;
        match (result, action) {
            (Ok(StoreResponse::Object(body, _)), _) => traffic.bytes_read += body.len() as u64,
            (Ok(_), StoreAction::Put(body, _) | StoreAction::PutPart { body, .. }) => {
                traffic.bytes_written += body.iter().map(Bytes::len).sum::<usize>() as u64;
            }
            (Err(error), _)
                if matches!(error.kind, StoreErrorKind::Unavailable | StoreErrorKind::Rejected) =>
            {
                traffic.errors += 1;
            }
            _ => {}
        }
    }

    pub(crate) fn record_retry(&self) {
        self.has_retried.store(true, Ordering::Relaxed);
    }

    /// Returns whether the task has given up on an attempt, which may still take effect.
    pub(crate) fn has_retried(&self) -> bool {
        self.has_retried.load(Ordering::Relaxed)
    }

    pub(crate) async fn sleep(&self, ms: u64) {
        drop(self.submit(Request::Sleep(ms)).await);
    }

    /// Runs a function on another thread.
    pub(crate) async fn compute<I: Send + 'static, O: Send + 'static>(
        &self,
        input: I,
        run: fn(I) -> O,
    ) -> Result<O> {
        if let Ok(Value::Computed(output)) =
            self.submit(Request::Compute(Work::new(input, run))).await
            && let Some(output) = output.take()
        {
            return Ok(output);
        }
        Err(Error::local("a background computation failed", "its thread panicked"))
    }

    /// Performs a file operation. An error names `path`.
    pub(crate) async fn file(&self, path: &Path, request: Request) -> Result<Value> {
        self.submit(request).await.map_err(|error| Error::local(path.display(), error))
    }

    /// Reads a range of an open file. An error names `path`.
    pub(crate) async fn read_at(
        &self,
        path: &Path,
        file: &FileRef,
        position: u64,
        length: u32,
    ) -> Result<Bytes> {
        let request = Request::Read { file: file.clone(), position, length };
        let Value::Bytes(bytes) = self.file(path, request).await? else {
            unreachable!("a read returns bytes")
        };
        Ok(bytes)
    }

    /// Reads a whole file. A missing file counts as empty.
    pub(crate) async fn read_file(&self, path: &Path) -> Result<Bytes> {
        match self.submit(Request::ReadWhole(path.to_owned())).await {
            Ok(Value::Bytes(bytes)) => Ok(bytes),
            Err(error) if error.kind != IoErrorKind::NotFound => {
                Err(Error::local(path.display(), error))
            }
            _ => Ok(Bytes::new()),
        }
    }

    /// Creates or replaces a file atomically and durably.
    pub(crate) async fn write_file(&self, path: PathBuf, content: impl Into<Bytes>) -> Result<()> {
        self.file(&path, Request::WriteWhole(path.clone(), content.into())).await.map(drop)
    }
}
