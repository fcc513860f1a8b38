//! The threads of tiered storage: they run a blocking store client, and the bulk operations.
//!
//! Downloads, uploads and bulk work have separate threads, so that none queues behind another.
//! The threads are not joined, because a shutdown must not wait for a store that does not respond.
//!
//! The channels have no capacity limit, because a shard must never block on one. The tier limits
//! the operations that it has in flight instead.

use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::{io, thread};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};
use millrace_io::{FileRef, Op, StoreAction, StoreRequest, StoreResult, Token, Work};

use crate::files::{self, handle};
use crate::sys;
use crate::waker::{Inbox, JobResult, Outcome};

/// The nice value of the threads, which still lets uploads keep pace with a busy shard.
const NICENESS: i32 = 5;
/// Just above the default time slice. On a busy machine, a longer one delays every wake-up.
const SLICE_NS: u64 = 4_000_000;
const BULK_THREADS: usize = 4;
/// The most bytes of one system call, which a waking shard may be unable to preempt.
const PIECE_BYTES: usize = 64 << 10;

/// A blocking client.
pub(crate) type StoreClient = Arc<dyn Fn(StoreRequest) -> StoreResult + Send + Sync>;

enum Task {
    Store(Box<StoreRequest>),
    Read { file: FileRef, position: u64, length: usize },
    Write { file: FileRef, position: u64, chunks: Vec<Bytes> },
    Compute(Work),
}

/// A task and the destination of its result.
struct Job {
    inbox: Arc<Inbox>,
    token: Token,
    task: Task,
}

/// A handle to the threads. They exit when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct StorePool {
    downloads: Sender<Job>,
    uploads: Sender<Job>,
    bulk: Sender<Job>,
}

impl StorePool {
    /// Starts the threads. They inherit the caller's signal mask and CPU affinity. `readers` and
    /// `writers` are the numbers of threads for downloads and for all other requests.
    pub fn start(client: &StoreClient, readers: usize, writers: usize) -> io::Result<Self> {
        let start = |name: &str, count: usize| {
            let (sender, jobs) = crossbeam_channel::unbounded();
            for _ in 0..count.max(1) {
                let client = Arc::clone(client);
                let jobs = jobs.clone();
                thread::Builder::new().name(name.to_owned()).spawn(move || run(&client, &jobs))?;
            }
            io::Result::Ok(sender)
        };

        Ok(Self {
            downloads: start("millrace-get", readers)?,
            uploads: start("millrace-put", writers)?,
            bulk: start("millrace-bulk", BULK_THREADS)?,
        })
    }

    #[cold]
    #[expect(clippy::wildcard_enum_match_arm, reason = "the driver passes no other operation")]
    pub(crate) fn submit<M>(&self, inbox: &Arc<Inbox>, op: Op<M>) {
        let (queue, token, task) = match op {
            Op::Store { token, request } if matches!(request.action, StoreAction::Get(_)) => {
                (&self.downloads, token, Task::Store(request))
            }
            Op::Store { token, request } => (&self.uploads, token, Task::Store(request)),
            Op::ReadBulk { token, file, position, length } => {
                (&self.bulk, token, Task::Read { file, position, length: length as usize })
            }
            Op::WriteBulk { token, file, position, chunks } => {
                (&self.bulk, token, Task::Write { file, position, chunks })
            }
            Op::ComputeBulk { token, work } => (&self.bulk, token, Task::Compute(work)),
            _ => unreachable!("the operation is not one of tiered storage"),
        };

        let job = Job { inbox: Arc::clone(inbox), token, task };
        queue.send(job).expect("the threads outlive the pool");
    }
}

fn run(client: &StoreClient, jobs: &Receiver<Job>) {
    // If the priority cannot be lowered, the thread runs at normal priority.
    drop(sys::become_preemptible(NICENESS, SLICE_NS).or_else(|_| sys::set_niceness(NICENESS)));

    for Job { inbox, token, task } in jobs {
        let outcome = match task {
            Task::Store(request) => Outcome::Stored(Box::new(client(*request))),
            Task::Read { file, position, length } => {
                Outcome::Read(read(&file, position, length).map_err(|error| sys::io_error(&error)))
            }
            Task::Compute(work) => Outcome::Computed(Ok(work.run())),
            Task::Write { file, position, chunks } => {
                let result = write(&file, position, &chunks);
                handle(&file).pace_background_write(position, files::bytes_of(&chunks));
                Outcome::Wrote(chunks, result.map_err(|error| sys::io_error(&error)))
            }
        };
        inbox.deliver(JobResult { token, outcome });
    }
}

fn read(file: &FileRef, position: u64, length: usize) -> io::Result<Bytes> {
    let mut buffer = Vec::with_capacity(length);
    loop {
        let until = length.min(buffer.len() + PIECE_BYTES);
        files::read_rest(handle(file).as_fd(), position, until, &mut buffer)?;
        let is_at_file_end = buffer.len() < until;
        if is_at_file_end || until == length {
            return Ok(buffer.into());
        }
    }
}

fn write(file: &FileRef, mut position: u64, chunks: &[Bytes]) -> io::Result<()> {
    for chunk in chunks {
        for piece in chunk.chunks(PIECE_BYTES) {
            files::write_all(handle(file).as_fd(), &[chunk.slice_ref(piece)], position)?;
            position += piece.len() as u64;
        }
    }
    Ok(())
}
