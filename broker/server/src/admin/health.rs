//! The health checks of the admin port, from the start of the process on.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use super::connections::{Connections, Responder};
use super::http::{Access, Reply};
use super::{Admin, MetricSources};

/// How often a node that waits for its cluster checks for requests.
const POLL: Duration = Duration::from_millis(20);

impl Admin {
    /// Runs `wait`, and meanwhile reports the node as alive but not ready. A node may wait minutes
    /// for its cluster, and a liveness probe must not end it for that.
    pub fn serve_during<T>(&self, wait: impl FnOnce() -> T) -> io::Result<T> {
        let mut connections = Connections::new(self.listener.try_clone()?, Access::default())?;
        let responder: Responder = Arc::new(|target, _| reply_while_waiting(target));

        thread::scope(|scope| {
            // The sender is dropped when `wait` returns, which ends the thread.
            let (_waiting, ended) = mpsc::channel::<()>();
            let serve = move || {
                while ended.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                    connections.poll(Some(Duration::ZERO), &responder);
                }
            };
            thread::Builder::new().spawn_scoped(scope, serve).map(|_| wait())
        })
    }
}

fn reply_while_waiting(target: &str) -> Reply {
    if target.split('?').next() == Some("/healthz") {
        alive()
    } else {
        not_ready("this node is waiting for its cluster")
    }
}

/// Responds to `/healthz`.
pub(super) fn alive() -> Reply {
    Reply::text("alive\n".to_owned())
}

pub(super) fn not_ready(reason: &str) -> Reply {
    Reply::unavailable(format!("not ready: {reason}\n"))
}

/// Returns why the node has given up its work, if it has.
fn stall_reason(sources: &MetricSources) -> Option<&'static str> {
    if sources.sum(|shard| shard.log_dirs_stalled.get()) > 0 {
        Some("a disk is stalled")
    } else if sources.sum(|shard| shard.shards_stalled.get()) > 0 {
        Some("a shard is stalled")
    } else if sources.sum(|shard| shard.broker_unreachable.get()) > 0 {
        Some("the other brokers cannot reach this one")
    } else {
        None
    }
}

/// Returns why the node fails `/readyz`, `/caughtup` or `/insync`, if it does.
pub(super) fn blocker(path: &str, sources: &MetricSources) -> Option<String> {
    if let Some(reason) = sources.counters_of_shard_0().and_then(|shard| shard.idle_reason.get()) {
        return Some(reason.clone());
    }
    if let Some(reason) = stall_reason(sources) {
        return Some(reason.to_owned());
    }

    if sources.sum(|shard| shard.tier_replaced.get()) > 0 {
        return Some(
            "this cluster was replaced by one that was restored from its object store".to_owned(),
        );
    }

    let serving = sources.serving_count();
    let shard_count = sources.shards.len();
    let lagging =
        sources.sum(|shard| shard.replicas_without_log.get() + shard.replicas_out_of_sync.get());
    match path {
        _ if serving < shard_count => Some(format!("{serving} of {shard_count} shards serve")),
        "/caughtup" if sources.sum(|shard| shard.caught_up.get()) == 0 => {
            Some(format!("this node is catching up; {lagging} of its replicas are not in sync"))
        }
        "/insync" if lagging > 0 => {
            Some(format!("{lagging} replicas on this node are not in sync"))
        }
        "/insync" => {
            sources.counters_of_shard_0().and_then(|shard| (*shard.restart_blocker.read()).clone())
        }
        _ => None,
    }
}

/// Responds to `/readyz`, `/caughtup` or `/insync`.
pub(super) fn readiness(path: &str, sources: &MetricSources) -> Reply {
    let offline = sources.sum(|shard| shard.partitions_offline.get());
    match blocker(path, sources) {
        Some(reason) => not_ready(&reason),
        None if offline == 0 => Reply::text("ready\n".to_owned()),
        None => Reply::text(format!(
            "ready\n{offline} partitions offline: a log directory is missing\n"
        )),
    }
}
