//! The routes below `/cluster`, from which the admin page shows the whole cluster.
//!
//! All requests share one recent snapshot. Lists are filtered, sorted and paged here, so the size of
//! a response does not grow with the number of partitions.

mod details;
pub(super) mod failover;
mod lists;
mod mirrors;
mod moves;
mod problems;
mod query;
mod snapshot;
mod summary;
mod view;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use millrace_shard::setup::Setup;
use millrace_status::protocol::ReportKind;
use millrace_text::escapes::printable_json;

use self::failover::{FailoverRounds, Round};
use self::query::Query;
use self::snapshot::Snapshot;
use super::MetricSources;
use super::http::Reply;
use super::peers::{Peers, REUSE};

/// The state that requests share.
#[derive(Debug)]
pub struct Console {
    /// The latest snapshot, and when it was completed.
    latest: Mutex<Option<(Instant, Arc<Snapshot>)>>,
    detail_peers: Arc<Peers>,
    failover: Arc<FailoverRounds>,
}

impl Default for Console {
    fn default() -> Self {
        Self {
            latest: Mutex::default(),
            detail_peers: Arc::new(Peers::new(ReportKind::Details)),
            failover: Arc::default(),
        }
    }
}

fn take_snapshot(
    setup: &Arc<Setup>,
    sources: &MetricSources,
    failover: Option<Arc<Round>>,
) -> Snapshot {
    Snapshot::take(setup, sources.view(), &sources.peers, &sources.console.detail_peers, failover)
}

/// Responds to a request for a path that no other module serves.
pub(super) fn reply(path: &str, query: &str, sources: &MetricSources) -> Reply {
    let render = match path {
        "/cluster" => summary::summary,
        "/cluster/topics" => lists::topics,
        "/cluster/partitions" => lists::partitions,
        "/cluster/replicas" => lists::replicas,
        "/cluster/groups" => lists::groups,
        "/cluster/offsets" => lists::offsets,
        "/cluster/checks" => summary::checks,
        "/cluster/members" => details::members,
        "/cluster/settings" => details::settings,
        "/cluster/events" => details::events,
        "/cluster/mirrors" => mirrors::mirrors,
        "/cluster/mirrored" => mirrors::partitions,
        "/cluster/moves" => moves::moves,
        "/cluster/balancer" => moves::balancer,
        _ => return Reply::not_found(),
    };
    let Some(setup) = &sources.setup else { return Reply::not_found() };

    // Requests within `REUSE` share a snapshot, because taking one calls every other node.
    let snapshot = {
        let mut latest = sources.console.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.take_if(|(taken_at, _)| taken_at.elapsed() >= REUSE);
        let (_, snapshot) = latest.get_or_insert_with(|| {
            let failover = sources.console.failover.recent(setup, sources.view());
            let snapshot = take_snapshot(setup, sources, failover);
            (Instant::now(), Arc::new(snapshot))
        });
        Arc::clone(snapshot)
    };

    match Query::parse(query).and_then(|query| render(&snapshot, &query)) {
        Ok(value) => Reply::json(format!("{}\n", printable_json(value.to_string()))),
        Err(error) => Reply::bad_request(format!("{error}\n")),
    }
}
