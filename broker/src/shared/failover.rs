//! The queue on which shards pass `doctor`'s failover checks to the thread that runs them.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};

use millrace_net::messages::api_versions::FindingReport;
use millrace_replication::Image;

/// The most checks that wait for the thread.
pub(crate) const QUEUED_MAX: usize = 32;

static QUEUE: OnceLock<SyncSender<Arc<FailoverJob>>> = OnceLock::new();

/// One request for the checks.
pub(crate) struct FailoverJob {
    /// The metadata at the time of the request.
    pub image: Arc<Image>,
    /// The thread sets this when it has finished.
    pub findings: OnceLock<Vec<FindingReport>>,
}

/// Creates the queue of this process, or returns `None` if it has one.
pub(crate) fn open() -> Option<Receiver<Arc<FailoverJob>>> {
    let (sender, receiver) = sync_channel(QUEUED_MAX);
    QUEUE.set(sender).ok().map(|()| receiver)
}

/// Queues a job. Returns `None` if the queue is full or there is none, as in the simulator.
pub(crate) fn submit(image: &Arc<Image>) -> Option<Arc<FailoverJob>> {
    let job = Arc::new(FailoverJob { image: Arc::clone(image), findings: OnceLock::new() });
    QUEUE.get()?.try_send(Arc::clone(&job)).ok()?;
    Some(job)
}
