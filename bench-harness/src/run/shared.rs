//! The state that the threads of a run share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;

use anyhow::Result;
use millrace_client::Security;
use millrace_engine::Codec;
use millrace_load::plan::Plan;
use millrace_load::plan::content::Pool;
use millrace_load::plan::trace::Trace;

use super::group::state::Group;
use super::leaders::Leaders;
use super::topics::Topics;

/// The time that the threads get to start before the first record is due.
pub(super) const HEAD_START_NS: u64 = 20_000_000;

/// The state that the threads of a run share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) plan: Plan,
    pub(super) codec: Codec,
    pub(super) security: Security,
    pub(super) topics: Topics,
    /// The addresses of all brokers at the start.
    pub(super) brokers: Vec<String>,
    /// Whether only this run writes to the topic.
    pub(super) is_own_topic: bool,
    pub(super) leaders: Leaders,
    /// The offset at which the run starts in each partition. Its length is the partition count.
    pub(super) from: Vec<i64>,
    /// The ID of the run in its records.
    pub(super) run: u32,
    /// The source of the records' content.
    pub(super) pool: Arc<Pool>,
    /// The encoded headers of each record.
    pub(super) headers: Vec<u8>,
    /// The trace to play back, which is empty without playback.
    pub(super) trace: Arc<Trace>,
    /// Whether the load must end.
    pub(super) stop: AtomicBool,
    /// The number of producer threads that are still running.
    pub(super) producing: AtomicU64,
    /// The number of acknowledged records so far.
    pub(super) acknowledged: AtomicU64,
    /// The consumer groups.
    pub(super) groups: Vec<Group>,
}

pub(super) fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    Ok(std::thread::Builder::new().name(name.to_owned()).spawn(work)?)
}

/// Starts a producer or consumer thread with the priority that `plan` requests.
pub(super) fn spawn_worker<T: Send + 'static>(
    name: &str,
    plan: &Plan,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>> {
    let is_realtime = plan.is_realtime;
    spawn(name, move || {
        if is_realtime {
            // This fails without privileges. The generator check then reports any delay.
            let _raised = millrace_uring::sys::become_realtime();
        }
        work()
    })
}
