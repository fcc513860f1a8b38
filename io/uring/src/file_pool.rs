//! A small thread pool for file operations that can block.
//!
//! There are four classes of job:
//!
//! - *Urgent* jobs are opens and writes, for which an append waits. They run first, and one thread
//!   is always left for them, so a queue of fsyncs never pauses producers.
//! - *Cold* jobs are reads from disk. They use at most half of the other threads, so a backfill
//!   never delays an fsync.
//! - *Syncs* take long on a saturated disk. They leave a quarter of those threads to the next class.
//! - *Ordinary* jobs are all others, such as the renames and removals that free space.
//!
//! Channels cannot express these priorities and limits, so all queues share one lock.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use millrace_io::spare::Spare as _;
use millrace_io::{BufferPool, Details, FileRef, OpenMode, SocketId, Token};

use crate::device::Device;
use crate::files::{self, handle};
use crate::memory_release::MemoryRelease;
use crate::waker::{Inbox, JobResult, Outcome};
use crate::{clock, sys};

/// The most queued closes that an open may overtake. The broker counts their descriptors as free,
/// so they come out of its reserve.
const CLOSES_OVERTAKEN_MAX: usize = 8;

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
    // This is a prefetch for which a send waits.
    Load { socket: SocketId, file: FileRef, position: u64, length: u64 },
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

/// The job queues of one directory's helper threads.
#[derive(Debug)]
pub struct FilePool {
    queue: Mutex<Queue>,
    work: Condvar,
    buffers: BufferPool,
    /// The number of threads that may run other jobs than urgent ones.
    shared_threads: usize,
    device: Option<Arc<Device>>,
    is_isolated: AtomicBool,
    syncs: AtomicU64,
}

#[derive(Debug, Default)]
struct Queue {
    urgent: VecDeque<Job>,
    ordinary: VecDeque<Job>,
    syncs: VecDeque<Job>,
    cold: VecDeque<Job>,
    closes: VecDeque<OwnedFd>,
    /// The number of running jobs that are not urgent.
    shared_running: usize,
    syncs_running: usize,
    cold_running: usize,
    closing: bool,
}

impl FilePool {
    /// Creates the queues for `shared_threads` threads and one more, each of which must call
    /// [`Self::run`].
    pub(crate) fn new(
        shared_threads: usize,
        buffers: BufferPool,
        device: Option<Arc<Device>>,
    ) -> Self {
        assert!(shared_threads >= 2, "each class of job needs a thread");
        Self {
            queue: Mutex::default(),
            work: Condvar::new(),
            buffers,
            shared_threads,
            device,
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

    /// Returns the disk of a log directory. tmpfs has none, and neither has the metadata log, whose
    /// writes never wait for those of clients.
    #[inline]
    pub(crate) fn device(&self) -> Option<&Device> {
        self.device.as_deref()
    }

    /// Runs a small synced write on the pool's disk. Its duration shows congestion that other
    /// programs cause, so it should run about once a second.
    pub fn probe<T>(&self, synced_write: impl FnOnce() -> T) -> T {
        let started_at = clock::mono();
        let result = synced_write();
        if let Some(device) = self.device() {
            device.record_latency(clock::mono().since(started_at));
            device.refresh_kernel_limit();
        }
        result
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
            if matches!(job.task, Task::Read { .. } | Task::Prefetch { .. } | Task::Load { .. }) {
                queue.cold.push_back(job);
            } else if matches!(job.task, Task::Open(..) | Task::Write { .. }) {
                queue.urgent.push_back(job);
            } else if matches!(job.task, Task::Sync(_) | Task::SyncDir(_) | Task::WriteWhole(..)) {
                queue.syncs.push_back(job);
            } else {
                queue.ordinary.push_back(job);
            }
        }
        drop(queue);

        // Waking more threads than there are jobs is wasteful.
        if count < self.shared_threads {
            for _ in 0..count {
                self.work.notify_one();
            }
        } else {
            self.work.notify_all();
        }
    }

    pub(crate) fn submit_one(&self, inbox: &Arc<Inbox>, token: Token, task: Task) {
        self.submit(std::iter::once(Job { inbox: Arc::clone(inbox), token, task }));
    }

    /// Closes a file on one of the threads, or on the calling thread if the pool is closed.
    pub(crate) fn close_file(&self, fd: OwnedFd) {
        let mut queue = self.lock();
        if queue.closing {
            drop(queue);
            close(fd);
            return;
        }

        queue.closes.push_back(fd);
        drop(queue);
        self.work.notify_one();
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs jobs on the calling thread until the pool is closed and has none left for it.
    pub(crate) fn run(self: Arc<Self>) {
        let syncs_max = self.shared_threads * 3 / 4;
        let mut release = MemoryRelease::default();
        let mut queue = self.lock();
        loop {
            let may_share = queue.shared_running < self.shared_threads;
            // One read always runs, or a long queue of fsyncs would stop all consumers.
            let cold_max = if queue.syncs.is_empty() && queue.ordinary.is_empty() {
                self.shared_threads / 2
            } else {
                1
            };
            let must_close = queue.closes.len() > CLOSES_OVERTAKEN_MAX
                && queue.urgent.front().is_some_and(|job| matches!(job.task, Task::Open(..)));

            if must_close && let Some(fd) = queue.closes.pop_front() {
                drop(queue);
                close(fd);
                queue = self.lock();
            } else if let Some(job) = queue.urgent.pop_front() {
                drop(queue);
                self.run_job(job);
                queue = self.lock();
            } else if may_share
                && queue.cold_running < cold_max
                && let Some(job) = queue.cold.pop_front()
            {
                queue.cold_running += 1;
                queue = self.run_shared(queue, || self.run_job(job));
                queue.cold_running -= 1;
            } else if may_share && let Some(fd) = queue.closes.pop_front() {
                // The broker already counts this descriptor, and a deleted file's space, as free.
                queue = self.run_shared(queue, || close(fd));
            } else if may_share
                && queue.syncs_running < syncs_max
                && let Some(job) = queue.syncs.pop_front()
            {
                queue.syncs_running += 1;
                queue = self.run_shared(queue, || self.run_job(job));
                queue.syncs_running -= 1;
            } else if may_share && let Some(job) = queue.ordinary.pop_front() {
                let is_listing = matches!(job.task, Task::List(..));
                queue = self.run_shared(queue, || self.run_job(job));
                // The listing of a long log has megabytes.
                if is_listing {
                    release.schedule();
                }
            } else if queue.closing {
                return;
            } else {
                queue.urgent.release_spare();
                queue.ordinary.release_spare();
                queue.syncs.release_spare();
                queue.cold.release_spare();
                queue.closes.release_spare();
                queue = release.wait(&self.work, &self.queue, queue);
            }
        }
    }

    /// Runs a job that is not urgent, without the lock.
    fn run_shared<'a>(
        &'a self,
        mut queue: MutexGuard<'a, Queue>,
        job: impl FnOnce(),
    ) -> MutexGuard<'a, Queue> {
        queue.shared_running += 1;
        drop(queue);
        job();

        let mut queue = self.lock();
        queue.shared_running -= 1;
        queue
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
                let handle = handle(&file);
                let started_at = clock::mono();
                let result = files::write_all(handle.as_fd(), &chunks, position);
                handle.end_offloaded_write(position, files::bytes_of(&chunks), started_at);
                Outcome::Wrote(chunks, result.map_err(|error| sys::io_error(&error)))
            }
            Task::Sync(file) => done(files::sync(handle(&file))),
            Task::Load { socket, file, position, length } => {
                // The send meets the same error, and reports it.
                drop(files::prefetch(handle(&file), position, length));
                Outcome::Loaded(socket)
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

fn close(fd: OwnedFd) {
    drop(fd);
    // The free slot restores the reserved descriptor, if a connection has taken that.
    files::keep_spare();
}
