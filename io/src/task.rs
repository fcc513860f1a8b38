//! Runs `async fn`s as state machines over plain operations and completions.
//!
//! There is no runtime, thread or waker. A task submits an operation through its [`Io`], and is
//! polled again when the completion arrives. Tasks therefore run deterministically in the
//! simulator. A task owns its input and returns a value, so dropping it changes no other state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::deadlines::Deadlines;
use crate::{
    Completion, Computed, Details, DirEntry, FileRef, IoError, Mono, Now, Op, OpenMode,
    StoreRequest, StoreResult, Token, Work,
};

/// Identifies a task. Ids are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId(u64);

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
    seq: u32,
    submitted: Vec<(u32, Submitted)>,
    /// The operations and timers in flight, by sequence number.
    slots: BTreeMap<u32, Slot>,
    timers: Deadlines<u32>,
}

struct Slot {
    /// The task that waits for the reply.
    task: TaskId,
    reply: Option<Reply>,
}

/// A request, or an operation that only a method of [`Io`] starts.
enum Submitted {
    Request(Request),
    WriteAt(FileRef, u64, Bytes),
    Sync(FileRef),
    Offload(Work),
    Open(PathBuf, OpenMode),
    ReadBackground(FileRef, u64, u32),
    WriteBackground(FileRef, u64, Bytes),
    ComputeBackground(Work),
    DropCache(FileRef, u64, u64),
}

/// Selects the threads that run an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A client waits for the operation.
    Foreground,
    /// The operation uses idle time. See [`Op::ReadBackground`].
    Background,
}

/// An [`Op`] without its token and message type.
pub enum Request {
    /// Sends a request to the object store.
    Store(StoreRequest),
    /// Opens a file, and creates it if it is missing.
    Create(PathBuf),
    /// Creates a file with [`OpenMode::Memory`].
    CreateInMemory(PathBuf),
    /// Opens a file for reading.
    Open(PathBuf),
    /// Removes a file or directory.
    Remove(PathBuf),
    /// Renames a file or directory.
    Rename {
        /// The current path.
        from: PathBuf,
        /// The new path.
        to: PathBuf,
    },
    /// Creates a directory if it is missing.
    MakeDir(PathBuf),
    /// Makes the entries of a directory durable.
    SyncDir(PathBuf),
    /// Lists a directory.
    List(PathBuf, Details),
    /// Reads a file of at most this many bytes.
    ReadWhole(PathBuf, u32),
    /// Creates or replaces a file atomically and durably.
    WriteWhole(PathBuf, Bytes),
    /// Reads a range with [`Op::Read`].
    Read {
        /// The file to read.
        file: FileRef,
        /// The position of the first byte.
        position: u64,
        /// The number of bytes.
        length: u32,
    },
    /// Reads a range with [`Op::ReadBulk`].
    ReadBulk {
        /// The file to read.
        file: FileRef,
        /// The position of the first byte.
        position: u64,
        /// The number of bytes.
        length: u32,
    },
    /// Writes at the start of a file with [`Op::Write`].
    Write(FileRef, Bytes),
    /// Writes at the start of a file with [`Op::WriteBulk`].
    WriteBulk(FileRef, Bytes),
    /// Sets the length of a file.
    Truncate(FileRef, u64),
    /// Loads this many bytes from the start of a file into the page cache.
    Prefetch(FileRef, u64),
    /// Runs a function with [`Op::ComputeBulk`].
    Compute(Work),
    /// Waits for this many milliseconds, and at least one.
    Sleep(u64),
}

/// The value of a successful operation.
pub enum Value {
    /// The operation returns nothing.
    None,
    /// The file that was opened, and its length.
    File(FileRef, u64),
    /// The entries of a directory.
    Entries(Vec<DirEntry>),
    /// The bytes that were read.
    Bytes(Bytes),
    /// The output of a function.
    Computed(Computed),
    /// The object store's response.
    Stored(StoreResult),
}

impl Value {
    fn into_file(self) -> (FileRef, u64) {
        let Self::File(file, length) = self else { unreachable!("opening returns a file") };
        (file, length)
    }

    fn into_entries(self) -> Vec<DirEntry> {
        let Self::Entries(entries) = self else { unreachable!("listing returns entries") };
        entries
    }

    fn into_output<O: 'static>(self) -> O {
        let Self::Computed(output) = self else { unreachable!("a function returns its output") };
        output.take().expect("the output has the function's type")
    }

    fn into_bytes(self) -> Bytes {
        let Self::Bytes(bytes) = self else { unreachable!("reading returns bytes") };
        bytes
    }
}

type Reply = Result<Value, IoError>;

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Tasks<T> {
    /// Creates an empty set. All tokens get `owner`.
    pub fn new(owner: u32) -> Self {
        let shared = Shared {
            now: Now::default(),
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
        let io = Io { task: id, shared: Arc::clone(&self.shared) };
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
                (token, result.map(|(file, length)| Value::File(file, length)))
            }
            Completion::Listed { token, result } => (token, result.map(Value::Entries)),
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
}

impl<T> fmt::Debug for Tasks<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.futures.keys()).finish()
    }
}

impl Submitted {
    /// Returns the operation, or the request that describes it.
    fn into_op<M>(self, token: Token) -> Result<Op<M>, Request> {
        Ok(match self {
            Self::Request(request) => return Err(request),
            Self::WriteAt(file, position, bytes) => {
                Op::Write { token, file, position, chunks: vec![bytes] }
            }
            Self::WriteBackground(file, position, bytes) => {
                Op::WriteBackground { token, file, position, chunks: vec![bytes] }
            }
            Self::ReadBackground(file, position, length) => {
                Op::ReadBackground { token, file, position, length }
            }
            Self::Open(path, mode) => Op::Open { token, path, mode },
            Self::Sync(file) => Op::Sync { token, file },
            Self::Offload(work) => Op::ComputeOffloaded { token, work },
            Self::ComputeBackground(work) => Op::Compute { token, work },
            Self::DropCache(file, position, length) => Op::DropCache { file, position, length },
        })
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
        for (seq, submitted) in self.submitted.drain(..) {
            let token = Token { owner, seq };
            let request = match submitted.into_op(token) {
                Ok(op) => {
                    ops.push(op);
                    continue;
                }
                Err(request) => request,
            };

            ops.push(match request {
                Request::Store(request) => Op::Store { token, request: Box::new(request) },
                Request::Create(path) => Op::Open { token, path, mode: OpenMode::Create },
                Request::CreateInMemory(path) => Op::Open { token, path, mode: OpenMode::Memory },
                Request::Open(path) => Op::Open { token, path, mode: OpenMode::Read },
                Request::Remove(path) => Op::Remove { token, path },
                Request::Rename { from, to } => Op::Rename { token, from, to },
                Request::MakeDir(path) => Op::MakeDir { token, path, is_new: false },
                Request::SyncDir(path) => Op::SyncDir { token, path },
                Request::List(path, details) => Op::List { token, path, details },
                Request::ReadWhole(path, length_max) => Op::ReadWhole { token, path, length_max },
                Request::Read { file, position, length } => {
                    Op::Read { token, file, position, length }
                }
                Request::WriteWhole(path, content) => Op::WriteWhole { token, path, content },
                Request::ReadBulk { file, position, length } => {
                    Op::ReadBulk { token, file, position, length }
                }
                Request::Truncate(file, length) => Op::Truncate { token, file, length },
                Request::Write(file, bytes) => {
                    Op::Write { token, file, position: 0, chunks: vec![bytes] }
                }
                Request::WriteBulk(file, bytes) => {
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

/// A task's access to files, the store and the time.
///
/// An operation starts when its method is called, and not when it is awaited.
#[derive(Clone)]
pub struct Io {
    task: TaskId,
    shared: Arc<Mutex<Shared>>,
}

/// An operation in flight. It runs whether or not it is awaited, so a task can overlap several.
pub struct InFlight {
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

/// An [`InFlight`] operation whose value has the type `T`.
#[must_use = "the operation may fail"]
pub struct Pending<T> {
    operation: InFlight,
    extract: fn(Value) -> T,
}

impl<T> Future for Pending<T> {
    type Output = Result<T, IoError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let extract = self.extract;
        Pin::new(&mut self.operation).poll(context).map_ok(extract)
    }
}

impl Io {
    /// Starts an operation.
    pub fn submit(&self, request: Request) -> InFlight {
        self.enqueue(Submitted::Request(request))
    }

    fn enqueue(&self, submitted: Submitted) -> InFlight {
        let mut shared = lock(&self.shared);
        let seq = shared.seq.wrapping_add(1);
        shared.seq = seq;
        shared.submitted.push((seq, submitted));
        shared.slots.insert(seq, Slot { task: self.task, reply: None });
        InFlight { seq, shared: Arc::clone(&self.shared) }
    }

    /// Returns the time of the current turn.
    pub fn now(&self) -> Now {
        lock(&self.shared).now
    }

    /// Opens a file for writing, and creates it if it is missing.
    pub fn create(&self, path: PathBuf) -> Pending<FileRef> {
        self.start(Request::Create(path), |value| value.into_file().0)
    }

    /// Like [`Self::create`], and also returns the file's length.
    pub fn open_for_writing(&self, path: PathBuf) -> Pending<(FileRef, u64)> {
        self.start(Request::Create(path), Value::into_file)
    }

    /// Opens a file for reading, and returns it with its length.
    pub fn open(&self, path: PathBuf) -> Pending<(FileRef, u64)> {
        self.start(Request::Open(path), Value::into_file)
    }

    /// Reads a range of a file.
    pub fn read(&self, file: &FileRef, position: u64, length: u32) -> Pending<Bytes> {
        self.start(Request::Read { file: file.clone(), position, length }, Value::into_bytes)
    }

    /// Reads a file of at most `length_max` bytes.
    pub fn read_whole(&self, path: PathBuf, length_max: u32) -> Pending<Bytes> {
        self.start(Request::ReadWhole(path, length_max), Value::into_bytes)
    }

    /// Sets the length of a file.
    pub fn truncate(&self, file: &FileRef, length: u64) -> Pending<()> {
        self.start(Request::Truncate(file.clone(), length), drop)
    }

    /// Writes at the start of a file, without an fsync.
    pub fn write(&self, file: &FileRef, content: Bytes) -> Pending<()> {
        self.start(Request::Write(file.clone(), content), drop)
    }

    /// Writes at a position of a file, without an fsync.
    pub fn write_at(&self, file: &FileRef, position: u64, content: Bytes) -> Pending<()> {
        self.write_with(Priority::Foreground, file, position, content)
    }

    /// Makes the data of a file durable.
    pub fn sync(&self, file: &FileRef) -> Pending<()> {
        Pending { operation: self.enqueue(Submitted::Sync(file.clone())), extract: drop }
    }

    /// Opens a file in any mode, and returns it with its length.
    pub fn open_as(&self, path: PathBuf, mode: OpenMode) -> Pending<(FileRef, u64)> {
        Pending { operation: self.enqueue(Submitted::Open(path, mode)), extract: Value::into_file }
    }

    /// Like [`Self::read`], with a priority.
    pub fn read_with(
        &self,
        priority: Priority,
        file: &FileRef,
        position: u64,
        length: u32,
    ) -> Pending<Bytes> {
        let file = file.clone();
        let operation = match priority {
            Priority::Foreground => self.submit(Request::Read { file, position, length }),
            Priority::Background => self.enqueue(Submitted::ReadBackground(file, position, length)),
        };
        Pending { operation, extract: Value::into_bytes }
    }

    /// Like [`Self::write_at`], with a priority.
    pub fn write_with(
        &self,
        priority: Priority,
        file: &FileRef,
        position: u64,
        content: Bytes,
    ) -> Pending<()> {
        let write = match priority {
            Priority::Foreground => Submitted::WriteAt,
            Priority::Background => Submitted::WriteBackground,
        };
        Pending { operation: self.enqueue(write(file.clone(), position, content)), extract: drop }
    }

    /// Runs a function on another thread.
    pub fn compute_with<I: Send + 'static, O: Send + 'static>(
        &self,
        priority: Priority,
        input: I,
        run: fn(I) -> O,
    ) -> Pending<O> {
        let work = Work::new(input, run);
        let operation = match priority {
            Priority::Foreground => self.enqueue(Submitted::Offload(work)),
            Priority::Background => self.enqueue(Submitted::ComputeBackground(work)),
        };
        Pending { operation, extract: Value::into_output }
    }

    /// Evicts a range of a file from the page cache.
    pub fn drop_cache(&self, file: &FileRef, position: u64, length: u64) {
        self.enqueue(Submitted::DropCache(file.clone(), position, length));
    }

    /// Runs a function with [`Op::ComputeOffloaded`].
    pub fn offload<I: Send + 'static, O: Send + 'static>(
        &self,
        input: I,
        run: fn(I) -> O,
    ) -> Pending<O> {
        self.compute_with(Priority::Foreground, input, run)
    }

    /// Creates or replaces a file atomically and durably.
    pub fn write_whole(&self, path: PathBuf, content: Bytes) -> Pending<()> {
        self.start(Request::WriteWhole(path, content), drop)
    }

    /// Renames a file or directory.
    pub fn rename(&self, from: PathBuf, to: PathBuf) -> Pending<()> {
        self.start(Request::Rename { from, to }, drop)
    }

    /// Removes a file or directory.
    pub fn remove(&self, path: PathBuf) -> Pending<()> {
        self.start(Request::Remove(path), drop)
    }

    /// Creates a directory if it is missing.
    pub fn make_dir(&self, path: PathBuf) -> Pending<()> {
        self.start(Request::MakeDir(path), drop)
    }

    /// Lists a directory.
    pub fn list(&self, path: PathBuf, details: Details) -> Pending<Vec<DirEntry>> {
        self.start(Request::List(path, details), Value::into_entries)
    }

    /// Makes the entries of a directory durable.
    pub fn sync_dir(&self, path: PathBuf) -> Pending<()> {
        self.start(Request::SyncDir(path), drop)
    }

    fn start<T>(&self, request: Request, extract: fn(Value) -> T) -> Pending<T> {
        Pending { operation: self.submit(request), extract }
    }
}
