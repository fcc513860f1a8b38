//! The state that the threads of a run share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread::JoinHandle;

use anyhow::Result;
use millrace_engine::Codec;

use super::content::Pool;
use super::group::state::Group;
use super::leaders::Leaders;
use super::setup::Plan;
use super::trace::Trace;
use crate::security::Security;

/// The most time between the start of the threads and the first record, ns.
pub(super) const HEAD_START_NS: u64 = 20_000_000;

/// What the threads of a run share.
#[derive(Debug)]
pub(super) struct Shared {
    /// What was asked for.
    pub(super) plan: Plan,
    /// Its codec.
    pub(super) codec: Codec,
    /// The broker that was named.
    pub(super) security: Security,
    /// The topic.
    pub(super) topic: String,
    /// Whether only this run writes to it.
    pub(super) is_own_topic: bool,
    /// Who leads its partitions.
    pub(super) leaders: Leaders,
    /// By partition: the offset that the run's first record gets, if nobody else writes.
    pub(super) from: Vec<i64>,
    /// This run's mark in its records.
    pub(super) run: u32,
    /// What records hold.
    pub(super) pool: Arc<Pool>,
    /// Each one's headers, as they are written.
    pub(super) headers: Vec<u8>,
    /// What is played back; empty if nothing is.
    pub(super) trace: Arc<Trace>,
    /// Set when the load is to end.
    pub(super) stop: AtomicBool,
    /// Producers that have not ended.
    pub(super) producing: AtomicU64,
    /// Records that were acknowledged up to now.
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
            let _raised = millrace_uring::sys::become_urgent();
        }
        work()
    })
}
