//! The tier's tasks: [`millrace_io::task`] with randomness, traffic counters and the tier's errors.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;
pub(crate) use millrace_io::task::{InFlight, Request, TaskId, Value};
use millrace_io::{
    Completion, FileRef, IoErrorKind, Mono, Now, Op, StoreAction, StoreErrorKind, StoreResponse,
    StoreResult, Work, task,
};
use millrace_replication::random::Random;

use crate::{Error, Result};

/// The size limit of a file that is read whole.
const FILE_BYTES_MAX: u32 = 1 << 30;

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
    executor: task::Tasks<T>,
    shared: Arc<Mutex<Shared>>,
}

/// The state that the tasks share with their owner. The lock is never contended: it exists because
/// a shard's turns may run on different threads.
struct Shared {
    random: Random,
    traffic: Traffic,
    batch_bytes_read: u64,
}

fn lock(shared: &Mutex<Shared>) -> MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Tasks<T> {
    /// Creates an empty set. All tokens get `owner`, and all randomness derives from `seed`.
    pub fn new(owner: u32, seed: u64) -> Self {
        let shared =
            Shared { random: Random::new(seed), traffic: Traffic::default(), batch_bytes_read: 0 };
        Self { executor: task::Tasks::new(owner), shared: Arc::new(Mutex::new(shared)) }
    }

    /// Adds a task, which starts at the next [`Self::run`].
    pub fn spawn<F: Future<Output = T> + Send + 'static>(
        &mut self,
        task: impl FnOnce(Io) -> F,
    ) -> TaskId {
        let shared = Arc::clone(&self.shared);
        self.executor.spawn(|inner| task(Io { inner, shared, has_retried: Arc::default() }))
    }

    /// Drops a task. Its operations in flight may still take effect.
    pub fn cancel(&mut self, id: TaskId) {
        self.executor.cancel(id);
    }

    /// Hands a completion to the task that waits for it.
    pub fn on_completion<M>(&mut self, completion: Completion<M>) {
        self.executor.on_completion(completion);
    }

    /// Runs the tasks that can continue until one ends, and returns its value. Call it until it
    /// returns `None`.
    pub fn run<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> Option<T> {
        self.executor.run(now, ops)
    }

    /// Returns when [`Self::run`] must be called, unless a completion arrives first.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.executor.next_deadline()
    }

    /// Returns the totals of all requests so far.
    pub(crate) fn traffic(&self) -> Traffic {
        lock(&self.shared).traffic
    }

    /// Returns the original size of the chunks that were downloaded so far.
    pub fn batch_bytes_read(&self) -> u64 {
        lock(&self.shared).batch_bytes_read
    }

    pub(crate) fn random(&self) -> u64 {
        lock(&self.shared).random.u64()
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
    inner: task::Io,
    shared: Arc<Mutex<Shared>>,
    has_retried: Arc<AtomicBool>,
}

impl Io {
    pub(crate) fn submit(&self, request: Request) -> InFlight {
        self.inner.submit(request)
    }

    pub(crate) fn now(&self) -> Now {
        self.inner.now()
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

    pub(crate) fn count_batches(&self, batches: &[u8]) {
        lock(&self.shared).batch_bytes_read += batches.len() as u64;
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
        let request = Request::ReadBulk { file: file.clone(), position, length };
        let Value::Bytes(bytes) = self.file(path, request).await? else {
            unreachable!("a read returns bytes")
        };
        Ok(bytes)
    }

    /// Reads a whole file. A missing file counts as empty.
    pub(crate) async fn read_file(&self, path: &Path) -> Result<Bytes> {
        match self.submit(Request::ReadWhole(path.to_owned(), FILE_BYTES_MAX)).await {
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
