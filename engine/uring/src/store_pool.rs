//! The threads that perform [`millrace_io::Op::Store`] with a blocking client.
//!
//! Reads have threads of their own, so that a consumer never queues behind an upload. The threads
//! are not joined, because a shutdown must not wait for a store that does not respond.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::{io, thread};

use millrace_io::{StoreAction, StoreRequest, StoreResult, Token};

use crate::sys;
use crate::waker::{FileDone, Inbox, Outcome};

/// The nice value of the threads, which lets a busy shard keep 90 % of a shared CPU.
const NICENESS: i32 = 10;

/// A blocking client, which makes one attempt at a request.
pub type StoreClient = Arc<dyn Fn(StoreRequest) -> StoreResult + Send + Sync>;

type Job = (Arc<Inbox>, Token, StoreRequest);

/// A handle to the threads. They exit when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct StorePool {
    reads: Sender<Job>,
    writes: Sender<Job>,
}

impl StorePool {
    /// Starts the threads. They inherit the caller's signal mask and CPU affinity.
    pub fn start(client: &StoreClient, readers: usize, writers: usize) -> io::Result<Self> {
        let start = |name: &str, count: usize| {
            let (sender, jobs) = channel();
            let jobs = Arc::new(Mutex::new(jobs));
            for _ in 0..count.max(1) {
                let (client, jobs) = (Arc::clone(client), Arc::clone(&jobs));
                thread::Builder::new().name(name.to_owned()).spawn(move || run(&client, &jobs))?;
            }
            io::Result::Ok(sender)
        };
        Ok(Self { reads: start("millrace-get", readers)?, writes: start("millrace-put", writers)? })
    }

    pub(crate) fn submit(&self, inbox: &Arc<Inbox>, token: Token, request: StoreRequest) {
        let is_read = matches!(request.action, StoreAction::Get(_));
        let queue = if is_read { &self.reads } else { &self.writes };
        queue.send((Arc::clone(inbox), token, request)).expect("the threads outlive the pool");
    }
}

fn run(client: &StoreClient, jobs: &Mutex<Receiver<Job>>) {
    // If the priority cannot be lowered, the thread runs at normal priority.
    drop(sys::be_preemptible(NICENESS).or_else(|_| sys::be_nice(NICENESS)));
    let next = || jobs.lock().unwrap_or_else(PoisonError::into_inner).recv();
    while let Ok((inbox, token, request)) = next() {
        inbox.deliver(FileDone { token, outcome: Outcome::Stored(Box::new(client(request))) });
    }
}
