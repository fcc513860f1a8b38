//! A small thread pool for file operations that can block.
//!
//! There are two classes of job: *quick* (open, rename, fsync and so on) and *cold* (reads from
//! disk). Cold jobs use at most half of the threads, so a backfill never delays an fsync or an
//! open. Opens run before other quick jobs, because they are short and a partition's first record
//! waits for its segment but not for the other files.
//!
//! Channels cannot express these priorities and that limit, so all queues share one lock.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use millrace_io::spare::Spare as _;
use millrace_io::{BufferPool, Details, FileRef, OpenMode, Token};

use crate::files::{self, handle, slices};
use crate::sys;
use crate::waker::{Inbox, JobResult, Outcome};

/// A task and the destination of its result.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) token: Token,
    pub(crate) task: Task,
}

/// A file operation for a helper thread. See [`millrace_io::Op`].
#[derive(Debug)]
pub(crate) enum Task {
    Open(PathBuf, OpenMode),
    Read { file: FileRef, position: u64, length: u32 },
    Write { file: FileRef, position: u64, chunks: Vec<Bytes> },
    Sync(FileRef),
    Prefetch { file: FileRef, position: u64, length: u64 },
    Allocate { file: FileRef, position: u64, length: u64 },
    Truncate { file: FileRef, length: u64 },
    ReadWhole(PathBuf, u32),
    WriteWhole(PathBuf, Bytes),
    Rename { from: PathBuf, to: PathBuf },
    Remove(PathBuf),
    Touch(PathBuf),
    MakeDir { path: PathBuf, is_new: bool },
    SyncDir(PathBuf),
    List(PathBuf, Details),
}

/// A job that produces no completion.
#[derive(Debug)]
pub(crate) enum Chore {
    Close(OwnedFd),
    Writeback { file: FileRef, position: u64, length: u64 },
}

/// The job queues of one directory's helper threads.
#[derive(Debug)]
pub struct FilePool {
    queue: Mutex<Queue>,
    work: Condvar,
    buffers: BufferPool,
    cold_max: usize,
    is_isolated: AtomicBool,
    syncs: AtomicU64,
}

#[derive(Debug, Default)]
struct Queue {
    opens: VecDeque<Job>,
    quick: VecDeque<Job>,
    cold: VecDeque<Job>,
    chores: VecDeque<Chore>,
    cold_running: usize,
    closing: bool,
}

impl FilePool {
    /// Creates the queues for `threads` threads, each of which must call [`Self::run`].
    pub(crate) fn new(threads: usize, buffers: BufferPool) -> Self {
        assert!(threads >= 2, "each class of job needs a thread");
        Self {
            queue: Mutex::default(),
            work: Condvar::new(),
            buffers,
            cold_max: threads / 2,
            is_isolated: AtomicBool::new(false),
            syncs: AtomicU64::new(0),
        }
    }

    /// While a pool is isolated, only its own threads wait for its files. A shard does not write
    /// them itself, and they do not occupy the io_uring workers that all files of a shard share.
    pub fn set_isolated(&self, is_isolated: bool) {
        self.is_isolated.store(is_isolated, Ordering::Relaxed);
    }

    pub(crate) fn is_isolated(&self) -> bool {
        self.is_isolated.load(Ordering::Relaxed)
    }

    /// Returns the number of completed fsyncs of the pool's files.
    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }

    pub(crate) fn count_sync(&self) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes the threads exit after they have finished the queued jobs.
    pub(crate) fn close(&self) {
        self.lock().closing = true;
        self.work.notify_all();
    }

    /// Queues the jobs of one turn.
    pub(crate) fn submit(&self, jobs: impl Iterator<Item = Job>) {
        let mut count = 0;
        let mut queue = self.lock();
        for job in jobs {
            count += 1;
            if matches!(job.task, Task::Read { .. } | Task::Prefetch { .. }) {
                queue.cold.push_back(job);
            } else if matches!(job.task, Task::Open(..)) {
                queue.opens.push_back(job);
            } else {
                queue.quick.push_back(job);
            }
        }
        drop(queue);

        // There are at least `2 * cold_max` threads. Waking more threads than there are jobs is
        // wasteful.
        if count < 2 * self.cold_max {
            for _ in 0..count {
                self.work.notify_one();
            }
        } else {
            self.work.notify_all();
        }
    }

    /// Queues a job that produces no completion. A closed pool runs it on the calling thread.
    pub(crate) fn chore(&self, chore: Chore) {
        let mut queue = self.lock();
        if queue.closing {
            drop(queue);
            run_chore(chore);
            return;
        }

        queue.chores.push_back(chore);
        drop(queue);
        self.work.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs jobs on the calling thread until the pool is closed and has none left for it.
    pub(crate) fn run(self: Arc<Self>) {
        let mut queue = self.lock();
        loop {
            if let Some(job) = queue.opens.pop_front().or_else(|| queue.quick.pop_front()) {
                drop(queue);
                self.run_job(job);
                queue = self.lock();
            } else if queue.cold_running < self.cold_max
                && let Some(job) = queue.cold.pop_front()
            {
                queue.cold_running += 1;
                drop(queue);
                self.run_job(job);
                queue = self.lock();
                queue.cold_running -= 1;
            } else if let Some(chore) = queue.chores.pop_front() {
                drop(queue);
                run_chore(chore);
                queue = self.lock();
            } else if queue.closing {
                return;
            } else {
                queue.opens.release_spare();
                queue.quick.release_spare();
                queue.cold.release_spare();
                queue.chores.release_spare();
                queue = self.work.wait(queue).unwrap_or_else(PoisonError::into_inner);
            }
        }
    }

    fn run_job(self: &Arc<Self>, job: Job) {
        let Job { inbox, token, task } = job;
        let outcome = self.run_task(task);
        inbox.deliver(JobResult { token, outcome });
    }

    fn run_task(self: &Arc<Self>, task: Task) -> Outcome {
        let done =
            |result: io::Result<()>| Outcome::Done(result.map_err(|error| sys::io_error(&error)));

        match task {
            Task::Open(path, mode) => {
                let opened = files::open(&path, mode, Arc::clone(self));
                Outcome::Opened(opened.map_err(|error| sys::io_error(&error)))
            }
            Task::Read { file, position, length } => {
                let read = files::read(handle(&file).as_fd(), position, length, &self.buffers);
                Outcome::Read(read.map_err(|error| sys::io_error(&error)))
            }
            Task::Write { file, position, chunks } => {
                let fd = handle(&file).as_fd();
                let result = files::write_all(fd, &chunks, position);
                Outcome::Wrote(chunks, result.map_err(|error| sys::io_error(&error)))
            }
            Task::Sync(file) => {
                let result = sys::sync_data(handle(&file).as_fd());
                self.count_sync();
                done(result)
            }
            Task::Prefetch { file, position, length } => {
                done(files::prefetch(handle(&file), position, length))
            }
            Task::Allocate { file, position, length } => {
                done(ignore_unsupported(sys::allocate(handle(&file).as_fd(), position, length)))
            }
            Task::Truncate { file, length } => done(sys::truncate(handle(&file).as_fd(), length)),
            Task::ReadWhole(path, length_max) => {
                let read = files::with_spare(|| files::read_whole(&path, length_max));
                Outcome::Read(read.map_err(|error| sys::io_error(&error)))
            }
            Task::WriteWhole(path, content) => {
                done(files::with_spare(|| files::write_whole(&path, &content)))
            }
            Task::Rename { from, to } => done(std::fs::rename(from, to)),
            Task::Remove(path) => done(files::remove(&path)),
            Task::Touch(path) => done(files::with_spare(|| files::touch(&path))),
            Task::MakeDir { path, is_new } => done(files::make_dir(&path, is_new)),
            Task::SyncDir(path) => done(files::with_spare(|| files::sync_dir(&path))),
            Task::List(path, details) => {
                let listed = files::with_spare(|| files::list(&path, details));
                Outcome::Listed(listed.map_err(|error| sys::io_error(&error)))
            }
        }
    }
}

/// Ignores missing support for preallocation, which is only an optimization.
fn ignore_unsupported(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOSYS)) => {
            Ok(())
        }
        other => other,
    }
}

/// The maximum range of one writeback request. A shard that wakes on the same CPU may have to wait
/// for the call.
const WRITEBACK_BYTES: u64 = 1 << 20;

/// Runs a chore. Errors are ignored, because nothing depends on the result.
fn run_chore(chore: Chore) {
    match chore {
        Chore::Close(fd) => {
            drop(fd);
            // The free slot restores the reserved descriptor, if a connection has taken that.
            files::keep_spare();
        }
        Chore::Writeback { file, position, length } => {
            for (position, length) in slices(position, position + length, WRITEBACK_BYTES) {
                files::yield_to_shards();
                drop(sys::start_writeback(handle(&file).as_fd(), position, length));
            }
        }
    }
}
