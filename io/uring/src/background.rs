//! Background threads for low-priority work, such as the reads, writes and computations of
//! compaction.
//!
//! Pairs of threads share one queue, so that the work neither delays a shard nor starves:
//!
//! - The idle thread uses `SCHED_IDLE`. A shard that wakes preempts it immediately, whereas it
//!   could wait several milliseconds for a thread of equal priority.
//! - The nice thread takes over while the idle thread is starved, on a machine without idle time.
//!   A running job cannot change threads, so the idle thread checks for idle time before each job.
//!
//! Work that a client waits for has a separate queue and threads, at the priority of the nice
//! thread. In the shared queue it would wait behind writes to a slow disk, and for a long time on a
//! busy machine. While those threads are starved, others at the priority of the shards take over.
//!
//! A queue has one pair of threads for each job that it runs at a time.
//!
//! The threads start with the helper threads. A thread started by a shard would inherit that
//! shard's CPU affinity.
//!
//! A computation that panics ends only its own thread (see [`containment`]): its operation fails
//! and a new thread replaces the old one. The old thread never releases its resources, so the
//! process aborts after more than [`PANICS_MAX`] panics.

use std::collections::VecDeque;
use std::os::fd::{AsFd as _, BorrowedFd};
#[cfg(feature = "faults")]
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::{io, thread};

use bytes::Bytes;
use millrace_io::{BufferPool, FileRef, IoError, IoErrorKind, Mono, Token, Work};

use crate::files::{self, FileHandle, handle, slices};
use crate::memory_release::MemoryRelease;
use crate::waker::{Inbox, JobResult, Outcome};
use crate::{containment, sys};

/// The nice value of the nice thread. A busy shard keeps 90 % of a shared CPU, and background work
/// still progresses on a machine without idle time.
const NICENESS: i32 = 10;
/// The time slice of the preemptible thread, which is several times the default.
const SLICE_NS: u64 = 20_000_000;
/// A thread counts as starved if it waits this long for a CPU during a yield or a computation.
const STARVED_NS: u64 = 25_000_000;
/// The minimum time for which a starved thread gets no jobs.
const STARVED_FOR_NS: u64 = 1_000_000_000;
/// The maximum of that time.
const STARVED_FOR_NS_MAX: u64 = 60_000_000_000;
/// The nice thread works this many times as long as a failed check for idle time has taken.
const STARVED_FOR_FACTOR: u64 = 20;

/// The maximum size of one read or write. A non-preemptible kernel keeps the CPU while it copies,
/// so a shard that wakes must wait for the copy and for the allocation of new pages. In a virtual
/// machine, the allocation can take ten times as long as the copy.
const PIECE_BYTES: usize = 16 << 10;
/// The maximum range that one system call evicts from the page cache.
const EVICT_BYTES: u64 = 512 << 10;

/// The maximum number of threads that are replaced after a panic. A log that caused a panic is not
/// compacted again, so this limit is generous.
const PANICS_MAX: u32 = 32;

/// A background task.
#[derive(Debug)]
pub(crate) enum BackgroundTask {
    Compute(Work),
    Read { file: FileRef, position: u64, length: u32 },
    Write { file: FileRef, position: u64, chunks: Vec<Bytes> },
}

#[derive(Debug)]
enum Job {
    Task { inbox: Arc<Inbox>, token: Token, task: BackgroundTask, queued_at: Mono },
    Evict { file: FileRef, position: u64, length: u64 },
}

/// The background threads and their queue.
#[derive(Debug)]
pub(crate) struct Background {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    queue: Mutex<Queue>,
    /// One condition variable for each [`Lane`].
    job_queued: [Condvar; 4],
    /// Signalled when a thread exits.
    thread_exited: Condvar,
    pool: BufferPool,
}

#[derive(Debug, Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// The number of running threads.
    alive: u32,
    panics: u32,
    /// The thread with the higher priority takes the jobs until this time.
    starved_until: Mono,
    /// Whether clients wait for these jobs.
    is_awaited: bool,
    /// The number of threads in each lane.
    width: usize,
    /// The number of jobs that are running.
    running: usize,
    is_closing: bool,
}

impl Queue {
    /// Returns whether a job is queued and may start. Awaited jobs never exceed the width, even as
    /// the lane changes, because the memory budget allows for no more.
    fn can_start(&self) -> bool {
        !self.jobs.is_empty() && (!self.is_awaited || self.running < self.width)
    }

    /// Returns the kind of thread that should take the next job.
    fn lane(&self) -> Lane {
        let is_starved = sys::mono() < self.starved_until;
        match (self.is_awaited, is_starved) {
            (false, false) => Lane::Idle,
            (false, true) => Lane::Nice,
            (true, false) => Lane::Preemptible,
            (true, true) => Lane::Normal,
        }
    }
}

/// A kind of background thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    Idle = 0,
    Nice = 1,
    Preemptible = 2,
    Normal = 3,
}

impl Background {
    /// Starts `width` idle threads and as many nice threads.
    pub(crate) fn start(pool: BufferPool, width: usize) -> io::Result<Self> {
        Self::start_lanes(Shared::new(pool), [Lane::Idle, Lane::Nice], width)
    }

    /// Starts the threads for work that clients wait for, which run `width` jobs at a time.
    pub(crate) fn start_awaited(pool: BufferPool, width: usize) -> io::Result<Self> {
        let shared = Shared::new(pool);
        shared.lock().is_awaited = true;
        Self::start_lanes(shared, [Lane::Preemptible, Lane::Normal], width)
    }

    fn start_lanes(shared: Shared, lanes: [Lane; 2], width: usize) -> io::Result<Self> {
        containment::install();
        let width = width.max(1);
        shared.lock().width = width;

        let shared = Arc::new(shared);
        for lane in lanes {
            for _ in 0..width {
                shared.spawn(lane)?;
            }
        }
        Ok(Self { shared })
    }

    /// Queues a task whose result is delivered to `inbox`.
    pub(crate) fn submit(&self, inbox: &Arc<Inbox>, token: Token, task: BackgroundTask) {
        let inbox = Arc::clone(inbox);
        self.push(Job::Task { inbox, token, task, queued_at: sys::mono() }, VecDeque::push_back);
    }

    /// Like [`Self::submit`], but the task runs before those that are queued.
    pub(crate) fn submit_first(&self, inbox: &Arc<Inbox>, token: Token, task: BackgroundTask) {
        let inbox = Arc::clone(inbox);
        self.push(Job::Task { inbox, token, task, queued_at: sys::mono() }, VecDeque::push_front);
    }

    /// Evicts a range from the page cache, unless the file was cached before its first background
    /// read.
    pub(crate) fn evict(&self, file: FileRef, position: u64, length: u64) {
        self.push(Job::Evict { file, position, length }, VecDeque::push_back);
    }

    fn push(&self, job: Job, insert: fn(&mut VecDeque<Job>, Job)) {
        let mut queue = self.shared.lock();
        insert(&mut queue.jobs, job);
        let lane = queue.lane();
        drop(queue);

        self.shared.job_queued(lane).notify_one();
    }

    /// Stops the threads after their current jobs. Queued jobs are dropped without a completion.
    pub(crate) fn close(&self) {
        let mut queue = self.shared.lock();
        queue.is_closing = true;
        queue.jobs.clear();
        for lane in [Lane::Idle, Lane::Nice, Lane::Preemptible, Lane::Normal] {
            self.shared.job_queued(lane).notify_all();
        }

        while queue.alive > 0 {
            queue = self.shared.thread_exited.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

impl Shared {
    fn new(pool: BufferPool) -> Self {
        let job_queued = Default::default();
        Self { queue: Mutex::default(), job_queued, thread_exited: Condvar::new(), pool }
    }

    fn spawn(self: &Arc<Self>, lane: Lane) -> io::Result<()> {
        let name = match lane {
            Lane::Idle => "millrace-idle",
            Lane::Nice => "millrace-nice",
            Lane::Preemptible => "millrace-aside",
            Lane::Normal => "millrace-normal",
        };

        // The count is raised first, because the new thread may exit before `spawn` returns.
        self.lock().alive += 1;
        let runner = Arc::clone(self);
        let spawned = thread::Builder::new().name(name.to_owned()).spawn(move || runner.run(lane));
        spawned.map(drop).inspect_err(|_| self.record_exit())
    }

    /// Replaces the calling thread, which has panicked, and fails its operation. Returns false if
    /// no replacement can be started.
    fn replace_thread(self: &Arc<Self>, lane: Lane, inbox: &Inbox, token: Token) -> bool {
        let mut queue = self.lock();
        queue.panics += 1;
        queue.running -= 1;
        let is_one_too_many = queue.panics > PANICS_MAX;
        drop(queue);

        // During shutdown the replacement exits immediately.
        if is_one_too_many || self.spawn(lane).is_err() {
            return false;
        }

        inbox.deliver(JobResult { token, outcome: Outcome::Computed(Err(PANICKED)) });
        self.record_exit();
        true
    }

    /// Records that a thread has exited.
    fn record_exit(&self) {
        self.lock().alive -= 1;
        self.thread_exited.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the calling thread's priority, and runs jobs whenever `lane` is the active one.
    fn run(self: &Arc<Self>, lane: Lane) {
        // If the priority cannot be lowered, the thread runs at normal priority.
        match lane {
            // The idle thread gets idle priority only once it has work and finds idle time. At that
            // priority, a busy machine delays its checks and the exit of the process by seconds.
            Lane::Idle | Lane::Nice => drop(sys::set_niceness(NICENESS)),
            // The thread keeps the priority of the process.
            Lane::Normal => {}
            Lane::Preemptible => {
                drop(
                    sys::become_preemptible(NICENESS, SLICE_NS)
                        .or_else(|_| sys::set_niceness(NICENESS)),
                );
            }
        }

        // The time that a job waits for earlier ones does not count as starvation of the
        // preemptible thread. Otherwise a burst of handshakes would raise its own priority.
        let mut free_since = Mono(0);
        let mut has_idle_time = false;
        let mut release = MemoryRelease::default();
        let mut queue = self.lock();
        loop {
            if queue.is_closing {
                drop(queue);
                self.record_exit();
                return;
            }
            if !queue.can_start() {
                queue = release.wait(self.job_queued(lane), &self.queue, queue);
                continue;
            }
            if queue.lane() != lane {
                // The active lane may have changed while this thread was waking.
                queue = self.defer_to_active_lane(lane, queue);
                continue;
            }
            if lane == Lane::Idle && !has_idle_time {
                drop(queue);
                has_idle_time = self.check_idle_time();
                queue = self.lock();
                continue;
            }
            // The idle thread checks again before its next job.
            has_idle_time = false;

            let Some(job) = queue.jobs.pop_front() else { continue };
            queue.running += 1;
            if lane == Lane::Preemptible {
                free_since = free_since.max(queue.starved_until);
            }

            // A change of the lane wakes only one of its threads, and each wakes the next.
            let has_more = queue.width > 1 && queue.can_start();
            drop(queue);
            if has_more {
                self.job_queued(lane).notify_one();
            }

            let is_starved = self.run_job(lane, job, free_since);
            release.schedule();
            if lane == Lane::Preemptible && !is_starved {
                free_since = sys::mono();
                // Yielding makes a shard on this CPU wait for one handshake instead of a whole time
                // slice.
                files::yield_to_shards();
            }

            queue = self.lock();
            queue.running -= 1;
            if is_starved && matches!(lane, Lane::Idle | Lane::Preemptible) {
                queue.starved_until = Mono(sys::mono().0 + STARVED_FOR_NS);
            }
        }
    }

    /// Returns whether the calling thread's CPU has idle time. If so, the thread gets idle priority
    /// permanently. Otherwise the nice thread becomes the active one.
    fn check_idle_time(&self) -> bool {
        /// The first yield after a sleep may return immediately even on a saturated CPU.
        const YIELDS: usize = 4;

        let before = sys::mono();
        for _ in 0..YIELDS {
            files::yield_to_shards();
            let waited_ns = sys::mono().since(before);
            if waited_ns > STARVED_NS {
                let pause_ns =
                    (waited_ns * STARVED_FOR_FACTOR).clamp(STARVED_FOR_NS, STARVED_FOR_NS_MAX);
                self.lock().starved_until = Mono(sys::mono().0 + pause_ns);
                return false;
            }
        }

        // If this fails, the thread keeps its nice value.
        drop(sys::become_idle());
        true
    }

    /// Wakes the active thread, and waits as the thread of `lane`.
    fn defer_to_active_lane<'a>(
        &'a self,
        lane: Lane,
        queue: MutexGuard<'a, Queue>,
    ) -> MutexGuard<'a, Queue> {
        // The woken thread may preempt this one for seconds. Shards need the lock meanwhile.
        let active = queue.lane();
        drop(queue);
        self.job_queued(active).notify_one();

        let queue = self.lock();
        if queue.is_closing || queue.lane() == lane {
            return queue;
        }

        // The other thread may have passed the jobs back while this one was preempted, and may be
        // the active one again by now. Without a timeout, both would then wait.
        let timeout = std::time::Duration::from_nanos(STARVED_FOR_NS);
        let result = self.job_queued(lane).wait_timeout(queue, timeout);
        let (queue, _) = result.unwrap_or_else(PoisonError::into_inner);
        queue
    }

    const fn job_queued(&self, lane: Lane) -> &Condvar {
        &self.job_queued[lane as usize]
    }

    /// Runs a job, and returns whether the thread was starved of CPU time. The job's wait before
    /// `free_since` does not count.
    fn run_job(self: &Arc<Self>, lane: Lane, job: Job, free_since: Mono) -> bool {
        match job {
            Job::Evict { file, position, length } => {
                let handle = handle(&file);
                // A file that was cached before the background reads began stays cached.
                if !handle.was_cached() {
                    // The kernel evicts only whole pages, so the range includes the page shared
                    // with the previous range.
                    let from = position - position % sys::page_bytes() as u64;
                    for (position, length) in slices(from, position + length, EVICT_BYTES) {
                        files::yield_unless_saturated();
                        drop(sys::advise(handle.as_fd(), position, length, sys::Advice::Drop));
                    }
                }
                false
            }
            Job::Task { inbox, token, task, queued_at } => {
                // Reads and writes also wait for the disk, so their duration does not indicate
                // starvation.
                let is_cpu_bound = matches!(task, BackgroundTask::Compute(_));
                let cpu_before_ns = sys::thread_cpu_ns();
                let outcome = self.run_task(lane, task, &inbox, token);
                let cpu_ns = sys::thread_cpu_ns() - cpu_before_ns;
                let elapsed_ns = sys::mono().since(queued_at.max(free_since));

                inbox.deliver(JobResult { token, outcome });
                is_cpu_bound && elapsed_ns.saturating_sub(cpu_ns) > STARVED_NS
            }
        }
    }

    /// Runs a task. If a computation panics, its failure is delivered to `inbox`.
    fn run_task(
        self: &Arc<Self>,
        lane: Lane,
        task: BackgroundTask,
        inbox: &Arc<Inbox>,
        token: Token,
    ) -> Outcome {
        match task {
            BackgroundTask::Compute(work) => {
                let shared = Arc::clone(self);
                let inbox = Arc::clone(inbox);
                let recovery = Box::new(move || shared.replace_thread(lane, &inbox, token));
                Outcome::Computed(Ok(containment::run(recovery, || {
                    #[cfg(feature = "faults")]
                    panic_if_requested();
                    work.run()
                })))
            }
            BackgroundTask::Read { file, position, length } => {
                let handle = handle(&file);
                handle.begin_background_reads();
                let read = self.read(handle, position, length as usize);
                Outcome::Read(read.map_err(|error| sys::io_error(&error)))
            }
            BackgroundTask::Write { file, position, chunks } => {
                let fd = handle(&file).as_fd();
                let result = write(fd, &chunks, position);
                handle(&file).pace_background_write(position, files::bytes_of(&chunks));
                Outcome::Wrote(chunks, result.map_err(|error| sys::io_error(&error)))
            }
        }
    }

    /// Reads a range, at most [`PIECE_BYTES`] per system call.
    fn read(&self, file: &FileHandle, position: u64, length: usize) -> io::Result<Bytes> {
        let mut buffer = self.pool.take(length);
        let bytes = buffer.as_mut_vec();
        loop {
            files::yield_unless_saturated();
            let until = length.min(bytes.len() + PIECE_BYTES);
            file.read_ahead(position + bytes.len() as u64..position + until as u64);
            files::read_rest(file.as_fd(), position, until, bytes)?;
            let is_at_file_end = bytes.len() < until;
            if is_at_file_end || until == length {
                return Ok(buffer.freeze());
            }
        }
    }
}

/// Writes consecutive chunks, at most [`PIECE_BYTES`] per system call.
fn write(fd: BorrowedFd<'_>, chunks: &[Bytes], mut position: u64) -> io::Result<()> {
    let mut piece = Vec::new();
    let mut bytes = 0;
    for chunk in chunks {
        let mut rest = chunk.clone();
        while !rest.is_empty() {
            let part = rest.split_to(rest.len().min(PIECE_BYTES - bytes));
            bytes += part.len();
            piece.push(part);
            if bytes == PIECE_BYTES {
                write_piece(fd, &mut piece, position)?;
                position += bytes as u64;
                bytes = 0;
            }
        }
    }
    write_piece(fd, &mut piece, position)
}

fn write_piece(fd: BorrowedFd<'_>, piece: &mut Vec<Bytes>, position: u64) -> io::Result<()> {
    files::yield_unless_saturated();
    let result = files::write_all(fd, piece, position);
    piece.clear();
    result
}

/// Panics if `MILLRACE_FAULT_COMPUTE` is the number of this computation, counted from 1.
#[cfg(feature = "faults")]
fn panic_if_requested() {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let number = COUNT.fetch_add(1, Ordering::Relaxed) + 1;
    let requested = std::env::var("MILLRACE_FAULT_COMPUTE").ok().and_then(|text| text.parse().ok());
    assert!(requested != Some(number), "MILLRACE_FAULT_COMPUTE asks for it");
}

/// The error of a computation that panicked.
const PANICKED: IoError = IoError { kind: IoErrorKind::Other, errno: 0 };

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::time::Duration;

    use super::*;
    use millrace_io::{Completion, OpenMode};

    fn computed(inbox: &Inbox) -> Vec<Completion<()>> {
        let mut completions = Vec::new();
        while completions.is_empty() {
            inbox.drain(&mut completions, &mut Vec::new());
            thread::yield_now();
        }
        completions
    }

    #[test]
    fn piecewise_reads_return_what_piecewise_writes_wrote() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("pieces");
        let pool = BufferPool::new(1 << 20);
        let file_pool = Arc::new(crate::FilePool::new(2, pool.clone(), None));
        // The pool has no threads. Once it is closed, files are closed on the calling thread.
        file_pool.close();
        let open = |mode| files::open(&path, mode, Arc::clone(&file_pool)).expect("a file").0;
        let file = open(OpenMode::Create);
        let shared = Shared::new(pool);
        let bytes: Vec<u8> = (0..3_000_000_u32).map(|index| (index % 251) as u8).collect();
        let all = Bytes::from(bytes);

        for splits in [vec![], vec![1, 2, 61], vec![PIECE_BYTES], vec![PIECE_BYTES - 1, 200_000]] {
            let mut chunks = Vec::new();
            let mut from = 0;
            for split in splits.into_iter().chain([all.len()]) {
                chunks.push(all.slice(from..split));
                from = split;
            }
            write(handle(&file).as_fd(), &chunks, 7).expect("written");

            // The file is evicted from the page cache, so that the reads exercise readahead.
            sys::sync_data(handle(&file).as_fd()).expect("synced");
            sys::advise(handle(&file).as_fd(), 0, 0, sys::Advice::Drop).expect("advised");
            // This handle knows the new length of the file.
            let reopened = open(OpenMode::Read);
            for file in [&reopened, &file] {
                let read =
                    |position, length| shared.read(handle(file), position, length).expect("read");
                assert_eq!(read(7, all.len()), all);
                assert_eq!(read(107, PIECE_BYTES), all.slice(100..100 + PIECE_BYTES));
                assert_eq!(read(7, 1 << 22), all, "no more than there is");
                assert!(read(3_000_007, 10).is_empty());
            }
            sys::truncate(handle(&file).as_fd(), 0).expect("emptied");
        }
    }

    /// Submits jobs that report their start, and then block until their sender is dropped.
    fn submit_blocking(
        background: &Background,
        inbox: &Arc<Inbox>,
        started: &Sender<()>,
        count: usize,
    ) -> Vec<Sender<()>> {
        let submit = |_| {
            let (release, released) = channel::<()>();
            let work = Work::new((started.clone(), released), |(started, released)| {
                started.send(()).is_ok() && released.recv().is_ok()
            });
            background.submit(inbox, Token { owner: 1, seq: 1 }, BackgroundTask::Compute(work));
            release
        };
        (0..count).map(submit).collect()
    }

    fn await_starts(starts: &Receiver<()>, count: usize) {
        for _ in 0..count {
            starts.recv_timeout(Duration::from_mins(1)).expect("a job starts");
        }
    }

    #[test]
    fn each_queue_runs_as_many_jobs_at_a_time_as_it_is_wide() {
        for start in [Background::start, Background::start_awaited] {
            let background = start(BufferPool::new(1 << 20), 3).expect("threads");
            let inbox = Arc::new(Inbox::new().expect("an event"));
            let (started, starts) = channel();

            let releases = submit_blocking(&background, &inbox, &started, 3);
            await_starts(&starts, 3);
            drop(releases);
            background.close();
        }
    }

    #[test]
    fn a_change_of_the_lane_does_not_start_more_awaited_jobs() {
        let background = Background::start_awaited(BufferPool::new(1 << 20), 2).expect("threads");
        let inbox = Arc::new(Inbox::new().expect("an event"));
        let (started, starts) = channel();
        let first = submit_blocking(&background, &inbox, &started, 2);
        await_starts(&starts, 2);

        background.shared.lock().starved_until = Mono(u64::MAX);
        let second = submit_blocking(&background, &inbox, &started, 2);
        assert!(starts.recv_timeout(Duration::from_millis(200)).is_err());

        drop(first);
        await_starts(&starts, 2);
        drop(second);
        background.close();
    }

    #[test]
    fn nice_thread_takes_over_while_idle_thread_is_starved() {
        let background = Background::start(BufferPool::new(1 << 20), 1).expect("threads");
        let inbox = Arc::new(Inbox::new().expect("an event"));
        let name = |(): ()| thread::current().name().map(str::to_owned);
        let mut thread_names = Vec::new();

        for starved_until in [Mono(u64::MAX), Mono(0)] {
            background.shared.lock().starved_until = starved_until;
            let token = Token { owner: 1, seq: 1 };
            background.submit(&inbox, token, BackgroundTask::Compute(Work::new((), name)));
            for completion in computed(&inbox) {
                let Completion::Computed { result: Ok(computed), .. } = completion else {
                    panic!("{completion:?}");
                };
                thread_names.extend(computed.take::<Option<String>>().flatten());
            }
        }
        background.close();
        assert_eq!(thread_names[0], "millrace-nice");
        // On a busy machine, the idle thread really is starved.
        let was_starved = background.shared.lock().starved_until > Mono(0);
        assert!(thread_names[1] == "millrace-idle" || was_starved, "{thread_names:?}");

        let awaited = Background::start_awaited(BufferPool::new(1 << 20), 1).expect("a thread");
        awaited.submit(
            &inbox,
            Token { owner: 1, seq: 1 },
            BackgroundTask::Compute(Work::new((), name)),
        );
        let Some(Completion::Computed { result: Ok(done), .. }) = computed(&inbox).pop() else {
            panic!("it was not computed")
        };
        awaited.close();
        assert_eq!(done.take(), Some(Some("millrace-aside".to_owned())));
    }
}
