//! The health checks of the admin port, from the start of the process on.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use super::connections::{Connections, Responder};
use super::http::Reply;
use super::{Admin, MetricSources};

/// How often a node that waits for its cluster looks for requests.
const POLL: Duration = Duration::from_millis(20);

impl Admin {
    /// Runs `wait`, and meanwhile reports the node as alive but not ready. A node may wait minutes
    /// for its cluster, and a liveness probe must not end it for that.
    pub fn serve_during<T>(&self, wait: impl FnOnce() -> T) -> io::Result<T> {
        let mut connections = Connections::new(self.listener.try_clone()?, None)?;
        let responder: Responder = Arc::new(reply_while_waiting);

        thread::scope(|scope| {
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

fn not_ready(why: &str) -> Reply {
    Reply::unavailable(format!("not ready: {why}\n"))
}

/// Returns why the node has given up its work, if it has.
fn sickness(sources: &MetricSources) -> Option<&'static str> {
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

/// Responds to `/readyz`, `/caughtup` or `/insync`.
pub(super) fn readiness(path: &str, sources: &MetricSources) -> Reply {
    if let Some(why) = sickness(sources) {
        return not_ready(why);
    }

    if sources.sum(|shard| shard.tier_replaced.get()) > 0 {
        return not_ready(
            "this cluster was replaced by one that was restored from its object store",
        );
    }

    let (serving, all) = (sources.serving_count(), sources.shards.len());
    let offline = sources.sum(|it| it.partitions_offline.get());
    let behind = offline + sources.sum(|it| it.replicas_out_of_sync.get());
    let blocker = match path {
        _ if serving < all => Some(format!("{serving} of {all} shards serve")),
        "/caughtup" if sources.sum(|it| it.caught_up.get()) == 0 => {
            Some(format!("this node is catching up; {behind} of its replicas are not in sync"))
        }
        "/insync" if behind > 0 => Some(format!("{behind} replicas on this node are not in sync")),
        "/insync" => {
            let first = sources.shards.first().and_then(|it| it.get());
            first.and_then(|it| (*it.restart_blocker.read()).clone())
        }
        _ => None,
    };
    match blocker {
        Some(why) => not_ready(&why),
        None if offline == 0 => Reply::text("ready\n".to_owned()),
        None => Reply::text(format!(
            "ready\n{offline} partitions offline: a log directory is missing\n"
        )),
    }
}
